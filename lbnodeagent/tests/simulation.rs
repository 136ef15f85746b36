//! Complete agents in virtual time, in clusters with random faults.
//!
//! A seed determines each run: when nodes are disconnected, lose a family, are killed, paused, stopped and restarted,
//! and which packets are lost, late or reordered. Each node runs the real agent and the real failure detector.
//! Everything around them is a model:
//!
//! - The kernel holds addresses.
//! - Gossip reports a dead or paused agent after 0.5 to 1 s, a return somewhat later, and metadata within 0.2 s. Like
//!   the real one, it is wrong for a while after a partition heals.
//! - The API has one Service, which records the owners.
//!
//! A failing seed is printed. `SIMULATION_SEED=<seed>` runs it alone and traces all events (with `--nocapture`).
//! `SIMULATION_TIMES=20` runs twenty times as many seeds, which takes seconds in a release build.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use crds::event::Reason;
use crds::record::{Announced, Granted, Voice};
use crds::{Announce, Family};
use decisions::placement::api_cache::WatchEvent;
use decisions::placement::plan::Candidate;
use futures::FutureExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher::Event as Watched;
use lbnodeagent::agent::{
    Agent, AgentInput, AgentSettings, Effect, ForwardingOutcome, Host, Job, JobResult, Now, PeerView,
};
use lbnodeagent::dataplane::forwarding::nft::CounterValues;
use lbnodeagent::dataplane::forwarding::{ForwardingCheck, TableUpdate};
use lbnodeagent::dataplane::port_filter::{FilterChange, TableFingerprint};
use lbnodeagent::liveness::detector::packet::node_id;
use lbnodeagent::liveness::detector::{
    self, DETECTOR_PORT, FailureDetector, OutgoingMessage, PeerState as Direct, PeerStates, ProbeAssignment, ProbeMode,
};
use lbnodeagent::liveness::members::{LiveMembers, Member, NodeMeta};
use lbnodeagent::liveness::probe_assignment::{self, PROBERS_PER_TARGET};
use lbnodeagent::report::metrics::AgentMetrics;
use lbnodeagent::vips::kernel::{
    AddOutcome, AddressChange, AddressLifetime, AppliedChange, DefaultRoute, DummyKind, DummyLink, KernelAddress,
    KernelError, KernelSnapshot, Link, VipAddress,
};
use lbnodeagent::vips::reannounce::AnnouncedVips;
use serde_json::json;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const ETH_LINK: u32 = 2;
const DUMMY_LINK: u32 = 3;

/// `SplitMix64`: small, and the same everywhere.
struct Rng(u64);

