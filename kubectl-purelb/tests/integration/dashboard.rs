//! The data of the dashboards.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;
use kubectl_purelb::dashboard::data;
use kubectl_purelb::dashboard::data::{DashboardData, build_dashboard};
use kubectl_purelb::view::ClusterView;
use serde_json::{Value, json};

use crate::fixtures::{
    NOW, SERVICE_WITH_TYPO, agent_status, assert_linear_in_vips, cluster_from, cluster_with, healthy_cluster,
    large_cluster, objects_with,
};
use crate::traffic::{add_traffic, with_counters};

fn dashboard_of(cluster: &ClusterSnapshot) -> DashboardData {
    build_dashboard(&ClusterView::new(cluster), "prod-7")
}

fn history_entry(time: &str, ip: &str, what: &Value) -> decisions::allocation::history::HistoryEntry {
    let mut entry = json!({"time": time, "ip": ip});
    entry.as_object_mut().unwrap().extend(what.as_object().unwrap().clone());
    serde_json::from_value(entry).unwrap()
}

#[test]
fn dashboard_matches_command_results() {
    let dashboard = dashboard_of(&healthy_cluster());
    assert_eq!(dashboard.header.cluster, "prod-7");
    assert_eq!((dashboard.header.agents, dashboard.header.agents_expected), (3, 3));
    assert!(dashboard.header.allocator_alive && dashboard.findings.is_empty());
    assert_eq!(dashboard.time.to_string(), NOW);

    let segment = &dashboard.segments[0];
    assert_eq!(segment.subnets, ["10.0.0.0/16"]);
    assert_eq!(segment.interfaces, ["eth0"]);
    assert_eq!(segment.nodes, ["a", "b", "c"]);

    let vip = &json!(dashboard.vips)[0];
    assert_eq!(vip["address"], "10.0.0.1");
    assert_eq!((&vip["owner"], &vip["segment"]), (&json!("a"), &json!(0)));
    assert!(vip["well"] == true && vip["standby"].is_string());

    let map = &dashboard.groups[0].maps[0];
    assert_eq!(
        (map.cells.as_str(), map.addresses_per_cell, map.is_cut),
        ("uffffffff", 1, false)
    );
    assert_eq!(dashboard.groups[0].families[0].free, Some(8));
}

#[test]
fn findings_link_to_service_and_node() {
    let dashboard = dashboard_of(&cluster_with(&[
        SERVICE_WITH_TYPO,
        "{kind: LBNode, metadata: {name: b, namespace: purelb}, spec: {}, status: {version: 0.1.0, members: 3, \
         renewed: '2026-01-01T11:00:00Z'}}",
    ]));

    let service_finding = dashboard
        .findings
        .iter()
        .find(|finding| finding.code.name() == "PLB410")
        .unwrap();
    assert_eq!(service_finding.explain.as_deref(), Some("default/typo"));
    let node_finding = dashboard
        .findings
        .iter()
        .find(|finding| finding.code.name() == "PLB104")
        .unwrap();
    assert_eq!(node_finding.node.as_deref(), Some("b"));

    assert_eq!(json!(dashboard.nodes)[1]["agent"], "silent");
    let vips = json!(dashboard.vips);
    let waiting = vips.as_array().unwrap().iter().find(|vip| vip["address"].is_null());
    assert_eq!(waiting.unwrap()["services"], json!(["default/typo"]));
    assert_eq!(waiting.unwrap()["well"], false);
    // The worst first.
    assert!(dashboard.findings.is_sorted_by_key(|finding| finding.severity));
}

#[test]
fn dual_stack_link_is_one_segment_with_routers() {
    let node = |name: &str, number: u8, state: &str| {
        json!({"kind": "LBNode", "metadata": {"name": name, "namespace": "purelb"}, "spec": {}, "status": {
            "version": "0.1.0", "members": 3, "renewed": "2026-01-01T11:59:30Z",
            "interfaces": [{"name": "eth0", "subnets": [format!("10.0.0.{number}/16"), format!("fd00::{number}/64")]}],
            "routingDaemon": {"name": "BIRD", "established": "1/2", "sessions": [
                {"neighbor": "10.0.255.1", "state": state}, {"neighbor": "spine", "state": "Established"}]},
        }})
        .to_string()
    };
    let nodes = [
        node("a", 1, "Established"),
        node("b", 2, "Active"),
        node("c", 3, "Established"),
    ];

    let dashboard = dashboard_of(&cluster_with(&nodes.each_ref().map(String::as_str)));
    assert_eq!(dashboard.segments.len(), 1);
    assert_eq!(dashboard.segments[0].subnets, ["10.0.0.0/16", "fd00::/64"]);
    let router = &dashboard.segments[0].routers[0];
    assert_eq!((router.established, router.sessions), (2, 3));
    assert_eq!(
        (router.down[0].node.as_str(), router.down[0].state.as_str()),
        ("b", "Active")
    );
    assert_eq!(dashboard.routers[0].neighbor, "spine");
}

/// A span's node, start, end, and the outage before it.
type SpanTuple = (Option<String>, Option<String>, Option<String>, Option<u32>);

