//! The current time as a value, which is passed to code that must not read a clock itself.

use decisions::Uptime;
use k8s_openapi::jiff::Timestamp;
use tokio::time::Instant;

/// A single moment, as measured by both the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// The monotonic time since the program started. All deadlines are based on it.
    pub uptime: Uptime,
    /// The wall clock time, for timestamps that users see.
    pub wall_clock: Timestamp,
}

impl Now {
    pub const START: Self = Self {
        uptime: Uptime::ZERO,
        wall_clock: Timestamp::UNIX_EPOCH,
    };

    /// The current moment, with its uptime counted from `started_at`.
    pub fn since(started_at: Instant) -> Self {
        Self {
            uptime: Uptime::ZERO + started_at.elapsed(),
            wall_clock: Timestamp::now(),
        }
    }
}
