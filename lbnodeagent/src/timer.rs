//! The due time of work that runs beside the turns of the agent.

use std::time::Duration;

/// Starts a job when it is due, and never twice at a time. Time is a parameter.
#[derive(Debug, Default)]
pub struct Timer {
    is_running: bool,
    not_before: Duration,
    due: Option<Duration>,
}

impl Timer {
    /// Whether to start the job now. It is wanted from the time `wanted` on, or not at all.
    pub fn start(&mut self, now: Duration, wanted: Option<Duration>) -> bool {
        self.due = wanted.filter(|_| !self.is_running).map(|at| at.max(self.not_before));
        let starts = self.due.take_if(|due| *due <= now).is_some();
        self.is_running |= starts;
        starts
    }

    /// Notes that the job has ended, and must not start again before this time.
    pub const fn done(&mut self, not_before: Duration) {
        (self.is_running, self.not_before) = (false, not_before);
    }

    /// When to call [`Self::start`] again.
    pub const fn due(&self) -> Option<Duration> {
        self.due
    }
}
