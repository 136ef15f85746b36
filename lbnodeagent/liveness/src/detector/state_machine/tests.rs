//! Tests of the state machine, with a simulated clock.

use decisions::placement::peer_state::NeighborProbeParams;

use super::*;
use crate::detector::adaptive_timeout::MAX_EXTRA_TIMEOUT;
use crate::detector::packet::DETECTOR_PORT;
use crate::detector::target_monitor::{ProbeConfig, TAKEOVER_NOTICE_PERIOD};

mod arp_forms;

const MS: Duration = Duration::from_millis(1);

fn owner_target() -> ProbeTarget {
    ProbeTarget {
        node: "owner".into(),
        link: 2,
        address: IpAddr::from([10, 0, 0, 1]),
    }
}

fn neighbor_probe() -> NeighborProbeParams {
    NeighborProbeParams {
        ip: IpAddr::from([10, 0, 0, 9]),
        mac: [2, 0, 0, 0, 0, 1],
        own_mac: [2, 0, 0, 0, 0, 2],
        own_ip: IpAddr::from([10, 0, 0, 2]),
    }
}

fn continuous_targets(
    targets: impl IntoIterator<Item = (ProbeTarget, Option<NeighborProbeParams>)>,
) -> ProbeAssignment {
    crate::probe_assignment::add_owner_targets(&ProbeAssignment::new(), &targets.into_iter().collect())
}

fn to_incoming_probe(message: &OutgoingMessage) -> Option<IncomingProbe> {
    match message {
        OutgoingMessage::Probe {
            address,
            sequence,
            answer_interval,
            ..
        } => Some(IncomingProbe {
            source: (*address, DETECTOR_PORT).into(),
            session: 0,
            sequence: *sequence,
            answer_interval: *answer_interval,
        }),
        _ => None,
    }
}

/// Simulates the probed agents, without any network delay. They are distinguished by their addresses.
#[derive(Default)]
struct FakeAgents(FailureDetector);

impl FakeAgents {
    fn receive(&mut self, now: Uptime, message: &OutgoingMessage) {
        if let Some(probe) = to_incoming_probe(message) {
            self.0.handle_probe(now, probe);
        }
    }

    fn poll_answers(&mut self, now: Uptime) -> Vec<(IpAddr, u64)> {
        let answers = self.0.poll(now).into_iter().filter_map(|message| match message {
            OutgoingMessage::Answer { to, sequence, .. } => Some((to.ip(), sequence)),
            _ => None,
        });
        answers.collect()
    }

    /// The earliest deadline of the agents and the detector.
    fn next_deadline(&self, detector: &FailureDetector) -> Uptime {
        detector
            .next_deadline()
            .into_iter()
            .chain(self.0.next_deadline())
            .min()
            .unwrap()
    }
}

/// A detector that probes one owner continuously, without network delay.
struct ContinuousFixture {
    detector: FailureDetector,
    agent: FakeAgents,
    now: Uptime,
    /// How late each poll runs after its deadline.
    lag: Duration,
    agent_answers: bool,
    kernel_answers: bool,
    /// Kernel probes with this sender IP are dropped.
    dropped_sender: Option<IpAddr>,
    /// How long outgoing messages are delayed, and the delayed messages with their arrival times.
    queue_delay: Duration,
    queue: Vec<(Uptime, OutgoingMessage)>,
    sent: Vec<(Uptime, OutgoingMessage)>,
    answers_received: Vec<u64>,
    /// Whether the detector receives as many probes as it sends.
    is_mutual: bool,
}

impl ContinuousFixture {
    fn new() -> Self {
        let mut detector = FailureDetector::default();
        detector.set_targets(
            Uptime::ZERO,
            &continuous_targets([(owner_target(), Some(neighbor_probe()))]),
        );
        Self {
            detector,
            agent: FakeAgents::default(),
            now: Uptime::ZERO,
            lag: Duration::ZERO,
            agent_answers: true,
            kernel_answers: true,
            dropped_sender: None,
            queue_delay: Duration::ZERO,
            queue: Vec::new(),
            sent: Vec::new(),
            answers_received: Vec::new(),
            is_mutual: false,
        }
    }

