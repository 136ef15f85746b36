//! Ranks the nodes that may announce a local VIP.

use std::net::IpAddr;

use smol_str::SmolStr;

use super::early_takeover::{has_exited_without_vip, has_stopped_answering};
use super::pod_preference::PodPreference;
use super::{CandidateNode, ManagedService, PlanInput, SharedVip, fits_dsr_table};
use crate::placement::election;
use crate::placement::peer_state::{PeerState, has_peer_state};

/// Ranks the nodes that may announce a Service's local VIP, as the agents do. With `preempt: false`, the VIP's holder
/// wins regardless of its rank.
pub fn rank_for_vip<'a>(input: &'a PlanInput<'_>, ip: IpAddr) -> Vec<&'a str> {
    let vip = SharedVip::new(input.groups, input.services, ip, input.forwarding().for_vip(ip));
    rank_by_health(input, &vip).map(|(name, _)| name).collect()
}

/// Ranks the nodes for an address of `group`, as if a Service without Pods or preferences had it.
pub fn rank_for_free_address<'a>(input: &'a PlanInput<'_>, ip: IpAddr, group: Option<&str>) -> Vec<&'a str> {
    let service = ManagedService {
        groups: group.into_iter().map(SmolStr::from).collect(),
        ..ManagedService::default()
    };
    let vip = SharedVip::unassigned(input.groups, &service, ip, input.forwarding().for_vip(ip));
    rank_by_health(input, &vip).map(|(name, _)| name).collect()
}

/// Iterates over the healthy nodes in the order of [`ranked_candidates`], and then over the demoted nodes, healthiest
/// first. The demoted nodes are only sorted if the iteration reaches them.
pub(super) fn rank_by_health<'a: 's, 's>(
    input: &'a PlanInput<'_>,
    shared: &'s SharedVip<'_>,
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

/// Ranks the nodes that may announce a VIP, ignoring health. They are ordered by the Service's preferred labels, then
/// the group's preferences, then the [`PodPreference`], then the hash.
///
/// If the traffic policy is `Local` and DSR can't be relied on, only nodes with an endpoint are eligible, because
/// others would drop the traffic. If no node has an endpoint, all stay eligible.
fn ranked_candidates<'a: 's, 's>(
    input: &'a PlanInput<'_>,
    shared: &'s SharedVip<'_>,
) -> Box<dyn Iterator<Item = (&'a str, &'a CandidateNode)> + 's> {
    let vip = shared.ip;
    // A Service's node affinity is ignored if it shares the VIP.
    let is_unshared = shared.services.len() == 1;
    let fits_table = fits_dsr_table(&shared.services);
    let wants_endpoint_node = |service: &ManagedService| {
        let needs_endpoints = service.is_traffic_local
            && !(fits_table && shared.forwarding.is_reliable(shared.policy.dsr_mode(service), service));
        needs_endpoints || (service.prefers_endpoint_nodes && is_unshared)
    };

    let is_eligible = move |(name, candidate): &(&str, &CandidateNode)| {
        input.can_announce_locally(name, candidate, shared) && shared.policy.matches_recorded_selector(name)
    };

    let ranking = shared.policy.ranking();
    let tier = move |name: &str| shared.policy.tier_of(name);
    let labels = shared.preferred_labels();
    let pods = PodPreference::for_vip(input, shared);
    let mut favored = pods.nodes();

    let rank = move |name: &str| (!is_preferred(input, name, labels), tier(name), pods.count_missing(name));
    let is_selected = move |node: &(&str, &CandidateNode)| is_eligible(node) && tier(node.0).is_some();
    let sort = |nodes: &mut [(&str, &CandidateNode)]| {
        election::sort_by_rank(nodes, |(name, _)| name, vip);
        // This sort is stable, so nodes of equal rank stay in hash order.
        nodes.sort_by_cached_key(|(name, _)| rank(name));
    };

    if shared.services.iter().any(|service| wants_endpoint_node(service)) {
        let nodes = input.candidates.iter().map(|(name, node)| (name.as_str(), node));
        let mut served: Vec<_> = nodes.filter(is_selected).collect();
        // If a node that doesn't answer for the VIP has the only Pods, another node must announce it.
        served.retain(|(name, node)| {
            let has_agent = || !node.is_restarting && has_peer_state(input.peer_states, name, PeerState::Agent);
            let lacks_vip =
                has_stopped_answering(input, vip, (name, node)) || has_exited_without_vip(input, shared, (name, node));
            !lacks_vip || has_agent()
        });
        shared.retain_endpoint_nodes(&mut served, |(name, _)| name, wants_endpoint_node);
        sort(&mut served);
        return Box::new(served.into_iter());
    }

    let with_candidate = |name: &str| {
        input
            .candidates
            .get_key_value(name)
            .map(|(name, node)| (name.as_str(), node))
    };
    let cached_order: Box<dyn Iterator<Item = &str>> = match ranking {
        Some(ranking) => Box::new(ranking.ranked_nodes(vip)),
        None => Box::new(input.election.ranked_nodes(vip)),
    };
    let nodes = cached_order.filter_map(with_candidate).filter(is_eligible);

    // Only nodes with the preferred labels or with Pods need to be hashed and sorted. All others keep their cached
    // order.
    if !labels.is_empty() {
        favored.extend(input.groups.nodes_with_labels(labels));
    }
    if favored.is_empty() {
        return Box::new(nodes);
    }
    let mut sorted: Vec<_> = favored
        .iter()
        .copied()
        .filter_map(with_candidate)
        .filter(is_selected)
        .collect();
    sort(&mut sorted);

    let others = nodes.filter(move |(name, _)| !favored.contains(name));
    if ranking.is_none() {
        return Box::new(sorted.into_iter().chain(others));
    }
    Box::new(merge_by_key(sorted.into_iter(), others, move |(name, _)| rank(name)))
}

/// Merges two sequences that are already sorted by `key`. On a tie, the item from `left` comes first.
fn merge_by_key<T, K: Ord>(
    left: impl Iterator<Item = T>,
    right: impl Iterator<Item = T>,
    key: impl Fn(&T) -> K,
) -> impl Iterator<Item = T> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    std::iter::from_fn(move || {
        left.next_if(|first| right.peek().is_none_or(|other| key(first) <= key(other)))
            .or_else(|| right.next())
    })
}

/// A node's rank without the Pod preference and the hash. The tuple compares health, then the Service's preferred
/// labels, then the group's preferences. Lower is better.
pub(super) fn explicit_rank(
    input: &PlanInput<'_>,
    shared: &SharedVip<'_>,
    name: &str,
    node: &CandidateNode,
) -> (u32, bool, Option<usize>) {
    let tier = shared.policy.tier_of(name);
    (
        node.penalty(shared.ip),
        !is_preferred(input, name, shared.preferred_labels()),
        tier,
    )
}

/// Whether a node has all the labels that a Service prefers. False if the Service has no preference.
fn is_preferred(input: &PlanInput<'_>, node: &str, labels: &[(SmolStr, SmolStr)]) -> bool {
    !labels.is_empty() && input.groups.has_labels(node, labels)
}
