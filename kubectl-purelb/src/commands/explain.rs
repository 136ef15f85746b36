//! `explain`: describes one Service or address in sentences.

mod counted_traffic;

use std::net::IpAddr;

use anyhow::{Result, bail};
use crds::event::line;
use crds::service::is_load_balancer;
use crds::servicegroup::Group;
use crds::{Announce, Family, ServiceKey, annotations};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::ingress_ownership::IngressOwnership;
use decisions::allocation::request::ParsedService;
use decisions::placement::endpoint_slice::UDP;
use decisions::placement::plan::{ForwardingMode, ManagedService, UnannouncedReason, prefers_pod_node};
use ipnet::IpNet;
use serde::Serialize;

use crate::cluster_snapshot::parse_service_key;
use crate::cluster_view::{
    AgentView, AnnouncementState, AssignedVip, ClusterView, ElectionResult, PendingReason, ServiceView,
};
use crate::commands::events;
use crate::finding::{self, Finding, Severity};
use crate::render::{
    Report, TextColor, TextStyle, add_line, failed_read_lines, format_age, format_count, join_all, join_first,
    pluralize, shell_command, text_if,
};

/// Ports of a Service that are listed as not forwarded.
const MAX_LISTED_PORTS: usize = 4;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Explanation {
    object: String,
    headline: String,
    #[serde(rename = "well")]
    is_healthy: bool,
    /// The four steps from a request to traffic. Empty unless the allocator serves the Service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<ServiceStage>,
    facts: FactList,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    traffic: Vec<counted_traffic::PortRow>,
    findings: Vec<Finding>,
    /// Commands that correct the problems.
    commands: Vec<String>,
    events: Vec<events::EventRow>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    failed_reads: Vec<String>,
}

/// A step from a request to traffic: `asked`, `given`, `announced` or `traffic`.
#[derive(Debug, Serialize)]
struct ServiceStage {
    name: &'static str,
    state: StageState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum StageState {
    #[serde(rename = "well")]
    Healthy,
    /// Pending or incomplete.
    #[serde(rename = "waits")]
    Pending,
    #[serde(rename = "wrong")]
    Failed,
}

#[derive(Debug, Serialize)]
struct LabeledFact {
    #[serde(rename = "about")]
    label: &'static str,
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
        let items = explain_address(view, ip);
        return Ok(ExplainReport { items });
    }

    let name = target.strip_prefix("service/").or(target.strip_prefix("svc/"));
    let key = parse_service_key(name.unwrap_or(target), namespace);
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
        let text = line(text.as_ref()).into_owned();
        self.0.push(LabeledFact { label, text });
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
    let Some(managed) = view.services.get(key) else {
        (explanation.headline, explanation.findings) = explain_unmanaged(view, key);
        explanation.is_healthy = explanation.findings.is_empty();
        return explanation;
    };

    let facts = &mut explanation.facts;
    add_request_facts(facts, view, managed);
    add_allocation_facts(facts, view, managed);
    for vip in &managed.vips {
        facts.add("announced", describe_announcement(view, vip));
        if vip.announcement != AnnouncementState::External {
            add_election_facts(facts, view, vip.ip);
            add_held_back_nodes(facts, view, vip.ip);
        }
    }
    add_traffic_facts(facts, view, key, managed);
    explanation.traffic = counted_traffic::port_rows(view, key);
    for line in counted_traffic::describe(view, key, managed, &explanation.traffic) {
        facts.add("counted", line);
    }
    add_move_facts(facts, view, managed);

    explanation.steps = service_stages(view, key, managed);
    explanation.findings = related_findings(view, key, managed);
    explanation.commands = suggested_commands(view, key, managed);
    explanation.is_healthy = Severity::Error.count_in(&explanation.findings) == 0;
    explanation.headline = build_headline(view, key, managed, explanation.is_healthy);
    explanation
}

