//! The election of the API address's holder, with 1 to 7 nodes. Beacons, the failure detector, the kernel and the check
//! for foreign hosts are models.

use std::net::IpAddr;
use std::time::Duration;

use control_plane_vip::election::{
    ADDRESS_LIFETIME, BEACON_INTERVAL, Election, ElectionInput, NodeStatus, ServerHealth,
};
use control_plane_vip::takeover_check::{CheckAction, LinkEvidence, TakeoverCheck};
use decisions::Uptime;
use liveness::detector::PeerState;

use super::harness::rng::Rng;

const TICK: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);
const DETECTOR_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Default)]
struct SimulatedNode {
    /// `None` while the process does not run.
    election: Option<Election>,
    input: ElectionInput,
    /// Nodes reach each other if this is equal.
    partition: u64,
    /// The node's firewall drops all beacons.
    is_deaf: bool,
    /// When the kernel removes the address.
    expires_at: Uptime,
    last_beacon: (NodeStatus, Uptime),
    /// The probed holder, and its last reply.
    probed: Option<(usize, Uptime)>,
    check_started_at: Option<Uptime>,
    /// The check, and the replies to its last probe.
    takeover_check: Option<(TakeoverCheck, LinkEvidence)>,
}

struct Cluster {
    now: Uptime,
    nodes: Vec<SimulatedNode>,
    /// Time of arrival, sender, receiver and content.
    beacons: Vec<(Uptime, usize, usize, NodeStatus)>,
    rng: Rng,
    loss_percent: u64,
    has_foreign_host: bool,
    takeovers: usize,
    /// Takeovers whose check has passed.
    confirmations: usize,
}

fn address(node: usize) -> IpAddr {
    [10, 0, 0, u8::try_from(node).unwrap()].into()
}

impl Cluster {
    /// Starts all nodes within a second.
    fn start(size: usize, seed: u64, health: ServerHealth) -> Self {
        let mut cluster = Self {
            now: Uptime::ZERO,
            nodes: (0..size).map(|_| SimulatedNode::default()).collect(),
            beacons: Vec::new(),
            rng: Rng(seed),
            loss_percent: 0,
            has_foreign_host: false,
            takeovers: 0,
            confirmations: 0,
        };
        for node in 0..size {
            cluster.nodes[node].input.health = health;
            cluster.start_process(node);
            let pause = cluster.rng.between(Duration::ZERO, SECOND / 7);
            cluster.run(pause);
        }
        cluster
    }

    /// A cluster of ready nodes, and its holder.
    fn settled(size: usize, seed: u64) -> (Self, usize) {
        let mut cluster = Self::start(size, seed, ServerHealth::Ready);
        cluster.run(4 * SECOND);
        assert_eq!(std::mem::take(&mut cluster.takeovers), 1, "{size} nodes, seed {seed}");
        let holder = cluster.holders()[0];
        (cluster, holder)
    }

    fn start_process(&mut self, node: usize) {
        self.nodes[node].election = Some(Election::new(self.now, address(node), self.has_address(node)));
        self.nodes[node].input.is_stopping = false;
    }

    fn has_address(&self, node: usize) -> bool {
        self.nodes[node].expires_at > self.now
    }

