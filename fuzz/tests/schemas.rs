//! Property: an object that the API server's schema accepts stops no other Service, in any program.
//!
//! Objects of our kinds are generated from their definitions. Objects of Kubernetes' kinds are generated from examples,
//! with any value of each field's type. Rules in CEL are ignored, so there are more objects than a server accepts.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests may panic")]

use std::fmt::Debug;

use allocator::controller::{AllocatorConfig, Controller, Effect, Input, NamespaceLabels, Now, to_named_event};
use allocator::ipam::NetboxCredentials;
use allocator::metrics::AllocatorMetrics;
use crds::parsed::{Parsed, spec_fault};
use crds::{Classes, LBNode, LBNodeAgent, ServiceGroup, ServiceKey, SlimService};
use decisions::Uptime;
use decisions::allocation::cluster_addresses::{from_endpoint_slice, from_node, from_service_cidr};
use decisions::allocation::nodes::reports::NodeReport;
use decisions::placement::api_cache::{ApiCache, WatchEvent};
use k8s_openapi::api::core::v1::Node;
use kube::api::ObjectList;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, DEFAULT_NAMESPACE};
use kubectl_purelb::commands::{bgp, check, events, nodes, status, vips};
use kubectl_purelb::view::ClusterView;
use proptest::prelude::*;
use proptest::sample::select;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const EXAMPLE_TIME: &str = "2026-01-01T00:00:00Z";
/// Times that the API server stores. Go writes its zero time as null.
const EDGE_TIMES: [Option<&str>; 6] = [
    Some(EXAMPLE_TIME),
    Some("0000-01-01T00:00:00Z"),
    Some("9999-12-30T00:00:00Z"),
    Some("9999-12-31T23:59:59Z"),
    Some("2026-01-01T23:59:59.999999999999+23:59"),
    None,
];
/// Texts for fields without a pattern. None is a name or an address of the bystanders.
const EDGE_STRINGS: [&str; 12] = [
    "",
    "odd",
    "In",
    "auto",
    "\u{0}ä\n\"",
    "10.0.0.1",
    "10.0.0.0/24",
    "10.0.0.9-10.0.0.1",
    "fd00::/64",
    "::1:0/112",
    "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
    "99999999999999999999h",
];

/// Values that a schema accepts.
fn value_strategy(schema: &Value) -> BoxedStrategy<Value> {
    if let Some(variants) = schema["enum"].as_array() {
        return select(variants.clone()).boxed();
    }

    let strategy = match schema["type"].as_str() {
        Some("object") => object_strategy(schema),
        Some("array") => prop::collection::vec(value_strategy(&schema["items"]), 0..3)
            .prop_map_into()
            .boxed(),
        Some("boolean") => any::<bool>().prop_map_into().boxed(),
        Some("string") => string_strategy(schema),
        Some("integer") => integer_strategy(schema),
        _ => prop_oneof![integer_strategy(schema), string_strategy(schema)].boxed(),
    };

    match schema.get("example") {
        Some(example) => prop_oneof![3 => Just(example.clone()), 1 => strategy].boxed(),
        None => strategy,
    }
}

fn object_strategy(schema: &Value) -> BoxedStrategy<Value> {
    let mut fields = Vec::new();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let is_required = schema["required"]
            .as_array()
            .is_some_and(|required| required.contains(&json!(name)));
        let field = (Just(name.clone()), value_strategy(field));
        fields.push(if is_required {
            field.prop_map(Some).boxed()
        } else {
            prop::option::weighted(0.8, field).boxed()
        });
    }

    if let Some(field) = schema.get("additionalProperties") {
        fields.push(prop::option::of((select(&EDGE_STRINGS[..]).prop_map_into(), value_strategy(field))).boxed());
    }
    fields.prop_map(|fields| fields.into_iter().flatten().collect()).boxed()
}

fn string_strategy(schema: &Value) -> BoxedStrategy<Value> {
    if schema["format"] == "date-time" {
        return select(&EDGE_TIMES[..]).prop_map(|time| json!(time)).boxed();
    }
    match schema["pattern"].as_str() {
        Some(pattern) => {
            let pattern = pattern.trim_start_matches('^').trim_end_matches('$');
            prop::string::string_regex(pattern).unwrap().prop_map_into().boxed()
        }
        None => select(&EDGE_STRINGS[..]).prop_map_into().boxed(),
    }
}

