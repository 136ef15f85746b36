//! Indexes the agents' reports by address. A report says that a node announces the address, that a host outside the
//! cluster (a *foreign host*) uses it, or why it isn't announced.
//!
//! Each agent writes its reports to its node's LBNode. The allocator copies them into the Services, as conditions and
//! as the annotations that PureLB's tools read. The most recent report about an address wins. A dead node's last report
//! stays in its LBNode, but the new owner's report overrides it. At startup, the LBNodes' renewal times decide which
//! report is the most recent.
//!
//! A compromised node can do only limited harm. It can have itself listed as an address's owner in a Service's
//! condition, and it can report a foreign host, within the limits of [`crate::allocation::addresses::foreign_hosts`]. Reports
//! about unassigned addresses are dropped.
//!
//! A node is *withdrawn* if it announces no VIPs, because its agent is stopping or because a label or taint excludes
//! it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::conflict::{self, Conflict, Mac};
use crds::lbnode::{
    AnnouncementProblem, LBNodeStatus, MAX_DEAD_NODES, MAX_GATEWAYS, MAX_HOST_ADDRESSES, MAX_MOVES, MAX_VIPS,
    UnadvertisedReason, UnannouncedAddress,
};
use crds::pool::AddressRange;
use crds::record::{self, Announced, Announcer, Granted, Owner, Owners, ServiceRecord};
use crds::service::{ingress, is_traffic_local};
use crds::servicegroup::Group;
use crds::{Announce, Family, LBNode, Pool, ServiceKey, annotations};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use smol_str::SmolStr;

use super::agent_presence::{MAX_SUBNETS, PresenceReport, is_routing};
use super::health::HealthReport;
use super::lbnodeagent_status::{AgentConfigReport, ConfigProblem};
use super::ready_endpoints::ReadyEndpoints;
use crate::Uptime;
use crate::allocation::addresses::subnet_detection::{NodeLink, NodeLinks};
use crate::allocation::history::VipMoveReport;
use crate::allocation::message_parts::{self, join_all, truncate_node_text};
use crate::allocation::service_status::condition::REASON_OVERWRITTEN;
use crate::allocation::service_status::ingress_ownership::foreign_entries;
use crate::diagnosis::groups::{is_on_link, no_daemon_message, unmatched_pool_message};
use crate::endpoint_slice::NodeNameHash;
use crate::lists::parse_valid;
use crate::netmask_votes::NetmaskVotes;

/// `IFNAMSIZ` (linux/if.h) without the terminating NUL.
const MAX_INTERFACE_NAME_LEN: usize = 15;
/// An agent's range has at least eight VIPs.
const MAX_RANGES: usize = MAX_VIPS / 8;
/// How long the allocator waits for a new owner to report an address that its previous owner has released. With 10,000
/// addresses, agents update their LBNodes only every few seconds.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's report about one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressReport {
    /// The node announces the address on this interface.
    Announced(SmolStr),
    /// The node doesn't announce the address, because the host with this MAC address already uses it.
    Conflict(Mac),
    /// The node doesn't announce the address. Contains the reason and message.
    Unannounced(AnnouncementProblem, String),
    /// The node has the address, but its routing daemon doesn't advertise it. Contains the reason and message.
    Unadvertised(UnadvertisedReason, String),
}

/// The parts of an LBNode that the allocator uses.
#[derive(Clone, Debug, Default)]
pub struct NodeReport {
    renewed: Option<Timestamp>,
    is_withdrawn: bool,
    is_routing: bool,
    subnets: Vec<IpNet>,
    links: NodeLinks,
    addresses: Vec<IpAddr>,
    gateways: Vec<IpAddr>,
    api_addresses: Vec<IpAddr>,
    reports: Vec<(IpAddr, AddressReport)>,
    duplicates: BTreeSet<IpAddr>,
    unadvertised_ranges: Vec<(AddressRange, AddressReport)>,
    uid: Option<String>,
    presence: PresenceReport,
    config_report: AgentConfigReport,
    health: HealthReport,
    moves: Vec<VipMoveReport>,
    dead_nodes: Vec<String>,
}

impl NodeReport {
    /// Parses an LBNode, skipping malformed entries.
    pub fn from_lbnode(object: &LBNode) -> Self {
        let Some(status) = &object.status else {
            return Self::default();
        };
        let subnets = status.interfaces.iter().flat_map(|interface| &interface.subnets);

        Self {
            links: parse_links(status),
            renewed: status.renewed.as_ref().map(|time| time.0),
            is_withdrawn: status.withdrawn,
            is_routing: is_routing(status),
            subnets: parse_valid(subnets).take(MAX_SUBNETS).collect(),
            addresses: parse_addresses(status),
            gateways: parse_gateways(status),
            api_addresses: status.api_addresses().map(|(ip, _)| ip).collect(),
            reports: parse_reports(status),
            duplicates: parse_valid(status.duplicates.iter().take(MAX_VIPS).map(|entry| &entry.ip)).collect(),
            unadvertised_ranges: parse_unadvertised_ranges(status),
            uid: object.metadata.uid.clone(),
            presence: PresenceReport::from_status(status),
            config_report: AgentConfigReport {
                configuration: status.configuration.as_deref().map(truncate_node_text),
                interfaces: parse_interfaces(status),
                problem: parse_config_problem(status),
                has_routing_daemon: status.routing_daemon.is_some(),
            },
            health: HealthReport::from_status(status),
            moves: parse_moves(status),
            dead_nodes: status.dead_nodes.iter().take(MAX_DEAD_NODES).cloned().collect(),
        }
    }

