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
mod tests {
    use super::*;
    use crate::allocation::ledger::tests::ip;

    fn grant(addresses: &[&str]) -> AddressGrant {
        AddressGrant {
            addresses: addresses.iter().map(|text| ip(text)).collect(),
            origins: addresses.iter().map(|_| Some("g".into())).collect(),
            groups: vec!["g".into()],
            announce: Some(Announce::Local),
            skip_ipv6_dad: true,
            is_multi_pool: false,
            selection: None,
            shortfall: None,
        }
    }

    /// A merge patch (RFC 7386), as the API server applies it.
    fn merge(target: &mut Value, patch: &Value) {
        let Value::Object(patch) = patch else {
            *target = patch.clone();
            return;
        };
        if !target.is_object() {
            *target = json!({});
        }

        let target = target.as_object_mut().unwrap();
        for (key, value) in patch {
            if value.is_null() {
                target.remove(key);
            } else {
                merge(target.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
    }

    fn patched(service: &Service, patch: &Value) -> Service {
        let mut object = serde_json::to_value(service).unwrap();
        merge(&mut object, patch);
        serde_json::from_value(object).unwrap()
    }

    fn plain_service() -> Service {
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web", "annotations": {"a": "b", "purelb.io/service-group": "g"}},
            "spec": {"type": "LoadBalancer"},
            "status": {"conditions": [{
                "type": "other.io/Other", "status": "True", "reason": "R", "message": "m",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }]},
        }))
        .unwrap()
    }

