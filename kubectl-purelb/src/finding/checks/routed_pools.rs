//! Findings about routed pools that share their addresses with another network.

use std::collections::{BTreeMap, BTreeSet};

use crds::pool::{Aggregation, ip_to_u128};
use crds::servicegroup::Group;
use crds::{Announce, Pool};
use decisions::placement::config::NodeConfig;
use ipnet::IpNet;

use super::distributions::internal_ips;
use crate::cluster::subject::Subject;
use crate::finding::codes::{PLB116, PLB314, PLB315};
use crate::finding::model::Finding;
use crate::output::render::join_first;
use crate::view::{AgentView, ClusterView};

const MAX_LISTED: usize = 4;

pub(crate) fn check_routed_pools(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, group) in view.valid_groups().filter(|(_, it)| it.announce != Announce::Local) {
        let subject = Subject::group(&view.cluster.namespace, name);
        for pool in group.pools() {
            findings.extend(check_unfilled_subnet(view, group, pool, &subject));
            findings.extend(check_covering_nodes(view, group, pool, &subject));
        }
    }
    findings
}

/// Finds routed pools whose routes change in a migration from PureLB. Without `aggregation`, PureLB advertises a
/// pool's whole subnet, but Bellwether advertises a host route for each VIP.
pub(crate) fn check_narrowed_routes(view: &ClusterView<'_>) -> Vec<Finding> {
    if !view.is_new_installation() {
        return Vec::new();
    }

    let node_ips: Vec<_> = view.cluster.nodes.iter().flat_map(internal_ips).collect();
    let groups = view.valid_groups().filter(|(_, it)| it.announce != Announce::Local);
    let findings = groups.filter_map(|(name, group)| {
        let is_narrowed = |pool: &&Pool| {
            let has_wide_subnet = !pool.is_subnet_detected && pool.subnet.prefix_len() < pool.subnet.max_prefix_len();
            let has_nodes = group.announce != Announce::Remote && node_ips.iter().any(|ip| pool.subnet.contains(ip));
            pool.aggregation == Aggregation::Host && has_wide_subnet && !has_nodes && !view.is_pool_on_link(pool)
        };
        let subnets = group.pools().iter().filter(is_narrowed).map(|pool| pool.subnet.trunc());
        let subnets: BTreeSet<IpNet> = subnets.collect();
        let message = format!(
            "it has no aggregation, so the nodes will advertise one route per VIP instead of {}. If you have racks, \
             route filters, your own routing daemon, a kube-proxy replacement or sendFlowsOn: false, set \
             aggregation: default first",
            join_first(subnets.iter().map(ToString::to_string), MAX_LISTED, ", ")
        );
        (!subnets.is_empty()).then(|| PLB116.finding(Subject::group(&view.cluster.namespace, name), message))
    });
    findings.collect()
}

/// Finds a pool whose `aggregation: default` gives the nodes a connected route to addresses outside all pools.
fn check_unfilled_subnet(view: &ClusterView<'_>, group: &Group, pool: &Pool, subject: &Subject) -> Option<Finding> {
    let subnet = pool.subnet.trunc();
    let has_agents = view.active_agents().next().is_some();
    let is_routed = (has_agents || group.announce == Announce::Remote) && !view.is_pool_on_link(pool);
    if !is_routed || pool.aggregation != Aggregation::Subnet || pool.is_subnet_detected {
        return None;
    }
    let lacks_route = has_agents && view.active_agents().all(|(_, agent)| omits_prefix_route(agent));
    if lacks_route || pools_fill_subnet(view, pool) {
        return None;
    }

    let message = format!(
        "its pool fills only part of {subnet} and has aggregation: default, so the nodes attract the traffic for the \
         rest of that subnet too. If other hosts use it, remove aggregation"
    );
    Some(PLB314.finding(subject, message))
}

fn omits_prefix_route(agent: &AgentView<'_>) -> bool {
    let config = agent
        .config
        .and_then(|config| NodeConfig::from_spec(config.spec.local.as_ref()?).ok());
    config.is_some_and(|config| config.routed_addresses.no_prefix_route == Some(true))
}

/// Whether the pools of all groups together cover a pool's subnet, apart from its first and last address.
fn pools_fill_subnet(view: &ClusterView<'_>, pool: &Pool) -> bool {
    let ranges: BTreeMap<u128, u128> = view
        .ledger
        .pools(pool.range.family())
        .map(|(_, other)| (ip_to_u128(other.range.first()), ip_to_u128(other.range.last())))
        .collect();

    let mut first_gap = ip_to_u128(pool.subnet.network()).saturating_add(1);
    for (first, last) in ranges {
        if (first..=last).contains(&first_gap) {
            first_gap = last.saturating_add(1);
        }
    }
    first_gap >= ip_to_u128(pool.subnet.broadcast())
}

/// Finds a `remote` pool that overlaps a subnet of only some nodes. The VIPs in that subnet are then announced on layer
/// 2 by those nodes, and no node advertises a route for them.
fn check_covering_nodes(view: &ClusterView<'_>, group: &Group, pool: &Pool, subject: &Subject) -> Option<Finding> {
    let covers_pool = |agent: &AgentView<'_>, subnet: &(&str, IpNet)| {
        let net = subnet.1.trunc();
        let first_shared = pool.range.first().max(net.network());
        pool.range.overlaps(&net.into()) && view.subnets_for(agent, first_shared).contains(subnet)
    };
    let covering: Vec<_> = view
        .active_agents()
        .filter_map(|(name, agent)| Some((name, agent.subnets().into_iter().find(|it| covers_pool(agent, it))?)))
        .collect();
    if covering.is_empty() || covering.len() == view.active_agents().count() {
        return None;
    }

    // The overlap may be intended, for example to use layer 2 in one rack. So report it only if there are at least two
    // signs of a mistake: a routing daemon is running, the node subnet differs from the pool's, or fewer than half of
    // the nodes have the subnet.
    let is_remote = group.announce == Announce::Remote;
    let has_daemon = view.active_agents().any(|(_, agent)| agent.routing_daemon().is_some());
    let is_other_subnet = covering.iter().all(|(_, (_, net))| net.trunc() != pool.subnet.trunc());
    let are_few = 2 * covering.len() < view.active_agents().count();
    let signs = u8::from(has_daemon) + u8::from(is_other_subnet) + u8::from(are_few);
    if !is_remote || signs < 2 {
        return None;
    }

    let nodes = covering
        .iter()
        .map(|(name, (interface, net))| format!("{name} ({net} on {interface})"));
    let message = format!(
        "its pool {} overlaps the subnet of {}. The VIPs in that subnet are announced on layer 2, and no node \
         advertises them to routers. Correct the netmask, or make the group local if you want layer 2",
        pool.text,
        join_first(nodes, MAX_LISTED, ", ")
    );
    Some(PLB315.finding(subject, message))
}
