//! `vips`: which address is where.

use std::net::IpAddr;

use crds::ServiceKey;
use serde::Serialize;

use crate::finding;
use crate::render::{Colour, Ink, Report, Table, age, or_dash};
use crate::view::{View, Vip, Voice};

/// Options of `vips`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Filter {
    /// Only addresses of Services in this namespace.
    #[arg(skip)]
    pub namespace: Option<String>,
    /// Only addresses that this node announces
    #[arg(long)]
    pub node: Option<String>,
    /// Only addresses of this ServiceGroup
    #[arg(long, alias = "pool")]
    pub group: Option<String>,
    /// Only this address
    #[arg(long, value_name = "ADDRESS")]
    pub ip: Option<IpAddr>,
    /// Only addresses with a problem
    #[arg(long)]
    pub problems: bool,
}

/// Addresses, and Services without one.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Vips {
    pub(crate) vips: Vec<Row>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_asked: Vec<String>,
}

/// An address, or a Service without one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<IpAddr>,
    pub(crate) services: Vec<String>,
    /// How many others `ui` leaves out, and the place of the address's segment in its page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) more_services: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) segment: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) interface: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) standby: Option<String>,
    /// Since when that watches the owner, where it says so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) watched_since: Option<String>,
    /// How many nodes have it, where it is routed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) routed_by: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seconds: Option<i64>,
    pub(crate) endpoint_nodes: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sharing_key: Option<String>,
    pub(crate) well: bool,
    pub(crate) state: String,
}

/// All addresses that fit.
pub fn vips(view: &View<'_>, filter: &Filter) -> Vips {
    let standbys = view.standbys();
    let mut rows: Vec<Row> = Vec::new();
    for (ip, users) in view.by_address() {
        let Some((key, vip)) = users.first().copied() else {
            continue;
        };
        let is_meant = |key: &ServiceKey| {
            filter
                .namespace
                .as_ref()
                .is_none_or(|namespace| *namespace == key.namespace)
        };
        if !users.iter().any(|(key, _)| is_meant(key))
            || filter
                .group
                .as_ref()
                .is_some_and(|group| vip.group.as_ref() != Some(group))
        {
            continue;
        }
        let sharing_key = match view.holdings.get(key).map(|holding| &holding.reading) {
            Some(decisions::allocation::request::Reading::Wants(request)) => {
                request.claim.sharing_key().map(ToOwned::to_owned)
            }
            _ => None,
        };
        let mut row = Row {
            address: Some(ip),
            services: users.iter().map(|(key, _)| key.to_string()).collect(),
            group: vip.group.clone(),
            endpoint_nodes: endpoint_nodes(view, &users),
            sharing_key: sharing_key.filter(|_| users.len() > 1),
            well: true,
            state: "ok".to_owned(),
            ..Row::default()
        };
        match &vip.voice {
            Voice::Local {
                node,
                interface,
                since,
                silent,
            } => {
                row.owner = Some(node.clone());
                row.interface = Some(interface.clone());
                row.standby = standbys.get(&ip).filter(|standby| *standby != node).cloned();
                row.watched_since = row
                    .standby
                    .as_ref()
                    .and_then(|standby| watched_since(view, standby, node, ip));
                row.since = since.map(|since| since.to_string());
                row.seconds = since.map(|since| view.since(since));
                if let Some(seconds) = silent {
                    row.well = false;
                    row.state = format!("its node has not reported for {}", age(*seconds));
                }
            }
            Voice::Routed { remark } => {
                row.routed_by = Some(view.routing());
                row.state = match remark {
                    Some(remark) => remark.clone(),
                    None => "ok, routed".to_owned(),
                };
                row.well = remark.is_none();
            }
            Voice::Nobody { why, .. } => {
                row.well = false;
                row.state = format!("not announced: {why}");
            }
            Voice::Unsaid => "not announced yet".clone_into(&mut row.state),
        }
        if row.well
            && let Some(holding) = users
                .iter()
                .find_map(|(key, _)| view.holdings.get(*key).filter(|holding| holding.waiting.is_some()))
        {
            let waiting = holding.waiting.as_ref();
            row.state = waiting.map(|waiting| waiting.sentence.clone()).unwrap_or_default();
            row.well = waiting.is_some_and(|waiting| waiting.is_partial);
        } else if row.well && row.endpoint_nodes == 0 && view.cluster.asked("endpointslices") {
            row.state.push_str(", no endpoint");
        }
        rows.push(row);
    }
    rows.extend(without_address(view, filter));
    rows.retain(|row| {
        let is_there = |node: &String| row.owner.as_ref().is_some_and(|owner| owner.starts_with(node.as_str()));
        filter.ip.is_none_or(|ip| row.address == Some(ip))
            && filter.node.as_ref().is_none_or(is_there)
            && (!filter.problems || !row.well)
    });
    Vips {
        vips: rows,
        not_asked: super::check::not_asked(view.cluster),
    }
}

