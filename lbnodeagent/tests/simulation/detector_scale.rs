//! Cost and speed of the failure detector in large clusters, without agents.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::plan::{CandidateNode, DepartureAge, MemberState};
use liveness::detector::packet::node_id;
use liveness::detector::{
    DETECTOR_PORT, FailureDetector, IncomingProbe, OutgoingMessage, PeerState, PeerStates, ProbeAssignment, ProbeMode,
};
use liveness::gossip::{LiveMembers, Member, NodeMeta};
use liveness::probe_assignment;
use liveness::probe_assignment::PROBERS_PER_TARGET;

use super::harness::node::base_snapshot;
use super::harness::rng::Rng;
use super::harness::{MS, SECOND, seeds};

const DEAD_NODE: &str = "node0";
/// The number of simulated nodes that probe only after an alert.
const MAX_SUCCESSORS: usize = 12;
/// The number of nodes whose assignment is computed.
const MAX_SAMPLED_NODES: usize = 100;
/// Time without failures at the start.
const WARMUP_END: Uptime = Uptime::from_secs(6);

/// A segment on which one node dies. Only its probers and some successors are simulated, since the other nodes do not
/// affect them.
struct LargeSegment {
    candidates: BTreeMap<String, CandidateNode>,
    live_members: LiveMembers,
}

impl LargeSegment {
    fn new(size: usize) -> Self {
        let (mut candidates, mut live_members) = (BTreeMap::new(), LiveMembers::new());
        for index in 0..size {
            let [high, low] = u16::try_from(index + 1).unwrap().to_be_bytes();
            let (name, ip) = (format!("node{index}"), IpAddr::from([10, 31, high, low]));
            let candidate = CandidateNode {
                addresses: [ipnet::IpNet::new(ip, 16).unwrap()].into(),
                macs: [(ip, [2, 0, 0, 0, high, low])].into(),
                ..CandidateNode::default()
            };
            let member = Member {
                name: name.clone(),
                addr: (ip, 7934).into(),
                meta: NodeMeta::default(),
            };
            candidates.insert(name.clone(), candidate);
            live_members.insert(name, member);
        }
        Self {
            candidates,
            live_members,
        }
    }

    /// The gossip has just dropped [`DEAD_NODE`].
    fn after_departure(size: usize) -> Self {
        let mut segment = Self::new(size);
        segment.candidates.get_mut(DEAD_NODE).unwrap().state = MemberState::Departed(DepartureAge::JustNow);
        segment.live_members.remove(DEAD_NODE);
        segment
    }

    /// The targets of a node, given these states.
    fn assign(&self, local_node: &str, peer_states: &PeerStates) -> ProbeAssignment {
        let addresses = &self.candidates[local_node].addresses;
        let subnets: Vec<_> = addresses.iter().map(|net| (2, *net)).collect();
        let kernel = base_snapshot(0, addresses);
        probe_assignment::assign_ring_targets(&probe_assignment::AssignmentInput {
            local_node,
            subnets: &subnets,
            families: &BTreeSet::from([Family::V4]),
            candidates: &self.candidates,
            live_members: &self.live_members,
            peer_states,
            kernel: &kernel,
        })
    }

    /// All nodes in the order of the ring, [`DEAD_NODE`] first.
    fn ring(&self) -> Vec<&str> {
        let mut ring: Vec<&str> = self.candidates.keys().map(String::as_str).collect();
        ring.sort_by_key(|name| node_id(name));
        let dead = ring.iter().position(|name| *name == DEAD_NODE).unwrap();
        ring.rotate_left(dead);
        ring
    }

