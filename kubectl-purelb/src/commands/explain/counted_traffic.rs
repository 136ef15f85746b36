//! The part of `explain` that says whether traffic has arrived, and whether it was answered.

use std::cmp::Reverse;

use crds::ServiceKey;
use crds::traffic::TrafficCounts;
use serde::Serialize;

use crate::cluster_view::traffic::TrafficRates;
use crate::cluster_view::{ClusterView, ServiceView};
use crate::render::{format_bit_rate, format_rate, text_if};

const MAX_LINES: usize = 12;

/// The last minute of one port on one node.
#[derive(Debug, Serialize)]
pub(super) struct PortRow {
    node: String,
    port: u16,
    protocol: String,
    seconds: f64,
    #[serde(flatten)]
    counts: TrafficCounts,
    /// TCP attempts without any reply.
    ignored: u64,
}

/// The rows with the most failed attempts come first.
pub(super) fn port_rows(view: &ClusterView<'_>, key: &ServiceKey) -> Vec<PortRow> {
    let mut rows = Vec::new();
    for traffic in view.traffic_by_node(key) {
        rows.extend(traffic.ports.iter().map(|port| {
            let counts = port.last_minute;
            let tcp_attempts = if port.protocol == "TCP" { counts.attempts } else { 0 };
            PortRow {
                node: traffic.node.to_owned(),
                port: port.port,
                protocol: port.protocol.clone(),
                seconds: traffic.report.last_minute_seconds,
                counts,
                ignored: tcp_attempts
                    .saturating_sub(counts.answered)
                    .saturating_sub(counts.refused),
            }
        }));
    }
    rows.sort_by_key(|row| (Reverse(row.ignored.saturating_add(row.counts.refused)), row.port));
    rows
}

pub(super) fn describe(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    managed: &ServiceView<'_>,
    rows: &[PortRow],
) -> Vec<String> {
    if managed.vips.is_empty() {
        return Vec::new();
    }

    let gaps = view.service_traffic_gaps(key, managed);
    let mut lines: Vec<String> = rows.iter().take(MAX_LINES).map(describe_row).collect();
    if rows.len() > MAX_LINES {
        lines.push(format!("{} more; use -o json to see all", rows.len() - MAX_LINES));
    }
    if rows.is_empty() && gaps.is_empty() {
        lines.push(view.counted_seconds().map_or_else(
            || "not available: no agent reports its traffic".to_owned(),
            |seconds| format!("nothing arrived in the last {seconds:.0} s (new traffic takes up to 6 s to show)"),
        ));
    }
    lines.extend(gaps);
    lines
}

fn describe_row(row: &PortRow) -> String {
    let PortRow {
        node,
        port,
        protocol,
        seconds,
        counts,
        ignored,
    } = row;
    let rates = TrafficRates::new(*counts, *seconds);
    let is_tcp = protocol == "TCP";
    let outcomes = format!(
        "; {} answered, {} refused, {ignored} ignored",
        counts.answered, counts.refused
    );
    format!(
        "{port}/{protocol} on {node}, last {seconds:.0} s: {} {}/s, {} in, {} out{}",
        format_rate(rates.connections_per_second),
        if is_tcp { "connections" } else { "flows" },
        format_bit_rate(rates.received_bits_per_second),
        format_bit_rate(rates.sent_bits_per_second),
        text_if(is_tcp, outcomes),
    )
}
