//! Timeouts that adapt to how regularly a target replies.

use std::time::Duration;

/// A heartbeat may be late by its interval divided by this, before the target is suspect.
const HEARTBEAT_SLACK_DIVISOR: u32 = 5;
/// Time for five probes without a reply, counting the one before the suspicion.
const SUSPICION_TIME: Duration = Duration::from_millis(40);
/// Limit for what irregular replies add to the timeout. Beyond that, gossip is as fast.
pub(super) const MAX_EXTRA_TIMEOUT: Duration = Duration::from_millis(300);
/// After a false alarm, the timeout stays at its limit until so many replies in a row were on time: a minute's worth. A
/// full queue delays all replies alike, so the gaps alone would not show that the load lasts.
const ANSWERS_AFTER_FALSE_ALARM: u32 = 1200;

/// Statistics of the gaps between replies, in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AnswerGapStats {
    mean: f64,
    deviation: f64,
    /// The largest, slowly forgotten.
    worst: f64,
    /// The replies that must still be on time until a false alarm is forgotten.
    answers_to_forget: u32,
    /// Derived from the statistics above, like `timeout`.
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

        // RFC 6298 section 2.3, slower: a second's worth of replies rather than a window's.
        self.deviation += ((gap - self.mean).abs() - self.deviation) / 32.0;
        self.mean += (gap - self.mean) / 32.0;
        // Half is forgotten after some 350 replies, 18 s.
        self.worst = gap.max(self.worst * (1.0 - 1.0 / 512.0));

        // Read far more often than a reply comes in.
        let seconds = |seconds: f64| Duration::try_from_secs_f64(seconds).unwrap_or_default();
        self.usual_max = seconds(self.mean + 4.0 * self.deviation);
        self.timeout = seconds((self.mean + 6.0 * self.deviation).max(1.5 * self.worst));
    }

    /// The silence after which the target is suspect: a little longer than its usual gaps.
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
