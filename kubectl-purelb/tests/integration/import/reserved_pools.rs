//! Pools that the other load balancer kept for some namespaces. The allocator's own code judges the imported groups.

use std::collections::BTreeMap;

use crds::class::Classes;
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::ledger::Ledger;
use decisions::allocation::request::{ParsedService, parse_service};
use kube::ResourceExt as _;
use kubectl_purelb::migrate::import::ImportResult;
use serde_json::{Value, json};

use super::fixtures::{assert_remarks, copying_allocator, import_text, metallb_object, metallb_pool, service_manifest};

/// A pool with the one address `10.0.1.LAST`.
fn pool(name: &str, last: u8, fields: &str) -> String {
    metallb_pool(name, &format!("{{addresses: [10.0.1.{last}/32], {fields}}}"))
}

fn import_pools(pools: &[String]) -> ImportResult {
    let import = import_text(&(pools.concat() + &metallb_object("L2Advertisement", "{}")));
    assert_eq!(import.failure, None);
    import
}

/// Returns the group that serves a Service, or `pending`. The Service is written as its namespace, followed by
/// `app=LABEL` or `group=NAME`. Every namespace has the label `team-NAME`.
fn serving_group(import: &ImportResult, service: &str, full_group: &str) -> String {
    let (namespace, setting) = service.split_once(' ').unwrap_or((service, ""));
    let mut ledger = Ledger::default();
    let groups = import.groups.iter().map(|group| {
        let mut spec = group.spec.clone();
        if group.name_any() == full_group {
            let pools = &mut spec.local.as_mut().unwrap().pools;
            // The subnet's broadcast address is never assigned.
            "10.0.255.255".clone_into(&mut pools.v4pools.as_mut().unwrap()[0].pool);
        }
        (group.name_any(), spec.parse().unwrap())
    });
    ledger.set_groups(groups.collect());
    for name in ["edge", "shop", "apps"] {
        let labels = BTreeMap::from([
            ("kubernetes.io/metadata.name".to_owned(), name.to_owned()),
            (format!("team-{name}"), "yes".to_owned()),
        ]);
        ledger.namespace_bindings_mut().set_labels(name, Some(&labels));
    }

    let mut metadata = json!({"namespace": namespace, "name": "web"});
    match setting.split_once('=') {
        Some(("group", name)) => metadata["annotations"] = json!({"purelb.io/service-group": name}),
        Some((label, value)) => metadata["labels"] = json!({label: value}),
        None => {}
    }
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ipFamilies": ["IPv4"]});
    let service = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    let ParsedService::Request(request) = parse_service(&service, &Classes::default()) else {
        panic!("{service:?}");
    };
    decide_addresses(&ledger, &request, &[]).map_or_else(|_| "pending".to_owned(), |grant| grant.groups.concat())
}

#[track_caller]
fn assert_served(import: &ImportResult, cases: &[(&str, &str)]) {
    for (service, expected) in cases {
        assert_eq!(serving_group(import, service, ""), *expected, "{service}");
    }
}

#[test]
fn reserved_pool_stays_closed_and_its_namespace_keeps_other_pools() {
    let import = import_pools(&[
        pool("general", 1, ""),
        pool("manual", 2, "autoAssign: false"),
        pool("public", 3, "serviceAllocation: {namespaces: [edge]}"),
        pool(
            "db",
            4,
            "serviceAllocation: {serviceSelectors: [{matchLabels: {app: db}}]}",
        ),
    ]);
    assert_served(
        &import,
        &[
            ("edge", "public"),
            ("edge group=default", "default"),
            ("edge group=manual", "manual"),
            ("edge app=db", "db"),
            ("apps", "default"),
            ("apps group=public", "pending"),
            ("apps group=manual", "manual"),
            ("apps app=db", "db"),
        ],
    );

    assert_eq!(serving_group(&import, "edge", "public"), "default");
    assert_eq!(serving_group(&import, "apps", "default"), "pending");
}

#[test]
fn reserved_pool_without_auto_assign_is_used_only_on_request() {
    for rule in [
        "namespaces: [edge]",
        "namespaceSelectors: [{matchLabels: {team-edge: 'yes'}}]",
    ] {
        let public = pool(
            "public",
            2,
            &format!("autoAssign: false, serviceAllocation: {{{rule}}}"),
        );
        let import = import_pools(&[pool("general", 1, ""), public]);
        assert_served(
            &import,
            &[
                ("edge", "default"),
                ("edge group=public", "public"),
                ("apps", "default"),
                ("apps group=public", "pending"),
            ],
        );
        assert_eq!(serving_group(&import, "edge", "default"), "pending");
    }
}

#[test]
fn namespace_selectors_that_cannot_be_merged_keep_the_pool_closed() {
    let selectors = "[{matchLabels: {team-edge: 'yes'}}, {matchLabels: {team-shop: 'yes'}}]";
    let public = pool(
        "public",
        2,
        &format!("serviceAllocation: {{namespaceSelectors: {selectors}}}"),
    );
    let import = import_pools(&[pool("general", 1, ""), public]);
    assert_served(
        &import,
        &[
            ("edge", "public"),
            ("shop", "default"),
            ("apps group=public", "pending"),
        ],
    );
    assert_remarks("lost selector", &import, vec![("public", "team-shop")]);

    let invalid = "serviceAllocation: {namespaceSelectors: [{matchLabels: {'no label': x}}]}";
    let import = import_pools(&[pool("general", 1, ""), pool("public", 2, invalid)]);
    assert_served(&import, &[("edge", "default"), ("edge group=public", "pending")]);
}

#[test]
fn service_selectors_for_one_label_are_merged() {
    let rule = "serviceAllocation: {serviceSelectors: [{matchLabels: {app: nginx}}, {matchLabels: {app: traefik}}]}";
    let import = import_pools(&[pool("general", 1, ""), pool("ingress", 2, rule)]);
    assert_served(
        &import,
        &[
            ("edge app=nginx", "ingress"),
            ("edge app=traefik", "ingress"),
            ("edge app=db", "default"),
        ],
    );
}

#[test]
fn selector_of_a_manual_pool_is_not_called_unconvertible() {
    let rule = "autoAssign: false, serviceAllocation: {serviceSelectors: [{matchLabels: {app: db}}]}";
    let import = import_pools(&[pool("manual", 1, rule)]);
    let remarks = json!(import.remarks).to_string();
    assert!(
        remarks.contains("autoAssign") && !remarks.contains("cannot be converted"),
        "{remarks}"
    );
}

#[test]
fn service_on_a_reserved_manual_pool_gets_the_annotation() {
    let public = pool("public", 2, "autoAssign: false, serviceAllocation: {namespaces: [web]}");
    for allocator in [String::new(), copying_allocator()] {
        let service = service_manifest("s", "{}", "", &["10.0.1.2"]);
        let import = import_pools(&[pool("general", 1, ""), public.clone(), service, allocator]);
        let annotations: Value = json!(import.services[0].annotations);
        assert!(
            annotations["purelb.io/service-group"] == "public" || annotations["purelb.io/addresses"] == "10.0.1.2",
            "{annotations}"
        );
    }
}

#[test]
fn existing_group_that_a_reserved_namespace_loses_is_reported() {
    let existing = "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: old, namespace: purelb}, \
                    spec: {local: {v4pool: {pool: 10.0.9.1, subnet: 10.0.0.0/16}}}}\n---\n";
    let public = pool("public", 2, "serviceAllocation: {namespaces: [edge]}");
    let import = import_pools(&[existing.to_owned(), public]);
    assert_remarks("existing", &import, vec![("ServiceGroup old", "namespaceSelector")]);
}
