//! `drain` says which Services still send new connections to the drained node's Pods.

use crds::lbnode::{DsrReason, DsrStatus};
use k8s_openapi::api::core::v1::ServiceSpec;
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, KubeProxyConfig};
use kubectl_purelb::commands::drain;
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{agent_status, cluster_with};

type ClusterChange = fn(&mut ClusterSnapshot);

/// Node a is cordoned and about to be drained, b is a worker, and c is an excluded control plane node. `web` has a Pod
/// on the node with each letter of `pod_nodes`.
fn cluster_with_pods(pod_nodes: &str, group_fields: &str) -> ClusterSnapshot {
    let endpoint = |(node, host)| format!("{{nodeName: {node}, addresses: [10.244.0.{host}]}}");
    let endpoints: Vec<_> = pod_nodes.chars().zip(1_u8..).map(endpoint).collect();
    let slice = format!(
        "{{kind: EndpointSlice, metadata: {{name: web-1, labels: {{kubernetes.io/service-name: web}}}}, endpoints: [{}]}}",
        endpoints.join(", ")
    );
    let group = format!(
        "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb}},
          spec: {{local: {{v4pool: {{pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}}}{group_fields}}}}}"
    );

    let mut cluster = cluster_with(&[&slice, &group]);
    for index in 0..3 {
        agent_status(&mut cluster, index).forwarding = Some(DsrStatus::active());
    }
    cluster.nodes[0].spec.get_or_insert_default().unschedulable = Some(true);
    let labels = cluster.nodes[2].metadata.labels.get_or_insert_default();
    labels.insert(drain::EXCLUDE_LABEL.to_owned(), String::new());
    agent_status(&mut cluster, 2).withdrawn = true;
    cluster
}

fn service_spec(cluster: &mut ClusterSnapshot) -> &mut ServiceSpec {
    cluster.services[0].spec.as_mut().unwrap()
}

#[track_caller]
fn assert_warning(cluster: &ClusterSnapshot, expected: Option<&str>) {
    let warnings = drain::new_connection_warnings(&ClusterView::new(cluster), "a");
    assert_eq!(
        warnings.len(),
        usize::from(expected.is_some()),
        "{expected:?}: {warnings:?}"
    );
    for (warning, expected) in warnings.iter().zip(expected) {
        assert!(
            warning.contains("default/web on a still get new connections"),
            "{warning}"
        );
        assert!(warning.contains(expected), "{warning}");
    }
}

#[test]
fn warning_depends_on_where_the_other_pods_are() {
    let rows = [
        ("bc", "", None),
        ("ab", "", None),
        ("abc", "", None),
        ("abcc", "", Some("most other Pods are on excluded nodes")),
        ("abcc", ", directServerReturn: true", None),
        ("ab", ", directServerReturn: false", Some("directServerReturn: false")),
        ("a", "", Some("no other node in service has one")),
    ];
    for (pod_nodes, group_fields, expected) in rows {
        assert_warning(&cluster_with_pods(pod_nodes, group_fields), expected);
    }
}

#[test]
fn local_policy_is_reported_only_without_a_pod_on_another_worker() {
    for (pod_nodes, expected) in [("abcc", None), ("ac", Some("no other node in service has one"))] {
        let mut cluster = cluster_with_pods(pod_nodes, "");
        service_spec(&mut cluster).external_traffic_policy = Some("Local".to_owned());
        assert_warning(&cluster, expected);
    }
}

#[test]
fn each_cause_is_named() {
    let rows: [(ClusterChange, &str); 8] = [
        (|cluster| cluster.nodes[0].spec = None, "until you cordon the node"),
        (
            |cluster| service_spec(cluster).load_balancer_source_ranges = Some(vec!["192.0.2.0/24".to_owned()]),
            "loadBalancerSourceRanges",
        ),
        (
            |cluster| service_spec(cluster).session_affinity = Some("ClientIP".to_owned()),
            "session affinity",
        ),
        (
            |cluster| service_spec(cluster).ports.as_mut().unwrap()[0].protocol = Some("UDP".to_owned()),
            "UDP",
        ),
        (
            |cluster| {
                let mode = "ipvs".to_owned();
                cluster.kube_proxy = Some(KubeProxyConfig { mode, strict_arp: true });
            },
            "IPVS",
        ),
        (
            |cluster| agent_status(cluster, 1).forwarding = Some(DsrStatus::inactive(DsrReason::PacketsDropped, "")),
            "DSR is off on b",
        ),
        (
            |cluster| agent_status(cluster, 1).dsr_fallback_ports = vec!["10.0.0.1:80".to_owned()],
            "NetworkPolicy",
        ),
        (
            |cluster| {
                cluster.nodes[2]
                    .metadata
                    .labels
                    .as_mut()
                    .unwrap()
                    .retain(|key, _| key != drain::EXCLUDE_LABEL);
            },
            "c has a Pod but can't announce the VIP",
        ),
    ];
    for (change, expected) in rows {
        let mut cluster = cluster_with_pods("abc", "");
        change(&mut cluster);
        assert_warning(&cluster, Some(expected));
    }
}
