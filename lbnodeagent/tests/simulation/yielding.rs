//! A node without an agent yields its VIPs, and peers take them early if that is harmless.

use std::time::Duration;

use super::harness::cases::{Fault, Network};
use super::harness::event::SimEvent;
use super::harness::scenario::AGENT_RESTART_GRACE;
use super::harness::topology::Topology;
use super::harness::{MS, SECOND, Simulation, seeds};

const LONG: Duration = Duration::from_mins(1);

/// Runs a test on clusters of two to four nodes, and passes it the owner of the first VIP.
fn for_clusters(topology: Topology, test: impl Fn(&mut Simulation, usize)) {
    for seed in seeds(15) {
        let topology = Topology {
            preempt: seed % 2 == 0,
            ..topology
        };
        let mut sim = Simulation::warmed_up(seed, 2 + usize::try_from(seed % 3).unwrap(), topology);
        let owner = sim.holders(sim.vips()[0])[0];
        (sim.takeovers, sim.longest_outage) = (0, Duration::ZERO);
        test(&mut sim, owner);
    }
}

/// Checks that exactly one node answers for each VIP and gets its traffic. Returns the number that `node` answers for.
fn count_answers(sim: &Simulation, node: usize) -> usize {
    for vip in sim.vips() {
        let answering = (0..sim.nodes.len()).filter(|node| sim.answers_for(*node, vip));
        assert_eq!(answering.count(), 1, "seed {}: {vip}", sim.seed);
        assert!(sim.is_served(vip), "seed {}: {vip}", sim.seed);
    }
    sim.vips().iter().filter(|vip| sim.answers_for(node, **vip)).count()
}

#[test]
fn vips_leave_a_killed_agent_within_seconds_and_return_without_an_outage() {
    for_clusters(Network::Flat.topology(), |sim, owner| {
        sim.inject(Fault::Kill, owner, MS, LONG);
        sim.run_for(3 * SECOND);
        for _ in 0..5 {
            assert_eq!(count_answers(sim, owner), 0, "seed {}", sim.seed);
            sim.run_for(10 * SECOND);
        }
        sim.run_for(10 * SECOND);
        sim.run_until_converged(10 * SECOND);
        assert_eq!(sim.longest_outage, Duration::ZERO, "seed {}", sim.seed);
    });
}

#[test]
fn other_owners_keep_their_vips_for_the_grace_period() {
    let without_rules = Topology {
        has_yield_rules: false,
        ..Network::Flat.topology()
    };
    for (topology, fault) in [
        (Network::Flat.topology(), Fault::Pause),
        (Network::Flat.topology(), Fault::BlockedAgent),
        (without_rules, Fault::Kill),
        // No DSR works there, so a move would break connections.
        (Network::Vlan.topology(), Fault::Kill),
    ] {
        for_clusters(topology, |sim, owner| {
            sim.inject(fault, owner, MS, LONG);
            sim.run_for(AGENT_RESTART_GRACE.saturating_sub(5 * SECOND));
            assert_eq!(sim.takeovers, 0, "seed {}: {fault:?}", sim.seed);
        });
    }
}

#[test]
fn paused_agent_yields_after_the_grace_period_but_not_in_its_next_pause() {
    for_clusters(Network::Flat.topology(), |sim, owner| {
        sim.inject(Fault::Pause, owner, MS, LONG);
        sim.run_for(AGENT_RESTART_GRACE + 5 * SECOND);
        assert_eq!(count_answers(sim, owner), 0, "seed {}", sim.seed);
        sim.run_for(AGENT_RESTART_GRACE);
        sim.run_until_converged(10 * SECOND);

        let held = count_answers(sim, owner);
        sim.inject(Fault::Pause, owner, MS, LONG);
        sim.run_for(10 * SECOND);
        assert_eq!(count_answers(sim, owner), held, "seed {}", sim.seed);
    });
}

#[test]
fn vips_are_served_after_all_agents_have_ended_one_after_another() {
    for last_fault in [Fault::Kill, Fault::Stop] {
        for_clusters(Network::Flat.topology(), |sim, owner| {
            sim.inject(Fault::Kill, owner, MS, 2 * LONG);
            sim.run_for(5 * SECOND);
            for node in (0..sim.nodes.len()).filter(|node| *node != owner) {
                sim.inject(last_fault, node, MS, 2 * LONG);
                sim.run_for(5 * SECOND);
            }
            sim.run_for(LONG);
            count_answers(sim, owner);
        });
    }
}

#[test]
fn local_vip_stays_with_its_only_pod_and_then_follows_it() {
    let topology = Topology {
        is_traffic_local: true,
        ..Network::Flat.topology()
    };
    for_clusters(topology, |sim, _| {
        let owner = *sim.pods.first().unwrap();
        let held = count_answers(sim, owner);
        sim.inject(Fault::Kill, owner, MS, LONG);
        sim.run_for(10 * SECOND);
        assert_eq!(count_answers(sim, owner), held, "seed {}", sim.seed);

        sim.pods = [(owner + 1) % sim.nodes.len()].into();
        for node in 0..sim.nodes.len() {
            sim.schedule(MS, SimEvent::SyncPods(node));
        }
        sim.run_for(3 * SECOND);
        assert_eq!(count_answers(sim, owner), 0, "seed {}", sim.seed);
    });
}

#[test]
fn agent_that_returns_without_the_api_server_answers_at_once() {
    for_clusters(Network::Flat.topology(), |sim, owner| {
        let vip = sim.vips()[0];
        sim.inject(Fault::NoApi, owner, MS, LONG);
        sim.inject(Fault::Kill, owner, MS, 5 * SECOND);
        sim.run_for(6 * SECOND);
        assert!(sim.answers_for(owner, vip), "seed {}", sim.seed);

        // The node would otherwise lose the VIPs that it hasn't yielded, when the grace period ends.
        sim.run_for(10 * SECOND);
        assert!(sim.nodes[owner].answers_probes, "seed {}", sim.seed);
        sim.run_for(LONG);
        sim.run_until_converged(10 * SECOND);
        assert_eq!(sim.longest_outage, Duration::ZERO, "seed {}", sim.seed);
    });
}

#[test]
fn node_never_yields_while_its_new_agent_waits_for_the_api_server() {
    for_clusters(Network::Flat.topology(), |sim, owner| {
        sim.inject(Fault::NoApi, owner, MS, LONG);
        sim.inject(Fault::Kill, owner, MS, 300 * MS);
        sim.run_for(5 * SECOND);
        let (vip, peer) = (sim.vips()[0], (owner + 1) % sim.nodes.len());
        sim.broadcast_claim(peer, vip);
        sim.run_for(SECOND);
        assert!(sim.answers_for(owner, vip), "seed {}", sim.seed);
    });
}
