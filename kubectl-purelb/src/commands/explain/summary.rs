//! The first lines of `explain`: the symptom, its cause or the next step, and the worst other finding.

use crds::record::ServiceRecord;
use crds::service::ingress;
use crds::{ServiceKey, annotations};
use decisions::allocation::service_status::ingress_ownership::IngressOwnership;
use k8s_openapi::api::core::v1::Service;

use super::namespace_hints::collect_hints;
use crate::cluster::subject::Subject;
use crate::finding::{self, CodeProperty, Diagnosis, Finding, Scope, Severity};
use crate::output::render::{join_all, join_first, text_if};
use crate::view::verdict::{Health, Verdict};
use crate::view::{AnnouncementState, ClusterView, PendingReason, ServiceView, Symptom};

/// The first lines of `explain`'s output. They don't end with a full stop.
#[derive(Debug)]
pub struct Summary {
    pub health: Health,
    pub headline: String,
    pub next_step: String,
    pub also: Option<String>,
}

/// Summarizes a Service with the findings that can affect it. Returns `None` unless the allocator serves the Service.
pub fn summarize_service(view: &ClusterView<'_>, key: &ServiceKey, findings: &[Finding]) -> Option<Summary> {
    Some(summarize(&Diagnosis::new(view, key, view.services.get(key)?), findings))
}

pub(super) fn summarize(diagnosis: &Diagnosis<'_>, findings: &[Finding]) -> Summary {
    let cause = diagnosis.find_cause(findings);
    let (health, next_step) = match cause {
        Some(cause) => (health_with_cause(diagnosis, cause), describe_cause(diagnosis, cause)),
        None => finding::step_for_symptom(diagnosis),
    };

    let needs_attention = |finding: &Finding| match finding.severity {
        Severity::Error => true,
        Severity::Warning => matches!(finding.scope, Scope::Service(_)) && !finding.code.has(CodeProperty::Latent),
        Severity::Note => false,
    };
    let least_health = if findings.iter().any(needs_attention) {
        Health::Degraded
    } else {
        Health::Healthy
    };

    let other_ports = finding::list_failing_ports(diagnosis.port.other_ports.iter());
    let other_ports = other_ports.filter(|_| diagnosis.symptom > Symptom::NoEndpoints);
    let other_finding = diagnosis.find_other(findings, cause).map(describe_other);
    let others = join_all(other_ports.into_iter().chain(other_finding), "; ");
    let counted_health = Some(diagnosis.port.worst_health()).filter(|it| *it > diagnosis.port.health);

    Summary {
        health: health.max(counted_health.unwrap_or(least_health)),
        headline: describe_symptom(diagnosis),
        next_step,
        also: (!others.is_empty()).then(|| format!("Also: {others}")),
    }
}

fn describe_symptom(diagnosis: &Diagnosis<'_>) -> String {
    let &Diagnosis { view, key, managed, .. } = diagnosis;
    let ips = join_first(managed.vips.iter().map(|vip| vip.ip), 4, ", ");
    match diagnosis.symptom {
        Symptom::NoAddress => format!("{key} has {}", describe_missing_address(view, managed)),
        Symptom::NotAnnounced => match managed.vips.iter().find(|vip| vip.is_unannounced()) {
            Some(vip) if vip.announcement != AnnouncementState::Unreported => {
                format!("{key} has {ips}, but no node announces {}", vip.ip)
            }
            _ => format!("{key} has {ips}, but no node has announced it yet"),
        },
        Symptom::NoEndpoints => match (
            view.endpoint_fault(key),
            describe_unresolved_ports(view, managed.service),
        ) {
            (Some((fault, _)), _) => format!("{key} has {fault}, so connections fail"),
            (None, Some(ports)) if !view.reaches_no_pod(key, managed) => format!("{key} has {ips}, but {ports}"),
            (None, _) => format!("{key} has {ips}, but {}", finding::PLB439.title()),
        },
        _ if !view.cluster.has_agents() => format!("{key} has {ips}, for another program to announce"),
        Symptom::Unknown => format!("{key} is announced at {ips}, but its traffic is unknown"),
        Symptom::NoPackets => {
            let ports = view.service_ports(key).map(|(port, kind)| format!("{port}/{kind}"));
            let (ports, period) = (join_first(ports, 4, ", "), view.counted_period(key, false));
            format!("{key}: no new connections, and no packets to {ports} in the {period}")
        }
        Symptom::Answered | Symptom::Refused | Symptom::NoReply | Symptom::RepliesLost => {
            format!("{key}: {}", describe_traffic(diagnosis))
        }
    }
}

fn describe_missing_address(view: &ClusterView<'_>, managed: &ServiceView<'_>) -> String {
    match (managed.refusal(), &managed.ownership) {
        (Some(PendingReason { since, message, .. }), _) => {
            let since = since.map_or_else(String::new, |since| format!(" (for {})", view.age_text(since)));
            format!("no address{since}: {message}")
        }
        (None, IngressOwnership::Foreign(ips)) => format!("{}, from another controller", ips.join(", ")),
        (None, _) => "no address yet".to_owned(),
    }
}

fn describe_traffic(Diagnosis { view, key, port, .. }: &Diagnosis<'_>) -> String {
    let observed = finding::describe_verdict(view, key, port);
    let verb = |protocol| if protocol == "TCP" { "works" } else { "replies" };
    match (port.verdict, port.working_family, port.working_port) {
        (Verdict::Answered, ..) if let Some(family) = view.idle_family(key) => {
            format!("{observed}, and nothing arrived over {family}")
        }
        (Verdict::NoNewConnections | Verdict::Answered, ..) | (_, None, None) => observed,
        (_, Some(family), _) => format!("{family} {}, but {observed}", verb(port.protocol)),
        (_, None, Some((number, kind))) => format!("{number}/{kind} {}, but {observed}", verb(kind)),
    }
}

