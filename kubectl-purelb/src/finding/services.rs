//! Findings about Services: wrong annotations, missing addresses, and addresses that are not announced.

use crds::annotations::{self, BRAND, Unread};
use crds::service::{annotation, is_load_balancer};
use crds::servicegroup::Group;
use crds::{ServiceKey, conflict};
use decisions::allocation::lint;
use decisions::allocation::ownership::Ownership;
use decisions::allocation::request::ParsedService;
use k8s_openapi::api::core::v1::Service;

use super::{
    Finding, FindingCode, PLB109, PLB401, PLB402, PLB403, PLB404, PLB410, PLB411, PLB412, PLB413, PLB414, PLB415,
    PLB416, PLB417, PLB418, PLB419, PLB420, PLB421, PLB422, PLB430, PLB431, PLB432, PLB433, PLB434, PLB435,
};
use crate::render::format_age;
use crate::view::{Announcement, AssignedVip, ClusterView, PendingReason, ServiceView};

pub(super) fn collect(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for service in view.cluster.services.iter().filter(|service| is_load_balancer(service)) {
        let key = ServiceKey::of(service);
        if let Some(managed) = view.services.get(&key) {
            findings.extend(check_service(view, &key, managed));
        } else {
            let warning = lint::lint_class(service, &view.classes);
            findings.extend(warning.map(|warning| Finding::new(&PLB404, object_title(&key), warning.message)));
        }
    }
    findings
}

/// Finds Services with an address from `PureLB` that the allocator does not take over.
pub(super) fn check_purelb_takeover(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    view.services.iter().filter_map(|(key, managed)| {
        let Ownership::Foreign(foreign_ips) = &managed.ownership else {
            return None;
        };
        if annotation(managed.service, annotations::ALLOCATED_BY) != Some(BRAND) {
            return None;
        }

        let origin = annotation(managed.service, annotations::ALLOCATED_FROM);
        // The IPAM provider decides whether the address belongs to the Service.
        if origin.is_some_and(|group| view.ledger.group(group).is_some_and(Group::is_elsewhere)) {
            return None;
        }

        let origin = origin.map(|group| format!(" from group {group}"));
        let message = format!(
            "PureLB gave it {}{}, which is in no range of a ServiceGroup here. So the allocator does not take it over, and the agents remove it \
             from the nodes. Create a ServiceGroup that contains it before you install",
            foreign_ips.join(", "),
            origin.unwrap_or_default()
        );
        Some(Finding::new(&PLB109, object_title(key), message))
    })
}

fn object_title(key: &ServiceKey) -> String {
    format!("Service {key}")
}

pub(crate) fn check_service(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(warning) = lint::lint_annotations(managed.service) {
        findings.push(Finding::new(
            annotation_error_code(managed.service),
            object_title(key),
            warning.message,
        ));
    }
    findings.extend(check_pending(view, key, managed));

    match &managed.ownership {
        Ownership::Foreign(foreign_ips) => {
            let message = format!(
                "another controller gave it {}, so it gets no address here. To have it handled here: kubectl purelb move {key}. To leave \
                 it to the other controller, create it again with that controller's loadBalancerClass",
                foreign_ips.join(", ")
            );
            findings.push(Finding::new(&PLB421, object_title(key), message));
        }
        Ownership::Overwritten {
            foreign: foreign_ips,
            managed: managed_ips,
        } if managed.pending.is_none() => {
            let managed_ips: Vec<String> = managed_ips.iter().map(ToString::to_string).collect();
            let message = format!(
                "another controller wrote {} into its status, where {} was. Stop that controller, or keep it from this Service",
                foreign_ips.join(", "),
                managed_ips.join(" and ")
            );
            findings.push(Finding::new(&PLB419, object_title(key), message));
        }
        _ => {}
    }

    findings.extend(managed.vips.iter().filter_map(|vip| check_announcement(key, vip)));
    if let Some(announced) = view.announced_service(key)
        && !announced.has_endpoints
        && view.cluster.was_read("endpointslices")
        && !managed.vips.is_empty()
    {
        let message = "it has no ready endpoint, so connections are refused. Check the Pods that it selects";
        findings.push(Finding::new(&PLB435, object_title(key), message));
    }
    findings
}

