//! A seeded random number generator.

use std::time::Duration;

use decisions::Uptime;

/// `SplitMix64`: small, and the same everywhere.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    pub(crate) fn index_below(&mut self, len: usize) -> usize {
        usize::try_from(self.below(u64::try_from(len).unwrap())).unwrap()
    }

    pub(crate) fn between(&mut self, min: Duration, max: Duration) -> Duration {
        let range = u64::try_from((max.saturating_sub(min)).as_micros()).unwrap();
        min + Duration::from_micros(self.below(range + 1))
    }

    pub(crate) fn time_between(&mut self, earliest: Uptime, latest: Uptime) -> Uptime {
        earliest + self.between(Duration::ZERO, latest - earliest)
    }

    pub(crate) fn with_percent_chance(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}
