//! Return routing sends a connection's replies back out through the link on which the connection arrived. It applies
//! only if that link is the one on which the VIP's *range* (an address pool in a ServiceGroup) is announced.
//!
//! Each combination of link, subnet and gateway has its own routing table. The `nft` module marks a connection's
//! packets, and the routing rules in the `policy` module use that mark to select the table. Unmarked packets follow the
//! node's normal routes.
//!
//! A link is *closed* if the node has no address on it. The `closed_link` module filters traffic from closed links, so
//! that hosts there can reach only the link's Services.

pub mod arp_check;
mod closed_link;
pub mod gateway_check;
mod mark;
mod matches;
mod nft;
pub(crate) mod policy;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use crds::Family;
use crds::pool::AddressRange;
use decisions::placement::node_network::{GroupRange, NodeNetwork};
use decisions::placement::node_problem::ServiceProxy;
use decisions::placement::plan::GroupIndex;
use ipnet::IpNet;
use linux::kernel::{KernelSnapshot, Link};

pub use self::closed_link::CalicoAddresses;
pub(crate) use self::closed_link::ClosedLink;
pub use self::mark::MarkMask;
pub(crate) use self::policy::count_entries;

/// Maximum number of routing tables per IP family. It is limited by the five bits that hold the table number in the
/// packet mark.
pub const MAX_TABLES: usize = 32;

/// The mark bits, rule priorities and table IDs for return routing. They must not collide with those of other programs
/// on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutingSettings {
    pub mark_mask: MarkMask,
    /// The first of five consecutive routing rule priorities.
    pub rule_priority: u32,
    /// The first of [`MAX_TABLES`] consecutive routing table IDs.
    pub first_table: u32,
}

impl RoutingSettings {
    /// The default priority puts the routing rules after Cilium's rules (9 to 111), and before those of Tailscale
    /// (5210 to 5270) and `wg-quick`.
    pub const DEFAULT: Self = Self {
        mark_mask: MarkMask::DEFAULT,
        rule_priority: 300,
        first_table: 20560,
    };
}

/// The return path for connections to VIPs. Address ranges share a route if they have the same link, subnet and
/// gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReturnRoute {
    pub link: u32,
    pub interface: String,
    pub subnet: IpNet,
    pub gateway: Option<IpAddr>,
    /// Whether the node has an address of its own in the subnet.
    pub is_numbered: bool,
    /// Whether the node's default route uses this link.
    pub is_default_link: bool,
    pub ranges: Vec<AddressRange>,
    /// The node's other subnets on this link. Hosts in those subnets can reach this route's VIPs either directly or
    /// through the gateway. Empty if the route has no gateway.
    pub(crate) adjacent_subnets: BTreeSet<IpNet>,
    /// Pool subnets that are on other links and contain one of the node's addresses. Hosts in those subnets reach this
    /// route's VIPs through the gateway, even though the node is directly connected to the hosts. Empty unless this
    /// route has a gateway and uses the default route's link.
    pub(crate) vlan_subnets: BTreeSet<IpNet>,
}

impl ReturnRoute {
    fn new(network: &NodeNetwork, link: &Link, range: &GroupRange) -> Self {
        let family = range.range.family();
        let is_default_link = network.kernel.default_interface(family) == Some(link);
        let is_behind_gateway =
            |subnet: &IpNet| range.gateway.is_some() && Family::of(subnet.addr()) == family && *subnet != range.subnet;

        let subnets = network.usable_subnets(link.index).into_iter();
        let vlans = network
            .group_ranges()
            .filter(|other| is_default_link && other.is_numbered && other.link != link.index);
        Self {
            link: link.index,
            interface: link.name.clone(),
            subnet: range.subnet,
            gateway: range.gateway,
            is_numbered: range.is_numbered,
            is_default_link,
            ranges: vec![range.range],
            adjacent_subnets: subnets.filter(is_behind_gateway).collect(),
            vlan_subnets: vlans.map(|other| other.subnet).filter(is_behind_gateway).collect(),
        }
    }

    fn family(&self) -> Family {
        Family::of(self.subnet.addr())
    }

    /// Returns the on-link destinations that the node's normal routes may not cover. The subnet is included if the node
    /// has no address in it. The gateway is included if it lies outside the subnet.
    fn unrouted_neighbors(&self) -> impl Iterator<Item = IpNet> {
        let subnet = (!self.is_numbered).then_some(self.subnet);
        let gateway = self.gateway.filter(|gateway| !self.subnet.contains(gateway));
        subnet.into_iter().chain(gateway.map(IpNet::from))
    }