impl Rng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    fn between(&mut self, min: Duration, max: Duration) -> Duration {
        let range = u64::try_from((max.saturating_sub(min)).as_micros()).unwrap();
        min + Duration::from_micros(self.below(range + 1))
    }

    fn with_percent_chance(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SimEvent {
    PollDetector(usize),
    /// An answer of a kernel has the probed address.
    ProbeArrives {
        by: usize,
        at: usize,
        family: Family,
        kind: ProbeKind,
    },
    AnswerArrives {
        to: usize,
        by: usize,
        family: Family,
        kind: AnswerKind,
    },
    AlertArrives {
        to: usize,
        node: usize,
        silence: Duration,
    },
    /// Gossip on node `at` adds or removes node `about`.
    MembershipUpdate {
        at: usize,
        about: usize,
        epoch: u64,
    },
    MetaUpdate {
        at: usize,
        about: usize,
    },
    /// A step of an agent, and whether it is a full sync.
    Step(usize, bool),
    SendAnnouncement {
        by: usize,
        vip: IpAddr,
        verify_ownership: bool,
    },
    AnnouncementArrives {
        by: usize,
        vip: IpAddr,
    },
    /// An agent's deadline, and the end of a pause during its shutdown.
    DeadlineReached(usize),
    ContinueShutdown(usize),
    /// An agent's report reaches the Service.
    ReportArrives(usize),
    SyncService(usize),
    /// The Service is deleted and recreated with the same addresses, while no watch runs.
    RecreateService,
    AddVips,
    /// Faults, and their ends.
    Disconnect(usize),
    Reconnect(usize),
    LoseFamily(usize, Family),
    RegainFamily(usize, Family),
    Kill(usize),
    Stop(usize),
    Restart(usize),
    Pause(usize, Duration),
    Resume(usize),
    Crash(usize),
    ProxyReady(usize),
    AllocatorAdopts,
    /// A firewall blocks the failure detector and ARP for a node.
    BlockDetector(usize),
    /// A node's label changes.
    Relabel(usize),
    ChangeAffinity,
    /// The Service's Pods move to other nodes.
    MovePods,
    SyncPods(usize),
    SyncNode {
        at: usize,
        about: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeKind {
    /// The probe, and whether the sender has taken over VIPs.
    Agent(detector::IncomingProbe, bool),
    Kernel(IpAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AnswerKind {
    Agent { session: u64, sequence: u64 },
    Kernel(IpAddr),
}

struct AgentProcess {
    /// `None` during a step.
    agent: Option<Agent>,
    started: Duration,
    deadline: Option<Duration>,
    is_leaving: bool,
    /// Steps in a row, at the same time, that ended with work due.
    busy_loops: u32,
    last_step_at: Duration,
    /// The remaining steps of an agent that shuts down.
    shutdown_steps: VecDeque<ShutdownStep>,
    is_ready: bool,
    /// The VIPs that it announces to the neighbours, and those in its LBNode.
    announced: AnnouncedVips,
    reported: BTreeSet<IpAddr>,
}

#[allow(clippy::struct_excessive_bools)] // What may be wrong with it, each by itself.
struct SimNode {
    name: String,
    /// IPv4, by which gossip goes, and IPv6.
    addresses: [IpAddr; 2],
    is_disconnected: bool,
    /// Families of which it has lost its addresses.
    lost_families: BTreeSet<Family>,
    /// When it last got each back.
    regained_at: BTreeMap<Family, Duration>,
    /// By IPv4 only its gossip is reachable, by IPv6 only its kernel.
    is_firewalled: bool,
    /// Its kernel runs.
    is_up: bool,
    /// kube-proxy's rules are in its kernel.
    has_proxy_rules: bool,
    process: Option<AgentProcess>,
    /// Its agent does not run until then.
    paused_until: Duration,
    detector: FailureDetector,
    poll_at: Option<Duration>,
    /// Polls in a row that ended with work due.
    busy_loops: u32,
    /// Its label `place`, by which the ServiceGroup selects it.
    tier: &'static str,
    /// Its agent ignores selectors of ServiceGroups, and has addresses follow the Pods of Services with policy Local.
    is_old_release: bool,
    /// Its kernel cannot forward packets.
    cannot_forward: bool,
    /// Grows with every start of the agent.
    generation: u64,
    meta: NodeMeta,
    /// Living members according to this node's gossip, with their metadata.
    live_members: BTreeMap<usize, NodeMeta>,
    /// Addresses in the kernel, apart from the node's own.
    vips: BTreeMap<(u32, IpAddr), KernelAddress>,
    has_dummy: bool,
}

struct SimOptions {
    nodes: usize,
    vips: u8,
    loss_percent: u64,
    scenario: Scenario,
    duration: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scenario {
    /// Only a bad network and busy CPUs.
    BusyNodes,
    /// Disconnections, kills, crashes and recoveries, within [`FAULT_WINDOW`].
    RandomFailures,
    /// One agent after the other is stopped and started again.
    RollingUpgrade,
    /// The Service is replaced by a new one.
    RecreatedService,
    /// [`BURST_VIPS`] VIPs per family are added 5 ms apart, and later a single one.
    GrowingService,
    /// A live node stops answering probes.
    FirewalledNode,
    /// A node reboots, and its kube-proxy starts long after its agent.
    LateProxy,
    /// There is no kube-proxy anywhere.
    NoProxy,
    /// An agent is upgraded [`ALLOCATOR_DOWNTIME`] before the allocator.
    LateAllocator,
    /// The Service has policy Local, and its ServiceGroup selects and prefers nodes, as in the next scenarios. One
    /// agent after the other is replaced by one that reads selectors.
    SelectorUpgrade,
    /// Each agent is replaced by one that ignores selectors.
    SelectorRollback,
    /// Nodes get other labels, and the Service prefers other nodes.
    ChangingLabels,
    /// Preferred nodes crash and come back.
    PreferredNodeCrashes,
    /// The Pods of a Service with policy Local move. With odd seeds one kernel cannot forward packets.
    MovingPods,
}

impl Scenario {
    /// Whether the ServiceGroup selects and prefers nodes.
    fn has_selectors(self) -> bool {
        [
            Self::SelectorUpgrade,
            Self::SelectorRollback,
            Self::ChangingLabels,
            Self::PreferredNodeCrashes,
        ]
        .contains(&self)
    }

    /// Whether the Service has `externalTrafficPolicy: Local`.
    fn is_traffic_local(self) -> bool {
        [Self::SelectorUpgrade, Self::SelectorRollback, Self::MovingPods].contains(&self)
    }
}

/// Values of the label `place`. All but the last are selected, and the first is preferred.
const TIERS: [&str; 3] = ["first", "second", "excluded"];

const ALLOCATOR_DOWNTIME: Duration = Duration::from_secs(90);

/// When faults begin. By its start, agents run and the VIPs have owners.
const FAULT_WINDOW: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(6));

const BURST_VIPS: u8 = 40;

/// Longest wait for peers of a node that has just started, or whose subnet is back.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(4);

struct Simulation {
    seed: u64,
    rng: Rng,
    options: SimOptions,
    now: Duration,
    queue: BinaryHeap<Reverse<(Duration, u64, SimEvent)>>,
    event_count: u64,
    nodes: Vec<SimNode>,
    /// Addresses that each node reports as announced, and since when.
    reports: BTreeMap<usize, BTreeMap<IpAddr, Duration>>,
    /// The node whose agent waits for the allocator to adopt the Service's addresses.
    awaiting_adoption: Option<usize>,
    service_generation: u64,
    /// Events about announcements: the Service's uid, the node, the message.
    announce_events: Vec<(String, usize, String)>,
    /// Announcing node of each address, according to the Service.
    announcers: BTreeMap<IpAddr, String>,
    /// The tier that the Service prefers.
    affinity: Option<&'static str>,
    /// The nodes with the Service's Pods.
    pods: BTreeSet<usize>,
    epoch: u64,
    is_verbose: bool,
    /// To which node each VIP's neighbours send.
    neighbor_cache: BTreeMap<IpAddr, usize>,
    /// Takeovers from owners that were alive and reachable.
    wrong_takeovers: u32,
    /// Since when no client could reach an owner of a VIP.
    unowned_since: BTreeMap<IpAddr, Duration>,
    longest_outage: Duration,
    /// Since when two nodes have announced a VIP.
    overlap_since: BTreeMap<IpAddr, Duration>,
    longest_overlap: Duration,
    /// Effects of agents that came too early or too late.
    misordered_effects: u32,
    /// Whether the first change of addresses in [`FAULT_WINDOW`] came after a snapshot of the kernel.
    snapshot_came_first: Option<bool>,
    /// When addresses were changed, and how many.
    address_changes: Vec<(Duration, usize)>,
}

impl Simulation {
    fn new(seed: u64, options: SimOptions) -> Self {
        let nodes = (0..options.nodes).map(SimNode::new).collect();
        let count = options.nodes;
        let mut sim = Self {
            seed,
            rng: Rng(seed),
            options,
            now: Duration::ZERO,
            queue: BinaryHeap::new(),
            event_count: 0,
            nodes,
            reports: BTreeMap::new(),
            awaiting_adoption: None,
            service_generation: 0,
            announce_events: Vec::new(),
            announcers: BTreeMap::new(),
            affinity: None,
            pods: BTreeSet::from([1.min(count - 1)]),
            neighbor_cache: BTreeMap::new(),
            epoch: 0,
            is_verbose: std::env::var_os("SIMULATION_SEED").is_some(),
            wrong_takeovers: 0,
            unowned_since: BTreeMap::new(),
            longest_outage: Duration::ZERO,
            overlap_since: BTreeMap::new(),
            longest_overlap: Duration::ZERO,
            misordered_effects: 0,
            snapshot_came_first: None,
            address_changes: Vec::new(),
        };

        for index in 0..count {
            sim.nodes[index].has_proxy_rules = sim.options.scenario != Scenario::NoProxy;
            sim.nodes[index].is_old_release = sim.options.scenario == Scenario::SelectorUpgrade;
            sim.nodes[index].cannot_forward =
                sim.options.scenario == Scenario::MovingPods && seed % 2 == 1 && index == 0;
            sim.start_agent(index);
        }

        sim
    }

    fn vips(&self) -> Vec<IpAddr> {
        vips(self.options.vips)
    }

    fn schedule(&mut self, wait: Duration, event: SimEvent) {
        self.event_count += 1;
        self.queue.push(Reverse((self.now + wait, self.event_count, event)));
    }

    fn trace(&self, message: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:9.3} {}", self.now.as_secs_f64(), message());
        }
    }

    fn are_connected(&self, first: usize, second: usize, family: Family) -> bool {
        let is_available = |index: usize| self.nodes[index].is_reachable_by(family);
        is_available(first) && is_available(second)
    }

    /// Sends a packet, which may be lost or delayed.
    fn send(&mut self, from: usize, to: usize, family: Family, event: SimEvent) {
        if !self.are_connected(from, to, family) || self.rng.with_percent_chance(self.options.loss_percent) {
            return;
        }

        let mut delay = self.rng.between(MS / 10, 2 * MS);
        if self.options.loss_percent > 0 && self.rng.with_percent_chance(2) {
            delay += self.rng.between(MS, 60 * MS);
        }
        self.schedule(delay, event);
    }

    fn run(&mut self) {
        self.schedule_faults();

        while let Some(Reverse((at, _, event))) = self.queue.pop() {
            if at > self.options.duration {
                break;
            }
            self.now = at;
            self.handle_event(event);
        }

        self.now = self.options.duration;
    }

    fn schedule_faults(&mut self) {
        let count = u64::try_from(self.options.nodes).unwrap();
        let (begin, end) = FAULT_WINDOW;
        match self.options.scenario {
            Scenario::BusyNodes => {
                for _ in 0..count * 10 {
                    let node = usize::try_from(self.rng.below(count)).unwrap();
                    let at = self.rng.between(begin, end);
                    let time = self.rng.between(MS, 400 * MS);
                    self.schedule(at, SimEvent::Pause(node, time));
                }
            }
            Scenario::RandomFailures => {
                for _ in 0..=self.rng.below(4) {
                    let node = usize::try_from(self.rng.below(count)).unwrap();
                    let at = self.rng.between(begin, end);
                    let time = self.rng.between(20 * MS, 3000 * MS);
                    let (begin, finish) = match self.rng.below(7) {
                        6 => (SimEvent::Stop(node), SimEvent::Restart(node)),
                        4 => (
                            SimEvent::LoseFamily(node, Family::V4),
                            SimEvent::RegainFamily(node, Family::V4),
                        ),
                        5 => (
                            SimEvent::LoseFamily(node, Family::V6),
                            SimEvent::RegainFamily(node, Family::V6),
                        ),
                        0 => (SimEvent::Disconnect(node), SimEvent::Reconnect(node)),
                        1 => (SimEvent::Kill(node), SimEvent::Restart(node)),
                        2 => (SimEvent::Crash(node), SimEvent::Restart(node)),
                        _ => (SimEvent::Pause(node, time), SimEvent::Resume(node)),
                    };
                    self.schedule(at, begin);
                    self.schedule(at + time, finish);
                }
            }
            Scenario::RecreatedService => {
                let at = self.rng.between(begin, end);
                self.schedule(at, SimEvent::RecreateService);
            }
            Scenario::GrowingService => {
                for i in 0..BURST_VIPS {
                    self.schedule(begin + 5 * MS * i.into(), SimEvent::AddVips);
                }
                self.schedule(end, SimEvent::AddVips);
            }
            Scenario::FirewalledNode => {
                let node = usize::try_from(self.rng.below(count)).unwrap();
                let at = self.rng.between(begin, end);
                self.schedule(at, SimEvent::BlockDetector(node));
            }
            Scenario::LateProxy => {
                let node = usize::try_from(self.rng.below(count)).unwrap();
                let at = self.rng.between(begin, end);
                let back = at + self.rng.between(SECOND, 5 * SECOND);
                self.schedule(at, SimEvent::Crash(node));
                self.schedule(back, SimEvent::Restart(node));
                let wait = self.rng.between(4 * SECOND, 10 * SECOND);
                self.schedule(back + wait, SimEvent::ProxyReady(node));
            }
            Scenario::NoProxy => {}
            Scenario::LateAllocator => {
                self.schedule(begin, SimEvent::Stop(0));
                self.schedule(begin + 2 * SECOND, SimEvent::Restart(0));
                self.schedule(begin + ALLOCATOR_DOWNTIME, SimEvent::AllocatorAdopts);
            }
            Scenario::ChangingLabels => {
                for _ in 0..8 {
                    let node = usize::try_from(self.rng.below(count)).unwrap();
                    let event = if self.rng.with_percent_chance(60) {
                        SimEvent::Relabel(node)
                    } else {
                        SimEvent::ChangeAffinity
                    };
                    let at = self.rng.between(begin, end);
                    self.schedule(at, event);
                }
            }
            Scenario::MovingPods => {
                for _ in 0..6 {
                    let at = self.rng.between(begin, end);
                    self.schedule(at, SimEvent::MovePods);
                }
            }
            Scenario::PreferredNodeCrashes => {
                for node in (0..self.options.nodes).step_by(TIERS.len()) {
                    let at = self.rng.between(begin, end);
                    self.schedule(at, SimEvent::Crash(node));
                    self.schedule(at + 4 * SECOND, SimEvent::Restart(node));
                }
            }
            Scenario::RollingUpgrade | Scenario::SelectorUpgrade | Scenario::SelectorRollback => {
                let mut at = begin;
                for node in 0..self.options.nodes {
                    self.schedule(at, SimEvent::Stop(node));
                    let time = self.rng.between(1000 * MS, 3000 * MS);
                    self.schedule(at + time, SimEvent::Restart(node));
                    // A DaemonSet goes on when the Pod is ready.
                    at += time + 4 * SECOND;
                }
            }
        }
    }

    fn handle_event(&mut self, event: SimEvent) {
        let is_detector_event = matches!(
            event,
            SimEvent::PollDetector(_)
                | SimEvent::ProbeArrives { .. }
                | SimEvent::AnswerArrives { .. }
                | SimEvent::AlertArrives { .. }
                | SimEvent::SendAnnouncement { .. }
        );
        if !is_detector_event && !matches!(event, SimEvent::Step(..) | SimEvent::DeadlineReached(_)) {
            self.trace(|| format!("{event:?}"));
        }

        match event {
            SimEvent::PollDetector(node) => {
                if self.nodes[node].poll_at == Some(self.now) {
                    self.nodes[node].poll_at = None;
                    self.poll_detector(node);
                }
            }
            SimEvent::ProbeArrives { by, at, family, kind } => self.receive_probe(by, at, family, kind),
            SimEvent::AnswerArrives { to, by, family, kind } => {
                if !self.can_receive(to, family, event) {
                    return;
                }
                let (now, mac) = (self.now, mac(by));
                let sim_node = &mut self.nodes[to];
                match kind {
                    AnswerKind::Kernel(ip) => sim_node.detector.handle_kernel_answer(now, ETH_LINK, ip, mac),
                    AnswerKind::Agent { session, sequence } if session == sim_node.generation => {
                        sim_node.detector.handle_agent_answer(now, sequence);
                    }
                    // An answer for the previous process.
                    AnswerKind::Agent { .. } => {}
                }
                self.poll_detector(to);
            }
            SimEvent::AlertArrives { to, node, silence } => {
                // By IPv4, like gossip.
                if !self.can_receive(to, Family::V4, event) {
                    return;
                }
                let name = node_id(&self.nodes[node].name);
                self.nodes[to].detector.handle_alert(self.now, &name, silence);
                self.poll_detector(to);
            }
            SimEvent::MembershipUpdate { at, about, epoch } => self.update_membership(at, about, epoch),
            SimEvent::MetaUpdate { at, about } => {
                let meta = self.nodes[about].meta.clone();
                if self.can_gossip(at, about)
                    && let Some(current) = self.nodes[at].live_members.get_mut(&about)
                    && *current != meta
                {
                    *current = meta;
                    self.schedule(Duration::ZERO, SimEvent::Step(at, true));
                }
            }
            SimEvent::Step(node, is_full_sync) => self.run_step(node, is_full_sync, event),
            SimEvent::DeadlineReached(node) => {
                if self.nodes[node]
                    .process
                    .as_ref()
                    .is_some_and(|entry| entry.deadline == Some(self.now))
                {
                    self.run_step(node, false, event);
                }
            }
            SimEvent::SendAnnouncement {
                by,
                vip,
                verify_ownership,
            } => self.send_announcement(by, vip, verify_ownership),
            SimEvent::AnnouncementArrives { by, vip } => _ = self.neighbor_cache.insert(vip, by),
            SimEvent::ContinueShutdown(node) => self.continue_shutdown(node),
            SimEvent::ReportArrives(node) => self.apply_report(node),
            SimEvent::SyncService(node) => self.sync_service(node),
            SimEvent::RecreateService => {
                self.service_generation += 1;
                for node in 0..self.nodes.len() {
                    let wait = self.rng.between(MS, SECOND);
                    self.schedule(wait, SimEvent::SyncService(node));
                }
            }
            SimEvent::AddVips => {
                self.options.vips += 1;
                for node in 0..self.nodes.len() {
                    self.sync_service(node);
                }
            }
            SimEvent::Relabel(_)
            | SimEvent::SyncNode { .. }
            | SimEvent::ChangeAffinity
            | SimEvent::MovePods
            | SimEvent::SyncPods(_) => {
                self.change_objects(event);
            }
            fault => self.apply_fault(fault),
        }

        if !is_detector_event {
            self.track_outages();
        }
    }

    fn receive_probe(&mut self, by: usize, at: usize, family: Family, kind: ProbeKind) {
        let target = &self.nodes[at];
        if !target.is_reachable_by(family) {
            return;
        }

        match kind {
            ProbeKind::Kernel(ip) => {
                let is_firewalled = target.is_firewalled && ip.is_ipv4();
                if !is_firewalled && (target.node_addresses().any(|own| own.addr() == ip) || target.holds(ip)) {
                    self.send_answer(at, by, family, AnswerKind::Kernel(ip));
                }
            }
            ProbeKind::Agent(probe, has_taken_over) => {
                let event = SimEvent::ProbeArrives { by, at, family, kind };
                if target.is_firewalled || !self.can_receive(at, family, event) {
                    return;
                }
                if has_taken_over {
                    // Another node has announced its VIPs meanwhile.
                    self.deliver_input(at, AgentInput::TakenOver);
                }
                self.nodes[at].detector.asked(self.now, probe);
                self.poll_detector(at);
            }
        }
    }

    fn send_answer(&mut self, by: usize, to: usize, family: Family, kind: AnswerKind) {
        let answered = SimEvent::AnswerArrives { to, by, family, kind };
        self.send(by, to, family, answered);
    }

    /// Whether a node receives a packet now. While its agent is paused, the packet waits in the socket.
    fn can_receive(&mut self, node: usize, family: Family, event: SimEvent) -> bool {
        let sim_node = &self.nodes[node];
        if sim_node.process.is_none() || !sim_node.is_reachable_by(family) {
            return false;
        }

        let wait = sim_node.paused_until.saturating_sub(self.now);
        if !wait.is_zero() {
            self.schedule(wait, event);
        }
        wait.is_zero()
    }

    fn apply_fault(&mut self, event: SimEvent) {
        match event {
            SimEvent::Disconnect(node) => {
                self.nodes[node].is_disconnected = true;
                self.spread_membership(node);
            }
            SimEvent::Reconnect(node) => {
                self.nodes[node].is_disconnected = false;
                self.spread_membership(node);
                self.schedule(100 * MS, SimEvent::ReportArrives(node));
                self.schedule(100 * MS, SimEvent::SyncService(node));
                // The node reports all unreachable peers as dead, and the others accept that for a while.
                for about in 0..self.nodes.len() {
                    for at in 0..self.nodes.len() {
                        if at != about
                            && at != node
                            && about != node
                            && !self.nodes[node].live_members.contains_key(&about)
                        {
                            self.nodes[at].live_members.remove(&about);
                            let wait = self.rng.between(50 * MS, 400 * MS);
                            let epoch = self.epoch;
                            self.schedule(wait, SimEvent::MembershipUpdate { at, about, epoch });
                            self.schedule(MS, SimEvent::Step(at, true));
                        }
                    }
                }
            }
            // The VIPs go too, as with `ip address flush`.
            SimEvent::LoseFamily(node, family) => {
                let sim_node = &mut self.nodes[node];
                sim_node.lost_families.insert(family);
                sim_node.vips.retain(|(_, vip), _| Family::of(*vip) != family);
                if family == Family::V4 {
                    self.spread_membership(node);
                }
                self.schedule(MS, SimEvent::Step(node, true));
            }
            SimEvent::RegainFamily(node, family) => {
                let now = self.now;
                self.nodes[node].lost_families.remove(&family);
                self.nodes[node].regained_at.insert(family, now);
                if family == Family::V4 {
                    self.spread_membership(node);
                    self.schedule(100 * MS, SimEvent::ReportArrives(node));
                    self.schedule(100 * MS, SimEvent::SyncService(node));
                }
                self.schedule(MS, SimEvent::Step(node, true));
            }
            SimEvent::Kill(node) => {
                self.nodes[node].process = None;
                self.spread_membership(node);
            }
            SimEvent::Stop(node) => {
                let (now, has_peers) = (self.now, self.nodes[node].live_members.len() > 1);
                let wait = self.nodes[node].paused_until.saturating_sub(now);
                if !wait.is_zero() {
                    return self.schedule(wait, event);
                }
                if let Some(process) = self.nodes[node].process.as_mut().filter(|entry| !entry.is_leaving) {
                    process.is_leaving = true;
                    self.with_host(node, async |agent, host| agent.shut_down(host, has_peers).await);
                    self.continue_shutdown(node);
                }
            }
            SimEvent::ProxyReady(node) => self.nodes[node].has_proxy_rules = true,
            SimEvent::AllocatorAdopts => {
                if let Some(node) = self.awaiting_adoption.take() {
                    self.schedule(MS, SimEvent::SyncService(node));
                }
            }
            SimEvent::Crash(node) => {
                let is_late = self.options.scenario == Scenario::LateProxy;
                let sim_node = &mut self.nodes[node];
                sim_node.has_proxy_rules &= !is_late;
                sim_node.is_up = false;
                sim_node.process = None;
                sim_node.vips.clear();
                sim_node.has_dummy = false;
                self.spread_membership(node);
            }
            SimEvent::Restart(node) => match &self.nodes[node].process {
                Some(process) if process.is_leaving => self.schedule(100 * MS, event),
                Some(_) => {}
                None => {
                    let scenario = self.options.scenario;
                    self.nodes[node].is_old_release = scenario == Scenario::SelectorRollback;
                    self.start_agent(node);
                }
            },
            SimEvent::Pause(node, time) => {
                let until = self.now + time;
                let sim_node = &mut self.nodes[node];
                sim_node.paused_until = sim_node.paused_until.max(until);
                // Its part of the gossip is paused too.
                self.spread_membership(node);
                self.schedule(time, SimEvent::Resume(node));
            }
            SimEvent::Resume(node) => self.spread_membership(node),
            SimEvent::BlockDetector(node) => self.nodes[node].is_firewalled = true,
            _ => {}
        }
    }

    /// Changes a Node, the Service or its Pods, and delivers the watch events.
    fn change_objects(&mut self, event: SimEvent) {
        match event {
            SimEvent::Relabel(node) => self.relabel(node),
            SimEvent::SyncNode { at, about } => self.sync_node(at, about),
            SimEvent::MovePods => {
                let count = u64::try_from(self.nodes.len()).unwrap();
                let nodes = (0..2).map(|_| usize::try_from(self.rng.below(count)).unwrap());
                self.pods = nodes.collect();
                for node in 0..self.nodes.len() {
                    let wait = self.rng.between(MS, 500 * MS);
                    self.schedule(wait, SimEvent::SyncPods(node));
                }
            }
            SimEvent::SyncPods(node) => {
                let slice = WatchEvent::Slice(Watched::Apply(from_json(&self.endpoint_slice())));
                self.deliver_watch_event(node, slice);
            }
            SimEvent::ChangeAffinity => {
                self.affinity = Some(self.random_tier());
                for node in 0..self.nodes.len() {
                    let wait = self.rng.between(MS, 500 * MS);
                    self.schedule(wait, SimEvent::SyncService(node));
                }
            }
            _ => {}
        }
    }

    fn random_tier(&mut self) -> &'static str {
        TIERS[usize::try_from(self.rng.below(3)).unwrap()]
    }

    /// Each agent receives the new label within half a second. The first node is always selected.
    fn relabel(&mut self, node: usize) {
        let tier = self.random_tier();
        if node == 0 && tier == "excluded" {
            return;
        }
        self.nodes[node].tier = tier;
        for at in 0..self.nodes.len() {
            let wait = self.rng.between(MS, 500 * MS);
            self.schedule(wait, SimEvent::SyncNode { at, about: node });
        }
    }

    fn sync_node(&mut self, at: usize, about: usize) {
        let node = WatchEvent::Node(Watched::Apply(from_json(&self.nodes[about].to_json())));
        self.deliver_watch_event(at, node);
    }

    fn deliver_watch_event(&mut self, node: usize, event: WatchEvent) {
        self.deliver_input(node, AgentInput::Watch(event));
    }

    fn deliver_input(&mut self, node: usize, deliver_input: AgentInput) {
        let now = self.now;
        if let Some(process) = &mut self.nodes[node].process {
            process.handle_input(now, deliver_input);
            self.schedule(Duration::ZERO, SimEvent::Step(node, false));
        }
    }

    fn can_gossip(&self, first: usize, second: usize) -> bool {
        let runs = |node: usize| self.nodes[node].process.is_some() && !self.is_paused(node);
        first == second || (self.are_connected(first, second, Family::V4) && runs(first) && runs(second))
    }

    fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].paused_until > self.now
    }

    /// After a node's state has changed, it and all others learn of each other, with a delay.
    fn spread_membership(&mut self, node: usize) {
        self.spread_membership_within(node, 1500 * MS);
    }

    /// Reachable nodes learn of each other within `time`. A starting agent joins its peers itself, so that is short.
    fn spread_membership_within(&mut self, node: usize, time: Duration) {
        self.epoch += 1;
        let epoch = self.epoch;

        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let is_reachable = self.can_gossip(node, other);
            for (at, about) in [(other, node), (node, other)] {
                let wait = if is_reachable {
                    self.rng.between(20 * MS, time)
                } else {
                    self.rng.between(500 * MS, 950 * MS)
                };
                self.schedule(wait, SimEvent::MembershipUpdate { at, about, epoch });
            }
        }
    }

    fn update_membership(&mut self, at: usize, about: usize, epoch: u64) {
        if self.nodes[at].process.is_none() {
            return;
        }

        if self.is_paused(at) {
            // A paused node detects failures only when it runs again.
            let wait = self.nodes[at].paused_until.saturating_sub(self.now);
            let wait = wait + self.rng.between(500 * MS, 950 * MS);
            self.schedule(wait, SimEvent::MembershipUpdate { at, about, epoch });
            return;
        }

        let is_alive = self.can_gossip(at, about);
        let meta = self.nodes[about].meta.clone();
        let live_members = &mut self.nodes[at].live_members;
        let is_changed = if is_alive {
            live_members.insert(about, meta.clone()) != Some(meta)
        } else {
            live_members.remove(&about).is_some()
        };

        if is_changed {
            self.schedule(Duration::ZERO, SimEvent::Step(at, true));
        }
    }

    fn poll_detector(&mut self, node: usize) {
        let now = self.now;
        if self.nodes[node].process.is_none() {
            return;
        }

        let wait = self.nodes[node].paused_until.saturating_sub(now);
        if !wait.is_zero() {
            // After the packets that wait in the socket.
            self.schedule_poll(node, now + wait + MS / 100);
            return;
        }

        let before = self.nodes[node].detector.revision();
        let messages = self.nodes[node].detector.poll(now);
        for message in messages {
            let (at, ip, kind) = match message {
                OutgoingMessage::Answer { to, session, sequence } => {
                    let mut nodes = self.nodes.iter();
                    let prober = nodes.position(|other| other.addresses.contains(&to.ip()));
                    self.send_answer(
                        node,
                        prober.unwrap(),
                        Family::of(to.ip()),
                        AnswerKind::Agent { session, sequence },
                    );
                    continue;
                }
                OutgoingMessage::Alert {
                    node: missing, silence, ..
                } => {
                    let missing = self.nodes.iter().position(|other| other.name == missing).unwrap();
                    for to in (0..self.nodes.len()).filter(|to| *to != node) {
                        let alert = SimEvent::AlertArrives {
                            to,
                            node: missing,
                            silence,
                        };
                        self.send(node, to, Family::V4, alert);
                    }
                    continue;
                }
                OutgoingMessage::Probe {
                    address,
                    sequence,
                    answer_interval,
                    has_taken_over,
                    ..
                } => {
                    let mut nodes = self.nodes.iter();
                    let at = nodes.position(|other| other.addresses.contains(&address));
                    let sim_node = &self.nodes[node];
                    let probe = detector::IncomingProbe {
                        source: (sim_node.addresses[usize::from(address.is_ipv6())], DETECTOR_PORT).into(),
                        session: sim_node.generation,
                        sequence,
                        answer_interval,
                    };
                    (at.unwrap(), address, ProbeKind::Agent(probe, has_taken_over))
                }
                OutgoingMessage::KernelProbe { neighbor_probe, .. } => {
                    let at = (0..self.nodes.len()).find(|index| mac(*index) == neighbor_probe.mac);
                    (at.unwrap(), neighbor_probe.ip, ProbeKind::Kernel(neighbor_probe.ip))
                }
            };

            let family = Family::of(ip);
            let event = SimEvent::ProbeArrives {
                by: node,
                at,
                family,
                kind,
            };
            self.send(node, at, family, event);
        }

        if self.nodes[node].detector.revision() != before {
            self.trace(|| format!("node{node} hears {:?}", self.nodes[node].detector.peer_states()));
            self.schedule(Duration::ZERO, SimEvent::Step(node, true));
        }

        if let Some(at) = self.nodes[node].detector.next_deadline() {
            let sim_node = &mut self.nodes[node];
            sim_node.busy_loops = if at <= now { sim_node.busy_loops + 1 } else { 0 };
            assert!(sim_node.busy_loops < 3, "seed {}: what was due is done", self.seed);
            self.schedule_poll(node, at.max(now));
        }
    }

    fn schedule_poll(&mut self, node: usize, at: Duration) {
        self.nodes[node].poll_at = Some(at);
        self.schedule(at.saturating_sub(self.now), SimEvent::PollDetector(node));
    }

    // ---- the agent ------------------------------------------------------------------------------

    /// Starts a node's agent, and its kernel if that is down. The agent joins the gossip before its first step.
    fn start_agent(&mut self, node: usize) {
        let sim_node = &mut self.nodes[node];
        sim_node.is_up = true;
        sim_node.generation += 1;
        sim_node.detector = FailureDetector::default();
        sim_node.meta = NodeMeta::default();
        sim_node.poll_at = None;

        let settings = AgentSettings {
            node: sim_node.name.clone(),
            host: sim_node.addresses[0],
            api_server: None,
            namespace: "purelb".into(),
            route_withdrawal_delay: Duration::ZERO,
            routing_daemon: None,
            bypass_dead_nodes: true,
            forward_connections: true,
            reset_after: None,
            proxy_port: None,
        };

        sim_node.process = Some(AgentProcess {
            agent: Some(Agent::new(settings, AgentMetrics::default(), sim_node.generation)),
            started: self.now,
            deadline: None,
            is_leaving: false,
            busy_loops: 0,
            last_step_at: Duration::ZERO,
            shutdown_steps: VecDeque::new(),
            is_ready: false,
            announced: AnnouncedVips::new(),
            reported: BTreeSet::new(),
        });
        if self.options.scenario == Scenario::LateAllocator && self.now > Duration::ZERO {
            self.awaiting_adoption = Some(node);
        }

        let others = (0..self.nodes.len()).filter(|other| self.can_gossip(node, *other));
        let live_members = others.map(|other| (other, self.nodes[other].meta.clone())).collect();
        self.nodes[node].live_members = live_members;
        self.spread_membership_within(node, 300 * MS);

        let objects = [WatchEvent::Node(Watched::Init)]
            .into_iter()
            .chain(
                (0..self.nodes.len())
                    .map(|index| WatchEvent::Node(Watched::InitApply(from_json(&self.nodes[index].to_json())))),
            )
            .chain([
                WatchEvent::Node(Watched::InitDone),
                WatchEvent::Slice(Watched::Init),
                WatchEvent::Slice(Watched::InitApply(from_json(&self.endpoint_slice()))),
                WatchEvent::Slice(Watched::InitDone),
            ])
            .chain([
                WatchEvent::Group(Watched::Init),
                WatchEvent::Group(Watched::InitApply(from_json(&self.group_for(node)))),
                WatchEvent::Group(Watched::InitDone),
            ])
            .chain([
                WatchEvent::Agent(Watched::Init),
                WatchEvent::Agent(Watched::InitApply(from_json(&node_agent_config()))),
                WatchEvent::Agent(Watched::InitDone),
            ])
            .chain([
                WatchEvent::Service(Watched::Init),
                WatchEvent::Service(Watched::InitApply(from_json(&self.service_for(node)))),
                WatchEvent::Service(Watched::InitDone),
            ])
            .collect::<Vec<_>>();

        let rules = JobResult::ProxyRules(Some(self.nodes[node].has_proxy_rules));
        let process = self.nodes[node].process.as_mut().unwrap();
        process.handle_input(self.now, AgentInput::JobDone(rules));
        for event in objects {
            process.handle_input(self.now, AgentInput::Watch(event));
        }

        self.schedule(20 * MS, SimEvent::Step(node, true));
    }

    fn run_step(&mut self, node: usize, is_full_sync: bool, event: SimEvent) {
        let now = self.now;
        let sim_node = &self.nodes[node];
        if sim_node.process.as_ref().is_none_or(|entry| entry.is_leaving) {
            return;
        }

        let wait = sim_node.paused_until.saturating_sub(now);
        if !wait.is_zero() {
            let retry = SimEvent::Step(node, is_full_sync || matches!(event, SimEvent::Step(_, true)));
            return self.schedule(wait, retry);
        }

        self.with_host(node, async |agent, host| agent.step(host, is_full_sync).await.unwrap());
        self.schedule_next_step(node);
        self.poll_detector(node);
    }

    fn peer_view(&self, node: usize, started: Duration) -> PeerView {
        let sim_node = &self.nodes[node];
        let last_seen = sim_node.detector.last_seen();
        PeerView {
            live_members: sim_node
                .live_members
                .iter()
                .map(|(index, meta)| {
                    let reaches_pods = meta.reaches_pods && !sim_node.is_old_release;
                    self.member(
                        *index,
                        &NodeMeta {
                            reaches_pods,
                            ..meta.clone()
                        },
                    )
                })
                .collect(),
            peer_states: sim_node.detector.peer_states(),
            last_seen: last_seen
                .map(|(target, at)| (target, at.saturating_sub(started)))
                .collect(),
            ..PeerView::default()
        }
    }

    /// Runs a node's agent. Its host answers at once, and its jobs end afterwards.
    fn with_host(&mut self, node: usize, run: impl AsyncFnOnce(&mut Agent, &mut SimHost<'_>)) {
        let process = self.nodes[node].process.as_mut().unwrap();
        let (mut agent, started) = (process.agent.take().unwrap(), process.started);
        let mut host = SimHost {
            sim: self,
            node,
            started,
            phase: 0,
            has_snapshot: false,
            results: Vec::new(),
        };
        run(&mut agent, &mut host).now_or_never().unwrap();

        let results = host.results;
        self.nodes[node].process.as_mut().unwrap().agent = Some(agent);
        for result in results {
            self.deliver_input(node, AgentInput::JobDone(result));
        }
    }

    /// Executes the steps of a stopping agent, up to its next pause.
    fn continue_shutdown(&mut self, node: usize) {
        while let Some(process) = self.nodes[node].process.as_mut().filter(|entry| entry.is_leaving) {
            match process.shutdown_steps.pop_front() {
                Some(ShutdownStep::Execute(Effect::Sleep(pause))) => {
                    return self.schedule(pause, SimEvent::ContinueShutdown(node));
                }
                Some(ShutdownStep::Execute(effect)) => _ = self.execute_effect(node, effect),
                Some(ShutdownStep::Apply(change)) => _ = self.apply_change(node, change),
                None => {
                    assert!(
                        process.reported.is_empty(),
                        "seed {}: the last status is written",
                        self.seed
                    );
                    self.nodes[node].process = None;
                    self.spread_leave(node);
                }
            }
        }
    }

    fn schedule_next_step(&mut self, node: usize) {
        let (now, process) = (self.now, self.nodes[node].process.as_mut().unwrap());
        let deadline = process
            .agent
            .as_ref()
            .unwrap()
            .next_deadline()
            .map(|at| process.started + at);
        // A step may leave work for the next one.
        let before = if process.last_step_at == now {
            process.busy_loops
        } else {
            0
        };
        process.busy_loops = deadline.filter(|deadline| *deadline <= now).map_or(0, |_| before + 1);
        process.last_step_at = now;
        assert!(process.busy_loops < 3, "seed {}: what was due is done", self.seed);

        let deadline = deadline.map(|deadline| deadline.max(now));
        if process.deadline != deadline {
            process.deadline = deadline;
            if let Some(deadline) = deadline {
                self.schedule(deadline.saturating_sub(now), SimEvent::DeadlineReached(node));
            }
        }
    }

    fn execute_effect(&mut self, node: usize, effect: Effect) -> Option<JobResult> {
        match effect {
            Effect::RemoveDummy(_) => self.nodes[node].has_dummy = false,
            Effect::UpdateAnnouncedVips(delta) => {
                let announced = &mut self.nodes[node].process.as_mut().unwrap().announced;
                delta.apply(announced);
            }
            Effect::Announce {
                target,
                repetition,
                verify_ownership,
            } => {
                let mut wait = Duration::ZERO;
                for delay in repetition.delays() {
                    wait += delay;
                    let (by, vip) = (node, target.ip);
                    self.schedule(
                        wait,
                        SimEvent::SendAnnouncement {
                            by,
                            vip,
                            verify_ownership,
                        },
                    );
                }
            }
            Effect::Reannounce(targets) => {
                for target in targets {
                    self.send_announcement(node, target.ip, true);
                }
            }
            Effect::SetReady(ready) => self.nodes[node].process.as_mut().unwrap().is_ready = ready.is_ok(),
            Effect::EmitEvent(about, notice) if notice.reason == Reason::AnnouncingLocal => {
                self.announce_events
                    .push((about.uid.unwrap_or_default(), node, notice.message));
            }
            Effect::UpdateMeta(mut meta) => {
                meta.reads_selectors &= !self.nodes[node].is_old_release;
                meta.reaches_pods &= !self.nodes[node].is_old_release;
                self.trace(|| format!("node{node} says {meta:?}"));
                self.nodes[node].meta = meta.clone();
                self.nodes[node].live_members.insert(node, meta);
                self.schedule(Duration::ZERO, SimEvent::Step(node, true));
                for at in (0..self.nodes.len()).filter(|at| *at != node) {
                    let wait = self.rng.between(MS, 200 * MS);
                    self.schedule(wait, SimEvent::MetaUpdate { at, about: node });
                }
            }
            Effect::SetProbeTargets(assignment) => self.nodes[node].detector.set_targets(self.now, &assignment),
            Effect::ResetPeerState(target) => self.nodes[node].detector.reset_target(self.now, &target),
            Effect::StartJob(job) => return Some(self.run_job(node, job)),
            _ => {}
        }
        None
    }

    fn run_job(&mut self, node: usize, job: Job) -> JobResult {
        match job {
            Job::WriteLbNode(_, status) => {
                let local = status.announcing.iter().filter(|entry| entry.interface == "eth0");
                let addresses = local.flat_map(|entry| &entry.addresses);
                let reported = addresses.map(|entry| entry.ip.parse().unwrap()).collect();
                self.nodes[node].process.as_mut().unwrap().reported = reported;
                let wait = self.rng.between(10 * MS, 150 * MS);
                self.schedule(wait, SimEvent::ReportArrives(node));
                JobResult::LbNode(Ok(()))
            }
            Job::ProbeSuspect(name, suspect) => {
                let other = self.nodes.iter().position(|other| other.name == name).unwrap();
                JobResult::Suspect(name, suspect, self.are_connected(node, other, Family::V4))
            }
            Job::UpdateBypass(_) => JobResult::Bypass(Ok(())),
            Job::CheckForwarding(probes) => JobResult::Forwarding(ForwardingCheck {
                counters: [Family::V4, Family::V6]
                    .map(|family| (family, CounterValues::default()))
                    .into(),
                probes: probes.into_iter().map(|probe| (probe, Ok(()))).collect(),
            }),
            Job::ProbeApiServer => JobResult::ApiServer(self.nodes[node].is_reachable_by(Family::V4)),
            Job::ReadProxyRules => JobResult::ProxyRules(Some(self.nodes[node].has_proxy_rules)),
            Job::CheckPortFilter(_) | Job::ProbeProxy(_) | Job::ReadRoutes(..) => panic!("{job:?} is not configured"),
        }
    }

    fn send_announcement(&mut self, by: usize, vip: IpAddr, verify_ownership: bool) {
        let sim_node = &self.nodes[by];
        let Some(process) = &sim_node.process else { return };
        if !sim_node.is_reachable_by(Family::of(vip))
            || self.is_paused(by)
            || (verify_ownership && !process.announced.contains_key(&vip))
        {
            return;
        }
        let wait = self.rng.between(MS / 10, 2 * MS);
        self.schedule(wait, SimEvent::AnnouncementArrives { by, vip });
    }

    fn apply_change(&mut self, node: usize, change: AddressChange) -> AppliedChange {
        self.trace(|| format!("node{node}: {change:?}"));
        let sim_node = &mut self.nodes[node];
        let result = match change {
            AddressChange::Add(vip) => {
                let is_new = sim_node.vips.insert(change.key(), to_kernel_address(&vip)).is_none();
                Some(if is_new { AddOutcome::New } else { AddOutcome::Present })
            }
            AddressChange::Refresh(vip) | AddressChange::Replace { new: vip, .. } => {
                sim_node.vips.insert(change.key(), to_kernel_address(&vip));
                None
            }
            AddressChange::Remove { .. } => {
                sim_node.vips.remove(&change.key());
                None
            }
        };

        if result == Some(AddOutcome::New) {
            self.check_takeover(node, change.key().1);
        }
        AppliedChange {
            change,
            result: Ok(result),
        }
    }

    fn spread_leave(&mut self, node: usize) {
        self.epoch += 1;
        let epoch = self.epoch;
        for at in (0..self.nodes.len()).filter(|at| *at != node) {
            let wait = self.rng.between(MS, 200 * MS);
            let about = node;
            self.schedule(wait, SimEvent::MembershipUpdate { at, about, epoch });
        }
    }

    // ---- the API --------------------------------------------------------------------------------

    /// The allocator reads an agent's report, and records the owners in the Service. Of several, the latest one wins.
    fn apply_report(&mut self, node: usize) {
        let now = self.now;
        let sim_node = &self.nodes[node];
        let is_reached = sim_node.is_reachable_by(Family::V4);
        let Some(process) = sim_node.process.as_ref().filter(|_| is_reached) else {
            return;
        };

        let report = self.reports.entry(node).or_default();
        report.retain(|vip, _| process.reported.contains(vip));
        for vip in &process.reported {
            report.entry(*vip).or_insert(now);
        }

        let before = self.announcers.clone();
        for vip in self.vips() {
            let reporters = self
                .reports
                .iter()
                .filter_map(|(node, report)| Some((report.get(&vip)?, *node)));
            if let Some((_, last)) = reporters.max() {
                self.announcers.insert(vip, self.nodes[last].name.clone());
            }
        }

        if self.announcers != before {
            for other in 0..self.nodes.len() {
                self.schedule(30 * MS, SimEvent::SyncService(other));
            }
        }
    }

    /// Delivers the current Service to an agent.
    fn sync_service(&mut self, node: usize) {
        let service = self.service_for(node);
        let (now, sim_node) = (self.now, &mut self.nodes[node]);
        let is_reached = sim_node.is_reachable_by(Family::V4);
        if let Some(process) = sim_node.process.as_mut().filter(|_| is_reached) {
            let event = AgentInput::Watch(WatchEvent::Service(Watched::Apply(from_json(&service))));
            process.handle_input(now, event);
            self.schedule(Duration::ZERO, SimEvent::Step(node, false));
        }
    }

    fn service_uid(&self) -> String {
        format!("web{}", self.service_generation)
    }

    /// An agent that waits for adoption gets the Service as an earlier release has written it.
    fn service_for(&self, node: usize) -> serde_json::Value {
        let mut service = self.service();
        if self.awaiting_adoption == Some(node) {
            service["metadata"]["annotations"] = json!({"purelb.io/allocated-by": "PureLB"});
            service["status"]["conditions"] = json!([]);
        }
        service
    }

    /// The ServiceGroup as a node reads it.
    fn group_for(&self, node: usize) -> serde_json::Value {
        let mut group = service_group();
        if self.options.scenario.has_selectors() && !self.nodes[node].is_old_release {
            let excluded = json!({"key": "place", "operator": "NotIn", "values": ["excluded"]});
            let first = json!({"matchLabels": {"place": "first"}});
            group["spec"]["nodeSelector"] = json!({"matchExpressions": [excluded]});
            group["spec"]["preferredNodes"] = json!([{"weight": 10, "preference": first}]);
        }
        group
    }

    fn endpoint_slice(&self) -> serde_json::Value {
        let endpoints = self.pods.iter().map(|node| {
            let address = format!("10.244.{node}.1");
            json!({"addresses": [address], "nodeName": self.nodes[*node].name, "conditions": {"ready": true}})
        });
        json!({
            "metadata": {
                "namespace": "default", "name": "web", "resourceVersion": (self.event_count + 1).to_string(),
                "labels": {"kubernetes.io/service-name": "web"},
            },
            "addressType": "IPv4",
            "ports": [{"port": 80, "protocol": "TCP"}],
            "endpoints": endpoints.collect::<Vec<_>>(),
        })
    }

    /// Ranks these nodes for a VIP, assuming that all agents are of one release.
    fn ranking<'a>(&self, names: impl IntoIterator<Item = &'a str>, vip: IpAddr) -> Vec<&'a str> {
        let mut order = decisions::placement::election::rank_nodes(names, vip);

        let is_selecting = self.options.scenario.has_selectors() && self.nodes.iter().all(|node| !node.is_old_release);
        if is_selecting {
            let tier_of = |name: &str| self.nodes.iter().find(|node| node.name == name).unwrap().tier;
            order.retain(|name| tier_of(name) != "excluded");
            order.sort_by_key(|name| (self.affinity != Some(tier_of(name)), tier_of(name) != "first"));
        }

        let follows_pods = self.nodes.iter().any(|node| node.is_old_release || node.cannot_forward);
        let has_pods = |name: &&str| self.pods.iter().any(|node| self.nodes[*node].name == *name);
        if self.options.scenario.is_traffic_local() && follows_pods && order.iter().any(has_pods) {
            order.retain(has_pods);
        }
        order
    }

    fn service(&self) -> serde_json::Value {
        let ips = self.vips();
        let is_local = self.options.scenario.is_traffic_local();
        let policy = if is_local { "Local" } else { "Cluster" };
        let mut service: Service = from_json(&json!({
            "metadata": {"namespace": "default", "name": "web", "uid": self.service_uid(), "resourceVersion": (self.event_count + 1).to_string()},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80, "protocol": "TCP"}], "externalTrafficPolicy": policy},
            "status": {"loadBalancer": {"ingress": ips.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>()}},
        }));

        let granted = Granted {
            announce: Announce::Local,
            addresses: ips.iter().map(|ip| (*ip, Some("default".into()))).collect(),
        };
        let voices = self.announcers.iter().map(|(ip, node)| {
            let (node, interface) = (node.clone(), "eth0".into());
            (*ip, Voice::Local { node, interface })
        });
        let announced = Announced(voices.collect());
        let now = Timestamp::UNIX_EPOCH;
        let conditions = vec![granted.condition(&service, now), announced.condition(&service, now)];
        service.status.as_mut().unwrap().conditions = Some(conditions);

        let affinity = self.affinity.map(|tier| format!("place={tier}"));
        let affinity = affinity.map(|affinity| ("purelb.io/node-affinity".to_owned(), affinity));
        service.metadata.annotations = Some(affinity.into_iter().collect());
        serde_json::to_value(service).unwrap()
    }

    // ---- checks ---------------------------------------------------------------------------------

    /// A live, connected owner must not lose a VIP to a node of lower rank.
    fn check_takeover(&mut self, taker: usize, vip: IpAddr) {
        self.trace(|| format!("node{taker} takes {vip}"));
        let is_rightful_owner = |owner: usize| {
            let (taker, owner) = (&self.nodes[taker], &self.nodes[owner]);
            let is_held = owner
                .process
                .as_ref()
                .is_some_and(|entry| entry.announced.contains_key(&vip));
            let is_available = owner.holds(vip) && !owner.is_disconnected && !taker.is_disconnected && is_held;
            let order = decisions::placement::election::rank_nodes([taker.name.as_str(), owner.name.as_str()], vip);
            is_available && order[0] == owner.name
        };

        let mut others = (0..self.nodes.len()).filter(|other| *other != taker);
        // While all nodes start at once, some take VIPs that they release again.
        if self.now < FAULT_WINDOW.0 {
            return;
        }
        if let Some(owner) = others.find(|other| is_rightful_owner(*other)) {
            self.wrong_takeovers += 1;
            self.trace(|| format!("node{taker} takes {vip} from node{owner}, which is there"));
        }
    }

    fn member(&self, index: usize, meta: &NodeMeta) -> (String, Member) {
        let node = &self.nodes[index];
        let member = Member {
            name: node.name.clone(),
            addr: (node.addresses[0], 7934).into(),
            meta: meta.clone(),
        };
        (node.name.clone(), member)
    }

    /// Measures how long neighbours send to no reachable owner, and how long two nodes announce a VIP.
    fn track_outages(&mut self) {
        if self.now < FAULT_WINDOW.0 {
            return;
        }
        let is_without_proxy = self.options.scenario == Scenario::NoProxy;
        for vip in self.vips() {
            let family = Family::of(vip);
            let is_served = self.neighbor_cache.get(&vip).is_some_and(|node| {
                let node = &self.nodes[*node];
                node.is_reachable_by(family) && node.holds(vip) && (node.has_proxy_rules || is_without_proxy)
            });

            // A paused agent takes nothing over. Nor does one that has just started, or whose subnet has just come
            // back: another node may have the VIPs, and it waits for gossip.
            let can_take = |node: usize| {
                let entry = &self.nodes[node];
                let is_participating = |process: &AgentProcess| {
                    let is_introduced = entry.meta.generation > 0 && !entry.meta.is_starting;
                    !process.is_leaving && (is_introduced || process.started + MAX_SETTLE_TIME <= self.now)
                };
                let is_available = entry.process.as_ref().is_some_and(is_participating);
                let is_steady = entry
                    .regained_at
                    .get(&family)
                    .is_none_or(|at| *at + MAX_SETTLE_TIME <= self.now);
                let has_record = self.awaiting_adoption != Some(node);
                is_available && is_steady && has_record && entry.is_reachable_by(family) && !self.is_paused(node)
            };
            let is_possible = (0..self.nodes.len()).any(can_take);

            let announces = |node: &&SimNode| {
                let process = node.process.as_ref();
                node.holds(vip) && process.is_some_and(|entry| entry.announced.contains_key(&vip))
            };
            if self.nodes.iter().filter(announces).count() > 1 {
                let since = *self.overlap_since.entry(vip).or_insert(self.now);
                self.longest_overlap = self.longest_overlap.max(self.now.saturating_sub(since));
            } else {
                self.overlap_since.remove(&vip);
            }

            if is_served || !is_possible {
                self.unowned_since.remove(&vip);
            } else {
                let since = *self.unowned_since.entry(vip).or_insert(self.now);
                self.longest_outage = self.longest_outage.max(self.now.saturating_sub(since));
            }
        }
    }

    /// After the faults, each VIP is on exactly the elected node, which announces it.
    fn assert_converged(&self) {
        for vip in self.vips() {
            let holders: Vec<&str> = self
                .nodes
                .iter()
                .filter(|node| node.holds(vip))
                .map(|node| node.name.as_str())
                .collect();

            let agents = self.nodes.iter().filter(|node| node.process.is_some());
            let order = self.ranking(agents.clone().map(|node| node.name.as_str()), vip);
            let owner = order.first().copied();
            assert_eq!(
                holders,
                owner.into_iter().collect::<Vec<_>>(),
                "seed {}: {vip}",
                self.seed
            );

            let announcers = agents.filter(|node| {
                node.process
                    .as_ref()
                    .is_some_and(|entry| entry.announced.contains_key(&vip))
            });
            assert!(
                announcers.map(|node| node.name.as_str()).eq(owner),
                "seed {}: {vip} is announced by its owner",
                self.seed
            );
            assert_eq!(
                self.neighbor_cache
                    .get(&vip)
                    .map(|node| self.nodes[*node].name.as_str()),
                owner,
                "seed {}: {vip}'s neighbours send there",
                self.seed
            );
            assert_eq!(
                self.announcers.get(&vip).map(String::as_str),
                owner,
                "seed {}: {vip}'s Service says so",
                self.seed
            );
        }

        self.assert_reported_state();
        assert_eq!(self.misordered_effects, 0, "seed {}", self.seed);
    }

    /// Checks that every agent reports the owner of each VIP, and the owner its standby.
    fn assert_reported_state(&self) {
        let process = self
            .nodes
            .iter()
            .filter_map(|node| Some((&node.name, node.process.as_ref()?)));
        let names: Vec<&str> = process.clone().map(|(name, _)| name.as_str()).collect();
        for (name, process) in process {
            let state = process
                .agent
                .as_ref()
                .unwrap()
                .state(agent_time(self.now, process.started));
            assert_eq!(state.members.len(), names.len(), "seed {}: {name}", self.seed);
            let reported = state.vips.iter().map(|vip| {
                let is_local = vip.interface.is_some() && vip.since.is_some();
                (
                    vip.ip.parse::<IpAddr>().unwrap(),
                    vip.owner.as_deref(),
                    vip.standby.as_deref(),
                    is_local,
                )
            });

            let expected = self.vips().into_iter().map(|vip| {
                let owner = self.ranking(names.iter().copied(), vip).first().copied();
                let others = names.iter().copied().filter(|name| Some(*name) != owner);
                let standby = self.ranking(others, vip).first().copied();
                let is_local = owner == Some(name.as_str());
                (vip, owner, standby.filter(|_| is_local), is_local)
            });

            let (reported, expected): (BTreeSet<_>, BTreeSet<_>) = (reported.collect(), expected.collect());
            assert_eq!(reported, expected, "seed {}: {name}", self.seed);
        }
    }
}

