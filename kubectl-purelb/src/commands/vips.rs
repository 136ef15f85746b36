//! `vips`: lists the addresses with their Services and nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem::take;
use std::net::IpAddr;

use crds::{Family, ServiceKey};
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;
use serde_with::skip_serializing_none;

use crate::cluster::subject::Subject;
use crate::finding::{self, CodeProperty, Finding, Severity};
use crate::output::render::{
    Report, TextStyle, TextTable, add_line, failed_read_lines, format_age, or_dash, pluralize, short_node_names,
    text_if,
};
use crate::view::verdict::{Health, PortVerdict};
use crate::view::{AnnouncementState, AssignedVip, ClusterView, ServiceView, Symptom};

/// A state that is longer than this is printed below the table.
const MAX_STATE_WIDTH: usize = 32;

/// Options of `vips`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct VipFilter {
    /// Only VIPs of Services in this namespace.
    #[arg(skip)]
    pub namespace: Option<String>,
    /// Only VIPs that this node announces
    #[arg(long)]
    pub node: Option<String>,
    /// Only VIPs from this ServiceGroup
    #[arg(long, alias = "pool")]
    pub group: Option<String>,
    /// Only this address
    #[arg(long, value_name = "ADDRESS")]
    pub ip: Option<IpAddr>,
    /// Only VIPs with a problem
    #[arg(long)]
    pub problems: bool,
}

impl VipFilter {
    fn selects_service(&self, key: &ServiceKey) -> bool {
        self.namespace.iter().all(|namespace| *namespace == key.namespace)
    }

    fn selects_row(&self, row: &VipRow) -> bool {
        let is_owner = |node: &String| row.owner.as_ref().is_some_and(|owner| owner.starts_with(node.as_str()));
        (self.ip.is_none() || self.ip == row.address)
            && (self.group.is_none() || self.group == row.group)
            && self.node.as_ref().is_none_or(is_owner)
            && (!self.problems || !row.is_healthy || row.health >= Health::Degraded)
    }
}

/// The list of VIPs, and of Services that have no address.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VipsReport {
    pub(crate) vips: Vec<VipRow>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_reads: Vec<String>,
    #[serde(skip)]
    short_node_names: BTreeMap<String, String>,
}

/// A row for one VIP, or for a Service that has no address.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VipRow {
    pub(crate) address: Option<IpAddr>,
    pub(crate) services: Vec<String>,
    /// The number of Services that are omitted from `services`. Only the dashboards set this field and `segment`, which
    /// is the index of the address's network segment.
    pub(crate) more_services: Option<usize>,
    pub(crate) segment: Option<usize>,
    pub(crate) group: Option<String>,
    pub(crate) owner: Option<String>,
    pub(crate) interface: Option<String>,
    pub(crate) standby: Option<String>,
    /// When the standby started probing the owner, if it reports that.
    #[serde(rename = "watchedSince")]
    pub(crate) probed_since: Option<Timestamp>,
    /// The number of nodes that hold a routed address.
    pub(crate) routed_by: Option<usize>,
    pub(crate) since: Option<Timestamp>,
    pub(crate) seconds: Option<i64>,
    pub(crate) endpoint_nodes: usize,
    pub(crate) sharing_key: Option<String>,
    #[serde(rename = "well")]
    pub(crate) is_healthy: bool,
    pub(crate) health: Health,
    /// For a shared address, the worst symptom of its Services.
    pub(crate) symptom: Option<Symptom>,
    /// The percentage of TCP connection attempts that failed on the worst port.
    pub(crate) failed_percent: Option<u64>,
    pub(crate) state: String,
    /// The health of each of `services`, if they share an address that has a problem.
    #[serde(skip)]
    shared_health: Vec<Health>,
}

