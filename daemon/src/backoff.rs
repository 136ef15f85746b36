//! Backoff and concurrency limits for all requests to the API server.
//!
//! The delay starts at [`MIN_BACKOFF`], and doubles with each failure. Jitter shortens it by up to half, so that a
//! thousand agents that failed together don't retry together. For an overloaded server, the delay grows to
//! [`MAX_BACKOFF`]. For an unreachable one, it only grows to [`MAX_UNREACHABLE_BACKOFF`], because retries put no load
//! on it. `Retry-After` (RFC 9110) is honored.
//!
//! Each HTTP status has its own failure count, because a starting server may respond with 403, 429 and 410 in turn. The
//! delay only gets long if the same status keeps recurring.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::Duration;

use decisions::{Uptime, backoff_delay};

use crate::api_request::ApiError;

/// This many concurrent writes are enough to hide the API server's latency without overloading the server. Each write
/// needs its own connection, with 256 KiB of buffers.
pub(crate) const MAX_CONCURRENT_WRITES: usize = 16;

pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(500);
/// The maximum delay, unless `Retry-After` asks for a longer one.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_mins(1);
/// The maximum delay while the server is unreachable. It allows clients to relist within 10 s of the server's return.
pub(crate) const MAX_UNREACHABLE_BACKOFF: Duration = Duration::from_secs(5);
const MAX_RETRY_AFTER: Duration = Duration::from_mins(10);
/// How many distinct errors are remembered to avoid logging them again. A host that is down can alternate between
/// several, such as timeouts and `No route to host`.
const MAX_LOGGED_CAUSES: usize = 16;

/// Exponential backoff with jitter.
#[derive(Clone, Debug)]
pub struct Backoff {
    failures: u32,
    /// The number of failures for each HTTP status. The counts are reset by a success, or when the server is down.
    rejections: BTreeMap<u16, u32>,
    /// The distinct errors since the last success, each identified by its HTTP status, or by its message if it has no
    /// status.
    logged_causes: BTreeSet<String>,
    rng: fastrand::Rng,
}

/// How long to wait before the next attempt, and whether to log the failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryDelay {
    pub delay: Duration,
    /// Whether this is the first time that the error has occurred since the last success. Only the first occurrence is
    /// logged.
    pub is_new_cause: bool,
}

impl Default for Backoff {
    fn default() -> Self {
        // Get a random seed from the standard library, whose hashers start with random keys.
        Self::new(RandomState::new().build_hasher().finish())
    }
}

impl Backoff {
    /// `seed` determines the jitter.
    pub fn new(seed: u64) -> Self {
        Self {
            failures: 0,
            rejections: BTreeMap::new(),
            logged_causes: BTreeSet::new(),
            rng: fastrand::Rng::with_seed(seed),
        }
    }

    pub const fn is_failing(&self) -> bool {
        self.failures > 0
    }

    pub fn record_failure(&mut self, error: &ApiError) -> RetryDelay {
        let (repeats, max_delay) = match error.code() {
            Some(code) if !error.is_server_down() => {
                let count = self.rejections.entry(code).or_default();
                (std::mem::replace(count, count.saturating_add(1)), MAX_BACKOFF)
            }
            _ => {
                self.rejections.clear();
                (self.failures, MAX_UNREACHABLE_BACKOFF)
            }
        };
        let ceiling = backoff_delay(MIN_BACKOFF, max_delay, repeats);
        self.failures = self.failures.saturating_add(1);

        let jittered = ceiling / 2 + (ceiling / 2).mul_f64(self.rng.f64());
        let retry_after = error.retry_after().unwrap_or_default().min(MAX_RETRY_AFTER);
        let cause = error.code().map_or_else(|| error.to_string(), |code| code.to_string());
        if self.logged_causes.len() >= MAX_LOGGED_CAUSES {
            self.logged_causes.clear();
        }
        let is_new_cause = self.logged_causes.insert(cause);

        // Add jitter to `Retry-After` too, since many clients get the same value.
        let delay = if retry_after > jittered {
            retry_after + jittered / 4
        } else {
            jittered
        };
        RetryDelay { delay, is_new_cause }
    }

