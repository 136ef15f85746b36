//! A Service prefers a pool address that it lists in `spec.externalIPs`.

use crate::fixtures::service_key;
use crate::service_edits::{apply, cluster_with_groups, condition_of, edit_before_upgrade, put_pair};

#[test]
fn new_service_gets_a_listed_address_only_if_nothing_speaks_against_it() {
    for (settings, expected) in [
        ("externalIPs=[192.0.2.1,10.0.0.3]", "10.0.0.3"),
        ("externalIPs=[10.0.0.5,10.0.0.3]", "10.0.0.3"),
        ("externalIPs=[10.9.0.3] service-group=routed", "10.9.0.3"),
        ("externalIPs=[10.0.0.3] ipFamilies=[IPv4,IPv6]", "10.0.0.3 fd00::1"),
        ("externalIPs=[10.0.0.5]", "10.0.0.1"),
        ("externalIPs=[10.6.0.3]", "10.0.0.1"),
        ("externalIPs=[10.9.0.3]", "10.0.0.1"),
        ("externalIPs=[10.0.0.3] addresses=10.0.0.4", "10.0.0.4"),
        ("externalIPs=[10.0.0.3] allow-shared-ip=k", "10.0.0.5"),
        ("externalIPs=[10.0.0.3] purelb.io/last-addresses=10.0.0.4", "10.0.0.4"),
        (
            "externalIPs=[10.0.0.3] loadBalancerSourceRanges=[10.0.0.0/8]",
            "10.0.0.1",
        ),
        (
            "externalIPs=[10.0.0.3] service.beta.kubernetes.io/load-balancer-source-ranges=10.0.0.0/8",
            "10.0.0.1",
        ),
    ] {
        let mut cluster = cluster_with_groups();
        apply(
            &mut cluster,
            "b",
            "allow-shared-ip=k addresses=10.0.0.5 ports=[{port:53}]",
        );
        assert_eq!(apply(&mut cluster, "a", settings), expected, "{settings}");
    }
}

#[test]
fn running_service_moves_only_when_the_field_changes() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "a", "");
    edit_before_upgrade(&mut cluster, "a", "externalIPs=[10.0.0.3]");
    assert_eq!(apply(&mut cluster, "a", "ports=[{port:81}]"), "10.0.0.1");
    assert!(condition_of(&cluster, "a").contains("spec.externalIPs"));

    assert_eq!(apply(&mut cluster, "a", "externalIPs=[10.0.0.4]"), "10.0.0.4");
    assert_eq!(apply(&mut cluster, "a", "externalIPs="), "10.0.0.4");

    let restricted = "externalIPs=[10.0.0.6] loadBalancerSourceRanges=[10.0.0.0/8]";
    assert_eq!(apply(&mut cluster, "a", restricted), "10.0.0.4");
    assert_eq!(apply(&mut cluster, "a", "loadBalancerSourceRanges="), "10.0.0.4");
}

#[test]
fn edit_to_an_address_in_use_applies_once_it_is_free() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "a", "");
    apply(&mut cluster, "b", "");
    assert_eq!(apply(&mut cluster, "a", "externalIPs=[10.0.0.2]"), "10.0.0.1");

    cluster.delete_service(&service_key("b"));
    assert_eq!(apply(&mut cluster, "a", ""), "10.0.0.2");
}

#[test]
fn source_ranges_that_come_later_get_a_warning() {
    let mut cluster = cluster_with_groups();
    apply(&mut cluster, "a", "externalIPs=[10.0.0.3]");
    assert_eq!(
        apply(&mut cluster, "a", "loadBalancerSourceRanges=[10.0.0.0/8]"),
        "10.0.0.3"
    );
    assert!(condition_of(&cluster, "a").contains("skip the source ranges"));
}

#[test]
fn partners_move_together_once_both_list_the_address() {
    let mut cluster = cluster_with_groups();
    for ip in ["10.0.0.3", "10.0.0.4"] {
        put_pair(&mut cluster, &format!("allow-shared-ip=k externalIPs=[{ip}]"), true);
        assert_eq!(["a", "b"].map(|name| apply(&mut cluster, name, "")), [ip; 2]);
    }
}
