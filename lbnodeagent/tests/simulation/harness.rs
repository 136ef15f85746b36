//! The simulation: its state, its event loop, and the runner for many seeds.

mod agent_runner;
mod api_server;
pub(crate) mod cases;
pub(crate) mod event;
mod faults;
mod gossip;
mod illness;
mod inbound;
mod invariants;
mod network;
pub(crate) mod node;
pub(crate) mod rng;
mod rules;
pub(crate) mod scenario;
pub(crate) mod slow_runs;
pub(crate) mod topology;
mod trace;
pub(crate) mod watches;
mod yielding;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt::Display;
use std::io::Write;
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crds::Family;
use crds::lbnode::LBNodeStatus;
use decisions::Uptime;
use lbnodeagent::agent::AgentInput;
use liveness::detector::packet::node_id;
use liveness::gossip::HolderMessage;

use self::event::SimEvent;
use self::node::SimNode;
use self::rng::Rng;
use self::rules::RuleMonitor;
use self::scenario::{Scenario, SimOptions};
use self::topology::{Cut, CutPlan, NodeSetup, ROUTER, Topology, address, all_cuts};
use self::trace::Trace;

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) struct Simulation {
    pub(crate) seed: u64,
    rng: Rng,
    options: SimOptions,
    ranks_by_health: bool,
    cuts: BTreeSet<Cut>,
    /// When a router that limits ARP has used up the requests so far.
    router_busy_until: Uptime,
    pub(crate) rules: RuleMonitor,
    /// The results of running conflict probes, each with the generation of its agent.
    probe_results: BTreeMap<u64, (u64, AgentInput)>,
    /// The lists of held VIPs that are in flight.
    holder_messages: BTreeMap<u64, HolderMessage>,
    /// When the router has changed its entry for a VIP, and to which node.
    pub(crate) redirects: Vec<(Uptime, IpAddr, usize)>,
    /// Full syncs and requests of health checks since the end of `FAULT_WINDOW`.
    pub(crate) full_syncs: u32,
    pub(crate) health_requests: u32,
    /// All problems that nodes have ever reported.
    pub(crate) problems: BTreeSet<(usize, String)>,
    /// Every LBNode write, with its node.
    pub(crate) lbnode_writes: Vec<(usize, Arc<LBNodeStatus>)>,
    /// All nodes that others have ever reported as dead.
    pub(crate) dead_nodes: BTreeSet<String>,
    /// Whether any node has ever gossiped that.
    pub(crate) has_forwarding_failed: bool,
    pub(crate) now: Uptime,
    queue: BinaryHeap<Reverse<(Uptime, u64, SimEvent)>>,
    event_count: u64,
    pub(crate) nodes: Vec<SimNode>,
    /// Addresses that each node reports as announced, and since when.
    reports: BTreeMap<usize, BTreeMap<IpAddr, Uptime>>,
    /// The node whose agent waits for the allocator to adopt the Service's addresses.
    awaiting_adoption: Option<usize>,
    service_generation: u64,
    /// Events about announcements: the Service's uid, the node, the message.
    pub(crate) announce_events: Vec<(String, usize, String)>,
    /// The nodes that have emitted `AnnouncingNonLocal`.
    pub(crate) routed_announcers: BTreeSet<usize>,
    /// Announcing node of each address, according to the Service.
    announcers: BTreeMap<IpAddr, String>,
    /// The tier that the Service prefers.
    affinity: Option<&'static str>,
    /// The nodes with the Service's Pods.
    pub(crate) pods: BTreeSet<usize>,
    /// `spec.preempt` of the ServiceGroup.
    preempt: bool,
    trace: Trace,
    /// The local VIPs.
    vips: Vec<IpAddr>,
    /// To which node each VIP's neighbours send.
    neighbor_cache: BTreeMap<IpAddr, usize>,
    /// The VIPs for which neighbours still sent to a node when its agent had released them and exited.
    pub(crate) stale_entries_at_exit: usize,
    /// Takeovers since the start of `FAULT_WINDOW`.
    pub(crate) takeovers: u32,
    /// Takeovers from owners that were alive and reachable.
    pub(crate) wrong_takeovers: u32,
    /// Since when no client could reach an owner of a VIP.
    unowned_since: BTreeMap<IpAddr, Uptime>,
    pub(crate) longest_outage: Duration,
    /// The same without the time in which a node could serve the VIP, but the router had an outdated MAC address.
    vacant_since: BTreeMap<IpAddr, Uptime>,
    pub(crate) longest_vacancy: Duration,
    /// The number of faults in [`Scenario::RandomFailures`].
    pub(crate) random_faults: u64,
    /// Since when two nodes have announced a VIP.
    overlap_since: BTreeMap<IpAddr, Uptime>,
    pub(crate) longest_overlap: Duration,
    /// Effects of agents that came too early or too late.
    misordered_effects: u32,
    /// Whether the first change of addresses in `FAULT_WINDOW` came after a snapshot of the kernel.
    pub(crate) snapshot_came_first: Option<bool>,
    /// When addresses were changed, and how many.
    pub(crate) address_changes: Vec<(Uptime, usize)>,
}