    /// The addresses on the node's interfaces, except those that its agent added.
    pub fn interface_addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    pub fn gateways(&self) -> &[IpAddr] {
        &self.gateways
    }

    /// The control-plane VIPs that `lbnodeagent api-address` holds on the node.
    pub fn api_addresses(&self) -> &[IpAddr] {
        &self.api_addresses
    }

    /// The interfaces on which the node can announce VIPs.
    pub const fn links(&self) -> &NodeLinks {
        &self.links
    }

    /// The peers that this node's agent considers dead.
    pub fn dead_nodes(&self) -> &[String] {
        &self.dead_nodes
    }

    /// The most recent VIP moves to this node.
    pub fn moves(&self) -> &[VipMoveReport] {
        &self.moves
    }

    pub const fn presence(&self) -> &PresenceReport {
        &self.presence
    }

    pub fn uid(&self) -> Option<&str> {
        self.uid.as_deref()
    }

    /// The node's report about the LBNodeAgent that it uses.
    pub const fn config_report(&self) -> &AgentConfigReport {
        &self.config_report
    }

    /// The node's report about its own health.
    pub const fn health(&self) -> &HealthReport {
        &self.health
    }
}

/// Parses the addresses on a node's interfaces, skipping malformed entries. VIPs that the agent added aren't included.
pub fn parse_addresses(status: &LBNodeStatus) -> Vec<IpAddr> {
    parse_valid(status.addresses.iter().take(MAX_HOST_ADDRESSES)).collect()
}

/// Parses a node's gateway addresses, skipping malformed entries.
pub fn parse_gateways(status: &LBNodeStatus) -> Vec<IpAddr> {
    parse_valid(status.gateways.iter().take(MAX_GATEWAYS)).collect()
}

/// Parses the most recent VIP moves to this node, skipping malformed entries.
fn parse_moves(status: &LBNodeStatus) -> Vec<VipMoveReport> {
    let moves = status.moves.iter().take(MAX_MOVES).filter_map(|moved| {
        Some(VipMoveReport {
            time: moved.time.as_ref()?.0,
            ip: moved.ip.parse().ok()?,
            from: moved.from.clone(),
            cause: truncate_node_text(&moved.cause),
            milliseconds: moved.milliseconds,
        })
    });
    moves.collect()
}

/// Parses the node's interfaces and their subnets. The result is empty if the node is withdrawn.
fn parse_links(status: &LBNodeStatus) -> NodeLinks {
    let deprecated: Vec<IpNet> = parse_valid(status.deprecated_prefixes.iter().take(MAX_SUBNETS)).collect();
    let interfaces = status.interfaces.iter().take(MAX_SUBNETS);

    let mut links = NodeLinks::new();
    let mut room = MAX_SUBNETS;
    for interface in interfaces.filter(|it| !status.withdrawn && it.name.len() <= MAX_INTERFACE_NAME_LEN) {
        let own = parse_valid::<IpNet>(&interface.subnets)
            .take(room)
            .map(|net| net.trunc());
        let link = NodeLink {
            subnets: own.map(|net| (net, !deprecated.contains(&net))).collect(),
            unnumbered_subnets: parse_valid(&interface.unnumbered_subnets).take(room).collect(),
        };
        room -= link.subnets.len();
        links.insert(interface.name.clone(), link);
    }
    links
}

fn parse_interfaces(status: &LBNodeStatus) -> Vec<String> {
    let valid = status
        .interfaces
        .iter()
        .map(|interface| &interface.name)
        .filter(|name| is_valid_interface_name(name));
    valid.take(MAX_SUBNETS).cloned().collect()
}

fn parse_reports(status: &LBNodeStatus) -> Vec<(IpAddr, AddressReport)> {
    let mut reports = Vec::new();
    let announcing = status.announcing.iter();
    for announcing in announcing.filter(|entry| is_valid_interface_name(&entry.interface)) {
        let interface = SmolStr::from(announcing.interface.as_str());
        let ips = announcing.addresses.iter().filter_map(|held| held.ip.parse().ok());
        reports.extend(ips.map(|ip| (ip, AddressReport::Announced(interface.clone()))));
    }
    reports.truncate(MAX_VIPS);

    for conflict in status.conflicts.iter().take(MAX_VIPS) {
        let report = conflict.mac.parse().ok().map(AddressReport::Conflict);
        reports.extend(conflict.ip.parse().ok().zip(report));
    }
    for entry in status.unannounced.iter().take(MAX_VIPS) {
        let message = truncate_node_text(&entry.message);
        let report =
            AnnouncementProblem::from_name(&entry.reason).map(|reason| AddressReport::Unannounced(reason, message));
        reports.extend(entry.ip.parse().ok().zip(report));
    }
    for entry in status.unadvertised.iter().take(MAX_VIPS) {
        reports.extend(entry.ip.parse().ok().map(|ip| (ip, parse_unadvertised(entry))));
    }

    reports
}