    /// Runs for `time`, or until the target reaches the state `until`. Returns the elapsed time.
    fn run(&mut self, time: Duration, until: Option<PeerState>) -> Duration {
        let start = self.now;
        while self.now < start + time {
            let messages = self.detector.poll(self.now).into_iter();
            self.queue.extend(messages.map(|it| (self.now + self.queue_delay, it)));
            for (_, message) in self.queue.extract_if(.., |(at, _)| *at <= self.now) {
                self.agent.receive(self.now, &message);
                match &message {
                    OutgoingMessage::Probe { .. } if self.is_mutual => {
                        self.detector
                            .handle_probe(self.now, to_incoming_probe(&message).unwrap());
                    }
                    OutgoingMessage::KernelProbe { neighbor_probe, .. }
                        if self.dropped_sender == Some(neighbor_probe.own_ip) => {}
                    OutgoingMessage::KernelProbe { link, neighbor_probe } if self.kernel_answers => {
                        self.detector
                            .handle_kernel_answer(self.now, *link, neighbor_probe.ip, neighbor_probe.mac);
                    }
                    OutgoingMessage::KernelProbe { link, neighbor_probe } => {
                        // None of these replies may count: one from a foreign host, one for a different address, and
                        // one on a different link.
                        let NeighborProbeParams { ip, mac, own_ip, .. } = *neighbor_probe;
                        for (link, ip, mac) in [(*link, ip, [6; 6]), (*link, own_ip, mac), (link + 1, ip, mac)] {
                            self.detector.handle_kernel_answer(self.now, link, ip, mac);
                        }
                    }
                    _ => {}
                }
                self.sent.push((self.now, message));
            }

            for (_, sequence) in self.agent.poll_answers(self.now) {
                if self.agent_answers {
                    self.detector.handle_agent_answer(self.now, sequence, 0);
                    self.answers_received.push(sequence);
                }
            }

            if Some(self.state()) == until {
                break;
            }
            self.now = (self.agent.next_deadline(&self.detector) + self.lag).min(start + time);
        }
        self.now.saturating_duration_since(start)
    }

    fn state(&self) -> PeerState {
        self.detector.peer_states()[&owner_target()]
    }

    fn disconnect(&mut self) {
        self.agent_answers = false;
        self.kernel_answers = false;
    }
}

impl FailureDetector {
    /// The current timeout for a continuously probed target.
    fn silence_timeout(&self, target: &ProbeTarget) -> Option<Duration> {
        let (_, set_mode) = self.monitors.get(self.index_of(target)?)?;
        Some(set_mode.gaps.silence_timeout(self.timing.interval))
    }
}

#[test]
fn one_probe_yields_twenty_heartbeats() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(1), None);
    fixture.sent.clear();
    fixture.answers_received.clear();

    fixture.run(Duration::from_secs(10), None);
    assert_eq!(fixture.state(), PeerState::Agent);
    assert!(
        (200..=212).contains(&fixture.answers_received.len()),
        "{} answers",
        fixture.answers_received.len()
    );
    assert!(
        (10..=11).contains(&fixture.sent.len()),
        "{} questions",
        fixture.sent.len()
    );
    assert!(
        fixture
            .sent
            .iter()
            .all(|(_, message)| matches!(message, OutgoingMessage::Probe { .. }))
    );
}

#[test]
fn disconnected_peer_is_silent_within_100ms() {
    for milliseconds in 0..50 {
        let mut fixture = ContinuousFixture::new();
        fixture.run(Duration::from_secs(5) + milliseconds * MS, None);

        fixture.disconnect();
        fixture.sent.clear();
        let took = fixture.run(Duration::from_secs(1), Some(PeerState::Silent));

        assert!((50 * MS..=100 * MS).contains(&took), "{took:?}");
        let kernel_probes = fixture
            .sent
            .iter()
            .filter(|(_, q)| matches!(q, OutgoingMessage::KernelProbe { .. }));
        assert_eq!(kernel_probes.count(), 3, "its kernel is asked first");
    }
}

#[test]
fn kernel_answers_keep_peer_alive() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(1), None);

    fixture.agent_answers = false;
    fixture.run(Duration::from_mins(10), Some(PeerState::Silent));
    assert_eq!(fixture.state(), PeerState::Node);
    let kernel_probes = fixture
        .sent
        .iter()
        .filter(|(_, message)| matches!(message, OutgoingMessage::KernelProbe { .. }));
    assert!(kernel_probes.count() <= 600, "one a second");

    fixture.disconnect();
    assert!(fixture.run(Duration::from_secs(2), Some(PeerState::Silent)) <= KERNEL_ANSWER_TTL + 100 * MS);
}

#[test]
fn unanswered_kernel_probes_alternate_their_sender() {
    let mut fixture = ContinuousFixture::new();
    fixture.disconnect();
    fixture.run(Duration::from_secs(1), Some(PeerState::Unheard));

    let senders = fixture.sent.iter().filter_map(|(_, message)| match message {
        OutgoingMessage::KernelProbe { neighbor_probe, .. } => Some(neighbor_probe.own_ip),
        _ => None,
    });
    let own_ip = neighbor_probe().own_ip;
    assert_eq!(
        senders.collect::<Vec<_>>(),
        [own_ip, IpAddr::from([0, 0, 0, 0]), own_ip]
    );
}

#[test]
fn kernel_stays_alive_if_one_form_of_probe_is_dropped() {
    for sender in [neighbor_probe().own_ip, IpAddr::from([0, 0, 0, 0])] {
        let mut fixture = ContinuousFixture::new();
        fixture.dropped_sender = Some(sender);
        fixture.run(Duration::from_secs(1), None);

        fixture.agent_answers = false;
        fixture.run(Duration::from_mins(1), Some(PeerState::Silent));
        assert_eq!(fixture.state(), PeerState::Node, "{sender}");
    }
}

