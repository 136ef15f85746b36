//! Snapshots of clusters, built from YAML, and functions that several tests share.

use std::time::Duration;

use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, DEFAULT_NAMESPACE};
use kubectl_purelb::finding::collect_findings;
use kubectl_purelb::input::files::{InputFiles, YamlDocument, parse_documents};
use kubectl_purelb::output::render::{OutputFormat, Report, TextStyle, render_as};
use kubectl_purelb::view::ClusterView;
use serde_json::{Value, json};

/// The time of all snapshots.
pub(crate) const NOW: &str = "2026-01-01T12:00:00Z";

/// The processor time of this thread so far. Unlike wall-clock time, it does not grow on a busy machine.
fn thread_cpu_time() -> Duration {
    // utime and stime are the 12th and 13th fields after the name, in hundredths of a second.
    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
    Duration::from_millis(10 * fields.map(|ticks| ticks.parse::<u64>().unwrap()).sum::<u64>())
}

/// Fails if `work` takes much more CPU time per VIP in a cluster with 2,000 VIPs than in one with 125.
pub(crate) fn assert_linear_in_vips(work: impl Fn(&ClusterSnapshot)) {
    let [small, large] = [125, 2_000].map(|vips| {
        // With many nodes, their fixed cost would hide the growth.
        let cluster = large_cluster(vips, 3);
        let started = thread_cpu_time();
        for _ in 0..2_000 / vips {
            work(&cluster);
        }
        thread_cpu_time().saturating_sub(started)
    });

    // Linear growth gives 1, and quadratic growth 16.
    let ratio = large.div_duration_f64(small);
    println!("a VIP among 2,000 takes {ratio:.2} times as long as one among 125 ({large:?} and {small:?} in total)");
    assert!(ratio < 2.5, "{ratio}");
}

/// The documents of a text, as if it were the standard input.
pub(crate) fn parse_input(text: &str) -> anyhow::Result<InputFiles> {
    let documents = parse_documents(text)?.into_iter().map(|value| YamlDocument {
        value,
        file: "-".to_owned(),
        is_in_directory: false,
    });
    Ok(InputFiles {
        documents: documents.collect(),
        unreadable: Vec::new(),
    })
}

/// The custom resource definitions, and no objects.
pub(crate) fn empty_cluster() -> ClusterSnapshot {
    ClusterSnapshot {
        namespace: DEFAULT_NAMESPACE.to_owned(),
        has_crds: true,
        ..ClusterSnapshot::default()
    }
}

/// Three nodes and one Service, without any problem.
pub(crate) fn healthy_cluster() -> ClusterSnapshot {
    cluster_with(&[])
}

/// The healthy cluster with more objects, which replace those of the same name.
pub(crate) fn cluster_with(extra: &[&str]) -> ClusterSnapshot {
    cluster_from(objects_with(extra))
}

pub(crate) fn objects_with(extra: &[&str]) -> Vec<Value> {
    let mut objects: Vec<Value> = serde_saphyr::from_multiple(HEALTHY_OBJECTS).unwrap();
    objects.extend(
        ["a", "b", "c"]
            .iter()
            .enumerate()
            .map(|(index, name)| healthy_lbnode(name, index)),
    );
    for object in objects
        .iter_mut()
        .filter(|object| object["kind"] == "LBNode" && object["metadata"]["name"] == "a")
    {
        object["status"]["local"] = json!(1);
        object["status"]["announcing"] =
            json!([{"interface": "eth0", "addresses": [{"ip": "10.0.0.1", "since": "2026-01-01T11:58:50Z"}]}]);
        object["status"]["moves"] = json!([{"time": "2026-01-01T11:58:50Z", "ip": "10.0.0.1", "from": "c",
            "cause": "silent", "milliseconds": 101}]);
    }

    for text in extra {
        let object: Value = serde_saphyr::from_str(text).unwrap();
        let id = |object: &Value| {
            let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
            (
                object["kind"].clone(),
                namespace.to_owned(),
                object["metadata"]["name"].clone(),
            )
        };
        let new_id = id(&object);
        objects.retain(|existing| id(existing) != new_id);
        objects.push(object);
    }
    objects
}

