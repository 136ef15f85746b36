//! Tracks the other nodes: which are alive, which this node should probe, and whether this node is isolated from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use crds::problem::{NodeProblem, ProblemReason};
use decisions::placement::config::NodeConfig;
use decisions::placement::eligibility::{Eligibility, Restriction, RestrictionReason};
use decisions::placement::health::SubnetHealth;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan::{self, CandidateNode, DepartureAge, MemberState, NetmaskVotes, Placement, VipPlan};
use decisions::placement::reconcile_scope::ReconcileScope;
use ipnet::IpNet;
use liveness::agent_exit::ExitProbe;
use liveness::blocked_probe_port::BlockedPortDetector;
use liveness::candidates::MemberHistory;
use liveness::detector::{
    PeerState, PeerStates, PeerVips, ProbeAssignment, ProbeMode, ProbeTarget, ProbeTargets, has_peer_state,
};
use liveness::gossip::AllowedNodeAddresses;
use liveness::isolation::{ContactEvidence, GossipSilenceDetector, IsolationAction, IsolationTracker};
use liveness::link_damping::{LinkDamper, PeerPresence};
use liveness::probe_assignment;
use liveness::takeover_delay::TakeoverDelay;

use super::election_participation::LocalMember;
use crate::agent::context::{Context, PeerView};
use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;
use crate::report::metrics::gauge_value;

/// The health penalty that heartbeats report for a subnet that has only just come up, and can't take VIPs yet.
const HOLD_DOWN_PENALTY: u8 = u8::MAX;
/// If a peer loses the VIP that is probed, this many of its other VIPs are planned again to find a replacement.
const MAX_REPLACEMENT_VIPS: usize = 8;

/// Combines what gossip, the failure detector and the API server report about the other nodes.
#[derive(Debug, Default)]
pub(crate) struct PeerTracker {
    node_addresses: AllowedNodeAddresses,
    /// The failure detector's raw results, before the takeover delay and gossip are taken into account.
    observed_states: PeerStates,
    departed: MemberHistory,
    link_damper: LinkDamper,
    /// Members that reply to gossip but not to the failure detector.
    blocked_peers: BlockedPortDetector,
    isolation: IsolationTracker,
    gossip_rx: GossipSilenceDetector,
    /// The families in which other nodes probe this one.
    inbound_families: BTreeSet<Family>,
    is_isolated: bool,
    /// See [`LocalMember::is_truncated`].
    is_meta_truncated: bool,
    /// The owners of the VIPs for which this node is the standby.
    owner_targets: ProbeTargets,
    peer_vips: PeerVips,
    /// All targets of the failure detector.
    assignment: ProbeAssignment,
    /// The members that the failure detector alerts when a probed node stops responding.
    alert_recipients: Vec<IpAddr>,
    /// This node's health penalty in each subnet in which it is demoted.
    own_penalties: BTreeMap<IpNet, u8>,
    /// The penalties that this node's heartbeats report: `own_penalties`, plus a penalty for each subnet that has only
    /// just come up.
    heartbeat_penalties: BTreeMap<IpNet, u8>,
}

/// Counts the votes of all Nodes, including those that aren't `candidates`.
pub(crate) fn count_netmasks(
    ctx: &Context,
    network: &NodeNetwork,
    candidates: &BTreeMap<String, CandidateNode>,
) -> NetmaskVotes {
    let nodes: Vec<_> = ctx.cluster.nodes().map(|(name, _)| candidates.get(name)).collect();
    let addresses = nodes.iter().map(|node| node.iter().flat_map(|node| &node.addresses));
    let held_down = network.released_subnets().into_iter().map(|(_, subnet, _)| subnet);
    NetmaskVotes::count(addresses, held_down)
}

/// The state of all nodes at the last full sync. Individual VIPs are placed using this snapshot until the next one.
#[derive(Debug)]
pub(crate) struct CandidateSnapshot {
    /// All nodes that may announce VIPs, including this one.
    pub(crate) candidates: BTreeMap<String, CandidateNode>,
    pub(crate) netmasks: NetmaskVotes,
    /// Families in which nodes probe each other continuously.
    pub(crate) probed_families: BTreeSet<Family>,
    /// The probe targets that follow from this node's position in each ring of nodes. They don't depend on which nodes
    /// own VIPs.
    ring_assignment: ProbeAssignment,
}

