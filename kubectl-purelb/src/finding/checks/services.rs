//! Findings about Services: wrong annotations, missing addresses, and addresses that are not announced.

use std::net::IpAddr;

use crds::annotations::{self, BRAND, IgnoredAnnotation};
use crds::lbnode::UnadvertisedReason;
use crds::service::{annotation, ingress, is_load_balancer, non_vip_ingress};
use crds::servicegroup::Group;
use crds::{Family, ServiceKey, conflict};
use decisions::allocation::addresses::claim::AddressClaim;
use decisions::allocation::cluster_addresses;
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::foreign_request::ForeignRequest;
use decisions::allocation::report::lint;
use decisions::allocation::service_status::ingress_ownership::IngressOwnership;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

use super::aggregation::check_aggregation;
use super::other_balancers::{check_abandoned_class, check_foreign_address, find_writer};
use super::routing_daemons::check_pod_nodes;
use super::traffic::check_traffic;
use super::{gateways, source_ranges};
use crate::finding::codes::{
    FindingCode, PLB109, PLB114, PLB115, PLB401, PLB402, PLB403, PLB404, PLB410, PLB411, PLB412, PLB413, PLB414,
    PLB415, PLB416, PLB417, PLB418, PLB419, PLB420, PLB422, PLB423, PLB424, PLB425, PLB426, PLB427, PLB429, PLB430,
    PLB431, PLB432, PLB433, PLB434, PLB435, PLB439, PLB447, PLB448, PLB455, PLB457,
};
use crate::finding::model::Finding;
use crate::output::render::{format_age, join_all, join_first, shell_command};
use crate::output::search::contains_term;
use crate::view::{AgentView, AnnouncementState, AssignedVip, ClusterView, ServiceView, Symptom};

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = check_external_ips(view);
    for service in view.cluster.services.iter().filter(|service| is_load_balancer(service)) {
        let key = ServiceKey::of(service);
        if let Some(managed) = view.services.get(&key) {
            findings.extend(check_service(view, &key, managed));
        } else {
            let warning = lint::lint_class(service, &view.classes);
            findings.extend(warning.map(|warning| PLB404.finding(&key, warning.message)));
            findings.extend(check_abandoned_class(view.cluster, service));
        }
    }
    findings
}

/// Finds Services of any type that list the control-plane VIP in `spec.externalIPs`.
fn check_external_ips(view: &ClusterView<'_>) -> Vec<Finding> {
    let api_addresses = view.api_address_holders();
    let mut findings = Vec::new();
    for service in &view.cluster.services {
        let external_ips = cluster_addresses::from_service(service, &view.ledger).external_ips;
        for ip in external_ips.iter().filter(|ip| api_addresses.contains_key(ip)) {
            let message = format!(
                "spec.externalIPs has {ip}, which is the control-plane VIP. kube-proxy may send the API server's \
                 traffic to this Service. Remove the address from the field"
            );
            findings.push(PLB423.finding(&ServiceKey::of(service), message));
        }
    }
    findings
}

/// Finds Services with an address from `PureLB` that the allocator does not take over.
pub(crate) fn check_purelb_takeover(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    view.services.iter().filter_map(|(key, managed)| {
        let IngressOwnership::Foreign(foreign_ips) = &managed.ownership else {
            return None;
        };
        if annotation(managed.service, annotations::ALLOCATED_BY) != Some(BRAND) {
            return None;
        }

        let origin = annotation(managed.service, annotations::ALLOCATED_FROM);
        // Skip addresses from an external IPAM provider, because only the provider knows whether they belong to the
        // Service.
        if origin.is_some_and(|group| view.ledger.group(group).is_some_and(Group::is_external)) {
            return None;
        }

        let origin = origin.map(|group| format!(" from group {group}"));
        let message = format!(
            "PureLB gave it {}{}, which is not in any ServiceGroup's range, so the allocator does not take it over, \
             and the agents remove it from the nodes. Create a ServiceGroup that contains it before you install",
            foreign_ips.join(", "),
            origin.unwrap_or_default()
        );
        Some(PLB109.finding(key, message))
    })
}

