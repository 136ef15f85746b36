//! Routed addresses: which nodes have them, aggregated routes, and installations without agents.

use crds::lbnode::{DsrReason, DsrStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::commands::{bgp, check, drain, explain, status};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{
    agent_status, cluster_with, codes_and_objects, election_flags, empty_cluster, finding_message, parse_input,
    render_table,
};
use crate::traffic::{add_traffic, list_problems, second_line, with_counters};

const LOCAL_SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: new},
    spec: {type: LoadBalancer, externalTrafficPolicy: Local, ports: [{port: 80}]}}";

const WHOLE_SUBNET: &str = ", aggregation: default";

pub(crate) fn routed_group(pool_fields: &str, spec_fields: &str) -> String {
    format!(
        "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: default, namespace: purelb}},
          spec: {{remote: {{v4pool: {{pool: 10.9.0.0/24, subnet: 10.9.0.0/24{pool_fields}}}}}{spec_fields}}}}}"
    )
}

/// `web` has 10.9.0.1, the policy Local and a Pod on node a. All nodes have some routed address.
pub(crate) fn cluster_with_group(group: &str) -> ClusterSnapshot {
    let service = "{kind: Service, metadata: {name: web},
        spec: {type: LoadBalancer, clusterIP: 10.96.0.1, externalTrafficPolicy: Local, ports: [{port: 80}]},
        status: {loadBalancer: {ingress: [{ip: 10.9.0.1}]}, conditions: [{type: purelb.io/Granted, status: 'True',
            reason: Remote, message: 10.9.0.1 from default, lastTransitionTime: '2026-01-01T11:00:00Z'}]}}";
    let mut cluster = cluster_with(&[group, service]);
    for index in 0..3 {
        let status = agent_status(&mut cluster, index);
        (status.routed, status.routing_daemon) = (1, Some(crds::lbnode::RoutingDaemon::default()));
    }
    cluster
}

fn codes(cluster: &ClusterSnapshot) -> Vec<&'static str> {
    codes_and_objects(cluster).into_iter().map(|(code, _)| code).collect()
}

fn explain_web(cluster: &ClusterSnapshot) -> String {
    render_table(&explain::explain_target(&ClusterView::new(cluster), "web", "default").unwrap())
}

#[test]
fn explain_counts_only_nodes_with_the_address() {
    let output = explain_web(&cluster_with_group(&routed_group(", aggregation: /32", "")));
    assert!(output.contains("routed, advertised by 1 node\n"), "{output}");
}

#[test]
fn aggregated_route_with_policy_local_is_reported() {
    assert_eq!(
        codes(&cluster_with_group(&routed_group(", aggregation: /32", ""))),
        [""; 0]
    );
    assert_eq!(
        codes(&cluster_with_group(&routed_group(", aggregation: /30", ""))),
        ["PLB438"]
    );
    assert_eq!(
        codes(&cluster_with_group(&routed_group(
            WHOLE_SUBNET,
            ", directServerReturn: false"
        ))),
        ["PLB437"]
    );

    let mut cluster = cluster_with_group(&routed_group(WHOLE_SUBNET, ""));
    let beside_ebpf = DsrStatus::inactive(DsrReason::NoKubeProxy, "eBPF");
    agent_status(&mut cluster, 1).forwarding = Some(beside_ebpf);
    assert_eq!(codes(&cluster), ["PLB437"]);

    let mut cluster = cluster_with_group(&routed_group(WHOLE_SUBNET, ""));
    let entry = json!([{"ip": "10.9.0.1", "reason": "PodsOutOfReach", "message": "connections are lost"}]);
    agent_status(&mut cluster, 1).unannounced = serde_json::from_value(entry).unwrap();
    assert_eq!(codes(&cluster), ["PLB437"]);
}

