//! The current traffic of each Service, for `ui` and `top`.

use std::collections::BTreeMap;

use crds::Family;
use crds::event::truncate;
use crds::lbnode::MAX_TEXT_BYTES;
use serde::Serialize;

use crate::view::ClusterView;
use crate::view::traffic::NodeTraffic;
pub use crate::view::traffic::TrafficRates;
use crate::view::verdict::Health;

const MAX_SERVICES: usize = 5_000;
/// The maximum total number of `nodes` entries for all Services. The busiest Services get theirs first.
const MAX_NODE_RATES: usize = 5_000;
const MAX_GAPS: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DashboardTraffic {
    /// Each Service's traffic, by `namespace/name`. It is empty if no node counts traffic.
    pub services: BTreeMap<String, ServiceTraffic>,
    /// Why the traffic of some nodes is missing.
    pub gaps: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceTraffic {
    /// The Service's rates. They are `None` if no traffic was counted, but a node without counters may have had some.
    pub rates: Option<TrafficRates>,
    /// Whether the real rates may be higher, because some nodes' counters are missing.
    pub is_partial: bool,
    /// Whether a node's rates are from the previous poll.
    pub is_reused: bool,
    pub is_failing: bool,
    pub health: Health,
    pub failed_percent: Option<u64>,
    /// The failing IP family, if only one of them fails.
    pub failed_family: Option<Family>,
    /// The current rate of failed connections. It is 0 unless the Service is failing.
    pub failed_per_second: f64,
    pub nodes: BTreeMap<String, TrafficRates>,
}

pub(crate) fn build_traffic(view: &ClusterView<'_>) -> DashboardTraffic {
    let mut traffic = DashboardTraffic {
        gaps: view
            .traffic_gaps()
            .into_iter()
            .take(MAX_GAPS)
            .map(|gap| truncate(&gap, MAX_TEXT_BYTES))
            .collect(),
        services: BTreeMap::new(),
    };
    if view.counted_seconds().is_none() {
        return traffic;
    }

    let mut services = Vec::new();
    for (key, managed) in view.services.iter().filter(|(_, managed)| !managed.vips.is_empty()) {
        let nodes: BTreeMap<String, TrafficRates> = view
            .traffic_by_node(key)
            .iter()
            .map(|traffic| (traffic.node.to_owned(), traffic.current_rates()))
            .filter(|(_, rates)| rates.bits_per_second() > 0.0)
            .collect();
        let is_partial = !view.service_traffic_gaps(key, managed).is_empty();
        let port = view.service_verdict(key);
        let failed = view
            .traffic_by_node(key)
            .iter()
            .map(NodeTraffic::failed_connections_per_second);
        let reused = &view.cluster.program_states.reused;
        let service = ServiceTraffic {
            rates: (!is_partial || !nodes.is_empty()).then(|| nodes.values().copied().sum()),
            is_partial,
            is_reused: reused.iter().any(|node| nodes.contains_key(node)),
            is_failing: port.is_conclusive,
            health: port.reported_health().unwrap_or_default(),
            failed_percent: port.shown_percent(),
            failed_family: port.family.filter(|_| port.is_conclusive),
            failed_per_second: if port.is_conclusive { failed.sum() } else { 0.0 },
            nodes,
        };
        services.push((key.to_string(), service));
    }

    let bandwidth = |service: &ServiceTraffic| service.rates.unwrap_or_default().bits_per_second();
    services.sort_by(|(_, a), (_, b)| bandwidth(b).total_cmp(&bandwidth(a)));
    let mut node_rates = 0;
    for (name, mut service) in services.into_iter().take(MAX_SERVICES) {
        node_rates += service.nodes.len();
        if node_rates > MAX_NODE_RATES {
            service.nodes.clear();
        }
        traffic.services.insert(name, service);
    }
    traffic
}
