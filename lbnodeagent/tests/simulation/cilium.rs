//! Routed VIPs are on a veth pair beside Cilium, which would serve node ports on the addresses of a dummy link.

use std::time::Duration;

use super::harness::cases::Network;
use super::harness::event::SimEvent;
use super::harness::node::DUMMY_LINK;
use super::harness::topology::{ROUTED_VIP, Topology};
use super::harness::{MS, SECOND, Simulation};

const MINUTE: Duration = Duration::from_mins(1);

fn start_cluster(nodes: usize) -> Simulation {
    let topology = Topology {
        has_ipv6: false,
        has_routed_pool: true,
        ..Network::Flat.topology()
    };
    Simulation::warmed_up(0, nodes, topology)
}

/// The kind of the link that holds the routed VIP on a node.
fn routed_link(sim: &Simulation, node: usize) -> Option<&'static str> {
    let node = &sim.nodes[node];
    node.vips.get(&(DUMMY_LINK, ROUTED_VIP)).map(|_| node.dummy_kind)
}

fn reports_open_ports(sim: &Simulation) -> bool {
    let mut text = String::new();
    let metrics = &sim.nodes[0].process.as_ref().unwrap().metrics;
    prometheus_client::encoding::text::encode(&mut text, &metrics.registry()).unwrap();
    text.contains("problem{kind=\"open-ports\"} 1")
}

#[test]
fn link_is_replaced_when_cilium_starts_after_the_agent() {
    let mut sim = start_cluster(2);
    sim.nodes[0].has_cilium = true;
    // The kernel's notification of the new link causes a full sync.
    sim.schedule(MS, SimEvent::Step(0, true));
    sim.run_for(MINUTE);

    assert_eq!(routed_link(&sim, 0), Some("veth"));
    assert_eq!(routed_link(&sim, 1), Some("dummy"));
}

#[test]
fn link_of_an_earlier_agent_is_reported_until_a_drain_replaces_it() {
    let mut sim = start_cluster(1);
    sim.schedule(MS, SimEvent::Kill(0));
    sim.run_for(SECOND);
    (sim.nodes[0].has_cilium, sim.nodes[0].has_proxy_rules) = (true, false);
    sim.schedule(MS, SimEvent::Restart(0));
    sim.run_for(MINUTE);
    assert_eq!((routed_link(&sim, 0), reports_open_ports(&sim)), (Some("dummy"), true));

    sim.schedule(MS, SimEvent::SetDrained(0, true));
    sim.schedule(10 * SECOND, SimEvent::SetDrained(0, false));
    sim.run_for(MINUTE);
    assert_eq!((routed_link(&sim, 0), reports_open_ports(&sim)), (Some("veth"), false));
}
