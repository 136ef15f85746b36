//! `history`: shows which Service had which address and when. It combines the allocator's stored history with the moves
//! that the allocator has not written yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::slice::from_ref;

use decisions::allocation::history::{HistoryEntry, HistoryEvent};
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;
use serde_with::skip_serializing_none;

use crate::cluster::snapshot::parse_service_key;
use crate::output::render::{
    DASH, Report, TextStyle, TextTable, add_line, describe_move_cause, failed_read_lines, join_all, outage_note,
    text_if,
};
use crate::view::ClusterView;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HistoryReport {
    /// The periods in which a Service had an address, from oldest to newest.
    pub(crate) holders: Vec<HoldingPeriod>,
    /// The history entries, from oldest to newest.
    pub(crate) entries: Vec<HistoryRow>,
    /// The history is incomplete before this time.
    #[serde(rename = "remembersSince", skip_serializing_if = "Option::is_none")]
    pub(crate) history_start: Option<Timestamp>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_reads: Vec<String>,
}

/// A period in which a Service had an address.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HoldingPeriod {
    pub(crate) address: IpAddr,
    pub(crate) service: String,
    /// The start of the period, or `None` if it started before the history begins.
    pub(crate) from: Option<Timestamp>,
    /// The end of the period, or `None` if it hasn't ended.
    pub(crate) until: Option<Timestamp>,
    /// If set, `from` is only the time at which an allocator noticed the assignment. The assignment itself may be
    /// older.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) noticed: bool,
}

impl HoldingPeriod {
    /// A period that begins before the history and has not ended.
    fn unbounded(address: IpAddr, service: &str) -> Self {
        Self {
            address,
            service: service.to_owned(),
            from: None,
            until: None,
            noticed: false,
        }
    }

    pub(crate) fn contains(&self, time: Timestamp) -> bool {
        self.from.is_none_or(|from| from <= time) && self.until.is_none_or(|until| time < until)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HistoryRow {
    #[serde(flatten)]
    pub(crate) entry: HistoryEntry,
    /// The Services that had the address when it moved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) services: Vec<String>,
}

/// Lists the whole history, or the history of one address or Service.
pub fn list_history(
    view: &ClusterView<'_>,
    target: Option<&str>,
    namespace: &str,
    max_age_seconds: Option<i64>,
) -> HistoryReport {
    let ip: Option<IpAddr> = target.and_then(|target| target.parse().ok());
    let key = target.filter(|_| ip.is_none());
    let key = key.map(|target| parse_service_key(target, namespace).to_string());
    let is_selected = |address: IpAddr, services: &[String]| {
        ip.is_none_or(|ip| ip == address) && key.as_ref().is_none_or(|key| services.contains(key))
    };
    let is_recent = |time: Timestamp| max_age_seconds.is_none_or(|max_age| view.seconds_since(time) <= max_age);

    let entries = merged_entries(view);
    let mut holders = holding_periods(view, &entries);
    let history_start = entries.iter().map(|entry| entry.time).min();

    let mut rows = Vec::new();
    for entry in entries.into_iter().filter(|entry| is_recent(entry.time)) {
        let mut services = Vec::new();
        let subjects = match &entry.event {
            HistoryEvent::Given { service, .. } | HistoryEvent::Taken { service, .. } => from_ref(service),
            HistoryEvent::Moved { .. } => {
                services = holders_at(&holders, entry.ip, entry.time);
                &services
            }
        };
        if is_selected(entry.ip, subjects) {
            rows.push(HistoryRow { entry, services });
        }
    }

    holders
        .retain(|period| is_selected(period.address, from_ref(&period.service)) && period.until.is_none_or(is_recent));
    HistoryReport {
        holders,
        entries: rows,
        history_start,
        failed_reads: view.cluster.failed_read_messages(),
    }
}

fn holders_at(periods: &[HoldingPeriod], ip: IpAddr, time: Timestamp) -> Vec<String> {
    let active = periods
        .iter()
        .filter(|period| period.address == ip && period.contains(time));
    active.map(|period| period.service.clone()).collect()
}

/// Merges the stored entries with the moves that the allocator has not written yet, in chronological order.
fn merged_entries(view: &ClusterView<'_>) -> Vec<HistoryEntry> {
    let mut entries = view.cluster.history.clone();
    let stored_moves: BTreeSet<(Timestamp, IpAddr, String)> = entries.iter().filter_map(move_id).collect();

    for (node, agent) in &view.agents {
        let moves = agent
            .status
            .iter()
            .flat_map(|status| &status.moves)
            .filter_map(|moved| {
                let time = moved.time.as_ref()?.0;
                let ip = moved.ip.parse().ok()?;
                let event = HistoryEvent::Moved {
                    from: moved.from.clone(),
                    to: node.clone(),
                    cause: moved.cause.clone(),
                    milliseconds: moved.milliseconds,
                };
                Some(HistoryEntry { time, ip, event })
            });
        entries.extend(moves.filter(|entry| move_id(entry).is_none_or(|id| !stored_moves.contains(&id))));
    }

    // At equal times, a release comes first, then the assignment, then the move.
    entries.sort_by_key(|entry| {
        let order = match entry.event {
            HistoryEvent::Taken { .. } => 0,
            HistoryEvent::Given { .. } => 1,
            HistoryEvent::Moved { .. } => 2,
        };
        (entry.time, order)
    });
    entries
}

/// Identifies a move by its time, address and new owner.
fn move_id(entry: &HistoryEntry) -> Option<(Timestamp, IpAddr, String)> {
    match &entry.event {
        HistoryEvent::Moved { to, .. } => Some((entry.time, entry.ip, to.clone())),
        _ => None,
    }
}

fn holding_periods(view: &ClusterView<'_>, entries: &[HistoryEntry]) -> Vec<HoldingPeriod> {
    let mut open: BTreeMap<(IpAddr, String), HoldingPeriod> = BTreeMap::new();
    let mut holders = Vec::new();
    for entry in entries {
        match &entry.event {
            HistoryEvent::Given { service, noticed, .. } => {
                let mut period = HoldingPeriod::unbounded(entry.ip, service);
                period.from = Some(entry.time);
                period.noticed = *noticed;
                // Assume for now that the period has just ended. This is corrected below if the history has a release,
                // or if the Service still has the address.
                period.until = Some(view.cluster.now);
                open.entry((entry.ip, service.clone())).or_insert(period);
            }
            HistoryEvent::Taken { service, .. } => {
                let period = open.remove(&(entry.ip, service.clone()));
                let mut period = period.unwrap_or_else(|| HoldingPeriod::unbounded(entry.ip, service));
                period.until = Some(entry.time);
                holders.push(period);
            }
            HistoryEvent::Moved { .. } => {}
        }
    }

    for (key, managed) in &view.services {
        for vip in &managed.vips {
            match open.get_mut(&(vip.ip, key.to_string())) {
                Some(period) => period.until = None,
                // The assignment is older than the history, or not written yet.
                None => holders.push(HoldingPeriod::unbounded(vip.ip, &key.to_string())),
            }
        }
    }
    holders.extend(open.into_values());

    holders.sort_by_key(|period| (period.address, period.from, period.until));
    holders
}

fn format_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S").to_string()
}

impl Report for HistoryReport {
    const KIND: &'static str = "History";