/// Returns the ranges in ascending order.
fn parse_unadvertised_ranges(status: &LBNodeStatus) -> Vec<(AddressRange, AddressReport)> {
    let entries = status.unadvertised.iter().filter(|entry| entry.ip.contains('-'));
    let ranges = entries.filter_map(|entry| Some((entry.ip.parse().ok()?, parse_unadvertised(entry))));
    let mut ranges: Vec<(AddressRange, _)> = ranges.take(MAX_RANGES).collect();
    ranges.sort_by_key(|(range, _)| range.first());
    ranges
}

fn parse_unadvertised(entry: &UnannouncedAddress) -> AddressReport {
    AddressReport::Unadvertised(UnadvertisedReason::for_entry(entry), truncate_node_text(&entry.message))
}

fn is_valid_interface_name(name: &str) -> bool {
    (1..=MAX_INTERFACE_NAME_LEN).contains(&name.len())
        && name.chars().all(|letter| letter.is_ascii_graphic() && letter != ';')
}

/// Returns the node's first problem whose cause is in an LBNodeAgent.
fn parse_config_problem(status: &LBNodeStatus) -> Option<ConfigProblem> {
    status.read_problems().into_iter().find_map(|problem| {
        let source = problem.read_source();
        source.in_lbnodeagent.then(|| ConfigProblem {
            lbnodeagent: source.name.as_deref().map(truncate_node_text),
            message: truncate_node_text(&problem.message),
        })
    })
}

/// The current reports from all nodes.
#[derive(Debug, Default)]
pub struct NodeReports {
    /// Tells which nodes hold the routed VIP of a Service with `externalTrafficPolicy: Local`.
    pub endpoints: ReadyEndpoints,
    nodes: BTreeMap<String, ReportedNodeState>,
    /// LBNodes that were read during the initial sync. They are applied when the sync finishes.
    pending: BTreeMap<String, NodeReport>,
    is_synced: bool,
    /// The number of Nodes, including those that have no LBNode.
    node_count: usize,
    /// A counter that numbers the address reports in order of arrival, so that the most recent one can be found.
    sequence: u64,
    summary: NodeReportSummary,
    /// Addresses that their owner no longer reports, each with the deadline for a new owner to report it. The deadline
    /// is `None` until the next call to `expire_moves`.
    released: BTreeMap<IpAddr, Option<Uptime>>,
    /// Addresses that lost their owner and got no new owner before the deadline.
    abandoned: BTreeSet<IpAddr>,
}

/// Cluster-wide facts that are derived from all nodes' reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct NodeReportSummary {
    /// Whether at least one node is not withdrawn.
    has_agent: bool,
    /// The subnets of all nodes that aren't withdrawn.
    subnets: BTreeSet<IpNet>,
    /// The number of nodes that have routed addresses, haven't lost all their BGP sessions and aren't withdrawn.
    routing_count: usize,
    /// Whether there are routing daemons, but only on withdrawn nodes.
    lacks_routing_daemon: bool,
}

#[derive(Debug, Default)]
struct ReportedNodeState {
    is_withdrawn: bool,
    is_routing: bool,
    has_routing_daemon: bool,
    subnets: Vec<IpNet>,
    reports: HashMap<IpAddr, (u64, AddressReport)>,
    /// The VIPs that the node announces although another host has them too.
    duplicates: BTreeSet<IpAddr>,
    unadvertised_ranges: Vec<(AddressRange, AddressReport)>,
}

impl ReportedNodeState {
    fn report_about(&self, ip: IpAddr) -> Option<&AddressReport> {
        self.reports.get(&ip).map(|(_, report)| report)
    }

    fn range_report_about(&self, ip: IpAddr) -> Option<&AddressReport> {
        let ranges = &self.unadvertised_ranges;
        let (range, report) = ranges.get(ranges.partition_point(|(range, _)| range.last() < ip))?;
        range.contains(ip).then_some(report)
    }
}

/// The addresses whose reports may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressesToRecheck {
    Only(BTreeSet<IpAddr>),
    All,
}

impl Default for AddressesToRecheck {
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}

/// The combined node reports for one Service's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnnouncementReports {
    /// The nodes that announce each address.
    pub announced: Announced,
    /// The addresses that are in use by hosts outside the cluster.
    pub conflicts: BTreeMap<IpAddr, Conflict>,
    /// Addresses whose traffic is routed to a node that drops it, each with a message that explains why.
    pub misrouted: Vec<(IpAddr, String)>,
    /// The routed addresses that at least one node holds without advertising them.
    pub unadvertised: Vec<MissingRoute>,
    /// The addresses that have been announced successfully at some point. See [`crate::allocation::ledger::first_checks`].
    pub served: BTreeSet<IpAddr>,
}