#[test]
fn timelines_join_history_and_current_state() {
    let mut cluster = healthy_cluster();
    let given = |service: &str| json!({"what": "given", "service": service, "group": "default"});
    let taken = |service: &str| json!({"what": "taken", "service": service});
    let moved =
        |from: &str, to: &str| json!({"what": "moved", "from": from, "to": to, "cause": "silent", "milliseconds": 112});
    cluster.history = vec![
        history_entry("2026-01-01T11:00:00Z", "10.0.0.1", &given("default/web")),
        history_entry("2026-01-01T11:30:00Z", "10.0.0.1", &moved("b", "c")),
        // The assignment is older than the history.
        history_entry("2026-01-01T11:10:00Z", "10.0.0.5", &moved("a", "b")),
        history_entry("2026-01-01T11:20:00Z", "10.0.0.5", &taken("shop/old")),
        // Two Services share the address and release it one after the other.
        history_entry("2026-01-01T11:01:00Z", "10.0.0.6", &given("shop/one")),
        history_entry("2026-01-01T11:02:00Z", "10.0.0.6", &given("shop/two")),
        history_entry("2026-01-01T11:03:00Z", "10.0.0.6", &taken("shop/one")),
        history_entry("2026-01-01T11:04:00Z", "10.0.0.6", &taken("shop/two")),
    ];

    let dashboard = dashboard_of(&cluster);
    let spans = |ip: &str| -> Vec<SpanTuple> {
        let track = dashboard
            .timelines
            .iter()
            .find(|track| track.address.to_string() == ip)
            .unwrap();
        let clock = |time: Option<k8s_openapi::jiff::Timestamp>| time.map(|time| time.strftime("%H:%M").to_string());
        track
            .spans
            .iter()
            .map(|span| {
                (
                    span.node.clone(),
                    clock(span.from),
                    clock(span.until),
                    span.milliseconds,
                )
            })
            .collect()
    };
    let text = |text: &str| Some(text.to_owned());

    assert_eq!(
        spans("10.0.0.1"),
        [
            (text("b"), text("11:00"), text("11:30"), None),
            (text("c"), text("11:30"), text("11:58"), Some(112)),
            // A move that the agent reports, and the allocator has not written yet.
            (text("a"), text("11:58"), None, Some(101)),
        ]
    );
    assert_eq!(
        spans("10.0.0.5"),
        [
            (text("a"), None, text("11:10"), None),
            (text("b"), text("11:10"), text("11:20"), Some(112)),
        ]
    );
    assert_eq!(
        spans("10.0.0.6"),
        [
            (None, text("11:01"), text("11:03"), None),
            (None, text("11:03"), text("11:04"), None)
        ]
    );
    let shared = dashboard
        .timelines
        .iter()
        .find(|it| it.address.to_string() == "10.0.0.6");
    assert_eq!(shared.unwrap().spans[1].service.as_deref(), Some("shop/two"));

    // The latest first.
    assert_eq!(dashboard.timelines[0].address.to_string(), "10.0.0.1");
    assert_eq!(dashboard.recent_events[0].to.as_deref(), Some("a"));
    assert_eq!(dashboard.history_start.unwrap().to_string(), "2026-01-01T11:00:00Z");
}

#[test]
fn timeline_ends_with_unrecorded_owner() {
    let mut cluster = healthy_cluster();
    for lbnode in &mut cluster.lbnodes {
        lbnode.status.as_mut().unwrap().moves.clear();
    }
    let moved = json!({"what": "moved", "from": "c", "to": "b", "cause": "elected"});
    cluster.history = vec![history_entry("2026-01-01T11:30:00Z", "10.0.0.1", &moved)];

    let dashboard = dashboard_of(&cluster);
    let nodes: Vec<_> = dashboard.timelines[0]
        .spans
        .iter()
        .map(|span| span.node.as_deref().unwrap())
        .collect();
    assert_eq!(nodes, ["c", "b", "a"]);
    assert_eq!(
        dashboard.timelines[0].spans[1].until,
        dashboard.timelines[0].spans[2].from
    );
}

#[test]
fn timeline_has_no_owner_where_none_is_recorded() {
    let owners = |cluster: &ClusterSnapshot| {
        let spans = dashboard_of(cluster).timelines.remove(0).spans.into_iter();
        spans.map(|span| (span.node, span.until.is_some())).collect::<Vec<_>>()
    };
    let node_a = || Some("a".to_owned());

    // The owner has had the address for 70 s, and the Service for an hour.
    let mut cluster = healthy_cluster();
    agent_status(&mut cluster, 0).moves.clear();
    let given = json!({"what": "given", "service": "default/web"});
    cluster.history = vec![history_entry("2026-01-01T11:00:00Z", "10.0.0.1", &given)];
    assert_eq!(owners(&cluster), [(None, true), (node_a(), false)]);
    cluster.history = vec![history_entry("2026-01-01T11:58:49Z", "10.0.0.1", &given)];
    assert_eq!(owners(&cluster), [(node_a(), false)]);

    // The node that took the address last no longer has it.
    let mut cluster = healthy_cluster();
    agent_status(&mut cluster, 0).announcing.clear();
    cluster.services[0]
        .status
        .as_mut()
        .unwrap()
        .conditions
        .as_mut()
        .unwrap()
        .pop();
    assert_eq!(owners(&cluster).last(), Some(&(node_a(), true)));
}

