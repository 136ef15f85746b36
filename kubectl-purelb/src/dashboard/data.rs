//! The data that the `ui` and `top` dashboards show, which combines the results of several commands.
//!
//! This module makes no decisions. It takes the findings from `check` and the addresses from [`vips`], for example.
//! Ages are left out, so that the data changes only when something has happened. The data's size is bounded, however
//! large the cluster is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::record;
use decisions::allocation::history::HistoryEvent;
use ipnet::IpNet;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use serde_with::skip_serializing_none;

use super::traffic::{DashboardTraffic, build_traffic};
use crate::cluster::subject::Subject;
use crate::commands::history::HistoryReport;
use crate::commands::{bgp, history, nodes, pools, status, vips};
use crate::finding::{self, CodeProperty, Finding, Severity};
use crate::output::render::{join_first, pluralize, short_node_names, text_if};
use crate::view::ClusterView;
use crate::view::verdict::Health;

pub(crate) const MAX_FINDINGS: usize = 200;
pub(crate) const MAX_NODES: usize = 1_000;
/// The maximum number of rows for VIPs and for Services without an address.
pub const MAX_VIPS: usize = 5_000;
pub(crate) const MAX_GROUPS: usize = 200;
/// The maximum total number of cells in all groups' usage maps.
pub(crate) const MAX_USAGE_CELLS: usize = 32 * 1024;
/// The maximum number of addresses that get a timeline.
pub const MAX_TIMELINES: usize = 400;
/// The maximum total number of spans in all timelines.
pub const MAX_OWNER_SPANS: usize = 4_000;
/// The maximum number of moves, and separately of assignments and releases.
pub const MAX_RECENT_EVENTS: usize = 200;
/// The maximum number of names in a list.
const MAX_LISTED_NAMES: usize = 8;
/// The VIPs list all their Services, so that the filter finds them, until they have this many in total.
const MAX_SERVICE_NAMES: usize = 20_000;
/// The maximum number of routers, and of BGP sessions per node.
const MAX_ROUTERS: usize = 64;
const MAX_TEXT_BYTES: usize = 2_000;
/// If an owner announced an address this soon after its assignment, the timeline shows no period before that.
const MAX_ANNOUNCEMENT_DELAY: SignedDuration = SignedDuration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DashboardData {
    /// The format version. It is incremented when a field is removed or changes its meaning.
    pub version: u32,
    /// When the cluster was read, by the API server's clock.
    pub time: Timestamp,
    pub header: ClusterSummary,
    /// Findings, the worst first.
    pub findings: Vec<DashboardFinding>,
    /// The subnets, with their nodes and routers.
    pub segments: Vec<NetworkSegment>,
    /// BGP neighbours that don't belong to any segment.
    pub routers: Vec<BgpRouter>,
    pub nodes: Vec<nodes::NodeRow>,
    pub short_node_names: BTreeMap<String, String>,
    /// The VIPs, and the Services that have no address.
    pub vips: Vec<vips::VipRow>,
    /// The Services that are degraded or failing.
    pub service_health: BTreeMap<String, Health>,
    pub groups: Vec<GroupCard>,
    pub traffic: DashboardTraffic,
    /// The owners of each address over time, the most recently changed first.
    #[serde(rename = "tracks")]
    pub timelines: Vec<OwnerTimeline>,
    /// Events, the latest first.
    #[serde(rename = "happened")]
    pub recent_events: Vec<RecentVipEvent>,
    /// Start of the history.
    #[serde(rename = "remembersSince", skip_serializing_if = "Option::is_none")]
    pub history_start: Option<Timestamp>,
    /// How many items were omitted because a list reached its limit.
    pub left_out: OmittedCounts,
    #[serde(rename = "notAsked")]
    pub failed_reads: Vec<String>,
}

/// The number of items that were omitted from each list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OmittedCounts {
    pub findings: usize,
    pub nodes: usize,
    pub vips: usize,
    pub groups: usize,
    #[serde(rename = "tracks")]
    pub timelines: usize,
    pub events: usize,
}

