//! Many simultaneous cuts between nodes and routers on two links.

use std::net::IpAddr;
use std::time::Duration;

use super::failures::{REFRESH_INTERVAL, REFRESH_TIME_PER_VIP};
use super::harness::cases::is_fixed_run;
use super::harness::scenario::SimOptions;
use super::harness::topology::{CutPlan, ROUTER, Topology, link_of};
use super::harness::{SECOND, Simulation, seeds, simulate_twins};
use super::networks::{TWO_LINKS, options};

const RANDOM_CUTS: Topology = Topology {
    cuts: CutPlan::Random,
    ..TWO_LINKS
};
const MAX_DEMOTION_DELAY: Duration = Duration::from_secs(5);

/// The outages that "A second link" in docs/failover-reference.md allows.
#[derive(Debug, PartialEq)]
enum Limit {
    /// The standby hands a VIP back before an owner that has lost both gateways is demoted.
    LateDemotion,
    /// The router keeps the MAC address of a standby that is cut off from the owner on both links.
    OutdatedMac,
}

fn small_cluster(seed: u64) -> SimOptions {
    options([4, 5, 6, 9][usize::try_from(seed % 4).unwrap()], RANDOM_CUTS, 15)
}

/// Returns the documented limit that explains why a VIP has served less with the ranking by health.
fn explain_outage(sim: &Simulation, unranked: &Simulation, vip: IpAddr) -> Option<Limit> {
    if sim.awaits_refresh(vip) {
        return Some(Limit::OutdatedMac);
    }

    // Without the ranking, the original owner still holds the VIP.
    let nodes = || 0..sim.nodes.len();
    let is_owner_cut_off = nodes().filter(|node| unranked.nodes[*node].holds(vip)).any(|owner| {
        (0..RANDOM_CUTS.links).all(|link| sim.is_cut(link, owner, ROUTER))
            && nodes().any(|peer| sim.is_cut(link_of(vip), owner, peer))
    });
    (is_owner_cut_off && sim.is_served(vip)).then_some(Limit::LateDemotion)
}

/// Checks that the ranking by health causes only documented outages, and that they end in time. Returns their causes.
fn check_outages(sim: &mut Simulation, unranked: &Simulation) -> Vec<Limit> {
    let mut affected = sim.vips();
    affected.retain(|vip| sim.has_served_less(unranked, *vip));

    let mut limits = Vec::new();
    for &vip in &affected {
        let extra = sim.downtime(vip).saturating_sub(unranked.downtime(vip));
        let limit = explain_outage(sim, unranked, vip).filter(|_| extra < MAX_DEMOTION_DELAY);
        limits.push(limit.unwrap_or_else(|| panic!("the ranking leaves {vip} unserved, or costs it {extra:?}")));
    }

    let deadline = sim.now + REFRESH_INTERVAL + REFRESH_TIME_PER_VIP * u32::try_from(sim.vips().len()).unwrap();
    while let Some(vip) = affected.iter().find(|vip| !sim.is_served(**vip)) {
        assert!(sim.now < deadline, "{vip} stays down");
        sim.run_for(SECOND);
    }
    limits
}

fn check_random_cuts(count: u64, options: impl Fn(u64) -> SimOptions + Sync) {
    let runs = simulate_twins(&seeds(count), options, |sim, unranked| {
        (sim.seed, check_outages(sim, unranked))
    });

    let slow_runs: Vec<_> = runs.iter().filter(|(_, limits)| !limits.is_empty()).collect();
    println!(
        "{} of {} runs recover slowly: {slow_runs:?}",
        slow_runs.len(),
        runs.len()
    );
    let limit = if is_fixed_run() { 0 } else { 2 + runs.len() / 50 };
    assert!(slow_runs.len() <= limit, "more than {limit} runs recover slowly");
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

#[test]
fn owner_without_both_gateways_is_demoted_soon_after_a_handback() {
    simulate_twins(&[70_233, 1_798_812_834], small_cluster, |sim, unranked| {
        assert_eq!(check_outages(sim, unranked), [Limit::LateDemotion]);
    });
}

/// The owner announces the VIP when the standby leaves the gossip, 3 ms before the standby's last announcement.
#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn last_announcement_of_a_detached_standby_is_corrected_by_the_next_refresh() {
    simulate_twins(&[1_798_812_823], small_cluster, |sim, unranked| {
        assert_eq!(check_outages(sim, unranked), [Limit::OutdatedMac]);
        assert!(sim.now > REFRESH_INTERVAL, "the documented limit is outdated");
    });
}