/// Finds Kubernetes system Services, such as `kube-dns`, that are pending load balancers. PureLB ignores them by name,
/// but Bellwether would give them an address and so expose them.
pub(crate) fn check_exposed_system_services(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    const IGNORED_BY_PURELB: [(&str, &str); 4] = [
        ("default", "kubernetes"),
        ("kube-system", "kube-dns"),
        ("kube-system", "kube-controller-manager"),
        ("kube-system", "kube-scheduler"),
    ];
    const MESSAGE: &str = "it is a pending LoadBalancer. Once you install or upgrade, it gets an address and is \
                           reachable from outside the cluster. To prevent that, change its type to ClusterIP";

    let keys = IGNORED_BY_PURELB.map(|(namespace, name)| ServiceKey::new(namespace, name));
    keys.into_iter().filter_map(|key| {
        let is_pending = view.services.get(&key)?.ownership == IngressOwnership::NoAddress;
        is_pending.then(|| PLB115.finding(&key, MESSAGE))
    })
}

/// Finds Services whose static IP was edited after PureLB had assigned an address. PureLB ignores such an edit.
pub(crate) fn check_ignored_static_ips(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    view.services.iter().filter_map(|(key, managed)| {
        let (IngressOwnership::Adopted(held), Some(request)) = (&managed.ownership, managed.request()) else {
            return None;
        };
        let has_pin = |ip: IpAddr| request.pinned.iter().any(|pin| Family::of(*pin) == Family::of(ip));
        let old = held.iter().find(|ip| has_pin(**ip) && !request.is_pinned(**ip))?;

        let requested = join_all(&request.pinned, " and ");
        let when = match decide_addresses(&view.ledger, request, held) {
            Ok(_) => "when you install",
            Err(_) => "once that is possible",
        };
        let message = format!(
            "PureLB has left it at {old}, although it requests {requested}. It moves to {requested} {when}. To keep \
             {old}, request that address first"
        );
        Some(PLB114.finding(key, message))
    })
}

