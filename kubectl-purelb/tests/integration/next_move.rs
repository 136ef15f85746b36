//! `check` warns of what would fail at the next drain or failover, and is calm about a planned one.

use crds::lbnode::{DsrReason, DsrStatus, Interface, RoutingDaemon};
use kubectl_purelb::cluster::pod_sample::PodSample;
use kubectl_purelb::cluster::snapshot::{ClusterSnapshot, FailedRead};
use kubectl_purelb::commands::{bgp, check, nodes, status, vips};
use kubectl_purelb::finding::{Severity, collect_findings};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{
    agent_status, assert_linear_in_vips, cluster_with, finding_message, healthy_cluster, render_table,
};
use crate::routed_addresses::{cluster_with_group, routed_group, run_daemons_on};

type Change = fn(&mut ClusterSnapshot);

const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

fn severities(cluster: &ClusterSnapshot) -> Vec<(&'static str, Severity)> {
    let findings = collect_findings(&ClusterView::new(cluster));
    findings.iter().map(|it| (it.code.name(), it.severity)).collect()
}

fn check_text(cluster: &ClusterSnapshot) -> String {
    render_table(&check::check_cluster(&ClusterView::new(cluster)))
}

fn label(cluster: &mut ClusterSnapshot, node: usize, key: &str) {
    let labels = cluster.nodes[node].metadata.labels.get_or_insert_default();
    labels.insert(key.to_owned(), String::new());
}

fn taint(cluster: &mut ClusterSnapshot, node: usize) {
    cluster.nodes[node].spec =
        serde_json::from_value(json!({"taints": [{"key": "edge", "effect": "NoSchedule"}]})).ok();
}

fn select_a_and_b(cluster: &mut ClusterSnapshot) {
    label(cluster, 0, "edge");
    label(cluster, 1, "edge");
    cluster.groups[0].spec.node_selector = serde_json::from_value(json!({"matchLabels": {"edge": ""}})).ok();
}

fn set_policy(cluster: &mut ClusterSnapshot, policy: &str) {
    cluster.services[0].spec.as_mut().unwrap().external_traffic_policy = Some(policy.to_owned());
}

fn move_to_subnet(cluster: &mut ClusterSnapshot, node: usize, address: &str) {
    agent_status(cluster, node).interfaces[0].subnets = vec![address.to_owned()];
}

/// All nodes share a management network, but c isn't in the pool's subnet.
fn cluster_without_link(local_fields: &str) -> ClusterSnapshot {
    let mut cluster = cluster_with(&[&format!(
        "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb}},
          spec: {{local: {{v4pool: {{pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}}{local_fields}}}}}}}"
    )]);
    agent_status(&mut cluster, 2).interfaces.clear();
    for node in 0..3 {
        agent_status(&mut cluster, node).interfaces.push(Interface {
            name: "mgmt0".to_owned(),
            subnets: vec![format!("172.16.0.{}/24", node + 1)],
            ..Interface::default()
        });
    }
    cluster
}

/// The `Local` Service has its Pod on a, and the other nodes have no routed VIP.
fn routed_cluster() -> ClusterSnapshot {
    let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
    run_daemons_on(&mut cluster, &[0, 1, 2]);
    agent_status(&mut cluster, 1).routed = 0;
    agent_status(&mut cluster, 2).routed = 0;
    cluster
}

fn daemon_of_c(cluster: &mut ClusterSnapshot) -> &mut RoutingDaemon {
    agent_status(cluster, 2).routing_daemon.as_mut().unwrap()
}

#[test]
fn node_without_the_groups_link_is_named_unless_that_is_intended() {
    let intentions: [Change; 4] = [
        select_a_and_b,
        |cluster| taint(cluster, 2),
        |cluster| (0..2).for_each(|node| taint(cluster, node)),
        |cluster| {
            label(cluster, 2, EXCLUDE_LABEL);
            agent_status(cluster, 2).withdrawn = true;
        },
    ];
    for (fields, lacking) in [
        (", interface: eth0", "interface eth0 on c,"),
        ("", "in 10.0.0.0/16 on c,"),
    ] {
        let mut cluster = cluster_without_link(fields);
        assert_eq!(severities(&cluster), [("PLB234", Severity::Warning)]);
        set_policy(&mut cluster, "Local");
        let message = finding_message(&cluster, "PLB234");
        assert!(
            message.contains(lacking) && message.contains("default/web"),
            "{message}"
        );

        for (index, change) in intentions.iter().enumerate() {
            let mut cluster = cluster.clone();
            change(&mut cluster);
            assert_eq!(severities(&cluster), [], "intention {index}");
        }
    }
}

#[test]
fn node_in_another_rack_matters_only_to_local_services_and_sole_owners() {
    let mut cluster = healthy_cluster();
    move_to_subnet(&mut cluster, 2, "10.1.0.3/16");
    assert_eq!(severities(&cluster), []);

    set_policy(&mut cluster, "Local");
    assert!(finding_message(&cluster, "PLB234").contains("on c, so default/web"));

    set_policy(&mut cluster, "Cluster");
    move_to_subnet(&mut cluster, 1, "10.1.0.2/16");
    assert!(finding_message(&cluster, "PLB234").contains("no node can take over the VIPs from a"));
}

