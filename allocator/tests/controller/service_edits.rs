//! Each edit of a Service takes effect, or the Service says why not.

use std::collections::BTreeSet;

use crds::annotations::USER_KEYS;
use crds::service::ingress;
use decisions::allocation::message_parts::join_all;
use decisions::allocation::service_status::condition::allocated_condition;
use decisions::placement::api_cache::{ApiCache, WatchEvent};
use decisions::placement::plan::ManagedService;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

use self::Outcome::{Agents, Gets, Keeps, Linted, Loses, Unchanged};
use crate::fake_cluster::{FakeCluster, merge_patch, to_slim};
use crate::fixtures::{MINUTE, event_lines, service_key, service_manifest};

#[derive(Debug)]
enum Outcome {
    /// The Service gets these addresses, and its condition has no remark.
    Gets(&'static str),
    /// The addresses stay. An event and the condition have this text.
    Keeps(&'static str),
    /// The Service must release its address. An event and the condition have this text.
    Loses(&'static str),
    /// The addresses stay. The event `AnnotationIgnored` has this text.
    Linted(&'static str),
    /// The agents announce the addresses in another way.
    Agents,
    /// The Service has what it requests already, and gets no warning.
    Unchanged,
}

/// The settings of a new Service `a`, and edits with their outcomes. `b` is on 10.0.0.5 with the sharing key `k`, and
/// `other/c` on 10.0.0.6 with the key `wide`.
#[rustfmt::skip]
const EDITS: &[(&str, &[(&str, Outcome)])] = &[
    ("", &[("service-group=routed", Gets("10.9.0.1")), ("service-group=default", Gets("10.0.0.1"))]),
    ("", &[("service-group=ruoted", Keeps("unknown pool \"ruoted\"")), ("service-group=default", Gets("10.0.0.1"))]),
    ("", &[("service-group=closed", Keeps("namespace denied"))]),
    ("", &[("service-group=off", Keeps("is disabled"))]),
    ("", &[("service-group=default", Unchanged)]),
    ("", &[("service-group=default,routed", Gets("10.0.0.1 10.9.0.1")), ("service-group=routed", Gets("10.9.0.1"))]),
    ("", &[("service-group=default,none", Keeps("unknown pool"))]),
    ("service-group=routed", &[("service-group=", Keeps("was removed")), ("re-evaluate=true", Gets("10.0.0.1"))]),
    ("service-group=routed ipFamilyPolicy=PreferDualStack ipFamilies=[IPv4,IPv6]",
        &[("service-group=default", Gets("10.0.0.1 fd00::1"))]),
    ("", &[("labels={tier:edge}", Keeps("would use edge")), ("re-evaluate=true", Gets("10.7.0.1"))]),
    ("", &[("labels={purelb.io/addresses:10.0.0.3}", Linted("set purelb.io/addresses under metadata.annotations"))]),
    ("labels={tier:edge}", &[("labels=", Keeps("would use default"))]),
    ("", &[("re-evaluate=true service-group=none", Keeps("unknown pool"))]),

    ("", &[("addresses=10.0.0.3", Gets("10.0.0.3")), ("addresses=10.9.0.3", Gets("10.9.0.3"))]),
    ("", &[("addresses=10.0.0.5", Keeps("also in use")), ("addresses=10.1.1.1", Keeps("does not belong"))]),
    ("", &[("addresses=ten", Keeps("invalid"))]),
    ("addresses=10.0.0.3", &[("service-group=routed", Keeps("take precedence")), ("service-group=", Gets("10.0.0.3"))]),
    ("addresses=10.9.0.3", &[("addresses=", Keeps("would use default"))]),
    ("addresses=10.0.0.2,10.0.0.3", &[("addresses=", Keeps("only one address"))]),
    ("", &[("loadBalancerIP=10.0.0.3", Gets("10.0.0.3"))]),
    ("addresses=10.0.0.3", &[
        ("loadBalancerIP=10.0.0.3", Unchanged),
        ("loadBalancerIP=10.0.0.4", Linted("precedence")),
    ]),
    ("", &[("externalIPs=[10.0.0.3]", Gets("10.0.0.3")), ("externalIPs=[10.0.0.4]", Gets("10.0.0.4"))]),
    ("", &[("externalIPs=[10.9.0.3]", Keeps("spec.externalIPs")), ("addresses=10.9.0.3", Gets("10.9.0.3"))]),
    ("", &[("externalIPs=[192.0.2.1]", Unchanged)]),

    ("", &[("allow-shared-ip=k", Keeps("has 10.0.0.5")), ("addresses=10.0.0.5", Gets("10.0.0.5"))]),
    ("", &[("allow-shared-ip=new", Unchanged)]),
    ("allow-shared-ip=k", &[("allow-shared-ip=", Gets("10.0.0.1"))]),
    ("allow-shared-ip=k", &[("addresses=10.0.0.3", Keeps("in all Services that share it"))]),
    ("allow-shared-ip=k", &[("service-group=routed", Keeps("move together")), ("re-evaluate=true", Gets("10.9.0.1"))]),
    ("allow-shared-ip=k", &[("ports=[{port:53}]", Loses("port TCP/53"))]),
    ("allow-shared-ip=wide", &[("allow-shared-ip-namespaces=other", Keeps("has 10.0.0.6"))]),
    ("", &[("allow-shared-ip-namespaces=other", Linted("without purelb.io/allow-shared-ip"))]),

    ("service-group=routed", &[
        ("multi-pool=true", Gets("10.9.0.1 10.9.1.1")),
        ("multi-pool=false", Keeps("10.9.1.1 stays")),
        ("re-evaluate=true", Gets("10.9.0.1")),
    ]),
    ("allow-shared-ip=k", &[("multi-pool=true", Keeps("cannot be combined"))]),
    ("addresses=10.9.0.3", &[("multi-pool=true", Linted("requests addresses"))]),
    ("", &[("multi-pool=yes", Linted("\"true\" or \"false\""))]),

    ("", &[
        ("ipFamilyPolicy=RequireDualStack ipFamilies=[IPv4,IPv6]", Gets("10.0.0.1 fd00::1")),
        ("ipFamilyPolicy=SingleStack ipFamilies=[IPv4]", Gets("10.0.0.1")),
    ]),
    ("service-group=routed", &[("ipFamilyPolicy=PreferDualStack ipFamilies=[IPv4,IPv6]", Keeps("no IPv6 range"))]),
    ("", &[("type=ClusterIP", Gets("")), ("type=LoadBalancer", Gets("10.0.0.1"))]),

    ("", &[("node-affinity=service-endpoints", Agents), ("node-affinity=zone=a", Agents)]),
    ("service-group=routed", &[("node-affinity=zone=a", Linted("routed address"))]),
    ("allow-shared-ip=k", &[("node-affinity=zone=a", Keeps("other Services share"))]),
    ("", &[("announce-without-endpoints=false", Agents)]),
    ("", &[("externalTrafficPolicy=Local", Agents), ("allow-local=true", Unchanged)]),
    ("", &[("ports=[{port:81}]", Agents), ("sessionAffinity=ClientIP", Agents)]),
    ("", &[("loadBalancerSourceRanges=[10.0.0.0/8]", Agents)]),
];

/// A merge patch from words `NAME=VALUE`. A name is an annotation of purelb.io, `labels` or a field of the spec.
pub(crate) fn parse_settings(settings: &str) -> Value {
    let mut patch = json!({});
    for (name, text) in settings.split(' ').filter_map(|word| word.split_once('=')) {
        let value: Value = match text.chars().next() {
            None => Value::Null,
            Some('[' | '{') => serde_saphyr::from_str(&text.replace(':', ": ")).unwrap(),
            Some(_) => text.into(),
        };
        let key = format!("purelb.io/{name}");
        match name {
            _ if USER_KEYS.contains(&key.as_str()) => patch["metadata"]["annotations"][key] = value,
            _ if name.contains('/') => patch["metadata"]["annotations"][name] = value,
            "labels" => patch["metadata"][name] = value,
            _ => patch["spec"][name] = value,
        }
    }
    patch
}

pub(crate) fn manifest_with(settings: &str) -> Value {
    let mut manifest = service_manifest();
    merge_patch(&mut manifest, &parse_settings(settings));
    manifest
}

pub(crate) fn put_groups(cluster: &mut FakeCluster) {
    let pool = |net: &str| json!({"pool": format!("{net}.1-{net}.9"), "subnet": format!("{net}.0/24")});
    let v6pool = json!({"pool": "fd00::1-fd00::9", "subnet": "fd00::/64"});
    let remote = |net: &str| json!({"v4pool": pool(net)});
    for (name, spec) in [
        (
            "default",
            json!({"local": {"v4pool": pool("10.0.0"), "v6pool": v6pool}}),
        ),
        (
            "routed",
            json!({"remote": {"v4pools": [pool("10.9.0"), pool("10.9.1")]}}),
        ),
        (
            "edge",
            json!({"remote": remote("10.7.0"), "serviceSelector": {"matchLabels": {"tier": "edge"}}}),
        ),
        (
            "closed",
            json!({"remote": remote("10.6.0"), "namespaces": ["team"], "enforceNamespaces": true}),
        ),
        ("off", json!({"remote": remote("10.5.0"), "disabled": true})),
    ] {
        cluster.put_group(name, &spec);
    }
}

pub(crate) fn addresses_of(cluster: &FakeCluster, name: &str) -> String {
    join_all(ingress(&cluster.services[&service_key(name)]), " ")
}

/// Creates or edits a Service, lets the allocator run, and returns the Service's addresses.
pub(crate) fn apply(cluster: &mut FakeCluster, name: &str, settings: &str) -> String {
    if cluster.services.contains_key(&service_key(name)) {
        cluster.patch_service(&service_key(name), &parse_settings(settings));
    } else {
        cluster.put_service(&service_key(name), manifest_with(settings));
    }
    cluster.run_for(MINUTE);
    addresses_of(cluster, name)
}

pub(crate) fn cluster_with_groups() -> FakeCluster {
    let mut cluster = FakeCluster::default();
    put_groups(&mut cluster);
    cluster
}

/// Edits a Service as under 0.13.0, which didn't record its group and `externalIPs`. Then upgrades the allocator.
pub(crate) fn edit_before_upgrade(cluster: &mut FakeCluster, name: &str, settings: &str) {
    cluster.patch_service(&service_key(name), &parse_settings(settings));
    cluster.edit_service(&service_key(name), |service| {
        let mut conditions = service.status.iter_mut().flat_map(|it| &mut it.conditions).flatten();
        conditions
            .find(|it| it.type_ == crds::record::FOREIGN_REQUEST)
            .unwrap()
            .message = "{}".into();
    });
    cluster.restart();
    cluster.run_for(MINUTE);
}

pub(crate) fn condition_of(cluster: &FakeCluster, name: &str) -> String {
    let condition = allocated_condition(&cluster.services[&service_key(name)]);
    condition.map(|condition| condition.message.clone()).unwrap_or_default()
}

/// The Service `a` as the agents read it.
pub(crate) fn agents_view(cluster: &FakeCluster) -> Option<ManagedService> {
    let mut cache = ApiCache::new("", "purelb");
    let service = to_slim(&cluster.services[&service_key("a")]);
    for event in [Event::Init, Event::InitApply(service), Event::InitDone] {
        cache.apply_event(WatchEvent::Service(event));
    }
    cache.managed_services().get(&service_key("a")).cloned()
}

/// Applies an edit to `a`. Returns what happened, unless that is the expected outcome.
fn check_edit(cluster: &mut FakeCluster, edit: &str, outcome: &Outcome) -> Option<String> {
    let (before, view_before) = (addresses_of(cluster, "a"), agents_view(cluster));
    cluster.patch_service(&service_key("a"), &parse_settings(edit));
    let mut events = event_lines(&cluster.run_for(MINUTE));
    events.retain(|event| event.starts_with("a "));

    let (addresses, condition) = (addresses_of(cluster, "a"), condition_of(cluster, "a"));
    let is_plain = condition.is_empty() || (condition.starts_with("from pool") && !condition.contains('.'));
    let has_event = |reason: &str, text: &str| {
        events
            .iter()
            .any(|event| event.contains(reason) && event.contains(text))
    };
    let is_expected = match outcome {
        Gets(expected) => addresses == *expected && is_plain,
        Keeps(text) => {
            let sorted = |text: &str| text.split(' ').map(str::to_owned).collect::<BTreeSet<_>>();
            sorted(&addresses) == sorted(&before) && condition.contains(text) && has_event("", text)
        }
        Loses(text) => addresses.is_empty() && condition.contains(text) && has_event("", text),
        Linted(text) => addresses == before && has_event("AnnotationIgnored", text),
        Agents => agents_view(cluster) != view_before && events.is_empty(),
        Unchanged => addresses == before && is_plain && events.is_empty(),
    };
    (!is_expected).then(|| format!("{edit}: not {outcome:?}, but {addresses}: {condition}; {events:?}"))
}

#[test]
fn each_edit_takes_effect_or_is_answered() {
    let mut failures = Vec::new();
    for (settings, edits) in EDITS {
        let mut cluster = FakeCluster::default();
        put_groups(&mut cluster);
        let shared = "allow-shared-ip=k addresses=10.0.0.5 ports=[{port:53}]";
        cluster.put_service(&service_key("b"), manifest_with(shared));
        let wide = "allow-shared-ip=wide allow-shared-ip-namespaces=* addresses=10.0.0.6 ports=[{port:53}]";
        cluster.put_service(&crds::ServiceKey::new("other", "c"), manifest_with(wide));
        cluster.run_for(MINUTE);
        cluster.put_service(&service_key("a"), manifest_with(settings));
        cluster.run_for(MINUTE);

        let failed = edits
            .iter()
            .filter_map(|(edit, outcome)| check_edit(&mut cluster, edit, outcome));
        failures.extend(failed.map(|failure| format!("[{settings}] {failure}")));

        // The next allocator repeats no response.
        cluster.restart();
        let events = event_lines(&cluster.run_for(MINUTE));
        failures.extend(events.into_iter().filter(|event| event.contains("AddressKept")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn edits_cover_all_annotations() {
    for key in USER_KEYS {
        let is_edited = EDITS
            .iter()
            .flat_map(|(_, edits)| edits.iter())
            .any(|(edit, _)| parse_settings(edit)["metadata"]["annotations"].get(key).is_some());
        assert!(is_edited, "{key}");
    }
}

/// Applies settings to `a` and `b`, which have different ports. With `is_gradual`, the allocator runs in between.
pub(crate) fn put_pair(cluster: &mut FakeCluster, settings: &str, is_gradual: bool) {
    for (name, port) in [("a", 1), ("b", 2)] {
        let settings = format!("{settings} ports=[{{port:{port}}}]");
        if cluster.services.contains_key(&service_key(name)) {
            cluster.patch_service(&service_key(name), &parse_settings(&settings));
        } else {
            cluster.put_service(&service_key(name), manifest_with(&settings));
        }
        if is_gradual {
            cluster.run_for(MINUTE);
        }
    }
}

#[test]
fn partners_that_request_one_address_move_together() {
    for (before, after, expected) in [
        ("allow-shared-ip=k addresses=10.0.0.2", "addresses=10.0.0.3", "10.0.0.3"),
        (
            "allow-shared-ip=k loadBalancerIP=10.0.0.2",
            "loadBalancerIP=10.9.0.3",
            "10.9.0.3",
        ),
        ("allow-shared-ip=k", "addresses=10.0.0.3,10.9.0.3", "10.0.0.3 10.9.0.3"),
        ("", "allow-shared-ip=k addresses=10.0.0.3", "10.0.0.3"),
        ("", "allow-shared-ip=k addresses=10.0.0.2", "10.0.0.2"),
        (
            "allow-shared-ip=k externalIPs=[10.0.0.2] addresses=10.0.0.2",
            "externalIPs=[10.0.0.3] addresses=10.0.0.3",
            "10.0.0.3",
        ),
        (
            "allow-shared-ip=k ipFamilies=[IPv4,IPv6]",
            "addresses=10.0.0.3,fd00::3",
            "10.0.0.3 fd00::3",
        ),
    ] {
        for (is_gradual, is_restarted) in [(false, false), (true, false), (false, true)] {
            let mut cluster = FakeCluster::default();
            put_groups(&mut cluster);
            put_pair(&mut cluster, before, true);
            put_pair(&mut cluster, after, is_gradual);
            if is_restarted {
                cluster.restart();
            }
            cluster.run_for(MINUTE);

            for name in ["a", "b"] {
                let condition = condition_of(&cluster, name);
                assert_eq!(
                    addresses_of(&cluster, name),
                    expected,
                    "{after}, {is_gradual}: {condition}"
                );
                assert!(condition.starts_with("from pool"), "{after}, {is_gradual}: {condition}");
            }
        }
    }
}

#[test]
fn partners_on_two_addresses_are_both_answered_until_one_leaves() {
    let mut cluster = FakeCluster::default();
    put_groups(&mut cluster);
    put_pair(&mut cluster, "", true);
    put_pair(&mut cluster, "allow-shared-ip=k", true);
    assert!(condition_of(&cluster, "a").contains("has 10.0.0.2"));
    assert!(condition_of(&cluster, "b").contains("has 10.0.0.1"));

    cluster.delete_service(&service_key("b"));
    cluster.run_for(MINUTE);
    assert_eq!(condition_of(&cluster, "a"), "from pool default");
}

#[test]
fn external_ips_block_only_services_that_may_not_share() {
    let settings = "externalIPs=[10.0.0.3] addresses=10.0.0.3";
    let mut cluster = FakeCluster::default();
    put_pair(&mut cluster, &format!("{settings} allow-shared-ip=k"), true);
    put_groups(&mut cluster);
    cluster.run_for(MINUTE);
    assert_eq!(["a", "b"].map(|name| addresses_of(&cluster, name)), ["10.0.0.3"; 2]);

    // The key comes last.
    let mut cluster = FakeCluster::default();
    put_pair(&mut cluster, settings, true);
    put_groups(&mut cluster);
    cluster.run_for(MINUTE);
    assert!(condition_of(&cluster, "a").contains("spec.externalIPs of Service default/b"));
    put_pair(&mut cluster, "allow-shared-ip=k", true);
    assert_eq!(["a", "b"].map(|name| addresses_of(&cluster, name)), ["10.0.0.3"; 2]);
}

#[test]
fn services_of_kubernetes_itself_get_addresses() {
    let mut cluster = FakeCluster::default();
    put_groups(&mut cluster);
    for (namespace, name) in [("default", "kubernetes"), ("kube-system", "kube-dns")] {
        let key = crds::ServiceKey::new(namespace, name);
        cluster.put_service(&key, service_manifest());
        cluster.run_for(MINUTE);
        assert_eq!(ingress(&cluster.services[&key]).len(), 1, "{key}");
    }
}
