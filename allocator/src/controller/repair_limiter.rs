//! Rate-limits writes to Services whose annotations, status or finalizers another client keeps reverting.
//!
//! A *repair* is a write that has the same result as the previous one, or that restores the status condition recording
//! the Service's addresses. When that condition is restored, the agents announce the VIP again, and writing their
//! reports counts as a repair too. All other writes contain new information, and are never delayed.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use crds::record::ServiceRecord;
use crds::service::ingress_entries;
use crds::{ServiceKey, annotations, conflict, record};
use decisions::Uptime;
use decisions::allocation::report::other_writers::UndonePart;
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use super::context::Context;
use super::effects::{Effect, PatchTarget};
use super::service_cache::KeyedService;
use super::service_events::REPEAT_INTERVAL;
use super::timer_key::TimerKey;

/// How many times in quick succession a reverted write is repeated without delay. This allows for a script that edits a
/// Service several times.
const IMMEDIATE_REPAIRS: usize = 12;
/// The delays before further repairs, once the immediate ones are used up. The last delay applies to all later repairs.
const REPAIR_DELAY_SECONDS: [u64; 4] = [1, 4, 16, 60];
/// A series of repairs ends if none has been needed for this long.
const SERIES_TIMEOUT: Duration = Duration::from_mins(3);
const TARGETS: [PatchTarget; 2] = [PatchTarget::Status, PatchTarget::Finalizers];

#[derive(Debug, Default)]
pub(super) struct RepairLimiter {
    /// A digest of the last successful write to each Service, keyed by [`slot_of`]. Every Service has an entry, so
    /// entries must be small.
    written: HashMap<u64, WriteDigest>,
    in_flight: HashMap<ServiceKey, PendingWrite>,
    series: HashMap<ServiceKey, RepairSeries>,
}

/// Hashes of the state that a write leaves a Service in.
#[derive(Debug)]
struct WriteDigest {
    /// A hash of the addresses, the finalizers, and the conditions that the allocator decides itself.
    decision: u64,
    /// A hash of the conditions that are derived from the agents' reports.
    reports: u64,
}

#[derive(Debug)]
struct PendingWrite {
    slot: u64,
    digest: WriteDigest,
    is_repair: bool,
    /// Whether the write restores the condition that records the Service's VIPs. The agents have withdrawn those VIPs,
    /// and will then announce them again.
    causes_report: bool,
}

#[derive(Debug, Default)]
struct RepairSeries {
    count: usize,
    next_repair_at: Uptime,
    next_report_at: Uptime,
    /// Whether the agents' next report will be a result of the last repair. Writing that report then counts as a repair
    /// too.
    expects_report: bool,
}

impl RepairLimiter {
    /// Returns the patch if it may be written now. If it repeats a write that another client keeps reverting, it may
    /// have to wait. In that case, this returns `None` and schedules another reconcile.
    pub(super) fn admit_patch(
        &mut self,
        ctx: &mut Context,
        service: &KeyedService,
        target: PatchTarget,
        patch: Value,
    ) -> Option<Value> {
        let key = &service.key;
        let slot = slot_of(key, target);
        let digest = match target {
            PatchTarget::Status => status_digest(service, &patch),
            PatchTarget::Finalizers => WriteDigest {
                decision: digest_of(patch.pointer("/metadata/finalizers").map(Value::to_string)),
                reports: 0,
            },
        };

        // Agents withdraw a VIP if the condition that records it is removed. In that case, a change in their reports
        // isn't new information.
        let has_record = ServiceRecord::read(service).granted_since().is_some();
        let last = self.written.get(&slot).filter(|last| last.decision == digest.decision);
        let expects_report = self.series.get(key).is_some_and(|series| series.expects_report);
        let is_repair = last.is_some_and(|last| !has_record || expects_report || last.reports == digest.reports);

        let now = ctx.now.uptime;
        let series = self.series.get_mut(key).filter(|_| is_repair);
        let Some(series) = series.filter(|series| now < series.next_repair_at) else {
            let write = PendingWrite {
                slot,
                digest,
                is_repair,
                causes_report: !has_record && is_unannounced(service, &patch),
            };
            self.in_flight.insert(key.clone(), write);
            return Some(patch);
        };

        ctx.timers
            .set_if_earlier(TimerKey::RetryWrite(key.clone()), series.next_repair_at);
        if now >= series.next_report_at {
            series.next_report_at = now + REPEAT_INTERVAL;
            ctx.push_effect(Effect::ReadWriters(key.clone(), undone_part(target, &patch)));
        }
        None
    }

