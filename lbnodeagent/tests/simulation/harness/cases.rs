//! Named cases: a cluster, and faults that a test starts and heals.

use std::fmt::Display;
use std::time::Duration;

use crds::Family;
use regex::Regex;

use super::event::SimEvent;
use super::scenario::{Illness, Scenario, SimOptions};
use super::topology::{ROUTER, Topology};
use super::watches::ApiFault;
use super::{MS, SECOND, Simulation, first_seed, percent_of_runs, print_count, run_all};

/// The first conflict probes and health checks are over by then, and no agent is a newcomer.
const WARM_UP: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Network {
    /// One dual-stack link.
    Flat,
    /// The VIPs are on a second link.
    TwoLinks,
    /// The same without node addresses on that link.
    Vlan,
    /// One link, with a takeover delay.
    Delayed,
}

impl Network {
    pub(crate) const ALL: [Self; 4] = [Self::Flat, Self::TwoLinks, Self::Vlan, Self::Delayed];

    pub(crate) fn topology(self) -> Topology {
        let flat = Topology {
            has_routed_pool: true,
            ..Topology::PLAIN
        };
        let two_links = Topology {
            links: 2,
            has_ipv6: false,
            ..flat
        };
        match self {
            Self::Flat => flat,
            Self::TwoLinks => two_links,
            Self::Vlan => Topology {
                is_unnumbered: true,
                ..two_links
            },
            Self::Delayed => Topology {
                takeover_delay: 2 * SECOND,
                ..flat
            },
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// No frame passes, but the links keep their carrier.
    Disconnect,
    NoCarrier,
    NoIpv4,
    NoIpv6,
    Kill,
    Stop,
    Crash,
    Pause,
    /// The node is cut off from the router on the VIPs' link.
    NoRouter,
    /// Stands for all failed health checks of the node's own kernel.
    NoForwarding,
    PacketLoss,
    ReceivesNothing,
    BlockedDetector,
    BlockedAgent,
    /// The node is cut off from the next node on the VIPs' link.
    PeerCut,
    /// The node is cut off from the API server, and from all nodes in the nodes' network.
    Isolation,
    LaggingWatches,
    NoApi,
    /// Only a single fault, because pairs send no watch errors.
    DeniedWatches,
    Drain,
}

impl Fault {
    pub(crate) const ALL: [Self; 19] = [
        Self::Disconnect,
        Self::NoCarrier,
        Self::NoIpv4,
        Self::NoIpv6,
        Self::Kill,
        Self::Stop,
        Self::Crash,
        Self::Pause,
        Self::NoRouter,
        Self::NoForwarding,
        Self::PacketLoss,
        Self::ReceivesNothing,
        Self::BlockedDetector,
        Self::BlockedAgent,
        Self::PeerCut,
        Self::Isolation,
        Self::LaggingWatches,
        Self::NoApi,
        Self::Drain,
    ];
}

impl Simulation {
    /// A cluster that has converged. The seed shifts the current time against the agents' periodic work.
    pub(crate) fn warmed_up(seed: u64, nodes: usize, topology: Topology) -> Self {
        let options = SimOptions {
            nodes,
            vips: if topology.has_ipv6 { 3 } else { 6 },
            loss_percent: 0,
            scenario: Scenario::Network(topology),
            duration: WARM_UP,
        };
        let mut sim = Self::new(seed, options, true);
        let shift = sim.rng.between(MS, SECOND);
        sim.run_for(WARM_UP + shift);
        sim.assert_converged();

        sim.takeovers = 0;
        (sim.longest_outage, sim.longest_vacancy) = (Duration::ZERO, Duration::ZERO);
        sim
    }

    /// Schedules a fault that begins after `wait`, and heals after another `length`.
    pub(crate) fn inject(&mut self, fault: Fault, node: usize, wait: Duration, length: Duration) {
        let (count, vip_link) = (self.nodes.len(), self.topology().links - 1);
        let toggle = |event: &dyn Fn(bool) -> SimEvent| vec![(event(true), event(false))];
        let cut =
            |link, other: usize| toggle(&|is_on| SimEvent::SetCut((link, node.min(other), node.max(other)), is_on));
        let api = |fault| toggle(&|is_on| SimEvent::SetApiFault(node, fault, is_on));
        let illness = |it| vec![(SimEvent::SetIllness(node, Some(it)), SimEvent::EndIllness(node, it))];
        let family = |it| vec![(SimEvent::LoseFamily(node, it), SimEvent::RegainFamily(node, it))];

        let events = match fault {
            Fault::Disconnect => vec![(SimEvent::Disconnect(node), SimEvent::Reconnect(node))],
            Fault::NoCarrier => toggle(&|is_on| SimEvent::SetCarrier(node, !is_on)),
            Fault::NoIpv4 => family(Family::V4),
            Fault::NoIpv6 => family(Family::V6),
            Fault::Kill => vec![(SimEvent::Kill(node), SimEvent::Restart(node))],
            Fault::Stop => vec![(SimEvent::Stop(node), SimEvent::Restart(node))],
            Fault::Crash => vec![(SimEvent::Crash(node), SimEvent::Restart(node))],
            Fault::Pause => vec![(SimEvent::Pause(node, length), SimEvent::Resume(node))],
            Fault::NoRouter => cut(vip_link, ROUTER),
            Fault::NoForwarding => illness(Illness::NoForwarding),
            Fault::PacketLoss => illness(Illness::PacketLoss),
            Fault::ReceivesNothing => illness(Illness::ReceivesNothing),
            Fault::BlockedDetector => toggle(&|is_on| SimEvent::BlockDetector(node, is_on)),
            Fault::BlockedAgent => toggle(&|is_on| SimEvent::BlockAgent(node, is_on)),
            Fault::PeerCut => cut(vip_link, (node + 1) % count),
            Fault::Isolation => {
                let peers = (0..count).filter(|peer| *peer != node);
                peers
                    .flat_map(|peer| cut(0, peer))
                    .chain(api(ApiFault::Unreachable))
                    .collect()
            }
            Fault::LaggingWatches => api(ApiFault::LaggingWatches),
            Fault::NoApi => api(ApiFault::Unreachable),
            Fault::DeniedWatches => api(ApiFault::DeniedWatches),
            Fault::Drain => toggle(&|is_on| SimEvent::SetDrained(node, is_on)),
        };

        for (begin, heal) in events {
            self.schedule(wait, begin);
            self.schedule(wait + length, heal);
        }
    }
}

/// Runs one in `stride` cases, or all whose names match the regular expression in `SIMULATION_CASES`. A case's name and
/// `SIMULATION_FIRST_SEED` determine its seed and whether it is in the sample, so adding cases changes no others.
/// A `SIMULATION_PERCENT` above 100 enlarges the sample.
pub(crate) fn run_cases<C: Display + Sync, T: Send>(
    mut cases: Vec<C>,
    stride: u64,
    run: impl Fn(&C, u64) -> T + Sync,
) -> Vec<T> {
    let seed_of = |case: &C| fixed_seed(case) + first_seed();
    let total = cases.len();
    if let Some(pattern) = case_filter() {
        cases.retain(|case| pattern.is_match(&case.to_string()));
    } else {
        let stride = (stride * 100).div_ceil(percent_of_runs().max(100));
        // Usually 0, but no seed may leave the sample empty.
        let remainder = cases.iter().map(|case| seed_of(case) % stride).min().unwrap();
        cases.retain(|case| seed_of(case) % stride == remainder);
    }

    print_count(cases.len(), total, "cases");
    run_all(&cases, |case| run(case, seed_of(case)))
}

pub(crate) fn case_filter() -> Option<Regex> {
    let pattern = std::env::var("SIMULATION_CASES").ok()?;
    Some(Regex::new(&pattern).unwrap())
}

/// The upper half of the name's FNV-1a hash.
fn fixed_seed(case: &impl Display) -> u64 {
    case.to_string()
        .into_bytes()
        .into_iter()
        .map(u64::from)
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ byte).wrapping_mul(0x0100_0000_01b3)
        })
        >> 32
}
