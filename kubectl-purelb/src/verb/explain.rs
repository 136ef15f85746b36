//! `explain`: all that is known of one Service or address, in sentences.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Result, bail};
use crds::event::line;
use crds::service::is_load_balancer;
use crds::state::Interface;
use crds::{Announce, Family, ServiceKey, annotations};
use decisions::allocation::decide::decide;
use decisions::allocation::record::Standing;
use decisions::allocation::request::Reading;
use decisions::placement::plan::ForwardingMode;
use ipnet::IpNet;
use serde::Serialize;

use crate::finding::{self, Finding, Severity};
use crate::render::{Colour, Ink, Report, add_line, age, command, count, some};
use crate::verb::events;
use crate::view::{Elected, Holding, View, Vip, Voice};

/// Result of `explain`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Explained {
    object: String,
    headline: String,
    well: bool,
    /// The way of an address to a client, in four steps; none where it is no Service of ours.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<Step>,
    facts: Vec<Fact>,
    findings: Vec<Finding>,
    /// Commands that are the way out.
    commands: Vec<String>,
    events: Vec<events::Line>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_asked: Vec<String>,
}

/// A step on the way of an address: asked, given, announced, and what answers.
#[derive(Debug, Serialize)]
struct Step {
    name: &'static str,
    state: State,
}

/// How far a step is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    /// Works as requested.
    Well,
    /// Pending or incomplete.
    Waits,
    /// Does not work.
    Wrong,
}

#[derive(Debug, Serialize)]
struct Fact {
    about: &'static str,
    said: String,
}

/// How many events are shown.
const EVENTS: usize = 8;

impl Explained {
    /// Whether nothing is wrong with it.
    pub const fn is_well(&self) -> bool {
        self.well
    }
}

/// Explains what a word means: an address, `namespace/name`, or a name in `namespace`.
///
/// # Errors
/// When there is no such Service.
pub fn explain(view: &View<'_>, word: &str, namespace: &str) -> Result<Vec<Explained>> {
    if let Ok(ip) = word.parse::<IpAddr>() {
        return Ok(address(view, ip));
    }
    let word = word
        .strip_prefix("service/")
        .or_else(|| word.strip_prefix("svc/"))
        .unwrap_or(word);
    let key = match word.split_once('/') {
        Some((namespace, name)) => ServiceKey::new(namespace, name),
        None => ServiceKey::new(namespace, word),
    };
    if view.cluster.service(&key.namespace, &key.name).is_some() {
        return Ok(vec![service(view, &key)]);
    }
    let elsewhere = view
        .cluster
        .services
        .iter()
        .filter(|service| service.metadata.name.as_deref() == Some(&key.name));
    let elsewhere: Vec<String> = elsewhere.map(|service| ServiceKey::of(service).to_string()).collect();
    if elsewhere.is_empty() {
        bail!("there is no Service {key}");
    }
    bail!(
        "there is no Service {key}. Did you mean {}?",
        some(elsewhere, 4, " or ")
    )
}

struct Facts(Vec<Fact>);

impl Facts {
    fn add(&mut self, about: &'static str, said: impl Into<String>) {
        self.0.push(Fact {
            about,
            said: line(&said.into()).into_owned(),
        });
    }
}

fn service(view: &View<'_>, key: &ServiceKey) -> Explained {
    let mut explained = Explained {
        object: format!("Service {key}"),
        headline: String::new(),
        well: true,
        steps: Vec::new(),
        facts: Vec::new(),
        findings: Vec::new(),
        commands: Vec::new(),
        events: events::of_service(view, key).into_iter().rev().take(EVENTS).collect(),
        not_asked: super::check::not_asked(view.cluster),
    };
    let Some(holding) = view.holdings.get(key) else {
        let (headline, findings) = not_ours(view, key);
        explained.well = findings.is_empty();
        (explained.headline, explained.findings) = (headline, findings);
        return explained;
    };
    let mut facts = Facts(Vec::new());
    asked(&mut facts, view, holding);
    given(&mut facts, view, holding);
    for vip in &holding.vips {
        announced(&mut facts, view, vip);
    }
    traffic(&mut facts, view, key, holding);
    forwarding(&mut facts, view, key, holding);
    moved(&mut facts, view, holding);
    explained.facts = facts.0;
    explained.steps = steps(view, key, holding);
    explained.findings = of_interest(view, key, holding);
    explained.commands = commands(view, key, holding);
    explained.well = !explained
        .findings
        .iter()
        .any(|finding| finding.severity == Severity::Error);
    explained.headline = headline(view, key, holding, explained.well);
    explained
}

