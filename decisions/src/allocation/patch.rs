//! Patches of a Service, as plain values. Each contains only what differs, and is guarded by the resourceVersion that
//! the decision was based on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::record::{self, Granted, NodeSelectors};
use crds::service::{annotation, ingress, unserved};
use crds::servicegroup::Announce;
use crds::{Classes, annotations, class, conflict};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use crate::allocation::condition::{self, ConditionText};
use crate::allocation::decide::AddressGrant;
use crate::allocation::ledger::Ledger;
use crate::allocation::node_reports::NodeReports;
use crate::allocation::ownership::foreign_entries;

/// The types of the conditions that the allocator writes.
const MANAGED_CONDITIONS: [&str; 6] = [
    condition::CONDITION_TYPE,
    record::GRANTED,
    record::ANNOUNCED,
    record::NODE_SELECTOR,
    conflict::CONDITION,
    class::SERVED,
];

/// Sources of a patch, besides the Service and the decision.
#[derive(Clone, Copy, Debug)]
pub struct PatchContext<'a> {
    /// Namespace of this installation.
    pub namespace: &'a str,
    /// Reports of the nodes.
    pub nodes: &'a NodeReports,
    /// The ledger, for its groups.
    pub ledger: &'a Ledger,
    /// Time of the decision.
    pub now: Timestamp,
}

/// The patch that writes a grant into a Service; `None` if nothing differs. `re_evaluated` removes the annotation that
/// requested a re-evaluation.
pub fn assignment_patch(
    service: &Service,
    re_evaluated: bool,
    grant: &AddressGrant,
    ctx: PatchContext<'_>,
) -> Option<Value> {
    let text = match &grant.shortfall {
        Some(refusal) => ConditionText::incomplete(refusal),
        None => ConditionText::assigned(&grant.groups),
    };
    status_patch(service, grant, &text, re_evaluated, ctx)
}

/// The patch that writes a Service's addresses, the condition `text` and the reports of the nodes; `None` if nothing
/// differs.
pub fn status_patch(
    service: &Service,
    grant: &AddressGrant,
    text: &ConditionText,
    re_evaluated: bool,
    ctx: PatchContext<'_>,
) -> Option<Value> {
    let PatchContext {
        namespace,
        nodes,
        ledger,
        now,
    } = ctx;

    let (mut conditions, mut removed_types) = (vec![text.to_condition(service, now)], Vec::new());
    match class::condition(service, namespace, now) {
        Some(condition) => conditions.push(condition),
        None => removed_types.push(class::SERVED),
    }

    let mut changes: BTreeMap<&str, Option<String>> = BTreeMap::new();
    if grant.addresses.is_empty() {
        removed_types.extend([
            record::GRANTED,
            record::ANNOUNCED,
            record::NODE_SELECTOR,
            conflict::CONDITION,
        ]);
        changes.extend(annotations::WRITTEN_BY_US.map(|key| (key, None)));
    } else {
        let granted = grant_record(service, grant);
        conditions.push(granted.condition(service, now));
        match node_selectors(service, &granted, ledger).condition(service, now) {
            Some(condition) => conditions.push(condition),
            None => removed_types.push(record::NODE_SELECTOR),
        }

        changes.insert(annotations::ALLOCATED_BY, Some(annotations::BRAND.to_owned()));
        let groups = granted.groups();
        // If no group is known, the annotation stays as it is.
        if !groups.is_empty() {
            changes.insert(annotations::ALLOCATED_FROM, Some(groups.join(", ")));
        }
        let pool_type = match granted.announce {
            Announce::Local => Some("local"),
            Announce::Remote => Some("remote"),
            Announce::Auto => None,
        };
        changes.insert(annotations::POOL_TYPE, pool_type.map(ToOwned::to_owned));

        if let Some(reports) = nodes.for_service(service, &granted) {
            changes.extend(reports.annotations(granted.announce == Announce::Auto));
            for (type_, condition) in reports.conditions(service, now) {
                match condition {
                    Some(condition) => conditions.push(condition),
                    None => removed_types.push(type_),
                }
            }
        }
        if grant.announce.is_some() {
            let skip_dad = grant.skip_ipv6_dad.then(|| "true".to_owned());
            changes.insert(annotations::SKIP_IPV6_DAD, skip_dad);
        }
    }

    if re_evaluated {
        changes.insert(annotations::RE_EVALUATE, None);
    }
    changes.retain(|key, value| annotation(service, key) != value.as_deref());

    let mut status = serde_json::Map::new();
    // Leave entries of another controller alone: both would overwrite each other without end.
    let is_overwritten = Granted::read(service).is_some() && !foreign_entries(service).is_empty();
    if (ingress(service) != grant.addresses || !unserved(service).is_empty()) && !is_overwritten {
        status.insert("loadBalancer".into(), load_balancer_status(&grant.addresses));
    }
    if let Some(conditions) = condition::merge_conditions(service, conditions, &removed_types) {
        status.insert("conditions".into(), json!(conditions));
    }

    let is_unchanged = changes.is_empty() && status.is_empty();
    (!is_unchanged).then(|| guarded_patch(service, &changes, (!status.is_empty()).then(|| status.into())))
}

