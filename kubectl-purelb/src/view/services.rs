//! The Services that the allocator serves, with their addresses, the announcing nodes, and the reasons why some are
//! pending.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::conflict::Mac;
use crds::lbnode::{MAX_VIPS, UnadvertisedReason};
use crds::record::{self, AnnouncedEntry, Granted, ServiceRecord};
use crds::service::{annotation, is_load_balancer};
use crds::servicegroup::Group;
use crds::{Announce, Classes, ServiceKey, annotations, conflict};
use decisions::allocation::decide::{decide_addresses, keep_addresses};
use decisions::allocation::ledger::{AddressClaim, Ledger};
use decisions::allocation::nodes::announcements::announcement_reports;
use decisions::allocation::nodes::reports::{NodeReport, NodeReports};
use decisions::allocation::refusal::Refusal;
use decisions::allocation::report::unapplied::UnappliedSettings;
use decisions::allocation::request::{self, AddressRequest, ParsedService};
use decisions::allocation::service_request::{read_claim, read_service};
use decisions::allocation::service_status::ingress_ownership::{IngressOwnership, startup_priority};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::watcher::Event;

use super::agents::{AgentLiveness, AgentView, find_dead_nodes};
use crate::cluster::snapshot::ClusterSnapshot;

/// Addresses and pending requests of a Service.
#[derive(Debug)]
pub struct ServiceView<'a> {
    pub service: &'a Service,
    pub request_result: ParsedService,
    /// Which controller assigned the Service's addresses.
    pub ownership: IngressOwnership,
    pub vips: Vec<AssignedVip>,
    /// Why the Service lacks some or all of the addresses that it requests.
    pub pending: Option<PendingReason>,
    /// Settings that the Service's current addresses don't match.
    pub unapplied: Option<UnappliedSettings>,
    /// The VIPs for which routers send packets to a node that drops them. Each comes with the reason that the nodes
    /// report.
    pub misrouted: Vec<(IpAddr, String)>,
}

impl ServiceView<'_> {
    /// Returns the Service's address request if it is valid.
    pub(crate) const fn request(&self) -> Option<&AddressRequest> {
        match &self.request_result {
            ParsedService::Request(request) => Some(request),
            _ => None,
        }
    }

    /// Whether the Service keeps its current addresses although it requests different ones.
    pub(crate) fn has_unapplied_request(&self) -> bool {
        self.unapplied.as_ref().is_some_and(|unapplied| unapplied.is_requested)
    }

    /// Returns the reason if the Service's whole request is refused.
    pub(crate) fn refusal(&self) -> Option<&PendingReason> {
        self.pending.as_ref().filter(|pending| !pending.is_partial)
    }

    /// Whether the Service itself has a problem that blocks an address: its request is refused, or another controller
    /// has already given it an address.
    pub(crate) fn has_own_obstacle(&self) -> bool {
        self.refusal().is_some() || self.ownership.has_foreign_entries()
    }

    /// Returns the field or annotation that a refused request came from, unless it is one of Bellwether's own
    /// annotations.
    pub(crate) fn request_source(&self, refusal: &PendingReason) -> Option<&'static str> {
        let has_field = self
            .service
            .spec
            .as_ref()
            .is_some_and(|it| it.load_balancer_ip.is_some());
        let uses_field = has_field && annotation(self.service, annotations::ADDRESSES).is_none();
        refusal
            .foreign_annotation
            .or(uses_field.then_some("spec.loadBalancerIP"))
    }
}

/// An address of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedVip {
    pub ip: IpAddr,
    /// The ServiceGroup that the address was allocated from.
    pub group: Option<String>,
    /// Which nodes announce the address.
    pub announcement: AnnouncementState,
    /// The MAC address of another host that uses this IP while a node announces it.
    pub duplicate_host: Option<Mac>,
    /// Whether one node announces the address while another node reports a conflict for it, which indicates split
    /// brain.
    pub is_contested: bool,
}

/// Nodes that announce an address, or the reason why none does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnnouncementState {
    /// One node announces the address on layer 2.
    Local {
        node: String,
        interface: String,
        /// When the node started announcing the address, if it reports that.
        since: Option<Timestamp>,
        /// Age of the agent's last report, if that is overdue.
        stale_seconds: Option<i64>,
    },
    /// All eligible nodes hold the address, and the routers choose among them.
    Routed {
        /// A problem that one of the nodes reports.
        remark: Option<String>,
    },
    Nobody {
        reason: String,
        message: String,
    },
    /// No node has reported the address yet.
    Unreported,
    /// No agents are installed. Another program announces the address, such as Calico or Cilium.
    External,
}

