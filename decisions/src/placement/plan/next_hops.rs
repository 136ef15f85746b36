//! Determines whether connections to a routed VIP survive an ECMP rehash, in which routers redistribute the connections
//! among the VIP's next hops.

use std::collections::BTreeSet;

use crds::Family;
use ipnet::IpNet;

use super::{CandidateNode, DepartureAge, MemberState, Placement, PlanInput, VipPlan, routing_nodes};

/// Given the nodes that hold a VIP, returns those that routers may use as next hops: the nodes with a routing daemon.
/// If no node has a daemon, all nodes are returned, because static routes or another program may direct traffic to any
/// of them.
///
/// A daemon counts even without a BGP session, because routers keep its routes during a graceful restart.
pub fn select_next_hops(mut holders: Vec<&CandidateNode>) -> Vec<&CandidateNode> {
    if holders.iter().any(|node| !node.has_no_daemon) {
        holders.retain(|node| !node.has_no_daemon);
    }
    holders
}

/// Whether `nodes` includes two nodes that have no subnet of `family` in common. This matters because a node can only
/// send flow queries to peers in its own subnets.
pub fn spans_subnets(nodes: &[&CandidateNode], family: Family) -> bool {
    let subnets_of = |node: &&CandidateNode| -> BTreeSet<IpNet> {
        let in_family = node.addresses.iter().filter(|net| Family::of(net.addr()) == family);
        in_family.map(IpNet::trunc).collect()
    };

    // Deduplicate before comparing pairs, because most nodes have the same subnets.
    let distinct: BTreeSet<_> = nodes.iter().map(subnets_of).collect();
    nodes.len() > 1
        && distinct
            .iter()
            .any(|one| distinct.iter().any(|other| one.is_disjoint(other)))
}

/// Whether this node routes a VIP that has next hops in different subnets. Connections to that VIP can break when
/// routers redistribute them among the next hops.
pub fn rehash_breaks_connections(input: &PlanInput<'_>, plan: &VipPlan) -> bool {
    // Skip nodes that report no subnets, because they are usually still starting or have lost their link.
    let may_route = |node: &CandidateNode| {
        !node.is_withdrawn
            && node.state != MemberState::Departed(DepartureAge::LongAgo)
            && (node.has_subnets() || node.advertises_all)
    };
    let nodes = input
        .candidates
        .iter()
        .filter(|(name, node)| *name == input.local_node || may_route(node));

    let all_nodes: Vec<_> = nodes.clone().map(|(_, node)| node).collect();
    let mut split_families = vec![Family::V4, Family::V6];
    split_families.retain(|family| spans_subnets(&all_nodes, *family));

    let routed = plan
        .placements
        .iter()
        .filter_map(|(ip, placement)| matches!(placement, Placement::Routed(_)).then_some(*ip));
    routed.filter(|ip| split_families.contains(&Family::of(*ip))).any(|ip| {
        let is_routed_by = routing_nodes(input.services, input.groups, ip);
        let holders = nodes
            .clone()
            .filter_map(|(name, node)| is_routed_by(name).then_some(node));
        spans_subnets(&select_next_hops(holders.collect()), Family::of(ip))
    })
}
