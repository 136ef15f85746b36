//! Every fault alone, and every ordered pair of faults, on three nodes.
//!
//! After healing, each VIP must have exactly one holder, which the router and the Service know. No node may report an
//! address conflict, the only report for which the allocator changes a Service's address. Harmless faults must move no
//! VIP.
//!
//! Four rules limit the outages, whatever the seed:
//!
//! 1. A single fault stays within its [`outage_limit`].
//! 2. A pair leaves a VIP without a working holder for at most both limits, plus the second fault's length, plus
//!    [`MAX_HOLD_DOWN`]. The next periodic announcement corrects an outdated router entry.
//! 3. At most [`MAX_SLOW_PERCENT`] of all pairs are *slow*: their outage exceeds the sum of both limits.
//! 4. Each of the [`EVERYDAY_PAIRS`] has a tight limit on its median outage.
//!
//! Single faults also interrupt the agents' watches, and also meet a `Local` Service.

use std::fmt;
use std::time::Duration;

use liveness::timers::YIELD_LEASE_TIMEOUT;

use super::harness::cases::{Fault, Network, case_filter, run_cases};
use super::harness::event::SimEvent;
use super::harness::rng::Rng;
use super::harness::scenario::AGENT_RESTART_GRACE;
use super::harness::topology::Topology;
use super::harness::{MS, SECOND, Simulation};

const NODES: usize = 3;
const PREEMPT_VALUES: [bool; 2] = [true, false];
/// A node that has failed a health check repeatedly ranks last for a while. Its VIPs are served meanwhile.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(40);

/// An agent behind a firewall takes all VIPs after 30 s, and soon releases them because it is isolated. Their owners
/// announce them again within this time.
const LATE_RECLAIM_TIME: Duration = Duration::from_secs(10);

/// The longest time that a returning link waits for its peers, as in the agent's `liveness/timers.rs`.
const MAX_HOLD_DOWN: Duration = Duration::from_secs(4);
/// Watches deliver missed events within 3 s of a repair, and the VIP moves within another second.
const CATCH_UP_TIME: Duration = Duration::from_secs(4);
/// Several standard deviations above the share that `every_pair_heals` prints.
const MAX_SLOW_PERCENT: usize = 6;
/// The same for the other networks, whose smaller sample varies more.
const MAX_SLOW_PERCENT_OF_SAMPLE: usize = 9;

const MEDIAN_SEEDS: usize = 12;
/// Pairs that most clusters see sooner or later, each with the limit for its median outage in milliseconds.
const EVERYDAY_PAIRS: [(Faults, u32); 11] = {
    use Fault::{Crash, Disconnect, Drain, Kill, NoApi, NoCarrier, Stop};
    use SecondNode::{Other, Same};
    use Timing::{Detection, Expiry, Recovery};
    [
        // A reboot, with and without a drain.
        (Faults::pair(Drain, Crash, Same, Expiry), 0),
        (Faults::pair(Stop, Crash, Same, Detection), 150),
        // An agent or a node in a crash loop.
        (Faults::pair(Kill, Kill, Same, Recovery), 0),
        (Faults::pair(Crash, Crash, Same, Recovery), 150),
        // Two agents restart, in turn or together.
        (Faults::pair(Stop, Stop, Other, Recovery), 0),
        (Faults::pair(Stop, Stop, Other, Detection), 0),
        (Faults::pair(Kill, Kill, Other, Detection), 0),
        // Two nodes lose power, or one node and the API server.
        (Faults::pair(Crash, Crash, Other, Detection), 150),
        (Faults::pair(Crash, NoApi, Other, Detection), 150),
        // A flapping cable. If the carrier stays up, the failback often costs about 0.3 s.
        (Faults::pair(NoCarrier, NoCarrier, Same, Recovery), 150),
        (Faults::pair(Disconnect, Disconnect, Same, Recovery), 400),
    ]
};

