//! State of the kernel as plain values: links, addresses and default routes at one moment.
//!
//! Answers queries about that state, such as the default interface and the subnets of a link. Knows nothing of netlink:
//! tests and the planner build a [`KernelSnapshot`] by hand.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use crds::pool::AddressRange;
use ipnet::IpNet;

/// Where kube-proxy keeps the addresses of all Services in IPVS mode.
pub const IPVS_INTERFACE: &str = "kube-ipvs0";

/// Address protocol (`IFA_PROTO`, `linux/if_addr.h`, kernel 5.18) that marks an address as managed by this agent. 1 to
/// 3 are the kernel's own, the rest is free. `ip address show proto 0x50` lists the managed addresses.
pub const ADDRESS_PROTOCOL: u8 = 0x50;

/// Metric of an address's prefix route (`IFA_RT_PRIORITY`, kernel 4.18) that marks an address as managed if the kernel
/// keeps no protocol: the letters `PuLB`. Nobody sets it by chance, and as a metric it loses against every other route.
pub const ADDRESS_METRIC: u32 = 0x5075_4c42;

/// Marks of the API servers' address, which `lbnodeagent api-address` manages. They differ from those of VIPs, so that
/// no agent removes it.
pub const API_ADDRESS_PROTOCOL: u8 = 0x51;
pub const API_ADDRESS_METRIC: u32 = 0x5075_4c43;

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // The kernel's flags, each of them independent.
pub struct Link {
    /// Interface index, unique in the namespace while the link lives.
    pub index: u32,
    /// Its name, at most 15 bytes.
    pub name: String,
    /// Type of the link in the kernel's words (`dummy`, `veth`, `vlan`); empty for hardware, which has none.
    pub kind: String,
    /// `IFF_UP`: administratively up.
    pub is_up: bool,
    /// `IFF_LOWER_UP`: it has a carrier. A dummy link always has.
    pub has_carrier: bool,
    /// The carrier state that still counts while the takeover delay or link damping holds a change back.
    pub delayed_carrier: Option<bool>,
    /// `IFF_LOOPBACK`.
    pub is_loopback: bool,
    /// `IFF_NOARP`: the link has no address resolution, so announcements are useless.
    pub is_noarp: bool,
    /// Ethernet address; `None` for links that have none of six bytes.
    pub mac: Option<[u8; 6]>,
    /// `IFLA_MTU`: the longest IP packet, in bytes.
    pub mtu: Option<u32>,
    /// Index of the link it is a part of (`IFLA_MASTER`): a bridge, a bond, a VRF.
    pub master: Option<u32>,
}

impl Link {
    /// Whether it is up and counts as having a carrier.
    pub const fn is_usable(&self) -> bool {
        match self.delayed_carrier {
            Some(had_carrier) => self.is_up && had_carrier,
            None => self.is_up && self.has_carrier,
        }
    }
}

/// An address on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::struct_excessive_bools)] // The kernel's flags, each of them independent.
pub struct KernelAddress {
    /// Index of the link that holds it.
    pub link: u32,
    /// The address itself (`IFA_LOCAL`), not a peer's.
    pub ip: IpAddr,
    /// Length of the prefix in bits.
    pub prefix_len: u8,
    /// `IFA_PROTO`: the origin of the address; `None` before kernel 5.18 and if it is not set.
    pub protocol: Option<u8>,
    /// Whether this agent manages it: by its mark, or by [`KernelSnapshot::adopt_unmarked`].
    pub is_managed: bool,
    /// Managed by [`KernelSnapshot::adopt_unmarked`], and not marked yet.
    pub is_adopted: bool,
    /// Marked by [`API_ADDRESS_PROTOCOL`] or [`API_ADDRESS_METRIC`].
    pub is_api_address: bool,
    /// Seconds until the kernel removes it; `None`: never.
    pub expires_in: Option<u32>,
    /// `IFA_F_SECONDARY` (IPv4: not the first of its subnet) or temporary (IPv6).
    pub is_secondary: bool,
    /// `IFA_F_TENTATIVE`: duplicate address detection still runs.
    pub is_tentative: bool,
    /// `IFA_F_DADFAILED`: another host has it.
    pub is_dad_failed: bool,
    /// `IFA_F_DEPRECATED`: never chosen as source of a new connection.
    pub is_deprecated: bool,
    /// `IFA_F_NOPREFIXROUTE`: no route to the prefix came with it.
    pub has_no_prefix_route: bool,
}

