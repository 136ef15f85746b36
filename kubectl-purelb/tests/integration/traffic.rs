//! The agents' traffic counters in `explain`, `check`, `status` and the dashboards.

use std::collections::BTreeSet;

use crds::state::AgentState;
use crds::traffic::{PortTraffic, Traffic, TrafficCounts};
use kube::ResourceExt;
use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::commands::{check, explain, status, vips};
use kubectl_purelb::dashboard::data::build_dashboard;
use kubectl_purelb::dashboard::top::TopScreen;
use kubectl_purelb::view::ClusterView;
use serde_json::{Value, json};

use crate::fixtures::{
    agent_status, cluster_from, cluster_with, codes_and_objects, finding_message, healthy_cluster, is_sanitized,
    objects_with, render_table,
};
use crate::network_faults::add_family_traffic;
use crate::top::draw_screen;

/// All nodes count, and have seen nothing. Node a announces `web`.
fn idle_cluster() -> ClusterSnapshot {
    with_counters(healthy_cluster())
}

pub(crate) fn with_counters(mut cluster: ClusterSnapshot) -> ClusterSnapshot {
    for node in ["a", "b", "c"] {
        let traffic = Some(Traffic {
            last_minute_seconds: 60.0,
            last_interval_seconds: 5.0,
            ..Traffic::default()
        });
        cluster.program_states.agents.insert(
            node.to_owned(),
            AgentState {
                traffic,
                ..AgentState::default()
            },
        );
    }
    cluster
}

fn report<'a>(cluster: &'a mut ClusterSnapshot, node: &str) -> &'a mut Traffic {
    cluster
        .program_states
        .agents
        .get_mut(node)
        .unwrap()
        .traffic
        .as_mut()
        .unwrap()
}

/// Gives `web` a minute of steady traffic on a node.
pub(crate) fn add_traffic<'a>(
    cluster: &'a mut ClusterSnapshot,
    node: &str,
    [attempts, answered, refused]: [u64; 3],
) -> &'a mut PortTraffic {
    let counts = TrafficCounts {
        attempts,
        answered,
        refused,
        received_bytes: 600_000,
        sent_bytes: 60_000_000,
    };
    let ports = &mut report(cluster, node).ports;
    ports.push(PortTraffic {
        service: "default/web".to_owned(),
        port: 80,
        protocol: "TCP".to_owned(),
        last_minute: counts,
        last_interval: counts.zip_with(counts, |count, _| count / 12),
    });
    ports.last_mut().unwrap()
}

pub(crate) fn explain_web(cluster: &ClusterSnapshot) -> String {
    render_table(&explain::explain_target(&ClusterView::new(cluster), "web", "default").unwrap())
}

pub(crate) fn second_line(text: &str) -> &str {
    text.lines().nth(1).unwrap()
}

pub(crate) fn list_problems(cluster: &ClusterSnapshot) -> String {
    let filter = vips::VipFilter {
        problems: true,
        ..vips::VipFilter::default()
    };
    render_table(&vips::list_vips(&ClusterView::new(cluster), &filter))
}

/// The Service's health in `explain` and in `vips`.
pub(crate) fn health_of_web(cluster: &ClusterSnapshot) -> [Value; 2] {
    let view = ClusterView::new(cluster);
    let explanation = json!(explain::explain_target(&view, "web", "default").unwrap());
    let list = json!(vips::list_vips(&view, &vips::VipFilter::default()));
    [&explanation["items"][0], &list["vips"][0]].map(|item| item["health"].clone())
}

/// The last two cells of the Service's row.
fn top_rates(cluster: &ClusterSnapshot) -> String {
    let mut top = TopScreen::default();
    top.set_data(build_dashboard(&ClusterView::new(cluster), "test"));
    let screen = draw_screen(&mut top, 120, 20);
    let row = screen
        .lines()
        .skip_while(|line| !line.contains("CONN/S"))
        .nth(1)
        .unwrap();
    let cells: Vec<&str> = row.trim_matches('"').split_whitespace().collect();
    cells[cells.len() - 2..].join(" ")
}

