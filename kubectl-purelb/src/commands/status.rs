//! `status`: summarizes a cluster in a few lines.

use std::collections::{BTreeMap, BTreeSet};

use crds::lbnode::ForwardingStatus;
use decisions::allocation::ownership::Ownership;
use decisions::allocation::request::ParsedService;
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;

use crate::cluster::component_label;
use crate::commands::{events, pools};
use crate::finding::{self, Severity};
use crate::render::{Report, TextColor, TextStyle, add_line, join_first, pluralize, terminal_line, usage_bar};
use crate::view::{AgentLiveness, Announcement, ClusterView};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusReport {
    pub(crate) namespace: String,
    pub(crate) versions: Vec<String>,
    pub(crate) errors: usize,
    pub(crate) warnings: usize,
    pub(crate) allocator: AllocatorSummary,
    pub(crate) agents: AgentSummary,
    pub(crate) addresses: AddressSummary,
    pub(crate) groups: Vec<GroupSummary>,
    pub(crate) routing: RoutingSummary,
    pub(crate) forwarding: Vec<ForwardingSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_move: Option<events::EventRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_asked: Vec<String>,
    #[serde(skip)]
    pub(crate) last_move_age: String,
    #[serde(skip)]
    pub(crate) first: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AllocatorSummary {
    pub(crate) ready: usize,
    pub(crate) pods: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) decides: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) renewed_seconds: Option<i64>,
    pub(crate) alive: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AgentSummary {
    pub(crate) speaking: usize,
    pub(crate) expected: usize,
    /// The smallest member count that any agent reports.
    pub(crate) members: u32,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AddressSummary {
    pub(crate) in_use: usize,
    pub(crate) announced: usize,
    pub(crate) by_nobody: Vec<String>,
    pub(crate) waiting: usize,
    /// Services that the allocator has not decided about yet.
    pub(crate) undecided: usize,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupSummary {
    name: String,
    used: u64,
    size: u64,
    waiting: usize,
    refused: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RoutingSummary {
    daemons: BTreeMap<String, usize>,
    sessions: usize,
    established: usize,
    addresses: usize,
}

/// The nodes with one state of forwarding.
#[derive(Debug, Serialize)]
pub(crate) struct ForwardingSummary {
    #[serde(flatten)]
    status: ForwardingStatus,
    nodes: usize,
}

pub fn summarize_cluster(view: &ClusterView<'_>) -> StatusReport {
    let findings = finding::collect_findings(view);
    let count_severity = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    let lease = finding::lease_state(view.cluster);

    let pods = || {
        view.cluster
            .pods
            .iter()
            .filter(|pod| component_label(pod) == Some("allocator"))
    };
    let reporting = || {
        view.agents
            .values()
            .filter(|agent| agent.liveness == AgentLiveness::Reporting)
    };
    let expected = view
        .agents
        .values()
        .filter(|agent| agent.node.is_some() && (agent.is_expected || agent.status.is_some()));

    let last = events::move_rows(view).pop();
    let last_move_age = last
        .as_ref()
        .and_then(|row| row.time)
        .map(|time| crate::render::format_age(view.seconds_since(time)));
    let versions: BTreeSet<&str> = reporting()
        .filter_map(|agent| agent.status.map(|status| status.version.as_str()))
        .collect();

    StatusReport {
        namespace: view.cluster.namespace.clone(),
        versions: versions.into_iter().map(ToOwned::to_owned).collect(),
        errors: count_severity(Severity::Error),
        warnings: count_severity(Severity::Warning),
        allocator: AllocatorSummary {
            ready: pods().filter(|pod| is_ready(pod)).count(),
            pods: pods().count(),
            decides: lease.map(|(holder, ..)| holder.to_owned()),
            renewed_seconds: lease.map(|(_, age_seconds, _)| age_seconds),
            alive: lease.is_some_and(|(.., is_alive)| is_alive),
        },
        agents: AgentSummary {
            speaking: reporting().count(),
            expected: expected.count(),
            members: reporting()
                .filter_map(|agent| agent.status.map(|status| status.members))
                .min()
                .unwrap_or_default(),
        },
        addresses: summarize_addresses(view),
        groups: summarize_groups(view),
        routing: summarize_routing(view),
        forwarding: summarize_forwarding(view),
        last_move: last,
        last_move_age: last_move_age.unwrap_or_default(),
        not_asked: super::check::failed_read_messages(view.cluster),
        first: findings
            .iter()
            .min_by_key(|finding| finding.severity)
            .map(|finding| format!("{} {}: {}", finding.code, finding.object, finding.message)),
    }
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions
        .into_iter()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn summarize_addresses(view: &ClusterView<'_>) -> AddressSummary {
    let by_address = view.services_by_address();
    let announcements = || {
        by_address
            .iter()
            .filter_map(|(ip, holders)| Some((ip, &holders.first()?.1.announcement)))
    };

    AddressSummary {
        in_use: by_address.len(),
        announced: announcements()
            .filter(|(_, announcement)| {
                matches!(
                    announcement,
                    Announcement::Local {
                        stale_seconds: None,
                        ..
                    } | Announcement::Routed { .. }
                )
            })
            .count(),
        by_nobody: announcements()
            .filter(|(_, announcement)| matches!(announcement, Announcement::Nobody { .. }))
            .map(|(ip, _)| ip.to_string())
            .collect(),
        waiting: view
            .services
            .values()
            .filter(|managed| managed.pending.as_ref().is_some_and(|pending| !pending.is_partial))
            .count(),
        undecided: view
            .services_without_address()
            .filter(|(_, managed)| {
                managed.pending.is_none() && matches!(managed.request_result, ParsedService::Request(_))
            })
            .filter(|(_, managed)| !matches!(managed.ownership, Ownership::Foreign(_)))
            .count(),
    }
}

fn summarize_groups(view: &ClusterView<'_>) -> Vec<GroupSummary> {
    pools::list_pools(view, &pools::PoolsArgs::default())
        .group_totals()
        .map(|(name, used, free, waiting, refused)| GroupSummary {
            name: name.to_owned(),
            used,
            size: used.saturating_add(free),
            waiting,
            refused,
        })
        .collect()
}

fn summarize_forwarding(view: &ClusterView<'_>) -> Vec<ForwardingSummary> {
    let states = view
        .nodes_by_forwarding()
        .into_iter()
        .map(|(status, nodes)| ForwardingSummary {
            status: status.clone(),
            nodes: nodes.len(),
        });
    states.collect()
}

fn summarize_routing(view: &ClusterView<'_>) -> RoutingSummary {
    let reporting = view
        .agents
        .values()
        .filter(|agent| agent.liveness == AgentLiveness::Reporting);
    let daemons: Vec<_> = reporting
        .filter_map(|agent| agent.status?.routing_daemon.as_ref())
        .collect();

    let mut by_name: BTreeMap<String, usize> = BTreeMap::new();
    for daemon in &daemons {
        *by_name.entry(daemon.name.clone()).or_default() += 1;
    }
    let sessions = || daemons.iter().flat_map(|daemon| &daemon.sessions);

    let by_address = view.services_by_address();
    let is_routed = |holders: &&Vec<_>| {
        holders
            .iter()
            .any(|(_, vip): &(_, &crate::view::AssignedVip)| matches!(vip.announcement, Announcement::Routed { .. }))
    };

    RoutingSummary {
        daemons: by_name,
        sessions: sessions().count(),
        established: sessions().filter(|session| session.state == "Established").count(),
        addresses: by_address.values().filter(is_routed).count(),
    }
}

impl StatusReport {
    pub const fn is_healthy(&self) -> bool {
        self.errors == 0
    }

    /// Whether there is no error, all programs run, and every Service has its addresses announced.
    pub fn is_settled(&self) -> bool {
        self.is_healthy()
            && self.allocator.alive
            && self.agents.speaking >= self.agents.expected
            && self.addresses.announced == self.addresses.in_use
            && self.addresses.waiting == 0
            && self.addresses.undecided == 0
    }

    /// Problems, on one line.
    pub fn describe_problem(&self) -> String {
        let progress = || {
            format!(
                "{} of {} agents are running, {} of {} addresses are announced, {} waiting",
                self.agents.speaking,
                self.agents.expected,
                self.addresses.announced,
                self.addresses.in_use,
                pluralize(self.addresses.waiting + self.addresses.undecided, "Service")
            )
        };
        self.first.clone().filter(|_| self.errors > 0).unwrap_or_else(progress)
    }

    fn groups_line(&self, style: TextStyle) -> String {
        let groups = self.groups.iter().map(|group| {
            if group.refused {
                return style.paint(TextColor::Red, &format!("{} invalid", group.name));
            }

            let size = if group.size == u64::MAX {
                "many".to_owned()
            } else {
                group.size.to_string()
            };
            let waiting_note = if group.waiting > 0 {
                format!(" {} wait", group.waiting)
            } else {
                String::new()
            };
            format!(
                "{} {}/{size} {}{waiting_note}",
                group.name,
                group.used,
                usage_bar(group.used, group.size)
            )
        });
        join_first(groups, 8, "   ")
    }

    fn routing_line(&self) -> String {
        let routing = &self.routing;
        if routing.daemons.is_empty() && routing.addresses == 0 {
            return String::new();
        }

        let daemons: Vec<String> = routing
            .daemons
            .iter()
            .map(|(name, nodes)| format!("{name} on {}", pluralize(*nodes, "node")))
            .collect();
        let daemons = if daemons.is_empty() {
            "no daemon that answers".to_owned()
        } else {
            daemons.join(", ")
        };
        let sessions = format!("{}/{} sessions", routing.established, routing.sessions);
        terminal_line(&format!(
            "  routing     {daemons}, {sessions} · {} routed",
            routing.addresses
        ))
    }
}

impl Report for StatusReport {
    const KIND: &'static str = "Status";

    fn to_text(&self, style: TextStyle) -> String {
        let version = if self.versions.is_empty() {
            String::new()
        } else {
            format!(" {}", self.versions.join(" and "))
        };

        let summary = match (self.errors, self.warnings) {
            (0, 0) => style.paint(TextColor::Green, "all is well"),
            (0, warnings) => style.paint(
                TextColor::Yellow,
                &format!("{}: kubectl purelb check", pluralize(warnings, "warning")),
            ),
            (errors, _) => style.paint(
                TextColor::Red,
                &format!("{}: kubectl purelb check", pluralize(errors, "error")),
            ),
        };
        let mut text = terminal_line(&format!("purelb{version} in namespace {}   {summary}", self.namespace));

        let allocator = &self.allocator;
        let ready = if allocator.pods > 0 {
            format!("{}/{} ready, ", allocator.ready, allocator.pods)
        } else {
            String::new()
        };
        let leader = match (&allocator.decides, allocator.renewed_seconds) {
            (Some(holder), Some(seconds)) if allocator.alive => {
                format!("{holder} is active (Lease renewed {seconds} s ago)")
            }
            (Some(holder), Some(seconds)) => {
                let message = format!(
                    "none is active: {holder} renewed the Lease {} ago",
                    crate::render::format_age(seconds)
                );
                style.paint(TextColor::Red, &message)
            }
            _ => style.paint(TextColor::Red, "none is active"),
        };
        add_line!(text, "  allocator   {ready}{leader}");

        let agents = &self.agents;
        let gossip = if agents.members as usize == agents.speaking {
            format!("all receive {}", agents.members)
        } else {
            style.paint(TextColor::Red, &format!("some receive only {}", agents.members))
        };
        add_line!(
            text,
            "  agents      {}/{} running, {gossip}",
            agents.speaking,
            agents.expected
        );

        let addresses = &self.addresses;
        let unannounced = if addresses.by_nobody.is_empty() {
            String::new()
        } else {
            style.paint(
                TextColor::Red,
                &format!(" · {} not announced", join_first(&addresses.by_nobody, 3, ", ")),
            )
        };
        let waiting_note = if addresses.waiting > 0 {
            style.paint(
                TextColor::Red,
                &format!(" · {} wait", pluralize(addresses.waiting, "Service")),
            )
        } else {
            String::new()
        };
        add_line!(
            text,
            "  addresses   {} in use, {} announced{unannounced}{waiting_note}",
            addresses.in_use,
            addresses.announced
        );

        add_line!(text, "  groups      {}", self.groups_line(style));
        text.push_str(&self.routing_line());

        for ForwardingSummary { status, nodes } in &self.forwarding {
            let state = status.message.trim_start_matches("forwarding is ");
            let state = if status.is_fault() {
                style.paint(TextColor::Yellow, state)
            } else {
                state.to_owned()
            };
            add_line!(text, "  forwarding  {}: {state}", pluralize(*nodes, "node"));
        }

        if let Some(last) = &self.last_move {
            add_line!(
                text,
                "  last move   {}, {} ago, {}",
                last.message,
                self.last_move_age,
                last.reason
            );
        }
        for failure in &self.not_asked {
            add_line!(text, "{} not asked: {failure}", style.paint(TextColor::Yellow, "?"));
        }
        text
    }
}
