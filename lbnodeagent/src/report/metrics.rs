//! The node agent's Prometheus metrics. Those that also exist in PureLB have the same names.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bgp::status::SentPrefixCounts;
use crds::ServiceKey;
use crds::problem::{NodeProblem, ProblemReason};
use crds::state::BfdSession;
use daemon::ApiClientMetrics;
use dataplane::dsr::counters::FlowCounter;
use linux::neighbor::AnnouncementCounters;
use liveness::detector::DetectorCounters;
use liveness::gossip::GossipMetrics;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use strum::{EnumIter, IntoEnumIterator, IntoStaticStr, VariantNames};

/// A gauge that is 1 for each Service and VIP that this node announces. It is implemented by hand because a [`Family`]
/// would use twice as much memory.
#[derive(Clone, Debug, Default)]
struct AnnouncedMetric(Arc<Mutex<AnnouncedSeries>>);

#[derive(Debug, Default)]
struct AnnouncedSeries {
    node: String,
    addresses: BTreeSet<(IpAddr, ServiceKey)>,
}

impl AnnouncedMetric {
    fn lock(&self) -> MutexGuard<'_, AnnouncedSeries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EncodeMetric for AnnouncedMetric {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let series = self.lock();
        series.addresses.iter().try_for_each(|(ip, service)| {
            let service = service.to_string();
            let ip = ip.to_string();
            let labels = [("service", service.as_str()), ("node", &series.node), ("ip", &ip)];
            encoder.encode_family(&labels)?.encode_gauge(&1_i64)
        })
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }

    fn is_empty(&self) -> bool {
        self.lock().addresses.is_empty()
    }
}

/// The name and value of a metric's only label.
type Label<V = &'static str> = [(&'static str, V); 1];

/// Why this node took over a VIP from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum TakeoverCause {
    /// The owner stopped replying to the failure detector.
    Silent,
    /// Gossip declared the owner dead.
    Departed,
    /// The owner handed the VIP over, because it is stopping or has been excluded from holding VIPs.
    HandedOver,
    /// This node won the election against a live owner, for example because it has recovered or the Service's Pods have
    /// moved.
    Elected,
}

/// The result of selecting this node's LBNodeAgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ConfigSelectionState {
    /// No LBNodeAgent configures announcements, so this node uses the defaults.
    Default,
    /// A valid LBNodeAgent applies to this node.
    Configured,
    /// LBNodeAgents exist, but none selects this node.
    Deselected,
    /// The LBNodeAgent that applies is invalid, or none applies because their selectors are invalid.
    Invalid,
}

/// The label value for a node name that doesn't match any Node. The name comes from a Service, and user input must not
/// be able to create new time series.
pub const UNKNOWN_NODE_LABEL: &str = "<unknown>";

