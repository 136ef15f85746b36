//! Faults of the nodes, the network and one IP family, in the first two lines of `explain` and in the overviews.

use crds::Family::{self, V4, V6};
use crds::traffic::{FamilyTraffic, PortTraffic, TrafficCounts};
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::{explain, nodes, status, vips};
use kubectl_purelb::dashboard::data::build_dashboard;
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::fixtures::{
    agent_status, cluster_from, cluster_with, codes_and_objects, finding_message, healthy_cluster, objects_with,
    render_table,
};
use crate::traffic::{add_traffic, explain_web, health_of_web, list_problems, second_line, with_counters};

fn first_two_lines(cluster: &ClusterSnapshot) -> String {
    explain_web(cluster).lines().take(2).collect::<Vec<_>>().join("\n")
}

/// `web` has 10.0.0.1 and `PREFIX::1`, both on node a. All nodes have default routes.
pub(crate) fn dual_stack_cluster(prefix: &str) -> ClusterSnapshot {
    let group = format!(
        "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb}}, spec: {{local: {{
          v4pool: {{pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/16}},
          v6pool: {{pool: '{prefix}::1-{prefix}::9', subnet: '{prefix}::/64'}}}}}}}}"
    );
    let service = format!(
        "{{kind: Service, metadata: {{name: web}},
          spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, ipFamilies: [IPv4, IPv6], ports: [{{port: 80}}],
            ipFamilyPolicy: RequireDualStack}},
          status: {{loadBalancer: {{ingress: [{{ip: 10.0.0.1}}, {{ip: '{prefix}::1'}}]}},
            conditions: [{{type: purelb.io/Granted, status: 'True', reason: Local,
              message: '10.0.0.1 from default, {prefix}::1 from default', lastTransitionTime: '2026-01-01T11:00:00Z'}}]}}}}"
    );
    let mut cluster = with_counters(cluster_with(&[&group, &service]));
    for index in 0..3 {
        let status = agent_status(&mut cluster, index);
        status.interfaces[0].subnets.push(format!("{prefix}::10{index}/64"));
        (status.default_interface_v4, status.default_interface_v6) = (Some("eth0".into()), Some("eth0".into()));
    }

    let held = serde_json::from_value(json!({"ip": format!("{prefix}::1")})).unwrap();
    agent_status(&mut cluster, 0).announcing[0].addresses.push(held);
    cluster
}

/// Gives port 80 on node a these attempts, replies and refusals in each family's intervals, the newest first.
pub(crate) fn add_family_traffic(cluster: &mut ClusterSnapshot, families: &[(Family, &[[u64; 3]])]) {
    let to_counts = |&[attempts, answered, refused]: &[u64; 3]| TrafficCounts {
        attempts,
        answered,
        refused,
        ..TrafficCounts::default()
    };
    let sum = add_traffic(cluster, "a", [0; 3]);
    let mut entries = Vec::new();
    for &(family, intervals) in families.iter().filter(|(_, intervals)| !intervals.is_empty()) {
        let port = PortTraffic {
            last_minute: intervals.iter().map(to_counts).sum(),
            last_interval: to_counts(&intervals[0]),
            ..sum.clone()
        };
        (sum.last_minute, sum.last_interval) = (
            sum.last_minute + port.last_minute,
            sum.last_interval + port.last_interval,
        );
        let intervals = intervals.iter().map(|it| (it[0], it[1])).collect();
        entries.push(FamilyTraffic {
            family,
            port,
            intervals,
        });
    }

    let state = cluster.program_states.agents.entry("a".to_owned());
    state.or_default().traffic_by_family = Some(entries);
}

