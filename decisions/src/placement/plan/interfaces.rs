//! Determines which of a node's interfaces can hold local VIPs, and in which subnets.
//!
//! A subnet is *unnumbered* if the node announces VIPs in it without having an address of its own there. A subnet is
//! *misrouted* if the kernel sends its traffic through another link that has no carrier.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;
use smol_str::SmolStr;

use super::{CandidateNode, InterfaceVip, LinkAddress, UnannouncedReason};
use crate::placement::config::{InterfaceSelector, NodeConfig};
use crate::placement::eligibility::{RestrictionReason, Scope, VipKind};
use crate::placement::kernel::{AddressLifetime, KernelSnapshot, Link, VipAddress};
use crate::placement::neighbor::AnnounceTarget;
use crate::placement::neighbor::frame::Mac;
use crate::placement::node_network::{GroupRange, NodeNetwork};
use crate::placement::peer_state::OFF_LINK_INDEX;

/// The subnets in which this node can announce VIPs. They are computed once per plan, rather than for each VIP.
pub(super) struct LocalSubnets {
    /// The subnets of ranges whose ServiceGroup names an interface. They are tried first.
    named: Vec<InterfaceSubnets>,
    /// The subnets of the interfaces that the LBNodeAgent selects, in the order in which they are tried.
    configured: Vec<InterfaceSubnets>,
    /// See [`down_subnets`].
    down_subnets: BTreeMap<IpNet, Option<RestrictionReason>>,
    addresses: BTreeSet<LinkAddress>,
    hidden_link: Option<u32>,
}

struct InterfaceSubnets {
    family: Family,
    link: u32,
    name: SmolStr,
    subnets: BTreeSet<IpNet>,
    /// Whether the node has addresses of its own in `subnets`.
    is_numbered: bool,
    /// Whether the node has any address of `family` on this link, in any subnet.
    has_own_address: bool,
    /// See [`KernelSnapshot::has_permanent_lease`].
    has_permanent_lease: bool,
}

impl LocalSubnets {
    pub(super) fn new(network: &NodeNetwork, config: &NodeConfig) -> Self {
        Self::with_ranges(network, config, network.usable_group_ranges())
    }

    /// Like [`Self::new`], but with these group ranges instead of the network's.
    pub(super) fn with_ranges<'a>(
        network: &NodeNetwork,
        config: &NodeConfig,
        ranges: impl Iterator<Item = (&'a GroupRange, &'a Link)>,
    ) -> Self {
        let named = ranges.map(|(range, link)| {
            let family = range.range.family();
            let mut own = network.usable_subnets(link.index).into_iter();
            InterfaceSubnets {
                family,
                link: link.index,
                name: link.name.as_str().into(),
                subnets: [range.subnet].into(),
                is_numbered: range.is_numbered,
                has_own_address: own.any(|subnet| Family::of(subnet.addr()) == family),
                has_permanent_lease: network.kernel.has_permanent_lease(link.index),
            }
        });
        let configured = [Family::V4, Family::V6].into_iter().flat_map(|family| {
            usable_interfaces(network, config, family)
                .into_iter()
                .map(move |link| InterfaceSubnets {
                    family,
                    link: link.index,
                    name: link.name.as_str().into(),
                    subnets: network.usable_subnets(link.index),
                    is_numbered: true,
                    has_own_address: true,
                    has_permanent_lease: network.kernel.has_permanent_lease(link.index),
                })
        });

        Self {
            named: named.collect(),
            configured: configured.collect(),
            down_subnets: down_subnets(network, config),
            addresses: network
                .kernel
                .addresses
                .iter()
                .chain(network.vips.iter())
                .map(|address| (address.link, address.ip))
                .collect(),
            hidden_link: network.hidden_link(),
        }
    }

    pub(super) fn has_address(&self, address: LinkAddress) -> bool {
        self.addresses.contains(&address)
    }

    /// Whether the node has a VIP on the link for hidden VIPs.
    pub(super) fn has_hidden(&self, vip: IpAddr) -> bool {
        self.hidden_link.is_some_and(|link| self.has_address((link, vip)))
    }

    /// If `has_vip` accepts one of the [`down_subnets`], returns the reason to report for that VIP.
    pub(super) fn down_reason(&self, has_vip: impl Fn(IpNet) -> bool) -> Option<UnannouncedReason> {
        let (_, reason) = self.down_subnets.iter().find(|(net, _)| has_vip(**net))?;
        Some(reason.map_or(UnannouncedReason::LinkDown, UnannouncedReason::released))
    }

    /// Finds the first interface with a subnet that contains the VIP. Returns the interface and that subnet.
    fn find(&self, vip: IpAddr) -> Option<(&InterfaceSubnets, IpNet)> {
        self.named
            .iter()
            .chain(&self.configured)
            .find_map(|interface| Some((interface, interface.subnet_of(vip)?)))
    }

    /// Whether this node can announce the VIP, but has no address of its own in the VIP's subnet.
    pub(super) fn is_unnumbered(&self, vip: IpAddr) -> bool {
        self.find(vip).is_some_and(|(interface, _)| !interface.is_numbered)
    }

    /// Places a local VIP on the first interface that is in its subnet.
    ///
    /// If the node has no address of its own in the subnet, the VIP is a /32 or /128, so that the kernel adds no route
    /// to the subnet. An IPv6 VIP is also a /128 unless it must add that route, because Calico's BIRD withdraws a subnet
    /// as soon as one of its IPv6 addresses is removed.
    pub(super) fn address_for(&self, config: &NodeConfig, vip: IpAddr) -> Option<InterfaceVip> {
        let (interface, subnet) = self.find(vip)?;
        let mut settings = config.local_addresses;
        let prefix_len = if interface.is_numbered && (vip.is_ipv4() || settings.no_prefix_route == Some(false)) {
            subnet.prefix_len()
        } else {
            subnet.max_prefix_len()
        };

        // After a restart, systemd-networkd would take a VIP that expires for its lease, and ask the DHCP server for it.
        if vip.is_ipv4() && interface.has_permanent_lease && settings.valid.is_none() {
            settings.valid = Some(AddressLifetime::Forever);
            settings.preferred = settings.preferred.and(Some(AddressLifetime::Forever));
        }

        let address = VipAddress {
            is_link_scoped: vip.is_ipv4() && !interface.has_own_address,
            ..VipAddress::local(interface.link, vip, prefix_len)
        };
        Some(InterfaceVip {
            address: settings.apply_to_local(address),
            interface: interface.name.clone(),
            hidden: None,
        })
    }

    /// Chooses the link and address for probing a peer when either node has no address in the VIP's subnet. A subnet
    /// that both nodes share is preferred.
    pub(super) fn other_path_to(&self, peer: &CandidateNode) -> Option<(u32, IpAddr)> {
        let mut addresses = peer.addresses.iter().map(IpNet::addr);
        let shared = self.configured.iter().find_map(|interface| {
            let address = addresses.clone().find(|ip| interface.subnet_of(*ip).is_some())?;
            Some((interface.link, address))
        });
        shared.or_else(|| Some((OFF_LINK_INDEX, addresses.next()?)))
    }
}

