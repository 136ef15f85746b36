//! Detects IP conflicts, in which a foreign host uses a VIP. Each VIP is probed before it is first announced, and
//! periodically afterwards.
//!
//! A node without an agent counts as a foreign host too. For example, it may hold the control-plane VIP, and it has no
//! agent to report that.

mod known_hosts;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::conflict::ConflictDetector;
use decisions::placement::neighbor::RoutinePace;
use decisions::placement::peer_state::PeerState;
use decisions::placement::plan::{DepartureAge, MemberState, VipPlan};
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};
use linux::conflict_probe::{AnsweringHost, ConflictProbeParams};
use linux::neighbor::frame::Mac;
use linux::neighbor::{AnnounceSchedule, AnnounceTarget};
use linux::reannounce::AnnouncedVips;
use liveness::gossip::Member;

use self::known_hosts::KnownHosts;
use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;
use crate::agent::full_sync_result::FullSyncResult;

const DEFENSE_ANNOUNCEMENT: AnnounceSchedule = AnnounceSchedule {
    initial_delay: Duration::ZERO,
    count: 1,
    interval: Duration::ZERO,
};
/// After a change, the agent waits this long before it probes the addresses that the allocator will assign next.
const UPCOMING_PROBE_DELAY: Duration = Duration::from_millis(100);

/// If an unreachable node announces one of this node's VIPs, this node responds by reannouncing it, but at most this
/// many times in a row. Without a limit, two nodes that consider each other dead would take turns announcing the VIP
/// forever. They reach this limit in about three seconds.
const MAX_DEFENSES: u32 = 30;
/// The count of defensive reannouncements is reset after this long without one.
const DEFENSE_PAUSE: Duration = Duration::from_secs(5);

/// A node in this state counts as having no agent.
const LONG_GONE: MemberState = MemberState::Departed(DepartureAge::LongAgo);

/// Tracks the results of conflict probes, and schedules further probes.
#[derive(Debug, Default)]
pub(super) struct ConflictTracker {
    detector: ConflictDetector,
    upcoming_probe_at: Option<Uptime>,
    defenses: BTreeMap<IpAddr, RecentDefenses>,
    known_hosts: KnownHosts,
    /// The hosts that also use one of this node's VIPs, as reported in the LBNode.
    duplicates: BTreeMap<LinkAddress, DuplicateHost>,
    /// The addresses that are being probed only to identify a host that has announced them.
    claim_checks: BTreeSet<LinkAddress>,
    /// For each running probe, the nodes that were known when it started. An agent can reply to the probe and then
    /// leave the gossip before the probe ends.
    nodes_at_probe_start: BTreeMap<LinkAddress, Arc<KnownNodes>>,
}

#[derive(Clone, Copy, Debug)]
struct DuplicateHost {
    mac: Mac,
    /// Whether the host has answered a routine probe. Some hosts send gratuitous ARP but never answer probes, so their
    /// silence doesn't show that they are gone.
    answers_probes: bool,
}

enum ProbePurpose {
    /// Find the hosts that use the addresses, of which this node announces these.
    Search { announced: BTreeSet<IpAddr> },
    /// Identify the host that has claimed an address.
    Claim(IpAddr, Mac),
}

/// The kind of host that has replied to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HostKind {
    /// A node with an agent. Either it hasn't released the VIP yet, or its agent will report why it has the address.
    Agent,
    AgentlessNode,
    Foreign,
}

/// A snapshot of the cluster's nodes, used to tell whether a reply to a conflict probe came from one of them.
#[derive(Debug, Default)]
struct KnownNodes {
    /// The IPs of the nodes whose agent is running, or has only just stopped.
    agent_addresses: BTreeSet<IpAddr>,
    /// The node IPs that the candidates publish in their metadata.
    own_addresses: BTreeSet<IpAddr>,
    /// The MAC addresses that current and former members have published.
    macs: BTreeMap<Mac, HostKind>,
}

