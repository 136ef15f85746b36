//! `check` and `explain` name the real cause of common mistakes, and stay silent about similar setups that work.

use crds::lbnode::DsrReason::{ConnectionsFail, StatefulFirewall};
use crds::lbnode::{AGENT_DOWN, DsrStatus};
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::{check, explain, status};
use kubectl_purelb::view::ClusterView;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::fixtures::{
    agent_status, cluster_with, codes_and_objects, finding_message, healthy_cluster, parse_input, render_table,
};

const OTHER_MAC: &str = "02:00:00:00:00:66";

/// Sets the fields of an object that `pointer` selects.
fn set_fields<T: Serialize + DeserializeOwned>(object: &mut T, pointer: &str, fields: &Value) {
    let mut value = serde_json::to_value(&*object).unwrap();
    for (name, field) in fields.as_object().unwrap() {
        value.pointer_mut(pointer).unwrap()[name] = field.clone();
    }
    *object = serde_json::from_value(value).unwrap();
}

fn codes(cluster: &ClusterSnapshot) -> Vec<&'static str> {
    codes_and_objects(cluster).into_iter().map(|(code, _)| code).collect()
}

fn explain_web(cluster: &ClusterSnapshot) -> String {
    render_table(&explain::explain_target(&ClusterView::new(cluster), "web", "default").unwrap())
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?}: {text}");
}

fn cluster_with_duplicate(reporter: usize, ip: &str, mac: &str) -> ClusterSnapshot {
    let mut cluster = healthy_cluster();
    let report = json!({"duplicates": [{"ip": ip, "mac": mac, "interface": "eth0"}]});
    set_fields(agent_status(&mut cluster, reporter), "", &report);
    cluster
}

#[test]
fn second_host_with_announced_vip_is_an_error() {
    let cluster = cluster_with_duplicate(0, "10.0.0.1", OTHER_MAC);
    assert_eq!(codes(&cluster), ["PLB431"]);
    assert_contains(&finding_message(&cluster, "PLB431"), &[OTHER_MAC, "reboot it"]);
    let step = "\nPLB431: a announces 10.0.0.1, but the host with MAC address";
    assert_contains(&explain_web(&cluster), &[step, OTHER_MAC, "a, eth0"]);
}

#[test]
fn duplicate_counts_only_if_the_running_owner_reports_it() {
    for (reporter, ip, mac) in [
        (1, "10.0.0.1", OTHER_MAC),
        (0, "10.0.0.2", OTHER_MAC),
        (0, "10.0.0.1", "x"),
    ] {
        assert_eq!(codes(&cluster_with_duplicate(reporter, ip, mac)), [""; 0], "{ip} {mac}");
    }

    let mut cluster = cluster_with_duplicate(0, "10.0.0.1", OTHER_MAC);
    mark_down(&mut cluster, 0);
    assert_eq!(codes(&cluster), ["PLB104", "PLB434"]);
}

#[test]
fn pool_with_the_gateway_gets_a_warning() {
    for (gateway, expected) in [("10.0.0.9", &["PLB303"][..]), ("10.0.0.254", &[]), ("nonsense", &[])] {
        let mut cluster = healthy_cluster();
        set_fields(agent_status(&mut cluster, 1), "", &json!({"gateways": [gateway]}));
        assert_eq!(codes(&cluster), expected, "{gateway}");
        if !expected.is_empty() {
            assert_contains(
                &finding_message(&cluster, "PLB303"),
                &["10.0.0.9 is the gateway of Node b"],
            );
        }
    }
}

#[test]
fn check_of_files_predicts_a_deadlock() {
    let mut cluster = healthy_cluster();
    let second = serde_json::to_string(&cluster.services[0]).unwrap();
    let second = second.replace("10.0.0.1", "10.0.0.2").replace("10.96.0.1", "10.96.0.2");
    cluster
        .services
        .push(serde_json::from_str(&second.replace("web", "new")).unwrap());

    for (web, new, expected) in [
        ("10.0.0.2", "10.0.0.1", &["deadlock", "deadlock"][..]),
        ("10.0.0.1", "10.0.0.1", &["also in use"]),
        ("10.0.0.3", "10.0.0.1", &[]),
    ] {
        let manifests = [("web", web), ("new", new)].map(|(name, ip)| {
            format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, annotations: {{purelb.io/addresses: \
                 {ip}}}}}, spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}}}"
            )
        });
        let files = CheckedManifests::from_documents(&parse_input(&manifests.join("\n---\n")).unwrap());
        let mut findings = check::check_manifests(&ClusterView::new(&cluster), &files, "default").findings;
        findings.retain(|finding| finding.code.name() != "PLB504");

        assert_eq!(findings.len(), expected.len(), "{web} {new}: {findings:?}");
        for (finding, part) in findings.iter().zip(expected) {
            assert_contains(&finding.to_string(), &["PLB415", part]);
        }
    }
}