    fn to_text(&self, _: TextStyle) -> String {
        let mut text = String::new();
        if self.holders.is_empty() && self.entries.is_empty() {
            text.push_str("no history\n");
        }

        if !self.holders.is_empty() {
            let mut table = TextTable::new("ADDRESS, SERVICE, FROM, UNTIL");
            for period in &self.holders {
                let from = period.from.map_or_else(|| "before".to_owned(), format_time);
                let from = from + &text_if(period.noticed, " or earlier");
                let until = period.until.map_or_else(|| "now".to_owned(), format_time);
                table.add_row([period.address.to_string(), period.service.clone(), from, until]);
            }
            text.push_str(&table.to_text(TextStyle::default()));
        }

        if !self.entries.is_empty() {
            text.push('\n');
            let mut table = TextTable::new("TIME, ADDRESS, EVENT, SERVICE, DETAILS");
            for row in &self.entries {
                let (action, service, detail) = describe_row(row);
                let time = format_time(row.entry.time);
                let ip = row.entry.ip.to_string();
                table.add_row([time, ip, action.to_owned(), service, detail]);
            }
            text.push_str(&table.to_text(TextStyle::default()));
        }

        if let Some(since) = self.history_start {
            text.push('\n');
            add_line!(text, "history since {}, UTC", format_time(since));
        }
        text + &failed_read_lines(&self.failed_reads, TextStyle::default())
    }

    fn object_names(&self) -> Vec<String> {
        let services: BTreeSet<&String> = self.holders.iter().map(|period| &period.service).collect();
        services.into_iter().cloned().collect()
    }
}

/// Returns the cells of the WHAT, SERVICE and HOW columns.
fn describe_row(row: &HistoryRow) -> (&'static str, String, String) {
    const STARTUP_NOTE: &str = "noticed when the allocator started";
    match &row.entry.event {
        HistoryEvent::Given {
            service,
            group,
            noticed,
        } => {
            let origin = group.iter().map(|group| format!("from {group}"));
            let parts = origin.chain(noticed.then(|| STARTUP_NOTE.to_owned()));
            ("assigned", service.clone(), join_all(parts, ", "))
        }
        HistoryEvent::Taken { service, noticed } => ("released", service.clone(), text_if(*noticed, STARTUP_NOTE)),
        HistoryEvent::Moved {
            from,
            to,
            cause,
            milliseconds,
        } => {
            let from = from.as_deref().unwrap_or(DASH);
            let detail = format!(
                "{from} → {to}, {}{}",
                describe_move_cause(cause),
                outage_note(*milliseconds)
            );
            ("moved", row.services.join(" "), detail)
        }
    }
}
