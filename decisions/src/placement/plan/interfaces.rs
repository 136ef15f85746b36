//! Determines which of a node's interfaces can hold local VIPs, and in which subnets.
//!
//! A subnet is *unnumbered* if the node announces VIPs in it without having an address of its own there. A subnet is
//! *damped* while the node avoids it because its link has just come up or is flapping. It is *misrouted* if the kernel
//! sends its traffic through another link that has no carrier.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;
use smol_str::SmolStr;

use super::{CandidateNode, InterfaceVip, LinkAddress};
use crate::placement::config::{InterfaceSelector, NodeConfig};
use crate::placement::kernel::{KernelSnapshot, Link, VipAddress};
use crate::placement::neighbor::AnnounceTarget;
use crate::placement::neighbor::frame::Mac;
use crate::placement::peer_state::OFF_LINK_INDEX;

/// The subnets in which this node can announce VIPs. They are computed once per plan, rather than for each VIP.
pub(super) struct LocalSubnets {
    /// The subnets of ranges whose ServiceGroup names an interface. They are tried first.
    named: Vec<InterfaceSubnets>,
    /// The subnets of the interfaces that the LBNodeAgent selects, in the order in which they are tried.
    configured: Vec<InterfaceSubnets>,
    down_subnets: BTreeSet<IpNet>,
    addresses: BTreeSet<LinkAddress>,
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
}

impl LocalSubnets {
    pub(super) fn new(kernel: &KernelSnapshot, config: &NodeConfig) -> Self {
        let named = kernel.usable_group_ranges().map(|(range, link)| {
            let family = range.range.family();
            let mut own = kernel.usable_subnets(link.index).into_iter();
            InterfaceSubnets {
                family,
                link: link.index,
                name: link.name.as_str().into(),
                subnets: [range.subnet].into(),
                is_numbered: range.is_numbered,
                has_own_address: own.any(|subnet| Family::of(subnet.addr()) == family),
            }
        });
        let configured = [Family::V4, Family::V6].into_iter().flat_map(|family| {
            usable_interfaces(kernel, config, family)
                .into_iter()
                .map(move |link| InterfaceSubnets {
                    family,
                    link: link.index,
                    name: link.name.as_str().into(),
                    subnets: kernel.usable_subnets(link.index),
                    is_numbered: true,
                    has_own_address: true,
                })
        });

        Self {
            named: named.collect(),
            configured: configured.collect(),
            down_subnets: down_subnets(kernel, config),
            addresses: kernel
                .addresses
                .iter()
                .map(|address| (address.link, address.ip))
                .collect(),
        }
    }

    pub(super) fn has_address(&self, address: LinkAddress) -> bool {
        self.addresses.contains(&address)
    }