    fn context(nodes: &NodeReports) -> PatchContext<'_> {
        PatchContext {
            namespace: "purelb",
            nodes,
            ledger: Box::leak(Box::default()),
            now: Timestamp::now(),
        }
    }

    fn assigned_service() -> Service {
        let patch = assignment_patch(
            &plain_service(),
            false,
            &grant(&["10.0.0.1", "fd00::1"]),
            context(&NodeReports::default()),
        )
        .unwrap();
        assert!(patch["status"]["loadBalancer"].is_object() && patch["status"]["conditions"].is_array());
        patched(&plain_service(), &patch)
    }

    #[test]
    fn assignment_is_one_idempotent_patch() {
        let assigned = assigned_service();
        let record = Granted::read(&assigned).unwrap();
        assert_eq!((record.announce, record.groups()), (Announce::Local, vec!["g"]));
        assert_eq!(ingress(&assigned), [ip("10.0.0.1"), ip("fd00::1")]);

        let again = assignment_patch(
            &assigned,
            false,
            &grant(&["10.0.0.1", "fd00::1"]),
            context(&NodeReports::default()),
        );
        assert_eq!(again, None);
    }

    #[test]
    fn removed_or_changed_fields_are_restored() {
        let assigned = assigned_service();
        let managed_keys = [
            annotations::ALLOCATED_BY,
            annotations::ALLOCATED_FROM,
            annotations::POOL_TYPE,
            annotations::SKIP_IPV6_DAD,
        ];
        let forms = managed_keys
            .iter()
            .flat_map(|key| [(*key, None), (*key, Some("forged"))]);
        let corruptions = forms.map(|(key, value)| json!({"metadata": {"annotations": {key: value}}}));
        let corruptions = corruptions.chain([
            json!({"metadata": {"annotations": null}}),
            json!({"status": {"loadBalancer": null}}),
            json!({"status": {"loadBalancer": {"ingress": [{"ip": "fd00::1"}]}}}),
            json!({"status": {"loadBalancer": {"ingress": [
                {"ip": "10.0.0.1", "ipMode": "VIP"}, {"ip": "fd00::1", "ipMode": "Proxy"},
            ]}}}),
            json!({"status": {"conditions": null}}),
            json!({"status": null}),
        ]);

        for corruption in corruptions {
            let corrupted = patched(&assigned, &corruption);
            let patch = assignment_patch(
                &corrupted,
                false,
                &grant(&["10.0.0.1", "fd00::1"]),
                context(&NodeReports::default()),
            )
            .unwrap();

            let repaired = patched(&corrupted, &patch);
            assert_eq!(ingress(&repaired), ingress(&assigned), "{corruption}");
            assert_eq!(unserved(&repaired), [] as [IpAddr; 0], "{corruption}");
            assert_eq!(Granted::read(&repaired), Granted::read(&assigned), "{corruption}");
            assert!(condition::allocated_condition(&repaired).is_some(), "{corruption}");
            for key in managed_keys {
                assert_eq!(annotation(&repaired, key), annotation(&assigned, key), "{corruption}");
            }
        }
    }

    #[test]
    fn foreign_status_entries_are_left_alone() {
        let foreign = json!({"status": {"loadBalancer": {"ingress": [{"hostname": "lb.example.org"}]}}});
        let overwritten = patched(
            &assigned_service(),
            &with_metadata(&foreign, &json!({"metadata": {"annotations": null}})),
        );
        let grant = grant(&["10.0.0.1", "fd00::1"]);
        let text = ConditionText::overwritten(&overwritten, &["lb.example.org".into()], &grant.addresses);

        let patch = status_patch(&overwritten, &grant, &text, false, context(&NodeReports::default())).unwrap();
        assert!(patch["status"]["loadBalancer"].is_null(), "{patch}");

        let updated = patched(&overwritten, &patch);
        assert_eq!(annotation(&updated, annotations::ALLOCATED_BY), Some("PureLB"));
        assert_eq!(Granted::read(&updated), Granted::read(&assigned_service()));
        assert_eq!(
            status_patch(&updated, &grant, &text, false, context(&NodeReports::default())),
            None
        );
    }

    #[test]
    fn custom_class_records_serving_installation() {
        let grant = grant(&["10.0.0.1"]);
        let written = |service: &Service| {
            let patch = assignment_patch(service, false, &grant, context(&NodeReports::default())).unwrap();
            let written = patched(service, &patch);
            assert_eq!(
                assignment_patch(&written, false, &grant, context(&NodeReports::default())),
                None
            );
            written
        };

        let with_class = patched(
            &plain_service(),
            &json!({"spec": {"loadBalancerClass": "example.org/lb"}}),
        );
        let with_class = written(&with_class);
        assert_eq!(class::served_from(&with_class), Some("purelb"));

        // Its type was changed twice, to get rid of the class.
        let without = written(&patched(&with_class, &json!({"spec": {"loadBalancerClass": null}})));
        assert_eq!(record::condition(&without, class::SERVED), None);
    }

    fn with_metadata(status: &Value, metadata: &Value) -> Value {
        let mut patch = status.clone();
        patch["metadata"] = metadata["metadata"].clone();
        patch
    }

    #[test]
    fn cleanup_removes_only_managed_fields() {
        let classes = Classes::default();
        let managed_annotations = BTreeMap::from(annotations::WRITTEN_BY_US.map(|key| (key, "x")));
        let mut conditions = assigned_service().status.unwrap().conditions.unwrap();
        let condition_of_type = |type_: &str| {
            record::replacing(
                record::conditions(&plain_service()),
                type_,
                true,
                "R",
                "m".into(),
                Timestamp::now(),
            )
        };
        conditions.extend([record::ANNOUNCED, conflict::CONDITION, class::SERVED].map(condition_of_type));

        let full = patched(
            &assigned_service(),
            &json!({"metadata": {"annotations": managed_annotations}, "status": {"conditions": conditions}}),
        );

        for (class, type_, left) in [
            (None, "ClusterIP", Vec::new()),
            // Its status is the other controller's.
            (Some("example.org/lb"), "LoadBalancer", ingress(&full)),
        ] {
            let full = patched(&full, &json!({"spec": {"type": type_, "loadBalancerClass": class}}));
            let cleaned = patched(&full, &cleanup_patch(&full, &classes).unwrap());

            assert_eq!(cleaned.metadata.annotations, plain_service().metadata.annotations);
            assert_eq!(
                cleaned.status.as_ref().unwrap().conditions,
                plain_service().status.unwrap().conditions
            );
            assert_eq!(ingress(&cleaned), left);
            assert_eq!(cleanup_patch(&cleaned, &classes), None);

            // Each of them alone is taken off, too.
            for key in annotations::WRITTEN_BY_US {
                let marked = patched(&cleaned, &json!({"metadata": {"annotations": {key: "x"}}}));
                let cleaned = patched(&marked, &cleanup_patch(&marked, &classes).unwrap());
                assert_eq!(annotation(&cleaned, key), None);
            }
        }
    }
}
