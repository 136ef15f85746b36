//! Schedules the holder's announcements of the VIP, and the wakeups for the clients of former holders.
//!
//! A client that only receives data, such as a watch, doesn't notice that its connection is dead. Each holder therefore
//! sends its list of connections to the other nodes, and its successor *wakes* each client by sending it a TCP segment.
//! The client replies, and the successor's kernel resets the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;

use crate::message::ClientConnection;

/// The maximum number of connections that a holder lists, and that a node remembers.
pub const MAX_CLIENTS: usize = 4096;
/// A connection is forgotten after it has been missing from the holder's lists for this long.
const LIST_RETENTION: Duration = Duration::from_secs(3);
/// The time between the holder's lists of client connections. A longer gap between two lists only counts as this long
/// when old connections are expired, because no node resets them while there is no holder.
pub(crate) const CLIENT_LIST_INTERVAL: Duration = Duration::from_secs(1);

/// The wait after each round of announcements. The last round comes after a killed holder's VIP has expired. The waits
/// exceed half a second because Linux sends at most two challenge ACKs per second on a connection.
const ROUND_WAITS: [Duration; 4] = [
    Duration::from_millis(600),
    Duration::from_millis(1400),
    Duration::from_secs(2),
    Duration::from_secs(3),
];
/// How many of the initial announcement rounds also reset the connections of the former holder's clients.
const WAKING_ROUNDS: usize = 3;
/// The time between announcements after the initial rounds. Switches usually forget a MAC address after five minutes.
/// The remembered client connections are discarded at the first periodic announcement.
const REFRESH_INTERVAL: Duration = Duration::from_mins(2);
/// The minimum time between rounds of announcements, however often new client lists arrive.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// With a poll every 10 ms, this limit spreads a full client list over about a third of a second.
const MAX_SEGMENTS_PER_POLL: usize = 128;
/// A token bucket limits how many TCP segments an attacker can trigger with forged client lists. It allows a burst of
/// about two full takeovers, and then 200 segments per second.
const SEGMENT_COST: Duration = Duration::from_millis(5);
const MAX_SEGMENT_CREDIT: Duration = Duration::from_mins(5);

/// The packets to send after one poll.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WakeWork {
    /// Whether to announce the VIP. Do this before sending segments to the clients, so that their replies reach this
    /// node.
    pub should_announce: bool,
    pub connections: Vec<ClientConnection>,
}

#[derive(Debug, Default)]
pub struct WakeSchedule {
    /// The connections of former holders, each with the value of `list_clock` when it was last listed.
    listed: BTreeMap<ClientConnection, Uptime>,
    /// A clock that only advances while client lists are arriving.
    list_clock: Uptime,
    last_list_at: Uptime,
    has_new_list: bool,
    /// The number of announcement rounds since the takeover or the latest client list, and the time of the last round.
    /// `None` while this node isn't the holder.
    rounds: Option<(usize, Uptime)>,
    /// The connections whose clients haven't been sent a segment yet in the current round.
    queue: Vec<ClientConnection>,
    /// When the token bucket will be full again.
    refilled_at: Uptime,
}

impl WakeSchedule {
    /// Records part of a holder's client list. Even an empty list restarts the announcements, because clients may have
    /// learned the sender's MAC address.
    pub fn record_list(&mut self, now: Uptime, connections: &[ClientConnection]) {
        self.list_clock += now
            .saturating_duration_since(self.last_list_at)
            .min(CLIENT_LIST_INTERVAL);
        self.last_list_at = now;

        let oldest = self.list_clock.saturating_sub(LIST_RETENTION);
        self.listed.retain(|_, listed_at| *listed_at >= oldest);
        self.add_connections(connections);
    }

    /// Records the connections that this node closed when it released the VIP, in case it becomes the next holder too.
    /// Older entries are kept if there is room, because this node may have lost the VIP before it could reset them.
    pub(crate) fn record_release(&mut self, connections: &[ClientConnection]) {
        if self.listed.len() + connections.len() > MAX_CLIENTS {
            self.listed.clear();
        }
        self.add_connections(connections);
    }