/// `count` VIPs of each family.
fn vips(count: u8) -> Vec<IpAddr> {
    let v4 = (0..count).map(|last| IpAddr::from([10, 31, 255, last]));
    let v6 = (0..count).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 9, last.into()]));
    v4.chain(v6).collect()
}

fn mac(node: usize) -> [u8; 6] {
    [2, 0, 0, 0, 0, u8::try_from(node).unwrap()]
}

impl AgentProcess {
    fn handle_input(&mut self, now: Duration, input: AgentInput) {
        self.agent
            .as_mut()
            .unwrap()
            .handle_input(agent_time(now, self.started), input);
    }
}

/// Pauses during a shutdown take virtual time, so its steps are recorded first and executed later.
enum ShutdownStep {
    Execute(Effect),
    Apply(AddressChange),
}

/// A simulated node as the host of its agent, for one step.
struct SimHost<'a> {
    sim: &'a mut Simulation,
    node: usize,
    started: Duration,
    phase: u32,
    has_snapshot: bool,
    results: Vec<JobResult>,
}

impl SimHost<'_> {
    /// Checks the order of effects: rules for open connections, addresses, neighbours and events, members, and last the
    /// jobs.
    fn enter_phase(&mut self, phase: u32) {
        self.sim.misordered_effects += u32::from(phase < self.phase);
        self.phase = phase;
    }

    fn shutdown_steps(&mut self) -> Option<&mut VecDeque<ShutdownStep>> {
        let process = self.sim.nodes[self.node].process.as_mut()?;
        process.is_leaving.then_some(&mut process.shutdown_steps)
    }
}

