//! A Service that is recreated, grows, or has its Pods moved.

use std::net::IpAddr;
use std::time::Duration;

use super::harness::event::SimEvent;
use super::harness::scenario::{BURST_VIPS, FAULT_WINDOW, Scenario, SimOptions};
use super::harness::topology::Topology;
use super::harness::{MS, SECOND, Simulation, simulate};

#[test]
fn recreated_service_gets_one_event_per_vip() {
    let options = |seed: u64| SimOptions {
        nodes: 2 + usize::try_from(seed % 4).unwrap(),
        vips: 3,
        loss_percent: 0,
        scenario: Scenario::RecreatedService,
        duration: Duration::from_secs(15),
    };

    simulate(20, options, |sim| {
        sim.assert_converged();
        let mut announce_events: Vec<_> = sim
            .announce_events
            .iter()
            .filter(|(uid, ..)| *uid == sim.service_uid())
            .map(|(_, node, message)| (*node, message.clone()))
            .collect();
        announce_events.sort();

        let owner = |vip: &IpAddr| sim.nodes.iter().position(|node| node.holds(*vip)).unwrap();
        let count_events = |vip: &IpAddr| {
            let is_about_vip =
                |(node, message): &&(usize, String)| *node == owner(vip) && message.contains(&format!("{vip} "));
            announce_events.iter().filter(is_about_vip).count()
        };
        assert!(
            sim.vips().iter().all(|vip| count_events(vip) == 1),
            "seed {}: {announce_events:?}",
            sim.seed
        );
        assert_eq!(
            announce_events.len(),
            sim.vips().len(),
            "seed {}: {announce_events:?}",
            sim.seed
        );
    });
}

#[test]
fn burst_of_new_vips_is_batched() {
    let options = |_| SimOptions {
        nodes: 1,
        vips: 1,
        loss_percent: 0,
        scenario: Scenario::GrowingService,
        duration: Duration::from_secs(8),
    };

    simulate(1, options, |sim| {
        let (begin, end) = FAULT_WINDOW;
        let changed: Vec<_> = sim.address_changes.iter().filter(|(at, _)| *at >= begin).collect();
        let (Some(first), Some(last)) = (changed.first(), changed.last()) else {
            panic!("nothing changed")
        };
        assert_eq!((*first, *last), (&(begin, 2), &(end, 2)), "{changed:?}");
        let (times, added) = (changed.len(), changed.iter().map(|(_, count)| count).sum::<usize>());
        assert_eq!(added, 2 * (usize::from(BURST_VIPS) + 1), "{changed:?}");
        assert!(times <= 4, "a look each 100 ms is enough: {changed:?}");
    });
}

/// The alert for flapping VIPs ignores these moves. The second one arrives while the agents are batching changes.
#[test]
fn batched_moves_are_attributed_to_pods() {
    let topology = Topology {
        is_traffic_local: true,
        ..Topology::PLAIN
    };
    let mut sim = Simulation::warmed_up(0, 3, topology);
    for (pod_node, pause) in [(2, 20 * MS), (0, SECOND)] {
        sim.pods = [pod_node].into();
        for node in 0..3 {
            sim.schedule(Duration::ZERO, SimEvent::SyncPods(node));
        }
        sim.run_for(pause);
    }

    let pod_moves = sim.nodes[2].process.as_ref().unwrap().metrics.pod_moves.get();
    assert_eq!(usize::try_from(pod_moves), Ok(sim.vips().len()));
}
