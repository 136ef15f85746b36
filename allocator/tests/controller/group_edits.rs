//! An edit of `purelb.io/service-group` moves the Service, and a stale value doesn't.

use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, service_key};
use crate::service_edits::{
    addresses_of, apply, cluster_with_groups, condition_of, edit_before_upgrade, parse_settings, put_pair,
};

const DUAL_STACK: &str = "ipFamilyPolicy=PreferDualStack ipFamilies=[IPv4,IPv6]";

/// Adds the group `tiny`, with one address in each family.
fn put_tiny_group(cluster: &mut FakeCluster) {
    let v4pool = json!({"pool": "10.4.0.1-10.4.0.1", "subnet": "10.4.0.0/24"});
    let v6pool = json!({"pool": "fd04::1-fd04::1", "subnet": "fd04::/64"});
    cluster.put_group("tiny", &json!({"remote": {"v4pool": v4pool, "v6pool": v6pool}}));
}

#[test]
fn edit_applies_although_the_allocator_was_down_or_ignores_foreign_annotations() {
    for is_ignoring in [false, true] {
        let mut cluster = cluster_with_groups();
        cluster.ignores_foreign_annotations = is_ignoring;
        cluster.restart();
        assert_eq!(apply(&mut cluster, "a", ""), "10.0.0.1");

        cluster.patch_service(&service_key("a"), &parse_settings("service-group=routed"));
        cluster.restart();
        assert_eq!(apply(&mut cluster, "a", ""), "10.9.0.1");
    }
}

#[test]
fn service_keeps_its_address_until_the_new_group_has_one() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "a", "");
    assert_eq!(apply(&mut cluster, "a", "service-group=tiny"), "10.0.0.1");
    assert_eq!(apply(&mut cluster, "b", "addresses=10.4.0.1"), "");

    put_tiny_group(&mut cluster);
    assert_eq!(apply(&mut cluster, "b", ""), "10.4.0.1");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.1");
    assert!(condition_of(&cluster, "a").contains("exhausted"));

    cluster.restart();
    cluster.run_for(MINUTE);
    cluster.delete_service(&service_key("b"));
    assert_eq!(apply(&mut cluster, "a", ""), "10.4.0.1");
}

#[test]
fn typo_or_full_group_in_a_list_releases_nothing() {
    for (groups, expected) in [
        ("default,ruoted", "10.0.0.1 10.9.0.1"),
        ("default,tiny", "10.0.0.1 10.9.0.1"),
        ("default,edge", "10.0.0.1 10.7.0.1"),
    ] {
        let mut cluster = cluster_with_groups();
        put_tiny_group(&mut cluster);
        apply(&mut cluster, "b", "service-group=tiny");
        apply(&mut cluster, "a", "service-group=default,routed");
        assert_eq!(apply(&mut cluster, "a", &format!("service-group={groups}")), expected);
    }
}

#[test]
fn half_finished_move_keeps_both_families_and_can_be_reverted() {
    let mut cluster = cluster_with_groups();
    put_tiny_group(&mut cluster);
    apply(&mut cluster, "b", "service-group=tiny ipFamilies=[IPv6]");
    apply(&mut cluster, "a", &format!("service-group=default {DUAL_STACK}"));

    assert_eq!(apply(&mut cluster, "a", "service-group=tiny"), "10.4.0.1 fd00::1");
    assert_eq!(apply(&mut cluster, "a", "service-group=default"), "10.0.0.1 fd00::1");
}

#[test]
fn mismatch_from_before_the_upgrade_stays_until_the_next_edit() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "a", "");
    edit_before_upgrade(&mut cluster, "a", "service-group=routed");
    assert!(condition_of(&cluster, "a").contains("re-evaluate"));

    for no_edit in [
        "",
        "service-group=",
        "service-group=routed",
        "service-group=routed,routed",
    ] {
        assert_eq!(apply(&mut cluster, "a", no_edit), "10.0.0.1", "{no_edit}");
        cluster.restart();
    }
    assert_eq!(apply(&mut cluster, "a", "service-group=edge"), "10.7.0.1");
}

#[test]
fn removed_annotation_keeps_the_address_and_counts_again_after_a_move() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "a", "service-group=routed");
    assert_eq!(apply(&mut cluster, "a", "service-group="), "10.9.0.1");
    assert_eq!(apply(&mut cluster, "a", "re-evaluate=true"), "10.0.0.1");
    assert_eq!(condition_of(&cluster, "a"), "from pool default");
    assert_eq!(apply(&mut cluster, "a", "service-group=routed"), "10.9.0.1");
}

#[test]
fn edit_waits_for_the_removal_of_a_static_ip() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "a", "addresses=10.0.0.3");
    assert_eq!(apply(&mut cluster, "a", "service-group=routed"), "10.0.0.3");
    assert_eq!(apply(&mut cluster, "a", "addresses="), "10.9.0.1");
}

#[test]
fn services_that_share_an_address_move_together() {
    let metallb = "metallb.io/allow-shared-ip=k metallb.io/loadBalancerIPs=10.0.0.1";
    for sharing in ["allow-shared-ip=k", "allow-shared-ip=k service-group=default", metallb] {
        for is_gradual in [false, true] {
            let mut cluster = cluster_with_groups();
            put_pair(&mut cluster, sharing, true);
            if is_gradual {
                assert_eq!(apply(&mut cluster, "a", "service-group=routed"), "10.0.0.1");
            }

            put_pair(&mut cluster, "service-group=routed", is_gradual);
            cluster.run_for(MINUTE);
            assert_eq!(
                ["a", "b"].map(|name| addresses_of(&cluster, name)),
                ["10.9.0.1"; 2],
                "{sharing}"
            );
        }
    }
}

#[test]
fn service_stays_with_a_partner_that_cannot_use_the_new_group() {
    let mut cluster = cluster_with_groups();
    apply(
        &mut cluster,
        "b",
        "allow-shared-ip=k ipFamilyPolicy=RequireDualStack ipFamilies=[IPv4,IPv6]",
    );
    put_pair(&mut cluster, "allow-shared-ip=k", true);
    put_pair(&mut cluster, "service-group=routed", true);
    assert_eq!(
        ["a", "b"].map(|name| addresses_of(&cluster, name)),
        ["10.0.0.1", "10.0.0.1 fd00::1"]
    );
}