impl AnnouncementState {
    fn local(node: &str, interface: &str) -> Self {
        Self::Local {
            node: node.to_owned(),
            interface: interface.to_owned(),
            since: None,
            stale_seconds: None,
        }
    }

    /// The node that announces a local address.
    pub(crate) fn owner(&self) -> Option<&str> {
        match self {
            Self::Local { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Why no node announces the address.
    pub(crate) fn reason(&self) -> Option<&str> {
        match self {
            Self::Nobody { reason, .. } => Some(reason),
            _ => None,
        }
    }

    /// Whether nodes hold the VIP for their routing daemons, even if no daemon advertises it.
    pub(crate) fn is_routed(&self) -> bool {
        match self {
            Self::Routed { .. } => true,
            Self::Nobody { reason, .. } => UnadvertisedReason::from_name(reason).is_some(),
            Self::Local { .. } | Self::Unreported | Self::External => false,
        }
    }

    /// Whether any node announces the address, according to reports that are still current.
    pub(crate) const fn is_announced(&self) -> bool {
        match self {
            Self::Local { stale_seconds, .. } => stale_seconds.is_none(),
            Self::Routed { .. } | Self::External => true,
            Self::Nobody { .. } | Self::Unreported => false,
        }
    }
}

/// Why a Service lacks some or all of its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingReason {
    /// The reason in the Service's condition, such as `PoolExhausted`.
    pub reason: String,
    pub message: String,
    /// Last transition of the condition.
    pub since: Option<Timestamp>,
    pub is_partial: bool,
    /// The ServiceGroup that the reason refers to, if any.
    pub group: Option<String>,
    /// The MetalLB or Cilium annotation that made the request, if any.
    pub foreign_annotation: Option<&'static str>,
}

pub(super) type ServiceViews<'a> = BTreeMap<ServiceKey, ServiceView<'a>>;

/// Records the Services' current addresses in the ledger, as the allocator does at its start.
pub(super) fn adopt_services<'a>(
    cluster: &'a ClusterSnapshot,
    classes: &Classes,
    ledger: &mut Ledger,
) -> ServiceViews<'a> {
    let mut in_order: Vec<&Service> = cluster
        .services
        .iter()
        .filter(|service| is_load_balancer(service))
        .collect();
    in_order.sort_by_cached_key(|service| {
        let created = service.creation_timestamp().map(|time| time.0);
        (startup_priority(service), created, ServiceKey::of(service))
    });

    let mut services = BTreeMap::new();
    for service in in_order {
        let key = ServiceKey::of(service);
        let request_result = request::parse_service(service, classes);
        let is_served = !matches!(request_result, ParsedService::Unmanaged);
        let ownership = IngressOwnership::for_service(service, ledger, classes, is_served);

        let held = ownership.addresses_in_use();
        if !held.is_empty() {
            let claim = AddressClaim {
                is_foreign: ownership.has_foreign_entries(),
                ..read_claim(service, ledger)
            };
            ledger.hold_addresses(&key, &held, &claim);
        }

        if is_served {
            let managed = ServiceView {
                service,
                request_result,
                ownership,
                vips: Vec::new(),
                pending: None,
                unapplied: None,
                misrouted: Vec::new(),
            };
            services.insert(key, managed);
        }
    }
    ledger.finish_initial_sync();

    // Parse the requests again now that the ledger is filled, because the meaning of other load balancers' annotations
    // depends on which addresses are in use.
    for (key, managed) in &mut services {
        managed.request_result = read_service(managed.service, classes, ledger);
        if !ledger.addresses_of(key).is_empty() {
            ledger.set_requested_addresses(key, managed.request());
        }
    }
    services
}

/// Records the static IPs that Services without an address request, so that other Services get those IPs only as a last
/// resort. This never changes whether a Service gets an address. Call it last, because the recorded requests slow down
/// each search for a free address.
pub(super) fn record_new_requests(services: &ServiceViews<'_>, ledger: &mut Ledger) {
    for (key, managed) in services {
        if ledger.addresses_of(key).is_empty() {
            ledger.set_requested_addresses(key, managed.request());
        }
    }
}