    fn holders(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.has_address(*node)).collect()
    }

    fn is_connected(&self, a: usize, b: usize) -> bool {
        let (a, b) = (&self.nodes[a], &self.nodes[b]);
        a.partition == b.partition && !a.input.is_link_down && !b.input.is_link_down
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            for node in 0..self.nodes.len() {
                if let Some(election) = self.nodes[node].election.take() {
                    self.step(node, election);
                }
            }
            self.beacons.retain(|(at, ..)| *at > self.now);
        }
    }

    /// Runs until a node other than `former` has the address, and returns how long that took.
    fn time_to_move(&mut self, former: usize) -> Duration {
        let start = self.now;
        while self.holders().iter().all(|holder| *holder == former) {
            assert!(self.now < start + 20 * SECOND, "the address does not move");
            self.run(TICK);
        }
        self.now.saturating_duration_since(start)
    }

    fn step(&mut self, node: usize, mut election: Election) {
        let now = self.now;
        self.detect_failure(node, &mut election);
        self.check_conflict(node, &mut election);
        for (_, from, _, status) in self.beacons.iter().filter(|(at, _, to, _)| *at <= now && *to == node) {
            election.handle_beacon(now, address(*from), *status);
        }

        let status = election.step(now, self.nodes[node].input);
        self.takeovers += usize::from(status.role.has_address() && !self.has_address(node));
        self.nodes[node].expires_at = if status.role.has_address() {
            now + ADDRESS_LIFETIME
        } else {
            now
        };

        self.check_takeover(node, &mut election);

        let (last, sent_at) = self.nodes[node].last_beacon;
        if status != last || now >= sent_at + BEACON_INTERVAL {
            self.nodes[node].last_beacon = (status, now);
            for to in (0..self.nodes.len()).filter(|to| *to != node) {
                let is_lost = self.nodes[to].is_deaf || self.rng.with_percent_chance(self.loss_percent);
                if self.is_connected(node, to) && !is_lost {
                    self.beacons.push((now + TICK, node, to, status));
                }
            }
        }

        let awaits_successor = status.role.has_address() && election.standbys().next().is_some();
        let has_exited = self.nodes[node].input.is_stopping && !awaits_successor;
        self.nodes[node].election = (!has_exited).then_some(election);
    }

    fn detect_failure(&mut self, node: usize, election: &mut Election) {
        let holder = (0..self.nodes.len()).find(|other| election.status().follows == Some(address(*other)));
        let probed = self.nodes[node].probed.take();
        let Some(holder) = holder else { return };

        let is_alive = self.nodes[holder].election.is_some() || self.has_address(holder);
        let probed = probed.filter(|(probed, _)| *probed == holder && !(is_alive && self.is_connected(node, holder)));
        let answered_at = probed.map_or(self.now, |(_, at)| at);
        let is_silent = self.now >= answered_at + DETECTOR_TIMEOUT;

        election.handle_holder_state(
            self.now,
            address(holder),
            if is_silent { PeerState::Silent } else { PeerState::Agent },
        );
        self.nodes[node].probed = (!is_silent).then_some((holder, answered_at));
    }

    /// Takes a second. The replies from peers do not count.
    fn check_conflict(&mut self, node: usize, election: &mut Election) {
        let started_at = self.nodes[node].check_started_at.take().unwrap_or(self.now);
        if !election.needs_conflict_check(self.now) {
            return;
        }
        if self.now < started_at + SECOND {
            self.nodes[node].check_started_at = Some(started_at);
            return;
        }

        let is_peer = |other: usize| election.peers().any(|(peer, _)| peer == address(other));
        let is_answered = self
            .holders()
            .into_iter()
            .any(|other| self.is_connected(node, other) && !is_peer(other));
        if !is_answered && !self.has_foreign_host {
            election.handle_free_address(self.now);
        }
    }

    /// The gateway is in partition 0.
    fn check_takeover(&mut self, node: usize, election: &mut Election) {
        let running = self.nodes[node].takeover_check.take();
        if !election.needs_takeover_check() {
            return;
        }

        let (mut check, mut evidence) = running.unwrap_or((TakeoverCheck::new(self.now), LinkEvidence::default()));
        evidence.is_connected |= election.peers().next().is_some();
        match check.poll(self.now, evidence) {
            CheckAction::Probe => {
                let is_peer = |other: usize| election.peers().any(|(peer, _)| peer == address(other));
                let is_rival = |other: usize| other != node && self.is_connected(node, other) && !is_peer(other);
                let answers = LinkEvidence {
                    is_connected: self.nodes[node].partition == 0,
                    is_contested: self.holders().into_iter().any(is_rival),
                };
                self.nodes[node].takeover_check = Some((check, answers));
            }
            CheckAction::Wait => self.nodes[node].takeover_check = Some((check, LinkEvidence::default())),
            CheckAction::Confirm => {
                election.confirm_takeover();
                self.confirmations += 1;
            }
        }
    }

    fn inject_random_fault(&mut self) {
        let node = self.rng.index_below(self.nodes.len());
        let healths = [
            ServerHealth::Down,
            ServerHealth::Unready,
            ServerHealth::Unverified,
            ServerHealth::Ready,
        ];
        match self.rng.below(8) {
            0 => self.nodes[node].election = None,
            1 => self.nodes[node].input.is_stopping = true,
            2 if self.nodes[node].election.is_none() => self.start_process(node),
            3 => self.nodes[node].input.is_link_down ^= true,
            4 => self.nodes[node].partition = self.rng.below(3),
            5 => self.loss_percent = self.rng.below(60),
            _ => self.nodes[node].input.health = healths[self.rng.index_below(healths.len())],
        }
    }

    fn heal_network(&mut self) {
        self.loss_percent = 0;
        for node in &mut self.nodes {
            (node.partition, node.input.is_link_down) = (0, false);
        }
    }
}

