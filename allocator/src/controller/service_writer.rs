//! Schedules writes to Services. Many Services can be written concurrently, but each has at most one PATCH in flight. A
//! write is retried with backoff if it fails, or if another client keeps reverting it.

use std::collections::{BTreeMap, HashMap, HashSet};

use crds::ServiceKey;
use daemon::{ApiError, WriteLimiter, WriteReadiness};
use serde_json::Value;

use super::context::Context;
use super::effects::{Effect, PatchTarget, ServiceWriteOutcome};
use super::repair_limiter::RepairLimiter;
use super::service_cache::KeyedService;
use super::timer_key::TimerKey;

#[derive(Debug, Default)]
pub(super) struct ServiceWriter {
    limiter: WriteLimiter<ServiceKey>,
    repairs: RepairLimiter,
    /// The Services to reconcile again once their current write has finished.
    deferred: HashSet<ServiceKey>,
    /// The Services that are waiting for a free write slot, keyed by their position in the queue.
    queue: BTreeMap<u64, ServiceKey>,
    positions: HashMap<ServiceKey, u64>,
    next_position: u64,
}

impl ServiceWriter {
    pub(super) fn is_in_flight(&self, key: &ServiceKey) -> bool {
        self.limiter.is_in_flight(key)
    }

    /// If a Service can't be written now, schedules another attempt and returns `true`. The caller then skips the
    /// reconcile, because queueing thousands of patches would use too much memory.
    pub(super) fn defer_if_blocked(&mut self, ctx: &mut Context, key: &ServiceKey) -> bool {
        match self.limiter.readiness(key, ctx.now.uptime) {
            WriteReadiness::Ready => return false,
            WriteReadiness::After(delay) => ctx.set_timer_if_earlier(TimerKey::RetryWrite(key.clone()), delay),
            WriteReadiness::Busy if self.is_in_flight(key) => _ = self.deferred.insert(key.clone()),
            WriteReadiness::Busy if self.positions.contains_key(key) => {}
            WriteReadiness::Busy => {
                self.queue.insert(self.next_position, key.clone());
                self.positions.insert(key.clone(), self.next_position);
                self.next_position += 1;
            }
        }
        true
    }

    /// Removes and returns the first Service in the queue, unless all write slots are still busy.
    pub(super) fn pop_unblocked(&mut self, ctx: &Context) -> Option<ServiceKey> {
        let (_, key) = self.queue.first_key_value()?;
        if !self.is_in_flight(key) && self.limiter.readiness(key, ctx.now.uptime) == WriteReadiness::Busy {
            return None;
        }
        self.positions.remove(key);
        self.queue.pop_first().map(|(_, key)| key)
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Starts writing `patch`. Does nothing if it is `None`, or if it has to wait because another client keeps
    /// reverting it.
    pub(super) fn write(
        &mut self,
        ctx: &mut Context,
        service: &KeyedService,
        target: PatchTarget,
        patch: Option<Value>,
    ) {
        if let Some(patch) = patch.and_then(|patch| self.repairs.admit_patch(ctx, service, target, patch)) {
            self.limiter.begin(service.key.clone());
            let service = service.key.clone();
            ctx.push_effect(Effect::WriteService { service, target, patch });
        }
    }

    /// Records the result of a write. Returns whether a reconcile was deferred while the write was in flight.
    pub(super) fn finish_write(
        &mut self,
        ctx: &mut Context,
        key: &ServiceKey,
        result: &Result<ServiceWriteOutcome, ApiError>,
    ) -> bool {
        let is_applied = matches!(result, Ok(ServiceWriteOutcome::Applied(_)));
        self.repairs.finish_write(ctx, key, is_applied);

        // A 404 isn't a failure, because the watch will report that the Service was deleted.
        let error = result.as_ref().err().filter(|error| !error.is_not_found());
        let should_log = self.limiter.finish(key, error, ctx.now.uptime);
        if let Some(error) = error {
            ctx.metrics.client.update_errors.inc();
            if should_log {
                tracing::warn!(service = %key, %error, "write failed, will try again");
            }
        }
        self.deferred.remove(key)
    }

    /// Call this when no other client has reverted a write to the Service for a while.
    pub(super) fn end_repairs(&mut self, key: &ServiceKey) {
        self.repairs.end_series(key);
    }

    pub(super) fn forget(&mut self, key: &ServiceKey) {
        self.limiter.forget(key);
        self.repairs.forget(key);
        self.deferred.remove(key);
        if let Some(position) = self.positions.remove(key) {
            self.queue.remove(&position);
        }
    }

    /// Whether the writer remembers nothing except the last write to each of `services`.
    pub(super) fn is_idle(&self, services: impl Iterator<Item = ServiceKey>) -> bool {
        self.repairs.is_idle(services) && self.deferred.is_empty() && self.queue.is_empty() && self.positions.is_empty()
    }
}