#[test]
fn other_packets_delay_the_timeout_by_a_second_at_most() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(5), None);
    fixture.disconnect();

    let start = fixture.now;
    while fixture.state() != PeerState::Silent {
        fixture
            .detector
            .handle_peer_traffic(fixture.now, 2, Family::V4, neighbor_probe().mac);
        fixture.run(5 * MS, Some(PeerState::Silent));
        assert!(
            fixture.now < start + 1300 * MS,
            "a node that receives nothing is kept alive"
        );
    }
    assert!(
        fixture.now > start + 900 * MS,
        "{:?}",
        fixture.now.saturating_duration_since(start)
    );
}

#[test]
fn packet_after_the_last_probe_delays_the_timeout_until_new_probes_fail() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(5), None);
    fixture.disconnect();
    fixture.sent.clear();
    let is_probe = |(_, message): &&(Uptime, OutgoingMessage)| matches!(message, OutgoingMessage::KernelProbe { .. });
    while fixture.sent.iter().filter(is_probe).count() < 3 {
        fixture.run(MS, None);
    }

    let mac = neighbor_probe().mac;
    fixture.detector.handle_peer_traffic(fixture.now, 2, Family::V4, mac);
    let delay = fixture.run(Duration::from_secs(2), Some(PeerState::Silent));
    assert!((900 * MS..1300 * MS).contains(&delay), "{delay:?}");
}

#[test]
fn paced_detector_probes_one_kernel_a_second() {
    for (is_paced, expected) in [(false, 6), (true, 3)] {
        let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
        fixture.detector.kernel_probes.is_paced = is_paced;
        fixture.set_mode(ProbeMode::Continuous);
        fixture.run(Duration::from_secs(1));
        fixture.set_answering(&[OWNER_V4, CONTINUOUS_PEER], (false, false));

        fixture.run(900 * MS);
        let probes = fixture
            .sent
            .iter()
            .filter(|(_, message)| matches!(message, OutgoingMessage::KernelProbe { .. }));
        assert_eq!(probes.count(), expected);
        fixture.run(Duration::from_secs(2));
        assert_eq!(
            [OWNER_V4, CONTINUOUS_PEER].map(|ip| fixture.state(ip)),
            [PeerState::Silent; 2]
        );
    }
}

#[test]
fn agent_restart_hardly_extends_timeout() {
    for (downtime, max_timeout) in [(500 * MS, 150 * MS), (3000 * MS, 100 * MS)] {
        let mut fixture = ContinuousFixture::new();
        fixture.run(Duration::from_secs(5), None);
        fixture.agent_answers = false;
        fixture.run(downtime, None);
        fixture.agent_answers = true;
        fixture.run(Duration::from_secs(1), None);

        let timeout = fixture.detector.silence_timeout(&owner_target()).unwrap();
        assert!(timeout <= max_timeout, "{downtime:?}: {timeout:?}");
    }
}

#[test]
fn only_agent_answers_end_silence() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(1), None);
    fixture.disconnect();
    fixture.run(Duration::from_secs(1), None);

    fixture.kernel_answers = true;
    fixture.run(Duration::from_mins(1), None);
    assert_eq!(fixture.state(), PeerState::Silent, "a rebooted node has no VIP");

    fixture.agent_answers = true;
    fixture.sent.clear();
    assert!(fixture.run(Duration::from_secs(1), Some(PeerState::Agent)) <= 300 * MS);
    fixture.run(Duration::from_secs(3), None);

    let notice_times: Vec<Uptime> = fixture
        .sent
        .iter()
        .filter(|(_, message)| {
            matches!(
                message,
                OutgoingMessage::Probe {
                    has_taken_over: true,
                    ..
                }
            )
        })
        .map(|(at, _)| *at)
        .collect();
    let time = notice_times.last().unwrap().saturating_duration_since(notice_times[0]);
    assert!(
        time >= Duration::from_secs(1) && time <= TAKEOVER_NOTICE_PERIOD,
        "{time:?}"
    );
}

#[test]
fn local_pause_does_not_count_as_silence() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(5), None);

    for pause in [50, 100, 150, 300, 1000, 5000] {
        fixture.now += pause * MS;
        // Normally, packets that arrived during the pause would be read first. Here there are none.
        fixture.detector.poll(fixture.now);
        assert_eq!(fixture.state(), PeerState::Agent, "{pause} ms");
        fixture.run(Duration::from_secs(1), None);
    }

    fixture.disconnect();
    let took = fixture.run(Duration::from_secs(1), Some(PeerState::Silent));
    assert!(took <= 100 * MS, "the pauses made nobody more patient: {took:?}");
}

