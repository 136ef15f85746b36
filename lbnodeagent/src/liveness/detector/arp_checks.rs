//! Learns which form of ARP request each peer answers, while that peer is alive.
//!
//! An *ordinary request* has this node's IP as its sender. A *probe* has 0.0.0.0 (RFC 5227). A host that is checking
//! its own IP for conflicts, as NetworkManager does before it applies a profile, mistakes a probe for a conflict and
//! gives up the IP. A peer therefore gets a probe only right after it has answered an ordinary request, which shows
//! that its IP is in use. The exceptions are peers that ignore ordinary requests, for example because of strict
//! `rp_filter`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::peer_state::NeighborProbeParams;

use super::arp_confirmation::MAX_PROBE_DELAY;
use super::arp_probe_check::{ArpProbeCheck, CHECK_INTERVAL, LinkProbe, MAX_MISSES};
use crate::vips::neighbor::frame::Mac;

/// The minimum time between routine requests to one peer. With many peers, the interval grows so that the total rate
/// stays constant.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_mins(1);
/// How long to remember which ARP requests an absent peer answers. This must be longer than any time that a peer might
/// spend without its IP.
const RESULT_MEMORY: Duration = Duration::from_hours(1);
/// A late reply no longer shows that the peer has its IP, so the check is repeated. On a slow link all replies are
/// late, so the probe is sent anyway after this many repeats.
const MAX_SKIPPED_PROBES: u32 = 2;

/// A link, and a peer's IP and MAC address on it.
type PeerKey = (u32, IpAddr, Mac);

#[derive(Clone, Debug, Default)]
pub(super) struct ArpChecks {
    links: ArpProbeCheck,
    peers: BTreeMap<PeerKey, PeerResult>,
    unanswered_request: Option<LinkProbe>,
    requested_at: Uptime,
    /// The number of consecutive ARP probes that were skipped because the peer replied too late to the ordinary ARP
    /// request that precedes each probe.
    skipped_probes: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeerResult {
    has_replied: bool,
    /// Consecutive requests without a reply.
    misses: u32,
    due_at: Uptime,
    /// The last poll at which the peer was alive.
    alive_at: Option<Uptime>,
}

impl ArpChecks {
    /// Whether the link's switch is known to pass probes.
    pub(super) fn passes_probes(&self, link: u32) -> bool {
        self.links.passes_probes(link)
    }

    /// Whether the peer is known to answer ordinary requests for `probe.ip`. VIPs are never checked.
    pub(super) fn answers_requests(&self, link: u32, probe: NeighborProbeParams) -> bool {
        let result = self.result(&(link, probe));
        result.has_replied && result.misses < MAX_MISSES && !probe.own_ip.is_unspecified()
    }

    pub(super) fn is_due(&self, now: Uptime) -> bool {
        self.links.is_due(now)
    }

    pub(super) const fn awaits_reply(&self) -> bool {
        self.unanswered_request.is_some() || self.links.pending_probe().is_some()
    }

    /// Returns the request or probe to send now. `alive` has all peers whose agent or kernel replies, and `healthy` has
    /// the peers whose heartbeats arrive.
    pub(super) fn poll(&mut self, now: Uptime, alive: &[LinkProbe], healthy: &[LinkProbe]) -> Option<LinkProbe> {
        if let Some(peer) = self.unanswered_request.take() {
            self.links.cancel_probe();
            if alive.contains(&peer) {
                self.record_miss(now, &peer);
            }
        }
        self.track_peers(now, alive, healthy);

        self.requested_at = now;
        self.unanswered_request = match self.links.poll(now, healthy) {
            Some(peer) if peer.1.own_ip.is_unspecified() || self.result(&peer).misses >= MAX_MISSES => {
                return Some(without_sender(peer));
            }
            Some(peer) => Some(peer),
            None => self.find_due_peer(now, alive),
        };
        self.unanswered_request
    }

    /// Handles the reply to an ordinary request. Returns the probe that was waiting for it, which must be sent at once.
    pub(super) fn handle_request_reply(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) -> Option<LinkProbe> {
        let key = (link, ip, mac);
        self.unanswered_request.take_if(|peer| peer_key(peer) == key)?;

        let due_at = now + self.recheck_interval();
        let result = self.peers.entry(key).or_default();
        (result.has_replied, result.misses, result.due_at) = (true, 0, due_at);

        let probe = self.links.pending_probe()?;
        if now >= self.requested_at + MAX_PROBE_DELAY && self.skipped_probes < MAX_SKIPPED_PROBES {
            self.skipped_probes += 1;
            self.links.cancel_probe();
            return None;
        }
        self.skipped_probes = 0;
        Some(without_sender(probe))
    }

