//! Switches that suppress or inspect ARP, and nodes that ignore ordinary ARP requests.

use std::time::Duration;

use decisions::Uptime;

use super::harness::event::SimEvent;
use super::harness::rng::Rng;
use super::harness::scenario::{Scenario, SimOptions};
use super::harness::topology::{ArpHandling, Topology};
use super::harness::{MS, SECOND, simulate};

/// All nodes have their VIPs, and have tested both forms of ARP, by then.
const FAULT_AT: Uptime = Uptime::from_secs(9);
const HANDLINGS: [ArpHandling; 3] = [
    ArpHandling::Suppression,
    ArpHandling::Inspection,
    ArpHandling::StrictRpFilter,
];

/// The seed chooses the size of the cluster, and whether the VIPs are on the node network, a second subnet or a VLAN
/// without node IPs. In the largest cluster, a standby may depend on the alerts of other nodes.
fn options(seed: u64, arp: ArpHandling, script: &[(Duration, SimEvent)]) -> SimOptions {
    let start = FAULT_AT + Rng(seed).between(MS, SECOND);
    let script: Vec<_> = script.iter().map(|(at, event)| (start + *at, *event)).collect();
    SimOptions {
        nodes: [3, 6, 2, 4][usize::try_from(seed % 4).unwrap()],
        vips: 12,
        loss_percent: 0,
        duration: script.last().unwrap().0.since_start() + 4 * SECOND,
        scenario: Scenario::Network(Topology {
            links: if seed.is_multiple_of(3) { 1 } else { 2 },
            is_unnumbered: seed % 3 == 2,
            has_ipv6: false,
            // Only the failure detector can then move the VIPs of a killed agent.
            has_yield_rules: false,
            arp,
            script: script.leak(),
            ..Topology::PLAIN
        }),
    }
}

#[test]
fn vips_of_a_dead_node_fail_over() {
    for arp in HANDLINGS {
        let script = [(Duration::ZERO, SimEvent::Crash(0))];
        let outages = simulate(
            12,
            |seed| options(seed, arp, &script),
            |sim| {
                sim.assert_converged();
                sim.longest_outage
            },
        );

        println!("{arp:?}: {outages:?}");
        let limit = if arp == ArpHandling::Suppression { 2_500 } else { 250 } * MS;
        assert!(outages.iter().all(|outage| *outage < limit), "{arp:?}: {outages:?}");
    }
}

#[test]
fn node_with_a_killed_agent_keeps_its_vips() {
    for arp in HANDLINGS {
        let script = [(Duration::ZERO, SimEvent::Kill(0)), (4 * SECOND, SimEvent::Restart(0))];
        simulate(
            12,
            |seed| options(seed, arp, &script),
            |sim| {
                sim.assert_converged();
                let changes: Vec<_> = sim.address_changes.iter().filter(|(at, _)| *at > FAULT_AT).collect();
                assert!(changes.is_empty(), "seed {}, {arp:?}: {changes:?}", sim.seed);
            },
        );
    }
}
