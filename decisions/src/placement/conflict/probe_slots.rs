//! Spreads out the repeated probes of VIPs that foreign hosts are using, because some switches limit the rate of ARP
//! packets. Time is divided into short slots, and each probe is assigned to a slot.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Uptime;

const SLOT_LENGTH: Duration = Duration::from_millis(500);
/// Target number of probes per time slot. A probe is never postponed, so a slot exceeds this number if all slots before
/// the probe's deadline are full.
const PROBES_PER_SLOT: usize = 2;

/// The number of probes scheduled in each time slot, keyed by the slot's start time.
#[derive(Debug, Default)]
pub(super) struct ProbeSlots(BTreeMap<Uptime, usize>);

impl ProbeSlots {
    /// Reserves a time slot for a probe, and returns the slot's start time. Picks the latest slot that has room and
    /// starts no later than `deadline`. If all of those slots are full, picks the one with the fewest probes.
    pub(super) fn reserve(&mut self, now: Uptime, deadline: Uptime) -> Uptime {
        self.0.retain(|start, _| *start > now);

        let next_second = Uptime::from_secs(deadline.since_start().as_secs() + 1);
        let starts = std::iter::successors(Some(next_second), |start| start.checked_sub(SLOT_LENGTH))
            .skip_while(|start| *start > deadline)
            .take_while(|start| *start > now);
        let excess = |start: &Uptime| {
            self.0
                .get(start)
                .map_or(0, |probes| (probes + 1).saturating_sub(PROBES_PER_SLOT))
        };

        let start = starts.min_by_key(excess).unwrap_or(deadline);
        *self.0.entry(start).or_default() += 1;
        start
    }
}