/// The summary in the dashboard's header.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSummary {
    /// The cluster's name, which is its kubeconfig context.
    pub cluster: String,
    /// The API server's version.
    pub kubernetes: Option<String>,
    /// The namespace in which Bellwether is installed.
    pub namespace: String,
    /// Versions of the agents.
    pub versions: Vec<String>,
    /// The number of agents that are reporting and reachable by their peers.
    pub agents: usize,
    /// The number of agents that should be running.
    pub agents_expected: usize,
    /// The leading allocator, or the last leader if its Lease has expired.
    pub allocator: Option<String>,
    /// Whether `allocator` still holds the Lease.
    pub allocator_alive: bool,
    /// The number of addresses in use.
    pub addresses: usize,
    /// Number of announced addresses.
    pub announced: usize,
    /// The number of Services that are waiting for an address.
    pub waiting: usize,
    pub errors: usize,
    pub warnings: usize,
    /// The number of Services with failed connections (PLB449).
    pub failing_services: usize,
    /// The number of Services without a ready and reachable endpoint (PLB435).
    pub services_without_endpoints: usize,
    /// The parts of this summary whose data wasn't read.
    pub unknown: Vec<SummaryPart>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum SummaryPart {
    Agents,
    Allocator,
    Announcements,
}

/// A finding of `check`.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DashboardFinding {
    /// A note about failed connections or missing endpoints counts as a warning here, or as an error if its Service is
    /// failing.
    pub severity: Severity,
    pub code: finding::FindingCode,
    /// A short description of the code.
    pub title: &'static str,
    pub object: String,
    /// Describes the problem and how to fix it.
    pub message: String,
    /// Argument for `explain`, if the finding concerns a Service.
    pub explain: Option<String>,
    /// The node that the finding concerns, if there is exactly one.
    pub node: Option<String>,
}

/// A set of subnets that are on the same nodes and interfaces, and are therefore probably one layer 2 network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NetworkSegment {
    pub subnets: Vec<String>,
    /// The names of the interfaces.
    pub interfaces: Vec<String>,
    pub nodes: Vec<String>,
    /// The BGP neighbours whose address is in one of the subnets.
    pub routers: Vec<BgpRouter>,
    #[serde(skip)]
    nets: Vec<IpNet>,
}

impl NetworkSegment {
    fn contains(&self, ip: IpAddr) -> bool {
        self.nets.iter().any(|net| net.contains(&ip))
    }
}

/// A BGP neighbour of the nodes' routing daemons.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BgpRouter {
    /// The neighbour's address or name.
    pub neighbor: String,
    /// The number of established sessions with this neighbour.
    pub established: usize,
    /// The total number of sessions with this neighbour.
    pub sessions: usize,
    /// Nodes whose session is not established.
    pub down: Vec<DownSession>,
}

/// A session that is not established.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DownSession {
    pub node: String,
    pub state: String,
}

/// The summary of one ServiceGroup.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupCard {
    pub name: String,
    /// The announcement mode: `local`, `remote` or `auto`. It is `None` if the group is invalid.
    pub announce: Option<String>,
    /// Where the group's addresses come from.
    pub source: String,
    pub families: Vec<FamilyUsage>,
    /// The number of Services that are waiting for an address from this group.
    pub waiting: usize,
    /// Describes `maxAddressesPerNamespace`, and the namespaces that have reached it.
    pub namespace_limit: Option<String>,
    /// Describes which nodes can announce the group's addresses.
    pub served_by: String,
    pub problem: Option<String>,
    pub maps: Vec<pools::UsageCells>,
}

