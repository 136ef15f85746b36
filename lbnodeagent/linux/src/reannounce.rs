//! Schedules repeated announcements. VIPs are *refreshed* every two minutes, and *reclaimed* immediately if another
//! node has announced them.
//!
//! A switch forgets a MAC address after a few minutes of silence. A gateway keeps its ARP entry for longer, so its
//! packets are then flooded or lost. An owner that only receives traffic must therefore send something periodically.
//! Also, an owner that was wrongly considered dead can't see that its neighbours now send elsewhere, and only learns
//! that from its standby. This module only decides when to send.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::neighbor::{RoutinePace, RoutineSender};

use crate::neighbor::AnnounceTarget;

/// The local VIPs that this node holds and announces.
pub type AnnouncedVips = BTreeMap<IpAddr, AnnounceTarget>;

/// All VIPs are reannounced periodically. This is the time from the end of one pass to the start of the next. Switches
/// usually forget a MAC address after five minutes (IEEE 802.1Q section 8.8.3).
const REFRESH_INTERVAL: Duration = Duration::from_mins(2);
/// After another node has announced this node's VIPs, they are reannounced in several rounds. These are the waits after
/// each round. If another reannouncement is requested in the meantime, it starts after the last wait.
const RECLAIM_WAITS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(750),
    Duration::from_secs(1),
];

/// Decides when VIPs are announced again.
#[derive(Debug, Default)]
pub struct ReannounceSchedule {
    deadline: Option<Uptime>,
    /// The number of rounds sent so far, while the VIPs are being reannounced because another node has announced them.
    reclaim_rounds: Option<usize>,
    is_reclaim_requested: bool,
    /// The VIPs that the current periodic refresh hasn't announced yet, in reverse order.
    pending: Vec<IpAddr>,
}

impl ReannounceSchedule {
    /// Starts the periodic reannouncement of all VIPs now, unless they are already being reannounced.
    pub fn refresh(&mut self, now: Uptime) {
        if self.reclaim_rounds.is_none() && self.pending.is_empty() {
            self.deadline = Some(now);
        }
    }

    /// Returns the VIPs to announce now. Setting `reclaim` starts several rounds that each announce all VIPs.
    /// Otherwise, the periodic refresh announces one VIP at a time.
    pub fn poll(
        &mut self,
        now: Uptime,
        announced: &AnnouncedVips,
        reclaim: bool,
        pace: &mut RoutinePace,
    ) -> Vec<AnnounceTarget> {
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
        while self.pending.pop_if(|ip| !announced.contains_key(ip)).is_some() {}
        let upcoming = self.pending.last();
        let wait = upcoming.map_or(Duration::ZERO, |ip| {
            pace.take_turn(now, RoutineSender::Announcements, *ip, 2)
        });
        let next = self.pending.pop_if(|_| wait.is_zero());
        let wait = if self.pending.is_empty() {
            REFRESH_INTERVAL
        } else {
            wait.max(RoutinePace::FRAME_SPACING)
        };
        self.deadline = Some(now + wait);
        next.and_then(|ip| announced.get(&ip)).into_iter().copied().collect()
    }

    /// Whether the VIPs are currently being reannounced because another node has announced them.
    pub const fn is_reclaiming(&self) -> bool {
        self.reclaim_rounds.is_some()
    }

