//! The current time as a value, for code that reads no clock.

use decisions::Uptime;
use k8s_openapi::jiff::Timestamp;
use tokio::time::Instant;

/// One moment on the monotonic clock and on the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// Monotonic time since the start. All deadlines use it.
    pub uptime: Uptime,
    /// For timestamps that people read.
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