#[test]
fn random_faults_end_with_one_ready_holder() {
    for seed in 0..280 {
        let size = usize::try_from(seed % 7).unwrap() + 1;
        let mut cluster = Cluster::start(size, seed, ServerHealth::Ready);
        for _ in 0..20 {
            cluster.inject_random_fault();
            let pause = cluster.rng.between(Duration::ZERO, SECOND);
            cluster.run(pause);
        }

        cluster.heal_network();
        cluster.run(SECOND);
        let runs = |cluster: &Cluster, node: usize| cluster.nodes[node].election.is_some();
        let holders: Vec<usize> = cluster
            .holders()
            .into_iter()
            .filter(|node| runs(&cluster, *node))
            .collect();
        // A handover overlaps for two ticks.
        cluster.run(3 * TICK);
        let lasting = holders.iter().filter(|node| cluster.has_address(**node));
        assert!(lasting.count() <= 1, "seed {seed}: {holders:?} a second after healing");

        cluster.run(10 * SECOND);
        let running: Vec<usize> = (0..size).filter(|node| runs(&cluster, *node)).collect();
        let holders = cluster.holders();
        assert_eq!(holders.len(), running.len().min(1), "seed {seed}");
        let is_ready = |node: &usize| cluster.nodes[*node].input.health == ServerHealth::Ready;
        assert_eq!(
            holders.iter().any(is_ready),
            running.iter().any(is_ready),
            "seed {seed}"
        );

        // Nodes that return and become ready do not get the address back.
        if let [holder] = holders[..] {
            cluster.takeovers = 0;
            cluster.nodes[holder].input.health = ServerHealth::Ready;
            for node in 0..size {
                cluster.nodes[node].input.health = ServerHealth::Ready;
                if node != holder {
                    cluster.start_process(node);
                }
            }
            cluster.run(5 * SECOND);
            assert_eq!((cluster.holders(), cluster.takeovers), (holders, 0), "seed {seed}");
        }
    }
}

#[test]
fn each_failure_moves_address_once_in_time() {
    type Failure = fn(&mut SimulatedNode);
    let failures: [(&str, Failure, u64); 6] = [
        ("cable cut", |node| node.input.is_link_down = true, 160),
        ("isolated", |node| node.partition = 1, 160),
        ("stopped", |node| node.input.is_stopping = true, 60),
        ("killed", |node| node.election = None, 5160),
        ("server down", |node| node.input.health = ServerHealth::Down, 60),
        ("server hangs", |node| node.input.health = ServerHealth::Unready, 3060),
    ];

    for (size, (name, fail, max_millis)) in (2..=7).flat_map(|size| failures.map(|failure| (size, failure))) {
        let (mut cluster, holder) = Cluster::settled(size, 1);
        fail(&mut cluster.nodes[holder]);
        let time = cluster.time_to_move(holder);
        assert!(
            time <= Duration::from_millis(max_millis),
            "{name}, {size} nodes: {time:?}"
        );

        cluster.run(3 * SECOND);
        assert_eq!(cluster.takeovers, 1, "{name}, {size} nodes");
    }
}

#[test]
fn address_is_held_without_any_api_server() {
    for size in 1..=7 {
        let mut cluster = Cluster::start(size, 2, ServerHealth::Down);
        cluster.run(10 * SECOND);
        assert_eq!((cluster.holders().len(), cluster.takeovers), (1, 1), "{size} nodes");

        cluster.nodes[size - 1].input.health = ServerHealth::Ready;
        cluster.run(SECOND);
        assert_eq!(cluster.holders(), [size - 1]);
    }
}

#[test]
fn unverified_nodes_replace_failed_holder_and_yield_to_ready_node() {
    let mut cluster = Cluster::start(3, 9, ServerHealth::Unverified);
    cluster.run(10 * SECOND);
    assert_eq!((cluster.holders(), cluster.takeovers), (vec![0], 1));

    cluster.nodes[0].input.health = ServerHealth::Down;
    cluster.run(SECOND);
    assert_eq!((cluster.holders(), cluster.takeovers), (vec![1], 2));

    cluster.nodes[2].input.health = ServerHealth::Ready;
    cluster.run(20 * SECOND);
    assert_eq!((cluster.holders(), cluster.takeovers), (vec![2], 3));
}