/// The first node that doesn't advertise a routed address, and its report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingRoute {
    pub ip: IpAddr,
    pub node: String,
    pub reason: UnadvertisedReason,
    pub message: String,
}

/// The most recent report about an address, which overrides earlier reports from other nodes.
enum LatestReport<'a> {
    Announced(&'a str, &'a str),
    Conflict(Conflict),
    Unannounced(AnnouncementProblem, &'a str),
}

impl NodeReports {
    /// Whether the initial list of LBNodes has been read. No reports are returned until then.
    pub const fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Records a node's report. `is_held` tells whether an address is assigned to any Service.
    pub fn apply_report(
        &mut self,
        node: &str,
        lbnode: NodeReport,
        is_held: impl Fn(IpAddr) -> bool,
    ) -> AddressesToRecheck {
        if self.is_synced {
            return self.store_report(node, lbnode, is_held);
        }
        self.pending.insert(node.to_owned(), lbnode);
        AddressesToRecheck::default()
    }

    fn store_report(&mut self, name: &str, lbnode: NodeReport, is_held: impl Fn(IpAddr) -> bool) -> AddressesToRecheck {
        let node = self.nodes.entry(name.to_owned()).or_default();
        let mut ips = BTreeSet::new();
        let mut previous = std::mem::take(&mut node.reports);

        for (ip, report) in lbnode.reports {
            match previous.remove(&ip) {
                Some(same) if same.1 == report => _ = node.reports.insert(ip, same),
                old => {
                    if old.is_some() || is_held(ip) {
                        self.sequence += 1;
                        node.reports.insert(ip, (self.sequence, report));
                        ips.insert(ip);
                    }
                }
            }
        }

        self.released.retain(|ip, _| !ips.contains(ip));
        self.abandoned.retain(|ip| !ips.contains(ip) && is_held(*ip));
        let released = previous
            .iter()
            .filter(|(ip, (_, report))| matches!(report, AddressReport::Announced(_)) && is_held(**ip));
        self.released.extend(released.map(|(ip, _)| (*ip, None)));

        ips.extend(previous.into_keys());
        ips.extend(node.duplicates.symmetric_difference(&lbnode.duplicates));
        node.duplicates = lbnode.duplicates;
        node.has_routing_daemon = lbnode.config_report.has_routing_daemon;
        (node.is_withdrawn, node.is_routing, node.subnets) = (lbnode.is_withdrawn, lbnode.is_routing, lbnode.subnets);
        let has_new_ranges = node.unadvertised_ranges != lbnode.unadvertised_ranges;
        node.unadvertised_ranges = lbnode.unadvertised_ranges;
        self.update_summary(ips, has_new_ranges)
    }

    /// Returns the addresses that lost their owner and got no new owner in time. Also returns when to call this method
    /// again.
    pub fn expire_moves(&mut self, now: Uptime) -> (BTreeSet<IpAddr>, Option<Uptime>) {
        let mut overdue: BTreeSet<IpAddr> = self
            .released
            .extract_if(.., |_, deadline| *deadline.get_or_insert(now + MOVE_TIMEOUT) <= now)
            .map(|(ip, _)| ip)
            .collect();
        overdue.retain(|ip| self.latest_report(*ip).is_none());
        self.abandoned.extend(&overdue);
        (overdue, self.released.values().flatten().min().copied())
    }

    pub const fn set_node_count(&mut self, count: usize) {
        self.node_count = count;
    }

    /// Returns the node subnets that make addresses in `range` local although their group is remote.
    pub(crate) fn subnets_of_remote_range(&self, range: AddressRange) -> Vec<IpNet> {
        let subnets = self.summary.subnets.iter().copied();
        let mut subnets: Vec<IpNet> = subnets.filter(|net| range.overlaps(&(*net).into())).collect();
        if subnets.is_empty() {
            return subnets;
        }

        let known = self.nodes.values().map(|node| node.subnets.as_slice());
        let unknown = (self.node_count > self.nodes.len()).then_some([].as_slice());
        let votes = NetmaskVotes::count(known.chain(unknown), []);
        let has_owner = || {
            let mut reports = self.nodes.values().flat_map(|node| &node.reports);
            reports.any(|(ip, (_, report))| range.contains(*ip) && matches!(report, AddressReport::Announced(_)))
        };
        subnets.retain(|net| {
            let is_outvoted = |is_local_now| votes.outvote(*net, range.first().max(net.network()), is_local_now);
            !is_outvoted(false) || (!is_outvoted(true) && has_owner())
        });
        subnets
    }

    /// Whether `node` reports that another host also has a VIP that the node announces.
    pub(crate) fn has_duplicate(&self, node: &str, ip: IpAddr) -> bool {
        self.nodes.get(node).is_some_and(|node| node.duplicates.contains(&ip))
    }