impl GroupCard {
    pub(crate) const fn is_healthy(&self) -> bool {
        self.waiting == 0 && self.problem.is_none()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FamilyUsage {
    pub family: String,
    /// The number of addresses that are assigned to Services.
    pub used: u64,
    /// The number of free addresses, or `None` if there are too many to count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free: Option<u64>,
    /// The number of reserved addresses.
    pub left_out: u64,
}

/// The nodes that have owned an address over time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OwnerTimeline {
    pub address: IpAddr,
    /// The spans in chronological order. In a gap between two spans, no node had the address.
    pub spans: Vec<OwnerSpan>,
}

/// A period in which one node had an address.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OwnerSpan {
    /// The owner, or `None` if it is unknown or the address is routed.
    pub node: Option<String>,
    /// One of the Services that had the address during this span.
    pub service: Option<String>,
    /// The start of the span, or `None` if it started before the history begins.
    pub from: Option<Timestamp>,
    /// The end of the span, or `None` if it hasn't ended.
    pub until: Option<Timestamp>,
    /// Why the address moved to this node.
    pub cause: Option<String>,
    /// How long the address was unreachable before this node took over.
    pub milliseconds: Option<u32>,
}

/// An assignment, release or move of an address.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecentVipEvent {
    pub time: Timestamp,
    pub address: IpAddr,
    /// The kind of event: `given`, `taken` or `moved`.
    pub what: &'static str,
    /// The Services that had the address.
    pub services: Vec<String>,
    /// The previous owner.
    pub from: Option<String>,
    /// The new owner.
    pub to: Option<String>,
    /// Why the address moved.
    pub cause: Option<String>,
    /// How long the address was unreachable.
    pub milliseconds: Option<u32>,
}

pub fn build_dashboard(view: &ClusterView<'_>, cluster: &str) -> DashboardData {
    let mut omitted = OmittedCounts::default();
    let status = status::summarize_cluster(view);
    let rows = vips::list_vips(view, &vips::VipFilter::default()).vips;
    let address_history = history::list_history(view, None, "", None);
    let (segments, routers) = build_segments(view);
    let timelines = build_timelines(view, &address_history, &rows, &mut omitted);
    let mut service_health = worst_health_by_service(&rows);
    let findings = build_findings(view, &service_health, &mut omitted);
    let vips = build_vip_rows(rows, &segments, &mut omitted);
    let listed: BTreeSet<&String> = vips.iter().flat_map(|row| &row.services).collect();
    service_health.retain(|service, _| listed.contains(service));

    DashboardData {
        version: 1,
        time: view.cluster.now,
        header: build_summary(view, &status, cluster),
        findings,
        nodes: build_node_rows(view, &mut omitted),
        short_node_names: short_node_names(view.agents.keys().take(MAX_NODES)),
        vips,
        service_health,
        groups: build_groups(view, &mut omitted),
        traffic: build_traffic(view),
        segments,
        routers,
        timelines,
        recent_events: build_recent_events(&address_history, &mut omitted),
        history_start: address_history.history_start,
        left_out: omitted,
        failed_reads: view.cluster.failed_read_messages(),
    }
}

fn build_summary(view: &ClusterView<'_>, status: &status::StatusReport, cluster: &str) -> ClusterSummary {
    let knows_agents = view.cluster.was_read("lbnodes");
    let parts = [
        (SummaryPart::Agents, knows_agents),
        (SummaryPart::Allocator, view.cluster.was_read("leases")),
        // Without agents, another program announces the addresses.
        (SummaryPart::Announcements, knows_agents && view.cluster.has_agents()),
    ];
    let unknown = parts.into_iter().filter(|(_, is_known)| !is_known);

    ClusterSummary {
        cluster: cluster.to_owned(),
        kubernetes: view.cluster.kubernetes_version.clone(),
        namespace: status.namespace.clone(),
        versions: status.versions.clone(),
        agents: view
            .reporting_agents()
            .filter(|(name, _)| !view.dead_nodes.contains(name))
            .count(),
        agents_expected: status.agents.expected,
        allocator: status.allocator.leader.clone(),
        allocator_alive: status.allocator.alive,
        addresses: status.addresses.in_use,
        announced: status.addresses.announced,
        waiting: status.addresses.pending(),
        errors: status.errors,
        warnings: status.warnings,
        failing_services: status.failing_services,
        services_without_endpoints: status.services_without_endpoints,
        unknown: unknown.map(|(part, _)| part).collect(),
    }
}