#[test]
fn rates_are_shown_by_node_and_summed() {
    let mut cluster = idle_cluster();
    assert!(explain_web(&cluster).contains("no packets to 80/TCP in the last minute"));
    assert_eq!(top_rates(&cluster), "0 0");

    add_traffic(&mut cluster, "a", [600, 601, 0]);
    add_traffic(&mut cluster, "b", [120, 100, 15]);
    let text = explain_web(&cluster);
    for line in [
        "80/TCP  a     600       601      0        0         80 kbit/s  8.0 Mbit/s",
        "80/TCP  b     120       100      15       5         80 kbit/s  8.0 Mbit/s",
    ] {
        assert!(text.contains(line), "{text}");
    }
    assert_eq!(top_rates(&cluster), "12 16M");
}

#[test]
fn uncounted_owner_is_never_shown_as_idle() {
    type Change = fn(&mut ClusterSnapshot);
    let changes: [(Change, &str); 4] = [
        (
            |cluster| _ = cluster.program_states.agents.remove("a"),
            "cannot read the agent's state",
        ),
        (
            |cluster| cluster.program_states.agents.get_mut("a").unwrap().traffic = None,
            "the agent reports no traffic counters",
        ),
        (
            |cluster| report(cluster, "a").unavailable = Some("eBPF\u{1b}[2J".to_owned()),
            "eBPF",
        ),
        (
            |cluster| report(cluster, "a").limit_reached = true,
            "the node has reached",
        ),
    ];
    for (change, reason) in changes {
        let mut cluster = idle_cluster();
        change(&mut cluster);
        let check = check::check_cluster(&ClusterView::new(&cluster));
        assert!(check.is_healthy(true));
        for text in [explain_web(&cluster), render_table(&check)] {
            assert!(text.contains(&format!("not available on a: {reason}")), "{text}");
            assert!(!text.contains("no packets") && is_sanitized(&text), "{text}");
        }
        assert_eq!(top_rates(&cluster), "n/a n/a");

        add_traffic(&mut cluster, "b", [600, 600, 0]);
        assert_eq!(top_rates(&cluster), "≥10 ≥8.1M");
    }
}

#[test]
fn failures_on_one_node_replace_all_is_well_but_keep_the_exit_code() {
    for (refused, cause) in [(20, "targetPort"), (0, "hung Pod"), (u64::MAX, "targetPort")] {
        let mut cluster = idle_cluster();
        add_traffic(&mut cluster, "a", [600, 600, 0]);
        add_traffic(&mut cluster, "b", [600, 600, 0]).port = 443;
        add_traffic(&mut cluster, "a", [20, 0, refused]).port = 443;
        let message = finding_message(&cluster, "PLB449");
        assert!(
            message.contains("443/TCP") && message.contains("mostly on a") && message.contains(cause),
            "{message}"
        );

        let view = ClusterView::new(&cluster);
        let check = check::check_cluster(&view);
        assert!(check.is_healthy(true) && explain::explain_target(&view, "web", "default").unwrap().is_healthy());
        for text in [render_table(&check), render_table(&status::summarize_cluster(&view))] {
            assert!(
                text.contains("1 Service with failed connections") && !text.contains("all is well"),
                "{text}"
            );
        }
    }
}

#[test]
fn busy_service_is_reported_after_one_interval() {
    let mut cluster = idle_cluster();
    add_traffic(&mut cluster, "a", [600, 550, 0]).last_interval.answered = 0;
    assert!(finding_message(&cluster, "PLB449").contains(" 50 connection attempts"));
}

#[test]
fn scanners_udp_and_blocked_pods_are_not_reported() {
    let mut cluster = idle_cluster();
    add_traffic(&mut cluster, "a", [19, 0, 0]);
    add_traffic(&mut cluster, "a", [100, 1, 0]).port = 81;
    add_traffic(&mut cluster, "a", [600, 0, 0]).protocol = "UDP".to_owned();
    // Node c neither announces the VIP nor has an endpoint.
    add_traffic(&mut cluster, "c", [600, 0, 0]);
    assert_eq!(codes_and_objects(&cluster), []);

    add_traffic(&mut cluster, "a", [600, 0, 0]).port = 82;
    cluster.services[0].spec.as_mut().unwrap().load_balancer_source_ranges = Some(vec!["10.0.0.0/8".to_owned()]);
    assert_eq!(codes_and_objects(&cluster), []);
}

