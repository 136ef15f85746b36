//! Local VIPs last as long as their node's agent, and 10 to 20 minutes longer.

use std::time::Duration;

use super::harness::cases::{Fault, Network};
use super::harness::event::SimEvent;
use super::harness::topology::Topology;
use super::harness::{MS, Simulation};

const MINUTE: Duration = Duration::from_mins(1);

fn start_cluster(nodes: usize) -> Simulation {
    let topology = Topology {
        has_ipv6: false,
        ..Network::Flat.topology()
    };
    Simulation::warmed_up(0, nodes, topology)
}

/// The shortest and longest time in minutes for which the first node's kernel would keep a local VIP.
fn remaining_minutes(sim: &Simulation) -> (u64, u64) {
    let expiries = sim.nodes[0].expiries.values();
    let minutes: Vec<u64> = expiries
        .map(|at| at.saturating_duration_since(sim.now).as_secs() / 60)
        .collect();
    assert_eq!(minutes.len(), sim.vips().len(), "only the local VIPs expire");
    (*minutes.iter().min().unwrap(), *minutes.iter().max().unwrap())
}

#[test]
fn running_agent_renews_its_vips_without_the_api_server() {
    let mut sim = start_cluster(1);
    sim.inject(Fault::NoApi, 0, MS, 60 * MINUTE);
    for minute in 0..45 {
        sim.run_for(MINUTE);
        let (least, most) = remaining_minutes(&sim);
        assert!(least >= 10 && most <= 20, "minute {minute}: {least} to {most} left");
    }
}

#[test]
fn agent_that_starts_without_the_api_server_renews_what_it_finds() {
    let mut sim = start_cluster(1);
    sim.inject(Fault::NoApi, 0, MS, 60 * MINUTE);
    sim.schedule(MINUTE, SimEvent::Kill(0));
    sim.schedule(9 * MINUTE, SimEvent::Restart(0));
    for minute in 0..45 {
        sim.run_for(MINUTE);
        let (least, most) = remaining_minutes(&sim);
        assert!(least >= 4 && most <= 20, "minute {minute}: {least} to {most} left");
    }
    assert!(!sim.nodes[0].process.as_ref().unwrap().is_ready);
}

#[test]
fn vips_expire_after_their_agent() {
    let mut sim = start_cluster(1);
    sim.schedule(MS, SimEvent::Kill(0));
    sim.run_for(20 * MINUTE);
    assert_eq!(remaining_minutes(&sim), (0, 0));
}

fn reports_failed_sync(sim: &Simulation) -> bool {
    let mut text = String::new();
    let metrics = &sim.nodes[0].process.as_ref().unwrap().metrics;
    prometheus_client::encoding::text::encode(&mut text, &metrics.registry()).unwrap();
    text.contains("problem{kind=\"sync-failed\"} 1")
}

fn assert_vips_last(sim: &mut Simulation, least_minutes: u64) {
    for minute in 0..25 {
        sim.run_for(MINUTE);
        let (least, _) = remaining_minutes(sim);
        assert!(least >= least_minutes, "minute {minute}: {least} left");
    }
}

#[test]
fn agent_whose_syncs_fail_renews_its_vips_and_reports_it() {
    let mut sim = start_cluster(1);
    sim.nodes[0].refuses_snapshots = true;
    assert_vips_last(&mut sim, 10);
    assert!(reports_failed_sync(&sim));

    sim.nodes[0].refuses_snapshots = false;
    sim.run_for(MINUTE);
    assert!(!reports_failed_sync(&sim));
}

#[test]
fn agent_whose_syncs_fail_before_it_joins_renews_what_it_has_found() {
    let mut sim = start_cluster(1);
    sim.inject(Fault::NoApi, 0, MS, 60 * MINUTE);
    sim.schedule(MINUTE, SimEvent::Kill(0));
    sim.schedule(2 * MINUTE, SimEvent::Restart(0));
    sim.run_for(3 * MINUTE);

    sim.nodes[0].refuses_snapshots = true;
    assert_vips_last(&mut sim, 4);
    assert!(reports_failed_sync(&sim));
}

#[test]
fn agent_without_a_dummy_interface_keeps_its_local_vips_and_reports_it() {
    let mut sim = start_cluster(1);
    (sim.nodes[0].has_dummy, sim.nodes[0].refuses_dummy) = (false, true);
    assert_vips_last(&mut sim, 10);
    assert!(reports_failed_sync(&sim));

    sim.nodes[0].refuses_dummy = false;
    sim.run_for(MINUTE);
    assert!(sim.nodes[0].has_dummy && !reports_failed_sync(&sim));
}

#[test]
fn many_vips_are_renewed_in_small_batches() {
    let mut sim = start_cluster(1);
    sim.address_changes.clear();
    assert_vips_last(&mut sim, 10);

    let largest = sim.address_changes.iter().map(|(_, count)| *count).max().unwrap();
    assert!(
        largest <= 4 && largest < sim.vips().len(),
        "{largest} of {}",
        sim.vips().len()
    );
}
