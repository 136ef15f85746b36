//! The agent's pending work: the effects of the current step, and the deadlines for later steps.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::event::Notice;
use daemon::Timers;
use decisions::Uptime;
use decisions::placement::reconcile_scope::ReconcileScope;
use k8s_openapi::api::core::v1::ObjectReference;

use super::effect::Effect;

/// The delay before a failed operation is retried.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After the agent has changed addresses, it batches further Service changes for this long. To add an address, the
/// kernel scans all of the interface's addresses. With 10,000 addresses, one addition takes about 1 ms, but additions
/// in quick succession take only a third as long.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// The effects to execute, in order, and the VIPs to reconcile later.
#[derive(Debug, Default)]
pub(crate) struct EffectQueue {
    pending: Vec<Effect>,
    /// Set if neighbours may be sending this node's VIP traffic to another node. All local VIPs are then reannounced
    /// together.
    is_reannounce_requested: bool,
    /// Set if there is a small chance that neighbours have outdated ARP or NDP entries. The local VIPs are then
    /// reannounced gradually, one at a time.
    is_refresh_requested: bool,
    full_sync_at: Option<Uptime>,
    vip_timers: Timers<IpAddr, Uptime>,
    /// The VIPs to reconcile in the next step, in addition to the VIPs of changed Services.
    dirty: BTreeSet<IpAddr>,
    /// The VIPs of changed Services aren't reconciled before this time.
    batch_until: Uptime,
}

impl EffectQueue {
    pub(crate) fn push(&mut self, effect: Effect) {
        self.pending.push(effect);
    }

    pub(crate) fn emit_event(&mut self, object: ObjectReference, notice: Notice) {
        self.push(Effect::EmitEvent(Box::new(object), notice));
    }

    pub(crate) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.pending)
    }

    /// Requests that all local VIPs be reannounced at the end of the step.
    pub(crate) const fn request_reannounce(&mut self) {
        self.is_reannounce_requested = true;
    }

    pub(crate) const fn is_reannounce_requested(&self) -> bool {
        self.is_reannounce_requested
    }

    pub(crate) fn take_reannounce_request(&mut self) -> bool {
        std::mem::take(&mut self.is_reannounce_requested)
    }

    /// Requests that the local VIPs be reannounced gradually.
    pub(crate) const fn request_refresh(&mut self) {
        self.is_refresh_requested = true;
    }

    pub(crate) fn take_refresh_request(&mut self) -> bool {
        std::mem::take(&mut self.is_refresh_requested)
    }

    /// Schedules a full sync, unless an earlier one is scheduled.
    pub(crate) fn requeue_all(&mut self, deadline: Uptime) {
        self.full_sync_at = Some(self.full_sync_at.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Schedules the reconciliation of a VIP, unless an earlier one is scheduled.
    pub(crate) fn requeue_vip(&mut self, vip: IpAddr, deadline: Uptime) {
        self.vip_timers.set_if_earlier(vip, deadline);
    }

    /// Marks VIPs to be reconciled in the next step.
    pub(crate) fn mark_dirty(&mut self, vips: impl IntoIterator<Item = IpAddr>) {
        self.dirty.extend(vips);
    }

    /// Holds back further Service changes for [`BATCH_DELAY`].
    pub(crate) fn start_batching(&mut self, now: Uptime) {
        self.batch_until = now + BATCH_DELAY;
    }

    pub(crate) fn next_deadline(&self) -> Option<Uptime> {
        let next_vip = self.vip_timers.next_deadline();
        self.full_sync_at.into_iter().chain(next_vip).min()
    }

    /// Returns the VIPs that are waiting for the current batch to end.
    pub(crate) fn batched_vips(&self) -> impl Iterator<Item = IpAddr> {
        self.vip_timers.expired(self.batch_until).copied()
    }

    /// Removes and returns the VIPs that must be reconciled now. The `scope` argument holds the VIPs of changed
    /// Services.
    pub(crate) fn take_due_scope(
        &mut self,
        now: Uptime,
        mut scope: ReconcileScope,
        is_full_sync: bool,
    ) -> ReconcileScope {
        if now < self.batch_until
            && let ReconcileScope::Vips(vips) = &mut scope
        {
            for vip in std::mem::take(vips) {
                self.vip_timers.set_if_earlier(vip, self.batch_until);
            }
        }

        scope.add(std::mem::take(&mut self.dirty));
        scope.add(self.vip_timers.expired(now).copied());
        if is_full_sync || self.full_sync_at.is_some_and(|deadline| deadline <= now) {
            scope = ReconcileScope::All;
        }

        match &scope {
            ReconcileScope::All => {
                self.full_sync_at = None;
                self.vip_timers.clear();
            }
            ReconcileScope::Vips(vips) => vips.iter().for_each(|vip| self.vip_timers.cancel(vip)),
        }
        scope
    }
}
