//! ServiceGroups with `preempt: false`: a VIP stays on its node for as long as that node is healthy and eligible.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;

use super::harness::cases::{Fault, Network, run_cases};
use super::harness::event::SimEvent;
use super::harness::topology::{NodeSetup, Topology};
use super::harness::watches::ApiFault;
use super::harness::{MS, SECOND, Simulation};

const NOW: Duration = Duration::ZERO;
/// Longer than the hold-down of a link, a demotion, and the time in which an agent is a newcomer.
const SETTLE_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Story {
    /// A node fails for this long and returns.
    Return(Fault, Duration),
    Join,
    /// After a failover and the node's return, each agent in turn is killed or stopped, and restarted.
    Restarts(Fault),
    /// After a failover and the node's return, the successor fails.
    SecondFailover,
    /// The field changes from true to false, and later back.
    Switch,
    /// The cluster splits in half for this long.
    Split(Duration),
    /// After a failover and the node's return, all nodes fail for this long, and then return within this interval.
    AllReturn(Fault, Duration, Duration),
}

/// Whose watches stop for the whole story.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stale {
    Nobody,
    Victim,
    Everybody,
}

struct Case {
    network: Network,
    nodes: usize,
    story: Story,
    stale: Stale,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?}/nodes={}/{:?}/stale={:?}",
            self.network, self.nodes, self.story, self.stale
        )
    }
}

impl Case {
    fn run(&self, seed: u64) {
        const ABSENT: &[(Uptime, SimEvent)] = &[(Uptime::ZERO, SimEvent::Crash(0))];
        let topology = Topology {
            preempt: matches!(self.story, Story::Switch),
            // An early takeover would move the VIPs of a killed agent. `Story::Return` covers that.
            has_yield_rules: !matches!(self.story, Story::Restarts(Fault::Kill)),
            script: if matches!(self.story, Story::Join) { ABSENT } else { &[] },
            ..self.network.topology()
        };
        let mut sim = Simulation::warmed_up(seed, self.nodes, topology);
        let victim = owners(&sim)[0];

        self.stop_watches(&mut sim, victim, true);
        match self.story {
            Story::Return(fault, length) => fail_and_return(&mut sim, victim, fault, length),
            Story::Join => assert_moves_nothing(&mut sim, SimEvent::Restart(0)),
            Story::Restarts(fault) => restart_agents(&mut sim, victim, fault),
            Story::SecondFailover => fail_twice(&mut sim, victim),
            Story::Switch => switch_field(&mut sim, victim),
            Story::Split(length) => split(&mut sim, length),
            Story::AllReturn(fault, length, interval) => fail_all(&mut sim, victim, fault, length, interval),
        }

        let before = (owners(&sim), sim.takeovers);
        self.stop_watches(&mut sim, victim, false);
        sim.run_until_converged(SETTLE_TIME);
        assert_eq!((owners(&sim), sim.takeovers), before, "VIPs moved after the story");
        sim.write_digest(&self.to_string());
    }

    fn stop_watches(&self, sim: &mut Simulation, victim: usize, is_stopped: bool) {
        let nodes = match self.stale {
            Stale::Nobody => 0..0,
            Stale::Victim => victim..victim + 1,
            Stale::Everybody => 0..self.nodes,
        };
        for node in nodes {
            sim.schedule(NOW, SimEvent::SetApiFault(node, ApiFault::StoppedWatches, is_stopped));
        }
    }
}

/// The owner of each VIP. Fails unless exactly one node holds and serves it.
fn owners(sim: &Simulation) -> Vec<usize> {
    let owner = |vip| {
        let holders = sim.holders(vip);
        assert!(holders.len() == 1, "{vip} is on {holders:?} at {:.1?}", sim.now);
        assert!(sim.is_served(vip), "{vip} is not served at {:.1?}", sim.now);
        holders[0]
    };
    sim.vips().into_iter().map(owner).collect()
}

fn assert_moves_nothing(sim: &mut Simulation, event: SimEvent) {
    let before = (owners(sim), sim.takeovers);
    sim.schedule(NOW, event);
    sim.run_for(SETTLE_TIME);
    assert_eq!((owners(sim), sim.takeovers), before, "{event:?} moved VIPs");
}

