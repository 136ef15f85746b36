//! `explain`: says whether a Service works, and describes it or an address.

mod counted_traffic;
mod namespace_hints;
mod summary;

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Result, bail};
use crds::event::sanitize_line;
use crds::lbnode::DsrStatus;
use crds::lbnodeagent::HIDDEN_INTERFACE;
use crds::record::ServiceRecord;
use crds::service::{ingress, is_load_balancer};
use crds::servicegroup::Group;
use crds::{Announce, Family, ServiceKey, annotations, conflict, source_ranges};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::request::ParsedService;
use decisions::endpoint_slice::UDP;
use decisions::placement::eligibility::RestrictionReason;
use decisions::placement::hiding::{HidingObstacle, HidingReason};
use decisions::placement::plan::{DsrMode, ManagedService, UnannouncedReason, prefers_pod_node};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use serde::Serialize;

pub use self::summary::{Summary, summarize_service};
use crate::cluster::snapshot::{parse_service_key, parse_service_target};
use crate::cluster::subject::Subject;
use crate::commands::events;
use crate::finding::{self, CodeProperty, Diagnosis, Finding, Scope, Severity};
use crate::output::render::{
    Report, TextColor, TextStyle, TextTable, describe_dsr_state, failed_read_lines, format_age, format_count, join_all,
    join_first, or_dash, pluralize, shell_command, terminal_line, text_if,
};
use crate::view::verdict::{Health, Verdict};
use crate::view::{AgentView, AnnouncementState, AssignedVip, ClusterView, ElectionResult, ServiceView, Symptom};

const MAX_LISTED_PORTS: usize = 6;

/// The facts that `explain` shows, in display order. Each entry has a JSON label, a title, and a flag that marks the
/// fact as a detail. For a healthy Service, details are shown only with `-o wide`.
const FACT_TITLES: [(&str, &str, bool); 16] = [
    ("asked", "Request", true),
    ("given", "Address", false),
    ("group", "Group", false),
    ("announced", "Node", false),
    ("hidden", "Hidden", false),
    ("standby", "Standby", false),
    ("election", "Election", true),
    ("no part", "Ineligible", true),
    ("held back", "Held back", false),
    ("moved", "Moves", true),
    ("ports", "Ports", false),
    ("allowed", "Allowed", false),
    ("traffic", "Endpoints", false),
    ("policy", "Policy", false),
    ("forwarding", "DSR", false),
    ("counted", "Traffic", false),
];

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Explanation {
    object: String,
    headline: String,
    next_step: String,
    /// The worst finding that doesn't explain the symptom.
    #[serde(skip_serializing_if = "Option::is_none")]
    also: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    symptom: Option<Symptom>,
    verdict: Verdict,
    /// The IP family that the verdict applies to, if the other family has a better verdict.
    #[serde(skip_serializing_if = "Option::is_none")]
    family: Option<Family>,
    /// The Service's health, judged only by the traffic counters.
    traffic_health: Health,
    health: Health,
    /// Determines the exit code. The traffic counters never affect it.
    #[serde(rename = "well")]
    is_healthy: bool,
    /// The state of each of the four steps that a Service needs to work (see `ServiceStage`). The list is empty unless
    /// the allocator serves the Service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<ServiceStage>,
    /// The state that the `traffic` step has if the counters are ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    endpoint_state: Option<StageState>,
    facts: FactList,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    traffic: Vec<counted_traffic::PortRow>,
    #[serde(skip)]
    traffic_table: Option<TextTable>,
    findings: Vec<Finding>,
    /// Commands that correct the problems.
    commands: Vec<String>,
    events: Vec<events::EventRow>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    failed_reads: Vec<String>,
}

