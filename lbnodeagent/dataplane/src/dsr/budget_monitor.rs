//! Decides when to warn about dropped DSR messages. Each flow has a rate limit, its *budget*, for messages to each
//! peer. The kernel drops the messages that exceed it.

use std::time::Duration;

use decisions::Uptime;

/// Drops are reported once they have continued for this long. A gap of the same length ends a series of drops.
const LASTING_PERIOD: Duration = Duration::from_secs(10);

/// Tracks the current series of dropped messages. A short series is harmless, and can be caused by a burst of ICMP
/// errors.
#[derive(Debug, Default)]
pub struct BudgetMonitor {
    /// The times of the first and the last check that found drops.
    series: Option<(Uptime, Uptime)>,
}

impl BudgetMonitor {
    /// Records the drops since the last check. Returns true once per series, when it has lasted long enough.
    pub fn record_drops(&mut self, now: Uptime, drops: u64) -> bool {
        if drops == 0 {
            return false;
        }

        self.series.take_if(|(_, last)| now >= *last + LASTING_PERIOD);
        let (first, last) = self.series.unwrap_or((now, now));
        self.series = Some((first, now));
        let warn_at = first + LASTING_PERIOD;
        last < warn_at && now >= warn_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a minute with one check per second, and returns the seconds at which a warning is issued.
    fn warnings(has_drops: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut monitor = BudgetMonitor::default();
        let warns = |second: &u64| {
            let now = Uptime::ZERO + Duration::from_secs(*second);
            monitor.record_drops(now, has_drops(*second).into())
        };
        (0..60).filter(warns).collect()
    }

    #[test]
    fn only_lasting_drops_warn_once_per_series() {
        assert_eq!(warnings(|second| second % 20 < 5), [0; 0]);
        assert_eq!(warnings(|_| true), [10]);
        assert_eq!(warnings(|second| second % 4 == 0), [12]);
        assert_eq!(warnings(|second| !(15..30).contains(&second)), [10, 40]);
    }
}
