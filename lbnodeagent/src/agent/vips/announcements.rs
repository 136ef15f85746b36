//! Announces local VIPs to neighbours with ARP and NDP, and tracks the routed VIPs that the routing daemon should
//! advertise.

use std::collections::BTreeSet;
use std::net::IpAddr;

use decisions::Uptime;
use decisions::placement::neighbor::RoutinePace;
use decisions::placement::plan::{Placement, VipPlan};
use decisions::placement::reconcile_scope::{LinkAddress, ReconcileScope};
use linux::neighbor::AnnounceTarget;
use linux::reannounce::{AnnouncedVips, ReannounceSchedule};
use liveness::timers::{LATE_RECLAIM_DELAY, LATE_RECLAIM_INTERVAL};

use crate::agent::effect::{AnnouncedVipsDelta, Effect};
use crate::agent::effect_queue::EffectQueue;
use crate::agent::full_sync_result::FullSyncResult;

/// The VIPs that this node announces.
#[derive(Debug, Default)]
pub(super) struct VipAnnouncements {
    /// The local VIPs, which are reannounced periodically.
    local: AnnouncedVips,
    schedule: ReannounceSchedule,
    late_reclaim_at: Option<Uptime>,
    late_reclaim_blocked_until: Uptime,
    /// The routed VIPs. The agent checks that the routing daemon advertises them.
    routed: BTreeSet<IpAddr>,
}

impl VipAnnouncements {
    /// The local VIPs, each with the link and MAC address that it is announced with.
    pub(super) const fn local_vips(&self) -> &AnnouncedVips {
        &self.local
    }

    /// Announces each local VIP that is new on its link or whose MAC address has changed, for example because a bond
    /// switched its active port.
    pub(super) fn announce_to_neighbors(
        &mut self,
        last_sync: &FullSyncResult,
        plan: &VipPlan,
        scope: &ReconcileScope,
        added: &BTreeSet<LinkAddress>,
        effects: &mut EffectQueue,
    ) {
        let Some(schedule) = last_sync.config.announcements else {
            self.update_local(scope, AnnouncedVips::new(), effects);
            return;
        };

        let to_target = |(ip, placement): (&IpAddr, &Placement)| match placement {
            Placement::Local(placed) => Some((*ip, last_sync.announce_target((placed.address.link, *ip))?)),
            _ => None,
        };
        let local: AnnouncedVips = plan.placements.iter().filter_map(to_target).collect();
        let moved = self.update_local(scope, local.clone(), effects);

        // Don't announce on a link where this node hears no other host. That would attract clients away from the node
        // that has taken over. A changed MAC address is announced anyway, because a failed bond port may be the reason
        // that the link is silent.
        let is_added = |link, ip| added.contains(&(link, ip)) && !last_sync.blocks_takeovers_on(link);
        let is_new = |target: &&AnnounceTarget| moved.contains(&target.ip) || is_added(target.link, target.ip);
        for target in local.values().filter(is_new) {
            effects.push(Effect::Announce {
                target: *target,
                schedule,
                verify_ownership: last_sync.config.verify_before_send,
            });
        }
    }

    /// Replaces the local VIPs in `scope`. Returns those whose link or MAC has changed.
    fn update_local(
        &mut self,
        scope: &ReconcileScope,
        local: AnnouncedVips,
        effects: &mut EffectQueue,
    ) -> BTreeSet<IpAddr> {
        let before = scope.extract_from(&mut self.local);
        let is_changed = |(ip, target): &(&IpAddr, &AnnounceTarget)| before.get(ip) != Some(*target);
        let change = AnnouncedVipsDelta {
            updated: local.iter().filter(is_changed).map(|(_, target)| *target).collect(),
            removed: before.keys().filter(|ip| !local.contains_key(ip)).copied().collect(),
        };
        let moved = change
            .updated
            .iter()
            .map(|target| target.ip)
            .filter(|ip| before.contains_key(ip))
            .collect();

        self.local.extend(local);
        if change != AnnouncedVipsDelta::default() {
            effects.push(Effect::UpdateAnnouncedVips(change));
        }
        moved
    }

    /// Handles a peer's notice that it took over this node's VIPs, by reannouncing all local VIPs. Each peer repeats
    /// its notice many times per second, so only the first notice is logged.
    pub(super) fn handle_takeover_notice(&self, effects: &mut EffectQueue) {
        if !self.local.is_empty() && !self.schedule.is_reclaiming() && !effects.is_reannounce_requested() {
            tracing::info!("another node announced addresses of this node meanwhile: announcing them again");
        }
        effects.request_reannounce();
    }

    /// Schedules a delayed reannouncement of the local VIPs, after another node has announced one of them. That node
    /// may soon discover that it is isolated, and release the VIP without being able to tell this node.
    pub(super) fn reclaim_later(&mut self, now: Uptime) {
        if now >= self.late_reclaim_blocked_until {
            self.late_reclaim_at = Some(now + LATE_RECLAIM_DELAY);
            self.late_reclaim_blocked_until = now + LATE_RECLAIM_INTERVAL;
        }
    }

    pub(super) fn reannounce_due(&mut self, now: Uptime, pace: &mut RoutinePace, effects: &mut EffectQueue) {
        if effects.take_refresh_request() {
            self.schedule.refresh(now);
        }
        if self.late_reclaim_at.take_if(|at| *at <= now).is_some() {
            effects.request_reannounce();
        }
        let reclaim = effects.take_reannounce_request();
        let targets = self.schedule.poll(now, &self.local, reclaim, pace);
        if !targets.is_empty() {
            effects.push(Effect::Reannounce(targets));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Uptime> {
        self.schedule
            .next_deadline()
            .into_iter()
            .chain(self.late_reclaim_at)
            .min()
    }

    pub(super) const fn routed_vips(&self) -> &BTreeSet<IpAddr> {
        &self.routed
    }

    pub(super) fn update_routed(&mut self, scope: &ReconcileScope, routed: impl IntoIterator<Item = IpAddr>) {
        match scope {
            ReconcileScope::All => self.routed.clear(),
            ReconcileScope::Vips(vips) => vips.iter().for_each(|vip| _ = self.routed.remove(vip)),
        }
        self.routed.extend(routed);
    }

    pub(super) fn stop_local(&mut self, effects: &mut EffectQueue) {
        self.update_local(&ReconcileScope::All, AnnouncedVips::new(), effects);
    }
}
