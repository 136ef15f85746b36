//! The agents' traffic counters, by Service.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::net::IpAddr;

use crds::traffic::{FamilyTraffic, PortTraffic, Traffic, TrafficCounts};
use crds::{Family, ServiceKey};
use decisions::placement::plan::DsrMode;
use kube::ResourceExt;
use serde::Serialize;

use super::verdict::{PortCounters, PortVerdict, ServiceSetup, Verdict, count_failures};
use super::{AgentView, AnnouncementState, ClusterView, ServiceView};
use crate::cluster::refusals::{ServiceRefusals, find_refusals};
use crate::cluster::snapshot::ClusterSnapshot;
use crate::output::render::join_first;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(clippy::struct_field_names, reason = "the JSON keys name their unit")]
pub struct TrafficRates {
    pub connections_per_second: f64,
    pub received_bits_per_second: f64,
    pub sent_bits_per_second: f64,
}

impl TrafficRates {
    #[expect(clippy::cast_precision_loss, reason = "rates are rounded")]
    pub(crate) fn new(counts: TrafficCounts, seconds: f64) -> Self {
        let rate = |count: u64| count as f64 / seconds.max(1.0);
        Self {
            connections_per_second: rate(counts.attempts),
            received_bits_per_second: 8.0 * rate(counts.received_bytes),
            sent_bits_per_second: 8.0 * rate(counts.sent_bytes),
        }
    }

    /// Returns the sum of the received and sent bit rates.
    pub(crate) fn bits_per_second(self) -> f64 {
        self.received_bits_per_second + self.sent_bits_per_second
    }
}

impl Sum for TrafficRates {
    fn sum<I: Iterator<Item = Self>>(rates: I) -> Self {
        rates.fold(Self::default(), |a, b| Self {
            connections_per_second: a.connections_per_second + b.connections_per_second,
            received_bits_per_second: a.received_bits_per_second + b.received_bits_per_second,
            sent_bits_per_second: a.sent_bits_per_second + b.sent_bits_per_second,
        })
    }
}

/// One Service's traffic on one node.
#[derive(Debug)]
pub(crate) struct NodeTraffic<'a> {
    pub(crate) node: &'a str,
    pub(crate) report: &'a Traffic,
    pub(crate) ports: &'a [PortTraffic],
    /// The same traffic, split by IP family.
    pub(crate) by_family: &'a [FamilyTraffic],
}

impl NodeTraffic<'_> {
    pub(crate) fn current_rates(&self) -> TrafficRates {
        let counts = self.ports.iter().map(|port| port.last_interval).sum();
        TrafficRates::new(counts, self.report.last_interval_seconds)
    }

    pub(crate) fn failed_connections_per_second(&self) -> f64 {
        let tcp = self.ports.iter().filter(|port| port.protocol == "TCP");
        let failures = tcp.flat_map(|port| count_failures(port.last_interval, false));
        let counts = TrafficCounts {
            attempts: failures.fold(0, u64::saturating_add),
            ..TrafficCounts::default()
        };
        TrafficRates::new(counts, self.report.last_interval_seconds).connections_per_second
    }
}

#[derive(Debug, Default)]
pub(super) struct TrafficIndex<'a> {
    by_service: BTreeMap<&'a str, Vec<NodeTraffic<'a>>>,
    /// The nodes that may have uncounted traffic, with the reason.
    gaps: BTreeMap<String, String>,
    /// The shortest period that any node's last-minute counters cover. It is `None` if no node counts traffic.
    seconds: Option<f64>,
    pub(super) refusals: BTreeMap<ServiceKey, ServiceRefusals>,
}

impl<'a> TrafficIndex<'a> {
    pub(super) fn new(cluster: &'a ClusterSnapshot, agents: &BTreeMap<String, AgentView<'a>>) -> Self {
        let mut index = Self {
            refusals: find_refusals(&cluster.program_states),
            ..Self::default()
        };
        for (node, state) in &cluster.program_states.agents {
            let Some(report) = state.traffic.as_ref().filter(|report| report.unavailable.is_none()) else {
                continue;
            };
            index.seconds = Some(report.last_minute_seconds.min(index.seconds.unwrap_or(f64::MAX)));
            let split = state.traffic_by_family.as_deref().unwrap_or_default();
            let split: BTreeMap<_, _> = split
                .chunk_by(|a, b| a.port.service == b.port.service)
                .filter_map(|entries| Some((&entries.first()?.port.service, entries)))
                .collect();

            for ports in report.ports.chunk_by(|a, b| a.service == b.service) {
                let Some(first) = ports.first() else { continue };
                let nodes = index.by_service.entry(&first.service).or_default();
                let by_family = split.get(&first.service).copied().unwrap_or_default();
                nodes.push(NodeTraffic {
                    node,
                    report,
                    ports,
                    by_family,
                });
            }
        }

        for (node, agent) in agents.iter().filter(|(_, agent)| agent.status.is_some()) {
            let gap = find_gap(cluster, node, agent);
            index.gaps.extend(gap.map(|reason| (node.clone(), reason)));
        }
        index
    }
}

