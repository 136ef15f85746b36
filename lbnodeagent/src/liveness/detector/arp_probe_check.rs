//! Finds out whether a link delivers ARP probes, which are ARP requests from 0.0.0.0 (RFC 5227).
//!
//! A switch with ARP suppression answers ordinary requests from its cache, even for a dead node, but forwards probes. A
//! switch with ARP inspection may drop probes. Once a peer's agent has gone silent, the two kinds of switch can't be
//! told apart. Probes are therefore tested in advance on healthy peers. The test is repeated, because switches can be
//! reconfigured. This module doesn't read a clock: callers pass in the time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::peer_state::NeighborProbeParams;

use crate::vips::neighbor::frame::Mac;

/// How long to wait for a reply, which is also the minimum time between two probes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The average time between probes, counted across all links, as long as the probes are answered.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time between probes on a link that drops them. It is long because the switch may log each one.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// A link is considered to drop ARP probes once this many in a row have gone unanswered.
pub(super) const MAX_MISSES: u32 = 2;

/// A link index, and the parameters for probing a peer on that link.
pub(super) type LinkProbe = (u32, NeighborProbeParams);

#[derive(Clone, Debug, Default)]
pub(super) struct ArpProbeCheck {
    links: BTreeMap<u32, LinkResult>,
    unanswered: Option<LinkProbe>,
    next_poll_at: Uptime,
}

#[derive(Clone, Copy, Debug, Default)]
struct LinkResult {
    /// The number of answered probes, which also selects the next peer. Switch ports can be configured differently, so
    /// the same peer is probed until it replies.
    replies: usize,
    misses: u32,
    due_at: Uptime,
}

impl ArpProbeCheck {
    pub(super) fn passes_probes(&self, link: u32) -> bool {
        let result = self.links.get(&link);
        result.is_some_and(|result| result.replies > 0 && result.misses < MAX_MISSES)
    }

    pub(super) fn is_due(&self, now: Uptime) -> bool {
        now >= self.next_poll_at
    }

    /// Returns the probe to send now, if any. `healthy` lists a probe for each peer whose heartbeats are arriving.
    pub(super) fn poll(&mut self, now: Uptime, healthy: &[LinkProbe]) -> Option<LinkProbe> {
        self.next_poll_at = now + REPLY_TIMEOUT;

        // Only count a miss if the peer is still healthy. If it has failed, that says nothing about the switch.
        if let Some((link, _)) = self.unanswered.take().filter(|probe| healthy.contains(probe)) {
            let result = self.links.entry(link).or_default();
            result.misses = result.misses.saturating_add(1);
            if result.misses >= MAX_MISSES {
                result.due_at = now + BLOCKED_CHECK_INTERVAL;
            }
        }

        let due = healthy
            .iter()
            .map(|(link, _)| (*link, self.links.get(link).copied().unwrap_or_default()))
            .filter(|(_, result)| result.due_at <= now);
        let (link, result) = due.min_by_key(|(_, result)| result.due_at)?;

        let mut peers = healthy.iter().filter(|(other, _)| *other == link);
        let position = result.replies.checked_rem(peers.clone().count())?;
        self.unanswered = peers.nth(position).copied();
        self.unanswered
    }

    /// Handles the reply to an ARP probe.
    pub(super) fn handle_reply(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        let is_answered = |(probed_link, probe): &mut LinkProbe| (*probed_link, probe.ip, probe.mac) == (link, ip, mac);
        if self.unanswered.take_if(is_answered).is_none() {
            return;
        }

        // Don't count links whose check is long overdue, because they have no healthy peers or no longer exist.
        let others = self
            .links
            .iter()
            .filter(|(other, result)| **other != link && now < result.due_at + CHECK_INTERVAL);
        let link_count = u32::try_from(others.count() + 1).unwrap_or(u32::MAX);
        let result = self.links.entry(link).or_default();
        result.replies += 1;
        result.misses = 0;
        result.due_at = now + CHECK_INTERVAL * link_count;
    }

    /// The probe from the last poll, until it is answered.
    pub(super) const fn pending_probe(&self) -> Option<LinkProbe> {
        self.unanswered
    }

    /// Records that the probe from the last poll wasn't sent.
    pub(super) const fn cancel_probe(&mut self) {
        self.unanswered = None;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn peer(link: u32, host: u8) -> LinkProbe {
        let probe = NeighborProbeParams {
            ip: [10, 0, 0, host].into(),
            mac: [host; 6],
            own_mac: [0; 6],
            own_ip: [0; 4].into(),
        };
        (link, probe)
    }

    /// Polls once a second, and returns the number of probes.
    fn run(check: &mut ArpProbeCheck, seconds: Range<u64>, healthy: &[LinkProbe], replying: &[LinkProbe]) -> usize {
        let mut sent = 0;
        for now in seconds.map(Uptime::from_secs) {
            let probe = check.poll(now, healthy);
            sent += usize::from(probe.is_some());
            if let Some((link, probe)) = probe.filter(|probe| replying.contains(probe)) {
                check.handle_reply(now, link, probe.ip, probe.mac);
            }
        }
        sent
    }

    #[test]
    fn one_filtering_port_counts_for_its_link_until_it_passes_probes() {
        let (mut check, peers) = (ArpProbeCheck::default(), [peer(1, 1), peer(2, 2), peer(2, 3)]);
        run(&mut check, 0..30, &peers, &peers[..2]);
        assert_eq!([1, 2, 3].map(|link| check.passes_probes(link)), [true, false, false]);

        run(&mut check, 30..90, &peers, &peers);
        assert!(check.passes_probes(2));
    }

    #[test]
    fn lost_probe_and_dying_peer_keep_the_result() {
        let (mut check, peers) = (ArpProbeCheck::default(), [peer(1, 1)]);
        run(&mut check, 0..5, &peers, &peers);
        assert_eq!(run(&mut check, 5..7, &peers, &[]), 2);
        run(&mut check, 7..100, &[], &[]);
        assert!(check.passes_probes(1));
    }

    #[test]
    fn rate_does_not_grow_with_the_links() {
        let mut check = ArpProbeCheck::default();
        let peers: Vec<_> = (0..16).map(|link| peer(link, 1)).collect();
        run(&mut check, 0..200, &peers, &peers);
        assert_eq!(run(&mut check, 200..600, &peers, &peers), 80);
    }
}