/// One step that a Service needs to work: its request is valid (`asked`), it has an address (`given`), a node announces
/// the address (`announced`), or its Pods respond (`traffic`).
#[derive(Debug, Serialize)]
struct ServiceStage {
    name: &'static str,
    state: StageState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum StageState {
    #[serde(rename = "well")]
    Healthy,
    /// The step is pending or incomplete.
    #[serde(rename = "waits")]
    Pending,
    #[serde(rename = "wrong")]
    Failed,
}

#[derive(Debug, Serialize)]
struct LabeledFact {
    #[serde(rename = "about")]
    label: &'static str,
    title: &'static str,
    #[serde(rename = "said")]
    text: String,
}

const MAX_EVENTS: usize = 8;

/// Explains an address, `namespace/name`, or a name in `namespace`.
///
/// # Errors
/// If there is no such Service.
pub fn explain_target(view: &ClusterView<'_>, target: &str, namespace: &str) -> Result<ExplainReport> {
    if let Ok(ip) = target.parse::<IpAddr>() {
        let items = explain_address(view, ip)?;
        return Ok(ExplainReport { items });
    }

    // Try the target as NAMESPACE/NAME first, because a prefix such as `services/` can be kubectl's resource name or a
    // namespace.
    let literal = Some(parse_service_key(target, namespace)).filter(|key| view.cluster.find_service(key).is_some());
    let key = literal.unwrap_or_else(|| parse_service_target(target, namespace));
    if view.cluster.find_service(&key).is_some() {
        let items = vec![explain_service(view, &key)];
        return Ok(ExplainReport { items });
    }

    let keys = view.cluster.services.iter().map(ServiceKey::of);
    let same_name = join_first(keys.filter(|other| other.name == key.name), 4, " or ");
    let hint = text_if(!same_name.is_empty(), format!(". Did you mean {same_name}?"));
    bail!("there is no Service {key}{hint}")
}

#[derive(Debug, Default, Serialize)]
struct FactList(Vec<LabeledFact>);

impl FactList {
    fn add(&mut self, label: &'static str, text: impl AsRef<str>) {
        let text = sanitize_line(text.as_ref()).into_owned();
        let title = FACT_TITLES.iter().find(|it| it.0 == label).map_or(label, |it| it.1);
        self.0.push(LabeledFact { label, title, text });
    }
}

fn explain_service(view: &ClusterView<'_>, key: &ServiceKey) -> Explanation {
    let latest_first = events::service_events(view, key).into_iter().rev();
    let mut explanation = Explanation {
        object: format!("Service {key}"),
        events: latest_first.take(MAX_EVENTS).collect(),
        failed_reads: view.cluster.failed_read_messages(),
        ..Explanation::default()
    };
    let service = view.cluster.find_service(key).filter(|it| is_load_balancer(it));
    if let (Some(service), false) = (service, view.cluster.was_read("servicegroups")) {
        let facts = &mut explanation.facts;
        facts.add("given", or_dash(Some(join_all(ingress(service), ", "))));
        let announced = ServiceRecord::read(service).announced();
        facts.add("announced", or_dash(announced.map(|condition| &condition.message)));
        add_endpoint_facts(facts, view, key, service, false);
        let (summary, is_healthy) = summary::summarize_conditions(view, key, service);
        return explanation.with_summary(summary, is_healthy);
    }
    let Some(managed) = view.services.get(key) else {
        (explanation.headline, explanation.findings) = explain_unmanaged(view, key);
        explanation.is_healthy = Severity::Error.count_in(&explanation.findings) == 0;
        if let Some(finding) = explanation.findings.iter().find(|it| it.code == finding::PLB428) {
            (explanation.health, explanation.next_step) =
                (Health::Degraded, format!("{}: {}.", finding.code, finding.message));
        }
        return explanation;
    };

    explanation.findings = related_findings(view, key, managed);
    let diagnosis = Diagnosis::new(view, key, managed);
    let has_split_brain = explanation.findings.iter().any(Finding::is_split_brain);
    let facts = &mut explanation.facts;
    add_request_facts(facts, view, managed);
    add_allocation_facts(facts, view, managed);
    let knows_nodes = view.cluster.was_read("nodes") && view.cluster.was_read("lbnodes");
    for vip in &managed.vips {
        let prefix = text_if(managed.vips.len() > 1, format!("{}: ", vip.ip));
        facts.add("announced", prefix + &describe_announcement(view, vip, has_split_brain));
        add_hiding_fact(facts, view, vip);
        if vip.announcement != AnnouncementState::External && knows_nodes {
            add_election_facts(facts, view, vip);
            add_held_back_nodes(facts, view, vip.ip);
        }
    }
    let has_strict_policy = explanation.findings.iter().any(|it| it.code == finding::PLB452);
    add_endpoint_facts(facts, view, key, managed.service, has_strict_policy);
    add_dsr_facts(facts, view, key, managed);
    add_rack_fact(facts, view, managed);
    if !managed.vips.is_empty() {
        let rows = counted_traffic::port_rows(view, key);
        let period = view.counted_period(key, false);
        for line in counted_traffic::describe(period, &rows, view.service_traffic_gaps(key, managed)) {
            facts.add("counted", line);
        }
        explanation.traffic_table = (!rows.is_empty()).then(|| counted_traffic::build_table(view, key, &rows));
        explanation.traffic = rows;
        let port = &diagnosis.port;
        (explanation.verdict, explanation.family, explanation.traffic_health) =
            (port.verdict, port.family, port.health);
    }
    add_move_facts(facts, view, managed);

    explanation.symptom = Some(diagnosis.symptom);
    explanation.steps = service_stages(&diagnosis);
    explanation.endpoint_state = Some(endpoint_stage(&diagnosis));
    explanation.commands = suggested_commands(view, key, managed);
    let is_healthy = !explanation.findings.iter().any(|it| is_fatal(it, managed));
    let summary = summary::summarize(&diagnosis, &explanation.findings);
    explanation.with_summary(summary, is_healthy)
}

/// Whether a finding makes `explain` exit with an error. A fault on one next hop or on one Pod's node doesn't, because
/// other nodes can serve the clients. If no working node is left, a separate finding about the Service reports that.
fn is_fatal(finding: &Finding, managed: &ServiceView<'_>) -> bool {
    let owns_vip = |node: &String| {
        managed
            .vips
            .iter()
            .any(|vip| vip.announcement.owner() == Some(node.as_str()))
    };
    let breaks_owned_vip =
        |nodes: &[String]| finding.code.has(CodeProperty::BreaksOwnedVips) && nodes.iter().any(owns_vip);
    let is_announced = !managed.vips.is_empty() && !managed.vips.iter().any(AssignedVip::is_unannounced);
    let affects_all_clients = match &finding.scope {
        Scope::Announcers(nodes) if is_announced => breaks_owned_vip(nodes),
        Scope::NextHop(..) | Scope::Subnets(..) => false,
        Scope::DataPath(nodes) => breaks_owned_vip(nodes),
        _ => true,
    };
    finding.severity == Severity::Error && affects_all_clients
}

impl Explanation {
    fn with_summary(mut self, summary: Summary, is_healthy: bool) -> Self {
        let to_sentence = |text: String| {
            let needs_stop = !text.is_empty() && !text.ends_with(['.', '?']);
            sanitize_line(&text).into_owned() + &text_if(needs_stop, ".")
        };
        [self.headline, self.next_step] = [summary.headline, summary.next_step].map(to_sentence);
        self.also = summary.also.map(to_sentence);
        (self.health, self.is_healthy) = (summary.health, is_healthy);
        self
    }
}

fn service_stages(diagnosis: &Diagnosis<'_>) -> Vec<ServiceStage> {
    let managed = diagnosis.managed;
    let requested = match &managed.request_result {
        ParsedService::Invalid(..) => StageState::Failed,
        _ => StageState::Healthy,
    };
    let assigned = match &managed.pending {
        Some(pending) if !pending.is_partial => StageState::Failed,
        Some(_) => StageState::Pending,
        None if managed.vips.is_empty() || managed.has_unapplied_request() => StageState::Pending,
        None => StageState::Healthy,
    };

    let announcements = managed.vips.iter().map(|vip| match &vip.announcement {
        _ if vip.duplicate_host.is_some() => StageState::Failed,
        AnnouncementState::Routed { remark: Some(_) } | AnnouncementState::Unreported => StageState::Pending,
        announcement if announcement.is_announced() => StageState::Healthy,
        _ => StageState::Failed,
    });
    let announced = announcements.max().unwrap_or(StageState::Pending);

    let counted = match diagnosis.port.health {
        Health::Failing => StageState::Failed,
        Health::Degraded => StageState::Pending,
        Health::Healthy | Health::Unknown => StageState::Healthy,
    };

    let steps = [
        ("asked", requested),
        ("given", assigned),
        ("announced", announced),
        ("traffic", counted.max(endpoint_stage(diagnosis))),
    ];
    steps.map(|(name, state)| ServiceStage { name, state }).into()
}

fn endpoint_stage(&Diagnosis { view, key, managed, .. }: &Diagnosis<'_>) -> StageState {
    match view.announced_service(key) {
        _ if view.reaches_no_pod(key, managed) => StageState::Failed,
        _ if !view.unresolved_target_ports(managed.service).is_empty() => StageState::Failed,
        _ if view.endpoint_fault(key).is_some() => match view.health_without_pods(key) {
            Health::Failing => StageState::Failed,
            _ => StageState::Pending,
        },
        Some(service) if service.has_endpoints || !service.endpoint_nodes.is_empty() => StageState::Healthy,
        _ => StageState::Pending,
    }
}

/// The findings of `check` that can affect a Service.
fn related_findings(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<Finding> {
    let mut findings = finding::collect_findings(view);
    findings.retain(|finding| finding.scope.includes(view, key, managed));
    // During split brain, the other host that PLB431 reports is most likely another node.
    if findings.iter().any(Finding::is_split_brain) {
        findings.retain(|finding| finding.code != finding::PLB431);
    }
    findings
}

fn explain_unmanaged(view: &ClusterView<'_>, key: &ServiceKey) -> (String, Vec<Finding>) {
    let Some(service) = view.cluster.find_service(key) else {
        return (format!("there is no Service {key}."), Vec::new());
    };

    let spec = service.spec.as_ref();
    let type_ = spec.and_then(|spec| spec.type_.as_deref()).unwrap_or("ClusterIP");
    if !is_load_balancer(service) {
        let headline = format!("{key} is of type {type_}: only Services of type LoadBalancer get an address.");
        return (headline, Vec::new());
    }

    let mut findings = finding::collect_findings(view);
    findings.retain(|finding| finding.subject == Subject::from(key));
    let class = spec.and_then(|spec| spec.load_balancer_class.as_deref());
    let headline = match class {
        Some(class) => format!(
            "{key} has the class {class}, so another controller handles it. The classes of this load balancer are {}.",
            view.classes.names().join(" and ")
        ),
        None if !view.classes.serves(None) => format!(
            "{key} has no loadBalancerClass, and the allocator only handles Services with one (DEFAULT_ANNOUNCER is \
             not {}).",
            annotations::BRAND
        ),
        None => format!("{key} gets no address, because it has no cluster IP."),
    };
    (headline, findings)
}

fn add_request_facts(facts: &mut FactList, view: &ClusterView<'_>, managed: &ServiceView<'_>) {
    if let ParsedService::Invalid(_, refusal) = &managed.request_result {
        facts.add("asked", refusal.to_string());
    }
    let Some(request) = managed.request() else { return };

    let group = view.ledger.namespace_rules().explain_selection(request);
    let families = join_all(&request.families, " and ");
    let families = if families.is_empty() { "one address" } else { &families };
    let fallback = text_if(request.may_degrade, ", or one of them");
    let sharing = request.claim.sharing_key();
    let sharing = sharing.map_or_else(String::new, |key| format!(", shared with key {key}"));
    let former = format!("; prefers its former {}", join_first(&request.former, 4, ", "));
    let former = text_if(!request.former.is_empty(), &former);
    facts.add("asked", format!("{group}; {families}{fallback}{sharing}{former}"));
}

fn add_allocation_facts(facts: &mut FactList, view: &ClusterView<'_>, managed: &ServiceView<'_>) {
    for vip in &managed.vips {
        facts.add("given", format!("{} {}", vip.ip, describe_origin(view, managed, vip)));
    }

    if managed.vips.is_empty()
        && managed.pending.is_none()
        && let Some(request) = managed.request()
        && let Ok(grant) = decide_addresses(&view.ledger, request, &[])
    {
        let ips = join_first(&grant.addresses, 4, ", ");
        facts.add("given", format!("nothing yet. The allocator would assign {ips}"));
    }
}

fn describe_origin(view: &ClusterView<'_>, managed: &ServiceView<'_>, vip: &AssignedVip) -> String {
    let Some(name) = &vip.group else {
        return "from a group that no longer exists".to_owned();
    };

    let mut pools = view.ledger.group(name).into_iter().flat_map(Group::pools);
    let origin = match pools.find(|pool| pool.range.contains(vip.ip)) {
        Some(pool) => {
            let usage = view.ledger.usage(name, Family::of(vip.ip));
            let free = format_count(usage.free);
            let namespace = managed.service.metadata.namespace.as_deref().unwrap_or_default();
            let limit = view.ledger.usage_of_limit(namespace, name, Family::of(vip.ip));
            let limit = limit.map(|(used, limit)| format!(", the namespace has {used} of {limit}"));
            format!(
                "from group {name} ({}, {free} free{})",
                pool.text,
                limit.unwrap_or_default()
            )
        }
        None if view.ledger.old_prefix_address(vip.ip).is_some() => format!("from an old prefix of group {name}"),
        None => format!("from group {name}, which no longer contains it"),
    };

    let owner = view.ledger.reservations().owner_of(vip.ip);
    let origin = origin + &owner.map(|owner| format!(", reserved for {owner}")).unwrap_or_default();
    match view.ledger.holder_count(vip.ip) {
        0 | 1 => origin,
        holders => format!("{origin}, shared with {}", pluralize(holders - 1, "Service")),
    }
}

fn describe_announcement(view: &ClusterView<'_>, vip: &AssignedVip, has_split_brain: bool) -> String {
    let ip = vip.ip;
    match &vip.announcement {
        AnnouncementState::Local {
            node,
            interface,
            since,
            stale_seconds,
        } => {
            let mut text = format!("{node}, {interface}");
            text.extend(since.map(|since| format!(", for {}", view.age_text(since))));
            text.extend(stale_seconds.map(|age| format!("; its agent has not reported for {}", format_age(age))));
            text
        }
        AnnouncementState::Routed { remark } => {
            let remark = remark.as_ref().map(|remark| format!("; {remark}")).unwrap_or_default();
            let nodes = text_if(view.cluster.was_read("lbnodes"), describe_next_hops(view, ip));
            format!("routed{nodes}{remark}")
        }
        AnnouncementState::Nobody { reason, .. } if has_split_brain && reason == conflict::REASON => {
            "unknown: the nodes disagree".to_owned()
        }
        AnnouncementState::Nobody { message, .. } => format!("none: {message}"),
        AnnouncementState::Unreported => "none yet".to_owned(),
        AnnouncementState::External => "left to another program, because no agents are installed".to_owned(),
    }
}

/// Says why the owner hides a VIP, or can't.
fn add_hiding_fact(facts: &mut FactList, view: &ClusterView<'_>, vip: &AssignedVip) {
    let owner = vip.announcement.owner().and_then(|owner| view.agents.get(owner));
    let Some(status) = owner.and_then(|owner| owner.status) else {
        return;
    };
    let ip = vip.ip;
    let mut announced = status.announcing.iter().flat_map(|entry| &entry.addresses);
    let entry = announced.find(|entry| entry.ip.parse() == Ok(ip));

    if let Some(reason) = entry.and_then(|entry| entry.hidden.as_deref()) {
        let cause = reason.parse().map_or(reason, |it: HidingReason| it.description());
        facts.add("hidden", format!("{ip} is on {HIDDEN_INTERFACE}, because {cause}"));
    } else if let Some(obstacle) = entry.and(status.hiding.as_ref()).and_then(|it| it.obstacle.as_deref())
        && ip.is_ipv4()
        && obstacle.parse() != Ok(HidingObstacle::NoLinkLocalAddress)
    {
        let cause = obstacle.parse().map_or(obstacle, |it: HidingObstacle| it.description());
        facts.add("hidden", format!("{ip} can't be hidden, because {cause}"));
    }
}

fn describe_next_hops(view: &ClusterView<'_>, ip: IpAddr) -> String {
    let statuses: Vec<_> = view.next_hops(ip).filter_map(|(_, agent)| agent.status).collect();
    let with_daemon = statuses.iter().filter(|status| status.routing_daemon.is_some());
    if with_daemon.clone().next().is_none() {
        return format!(", held by {}", pluralize(statuses.len(), "node"));
    }

    let covers_ip = |text: &str| {
        text.parse::<crds::pool::AddressRange>()
            .is_ok_and(|range| range.contains(ip))
    };
    let advertising = with_daemon.filter(|status| !status.unadvertised.iter().any(|it| covers_ip(&it.ip)));
    let stopped = view.stopped_next_hops(ip).count();
    let stopped = text_if(stopped > 0, format!(", {stopped} without a running agent"));
    format!(", advertised by {}{stopped}", pluralize(advertising.count(), "node"))
}

fn add_election_facts(facts: &mut FactList, view: &ClusterView<'_>, vip: &AssignedVip) {
    let ip = vip.ip;
    let elect = |without: Option<&str>| view.run_elections(without, Some(&[ip])).remove(&ip);
    let owner = match elect(None) {
        Some(ElectionResult::Node(owner)) => owner,
        Some(ElectionResult::Nobody(reason)) => {
            return facts.add("election", format!("{ip}: {}", reason.description()));
        }
        _ => return,
    };

    // The owner knows better than the plugin which nodes are alive, so the standby that it reports takes precedence.
    let state = view.cluster.program_states.vip_state(&owner, ip);
    let reported = state.and_then(|state| state.standby.clone()).map(ElectionResult::Node);
    let standby = match reported.or_else(|| elect(Some(&owner))) {
        Some(ElectionResult::Node(node)) => Some(node),
        _ => None,
    };
    facts.add("standby", standby.as_deref().unwrap_or("none is eligible"));

    let order = view.ranking_for_vip(ip);
    let reason = match view.ranked_candidates(ip).first() {
        Some(first) if *first != owner => format!(" ({})", explain_owner(view, ip, &owner, first)),
        _ => String::new(),
    };
    let order = join_first(order, 6, " < ");
    facts.add("election", format!("{order} → {owner}{reason}"));
    if let Some(probe) = standby.and_then(|node| describe_probe(view, &node, &owner, ip)) {
        facts.add("election", probe);
    }

    let nodes = view.agents.iter().filter(|(_, agent)| agent.node.is_some());
    let ineligible = nodes.filter_map(|(name, agent)| describe_ineligible(view, name, agent, ip));
    let ineligible = join_first(ineligible, 4, ", ");
    if !ineligible.is_empty() {
        facts.add("no part", ineligible);
    }
}

/// Explains why the owner won the election although the node `first` ranks higher by health, preferences and hash.
fn explain_owner(view: &ClusterView<'_>, ip: IpAddr, owner: &str, first: &str) -> String {
    let has_more_pods = view
        .api_cache
        .managed_services()
        .services_with_vip(ip)
        .any(|(_, service)| {
            prefers_pod_node(view.api_cache.groups(), service)
                && service.has_pod_on(owner)
                && !service.has_pod_on(first)
        });
    let failed = join_first(view.nodes_with_dsr_failure(), 4, ", ");

    if has_more_pods && !failed.is_empty() {
        format!("it has a Pod, which is required because DSR failed recently on {failed}")
    } else if view.stays_with_holder(ip) {
        "preempt: false".to_owned()
    } else if has_more_pods {
        "it has a Pod".to_owned()
    } else {
        "by endpoints or labels".to_owned()
    }
}

/// Adds the nodes whose agents would announce a VIP, but hold back because of their own connectivity problems.
fn add_held_back_nodes(facts: &mut FactList, view: &ClusterView<'_>, ip: IpAddr) {
    let states = &view.cluster.program_states;
    for reason in [
        RestrictionReason::Isolated.description(),
        RestrictionReason::Partitioned.description(),
        RestrictionReason::NoReplyOnLink.description(),
        UnannouncedReason::HolderUnknown.description(),
    ] {
        let why_not = |node: &str| states.vip_state(node, ip)?.why_not.as_deref();
        let nodes = states.agents.keys().filter(|node| why_not(node) == Some(reason));

        let nodes = join_first(nodes, 4, ", ");
        if !nodes.is_empty() {
            facts.add("held back", format!("{ip} on {nodes}: {reason}"));
        }
    }
}

/// Returns the node's name and the reason if the node isn't a candidate for an address.
fn describe_ineligible(view: &ClusterView<'_>, name: &str, agent: &AgentView<'_>, ip: IpAddr) -> Option<String> {
    let reason = match agent.can_announce() {
        _ if view.dead_nodes.contains(name) => "unreachable".to_owned(),
        true if view.has_subnet_for(agent, ip) => return None,
        _ if agent.is_excluded => "excluded by its label or a taint".to_owned(),
        true => explain_missing_subnet(view, name, ip),
        false => "its agent is not running".to_owned(),
    };
    Some(format!("{name} ({reason})"))
}

/// Describes a standby's probe of the owner, if the standby reports it.
fn describe_probe(view: &ClusterView<'_>, prober: &str, owner: &str, ip: IpAddr) -> Option<String> {
    let probe = view.probe_of_owner(prober, owner, ip)?;
    let since = probe.since.as_ref();
    let since = since.map_or_else(String::new, |since| format!(" for {}", view.age_text(since.0)));

    let result = match probe.verdict.as_str() {
        "agent" => "its agent answers",
        "kernel" => "only its kernel answers",
        "silent" => "it no longer answers",
        _ => "it has not answered yet",
    };
    Some(format!("the standby has monitored the owner{since}: {result}"))
}

/// Explains why a node lacks the subnet of an address. Names the unused interface that has it, if there is one.
fn explain_missing_subnet(view: &ClusterView<'_>, node: &str, ip: IpAddr) -> String {
    let agent = view.cluster.program_states.agents.get(node);
    for interface in agent.into_iter().flat_map(|agent| &agent.interfaces) {
        let mut subnets = interface.subnets.iter().filter_map(|net| net.parse::<IpNet>().ok());
        if let Some(reason) = &interface.why_not
            && subnets.any(|net| net.contains(&ip))
        {
            return format!("{} has the subnet, and {reason}", interface.name);
        }
    }
    "it does not have the subnet".to_owned()
}

fn add_endpoint_facts(
    facts: &mut FactList,
    view: &ClusterView<'_>,
    key: &ServiceKey,
    service: &Service,
    has_strict_policy: bool,
) {
    let ports = view.service_ports(key).map(|(port, protocol)| {
        let target = or_dash(view.target_port(key, port, protocol));
        format!("{port}/{protocol} → targetPort {target}")
    });
    facts.add("ports", join_first(ports, MAX_LISTED_PORTS, ", "));
    if let Some(ranges) = source_ranges::describe_ranges(service) {
        facts.add("allowed", ranges);
    }

    let selector = view.cluster.full_specs.get(key).and_then(|spec| spec.selector.as_ref());
    let labels = selector.into_iter().flatten();
    let selector = join_first(labels.map(|(name, value)| format!("{name}={value}")), 8, ",");
    let selector = text_if(!selector.is_empty(), format!(" (selector {selector})"));
    facts.add("traffic", describe_endpoints(view, key, service) + &selector);

    let spec = service.spec.as_ref();
    let policy = spec.and_then(|spec| spec.external_traffic_policy.as_deref());
    let policy = policy.unwrap_or("Cluster");
    let source_address = match (policy, view.cluster.network_plugins.cilium_mode.as_deref()) {
        ("Local", _) => "Pods see the client source IP",
        (_, Some("dsr")) => "Pods see the client source IP, because Cilium uses DSR",
        (_, Some("hybrid")) => "Pods see the client source IP with TCP, because Cilium uses DSR for it",
        _ if has_strict_policy => "Pods see a node IP as the source, but NetworkPolicies see the client source IP",
        _ => "Pods see a node IP as the source, so a NetworkPolicy can't restrict clients",
    };
    facts.add("policy", format!("{policy}: {source_address}"));
}

fn describe_endpoints(view: &ClusterView<'_>, key: &ServiceKey, service: &Service) -> String {
    // A dual-stack Pod has an endpoint in each IP family, so take the larger family's count instead of the sum.
    let endpoints = view.api_cache.endpoints(key).flat_map(|slice| &slice.endpoints);
    let addresses = endpoints.filter(|it| it.is_ready).map(|it| it.address);
    let (v4, v6): (Vec<IpAddr>, Vec<_>) = addresses.partition(IpAddr::is_ipv4);
    let ready = v4.len().max(v6.len());

    let unresolved = view.unresolved_target_ports(service).len();
    match view.announced_service(key).map(|service| &*service.endpoint_nodes) {
        _ if !view.cluster.was_read("endpointslices") => "unknown".to_owned(),
        _ if unresolved > 0 && unresolved == view.service_ports(key).count() => {
            "no ready endpoint has the targetPort".to_owned()
        }
        None | Some([]) => format!("{ready} ready"),
        Some([node]) => format!("{ready} ready on {node}"),
        Some(nodes) => format!("{ready} ready on {} nodes", nodes.len()),
    }
}

/// Adds facts that say whether the nodes that receive the Service's packets use DSR for new connections.
fn add_dsr_facts(facts: &mut FactList, view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) {
    let Some(service) = view.announced_service(key) else {
        return;
    };
    let mut states = managed.vips.iter().map(|vip| &vip.announcement);
    let owners: Vec<&str> = states.clone().filter_map(AnnouncementState::owner).collect();
    let is_routed = states.any(AnnouncementState::is_routed);

    let mode = DsrMode::for_service(view.api_cache.groups(), service);
    let off_state = view.why_service_lacks_dsr(key).map(|cause| format!("off: {cause}"));
    let service_state = off_state.as_deref();

    let fallback_nodes = add_fallback_facts(facts, view, service);
    let mut by_status = view.nodes_by_dsr();
    by_status.retain_mut(|(_, nodes)| {
        nodes.retain(|node| (is_routed || owners.contains(node)) && !fallback_nodes.contains(node));
        !nodes.is_empty() && (service_state.is_some() || service.ports.iter().any(|port| mode.is_safe_for(port)))
    });
    for (status, nodes) in &by_status {
        let state = service_state.unwrap_or_else(|| match mode {
            _ if service.has_ftp_port() => "off: FTP needs all its ports on the same Pod",
            DsrMode::Always if status.is_overridable() => "on: its group has directServerReturn: true",
            _ => describe_dsr_state(status),
        });
        let nodes = text_if(
            by_status.len() > 1 || !fallback_nodes.is_empty(),
            format!("{}: ", join_first(nodes, 2, ", ")),
        );
        facts.add("forwarding", nodes + state);
    }

    let is_off = service_state.is_some() || by_status.iter().any(|(status, _)| status.moves_break_connections());
    if let Some(owner) = owners.first().filter(|owner| service.has_pod_on(owner))
        && is_off
        && service.is_traffic_local
        && service.endpoint_nodes.len() > 1
    {
        facts.add(
            "forwarding",
            format!("only the Pods on {owner} get traffic, because the policy is Local"),
        );
    }

    if mode == DsrMode::Auto && service_state.is_none() && !by_status.is_empty() {
        add_excluded_pods_fact(facts, view, service);
    }

    let plain_ports = service.ports.iter().filter(|port| !mode.is_safe_for(port));
    for port in plain_ports.take(MAX_LISTED_PORTS).filter(|_| service_state.is_none()) {
        let cause = match port.protocol {
            _ if port.needs_conntrack_helper() => "it needs a conntrack helper",
            UDP => "the default for UDP",
            _ => "DSR supports only TCP and UDP",
        };
        facts.add("forwarding", format!("not used for port {} ({cause})", port.port));
    }
}

/// Says whether open connections survive when routers move them between the subnets of a routed Service's nodes.
fn add_rack_fact(facts: &mut FactList, view: &ClusterView<'_>, managed: &ServiceView<'_>) {
    const RISK: &str = "a drain, a failover, or a subnet's first or last Pod can reset open connections";

    let routed = managed.vips.iter().filter(|vip| vip.announcement.is_routed());
    let Some(lacking) = routed
        .filter_map(|vip| view.nodes_without_tunnel(vip.ip))
        .max_by_key(Vec::len)
    else {
        return;
    };
    let text = if lacking.is_empty() {
        "open connections survive a move between subnets, through the tunnel".to_owned()
    } else if view.active_agents().any(|(_, agent)| agent.has_tunnel()) {
        format!("the tunnel doesn't work on {}, so {RISK}", join_first(lacking, 2, ", "))
    } else if view
        .active_agents()
        .filter_map(|(_, agent)| agent.forwarding())
        .any(DsrStatus::moves_break_connections)
    {
        format!("its nodes are in several subnets, so {RISK}. The chart value lbnodeagent.rackTunnel needs working DSR")
    } else {
        format!("its nodes are in several subnets, so {RISK}. Set the chart value lbnodeagent.rackTunnel: true")
    };
    facts.add("forwarding", text);
}

/// Adds a fact for each port that nodes leave to kube-proxy, and returns those nodes.
fn add_fallback_facts<'a>(
    facts: &mut FactList,
    view: &'a ClusterView<'_>,
    service: &ManagedService,
) -> BTreeSet<&'a str> {
    let nodes_by_port = view.fallback_ports(service);
    for (port, nodes) in nodes_by_port.iter().take(MAX_LISTED_PORTS) {
        let nodes = join_first(nodes, 2, ", ");
        let message = format!(
            "{port} has fallen back to kube-proxy on {nodes}, because a NetworkPolicy or firewall admits nodes but not \
             clients"
        );
        facts.add("forwarding", message);
    }
    nodes_by_port.into_values().flatten().collect()
}