impl KernelAddress {
    /// An unmanaged address without flags, as `ip address add` makes it.
    pub const fn new(link: u32, ip: IpAddr, prefix_len: u8) -> Self {
        Self {
            link,
            ip,
            prefix_len,
            protocol: None,
            is_managed: false,
            is_adopted: false,
            is_api_address: false,
            expires_in: None,
            is_secondary: false,
            is_tentative: false,
            is_dad_failed: false,
            is_deprecated: false,
            has_no_prefix_route: false,
        }
    }

    /// The prefix it lies in; `None` when the length does not fit the family.
    pub fn subnet(&self) -> Option<IpNet> {
        IpNet::new(self.ip, self.prefix_len).ok().map(|net| net.trunc())
    }

    /// Whether another address is in the same subnet of the same link.
    pub fn is_in_same_subnet(&self, other: &Self) -> bool {
        self.link == other.link && self.prefix_len == other.prefix_len && self.subnet() == other.subnet()
    }

    /// Whether the prefix has room for this one address only: /32 or /128.
    fn is_host_prefix(&self) -> bool {
        self.prefix_len == Family::of(self.ip).bits()
    }

    /// Whether the link can be trusted to reach the prefix of this address.
    fn makes_subnet_usable(&self) -> bool {
        let link_local = match self.ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };

        // A prefix that the router has deprecated works until it expires (RFC 4862). Other deprecated addresses are
        // VIPs of some program.
        let is_expiring = self.expires_in.is_some() && self.prefix_len == crds::prefix::LENGTH;
        let is_unreliable =
            self.ip.is_ipv6() && (self.is_tentative || self.is_dad_failed || self.is_deprecated && !is_expiring);
        !self.is_managed && !self.is_api_address && !link_local && !is_unreliable
    }
}

/// A default route of the main table; one entry per next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultRoute {
    pub family: Family,
    /// Link it leaves through.
    pub link: u32,
    /// Its metric (`RTA_PRIORITY`), 0 when it has none; lower wins.
    pub metric: u32,
    /// Its next hop, if that is of the same family.
    pub gateway: Option<IpAddr>,
}

/// A range whose link or gateway is a setting of its ServiceGroup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupRange {
    pub range: AddressRange,
    pub link: u32,
    /// The node's own subnet on the link if it `is_numbered`, otherwise that of the pool.
    pub subnet: IpNet,
    /// Whether the node has an address of its own in the subnet.
    pub is_numbered: bool,
    pub gateway: Option<IpAddr>,
}

/// Links, addresses and default routes of one network namespace at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelSnapshot {
    /// Every link, in the kernel's order.
    pub links: Vec<Link>,
    /// Every address, in the kernel's order.
    pub addresses: Vec<KernelAddress>,
    /// The default routes of the main table, in the kernel's order.
    pub default_routes: Vec<DefaultRoute>,
    /// Links that count as those of default routes too, in the order they are tried.
    pub fallback_links: Vec<(Family, u32)>,
    /// Links that have had a default route since the agent started.
    pub known_uplinks: BTreeSet<(Family, u32)>,
    /// The subnets of a deleted link that had the node's IP, until another link has that IP.
    pub deleted_subnets: BTreeSet<IpNet>,
    /// Subnets that are not offered for now, since their link has just come up or is flapping.
    pub damped_subnets: BTreeSet<(u32, IpNet)>,
    /// Subnets of working links to which the kernel sends by another link that has no carrier. Linux keeps the routes of
    /// such a link.
    pub misrouted_subnets: BTreeSet<(u32, IpNet)>,
    /// Ranges that ServiceGroups put on links of this node.
    pub group_ranges: Vec<GroupRange>,
    /// Families whose routed addresses stay off this node, since a program has taken one of them for the node's own.
    pub withheld_routed: BTreeSet<Family>,
}

