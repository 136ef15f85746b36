//! Property: an object that the API server's schema accepts stops no other Service, in any program.
//!
//! Objects of our kinds are generated from their definitions. Objects of Kubernetes' kinds are generated from examples,
//! with any value of each field's type. Rules in CEL are ignored, so there are more objects than a server accepts.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests may panic")]

use std::fmt::Debug;

use allocator::controller::{Controller, Effect, Input, Now, Settings, named};
use allocator::ipam::Access;
use allocator::metrics::Metrics;
use crds::parsed::{Parsed, spec_fault};
use crds::{Classes, LBNode, LBNodeAgent, ServiceGroup, ServiceKey, Slim};
use decisions::allocation::in_use::{of_network, of_node, of_slice};
use decisions::allocation::nodes::Report;
use decisions::placement::api_cache::{ApiCache, Seen};
use k8s_openapi::api::core::v1::Node;
use kube::api::ObjectList;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use kubectl_purelb::cluster::Cluster;
use kubectl_purelb::verb::{bgp, check, events, nodes, status, vips};
use kubectl_purelb::view::View;
use proptest::prelude::*;
use proptest::sample::select;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const TIME: &str = "2026-01-01T00:00:00Z";
/// Times that the API server stores. Go writes its zero time as null.
const TIMES: [Option<&str>; 6] = [
    Some(TIME),
    Some("0000-01-01T00:00:00Z"),
    Some("9999-12-30T00:00:00Z"),
    Some("9999-12-31T23:59:59Z"),
    Some("2026-01-01T23:59:59.999999999999+23:59"),
    None,
];
/// Texts for fields without a pattern. None is a name or an address of the bystanders.
const TEXTS: [&str; 12] = [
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
fn values(schema: &Value) -> BoxedStrategy<Value> {
    if let Some(all) = schema["enum"].as_array() {
        return select(all.clone()).boxed();
    }
    let any = match schema["type"].as_str() {
        Some("object") => objects(schema),
        Some("array") => prop::collection::vec(values(&schema["items"]), 0..3)
            .prop_map_into()
            .boxed(),
        Some("boolean") => any::<bool>().prop_map_into().boxed(),
        Some("string") => texts(schema),
        Some("integer") => integers(schema),
        _ => prop_oneof![integers(schema), texts(schema)].boxed(),
    };
    match schema.get("example") {
        Some(example) => prop_oneof![3 => Just(example.clone()), 1 => any].boxed(),
        None => any,
    }
}

fn objects(schema: &Value) -> BoxedStrategy<Value> {
    let mut fields = Vec::new();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let is_required = schema["required"]
            .as_array()
            .is_some_and(|all| all.contains(&json!(name)));
        let field = (Just(name.clone()), values(field));
        fields.push(if is_required {
            field.prop_map(Some).boxed()
        } else {
            prop::option::weighted(0.8, field).boxed()
        });
    }
    if let Some(field) = schema.get("additionalProperties") {
        fields.push(prop::option::of((select(&TEXTS[..]).prop_map_into(), values(field))).boxed());
    }
    fields.prop_map(|fields| fields.into_iter().flatten().collect()).boxed()
}

fn texts(schema: &Value) -> BoxedStrategy<Value> {
    if schema["format"] == "date-time" {
        return select(&TIMES[..]).prop_map(|time| json!(time)).boxed();
    }
    match schema["pattern"].as_str() {
        Some(pattern) => {
            let pattern = pattern.trim_start_matches('^').trim_end_matches('$');
            prop::string::string_regex(pattern).unwrap().prop_map_into().boxed()
        }
        None => select(&TEXTS[..]).prop_map_into().boxed(),
    }
}

#[expect(clippy::cast_possible_truncation, reason = "limits of integers are whole numbers")]
fn integers(schema: &Value) -> BoxedStrategy<Value> {
    let (least, most) = match schema["format"].as_str() {
        Some("int32") => (i32::MIN.into(), i32::MAX.into()),
        _ => (i64::MIN, i64::MAX),
    };
    let limit = |name: &str| schema[name].as_f64().map(|limit| limit as i64);
    let (least, most) = (limit("minimum").unwrap_or(least), limit("maximum").unwrap_or(most));
    prop_oneof![Just(least), Just(most), least..=most]
        .prop_map_into()
        .boxed()
}

/// The schema of a type of Kubernetes, from an example.
fn schema_of(example: &Value) -> Value {
    match example {
        Value::Object(fields) => {
            let properties: Value = fields.iter().map(|(name, field)| (name, schema_of(field))).collect();
            json!({"type": "object", "properties": properties})
        }
        Value::Array(items) => json!({"type": "array", "items": schema_of(&items[0])}),
        Value::Number(_) => json!({"type": "integer", "format": "int32", "example": example}),
        Value::String(text) if text == TIME => json!({"type": "string", "format": "date-time"}),
        Value::String(_) => json!({"type": "string", "example": example}),
        Value::Bool(_) | Value::Null => json!({"type": "boolean"}),
    }
}