#[test]
fn check_of_files_reports_aggregated_route_beforehand() {
    let without_forwarding = routed_group(WHOLE_SUBNET, ", directServerReturn: false");
    let plain = routed_group(WHOLE_SUBNET, "");
    for (installed, files, expected) in [
        (None, format!("{without_forwarding}\n---\n{LOCAL_SERVICE}"), "PLB437"),
        (None, format!("{plain}\n---\n{LOCAL_SERVICE}"), "PLB438"),
        (Some(&*plain), without_forwarding.clone(), "PLB437"),
        (Some(&*without_forwarding), LOCAL_SERVICE.to_owned(), "PLB437"),
    ] {
        let cluster = installed.map_or_else(empty_cluster, cluster_with_group);
        let manifests = CheckedManifests::from_documents(&parse_input(&files).unwrap());
        let output = render_table(&check::check_manifests(
            &ClusterView::new(&cluster),
            &manifests,
            "default",
        ));
        assert!(
            output.contains(expected) && output.contains("aggregation: /32"),
            "{output}"
        );
    }
}

#[test]
fn installation_without_agents_has_no_error() {
    for has_old_lbnodes in [false, true] {
        let mut cluster = cluster_with_group(&routed_group("", ""));
        let container = json!({"name": "allocator", "env": [{"name": "PURELB_AGENTS", "value": "false"}]});
        let deployment = json!({"spec": {"selector": {}, "template": {"spec": {"containers": [container]}}}});
        cluster.allocator_deployment = serde_json::from_value(deployment).unwrap();
        cluster.agent_daemonset = None;
        cluster.agent_configs.clear();
        for index in 0..3 {
            agent_status(&mut cluster, index).withdrawn = true;
        }
        cluster.lbnodes.retain(|_| has_old_lbnodes);

        assert_eq!(codes(&cluster), ["PLB111"]);
        let view = ClusterView::new(&cluster);
        let summary = status::summarize_cluster(&view);
        assert!(summary.is_settled());
        for output in [
            render_table(&summary),
            render_table(&check::check_cluster(&view)),
            explain_web(&cluster),
        ] {
            assert!(output.contains("another program"), "{output}");
            assert!(
                !output.contains("is announced") && !output.contains("gossip"),
                "{output}"
            );
        }
    }
}

/// Only the nodes with these indices have a routing daemon, whose session is established.
pub(crate) fn run_daemons_on(cluster: &mut ClusterSnapshot, nodes: &[usize]) {
    let daemon = json!({"name": "bird", "established": "1/1",
        "sessions": [{"neighbor": "10.0.0.254", "state": "Established"}]});
    for index in 0..3 {
        agent_status(cluster, index).routing_daemon = nodes
            .contains(&index)
            .then(|| serde_json::from_value(daemon.clone()).unwrap());
        election_flags(cluster, index).no_routing_daemon = !nodes.contains(&index);
    }
}

fn filter_range_on(cluster: &mut ClusterSnapshot, node: usize) {
    let entry = json!([{"ip": "10.9.0.1-10.9.0.9", "reason": "NotExported", "message": "the filter drops it"}]);
    agent_status(cluster, node).unadvertised = serde_json::from_value(entry).unwrap();
}

#[test]
fn unadvertised_range_is_explained_only_if_it_is_on_the_pods_node() {
    for (node, is_affected) in [(0, true), (1, false)] {
        let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
        run_daemons_on(&mut cluster, &[0, 1, 2]);
        filter_range_on(&mut cluster, node);
        let text = explain_web(&cluster);
        assert_eq!(text.contains("the filter drops it"), is_affected, "{text}");
    }
}

#[test]
fn drain_sees_that_the_other_daemon_advertises_nothing() {
    let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
    add_routed_cluster_service(&mut cluster);
    cluster.services[0].spec.as_mut().unwrap().external_traffic_policy = None;
    run_daemons_on(&mut cluster, &[0, 1]);
    let predicts_outage = |cluster: &ClusterSnapshot| drain::predict_outage(&ClusterView::new(cluster), "a").unwrap();

    filter_range_on(&mut cluster, 1);
    assert_eq!(predicts_outage(&cluster), None);
    election_flags(&mut cluster, 1).advertises_nothing = true;
    assert!(predicts_outage(&cluster).is_some());
}

