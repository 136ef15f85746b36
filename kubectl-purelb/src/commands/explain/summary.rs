//! The first two lines of `explain`: what was observed, and the next step.

use crds::service::ingress;
use crds::{Family, ServiceKey, annotations, record};
use decisions::allocation::ingress_ownership::IngressOwnership;
use k8s_openapi::api::core::v1::Service;

use crate::cluster_view::{AnnouncementState, ClusterView, PendingReason, ServiceView};
use crate::finding::{self, Finding, Scope, Severity};
use crate::render::join_first;
use crate::verdict::{Health, PortVerdict, Verdict};

/// The headline and the next step, both without a full stop.
pub(super) type Summary = (Health, String, String);

pub(super) fn summarize(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    managed: &ServiceView<'_>,
    findings: &[Finding],
) -> Summary {
    let port = view.service_verdict(key);
    let ips = join_first(managed.vips.iter().map(|vip| vip.ip), 4, ", ");
    let obstacle = describe_obstacle(view, key, managed);
    let endpoint_fault = view.endpoint_fault(key);

    // Every other symptom may follow from split brain.
    let split_brain = findings
        .iter()
        .find(|it| it.is_split_brain() && !managed.vips.is_empty());
    if let Some(code) = split_brain.and_then(|finding| finding::find_code(finding.code)) {
        let headline = format!("{key} has {ips}, but {} (split brain)", code.title);
        let is_down =
            |it: &Finding| it.scope.is_configuration() && managed.vips.iter().any(|vip| it.is_error_about(vip.ip));
        let health = port.health.max(if findings.iter().any(is_down) {
            Health::Failing
        } else {
            Health::Degraded
        });
        return (health, headline, finding::markdown_to_text(code.fix));
    }

    let fits_symptom = |it: &&Finding| match obstacle {
        _ if it.scope.is_configuration() => true,
        Some(_) => managed.refusal().is_none() && (!managed.vips.is_empty() || it.scope == Scope::Unserved),
        None => endpoint_fault.is_none() && (port.health < Health::Degraded || can_cause(it, &port)),
    };
    // These say more than a fault of some node, which may be unrelated.
    let is_specific =
        |it: &Finding| matches!(it.scope, Scope::Group(_)) || matches!(it.code, "PLB431" | "PLB434" | "PLB439");
    let causes = findings.iter().filter(|it| can_break_traffic(it)).filter(fits_symptom);
    let cause = causes.min_by_key(|it| (it.severity, !is_specific(it)));
    if let Some(cause) = cause.filter(|it| !it.scope.is_configuration())
        && obstacle.is_none()
        && port.health >= Health::Degraded
    {
        return (
            port.health,
            describe_traffic(view, key, managed, &port),
            describe_cause(view, managed, cause),
        );
    }

    let error = cause.filter(|finding| finding.severity == Severity::Error);
    let name_error = || finding::find_code(error?.code).map(|code| format!("{key} has {ips}, but {}", code.title));
    // An error such as a misspelt annotation leaves the VIP working.
    let is_fatal = |it: &&Finding| obstacle.is_some() || managed.vips.iter().any(|vip| it.is_error_about(vip.ip));
    let health = error
        .filter(is_fatal)
        .map_or(port.health.max(Health::Degraded), |_| Health::Failing);
    if let Some(headline) = obstacle.or_else(name_error) {
        let step = cause.map(|cause| describe_cause(view, managed, cause));
        return (
            health,
            headline,
            step.unwrap_or("If this lasts, run kubectl purelb check".to_owned()),
        );
    }
    if let Some((fault, step)) = endpoint_fault {
        let headline = format!("{key} has {fault}, so connections fail");
        return (view.health_without_pods(key), headline, step);
    }

    let (health, step) = choose_step(view, key, managed, &port, cause);
    (health, describe_traffic(view, key, managed, &port), step)
}

/// The other findings concern settings, failover times or DSR, so they must not hide the step that fits the traffic.
fn can_break_traffic(finding: &Finding) -> bool {
    match (finding.severity, &finding.scope) {
        (Severity::Error, _) => true,
        (Severity::Note, _) => false,
        _ if finding.code == "PLB427" => false,
        (Severity::Warning, Scope::Group(_)) => matches!(finding.code, "PLB306" | "PLB315"),
        (Severity::Warning, scope) => {
            matches!(
                scope,
                Scope::Service(_) | Scope::Announcers(_) | Scope::Addresses(_) | Scope::Layer2
            )
        }
    }
}

