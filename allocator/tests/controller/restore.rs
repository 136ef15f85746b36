//! Services that are created from an export without status get their former addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use allocator::controller::{Effect, Input};
use crds::ServiceKey;
use crds::annotations::{
    ADDRESSES, ALLOW_SHARED_IP, LAST_ADDRESSES, MANAGED_KEYS, MULTI_POOL, RE_EVALUATE, SERVICE_GROUP,
};
use crds::service::{annotation, ingress};
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::message_parts::join_all;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use kube::runtime::watcher::Event;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{
    MINUTE, cluster_with_agents, event_lines, make_cluster_ip, proptest_settings, provider_group_spec,
    provider_response, report, service_key, service_manifest,
};

const SECOND: Duration = Duration::from_secs(1);

/// The first `size` addresses of 10.0.`net`.0/24.
fn pool(net: u8, size: usize) -> Value {
    json!({"pool": format!("10.0.{net}.1-10.0.{net}.{size}"), "subnet": format!("10.0.{net}.0/24")})
}

fn group_spec(net: u8, size: usize) -> Value {
    json!({"remote": {"v4pool": pool(net, size)}})
}

fn group_with(net: u8, field: &str, value: Value) -> Value {
    let mut spec = group_spec(net, 9);
    spec[field] = value;
    spec
}

fn annotated(annotations: &[(&str, &str)]) -> Value {
    let mut manifest = service_manifest();
    manifest["metadata"] = json!({"annotations": annotations.iter().copied().collect::<BTreeMap<_, _>>()});
    manifest
}

fn restored(former: &str) -> Value {
    annotated(&[(LAST_ADDRESSES, former)])
}

fn with_port(mut manifest: Value, port: u16) -> Value {
    manifest["spec"]["ports"][0]["port"] = port.into();
    manifest
}

fn dual_stack(mut manifest: Value, policy: &str) -> Value {
    manifest["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
    manifest["spec"]["ipFamilyPolicy"] = policy.into();
    manifest
}

/// Creates a Service that is older than all that follow. The allocator does not run meanwhile.
fn create(cluster: &mut FakeCluster, name: &str, manifest: Value) {
    cluster.put_service(&service_key(name), manifest);
    cluster.advance_time(SECOND);
}

fn addresses_of(cluster: &FakeCluster, name: &str) -> String {
    join_all(ingress(&cluster.services[&service_key(name)]), ",")
}

fn annotation_of<'a>(cluster: &'a FakeCluster, name: &str) -> Option<&'a str> {
    annotation(&cluster.services[&service_key(name)], LAST_ADDRESSES)
}

fn warnings(effects: &[Effect]) -> Vec<String> {
    let mut lines = event_lines(effects);
    lines.retain(|line| line.contains("AnnotationIgnored"));
    lines
}

fn write_count(effects: &[Effect]) -> usize {
    let writes = effects
        .iter()
        .filter(|effect| matches!(effect, Effect::WriteService { .. }));
    writes.count()
}

fn cluster_with_default_group() -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &group_spec(0, 9));
    cluster.run_for(SECOND);
    cluster
}

/// Groups of each kind. `spare` serves the Services for which `first` has no address.
fn site_groups() -> Vec<(&'static str, Value)> {
    let six = json!({"pool": "fd00::1-fd00::20", "subnet": "fd00::/64"});
    let selecting = |net, size, order: u32| {
        let selector = json!({"matchLabels": {"tier": "edge"}});
        json!({"remote": {"v4pool": pool(net, size)}, "serviceSelector": selector, "order": order})
    };
    vec![
        ("default", json!({"local": {"v4pool": pool(0, 20), "v6pool": six}})),
        ("routed", group_spec(1, 20)),
        ("auto", json!({"announce": "Auto", "remote": {"v4pool": pool(2, 20)}})),
        ("ranges", json!({"remote": {"v4pools": [pool(3, 20), pool(4, 20)]}})),
        ("first", selecting(5, 1, 1)),
        ("spare", selecting(6, 20, 2)),
    ]
}

