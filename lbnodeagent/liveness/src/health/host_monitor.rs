//! Checks the kernel's firewall, routes and conntrack table for one IP family. Time is measured in health check rounds.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::firewall_monitor::FirewallMonitor;
use super::round::{HostQuery, HostReading, PodNextHops};

/// The number of rounds between routine readings. A suspected fault is rechecked sooner.
const READ_INTERVAL: u64 = 8;

#[derive(Debug, Default)]
pub struct HostMonitor {
    rounds: u64,
    pub firewall: FirewallMonitor,
    /// Whether any routing table has a route to a router. `None` while the main table has a default route.
    pub has_router: Option<bool>,
    /// The sampled Pods on other nodes for which this node has had a specific route, rather than just the default
    /// route.
    routed_pods: BTreeSet<IpAddr>,
    /// The number of consecutive readings in which one of the `routed_pods` had lost its route.
    lost_route_readings: u32,
    is_conntrack_full: bool,
}

impl HostMonitor {
    /// Returns the kernel query for this round, if one is due. The caller fills in the Pods and their next hops.
    pub fn plan_round(&mut self, has_table: bool, has_default_route: bool) -> Option<HostQuery> {
        let round = self.rounds;
        self.rounds += 1;
        self.has_router.take_if(|_| has_default_route);
        let seeks_router = !has_default_route && (round.is_multiple_of(READ_INTERVAL) || self.has_router.is_none());

        let query = HostQuery {
            probes_firewall: self.firewall.plan_round(has_table),
            pod_next_hops: seeks_router.then(PodNextHops::default),
            ..HostQuery::default()
        };
        let is_due = round.is_multiple_of(READ_INTERVAL) || self.lost_route_readings == 1;
        (is_due || query.probes_firewall || seeks_router).then_some(query)
    }

    pub fn record(&mut self, query: &HostQuery, reading: &HostReading) {
        if query.probes_firewall {
            self.firewall.record(reading.firewall);
        }
        if query.pod_next_hops.is_some() {
            self.has_router = Some(reading.has_router);
        }

        let routed = reading
            .pod_routes
            .iter()
            .filter(|(pod, is_routed)| **is_routed || self.routed_pods.contains(pod));
        let has_lost_route = routed.clone().any(|(_, is_routed)| !is_routed);
        self.routed_pods = routed.map(|(pod, _)| *pod).collect();
        let lost_readings = self.lost_route_readings.saturating_add(1);
        self.lost_route_readings = if has_lost_route { lost_readings } else { 0 };
        self.is_conntrack_full = reading.is_conntrack_full;
    }

    /// Describes the faults that are reported but don't demote the node, and how to fix them.
    pub fn problems(&self) -> impl Iterator<Item = &'static str> + use<> {
        let problems = [
            (
                self.lost_route_readings > 1,
                "It has lost routes to the Pods of other nodes: check the Pod of the network plugin",
            ),
            (
                self.is_conntrack_full,
                "Its table of connections is full: raise net.netfilter.nf_conntrack_max, or conntrack.min of kube-proxy",
            ),
        ];
        problems
            .into_iter()
            .filter_map(|(applies, text)| applies.then_some(text))
            .chain(self.firewall.problem())
    }
}