impl KnownNodes {
    fn new(ctx: &Context, last_sync: Option<&FullSyncResult>) -> Self {
        let candidates = last_sync.iter().flat_map(|last_sync| &last_sync.nodes.candidates);
        let recent = candidates.clone().filter(|(_, node)| node.state != LONG_GONE);
        let answering = ctx
            .peer_view
            .peer_states
            .iter()
            .filter(|(_, state)| **state == PeerState::Agent);

        let mut agents: BTreeSet<&String> = ctx.peer_view.live_members.keys().collect();
        agents.extend(recent.map(|(name, _)| name));
        agents.extend(answering.map(|(target, _)| &target.node));

        let mut nodes = Self::default();
        let listed = agents.iter().filter_map(|name| ctx.peers.get(*name)).flatten();
        nodes.agent_addresses.extend(listed);
        for (name, node) in candidates {
            let addresses = node.addresses.iter().map(ipnet::IpNet::addr);
            nodes.own_addresses.extend(addresses.clone());
            if agents.contains(name) {
                nodes.agent_addresses.extend(addresses);
                nodes.macs.extend(node.all_macs().map(|mac| (*mac, HostKind::Agent)));
            } else {
                for mac in node.all_macs() {
                    nodes.macs.entry(*mac).or_insert(HostKind::AgentlessNode);
                }
            }
        }

        // Include starting members, which aren't candidates yet.
        for Member { meta, .. } in ctx.peer_view.live_members.values() {
            let macs = meta.macs.values().chain(&meta.unnumbered_macs);
            nodes.macs.extend(macs.map(|mac| (*mac, HostKind::Agent)));
        }
        nodes
    }

    /// Adds the agents' MAC addresses to `probe`, so that an agent's packets can't hide a conflict.
    fn add_agent_macs(&self, probe: &mut ConflictProbeParams) {
        let agents = self.macs.iter().filter(|(_, kind)| **kind == HostKind::Agent);
        probe.agent_macs = agents.map(|(mac, _)| *mac).collect();
        probe.peer_macs.extend(&probe.agent_macs);
    }

    /// Classifies the host that answered for `ip`. A MAC address that a node has gossiped is enough to identify that
    /// node. A reply for its node IP isn't required, because the node may be cut off before it can send one.
    fn identify(&self, ip: IpAddr, host: &AnsweringHost) -> HostKind {
        let by_address = match host.node_address {
            Some(address) if self.agent_addresses.contains(&address) => HostKind::Agent,
            Some(_) => HostKind::AgentlessNode,
            None => HostKind::Foreign,
        };

        // If the VIP is some node's own IP, that is a real conflict, even if the reply came from a known node's MAC
        // address.
        let by_mac = self.macs.get(&host.mac).filter(|_| !self.own_addresses.contains(&ip));
        by_mac.map_or(by_address, |kind| by_address.min(*kind))
    }
}

/// Counts how often this node has recently reannounced one VIP in response to another node's claims.
#[derive(Debug, Default)]
struct RecentDefenses {
    count: u32,
    expires_at: Uptime,
}

impl ConflictTracker {
    pub(super) const fn detector(&self) -> &ConflictDetector {
        &self.detector
    }

    /// The rate limit that conflict probes share with announcements.
    pub(super) const fn pace_mut(&mut self) -> &mut RoutinePace {
        &mut self.detector.pace
    }

    /// Lets VIPs be announced before they are probed, because clients are waiting for them.
    pub(super) fn postpone_probes(&mut self, addresses: &[LinkAddress]) {
        for address in addresses {
            self.detector.assume_free(*address);
        }
    }

    /// Probes a host outside the cluster that has announced one of this node's VIPs, unless that was done recently.
    pub(super) fn check_claim(
        &mut self,
        ctx: &Context,
        address: LinkAddress,
        mac: Mac,
        last_sync: &FullSyncResult,
        effects: &mut EffectQueue,
    ) {
        if self.detector.record_foreign_claim(ctx.now.uptime, address) {
            let purpose = ProbePurpose::Claim(address.1, mac);
            self.start_probe(ctx, vec![address], purpose, last_sync, effects);
        }
    }

    /// When the addresses that the allocator will assign next are due to be probed.
    pub(super) const fn upcoming_probe_at(&self) -> Option<Uptime> {
        self.upcoming_probe_at
    }