fn site_services() -> Vec<Value> {
    let mut selected = service_manifest();
    selected["metadata"] = json!({"labels": {"tier": "edge"}});
    let shared = annotated(&[(ALLOW_SHARED_IP, "dns")]);
    let shared_in_both = annotated(&[(ALLOW_SHARED_IP, "mail"), (SERVICE_GROUP, "default,routed")]);
    let kinds = [
        service_manifest(),
        dual_stack(service_manifest(), "RequireDualStack"),
        dual_stack(annotated(&[(SERVICE_GROUP, "routed")]), "PreferDualStack"),
        annotated(&[(SERVICE_GROUP, "auto")]),
        annotated(&[(SERVICE_GROUP, "routed,auto")]),
        annotated(&[(SERVICE_GROUP, "ranges"), (MULTI_POOL, "true")]),
        selected,
        shared,
        shared_in_both,
    ];
    kinds
        .into_iter()
        .flat_map(|kind| [with_port(kind.clone(), 80), with_port(kind, 81)])
        .collect()
}

#[derive(Clone, Copy, Debug)]
enum Arrival {
    Group,
    /// The allocator is still writing why the Services wait.
    GroupDuringWrites,
    Allocator,
}

proptest! {
    #![proptest_config(proptest_settings())]

    #[test]
    fn export_gets_its_addresses_in_every_order(
        order in Just((0..site_services().len()).collect::<Vec<_>>()).prop_shuffle(),
        groups in Just(site_groups()).prop_shuffle(),
        are_groups_first in any::<bool>(),
        restarts in any::<bool>(),
    ) {
        let mut original = FakeCluster::default();
        for (name, spec) in site_groups() {
            original.put_group(name, &spec);
        }
        for (number, manifest) in site_services().into_iter().enumerate() {
            create(&mut original, &format!("s{number}"), manifest);
            original.run_for(SECOND);
        }

        let mut cluster = FakeCluster::default();
        for (name, spec) in groups.iter().filter(|_| are_groups_first) {
            cluster.put_group(name, spec);
        }
        let mut effects = cluster.run_for(SECOND);
        for number in &order {
            let name = format!("s{number}");
            let mut export = json!(original.services[&service_key(&name)]);
            export["status"] = Value::Null;
            create(&mut cluster, &name, export);
            effects.extend(cluster.run_for(SECOND));
        }
        if restarts {
            cluster.restart();
            effects.extend(cluster.run_for(MINUTE));
        }
        for (name, spec) in groups.iter().filter(|_| !are_groups_first) {
            cluster.put_group(name, spec);
            effects.extend(cluster.run_for(2 * SECOND));
        }
        effects.extend(cluster.run_for(MINUTE));

        for name in order.iter().map(|number| format!("s{number}")) {
            let former = addresses_of(&original, &name);
            prop_assert_eq!(&addresses_of(&cluster, &name), &former, "{}", name);
            prop_assert_eq!(annotation_of(&cluster, &name), Some(former.as_str()), "{}", name);
        }
        prop_assert_eq!(warnings(&effects), Vec::<String>::new());
    }

    /// Each Service has the address of its number, as its fixed one (kind 0) or its former one (kinds 1 and 2). The others
    /// have no former address, or one that they cannot get. The group has just enough addresses.
    #[test]
    fn fixed_and_former_addresses_go_first_in_every_order(
        services in prop_oneof![prop::collection::vec(0..7_u8, 2..8), prop::collection::vec(0..7_u8, 20..40)]
            .prop_flat_map(|kinds| Just((1..).zip(kinds).collect::<Vec<(usize, u8)>>()).prop_shuffle()),
        arrival in prop::sample::select(vec![Arrival::Group, Arrival::GroupDuringWrites, Arrival::Allocator]),
    ) {
        let mut cluster = FakeCluster::default();
        cluster.run_for(SECOND);
        let fixed = services.iter().find(|(_, kind)| *kind == 0);
        let requested = fixed.map(|(number, _)| format!("10.0.0.{number}")).unwrap_or_default();
        for &(number, kind) in &services {
            let address = format!("10.0.0.{number}");
            let manifest = match kind {
                0 => annotated(&[(ADDRESSES, &address)]),
                1 | 2 => restored(&address),
                3 => restored(&requested),
                4 => restored("10.9.9.9"),
                5 => restored("unreadable"),
                _ => service_manifest(),
            };
            create(&mut cluster, &format!("s{number}"), manifest);
        }

        if matches!(arrival, Arrival::Group) {
            cluster.run_for(MINUTE);
        }
        cluster.put_group("default", &group_spec(0, services.len()));
        if matches!(arrival, Arrival::Allocator) {
            cluster.restart();
        }
        cluster.run_for(MINUTE);

        for (number, kind) in services {
            let addresses = addresses_of(&cluster, &format!("s{number}"));
            prop_assert!(!addresses.is_empty(), "s{number} waits");
            prop_assert!(kind > 2 || addresses == format!("10.0.0.{number}"), "s{number} has {addresses}");
        }
    }

    /// The range has a free address above all former ones for each Service.
    #[test]
    fn only_services_whose_addresses_were_taken_change(
        services in prop::collection::btree_map(1..=12_usize, any::<bool>(), 2..10)
            .prop_flat_map(|services| Just(Vec::from_iter(services)).prop_shuffle()),
        group_position in 0..3_usize,
        restart_position in 0..12_usize,
    ) {
        let mut cluster = FakeCluster::default();
        for (number, _) in services.iter().filter(|(_, is_taken)| *is_taken) {
            create(&mut cluster, &format!("holder{number}"), annotated(&[(ADDRESSES, &format!("10.0.0.{number}"))]));
        }
        for (position, (number, _)) in services.iter().enumerate() {
            if position == group_position % services.len() {
                cluster.put_group("default", &group_spec(0, 12 + services.len()));
            }
            if position == restart_position {
                cluster.restart();
            }
            create(&mut cluster, &format!("s{number}"), restored(&format!("10.0.0.{number}")));
            cluster.run_for(MINUTE);
        }

        for (number, is_taken) in &services {
            let address = addresses_of(&cluster, &format!("s{number}"));
            prop_assert!(!address.is_empty(), "s{number} waits");
            prop_assert_eq!(address != format!("10.0.0.{number}"), *is_taken, "s{} has {}", number, address);
        }

        create(&mut cluster, "new", service_manifest());
        cluster.run_for(SECOND);
        let lowest = (1..=12).find(|free| services.iter().all(|(number, _)| number != free)).unwrap();
        prop_assert_eq!(addresses_of(&cluster, "new"), format!("10.0.0.{lowest}"));
    }
}

