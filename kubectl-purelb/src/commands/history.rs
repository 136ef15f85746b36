//! `history`: which Service had which address and when, from the allocator's history and the moves that it has not
//! written yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::ServiceKey;
use decisions::allocation::history::{HistoryEntry, HistoryEvent};
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

use crate::render::{Report, TextStyle, TextTable, add_line};
use crate::view::ClusterView;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HistoryReport {
    /// Times in which a Service had an address, the earliest first.
    pub(crate) holders: Vec<HoldingPeriod>,
    /// Entries, the earliest first.
    pub(crate) entries: Vec<HistoryRow>,
    /// The history is incomplete before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) remembers_since: Option<Timestamp>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_asked: Vec<String>,
}

/// A time in which a Service had an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HoldingPeriod {
    pub(crate) address: IpAddr,
    pub(crate) service: String,
    /// None: since before the history begins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) from: Option<Timestamp>,
    /// None: until now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) until: Option<Timestamp>,
    /// `from` is when an allocator noticed the assignment, which can be earlier.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) noticed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HistoryRow {
    #[serde(flatten)]
    pub(crate) entry: HistoryEntry,
    /// The Services that had it when it moved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) services: Vec<String>,
}

/// The history: all of it, or that of one address or Service.
pub fn list_history(
    view: &ClusterView<'_>,
    target: Option<&str>,
    namespace: &str,
    max_age_seconds: Option<i64>,
) -> HistoryReport {
    let entries = merged_entries(view);
    let holders = holding_periods(view, &entries);
    let holders_at = |ip: IpAddr, time: Timestamp| {
        let active = holders.iter().filter(move |period| {
            let has_begun = period.from.is_none_or(|from| from <= time);
            period.address == ip && has_begun && period.until.is_none_or(|until| time < until)
        });
        active.map(|period| period.service.clone()).collect::<Vec<_>>()
    };

    let rows = entries.iter().map(|entry| HistoryRow {
        services: match &entry.what {
            HistoryEvent::Moved { .. } => holders_at(entry.ip, entry.time),
            HistoryEvent::Given { .. } | HistoryEvent::Taken { .. } => Vec::new(),
        },
        entry: entry.clone(),
    });

    let ip: Option<IpAddr> = target.and_then(|target| target.parse().ok());
    let key = target
        .filter(|_| ip.is_none())
        .map(|target| match target.split_once('/') {
            Some(_) => target.to_owned(),
            None => format!("{namespace}/{target}"),
        });
    let is_selected = |address: IpAddr, services: &[&str]| {
        ip.is_none_or(|ip| ip == address) && key.as_deref().is_none_or(|key| services.contains(&key))
    };
    let is_recent =
        |time: Timestamp| max_age_seconds.is_none_or(|max_age_seconds| view.seconds_since(time) <= max_age_seconds);

    let rows: Vec<HistoryRow> = rows
        .filter(|row| {
            let services: Vec<&str> = match &row.entry.what {
                HistoryEvent::Given { service, .. } | HistoryEvent::Taken { service, .. } => vec![service],
                HistoryEvent::Moved { .. } => row.services.iter().map(String::as_str).collect(),
            };
            is_selected(row.entry.ip, &services) && is_recent(row.entry.time)
        })
        .collect();
    let holders = holders
        .iter()
        .filter(|period| is_selected(period.address, &[period.service.as_str()]) && period.until.is_none_or(is_recent));

    HistoryReport {
        holders: holders.cloned().collect(),
        entries: rows,
        remembers_since: entries.iter().map(|entry| entry.time).min(),
        not_asked: super::check::failed_read_messages(view.cluster),
    }
}

/// Stored entries, and moves that the allocator has not written yet, in order of time.
fn merged_entries(view: &ClusterView<'_>) -> Vec<HistoryEntry> {
    let mut entries = view.cluster.history.clone();
    let move_id = |entry: &HistoryEntry| match &entry.what {
        HistoryEvent::Moved { to, .. } => Some((entry.time, entry.ip, to.clone())),
        _ => None,
    };
    let stored_moves: BTreeSet<(Timestamp, IpAddr, String)> = entries.iter().filter_map(move_id).collect();

    for (node, agent) in &view.agents {
        let moves = agent
            .status
            .iter()
            .flat_map(|status| &status.moves)
            .filter_map(|moved| {
                let (time, ip) = (moved.time.as_ref()?.0, moved.ip.parse().ok()?);
                let what = HistoryEvent::Moved {
                    from: moved.from.clone(),
                    to: node.clone(),
                    cause: moved.cause.clone(),
                    milliseconds: moved.milliseconds,
                };
                Some(HistoryEntry { time, ip, what })
            });
        entries.extend(moves.filter(|entry| move_id(entry).is_none_or(|id| !stored_moves.contains(&id))));
    }

    // At equal times, a release comes first, then the assignment, then the move.
    entries.sort_by_key(|entry| {
        let order = match entry.what {
            HistoryEvent::Taken { .. } => 0,
            HistoryEvent::Given { .. } => 1,
            HistoryEvent::Moved { .. } => 2,
        };
        (entry.time, order)
    });
    entries
}

