//! A sharing key never overrides a static IP or a named group. All Services here have the same key.

use allocator::controller::{Effect, Input};
use crds::annotations::LAST_ADDRESSES;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, event_lines, provider_group_spec, provider_response, service_key};
use crate::service_edits::{addresses_of, condition_of, manifest_with, parse_settings, put_groups};

/// A Service's name, port, settings and expected addresses.
type Row = (&'static str, u16, &'static str, &'static str);

const STATIC_IPS: [Row; 4] = [
    ("dns", 53, "addresses=10.0.0.5", "10.0.0.5"),
    ("dns-tls", 853, "addresses=10.0.0.5", "10.0.0.5"),
    ("ingress", 80, "loadBalancerIP=10.0.0.8", "10.0.0.8"),
    ("media", 80, "addresses=10.9.0.3", "10.9.0.3"),
];

fn manifest(port: u16, settings: &str) -> Value {
    manifest_with(format!("allow-shared-ip=true ports=[{{port:{port}}}] {settings}").trim())
}

fn create(cluster: &mut FakeCluster, name: &str, manifest: Value) -> Vec<Effect> {
    cluster.put_service(&service_key(name), manifest);
    cluster.run_for(MINUTE)
}

fn restore(cluster: &mut FakeCluster, (name, port, settings, former): Row) -> Vec<Effect> {
    let mut export = manifest(port, settings);
    export["metadata"]["annotations"][LAST_ADDRESSES] = former.into();
    create(cluster, name, export)
}

fn edit(cluster: &mut FakeCluster, name: &str, settings: &str) {
    cluster.patch_service(&service_key(name), &parse_settings(settings));
    cluster.run_for(MINUTE);
}

/// Creates the Services in order, and checks that each gets its addresses without a remark.
fn assert_assigned(rows: &[Row]) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    put_groups(&mut cluster);
    for (name, port, settings, _) in rows {
        create(&mut cluster, name, manifest(*port, settings));
    }

    for (name, _, _, expected) in rows {
        let condition = condition_of(&cluster, name);
        assert_eq!(addresses_of(&cluster, name), *expected, "{name}: {condition}");
        assert!(condition.starts_with("from pool"), "{name}: {condition}");
    }
    cluster
}

#[test]
fn only_services_on_one_static_ip_move_together() {
    let mut cluster = assert_assigned(&STATIC_IPS);
    edit(&mut cluster, "media", "addresses=10.9.0.4");
    assert_eq!(addresses_of(&cluster, "media"), "10.9.0.4");

    edit(&mut cluster, "dns", "addresses=10.0.0.6");
    assert_eq!(addresses_of(&cluster, "dns"), "10.0.0.5");
    edit(&mut cluster, "dns-tls", "addresses=10.0.0.6");
    assert_eq!(
        STATIC_IPS.map(|(name, ..)| addresses_of(&cluster, name)),
        ["10.0.0.6", "10.0.0.6", "10.0.0.8", "10.9.0.4"]
    );
}

#[test]
fn other_family_is_shared_only_along_with_the_static_ip() {
    assert_assigned(&[
        ("a", 80, "ipFamilies=[IPv4,IPv6] addresses=10.0.0.5", "10.0.0.5 fd00::1"),
        ("b", 80, "ipFamilies=[IPv4,IPv6] addresses=10.0.0.6", "10.0.0.6 fd00::2"),
        ("c", 81, "ipFamilies=[IPv4,IPv6] addresses=10.0.0.6", "10.0.0.6 fd00::2"),
    ]);
}

#[test]
fn named_group_shares_only_its_own_addresses() {
    let mut cluster = assert_assigned(&[
        ("site", 80, "service-group=default", "10.0.0.1"),
        ("database", 5432, "service-group=routed", "10.9.0.1"),
        ("cache", 6379, "service-group=routed", "10.9.0.1"),
    ]);

    create(&mut cluster, "replica", manifest(5432, "service-group=routed"));
    assert_eq!(addresses_of(&cluster, "replica"), "");
}

#[test]
fn service_without_request_learns_that_its_partner_named_another_group() {
    let mut cluster = assert_assigned(&[("dns", 53, "", "10.0.0.1")]);
    create(&mut cluster, "dns-tls", manifest(853, "service-group=routed"));
    assert_eq!(addresses_of(&cluster, "dns-tls"), "10.9.0.1");
    assert!(condition_of(&cluster, "dns-tls").starts_with("from pool"));
    assert!(condition_of(&cluster, "dns").contains("has 10.9.0.1"));
}

#[test]
fn service_without_request_prefers_its_default_group() {
    assert_assigned(&[
        ("a", 1, "addresses=10.0.0.5", "10.0.0.5"),
        ("early", 2, "labels={tier:edge}", "10.0.0.5"),
        ("b", 3, "addresses=10.7.0.5", "10.7.0.5"),
        ("c", 4, "addresses=10.7.0.6", "10.7.0.6"),
        ("late", 5, "labels={tier:edge}", "10.7.0.5"),
        ("same-port", 3, "labels={tier:edge}", "10.7.0.6"),
    ]);
}

#[test]
fn service_left_alone_learns_of_the_other_address() {
    let mut cluster = assert_assigned(&[STATIC_IPS[0], STATIC_IPS[2], ("follower", 1, "", "10.0.0.5")]);
    cluster.delete_service(&service_key("dns"));
    cluster.run_for(MINUTE);
    assert!(condition_of(&cluster, "follower").contains("has 10.0.0.8"));
}