impl PeerTracker {
    pub(crate) fn update_allowlist(&mut self, ctx: &Context, effects: &mut EffectQueue) {
        if let Some(nodes) = ctx.cluster.node_addresses() {
            let addresses = self.node_addresses.update(&nodes, &ctx.peer_view.live_members);
            effects.push(Effect::SetAllowlist(addresses));
        }
    }

    /// Records the IP families in which other nodes probe this one, and the total number of gossip bytes received.
    /// Returns whether a full sync is needed.
    pub(crate) fn record_inbound_traffic(&mut self, probed_families: BTreeSet<Family>, gossip_bytes: u64) -> bool {
        let is_changed = self.inbound_families != probed_families;
        self.inbound_families = probed_families;
        self.gossip_rx.record_bytes(gossip_bytes) || is_changed
    }

    /// Whether, in some IP family, no packets arrive from other nodes although the cluster has other Nodes.
    pub(crate) const fn is_isolated(&self) -> bool {
        self.is_isolated
    }

    /// Whether no gossip arrives, in which case the member list may be outdated.
    pub(crate) fn is_gossip_silent(&self) -> bool {
        self.gossip_rx.is_silent()
    }

    pub(crate) fn problems(&self) -> Vec<NodeProblem> {
        let closed_port = ProblemReason::ClosedPort.with_messages(self.blocked_peers.problem());
        let exceeded = self.is_meta_truncated.then(|| crds::limits::GOSSIP_BYTES.describe());
        [closed_port, ProblemReason::LimitExceeded.with_messages(exceeded)].concat()
    }

    pub(crate) const fn assignment(&self) -> &ProbeAssignment {
        &self.assignment
    }

    pub(crate) const fn own_penalties(&self) -> &BTreeMap<IpNet, u8> {
        &self.own_penalties
    }

    /// Releases the links and subnets that have only just come up.
    pub(crate) fn damp_links(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        effects: &mut EffectQueue,
    ) -> Vec<Restriction> {
        let peers = match ctx.peer_view.live_members.len() {
            _ if ctx.peers.is_empty() => PeerPresence::NoPeers,
            0 | 1 => PeerPresence::Disconnected,
            _ => PeerPresence::Connected,
        };
        let (restrictions, recheck_in) = self.link_damper.damp_links(ctx.now.uptime, network, peers);
        if let Some(wait) = recheck_in {
            effects.requeue_all(ctx.now.uptime + wait);
        }
        restrictions
    }

    /// The other nodes that may announce VIPs. `is_newcomer` says whether this node has just joined the elections.
    pub(crate) fn peer_candidates(&mut self, ctx: &Context, is_newcomer: bool) -> BTreeMap<String, CandidateNode> {
        let members = &ctx.peer_view.live_members;
        let states = &ctx.peer_view.peer_states;
        let (now, node) = (ctx.now.uptime, ctx.node_name());
        let mut candidates = self.departed.update_candidates(now, node, is_newcomer, members, states);
        if !self.ranks_by_health(ctx) {
            for candidate in candidates.values_mut() {
                candidate.health.clear();
            }
        }

        // A departed node's gossip is outdated, so take its health from its heartbeats. A restarting node is an
        // exception, and keeps its rank until it gossips its health. Otherwise a penalty in one subnet would apply to
        // all of its subnets.
        for (target, _) in states.iter().filter(|(_, state)| **state == PeerState::Agent) {
            if let Some(node) = candidates.get_mut(&target.node)
                && has_newer_heartbeat(ctx, target, node.state)
                && !node.is_restarting
                && let Some(subnet) = node.addresses.iter().find(|net| net.addr() == target.address)
            {
                let penalty = ctx.peer_view.peer_penalties.get(target).copied().unwrap_or(0);
                let health = SubnetHealth::from_penalty(penalty);
                node.health.insert(*subnet, health);

                // If a peer's link to the node network has only just come up, also apply the penalty to the subnets in
                // which the peer has no IP. Those subnets carry no heartbeats of their own.
                if penalty == HOLD_DOWN_PENALTY && node.gossip_address == Some(target.address) {
                    node.health
                        .extend(node.unnumbered_subnets.iter().map(|subnet| (*subnet, health)));
                }
            }
        }
        candidates
    }

