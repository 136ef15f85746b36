//! A snapshot of the kernel's links, addresses and default routes, as plain values.
//!
//! Callers can look up the default interface or a link's subnets, for example. This module doesn't use netlink, so
//! tests can build a [`KernelSnapshot`] directly. A snapshot holds only what the kernel has reported. The agent's own
//! decisions are in [`NodeNetwork`](crate::placement::node_network::NodeNetwork).
//!
//! A *managed* address is one that the agent may change or remove. The agent recognises its addresses by a *mark* that
//! it sets when adding them: [`ADDRESS_PROTOCOL`] or, on older kernels, [`ADDRESS_METRIC`].

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use crds::Family;
use crds::lbnodeagent::HIDDEN_INTERFACE;
use ipnet::IpNet;

/// In IPVS mode, kube-proxy adds all Service addresses to this interface.
pub const IPVS_INTERFACE: &str = "kube-ipvs0";

/// The address protocol (`IFA_PROTO` in `linux/if_addr.h`, since Linux 5.18) that marks an address as managed by the
/// agent. The kernel itself uses only the values 1 to 3. `ip address show proto 0x50` lists the managed addresses.
pub const ADDRESS_PROTOCOL: u8 = 0x50;

/// Marks an address as managed by the agent on kernels that lack `IFA_PROTO`. The value is set as the metric of the
/// address's prefix route (`IFA_RT_PRIORITY`, since Linux 4.18), and spells `PuLB` in ASCII. It is unlikely to be set
/// by chance, and is so high that other routes take precedence.
pub const ADDRESS_METRIC: u32 = 0x5075_4c42;

/// The address protocol and metric that mark the control-plane VIP, which `lbnodeagent api-address` manages. Service
/// VIPs use different values, so that node agents never remove the control-plane VIP.
pub const CONTROL_PLANE_VIP_PROTOCOL: u8 = 0x51;
pub const CONTROL_PLANE_VIP_METRIC: u32 = 0x5075_4c43;

/// Name prefixes that CNI plugins use for Pod interfaces and for their own bridges and tunnels. These links are
/// recognised by name rather than by kind, because the NIC of a containerised node is also a veth.
const POD_INTERFACE_PREFIXES: [&str; 10] = [
    "veth",
    "bwp",
    "cali",
    "lxc",
    "cni",
    "cilium_",
    "flannel",
    "kube-bridge",
    "vxlan.calico",
    "vxlan-v6.calico",
];

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // The kernel's flags, each of them independent.
pub struct Link {
    /// The interface index, which is unique within the network namespace while the link exists.
    pub index: u32,
    /// The interface name, at most 15 bytes.
    pub name: String,
    /// The kernel's link kind, such as `dummy`, `veth` or `vlan`. Empty for a physical NIC.
    pub kind: String,
    /// `IFF_UP`: administratively up.
    pub is_up: bool,
    /// `IFF_LOWER_UP`: the link has carrier. A dummy link that is up always does.
    pub has_carrier: bool,
    /// `IFF_LOOPBACK`.
    pub is_loopback: bool,
    /// `IFF_NOARP`: the link has no address resolution, so announcements are useless.
    pub is_noarp: bool,
    /// The MAC address, or `None` if the link has no six-byte hardware address.
    pub mac: Option<[u8; 6]>,
    /// `IFLA_MTU`: the maximum IP packet size, in bytes.
    pub mtu: Option<u32>,
    /// `IFLA_MASTER`: index of the bridge, bond or VRF that this link belongs to.
    pub master: Option<u32>,
    /// `IFLA_IFALIAS` of the link for hidden VIPs. It is empty for other links.
    pub alias: String,
}

impl Link {
    /// Whether the link is up and has carrier.
    pub const fn is_running(&self) -> bool {
        self.is_up && self.has_carrier
    }

    /// Whether the link is of a kind that CNI plugins create for each Pod. The `bandwidth` plugin adds an `ifb` link.
    pub fn has_pod_kind(&self) -> bool {
        matches!(self.kind.as_str(), "veth" | "netkit" | "ifb")
    }

    /// Whether the link has a name that well-known CNI plugins give to their links.
    pub(crate) fn has_cni_name(&self) -> bool {
        POD_INTERFACE_PREFIXES
            .iter()
            .any(|prefix| self.name.starts_with(prefix))
    }
}

