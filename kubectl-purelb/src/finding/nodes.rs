//! Findings about nodes: their gossip, their configuration, and the problems that they report.

use std::collections::{BTreeMap, BTreeSet};

use crds::lbnode::{ForwardingStatus, split_problems};
use decisions::placement::config::{ConfigError, namespaced_name};
use decisions::placement::problem::{CLOSED_PORT_MARKER, KUBE_PROXY_MARKER, OPEN_PORTS_MARKER};
use kube::ResourceExt;

use super::{
    Finding, PLB201, PLB202, PLB203, PLB204, PLB205, PLB206, PLB207, PLB208, PLB209, PLB210, PLB211, PLB212, PLB213,
    PLB214, PLB215, PLB219,
};
use crate::render::join_first;
use crate::view::{AgentLiveness, ClusterView, NodeAgent};

const MAX_LISTED_NODES: usize = 4;

pub(super) fn collect(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = check_gossip(view);
    findings.extend(check_agent_configs(view));
    findings.extend(check_reported_problems(view));
    findings.extend(check_forwarding(view));
    findings.extend(check_bgp_sessions(view));
    findings.extend(check_kube_proxy(view));
    findings
}

/// Finds agents that receive gossip from fewer agents than are running.
fn check_gossip(view: &ClusterView<'_>) -> Vec<Finding> {
    let reporting = || {
        let reporting = view
            .agents
            .iter()
            .filter(|(_, agent)| agent.liveness == AgentLiveness::Reporting);
        reporting.filter_map(|(name, agent)| Some((name.as_str(), agent.status?)))
    };

    let total = u32::try_from(reporting().count()).unwrap_or(u32::MAX);
    let mut partitioned: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for (name, status) in reporting().filter(|(_, status)| status.members < total) {
        partitioned.entry(status.members).or_default().push(name);
    }
    let connected = reporting()
        .filter(|(_, status)| status.members >= total)
        .map(|(name, _)| name);
    let connected: Vec<&str> = connected.collect();

    let build_finding = |(members, names): (u32, Vec<&str>)| {
        let nodes = join_first(&names, MAX_LISTED_NODES, ", ");
        let (verb, pronoun) = if names.len() == 1 {
            ("receives", "it")
        } else {
            ("receive", "they")
        };
        let others = match members {
            0 | 1 => "no other agent".to_owned(),
            more => format!(
                "{more} agents including {}",
                if names.len() == 1 { "itself" } else { "themselves" }
            ),
        };
        let suspect = match connected.as_slice() {
            [node] => format!(" The agent of {node} receives all, or has just died."),
            _ => String::new(),
        };

        let message = format!(
            "{nodes} {verb} gossip from {others}, and {total} agents are running. So {pronoun} may announce addresses that another node announces. \
             Open TCP and UDP port 7934 between the nodes, and check that all agents use the same key, which is in the Secret \
             purelb-memberlist.{suspect}"
        );
        Finding::new(
            &PLB201,
            format!("Node {}", join_first(&names, MAX_LISTED_NODES, ", ")),
            message,
        )
    };
    partitioned.into_iter().map(build_finding).collect()
}

fn check_agent_configs(view: &ClusterView<'_>) -> Vec<Finding> {
    let cluster = view.cluster;
    if !cluster.was_read("lbnodeagents") || !cluster.was_read("nodes") {
        return Vec::new();
    }

    let namespace = &cluster.namespace;
    let mut findings = Vec::new();
    let (installed, elsewhere): (Vec<_>, Vec<_>) = cluster
        .agent_configs
        .iter()
        .partition(|agent| agent.namespace().as_deref() == Some(namespace.as_str()));
    for agent in elsewhere {
        let message = format!(
            "it is in namespace {}, and only LBNodeAgents in {namespace} are read: create it there",
            agent.namespace().unwrap_or_default()
        );
        findings.push(Finding::new(
            &PLB207,
            format!("LBNodeAgent {}", namespaced_name(agent)),
            message,
        ));
    }

    if !installed.iter().any(|agent| agent.spec.local.is_some()) {
        let message = format!(
            "there is no LBNodeAgent in namespace {namespace}, so nodes announce on the interface of their default route. Create one: \
             spec: {{local: {{}}}} has the same effect"
        );
        findings.push(Finding::new(&PLB202, format!("Namespace {namespace}"), message));
        return findings;
    }

    let mut used: BTreeSet<String> = BTreeSet::new();
    let mut unconfigured: Vec<(&str, &str)> = Vec::new();
    let mut errors: BTreeMap<(String, bool, String), Vec<&str>> = BTreeMap::new();
    for (name, agent) in view.agents.iter().filter(|(_, agent)| agent.node.is_some()) {
        match agent.config {
            Some(config) => _ = used.insert(namespaced_name(config)),
            // If its LBNodeAgent was deleted, an agent keeps that configuration until it restarts.
            None if agent.status.is_some_and(|status| !status.interfaces.is_empty()) => {
                unconfigured.push((name, "and its agent uses the previous one until it restarts"));
            }
            None if agent.is_expected || agent.status.is_some() => unconfigured.push((name, "so it announces nothing")),
            None => {}
        }

        for (config, error) in &agent.config_errors {
            let is_ignored = matches!(error, ConfigError::Ignored(_));
            let text = match error {
                ConfigError::Ignored(other) => format!("LBNodeAgent {other} takes precedence"),
                error => error.to_string(),
            };
            errors
                .entry((namespaced_name(config), is_ignored, text))
                .or_default()
                .push(name);
        }
    }

    for (name, effect) in unconfigured {
        let message = format!(
            "no LBNodeAgent applies to this node, {effect}. Extend the nodeSelector of one of them, or create one without a nodeSelector"
        );
        findings.push(Finding::new(&PLB203, format!("Node {name}"), message));
    }

    for ((config, is_ignored, text), nodes) in errors {
        let code = if is_ignored { &PLB212 } else { &PLB205 };
        let message = format!("{text} (on {})", join_first(&nodes, MAX_LISTED_NODES, ", "));
        // Do not also report an invalid or ignored LBNodeAgent as unused.
        used.insert(config.clone());
        findings.push(Finding::new(code, format!("LBNodeAgent {config}"), message));
    }

    for agent in installed
        .into_iter()
        .filter(|agent| agent.spec.local.is_some() && !used.contains(&namespaced_name(agent)))
    {
        let message = if agent.spec.node_selector.is_some() {
            "its nodeSelector matches no node. Correct the labels, or delete it"
        } else {
            "another LBNodeAgent applies to every node, so this one is not used"
        };
        findings.push(Finding::new(
            &PLB204,
            format!("LBNodeAgent {}", namespaced_name(agent)),
            message,
        ));
    }
    findings
}