impl InterfaceSubnets {
    /// The narrowest subnet that contains `ip`, matching the kernel's longest-prefix rule.
    fn subnet_of(&self, ip: IpAddr) -> Option<IpNet> {
        let containing = self
            .subnets
            .iter()
            .filter(|_| self.family == Family::of(ip))
            .filter(|net| net.contains(&ip));
        containing.max_by_key(|net| net.prefix_len()).copied()
    }
}

/// The subnets in which this node would normally announce VIPs, but currently can't. The interface may be down or
/// deleted, it may have lost carrier, or its traffic may be routed through another link without carrier. Otherwise a
/// restriction applies, and the subnet comes with its reason.
///
/// Interfaces that wouldn't hold VIPs even if they were up, such as an idle `docker0`, are ignored.
fn down_subnets(network: &NodeNetwork, config: &NodeConfig) -> BTreeMap<IpNet, Option<RestrictionReason>> {
    let mut down = Vec::new();
    for link in network.unusable_links().filter(|link| !config.is_dummy(&link.name)) {
        let reason = network.eligibility.release_reason(Scope::Link(link.index));
        down.extend(
            network
                .usable_subnets(link.index)
                .iter()
                .map(|net| (link.index, *net, reason)),
        );
    }
    let misrouted = network.kernel.misrouted_subnets.iter();
    down.extend(misrouted.map(|(link, net)| (*link, *net, None)));
    let released = network.released_subnets().into_iter();
    down.extend(released.map(|(link, net, reason)| (link, net, Some(reason))));

    down.retain(|(link, subnet, _)| would_announce_on(network, config, *link, *subnet));
    let deleted = network.uplinks.deleted_subnets.iter().map(|net| (*net, None));
    deleted
        .chain(down.into_iter().map(|(_, net, reason)| (net, reason)))
        .collect()
}