#[test]
fn replacement_is_the_highest_ordinary_address() {
    let v4 = |range: &str| json!({"v4pool": {"pool": range, "subnet": "10.0.0.0/16"}});
    let v6 = |range: &str, subnet: &str| json!({"v6pool": {"pool": range, "subnet": subnet}});
    let ranges = json!([pool(0, 9), pool(1, 5)]);
    for (pools, expected) in [
        (v4("10.0.1.0/24"), "10.0.1.254"),
        (v4("10.0.1.9-10.0.2.0"), "10.0.1.254"),
        (v4("10.0.1.255/32"), "10.0.1.255"),
        (v6("fd00::/64", "fd00::/64"), "fd00::ffff:ffff:ffff:ff7f"),
        (v6("fd00::/112", "fd00::/112"), "fd00::ff7f"),
        (v6("fd00::fd00:0:0:0/72", "fd00::/64"), "fd00::fdff:ffff:ffff:ff7f"),
        (v6("fd00::1-fd00::ff", "fd00::/64"), "fd00::ff"),
        (json!({"v4pools": ranges}), "10.0.1.5"),
        (json!({"v4pools": ranges, "balancePools": true}), "10.0.0.9"),
        (json!({"v4pools": ranges, "multiPool": true}), "10.0.0.9,10.0.1.5"),
    ] {
        let mut cluster = FakeCluster::default();
        cluster.put_group("default", &json!({"remote": pools}));
        create(
            &mut cluster,
            "web",
            dual_stack(restored("10.9.9.9,fd09::9"), "PreferDualStack"),
        );
        cluster.run_for(MINUTE);
        assert_eq!(addresses_of(&cluster, "web"), expected, "{pools}");
    }
}