/// How far each step is, by what the facts are made from.
fn steps(view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) -> Vec<Step> {
    let asked = match &holding.reading {
        Reading::Invalid(..) => State::Wrong,
        _ => State::Well,
    };
    let given = match &holding.waiting {
        Some(waiting) if !waiting.is_partial => State::Wrong,
        Some(_) => State::Waits,
        None if holding.vips.is_empty() => State::Waits,
        None => State::Well,
    };
    let voices = holding.vips.iter().map(|vip| match &vip.voice {
        Voice::Local { silent: None, .. } | Voice::Routed { remark: None } => State::Well,
        Voice::Routed { .. } | Voice::Unsaid => State::Waits,
        Voice::Local { .. } | Voice::Nobody { .. } => State::Wrong,
    });
    let announced = voices.max().unwrap_or(State::Waits);
    let traffic = match view.announced(key) {
        Some(known) if known.has_endpoints || !known.endpoint_nodes.is_empty() => State::Well,
        _ => State::Waits,
    };
    let step = |(name, state)| Step { name, state };
    let all = [
        ("asked", asked),
        ("given", given),
        ("announced", announced),
        ("traffic", traffic),
    ];
    all.map(step).into()
}

/// Findings about a Service and its groups.
fn of_interest(view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) -> Vec<Finding> {
    let mut found = finding::of_service(view, key, holding);
    let groups: BTreeSet<String> = groups(view, holding).into_iter().collect();
    let announces = |object: &str| {
        let mut voices = holding.vips.iter().map(|vip| &vip.voice);
        voices.any(|voice| matches!(voice, Voice::Local { node, .. } if object.strip_prefix("Node ") == Some(node)))
    };
    let is_of_owner = |finding: &Finding| finding.code == "PLB214" && announces(&finding.object);
    found.extend(finding::findings(view).into_iter().filter(is_of_owner));
    let of_groups = finding::findings(view).into_iter().filter(|finding| {
        let name = finding
            .object
            .strip_prefix("ServiceGroup ")
            .and_then(|object| object.split_once('/'));
        name.is_some_and(|(_, name)| groups.contains(name)) && finding.severity != Severity::Note
    });
    found.extend(of_groups);
    let is_unserved = holding.vips.is_empty()
        || holding
            .vips
            .iter()
            .any(|vip| matches!(vip.voice, Voice::Nobody { .. } | Voice::Unsaid));
    if is_unserved {
        let at_large = ["PLB102", "PLB104", "PLB202", "PLB203", "PLB205", "PLB206", "PLB208"];
        found.extend(
            finding::findings(view)
                .into_iter()
                .filter(|finding| at_large.contains(&finding.code)),
        );
    }
    found.sort();
    found.dedup();
    found
}

/// The groups a Service has addresses of, or asks for.
fn groups(view: &View<'_>, holding: &Holding<'_>) -> Vec<String> {
    let of_vips = holding.vips.iter().filter_map(|vip| vip.group.clone());
    let mut groups: Vec<String> = of_vips.collect();
    if let Reading::Wants(request) = &holding.reading
        && groups.is_empty()
    {
        groups.extend(view.ledger.namespaces().groups_of(request));
    }
    groups
}

