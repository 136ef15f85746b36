//! Findings about nodes: their gossip, their configuration, and the problems that they report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::lbnode::DsrReason;
use crds::problem::ProblemReason;
use crds::servicegroup::Group;
use crds::{Announce, Family, LBNodeAgent, LBNodeStatus};
use decisions::diagnosis::nodes::{
    DOWN_SESSION_ADVICE, down_sessions, down_sessions_message, is_partitioned, partition_message, silent_daemon_message,
};
use decisions::lbnodeagents::namespaced_name;
use decisions::placement::config::ConfigError;
use ipnet::IpNet;
use kube::ResourceExt;

use super::distributions::internal_ips;
use super::other_balancers::session_hint;
use crate::cluster::subject::Subject;
use crate::finding::codes::{
    FindingCode, PLB122, PLB201, PLB202, PLB203, PLB204, PLB205, PLB206, PLB207, PLB208, PLB209, PLB210, PLB211,
    PLB212, PLB213, PLB214, PLB215, PLB216, PLB219, PLB220, PLB222, PLB223, PLB224, PLB228, PLB231, PLB232, PLB233,
};
use crate::finding::model::{Finding, Scope};
use crate::finding::severity::Severity;
use crate::output::render::{describe_dsr, join_first};
use crate::view::{AgentLiveness, AgentView, ClusterView, Symptom};

const MAX_LISTED_NODES: usize = 4;
/// A BFD session is reported only after being down this long, because it comes up a few seconds after its BGP session.
const MIN_BFD_DOWN_SECONDS: u64 = 10;

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = check_membership(view);
    findings.extend(check_agent_configs(view));
    findings.extend(check_reported_problems(view));
    findings.extend(check_watches(view));
    findings.extend(check_dsr(view));
    findings.extend(check_api_address_holders(view));
    findings.extend(check_bgp_sessions(view));
    findings.extend(check_bfd_sessions(view));
    findings.extend(check_kube_proxy(view));
    findings
}

pub(crate) fn check_membership(view: &ClusterView<'_>) -> Vec<Finding> {
    // Check for duplicate node IPs first. They break gossip too, and advice about ports and keys wouldn't help.
    let findings = check_node_ips(view);
    if findings.is_empty() {
        check_gossip(view)
    } else {
        findings
    }
}

/// One finding about several nodes.
fn finding_for_nodes(code: FindingCode, nodes: &[&str], scope: fn(Vec<String>) -> Scope, message: &str) -> Finding {
    let subject = Subject::nodes(nodes.iter().copied());
    let names = nodes.iter().map(ToString::to_string).collect();
    code.finding(subject, message).with_scope(scope(names))
}

/// Finds running nodes that have the same primary InternalIP, which is the address that their agents use for gossip.
pub(crate) fn check_node_ips(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut nodes_by_ip: BTreeMap<IpAddr, Vec<&str>> = BTreeMap::new();
    for (name, agent) in &view.agents {
        let has_agent = match agent.liveness {
            AgentLiveness::Reporting => true,
            AgentLiveness::Missing => agent.is_expected || view.cluster.agent_daemonset.is_none(),
            AgentLiveness::Stale(_) | AgentLiveness::Stopped => false,
        };
        let ip = agent.node.and_then(|node| internal_ips(node).next());
        if let Some(ip) = ip.filter(|_| has_agent && !agent.is_node_down()) {
            nodes_by_ip.entry(ip).or_default().push(name);
        }
    }

    let shared = nodes_by_ip.into_iter().filter(|(_, nodes)| nodes.len() > 1);
    let findings = shared.map(|(ip, nodes)| {
        let message = format!(
            "these nodes have the same InternalIP, {ip}, so their agents cannot reach each other and may all announce \
             the same VIPs. Start each kubelet with --node-ip set to its address in the network that the nodes share, \
             and then restart the agents"
        );
        finding_for_nodes(PLB228, &nodes, |_| Scope::AllServices, &message)
    });
    findings.collect()
}

