//! `status`: summarizes a cluster in a few lines.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::lbnode::DsrStatus;
use decisions::allocation::service_status::ingress_ownership::IngressOwnership;
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;
use serde_with::skip_serializing_none;

use crate::cluster::snapshot::ClusterSnapshot;
use crate::commands::{events, pools};
use crate::finding::{self, ProblemCounts};
use crate::output::render::{
    Report, TextColor, TextStyle, add_line, describe_dsr_state, describe_move_cause, failed_read_lines, format_age,
    format_count, join_all, join_first, pluralize, terminal_line, text_if, usage_bar,
};
use crate::view::{AgentView, AnnouncementState, ClusterView, ServiceView, Symptom};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusReport {
    pub(crate) namespace: String,
    pub(crate) versions: Vec<String>,
    pub(crate) errors: usize,
    pub(crate) warnings: usize,
    /// The number of Services with failed connections (PLB449).
    pub(crate) failing_services: usize,
    /// The number of Services without a ready and reachable endpoint (PLB435).
    pub(crate) services_without_endpoints: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    traffic_gaps: Vec<String>,
    pub(crate) allocator: AllocatorSummary,
    pub(crate) agents: AgentSummary,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) api_addresses: Vec<ControlPlaneVipSummary>,
    pub(crate) addresses: AddressSummary,
    pub(crate) groups: Vec<GroupSummary>,
    pub(crate) routing: RoutingSummary,
    pub(crate) forwarding: Vec<DsrSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_move: Option<events::EventRow>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_reads: Vec<String>,
    #[serde(skip)]
    pub(crate) last_move_age: String,
    /// The Services with failed connections or without endpoints, each with its symptom.
    #[serde(skip)]
    failures: Vec<String>,
    #[serde(skip)]
    pub(crate) worst_finding: Option<String>,
    #[serde(skip)]
    pub(crate) has_agents: bool,
    #[serde(skip)]
    knows_lease: bool,
    #[serde(skip)]
    knows_agents: bool,
}

#[skip_serializing_none]
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AllocatorSummary {
    pub(crate) ready: usize,
    pub(crate) pods: usize,
    #[serde(rename = "decides")]
    pub(crate) leader: Option<String>,
    pub(crate) renewed_seconds: Option<i64>,
    pub(crate) alive: bool,
}

