//! MetalLB's and Cilium's annotations choose a Service's new addresses. A stale value never moves a running Service.

use crds::service::ingress;
use crds::{ServiceKey, record};
use decisions::allocation::message_parts::join_all;
use decisions::allocation::report::lint::lint_metadata;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, event_lines, numbered_key, proptest_settings, provider_group_spec, service_key};
use crate::service_edits::{addresses_of, condition_of, manifest_with, parse_settings, put_groups};

/// Short names for the settings of these tests.
const ALIASES: [(&str, &str); 8] = [
    ("OLD=", "metallb.universe.tf/loadBalancerIPs="),
    ("CILIUM=", "lbipam.cilium.io/ips="),
    ("IPS=", "metallb.io/loadBalancerIPs="),
    ("POOL=", "metallb.io/address-pool="),
    ("KEY=", "metallb.io/allow-shared-ip="),
    ("CONSENT=", "lbipam.cilium.io/sharing-cross-namespace="),
    ("LAST=", "purelb.io/last-addresses="),
    ("DUAL", "ipFamilies=[IPv4,IPv6]"),
];

pub(crate) fn expand(settings: &str) -> String {
    let replace = |text: String, (alias, name): &(&str, &str)| text.replace(alias, name);
    ALIASES.iter().fold(settings.to_owned(), replace)
}

pub(crate) fn manifest(settings: &str) -> Value {
    manifest_with(&expand(settings))
}

/// `taken` has 10.0.0.9, and shares it with no Service.
pub(crate) fn new_cluster() -> FakeCluster {
    let mut cluster = FakeCluster::default();
    put_groups(&mut cluster);
    create(&mut cluster, "taken", "addresses=10.0.0.9");
    cluster
}

/// Returns the events.
pub(crate) fn create(cluster: &mut FakeCluster, name: &str, settings: &str) -> String {
    cluster.put_service(&service_key(name), manifest(settings));
    event_lines(&cluster.run_for(MINUTE)).join("\n")
}

/// Returns the events.
pub(crate) fn edit(cluster: &mut FakeCluster, name: &str, settings: &str) -> String {
    cluster.patch_service(&service_key(name), &parse_settings(&expand(settings)));
    event_lines(&cluster.run_for(MINUTE)).join("\n")
}

pub(crate) const RECORD: &str = "purelb.io/ForeignRequest";

/// Changes a Service under a release that doesn't track edits, and then upgrades. Returns the events.
pub(crate) fn edit_before_upgrade(cluster: &mut FakeCluster, name: &str, settings: &str) -> String {
    let mut conditions = record::conditions(&cluster.services[&service_key(name)]).to_vec();
    conditions.retain(|condition| condition.type_ != RECORD);
    let mut patch = parse_settings(&expand(settings));
    patch["status"] = json!({"conditions": conditions});

    cluster.patch_service(&service_key(name), &patch);
    cluster.restart();
    event_lines(&cluster.run_for(MINUTE)).join("\n")
}

/// Without an `expected` text, there must be no warning.
fn assert_remark(events: &str, expected: &str, settings: &str) {
    let reasons = [
        "AnnotationIgnored",
        "AddressKept",
        "AllocationFailed",
        "ConfigurationWarning",
    ];
    let is_warned = reasons.iter().any(|reason| events.contains(reason));
    assert_eq!(is_warned, !expected.is_empty(), "{settings}: {events}");
    assert!(events.contains(expected), "{settings}: {events}");
}

