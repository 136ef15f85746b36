//! When a peer's own IP gets ordinary ARP requests, and when it gets probes from 0.0.0.0.

use super::*;

const MODES: [ProbeMode; 2] = [ProbeMode::Continuous, ProbeMode::OnAlert];

/// A detector in steps of 1 ms. It probes the owner in any mode, and another peer continuously.
struct ArpFixture {
    detector: FailureDetector,
    agents: FakeAgents,
    now: Uptime,
    has_agent: bool,
    /// Whether the owner or the switch answers ordinary requests.
    answers_requests: bool,
    answers_probes: bool,
    arp_round_trip: Duration,
    /// The positions in `sent` of the packets that are lost.
    lost: Vec<usize>,
    /// For each ARP packet to the owner, whether it was a probe.
    sent: Vec<bool>,
    replies: Vec<(Uptime, NeighborProbeParams)>,
}

impl ArpFixture {
    /// Returns after both peers have been healthy for ten seconds.
    fn new(mode: ProbeMode, configure: impl FnOnce(&mut Self)) -> Self {
        let mut fixture = Self {
            detector: FailureDetector::default(),
            agents: FakeAgents::default(),
            now: Uptime::ZERO,
            has_agent: true,
            answers_requests: true,
            answers_probes: true,
            arp_round_trip: MS,
            lost: Vec::new(),
            sent: Vec::new(),
            replies: Vec::new(),
        };
        configure(&mut fixture);

        let targets = [(OWNER_V4, mode), (CONTINUOUS_PEER, ProbeMode::Continuous)].map(|(ip, mode)| {
            let config = ProbeConfig {
                neighbor_probe: Some(NeighborProbeParams { ip, ..neighbor_probe() }),
                mode,
                is_successor: true,
                alert_delay: Duration::ZERO,
            };
            (target_at(ip), config)
        });
        fixture.detector.set_targets(Uptime::ZERO, &targets.into());
        fixture.run_until_silent(12_500 * MS);
        fixture.sent.clear();
        fixture
    }

    /// Stops the owner's agent, and delivers the alert from the nodes that probe it continuously.
    fn stop_agent(&mut self) {
        self.has_agent = false;
        self.detector.handle_alert(self.now, &node_id("owner"), 75 * MS);
    }

    /// Returns when the owner became silent, if it did within `time`.
    fn run_until_silent(&mut self, time: Duration) -> Option<Duration> {
        let start = self.now;
        while self.now < start + time {
            self.step();
            if self.detector.peer_states()[&owner_target()] == PeerState::Silent {
                return Some(self.now.saturating_duration_since(start));
            }
            self.now += MS;
        }
        None
    }

    fn step(&mut self) {
        let (now, link) = (self.now, owner_target().link);
        let replies: Vec<_> = self.replies.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, NeighborProbeParams { ip, mac, own_ip, .. }) in replies {
            if own_ip.is_unspecified() {
                self.detector.handle_kernel_answer(now, link, ip, mac);
                self.detector.arp_checks.handle_probe_reply(now, link, ip, mac);
            } else {
                self.detector.handle_request_reply(now, link, ip, mac);
                if let Some((_, probe)) = self.detector.arp_checks.handle_request_reply(now, link, ip, mac) {
                    self.send_arp(probe);
                }
            }
        }

        for message in self.detector.poll(now) {
            self.agents.receive(now, &message);
            if let OutgoingMessage::KernelProbe { neighbor_probe, .. } = message {
                self.send_arp(neighbor_probe);
            }
        }
        if let Some((_, probe)) = self.detector.poll_arp_checks(now) {
            self.send_arp(probe);
        }
        for (address, sequence) in self.agents.poll_answers(now) {
            if self.has_agent || address != OWNER_V4 {
                self.detector.handle_agent_answer(now, sequence, 0);
            }
        }
    }

    fn send_arp(&mut self, probe: NeighborProbeParams) {
        if probe.ip == OWNER_V4 {
            let is_probe = probe.own_ip.is_unspecified();
            let is_answered = if is_probe {
                self.answers_probes
            } else {
                self.answers_requests
            };
            let is_lost = self.lost.contains(&self.sent.len());
            self.sent.push(is_probe);
            if is_lost || !is_answered {
                return;
            }
        }
        self.replies.push((self.now + self.arp_round_trip, probe));
    }
}

