//! Decides whether a VIP leaves a node without an agent before the wait for a new agent has ended.

use std::net::IpAddr;

use super::{
    CandidateNode, DepartureAge, ManagedService, MemberState, Placement, PlanInput, SharedVip, connections_can_follow,
    fits_dsr_table,
};

/// Whether the departed node `name` loses a VIP that it would otherwise keep. `is_held` says whether this node has the
/// VIP, and `successor` finds the node that would get it.
pub(super) fn loses_vip<'a>(
    input: &PlanInput<'_>,
    shared: &SharedVip<'_>,
    (name, node): (&str, &CandidateNode),
    is_held: bool,
    successor: impl FnOnce() -> Option<(&'a str, &'a CandidateNode)>,
) -> bool {
    let can_move = |(successor, it): (&str, &CandidateNode)| {
        // The owner yields only to announcements, and only to peers that yield too.
        let will_yield = input.config.announcements.is_some() && it.yields_vips;
        // After a recent release, the owner may not have the VIP at all.
        will_yield && (input.recent_releases.contains(shared.ip, name) || can_move_safely(shared, name, successor))
    };
    has_stopped_answering(input, shared.ip, (name, node))
        || (node.has_exited && node.yields_vips && (is_held || successor().is_some_and(can_move)))
}

/// Whether a departed node no longer answers for a VIP, even if it has the address and the Service names it as the owner.
pub(super) fn has_stopped_answering(input: &PlanInput<'_>, vip: IpAddr, (name, node): (&str, &CandidateNode)) -> bool {
    // A new agent restores an anycast VIP only when it joins the elections, for which it needs the API server.
    let is_slow_to_start = node.is_restarting && node.state != MemberState::Departed(DepartureAge::JustNow);
    if node.holds_as_anycast(vip) {
        return node.has_exited || is_slow_to_start;
    }

    node.has_exited
        && node.yields_vips
        && match input.previous_placements.get(&vip) {
            Some(Placement::Local(_)) => true,
            Some(Placement::OtherNode(owner)) => owner != name,
            _ => false,
        }
}

/// Whether all connections survive the move, and the successor can serve new ones.
fn can_move_safely(shared: &SharedVip<'_>, owner: &str, successor: &str) -> bool {
    let has_dsr = |service| {
        fits_dsr_table(&shared.services) && shared.forwarding.is_reliable(shared.policy.dsr_mode(service), service)
    };
    // If the owner has a `Local` Service's only Pods, a move would just add a hop.
    let is_served = |service: &ManagedService, has_dsr: bool| {
        !service.is_traffic_local
            || service.has_endpoint_on(successor)
            || (has_dsr && *service.endpoint_nodes != [owner])
    };

    shared.forwarding.can_query_peers()
        && shared
            .services
            .iter()
            .all(|&service| connections_can_follow(service) && is_served(service, has_dsr(service)))
}
