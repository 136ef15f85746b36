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
    // The owner yields only to peers that yield too.
    let can_move =
        |(successor, it): (&str, &CandidateNode)| it.yields_vips && can_move_safely(input, shared, name, successor);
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

/// Whether a node's agent has exited without owning a VIP, and any other node could serve the VIP. Peers hand a VIP to
/// such a node if its Pod starts before they have noticed the crash.
pub(super) fn has_exited_without_vip(
    input: &PlanInput<'_>,
    shared: &SharedVip<'_>,
    (name, node): (&str, &CandidateNode),
) -> bool {
    let is_served_anywhere = |&service: &&ManagedService| {
        let is_forwarded = || shared.forwarding.forwards(shared.policy.dsr_mode(service), service);
        connections_can_follow(service) && (!service.is_traffic_local || is_forwarded())
    };
    // The record can lag, so a move must be harmless in case the node has the VIP after all.
    node.has_exited
        && node.yields_vips
        && input.config.announcements.is_some()
        && shared.recorded_owner() != Some(name)
        && !input.holders.holders_of(input.local_node, shared.ip).contains(&name)
        && shared.forwarding.can_query_peers()
        && fits_dsr_table(&shared.services)
        && shared.services.iter().all(is_served_anywhere)
}

/// Whether all connections survive the move, and the successor can serve new ones.
fn can_move_safely(input: &PlanInput<'_>, shared: &SharedVip<'_>, owner: &str, successor: &str) -> bool {
    let has_dsr = |service| {
        fits_dsr_table(&shared.services) && shared.forwarding.is_reliable(shared.policy.dsr_mode(service), service)
    };
    // If the owner has a `Local` Service's only Pods, a move would just add a hop.
    let is_served = |service: &ManagedService, has_dsr: bool| {
        !service.is_traffic_local
            || service.has_endpoint_on(successor)
            || (has_dsr && *service.endpoint_nodes != [owner])
    };

    // The owner only yields to an announcement.
    input.config.announcements.is_some()
        && shared.forwarding.can_query_peers()
        && shared
            .services
            .iter()
            .all(|&service| connections_can_follow(service) && is_served(service, has_dsr(service)))
}