#[test]
fn replacement_comes_from_the_group_of_the_former_address() {
    let mut cluster = FakeCluster::default();
    cluster.put_group("first", &group_with(0, "order", 1.into()));
    cluster.put_group("spare", &group_with(1, "order", 2.into()));
    for (name, former) in [("holder", "10.0.1.1"), ("web", "10.0.1.1"), ("late", "10.0.0.9")] {
        create(&mut cluster, name, restored(former));
        cluster.run_for(MINUTE);
    }

    assert_eq!(addresses_of(&cluster, "web"), "10.0.1.9");
    assert_eq!(addresses_of(&cluster, "late"), "10.0.0.9");
}

#[test]
fn last_free_address_goes_to_the_service_that_had_it() {
    let mut cluster = FakeCluster::default();
    cluster.put_group("other", &group_spec(1, 9));
    create(&mut cluster, "new", service_manifest());
    create(&mut cluster, "outside", restored("10.0.1.1"));
    create(&mut cluster, "back", restored("10.0.0.1"));
    cluster.run_for(MINUTE);

    cluster.put_group("default", &group_spec(0, 1));
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "back"), "10.0.0.1");
}

#[test]
fn unusable_former_address_is_replaced_with_one_event() {
    let huge = "10.0.0.5,".repeat(20_000);
    for (former, cause) in [
        ("10.0.0.1", "10.0.0.1 is in use by default/holder"),
        ("10.0.0.8", "10.0.0.8 is in use by a Service in another namespace"),
        ("10.0.0.9", "10.0.0.9 is the cluster IP"),
        ("10.9.9.9", "10.9.9.9 is outside the ServiceGroups"),
        ("10.0.1.5", "10.0.1.5 is outside the ServiceGroups"),
        ("10.0.2.5", "10.0.2.5 is outside the ServiceGroups"),
        ("10.0.3.5", "10.0.3.5 is outside the ServiceGroups"),
        ("10.0.4.5", "10.0.4.5 is outside the ServiceGroups"),
        ("10.0.0.5,\u{1b}[2J", "is unreadable"),
        (&huge, "is unreadable"),
    ] {
        let mut cluster = cluster_with_default_group();
        let mut closed = group_with(2, "namespaces", json!(["team"]));
        closed["enforceNamespaces"] = true.into();
        let mut disabled = group_with(4, "order", 1.into());
        disabled["disabled"] = true.into();
        cluster.put_group("unnamed", &group_spec(1, 9));
        cluster.put_group("closed", &closed);
        cluster.put_group(
            "selective",
            &group_with(3, "serviceSelector", json!({"matchLabels": {"a": "b"}})),
        );
        cluster.put_group("disabled", &disabled);

        let mut holder = service_manifest();
        holder["spec"]["clusterIPs"] = json!(["10.0.0.9"]);
        create(&mut cluster, "holder", holder);
        cluster.put_service(&ServiceKey::new("other", "secret"), restored("10.0.0.8"));
        cluster.run_for(MINUTE);

        create(&mut cluster, "web", restored(former));
        let mut effects = cluster.run_for(MINUTE);
        cluster.restart();
        effects.extend(cluster.run_for(120 * MINUTE));

        let warnings = warnings(&effects);
        assert!(
            warnings.len() == 1 && warnings[0].contains(cause),
            "{cause}: {warnings:?}"
        );
        let expected = if cause == "is unreadable" {
            "10.0.0.2"
        } else {
            "10.0.0.7"
        };
        assert_eq!(addresses_of(&cluster, "web"), expected, "{cause}");
        assert_eq!(annotation_of(&cluster, "web"), Some(expected), "{cause}");
        assert_eq!(addresses_of(&cluster, "holder"), "10.0.0.1", "{cause}");
        assert_eq!(write_count(&effects), 1, "{cause}");
    }
}