#[test]
fn foreign_arp_flood_does_not_hide_dead_peer() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(5), None);
    fixture.disconnect();

    let start = fixture.now;
    while fixture.state() != PeerState::Silent {
        fixture.now = fixture.detector.next_deadline().unwrap().max(fixture.now) + 20 * MS;
        for _ in 0..100 {
            fixture
                .detector
                .handle_kernel_answer(fixture.now, 2, neighbor_probe().ip, [6; 6]);
        }
        fixture.detector.poll(fixture.now);
        assert!(fixture.now < start + Duration::from_secs(5), "it is kept alive");
    }
}

#[test]
fn lag_lowers_heartbeat_rate_temporarily() {
    let mut fixture = ContinuousFixture::new();
    // The node notices its lag because its own heartbeats are sent late.
    fixture.is_mutual = true;

    // The mean lag adapts within half a minute.
    for (lag, expected) in [(1, 19..=21), (5, 17..=20), (20, 4..=7), (100, 2..=3), (0, 20..=20)] {
        fixture.lag = lag * MS;
        fixture.run(Duration::from_secs(30), None);
        fixture.answers_received.clear();
        fixture.run(Duration::from_secs(10), None);
        let per_second = fixture.answers_received.len().div_ceil(10);
        assert!(expected.contains(&per_second), "{lag} ms late: {per_second}/s");
        assert_eq!(fixture.state(), PeerState::Agent);
    }

    fixture.run(Duration::from_mins(2), None);
    fixture.disconnect();
    assert!(fixture.run(Duration::from_secs(1), Some(PeerState::Silent)) <= 100 * MS);
}

#[test]
fn peer_that_never_answered_is_not_silent() {
    let mut fixture = ContinuousFixture::new();
    fixture.disconnect();
    fixture.run(Duration::from_secs(10), None);
    assert_eq!(fixture.state(), PeerState::Unheard);
    assert!(fixture.sent.len() < 100, "{} questions", fixture.sent.len());
}

#[test]
fn lost_heartbeat_allows_more_kernel_probes_for_a_while() {
    for (loss, quiet_seconds, expected) in [(0, 1, 3), (45, 1, 8), (45, 25, 3), (500, 1, 3)] {
        let mut fixture = ContinuousFixture::new();
        fixture.run(5_320 * MS, None);
        fixture.agent_answers = false;
        fixture.run(loss * MS, None);
        fixture.agent_answers = true;
        fixture.run(Duration::from_secs(quiet_seconds) + 200 * MS, None);

        fixture.sent.clear();
        fixture.disconnect();
        fixture.run(Duration::from_secs(1), Some(PeerState::Silent));
        let messages = fixture.sent.iter().map(|(_, message)| message);
        let probes = messages.filter(|message| matches!(message, OutgoingMessage::KernelProbe { .. }));
        assert_eq!(probes.count(), expected, "{loss} ms lost {quiet_seconds} s ago");
    }
}

#[test]
fn jitter_extends_timeout_up_to_limit() {
    let mut fixture = ContinuousFixture::new();
    fixture.kernel_answers = false;
    fixture.run(Duration::from_secs(5), None);

    for (name, pause, expected) in [
        ("late", 35 * MS, 105 * MS..=190 * MS),
        ("too late: a false alarm", 290 * MS, 400 * MS..=400 * MS),
        ("far too late", 900 * MS, 400 * MS..=400 * MS),
    ] {
        for _ in 0..5 {
            fixture.agent_answers = false;
            fixture.run(pause, None);
            fixture.agent_answers = true;
            fixture.run(400 * MS, None);
        }
        let timeout = fixture.detector.silence_timeout(&owner_target()).unwrap();
        assert!(expected.contains(&timeout), "{name}: {timeout:?}");
    }

    fixture.run(Duration::from_mins(2), None);
    assert_eq!(fixture.detector.silence_timeout(&owner_target()), Some(100 * MS));
}

#[test]
fn false_alarm_does_not_recur_while_queues_come_and_go() {
    let mut fixture = ContinuousFixture::new();
    fixture.kernel_answers = false;
    fixture.run(Duration::from_secs(5), None);

    for milliseconds in [150, 250, 120, 280, 150] {
        fixture.agent_answers = false;
        fixture.run(milliseconds * MS, None);
        fixture.agent_answers = true;
        fixture.run(Duration::from_secs(45), None);
    }
    assert_eq!(fixture.detector.take_false_alarms(), 1);
}

#[test]
fn own_full_queue_does_not_interrupt_the_heartbeats() {
    for delay in [60, 120, 400] {
        let mut fixture = ContinuousFixture::new();
        fixture.run(Duration::from_secs(3), None);

        fixture.queue_delay = delay * MS;
        for _ in 0..500 {
            fixture.run(10 * MS, None);
            assert_eq!(fixture.state(), PeerState::Agent, "{delay} ms, at {:?}", fixture.now);
        }

        fixture.disconnect();
        let detection = fixture.run(Duration::from_secs(1), Some(PeerState::Silent));
        assert!(detection <= 100 * MS, "{delay} ms: {detection:?}");
    }
}

