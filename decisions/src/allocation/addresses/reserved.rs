//! Tracks the addresses that must not be assigned even if a ServiceGroup contains them, because the cluster uses them
//! or because no host can use them.
//!
//! There are two kinds. Some addresses are certainly in use or unusable, such as Node addresses, API server addresses,
//! cluster IPs and multicast addresses. They are *revoked*: a Service that holds one must release it. The remaining
//! addresses are withheld from new assignments, but a Service that already holds one keeps it:
//!
//! - addresses in the Service CIDRs and Pod CIDRs, which the cluster *may* use,
//! - the interface addresses and gateways that agents report,
//! - addresses that a Service lists in `spec.externalIPs`,
//! - addresses that are special in a subnet or reserved by an RFC, but that can still work. An example is the last
//!   address of a subnet that is part of a larger network. Earlier releases assigned these addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::MAX_HOST_ADDRESSES;
use crds::pool::AddressRange;
use crds::{Family, ServiceKey};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use smol_str::SmolStr;

use super::claim::AddressClaim;
use crate::Uptime;

/// Why an address is reserved. `Display` yields a phrase that follows the address in a message. Unlike
/// `ReservedReason::message_for`, `Display` doesn't hide the names of Services in other namespaces.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservedReason {
    /// An address that no host can use. Contains a description with the RFC number.
    Special(&'static str),
    /// A control-plane VIP, as reported by a control-plane node.
    ControlPlaneVip,
    /// An address that hosts shouldn't use, although Linux allows it. Contains a description with the RFC number.
    Unusual(&'static str),
    /// The broadcast address of an IPv4 subnet (RFC 922).
    Broadcast(IpNet),
    /// The first address of an IPv6 subnet, which is the anycast address of the subnet's routers (RFC 4291, 2.6.1).
    SubnetRouterAnycast(IpNet),
    /// One of the last addresses of an IPv6 subnet, which are reserved for anycast (RFC 2526).
    Anycast(IpNet),
    /// An address of the named Node. It is revoked from a Service only if the Node has listed it from the start.
    /// Otherwise a compromised kubelet could take away any Service's address by listing it.
    Node(String, AddressFirstSeen),
    /// An API server endpoint.
    ApiServer,
    /// A cluster IP of the named Service.
    ClusterIp(ServiceKey),
    /// An address in a Service CIDR.
    ServiceNetwork(IpNet),
    /// An address in the named Node's Pod CIDR.
    PodNetwork(IpNet, String),
    /// An address in the named Service's `spec.externalIPs`.
    ExternalIp(ServiceKey),
    /// An address that is, or [recently was](MOVE_GRACE_PERIOD), on one of the named Node's interfaces. Excludes VIPs
    /// that the agent or another load balancer added.
    Interface(String),
    /// A control-plane VIP reported by a node without the control-plane label. The report isn't trusted enough to
    /// revoke the address from a Service.
    UnconfirmedControlPlaneVip,
    /// A gateway address that the named Node's agent reports.
    Gateway(String),
}

/// When a Node first listed an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressFirstSeen {
    /// The Node had the address from the beginning.
    AtRegistration,
    /// The Node reported the address later.
    Later,
}

impl fmt::Display for ReservedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Special(description) | Self::Unusual(description) => write!(f, "is {description}"),
            Self::Broadcast(net) => write!(f, "is the broadcast address of {net}"),
            Self::SubnetRouterAnycast(net) => {
                write!(f, "is the Subnet-Router anycast address of {net} (RFC 4291, 2.6.1)")
            }
            Self::Anycast(net) => write!(f, "is reserved for anycast in {net} (RFC 2526)"),
            Self::ControlPlaneVip | Self::UnconfirmedControlPlaneVip => {
                f.write_str("is the control-plane VIP (lbnodeagent api-address)")
            }
            Self::Node(name, _) => write!(f, "is an address of Node {name}"),
            Self::ApiServer => f.write_str("is an address of the API server"),
            Self::ClusterIp(service) => write!(f, "is the cluster IP of Service {service}"),
            Self::ServiceNetwork(net) => write!(f, "is in the Service CIDR {net}"),
            Self::PodNetwork(net, node) => write!(f, "is in Node {node}'s Pod CIDR {net}"),
            Self::ExternalIp(service) => write!(f, "is in spec.externalIPs of Service {service}"),
            Self::Interface(node) => write!(f, "is on an interface of Node {node}"),
            Self::Gateway(node) => write!(f, "is the gateway of Node {node}"),
        }
    }
}

