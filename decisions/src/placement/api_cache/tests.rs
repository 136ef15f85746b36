use crds::record;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::*;
use crate::fixtures::{ip, watch_apply_event};

/// A Service that has been granted two addresses, one of which already has an owner.
fn recorded_service(type_: &str, policy: &str) -> Service {
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {"type": type_, "externalTrafficPolicy": policy},
        "status": {
            "loadBalancer": {"ingress": [{"ip": "10.0.0.1"}, {"hostname": "x"}, {"ip": "fd00::1"}]},
            "conditions": [
                condition(record::GRANTED, "True", "10.0.0.1 from a, fd00::1 from b"),
                condition(record::ANNOUNCED, "True", "10.0.0.1 by m (eth0); fd00::1 routed"),
            ],
        },
    }))
    .unwrap()
}

fn condition(type_: &str, status: &str, message: &str) -> serde_json::Value {
    json!({"type": type_, "status": status, "reason": "Remote", "message": message,
        "lastTransitionTime": "2026-01-01T00:00:00Z"})
}

#[test]
fn only_recorded_load_balancers_are_managed() {
    let parsed = parse_service(&recorded_service("LoadBalancer", "Local"), "purelb").unwrap();
    assert_eq!(
        (parsed.vips.len(), parsed.groups.len(), parsed.is_traffic_local),
        (2, 2, true)
    );
    assert_eq!(parsed.pool_type, Some(Announce::Remote));
    assert_eq!(*parsed.owners, [(ip("10.0.0.1"), "m".into())]);
    assert_eq!(parse_service(&recorded_service("ClusterIP", "Cluster"), "purelb"), None);

    for (name, class) in [("ours", Some("purelb.io/purelb")), ("another", Some("example.org/lb"))] {
        let mut service = recorded_service("LoadBalancer", "Cluster");
        service.spec.as_mut().unwrap().load_balancer_class = class.map(ToOwned::to_owned);
        assert_eq!(parse_service(&service, "purelb").is_some(), name == "ours", "{name}");
    }

    let mut with_class = recorded_service("LoadBalancer", "Cluster");
    with_class.spec.as_mut().unwrap().load_balancer_class = Some("example.org/lb".into());
    let served = class::condition(&with_class, "purelb", Timestamp::UNIX_EPOCH);
    with_class
        .status
        .as_mut()
        .unwrap()
        .conditions
        .as_mut()
        .unwrap()
        .extend(served);
    let is_managed = ["purelb", "second"].map(|namespace| parse_service(&with_class, namespace).is_some());
    assert_eq!(is_managed, [true, false], "the allocator serves its class");
}

#[test]
fn owners_and_endpoints_are_found_in_any_order() {
    let mut service = recorded_service("LoadBalancer", "Cluster");
    let conditions = service.status.as_mut().unwrap().conditions.as_mut().unwrap();
    conditions[1].message = "fd00::1 by b (eth0); 10.0.0.1 by a (eth0)".into();
    let parsed = parse_service(&service, "purelb").unwrap();
    let owners = ["10.0.0.1", "fd00::1", "10.0.0.2"].map(|vip| parsed.recorded_owner(ip(vip)));
    assert_eq!(owners, [Some("a"), Some("b"), None]);

    let mut cache = cache_with_nodes(&["w1", "w2", "w3"]);
    for (name, node) in [("a", "w3"), ("b", "w1")] {
        apply_slice(&mut cache, slice_on_node(name, "web", &json!({}), node));
    }
    let parsed = cache.managed_services().iter().next().unwrap().1;
    assert_eq!(
        ["w1", "w2", "w3"].map(|node| parsed.has_endpoint_on(node)),
        [true, false, true]
    );
}