fn vip_states(cluster: &ClusterSnapshot) -> Vec<String> {
    let list = json!(vips::list_vips(&ClusterView::new(cluster), &vips::VipFilter::default()));
    let rows = list["vips"].as_array().unwrap().iter();
    rows.map(|row| row["state"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn split_brain_comes_before_its_symptoms() {
    for has_duplicate in [false, true] {
        let mut cluster = with_counters(healthy_cluster());
        add_traffic(&mut cluster, "a", [60, 60, 0]);
        for index in 0..3 {
            agent_status(&mut cluster, index).members = 1;
        }
        if has_duplicate {
            agent_status(&mut cluster, 0).duplicates =
                serde_saphyr::from_str("[{ip: 10.0.0.1, mac: '02:00:00:00:00:66'}]").unwrap();
        }

        let text = explain_web(&cluster);
        assert!(
            second_line(&text).contains("port 7934") && text.contains("PLB201"),
            "{text}"
        );
        assert!(!text.contains("another host"), "{text}");
        assert_eq!(health_of_web(&cluster)[0], "degraded");
        assert!(list_problems(&cluster).contains("split brain"));
    }
}

#[test]
fn node_fault_is_named_only_for_services_that_use_the_node() {
    let pod_on_b = "{kind: EndpointSlice, metadata: {name: web-1, labels: {kubernetes.io/service-name: web}}, \
        endpoints: [{nodeName: b, addresses: [10.244.1.2]}]}";
    for (node, demoted, is_named) in [
        (0, "", true),
        (1, "10.0.0.0/16", true),
        (2, "10.0.0.0/16", false),
        (1, "fd00::/64", false),
        (1, "192.168.0.0/24", false),
    ] {
        let mut cluster = with_counters(cluster_with(&[pod_on_b]));
        add_traffic(&mut cluster, "a", [60, 40, 0]);
        let status = agent_status(&mut cluster, node);
        status.problems =
            serde_saphyr::from_str("[{reason: CannotServe, message: The firewall drops packets}]").unwrap();
        status.demoted_subnets = demoted.split_whitespace().map(Into::into).collect();

        let text = first_two_lines(&cluster);
        assert!(text.contains("got no reply"), "{text}");
        assert_eq!(
            text.contains("The firewall drops"),
            is_named,
            "{node}, {demoted}: {text}"
        );
        let explanation = explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap();
        assert!(explanation.is_healthy(), "other nodes can serve: {node}, {demoted}");
    }
}

#[test]
fn dead_node_is_marked_but_not_blamed_for_other_services() {
    let mut cluster = with_counters(healthy_cluster());
    add_traffic(&mut cluster, "a", [60, 60, 0]);
    for survivor in [0, 1] {
        let status = agent_status(&mut cluster, survivor);
        (status.members, status.dead_nodes) = (2, vec!["c".to_owned()]);
    }

    let text = explain_web(&cluster);
    assert!(!text.contains("Problems") && text.contains("Standby:    b"), "{text}");
    let view = ClusterView::new(&cluster);
    assert!(!nodes::list_nodes(&view, Some("c"), None).unwrap().is_healthy());
    let dashboard = json!(build_dashboard(&view, "test"));
    assert_eq!(dashboard["nodes"][2]["unreachable"], true);
    assert_eq!(dashboard["header"]["agents"], 2);
}

#[test]
fn step_fits_the_counted_evidence() {
    let mut cluster = with_counters(healthy_cluster());
    let text = first_two_lines(&cluster);
    let parts = ["arping 10.0.0.1", "10.0.0.0/16", "Only 80/TCP is open,", "from nodes"];
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");

    cluster.services[0].spec.as_mut().unwrap().ports.as_mut().unwrap()[0].port = 53;
    assert!(first_two_lines(&cluster).contains("Only 53/TCP is open (no UDP)"));

    for (protocol, counts, parts, health) in [
        ("TCP", [5, 15, 0], ["didn't acknowledge", "gone offline"], "unknown"),
        ("TCP", [60, 40, 0], ["got no reply", "client and node IPs"], "degraded"),
    ] {
        let mut cluster = with_counters(healthy_cluster());
        add_traffic(&mut cluster, "a", counts).protocol = protocol.to_owned();
        let text = first_two_lines(&cluster);
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
        assert_eq!(health_of_web(&cluster)[0], health, "{text}");
    }
}

#[test]
fn working_service_gets_no_advice() {
    for (protocol, counts, observed, health) in [
        ("TCP", [60, 60, 0], "were answered", "healthy"),
        ("UDP", [213, 0, 0], "213 new flows, received 600 kB", "unknown"),
    ] {
        let mut cluster = with_counters(healthy_cluster());
        add_traffic(&mut cluster, "a", counts).protocol = protocol.to_owned();
        let text = explain_web(&cluster);
        assert!(first_two_lines(&cluster).contains(observed), "{text}");
        assert_eq!(second_line(&text), "", "{text}");
        assert_eq!(health_of_web(&cluster)[0], health, "{text}");
    }
}

#[test]
fn latest_attempts_show_a_repair_or_a_new_fault() {
    const IDLE: [u64; 3] = [0; 3];
    for (intervals, step, health) in [
        (
            [IDLE, [3, 3, 0], IDLE, [3, 0, 3]],
            "The latest 3 attempts were answered",
            "unknown",
        ),
        ([IDLE, [3, 0, 3], IDLE, [3, 3, 0]], "Check that every Pod", "degraded"),
        (
            [[2, 2, 0], [9, 5, 4], [9, 5, 4], [9, 5, 4]],
            "The latest 2 attempts were answered",
            "degraded",
        ),
        (
            [[15, 0, 15], [15, 0, 15], [15, 15, 0], IDLE],
            "The latest 30 attempts all failed",
            "degraded",
        ),
    ] {
        let mut cluster = with_counters(healthy_cluster());
        add_family_traffic(&mut cluster, &[(V4, &intervals)]);
        let text = explain_web(&cluster);
        assert!(second_line(&text).starts_with(step), "{text}");
        assert_eq!(health_of_web(&cluster)[0], health, "{text}");
    }
}

#[test]
fn each_family_is_judged_by_itself() {
    type Intervals = &'static [[u64; 3]];
    const BUSY: Intervals = &[[200, 200, 0]; 12];
    const REFUSED: Intervals = &[[3, 0, 3]; 12];
    const DROPPED: Intervals = &[[3, 0, 0]; 12];
    const RARELY_REFUSED: Intervals = &[[1, 0, 1]; 12];
    let rows: [(Intervals, Intervals, &str, [&str; 2]); 7] = [
        (BUSY, BUSY, "to 80/TCP were answered", ["ok", "ok"]),
        (BUSY, &[], "nothing arrived over IPv6", ["ok", "ok"]),
        (BUSY, &[[9, 8, 0]], "to 80/TCP were answered", ["ok", "announced"]),
        (BUSY, REFUSED, "not only to 0.0.0.0", ["ok", "IPv6 refused (36 of 36)"]),
        (
            BUSY,
            DROPPED,
            "IPv4 works, but 36 of 36",
            ["ok", "IPv6 no reply (36 of 36)"],
        ),
        (DROPPED, BUSY, "nodes' IPv4 routes", ["IPv4 no reply (36 of 36)", "ok"]),
        (
            RARELY_REFUSED,
            RARELY_REFUSED,
            "not only on localhost",
            ["refused (24 of 24)"; 2],
        ),
    ];
    for (ipv4, ipv6, part, states) in rows {
        let mut cluster = dual_stack_cluster("fd00");
        add_family_traffic(&mut cluster, &[(V4, ipv4), (V6, ipv6)]);
        let text = explain_web(&cluster);
        assert!(first_two_lines(&cluster).contains(part), "{text}");
        assert_eq!(vip_states(&cluster), states, "{text}");
        assert_eq!(
            codes_and_objects(&cluster).is_empty(),
            states[0] == "ok" && !states[1].contains('('),
            "{text}"
        );
    }
}

#[test]
fn failing_family_is_named_in_every_view_unless_agents_are_old() {
    let mut cluster = dual_stack_cluster("fd00");
    add_family_traffic(&mut cluster, &[(V4, &[[3, 3, 0]; 12]), (V6, &[[3, 0, 3]; 12])]);
    let view = ClusterView::new(&cluster);
    assert!(finding_message(&cluster, "PLB449").contains("over IPv6"));
    assert!(render_table(&status::summarize_cluster(&view)).contains("default/web (IPv6 refused)"));
    assert!(explain_web(&cluster).contains("80/TCP IPv6  a"));
    assert_eq!(
        build_dashboard(&view, "test").traffic.services["default/web"].failed_family,
        Some(V6)
    );

    cluster.program_states.agents.get_mut("a").unwrap().traffic_by_family = None;
    assert_eq!(vip_states(&cluster), ["refused (36 of 72)"; 2]);
}

#[test]
fn missing_ipv6_default_route_matters_only_for_global_vips() {
    for (prefix, nodes_without_route, is_reported) in
        [("2001:db8", 3, true), ("2001:db8", 2, false), ("fd00", 3, false)]
    {
        let mut cluster = dual_stack_cluster(prefix);
        for index in 0..nodes_without_route {
            agent_status(&mut cluster, index).default_interface_v6 = None;
        }
        let codes = codes_and_objects(&cluster);
        assert_eq!(
            codes.iter().any(|(code, _)| *code == "PLB230"),
            is_reported,
            "{codes:?}"
        );
        assert_eq!(vip_states(&cluster)[1] != "ok", is_reported);
        assert_eq!(vip_states(&cluster)[0], "ok");

        add_family_traffic(&mut cluster, &[(V4, &[[9, 9, 0]; 12]), (V6, &[[3, 0, 0]; 12])]);
        assert_eq!(first_two_lines(&cluster).contains("accept_ra=2"), is_reported);
    }
}

#[test]
fn unready_pods_differ_from_none_and_fail_only_with_clients() {
    for (endpoints, step) in [
        ("[]", "matches no running Pod"),
        (
            "[{nodeName: a, addresses: [10.244.0.2], conditions: {ready: false}}]",
            "not ready",
        ),
    ] {
        let slice = format!(
            "{{kind: EndpointSlice, metadata: {{name: web-1, labels: {{kubernetes.io/service-name: web}}}}, \
             endpoints: {endpoints}}}"
        );
        let mut cluster = with_counters(cluster_with(&[&slice]));
        assert!(second_line(&explain_web(&cluster)).contains(step));
        assert_eq!(health_of_web(&cluster), ["degraded"; 2]);

        add_traffic(&mut cluster, "a", [3, 0, 0]);
        assert_eq!(health_of_web(&cluster), ["failing"; 2]);
    }
}

#[test]
fn step_for_a_missing_group_says_what_to_create() {
    for (annotations, has_other_group, step) in [
        (
            "",
            false,
            "Create a ServiceGroup named default in namespace purelb: see",
        ),
        (
            "",
            true,
            "Create a ServiceGroup named default in namespace purelb, or name another",
        ),
        (
            "purelb.io/service-group: dmz",
            true,
            "Correct the annotation purelb.io/service-group, or create",
        ),
    ] {
        let service = format!(
            "{{kind: Service, metadata: {{name: web, annotations: {{{annotations}}}}}, \
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{{port: 80}}]}}}}"
        );
        let mut objects = objects_with(&[&service]);
        objects.retain(|object| has_other_group || object["kind"] != "ServiceGroup");
        for group in objects.iter_mut().filter(|object| object["kind"] == "ServiceGroup") {
            group["metadata"]["name"] = "lan".into();
        }

        let text = explain_web(&cluster_from(objects));
        assert!(second_line(&text).starts_with(step), "{text}");
    }
}
