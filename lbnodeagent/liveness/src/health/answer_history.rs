//! Records which recent requests a host has answered.

/// One bit per request, with the latest request in the lowest bit. A `window` argument must be less than 64.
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

    /// Counts how often a miss directly followed a reply in the last `window` requests. An outage of any length is one
    /// gap.
    pub(super) const fn gaps(self, window: u32) -> u32 {
        count_latest(self.missed & self.answered >> 1, window)
    }
}

const fn count_latest(requests: u64, window: u32) -> u32 {
    (requests & ((1 << window) - 1)).count_ones()
}