    /// Probes those of the `upcoming` addresses that have no recent result.
    pub(super) fn probe_upcoming(
        &mut self,
        ctx: &Context,
        upcoming: &BTreeSet<LinkAddress>,
        last_sync: &FullSyncResult,
        effects: &mut EffectQueue,
    ) {
        let (due, recheck_in) = self.detector.due_preprobes(ctx.now.uptime, upcoming);
        self.upcoming_probe_at = recheck_in.map(|wait| ctx.now.uptime + wait);
        let announced = BTreeSet::new();
        self.start_probe(ctx, due, ProbePurpose::Search { announced }, last_sync, effects);
    }

    /// Returns whether the upcoming addresses are due to be probed, and clears that deadline.
    pub(super) fn take_upcoming_probe(&mut self, now: Uptime) -> bool {
        self.upcoming_probe_at.take_if(|at| *at <= now).is_some()
    }

    pub(super) fn expire_results(&mut self, now: Uptime) {
        self.detector.expire(now);
        self.defenses.retain(|_, defenses| now < defenses.expires_at);
    }

    /// Returns the hosts that also use one of this node's VIPs. A node that has rejoined the gossip is removed
    /// immediately, without waiting for the next probe.
    pub(super) fn refresh_duplicates(&mut self, ctx: &Context) -> BTreeMap<LinkAddress, Mac> {
        let member_macs: BTreeSet<&Mac> = ctx
            .peer_view
            .live_members
            .values()
            .map(|member| &member.meta)
            .flat_map(|meta| meta.macs.values().chain(&meta.unnumbered_macs))
            .collect();
        self.duplicates.retain(|address, host| {
            self.detector.foreign_host(*address) == Some(host.mac) && !member_macs.contains(&host.mac)
        });

        self.duplicates
            .iter()
            .map(|(address, host)| (*address, host.mac))
            .collect()
    }

    /// Records which host answered for a VIP that this node announces. Call this before the result is passed to the
    /// detector.
    ///
    /// Another node only counts as a duplicate after it has answered two consecutive probes. When a split brain heals,
    /// the other node briefly keeps the VIP until it rejoins the gossip.
    fn record_duplicate(&mut self, address: LinkAddress, answer: Option<(Mac, HostKind)>) {
        let is_claim = self.claim_checks.remove(&address);
        let has_answered_before = self.duplicates.get(&address).is_some_and(|host| host.answers_probes);

        if let Some((mac, kind)) = answer {
            if kind == HostKind::Foreign || self.detector.foreign_host(address) == Some(mac) {
                let answers_probes = has_answered_before || !is_claim;
                self.duplicates.insert(address, DuplicateHost { mac, answers_probes });
            }
        } else if has_answered_before {
            // The host has stopped answering, so stop reporting it now. The detector would remember it for a minute
            // after its last claim.
            self.duplicates.remove(&address);
        }
    }

    /// Starts the conflict probes that are due: a first probe for each new VIP, and periodic probes for announced VIPs.
    pub(super) fn probe_planned_vips(
        &mut self,
        ctx: &Context,
        plan: &VipPlan,
        last_sync: &FullSyncResult,
        scope: &ReconcileScope,
        effects: &mut EffectQueue,
    ) {
        if !last_sync.config.detects_conflicts {
            return;
        }

        let (owned, pending) = plan.conflict_probe_addresses(ctx.cluster.groups(), ctx.cluster.managed_services());
        let (due, rechecks) = self.detector.due_probes(ctx.now.uptime, scope, &owned, &pending);
        for (vip, wait) in rechecks {
            effects.requeue_vip(vip, ctx.now.uptime + wait);
        }

        let announced = due.iter().filter(|address| !pending.contains(address));
        let announced = announced.map(|(_, ip)| *ip).collect();
        self.start_probe(ctx, due, ProbePurpose::Search { announced }, last_sync, effects);
    }

