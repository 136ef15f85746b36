//! Findings about `externalTrafficPolicy: Local` Services whose address is advertised as part of a wider prefix.

use std::net::IpAddr;

use crds::service::is_traffic_local;
use crds::servicegroup::Group;
use crds::{Announce, Family, ServiceKey};
use decisions::allocation::decide::decide_addresses;
use ipnet::IpNet;

use crate::finding::codes::{FindingCode, PLB437, PLB438};
use crate::output::render::describe_dsr;
use crate::view::{ClusterView, ServiceView};

/// Reports a `Local` Service that is losing connections, or could lose them, because an aggregated route brings its
/// traffic to nodes without a Pod. Addresses that the Service has yet to get are checked too.
pub(crate) fn check_aggregation(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    managed: &ServiceView<'_>,
) -> Option<(FindingCode, String)> {
    if let Some((ip, message)) = managed.misrouted.first() {
        return Some((PLB437, format!("{ip}: {message}")));
    }
    if !is_traffic_local(managed.service) || !view.cluster.has_agents() {
        return None;
    }

    let mut addresses: Vec<(IpAddr, Option<&str>)> =
        managed.vips.iter().map(|vip| (vip.ip, vip.group.as_deref())).collect();
    let grant = decide_addresses(&view.ledger, managed.request()?, view.ledger.addresses_of(key));
    addresses.extend(grant.iter().flat_map(|grant| &grant.addresses).map(|ip| (*ip, None)));
    let (name, group, route) = addresses.into_iter().find_map(|(ip, recorded)| {
        let name = view.ledger.group_of(ip).or(recorded)?;
        let group = view.ledger.group(name)?;
        Some((name, group, aggregated_route(view, group, ip)?))
    })?;

    let (code, effect) = match dsr_obstacle(view, managed, group) {
        Some(cause) if !has_pods_on_all_nodes(view, key) => (PLB437, format!("They are lost there, because {cause}")),
        _ => (
            PLB438,
            "They are lost there unless the node forwards them with DSR".to_owned(),
        ),
    };
    let message = format!(
        "it has externalTrafficPolicy: Local, and routers learn {route}. With a second Service in that prefix, \
         connections also reach nodes without its Pods. {effect}. Set aggregation: /{} in ServiceGroup {name}",
        route.max_prefix_len()
    );
    Some((code, message))
}

/// Returns the aggregated route that routers learn for an address, or `None` for a local address or a host route.
pub(crate) fn aggregated_route(view: &ClusterView<'_>, group: &Group, ip: IpAddr) -> Option<IpNet> {
    let family = Family::of(ip);
    let pool = group.pools().iter().find(|pool| pool.range.contains(ip));
    let length = pool.map_or_else(|| group.routed_prefix(family), crds::Pool::routed_prefix);
    if length == family.bits() {
        return None;
    }

    let is_routed = match group.announce {
        Announce::Local => false,
        // With `auto`, the nodes' subnets decide whether the address is routed. They are unknown if no agent is
        // running.
        Announce::Auto if view.active_agents().next().is_none() => false,
        Announce::Auto | Announce::Remote => !view.active_agents().any(|(_, agent)| view.has_subnet_for(agent, ip)),
    };
    IpNet::new(ip, length).ok().filter(|_| is_routed).map(|net| net.trunc())
}

/// Returns the reason, if known, why a node without one of the Service's Pods can't forward its connections to a node
/// that has one.
fn dsr_obstacle(view: &ClusterView<'_>, managed: &ServiceView<'_>, group: &Group) -> Option<String> {
    let has_sctp = managed
        .service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .any(|port| port.protocol.as_deref() == Some("SCTP"));
    if !group.returns_directly {
        return Some("the group has directServerReturn: false".to_owned());
    }
    if has_sctp {
        return Some("DSR does not support SCTP".to_owned());
    }
    if view.cluster.network_plugins.cilium_mode.is_some() {
        return Some("DSR does not work with Cilium's kube-proxy replacement".to_owned());
    }

    let status = view
        .active_agents()
        .filter_map(|(_, agent)| agent.forwarding())
        .find(|status| status.moves_break_connections())?;
    Some(describe_dsr(status))
}

fn has_pods_on_all_nodes(view: &ClusterView<'_>, key: &ServiceKey) -> bool {
    view.announced_service(key).is_some_and(|service| {
        let has_pod = |name: &str| service.endpoint_nodes.iter().any(|node| node == name);
        service.are_endpoints_nodeless || view.active_agents().all(|(name, _)| has_pod(name))
    })
}