#[test]
fn pod_on_node_without_daemon_gets_a_warning() {
    for aggregation in [", aggregation: /32", ""] {
        let mut cluster = with_counters(cluster_with_group(&routed_group(aggregation, "")));
        run_daemons_on(&mut cluster, &[1]);
        // The node also counts its own Pods' requests, which need no route.
        add_traffic(&mut cluster, "a", [5, 5, 0]);
        let message = finding_message(&cluster, "PLB450");
        assert!(
            message.contains("only on a,") && message.contains("bird.tolerations"),
            "{message}"
        );
        assert!(second_line(&explain_web(&cluster)).contains("bird.tolerations"));
        assert!(list_problems(&cluster).contains("routing daemon"));
        assert!(check::check_cluster(&ClusterView::new(&cluster)).is_healthy(false));

        // If there is no other Service, an agent of 0.13.0 doesn't query the daemon.
        let status = agent_status(&mut cluster, 1);
        (status.routed, status.routing_daemon) = (0, Some(crds::lbnode::RoutingDaemon::default()));
        assert!(!codes(&cluster).contains(&"PLB450"), "BGP is not configured");
        let bgp = json!({"as": 64515, "neighbors": [{"address": "10.0.0.254", "as": 64512}]});
        cluster.agent_configs[0].spec.bgp = serde_json::from_value(bgp).unwrap();
        assert!(codes(&cluster).contains(&"PLB450"));
    }
}

#[test]
fn dead_node_is_blamed_only_if_it_may_have_advertised_the_vip() {
    for (daemons, step) in [(&[][..], "PLB306"), (&[0, 1, 2], "Check node c")] {
        let mut cluster = with_counters(cluster_with_group(&routed_group(", aggregation: /32", "")));
        run_daemons_on(&mut cluster, daemons);
        for survivor in [0, 1] {
            let status = agent_status(&mut cluster, survivor);
            (status.members, status.dead_nodes) = (2, vec!["c".to_owned()]);
        }
        let text = explain_web(&cluster);
        assert!(second_line(&text).starts_with(step), "{text}");
    }
}

/// Adds a `Cluster` Service, which accounts for the one VIP that each agent reports.
fn add_routed_cluster_service(cluster: &mut ClusterSnapshot) {
    let web = serde_json::to_string(&cluster.services[0]).unwrap();
    let other = web.replace(".0.1\"", ".0.2\"").replace(".0.1 ", ".0.2 ");
    let mut other: k8s_openapi::api::core::v1::Service = serde_json::from_str(&other).unwrap();
    other.metadata.name = Some("other".to_owned());
    other.spec.as_mut().unwrap().external_traffic_policy = None;
    cluster.services.push(other);
    agent_status(cluster, 1).routed = 1;
}

#[test]
fn stopped_agent_that_kept_its_routes_degrades_local_services() {
    type Change = fn(&mut ClusterSnapshot);
    let changes: [(Change, bool); 6] = [
        (|_| {}, true),
        (add_routed_cluster_service, false),
        (|cluster| agent_status(cluster, 1).routed = 0, false),
        (
            |cluster| agent_status(cluster, 0).dead_nodes = vec!["b".to_owned()],
            false,
        ),
        (
            |cluster| cluster.services[0].spec.as_mut().unwrap().external_traffic_policy = None,
            false,
        ),
        (
            |cluster| cluster.services[0].metadata.creation_timestamp = Some(Time(cluster.now)),
            false,
        ),
    ];
    for (index, (change, is_degraded)) in changes.into_iter().enumerate() {
        let mut cluster = with_counters(cluster_with_group(&routed_group(", aggregation: /32", "")));
        run_daemons_on(&mut cluster, &[0, 1, 2]);
        agent_status(&mut cluster, 1).withdrawn = true;
        change(&mut cluster);

        let text = explain_web(&cluster);
        let reports = [
            codes(&cluster).contains(&"PLB451"),
            second_line(&text).contains("ip address flush dev kube-lb0"),
            text.contains("advertised by 2 nodes, 1 without a running agent"),
            list_problems(&cluster).contains("default/web"),
        ];
        assert_eq!(reports, [is_degraded; 4], "change {index}: {text}");
    }
}