    /// Schedules a probe of the addresses that the allocator will assign next. Call this when they may have changed.
    pub(super) fn schedule_upcoming_probe(&mut self, now: Uptime) {
        let soon = now + UPCOMING_PROBE_DELAY;
        self.upcoming_probe_at = Some(self.upcoming_probe_at.map_or(soon, |at| at.min(soon)));
    }

    /// Reannounces a VIP after a node that can't serve it has announced it.
    pub(super) fn defend(&mut self, now: Uptime, target: AnnounceTarget, effects: &mut EffectQueue) {
        let defenses = self.defenses.entry(target.ip).or_default();
        if now >= defenses.expires_at {
            defenses.count = 0;
        }

        if defenses.count < MAX_DEFENSES {
            defenses.count += 1;
            defenses.expires_at = now + DEFENSE_PAUSE;
            effects.push(Effect::Reannounce(vec![target]));
        }
    }

    pub(super) fn handle_probe_result(
        &mut self,
        ctx: &Context,
        probed: &[LinkAddress],
        result: io::Result<BTreeMap<IpAddr, AnsweringHost>>,
        announced: &AnnouncedVips,
        last_sync: Option<&FullSyncResult>,
        effects: &mut EffectQueue,
    ) {
        let mut answers = result.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot check addresses for conflicts: announcing them unchecked");
            BTreeMap::new()
        });
        self.known_hosts.merge_answers(ctx.now.uptime, &mut answers);
        effects.mark_dirty(probed.iter().map(|(_, ip)| *ip));

        let mut nodes_at_start = None;
        for address in probed {
            nodes_at_start = self.nodes_at_probe_start.remove(address).or(nodes_at_start);
        }
        let hosts = conflicting_hosts(ctx, last_sync, nodes_at_start.as_deref(), answers);

        let mut decided = Vec::new();
        for &(link, ip) in probed {
            let duplicate = hosts.get(&ip).filter(|_| announced.contains_key(&ip));
            self.record_duplicate((link, ip), duplicate.copied());

            let node = hosts.get(&ip).filter(|(_, kind)| *kind == HostKind::AgentlessNode);
            let is_retained = node.is_some_and(|(mac, _)| {
                !announced.contains_key(&ip)
                    && may_be_retained(ctx, ip)
                    && self.detector.record_retained(ctx.now.uptime, (link, ip), *mac)
            });
            if !is_retained {
                decided.push((link, ip));
            }
        }

        let taken = hosts.into_iter().map(|(ip, (mac, _))| (ip, mac)).collect();
        self.detector.record_results(ctx.now.uptime, &decided, &taken);

        for (link, ip) in decided {
            // Defend the VIP with a single announcement. With more, the two hosts could keep answering each other
            // forever (RFC 5227 section 2.4).
            if let (Some(_), Some(&target)) = (self.detector.foreign_host((link, ip)), announced.get(&ip)) {
                effects.push(Effect::Announce {
                    target,
                    schedule: DEFENSE_ANNOUNCEMENT,
                    verify_ownership: true,
                });
            }
        }
    }

    /// Starts a probe for the addresses in `due`, which the detector must already have marked as being probed.
    fn start_probe(
        &mut self,
        ctx: &Context,
        due: Vec<LinkAddress>,
        purpose: ProbePurpose,
        last_sync: &FullSyncResult,
        effects: &mut EffectQueue,
    ) {
        if due.is_empty() {
            return;
        }

        let nodes = Arc::new(KnownNodes::new(ctx, Some(last_sync)));
        let starts = due.iter().map(|address| (*address, Arc::clone(&nodes)));
        self.nodes_at_probe_start.extend(starts);

        let mut probe = last_sync.conflict_probe(&due);
        match purpose {
            ProbePurpose::Search { announced } => probe.announced = announced,
            ProbePurpose::Claim(ip, mac) => {
                self.claim_checks.extend(&due);
                probe.claims.insert(ip, mac);
            }
        }
        nodes.add_agent_macs(&mut probe);

        let peers = last_sync
            .nodes
            .candidates
            .iter()
            .filter(|(name, _)| *name != ctx.node_name());
        let peer_ips = peers.flat_map(|(_, peer)| peer.addresses.iter().map(ipnet::IpNet::addr));
        // A Node's status can list a VIP among its addresses. Leave such VIPs out of the node IPs, so that a VIP's
        // previous owner isn't mistaken for a foreign host.
        let services = ctx.cluster.managed_services();
        let node_ips = ctx.peers.values().flatten().filter(|ip| !services.has_vip(**ip));
        probe.node_addresses = peer_ips.chain(node_ips.copied()).collect();

        let expected = due
            .iter()
            .filter_map(|address| self.detector.foreign_host(*address))
            .collect();
        probe.known_hosts = self
            .known_hosts
            .plan_questions(ctx.now.uptime, &expected, &probe.node_addresses);

        effects.push(Effect::ProbeConflicts(due, probe));
    }
}