    pub fn has_routing_daemon(&self) -> bool {
        self.nodes.values().any(|node| node.has_routing_daemon)
    }

    /// Whether any node lists a range of unadvertised VIPs. Only then do the reports depend on [`Self::endpoints`].
    pub fn has_ranges(&self) -> bool {
        self.nodes.values().any(|node| !node.unadvertised_ranges.is_empty())
    }

    /// Removes the reports of a node whose LBNode was deleted.
    pub fn remove_node(&mut self, name: &str) -> AddressesToRecheck {
        self.pending.remove(name);
        let node = self.nodes.remove(name).unwrap_or_default();
        self.update_summary(node.reports.into_keys().collect(), !node.unadvertised_ranges.is_empty())
    }

    /// Applies the LBNodes from the initial list, from the least to the most recently renewed.
    pub fn finish_initial_sync(&mut self, is_held: impl Fn(IpAddr) -> bool) {
        let mut pending: Vec<_> = std::mem::take(&mut self.pending).into_iter().collect();
        pending.sort_by_key(|(_, lbnode)| lbnode.renewed);
        for (node, lbnode) in pending {
            self.store_report(&node, lbnode, &is_held);
        }
        self.is_synced = true;
    }

    /// Updates the summary after the reports about `ips` have changed, and returns all affected addresses.
    fn update_summary(&mut self, mut ips: BTreeSet<IpAddr>, mut affects_ranges: bool) -> AddressesToRecheck {
        let active_nodes = || self.nodes.values().filter(|node| !node.is_withdrawn);
        let subnets = active_nodes().flat_map(|node| &node.subnets);
        let summary = NodeReportSummary {
            has_agent: active_nodes().next().is_some(),
            subnets: subnets.map(IpNet::trunc).collect(),
            routing_count: active_nodes().filter(|node| node.is_routing).count(),
            lacks_routing_daemon: self.has_routing_daemon() && !active_nodes().any(|node| node.has_routing_daemon),
        };

        let before = std::mem::replace(&mut self.summary, summary);
        if before.routing_count != self.summary.routing_count {
            let reports = self.nodes.values().flat_map(|node| &node.reports);
            let problems = reports.filter(|(_, (_, report))| {
                matches!(report, AddressReport::Unadvertised(..) | AddressReport::Unannounced(..))
            });
            ips.extend(problems.map(|(ip, _)| *ip));
            affects_ranges |= self.has_ranges();
        }

        let routing_count = self.summary.routing_count;
        if !affects_ranges
            && self.summary
                == (NodeReportSummary {
                    routing_count,
                    ..before
                })
        {
            AddressesToRecheck::Only(ips)
        } else {
            AddressesToRecheck::All
        }
    }

    /// Collects the reports about a Service's addresses. Returns `None` until all LBNodes have been read, and the
    /// endpoints too if they matter, so that the Service's status stays unchanged until then.
    pub fn for_service(&self, service: &Service, granted: &Granted) -> Option<AnnouncementReports> {
        let is_local = is_traffic_local(service);
        let is_in_range = |ip| self.nodes.values().any(|node| node.range_report_about(ip).is_some());
        let needs_endpoints = is_local && granted.addresses.iter().any(|(ip, _)| is_in_range(*ip));
        if !self.is_synced || (needs_endpoints && !self.endpoints.is_synced()) {
            return None;
        }

        let local_key = needs_endpoints.then(|| ServiceKey::of(service));
        let record = ServiceRecord::read(service);
        let (owners, conflicts) = (record.owners(), record.conflicts());
        let mut reports = AnnouncementReports::default();
        for (ip, _) in &granted.addresses {
            if is_overwritten(service, *ip) {
                let announcer =
                    announced_by_nobody(REASON_OVERWRITTEN, "another controller has removed it from the status");
                reports.announced.0.insert(*ip, announcer);
                continue;
            }

            let before = (owners.get(ip), conflicts.get(ip));
            let announced_by =
                self.announcement_status(*ip, granted.announce, local_key.as_ref(), before, &mut reports);
            if is_local && matches!(announced_by, Some(Announcer::Routed { remark: Some(_) })) {
                reports
                    .misrouted
                    .extend(self.misrouted_message(*ip).map(|message| (*ip, message.to_owned())));
            }
            reports
                .announced
                .0
                .extend(announced_by.map(|announcer| (*ip, announcer)));
        }
        Some(reports)
    }

    /// Returns those of a Service's `addresses` that are in use by hosts outside the cluster. Until all LBNodes have
    /// been read, returns the conflicts that the Service's condition already records.
    pub fn conflicts(&self, service: &Service, addresses: &[IpAddr]) -> BTreeMap<IpAddr, Conflict> {
        let before = ServiceRecord::read(service).conflicts();
        if !self.is_synced {
            return before;
        }

        let conflict = |ip: &IpAddr| match self.latest_report(*ip) {
            Some(LatestReport::Conflict(conflict)) => Some((*ip, conflict)),
            Some(LatestReport::Announced(..) | LatestReport::Unannounced(..)) => None,
            None => before.get(ip).map(|conflict| (*ip, conflict.clone())),
        };
        addresses.iter().filter_map(conflict).collect()
    }