/// The addresses that match the filter.
pub fn list_vips(view: &ClusterView<'_>, filter: &VipFilter) -> VipsReport {
    let standbys = view.standby_nodes();
    let network_findings = finding::check_network(view);
    let mut vips = Vec::new();
    for (ip, holders) in view.services_by_address() {
        if holders.iter().any(|(key, _)| filter.selects_service(key)) {
            vips.extend(shared_address_row(view, &holders, standbys.get(&ip), &network_findings));
        }
    }

    for finding in finding::check_routed_pools(view)
        .iter()
        .filter(|it| it.code == finding::PLB315)
    {
        let Subject::Group { name, .. } = &finding.subject else {
            continue;
        };
        for row in vips
            .iter_mut()
            .filter(|row| row.state == "ok" && row.group.as_ref() == Some(name))
        {
            (row.is_healthy, row.health, row.state) =
                (false, Health::Degraded, format!("not routed ({})", finding.code));
        }
    }

    let pending = view.services_without_address();
    let pending = pending.filter(|(key, _)| filter.selects_service(key));
    vips.extend(pending.map(|(key, managed)| pending_row(view, key, managed)));
    vips.retain(|row| filter.selects_row(row));
    VipsReport {
        vips,
        failed_reads: view.cluster.failed_read_messages(),
        short_node_names: short_node_names(view.agents.keys()),
    }
}

/// Builds an address's row. If one of several Services has a problem, that Service is listed first.
fn shared_address_row(
    view: &ClusterView<'_>,
    holders: &[(&ServiceKey, &AssignedVip)],
    standby: Option<&String>,
    network_findings: &[Finding],
) -> Option<VipRow> {
    let mut row = address_row(view, holders, standby, network_findings)?;
    if holders.len() > 1 && row.health >= Health::Degraded {
        let alone = holders.chunks(1);
        let alone = alone.filter_map(|holder| address_row(view, holder, standby, network_findings));
        let mut services: Vec<_> = take(&mut row.services)
            .into_iter()
            .zip(alone.map(|it| it.health))
            .collect();
        services.sort_by_key(|(_, health)| Reverse(Health::Unknown.max(*health)));
        (row.services, row.shared_health) = services.into_iter().unzip();
    }
    Some(row)
}

fn address_row(
    view: &ClusterView<'_>,
    holders: &[(&ServiceKey, &AssignedVip)],
    standby: Option<&String>,
    network_findings: &[Finding],
) -> Option<VipRow> {
    let (key, vip) = *holders.first()?;
    let request = view.services.get(key).and_then(ServiceView::request);
    let sharing_key = request.and_then(|request| request.claim.sharing_key());
    let announced = holders.iter().filter_map(|(key, _)| view.announced_service(key));
    let endpoint_nodes = announced.map(|service| service.endpoint_nodes.len());
    let mut row = VipRow {
        address: Some(vip.ip),
        services: holders.iter().map(|(key, _)| key.to_string()).collect(),
        group: vip.group.clone(),
        endpoint_nodes: endpoint_nodes.max().unwrap_or_default(),
        sharing_key: sharing_key.filter(|_| holders.len() > 1).map(ToOwned::to_owned),
        ..VipRow::default()
    };
    row.set_announcement(view, vip, standby);

    let keys: Vec<&ServiceKey> = holders.iter().map(|(key, _)| *key).collect();
    let pending = keys.iter().find_map(|key| view.services.get(*key)?.pending.as_ref());
    if keys.iter().any(|key| view.unreachable_reason(key, vip.ip).is_some()) {
        (row.is_healthy, row.state) = (false, "announced, but reaches no Pod".to_owned());
    } else if let Some(pending) = pending.filter(|_| row.is_healthy) {
        (row.is_healthy, row.state) = (pending.is_partial, pending.message.clone());
    }
    row.set_verdict(view, &keys, vip.ip);
    if let Some(finding) = network_findings.iter().find(|it| it.scope.includes_vip(view, key, vip)) {
        row.set_network_fault(finding);
    }
    Some(row)
}

