//! Foreign hosts that use addresses of Services. A VIP is probed before its first announcement, and periodically
//! afterwards.
//!
//! A node on which no agent runs is foreign too: it may hold the control-plane VIP, and nobody reports that.

mod known_hosts;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::conflict::ConflictDetector;
use decisions::placement::peer_state::PeerState;
use decisions::placement::plan::{DepartureAge, MemberState, VipPlan};
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};

use self::known_hosts::KnownHosts;
use super::context::Context;
use super::effect::Effect;
use super::effect_queue::EffectQueue;
use super::full_sync_result::FullSyncResult;
use crate::liveness::members::Member;
use crate::vips::conflict_probe::AnsweringHost;
use crate::vips::neighbor::frame::Mac;
use crate::vips::neighbor::{AnnounceSchedule, AnnounceTarget};
use crate::vips::reannounce::AnnouncedVips;

const DEFENSE_ANNOUNCEMENT: AnnounceSchedule = AnnounceSchedule {
    initial_delay: Duration::ZERO,
    count: 1,
    interval: Duration::ZERO,
};
/// Time from a change until the addresses that Services will get next are probed.
const UPCOMING_PROBE_DELAY: Duration = Duration::from_millis(100);

/// So many claims of a failed node get a reply in a row. Otherwise two nodes that consider each other dead would
/// announce in turn for ever. They need about three seconds for these.
const MAX_DEFENSES: u32 = 30;
/// After this time without a defense, the count starts again.
const DEFENSE_PAUSE: Duration = Duration::from_secs(5);

/// The state of a node that counts as one without an agent.
const LONG_GONE: MemberState = MemberState::Departed(DepartureAge::LongAgo);

/// Results of conflict probes, and the time of the next one.
#[derive(Debug, Default)]
pub(super) struct ConflictTracker {
    pub(super) detector: ConflictDetector,
    pub(super) upcoming_probe_at: Option<Uptime>,
    defenses: BTreeMap<IpAddr, RecentDefenses>,
    known_hosts: KnownHosts,
    /// The hosts that have VIPs of this node too, as far as the LBNode reports them.
    duplicates: BTreeMap<LinkAddress, DuplicateHost>,
    /// The running probes that only identify the sender of a claim.
    claim_checks: BTreeSet<LinkAddress>,
    /// For each running probe, the nodes at its start. An agent that replies and then leaves the gossip is no longer
    /// known when the probe ends.
    nodes_at_probe_start: BTreeMap<LinkAddress, Arc<KnownNodes>>,
}

#[derive(Clone, Copy, Debug)]
struct DuplicateHost {
    mac: Mac,
    /// Some hosts only send gratuitous ARP, so a probe without a reply doesn't show that they are gone.
    answers_probes: bool,
}

/// The kind of host that has replied to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HostKind {
    /// A node with an agent. It has not released the VIP yet, or reports itself why it has the address.
    Agent,
    AgentlessNode,
    Foreign,
}

/// The nodes at one moment, as the replies to a probe name them.
#[derive(Debug, Default)]
struct KnownNodes {
    /// The addresses of the nodes on which an agent runs, or was killed a moment ago.
    agent_addresses: BTreeSet<IpAddr>,
    /// The addresses that the candidates publish as their own.
    own_addresses: BTreeSet<IpAddr>,
    /// The Ethernet addresses that present and former members publish.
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

        // A starting member is no candidate yet.
        for Member { meta, .. } in ctx.peer_view.live_members.values() {
            let macs = meta.macs.values().chain(&meta.unnumbered_macs);
            nodes.macs.extend(macs.map(|mac| (*mac, HostKind::Agent)));
        }
        nodes
    }

    /// Identifies the host that replies for `ip`. A published Ethernet address is enough: the node may be cut off
    /// before it can reply for one of its own addresses.
    fn identify(&self, ip: IpAddr, host: &AnsweringHost) -> HostKind {
        let by_address = match host.node_address {
            Some(address) if self.agent_addresses.contains(&address) => HostKind::Agent,
            Some(_) => HostKind::AgentlessNode,
            None => HostKind::Foreign,
        };

        // A VIP that is a node's own address is as much of a conflict as a foreign host.
        let by_mac = self.macs.get(&host.mac).filter(|_| !self.own_addresses.contains(&ip));
        by_mac.map_or(by_address, |kind| by_address.min(*kind))
    }
}

/// The replies to claims of failed nodes to one VIP.
#[derive(Debug, Default)]
struct RecentDefenses {
    count: u32,
    expires_at: Uptime,
}

