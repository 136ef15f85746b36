//! Determines which findings the files of `check -f` would add to a cluster. Problems that the cluster already has are
//! normally left out. Otherwise, a CI pipeline that runs `check -f` could reject the very change that fixes one of
//! them.

use std::collections::{BTreeMap, BTreeSet};

use crds::annotations::{LAST_ADDRESSES, RE_EVALUATE};
use crds::record::{self, Granted};
use crds::service::ingress;
use crds::{Announce, ServiceKey};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::report::patch::load_balancer_status;
use decisions::allocation::request::ParsedService;
use decisions::allocation::service_status::ingress_ownership::IngressOwnership;
use k8s_openapi::api::core::v1::ServiceStatus;
use kube::ResourceExt;

use crate::cluster::snapshot::ClusterSnapshot;
use crate::cluster::subject::Subject;
use crate::finding::{
    self, CodeProperty, Finding, PLB301, PLB307, PLB410, PLB411, PLB412, PLB413, PLB416, PLB427, PLB429, PLB504,
    Severity,
};
use crate::view::ClusterView;

const UNPROBED_MESSAGE: &str =
    "the nodes report its interface only after the files are applied. Then run kubectl purelb check";

const UNKNOWN_LABELS_MESSAGE: &str =
    "the labels of its namespace are unknown, so a namespaceSelector may apply. Add the Namespace to the files";

/// Updates the snapshot with the address changes that the files would cause.
///
/// An existing Service moves to other addresses if a new static IP, group or `re-evaluate` requires that. A Service
/// without an address gets one in the snapshot only if it comes from a group with `maxAddressesPerNamespace`. Those
/// addresses then count towards the limit, so any further Services in the namespace are reported as pending.
pub(crate) fn apply_requested_moves(cluster: &mut ClusterSnapshot) {
    let ClusterView {
        mut ledger, services, ..
    } = ClusterView::new(cluster);

    let mut moves = BTreeMap::new();
    for (key, managed) in &services {
        let (IngressOwnership::Managed(held), Some(request)) = (&managed.ownership, managed.request()) else {
            continue;
        };
        if (request.re_evaluate || !request.pinned.is_empty())
            && let Ok(grant) = decide_addresses(&ledger, request, held)
            && grant.addresses != ingress(managed.service)
        {
            ledger.hold_addresses(key, &grant.addresses, &request.claim);
            moves.insert(key.clone(), grant);
        }
    }

    let mut unassigned: Vec<_> = services
        .values()
        .filter(|managed| managed.ownership == IngressOwnership::NoAddress)
        .collect();
    // As in the allocator, Services that request particular addresses go first.
    unassigned.sort_by_key(|managed| {
        let takes_any = managed
            .request()
            .is_some_and(|it| it.pinned.is_empty() && it.former.is_empty());
        (takes_any, managed.service.creation_timestamp().map(|time| time.0))
    });
    for request in unassigned.into_iter().filter_map(|managed| managed.request()) {
        let Ok(grant) = decide_addresses(&ledger, request, &[]) else {
            continue;
        };
        ledger.hold_addresses(&request.service, &grant.addresses, &request.claim);
        let has_limit = |name: &String| ledger.group(name).is_some_and(|group| group.namespace_limit.is_some());
        if grant.groups.iter().any(has_limit) {
            moves.insert(request.service.clone(), grant);
        }
    }

    for service in &mut cluster.services {
        let Some(grant) = moves.remove(&ServiceKey::of(service)) else {
            continue;
        };
        let load_balancer = serde_json::from_value(load_balancer_status(&grant.addresses)).ok();
        let granted = Granted {
            announce: grant.announce.unwrap_or(Announce::Auto),
            addresses: grant.addresses.into_iter().zip(grant.origins).collect(),
        };

        let mut conditions = vec![granted.condition(service, cluster.now)];
        for type_ in [crds::class::SERVED, record::FOREIGN_REQUEST] {
            conditions.extend(record::condition(service, type_).cloned());
        }
        service.status = Some(ServiceStatus {
            conditions: Some(conditions),
            load_balancer,
        });
        let annotations = service.annotations_mut();
        annotations.retain(|key, _| key != RE_EVALUATE && key != LAST_ADDRESSES);
    }
}

/// Returns the findings that the cluster has `after` the files are applied, but didn't have `before`.
pub(crate) fn added_findings(before: &ClusterView<'_>, after: &ClusterView<'_>) -> Vec<Finding> {
    let mut existing: BTreeMap<Subject, Vec<Finding>> = BTreeMap::new();
    for finding in finding::collect_findings(before) {
        existing.entry(finding.subject.clone()).or_default().push(finding);
    }
    let unchanged = unchanged_objects(before, after);
    let unprobed = groups_on_new_interfaces(before, after);

    let mut added = Vec::new();
    for mut finding in finding::collect_findings(after) {
        let earlier = existing.get(&finding.subject).map_or(&[][..], Vec::as_slice);
        let is_unchanged = unchanged.contains(&finding.subject);
        let is_known = earlier.iter().any(|old| is_same_problem(old, &finding, is_unchanged));
        if finding.code.has(CodeProperty::Observed) || (is_known && !finding.code.has(CodeProperty::HarmsOnApply)) {
            continue;
        }

        // Correcting a wrong subnet can leave existing addresses outside the ranges. That is only a note, because those
        // addresses were already unreachable.
        let is_leftover = finding.code == PLB307 && earlier.iter().any(|old| old.code == PLB301);
        if is_leftover {
            finding.severity = Severity::Note;
        } else if finding.code == PLB301 && unprobed.contains(&finding.subject) {
            finding.severity = Severity::Note;
            finding.message = format!("{}. But {UNPROBED_MESSAGE}", finding.message);
        } else if depends_on_unknown_labels(after, &finding) {
            finding.severity = Severity::Note;
            finding.message = format!("{}. But {UNKNOWN_LABELS_MESSAGE}", finding.message);
        }
        added.push(finding);
    }
    added
}