/// Explains why a failover breaks more connections if some of a Service's Pods are on excluded nodes.
fn add_excluded_pods_fact(facts: &mut FactList, view: &ClusterView<'_>, service: &ManagedService) {
    let cache = &view.api_cache;
    let stays_excluded = |name: &&str| cache.is_excluded(name) && !cache.is_draining(name);
    let nodes = service.endpoint_nodes.iter().map(AsRef::as_ref).filter(stays_excluded);
    let nodes = join_first(nodes, 2, ", ");
    if !service.is_traffic_local && !nodes.is_empty() {
        let message = format!(
            "kube-proxy chooses the Pod, because a node with a Pod is excluded from load balancers ({nodes}). A \
             failover can therefore break connections to Pods on other nodes, unless the group sets \
             directServerReturn: true"
        );
        facts.add("forwarding", message);
    }
}

fn add_move_facts(facts: &mut FactList, view: &ClusterView<'_>, managed: &ServiceView<'_>) {
    let mut moves = events::move_rows(view);
    moves.retain(|row| managed.vips.iter().any(|vip| row.address == Some(vip.ip)));
    if !moves.is_empty() {
        let latest = moves.iter().rev().take(3).map(events::EventRow::description);
        facts.add("moved", join_all(latest, " · "));
    }
}

