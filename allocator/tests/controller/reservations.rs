//! `spec.reservations`: who gets a reserved address, and who doesn't.

use crds::ServiceKey;
use crds::service::ingress;
use decisions::allocation::service_status::condition::allocated_condition;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, proptest_settings, provider_group_spec, service_key};
use crate::service_edits::{addresses_of, apply, cluster_with_groups, condition_of, manifest_with, put_pair};

/// Entries from words `SERVICE=IP,IP`. A bare name is in the namespace `default`.
fn entries(text: &str) -> Value {
    let entry = |(service, ips): (&str, &str)| {
        let namespace = if service.contains('/') { "" } else { "default/" };
        json!({"service": format!("{namespace}{service}"), "addresses": ips.split(',').collect::<Vec<_>>()})
    };
    text.split(' ')
        .filter_map(|word| word.split_once('='))
        .map(entry)
        .collect()
}

fn reserve(cluster: &mut FakeCluster, group: &str, text: &str) {
    let mut spec = json!(cluster.groups[&("purelb".into(), group.into())].spec);
    spec["reservations"] = entries(text);
    cluster.put_group(group, &spec);
    cluster.run_for(MINUTE);
}

fn status_of(cluster: &FakeCluster, group: &str) -> Value {
    json!(cluster.groups[&("purelb".into(), group.into())].status)
}

fn problem_of(cluster: &FakeCluster, group: &str) -> String {
    status_of(cluster, group)["problem"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn no_other_service_gets_a_reserved_address() {
    let mut cluster = cluster_with_groups();
    let others = (3..=9)
        .map(|host| format!("10.0.0.{host}"))
        .collect::<Vec<_>>()
        .join(",");
    reserve(&mut cluster, "default", &format!("a=10.0.0.1 secret/vault={others}"));
    assert_eq!(status_of(&cluster, "default")["availableIPv4"], 1);
    assert_eq!(apply(&mut cluster, "first", ""), "10.0.0.2");
    assert_eq!(problem_of(&cluster, "default"), "full: no IPv4 address is free");

    for (name, settings, text) in [
        ("any", "", "spec.reservations keeps 8"),
        (
            "restored",
            "purelb.io/last-addresses=10.0.0.1",
            "spec.reservations keeps 8",
        ),
        ("listing", "externalIPs=[10.0.0.4]", "spec.reservations keeps 8"),
        (
            "pinned",
            "addresses=10.0.0.1",
            "reservation for default/a in ServiceGroup default",
        ),
        (
            "sharing",
            "addresses=10.0.0.1 allow-shared-ip=k ports=[{port:53}]",
            "reservation for default/a",
        ),
        (
            "curious",
            "addresses=10.0.0.3",
            "reservation for a Service in another namespace",
        ),
    ] {
        assert_eq!(apply(&mut cluster, name, settings), "", "{name}");
        let condition = condition_of(&cluster, name);
        assert!(condition.contains(text) && !condition.contains("vault"), "{condition}");
    }

    assert_eq!(apply(&mut cluster, "a", "allow-shared-ip=k"), "10.0.0.1");
    assert_eq!(
        ["sharing", "pinned"].map(|name| addresses_of(&cluster, name)),
        ["10.0.0.1", ""]
    );
}

#[test]
fn own_request_wins_with_a_warning() {
    for (settings, expected, warning) in [
        ("", "10.0.0.7", ""),
        ("addresses=10.0.0.7", "10.0.0.7", ""),
        ("service-group=default", "10.0.0.7", ""),
        ("service-group=default,routed", "10.0.0.7 10.9.0.1", ""),
        ("labels={tier:edge}", "10.0.0.7", ""),
        ("purelb.io/last-addresses=10.0.0.3", "10.0.0.7", ""),
        ("addresses=fd00::3 ipFamilies=[IPv4,IPv6]", "10.0.0.7 fd00::3", ""),
        ("addresses=10.0.0.3", "10.0.0.3", "another address"),
        ("metallb.io/loadBalancerIPs=10.0.0.3", "10.0.0.3", "another address"),
        ("service-group=routed", "10.9.0.1", "another group"),
        ("metallb.io/address-pool=routed", "10.9.0.1", "another group"),
        ("ipFamilies=[IPv6]", "fd00::1", "lacks that IP family"),
    ] {
        let mut cluster = cluster_with_groups();
        reserve(&mut cluster, "default", "a=10.0.0.7");
        assert_eq!(apply(&mut cluster, "a", settings), expected, "{settings}");
        let condition = condition_of(&cluster, "a");
        assert!(condition.contains(warning), "{settings}: {condition}");
        assert_eq!(
            condition.contains("reservation"),
            !warning.is_empty(),
            "{settings}: {condition}"
        );
    }
}

#[test]
fn reservation_follows_the_rules_for_namespaces_and_limits() {
    let mut cluster = cluster_with_groups();
    reserve(&mut cluster, "closed", "a=10.6.0.3 team/a=10.6.0.4 team/b=10.6.0.5");
    let mut spec = json!(cluster.groups[&("purelb".into(), "closed".into())].spec);
    spec["maxAddressesPerNamespace"] = 1.into();
    cluster.put_group("closed", &spec);

    for (key, reason) in [
        (service_key("a"), "NamespaceDenied"),
        (ServiceKey::new("team", "a"), "Assigned"),
        (ServiceKey::new("team", "b"), "NamespaceLimitReached"),
    ] {
        cluster.put_service(&key, manifest_with(""));
        cluster.run_for(MINUTE);
        assert_eq!(allocated_condition(&cluster.services[&key]).unwrap().reason, reason);
    }
    assert!(condition_of(&cluster, "a").contains("requested by spec.reservations"));
}

#[test]
fn new_reservation_takes_nothing_away() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "b", "");
    apply(&mut cluster, "a", "");
    reserve(&mut cluster, "default", "a=10.0.0.1");
    cluster.restart();
    assert_eq!(apply(&mut cluster, "b", "ports=[{port:81}]"), "10.0.0.1");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.2");
    assert!(problem_of(&cluster, "default").contains("default/b has it"));

    cluster.delete_service(&service_key("b"));
    assert_eq!(apply(&mut cluster, "b", "ports=[{port:82}]"), "10.0.0.3");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.1");
    assert_eq!(problem_of(&cluster, "default"), "");
}

