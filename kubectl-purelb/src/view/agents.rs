//! The nodes and their agents: configuration, liveness, and subnets.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::LBNodeAgent;
use crds::lbnode::{BgpSession, DsrStatus, Interface, LBNodeStatus, RoutingDaemon};
use decisions::diagnosis::nodes::{REPORT_TTL, is_agent_down};
use decisions::placement::api_cache::ApiCache;
use decisions::placement::config::{self, ConfigError, NodeConfig};
use decisions::placement::conflict::RETAINED_ADDRESS_SECONDS;
use decisions::placement::plan::NetmaskVotes;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::agent_scheduling::daemonset_selects;
use crate::cluster::snapshot::{ClusterSnapshot, filter_by_namespace, pod_node};

/// A report's age compares two machines' clocks, whose offset can't always be measured. An agent is given the benefit
/// of this much doubt.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentLiveness {
    /// The agent's report is current. It reports at least once a minute.
    Reporting,
    /// The agent has not reported for this many seconds.
    Stale(i64),
    /// The agent reported that it was shutting down.
    Stopped,
    /// The agent has never reported.
    Missing,
}

/// A node and its agent.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct AgentView<'a> {
    pub node: Option<&'a Node>,
    /// The status in the node's LBNode.
    pub status: Option<&'a LBNodeStatus>,
    pub liveness: AgentLiveness,
    /// The LBNodeAgent that applies to this node.
    pub config: Option<&'a LBNodeAgent>,
    /// The LBNodeAgents that are invalid or overridden on this node, each with its error.
    pub config_errors: Vec<(&'a LBNodeAgent, ConfigError)>,
    /// The node is excluded from load balancing.
    pub is_excluded: bool,
    /// The DaemonSet should run an agent on this node.
    pub is_expected: bool,
    /// The node had an agent, but the DaemonSet no longer selects it, and its Pod is gone.
    pub is_removed: bool,
    /// The node was taken out of service, and has then gone silent.
    pub is_in_maintenance: bool,
    /// The agent's Pod.
    pub pod: Option<&'a Pod>,
}