#[test]
fn replays_delay_detection_only_between_two_requests_and_by_a_second_at_most() {
    let mut detections = Vec::new();
    for phase in 0..20 {
        let mut fixture = ContinuousFixture::new();
        fixture.run((3010 + 50 * phase) * MS, None);

        fixture.disconnect();
        let start = fixture.now;
        while fixture.state() != PeerState::Silent && fixture.now < start + 3000 * MS {
            for number in &fixture.answers_received {
                fixture.detector.handle_agent_answer(fixture.now, *number, 0);
            }
            fixture.run(10 * MS, None);
        }
        detections.push(fixture.now.saturating_duration_since(start));
    }

    detections.sort_unstable();
    assert!(
        detections[18] <= 100 * MS && detections[19] <= 1200 * MS,
        "{detections:?}"
    );
}

#[test]
fn replayed_and_unrequested_answers_are_ignored() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_millis(1500), None);
    let Some((_, OutgoingMessage::Probe { sequence, .. })) = fixture.sent.last().cloned() else {
        panic!("no probe");
    };

    fixture.disconnect();
    for _ in 0..100 {
        for number in fixture.answers_received.iter().chain(&[sequence + 1000]) {
            fixture.detector.handle_agent_answer(fixture.now, *number, 0);
        }
        fixture.run(10 * MS, None);
    }

    assert_eq!(fixture.state(), PeerState::Silent);
}

#[test]
fn answer_rate_stays_within_budget() {
    for (targets, expected) in [(1_u8, 20_u32), (10, 200), (50, 400), (200, 400)] {
        let mut detector = FailureDetector::default();
        let wanted = (0..targets).map(|number| {
            let target = ProbeTarget {
                node: format!("node{number}"),
                link: 2,
                address: IpAddr::from([10, 0, 0, number]),
            };
            (target, None)
        });
        detector.set_targets(Uptime::ZERO, &continuous_targets(wanted));

        let mut agents = FakeAgents::default();
        let mut now = Uptime::ZERO;
        let mut answers_received = 0_u32;
        while now < Uptime::ZERO + Duration::from_mins(1) {
            for message in detector.poll(now) {
                agents.receive(now, &message);
            }
            for (_, sequence) in agents.poll_answers(now) {
                detector.handle_agent_answer(now, sequence, 0);
                answers_received += u32::from(now >= Uptime::from_secs(10));
            }
            now = agents.next_deadline(&detector).max(now + MS / 1000);
        }

        let per_second = answers_received / 50;
        assert!(
            per_second.abs_diff(expected) <= expected / 20 + 1,
            "{targets} watches: {per_second}/s"
        );
    }
}

#[test]
fn no_targets_means_no_wakeups() {
    let mut detector = FailureDetector::default();
    detector.set_targets(Uptime::ZERO, &ProbeAssignment::new());
    assert_eq!((detector.poll(Uptime::ZERO), detector.next_deadline()), (vec![], None));
}

#[test]
fn families_fail_independently() {
    let mut detector = FailureDetector::default();
    let v6 = ProbeTarget {
        address: "fd00::1".parse().unwrap(),
        ..owner_target()
    };
    let v6_probe = NeighborProbeParams {
        ip: "fd00::9".parse().unwrap(),
        ..neighbor_probe()
    };
    detector.set_targets(
        Uptime::ZERO,
        &continuous_targets([(owner_target(), Some(neighbor_probe())), (v6.clone(), Some(v6_probe))]),
    );

    let (mut agents, mut now) = (FakeAgents::default(), Uptime::ZERO);
    while now < Uptime::from_secs(2) {
        for message in detector.poll(now) {
            agents.receive(now, &message);
        }
        for (address, sequence) in agents.poll_answers(now) {
            // IPv4 fails after a second.
            if address.is_ipv6() || now < Uptime::from_secs(1) {
                detector.handle_agent_answer(now, sequence, 0);
            }
        }
        // An unsolicited reply must not count.
        detector.handle_kernel_answer(now, 2, v6_probe.ip, v6_probe.mac);
        now = agents.next_deadline(&detector);
    }

    assert_eq!(
        detector.peer_states(),
        BTreeMap::from([(owner_target(), PeerState::Silent), (v6, PeerState::Agent)])
    );
}

#[test]
fn answer_budget_is_per_family() {
    let targets_in = |is_v4: bool| {
        (0..10_u8).map(move |number| {
            let address = if is_v4 {
                IpAddr::from([10, 0, 0, number])
            } else {
                IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, number.into()])
            };
            let target = ProbeTarget {
                node: format!("node{number}"),
                link: 2,
                address,
            };
            (target, None)
        })
    };

    let mut detector = FailureDetector::default();
    detector.set_targets(
        Uptime::ZERO,
        &continuous_targets(targets_in(true).chain(targets_in(false))),
    );
    assert_eq!(detector.timing.interval, HEARTBEAT_INTERVAL);
    detector.set_targets(Uptime::ZERO, &continuous_targets(targets_in(true)));
    assert_eq!(detector.timing.interval, HEARTBEAT_INTERVAL);
}