fn service_stages(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<ServiceStage> {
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

    let is_unreachable = |vip: &AssignedVip| view.unreachable_reason(key, vip.ip).is_some();
    let traffic = match view.announced_service(key) {
        _ if managed.vips.iter().any(is_unreachable) => StageState::Failed,
        _ if !view.unresolved_target_ports(managed.service).is_empty() => StageState::Failed,
        _ if finding::check_traffic(view, key).is_some() => StageState::Pending,
        Some(service) if service.has_endpoints || !service.endpoint_nodes.is_empty() => StageState::Healthy,
        _ => StageState::Pending,
    };

    let steps = [
        ("asked", requested),
        ("given", assigned),
        ("announced", announced),
        ("traffic", traffic),
    ];
    steps.map(|(name, state)| ServiceStage { name, state }).into()
}

/// Findings about a Service, its groups and its owners; for a Service that is not announced, also about the cluster.
fn related_findings(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<Finding> {
    const CLUSTER_WIDE_CODES: [&str; 7] = ["PLB102", "PLB104", "PLB202", "PLB203", "PLB205", "PLB206", "PLB208"];

    let mut groups: Vec<String> = managed.vips.iter().filter_map(|vip| vip.group.clone()).collect();
    if let Some(request) = managed.request().filter(|_| groups.is_empty()) {
        groups.extend(view.ledger.namespace_rules().group_names_for(request));
    }
    let mut states = managed.vips.iter().map(|vip| &vip.announcement);
    let owners: Vec<&str> = states.clone().filter_map(AnnouncementState::owner).collect();
    let is_unserved = managed.vips.is_empty()
        || states.any(|state| matches!(state, AnnouncementState::Nobody { .. } | AnnouncementState::Unreported));

    let mut findings = finding::collect_findings(view);
    findings.retain(|finding| {
        let node = finding.object.strip_prefix("Node ");
        let group = finding.object.strip_prefix("ServiceGroup ");
        let group = group.and_then(|key| Some(key.split_once('/')?.1.to_owned()));
        let is_relevant = finding.severity != Severity::Note || finding.code == "PLB311";
        matches!(finding.code, "PLB121" | "PLB122" | "PLB214" | "PLB223")
            && node.is_some_and(|node| owners.contains(&node))
            || finding.code == "PLB228"
            || is_relevant && group.is_some_and(|name| groups.contains(&name))
            || is_unserved && CLUSTER_WIDE_CODES.contains(&finding.code)
    });

    findings.extend(finding::check_service(view, key, managed));
    findings.sort();
    findings.dedup();
    findings
}

fn build_headline(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>, is_healthy: bool) -> String {
    let ips = join_first(managed.vips.iter().map(|vip| vip.ip), 4, ", ");
    if let Some(PendingReason { since, message, .. }) = managed.refusal() {
        let since = since.map(|since| format!(" since {} ({})", since.strftime("%F %H:%M UTC"), view.age_text(since)));
        let since = since.unwrap_or_default();
        return if ips.is_empty() {
            format!("{key} has no address{since}: {message}.")
        } else {
            format!("{key} keeps {ips}, but not what it asks for{since}: {message}.")
        };
    }
    if let IngressOwnership::Foreign(foreign_ips) = &managed.ownership {
        return format!("{key} has {}, from another controller.", foreign_ips.join(", "));
    }
    if managed.vips.is_empty() {
        return format!("{key} has no address yet.");
    }

    let problem = managed.vips.iter().find_map(|vip| match &vip.announcement {
        AnnouncementState::Nobody { .. } => Some(format!("and no node announces {}", vip.ip)),
        AnnouncementState::Unreported => Some("and no node has reported yet that it announces it".to_owned()),
        _ => vip
            .duplicate_host
            .map(|_| format!("but another host has {} too", vip.ip)),
    });
    let unresolved = view.unresolved_target_ports(managed.service).into_iter();
    let unresolved = join_first(unresolved.map(|(port, _)| port), MAX_LISTED_PORTS, ", ");
    match problem {
        Some(state) => format!("{key} has {ips}, {state}."),
        None if !unresolved.is_empty() => {
            format!("{key} has {ips}, but no Pod has the targetPort of port {unresolved}.")
        }
        None if is_healthy && finding::check_traffic(view, key).is_some() => {
            format!("{key} has {ips}, and it is announced, but connections failed in the last minute.")
        }
        None if managed.has_unapplied_request() => format!("{key} keeps {ips}, but not all of its settings apply."),
        None if is_healthy && !view.cluster.has_agents() => {
            format!("{key} has {ips}, for another program to announce.")
        }
        None if is_healthy => format!("{key} has {ips}, and it is announced."),
        None => format!("{key} has {ips}, but there is a problem."),
    }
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
    findings.retain(|finding| finding.object == format!("Service {key}"));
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
        None => format!("{key} gets no address, because it has no cluster IP or belongs to Kubernetes itself."),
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
        facts.add("given", format!("{} {}", vip.ip, describe_origin(view, vip)));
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

fn describe_origin(view: &ClusterView<'_>, vip: &AssignedVip) -> String {
    let Some(name) = &vip.group else {
        return "from a group that no longer exists".to_owned();
    };

    let origin = match view
        .ledger
        .group(name)
        .into_iter()
        .flat_map(Group::pools)
        .find(|pool| pool.range.contains(vip.ip))
    {
        Some(pool) => {
            let usage = view.ledger.usage(name, Family::of(vip.ip));
            let free = format_count(usage.free);
            format!("from {} of group {name} ({} used, {free} free)", pool.text, usage.used)
        }
        None if view.ledger.old_prefix_address(vip.ip).is_some() => format!("from an old prefix of group {name}"),
        None => format!("from group {name}, which no longer contains it"),
    };

    match view.ledger.holder_count(vip.ip) {
        0 | 1 => origin,
        holders => format!("{origin}, shared with {}", pluralize(holders - 1, "Service")),
    }
}

fn describe_announcement(view: &ClusterView<'_>, vip: &AssignedVip) -> String {
    let ip = vip.ip;
    match &vip.announcement {
        AnnouncementState::Local {
            node,
            interface,
            since,
            stale_seconds,
        } => {
            let on_link = view
                .agents
                .get(node)
                .into_iter()
                .flat_map(AgentView::subnets)
                .find(|(name, net)| name == interface && net.contains(&ip));

            let mut text = format!("{ip} by {node} on {interface}");
            text.extend(on_link.map(|(_, net)| format!(" ({net})")));
            text.extend(since.map(|since| format!(", for {}", view.age_text(since))));
            text.extend(stale_seconds.map(|age| format!("; its agent has not reported for {}", format_age(age))));
            text
        }
        AnnouncementState::Routed { remark } => {
            let nodes = pluralize(view.agents_routing(ip).count(), "node");
            let remark = remark.as_ref().map(|remark| format!("; {remark}")).unwrap_or_default();
            format!("{ip} routed, on kube-lb0 of {nodes}{remark}")
        }
        AnnouncementState::Nobody { message, .. } => format!("{ip} is not announced: {message}"),
        AnnouncementState::Unreported => format!("no node has reported yet that it announces {ip}"),
        AnnouncementState::External => format!("{ip} is left to another program, because no agents are installed"),
    }
}

fn add_election_facts(facts: &mut FactList, view: &ClusterView<'_>, ip: IpAddr) {
    let elect = |without: Option<&str>| view.run_elections(without, Some(&[ip])).remove(&ip);
    let owner = match elect(None) {
        Some(ElectionResult::Node(owner)) => owner,
        Some(ElectionResult::Nobody(reason)) => {
            return facts.add("election", format!("{ip}: {}", reason.description()));
        }
        _ => return,
    };

    // The announcing node has the better list of members.
    let reported = view.cluster.program_states.vip_state(&owner, ip);
    let reported = reported.and_then(|vip| vip.standby.clone()).map(ElectionResult::Node);
    let standby = match reported.or_else(|| elect(Some(&owner))) {
        Some(ElectionResult::Node(node)) => format!("; standby {node}{}", describe_probe(view, &node, &owner, ip)),
        _ => "; no standby: no other node can announce it".to_owned(),
    };

    let order = view.ranked_candidates(ip);
    let reason = match order.first() {
        Some(first) if *first != owner => format!(" ({})", explain_owner(view, ip, &owner, first)),
        _ => String::new(),
    };
    let order = join_first(order, 6, " < ");
    facts.add("election", format!("{order} → {owner}{reason}{standby}"));

    let nodes = view.agents.iter().filter(|(_, agent)| agent.node.is_some());
    let ineligible = nodes.filter_map(|(name, agent)| describe_ineligible(view, name, agent, ip));
    let ineligible = join_first(ineligible, 4, ", ");
    if !ineligible.is_empty() {
        facts.add("no part", ineligible);
    }
}

/// Why the owner wins although another node is `first` by health, preferences and the hash.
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

/// The nodes whose agents would announce a VIP, but hold back because of their own connectivity.
fn add_held_back_nodes(facts: &mut FactList, view: &ClusterView<'_>, ip: IpAddr) {
    let states = &view.cluster.program_states;
    for reason in [
        UnannouncedReason::Isolated,
        UnannouncedReason::TakeoverBlocked,
        UnannouncedReason::HolderUnknown,
    ] {
        let reason = reason.description();
        let why_not = |node: &str| states.vip_state(node, ip)?.why_not.as_deref();
        let nodes = states.agents.keys().filter(|node| why_not(node) == Some(reason));

        let nodes = join_first(nodes, 4, ", ");
        if !nodes.is_empty() {
            facts.add("held back", format!("{ip} on {nodes}: {reason}"));
        }
    }
}

/// A node that is no candidate for an address, with the reason.
fn describe_ineligible(view: &ClusterView<'_>, name: &str, agent: &AgentView<'_>, ip: IpAddr) -> Option<String> {
    let reason = match agent.can_announce() {
        true if agent.has_subnet_for(ip) => return None,
        _ if agent.is_excluded => "excluded by its label or a taint".to_owned(),
        true => explain_missing_subnet(view, name, ip),
        false => "its agent is not running".to_owned(),
    };
    Some(format!("{name} ({reason})"))
}

/// Describes a standby's probe of the owner, if the standby reports it.
fn describe_probe(view: &ClusterView<'_>, prober: &str, owner: &str, ip: IpAddr) -> String {
    let Some(probe) = view.probe_of_owner(prober, owner, ip) else {
        return String::new();
    };

    let since = probe.since.as_ref();
    let since = since.map_or_else(String::new, |since| format!(" for {}", view.age_text(since.0)));

    let result = match probe.verdict.as_str() {
        "agent" => "its agent answers",
        "kernel" => "only its kernel answers",
        "silent" => "it no longer answers",
        _ => "it has not answered yet",
    };
    format!(", which has watched {owner}{since}: {result}")
}

/// Explains why a node lacks the subnet of an address. Names the unused interface that has it, if there is one.
fn explain_missing_subnet(view: &ClusterView<'_>, node: &str, ip: IpAddr) -> String {
    let agent = view.cluster.program_states.agents.get(node);
    for interface in agent.into_iter().flat_map(|agent| &agent.interfaces) {
        if let Some(reason) = &interface.why_not
            && interface
                .subnets
                .iter()
                .filter_map(|net| net.parse::<IpNet>().ok())
                .any(|net| net.contains(&ip))
        {
            return format!("{} has the subnet, and {reason}", interface.name);
        }
    }
    "it does not have the subnet".to_owned()
}

fn describe_traffic(view: &ClusterView<'_>, managed: &ServiceView<'_>, announced: &ManagedService) -> String {
    let spec = managed.service.spec.as_ref();
    let policy = spec.and_then(|spec| spec.external_traffic_policy.as_deref());
    let policy = policy.unwrap_or("Cluster");
    let source_address = match (policy, view.cluster.network_plugins.cilium_mode.as_deref()) {
        ("Local", _) => "Pods see clients' addresses",
        (_, Some("dsr")) => "Pods see clients' addresses, because Cilium uses DSR",
        (_, Some("hybrid")) => "Pods see clients' addresses with TCP, because Cilium uses DSR for it",
        _ => "Pods see a node's address",
    };

    let port_count = spec.and_then(|spec| spec.ports.as_ref()).map_or(0, Vec::len);
    let endpoints = if port_count > 0 && view.unresolved_target_ports(managed.service).len() == port_count {
        "no ready endpoint has the targetPort".to_owned()
    } else if !announced.endpoint_nodes.is_empty() {
        format!("ready endpoints on {}", join_first(&announced.endpoint_nodes, 4, ", "))
    } else if announced.has_endpoints {
        "endpoints that are not on a cluster node".to_owned()
    } else {
        "no endpoint is ready".to_owned()
    };
    format!("{endpoints}; policy {policy}: {source_address}")
}

/// The Service's endpoints, and whether the nodes that receive its packets forward new connections.
fn add_traffic_facts(facts: &mut FactList, view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) {
    let Some(service) = view.announced_service(key) else {
        return;
    };
    facts.add("traffic", describe_traffic(view, managed, service));

    let mut states = managed.vips.iter().map(|vip| &vip.announcement);
    let owners: Vec<&str> = states.clone().filter_map(AnnouncementState::owner).collect();
    let is_routed = states.any(|state| matches!(state, AnnouncementState::Routed { .. }));

    let mode = ForwardingMode::for_service(view.api_cache.groups(), service);
    let has_hints = view.api_cache.endpoints(key).any(|slice| slice.has_hints);
    let is_unnumbered = managed.vips.iter().any(|vip| {
        let owner = vip.announcement.owner().and_then(|owner| view.agents.get(owner));
        owner.is_some_and(|owner| owner.unnumbered_subnet_of(vip.ip).is_some())
    });
    let service_state = match mode {
        _ if is_unnumbered => Some("off: the node has no address of its own in the subnet"),
        ForwardingMode::Never => Some("off: its group has directServerReturn: false"),
        _ if service.has_other_proxy => Some("off: it has the label service.kubernetes.io/service-proxy-name"),
        _ if has_hints && !service.is_traffic_local => Some("off: it has trafficDistribution or topology hints"),
        ForwardingMode::Auto if service.is_sticky => {
            Some("off: session affinity needs directServerReturn: true in its group")
        }
        _ => None,
    };

    for (status, mut nodes) in view.nodes_by_forwarding() {
        nodes.retain(|node| is_routed || owners.contains(node));
        let state = service_state.unwrap_or_else(|| match mode {
            _ if !service.ports.iter().any(|port| mode.is_safe_for(port)) => "off for all its ports",
            _ if service.has_ftp_port() => "off: FTP needs all its ports on the same Pod",
            ForwardingMode::Always if status.needs_evidence() => "on: its group has directServerReturn: true",
            _ => status.message.trim_start_matches("forwarding is "),
        });
        if !nodes.is_empty() {
            facts.add("forwarding", format!("{}: {state}", join_first(nodes, 4, ", ")));
        }
    }

    let plain_ports = service.ports.iter().filter(|port| !mode.is_safe_for(port));
    for port in plain_ports.take(MAX_LISTED_PORTS).filter(|_| service_state.is_none()) {
        let cause = match port.protocol {
            _ if port.needs_conntrack_helper() => "it needs a helper of connection tracking",
            UDP => "UDP needs directServerReturn: true in its group",
            _ => "DSR supports only TCP and UDP",
        };
        facts.add("forwarding", format!("off for port {}: {cause}", port.port));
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
        if let Some(annotations::Unread::Misspelt { meant: Some(intended) }) = annotations::unread(misspelled) {
            commands.push(annotate(&[&format!("{misspelled}-"), &format!("{intended}=VALUE")]));
        }
    }

    let mut group_names = view.valid_groups().map(|(name, _)| name);
    if (managed.has_unapplied_request() || managed.pending.iter().any(|pending| pending.reason == "UnknownPool"))
        && let Some(requested) = managed.request().and_then(|request| request.groups.first())
        && view.ledger.group(requested).is_none()
        && let Some(similar) = group_names.find(|name| is_similar_name(name, requested))
    {
        commands.push(annotate(&[&format!("{}={similar}", annotations::SERVICE_GROUP)]));
    }
    commands
}

/// Whether two names differ in at most two letters, in any order.
fn is_similar_name(a: &str, b: &str) -> bool {
    let a = a.to_lowercase();
    let mut unmatched: Vec<char> = b.to_lowercase().chars().collect();
    let length = a.chars().count().max(unmatched.len());
    let common = a.chars().filter(|letter| {
        let index = unmatched.iter().position(|known| known == letter);
        index.map(|index| unmatched.remove(index)).is_some()
    });
    length > 2 && common.count() + 2 >= length
}

fn explain_address(view: &ClusterView<'_>, ip: IpAddr) -> Vec<Explanation> {
    let holders: Vec<ServiceKey> = view.ledger.services_holding(ip).cloned().collect();
    if !holders.is_empty() {
        return holders.iter().map(|key| explain_service(view, key)).collect();
    }

    let mut facts = FactList::default();
    let headline = match view.ledger.pool_of(ip) {
        Some((group, pool)) => {
            facts.add("group", format!("{group}, range {}, subnet {}", pool.text, pool.subnet));
            let foreign_host = view.ledger.foreign_hosts().by_address().get(&ip);
            let reserved = view.ledger.excluded_ranges(group).find(|(range, _)| range.contains(ip));
            match (foreign_host, reserved) {
                (Some(host), _) => format!("{ip} is in use by {host}, as node {} found out.", host.node),
                (None, Some((_, reason))) => format!("{ip} {reason}, so no Service gets it."),
                (None, None) => format!("{ip} is free."),
            }
        }
        None => format!("{ip} is not in any group."),
    };

    let candidates: Vec<&str> = view.ranked_candidates(ip);
    if candidates.is_empty() {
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

    vec![Explanation {
        object: format!("address {ip}"),
        headline,
        is_healthy: true,
        facts,
        failed_reads: view.cluster.failed_read_messages(),
        ..Explanation::default()
    }]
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
    let color = if !explanation.is_healthy {
        TextColor::Red
    } else if finding::count_failing_services(&explanation.findings) > 0 {
        TextColor::Yellow
    } else {
        TextColor::Green
    };
    let mut text = style.paint(color, &line(&explanation.headline)) + "\n";

    let mut last_label = "";
    for fact in &explanation.facts.0 {
        let label = if fact.label == last_label { "" } else { fact.label };
        last_label = fact.label;
        add_line!(text, "  {label:<10} {}", fact.text);
    }

    for finding in &explanation.findings {
        let object = text_if(finding.object != explanation.object, format!("{}: ", finding.object));
        let symbol = finding.severity.painted_symbol(style);
        add_line!(text, "  {symbol} {} {object}{}", finding.code, finding.message);
    }

    for command in &explanation.commands {
        add_line!(text, "  try: {command}");
    }

    if !explanation.events.is_empty() {
        add_line!(text, "  {}", style.paint(TextColor::Gray, "events, the latest first:"));
    }
    for row in &explanation.events {
        add_line!(text, "  {}", row.description());
    }
    text + &failed_read_lines(&explanation.failed_reads, style)
}