    /// The node that most recently reported announcing `ip`, even if another node has since reported a problem with it.
    pub fn announcing_node(&self, ip: IpAddr) -> Option<&str> {
        let announcing = self
            .reports_about(ip)
            .filter(|(_, (_, report))| matches!(report, AddressReport::Announced(_)));
        announcing
            .max_by_key(|(_, (sequence, _))| *sequence)
            .map(|(node, _)| node)
    }

    fn announcement_status(
        &self,
        ip: IpAddr,
        announce: Announce,
        local_key: Option<&ServiceKey>,
        (owner, conflict): (Option<&(String, String)>, Option<&Conflict>),
        reports: &mut AnnouncementReports,
    ) -> Option<Announcer> {
        let conflicts = &mut reports.conflicts;
        match self.latest_report(ip) {
            Some(LatestReport::Announced(node, interface)) => return Some(announced_by_node(node, interface)),
            Some(LatestReport::Conflict(conflict)) => return Some(record_conflict(conflicts, ip, conflict)),
            Some(LatestReport::Unannounced(reason, message)) => {
                return Some(announced_by_nobody(reason.as_str(), message));
            }
            None => {}
        }

        // Keep an owner that has no LBNode. It is the placeholder that `kubectl purelb move` records for the previous
        // load balancer, or a node whose agent hasn't reported yet.
        if let Some((node, interface)) = owner.filter(|(node, _)| !self.nodes.contains_key(node)) {
            return Some(announced_by_node(node, interface));
        }
        if !self.summary.has_agent {
            let message = "no node can announce addresses. Start the Pods of the DaemonSet lbnodeagent, and check \
                whether nodes are excluded";
            return Some(announced_by_nobody("NoAgent", message));
        }

        let is_routed = match announce {
            Announce::Remote => true,
            Announce::Local => false,
            Announce::Auto => !self.summary.subnets.iter().any(|net| net.contains(&ip)),
        };
        if is_routed {
            let holders = local_key.and_then(|key| self.local_holders(key, ip));
            reports.unadvertised.extend(self.missing_route(ip, holders.as_ref()));
            return Some(self.routed_status(ip, holders.as_ref()));
        }

        // The address is moving or being probed, so keep the previously recorded state.
        if let Some(conflict) = conflict {
            return Some(record_conflict(conflicts, ip, conflict.clone()));
        }
        match self.first_local_problem(ip) {
            Some((reason, message)) => Some(announced_by_nobody(reason.as_str(), message)),
            None if self.abandoned.contains(&ip) => {
                let message =
                    "its node has released it, and no other node reports it. Check the agents: kubectl purelb check";
                Some(announced_by_nobody("NoAgent", message))
            }
            None => owner.map(|(node, interface)| announced_by_node(node, interface)),
        }
    }

    /// Determines the status of a routed address. It counts as announced unless every node that could advertise it
    /// reports a problem with it.
    fn routed_status(&self, ip: IpAddr, holders: Option<&BTreeSet<NodeNameHash>>) -> Announcer {
        if self.summary.lacks_routing_daemon {
            let message = "all nodes with a routing daemon are drained, or their agents have stopped. Undrain one, or \
                run the daemon on another node";
            return announced_by_nobody(UnadvertisedReason::NotAdvertised.as_str(), message);
        }

        let problem = self
            .routed_reports(ip, holders)
            .find_map(|(node, report)| match report {
                AddressReport::Unadvertised(cause, message) => Some((node, cause.as_str(), message)),
                AddressReport::Unannounced(cause, message) => Some((node, cause.as_str(), message)),
                AddressReport::Announced(_) | AddressReport::Conflict(_) => None,
            });
        let Some((node, cause, message)) = problem else {
            return Announcer::Routed { remark: None };
        };

        let remark = format!("on node {node}: {message}");
        if self.advertising_nodes(ip).next().is_none() {
            return announced_by_nobody(cause, &remark);
        }
        Announcer::Routed { remark: Some(remark) }
    }

    fn missing_route(&self, ip: IpAddr, holders: Option<&BTreeSet<NodeNameHash>>) -> Option<MissingRoute> {
        self.routed_reports(ip, holders)
            .find_map(|(node, report)| match report {
                AddressReport::Unadvertised(reason, message) => Some(MissingRoute {
                    ip,
                    node: node.to_owned(),
                    reason: *reason,
                    message: message.clone(),
                }),
                _ => None,
            })
    }