/// A detector that probes the owner's two addresses only after an alert, and another peer continuously. There is no
/// network delay.
struct OnAlertFixture {
    detector: FailureDetector,
    agents: FakeAgents,
    now: Uptime,
    /// Whether the agent and the kernel reply at each address.
    answers: BTreeMap<IpAddr, (bool, bool)>,
    sent: Vec<(Uptime, OutgoingMessage)>,
    /// `None` if this node is the owner's successor.
    alert_delay: Option<Duration>,
}

const OWNER_V4: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
const OWNER_V6: IpAddr = IpAddr::V6(std::net::Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1));
const CONTINUOUS_PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

fn target_at(address: IpAddr) -> ProbeTarget {
    let node = if address == CONTINUOUS_PEER { "mate" } else { "owner" };
    ProbeTarget {
        node: node.into(),
        address,
        ..owner_target()
    }
}

impl OnAlertFixture {
    fn new(mode: ProbeMode) -> Self {
        let mut fixture = Self {
            detector: FailureDetector::default(),
            agents: FakeAgents::default(),
            now: Uptime::ZERO,
            answers: [OWNER_V4, OWNER_V6, CONTINUOUS_PEER]
                .map(|address| (address, (true, true)))
                .into(),
            sent: Vec::new(),
            alert_delay: None,
        };
        fixture.set_mode(mode);
        fixture.run(Duration::from_secs(1));
        fixture.sent.clear();
        fixture
    }

    fn set_mode(&mut self, mode: ProbeMode) {
        let to_entry = |address: IpAddr| {
            let config = ProbeConfig {
                neighbor_probe: Some(NeighborProbeParams {
                    ip: address,
                    ..neighbor_probe()
                }),
                mode: if address == CONTINUOUS_PEER {
                    ProbeMode::Continuous
                } else {
                    mode
                },
                is_successor: self.alert_delay.is_none(),
                alert_delay: self.alert_delay.unwrap_or_default(),
                ..ProbeConfig::default()
            };
            (target_at(address), config)
        };
        self.detector
            .set_targets(self.now, &[OWNER_V4, OWNER_V6, CONTINUOUS_PEER].map(to_entry).into());
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            for message in self.detector.poll(self.now) {
                self.agents.receive(self.now, &message);
                if let OutgoingMessage::KernelProbe { link, neighbor_probe } = &message
                    && self.answers[&neighbor_probe.ip].1
                {
                    self.detector
                        .handle_kernel_answer(self.now, *link, neighbor_probe.ip, neighbor_probe.mac);
                }
                self.sent.push((self.now, message));
            }
            for (address, sequence) in self.agents.poll_answers(self.now) {
                if self.answers[&address].0 {
                    self.detector.handle_agent_answer(self.now, sequence, 0);
                }
            }
            self.now = self
                .agents
                .next_deadline(&self.detector)
                .max(self.now + MS / 100)
                .min(end);
        }
    }

    fn alert(&mut self) {
        self.detector.handle_alert(self.now, &node_id("owner"), 75 * MS);
    }

    fn set_answering(&mut self, addresses: &[IpAddr], answers: (bool, bool)) {
        for address in addresses {
            self.answers.insert(*address, answers);
        }
    }

    fn state(&self, address: IpAddr) -> PeerState {
        self.detector.peer_states()[&target_at(address)]
    }

    /// The number of probes sent to the owner.
    fn probe_count(&self) -> usize {
        let probes = self
            .sent
            .iter()
            .filter(|(_, message)| matches!(message, OutgoingMessage::Probe { node, .. } if node == "owner"));
        probes.count()
    }
}

#[test]
fn on_alert_target_is_probed_only_at_start() {
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    fixture.run(Duration::from_mins(1));
    assert_eq!(fixture.probe_count(), 0);
    assert_eq!(
        fixture.state(OWNER_V4),
        PeerState::Unknown,
        "nobody knows what it would answer now"
    );
}

#[test]
fn non_successor_delays_alert_check() {
    for (alert_delay, successor_after) in [(None, None), (Some(100 * MS), None), (Some(200 * MS), Some(50 * MS))] {
        let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
        fixture.alert_delay = alert_delay;
        fixture.set_mode(ProbeMode::OnAlert);
        fixture.set_answering(&[OWNER_V4, OWNER_V6], (false, false));

        let alerted_at = fixture.now;
        fixture.alert();
        if let Some(until) = successor_after {
            // During the delay, this node becomes the successor for one of the owner's VIPs.
            fixture.run(until);
            fixture.alert_delay = None;
            fixture.set_mode(ProbeMode::OnAlert);
        }

        let check_start = alerted_at + successor_after.or(alert_delay).unwrap_or_default();
        fixture.run((check_start + ALERT_CHECK_TIMEOUT + MS).saturating_duration_since(fixture.now));
        assert_eq!(
            fixture.state(OWNER_V4),
            PeerState::Silent,
            "{alert_delay:?} {successor_after:?}"
        );

        let probe_times = fixture.sent.iter();
        let is_owner_probe =
            |message: &OutgoingMessage| matches!(message, OutgoingMessage::Probe { node, .. } if node == "owner");
        assert_eq!(
            probe_times
                .filter(|(_, message)| is_owner_probe(message))
                .map(|(at, _)| *at)
                .next(),
            Some(check_start),
            "{alert_delay:?} {successor_after:?}"
        );
        let last_seen: BTreeMap<ProbeTarget, Uptime> = fixture.detector.last_seen().collect();
        assert_eq!(
            last_seen[&target_at(OWNER_V4)],
            alerted_at.saturating_sub(75 * MS),
            "{alert_delay:?} {successor_after:?}"
        );
    }
}

