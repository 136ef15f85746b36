//! Many simultaneous cuts between nodes and routers on two links.

use std::time::Duration;

use super::harness::scenario::SimOptions;
use super::harness::slow_runs::assert_few_slow_runs;
use super::harness::topology::{CutPlan, Topology};
use super::harness::{SECOND, Simulation, seeds, simulate_twins};
use super::networks::{TWO_LINKS, options};

const RANDOM_CUTS: Topology = Topology {
    cuts: CutPlan::Random,
    ..TWO_LINKS
};
/// A standby can hand a VIP back this long before its owner is demoted ("Rare cases" in docs/design.md).
const MAX_DEMOTION_DELAY: Duration = Duration::from_secs(5);

fn small_cluster(seed: u64) -> SimOptions {
    options([4, 5, 6, 9][usize::try_from(seed % 4).unwrap()], RANDOM_CUTS, 15)
}

/// Describes the outage that the ranking by health has caused, if any, and checks that it ends in time.
fn check_outages(sim: &mut Simulation, unranked: &Simulation) -> Option<String> {
    let reason = sim.find_cost_of_ranking(unranked)?;
    let mut affected = sim.vips();
    affected.retain(|vip| sim.has_served_less(unranked, *vip));

    for &vip in &affected {
        let extra = sim.downtime(vip).saturating_sub(unranked.downtime(vip));
        assert!(extra < MAX_DEMOTION_DELAY, "the ranking costs {vip} {extra:?}");
    }

    let deadline = sim.now + sim.refresh_period();
    while let Some(vip) = affected.iter().find(|vip| !sim.is_served(**vip)) {
        assert!(sim.now < deadline, "{vip} stays down");
        sim.run_for(SECOND);
    }
    Some(reason)
}

fn check_random_cuts(count: u64, options: impl Fn(u64) -> SimOptions + Sync) {
    let runs = simulate_twins(&seeds(count), options, |sim, unranked| {
        (sim.seed, check_outages(sim, unranked))
    });
    assert_few_slow_runs(&runs);
}

#[test]
fn random_cuts_keep_the_rules() {
    check_random_cuts(8, small_cluster);
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn random_cuts_of_fifty_nodes_keep_the_rules() {
    check_random_cuts(6, |seed| options([20, 50][usize::from(seed % 2 == 1)], RANDOM_CUTS, 15));
}