impl Host for SimHost<'_> {
    fn now(&self) -> Now {
        agent_time(self.sim.now, self.started)
    }

    fn peer_view(&mut self) -> PeerView {
        self.sim.peer_view(self.node, self.started)
    }

    async fn snapshot(&mut self) -> Result<KernelSnapshot, KernelError> {
        // Only a failover precedes the first snapshot, and it does not notify the members.
        self.enter_phase(if self.has_snapshot { 0 } else { 3 });
        (self.phase, self.has_snapshot) = (0, true);
        Ok(self.sim.nodes[self.node].snapshot(self.node))
    }

    fn cached_addresses(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<KernelAddress> {
        self.enter_phase(0);
        let addresses = self.sim.nodes[self.node].vips.values();
        addresses
            .filter(|address| vips.contains(&address.ip))
            .copied()
            .collect()
    }

    async fn ensure_dummy(&mut self, _: &str) -> Result<DummyLink, KernelError> {
        self.enter_phase(0);
        let is_new = !std::mem::replace(&mut self.sim.nodes[self.node].has_dummy, true);
        Ok(DummyLink {
            index: DUMMY_LINK,
            kind: DummyKind::Dummy,
            is_new,
        })
    }

    async fn update_forwarding(&mut self, update: TableUpdate) -> ForwardingOutcome {
        if update.added.values().any(|vip| vip.previous_owner.is_some()) {
            self.enter_phase(1);
        }
        if self.sim.nodes[self.node].cannot_forward {
            return ForwardingOutcome::Refused(std::io::ErrorKind::Unsupported.into());
        }
        ForwardingOutcome::Applied
    }

    async fn update_port_filter(&mut self, _: FilterChange) -> std::io::Result<TableFingerprint> {
        Ok(TableFingerprint::default())
    }

    async fn change_addresses(&mut self, changes: Vec<AddressChange>) -> Vec<AppliedChange> {
        if let Some(steps) = self.shutdown_steps() {
            steps.extend(changes.into_iter().map(ShutdownStep::Apply));
            return Vec::new();
        }

        self.enter_phase(2);
        let sim = &mut *self.sim;
        if !changes.is_empty() {
            sim.address_changes.push((sim.now, changes.len()));
            if sim.now >= FAULT_WINDOW.0 {
                sim.snapshot_came_first.get_or_insert(self.has_snapshot);
            }
        }
        changes
            .into_iter()
            .map(|change| sim.apply_change(self.node, change))
            .collect()
    }

    async fn expects_restart(&mut self) -> bool {
        true
    }

    async fn execute(&mut self, effect: Effect) {
        if let Some(steps) = self.shutdown_steps() {
            return steps.push_back(ShutdownStep::Execute(effect));
        }

        match &effect {
            Effect::UpdateAnnouncedVips(_) | Effect::Announce { .. } | Effect::EmitEvent(..) => self.enter_phase(3),
            // A starting agent announces itself before it takes any VIP.
            Effect::UpdateMeta(meta) if !meta.is_starting => self.enter_phase(4),
            Effect::StartJob(_) => self.enter_phase(5),
            _ => {}
        }
        self.results.extend(self.sim.execute_effect(self.node, effect));
    }
}