/// The record of a grant. If a group is gone, the values of the previous record stay.
pub fn grant_record(service: &Service, grant: &AddressGrant) -> Granted {
    let before = Granted::read(service);
    let recorded_group = |ip: IpAddr| {
        let mut addresses = before.iter().flat_map(|before| &before.addresses);
        addresses.find_map(|(recorded_ip, group)| group.clone().filter(|_| *recorded_ip == ip))
    };
    let origins = grant.origins.iter().cloned().chain(std::iter::repeat(None));
    let addresses = grant.addresses.iter().zip(origins);

    // Without a group and a record, the annotation says how an adopted Service was announced.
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

/// The selectors of a Service's groups. A group that is gone or invalid keeps the recorded one.
fn node_selectors(service: &Service, granted: &Granted, ledger: &Ledger) -> NodeSelectors {
    let NodeSelectors(mut recorded) = NodeSelectors::read(service);
    let selectors = granted.groups().into_iter().filter_map(|name| {
        let selector = match ledger.group(name) {
            Some(group) => group.nodes.selector.clone()?.into(),
            None => recorded.remove(name)?,
        };
        Some((name.to_owned(), selector))
    });
    NodeSelectors(selectors.collect())
}

/// `status.loadBalancer` with these addresses.
pub fn load_balancer_status(addresses: &[IpAddr]) -> Value {
    let entries: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    json!({"ingress": if entries.is_empty() { Value::Null } else { entries.into() }})
}

/// The patch that removes all that the allocator wrote from a Service that it does not manage; `None` if there is
/// nothing. Entries of other controllers stay. `classes` are those that are served.
pub fn cleanup_patch(service: &Service, classes: &Classes) -> Option<Value> {
    let is_set = |key: &&str| annotation(service, key).is_some();
    let removals: BTreeMap<&str, Option<String>> = annotations::WRITTEN_BY_US
        .into_iter()
        .filter(is_set)
        .map(|key| (key, None))
        .collect();

    let conditions = condition::merge_conditions(service, Vec::new(), &MANAGED_CONDITIONS);
    if removals.is_empty() && conditions.is_none() {
        return None;
    }

    let mut status = serde_json::Map::new();
    if let Some(conditions) = conditions {
        status.insert("conditions".into(), json!(conditions));
    }
    if !classes.is_another(service) {
        let is_recorded = Granted::read(service).is_some();
        let foreign = Some(foreign_entries(service)).filter(|foreign| is_recorded && !foreign.is_empty());
        status.insert("loadBalancer".into(), json!({"ingress": foreign}));
    }

    Some(guarded_patch(
        service,
        &removals,
        (!status.is_empty()).then(|| status.into()),
    ))
}

/// A merge patch of annotations and, if given, the status. It fails with 409 if the Service has changed since it was
/// read.
pub fn guarded_patch(service: &Service, annotations: &BTreeMap<&str, Option<String>>, status: Option<Value>) -> Value {
    let metadata = json!({"resourceVersion": service.metadata.resource_version, "annotations": annotations});
    match status {
        Some(status) => json!({"metadata": metadata, "status": status}),
        None => json!({"metadata": metadata}),
    }
}

#[cfg(test)]
mod tests;
