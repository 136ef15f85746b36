//! `events`: lists Kubernetes events and the VIP moves that the nodes recorded, in chronological order.

use std::net::IpAddr;

use crds::ServiceKey;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

use crate::cluster::snapshot::parse_service_key;
use crate::output::render::{DASH, Report, TextColor, TextStyle, TextTable, join_all, or_dash, outage_note, text_if};
use crate::output::search::contains_term;
use crate::view::ClusterView;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EventsReport {
    events: Vec<EventRow>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    failed_reads: Vec<String>,
}

/// An event or a move.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EventRow {
    pub(super) time: Option<Timestamp>,
    /// The kind of row: `Normal`, `Warning` or `Move`.
    pub(super) kind: String,
    /// The event's reason, or the cause of a move.
    pub(super) reason: String,
    /// Object of the event, such as `Service default/web`.
    pub(super) object: String,
    /// The address that moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) address: Option<IpAddr>,
    pub(super) message: String,
    /// The component that reported the event.
    #[serde(rename = "by")]
    pub(super) reporter: String,
    /// How many times the event occurred.
    pub(super) count: i32,
}

impl EventRow {
    /// The date and time, without the year.
    fn time_text(&self) -> String {
        or_dash(self.time.map(|time| time.strftime("%m-%d %H:%M:%S")))
    }

    pub(super) fn description(&self) -> String {
        let times = text_if(self.count > 1, format!(" ({} times)", self.count));
        format!("{} {} {}{times}", self.time_text(), self.reason, self.message)
    }
}

pub(super) fn last_observed(event: &Event) -> Option<Timestamp> {
    let series = event.series.as_ref().map(|series| series.last_observed_time.0);
    let first = event.event_time.as_ref().map(|time| time.0);
    let deprecated = event.deprecated_last_timestamp.as_ref().map(|time| time.0);
    series.or(first).or(deprecated)
}

/// Sanitizes a field of an event. Any user who may create events can choose their text and reporter.
fn sanitize_field(text: Option<&str>) -> String {
    crds::event::sanitize_line(text.unwrap_or_default()).into_owned()
}

fn event_row(event: &Event) -> EventRow {
    let regarding = event.regarding.clone().unwrap_or_default();
    let name = regarding.name.unwrap_or_default();
    let name = match regarding.namespace.filter(|namespace| !namespace.is_empty()) {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name,
    };

    let reporters = [&event.reporting_controller, &event.reporting_instance];
    let reporters = reporters.into_iter().flatten().filter(|text| !text.is_empty());

    EventRow {
        time: last_observed(event),
        kind: sanitize_field(event.type_.as_deref()),
        reason: sanitize_field(event.reason.as_deref()),
        object: sanitize_field(Some(&format!("{} {name}", regarding.kind.unwrap_or_default()))),
        address: None,
        message: sanitize_field(event.note.as_deref()),
        reporter: sanitize_field(Some(&join_all(reporters, ", "))),
        count: event.series.as_ref().map_or(1, |series| series.count),
    }
}

/// The moves that the nodes recorded.
pub(super) fn move_rows(view: &ClusterView<'_>) -> Vec<EventRow> {
    let mut rows = Vec::new();
    for (node, agent) in &view.agents {
        // Prefer the moves in the agent's `/state` response, because it lists more of them than the LBNode does.
        let state = view.cluster.program_states.agents.get(node);
        let from_status = agent.status.map(|status| &status.moves);
        let moves = state.map(|state| &state.moves).or(from_status);
        for moved in moves.into_iter().flatten() {
            let address: Option<IpAddr> = moved.ip.parse().ok();
            let services = address.iter().flat_map(|ip| view.ledger.services_holding(*ip));
            let from = moved.from.as_deref().unwrap_or(DASH);

            rows.push(EventRow {
                time: moved.time.as_ref().map(|time| time.0),
                kind: "Move".to_owned(),
                reason: moved.cause.clone(),
                object: format!("Service {}", join_all(services, " ")),
                address,
                message: format!("{} {from} → {node}{}", moved.ip, outage_note(moved.milliseconds)),
                reporter: node.clone(),
                count: 1,
            });
        }
    }

    rows.sort_by_key(|row| row.time);
    rows
}

/// Returns a row for each address that the allocator released. The rows come from the allocator's state, because the
/// Kubernetes events of those Services may already have been deleted.
fn release_rows(view: &ClusterView<'_>) -> impl Iterator<Item = EventRow> {
    let leader = view.cluster.program_states.leader().into_iter();
    let changes = leader.flat_map(|leader| leader.changes.iter().map(|change| (change, &leader.instance)));
    changes
        .filter(|(change, _)| change.what == "taken")
        .map(|(change, instance)| EventRow {
            time: change.time.as_ref().map(|time| time.0),
            kind: "Normal".to_owned(),
            reason: "Taken".to_owned(),
            object: format!("Service {}", change.service),
            address: change.ip.parse().ok(),
            message: format!("{} is no longer assigned to it", change.ip),
            reporter: instance.clone(),
            count: 1,
        })
}

fn all_event_rows(view: &ClusterView<'_>) -> Vec<EventRow> {
    let mut rows: Vec<EventRow> = view
        .cluster
        .events
        .iter()
        .map(event_row)
        .chain(move_rows(view))
        .chain(release_rows(view))
        .collect();
    rows.sort_by_key(|row| row.time);
    rows
}

/// Events of a Service and its addresses, the earliest first.
pub(super) fn service_events(view: &ClusterView<'_>, key: &ServiceKey) -> Vec<EventRow> {
    let object = format!("Service {key}");
    let ips = view.ledger.addresses_of(key);
    let mut rows = all_event_rows(view);
    rows.retain(|row| row.object == object || row.address.is_some_and(|ip| ips.contains(&ip)));
    rows
}

/// Lists all events, or those of one Service or address, from oldest to newest.
pub fn list_events(
    view: &ClusterView<'_>,
    target: Option<&str>,
    namespace: &str,
    max_age_seconds: Option<i64>,
) -> EventsReport {
    let ip: Option<IpAddr> = target.and_then(|target| target.parse().ok());
    let mut rows = match target.filter(|_| ip.is_none()) {
        Some(service) => service_events(view, &parse_service_key(service, namespace)),
        None => all_event_rows(view),
    };
    if let Some(ip) = ip {
        let text = ip.to_string();
        rows.retain(|row| row.address == Some(ip) || contains_term(&row.message, &text));
    }

    if let Some(max_age_seconds) = max_age_seconds {
        rows.retain(|row| row.time.is_some_and(|time| view.seconds_since(time) <= max_age_seconds));
    }
    EventsReport {
        events: rows,
        failed_reads: view.cluster.failed_read_messages(),
    }
}

impl Report for EventsReport {
    const KIND: &'static str = "Events";

    fn to_text(&self, style: TextStyle) -> String {
        if self.events.is_empty() {
            return "no events. Kubernetes keeps them for an hour\n".to_owned();
        }

        let wide = text_if(style.is_wide, "SOURCE, ");
        let mut table = TextTable::new(&format!("TIME, TYPE, REASON, OBJECT, {wide}MESSAGE"));

        for row in &self.events {
            let time = row.time_text();
            let mut cells = vec![&time, &row.kind, &row.reason, &row.object];
            cells.extend(style.is_wide.then_some(&row.reporter));
            cells.push(&row.message);
            table.add_colored_row(cells, (row.kind == "Warning").then_some(TextColor::Yellow));
        }
        table.to_text(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.events.iter().map(|row| row.object.clone()).collect()
    }
}
