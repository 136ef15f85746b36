//! Delays warnings that something is missing. Agents and routing daemons publish their state gradually at startup, so a
//! brief absence is normal.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Uptime;

/// How long something must be missing before it is reported.
pub const DEBOUNCE_DELAY: Duration = Duration::from_secs(10);

/// Tracks how long each key has been missing.
#[derive(Debug, Default)]
pub struct AbsenceDebouncer<K>(BTreeMap<K, Uptime>);

impl<K: Ord + Clone> AbsenceDebouncer<K> {
    /// Records whether `key` is missing at `now`. Returns true once it has been missing for [`DEBOUNCE_DELAY`].
    ///
    /// # Errors
    /// Returns the remaining delay if the key hasn't been missing for long enough.
    pub fn update(&mut self, key: &K, is_missing: bool, now: Uptime) -> Result<bool, Duration> {
        if !is_missing {
            self.0.remove(key);
            return Ok(false);
        }

        let since = *self.0.entry(key.clone()).or_insert(now);
        let remaining = (since + DEBOUNCE_DELAY).saturating_duration_since(now);
        if remaining.is_zero() { Ok(true) } else { Err(remaining) }
    }

    pub fn retain(&mut self, exists: impl Fn(&K) -> bool) {
        self.0.retain(|key, _| exists(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absence_counts_only_if_uninterrupted() {
        let mut debouncer = AbsenceDebouncer::default();
        let secs = Duration::from_secs;
        for (now, is_missing, expected) in [
            (0, true, Err(DEBOUNCE_DELAY)),
            (4, true, Err(secs(6))),
            (6, false, Ok(false)),
            (7, true, Err(DEBOUNCE_DELAY)),
            (16, true, Err(secs(1))),
            (17, true, Ok(true)),
            (100, true, Ok(true)),
            (101, false, Ok(false)),
        ] {
            assert_eq!(
                debouncer.update(&"a", is_missing, Uptime::from_secs(now)),
                expected,
                "at {now} s"
            );
        }

        debouncer.update(&"b", true, Uptime::from_secs(0)).unwrap_err();
        debouncer.retain(|key| *key != "b");
        assert_eq!(
            debouncer.update(&"b", true, Uptime::from_secs(20)),
            Err(DEBOUNCE_DELAY),
            "one of the same name"
        );
    }
}
