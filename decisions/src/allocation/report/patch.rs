//! Builds JSON merge patches for Services. A patch contains only the fields that change. It also carries the
//! `resourceVersion` that the decision was based on, so the API server rejects it if the Service has changed since.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::record::{self, Announced, Granted, NodeSelectors, ServiceRecord};
use crds::restrictions::{self, GroupRestrictions, Restrictions};
use crds::service::{annotation, ingress, is_load_balancer, non_vip_ingress};
use crds::servicegroup::Announce;
use crds::{Classes, annotations, class, conflict};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::allocation::decide::AddressGrant;
use crate::allocation::ledger::Ledger;
use crate::allocation::nodes::announcements::announcement_reports;
use crate::allocation::nodes::reports::{AnnouncementReports, NodeReports};
use crate::allocation::request::last_addresses;
use crate::allocation::service_request::record_condition;
use crate::allocation::service_status::condition;
use crate::allocation::service_status::condition::AllocatedCondition;
use crate::allocation::service_status::ingress_ownership::foreign_entries;
use crate::allocation::service_status::was_announced::was_announced_condition;

/// The condition types that a Service has only while it holds addresses.
const ADDRESS_CONDITIONS: [&str; 6] = [
    record::GRANTED,
    record::ANNOUNCED,
    record::OWNERS,
    record::NODE_SELECTOR,
    restrictions::CONDITION,
    conflict::CONDITION,
];

/// New annotation values by key. `None` removes the annotation.
type AnnotationChanges<'a> = BTreeMap<&'a str, Option<String>>;

/// The inputs for a patch, other than the Service and the addresses granted to it.
#[derive(Clone, Copy, Debug)]
pub struct PatchContext<'a> {
    /// Namespace of this installation.
    pub namespace: &'a str,
    pub nodes: &'a NodeReports,
    /// Whether this installation runs agents. If it doesn't, any announcement reports that earlier agents left in the
    /// Service are removed.
    pub has_agents: bool,
    /// Whether the Service has no working VIP, and has never had one.
    pub has_never_worked: bool,
    pub ledger: &'a Ledger,
    /// When the decision was made.
    pub now: Timestamp,
}

/// Builds the patch that writes a Service's addresses, its `Allocated` condition (`text`) and the nodes' reports.
/// Returns `None` if nothing changed. If `re_evaluated` is set, the patch also removes `purelb.io/re-evaluate`.
pub fn status_patch(
    service: &Service,
    grant: &AddressGrant,
    text: &AllocatedCondition,
    re_evaluated: bool,
    ctx: PatchContext<'_>,
) -> Option<Value> {
    let request_record = record_condition(service, ctx.ledger, &grant.addresses, ctx.now);
    let mut updates = vec![
        (condition::CONDITION_TYPE, Some(text.to_condition(service, ctx.now))),
        (class::SERVED, class::condition(service, ctx.namespace, ctx.now)),
    ];
    let mut changes = AnnotationChanges::new();
    // This stays `None` while the nodes' reports are unknown.
    let mut reported = grant.addresses.is_empty().then(Announced::default);
    if grant.addresses.is_empty() {
        updates.extend(ADDRESS_CONDITIONS.map(|type_| (type_, None)));
        changes.extend(annotations::MANAGED_KEYS.map(|key| (key, None)));
    } else {
        let granted = grant_record(service, grant);
        let selectors = node_selectors(service, &granted, ctx.ledger);
        updates.push((record::GRANTED, Some(granted.condition(service, ctx.now))));
        updates.push((record::NODE_SELECTOR, selectors.condition(service, ctx.now)));
        let recorded = group_restrictions(service, &granted, ctx.ledger);
        updates.push((restrictions::CONDITION, recorded.condition(service, ctx.now)));
        changes.extend(grant_annotations(grant, &granted));
        let reports = announcement_reports(ctx.nodes, ctx.ledger, service, &granted);
        let reports = reports.map(|reports| AnnouncementReports {
            served: ctx.ledger.first_checks().served(service, &grant.addresses),
            ..reports
        });
        if let Some(reports) = reports.or_else(|| (!ctx.has_agents).then(AnnouncementReports::default)) {
            updates.extend(reports.conditions(service, ctx.now));
            changes.extend(reports.annotations(granted.announce == Announce::Auto));
            reported = Some(reports.announced);
        }
    }
    updates.push((record::FOREIGN_REQUEST, request_record));
    if let Some(reported) = reported.filter(|_| ctx.has_agents) {
        let condition = was_announced_condition(service, &reported, ctx.has_never_worked, ctx.ledger, ctx.now);
        updates.push((record::WAS_ANNOUNCED, condition));
    }

    if re_evaluated {
        changes.insert(annotations::RE_EVALUATE, None);
    }
    changes.retain(|key, value| annotation(service, key) != value.as_deref());

    let mut status = Map::new();
    // If another controller has overwritten the ingress list, leave it alone. Otherwise the two controllers would
    // overwrite each other forever.
    let is_overwritten = ServiceRecord::read(service).granted().is_some() && !foreign_entries(service).is_empty();
    if (ingress(service) != grant.addresses || !non_vip_ingress(service).is_empty()) && !is_overwritten {
        status.insert("loadBalancer".into(), load_balancer_status(&grant.addresses));
    }

    let removed = updates.iter().filter(|(_, condition)| condition.is_none());
    let removed_types: Vec<&str> = removed.map(|(type_, _)| *type_).collect();
    let conditions = updates.into_iter().filter_map(|(_, condition)| condition).collect();
    if let Some(conditions) = condition::merge_conditions(service, conditions, &removed_types) {
        status.insert("conditions".into(), json!(conditions));
    }

    let is_unchanged = changes.is_empty() && status.is_empty();
    (!is_unchanged).then(|| guarded_patch(service, &changes, status))
}

