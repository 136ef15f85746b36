//! Repeated announcements: every two minutes while a VIP is held, and at once when another node has announced it meanwhile.
//!
//! Owns the times; the frames are `neighbor`'s, and the VIPs are given. A switch forgets where a MAC lives after some
//! minutes of silence, and a gateway keeps its ARP entry for longer and then floods or loses packets, so an owner that
//! only receives has to send now and then. An owner that was thought dead learns from its standby that the
//! neighbours send elsewhere, which nothing in its own kernel shows.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::vips::neighbor::Target;

/// The local VIPs this node holds and announces.
pub type Held = BTreeMap<IpAddr, Target>;

/// Time from the end of a refresh to the next one: switches usually forget after five minutes (IEEE 802.1Q section 8.8.3).
const REFRESH: Duration = Duration::from_mins(2);
/// A refresh takes at most so many steps, each after this pause, so that it is no burst.
const STEPS: usize = 200;
const STEP: Duration = Duration::from_millis(100);
/// The wait after each round that wins VIPs back. The next request waits for the last one.
const WIN_BACK: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(750),
    Duration::from_secs(1),
];

/// Decides when VIPs are announced again.
#[derive(Debug, Default)]
pub struct Refresh {
    due: Option<Duration>,
    /// The number of rounds that were sent, while VIPs are won back.
    rounds: Option<usize>,
    is_requested: bool,
    /// The VIPs that the refresh under way has yet to announce, the next one last.
    left: Vec<IpAddr>,
}

impl Refresh {
    /// The VIPs to announce now. `wins_back` requests rounds of all of them.
    pub fn poll(&mut self, now: Duration, held: &Held, wins_back: bool) -> Vec<Target> {
        if held.is_empty() {
            *self = Self::default();
            return Vec::new();
        }
        self.is_requested |= wins_back;
        if self.rounds == Some(WIN_BACK.len()) && self.due <= Some(now) {
            (self.rounds, self.due) = (None, None);
        }
        if self.rounds.is_none() && std::mem::take(&mut self.is_requested) {
            (self.rounds, self.due, self.left) = (Some(0), Some(now), Vec::new());
        }
        if *self.due.get_or_insert(now + REFRESH) > now {
            return Vec::new();
        }
        if let Some(round) = self.rounds {
            (self.rounds, self.due) = (Some(round + 1), WIN_BACK.get(round).map(|wait| now + *wait));
            return held.values().copied().collect();
        }
        if self.left.is_empty() {
            self.left.extend(held.keys().rev());
        }
        let next = std::iter::from_fn(|| self.left.pop()).filter_map(|ip| held.get(&ip).copied());
        let targets = next.take(held.len().div_ceil(STEPS)).collect();
        self.due = Some(now + if self.left.is_empty() { REFRESH } else { STEP });
        targets
    }

    /// When to call [`Self::poll`] again.
    pub const fn due(&self) -> Option<Duration> {
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(count: u32) -> Held {
        let ips = (0..count).map(|number| IpAddr::from(number.to_be_bytes()));
        ips.map(|ip| {
            (
                ip,
                Target {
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
    fn next<const N: usize>(refresh: &mut Refresh, held: &Held) -> [(u128, usize); N] {
        [(); N].map(|()| {
            let now = refresh.due().unwrap();
            (now.as_millis(), refresh.poll(now, held, false).len())
        })
    }

    #[test]
    fn a_switch_learns_each_vip_again_before_it_forgets_it_and_without_a_burst() {
        for count in [1, 3, 201, 2000] {
            let (mut refresh, held) = (Refresh::default(), held(count));
            let (mut now, mut times) = (Duration::ZERO, BTreeMap::new());
            while now < Duration::from_mins(5) {
                let targets = refresh.poll(now, &held, false);
                assert!(targets.len() <= 10);
                for target in targets {
                    *times.entry(target.ip).or_insert(0) += 1;
                }
                now = refresh.due().unwrap();
            }
            assert!(held.keys().all(|ip| times[ip] == 2), "{count}");
        }
    }

    #[test]
    fn a_vip_that_has_moved_is_not_announced_again() {
        let mut refresh = Refresh::default();
        refresh.poll(Duration::ZERO, &held(2), false);
        assert_eq!(next(&mut refresh, &held(2)), [(120_000, 1)]);
        assert_eq!(next(&mut refresh, &held(1)), [(120_100, 0), (240_100, 1)]);
        assert_eq!(next(&mut refresh, &held(0)), [(360_100, 0)]);
        assert_eq!(refresh.due(), None);
    }

    #[test]
    fn vips_are_won_back_at_once_in_three_rounds_also_during_a_refresh() {
        let (mut refresh, held) = (Refresh::default(), held(5));
        assert!(refresh.poll(Duration::ZERO, &held, false).is_empty());
        assert_eq!(refresh.poll(REFRESH, &held, false).len(), 1);
        assert_eq!(refresh.poll(REFRESH, &held, true).len(), 5);
        assert_eq!(
            next(&mut refresh, &held),
            [(120_250, 5), (121_000, 5), (122_000, 0), (242_000, 1)]
        );
    }

    #[test]
    fn a_request_during_the_rounds_leads_to_three_more() {
        let (mut refresh, held) = (Refresh::default(), held(1));
        refresh.poll(Duration::ZERO, &held, true);
        assert!(refresh.poll(STEP, &held, true).is_empty());
        assert_eq!(
            next(&mut refresh, &held),
            [(250, 1), (1000, 1), (2000, 1), (2250, 1), (3000, 1), (4000, 0)]
        );
    }
}
