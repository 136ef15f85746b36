use crds::event::Kind;
use serde_json::json;

use super::*;

fn service_groups(groups: &[(&str, &str, &str, &str)]) -> BTreeMap<GroupKey, Arc<ServiceGroup>> {
    groups
        .iter()
        .map(|(namespace, name, created, pool)| {
            let object = json!({
                "apiVersion": "purelb.io/v2",
                "kind": "ServiceGroup",
                "metadata": {"namespace": namespace, "name": name, "creationTimestamp": created},
                "spec": {"local": {"v4pool": {"pool": pool, "subnet": "10.0.0.0/8"}}},
            });
            (
                ((*namespace).into(), (*name).into()),
                Arc::new(serde_json::from_value(object).unwrap()),
            )
        })
        .collect()
}

fn event_messages(groups: &[(&str, &str, &str, &str)]) -> Vec<String> {
    validate_groups(&service_groups(groups), "purelb", |_| None)
        .iter()
        .map(|(key, validity)| format!("{}: {}", key.1, validity.to_event(key).message))
        .collect()
}

#[test]
fn each_validity_has_its_event() {
    let events = validate_groups(
        &service_groups(&[
            ("elsewhere", "far", OLDER_TIMESTAMP, "10.1.0.0/24"),
            ("purelb", "bad", OLDER_TIMESTAMP, "10.0.0.9-10.0.0.1"),
            ("purelb", "good", OLDER_TIMESTAMP, "10.0.0.0/24"),
            ("purelb", "late", NEWER_TIMESTAMP, "10.0.0.0/25"),
        ]),
        "purelb",
        |_| None,
    );

    let events: Vec<_> = events
        .iter()
        .map(|(key, validity)| validity.to_event(key))
        .map(|event| (event.kind, event.reason.name(), event.message))
        .collect();

    let expected = [
        (
            Kind::Warning,
            "ServiceGroupOutOfScope",
            "Ignored: ServiceGroups are read only from the PureLB install namespace, and elsewhere is not it. This \
             group is local, so its pool is not allocatable. Move it: kubectl get servicegroup far -n elsewhere -o \
             yaml | sed 's/namespace: elsewhere/namespace: purelb/' | kubectl apply -f -",
        ),
        (
            Kind::Warning,
            "ParseFailed",
            "Failed to parse: invalid IP range \"10.0.0.9-10.0.0.1\": the start is after the end; swap them",
        ),
        (Kind::Normal, "Parsed", "ServiceGroup parsed successfully"),
        (
            Kind::Warning,
            "ParseFailed",
            "Pool overlaps with already defined pool \"good\": 10.0.0.0/25 overlaps 10.0.0.0/24, and the \
             older group takes precedence",
        ),
    ]
    .map(|(kind, reason, message)| (kind, reason, message.to_owned()));
    assert_eq!(events, expected);
}

const OLDER_TIMESTAMP: &str = "2026-01-01T00:00:00Z";
const NEWER_TIMESTAMP: &str = "2026-01-02T00:00:00Z";

#[test]
fn older_group_wins_any_overlap() {
    for (older, younger) in [
        ("10.0.0.0/24", "10.0.0.0/24"),
        ("10.0.0.0/24", "10.0.0.10-10.0.0.20"),
        ("10.0.0.10-10.0.0.20", "10.0.0.0/24"),
        ("10.0.0.10-10.0.0.20", "10.0.0.20-10.0.0.30"),
    ] {
        let refused = format!(
            "a-young: Pool overlaps with already defined pool \"b-old\": {younger} overlaps {older}, and \
             the older group takes precedence"
        );
        assert_eq!(
            event_messages(&[
                ("purelb", "a-young", NEWER_TIMESTAMP, younger),
                ("purelb", "b-old", OLDER_TIMESTAMP, older)
            ]),
            [refused, "b-old: ServiceGroup parsed successfully".to_owned()]
        );
    }
}

#[test]
fn conflicting_route_attributes_are_reported() {
    let group = |name: &str, pool: &str, med: u32| {
        let object = json!({
            "metadata": {"namespace": "purelb", "name": name, "creationTimestamp": OLDER_TIMESTAMP},
            "spec": {"remote": {"v4pool": {"pool": pool, "subnet": "10.0.0.0/24", "aggregation": "default"}},
                     "routes": [{"med": med}]},
        });
        let object: ServiceGroup = serde_json::from_value(object).unwrap();
        (("purelb".into(), name.into()), Arc::new(object))
    };
    let objects = BTreeMap::from([
        group("a", "10.0.0.1", 1),
        group("b", "10.0.0.2", 1),
        group("c", "10.0.0.3", 2),
    ]);

    let problems = conflicting_routes(&objects, &validate_groups(&objects, "purelb", |_| None));
    let names: Vec<&str> = problems.keys().map(String::as_str).collect();
    assert_eq!(names, ["a", "b", "c"]);
    assert!(problems["a"].starts_with("ServiceGroups a and c have different routes for 10.0.0.0/24"));

    let same_attributes = BTreeMap::from([group("a", "10.0.0.1", 1), group("b", "10.0.0.2", 1)]);
    assert!(conflicting_routes(&same_attributes, &validate_groups(&same_attributes, "purelb", |_| None)).is_empty());
}

#[test]
fn invalid_group_does_not_affect_others() {
    assert_eq!(
        event_messages(&[
            ("purelb", "bad", OLDER_TIMESTAMP, "10.0.0.9-10.0.0.1"),
            ("purelb", "good", NEWER_TIMESTAMP, "10.0.0.0/24")
        ]),
        [
            "bad: Failed to parse: invalid IP range \"10.0.0.9-10.0.0.1\": the start is after the end; swap them",
            "good: ServiceGroup parsed successfully"
        ]
    );
}