/// `web` has a Pod on each node, with this traffic.
fn spread_cluster(counts: [[u64; 3]; 3]) -> ClusterSnapshot {
    let mut cluster = with_counters(cluster_with(&[
        "{kind: EndpointSlice, metadata: {name: web-1, labels: {kubernetes.io/service-name: web}}, \
         ports: [{port: 8080}], endpoints: [{nodeName: a, addresses: [10.244.0.2]}, \
         {nodeName: b, addresses: [10.244.1.2]}, {nodeName: c, addresses: [10.244.2.2]}]}",
    ]));
    for (node, counts) in ["a", "b", "c"].into_iter().zip(counts).filter(|(_, it)| *it != [0; 3]) {
        add_traffic(&mut cluster, node, counts);
    }
    cluster
}

#[test]
fn all_commands_agree_on_the_verdict() {
    const WELL: [u64; 3] = [120, 120, 0];
    for (counts, headline, is_reported) in [
        ([WELL; 3], "360 of 360 connections to 80/TCP were answered", false),
        ([[120, 144, 0]; 3], "were answered", false),
        ([[120, 119, 0]; 3], "were answered", false),
        ([[1, 0, 1]; 3], "(100%) were refused in the last minute.", false),
        ([[12, 0, 12]; 3], "36 of 36", true),
        ([[120, 116, 4]; 3], "(3%) were refused", false),
        (
            [[120, 60, 60], WELL, WELL],
            "refused in the last minute, mostly on a",
            true,
        ),
        ([[600, 12, 0]; 3], "(98%) got no reply in the last minute.", false),
        ([[600, 0, 0], [600, 2, 0], [600, 1, 0]], "got no reply", false),
        (
            [WELL, [120, 0, 0], WELL],
            "no reply in the last minute, mostly on b",
            true,
        ),
        ([[600, 0, 0], [2, 2, 0], [1, 1, 0]], "got no reply", false),
        ([[1, 8, 0]; 3], "didn't acknowledge", false),
        ([[28, 234, 0]; 3], "702 replies to 84 attempts", true),
        ([WELL, WELL, [24, 200, 0]], "mostly on c", true),
        ([[u64::MAX; 3]; 3], "refused", true),
    ] {
        let cluster = spread_cluster(counts);
        let (view, text) = (ClusterView::new(&cluster), explain_web(&cluster));
        assert!(text.lines().next().unwrap().contains(headline), "{text}");

        let mut filter = vips::VipFilter::default();
        let table = render_table(&vips::list_vips(&view, &filter));
        let is_ok = table.contains(" ok ");
        assert_eq!(table.contains(" announced "), !is_ok && !is_reported, "{table}");
        assert_eq!(is_ok, headline.ends_with("answered"), "{text}");
        filter.problems = true;
        let reports = [
            text.contains("PLB449"),
            render_table(&check::check_cluster(&view)).contains("PLB449"),
            render_table(&status::summarize_cluster(&view)).contains("failed connections"),
            render_table(&vips::list_vips(&view, &filter)).contains("default/web"),
            build_dashboard(&view, "test").traffic.services["default/web"].is_failing,
        ];
        assert_eq!(reports, [is_reported; 5], "{text}");
    }
}

#[test]
fn one_way_port_hides_no_working_port() {
    let mut cluster = idle_cluster();
    add_traffic(&mut cluster, "a", [600, 600, 0]);
    let syslog = add_traffic(&mut cluster, "a", [5, 0, 0]);
    (syslog.protocol, syslog.last_minute.sent_bytes) = ("UDP".to_owned(), 0);
    let text = explain_web(&cluster);
    assert!(text.starts_with("default/web: 80/TCP works, but 80/UDP"), "{text}");
}

#[test]
fn recovered_service_and_burst_of_scans_are_not_reported() {
    for (minute, answered) in [([600, 100, 500], 50), ([56, 6, 0], 0)] {
        let mut cluster = idle_cluster();
        add_traffic(&mut cluster, "a", minute).last_interval = TrafficCounts {
            attempts: 50,
            answered,
            ..TrafficCounts::default()
        };
        assert_eq!(codes_and_objects(&cluster), []);
    }
}