/// Commands that correct the most common mistakes.
fn suggested_commands(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<String> {
    let mut commands = Vec::new();
    let annotate = |changes: &[&str]| {
        let service = ["kubectl", "annotate", "service", "-n", &key.namespace, &key.name];
        shell_command(&[&service, changes, &["--overwrite"]].concat())
    };

    for (misspelled, _) in managed.service.metadata.annotations.iter().flatten() {
        if let Some(annotations::IgnoredAnnotation::Misspelt { meant: Some(intended) }) =
            annotations::diagnose_ignored_key(misspelled)
        {
            commands.push(annotate(&[&format!("{misspelled}-"), &format!("{intended}=VALUE")]));
        }
    }

    let distance = |a: &str, b: &str| strsim::damerau_levenshtein(&a.to_lowercase(), &b.to_lowercase());
    if (managed.has_unapplied_request() || managed.pending.iter().any(|pending| pending.reason == "UnknownPool"))
        && let Some(requested) = managed.request().and_then(|request| request.groups.first())
        && view.ledger.group(requested).is_none()
        && let Some((similar, _)) = view.valid_groups().min_by_key(|(name, _)| distance(name, requested))
        && distance(similar, requested) < requested.len().min(3)
    {
        commands.push(annotate(&[&format!("{}={similar}", annotations::SERVICE_GROUP)]));
    }
    commands
}

fn explain_address(view: &ClusterView<'_>, ip: IpAddr) -> Result<Vec<Explanation>> {
    let holders: Vec<ServiceKey> = view.ledger.services_holding(ip).cloned().collect();
    if !holders.is_empty() {
        return Ok(holders.iter().map(|key| explain_service(view, key)).collect());
    }
    if !view.cluster.was_read("servicegroups") {
        bail!("no Service in this namespace has {ip}, and you may not read the pools. Choose a namespace with -n");
    }

    let mut facts = FactList::default();
    let headline = match view.ledger.pool_of(ip) {
        Some((group, pool)) => {
            facts.add("group", format!("{group}, range {}, subnet {}", pool.text, pool.subnet));
            let foreign_host = view.ledger.foreign_hosts().by_address().get(&ip);
            let reserved = view.ledger.excluded_ranges(group).find(|(range, _)| range.contains(ip));
            match (foreign_host, reserved) {
                (Some(host), _) => format!("{ip} is in use by {host}. Node {} detected that.", host.node),
                (None, Some((_, reason))) => format!("{ip} {reason}, so no Service gets it."),
                (None, None) => match view.ledger.reservations().owner_of(ip) {
                    Some(owner) => format!("{ip} is reserved for Service {owner}, which doesn't have it yet."),
                    None => format!("{ip} is free."),
                },
            }
        }
        None => format!("{ip} is not in any group."),
    };

    let candidates = view.ranked_candidates(ip);
    if !view.cluster.was_read("lbnodes") {
        facts.add("election", "unknown");
    } else if candidates.is_empty() {
        let routed = view.ledger.pool_of(ip).and_then(|(group, _)| view.ledger.group(group));
        let consequence = match routed.map(|group| group.announce) {
            Some(Announce::Local) => "so no node can announce it",
            _ => "so it would be routed",
        };
        facts.add("election", format!("no node has its subnet, {consequence}"));
    } else {
        let order = join_first(candidates, 6, " < ");
        facts.add("election", format!("{order} could announce it, in this order"));
    }

    Ok(vec![Explanation {
        object: format!("address {ip}"),
        headline,
        is_healthy: true,
        facts,
        failed_reads: view.cluster.failed_read_messages(),
        ..Explanation::default()
    }])
}

#[derive(Debug, Serialize)]
pub struct ExplainReport {
    items: Vec<Explanation>,
}

impl ExplainReport {
    pub fn is_healthy(&self) -> bool {
        self.items.iter().all(|item| item.is_healthy)
    }
}

impl Report for ExplainReport {
    const KIND: &'static str = "Explained";

    fn to_text(&self, style: TextStyle) -> String {
        join_all(self.items.iter().map(|item| render_explanation(item, style)), "\n")
    }

    fn object_names(&self) -> Vec<String> {
        self.items.iter().map(|item| item.object.clone()).collect()
    }
}

fn render_explanation(explanation: &Explanation, style: TextStyle) -> String {
    let color = explanation.health.color().unwrap_or(TextColor::Bold);
    let mut text = style.paragraph(2, &style.paint(color, &sanitize_line(&explanation.headline)));
    if !explanation.next_step.is_empty() {
        text += &style.paragraph(2, &explanation.next_step);
    }
    if !explanation.next_step.is_empty() || explanation.symptom.is_some() {
        text.extend(explanation.also.iter().map(|also| style.paragraph(2, also)));
        text.push('\n');
    }

    // Show the details if a Service has no address or no owner, because they contain the reason.
    let is_stuck = |step: &ServiceStage| step.name != "traffic" && step.state != StageState::Healthy;
    let shows_details = style.is_wide || explanation.steps.iter().any(is_stuck) || explanation.steps.is_empty();
    for (label, title, _) in FACT_TITLES.iter().filter(|(.., is_detail)| shows_details || !is_detail) {
        for (index, fact) in explanation.facts.0.iter().filter(|it| it.label == *label).enumerate() {
            let title = text_if(index == 0, format!("{title}:"));
            text += &style.paragraph(12, &format!("{title:<12}{}", fact.text));
        }
    }
    let table = explanation.traffic_table.as_ref().map(|table| table.to_text(style));
    text.extend(table.unwrap_or_default().lines().map(|row| format!("  {row}\n")));

    text += &text_if(!explanation.findings.is_empty(), "Problems:\n");
    for finding in &explanation.findings {
        let object = text_if(finding.object != explanation.object, format!("{}: ", finding.object));
        let symbol = finding.severity.painted_symbol(style);
        let is_shown = format!("{} {}", explanation.headline, explanation.next_step).contains(&finding.message);
        let message = if is_shown {
            finding.code.title()
        } else {
            &finding.message
        };
        text += &style.paragraph(4, &format!("  {symbol} {} {object}{message}", finding.code));
    }
    for command in &explanation.commands {
        text += &terminal_line(&format!("  try: {command}"));
    }

    text += &text_if(!explanation.events.is_empty(), "Events:\n");
    for row in explanation.events.iter().rev() {
        text += &style.paragraph(4, &format!("  {}", row.description()));
    }
    text + &failed_read_lines(&explanation.failed_reads, style)
}
