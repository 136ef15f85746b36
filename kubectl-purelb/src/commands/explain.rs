//! `explain`: describes one Service or address in sentences.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Result, bail};
use crds::event::line;
use crds::service::is_load_balancer;
use crds::state::Interface;
use crds::{Announce, Family, ServiceKey, annotations};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::ownership::Ownership;
use decisions::allocation::request::ParsedService;
use decisions::placement::plan::ForwardingMode;
use ipnet::IpNet;
use serde::Serialize;

use crate::commands::events;
use crate::finding::{self, Finding, Severity};
use crate::render::{Report, TextColor, TextStyle, add_line, format_age, join_first, pluralize, shell_command};
use crate::view::{Announcement, AssignedVip, ClusterView, ElectionResult, ServiceView};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Explanation {
    object: String,
    headline: String,
    well: bool,
    /// The four steps from a request to traffic. Empty unless the allocator serves the Service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<PathStep>,
    facts: Vec<LabeledFact>,
    findings: Vec<Finding>,
    /// Commands that correct the problems.
    commands: Vec<String>,
    events: Vec<events::EventRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_asked: Vec<String>,
}

/// A step from a request to traffic: `asked`, `given`, `announced` or `traffic`.
#[derive(Debug, Serialize)]
struct PathStep {
    name: &'static str,
    state: StepState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum StepState {
    /// Works as requested.
    Well,
    /// Pending or incomplete.
    Waits,
    /// Does not work.
    Wrong,
}

#[derive(Debug, Serialize)]
struct LabeledFact {
    about: &'static str,
    said: String,
}

const MAX_EVENTS: usize = 8;

impl Explanation {
    pub const fn is_healthy(&self) -> bool {
        self.well
    }
}

/// Explains an address, `namespace/name`, or a name in `namespace`.
///
/// # Errors
/// When there is no such Service.
pub fn explain_target(view: &ClusterView<'_>, target: &str, namespace: &str) -> Result<Vec<Explanation>> {
    if let Ok(ip) = target.parse::<IpAddr>() {
        return Ok(explain_address(view, ip));
    }

    let target = target
        .strip_prefix("service/")
        .or_else(|| target.strip_prefix("svc/"))
        .unwrap_or(target);
    let key = match target.split_once('/') {
        Some((namespace, name)) => ServiceKey::new(namespace, name),
        None => ServiceKey::new(namespace, target),
    };

    if view.cluster.find_service(&key.namespace, &key.name).is_some() {
        return Ok(vec![explain_service(view, &key)]);
    }

    let same_name = view
        .cluster
        .services
        .iter()
        .filter(|service| service.metadata.name.as_deref() == Some(&key.name));
    let same_name: Vec<String> = same_name.map(|service| ServiceKey::of(service).to_string()).collect();
    if same_name.is_empty() {
        bail!("there is no Service {key}");
    }
    bail!(
        "there is no Service {key}. Did you mean {}?",
        join_first(same_name, 4, " or ")
    )
}

struct FactList(Vec<LabeledFact>);

impl FactList {
    fn add(&mut self, about: &'static str, said: impl Into<String>) {
        self.0.push(LabeledFact {
            about,
            said: line(&said.into()).into_owned(),
        });
    }
}

fn explain_service(view: &ClusterView<'_>, key: &ServiceKey) -> Explanation {
    let mut explanation = Explanation {
        object: format!("Service {key}"),
        headline: String::new(),
        well: true,
        steps: Vec::new(),
        facts: Vec::new(),
        findings: Vec::new(),
        commands: Vec::new(),
        events: events::service_events(view, key)
            .into_iter()
            .rev()
            .take(MAX_EVENTS)
            .collect(),
        not_asked: super::check::failed_read_messages(view.cluster),
    };

    let Some(managed) = view.services.get(key) else {
        let (headline, findings) = explain_unmanaged(view, key);
        explanation.well = findings.is_empty();
        (explanation.headline, explanation.findings) = (headline, findings);
        return explanation;
    };

    let mut facts = FactList(Vec::new());
    add_request_facts(&mut facts, view, managed);
    add_allocation_facts(&mut facts, view, managed);
    for vip in &managed.vips {
        add_announcement_facts(&mut facts, view, vip);
    }
    add_traffic_facts(&mut facts, view, key, managed);
    add_forwarding_facts(&mut facts, view, key, managed);
    add_move_facts(&mut facts, view, managed);

    explanation.facts = facts.0;
    explanation.steps = path_steps(view, key, managed);
    explanation.findings = related_findings(view, key, managed);
    explanation.commands = suggested_commands(view, key, managed);
    explanation.well = !explanation
        .findings
        .iter()
        .any(|finding| finding.severity == Severity::Error);
    explanation.headline = build_headline(view, key, managed, explanation.well);
    explanation
}

fn path_steps(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<PathStep> {
    let requested = match &managed.request_result {
        ParsedService::Invalid(..) => StepState::Wrong,
        _ => StepState::Well,
    };
    let assigned = match &managed.pending {
        Some(pending) if !pending.is_partial => StepState::Wrong,
        Some(_) => StepState::Waits,
        None if managed.vips.is_empty() => StepState::Waits,
        None => StepState::Well,
    };

    let announcements = managed.vips.iter().map(|vip| match &vip.announcement {
        Announcement::Local {
            stale_seconds: None, ..
        }
        | Announcement::Routed { remark: None } => StepState::Well,
        Announcement::Routed { .. } | Announcement::Unreported => StepState::Waits,
        Announcement::Local { .. } | Announcement::Nobody { .. } => StepState::Wrong,
    });
    let announced = announcements.max().unwrap_or(StepState::Waits);

    let traffic = match view.announced_service(key) {
        Some(known) if known.has_endpoints || !known.endpoint_nodes.is_empty() => StepState::Well,
        _ => StepState::Waits,
    };

    let step = |(name, state)| PathStep { name, state };
    let steps = [
        ("asked", requested),
        ("given", assigned),
        ("announced", announced),
        ("traffic", traffic),
    ];
    steps.map(step).into()
}

/// Findings about a Service and its groups.
fn related_findings(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<Finding> {
    let mut findings = finding::service_findings(view, key, managed);
    let groups: BTreeSet<String> = related_groups(view, managed).into_iter().collect();

    let announces = |object: &str| {
        let mut announcements = managed.vips.iter().map(|vip| &vip.announcement);
        announcements.any(|announcement| matches!(announcement, Announcement::Local { node, .. } if object.strip_prefix("Node ") == Some(node)))
    };
    let concerns_owner = |finding: &Finding| finding.code == "PLB214" && announces(&finding.object);
    findings.extend(finding::collect_findings(view).into_iter().filter(concerns_owner));

    let group_findings = finding::collect_findings(view).into_iter().filter(|finding| {
        let name = finding
            .object
            .strip_prefix("ServiceGroup ")
            .and_then(|object| object.split_once('/'));
        name.is_some_and(|(_, name)| groups.contains(name)) && finding.severity != Severity::Note
    });
    findings.extend(group_findings);

    let is_unserved = managed.vips.is_empty()
        || managed
            .vips
            .iter()
            .any(|vip| matches!(vip.announcement, Announcement::Nobody { .. } | Announcement::Unreported));
    if is_unserved {
        let cluster_codes = ["PLB102", "PLB104", "PLB202", "PLB203", "PLB205", "PLB206", "PLB208"];
        findings.extend(
            finding::collect_findings(view)
                .into_iter()
                .filter(|finding| cluster_codes.contains(&finding.code)),
        );
    }

    findings.sort();
    findings.dedup();
    findings
}

/// The groups of a Service's addresses, or those that it requests.
fn related_groups(view: &ClusterView<'_>, managed: &ServiceView<'_>) -> Vec<String> {
    let vip_groups = managed.vips.iter().filter_map(|vip| vip.group.clone());
    let mut groups: Vec<String> = vip_groups.collect();
    if let ParsedService::Request(request) = &managed.request_result
        && groups.is_empty()
    {
        groups.extend(view.ledger.namespaces().group_names_for(request));
    }
    groups
}

fn build_headline(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>, is_healthy: bool) -> String {
    let ips = join_first(managed.vips.iter().map(|vip| vip.ip), 4, ", ");
    if let Some(pending) = managed.pending.as_ref().filter(|pending| !pending.is_partial) {
        let since = pending.since.map(|since| {
            let time = since.strftime("%F %H:%M UTC");
            format!(" since {time} ({})", format_age(view.seconds_since(since)))
        });
        let since = since.unwrap_or_default();
        return if ips.is_empty() {
            format!("{key} has no address{since}: {}.", pending.message)
        } else {
            format!(
                "{key} keeps {ips}, but not what it asks for{since}: {}.",
                pending.message
            )
        };
    }

    match &managed.ownership {
        Ownership::Foreign(foreign_ips) => {
            return format!("{key} has {}, from another controller.", foreign_ips.join(", "));
        }
        _ if managed.vips.is_empty() => return format!("{key} has no address yet."),
        _ => {}
    }

    let unannounced = managed.vips.iter().find_map(|vip| match &vip.announcement {
        Announcement::Nobody { .. } => Some(format!("{key} has {ips}, and no node announces {}.", vip.ip)),
        Announcement::Unreported => Some(format!(
            "{key} has {ips}, and no node has reported yet that it announces it."
        )),
        _ => None,
    });
    unannounced.unwrap_or_else(|| {
        if is_healthy {
            format!("{key} has {ips}, and it is announced.")
        } else {
            format!("{key} has {ips}, but there is a problem.")
        }
    })
}

fn explain_unmanaged(view: &ClusterView<'_>, key: &ServiceKey) -> (String, Vec<Finding>) {
    let Some(service) = view.cluster.find_service(&key.namespace, &key.name) else {
        return (format!("there is no Service {key}."), Vec::new());
    };

    let spec = service.spec.as_ref();
    let type_ = spec.and_then(|spec| spec.type_.as_deref()).unwrap_or("ClusterIP");
    if !is_load_balancer(service) {
        return (
            format!("{key} is of type {type_}: only Services of type LoadBalancer get an address."),
            Vec::new(),
        );
    }

    let findings: Vec<Finding> = finding::collect_findings(view)
        .into_iter()
        .filter(|finding| finding.object == format!("Service {key}"))
        .collect();
    let class = spec.and_then(|spec| spec.load_balancer_class.as_deref());
    let headline = match class {
        Some(class) => format!(
            "{key} has the class {class}, so another controller handles it. The classes of this load balancer are {}.",
            view.classes.names().join(" and ")
        ),
        None if !view.classes.serves(None) => format!(
            "{key} has no loadBalancerClass, and the allocator only handles Services with one (DEFAULT_ANNOUNCER is not {}).",
            annotations::BRAND
        ),
        None => format!("{key} gets no address, because it has no cluster IP or belongs to Kubernetes itself."),
    };
    (headline, findings)
}

fn add_request_facts(facts: &mut FactList, view: &ClusterView<'_>, managed: &ServiceView<'_>) {
    let ParsedService::Request(request) = &managed.request_result else {
        if let ParsedService::Invalid(_, refusal) = &managed.request_result {
            facts.add("asked", refusal.to_string());
        }
        return;
    };

    let group = view.ledger.namespaces().explain(request);
    let families: Vec<String> = request.families.iter().map(ToString::to_string).collect();
    let families = if families.is_empty() {
        "one address".to_owned()
    } else {
        families.join(" and ")
    };
    let fallback = if request.may_degrade { ", or one of them" } else { "" };

    let sharing = request
        .claim
        .sharing_key()
        .map(|key| format!(", shared with key {key}"));
    facts.add(
        "asked",
        format!("{group}; {families}{fallback}{}", sharing.unwrap_or_default()),
    );
}

fn add_allocation_facts(facts: &mut FactList, view: &ClusterView<'_>, managed: &ServiceView<'_>) {
    for vip in &managed.vips {
        let Some(name) = &vip.group else {
            facts.add("given", format!("{} from a group that no longer exists", vip.ip));
            continue;
        };

        let pool = view
            .ledger
            .group(name)
            .and_then(|group| group.pools().iter().find(|pool| pool.range.contains(vip.ip)));
        let usage = view.ledger.usage(name, Family::of(vip.ip));
        let origin = match pool {
            Some(pool) => format!(
                "from {} of group {name} ({} used, {} free)",
                pool.text,
                usage.used,
                if usage.free == u64::MAX {
                    "many".to_owned()
                } else {
                    usage.free.to_string()
                }
            ),
            None if view.ledger.retired_address(vip.ip).is_some() => format!("from an old prefix of group {name}"),
            None => format!("from group {name}, which no longer contains it"),
        };

        let other_holders = view.ledger.holder_count(vip.ip).saturating_sub(1);
        let shared = if other_holders > 0 {
            format!(", shared with {}", pluralize(other_holders, "Service"))
        } else {
            String::new()
        };
        facts.add("given", format!("{} {origin}{shared}", vip.ip));
    }

    if managed.vips.is_empty()
        && let ParsedService::Request(request) = &managed.request_result
        && managed.pending.is_none()
        && let Ok(grant) = decide_addresses(&view.ledger, request, &[])
    {
        let ips = join_first(&grant.addresses, 4, ", ");
        facts.add("given", format!("nothing yet. The allocator would assign {ips}"));
    }
}

fn add_announcement_facts(facts: &mut FactList, view: &ClusterView<'_>, vip: &AssignedVip) {
    let ip = vip.ip;
    match &vip.announcement {
        Announcement::Local {
            node,
            interface,
            since,
            stale_seconds: stale,
        } => {
            let node_address = view.agents.get(node).and_then(|agent| {
                let nets = agent.subnets();
                let on_link = nets
                    .into_iter()
                    .find(|(name, net)| *name == interface.as_str() && net.contains(&ip));
                on_link.map(|(_, net)| format!(" ({net})"))
            });

            let since = since
                .map(|since| format!(", for {}", format_age(view.seconds_since(since))))
                .unwrap_or_default();
            let stale = stale.map(|seconds| format!("; its agent has not reported for {}", format_age(seconds)));
            facts.add(
                "announced",
                format!(
                    "{ip} by {node} on {interface}{}{since}{}",
                    node_address.unwrap_or_default(),
                    stale.unwrap_or_default()
                ),
            );
        }
        Announcement::Routed { remark } => {
            let nodes = pluralize(view.routing_node_count(), "node");
            let remark = remark.as_ref().map(|remark| format!("; {remark}")).unwrap_or_default();
            facts.add("announced", format!("{ip} routed, on kube-lb0 of {nodes}{remark}"));
        }
        Announcement::Nobody { message: reason, .. } => {
            facts.add("announced", format!("{ip} is not announced: {reason}"))
        }
        Announcement::Unreported => facts.add("announced", format!("no node has reported yet that it announces {ip}")),
    }

    add_election_facts(facts, view, ip);
}

fn add_election_facts(facts: &mut FactList, view: &ClusterView<'_>, ip: IpAddr) {
    let only = BTreeSet::from([ip]);
    let order = view.ranked_candidates(ip);
    let elected = view.run_elections(&BTreeSet::new(), Some(&only)).remove(&ip);
    let Some(ElectionResult::Node(owner)) = elected else {
        if let Some(ElectionResult::Nobody(reason)) = elected {
            facts.add("election", format!("{ip}: {}", reason.description()));
        }
        return;
    };

    let standby = view
        .run_elections(&BTreeSet::from([owner.as_str()]), Some(&only))
        .remove(&ip);
    // The announcing node has the better list of members.
    let reported_standby = view
        .cluster
        .program_states
        .vip_state(&owner, ip)
        .and_then(|vip| vip.standby.clone());
    let standby = match reported_standby.map(ElectionResult::Node).or(standby) {
        Some(ElectionResult::Node(node)) => format!("; standby {node}{}", describe_probe(view, &node, &owner, ip)),
        _ => "; no standby: no other node can announce it".to_owned(),
    };

    let skips_first = order.first().is_some_and(|first| *first != owner);
    let reason = if skips_first { " (by endpoints or labels)" } else { "" };
    facts.add(
        "election",
        format!("{} → {owner}{reason}{standby}", join_first(order, 6, " < ")),
    );

    let ineligible: Vec<String> = view
        .agents
        .iter()
        .filter(|(_, agent)| agent.node.is_some() && !(agent.can_announce() && agent.has_subnet_for(ip)))
        .map(|(name, agent)| {
            let reason = if agent.is_excluded {
                "excluded by its label or a taint".to_owned()
            } else if !agent.can_announce() {
                "its agent is not running".to_owned()
            } else {
                explain_missing_subnet(view, name, ip)
            };
            format!("{name} ({reason})")
        })
        .collect();
    if !ineligible.is_empty() {
        facts.add("no part", join_first(ineligible, 4, ", "));
    }
}

/// Describes a standby's probe of the owner, if the standby reports it.
fn describe_probe(view: &ClusterView<'_>, prober: &str, owner: &str, ip: IpAddr) -> String {
    let Some(probe) = view.probe_of_owner(prober, owner, ip) else {
        return String::new();
    };

    let since = probe.since.as_ref();
    let since = since.map_or_else(String::new, |since| {
        format!(" for {}", format_age(view.seconds_since(since.0)))
    });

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
    let has_subnet = |interface: &&Interface| {
        let mut nets = interface.subnets.iter().filter_map(|net| net.parse::<IpNet>().ok());
        nets.any(|net| net.contains(&ip))
    };
    let mut on_link = agent.into_iter().flat_map(|agent| &agent.interfaces).filter(has_subnet);
    let unused = on_link.find_map(|interface| Some((&interface.name, interface.why_not.as_ref()?)));
    unused.map_or_else(
        || "it does not have the subnet".to_owned(),
        |(name, reason)| format!("{name} has the subnet, and {reason}"),
    )
}

fn add_traffic_facts(facts: &mut FactList, view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) {
    let Some(announced) = view.announced_service(key) else {
        return;
    };
    let spec = managed.service.spec.as_ref();
    let policy = spec
        .and_then(|spec| spec.external_traffic_policy.as_deref())
        .unwrap_or("Cluster");

    let source_address = if policy == "Local" {
        "Pods see clients' addresses"
    } else {
        "Pods see a node's address"
    };

    let endpoints = if announced.endpoint_nodes.is_empty() {
        if announced.has_endpoints {
            "endpoints on no node of the cluster".to_owned()
        } else {
            "no endpoint is ready".to_owned()
        }
    } else {
        format!("ready endpoints on {}", join_first(&announced.endpoint_nodes, 4, ", "))
    };

    facts.add("traffic", format!("{endpoints}; policy {policy}: {source_address}"));
}

/// Whether the nodes that receive the Service's packets forward new connections.
fn add_forwarding_facts(facts: &mut FactList, view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) {
    let Some(service) = view.announced_service(key) else {
        return;
    };
    let receives = |node: &&str| {
        managed.vips.iter().any(|vip| match &vip.announcement {
            Announcement::Local { node: owner, .. } => owner == node,
            Announcement::Routed { .. } => true,
            Announcement::Nobody { .. } | Announcement::Unreported => false,
        })
    };

    for (status, mut nodes) in view.nodes_by_forwarding() {
        nodes.retain(receives);
        let state = match ForwardingMode::for_service(view.api_cache.groups(), service) {
            ForwardingMode::Never => "off: its group has directServerReturn: false",
            ForwardingMode::Always if status.needs_evidence() => "on: its group has directServerReturn: true",
            ForwardingMode::Auto if service.is_sticky => {
                "off: session affinity needs directServerReturn: true in its group"
            }
            _ => status.message.trim_start_matches("forwarding is "),
        };
        if !nodes.is_empty() {
            facts.add("forwarding", format!("{}: {state}", join_first(nodes, 4, ", ")));
        }
    }
}

fn add_move_facts(facts: &mut FactList, view: &ClusterView<'_>, managed: &ServiceView<'_>) {
    let mut moves = events::move_rows(view);
    moves.retain(|row| managed.vips.iter().any(|vip| row.address == Some(vip.ip)));
    let moves: Vec<String> = moves
        .iter()
        .rev()
        .take(3)
        .map(|row| format!("{} {}", row.time_text(), row.description()))
        .collect();
    if !moves.is_empty() {
        facts.add("moved", moves.join(" · "));
    }
}

/// Commands that correct the most common mistakes.
fn suggested_commands(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<String> {
    let mut commands = Vec::new();
    let annotate = |changes: &[&str]| {
        let service = ["kubectl", "annotate", "service", "-n", &key.namespace, &key.name];
        shell_command(&[&service, changes, &["--overwrite"]].concat())
    };

    let keys = managed.service.metadata.annotations.iter().flatten();
    for (misspelled, _) in keys {
        if let Some(annotations::Unread::Misspelt { meant: Some(intended) }) = annotations::unread(misspelled) {
            commands.push(annotate(&[&format!("{misspelled}-"), &format!("{intended}=VALUE")]));
        }
    }

    if managed
        .pending
        .as_ref()
        .is_some_and(|pending| pending.reason == "UnknownPool")
        && let ParsedService::Request(request) = &managed.request_result
        && let Some(requested) = request.groups.first()
        && let Some(similar) = view
            .valid_groups()
            .map(|(name, _)| name)
            .find(|name| is_similar(name, requested))
    {
        commands.push(annotate(&[&format!("{}={similar}", annotations::SERVICE_GROUP)]));
    }
    commands
}

/// Whether two names differ in at most two letters, in any order.
fn is_similar(a: &str, b: &str) -> bool {
    let sorted = |text: &str| {
        let mut letters: Vec<char> = text.to_lowercase().chars().collect();
        letters.sort_unstable();
        letters
    };

    let (a, mut b) = (sorted(a), sorted(b));
    let length = a.len().max(b.len());
    let common = a.iter().filter(|letter| {
        let index = b.iter().position(|known| known == *letter);
        index.map(|index| b.remove(index)).is_some()
    });
    length > 2 && common.count() + 2 >= length
}

fn explain_address(view: &ClusterView<'_>, ip: IpAddr) -> Vec<Explanation> {
    let holders: Vec<ServiceKey> = view.ledger.services_holding(ip).cloned().collect();
    if !holders.is_empty() {
        return holders.iter().map(|key| explain_service(view, key)).collect();
    }

    let mut facts = FactList(Vec::new());
    let headline = match view.ledger.pool_of(ip) {
        Some((group, pool)) => {
            let group = group.to_owned();
            facts.add("group", format!("{group}, range {}, subnet {}", pool.text, pool.subnet));
            let foreign_host = view.ledger.foreign_hosts().by_address().get(&ip);
            let reserved = view
                .ledger
                .excluded_ranges(&group)
                .find(|(range, _)| range.contains(ip));
            match (foreign_host, reserved) {
                (Some(foreign_host), _) => format!(
                    "{ip} is in use by {foreign_host}, as node {} found out.",
                    foreign_host.node
                ),
                (None, Some((_, reason))) => format!("{ip} {reason}, so no Service gets it."),
                (None, None) => format!("{ip} is free."),
            }
        }
        None => format!("{ip} is in no group."),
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
        facts.add(
            "election",
            format!("{} could announce it, in this order", join_first(candidates, 6, " < ")),
        );
    }

    vec![Explanation {
        object: format!("address {ip}"),
        headline,
        well: true,
        steps: Vec::new(),
        facts: facts.0,
        findings: Vec::new(),
        commands: Vec::new(),
        events: Vec::new(),
        not_asked: super::check::failed_read_messages(view.cluster),
    }]
}

#[derive(Debug, Serialize)]
pub struct ExplainReport {
    items: Vec<Explanation>,
}

impl From<Vec<Explanation>> for ExplainReport {
    fn from(items: Vec<Explanation>) -> Self {
        Self { items }
    }
}

impl ExplainReport {
    pub fn is_healthy(&self) -> bool {
        self.items.iter().all(Explanation::is_healthy)
    }
}

impl Report for ExplainReport {
    const KIND: &'static str = "Explained";

    fn to_text(&self, style: TextStyle) -> String {
        let items: Vec<String> = self.items.iter().map(|item| render_explanation(item, style)).collect();
        items.join("\n")
    }

    fn object_names(&self) -> Vec<String> {
        self.items.iter().map(|item| item.object.clone()).collect()
    }
}

fn render_explanation(explanation: &Explanation, style: TextStyle) -> String {
    let color = if explanation.well {
        TextColor::Green
    } else {
        TextColor::Red
    };
    let mut text = style.paint(color, &line(&explanation.headline)) + "\n";

    let mut last_label = "";
    for fact in &explanation.facts {
        let about = if fact.about == last_label { "" } else { fact.about };
        last_label = fact.about;
        add_line!(text, "  {about:<10} {}", fact.said);
    }

    for finding in &explanation.findings {
        let color = match finding.severity {
            Severity::Error => TextColor::Red,
            Severity::Warning => TextColor::Yellow,
            Severity::Note => TextColor::Gray,
        };
        let is_same_object = finding.object == explanation.object;
        let object = if is_same_object {
            String::new()
        } else {
            format!("{}: ", finding.object)
        };
        let symbol = style.paint(color, finding.severity.symbol());
        add_line!(text, "  {symbol} {} {object}{}", finding.code, finding.message);
    }

    for command in &explanation.commands {
        add_line!(text, "  try: {command}");
    }

    if !explanation.events.is_empty() {
        add_line!(text, "  {}", style.paint(TextColor::Gray, "events, the latest first:"));
    }
    for row in &explanation.events {
        add_line!(text, "  {} {}", row.time_text(), row.description());
    }

    for failure in &explanation.not_asked {
        add_line!(text, "{} not asked: {failure}", style.paint(TextColor::Yellow, "?"));
    }
    text
}