#[test]
fn pods_that_cannot_move_to_another_rack_are_not_at_risk() {
    let mut cluster = healthy_cluster();
    move_to_subnet(&mut cluster, 2, "10.1.0.3/16");
    set_policy(&mut cluster, "Local");
    let sample = PodSample {
        placements: serde_json::from_value(json!([{"containers": [], "nodeSelector": {"edge": ""}}])).unwrap(),
        ..PodSample::default()
    };
    cluster.pod_samples = [(crds::ServiceKey::new("default", "web"), sample)].into();
    label(&mut cluster, 0, "edge");
    assert_eq!(severities(&cluster), []);

    label(&mut cluster, 2, "edge");
    assert_eq!(severities(&cluster), [("PLB234", Severity::Warning)]);
    assert!(!finding_message(&cluster, "PLB234").contains("Not checked"));

    // The plugin reads the Pods of only some Services.
    cluster.pod_samples.clear();
    let message = finding_message(&cluster, "PLB234");
    assert!(
        message.contains("Not checked: whether the Pods of 1 Service can run there"),
        "{message}"
    );
}

#[test]
fn missing_session_of_an_excluded_node_is_a_note_only_if_it_is_tainted() {
    let mut cluster = routed_cluster();
    daemon_of_c(&mut cluster).problem = Some("no program listens there".to_owned());
    label(&mut cluster, 2, EXCLUDE_LABEL);
    agent_status(&mut cluster, 2).withdrawn = true;
    assert!(severities(&cluster).contains(&("PLB210", Severity::Warning)));

    taint(&mut cluster, 2);
    assert!(severities(&cluster).iter().all(|(_, it)| *it == Severity::Note));
}

#[test]
fn idle_node_without_a_session_gets_a_warning_before_a_drain() {
    assert_eq!(severities(&routed_cluster()), []);

    let faults: [(Change, &str); 4] = [
        (|it| daemon_of_c(it).sessions[0].state = "Active".into(), "PLB209"),
        (
            |it| (daemon_of_c(it).sessions, daemon_of_c(it).problem) = (vec![], Some("it hung up".into())),
            "PLB210",
        ),
        (
            |it| (daemon_of_c(it).sessions, daemon_of_c(it).queried) = (vec![], true),
            "PLB234",
        ),
        (|it| run_daemons_on(it, &[0, 1]), "PLB234"),
    ];
    for (fault, code) in faults {
        let mut cluster = routed_cluster();
        fault(&mut cluster);
        assert_eq!(severities(&cluster), [(code, Severity::Warning)]);
        assert!(!check_text(&cluster).contains("of 3 routing daemons"), "{code}");

        let simulate = |node| render_table(&nodes::list_nodes(&ClusterView::new(&cluster), None, Some(node)).unwrap());
        assert!(simulate("a").contains("on c, so default/web"), "{}", simulate("a"));
        assert!(!simulate("b").contains("warning"), "{}", simulate("b"));

        select_a_and_b(&mut cluster);
        assert!(
            check::check_cluster(&ClusterView::new(&cluster)).is_healthy(true),
            "{code}"
        );
    }
}

#[test]
fn empty_neighbor_list_is_intended() {
    let mut cluster = routed_cluster();
    daemon_of_c(&mut cluster).sessions.clear();
    daemon_of_c(&mut cluster).queried = true;
    label(&mut cluster, 2, "quiet");
    let config = json!({"apiVersion": "purelb.io/v2", "kind": "LBNodeAgent",
        "metadata": {"name": "quiet", "namespace": "purelb"},
        "spec": {"nodeSelector": {"matchLabels": {"quiet": ""}}, "bgp": {"as": 1, "neighbors": []}}});
    cluster.agent_configs.push(serde_json::from_value(config).unwrap());
    assert_eq!(severities(&cluster), []);
}

#[test]
fn sessions_that_an_older_agent_did_not_query_are_not_counted() {
    let mut cluster = routed_cluster();
    daemon_of_c(&mut cluster).sessions.clear();

    let text = check_text(&cluster);
    assert!(text.contains("√ the sessions of 2 routing daemons"), "{text}");
    assert!(text.contains("not checked: the BGP sessions of c,"), "{text}");
    let summary = render_table(&status::summarize_cluster(&ClusterView::new(&cluster)));
    assert!(summary.contains("2/2 sessions, 1 node not checked"), "{summary}");
    assert!(!(text + &summary).contains("all is well"));
}

#[test]
fn routes_are_not_vouched_for_without_a_routing_daemon() {
    let mut cluster = routed_cluster();
    run_daemons_on(&mut cluster, &[]);
    cluster.network_plugins.has_calico_peers = true;
    let view = ClusterView::new(&cluster);

    let text = check_text(&cluster);
    assert!(
        !text.contains("is announced") && !text.contains("can announce"),
        "{text}"
    );
    assert!(text.contains("not checked: whether routers"), "{text}");
    assert!(render_table(&vips::list_vips(&view, &vips::VipFilter::default())).contains("routed, not checked"));
    assert!(render_table(&bgp::list_routes(&view, None)).contains("unknown"));
}

