//! Tracks which agents are running, based on their LBNode updates. Only statuses and metrics depend on the result.
//!
//! Each agent updates its LBNode at least once a minute, which is called a *renewal*. It also updates the LBNode
//! immediately when its gossip member count drops. An agent is therefore considered down in two cases:
//!
//! - It misses a renewal.
//! - Another agent reports a drop in the member count, and this agent doesn't report the drop too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::{AGENT_DOWN, BgpSession, LBNodeStatus};
use crds::problem::NodeProblem;
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;

use crate::Uptime;
use crate::diagnosis::nodes::{AGENT_DOWN_MESSAGE, RENEWAL_TIMEOUT, has_missed_renewal, is_partitioned};
use crate::lists::parse_valid;

/// After one agent reports a drop in the gossip member count, every other running agent is expected to report the drop
/// within this time.
const LOSS_REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of subnets that are read from an LBNode. Far fewer fit into the node's gossip metadata.
pub(crate) const MAX_SUBNETS: usize = 1024;

/// The fields of an LBNode's status that [`AgentPresence`] needs. Some show whether the agent is running. The rest,
/// such as the node's subnets, are ignored while the agent is down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PresenceReport {
    renewed: Option<Timestamp>,
    members: u32,
    is_withdrawn: bool,
    is_marked_down: bool,
    is_routing: bool,
    /// The subnets in which the node can announce VIPs. This includes subnets that a ServiceGroup assigns to one of the
    /// node's interfaces, even if the node has no address in them.
    subnets: Vec<IpNet>,
    api_addresses: Vec<IpAddr>,
}

impl PresenceReport {
    pub fn from_status(status: &LBNodeStatus) -> Self {
        let subnets = status
            .interfaces
            .iter()
            .flat_map(|interface| interface.subnets.iter().chain(&interface.unnumbered_subnets));
        Self {
            renewed: status.renewed.as_ref().map(|time| time.0),
            members: status.members,
            is_withdrawn: status.withdrawn,
            is_marked_down: status.is_marked_down(),
            is_routing: is_routing(status),
            subnets: parse_valid(subnets).take(MAX_SUBNETS).collect(),
            api_addresses: status.api_addresses().map(|(ip, _)| ip).collect(),
        }
    }

    /// Whether the allocator has marked the agent as down, and the agent hasn't updated its LBNode since.
    pub const fn is_marked_down(&self) -> bool {
        self.is_marked_down
    }
}

/// Whether a node holds routed VIPs, and hasn't lost all its BGP sessions.
pub(crate) fn is_routing(status: &LBNodeStatus) -> bool {
    let sessions = status
        .routing_daemon
        .as_ref()
        .map_or(&[][..], |daemon| &daemon.sessions);
    status.routed > 0 && (sessions.is_empty() || sessions.iter().any(BgpSession::is_established))
}

#[derive(Debug, Default)]
struct TrackedAgent {
    report: PresenceReport,
    is_down: bool,
    reported_at: Uptime,
    /// When the agent last reported a drop in the gossip member count.
    loss_reported_at: Option<Uptime>,
    /// Set if a peer has reported a drop in the gossip member count, and this agent hasn't reported the drop yet. Holds
    /// the deadline for this agent's report, and the peer's node name.
    awaited_loss: Option<(Uptime, String)>,
}

/// Tracks whether the agent is running on each node that has an LBNode. All deadlines use the allocator's monotonic
/// clock.
#[derive(Debug, Default)]
pub struct AgentPresence {
    agents: BTreeMap<String, TrackedAgent>,
}

impl AgentPresence {
    /// Records a node's latest LBNode status. Returns true if the agent was considered down until now, or if anything
    /// other than the renewal time has changed.
    pub fn apply_report(&mut self, now: Uptime, node: &str, report: &PresenceReport) -> bool {
        let mut previous = self.agents.remove(node).unwrap_or_default();
        let members_before = previous.report.members;
        if report.members < members_before {
            previous.loss_reported_at = Some(now);
            for other in self.agents.values_mut() {
                // An isolated node reports a drop for each member that it loses, but its peers lose only that one node.
                // So don't expect another report from a peer that has recently reported a drop.
                let has_reported = other.loss_reported_at.is_some_and(|at| now < at + LOSS_REPORT_TIMEOUT);
                if !has_reported && other.report.members >= members_before && other.awaited_loss.is_none() {
                    other.awaited_loss = Some((now + LOSS_REPORT_TIMEOUT, node.to_owned()));
                }
            }
        }

        // An agent that is shutting down updates its LBNode once more after leaving gossip. That update doesn't prove
        // that the agent is still running.
        let may_be_last_write = report.is_withdrawn && report.members == members_before;
        let agent = TrackedAgent {
            report: report.clone(),
            is_down: report.is_marked_down,
            reported_at: now,
            loss_reported_at: previous.loss_reported_at,
            awaited_loss: previous.awaited_loss.filter(|_| may_be_last_write && !previous.is_down),
        };
        self.agents.insert(node.to_owned(), agent);

        previous.report.renewed = report.renewed;
        previous.is_down || previous.report != *report
    }

