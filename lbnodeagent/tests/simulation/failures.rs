//! Nodes that fail, pause, reboot or are firewalled.

use std::time::Duration;

use super::harness::scenario::{FAULT_WINDOW, Scenario, SimOptions};
use super::harness::{SECOND, Simulation, simulate, simulate_seeds};

/// Routine announcements take up to 4 s per VIP and family.
const REFRESH_TIME_PER_VIP: Duration = Duration::from_secs(4);

fn random_failures(seed: u64) -> SimOptions {
    SimOptions {
        // In larger clusters not every node probes every other one.
        nodes: if seed % 16 == 15 {
            8
        } else {
            2 + usize::try_from(seed % 4).unwrap()
        },
        vips: 3,
        loss_percent: [0, 0, 1, 5][usize::try_from(seed / 4 % 4).unwrap()],
        scenario: Scenario::RandomFailures,
        duration: Duration::from_secs(16),
    }
}

fn check_random_failures(sim: &Simulation) {
    sim.assert_converged();
    // A single failed node is replaced in a tenth of a second. If several fail or freeze together, the outage takes
    // up to a second: the next candidate waits until gossip has removed those before it.
    assert!(
        sim.longest_outage < 2 * SECOND + sim.rules.unnoticed_downtime,
        "seed {}: nobody for {:?}",
        sim.seed,
        sim.longest_outage
    );
}

#[test]
fn random_failures_converge_with_short_outages() {
    let outages = simulate(120, random_failures, |sim| {
        check_random_failures(sim);
        (sim.longest_outage, sim.seed)
    });

    let mut outages: Vec<(Duration, u64)> = outages.into_iter().filter(|(outage, _)| !outage.is_zero()).collect();
    outages.sort();
    println!(
        "{} outages: median {:?}, 99 % {:?}, worst, with their seeds, {:?}",
        outages.len(),
        outages[outages.len() / 2].0,
        outages[outages.len() * 99 / 100].0,
        &outages[outages.len().saturating_sub(5)..]
    );
}

/// One of two nodes reboots while the other's agent restarts. It briefly takes the other node's only IPv6 VIP.
#[test]
fn agents_that_restart_together_recover_with_the_next_announcement() {
    simulate_seeds(&[1_798_750_104], random_failures, |sim| {
        check_random_failures(sim);
        assert!(
            !sim.rules.unnoticed_downtime.is_zero(),
            "the seed no longer shows this outage"
        );
        assert!(sim.longest_outage < REFRESH_TIME_PER_VIP, "{:?}", sim.longest_outage);
    });
}

/// One node crashes. Within a second, another one's agent stops without being able to gossip.
#[test]
fn two_silent_nodes_get_three_kernel_probes_each() {
    simulate_seeds(&[1_798_750_082], random_failures, |sim| {
        check_random_failures(sim);
        assert_eq!(sim.rules.peak_kernel_probes, 2 * 3);
    });
}

#[test]
fn failover_precedes_kernel_snapshot() {
    let options = |_| SimOptions {
        nodes: 3,
        vips: 8,
        loss_percent: 0,
        scenario: Scenario::LateProxy,
        duration: FAULT_WINDOW.1 + SECOND,
    };

    simulate(10, options, |sim| {
        assert_eq!(sim.snapshot_came_first, Some(false), "seed {}", sim.seed);
    });
}

#[test]
fn live_owner_survives_loss_delay_and_pauses() {
    let options = |seed: u64, scenario| SimOptions {
        nodes: if seed % 8 == 7 { 8 } else { 3 },
        vips: 3,
        loss_percent: [0, 1, 5, 10][usize::try_from(seed % 4).unwrap()],
        scenario,
        duration: Duration::from_secs(15),
    };

    let check = |sim: &Simulation| {
        sim.assert_converged();
        assert_eq!(sim.wrong_takeovers, 0, "seed {}", sim.seed);
    };

    simulate(40, |seed| options(seed, Scenario::BusyNodes), check);
    simulate(24, |seed| options(seed, Scenario::PacedBusyNodes), check);
}

/// The other nodes consider it dead and take over, until gossip overrules them. Only they know that the neighbours were
/// redirected.
#[test]
fn firewalled_owner_regains_its_neighbors() {
    let options = |seed: u64| SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::FirewalledNode,
        duration: Duration::from_secs(25),
    };
    simulate(20, options, Simulation::assert_converged);
}

#[test]
fn rebooted_node_waits_for_kube_proxy() {
    let options = |seed: u64| SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::LateProxy,
        duration: Duration::from_secs(30),
    };

    simulate(12, options, |sim| {
        sim.assert_converged();
        // Only the node's failure causes an outage; kube-proxy takes four seconds and more.
        assert!(
            sim.longest_outage < 2 * SECOND,
            "seed {}: nobody for {:?}",
            sim.seed,
            sim.longest_outage
        );
    });
}

#[test]
fn cluster_without_kube_proxy_elects_owners() {
    let options = |seed: u64| SimOptions {
        nodes: 1 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::NoProxy,
        duration: Duration::from_secs(10),
    };
    simulate(8, options, Simulation::assert_converged);
}