#[test]
fn false_alert_costs_one_probe_per_address() {
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    fixture.alert_delay = Some(100 * MS);
    fixture.set_mode(ProbeMode::OnAlert);
    fixture.alert();
    fixture.run(Duration::from_secs(1));

    let probes = fixture.probe_count();
    assert_eq!(probes, 2, "once at each address");
    assert_eq!(fixture.state(OWNER_V4), PeerState::Unknown);
}

#[test]
fn alert_is_verified_by_own_probes() {
    let none: &[IpAddr] = &[];
    for (name, lost, answers, v4, v6) in [
        (
            "a false alarm",
            none,
            (true, true),
            PeerState::Unknown,
            PeerState::Unknown,
        ),
        (
            "it is dead",
            &[OWNER_V4, OWNER_V6],
            (false, false),
            PeerState::Silent,
            PeerState::Silent,
        ),
        (
            "it has lost IPv4",
            &[OWNER_V4],
            (false, false),
            PeerState::Silent,
            PeerState::Agent,
        ),
        (
            "its agent was killed",
            &[OWNER_V4, OWNER_V6],
            (false, true),
            PeerState::Node,
            PeerState::Node,
        ),
    ] {
        let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
        fixture.set_answering(lost, answers);

        fixture.alert();
        fixture.run(ALERT_CHECK_TIMEOUT + MS);
        assert_eq!((fixture.state(OWNER_V4), fixture.state(OWNER_V6)), (v4, v6), "{name}");
        let probes = fixture.probe_count();
        assert!((2..=8).contains(&probes), "{name}: {probes}");

        fixture.run(Duration::from_mins(1));
        assert_eq!(
            (fixture.state(OWNER_V4), fixture.state(OWNER_V6)),
            (v4, v6),
            "{name}: after a minute"
        );
        let silent = fixture.detector.last_seen().map(|(_, at)| at).min();
        let expected = lost
            .first()
            .filter(|_| !answers.1)
            .map(|_| Uptime::from_millis(1000 - 75));
        assert_eq!(silent, expected, "{name}");
    }
}

#[test]
fn recovered_peer_is_notified_of_takeover() {
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    fixture.set_answering(&[OWNER_V4, OWNER_V6], (false, false));
    fixture.alert();
    fixture.run(Duration::from_secs(10));

    fixture.set_answering(&[OWNER_V4, OWNER_V6], (true, true));
    fixture.sent.clear();
    fixture.run(Duration::from_secs(1));
    assert_eq!(fixture.state(OWNER_V4), PeerState::Unknown);

    let is_takeover_notice = |message: &OutgoingMessage| {
        matches!(
            message,
            OutgoingMessage::Probe {
                has_taken_over: true,
                ..
            }
        )
    };
    assert!(
        fixture
            .sent
            .iter()
            .filter(|(_, message)| is_takeover_notice(message))
            .count()
            >= 3
    );

    fixture.run(Duration::from_secs(5));
    fixture.sent.clear();
    fixture.run(Duration::from_mins(1));
    assert_eq!(fixture.probe_count(), 0);
}

#[test]
fn false_alerts_are_rate_limited() {
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    for _ in 0..10_000 {
        fixture.alert();
        fixture.run(MS / 10);
    }
    assert!(fixture.probe_count() <= 2 * 11, "{} in a second", fixture.probe_count());
    fixture
        .detector
        .handle_alert(fixture.now, &node_id("nobody"), Duration::ZERO);
}

#[test]
fn slow_mode_detects_failure_without_alert() {
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    fixture.set_mode(ProbeMode::Slow);
    fixture.run(100 * MS);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Agent, "it is asked at once");

    fixture.sent.clear();
    fixture.run(Duration::from_secs(10));
    assert!((38..=42).contains(&fixture.probe_count()), "{}", fixture.probe_count());

    fixture.set_answering(&[OWNER_V4], (false, false));
    fixture.run(2 * SLOW_PROBE_INTERVAL);
    assert_eq!(
        (fixture.state(OWNER_V4), fixture.state(OWNER_V6)),
        (PeerState::Silent, PeerState::Agent)
    );

    // In this case, the node is already dead when gossip removes it.
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    fixture.set_answering(&[OWNER_V4, OWNER_V6], (false, false));
    fixture.set_mode(ProbeMode::Slow);
    fixture.run(ALERT_CHECK_TIMEOUT + MS);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Silent);
}

