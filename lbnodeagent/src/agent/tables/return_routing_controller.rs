//! Tracks the routes that this node needs for replies from VIPs (return routing), and reports problems with them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::problem::{NodeProblem, ProblemReason};
use dataplane::owned_table::OwnedTable;
use dataplane::return_routing::arp_check::UnnumberedSubnet;
use dataplane::return_routing::{MAX_TABLES, ReturnRoute, ReturnRouting};
use dataplane::table_writer::{TableWriter, WriteMode};
use decisions::placement::node_problem::ServiceProxy;
use decisions::placement::plan::Placement;
use decisions::placement::reconcile_scope::LinkAddress;
use linux::kernel::{AddressChange, AddressChangeResult, KernelSnapshot};
use linux::neighbor::AnnounceTarget;
use linux::reannounce::AnnouncedVips;

use crate::agent::context::Context;
use crate::agent::vips::planner::VipPlanner;

#[derive(Debug, Default)]
pub(crate) struct ReturnRoutingController {
    /// `None` until the first full sync, so that the previous agent's routes stay in place.
    routing: Option<ReturnRouting>,
}

impl ReturnRoutingController {
    pub(crate) fn set_routing(&mut self, tables: &mut TableWriter, routing: ReturnRouting) {
        if self.routing.as_ref() != Some(&routing) {
            self.routing = Some(routing);
            tables.invalidate(OwnedTable::ReturnRouting);
        }
    }

    /// Schedules a rewrite of the routes if a removed VIP may have been its link's last IPv4 address. The kernel
    /// deletes all IPv4 routes on a link when that happens.
    pub(crate) fn handle_address_changes(&self, tables: &mut TableWriter, applied: &[AddressChangeResult]) {
        let has_lost_ipv4 = |route: &ReturnRoute| {
            applied.iter().any(|outcome| match outcome.change {
                AddressChange::Remove { link, ip, .. } => link == route.link && ip.is_ipv4(),
                _ => false,
            })
        };
        if self.routes().any(|route| !route.is_numbered && has_lost_ipv4(route)) {
            tables.invalidate(OwnedTable::ReturnRouting);
        }
    }

    /// Whether this node needs any reply routes or link filter rules.
    pub(crate) fn has_routes(&self) -> bool {
        self.routing.iter().any(|routing| !routing.families().is_empty())
    }

    pub(crate) fn next_change(&self, mode: WriteMode) -> Option<ReturnRouting> {
        self.routing.as_ref().filter(|_| mode != WriteMode::Update).cloned()
    }

    fn routes(&self) -> impl Iterator<Item = &ReturnRoute> {
        self.routing.iter().flat_map(|routing| &routing.routes)
    }

    /// Returns the routes that are used by at least one VIP that this node announces.
    fn routes_in_use<'a>(&'a self, announced: &'a AnnouncedVips) -> impl Iterator<Item = &'a ReturnRoute> {
        self.routes().filter(|route| first_vip(route, announced).is_some())
    }

    /// Returns the gateways to check. A gateway is skipped if this node has no VIP that uses it, because the node may
    /// then have no source IP for the request.
    pub(crate) fn gateways_in_use(&self, announced: &AnnouncedVips) -> BTreeSet<LinkAddress> {
        self.routes_in_use(announced)
            .filter_map(|route| Some((route.link, route.gateway?)))
            .collect()
    }

    /// Returns the IPv4 subnets in which this node announces VIPs but has no IP of its own.
    pub(crate) fn unnumbered_subnets(&self, announced: &AnnouncedVips) -> Vec<UnnumberedSubnet> {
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

    pub(crate) fn problems(
        &self,
        ctx: &Context,
        kernel: &KernelSnapshot,
        vips: &VipPlanner,
        proxy: ServiceProxy,
    ) -> Vec<NodeProblem> {
        let fault = self.describe_fault(ctx, vips.local_vips(), proxy);
        let fault = fault.or_else(|| self.describe_missing_gateway(ctx, kernel, vips));

        let mut problems = ProblemReason::ReplyRouting.with_messages(fault);
        problems.extend(ProblemReason::OpenPorts.with_messages(self.describe_calico_link(kernel)));
        problems
    }

    fn describe_calico_link(&self, kernel: &KernelSnapshot) -> Option<String> {
        let interface = &kernel.link(self.routing.as_ref()?.calico_link()?)?.name;
        Some(format!(
            "{interface} isn't isolated, because Calico uses its autoconfigured address for the IPv6 Pod network. \
             Hosts there can reach Pods, Services and other networks, and this node's ports with a forged source IP. \
             Set Calico's IPv6 autodetection method to kubernetes-internal-ip"
        ))
    }

    fn describe_missing_gateway(&self, ctx: &Context, kernel: &KernelSnapshot, vips: &VipPlanner) -> Option<String> {
        let has_visible_vip = |link: u32| {
            let mut placed = vips.plan().placements.values().filter_map(Placement::announced);
            placed.any(|vip| vip.address.ip.is_ipv4() && vip.kernel_address().link == link)
        };
        let ReturnRoute { subnet, interface, .. } = self.routes_in_use(vips.local_vips()).find(|route| {
            ctx.job_results.link_sysctls.filtering_sources.contains(&route.link)
                && route.needs_gateway_for_rp_filter(kernel, || has_visible_vip(route.link))
        })?;
        Some(format!(
            "rp_filter drops all clients outside {subnet}, because its VIPs are hidden and {interface} has no IPv4 \
             address. Set gateway in the ServiceGroup, or set the sysctl rp_filter of all and of {interface} to 0"
        ))
    }

    fn describe_fault(&self, ctx: &Context, announced: &AnnouncedVips, proxy: ServiceProxy) -> Option<String> {
        let first = self.routes().next()?;
        if let Some(error) = ctx.tables.error(OwnedTable::ReturnRouting) {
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
            let ReturnRoute { subnet, interface, .. } = route;
            if proxy == ServiceProxy::Cilium && !(route.is_default_link && route.gateway.is_none()) {
                return Some(format!(
                    "Cilium's kube-proxy replacement routes answers itself, so those for {subnet} follow the node's \
                     own routes, and {interface} is not limited to its Services. Run kube-proxy, or remove interface \
                     and gateway from the ServiceGroup"
                ));
            }
            if is_unnumbered_ipv4(route) && ctx.job_results.link_sysctls.ignoring_arp.contains(&route.link) {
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
fn first_vip(route: &ReturnRoute, announced: &AnnouncedVips) -> Option<AnnounceTarget> {
    route
        .ranges
        .iter()
        .find_map(|range| Some(*announced.range(range.first()..=range.last()).next()?.1))
}

fn is_unnumbered_ipv4(route: &ReturnRoute) -> bool {
    !route.is_numbered && route.subnet.addr().is_ipv4()
}