impl ReservedReason {
    /// Formats the reason for a message on `service`, hiding the names of Services in other namespaces.
    pub(crate) fn message_for(&self, service: &ServiceKey) -> String {
        match self {
            Self::ClusterIp(owner) if owner.namespace != service.namespace => {
                "is the cluster IP of a Service in another namespace".to_owned()
            }
            Self::ExternalIp(owner) if owner.namespace != service.namespace => {
                "is in spec.externalIPs of a Service in another namespace".to_owned()
            }
            reason => reason.to_string(),
        }
    }

    /// Whether a Service that holds the address must release it.
    pub(crate) const fn revokes_address(&self) -> bool {
        match self {
            Self::Special(_)
            | Self::ControlPlaneVip
            | Self::Node(_, AddressFirstSeen::AtRegistration)
            | Self::ApiServer
            | Self::ClusterIp(_) => true,
            Self::Unusual(_)
            | Self::Broadcast(_)
            | Self::SubnetRouterAnycast(_)
            | Self::Anycast(_)
            | Self::Node(_, AddressFirstSeen::Later)
            | Self::ServiceNetwork(_)
            | Self::PodNetwork(..)
            | Self::ExternalIp(_)
            | Self::Interface(_)
            | Self::UnconfirmedControlPlaneVip
            | Self::Gateway(_) => false,
        }
    }
}

/// Networks that hosts should not use, but can use on Linux.
const DISCOURAGED_NETWORKS: [(IpNet, &str); 3] = [
    (ipv4_net([0, 0, 0, 0], 8), "an address of \"this network\" (RFC 1122)"),
    (ipv4_net([169, 254, 0, 0], 16), "a link-local address (RFC 3927)"),
    (ipv4_net([240, 0, 0, 0], 4), "a class E address (RFC 1112)"),
];

/// Networks that no host can use, according to RFC 6890 and the RFC in each description.
const UNUSABLE_NETWORKS: [(IpNet, &str); 9] = [
    (
        ipv4_net([0, 0, 0, 0], 32),
        "the unspecified address (RFC 1122), \"this network\"",
    ),
    (ipv4_net([127, 0, 0, 0], 8), "a loopback address (RFC 1122)"),
    (ipv4_net([224, 0, 0, 0], 4), "a multicast address (RFC 5771)"),
    (
        ipv4_net([255, 255, 255, 255], 32),
        "the limited broadcast address (RFC 919)",
    ),
    (ipv6_net(0, 0, 0, 128), "the unspecified address (RFC 4291)"),
    (ipv6_net(0, 0, 1, 128), "the loopback address (RFC 4291)"),
    (ipv6_net(0, 0xffff, 0, 96), "an IPv4-mapped address (RFC 4291)"),
    (ipv6_net(0xfe80, 0, 0, 10), "a link-local address (RFC 4291)"),
    (ipv6_net(0xff00, 0, 0, 8), "a multicast address (RFC 4291)"),
];

const fn ipv4_net([a, b, c, d]: [u8; 4], prefix: u8) -> IpNet {
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), prefix))
}

const fn ipv6_net(first: u16, sixth: u16, last: u16, prefix: u8) -> IpNet {
    let address = Ipv6Addr::new(first, 0, 0, 0, 0, sixth, 0, last);
    IpNet::V6(Ipv6Net::new_assert(address, prefix))
}