#[test]
#[rustfmt::skip]
fn new_service_gets_what_it_requests() {
    for (settings, addresses, remark) in [
        ("IPS=10.9.0.3", "10.9.0.3", ""),
        ("metallb.universe.tf/loadBalancerIPs=10.0.0.3", "10.0.0.3", ""),
        ("lbipam.cilium.io/ips=10.0.0.3", "10.0.0.3", ""),
        ("io.cilium/lb-ipam-ips=10.0.0.3", "10.0.0.3", ""),
        ("DUAL IPS=10.0.0.3,fd00::4", "10.0.0.3 fd00::4", ""),
        ("DUAL IPS=fd00::4", "10.0.0.1 fd00::4", ""),
        ("POOL=routed", "10.9.0.1", ""),
        ("metallb.universe.tf/address-pool=routed IPS=10.9.0.3 KEY=k", "10.9.0.3", ""),
        ("kube-vip.io/loadbalancerIPs=10.0.0.3", "10.0.0.1", "is kube-vip's and is not read here"),
        ("kube-vip.io/loadbalancerIPs=10.0.0.3 loadBalancerIP=10.0.0.3", "10.0.0.3", ""),
        ("metallb.io/loadbalancerIPs=10.0.0.3", "10.0.0.1", "is MetalLB's and is not read here"),

        // A static IP is binding.
        ("IPS=10.0.0.9", "", "also in use by default/taken"),
        ("IPS=10.1.1.1", "", "does not belong to any group"),
        ("IPS=ten", "", "\"ten\" in metallb.io/loadBalancerIPs"),
        ("IPS=fd00::4", "", "spec.ipFamilies has no IPv6"),
        ("IPS=10.6.0.1", "", "namespace denied"),
        ("POOL=closed", "", "namespace denied"),

        // Cilium's lists may include a family that the Service lacks.
        ("CILIUM=10.0.0.3,fd00::4", "10.0.0.3", "lbipam.cilium.io/ips lists fd00::4, which is skipped"),
        ("io.cilium/lb-ipam-ips=10.0.0.3,::ffff:10.0.0.3", "10.0.0.3", "spec.ipFamilies has no IPv6"),
        ("CILIUM=fd00::4", "10.0.0.1", "is skipped"),
        ("DUAL CILIUM=10.0.0.3,fd00::4", "10.0.0.3 fd00::4", ""),
        ("IPS=10.0.0.3,fd00::4", "", "spec.ipFamilies has no IPv6"),

        ("POOL=renamed", "10.0.0.1", "no ServiceGroup has that name"),
        ("POOL=routed IPS=10.0.0.3", "10.0.0.3", "10.0.0.3 is in ServiceGroup default"),
        ("KEY=k", "10.0.0.1", "only together with a static IP"),
        ("IPS=10.0.0.3 lbipam.cilium.io/ips=10.0.0.4", "10.0.0.3", "metallb.io/loadBalancerIPs takes precedence"),

        // Bellwether's settings take precedence.
        ("addresses=10.0.0.3 IPS=10.0.0.3 allow-shared-ip=k KEY=k", "10.0.0.3", ""),
        ("service-group=default POOL=renamed", "10.0.0.1", ""),
        ("addresses=10.0.0.3 IPS=10.0.0.4", "10.0.0.3", "-n default a --overwrite purelb.io/addresses- purelb.io/re-"),
        ("loadBalancerIP=10.0.0.3 IPS=10.0.0.4", "10.0.0.3", "kubectl patch service -n default a"),
        ("service-group=default POOL=routed", "10.0.0.1", "purelb.io/service-group- purelb.io/re-evaluate=true"),
        ("service-group=routed IPS=10.9.0.3", "10.9.0.3", ""),
        ("service-group=routed IPS=10.0.0.3", "10.9.0.1", "outside the ServiceGroups in purelb.io/service-group"),
        ("service-group=default,routed IPS=10.9.0.3", "10.0.0.1 10.9.0.3", ""),
        ("allow-shared-ip=a KEY=b IPS=10.0.0.3", "10.0.0.3", "purelb.io/allow-shared-ip-"),

        // So does a former address, if the Service can get it.
        ("LAST=10.0.0.5 IPS=10.0.0.3", "10.0.0.5", "re-evaluate"),
        ("LAST=10.9.0.5 IPS=10.9.0.3", "10.9.0.5", "re-evaluate"),
        ("LAST=10.0.0.5 POOL=routed", "10.0.0.5", "re-evaluate"),
        ("LAST=10.0.0.5 IPS=ten", "10.0.0.5", "\"ten\""),
        ("LAST=10.9.0.5 IPS=10.9.0.5", "10.9.0.5", ""),
        ("LAST=10.9.0.5 POOL=routed", "10.9.0.5", ""),
        ("LAST=10.0.0.9 IPS=10.0.0.9", "", "also in use by default/taken"),
        ("LAST=10.0.0.9 IPS=10.0.0.3", "10.0.0.3", "did not get its former address"),
        ("LAST=10.0.0.9 IPS=10.1.1.1", "10.0.0.8", "did not get its former address"),
        ("LAST=10.1.1.1 POOL=routed", "10.9.1.9", "did not get its former address"),
        ("LAST=10.6.0.1 IPS=10.0.0.3", "10.0.0.3", "did not get its former address"),
    ] {
        let mut cluster = new_cluster();
        let events = create(&mut cluster, "a", settings);
        assert_eq!(addresses_of(&cluster, "a"), addresses, "{settings}: {events}");
        assert_remark(&events, remark, settings);

        let before = cluster.services.clone();
        cluster.restart();
        cluster.run_for(MINUTE);
        assert_eq!(cluster.services, before, "{settings}");
    }
}

