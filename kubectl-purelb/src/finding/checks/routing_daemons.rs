//! Finds routed `Local` VIPs that the wrong nodes advertise. Either no node with a Pod advertises the VIP, or a node
//! without a Pod does.

use std::net::IpAddr;

use crds::ServiceKey;
use crds::lbnodeagent::DUMMY_INTERFACE;
use decisions::placement::plan::VipPolicy;

use super::aggregation::aggregated_route;
use crate::finding::codes::{PLB450, PLB451};
use crate::finding::model::Finding;
use crate::output::render::join_first;
use crate::view::{AgentView, AnnouncementState, AssignedVip, ClusterView};

const MAX_LISTED_NODES: usize = 4;

pub(crate) fn check_pod_nodes(view: &ClusterView<'_>, key: &ServiceKey, vip: &AssignedVip) -> Option<Finding> {
    let ip = vip.ip;
    let service = view.announced_service(key)?;
    let is_advertised = matches!(vip.announcement, AnnouncementState::Routed { .. });
    if !is_advertised || !service.is_traffic_local {
        return None;
    }
    check_missing_daemon(view, key, ip).or_else(|| check_stopped_agents(view, key, ip))
}

fn check_stopped_agents(view: &ClusterView<'_>, key: &ServiceKey, ip: IpAddr) -> Option<Finding> {
    let service = view.announced_service(key)?;
    let stopped = view.stopped_next_hops(ip).map(|(name, _)| name);
    let nodes = join_first(stopped.filter(|name| !service.has_pod_on(name)), MAX_LISTED_NODES, ", ");
    if nodes.is_empty() {
        return None;
    }

    let reported = view.stopped_next_hops(ip).filter_map(|(_, agent)| agent.status);
    let mut interfaces = reported.flat_map(|status| &status.dummy_interfaces);
    let interface = interfaces.next().map_or(DUMMY_INTERFACE, String::as_str);
    let message = format!(
        "the stopped agent on {nodes} may have left {ip} advertised there, without a Pod, so some connections fail. \
         Start the agent, or run ip address flush dev {interface} on the node"
    );
    Some(PLB451.finding(key, message))
}

fn check_missing_daemon(view: &ClusterView<'_>, key: &ServiceKey, ip: IpAddr) -> Option<Finding> {
    let service = view.announced_service(key)?;
    if has_holder_with_daemon(view, ip) {
        return None;
    }

    // Report this only if at least one of the group's nodes uses BGP. Otherwise, traffic may reach the nodes through
    // static routes or through a routing daemon that the agents can't query.
    let policy = VipPolicy::of(view.api_cache.groups(), view.api_cache.managed_services(), ip);
    let group = policy.group_name().or(service.groups.first().map(AsRef::as_ref))?;
    let relies_on_bgp = view
        .reporting_agents()
        .any(|(name, agent)| uses_bgp(view, agent) && policy.selects(name));
    let nodes = join_first(view.agents_routing(ip).map(|(name, _)| name), MAX_LISTED_NODES, ", ");
    if !relies_on_bgp || nodes.is_empty() || is_in_advertised_prefix(view, group, ip) {
        return None;
    }

    let message = format!(
        "no node advertises {ip}: the Service has externalTrafficPolicy: Local, and its Pods are only on {nodes}, \
         where no routing daemon runs. Unless a static route leads there, run the daemon (bird.tolerations or \
         frr.tolerations and nodeSelector in the chart, or the node label purelb.io/bgp=true with install.yaml), or \
         move a Pod to a node that has one"
    );
    Some(PLB450.finding(key, message))
}

fn has_holder_with_daemon(view: &ClusterView<'_>, ip: IpAddr) -> bool {
    view.next_hops(ip).any(|(_, agent)| agent.routing_daemon().is_some())
}

/// Whether a node uses BGP. If its sessions are unknown, it is enough that some LBNodeAgent configures BGP.
fn uses_bgp(view: &ClusterView<'_>, agent: &AgentView<'_>) -> bool {
    let has_bgp_config = view.cluster.agent_configs.iter().any(|it| it.spec.bgp.is_some());
    let has_sessions = agent.routing_daemon().is_some_and(|daemon| !daemon.sessions.is_empty());
    has_sessions || has_bgp_config && agent.has_unqueried_daemon()
}

/// Whether another VIP's aggregated route covers this one. PLB437 and PLB438 report that case.
fn is_in_advertised_prefix(view: &ClusterView<'_>, group: &str, ip: IpAddr) -> bool {
    let group = view.ledger.group(group);
    let Some(route) = group.and_then(|group| aggregated_route(view, group, ip)) else {
        return false;
    };
    view.api_cache
        .managed_services()
        .vips_from(route.network())
        .take_while(|other| route.contains(other))
        .any(|other| has_holder_with_daemon(view, other))
}
