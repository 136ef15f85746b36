//! Addresses that must not be assigned, whatever the ServiceGroups contain: those that the cluster uses, and those that
//! no host can have.
//!
//! There are two kinds. An address that is certainly in use or unusable (a Node's, the API server's, a cluster IP, a
//! multicast address) is revoked from a Service that holds it. All others are only withheld from new assignments:
//!
//! - networks that addresses *may* come from (that of Services, those of Pods),
//! - addresses that the author of some Service claims for it (`spec.externalIPs`),
//! - addresses that are special in a subnet or were reserved by an RFC and work all the same, such as the last one of a subnet that
//!   is part of a larger network. Earlier releases gave them out, and their Services keep them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use crds::lbnode::MOST_ADDRESSES;
use crds::pool::AddressRange;
use crds::{Family, ServiceKey};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// Why an address is reserved. The text follows the address in a message. It names Services of any namespace, unlike
/// [`ReservedReason::message_for`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservedReason {
    /// No host can have it: what it is, and the RFC.
    Special(&'static str),
    /// No host should have it, but Linux allows it: what it is, and the RFC.
    Unusual(&'static str),
    /// The broadcast address of an IPv4 subnet (RFC 922).
    Broadcast(IpNet),
    /// The first address of an IPv6 subnet, which all routers on it have (RFC 4291, 2.6.1).
    SubnetRouterAnycast(IpNet),
    /// One of the last addresses of an IPv6 subnet, which are reserved for anycast (RFC 2526).
    Anycast(IpNet),
    /// An address of this Node. Only its initial addresses are revoked from Services. Otherwise a compromised kubelet
    /// could list one Service's address after the other.
    Node(String, FirstSeen),
    /// One that the API server is reached at.
    ApiServer,
    /// A cluster IP of this Service.
    ClusterIp(ServiceKey),
    /// In a network that cluster IPs come from.
    ServiceNetwork(IpNet),
    /// In the network of this Node's Pods.
    PodNetwork(IpNet, String),
    /// In `spec.externalIPs` of this Service.
    ExternalIp(ServiceKey),
    /// On an interface of this Node, now or [a moment ago](MOVE_GRACE_PERIOD). Neither its agent nor another load
    /// balancer added it for a Service.
    Interface(String),
}

/// When a Node first listed an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FirstSeen {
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
            Self::SubnetRouterAnycast(net) => write!(f, "is the address of all routers in {net} (RFC 4291, 2.6.1)"),
            Self::Anycast(net) => write!(f, "is reserved for anycast in {net} (RFC 2526)"),
            Self::Node(name, _) => write!(f, "is an address of Node {name}"),
            Self::ApiServer => f.write_str("is an address of the API server"),
            Self::ClusterIp(service) => write!(f, "is the cluster IP of Service {service}"),
            Self::ServiceNetwork(net) => write!(f, "is in the network of cluster IPs, {net}"),
            Self::PodNetwork(net, node) => write!(f, "is in the network of Node {node}'s Pods, {net}"),
            Self::ExternalIp(service) => write!(f, "is in spec.externalIPs of Service {service}"),
            Self::Interface(node) => write!(f, "is on an interface of Node {node}"),
        }
    }
}

impl ReservedReason {
    /// The text for the author of `service`, without names of Services in other namespaces.
    pub(crate) fn message_for(&self, service: &ServiceKey) -> String {
        let is_hidden = |owner: &ServiceKey| owner.namespace != service.namespace;
        match self {
            Self::ClusterIp(owner) if is_hidden(owner) => {
                "is the cluster IP of a Service of another namespace".to_owned()
            }
            Self::ExternalIp(owner) if is_hidden(owner) => {
                "is in spec.externalIPs of a Service of another namespace".to_owned()
            }
            reason => reason.to_string(),
        }
    }