#[test]
fn vips_come_from_record_not_annotations() {
    let vips_of = |status: serde_json::Value| {
        let service = json!({
            "metadata": {"namespace": "default", "name": "web", "annotations": {
                "purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": "a", "purelb.io/pool-type": "local",
                "purelb.io/announcing-IPv4": "m,eth0,10.0.0.1"}},
            "spec": {"type": "LoadBalancer"},
            "status": status,
        });
        let parsed = super::parse_service(&serde_json::from_value(service).unwrap(), "purelb");
        parsed.map_or_else(Vec::new, |service| service.vips.into())
    };

    let ingress = json!({"ingress": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]});
    let granted = |status| json!([condition(record::GRANTED, status, "10.0.0.2 from a, 10.0.0.3 from a")]);
    for (name, status, expected) in [
        ("no record", json!({"loadBalancer": ingress}), vec![]),
        (
            "a record that ended",
            json!({"loadBalancer": ingress, "conditions": granted("False")}),
            vec![],
        ),
        (
            "what both have",
            json!({"loadBalancer": ingress, "conditions": granted("True")}),
            vec!["10.0.0.2"],
        ),
        (
            "a status that was emptied",
            json!({"conditions": granted("True")}),
            vec!["10.0.0.2", "10.0.0.3"],
        ),
    ] {
        let expected: Vec<IpAddr> = expected.into_iter().map(ip).collect();
        assert_eq!(vips_of(status), expected, "{name}");
    }
}

#[test]
fn legacy_addresses_are_pending_until_recorded() {
    let is_unrecorded = |allocated_by: &str, ingress: serde_json::Value, conditions: serde_json::Value| {
        let mut cache = ApiCache::default();
        let pool = json!({"pool": "10.0.0.0/24", "subnet": "10.0.0.0/24"});
        let group = json!({"metadata": {"namespace": "purelb", "name": "a"}, "spec": {"local": {"v4pool": pool}}});
        cache.apply_event(WatchEvent::Group(watch_apply_event(group)));

        let service = json!({
            "metadata": {"namespace": "default", "name": "web",
                "annotations": {"purelb.io/allocated-by": allocated_by}},
            "spec": {"type": "LoadBalancer"},
            "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions},
        });
        cache.apply_event(WatchEvent::Service(watch_apply_event(service)));
        cache.pending_adoption_count() == 1
    };

    let one_address = json!([{"ip": "10.0.0.1"}]);
    let conditions_with = |type_, status| json!([condition(type_, status, "10.0.0.1 from a")]);
    for (name, allocated_by, ingress, conditions, expected) in [
        ("PureLB's", "PureLB", &one_address, json!([]), true),
        (
            "an earlier release's",
            "PureLB",
            &one_address,
            conditions_with(record::ALLOCATED, "True"),
            true,
        ),
        (
            "recorded",
            "PureLB",
            &one_address,
            conditions_with(record::GRANTED, "True"),
            false,
        ),
        (
            "refused",
            "PureLB",
            &one_address,
            conditions_with(record::ALLOCATED, "False"),
            false,
        ),
        ("without an address", "PureLB", &json!([]), json!([]), false),
        ("another controller's", "", &one_address, json!([]), false),
        (
            "another controller's, and forged",
            "PureLB",
            &json!([{"ip": "10.7.0.1"}]),
            json!([]),
            false,
        ),
        (
            "of a pool that is gone",
            "PureLB",
            &json!([{"ip": "10.7.0.1"}]),
            conditions_with(record::ALLOCATED, "True"),
            true,
        ),
    ] {
        assert_eq!(
            is_unrecorded(allocated_by, ingress.clone(), conditions),
            expected,
            "{name}"
        );
    }
}

fn apply_node(cache: &mut ApiCache, node: serde_json::Value) {
    cache.apply_event(WatchEvent::Node(watch_apply_event(node)));
}

fn apply_slice(cache: &mut ApiCache, slice: SlimEndpointSlice) {
    cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice)));
}