    /// Probers at [`WARMUP_END`], and the probes and replies per node in its last second.
    fn warmed_up_probers(&self) -> (Vec<SimProber>, usize) {
        // Only nodes near it in the ring, since each assignment visits all nodes.
        let names: Vec<&str> = self.ring().into_iter().skip(1).rev().take(MAX_SAMPLED_NODES).collect();
        let no_states = PeerStates::new();
        let assigned: Vec<ProbeAssignment> = names.iter().map(|name| self.assign(name, &no_states)).collect();

        let is_prober = |assignment: &ProbeAssignment| {
            assignment
                .iter()
                .any(|(target, config)| target.node == DEAD_NODE && config.mode == ProbeMode::Continuous)
        };
        let (probers, others): (Vec<_>, Vec<_>) = assigned.into_iter().partition(is_prober);
        assert_eq!(probers.len(), PROBERS_PER_TARGET.min(names.len()));

        let successors = others.iter().take(MAX_SUCCESSORS).map(as_successor);
        let (probers, sent): (Vec<SimProber>, Vec<usize>) = probers
            .into_iter()
            .chain(successors)
            .map(|assignment| warm_up(&assignment))
            .unzip();
        let packets_per_node = sent.iter().sum::<usize>() / probers.len();
        (probers, packets_per_node)
    }
}

/// The targets of a node that takes over VIPs from [`DEAD_NODE`].
fn as_successor(assignment: &ProbeAssignment) -> ProbeAssignment {
    let dead_targets = assignment.keys().filter(|target| target.node == DEAD_NODE);
    let dead = dead_targets.map(|target| (target.clone(), None)).collect();
    probe_assignment::add_owner_targets(assignment, &dead)
}

/// A failure detector, and the agents that it probes.
#[derive(Clone, Default)]
struct SimProber {
    detector: FailureDetector,
    peers: BTreeMap<String, FailureDetector>,
}

impl SimProber {
    /// Sends the due packets. Live nodes reply to the probes.
    fn poll(&mut self, now: Uptime, is_alive: impl Fn(&str) -> bool) -> (Vec<OutgoingMessage>, Vec<u64>) {
        let sent = self.detector.poll(now);
        for message in &sent {
            if let OutgoingMessage::Probe {
                node,
                address,
                sequence,
                answer_interval,
                ..
            } = message
            {
                let probe = IncomingProbe {
                    source: (*address, DETECTOR_PORT).into(),
                    session: 0,
                    sequence: *sequence,
                    answer_interval: *answer_interval,
                };
                self.peers.entry(node.clone()).or_default().handle_probe(now, probe);
            }
        }

        self.peers.retain(|name, _| is_alive(name));
        let answers = self
            .peers
            .values_mut()
            .flat_map(|agent| agent.poll(now))
            .filter_map(|message| match message {
                OutgoingMessage::Answer { sequence, .. } => Some(sequence),
                _ => None,
            });
        let answers = answers.collect();
        self.peers.retain(|_, agent| agent.next_deadline().is_some());
        (sent, answers)
    }

    fn next_deadline(&self) -> Option<Uptime> {
        self.peers
            .values()
            .filter_map(FailureDetector::next_deadline)
            .chain(self.detector.next_deadline())
            .min()
    }
}

/// Returns a prober at [`WARMUP_END`], and the number of probes and replies in its last second.
fn warm_up(assignment: &ProbeAssignment) -> (SimProber, usize) {
    let (mut prober, mut now, mut packets) = (SimProber::default(), Uptime::ZERO, 0);
    prober.detector.set_targets(now, assignment);

    while now < WARMUP_END {
        let (sent, answers) = prober.poll(now, |_| true);
        if now + SECOND >= WARMUP_END {
            packets += sent.len() + answers.len();
        }
        for sequence in answers {
            prober.detector.handle_agent_answer(now + MS / 10, sequence, 0);
        }
        now = prober.next_deadline().unwrap().max(now + MS / 5);
    }
    (prober, packets)
}

