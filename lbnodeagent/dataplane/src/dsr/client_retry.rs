//! Decides when to resume forwarding for clients whose connections have failed. The caller passes in the time.
//!
//! After one of a client's connections has failed, the kernel stops forwarding that client's connections for five
//! minutes, and leaves them to kube-proxy. If the fault was brief and the client is a proxy or NAT gateway with many
//! users, that is too long. The agent therefore ends the wait early, once per fault. This is called an *early retry*.

use std::time::Duration;

use decisions::Uptime;

use super::counters::{CounterValues, FlowCounter};

/// How long after a client's failure the agent resumes forwarding its connections.
pub(super) const EARLY_RETRY_DELAY: Duration = Duration::from_secs(20);
/// An early retry counts as successful if no client fails for this long afterwards. The next fault then gets its own
/// early retry.
pub(super) const RETRY_PROBATION: Duration = Duration::from_mins(1);
/// After an early retry has failed, another one is allowed only after this long without failures. This is longer than
/// the five minutes for which the kernel excludes a failed client, so a client that always fails gets no further early
/// retry.
const FAILED_RETRY_PROBATION: Duration = Duration::from_mins(10);

#[derive(Debug, Default)]
pub(super) struct ClientRetry {
    due_at: Option<Uptime>,
    /// Failures before this time show that the last retry has failed.
    probation_until: Uptime,
    /// How many of the last interval's sampled connections (those forwarded to test a path) still have no outcome.
    open_samples: u64,
    /// The number of early retries so far.
    pub(super) count: u64,
}

impl ClientRetry {
    /// Records one interval's counters. If a client has failed and no retry is scheduled, schedules one, provided that
    /// forwarding has worked before and probation has ended. If forwarding hasn't worked or probation hasn't ended, the
    /// failure restarts probation instead.
    pub(super) fn record(&mut self, now: Uptime, counts: &CounterValues, has_worked: bool) {
        let ended = counts.get(FlowCounter::SampledCompleted) + counts.get(FlowCounter::SampledDelivered);
        let has_failure = counts.get(FlowCounter::Rescued) > 0 || self.open_samples > ended;
        let ended_at_once = ended.saturating_sub(self.open_samples);
        self.open_samples = counts.get(FlowCounter::Sampled).saturating_sub(ended_at_once);

        if !has_failure || self.due_at.is_some() {
            return;
        }
        if has_worked && now >= self.probation_until {
            self.due_at = Some(now + EARLY_RETRY_DELAY);
        } else {
            self.probation_until = now + FAILED_RETRY_PROBATION;
        }
    }

    /// Replaces any scheduled retry with one at `due_at`. `None` cancels the retry.
    pub(super) const fn reschedule(&mut self, due_at: Option<Uptime>) {
        self.due_at = due_at;
    }

    /// Starts the scheduled retry if it is due, and returns whether it did.
    pub(super) fn begin_if_due(&mut self, now: Uptime) -> bool {
        let is_due = self.due_at.take_if(|due_at| *due_at <= now).is_some();
        if is_due {
            self.count += 1;
            self.probation_until = now + RETRY_PROBATION;
        }
        is_due
    }
}
