//! Decides whether a VIP leaves a node without an agent before the wait for a new agent has ended.

use super::{CandidateNode, ManagedService, Placement, PlanInput, SharedVip, connections_can_follow, fits_dsr_table};

/// Whether the departed node `name` loses a VIP that it would otherwise keep. `is_held` says whether this node has the
/// VIP, and `successor` finds the node that would get it.
pub(super) fn loses_vip<'a>(
    input: &PlanInput<'_>,
    shared: &SharedVip<'_>,
    (name, node): (&str, &CandidateNode),
    is_held: bool,
    successor: impl FnOnce() -> Option<&'a str>,
) -> bool {
    if !node.has_exited {
        return false;
    }
    if node.holds_as_anycast(shared.ip) {
        return true;
    }

    // The node doesn't answer for a VIP that has moved, even if the Service still names it as the owner.
    let previous = input.previous_placements.get(&shared.ip);
    let has_moved = is_held || matches!(previous, Some(Placement::OtherNode(owner)) if owner != name);
    node.yields_vips && (has_moved || successor().is_some_and(|successor| is_harmless(input, shared, name, successor)))
}

/// Whether all connections survive the move, and the successor can serve new ones.
fn is_harmless(input: &PlanInput<'_>, shared: &SharedVip<'_>, owner: &str, successor: &str) -> bool {
    let has_dsr = |service| {
        fits_dsr_table(&shared.services) && shared.forwarding.is_reliable(shared.policy.dsr_mode(service), service)
    };
    // If the owner has a `Local` Service's only Pods, a move would just add a hop.
    let is_served = |service: &ManagedService, has_dsr: bool| {
        !service.is_traffic_local
            || service.endpoint_nodes.is_empty()
            || service.has_endpoint_on(successor)
            || (has_dsr && service.endpoint_nodes.iter().any(|node| node != owner))
    };

    // The owner only yields to an announcement.
    input.config.announcements.is_some()
        && shared.forwarding.can_query_peers()
        && shared
            .services
            .iter()
            .all(|&service| connections_can_follow(service) && is_served(service, has_dsr(service)))
}