/// Even a brief announcement by the returning node would reset connections, so the router's entries are checked.
fn fail_and_return(sim: &mut Simulation, node: usize, fault: Fault, length: Duration) {
    let before = owners(sim);
    sim.redirects.clear();
    sim.inject(fault, node, NOW, length);
    sim.run_for(length + SETTLE_TIME);

    // Shorter faults may heal before they are detected.
    let has_failed_over = length >= 12 * SECOND && !matches!(fault, Fault::Kill | Fault::Stop | Fault::Pause);
    for (vip, owner) in sim.vips().into_iter().zip(before) {
        let redirects: Vec<_> = sim.redirects.iter().filter(|(_, ip, _)| *ip == vip).collect();
        let allowed = usize::from(owner == node && has_failed_over)..=usize::from(owner == node);
        assert!(
            allowed.contains(&redirects.len()),
            "node{node} failed, and a VIP of node{owner} moved: {redirects:?}"
        );
    }
}

fn restart_agents(sim: &mut Simulation, victim: usize, fault: Fault) {
    fail_and_return(sim, victim, Fault::Crash, 4 * SECOND);
    (sim.takeovers, sim.longest_outage) = (0, Duration::ZERO);

    for node in 0..sim.nodes.len() {
        fail_and_return(sim, node, fault, 2 * SECOND);
    }
    assert_eq!(sim.longest_outage, Duration::ZERO);
    // A stopping agent hands its VIPs over if connections can follow them.
    if fault == Fault::Kill || sim.topology().is_unnumbered {
        assert_eq!(sim.takeovers, 0, "a restart moved VIPs");
    }
}

fn fail_twice(sim: &mut Simulation, victim: usize) {
    fail_and_return(sim, victim, Fault::NoCarrier, 4 * SECOND);
    let successor = owners(sim)[0];
    fail_and_return(sim, successor, Fault::NoCarrier, 4 * SECOND);

    let limit = sim.topology().takeover_delay + 250 * MS;
    assert!(sim.longest_outage < limit, "a failover took {:?}", sim.longest_outage);
}

/// The restart of a switch, or of all agents at once. The node without VIPs returns first.
fn fail_all(sim: &mut Simulation, victim: usize, fault: Fault, mut length: Duration, interval: Duration) {
    fail_and_return(sim, victim, Fault::Crash, 4 * SECOND);
    let before = owners(sim);
    sim.redirects.clear();

    let count = sim.nodes.len();
    for node in victim..victim + count {
        sim.inject(fault, node % count, NOW, length);
        length += interval / u32::try_from(count - 1).unwrap();
    }
    sim.run_for(length + SETTLE_TIME);
    assert_eq!(owners(sim), before);
    assert_eq!(sim.redirects, []);
}

fn switch_field(sim: &mut Simulation, victim: usize) {
    let elected = owners(sim);
    assert_moves_nothing(sim, SimEvent::SetPreempt(false));
    fail_and_return(sim, victim, Fault::Crash, 4 * SECOND);
    assert_ne!(owners(sim), elected);

    sim.schedule(NOW, SimEvent::SetPreempt(true));
    sim.run_for(3 * SECOND);
    assert_eq!(owners(sim), elected);
}

/// Both halves take all VIPs. Five seconds after they meet again, the caller expects one holder for each.
fn split(sim: &mut Simulation, length: Duration) {
    let count = sim.nodes.len();
    for link in 0..sim.topology().links {
        for left in 0..count / 2 {
            for right in count / 2..count {
                sim.schedule(NOW, SimEvent::SetCut((link, left, right), true));
                sim.schedule(length, SimEvent::SetCut((link, left, right), false));
            }
        }
    }
    sim.run_for(length + 5 * SECOND);
}

