use serde_json::{Value, json};

use super::*;
use crate::fixtures::{ip, parse_groups};

fn ledger_with_groups() -> Ledger {
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&[
        ("g", "local: {v4pool: {pool: 10.0.0.0/24, subnet: 10.0.0.0/16}}"),
        ("h", "local: {v4pool: {pool: 10.0.1.0/24, subnet: 10.0.0.0/16}}"),
        ("e", "external: {announce: remote, provider: p}"),
    ]));
    ledger
}

fn service_with_status(annotations: &Value, ingress: &Value, conditions: &Value) -> Service {
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "web", "annotations": annotations},
        "spec": {"type": "LoadBalancer"},
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions},
    }))
    .unwrap()
}

fn conditions_with(type_: &str, status: &str, message: &str) -> Value {
    json!([{"type": type_, "status": status, "reason": "Local", "message": message,
        "lastTransitionTime": "2026-01-01T00:00:00Z"}])
}

#[test]
fn unrecorded_addresses_are_adopted_by_rule() {
    let marked = json!({"purelb.io/allocated-by": "PureLB"});
    let from_group = |group: &str| json!({"purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": group});
    let allocated = conditions_with("purelb.io/Allocated", "True", "addresses of a pool that is gone");
    let refused = conditions_with(
        "purelb.io/Allocated",
        "False",
        "10.9.9.9 was written by another controller",
    );
    let none = json!([]);

    for (name, annotations, address, conditions, is_adopted) in [
        ("as PureLB leaves it", from_group("g"), "10.0.0.7", none.clone(), true),
        (
            "as a migration leaves it",
            marked.clone(),
            "10.0.0.7",
            none.clone(),
            true,
        ),
        (
            "a group that is gone",
            from_group("gone"),
            "10.0.1.7",
            none.clone(),
            true,
        ),
        (
            "another group than named",
            from_group("g"),
            "10.0.1.7",
            none.clone(),
            false,
        ),
        ("no pool has it", marked.clone(), "192.168.1.77", none.clone(), false),
        ("not marked", json!({}), "10.0.0.7", none.clone(), false),
        (
            "marked by another",
            json!({"purelb.io/allocated-by": "x"}),
            "10.0.0.7",
            none.clone(),
            false,
        ),
        ("a name", marked.clone(), "lb.example.org", none.clone(), false),
        (
            "an earlier release's, and its pool is gone",
            json!({}),
            "10.9.9.9",
            allocated.clone(),
            true,
        ),
        (
            "an earlier release's, and the group is another",
            from_group("g"),
            "10.0.1.7",
            allocated.clone(),
            false,
        ),
        (
            "an earlier release's, with its annotations replaced",
            json!({}),
            "10.0.0.7",
            allocated.clone(),
            true,
        ),
        ("refused by an earlier release", marked, "10.9.9.9", refused, false),
    ] {
        let key = if address.parse::<IpAddr>().is_ok() {
            "ip"
        } else {
            "hostname"
        };
        let mut service = service_with_status(&annotations, &json!([{key: address}]), &conditions);

        let expected = if is_adopted {
            IngressOwnership::Adopted(vec![ip(address)])
        } else {
            IngressOwnership::Foreign(vec![address.to_owned()])
        };
        assert_eq!(
            IngressOwnership::for_service(&service, &ledger_with_groups(), &Classes::default(), true),
            expected,
            "{name}"
        );

        let foreign = IngressOwnership::Foreign(vec![address.to_owned()]);
        assert_eq!(
            IngressOwnership::for_service(&service, &ledger_with_groups(), &Classes::default(), false),
            foreign,
            "{name}, not served"
        );

        service.spec.as_mut().unwrap().load_balancer_class = Some("example.org/lb".into());
        assert_eq!(
            IngressOwnership::for_service(&service, &ledger_with_groups(), &Classes::default(), true),
            foreign,
            "{name}, another class"
        );
    }
}

#[test]
fn address_reserved_by_provider_is_adopted() {
    let mut reserved = service_with_status(
        &json!({"purelb.io/allocated-by": "PureLB"}),
        &json!([{"ip": "172.16.0.1"}]),
        &json!([]),
    );
    assert!(matches!(
        IngressOwnership::for_service(&reserved, &ledger_with_groups(), &Classes::default(), true),
        IngressOwnership::Foreign(_)
    ));

    reserved.metadata.finalizers = Some(vec!["ipam.purelb.io/e".into()]);
    assert!(matches!(
        IngressOwnership::for_service(&reserved, &ledger_with_groups(), &Classes::default(), true),
        IngressOwnership::Adopted(_)
    ));
}

#[test]
fn address_of_rejected_group_is_adopted() {
    let mut ledger = ledger_with_groups();
    let elsewhere = ("team".to_owned(), "it is in namespace \"apps\"".to_owned());
    ledger.set_rejected_groups([elsewhere].into());

    for (from, is_adopted) in [("e", true), ("team", true), ("gone", false), ("g", false)] {
        let service_from_purelb = service_with_status(
            &json!({"purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": from}),
            &json!([{"ip": "172.16.0.1"}]),
            &json!([]),
        );
        let ownership = IngressOwnership::for_service(&service_from_purelb, &ledger, &Classes::default(), true);
        assert_eq!(
            matches!(ownership, IngressOwnership::Adopted(_)),
            is_adopted,
            "{from}: {ownership:?}"
        );
    }
}

#[test]
fn record_separates_managed_from_foreign() {
    let granted = conditions_with("purelb.io/Granted", "True", "10.0.0.1 from g, fd00::1 from g");
    let managed = vec![ip("10.0.0.1"), ip("fd00::1")];
    let ownership_of = |ingress: Value| {
        IngressOwnership::for_service(
            &service_with_status(&json!({}), &ingress, &granted),
            &ledger_with_groups(),
            &Classes::default(),
            false,
        )
    };

    for ingress in [
        json!([]),
        json!([{"ip": "fd00::1"}]),
        json!([{"ip": "fd00::1"}, {"ip": "10.0.0.1"}]),
    ] {
        assert_eq!(
            ownership_of(ingress.clone()),
            IngressOwnership::Managed(managed.clone()),
            "{ingress}"
        );
    }

    let ownership = ownership_of(json!([{"ip": "192.168.1.77"}, {"hostname": "lb.example.org"}, {"ip": "fd00::1"}]));
    let foreign = vec!["192.168.1.77".to_owned(), "lb.example.org".to_owned()];
    assert_eq!(ownership, IngressOwnership::Overwritten { managed, foreign });
    let addresses_in_use = [ip("10.0.0.1"), ip("fd00::1"), ip("192.168.1.77")];
    assert_eq!(
        (ownership.addresses_in_use().as_slice(), ownership.has_foreign_entries()),
        (&addresses_in_use[..], true)
    );
}