/// Maximum number of addresses that one Node can reserve, not counting the VIPs that Services hold.
const MAX_NODE_ADDRESSES: usize = crds::limits::NODE_ADDRESSES.max;
/// Maximum number of control-plane VIPs that one node can reserve. This allows one VIP per IP family, and one later
/// change to each. The limit stops a compromised node from reserving a whole pool.
const MAX_API_ADDRESSES_PER_NODE: usize = 4;
/// Minimum prefix lengths of a Pod CIDR, as (IPv4, IPv6). A larger network is ignored, because it must be a mistake or
/// an attack.
const MIN_POD_PREFIX_LEN: (u8, u8) = (12, 48);

/// How long an address stays reserved after it is removed from a node's interface. The address may be moving to another
/// node that hasn't reported it yet.
pub const MOVE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Addresses and networks of a Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The Node's `InternalIP` and `ExternalIP` addresses.
    pub addresses: Vec<IpAddr>,
    /// The Node's Pod CIDRs.
    pub pod_networks: Vec<IpNet>,
    /// Whether the Node has the control-plane role label, which a kubelet is not allowed to set.
    pub is_control_plane: bool,
}

/// The addresses that must not be assigned.
#[derive(Debug, Default)]
pub struct ReservedAddresses {
    nodes: BTreeMap<String, NodeAddresses>,
    /// The addresses that each Node has listed ever since its first non-empty list.
    initial_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The VIPs that a Node started to list while Services held them, each with those Services' namespaces. Some cloud
    /// providers copy all of a machine's addresses into its Node, and take minutes to remove one.
    listed_vips: BTreeMap<IpAddr, BTreeSet<SmolStr>>,
    /// The addresses in the Nodes' lists that Services held at the last refresh.
    held_vips: BTreeSet<IpAddr>,
    api_server: BTreeMap<String, Vec<IpAddr>>,
    /// The control-plane VIPs that each node has reported since the allocator started.
    api_addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    service_networks: BTreeMap<String, Vec<IpNet>>,
    services: BTreeMap<ServiceKey, ServiceSpecAddresses>,
    /// The addresses on each node's interfaces, except those that its agent added.
    interfaces: BTreeMap<String, Vec<IpAddr>>,
    /// Addresses that were recently removed from an interface, each with the node's name and the end of its grace
    /// period.
    recently_removed: BTreeMap<IpAddr, (String, Uptime)>,
    /// VIPs that another load balancer has added to node interfaces. They aren't reserved, so that their Services can
    /// keep them when they migrate to Bellwether.
    foreign_vips: BTreeSet<IpAddr>,
    gateways: BTreeMap<String, Vec<IpAddr>>,
    /// The subnets of the local pools.
    subnets: Vec<IpNet>,
    /// Individual reserved addresses, except those in `service_ips`, `interface_ips` and `gateway_ips`.
    single_addresses: BTreeMap<IpAddr, ReservedReason>,
    /// Cluster IPs and external IPs.
    service_ips: BTreeMap<IpAddr, BTreeSet<ReservedReason>>,
    interface_ips: BTreeMap<IpAddr, ReservedReason>,
    gateway_ips: BTreeMap<IpAddr, ReservedReason>,
    networks: ReservedNetworks,
    /// A snapshot of all the indexes above except `service_ips`, shared with IPAM queries.
    cluster_ranges: Arc<[AddressRange]>,
    is_stale: bool,
}

/// The reserved networks. They always include the special-purpose networks that RFCs define.
#[derive(Debug)]
struct ReservedNetworks {
    reasons: BTreeMap<IpNet, ReservedReason>,
    /// The prefix lengths that occur in `reasons`. To find the networks that contain an address, a lookup tries each
    /// length.
    prefix_lengths: BTreeSet<(Family, u8)>,
}

impl Default for ReservedNetworks {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl ReservedNetworks {
    fn new(mut networks: Vec<(IpNet, ReservedReason)>) -> Self {
        networks.extend(UNUSABLE_NETWORKS.map(|(net, description)| (net, ReservedReason::Special(description))));
        networks.extend(DISCOURAGED_NETWORKS.map(|(net, description)| (net, ReservedReason::Unusual(description))));
        let nets = networks.iter().map(|(net, _)| net);
        Self {
            prefix_lengths: nets.map(|net| (Family::of(net.addr()), net.prefix_len())).collect(),
            reasons: index_by_priority(networks),
        }
    }