fn truncate_text(mut text: String) -> String {
    if text.len() > MAX_TEXT_BYTES {
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text.push('…');
    }
    text
}

/// Keeps the first `limit` items, and returns how many were removed.
fn truncate_list<T>(items: &mut Vec<T>, limit: usize) -> usize {
    let omitted = items.len().saturating_sub(limit);
    items.truncate(limit);
    omitted
}

fn worst_health_by_service(rows: &[vips::VipRow]) -> BTreeMap<String, Health> {
    let mut worst = BTreeMap::new();
    for (service, health) in rows.iter().flat_map(vips::VipRow::service_health) {
        if health >= Health::Degraded {
            let entry = worst.entry(service.clone()).or_insert(health);
            *entry = health.max(*entry);
        }
    }
    worst
}

fn build_findings(
    view: &ClusterView<'_>,
    service_health: &BTreeMap<String, Health>,
    omitted: &mut OmittedCounts,
) -> Vec<DashboardFinding> {
    let mut findings = finding::collect_findings(view);
    findings.sort_by_key(Finding::urgency);
    let mut findings: Vec<_> = findings.into_iter().map(to_dashboard_finding).collect();
    for finding in &mut findings {
        if finding.code.has(CodeProperty::ReflectsHealth) {
            finding.severity = match finding.explain.as_ref().and_then(|service| service_health.get(service)) {
                Some(Health::Failing) => Severity::Error,
                _ => Severity::Warning,
            };
        }
    }

    findings.sort_by_key(|finding| finding.severity);
    omitted.findings = truncate_list(&mut findings, MAX_FINDINGS);
    findings
}

fn to_dashboard_finding(finding: Finding) -> DashboardFinding {
    let (explain, node) = match &finding.subject {
        Subject::Service(key) => (Some(key.to_string()), None),
        Subject::Nodes(names) if names.len() == 1 => (None, names.first().cloned()),
        _ => (None, None),
    };
    DashboardFinding {
        severity: finding.severity,
        code: finding.code,
        title: finding.code.title(),
        explain,
        node,
        message: truncate_text(finding.message),
        object: finding.object,
    }
}

fn build_segments(view: &ClusterView<'_>) -> (Vec<NetworkSegment>, Vec<BgpRouter>) {
    let mut subnets: BTreeMap<IpNet, (BTreeSet<&str>, BTreeSet<&str>)> = BTreeMap::new();
    for (name, agent) in view.agents.iter().take(MAX_NODES) {
        for (interface, net) in agent.subnets() {
            let (nodes, interfaces) = subnets.entry(net.trunc()).or_default();
            nodes.insert(name);
            interfaces.insert(interface);
        }
    }

    let mut by_nodes: BTreeMap<_, Vec<IpNet>> = BTreeMap::new();
    for (net, members) in subnets {
        by_nodes.entry(members).or_default().push(net);
    }
    let mut segments = Vec::new();
    for ((nodes, interfaces), nets) in by_nodes {
        segments.push(NetworkSegment {
            subnets: nets.iter().map(ToString::to_string).collect(),
            interfaces: interfaces.into_iter().map(ToOwned::to_owned).collect(),
            nodes: nodes.into_iter().map(ToOwned::to_owned).collect(),
            routers: Vec::new(),
            nets,
        });
    }
    segments.sort_by(|a, b| b.nodes.len().cmp(&a.nodes.len()).then_with(|| a.nets.cmp(&b.nets)));

    let mut off_link = Vec::new();
    for router in build_routers(view) {
        let ip: Option<IpAddr> = router.neighbor.parse().ok();
        match ip.and_then(|ip| segments.iter_mut().find(|segment| segment.contains(ip))) {
            Some(segment) => segment.routers.push(router),
            None => off_link.push(router),
        }
    }
    (segments, off_link)
}

