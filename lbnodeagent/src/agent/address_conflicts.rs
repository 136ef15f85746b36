//! Foreign hosts that use addresses of Services. A VIP is probed before its first announcement, and periodically
//! afterwards.
//!
//! A node on which no agent runs is foreign too: it may hold the address of the API server, and nobody reports that.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use decisions::placement::conflict::ConflictDetector;
use decisions::placement::peer_state::PeerState;
use decisions::placement::plan::{DepartureAge, MemberState, VipPlan};
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};

use super::context::Context;
use super::effect::Effect;
use super::effect_queue::EffectQueue;
use super::full_sync_result::FullSyncResult;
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

/// So many claims of a failed node are answered in a row. Otherwise two nodes that consider each other dead would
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
    pub(super) upcoming_probe_at: Option<Duration>,
    defenses: BTreeMap<IpAddr, RecentDefenses>,
    /// For each running probe, the addresses of the nodes that had an agent when it started. An agent that answers and
    /// then leaves the gossip is no longer known when the probe ends.
    agents_at_probe_start: BTreeMap<LinkAddress, Arc<BTreeSet<IpAddr>>>,
}

/// The answers to claims of failed nodes to one VIP.
#[derive(Debug, Default)]
struct RecentDefenses {
    count: u32,
    expires_at: Duration,
}

impl ConflictTracker {
    pub(super) fn expire_results(&mut self, now: Duration) {
        self.detector.expire(now);
        self.defenses.retain(|_, defenses| now < defenses.expires_at);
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
    pub(super) fn schedule_upcoming_probe(&mut self, now: Duration) {
        let soon = now + UPCOMING_PROBE_DELAY;
        self.upcoming_probe_at = Some(self.upcoming_probe_at.map_or(soon, |at| at.min(soon)));
    }

    /// Announces a VIP again, because a node that cannot serve it has claimed it.
    pub(super) fn defend(&mut self, now: Duration, target: AnnounceTarget, effects: &mut EffectQueue) {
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
        let mut hosts = result.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot check addresses for conflicts: announcing them unchecked");
            BTreeMap::new()
        });
        effects.mark_dirty(probed.iter().map(|(_, ip)| *ip));

        let mut agents_at_start = None;
        for address in probed {
            agents_at_start = self.agents_at_probe_start.remove(address).or(agents_at_start);
        }
        if !hosts.is_empty() {
            let mut agents = agent_addresses(ctx, last_sync);
            agents.extend(agents_at_start.as_deref().into_iter().flatten());
            hosts.retain(|ip, host| is_foreign(ctx, *ip, host, &agents));
        }

        let mut decided = Vec::new();
        for &(link, ip) in probed {
            let node = hosts.get(&ip).filter(|host| host.node_address.is_some());
            let is_retained = node.is_some_and(|node| {
                !announced.contains_key(&ip)
                    && may_be_retained(ctx, ip)
                    && self.detector.record_retained(ctx.now.uptime, (link, ip), node.mac)
            });
            if !is_retained {
                decided.push((link, ip));
            }
        }

        let taken = hosts.into_iter().map(|(ip, host)| (ip, host.mac)).collect();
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

        let agents = Arc::new(agent_addresses(ctx, Some(last_sync)));
        let starts = due.iter().map(|address| (*address, Arc::clone(&agents)));
        self.agents_at_probe_start.extend(starts);

        let mut probe = last_sync.conflict_probe(&due);
        probe.claims = claims;

        let candidates = last_sync.nodes.candidates.iter();
        let peers = candidates.filter(|(name, _)| *name != ctx.node_name());
        // A node without an address on the link cannot be identified by one.
        let with_agent = peers.clone().filter(|(_, peer)| peer.state != LONG_GONE);
        let unnumbered_macs = with_agent.flat_map(|(_, peer)| &peer.unnumbered_macs);
        probe.local_macs.extend(unnumbered_macs);

        let peer_ips = peers.flat_map(|(_, peer)| peer.addresses.iter().map(ipnet::IpNet::addr));
        // A Node may list an address of a Service. That does not make its former owner a foreign host.
        let services = ctx.cluster.managed_services();
        let node_ips = ctx.peers.values().flatten().filter(|ip| !services.has_vip(**ip));
        probe.node_addresses = peer_ips.chain(node_ips.copied()).collect();

        effects.push(Effect::ProbeConflicts(due, probe));
    }
}

/// Whether the answer of a host is a conflict. That of a node with an agent is none: the node has not released the VIP
/// yet, or reports itself why it has the address.
fn is_foreign(ctx: &Context, ip: IpAddr, host: &AnsweringHost, agents: &BTreeSet<IpAddr>) -> bool {
    // With IPVS and without strict ARP, every node answers for all Services. All nodes have the same kube-proxy.
    let all_nodes_answer = ip.is_ipv4() && !ctx.peer_view.arp_flux_interfaces.is_empty();
    host.node_address
        .is_none_or(|node| !agents.contains(&node) && !all_nodes_answer)
}

/// The addresses of the nodes on which an agent runs, or was killed a moment ago.
fn agent_addresses(ctx: &Context, last_sync: Option<&FullSyncResult>) -> BTreeSet<IpAddr> {
    let candidates = last_sync.iter().flat_map(|last_sync| &last_sync.nodes.candidates);
    let recent = candidates.clone().filter(|(_, node)| node.state != LONG_GONE);
    let peer_states = ctx.peer_view.peer_states.iter();
    let answering = peer_states.filter(|(_, state)| **state == PeerState::Agent);

    let mut names: BTreeSet<&String> = ctx.peer_view.live_members.keys().collect();
    names.extend(recent.map(|(name, _)| name));
    names.extend(answering.map(|(target, _)| &target.node));

    let gossiped = candidates.filter(|(name, _)| names.contains(name));
    let gossiped = gossiped.flat_map(|(_, node)| node.addresses.iter().map(ipnet::IpNet::addr));
    let listed = names.iter().filter_map(|name| ctx.peers.get(*name)).flatten();
    gossiped.chain(listed.copied()).collect()
}

/// Whether an agent may have announced this address, and left it on its node when it stopped.
fn may_be_retained(ctx: &Context, ip: IpAddr) -> bool {
    let cluster = &ctx.cluster;
    cluster.managed_services().has_vip(ip) && !cluster.is_new_vip(ip) && !cluster.has_conflict(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_defended(tracker: &mut ConflictTracker, millisecond: u64) -> bool {
        let target = AnnounceTarget {
            link: 1,
            mac: [2; 6],
            ip: [10, 0, 0, 1].into(),
            is_router: false,
        };
        let mut effects = EffectQueue::default();
        tracker.defend(Duration::from_millis(millisecond), target, &mut effects);
        !effects.take_effects().is_empty()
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