fn pending_row(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> VipRow {
    let pending = managed.pending.as_ref();
    let since = pending.and_then(|pending| pending.since);
    let state = pending.map(|pending| pending.message.clone());
    let state = state.or_else(|| Some(finding::check_service(view, key, managed).first()?.message.clone()));
    VipRow {
        services: vec![key.to_string()],
        group: pending.and_then(|pending| pending.group.clone()),
        since,
        seconds: since.map(|since| view.seconds_since(since)),
        health: Health::Failing,
        symptom: Some(Symptom::NoAddress),
        state: state.unwrap_or_else(|| "waiting for the allocator".to_owned()),
        ..VipRow::default()
    }
}

impl VipRow {
    /// Returns each Service with its own health, which can be better than that of an address that it shares.
    pub(crate) fn service_health(&self) -> impl Iterator<Item = (&String, Health)> {
        let health = self.shared_health.iter().copied().chain(std::iter::repeat(self.health));
        self.services.iter().zip(health)
    }

    /// Sets the row's health and state from its traffic and findings. If some connections failed, but too few to be
    /// conclusive, if no Pod declares a TCP `targetPort`, or if the endpoints are unknown, the row stays healthy and
    /// its state is "announced" instead of "ok".
    fn set_verdict(&mut self, view: &ClusterView<'_>, keys: &[&ServiceKey], ip: IpAddr) {
        let ports: Vec<_> = keys
            .iter()
            .map(|key| view.family_verdict(key, Family::of(ip)))
            .collect();
        self.symptom = keys.iter().zip(&ports).map(|(key, port)| view.symptom(key, port)).min();
        let is_suspect = ports.iter().any(PortVerdict::is_suspect)
            || keys
                .iter()
                .any(|key| view.undeclared_target_port(key).is_some_and(|it| it.is_tcp))
            || !view.cluster.was_read("endpointslices");
        let port = ports.into_iter().max_by_key(PortVerdict::rank).unwrap_or_default();
        self.failed_percent = port.shown_percent();
        let services = keys.iter().filter_map(|key| view.services.get_key_value(*key));
        let findings = services.flat_map(|(key, managed)| finding::check_service(view, key, managed));
        let causes = findings.filter(|it| it.code.has(CodeProperty::SetsVipState) || it.is_error_about(ip));
        let cause = causes.min_by_key(|it| it.severity);

        if !self.is_healthy {
            let has_route = self.routed_by.is_some() && port.health < Health::Failing;
            self.health = if has_route { Health::Degraded } else { Health::Failing };
        } else if let Some(code) = cause.map(|it| it.code.entry()) {
            (self.is_healthy, self.state) = (code.severity != Severity::Error, code.title.to_owned());
            self.health = if self.is_healthy {
                port.health.max(Health::Degraded)
            } else {
                Health::Failing
            };
        } else if let Some((key, (fault, _))) = keys.iter().find_map(|key| Some(key).zip(view.endpoint_fault(key))) {
            self.state = text_if(keys.len() > 1, format!("{key} has ")) + fault;
            self.health = view.health_without_pods(key);
        } else if port.is_conclusive {
            self.state = port.label_with_counts();
            self.health = port.health;
        } else if is_suspect {
            "announced".clone_into(&mut self.state);
        } else {
            self.health = port.health;
        }
        self.is_healthy &= !port.is_conclusive;
    }

    fn set_network_fault(&mut self, finding: &Finding) {
        if finding.is_split_brain() {
            (self.is_healthy, self.state) = (false, format!("split brain ({})", finding.code));
        } else if self.health < Health::Degraded {
            finding.code.title().clone_into(&mut self.state);
        }
        self.health = self.health.max(Health::Degraded);
    }

    /// Returns a short form of the state if it is too long for its column.
    fn shorten_state(&self, state: &str) -> Option<String> {
        if state.chars().count() <= MAX_STATE_WIDTH {
            return None;
        }
        let start = state
            .split([':', ','])
            .next()
            .filter(|start| start.len() <= MAX_STATE_WIDTH);
        Some(match start {
            _ if self.address.is_none() => "pending".to_owned(),
            Some(start) => start.to_owned(),
            None if self.health == Health::Failing => "failing".to_owned(),
            None => "degraded".to_owned(),
        })
    }

    fn set_announcement(&mut self, view: &ClusterView<'_>, vip: &AssignedVip, standby: Option<&String>) {
        (self.is_healthy, self.state) = match &vip.announcement {
            AnnouncementState::Local {
                node,
                interface,
                since,
                stale_seconds,
            } => {
                let standby = standby.filter(|standby| *standby != node);
                let probe = standby.and_then(|standby| view.probe_of_owner(standby, node, vip.ip));
                self.owner = Some(node.clone());
                self.interface = Some(interface.clone());
                self.standby = standby.cloned();
                self.probed_since = probe.and_then(|probe| Some(probe.since.as_ref()?.0));
                self.since = *since;
                self.seconds = since.map(|since| view.seconds_since(since));

                match stale_seconds {
                    Some(age) => (false, format!("its node has not reported for {}", format_age(*age))),
                    None => (true, "ok".to_owned()),
                }
            }
            AnnouncementState::Routed { remark } => {
                self.routed_by = Some(view.next_hops(vip.ip).count());
                let state = if view.has_bgp_session() {
                    "ok, routed"
                } else {
                    "routed, not checked"
                };
                (remark.is_none(), remark.as_deref().unwrap_or(state).to_owned())
            }
            AnnouncementState::Nobody { message, .. } => (false, format!("not announced: {message}")),
            AnnouncementState::Unreported => (true, "not announced yet".to_owned()),
            AnnouncementState::External => (true, "left to another program".to_owned()),
        };
    }

    /// Returns the row's address, or the Service's name if it has no address.
    pub(crate) fn name(&self) -> String {
        match self.address {
            Some(ip) => ip.to_string(),
            None => self.services.join(" "),
        }
    }

    /// Returns the cells of the ADDRESS, SERVICE, GROUP, OWNER and STANDBY columns.
    pub(crate) fn main_cells(&self) -> [String; 5] {
        let more = self.services.len().saturating_sub(1) + self.more_services.unwrap_or_default();
        let service = self.services.first().cloned().unwrap_or_default();
        let routing_nodes = self.routed_by.map(|nodes| pluralize(nodes, "node"));
        [
            self.address.map_or_else(|| "<pending>".to_owned(), |ip| ip.to_string()),
            service + &text_if(more > 0, format!(" +{more}")),
            or_dash(self.group.as_deref()),
            or_dash(routing_nodes.or_else(|| self.owner.clone())),
            or_dash(self.standby.as_deref()),
        ]
    }
}

impl Report for VipsReport {
    const KIND: &'static str = "Vips";

    fn to_text(&self, style: TextStyle) -> String {
        if self.vips.is_empty() {
            return "No VIPs found\n".to_owned() + &failed_read_lines(&self.failed_reads, style);
        }

        let wide = text_if(style.is_wide, ", WATCHED SINCE, INTERFACE, ENDPOINTS");
        let mut table = TextTable::new(&format!("ADDRESS, SERVICE, STATE, GROUP, OWNER, STANDBY, SINCE{wide}"));
        table.colored_column = Some(2);
        let mut details = String::new();
        for row in &self.vips {
            let shared = row.sharing_key.as_ref().map(|key| format!(", shared (key {key})"));
            let state = format!("{}{}", row.state, shared.unwrap_or_default());
            let short_state = row.shorten_state(&state);
            if short_state.is_some() {
                add_line!(details, "{}: {state}", row.name());
            }

            let [address, service, group, owner, standby] = row.main_cells();
            let [owner, standby] = [owner, standby].map(|node| match self.short_node_names.get(&node) {
                Some(short) if !style.is_wide => short.clone(),
                _ => node,
            });
            let mut cells = vec![address, service, short_state.unwrap_or(state), group, owner, standby];
            cells.push(or_dash(row.seconds.map(format_age)));
            if style.is_wide {
                cells.push(or_dash(row.probed_since));
                cells.push(or_dash(row.interface.as_deref()));
                cells.push(format!("on {}", pluralize(row.endpoint_nodes, "node")));
            }
            table.add_colored_row(cells, row.health.max(Health::Unknown).color());
        }

        let gap = text_if(!details.is_empty(), "\n");
        table.to_text(style) + &gap + &details + &failed_read_lines(&self.failed_reads, style)
    }

    fn object_names(&self) -> Vec<String> {
        self.vips.iter().map(VipRow::name).collect()
    }
}
