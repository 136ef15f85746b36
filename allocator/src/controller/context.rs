//! The state that all of the controller's components share: configuration, time, ledger, timers and effects.

use std::time::Duration;

use crds::Classes;
use crds::event::Notice;
use crds::store::{ObjectKey, Store};
use daemon::{Now, Timers};
use decisions::Uptime;
use decisions::allocation::ledger::Ledger;
use kube::Resource;

use super::effects::Effect;
use super::timer_key::TimerKey;
use crate::ipam::NetboxCredentials;
use crate::metrics::AllocatorMetrics;

/// Changes are batched for at least this long before the statuses of ServiceGroups and LBNodeAgents are written.
const MIN_STATUS_WRITE_DELAY: Duration = Duration::from_millis(250);
const BATCH_TIME_PER_GROUP: Duration = Duration::from_micros(2_500);
const MAX_BATCH_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub struct AllocatorConfig {
    /// The installation namespace. Only ServiceGroups in this namespace assign addresses.
    pub namespace: String,
    /// The load-balancer classes to serve.
    pub classes: Classes,
    /// This allocator's name, for use in events.
    pub instance: String,
    pub netbox: NetboxCredentials,
    /// Whether the installation has node agents, which report the VIPs that they announce.
    pub has_agents: bool,
    /// Whether to mark the Pods of dead nodes as not ready.
    pub marks_dead_pods: bool,
    /// Whether MetalLB's and Cilium's annotations are ignored, apart from a warning.
    pub ignores_foreign_annotations: bool,
}

#[derive(Default)]
pub(super) struct Context {
    pub(super) config: AllocatorConfig,
    pub(super) metrics: AllocatorMetrics,
    /// The time of the current step.
    pub(super) now: Now,
    pub(super) ledger: Ledger,
    pub(super) timers: Timers<TimerKey, Uptime>,
    /// The effects of the current step, in order.
    effects: Vec<Effect>,
    /// Whether the ledger contains the addresses of all existing Services. No address is assigned until it does.
    is_synced: bool,
    /// Whether to reconcile the waiting Services at the end of the step. This happens at most once per step. Otherwise,
    /// a thousand deletions would reconcile every waiting Service a thousand times.
    should_retry_waiting: bool,
}

impl Context {
    pub(super) const fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub(super) const fn finish_initial_sync(&mut self) {
        self.is_synced = true;
    }

    pub(super) fn push_effect(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Reconciles the waiting Services at the end of the step.
    pub(super) const fn retry_waiting(&mut self) {
        self.should_retry_waiting = true;
    }

    pub(super) const fn has_retry_request(&self) -> bool {
        self.should_retry_waiting
    }

    pub(super) fn take_retry_request(&mut self) -> bool {
        std::mem::take(&mut self.should_retry_waiting)
    }

    pub(super) fn emit_event<K: Resource<DynamicType = ()>>(&mut self, object: &K, notice: Notice) {
        let reference = Box::new(object.object_ref(&()));
        self.effects.push(Effect::EmitEvent(reference, notice));
    }

    /// Sets a timer, or replaces its deadline.
    pub(super) fn set_timer(&mut self, timer: TimerKey, delay: Duration) {
        self.timers.set(timer, self.now.uptime + delay);
    }

    pub(super) fn set_timer_if_earlier(&mut self, timer: TimerKey, delay: Duration) {
        self.timers.set_if_earlier(timer, self.now.uptime + delay);
    }

    pub(super) fn set_timer_if_unset(&mut self, timer: TimerKey, delay: Duration) {
        if !self.timers.is_set(&timer) {
            self.set_timer(timer, delay);
        }
    }

    /// How long to batch changes before a pass over all ServiceGroups. The time grows with the cost of a pass, so that
    /// a burst of changes takes a constant share of the CPU.
    pub(super) fn group_batch_time(&self) -> Duration {
        let groups = u32::try_from(self.ledger.group_count()).unwrap_or(u32::MAX);
        BATCH_TIME_PER_GROUP.saturating_mul(groups).min(MAX_BATCH_TIME)
    }

    pub(super) fn status_write_delay(&self) -> Duration {
        self.group_batch_time().max(MIN_STATUS_WRITE_DELAY)
    }

    /// Schedules a write of the ServiceGroup and LBNodeAgent statuses. If the timer is already set for a later retry,
    /// it is brought forward.
    pub(super) fn schedule_status_writes(&mut self) {
        self.set_timer_if_earlier(TimerKey::WriteStatuses, self.status_write_delay());
    }

    /// Call this when the set of free addresses changes. It updates the ServiceGroups' statuses, and retries the
    /// waiting Services.
    pub(super) fn free_addresses_changed(&mut self) {
        self.schedule_status_writes();
        self.should_retry_waiting = true;
    }

    /// Describes the unreadable field in an object's spec, if it has one. Returns `None` for objects outside the
    /// installation namespace, which are ignored anyway.
    pub(super) fn spec_fault<K: Resource<DynamicType = ()>>(
        &self,
        store: &Store<K>,
        key: &ObjectKey,
    ) -> Option<String> {
        let fault = store.spec_fault(key).filter(|_| key.0 == self.config.namespace);
        fault.map(ToOwned::to_owned)
    }
}
