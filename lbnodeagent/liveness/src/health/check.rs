//! Tracks the samples of one health check. It decides whether this node passes the check, which makes it a *witness*
//! for other nodes, or is demoted for failing it. This module doesn't read a clock: callers pass in the time.

use std::time::Duration;

use decisions::Uptime;

use super::answer_history::AnswerHistory;

/// The initial hold-down time, for which a check must pass before a demotion ends. It doubles with each demotion.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(3);
/// The upper limit of the hold-down time. After twice this long without a failure, the hold-down time is reset.
const MAX_HOLD_DOWN: Duration = Duration::from_mins(1);
/// Once no other node passes the check, this node stays demoted for this long. A node that has only lost one reply
/// passes the check again within this time.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How many consecutive samples must be free of failures before this node reports that it passes the check.
const PASSING_SAMPLES: u32 = 4;
/// A check counts as unreliable if it has failed on two separate occasions within this many samples.
const GAP_WINDOW: u32 = 32;

#[derive(Debug, Default)]
pub(super) struct Check {
    pub(super) samples: AnswerHistory,
    pub(super) has_ever_passed: bool,
    pub(super) is_demoted: bool,
    /// The number of consecutive failed samples that were taken while another node passed the check.
    witnessed_failures: u32,
    hold_down: Duration,
    /// The last time that this node failed the check while it was demoted and another node passed.
    failed_at: Uptime,
}

impl Check {
    pub(super) fn record(&mut self, has_passed: bool) {
        self.samples.record(has_passed);
        self.has_ever_passed |= has_passed;
        self.witnessed_failures = if has_passed { 0 } else { self.witnessed_failures + 1 };
    }

    /// Discards the samples of a check that no longer applies. This node then stops reporting that it passes the check,
    /// and any demotion ends after its hold-down time.
    pub(super) fn clear(&mut self) {
        (self.samples, self.witnessed_failures) = Default::default();
    }

    /// Demotes this node after `max_failures` consecutive failures while another node passes the check (`has_witness`).
    /// Also ends a demotion once it has expired.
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

    /// Whether this node reports that it passes the check. One failed sample makes this false. If a fault affects all
    /// nodes, they therefore stop passing well before any of them would be demoted.
    pub(super) const fn is_passing(&self) -> bool {
        self.samples.answers(1) > 0 && self.samples.misses(PASSING_SAMPLES) == 0 && !self.is_unreliable()
    }
}
