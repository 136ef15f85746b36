//! The first two lines of `explain`: what was observed, and the next step.

use crds::service::ingress;
use crds::{ServiceKey, record};
use decisions::allocation::ingress_ownership::IngressOwnership;
use k8s_openapi::api::core::v1::Service;

use crate::cluster_view::{AnnouncementState, ClusterView, PendingReason, ServiceView};
use crate::finding::{self, Finding, Severity};
use crate::render::join_first;
use crate::verdict::{Health, Verdict};

/// The headline and the next step, both without a full stop.
pub(super) type Summary = (Health, String, String);

pub(super) fn summarize(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    managed: &ServiceView<'_>,
    findings: &[Finding],
) -> Summary {
    // A group's other warnings don't affect traffic.
    let is_cause = |it: &&Finding| {
        it.severity == Severity::Error
            || matches!(it.code, "PLB306" | "PLB315")
            || it.severity == Severity::Warning && !it.object.starts_with("ServiceGroup")
    };
    let is_relevant = |it: &&Finding| !managed.vips.is_empty() || !it.object.starts_with("Node ");
    let causes = findings.iter().filter(is_cause).filter(is_relevant);
    let cause = causes.min_by_key(|finding| finding.severity);
    let cause_step = cause.map(|finding| match managed.refusal() {
        Some(refusal) if finding.message.ends_with(&refusal.message) => {
            finding::markdown_to_text(finding::find_code(finding.code).map_or("", |code| code.fix))
        }
        _ if finding.object.starts_with("Node ") || finding.code == "PLB315" => {
            format!("{}: {}", finding.object, finding.message)
        }
        _ => format!("{}: {}", finding.code, finding.message),
    });

    let port = view.service_verdict(key);
    let error = cause.filter(|finding| finding.severity == Severity::Error);
    let ips = join_first(managed.vips.iter().map(|vip| vip.ip), 4, ", ");
    let name_error = || finding::find_code(error?.code).map(|code| format!("{key} has {ips}, but {}", code.title));
    let obstacle = describe_obstacle(view, key, managed);
    // An error such as a misspelt annotation leaves the VIP working.
    let is_fatal = |it: &&Finding| obstacle.is_some() || managed.vips.iter().any(|vip| it.is_error_about(vip.ip));
    let health = error
        .filter(is_fatal)
        .map_or(port.health.max(Health::Degraded), |_| Health::Failing);
    if let Some(headline) = obstacle.or_else(name_error) {
        let step = cause_step.unwrap_or("If this lasts, run kubectl purelb check".to_owned());
        return (health, headline, step);
    }
    if let Some((fault, step)) = view.endpoint_fault(key) {
        return (Health::Failing, format!("{key} has {fault}, so connections fail"), step);
    }

    let step = finding::suggest_step(view, key, &port);
    let observed = finding::describe_verdict(view, key, &port);
    let headline = match port.verdict {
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
        verdict if let Some((number, kind)) = port.working_port.filter(|_| verdict > Verdict::Answered) => {
            format!("{key}: {number}/{kind} works, but {observed}")
        }
        _ => format!("{key}: {observed}"),
    };
    if port.verdict > Verdict::Answered && (port.health >= Health::Degraded || cause_step.is_none()) {
        return (port.health, headline, step);
    }

    // Traffic that arrives proves that there is a route.
    let is_route_proven = !port.counts.is_zero() && cause.is_some_and(|finding| finding.code == "PLB306");
    if let Some(node) = view.dead_nodes.iter().find(|node| has_served(view, key, managed, node)) {
        let step = format!("Check node {node}: the other nodes can't reach it");
        (Health::Degraded, headline, step)
    } else if let (Some(step), false) = (cause_step, is_route_proven) {
        (Health::Degraded, headline, step)
    } else if let Some(gap) = view.service_traffic_gaps(key, managed).first() {
        (Health::Unknown, headline, format!("Traffic counters are {gap}"))
    } else {
        (port.health, headline, step)
    }
}

/// Whether a node has one of the Service's Pods or VIPs, may have advertised a VIP, or has lost one to its owner.
fn has_served(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>, node: &str) -> bool {
    let had_vip = managed.vips.iter().any(|vip| {
        let owner = vip.announcement.owner();
        let status = owner.and_then(|owner| view.agents.get(owner)?.status);
        let last_move = status.and_then(|status| status.moves.iter().find(|moved| moved.ip.parse() == Ok(vip.ip)));
        let is_routed = matches!(vip.announcement, AnnouncementState::Routed { .. });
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
        (None, Some((fault, step))) => (Health::Failing, format!(", but {fault}"), step),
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
