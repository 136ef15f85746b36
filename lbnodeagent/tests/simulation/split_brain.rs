//! Nodes that consider each other dead: the takeover guard, competing announcements and isolation.

use std::time::Duration;

use super::harness::cases::{Fault, Network};
use super::harness::event::SimEvent;
use super::harness::topology::{ROUTER, Topology};
use super::harness::watches::ApiFault;
use super::harness::{MS, SECOND, Simulation, run_all, seeds};

const NOW: Duration = Duration::ZERO;

/// Runs a test that heals its faults, and checks that the cluster converges afterwards.
fn check(nodes: usize, topology: Topology, test: impl Fn(&mut Simulation) + Sync) {
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    run_all(&seeds(1), |seed| {
        let mut sim = Simulation::warmed_up(*seed, nodes, topology);
        assert!((1..sim.vips().len()).contains(&count_vips(&sim, 0)));
        test(&mut sim);
        sim.run_until_converged(20 * SECOND);
        sim.write_digest(&format!("{name}/seed={seed}"));
    });
}

fn count_vips(sim: &Simulation, node: usize) -> usize {
    sim.vips().into_iter().filter(|vip| sim.nodes[node].holds(*vip)).count()
}

fn assert_served_without(sim: &Simulation, node: usize) {
    for vip in sim.vips() {
        let holders = sim.holders(vip);
        assert!(holders.len() == 1 && holders != [node], "{vip} is on {holders:?}");
        assert!(sim.is_served(vip), "{vip} is not served");
    }
}

#[test]
fn node_that_hears_no_host_takes_no_vip() {
    check(3, Network::Flat.topology(), |sim| {
        let before = count_vips(sim, 0);
        sim.inject(Fault::ReceivesNothing, 0, NOW, 5 * SECOND);
        sim.run_for(4 * SECOND);
        assert_eq!(count_vips(sim, 0), before);
    });
}

/// With two nodes, the takeover guard delays the deaf node for only a second.
#[test]
fn owner_defends_its_vips_against_a_deaf_node() {
    check(2, Network::Flat.topology(), |sim| {
        sim.inject(Fault::ReceivesNothing, 0, NOW, 9 * SECOND);
        sim.run_for(8 * SECOND);
        assert_eq!(count_vips(sim, 0), sim.vips().len());
        assert!(sim.longest_outage < 500 * MS, "{:?}", sim.longest_outage);
    });
}

/// No heartbeats cross the VLAN, so only the announcements show that the other side is alive.
#[test]
fn smaller_side_yields_on_a_vlan_without_node_addresses() {
    for has_all_routers in [true, false] {
        check(
            3,
            Topology {
                has_all_routers,
                ..Network::Vlan.topology()
            },
            |sim| {
                sim.inject(Fault::Isolation, 0, NOW, 11 * SECOND);
                sim.run_for(10 * SECOND);
                assert_served_without(sim, 0);
            },
        );
    }
}

#[test]
fn node_without_the_node_network_yields_on_a_vlan() {
    check(3, Network::Vlan.topology(), |sim| {
        sim.inject(Fault::Isolation, 0, NOW, 11 * SECOND);
        sim.schedule(NOW, SimEvent::SetCut((0, 0, ROUTER), true));
        sim.schedule(11 * SECOND, SimEvent::SetCut((0, 0, ROUTER), false));
        sim.run_for(10 * SECOND);
        assert_served_without(sim, 0);
    });
}

/// A firewall drops all IP packets of the node's agent, while ARP still passes.
#[test]
fn isolated_node_releases_vips_that_other_nodes_hold() {
    check(3, Network::Flat.topology(), |sim| {
        let before = count_vips(sim, 0);
        sim.schedule(NOW, SimEvent::BlockAgent(0, true));
        sim.run_for(28 * SECOND);
        assert!(count_vips(sim, 0) >= before, "released before the timeout");

        sim.run_for(32 * SECOND);
        assert_served_without(sim, 0);
        sim.schedule(NOW, SimEvent::BlockAgent(0, false));
    });
}

#[test]
fn last_node_keeps_all_vips_without_the_api_server() {
    check(2, Network::Flat.topology(), |sim| {
        sim.inject(Fault::Crash, 1, NOW, 55 * SECOND);
        sim.inject(Fault::NoApi, 0, NOW, 55 * SECOND);
        sim.run_for(54 * SECOND);
        assert_served_without(sim, 1);
        assert!(sim.longest_outage < 500 * MS, "{:?}", sim.longest_outage);
    });
}

#[test]
fn failover_needs_no_watch_events() {
    check(3, Network::Flat.topology(), |sim| {
        for node in 0..3 {
            sim.schedule(NOW, SimEvent::SetApiFault(node, ApiFault::StoppedWatches, true));
            sim.schedule(5 * SECOND, SimEvent::SetApiFault(node, ApiFault::StoppedWatches, false));
        }
        sim.inject(Fault::Crash, 0, NOW, 3 * SECOND);
        sim.run_for(4 * SECOND);
        assert_served_without(sim, 0);
        assert!(sim.longest_outage < 500 * MS, "{:?}", sim.longest_outage);
    });
}