/// Builds the annotations that tell users and PureLB's tools which addresses were granted, and from which groups.
fn grant_annotations(grant: &AddressGrant, granted: &Granted) -> AnnotationChanges<'static> {
    let pool_type = match granted.announce {
        Announce::Local => Some("local"),
        Announce::Remote => Some("remote"),
        Announce::Auto => None,
    };
    let mut changes = AnnotationChanges::new();
    changes.insert(annotations::ALLOCATED_BY, Some(annotations::BRAND.to_owned()));
    changes.insert(annotations::POOL_TYPE, pool_type.map(ToOwned::to_owned));
    let last = grant.addresses.iter().chain(&grant.missing_former.pending);
    changes.insert(annotations::LAST_ADDRESSES, Some(last_addresses::to_text(last)));

    // If the addresses are in no known group, the group-related annotations below stay as they are.
    let groups = granted.groups();
    if !groups.is_empty() {
        changes.insert(annotations::ALLOCATED_FROM, Some(groups.join(", ")));
    }
    if grant.announce.is_some() {
        let skip_dad = grant.skip_ipv6_dad.then(|| "true".to_owned());
        changes.insert(annotations::SKIP_IPV6_DAD, skip_dad);
    }
    changes
}

/// Builds the record of the granted addresses that is stored in the Service's status. If a group no longer exists, the
/// previous record's values are kept.
pub fn grant_record(service: &Service, grant: &AddressGrant) -> Granted {
    let before = ServiceRecord::read(service).granted();
    let recorded_group = |ip: IpAddr| {
        before
            .iter()
            .flat_map(|before| &before.addresses)
            .find_map(|(recorded_ip, group)| group.clone().filter(|_| *recorded_ip == ip))
    };
    let origins = grant.origins.iter().cloned().chain(std::iter::repeat(None));
    let addresses = grant.addresses.iter().zip(origins);

    // A Service that is adopted from an earlier installation may have neither a group nor a record. In that case, take
    // the announcement mode from its annotation.
    let adopted = match annotation(service, annotations::POOL_TYPE) {
        Some("local") => Announce::Local,
        Some("remote") => Announce::Remote,
        _ => Announce::Auto,
    };
    let announce = grant.announce.or(before.as_ref().map(|before| before.announce));

    Granted {
        announce: announce.unwrap_or(adopted),
        addresses: addresses
            .map(|(ip, origin)| (*ip, origin.or_else(|| recorded_group(*ip))))
            .collect(),
    }
}