impl Simulation {
    pub(crate) fn new(seed: u64, options: SimOptions, ranks_by_health: bool) -> Self {
        let topology = match options.scenario {
            Scenario::Network(topology) => topology,
            _ => Topology::PLAIN,
        };
        let nodes = (0..options.nodes).map(|index| SimNode::new(index, topology)).collect();
        let mut cuts = all_cuts(options.nodes, topology.links);
        cuts.retain(|cut| topology.cuts == CutPlan::IsolatedPorts && cut.0 + 1 == topology.links && cut.2 != ROUTER);
        let count = options.nodes;
        let mut sim = Self {
            seed,
            rng: Rng(seed),
            options,
            ranks_by_health,
            cuts: cuts.into_iter().collect(),
            router_busy_until: Uptime::ZERO,
            rules: RuleMonitor::default(),
            probe_results: BTreeMap::new(),
            holder_messages: BTreeMap::new(),
            redirects: Vec::new(),
            full_syncs: 0,
            health_requests: 0,
            problems: BTreeSet::new(),
            lbnode_writes: Vec::new(),
            dead_nodes: BTreeSet::new(),
            has_forwarding_failed: false,
            now: Uptime::ZERO,
            queue: BinaryHeap::new(),
            event_count: 0,
            nodes,
            reports: BTreeMap::new(),
            awaiting_adoption: None,
            service_generation: 0,
            announce_events: Vec::new(),
            routed_announcers: BTreeSet::new(),
            announcers: BTreeMap::new(),
            affinity: None,
            pods: BTreeSet::from([1.min(count - 1)]),
            neighbor_cache: BTreeMap::new(),
            preempt: topology.preempt,
            trace: Trace::from_env(),
            vips: Vec::new(),
            stale_entries_at_exit: 0,
            takeovers: 0,
            wrong_takeovers: 0,
            unowned_since: BTreeMap::new(),
            longest_outage: Duration::ZERO,
            vacant_since: BTreeMap::new(),
            longest_vacancy: Duration::ZERO,
            random_faults: 0,
            overlap_since: BTreeMap::new(),
            longest_overlap: Duration::ZERO,
            misordered_effects: 0,
            snapshot_came_first: None,
            address_changes: Vec::new(),
        };

        sim.pods.extend(topology.needs_two_pods().then_some(0));
        sim.vips = sim.allocate_vips();
        for index in 0..count {
            sim.nodes[index].has_proxy_rules = !sim.options.scenario.lacks_kube_proxy();
            sim.nodes[index].cannot_forward =
                sim.options.scenario == Scenario::MovingPods && seed % 2 == 1 && index == 0;
            sim.start_agent(index);
        }

        sim.schedule_faults();
        sim
    }

    pub(crate) fn vips(&self) -> Vec<IpAddr> {
        self.vips.clone()
    }

    fn allocate_vips(&self) -> Vec<IpAddr> {
        let topology = self.topology();
        let link = |number: u8| match topology.links {
            _ if topology.setup == NodeSetup::ManagementCard => 0,
            2 => 1,
            links => usize::from(number) % links,
        };
        let families = [Family::V4, Family::V6]
            .into_iter()
            .take(1 + usize::from(topology.has_ipv6));
        let vips =
            |family| (0..self.options.vips).map(move |it| address(link(it), family, 0xff00 + u16::from(it)).addr());
        families.flat_map(vips).collect()
    }