impl KernelSnapshot {
    pub fn link_by_name(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    pub fn link(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    /// Links whose name the predicate accepts, without loopback.
    pub(crate) fn links_matching(&self, accepts: impl Fn(&str) -> bool) -> impl Iterator<Item = &Link> {
        self.links
            .iter()
            .filter(|link| !link.is_loopback)
            .filter(move |link| accepts(&link.name))
    }

    /// The link of the default route of a family: the one with the lowest metric, of equals the kernel's first.
    pub fn default_interface(&self, family: Family) -> Option<&Link> {
        let first = self
            .default_routes
            .iter()
            .filter(|route| route.family == family)
            .min_by_key(|route| route.metric)?;
        self.link(first.link)
    }

    /// The links of all default routes of a family, that with the lowest metric first.
    pub fn default_interfaces(&self, family: Family) -> Vec<&Link> {
        let mut routes: Vec<&DefaultRoute> = self
            .default_routes
            .iter()
            .filter(|route| route.family == family)
            .collect();
        routes.sort_by_key(|route| route.metric);
        routes.into_iter().filter_map(|route| self.link(route.link)).collect()
    }

    /// The same, followed by the fallback links.
    pub(crate) fn default_or_fallback_links(&self, family: Family) -> Vec<&Link> {
        let fallbacks = self
            .fallback_links
            .iter()
            .filter(|(other, _)| *other == family)
            .filter_map(|(_, index)| self.link(*index));
        self.default_interfaces(family).into_iter().chain(fallbacks).collect()
    }

    /// The [`Self::group_ranges`] on links that are up, have a carrier, and reach their subnet.
    pub fn usable_group_ranges(&self) -> impl Iterator<Item = (&GroupRange, &Link)> {
        let is_misrouted = |range: &GroupRange| {
            self.misrouted_subnets
                .iter()
                .any(|(link, subnet)| *link == range.link && range.range.is_inside(*subnet))
        };
        self.group_ranges
            .iter()
            .filter(move |range| !is_misrouted(range))
            .filter_map(|range| Some((range, self.link(range.link).filter(|link| link.is_usable())?)))
    }

    /// The addresses of one link.
    pub fn addresses_on(&self, link: u32) -> impl Iterator<Item = &KernelAddress> {
        self.addresses.iter().filter(move |address| address.link == link)
    }

    /// The addresses this agent put there.
    pub fn managed_addresses(&self) -> impl Iterator<Item = &KernelAddress> {
        self.addresses.iter().filter(|address| address.is_managed)
    }

    /// The addresses that `lbnodeagent api-address` holds on this node.
    pub fn api_addresses(&self) -> impl Iterator<Item = &KernelAddress> {
        self.addresses.iter().filter(|address| address.is_api_address)
    }

    /// The addresses of the node and of other programs on it. Left out are managed addresses, those of kube-proxy in
    /// IPVS mode, loopback and link-local ones, and temporary IPv6 ones (RFC 8981).
    pub fn foreign_addresses(&self) -> BTreeSet<IpAddr> {
        // The IPVS interface may hold thousands.
        let ipvs = self.link_by_name(IPVS_INTERFACE).map(|link| link.index);
        let is_stable = |address: &&KernelAddress| match address.ip {
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
            IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local() && !address.is_secondary,
        };

        let foreign = self
            .addresses
            .iter()
            .filter(|address| !address.is_managed)
            .filter(|address| Some(address.link) != ipvs)
            .filter(is_stable);
        foreign.map(|address| address.ip).collect()
    }

    /// The prefixes a link offers to VIPs: those of its own addresses, truncated and without duplicates.
    ///
    /// Left out are managed addresses and the API address (a VIP does not prove its own subnet), link-local ones, and
    /// IPv6 ones that are tentative, failed duplicate address detection, or are deprecated and in no expiring /64.
    /// A /32 or /128 counts only if its family has nothing wider on the link.
    /// The interface of IPVS offers none: its addresses are those of Services.
    pub fn usable_subnets(&self, link: u32) -> BTreeSet<IpNet> {
        if self.link(link).is_some_and(|link| link.name == IPVS_INTERFACE) {
            return BTreeSet::new();
        }

        let usable = self.addresses_on(link).filter(|address| address.makes_subnet_usable());
        let (mut hosts, wider): (Vec<&KernelAddress>, Vec<_>) = usable.partition(|address| address.is_host_prefix());
        let wider_families: BTreeSet<Family> = wider.iter().map(|address| Family::of(address.ip)).collect();
        hosts.retain(|host| !wider_families.contains(&Family::of(host.ip)));

        let subnets = wider.into_iter().chain(hosts).filter_map(KernelAddress::subnet);
        let is_withheld = |key| self.damped_subnets.contains(&key) || self.misrouted_subnets.contains(&key);
        subnets.filter(|subnet| !is_withheld((link, *subnet))).collect()
    }

    /// The subnets that may be [`Self::misrouted_subnets`], since a link without a carrier has the node's address there
    /// in its subnet too. Each comes with its link, and with the address of some other host in both subnets.
    pub fn subnets_shared_with_dead_links(&self) -> Vec<(u32, IpNet, IpAddr)> {
        let subnets_of = |has_carrier: bool| {
            self.links
                .iter()
                .filter(move |link| link.is_up && link.is_usable() == has_carrier)
                .flat_map(|link| self.usable_subnets(link.index).into_iter().map(|net| (link.index, net)))
        };
        let is_local = |ip: &IpAddr| self.addresses.iter().any(|address| address.ip == *ip);

        let mut shared = Vec::new();
        for (_, dead) in subnets_of(false) {
            for (link, subnet) in subnets_of(true) {
                if self
                    .own_address_in(link, subnet)
                    .is_some_and(|own| dead.contains(&own.addr()))
                {
                    let narrower = std::cmp::max_by_key(dead, subnet, IpNet::prefix_len);
                    // The first address of an IPv6 subnet is that of all its routers.
                    let neighbor = narrower.hosts().skip(1).find(|ip| !is_local(ip));
                    shared.extend(neighbor.map(|ip| (link, subnet, ip)));
                }
            }
        }
        shared
    }

    /// The node's own address in one of [`KernelSnapshot::usable_subnets`]: the first the kernel lists, which is the
    /// one it sends from.
    pub fn own_address_in(&self, link: u32, subnet: IpNet) -> Option<IpNet> {
        let own = self.addresses_on(link).filter(|address| address.makes_subnet_usable());
        let address = own
            .filter(|address| address.subnet() == Some(subnet))
            .min_by_key(|address| address.ip.is_ipv6() && address.is_deprecated)?;
        IpNet::new(address.ip, address.prefix_len).ok()
    }

    /// Whether the node has only deprecated addresses in an IPv6 prefix.
    pub fn is_deprecated(&self, prefix: IpNet) -> bool {
        let mut own = self.addresses.iter().filter(|address| address.makes_subnet_usable());
        prefix.addr().is_ipv6() && own.all(|address| address.is_deprecated || address.subnet() != Some(prefix))
    }

    /// Whether a link is a port of a bridge or of a bond, whose addresses belong on the bridge or bond. A part of a VRF
    /// has its own.
    pub fn is_enslaved(&self, link: &Link) -> bool {
        let master = link.master.and_then(|index| self.link(index));
        master.is_some_and(|master| ["bridge", "bond", "team", "openvswitch"].contains(&master.kind.as_str()))
    }

    /// Treats unmarked addresses as managed, such as those that another load balancer left behind.
    /// [`super::diff_addresses`] then marks the desired ones and removes the others.
    pub fn adopt_unmarked(&mut self, should_adopt: impl Fn(&KernelAddress) -> bool) {
        for address in self.addresses.iter_mut().filter(|address| !address.is_managed) {
            address.is_managed = !address.is_api_address && should_adopt(address);
            address.is_adopted = address.is_managed;
        }
    }

    /// Managed IPv4 addresses, with their link, that precede the node's own address in the same subnet. The first
    /// address of a subnet is primary, and the node sends from it. A VIP becomes primary if the node's own address is
    /// removed and added again, as DHCP clients and network managers do.
    pub(crate) fn vips_acting_as_primary(&self) -> BTreeSet<(u32, IpAddr)> {
        let mut misplaced = BTreeSet::new();
        let is_own = |address: &&KernelAddress| !address.is_managed && address.is_secondary && address.ip.is_ipv4();
        for own in self.addresses.iter().filter(is_own) {
            // The kernel lists them in their order.
            let same_subnet = self.addresses.iter().filter(|address| address.is_in_same_subnet(own));
            let before = same_subnet.take_while(|address| address.is_managed);
            misplaced.extend(before.map(|vip| (vip.link, vip.ip)));
        }
        misplaced
    }
}

#[cfg(test)]
mod tests;