impl AgentView<'_> {
    /// Whether the agent is running and able to announce addresses.
    pub(crate) fn can_announce(&self) -> bool {
        self.liveness == AgentLiveness::Reporting && !self.status.is_none_or(|status| status.withdrawn)
    }

    /// Whether the node may still have VIPs that its removed agent left behind, because they haven't expired yet.
    pub(crate) fn may_keep_vips(&self) -> bool {
        // The VIPs' lifetime starts when the agent stops, which can be up to one reporting interval after its last
        // report. The limit also leaves time for the standby node to take over.
        let limit = i64::from(RETAINED_ADDRESS_SECONDS) + REPORT_TTL.as_secs().cast_signed();
        let is_recent = matches!(self.liveness, AgentLiveness::Stale(seconds) if seconds <= limit);
        self.is_removed && is_recent && !self.is_node_down()
    }

    /// Whether Kubernetes reports the node as down or unreachable.
    pub(crate) fn is_node_down(&self) -> bool {
        let status = self.node.and_then(|node| node.status.as_ref());
        status
            .into_iter()
            .flat_map(|status| status.conditions.iter().flatten())
            .any(|condition| condition.type_ == "Ready" && condition.status != "True")
    }

    pub(crate) fn forwarding(&self) -> Option<&DsrStatus> {
        self.status?.forwarding.as_ref()
    }

    pub(crate) fn has_tunnel(&self) -> bool {
        self.forwarding().is_some_and(|status| status.tunnel)
    }

    pub(crate) fn has_working_tunnel(&self) -> bool {
        self.has_tunnel() && !self.has_tunnel_problem()
    }

    pub(crate) fn has_tunnel_problem(&self) -> bool {
        let mut problems = self.status.into_iter().flat_map(|status| &status.problems);
        problems.any(|it| it.known_reason() == Some(crds::problem::ProblemReason::Tunnel))
    }

    pub(crate) fn routing_daemon(&self) -> Option<&RoutingDaemon> {
        self.status?.routing_daemon.as_ref()
    }

    pub(crate) fn has_bgp_session(&self) -> bool {
        let mut sessions = self.routing_daemon().into_iter().flat_map(|daemon| &daemon.sessions);
        sessions.any(BgpSession::is_established)
    }

    /// Whether the node has a routing daemon whose sessions are unknown, because its agent is too old to query it
    /// without routed VIPs.
    pub(crate) fn has_unqueried_daemon(&self) -> bool {
        let is_silent =
            |daemon: &RoutingDaemon| !daemon.queried && daemon.sessions.is_empty() && daemon.problem.is_none();
        self.routing_daemon().is_some_and(is_silent) && !self.has_routed_vips()
    }

    pub(crate) fn has_routed_vips(&self) -> bool {
        self.status.is_some_and(|status| status.routed > 0)
    }

    /// Returns the subnets in which the node has an address, each as the interface name and the address with its prefix
    /// length.
    pub fn numbered_subnets(&self) -> Vec<(&str, IpNet)> {
        self.parse_subnets(|interface| &interface.subnets)
    }

    /// Returns the subnets in which the node can announce VIPs although it has no address in them.
    pub(crate) fn unnumbered_subnets(&self) -> Vec<(&str, IpNet)> {
        self.parse_subnets(|interface| &interface.unnumbered_subnets)
    }

    /// Returns all subnets in which the node can announce VIPs, each with its interface.
    pub fn subnets(&self) -> Vec<(&str, IpNet)> {
        [self.numbered_subnets(), self.unnumbered_subnets()].concat()
    }

    /// Returns the subnets in which the node announces no VIPs, because a program would take one for the node IP.
    pub(crate) fn withheld_subnets(&self) -> impl Iterator<Item = IpNet> {
        let subnets = self.status.into_iter().flat_map(|status| &status.withheld_subnets);
        subnets.filter_map(|subnet| subnet.parse().ok())
    }

    /// The `hidden` field of the node's LBNodeAgent.
    pub(crate) fn hidden_setting(&self) -> Option<bool> {
        let options = self.config?.spec.local.as_ref()?.address_config.as_ref()?;
        options.local_interface.as_ref()?.hidden
    }

    fn parse_subnets(&self, field: impl Fn(&Interface) -> &Vec<String>) -> Vec<(&str, IpNet)> {
        let interfaces = self.status.iter().flat_map(|status| &status.interfaces);
        let subnets = interfaces.flat_map(|interface| {
            let nets = field(interface).iter().filter_map(|net| net.parse().ok());
            nets.map(|net| (interface.name.as_str(), net))
        });
        subnets.collect()
    }

    /// Returns the subnet that contains `ip`, if the node can announce VIPs there but has no address of its own in it.
    pub(crate) fn unnumbered_subnet_of(&self, ip: IpAddr) -> Option<IpNet> {
        self.unnumbered_subnets()
            .into_iter()
            .map(|(_, net)| net)
            .find(|net| net.contains(&ip))
    }
}

/// Counts how many nodes use each netmask, so that a node with a wrong netmask can be outvoted. Nodes without a running
/// agent count as having unknown subnets, because that is how the agents see them.
pub(super) fn count_netmasks(agents: &BTreeMap<String, AgentView<'_>>) -> NetmaskVotes {
    let addresses = |agent: &AgentView<'_>| match agent.liveness {
        AgentLiveness::Reporting => agent.numbered_subnets().iter().map(|(_, net)| *net).collect(),
        _ => Vec::new(),
    };
    let nodes = agents.values().filter(|agent| agent.node.is_some());
    let nodes: Vec<Vec<IpNet>> = nodes.map(addresses).collect();
    NetmaskVotes::count(&nodes, [])
}