impl AllocatorSummary {
    fn describe(&self, style: TextStyle) -> String {
        let leader = match (&self.leader, self.renewed_seconds) {
            (Some(holder), Some(age)) if self.alive => format!("{holder} is active (Lease renewed {age} s ago)"),
            (Some(holder), Some(age)) => {
                let message = format!("none is active: {holder} renewed the Lease {} ago", format_age(age));
                style.paint(TextColor::Red, &message)
            }
            _ => style.paint(TextColor::Red, "none is active"),
        };
        text_if(self.pods > 0, format!("{}/{} ready, ", self.ready, self.pods)) + &leader
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AgentSummary {
    #[serde(rename = "speaking")]
    pub(crate) reporting: usize,
    pub(crate) expected: usize,
    /// The smallest member count that any agent reports.
    pub(crate) members: u32,
    /// Nodes that a label or taint excludes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    drained: Vec<String>,
}

impl AgentSummary {
    fn describe(&self, style: TextStyle) -> String {
        let members = pluralize(self.members as usize, "member");
        let gossip = if self.members as usize == self.reporting {
            format!("each sees {members}")
        } else {
            style.paint(TextColor::Red, &format!("some see only {members}"))
        };
        let drained = format!(" · drained: {}", join_first(&self.drained, 3, ", "));
        let drained = text_if(!self.drained.is_empty(), drained);
        format!("{}/{} running, {gossip}{drained}", self.reporting, self.expected)
    }
}

/// A control-plane VIP, which `lbnodeagent api-address` holds.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ControlPlaneVipSummary {
    address: IpAddr,
    holders: Vec<String>,
    /// The age of the holder's last report, if its agent is not running.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale_seconds: Option<i64>,
}

impl ControlPlaneVipSummary {
    fn describe(&self, style: TextStyle) -> String {
        let address = self.address;
        let holders = join_first(&self.holders, 3, " and ");
        match self.stale_seconds.map(format_age) {
            Some(age) => style.paint(TextColor::Yellow, &format!("{address} was on {holders} {age} ago")),
            None if self.holders.len() > 1 => style.paint(TextColor::Red, &format!("{address} on {holders}")),
            None => format!("{address} on {holders}"),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AddressSummary {
    pub(crate) in_use: usize,
    pub(crate) announced: usize,
    #[serde(rename = "byNobody")]
    pub(crate) unannounced: Vec<String>,
    pub(crate) waiting: usize,
    /// Services that the allocator has not decided about yet.
    pub(crate) undecided: usize,
}

impl AddressSummary {
    /// The number of Services that `kubectl get services` shows as pending.
    pub(crate) const fn pending(&self) -> usize {
        self.waiting + self.undecided
    }

    fn describe(&self, style: TextStyle, has_agents: bool) -> String {
        let unannounced = format!(" · {} not announced", join_first(&self.unannounced, 3, ", "));
        let unannounced = style.paint(TextColor::Red, &text_if(!self.unannounced.is_empty(), unannounced));
        let waiting = format!(" · {} pending", pluralize(self.pending(), "Service"));
        let waiting = style.paint(TextColor::Red, &text_if(self.pending() > 0, waiting));
        let announced = text_if(has_agents, format!(", {} announced", self.announced));
        format!("{} in use{announced}{unannounced}{waiting}", self.in_use)
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupSummary {
    name: String,
    used: u64,
    size: u64,
    waiting: usize,
    #[serde(rename = "refused")]
    is_invalid: bool,
}

impl GroupSummary {
    fn describe(&self, style: TextStyle) -> String {
        if self.is_invalid {
            return style.paint(TextColor::Red, &format!("{} invalid", self.name));
        }
        let size = format_count(self.size);
        let bar = usage_bar(self.used, self.size);
        let waiting = text_if(self.waiting > 0, format!(" {} pending", self.waiting));
        format!("{} {}/{size} {bar}{waiting}", self.name, self.used)
    }
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct RoutingSummary {
    daemons: BTreeMap<String, usize>,
    sessions: usize,
    established: usize,
    addresses: usize,
    /// The number of daemons whose sessions are unknown.
    #[serde(skip)]
    unqueried: usize,
}

impl RoutingSummary {
    fn describe(&self) -> String {
        let daemons = self
            .daemons
            .iter()
            .map(|(name, nodes)| format!("{name} on {}", pluralize(*nodes, "node")));
        let daemons = join_all(daemons, ", ") + &text_if(self.daemons.is_empty(), "no routing daemon found");
        let sessions = format!("{}/{} sessions", self.established, self.sessions);
        let unqueried = text_if(
            self.unqueried > 0,
            format!(", {} not checked", pluralize(self.unqueried, "node")),
        );
        format!("{daemons}, {sessions}{unqueried} · {} routed", self.addresses)
    }
}

/// A forwarding status, and the number of nodes that report it.
#[derive(Debug, Serialize)]
pub(crate) struct DsrSummary {
    #[serde(flatten)]
    status: DsrStatus,
    nodes: usize,
}

pub fn summarize_cluster(view: &ClusterView<'_>) -> StatusReport {
    let findings = finding::collect_findings(view);
    let worst = findings.iter().min_by_key(|finding| finding.urgency());
    let counts = ProblemCounts::from_findings(&findings);
    let groups = pools::list_pools(view, &pools::PoolsArgs::default()).groups;
    let last_move = events::move_rows(view).pop();
    let last_move_age = last_move.as_ref().and_then(|row| Some(view.age_text(row.time?)));

    StatusReport {
        namespace: view.cluster.namespace.clone(),
        versions: view.agent_versions(),
        errors: counts.errors,
        warnings: counts.warnings,
        failing_services: counts.failing_services,
        services_without_endpoints: counts.services_without_endpoints,
        traffic_gaps: view.traffic_gaps(),
        allocator: summarize_allocator(view.cluster),
        agents: summarize_agents(view),
        api_addresses: summarize_control_plane_vips(view),
        addresses: summarize_addresses(view),
        groups: groups.into_iter().map(summarize_group).collect(),
        routing: summarize_routing(view),
        forwarding: summarize_dsr(view),
        last_move,
        failures: describe_failures(view),
        last_move_age: last_move_age.unwrap_or_default(),
        failed_reads: view.cluster.failed_read_messages(),
        worst_finding: worst.map(ToString::to_string),
        has_agents: view.cluster.has_agents(),
        knows_lease: view.cluster.was_read("leases"),
        knows_agents: view.cluster.was_read("lbnodes"),
    }
}

fn describe_failures(view: &ClusterView<'_>) -> Vec<String> {
    let describe = |key| {
        let port = view.service_verdict(key);
        match view.symptom(key, &port) {
            Symptom::NoEndpoints => Some((!port.is_conclusive, format!("{key} (no endpoints)"))),
            _ => port.is_conclusive.then(|| (false, format!("{key} ({})", port.label()))),
        }
    };
    // List Services with failing clients first. The output shows only the first few entries, which could otherwise all
    // be Services that are scaled to zero.
    let mut failures: Vec<_> = view.services.keys().filter_map(describe).collect();
    failures.sort_by_key(|(is_idle, _)| *is_idle);
    failures.into_iter().map(|(_, text)| text).collect()
}

fn summarize_allocator(cluster: &ClusterSnapshot) -> AllocatorSummary {
    let lease = cluster.leader_lease();
    let pods: Vec<&Pod> = cluster.component_pods("allocator").collect();
    AllocatorSummary {
        ready: pods.iter().filter(|pod| is_pod_ready(pod)).count(),
        pods: pods.len(),
        leader: lease.map(|lease| lease.holder.to_owned()),
        renewed_seconds: lease.map(|lease| lease.age_seconds),
        alive: lease.is_some_and(|lease| lease.is_valid),
    }
}

fn summarize_agents(view: &ClusterView<'_>) -> AgentSummary {
    let is_expected = |agent: &&AgentView<'_>| {
        agent.node.is_some() && !agent.is_removed && (agent.is_expected || agent.status.is_some())
    };
    let member_counts = view.agent_reports().map(|(_, status)| status.members);
    let drained = view.agents.iter().filter(|(_, agent)| agent.is_excluded);
    AgentSummary {
        drained: drained.map(|(name, _)| name.clone()).collect(),
        reporting: view.reporting_agents().count(),
        expected: view.agents.values().filter(is_expected).count(),
        members: member_counts.min().unwrap_or_default(),
    }
}

fn summarize_control_plane_vips(view: &ClusterView<'_>) -> Vec<ControlPlaneVipSummary> {
    let summaries = view.api_address_holders().into_iter().map(|(address, holders)| {
        let stale = holders.first().filter(|holder| !holder.is_current);
        ControlPlaneVipSummary {
            address,
            holders: holders.iter().map(|holder| holder.node.to_owned()).collect(),
            stale_seconds: stale.map(|holder| view.seconds_since(holder.renewed)),
        }
    });
    summaries.collect()
}

fn is_pod_ready(pod: &Pod) -> bool {
    pod.status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten())
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn summarize_addresses(view: &ClusterView<'_>) -> AddressSummary {
    let by_address = view.services_by_address();
    let vips = || by_address.values().filter_map(|holders| Some(holders.first()?.1));
    let unannounced = vips().filter(|vip| matches!(vip.announcement, AnnouncementState::Nobody { .. }));
    let undecided = view.services_without_address().filter(|(_, managed)| {
        managed.pending.is_none()
            && managed.request().is_some()
            && !matches!(managed.ownership, IngressOwnership::Foreign(_))
    });

    AddressSummary {
        in_use: by_address.len(),
        announced: vips().filter(|vip| vip.announcement.is_announced()).count(),
        unannounced: unannounced.map(|vip| vip.ip.to_string()).collect(),
        waiting: view.services.values().filter_map(ServiceView::refusal).count(),
        undecided: undecided.count(),
    }
}

fn summarize_group(group: pools::GroupRow) -> GroupSummary {
    let families = group.families.iter();
    let used = families.clone().map(|family| family.used).fold(0, u64::saturating_add);
    GroupSummary {
        used,
        size: families.map(|family| family.free).fold(used, u64::saturating_add),
        waiting: group.waiting.len(),
        is_invalid: group.announce.is_none(),
        name: group.name,
    }
}

fn summarize_dsr(view: &ClusterView<'_>) -> Vec<DsrSummary> {
    let summarize = |(status, nodes): (&DsrStatus, Vec<_>)| DsrSummary {
        status: status.clone(),
        nodes: nodes.len(),
    };
    view.nodes_by_dsr().into_iter().map(summarize).collect()
}

fn summarize_routing(view: &ClusterView<'_>) -> RoutingSummary {
    let unqueried = view
        .reporting_agents()
        .filter(|(_, agent)| agent.has_unqueried_daemon());
    let mut summary = RoutingSummary {
        unqueried: unqueried.count(),
        ..RoutingSummary::default()
    };
    for daemon in view.reporting_agents().filter_map(|(_, agent)| agent.routing_daemon()) {
        let established = daemon.sessions.iter().filter(|session| session.is_established());
        *summary.daemons.entry(daemon.name.clone()).or_default() += 1;
        summary.sessions += daemon.sessions.len();
        summary.established += established.count();
    }

    let vips = view.services.values().flat_map(|managed| &managed.vips);
    let routed = vips.filter(|vip| matches!(vip.announcement, AnnouncementState::Routed { .. }));
    summary.addresses = routed.map(|vip| vip.ip).collect::<BTreeSet<_>>().len();
    summary
}

impl StatusReport {
    pub const fn is_healthy(&self) -> bool {
        self.errors == 0
    }

    /// Whether there are no errors, the allocator and all agents are running, and every Service's addresses are
    /// announced.
    pub fn is_settled(&self) -> bool {
        self.is_healthy()
            && self.allocator.alive
            && self.agents.reporting >= self.agents.expected
            && self.addresses.announced == self.addresses.in_use
            && self.addresses.pending() == 0
    }

    /// Describes in one line why the cluster isn't settled.
    pub fn describe_problem(&self) -> String {
        match &self.worst_finding {
            Some(finding) if self.errors > 0 => finding.clone(),
            _ => format!(
                "{} of {} agents are running, {} of {} addresses are announced, {} waiting",
                self.agents.reporting,
                self.agents.expected,
                self.addresses.announced,
                self.addresses.in_use,
                pluralize(self.addresses.pending(), "Service")
            ),
        }
    }

    /// Returns the summary line and its colour. `detail` is appended to the problem counts.
    pub(super) fn summary(&self, detail: &str) -> (String, TextColor) {
        let counts = ProblemCounts {
            errors: self.errors,
            warnings: self.warnings,
            failing_services: self.failing_services,
            services_without_endpoints: self.services_without_endpoints,
        };
        let is_complete = self.failed_reads.is_empty() && self.routing.unqueried == 0;
        let summary = counts.summarize(detail);
        summary.unwrap_or_else(|| finding::describe_no_problems("", is_complete, &self.traffic_gaps))
    }

    fn headline(&self, style: TextStyle) -> String {
        let (summary, color) = self.summary(": kubectl purelb check");
        let summary = style.paint(color, &summary);
        let version = text_if(!self.versions.is_empty(), format!(" {}", self.versions.join(" and ")));
        format!("purelb{version} in namespace {}   {summary}", self.namespace)
    }
}

impl Report for StatusReport {
    const KIND: &'static str = "Status";

    fn to_text(&self, style: TextStyle) -> String {
        let mut text = terminal_line(&self.headline(style));
        let mut add = |label: &str, value: &str| add_line!(text, "  {label:<12}{value}");
        if self.knows_lease {
            add("allocator", &self.allocator.describe(style));
        } else {
            add("allocator", "unknown");
        }
        if self.has_agents && !self.knows_agents {
            add("agents", "unknown");
        } else if self.has_agents {
            add("agents", &self.agents.describe(style));
        } else {
            add("agents", "none installed: another program announces the addresses");
        }
        for api_address in &self.api_addresses {
            add("API server", &api_address.describe(style));
        }
        add("VIPs", &self.addresses.describe(style, self.has_agents));
        let groups = self.groups.iter().map(|group| group.describe(style));
        add("groups", &join_first(groups, 8, "   "));
        if !self.routing.daemons.is_empty() || self.routing.addresses > 0 {
            add("routing", &self.routing.describe());
        }

        for DsrSummary { status, nodes } in &self.forwarding {
            let mut state = describe_dsr_state(status).to_owned();
            if status.is_fault() || status.is_flow_table_full() {
                state = style.paint(TextColor::Yellow, &state);
            }
            add("DSR", &format!("{}: {state}", pluralize(*nodes, "node")));
        }
        if !self.failures.is_empty() {
            add("traffic", &join_first(&self.failures, 3, ", "));
        }
        for gap in &self.traffic_gaps {
            add("traffic", gap);
        }

        if let Some(events::EventRow { message, reason, .. }) = &self.last_move {
            let cause = describe_move_cause(reason);
            add("last move", &format!("{message}, {} ago, {cause}", self.last_move_age));
        }
        text + &failed_read_lines(&self.failed_reads, style)
    }
}