#[test]
fn peer_without_its_ip_gets_no_probe() {
    for (mode, passes_probes) in MODES.into_iter().flat_map(|mode| [(mode, true), (mode, false)]) {
        for agentless_time in [Duration::ZERO, 3_300 * MS, 70_300 * MS] {
            let mut fixture = ArpFixture::new(mode, |fixture| fixture.answers_probes = passes_probes);
            fixture.stop_agent();
            if passes_probes {
                assert_eq!(fixture.run_until_silent(agentless_time), None);
            }

            (fixture.answers_requests, fixture.answers_probes) = (false, false);
            fixture.sent.clear();
            assert!(fixture.run_until_silent(3_000 * MS).is_some());
            assert!(!fixture.sent.contains(&true), "{mode:?} after {agentless_time:?}");
        }
    }
}

/// The owner answers a request, and then loses its IP. A busy watcher may read that reply only much later.
#[test]
fn peer_that_loses_its_ip_after_a_reply_gets_no_late_probe() {
    for delay in [MS, 30 * MS] {
        let mut fixture = ArpFixture::new(ProbeMode::Continuous, |_| {});
        fixture.arp_round_trip = delay;
        fixture.stop_agent();
        while fixture.sent.is_empty() {
            fixture.run_until_silent(MS);
        }

        (fixture.answers_requests, fixture.answers_probes) = (false, false);
        fixture.run_until_silent(5 * MS);
        fixture.sent.clear();
        assert!(fixture.run_until_silent(3_000 * MS).is_some());
        assert!(!fixture.sent.contains(&true), "{delay:?}: {:?}", fixture.sent);
    }
}

#[test]
fn arp_suppression_delays_detection_only_by_round_trips() {
    for mode in MODES {
        let [plain, suppressed] = [false, true].map(|answers_requests| {
            let mut fixture = ArpFixture::new(mode, |_| {});
            fixture.stop_agent();
            (fixture.answers_requests, fixture.answers_probes) = (answers_requests, false);
            (fixture.run_until_silent(200 * MS).unwrap(), fixture.sent)
        });
        assert!(suppressed.0 <= plain.0 + 3 * MS, "{plain:?}, {suppressed:?}");
        assert_eq!((plain.1, suppressed.1), (vec![false; 3], [false, true].repeat(3)));
    }
}

#[test]
fn slow_arp_suppression_does_not_hide_a_death() {
    for (mode, round_trip) in MODES.into_iter().flat_map(|mode| [(mode, 12), (mode, 22)]) {
        let mut fixture = ArpFixture::new(mode, |fixture| fixture.arp_round_trip = round_trip * MS);
        fixture.stop_agent();
        fixture.answers_probes = false;
        let silent_after = fixture.run_until_silent(300 * MS);
        assert!(silent_after.is_some(), "{mode:?}, {round_trip} ms: {:?}", fixture.sent);
    }
}

#[test]
fn arp_suppression_never_hides_a_death_for_long() {
    for (is_paced, agentless_time, limit) in [(true, 0, 3_000), (false, 2_500, 6_500), (true, 2_500, 9_000)] {
        let mut fixture = ArpFixture::new(ProbeMode::Continuous, |it| {
            it.detector.kernel_probes.is_paced = is_paced;
        });
        fixture.stop_agent();
        assert_eq!(fixture.run_until_silent(agentless_time * MS), None);
        fixture.answers_probes = false;
        assert!(
            fixture.run_until_silent(limit * MS).is_some(),
            "{is_paced}, {agentless_time}"
        );
    }
}

#[test]
fn peer_without_agent_survives_strict_rp_filter_latency_and_two_lost_packets() {
    let losses = [vec![], vec![0, 1], vec![1, 3], vec![1, 2]];
    let setups = losses.map(|lost| (true, 1, lost)).into_iter();
    for (answers_requests, round_trip, lost) in setups.chain([(false, 1, vec![]), (true, 20, vec![])]) {
        for mode in MODES {
            let mut fixture = ArpFixture::new(mode, |fixture| {
                (fixture.answers_requests, fixture.arp_round_trip) = (answers_requests, round_trip * MS);
            });
            fixture.lost.clone_from(&lost);
            fixture.stop_agent();
            let silent_after = fixture.run_until_silent(Duration::from_secs(30));
            assert_eq!(
                silent_after, None,
                "{mode:?}, {answers_requests}, {round_trip} ms, {lost:?}"
            );

            // A request is repeated twice before a slow reply arrives.
            let requests_per_second = if round_trip > 10 { 3 } else { 1 };
            assert!(
                fixture.sent.len() <= 30 * requests_per_second + 20,
                "{:?}",
                fixture.sent
            );
        }
    }
}