    /// Whether a Service that holds the address must release it.
    pub(crate) const fn revokes_address(&self) -> bool {
        match self {
            Self::Special(_) | Self::Node(_, FirstSeen::AtRegistration) | Self::ApiServer | Self::ClusterIp(_) => true,
            Self::Unusual(_)
            | Self::Broadcast(_)
            | Self::SubnetRouterAnycast(_)
            | Self::Anycast(_)
            | Self::Node(_, FirstSeen::Later)
            | Self::ServiceNetwork(_)
            | Self::PodNetwork(..)
            | Self::ExternalIp(_)
            | Self::Interface(_) => false,
        }
    }
}

/// Networks that hosts should not use, but can use on Linux.
const UNUSUAL_NETWORKS: [(IpNet, &str); 3] = [
    (ipv4_net([0, 0, 0, 0], 8), "an address of \"this network\" (RFC 1122)"),
    (ipv4_net([169, 254, 0, 0], 16), "a link-local address (RFC 3927)"),
    (ipv4_net([240, 0, 0, 0], 4), "an address of class E (RFC 1112)"),
];

/// Networks that no host can use (RFC 6890 and those named).
const SPECIAL_NETWORKS: [(IpNet, &str); 9] = [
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

/// Kubelets list two or three addresses. The limit keeps a compromised one from claiming a pool.
const MAX_NODE_ADDRESSES: usize = 8;
/// Pod networks with shorter prefixes than these (IPv4, IPv6) are a mistake or an attack.
const MIN_POD_PREFIX_LEN: (u8, u8) = (12, 48);

/// How long an address stays reserved after it left a node's interface. It may be moving to another node, which reports
/// it later.
pub const MOVE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Addresses and networks of a Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Its `InternalIP`s and `ExternalIP`s.
    pub addresses: Vec<IpAddr>,
    /// The networks its Pods are in.
    pub pod_networks: Vec<IpNet>,
}

/// The addresses that must not be assigned.
#[derive(Debug)]
pub struct ReservedAddresses {
    nodes: BTreeMap<String, NodeAddresses>,
    /// The addresses that each of these Nodes had when it first had any.
    initial_addresses: BTreeMap<String, Vec<IpAddr>>,
    api_server: BTreeMap<String, Vec<IpAddr>>,
    service_networks: BTreeMap<String, Vec<IpNet>>,
    services: BTreeMap<ServiceKey, ServiceAddresses>,
    /// Addresses on each node's interfaces that its agent did not add.
    interfaces: BTreeMap<String, Vec<IpAddr>>,
    /// Addresses that were removed from interfaces, with node and time.
    recently_removed: BTreeMap<IpAddr, (String, Duration)>,
    /// Addresses on interfaces that another load balancer added for a Service. The Service may keep them when it
    /// migrates.
    foreign_vips: BTreeSet<IpAddr>,
    /// The subnets of the local pools.
    subnets: Vec<IpNet>,
    /// Single reserved addresses, except those of Services and interfaces.
    single_addresses: BTreeMap<IpAddr, ReservedReason>,
    /// Cluster IPs and external IPs.
    service_ips: BTreeMap<IpAddr, BTreeSet<ReservedReason>>,
    interface_ips: BTreeMap<IpAddr, ReservedReason>,
    networks: BTreeMap<IpNet, ReservedReason>,
    /// The prefix lengths in `networks`. A lookup tries each of them.
    prefix_lengths: BTreeSet<(Family, u8)>,
    is_stale: bool,
}

impl Default for ReservedAddresses {
    fn default() -> Self {
        let mut empty = Self {
            nodes: BTreeMap::new(),
            initial_addresses: BTreeMap::new(),
            api_server: BTreeMap::new(),
            service_networks: BTreeMap::new(),
            services: BTreeMap::new(),
            interfaces: BTreeMap::new(),
            recently_removed: BTreeMap::new(),
            foreign_vips: BTreeSet::new(),
            subnets: Vec::new(),
            single_addresses: BTreeMap::new(),
            service_ips: BTreeMap::new(),
            interface_ips: BTreeMap::new(),
            networks: BTreeMap::new(),
            prefix_lengths: BTreeSet::new(),
            is_stale: true,
        };
        empty.refresh();
        empty
    }
}

/// Addresses of a Service that the allocator did not assign.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceAddresses {
    pub cluster_ips: Vec<IpAddr>,
    /// Its `spec.externalIPs`.
    pub external_ips: Vec<IpAddr>,
}

