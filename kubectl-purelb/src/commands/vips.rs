//! `vips`: lists the addresses with their Services and nodes.

use std::net::IpAddr;

use crds::ServiceKey;
use serde::Serialize;

use crate::finding;
use crate::render::{Report, TextColor, TextStyle, TextTable, format_age, or_dash};
use crate::view::{Announcement, AssignedVip, ClusterView};

/// Options of `vips`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct VipFilter {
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
pub struct VipsReport {
    pub(crate) vips: Vec<VipRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_asked: Vec<String>,
}

/// An address, or a Service without one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VipRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<IpAddr>,
    pub(crate) services: Vec<String>,
    /// For `ui`: the number of omitted Services, and the index of the address's segment.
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
    /// Since when the standby probes the owner, if it reports that.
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

/// The addresses that match the filter.
pub fn list_vips(view: &ClusterView<'_>, filter: &VipFilter) -> VipsReport {
    let standbys = view.standby_nodes();
    let mut rows: Vec<VipRow> = Vec::new();
    for (ip, holders) in view.services_by_address() {
        let Some((key, vip)) = holders.first().copied() else {
            continue;
        };

        let is_selected = |key: &ServiceKey| {
            filter
                .namespace
                .as_ref()
                .is_none_or(|namespace| *namespace == key.namespace)
        };
        if !holders.iter().any(|(key, _)| is_selected(key))
            || filter
                .group
                .as_ref()
                .is_some_and(|group| vip.group.as_ref() != Some(group))
        {
            continue;
        }

        let sharing_key = match view.services.get(key).map(|managed| &managed.request_result) {
            Some(decisions::allocation::request::ParsedService::Request(request)) => {
                request.claim.sharing_key().map(ToOwned::to_owned)
            }
            _ => None,
        };
        let mut row = VipRow {
            address: Some(ip),
            services: holders.iter().map(|(key, _)| key.to_string()).collect(),
            group: vip.group.clone(),
            endpoint_nodes: max_endpoint_nodes(view, &holders),
            sharing_key: sharing_key.filter(|_| holders.len() > 1),
            well: true,
            state: "ok".to_owned(),
            ..VipRow::default()
        };

        match &vip.announcement {
            Announcement::Local {
                node,
                interface,
                since,
                stale_seconds: stale,
            } => {
                row.owner = Some(node.clone());
                row.interface = Some(interface.clone());
                row.standby = standbys.get(&ip).filter(|standby| *standby != node).cloned();
                row.watched_since = row
                    .standby
                    .as_ref()
                    .and_then(|standby| probed_since(view, standby, node, ip));
                row.since = since.map(|since| since.to_string());
                row.seconds = since.map(|since| view.seconds_since(since));
                if let Some(seconds) = stale {
                    row.well = false;
                    row.state = format!("its node has not reported for {}", format_age(*seconds));
                }
            }
            Announcement::Routed { remark } => {
                row.routed_by = Some(view.routing_node_count());
                row.state = match remark {
                    Some(remark) => remark.clone(),
                    None => "ok, routed".to_owned(),
                };
                row.well = remark.is_none();
            }
            Announcement::Nobody { message, .. } => {
                row.well = false;
                row.state = format!("not announced: {message}");
            }
            Announcement::Unreported => "not announced yet".clone_into(&mut row.state),
        }

        if row.well
            && let Some(managed) = holders
                .iter()
                .find_map(|(key, _)| view.services.get(*key).filter(|managed| managed.pending.is_some()))
        {
            let pending = managed.pending.as_ref();
            row.state = pending.map(|pending| pending.message.clone()).unwrap_or_default();
            row.well = pending.is_some_and(|pending| pending.is_partial);
        } else if row.well && row.endpoint_nodes == 0 && view.cluster.was_read("endpointslices") {
            row.state.push_str(", no endpoint");
        }
        rows.push(row);
    }

    rows.extend(pending_rows(view, filter));
    rows.retain(|row| {
        let is_owner = |node: &String| row.owner.as_ref().is_some_and(|owner| owner.starts_with(node.as_str()));
        filter.ip.is_none_or(|ip| row.address == Some(ip))
            && filter.node.as_ref().is_none_or(is_owner)
            && (!filter.problems || !row.well)
    });

    VipsReport {
        vips: rows,
        not_asked: super::check::failed_read_messages(view.cluster),
    }
}