    pub(super) fn handle_probe_reply(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        self.links.handle_reply(now, link, ip, mac);
    }

    /// Schedules a request for each peer that is new or has returned, and forgets peers that are long gone. All nodes
    /// notice such a peer together, so they spread their requests. Its replies could otherwise exceed the ARP rate
    /// limit of its switch port.
    fn track_peers(&mut self, now: Uptime, alive: &[LinkProbe], healthy: &[LinkProbe]) {
        for peer in alive {
            let result = self.peers.entry(peer_key(peer)).or_default();
            let has_appeared = result.alive_at.is_none_or(|at| now >= at + CHECK_INTERVAL);
            result.alive_at = Some(now);
            if has_appeared && !healthy.contains(peer) {
                result.due_at = result.due_at.max(now + stagger(&peer.1, alive.len()));
            }
        }

        let is_recent = |at| now < at + RESULT_MEMORY;
        self.peers.retain(|_, result| result.alive_at.is_some_and(is_recent));
    }

    fn record_miss(&mut self, now: Uptime, peer: &LinkProbe) {
        let interval = self.recheck_interval();
        let result = self.peers.entry(peer_key(peer)).or_default();
        result.misses = result.misses.saturating_add(1);
        result.due_at = if result.misses < MAX_MISSES {
            now
        } else {
            now + interval
        };
    }

    /// The peer whose request is the most overdue, if any.
    fn find_due_peer(&self, now: Uptime, alive: &[LinkProbe]) -> Option<LinkProbe> {
        let candidates = alive.iter().filter(|(_, probe)| !probe.own_ip.is_unspecified());
        let peer = candidates.min_by_key(|peer| self.result(peer).due_at)?;
        (self.result(peer).due_at <= now).then_some(*peer)
    }

    fn result(&self, peer: &LinkProbe) -> PeerResult {
        self.peers.get(&peer_key(peer)).copied().unwrap_or_default()
    }