#[test]
fn removing_a_reservation_changes_no_address() {
    let mut cluster = cluster_with_groups();
    reserve(&mut cluster, "default", "a=10.0.0.7");
    reserve(&mut cluster, "routed", "a=10.9.0.7");
    assert_eq!(
        apply(&mut cluster, "a", "service-group=default,routed"),
        "10.0.0.7 10.9.0.7"
    );

    for group in ["routed", "default"] {
        reserve(&mut cluster, group, "");
        assert_eq!(addresses_of(&cluster, "a"), "10.0.0.7 10.9.0.7");
    }
    assert_eq!(status_of(&cluster, "default")["availableIPv4"], 8);
}

#[test]
fn reservation_that_moves_to_another_group_leaves_no_address_behind() {
    for (old, new) in [
        (("routed", "10.9.0.7"), ("default", "10.0.0.7")),
        (("default", "10.0.0.7"), ("routed", "10.9.0.7")),
    ] {
        let mut cluster = cluster_with_groups();
        reserve(&mut cluster, old.0, &format!("a={}", old.1));
        apply(&mut cluster, "a", "");

        reserve(&mut cluster, new.0, &format!("a={}", new.1));
        assert_eq!(addresses_of(&cluster, "a"), old.1);
        assert!(problem_of(&cluster, new.0).contains("uses its reservation in"));
        reserve(&mut cluster, old.0, "");
        assert_eq!(addresses_of(&cluster, "a"), new.1);
    }
}

#[test]
fn listed_partners_move_together() {
    for sharing in ["allow-shared-ip=k", "metallb.io/allow-shared-ip=k"] {
        let mut cluster = cluster_with_groups();
        reserve(&mut cluster, "default", "b=10.0.0.6 a=10.0.0.6");
        put_pair(&mut cluster, sharing, true);
        for ip in ["10.0.0.6", "10.0.0.7"] {
            reserve(&mut cluster, "default", &format!("b={ip} a={ip}"));
            assert_eq!(
                ["a", "b"].map(|name| addresses_of(&cluster, name)),
                [ip; 2],
                "{sharing}"
            );
            assert_eq!(problem_of(&cluster, "default"), "");
        }
    }
}

