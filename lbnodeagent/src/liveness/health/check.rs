//! When the samples of one check make this node a witness, and when they demote it. Pure: time is a parameter.

use std::time::Duration;

use decisions::Uptime;

use super::answer_history::AnswerHistory;

/// How long a check must pass until the node returns. It doubles with each demotion.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(3);
/// After twice this time without a failure, the hold-down is the shortest again.
const MAX_HOLD_DOWN: Duration = Duration::from_mins(1);
/// How long a demotion lasts without a witness. A witness that has lost one reply is back sooner.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Samples in a row that make a witness.
const PASSING_SAMPLES: u32 = 4;
/// The samples in which a second gap shows that the results are unreliable.
const GAP_WINDOW: u32 = 32;

#[derive(Debug, Default)]
pub(super) struct Check {
    pub(super) samples: AnswerHistory,
    pub(super) has_ever_passed: bool,
    pub(super) is_demoted: bool,
    /// Failed samples in a row, during all of which there was a witness.
    witnessed_failures: u32,
    hold_down: Duration,
    /// When a failure last had a witness.
    failed_at: Uptime,
}

impl Check {
    pub(super) fn record(&mut self, has_passed: bool) {
        self.samples.record(has_passed);
        self.has_ever_passed |= has_passed;
        self.witnessed_failures = if has_passed { 0 } else { self.witnessed_failures + 1 };
    }

    /// Drops the samples of a check that does not apply. That ends a demotion, and is no evidence against other nodes.
    pub(super) fn clear(&mut self) {
        (self.samples, self.witnessed_failures) = Default::default();
    }

    /// Begins a demotion after `max_failures`, or ends it.
    pub(super) fn update_demotion(&mut self, now: Uptime, has_witness: bool, max_failures: u32) {
        if !has_witness {
            self.witnessed_failures = 0;
        }

        if !self.is_demoted && self.witnessed_failures >= max_failures {
            if now >= self.failed_at + 2 * MAX_HOLD_DOWN {
                self.hold_down = Duration::ZERO;
            }
            self.hold_down = (2 * self.hold_down).clamp(MIN_HOLD_DOWN, MAX_HOLD_DOWN);
            self.is_demoted = true;
        }
        if self.is_demoted && self.is_failing() && has_witness {
            self.failed_at = now;
        }

        let wait = if self.is_failing() {
            WITNESS_TIMEOUT
        } else {
            self.hold_down
        };
        self.is_demoted &= now < self.failed_at + wait;
    }

    pub(super) const fn is_failing(&self) -> bool {
        self.samples.misses(1) > 0
    }

    pub(super) const fn is_unreliable(&self) -> bool {
        self.samples.gaps(GAP_WINDOW) > 1
    }

    /// Whether this node is a witness. That ends with the first failed sample, long before another node is demoted.
    pub(super) const fn is_passing(&self) -> bool {
        self.samples.answers(1) > 0 && self.samples.misses(PASSING_SAMPLES) == 0 && !self.is_unreliable()
    }
}
