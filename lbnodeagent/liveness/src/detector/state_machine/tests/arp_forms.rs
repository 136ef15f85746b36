//! When a peer's own IP gets ordinary ARP requests, and when its VIP gets probes from 0.0.0.0.

use super::*;

const MODES: [ProbeMode; 2] = [ProbeMode::Continuous, ProbeMode::OnAlert];
const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 200));

/// A detector in steps of 1 ms. It probes the owner in any mode, and another peer continuously. Every test
/// fails if a peer's own IP gets a probe.
#[allow(clippy::struct_excessive_bools)] // Independent settings.
struct ArpFixture {
    detector: FailureDetector,
    targets: ProbeAssignment,
    agents: FakeAgents,
    now: Uptime,
    has_agent: bool,
    /// Whether the detector knows a VIP of the owner.
    has_vip: bool,
    /// Whether the owner or the switch answers ordinary requests.
    answers_requests: bool,
    answers_probes: bool,
    arp_round_trip: Duration,
    /// The positions in `sent` of the packets that are lost.
    lost: Vec<usize>,
    /// For each ARP packet to the owner, whether it was a probe.
    sent: Vec<bool>,
    alerts: usize,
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
            has_vip: true,
            targets: ProbeAssignment::new(),
            alerts: 0,
            answers_requests: true,
            answers_probes: true,
            arp_round_trip: MS,
            lost: Vec::new(),
            sent: Vec::new(),
            replies: Vec::new(),
        };
        configure(&mut fixture);

        let vip_probe = NeighborProbeParams {
            ip: VIP,
            own_ip: [0; 4].into(),
            ..neighbor_probe()
        };
        let targets = [(OWNER_V4, mode), (CONTINUOUS_PEER, ProbeMode::Continuous)].map(|(ip, mode)| {
            let config = ProbeConfig {
                neighbor_probe: Some(NeighborProbeParams { ip, ..neighbor_probe() }),
                vip_probe: (ip == OWNER_V4 && fixture.has_vip).then_some((owner_target().link, vip_probe)),
                mode,
                is_successor: true,
                ..ProbeConfig::default()
            };
            (target_at(ip), config)
        });
        fixture.targets = targets.into();
        fixture.detector.set_targets(Uptime::ZERO, &fixture.targets);
        fixture.run_until_silent(12_500 * MS);
        fixture.sent.clear();
        fixture
    }

    fn configure_owner(&mut self, change: impl FnOnce(&mut ProbeConfig)) {
        change(self.targets.get_mut(&owner_target()).unwrap());
        self.detector.set_targets(self.now, &self.targets);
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
            } else {
                self.detector.handle_request_reply(now, link, ip, mac);
            }
        }

        for message in self.detector.poll(now) {
            self.agents.receive(now, &message);
            self.alerts += usize::from(matches!(message, OutgoingMessage::Alert { .. }));
            if let OutgoingMessage::KernelProbe { neighbor_probe, .. } = message {
                self.send_arp(neighbor_probe);
            }
        }
        for (_, probe) in self.detector.poll_arp_checks(now) {
            self.send_arp(probe);
        }
        for (address, sequence) in self.agents.poll_answers(now) {
            if self.has_agent || address == CONTINUOUS_PEER {
                self.detector.handle_agent_answer(now, sequence, 0);
            }
        }
    }

    fn send_arp(&mut self, probe: NeighborProbeParams) {
        let is_probe = probe.own_ip.is_unspecified();
        assert!(!is_probe || probe.ip == VIP, "{probe:?}");
        if probe.ip != CONTINUOUS_PEER {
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
fn dead_peer_is_silent_at_once_whichever_form_it_answered() {
    let setups = [
        (true, true, true),
        (true, true, false),
        (true, false, true),
        (false, true, true),
    ];
    for (answers_requests, answers_probes, has_vip) in setups {
        for mode in MODES {
            let mut fixture = ArpFixture::new(mode, |it| {
                (it.answers_requests, it.answers_probes, it.has_vip) = (answers_requests, answers_probes, has_vip);
            });
            fixture.stop_agent();
            (fixture.answers_requests, fixture.answers_probes) = (false, false);
            let silent_after = fixture.run_until_silent(101 * MS);
            assert!(
                silent_after.is_some(),
                "{mode:?}, {answers_requests}, {answers_probes}, {has_vip}"
            );
        }
    }
}

#[test]
fn peer_that_loses_only_its_own_ip_is_silent_unless_it_has_two_nics() {
    for (mode, has_two_nics) in MODES.into_iter().flat_map(|mode| [(mode, true), (mode, false)]) {
        let mut fixture = ArpFixture::new(mode, |_| {});
        fixture.configure_owner(|config| config.has_two_nics = has_two_nics);
        fixture.stop_agent();
        fixture.answers_requests = false;
        assert_eq!(fixture.run_until_silent(101 * MS).is_none(), has_two_nics, "{mode:?}");
    }
}

#[test]
fn arp_suppression_hides_a_death_for_one_reply() {
    for (mode, limit) in [(ProbeMode::Continuous, 1_250), (ProbeMode::OnAlert, 70)] {
        for round_trip in [1, 12, 22] {
            let mut fixture = ArpFixture::new(mode, |fixture| fixture.arp_round_trip = round_trip * MS);
            fixture.stop_agent();
            fixture.answers_probes = false;
            let silent_after = fixture.run_until_silent(limit * MS);
            assert!(silent_after.is_some(), "{mode:?}, {round_trip} ms: {:?}", fixture.sent);
        }
    }
}

#[test]
fn arp_suppression_never_hides_a_death_for_long() {
    for (is_paced, agentless_time, limit) in [(true, 0, 3_000), (false, 2_500, 1_200), (true, 100_000, 2_500)] {
        let mut fixture = ArpFixture::new(ProbeMode::Continuous, |it| {
            it.detector.kernel_probes.is_paced = is_paced;
        });
        fixture.stop_agent();
        fixture.configure_owner(|config| config.is_departed = true);
        assert_eq!(fixture.run_until_silent(agentless_time * MS), None);
        fixture.answers_probes = false;
        assert!(
            fixture.run_until_silent(limit * MS).is_some(),
            "{is_paced}, {agentless_time}"
        );
    }
}

/// Behind ARP suppression, gossip drops a dead node at about the time when its watchers send their alerts.
#[test]
fn alert_is_not_ignored_while_a_node_waits_for_its_turn() {
    for delay in [0, 10, 50, 100, 300] {
        let mut fixture = ArpFixture::new(ProbeMode::OnAlert, |_| {});
        (fixture.has_agent, fixture.answers_probes) = (false, false);
        fixture.configure_owner(|config| {
            (config.mode, config.is_departed, config.alert_delay) = (ProbeMode::Slow, true, 100 * MS);
        });
        assert_eq!(fixture.run_until_silent(delay * MS), None);

        fixture.stop_agent();
        assert!(fixture.run_until_silent(40 * MS).is_some(), "after {delay} ms");
    }
}

#[test]
fn alert_about_a_live_node_with_many_subnets_is_refuted_in_all() {
    let mut fixture = ArpFixture::new(ProbeMode::OnAlert, |_| {});
    let config = fixture.targets[&owner_target()];
    for subnet in 1..=4 {
        let ip = IpAddr::from([10, 0, subnet, 1]);
        let config = ProbeConfig {
            neighbor_probe: config
                .neighbor_probe
                .map(|request| NeighborProbeParams { ip, ..request }),
            vip_probe: config.vip_probe.filter(|_| subnet < 4),
            ..config
        };
        let target = ProbeTarget {
            address: ip,
            ..owner_target()
        };
        fixture.targets.insert(target, config);
    }
    fixture.configure_owner(|_| {});
    fixture.run_until_silent(20_000 * MS);

    fixture.stop_agent();
    fixture.run_until_silent(3_000 * MS);
    let states = fixture.detector.peer_states();
    assert_eq!(states.values().filter(|state| **state == PeerState::Node).count(), 5);
}

/// The peer removes the VIP of a deleted Service before this node's watch reports the deletion.
#[test]
fn missing_vip_does_not_kill_a_stalled_or_firewalled_agent() {
    for (silence_before, silence_after) in [(0, 1_000), (35_000, 10_000)] {
        let mut fixture = ArpFixture::new(ProbeMode::Continuous, |_| {});
        fixture.stop_agent();
        assert_eq!(fixture.run_until_silent(silence_before * MS), None);
        fixture.answers_probes = false;
        assert_eq!(fixture.run_until_silent(silence_after * MS), None);
    }
}

#[test]
fn peer_that_ignores_requests_and_has_no_vip_is_left_to_gossip() {
    for mode in MODES {
        let mut fixture = ArpFixture::new(mode, |it| (it.answers_requests, it.has_vip) = (false, false));
        fixture.stop_agent();
        assert_eq!(fixture.run_until_silent(Duration::from_secs(20)), None);

        // Another node may know a VIP of the peer.
        assert_eq!(fixture.alerts, usize::from(mode == ProbeMode::Continuous));
        assert!(fixture.sent.len() <= 20 * 3 + 5, "{}", fixture.sent.len());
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
