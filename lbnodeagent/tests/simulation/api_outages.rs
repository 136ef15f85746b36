//! Tests of agents whose API server is slow or unreachable.

use kube::runtime::watcher;
use lbnodeagent::agent::AgentInput;

use super::harness::cases::{Fault, Network};
use super::harness::event::SimEvent;
use super::harness::topology::Topology;
use super::harness::watches::ApiFault;
use super::harness::{MS, SECOND, Simulation};

const POD_NODE: usize = 1;

fn start_cluster() -> Simulation {
    let topology = Topology {
        has_ipv6: false,
        ..Network::Flat.topology()
    };
    let mut sim = Simulation::warmed_up(0, 2, topology);
    sim.schedule(100 * MS, SimEvent::ReportWatches);
    sim
}

fn count_fallback_seconds(sim: &mut Simulation, seconds: u32) -> u32 {
    let mut count = 0;
    for _ in 0..seconds {
        sim.run_for(SECOND);
        count += u32::from(!sim.nodes[POD_NODE].process.as_ref().unwrap().chooses_pods);
    }
    count
}

#[test]
fn ten_minute_outage_changes_nothing() {
    let mut sim = start_cluster();
    sim.inject(Fault::NoApi, 0, MS, 600 * SECOND);
    sim.inject(Fault::NoApi, POD_NODE, MS, 610 * SECOND);
    assert_eq!(count_fallback_seconds(&mut sim, 620), 0);
    assert_eq!(sim.takeovers, 0);
}

#[test]
fn denied_or_lagging_agent_falls_back_until_the_repair() {
    for (fault, delay) in [(Fault::DeniedWatches, 5), (Fault::NoApi, 300)] {
        let mut sim = start_cluster();
        sim.inject(fault, POD_NODE, MS, (delay + 10) * SECOND);
        let counts = [delay, 10, 5].map(|seconds| count_fallback_seconds(&mut sim, seconds));
        assert_eq!(counts, [0, 10, 0], "{fault:?}");
    }
}

#[test]
fn rebooted_node_adds_no_vip_until_it_can_filter_the_ports() {
    let mut sim = start_cluster();
    sim.nodes[0].api_faults.insert(ApiFault::UnlistedOtherServices);
    sim.inject(Fault::Crash, 0, MS, 10 * SECOND);
    sim.run_for(9 * SECOND);
    for second in 0..60 {
        sim.run_for(SECOND);
        assert!(sim.nodes[0].vips.is_empty(), "a VIP after {second} s");
    }

    sim.deliver_input(0, AgentInput::OtherService(watcher::Event::InitDone));
    sim.run_until_converged(60 * SECOND);
    assert!(!sim.nodes[0].vips.is_empty());
}
