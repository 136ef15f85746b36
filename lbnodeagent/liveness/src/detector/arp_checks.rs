//! Learns which forms of ARP each peer and link answers, and chooses the form for a peer whose agent is silent.
//!
//! An *ordinary request* has this node's IP as its sender. A *probe* has 0.0.0.0 (RFC 5227). A host that is checking
//! its own IP for conflicts, as NetworkManager does before it applies a profile, mistakes a probe for a conflict and
//! gives up the IP. A peer's own IP therefore only gets ordinary requests, and only its VIPs get probes.
//!
//! Each form can mislead. A switch with ARP suppression answers ordinary requests even for a dead node, and a peer with
//! strict `rp_filter` may ignore them. A switch with ARP inspection may drop probes. Once a peer's agent is silent, a
//! dropped packet looks like a dead peer, so both forms are tested in advance.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::peer_state::{LinkProbe, NeighborProbeParams, ProbeTarget};
use linux::neighbor::frame::Mac;

use super::arp_schedule::{ArpSchedule, CheckedPeer, MAX_MISSES, REPLY_TIMEOUT, retry_delay};
use crate::timers::AGENT_RESTART_GRACE;

/// The longest time between probes on a link that drops them.
const BLOCKED_LINK_INTERVAL: Duration = Duration::from_mins(1);

/// How to find out whether a peer's kernel is alive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum KernelCheck {
    /// Send ordinary ARP requests or neighbour solicitations.
    #[default]
    Request,
    /// Alternate ordinary requests with this probe for a VIP. A reply to either counts.
    Alternate(LinkProbe),
    /// Send ordinary requests. A reply isn't enough, and a probe for a VIP must confirm it.
    RequestFirst,
    /// Send only this probe for a VIP. Replies to ordinary requests don't count.
    Probe(LinkProbe),
    /// The peer ignores ordinary requests and has no VIP to probe, so its kernel's silence proves nothing.
    Inconclusive,
}

impl KernelCheck {
    pub(super) const fn probe(self) -> Option<LinkProbe> {
        match self {
            Self::Alternate(probe) | Self::Probe(probe) => Some(probe),
            Self::Request | Self::RequestFirst | Self::Inconclusive => None,
        }
    }

    /// Whether the reply to an ordinary request shows that the kernel is alive.
    pub(super) const fn accepts_request_reply(self) -> bool {
        !matches!(self, Self::RequestFirst | Self::Probe(_))
    }
}

/// A peer whose agent doesn't reply, and the ARP packets that can test its kernel.
#[derive(Clone, Copy, Debug)]
pub(super) struct SilentPeer<'a> {
    pub(super) target: &'a ProbeTarget,
    pub(super) request: NeighborProbeParams,
    pub(super) vip_probe: Option<LinkProbe>,
    pub(super) suspicion: Suspicion,
    pub(super) is_departed: bool,
    pub(super) has_two_nics: bool,
}

/// The evidence that a peer has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Suspicion {
    LateHeartbeat,
    /// Another node has sent an alert.
    Alert,
    /// The agent is silent although an ordinary request was answered.
    AgentOnly,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ArpChecks {
    requests: ArpSchedule,
    probes: ArpSchedule,
    links: BTreeMap<u32, LinkResult>,
    next_poll_at: Uptime,
}

/// The results of all probes on a link.
#[derive(Clone, Copy, Debug, Default)]
struct LinkResult {
    has_reply: bool,
    /// Consecutive probes without a reply.
    misses: u32,
    retry_at: Uptime,
}