    /// The nodes that hold a routed address of a Service with `externalTrafficPolicy: Local`. Returns `None` if every
    /// node's range applies to it: its endpoints name no nodes, or none is ready and all nodes have lost their sessions.
    fn local_holders(&self, key: &ServiceKey, ip: IpAddr) -> Option<BTreeSet<NodeNameHash>> {
        let nodes = self.endpoints.nodes(key);
        // An export filter that drops the neighbouring VIPs may still accept this one.
        let is_filtered = |node: &ReportedNodeState| {
            let report = node.range_report_about(ip);
            matches!(
                report,
                Some(AddressReport::Unadvertised(UnadvertisedReason::NotExported, _))
            )
        };
        let is_outage = || self.advertising_nodes(ip).next().is_none() && !self.nodes.values().any(is_filtered);
        let is_any_node = nodes.is_empty() && (self.endpoints.has_any(key) || is_outage());
        (!is_any_node).then_some(nodes)
    }

    /// The nodes' reports about a routed address. If `holders` is set, the ranges of other nodes don't count.
    fn routed_reports<'a>(
        &'a self,
        ip: IpAddr,
        holders: Option<&BTreeSet<NodeNameHash>>,
    ) -> impl Iterator<Item = (&'a str, &'a AddressReport)> {
        self.nodes.iter().filter_map(move |(name, node)| {
            let is_holder = || holders.is_none_or(|holders| holders.contains(&NodeNameHash::from_name(name)));
            let from_range = || node.range_report_about(ip).filter(|_| is_holder());
            Some((name.as_str(), node.report_about(ip).or_else(from_range)?))
        })
    }

    /// The nodes that advertise a routed address if they hold it. If any node has a routing daemon, nodes without one
    /// are assumed to advertise nothing.
    pub(crate) fn advertising_nodes(&self, ip: IpAddr) -> impl Iterator<Item = &str> {
        let needs_daemon = self.has_routing_daemon();
        self.nodes.iter().filter_map(move |(name, node)| {
            let may_advertise = node.has_routing_daemon || !needs_daemon;
            let has_problem = node.report_about(ip).is_some() || node.range_report_about(ip).is_some();
            let is_routing = node.is_routing && !node.is_withdrawn && !has_problem;
            (may_advertise && is_routing).then_some(name.as_str())
        })
    }

    /// Warns if a remote group's range overlaps a node subnet. The overlapping addresses are announced on layer 2
    /// instead of being routed.
    pub fn remote_in_subnet_warning(&self, group: &Group) -> Option<String> {
        if group.announce != Announce::Remote {
            return None;
        }

        let (range, net) = group.pools().iter().find_map(|pool| {
            let net = *self.subnets_of_remote_range(pool.range).first()?;
            Some((&pool.text, net))
        })?;

        Some(format!(
            "its range {range} overlaps the node subnet {net}. Those addresses are announced on layer 2, and no router \
             learns them. Make the group local, or use a range outside of the nodes' subnets"
        ))
    }

    /// Warns if a group's addresses are routed but no agent has found a routing daemon.
    pub fn no_routing_daemon_warning(&self, group: &Group) -> Option<String> {
        let NodeReportSummary { has_agent, subnets, .. } = &self.summary;
        if !has_agent || self.has_routing_daemon() {
            return None;
        }
        // If no node reports any subnet, a missing routing daemon isn't the real problem.
        if group.announce == Announce::Auto && subnets.is_empty() {
            return None;
        }

        let contains_end =
            |net: &IpNet, pool: &Pool| net.contains(&pool.range.first()) || net.contains(&pool.range.last());
        let is_in_subnet = |pool: &Pool| is_on_link(pool, self.subnets_of_remote_range(pool.range));
        let stays_local = || !group.pools().is_empty() && group.pools().iter().all(is_in_subnet);
        match group.announce {
            Announce::Local => None,
            Announce::Remote => (!stays_local()).then(no_daemon_message),
            Announce::Auto => {
                // A pool that is only partly on link may never assign a routed VIP.
                let mut pools = group.pools().iter();
                let pool = pools.find(|pool| !subnets.iter().any(|net| contains_end(net, pool)))?;
                let node_subnets = message_parts::join_subnets(subnets, pool.range.family());
                Some(unmatched_pool_message(&pool.text, &node_subnets))
            }
        }
    }

    /// All reports about an address.
    fn reports_about(&self, ip: IpAddr) -> impl Iterator<Item = (&str, &(u64, AddressReport))> {
        self.nodes
            .iter()
            .filter_map(move |(name, node)| Some((name.as_str(), node.reports.get(&ip)?)))
    }

    /// The latest report about `ip`, ignoring problems that affect only the reporting node.
    fn latest_report(&self, ip: IpAddr) -> Option<LatestReport<'_>> {
        let applicable = self.reports_about(ip).filter_map(|(node, (sequence, report))| {
            let latest = match report {
                AddressReport::Announced(interface) => LatestReport::Announced(node, interface),
                AddressReport::Conflict(mac) => LatestReport::Conflict(Conflict {
                    mac: *mac,
                    node: node.to_owned(),
                }),
                AddressReport::Unannounced(reason, message) if reason.is_cluster_wide() => {
                    LatestReport::Unannounced(*reason, message)
                }
                AddressReport::Unannounced(..) | AddressReport::Unadvertised(..) => return None,
            };
            Some((*sequence, latest))
        });

        let latest = applicable.max_by_key(|(sequence, _)| *sequence);
        latest.map(|(_, latest)| latest)
    }

    fn misrouted_message(&self, ip: IpAddr) -> Option<&str> {
        self.reports_about(ip).find_map(|(_, (_, report))| match report {
            AddressReport::Unannounced(AnnouncementProblem::Misrouted, message) => Some(message.as_str()),
            _ => None,
        })
    }

    /// The first reason and message that any node gives for not announcing `ip`.
    fn first_local_problem(&self, ip: IpAddr) -> Option<(AnnouncementProblem, &str)> {
        self.reports_about(ip).find_map(|(_, (_, report))| match report {
            AddressReport::Unannounced(reason, message) => Some((*reason, message.as_str())),
            _ => None,
        })
    }
}