/// Suggests a reservation for each of `services` whose static IP another Service could get first.
pub(crate) fn missing_reservations(view: &ClusterView<'_>, services: &BTreeSet<ServiceKey>) -> Vec<Finding> {
    let ledger = &view.ledger;
    let is_automatic = |name: &str| {
        let serves = ledger.group(name).map(|group| &group.serves);
        serves.is_some_and(|it| {
            name == "default" || it.order.is_some() || it.selector.is_some() || it.is_for_namespaces()
        })
    };

    let mut findings = Vec::new();
    for request in services.iter().filter_map(|key| view.services.get(key)?.request()) {
        let mut by_group: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for pin in &request.pinned {
            let ip = ledger.complete_host_part(*pin).unwrap_or(*pin);
            let group = ledger.group_of(ip).filter(|group| is_automatic(group));
            if let Some(group) = group.filter(|_| ledger.reservations().owner_of(ip).is_none()) {
                by_group.entry(group).or_default().push(format!("\"{pin}\""));
            }
        }

        findings.extend(by_group.into_iter().map(|(group, addresses)| {
            let (key, addresses) = (&request.service, addresses.join(", "));
            let message = format!(
                "another Service can get its static IP first. Add this to spec.reservations of ServiceGroup {group}: \
                 {{service: {key}, addresses: [{addresses}]}}"
            );
            PLB504.finding(key, message)
        }));
    }
    findings
}

/// Returns the findings that apply in any cluster. `view` contains only the files' objects.
pub(crate) fn self_contained_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let has_invalid_request = |subject: &Subject| {
        let Subject::Service(key) = subject else { return false };
        let managed = view.services.get(key);
        managed.is_some_and(|managed| matches!(managed.request_result, ParsedService::Invalid(..)))
    };

    let mut findings = finding::collect_findings(view);
    findings.retain(|finding| finding.code.has(CodeProperty::SelfContained) || has_invalid_request(&finding.subject));
    findings
}

/// Whether a finding about a Service's group might not apply if its namespace's labels were known.
fn depends_on_unknown_labels(view: &ClusterView<'_>, finding: &Finding) -> bool {
    let Subject::Service(key) = &finding.subject else {
        return false;
    };
    let request = view.services.get(key).and_then(|managed| managed.request());
    let names_nothing = request.is_some_and(|request| request.groups.is_empty() && request.pinned.is_empty());
    let depends_on_labels = [PLB416, PLB427].contains(&finding.code)
        || (names_nothing && [PLB410, PLB411, PLB412, PLB413, PLB429].contains(&finding.code));

    depends_on_labels
        && view.ledger.namespace_rules().bindings().has_selectors()
        && !view.cluster.namespace_labels.contains_key(key.namespace.as_str())
}

/// Whether two findings about one object describe the same problem. If the files don't change the object, equal codes
/// are enough, because the messages can differ just by mentioning other objects. Findings that list remarks count as
/// the same if the new one adds no remark.
fn is_same_problem(old: &Finding, new: &Finding, is_unchanged: bool) -> bool {
    if old.code.has(CodeProperty::ListsRemarks) && new.code.has(CodeProperty::ListsRemarks) {
        let remarks: BTreeSet<&str> = old.message.split("; ").collect();
        return new.message.split("; ").all(|remark| remarks.contains(remark));
    }
    old.code == new.code && (is_unchanged || old.message == new.message)
}

/// Returns the groups whose settings the files don't change, and the pending Services whose request they don't change.
fn unchanged_objects(before: &ClusterView<'_>, after: &ClusterView<'_>) -> BTreeSet<Subject> {
    let groups = before
        .group_validity
        .iter()
        .filter(|(key, validity)| after.group_validity.get(*key) == Some(validity))
        .map(|((namespace, name), _)| Subject::group(namespace, name));

    let services = before.services_without_address().filter(|(key, old)| {
        let new = after.services.get(*key);
        new.is_some_and(|new| new.request_result == old.request_result)
    });
    groups.chain(services.map(|(key, _)| key.into())).collect()
}

/// The groups whose subnet may be on an interface that the agents don't use yet.
fn groups_on_new_interfaces(before: &ClusterView<'_>, after: &ClusterView<'_>) -> BTreeSet<Subject> {
    let selected_interfaces = |view: &ClusterView<'_>| -> BTreeSet<String> {
        let locals = view.cluster.agent_configs.iter().flat_map(|config| &config.spec.local);
        let named = locals.flat_map(|local| local.local_interface.iter().chain(local.interfaces.iter().flatten()));
        named.filter(|name| *name != "default").cloned().collect()
    };
    let adds_interface = !selected_interfaces(after).is_subset(&selected_interfaces(before));

    let groups = after.valid_groups().filter(|(name, group)| {
        let earlier = before.ledger.group(name).and_then(|group| group.interface.as_ref());
        adds_interface || (group.interface.is_some() && group.interface.as_ref() != earlier)
    });
    groups
        .map(|(name, _)| Subject::group(&after.cluster.namespace, name))
        .collect()
}
