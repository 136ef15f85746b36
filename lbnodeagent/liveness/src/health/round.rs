//! The data types for one round of health checks: the requests to send, and the results that come back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use decisions::placement::reconcile_scope::LinkAddress;
use linux::neighbor::frame::Mac;

/// An ARP request or a neighbour solicitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NeighborRequest {
    pub link: u32,
    pub ip: IpAddr,
    /// The source IP. It is 0.0.0.0 in an ARP probe.
    pub own_ip: IpAddr,
    pub own_mac: Mac,
}

/// Echo probes for a peer's failure detector, which sends one reply per probe.
#[derive(Clone, Debug)]
pub struct EchoRequest {
    pub node: String,
    pub ip: IpAddr,
    pub count: EchoCount,
    /// The size of a long probe in bytes, including the IP header.
    pub long_len: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EchoCount {
    pub short: u32,
    /// The number of probes that are padded to [`EchoRequest::long_len`].
    pub long: u32,
}

impl EchoCount {
    pub const ONE_SHORT: Self = Self { short: 1, long: 0 };
    pub const ONE_LONG: Self = Self { short: 0, long: 1 };
}

#[derive(Debug, Default)]
pub struct HealthRound {
    pub requests: Vec<NeighborRequest>,
    pub echoes: Vec<EchoRequest>,
    /// The interfaces whose `forwarding` sysctl should be read.
    pub interfaces: BTreeSet<(Family, String)>,
    pub hosts: BTreeMap<Family, HostQuery>,
    pub reads_traffic: bool,
    /// Whether to listen for ARP and NDP packets from any host, rather than only for replies.
    pub listens_to_all: bool,
}

#[derive(Debug, Default)]
pub struct HealthReadings {
    /// The hosts that have replied since the last round.
    pub answers: BTreeSet<LinkAddress>,
    /// How many of the previous round's echo probes each peer answered.
    pub echoes: BTreeMap<IpAddr, EchoCount>,
    /// The links on which an ARP or NDP packet arrived from any host. Only filled in if the previous round set
    /// [`HealthRound::listens_to_all`].
    pub active_links: BTreeSet<u32>,
    /// The interfaces on which IP forwarding is disabled.
    pub not_forwarding: BTreeSet<(Family, String)>,
    pub hosts: BTreeMap<Family, HostReading>,
    /// The total number of bytes that each interface has sent and received.
    pub traffic: BTreeMap<String, u64>,
}

/// The kernel state to read for one IP family.
#[derive(Debug, Default)]
pub struct HostQuery {
    /// The IPs of a few Service Pods on this node and on other nodes. They are the destinations of firewall probes,
    /// which are dropped before they reach the Pods.
    pub local_pods: Vec<IpAddr>,
    pub remote_pods: Vec<IpAddr>,
    pub probes_firewall: bool,
    /// If set, all routing tables are searched for a route that leads elsewhere than to these next hops.
    pub pod_next_hops: Option<PodNextHops>,
}

/// The next hops that lead to Pods rather than to a router.
#[derive(Debug, Default)]
pub struct PodNextHops {
    /// The indexes of the VXLAN links.
    pub tunnels: BTreeSet<u32>,
    /// The IPs of all nodes, including this one.
    pub nodes: BTreeSet<IpAddr>,
}

#[derive(Debug, Default)]
pub struct HostReading {
    /// `None` if the firewall wasn't probed, or the probes gave no verdict.
    pub firewall: Option<FirewallReading>,
    /// Whether the search for [`HostQuery::pod_next_hops`] found a route to a router.
    pub has_router: bool,
    /// For each Pod on another node, whether it is covered by a route other than the default route.
    pub pod_routes: BTreeMap<IpAddr, bool>,
    pub is_conntrack_full: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct FirewallReading {
    pub verdict: FirewallVerdict,
    /// Running totals of the real connections whose initial packet reached the firewall, and of those that it accepted.
    pub reached: u64,
    pub passed: u64,
}

/// The firewall's behaviour according to the probe packets alone. Real connections aren't considered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirewallVerdict {
    /// The firewall forwards packets to unknown addresses, or to a Pod.
    Open,
    /// The firewall drops packets to this node's own Pods, possibly because of a network policy.
    DropsForLocalPods,
    /// The firewall drops all probes, even those that no network policy applies to.
    Closed,
}