#[test]
fn label_or_taint_excludes_node_cordon_does_not() {
    let mut cache = ApiCache::default();
    for (name, labels, spec, expected) in [
        ("plain", json!({"a": "b"}), json!({}), false),
        ("labelled", json!({node::EXCLUDE_LABEL: ""}), json!({}), true),
        (
            "cordoned",
            json!({}),
            json!({"unschedulable": true,
                "taints": [{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]}),
            false,
        ),
        (
            "scaled down",
            json!({}),
            json!({"taints": [{"key": node::TO_BE_DELETED_TAINT, "effect": "NoSchedule"}]}),
            true,
        ),
    ] {
        apply_node(
            &mut cache,
            json!({"metadata": {"name": name, "labels": labels}, "spec": spec}),
        );
        assert_eq!(cache.is_excluded(name), expected, "{name}");
    }
    assert!(!cache.is_excluded("unknown"));
}

#[test]
fn exclude_label_includes_node_only_if_false() {
    let including = ["false", "False", "FALSE", "f", "F", "0"];
    let excluding = ["", "true", "1", "no", "fAlse", "00"];

    for value in including.into_iter().chain(excluding) {
        let mut cache = ApiCache::default();
        let labels = json!({node::EXCLUDE_LABEL: value});
        apply_node(&mut cache, json!({"metadata": {"name": "a", "labels": labels}}));
        assert_eq!(cache.is_excluded("a"), excluding.contains(&value), "{value:?}");
    }
}

#[test]
fn ignore_exclude_label_does_not_cover_taint() {
    let mut cache = ApiCache::default();
    let taints = json!([{"key": node::TO_BE_DELETED_TAINT, "effect": "NoSchedule"}]);
    for (name, rack, taints) in [("m1", "1", json!([])), ("m2", "2", json!([])), ("m3", "1", taints)] {
        let labels = json!({node::EXCLUDE_LABEL: "", "rack": rack});
        let node = json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}});
        apply_node(&mut cache, node);
    }

    let excluded = |cache: &ApiCache| ["m1", "m2", "m3"].map(|node| cache.is_excluded(node));
    assert_eq!(excluded(&cache), [true; 3]);

    let mut apply_agent = |name: &str, spec: serde_json::Value| {
        let agent = json!({"metadata": {"namespace": "purelb", "name": name}, "spec": spec});
        cache.apply_event(WatchEvent::Agent(watch_apply_event(agent)));
        (excluded(&cache), cache.take_dirty_scope())
    };

    let (flags, scope) = apply_agent("default", json!({"local": {}, "ignoreExcludeLabel": true}));
    assert_eq!((flags, scope), ([false, false, true], ReconcileScope::All));
    let rack = json!({"local": {}, "nodeSelector": {"matchLabels": {"rack": "2"}}});
    assert_eq!(apply_agent("rack", rack).0, [false, true, true]);
    assert_eq!(apply_agent("default", json!({"local": {}})).0, [true; 3]);
}

#[test]
fn local_labels_follow_local_node() {
    let mut cache = ApiCache::new("w11", "purelb");
    let node = |name: &str, label: &str| json!({"metadata": {"name": name, "labels": {"rack": label}}});
    apply_node(&mut cache, node("m", "1"));
    assert!(cache.local_labels().is_empty());

    apply_node(&mut cache, node("w11", "2"));
    assert_eq!(cache.local_labels()["rack"], "2");
    apply_node(&mut cache, node("w11", "3"));
    assert_eq!(cache.local_labels()["rack"], "3");

    let deleted = serde_json::from_value(node("w11", "3")).unwrap();
    cache.apply_event(WatchEvent::Node(watcher::Event::Delete(deleted)));
    assert!(cache.local_labels().is_empty());
}

fn slice_on_node(name: &str, service: &str, conditions: &serde_json::Value, node: &str) -> SlimEndpointSlice {
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.0.1"], "conditions": conditions, "nodeName": node}],
    }))
    .unwrap()
}

/// Builds a cache with these nodes and an announced Service named `web`.
fn cache_with_nodes(nodes: &[&str]) -> ApiCache {
    let mut cache = ApiCache::default();
    for name in nodes {
        apply_node(&mut cache, json!({"metadata": {"name": name}}));
    }
    let service = crds::SlimService(recorded_service("LoadBalancer", "Local"));
    cache.apply_event(WatchEvent::Service(watcher::Event::Apply(service)));
    cache
}

fn endpoint_nodes(cache: &ApiCache) -> Vec<&str> {
    let service = cache.managed_services().iter().next().unwrap().1;
    service.endpoint_nodes.iter().map(SmolStr::as_str).collect()
}