pub(crate) fn check_service(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<Finding> {
    let mut findings = check_settings(view, key, managed);
    findings.extend(check_right_to_address(view, key, managed));
    findings.extend(gateways::check_namespace(view, key, managed.service));
    findings.extend(check_traffic(view, key));
    match &managed.ownership {
        IngressOwnership::Foreign(ips) => findings.push(check_foreign_address(view.cluster, managed.service, ips)),
        IngressOwnership::Overwritten { foreign, managed: ips } => {
            let change = format!(
                "wrote {} into its status, where {} was",
                foreign.join(", "),
                join_all(ips, " and ")
            );
            findings.push(check_overwritten(view, key, managed, &change));
        }
        IngressOwnership::Managed(ips) => findings.extend(check_status(view, key, managed.service, ips)),
        _ => {}
    }

    let is_misrouted = |vip: &&AssignedVip| {
        let remark = match &vip.announcement {
            AnnouncementState::Routed { remark } => remark.as_deref().unwrap_or_default(),
            _ => "",
        };
        managed.misrouted.iter().any(|(_, message)| remark.ends_with(message))
    };
    let vips = managed.vips.iter().filter(|vip| !is_misrouted(vip));
    findings.extend(vips.filter_map(|vip| check_announcement(view, key, vip)));
    findings.extend(managed.vips.iter().filter_map(|vip| check_duplicate_host(key, vip)));
    findings.extend(check_target_ports(view, key, managed.service));
    findings.extend(
        managed
            .vips
            .iter()
            .filter_map(|vip| check_pods_reachable(view, key, vip)),
    );
    findings.extend(managed.vips.iter().filter_map(|vip| check_pod_nodes(view, key, vip)));
    let check_ranges = |vip| source_ranges::check_vip(view, key, managed.service, vip);
    findings.extend(managed.vips.iter().filter_map(check_ranges));
    findings.extend(source_ranges::check_truncation(view, key, managed));
    let aggregation = check_aggregation(view, key, managed);
    findings.extend(aggregation.map(|(code, message)| code.finding(key, message)));
    findings.extend(managed.vips.iter().filter_map(|vip| check_group_exists(view, key, vip)));
    if let Some((fault, step)) = view
        .endpoint_fault(key)
        .filter(|_| view.announced_service(key).is_some())
    {
        let message = format!("it has {fault}, so connections fail. {step}");
        findings.push(PLB435.finding(key, message));
    }
    findings
}

/// Finds settings that are wrong, refused or have no effect. The Service's VIP still works despite them. They can
/// explain missing packets only if they concern a static IP that the Service didn't get, because clients may be sending
/// to that IP.
fn check_settings(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(warning) = lint::lint_metadata(managed.service, &view.ledger) {
        let code = annotation_error_code(view, managed.service);
        findings.push(code.finding(key, warning.message));
    }
    findings.extend(source_ranges::check_annotation(view, key, managed.service));
    findings.extend(lint::lint_limits(managed.service).map(|warning| PLB455.finding(key, warning.message)));
    findings.extend(lint::lint_node_ports(managed.service).map(|warning| PLB457.finding(key, warning.message)));
    if !matches!(managed.ownership, IngressOwnership::Overwritten { .. }) {
        findings.extend(check_pending(view, key, managed));
    }
    if let Some(unapplied) = &managed.unapplied {
        let code = if unapplied.is_requested { PLB424 } else { PLB425 };
        findings.push(code.finding(key, &unapplied.message));
    }

    let narrow = |finding: Finding| {
        let terms = unmet_static_ips(managed);
        if terms.iter().any(|term| contains_term(&finding.message, term)) {
            finding
        } else {
            finding.without_symptom(Symptom::NoPackets)
        }
    };
    findings.into_iter().map(narrow).collect()
}

/// Returns the static IPs that a Service requests but doesn't have, and the keys of the annotations or labels that
/// request them.
fn unmet_static_ips(managed: &ServiceView<'_>) -> Vec<String> {
    let is_missing = |text: &&str| !managed.vips.iter().any(|vip| text.parse() == Ok(vip.ip));
    let has_static_ip = managed.request().is_some_and(|request| !request.pinned.is_empty());
    let labels = managed.service.labels().iter();

    let mut terms = Vec::new();
    for (key, value) in managed.service.annotations().iter().chain(labels) {
        let meaning = match annotations::diagnose_ignored_key(key) {
            Some(IgnoredAnnotation::Foreign { ours, .. }) => Some(ours),
            Some(IgnoredAnnotation::Misspelt { meant }) => meant,
            None => Some(key.as_str()),
        };
        if meaning != Some(annotations::ADDRESSES) {
            continue;
        }

        let listed = value.split(',').map(str::trim).filter(|text| !text.is_empty());
        let missing: Vec<&str> = listed.filter(is_missing).collect();
        // The plugin keeps only the key of an annotation that the allocator doesn't read. An empty value here may
        // therefore have been a static IP.
        if !missing.is_empty() || value.is_empty() && !has_static_ip {
            terms.push(key.clone());
        }
        terms.extend(missing.into_iter().map(ToOwned::to_owned));
    }

    let specs = managed.service.spec.iter();
    let fields = specs.flat_map(|spec| spec.load_balancer_ip.iter().chain(spec.external_ips.iter().flatten()));
    let listed = fields.map(String::as_str).filter(|text| !text.is_empty());
    terms.extend(listed.filter(is_missing).map(ToOwned::to_owned));
    terms
}

fn check_overwritten(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>, change: &str) -> Finding {
    let message = match (find_writer(view.cluster, managed.service), &managed.pending) {
        (Some(writer), _) => format!(
            "another controller, probably {}, {change}. {}",
            writer.name, writer.advice
        ),
        (None, Some(pending)) => pending.message.clone(),
        (None, None) => format!("another controller {change}. Stop that controller, or make it ignore this Service"),
    };
    PLB419.finding(key, message)
}

/// Finds a Service that has an address, but that the groups' namespace rules would now refuse.
fn check_right_to_address(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Option<Finding> {
    let request = managed.request().filter(|_| managed.refusal().is_none())?;
    let rules = view.ledger.namespace_rules();
    let names_nothing = request.groups.is_empty() && request.pinned.is_empty();

    let (ip, refusal) = managed.vips.iter().find_map(|vip| {
        let group = view.ledger.group_of(vip.ip).or(vip.group.as_deref())?;
        let mut result = rules.check_access(&key.namespace, group, None);
        if names_nothing && result.is_ok() {
            result = rules.candidate_groups(&key.namespace, &request.labels).map(drop);
        }
        Some((vip.ip, result.err()?))
    })?;
    let message = format!("it keeps {ip}, but would not get it again after a reinstall or restore: {refusal}");
    Some(PLB427.finding(key, message))
}

/// Returns the commands that let a Service share its static IP with Services in other namespaces. The allocator can't
/// suggest them, because its messages would reveal other namespaces' Services to this Service's author.
fn consent_commands(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Option<String> {
    let request = managed.request()?;
    let lacking = |ip: &IpAddr| view.ledger.holders_lacking_consent(*ip, key, &request.claim).next();
    let (holder, holder_claim) = request.pinned.iter().find_map(lacking)?;

    let command = |service: &ServiceKey, claim: &AddressClaim, other: &ServiceKey| {
        let allowed = &claim.sharing.as_ref()?.namespaces;
        if allowed.iter().any(|name| name == "*" || *name == other.namespace) {
            return None;
        }
        let names = join_all(allowed.iter().chain([&other.namespace]), ",");
        let change = format!("{}={names}", annotations::ALLOW_SHARED_IP_NAMESPACES);
        let target = ["-n", &service.namespace, &service.name, "--overwrite", &change];
        Some(format!("kubectl annotate service {}", shell_command(&target)))
    };
    let commands = [command(key, &request.claim, holder), command(holder, holder_claim, key)];
    Some(format!(
        "{holder} in another namespace has its static IP. To share it, both must consent: {}",
        join_all(commands.into_iter().flatten(), " && ")
    ))
}

fn check_duplicate_host(key: &ServiceKey, vip: &AssignedVip) -> Option<Finding> {
    let (owner, mac, ip) = (vip.announcement.owner()?, vip.duplicate_host?, vip.ip);
    let message = format!(
        "{owner} announces {ip}, but the host with MAC address {mac} has it too and gets some of the clients. If that \
         machine was removed from the cluster, reboot it or delete {ip} there. If it is still a node, check its agent. \
         Otherwise, give the host or the Service another address"
    );
    Some(PLB431.finding(key, message))
}

fn check_target_ports(view: &ClusterView<'_>, key: &ServiceKey, service: &Service) -> Option<Finding> {
    let ports = view.unresolved_target_ports(service).into_iter();
    let ports = join_first(ports.map(|(port, target)| format!("{target:?} (port {port})")), 4, ", ");
    if ports.is_empty() {
        return None;
    }

    let message = format!(
        "no ready Pod has the targetPort {ports}, so these connections are refused. Give a container port this name \
         and the Service port's protocol, or set targetPort to the number"
    );
    Some(PLB448.finding(key, message))
}

fn check_pods_reachable(view: &ClusterView<'_>, key: &ServiceKey, vip: &AssignedVip) -> Option<Finding> {
    let owner = vip.announcement.owner()?;
    let cause = view.unreachable_reason(key, vip.ip)?.description();
    let message = format!(
        "{owner} announces {} but reaches none of its Pods: {cause}, or set externalTrafficPolicy: Cluster",
        vip.ip
    );
    Some(PLB439.finding(key, message))
}

/// Finds an assigned address that kube-proxy doesn't serve, because another client has removed it from the Service's
/// status or changed its `ipMode`.
fn check_status(view: &ClusterView<'_>, key: &ServiceKey, service: &Service, recorded: &[IpAddr]) -> Option<Finding> {
    let (shown, unserved) = (ingress(service), non_vip_ingress(service));
    let ip = recorded
        .iter()
        .find(|ip| !shown.contains(ip) || unserved.contains(ip))?;
    let change = format!("has removed {ip} from its status, or changed its ipMode");
    let message = match find_writer(view.cluster, service) {
        Some(writer) => format!("another client, probably {}, {change}. {}", writer.name, writer.advice),
        None => format!(
            "another client {change}. Look for the WriteUndone event: kubectl describe service -n {} {}",
            key.namespace, key.name
        ),
    };
    Some(PLB426.finding(key, message))
}

/// Finds an address whose group was deleted, and that no other group contains.
fn check_group_exists(view: &ClusterView<'_>, key: &ServiceKey, vip: &AssignedVip) -> Option<Finding> {
    let group = vip
        .group
        .as_deref()
        .filter(|_| view.cluster.was_read("servicegroups"))?;
    let group_key = (view.cluster.namespace.as_str().into(), group.into());
    if view.group_validity.contains_key(&group_key) || view.ledger.group_of(vip.ip).is_some() {
        return None;
    }

    let message = format!(
        "it keeps {} of ServiceGroup \"{group}\", which is gone. Create the group again. Or, to get an address from \
         another one, run this once, and don't commit the annotation: kubectl annotate service -n {} {} \
         purelb.io/re-evaluate=true",
        vip.ip, key.namespace, key.name
    );
    Some(PLB447.finding(key, message))
}

/// Classifies the worst mistake in the annotations of a Service.
fn annotation_error_code(view: &ClusterView<'_>, service: &Service) -> FindingCode {
    let present = service.annotations();
    let unread: Vec<IgnoredAnnotation> = present
        .keys()
        .filter_map(|key| lint::unread_key(key, &view.ledger))
        .collect();
    let lacks_equivalent = |ignored: &IgnoredAnnotation| match ignored {
        IgnoredAnnotation::Foreign { ours, .. } => !present.contains_key(*ours),
        IgnoredAnnotation::Misspelt { .. } => false,
    };

    if unread
        .iter()
        .any(|unread| matches!(unread, IgnoredAnnotation::Misspelt { .. }))
    {
        PLB401
    } else if unread.iter().any(lacks_equivalent) || !ForeignRequest::new(service, &view.ledger).warnings().is_empty() {
        PLB402
    } else {
        PLB403
    }
}

/// Maps a reason in the `purelb.io/Allocated` condition to a finding code.
fn code_for_reason(reason: &str) -> FindingCode {
    match reason {
        "UnknownPool" => PLB410,
        "NoUsablePool" | "NamespaceUnknown" => PLB411,
        "PoolExhausted" => PLB412,
        "NoPoolOfFamily" => PLB413,
        "PortConflict" | "SharingKeyConflict" => PLB415,
        "NamespaceDenied" | "AmbiguousNamespaceDefault" => PLB416,
        "NamespaceLimitReached" => PLB429,
        "ProviderUnavailable" | "ProviderRefused" | "ProviderMistaken" => PLB417,
        "MultiPoolRefused" => PLB418,
        "StatusOverwritten" => PLB419,
        "Incomplete" => PLB422,
        _ => PLB414,
    }
}

fn check_pending(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Option<Finding> {
    let Some(pending) = &managed.pending else {
        let is_unassigned = managed.vips.is_empty() && matches!(managed.ownership, IngressOwnership::NoAddress);
        // Give the allocator some time, because every new Service briefly has no address.
        let is_old = view.seconds_since(managed.service.creation_timestamp()?.0) > 10;
        let message = "there is a free address for it, but the allocator has not assigned it. Check whether an \
                       allocator is active (kubectl purelb status), and read its log (kubectl purelb logs)";
        let is_overdue = is_unassigned && is_old && managed.request().is_some();
        return is_overdue.then(|| PLB420.finding(key, message));
    };

    let since = pending.since.map(|since| format!(" (for {})", view.age_text(since)));
    let state = if pending.is_partial {
        "has only some of the addresses that it asks for"
    } else if managed.vips.is_empty() {
        "has no address"
    } else {
        "does not have the address that it requests"
    };
    let is_sharing_conflict = pending.reason == "SharingKeyConflict";
    let commands = is_sharing_conflict.then(|| consent_commands(view, key, managed));
    let cause = commands.flatten().unwrap_or_else(|| pending.message.clone());
    let message = format!("it {state}{}: {cause}", since.unwrap_or_default());
    Some(code_for_reason(&pending.reason).finding(key, message))
}

fn check_announcement(view: &ClusterView<'_>, key: &ServiceKey, vip: &AssignedVip) -> Option<Finding> {
    let ip = vip.ip;
    let (code, message) = match &vip.announcement {
        AnnouncementState::Unreported | AnnouncementState::External => return None,
        // PLB121 already reports the VIPs that a removed agent left behind.
        AnnouncementState::Local { node, .. } if view.agents.get(node).is_some_and(AgentView::may_keep_vips) => {
            return None;
        }
        AnnouncementState::Local {
            node, stale_seconds, ..
        } => {
            let age = format_age((*stale_seconds)?);
            let message = format!(
                "{node} announced {ip} last, and its agent has not reported for {age}. No other node has taken over. \
                 Check that node"
            );
            (PLB434, message)
        }
        AnnouncementState::Routed { remark } => (PLB433, format!("{ip} is routed; {}", remark.as_ref()?)),
        AnnouncementState::Nobody { reason, message } => match UnadvertisedReason::from_name(reason) {
            _ if reason == conflict::REASON => (PLB431, message.clone()),
            Some(UnadvertisedReason::NotAdvertised) => (PLB432, format!("no node announces {ip}: {message}")),
            _ => (PLB430, format!("no node announces {ip}: {message}")),
        },
    };
    Some(code.finding(key, message))
}