#[test]
fn failed_read_prevents_all_is_well() {
    let mut cluster = healthy_cluster();
    cluster.lbnodes.clear();
    cluster.failed_reads.push(FailedRead {
        resource: "lbnodes".to_owned(),
        reason: "forbidden".to_owned(),
    });
    let view = ClusterView::new(&cluster);

    for text in [check_text(&cluster), render_table(&status::summarize_cluster(&view))] {
        assert!(
            text.contains("no problem found, but not everything was checked"),
            "{text}"
        );
    }
    assert!(nodes::simulate_drain(&view, "a").is_err());
}

#[test]
fn node_with_the_tunnel_off_is_named_if_others_have_it_on() {
    for (with_tunnel, expected) in [(0, None), (2, Some("Node c")), (3, None)] {
        let mut cluster = routed_cluster();
        move_to_subnet(&mut cluster, 2, "10.1.0.3/16");
        for node in 0..3 {
            agent_status(&mut cluster, node).forwarding = Some(DsrStatus {
                tunnel: node < with_tunnel,
                ..DsrStatus::active()
            });
        }

        let findings = collect_findings(&ClusterView::new(&cluster));
        let finding = findings.iter().find(|it| it.code.name() == "PLB233");
        assert_eq!(finding.map(|it| it.object.as_str()), expected);
    }
}

#[test]
fn cilium_replacement_needs_pod_marking_with_three_nodes() {
    let marks_pods: Change = |cluster| {
        let container =
            json!({"name": "allocator", "env": [{"name": "PURELB_MARK_PODS_OF_DEAD_NODES", "value": "true"}]});
        let deployment = json!({"spec": {"selector": {}, "template": {"spec": {"containers": [container]}}}});
        cluster.allocator_deployment = serde_json::from_value(deployment).unwrap();
    };
    let cases: [(Change, bool); 4] = [
        (|_| {}, true),
        (marks_pods, false),
        (|cluster| cluster.nodes.truncate(2), false),
        (|cluster| cluster.network_plugins.cilium_mode = None, false),
    ];
    for (change, is_reported) in cases {
        let mut cluster = healthy_cluster();
        cluster.network_plugins.cilium_mode = Some("snat".to_owned());
        change(&mut cluster);

        let before = render_table(&check::check_before_install(&ClusterView::new(&cluster)));
        for text in [before, check_text(&cluster)] {
            assert_eq!(
                text.contains("allocator.markPodsOfDeadNodes=true"),
                is_reported,
                "{text}"
            );
        }
    }
}

#[test]
fn drained_node_that_is_off_is_only_a_note() {
    let cases: [(Change, _); 4] = [
        (|_| {}, ("PLB120", Severity::Note)),
        (
            |it| agent_status(it, 2).renewed = serde_json::from_value(json!("2026-01-01T11:00:00Z")).ok(),
            ("PLB120", Severity::Note),
        ),
        // A node that is always excluded can still run Pods.
        (|it| it.nodes[2].spec = None, ("PLB201", Severity::Error)),
        // The node is up, but a firewall blocks its gossip.
        (|it| agent_status(it, 2).members = 1, ("PLB201", Severity::Error)),
    ];
    for (change, expected) in cases {
        let mut cluster = healthy_cluster();
        label(&mut cluster, 2, EXCLUDE_LABEL);
        cluster.nodes[2].spec.get_or_insert_default().unschedulable = Some(true);
        agent_status(&mut cluster, 2).withdrawn = true;
        for peer in 0..2 {
            agent_status(&mut cluster, peer).members = 2;
        }
        change(&mut cluster);

        let mut found = severities(&cluster);
        found.dedup();
        assert_eq!(found, [expected]);
    }
}

#[test]
fn move_risks_take_linear_time() {
    assert_linear_in_vips(|cluster| {
        let mut cluster = cluster.clone();
        move_to_subnet(&mut cluster, 2, "172.16.0.3/24");
        for spec in cluster.services.iter_mut().flat_map(|service| &mut service.spec) {
            spec.external_traffic_policy = Some("Local".to_owned());
        }
        assert!(!ClusterView::new(&cluster).eviction_risks("n0").is_empty());
    });
}

#[test]
fn explain_says_that_only_the_owners_pods_serve_without_dsr() {
    let slice = "{kind: EndpointSlice, metadata: {name: web-2, labels: {kubernetes.io/service-name: web}},
        endpoints: [{nodeName: b, addresses: [10.244.1.2], conditions: {ready: true}}]}";
    let without_kube_proxy = DsrStatus::inactive(DsrReason::NoKubeProxy, "Cilium");
    for (dsr, is_said) in [(without_kube_proxy, true), (DsrStatus::active(), false)] {
        let mut cluster = cluster_with(&[slice]);
        set_policy(&mut cluster, "Local");
        agent_status(&mut cluster, 0).forwarding = Some(dsr);

        let text = crate::traffic::explain_web(&cluster);
        assert_eq!(text.contains("only the Pods on a get traffic"), is_said, "{text}");
    }
}