fn find_gap(cluster: &ClusterSnapshot, node: &str, agent: &AgentView<'_>) -> Option<String> {
    let states = &cluster.program_states;
    let Some(state) = states.agents.get(node) else {
        let pod = agent.pod.map(ResourceExt::name_any).unwrap_or_default();
        let reason = match states.failures.iter().find(|(_, pods)| pods.contains(&pod)) {
            Some((reason, _)) => reason,
            None if cluster.was_read("pods") => "no running Pod was found",
            None => "the Pods can't be listed",
        };
        return Some(format!("cannot read the agent's state: {reason}"));
    };

    let reason = match &state.traffic {
        None => "the agent reports no traffic counters",
        Some(Traffic {
            unavailable: Some(reason),
            ..
        }) => reason,
        Some(report) if report.limit_reached => "the node has reached its port limit",
        Some(_) if state.watch_problem.is_some() => "the agent's Service list may be outdated",
        Some(_) => return None,
    };
    Some(reason.to_owned())
}

impl ClusterView<'_> {
    /// The nodes on which a Service had traffic in the last minute.
    pub(crate) fn traffic_by_node(&self, key: &ServiceKey) -> &[NodeTraffic<'_>] {
        self.traffic
            .by_service
            .get(key.to_string().as_str())
            .map_or(&[], Vec::as_slice)
    }

    /// The verdict of a Service's worst port, or of its busiest one if none fails.
    pub(crate) fn service_verdict(&self, key: &ServiceKey) -> PortVerdict<'_> {
        self.judge_service(key, None)
    }

    /// Returns the verdict on a Service's traffic in one IP family.
    pub(crate) fn family_verdict(&self, key: &ServiceKey, family: Family) -> PortVerdict<'_> {
        self.judge_service(key, Some(family))
    }

    /// Whether a Service is dual-stack, and every node with its traffic reports separate counters for each IP family.
    pub(crate) fn counts_families_apart(&self, key: &ServiceKey) -> bool {
        let vips = self.announced_service(key).map(|it| &*it.vips).unwrap_or_default();
        let is_dual_stack = vips.iter().any(IpAddr::is_ipv4) && vips.iter().any(IpAddr::is_ipv6);
        is_dual_stack && self.traffic_by_node(key).iter().all(|it| !it.by_family.is_empty())
    }

    /// Returns the IP family of a dual-stack Service that has received no packets, if the other family has received
    /// some.
    pub(crate) fn idle_family(&self, key: &ServiceKey) -> Option<Family> {
        let is_complete = self.service_traffic_gaps(key, self.services.get(key)?).is_empty();
        let entries = self.traffic_by_node(key).iter().flat_map(|it| it.by_family);
        let is_idle = |family: &Family| entries.clone().all(|it| it.family != *family);
        let has_traffic = entries.clone().next().is_some();
        let idle = [Family::V4, Family::V6].into_iter().find(is_idle);
        idle.filter(|_| is_complete && has_traffic && self.counts_families_apart(key))
    }

    fn counters_by_port(&self, key: &ServiceKey, managed: &ServiceView<'_>) -> BTreeMap<(u16, &str), PortCounters<'_>> {
        let mut by_port: BTreeMap<_, PortCounters<'_>> = BTreeMap::new();
        for traffic in self.traffic_by_node(key) {
            let serves = self.may_serve_clients(key, managed, traffic.node);
            for port in traffic.ports {
                let counters = by_port.entry((port.port, port.protocol.as_str())).or_default();
                counters.sums.push((traffic.node, port, serves));
            }
            for entry in traffic.by_family {
                if let Some(counters) = by_port.get_mut(&(entry.port.port, entry.port.protocol.as_str())) {
                    counters.by_family.push((traffic.node, entry, serves));
                }
            }
        }
        by_port
    }

    fn judge_service(&self, key: &ServiceKey, only: Option<Family>) -> PortVerdict<'_> {
        let Some((managed, service)) = self.services.get(key).zip(self.announced_service(key)) else {
            return PortVerdict::default();
        };
        let by_port = self.counters_by_port(key, managed);
        let owners = managed.vips.iter().filter_map(|vip| vip.announcement.owner());
        let setup = ServiceSetup {
            owners_without_pod: owners.filter(|node| !service.has_pod_on(node)).collect(),
            lacks_endpoints: self.lacks_endpoints(key),
            has_source_ranges: service.range_origin().is_some(),
            splits_families: self.counts_families_apart(key),
        };

        let ports = by_port.values().filter_map(|counters| match only {
            Some(family) => counters.judge_for_family(family, &setup),
            None => Some(counters.judge(&setup)),
        });
        let mut worst = PortVerdict::for_service(ports.collect());
        if worst.counts.is_zero()
            && worst.verdict == Verdict::Unknown
            && self.service_traffic_gaps(key, managed).is_empty()
        {
            worst.verdict = Verdict::NoNewConnections;
        }
        worst
    }

    pub(crate) fn counted_period(&self, key: &ServiceKey, is_recent: bool) -> String {
        let periods = self.traffic_by_node(key).iter().map(|it| it.report.last_minute_seconds);
        match periods.reduce(f64::max).or(self.counted_seconds()) {
            _ if is_recent => "last 5 s".to_owned(),
            Some(seconds @ ..55.0) => format!("last {seconds:.0} s"),
            _ => "last minute".to_owned(),
        }
    }

    /// Returns the number of seconds that all nodes' counters cover, or `None` if no node counts traffic.
    pub(crate) const fn counted_seconds(&self) -> Option<f64> {
        self.traffic.seconds
    }

    /// Explains why the traffic counters of some nodes are missing, with one sentence for each reason.
    pub(crate) fn traffic_gaps(&self) -> Vec<String> {
        if self.counted_seconds().is_none() && self.traffic.gaps.is_empty() {
            return vec!["not available: no agent reports traffic".to_owned()];
        }
        self.describe_gaps(|node| self.counted_seconds().is_none() || self.may_serve_traffic(node))
    }

    /// Like [`Self::traffic_gaps`], but only for the nodes that may serve this Service.
    pub(crate) fn service_traffic_gaps(&self, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<String> {
        let service = self.announced_service(key);
        if service.is_some_and(|service| service.has_other_proxy) {
            return vec!["not available: kube-proxy doesn't handle this Service".to_owned()];
        }
        if self.counted_seconds().is_none() {
            return self.traffic_gaps();
        }

        self.describe_gaps(|node| self.may_serve_clients(key, managed, node))
    }

    /// Whether connections from outside the cluster can reach a Service on this node.
    pub(crate) fn may_serve_clients(&self, key: &ServiceKey, managed: &ServiceView<'_>, node: &str) -> bool {
        let announcements = || managed.vips.iter().map(|vip| &vip.announcement);
        let is_local = announcements().all(|state| matches!(state, AnnouncementState::Local { .. }));
        // With DSR, the nodes that have a Pod serve the connections. Any node can serve them if the Service has source
        // ranges, session affinity, or endpoints without a node.
        let is_backend = self.announced_service(key).is_none_or(|service| {
            (service.has_pod_on(node) || service.is_restricted || service.is_sticky || service.are_endpoints_nodeless)
                && DsrMode::for_service(self.api_cache.groups(), service) != DsrMode::Never
        });
        announcements().any(|state| state.owner() == Some(node))
            || (!is_local || is_backend) && self.may_serve_traffic(node)
    }

    /// Whether a node may be serving traffic. This includes a node whose agent is down, because its kernel keeps
    /// serving, and a drained node, because it still serves open connections.
    fn may_serve_traffic(&self, node: &str) -> bool {
        self.agents.get(node).is_some_and(|agent| {
            let is_selected = agent
                .status
                .is_some_and(|status| !status.interfaces.is_empty() || status.routed > 0);
            is_selected && !agent.is_removed && !agent.is_node_down()
        })
    }

    fn describe_gaps(&self, is_relevant: impl Fn(&str) -> bool) -> Vec<String> {
        let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (node, reason) in self.traffic.gaps.iter().filter(|(node, _)| is_relevant(node)) {
            by_reason.entry(reason).or_default().push(node);
        }
        by_reason
            .into_iter()
            .map(|(reason, nodes)| match nodes.len() {
                count if count == self.agents.len() => format!("not available: {reason}"),
                _ => format!("not available on {}: {reason}", join_first(nodes, 3, ", ")),
            })
            .collect()
    }
}
