//! The LBNodes list what their agents gossip for elections, and that costs no extra writes.

use liveness::candidates::election_flags;

use super::harness::cases::{Fault, Network};
use super::harness::{MS, SECOND, Simulation};

const NODES: usize = 5;

fn start_cluster() -> Simulation {
    let mut sim = Simulation::warmed_up(0, NODES, Network::Flat.topology());
    sim.run_for(20 * SECOND);
    sim
}

fn reaches_pods(sim: &Simulation, node: usize) -> bool {
    let (_, status) = sim.lbnode_writes.iter().rfind(|(writer, _)| *writer == node).unwrap();
    let flags = status.election.as_ref().unwrap().flags;
    assert_eq!(flags, election_flags(&sim.nodes[node].meta), "node {node}");
    flags.reaches_pods
}

#[test]
fn lbnode_follows_the_gossiped_flags() {
    let mut sim = start_cluster();
    assert!((0..NODES).all(|node| reaches_pods(&sim, node)));

    sim.nodes[0].has_proxy_rules = false;
    sim.run_for(30 * SECOND);
    assert!(!reaches_pods(&sim, 0) && reaches_pods(&sim, 1));
}

#[test]
fn steady_cluster_only_renews_its_lbnodes() {
    let mut sim = start_cluster();
    sim.lbnode_writes.clear();
    sim.run_for(60 * SECOND);
    assert_eq!(sim.lbnode_writes.len(), NODES);
}

#[test]
fn failover_does_not_change_the_survivors_inputs() {
    let mut sim = start_cluster();
    let before = sim.lbnode_writes.pop().unwrap().1.election.clone();
    sim.lbnode_writes.clear();
    sim.inject(Fault::Crash, 0, MS, 60 * SECOND);
    sim.run_for(30 * SECOND);

    assert!(before.is_some() && !sim.lbnode_writes.is_empty());
    for (node, status) in &sim.lbnode_writes {
        assert_eq!(status.election, before, "node {node}");
    }
}