/// Returns the hosts whose replies indicate a conflict. A node's reply isn't a conflict if the node had an agent at
/// either the start or the end of the probe.
fn conflicting_hosts(
    ctx: &Context,
    last_sync: Option<&FullSyncResult>,
    nodes_at_start: Option<&KnownNodes>,
    answers: BTreeMap<IpAddr, AnsweringHost>,
) -> BTreeMap<IpAddr, (Mac, HostKind)> {
    if answers.is_empty() {
        return BTreeMap::new();
    }

    let nodes = KnownNodes::new(ctx, last_sync);
    let conflicts = answers.into_iter().filter_map(|(ip, host)| {
        let kind_at_start = nodes_at_start.map_or(HostKind::Foreign, |nodes| nodes.identify(ip, &host));
        let kind = nodes.identify(ip, &host).min(kind_at_start);
        let is_conflict = match kind {
            HostKind::Agent => false,
            // With kube-proxy in IPVS mode and without strict ARP, every node answers ARP for every VIP. If this node
            // behaves that way, assume that the other node is configured the same way.
            HostKind::AgentlessNode => ip.is_ipv6() || ctx.peer_view.arp_flux_interfaces.is_empty(),
            HostKind::Foreign => true,
        };
        is_conflict.then_some((ip, (host.mac, kind)))
    });
    conflicts.collect()
}

/// Whether a stopped agent could have announced this VIP and left it on its node.
fn may_be_retained(ctx: &Context, ip: IpAddr) -> bool {
    let cluster = &ctx.cluster;
    cluster.managed_services().has_vip(ip) && !cluster.is_new_vip(ip) && !cluster.has_conflict(ip)
}

#[cfg(test)]
mod tests {
    use liveness::gossip::NodeMeta;

    use super::*;

    fn is_defended(tracker: &mut ConflictTracker, millisecond: u64) -> bool {
        let target = AnnounceTarget {
            link: 1,
            mac: [2; 6],
            ip: [10, 0, 0, 1].into(),
            is_router: false,
        };
        let mut effects = EffectQueue::default();
        tracker.defend(Uptime::from_millis(millisecond), target, &mut effects);
        !effects.take_effects().is_empty()
    }

    #[test]
    fn published_mac_identifies_a_node_that_answers_no_second_question() {
        let (vip, own) = (IpAddr::from([10, 0, 0, 9]), IpAddr::from([10, 0, 0, 1]));
        let nodes = KnownNodes {
            agent_addresses: [own].into(),
            own_addresses: [own].into(),
            macs: [([1; 6], HostKind::Agent), ([2; 6], HostKind::AgentlessNode)].into(),
        };

        for (ip, mac, node_address, expected) in [
            (vip, [1; 6], None, HostKind::Agent),
            (vip, [2; 6], None, HostKind::AgentlessNode),
            (vip, [3; 6], None, HostKind::Foreign),
            (vip, [3; 6], Some(own), HostKind::Agent),
            (vip, [3; 6], Some([10, 0, 0, 2].into()), HostKind::AgentlessNode),
            (own, [1; 6], None, HostKind::Foreign),
        ] {
            let host = AnsweringHost { mac, node_address };
            assert_eq!(nodes.identify(ip, &host), expected, "{ip} {host:?}");
        }
    }