/// Collects the agents by node name, including those whose Node has been deleted.
pub(super) fn collect_agents<'a>(cluster: &'a ClusterSnapshot, cache: &ApiCache) -> BTreeMap<String, AgentView<'a>> {
    let mut by_name: BTreeMap<&str, (Option<&Node>, Option<&LBNodeStatus>)> = BTreeMap::new();
    for node in &cluster.nodes {
        if let Some(name) = &node.metadata.name {
            by_name.entry(name).or_default().0 = Some(node);
        }
    }
    // LBNodes remain after the agents are uninstalled, so ignore them in that case.
    for lbnode in cluster.lbnodes.iter().filter(|_| cluster.has_agents()) {
        if let (Some(name), Some(status)) = (&lbnode.metadata.name, &lbnode.status) {
            by_name.entry(name).or_default().1 = Some(status);
        }
    }

    // If a node has several Pods, use the newest.
    let mut pods: Vec<&Pod> = cluster.component_pods("lbnodeagent").collect();
    pods.sort_by_key(|pod| Reverse(pod.creation_timestamp().map(|time| time.0)));
    let pods: BTreeMap<Option<&str>, &Pod> = pods.into_iter().rev().map(|pod| (pod_node(pod), pod)).collect();

    let mut agents = BTreeMap::new();
    for (name, (node, status)) in by_name {
        let is_excluded = cache.is_excluded(name);
        let (config, config_errors) = node.map(|node| select_config(cluster, node)).unwrap_or_default();
        let liveness = agent_liveness(cluster, status, is_excluded);
        let is_expected = node.is_some_and(|node| daemonset_selects(cluster, node));
        let pod = pods.get(&Some(name)).copied();
        let is_deselected = cluster.agent_daemonset.is_some() && node.is_some() && !is_expected && pod.is_none();
        let agent = AgentView {
            node,
            status,
            liveness,
            config,
            config_errors,
            is_excluded,
            is_expected,
            is_removed: is_deselected && matches!(liveness, AgentLiveness::Stale(_) | AgentLiveness::Stopped),
            is_in_maintenance: false,
            pod,
        };
        agents.insert(name.to_owned(), agent);
    }
    mark_renamed_nodes(cluster, &mut agents);
    mark_nodes_in_maintenance(cluster, &mut agents);
    agents
}

/// Marks the drained nodes that are switched off. Their last reports become stale at once, so that the other agents
/// don't appear to miss a gossip member.
fn mark_nodes_in_maintenance(cluster: &ClusterSnapshot, agents: &mut BTreeMap<String, AgentView<'_>>) {
    let renewed_at = |status: &LBNodeStatus| status.renewed.as_ref().map(|time| time.0);
    let in_service = agents.values().filter(|agent| agent.can_announce());
    let peers: Vec<&LBNodeStatus> = in_service.filter_map(|agent| agent.status).collect();

    for agent in agents.values_mut() {
        let (Some(node), Some(status)) = (agent.node, agent.status) else {
            continue;
        };
        let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
        // Control plane nodes may always have the exclusion label.
        let is_worker = !node.labels().contains_key("node-role.kubernetes.io/control-plane");
        // So may workers. If one of them still runs Pods, its agent is needed.
        let is_unused = is_cordoned || is_worker && agent.is_node_down();
        let is_drained = agent.is_excluded && is_unused && status.local == 0 && status.routed == 0;

        // A node behind a firewall would report the loss of its peers too.
        let has_lost_it =
            |peer: &&LBNodeStatus| peer.members < status.members && renewed_at(peer) >= renewed_at(status);
        let is_silent =
            agent.liveness != AgentLiveness::Reporting || !peers.is_empty() && peers.iter().all(has_lost_it);
        agent.is_in_maintenance = is_silent && (is_drained || is_cordoned && agent.is_node_down());
        if agent.is_in_maintenance && agent.liveness == AgentLiveness::Reporting {
            agent.liveness = AgentLiveness::Stale(renewed_at(status).map_or(0, |time| cluster.seconds_since(time)));
        }
    }
}

