//! Sends one form of ARP packet to live peers in turn, and remembers which of them reply. This module doesn't read a
//! clock: callers pass in the time.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use decisions::placement::peer_state::LinkProbe;
use decisions::{Uptime, backoff_delay};
use linux::neighbor::frame::Mac;

/// How long to wait for a reply, which is also the minimum time between two packets.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between routine packets, which notice quickly that a switch or a continuously probed peer was reconfigured.
const ROUTINE_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between rechecks of any other peer. With many peers, the interval grows so that the total rate
/// stays constant.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_mins(1);
/// How long to remember the result for an absent peer. This outlasts a reboot.
const RESULT_MEMORY: Duration = Duration::from_hours(1);
/// A packet counts as ignored once this many in a row have gone unanswered.
pub(super) const MAX_MISSES: u32 = 2;

/// A link, and an IP and MAC address on it.
type PeerKey = (u32, IpAddr, Mac);

/// The ARP packet for a live peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct CheckedPeer {
    pub(super) packet: LinkProbe,
    /// Whether this node is one of the few that receive the peer's heartbeats.
    pub(super) is_watched: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ArpSchedule {
    results: BTreeMap<PeerKey, PeerResult>,
    unanswered: Option<LinkProbe>,
    routine_due_at: Uptime,
    recheck_interval: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerResult {
    pub(super) replied_at: Option<Uptime>,
    /// The last poll at which the peer was alive.
    pub(super) alive_at: Option<Uptime>,
    /// Consecutive packets without a reply.
    misses: u32,
    due_at: Uptime,
}

impl PeerResult {
    /// Whether the latest packet was answered.
    pub(super) const fn is_answered(&self) -> bool {
        self.replied_at.is_some() && self.misses == 0
    }

    pub(super) const fn is_ignored(&self) -> bool {
        self.misses >= MAX_MISSES
    }
}

impl ArpSchedule {
    pub(super) fn result(&self, packet: &LinkProbe) -> PeerResult {
        self.results.get(&peer_key(packet)).copied().unwrap_or_default()
    }

    pub(super) const fn awaits_reply(&self) -> bool {
        self.unanswered.is_some()
    }

    /// Records which peers are alive. If the last packet is unanswered although its peer is still alive, this counts a
    /// miss and returns the packet's link.
    pub(super) fn update_peers(&mut self, now: Uptime, peers: &[CheckedPeer]) -> Option<u32> {
        let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
        self.recheck_interval = MIN_RECHECK_INTERVAL.max(2 * ROUTINE_INTERVAL * count);

        for peer in peers {
            let result = self.results.entry(peer_key(&peer.packet)).or_default();
            let has_appeared = result.alive_at.is_none_or(|at| now >= at + ROUTINE_INTERVAL);
            result.alive_at = Some(now);
            // All nodes notice a new or returning peer together, so they spread their packets. Its replies could
            // otherwise exceed the ARP rate limit of its switch port.
            if has_appeared && !peer.is_watched {
                result.due_at = result.due_at.max(now + stagger(&peer.packet, peers.len()));
            }
        }
        let is_recent = |at| now < at + RESULT_MEMORY;
        self.results.retain(|_, result| result.alive_at.is_some_and(is_recent));

        let packet = self.unanswered.take()?;
        let result = self.results.get_mut(&peer_key(&packet))?;
        if result.alive_at != Some(now) {
            return None;
        }
        result.misses = result.misses.saturating_add(1);
        result.due_at = now + retry_delay(result.misses, self.recheck_interval);
        Some(packet.0)
    }

    /// Returns the packet to send now to one of `peers`, if any.
    pub(super) fn poll(&mut self, now: Uptime, peers: &[CheckedPeer]) -> Option<LinkProbe> {
        let peers = peers.iter().map(|peer| (peer, self.result(&peer.packet)));
        let replying = peers.clone().filter(|(_, result)| result.is_answered());
        let routine = replying.min_by_key(|(peer, result)| (!peer.is_watched, result.replied_at));
        let due = peers.filter(|(_, result)| result.due_at <= now);
        let overdue = due.min_by_key(|(peer, result)| (!peer.is_watched, result.due_at));

        let (peer, _) = match routine {
            Some(routine) if now >= self.routine_due_at => {
                self.routine_due_at = now + ROUTINE_INTERVAL;
                routine
            }
            _ => overdue?,
        };
        self.unanswered = Some(peer.packet);
        self.unanswered
    }

    /// Returns whether the reply answers the last packet.
    pub(super) fn handle_reply(&mut self, now: Uptime, key: PeerKey) -> bool {
        if self.unanswered.take_if(|packet| peer_key(packet) == key).is_none() {
            return false;
        }
        let result = self.results.entry(key).or_default();
        (result.replied_at, result.misses, result.due_at) = (Some(now), 0, now + self.recheck_interval);
        true
    }
}

/// The time until an unanswered packet is repeated. It doubles with each miss, because a switch may log each packet
/// that it drops.
pub(super) fn retry_delay(misses: u32, limit: Duration) -> Duration {
    if misses < MAX_MISSES {
        return Duration::ZERO;
    }
    backoff_delay(REPLY_TIMEOUT, limit, misses - MAX_MISSES)
}

const fn peer_key((link, packet): &LinkProbe) -> PeerKey {
    (*link, packet.ip, packet.mac)
}

/// A delay of less than one second per peer, which differs for each pair of nodes.
fn stagger((_, packet): &LinkProbe, peer_count: usize) -> Duration {
    let mut hasher = DefaultHasher::new();
    (packet.own_mac, packet.ip).hash(&mut hasher);
    Duration::from_secs(hasher.finish() % (peer_count as u64).max(1))
}