impl ReservedAddresses {
    /// Whether there is a Node of this name.
    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.contains_key(name)
    }

    /// Updates a Node, or removes it with `None`.
    pub fn set_node(&mut self, name: &str, node: Option<NodeAddresses>) {
        if self.nodes.get(name) == node.as_ref() {
            return;
        }

        if let Some(node) = node {
            if !node.addresses.is_empty() && !self.initial_addresses.contains_key(name) {
                let addresses = node.addresses.iter().copied().take(MAX_NODE_ADDRESSES);
                self.initial_addresses.insert(name.to_owned(), addresses.collect());
            }
            self.nodes.insert(name.to_owned(), node);
        } else {
            self.nodes.remove(name);
            self.initial_addresses.remove(name);
        }

        self.is_stale = true;
    }

    /// Lets Services keep their recorded addresses even if a Node lists them. At startup it is unknown which of the two
    /// was first.
    pub fn exempt_recorded(&mut self, recorded: &BTreeSet<IpAddr>) {
        for addresses in self.initial_addresses.values_mut() {
            let count = addresses.len();
            addresses.retain(|ip| !recorded.contains(ip));
            self.is_stale |= addresses.len() != count;
        }
    }

    /// Updates the API server's addresses in one EndpointSlice. An empty list removes it.
    pub fn set_api_server(&mut self, slice: &str, addresses: Vec<IpAddr>) {
        self.is_stale |= set_or_remove(&mut self.api_server, slice, addresses);
    }

    /// Updates the networks of a `ServiceCIDR`. An empty list removes it.
    pub fn set_service_network(&mut self, name: &str, networks: Vec<IpNet>) {
        self.is_stale |= set_or_remove(&mut self.service_networks, name, networks);
    }

    /// Updates the addresses on a node's interfaces that its agent did not add. An address that left all interfaces
    /// stays reserved for [`MOVE_GRACE_PERIOD`].
    pub(crate) fn set_interfaces(&mut self, now: Duration, node: &str, addresses: Vec<IpAddr>) {
        let before = self.interfaces.get(node).cloned().unwrap_or_default();
        if !set_or_remove(&mut self.interfaces, node, addresses) {
            return;
        }

        let present: BTreeSet<&IpAddr> = self.interfaces.values().flatten().collect();
        let mut remaining = MOST_ADDRESSES.saturating_sub(
            self.recently_removed
                .values()
                .filter(|(owner, _)| owner == node)
                .count(),
        );
        for ip in before {
            if remaining > 0 && !present.contains(&ip) && !self.foreign_vips.contains(&ip) {
                self.recently_removed.insert(ip, (node.to_owned(), now));
                remaining -= 1;
            }
        }

        self.recently_removed.retain(|ip, _| !present.contains(ip));
        self.foreign_vips.retain(|ip| present.contains(ip));
        self.is_stale = true;
    }

    /// Forgets addresses that left the interfaces [`MOVE_GRACE_PERIOD`] ago. Returns the next deadline.
    pub fn expire_removed(&mut self, now: Duration) -> Option<Duration> {
        let count = self.recently_removed.len();
        self.recently_removed
            .retain(|_, (_, removed_at)| now < *removed_at + MOVE_GRACE_PERIOD);
        self.is_stale |= self.recently_removed.len() != count;
        self.recently_removed
            .values()
            .map(|(_, removed_at)| *removed_at + MOVE_GRACE_PERIOD)
            .min()
    }

    /// Records that a Service of another load balancer has an address, which explains it on a node's interface.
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

    /// Updates a Service's cluster IPs and external IPs. Returns those that changed.
    pub fn set_service(&mut self, service: &ServiceKey, addresses: ServiceAddresses) -> Vec<IpAddr> {
        let cached = self.services.get(service).cloned().unwrap_or_default();
        if cached == addresses {
            return Vec::new();
        }

        let to_reasons = |addresses: &ServiceAddresses| {
            let cluster = addresses
                .cluster_ips
                .iter()
                .map(|ip| (*ip, ReservedReason::ClusterIp(service.clone())));
            let external = addresses
                .external_ips
                .iter()
                .map(|ip| (*ip, ReservedReason::ExternalIp(service.clone())));
            cluster.chain(external).collect::<Vec<(IpAddr, ReservedReason)>>()
        };

        let (before, after) = (to_reasons(&cached), to_reasons(&addresses));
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

        let changed = before.iter().filter(|entry| !after.contains(entry));
        let changed = changed.chain(after.iter().filter(|entry| !before.contains(entry)));
        changed.map(|(ip, _)| *ip).collect()
    }

    /// Rebuilds the indexes if an input has changed. Returns whether it did.
    pub fn refresh(&mut self) -> bool {
        if !std::mem::take(&mut self.is_stale) {
            return false;
        }

        let mut single_addresses: Vec<(IpAddr, ReservedReason)> = Vec::new();
        let special = SPECIAL_NETWORKS.map(|(net, description)| (net, ReservedReason::Special(description)));
        let unusual = UNUSUAL_NETWORKS.map(|(net, description)| (net, ReservedReason::Unusual(description)));
        let service_networks = self.service_networks.values().flatten();
        let service_networks = service_networks.map(|net| (net.trunc(), ReservedReason::ServiceNetwork(*net)));
        let mut networks: Vec<(IpNet, ReservedReason)> =
            special.into_iter().chain(unusual).chain(service_networks).collect();

        for (name, node) in &self.nodes {
            let initial = self.initial_addresses.get(name);
            single_addresses.extend(node.addresses.iter().take(MAX_NODE_ADDRESSES).map(|ip| {
                let is_initial = initial.is_some_and(|first| first.contains(ip));
                let first_seen = if is_initial {
                    FirstSeen::AtRegistration
                } else {
                    FirstSeen::Later
                };
                (*ip, ReservedReason::Node(name.clone(), first_seen))
            }));
            let pods = node.pod_networks.iter().filter(|net| is_plausible_pod_network(net));
            networks.extend(pods.map(|net| (net.trunc(), ReservedReason::PodNetwork(*net, name.clone()))));
        }

        for net in self.subnets.iter().map(IpNet::trunc) {
            match net {
                IpNet::V4(v4) if v4.prefix_len() <= 30 => {
                    single_addresses.push((v4.broadcast().into(), ReservedReason::Broadcast(net)))
                }
                // Links between two routers have no such address (RFC 6164).
                IpNet::V6(v6) if v6.prefix_len() <= 126 => {
                    single_addresses.push((v6.network().into(), ReservedReason::SubnetRouterAnycast(net)));
                    networks.extend(anycast_network(v6).map(|reserved| (reserved, ReservedReason::Anycast(net))));
                }
                IpNet::V4(_) | IpNet::V6(_) => {}
            }
        }

        single_addresses.extend(
            self.api_server
                .values()
                .flatten()
                .map(|ip| (*ip, ReservedReason::ApiServer)),
        );

        let interface_ips = self.interfaces.iter().rev().flat_map(|(node, addresses)| {
            let addresses = addresses.iter().filter(|ip| !self.foreign_vips.contains(ip));
            addresses.map(|ip| (*ip, ReservedReason::Interface(node.clone())))
        });
        let recently_removed = self
            .recently_removed
            .iter()
            .map(|(ip, (node, _))| (*ip, ReservedReason::Interface(node.clone())));
        self.interface_ips = recently_removed.chain(interface_ips).collect();

        // Of several reasons for one address, the lowest wins.
        single_addresses.sort_by(|left, right| right.cmp(left));
        self.single_addresses = single_addresses.into_iter().collect();
        networks.sort_by(|left, right| right.cmp(left));
        self.networks = networks.into_iter().collect();

        self.prefix_lengths = self
            .networks
            .keys()
            .map(|net| (Family::of(net.addr()), net.prefix_len()))
            .collect();
        true
    }

    /// Why an address must not be assigned to `service`; `None` if it may.
    pub fn reason_to_refuse(&self, ip: IpAddr, service: &ServiceKey) -> Option<&ReservedReason> {
        let applies =
            |reason: &&ReservedReason| !matches!(reason, ReservedReason::ExternalIp(owner) if owner == service);
        let service_ip = || self.service_ips.get(&ip)?.iter().find(applies);
        let network = || {
            let lengths = self
                .prefix_lengths
                .iter()
                .filter(|(family, _)| *family == Family::of(ip));
            let enclosing = lengths.filter_map(|(_, length)| IpNet::new(ip, *length).ok());
            enclosing.filter_map(|net| self.networks.get(&net.trunc())).min()
        };

        let single = self.single_addresses.get(&ip).or_else(service_ip);
        single.or_else(|| self.interface_ips.get(&ip)).or_else(network)
    }

    /// Why `service` must release an address; `None` if it may keep it.
    pub(crate) fn reason_to_revoke(&self, ip: IpAddr, service: &ServiceKey) -> Option<&ReservedReason> {
        self.reason_to_refuse(ip, service)
            .filter(|reason| reason.revokes_address())
    }

    /// Reserved parts of a range, by address, each with its reason. The `spec.externalIPs` of one namespace, and the
    /// interface addresses of one node, count only up to [`crate::allocation::foreign_hosts::max_blocked_addresses`].
    /// So nobody can empty a pool by listing its addresses.
    pub(crate) fn in_range(&self, range: &AddressRange) -> Vec<(AddressRange, &ReservedReason)> {
        let mut claimed: BTreeMap<(bool, &str), u64> = BTreeMap::new();
        let limit = crate::allocation::foreign_hosts::max_blocked_addresses(range.size());
        let mut found: Vec<(AddressRange, &ReservedReason)> = Vec::new();
        let bounds = range.first()..=range.last();

        found.extend(
            self.single_addresses
                .range(bounds.clone())
                .map(|(ip, reason)| ((*ip).into(), reason)),
        );

        let service_ips = self.service_ips.range(bounds.clone());
        let service_ips = service_ips.filter_map(|(ip, reasons)| Some((ip, reasons.first()?)));
        let interface_ips = self.interface_ips.range(bounds);
        let interface_ips = interface_ips.filter(|(ip, _)| !self.service_ips.contains_key(ip));
        let others = service_ips.chain(interface_ips);
        for (ip, reason) in others.filter(|(ip, _)| !self.single_addresses.contains_key(ip)) {
            let claimant = match reason {
                ReservedReason::ExternalIp(service) => Some((false, service.namespace.as_str())),
                ReservedReason::Interface(node) => Some((true, node.as_str())),
                _ => None,
            };
            if let Some(claimant) = claimant {
                let count = claimed.entry(claimant).or_default();
                *count += 1;
                if *count > limit {
                    continue;
                }
            }
            found.push(((*ip).into(), reason));
        }

        let networks = self.networks.iter();
        found.extend(networks.filter_map(|(net, reason)| Some((AddressRange::from(*net).common(range)?, reason))));
        found.sort();
        found
    }
}