pub(crate) fn cluster_from(objects: Vec<Value>) -> ClusterSnapshot {
    let mut cluster = ClusterSnapshot {
        now: NOW.parse().unwrap(),
        kubernetes_version: Some("v1.34.0".to_owned()),
        ..empty_cluster()
    };

    for mut object in objects {
        let kind = object["kind"].as_str().unwrap().to_owned();
        let is_custom = ["ServiceGroup", "LBNodeAgent", "LBNode"].contains(&kind.as_str());
        object["apiVersion"] = match kind.as_str() {
            _ if is_custom => "purelb.io/v2",
            "DaemonSet" => "apps/v1",
            "Lease" => "coordination.k8s.io/v1",
            "EndpointSlice" => "discovery.k8s.io/v1",
            "Event" => "events.k8s.io/v1",
            _ => "v1",
        }
        .into();
        if kind != "Node" && object["metadata"]["namespace"].is_null() {
            object["metadata"]["namespace"] = "default".into();
        }
        object["metadata"]["resourceVersion"] = "1".into();

        match kind.as_str() {
            "Node" => cluster.nodes.push(parse_object(object)),
            "Pod" => cluster.pods.push(parse_object(object)),
            "DaemonSet" => cluster.agent_daemonset = Some(parse_object(object)),
            "Lease" => cluster.lease = Some(parse_object(object)),
            "ServiceGroup" => cluster.groups.push(parse_object(object)),
            "LBNodeAgent" => cluster.agent_configs.push(parse_object(object)),
            "LBNode" => cluster.lbnodes.push(parse_object(object)),
            "Service" => {
                let crds::SlimService(service) = parse_object(object);
                cluster.services.push(service);
            }
            "EndpointSlice" => cluster.slices.push(parse_object(object)),
            "Event" => cluster.events.push(parse_object(object)),
            other => panic!("{other}"),
        }
    }
    cluster
}

/// Many Services on many nodes, each announced by one of them.
pub(crate) fn large_cluster(services: usize, nodes: usize) -> ClusterSnapshot {
    let vip_at = |index: usize| format!("10.{}.{}.{}", 1 + index / 65_536, index / 256 % 256, index % 256);
    let mut objects = vec![
        json!({"kind": "ServiceGroup", "metadata": {"name": "default", "namespace": "purelb"},
            "spec": {"local": {"v4pool": {"pool": "10.1.0.0-10.1.255.254", "subnet": "10.0.0.0/8"}}}}),
        json!({"kind": "LBNodeAgent", "metadata": {"name": "default", "namespace": "purelb"}, "spec": {"local": {}}}),
        json!({"kind": "Lease", "metadata": {"name": "purelb-allocator", "namespace": "purelb"},
            "spec": {"holderIdentity": "a", "leaseDurationSeconds": 10, "renewTime": "2026-01-01T11:59:58.000000Z"}}),
    ];

    for index in 0..services {
        let (ip, node) = (vip_at(index), index % nodes);
        let time = "2026-01-01T11:00:00Z";
        let condition = |type_: &str, reason: &str, message: String| {
            json!({"type": type_, "status": "True", "reason": reason, "message": message,
                "lastTransitionTime": time})
        };
        let name = format!("s{index}");
        objects.push(
            json!({"kind": "Service", "metadata": {"name": name, "creationTimestamp": time},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.200.0.1", "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip}]}, "conditions": [
                condition("purelb.io/Allocated", "Assigned", "from pool default".to_owned()),
                condition("purelb.io/Granted", "Local", format!("{ip} from default")),
                condition("purelb.io/Announced", "Announced", format!("{ip} by n{node} (eth0)")),
            ]}}),
        );
        objects.push(json!({"kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "endpoints": [{"nodeName": format!("n{node}"), "addresses": ["10.244.0.2"],
                "conditions": {"ready": true}}]}));
    }

    for node in 0..nodes {
        let name = format!("n{node}");
        let node_ip = format!("10.250.0.{node}");
        let announced: Vec<Value> = (0..services)
            .filter(|index| index % nodes == node)
            .map(|index| json!({"ip": vip_at(index)}))
            .collect();
        objects.push(json!({"kind": "Node", "metadata": {"name": name},
            "status": {"addresses": [{"type": "InternalIP", "address": node_ip}]}}));
        objects.push(
            json!({"kind": "LBNode", "metadata": {"name": name, "namespace": "purelb"}, "spec": {},
            "status": {"version": "0.1.0", "members": nodes, "renewed": "2026-01-01T11:59:30Z",
                "local": announced.len(), "election": {"reachesPods": true, "noRoutingDaemon": true},
                "interfaces": [{"name": "eth0", "subnets": [format!("{node_ip}/8")]}],
                "announcing": [{"interface": "eth0", "addresses": announced}]}}),
        );
    }

    cluster_from(objects)
}

/// Whether a text has no control characters, apart from newlines.
pub(crate) fn is_sanitized(text: &str) -> bool {
    text.split('\n')
        .all(|line| matches!(crds::event::sanitize_line(line), std::borrow::Cow::Borrowed(_)))
}

/// A Service that names a group which does not exist.
pub(crate) const SERVICE_WITH_TYPO: &str = "{kind: Service, \
    metadata: {name: typo, annotations: {purelb.io/service-group: defualt}}, \
    spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}";