#[test]
fn requests_take_precedence_but_sharing_keys_do_not() {
    for (setting, expected, warning_count) in [
        ((ADDRESSES, "10.0.0.7"), "10.0.0.7", 0),
        ((RE_EVALUATE, "true"), "10.0.0.2", 0),
        ((SERVICE_GROUP, "other"), "10.0.1.9", 1),
        ((ALLOW_SHARED_IP, "key"), "10.0.0.5", 0),
    ] {
        let mut cluster = cluster_with_default_group();
        cluster.put_group("other", &group_spec(1, 9));
        create(
            &mut cluster,
            "partner",
            with_port(annotated(&[(ALLOW_SHARED_IP, "key")]), 53),
        );
        cluster.run_for(SECOND);

        create(&mut cluster, "web", annotated(&[(LAST_ADDRESSES, "10.0.0.5"), setting]));
        let effects = cluster.run_for(MINUTE);
        assert_eq!(addresses_of(&cluster, "web"), expected);
        assert_eq!(annotation_of(&cluster, "web"), Some(expected));
        assert_eq!(warnings(&effects).len(), warning_count, "{setting:?}");
    }
}

#[test]
fn denied_request_does_not_block_a_former_address() {
    let mut cluster = FakeCluster::default();
    let mut closed = group_with(0, "namespaces", json!(["default"]));
    closed["enforceNamespaces"] = true.into();
    cluster.put_group("closed", &closed);
    cluster.put_service(&ServiceKey::new("other", "web"), annotated(&[(ADDRESSES, "10.0.0.5")]));
    cluster.run_for(MINUTE);

    create(&mut cluster, "web", restored("10.0.0.5"));
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "web"), "10.0.0.5");
}

#[test]
fn former_address_outlasts_the_wait_for_its_family() {
    let mut cluster = cluster_with_default_group();
    create(
        &mut cluster,
        "web",
        dual_stack(restored("10.0.0.5,fd00::5"), "PreferDualStack"),
    );
    cluster.run_for(MINUTE);
    for addresses in [json!("invalid"), Value::Null] {
        cluster.patch_service(
            &service_key("web"),
            &json!({"metadata": {"annotations": {ADDRESSES: addresses}}}),
        );
        cluster.restart();
        cluster.run_for(MINUTE);
    }

    let six = json!({"pool": "fd00::1-fd00::9", "subnet": "fd00::/64"});
    cluster.put_group("default", &json!({"remote": {"v4pool": pool(0, 9), "v6pool": six}}));
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "web"), "10.0.0.5,fd00::5");
}

/// An older release writes no annotation, and leaves one as it is.
#[test]
fn missing_or_stale_annotation_is_corrected_without_a_move() {
    for value in [Value::Null, json!("10.0.0.5"), json!("unreadable")] {
        let mut cluster = cluster_with_default_group();
        create(&mut cluster, "web", service_manifest());
        assert_eq!(write_count(&cluster.run_for(MINUTE)), 1);

        cluster.patch_service(
            &service_key("web"),
            &json!({"metadata": {"annotations": {LAST_ADDRESSES: value}}}),
        );
        cluster.restart();
        let effects = cluster.run_for(MINUTE);
        assert_eq!(addresses_of(&cluster, "web"), "10.0.0.1");
        assert_eq!(annotation_of(&cluster, "web"), Some("10.0.0.1"));
        assert_eq!((write_count(&effects), event_lines(&effects)), (1, Vec::new()));
    }
}

#[test]
fn service_of_another_type_loses_the_annotation() {
    let mut cluster = cluster_with_default_group();
    create(&mut cluster, "served", restored("10.0.0.5"));
    create(
        &mut cluster,
        "waiting",
        annotated(&[(LAST_ADDRESSES, "10.0.0.6"), (SERVICE_GROUP, "none")]),
    );
    cluster.run_for(MINUTE);

    for name in ["served", "waiting"] {
        assert!(annotation_of(&cluster, name).is_some());
        cluster.edit_service(&service_key(name), make_cluster_ip);
        cluster.run_for(MINUTE);
        assert_eq!(annotation_of(&cluster, name), None);
    }
    assert!(cluster.controller.ledger().unmet_requests().is_empty());
}