/// Why this node holds no local VIPs in the IP family of `vip`, or leaves its subnet to Calico, if it would otherwise be
/// able to announce that VIP.
pub(super) fn family_release_reason(
    network: &NodeNetwork,
    subnets: &LocalSubnets,
    vip: IpAddr,
) -> Option<RestrictionReason> {
    if let Some(UnannouncedReason::Restricted(_, reason)) = subnets.down_reason(|net| net.contains(&vip))
        && reason.prevents_adoption()
    {
        return Some(reason);
    }

    let scope = Scope::Family(Family::of(vip), VipKind::Local);
    let reason = network.eligibility.release_reason(scope)?;
    let mut ranges = network.assigned_ranges.iter();
    let is_down = subnets.down_reason(|net| net.contains(&vip)).is_some();
    (is_down || ranges.any(|range| range.subnet.contains(&vip))).then_some(reason)
}

fn would_announce_on(network: &NodeNetwork, config: &NodeConfig, link: u32, subnet: IpNet) -> bool {
    let family = Family::of(subnet.addr());
    let is_configured = configured_interfaces(network, config, family)
        .iter()
        .any(|configured| configured.index == link);
    let has_group_range = network.group_ranges().any(|range| range.link == link);
    let follows_default_route = matches!(config.local_interfaces, InterfaceSelector::Default);

    is_configured || has_group_range || (follows_default_route && may_be_uplink(network, link, family))
}

/// Whether a link could be the one that normally has the default route. The routing table can't tell, because a link
/// loses its routes when it goes down. If the agent has never seen a default route in this IP family, every link
/// qualifies except a bridge without ports.
fn may_be_uplink(network: &NodeNetwork, link: u32, family: Family) -> bool {
    if network.kernel.default_interface(family).is_some()
        || network.uplinks.known.iter().any(|(known, _)| *known == family)
    {
        return network.uplinks.known.contains(&(family, link));
    }

    let is_bridge = network.kernel.link(link).is_some_and(|link| link.kind == "bridge");
    !is_bridge || network.kernel.links.iter().any(|port| port.master == Some(link))
}

/// The interfaces that this node's configuration selects for an IP family, in the order in which they are tried.
fn configured_interfaces<'a>(network: &'a NodeNetwork, config: &NodeConfig, family: Family) -> Vec<&'a Link> {
    let mut links: Vec<&Link> = match &config.local_interfaces {
        InterfaceSelector::Default => network.default_or_fallback_links(family),
        InterfaceSelector::Matching(pattern) => network.kernel.links_matching(|name| pattern.is_match(name)).collect(),
    };

    let extra = config.extra_interfaces.iter();
    links.extend(extra.filter_map(|name| network.kernel.link_by_name(name)));
    links.retain(|link| !link.is_loopback);
    links
}

/// The selected interfaces that can hold local VIPs now. They must be up and have carrier, and can't be the dummy
/// interface or a bridge or bond member.
pub(super) fn usable_interfaces<'a>(network: &'a NodeNetwork, config: &NodeConfig, family: Family) -> Vec<&'a Link> {
    let mut links = configured_interfaces(network, config, family);
    let mut seen = BTreeSet::new();
    let is_usable =
        |link: &Link| network.is_usable(link) && !network.kernel.is_enslaved(link) && !config.is_dummy(&link.name);
    links.retain(|link| is_usable(link) && seen.insert(link.index));
    links
}

/// The links on which this node announces an IP family's VIPs, including those that are unusable for now.
pub fn uplinks_in_family<'a>(network: &'a NodeNetwork, config: &NodeConfig, family: Family) -> BTreeMap<u32, &'a Link> {
    let ranges = network.assigned_ranges.iter().filter(|it| it.range.family() == family);
    let assigned = ranges.filter_map(|range| network.kernel.link(range.link));
    let links = configured_interfaces(network, config, family)
        .into_iter()
        .chain(assigned);
    links.map(|link| (link.index, link)).collect()
}

/// The node's own addresses on each interface that can announce VIPs, by interface name.
pub fn subnets_by_interface(network: &NodeNetwork, config: &NodeConfig) -> BTreeMap<String, BTreeSet<IpNet>> {
    let mut by_interface: BTreeMap<String, BTreeSet<IpNet>> = BTreeMap::new();
    for family in [Family::V4, Family::V6] {
        for link in usable_interfaces(network, config, family) {
            let mut own = network
                .usable_subnets(link.index)
                .into_iter()
                .map(|subnet| network.own_address_in(link.index, subnet).unwrap_or(subnet))
                .filter(|net| Family::of(net.addr()) == family)
                .peekable();
            if own.peek().is_some() {
                by_interface.entry(link.name.clone()).or_default().extend(own);
            }
        }
    }

    for (range, link) in network.usable_group_ranges().filter(|(range, _)| range.is_numbered) {
        let own = network.own_address_in(link.index, range.subnet);
        by_interface.entry(link.name.clone()).or_default().extend(own);
    }
    by_interface
}