#[test]
fn terminating_endpoints_count_if_none_ready() {
    let nodes = [
        "unknown-is-ready",
        "serving",
        "unknown-is-serving",
        "unready",
        "starting",
        "done",
    ];
    let mut cache = cache_with_nodes(&nodes);

    let ready = || slice_on_node("a", "web", &json!({}), "unknown-is-ready");
    let mut apply = |slice| cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice)));
    apply(ready());
    let terminating = json!({"ready": false, "serving": true, "terminating": true});
    apply(slice_on_node("b", "web", &terminating, "serving"));
    apply(slice_on_node(
        "c",
        "web",
        &json!({"ready": false, "terminating": true}),
        "unknown-is-serving",
    ));
    apply(slice_on_node("d", "web", &json!({"ready": false}), "unready"));
    apply(slice_on_node(
        "e",
        "web",
        &json!({"ready": false, "serving": true}),
        "starting",
    ));
    apply(slice_on_node(
        "f",
        "web",
        &json!({"ready": false, "serving": false, "terminating": true}),
        "done",
    ));

    assert_eq!(endpoint_nodes(&cache), ["unknown-is-ready"]);
    cache.apply_event(WatchEvent::Slice(watcher::Event::Delete(ready())));
    assert_eq!(endpoint_nodes(&cache), ["serving", "unknown-is-serving"]);
}

#[test]
fn node_address_is_reserved_unless_vip() {
    // The Service's status says that node m announces 10.0.0.1.
    let mut cache = cache_with_nodes(&[]);
    let listing = |name: &str, ips: &[String]| {
        let addresses = ips.iter().map(|ip| json!({"type": "InternalIP", "address": ip}));
        json!({"metadata": {"name": name}, "status": {"addresses": addresses.collect::<Vec<_>>()}})
    };
    let both = ["10.9.0.1".to_owned(), "10.0.0.1".to_owned()];

    apply_node(&mut cache, listing("m", &both));
    assert_eq!(
        cache.reserved_addresses(),
        BTreeMap::from([(ip("10.9.0.1"), ReservedBy::Node)])
    );

    // One API server endpoint is the Service's VIP, and the other is an ordinary address.
    let api = json!({"metadata": {"namespace": "default", "name": "kubernetes"},
        "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["10.9.0.2"]}]});
    cache.apply_event(WatchEvent::Slice(watch_apply_event(api)));
    assert_eq!(cache.reserved_addresses().get(&ip("10.0.0.1")), None);
    assert_eq!(cache.reserved_addresses()[&ip("10.9.0.2")], ReservedBy::ApiServer);

    // The VIP's previous owner still lists the VIP as a node address.
    apply_node(&mut cache, listing("former", &both[1..]));
    assert_eq!(cache.reserved_addresses().get(&ip("10.0.0.1")), None);

    // A compromised kubelet lists a whole pool as its addresses.
    let pool: Vec<String> = (1..=100).map(|host| format!("10.7.0.{host}")).collect();
    apply_node(&mut cache, listing("evil", &pool));
    let pool_addresses = cache
        .reserved_addresses()
        .into_keys()
        .filter(|ip| pool.contains(&ip.to_string()));
    assert_eq!(pool_addresses.count(), MAX_RESERVED_PER_NODE);
}

#[test]
fn listed_vip_does_not_count_towards_a_nodes_addresses() {
    let mut cache = cache_with_nodes(&[]);
    let own = (1..=MAX_RESERVED_PER_NODE).map(|host| format!("10.7.0.{host}"));
    let ips = std::iter::once("10.0.0.1".to_owned()).chain(own);
    let addresses: Vec<_> = ips.map(|ip| json!({"type": "InternalIP", "address": ip})).collect();
    apply_node(
        &mut cache,
        json!({"metadata": {"name": "m"}, "status": {"addresses": addresses}}),
    );

    assert_eq!(cache.reserved_addresses().len(), MAX_RESERVED_PER_NODE);
    let counted = cache.addresses_without_vips(cache.node("m").unwrap());
    assert_eq!(counted.count(), MAX_RESERVED_PER_NODE);
}

#[test]
fn relabeled_slice_leaves_old_service() {
    let has_endpoints = |cache: &ApiCache| cache.managed_services().iter().next().unwrap().1.has_endpoints;
    for (name, after) in [
        ("another Service", json!({"kubernetes.io/service-name": "other"})),
        ("none", json!({})),
    ] {
        let mut cache = cache_with_nodes(&["m"]);
        let mut apply = |slice| cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice)));
        apply(slice_on_node("a", "web", &json!({}), "m"));
        let relabeled = json!({"metadata": {"namespace": "default", "name": "a", "labels": after},
            "endpoints": [{"nodeName": "m"}]});
        apply(serde_json::from_value(relabeled).unwrap());

        assert!(!has_endpoints(&cache), "{name}");
        assert_eq!(endpoint_nodes(&cache), [""; 0], "{name}");

        let mut apply = |slice| cache.apply_event(WatchEvent::Slice(watcher::Event::Apply(slice)));
        apply(slice_on_node("a", "web", &json!({}), "m"));
        assert!(has_endpoints(&cache), "{name}, and back");
    }
}