fn build_routers(view: &ClusterView<'_>) -> Vec<BgpRouter> {
    let mut routers: BTreeMap<String, BgpRouter> = BTreeMap::new();
    for session in bgp::list_sessions(view, None).sessions {
        let router = routers.entry(session.neighbor.clone()).or_insert_with(|| BgpRouter {
            neighbor: session.neighbor,
            ..BgpRouter::default()
        });

        router.sessions += 1;
        if session.established {
            router.established += 1;
        } else if router.down.len() < MAX_NODES {
            router.down.push(DownSession {
                node: session.node,
                state: truncate_text(session.state),
            });
        }
    }

    routers.into_values().take(MAX_ROUTERS).collect()
}

fn build_node_rows(view: &ClusterView<'_>, omitted: &mut OmittedCounts) -> Vec<nodes::NodeRow> {
    let mut rows = nodes::node_rows(view, &BTreeMap::new());
    omitted.nodes = truncate_list(&mut rows, MAX_NODES);
    for row in &mut rows {
        // Remove the age, because it would change the data even when nothing has happened.
        row.agent = row.agent.without_age();
        row.problem = row.problem.take().map(truncate_text);
    }
    rows
}

fn build_vip_rows(
    mut rows: Vec<vips::VipRow>,
    segments: &[NetworkSegment],
    omitted: &mut OmittedCounts,
) -> Vec<vips::VipRow> {
    if rows.len() > MAX_VIPS {
        // Put rows with a problem first, so that they survive the truncation. The sort is stable.
        rows.sort_by_key(|row| row.is_healthy);
    }
    omitted.vips = truncate_list(&mut rows, MAX_VIPS);

    let mut names_left = MAX_SERVICE_NAMES;
    for row in &mut rows {
        if let (Some(ip), Some(owner)) = (row.address, &row.owner) {
            row.segment = segments
                .iter()
                .position(|segment| segment.contains(ip) && segment.nodes.binary_search(owner).is_ok());
        }
        let more = truncate_list(&mut row.services, names_left.max(MAX_LISTED_NAMES));
        row.more_services = (more > 0).then_some(more);
        names_left = names_left.saturating_sub(row.services.len());
        row.state = truncate_text(std::mem::take(&mut row.state));
        row.seconds = None;
    }
    rows
}

fn build_groups(view: &ClusterView<'_>, omitted: &mut OmittedCounts) -> Vec<GroupCard> {
    let mut rows = pools::list_pools(view, &pools::PoolsArgs::default()).groups;
    omitted.groups = truncate_list(&mut rows, MAX_GROUPS);
    let services_by_address = view.services_by_address();
    let mut cells_left = MAX_USAGE_CELLS;

    let cards = rows.into_iter().map(|row| {
        let mut maps = Vec::new();
        let is_valid = row.announce.is_some();
        let pools = view.valid_groups().find(|(name, _)| is_valid && *name == row.name);
        for pool in pools.iter().flat_map(|(_, group)| group.pools()) {
            if cells_left < pools::MAX_RANGE_CELLS {
                break;
            }
            let cells = pools::build_usage_cells(view, &row.name, pool, &services_by_address);
            cells_left = cells_left.saturating_sub(cells.cells.len());
            maps.push(cells);
        }

        let namespace_limit = describe_namespace_limit(&row);
        let families = row.families.into_iter().map(|usage| FamilyUsage {
            family: usage.family,
            used: usage.used,
            free: (usage.free != u64::MAX).then_some(usage.free),
            left_out: usage.left_out,
        });
        GroupCard {
            families: families.collect(),
            name: row.name,
            announce: row.announce,
            source: row.source,
            waiting: row.waiting.len(),
            namespace_limit,
            served_by: row.served_by,
            problem: row.problem.map(truncate_text),
            maps,
        }
    });
    cards.collect()
}

fn describe_namespace_limit(row: &pools::GroupRow) -> Option<String> {
    let limit = pluralize(row.max_addresses_per_namespace? as usize, "address");
    let at_limit = join_first(row.namespaces_at_limit(), MAX_LISTED_NAMES, ", ");
    let reached = text_if(!at_limit.is_empty(), format!(", reached by {at_limit}"));
    Some(format!("at most {limit} per namespace{reached}"))
}