    /// Returns a probe for each departed owner whose kernel replies without its agent, if this node is its standby or has
    /// `replaced` it for a VIP.
    pub(crate) fn exit_probes<'a>(
        &'a self,
        ctx: &'a Context,
        mut replaced: BTreeSet<&'a String>,
    ) -> impl Iterator<Item = ExitProbe> {
        let view = &ctx.peer_view;
        replaced.extend(self.owner_targets.keys().map(|target| &target.node));
        let departed = replaced.into_iter().filter(|name| {
            !view.live_members.contains_key(*name) && has_peer_state(&view.peer_states, name, PeerState::Node)
        });
        departed.filter_map(|name| self.departed.exit_probe(ctx.now.uptime, name))
    }

    pub(crate) fn record_exit(&mut self, probe: &ExitProbe) {
        tracing::info!(node = probe.node, "the node's agent has exited");
        self.departed.record_exit(probe);
    }

    /// Whether elections take health into account. All agents must agree on this, or a VIP could end up on two nodes or
    /// on none.
    fn ranks_by_health(&self, ctx: &Context) -> bool {
        ctx.settings.rank_by_health && self.agent_without_ranking(ctx).is_none()
    }

    pub(crate) fn agent_without_ranking(&self, ctx: &Context) -> Option<&str> {
        self.departed.agent_without_ranking(&ctx.peer_view.peer_states)
    }

    /// Ranks this node last if it is cut off from the node network, or is on the smaller side of a partition in it,
    /// while peers still respond on other links. `gossip_link` is the node network's link index, and whether any host
    /// responds on that link.
    pub(crate) fn detachment(ctx: &Context, gossip_link: Option<(u32, bool)>) -> Option<Restriction> {
        let (link, is_working) = gossip_link?;
        let (members, states) = (&ctx.peer_view.live_members, &ctx.peer_view.peer_states);
        let on_other_links = states.iter().filter(|(target, _)| target.link != link);
        let mut answering: BTreeSet<&String> = on_other_links
            .filter(|(_, state)| **state == PeerState::Agent)
            .map(|(target, _)| &target.node)
            .collect();
        if is_working {
            // When a node reconnects, gossip can briefly drop healthy peers. A peer that still responds on the node
            // network is therefore not counted as being on the other side of a partition.
            let family = Family::of(ctx.settings.host);
            for (target, state) in states {
                if *state == PeerState::Agent && target.link == link && Family::of(target.address) == family {
                    answering.remove(&target.node);
                }
            }
            answering.retain(|name| !members.contains_key(*name));
        }
        let is_detached = answering.len() > if is_working { members.len() } else { 0 };
        is_detached.then_some(Restriction::rank_last(RestrictionReason::Detached))
    }

    /// Determines the election candidates, and the peers to probe. `families` are the IP families that VIPs or gossip
    /// use.
    pub(crate) fn evaluate_nodes(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        config: &NodeConfig,
        local: &LocalMember,
        families: BTreeSet<Family>,
        effects: &mut EffectQueue,
    ) -> CandidateSnapshot {
        let mut candidates = self.peer_candidates(ctx, local.is_newcomer);
        self.is_meta_truncated = local.is_truncated;
        let mut local_candidate = local.candidate.clone();
        if !self.ranks_by_health(ctx) {
            local_candidate.health.clear();
        }
        let health = local_candidate.health.iter();
        let penalties = health.map(|(net, health)| (*net, u8::try_from(health.penalty()).unwrap_or(0)));
        self.own_penalties = penalties.filter(|(_, penalty)| *penalty > 0).collect();
        self.update_heartbeat_penalties(network, &local.subnets, effects);
        candidates.insert(ctx.node_name().to_owned(), local_candidate);
        if let Some(wait) = self.departed.next_change_in(ctx.now.uptime) {
            effects.requeue_all(ctx.now.uptime + wait);
        }

        self.update_metrics(ctx, &local.subnets, &candidates);

        let offered = plan::subnets_by_interface(network, config);
        let subnets = offered.iter().filter_map(|(name, nets)| {
            let link = network.kernel.link_by_name(name)?.index;
            Some(nets.iter().map(move |net| (link, *net)))
        });
        let subnets: Vec<_> = subnets.flatten().collect();
        let ring_assignment = probe_assignment::assign_ring_targets(&probe_assignment::AssignmentInput {
            local_node: ctx.node_name(),
            subnets: &subnets,
            families: &families,
            candidates: &candidates,
            live_members: &ctx.peer_view.live_members,
            // Use the failure detector's raw states, so that the next node in the ring is probed as soon as a node goes
            // silent. Otherwise nobody would probe the nodes after it until the takeover delay had expired.
            peer_states: &self.observed_states,
            kernel: &network.kernel,
        });

        let members: Vec<IpAddr> = ctx.other_members().map(|member| member.addr.ip()).collect();
        if self.alert_recipients != members {
            self.alert_recipients.clone_from(&members);
            effects.push(Effect::SetAlertRecipients(members));
        }

        CandidateSnapshot {
            netmasks: count_netmasks(ctx, network, &candidates),
            candidates,
            probed_families: families,
            ring_assignment,
        }
    }

    /// Removes a peer's failure from `view` if gossip shows that the peer is alive. `view` is `observed` without the
    /// failures that the takeover delay hides.
    pub(crate) fn derive_view(
        &mut self,
        ctx: &Context,
        observed: PeerView,
        mut view: PeerView,
        effects: &mut EffectQueue,
    ) -> PeerView {
        self.observed_states = observed.peer_states;

        let is_continuous = |target: &ProbeTarget| {
            let config = self.assignment.get(target);
            config.is_some_and(|config| config.mode == ProbeMode::Continuous)
        };
        // Use the observed members. A member that is only kept because of the takeover delay may really be dead.
        let (members, states) = (&observed.live_members, &mut view.peer_states);
        let review = self
            .blocked_peers
            .review_peer_states(ctx.now.uptime, members, states, is_continuous);

        if let Some(wait) = review.recheck_in {
            effects.requeue_all(ctx.now.uptime + wait);
        }
        for target in review.overruled {
            let ProbeTarget { node, link, address } = &target;
            tracing::warn!(
                node, link, %address,
                "member answers gossip but not the failure detector: is UDP port 7935 closed?"
            );
            effects.push(Effect::ResetPeerState(target));
        }
        view
    }

    /// Updates the penalties in this node's heartbeats. When a link recovers, heartbeats reach the peers before gossip
    /// does. Without a penalty, the peers would release VIPs to this node too early, because it only takes them once
    /// the link has stayed up for a while.
    fn update_heartbeat_penalties(
        &mut self,
        network: &NodeNetwork,
        offered: &BTreeSet<IpNet>,
        effects: &mut EffectQueue,
    ) {
        let mut withheld: Vec<IpNet> = network
            .unusable_links()
            .flat_map(|link| network.usable_subnets(link.index))
            .collect();
        withheld.extend(network.released_subnets().iter().map(|(_, subnet, _)| subnet));
        // A spare NIC without a carrier must not penalise a working NIC in the same subnet.
        withheld.retain(|subnet| !offered.iter().any(|net| net.contains(subnet) || subnet.contains(net)));

        let mut penalties = self.own_penalties.clone();
        penalties.extend(withheld.into_iter().map(|subnet| (subnet, HOLD_DOWN_PENALTY)));
        if self.heartbeat_penalties != penalties {
            self.heartbeat_penalties.clone_from(&penalties);
            effects.push(Effect::SetOwnPenalties(penalties));
        }
    }

    /// Restricts the IP families in which this node is isolated. `families` are those that VIPs or gossip use.
    pub(crate) fn find_isolation(
        &mut self,
        ctx: &Context,
        families: &BTreeSet<Family>,
        effects: &mut EffectQueue,
    ) -> Vec<Restriction> {
        let mut restrictions = Vec::new();
        self.is_isolated = false;
        for family in [Family::V4, Family::V6] {
            let evidence = self.contact_evidence(ctx, family, families.contains(&family));
            self.is_isolated |= evidence.is_isolated();
            match self.isolation.decide_release(ctx.now.uptime, family, evidence) {
                IsolationAction::Release => {
                    restrictions.push(Restriction::release_contested(family, RestrictionReason::Isolated));
                }
                IsolationAction::KeepFor(remaining) => effects.requeue_all(ctx.now.uptime + remaining),
                IsolationAction::Keep => {}
            }
        }

        restrictions
    }

    /// Collects the evidence that this node is in contact with the cluster in one IP family. `is_used` says whether
    /// VIPs or gossip use the family. If they don't, nodes don't probe each other continuously in it.
    fn contact_evidence(&self, ctx: &Context, family: Family, is_used: bool) -> ContactEvidence {
        let is_gossip_family = Family::of(ctx.settings.host) == family;
        let in_family = |ip: IpAddr| Family::of(ip) == family;
        let has_peer_address = ctx.peers.values().flatten().any(|ip| in_family(*ip))
            || self.assignment.keys().any(|target| in_family(target.address));

        let has_gossip = is_gossip_family && ctx.peer_view.live_members.len() > 1 && !self.gossip_rx.is_silent();
        // Only count replies from agents. Any host can answer ARP, so an ARP reply only proves that the link works.
        let has_answers = ctx
            .peer_view
            .peer_states
            .iter()
            .any(|(target, state)| in_family(target.address) && *state == PeerState::Agent);

        ContactEvidence {
            has_peers: !ctx.peers.is_empty() && is_used && (is_gossip_family || has_peer_address),
            is_gossip_family,
            has_peer_traffic: has_gossip || has_answers || self.inbound_families.contains(&family),
            is_api_reachable: ctx.job_results.is_api_reachable && ctx.settings.api_server.is_none_or(in_family),
        }
    }

    fn update_metrics(
        &self,
        ctx: &Context,
        local_subnets: &BTreeSet<IpNet>,
        candidates: &BTreeMap<String, CandidateNode>,
    ) {
        let all_subnets = candidates.values().flat_map(|candidate| &candidate.addresses);
        let continuous = self
            .assignment
            .values()
            .filter(|config| config.mode == ProbeMode::Continuous);

        let metrics = &ctx.metrics;
        metrics.members.set(gauge_value(ctx.peer_view.live_members.len()));
        metrics.is_member.set(i64::from(!self.is_isolated));
        metrics.local_subnets.set(count_subnets(local_subnets.iter()));
        metrics.subnets.set(count_subnets(all_subnets));
        metrics.probe_targets.set(gauge_value(continuous.count()));
    }

    /// Updates the VIP that is probed for each peer. `previous` is the plan for all VIPs before `update`.
    pub(crate) fn update_peer_vips(
        &mut self,
        ctx: &Context,
        previous: &VipPlan,
        update: &VipPlan,
        scope: &ReconcileScope,
        effects: &mut EffectQueue,
    ) {
        let ReconcileScope::Vips(vips) = scope else {
            return self.peer_vips.clone_from(&update.peer_vips);
        };

        for node in self.peer_vips.merge(vips, &update.peer_vips) {
            let others = previous.placements.iter().filter(|(vip, placement)| {
                matches!(placement, Placement::OtherNode(owner) if *owner == node) && !vips.contains(*vip)
            });
            for (vip, _) in others.take(MAX_REPLACEMENT_VIPS) {
                effects.requeue_vip(*vip, ctx.now.uptime);
            }
        }
    }

    /// Updates the failure detector's targets to include the owners of the VIPs for which this node is the standby.
    pub(crate) fn update_probe_targets(
        &mut self,
        delay: &TakeoverDelay,
        plan: &VipPlan,
        scope: &ReconcileScope,
        nodes: &CandidateSnapshot,
        eligibility: &Eligibility,
        effects: &mut EffectQueue,
    ) {
        let mut owner_targets = plan.probe_targets.clone();
        if *scope != ReconcileScope::All {
            // Only a full sync removes targets.
            for (target, neighbor_probe) in &self.owner_targets {
                let entry = owner_targets.entry(target.clone()).or_insert(*neighbor_probe);
                *entry = neighbor_probe.or(*entry);
            }
            let mut configs = self.assignment.iter();
            let has_same_vips = configs.all(|(target, config)| config.vip_probe == self.peer_vips.get(target));
            if self.owner_targets == owner_targets && has_same_vips {
                return;
            }
        }

        self.owner_targets = owner_targets;
        let mut assignment = probe_assignment::add_owner_targets(&nodes.ring_assignment, &self.owner_targets);
        for (target, config) in &mut assignment {
            config.vip_probe = self.peer_vips.get(target);

            // Don't send a takeover notice while the link is blocked or the takeover delay is running, because this
            // node hasn't taken over. Otherwise every owner would needlessly reannounce its VIPs after the outage.
            let is_blocked = eligibility.takeover_block(target.link).is_some();
            config.is_successor &= !is_blocked && !delay.is_waiting_for_target(target);
        }
        if self.assignment != assignment {
            self.assignment.clone_from(&assignment);
            effects.push(Effect::SetProbeTargets(assignment));
        }
    }
}

