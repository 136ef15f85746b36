//! Reply routing: answers to connections that arrived over the link of a range leave by that link.
//!
//! Each pair of subnet and gateway has a routing table. `nft` marks the packets of such connections, and the rules in
//! `policy` select the table by that mark. All other packets take the node's own routes. `closed_link` keeps the
//! hosts of a link without node addresses away from everything but its Services.

pub mod arp_check;
mod closed_link;
pub mod gateway_check;
mod mark;
mod matches;
mod nft;
pub(super) mod policy;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

pub use closed_link::ClosedLink;
use crds::Family;
use crds::pool::AddressRange;
use decisions::placement::node_problem::ServiceProxy;
use ipnet::IpNet;
pub use mark::MarkMask;
pub(super) use policy::count_entries;

use crate::vips::kernel::{GroupRange, KernelSnapshot, Link};

/// Limit of the routing tables of one family. The mark has five bits for their numbers.
pub const MAX_TABLES: usize = 32;

/// The numbers that reply routing shares with other programs of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutingSettings {
    pub mark_mask: MarkMask,
    /// The first of five priorities.
    pub rule_priority: u32,
    /// The first of [`MAX_TABLES`] tables.
    pub first_table: u32,
}

impl RoutingSettings {
    /// The rules come after Cilium's (9 to 111), and before Tailscale's (5210 to 5270) and `wg-quick`'s.
    pub const DEFAULT: Self = Self {
        mark_mask: MarkMask::DEFAULT,
        rule_priority: 300,
        first_table: 20560,
    };
}

/// The way back for connections to some ranges of one subnet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyRoute {
    pub link: u32,
    pub interface: String,
    pub subnet: IpNet,
    pub gateway: Option<IpAddr>,
    /// Whether the node has an address of its own in the subnet.
    pub is_numbered: bool,
    /// Whether the node's own default route leaves by the link.
    pub is_default_link: bool,
    pub ranges: Vec<AddressRange>,
    /// With a gateway: the node's other subnets on the link. Their hosts send through the gateway, or directly.
    pub adjacent_subnets: BTreeSet<IpNet>,
    /// With a gateway on the default link: the subnets of ranges on other links, if the node has an address there. Their
    /// hosts send through the gateway, although the node has a direct route to them.
    pub vlan_subnets: BTreeSet<IpNet>,
}

impl ReplyRoute {
    fn new(kernel: &KernelSnapshot, link: &Link, range: &GroupRange) -> Self {
        let family = range.range.family();
        let is_default_link = kernel.default_interface(family) == Some(link);
        let is_behind_gateway =
            |subnet: &IpNet| range.gateway.is_some() && Family::of(subnet.addr()) == family && *subnet != range.subnet;

        let subnets = kernel.usable_subnets(link.index).into_iter();
        let vlans = kernel
            .group_ranges
            .iter()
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

    /// The hosts of the link to which the node has no route of its own.
    fn unrouted_neighbors(&self) -> impl Iterator<Item = IpNet> {
        let subnet = (!self.is_numbered).then_some(self.subnet);
        let gateway = self.gateway.filter(|gateway| !self.subnet.contains(gateway));
        subnet.into_iter().chain(gateway.map(IpNet::from))
    }

    /// Whether a strict `rp_filter` would drop requests unless it checks their sources in this route's table.
    fn needs_source_marks(&self) -> bool {
        self.family() == Family::V4 && (!self.is_default_link || !self.vlan_subnets.is_empty())
    }
}

/// The marks, rules and routes that a node needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplyRouting {
    pub routes: Vec<ReplyRoute>,
    pub closed_links: Vec<ClosedLink>,
    /// Addresses of the node itself inside the ranges. Their connections keep the node's routes.
    pub node_addresses: BTreeSet<IpAddr>,
    /// A subnet for which no table is left.
    pub omitted: Option<IpNet>,
}

impl ReplyRouting {
    /// Routes for the ranges with a gateway, and for those in subnets to which the node has no route of its own.
    pub fn from_snapshot(kernel: &KernelSnapshot, proxy: ServiceProxy) -> Self {
        let mut routing = Self::default();
        // Cilium translates requests before the filter could recognise them.
        if proxy != ServiceProxy::Cilium && !kernel.group_ranges.is_empty() {
            routing.closed_links = closed_link::find_closed_links(kernel);
        }

        let ranges = kernel.group_ranges.iter();
        for range in ranges.filter(|range| range.gateway.is_some() || !range.is_numbered) {
            // The kernel takes no routes over a link that is down. Those over a link without carrier stay.
            let Some(link) = kernel.link(range.link).filter(|link| link.is_up) else {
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
                None => routing.routes.push(ReplyRoute::new(kernel, link, range)),
            }
        }

        let ranges = routing.routes.iter().flat_map(|route| &route.ranges);
        let is_in_range = |ip: &IpAddr| ranges.clone().any(|range| range.contains(*ip));
        routing.node_addresses = kernel.foreign_addresses().into_iter().filter(is_in_range).collect();
        routing
    }

    /// The families that need the table of `nf_tables`.
    pub fn families(&self) -> BTreeSet<Family> {
        let closed = self.closed_links.iter().map(|closed| closed.family);
        self.routes.iter().map(ReplyRoute::family).chain(closed).collect()
    }

    fn routes_of(&self, family: Family) -> impl Iterator<Item = &ReplyRoute> {
        self.routes.iter().filter(move |route| route.family() == family)
    }

    /// Programs the kernel, and returns the families that have a table. A route that the kernel refuses does not affect
    /// the others.
    pub fn apply(&self, settings: RoutingSettings) -> io::Result<BTreeSet<Family>> {
        let results = [Family::V4, Family::V6].map(|family| {
            // Marks come after the rules that they select, and go before them.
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
