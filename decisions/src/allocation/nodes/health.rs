//! Detects node problems that don't show up in any Service's events, such as an isolated or unresponsive agent, an
//! unresponsive routing daemon, or a BGP session that is down. One event is emitted when a problem persists, and
//! another when it is resolved.
//!
//! Some problems can only be detected by comparing LBNodes. For example, an agent that reaches no peers counts as
//! *isolated* only if other agents are still updating their LBNodes.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::event::{Notice, Reason, truncate};
use crds::lbnode::{BgpSession, DsrStatus, LBNodeStatus, MAX_PROBLEM_BYTES, RoutingDaemon};
use strum::VariantArray;

use crate::Uptime;
use crate::allocation::message_parts::truncate_node_text;
use crate::diagnosis::nodes::{self as diagnosis, AGENT_DOWN_MESSAGE, DOWN_SESSION_ADVICE, RENEWAL_TIMEOUT};

/// Health of a node, as its LBNode reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    members: u32,
    is_withdrawn: bool,
    problem: Option<String>,
    daemon: Option<RoutingDaemon>,
    forwarding: Option<DsrStatus>,
}

impl HealthReport {
    pub fn from_status(status: &LBNodeStatus) -> Self {
        // A node without routed VIPs may not be meant to advertise any, so its daemon causes no event.
        let daemon = status.routing_daemon.as_ref().filter(|_| status.routed > 0);

        Self {
            members: status.members,
            is_withdrawn: status.withdrawn,
            problem: status
                .problem
                .as_deref()
                .map(|problem| truncate(problem, MAX_PROBLEM_BYTES)),
            daemon: daemon.map(truncate_daemon_status),
            forwarding: status.forwarding.as_ref().map(|forwarding| DsrStatus {
                reason: truncate_node_text(&forwarding.reason),
                message: truncate(&forwarding.message, MAX_PROBLEM_BYTES),
                ..*forwarding
            }),
        }
    }
}

const MAX_SESSIONS: usize = crds::limits::BGP_SESSIONS.max;

fn truncate_daemon_status(daemon: &RoutingDaemon) -> RoutingDaemon {
    let sessions = daemon.sessions.iter().take(MAX_SESSIONS).map(|session| BgpSession {
        neighbor: truncate_node_text(&session.neighbor),
        state: truncate_node_text(&session.state),
        ..BgpSession::default()
    });
    RoutingDaemon {
        name: truncate_node_text(&daemon.name),
        problem: daemon.problem.as_deref().map(truncate_node_text),
        sessions: sessions.collect(),
        ..RoutingDaemon::default()
    }
}

/// If two nodes' gossip member counts change within this time of each other, the same network partition is assumed to
/// have caused both changes.
const PARTITION_WINDOW: Duration = Duration::from_secs(10);

/// A kind of node problem. Each kind has its own event reasons, and its own delays before the events are emitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
enum HealthCheckKind {
    Isolated,
    AgentSilent,
    NodeProblem,
    RoutingDaemon,
    BgpSession,
    Forwarding,
}

impl HealthCheckKind {
    const fn event_reasons(self) -> (Reason, Reason) {
        match self {
            Self::Isolated => (Reason::HearsNobody, Reason::HearsOthers),
            Self::AgentSilent => (Reason::AgentSilent, Reason::AgentBack),
            Self::NodeProblem => (Reason::NodeProblem, Reason::NodeRight),
            Self::RoutingDaemon => (Reason::RoutingDaemonSilent, Reason::RoutingDaemonAnswers),
            Self::BgpSession => (Reason::BGPSessionDown, Reason::BGPSessionsUp),
            Self::Forwarding => (Reason::ForwardingOff, Reason::ForwardingOn),
        }
    }

    /// How long a problem must last before it is reported. The delays allow for normal recovery. A starting agent
    /// reaches its peers within three seconds, and a routing daemon restores its sessions within ten. After an API
    /// server outage, agents update their LBNodes within a minute.
    const fn report_delay(self) -> Duration {
        match self {
            Self::Isolated => Duration::from_secs(5),
            Self::AgentSilent => Duration::from_mins(1),
            Self::NodeProblem | Self::RoutingDaemon | Self::BgpSession | Self::Forwarding => Duration::from_secs(10),
        }
    }