impl ArpChecks {
    /// Chooses the ARP packets for a peer's IPv4 address.
    ///
    /// If the peer answers ordinary requests, they come first. It may have lost its own IP but not its VIPs, or a VIP
    /// may have left it before this node learns of that. A late heartbeat alone is therefore no reason to probe a VIP.
    pub(super) fn select_check(&self, now: Uptime, peer: &SilentPeer<'_>) -> KernelCheck {
        let link = peer.target.link;
        if peer.request.ip != peer.target.address {
            // The request is for a VIP that the peer must still have, so it can be sent as a probe too.
            let own_ip = Ipv4Addr::UNSPECIFIED.into();
            let probe = (link, NeighborProbeParams { own_ip, ..peer.request });
            return if self.passes_probes(link) {
                KernelCheck::Probe(probe)
            } else {
                KernelCheck::Alternate(probe)
            };
        }

        let requests = self.requests.result(&(link, peer.request));
        // With `arp_filter` or strict `rp_filter`, a change of routes can silence either of two NICs at any time.
        let answers_requests = requests.is_answered() && !peer.has_two_nics;
        let probe = peer.vip_probe.filter(|probe| {
            // On another link, the peer's MAC address is a guess until it has replied.
            let result = self.probes.result(probe);
            !result.is_ignored() && (probe.0 == link || result.replied_at.is_some())
        });
        let is_decisive = |probe: &LinkProbe| {
            // If a member's agent has been silent for long, it is running behind a firewall, and its VIPs can change.
            let alive_at = self.probes.result(probe).alive_at;
            let has_failed = peer.is_departed || alive_at.is_some_and(|at| now < at + AGENT_RESTART_GRACE);
            let is_in_doubt = has_failed && peer.suspicion != Suspicion::LateHeartbeat;
            self.passes_probes(probe.0) && (requests.is_ignored() || is_in_doubt)
        };

        let starts_with_request = answers_requests && peer.suspicion == Suspicion::Alert && !peer.is_departed;
        match probe {
            Some(probe) if is_decisive(&probe) && starts_with_request => KernelCheck::RequestFirst,
            Some(probe) if is_decisive(&probe) => KernelCheck::Probe(probe),
            _ if requests.is_ignored() => KernelCheck::Inconclusive,
            Some(probe) if !answers_requests => KernelCheck::Alternate(probe),
            _ => KernelCheck::Request,
        }
    }

    /// Whether the link's switch is known to pass probes.
    fn passes_probes(&self, link: u32) -> bool {
        let result = self.links.get(&link);
        result.is_some_and(|result| result.has_reply && result.misses < MAX_MISSES)
    }

    pub(super) fn is_due(&self, now: Uptime) -> bool {
        now >= self.next_poll_at
    }

    pub(super) const fn awaits_reply(&self) -> bool {
        self.requests.awaits_reply() || self.probes.awaits_reply()
    }

    /// Returns the packets to send now: at most one of `requests`, and one of `probes`.
    pub(super) fn poll(&mut self, now: Uptime, requests: &[CheckedPeer], probes: &[CheckedPeer]) -> Vec<LinkProbe> {
        self.next_poll_at = now + REPLY_TIMEOUT;

        self.requests.update_peers(now, requests);
        if let Some(link) = self.probes.update_peers(now, probes) {
            let result = self.links.entry(link).or_default();
            result.misses = result.misses.saturating_add(1);
            result.retry_at = now + retry_delay(result.misses, BLOCKED_LINK_INTERVAL);
        }

        let is_allowed = |peer: &CheckedPeer| self.links.get(&peer.packet.0).is_none_or(|it| it.retry_at <= now);
        let probes: Vec<_> = probes.iter().copied().filter(is_allowed).collect();
        let packets = [self.requests.poll(now, requests), self.probes.poll(now, &probes)];
        packets.into_iter().flatten().collect()
    }

    pub(super) fn handle_request_reply(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        self.requests.handle_reply(now, (link, ip, mac));
    }