/// The largest number of nodes with endpoints among the Services of an address.
fn max_endpoint_nodes(view: &ClusterView<'_>, holders: &[(&ServiceKey, &AssignedVip)]) -> usize {
    let services = holders.iter().filter_map(|(key, _)| view.announced_service(key));
    services
        .map(|service| service.endpoint_nodes.len())
        .max()
        .unwrap_or_default()
}

/// Since when a standby probes the owner of an address, if it reports that.
fn probed_since(view: &ClusterView<'_>, standby: &str, owner: &str, ip: IpAddr) -> Option<String> {
    let since = view.probe_of_owner(standby, owner, ip)?.since.as_ref()?;
    Some(since.0.to_string())
}

fn pending_rows<'v>(view: &'v ClusterView<'_>, filter: &'v VipFilter) -> impl Iterator<Item = VipRow> + 'v {
    view.services_without_address().filter_map(move |(key, managed)| {
        if filter
            .namespace
            .as_ref()
            .is_some_and(|namespace| *namespace != key.namespace)
        {
            return None;
        }

        let pending = managed.pending.as_ref();
        let group = pending.and_then(|pending| pending.group.clone());
        if filter
            .group
            .as_ref()
            .is_some_and(|selected| group.as_ref() != Some(selected))
        {
            return None;
        }

        let findings = finding::service_findings(view, key, managed);
        let state = match pending {
            Some(pending) => pending.message.clone(),
            None => findings.first().map_or_else(
                || "waiting for the allocator".to_owned(),
                |finding| finding.message.clone(),
            ),
        };
        Some(VipRow {
            services: vec![key.to_string()],
            group,
            since: pending.and_then(|pending| pending.since).map(|since| since.to_string()),
            seconds: pending
                .and_then(|pending| pending.since)
                .map(|since| view.seconds_since(since)),
            state,
            ..VipRow::default()
        })
    })
}

impl Report for VipsReport {
    const KIND: &'static str = "Vips";

    fn to_text(&self, style: TextStyle) -> String {
        let mut heading = vec!["ADDRESS", "SERVICE", "GROUP", "OWNER", "STANDBY", "SINCE"];
        if style.is_wide {
            heading.extend(["WATCHED SINCE", "INTERFACE", "ENDPOINTS"]);
        }
        heading.push("STATE");
        let mut table = TextTable::new(&heading);

        for row in &self.vips {
            let owner = match row.routed_by {
                Some(1) => "1 node".to_owned(),
                Some(nodes) => format!("{nodes} nodes"),
                None => or_dash(row.owner.as_deref()),
            };
            let service = match row.services.as_slice() {
                [] => String::new(),
                [only] => only.clone(),
                [first, others @ ..] => format!("{first} +{}", others.len()),
            };

            let mut cells = vec![
                row.address.map_or_else(|| "<pending>".to_owned(), |ip| ip.to_string()),
                service,
                or_dash(row.group.as_deref()),
                owner,
                or_dash(row.standby.as_deref()),
                row.seconds.map_or_else(|| "–".to_owned(), format_age),
            ];
            if style.is_wide {
                cells.push(or_dash(row.watched_since.as_deref()));
                cells.push(or_dash(row.interface.as_deref()));
                cells.push(format!("on {}", crate::render::pluralize(row.endpoint_nodes, "node")));
            }

            let shared = row.sharing_key.as_ref().map(|key| format!(", shared (key {key})"));
            cells.push(format!("{}{}", row.state, shared.unwrap_or_default()));
            table.add_colored_row(cells, (!row.well).then_some(TextColor::Red));
        }

        if table.is_empty() {
            return "no matching address\n".to_owned();
        }
        table.to_text(style)
    }

    fn object_names(&self) -> Vec<String> {
        let rows = self.vips.iter();
        rows.map(|row| row.address.map_or_else(|| row.services.join(" "), |ip| ip.to_string()))
            .collect()
    }
}
