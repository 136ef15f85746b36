//! Failure timeouts that adapt to how regularly a target's heartbeats arrive.

use std::time::Duration;

/// A target becomes suspect if its heartbeat is late by more than 1/N of the heartbeat interval, where N is this value.
const HEARTBEAT_SLACK_DIVISOR: u32 = 5;
/// The time from when a target becomes suspect until it counts as silent. It allows for five unanswered probes,
/// including the last one before the target became suspect.
const SUSPICION_TIME: Duration = Duration::from_millis(40);
/// The most that irregular heartbeats can add to the timeout. With a longer timeout, gossip would detect a failure just
/// as quickly.
pub(super) const MAX_EXTRA_TIMEOUT: Duration = Duration::from_millis(300);
/// After a false alarm, the timeout stays at its maximum until this many consecutive heartbeats have arrived on time,
/// which takes a minute. The gaps between heartbeats can't show whether congestion continues, because a full queue
/// delays all heartbeats equally.
const ANSWERS_AFTER_FALSE_ALARM: u32 = 1200;

/// Statistics about the gaps between a target's replies, in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AnswerGapStats {
    mean: f64,
    deviation: f64,
    /// The largest recent gap. It decays slowly.
    worst: f64,
    /// How many more replies must arrive on time before the last false alarm is forgotten.
    answers_to_forget: u32,
    /// The longest gap that is still normal. Like `timeout`, it is derived from the statistics above.
    usual_max: Duration,
    timeout: Duration,
}

/// The timeout for a target whose replies are perfectly regular.
pub(super) fn min_timeout(interval: Duration) -> Duration {
    min_suspicion_delay(interval) + SUSPICION_TIME
}

fn min_suspicion_delay(interval: Duration) -> Duration {
    interval + interval / HEARTBEAT_SLACK_DIVISOR
}

impl AnswerGapStats {
    pub(super) const fn record_false_alarm(&mut self) {
        self.answers_to_forget = ANSWERS_AFTER_FALSE_ALARM;
    }

    pub(super) fn record(&mut self, gap: Duration) {
        let gap = gap.as_secs_f64();
        if self.mean == 0.0 {
            self.mean = gap;
        }

        if self.answers_to_forget > 0 {
            let is_late = gap > 1.5 * self.mean;
            self.answers_to_forget = if is_late {
                ANSWERS_AFTER_FALSE_ALARM
            } else {
                self.answers_to_forget - 1
            };
        }

        // Smooth the values as in RFC 6298 section 2.3, but more slowly, so that they cover about a second of replies.
        self.deviation += ((gap - self.mean).abs() - self.deviation) / 32.0;
        self.mean += (gap - self.mean) / 32.0;
        // The largest gap halves after about 350 replies, or 18 s.
        self.worst = gap.max(self.worst * (1.0 - 1.0 / 512.0));

        // Cache the derived durations, because they are read far more often than a reply arrives.
        let seconds = |seconds: f64| Duration::try_from_secs_f64(seconds).unwrap_or_default();
        self.usual_max = seconds(self.mean + 4.0 * self.deviation);
        self.timeout = seconds((self.mean + 6.0 * self.deviation).max(1.5 * self.worst));
    }

    /// How long a target may go without replying before it becomes suspect. This is slightly longer than its usual
    /// gaps.
    pub(super) fn suspicion_delay(&self, interval: Duration) -> Duration {
        let latest = self.silence_timeout(interval).saturating_sub(SUSPICION_TIME);
        self.usual_max.clamp(min_suspicion_delay(interval), latest)
    }

    pub(super) fn silence_timeout(&self, interval: Duration) -> Duration {
        let minimum = min_timeout(interval);
        if self.answers_to_forget > 0 {
            return minimum + MAX_EXTRA_TIMEOUT;
        }
        self.timeout.clamp(minimum, minimum + MAX_EXTRA_TIMEOUT)
    }
}
