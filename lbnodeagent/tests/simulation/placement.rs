//! VIPs that follow Pods, labels and preferred nodes.

use super::harness::scenario::{FAULT_WINDOW, MAX_OVERLAP, Scenario, SimOptions};
use super::harness::{SECOND, simulate};

#[test]
fn vip_follows_pods_with_and_without_forwarding() {
    let options = |seed: u64| SimOptions {
        nodes: 3 + usize::try_from(seed / 2 % 4).unwrap(),
        vips: 4,
        loss_percent: 0,
        scenario: Scenario::MovingPods,
        duration: 20 * SECOND,
    };

    let moved = simulate(40, options, |sim| {
        sim.assert_converged();
        let (outage, overlap) = (sim.longest_outage, sim.longest_overlap);
        assert!(outage < SECOND, "seed {}: {outage:?}", sim.seed);
        assert!(overlap < MAX_OVERLAP, "seed {}: {overlap:?}", sim.seed);
        let changes = sim.address_changes.iter().filter(|(at, _)| *at >= FAULT_WINDOW.0);
        (sim.seed % 2 == 1, changes.count())
    });

    for cannot_forward in [false, true] {
        let follows = moved.iter().any(|(it, changes)| *it == cannot_forward && *changes > 0);
        assert!(follows || moved.len() == 1, "{moved:?}");
    }
}

/// A node that receives one of two changes later than the others takes a VIP for a moment, and the neighbours send
/// there. The right owner announces it again before that node releases it.
#[test]
fn vips_follow_node_labels() {
    let options = |seed: u64| SimOptions {
        nodes: 4 + usize::try_from(seed % 4).unwrap(),
        vips: 4,
        loss_percent: 0,
        scenario: Scenario::ChangingLabels,
        duration: 20 * SECOND,
    };

    simulate(60, options, |sim| {
        sim.assert_converged();
        let (outage, overlap) = (sim.longest_outage, sim.longest_overlap);
        // Several changes at nearly the same time may reach the last owner after the first one has released the VIP.
        assert!(outage < SECOND, "seed {}: {outage:?}", sim.seed);
        assert!(overlap < MAX_OVERLAP, "seed {}: {overlap:?}", sim.seed);
    });
}

#[test]
fn preferred_node_regains_vips_gracefully() {
    let options = |seed: u64| SimOptions {
        nodes: 3 + usize::try_from(seed % 5).unwrap(),
        vips: 4,
        loss_percent: 0,
        scenario: Scenario::PreferredNodeCrashes,
        duration: 30 * SECOND,
    };

    simulate(20, options, |sim| {
        sim.assert_converged();
        assert!(
            sim.longest_outage < SECOND,
            "seed {}: {:?}",
            sim.seed,
            sim.longest_outage
        );
        assert!(
            sim.longest_overlap < MAX_OVERLAP,
            "seed {}: {:?}",
            sim.seed,
            sim.longest_overlap
        );
    });
}
