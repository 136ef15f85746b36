//! `events`: Kubernetes events and the moves that the nodes recorded, in the order of time.

use std::net::IpAddr;

use anyhow::Result;
use crds::ServiceKey;
use crds::event::{ALLOCATOR, LBNODEAGENT};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

use crate::logs::contains_term;
use crate::render::{Report, TextColor, TextStyle, TextTable};
use crate::view::ClusterView;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EventsReport {
    events: Vec<EventRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_asked: Vec<String>,
}

/// An event or a move.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EventRow {
    pub(super) time: Option<Timestamp>,
    /// `Normal`, `Warning` or `Move`.
    pub(super) kind: String,
    /// The event's reason, or the cause of a move.
    pub(super) reason: String,
    /// Object of the event, such as `Service default/web`.
    pub(super) object: String,
    /// The address that moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) address: Option<IpAddr>,
    pub(super) message: String,
    /// Reporter of the event.
    pub(super) by: String,
    /// How often it occurred.
    pub(super) count: i32,
}

impl EventRow {
    /// The date and time, without the year.
    pub(super) fn time_text(&self) -> String {
        self.time
            .map_or_else(|| "–".to_owned(), |time| time.strftime("%m-%d %H:%M:%S").to_string())
    }

    pub(super) fn description(&self) -> String {
        let times = if self.count > 1 {
            format!(" ({} times)", self.count)
        } else {
            String::new()
        };
        format!("{} {}{times}", self.reason, self.message)
    }
}

fn last_observed(event: &Event) -> Option<Timestamp> {
    let series = event.series.as_ref().map(|series| series.last_observed_time.0);
    let first = event.event_time.as_ref().map(|time| time.0);
    let deprecated = event.deprecated_last_timestamp.as_ref().map(|time| time.0);
    series.or(first).or(deprecated)
}

pub fn is_from_bellwether(event: &Event) -> bool {
    let reporter = event.reporting_controller.as_deref().unwrap_or_default();
    [ALLOCATOR, LBNODEAGENT].contains(&reporter)
}

/// Any user who may create events controls their text and their reporter.
fn sanitize_field(text: Option<&str>) -> String {
    crds::event::line(text.unwrap_or_default()).into_owned()
}

fn event_row(event: &Event) -> EventRow {
    let regarding = event.regarding.clone().unwrap_or_default();
    let name = regarding.name.unwrap_or_default();
    let name = match regarding.namespace.filter(|namespace| !namespace.is_empty()) {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name,
    };

    let reporters = [&event.reporting_controller, &event.reporting_instance];
    let reporters: Vec<&str> = reporters
        .into_iter()
        .filter_map(|text| text.as_deref())
        .filter(|text| !text.is_empty())
        .collect();

    EventRow {
        time: last_observed(event),
        kind: sanitize_field(event.type_.as_deref()),
        reason: sanitize_field(event.reason.as_deref()),
        object: sanitize_field(Some(&format!("{} {name}", regarding.kind.unwrap_or_default()))),
        address: None,
        message: sanitize_field(event.note.as_deref()),
        by: sanitize_field(Some(&reporters.join(", "))),
        count: event.series.as_ref().map_or(1, |series| series.count),
    }
}

/// The moves that the nodes recorded.
pub(super) fn move_rows(view: &ClusterView<'_>) -> Vec<EventRow> {
    let mut rows = Vec::new();
    for (node, agent) in &view.agents {
        // The agent's state has more moves than its LBNode.
        let from_status = || agent.status.map(|status| status.moves.as_slice());
        let moves = view.cluster.program_states.recent_moves(node).or_else(from_status);
        for moved in moves.unwrap_or_default() {
            let address: Option<IpAddr> = moved.ip.parse().ok();
            let services = address.map(|ip| {
                view.ledger
                    .services_holding(ip)
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
            });
            let outage = moved
                .milliseconds
                .map(|milliseconds| format!(", {milliseconds} ms away"));

            rows.push(EventRow {
                time: moved.time.as_ref().map(|time| time.0),
                kind: "Move".to_owned(),
                reason: moved.cause.clone(),
                object: format!("Service {}", services.unwrap_or_default().join(" ")),
                address,
                message: format!(
                    "{} {} → {node}{}",
                    moved.ip,
                    moved.from.as_deref().unwrap_or("–"),
                    outage.unwrap_or_default()
                ),
                by: node.clone(),
                count: 1,
            });
        }
    }

    rows.sort_by_key(|row| row.time);
    rows
}

/// Addresses that the allocator released. The events of these Services may be deleted already.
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
            by: instance.clone(),
            count: 1,
        })
}

fn all_rows(view: &ClusterView<'_>) -> Vec<EventRow> {
    let events = view.cluster.events.iter().map(event_row);
    let mut rows: Vec<EventRow> = events.chain(move_rows(view)).chain(release_rows(view)).collect();
    rows.sort_by_key(|row| row.time);
    rows
}

/// Events of a Service and its addresses, the earliest first.
pub(super) fn service_events(view: &ClusterView<'_>, key: &ServiceKey) -> Vec<EventRow> {
    let object = format!("Service {key}");
    let ips: Vec<IpAddr> = view.ledger.addresses_of(key).to_vec();
    let mut rows = all_rows(view);
    rows.retain(|row| row.object == object || row.address.is_some_and(|ip| ips.contains(&ip)));
    rows
}

/// Events, the earliest first: all, or those of one Service or address.
///
/// # Errors
/// When there is no such Service.
pub fn list_events(
    view: &ClusterView<'_>,
    target: Option<&str>,
    namespace: &str,
    max_age_seconds: Option<i64>,
) -> Result<EventsReport> {
    let mut rows = match target.map(|target| (target, target.parse::<IpAddr>())) {
        None => all_rows(view),
        Some((_, Ok(ip))) => {
            let text = ip.to_string();
            let mut rows = all_rows(view);
            rows.retain(|row| row.address == Some(ip) || contains_term(&row.message, &text));
            rows
        }
        Some((target, Err(_))) => {
            let key = match target.split_once('/') {
                Some((namespace, name)) => ServiceKey::new(namespace, name),
                None => ServiceKey::new(namespace, target),
            };
            service_events(view, &key)
        }
    };

    if let Some(max_age_seconds) = max_age_seconds {
        rows.retain(|row| row.time.is_some_and(|time| view.seconds_since(time) <= max_age_seconds));
    }
    Ok(EventsReport {
        events: rows,
        not_asked: super::check::failed_read_messages(view.cluster),
    })
}

impl Report for EventsReport {
    const KIND: &'static str = "Events";

    fn to_text(&self, style: TextStyle) -> String {
        if self.events.is_empty() {
            return "no events. Kubernetes keeps them for an hour\n".to_owned();
        }

        let mut heading = vec!["TIME", "KIND", "REASON", "OBJECT"];
        if style.is_wide {
            heading.push("BY");
        }
        heading.push("WHAT");
        let mut table = TextTable::new(&heading);

        for row in &self.events {
            let mut cells = vec![
                row.time_text(),
                row.kind.clone(),
                row.reason.clone(),
                row.object.clone(),
            ];
            if style.is_wide {
                cells.push(row.by.clone());
            }
            cells.push(row.message.clone());
            table.add_colored_row(cells, (row.kind == "Warning").then_some(TextColor::Yellow));
        }
        table.to_text(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.events.iter().map(|row| row.object.clone()).collect()
    }
}