/// The longest time for which one fault may interrupt a VIP.
fn outage_limit(fault: Fault, length: Duration, network: Network) -> Duration {
    let ends_just_after_gossip_timeout = (SECOND..2 * SECOND).contains(&length);
    let detection = match fault {
        Fault::BlockedAgent if length > AGENT_RESTART_GRACE => LATE_RECLAIM_TIME,
        Fault::Stop
        | Fault::Drain
        | Fault::LaggingWatches
        | Fault::NoApi
        | Fault::DeniedWatches
        | Fault::Kill
        | Fault::Pause => {
            return Duration::ZERO;
        }
        // Only gossip carries a node's rank and handbacks in a subnet without node addresses. After a fault that outlasts
        // the gossip's timeout, a VIP can be down until the node has rejoined.
        Fault::Disconnect | Fault::NoIpv4 | Fault::ReceivesNothing if network == Network::Vlan && length >= SECOND => {
            1500 * MS
        }
        // The address returns within the takeover delay, but is held down. Peers learn that when the node rejoins.
        Fault::NoIpv4 if network == Network::Delayed && ends_just_after_gossip_timeout => SECOND,
        Fault::Disconnect
        | Fault::NoCarrier
        | Fault::NoIpv4
        | Fault::NoIpv6
        | Fault::Crash
        | Fault::ReceivesNothing
        | Fault::BlockedDetector
        | Fault::BlockedAgent
        | Fault::PeerCut
        | Fault::Isolation => 500 * MS,
        Fault::NoRouter if network == Network::Vlan => 7 * SECOND,
        Fault::NoRouter | Fault::NoForwarding => 6 * SECOND,
        // Agents measure packet loss only in subnets in which they have addresses.
        Fault::PacketLoss if network == Network::Vlan => 60 * SECOND,
        Fault::PacketLoss => 15 * SECOND,
    };
    detection + network.topology().takeover_delay
}

/// Whether the node keeps serving, and its peers have no reason to doubt that.
fn is_harmless(fault: Fault, length: Duration) -> bool {
    match fault {
        Fault::LaggingWatches | Fault::NoApi | Fault::DeniedWatches => true,
        Fault::Kill => length < YIELD_LEASE_TIMEOUT,
        Fault::Pause => length < AGENT_RESTART_GRACE,
        _ => false,
    }
}

/// Where the second fault of a pair occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SecondNode {
    Same,
    Other,
}

/// When the second fault of a pair begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timing {
    /// While the first fault is being detected. The second fault heals last, after the 5 s timers.
    Detection,
    /// While the first node rejoins the gossip and its link is held down.
    Recovery,
    /// Around the 30 s timers for isolation and for a missing agent. The first fault heals last.
    Expiry,
}

impl Timing {
    /// The first fault's length, the second fault's start, and its length.
    fn choose(self, rng: &mut Rng) -> [Duration; 3] {
        match self {
            Self::Detection => [3 * SECOND, rng.between(MS, 200 * MS), 7 * SECOND],
            Self::Recovery => [6 * SECOND, rng.between(6 * SECOND, 8 * SECOND), 2 * SECOND],
            Self::Expiry => [40 * SECOND, rng.between(29 * SECOND, 33 * SECOND), 6 * SECOND],
        }
    }
}

#[derive(Clone, Copy)]
enum Faults {
    Single(Fault, Duration),
    Pair {
        first: Fault,
        second: Fault,
        second_node: SecondNode,
        timing: Timing,
    },
}

impl Faults {
    const fn pair(first: Fault, second: Fault, second_node: SecondNode, timing: Timing) -> Self {
        Self::Pair {
            first,
            second,
            second_node,
            timing,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    Cluster,
    Local,
    /// The Pods move during the fault. Agents that see different Pods may disagree until the repair.
    MovingLocal,
}

struct Case {
    workload: Workload,
    network: Network,
    preempt: bool,
    faults: Faults,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/preempt={}/", self.network, self.preempt)?;
        if self.workload != Workload::Cluster {
            write!(f, "{:?}/", self.workload)?;
        }
        match self.faults {
            Faults::Single(fault, length) => write!(f, "{fault:?}/{length:?}"),
            Faults::Pair {
                first,
                second,
                second_node,
                timing,
            } => {
                let node = format!("{second_node:?}").to_lowercase();
                write!(f, "{first:?}/{second:?}/{node}/{timing:?}")
            }
        }
    }
}

struct CaseLimits {
    /// The sum of the faults' single limits.
    usual_outage: Duration,
    /// The time without a working holder.
    vacancy: Duration,
    /// The additional time in which the router may have an outdated entry.
    router_delay: Duration,
    is_harmless: bool,
}

struct CaseResult {
    name: String,
    outage: Duration,
    is_slow: bool,
}

impl Case {
    /// Checks the invariants, and rule 1 or 2.
    fn run(&self, seed: u64) -> CaseResult {
        let topology = Topology {
            preempt: self.preempt,
            is_traffic_local: self.workload != Workload::Cluster,
            ..self.network.topology()
        };
        let mut sim = Simulation::warmed_up(seed, NODES, topology);
        sim.redirects.clear();
        let limits = self.apply_faults(&mut sim);
        sim.run_until_router_converged(CONVERGENCE_TIMEOUT, CONVERGENCE_TIMEOUT.max(limits.router_delay));

        let name = self.to_string();
        sim.write_digest(&name);
        sim.write_outages(&name, limits.usual_outage, limits.vacancy);

        let (vacancy, limit) = (sim.longest_vacancy, limits.vacancy);
        assert!(vacancy <= limit, "{vacancy:.1?} without a holder exceeds {limit:?}");
        let (outage, limit) = (sim.longest_outage, limits.vacancy + limits.router_delay);
        assert!(outage <= limit, "an outage of {outage:.1?} exceeds {limit:?}");
        if limits.is_harmless {
            let moves = (sim.takeovers, sim.redirects.len());
            assert_eq!(moves, (0, 0), "harmless faults have moved VIPs: {:?}", sim.redirects);
        }

        CaseResult {
            name,
            outage,
            is_slow: outage > limits.usual_outage,
        }
    }

