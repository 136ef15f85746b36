//! Scheduling of work that runs in the background, between the steps of the agent.

use decisions::Uptime;

/// Starts a job when it is due, and never twice at a time. Time is a parameter.
#[derive(Debug, Default)]
pub struct JobTimer {
    is_running: bool,
    not_before: Uptime,
    deadline: Option<Uptime>,
    pub(crate) runs: usize,
}

impl JobTimer {
    /// Returns whether to start the job now. It is wanted from `wanted_at` on, or not at all.
    pub fn try_start(&mut self, now: Uptime, wanted_at: Option<Uptime>) -> bool {
        self.deadline = wanted_at.filter(|_| !self.is_running).map(|at| at.max(self.not_before));
        let is_due = self.deadline.take_if(|deadline| *deadline <= now).is_some();
        self.is_running |= is_due;
        self.runs += usize::from(is_due);
        is_due
    }

    /// Records that the job has ended, and must not start again before this time.
    pub const fn finish(&mut self, not_before: Uptime) {
        (self.is_running, self.not_before) = (false, not_before);
    }

    /// When to call [`Self::try_start`] again.
    pub const fn next_deadline(&self) -> Option<Uptime> {
        self.deadline
    }
}
