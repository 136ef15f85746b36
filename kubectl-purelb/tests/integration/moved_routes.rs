//! `move` checks that a node will hold and advertise each routed VIP, such as the API servers' own.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::migrate::plan::{MeasuredOutage, MigratedServices, MigrationPlan, find_unheld_vip, plan_migration};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{agent_status, cluster_with};

const GROUP: &str = "{kind: ServiceGroup, metadata: {name: routed, namespace: purelb},
    spec: {remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24, aggregation: /32}}}}";
const BGP_CONFIG: &str = "{kind: LBNodeAgent, metadata: {name: bgp, namespace: purelb},
    spec: {bgp: {as: 64515, neighbors: [{address: 10.0.0.254, as: 64512}]}}}";
const TAINTED_NODE: &str = "{kind: Node, metadata: {name: a, labels: {kubernetes.io/os: linux}},
    spec: {taints: [{key: node-role.kubernetes.io/control-plane, effect: NoSchedule}]}}";
const EXCLUDED_NODE: &str = "{kind: Node,
    metadata: {name: a, labels: {node.kubernetes.io/exclude-from-external-load-balancers: ''}}}";

/// The Service `api` has a routed VIP, and a Pod on each of `pod_nodes`.
fn cluster_with_api(policy: &str, pod_nodes: &[&str], has_moved: bool, objects: &[&str]) -> ClusterSnapshot {
    let granted = "{type: purelb.io/Granted, status: 'True', reason: Remote, message: 10.9.0.1 from routed, \
                   lastTransitionTime: '2026-01-01T11:00:00Z'}";
    let conditions = if has_moved { granted } else { "" };
    let service = format!(
        "{{kind: Service, metadata: {{name: api}},
          spec: {{type: LoadBalancer, clusterIP: 10.96.0.2, externalTrafficPolicy: {policy}, ports: [{{port: 6443}}]}},
          status: {{loadBalancer: {{ingress: [{{ip: 10.9.0.1}}]}}, conditions: [{conditions}]}}}}"
    );
    let endpoint = |node: &&str| format!("{{nodeName: {node}, addresses: [10.244.0.9]}}");
    let slice = format!(
        "{{kind: EndpointSlice, metadata: {{name: api-1, labels: {{kubernetes.io/service-name: api}}}}, \
         endpoints: [{}]}}",
        pod_nodes.iter().map(endpoint).collect::<Vec<_>>().join(", ")
    );

    let mut cluster = cluster_with(&[&[GROUP, &service, &slice], objects].concat());
    agent_status(&mut cluster, 0).withdrawn = objects.contains(&EXCLUDED_NODE);
    cluster
}

fn plan_all(cluster: &ClusterSnapshot) -> MigrationPlan {
    plan_migration(&ClusterView::new(cluster), &[], &[].into())
}

#[test]
fn gate_names_pods_on_nodes_that_the_routing_daemon_avoids() {
    for has_moved in [false, true] {
        let plan = plan_all(&cluster_with_api(
            "Local",
            &["a"],
            has_moved,
            &[BGP_CONFIG, TAINTED_NODE],
        ));
        let text = plan.describe();
        assert!(
            text.contains("default/api") && text.contains("bird.tolerations"),
            "{text}"
        );
        // The other load balancer advertises the VIP until its sessions move.
        assert_eq!(plan.steps.len(), usize::from(!has_moved));
        assert!(!plan.is_safe());
    }
}

#[test]
fn vip_that_no_node_would_hold_is_not_moved() {
    let selective_group = GROUP.replace("spec: {", "spec: {nodeSelector: {matchLabels: {rack: x}}, ");
    for (object, remedy) in [
        (EXCLUDED_NODE, "ignoreExcludeLabel"),
        (&selective_group, "nodeSelector"),
    ] {
        for has_moved in [false, true] {
            let plan = plan_all(&cluster_with_api("Local", &["a"], has_moved, &[object]));
            let text = plan.describe();
            assert!(
                plan.steps.is_empty() && !plan.is_safe() && text.contains(remedy),
                "{text}"
            );
        }
    }
}

#[test]
fn gate_passes_if_one_node_can_advertise_the_vip() {
    for (policy, pod_nodes, objects) in [
        ("Local", &["a", "b"][..], &[BGP_CONFIG, TAINTED_NODE][..]),
        ("Local", &["a", "b"], &[BGP_CONFIG, EXCLUDED_NODE]),
        ("Cluster", &["a"], &[BGP_CONFIG, TAINTED_NODE]),
        // No load balancer advertises a `Local` Service without Pods.
        ("Local", &[], &[BGP_CONFIG, TAINTED_NODE]),
        // Another program, such as Cilium, keeps the sessions.
        ("Local", &["a"], &[TAINTED_NODE]),
    ] {
        let plan = plan_all(&cluster_with_api(policy, pod_nodes, false, objects));
        let text = plan.describe();
        assert!(
            plan.steps.len() == 1 && plan.is_safe() && text.lines().count() == 1,
            "{text}"
        );
    }
}

#[test]
fn gate_passes_once_the_daemon_tolerates_the_taint() {
    let mut cluster = cluster_with_api("Local", &["a"], true, &[BGP_CONFIG, TAINTED_NODE]);
    let is_safe = |cluster: &ClusterSnapshot, tolerations| {
        let pod = json!({"nodeSelector": {"purelb.io/bgp": "true"}, "tolerations": tolerations, "containers": []});
        let daemonset = json!({"apiVersion": "apps/v1", "kind": "DaemonSet",
            "metadata": {"name": "bird", "namespace": "purelb", "labels": {"component": "bird"}},
            "spec": {"selector": {}, "template": {"spec": pod}}});
        plan_migration(&ClusterView::new(cluster), &[daemonset], &[].into()).is_safe()
    };
    assert!(!is_safe(&cluster, json!([])));
    assert!(is_safe(&cluster, json!([{"operator": "Exists"}])));

    // The sessions have begun to move, and node a still lacks its label.
    agent_status(&mut cluster, 1).routing_daemon = Some(crds::lbnode::RoutingDaemon::default());
    assert!(!is_safe(&cluster, json!([{"operator": "Exists"}])));
    agent_status(&mut cluster, 0).routing_daemon = Some(crds::lbnode::RoutingDaemon::default());
    assert!(is_safe(&cluster, json!([{"operator": "Exists"}])));
}

#[test]
fn finished_move_fails_if_no_node_holds_the_vip() {
    let moved = [MigratedServices {
        services: vec!["default/api".to_owned()],
        addresses: Vec::new(),
        announced: "10.9.0.1 routed".to_owned(),
        outage: MeasuredOutage::Overlapping,
        reachability: None,
    }];
    for (node, has_problem) in [(EXCLUDED_NODE, true), (TAINTED_NODE, false)] {
        let cluster = cluster_with_api("Local", &["a"], true, &[BGP_CONFIG, node]);
        let problem = find_unheld_vip(&ClusterView::new(&cluster), &moved);
        assert_eq!(problem.is_some(), has_problem, "{problem:?}");
    }
}