fn headline(view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>, is_well: bool) -> String {
    let ips = some(holding.vips.iter().map(|vip| vip.ip), 4, ", ");
    if let Some(waiting) = holding.waiting.as_ref().filter(|waiting| !waiting.is_partial) {
        let since = waiting.since.map(|since| {
            let time = since.strftime("%F %H:%M UTC");
            format!(" since {time} ({})", age(view.since(since)))
        });
        let since = since.unwrap_or_default();
        return if ips.is_empty() {
            format!("{key} has no address{since}: {}.", waiting.sentence)
        } else {
            format!(
                "{key} keeps {ips}, but not what it asks for{since}: {}.",
                waiting.sentence
            )
        };
    }
    match &holding.standing {
        Standing::Foreign(others) => {
            return format!("{key} has {}, from another controller.", others.join(", "));
        }
        _ if holding.vips.is_empty() => return format!("{key} has no address yet."),
        _ => {}
    }
    let silent = holding.vips.iter().find_map(|vip| match &vip.voice {
        Voice::Nobody { .. } => Some(format!("{key} has {ips}, and no node announces {}.", vip.ip)),
        Voice::Unsaid => Some(format!(
            "{key} has {ips}, and no node has reported yet that it announces it."
        )),
        _ => None,
    });
    silent.unwrap_or_else(|| {
        if is_well {
            format!("{key} has {ips}, and it is announced.")
        } else {
            format!("{key} has {ips}, but there is a problem.")
        }
    })
}