/// Finds agents that receive gossip from fewer agents than are running.
fn check_gossip(view: &ClusterView<'_>) -> Vec<Finding> {
    let total = view.agent_reports().count();
    let mut partitioned: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    let mut connected = Vec::new();
    for (name, status) in view.agent_reports() {
        if is_partitioned(status.members, total) {
            partitioned.entry(status.members).or_default().push(name);
        } else {
            connected.push(name);
        }
    }

    // A dead node looks connected, because its last report still counts all members. So suspect a connected node if its
    // peers report it as dead, or if it is the only one that looks connected.
    let is_suspect = |node: &&&str| connected.len() == 1 || view.dead_nodes.contains(**node);
    let suspects: Vec<_> = connected.iter().filter(is_suspect).copied().collect();
    let survivors = total - suspects.len();
    if !partitioned.is_empty() && partitioned.keys().all(|members| !is_partitioned(*members, survivors)) {
        let others = join_first(partitioned.values().flatten(), MAX_LISTED_NODES, ", ");
        let nodes = join_first(&suspects, MAX_LISTED_NODES, ", ");
        let message = format!(
            "{others} can't reach {nodes}. Check that the node and its agent are running. If they are, open TCP and \
             UDP port 7934, so that all agents receive gossip"
        );
        // The surviving nodes still see each other, so there is no split brain. `explain` mentions a dead node only for
        // the Services that it served.
        return vec![
            PLB201
                .finding(Subject::nodes(suspects), message)
                .with_scope(Scope::NoService),
        ];
    }

    let mut findings = Vec::new();
    for (members, names) in partitioned {
        let message = partition_message(&names, members);
        findings.push(finding_for_nodes(PLB201, &names, |_| Scope::Layer2, &message));
    }
    findings
}

fn config_subject(config: &LBNodeAgent) -> Subject {
    Subject::object("LBNodeAgent", namespaced_name(config))
}

fn check_agent_configs(view: &ClusterView<'_>) -> Vec<Finding> {
    let cluster = view.cluster;
    let namespace = &view.cluster.namespace;
    if !cluster.was_read("lbnodeagents") || !cluster.was_read("nodes") {
        return Vec::new();
    }

    let mut findings = Vec::new();
    let mut installed = Vec::new();
    for config in &cluster.agent_configs {
        if !cluster.in_install_namespace(config) {
            let actual = config.namespace().unwrap_or_default();
            let message =
                format!("it is in namespace {actual}, and only LBNodeAgents in {namespace} are read: create it there");
            findings.push(PLB207.finding(config_subject(config), message));
        } else if config.spec.local.is_some() {
            installed.push(config);
        }
    }

    if installed.is_empty() {
        let message = format!(
            "there is no LBNodeAgent in namespace {namespace}, so nodes announce on the interface of their default \
             route. Create one: spec: {{local: {{}}}} has the same effect"
        );
        findings.push(PLB202.finding(Subject::object("Namespace", namespace), message));
        return findings;
    }

    findings.extend(view.agents.iter().filter_map(check_unconfigured_node));
    findings.extend(check_config_errors(view));
    for config in installed {
        findings.extend(check_unused_config(view, config));
    }
    findings
}

