//! The order of the nodes that may announce a local VIP.

use smol_str::SmolStr;

use super::{
    CandidateNode, ManagedService, PlanInput, SharedVip, fits_forwarding_table, group_ranking, recorded_selector,
};
use crate::placement::election;

/// The healthy ones of [`ranked_candidates`], and then the others by their penalty. These are ranked only if needed.
pub(super) fn rank_by_health<'a>(
    input: &'a PlanInput<'_>,
    shared: &SharedVip<'_>,
) -> impl Iterator<Item = (&'a str, &'a CandidateNode)> {
    let healthy = ranked_candidates(input, shared).filter(|(_, node)| node.penalty(shared.ip) == 0);
    let demoted = std::iter::once_with(|| {
        let mut nodes: Vec<_> = ranked_candidates(input, shared).collect();
        nodes.retain(|(_, node)| node.penalty(shared.ip) > 0);
        nodes.sort_by_key(|(_, node)| node.penalty(shared.ip));
        nodes
    });
    healthy.chain(demoted.flatten())
}

/// The nodes that may announce a VIP, in their order. If the traffic policy is Local and nodes do not forward its
/// packets, only nodes with an endpoint are eligible, as long as there is one: others would drop the traffic. The order
/// is by the Service's labels, then by the group's preferences, then by the hash.
fn ranked_candidates<'a>(
    input: &'a PlanInput<'_>,
    shared: &SharedVip<'_>,
) -> Box<dyn Iterator<Item = (&'a str, &'a CandidateNode)> + 'a> {
    let vip = shared.ip;
    // An affinity is ignored if the address is shared.
    let is_unshared = shared.services.len() == 1;
    let fits_table = fits_forwarding_table(&shared.services);
    let wants_endpoint_node = |service: &ManagedService| {
        let needs_endpoints =
            service.is_traffic_local && !(fits_table && shared.forwarding.is_reliable(input.groups, service));
        needs_endpoints || (service.prefers_endpoint_nodes && is_unshared)
    };

    // As with `uses_selectors`, all agents must elect among the same nodes.
    let recorded = recorded_selector(input, shared);
    let recorded = recorded.filter(|_| input.active_peers().all(|peer| !peer.ignores_recorded_selectors));
    let is_eligible = move |(name, candidate): &(&str, &CandidateNode)| {
        input.can_announce_locally(name, candidate, vip)
            && recorded.is_none_or(|selector| input.groups.selects(selector, name))
    };

    let ranking = shared.uses_selectors.then(|| group_ranking(input, shared)).flatten();
    let tier = move |name: &str| ranking.map_or(Some(0), |ranking| ranking.tier_of(name));
    let labels = shared.preferred_labels().to_vec();

    if shared.services.iter().any(|service| wants_endpoint_node(service)) {
        let nodes = input.candidates.iter().map(|(name, node)| (name.as_str(), node));
        let mut served: Vec<_> = nodes.filter(is_eligible).collect();
        served.retain(|(name, _)| tier(name).is_some());
        shared.retain_endpoint_nodes(&mut served, |(name, _)| name, wants_endpoint_node);
        election::sort_by_rank(&mut served, |(name, _)| name, vip);
        // The order by the hash stays among equals.
        served.sort_by_key(|(name, _)| (!is_preferred(input, name, &labels), tier(name)));
        return Box::new(served.into_iter());
    }

    let with_candidate = |name| Some((name, input.candidates.get(name)?));
    let nodes: Box<dyn Iterator<Item = &str>> = match ranking {
        Some(ranking) => Box::new(ranking.ranked_nodes(vip)),
        None => Box::new(input.election.ranked_nodes(vip)),
    };

    if labels.is_empty() {
        return Box::new(nodes.filter_map(with_candidate).filter(is_eligible));
    }

    let mut preferred: Vec<&str> = input.groups.nodes_with_labels(&labels).collect();
    preferred.retain(|name| tier(name).is_some());
    election::sort_by_rank(&mut preferred, |name| name, vip);
    preferred.sort_by_key(|name| tier(name));
    let others = nodes.filter(move |name| !is_preferred(input, name, &labels));
    let nodes = preferred.into_iter().chain(others);
    Box::new(nodes.filter_map(with_candidate).filter(is_eligible))
}

/// The part of a node's rank that doesn't come from the hash: health, then the Service's labels, then the group's
/// preferences. Lower is better.
pub(super) fn explicit_rank(
    input: &PlanInput<'_>,
    shared: &SharedVip<'_>,
    name: &str,
    node: &CandidateNode,
) -> (u32, bool, Option<usize>) {
    let tier = group_ranking(input, shared).and_then(|ranking| ranking.tier_of(name));
    (
        node.penalty(shared.ip),
        !is_preferred(input, name, shared.preferred_labels()),
        tier,
    )
}

/// Whether a node has the labels that a Service prefers. False if it prefers none.
fn is_preferred(input: &PlanInput<'_>, node: &str, labels: &[(SmolStr, SmolStr)]) -> bool {
    !labels.is_empty() && input.groups.has_labels(node, labels)
}