    /// The highest-priority reason among the reserved networks that contain `ip`.
    fn reason_for(&self, ip: IpAddr) -> Option<&ReservedReason> {
        let enclosing = self
            .prefix_lengths
            .iter()
            .filter(|(family, _)| *family == Family::of(ip))
            .filter_map(|(_, length)| IpNet::new(ip, *length).ok());
        enclosing.filter_map(|net| self.reasons.get(&net.trunc())).min()
    }
}

/// The cluster IPs and external IPs in a Service's spec. The allocator doesn't assign these addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSpecAddresses {
    pub cluster_ips: Vec<IpAddr>,
    pub external_ips: Vec<IpAddr>,
    /// The Service's ports and sharing rules, if it has both external IPs and a sharing key. Other Services that
    /// satisfy the rules may be assigned those external IPs.
    pub claim: Option<Box<AddressClaim>>,
}

impl ServiceSpecAddresses {
    fn with_reasons(&self, service: &ServiceKey) -> Vec<(IpAddr, ReservedReason)> {
        let cluster = self.cluster_ips.iter();
        let external = self.external_ips.iter();
        let cluster = cluster.map(|ip| (*ip, ReservedReason::ClusterIp(service.clone())));
        let external = external.map(|ip| (*ip, ReservedReason::ExternalIp(service.clone())));
        cluster.chain(external).collect()
    }
}

