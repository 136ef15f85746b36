//! Announcements of a VIP to the neighbours on a link: their frames and their times.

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
    /// The link's Ethernet address, where the VIP lives.
    pub mac: Mac,
    pub ip: IpAddr,
    /// Sets the Router flag of neighbour advertisements.
    pub is_router: bool,
}

impl AnnounceTarget {
    /// The announcement of a VIP on a link; `None` for loopback, and for a link without ARP or without an Ethernet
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

    /// The frames of one round: for IPv4 a request and a reply, for IPv6 one advertisement.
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

/// Spaces the frames that are sent although no address moves: repeated announcements and repeated conflict probes. They
/// are three at most in any second, for each family. The sender that has waited longest gets the next turn.
#[derive(Clone, Debug, Default)]
pub struct RoutinePace {
    v4: TurnQueue,
    v6: TurnQueue,
}

/// A part of the agent that needs turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutineSender {
    Announcements,
    /// Probes of announced addresses.
    Rechecks,
    /// Probes of addresses that Services get next.
    Preprobes,
}

#[derive(Clone, Debug, Default)]
struct TurnQueue {
    next_at: Uptime,
    /// The senders that were refused a turn, the earliest first.
    waiting: Vec<RoutineSender>,
}

impl RoutinePace {
    pub const FRAME_SPACING: Duration = Duration::from_millis(500);
    /// How long a turn is kept for a waiting sender. It may have nothing left to send.
    const TURN_TIMEOUT: Duration = Duration::from_millis(500);

    /// Takes the turn for so many frames about an address, and returns zero. Otherwise returns when to try again.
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

/// When the rounds of an announcement are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnounceSchedule {
    /// Wait before the first round; zero sends it at once.
    pub initial_delay: Duration,
    /// Rounds in all.
    pub count: u32,
    /// Time from one round to the next.
    pub interval: Duration,
}

impl AnnounceSchedule {
    /// The waits, one before each round.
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
