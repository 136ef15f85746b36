//! Foreign hosts that use addresses of Services. A VIP is probed before its first announcement, and periodically
//! afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use decisions::placement::conflict::{ConflictDetector, ProbeResult};
use decisions::placement::plan::VipPlan;
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};

use super::context::Context;
use super::effect::Effect;
use super::effect_queue::EffectQueue;
use super::full_sync_result::FullSyncResult;
use crate::vips::neighbor::AnnounceSchedule;
use crate::vips::neighbor::frame::Mac;
use crate::vips::reannounce::AnnouncedVips;

const DEFENSE_ANNOUNCEMENT: AnnounceSchedule = AnnounceSchedule {
    initial_delay: Duration::ZERO,
    count: 1,
    interval: Duration::ZERO,
};
/// Time from a change until the addresses that Services will get next are probed.
const UPCOMING_PROBE_DELAY: Duration = Duration::from_millis(100);

/// Results of conflict probes, and the time of the next one.
#[derive(Debug, Default)]
pub(super) struct ConflictTracker {
    detector: ConflictDetector,
    upcoming_probe_at: Option<Duration>,
}

impl ConflictTracker {
    pub(super) const fn detector(&self) -> &ConflictDetector {
        &self.detector
    }

    /// The foreign host that has an address on a link.
    pub(super) fn foreign_host(&self, (link, ip): LinkAddress) -> Option<Mac> {
        match self.detector.result_for(link, ip)? {
            ProbeResult::Taken(mac) => Some(mac),
            ProbeResult::Free => None,
        }
    }

    pub(super) fn expire_results(&mut self, now: Duration) {
        self.detector.expire(now);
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
        start_probe(ctx, due, BTreeMap::new(), last_sync, effects);
    }

    /// After a change, Services may get other addresses next.
    pub(super) fn schedule_upcoming_probe(&mut self, now: Duration) {
        let soon = now + UPCOMING_PROBE_DELAY;
        self.upcoming_probe_at = Some(self.upcoming_probe_at.map_or(soon, |at| at.min(soon)));
    }

    pub(super) const fn next_deadline(&self) -> Option<Duration> {
        self.upcoming_probe_at
    }

    /// Probes the addresses that Services will get next, so that no Service has to wait for a probe.
    pub(super) fn probe_upcoming(
        &mut self,
        ctx: &Context,
        upcoming: &BTreeSet<LinkAddress>,
        last_sync: &FullSyncResult,
        effects: &mut EffectQueue,
    ) {
        self.upcoming_probe_at = None;
        if last_sync.config.detects_conflicts {
            let (due, recheck_in) = self.detector.due_preprobes(ctx.now.uptime, upcoming);
            self.upcoming_probe_at = recheck_in.map(|wait| ctx.now.uptime + wait);
            start_probe(ctx, due, BTreeMap::new(), last_sync, effects);
        }
    }

    /// Probes a host that claims an address of this node. If the host is no node, the address is defended and the
    /// Service gets an event: see [`Self::handle_probe_result`]. Claims of nodes are normal: they follow a takeover.
    pub(super) fn handle_claim(
        &mut self,
        ctx: &Context,
        address: LinkAddress,
        mac: Mac,
        announced: &AnnouncedVips,
        last_sync: &FullSyncResult,
        effects: &mut EffectQueue,
    ) {
        let (link, ip) = address;
        let is_local_vip = announced
            .get(&ip)
            .is_some_and(|target| target.link == link && target.mac != mac);
        let mut macs = last_sync.nodes.candidates.values().flat_map(|node| node.macs.values());
        let is_foreign = is_local_vip && macs.all(|node_mac| *node_mac != mac);

        if last_sync.config.detects_conflicts
            && is_foreign
            && self.detector.record_foreign_claim(ctx.now.uptime, address)
        {
            start_probe(ctx, vec![address], BTreeMap::from([(ip, mac)]), last_sync, effects);
        }
    }

    pub(super) fn handle_probe_result(
        &mut self,
        ctx: &Context,
        probed: &[LinkAddress],
        result: io::Result<BTreeMap<IpAddr, Mac>>,
        announced: &AnnouncedVips,
        effects: &mut EffectQueue,
    ) {
        let taken = result.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot check addresses for conflicts: announcing them unchecked");
            BTreeMap::new()
        });
        self.detector.record_results(ctx.now.uptime, probed, &taken);
        effects.mark_dirty(probed.iter().map(|(_, ip)| *ip));

        for ip in self.detector.taken_addresses(probed) {
            // Only one announcement: with more, both hosts would go on forever (RFC 5227 section 2.4).
            if let Some(target) = announced.get(&ip).copied() {
                effects.push(Effect::Announce {
                    target,
                    schedule: DEFENSE_ANNOUNCEMENT,
                    verify_ownership: true,
                });
            }
        }
    }
}

fn start_probe(
    ctx: &Context,
    due: Vec<LinkAddress>,
    claims: BTreeMap<IpAddr, Mac>,
    last_sync: &FullSyncResult,
    effects: &mut EffectQueue,
) {
    if due.is_empty() {
        return;
    }

    let mut probe = last_sync.conflict_probe(&due);
    probe.claims = claims;

    let candidates = last_sync.nodes.candidates.iter();
    let peers = candidates.filter(|(name, _)| *name != ctx.node_name());
    let peer_ips = peers.flat_map(|(_, peer)| peer.addresses.iter().map(ipnet::IpNet::addr));
    // A Node may list an address of a Service. That does not make its former owner a foreign host.
    let services = ctx.cluster.managed_services();
    let node_ips = ctx.peers.values().flatten().filter(|ip| !services.has_vip(**ip));
    probe.node_addresses = peer_ips.chain(node_ips.copied()).collect();

    effects.push(Effect::ProbeConflicts(due, probe));
}