fn check_unconfigured_node((name, agent): (&String, &AgentView<'_>)) -> Option<Finding> {
    let effect = match agent.status {
        _ if agent.node.is_none() || agent.config.is_some() => return None,
        // If its LBNodeAgent was deleted, an agent keeps that configuration until it restarts.
        Some(status) if !status.interfaces.is_empty() => "and its agent uses the previous one until it restarts",
        None if !agent.is_expected => return None,
        _ => "so it announces nothing",
    };
    let message = format!(
        "no LBNodeAgent applies to this node, {effect}. Extend the nodeSelector of one of them, or create one without \
         a nodeSelector"
    );
    Some(finding_for_nodes(PLB203, &[name], Scope::Announcers, &message))
}

/// Finds LBNodeAgents that are invalid, or that another one overrides.
fn check_config_errors(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    let mut nodes_by_error: BTreeMap<(Subject, bool, String), Vec<&str>> = BTreeMap::new();
    for (name, agent) in &view.agents {
        for (config, error) in &agent.config_errors {
            let (is_ignored, text) = match error {
                ConfigError::Ignored(other) => (true, format!("LBNodeAgent {other} takes precedence")),
                error => (false, error.to_string()),
            };
            let key = (config_subject(config), is_ignored, text);
            nodes_by_error.entry(key).or_default().push(name);
        }
    }

    nodes_by_error.into_iter().map(|((subject, is_ignored, text), nodes)| {
        let code = if is_ignored { PLB212 } else { PLB205 };
        let nodes = join_first(nodes, MAX_LISTED_NODES, ", ");
        code.finding(subject, format!("{text} (on {nodes})"))
    })
}

fn check_unused_config(view: &ClusterView<'_>, config: &LBNodeAgent) -> Option<Finding> {
    // An invalid or ignored LBNodeAgent has a finding already.
    let agents = || view.agents.values();
    let with_errors = agents().flat_map(|agent| &agent.config_errors);
    let applied = agents().filter_map(|agent| agent.config);
    let mut used = applied.chain(with_errors.map(|(config, _)| *config));
    if used.any(|used| used.metadata.name == config.metadata.name) {
        return None;
    }

    let message = match config.spec.node_selector {
        Some(_) => "its nodeSelector matches no node. Correct the labels, or delete it",
        None => "another LBNodeAgent applies to every node, so this one is not used",
    };
    Some(PLB204.finding(config_subject(config), message))
}

/// Problems that agents report about their nodes.
fn check_reported_problems(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, agent) in view.reporting_agents() {
        let mut invalid = agent.config_errors.iter().map(|(config, _)| Some(*config));
        let has_invalid_config = invalid.any(|config| config == agent.config);

        for problem in agent.status.into_iter().flat_map(LBNodeStatus::read_problems) {
            let (announcer, data_path) = (Scope::Announcers(vec![name.into()]), Scope::DataPath(vec![name.into()]));
            let (code, scope) = match problem.known_reason() {
                Some(ProblemReason::CannotServe) => (PLB224, demoted_subnets(name, agent).unwrap_or(data_path)),
                Some(ProblemReason::ClosedPort) => (PLB213, data_path),
                Some(ProblemReason::Tunnel) => (PLB233, data_path),
                Some(ProblemReason::KubeProxy) => (PLB214, data_path),
                Some(ProblemReason::Calico | ProblemReason::NodeAddress) => (PLB222, data_path),
                Some(ProblemReason::OpenPorts) => (PLB219, data_path),
                Some(ProblemReason::ReplyRouting) => (PLB223, announcer),
                Some(ProblemReason::LimitExceeded) => (PLB232, announcer),
                Some(ProblemReason::WatchInterrupted) => continue,
                // PLB205 and PLB203 already report these problems.
                Some(ProblemReason::Configuration) if has_invalid_config => continue,
                _ if agent.is_excluded || agent.config.is_none() => continue,
                _ => (PLB206, announcer),
            };
            let mut finding = code.finding(Subject::node(name), &problem.message).with_scope(scope);
            // After a configuration error, a node keeps serving with its last valid settings.
            if matches!(
                problem.known_reason(),
                Some(ProblemReason::Configuration | ProblemReason::Bgp)
            ) {
                finding = finding.without_symptom(Symptom::NoReply);
            }
            findings.push(finding);
        }
    }

    if view.reporting_agents().next().is_some() && view.active_agents().next().is_none() {
        let message = "every node is excluded, so no address is announced. Remove the label from some: kubectl label \
                       node NODE node.kubernetes.io/exclude-from-external-load-balancers-";
        findings.push(PLB208.finding(Subject::AllNodes, message));
    }
    findings
}

fn demoted_subnets(name: &str, agent: &AgentView<'_>) -> Option<Scope> {
    let subnets: Vec<IpNet> = agent
        .status?
        .demoted_subnets
        .iter()
        .filter_map(|net| net.parse().ok())
        .collect();
    (!subnets.is_empty()).then(|| Scope::Subnets(name.to_owned(), subnets))
}