    pub fn remove_node(&mut self, node: &str) {
        self.agents.remove(node);
    }

    /// Marks an agent as down if it has missed a deadline. Returns the earliest remaining deadline, if any.
    pub fn expire(&mut self, now: Uptime) -> Option<Uptime> {
        let members: BTreeMap<String, u32> = self
            .running()
            .map(|(node, report)| (node.to_owned(), report.members))
            .collect();

        let mut deadlines = Vec::new();
        for agent in self.agents.values_mut() {
            // If this agent merely restarted, the peer's member count has recovered by now, and the agent isn't marked
            // as down.
            let overdue = agent.awaited_loss.take_if(|(deadline, _)| *deadline <= now);
            let peer_members = overdue.and_then(|(_, peer)| members.get(&peer));
            agent.is_down |= peer_members.is_some_and(|count| *count < agent.report.members);
            agent.is_down |= has_missed_renewal(now.saturating_duration_since(agent.reported_at));

            if !agent.is_down {
                deadlines.push(agent.reported_at + RENEWAL_TIMEOUT);
                deadlines.extend(agent.awaited_loss.as_ref().map(|(deadline, _)| *deadline));
            }
        }
        deadlines.into_iter().min()
    }

    fn running(&self) -> impl Iterator<Item = (&str, &PresenceReport)> {
        let running = self.agents.iter().filter(|(_, agent)| !agent.is_down);
        running.map(|(node, agent)| (node.as_str(), &agent.report))
    }

    /// Whether any agent has written its LBNode status. A newly created LBNode briefly has no status.
    pub fn has_reports(&self) -> bool {
        self.agents.values().any(|agent| agent.report.renewed.is_some())
    }

    pub fn has_report_of(&self, node: &str) -> bool {
        self.agents
            .get(node)
            .is_some_and(|agent| agent.report.renewed.is_some())
    }

    pub fn is_running(&self, node: &str) -> bool {
        self.agents.get(node).is_some_and(|agent| !agent.is_down)
    }

    pub fn has_running_agent(&self) -> bool {
        self.running().next().is_some()
    }

    pub fn down_nodes(&self) -> impl Iterator<Item = &str> {
        let down = self.agents.iter().filter(|(_, agent)| agent.is_down);
        down.map(|(node, _)| node.as_str())
    }

    /// Returns the nodes whose agent is down but whose LBNode doesn't say so yet. Each node is paired with the time of
    /// its agent's last update.
    pub fn nodes_to_mark(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        let unmarked = self
            .agents
            .iter()
            .filter(|(_, agent)| agent.is_down && !agent.report.is_marked_down);
        unmarked.filter_map(|(node, agent)| Some((node.as_str(), agent.report.renewed?)))
    }

    /// Returns the nodes that can announce VIPs, with their subnets. Nodes are excluded if their agent is down or has
    /// withdrawn from announcing.
    pub fn announcing_nodes(&self) -> impl Iterator<Item = (&str, &[IpNet])> {
        let active = self.running().filter(|(_, report)| !report.is_withdrawn);
        active.map(|(node, report)| (node, report.subnets.as_slice()))
    }

    /// Counts the agents that can't see all of their peers in gossip, which indicates a network partition. An agent is
    /// counted if its member count is lower than the number of [announcing nodes](Self::announcing_nodes). Agents that
    /// are down or withdrawn aren't counted.
    pub fn count_partitioned(&self) -> usize {
        let total = self.announcing_nodes().count();
        self.running()
            .filter(|(_, report)| !report.is_withdrawn && is_partitioned(report.members, total))
            .count()
    }

    /// The number of nodes that hold each control-plane VIP.
    pub fn api_address_holders(&self) -> BTreeMap<IpAddr, usize> {
        let mut holders = BTreeMap::new();
        for ip in self.running().flat_map(|(_, report)| &report.api_addresses) {
            *holders.entry(*ip).or_default() += 1;
        }
        holders
    }
}

/// Builds the `status.problems` entry that the allocator adds to an LBNode when the node's agent is down.
pub fn agent_down_problem() -> NodeProblem {
    NodeProblem {
        source: None,
        reason: AGENT_DOWN.to_owned(),
        message: format!(
            "{AGENT_DOWN_MESSAGE}, so this report is outdated. Check the node and its lbnodeagent Pod. If the node \
             should have no agent, delete this LBNode"
        ),
    }
}