/// The time as an agent that was `started` then sees it.
fn agent_time(now: Duration, started: Duration) -> Now {
    Now {
        uptime: now.saturating_sub(started),
        wall_clock: Timestamp::UNIX_EPOCH + now,
    }
}

fn from_json<K: serde::de::DeserializeOwned>(value: &serde_json::Value) -> K {
    serde_json::from_value(value.clone()).unwrap()
}

fn service_group() -> serde_json::Value {
    json!({
        "metadata": {"namespace": "purelb", "name": "default", "resourceVersion": "1"},
        "spec": {"local": {
            "v4pools": [{"pool": "10.31.255.0/24", "subnet": "10.31.0.0/16"}],
            "v6pools": [{"pool": "fd00::9:0/120", "subnet": "fd00::/64"}],
        }},
    })
}

fn node_agent_config() -> serde_json::Value {
    json!({
        "metadata": {"namespace": "purelb", "name": "default", "resourceVersion": "1"},
        "spec": {"local": {"detectConflicts": false}},
    })
}

/// The address as the kernel lists it after it was added.
fn to_kernel_address(vip: &VipAddress) -> KernelAddress {
    KernelAddress {
        is_managed: true,
        expires_in: match vip.valid {
            AddressLifetime::Forever => None,
            AddressLifetime::Seconds(seconds) => Some(seconds),
        },
        is_deprecated: vip.is_deprecated && vip.ip.is_ipv6(),
        has_no_prefix_route: vip.no_prefix_route,
        ..KernelAddress::new(vip.link, vip.ip, vip.prefix_len)
    }
}