    /// How long a problem must be gone before it counts as resolved. Isolation needs the longest delay, because if
    /// traffic is blocked in only one direction, the agent briefly reaches its peers every few seconds.
    const fn resolve_delay(self) -> Duration {
        match self {
            Self::Isolated => Duration::from_secs(20),
            Self::AgentSilent => Duration::ZERO,
            Self::NodeProblem | Self::RoutingDaemon | Self::BgpSession | Self::Forwarding => Duration::from_secs(10),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum CheckResult {
    /// The check found a problem. Contains the event message.
    Failed(String),
    Healthy,
    Unknown,
}

#[derive(Debug)]
struct MonitoredNode {
    health: HealthReport,
    /// When the LBNode was last updated. `None` if it hasn't been updated since the allocator listed it at startup.
    written_at: Option<Uptime>,
    /// When the LBNode was last updated or listed.
    seen_at: Uptime,
    /// When the node's gossip member count last changed.
    members_changed_at: Uptime,
}

impl MonitoredNode {
    fn is_agent_down(&self, now: Uptime) -> bool {
        diagnosis::has_missed_renewal(now.saturating_duration_since(self.seen_at))
    }

    /// Whether the agent is known to take part in gossip. An LBNode from the initial list doesn't show that.
    fn is_alive(&self, now: Uptime) -> bool {
        !self.health.is_withdrawn && self.written_at.is_some() && !self.is_agent_down(now)
    }

    /// Whether this node was evidently running while the node `isolated` had no peers. There are two signs: this node
    /// has updated its LBNode since `isolated` lost its peers, or its own member count changed at about the same time
    /// and is now below `alive`, the number of live agents.
    fn confirms_isolation_of(&self, isolated: &Self, alive: usize) -> bool {
        let wrote_since = self.written_at > Some(isolated.members_changed_at);
        let lacks_members = diagnosis::is_partitioned(self.health.members, alive);
        let is_simultaneous = self.members_changed_at.abs_diff(isolated.members_changed_at) < PARTITION_WINDOW;
        wrote_since || (lacks_members && is_simultaneous)
    }
}

/// A problem that has been reported, or that is waiting for its report delay to pass.
#[derive(Debug)]
struct ProblemState {
    message: String,
    since: Uptime,
    is_reported: bool,
    /// Whether an event was ever emitted for this problem, even with an earlier message.
    was_reported: bool,
    /// When the problem ended.
    resolved_at: Option<Uptime>,
}

impl ProblemState {
    const fn new(message: String, since: Uptime, is_reported: bool) -> Self {
        Self {
            message,
            since,
            is_reported,
            was_reported: is_reported,
            resolved_at: None,
        }
    }

    /// Records that the problem still exists. Returns whether its event is due.
    fn record_failure(&mut self, message: String, now: Uptime, delay: Duration) -> bool {
        self.resolved_at = None;
        if self.message != message {
            (self.message, self.since, self.is_reported) = (message, now, false);
        }

        let is_due = !self.is_reported && now.saturating_duration_since(self.since) >= delay;
        self.is_reported |= is_due;
        self.was_reported |= is_due;
        is_due
    }
}

/// Tracks the problems of all nodes, and decides when their events are due.
#[derive(Debug, Default)]
pub struct NodeProblemTracker {
    nodes: BTreeMap<String, MonitoredNode>,
    problems: BTreeMap<String, BTreeMap<HealthCheckKind, ProblemState>>,
}

impl NodeProblemTracker {
    /// Records a node's health. Set `is_listed` if the report comes from the initial list rather than from an update.
    pub fn apply_report(&mut self, now: Uptime, node: &str, health: HealthReport, is_listed: bool) {
        let previous = self.nodes.get(node);
        let unchanged = previous.filter(|previous| previous.health.members == health.members);
        let monitored = MonitoredNode {
            written_at: (!is_listed).then_some(now),
            seen_at: now,
            members_changed_at: unchanged.map_or(now, |previous| previous.members_changed_at),
            health,
        };
        self.nodes.insert(node.to_owned(), monitored);
    }

    pub fn remove_node(&mut self, node: &str) {
        self.nodes.remove(node);
        self.problems.remove(node);
    }

    /// Marks the problems that exist at startup as reported, because the previous allocator process has already emitted
    /// their events.
    pub fn finish_initial_sync(&mut self, now: Uptime) {
        for (node, check, result) in self.run_checks(now) {
            if let CheckResult::Failed(message) = result {
                let state = ProblemState::new(message, now, true);
                self.problems.entry(node).or_default().insert(check, state);
            }
        }
    }

    /// Returns the events that are due, each with the name of its node.
    pub fn due_events(&mut self, now: Uptime) -> Vec<(String, Notice)> {
        let mut events = Vec::new();
        for (node, check, result) in self.run_checks(now) {
            let (begin_reason, end_reason) = check.event_reasons();
            let problems = self.problems.entry(node.clone()).or_default();

            match result {
                CheckResult::Failed(message) => {
                    let state = problems.entry(check);
                    let state = state.or_insert_with(|| ProblemState::new(message.clone(), now, false));
                    if state.record_failure(message, now, check.report_delay()) {
                        events.push((node, Notice::warning(begin_reason, state.message.clone())));
                    }
                }
                CheckResult::Healthy => {
                    let Some(state) = problems.get_mut(&check) else {
                        continue;
                    };
                    let resolved_at = *state.resolved_at.get_or_insert(now);
                    if state.was_reported && now.saturating_duration_since(resolved_at) < check.resolve_delay() {
                        continue;
                    }

                    let was_reported = problems.remove(&check).is_some_and(|state| state.was_reported);
                    if was_reported && let Some(monitored) = self.nodes.get(&node) {
                        let message = resolved_message(check, &node, &monitored.health);
                        events.push((node, Notice::normal(end_reason, message)));
                    }
                }
                CheckResult::Unknown => problems.retain(|other, state| *other != check || state.was_reported),
            }
        }

        self.problems.retain(|_, problems| !problems.is_empty());
        events
    }

    /// The next time after `now` at which an event may become due, even if no new report arrives.
    pub fn next_deadline(&self, now: Uptime) -> Option<Uptime> {
        let deadlines = self
            .problems
            .values()
            .flatten()
            .filter_map(|(check, state)| match state.resolved_at {
                Some(resolved_at) => Some(resolved_at + check.resolve_delay()),
                None => (!state.is_reported).then(|| state.since + check.report_delay()),
            });

        let active = self.nodes.values().filter(|node| !node.health.is_withdrawn);
        deadlines
            .chain(active.map(|node| node.seen_at + RENEWAL_TIMEOUT))
            .filter(|deadline| *deadline > now)
            .min()
    }

    /// Runs all checks on all nodes. Returns every failure, plus the result of each check whose problem is already
    /// being tracked.
    fn run_checks(&self, now: Uptime) -> Vec<(String, HealthCheckKind, CheckResult)> {
        let mut results = Vec::new();
        for (name, node) in &self.nodes {
            let problems = self.problems.get(name);
            for &check in HealthCheckKind::VARIANTS {
                let result = match check {
                    HealthCheckKind::Isolated => self.check_peers(now, name, node),
                    HealthCheckKind::AgentSilent => self.check_renewal(now, name, node),
                    HealthCheckKind::NodeProblem => check_node_problem(node),
                    HealthCheckKind::RoutingDaemon => check_routing_daemon(name, node),
                    HealthCheckKind::BgpSession => check_bgp_sessions(name, node),
                    HealthCheckKind::Forwarding => check_dsr(name, node),
                };

                let has_failed = matches!(result, CheckResult::Failed(_));
                if has_failed || problems.is_some_and(|problems| problems.contains_key(&check)) {
                    results.push((name.clone(), check, result));
                }
            }
        }
        results
    }

    /// Checks that an agent reaches its peers.
    fn check_peers(&self, now: Uptime, name: &str, node: &MonitoredNode) -> CheckResult {
        if !node.is_alive(now) {
            return CheckResult::Unknown;
        }
        if node.health.members > 1 {
            return CheckResult::Healthy;
        }

        let alive = self.nodes.values().filter(|node| node.is_alive(now)).count();
        let mut others = self.nodes.iter().filter(|(other, _)| *other != name);
        if !others.any(|(_, other)| other.is_alive(now) && other.confirms_isolation_of(node, alive)) {
            return CheckResult::Unknown;
        }

        let message = diagnosis::partition_message(&[name], node.health.members);
        CheckResult::Failed(format!("The agent of node {message}"))
    }

    /// Checks that an agent still updates its LBNode. If no agent does, the API server is assumed to be at fault.
    fn check_renewal(&self, now: Uptime, name: &str, node: &MonitoredNode) -> CheckResult {
        if node.health.is_withdrawn {
            return CheckResult::Unknown;
        }
        if !node.is_agent_down(now) {
            return CheckResult::Healthy;
        }
        if self.nodes.values().all(|node| node.is_agent_down(now)) {
            return CheckResult::Unknown;
        }

        CheckResult::Failed(format!(
            "On node {name}, {AGENT_DOWN_MESSAGE}, so its LBNode may be outdated. The node keeps its addresses while \
             it runs; if it is dead, other nodes have them. Check the node and its Pod: kubectl get pods -n NAMESPACE \
             -o wide --field-selector spec.nodeName={name}"
        ))
    }
}

/// Fails if the agent reports a problem with its own node.
fn check_node_problem(node: &MonitoredNode) -> CheckResult {
    let problem = node.health.problem.clone();
    problem.map_or(CheckResult::Healthy, CheckResult::Failed)
}

fn check_dsr(name: &str, node: &MonitoredNode) -> CheckResult {
    match &node.health.forwarding {
        Some(status) if status.active => CheckResult::Healthy,
        Some(status) if status.is_fault() => CheckResult::Failed(format!(
            "On node {name}, {}. Services still work, but open connections break if the node that owns their VIP dies",
            diagnosis::describe_dsr(status)
        )),
        _ => CheckResult::Unknown,
    }
}

fn check_routing_daemon(name: &str, node: &MonitoredNode) -> CheckResult {
    match node.health.daemon.as_ref().map(diagnosis::silent_daemon_message) {
        None => CheckResult::Unknown,
        Some(Some(message)) => CheckResult::Failed(format!("On node {name}, {message}")),
        Some(None) => CheckResult::Healthy,
    }
}

fn check_bgp_sessions(name: &str, node: &MonitoredNode) -> CheckResult {
    let daemon = node.health.daemon.as_ref().filter(|daemon| daemon.problem.is_none());
    let Some(daemon) = daemon.filter(|daemon| !daemon.sessions.is_empty()) else {
        return CheckResult::Unknown;
    };

    let down: Vec<&BgpSession> = diagnosis::down_sessions(daemon).collect();
    if down.is_empty() {
        return CheckResult::Healthy;
    }

    let message = diagnosis::down_sessions_message(daemon, &down);
    let effect = if down.len() == daemon.sessions.len() {
        "No router sends traffic to this node"
    } else {
        "The other routers still send traffic to this node"
    };
    CheckResult::Failed(format!("On node {name}, {message}. {effect}. {DOWN_SESSION_ADVICE}"))
}

/// Builds the message for the event that says a problem is resolved.
fn resolved_message(check: HealthCheckKind, node: &str, health: &HealthReport) -> String {
    let daemon = health.daemon.as_ref();
    let daemon = daemon.map_or("the routing daemon", |daemon| &daemon.name);

    match check {
        HealthCheckKind::Isolated => {
            let others = health.members.saturating_sub(1);
            let agents = if others == 1 { "agent" } else { "agents" };
            format!("The agent of node {node} reaches {others} other {agents} again")
        }
        HealthCheckKind::AgentSilent => format!("The agent of node {node} is updating its LBNode again"),
        HealthCheckKind::NodeProblem => format!("All problems of node {node} are resolved"),
        HealthCheckKind::RoutingDaemon => format!("{daemon} on node {node} answers again"),
        HealthCheckKind::Forwarding => format!("Direct server return (DSR) is on again on node {node}"),
        HealthCheckKind::BgpSession => format!("All BGP sessions of {daemon} on node {node} are established"),
    }
}

#[cfg(test)]
mod tests;
