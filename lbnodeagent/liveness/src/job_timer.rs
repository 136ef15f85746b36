//! A timer for background jobs that run between the agent's steps.

use decisions::Uptime;

/// Decides when to start a job, and makes sure that only one instance runs at a time. Callers pass in the current time.
#[derive(Debug, Default)]
pub struct JobTimer {
    is_running: bool,
    not_before: Uptime,
    deadline: Option<Uptime>,
    pub runs: usize,
}

impl JobTimer {
    /// Returns whether the caller should start the job now. `wanted_at` is the earliest time at which the job is
    /// needed, or `None` if it isn't needed.
    pub fn try_start(&mut self, now: Uptime, wanted_at: Option<Uptime>) -> bool {
        self.deadline = wanted_at.filter(|_| !self.is_running).map(|at| at.max(self.not_before));
        let is_due = self.deadline.take_if(|deadline| *deadline <= now).is_some();
        self.is_running |= is_due;
        self.runs += usize::from(is_due);
        is_due
    }

    /// Records that the job has finished, and that it must not start again before `not_before`.
    pub const fn finish(&mut self, not_before: Uptime) {
        (self.is_running, self.not_before) = (false, not_before);
    }

    /// When to call [`Self::try_start`] again.
    pub const fn next_deadline(&self) -> Option<Uptime> {
        self.deadline
    }
}