/// The kinds of Kubernetes that the programs read, each with an example.
fn examples() -> Vec<(&'static str, Value)> {
    let conditions = json!([{
        "type": "Ready", "status": "True", "reason": "A", "message": "a", "lastTransitionTime": TIME, "observedGeneration": 1,
    }]);
    let pod = json!({"nodeName": "a", "containers": [{"name": "a", "image": "a", "ports": [{"containerPort": 80}]}]});
    let workload = json!({"spec": {"replicas": 1, "template": {"spec": pod}}, "status": {"conditions": conditions}});
    let service = json!({
        "spec": {
            "type": "LoadBalancer", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"],
            "externalIPs": ["10.0.0.7"], "loadBalancerIP": "10.0.0.8",
            "ipFamilies": ["IPv4"], "externalTrafficPolicy": "Local", "ports": [{"name": "a", "port": 80, "protocol": "TCP"}],
        },
        "status": {"conditions": conditions, "loadBalancer": {"ingress": [{"ip": "10.0.0.1", "ports": [{"port": 80}]}]}},
    });
    let slice = json!({
        "addressType": "IPv4", "ports": [{"name": "a", "port": 80, "protocol": "TCP"}],
        "endpoints": [{"addresses": ["10.244.0.2"], "nodeName": "a", "conditions": {"ready": true, "terminating": true}}],
    });
    let node = json!({
        "spec": {"podCIDRs": ["10.244.0.0/24"], "taints": [{"key": "a", "effect": "NoExecute", "timeAdded": TIME}]},
        "status": {
            "addresses": [{"type": "InternalIP", "address": "10.0.0.101"}], "conditions": conditions,
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 1}},
        },
    });
    let event = json!({
        "eventTime": TIME, "deprecatedLastTimestamp": TIME, "series": {"count": 2, "lastObservedTime": TIME}, "note": "a",
        "reportingController": "purelb-allocator", "regarding": {"kind": "Service", "namespace": "team", "name": "old"},
    });
    let lease = json!({"spec": {"holderIdentity": "a", "leaseDurationSeconds": 10, "renewTime": TIME}});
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
            json!({"spec": pod, "status": {"startTime": TIME, "conditions": conditions}}),
        ),
        ("Deployment", workload.clone()),
        ("DaemonSet", workload),
        ("Event", event),
        ("Lease", lease),
    ]
}

/// One object of each kind and version.
fn odd_objects() -> impl Strategy<Value = Vec<(String, Value)>> {
    let mut schemas: Vec<(String, Value)> = Vec::new();
    for (_, definition) in crds::manifest::definitions() {
        for version in definition.spec.versions {
            let schema = json!(version.schema.unwrap().open_api_v3_schema);
            schemas.push((definition.spec.names.kind.clone(), schema));
        }
    }
    schemas.extend(
        examples()
            .iter()
            .map(|(kind, example)| ((*kind).to_owned(), schema_of(example))),
    );

    let metadata = schema_of(&json!({
        "deletionTimestamp": TIME, "managedFields": [{"time": TIME}], "finalizers": ["a"],
        "labels": {"kubernetes.io/service-name": "old"}, "annotations": {"purelb.io/addresses": "10.0.0.1"},
    }));
    let objects = schemas.into_iter().enumerate().map(|(number, (kind, schema))| {
        let namespaces = select(vec!["purelb", "team"]);
        (values(&schema), values(&metadata), namespaces).prop_map(move |(mut object, metadata, namespace)| {
            object["metadata"] = metadata;
            object["metadata"]["name"] = json!(format!("odd-{number}"));
            object["metadata"]["creationTimestamp"] = json!("2026-06-01T00:00:00Z");
            if !["Node", "ServiceCIDR"].contains(&kind.as_str()) {
                object["metadata"]["namespace"] = json!(namespace);
            }
            (kind.clone(), object)
        })
    });
    objects.collect::<Vec<_>>()
}

