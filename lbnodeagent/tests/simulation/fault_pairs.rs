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

/// The agent can't act, while its node keeps serving.
const AGENT_AWAY: &[Fault] = &[Fault::Kill, Fault::Stop, Fault::Pause, Fault::BlockedAgent];
/// The node stops serving some or all of its VIPs.
const NODE_DOWN: &[Fault] = &[
    Fault::Disconnect,
    Fault::NoCarrier,
    Fault::NoIpv4,
    Fault::NoIpv6,
    Fault::Crash,
    Fault::NoRouter,
    Fault::ReceivesNothing,
];

/// A fault from the left and one from the right, in either order, may extend an outage by this many seconds. The first
/// matching row applies.
const DOUBLE_FAULT_OUTAGES: &[(&[Fault], &[Fault], u32)] = &[
    // In a split brain, the router's choice fails, and the other side can't notice that. Unlike a real router, the
    // simulated one never asks again, so the outage lasts until the split has healed and the owners have announced.
    (&[Fault::Isolation], &[Fault::Crash], 14),
    (&[Fault::Isolation], NODE_DOWN, 10),
    (&[Fault::PeerCut], &[Fault::Stop], 8),
    (&[Fault::PeerCut], NODE_DOWN, 5),
    (&[Fault::Isolation], AGENT_AWAY, 3),
    // An agent that has restarted while cut off answers heartbeats before it is able to announce its VIPs.
    (&[Fault::Kill], &[Fault::Disconnect, Fault::ReceivesNothing], 8),
    // Only the slower kernel probes detect the failure, or the missing agent is the one that has to react.
    (&[Fault::Pause], &[Fault::NoIpv4, Fault::ReceivesNothing], 5),
    (AGENT_AWAY, NODE_DOWN, 3),
    (&[Fault::BlockedDetector], &[Fault::NoIpv4, Fault::ReceivesNothing], 2),
    // A restarted agent doesn't know the absent one, or a VIP is assigned to an agent that is away.
    (&[Fault::Kill], &[Fault::Kill], 6),
    (AGENT_AWAY, AGENT_AWAY, 2),
    (&[Fault::Drain], &[Fault::Kill, Fault::Pause], 1),
    // The successor of the drained node doesn't get the gossip, or can't serve.
    (&[Fault::Drain], &[Fault::NoIpv4], 5),
    (&[Fault::Drain], &[Fault::NoRouter], 1),
    // The last healthy node can't tell that it isn't the one that is cut off.
    (&[Fault::ReceivesNothing], &[Fault::Disconnect], 2),
    // Without gossip, the peers learn of the node's state only from its IPv6 heartbeats.
    (&[Fault::NoIpv4], &[Fault::NoCarrier, Fault::NoIpv6], 1),
    // Without preemption, a node that has just returned waits for a peer that it still misses.
    (&[Fault::Isolation], &[Fault::PeerCut], 1),
];
/// An agent behind a firewall takes all VIPs after 30 s, and soon releases them because it is isolated. Their owners
/// announce them again within this time.
const LATE_RECLAIM_TIME: Duration = Duration::from_secs(10);

/// The longest time for which one fault may interrupt a VIP.
fn outage_limit(fault: Fault, length: Duration, network: Network) -> Duration {
    let detection = match fault {
        Fault::BlockedAgent if length > 30 * SECOND => LATE_RECLAIM_TIME,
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
                outage_limit(fault, length, self.network)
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

                outage_limit(first, first_length, self.network)
                    + outage_limit(second, second_length, self.network)
                    + listed_outage(first, second)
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

fn listed_outage(first: Fault, second: Fault) -> Duration {
    let row = DOUBLE_FAULT_OUTAGES.iter().find(|(left, right, _)| {
        [(first, second), (second, first)]
            .iter()
            .any(|(one, other)| left.contains(one) && right.contains(other))
    });
    row.map_or(Duration::ZERO, |(_, _, seconds)| SECOND * *seconds)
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
        is_same_node: true,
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
    check(&[Network::Flat], &pairs(), 1);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn pairs_heal_on_other_networks() {
    check(&[Network::TwoLinks, Network::Vlan, Network::Delayed], &pairs(), 20);
}