impl ReservedAddresses {
    /// Whether a Node with this name exists.
    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.contains_key(name)
    }

    /// The addresses in a Node's status.
    pub fn node_ips(&self, name: &str) -> &[IpAddr] {
        self.nodes.get(name).map_or(&[], |node| &node.addresses)
    }

    /// Updates a Node's addresses, or removes the Node if `node` is `None`.
    pub fn set_node(&mut self, name: &str, node: Option<NodeAddresses>) {
        if self.nodes.get(name) == node.as_ref() {
            return;
        }

        if let Some(node) = node {
            if !node.addresses.is_empty() {
                let first_list = || node.addresses.iter().copied().take(MAX_NODE_ADDRESSES).collect();
                let initial = self.initial_addresses.entry(name.to_owned()).or_insert_with(first_list);
                initial.retain(|ip| node.addresses.contains(ip));
            }
            self.nodes.insert(name.to_owned(), node);
        } else {
            self.nodes.remove(name);
            self.initial_addresses.remove(name);
        }

        self.is_stale = true;
    }

    /// Lets Services keep their recorded addresses even if a Node lists them too. At startup, the allocator can't tell
    /// whether the Service or the Node had an address first.
    pub fn exempt_assigned_vips(&mut self, recorded: &BTreeSet<IpAddr>) {
        for addresses in self.initial_addresses.values_mut() {
            let count = addresses.len();
            addresses.retain(|ip| !recorded.contains(ip));
            self.is_stale |= addresses.len() != count;
        }
    }

    /// Exempts the VIPs that Services hold from the limit on a Node's addresses. Call this before [`Self::refresh`].
    /// A released VIP counts again, so that a Node can't collect a whole pool.
    pub(crate) fn record_held_vips(&mut self, is_held: impl Fn(IpAddr) -> bool) {
        if self.is_stale {
            let listed = self.nodes.values().flat_map(|node| &node.addresses).copied();
            self.held_vips = listed.filter(|ip| is_held(*ip)).collect();
        }
    }

    /// Remembers which namespaces hold the addresses that Nodes listed later. They may request those addresses again
    /// for as long as a Node lists them.
    pub(crate) fn record_listed_vips(&mut self, namespaces_holding: impl Fn(IpAddr) -> Vec<SmolStr>) {
        let is_listed_later = |reason: &_| matches!(reason, ReservedReason::Node(_, AddressFirstSeen::Later));
        let reasons = self.list_single_addresses().into_iter();
        let (listed, others): (Vec<_>, Vec<_>) = reasons.partition(|(_, reason)| is_listed_later(reason));

        let mut previous = std::mem::take(&mut self.listed_vips);
        for (ip, _) in listed {
            let namespaces = self.listed_vips.entry(ip).or_default();
            namespaces.extend(previous.remove(&ip).into_iter().flatten());
            namespaces.extend(namespaces_holding(ip));
        }
        // An address with a second reason, such as an API server's, stays reserved.
        for (ip, _) in others {
            self.listed_vips.remove(&ip);
        }
    }

    /// Updates the API server addresses from one EndpointSlice. An empty list removes the slice's entry.
    pub fn set_api_server(&mut self, slice: &str, addresses: Vec<IpAddr>) {
        self.is_stale |= set_or_remove(&mut self.api_server, slice, addresses);
    }

    /// Reserves a control-plane VIP that a node reports. The reservation lasts until the allocator exits, because the
    /// VIP's next holder may have no running agent. Returns whether the address is new for this node.
    pub fn add_control_plane_vip(&mut self, node: &str, ip: IpAddr) -> bool {
        let reported = self.api_addresses.entry(node.to_owned()).or_default();
        let is_new = reported.len() < MAX_API_ADDRESSES_PER_NODE && reported.insert(ip);
        self.is_stale |= is_new;
        is_new
    }

    /// Updates the networks of a `ServiceCIDR` object. An empty list removes the object's entry.
    pub fn set_service_network(&mut self, name: &str, networks: Vec<IpNet>) {
        self.is_stale |= set_or_remove(&mut self.service_networks, name, networks);
    }

    /// Updates the gateways that a node's agent reports. An empty list removes them.
    pub fn set_gateways(&mut self, node: &str, gateways: Vec<IpAddr>) {
        self.is_stale |= set_or_remove(&mut self.gateways, node, gateways);
    }

    /// Updates the addresses on a node's interfaces, not counting the VIPs that its agent added. An address that is no
    /// longer on any node stays reserved for [`MOVE_GRACE_PERIOD`].
    pub(crate) fn set_interfaces(&mut self, now: Uptime, node: &str, addresses: Vec<IpAddr>) {
        let before = self.interfaces.get(node).cloned().unwrap_or_default();
        if !set_or_remove(&mut self.interfaces, node, addresses) {
            return;
        }

        let present: BTreeSet<&IpAddr> = self.interfaces.values().flatten().collect();
        let removed_here = self.recently_removed.values().filter(|(owner, _)| owner == node);
        let mut remaining = MAX_HOST_ADDRESSES.saturating_sub(removed_here.count());
        for ip in before {
            if remaining > 0 && !present.contains(&ip) && !self.foreign_vips.contains(&ip) {
                let expires_at = now + MOVE_GRACE_PERIOD;
                self.recently_removed.insert(ip, (node.to_owned(), expires_at));
                remaining -= 1;
            }
        }

        self.recently_removed.retain(|ip, _| !present.contains(ip));
        self.foreign_vips.retain(|ip| present.contains(ip));
        self.is_stale = true;
    }

    /// Ends the reservation of addresses that were removed from an interface at least [`MOVE_GRACE_PERIOD`] ago.
    /// Returns when the next reservation expires.
    pub fn expire_removed(&mut self, now: Uptime) -> Option<Uptime> {
        let count = self.recently_removed.len();
        self.recently_removed.retain(|_, (_, expires_at)| now < *expires_at);
        self.is_stale |= self.recently_removed.len() != count;
        self.recently_removed.values().map(|(_, expires_at)| *expires_at).min()
    }

    /// Records that `ip` is another load balancer's VIP, so that its presence on a node interface doesn't reserve it.
    pub(crate) fn mark_foreign_vip(&mut self, ip: IpAddr) {
        if self.interfaces.values().any(|addresses| addresses.contains(&ip)) {
            self.is_stale |= self.foreign_vips.insert(ip);
            self.interface_ips.remove(&ip);
        }
    }

    /// Updates the subnets of the local pools.
    pub(crate) fn set_subnets(&mut self, subnets: Vec<IpNet>) {
        self.is_stale |= self.subnets != subnets;
        self.subnets = subnets;
    }

    /// Updates a Service's cluster IPs and external IPs. Returns the IPs that were added or removed. If the Service's
    /// ports or sharing rules have changed, its existing IPs are returned too.
    pub fn set_service(&mut self, service: &ServiceKey, addresses: ServiceSpecAddresses) -> Vec<IpAddr> {
        let cached = self.services.get(service).cloned().unwrap_or_default();
        if cached == addresses {
            return Vec::new();
        }

        let before = cached.with_reasons(service);
        let after = addresses.with_reasons(service);
        let has_same_claim = cached.claim == addresses.claim;
        if after.is_empty() {
            self.services.remove(service);
        } else {
            self.services.insert(service.clone(), addresses);
        }

        for (ip, reason) in &before {
            if let Some(reasons) = self.service_ips.get_mut(ip) {
                reasons.remove(reason);
                if reasons.is_empty() {
                    self.service_ips.remove(ip);
                }
            }
        }
        for (ip, reason) in &after {
            self.service_ips.entry(*ip).or_default().insert(reason.clone());
        }

        let changed = before
            .iter()
            .filter(|entry| !has_same_claim || !after.contains(entry))
            .chain(after.iter().filter(|entry| !before.contains(entry)));
        changed.map(|(ip, _)| *ip).collect()
    }

    /// Rebuilds the indexes if an input has changed. Returns whether it did.
    pub fn refresh(&mut self) -> bool {
        if !std::mem::take(&mut self.is_stale) {
            return false;
        }

        self.single_addresses = index_by_priority(self.list_single_addresses());
        self.networks = ReservedNetworks::new(self.list_networks());
        self.gateway_ips = index_by_priority(self.list_gateways());

        // Later entries win: a present address over a removed one, and the first node over others.
        let removed = self.recently_removed.iter().map(|(ip, (node, _))| (ip, node));
        let present = self
            .interfaces
            .iter()
            .rev()
            .flat_map(|(node, ips)| ips.iter().map(move |ip| (ip, node)))
            .filter(|(ip, _)| !self.foreign_vips.contains(ip));
        let with_reason = |(ip, node): (&IpAddr, &String)| (*ip, ReservedReason::Interface(node.clone()));
        self.interface_ips = removed.chain(present).map(with_reason).collect();

        let indexes = [&self.single_addresses, &self.interface_ips, &self.gateway_ips];
        let addresses = indexes.into_iter().flatten().map(|(ip, _)| AddressRange::from(*ip));
        let networks = self.networks.reasons.keys().map(|net| AddressRange::from(*net));
        self.cluster_ranges = addresses.chain(networks).collect();
        true
    }

    /// Everything that is reserved, except for the addresses in Services' specs.
    pub(crate) fn cluster_ranges(&self) -> Arc<[AddressRange]> {
        Arc::clone(&self.cluster_ranges)
    }

    /// The `spec.externalIPs` of all Services.
    pub(crate) fn external_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.services.values().flat_map(|spec| &spec.external_ips).copied()
    }

    fn list_single_addresses(&self) -> Vec<(IpAddr, ReservedReason)> {
        let mut addresses: Vec<_> = self
            .api_server
            .values()
            .flatten()
            .map(|ip| (*ip, ReservedReason::ApiServer))
            .collect();
        addresses.extend(self.subnets.iter().filter_map(|net| broadcast_or_anycast(net.trunc())));

        for (name, ips) in &self.api_addresses {
            let is_control_plane = self.nodes.get(name).is_some_and(|node| node.is_control_plane);
            let reason = if is_control_plane {
                ReservedReason::ControlPlaneVip
            } else {
                ReservedReason::UnconfirmedControlPlaneVip
            };
            addresses.extend(ips.iter().map(|ip| (*ip, reason.clone())));
        }

        for (name, node) in &self.nodes {
            let (vips, own): (Vec<_>, Vec<_>) = node.addresses.iter().partition(|ip| self.held_vips.contains(*ip));
            for ip in own.into_iter().take(MAX_NODE_ADDRESSES).chain(vips) {
                let first_seen = match self.initial_addresses.get(name) {
                    Some(initial) if initial.contains(ip) => AddressFirstSeen::AtRegistration,
                    _ => AddressFirstSeen::Later,
                };
                addresses.push((*ip, ReservedReason::Node(name.clone(), first_seen)));
            }
        }
        addresses
    }

    /// Lists the nodes' gateways, except those in reserved networks such as the link-local range.
    fn list_gateways(&self) -> Vec<(IpAddr, ReservedReason)> {
        let mut gateways = Vec::new();
        for (node, ips) in &self.gateways {
            let ips = ips.iter().filter(|ip| self.networks.reason_for(**ip).is_none());
            gateways.extend(ips.map(|ip| (*ip, ReservedReason::Gateway(node.clone()))));
        }
        gateways
    }

    fn list_networks(&self) -> Vec<(IpNet, ReservedReason)> {
        let anycast = self.subnets.iter().filter_map(|net| anycast_network(net.trunc()));
        let mut networks: Vec<_> = anycast.collect();

        let service_networks = self.service_networks.values().flatten();
        networks.extend(service_networks.map(|net| (net.trunc(), ReservedReason::ServiceNetwork(*net))));
        for (name, node) in &self.nodes {
            let pods = node.pod_networks.iter().filter(|net| is_plausible_pod_network(net));
            networks.extend(pods.map(|net| (net.trunc(), ReservedReason::PodNetwork(*net, name.clone()))));
        }
        networks
    }

    /// Returns why `ip` must not be assigned to `service`, or `None` if it isn't reserved.
    pub fn reason_to_refuse(&self, ip: IpAddr, service: &ServiceKey) -> Option<&ReservedReason> {
        self.reason_to_refuse_claim(ip, service, &AddressClaim::default())
    }

    /// Like [`Self::reason_to_refuse`], but allows another Service's external IP if `claim` permits sharing an address
    /// with that Service.
    pub(crate) fn reason_to_refuse_claim(
        &self,
        ip: IpAddr,
        service: &ServiceKey,
        claim: &AddressClaim,
    ) -> Option<&ReservedReason> {
        let may_share = |owner: &ServiceKey| {
            let other = self.services.get(owner).and_then(|addresses| addresses.claim.as_ref());
            other.is_some_and(|other| claim.sharing_obstacle(service, other, owner, true).is_none())
        };
        let is_own = |reason: &ReservedReason| match reason {
            ReservedReason::ExternalIp(owner) => owner == service || may_share(owner),
            ReservedReason::Node(_, AddressFirstSeen::Later) => {
                let namespaces = self.listed_vips.get(&ip);
                namespaces.is_some_and(|namespaces| namespaces.contains(&service.namespace))
            }
            _ => false,
        };
        self.single_addresses
            .get(&ip)
            .filter(|reason| !is_own(reason))
            .or_else(|| self.service_ips.get(&ip)?.iter().find(|reason| !is_own(reason)))
            .or_else(|| self.interface_ips.get(&ip))
            .or_else(|| self.networks.reason_for(ip))
            .or_else(|| self.gateway_ips.get(&ip))
    }

    /// Whether `ip` belongs to a node or the control plane, or is a subnet's broadcast or router anycast address.
    pub(crate) fn is_on_node(&self, ip: IpAddr) -> bool {
        self.single_addresses.contains_key(&ip) || self.interface_ips.contains_key(&ip)
    }

    /// Returns why `service` must release `ip`, or `None` if it may keep the address.
    pub(crate) fn reason_to_revoke(&self, ip: IpAddr, service: &ServiceKey) -> Option<&ReservedReason> {
        self.reason_to_refuse(ip, service)
            .filter(|reason| reason.revokes_address())
    }

    /// Returns the reserved parts of `range` in address order, each with its reason.
    ///
    /// Three sources are each limited to [`super::foreign_hosts::quarantine_limit`] addresses: one
    /// namespace's `spec.externalIPs`, one node's interface addresses, and one node's gateways. This stops a single
    /// user or node from exhausting a pool by listing its addresses.
    pub(crate) fn in_range(&self, range: &AddressRange) -> Vec<(AddressRange, &ReservedReason)> {
        let mut claimed: BTreeMap<(&str, &str), u64> = BTreeMap::new();
        let limit = super::foreign_hosts::quarantine_limit(range.size());
        let bounds = range.first()..=range.last();
        let mut reserved: Vec<(AddressRange, _)> = self
            .single_addresses
            .range(bounds.clone())
            .map(|(ip, reason)| ((*ip).into(), reason))
            .collect();

        let service_ips = self
            .service_ips
            .range(bounds.clone())
            .filter_map(|(ip, reasons)| Some((ip, reasons.first()?)));
        let interface_ips = self.interface_ips.range(bounds.clone());
        let gateway_ips = self.gateway_ips.range(bounds);
        let reported = interface_ips.chain(gateway_ips.filter(|(ip, _)| !self.interface_ips.contains_key(ip)));
        let others = service_ips.chain(reported.filter(|(ip, _)| !self.service_ips.contains_key(ip)));
        for (ip, reason) in others.filter(|(ip, _)| !self.single_addresses.contains_key(ip)) {
            let claimant = match reason {
                ReservedReason::ExternalIp(service) => Some(("externalIPs", service.namespace.as_str())),
                ReservedReason::Interface(node) => Some(("interfaces", node.as_str())),
                ReservedReason::Gateway(node) => Some(("gateways", node.as_str())),
                _ => None,
            };
            if let Some(claimant) = claimant {
                let count = claimed.entry(claimant).or_default();
                *count += 1;
                if *count > limit {
                    continue;
                }
            }
            reserved.push(((*ip).into(), reason));
        }

        let networks = self.networks.reasons.iter();
        reserved
            .extend(networks.filter_map(|(net, reason)| Some((AddressRange::from(*net).intersection(range)?, reason))));
        reserved.sort();
        reserved
    }
}