#[test]
fn assignments_do_not_displace_moves() {
    let mut cluster = healthy_cluster();
    let given = json!({"what": "given", "service": "shop/new"});
    let entry = |number: usize| history_entry("2026-01-01T11:59:00Z", &format!("10.0.1.{number}"), &given);
    cluster.history = (0..data::MAX_RECENT_EVENTS + 3).map(entry).collect();

    let dashboard = dashboard_of(&cluster);
    assert_eq!(dashboard.recent_events.last().unwrap().what, "moved");
    assert_eq!(dashboard.left_out.events, 3);
}

#[test]
fn failing_service_on_shared_vip_comes_first_and_alone() {
    let mut objects = objects_with(&[]);
    let names = ["web", "web-1"];
    let originals = objects
        .iter_mut()
        .filter(|it| names.iter().any(|name| it["metadata"]["name"] == *name));
    let mut copies = Vec::new();
    for object in originals {
        object["metadata"]["annotations"] = json!({"purelb.io/allow-shared-ip": "key"});
        let copy = object
            .to_string()
            .replace("web", "api")
            .replace("\"port\":80", "\"port\":81");
        copies.push(serde_json::from_str(&copy).unwrap());
    }
    objects.extend(copies);
    let mut cluster = with_counters(cluster_from(objects));
    add_traffic(&mut cluster, "a", [60, 0, 60]);

    let dashboard = json!(dashboard_of(&cluster));
    assert_eq!(dashboard["vips"][0]["services"], json!(["default/web", "default/api"]));
    assert_eq!(dashboard["serviceHealth"], json!({"default/web": "failing"}));
    // The note about failed connections is shown and sorted as an error.
    let finding = &dashboard["findings"][0];
    assert_eq!([&finding["code"], &finding["severity"]], ["PLB449", "error"]);
}

#[test]
fn large_range_has_bounded_cell_count() {
    let group = |range: &str, subnet: &str| {
        format!(
            "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb, \
             creationTimestamp: '2026-01-01T10:00:00Z'}}, spec: {{local: {{v4pool: {{pool: {range}, \
             subnet: {subnet}}}}}}}}}"
        )
    };
    let map = |text: &str| dashboard_of(&cluster_with(&[text])).groups[0].maps[0].clone();

    let small = map(&group("10.0.0.0-10.0.4.255", "10.0.0.0/16"));
    assert_eq!(
        (small.addresses_per_cell, small.cells.len(), small.is_cut),
        (2, 640, false)
    );
    assert!(small.cells.starts_with('p'), "{}", small.cells);
    let large = map(&group("10.0.0.0/8", "10.0.0.0/8"));
    assert!(large.cells.len() <= 1024 && large.is_cut, "{large:?}");
}

#[test]
fn dashboard_of_2000_vips_stays_small() {
    let cluster = large_cluster(2_000, 50);
    let dashboard = dashboard_of(&cluster);
    let text = serde_json::to_string(&dashboard).unwrap();

    assert_eq!((dashboard.vips.len(), dashboard.nodes.len()), (2_000, 50));
    assert_eq!(dashboard.left_out, data::OmittedCounts::default());
    assert!(text.len() < 800_000, "{}", text.len());
}

#[test]
fn dashboard_time_grows_linearly_with_vips() {
    assert_linear_in_vips(|cluster| assert_eq!(dashboard_of(cluster).vips.len(), cluster.services.len()));
}

#[test]
fn dashboard_of_huge_cluster_is_truncated() {
    let mut cluster = large_cluster(data::MAX_VIPS + 500, 3);
    let name = "n".repeat(200);
    let moved = |number: usize| {
        let ip = format!("10.1.{}.{}", number / 256 % 256, number % 256);
        let what = json!({"what": "moved", "from": name, "to": name, "cause": "silent", "milliseconds": 101});
        history_entry(
            &format!("2026-01-01T10:{:02}:{:02}Z", number / 60 % 60, number % 60),
            &ip,
            &what,
        )
    };
    cluster.history = (0..3_000).map(moved).collect();

    let dashboard = dashboard_of(&cluster);
    assert_eq!((dashboard.vips.len(), dashboard.left_out.vips), (data::MAX_VIPS, 500));
    assert_eq!(dashboard.timelines.len(), data::MAX_TIMELINES);
    let spans: usize = dashboard.timelines.iter().map(|track| track.spans.len()).sum();
    assert!(spans <= data::MAX_OWNER_SPANS && dashboard.recent_events.len() == data::MAX_RECENT_EVENTS);
    assert!(dashboard.left_out.timelines > 0);
    let length = serde_json::to_string(&dashboard).unwrap().len();
    assert!(length < 4_000_000, "{length}");
}
