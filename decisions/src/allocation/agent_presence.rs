//! Tracks which agents are running, based on their LBNode updates. Only statuses and metrics depend on the result.
//!
//! An agent writes once a minute, and at once if the gossip loses a member. So an agent is down if it misses a renewal,
//! or if it does not report a loss that another agent has reported.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::{AGENT_DOWN, LBNodeStatus, RENEW_SECONDS};
use crds::problem::NodeProblem;
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;

use crate::Uptime;
use crate::lists::parse_valid;

const RENEWAL_TIMEOUT: Duration = Duration::from_secs(RENEW_SECONDS * 3 / 2);
/// All running agents report the loss of a member within this time after the first one.
const LOSS_REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_SUBNETS: usize = 1024;

/// The parts of an LBNode that count only while its agent runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PresenceReport {
    renewed: Option<Timestamp>,
    members: u32,
    is_withdrawn: bool,
    is_marked_down: bool,
    /// The node's subnets, including those in which the node has no address.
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
            subnets: parse_valid(subnets).take(MAX_SUBNETS).collect(),
            api_addresses: status.api_addresses().map(|(ip, _)| ip).collect(),
        }
    }

    /// Whether the allocator has marked the agent as down, and the agent hasn't updated its LBNode since.
    pub const fn is_marked_down(&self) -> bool {
        self.is_marked_down
    }
}

#[derive(Debug, Default)]
struct TrackedAgent {
    report: PresenceReport,
    is_down: bool,
    renewal_deadline: Uptime,
    /// When the agent last reported a drop in the gossip member count.
    loss_reported_at: Option<Uptime>,
    /// Set while this agent has yet to confirm a lost member: the deadline, and the peer that reported the loss.
    awaited_loss: Option<(Uptime, String)>,
}

/// The agents of all nodes with an LBNode. Times are uptimes.
#[derive(Debug, Default)]
pub struct AgentPresence {
    agents: BTreeMap<String, TrackedAgent>,
}

impl AgentPresence {
    /// Records a node's report. Returns true if the agent was down, or if anything but the renewal time changed.
    pub fn apply_report(&mut self, now: Uptime, node: &str, report: &PresenceReport) -> bool {
        let mut previous = self.agents.remove(node).unwrap_or_default();
        let members_before = previous.report.members;
        if report.members < members_before {
            previous.loss_reported_at = Some(now);
            for other in self.agents.values_mut() {
                // An isolated node reports several losses, one per member, while each peer reports only one.
                let has_reported = other.loss_reported_at.is_some_and(|at| now < at + LOSS_REPORT_TIMEOUT);
                if !has_reported && other.report.members >= members_before && other.awaited_loss.is_none() {
                    other.awaited_loss = Some((now + LOSS_REPORT_TIMEOUT, node.to_owned()));
                }
            }
        }

        // A stopping agent writes once more after it has left the gossip.
        let may_be_last_write = report.is_withdrawn && report.members == members_before;
        let agent = TrackedAgent {
            report: report.clone(),
            is_down: report.is_marked_down,
            renewal_deadline: now + RENEWAL_TIMEOUT,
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

    /// Marks agents that have missed a deadline as down. Returns the next deadline.
    pub fn expire(&mut self, now: Uptime) -> Option<Uptime> {
        let members: BTreeMap<String, u32> = self
            .running()
            .map(|(node, report)| (node.to_owned(), report.members))
            .collect();

        let mut deadlines = Vec::new();
        for agent in self.agents.values_mut() {
            // If the lost member merely restarted, the reporting peer's member count has recovered by now.
            let overdue = agent.awaited_loss.take_if(|(deadline, _)| *deadline <= now);
            let peer_members = overdue.and_then(|(_, peer)| members.get(&peer));
            agent.is_down |= peer_members.is_some_and(|count| *count < agent.report.members);
            agent.is_down |= agent.renewal_deadline <= now;

            if !agent.is_down {
                deadlines.push(agent.renewal_deadline);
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

    pub fn has_running_agent(&self) -> bool {
        self.running().next().is_some()
    }

    pub fn down_nodes(&self) -> impl Iterator<Item = &str> {
        let down = self.agents.iter().filter(|(_, agent)| agent.is_down);
        down.map(|(node, _)| node.as_str())
    }

    /// The nodes whose agent is down but whose LBNode isn't marked accordingly, each with its last renewal time.
    pub fn nodes_to_mark(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        let unmarked = self
            .agents
            .iter()
            .filter(|(_, agent)| agent.is_down && !agent.report.is_marked_down);
        unmarked.filter_map(|(node, agent)| Some((node.as_str(), agent.report.renewed?)))
    }

    /// The nodes that may announce addresses, with their subnets.
    pub fn announcing_nodes(&self) -> impl Iterator<Item = (&str, &[IpNet])> {
        let active = self.running().filter(|(_, report)| !report.is_withdrawn);
        active.map(|(node, report)| (node, report.subnets.as_slice()))
    }

    /// Counts the announcing agents that see fewer gossip members than there are announcing agents.
    pub fn count_partitioned(&self) -> usize {
        let total = u32::try_from(self.announcing_nodes().count()).unwrap_or(u32::MAX);
        self.running()
            .filter(|(_, report)| !report.is_withdrawn && report.members < total)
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

/// The problem to write into an LBNode whose agent is down.
pub fn agent_down_problem() -> NodeProblem {
    NodeProblem {
        reason: AGENT_DOWN.to_owned(),
        message:
            "the agent is down or cannot reach the API server, so this report is outdated. Check the node and its \
             lbnodeagent Pod. If the node should have no agent, delete this LBNode"
                .to_owned(),
    }
}
