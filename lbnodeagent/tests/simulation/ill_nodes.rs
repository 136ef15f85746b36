//! Nodes that live, but cannot serve. An address on such a node counts as an outage.

use std::time::Duration;

use super::harness::cases::{Fault, Network};
use super::harness::scenario::{Illness, Scenario, SimOptions};
use super::harness::{SECOND, Simulation, run_all, seeds, simulate, simulate_seeds};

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
    for illness in HOST_FAULTS {
        simulate(6, options(Scenario::IllNodes(illness), 2, 28), |sim| {
            let outage = sim.longest_outage;
            assert!(outage < 6 * SECOND, "seed {}: {illness:?}: {outage:?}", sim.seed);
        });
    }
}

/// In a pair, the gateway has to miss requests too. It gets few of them, so that takes longer in some runs.
/// With four nodes, a second one starts losing packets 5 s later, and may take the first one's VIPs before it is demoted.
#[test]
fn healthy_node_serves_while_packets_are_lost() {
    let is_slow = simulate(6, options(Scenario::IllNodes(Illness::PacketLoss), 2, 28), |sim| {
        let is_slow = sim.longest_outage >= 15 * SECOND;
        match sim.nodes.len() {
            2 => {}
            3 => assert!(!is_slow, "{:?}", sim.longest_outage),
            _ => assert!(sim.longest_outage < 20 * SECOND, "{:?}", sim.longest_outage),
        }
        is_slow
    });
    assert!(
        is_slow.iter().filter(|it| **it).count() <= is_slow.len() / 10,
        "{is_slow:?}"
    );
}

/// The node is demoted before its agent is stopped, 16 s after the fault began.
#[test]
fn pair_detects_packet_loss_although_the_gateway_keeps_answering() {
    simulate_seeds(
        &[1_798_794_291],
        options(Scenario::IllNodes(Illness::PacketLoss), 2, 28),
        |sim| {
            assert!(
                (15 * SECOND..16 * SECOND).contains(&sim.longest_outage),
                "{:?}",
                sim.longest_outage
            );
        },
    );
}

#[test]
fn pair_detects_packet_loss_within_thirty_seconds() {
    let mut outages = run_all(&seeds(4), |seed| {
        let mut sim = Simulation::warmed_up(*seed, 2, Network::Flat.topology());
        sim.inject(Fault::PacketLoss, 0, Duration::ZERO, 90 * SECOND);
        while !sim.vips().iter().all(|vip| sim.holders(*vip) == [1]) {
            sim.run_for(SECOND);
            assert!(sim.longest_outage < 30 * SECOND, "seed {seed}");
        }
        sim.longest_outage
    });
    outages.sort();
    println!(
        "median {:.1?}, worst {:.1?}",
        outages[outages.len() / 2],
        outages[outages.len() - 1]
    );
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