#[test]
fn source_ranges_and_warnings_hide_no_refusal() {
    let mut cluster = spread_cluster([[120, 0, 12]; 3]);
    cluster.services[0].spec.as_mut().unwrap().load_balancer_source_ranges = Some(vec![String::new()]);
    cluster.agent_configs.clear();
    assert!(finding_message(&cluster, "PLB449").contains("listen on port 8080"));
    let status = render_table(&status::summarize_cluster(&ClusterView::new(&cluster)));
    assert!(
        status.contains("1 Service with failed connections, 1 warning"),
        "{status}"
    );
}

#[test]
fn dead_node_is_blamed_instead_of_its_survivors() {
    let mut cluster = idle_cluster();
    for survivor in [1, 2] {
        let status = agent_status(&mut cluster, survivor);
        (status.members, status.dead_nodes) = (2, vec!["a".to_owned()]);
    }
    assert_eq!(
        codes_and_objects(&cluster),
        [
            ("PLB201", "Node a".to_owned()),
            ("PLB435", "Service default/web".to_owned())
        ]
    );
    assert!(second_line(&explain_web(&cluster)).starts_with("Check node a"));
}

#[test]
fn silent_node_is_not_blamed_for_a_misspelt_group() {
    let service = "{kind: Service, metadata: {name: web, annotations: {purelb.io/service-group: defualt}},
        spec: {type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{port: 80}]}}";
    let mut cluster = cluster_with(&[service]);
    cluster.lbnodes.pop();
    let text = explain_web(&cluster);
    assert!(
        text.contains("PLB104") && second_line(&text).contains("group"),
        "{text}"
    );
}

#[test]
fn scans_of_several_ports_do_not_add_up() {
    let mut cluster = idle_cluster();
    for port in [8443, 9000] {
        add_traffic(&mut cluster, "a", [10, 0, 0]).port = port;
    }
    assert_eq!(codes_and_objects(&cluster), []);

    add_traffic(&mut cluster, "a", [180, 180, 0]);
    assert_eq!(codes_and_objects(&cluster), []);
    add_traffic(&mut cluster, "a", [20, 0, 0]).port = 443;
    assert!(finding_message(&cluster, "PLB449").contains("443/TCP"));
}

#[test]
fn owner_without_a_pod_is_reported_only_for_lost_replies() {
    for (answered, is_reported) in [(0, false), (511, true)] {
        let mut cluster = with_counters(cluster_with(&[
            "{kind: EndpointSlice, metadata: {name: web-1, labels: {kubernetes.io/service-name: web}}, \
             endpoints: [{nodeName: b, addresses: [10.244.1.2]}]}",
        ]));
        add_traffic(&mut cluster, "a", [61, answered, 0]);
        add_traffic(&mut cluster, "b", [600, 600, 0]);
        assert_eq!(list_problems(&cluster).contains("replies lost"), is_reported);
        assert_eq!(codes_and_objects(&cluster).is_empty(), !is_reported);
    }
}

#[test]
fn failures_that_have_stopped_suggest_a_pod_restart() {
    for (refused, has_stopped) in [(0, true), (1, false)] {
        let mut cluster = idle_cluster();
        let intervals = [[10, 10 - refused, refused], [110, 94, 16]];
        add_family_traffic(&mut cluster, &[(crds::Family::V4, &intervals)]);
        let text = explain_web(&cluster);
        assert_eq!(second_line(&text).contains("restarted"), has_stopped, "{text}");
    }
}

#[test]
fn restarted_agent_does_not_shorten_the_period_of_other_nodes() {
    let mut cluster = idle_cluster();
    report(&mut cluster, "b").last_minute_seconds = 10.0;
    assert!(explain_web(&cluster).contains("no packets to 80/TCP in the last 10 s"));
    add_traffic(&mut cluster, "a", [120, 120, 0]);
    assert!(explain_web(&cluster).contains("were answered in the last minute"));
}

#[test]
fn answered_service_with_a_mistake_is_not_failing() {
    let mut cluster = spread_cluster([[120, 120, 0]; 3]);
    assert_eq!(health_of_web(&cluster), ["healthy"; 2]);

    let mut misspelt = cluster.clone();
    let annotations = misspelt.services[0].annotations_mut();
    annotations.insert("purelb.io/allow-shared-ips".into(), "x".into());
    assert_eq!(health_of_web(&misspelt), ["degraded", "healthy"]);
    assert!(explain_web(&misspelt).contains("\nAlso: an annotation is misspelt (PLB401).\n"));

    let ports = json!([{"port": 80}, {"name": "metrics", "port": 9090, "targetPort": "metrics"}]);
    cluster.services[0].spec.as_mut().unwrap().ports = serde_json::from_value(ports).unwrap();
    assert_eq!(health_of_web(&cluster), ["degraded"; 2]);
}