#[test]
fn rejected_agent_pods_are_reported_with_the_cause() {
    let pod_security = "pods x is forbidden: violates PodSecurity baseline:latest: host namespaces (hostNetwork=true)";
    for (daemonset, error, expected) in [
        (
            "lbnodeagent",
            pod_security,
            "pod-security.kubernetes.io/enforce=privileged",
        ),
        (
            "lbnodeagent",
            "admission webhook denied the request",
            "admission webhook",
        ),
        (
            "other",
            pod_security,
            "kubectl describe daemonset lbnodeagent -n purelb",
        ),
    ] {
        let event = json!({
            "kind": "Event", "metadata": {"name": "e", "namespace": "purelb"}, "reason": "FailedCreate",
            "note": format!("Error creating: {error}"), "regarding": {"kind": "DaemonSet", "name": daemonset},
        });
        let mut cluster = cluster_with(&[&event.to_string()]);
        assert_eq!(codes(&cluster), [""; 0], "the event outlasts the problem");

        cluster.lbnodes.clear();
        assert_contains(&finding_message(&cluster, "PLB104"), &[expected]);
    }
}

/// All nodes have the same NAT address, and each agent is alone.
fn vagrant_cluster() -> ClusterSnapshot {
    let mut cluster = healthy_cluster();
    for index in 0..3 {
        let node = &mut cluster.nodes[index];
        set_fields(node, "/metadata", &json!({"creationTimestamp": "2026-01-01T10:00:00Z"}));
        set_fields(node, "/status/addresses/0", &json!({"address": "10.0.2.15"}));
        let report = json!({"members": 1, "interfaces": [{"name": "eth0", "subnets": ["10.0.2.15/16"]}]});
        set_fields(agent_status(&mut cluster, index), "", &report);
    }
    cluster
}

#[test]
fn nodes_with_the_same_ip_are_named() {
    let mut cluster = vagrant_cluster();
    assert_eq!(codes_and_objects(&cluster), [("PLB228", "Node a, b, c".to_owned())]);
    assert_contains(
        &explain_web(&cluster),
        &[
            "\nPLB228 (split brain): these nodes have the same",
            "10.0.2.15",
            "--node-ip",
        ],
    );

    (cluster.agent_daemonset, cluster.lbnodes) = (None, Vec::new());
    let before_install = check::check_before_install(&ClusterView::new(&cluster));
    assert_contains(&render_table(&before_install), &["PLB228"]);
}

#[test]
fn same_ip_is_harmless_on_a_dead_node_or_a_second_nic() {
    let mut cluster = vagrant_cluster();
    for node in &mut cluster.nodes[1..] {
        set_fields(node, "/status/conditions/0", &json!({"status": "Unknown"}));
    }
    assert!(!codes(&cluster).contains(&"PLB228"));

    let mut cluster = healthy_cluster();
    for node in &mut cluster.nodes {
        let addresses = node.status.as_mut().unwrap().addresses.as_mut().unwrap();
        addresses.push(serde_json::from_value(json!({"type": "InternalIP", "address": "10.0.2.15"})).unwrap());
    }
    assert_eq!(codes(&cluster), [""; 0]);
}