#[test]
fn endpoints_are_nodeless_if_none_names_a_node() {
    let is_nodeless = |cache: &ApiCache| cache.managed_services().iter().next().unwrap().1.are_endpoints_nodeless;
    let mut cache = cache_with_nodes(&["m"]);
    assert!(!is_nodeless(&cache));

    let gateway = json!({
        "metadata": {"namespace": "default", "name": "a", "labels": {"kubernetes.io/service-name": "web"}},
        "endpoints": [{"addresses": ["192.192.192.192"]}],
    });
    cache.apply_event(WatchEvent::Slice(watch_apply_event(gateway)));
    assert!(is_nodeless(&cache));

    apply_slice(&mut cache, slice_on_node("b", "web", &json!({}), "deleted"));
    assert!(!is_nodeless(&cache));
}

#[test]
fn endpoints_count_only_on_existing_nodes() {
    let mut cache = cache_with_nodes(&["m"]);
    apply_slice(&mut cache, slice_on_node("a", "web", &json!({}), "w11"));
    assert_eq!(endpoint_nodes(&cache), [""; 0]);
    assert!(cache.managed_services().iter().next().unwrap().1.has_endpoints);

    apply_node(&mut cache, json!({"metadata": {"name": "w11"}}));
    assert_eq!(endpoint_nodes(&cache), ["w11"]);

    let deleted = serde_json::from_value(json!({"metadata": {"name": "w11"}})).unwrap();
    cache.apply_event(WatchEvent::Node(watcher::Event::Delete(deleted)));
    assert_eq!(endpoint_nodes(&cache), [""; 0]);
}

#[test]
fn events_dirty_only_dependent_vips() {
    let mut cache = cache_with_nodes(&["m"]);
    let vips = ReconcileScope::Vips(BTreeSet::from([ip("10.0.0.1"), ip("fd00::1")]));
    assert_eq!(cache.take_dirty_scope(), ReconcileScope::All, "a node came");

    let with_label = |label: &str, version: &str| {
        let metadata = json!({"name": "m", "resourceVersion": version, "labels": {label: ""}});
        json!({"metadata": metadata})
    };
    let web = |policy| {
        let mut web = recorded_service("LoadBalancer", policy);
        web.metadata.resource_version = Some("7".into());
        watcher::Event::Apply(crds::SlimService(web))
    };
    let slice = |version: &str, node: &str| {
        let mut slice = serde_json::to_value(json!({
            "metadata": {"namespace": "default", "name": "a", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"nodeName": node}]}))
        .unwrap();
        slice["metadata"]["resourceVersion"] = version.into();
        WatchEvent::Slice(watch_apply_event(slice))
    };
    let node = |node| WatchEvent::Node(watch_apply_event(node));
    let group = |version: &str, pool: &str, used: u32| {
        let group = json!({"metadata": {"namespace": "purelb", "name": "a", "resourceVersion": version},
            "spec": {"remote": {"v4pool": {"pool": pool, "subnet": pool}}}, "status": {"allocatedIPv4": used}});
        WatchEvent::Group(watch_apply_event(group))
    };
    let agent = |version: &str, interface: &str, nodes: u32| {
        let agent = json!({"metadata": {"namespace": "purelb", "name": "a", "resourceVersion": version},
            "spec": {"local": {"localInterface": interface}}, "status": {"nodes": nodes}});
        WatchEvent::Agent(watch_apply_event(agent))
    };

    let nothing = ReconcileScope::default;
    for (name, watch_event, expected) in vec![
        ("an LBNodeAgent", agent("1", "default", 0), ReconcileScope::All),
        ("an LBNodeAgent's status", agent("2", "default", 1), nothing()),
        ("another interface", agent("3", "eth1", 1), ReconcileScope::All),
        ("a group", group("1", "10.9.0.0/24", 0), ReconcileScope::All),
        ("a group's status", group("2", "10.9.0.0/24", 1), nothing()),
        ("another range", group("3", "10.9.0.0/25", 1), ReconcileScope::All),
        ("the same Service", WatchEvent::Service(web("Local")), nothing()),
        ("another policy", WatchEvent::Service(web("Cluster")), vips.clone()),
        ("an endpoint", slice("1", "m"), vips.clone()),
        ("the same endpoint", slice("2", "m"), nothing()),
        ("a node's heartbeat", node(with_label("rack", "2")), nothing()),
        (
            "a node that is excluded",
            node(with_label(node::EXCLUDE_LABEL, "3")),
            ReconcileScope::All,
        ),
        (
            "a node that comes",
            node(json!({"metadata": {"name": "w11"}})),
            ReconcileScope::All,
        ),
    ] {
        cache.apply_event(watch_event);
        assert_eq!(cache.take_dirty_scope(), expected, "{name}");
        assert_eq!(cache.take_dirty_scope(), ReconcileScope::default(), "{name}");
    }

    let deleted = crds::SlimService(recorded_service("LoadBalancer", "Cluster"));
    cache.apply_event(WatchEvent::Service(watcher::Event::Delete(deleted)));
    assert_eq!(cache.take_dirty_scope(), vips);
}