/// Applies the announcements and address conflicts that the LBNodes report.
pub(super) fn apply_node_reports(
    cluster: &ClusterSnapshot,
    agents: &BTreeMap<String, AgentView<'_>>,
    ledger: &mut Ledger,
    services: &mut ServiceViews<'_>,
) {
    let mut nodes = NodeReports::default();
    nodes.set_node_count(cluster.nodes.len());
    let mut announced_since = BTreeMap::new();
    for lbnode in &cluster.lbnodes {
        let Some(name) = &lbnode.metadata.name else { continue };
        nodes.apply_report(name, NodeReport::from_lbnode(lbnode), |_| true);
        let announcing = lbnode.status.iter().flat_map(|status| &status.announcing);
        for entry in announcing.flat_map(|interface| &interface.addresses) {
            if let Ok(ip) = entry.ip.parse() {
                announced_since.insert((ip, name.as_str()), entry.since.as_ref().map(|since| since.0));
            }
        }
    }
    nodes.finish_initial_sync(|ip| ledger.holder_count(ip) > 0);
    if nodes.has_ranges() && cluster.was_read("endpointslices") {
        let slices = cluster.slices.iter().cloned().map(Event::InitApply);
        for event in [Event::Init].into_iter().chain(slices).chain([Event::InitDone]) {
            nodes.endpoints.apply_event(event);
        }
    }

    let has_agents = cluster.has_agents();
    let duplicates = collect_duplicates(agents);
    let dead_nodes = find_dead_nodes(agents);
    let mut conflicts = Vec::new();
    for (key, managed) in services {
        let granted = granted_addresses(managed, ledger, key);
        let reports = announcement_reports(&nodes, ledger, managed.service, &granted);
        let mut announcements = match reports.filter(|_| cluster.was_read("lbnodes")) {
            _ if !has_agents => granted
                .addresses
                .iter()
                .map(|(ip, _)| (*ip, AnnouncementState::External))
                .collect(),
            Some(reports) => {
                managed.misrouted = reports.misrouted;
                let is_movable = |ip| managed.request().is_some_and(|request| !request.is_pinned(ip));
                let movable = reports.conflicts.into_iter().filter(|(ip, _)| is_movable(*ip));
                conflicts.extend(movable.map(|(ip, conflict)| (key, ip, conflict)));

                // Only the allocator has seen that an owner released a VIP which no node has reported since.
                let mut announcements = announcements_from_condition(managed.service);
                announcements.retain(|_, state| state.reason() == Some("NoAgent"));
                announcements.extend(announcements_from_reports(&reports.announced));
                announcements
            }
            None => announcements_from_condition(managed.service),
        };

        for (ip, group) in granted.addresses {
            let mut announcement = announcements.remove(&ip).unwrap_or(AnnouncementState::Unreported);
            apply_owner_report(&mut announcement, ip, &announced_since, agents);
            let is_announcer = |(node, agent): (&String, &AgentView<'_>)| {
                agent.can_announce()
                    && !dead_nodes.contains(node.as_str())
                    && announced_since.contains_key(&(ip, node.as_str()))
            };
            managed.vips.push(AssignedVip {
                ip,
                group,
                is_contested: announcement.reason() == Some(conflict::REASON) && agents.iter().any(is_announcer),
                duplicate_host: announcement
                    .owner()
                    .and_then(|owner| duplicates.get(&(ip, owner)).copied()),
                announcement,
            });
        }
    }

    for (key, ip, conflict) in conflicts {
        if ledger.holder_count(ip) == 1 {
            let _ = ledger.quarantine(key, (ip, conflict.mac, &conflict.node), cluster.now);
        }
    }
}

/// Collects the MAC addresses of other hosts that running agents have seen using their VIPs. The key is the VIP and the
/// reporting node.
fn collect_duplicates<'a>(agents: &'a BTreeMap<String, AgentView<'_>>) -> BTreeMap<(IpAddr, &'a str), Mac> {
    let mut duplicates = BTreeMap::new();
    for (node, agent) in agents
        .iter()
        .filter(|(_, agent)| agent.liveness == AgentLiveness::Reporting)
    {
        for entry in agent.status.iter().flat_map(|status| &status.duplicates).take(MAX_VIPS) {
            if let (Ok(ip), Ok(mac)) = (entry.ip.parse(), entry.mac.parse()) {
                duplicates.insert((ip, node.as_str()), mac);
            }
        }
    }
    duplicates
}