#[test]
fn missing_endpoints_are_a_problem_unless_another_proxy_serves() {
    let mut cluster = idle_cluster();
    cluster.slices.clear();
    assert!(list_problems(&cluster).contains("no ready endpoint"));

    let labels = cluster.services[0].labels_mut();
    labels.insert("service.kubernetes.io/service-proxy-name".into(), "other".into());
    assert!(!list_problems(&cluster).contains("default/web"));
    assert!(!explain_web(&cluster).contains("connections fail"));
}

#[test]
fn vip_with_an_error_is_not_ok() {
    let mut cluster = idle_cluster();
    agent_status(&mut cluster, 0).duplicates =
        serde_saphyr::from_str("[{ip: 10.0.0.1, mac: '02:00:00:00:00:66'}]").unwrap();
    let text = render_table(&vips::list_vips(
        &ClusterView::new(&cluster),
        &vips::VipFilter::default(),
    ));
    assert!(text.contains("another host"), "{text}");
}

#[test]
fn manual_shows_the_real_output() {
    let mut cluster = spread_cluster([[2, 0, 2], [1, 0, 1], [0; 3]]);
    agent_status(&mut cluster, 0).forwarding = Some(crds::lbnode::DsrStatus::active());
    for node in ["a", "b"] {
        let counts = &mut report(&mut cluster, node).ports[0].last_minute;
        (counts.received_bytes, counts.sent_bytes) = (60 * counts.attempts, 40 * counts.attempts);
    }
    let text = explain_web(&cluster);
    let (sample, _) = text.split_once("Events:").unwrap();
    assert!(include_str!("../../../docs/traffic.md").contains(sample), "{sample}");
}

#[test]
fn narrow_top_tells_long_names_apart_and_lists_failures_first() {
    let names = [
        "ingress-nginx-controller",
        "ingress-nginx-controller-internal",
        "ingress-nginx-controller-external",
    ];
    let mut objects = objects_with(&[]);
    let templates: Vec<_> = objects
        .extract_if(.., |it| {
            ["Service", "EndpointSlice", "LBNode", "Node"]
                .iter()
                .any(|kind| it["kind"] == *kind)
        })
        .collect();
    let node = |index: usize| {
        format!(
            "production-frankfurt-{}-pool-{index}.k8s.example.org",
            ["control", "worker"][index.min(1)]
        )
    };
    for (index, name) in names.iter().enumerate() {
        for template in templates
            .iter()
            .filter(|it| it["metadata"]["name"] != "b" && it["metadata"]["name"] != "c")
        {
            let text = template
                .to_string()
                .replace("web", name)
                .replace("\"a\"", &format!("{:?}", node(index)))
                .replace("10.0.0.1", &format!("10.0.0.{}", index + 1));
            let mut object: serde_json::Value = serde_json::from_str(&text).unwrap();
            if text.contains(name) {
                object["metadata"]["namespace"] = "ingress-nginx".into();
            }
            objects.push(object);
        }
    }
    let mut cluster = with_counters(cluster_from(objects));
    add_traffic(&mut cluster, "a", [36, 0, 36]).service = format!("ingress-nginx/{}", names[2]);
    let states = &mut cluster.program_states.agents;
    states.insert(node(2), states["a"].clone());

    let mut top = TopScreen::default();
    top.set_data(build_dashboard(&ClusterView::new(&cluster), "test"));
    let screen = draw_screen(&mut top, 80, 24);
    let rows: Vec<_> = screen.lines().filter(|line| line.starts_with("\"10.0.0.")).collect();
    assert!(screen.contains("1 Service with failed connections"), "{screen}");
    assert!(
        ["external", "refused", "100%"].iter().all(|it| rows[0].contains(it)),
        "{screen}"
    );
    for column in [1, 2] {
        let cells: BTreeSet<_> = rows.iter().map(|row| row.split_whitespace().nth(column)).collect();
        assert_eq!(cells.len(), 3, "{screen}");
    }
}