#[expect(clippy::cast_possible_truncation, reason = "limits of integers are whole numbers")]
fn integer_strategy(schema: &Value) -> BoxedStrategy<Value> {
    let (min, max) = match schema["format"].as_str() {
        Some("int32") => (i32::MIN.into(), i32::MAX.into()),
        _ => (i64::MIN, i64::MAX),
    };
    let limit = |name: &str| schema[name].as_f64().map(|limit| limit as i64);
    let (min, max) = (limit("minimum").unwrap_or(min), limit("maximum").unwrap_or(max));
    prop_oneof![Just(min), Just(max), min..=max].prop_map_into().boxed()
}

/// The schema of a type of Kubernetes, from an example.
fn schema_from_example(example: &Value) -> Value {
    match example {
        Value::Object(fields) => {
            let properties: Value = fields
                .iter()
                .map(|(name, field)| (name, schema_from_example(field)))
                .collect();
            json!({"type": "object", "properties": properties})
        }
        Value::Array(items) => json!({"type": "array", "items": schema_from_example(&items[0])}),
        Value::Number(_) => json!({"type": "integer", "format": "int32", "example": example}),
        Value::String(text) if text == EXAMPLE_TIME => json!({"type": "string", "format": "date-time"}),
        Value::String(_) => json!({"type": "string", "example": example}),
        Value::Bool(_) | Value::Null => json!({"type": "boolean"}),
    }
}

/// The kinds of Kubernetes that the programs read, each with an example.
fn kubernetes_examples() -> Vec<(&'static str, Value)> {
    let conditions = json!([{
        "type": "Ready", "status": "True", "reason": "A", "message": "a", "lastTransitionTime": EXAMPLE_TIME,
        "observedGeneration": 1,
    }]);
    let pod = json!({"nodeName": "a", "containers": [{"name": "a", "image": "a", "ports": [{"containerPort": 80}]}]});
    let workload = json!({"spec": {"replicas": 1, "template": {"spec": pod}}, "status": {"conditions": conditions}});

    let service = json!({
        "spec": {
            "type": "LoadBalancer", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"],
            "externalIPs": ["10.0.0.7"], "loadBalancerIP": "10.0.0.8",
            "ipFamilies": ["IPv4"], "externalTrafficPolicy": "Local",
            "ports": [{"name": "a", "port": 80, "protocol": "TCP"}],
        },
        "status": {
            "conditions": conditions,
            "loadBalancer": {"ingress": [{"ip": "10.0.0.1", "ports": [{"port": 80}]}]},
        },
    });

    let slice = json!({
        "addressType": "IPv4", "ports": [{"name": "a", "port": 80, "protocol": "TCP"}],
        "endpoints": [{
            "addresses": ["10.244.0.2"], "nodeName": "a", "conditions": {"ready": true, "terminating": true},
        }],
    });

    let node = json!({
        "spec": {"podCIDRs": ["10.244.0.0/24"], "taints": [{"key": "a", "effect": "NoExecute", "timeAdded": EXAMPLE_TIME}]},
        "status": {
            "addresses": [{"type": "InternalIP", "address": "10.0.0.101"}], "conditions": conditions,
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 1}},
        },
    });

    let event = json!({
        "eventTime": EXAMPLE_TIME, "deprecatedLastTimestamp": EXAMPLE_TIME, "series": {"count": 2, "lastObservedTime": EXAMPLE_TIME},
        "note": "a",
        "reportingController": "purelb-allocator", "regarding": {"kind": "Service", "namespace": "team", "name": "old"},
    });
    let lease = json!({"spec": {"holderIdentity": "a", "leaseDurationSeconds": 10, "renewTime": EXAMPLE_TIME}});

    vec![
        ("Service", service),
        ("EndpointSlice", slice),
        ("Node", node),
        (
            "ServiceCIDR",
            json!({"spec": {"cidrs": ["10.96.0.0/16"]}, "status": {"conditions": conditions}}),
        ),
        (
            "Pod",
            json!({"spec": pod, "status": {"startTime": EXAMPLE_TIME, "conditions": conditions}}),
        ),
        ("Deployment", workload.clone()),
        ("DaemonSet", workload),
        ("Event", event),
        ("Lease", lease),
    ]
}

