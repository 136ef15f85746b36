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
use crate::lbnodeagents::{namespaced_name, select_bgp_config};

pub type NodeLabels = BTreeMap<String, String>;

/// A node's report about the LBNodeAgent that it uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentConfigReport {
    /// The LBNodeAgent's namespace and name, such as `purelb/default`.
    pub configuration: Option<String>,
    /// The interfaces on which the node can announce VIPs.
    pub interfaces: Vec<String>,
    /// A configuration problem that the node reports.
    pub problem: Option<ConfigProblem>,
    /// Whether the node's agent has found a routing daemon.
    pub has_routing_daemon: bool,
}

/// A node's problem whose cause is in an LBNodeAgent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// The LBNodeAgent that the node blames, which may not be the one that it uses.
    pub lbnodeagent: Option<String>,
    pub message: String,
}

/// Why an LBNodeAgent isn't ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotReadyCause {
    WrongNamespace,
    Invalid,
    NodeProblem,
    NoNodeSelected,
}

impl NotReadyCause {
    /// The reason in the `Ready` condition.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::WrongNamespace => "WrongNamespace",
            Self::Invalid => "Invalid",
            Self::NodeProblem => "NodeProblem",
            Self::NoNodeSelected => "NoNodeSelected",
        }
    }

    fn with_message(self, message: &str) -> AgentProblem {
        AgentProblem {
            cause: self,
            message: truncate(message, MAX_MESSAGE_BYTES),
            warning: None,
        }
    }
}

/// A problem that keeps an LBNodeAgent from being ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentProblem {
    pub cause: NotReadyCause,
    pub message: String,
    /// The event to emit, if no node reports the problem.
    pub warning: Option<Notice>,
}

/// Returns the LBNodeAgent that configures each node's routing daemon, by node name. The nodes don't report it.
pub fn select_bgp_configs(
    agents: &[&LBNodeAgent],
    nodes: &BTreeMap<String, NodeLabels>,
    usages: &BTreeMap<String, AgentConfigReport>,
) -> BTreeMap<String, String> {
    let routing = usages.iter().filter(|(_, usage)| usage.has_routing_daemon);
    let selected = routing.filter_map(|(node, _)| {
        let (agent, _) = select_bgp_config(agents, nodes.get(node)?)?;
        Some((node.clone(), namespaced_name(agent)))
    });
    selected.collect()
}

/// Builds an LBNodeAgent's status without its conditions, and returns its problem. `bgp_configs` is the result of
/// [`select_bgp_configs`].
pub fn build_agent_status(
    agent: &LBNodeAgent,
    install_namespace: &str,
    nodes: &BTreeMap<String, NodeLabels>,
    usages: &BTreeMap<String, AgentConfigReport>,
    bgp_configs: &BTreeMap<String, String>,
) -> (LBNodeAgentStatus, Option<AgentProblem>) {
    let namespace = agent.namespace().unwrap_or_default();
    let name = agent.name_any();
    if namespace != install_namespace {
        let problem = format!("it is in namespace \"{namespace}\", but must be in \"{install_namespace}\"");
        let message = format!(
            "Ignored: LBNodeAgents are read only from the PureLB install namespace, and {namespace} is not it. Move \
             it: kubectl get lbnodeagent {name} -n {namespace} -o yaml | sed 's/namespace: {namespace}/namespace: \
             {install_namespace}/' | kubectl apply -f -"
        );
        let problem = AgentProblem {
            warning: Some(Notice::warning(Reason::LBNodeAgentOutOfScope, message)),
            ..NotReadyCause::WrongNamespace.with_message(&problem)
        };
        let status = LBNodeAgentStatus {
            problem: Some(problem.message.clone()),
            ..LBNodeAgentStatus::default()
        };
        return (status, Some(problem));
    }

    let full_name = format!("{namespace}/{name}");
    let users: BTreeMap<&String, &AgentConfigReport> = usages
        .iter()
        .filter(|(_, usage)| usage.configuration.as_ref() == Some(&full_name))
        .collect();

    let interfaces: BTreeSet<&String> = users.values().flat_map(|usage| &usage.interfaces).collect();
    let interfaces: Vec<String> = interfaces.into_iter().take(MAX_LISTED).cloned().collect();
    let problem = find_problem(agent, &full_name, nodes, usages, &users);
    let bgp_users = bgp_configs.iter().filter(|(_, config)| **config == full_name);
    let node_count = users.len() + bgp_users.filter(|(node, _)| !users.contains_key(node)).count();

    let status = LBNodeAgentStatus {
        nodes: i64::try_from(node_count).unwrap_or(i64::MAX),
        interfaces: (!interfaces.is_empty()).then_some(interfaces),
        problem: problem.as_ref().map(|problem| problem.message.clone()),
        ..LBNodeAgentStatus::default()
    };
    (status, problem)
}

/// Returns the problem, if any, with an LBNodeAgent in the install namespace.
fn find_problem(
    agent: &LBNodeAgent,
    full_name: &str,
    nodes: &BTreeMap<String, NodeLabels>,
    usages: &BTreeMap<String, AgentConfigReport>,
    users: &BTreeMap<&String, &AgentConfigReport>,
) -> Option<AgentProblem> {
    let selector = agent.spec.selector();

    // `users` omits nodes that reject the LBNodeAgent, and is empty if the LBNodeAgent has only `spec.bgp`. So look for
    // a problem in the reports from all nodes.
    let mut reported = usages.values().filter_map(|usage| usage.problem.as_ref());
    if users.is_empty()
        && let Some(problem) = reported.find(|problem| problem.lbnodeagent.as_deref() == Some(full_name))
    {
        let cause = if selector.is_err() {
            NotReadyCause::Invalid
        } else {
            NotReadyCause::NodeProblem
        };
        return Some(cause.with_message(&problem.message));
    }

    if agent.spec.local.is_none() {
        let message = "it has neither spec.local nor spec.bgp, so it does not apply to any node: add local: {}";
        return agent
            .spec
            .bgp
            .is_none()
            .then(|| NotReadyCause::Invalid.with_message(message));
    }

    let selector = match selector {
        Ok(Some(selector)) => selector,
        Ok(None) => return problem_from_nodes(users),
        // No event is needed, because the nodes report an invalid selector themselves.
        Err(error) => {
            let message = format!("nodeSelector could not be evaluated ({error})");
            return Some(NotReadyCause::Invalid.with_message(&message));
        }
    };

    if let Some(message) = unmatched_selector_problem(&selector, nodes, "it applies nowhere") {
        let problem = NotReadyCause::NoNodeSelected.with_message(&message);
        let warning = Some(Notice::warning(Reason::NoNodeSelected, message));
        return Some(AgentProblem { warning, ..problem });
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
            let message = format!("the nodes that it selects use another: {others}, which takes precedence");
            return Some(NotReadyCause::NoNodeSelected.with_message(&message));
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
fn problem_from_nodes(users: &BTreeMap<&String, &AgentConfigReport>) -> Option<AgentProblem> {
    let mut problems = users.values().filter_map(|usage| usage.problem.as_ref());
    let first = &problems.next()?.message;
    let message = match problems.count() {
        0 => first.clone(),
        more => format!("{first} (and on {more} more of {} nodes)", users.len()),
    };
    Some(NotReadyCause::NodeProblem.with_message(&message))
}

#[cfg(test)]
mod tests;