/// An address on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::struct_excessive_bools)] // The kernel's flags, each of them independent.
pub struct KernelAddress {
    /// Index of the link that has the address.
    pub link: u32,
    /// The local address (`IFA_LOCAL`), as opposed to the peer address of a point-to-point link.
    pub ip: IpAddr,
    /// Length of the prefix in bits.
    pub prefix_len: u8,
    /// `IFA_PROTO`: identifies the program or kernel mechanism that added the address. `None` if the attribute isn't
    /// set, as on kernels before 5.18.
    pub protocol: Option<u8>,
    /// Whether the agent may change or remove the address. True if the address is marked with [`ADDRESS_PROTOCOL`] or
    /// [`ADDRESS_METRIC`].
    pub is_managed: bool,
    /// Whether this is the control-plane VIP, marked by [`CONTROL_PLANE_VIP_PROTOCOL`] or [`CONTROL_PLANE_VIP_METRIC`].
    pub is_control_plane_vip: bool,
    /// Seconds until the kernel removes the address, or `None` if it never expires.
    pub expires_in: Option<u32>,
    /// `IFA_F_SECONDARY`: an IPv4 address that isn't the first in its subnet, or a temporary IPv6 address.
    pub is_secondary: bool,
    /// `IFA_F_TENTATIVE`: duplicate address detection is still running.
    pub is_tentative: bool,
    /// `IFA_F_DADFAILED`: duplicate address detection found another host with this address.
    pub is_dad_failed: bool,
    /// `IFA_F_DEPRECATED`: the preferred lifetime is over. The kernel avoids a deprecated IPv6 address as the source of
    /// new connections.
    pub is_deprecated: bool,
    /// `IFA_F_NOPREFIXROUTE`: the kernel added no prefix route for the address.
    pub has_no_prefix_route: bool,
    /// Whether this is an IPv4 address with `link` scope.
    pub is_link_scoped: bool,
    /// Whether this is an unmanaged IPv6 address that lacks `IFA_F_PERMANENT` or has `IFA_F_MANAGETEMPADDR`, as those
    /// from SLAAC and `DHCPv6` do. The lifetime alone doesn't tell, because a router can advertise an infinite one.
    pub is_dynamic: bool,
    /// The uplink on which this process has joined the IP as an anycast address. See [`hiding`](crate::placement::hiding).
    pub anycast_link: Option<u32>,
}

impl KernelAddress {
    /// An unmanaged address without flags, as `ip address add` creates it.
    pub const fn new(link: u32, ip: IpAddr, prefix_len: u8) -> Self {
        Self {
            link,
            ip,
            prefix_len,
            protocol: None,
            is_managed: false,
            is_control_plane_vip: false,
            expires_in: None,
            is_secondary: false,
            is_tentative: false,
            is_dad_failed: false,
            is_deprecated: false,
            has_no_prefix_route: false,
            is_link_scoped: false,
            is_dynamic: false,
            anycast_link: None,
        }
    }

    /// The address's subnet, or `None` if the prefix length is too long for the IP family.
    pub fn subnet(&self) -> Option<IpNet> {
        IpNet::new(self.ip, self.prefix_len).ok().map(|net| net.trunc())
    }

    /// Whether both addresses are on the same link and in the same subnet.
    pub fn is_in_same_subnet(&self, other: &Self) -> bool {
        self.link == other.link && self.prefix_len == other.prefix_len && self.subnet() == other.subnet()
    }

    /// Whether the address is a /32 or /128.
    pub(super) fn is_host_prefix(&self) -> bool {
        self.prefix_len == Family::of(self.ip).bits()
    }

    /// Whether this address is a reliable sign that its link is connected to its subnet.
    pub(in crate::placement) fn makes_subnet_usable(&self) -> bool {
        let link_local = match self.ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };

        // A prefix that the router has deprecated keeps working until it expires (RFC 4862), so an expiring /64 still
        // counts. Any other deprecated IPv6 address is assumed to be another program's VIP.
        let is_expiring = self.expires_in.is_some() && self.prefix_len == crds::prefix::LENGTH;
        let is_unreliable =
            self.ip.is_ipv6() && (self.is_tentative || self.is_dad_failed || self.is_deprecated && !is_expiring);
        !self.is_managed && !self.is_control_plane_vip && !link_local && !is_unreliable
    }
}