/// Indexes reasons by address or network. If a key has several reasons, the first in `ReservedReason` order wins.
fn index_by_priority<K: Ord>(mut reasons: Vec<(K, ReservedReason)>) -> BTreeMap<K, ReservedReason> {
    reasons.sort_by(|left, right| right.cmp(left));
    reasons.into_iter().collect()
}

/// A subnet's IPv4 broadcast or IPv6 Subnet-Router anycast address. Point-to-point subnets have none (RFC 6164).
fn broadcast_or_anycast(subnet: IpNet) -> Option<(IpAddr, ReservedReason)> {
    match subnet {
        IpNet::V4(_) if subnet.prefix_len() <= 30 => Some((subnet.broadcast(), ReservedReason::Broadcast(subnet))),
        IpNet::V6(_) if subnet.prefix_len() <= 126 => {
            Some((subnet.network(), ReservedReason::SubnetRouterAnycast(subnet)))
        }
        IpNet::V4(_) | IpNet::V6(_) => None,
    }
}

/// The anycast block that RFC 2526 reserves in an IPv6 /64. `None` for other subnets.
fn anycast_network(subnet: IpNet) -> Option<(IpNet, ReservedReason)> {
    let IpNet::V6(v6) = subnet else { return None };
    let first = u128::from(v6.network()) | 0xfdff_ffff_ffff_ff80;
    let reserved = Ipv6Net::new(first.into(), 121).ok()?;
    (subnet.prefix_len() == 64).then_some((reserved.into(), ReservedReason::Anycast(subnet)))
}

fn set_or_remove<T: PartialEq>(map: &mut BTreeMap<String, Vec<T>>, name: &str, values: Vec<T>) -> bool {
    let is_changed = map.remove(name).unwrap_or_default() != values;
    if !values.is_empty() {
        map.insert(name.to_owned(), values);
    }
    is_changed
}

fn is_plausible_pod_network(net: &IpNet) -> bool {
    let (v4, v6) = MIN_POD_PREFIX_LEN;
    net.prefix_len() >= if net.addr().is_ipv4() { v4 } else { v6 }
}

#[cfg(test)]
mod tests;