/// One object of each kind and version.
fn arbitrary_objects() -> impl Strategy<Value = Vec<(String, Value)>> {
    let mut schemas: Vec<(String, Value)> = Vec::new();
    for (_, definition) in crds::manifest::definitions() {
        for version in definition.spec.versions {
            let schema = json!(version.schema.unwrap().open_api_v3_schema);
            schemas.push((definition.spec.names.kind.clone(), schema));
        }
    }
    schemas.extend(
        kubernetes_examples()
            .iter()
            .map(|(kind, example)| ((*kind).to_owned(), schema_from_example(example))),
    );

    let metadata = schema_from_example(&json!({
        "deletionTimestamp": EXAMPLE_TIME, "managedFields": [{"time": EXAMPLE_TIME}], "finalizers": ["a"],
        "labels": {"kubernetes.io/service-name": "old"}, "annotations": {"purelb.io/addresses": "10.0.0.1"},
    }));
    let objects = schemas.into_iter().enumerate().map(|(number, (kind, schema))| {
        let namespaces = select(vec!["purelb", "team"]);
        (value_strategy(&schema), value_strategy(&metadata), namespaces).prop_map(
            move |(mut object, metadata, namespace)| {
                object["metadata"] = metadata;
                object["metadata"]["name"] = json!(format!("odd-{number}"));
                object["metadata"]["creationTimestamp"] = json!("2026-06-01T00:00:00Z");
                if !["Node", "ServiceCIDR"].contains(&kind.as_str()) {
                    object["metadata"]["namespace"] = json!(namespace);
                }
                // A negative expression would select the bystanders, which is the same as naming them.
                if object.pointer("/spec/namespaceSelector/matchExpressions/0").is_some() {
                    object["spec"]["namespaceSelector"]["matchLabels"]["team"] = json!("odd");
                }
                (kind.clone(), object)
            },
        )
    });
    objects.collect::<Vec<_>>()
}

/// A namespace, a group, a Service that has its address, and one that needs one.
fn unaffected_objects() -> Vec<(String, Value)> {
    let metadata = |namespace: &str, name: &str| {
        let annotations = json!({"purelb.io/service-group": "good"});
        json!({"namespace": namespace, "name": name, "creationTimestamp": EXAMPLE_TIME, "annotations": annotations})
    };

    let pool = json!({"pool": "198.51.100.1-198.51.100.9", "subnet": "198.51.100.0/24"});
    let spec =
        json!({"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"], "ports": [{"port": 80}]});
    let granted = json!({
        "type": "purelb.io/Granted", "status": "True", "reason": "Local", "message": "198.51.100.1 from good",
        "lastTransitionTime": EXAMPLE_TIME,
    });
    let status = json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}]}, "conditions": [granted]});

    let objects = [
        ("Namespace", json!({"metadata": {"name": "bystanders"}})),
        (
            "ServiceGroup",
            json!({"metadata": metadata("purelb", "good"), "spec": {"local": {"v4pool": pool}}}),
        ),
        (
            "Service",
            json!({"metadata": metadata("bystanders", "old"), "spec": spec, "status": status}),
        ),
        (
            "Service",
            json!({"metadata": metadata("bystanders", "new"), "spec": spec}),
        ),
    ];
    objects.map(|(kind, object)| (kind.to_owned(), object)).into()
}

/// The objects of an API server, each with its kind.
struct StoredObjects(Vec<(String, Value)>);

impl StoredObjects {
    /// Lists a kind as the programs do.
    fn list<K: Resource + Clone + DeserializeOwned>(&self, kind: &str) -> Vec<K> {
        let items = self
            .0
            .iter()
            .filter(|(object_kind, _)| object_kind == kind)
            .map(|(_, object)| object);
        let text = json!({"metadata": {}, "items": items.collect::<Vec<_>>()}).to_string();
        let list: ObjectList<Parsed<K>> = serde_json::from_str(&text).unwrap();
        list.items.into_iter().map(Parsed::into_marked).collect()
    }

    fn watch_events<K: Resource + Clone + DeserializeOwned + Debug>(
        &self,
        kind: &str,
    ) -> impl Iterator<Item = Event<K>> {
        let listed = self.list(kind).into_iter().map(Event::InitApply);
        [Event::Init].into_iter().chain(listed).chain([Event::InitDone])
    }
}