    /// Whether `rp_filter` would drop all clients outside the subnet, even in loose mode. Linux treats that mode as
    /// strict on a link without any IPv4 address, which is the case if the link's VIPs are hidden.
    pub fn needs_gateway_for_rp_filter(&self, kernel: &KernelSnapshot, has_visible_vip: impl FnOnce() -> bool) -> bool {
        let has_own_address = kernel.addresses_on(self.link).any(|address| address.ip.is_ipv4());
        let lacks_way_back = self.family() == Family::V4 && self.gateway.is_none() && !self.is_default_link;
        lacks_way_back && !has_own_address && !has_visible_vip()
    }

    /// Whether this route needs the `src_valid_mark` sysctl. Without it, a strict `rp_filter` would look up a request's
    /// source IP in the node's normal routes instead of this route's table, and drop the request.
    fn needs_source_marks(&self) -> bool {
        self.family() == Family::V4 && (!self.is_default_link || !self.vlan_subnets.is_empty())
    }
}

/// The desired return routing state for this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReturnRouting {
    pub routes: Vec<ReturnRoute>,
    pub(crate) closed_links: Vec<ClosedLink>,
    /// The node's own addresses that lie inside a VIP range. Connections to them use the node's normal routes.
    pub node_addresses: BTreeSet<IpAddr>,
    /// A subnet that got no route, because all routing tables were in use.
    pub omitted: Option<IpNet>,
}

impl ReturnRouting {
    /// The index and IP family of each closed link.
    pub fn closed_families(&self) -> BTreeSet<(u32, Family)> {
        self.closed_links.iter().map(|it| (it.link, it.family)).collect()
    }

    /// Plans the routes and closed links. A range needs a route if it has a gateway, or if the node has no address in
    /// its subnet.
    pub fn for_network(
        network: &NodeNetwork,
        groups: &GroupIndex,
        proxy: ServiceProxy,
        calico: &CalicoAddresses,
    ) -> Self {
        let mut routing = Self::default();
        // Don't filter any link if Cilium is the Service proxy. Cilium translates requests before the filter sees them,
        // so the filter couldn't tell that they were sent to a VIP.
        if proxy != ServiceProxy::Cilium && network.group_ranges().next().is_some() {
            routing.closed_links = closed_link::find_closed_links(network, groups, calico);
        }

        let ranges = network.group_ranges();
        for range in ranges.filter(|range| range.gateway.is_some() || !range.is_numbered) {
            // The kernel rejects routes over a link that is administratively down. Losing carrier doesn't matter.
            let Some(link) = network.kernel.link(range.link).filter(|link| link.is_up) else {
                continue;
            };
            let table_count = routing.routes_of(range.range.family()).count();

            let key = (range.link, range.subnet, range.gateway);
            match routing
                .routes
                .iter_mut()
                .find(|route| (route.link, route.subnet, route.gateway) == key)
            {
                Some(route) => route.ranges.push(range.range),
                None if table_count == MAX_TABLES => routing.omitted = Some(range.subnet),
                None => routing.routes.push(ReturnRoute::new(network, link, range)),
            }
        }

        let ranges = routing.routes.iter().flat_map(|route| &route.ranges);
        let is_in_range = |ip: &IpAddr| ranges.clone().any(|range| range.contains(*ip));
        routing.node_addresses = network
            .kernel
            .foreign_addresses()
            .into_iter()
            .filter(is_in_range)
            .collect();
        routing
    }

    /// The closed link that forwards IPv6 because Calico uses it, if there is one.
    pub fn calico_link(&self) -> Option<u32> {
        let closed = self.closed_links.iter().find(|closed| closed.calico_peers.is_some());
        closed.map(|closed| closed.link)
    }

    /// The IP families that need the nftables table.
    pub fn families(&self) -> BTreeSet<Family> {
        let closed = self.closed_links.iter().map(|closed| closed.family);
        self.routes.iter().map(ReturnRoute::family).chain(closed).collect()
    }

    fn routes_of(&self, family: Family) -> impl Iterator<Item = &ReturnRoute> {
        self.routes.iter().filter(move |route| route.family() == family)
    }

    /// Programs the kernel, and returns the IP families that have an nftables table. If the kernel rejects a route, the
    /// remaining routes are still added before the error is returned.
    pub fn apply(&self, settings: RoutingSettings) -> io::Result<BTreeSet<Family>> {
        let results = [Family::V4, Family::V6].map(|family| {
            // A mark must never be in use without its routing rule. So add the new rules first, then switch the marks,
            // and remove the old rules last.
            let update = policy::PolicyUpdate::new(family, self.routes_of(family).collect(), settings)?;
            let prepared = update.prepare();
            nft::replace_table(family, self, &update.routes, settings.mark_mask)?;
            update.finish().and(prepared)
        });
        results.into_iter().collect::<io::Result<()>>()?;
        Ok(self.families())
    }
}

#[cfg(test)]
mod tests;