/// Whether a Service requests a static IP that it can't get, even after other Services release the addresses that they
/// no longer request.
fn has_blocked_static_ip(ledger: &Ledger, request: &AddressRequest) -> bool {
    let unmet = ledger.unmet_requests();
    let Some(missing) = unmet.get(&request.service).filter(|missing| !missing.pinned.is_empty()) else {
        return false;
    };

    let is_being_vacated = |ip: &IpAddr| ledger.services_holding(*ip).any(|holder| unmet.is_leaving(holder, *ip));
    match decide_addresses(ledger, request, ledger.addresses_of(&request.service)) {
        Ok(grant) => grant
            .shortfall
            .is_some_and(|shortfall| matches!(shortfall.cause(), Refusal::NamespaceLimit { .. })),
        Err(refusal) if matches!(refusal.cause(), Refusal::Deadlock { .. }) => true,
        Err(_) => !missing.pinned.iter().any(is_being_vacated),
    }
}

/// Returns why a Service lacks a requested address, from its condition or by simulating the allocator's decision.
pub(super) fn pending_reason(key: &ServiceKey, managed: &ServiceView<'_>, ledger: &Ledger) -> Option<PendingReason> {
    let condition = ServiceRecord::read(managed.service).allocated();
    let failed = condition.filter(|condition| condition.status == "False");
    let request = match (&managed.ownership, &managed.request_result) {
        (IngressOwnership::Overwritten { .. }, _) => return failed.map(|failed| pending_from_condition(failed, None)),
        (IngressOwnership::Foreign(_), _) | (_, ParsedService::Unmanaged | ParsedService::OtherType(_)) => return None,
        (_, ParsedService::Invalid(_, refusal)) => return Some(pending_from_refusal(refusal, failed)),
        (_, ParsedService::Request(request)) => request,
    };

    // Use the Service's condition, because only the allocator knows whether it can read the namespace.
    if let Some(failed) = failed.filter(|failed| failed.reason == "NamespaceUnknown") {
        return Some(pending_from_condition(failed, request.foreign_source(false)));
    }

    let held = ledger.addresses_of(key);
    let is_assigned = condition.is_some_and(|condition| condition.status == "True" && condition.reason == "Assigned");
    // With `check -f`, the condition describes the old request, so it may say Assigned although the new static IP or
    // group is blocked.
    if is_assigned && !held.is_empty() && !request.is_changing_groups && !has_blocked_static_ip(ledger, request) {
        return None;
    }

    match decide_addresses(ledger, request, held) {
        Ok(grant) => grant.shortfall.map(|shortfall| PendingReason {
            is_partial: true,
            reason: "Incomplete".to_owned(),
            ..pending_from_refusal(&shortfall, failed)
        }),
        // Use the Service's condition, because only the allocator knows the IPAM provider's response.
        Err(Refusal::Awaited { .. }) => {
            failed.map(|failed| pending_from_condition(failed, request.foreign_source(true)))
        }
        Err(refusal) => Some(pending_from_refusal(&refusal, failed)),
    }
}

/// Finds the settings in a Service's request that don't match the addresses that the allocator lets it keep.
pub(super) fn unapplied_settings(
    key: &ServiceKey,
    managed: &ServiceView<'_>,
    ledger: &Ledger,
) -> Option<UnappliedSettings> {
    if managed.ownership.has_foreign_entries() || managed.refusal().is_some() {
        return None;
    }
    let request = managed.request()?;
    let held = ledger.addresses_of(key);

    let mut grant = match decide_addresses(ledger, request, held) {
        Ok(grant) => grant,
        Err(_) if request.re_evaluate => return None,
        Err(_) => keep_addresses(ledger, key, held.to_vec()),
    };
    // Only the allocation record on the Service shows which IPAM provider an address came from.
    for (ip, origin) in grant.addresses.iter().zip(&mut grant.origins) {
        let recorded = managed
            .vips
            .iter()
            .find(|vip| vip.ip == *ip)
            .and_then(|vip| vip.group.clone());
        let provider = recorded.filter(|group| ledger.group(group).is_some_and(Group::is_external));
        *origin = origin.take().or(provider);
    }
    UnappliedSettings::find(ledger, managed.service, request, &grant)
}