#[test]
#[rustfmt::skip]
fn value_found_at_upgrade_moves_nothing_until_reevaluation() {
    for (initial, added, remark, reevaluated) in [
        ("", "IPS=10.0.0.1 POOL=default KEY=k", "", "10.0.0.1"),
        ("", "IPS=10.0.0.3", "kubectl annotate service -n default a --overwrite purelb.io/re-evaluate=true", "10.0.0.3"),
        ("", "IPS=10.0.0.1,10.0.0.3", "re-evaluate", "10.0.0.1 10.0.0.3"),
        ("", "IPS=10.0.0.9", "also in use by default/taken", "10.0.0.1"),
        ("", "IPS=10.1.1.1", "does not belong to any group", "10.0.0.1"),
        ("", "IPS=ten", "\"ten\"", "10.0.0.1"),
        ("", "IPS=fd00::4", "has no IPv6", "10.0.0.1"),
        ("", "POOL=routed", "re-evaluate", "10.9.0.1"),
        ("", "POOL=closed", "namespace denied", "10.0.0.1"),
        ("", "POOL=renamed", "no ServiceGroup has that name", "10.0.0.1"),
        ("DUAL", "IPS=10.0.0.1,fd00::4", "re-evaluate", "10.0.0.1 fd00::4"),
        ("service-group=routed multi-pool=true", "IPS=10.9.0.1 KEY=k", "", "10.9.0.1"),
        ("service-group=default,routed", "IPS=10.9.0.1", "", "10.0.0.1 10.9.0.1"),
    ] {
        let mut cluster = new_cluster();
        create(&mut cluster, "a", initial);
        let before = addresses_of(&cluster, "a");

        let events = edit_before_upgrade(&mut cluster, "a", added);
        // A starting allocator doesn't repeat warnings about annotations, so lint the Service here.
        let lint = lint_metadata(&cluster.services[&service_key("a")], cluster.controller.ledger());
        let lint = lint.map(|notice| format!("{}: {}", notice.reason, notice.message));
        assert_remark(&(events + &lint.unwrap_or_default()), remark, added);
        assert_eq!(addresses_of(&cluster, "a"), before, "{added}");
        cluster.restart();
        cluster.run_for(MINUTE);
        assert_eq!(addresses_of(&cluster, "a"), before, "{added}");

        edit(&mut cluster, "a", "re-evaluate=true");
        assert_eq!(addresses_of(&cluster, "a"), reevaluated, "{added}");
    }
}

#[test]
fn refusal_names_the_annotation_that_made_the_request() {
    let ips = Some("metallb.io/loadBalancerIPs");
    for (settings, expected) in [
        ("OLD=10.1.1.1", Some("metallb.universe.tf/loadBalancerIPs")),
        ("CILIUM=10.0.0.9", Some("lbipam.cilium.io/ips")),
        ("IPS=10.5.0.1", ips),
        ("IPS=10.6.0.1", ips),
        ("IPS=fd00::4", ips),
        ("POOL=default IPS=10.0.0.9", ips),
        ("DUAL ipFamilyPolicy=PreferDualStack IPS=10.0.0.9", ips),
        ("POOL=off", Some("metallb.io/address-pool")),
        ("POOL=closed", Some("metallb.io/address-pool")),
        ("addresses=10.0.0.9 IPS=10.0.0.9 POOL=default", None),
        ("service-group=off POOL=off", None),
    ] {
        let mut cluster = new_cluster();
        let events = create(&mut cluster, "a", settings);
        let condition = condition_of(&cluster, "a");

        let named = condition
            .split_once("(requested by ")
            .map(|(_, key)| key.trim_end_matches(')'));
        assert_eq!(named, expected, "{settings}: {condition}");
        assert!(events.contains(&condition), "{settings}: {events}");
    }
}

#[test]
fn refusal_follows_a_request_to_another_annotation() {
    let mut cluster = new_cluster();
    create(&mut cluster, "a", "addresses=10.0.0.9");
    edit(&mut cluster, "a", "addresses= IPS=10.0.0.9");
    assert!(condition_of(&cluster, "a").contains("metallb.io/loadBalancerIPs"));
    edit(&mut cluster, "a", "loadBalancerIP=10.0.0.9");
    assert!(!condition_of(&cluster, "a").contains("metallb.io/loadBalancerIPs"));
}