/// Returns the latest events. Moves have their own limit, so that many new Services don't displace them.
fn build_recent_events(history: &HistoryReport, omitted: &mut OmittedCounts) -> Vec<RecentVipEvent> {
    let (mut moves, mut others) = (0, 0);
    let mut events = Vec::new();
    for row in history.entries.iter().rev() {
        let is_move = matches!(row.entry.event, HistoryEvent::Moved { .. });
        let count = if is_move { &mut moves } else { &mut others };
        *count += 1;
        if *count <= MAX_RECENT_EVENTS {
            events.push(recent_event(row));
        }
    }
    omitted.events = history.entries.len() - events.len();
    events
}

/// When each address's Service stopped being announced, if it isn't announced now.
fn withdrawal_times(view: &ClusterView<'_>) -> BTreeMap<IpAddr, Timestamp> {
    let mut times = BTreeMap::new();
    for managed in view.services.values() {
        let condition = record::condition(managed.service, record::ANNOUNCED);
        if let Some(condition) = condition.filter(|condition| condition.status == "False") {
            times.extend(
                managed
                    .vips
                    .iter()
                    .map(|vip| (vip.ip, condition.last_transition_time.0)),
            );
        }
    }
    times
}

fn build_timelines(
    view: &ClusterView<'_>,
    history: &HistoryReport,
    rows: &[vips::VipRow],
    omitted: &mut OmittedCounts,
) -> Vec<OwnerTimeline> {
    let mut holders: BTreeMap<IpAddr, Vec<&history::HoldingPeriod>> = BTreeMap::new();
    for holder in &history.holders {
        holders.entry(holder.address).or_default().push(holder);
    }

    let mut timelines: BTreeMap<IpAddr, TimelineBuilder> = BTreeMap::new();
    for row in &history.entries {
        let timeline = timelines.entry(row.entry.ip).or_default();
        let time = row.entry.time;
        let mut periods = holders.get(&row.entry.ip).into_iter().flatten();
        match &row.entry.event {
            HistoryEvent::Given { service, .. } => timeline.record_assigned(time, service),
            HistoryEvent::Taken { service, .. } => match periods.find(|period| period.contains(time)) {
                Some(remaining) => timeline.record_unshared(time, service, &remaining.service),
                None => timeline.record_released(time, service),
            },
            HistoryEvent::Moved { .. } => timeline.record_moved(recent_event(row)),
        }
        timeline.last_change = Some(time);
    }

    let present: BTreeMap<IpAddr, &vips::VipRow> = rows.iter().filter_map(|row| Some((row.address?, row))).collect();
    let withdrawals = withdrawal_times(view);
    for (ip, timeline) in &mut timelines {
        timeline.finish(present.get(ip).copied(), withdrawals.get(ip).copied(), view.cluster.now);
    }

    let mut timelines: Vec<(IpAddr, TimelineBuilder)> = timelines.into_iter().collect();
    timelines.sort_by_key(|(ip, timeline)| (std::cmp::Reverse(timeline.last_change), *ip));
    omitted.timelines = truncate_list(&mut timelines, MAX_TIMELINES);

    let max_spans = (MAX_OWNER_SPANS / timelines.len().max(1)).max(2);
    let latest = timelines.into_iter().map(|(address, mut builder)| OwnerTimeline {
        address,
        spans: builder.spans.split_off(builder.spans.len().saturating_sub(max_spans)),
    });
    latest.collect()
}

#[derive(Default)]
struct TimelineBuilder {
    spans: Vec<OwnerSpan>,
    last_change: Option<Timestamp>,
}

impl TimelineBuilder {
    fn open_span(&mut self) -> Option<&mut OwnerSpan> {
        self.spans.last_mut().filter(|span| span.until.is_none())
    }

    fn record_assigned(&mut self, time: Timestamp, service: &str) {
        if self.open_span().is_none() {
            self.spans.push(OwnerSpan {
                service: Some(service.to_owned()),
                from: Some(time),
                ..OwnerSpan::default()
            });
        }
    }