    pub(super) fn handle_probe_reply(&mut self, now: Uptime, link: u32, ip: IpAddr, mac: Mac) {
        if self.probes.handle_reply(now, (link, ip, mac)) {
            let result = self.links.entry(link).or_default();
            (result.has_reply, result.misses) = (true, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const LINK: u32 = 2;

    /// The request for a peer's own IP, and the probe for its VIP. Only the first two peers are watched.
    fn peer(host: u8) -> [CheckedPeer; 2] {
        [([10, 0, 0, host], [10, 0, 0, 254]), ([10, 0, 1, host], [0; 4])].map(|(ip, own_ip)| {
            let params = NeighborProbeParams {
                ip: ip.into(),
                mac: [host; 6],
                own_mac: [0; 6],
                own_ip: own_ip.into(),
            };
            CheckedPeer {
                packet: (LINK, params),
                is_watched: host <= 2,
            }
        })
    }

    /// Polls once per second, and returns the packets with their times. `is_answered` selects those that get a reply.
    fn run(
        checks: &mut ArpChecks,
        seconds: Range<u64>,
        peers: &[[CheckedPeer; 2]],
        is_answered: impl Fn(&NeighborProbeParams) -> bool,
    ) -> Vec<(u64, NeighborProbeParams)> {
        let [requests, probes] = [0, 1].map(|form| peers.iter().map(|peer| peer[form]).collect::<Vec<_>>());
        let mut sent = Vec::new();
        for second in seconds {
            let now = Uptime::from_secs(second);
            for (link, packet) in checks.poll(now, &requests, &probes) {
                sent.push((second, packet));
                if is_answered(&packet) && is_probe(&packet) {
                    checks.handle_probe_reply(now, link, packet.ip, packet.mac);
                } else if is_answered(&packet) {
                    checks.handle_request_reply(now, link, packet.ip, packet.mac);
                }
            }
        }
        sent
    }

    fn is_probe(packet: &NeighborProbeParams) -> bool {
        packet.own_ip.is_unspecified()
    }

    fn ignores_requests(checks: &ArpChecks, host: u8) -> bool {
        checks.requests.result(&peer(host)[0].packet).is_ignored()
    }

    #[test]
    fn peer_that_ignores_requests_is_noticed_until_it_is_reconfigured() {
        let (mut checks, peers) = (ArpChecks::default(), [peer(1)]);
        run(&mut checks, 0..10, &peers, |_| true);
        run(&mut checks, 10..20, &peers, is_probe);
        assert!(ignores_requests(&checks, 1) && checks.passes_probes(LINK));

        run(&mut checks, 20..80, &peers, |_| true);
        assert!(!ignores_requests(&checks, 1));
    }

    #[test]
    fn switch_that_drops_probes_is_noticed_and_retried_once_a_minute() {
        let mut checks = ArpChecks::default();
        let peers: Vec<_> = (1..=32).map(peer).collect();
        run(&mut checks, 0..100, &peers, |_| true);
        run(&mut checks, 100..110, &peers, |packet| !is_probe(packet));
        assert!(!ignores_requests(&checks, 1) && !checks.passes_probes(LINK));

        run(&mut checks, 110..300, &peers, |packet| !is_probe(packet));
        let sent = run(&mut checks, 300..900, &peers, |packet| !is_probe(packet));
        assert!(sent.iter().filter(|(_, packet)| is_probe(packet)).count() <= 10);
        run(&mut checks, 900..965, &peers, |_| true);
        assert!(checks.passes_probes(LINK));
    }

    #[test]
    fn missing_vip_does_not_count_against_its_link() {
        let (mut checks, peers) = (ArpChecks::default(), [peer(1), peer(2)]);
        let missing = peers[0][1].packet;
        run(&mut checks, 0..10, &peers, |packet| *packet != missing.1);
        assert!(checks.probes.result(&missing).is_ignored() && checks.passes_probes(LINK));
    }

    #[test]
    fn lost_packet_and_dying_peer_keep_the_results() {
        let (mut checks, peers) = (ArpChecks::default(), [peer(1)]);
        run(&mut checks, 0..6, &peers, |_| true);
        assert_eq!(run(&mut checks, 6..8, &peers, |_| false).len(), 4);
        assert_eq!(run(&mut checks, 8..600, &[], |_| false), []);
        assert!(!ignores_requests(&checks, 1) && checks.passes_probes(LINK));
    }

    /// A switch with ARP inspection shuts a port down above 15 packets per second.
    #[test]
    fn new_or_returning_node_is_not_asked_by_all_peers_at_once() {
        let mut packets_per_second = BTreeMap::<u64, usize>::new();
        for host in 101..=132 {
            let mut peers: Vec<_> = (1..=32).map(peer).collect();
            for peer in peers.iter_mut().flatten() {
                peer.packet.1.own_mac = [host; 6];
            }

            // The last peer joins late, leaves, and returns when its checks are overdue.
            let mut checks = ArpChecks::default();
            for (seconds, count) in [(0..100, 31), (100..200, 32), (200..600, 31), (600..700, 32)] {
                for (second, packet) in run(&mut checks, seconds, &peers[..count], |_| true) {
                    *packets_per_second.entry(second).or_default() += usize::from(packet.mac == [32; 6]);
                }
            }
        }
        assert_eq!(packets_per_second.values().sum::<usize>(), 4 * 32);
        assert!(
            packets_per_second.values().all(|count| *count <= 8),
            "{packets_per_second:?}"
        );
    }

    #[test]
    fn large_cluster_is_learned_and_then_checked_slowly() {
        let mut checks = ArpChecks::default();
        let mut peers: Vec<_> = (1..=128).map(peer).collect();
        for (peer, link) in peers.iter_mut().zip((0..16).cycle()) {
            (peer[0].packet.0, peer[1].packet.0) = (link, link);
        }
        run(&mut checks, 0..220, &peers, |_| true);
        for [request, probe] in &peers {
            assert!(checks.requests.result(&request.packet).replied_at.is_some());
            assert!(checks.probes.result(&probe.packet).replied_at.is_some());
        }

        let sent = run(&mut checks, 220..6_220, &peers, |_| true).len();
        assert!(sent <= 3 * 6_000 / 5, "{sent}");
    }
}
