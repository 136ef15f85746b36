//! Nodes that live, but cannot serve. An address on such a node counts as an outage.

use super::harness::scenario::{Illness, Scenario, SimOptions};
use super::harness::{SECOND, simulate};

const HOST_FAULTS: [Illness; 4] = [
    Illness::NoRouter,
    Illness::NoRoute,
    Illness::NoForwarding,
    Illness::Firewall,
];

fn options(scenario: Scenario, least_nodes: usize, seconds: u32) -> impl Fn(u64) -> SimOptions {
    move |seed| SimOptions {
        nodes: least_nodes + usize::try_from(seed % 3).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario,
        duration: seconds * SECOND,
    }
}

#[test]
fn healthy_node_serves_while_fault_lasts() {
    let limits = HOST_FAULTS.map(|illness| (illness, 6)).into_iter();
    for (illness, seconds) in limits.chain([(Illness::PacketLoss, 15)]) {
        simulate(6, options(Scenario::IllNodes(illness), 2, 28), |sim| {
            let outage = sim.longest_outage;
            assert!(outage < seconds * SECOND, "seed {}: {illness:?}: {outage:?}", sim.seed);
        });
    }
}

/// Half of the nodes lose their default routes, and then one of their agents restarts.
#[test]
fn restarted_agent_without_route_stays_demoted_in_small_clusters() {
    let options_for_seed = |seed| SimOptions {
        nodes: if seed % 4 == 3 { 4 } else { 2 },
        ..options(Scenario::IllNodes(Illness::NoRoute), 2, 32)(seed)
    };
    simulate(8, options_for_seed, |sim| {
        assert!(
            sim.longest_outage < 6 * SECOND,
            "seed {}: {:?}",
            sim.seed,
            sim.longest_outage
        );
    });
}

#[test]
fn node_that_receives_nothing_draws_no_vip() {
    simulate(6, options(Scenario::IllNodes(Illness::ReceivesNothing), 3, 20), |sim| {
        assert!(
            sim.longest_outage < SECOND,
            "seed {}: {:?}",
            sim.seed,
            sim.longest_outage
        );
    });
}

#[test]
fn fault_of_all_nodes_moves_nothing() {
    for illness in HOST_FAULTS {
        simulate(9, options(Scenario::SharedIllness(illness), 1, 20), |sim| {
            assert_eq!(sim.takeovers, 0, "seed {}: {illness:?}", sim.seed);
            sim.assert_converged();
        });
    }
}

#[test]
fn agent_without_api_server_gets_no_vip() {
    simulate(6, options(Scenario::RebootWithoutApi, 2, 15), |sim| {
        assert!(
            sim.longest_outage < SECOND,
            "seed {}: {:?}",
            sim.seed,
            sim.longest_outage
        );
    });
}