    fn record_released(&mut self, time: Timestamp, service: &str) {
        let is_first = self.spans.is_empty();
        match self.open_span() {
            Some(span) => span.until = Some(time),
            None if is_first => self.spans.push(OwnerSpan {
                service: Some(service.to_owned()),
                until: Some(time),
                ..OwnerSpan::default()
            }),
            None => {}
        }
    }

    /// Records that one of an address's Services has released it, while another one remains.
    fn record_unshared(&mut self, time: Timestamp, released: &str, remaining: &str) {
        if let Some(span) = self.open_span()
            && span.service.as_deref() == Some(released)
        {
            span.until = Some(time);
            let node = span.node.clone();
            self.spans.push(OwnerSpan {
                node,
                service: Some(remaining.to_owned()),
                from: Some(time),
                ..OwnerSpan::default()
            });
        }
    }

    fn record_moved(&mut self, moved: RecentVipEvent) {
        let is_first = self.spans.is_empty();
        let service = moved.services.into_iter().next();
        match self.open_span() {
            Some(span) => {
                span.node = span.node.take().or(moved.from);
                span.until = Some(moved.time);
            }
            None if is_first && moved.from.is_some() => self.spans.push(OwnerSpan {
                node: moved.from,
                service: service.clone(),
                until: Some(moved.time),
                ..OwnerSpan::default()
            }),
            None => {}
        }

        self.spans.push(OwnerSpan {
            node: moved.to,
            service,
            from: Some(moved.time),
            until: None,
            cause: moved.cause,
            milliseconds: moved.milliseconds,
        });
    }

    /// Completes the timeline with the address's current state.
    fn finish(&mut self, row: Option<&vips::VipRow>, withdrawn: Option<Timestamp>, now: Timestamp) {
        let Some(row) = row else {
            if let Some(span) = self.open_span() {
                span.until = Some(now);
            }
            return;
        };

        let Some(owner) = &row.owner else {
            // The last owner no longer has the address. Without a record of when it lost it, its span has no length.
            if let Some(span) = self.open_span().filter(|span| span.node.is_some()) {
                span.until = withdrawn.max(span.from).or(Some(now));
            }
            return;
        };

        // The owner reports since when it has had the address. Who had it before is unknown.
        let is_first_owner = |span: &OwnerSpan| {
            let times = row.since.zip(span.from);
            times.is_some_and(|(since, from)| since.duration_since(from) <= MAX_ANNOUNCEMENT_DELAY)
        };
        match self.open_span() {
            Some(span) if span.node.as_ref() == Some(owner) => return,
            Some(span) if span.node.is_none() && is_first_owner(span) => {
                span.node = Some(owner.clone());
                return;
            }
            // The address has moved, but the move is not in the history yet.
            Some(span) => span.until = Some(row.since.filter(|since| Some(*since) > span.from).unwrap_or(now)),
            None => {}
        }

        self.spans.push(OwnerSpan {
            node: Some(owner.clone()),
            service: row.services.first().cloned(),
            from: row.since.or(Some(now)),
            ..OwnerSpan::default()
        });
    }
}

fn recent_event(row: &history::HistoryRow) -> RecentVipEvent {
    let mut event = RecentVipEvent {
        time: row.entry.time,
        address: row.entry.ip,
        what: "moved",
        services: row.services.iter().take(MAX_LISTED_NAMES).cloned().collect(),
        from: None,
        to: None,
        cause: None,
        milliseconds: None,
    };

    match &row.entry.event {
        HistoryEvent::Given { service, .. } => (event.what, event.services) = ("given", vec![service.clone()]),
        HistoryEvent::Taken { service, .. } => (event.what, event.services) = ("taken", vec![service.clone()]),
        HistoryEvent::Moved {
            from,
            to,
            cause,
            milliseconds,
        } => {
            event.from.clone_from(from);
            event.to = Some(to.clone());
            event.cause = Some(cause.clone());
            event.milliseconds = *milliseconds;
        }
    }
    event
}
