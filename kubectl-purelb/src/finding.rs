//! Findings, which are the problems that the plugin detects in a cluster. Each has a code and a fix.

mod causes;
mod checks;
mod codes;
mod model;
mod next_step;
mod scope;
mod severity;

pub(crate) use causes::Diagnosis;
pub use codes::*;
pub use model::Finding;
pub(crate) use model::Scope;
pub(crate) use next_step::step_for_symptom;
pub use severity::Severity;

pub(crate) use self::checks::routed_pools::check_routed_pools;
pub(crate) use self::checks::services::check_service;
pub(crate) use self::checks::source_ranges::{
    predict_closed_vip, predict_enforced_annotation, predict_unenforced_annotation,
};
pub(crate) use self::checks::traffic::{
    ProblemCounts, describe_failing_services, describe_missing_endpoints, describe_no_problems, describe_verdict,
    list_failing_ports,
};
use crate::view::ClusterView;

/// All findings, sorted by area and severity.
pub fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = checks::installation::collect_findings(view);
    // Without agents, Bellwether puts no VIPs on the nodes, so the node checks don't apply.
    let has_agents = view.cluster.has_agents();
    if has_agents {
        findings.extend(checks::network_plugins::collect_findings(view));
        findings.extend(checks::cilium_node_ports::collect_findings(view));
        findings.extend(checks::distributions::collect_findings(view));
    }
    if has_agents && view.cluster.has_crds {
        findings.extend(checks::nodes::collect_findings(view));
        findings.extend(checks::node_subnets::collect_findings(view));
        findings.extend(checks::next_move::collect_findings(view));
        findings.extend(check_routed_pools(view));
        findings.extend(checks::ipv6_routes::check_default_routes(view));
        findings.extend(checks::network_policies::collect_findings(view));
    }
    if view.cluster.has_crds {
        findings.extend(checks::groups::collect_findings(view));
        findings.extend(checks::services::collect_findings(view));
    }
    findings.sort();
    findings.dedup();
    findings
}

/// Returns the findings about the node network, each of which can break many VIPs at once.
pub(crate) fn check_network(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = checks::nodes::check_membership(view);
    findings.extend(checks::ipv6_routes::check_default_routes(view));
    findings
}

/// Returns the findings that a user should see before installing or upgrading Bellwether.
pub fn preinstall_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = checks::installation::check_prerequisites(view);
    checks::installation::add_port_advice(&mut findings);
    findings.extend(checks::installation::check_purelb_additions(view.cluster));
    findings.extend(checks::nodes::check_kube_proxy(view));
    findings.extend(checks::nodes::check_node_ips(view));
    findings.extend(checks::distributions::collect_findings(view));
    findings.extend(checks::distributions::check_prerequisites(view));
    findings.extend(checks::network_plugins::collect_findings(view));
    findings.extend(checks::cilium_node_ports::collect_findings(view));
    findings.extend(checks::network_policies::collect_findings(view));
    findings.extend(checks::services::check_exposed_system_services(view));
    findings.extend(checks::source_ranges::check_before_install(view));
    findings.extend(checks::next_move::check_pod_marking(view));
    findings.extend(checks::upgrade::collect_findings(view));
    if view.cluster.has_crds {
        findings.extend(checks::groups::check_ignored_groups(view));
        findings.extend(checks::routed_pools::check_narrowed_routes(view));
        findings.extend(checks::services::check_purelb_takeover(view));
        findings.extend(checks::services::check_ignored_static_ips(view));
    }
    findings.sort();
    findings
}