/// Flux and Argo CD would restore a committed annotation each time that the allocator removes it.
#[test]
fn events_say_to_reevaluate_once_with_kubectl() {
    for (initial, changed) in [
        ("", "IPS=10.0.0.3"),
        ("", "IPS=10.0.0.9"),
        ("", "POOL=routed"),
        ("", "service-group=routed"),
        ("", "labels={tier:edge}"),
        ("addresses=10.0.0.3", "IPS=10.0.0.4"),
        ("service-group=default", "IPS=10.9.0.4"),
        ("addresses=10.0.0.2,10.0.0.3", "addresses="),
        ("allow-shared-ip=k", "labels={tier:edge}"),
    ] {
        let mut cluster = new_cluster();
        create(&mut cluster, "a", initial);
        let events = match initial {
            "" => edit_before_upgrade(&mut cluster, "a", changed),
            _ => edit(&mut cluster, "a", changed),
        };
        let advice = events.lines().find(|event| event.contains("re-evaluate")).unwrap();
        assert!(advice.contains("once") && advice.contains("kubectl"), "{advice}");
    }
}

/// The ordered groups `four` and `six` have one family each. Only Services that ask for `public` use it.
fn cluster_with_group_per_family() -> FakeCluster {
    let v4pool = |net: &str| json!({"pool": format!("{net}.1-{net}.9"), "subnet": format!("{net}.0/24")});
    let v6pool = |net: &str| json!({"pool": format!("{net}::1-{net}::9"), "subnet": format!("{net}::/64")});
    let public = json!({"v4pool": v4pool("10.9.0"), "v6pool": v6pool("fd09")});

    let mut cluster = FakeCluster::default();
    cluster.put_group("four", &json!({"order": 1, "remote": {"v4pool": v4pool("10.0.0")}}));
    cluster.put_group("six", &json!({"order": 2, "remote": {"v6pool": v6pool("fd00")}}));
    cluster.put_group("public", &json!({"remote": public}));
    cluster
}

#[test]
fn stale_annotation_adds_no_address_of_a_missing_family() {
    let mut cluster = cluster_with_group_per_family();
    cluster.delete_group("six");
    create(&mut cluster, "a", "DUAL ipFamilyPolicy=PreferDualStack");
    edit_before_upgrade(&mut cluster, "a", "IPS=10.9.0.5,fd09::5");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.1");
}

#[test]
fn static_ip_keeps_no_service_from_the_group_of_its_other_family() {
    let mut cluster = cluster_with_group_per_family();
    create(&mut cluster, "restored", "DUAL LAST=10.0.0.7,fd00::7 IPS=10.0.0.7");
    assert_eq!(addresses_of(&cluster, "restored"), "10.0.0.7 fd00::7");

    create(&mut cluster, "running", "");
    edit_before_upgrade(&mut cluster, "running", "IPS=10.0.0.3");
    edit(&mut cluster, "running", "DUAL ipFamilyPolicy=RequireDualStack");
    assert_eq!(addresses_of(&cluster, "running"), "10.0.0.1 fd00::1");
}

#[test]
fn multi_pool_service_grows_despite_a_stale_annotation() {
    let mut cluster = new_cluster();
    create(&mut cluster, "a", "service-group=routed multi-pool=true");
    edit_before_upgrade(&mut cluster, "a", "IPS=10.9.0.7");
    cluster.patch_service(
        &service_key("a"),
        &json!({"metadata": {"annotations": {"purelb.io/multi-pool": null}}}),
    );

    let pools = ["10.9.0", "10.9.1", "10.9.2"]
        .map(|net| json!({"pool": format!("{net}.1-{net}.9"), "subnet": format!("{net}.0/24")}));
    cluster.put_group("routed", &json!({"remote": {"v4pools": pools, "multiPool": true}}));
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "a"), "10.9.0.1 10.9.1.1 10.9.2.1");
}

