//! Repeated events: the API server forgets events after an hour, and `kubectl describe` shows nothing else of why a
//! Service waits.
//!
//! So it is told again. When follows from the time that the condition has, so that neither a restart nor another allocator makes a gap.

use std::time::Duration;

use crds::ServiceKey;
use crds::event::{Notice, Reason};
use crds::record;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;

use super::{Controller, Timer};

/// How often it is told again. Events are kept for an hour, unless the API server was told otherwise (`--event-ttl`).
const EVERY: Duration = Duration::from_mins(45);

/// How long it is until something is told again that began then.
fn until_next(since: Option<Timestamp>, now: Timestamp) -> Duration {
    let age = since.map_or(Duration::ZERO, |since| now.duration_since(since).unsigned_abs());
    let over = Duration::from_secs(age.as_secs() % EVERY.as_secs());
    EVERY.saturating_sub(over)
}

/// Since when a condition of a Service says that something is not so.
fn not_since(service: &Service, type_: &str) -> Option<Timestamp> {
    let said = record::condition(service, type_).filter(|said| said.status == "False")?;
    Some(said.last_transition_time.0)
}

impl Controller {
    /// Events of a Service whose cause persists.
    fn lasting(&self, key: &ServiceKey, service: &Service) -> Vec<Notice> {
        let is_waiting = not_since(service, record::ALLOCATED).is_some();
        let told = self.states.get(key).told.iter();
        let lasting = told.filter(|notice| match notice.reason {
            Reason::AllocationFailed | Reason::StatusOverwritten => is_waiting,
            Reason::NotAnnounced | Reason::NotWritten => true,
            _ => false,
        });
        lasting.cloned().collect()
    }

    /// Sees to it that what a Service was told is told again before its event expires, and not when it is over.
    pub(super) fn plan_reminder(&mut self, key: &ServiceKey, service: &Service) {
        let alarm = Timer::Reminder(key.clone());
        if self.lasting(key, service).is_empty() {
            self.timers.cancel(&alarm);
        } else if !self.timers.is_set(&alarm) {
            let since = [record::ALLOCATED, record::ANNOUNCED].map(|type_| not_since(service, type_));
            let next = until_next(since.into_iter().flatten().max(), self.now.wall_clock);
            self.timers.set(alarm, self.now.uptime + next);
        }
    }

    /// Tells a Service that something of it is set back. Other controllers may change it again each second: it is told once for as long
    /// as the event is there.
    pub(super) fn tell_of_setting_back(&mut self, key: &ServiceKey, service: &Service, notice: Notice) {
        let (now, reason) = (self.now.uptime, notice.reason);
        let last = self.states.get(key).set_back.get(&reason);
        if last.is_none_or(|last| now >= *last + EVERY) {
            self.states.change(key, |state| state.set_back.insert(reason, now));
            tracing::warn!(service = %key, %reason, message = %notice.message, "warning event for a Service");
            self.effects.emit_event(service, notice);
        }
    }

    /// Tells a Service again what is still so.
    pub(super) fn remind(&mut self, key: &ServiceKey) {
        let Some(service) = self.service(key) else { return };
        for notice in self.lasting(key, &service) {
            self.effects.emit_event(&service, notice);
        }
        self.plan_reminder(key, &service);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_starts_anew_goes_on_with_the_same_times() {
        let since = Timestamp::UNIX_EPOCH;
        for (age, left) in [(0, 2_700), (1, 2_699), (2_699, 1), (2_700, 2_700), (10_000, 800)] {
            let now = Timestamp::from_second(age).unwrap();
            assert_eq!(until_next(Some(since), now), Duration::from_secs(left), "{age}");
        }
        assert_eq!(until_next(None, since), EVERY);
    }
}