/// Classifies the worst mistake in the annotations of a Service.
fn annotation_error_code(service: &Service) -> &'static FindingCode {
    let keys = || {
        service
            .metadata
            .annotations
            .iter()
            .flat_map(|annotations| annotations.keys())
    };
    let has_key = |key: &str| keys().any(|known| known == key);
    let unread: Vec<Unread> = keys().filter_map(|key| annotations::unread(key)).collect();
    if unread.iter().any(|unread| matches!(unread, Unread::Misspelt { .. })) {
        &PLB401
    } else if unread
        .iter()
        .any(|unread| matches!(unread, Unread::Foreign { ours, .. } if !has_key(ours)))
    {
        &PLB402
    } else {
        &PLB403
    }
}

/// The code for a reason of the condition `purelb.io/Allocated`.
fn code_for_reason(reason: &str) -> &'static FindingCode {
    match reason {
        "UnknownPool" => &PLB410,
        "NoUsablePool" => &PLB411,
        "PoolExhausted" => &PLB412,
        "NoPoolOfFamily" => &PLB413,
        "PortConflict" | "SharingKeyConflict" => &PLB415,
        "NamespaceDenied" | "AmbiguousNamespaceDefault" => &PLB416,
        "ProviderUnavailable" | "ProviderRefused" | "ProviderMistaken" => &PLB417,
        "MultiPoolRefused" => &PLB418,
        "StatusOverwritten" => &PLB419,
        "Incomplete" => &PLB422,
        _ => &PLB414,
    }
}

fn check_pending(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Option<Finding> {
    let Some(pending) = &managed.pending else {
        let is_unassigned = managed.vips.is_empty() && matches!(managed.ownership, Ownership::NoAddress);
        let is_served = matches!(managed.request_result, ParsedService::Request(_));
        // Every new Service is without an address for a moment.
        let is_old = managed
            .service
            .metadata
            .creation_timestamp
            .as_ref()
            .is_some_and(|created| view.seconds_since(created.0) > 10);
        return (is_unassigned && is_served && is_old).then(|| {
            let message = "there is a free address for it, but the allocator has not assigned it. Check whether an allocator is active (kubectl purelb status), and read its log (kubectl purelb logs)";
            Finding::new(&PLB420, object_title(key), message)
        });
    };

    Some(Finding::new(
        code_for_reason(&pending.reason),
        object_title(key),
        pending_message(view, managed, pending),
    ))
}

fn pending_message(view: &ClusterView<'_>, managed: &ServiceView<'_>, pending: &PendingReason) -> String {
    let since = pending
        .since
        .map(|since| format!(" for {}", format_age(view.seconds_since(since))));
    let since = since.unwrap_or_default();

    let state = if pending.is_partial {
        "has only some of the addresses that it asks for"
    } else if managed.vips.is_empty() {
        "has no address"
    } else {
        "does not have what it asks for"
    };
    format!("it {state}{since}: {}", pending.message)
}

fn check_announcement(key: &ServiceKey, vip: &AssignedVip) -> Option<Finding> {
    let ip = vip.ip;
    let (code, message) = match &vip.announcement {
        Announcement::Unreported
        | Announcement::Local {
            stale_seconds: None, ..
        }
        | Announcement::Routed { remark: None } => return None,
        Announcement::Local {
            node,
            stale_seconds: Some(seconds),
            ..
        } => (
            &PLB434,
            format!(
                "{node} announced {ip} last, and its agent has not reported for {}. No other node has taken over. Check that node",
                format_age(*seconds)
            ),
        ),
        Announcement::Routed { remark: Some(remark) } => (&PLB433, format!("{ip} is routed; {remark}")),
        Announcement::Nobody { reason, message } => {
            let code = match reason.as_str() {
                conflict::REASON => &PLB431,
                "NotAdvertised" => &PLB432,
                _ => &PLB430,
            };
            if reason == conflict::REASON {
                (code, message.clone())
            } else {
                (code, format!("no node announces {ip}: {message}"))
            }
        }
    };
    Some(Finding::new(code, object_title(key), message))
}