/// The node selectors of a Service's groups. If a group is deleted or invalid, the selector that the Service's status
/// records for it is kept.
fn node_selectors(service: &Service, granted: &Granted, ledger: &Ledger) -> NodeSelectors {
    let NodeSelectors(mut recorded) = ServiceRecord::read(service).node_selectors();
    let selectors = granted.groups().into_iter().filter_map(|name| {
        let selector = match ledger.group(name) {
            Some(group) => group.nodes.selector.clone()?.into(),
            None => recorded.remove(name)?,
        };
        Some((name.to_owned(), selector))
    });
    NodeSelectors(selectors.collect())
}

/// Like [`node_selectors`], but for the groups' other restrictions.
fn group_restrictions(service: &Service, granted: &Granted, ledger: &Ledger) -> Restrictions {
    let Restrictions(mut recorded) = ServiceRecord::read(service).restrictions();
    let by_group = granted.groups().into_iter().filter_map(|name| {
        let restrictions = match ledger.group(name) {
            Some(group) => GroupRestrictions::from_group(group, &granted.addresses_from(name)),
            None => recorded.remove(name),
        };
        Some((name.to_owned(), restrictions?))
    });
    Restrictions(by_group.collect())
}

/// Builds the JSON for `status.loadBalancer`.
pub fn load_balancer_status(addresses: &[IpAddr]) -> Value {
    let entries: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    json!({"ingress": if entries.is_empty() { Value::Null } else { entries.into() }})
}

/// Builds the patch for a Service that the allocator no longer manages. The patch removes everything that the allocator
/// wrote, and keeps other controllers' entries. Returns `None` if there is nothing to remove.
pub fn cleanup_patch(service: &Service, classes: &Classes) -> Option<Value> {
    let mut removals = AnnotationChanges::from(annotations::MANAGED_KEYS.map(|key| (key, None)));
    let other_types = [
        condition::CONDITION_TYPE,
        class::SERVED,
        record::FOREIGN_REQUEST,
        record::WAS_ANNOUNCED,
    ];
    let managed_types = [&ADDRESS_CONDITIONS[..], &other_types].concat();
    let conditions = condition::merge_conditions(service, Vec::new(), &managed_types);

    // Keep `last-addresses` if the Service was restored from a backup and has a class that this installation doesn't
    // serve. It may be waiting for another installation, or for this one to be configured for its class.
    if conditions.is_some() || !is_load_balancer(service) {
        removals.insert(annotations::LAST_ADDRESSES, None);
    }
    removals.retain(|key, _| annotation(service, key).is_some());
    if removals.is_empty() && conditions.is_none() {
        return None;
    }

    let mut status = Map::new();
    if let Some(conditions) = conditions {
        status.insert("conditions".into(), json!(conditions));
    }
    if !classes.excludes(service) {
        let is_recorded = ServiceRecord::read(service).granted().is_some();
        let foreign = Some(foreign_entries(service)).filter(|foreign| is_recorded && !foreign.is_empty());
        status.insert("loadBalancer".into(), json!({"ingress": foreign}));
    }

    Some(guarded_patch(service, &removals, status))
}

/// Builds a merge patch from the annotations and the status, omitting the status if it is empty. The API server rejects
/// the patch with 409 Conflict if the Service has changed since it was read.
fn guarded_patch(service: &Service, annotations: &AnnotationChanges<'_>, status: Map<String, Value>) -> Value {
    let metadata = json!({"resourceVersion": service.metadata.resource_version, "annotations": annotations});
    if status.is_empty() {
        return json!({"metadata": metadata});
    }
    json!({"metadata": metadata, "status": Value::Object(status)})
}

#[cfg(test)]
mod tests;
