//! Determines the nodes on which a DaemonSet schedules a Pod.

use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration};
use kube::ResourceExt;

use crate::cluster::snapshot::ClusterSnapshot;

/// Whether the DaemonSet's node selector, node affinity and tolerations put an agent on a node.
pub(super) fn daemonset_selects(cluster: &ClusterSnapshot, node: &Node) -> bool {
    let daemonset = cluster.agent_daemonset.as_ref();
    let spec = daemonset.and_then(|daemonset| daemonset.spec.as_ref()?.template.spec.as_ref());
    spec.is_some_and(|spec| can_run_on(spec, node))
}

/// Whether a DaemonSet with this Pod template gets a Pod on a node.
pub(crate) fn can_run_on(spec: &PodSpec, node: &Node) -> bool {
    let is_selected = spec
        .node_selector
        .iter()
        .flatten()
        .all(|(key, value)| node.labels().get(key) == Some(value));

    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    // The DaemonSet controller automatically adds tolerations for the taints that reflect node conditions.
    let is_tolerated = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .filter(|taint| taint.effect != "PreferNoSchedule" && !taint.key.starts_with("node.kubernetes.io/"))
        .all(|taint| tolerations.iter().any(|toleration| tolerates(toleration, taint)));
    is_selected && is_tolerated && matches_affinity(spec, node)
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let allows = |wanted: Option<&str>, actual: &str| wanted.is_none_or(|wanted| wanted.is_empty() || wanted == actual);
    allows(toleration.key.as_deref(), &taint.key)
        && allows(toleration.effect.as_deref(), &taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || toleration.value == taint.value)
}

fn matches_affinity(spec: &PodSpec, node: &Node) -> bool {
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    required.is_none_or(|required| required.node_selector_terms.iter().any(|term| matches_term(term, node)))
}

/// An empty term matches no node.
fn matches_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let labels = term
        .match_expressions
        .iter()
        .flatten()
        .map(|requirement| satisfies(requirement, node.labels().get(&requirement.key)));
    // Kubernetes supports only the field `metadata.name`.
    let fields = term
        .match_fields
        .iter()
        .flatten()
        .map(|requirement| satisfies(requirement, node.metadata.name.as_ref()));

    let mut results = labels.chain(fields).peekable();
    results.peek().is_some() && results.all(|is_satisfied| is_satisfied)
}

fn satisfies(requirement: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let is_listed = value.is_some_and(|value| values.contains(value));
    let number = |text: Option<&String>| text?.parse::<i64>().ok();
    let numbers = number(value).zip(number(values.first()));

    match requirement.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(actual, limit)| actual > limit),
        "Lt" => numbers.is_some_and(|(actual, limit)| actual < limit),
        _ => false,
    }
}