    #[test]
    fn probe_knows_a_starting_member_as_an_agent() {
        let (mut ctx, removed_mac) = (Context::for_test(), [7; 6]);
        let meta = NodeMeta {
            unnumbered_macs: [OTHER_MAC].into(),
            ..NodeMeta::default()
        };
        ctx.peer_view.live_members = [Member::for_test("b", "10.0.0.2", meta).into_entry()].into();
        let mut nodes = KnownNodes::new(&ctx, None);
        nodes.macs.insert(removed_mac, HostKind::AgentlessNode);

        let mut probe = ConflictProbeParams {
            peer_macs: [removed_mac].into(),
            ..ConflictProbeParams::default()
        };
        nodes.add_agent_macs(&mut probe);
        assert_eq!(probe.agent_macs, [OTHER_MAC].into());
        assert_eq!(probe.peer_macs, [OTHER_MAC, removed_mac].into());
    }

    const ADDRESS: LinkAddress = (2, IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9)));
    const OTHER_MAC: Mac = [6; 6];

    /// Records a probe result for an announced VIP. Returns whether the LBNode would then list a duplicate.
    fn record_probe(tracker: &mut ConflictTracker, ctx: &Context, answer: Option<HostKind>) -> bool {
        tracker.record_duplicate(ADDRESS, answer.map(|kind| (OTHER_MAC, kind)));
        let taken = answer.iter().map(|_| (ADDRESS.1, OTHER_MAC)).collect();
        tracker.detector.record_results(Uptime::ZERO, &[ADDRESS], &taken);
        !tracker.refresh_duplicates(ctx).is_empty()
    }

    #[test]
    fn node_is_a_duplicate_from_its_second_answer_and_other_hosts_at_once() {
        let (node, foreign) = (Some(HostKind::AgentlessNode), Some(HostKind::Foreign));
        let (mut tracker, ctx) = (ConflictTracker::default(), Context::for_test());
        let listed = [node, None, node, node, None, foreign, None].map(|it| record_probe(&mut tracker, &ctx, it));
        assert_eq!(listed, [false, false, false, true, false, true, false]);
    }

    #[test]
    fn unanswered_probe_ends_a_duplicate_unless_its_host_only_sends_claims() {
        for only_claims in [false, true] {
            let (mut tracker, ctx) = (ConflictTracker::default(), Context::for_test());
            record_probe(&mut tracker, &ctx, None);
            assert!(tracker.detector.record_foreign_claim(Uptime::ZERO, ADDRESS));
            tracker.claim_checks.extend(only_claims.then_some(ADDRESS));

            assert!(record_probe(&mut tracker, &ctx, Some(HostKind::Foreign)));
            assert_eq!(record_probe(&mut tracker, &ctx, None), only_claims);
        }
    }

    #[test]
    fn duplicate_ends_when_its_host_joins_the_gossip() {
        let (mut tracker, mut ctx) = (ConflictTracker::default(), Context::for_test());
        assert!(record_probe(&mut tracker, &ctx, Some(HostKind::Foreign)));

        let meta = NodeMeta {
            unnumbered_macs: [OTHER_MAC].into(),
            ..NodeMeta::default()
        };
        ctx.peer_view.live_members = [Member::for_test("b", "10.0.0.2", meta).into_entry()].into();
        assert!(tracker.refresh_duplicates(&ctx).is_empty());
    }

    #[test]
    fn few_claims_are_answered_at_any_interval() {
        for interval in (100..12_000_u64).step_by(100) {
            let mut tracker = ConflictTracker::default();
            let is_answered = |claim: u64| is_defended(&mut tracker, claim * interval);
            assert!((0..10).all(is_answered), "every {interval} ms");
        }
    }

    #[test]
    fn exchange_of_claims_ends_and_later_claim_is_answered() {
        for interval in [100_u64, 1000, 4900] {
            let mut tracker = ConflictTracker::default();
            let unanswered = (0..100_u64).find(|claim| !is_defended(&mut tracker, claim * interval));
            assert_eq!(unanswered, Some(30), "every {interval} ms");
            assert!(is_defended(&mut tracker, 30 * interval + 5000));
        }
    }
}
