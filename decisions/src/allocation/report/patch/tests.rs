use super::*;
use crate::fixtures::ip;

fn grant_of(addresses: &[&str]) -> AddressGrant {
    AddressGrant {
        addresses: addresses.iter().map(|text| ip(text)).collect(),
        origins: addresses.iter().map(|_| Some("g".into())).collect(),
        groups: vec!["g".into()],
        announce: Some(Announce::Local),
        skip_ipv6_dad: true,
        is_multi_pool: false,
        ..AddressGrant::default()
    }
}

/// Applies a JSON merge patch (RFC 7386), as the API server would.
fn apply_merge_patch(target: &mut Value, patch: &Value) {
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
            apply_merge_patch(target.entry(key.clone()).or_insert(Value::Null), value);
        }
    }
}

fn patched_service(service: &Service, patch: &Value) -> Service {
    let mut object = serde_json::to_value(service).unwrap();
    apply_merge_patch(&mut object, patch);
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

fn patch_context(nodes: &NodeReports) -> PatchContext<'_> {
    PatchContext {
        namespace: "purelb",
        nodes,
        has_agents: true,
        has_never_worked: false,
        ledger: Box::leak(Box::default()),
        now: Timestamp::now(),
    }
}

fn assignment_patch(
    service: &Service,
    re_evaluated: bool,
    grant: &AddressGrant,
    ctx: PatchContext<'_>,
) -> Option<Value> {
    let condition = AllocatedCondition::for_grant(grant, None);
    status_patch(service, grant, &condition, re_evaluated, ctx)
}

fn assigned_service() -> Service {
    let patch = assignment_patch(
        &plain_service(),
        false,
        &grant_of(&["10.0.0.1", "fd00::1"]),
        patch_context(&NodeReports::default()),
    )
    .unwrap();
    assert!(patch["status"]["loadBalancer"].is_object() && patch["status"]["conditions"].is_array());
    patched_service(&plain_service(), &patch)
}

#[test]
fn assignment_is_one_idempotent_patch() {
    let assigned = assigned_service();
    let record = ServiceRecord::read(&assigned).granted().unwrap();
    assert_eq!((record.announce, record.groups()), (Announce::Local, vec!["g"]));
    assert_eq!(ingress(&assigned), [ip("10.0.0.1"), ip("fd00::1")]);

    let again = assignment_patch(
        &assigned,
        false,
        &grant_of(&["10.0.0.1", "fd00::1"]),
        patch_context(&NodeReports::default()),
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
    let corruptions = forms
        .map(|(key, value)| json!({"metadata": {"annotations": {key: value}}}))
        .chain([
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
        let corrupted = patched_service(&assigned, &corruption);
        let patch = assignment_patch(
            &corrupted,
            false,
            &grant_of(&["10.0.0.1", "fd00::1"]),
            patch_context(&NodeReports::default()),
        )
        .unwrap();

        let repaired = patched_service(&corrupted, &patch);
        assert_eq!(ingress(&repaired), ingress(&assigned), "{corruption}");
        assert_eq!(non_vip_ingress(&repaired), [] as [IpAddr; 0], "{corruption}");
        assert_eq!(
            ServiceRecord::read(&repaired).granted(),
            ServiceRecord::read(&assigned).granted(),
            "{corruption}"
        );
        assert!(condition::allocated_condition(&repaired).is_some(), "{corruption}");
        for key in managed_keys {
            assert_eq!(annotation(&repaired, key), annotation(&assigned, key), "{corruption}");
        }
    }
}

#[test]
fn foreign_status_entries_are_left_alone() {
    let foreign = json!({"status": {"loadBalancer": {"ingress": [{"hostname": "lb.example.org"}]}}});
    let overwritten = patched_service(
        &assigned_service(),
        &with_metadata(&foreign, &json!({"metadata": {"annotations": null}})),
    );
    let grant = grant_of(&["10.0.0.1", "fd00::1"]);
    let text = AllocatedCondition::overwritten(&overwritten, &["lb.example.org".into()], &grant.addresses);

    let patch = status_patch(
        &overwritten,
        &grant,
        &text,
        false,
        patch_context(&NodeReports::default()),
    )
    .unwrap();
    assert!(patch["status"]["loadBalancer"].is_null(), "{patch}");

    let updated = patched_service(&overwritten, &patch);
    assert_eq!(annotation(&updated, annotations::ALLOCATED_BY), Some("PureLB"));
    assert_eq!(
        ServiceRecord::read(&updated).granted(),
        ServiceRecord::read(&assigned_service()).granted()
    );
    assert_eq!(
        status_patch(&updated, &grant, &text, false, patch_context(&NodeReports::default())),
        None
    );
}

#[test]
fn custom_class_records_serving_installation() {
    let grant = grant_of(&["10.0.0.1"]);
    let written = |service: &Service| {
        let patch = assignment_patch(service, false, &grant, patch_context(&NodeReports::default())).unwrap();
        let written = patched_service(service, &patch);
        assert_eq!(
            assignment_patch(&written, false, &grant, patch_context(&NodeReports::default())),
            None
        );
        written
    };

    let with_class = patched_service(
        &plain_service(),
        &json!({"spec": {"loadBalancerClass": "example.org/lb"}}),
    );
    let with_class = written(&with_class);
    assert_eq!(class::serving_namespace(&with_class), Some("purelb"));

    // A user can remove the class by changing the Service's type and changing it back.
    let without = written(&patched_service(
        &with_class,
        &json!({"spec": {"loadBalancerClass": null}}),
    ));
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
    let managed_annotations = BTreeMap::from(annotations::MANAGED_KEYS.map(|key| (key, "x")));
    let mut conditions = assigned_service().status.unwrap().conditions.unwrap();
    let condition_of_type = |type_: &str| {
        record::updated_condition(
            record::conditions(&plain_service()),
            type_,
            true,
            "R",
            "m".into(),
            Timestamp::now(),
        )
    };
    conditions.extend([record::ANNOUNCED, conflict::CONDITION, class::SERVED].map(condition_of_type));

    let full = patched_service(
        &assigned_service(),
        &json!({"metadata": {"annotations": managed_annotations}, "status": {"conditions": conditions}}),
    );

    for (class, type_, left) in [
        (None, "ClusterIP", Vec::new()),
        // The ingress status now belongs to the other controller, so it is kept.
        (Some("example.org/lb"), "LoadBalancer", ingress(&full)),
    ] {
        let full = patched_service(&full, &json!({"spec": {"type": type_, "loadBalancerClass": class}}));
        let cleaned = patched_service(&full, &cleanup_patch(&full, &classes).unwrap());

        assert_eq!(cleaned.metadata.annotations, plain_service().metadata.annotations);
        assert_eq!(
            cleaned.status.as_ref().unwrap().conditions,
            plain_service().status.unwrap().conditions
        );
        assert_eq!(ingress(&cleaned), left);
        assert_eq!(cleanup_patch(&cleaned, &classes), None);

        // Each managed annotation is removed even if it is the only thing left to clean up.
        for key in annotations::MANAGED_KEYS {
            let marked = patched_service(&cleaned, &json!({"metadata": {"annotations": {key: "x"}}}));
            let cleaned = patched_service(&marked, &cleanup_patch(&marked, &classes).unwrap());
            assert_eq!(annotation(&cleaned, key), None);
        }
    }
}