/// A default route in the main table. A multipath route has one entry per next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultRoute {
    pub family: Family,
    /// Index of the outgoing link.
    pub link: u32,
    /// The route's metric (`RTA_PRIORITY`), or 0 if it has none. The lowest metric wins.
    pub metric: u32,
    /// The next hop. `None` if the route has no next hop, or if the next hop is in the other IP family.
    pub gateway: Option<IpAddr>,
    pub origin: RouteOrigin,
}

/// Where a route comes from, according to its protocol field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteOrigin {
    /// `RTPROT_RA`.
    RouterAdvertisement,
    /// `RTPROT_DHCP` on an IPv4 route that names the leased address as its preferred source.
    Dhcp(Ipv4Addr),
    Other,
}

/// Links, addresses and default routes of one network namespace at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelSnapshot {
    /// Every link that no [`PodLinkFilter`](super::PodLinkFilter) has removed, in the kernel's order.
    pub links: Vec<Link>,
    /// The addresses of those links, in the kernel's order.
    pub addresses: Vec<KernelAddress>,
    /// The default routes of the main table, in the kernel's order.
    pub default_routes: Vec<DefaultRoute>,
    /// Subnets that are on a working link, but that the kernel routes through another link without carrier. This can
    /// happen because Linux keeps a link's routes when the link loses carrier.
    pub misrouted_subnets: BTreeSet<(u32, IpNet)>,
}