    /// Whether a VIP is in a subnet that this node can't use at the moment, for example because the link is down or
    /// flapping. See [`down_subnets`].
    pub(super) fn is_on_down_link(&self, vip: IpAddr) -> bool {
        self.down_subnets.iter().any(|net| net.contains(&vip))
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

    /// Places a local VIP on the first interface that is in its subnet, using the subnet's prefix length. If the node
    /// has no address of its own in the subnet, the VIP is a /32 or /128, so that the kernel adds no route to the
    /// subnet.
    pub(super) fn address_for(&self, config: &NodeConfig, vip: IpAddr) -> Option<InterfaceVip> {
        let (interface, subnet) = self.find(vip)?;
        let prefix_len = if interface.is_numbered {
            subnet.prefix_len()
        } else {
            subnet.max_prefix_len()
        };

        let address = VipAddress {
            is_link_scoped: vip.is_ipv4() && !interface.has_own_address,
            ..VipAddress::local(interface.link, vip, prefix_len)
        };
        Some(InterfaceVip {
            address: config.local_addresses.apply_to_local(address),
            interface: interface.name.clone(),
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

/// The subnets in which this node would normally announce VIPs, but currently can't. The interface may be down, deleted
/// or flapping, it may have lost carrier, or its traffic may be routed through another link without carrier.
///
/// Interfaces that wouldn't hold VIPs even if they were up, such as an idle `docker0`, are ignored.
fn down_subnets(kernel: &KernelSnapshot, config: &NodeConfig) -> BTreeSet<IpNet> {
    let down = kernel
        .links
        .iter()
        .filter(|link| !link.is_usable() && link.name != config.dummy_interface)
        .flat_map(|link| {
            kernel
                .usable_subnets(link.index)
                .into_iter()
                .map(|net| (link.index, net))
        });
    let withheld = kernel.damped_subnets.iter().chain(&kernel.misrouted_subnets);

    down.chain(withheld.copied())
        .filter_map(|(link, subnet)| would_announce_on(kernel, config, link, subnet).then_some(subnet))
        .chain(kernel.deleted_subnets.iter().copied())
        .collect()
}

fn would_announce_on(kernel: &KernelSnapshot, config: &NodeConfig, link: u32, subnet: IpNet) -> bool {
    let family = Family::of(subnet.addr());
    let is_configured = configured_interfaces(kernel, config, family)
        .iter()
        .any(|configured| configured.index == link);
    let has_group_range = kernel.group_ranges.iter().any(|range| range.link == link);
    let follows_default_route = matches!(config.local_interfaces, InterfaceSelector::Default);

    is_configured || has_group_range || (follows_default_route && may_be_uplink(kernel, link, family))
}

/// Whether a link could be the one that normally has the default route. The routing table can't tell, because a link
/// loses its routes when it goes down. If the agent has never seen a default route in this IP family, every link
/// qualifies except a bridge without ports.
fn may_be_uplink(kernel: &KernelSnapshot, link: u32, family: Family) -> bool {
    if kernel.default_interface(family).is_some() || kernel.known_uplinks.iter().any(|(known, _)| *known == family) {
        return kernel.known_uplinks.contains(&(family, link));
    }

    let is_bridge = kernel.link(link).is_some_and(|link| link.kind == "bridge");
    !is_bridge || kernel.links.iter().any(|port| port.master == Some(link))
}

/// Remembers the last interface that had each IP family's default route, so that VIPs don't move when a router
/// disappears.
#[derive(Clone, Debug, Default)]
pub struct LastDefaultInterfaces {
    by_family: BTreeMap<Family, u32>,
    known_uplinks: BTreeSet<(Family, u32)>,
    /// The subnets of the working links that have a node IP. If there are no such links, the previous value is kept.
    node_subnets: BTreeSet<(u32, IpNet)>,
}

impl LastDefaultInterfaces {
    /// Sets `kernel.deleted_subnets` to the subnets of links that had a node IP and have been deleted.
    ///
    /// When its node IP's link is deleted, a node also loses contact with its peers. Their subnets then no longer show
    /// which VIPs are local. Without this record, the node would treat those VIPs as routed, and their prefix on the
    /// dummy interface would conflict with the link once it is recreated.
    fn add_deleted_subnets(&mut self, kernel: &mut KernelSnapshot, node_ips: &[IpAddr]) {
        let current: BTreeSet<_> = kernel
            .addresses
            .iter()
            .filter(|address| !address.is_managed && node_ips.contains(&address.ip))
            .filter_map(|address| kernel.link(address.link).filter(|link| link.is_usable()))
            .flat_map(|link| std::iter::repeat(link.index).zip(kernel.usable_subnets(link.index)))
            .collect();
        if !current.is_empty() {
            self.node_subnets = current;
        }

        let deleted = self
            .node_subnets
            .iter()
            .filter(|(link, _)| kernel.link(*link).is_none());
        kernel.deleted_subnets = deleted.map(|(_, subnet)| *subnet).collect();
    }

    /// Adds the fallback interfaces to `kernel`. They are treated as if they had a default route. An interface is a
    /// fallback if it has one of the `node_ips`, which rules out Pod bridges and tunnels. If a default route has
    /// disappeared, the interface that last had it is also a fallback.
    ///
    /// As a result, no VIP moves when a VPN or a second network adds a new default route.
    pub fn add_fallback_interfaces(&mut self, kernel: &mut KernelSnapshot, node_ips: &[IpAddr]) {
        self.known_uplinks
            .extend(kernel.default_routes.iter().map(|route| (route.family, route.link)));
        self.known_uplinks.retain(|(_, link)| kernel.link(*link).is_some());
        kernel.known_uplinks.clone_from(&self.known_uplinks);
        self.add_deleted_subnets(kernel, node_ips);

        for family in [Family::V4, Family::V6] {
            let route = kernel.default_interface(family).map(|link| link.index);
            if let Some(link) = route {
                self.by_family.insert(family, link);
            }

            let last = self.by_family.get(&family).copied().filter(|_| route.is_none());
            let unmanaged = kernel.addresses.iter().filter(|address| !address.is_managed);
            let node_addresses = unmanaged.filter(|address| node_ips.contains(&address.ip));
            let links = last.into_iter().chain(node_addresses.map(|address| address.link));
            let fallbacks: Vec<_> = links.map(|link| (family, link)).collect();
            kernel.fallback_links.extend(fallbacks);
        }
    }
}

/// The interfaces that this node's configuration selects for an IP family, in the order in which they are tried.
fn configured_interfaces<'a>(kernel: &'a KernelSnapshot, config: &NodeConfig, family: Family) -> Vec<&'a Link> {
    let mut links: Vec<&Link> = match &config.local_interfaces {
        InterfaceSelector::Default => kernel.default_or_fallback_links(family),
        InterfaceSelector::Matching(pattern) => kernel.links_matching(|name| pattern.is_match(name)).collect(),
    };

    let extra = config.extra_interfaces.iter();
    links.extend(extra.filter_map(|name| kernel.link_by_name(name)));
    links
}

/// The selected interfaces that can hold local VIPs now. They must be up and have carrier, and can't be the dummy
/// interface or a bridge or bond member.
pub(super) fn usable_interfaces<'a>(kernel: &'a KernelSnapshot, config: &NodeConfig, family: Family) -> Vec<&'a Link> {
    let mut links = configured_interfaces(kernel, config, family);
    let mut seen = BTreeSet::new();
    let is_usable = |link: &Link| link.is_usable() && !kernel.is_enslaved(link) && link.name != config.dummy_interface;
    links.retain(|link| is_usable(link) && seen.insert(link.index));
    links
}

/// The node's own addresses on each interface that can announce VIPs, by interface name.
pub fn subnets_by_interface(kernel: &KernelSnapshot, config: &NodeConfig) -> BTreeMap<String, BTreeSet<IpNet>> {
    let mut by_interface: BTreeMap<String, BTreeSet<IpNet>> = BTreeMap::new();
    for family in [Family::V4, Family::V6] {
        for link in usable_interfaces(kernel, config, family) {
            let mut own = kernel
                .usable_subnets(link.index)
                .into_iter()
                .map(|subnet| kernel.own_address_in(link.index, subnet).unwrap_or(subnet))
                .filter(|net| Family::of(net.addr()) == family)
                .peekable();
            if own.peek().is_some() {
                by_interface.entry(link.name.clone()).or_default().extend(own);
            }
        }
    }

    for (range, link) in kernel.usable_group_ranges().filter(|(range, _)| range.is_numbered) {
        let own = kernel.own_address_in(link.index, range.subnet);
        by_interface.entry(link.name.clone()).or_default().extend(own);
    }
    by_interface
}

/// The subnets in which this node can announce VIPs although it has no address there, each mapped to its link.
pub fn unnumbered_subnets(kernel: &KernelSnapshot) -> BTreeMap<IpNet, &Link> {
    kernel
        .usable_group_ranges()
        .filter(|(range, _)| !range.is_numbered)
        .map(|(range, link)| (range.subnet, link))
        .collect()
}

/// The node's own addresses in the subnets where it can announce VIPs. The agent publishes them by gossip.
pub fn local_subnets(kernel: &KernelSnapshot, config: &NodeConfig) -> BTreeSet<IpNet> {
    subnets_by_interface(kernel, config).into_values().flatten().collect()
}

/// Lists the interfaces that can't hold local VIPs, each with the reason. An interface is listed only if the
/// configuration selects it or it has a usable subnet.
pub fn unused_interfaces<'a>(kernel: &'a KernelSnapshot, config: &NodeConfig) -> Vec<(&'a Link, String)> {
    let by_interface = subnets_by_interface(kernel, config);
    let configured = [Family::V4, Family::V6].map(|family| configured_interfaces(kernel, config, family));
    let configured: BTreeSet<u32> = configured.iter().flatten().map(|link| link.index).collect();

    let has_group_range = |link: &Link| kernel.usable_group_ranges().any(|(range, _)| range.link == link.index);
    let is_unused =
        |link: &&Link| !link.is_loopback && !by_interface.contains_key(&link.name) && !has_group_range(link);
    let is_relevant = |link: &&Link| configured.contains(&link.index) || !kernel.usable_subnets(link.index).is_empty();
    let reason = |link: &Link| unused_reason(kernel, config, link, configured.contains(&link.index));
    kernel
        .links
        .iter()
        .filter(is_unused)
        .filter(is_relevant)
        .map(|link| (link, reason(link)))
        .collect()
}

fn unused_reason(kernel: &KernelSnapshot, config: &NodeConfig, link: &Link, is_configured: bool) -> String {
    if link.name == config.dummy_interface {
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

    match link.master.and_then(|index| kernel.link(index)) {
        Some(master) if kernel.is_enslaved(link) => format!("it is a part of {}", master.name),
        _ if !link.is_up => "it is down".to_owned(),
        _ if !link.is_usable() => "it has no carrier".to_owned(),
        _ if kernel.misrouted_subnets.iter().any(|(index, _)| *index == link.index) => {
            "the kernel sends to its subnet through another interface, which has no carrier".to_owned()
        }
        _ if kernel.damped_subnets.iter().any(|(index, _)| *index == link.index) => {
            "its link has just come up, or is flapping".to_owned()
        }
        _ => "the node has no address with a subnet on it".to_owned(),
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