/// Finds agents whose watch on the API server is interrupted. It uses an agent's `/state` endpoint if possible, because
/// an agent with this problem often can't update its LBNode either.
fn check_watches(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    const PEER_REPORT: &str = "other agents report that this agent cannot watch Services or EndpointSlices, so its \
        view is outdated. Its log has the error";

    let named_by_peers: BTreeSet<&String> = view
        .agent_reports()
        .flat_map(|(_, status)| &status.outdated_peers)
        .collect();
    let mut nodes_by_message: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, agent) in &view.agents {
        let message = match (view.cluster.program_states.agents.get(name), agent.status) {
            (Some(state), _) => state.watch_problem.clone(),
            (None, Some(status)) if agent.liveness == AgentLiveness::Reporting => status
                .read_problems()
                .into_iter()
                .find(|problem| problem.known_reason() == Some(ProblemReason::WatchInterrupted))
                .map(|problem| problem.message)
                .or_else(|| named_by_peers.contains(name).then(|| PEER_REPORT.to_owned())),
            (None, _) => None,
        };
        if let Some(message) = message {
            nodes_by_message.entry(message).or_default().push(name);
        }
    }

    nodes_by_message
        .into_iter()
        .map(|(message, nodes)| finding_for_nodes(PLB122, &nodes, Scope::Announcers, &message))
}

/// Reports one finding for each cause of a forwarding problem, with the message of the first affected node.
fn check_dsr(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    view.nodes_by_dsr().into_iter().filter_map(|(status, nodes)| {
        let code = if status.is_flow_table_full() {
            PLB216
        } else if status.is_fault() {
            PLB215
        } else {
            return None;
        };
        let connections_fail = status.known_reason() == Some(DsrReason::ConnectionsFail);
        let hint = excluded_nodes_hint(view).filter(|_| connections_fail);
        let message = describe_dsr(status) + &hint.unwrap_or_default();
        Some(finding_for_nodes(code, &nodes, Scope::DataPath, &message))
    })
}

/// Returns a hint that an excluded node may be causing the DSR failures. A VIP's owner counts failed connections
/// without distinguishing the nodes that served them, so the faulty node may be one that announces no VIP.
fn excluded_nodes_hint(view: &ClusterView<'_>) -> Option<String> {
    let excluded = view.reporting_agents().filter(|(_, agent)| agent.is_excluded);
    let nodes = join_first(excluded.map(|(name, _)| name), MAX_LISTED_NODES, ", ");
    (!nodes.is_empty()).then(|| {
        format!(
            ". Excluded nodes ({nodes}) also reply directly for their Pods. If they can't, give the ServiceGroups a \
             nodeSelector that leaves them out"
        )
    })
}

fn check_api_address_holders(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    let by_address = view.api_address_holders().into_iter();
    by_address
        .filter(|(_, holders)| holders.len() > 1)
        .map(|(ip, holders)| {
            let nodes = Subject::nodes(holders.iter().map(|holder| holder.node));
            let message = format!(
                "each of these nodes holds the control-plane VIP {ip}. Open UDP ports 7937 and 7938 between them, and \
             give lbnodeagent api-address the same addresses and the same key on every node"
            );
            PLB220.finding(nodes, message).with_scope(Scope::NoService)
        })
}

fn check_bgp_sessions(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, agent) in view.reporting_agents() {
        let Some(daemon) = agent.routing_daemon() else { continue };
        let subject = Subject::node(name);

        if let Some(message) = silent_daemon_message(daemon) {
            let finding = PLB210.finding(&subject, message);
            let finding = finding.with_scope(Scope::NextHop(name.into(), None));
            findings.push(finding.with_severity(bgp_fault_severity(view, name, agent)));
        }

        for session in down_sessions(daemon) {
            let is_link_local_gateway = session.neighbor.starts_with("fe80:") && peers_with_gateway(view);
            let advice = if is_link_local_gateway {
                "The gateway is link-local, so the node connects from its link-local address, which a router that \
                 lists the nodes' ordinary addresses rejects. Replace address: gateway with the router's ordinary \
                 address, or let the router accept neighbours in fe80::/64"
            } else {
                DOWN_SESSION_ADVICE
            };
            let fault = down_sessions_message(daemon, &[session]);
            let message = format!("{fault}. {advice}{}", session_hint(view.cluster));
            let family = session.neighbor.parse().ok().map(Family::of);
            findings.push(
                PLB209
                    .finding(&subject, message)
                    .with_scope(Scope::NextHop(name.into(), family))
                    .with_severity(bgp_fault_severity(view, name, agent)),
            );
        }
    }
    findings
}