#[test]
fn steps_for_routed_vips_name_the_router() {
    let mut cluster = with_counters(cluster_with_group(&routed_group(", aggregation: /32", "")));
    run_daemons_on(&mut cluster, &[0, 1, 2]);
    assert!(second_line(&explain_web(&cluster)).contains("import filter"));

    add_traffic(&mut cluster, "a", [30, 180, 0]);
    assert!(second_line(&explain_web(&cluster)).contains("clients in the node subnet"));
}

#[test]
fn session_that_is_down_explains_no_packets_but_no_refusals() {
    let mut cluster = with_counters(cluster_with_group(&routed_group(", aggregation: /32", "")));
    run_daemons_on(&mut cluster, &[0, 1, 2]);
    for (node, holds_vip) in [(1, false), (0, true)] {
        agent_status(&mut cluster, node)
            .routing_daemon
            .as_mut()
            .unwrap()
            .sessions[0]
            .state = "Idle".into();
        assert_eq!(
            second_line(&explain_web(&cluster)).contains("not established"),
            holds_vip
        );
    }

    assert!(
        explain::explain_target(&ClusterView::new(&cluster), "web", "default")
            .unwrap()
            .is_healthy()
    );

    add_traffic(&mut cluster, "a", [30, 0, 30]);
    let text = explain_web(&cluster);
    assert!(
        second_line(&text).contains("Pods listen") && text.contains("PLB209"),
        "{text}"
    );
}

#[test]
fn link_local_gateway_is_named_as_a_cause() {
    for (neighbor, address, has_advice) in [
        (json!({"address": "gateway", "as": 2}), "fe80::1%eth0", true),
        (json!({"address": "gateway", "as": 2}), "10.0.0.254", false),
        (json!({"interface": "eth0", "as": 2}), "fe80::1%eth0", false),
    ] {
        let mut cluster = with_counters(cluster_with_group(&routed_group(", aggregation: /32", "")));
        run_daemons_on(&mut cluster, &[0, 1, 2]);
        cluster.agent_configs[0].spec.bgp = serde_json::from_value(json!({"as": 1, "neighbors": [neighbor]})).unwrap();
        let session = &mut agent_status(&mut cluster, 0).routing_daemon.as_mut().unwrap().sessions[0];
        (session.neighbor, session.state) = (address.into(), "Idle".into());

        let text = explain_web(&cluster);
        assert!(text.contains("not established"), "{text}");
        assert_eq!(text.contains("accept neighbours in fe80::/64"), has_advice, "{text}");
    }
}

#[test]
fn bfd_that_stays_down_gets_a_note() {
    for (details, state, has_note) in [
        ("{}", "unknown", false),
        ("{bfdSessions: []}", "off", false),
        ("{bfdSessions: [{neighbor: 10.0.0.254, up: true}]}", "up", false),
        ("{bfdSessions: [{neighbor: 10.0.0.254, downSeconds: 3}]}", "down", false),
        ("{bfdSessions: [{neighbor: 10.0.0.254, downSeconds: 30}]}", "down", true),
    ] {
        let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
        run_daemons_on(&mut cluster, &[0, 1, 2]);
        let parsed = serde_saphyr::from_str(details).unwrap();
        cluster.program_states.agents.insert("a".to_owned(), parsed);

        let view = ClusterView::new(&cluster);
        let table = render_table(&bgp::list_sessions(&view, None));
        assert!(table.contains(&format!("Established  {state}")), "{table}");
        assert_eq!(codes(&cluster).contains(&"PLB231"), has_note, "{details}");
        assert!(check::check_cluster(&view).is_healthy(true));
    }
}