impl SimNode {
    fn new(index: usize) -> Self {
        let [high, low] = u16::try_from(index + 1).unwrap().to_be_bytes();
        Self {
            name: format!("node{index}"),
            addresses: [
                IpAddr::from([10, 31, high, low]),
                IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 1, u16::from_be_bytes([high, low])]),
            ],
            is_disconnected: false,
            is_firewalled: false,
            lost_families: BTreeSet::new(),
            regained_at: BTreeMap::new(),
            is_up: true,
            has_proxy_rules: true,
            process: None,
            paused_until: Duration::ZERO,
            detector: FailureDetector::default(),
            poll_at: None,
            busy_loops: 0,
            tier: TIERS[index % TIERS.len()],
            is_old_release: false,
            cannot_forward: false,
            generation: 0,
            meta: NodeMeta::default(),
            live_members: BTreeMap::new(),
            vips: BTreeMap::new(),
            has_dummy: false,
        }
    }

    fn is_reachable_by(&self, family: Family) -> bool {
        self.is_up && !self.is_disconnected && !self.lost_families.contains(&family)
    }

    fn holds(&self, vip: IpAddr) -> bool {
        self.is_up && self.vips.contains_key(&(ETH_LINK, vip))
    }

    fn node_addresses(&self) -> impl Iterator<Item = IpNet> {
        let own = self.addresses.iter();
        let own = own.filter(|ip| !self.lost_families.contains(&Family::of(**ip)));
        own.map(|ip| IpNet::new(*ip, if ip.is_ipv4() { 16 } else { 64 }).unwrap())
    }

    fn to_json(&self) -> serde_json::Value {
        let addresses = self
            .addresses
            .iter()
            .map(|ip| json!({"type": "InternalIP", "address": ip}));
        json!({
            "metadata": {"name": self.name, "uid": self.name, "resourceVersion": "1", "labels": {"place": self.tier}},
            "status": {"addresses": addresses.collect::<Vec<_>>()},
        })
    }

    fn snapshot(&self, index: usize) -> KernelSnapshot {
        let mut snapshot = base_snapshot(index, &self.node_addresses().collect());
        snapshot.addresses.extend(self.vips.values());
        if self.has_dummy {
            snapshot.links.push(Link {
                index: DUMMY_LINK,
                name: "kube-lb0".into(),
                kind: "dummy".into(),
                is_up: true,
                has_carrier: true,
                is_noarp: true,
                ..Link::default()
            });
        }
        snapshot
    }
}