/// A BGP fault is an error only once a VIP depends on the node. It is a mere note if the node isn't meant to advertise
/// routes: it is both excluded and tainted, no routed group selects it, or the cluster doesn't use BGP.
fn bgp_fault_severity(view: &ClusterView<'_>, name: &str, agent: &AgentView<'_>) -> Severity {
    if agent.has_routed_vips() {
        return Severity::Error;
    }
    if agent.is_excluded && !agent.is_untainted() {
        return Severity::Note;
    }

    let is_routed = |group: &Group| match group.announce {
        Announce::Local => false,
        Announce::Remote => true,
        Announce::Auto => group.is_external() || !group.pools().iter().all(|pool| view.is_pool_on_link(pool)),
    };
    let selects_node = |group: &str| {
        let ranking = view.api_cache.groups().ranking(group);
        ranking.is_none_or(|ranking| ranking.tier_of(name).is_some())
    };
    let mut routed = view.valid_groups().filter(|(_, group)| is_routed(group)).peekable();
    let is_needed = if routed.peek().is_some() {
        routed.any(|(group, _)| selects_node(group))
    } else {
        view.cluster.agent_configs.iter().any(|it| it.spec.bgp.is_some())
            || agent.routing_daemon().is_some_and(|daemon| !daemon.sessions.is_empty())
    };
    if is_needed { Severity::Warning } else { Severity::Note }
}

/// Whether any LBNodeAgent has a BGP neighbor with `address: gateway`. Without that setting, a session with a
/// link-local address must be a BGP unnumbered session.
fn peers_with_gateway(view: &ClusterView<'_>) -> bool {
    let configs = view.cluster.agent_configs.iter();
    let neighbors = configs.filter_map(|config| config.spec.bgp.as_ref()?.neighbors.as_ref());
    neighbors
        .flatten()
        .any(|neighbor| neighbor.address.as_deref() == Some("gateway"))
}

/// Reports one finding for each neighbor whose BFD sessions are down, because the cause is usually on the neighbor.
fn check_bfd_sessions(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    let mut nodes_by_neighbor: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, _) in view.reporting_agents() {
        let sessions = view.bfd_sessions(name).unwrap_or_default().iter();
        for session in sessions.filter(|it| it.down_seconds >= Some(MIN_BFD_DOWN_SECONDS)) {
            nodes_by_neighbor.entry(&session.neighbor).or_default().push(name);
        }
    }

    nodes_by_neighbor.into_iter().map(|(neighbor, nodes)| {
        let message = format!(
            "BFD with {neighbor} is down although BGP is established, so a dead node would keep its routes for up to \
             39 s. Enable BFD on the router, and allow UDP port 3784 from any source port"
        );
        finding_for_nodes(PLB231, &nodes, |_| Scope::NoService, &message)
    })
}

/// Checks that `strictARP` is set if kube-proxy runs in IPVS mode. That mode adds every VIP to an interface on each
/// node, so without `strictARP`, all nodes answer ARP requests for it.
pub(crate) fn check_kube_proxy(view: &ClusterView<'_>) -> Option<Finding> {
    let proxy = view.cluster.kube_proxy.as_ref()?;
    (proxy.mode == "ipvs" && !proxy.strict_arp).then(|| {
        let message = "kube-proxy is in IPVS mode without strictARP, so every node answers ARP for every address. Set \
                       ipvs.strictARP: true in ConfigMap kube-system/kube-proxy and restart kube-proxy";
        PLB211
            .finding(Subject::object("ConfigMap", "kube-system/kube-proxy"), message)
            .with_scope(Scope::Layer2)
    })
}