fn holding_periods(view: &ClusterView<'_>, entries: &[HistoryEntry]) -> Vec<HoldingPeriod> {
    let mut open: BTreeMap<(IpAddr, &str), HoldingPeriod> = BTreeMap::new();
    let mut holders = Vec::new();
    for entry in entries {
        let new_period = |service: &str, from, until, noticed| HoldingPeriod {
            address: entry.ip,
            service: service.to_owned(),
            from,
            until,
            noticed,
        };
        match &entry.what {
            HistoryEvent::Given { service, noticed, .. } => {
                let period = new_period(service, Some(entry.time), None, *noticed);
                open.entry((entry.ip, service)).or_insert(period);
            }
            HistoryEvent::Taken { service, .. } => {
                let period = open.remove(&(entry.ip, service.as_str()));
                let period = period.unwrap_or_else(|| new_period(service, None, None, false));
                holders.push(HoldingPeriod {
                    until: Some(entry.time),
                    ..period
                });
            }
            HistoryEvent::Moved { .. } => {}
        }
    }

    // Add assignments that are older than the history, or not written yet.
    for (key, managed) in &view.services {
        let name = key.to_string();
        for vip in &managed.vips {
            if !open.contains_key(&(vip.ip, name.as_str())) {
                holders.push(HoldingPeriod {
                    address: vip.ip,
                    service: name.clone(),
                    from: None,
                    until: None,
                    noticed: false,
                });
            }
        }
    }

    let still_holds = |ip: IpAddr, name: &str| {
        let (namespace, name) = name.split_once('/').unwrap_or_default();
        let managed = view.services.get(&ServiceKey::new(namespace, name));
        managed.is_some_and(|managed| managed.vips.iter().any(|vip| vip.ip == ip))
    };
    // If an address was released and the entry is not written yet, its period ends now.
    holders.extend(open.into_iter().map(|((ip, name), period)| HoldingPeriod {
        until: (!still_holds(ip, name)).then_some(view.cluster.now),
        ..period
    }));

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
            let mut table = TextTable::new(&["ADDRESS", "SERVICE", "FROM", "UNTIL"]);
            for period in &self.holders {
                let from = period.from.map_or_else(|| "before".to_owned(), format_time);
                let from = if period.noticed {
                    format!("{from} or earlier")
                } else {
                    from
                };
                let until = period.until.map_or_else(|| "now".to_owned(), format_time);
                table.add_row([period.address.to_string(), period.service.clone(), from, until]);
            }
            text.push_str(&table.to_text(TextStyle::default()));
        }

        if !self.entries.is_empty() {
            text.push('\n');
            let mut table = TextTable::new(&["TIME", "ADDRESS", "WHAT", "SERVICE", "HOW"]);
            for row in &self.entries {
                let (action, service, detail) = describe_row(row);
                table.add_row([
                    format_time(row.entry.time),
                    row.entry.ip.to_string(),
                    action.to_owned(),
                    service,
                    detail,
                ]);
            }
            text.push_str(&table.to_text(TextStyle::default()));
        }

        if let Some(since) = self.remembers_since {
            text.push('\n');
            add_line!(text, "history since {}, UTC", format_time(since));
        }
        for failure in &self.not_asked {
            add_line!(text, "? not asked: {failure}");
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        let services: BTreeSet<&String> = self.holders.iter().map(|period| &period.service).collect();
        services.into_iter().cloned().collect()
    }
}

fn describe_row(row: &HistoryRow) -> (&'static str, String, String) {
    let noticed_note = |noticed: bool| {
        if noticed {
            "noticed when the allocator started"
        } else {
            ""
        }
    };

    match &row.entry.what {
        HistoryEvent::Given {
            service,
            group,
            noticed,
        } => {
            let from = group.as_ref().map(|group| format!("from {group}"));
            let parts: Vec<String> = from
                .into_iter()
                .chain([noticed_note(*noticed).to_owned()])
                .filter(|part| !part.is_empty())
                .collect();
            ("given", service.clone(), parts.join(", "))
        }
        HistoryEvent::Taken { service, noticed } => ("taken", service.clone(), noticed_note(*noticed).to_owned()),
        HistoryEvent::Moved {
            from,
            to,
            cause,
            milliseconds,
        } => {
            let outage = milliseconds.map(|milliseconds| format!(", {milliseconds} ms away"));
            let detail = format!(
                "{} → {to}, {cause}{}",
                from.as_deref().unwrap_or("–"),
                outage.unwrap_or_default()
            );
            ("moved", row.services.join(" "), detail)
        }
    }
}