    fn recheck_interval(&self) -> Duration {
        let count = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        MIN_RECHECK_INTERVAL.max(CHECK_INTERVAL * count)
    }
}

const fn peer_key((link, probe): &LinkProbe) -> PeerKey {
    (*link, probe.ip, probe.mac)
}

/// A delay of less than one second per peer, which differs for each pair of nodes.
fn stagger(probe: &NeighborProbeParams, peer_count: usize) -> Duration {
    let mut hasher = DefaultHasher::new();
    (probe.own_ip, probe.ip).hash(&mut hasher);
    Duration::from_secs(hasher.finish() % (peer_count as u64).max(1))
}

fn without_sender((link, probe): LinkProbe) -> LinkProbe {
    let own_ip = Ipv4Addr::UNSPECIFIED.into();
    (link, NeighborProbeParams { own_ip, ..probe })
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const LINK: u32 = 2;

    fn peer(host: u8) -> LinkProbe {
        let probe = NeighborProbeParams {
            ip: [10, 0, 0, host].into(),
            mac: [host; 6],
            own_mac: [0; 6],
            own_ip: [10, 0, 0, 254].into(),
        };
        (LINK, probe)
    }

    /// Polls once per second, while only the first of `alive` sends heartbeats. `answers` says whether the peers answer
    /// requests and probes. Returns the numbers of requests and probes that were sent.
    fn run(checks: &mut ArpChecks, seconds: Range<u64>, alive: &[LinkProbe], answers: [bool; 2]) -> [usize; 2] {
        let mut sent = [0; 2];
        for now in seconds.map(Uptime::from_secs) {
            let mut next = checks.poll(now, alive, alive.get(..1).unwrap_or_default());
            while let Some((link, probe)) = next.take() {
                let is_probe = probe.own_ip.is_unspecified();
                sent[usize::from(is_probe)] += 1;
                if is_probe && answers[1] {
                    checks.handle_probe_reply(now, link, probe.ip, probe.mac);
                } else if !is_probe && answers[0] {
                    next = checks.handle_request_reply(now, link, probe.ip, probe.mac);
                }
            }
        }
        sent
    }

    /// Heartbeats that were requested earlier can continue for 1.5 s from another address.
    #[test]
    fn peer_that_has_just_lost_its_ip_gets_no_probe() {
        for lost_at in 10..20 {
            let (mut checks, peers) = (ArpChecks::default(), [peer(1)]);
            run(&mut checks, 0..lost_at, &peers, [true; 2]);
            assert_eq!(run(&mut checks, lost_at..lost_at + 2, &peers, [false; 2])[1], 0);
            assert_eq!(run(&mut checks, lost_at + 2..600, &[], [false; 2]), [0; 2]);
            assert!(checks.answers_requests(LINK, peers[0].1) && checks.passes_probes(LINK));
        }
    }

    #[test]
    fn peer_that_ignores_requests_gets_probes_until_it_is_reconfigured() {
        let (mut checks, peers) = (ArpChecks::default(), [peer(1)]);
        run(&mut checks, 0..10, &peers, [true; 2]);
        run(&mut checks, 10..20, &peers, [false, true]);
        assert!(!checks.answers_requests(LINK, peers[0].1) && checks.passes_probes(LINK));

        run(&mut checks, 20..80, &peers, [true; 2]);
        assert!(checks.answers_requests(LINK, peers[0].1));
    }

    #[test]
    fn late_reply_is_followed_by_a_probe_only_on_a_slow_link() {
        let (mut checks, peers) = (ArpChecks::default(), [peer(1)]);
        let probes = [0, 1, 2].map(Uptime::from_secs).map(|now| {
            let (link, request) = checks.poll(now, &peers, &peers).unwrap();
            checks.handle_request_reply(now + MAX_PROBE_DELAY, link, request.ip, request.mac)
        });
        assert_eq!(probes, [None, None, Some(without_sender(peers[0]))]);
    }

    #[test]
    fn switch_that_drops_probes_is_noticed() {
        let (mut checks, peers) = (ArpChecks::default(), [peer(1)]);
        run(&mut checks, 0..10, &peers, [true; 2]);
        run(&mut checks, 10..20, &peers, [true, false]);
        assert!(checks.answers_requests(LINK, peers[0].1) && !checks.passes_probes(LINK));
    }

    /// A switch with ARP inspection shuts a port down above 15 packets per second.
    #[test]
    fn new_or_returning_node_is_not_asked_by_all_peers_at_once() {
        let peers: Vec<_> = (1..=32).map(peer).collect();
        let mut requests_per_second = BTreeMap::<u64, usize>::new();
        for host in 101..=132 {
            let own_ip = [10, 0, 0, host].into();
            let with_own_ip = |(link, probe): &LinkProbe| (*link, NeighborProbeParams { own_ip, ..*probe });
            let peers: Vec<_> = peers.iter().map(with_own_ip).collect();

            let mut checks = ArpChecks::default();
            for second in 0..400 {
                // The last peer starts with the others, leaves, and returns when its check is overdue.
                let now = Uptime::from_secs(second);
                let alive = &peers[..if (80..300).contains(&second) { 31 } else { 32 }];
                if let Some((link, request)) = checks.poll(now, alive, &[]) {
                    checks.handle_request_reply(now, link, request.ip, request.mac);
                    *requests_per_second.entry(second).or_default() += usize::from(request.ip == peers[31].1.ip);
                }
            }
        }
        assert_eq!(requests_per_second.values().sum::<usize>(), 2 * 32);
        assert!(
            requests_per_second.values().all(|count| *count <= 7),
            "{requests_per_second:?}"
        );
    }

    #[test]
    fn large_subnet_is_learned_and_then_checked_slowly() {
        let mut checks = ArpChecks::default();
        let peers: Vec<_> = (1..=128).map(peer).collect();
        run(&mut checks, 0..220, &peers, [true; 2]);
        assert!(peers.iter().all(|(link, probe)| checks.answers_requests(*link, *probe)));

        run(&mut checks, 220..1_000, &peers, [true; 2]);
        let [requests, probes] = run(&mut checks, 1_000..7_000, &peers, [true; 2]);
        assert!(requests <= 2_500 && probes == 1_200, "{requests}, {probes}");
    }
}