    pub(crate) fn schedule(&mut self, wait: Duration, event: SimEvent) {
        self.schedule_at(self.now + wait, event);
    }

    fn schedule_at(&mut self, at: Uptime, event: SimEvent) {
        self.event_count += 1;
        self.queue.push(Reverse((at, self.event_count, event)));
    }

    fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].paused_until > self.now
    }

    /// If the node's agent is paused, repeats the event when it resumes, and returns true.
    fn defer_while_paused(&mut self, node: usize, event: SimEvent) -> bool {
        let wait = self.nodes[node].paused_until.saturating_duration_since(self.now);
        if !wait.is_zero() {
            self.schedule(wait, event);
        }
        !wait.is_zero()
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.queue.peek().is_some_and(|Reverse((at, ..))| *at <= end) {
            let Reverse((at, _, event)) = self.queue.pop().unwrap();
            self.now = at;
            self.handle_event(event);
        }
        self.now = end;
    }

    fn handle_event(&mut self, event: SimEvent) {
        let is_detector_event = matches!(
            event,
            SimEvent::PollDetector(_)
                | SimEvent::ProbeArrives { .. }
                | SimEvent::AnswerArrives { .. }
                | SimEvent::AlertArrives { .. }
                | SimEvent::SendAnnouncement { .. }
                | SimEvent::ReadClaims(_)
                | SimEvent::HolderMessageArrives(..)
                | SimEvent::CheckInbound(..)
                | SimEvent::ReportWatches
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
            SimEvent::ProbeArrives { .. } => self.receive_probe(event),
            SimEvent::AnswerArrives {
                to,
                by,
                link,
                family,
                kind,
            } => {
                if self.can_receive(to, family, event) {
                    self.receive_answer(to, by, link, kind);
                }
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
            SimEvent::MembershipUpdate { at, about } => self.update_membership(at, about),
            SimEvent::MetaUpdate { at, about } => {
                self.record_missed_undrain(at, about);
                let meta = self.nodes[about].meta.clone();
                if self.can_gossip(at, about)
                    && let Some(current) = self.nodes[at].live_members.get(&about)
                    && *current != meta
                {
                    self.nodes[at].live_members.insert(about, meta);
                    self.deliver_members(at);
                }
            }
            SimEvent::Step(node, is_full_sync) => self.run_step(node, is_full_sync, event),
            SimEvent::DeadlineReached(node) => {
                let process = self.nodes[node].process.as_mut();
                if process.is_some_and(|process| process.deadline.take_if(|at| *at == self.now).is_some()) {
                    self.run_step(node, false, event);
                }
            }
            SimEvent::SendAnnouncement {
                by,
                vip,
                verify_ownership,
            } => self.send_announcement(by, vip, verify_ownership),
            SimEvent::AnnouncementArrives { by, vip } => self.update_router(by, vip),
            SimEvent::HolderMessageArrives(node, number) => self.receive_holder_message(node, number),
            SimEvent::SendConflictProbe(node, family) => self.count_frame(node, family, "conflict"),
            SimEvent::ConflictProbeEnds(node, number) => self.deliver_probe_result(node, number),
            SimEvent::ContinueShutdown(node) => self.continue_shutdown(node),
            SimEvent::ReportArrives(node) => self.apply_report(node),
            SimEvent::SyncService(node) => self.sync_service(node),
            SimEvent::ReadClaims(node) => self.read_claims(node),
            SimEvent::CheckInbound(node, generation) => self.check_inbound(node, generation),
            SimEvent::FlushWatches(node) => self.flush_watches(node),
            SimEvent::ReportWatches => self.report_watches(),
            SimEvent::RecreateService
            | SimEvent::AddVips
            | SimEvent::SetRoutedService(_)
            | SimEvent::SetDrained(..)
            | SimEvent::SetPreempt(_)
            | SimEvent::SyncGroup(_)
            | SimEvent::Relabel(_)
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
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// 0 selects the fixed seeds.
fn first_seed() -> u64 {
    number_from_env("SIMULATION_FIRST_SEED").unwrap_or(0)
}

/// The percentage of the seeds that the environment requests, if any.
fn requested_percent() -> Option<u64> {
    match (
        number_from_env("SIMULATION_PERCENT"),
        number_from_env("SIMULATION_TIMES"),
    ) {
        (None, None) => None,
        (percent, times) => Some(percent.unwrap_or(100) * times.unwrap_or(1)),
    }
}

/// A fifth of the seeds run by default, so that plain `cargo test` is quick.
fn percent_of_runs() -> u64 {
    requested_percent().unwrap_or(20)
}

/// Prints how much the current test runs, if the environment requested an amount.
fn print_count(count: usize, total: impl Display, unit: &str) {
    if requested_percent().is_some() {
        let thread = std::thread::current();
        let line = format!("{}: {count} of {total} {unit}\n", thread.name().unwrap_or("simulation"));
        // The test harness would capture `eprintln!`.
        std::io::stderr().write_all(line.as_bytes()).unwrap();
    }
}

/// `count` seeds from `SIMULATION_FIRST_SEED` on, or only `SIMULATION_SEED`. `SIMULATION_TIMES` and `SIMULATION_PERCENT`
/// scale the count. At least four seeds stay, since tests choose the size of the cluster by the seed.
pub(crate) fn seeds(count: u64) -> Vec<u64> {
    let scaled = (count * percent_of_runs() / 100).max(count.min(4));
    let seeds = match number_from_env("SIMULATION_SEED") {
        Some(seed) => vec![seed],
        None => (first_seed()..first_seed() + scaled).collect(),
    };
    print_count(seeds.len(), count, "seeds");
    seeds
}

/// Runs seeds on all CPUs, with and without the ranking by health. Returns the result of `check` for each run with it.
pub(crate) fn simulate<T: Send>(
    count: u64,
    options: impl Fn(u64) -> SimOptions + Sync,
    check: impl Fn(&Simulation) -> T + Sync,
) -> Vec<T> {
    simulate_seeds(&seeds(count), options, check)
}

pub(crate) fn simulate_seeds<T: Send>(
    seeds: &[u64],
    options: impl Fn(u64) -> SimOptions + Sync,
    check: impl Fn(&Simulation) -> T + Sync,
) -> Vec<T> {
    simulate_twins(seeds, options, |sim, unranked| {
        assert_eq!(sim.find_cost_of_ranking(unranked), None, "seed {}", sim.seed);
        check(sim)
    })
}

/// Passes each run to `check`, together with its twin that doesn't rank by health.
pub(crate) fn simulate_twins<T: Send>(
    seeds: &[u64],
    options: impl Fn(u64) -> SimOptions + Sync,
    check: impl Fn(&mut Simulation, &Simulation) -> T + Sync,
) -> Vec<T> {
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    let run = |seed: &u64| {
        let [mut sim, unranked] = [true, false].map(|ranks_by_health| {
            let mut sim = Simulation::new(*seed, options(*seed), ranks_by_health);
            sim.run_for(sim.options.duration);
            sim.write_digest(&format!("{test}/seed={seed}/ranked={ranks_by_health}"));
            sim
        });
        unranked.assert_one_holder_like(&sim);
        check(&mut sim, &unranked)
    };

    run_all(seeds, run)
}

/// Runs the cases on all CPUs. A case that fails does not hide the others.
pub(crate) fn run_all<C: std::fmt::Display + Sync, T: Send>(cases: &[C], run: impl Fn(&C) -> T + Sync) -> Vec<T> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let try_run = |case: &C| {
        catch_unwind(AssertUnwindSafe(|| run(case))).map_err(|panic| {
            let message = panic.downcast_ref::<String>().map_or("", String::as_str);
            format!("FAILED {case}: {}\n", message.replace('\n', " "))
        })
    };
    let results: Vec<Result<T, String>> = std::thread::scope(|scope| {
        let chunks: Vec<_> = cases
            .chunks(cases.len().div_ceil(threads).max(1))
            .map(|chunk| scope.spawn(move || chunk.iter().map(try_run).collect::<Vec<_>>()))
            .collect();
        chunks.into_iter().flat_map(|chunk| chunk.join().unwrap()).collect()
    });

    let failed: Vec<String> = results
        .iter()
        .filter_map(|result| result.as_ref().err().cloned())
        .collect();
    assert!(
        failed.is_empty(),
        "{} of {} runs fail:\n{}",
        failed.len(),
        cases.len(),
        failed.concat()
    );
    results.into_iter().flatten().collect()
}
