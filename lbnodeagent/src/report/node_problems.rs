//! Merges the components' node problems into the LBNode's list, and describes the problems of the node's interfaces.

use std::collections::{BTreeMap, BTreeSet};

use crds::event::truncate;
use crds::lbnode::MAX_PROBLEM_BYTES;
use crds::limits;
use crds::problem::{NodeProblem, ProblemReason};
use decisions::placement::config::{InterfaceSelector, NodeConfig};
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::node_problem::join_or_none;
use decisions::placement::plan;
use linux::kernel::IPVS_INTERFACE;

/// Returns the first problem of each reason, in the order of [`ProblemReason`]. Exceeded limits are an exception: each
/// describes one limit, and they are joined into one problem.
pub(crate) fn merge_problems<'a>(node: &str, problems: impl Iterator<Item = &'a NodeProblem>) -> Vec<NodeProblem> {
    let mut merged = BTreeMap::new();
    let mut exceeded = Vec::new();
    for problem in problems {
        match problem.known_reason() {
            Some(ProblemReason::LimitExceeded) => exceeded.push(Some(problem.message.clone())),
            Some(reason) => _ = merged.entry(reason).or_insert_with(|| problem.clone()),
            None => {}
        }
    }
    if let Some(message) = limits::exceeded_message(&format!("node {node}"), exceeded) {
        let reason = ProblemReason::LimitExceeded;
        merged.insert(reason, reason.with_message(message));
    }

    merged.into_values().map(truncate_message).collect()
}

pub(crate) fn truncate_message(problem: NodeProblem) -> NodeProblem {
    NodeProblem {
        message: truncate(&problem.message, MAX_PROBLEM_BYTES),
        ..problem
    }
}

/// Checks the interfaces that `config` selects for local VIPs. `arp_flux_interfaces` are those on which the kernel
/// answers ARP requests for other interfaces' addresses.
pub(crate) fn check_interfaces(
    node: &str,
    network: &NodeNetwork,
    config: &NodeConfig,
    arp_flux_interfaces: &BTreeSet<String>,
) -> Vec<NodeProblem> {
    let missing = describe_missing_interface(node, network, config);
    let mut problems = Vec::from_iter(missing.map(|message| NodeProblem::in_lbnodeagent(None, message)));

    let is_ipvs = network.kernel.link_by_name(IPVS_INTERFACE).is_some();
    let has_arp_flux = |interface: &String| arp_flux_interfaces.contains(interface);
    if is_ipvs && plan::subnets_by_interface(network, config).keys().any(has_arp_flux) {
        problems.push(ProblemReason::Ipvs.with_message(format!(
            "kube-proxy of node {node} runs in IPVS mode without strictARP, so the node answers ARP for the addresses \
             of all Services: set ipvs.strictARP: true in the configuration of kube-proxy, and restart it"
        )));
    }
    problems
}

/// Explains why this node has no interface for local VIPs. Returns `None` if it has one.
fn describe_missing_interface(node: &str, network: &NodeNetwork, config: &NodeConfig) -> Option<String> {
    if !plan::subnets_by_interface(network, config).is_empty() || !network.assigned_ranges.is_empty() {
        return None;
    }
    // The guard that has released the subnets reports its own problem.
    let released = network.released_subnets();
    if released.iter().any(|(.., reason)| !reason.is_link_change()) {
        return None;
    }
    if let Some((.., reason)) = released.first() {
        let cause = reason.description();
        return Some(format!("node {node} has no usable interface for now, because {cause}"));
    }

    // In a routed fabric, a node needs no subnet for its routed VIPs.
    if !network.uplinks.loopback_ips.is_empty() && matches!(config.local_interfaces, InterfaceSelector::Default) {
        return None;
    }

    let names: Vec<&str> = network
        .kernel
        .links
        .iter()
        .filter(|link| !link.is_loopback && !config.is_dummy(&link.name))
        .map(|link| link.name.as_str())
        .collect();
    let available = join_or_none(&names);

    Some(match &config.local_interfaces {
        InterfaceSelector::Default => format!(
            "localInterface \"default\" names no usable interface of node {node} (it has {available}): it has no \
             default route, or its interface is down or has no address. Name the interface in the LBNodeAgent"
        ),
        InterfaceSelector::Matching(pattern) => format!(
            "localInterface \"{pattern}\" matches no usable interface of node {node} (it has {available}). Correct it \
             in the LBNodeAgent"
        ),
    })
}

#[cfg(test)]
mod tests {
    use ProblemReason::{ClosedPort, Configuration, KubeProxy, LimitExceeded};

    use super::*;

    #[test]
    fn problems_are_sorted_with_one_for_each_reason() {
        let problems = [
            LimitExceeded.with_message("too many labels"),
            ClosedPort.with_message("x".repeat(2000)),
            KubeProxy.with_message("no rules"),
            KubeProxy.with_message("no answer"),
            LimitExceeded.with_message("too many peers"),
            Configuration.with_message("no interface"),
        ];
        let merged = merge_problems("a", problems.iter());

        let reasons: Vec<_> = merged.iter().filter_map(NodeProblem::known_reason).collect();
        assert_eq!(reasons, [Configuration, KubeProxy, ClosedPort, LimitExceeded]);
        assert_eq!(merged[1].message, "no rules");
        assert!(merged[2].message.len() <= MAX_PROBLEM_BYTES);
        let limits = &merged[3].message;
        assert!(
            limits.contains("too many labels") && limits.contains("too many peers"),
            "{limits}"
        );
    }
}
