//! The requests and readings of a round of checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use decisions::placement::reconcile_scope::LinkAddress;

use crate::vips::neighbor::frame::Mac;

/// An ARP request or a neighbour solicitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NeighborRequest {
    pub link: u32,
    pub ip: IpAddr,
    /// Unspecified in an ARP probe.
    pub own_ip: IpAddr,
    pub own_mac: Mac,
}

/// Probes to the failure detector of a peer, to each of which it replies once.
#[derive(Clone, Debug)]
pub struct EchoRequest {
    pub node: String,
    pub ip: IpAddr,
    pub count: EchoCount,
    /// The length of a long probe as an IP packet, in bytes.
    pub long_len: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EchoCount {
    pub short: u32,
    /// Probes padded to [`EchoRequest::long_len`].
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
    /// The interfaces whose setting `forwarding` is read.
    pub interfaces: BTreeSet<(Family, String)>,
    pub hosts: BTreeMap<Family, HostQuery>,
    pub reads_traffic: bool,
    /// Whether to listen for the ARP and neighbour discovery of all hosts.
    pub listens_to_all: bool,
}

#[derive(Debug, Default)]
pub struct HealthReadings {
    /// The hosts that have replied since the last round.
    pub answers: BTreeSet<LinkAddress>,
    /// The probes of the last round that got a reply, by peer.
    pub echoes: BTreeMap<IpAddr, EchoCount>,
    /// The links with frames of any host, if the last round listened to all.
    pub active_links: BTreeSet<u32>,
    /// The interfaces from which the kernel forwards no packets.
    pub not_forwarding: BTreeSet<(Family, String)>,
    pub hosts: BTreeMap<Family, HostReading>,
    /// The bytes that each interface has sent and received.
    pub traffic: BTreeMap<String, u64>,
}

/// The kernel state to read for one IP family.
#[derive(Debug, Default)]
pub struct HostQuery {
    /// A few Pods of Services, on this node and on others. No packet reaches them.
    pub local_pods: Vec<IpAddr>,
    pub remote_pods: Vec<IpAddr>,
    pub probes_firewall: bool,
    pub lists_next_hops: bool,
}

#[derive(Debug, Default)]
pub struct HostReading {
    /// `None` if no probe has reached the firewall.
    pub firewall: Option<FirewallReading>,
    /// The links and next hops of the routes in all tables. A route for a large part of the Internet has no next hop here.
    pub next_hops: BTreeSet<(u32, Option<IpAddr>)>,
    /// For each remote Pod, whether it has a route other than the default one.
    pub pod_routes: BTreeMap<IpAddr, bool>,
    pub is_conntrack_full: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct FirewallReading {
    pub verdict: FirewallVerdict,
    /// First packets of real connections that have reached the firewall, and that have passed it, in all.
    pub reached: u64,
    pub passed: u64,
}

/// The result of the probes alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirewallVerdict {
    /// The firewall forwards packets to unknown addresses, or to a Pod.
    Open,
    /// The firewall drops packets for local Pods. A network policy may be the cause.
    DropsForLocalPods,
    /// The firewall drops all probes, including those that no network policy applies to.
    Closed,
}