/// Whether a fault of the nodes explains the counted failures. Refusals come from Pods, and the packets had a route.
fn can_cause(finding: &Finding, port: &PortVerdict<'_>) -> bool {
    match &finding.scope {
        _ if port.verdict == Verdict::Refused => false,
        Scope::Addresses(ips) => port
            .family
            .is_none_or(|family| ips.iter().any(|ip| Family::of(*ip) == family)),
        Scope::NextHop(..) => false,
        _ => finding.severity == Severity::Error,
    }
}

fn describe_cause(view: &ClusterView<'_>, managed: &ServiceView<'_>, finding: &Finding) -> String {
    match managed.refusal().filter(|it| finding.message.ends_with(&it.message)) {
        Some(_) if finding.code == finding::PLB410.name => suggest_group(view, managed),
        Some(_) => finding::markdown_to_text(finding::find_code(finding.code).map_or("", |code| code.fix)),
        None if finding.object.starts_with("Node ") || finding.code == "PLB315" => {
            format!("{}: {}", finding.object, finding.message)
        }
        None => format!("{}: {}", finding.code, finding.message),
    }
}

/// The step for a Service whose ServiceGroup doesn't exist.
fn suggest_group(view: &ClusterView<'_>, managed: &ServiceView<'_>) -> String {
    let (namespace, annotation) = (&view.cluster.namespace, annotations::SERVICE_GROUP);
    let requested = managed.request().and_then(|request| request.groups.first());
    let name = requested.map_or("default", |name| name);
    let create = format!("a ServiceGroup named {name} in namespace {namespace}");
    match requested {
        _ if view.valid_groups().next().is_none() => format!("Create {create}: see docs/quick-start.md"),
        Some(_) => format!("Correct the annotation {annotation}, or create {create}"),
        None => format!("Create {create}, or name another group in the annotation {annotation}"),
    }
}

fn describe_traffic(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    managed: &ServiceView<'_>,
    port: &PortVerdict<'_>,
) -> String {
    let ips = join_first(managed.vips.iter().map(|vip| vip.ip), 4, ", ");
    let observed = finding::describe_verdict(view, key, port);
    match port.verdict {
        _ if managed.has_unapplied_request() && port.verdict <= Verdict::Answered => {
            format!("{key} keeps {ips}, but not all of its settings apply")
        }
        _ if !view.cluster.has_agents() => format!("{key} has {ips}, for another program to announce"),
        Verdict::Unknown => format!("{key} is announced at {ips}, but its traffic is unknown"),
        _ if port.counts.is_zero() => {
            let ports = view.service_ports(key).map(|(port, kind)| format!("{port}/{kind}"));
            let (ports, period) = (join_first(ports, 4, ", "), view.counted_period(key, false));
            format!("{key}: no new connections, and no packets to {ports} in the {period}")
        }
        Verdict::Answered if let Some(family) = view.idle_family(key) => {
            format!("{key}: {observed}, and nothing arrived over {family}")
        }
        Verdict::NoNewConnections | Verdict::Answered => format!("{key}: {observed}"),
        _ => {
            let verb = |protocol| if protocol == "TCP" { "works" } else { "replies" };
            match (port.working_family, port.working_port) {
                (Some(family), _) => format!("{key}: {family} {}, but {observed}", verb(port.protocol)),
                (None, Some((number, kind))) => format!("{key}: {number}/{kind} {}, but {observed}", verb(kind)),
                (None, None) => format!("{key}: {observed}"),
            }
        }
    }
}

/// The health and the next step of an announced Service with Pods. `cause` is at most a warning.
fn choose_step(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    managed: &ServiceView<'_>,
    port: &PortVerdict<'_>,
    cause: Option<&Finding>,
) -> (Health, String) {
    let step = finding::suggest_step(view, key, port);
    if port.verdict > Verdict::Answered && (port.health >= Health::Degraded || cause.is_none()) {
        return (port.health, step);
    }

    // Traffic that arrives proves that there is a route.
    let cause = cause.filter(|finding| port.counts.is_zero() || finding.code != "PLB306");
    if let Some(node) = view.dead_nodes.iter().find(|node| has_served(view, key, managed, node)) {
        (
            Health::Degraded,
            format!("Check node {node}: the other nodes can't reach it"),
        )
    } else if let Some(cause) = cause {
        (Health::Degraded, describe_cause(view, managed, cause))
    } else if let Some(gap) = view.service_traffic_gaps(key, managed).first() {
        (Health::Unknown, format!("Traffic counters are {gap}"))
    } else {
        (port.health, step)
    }
}

