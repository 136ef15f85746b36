//! Tracks the routes that this node needs for replies from VIPs (return routing), and reports problems with them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use decisions::placement::node_problem::ServiceProxy;
use decisions::placement::reconcile_scope::LinkAddress;

use super::context::Context;
use crate::dataplane::owned_table::OwnedTable;
use crate::dataplane::reply_routing::arp_check::UnnumberedSubnet;
use crate::dataplane::reply_routing::{MAX_TABLES, ReplyRoute, ReplyRouting};
use crate::dataplane::table_writer::WriteMode;
use crate::vips::kernel::{AddressChange, AddressChangeResult};
use crate::vips::neighbor::AnnounceTarget;
use crate::vips::reannounce::AnnouncedVips;

#[derive(Debug, Default)]
pub(super) struct ReplyRoutingController {
    /// `None` until the first full sync, so that the previous agent's routes stay in place.
    routing: Option<ReplyRouting>,
}

impl ReplyRoutingController {
    pub(super) fn set_routing(&mut self, ctx: &mut Context, routing: ReplyRouting) {
        if self.routing.as_ref() != Some(&routing) {
            self.routing = Some(routing);
            ctx.tables.invalidate(OwnedTable::Replies);
        }
    }

    /// Schedules a rewrite of the routes if a removed VIP may have been its link's last IPv4 address. The kernel
    /// deletes all IPv4 routes on a link when that happens.
    pub(super) fn handle_address_changes(&self, ctx: &mut Context, applied: &[AddressChangeResult]) {
        let has_lost_ipv4 = |route: &ReplyRoute| {
            applied.iter().any(|outcome| match outcome.change {
                AddressChange::Remove { link, ip, .. } => link == route.link && ip.is_ipv4(),
                _ => false,
            })
        };
        if self.routes().any(|route| !route.is_numbered && has_lost_ipv4(route)) {
            ctx.tables.invalidate(OwnedTable::Replies);
        }
    }

    /// Whether this node needs any reply routes or link filter rules.
    pub(super) fn has_routes(&self) -> bool {
        self.routing.iter().any(|routing| !routing.families().is_empty())
    }

    pub(super) fn next_change(&self, mode: WriteMode) -> Option<ReplyRouting> {
        self.routing.as_ref().filter(|_| mode != WriteMode::Update).cloned()
    }

    fn routes(&self) -> impl Iterator<Item = &ReplyRoute> {
        self.routing.iter().flat_map(|routing| &routing.routes)
    }

    /// Returns the routes that are used by at least one VIP that this node announces.
    fn routes_in_use<'a>(&'a self, announced: &'a AnnouncedVips) -> impl Iterator<Item = &'a ReplyRoute> {
        self.routes().filter(|route| first_vip(route, announced).is_some())
    }

    /// Returns the gateways to check. A gateway is skipped if this node has no VIP that uses it, because the node may
    /// then have no source IP for the request.
    pub(super) fn gateways_in_use(&self, announced: &AnnouncedVips) -> BTreeSet<LinkAddress> {
        self.routes_in_use(announced)
            .filter_map(|route| Some((route.link, route.gateway?)))
            .collect()
    }

    /// Returns the IPv4 subnets in which this node announces VIPs but has no IP of its own.
    pub(super) fn unnumbered_subnets(&self, announced: &AnnouncedVips) -> Vec<UnnumberedSubnet> {
        let subnets = self
            .routes()
            .filter(|route| is_unnumbered_ipv4(route))
            .filter_map(|route| {
                Some(UnnumberedSubnet {
                    vip: first_vip(route, announced)?,
                    interface: route.interface.clone(),
                    gateway: route.gateway,
                })
            });
        subnets.collect()
    }

    pub(super) fn problem(&self, ctx: &Context, announced: &AnnouncedVips, proxy: ServiceProxy) -> Option<String> {
        let first = self.routes().next()?;
        if let Some(error) = ctx.tables.error(OwnedTable::Replies) {
            return Some(format!(
                "the kernel refuses routes or rules for return traffic, for example on {}: {error}. Links without \
                 node addresses may be open. Check that the gateways are not addresses of this node, and that IPv6 is \
                 on for interfaces with IPv6 pools",
                first.interface
            ));
        }
        if let Some(subnet) = self.routing.as_ref()?.omitted {
            return Some(format!(
                "replies for {subnet} follow the node's own routes: a node has routes for at most {MAX_TABLES} \
                 subnets of a family. Use fewer subnets with an interface or a gateway"
            ));
        }

        self.routes_in_use(announced).find_map(|route| {
            let ReplyRoute { subnet, interface, .. } = route;
            if proxy == ServiceProxy::Cilium && !(route.is_default_link && route.gateway.is_none()) {
                return Some(format!(
                    "Cilium's kube-proxy replacement routes answers itself, so those for {subnet} follow the node's \
                     own routes, and {interface} is not limited to its Services. Run kube-proxy, or remove interface \
                     and gateway from the ServiceGroup"
                ));
            }
            if is_unnumbered_ipv4(route) && ctx.job_results.links_ignoring_arp.contains(&route.link) {
                return Some(format!(
                    "arp_ignore keeps the kernel from answering ARP on {interface}, so clients do not find the \
                     addresses in {subnet}. Set the sysctl arp_ignore of all and of {interface} to 0 or 1"
                ));
            }
            let is_silent = |gateway: &IpAddr| ctx.job_results.silent_gateways.contains(&(route.link, *gateway));
            let gateway = route.gateway.filter(is_silent)?;
            Some(format!(
                "gateway {gateway} does not answer on {interface}, so clients outside {subnet} get no replies. \
                 Correct gateway in the ServiceGroup, or check the router and the VLAN"
            ))
        })
    }
}

/// Returns the first announced VIP that falls within one of the route's address ranges.
fn first_vip(route: &ReplyRoute, announced: &AnnouncedVips) -> Option<AnnounceTarget> {
    route
        .ranges
        .iter()
        .find_map(|range| Some(*announced.range(range.first()..=range.last()).next()?.1))
}

fn is_unnumbered_ipv4(route: &ReplyRoute) -> bool {
    !route.is_numbered && route.subnet.addr().is_ipv4()
}
