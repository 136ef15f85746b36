//! The finding about a Service whose connection attempts fail.

use std::collections::BTreeSet;

use crds::ServiceKey;
use crds::traffic::{PortTraffic, TrafficCounts};

use super::codes::PLB449;
use super::model::Finding;
use crate::cluster_view::ClusterView;
use crate::render::{join_first, pluralize};

/// Fewer attempts may be those of a scanner that a `NetworkPolicy` drops.
const MIN_ATTEMPTS: u64 = 20;

pub(crate) fn check_traffic(view: &ClusterView<'_>, key: &ServiceKey) -> Option<Finding> {
    let service = view.announced_service(key).filter(|service| !service.is_restricted)?;
    let managed = view.services.get(key)?;
    let (mut nodes, mut ports, mut failed) = (BTreeSet::new(), BTreeSet::new(), TrafficCounts::default());
    // Other nodes see only their own Pods' attempts.
    for traffic in view
        .traffic_by_node(key)
        .iter()
        .filter(|traffic| view.may_serve_clients(key, managed, traffic.node))
    {
        for port in traffic.ports {
            if let Some(counts) = failed_attempts(port) {
                nodes.insert(traffic.node);
                ports.insert(port.port);
                failed = failed + counts;
            }
        }
    }
    if nodes.is_empty() {
        return None;
    }

    let TrafficCounts { attempts, refused, .. } = failed;
    let cause = if !view.cluster.was_read("endpointslices") {
        "Check the Service's endpoints"
    } else if !service.has_endpoints {
        "No endpoint is ready"
    } else if refused > 0 {
        "Check that the Pods listen on the targetPort"
    } else if service.is_traffic_local && !nodes.iter().any(|node| service.has_pod_on(node)) {
        "The traffic policy is Local, and no endpoint is ready there"
    } else {
        "Endpoints are ready, so look for a hung Pod, a NetworkPolicy or a firewall"
    };
    let message = format!(
        "within the last minute, {attempts} connection attempts in a row to port {} failed on {} ({refused} refused, {} \
         ignored). {cause}",
        join_first(ports, 4, ", "),
        join_first(nodes, 4, ", "),
        attempts.saturating_sub(refused),
    );
    Some(PLB449.finding(format!("Service {key}"), message))
}

/// The last interval shows the failure of a busy Service before the last minute does.
fn failed_attempts(port: &PortTraffic) -> Option<TrafficCounts> {
    [port.last_minute, port.last_interval]
        .into_iter()
        .find(|counts| port.protocol == "TCP" && counts.attempts >= MIN_ATTEMPTS && counts.answered == 0)
}

pub(crate) fn count_failing_services(findings: &[Finding]) -> usize {
    findings.iter().filter(|finding| finding.code == PLB449.name).count()
}

pub(crate) fn describe_failing_services(count: usize) -> String {
    format!("{} with failed connections", pluralize(count, "Service"))
}