/// Finds the nodes that other agents report as dead. Reports from nodes that are themselves reported as dead are
/// ignored.
pub(super) fn find_dead_nodes<'a>(agents: &BTreeMap<String, AgentView<'a>>) -> BTreeSet<&'a str> {
    let named_by_all_but = |ignored: BTreeSet<&str>| -> BTreeSet<&'a str> {
        let reporting = agents.iter().filter(|(_, it)| it.liveness == AgentLiveness::Reporting);
        let trusted = reporting.filter(|(name, _)| !ignored.contains(name.as_str()));
        let lists = trusted.filter_map(|(_, agent)| Some(&agent.status?.dead_nodes));
        lists.flatten().map(String::as_str).collect()
    };
    named_by_all_but(named_by_all_but(BTreeSet::new()))
}

/// Marks the report that a renamed node left under its old name as stale. A name counts as old if its Node has been
/// deleted, or if a newer report under another name has the same addresses. Equal addresses don't count if the old
/// Node is ready, and its agent has reported since the new Node was created. Those are two separate machines.
fn mark_renamed_nodes(cluster: &ClusterSnapshot, agents: &mut BTreeMap<String, AgentView<'_>>) {
    let addresses_of =
        |agent: &AgentView<'_>| -> Vec<IpNet> { agent.numbered_subnets().iter().map(|(_, net)| *net).collect() };
    let mut reporting: Vec<_> = agents.values_mut().collect();
    reporting.retain(|agent| agent.liveness == AgentLiveness::Reporting);
    let renewed_at = |agent: &AgentView<'_>| Some(agent.status?.renewed.as_ref()?.0);
    reporting.sort_by_key(|agent| Reverse(renewed_at(agent)));

    // For each set of addresses, the creation time of the Node with the latest report.
    let mut latest_created_at = BTreeMap::new();
    for agent in reporting {
        let addresses = addresses_of(agent);
        let is_deleted = agent.node.is_none() && cluster.was_read("nodes");
        let is_renamed = latest_created_at
            .get(&addresses)
            .is_some_and(|created_at: &Option<Timestamp>| {
                agent.is_node_down() || created_at.is_none() || renewed_at(agent) < *created_at
            });
        if !is_deleted && !addresses.is_empty() {
            let created_at = agent.node.and_then(|node| Some(node.creation_timestamp()?.0));
            latest_created_at.entry(addresses).or_insert(created_at);
        }

        if is_deleted || is_renamed {
            let age = renewed_at(agent).map_or(0, |time| cluster.seconds_since(time));
            agent.liveness = AgentLiveness::Stale(age);
        }
    }
}

/// Selects the LBNodeAgent that applies to a node. Also returns the errors that any LBNodeAgent has on that node.
fn select_config<'a>(
    cluster: &'a ClusterSnapshot,
    node: &Node,
) -> (Option<&'a LBNodeAgent>, Vec<(&'a LBNodeAgent, ConfigError)>) {
    let installed = filter_by_namespace(&cluster.agent_configs, &cluster.namespace);
    let (config, mut errors) = config::select_agent(installed, node.labels());
    if let Some(chosen) = config
        && let Some(Err(error)) = chosen.spec.local.as_ref().map(NodeConfig::from_spec)
    {
        errors.push((chosen, error));
    }
    (config, errors)
}

fn agent_liveness(cluster: &ClusterSnapshot, status: Option<&LBNodeStatus>, is_excluded: bool) -> AgentLiveness {
    let Some((status, renewed)) = status.and_then(|status| Some((status, status.renewed.as_ref()?))) else {
        return AgentLiveness::Missing;
    };

    let age_seconds = cluster.seconds_since(renewed.0);
    let certain_age = Duration::from_secs(age_seconds.unsigned_abs()).saturating_sub(CLOCK_TOLERANCE);
    if status.withdrawn && !is_excluded {
        AgentLiveness::Stopped
    } else if is_agent_down(status, certain_age) {
        AgentLiveness::Stale(age_seconds)
    } else {
        AgentLiveness::Reporting
    }
}