    /// When to call [`Self::poll`] again.
    pub const fn next_deadline(&self) -> Option<Uptime> {
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announced_vips(count: u32) -> AnnouncedVips {
        (0..count)
            .map(|number| IpAddr::from(number.to_be_bytes()))
            .map(|ip| {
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

    fn poll(
        schedule: &mut ReannounceSchedule,
        now: Uptime,
        announced: &AnnouncedVips,
        reclaim: bool,
    ) -> Vec<AnnounceTarget> {
        schedule.poll(now, announced, reclaim, &mut RoutinePace::default())
    }

    /// Runs the next `N` polls at their deadlines. Returns each poll's time in milliseconds, and the number of VIPs
    /// that it announced.
    fn next_polls<const N: usize>(schedule: &mut ReannounceSchedule, announced: &AnnouncedVips) -> [(u128, usize); N] {
        [(); N].map(|()| {
            let now = schedule.next_deadline().unwrap();
            (
                now.since_start().as_millis(),
                poll(schedule, now, announced, false).len(),
            )
        })
    }

    #[test]
    fn refresh_covers_all_vips_one_a_second() {
        for count in [1, 3, 201, 2000] {
            let (mut schedule, announced) = (ReannounceSchedule::default(), announced_vips(count));
            let (mut now, mut pace, mut sent) = (Uptime::ZERO, RoutinePace::default(), Vec::new());
            while sent.len() < 2 * announced.len() {
                let targets = schedule.poll(now, &announced, false, &mut pace);
                sent.extend(targets.into_iter().map(|target| (now, target.ip)));
                now = schedule.next_deadline().unwrap();
            }

            assert!(
                sent.iter()
                    .map(|(_, ip)| ip)
                    .eq(announced.keys().chain(announced.keys())),
                "{count}"
            );
            assert!(
                sent.windows(2)
                    .all(|pair| matches!(pair, [(a, _), (b, _)] if *b >= *a + Duration::from_secs(1)))
            );
            assert!(
                now <= Uptime::ZERO + 3 * REFRESH_INTERVAL + Duration::from_secs(2) * count,
                "{count}"
            );
        }
    }

    #[test]
    fn moved_vip_is_not_reannounced() {
        let mut schedule = ReannounceSchedule::default();
        poll(&mut schedule, Uptime::ZERO, &announced_vips(2), false);
        assert_eq!(next_polls(&mut schedule, &announced_vips(2)), [(120_000, 1)]);
        assert_eq!(
            next_polls(&mut schedule, &announced_vips(1)),
            [(120_500, 0), (240_500, 1)]
        );
        assert_eq!(next_polls(&mut schedule, &announced_vips(0)), [(360_500, 0)]);
        assert_eq!(schedule.next_deadline(), None);
    }

    #[test]
    fn reclaim_interrupts_refresh_with_three_rounds() {
        let (mut schedule, announced) = (ReannounceSchedule::default(), announced_vips(5));
        assert!(poll(&mut schedule, Uptime::ZERO, &announced, false).is_empty());
        assert_eq!(
            poll(&mut schedule, Uptime::ZERO + REFRESH_INTERVAL, &announced, false).len(),
            1
        );
        assert_eq!(
            poll(&mut schedule, Uptime::ZERO + REFRESH_INTERVAL, &announced, true).len(),
            5
        );
        assert_eq!(
            next_polls(&mut schedule, &announced),
            [(120_250, 5), (121_000, 5), (122_000, 0), (242_000, 1)]
        );
    }

    #[test]
    fn repeated_requests_continue_one_reclaim() {
        let (mut schedule, announced) = (ReannounceSchedule::default(), announced_vips(1));
        assert!(!schedule.is_reclaiming());

        for millis in (0..3000).step_by(50) {
            poll(&mut schedule, Uptime::from_millis(millis), &announced, true);
            assert!(schedule.is_reclaiming(), "{millis}");
        }

        next_polls::<5>(&mut schedule, &announced);
        assert!(!schedule.is_reclaiming());
    }

    #[test]
    fn request_during_reclaim_adds_three_rounds() {
        let (mut schedule, announced) = (ReannounceSchedule::default(), announced_vips(1));
        poll(&mut schedule, Uptime::ZERO, &announced, true);
        assert!(poll(&mut schedule, Uptime::from_millis(100), &announced, true).is_empty());
        assert_eq!(
            next_polls(&mut schedule, &announced),
            [(250, 1), (1000, 1), (2000, 1), (2250, 1), (3000, 1), (4000, 0)]
        );
    }
}