#[test]
fn unknown_target_port_is_named() {
    for (target, slice_ports, is_reported) in [
        (json!("http"), json!(null), true),
        (json!("http"), json!([{"name": "other", "port": 8080}]), true),
        (
            json!("http"),
            json!([{"name": "web", "port": 8080, "protocol": "UDP"}]),
            true,
        ),
        (json!("http"), json!([{"name": "web", "port": 8080}]), false),
        (json!(8080), json!([{"name": "web", "port": 8080}]), false),
    ] {
        let mut service = serde_json::to_value(&healthy_cluster().services[0]).unwrap();
        service["spec"]["ports"] = json!([{"name": "web", "port": 80, "targetPort": target}]);
        let slice = json!({
            "kind": "EndpointSlice", "metadata": {"name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"nodeName": "a", "addresses": ["10.244.0.2"]}], "ports": slice_ports,
        });
        let cluster = cluster_with(&[&service.to_string(), &slice.to_string()]);

        let explanation = explain_web(&cluster);
        assert_eq!(codes(&cluster) == ["PLB448"], is_reported, "{slice_ports}");
        assert_eq!(explanation.contains("targetPort \"http\" (port 80)"), is_reported);
        assert_eq!(explanation.contains("ready on a"), !is_reported);
    }
}

/// The allocator has noticed that an agent is gone.
fn mark_down(cluster: &mut ClusterSnapshot, index: usize) {
    let problems = json!({"problems": [{"reason": AGENT_DOWN, "message": "down"}]});
    set_fields(agent_status(cluster, index), "", &problems);
}

fn set_agent_pod_fields(cluster: &mut ClusterSnapshot, fields: &Value) {
    set_fields(cluster.agent_daemonset.as_mut().unwrap(), "/spec/template/spec", fields);
}

fn affinity(term: &Value) -> Value {
    let required = json!({"nodeSelectorTerms": [term]});
    json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}})
}

#[test]
fn stopped_agent_is_an_error_only_where_the_daemonset_wants_one() {
    let label = |operator, value| {
        affinity(&json!({"matchExpressions": [{"key": "rack", "operator": operator, "values": [value]}]}))
    };
    let other_name = json!({"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["c"]}]});
    for (pod_fields, expected) in [
        (json!({"nodeSelector": {"rack": "1"}}), "PLB120"),
        (json!({"nodeSelector": {"rack": "2"}}), "PLB104"),
        (label("In", "1"), "PLB120"),
        (label("In", "2"), "PLB104"),
        (label("Lt", "2"), "PLB120"),
        (label("Gt", "1"), "PLB104"),
        (affinity(&other_name), "PLB120"),
    ] {
        let mut cluster = healthy_cluster();
        set_fields(&mut cluster.nodes[2], "/metadata/labels", &json!({"rack": "2"}));
        set_agent_pod_fields(&mut cluster, &pod_fields);
        agent_status(&mut cluster, 2).withdrawn = true;

        assert_eq!(codes(&cluster), [expected], "{pod_fields}");
        let is_settled = status::summarize_cluster(&ClusterView::new(&cluster)).is_settled();
        assert_eq!(is_settled, expected == "PLB120", "{pod_fields}");
    }
}

#[test]
fn vips_of_a_removed_agent_are_a_warning_until_they_expire() {
    let mut cluster = healthy_cluster();
    set_agent_pod_fields(&mut cluster, &json!({"nodeSelector": {"edge": "yes"}}));
    mark_down(&mut cluster, 0);
    assert_eq!(codes(&cluster), ["PLB121"]);
    assert_contains(&explain_web(&cluster), &["keeps 10.0.0.1 for up to 15 minutes"]);

    let expired = json!({"renewed": "2026-01-01T11:30:00Z"});
    set_fields(agent_status(&mut cluster, 0), "", &expired);
    assert_eq!(codes(&cluster), ["PLB120", "PLB434"]);
}

#[test]
fn failing_dsr_connections_point_to_excluded_nodes() {
    for (reason, is_excluded, expected) in [
        (ConnectionsFail, true, true),
        (ConnectionsFail, false, false),
        (StatefulFirewall, true, false),
    ] {
        let mut cluster = healthy_cluster();
        agent_status(&mut cluster, 0).forwarding = Some(DsrStatus::inactive(reason, "some fail"));
        let label = json!({"node.kubernetes.io/exclude-from-external-load-balancers": is_excluded.to_string()});
        set_fields(&mut cluster.nodes[2], "/metadata/labels", &label);

        let message = finding_message(&cluster, "PLB215");
        let has_advice = message.contains("Excluded nodes (c)") && message.contains("nodeSelector");
        assert_eq!(has_advice, expected, "{message}");
    }
}