#[test]
fn pause_of_etcd_moves_nothing() {
    let (mut cluster, holder) = Cluster::settled(3, 3);
    let set_health = |cluster: &mut Cluster, of_holder: bool, health| {
        cluster
            .nodes
            .iter_mut()
            .enumerate()
            .filter(|(node, _)| (*node == holder) == of_holder)
            .for_each(|(_, node)| node.input.health = health);
    };

    // The holder fails first and recovers last.
    for (of_holder, health, time) in [
        (true, ServerHealth::Unready, 2),
        (false, ServerHealth::Unready, 20),
        (false, ServerHealth::Ready, 2),
        (true, ServerHealth::Ready, 5),
    ] {
        set_health(&mut cluster, of_holder, health);
        cluster.run(time * SECOND);
    }
    assert_eq!((cluster.holders(), cluster.takeovers), (vec![holder], 0));
}

#[test]
fn isolated_standby_does_not_win_on_return() {
    for (size, seconds) in (2..=7).flat_map(|size| [(size, 1), (size, 30)]) {
        let (mut cluster, holder) = Cluster::settled(size, 4);
        cluster.nodes[(holder + 1) % size].partition = 1;
        cluster.run(seconds * SECOND);

        cluster.heal_network();
        cluster.run(SECOND);
        assert_eq!(cluster.holders(), [holder], "{size} nodes, {seconds} s");
    }
}

#[test]
fn standbys_cut_off_for_any_time_announce_nothing() {
    let cut_times = || (1..=40).map(|steps| steps * 3 * TICK).chain([20 * SECOND]);
    for (size, cut_count) in [(2, 1), (3, 1), (3, 2), (5, 4)] {
        for (seed, cut_time) in (0..).zip(cut_times()) {
            let (mut cluster, holder) = Cluster::settled(size, seed);
            cluster.confirmations = 0;
            for (partition, offset) in (1..).zip(1..=cut_count) {
                cluster.nodes[(holder + offset) % size].partition = partition;
            }
            cluster.run(cut_time);

            cluster.heal_network();
            cluster.run(2 * SECOND);
            assert_eq!(
                (cluster.holders(), cluster.confirmations),
                (vec![holder], 0),
                "{cut_count} of {size} nodes, {cut_time:?}"
            );
        }
    }
}

#[test]
fn isolated_holder_does_not_win_on_return() {
    for size in 3..=7 {
        let (mut cluster, holder) = Cluster::settled(size, 5);
        cluster.nodes[holder].partition = 1;
        cluster.run(SECOND / 2);

        cluster.heal_network();
        cluster.run(SECOND);
        assert!(
            cluster.holders().len() == 1 && !cluster.has_address(holder),
            "{size} nodes"
        );
    }
}

#[test]
fn restarted_holder_keeps_address() {
    let (mut cluster, holder) = Cluster::settled(3, 6);
    cluster.nodes[holder].election = None;
    cluster.run(3 * SECOND);

    cluster.start_process(holder);
    cluster.run(10 * SECOND);
    assert_eq!((cluster.holders(), cluster.takeovers), (vec![holder], 0));
}

#[test]
fn nodes_without_beacons_leave_address_alone() {
    let (mut cluster, holder) = Cluster::settled(3, 7);
    cluster.nodes.iter_mut().for_each(|node| node.is_deaf = true);
    cluster.run(60 * SECOND);
    assert_eq!((cluster.holders(), cluster.takeovers), (vec![holder], 0));
}

#[test]
fn foreign_address_is_taken_only_when_free() {
    for is_on_node in [false, true] {
        let mut cluster = Cluster::start(3, 8, ServerHealth::Ready);
        (cluster.has_foreign_host, cluster.nodes[2].input.is_blocked) = (!is_on_node, is_on_node);
        cluster.run(20 * SECOND);
        assert_eq!(cluster.takeovers, 0);

        (cluster.has_foreign_host, cluster.nodes[2].input.is_blocked) = (false, false);
        cluster.run(2 * SECOND);
        assert_eq!(cluster.takeovers, 1);
    }
}