fn stories() -> Vec<(Story, Stale)> {
    let with_api = [
        Story::Join,
        Story::Switch,
        Story::Restarts(Fault::Kill),
        Story::Restarts(Fault::Stop),
    ];
    let (mut with_api, mut without_api) = (with_api.to_vec(), vec![Story::SecondFailover]);
    for length in [300, 800, 1500, 3000, 6000, 12_000, 45_000].map(Duration::from_millis) {
        let to_story = |fault| Story::Return(fault, length);
        with_api.extend([Fault::Crash, Fault::Kill, Fault::Stop, Fault::Drain].map(to_story));
        without_api.extend([Fault::Disconnect, Fault::NoCarrier, Fault::NoRouter, Fault::Pause].map(to_story));
        without_api.push(Story::Split(length));
    }
    for length in [3 * SECOND, 45 * SECOND] {
        let switch_restarts = [NOW, 300 * MS, 2 * SECOND].map(|it| Story::AllReturn(Fault::NoCarrier, length, it));
        without_api.extend(switch_restarts);
        with_api.extend([NOW, 4 * SECOND].map(|interval| Story::AllReturn(Fault::Kill, length, interval)));
    }

    let mut stories: Vec<_> = with_api.into_iter().map(|story| (story, Stale::Nobody)).collect();
    for story in without_api {
        stories.extend([Stale::Nobody, Stale::Victim, Stale::Everybody].map(|stale| (story, stale)));
    }
    stories
}

fn check(networks: &[Network], sizes: &[usize], stride: u64) {
    let mut cases = Vec::new();
    for (story, stale) in stories() {
        for &network in networks {
            cases.extend(sizes.iter().map(|&nodes| Case {
                network,
                nodes,
                story,
                stale,
            }));
        }
    }
    run_cases(cases, stride, Case::run);
}

/// The last node can't tell whether it is the one that is cut off, and must not wait to find out.
#[test]
fn failover_without_a_gateway_is_immediate() {
    let topology = Topology {
        preempt: false,
        setup: NodeSetup::RouteInOtherTable,
        ..Network::Flat.topology()
    };
    let mut sim = Simulation::warmed_up(0, 2, topology);
    fail_and_return(&mut sim, 1, Fault::Crash, 12 * SECOND);
    assert!(sim.longest_outage < 250 * MS, "{:?}", sim.longest_outage);
}

/// Lists travel over IPv4, and heartbeats over both families. The IPv6 VIPs return to their default owner.
#[test]
fn agents_without_gossip_fall_back_to_the_default_election_together() {
    // The delays cover the interval between two polls.
    run_cases(vec![0, 700, 1400], 1, |&delay: &u32, seed| {
        let mut sim = Simulation::warmed_up(seed, 3, Network::Flat.topology());
        let vip = sim.vips().into_iter().find(IpAddr::is_ipv6).unwrap();
        sim.schedule(NOW, SimEvent::SetPreempt(false));
        sim.run_for(SECOND);
        let default_owner = sim.holders(vip)[0];
        fail_and_return(&mut sim, default_owner, Fault::NoIpv6, 2 * SECOND);
        let holder = sim.holders(vip)[0];
        assert_ne!(holder, default_owner);

        sim.inject(Fault::NoIpv4, holder, delay * MS, SETTLE_TIME);
        sim.run_for(SETTLE_TIME);
        assert_eq!(sim.holders(vip), [default_owner]);
        assert!(sim.longest_vacancy < 500 * MS, "{:?}", sim.longest_vacancy);
    });
}

#[test]
fn switch_restart_moves_no_vips() {
    let case = Case {
        network: Network::Flat,
        nodes: 3,
        story: Story::AllReturn(Fault::NoCarrier, 3 * SECOND, 300 * MS),
        stale: Stale::Nobody,
    };
    run_cases(vec![case], 1, Case::run);
}

#[test]
fn sample_of_stories_leaves_vips_in_place() {
    check(&[Network::Flat, Network::Vlan], &[2, 3], 140);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn every_story_leaves_vips_in_place() {
    check(&[Network::Flat, Network::Vlan], &[2, 3], 1);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn other_clusters_leave_vips_in_place() {
    check(&[Network::TwoLinks, Network::Delayed], &[2, 3], 2);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn larger_clusters_leave_vips_in_place() {
    check(&Network::ALL, &[4, 5, 6, 7], 10);
}