fn base_snapshot(node: usize, own: &BTreeSet<IpNet>) -> KernelSnapshot {
    KernelSnapshot {
        links: vec![Link {
            index: ETH_LINK,
            name: "eth0".into(),
            is_up: true,
            has_carrier: true,
            mac: Some(mac(node)),
            ..Link::default()
        }],
        addresses: own
            .iter()
            .map(|net| KernelAddress::new(ETH_LINK, net.addr(), net.prefix_len()))
            .collect(),
        default_routes: own
            .iter()
            .map(|net| DefaultRoute {
                family: Family::of(net.addr()),
                link: ETH_LINK,
                metric: 0,
            })
            .collect(),
        ..KernelSnapshot::default()
    }
}

/// `count` times `SIMULATION_TIMES` seeds, or only `SIMULATION_SEED`.
fn seeds(count: u64) -> Vec<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    match number("SIMULATION_SEED") {
        Some(seed) => vec![seed],
        None => (0..count * number("SIMULATION_TIMES").unwrap_or(1)).collect(),
    }
}

/// Runs seeds on all CPUs, and returns the result of `check` for each.
fn simulate<T: Send>(
    count: u64,
    options: impl Fn(u64) -> SimOptions + Sync,
    check: impl Fn(&Simulation) -> T + Sync,
) -> Vec<T> {
    let seeds = seeds(count);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let run = |seed: &u64| {
        let mut sim = Simulation::new(*seed, options(*seed));
        sim.run();
        check(&sim)
    };

    std::thread::scope(|scope| {
        let chunks: Vec<_> = seeds
            .chunks(seeds.len().div_ceil(threads))
            .map(|chunk| scope.spawn(move || chunk.iter().map(run).collect::<Vec<_>>()))
            .collect();
        let results = chunks.into_iter().map(std::thread::ScopedJoinHandle::join);
        results
            .flat_map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

#[test]
fn random_failures_converge_with_short_outages() {
    let options = |seed: u64| SimOptions {
        // In larger clusters not every node probes every other one.
        nodes: if seed % 16 == 15 {
            8
        } else {
            2 + usize::try_from(seed % 4).unwrap()
        },
        vips: 3,
        loss_percent: [0, 0, 1, 5][usize::try_from(seed / 4 % 4).unwrap()],
        scenario: Scenario::RandomFailures,
        duration: Duration::from_secs(16),
    };

    let outages = simulate(120, options, |sim| {
        sim.assert_converged();
        // A single failed node is replaced in a tenth of a second. If several fail or freeze together, the outage takes
        // up to a second: the next candidate waits until gossip has removed those before it.
        assert!(
            sim.longest_outage < 2 * SECOND,
            "seed {}: nobody for {:?}",
            sim.seed,
            sim.longest_outage
        );
        (sim.longest_outage, sim.seed)
    });

    let mut outages: Vec<(Duration, u64)> = outages.into_iter().filter(|(outage, _)| !outage.is_zero()).collect();
    outages.sort();
    println!(
        "{} outages: median {:?}, 99 % {:?}, worst, with their seeds, {:?}",
        outages.len(),
        outages[outages.len() / 2].0,
        outages[outages.len() * 99 / 100].0,
        &outages[outages.len().saturating_sub(5)..]
    );
}

#[test]
fn failover_precedes_kernel_snapshot() {
    let options = |_| SimOptions {
        nodes: 3,
        vips: 8,
        loss_percent: 0,
        scenario: Scenario::LateProxy,
        duration: FAULT_WINDOW.1 + SECOND,
    };

    simulate(10, options, |sim| {
        assert_eq!(sim.snapshot_came_first, Some(false), "seed {}", sim.seed);
    });
}

#[test]
fn live_owner_survives_loss_delay_and_pauses() {
    let options = |seed: u64| SimOptions {
        nodes: if seed % 8 == 7 { 8 } else { 3 },
        vips: 3,
        loss_percent: [0, 1, 5, 10][usize::try_from(seed % 4).unwrap()],
        scenario: Scenario::BusyNodes,
        duration: Duration::from_secs(15),
    };

    let wrong_takeovers = simulate(40, options, |sim| {
        sim.assert_converged();
        sim.wrong_takeovers
    });
    println!(
        "{} clusters, {} wrong",
        wrong_takeovers.len(),
        wrong_takeovers.iter().sum::<u32>()
    );
    assert_eq!(wrong_takeovers.iter().sum::<u32>(), 0);
}

#[test]
fn rolling_upgrade_causes_no_outage() {
    let options = |seed: u64| SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: [0, 1][usize::try_from(seed / 4 % 2).unwrap()],
        scenario: Scenario::RollingUpgrade,
        duration: Duration::from_secs(45),
    };

    simulate(40, options, |sim| {
        sim.assert_converged();
        assert_eq!(
            sim.longest_outage,
            Duration::ZERO,
            "seed {}: a VIP was without an owner",
            sim.seed
        );
    });
}

/// The other nodes consider it dead and take over, until gossip overrules them. Only they know that the neighbours were
/// redirected.
#[test]
fn firewalled_owner_regains_its_neighbors() {
    let options = |seed: u64| SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::FirewalledNode,
        duration: Duration::from_secs(25),
    };
    simulate(20, options, Simulation::assert_converged);
}

#[test]
fn rebooted_node_waits_for_kube_proxy() {
    let options = |seed: u64| SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::LateProxy,
        duration: Duration::from_secs(30),
    };

    simulate(12, options, |sim| {
        sim.assert_converged();
        // Only the node's failure causes an outage; kube-proxy takes four seconds and more.
        assert!(
            sim.longest_outage < 2 * SECOND,
            "seed {}: nobody for {:?}",
            sim.seed,
            sim.longest_outage
        );
    });
}

#[test]
fn cluster_without_kube_proxy_elects_owners() {
    let options = |seed: u64| SimOptions {
        nodes: 1 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::NoProxy,
        duration: Duration::from_secs(10),
    };
    simulate(8, options, Simulation::assert_converged);
}

/// The DaemonSet replaces no other agent while one is not ready, so the others go on announcing.
#[test]
fn agent_is_unready_until_allocator_adopts() {
    for (time, is_ready) in [(ALLOCATOR_DOWNTIME, false), (ALLOCATOR_DOWNTIME + 20 * SECOND, true)] {
        let options = |seed: u64| SimOptions {
            nodes: 2 + usize::try_from(seed % 3).unwrap(),
            vips: 3,
            loss_percent: 0,
            scenario: Scenario::LateAllocator,
            duration: time,
        };

        simulate(3, options, |sim| {
            let agents = sim.nodes.iter().map(|node| node.process.as_ref().unwrap().is_ready);
            let expected = (0..sim.nodes.len()).map(|node| node > 0 || is_ready);
            assert!(agents.eq(expected), "seed {}: {is_ready}", sim.seed);
            assert_eq!(sim.longest_outage, Duration::ZERO, "seed {}", sim.seed);
            if is_ready {
                sim.assert_converged();
            }
        });
    }
}

/// A VIP that moves is on two nodes until the winner is known, and lingers after that.
const MAX_OVERLAP: Duration = Duration::from_millis(1_500);

#[test]
fn vip_follows_pods_only_without_forwarding() {
    let options = |seed: u64| SimOptions {
        nodes: 3 + usize::try_from(seed / 2 % 4).unwrap(),
        vips: 4,
        loss_percent: 0,
        scenario: Scenario::MovingPods,
        duration: 20 * SECOND,
    };

    let moved = simulate(40, options, |sim| {
        sim.assert_converged();
        let (outage, overlap) = (sim.longest_outage, sim.longest_overlap);
        assert!(outage < SECOND, "seed {}: {outage:?}", sim.seed);
        assert!(overlap < MAX_OVERLAP, "seed {}: {overlap:?}", sim.seed);
        let changes = sim.address_changes.iter().filter(|(at, _)| *at >= FAULT_WINDOW.0);
        (sim.seed % 2 == 1, changes.count())
    });

    for (cannot_forward, changes) in &moved {
        assert!(*cannot_forward || *changes == 0, "{moved:?}");
    }
    let follows = moved
        .iter()
        .any(|(cannot_forward, changes)| *cannot_forward && *changes > 0);
    assert!(follows || moved.len() == 1, "{moved:?}");
}

/// Only new agents read which nodes a group selects, and leave an address where it is when its Pods move.
#[test]
fn mixed_releases_agree_on_one_owner() {
    for scenario in [Scenario::SelectorUpgrade, Scenario::SelectorRollback] {
        let options = |seed: u64| {
            let nodes = 3 + usize::try_from(seed % 4).unwrap();
            SimOptions {
                nodes,
                vips: 4,
                loss_percent: 0,
                scenario,
                duration: FAULT_WINDOW.0 + 7 * SECOND * u32::try_from(nodes).unwrap() + 15 * SECOND,
            }
        };

        simulate(12, options, |sim| {
            sim.assert_converged();
            assert_eq!(sim.longest_outage, Duration::ZERO, "seed {}", sim.seed);
            assert!(
                sim.longest_overlap < MAX_OVERLAP,
                "seed {}: {:?}",
                sim.seed,
                sim.longest_overlap
            );
        });
    }
}