/// The time until each node has detected all `dead` ones, which die at once. After a change of its states, a node
/// probes what `assign` returns, if anything. `loss_percent` applies to alerts.
fn detection_times(
    mut nodes: Vec<SimProber>,
    dead: &[&str],
    assign: impl Fn(usize, &PeerStates) -> Option<ProbeAssignment>,
    loss_percent: u64,
    rng: &mut Rng,
) -> Vec<Duration> {
    let death = WARMUP_END + rng.between(MS, 50 * MS);
    let mut queue = BinaryHeap::new();
    // Each entry has a node, and the reply or the alert that arrives there.
    let mut count = 0_u64;
    let mut push =
        |queue: &mut BinaryHeap<_>, at: Uptime, to: usize, packet: (Option<u64>, Option<([u8; 16], Duration)>)| {
            count += 1;
            queue.push(Reverse((at, count, to, packet)));
        };

    for node in 0..nodes.len() {
        push(&mut queue, WARMUP_END, node, (None, None));
    }

    let mut detected_after: Vec<Option<Duration>> = vec![None; nodes.len()];
    while detected_after.contains(&None) {
        let Reverse((now, _, node, (answer, alert))) = queue.pop().expect("everybody knows in the end");
        assert!(now < death + Duration::from_secs(10), "{detected_after:?}");

        let prober = &mut nodes[node];
        let detector = &mut prober.detector;
        if let Some(sequence) = answer {
            detector.handle_agent_answer(now, sequence, 0);
        }
        if let Some((missing, silence)) = alert {
            detector.handle_alert(now, &missing, silence);
        }

        let before = detector.revision();
        let is_alive = |name: &str| now < death || !dead.contains(&name);
        let (mut sent, mut answers) = prober.poll(now, is_alive);
        if detected_after[node].is_none() && prober.detector.revision() != before {
            let peer_states = prober.detector.peer_states();
            let silent = peer_states.iter().filter(|(_, state)| **state == PeerState::Silent);
            if silent
                .filter(|(target, _)| dead.contains(&target.node.as_str()))
                .count()
                == dead.len()
            {
                detected_after[node] = Some(now.saturating_duration_since(death));
            }
            if let Some(assignment) = assign(node, &peer_states) {
                prober.detector.set_targets(now, &assignment);
                let follow_up = prober.poll(now, is_alive);
                sent.extend(follow_up.0);
                answers.extend(follow_up.1);
            }
        }

        let wake = prober.next_deadline().map(|at| at.max(now + MS / 100));
        for sequence in answers {
            let at = now + rng.between(MS / 5, 4 * MS);
            push(&mut queue, at, node, (Some(sequence), None));
        }
        for message in sent {
            if let OutgoingMessage::Alert {
                node: missing, silence, ..
            } = message
                && dead.contains(&missing.as_str())
            {
                for to in (0..detected_after.len()).filter(|to| *to != node) {
                    if !rng.with_percent_chance(loss_percent) {
                        let at = now + rng.between(MS / 10, 2 * MS);
                        push(&mut queue, at, to, (None, Some((node_id(&missing), silence))));
                    }
                }
            }
        }

        if let Some(at) = wake {
            push(&mut queue, at, node, (None, None));
        }
    }
    detected_after.into_iter().flatten().collect()
}

/// Neither the packets per node nor the time to detect a death grow with the cluster. `SIMULATION_TIMES=20` has the
/// node die a thousand times.
#[test]
fn detection_cost_is_independent_of_size() {
    for (size, max) in [(2_usize, 55), (3, 105), (30, 105), (300, 105), (1000, 105)] {
        let (nodes, sent) = LargeSegment::new(size).warmed_up_probers();
        let mut times: Vec<Duration> = seeds(50)
            .into_iter()
            .flat_map(|seed| detection_times(nodes.clone(), &[DEAD_NODE], |_, _| None, 1, &mut Rng(seed)))
            .collect();

        times.sort_unstable();
        let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
        // Its probes and their replies, and as many in the other direction.
        let packets = 2 * sent;

        println!(
            "{size:5} nodes: {packets} packets/s in and out of each; one that dies is missed after {median:?} at the \
             median, {worst:?} at worst"
        );
        assert!(packets <= max, "{size} nodes: {packets} packets/s");
        assert!(
            median < 150 * MS && worst < 400 * MS,
            "{size} nodes: {median:?}, {worst:?}"
        );
    }
}