    /// Runs until the last fault has healed.
    fn apply_faults(&self, sim: &mut Simulation) -> CaseLimits {
        let mut rng = Rng(sim.seed);
        let vips = sim.vips();
        let node = sim.holders(vips[rng.index_below(vips.len())])[0];

        match self.faults {
            Faults::Single(fault, length) => {
                sim.inject(fault, node, Duration::ZERO, length);
                sim.schedule(100 * MS, SimEvent::ReportWatches);
                let mut usual_outage = outage_limit(fault, length, self.network);
                let do_pods_move = self.workload == Workload::MovingLocal;
                if do_pods_move {
                    sim.schedule(length / 2, SimEvent::MovePods);
                    usual_outage += length / 2 + CATCH_UP_TIME;
                }
                sim.run_for(length);

                CaseLimits {
                    usual_outage,
                    vacancy: usual_outage,
                    // A known limit (docs/design.md).
                    router_delay: sim.refresh_period() * u32::from(do_pods_move && self.network == Network::Delayed),
                    is_harmless: is_harmless(fault, length) && !do_pods_move,
                }
            }
            Faults::Pair {
                first,
                second,
                second_node,
                timing,
            } => {
                let [first_length, offset, second_length] = timing.choose(&mut rng);
                let distance = match second_node {
                    SecondNode::Same => 0,
                    SecondNode::Other => 1 + rng.index_below(NODES - 1),
                };
                sim.inject(first, node, Duration::ZERO, first_length);
                sim.inject(second, (node + distance) % NODES, offset, second_length);
                sim.run_for(first_length.max(offset + second_length));

                // An agent that starts while it or a peer is unresponsive doesn't know all owners, and takes their VIPs.
                let misses_owners = matches!(
                    (first, second, second_node, timing),
                    (Fault::Kill, Fault::Pause, _, Timing::Detection)
                        | (Fault::Kill, Fault::Kill, SecondNode::Other, Timing::Detection)
                );
                let usual_outage =
                    outage_limit(first, first_length, self.network) + outage_limit(second, second_length, self.network);
                CaseLimits {
                    usual_outage,
                    vacancy: usual_outage + second_length + MAX_HOLD_DOWN,
                    router_delay: sim.refresh_period(),
                    is_harmless: is_harmless(first, first_length)
                        && is_harmless(second, second_length)
                        && !misses_owners,
                }
            }
        }
    }
}

fn singles() -> Vec<Faults> {
    let lengths = [300 * MS, 1200 * MS, 6 * SECOND, 45 * SECOND];
    Fault::ALL
        .into_iter()
        .chain([Fault::DeniedWatches])
        .flat_map(|fault| lengths.map(|length| Faults::Single(fault, length)))
        .collect()
}

fn pairs() -> Vec<Faults> {
    let mut pairs = Vec::new();
    for first in Fault::ALL {
        for second in Fault::ALL {
            for timing in [Timing::Detection, Timing::Recovery, Timing::Expiry] {
                pairs.extend(
                    [SecondNode::Same, SecondNode::Other].map(|node| Faults::pair(first, second, node, timing)),
                );
            }
        }
    }
    pairs
}

fn cases(networks: &[Network], faults: &[Faults]) -> Vec<Case> {
    let mut cases = Vec::new();
    for &faults in faults {
        for &network in networks {
            cases.extend(PREEMPT_VALUES.map(|preempt| Case {
                workload: Workload::Cluster,
                network,
                preempt,
                faults,
            }));
        }
    }
    cases
}

fn check(networks: &[Network], faults: &[Faults], stride: u64) -> Vec<CaseResult> {
    run_cases(cases(networks, faults), stride, Case::run)
}

fn check_singles(stride: u64) {
    let with_workload = |workload| {
        cases(&Network::ALL, &singles())
            .into_iter()
            .map(move |case| Case { workload, ..case })
    };
    let workloads = [Workload::Cluster, Workload::Local, Workload::MovingLocal];
    run_cases(
        workloads.into_iter().flat_map(with_workload).collect(),
        stride,
        Case::run,
    );
}

fn describe_slow_cases(results: &[CaseResult]) -> Vec<String> {
    results
        .iter()
        .filter(|result| result.is_slow)
        .map(|result| format!("{}: {:.1?}", result.name, result.outage))
        .collect()
}

/// Checks rule 3, unless only selected cases have run.
fn assert_few_slow_pairs(results: &[CaseResult], max_percent: usize) {
    let slow_cases = describe_slow_cases(results);
    println!("{} of {} pairs are slow", slow_cases.len(), results.len());

    if case_filter().is_none() {
        let limit = results.len() * max_percent / 100;
        assert!(
            slow_cases.len() <= limit,
            "more than {limit} pairs are slow: {slow_cases:#?}"
        );
    }
}

#[test]
fn harmless_faults_move_no_vip() {
    let faults = [Fault::NoApi, Fault::LaggingWatches, Fault::Kill, Fault::Pause];
    check(
        &[Network::Flat],
        &faults.map(|fault| Faults::Single(fault, 6 * SECOND)),
        1,
    );
}

#[test]
fn sample_of_single_faults_heals() {
    check_singles(200);
}

#[test]
fn peers_keep_vips_while_a_returning_link_is_held_down() {
    check(&[Network::Flat], &[Faults::Single(Fault::NoCarrier, 1200 * MS)], 1);
}

#[test]
fn router_learns_the_owner_that_was_undrained_behind_a_cut() {
    let faults = Faults::pair(Fault::Drain, Fault::PeerCut, SecondNode::Same, Timing::Detection);
    let slow_cases = describe_slow_cases(&check(&[Network::Flat], &[faults], 1));
    assert!(slow_cases.is_empty(), "{slow_cases:?}");
}

#[test]
fn stopping_agent_reports_a_vip_that_it_has_just_lost() {
    let faults = Faults::pair(Fault::NoIpv4, Fault::Stop, SecondNode::Same, Timing::Detection);
    check(&[Network::Flat], &[faults], 1);
}

/// When the second node reconnects, the gossip briefly drops the first. Most peers last probed it during its hold-down.
#[test]
fn old_heartbeats_do_not_demote_a_healthy_node() {
    let mut sim = Simulation::warmed_up(0, 5, Network::Flat.topology());
    for node in [4, 1] {
        let mut others = sim.vips();
        others.retain(|vip| sim.holders(*vip) != [node]);
        sim.redirects.clear();
        sim.inject(Fault::NoCarrier, node, Duration::ZERO, 2 * SECOND);
        sim.run_for(7 * SECOND);
        assert!(
            !sim.redirects.iter().any(|(_, vip, _)| others.contains(vip)),
            "{:?}",
            sim.redirects
        );
    }
}

#[test]
fn sample_of_pairs_heals() {
    check(&[Network::Flat], &pairs(), 300);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn every_single_fault_heals() {
    check_singles(1);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn every_pair_heals() {
    assert_few_slow_pairs(&check(&[Network::Flat], &pairs(), 1), MAX_SLOW_PERCENT);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn pairs_heal_on_other_networks() {
    let networks = [Network::TwoLinks, Network::Vlan, Network::Delayed];
    assert_few_slow_pairs(&check(&networks, &pairs(), 20), MAX_SLOW_PERCENT_OF_SAMPLE);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn everyday_pairs_have_short_median_outages() {
    assert_median_outages(Network::Flat, &EVERYDAY_PAIRS);
}

/// Only a few runs need the higher [`outage_limit`] of this network.
#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn vlan_faults_have_short_median_outages() {
    let limits = [Fault::Disconnect, Fault::NoIpv4, Fault::ReceivesNothing]
        .map(|fault| [6, 45].map(|seconds| (Faults::Single(fault, seconds * SECOND), 500)));
    assert_median_outages(Network::Vlan, limits.as_flattened());
}

fn assert_median_outages(network: Network, limits_in_ms: &[(Faults, u32)]) {
    let mut failures = Vec::new();
    for &(faults, limit) in limits_in_ms {
        let medians = run_cases(cases(&[network], &[faults]), 1, |case, first_seed| {
            let mut results: Vec<_> = (first_seed..).take(MEDIAN_SEEDS).map(|seed| case.run(seed)).collect();
            results.sort_by_key(|result| result.outage);
            results.swap_remove((MEDIAN_SEEDS - 1) / 2)
        });

        for CaseResult { name, outage, .. } in medians {
            if outage > limit * MS {
                failures.push(format!("{name}: a median outage of {outage:.1?} exceeds {limit} ms"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