#[test]
#[rustfmt::skip]
fn sharing_key_needs_a_static_ip() {
    for (first, second, expected) in [
        ("IPS=10.0.0.5 KEY=k", "IPS=10.0.0.5 KEY=k", "10.0.0.5"),
        ("loadBalancerIP=10.0.0.5 KEY=k", "loadBalancerIP=10.0.0.5 KEY=k", "10.0.0.5"),
        ("addresses=10.0.0.5 allow-shared-ip=k", "IPS=10.0.0.5 lbipam.cilium.io/sharing-key=k", "10.0.0.5"),
        ("DUAL IPS=10.0.0.5 KEY=k", "DUAL IPS=10.0.0.5 KEY=k", "10.0.0.5 fd00::1"),
        ("IPS=10.0.0.5 KEY=k", "IPS=10.0.0.5 KEY=other", ""),
        ("IPS=10.0.0.5 KEY=k", "IPS=10.0.0.5", ""),
        ("KEY=k", "IPS=10.0.0.1 KEY=k", ""),
        ("IPS=10.0.0.5 KEY=k", "KEY=k", "10.0.0.1"),
        ("IPS=10.0.0.5 KEY=k", "IPS=10.0.0.6 KEY=k", "10.0.0.6"),
        // The key only permits sharing, so a Service whose static IP is ignored doesn't follow it.
        ("IPS=10.0.0.5 KEY=k", "service-group=default IPS=10.9.0.1 KEY=k", "10.0.0.1"),
    ] {
        let mut cluster = new_cluster();
        create(&mut cluster, "a", first);
        let before = addresses_of(&cluster, "a");
        create(&mut cluster, "b", &format!("{second} ports=[{{port:81}}]"));
        assert_eq!(addresses_of(&cluster, "b"), expected, "{first}, then {second}");
        assert_eq!(addresses_of(&cluster, "a"), before, "{first}, then {second}");
    }
}

#[test]
fn shared_address_stays_until_the_static_ip_changes() {
    let mut cluster = new_cluster();
    let own = "addresses=10.0.0.5 allow-shared-ip=k";
    create(&mut cluster, "a", &format!("{own} IPS=10.0.0.5 KEY=k"));
    create(
        &mut cluster,
        "b",
        &format!("{own} IPS=10.0.0.5 KEY=k ports=[{{port:81}}]"),
    );

    // GitOps tools remove the annotations that `kubectl annotate` has added.
    for settings in ["addresses= allow-shared-ip=", "IPS=ten", "IPS=", "IPS=10.0.0.5"] {
        for name in ["a", "b"] {
            edit(&mut cluster, name, settings);
            assert_eq!(["a", "b"].map(|name| addresses_of(&cluster, name)), ["10.0.0.5"; 2]);
        }
    }

    for name in ["a", "b"] {
        edit(&mut cluster, name, "IPS=10.0.0.6");
        assert_eq!(addresses_of(&cluster, name), "10.0.0.6");
    }
}

#[test]
fn sharing_across_namespaces_needs_consent_from_both() {
    for (first, second, is_shared) in [
        ("", "", false),
        ("CONSENT=*", "", false),
        ("", "CONSENT=*", false),
        ("CONSENT=default", "CONSENT=team2", true),
        ("allow-shared-ip-namespaces=default", "CONSENT=*", true),
        ("allow-shared-ip-namespaces=third CONSENT=*", "CONSENT=*", false),
    ] {
        let mut cluster = new_cluster();
        let other = manifest(&format!("IPS=10.0.0.5 KEY=k ports=[{{port:81}}] {first}"));
        cluster.put_service(&ServiceKey::new("team2", "hidden"), other);
        cluster.run_for(MINUTE);

        create(&mut cluster, "a", &format!("IPS=10.0.0.5 KEY=k {second}"));
        let condition = condition_of(&cluster, "a");
        assert_eq!(addresses_of(&cluster, "a") == "10.0.0.5", is_shared, "{condition}");
        let command = "kubectl annotate service -n default a purelb.io/allow-shared-ip-namespaces=";
        assert_eq!(condition.contains(command), !is_shared, "{condition}");
    }
}

#[test]
fn installation_can_ignore_the_annotations() {
    let mut cluster = new_cluster();
    cluster.ignores_foreign_annotations = true;
    cluster.restart();
    cluster.run_for(MINUTE);

    let events = create(&mut cluster, "a", "IPS=10.9.0.3 POOL=routed KEY=k");
    assert_eq!(addresses_of(&cluster, "a"), "10.0.0.1");
    assert_eq!(
        events.matches("is MetalLB's and is not read here").count(),
        3,
        "{events}"
    );
    create(&mut cluster, "b", "addresses=10.0.0.1 KEY=k ports=[{port:81}]");
    assert_eq!(addresses_of(&cluster, "b"), "");
}