/// As when a rack loses power: the probers of a node die with it, and their predecessors take over.
#[test]
fn rack_failure_is_detected_in_waves() {
    let segment = LargeSegment::new(12);
    for row in 1..=6 {
        let ring = segment.ring();
        let (dead, alive) = ring.split_at(row);
        let nodes: Vec<SimProber> = alive
            .iter()
            .map(|name| warm_up(&segment.assign(name, &PeerStates::new())).0)
            .collect();

        // As the agent does on every change.
        let assign = |node: usize, peer_states: &PeerStates| Some(segment.assign(alive[node], peer_states));
        let mut times: Vec<Duration> = seeds(10)
            .into_iter()
            .filter_map(|seed| {
                detection_times(nodes.clone(), dead, assign, 0, &mut Rng(seed))
                    .into_iter()
                    .max()
            })
            .collect();

        times.sort_unstable();
        let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
        println!("{row} of 12 nodes: missed after {median:?} at the median, {worst:?} at worst");
        let reassignments = u32::try_from((row - 1).div_ceil(PROBERS_PER_TARGET)).unwrap();
        assert!(worst < 160 * MS * (1 + reassignments), "{row} nodes: {worst:?}");
    }
}

/// A cable loses contact briefly, and then for good. The first alert has used up the standby's kernel probes, so its
/// check after the second one is inconclusive. The gossip then drops the node, which must not postpone the next check.
#[test]
fn death_just_after_an_alert_is_detected_at_every_ring_position() {
    let member = LargeSegment::new(30);
    let departed = LargeSegment::after_departure(30);

    let detection_time = |standby: &str, first_cut: u32, death: u32, departure: u32| {
        let (mut prober, _) = warm_up(&as_successor(&member.assign(standby, &PeerStates::new())));
        let detected_at = (0..20_000).find(|&millisecond| {
            let now = WARMUP_END + MS * millisecond;
            if [0, death + 75].contains(&millisecond) {
                prober.detector.handle_alert(now, &node_id(DEAD_NODE), 75 * MS);
            }
            if millisecond == death + departure {
                let assignment = as_successor(&departed.assign(standby, &PeerStates::new()));
                prober.detector.set_targets(now, &assignment);
            }

            let is_connected = (first_cut..death).contains(&millisecond);
            for sequence in prober.poll(now, |name| is_connected || name != DEAD_NODE).1 {
                prober.detector.handle_agent_answer(now, sequence, 0);
            }
            millisecond > death && prober.detector.last_seen().any(|(target, _)| target.node == DEAD_NODE)
        });
        MS * (detected_at.expect("the node never counts as dead") - death)
    };

    for standby in member.ring().into_iter().skip(1).step_by(6) {
        // In the first case, the second alert comes so soon that it is ignored.
        for (first_cut, death) in [(8, 20), (8, 200), (18, 200), (28, 200)] {
            for departure in [90, 500, 700, 950] {
                let time = detection_time(standby, first_cut, death, departure);
                assert!(
                    time < 1600 * MS,
                    "{standby}, {first_cut}/{death}/{departure} ms: {time:?}"
                );
            }
        }
    }
}

/// An alert turns out to be false, and the agent then restarts twice. The last node in the ring never gets its turn.
#[test]
fn peers_take_turns_when_an_agent_restarts_repeatedly() {
    let (member, departed) = (LargeSegment::new(30), LargeSegment::after_departure(30));
    let last = member.ring()[1];
    let assign = |segment: &LargeSegment| as_successor(&segment.assign(last, &PeerStates::new()));
    let (mut prober, _) = warm_up(&assign(&member));
    prober.detector.handle_alert(WARMUP_END, &node_id(DEAD_NODE), 75 * MS);

    for second in 0..4 {
        let is_running = second % 2 == 0;
        let start = WARMUP_END + SECOND * second;
        prober
            .detector
            .set_targets(start, &assign(if is_running { &member } else { &departed }));
        for now in (0..1000).map(|millisecond| start + MS * millisecond) {
            let (sent, answers) = prober.poll(now, |name| is_running || name != DEAD_NODE);
            assert!(
                !sent.iter().any(|it| matches!(it, OutgoingMessage::KernelProbe { .. })),
                "{now:?}"
            );
            for sequence in answers {
                prober.detector.handle_agent_answer(now, sequence, 0);
            }
        }
    }
}