impl ConflictTracker {
    pub(super) fn expire_results(&mut self, now: Uptime) {
        self.detector.expire(now);
        self.defenses.retain(|_, defenses| now < defenses.expires_at);
    }

    /// The hosts that have VIPs of this node too. A node that has rejoined the gossip no longer counts, even before
    /// the next probe.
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

    /// Records which host has replied for an announced VIP, before the detector has that result. A node must reply to
    /// two probes in a row: after a split brain has healed, it has the VIP for a moment until it rejoins the gossip.
    fn record_duplicate(&mut self, address: LinkAddress, answer: Option<(Mac, HostKind)>) {
        let is_claim = self.claim_checks.remove(&address);
        let has_answered_before = self.duplicates.get(&address).is_some_and(|host| host.answers_probes);

        if let Some((mac, kind)) = answer {
            if kind == HostKind::Foreign || self.detector.foreign_host(address) == Some(mac) {
                let answers_probes = has_answered_before || !is_claim;
                self.duplicates.insert(address, DuplicateHost { mac, answers_probes });
            }
        } else if has_answered_before {
            // The detector remembers an IPv6 host for another minute, because its replies count as claims too.
            self.duplicates.remove(&address);
        }
    }

    /// Probes addresses that were never announced, and periodically those that are.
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

        let (announced, unchecked) = plan.conflict_probe_addresses();
        let (due, rechecks) = self.detector.due_probes(ctx.now.uptime, scope, &announced, &unchecked);
        for (vip, wait) in rechecks {
            effects.requeue_vip(vip, ctx.now.uptime + wait);
        }
        self.start_probe(ctx, due, BTreeMap::new(), last_sync, effects);
    }

    /// After a change, Services may get other addresses next.
    pub(super) fn schedule_upcoming_probe(&mut self, now: Uptime) {
        let soon = now + UPCOMING_PROBE_DELAY;
        self.upcoming_probe_at = Some(self.upcoming_probe_at.map_or(soon, |at| at.min(soon)));
    }

    /// Announces a VIP again, because a node that cannot serve it has claimed it.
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
            // Only one announcement: with more, both hosts would go on forever (RFC 5227 section 2.4).
            if let (Some(_), Some(&target)) = (self.detector.foreign_host((link, ip)), announced.get(&ip)) {
                effects.push(Effect::Announce {
                    target,
                    schedule: DEFENSE_ANNOUNCEMENT,
                    verify_ownership: true,
                });
            }
        }
    }

    /// Probes addresses that the detector has marked as being probed. `claims` are the hosts that have claimed them.
    pub(super) fn start_probe(
        &mut self,
        ctx: &Context,
        due: Vec<LinkAddress>,
        claims: BTreeMap<IpAddr, Mac>,
        last_sync: &FullSyncResult,
        effects: &mut EffectQueue,
    ) {
        if due.is_empty() {
            return;
        }

        let nodes = Arc::new(KnownNodes::new(ctx, Some(last_sync)));
        let starts = due.iter().map(|address| (*address, Arc::clone(&nodes)));
        self.nodes_at_probe_start.extend(starts);
        if !claims.is_empty() {
            self.claim_checks.extend(&due);
        }

        let mut probe = last_sync.conflict_probe(&due);
        probe.claims = claims;

        let peers = last_sync
            .nodes
            .candidates
            .iter()
            .filter(|(name, _)| *name != ctx.node_name());
        let peer_ips = peers.flat_map(|(_, peer)| peer.addresses.iter().map(ipnet::IpNet::addr));
        // A Node may list an address of a Service. That does not make its former owner a foreign host.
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

/// The hosts whose replies are conflicts. A node counts as one with an agent if it had one at either end of the probe.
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
            // With IPVS and without strict ARP, every node replies for all Services. They have the same kube-proxy.
            HostKind::AgentlessNode => ip.is_ipv6() || ctx.peer_view.arp_flux_interfaces.is_empty(),
            HostKind::Foreign => true,
        };
        is_conflict.then_some((ip, (host.mac, kind)))
    });
    conflicts.collect()
}

/// Whether an agent may have announced this address, and left it on its node when it stopped.
fn may_be_retained(ctx: &Context, ip: IpAddr) -> bool {
    let cluster = &ctx.cluster;
    cluster.managed_services().has_vip(ip) && !cluster.is_new_vip(ip) && !cluster.has_conflict(ip)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::liveness::members::NodeMeta;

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

    const ADDRESS: LinkAddress = (2, IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9)));
    const OTHER_MAC: Mac = [6; 6];

    /// Records a probe of an announced VIP. Returns whether the LBNode then lists a duplicate.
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