/// A node that receives one of two changes later than the others takes a VIP for a moment, and the neighbours send
/// there. The right owner announces it again before that node releases it.
#[test]
fn vips_follow_node_labels() {
    let options = |seed: u64| SimOptions {
        nodes: 4 + usize::try_from(seed % 4).unwrap(),
        vips: 4,
        loss_percent: 0,
        scenario: Scenario::ChangingLabels,
        duration: 20 * SECOND,
    };

    simulate(60, options, |sim| {
        sim.assert_converged();
        let (outage, overlap) = (sim.longest_outage, sim.longest_overlap);
        // Several changes at nearly the same time may reach the last owner after the first one has released the VIP.
        assert!(outage < SECOND, "seed {}: {outage:?}", sim.seed);
        assert!(overlap < MAX_OVERLAP, "seed {}: {overlap:?}", sim.seed);
    });
}

#[test]
fn preferred_node_regains_vips_gracefully() {
    let options = |seed: u64| SimOptions {
        nodes: 3 + usize::try_from(seed % 5).unwrap(),
        vips: 4,
        loss_percent: 0,
        scenario: Scenario::PreferredNodeCrashes,
        duration: 30 * SECOND,
    };

    simulate(20, options, |sim| {
        sim.assert_converged();
        assert!(
            sim.longest_outage < SECOND,
            "seed {}: {:?}",
            sim.seed,
            sim.longest_outage
        );
        assert!(
            sim.longest_overlap < MAX_OVERLAP,
            "seed {}: {:?}",
            sim.seed,
            sim.longest_overlap
        );
    });
}

#[test]
fn recreated_service_gets_one_event_per_vip() {
    let options = |seed: u64| SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::RecreatedService,
        duration: Duration::from_secs(15),
    };

    simulate(20, options, |sim| {
        sim.assert_converged();
        let announce_events = sim
            .announce_events
            .iter()
            .filter(|(service_uid, ..)| *service_uid == sim.service_uid());
        let mut announce_events: Vec<_> = announce_events
            .map(|(_, node, message)| (*node, message.clone()))
            .collect();
        announce_events.sort();

        let owner = |vip: &IpAddr| sim.nodes.iter().position(|node| node.holds(*vip)).unwrap();
        let count_events = |vip: &IpAddr| {
            let is_about_vip =
                |(node, message): &&(usize, String)| *node == owner(vip) && message.contains(&format!("{vip} "));
            announce_events.iter().filter(is_about_vip).count()
        };
        assert!(
            sim.vips().iter().all(|vip| count_events(vip) == 1),
            "seed {}: {announce_events:?}",
            sim.seed
        );
        assert_eq!(
            announce_events.len(),
            sim.vips().len(),
            "seed {}: {announce_events:?}",
            sim.seed
        );
    });
}

#[test]
fn burst_of_new_vips_is_batched() {
    let options = |_| SimOptions {
        nodes: 1,
        vips: 1,
        loss_percent: 0,
        scenario: Scenario::GrowingService,
        duration: Duration::from_secs(8),
    };

    simulate(1, options, |sim| {
        let (begin, end) = FAULT_WINDOW;
        let changed: Vec<_> = sim.address_changes.iter().filter(|(at, _)| *at >= begin).collect();
        let (Some(first), Some(last)) = (changed.first(), changed.last()) else {
            panic!("nothing changed")
        };
        assert_eq!((*first, *last), (&(begin, 2), &(end, 2)), "{changed:?}");
        let (times, added) = (changed.len(), changed.iter().map(|(_, count)| count).sum::<usize>());
        assert_eq!(added, 2 * (usize::from(BURST_VIPS) + 1), "{changed:?}");
        assert!(times <= 4, "a look each 100 ms is enough: {changed:?}");
    });
}

/// A segment on which one node dies. Only its probers and some successors are simulated, since the other nodes do not
/// affect them.
struct LargeSegment {
    candidates: BTreeMap<String, Candidate>,
    live_members: LiveMembers,
}

const DEAD_NODE: &str = "node0";
/// The number of simulated nodes that probe only after an alert.
const MAX_SUCCESSORS: usize = 12;

impl LargeSegment {
    fn new(size: usize) -> Self {
        let (mut candidates, mut live_members) = (BTreeMap::new(), LiveMembers::new());
        for index in 0..size {
            let [high, low] = u16::try_from(index + 1).unwrap().to_be_bytes();
            let (name, ip) = (format!("node{index}"), IpAddr::from([10, 31, high, low]));
            let candidate = Candidate {
                addresses: [ipnet::IpNet::new(ip, 16).unwrap()].into(),
                macs: [(ip, [2, 0, 0, 0, high, low])].into(),
                ..Candidate::default()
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

    /// The targets of a node, given these states.
    fn assign(&self, local_node: &str, peer_states: &PeerStates) -> ProbeAssignment {
        let own = &self.candidates[local_node];
        let subnets: Vec<_> = own.addresses.iter().map(|net| (2, *net)).collect();
        let kernel = base_snapshot(0, &own.addresses);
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

    /// Probers after [`WARMUP_TIME`], and the probes and answers per node in its last second.
    fn warmed_up_probers(&self) -> (Vec<Prober>, usize) {
        // Only nodes near it in the ring, since each assignment visits all nodes.
        let names: Vec<&str> = self.ring().into_iter().skip(1).rev().take(MAX_SAMPLED_NODES).collect();
        let no_states = PeerStates::new();
        let assigned: Vec<ProbeAssignment> = names.iter().map(|name| self.assign(name, &no_states)).collect();

        let is_prober = |assignment: &ProbeAssignment| {
            assignment
                .iter()
                .any(|(target, entry)| target.node == DEAD_NODE && entry.mode == ProbeMode::Continuous)
        };
        let (probers, others): (Vec<_>, Vec<_>) = assigned.into_iter().partition(is_prober);
        assert_eq!(probers.len(), PROBERS_PER_TARGET.min(names.len()));

        // These take over from it.
        let successors = others.into_iter().take(MAX_SUCCESSORS).map(|assignment| {
            let dead_targets = assignment.keys().filter(|target| target.node == DEAD_NODE);
            let dead = dead_targets.map(|target| (target.clone(), None)).collect();
            probe_assignment::add_owner_targets(&assignment, &dead)
        });

        let sampled = probers.into_iter().chain(successors);
        let (probers, sent): (Vec<Prober>, Vec<usize>) = sampled.map(|assignment| warm_up(&assignment)).unzip();
        let packets_per_node = sent.iter().sum::<usize>() / probers.len();
        (probers, packets_per_node)
    }
}

/// The number of nodes whose assignment is computed.
const MAX_SAMPLED_NODES: usize = 100;
/// Time without failures at the start.
const WARMUP_TIME: Duration = Duration::from_secs(6);

/// A failure detector, and the agents that it probes.
#[derive(Clone, Default)]
struct Prober {
    detector: FailureDetector,
    peers: BTreeMap<String, FailureDetector>,
}

impl Prober {
    /// Sends the due packets. Live nodes answer the probes.
    fn poll(&mut self, now: Duration, is_alive: impl Fn(&str) -> bool) -> (Vec<OutgoingMessage>, Vec<u64>) {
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
                let probe = detector::IncomingProbe {
                    source: (*address, DETECTOR_PORT).into(),
                    session: 0,
                    sequence: *sequence,
                    answer_interval: *answer_interval,
                };
                self.peers.entry(node.clone()).or_default().asked(now, probe);
            }
        }

        self.peers.retain(|name, _| is_alive(name));
        let answers = self.peers.values_mut().flat_map(|agent| agent.poll(now));
        let answers = answers.filter_map(|message| match message {
            OutgoingMessage::Answer { sequence, .. } => Some(sequence),
            _ => None,
        });
        let answers = answers.collect();
        self.peers.retain(|_, agent| agent.next_deadline().is_some());
        (sent, answers)
    }

    fn next_deadline(&self) -> Option<Duration> {
        let agents = self.peers.values().filter_map(FailureDetector::next_deadline);
        agents.chain(self.detector.next_deadline()).min()
    }
}

/// Returns a prober after [`WARMUP_TIME`], and the number of probes and answers in its last second.
fn warm_up(assignment: &ProbeAssignment) -> (Prober, usize) {
    let (mut prober, mut now, mut packets) = (Prober::default(), Duration::ZERO, 0);
    prober.detector.set_targets(now, assignment);

    while now < WARMUP_TIME {
        let (sent, answers) = prober.poll(now, |_| true);
        if now + SECOND >= WARMUP_TIME {
            packets += sent.len() + answers.len();
        }
        for sequence in answers {
            prober.detector.handle_agent_answer(now + MS / 10, sequence);
        }
        now = prober.next_deadline().unwrap().max(now + MS / 5);
    }
    (prober, packets)
}

/// The time until each node has detected all `dead` ones, which die at once. After a change of its states, a node
/// probes what `assign` returns, if anything. `loss_percent` applies to alerts.
fn detection_times(
    mut nodes: Vec<Prober>,
    dead: &[&str],
    assign: impl Fn(usize, &PeerStates) -> Option<ProbeAssignment>,
    loss_percent: u64,
    rng: &mut Rng,
) -> Vec<Duration> {
    let death = WARMUP_TIME + rng.between(MS, 50 * MS);
    let mut queue = BinaryHeap::new();
    // Each entry has a node, and the answer or the alert that arrives there.
    let mut count = 0_u64;
    let mut push =
        |queue: &mut BinaryHeap<_>, at: Duration, to: usize, packet: (Option<u64>, Option<([u8; 16], Duration)>)| {
            count += 1;
            queue.push(Reverse((at, count, to, packet)));
        };

    for node in 0..nodes.len() {
        push(&mut queue, WARMUP_TIME, node, (None, None));
    }

    let mut detected_after: Vec<Option<Duration>> = vec![None; nodes.len()];
    while detected_after.contains(&None) {
        let Reverse((now, _, node, (answer, alert))) = queue.pop().expect("everybody knows in the end");
        assert!(now < death + Duration::from_secs(10), "{detected_after:?}");

        let prober = &mut nodes[node];
        let detector = &mut prober.detector;
        if let Some(sequence) = answer {
            detector.handle_agent_answer(now, sequence);
        }
        if let Some((missing, silence)) = alert {
            detector.handle_alert(now, &missing, silence);
        }

        let before = detector.revision();
        let is_alive = |name: &str| now < death || !dead.contains(&name);
        let (mut sent, mut answers) = prober.poll(now, is_alive);
        if detected_after[node].is_none() && prober.detector.revision() != before {
            let peer_states = prober.detector.peer_states();
            let silent = peer_states.iter().filter(|(_, verdict)| **verdict == Direct::Silent);
            if silent.filter(|(entry, _)| dead.contains(&entry.node.as_str())).count() == dead.len() {
                detected_after[node] = Some(now.saturating_sub(death));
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
        // Its probes and their answers, and as many in the other direction.
        let packets = 2 * sent;

        println!(
            "{size:5} nodes: {packets} packets/s in and out of each; one that dies is missed after {median:?} at the median, {worst:?} at worst"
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
        let nodes: Vec<Prober> = alive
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