/// On how many nodes the Service of an address has endpoints that has them on most.
fn endpoint_nodes(view: &View<'_>, users: &[(&ServiceKey, &Vip)]) -> usize {
    let services = users.iter().filter_map(|(key, _)| view.announced(key));
    services
        .map(|service| service.endpoint_nodes.len())
        .max()
        .unwrap_or_default()
}

/// Since when a standby watches the owner of an address, where it says so.
fn watched_since(view: &View<'_>, standby: &str, owner: &str, ip: IpAddr) -> Option<String> {
    let since = view.watch(standby, owner, ip)?.since.as_ref()?;
    Some(since.0.to_string())
}

fn without_address<'v>(view: &'v View<'_>, filter: &'v Filter) -> impl Iterator<Item = Row> + 'v {
    view.without_address().filter_map(move |(key, holding)| {
        if filter
            .namespace
            .as_ref()
            .is_some_and(|namespace| *namespace != key.namespace)
        {
            return None;
        }
        let waiting = holding.waiting.as_ref();
        let group = waiting.and_then(|waiting| waiting.group.clone());
        if filter
            .group
            .as_ref()
            .is_some_and(|wanted| group.as_ref() != Some(wanted))
        {
            return None;
        }
        let found = finding::of_service(view, key, holding);
        let state = match waiting {
            Some(waiting) => waiting.sentence.clone(),
            None => found.first().map_or_else(
                || "waiting for the allocator".to_owned(),
                |finding| finding.message.clone(),
            ),
        };
        Some(Row {
            services: vec![key.to_string()],
            group,
            since: waiting.and_then(|waiting| waiting.since).map(|since| since.to_string()),
            seconds: waiting.and_then(|waiting| waiting.since).map(|since| view.since(since)),
            state,
            ..Row::default()
        })
    })
}

impl Report for Vips {
    const KIND: &'static str = "Vips";

    fn text(&self, ink: Ink) -> String {
        let mut heading = vec!["ADDRESS", "SERVICE", "GROUP", "OWNER", "STANDBY", "SINCE"];
        if ink.is_wide {
            heading.extend(["WATCHED SINCE", "INTERFACE", "ENDPOINTS"]);
        }
        heading.push("STATE");
        let mut table = Table::new(&heading);
        for row in &self.vips {
            let owner = match row.routed_by {
                Some(1) => "1 node".to_owned(),
                Some(nodes) => format!("{nodes} nodes"),
                None => or_dash(row.owner.as_deref()),
            };
            let service = match row.services.as_slice() {
                [] => String::new(),
                [one] => one.clone(),
                [first, others @ ..] => format!("{first} +{}", others.len()),
            };
            let mut cells = vec![
                row.address.map_or_else(|| "<pending>".to_owned(), |ip| ip.to_string()),
                service,
                or_dash(row.group.as_deref()),
                owner,
                or_dash(row.standby.as_deref()),
                row.seconds.map_or_else(|| "–".to_owned(), age),
            ];
            if ink.is_wide {
                cells.push(or_dash(row.watched_since.as_deref()));
                cells.push(or_dash(row.interface.as_deref()));
                cells.push(format!("on {}", crate::render::count(row.endpoint_nodes, "node")));
            }
            let shared = row.sharing_key.as_ref().map(|key| format!(", shared (key {key})"));
            cells.push(format!("{}{}", row.state, shared.unwrap_or_default()));
            table.painted(cells, (!row.well).then_some(Colour::Red));
        }
        if table.is_empty() {
            return "no matching address\n".to_owned();
        }
        table.text(ink)
    }

    fn names(&self) -> Vec<String> {
        let rows = self.vips.iter();
        rows.map(|row| row.address.map_or_else(|| row.services.join(" "), |ip| ip.to_string()))
            .collect()
    }
}