/// Whether a node's heartbeats have more recent health information than its gossip. In a larger cluster, this node may
/// not yet have received a heartbeat from a node that has only just departed.
fn has_newer_heartbeat(ctx: &Context, target: &ProbeTarget, state: MemberState) -> bool {
    match state {
        MemberState::Member => false,
        MemberState::Departed(DepartureAge::JustNow) => ctx.peer_view.peer_penalties.contains_key(target),
        MemberState::Departed(_) => true,
    }
}

/// Counts the distinct subnets that these addresses belong to.
fn count_subnets<'a>(addresses: impl Iterator<Item = &'a IpNet>) -> i64 {
    gauge_value(addresses.map(IpNet::trunc).collect::<BTreeSet<_>>().len())
}

#[cfg(test)]
mod tests {
    use liveness::gossip::{Member, NodeMeta};

    use super::*;

    /// A restarted agent ranks lower in the node network until its checks pass, if all of its VIPs are in other
    /// subnets.
    #[test]
    fn heartbeats_rank_a_departed_node_but_not_a_starting_one() {
        let meta = NodeMeta {
            generation: 2,
            is_starting: true,
            ranks_by_health: true,
            subnets: ["192.0.2.2/24", "10.1.0.2/24"].map(|net| net.parse().unwrap()).into(),
            unnumbered_subnets: ["10.2.0.0/24".parse().unwrap()].into(),
            ..NodeMeta::default()
        };
        let target = ProbeTarget {
            node: "b".into(),
            link: 1,
            address: [192, 0, 2, 2].into(),
        };

        let mut ctx = Context::for_test();
        ctx.peer_view.live_members = [Member::for_test("b", "192.0.2.2", meta).into_entry()].into();
        ctx.peer_view.peer_states.insert(target.clone(), PeerState::Agent);
        ctx.peer_view.peer_penalties.insert(target, 1);

        let mut tracker = PeerTracker::default();
        for is_newcomer in [true, false] {
            let candidates = tracker.peer_candidates(&ctx, is_newcomer);
            let penalties = [[10, 1, 0, 9], [10, 2, 0, 9]].map(|vip| candidates["b"].penalty(vip.into()));
            assert_eq!(penalties, [0, 0], "newcomer: {is_newcomer}");
        }

        ctx.peer_view.live_members.clear();
        let candidates = tracker.peer_candidates(&ctx, false);
        assert_eq!(candidates["b"].penalty([192, 0, 2, 9].into()), 1);
    }
}
