//! Exponential backoff.

use std::time::Duration;

/// The delay before a retry. It is `initial` after the first failure, and doubles with each further one, up to `max`.
/// `earlier_failures` doesn't count the failure that has just happened.
pub fn backoff_delay(initial: Duration, max: Duration, earlier_failures: u32) -> Duration {
    initial.saturating_mul(2_u32.saturating_pow(earlier_failures)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let (initial, max) = (Duration::from_secs(1), Duration::from_secs(30));
        let delays = [0, 1, 4, 5, u32::MAX].map(|failures| backoff_delay(initial, max, failures).as_secs());
        assert_eq!(delays, [1, 2, 16, 30, 30]);
    }
}