fn describe_unresolved_ports(view: &ClusterView<'_>, service: &Service) -> Option<String> {
    let ports = join_first(view.unresolved_target_ports(service).iter().map(|it| it.0), 4, ", ");
    (!ports.is_empty()).then(|| format!("no Pod has the targetPort of port {ports}"))
}

fn health_with_cause(diagnosis: &Diagnosis<'_>, cause: &Finding) -> Health {
    let is_unserved = matches!(diagnosis.symptom, Symptom::NoAddress | Symptom::NotAnnounced);
    let is_about_vip = diagnosis.managed.vips.iter().any(|vip| cause.is_error_about(vip.ip));
    match cause.severity {
        Severity::Error if is_unserved || is_about_vip => Health::Failing,
        Severity::Error | Severity::Warning => diagnosis.port.health.max(Health::Degraded),
        Severity::Note => diagnosis.port.health,
    }
}

fn describe_cause(diagnosis: &Diagnosis<'_>, cause: &Finding) -> String {
    match diagnosis.managed.refusal() {
        // The headline already contains the refusal's message, so give only the fix.
        Some(refusal) if diagnosis.symptom == Symptom::NoAddress && matches!(cause.scope, Scope::Service(_)) => {
            describe_fix(diagnosis, cause, refusal)
        }
        // PLB452 reports a network policy that admits only the cluster's own networks. Clients in the nodes' subnet may
        // still pass it, in which case the cause is elsewhere. So add the general next step too.
        _ if cause.code == finding::PLB452 => {
            let (_, general_step) = finding::step_for_symptom(diagnosis);
            format!(
                "{}: {}. If it admits your clients: {general_step}",
                cause.code, cause.message
            )
        }
        _ if cause.is_split_brain() => format!("{} (split brain): {}", cause.code, cause.message),
        _ if matches!(cause.subject, Subject::Nodes(_)) || cause.code.has(CodeProperty::NeedsSubject) => {
            format!("{}: {}", cause.object, cause.message)
        }
        _ => format!("{}: {}", cause.code, cause.message),
    }
}

/// Describes the fix for a refused request. It names the annotation that the request came from, even if that is another
/// load balancer's annotation.
fn describe_fix(diagnosis: &Diagnosis<'_>, cause: &Finding, refusal: &PendingReason) -> String {
    if cause.code == finding::PLB410 {
        return suggest_group(diagnosis.view, diagnosis.managed);
    }

    let fix = finding::markdown_to_text(cause.code.entry().fix);
    let Some(source) = diagnosis.managed.request_source(refusal) else {
        return fix;
    };
    let foreign = annotations::FOREIGN_KEYS.into_iter().find(|(key, ..)| *key == source);
    let equivalent = foreign.map_or(annotations::ADDRESSES, |(.., equivalent)| equivalent);
    if fix.contains(equivalent) {
        fix.replace(equivalent, source)
    } else {
        format!("{fix} Or change `{source}`, which makes the request")
    }
}

/// Returns the next step for a Service whose ServiceGroup doesn't exist.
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

fn describe_other(finding: &Finding) -> String {
    let title = finding.code.title();
    let effect = text_if(finding.is_split_brain(), ", which causes split brain");
    let is_own = matches!(finding.scope, Scope::Service(_));
    let object = text_if(!is_own, format!(", {}", finding.object));
    format!("{title}{effect} ({}{object})", finding.code)
}

/// Summarizes a Service from its conditions, for users who may read only the objects in its namespace. The returned
/// flag determines the exit code. It is false if a condition reports a failure other than an incomplete allocation.
pub(super) fn summarize_conditions(view: &ClusterView<'_>, key: &ServiceKey, service: &Service) -> (Summary, bool) {
    let ips = join_first(ingress(service), 4, ", ");
    let state = format!("{key} has {}", if ips.is_empty() { "no address" } else { &ips });
    let ask = format!("ask an administrator to run kubectl purelb explain {key}");
    let record = ServiceRecord::read(service);
    let conditions = [record.allocated(), record.announced()];
    let mut failed = conditions.iter().flatten().filter(|it| it.status == "False");
    let error = failed.find(|it| it.reason != "Incomplete").map(|it| it.message.clone());
    let is_healthy = error.is_none();
    let error = error.or_else(|| describe_unresolved_ports(view, service));

    let mut hints = collect_hints(view, key, service).into_iter();
    let blind = "You aren't allowed to read its traffic";
    let (health, detail, next_step) = match (&error, view.endpoint_fault(key)) {
        (Some(error), _) => (Health::Failing, format!(": {error}"), format!("Correct that, or {ask}")),
        _ if ips.is_empty() => (Health::Degraded, " yet".to_owned(), format!("If this lasts, {ask}")),
        (None, Some((fault, step))) => (view.health_without_pods(key), format!(", but {fault}"), step),
        (None, None) if let Some(hint) = hints.next() => {
            (hint.health, format!(", but {}. {blind}", hint.observed), hint.next_step)
        }
        (None, None) => {
            let step = format!("If clients fail, check that the Pods listen on the targetPort, or {ask}");
            (Health::Unknown, format!(". {blind}"), step)
        }
    };

    let others = join_all(hints.map(|hint| hint.observed), "; ");
    let summary = Summary {
        health,
        headline: state + &detail,
        next_step,
        also: (!others.is_empty()).then(|| format!("Also: {others}")),
    };
    (summary, is_healthy)
}