#[test]
fn vip_with_another_route_needs_no_daemon() {
    let only_a = ", nodeSelector: {matchLabels: {edge: a}}";
    for (daemons, selector) in [(&[][..], ""), (&[0], ""), (&[1, 2], only_a)] {
        let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", selector));
        cluster.nodes[0]
            .metadata
            .labels
            .get_or_insert_default()
            .insert("edge".into(), "a".into());
        run_daemons_on(&mut cluster, daemons);
        assert!(!codes(&cluster).contains(&"PLB450"), "{daemons:?}");
    }

    let mut cluster = cluster_with_group(&routed_group(WHOLE_SUBNET, ""));
    run_daemons_on(&mut cluster, &[1]);
    let neighbor = json!(cluster.services[0])
        .to_string()
        .replace(".0.1", ".0.2")
        .replace("web", "other");
    cluster
        .services
        .push(serde_json::from_str(&neighbor.replace("Local", "Cluster")).unwrap());
    assert!(!codes(&cluster).contains(&"PLB450"), "another VIP's route covers it");
}

#[test]
fn preinstall_check_lists_groups_that_get_host_routes() {
    for (spec, is_listed) in [
        ("remote: {v4pool: {pool: 10.9.0.0/25, subnet: 10.9.0.0/24}}", true),
        ("remote: {v6pool: {pool: 'fd00:9::/112', subnet: 'fd00:9::/64'}}", true),
        (
            "remote: {v4pool: {pool: 10.9.0.0/25, subnet: 10.9.0.0/24, aggregation: default}}",
            false,
        ),
        ("remote: {v4pool: {pool: 10.9.0.1/32, subnet: 10.9.0.1/32}}", false),
        ("remote: {v4pool: {pool: 10.9.0.0/25}}", false),
        ("local: {v4pool: {pool: 10.9.0.0/25, subnet: 10.9.0.0/24}}", false),
    ] {
        let group = format!(
            "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: routed, namespace: purelb}},
              spec: {{{spec}}}}}"
        );
        let mut cluster = cluster_with(&[&group]);
        cluster.lbnodes.clear();
        let text = render_table(&check::check_before_install(&ClusterView::new(&cluster)));
        assert_eq!(text.contains("PLB116"), is_listed, "{spec}: {text}");
    }
}

#[test]
fn pool_in_part_of_its_subnet_gets_a_note() {
    let halves = "v4pools: [{pool: 10.9.0.0/25, subnet: 10.9.0.0/24, aggregation: default}, \
                  {pool: 10.9.0.128/25, subnet: 10.9.0.0/24}]";
    for (pools, expected) in [
        ("v4pool: {pool: 10.9.0.0/25, subnet: 10.9.0.0/24}", false),
        (
            "v4pool: {pool: 10.9.0.128/25, subnet: 10.9.0.0/24, aggregation: default}",
            true,
        ),
        (
            "v6pool: {pool: 'fd00:9::/112', subnet: 'fd00:9::/64', aggregation: default}",
            true,
        ),
        (
            "v4pool: {pool: 10.9.0.0/25, subnet: 10.9.0.0/24, aggregation: /32}",
            false,
        ),
        (
            "v4pool: {pool: 10.9.0.1-10.9.0.254, subnet: 10.9.0.0/24, aggregation: default}",
            false,
        ),
        (halves, false),
    ] {
        let group = format!(
            "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: routed, namespace: purelb}},
              spec: {{remote: {{{pools}}}}}}}"
        );
        assert_eq!(codes(&cluster_with(&[&group])).contains(&"PLB314"), expected, "{pools}");

        let manifests = CheckedManifests::from_documents(&parse_input(&group).unwrap());
        let report = check::check_manifests(&ClusterView::new(&empty_cluster()), &manifests, "default");
        assert_eq!(render_table(&report).contains("PLB314"), expected, "{pools}");
    }
}