/// Problems that agents report about their nodes.
fn check_reported_problems(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, agent) in view
        .agents
        .iter()
        .filter(|(_, agent)| agent.liveness == AgentLiveness::Reporting)
    {
        let config_errors = agent.config_errors.iter().map(|(_, error)| error.to_string());
        let is_config_error = |problem: &str| {
            config_errors
                .clone()
                .any(|config_errors| problem.contains(&config_errors))
        };
        let reported = agent.status.and_then(|reported| reported.problem.as_deref());

        for problem in reported.into_iter().flat_map(split_problems) {
            let code = if problem.contains(CLOSED_PORT_MARKER) {
                &PLB213
            } else if problem.contains(KUBE_PROXY_MARKER) {
                &PLB214
            } else if problem.contains(OPEN_PORTS_MARKER) {
                &PLB219
            } else if !agent.is_excluded && agent.config.is_some() && !is_config_error(problem) {
                &PLB206
            } else {
                continue;
            };
            findings.push(Finding::new(code, format!("Node {name}"), problem));
        }
    }

    let reporting = view
        .agents
        .values()
        .filter(|agent| agent.liveness == AgentLiveness::Reporting)
        .count();
    if reporting > 0 && !view.agents.values().any(NodeAgent::can_announce) {
        let message = "every node is excluded, so no address is announced. Remove the label from some: kubectl label node NODE node.kubernetes.io/exclude-from-external-load-balancers-";
        findings.push(Finding::new(&PLB208, "Nodes", message));
    }
    findings
}

/// One finding for each cause, with the message of its first node.
fn check_forwarding(view: &ClusterView<'_>) -> Vec<Finding> {
    let faults = view
        .nodes_by_forwarding()
        .into_iter()
        .filter(|(status, _)| status.is_fault());
    let finding = |(status, nodes): (&ForwardingStatus, Vec<&str>)| {
        Finding::new(
            &PLB215,
            format!("Node {}", join_first(nodes, MAX_LISTED_NODES, ", ")),
            status.message.as_str(),
        )
    };
    faults.map(finding).collect()
}

fn check_bgp_sessions(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, agent) in view
        .agents
        .iter()
        .filter(|(_, agent)| agent.liveness == AgentLiveness::Reporting)
    {
        let Some(daemon) = agent.status.and_then(|status| status.routing_daemon.as_ref()) else {
            continue;
        };
        let object = format!("Node {name}");

        if let Some(problem) = &daemon.problem {
            let message = format!(
                "{} on this node does not answer the agent: {problem}. Check that it is running and that its socket is where \
                 lbnodeagent.routingDaemon says",
                daemon.name
            );
            findings.push(Finding::new(&PLB210, object.clone(), message));
        }

        for session in daemon.sessions.iter().filter(|session| session.state != "Established") {
            let message = format!(
                "{}'s session with {} is not established ({}), so routers behind it do not learn this node's addresses. Check the \
                 neighbour and the settings of both sides",
                daemon.name, session.neighbor, session.state
            );
            findings.push(Finding::new(&PLB209, object.clone(), message));
        }
    }
    findings
}

/// kube-proxy in IPVS mode has every address on an interface of each node.
pub(super) fn check_kube_proxy(view: &ClusterView<'_>) -> Option<Finding> {
    let proxy = view.cluster.kube_proxy.as_ref()?;
    (proxy.mode == "ipvs" && !proxy.strict_arp).then(|| {
        let message = "kube-proxy is in IPVS mode without strictARP, so every node answers ARP for every address. Set ipvs.strictARP: true in ConfigMap kube-system/kube-proxy and restart kube-proxy";
        Finding::new(&PLB211, "ConfigMap kube-system/kube-proxy", message)
    })
}