const HEALTHY_OBJECTS: &str = "
kind: Node
metadata: {name: a, labels: {kubernetes.io/os: linux}}
status: {addresses: [{type: InternalIP, address: 10.0.0.101}], conditions: [{type: Ready, status: 'True'}]}
---
kind: Node
metadata: {name: b, labels: {kubernetes.io/os: linux}}
status: {addresses: [{type: InternalIP, address: 10.0.0.102}], conditions: [{type: Ready, status: 'True'}]}
---
kind: Node
metadata: {name: c, labels: {kubernetes.io/os: linux}}
status: {addresses: [{type: InternalIP, address: 10.0.0.103}], conditions: [{type: Ready, status: 'True'}]}
---
kind: DaemonSet
metadata: {name: lbnodeagent, namespace: purelb, labels: {component: lbnodeagent}}
spec:
  selector: {}
  template: {spec: {nodeSelector: {kubernetes.io/os: linux}, containers: []}}
---
kind: Lease
metadata: {name: purelb-allocator, namespace: purelb}
spec: {holderIdentity: allocator-a, leaseDurationSeconds: 10, renewTime: '2026-01-01T11:59:58.000000Z'}
---
kind: ServiceGroup
metadata: {name: default, namespace: purelb, creationTimestamp: '2026-01-01T10:00:00Z'}
spec: {local: {v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}
---
kind: LBNodeAgent
metadata: {name: default, namespace: purelb}
spec: {local: {}}
---
kind: Service
metadata: {name: web, creationTimestamp: '2026-01-01T11:00:00Z'}
spec: {type: LoadBalancer, clusterIP: 10.96.0.1, clusterIPs: [10.96.0.1], ports: [{port: 80}]}
status:
  loadBalancer: {ingress: [{ip: 10.0.0.1}]}
  conditions:
  - {type: purelb.io/Allocated, status: 'True', reason: Assigned, message: from pool default, \
      lastTransitionTime: '2026-01-01T11:00:00Z'}
  - {type: purelb.io/Granted, status: 'True', reason: Local, message: 10.0.0.1 from default, \
      lastTransitionTime: '2026-01-01T11:00:00Z'}
  - {type: purelb.io/Announced, status: 'True', reason: Announced, message: 10.0.0.1 by a (eth0), \
      lastTransitionTime: '2026-01-01T11:00:00Z'}
---
kind: EndpointSlice
metadata: {name: web-1, namespace: default, labels: {kubernetes.io/service-name: web}}
endpoints: [{nodeName: a, addresses: [10.244.0.2], conditions: {ready: true}}]
---
kind: Event
metadata: {name: web.1, namespace: default}
reason: AddressAssigned
type: Normal
note: Assigned
eventTime: '2026-01-01T11:50:00.000000Z'
regarding: {kind: Service, namespace: default, name: web}
reportingController: purelb-allocator
";

fn healthy_lbnode(name: &str, index: usize) -> Value {
    let ip = format!("10.0.0.{}/16", 101 + index);
    json!({
        "kind": "LBNode",
        "metadata": {"name": name, "namespace": "purelb"},
        "spec": {},
        "status": {"version": "0.1.0", "members": 3, "renewed": "2026-01-01T11:59:30Z",
            "configuration": "purelb/default", "election": {"reachesPods": true, "noRoutingDaemon": true},
            "interfaces": [{"name": "eth0", "subnets": [ip]}], "local": 0, "routed": 0},
    })
}

fn parse_object<T: serde::de::DeserializeOwned>(object: Value) -> T {
    let text = object.to_string();
    serde_json::from_value(object).unwrap_or_else(|error| panic!("{error}: {text}"))
}

pub(crate) fn render_table(report: &impl Report) -> String {
    render_as(report, OutputFormat::Table, TextStyle::default()).unwrap()
}

pub(crate) fn render_wide(report: &impl Report) -> String {
    let style = TextStyle {
        is_wide: true,
        ..TextStyle::default()
    };
    render_as(report, OutputFormat::Wide, style).unwrap()
}

pub(crate) fn codes_and_objects(cluster: &ClusterSnapshot) -> Vec<(&'static str, String)> {
    collect_findings(&ClusterView::new(cluster))
        .into_iter()
        .map(|finding| (finding.code.name(), finding.object))
        .collect()
}

pub(crate) fn finding_message(cluster: &ClusterSnapshot, code: &str) -> String {
    let all_findings = collect_findings(&ClusterView::new(cluster));
    let finding = all_findings.iter().find(|finding| finding.code.name() == code);
    finding
        .unwrap_or_else(|| panic!("{code} is not among {all_findings:#?}"))
        .message
        .clone()
}

pub(crate) fn agent_status(cluster: &mut ClusterSnapshot, index: usize) -> &mut crds::LBNodeStatus {
    cluster.lbnodes[index].status.as_mut().unwrap()
}

pub(crate) fn election_flags(cluster: &mut ClusterSnapshot, index: usize) -> &mut crds::lbnode::ElectionFlags {
    &mut agent_status(cluster, index).election.as_mut().unwrap().flags
}