impl KernelSnapshot {
    pub fn link_by_name(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    pub fn link(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    /// The link for [hidden](crate::placement::hiding) VIPs.
    pub fn hidden_link(&self) -> Option<&Link> {
        self.link_by_name(HIDDEN_INTERFACE)
    }

    /// The links whose names satisfy `accepts`, excluding loopback and the link for hidden VIPs.
    pub(crate) fn links_matching(&self, accepts: impl Fn(&str) -> bool) -> impl Iterator<Item = &Link> {
        self.links
            .iter()
            .filter(|link| !link.is_loopback && link.name != HIDDEN_INTERFACE)
            .filter(move |link| accepts(&link.name))
    }

    /// The link used by an IP family's lowest-metric default route. In a tie, the route that the kernel lists first
    /// wins.
    pub fn default_interface(&self, family: Family) -> Option<&Link> {
        let first = self
            .default_routes
            .iter()
            .filter(|route| route.family == family)
            .min_by_key(|route| route.metric)?;
        self.link(first.link)
    }

    /// The links that have a default route in an IP family, lowest metric first.
    pub fn default_interfaces(&self, family: Family) -> Vec<&Link> {
        let mut routes: Vec<&DefaultRoute> = self
            .default_routes
            .iter()
            .filter(|route| route.family == family)
            .collect();
        routes.sort_by_key(|route| route.metric);
        routes.into_iter().filter_map(|route| self.link(route.link)).collect()
    }

    /// The addresses of one link.
    pub fn addresses_on(&self, link: u32) -> impl Iterator<Item = &KernelAddress> {
        self.addresses.iter().filter(move |address| address.link == link)
    }

    /// The addresses that the agent manages. See [`KernelAddress::is_managed`].
    pub fn managed_addresses(&self) -> impl Iterator<Item = &KernelAddress> {
        self.addresses.iter().filter(|address| address.is_managed)
    }

    /// The control-plane VIPs that `lbnodeagent api-address` holds on this node.
    pub fn api_addresses(&self) -> impl Iterator<Item = &KernelAddress> {
        self.addresses.iter().filter(|address| address.is_control_plane_vip)
    }

    /// The addresses that belong to the node itself or to other programs on it. This excludes managed VIPs,
    /// kube-proxy's IPVS addresses, and loopback, link-local and temporary IPv6 addresses (RFC 8981).
    pub fn foreign_addresses(&self) -> BTreeSet<IpAddr> {
        // Look up the IPVS interface only once, because it can have thousands of addresses.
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

    /// The subnets in which a link can announce VIPs, derived from the node's own addresses on that link.
    /// [`Self::misrouted_subnets`] are left out. The following addresses are ignored:
    ///
    /// - managed VIPs and the control-plane VIP, because a VIP doesn't prove that its subnet is reachable
    /// - link-local addresses
    /// - IPv6 addresses that are tentative or have failed duplicate address detection
    /// - deprecated IPv6 addresses, unless they are in a /64 and have a finite lifetime
    /// - a /32 or /128, if the link has a wider subnet in the same IP family
    /// - addresses on the IPVS interface, which belong to Services
    /// - addresses on loopback, which has no neighbours
    pub fn usable_subnets(&self, link: u32) -> BTreeSet<IpNet> {
        if self
            .link(link)
            .is_some_and(|link| link.is_loopback || link.name == IPVS_INTERFACE)
        {
            return BTreeSet::new();
        }

        let usable = self.addresses_on(link).filter(|address| address.makes_subnet_usable());
        let (mut hosts, wider): (Vec<&KernelAddress>, Vec<_>) = usable.partition(|address| address.is_host_prefix());
        let wider_families: BTreeSet<Family> = wider.iter().map(|address| Family::of(address.ip)).collect();
        hosts.retain(|host| !wider_families.contains(&Family::of(host.ip)));

        let subnets = wider.into_iter().chain(hosts).filter_map(KernelAddress::subnet);
        let is_misrouted = |subnet: &IpNet| self.misrouted_subnets.contains(&(link, *subnet));
        subnets.filter(|subnet| !is_misrouted(subnet)).collect()
    }

    /// Finds subnets that may belong in [`Self::misrouted_subnets`]. A subnet on a working link qualifies if the node's
    /// address in it also falls within the subnet of a link that has no carrier.
    ///
    /// Each result contains the working link, its subnet, and a non-local IP that lies in both subnets. The caller can
    /// look up the route to that IP to see which link the kernel uses.
    pub fn subnets_shared_with_dead_links(&self) -> Vec<(u32, IpNet, IpAddr)> {
        let subnets_of = |has_carrier: bool| {
            self.links
                .iter()
                .filter(move |link| link.is_up && link.has_carrier == has_carrier)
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
                    // Skip the first address, which in IPv6 is the subnet-router anycast address.
                    let neighbor = narrower.hosts().skip(1).find(|ip| !is_local(ip));
                    shared.extend(neighbor.map(|ip| (link, subnet, ip)));
                }
            }
        }
        shared
    }

    /// The node's own address in `subnet`, which should be one of the [`KernelSnapshot::usable_subnets`]. If the node
    /// has several, returns the kernel's choice of source IP: the first address listed, with deprecated IPv6 addresses
    /// as a last resort.
    pub fn own_address_in(&self, link: u32, subnet: IpNet) -> Option<IpNet> {
        self.preferred_address_in(link, subnet, |address| address.is_deprecated)
    }

    /// Like [`Self::own_address_in`], but the caller decides which addresses count as deprecated.
    pub(in crate::placement) fn preferred_address_in(
        &self,
        link: u32,
        subnet: IpNet,
        is_deprecated: impl Fn(&KernelAddress) -> bool,
    ) -> Option<IpNet> {
        let own = self.addresses_on(link).filter(|address| address.makes_subnet_usable());
        let address = own
            .filter(|address| address.subnet() == Some(subnet))
            .min_by_key(|address| address.ip.is_ipv6() && is_deprecated(address))?;
        IpNet::new(address.ip, address.prefix_len).ok()
    }

    /// Whether systemd-networkd has given a link a DHCP address that never expires, as it does with `KeepConfiguration`
    /// and for an infinite lease.
    ///
    /// The other DHCP clients configure the link differently. dhcpcd and NetworkManager set `noprefixroute`
    /// on the address, wicked's routes have no preferred source by default, and Talos's routes aren't marked as DHCP.
    pub(in crate::placement) fn has_permanent_lease(&self, link: u32) -> bool {
        let is_permanent_lease = |leased: Ipv4Addr| {
            self.addresses_on(link)
                .any(|address| address.ip == leased && address.expires_in.is_none() && !address.has_no_prefix_route)
        };
        let mut routes = self.default_routes.iter().filter(|route| route.link == link);
        routes.any(|route| matches!(route.origin, RouteOrigin::Dhcp(leased) if is_permanent_lease(leased)))
    }

    /// Whether a link is a bridge or bond member, whose addresses belong on the bridge or bond instead. A VRF member
    /// doesn't count, because it has its own addresses.
    pub fn is_enslaved(&self, link: &Link) -> bool {
        let master = link.master.and_then(|index| self.link(index));
        master.is_some_and(|master| ["bridge", "bond", "team", "openvswitch"].contains(&master.kind.as_str()))
    }
}

#[cfg(test)]
mod tests;