#[test]
fn export_of_another_class_keeps_only_its_former_addresses() {
    let mut cluster = cluster_with_default_group();
    let mut export = annotated(&[(LAST_ADDRESSES, "10.0.0.5"), (MANAGED_KEYS[0], "PureLB")]);
    export["spec"]["loadBalancerClass"] = "example.org/lb".into();
    create(&mut cluster, "web", export);
    cluster.run_for(MINUTE);

    let annotations = &cluster.services[&service_key("web")].metadata.annotations;
    assert_eq!(json!(annotations), json!({LAST_ADDRESSES: "10.0.0.5"}));
}

#[test]
fn provider_decides_and_another_address_is_reported() {
    for (answer, warning_count) in [("10.5.0.5", 0), ("10.5.0.1", 1)] {
        let mut cluster = FakeCluster::default();
        cluster.put_group("default", &provider_group_spec());
        create(&mut cluster, "web", restored("10.5.0.5"));
        cluster.run_for(SECOND);

        let response = Ok(provider_response(answer));
        cluster.push_input(Input::Allocated(service_key("web"), "default".into(), response));
        let warnings = warnings(&cluster.run_for(SECOND));
        assert_eq!(annotation_of(&cluster, "web"), Some(answer));
        assert_eq!(warnings.len(), warning_count);
        assert!(
            warnings.iter().all(|line| line.contains("external IPAM")),
            "{warnings:?}"
        );
    }
}

#[test]
fn arrival_of_a_group_returns_no_reservation_to_its_provider() {
    let mut cluster = FakeCluster::default();
    cluster.put_group("default", &provider_group_spec());
    create(&mut cluster, "web", restored("10.5.0.5"));
    cluster.run_for(SECOND);

    cluster.put_group("other", &group_spec(1, 9));
    let response = Ok(provider_response("10.5.0.5"));
    cluster.push_input(Input::Allocated(service_key("web"), "default".into(), response));
    let effects = cluster.run_for(MINUTE);
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Release { .. })));
    assert_eq!(addresses_of(&cluster, "web"), "10.5.0.5");
}

/// One node of the first cluster has more addresses than the limits for foreign hosts allow.
#[test]
fn second_cluster_on_the_link_gets_other_addresses() {
    let mut cluster = cluster_with_agents();
    let node = (NodeAddresses::default(), NodeLabels::new());
    cluster.push_input(Input::Node(Event::Apply(("a".to_owned(), node))));
    cluster.put_group("default", &json!({"local": {"v4pool": pool(0, 30)}}));

    let taken: Vec<String> = (1..=8).map(|number| format!("10.0.0.{number}")).collect();
    for former in &taken[1..] {
        create(&mut cluster, former, restored(former));
    }
    for (name, port) in [("tcp", 53), ("udp", 54)] {
        let export = annotated(&[(LAST_ADDRESSES, &taken[0]), (ALLOW_SHARED_IP, "dns")]);
        create(&mut cluster, name, with_port(export, port));
    }
    cluster.run_for(SECOND);
    assert_eq!(addresses_of(&cluster, "udp"), taken[0]);

    let conflicts = taken
        .iter()
        .map(|ip| json!({"ip": ip, "mac": "02:00:00:00:00:66", "interface": "eth0"}));
    let interfaces = json!([{"name": "eth0", "subnets": ["10.0.0.0/24"]}]);
    report(
        &mut cluster,
        "a",
        json!({"interfaces": interfaces, "conflicts": conflicts.collect::<Vec<_>>()}),
    );
    cluster.run_for(MINUTE);

    for key in cluster.services.keys() {
        let address = addresses_of(&cluster, &key.name);
        assert!(!address.is_empty() && !taken.contains(&address), "{key} has {address}");
        assert_eq!(annotation_of(&cluster, &key.name), Some(address.as_str()));
    }
    assert_eq!(addresses_of(&cluster, "tcp"), addresses_of(&cluster, "udp"));

    create(&mut cluster, "late", restored("10.0.0.9"));
    cluster.run_for(SECOND);
    assert_eq!(addresses_of(&cluster, "late"), "10.0.0.9");
}