fn granted_addresses(managed: &ServiceView<'_>, ledger: &Ledger, key: &ServiceKey) -> Granted {
    if let Some(granted) = ServiceRecord::read(managed.service).granted() {
        return granted;
    }

    let ips = match &managed.ownership {
        IngressOwnership::Managed(ips) | IngressOwnership::Adopted(ips) => ips.clone(),
        _ => Vec::new(),
    };
    let retained = keep_addresses(ledger, key, ips);
    Granted {
        announce: retained.announce.unwrap_or(Announce::Auto),
        addresses: retained.addresses.into_iter().zip(retained.origins).collect(),
    }
}

/// Updates an announcement from the LBNode of the VIP's owner. If that LBNode no longer lists the VIP, the VIP is
/// marked as unannounced. This is needed because the allocator keeps naming the last owner until another node reports
/// the VIP.
fn apply_owner_report(
    announcement: &mut AnnouncementState,
    ip: IpAddr,
    announced_since: &BTreeMap<(IpAddr, &str), Option<Timestamp>>,
    agents: &BTreeMap<String, AgentView<'_>>,
) {
    let AnnouncementState::Local {
        node,
        since,
        stale_seconds,
        ..
    } = announcement
    else {
        return;
    };
    let Some(agent) = agents.get(node) else { return };

    match (announced_since.get(&(ip, node.as_str())), agent.status) {
        (Some(reported_since), _) => {
            *since = *reported_since;
            if let AgentLiveness::Stale(seconds) = agent.liveness {
                *stale_seconds = Some(seconds);
            }
        }
        // An LBNode lists at most MAX_VIPS addresses. If the node has more, a missing address may still be announced.
        (None, Some(status)) if usize::try_from(status.local).is_ok_and(|local| local <= MAX_VIPS) => {
            *announcement = AnnouncementState::Nobody {
                reason: "Unannounced".to_owned(),
                message: format!(
                    "no node reports that it announces it, and {node} did last. kubectl purelb check shows node \
                     problems"
                ),
            };
        }
        (None, _) => {}
    }
}

fn announcements_from_reports(announced: &record::Announced) -> BTreeMap<IpAddr, AnnouncementState> {
    let convert = |reported: &record::Announcer| match reported {
        record::Announcer::Local { node, interface } => AnnouncementState::local(node, interface),
        record::Announcer::Routed { remark } => AnnouncementState::Routed { remark: remark.clone() },
        record::Announcer::Nobody { reason, why: message } => AnnouncementState::Nobody {
            reason: (*reason).to_owned(),
            message: message.clone(),
        },
    };
    announced
        .0
        .iter()
        .map(|(ip, reported)| (*ip, convert(reported)))
        .collect()
}

/// Reads the announcing nodes from a Service's condition. This is the fallback for users who may not read LBNodes.
fn announcements_from_condition(service: &Service) -> BTreeMap<IpAddr, AnnouncementState> {
    let record = ServiceRecord::read(service);
    let Some(condition) = record.announced() else {
        return BTreeMap::new();
    };

    let entries = record.announcements().into_iter().map(|(ip, entry)| {
        let announcement = match entry {
            AnnouncedEntry::Local(node, interface) => AnnouncementState::local(&node, &interface),
            AnnouncedEntry::Routed(remark) => AnnouncementState::Routed {
                remark: remark.map(ToOwned::to_owned),
            },
            AnnouncedEntry::Nobody(message) => AnnouncementState::Nobody {
                reason: condition.reason.clone(),
                message: message.to_owned(),
            },
        };
        (ip, announcement)
    });
    entries.collect()
}

fn pending_from_refusal(refusal: &Refusal, failed: Option<&Condition>) -> PendingReason {
    let condition = failed.filter(|condition| condition.reason == refusal.condition_reason());
    PendingReason {
        reason: refusal.condition_reason().to_owned(),
        message: refusal.to_string(),
        since: condition.map(|condition| condition.last_transition_time.0),
        is_partial: false,
        group: refusal.group().map(ToOwned::to_owned),
        foreign_annotation: refusal.annotation(),
    }
}

fn pending_from_condition(condition: &Condition, foreign_annotation: Option<&'static str>) -> PendingReason {
    PendingReason {
        reason: condition.reason.clone(),
        message: condition.message.clone(),
        since: Some(condition.last_transition_time.0),
        is_partial: false,
        group: None,
        foreign_annotation,
    }
}
