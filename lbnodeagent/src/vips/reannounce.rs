//! Repeated announcements: every two minutes while a VIP is held, and at once when another node has announced it
//! meanwhile.
//!
//! A switch forgets a MAC after some minutes of silence. A gateway keeps its ARP entry for longer, and its packets are
//! then flooded or lost. So an owner that only receives has to send periodically. An owner that was considered dead
//! learns from its standby that the neighbours send elsewhere, which its own kernel does not show. This module has only
//! the schedule.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::vips::neighbor::AnnounceTarget;

/// The local VIPs this node holds and announces.
pub type AnnouncedVips = BTreeMap<IpAddr, AnnounceTarget>;

/// Time from the end of a refresh to the next one: switches usually forget after five minutes (IEEE 802.1Q section
/// 8.8.3).
const REFRESH_INTERVAL: Duration = Duration::from_mins(2);
/// A refresh is split into batches, so that it causes no burst.
const MAX_REFRESH_BATCHES: usize = 200;
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// The wait after each round that reclaims VIPs. A further request waits for the last one.
const RECLAIM_WAITS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(750),
    Duration::from_secs(1),
];

/// Decides when VIPs are announced again.
#[derive(Debug, Default)]
pub struct ReannounceSchedule {
    deadline: Option<Duration>,
    /// The number of rounds that were sent, while VIPs are reclaimed.
    reclaim_rounds: Option<usize>,
    is_reclaim_requested: bool,
    /// The VIPs that the refresh under way has yet to announce, the next one last.
    pending: Vec<IpAddr>,
}

impl ReannounceSchedule {
    /// Returns the VIPs to announce now. `reclaim` requests rounds of all of them.
    pub fn poll(&mut self, now: Duration, announced: &AnnouncedVips, reclaim: bool) -> Vec<AnnounceTarget> {
        if announced.is_empty() {
            *self = Self::default();
            return Vec::new();
        }

        self.is_reclaim_requested |= reclaim;
        if self.reclaim_rounds == Some(RECLAIM_WAITS.len()) && self.deadline <= Some(now) {
            (self.reclaim_rounds, self.deadline) = (None, None);
        }
        if self.reclaim_rounds.is_none() && std::mem::take(&mut self.is_reclaim_requested) {
            (self.reclaim_rounds, self.deadline, self.pending) = (Some(0), Some(now), Vec::new());
        }

        if *self.deadline.get_or_insert(now + REFRESH_INTERVAL) > now {
            return Vec::new();
        }
        if let Some(round) = self.reclaim_rounds {
            (self.reclaim_rounds, self.deadline) = (Some(round + 1), RECLAIM_WAITS.get(round).map(|wait| now + *wait));
            return announced.values().copied().collect();
        }

        if self.pending.is_empty() {
            self.pending.extend(announced.keys().rev());
        }
        let next = std::iter::from_fn(|| self.pending.pop()).filter_map(|ip| announced.get(&ip).copied());
        let targets = next.take(announced.len().div_ceil(MAX_REFRESH_BATCHES)).collect();
        let is_done = self.pending.is_empty();
        self.deadline = Some(now + if is_done { REFRESH_INTERVAL } else { BATCH_INTERVAL });
        targets
    }

    /// When to call [`Self::poll`] again.
    pub const fn next_deadline(&self) -> Option<Duration> {
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announced_vips(count: u32) -> AnnouncedVips {
        let ips = (0..count).map(|number| IpAddr::from(number.to_be_bytes()));
        ips.map(|ip| {
            (
                ip,
                AnnounceTarget {
                    link: 1,
                    mac: [2; 6],
                    ip,
                    is_router: false,
                },
            )
        })
        .collect()
    }

    /// The next polls that are due: the millisecond, and the number of VIPs.
    fn next_polls<const N: usize>(schedule: &mut ReannounceSchedule, announced: &AnnouncedVips) -> [(u128, usize); N] {
        [(); N].map(|()| {
            let now = schedule.next_deadline().unwrap();
            (now.as_millis(), schedule.poll(now, announced, false).len())
        })
    }

    #[test]
    fn refresh_covers_all_vips_without_burst() {
        for count in [1, 3, 201, 2000] {
            let (mut schedule, announced) = (ReannounceSchedule::default(), announced_vips(count));
            let (mut now, mut times) = (Duration::ZERO, BTreeMap::new());
            while now < Duration::from_mins(5) {
                let targets = schedule.poll(now, &announced, false);
                assert!(targets.len() <= 10);
                for target in targets {
                    *times.entry(target.ip).or_insert(0) += 1;
                }
                now = schedule.next_deadline().unwrap();
            }
            assert!(announced.keys().all(|ip| times[ip] == 2), "{count}");
        }
    }

    #[test]
    fn moved_vip_is_not_reannounced() {
        let mut schedule = ReannounceSchedule::default();
        schedule.poll(Duration::ZERO, &announced_vips(2), false);
        assert_eq!(next_polls(&mut schedule, &announced_vips(2)), [(120_000, 1)]);
        assert_eq!(
            next_polls(&mut schedule, &announced_vips(1)),
            [(120_100, 0), (240_100, 1)]
        );
        assert_eq!(next_polls(&mut schedule, &announced_vips(0)), [(360_100, 0)]);
        assert_eq!(schedule.next_deadline(), None);
    }

    #[test]
    fn reclaim_interrupts_refresh_with_three_rounds() {
        let (mut schedule, announced) = (ReannounceSchedule::default(), announced_vips(5));
        assert!(schedule.poll(Duration::ZERO, &announced, false).is_empty());
        assert_eq!(schedule.poll(REFRESH_INTERVAL, &announced, false).len(), 1);
        assert_eq!(schedule.poll(REFRESH_INTERVAL, &announced, true).len(), 5);
        assert_eq!(
            next_polls(&mut schedule, &announced),
            [(120_250, 5), (121_000, 5), (122_000, 0), (242_000, 1)]
        );
    }

    #[test]
    fn request_during_reclaim_adds_three_rounds() {
        let (mut schedule, announced) = (ReannounceSchedule::default(), announced_vips(1));
        schedule.poll(Duration::ZERO, &announced, true);
        assert!(schedule.poll(BATCH_INTERVAL, &announced, true).is_empty());
        assert_eq!(
            next_polls(&mut schedule, &announced),
            [(250, 1), (1000, 1), (2000, 1), (2250, 1), (3000, 1), (4000, 0)]
        );
    }
}