    /// Resets the backoff, and returns the number of consecutive failures before this success.
    pub fn record_success(&mut self) -> u32 {
        self.logged_causes.clear();
        self.rejections.clear();
        std::mem::take(&mut self.failures)
    }
}

/// Whether an object may be written now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteReadiness {
    Ready,
    /// The object may be written after this backoff delay.
    After(Duration),
    /// The object has to wait for a write in flight to finish. That write may be for another object.
    Busy,
}

/// Limits writes to `MAX_CONCURRENT_WRITES` at a time, and to one at a time per object. During an outage, all objects
/// share one backoff, and only one write is attempted at a time. An object whose write is rejected gets its own
/// backoff.
#[derive(Clone, Debug)]
pub struct WriteLimiter<K> {
    in_flight: BTreeSet<K>,
    backoff: Backoff,
    not_before: Uptime,
    rejected: BTreeMap<K, (Backoff, Uptime)>,
}

impl<K> Default for WriteLimiter<K> {
    fn default() -> Self {
        Self {
            in_flight: BTreeSet::new(),
            backoff: Backoff::default(),
            not_before: Uptime::ZERO,
            rejected: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> WriteLimiter<K> {
    /// Returns whether the object may be written at `now`, and if not, what it has to wait for.
    pub fn readiness(&self, key: &K, now: Uptime) -> WriteReadiness {
        let max_in_flight = if self.backoff.is_failing() {
            1
        } else {
            MAX_CONCURRENT_WRITES
        };
        if self.in_flight.len() >= max_in_flight || self.in_flight.contains(key) {
            return WriteReadiness::Busy;
        }

        let rejected_until = self.rejected.get(key).map_or(Uptime::ZERO, |(_, until)| *until);
        let delay = self.not_before.max(rejected_until).saturating_duration_since(now);
        if delay.is_zero() {
            WriteReadiness::Ready
        } else {
            WriteReadiness::After(delay)
        }
    }

    /// Records the start of a write. The caller must call [`Self::finish`] later.
    pub fn begin(&mut self, key: K) {
        self.in_flight.insert(key);
    }

    pub fn is_in_flight(&self, key: &K) -> bool {
        self.in_flight.contains(key)
    }

    /// Records the result of a write. Returns whether a failure should be logged.
    pub fn finish(&mut self, key: &K, failure: Option<&ApiError>, now: Uptime) -> bool {
        self.in_flight.remove(key);
        let Some(error) = failure else {
            self.backoff.record_success();
            self.rejected.remove(key);
            return false;
        };

        if !error.is_outage() {
            // The API server is working, so reset the shared backoff and delay only this object.
            self.backoff.record_success();
            let (backoff, until) = self.rejected.entry(key.clone()).or_default();
            let retry = backoff.record_failure(error);
            *until = now + retry.delay;
            return retry.is_new_cause;
        }

        if self.not_before > now {
            // Requests that failed together count as one failure.
            return false;
        }

        let retry = self.backoff.record_failure(error);
        self.not_before = now + retry.delay;
        retry.is_new_cause
    }

    /// Discards the backoff state of a deleted object.
    pub fn forget(&mut self, key: &K) {
        self.rejected.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unreachable() -> ApiError {
        ApiError::Unreachable("connection refused".into())
    }

    fn too_many_requests(retry_after: Option<u64>) -> ApiError {
        ApiError::Rejected {
            code: 429,
            message: "too many requests".into(),
            retry_after: retry_after.map(Duration::from_secs),
        }
    }

    #[test]
    fn delay_doubles_to_max_and_resets_on_success() {
        for (error, max_delay) in [
            (unreachable(), MAX_UNREACHABLE_BACKOFF),
            (too_many_requests(None), MAX_BACKOFF),
        ] {
            let mut backoff = Backoff::new(1);
            let mut ceiling = MIN_BACKOFF;
            for attempt in 0..20 {
                let delay = backoff.record_failure(&error).delay;
                assert!(
                    delay >= ceiling / 2 && delay <= ceiling,
                    "attempt {attempt}: {delay:?} of {ceiling:?}"
                );
                ceiling = (ceiling * 2).min(max_delay);
            }

            assert!(backoff.is_failing());
            assert_eq!(backoff.record_success(), 20);
            assert!(!backoff.is_failing());
            assert!(backoff.record_failure(&error).delay <= MIN_BACKOFF);
        }
    }

    fn rejected(code: u16) -> ApiError {
        ApiError::Rejected {
            code,
            message: String::new(),
            retry_after: None,
        }
    }

    #[test]
    fn restarted_server_is_retried_within_ten_seconds() {
        for (seed, outage) in (0..300).zip([unreachable(), rejected(502), rejected(503)].iter().cycle()) {
            let mut backoff = Backoff::new(seed);
            for error in [&rejected(429), outage] {
                for _ in 0..20 {
                    backoff.record_failure(error);
                }
            }

            let mut waited = backoff.record_failure(outage).delay;
            for code in [403, 403, 429, 429, 410] {
                waited += backoff.record_failure(&rejected(code)).delay;
            }
            assert!(waited < Duration::from_secs(10), "{outage}: {waited:?}");
        }
    }

    #[test]
    fn alternating_rejections_reach_the_long_delay() {
        let mut backoff = Backoff::new(1);
        for code in [403, 410, 429].repeat(10) {
            backoff.record_failure(&rejected(code));
        }
        assert!(backoff.record_failure(&rejected(410)).delay >= MAX_BACKOFF / 2);
    }

    #[test]
    fn retries_are_sparse_and_jittered() {
        let mut attempts = 0;
        let mut time = Duration::ZERO;
        let mut backoff = Backoff::new(7);
        while time < Duration::from_mins(10) {
            time += backoff.record_failure(&too_many_requests(None)).delay;
            attempts += 1;
        }
        assert!((10..=30).contains(&attempts), "{attempts}");

        let first_delay = |seed| Backoff::new(seed).record_failure(&unreachable()).delay;
        let distinct: std::collections::BTreeSet<Duration> = (0..1000).map(first_delay).collect();
        assert!(distinct.len() > 990, "{}", distinct.len());
    }

    #[test]
    fn retry_after_is_honored_up_to_max() {
        let seconds = Duration::from_secs;
        for (retry_after, min, max) in [
            (None, MIN_BACKOFF / 2, MIN_BACKOFF),
            (Some(0), MIN_BACKOFF / 2, MIN_BACKOFF),
            (Some(30), seconds(30), seconds(31)),
            (Some(1_000_000), MAX_RETRY_AFTER, MAX_RETRY_AFTER + seconds(1)),
        ] {
            let delay = Backoff::new(3).record_failure(&too_many_requests(retry_after)).delay;
            assert!(delay >= min && delay <= max, "{retry_after:?}: {delay:?}");
        }
    }

    #[test]
    fn cause_is_logged_once_until_success() {
        let mut backoff = Backoff::default();
        let mut is_new_cause = |error| backoff.record_failure(&error).is_new_cause;
        assert_eq!(
            [
                is_new_cause(unreachable()),
                is_new_cause(unreachable()),
                is_new_cause(too_many_requests(None)),
                is_new_cause(too_many_requests(Some(1)))
            ],
            [true, false, true, false]
        );
        backoff.record_success();
        assert!(backoff.record_failure(&too_many_requests(None)).is_new_cause);
    }

    #[test]
    fn different_connection_error_is_logged() {
        let mut backoff = Backoff::default();
        backoff.record_failure(&unreachable());

        let certificate = ApiError::Unreachable("invalid peer certificate: UnknownIssuer".into());
        assert!(backoff.record_failure(&certificate).is_new_cause);
        assert!(!backoff.record_failure(&certificate).is_new_cause);
        assert!(!backoff.record_failure(&unreachable()).is_new_cause);
    }

    /// Begins a write if the limiter allows it.
    fn try_begin<K: Ord + Clone>(limiter: &mut WriteLimiter<K>, key: K, now: Uptime) -> WriteReadiness {
        let slot = limiter.readiness(&key, now);
        if slot == WriteReadiness::Ready {
            limiter.begin(key);
        }
        slot
    }

    /// Simulates ten minutes in which a thousand objects try to write every 10 ms. Returns the number of attempts and
    /// the number of log lines.
    fn simulate_writes(respond: impl Fn(u32) -> Option<ApiError>) -> (u32, u32) {
        let mut limiter = WriteLimiter::default();
        let (mut attempts, mut log_lines) = (0, 0);
        let mut waiting: BTreeSet<u32> = (0..1000).collect();

        for step in 0..60_000 {
            let now = Uptime::from_millis(10 * step);
            let started: Vec<u32> = waiting
                .iter()
                .copied()
                .take(40)
                .filter(|key| try_begin(&mut limiter, *key, now) == WriteReadiness::Ready)
                .collect();
            assert!(started.len() <= MAX_CONCURRENT_WRITES);

            for key in started {
                attempts += 1;
                let failure = respond(key);
                if failure.is_none() {
                    waiting.remove(&key);
                }
                log_lines += u32::from(limiter.finish(&key, failure.as_ref(), now));
            }
        }

        (attempts, log_lines)
    }

    #[test]
    fn outage_allows_one_write_at_a_time() {
        let (attempts, log_lines) = simulate_writes(|_| Some(unreachable()));
        assert!(
            (50..=200).contains(&attempts) && log_lines == 1,
            "{attempts} {log_lines}"
        );
        let (attempts, log_lines) = simulate_writes(|_| Some(too_many_requests(Some(30))));
        assert!(
            (10..=60).contains(&attempts) && log_lines == 1,
            "{attempts} {log_lines}"
        );
        assert_eq!(simulate_writes(|_| None), (1000, 0));
    }

    #[test]
    fn rejected_object_does_not_delay_others() {
        for (code, message) in [
            (403, "no"),
            (500, "Internal error occurred: failed calling webhook"),
            (500, "etcdserver: request is too large"),
            (504, "Timeout: request did not complete within requested timeout"),
            (429, "admission webhook \"quota\" denied the request"),
        ] {
            let rejected = ApiError::Rejected {
                code,
                message: message.into(),
                retry_after: None,
            };

            let (attempts, log_lines) = simulate_writes(|key| (key == 5).then(|| rejected.clone()));
            assert!(
                (1010..=1040).contains(&attempts) && log_lines == 1,
                "{rejected}: {attempts} {log_lines}"
            );
        }
    }

    #[test]
    fn other_writes_do_not_shorten_backoff() {
        let mut limiter = WriteLimiter::default();
        let now = Uptime::from_secs(100);
        for key in 0..MAX_CONCURRENT_WRITES {
            assert_eq!(try_begin(&mut limiter, key, now), WriteReadiness::Ready);
        }
        assert_eq!(try_begin(&mut limiter, 99, now), WriteReadiness::Busy);

        assert!(limiter.finish(&0, Some(&unreachable()), now));
        assert_eq!(
            try_begin(&mut limiter, 0, now),
            WriteReadiness::Busy,
            "others are under way"
        );
        for key in 1..MAX_CONCURRENT_WRITES {
            assert!(!limiter.finish(&key, Some(&unreachable()), now), "the cause is known");
        }

        for _ in 0..3 {
            assert!(
                matches!(try_begin(&mut limiter, 0, now), WriteReadiness::After(delay) if delay >= MIN_BACKOFF / 2)
            );
        }

        let later = now + MIN_BACKOFF;
        assert_eq!(try_begin(&mut limiter, 0, later), WriteReadiness::Ready);
        assert_eq!(try_begin(&mut limiter, 1, later), WriteReadiness::Busy, "one finds out");
        limiter.finish(&0, None, later);
        assert_eq!(try_begin(&mut limiter, 1, later), WriteReadiness::Ready);
        assert_eq!(try_begin(&mut limiter, 0, later), WriteReadiness::Ready);
    }
}