/// The node agent's metrics. Clones share their values.
#[derive(Clone, Debug, Default)]
pub struct AgentMetrics {
    /// The metrics that the agent and the allocator have in common.
    pub client: ApiClientMetrics,
    /// Counts the ARP and NDP announcements sent.
    pub announcements: AnnouncementCounters,
    /// Counts the failure detector's packets.
    pub detector: DetectorCounters,
    /// Counts gossip traffic and errors.
    pub gossip: GossipMetrics,
    pub additions: Counter,
    pub withdrawals: Counter,
    pub renewals: Counter,
    pub renewal_errors: Counter,
    /// Counts the VIPs that this node has won in an election.
    pub wins: Counter,
    pub losses: Counter,
    /// Counts the VIPs that this node has lost because their Pods moved.
    pub pod_moves: Counter,
    /// 1 while this node is in contact with other nodes, or is the only node.
    pub is_member: Gauge,
    /// The number of gossip members, including this node.
    pub members: Gauge,
    /// The number of distinct subnets across all candidates.
    pub subnets: Gauge,
    /// The number of subnets on this node.
    pub local_subnets: Gauge,
    /// The number of peers that this node considers dead.
    pub dead_nodes: Gauge,
    /// 1 while DSR is active on this node.
    pub forwarding: Gauge,
    /// 1 if the kernel's DSR flow table has recently been full.
    pub flow_table_full: Gauge,
    /// Packets that the port filter has dropped.
    pub port_filter_drops: Counter,
    /// The number of peer addresses that this node probes continuously.
    pub probe_targets: Gauge,
    /// The number of this node's VIPs that a foreign host also uses.
    pub address_conflicts: Gauge,
    /// 1 while this node has no valid LBNodeAgent.
    pub configuration_problem: Gauge,
    announced: AnnouncedMetric,
    steals: Family<[(&'static str, String); 2], Counter>,
    winner_changes: Family<Label<String>, Counter>,
    selector: Family<Label, Gauge>,
    problems: Family<Label, Gauge>,
    problems_by_reason: Family<Label<String>, Gauge>,
    takeovers: Family<Label, Counter>,
    takeover_seconds: TakeoverSeconds,
    corrections: Family<Label, Counter>,
    flow_segments: Family<Label, Counter>,
    reconciles: Family<Label, Counter>,
    unadvertised: Family<Label, Gauge>,
    peers: Family<Label, Gauge>,
    session_up: Family<Label<String>, Gauge>,
    prefixes_sent: Family<Label<String>, Gauge>,
    bfd_up: Family<Label<String>, Gauge>,
}

#[derive(Clone, Debug)]
struct TakeoverSeconds(Family<Label, Histogram>);

impl Default for TakeoverSeconds {
    fn default() -> Self {
        const BUCKETS: [f64; 12] = [0.01, 0.025, 0.05, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 2.0, 5.0, 10.0];
        Self(Family::new_with_constructor(|| Histogram::new(BUCKETS)))
    }
}

impl AgentMetrics {
    pub fn registry(&self) -> Registry {
        self.create_known_series();
        let mut registry = self.client.registry();
        self.register_agent(registry.sub_registry_with_prefix("lbnodeagent"));

        let election = registry.sub_registry_with_prefix("election");
        daemon::register_metrics! { election;
            "lease_healthy", self.is_member, "1 while this node is a member, or the only node";
            "member_count", self.members, "Gossip members, including this node";
            "subnet_count", self.subnets, "Subnets across all candidate nodes";
            "local_subnet_count", self.local_subnets, "Subnets on this node";
            "winner_changes", self.winner_changes, "Changes of the announcing node that this node saw, by Service";
        }

        let standby = registry.sub_registry_with_prefix("standby");
        daemon::register_metrics! { standby;
            "watched", self.probe_targets, "Peer addresses that this node monitors continuously";
        }
        self.detector.register(standby);

        self.gossip.register(registry.sub_registry_with_prefix("gossip"));
        registry
    }

    /// Creates the series with a value of 0 up front, because Prometheus's `increase()` misses the increment that
    /// creates a series.
    fn create_known_series(&self) {
        for cause in TakeoverCause::iter() {
            let labels = [("cause", cause.into())];
            drop(self.takeovers.get_or_create(&labels));
            drop(self.takeover_seconds.0.get_or_create(&labels));
        }
        for (family, kinds) in [
            (&self.flow_segments, FlowCounter::VARIANTS),
            (&self.corrections, &["restored", "leftover"]),
            (&self.reconciles, &["all", "some"]),
        ] {
            for kind in kinds {
                drop(family.get_or_create(&[("kind", kind)]));
            }
        }
    }

    fn register_agent(&self, agent: &mut Registry) {
        daemon::register_metrics! { agent;
            "announced", self.announced, "1 for each address this node announces";
        }

        self.announcements.register(agent);
        daemon::register_metrics! { agent;
            "forwarding", self.forwarding, "1 if the node uses direct server return (DSR)";
            "flow_table_full", self.flow_table_full, "1 if the DSR flow table had no room for a flow in the last minute";
            "dead_nodes", self.dead_nodes, "Other nodes whose agent and kernel are both unresponsive";
            "address_additions", self.additions, "Addresses added";
            "address_withdrawals", self.withdrawals, "Addresses removed";
            "looks", self.reconciles, "Evaluations of all addresses (all), or of those affected by a change (some)";
            "address_renewals", self.renewals, "Address lifetime renewals";
            "address_renewal_errors", self.renewal_errors, "Failed address lifetime renewals";
            "election_wins", self.wins, "Addresses this node began to announce by election";
            "election_losses", self.losses, "Addresses this node lost to another";
            "election_pod_moves", self.pod_moves, "Addresses this node lost because they followed their Pods";
            "announce_slot_steal", self.steals,
                "Addresses that were announced by another node according to their Service";

            "selector_state", self.selector, "1 for the state of this node's LBNodeAgent";
            "configuration_problem", self.configuration_problem, "1 while this node has no valid LBNodeAgent";
            "problem", self.problems, "1 for each current problem on this node";
            "node_problem", self.problems_by_reason, "1 for each problem in this node's LBNode, by reason";
            "address_conflicts", self.address_conflicts, "VIPs on this node that conflict with another host";

            "takeovers", self.takeovers, "Addresses taken over from another node, by cause";
            "takeover_seconds", self.takeover_seconds.0,
                "Time from the owner's last reply, or from the decision, until this node had the address";
            "kernel_corrections", self.corrections,
                "Addresses that were missing in the kernel (restored) or unwanted there (leftover)";
            "flow_segments", self.flow_segments, "Packets handled by direct server return (DSR), by kernel action";
            "port_filter_dropped_packets", self.port_filter_drops,
                "Packets to a VIP that were dropped because no Service uses the destination port";

            "not_advertised", self.unadvertised,
                "Routed addresses on this node that its routing daemon does not advertise, by cause";
            "bgp_peers", self.peers,
                "BGP neighbours of the node's routing daemon, by the state of their session";
            "bgp_session_up", self.session_up,
                "1 for each established BGP session, and 0 for each other session that the node's routed VIPs need";
            "bgp_prefixes_sent", self.prefixes_sent,
                "Prefixes that the node's routing daemon sends to each BGP neighbour with an established session";
            "bfd_session_up", self.bfd_up, "1 for each BGP neighbour whose BFD session is up, 0 if it is down";
        }
    }

    pub fn set_announced(&self, service: &ServiceKey, node: &str, ip: IpAddr, is_announced: bool) {
        let mut series = self.announced.lock();
        node.clone_into(&mut series.node);
        if is_announced {
            series.addresses.insert((ip, service.clone()));
        } else {
            series.addresses.remove(&(ip, service.clone()));
        }
    }

    /// Counts a VIP that this node has started to announce while its Service still named another node as the owner.
    pub(crate) fn record_steal(&self, from: &str, to: &str) {
        let labels = [("from", from.to_owned()), ("to", to.to_owned())];
        self.steals.get_or_create(&labels).inc();
    }

    /// Removes the series that refer to a deleted node.
    pub(crate) fn remove_node_series(&self, node: &str, local_node: &str) {
        let labels = [("from", node.to_owned()), ("to", local_node.to_owned())];
        self.steals.remove(&labels);
    }

    /// Removes the series of a Service that no longer has a managed VIP.
    pub fn remove_service_series(&self, service: &ServiceKey) {
        self.winner_changes.remove(&[("service", service.to_string())]);
    }

    pub(crate) fn record_winner_change(&self, service: &ServiceKey) {
        let service = service.to_string();
        self.winner_changes.get_or_create(&[("service", service)]).inc();
    }

    pub fn record_takeover(&self, cause: TakeoverCause, time: Duration) {
        let labels = [("cause", cause.into())];
        self.takeovers.get_or_create(&labels).inc();
        let histogram = self.takeover_seconds.0.get_or_create(&labels);
        histogram.observe(time.as_secs_f64());
    }

    /// Adds to one of the DSR table's packet counters.
    pub(crate) fn record_flow_segments(&self, kind: &'static str, count: u64) {
        self.flow_segments.get_or_create(&[("kind", kind)]).inc_by(count);
    }

    /// Counts a VIP that was missing from the kernel (`restored`), or that was there but shouldn't have been
    /// (`leftover`).
    pub fn count_kernel_repair(&self, kind: &'static str) {
        self.corrections.get_or_create(&[("kind", kind)]).inc();
    }

    /// Counts a reconcile. `kind` is `all` for a full sync, or `some` if only some VIPs were placed.
    pub fn record_reconcile(&self, kind: &'static str) {
        self.reconciles.get_or_create(&[("kind", kind)]).inc();
    }

    /// Sets the number of unadvertised routed VIPs for each cause.
    pub fn set_unadvertised(&self, counts: &BTreeMap<&'static str, usize>) {
        for (&cause, count) in counts {
            let gauge = self.unadvertised.get_or_create(&[("cause", cause)]);
            gauge.set(gauge_value(*count));
        }
    }

    pub fn set_bgp_peers(&self, counts: &BTreeMap<&'static str, usize>) {
        for (&state, count) in counts {
            self.peers.get_or_create(&[("state", state)]).set(gauge_value(*count));
        }
    }

    /// Sets each neighbor's session state and number of sent prefixes. A count of `None` means that the session isn't
    /// established. Series that only exist in `previous` are removed.
    pub fn set_bgp_sessions(&self, current: &SentPrefixCounts, previous: &SentPrefixCounts) {
        for (neighbor, prefixes) in current.clone() {
            let label = [("neighbor", neighbor)];
            self.session_up.get_or_create(&label).set(prefixes.is_some().into());
            if let Some(prefixes) = prefixes {
                self.prefixes_sent.get_or_create(&label).set(gauge_value(prefixes));
            }
        }

        for neighbor in previous.keys().cloned() {
            let prefixes = current.get(&neighbor);
            let label = [("neighbor", neighbor)];
            if prefixes.is_none() {
                self.session_up.remove(&label);
            }
            if prefixes.is_none_or(Option::is_none) {
                self.prefixes_sent.remove(&label);
            }
        }
    }

    pub fn set_bfd_sessions(&self, sessions: impl IntoIterator<Item = BfdSession>, removed_neighbors: Vec<String>) {
        for session in sessions {
            let gauge = self.bfd_up.get_or_create(&[("neighbor", session.neighbor)]);
            gauge.set(session.up.into());
        }
        for neighbor in removed_neighbors {
            self.bfd_up.remove(&[("neighbor", neighbor)]);
        }
    }

    pub fn set_problems(&self, current: &[NodeProblem]) {
        let present: Vec<&str> = current
            .iter()
            .filter_map(NodeProblem::known_reason)
            .map(ProblemReason::metric_label)
            .collect();
        for kind in ProblemReason::iter().map(ProblemReason::metric_label) {
            let gauge = self.problems.get_or_create(&[("kind", kind)]);
            gauge.set(present.contains(&kind).into());
        }

        for reason in ProblemReason::iter().map(|reason| reason.to_string()) {
            let is_present = current.iter().any(|problem| problem.reason == reason);
            let gauge = self.problems_by_reason.get_or_create(&[("reason", reason)]);
            gauge.set(is_present.into());
        }
    }

    pub fn set_selector_state(&self, current: ConfigSelectionState) {
        for state in ConfigSelectionState::iter() {
            let gauge = self.selector.get_or_create(&[("state", state.into())]);
            gauge.set(i64::from(state == current));
        }
    }
}

pub(crate) fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_purelb_names_and_live_series() {
        let metrics = AgentMetrics::default();
        for (name, is_announced) in [("a", true), ("b", true), ("a", false)] {
            let key = ServiceKey::new("default", name);
            metrics.set_announced(&key, "w11", IpAddr::from([10, 0, 0, 1]), is_announced);
        }

        metrics.record_takeover(TakeoverCause::Silent, Duration::from_millis(104));
        metrics.set_selector_state(ConfigSelectionState::Default);
        metrics.record_steal("m", "w11");
        metrics.set_bgp_peers(&BTreeMap::from([("established", 1), ("active", 1)]));
        let first = BTreeMap::from([
            ("r".to_owned(), Some(3)),
            ("s".to_owned(), Some(3)),
            ("t".to_owned(), None),
        ]);
        let second = BTreeMap::from([("r".to_owned(), Some(4)), ("s".to_owned(), None)]);
        metrics.set_bgp_sessions(&first, &BTreeMap::new());
        metrics.set_bgp_sessions(&second, &first);

        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &metrics.registry()).unwrap();
        for line in [
            "purelb_lbnodeagent_announced{service=\"default/b\",node=\"w11\",ip=\"10.0.0.1\"} 1",
            "purelb_lbnodeagent_takeovers_total{cause=\"silent\"} 1",
            "purelb_lbnodeagent_takeover_seconds_bucket{le=\"0.15\",cause=\"silent\"} 1",
            "purelb_lbnodeagent_selector_state{state=\"default\"} 1",
            "purelb_lbnodeagent_selector_state{state=\"invalid\"} 0",
            "purelb_lbnodeagent_announce_slot_steal_total{from=\"m\",to=\"w11\"} 1",
            "purelb_lbnodeagent_bgp_peers{state=\"active\"} 1",
            "purelb_lbnodeagent_bgp_session_up{neighbor=\"s\"} 0",
            "purelb_lbnodeagent_bgp_prefixes_sent{neighbor=\"r\"} 4",
            "purelb_lbnodeagent_takeovers_total{cause=\"departed\"} 0",
            "purelb_lbnodeagent_takeover_seconds_count{cause=\"departed\"} 0",
            "purelb_lbnodeagent_kernel_corrections_total{kind=\"restored\"} 0",
            "purelb_lbnodeagent_garp_sent_total 0",
            "purelb_election_member_count 0",
            "purelb_standby_packets_total{kind=\"probe\"} 0",
            "purelb_gossip_bytes_total{direction=\"received\",over=\"udp\"} 0",
        ] {
            assert!(text.contains(&format!("\n{line}\n")), "{line}\n{text}");
        }

        for removed in ["default/a", "bgp_prefixes_sent{neighbor=\"s\"}", "neighbor=\"t\""] {
            assert!(!text.contains(removed), "{removed}: {text}");
        }
    }

    #[test]
    fn series_are_removed_with_their_subject() {
        let metrics = AgentMetrics::default();
        let count = || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &metrics.registry()).unwrap();
            text.lines().filter(|line| !line.starts_with('#')).count()
        };
        let before = count();

        let key = ServiceKey::new("default", "a");
        metrics.record_winner_change(&key);
        metrics.record_steal("m", "w11");
        assert_eq!(count(), before + 2);

        metrics.remove_service_series(&key);
        metrics.remove_node_series("m", "w11");
        assert_eq!(count(), before);
    }
}