/// Addresses that RFC 2526 reserves in a subnet whose hosts have interface identifiers of 64 bits.
fn anycast_network(subnet: Ipv6Net) -> Option<IpNet> {
    let first = u128::from(subnet.network()) | 0xfdff_ffff_ffff_ff80;
    let reserved = Ipv6Net::new(first.into(), 121).ok()?;
    (subnet.prefix_len() == 64).then_some(reserved.into())
}

fn set_or_remove<T: PartialEq>(map: &mut BTreeMap<String, Vec<T>>, name: &str, values: Vec<T>) -> bool {
    if map.get(name).map_or(values.is_empty(), |old| *old == values) {
        return false;
    }
    if values.is_empty() {
        map.remove(name);
    } else {
        map.insert(name.to_owned(), values);
    }
    true
}

fn is_plausible_pod_network(net: &IpNet) -> bool {
    net.prefix_len()
        >= match net {
            IpNet::V4(_) => MIN_POD_PREFIX_LEN.0,
            IpNet::V6(_) => MIN_POD_PREFIX_LEN.1,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocation::ledger::tests::{ip, service};

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn reason_text(reserved: &ReservedAddresses, address: &str) -> Option<String> {
        reserved
            .reason_to_refuse(ip(address), &service("a"))
            .map(ToString::to_string)
    }

    #[test]
    fn special_purpose_addresses_are_reserved() {
        let reserved = ReservedAddresses::default();
        for (address, description) in [
            ("0.0.0.0", Some("\"this network\"")),
            ("0.1.2.3", Some("\"this network\"")),
            ("127.0.0.10", Some("loopback")),
            ("169.254.1.1", Some("link-local")),
            ("224.0.0.1", Some("multicast")),
            ("239.255.255.255", Some("multicast")),
            ("240.0.0.1", Some("class E")),
            ("255.255.255.255", Some("limited broadcast")),
            ("::", Some("unspecified")),
            ("::1", Some("loopback")),
            ("::ffff:10.0.0.1", Some("IPv4-mapped")),
            ("fe80::a000", Some("link-local")),
            ("febf::1", Some("link-local")),
            ("ff02::1", Some("multicast")),
            ("1.0.0.0", None),
            ("10.0.0.0", None),
            ("100.64.0.1", None),
            ("128.0.0.1", None),
            ("169.253.255.255", None),
            ("223.255.255.255", None),
            ("fd00::", None),
            ("fec0::1", None),
            ("2001:db8::1", None),
        ] {
            let text = reason_text(&reserved, address);
            let is_expected = description.map_or(text.is_none(), |description| {
                text.as_ref().is_some_and(|text| text.contains(description))
            });
            assert!(is_expected, "{address}: {text:?}");
        }
    }

    #[test]
    fn cluster_addresses_are_reserved_with_reason() {
        let mut reserved = ReservedAddresses::default();
        reserved.set_subnets(vec![
            net("10.31.0.0/16"),
            net("10.32.0.5/24"),
            net("10.9.0.0/31"),
            net("fd00::/64"),
            net("fd01::100/120"),
            net("fd02::/127"),
        ]);
        let node = NodeAddresses {
            addresses: vec![ip("10.31.188.11"), ip("fd00::11")],
            pod_networks: vec![net("10.244.1.0/24"), net("0.0.0.0/0")],
        };
        reserved.set_node("w11", Some(node));
        reserved.set_api_server("kubernetes", vec![ip("10.31.188.1")]);
        reserved.set_service_network("kubernetes", vec![net("10.96.0.0/12")]);
        assert!(reserved.refresh() && !reserved.refresh());

        let web_addresses = ServiceAddresses {
            cluster_ips: vec![ip("10.96.0.1")],
            external_ips: vec![ip("10.31.200.9")],
        };
        assert_eq!(
            reserved.set_service(&service("web"), web_addresses.clone()),
            [ip("10.96.0.1"), ip("10.31.200.9")]
        );
        assert!(
            reserved.set_service(&service("web"), web_addresses).is_empty(),
            "no news"
        );

        for (address, expected, is_revoked) in [
            ("10.31.255.255", "is the broadcast address of 10.31.0.0/16", false),
            ("10.32.0.255", "is the broadcast address of 10.32.0.0/24", false),
            (
                "fd00::",
                "is the address of all routers in fd00::/64 (RFC 4291, 2.6.1)",
                false,
            ),
            (
                "fd00::fdff:ffff:ffff:ff80",
                "is reserved for anycast in fd00::/64 (RFC 2526)",
                false,
            ),
            (
                "fd00::fdff:ffff:ffff:ffff",
                "is reserved for anycast in fd00::/64 (RFC 2526)",
                false,
            ),
            (
                "fd01::100",
                "is the address of all routers in fd01::100/120 (RFC 4291, 2.6.1)",
                false,
            ),
            ("240.0.0.1", "is an address of class E (RFC 1112)", false),
            ("255.255.255.255", "is the limited broadcast address (RFC 919)", true),
            ("239.0.0.1", "is a multicast address (RFC 5771)", true),
            ("10.31.188.11", "is an address of Node w11", true),
            ("fd00::11", "is an address of Node w11", true),
            ("10.31.188.1", "is an address of the API server", true),
            ("10.96.0.1", "is the cluster IP of Service default/web", true),
            ("10.96.0.2", "is in the network of cluster IPs, 10.96.0.0/12", false),
            (
                "10.244.1.7",
                "is in the network of Node w11's Pods, 10.244.1.0/24",
                false,
            ),
            ("10.31.200.9", "is in spec.externalIPs of Service default/web", false),
        ] {
            assert_eq!(reason_text(&reserved, address).as_deref(), Some(expected), "{address}");
            assert_eq!(
                reserved.reason_to_revoke(ip(address), &service("a")).is_some(),
                is_revoked,
                "{address}"
            );
        }

        // The first address of an IPv4 subnet works. A subnet of two has no broadcast or router address. A Pod network
        // of /0 is ignored. A Service's own external IP does not block it.
        for address in [
            "10.31.0.0",
            "10.9.0.1",
            "fd00::ffff:ffff:ffff:ffff",
            "fd00::fdff:ffff:ffff:ff7f",
            "fd01::1ff",
            "fd02::",
            "10.31.188.12",
            "10.32.0.5",
        ] {
            assert_eq!(reason_text(&reserved, address), None, "{address}");
        }
        assert_eq!(reserved.reason_to_refuse(ip("10.31.200.9"), &service("web")), None);

        reserved.set_service(&service("web"), ServiceAddresses::default());
        reserved.set_node("w11", None);
        reserved.refresh();
        for address in ["10.31.200.9", "10.31.188.11"] {
            assert_eq!(reason_text(&reserved, address), None, "{address}");
        }
    }

    #[test]
    fn late_node_address_is_not_revoked() {
        let mut reserved = ReservedAddresses::default();
        let mut report_addresses = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|address| ip(address)).collect();
            reserved.set_node(
                "n",
                Some(NodeAddresses {
                    addresses,
                    ..NodeAddresses::default()
                }),
            );
            reserved.refresh();
            ["10.0.0.1", "10.0.0.2"].map(|address| {
                let is_assignable = reserved.reason_to_refuse(ip(address), &service("a")).is_none();
                (
                    is_assignable,
                    reserved.reason_to_revoke(ip(address), &service("a")).is_none(),
                )
            })
        };

        let (free, blocked, revoked) = ((true, true), (false, true), (false, false));
        for (addresses, expected) in [
            (&[] as &[&str], [free, free]),
            (&["10.0.0.1"], [revoked, free]),
            (&["10.0.0.1", "10.0.0.2"], [revoked, blocked]),
            (&["10.0.0.2"], [free, blocked]),
            (&["10.0.0.1"], [revoked, free]),
        ] {
            assert_eq!(report_addresses(addresses), expected, "{addresses:?}");
        }
    }

    #[test]
    fn recorded_address_beats_node_at_startup() {
        let mut reserved = ReservedAddresses::default();
        let addresses = vec![ip("10.0.0.1"), ip("10.0.0.2")];
        let node = NodeAddresses {
            addresses,
            ..NodeAddresses::default()
        };
        reserved.set_node("n", Some(node));
        reserved.exempt_recorded(&BTreeSet::from([ip("10.0.0.2")]));
        reserved.refresh();

        let stays = |address: &str| reserved.reason_to_revoke(ip(address), &service("a")).is_none();
        assert_eq!([stays("10.0.0.1"), stays("10.0.0.2")], [false, true]);
        assert!(
            reserved.reason_to_refuse(ip("10.0.0.2"), &service("a")).is_some(),
            "nobody gets it anew"
        );
    }

    #[test]
    fn interface_address_reserved_unless_foreign_vip() {
        let mut reserved = ReservedAddresses::default();
        let (vip, kube_vip) = (ip("10.0.0.100"), ip("10.0.0.101"));
        let reason_for =
            |reserved: &ReservedAddresses, ip| reserved.reason_to_refuse(ip, &service("a")).map(ToString::to_string);

        reserved.set_interfaces(Duration::ZERO, "n1", vec![vip, kube_vip]);
        reserved.mark_foreign_vip(kube_vip);
        reserved.mark_foreign_vip(ip("10.0.0.102"));
        reserved.refresh();
        assert_eq!(
            reason_for(&reserved, vip).as_deref(),
            Some("is on an interface of Node n1")
        );
        assert_eq!(
            reserved.reason_to_revoke(vip, &service("a")),
            None,
            "nothing is taken away for it"
        );

        // This also holds while the Service migrates, and no load balancer has the address.
        assert_eq!(reason_for(&reserved, kube_vip), None);
        let range: AddressRange = "10.0.0.90-10.0.0.110".parse().unwrap();
        assert_eq!(reserved.in_range(&range).len(), 1);

        // keepalived moves it. It stays reserved, whichever node reports first.
        let second = Duration::from_secs(1);
        reserved.set_interfaces(second, "n1", Vec::new());
        reserved.refresh();
        assert_eq!(
            reason_for(&reserved, vip).as_deref(),
            Some("is on an interface of Node n1")
        );
        assert_eq!(reason_for(&reserved, kube_vip), None, "its Service may have it at once");
        assert_eq!(reserved.expire_removed(second), Some(second + MOVE_GRACE_PERIOD));

        reserved.set_interfaces(2 * second, "n2", vec![vip]);
        assert_eq!(reserved.expire_removed(2 * second), None);
        reserved.refresh();
        assert_eq!(
            reason_for(&reserved, vip).as_deref(),
            Some("is on an interface of Node n2")
        );

        // A new address is checked again.
        reserved.set_interfaces(2 * second, "n1", vec![kube_vip]);
        reserved.refresh();
        assert!(reason_for(&reserved, kube_vip).is_some());

        for (seconds, node) in [(3, "n1"), (4, "n2")] {
            reserved.set_interfaces(seconds * second, node, Vec::new());
        }
        reserved.refresh();
        assert_eq!(reserved.in_range(&range).len(), 2);
        assert_eq!(
            reserved.expire_removed(3 * second + MOVE_GRACE_PERIOD),
            Some(4 * second + MOVE_GRACE_PERIOD)
        );
        assert_eq!(reserved.expire_removed(4 * second + MOVE_GRACE_PERIOD), None);
        reserved.refresh();
        assert_eq!(reserved.in_range(&range), []);
    }

    #[test]
    fn removed_interface_addresses_are_bounded() {
        let mut reserved = ReservedAddresses::default();
        for net in 0..100 {
            let addresses = (0..=255).map(|last| IpAddr::from([10, 0, net, last]));
            reserved.set_interfaces(Duration::ZERO, "n", addresses.take(MOST_ADDRESSES).collect());
        }
        reserved.refresh();
        assert_eq!(reserved.interface_ips.len(), 2 * MOST_ADDRESSES);
    }

    #[test]
    fn node_or_namespace_cannot_reserve_whole_pool() {
        let mut reserved = ReservedAddresses::default();
        let range: AddressRange = "10.0.0.0-10.0.0.99".parse().unwrap();
        let addresses: Vec<IpAddr> = (0..100).map(|last| IpAddr::from([10, 0, 0, last])).collect();

        reserved.set_node(
            "n",
            Some(NodeAddresses {
                addresses: addresses.clone(),
                ..NodeAddresses::default()
            }),
        );
        reserved.refresh();
        assert_eq!(reserved.in_range(&range).len(), MAX_NODE_ADDRESSES);

        reserved.set_node("n", None);
        reserved.set_interfaces(Duration::ZERO, "n", addresses.clone());
        reserved.refresh();
        assert_eq!(reserved.in_range(&range).len(), 5);

        reserved.set_interfaces(Duration::ZERO, "n", Vec::new());
        reserved.expire_removed(MOVE_GRACE_PERIOD);
        reserved.refresh();
        let external_ips = addresses;
        for name in ["one", "two"] {
            let external_ips = external_ips.clone();
            reserved.set_service(
                &service(name),
                ServiceAddresses {
                    external_ips,
                    ..ServiceAddresses::default()
                },
            );
        }
        assert_eq!(reserved.in_range(&range).len(), 5);
    }
}