#[test]
fn full_pool_suggests_sharing() {
    let mut cluster = FakeCluster::default();
    let pool = json!({"pool": "10.0.0.1/32", "subnet": "10.0.0.0/24"});
    cluster.put_group("default", &json!({"local": {"v4pool": pool}}));
    let first = manifest("allow-shared-ip=k ports=[{port:81}]");
    cluster.put_service(&ServiceKey::new("team2", "first"), first);
    cluster.run_for(MINUTE);

    create(&mut cluster, "a", "");
    assert!(condition_of(&cluster, "a").ends_with("with purelb.io/allow-shared-ip)"));
    edit(&mut cluster, "a", "allow-shared-ip=k");
    assert!(condition_of(&cluster, "a").contains("purelb.io/allow-shared-ip-namespaces"));
}

#[test]
fn static_ip_is_reserved_when_its_named_group_arrives() {
    let mut cluster = FakeCluster::default();
    create(&mut cluster, "older", "service-group=routed");
    create(&mut cluster, "a", "service-group=routed IPS=10.9.0.1");
    put_groups(&mut cluster);
    cluster.run_for(MINUTE);
    assert_eq!(addresses_of(&cluster, "a"), "10.9.0.1");
}

#[test]
fn provider_gets_the_static_ip_and_the_key() {
    let mut cluster = new_cluster();
    cluster.put_group("book", &provider_group_spec());
    cluster.put_service(&service_key("a"), manifest("POOL=book IPS=10.4.0.7 KEY=k"));

    let effects = cluster.run_for(MINUTE);
    let query = effects.iter().find_map(|effect| match effect {
        allocator::controller::Effect::Allocate { query, .. } => Some(query),
        _ => None,
    });
    let query = query.unwrap();
    assert_eq!(query.sharing_key.as_deref(), Some("k"));
    assert!(format!("{:?}", query.requested).contains("10.4.0.7"), "{query:?}");
}

/// Each Service has one value from each of these lists. Few addresses and keys make conflicts likely.
const RANDOM_SETTINGS: [&[&str]; 9] = [
    &[
        "",
        "IPS=10.0.0.1",
        "IPS=10.0.0.2",
        "IPS=10.0.0.1,fd00::1",
        "IPS=10.9.0.1",
        "IPS=ten",
        "IPS=10.1.1.1",
    ],
    &[
        "",
        "",
        "",
        "",
        "addresses=10.0.0.1",
        "loadBalancerIP=10.0.0.2",
        "lbipam.cilium.io/ips=10.0.0.2",
    ],
    &["", "KEY=k", "KEY=k", "KEY=l", "lbipam.cilium.io/sharing-key=k"],
    &["", "", "", "allow-shared-ip=k", "allow-shared-ip=l"],
    &["", "", "CONSENT=*", "allow-shared-ip-namespaces=*"],
    &[
        "",
        "",
        "POOL=routed",
        "POOL=renamed",
        "service-group=routed",
        "service-group=default,routed POOL=default",
    ],
    &["", "", "", "LAST=10.0.0.1", "LAST=10.0.0.2,fd00::1", "LAST=10.9.0.1"],
    &[
        "",
        "",
        "DUAL",
        "DUAL ipFamilyPolicy=PreferDualStack",
        "externalTrafficPolicy=Local",
    ],
    &["", "ports=[{port:81}]", "ports=[{port:82}]", "ports=[{port:83}]"],
];

fn arbitrary_settings() -> impl Strategy<Value = String> {
    RANDOM_SETTINGS
        .map(prop::sample::select)
        .prop_map(|words| words.join(" "))
}

proptest! {
    #![proptest_config(proptest_settings())]

    /// The second flag puts the Service in another namespace, and the third restarts the allocator before it sees it.
    #[test]
    fn added_service_costs_no_other_its_address(
        additions in prop::collection::vec((arbitrary_settings(), any::<bool>(), any::<bool>()), 1..12),
    ) {
        let mut cluster = new_cluster();
        for (index, (settings, is_tenant, is_restarted)) in (0..).zip(&additions) {
            let before = cluster.services.clone();
            let key = numbered_key(index);
            let key = if *is_tenant { ServiceKey::new("tenant", key.name) } else { key };
            cluster.put_service(&key, manifest(settings));
            if *is_restarted {
                cluster.restart();
            }
            cluster.run_for(MINUTE);

            for (key, service) in &before {
                let now = ingress(&cluster.services[key]);
                let is_kept = ingress(service).iter().all(|ip| now.contains(ip));
                prop_assert!(is_kept, "{key} now has {}", join_all(now, " "));
            }
        }
    }
}