#[test]
fn edited_service_leaves_its_partner_only_when_reevaluated() {
    let mut cluster = assert_assigned(&[("site", 80, "", "10.0.0.1"), ("database", 5432, "", "10.0.0.1")]);
    edit(&mut cluster, "database", "service-group=routed");
    cluster.restart();
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "database"), "10.0.0.1");
    assert!(condition_of(&cluster, "database").contains("They move together"));

    edit(&mut cluster, "database", "re-evaluate=true");
    assert_eq!(addresses_of(&cluster, "database"), "10.9.0.1");
    assert_eq!(addresses_of(&cluster, "site"), "10.0.0.1");
}

#[test]
fn restore_keeps_all_addresses_whichever_service_comes_first() {
    let mut rows = STATIC_IPS.to_vec();
    rows.extend([
        ("alone", 1, "", "10.0.0.2"),
        ("with-ingress", 2, "", "10.0.0.8"),
        ("named", 4, "service-group=routed", "10.9.0.7"),
    ]);

    for _ in 0..rows.len() {
        let mut cluster = assert_assigned(&[]);
        for row in &rows {
            restore(&mut cluster, *row);
            assert_eq!(addresses_of(&cluster, row.0), row.3, "{} came first", rows[0].0);
        }
        rows.rotate_left(1);
    }
}

#[test]
fn restored_service_rejoins_its_partner_in_another_group() {
    let mut cluster = FakeCluster::default();
    for row in [("follower", 1, "", "10.9.0.3")].into_iter().chain(STATIC_IPS) {
        restore(&mut cluster, row);
    }
    put_groups(&mut cluster);
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "follower"), "10.9.0.3");
}

#[test]
fn named_group_wins_in_a_restore() {
    let mut cluster = assert_assigned(&[("site", 80, "", "10.0.0.1")]);
    let effects = restore(&mut cluster, ("database", 5432, "service-group=edge", "10.0.0.1"));
    assert_eq!(addresses_of(&cluster, "database"), "10.7.0.9");

    let events = event_lines(&effects).join("\n");
    assert!(events.contains("10.0.0.1 is outside the ServiceGroups"), "{events}");
}

#[test]
fn provider_is_told_the_shared_address_in_its_own_group() {
    let mut cluster = assert_assigned(&[("site", 80, "", "10.0.0.1")]);
    cluster.put_group("ext", &provider_group_spec());
    let response = provider_response("10.20.0.1");

    for (name, port, expected) in [("a", 1, Vec::new()), ("b", 2, response.addresses.clone())] {
        let effects = create(&mut cluster, name, manifest(port, "service-group=ext"));
        let shared = effects.into_iter().find_map(|effect| match effect {
            Effect::Allocate { query, .. } => Some(query.shared),
            _ => None,
        });
        assert_eq!(shared, Some(expected));

        cluster.push_input(Input::Allocated(service_key(name), "ext".into(), Ok(response.clone())));
        cluster.run_for(MINUTE);
        assert_eq!(addresses_of(&cluster, name), "10.20.0.1");
    }
}

/// A re-evaluation waits for a family that the new group lacks. A Service that joins the old address ends the wait.
#[test]
fn sharing_partner_ends_waiting_reevaluation() {
    let mut cluster = assert_assigned(&[("a", 1, "service-group=edge", "10.7.0.1")]);
    cluster.delete_group("edge");
    let pool = json!({"pool": "fd01::1-fd01::9", "subnet": "fd01::/64"});
    cluster.put_group("six", &json!({"remote": {"v6pool": pool}}));
    edit(&mut cluster, "a", "service-group=six re-evaluate=true");
    assert!(condition_of(&cluster, "a").contains("has no IPv4 range"));

    create(&mut cluster, "b", manifest(2, ""));
    assert!(condition_of(&cluster, "a").contains("stays"));
}

/// The manual's steps for moving to another pool, which give the Services both addresses for a while.
#[test]
fn shared_address_overlaps_with_its_replacement() {
    for (start, overlap, end, both, new) in [
        (
            "",
            "service-group=default,routed",
            "service-group=routed re-evaluate=true",
            "10.0.0.1 10.9.0.1",
            "10.9.0.1",
        ),
        (
            "service-group=routed",
            "service-group=routed,default",
            "service-group= re-evaluate=true",
            "10.9.0.1 10.0.0.1",
            "10.0.0.1",
        ),
        (
            "addresses=10.0.0.5",
            "addresses=10.0.0.5,10.9.0.5",
            "addresses=10.9.0.5",
            "10.0.0.5 10.9.0.5",
            "10.9.0.5",
        ),
    ] {
        let old = both.split(' ').next().unwrap();
        let mut cluster = assert_assigned(&[("a", 80, start, old), ("b", 81, start, old)]);
        let addresses = |cluster: &FakeCluster| ["a", "b"].map(|name| addresses_of(cluster, name));

        edit(&mut cluster, "a", overlap);
        assert_eq!(addresses(&cluster), [both, old], "{overlap}");
        edit(&mut cluster, "b", overlap);
        cluster.restart();
        cluster.run_for(MINUTE);
        assert_eq!(addresses(&cluster), [both, both], "{overlap}");

        edit(&mut cluster, "a", end);
        assert_eq!(addresses(&cluster), [new, both], "{end}");
        edit(&mut cluster, "b", end);
        assert_eq!(addresses(&cluster), [new, new], "{end}");
        for name in ["a", "b"] {
            let condition = condition_of(&cluster, name);
            assert!(condition.starts_with("from pool"), "{end}: {condition}");
        }
    }
}