/// Whether a node has one of the Service's Pods or VIPs, may have advertised a VIP, or has lost one to its owner.
fn has_served(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>, node: &str) -> bool {
    let had_vip = managed.vips.iter().any(|vip| {
        let owner = vip.announcement.owner();
        let status = owner.and_then(|owner| view.agents.get(owner)?.status);
        let last_move = status.and_then(|status| status.moves.iter().find(|moved| moved.ip.parse() == Ok(vip.ip)));
        let is_routed = vip.announcement.is_routed();
        let may_hold = !is_routed || view.agents.get(node).is_some_and(|it| it.routing_daemon().is_some());
        owner.map_or(may_hold, |owner| owner == node)
            || last_move.is_some_and(|moved| moved.from.as_deref() == Some(node))
    });
    had_vip || view.announced_service(key).is_some_and(|it| it.has_pod_on(node))
}

/// A problem that comes before any traffic.
fn describe_obstacle(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Option<String> {
    let ips = join_first(managed.vips.iter().map(|vip| vip.ip), 4, ", ");
    if let Some(PendingReason { since, message, .. }) = managed.refusal() {
        let since = since.map_or_else(String::new, |since| format!(" (for {})", view.age_text(since)));
        return Some(match ips.as_str() {
            "" => format!("{key} has no address{since}: {message}"),
            _ => format!("{key} keeps {ips}, but its request is refused{since}: {message}"),
        });
    }
    if let IngressOwnership::Foreign(foreign_ips) = &managed.ownership {
        return Some(format!("{key} has {}, from another controller", foreign_ips.join(", ")));
    }
    if managed.vips.is_empty() {
        return Some(format!("{key} has no address yet"));
    }

    let problem = managed.vips.iter().find_map(|vip| match &vip.announcement {
        AnnouncementState::Nobody { .. } => Some(format!("no node announces {}", vip.ip)),
        AnnouncementState::Unreported => Some("no node has announced it yet".to_owned()),
        _ => vip.duplicate_host.map(|_| format!("another host has {} too", vip.ip)),
    });
    let problem = problem.or_else(|| describe_unresolved_ports(view, managed.service))?;
    Some(format!("{key} has {ips}, but {problem}"))
}

fn describe_unresolved_ports(view: &ClusterView<'_>, service: &Service) -> Option<String> {
    let ports = join_first(view.unresolved_target_ports(service).iter().map(|it| it.0), 4, ", ");
    (!ports.is_empty()).then(|| format!("no Pod has the targetPort of port {ports}"))
}

/// For users who may read only the Service's own objects. Also returns false if an administrator would see an error.
pub(super) fn summarize_conditions(view: &ClusterView<'_>, key: &ServiceKey, service: &Service) -> (Summary, bool) {
    let ips = join_first(ingress(service), 4, ", ");
    let state = format!("{key} has {}", if ips.is_empty() { "no address" } else { &ips });
    let ask = format!("ask an administrator to run kubectl purelb explain {key}");
    let conditions = [record::ALLOCATED, record::ANNOUNCED].map(|type_| record::condition(service, type_));
    let mut failed = conditions.iter().flatten().filter(|it| it.status == "False");
    let error = failed.find(|it| it.reason != "Incomplete").map(|it| it.message.clone());
    let is_healthy = error.is_none();
    let error = error.or_else(|| describe_unresolved_ports(view, service));

    let (health, detail, step) = match (&error, view.endpoint_fault(key)) {
        (Some(error), _) => (Health::Failing, format!(": {error}"), format!("Correct that, or {ask}")),
        _ if ips.is_empty() => (Health::Degraded, " yet".to_owned(), format!("If this lasts, {ask}")),
        (None, Some((fault, step))) => (view.health_without_pods(key), format!(", but {fault}"), step),
        (None, None) => {
            let step = format!("If clients fail, check the targetPort and NetworkPolicies, or {ask}");
            (
                Health::Unknown,
                ". You aren't allowed to read its traffic".to_owned(),
                step,
            )
        }
    };
    ((health, state + &detail, step), is_healthy)
}