#[test]
fn service_with_changed_type_is_removed() {
    let mut cache = cache_with_nodes(&["m"]);
    let deleted = crds::SlimService(recorded_service("ClusterIP", "Local"));
    cache.apply_event(WatchEvent::Service(watcher::Event::Delete(deleted)));
    assert!(cache.managed_services().iter().next().is_none());
    assert_eq!(cache.take_removed().services, [ServiceKey::new("default", "web")]);
}

#[test]
fn recreated_service_counts_as_removed() {
    for has_address in [true, false] {
        let mut cache = cache_with_nodes(&["m"]);
        assert!(cache.take_removed().services.is_empty());

        let mut another = recorded_service("LoadBalancer", "Cluster");
        another.metadata.uid = Some("another".into());
        if !has_address {
            another.status = None;
        }

        cache.apply_event(WatchEvent::Service(watcher::Event::Apply(crds::SlimService(another))));
        assert_eq!(
            cache.take_removed().services,
            [ServiceKey::new("default", "web")],
            "{has_address}"
        );
        assert_eq!(cache.managed_services().iter().next().is_some(), has_address);
        assert_ne!(cache.take_dirty_scope(), ReconcileScope::default());
    }
}

#[test]
fn vip_is_new_from_its_assignment_until_its_announcement() {
    let service = |granted: &str, announced: &str| {
        let conditions = [
            condition(record::GRANTED, "True", granted),
            condition(record::ANNOUNCED, "True", announced),
        ];
        let mut service = json!({
            "metadata": {"namespace": "default", "name": "web"},
            "spec": {"type": "LoadBalancer"},
            "status": {"conditions": conditions},
        });
        service["status"]["conditions"][0]["reason"] = "Local".into();
        serde_json::from_value::<crds::SlimService>(service).unwrap()
    };

    let mut cache = ApiCache::new("m", "purelb");
    for (event, expected) in [
        (watcher::Event::Init, [false, false]),
        (watcher::Event::InitApply(service("10.0.0.1", "")), [false, false]),
        (watcher::Event::InitDone, [false, false]),
        (watcher::Event::Apply(service("10.0.0.1, 10.0.0.2", "")), [false, true]),
        (
            watcher::Event::Apply(service("10.0.0.2", "10.0.0.2 by m (eth0)")),
            [false, false],
        ),
        (watcher::Event::Apply(service("10.0.0.1, 10.0.0.2", "")), [true, false]),
        (
            watcher::Event::Delete(service("10.0.0.1, 10.0.0.2", "")),
            [false, false],
        ),
    ] {
        let name = format!("{event:?}");
        cache.apply_event(WatchEvent::Service(event));
        assert_eq!(
            ["10.0.0.1", "10.0.0.2"].map(|vip| cache.is_new_vip(ip(vip))),
            expected,
            "{name}"
        );
    }
}