/// A group, a Service that has its address, and one that needs one.
fn bystanders() -> Vec<(String, Value)> {
    let metadata = |namespace: &str, name: &str| {
        let annotations = json!({"purelb.io/service-group": "good"});
        json!({"namespace": namespace, "name": name, "creationTimestamp": TIME, "annotations": annotations})
    };
    let pool = json!({"pool": "198.51.100.1-198.51.100.9", "subnet": "198.51.100.0/24"});
    let spec =
        json!({"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"], "ports": [{"port": 80}]});
    let granted = json!({
        "type": "purelb.io/Granted", "status": "True", "reason": "Local", "message": "198.51.100.1 from good",
        "lastTransitionTime": TIME,
    });
    let status = json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}]}, "conditions": [granted]});
    let objects = [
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
struct Stored(Vec<(String, Value)>);

impl Stored {
    /// Lists a kind as the programs do.
    fn list<K: Resource + Clone + DeserializeOwned>(&self, kind: &str) -> Vec<K> {
        let items = self.0.iter().filter(|(of, _)| of == kind).map(|(_, object)| object);
        let text = json!({"metadata": {}, "items": items.collect::<Vec<_>>()}).to_string();
        let list: ObjectList<Parsed<K>> = serde_json::from_str(&text).unwrap();
        list.items.into_iter().map(Parsed::into_marked).collect()
    }

    fn events<K: Resource + Clone + DeserializeOwned + Debug>(&self, kind: &str) -> impl Iterator<Item = Event<K>> {
        let listed = self.list(kind).into_iter().map(Event::InitApply);
        [Event::Init].into_iter().chain(listed).chain([Event::InitDone])
    }
}

fn check_allocator(stored: &Stored) {
    let settings = Settings {
        namespace: "purelb".into(),
        classes: Classes::default(),
        instance: "allocator".into(),
        netbox: Access::new("", ""),
        has_agents: true,
        marks_pods: true,
    };
    let mut controller = Controller::new(settings, Metrics::default());

    let node = |node: &Node| (of_node(node), node.labels().clone());
    let mut inputs: Vec<Input> = stored.events("Service").map(Input::Service).collect();
    inputs.extend(stored.events("ServiceGroup").map(Input::Group));
    inputs.extend(stored.events("LBNodeAgent").map(Input::Agent));
    inputs.extend(stored.events("Node").map(|it| Input::Node(named(it, node))));
    inputs.extend(stored.events("LBNode").map(|it| Input::LBNode(named(it, Report::of))));
    inputs.extend(
        stored
            .events("EndpointSlice")
            .map(|it| Input::ApiServer(named(it, of_slice))),
    );
    inputs.extend(
        stored
            .events("ServiceCIDR")
            .map(|it| Input::ServiceNetwork(named(it, of_network))),
    );
    let mut effects = controller.turn(Now::START, inputs);
    // The statuses follow later.
    let at = std::time::Duration::from_secs(1);
    effects.extend(controller.turn(Now { at, ..Now::START }, []));

    let gets_address = |effect: &Effect| {
        matches!(effect, Effect::WriteService { service, patch, .. }
            if service.name == "new" && patch.pointer("/status/loadBalancer/ingress/0/ip") == Some(&json!("198.51.100.2")))
    };
    assert!(effects.iter().any(gets_address), "{effects:#?}");
}

fn check_agent(stored: &Stored) {
    let mut cache = ApiCache::of("a", "purelb");
    stored.events("Service").for_each(|it| cache.see(Seen::Service(it)));
    stored.events("ServiceGroup").for_each(|it| cache.see(Seen::Group(it)));
    stored.events("LBNodeAgent").for_each(|it| cache.see(Seen::Agent(it)));
    stored.events("Node").for_each(|it| cache.see(Seen::Node(it)));
    stored.events("EndpointSlice").for_each(|it| cache.see(Seen::Slice(it)));

    assert!(cache.is_ready() && cache.groups().contains_key("good"));
    assert!(cache.announced().get(&ServiceKey::new("bystanders", "old")).is_some());
}

fn check_plugin(stored: &Stored) {
    let cluster = Cluster {
        now: TIME.parse().unwrap(),
        services: stored
            .list("Service")
            .into_iter()
            .map(|Slim(service)| service)
            .collect(),
        slices: stored.list("EndpointSlice"),
        nodes: stored.list("Node"),
        groups: stored.list("ServiceGroup"),
        agents: stored.list("LBNodeAgent"),
        lbnodes: stored.list("LBNode"),
        pods: stored.list("Pod"),
        allocator: stored.list("Deployment").pop(),
        lbnodeagent: stored.list("DaemonSet").pop(),
        lease: stored.list("Lease").pop(),
        events: stored.list("Event"),
        ..Cluster::default()
    };
    let view = View::of(&cluster);

    check::check(&view);
    status::status(&view);
    bgp::sessions(&view, None);
    nodes::nodes(&view, None, None).unwrap();
    events::events(&view, None, "team", Some(60)).unwrap();
    let shown = json!(vips::vips(&view, &vips::Filter::default())).to_string();
    assert!(shown.contains("198.51.100.1"), "{shown}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, max_shrink_iters: 256, ..ProptestConfig::default() })]

    #[test]
    fn accepted_object_stops_no_other_service(odd in odd_objects()) {
        let stored = Stored([odd, bystanders()].concat());
        check_allocator(&stored);
        check_agent(&stored);
        check_plugin(&stored);
    }

    #[test]
    fn accepted_spec_is_readable(odd in odd_objects()) {
        let stored = Stored(odd);
        let groups = stored.list::<ServiceGroup>("ServiceGroup").into_iter().map(|it| it.metadata);
        let agents = stored.list::<LBNodeAgent>("LBNodeAgent").into_iter().map(|it| it.metadata);
        let lbnodes = stored.list::<LBNode>("LBNode").into_iter().map(|it| it.metadata);
        for metadata in groups.chain(agents).chain(lbnodes) {
            prop_assert_eq!(spec_fault(&metadata), None);
        }
    }
}
