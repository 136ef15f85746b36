//! Builds and schedules the ARP and NDP frames that announce a VIP to the other hosts on a link.

pub mod frame;

use std::net::IpAddr;
use std::time::Duration;

pub use self::frame::{Mac, format_mac, gratuitous_arp_reply, gratuitous_arp_request, unsolicited_na};
use crate::Uptime;
use crate::placement::kernel::Link;

/// A VIP and the link on which it is announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AnnounceTarget {
    pub link: u32,
    /// The link's MAC address, which neighbours should use for the VIP.
    pub mac: Mac,
    pub ip: IpAddr,
    /// Whether to set the Router flag in neighbour advertisements.
    pub is_router: bool,
}

impl AnnounceTarget {
    /// Returns `None` if the link can't carry announcements: it is a loopback link, doesn't use ARP, or has no MAC
    /// address.
    pub fn new(link: &Link, ip: IpAddr) -> Option<Self> {
        let mac = link.mac?;
        let has_no_neighbors = link.is_noarp || link.is_loopback;
        (!has_no_neighbors).then_some(Self {
            link: link.index,
            mac,
            ip,
            is_router: false,
        })
    }

    /// The frames for one announcement round: a gratuitous ARP request and reply for IPv4, or one neighbour
    /// advertisement for IPv6.
    pub fn frames(&self) -> Vec<Vec<u8>> {
        match self.ip {
            IpAddr::V4(ip) => vec![
                gratuitous_arp_request(self.mac, ip).to_vec(),
                gratuitous_arp_reply(self.mac, ip).to_vec(),
            ],
            IpAddr::V6(ip) => vec![unsolicited_na(self.mac, ip, self.is_router).to_vec()],
        }
    }
}

/// Rate limiter for routine frames, which are sent even when no VIP moves: periodic announcements and repeated conflict
/// probes. It allows at most three frames in any second per IP family.
///
/// Senders take turns. A *turn* is permission to send the frames of one announcement or probe, and goes to the sender
/// that has waited longest.
#[derive(Clone, Debug, Default)]
pub struct RoutinePace {
    v4: TurnQueue,
    v6: TurnQueue,
}

/// A kind of routine traffic. All kinds share the rate limit that [`RoutinePace`] enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutineSender {
    Announcements,
    /// Repeated probes of announced VIPs.
    Rechecks,
    /// Probes of the free addresses that Services will get next.
    Preprobes,
}

#[derive(Clone, Debug, Default)]
struct TurnQueue {
    next_at: Uptime,
    /// The senders that are waiting for permission to send, in the order in which they asked.
    waiting: Vec<RoutineSender>,
}

impl RoutinePace {
    pub const FRAME_SPACING: Duration = Duration::from_millis(500);
    /// How long other senders wait for the sender at the head of the queue before skipping it. Without this timeout, a
    /// sender with nothing left to send would block the queue.
    const TURN_TIMEOUT: Duration = Duration::from_millis(500);

    /// Asks for permission to send `frames` frames in the IP family of `ip`. Returns zero if the sender may send now.
    /// Otherwise, returns how long to wait before asking again.
    pub fn take_turn(&mut self, now: Uptime, sender: RoutineSender, ip: IpAddr, frames: u32) -> Duration {
        let queue = if ip.is_ipv4() { &mut self.v4 } else { &mut self.v6 };
        if !queue.waiting.contains(&sender) {
            queue.waiting.push(sender);
        }
        if now < queue.next_at {
            return queue.next_at.saturating_duration_since(now);
        }

        let earlier = queue.waiting.iter().take_while(|other| **other != sender).count();
        let timeout_at = queue.next_at + Self::TURN_TIMEOUT;
        if earlier > 0 && now < timeout_at {
            return timeout_at.saturating_duration_since(now);
        }

        queue.waiting.drain(..=earlier);
        queue.next_at = now + Self::FRAME_SPACING * frames;
        Duration::ZERO
    }
}

/// How many times a VIP is announced, and when. Each repetition is called a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnounceSchedule {
    /// Delay before the first round.
    pub initial_delay: Duration,
    /// Total number of rounds.
    pub count: u32,
    /// Time from one round to the next.
    pub interval: Duration,
}

impl AnnounceSchedule {
    /// The delay before each round.
    pub fn delays(self) -> impl Iterator<Item = Duration> {
        (0..self.count).map(move |round| if round == 0 { self.initial_delay } else { self.interval })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const MAC: Mac = [0x02, 0x42, 0xac, 0x11, 0x00, 0x02];

    #[test]
    fn link_without_neighbors_has_no_target() {
        let ip = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 5));
        let ethernet = Link {
            index: 2,
            mac: Some(MAC),
            is_up: true,
            has_carrier: true,
            ..Link::default()
        };

        let rows = [
            ("Ethernet", ethernet.clone(), true),
            (
                "NOARP",
                Link {
                    is_noarp: true,
                    ..ethernet.clone()
                },
                false,
            ),
            (
                "loopback",
                Link {
                    is_loopback: true,
                    ..ethernet.clone()
                },
                false,
            ),
            ("no Ethernet address", Link { mac: None, ..ethernet }, false),
        ];

        for (name, link, expected) in rows {
            assert_eq!(AnnounceTarget::new(&link, ip).is_some(), expected, "{name}");
        }
    }

    #[test]
    fn rounds_follow_delay_and_interval() {
        let second = Duration::from_secs(1);
        let rows: [(&str, AnnounceSchedule, Vec<Duration>); 4] = [
            (
                "none",
                AnnounceSchedule {
                    initial_delay: second,
                    count: 0,
                    interval: second,
                },
                vec![],
            ),
            (
                "once",
                AnnounceSchedule {
                    initial_delay: Duration::ZERO,
                    count: 1,
                    interval: second,
                },
                vec![Duration::ZERO],
            ),
            (
                "three",
                AnnounceSchedule {
                    initial_delay: Duration::ZERO,
                    count: 3,
                    interval: second,
                },
                vec![Duration::ZERO, second, second],
            ),
            (
                "later",
                AnnounceSchedule {
                    initial_delay: 3 * second,
                    count: 2,
                    interval: second,
                },
                vec![3 * second, second],
            ),
        ];

        for (name, schedule, expected) in rows {
            assert_eq!(schedule.delays().collect::<Vec<_>>(), expected, "{name}");
        }
    }
}