#[test]
fn bad_entry_affects_only_itself_and_is_named() {
    for (bad, text) in [
        ("b=10.9.0.3", "10.9.0.3 is outside"),
        ("b=10.0.0.8,ten", "\"ten\" is not an IP address"),
        ("Shop/b/c=10.0.0.8", "\"Shop/b/c\""),
        ("a=10.0.0.8", "an earlier entry has that Service"),
        ("b=10.0.0.7", "reserved twice, so default/b"),
    ] {
        let mut cluster = cluster_with_groups();
        reserve(&mut cluster, "default", &format!("a=10.0.0.7 {bad} c=10.0.0.9"));
        let addresses = ["b", "a", "c"].map(|name| apply(&mut cluster, name, ""));
        assert_eq!(addresses, ["10.0.0.1", "10.0.0.7", "10.0.0.9"], "{bad}");

        let status = status_of(&cluster, "default");
        assert!(problem_of(&cluster, "default").contains(text), "{status}");
        let has = |type_: &str| {
            status["conditions"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["type"] == type_ && it["status"] == "True")
        };
        assert!(has("Ready") && has("ReservationsUnmet"), "{status}");
    }

    let mut cluster = cluster_with_groups();
    cluster.put_group("book", &provider_group_spec());
    reserve(&mut cluster, "book", "a=10.3.0.1");
    assert!(
        status_of(&cluster, "book")
            .to_string()
            .contains("IPAM provider chooses")
    );
    assert_eq!(apply(&mut cluster, "a", ""), "10.0.0.1");
}

/// The Services of a directory, each with its settings and its reserved addresses.
const DIRECTORY: [(&str, &str, &str); 9] = [
    ("ingress", "", "10.0.0.1"),
    ("public", "", "10.9.0.1"),
    ("mail", "service-group=routed", "10.9.0.2"),
    ("both", "ipFamilies=[IPv4,IPv6]", "10.0.0.2 fd00::1"),
    ("dns-tcp", "allow-shared-ip=dns ports=[{port:53}]", "10.0.0.3"),
    (
        "dns-udp",
        "allow-shared-ip=dns ports=[{port:53,protocol:UDP}]",
        "10.0.0.3",
    ),
    ("chat", "", ""),
    ("wiki", "ipFamilies=[IPv4,IPv6]", ""),
    ("game", "service-group=routed", ""),
];

proptest! {
    #![proptest_config(proptest_settings())]

    #[test]
    fn directory_gives_the_same_addresses_in_any_order(
        order in Just((0..DIRECTORY.len() + 2).collect::<Vec<_>>()).prop_shuffle(),
        pauses in prop::collection::vec(0..4u8, DIRECTORY.len() + 2),
    ) {
        let mut source = cluster_with_groups();
        reserve(&mut source, "default", "ingress=10.0.0.1 both=10.0.0.2,fd00::1 dns-tcp=10.0.0.3 dns-udp=10.0.0.3");
        reserve(&mut source, "routed", "public=10.9.0.1 mail=10.9.0.2");

        let mut cluster = FakeCluster::default();
        for (index, pause) in order.into_iter().zip(pauses) {
            if let Some((name, settings, _)) = DIRECTORY.get(index) {
                cluster.put_service(&service_key(name), manifest_with(settings));
            } else {
                let name = ["default", "routed"][index - DIRECTORY.len()];
                cluster.put_group(name, &json!(source.groups[&("purelb".into(), name.into())].spec));
            }
            match pause {
                0 => cluster.restart(),
                1 => {}
                _ => _ = cluster.run_for(MINUTE),
            }
        }

        cluster.run_for(MINUTE);
        for (name, _, reserved) in DIRECTORY {
            prop_assert!(!ingress(&cluster.services[&service_key(name)]).is_empty(), "{name} is pending");
            prop_assert!(reserved.is_empty() || addresses_of(&cluster, name) == reserved, "{name}");
        }
    }
}
