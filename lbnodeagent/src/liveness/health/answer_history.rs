//! Which of the last requests a host has replied to.

/// A bit for each request, the lowest for the latest. Windows are shorter than 64 requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AnswerHistory {
    answered: u64,
    missed: u64,
}

impl AnswerHistory {
    pub(super) fn record(&mut self, has_answered: bool) {
        self.answered = self.answered << 1 | u64::from(has_answered);
        self.missed = self.missed << 1 | u64::from(!has_answered);
    }

    pub(super) const fn answers(self, window: u32) -> u32 {
        count_latest(self.answered, window)
    }

    pub(super) const fn misses(self, window: u32) -> u32 {
        count_latest(self.missed, window)
    }

    pub(super) const fn misses_in_a_row(self) -> u32 {
        self.missed.trailing_ones()
    }

    /// How often a miss has followed a reply. An outage is one gap, however long it lasts.
    pub(super) const fn gaps(self, window: u32) -> u32 {
        count_latest(self.missed & self.answered >> 1, window)
    }
}

const fn count_latest(requests: u64, window: u32) -> u32 {
    (requests & ((1 << window) - 1)).count_ones()
}
