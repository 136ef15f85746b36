//! Finds global IPv6 VIPs whose replies can't leave the LAN. The agents' health checks don't report this if all nodes
//! lack the route, because they only look for nodes that do worse than the others.

use std::net::IpAddr;

use crds::prefix::is_global;

use crate::cluster::subject::Subject;
use crate::finding::codes::PLB230;
use crate::finding::model::{Finding, Scope};
use crate::output::render::join_first;
use crate::view::{AgentView, ClusterView};

pub(crate) fn check_default_routes(view: &ClusterView<'_>) -> Option<Finding> {
    view.active_agents().next()?;
    if !view.active_agents().all(|(_, agent)| lacks_ipv6_route(agent)) {
        return None;
    }

    let needs_route = |ip: &IpAddr| {
        let has_gateway = view.ledger.pool_of(*ip).is_some_and(|(_, pool)| pool.gateway.is_some());
        matches!(ip, IpAddr::V6(ip) if is_global((*ip).into())) && !has_gateway
    };
    let vips: Vec<IpAddr> = view.services_by_address().into_keys().filter(needs_route).collect();
    if vips.is_empty() {
        return None;
    }

    let message = format!(
        "no node has an IPv6 default route, so clients outside the LAN may get no reply from {}. If the route comes \
         from router advertisements, set the sysctl net.ipv6.conf.INTERFACE.accept_ra=2 on the nodes, because forwarding \
         turns accept_ra=1 off",
        join_first(&vips, 2, ", ")
    );
    Some(
        PLB230
            .finding(Subject::AllNodes, message)
            .with_scope(Scope::Addresses(vips)),
    )
}

/// Whether a node has no IPv6 default route. The result is false for a node that has IPv4 addresses and also lacks an
/// IPv4 default route. Such a node probably uses custom routing rules, or its agent reports no routes at all.
fn lacks_ipv6_route(agent: &AgentView<'_>) -> bool {
    let has_ipv4 = agent.numbered_subnets().iter().any(|(_, net)| net.addr().is_ipv4());
    agent.status.is_some_and(|status| {
        status.default_interface_v6.is_none() && (status.default_interface_v4.is_some() || !has_ipv4)
    })
}