    /// Restarts the announcement rounds. Call this when clients may have become reachable since the previous rounds.
    pub(crate) const fn repeat_rounds(&mut self) {
        self.has_new_list = true;
    }

    fn add_connections(&mut self, connections: &[ClientConnection]) {
        for connection in connections {
            if self.listed.len() < MAX_CLIENTS || self.listed.contains_key(connection) {
                self.listed.insert(*connection, self.list_clock);
            }
        }
        self.has_new_list = true;
    }

    /// Returns the announcements and connection resets that are due. Receiving another node's list of client
    /// connections normally restarts the series of announcements, but not while another node also holds the VIP
    /// (`has_rival`).
    pub fn poll(&mut self, now: Uptime, has_address: bool, has_rival: bool) -> WakeWork {
        if !has_address {
            (self.rounds, self.queue) = (None, Vec::new());
            return WakeWork::default();
        }

        let due_round = match self.rounds {
            None => Some(0),
            Some((_, last)) if self.has_new_list && !has_rival => (now >= last + MIN_ROUND_INTERVAL).then_some(0),
            Some((sent, last)) => {
                let wait = ROUND_WAITS.get(sent - 1).unwrap_or(&REFRESH_INTERVAL);
                (now >= last + *wait).then_some(sent)
            }
        };
        if let Some(round) = due_round {
            self.rounds = Some((round + 1, now));
            self.has_new_list &= round > 0;
            if round > ROUND_WAITS.len() {
                self.listed.clear();
            }
            // Don't refill the queue until it is empty, so that every client gets a segment even if a round runs long.
            if round < WAKING_ROUNDS && self.queue.is_empty() {
                self.queue.extend(self.listed.keys());
            }
        }

        let mut connections = Vec::new();
        while connections.len() < MAX_SEGMENTS_PER_POLL
            && self.refilled_at < now + MAX_SEGMENT_CREDIT
            && let Some(connection) = self.queue.pop()
        {
            self.refilled_at = self.refilled_at.max(now) + SEGMENT_COST;
            connections.push(connection);
        }
        WakeWork {
            should_announce: due_round.is_some(),
            connections,
        }
    }

    /// Returns the client IPs of the remembered connections.
    pub(crate) fn client_hosts(&self) -> BTreeSet<IpAddr> {
        self.listed.keys().map(|connection| connection.0.ip()).collect()
    }