fn check_allocator(stored: &StoredObjects) {
    let settings = AllocatorConfig {
        namespace: "purelb".into(),
        classes: Classes::default(),
        instance: "allocator".into(),
        netbox: NetboxCredentials::new("", ""),
        has_agents: true,
        marks_dead_pods: true,
        ignores_foreign_annotations: false,
    };
    let mut controller = Controller::new(settings, AllocatorMetrics::default());

    let node = |node: &Node| (from_node(node), node.labels().clone());
    let mut inputs: Vec<Input> = stored.watch_events("Service").map(Input::Service).collect();
    inputs.extend(stored.watch_events("ServiceGroup").map(Input::ServiceGroup));
    inputs.extend(stored.watch_events("LBNodeAgent").map(Input::LBNodeAgent));
    inputs.extend(
        stored
            .watch_events("Node")
            .map(|event| Input::Node(to_named_event(event, node))),
    );
    inputs.extend(
        stored
            .watch_events("LBNode")
            .map(|event| Input::LBNode(to_named_event(event, NodeReport::from_lbnode))),
    );
    inputs.extend(
        stored
            .watch_events("EndpointSlice")
            .map(|event| Input::ApiServerEndpoints(to_named_event(event, from_endpoint_slice))),
    );
    inputs.extend(
        stored
            .watch_events("ServiceCIDR")
            .map(|event| Input::ServiceCidr(to_named_event(event, from_service_cidr))),
    );

    inputs.extend(
        stored
            .watch_events("Namespace")
            .map(|event| Input::Namespace(to_named_event(event, NamespaceLabels::from_namespace))),
    );

    let mut effects = controller.step(Now::START, inputs);
    // The statuses follow later.
    effects.extend(controller.step(
        Now {
            uptime: Uptime::from_secs(1),
            ..Now::START
        },
        [],
    ));

    let gets_address = |effect: &Effect| {
        matches!(effect, Effect::WriteService { service, patch, .. }
            if service.name == "new"
                && patch.pointer("/status/loadBalancer/ingress/0/ip") == Some(&json!("198.51.100.2")))
    };
    assert!(effects.iter().any(gets_address), "{effects:#?}");
}

fn check_agent(stored: &StoredObjects) {
    let mut cache = ApiCache::new("a", "purelb");
    stored
        .watch_events("Service")
        .for_each(|event| cache.apply_event(WatchEvent::Service(event)));
    stored
        .watch_events("ServiceGroup")
        .for_each(|event| cache.apply_event(WatchEvent::Group(event)));
    stored
        .watch_events("LBNodeAgent")
        .for_each(|event| cache.apply_event(WatchEvent::Agent(event)));
    stored
        .watch_events("Node")
        .for_each(|event| cache.apply_event(WatchEvent::Node(event)));
    stored
        .watch_events("EndpointSlice")
        .for_each(|event| cache.apply_event(WatchEvent::Slice(event)));

    assert!(cache.is_synced() && cache.groups().contains_key("good"));
    assert!(
        cache
            .managed_services()
            .get(&ServiceKey::new("bystanders", "old"))
            .is_some()
    );
}

fn check_plugin(stored: &StoredObjects) {
    let cluster = ClusterSnapshot {
        now: EXAMPLE_TIME.parse().unwrap(),
        namespace: DEFAULT_NAMESPACE.to_owned(),
        has_crds: true,
        services: stored
            .list("Service")
            .into_iter()
            .map(|SlimService(service)| service)
            .collect(),
        slices: stored.list("EndpointSlice"),
        nodes: stored.list("Node"),
        groups: stored.list("ServiceGroup"),
        agent_configs: stored.list("LBNodeAgent"),
        lbnodes: stored.list("LBNode"),
        pods: stored.list("Pod"),
        allocator_deployment: stored.list("Deployment").pop(),
        agent_daemonset: stored.list("DaemonSet").pop(),
        lease: stored.list("Lease").pop(),
        events: stored.list("Event"),
        ..ClusterSnapshot::default()
    };
    let view = ClusterView::new(&cluster);

    check::check_cluster(&view);
    status::summarize_cluster(&view);
    bgp::list_sessions(&view, None);
    nodes::list_nodes(&view, None, None).unwrap();
    events::list_events(&view, None, "team", Some(60));
    let output = json!(vips::list_vips(&view, &vips::VipFilter::default())).to_string();
    assert!(output.contains("198.51.100.1"), "{output}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, max_shrink_iters: 256, ..ProptestConfig::default() })]

    #[test]
    fn accepted_object_stops_no_other_service(arbitrary in arbitrary_objects()) {
        let stored = StoredObjects([arbitrary, unaffected_objects()].concat());
        check_allocator(&stored);
        check_agent(&stored);
        check_plugin(&stored);
    }

    #[test]
    fn accepted_spec_is_readable(arbitrary in arbitrary_objects()) {
        let stored = StoredObjects(arbitrary);
        let groups = stored.list::<ServiceGroup>("ServiceGroup").into_iter().map(|object| object.metadata);
        let agents = stored.list::<LBNodeAgent>("LBNodeAgent").into_iter().map(|object| object.metadata);
        let lbnodes = stored.list::<LBNode>("LBNode").into_iter().map(|object| object.metadata);
        for metadata in groups.chain(agents).chain(lbnodes) {
            prop_assert_eq!(spec_fault(&metadata), None);
        }
    }
}