    /// Records the result of a write. Failed writes are ignored.
    pub(super) fn finish_write(&mut self, ctx: &mut Context, key: &ServiceKey, is_applied: bool) {
        let Some(write) = self.in_flight.remove(key).filter(|_| is_applied) else {
            return;
        };
        self.written.insert(write.slot, write.digest);
        if !write.is_repair {
            if let Some(series) = self.series.get_mut(key) {
                series.expects_report = false;
            }
            return;
        }

        let series = self.series.entry(key.clone()).or_default();
        series.count += 1;
        if let Some(index) = series.count.checked_sub(IMMEDIATE_REPAIRS) {
            let seconds = REPAIR_DELAY_SECONDS.get(index).or(REPAIR_DELAY_SECONDS.last());
            series.next_repair_at = ctx.now.uptime + Duration::from_secs(seconds.copied().unwrap_or_default());
            series.expects_report = write.causes_report;
        }
        ctx.set_timer(TimerKey::EndRepairs(key.clone()), SERIES_TIMEOUT);
    }

    pub(super) fn end_series(&mut self, key: &ServiceKey) {
        self.series.remove(key);
    }

    pub(super) fn forget(&mut self, key: &ServiceKey) {
        self.end_series(key);
        self.in_flight.remove(key);
        for target in TARGETS {
            self.written.remove(&slot_of(key, target));
        }
    }

    /// Whether the limiter remembers nothing except the last write to each of `services`.
    pub(super) fn is_idle(&self, services: impl Iterator<Item = ServiceKey>) -> bool {
        let slots = services.flat_map(|key| TARGETS.map(|target| slot_of(&key, target)));
        let known = slots.filter(|slot| self.written.contains_key(slot));
        known.count() == self.written.len() && self.in_flight.is_empty() && self.series.is_empty()
    }
}

fn digest_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn slot_of(key: &ServiceKey, target: PatchTarget) -> u64 {
    digest_of((key, target == PatchTarget::Status))
}

/// Hashes the addresses and the allocator's conditions as they will be after `patch`. Annotations are left out, because
/// they only repeat the same information.
fn status_digest(service: &Service, patch: &Value) -> WriteDigest {
    let patched = patch.pointer("/status/conditions").and_then(Value::as_array);
    let conditions: Vec<[&str; 3]> = if let Some(patched) = patched {
        let fields = |condition| ["type", "reason", "message"].map(|field| text_of(condition, field));
        patched.iter().map(fields).collect()
    } else {
        let current = record::conditions(service).iter();
        current.map(|old| [&*old.type_, &*old.reason, &*old.message]).collect()
    };
    let addresses: Vec<&str> = match patch.pointer("/status/loadBalancer/ingress") {
        Some(patched) => patched
            .as_array()
            .into_iter()
            .flatten()
            .map(|entry| text_of(entry, "ip"))
            .collect(),
        None => ingress_entries(service)
            .filter_map(|entry| entry.ip.as_deref())
            .collect(),
    };

    // Combine the hashes with XOR, because the other client may have reordered the conditions.
    let mut digest = WriteDigest {
        decision: digest_of(addresses),
        reports: 0,
    };
    for condition @ [type_, ..] in conditions {
        if [
            record::ANNOUNCED,
            record::OWNERS,
            record::WAS_ANNOUNCED,
            conflict::CONDITION,
        ]
        .contains(&type_)
        {
            digest.reports ^= digest_of(condition);
        } else if type_.starts_with(annotations::KEY_PREFIX) {
            digest.decision ^= digest_of(condition);
        }
    }
    digest
}

/// Whether the Service won't have a true `Announced` condition after `patch`.
fn is_unannounced(service: &Service, patch: &Value) -> bool {
    let Some(conditions) = patch.pointer("/status/conditions").and_then(Value::as_array) else {
        return !ServiceRecord::read(service).is_announced();
    };
    !conditions
        .iter()
        .any(|condition| text_of(condition, "type") == record::ANNOUNCED && text_of(condition, "status") == "True")
}

fn text_of<'a>(object: &'a Value, field: &str) -> &'a str {
    object.get(field).and_then(Value::as_str).unwrap_or_default()
}

fn undone_part(target: PatchTarget, patch: &Value) -> UndonePart {
    match target {
        PatchTarget::Finalizers => UndonePart::Finalizers,
        PatchTarget::Status if patch.get("status").is_some() => UndonePart::Status,
        PatchTarget::Status => UndonePart::Annotations,
    }
}
