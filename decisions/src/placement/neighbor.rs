//! Announcements of a VIP to the neighbours on a link: their frames and their times.

pub mod frame;

use std::net::IpAddr;
use std::time::Duration;

pub use self::frame::{Mac, gratuitous_arp_reply, gratuitous_arp_request, shown, unsolicited_na};
use crate::placement::kernel::Link;

/// A VIP and the link whose neighbours are told about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    /// Index of the link.
    pub link: u32,
    /// The link's Ethernet address, where the VIP lives.
    pub mac: Mac,
    /// The VIP.
    pub ip: IpAddr,
    /// Sets the Router flag of neighbour advertisements.
    pub is_router: bool,
}

impl Target {
    /// The announcement of a VIP on a link; `None` where there is nobody to announce to: a link without ARP, without an
    /// Ethernet address, or loopback.
    pub fn new(link: &Link, ip: IpAddr) -> Option<Self> {
        let mac = link.mac?;
        let is_deaf = link.is_noarp || link.is_loopback;
        (!is_deaf).then_some(Self {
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

/// When the rounds of an announcement are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Repetition {
    /// Wait before the first round; zero sends it at once.
    pub initial_delay: Duration,
    /// Rounds in all.
    pub count: u32,
    /// Time from one round to the next.
    pub interval: Duration,
}

impl Repetition {
    /// The waits, one before each round.
    pub fn waits(self) -> impl Iterator<Item = Duration> {
        let first = (self.count > 0).then_some(self.initial_delay);
        let others = self.count.saturating_sub(1);
        first.into_iter().chain((0..others).map(move |_| self.interval))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const MAC: Mac = [0x02, 0x42, 0xac, 0x11, 0x00, 0x02];

    #[test]
    fn a_link_without_neighbours_is_not_announced_on() {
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
            assert_eq!(Target::new(&link, ip).is_some(), expected, "{name}");
        }
    }

    #[test]
    fn the_first_round_comes_at_once_and_the_others_an_interval_apart() {
        let second = Duration::from_secs(1);
        let rows: [(&str, Repetition, Vec<Duration>); 4] = [
            (
                "none",
                Repetition {
                    initial_delay: second,
                    count: 0,
                    interval: second,
                },
                vec![],
            ),
            (
                "once",
                Repetition {
                    initial_delay: Duration::ZERO,
                    count: 1,
                    interval: second,
                },
                vec![Duration::ZERO],
            ),
            (
                "three",
                Repetition {
                    initial_delay: Duration::ZERO,
                    count: 3,
                    interval: second,
                },
                vec![Duration::ZERO, second, second],
            ),
            (
                "later",
                Repetition {
                    initial_delay: 3 * second,
                    count: 2,
                    interval: second,
                },
                vec![3 * second, second],
            ),
        ];
        for (name, repetition, expected) in rows {
            assert_eq!(repetition.waits().collect::<Vec<_>>(), expected, "{name}");
        }
    }
}
