//! Nodes that pause, die or stop in a cluster with a takeover delay.

use std::time::Duration;

use decisions::Uptime;

use super::harness::event::SimEvent;
use super::harness::rng::Rng;
use super::harness::scenario::{Scenario, SimOptions};
use super::harness::topology::Topology;
use super::harness::{MS, SECOND, Simulation, seeds, simulate, simulate_twins};

const DELAY: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(8);
/// All nodes have their VIPs and have passed their health checks by then.
const FAULT_AT: Uptime = Uptime::from_secs(7);

/// The seed chooses the size of the cluster, and shifts the script against the rounds of the agents.
fn options(seed: u64, script: &[(Duration, SimEvent)]) -> SimOptions {
    let start = FAULT_AT + Rng(seed).between(MS, SECOND);
    let script: Vec<_> = script.iter().map(|(at, event)| (start + *at, *event)).collect();
    SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 6,
        loss_percent: 0,
        duration: script.iter().map(|(at, _)| *at).max().unwrap().since_start() + DELAY + 3 * SECOND,
        scenario: Scenario::Network(Topology {
            links: 1 + usize::from(seed % 3 == 1),
            has_ipv6: seed.is_multiple_of(2),
            takeover_delay: DELAY,
            script: script.leak(),
            ..Topology::PLAIN
        }),
    }
}

/// For long scripts: two or three nodes, and no wait for a delay at the end.
fn small_options(seed: u64, script: &[(Duration, SimEvent)]) -> SimOptions {
    let mut options = options(seed, script);
    options.nodes = 2 + usize::from(seed % 2 == 1);
    options.duration -= DELAY;
    options
}

fn cut(node: usize, at: Duration) -> Vec<(Duration, SimEvent)> {
    vec![
        (at, SimEvent::Disconnect(node)),
        (at + PAUSE, SimEvent::Reconnect(node)),
    ]
}

fn assert_nothing_happened(sim: &Simulation) {
    let seed = sim.seed;
    let changes: Vec<_> = sim.address_changes.iter().filter(|(at, _)| *at > FAULT_AT).collect();
    assert!(changes.is_empty(), "seed {seed}: {changes:?}");
    assert!(sim.problems.is_empty(), "seed {seed}: {:?}", sim.problems);
    assert!(sim.dead_nodes.is_empty(), "seed {seed}: {:?}", sim.dead_nodes);
    assert!(!sim.has_forwarding_failed, "seed {seed}");
    sim.assert_converged();
}

#[test]
fn frozen_node_keeps_its_vips() {
    let mut script = cut(0, Duration::ZERO);
    script.push((Duration::ZERO, SimEvent::Pause(0, PAUSE)));
    simulate(6, |seed| options(seed, &script), assert_nothing_happened);
}

/// Its agent runs, and gets no replies from peers and gateway. The second cut gets the whole delay again.
#[test]
fn node_that_is_cut_twice_keeps_its_vips() {
    let script = [cut(0, Duration::ZERO), cut(0, PAUSE + 3 * SECOND)].concat();
    simulate(6, |seed| options(seed, &script), assert_nothing_happened);
}

#[test]
fn node_without_carrier_keeps_its_vips() {
    let mut script = cut(0, Duration::ZERO);
    script.push((Duration::ZERO, SimEvent::SetCarrier(0, false)));
    script.push((PAUSE, SimEvent::SetCarrier(0, true)));
    simulate(6, |seed| options(seed, &script), assert_nothing_happened);
}

/// Takes the link of node 0 down and up for 15 s, and then down for a whole [`PAUSE`].
fn flaps_then_pause(down: Duration, up: Duration, loses_carrier: bool) -> Vec<(Duration, SimEvent)> {
    let mut script = Vec::new();
    let mut add_outage = |from: Duration, until: Duration| {
        script.extend([(from, SimEvent::Disconnect(0)), (until, SimEvent::Reconnect(0))]);
        if loses_carrier {
            script.push((from, SimEvent::SetCarrier(0, false)));
            script.push((until, SimEvent::SetCarrier(0, true)));
        }
    };

    let mut at = Duration::ZERO;
    while at < 15 * SECOND {
        add_outage(at, at + down);
        at += down + up;
    }
    add_outage(at, at + PAUSE);
    script
}

fn flaps(seed: u64) -> SimOptions {
    let patterns = [(4000, 1000), (1000, 4000), (5000, 7000), (500, 500)];
    let (down, up) = patterns[usize::try_from(seed % 4).unwrap()];
    let script = flaps_then_pause(down * MS, up * MS, seed.is_multiple_of(2) == (seed % 8 < 4));
    small_options(seed, &script)
}

/// Clients notice the first flaps. The long outage at the end must no longer reach them.
#[test]
fn flapping_link_fails_over() {
    simulate_twins(&seeds(4), flaps, |sim, unranked| {
        let outage = sim.longest_outage;
        let may_go_unnoticed = sim.seed % 4 == 3;
        if !may_go_unnoticed {
            assert_eq!(sim.find_cost_of_ranking(unranked), None);
            assert!(outage < 6 * SECOND, "seed {}: {outage:?}", sim.seed);
        }
        assert!(outage <= PAUSE, "seed {}: {outage:?}", sim.seed);
    });
}

/// The failure detector adapts to these outages, so the long one at the end gets the whole delay.
#[test]
fn flaps_of_half_a_second_can_go_unnoticed() {
    simulate_twins(&[60_003], flaps, |sim, _| {
        assert_eq!(sim.longest_outage, PAUSE);
        sim.assert_converged();
    });
}

/// A virtual machine stutters like this while its memory is copied.
#[test]
fn node_that_stutters_before_a_pause_keeps_its_vips() {
    let script = flaps_then_pause(300 * MS, 6 * SECOND, false);
    simulate(1, |seed| small_options(seed, &script), assert_nothing_happened);
}

/// Nodes that die with their watchers cost one delay too.
#[test]
fn dead_nodes_are_replaced_soon_after_the_delay() {
    let crashes = |seed: u64| {
        let count = if seed % 4 == 3 { 4 } else { 1 };
        let script: Vec<_> = (0..count).map(|node| (Duration::ZERO, SimEvent::Crash(node))).collect();
        options(seed, &script)
    };

    simulate(6, crashes, |sim| {
        sim.assert_converged();
        assert!(sim.dead_nodes.contains("node0"), "seed {}", sim.seed);
        let outage = sim.longest_outage;
        assert!(
            (DELAY..DELAY + SECOND).contains(&outage),
            "seed {}: {outage:?}",
            sim.seed
        );
    });
}

#[test]
fn stopping_agent_hands_over_without_the_delay() {
    let script = [(Duration::ZERO, SimEvent::Stop(0)), (SECOND, SimEvent::Crash(0))];
    simulate(
        4,
        |seed| options(seed, &script),
        |sim| {
            sim.assert_converged();
            assert_eq!(sim.longest_outage, Duration::ZERO, "seed {}", sim.seed);
        },
    );
}

/// A node whose agent was killed still answers ARP, but no heartbeats. A firewall that blocks the heartbeat port has
/// the same symptoms, so the peers could mistake one for the other.
#[test]
fn killed_agent_causes_no_report_of_a_closed_port() {
    let script = [(Duration::ZERO, SimEvent::Kill(0))];
    simulate(
        4,
        |seed| options(seed, &script),
        |sim| {
            assert!(sim.problems.is_empty(), "seed {}: {:?}", sim.seed, sim.problems);
        },
    );
}
