//! Builds each LBNodeAgent's status, which shows its nodes, their interfaces and any problems.
//!
//! Each node selects an LBNodeAgent ([`crate::placement::config`]) and reports the choice in its LBNode. This module
//! adds the problems that no node can detect, such as an LBNodeAgent that is in the wrong namespace or selects no node.

use std::collections::{BTreeMap, BTreeSet};

use crds::LBNodeAgent;
use crds::event::{MAX_MESSAGE_BYTES, Notice, Reason, truncate};
use crds::lbnodeagent::LBNodeAgentStatus;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};

use crate::allocation::message_parts::{MAX_LISTED, join_limited};

pub type NodeLabels = BTreeMap<String, String>;

/// A node's report about the LBNodeAgent that it uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentConfigReport {
    /// The LBNodeAgent's namespace and name, such as `purelb/default`.
    pub configuration: Option<String>,
    /// The interfaces on which the node can announce VIPs.
    pub interfaces: Vec<String>,
    /// A configuration problem that the node reports.
    pub problem: Option<String>,
    /// Whether the node's agent has found a routing daemon.
    pub has_routing_daemon: bool,
}

/// Builds an LBNodeAgent's status. Also returns a warning event if there is a problem that no node reports.
pub fn build_agent_status(
    agent: &LBNodeAgent,
    install_namespace: &str,
    nodes: &BTreeMap<String, NodeLabels>,
    usages: &BTreeMap<String, AgentConfigReport>,
) -> (LBNodeAgentStatus, Option<Notice>) {
    let namespace = agent.namespace().unwrap_or_default();
    let name = agent.name_any();
    if namespace != install_namespace {
        let problem = format!("it is in namespace \"{namespace}\", but must be in \"{install_namespace}\"");
        let message = format!(
            "Ignored: LBNodeAgents are read only from the PureLB install namespace, and {namespace} is not it. Move \
             it: kubectl get lbnodeagent {name} -n {namespace} -o yaml | sed 's/namespace: {namespace}/namespace: \
             {install_namespace}/' | kubectl apply -f -"
        );
        let status = LBNodeAgentStatus {
            problem: Some(truncate(&problem, MAX_MESSAGE_BYTES)),
            ..LBNodeAgentStatus::default()
        };
        return (status, Some(Notice::warning(Reason::LBNodeAgentOutOfScope, message)));
    }

    let full_name = format!("{namespace}/{name}");
    let users: BTreeMap<&String, &AgentConfigReport> = usages
        .iter()
        .filter(|(_, usage)| usage.configuration.as_ref() == Some(&full_name))
        .collect();

    let interfaces: BTreeSet<&String> = users.values().flat_map(|usage| &usage.interfaces).collect();
    let interfaces: Vec<String> = interfaces.into_iter().take(MAX_LISTED).cloned().collect();
    let (problem, warning) = find_problem(agent, nodes, usages, &users).unzip();

    let status = LBNodeAgentStatus {
        nodes: i64::try_from(users.len()).unwrap_or(i64::MAX),
        interfaces: (!interfaces.is_empty()).then_some(interfaces),
        problem: problem.map(|problem| truncate(&problem, MAX_MESSAGE_BYTES)),
        ..LBNodeAgentStatus::default()
    };
    (status, warning.flatten())
}

/// Maps an LBNodeAgent's problem to the reason in its `Ready` condition.
pub fn problem_reason(agent: &LBNodeAgent, install_namespace: &str, problem: &str, node_count: i64) -> &'static str {
    let spec = &agent.spec;
    if agent.metadata.namespace.as_deref() != Some(install_namespace) {
        "WrongNamespace"
    } else if spec.selector().is_err() || (spec.local.is_none() && spec.bgp.is_none()) {
        "Invalid"
    } else if node_count > 0 || is_named_in(agent, problem) {
        "NodeProblem"
    } else {
        "NoNodeSelected"
    }
}

fn is_named_in(agent: &LBNodeAgent, problem: &str) -> bool {
    let namespace = agent.namespace().unwrap_or_default();
    problem.starts_with(&format!("LBNodeAgent {namespace}/{}:", agent.name_any()))
}

/// Returns the problem, if any, with an LBNodeAgent in the install namespace. If its `nodeSelector` matches no node,
/// also returns a warning event.
fn find_problem(
    agent: &LBNodeAgent,
    nodes: &BTreeMap<String, NodeLabels>,
    usages: &BTreeMap<String, AgentConfigReport>,
    users: &BTreeMap<&String, &AgentConfigReport>,
) -> Option<(String, Option<Notice>)> {
    // `users` omits nodes that reject the LBNodeAgent, and is empty if the LBNodeAgent has only `spec.bgp`. So look for
    // a problem in the reports from all nodes.
    let mut reported = usages.values().filter_map(|usage| usage.problem.as_ref());
    if users.is_empty()
        && let Some(problem) = reported.find(|problem| is_named_in(agent, problem))
    {
        return Some((problem.clone(), None));
    }

    if agent.spec.local.is_none() {
        let problem = "it has neither spec.local nor spec.bgp, so it does not apply to any node: add local: {}";
        return agent.spec.bgp.is_none().then(|| (problem.to_owned(), None));
    }

    let selector = match agent.spec.selector() {
        Ok(Some(selector)) => selector,
        Ok(None) => return problem_from_nodes(users),
        // No event is needed, because the nodes report an invalid selector themselves.
        Err(error) => return Some((format!("nodeSelector could not be evaluated ({error})"), None)),
    };

    if let Some(problem) = unmatched_selector_problem(&selector, nodes, "it applies nowhere") {
        return Some((problem.clone(), Some(Notice::warning(Reason::NoNodeSelected, problem))));
    }

    if users.is_empty() {
        let others: Vec<String> = nodes
            .iter()
            .filter(|(_, labels)| selector.matches(labels))
            .filter_map(|(node, _)| usages.get(node)?.configuration.clone())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
        if !others.is_empty() {
            let others = join_limited(&others, ", ");
            let problem = format!("the nodes that it selects use another: {others}, which takes precedence");
            return Some((problem, None));
        }
    }

    problem_from_nodes(users)
}

/// Returns a message if a `nodeSelector` matches no node. `effect` describes the consequence. Returns `None` if a node
/// matches, or if there are no nodes.
pub fn unmatched_selector_problem(
    selector: &Selector,
    nodes: &BTreeMap<String, NodeLabels>,
    effect: &str,
) -> Option<String> {
    let is_unmatched = !nodes.is_empty() && !nodes.values().any(|labels| selector.matches(labels));
    is_unmatched.then(|| {
        format!(
            "its nodeSelector matches none of the {} nodes, so {effect}: no node has {selector}. List their labels \
             with kubectl get nodes --show-labels",
            nodes.len()
        )
    })
}

/// Summarizes the problems reported by an LBNodeAgent's nodes. There is no event, because the nodes emit their own.
fn problem_from_nodes(users: &BTreeMap<&String, &AgentConfigReport>) -> Option<(String, Option<Notice>)> {
    let problems: Vec<&str> = users.values().filter_map(|usage| usage.problem.as_deref()).collect();
    let problem = (*problems.first()?).to_owned();
    let node_count = users.len();
    let problem = match problems.len() - 1 {
        0 => problem,
        more => format!("{problem} (and on {more} more of {node_count} nodes)"),
    };
    Some((problem, None))
}

#[cfg(test)]
mod tests;
