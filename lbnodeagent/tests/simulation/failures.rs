//! Nodes that fail, pause, reboot or are firewalled.

use std::time::Duration;

use super::harness::scenario::{FAULT_WINDOW, Scenario, SimOptions};
use super::harness::slow_runs::assert_few_slow_runs;
use super::harness::{SECOND, Simulation, seeds, simulate, simulate_seeds, simulate_twins};

/// A single failed node is replaced in a tenth of a second. If several fail or freeze together, the next candidate waits
/// until gossip has removed those before it.
const USUAL_OUTAGE: Duration = Duration::from_secs(2);
/// Failover takes up to 3 s longer if an agent is unresponsive too.
const MAX_VACANCY: Duration = Duration::from_millis(3500);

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
    assert!(sim.longest_outage < USUAL_OUTAGE, "{:?}", sim.longest_outage);
}

/// Returns why a run has missed the usual limits, if it has. It must then have had several faults, and recover by
/// the next periodic announcement.
fn check_recovery(sim: &mut Simulation, unranked: &Simulation) -> Option<String> {
    let long_outage = (sim.longest_outage >= USUAL_OUTAGE).then(|| format!("down for {:?}", sim.longest_outage));
    let reason = long_outage
        .or(sim.find_divergence())
        .or(sim.find_cost_of_ranking(unranked));
    if let Some(reason) = &reason {
        assert!(sim.random_faults > 1, "{reason}");
        sim.run_until_converged(sim.refresh_period());
        assert!(
            sim.longest_vacancy < MAX_VACANCY,
            "no holder for {:?}",
            sim.longest_vacancy
        );
    }
    sim.assert_converged();
    reason
}

#[test]
fn random_failures_converge_with_short_outages() {
    let runs = simulate_twins(&seeds(120), random_failures, |sim, unranked| {
        let reason = check_recovery(sim, unranked);
        ((sim.longest_outage, sim.seed), (sim.seed, reason))
    });
    let (mut outages, reasons): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
    assert_few_slow_runs(&reasons);

    // `SIMULATION_SEED` may select a run without an outage.
    if outages.len() > 1 {
        outages.retain(|(outage, _)| !outage.is_zero());
    }
    outages.sort();
    println!(
        "{} outages: median {:?}, 99 % {:?}, worst, with their seeds, {:?}",
        outages.len(),
        outages[outages.len() / 2].0,
        outages[outages.len() * 99 / 100].0,
        &outages[outages.len().saturating_sub(5)..]
    );
}

/// One of eight nodes loses its IPv6 address, and crashes 0.2 s later.
#[test]
fn crash_just_after_an_alert_fails_over() {
    simulate_seeds(&[1_798_794_527], random_failures, check_random_failures);
}

/// A node regains its IPv6 address, and can't tell the new owner of its VIP until both have IPv4.
#[test]
fn ipv6_vip_has_one_holder_once_gossip_works_again() {
    simulate_seeds(&[1_798_794_551, 50_688], random_failures, check_random_failures);
}

#[test]
fn peers_that_fall_silent_within_a_second_have_separate_probe_budgets() {
    let seeds = [1_798_794_290, 1_798_794_579, 50_839, 51_315, 51_590];
    simulate_seeds(&seeds, random_failures, |sim| {
        check_random_failures(sim);
        let probes = sim.rules.peak_kernel_probes;
        assert!((4..=3 * (sim.nodes.len() - 1)).contains(&probes), "{probes} probes");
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
        duration: FAULT_WINDOW.1.since_start() + SECOND,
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
