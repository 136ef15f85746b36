//! Every fault alone, and every ordered pair of faults, on three nodes.
//!
//! After healing, each VIP must have exactly one holder, which the router and the Service know. No node may report an
//! address conflict, the only report for which the allocator changes a Service's address. A pair may interrupt a VIP
//! for as long as its two faults may one after the other. The exceptions are listed in [`DOUBLE_FAULT_OUTAGES`].
//! Harmless faults must move no VIP.

mod exceptions;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use self::exceptions::{DOUBLE_FAULT_OUTAGES, PINNED_CASES, matching_rows};
use super::harness::cases::{Fault, Network, fixed_seed, is_fixed_run, run_cases};
use super::harness::rng::Rng;
use super::harness::scenario::AGENT_RESTART_GRACE;
use super::harness::topology::Topology;
use super::harness::{MS, SECOND, Simulation, run_all};

const NODES: usize = 3;
const PREEMPT_VALUES: [bool; 2] = [true, false];
/// A node that has failed a health check repeatedly ranks last for a while. Its VIPs are served meanwhile.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(40);

/// An agent behind a firewall takes all VIPs after 30 s, and soon releases them because it is isolated. Their owners
/// announce them again within this time.
const LATE_RECLAIM_TIME: Duration = Duration::from_secs(10);

/// The longest time for which one fault may interrupt a VIP.
fn outage_limit(fault: Fault, length: Duration, network: Network) -> Duration {
    let detection = match fault {
        Fault::BlockedAgent if length > AGENT_RESTART_GRACE => LATE_RECLAIM_TIME,
        Fault::Stop | Fault::Drain | Fault::LaggingWatches | Fault::NoApi | Fault::Kill | Fault::Pause => {
            return Duration::ZERO;
        }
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
        Fault::LaggingWatches | Fault::NoApi => true,
        Fault::Kill | Fault::Pause => length < AGENT_RESTART_GRACE,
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

struct Case {
    network: Network,
    preempt: bool,
    faults: Faults,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/preempt={}/", self.network, self.preempt)?;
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

/// The rows of [`DOUBLE_FAULT_OUTAGES`] without which a case would have failed.
type NeededRows = Mutex<BTreeSet<usize>>;

/// The limits for a case, before any allowance from [`DOUBLE_FAULT_OUTAGES`] is added.
struct CaseLimits {
    outage_limit: Duration,
    is_harmless: bool,
}

impl Case {
    fn run(&self, seed: u64, needed_rows: &NeededRows) -> Simulation {
        let topology = Topology {
            preempt: self.preempt,
            ..self.network.topology()
        };
        let mut sim = Simulation::warmed_up(seed, NODES, topology);
        sim.redirects.clear();
        let expected = self.apply_faults(&mut sim);

        let mut rows = matching_rows(self.faults);
        let allowance = rows.iter().map(|(_, allowance)| *allowance).max().unwrap_or_default();
        sim.run_until_converged(CONVERGENCE_TIMEOUT.max(allowance));

        let (outage, limit) = (sim.longest_outage, expected.outage_limit + allowance);
        assert!(outage <= limit, "an outage of {outage:.1?} exceeds {limit:?}");
        if expected.is_harmless {
            let moves = (sim.takeovers, sim.redirects.len());
            assert_eq!(moves, (0, 0), "harmless faults have moved VIPs: {:?}", sim.redirects);
        }

        rows.retain(|(_, allowance)| outage <= expected.outage_limit + *allowance);
        if outage > expected.outage_limit
            && let [(row, _)] = rows[..]
        {
            needed_rows.lock().unwrap().insert(row);
        }
        sim
    }

    /// Runs until the last fault has healed.
    fn apply_faults(&self, sim: &mut Simulation) -> CaseLimits {
        let mut rng = Rng(sim.seed);
        let vips = sim.vips();
        let node = sim.holders(vips[rng.index_below(vips.len())])[0];

        match self.faults {
            Faults::Single(fault, length) => {
                sim.inject(fault, node, Duration::ZERO, length);
                sim.run_for(length);
                CaseLimits {
                    outage_limit: outage_limit(fault, length, self.network),
                    is_harmless: is_harmless(fault, length),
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
                CaseLimits {
                    outage_limit: outage_limit(first, first_length, self.network)
                        + outage_limit(second, second_length, self.network),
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
        .map(|fault| lengths.map(|length| Faults::Single(fault, length)))
        .concat()
}

fn pairs() -> Vec<Faults> {
    let mut pairs = Vec::new();
    for first in Fault::ALL {
        for second in Fault::ALL {
            for timing in [Timing::Detection, Timing::Recovery, Timing::Expiry] {
                pairs.extend([SecondNode::Same, SecondNode::Other].map(|second_node| Faults::Pair {
                    first,
                    second,
                    second_node,
                    timing,
                }));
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
                network,
                preempt,
                faults,
            }));
        }
    }
    cases
}

/// Returns the rows that were needed.
fn check(networks: &[Network], faults: &[Faults], stride: u64) -> BTreeSet<usize> {
    let needed_rows = NeededRows::default();
    run_cases(cases(networks, faults), stride, |case, seed| {
        case.run(seed, &needed_rows)
    });
    needed_rows.into_inner().unwrap()
}

fn check_pinned_cases() -> BTreeSet<usize> {
    let needed_rows = NeededRows::default();
    let mut pinned = cases(&Network::ALL, &pairs());
    let first_seeds = |case: &Case| {
        let name = case.to_string();
        PINNED_CASES
            .iter()
            .filter(move |(other, _)| *other == name)
            .map(|(_, seed)| *seed)
    };
    pinned.retain(|case| first_seeds(case).next().is_some());
    assert_eq!(
        pinned.iter().flat_map(first_seeds).count(),
        PINNED_CASES.len(),
        "a pinned case doesn't exist"
    );

    run_all(&pinned, |case| {
        for first_seed in first_seeds(case) {
            case.run(fixed_seed(case) + first_seed, &needed_rows);
        }
    });
    needed_rows.into_inner().unwrap()
}

#[test]
fn pinned_pairs_stay_within_their_limits() {
    check_pinned_cases();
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
    check(&Network::ALL, &singles(), 200);
}

#[test]
fn peers_keep_vips_while_a_returning_link_is_held_down() {
    check(&[Network::Flat], &[Faults::Single(Fault::NoCarrier, 1200 * MS)], 1);
}

#[test]
fn router_learns_the_owner_that_was_undrained_behind_a_cut() {
    let faults = Faults::Pair {
        first: Fault::Drain,
        second: Fault::PeerCut,
        second_node: SecondNode::Same,
        timing: Timing::Detection,
    };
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
    check(&Network::ALL, &singles(), 1);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn every_pair_heals() {
    let mut needed_rows = check(&[Network::Flat], &pairs(), 1);
    needed_rows.extend(check(
        &[Network::TwoLinks, Network::Vlan, Network::Delayed],
        &pairs(),
        20,
    ));

    if is_fixed_run() {
        needed_rows.extend(check_pinned_cases());
        let rows = DOUBLE_FAULT_OUTAGES.iter().enumerate();
        let unused: Vec<_> = rows.filter(|(index, _)| !needed_rows.contains(index)).collect();
        assert!(unused.is_empty(), "no case needs these exceptions: {unused:?}");
    }
}