fn not_ours(view: &View<'_>, key: &ServiceKey) -> (String, Vec<Finding>) {
    let Some(service) = view.cluster.service(&key.namespace, &key.name) else {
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
    let found: Vec<Finding> = finding::findings(view)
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
    (headline, found)
}

fn asked(facts: &mut Facts, view: &View<'_>, holding: &Holding<'_>) {
    let Reading::Wants(request) = &holding.reading else {
        if let Reading::Invalid(_, refusal) = &holding.reading {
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
    let prefers = if request.may_degrade { ", or one of them" } else { "" };
    let shares = request
        .claim
        .sharing_key()
        .map(|key| format!(", shared with key {key}"));
    facts.add(
        "asked",
        format!("{group}; {families}{prefers}{}", shares.unwrap_or_default()),
    );
}

fn given(facts: &mut Facts, view: &View<'_>, holding: &Holding<'_>) {
    for vip in &holding.vips {
        let Some(name) = &vip.group else {
            facts.add("given", format!("{} from a group that no longer exists", vip.ip));
            continue;
        };
        let pool = view
            .ledger
            .group(name)
            .and_then(|group| group.pools().iter().find(|pool| pool.range.contains(vip.ip)));
        let usage = view.ledger.usage(name, Family::of(vip.ip));
        let from = match pool {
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
            None if view.ledger.retired(vip.ip).is_some() => format!("from an old prefix of group {name}"),
            None => format!("from group {name}, which no longer contains it"),
        };
        let others = view.ledger.holders_of(vip.ip).saturating_sub(1);
        let shared = if others > 0 {
            format!(", shared with {}", count(others, "Service"))
        } else {
            String::new()
        };
        facts.add("given", format!("{} {from}{shared}", vip.ip));
    }
    if holding.vips.is_empty()
        && let Reading::Wants(request) = &holding.reading
        && holding.waiting.is_none()
        && let Ok(grant) = decide(&view.ledger, request, &[])
    {
        let ips = some(&grant.addresses, 4, ", ");
        facts.add("given", format!("nothing yet. The allocator would assign {ips}"));
    }
}

fn announced(facts: &mut Facts, view: &View<'_>, vip: &Vip) {
    let ip = vip.ip;
    match &vip.voice {
        Voice::Local {
            node,
            interface,
            since,
            silent,
        } => {
            let own = view.agents.get(node).and_then(|agent| {
                let nets = agent.subnets();
                let near = nets
                    .into_iter()
                    .find(|(name, net)| *name == interface.as_str() && net.contains(&ip));
                near.map(|(_, net)| format!(" ({net})"))
            });
            let since = since
                .map(|since| format!(", for {}", age(view.since(since))))
                .unwrap_or_default();
            let silent = silent.map(|seconds| format!("; its agent has not reported for {}", age(seconds)));
            facts.add(
                "announced",
                format!(
                    "{ip} by {node} on {interface}{}{since}{}",
                    own.unwrap_or_default(),
                    silent.unwrap_or_default()
                ),
            );
        }
        Voice::Routed { remark } => {
            let nodes = count(view.routing(), "node");
            let remark = remark.as_ref().map(|remark| format!("; {remark}")).unwrap_or_default();
            facts.add("announced", format!("{ip} routed, on kube-lb0 of {nodes}{remark}"));
        }
        Voice::Nobody { why, .. } => facts.add("announced", format!("{ip} is not announced: {why}")),
        Voice::Unsaid => facts.add("announced", format!("no node has reported yet that it announces {ip}")),
    }
    election(facts, view, ip);
}

fn election(facts: &mut Facts, view: &View<'_>, ip: IpAddr) {
    let only = BTreeSet::from([ip]);
    let order = view.candidates(ip);
    let elected = view.elect(&BTreeSet::new(), Some(&only)).remove(&ip);
    let Some(Elected::Node(owner)) = elected else {
        if let Some(Elected::Nobody(why)) = elected {
            facts.add("election", format!("{ip}: {}", why.words()));
        }
        return;
    };
    let standby = view.elect(&BTreeSet::from([owner.as_str()]), Some(&only)).remove(&ip);
    // The announcing node has the better list of members.
    let said = view
        .cluster
        .programs
        .vip(&owner, ip)
        .and_then(|vip| vip.standby.clone());
    let standby = match said.map(Elected::Node).or(standby) {
        Some(Elected::Node(node)) => format!("; standby {node}{}", watched(view, &node, &owner, ip)),
        _ => "; no standby: no other node can announce it".to_owned(),
    };
    let passed = order.first().is_some_and(|first| *first != owner);
    let why = if passed { " (by endpoints or labels)" } else { "" };
    facts.add("election", format!("{} → {owner}{why}{standby}", some(order, 6, " < ")));
    let left_out: Vec<String> = view
        .agents
        .iter()
        .filter(|(_, agent)| agent.node.is_some() && !(agent.is_carrying() && agent.is_near(ip)))
        .map(|(name, agent)| {
            let why = if agent.is_excluded {
                "excluded by its label or a taint".to_owned()
            } else if !agent.is_carrying() {
                "its agent is not running".to_owned()
            } else {
                without_subnet(view, name, ip)
            };
            format!("{name} ({why})")
        })
        .collect();
    if !left_out.is_empty() {
        facts.add("no part", some(left_out, 4, ", "));
    }
}

/// How a standby watches the owner of an address, where it says so.
fn watched(view: &View<'_>, by: &str, owner: &str, ip: IpAddr) -> String {
    let Some(watch) = view.watch(by, owner, ip) else {
        return String::new();
    };
    let since = watch.since.as_ref();
    let since = since.map_or_else(String::new, |since| format!(" for {}", age(view.since(since.0))));
    let result = match watch.verdict.as_str() {
        "agent" => "its agent answers",
        "kernel" => "only its kernel answers",
        "silent" => "it no longer answers",
        _ => "it has not answered yet",
    };
    format!(", which has watched {owner}{since}: {result}")
}

/// Why a node does not have the subnet of an address: by the interface that has it and is not used, where there is one.
fn without_subnet(view: &View<'_>, node: &str, ip: IpAddr) -> String {
    let agent = view.cluster.programs.agents.get(node);
    let is_near = |interface: &&Interface| {
        let mut nets = interface.subnets.iter().filter_map(|net| net.parse::<IpNet>().ok());
        nets.any(|net| net.contains(&ip))
    };
    let mut near = agent.into_iter().flat_map(|agent| &agent.interfaces).filter(is_near);
    let unused = near.find_map(|interface| Some((&interface.name, interface.why_not.as_ref()?)));
    unused.map_or_else(
        || "it does not have the subnet".to_owned(),
        |(name, why)| format!("{name} has the subnet, and {why}"),
    )
}

fn traffic(facts: &mut Facts, view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) {
    let Some(announced) = view.announced(key) else { return };
    let spec = holding.service.spec.as_ref();
    let policy = spec
        .and_then(|spec| spec.external_traffic_policy.as_deref())
        .unwrap_or("Cluster");
    let sees = if policy == "Local" {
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
        format!("ready endpoints on {}", some(&announced.endpoint_nodes, 4, ", "))
    };
    facts.add("traffic", format!("{endpoints}; policy {policy}: {sees}"));
}

/// Whether the nodes that receive the Service's packets forward new connections.
fn forwarding(facts: &mut Facts, view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) {
    let Some(service) = view.announced(key) else { return };
    let receives = |node: &&str| {
        holding.vips.iter().any(|vip| match &vip.voice {
            Voice::Local { node: owner, .. } => owner == node,
            Voice::Routed { .. } => true,
            Voice::Nobody { .. } | Voice::Unsaid => false,
        })
    };

    for (status, mut nodes) in view.forwarding() {
        nodes.retain(receives);
        let state = match ForwardingMode::of(view.picture.groups(), service) {
            ForwardingMode::Never => "off: its group has directServerReturn: false",
            ForwardingMode::Always if status.needs_evidence() => "on: its group has directServerReturn: true",
            ForwardingMode::Auto if service.is_sticky => {
                "off: session affinity needs directServerReturn: true in its group"
            }
            _ => status.message.trim_start_matches("forwarding is "),
        };
        if !nodes.is_empty() {
            facts.add("forwarding", format!("{}: {state}", some(nodes, 4, ", ")));
        }
    }
}

fn moved(facts: &mut Facts, view: &View<'_>, holding: &Holding<'_>) {
    let mut moves = events::moves(view);
    moves.retain(|line| holding.vips.iter().any(|vip| line.address == Some(vip.ip)));
    let moves: Vec<String> = moves
        .iter()
        .rev()
        .take(3)
        .map(|line| format!("{} {}", line.clock(), line.what()))
        .collect();
    if !moves.is_empty() {
        facts.add("moved", moves.join(" · "));
    }
}

/// Commands that are the way out of the commonest mistakes.
fn commands(view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) -> Vec<String> {
    let mut commands = Vec::new();
    let annotate = |changes: &[&str]| {
        let service = ["kubectl", "annotate", "service", "-n", &key.namespace, &key.name];
        command(&[&service, changes, &["--overwrite"]].concat())
    };
    let keys = holding.service.metadata.annotations.iter().flatten();
    for (wrong, _) in keys {
        if let Some(annotations::Unread::Misspelt { meant: Some(meant) }) = annotations::unread(wrong) {
            commands.push(annotate(&[&format!("{wrong}-"), &format!("{meant}=VALUE")]));
        }
    }
    if holding
        .waiting
        .as_ref()
        .is_some_and(|waiting| waiting.word == "UnknownPool")
        && let Reading::Wants(request) = &holding.reading
        && let Some(asked) = request.groups.first()
        && let Some(near) = view.groups().map(|(name, _)| name).find(|name| is_like(name, asked))
    {
        commands.push(annotate(&[&format!("{}={near}", annotations::SERVICE_GROUP)]));
    }
    commands
}

/// Whether two names are of the same letters but for two at most.
fn is_like(one: &str, other: &str) -> bool {
    let sorted = |text: &str| {
        let mut letters: Vec<char> = text.to_lowercase().chars().collect();
        letters.sort_unstable();
        letters
    };
    let (one, mut other) = (sorted(one), sorted(other));
    let length = one.len().max(other.len());
    let common = one.iter().filter(|letter| {
        let place = other.iter().position(|known| known == *letter);
        place.map(|place| other.remove(place)).is_some()
    });
    length > 2 && common.count() + 2 >= length
}

fn address(view: &View<'_>, ip: IpAddr) -> Vec<Explained> {
    let holders: Vec<ServiceKey> = view.ledger.services_of(ip).cloned().collect();
    if !holders.is_empty() {
        return holders.iter().map(|key| service(view, key)).collect();
    }
    let mut facts = Facts(Vec::new());
    let headline = match view.ledger.pool_of(ip) {
        Some((group, pool)) => {
            let group = group.to_owned();
            facts.add("group", format!("{group}, range {}, subnet {}", pool.text, pool.subnet));
            let stranger = view.ledger.strangers().all().get(&ip);
            let left_out = view.ledger.left_out(&group).find(|(range, _)| range.contains(ip));
            match (stranger, left_out) {
                (Some(stranger), _) => format!("{ip} is in use by {stranger}, as node {} found out.", stranger.node),
                (None, Some((_, why))) => format!("{ip} {why}, so no Service gets it."),
                (None, None) => format!("{ip} is free."),
            }
        }
        None => format!("{ip} is in no group."),
    };
    let near: Vec<&str> = view.candidates(ip);
    if near.is_empty() {
        let routed = view.ledger.pool_of(ip).and_then(|(group, _)| view.ledger.group(group));
        let then = match routed.map(|group| group.announce) {
            Some(Announce::Local) => "so no node can announce it",
            _ => "so it would be routed",
        };
        facts.add("election", format!("no node has its subnet, {then}"));
    } else {
        facts.add(
            "election",
            format!("{} could announce it, in this order", some(near, 6, " < ")),
        );
    }
    vec![Explained {
        object: format!("address {ip}"),
        headline,
        well: true,
        steps: Vec::new(),
        facts: facts.0,
        findings: Vec::new(),
        commands: Vec::new(),
        events: Vec::new(),
        not_asked: super::check::not_asked(view.cluster),
    }]
}

/// Several things explained.
#[derive(Debug, Serialize)]
pub struct All {
    items: Vec<Explained>,
}

impl From<Vec<Explained>> for All {
    fn from(items: Vec<Explained>) -> Self {
        Self { items }
    }
}

impl All {
    /// Whether nothing is wrong with any of them.
    pub fn is_well(&self) -> bool {
        self.items.iter().all(Explained::is_well)
    }
}

impl Report for All {
    const KIND: &'static str = "Explained";

    fn text(&self, ink: Ink) -> String {
        let items: Vec<String> = self.items.iter().map(|item| text(item, ink)).collect();
        items.join("\n")
    }

    fn names(&self) -> Vec<String> {
        self.items.iter().map(|item| item.object.clone()).collect()
    }
}

fn text(explained: &Explained, ink: Ink) -> String {
    let colour = if explained.well { Colour::Green } else { Colour::Red };
    let mut text = ink.paint(colour, &line(&explained.headline)) + "\n";
    let mut last = "";
    for fact in &explained.facts {
        let about = if fact.about == last { "" } else { fact.about };
        last = fact.about;
        add_line!(text, "  {about:<10} {}", fact.said);
    }
    for finding in &explained.findings {
        let colour = match finding.severity {
            Severity::Error => Colour::Red,
            Severity::Warning => Colour::Yellow,
            Severity::Note => Colour::Grey,
        };
        let is_own = finding.object == explained.object;
        let object = if is_own {
            String::new()
        } else {
            format!("{}: ", finding.object)
        };
        let sign = ink.paint(colour, finding.severity.sign());
        add_line!(text, "  {sign} {} {object}{}", finding.code, finding.message);
    }
    for command in &explained.commands {
        add_line!(text, "  try: {command}");
    }
    if !explained.events.is_empty() {
        add_line!(text, "  {}", ink.paint(Colour::Grey, "events, the latest first:"));
    }
    for line in &explained.events {
        add_line!(text, "  {} {}", line.clock(), line.what());
    }
    for what in &explained.not_asked {
        add_line!(text, "{} not asked: {what}", ink.paint(Colour::Yellow, "?"));
    }
    text
}