    /// Whether the next poll should run within milliseconds rather than at the next beacon.
    pub const fn is_busy(&self) -> bool {
        self.rounds.is_some() && (self.has_new_list || !self.queue.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn clients(numbers: std::ops::Range<u32>) -> Vec<ClientConnection> {
        let client = |number| SocketAddr::from((Ipv4Addr::from_bits(0x0a00_0000 + number), 40_000));
        numbers.map(|number| ClientConnection(client(number), 6443)).collect()
    }

    /// Polls as the only holder. Returns the result of each poll that had work, with its time in milliseconds.
    fn run(schedule: &mut WakeSchedule, millis: std::ops::Range<u32>) -> Vec<(u32, WakeWork)> {
        let polls = millis
            .step_by(10)
            .map(|at| (at, schedule.poll(Uptime::ZERO + at * MS, true, false)));
        polls.filter(|(_, work)| *work != WakeWork::default()).collect()
    }

    #[test]
    fn takeover_wakes_three_times_and_announces_longer() {
        let mut schedule = WakeSchedule::default();
        schedule.record_list(Uptime::ZERO, &clients(0..5));
        assert_eq!(schedule.poll(Uptime::ZERO, false, false), WakeWork::default());

        let work = run(&mut schedule, 1000..130_000);
        let rounds: Vec<_> = work.iter().map(|(at, work)| (*at, work.connections.len())).collect();
        assert_eq!(
            rounds,
            [(1000, 5), (1600, 5), (3000, 5), (5000, 0), (8000, 0), (128_000, 0)]
        );
        assert!(work.iter().all(|(_, work)| work.should_announce));
    }

    #[test]
    fn list_of_rival_starts_rounds_after_its_release() {
        let mut schedule = WakeSchedule::default();
        run(&mut schedule, 0..10_000);

        schedule.record_list(Uptime::from_millis(10_000), &clients(0..1));
        assert_eq!(
            schedule.poll(Uptime::from_millis(10_000), true, true),
            WakeWork::default()
        );
        let work = schedule.poll(Uptime::from_millis(10_010), true, false);
        assert!(work.should_announce && work.connections == clients(0..1), "{work:?}");
    }

    #[test]
    fn unlisted_connections_are_forgotten() {
        let mut schedule = WakeSchedule::default();
        schedule.record_list(Uptime::ZERO, &clients(0..2));
        for second in 1..=4 {
            schedule.record_list(Uptime::from_secs(second), &clients(1..2));
        }
        assert_eq!(
            schedule.poll(Uptime::from_millis(60_000), true, false).connections,
            clients(1..2)
        );
    }

    #[test]
    fn time_without_lists_forgets_nothing() {
        let mut schedule = WakeSchedule::default();
        schedule.record_list(Uptime::ZERO, &clients(0..1));
        schedule.record_list(Uptime::from_millis(60_000), &[]);
        assert_eq!(
            schedule.poll(Uptime::from_millis(60_000), true, false).connections,
            clients(0..1)
        );
    }

    #[test]
    fn second_release_keeps_clients_of_first() {
        let mut schedule = WakeSchedule::default();
        schedule.record_release(&clients(0..2));
        schedule.record_release(&clients(2..3));
        assert_eq!(
            schedule
                .poll(Uptime::from_millis(20_000), true, false)
                .connections
                .len(),
            3
        );
    }

    #[test]
    fn released_clients_displace_full_list() {
        let mut schedule = WakeSchedule::default();
        schedule.record_list(Uptime::ZERO, &clients(1..10_000));
        schedule.record_release(&clients(0..1));
        assert_eq!(
            schedule.poll(Uptime::from_millis(1), true, false).connections,
            clients(0..1)
        );
    }

    #[test]
    fn repeated_rounds_wake_clients_for_two_minutes() {
        let mut schedule = WakeSchedule::default();
        schedule.record_list(Uptime::ZERO, &clients(0..1));
        run(&mut schedule, 0..60_000);

        schedule.repeat_rounds();
        assert_eq!(run(&mut schedule, 60_000..200_000)[0].1.connections, clients(0..1));
        schedule.repeat_rounds();
        assert_eq!(run(&mut schedule, 200_000..201_000)[0].1.connections, []);
    }

    #[test]
    fn full_list_is_woken_within_half_a_second() {
        let mut schedule = WakeSchedule::default();
        schedule.record_list(Uptime::ZERO, &clients(0..10_000));
        let woken = run(&mut schedule, 0..500)
            .into_iter()
            .flat_map(|(_, work)| work.connections);
        assert_eq!(woken.collect::<BTreeSet<_>>().len(), MAX_CLIENTS);
    }

    #[test]
    fn endless_lists_cause_200_segments_a_second() {
        let mut schedule = WakeSchedule::default();
        let mut segments_by_second = [0; 20];
        for poll in 0..2000 {
            schedule.record_list(Uptime::ZERO + 10 * poll * MS, &clients(20 * poll..20 * poll + 20));
            let work = schedule.poll(Uptime::ZERO + 10 * poll * MS, true, false);
            segments_by_second[poll as usize / 100] += work.connections.len();
        }

        assert!(
            segments_by_second.iter().sum::<usize>() <= 64_001,
            "{segments_by_second:?}"
        );
        assert_eq!(segments_by_second[19], 200);
    }
}
