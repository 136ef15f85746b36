//! Every fault alone, and every ordered pair of faults, on three nodes.
//!
//! After healing, each VIP must have exactly one holder, which the router and the Service know. No node may report an
//! address conflict, the only report for which the allocator changes a Service's address. A pair may interrupt a VIP
//! for as long as its two faults may one after the other. The exceptions are listed in [`DOUBLE_FAULT_OUTAGES`].

use std::fmt;
use std::time::Duration;

use super::harness::cases::{Fault, Network, run_cases};
use super::harness::rng::Rng;
use super::harness::topology::Topology;
use super::harness::{MS, SECOND, Simulation};

const NODES: usize = 3;
const PREEMPT_VALUES: [bool; 2] = [true, false];
/// A node that has failed a health check repeatedly ranks last for a while. Its VIPs are served meanwhile.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(40);

const DOUBLE_FAULT_OUTAGES: &[(&[Fault], &[Fault])] = &[];

/// The longest time for which one fault may interrupt a VIP.
fn outage_limit(fault: Fault, network: Network) -> Duration {
    let detection = match fault {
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
        Fault::NoRouter | Fault::NoForwarding => 6 * SECOND,
        // Agents measure packet loss only in subnets in which they have addresses.
        Fault::PacketLoss if network == Network::Vlan => 60 * SECOND,
        Fault::PacketLoss => 15 * SECOND,
    };
    detection + network.topology().takeover_delay
}

/// When the second fault of a pair begins.
#[derive(Clone, Copy, Debug)]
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
        is_same_node: bool,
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
                is_same_node,
                timing,
            } => {
                let node = if is_same_node { "same" } else { "other" };
                write!(f, "{first:?}/{second:?}/{node}/{timing:?}")
            }
        }
    }
}

impl Case {
    fn run(&self, seed: u64) -> Simulation {
        let topology = Topology {
            preempt: self.preempt,
            ..self.network.topology()
        };
        let mut sim = Simulation::warmed_up(seed, NODES, topology);
        let mut rng = Rng(seed);
        let vips = sim.vips();
        let node = sim.holders(vips[rng.index_below(vips.len())])[0];

        let limit = match self.faults {
            Faults::Single(fault, length) => {
                sim.inject(fault, node, Duration::ZERO, length);
                sim.run_for(length);
                outage_limit(fault, self.network)
            }
            Faults::Pair {
                first,
                second,
                is_same_node,
                timing,
            } => {
                let [first_length, offset, second_length] = timing.choose(&mut rng);
                let distance = if is_same_node {
                    0
                } else {
                    1 + rng.index_below(NODES - 1)
                };
                sim.inject(first, node, Duration::ZERO, first_length);
                sim.inject(second, (node + distance) % NODES, offset, second_length);
                sim.run_for(first_length.max(offset + second_length));

                let excused = if is_listed(first, second) {
                    second_length
                } else {
                    Duration::ZERO
                };
                outage_limit(first, self.network) + outage_limit(second, self.network) + excused
            }
        };

        sim.run_until_converged(CONVERGENCE_TIMEOUT);
        assert!(
            sim.longest_outage <= limit,
            "an outage of {:.1?} exceeds {limit:?}",
            sim.longest_outage
        );
        sim
    }
}

fn is_listed(first: Fault, second: Fault) -> bool {
    let matches = |one, other| {
        DOUBLE_FAULT_OUTAGES
            .iter()
            .any(|(left, right)| left.contains(one) && right.contains(other))
    };
    matches(&first, &second) || matches(&second, &first)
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
                pairs.extend([true, false].map(|is_same_node| Faults::Pair {
                    first,
                    second,
                    is_same_node,
                    timing,
                }));
            }
        }
    }
    pairs
}

fn check(networks: &[Network], faults: &[Faults], stride: u64) {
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
    run_cases(cases, stride, Case::run);
}

#[test]
fn sample_of_single_faults_heals() {
    check(&Network::ALL, &singles(), 100);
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
    check(&[Network::Flat], &pairs(), 1);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn pairs_heal_on_other_networks() {
    check(&[Network::TwoLinks, Network::Vlan, Network::Delayed], &pairs(), 20);
}
