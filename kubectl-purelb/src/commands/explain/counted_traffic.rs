//! The part of `explain` that says whether traffic has arrived, and whether it got replies.

use std::cmp::Reverse;

use crds::traffic::{PortTraffic, TrafficCounts};
use crds::{Family, ServiceKey};
use serde::Serialize;

use crate::output::render::{TextTable, format_bit_rate, or_dash, short_node_names};
use crate::view::ClusterView;
use crate::view::traffic::{NodeTraffic, TrafficRates};
use crate::view::verdict::count_failures;

const MAX_ROWS: usize = 12;

/// The last minute's counters for one port on one node.
#[derive(Debug, Serialize)]
pub(super) struct PortRow {
    node: String,
    port: u16,
    protocol: String,
    #[serde(skip)]
    family: Option<Family>,
    seconds: f64,
    #[serde(flatten)]
    counts: TrafficCounts,
    /// TCP attempts without any reply.
    ignored: u64,
}

impl PortRow {
    fn new(traffic: &NodeTraffic<'_>, port: &PortTraffic, family: Option<Family>) -> Self {
        let [_, ignored, _] = count_failures(port.last_minute, false);
        Self {
            node: traffic.node.to_owned(),
            port: port.port,
            protocol: port.protocol.clone(),
            family,
            seconds: traffic.report.last_minute_seconds,
            counts: port.last_minute,
            ignored: if port.protocol == "TCP" { ignored } else { 0 },
        }
    }
}

/// Returns a row for each port and node. The rows with the most failed attempts come first.
pub(super) fn port_rows(view: &ClusterView<'_>, key: &ServiceKey) -> Vec<PortRow> {
    let nodes = view.traffic_by_node(key).iter();
    let rows = nodes.flat_map(|traffic| traffic.ports.iter().map(|port| PortRow::new(traffic, port, None)));
    sort_rows(rows.collect())
}

/// Like [`port_rows`], but with a separate row for each IP family. Returns `None` unless the verdicts of a dual-stack
/// Service's families differ.
fn family_rows(view: &ClusterView<'_>, key: &ServiceKey) -> Option<Vec<PortRow>> {
    view.service_verdict(key).family?;
    let rows = view.traffic_by_node(key).iter().flat_map(|traffic| {
        let entries = traffic.by_family.iter();
        entries.map(|entry| PortRow::new(traffic, &entry.port, Some(entry.family)))
    });
    Some(sort_rows(rows.collect()))
}

fn sort_rows(mut rows: Vec<PortRow>) -> Vec<PortRow> {
    rows.sort_by_key(|row| (Reverse(row.ignored.saturating_add(row.counts.refused)), row.port));
    rows
}

pub(super) fn build_table(view: &ClusterView<'_>, key: &ServiceKey, rows: &[PortRow]) -> TextTable {
    let by_family = family_rows(view, key);
    let names = short_node_names(view.agents.keys());
    let mut table = TextTable::new("PORT, NODE, ATTEMPTS, ANSWERS, REFUSED, NO REPLY, IN, OUT");
    for row in by_family.as_deref().unwrap_or(rows).iter().take(MAX_ROWS) {
        let rates = TrafficRates::new(row.counts, row.seconds);
        let [refused, ignored, _] = count_failures(row.counts, view.lacks_endpoints(key));
        let node = names.get(&row.node).unwrap_or(&row.node).clone();
        let family = row.family.map(|family| format!(" {family}"));
        let port = format!("{}/{}{}", row.port, row.protocol, family.unwrap_or_default());
        let mut cells = vec![port, node, row.counts.attempts.to_string()];
        let outcomes = [row.counts.answered, refused, ignored];
        cells.extend(outcomes.map(|count| or_dash((row.protocol == "TCP").then_some(count))));
        cells.extend([rates.received_bits_per_second, rates.sent_bits_per_second].map(format_bit_rate));
        table.add_row(cells);
    }
    table
}

pub(super) fn describe(period: String, rows: &[PortRow], mut gaps: Vec<String>) -> Vec<String> {
    match rows.len() {
        0 if gaps.is_empty() => gaps.push(format!("none in the {period} (new traffic takes up to 6 s to show)")),
        0 => {}
        1..=MAX_ROWS => gaps.push(period),
        count => gaps.push(format!("{period}, {MAX_ROWS} of {count} rows (-o json has all)")),
    }
    gaps
}