/// The subnets in which this node can announce VIPs although it has no address there, each mapped to its link.
pub fn unnumbered_subnets(network: &NodeNetwork) -> BTreeMap<IpNet, &Link> {
    network
        .usable_group_ranges()
        .filter(|(range, _)| !range.is_numbered)
        .map(|(range, link)| (range.subnet, link))
        .collect()
}

/// The addresses that the node publishes, by interface name. These are normally its [`subnets_by_interface`].
///
/// A node that publishes no address counts as unable to serve. With BGP unnumbered, a working node has only its node
/// IPs on loopback, so it publishes those as host addresses, which share a subnet with no other node and no VIP.
pub fn published_addresses(network: &NodeNetwork, config: &NodeConfig) -> BTreeMap<String, BTreeSet<IpNet>> {
    let mut by_interface = subnets_by_interface(network, config);
    let node_ips = &network.uplinks.loopback_ips;
    if by_interface.is_empty()
        && !node_ips.is_empty()
        && let Some(loopback) = network.kernel.links.iter().find(|link| link.is_loopback)
    {
        by_interface.insert(
            loopback.name.clone(),
            node_ips.iter().map(|ip| IpNet::from(*ip)).collect(),
        );
    }
    by_interface
}

/// The [`published_addresses`] of all interfaces, as the agent gossips them.
pub fn local_subnets(network: &NodeNetwork, config: &NodeConfig) -> BTreeSet<IpNet> {
    published_addresses(network, config).into_values().flatten().collect()
}

/// Lists the interfaces that can't hold local VIPs, each with the reason. An interface is listed only if the
/// configuration selects it or it has a usable subnet.
pub fn unused_interfaces<'a>(network: &'a NodeNetwork, config: &NodeConfig) -> Vec<(&'a Link, String)> {
    let by_interface = subnets_by_interface(network, config);
    let configured = [Family::V4, Family::V6].map(|family| configured_interfaces(network, config, family));
    let configured: BTreeSet<u32> = configured.iter().flatten().map(|link| link.index).collect();

    let has_group_range = |link: &Link| network.usable_group_ranges().any(|(range, _)| range.link == link.index);
    let is_unused =
        |link: &&Link| !link.is_loopback && !by_interface.contains_key(&link.name) && !has_group_range(link);
    let is_relevant = |link: &&Link| configured.contains(&link.index) || !network.usable_subnets(link.index).is_empty();
    let reason = |link: &Link| unused_reason(network, config, link, configured.contains(&link.index));
    network
        .kernel
        .links
        .iter()
        .filter(is_unused)
        .filter(is_relevant)
        .map(|link| (link, reason(link)))
        .collect()
}

fn unused_reason(network: &NodeNetwork, config: &NodeConfig, link: &Link, is_configured: bool) -> String {
    if config.is_dummy(&link.name) {
        return "it is for routed addresses".to_owned();
    }
    if !is_configured {
        return match &config.local_interfaces {
            InterfaceSelector::Default => {
                "localInterface is default, no default route leads there, and it has no address of the Node".to_owned()
            }
            InterfaceSelector::Matching(pattern) => format!("localInterface \"{pattern}\" does not match it"),
        };
    }

    let released = network.released_subnets().into_iter();
    let mut reasons = released.filter_map(|(index, _, reason)| (index == link.index).then_some(reason));
    let restriction = reasons
        .next()
        .or_else(|| network.eligibility.release_reason(Scope::Link(link.index)));
    match link.master.and_then(|index| network.kernel.link(index)) {
        Some(master) if network.kernel.is_enslaved(link) => format!("it is a part of {}", master.name),
        _ if !link.is_up => "it is down".to_owned(),
        _ if !link.has_carrier && !network.paused_links.contains(&link.index) => "it has no carrier".to_owned(),
        _ if network
            .kernel
            .misrouted_subnets
            .iter()
            .any(|(index, _)| *index == link.index) =>
        {
            "the kernel sends to its subnet through another interface, which has no carrier".to_owned()
        }
        _ => restriction
            .map_or(
                "the node has no address with a subnet on it",
                RestrictionReason::description,
            )
            .to_owned(),
    }
}

/// Maps each of this node's own addresses in `subnets` to the MAC address of its link.
pub fn local_macs(kernel: &KernelSnapshot, subnets: &BTreeSet<IpNet>) -> BTreeMap<IpAddr, Mac> {
    let own = kernel
        .addresses
        .iter()
        .filter(|address| !address.is_managed)
        .filter(|address| subnets.iter().any(|net| net.addr() == address.ip));
    let targets = own.filter_map(|address| AnnounceTarget::new(kernel.link(address.link)?, address.ip));
    targets.map(|target| (target.ip, target.mac)).collect()
}