#[test]
fn switch_to_continuous_needs_fresh_answer() {
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    fixture.set_mode(ProbeMode::Continuous);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Unknown);
    fixture.run(5 * MS);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Agent);

    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    fixture.set_answering(&[OWNER_V4, OWNER_V6], (false, false));
    fixture.set_mode(ProbeMode::Continuous);
    fixture.run(99 * MS);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Unknown);
    fixture.run(2 * MS);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Silent);
    let is_alert = |(_, message): &&(Uptime, OutgoingMessage)| matches!(message, OutgoingMessage::Alert { .. });
    assert_eq!(fixture.sent.iter().filter(is_alert).count(), 1, "the others hear of it");
}

#[test]
fn alerts_are_sent_before_and_at_timeout() {
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(5), None);
    fixture.disconnect();
    let disconnected_at = fixture.now;
    fixture.run(Duration::from_mins(1), None);

    let alerts: Vec<(Duration, Duration)> = fixture
        .sent
        .iter()
        .filter_map(|(at, message)| match message {
            OutgoingMessage::Alert { silence, .. } => Some((at.saturating_duration_since(disconnected_at), *silence)),
            _ => None,
        })
        .collect();

    let [(first, silence), (second, _)] = alerts[..] else {
        panic!("{alerts:?}");
    };
    assert!(first <= 76 * MS && silence >= 75 * MS, "{alerts:?}");
    assert!(second > first && second <= 101 * MS, "{alerts:?}");

    // If only a node's agent was killed, no alert is sent.
    let mut fixture = ContinuousFixture::new();
    fixture.run(Duration::from_secs(5), None);
    fixture.agent_answers = false;
    fixture.run(Duration::from_mins(1), None);
    assert!(
        fixture
            .sent
            .iter()
            .all(|(_, message)| !matches!(message, OutgoingMessage::Alert { .. }))
    );
}

#[test]
fn jitter_extends_alert_timeout() {
    let mut fixture = OnAlertFixture::new(ProbeMode::OnAlert);
    // The continuously probed target sometimes replies late.
    for _ in 0..200 {
        fixture.set_answering(&[CONTINUOUS_PEER], (false, true));
        fixture.run(90 * MS);
        fixture.set_answering(&[CONTINUOUS_PEER], (true, true));
        fixture.run(60 * MS);
    }

    fixture.set_answering(&[OWNER_V4, OWNER_V6], (false, false));
    fixture.alert();
    fixture.run(ALERT_CHECK_TIMEOUT + MS);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Unknown);
    fixture.run(MAX_EXTRA_TIMEOUT);
    assert_eq!(fixture.state(OWNER_V4), PeerState::Silent);
}

/// Network latency delays a reply relative to its probe, and so also delays the start of the suspicion. The detector
/// must not wake up before the next probe is allowed, because it would have nothing to do, and the wakeup would count
/// as lag.
#[test]
fn latency_causes_no_delay_or_idle_polls() {
    let addresses = [(OWNER_V4, 0_u32), (OWNER_V6, 7)];
    for delay in 1..100_u32 {
        let delay = MS * delay / 10;
        let mut detector = FailureDetector::default();
        detector.set_targets(
            Uptime::ZERO,
            &continuous_targets(addresses.map(|(address, _)| (target_at(address), None))),
        );

        let disconnected_at = Uptime::from_secs(2);
        let (mut now, mut polls) = (Uptime::ZERO, 0);
        let mut agents = FakeAgents::default();
        let mut answers: BTreeSet<(Uptime, u64)> = BTreeSet::new();
        let is_all_silent =
            |detector: &FailureDetector| detector.peer_states().values().all(|state| *state == PeerState::Silent);

        while !is_all_silent(&detector) {
            assert!(
                now < disconnected_at + Duration::from_secs(1),
                "answers after {delay:?}"
            );
            for (_, sequence) in answers.extract_if(..=(now, u64::MAX), |_| true) {
                detector.handle_agent_answer(now, sequence, 0);
            }

            polls += u32::from(now >= disconnected_at);
            for message in detector.poll(now) {
                agents.receive(now, &message);
            }
            for (address, sequence) in agents.poll_answers(now) {
                if now < disconnected_at {
                    let extra_delay = addresses.iter().find(|(other, _)| *other == address).unwrap().1;
                    answers.insert((now + delay + MS * extra_delay / 10, sequence));
                }
            }

            let deadline = detector.next_deadline().unwrap();
            assert!(deadline > now, "answers after {delay:?}: polled in vain at {now:?}");
            let deadline = if now < disconnected_at {
                agents.next_deadline(&detector)
            } else {
                deadline
            };
            now = answers.first().map_or(deadline, |(at, _)| deadline.min(*at));
        }

        assert!(polls < 40, "answers after {delay:?}: {polls} polls");
        let time = now.saturating_duration_since(disconnected_at);
        assert!(time < 115 * MS, "answers after {delay:?}: {time:?}");
    }
}