/// Whether another controller has replaced `ip` in the Service's status. Agents only announce addresses listed there.
fn is_overwritten(service: &Service, ip: IpAddr) -> bool {
    !ingress(service).contains(&ip)
        && ServiceRecord::read(service).granted().is_some()
        && !foreign_entries(service).is_empty()
}

fn record_conflict(conflicts: &mut BTreeMap<IpAddr, Conflict>, ip: IpAddr, conflict: Conflict) -> Announcer {
    let message = conflict.message(ip);
    conflicts.insert(ip, conflict);
    announced_by_nobody(conflict::REASON, &message)
}

fn announced_by_node(node: &str, interface: &str) -> Announcer {
    let node = node.to_owned();
    let interface = interface.to_owned();
    Announcer::Local { node, interface }
}

fn announced_by_nobody(reason: &'static str, message: &str) -> Announcer {
    let why = message.to_owned();
    Announcer::Nobody { reason, why }
}

impl AnnouncementReports {
    /// The addresses that aren't announced, each with a reason and a message.
    pub fn unannounced(&self) -> impl Iterator<Item = (IpAddr, &'static str, &str)> {
        self.announced
            .0
            .iter()
            .filter_map(|(ip, announced_by)| match announced_by {
                Announcer::Nobody { reason, why: message } => Some((*ip, *reason, message.as_str())),
                _ => None,
            })
    }

    /// Builds the Service's conditions from these reports, as (type, condition) pairs. `None` means that the condition
    /// must be removed.
    pub fn conditions(&self, service: &Service, now: Timestamp) -> [(&'static str, Option<Condition>); 3] {
        let announced = (!self.announced.0.is_empty()).then(|| self.announced.condition(service, now));
        // Keep the list of previously announced addresses even while no node reports anything.
        let blank = record::updated_condition(
            record::conditions(service),
            record::OWNERS,
            true,
            "",
            String::new(),
            now,
        );
        let text = announced.as_ref().unwrap_or(&blank);
        let owners = Owners::condition(self.owners(), self.served.clone(), &self.announced, text);
        [
            (record::ANNOUNCED, announced),
            (record::OWNERS, owners),
            (conflict::CONDITION, conflict::condition(service, &self.conflicts, now)),
        ]
    }

    fn owners(&self) -> BTreeMap<IpAddr, Owner> {
        let owners = self.announced.0.iter().filter_map(|(ip, report)| {
            let conflict = self.conflicts.get(ip);
            let (node, interface) = match report {
                Announcer::Local { node, interface } => (node, Some(interface.clone())),
                Announcer::Routed { .. } | Announcer::Nobody { .. } => (&conflict?.node, None),
            };
            let owner = Owner {
                node: node.clone(),
                interface,
                foreign_host: conflict.map(|conflict| conflict.mac.to_string()),
            };
            Some((*ip, owner))
        });
        owners.collect()
    }

    /// Builds the announcement annotations. Set `is_short` for `purelb.io/v1` groups to get PureLB's short format,
    /// which omits the IP if the Service has only one announced address in that IP family.
    pub fn annotations(&self, is_short: bool) -> [(&'static str, Option<String>); 3] {
        let announcing = |family| self.announcing_annotation(family, is_short);
        [
            (annotations::ANNOUNCING_IPV4, announcing(Family::V4)),
            (annotations::ANNOUNCING_IPV6, announcing(Family::V6)),
            (
                annotations::ADDRESS_CONFLICT,
                conflict::annotation_value(&self.conflicts),
            ),
        ]
    }

    fn announcing_annotation(&self, family: Family, is_short: bool) -> Option<String> {
        let local = self.announced.0.iter().filter_map(|(ip, report)| match report {
            Announcer::Local { node, interface } if Family::of(*ip) == family => {
                Some((format!("{node},{interface}"), ip))
            }
            _ => None,
        });

        match local.collect::<Vec<_>>().as_slice() {
            [] => None,
            [(owner, _)] if is_short => Some(owner.clone()),
            several => Some(join_all(several.iter().map(|(owner, ip)| format!("{owner},{ip}")), " ")),
        }
    }
}

#[cfg(test)]
mod tests;
