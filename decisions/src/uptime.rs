//! A monotonic timestamp for code that must not read a clock.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A point on a monotonic clock that starts at zero, usually when the program starts.
///
/// Unlike [`std::time::Instant`], this type lets tests and simulations create any value. Only points on the same clock
/// are comparable.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uptime(Duration);

impl Uptime {
    /// The clock's start. A deadline with this value is always due.
    pub const ZERO: Self = Self(Duration::ZERO);
    /// Later than every other point. Adding to it panics.
    pub const MAX: Self = Self(Duration::MAX);

    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    pub const fn from_millis(milliseconds: u64) -> Self {
        Self(Duration::from_millis(milliseconds))
    }

    /// The time since the clock's start.
    pub const fn since_start(self) -> Duration {
        self.0
    }

    /// The time elapsed since `earlier`, or zero if `earlier` is in fact later.
    pub const fn saturating_duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// The time elapsed since `earlier`, or `None` if `earlier` is in fact later.
    pub const fn checked_duration_since(self, earlier: Self) -> Option<Duration> {
        self.0.checked_sub(earlier.0)
    }

    /// The time between two points, in either order.
    pub const fn abs_diff(self, other: Self) -> Duration {
        self.0.abs_diff(other.0)
    }

    /// Returns `None` if the result would be before the clock's start.
    pub fn checked_sub(self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }

    /// Subtracts a duration, stopping at the clock's start.
    #[must_use]
    pub const fn saturating_sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

impl Add<Duration> for Uptime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for Uptime {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

/// Saturates at zero, like the difference between two `Instant`s.
impl Sub for Uptime {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.saturating_duration_since(earlier)
    }
}

/// Prints only the time, such as `1.5s`, to keep traces short.
impl fmt::Debug for Uptime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn difference_is_never_negative() {
        let earlier = Uptime::from_millis(500);
        let later = earlier + SECOND;

        assert_eq!(later - earlier, SECOND);
        assert_eq!(earlier - later, Duration::ZERO);
        assert_eq!(later.checked_duration_since(earlier), Some(SECOND));
        assert_eq!(earlier.checked_duration_since(later), None);
    }

    #[test]
    fn going_back_stops_at_the_start() {
        assert_eq!(Uptime::from_secs(3).saturating_sub(SECOND), Uptime::from_secs(2));
        assert_eq!(Uptime::from_millis(500).saturating_sub(SECOND), Uptime::ZERO);
    }
}