#[test]
fn node_whose_netmask_covers_a_remote_pool_is_named_unless_outvoted() {
    let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
    agent_status(&mut cluster, 2).interfaces[0]
        .subnets
        .push("10.0.0.103/8".into());
    assert!(!codes(&cluster).contains(&"PLB315"), "two nodes outvote it");
    assert!(explain_web(&cluster).contains("routed"));

    agent_status(&mut cluster, 0).interfaces[0].subnets = vec!["192.168.0.101/24".into()];
    assert!(finding_message(&cluster, "PLB315").contains("of c (10.0.0.103/8 on eth0)."));
    assert!(explain_web(&cluster).contains("PLB315"));

    for index in 0..2 {
        agent_status(&mut cluster, index).interfaces[0].subnets = vec![format!("10.0.0.10{}/8", index + 1)];
    }
    assert!(!codes(&cluster).contains(&"PLB315"), "the pool is in the node subnet");
}

#[test]
fn remote_pool_in_the_subnet_of_most_nodes_is_no_mistake() {
    let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
    run_daemons_on(&mut cluster, &[0, 1, 2]);
    for (index, is_reported) in [(0, true), (1, false)] {
        agent_status(&mut cluster, index).interfaces[0].subnets = vec![format!("10.9.0.20{index}/24")];
        assert_eq!(codes(&cluster).contains(&"PLB315"), is_reported);
    }

    run_daemons_on(&mut cluster, &[]);
    for index in 0..2 {
        agent_status(&mut cluster, index).interfaces[0].subnets = vec![format!("10.9.1.20{index}/16")];
    }
    assert!(!codes(&cluster).contains(&"PLB315"), "the pool is for layer 2");
}

#[test]
fn drain_warns_if_next_hops_span_subnets() {
    for (address_of_c, daemons, expected) in [
        ("10.0.0.103/16", &[0, 1, 2][..], false),
        ("10.1.0.103/16", &[0, 1, 2], true),
        ("10.1.0.103/16", &[], true),
        ("10.1.0.103/16", &[0, 1], false),
        ("10.1.0.103/16", &[1, 2], false),
    ] {
        let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
        cluster.services[0].spec.as_mut().unwrap().external_traffic_policy = None;
        agent_status(&mut cluster, 2).interfaces[0].subnets = vec![address_of_c.into()];
        run_daemons_on(&mut cluster, daemons);

        let warning = drain::broken_connections_warning(&ClusterView::new(&cluster), "a");
        assert_eq!(warning.is_some(), expected, "{address_of_c}, {daemons:?}: {warning:?}");
    }
}

#[test]
fn explain_and_drain_know_whether_a_tunnel_joins_the_subnets() {
    let mut cluster = cluster_with_group(&routed_group(", aggregation: /32", ""));
    assert!(!explain_web(&cluster).contains("subnets"));

    // Only node a has a Pod, but the first one on node c would move connections.
    agent_status(&mut cluster, 2).interfaces[0].subnets = vec!["10.1.0.103/16".into()];
    assert!(explain_web(&cluster).contains("lbnodeagent.rackTunnel"));

    cluster.services[0].spec.as_mut().unwrap().external_traffic_policy = None;
    let check = |cluster: &ClusterSnapshot, text: &str, warns: bool| {
        let output = explain_web(cluster);
        assert!(output.contains(text) && !output.contains("rackTunnel"), "{output}");
        let warning = drain::broken_connections_warning(&ClusterView::new(cluster), "a");
        assert_eq!(warning.is_some(), warns, "{warning:?}");
    };
    let with_tunnel = DsrStatus {
        tunnel: true,
        ..DsrStatus::active()
    };
    for index in 0..2 {
        agent_status(&mut cluster, index).forwarding = Some(with_tunnel.clone());
    }
    check(&cluster, "the tunnel doesn't work on c,", true);
    agent_status(&mut cluster, 2).forwarding = Some(with_tunnel);
    check(&cluster, "open connections survive", false);
    agent_status(&mut cluster, 1).problems = vec![crds::problem::ProblemReason::Tunnel.with_message("blocked")];
    check(&cluster, "the tunnel doesn't work on b,", true);
}
