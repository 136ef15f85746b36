//! The dashboard's data, and its server on a real socket.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a test may panic"
)]

mod world;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kubectl_purelb::cluster::ClusterSnapshot;
use kubectl_purelb::commands::explain;
use kubectl_purelb::dashboard::{self, DashboardData, build_dashboard};
use kubectl_purelb::dashboard_server::{
    AccessRules, Rejection, Route, SnapshotCache, listen_on_loopback, serve_dashboard,
};
use kubectl_purelb::view::ClusterView;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use world::{NOW, cluster_with, healthy_cluster, large_cluster};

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
    assert_eq!((map.cells.as_str(), map.each, map.is_cut), ("uffffffff", 1, false));
    assert_eq!(dashboard.groups[0].families[0].free, Some(8));
}

#[test]
fn findings_link_to_service_and_node() {
    let dashboard = dashboard_of(&cluster_with(&[
        "{kind: Service, metadata: {name: typo, annotations: {purelb.io/service-group: defualt}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}",
        "{kind: LBNode, metadata: {name: b, namespace: purelb}, spec: {}, status: {version: 0.1.0, members: 3, renewed: '2026-01-01T11:00:00Z'}}",
    ]));

    let service_finding = dashboard
        .findings
        .iter()
        .find(|finding| finding.code == "PLB410")
        .unwrap();
    assert_eq!(service_finding.explain.as_deref(), Some("default/typo"));
    let node_finding = dashboard
        .findings
        .iter()
        .find(|finding| finding.code == "PLB104")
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
            .tracks
            .iter()
            .find(|track| track.address.to_string() == ip)
            .unwrap();
        let clock = |time: Option<k8s_openapi::jiff::Timestamp>| time.map(|time| time.strftime("%H:%M").to_string());
        let spans = track.spans.iter();
        spans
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
    assert_eq!(spans("10.0.0.6"), [(None, text("11:01"), text("11:04"), None)]);

    // The latest first.
    assert_eq!(dashboard.tracks[0].address.to_string(), "10.0.0.1");
    assert_eq!(dashboard.happened[0].to.as_deref(), Some("a"));
    assert_eq!(dashboard.remembers_since.unwrap().to_string(), "2026-01-01T11:00:00Z");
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
    let nodes: Vec<_> = dashboard.tracks[0]
        .spans
        .iter()
        .map(|span| span.node.as_deref().unwrap())
        .collect();
    assert_eq!(nodes, ["c", "b", "a"]);
    assert_eq!(dashboard.tracks[0].spans[1].until, dashboard.tracks[0].spans[2].from);
}

#[test]
fn large_range_has_bounded_cell_count() {
    let group = |range: &str, subnet: &str| {
        format!(
            "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb, creationTimestamp: '2026-01-01T10:00:00Z'}}, \
             spec: {{local: {{v4pool: {{pool: {range}, subnet: {subnet}}}}}}}}}"
        )
    };
    let map = |text: &str| dashboard_of(&cluster_with(&[text])).groups[0].maps[0].clone();

    let small = map(&group("10.0.0.0-10.0.4.255", "10.0.0.0/16"));
    assert_eq!((small.each, small.cells.len(), small.is_cut), (2, 640, false));
    assert!(small.cells.starts_with('p'), "{}", small.cells);
    let large = map(&group("10.0.0.0/8", "10.0.0.0/8"));
    assert!(large.cells.len() <= 1024 && large.is_cut, "{large:?}");
}

#[test]
fn dashboard_of_2000_vips_stays_small() {
    let cluster = large_cluster(2_000, 50);
    let started = Instant::now();
    let dashboard = dashboard_of(&cluster);
    let elapsed = started.elapsed();
    let text = serde_json::to_string(&dashboard).unwrap();
    println!("{} bytes in {elapsed:?}", text.len());

    assert_eq!((dashboard.vips.len(), dashboard.nodes.len()), (2_000, 50));
    assert_eq!(dashboard.left_out, dashboard::OmittedCounts::default());
    assert!(text.len() < 800_000, "{}", text.len());
    assert!(elapsed < Duration::from_mins(1), "{elapsed:?}");
}

#[test]
fn dashboard_of_huge_cluster_is_truncated() {
    let mut cluster = large_cluster(dashboard::MAX_VIPS + 500, 3);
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
    assert_eq!(
        (dashboard.vips.len(), dashboard.left_out.vips),
        (dashboard::MAX_VIPS, 500)
    );
    assert_eq!(dashboard.tracks.len(), dashboard::MAX_TIMELINES);
    let spans: usize = dashboard.tracks.iter().map(|track| track.spans.len()).sum();
    assert!(spans <= dashboard::MAX_SPANS && dashboard.happened.len() == dashboard::MAX_RECENT_EVENTS);
    assert!(dashboard.left_out.tracks > 0);
    let length = serde_json::to_string(&dashboard).unwrap().len();
    assert!(length < 4_000_000, "{length}");
}

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

fn authorize_request(method: &str, target: &str, hosts: &[&str]) -> Result<Route, Rejection> {
    let access = AccessRules::new(8479, TOKEN).unwrap();
    let mut headers = http::HeaderMap::new();
    for host in hosts {
        headers.append("host", host.parse().unwrap());
    }
    access.authorize(&method.parse().unwrap(), &target.parse().unwrap(), &headers)
}

#[test]
fn server_requires_get_loopback_host_and_token() {
    let with_token = |path: &str| format!("{path}token={TOKEN}");
    let own_host = &["127.0.0.1:8479"][..];
    for (target, route) in [
        ("/?", Route::Html),
        ("/page?", Route::DashboardJson),
        ("/live?", Route::EventStream),
        ("/explain?what=shop%2Fweb&", Route::Explain("shop/web".to_owned())),
        ("/simulate?node=a&", Route::SimulateDrain("a".to_owned())),
    ] {
        assert_eq!(
            authorize_request("GET", &with_token(target), own_host),
            Ok(route),
            "{target}"
        );
    }

    for host in ["localhost:8479", "LocalHost:8479", "[::1]:8479"] {
        assert_eq!(
            authorize_request("GET", &with_token("/?"), &[host]),
            Ok(Route::Html),
            "{host}"
        );
    }

    for method in ["POST", "PUT", "DELETE", "HEAD", "OPTIONS", "CONNECT", "TRACE"] {
        assert_eq!(
            authorize_request(method, &with_token("/?"), own_host),
            Err(Rejection::WrongMethod),
            "{method}"
        );
    }

    for hosts in [
        &[][..],
        &["evil.example:8479"],
        &["127.0.0.1"],
        &["127.0.0.1:80"],
        &["127.0.0.1:8479.evil.example"],
        &["127.0.0.1.evil.example:8479"],
        &["localhost.:8479"],
        &["127.0.0.1:8479", "evil.example:8479"],
        &["evil.example:8479", "127.0.0.1:8479"],
        &["10.0.0.1:8479"],
    ] {
        assert_eq!(
            authorize_request("GET", &with_token("/?"), hosts),
            Err(Rejection::WrongHost),
            "{hosts:?}"
        );
    }
    let foreign = format!("http://evil.example:8479/?token={TOKEN}");
    assert_eq!(authorize_request("GET", &foreign, own_host), Err(Rejection::WrongHost));

    let longer = format!("/?token={TOKEN}0");
    let shorter = format!("/?token={}", &TOKEN[1..]);
    let second = format!("/?token=&token={TOKEN}");
    for target in [
        "/",
        "/page",
        "/nothing",
        "/?token",
        "/?token=",
        "/?token=0",
        &longer,
        &shorter,
        &second,
    ] {
        assert_eq!(
            authorize_request("GET", target, own_host),
            Err(Rejection::WrongToken),
            "{target}"
        );
    }

    for path in ["/nothing?", "//page?", "/page/?", "/../page?"] {
        assert_eq!(
            authorize_request("GET", &with_token(path), own_host),
            Err(Rejection::UnknownPath),
            "{path}"
        );
    }
}

async fn start_server() -> (u16, Arc<SnapshotCache>) {
    let listener = listen_on_loopback(0).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let cache = Arc::new(SnapshotCache::new("prod-7", "default"));
    cache.publish(Ok(healthy_cluster()));
    let access = AccessRules::new(port, TOKEN).unwrap();
    tokio::spawn(serve_dashboard(listener, access, Arc::clone(&cache)));
    (port, cache)
}

async fn send_request(port: u16, head: &str) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
}

async fn http_get(port: u16, target: &str) -> (String, String) {
    let mut stream = send_request(
        port,
        &format!("GET {target} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n"),
    )
    .await;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.to_lowercase(), body.to_owned())
}

#[tokio::test]
async fn every_response_has_security_headers() {
    let (port, _cache) = start_server().await;
    for (target, status, policy) in [
        (
            format!("/?token={TOKEN}"),
            "200",
            "default-src 'none'; script-src 'nonce-",
        ),
        (format!("/page?token={TOKEN}"), "200", "default-src 'none'; frame-"),
        ("/page".to_owned(), "403", "default-src 'none'; frame-"),
        (format!("/nothing?token={TOKEN}"), "404", "default-src 'none'; frame-"),
    ] {
        let (head, _) = http_get(port, &target).await;
        assert!(head.starts_with(&format!("http/1.1 {status} ")), "{target}: {head}");
        for header in [
            "cache-control: no-store",
            "x-content-type-options: nosniff",
            "x-frame-options: deny",
            "referrer-policy: no-referrer",
            "cross-origin-resource-policy: same-origin",
            &format!("content-security-policy: {policy}"),
        ] {
            assert!(head.contains(&format!("\r\n{header}")), "{target}: {header}: {head}");
        }
        assert!(
            !head.contains("access-control") && !head.contains("unsafe"),
            "{target}: {head}"
        );
    }

    let mut stream = send_request(
        port,
        &format!("POST / HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nContent-Length: 0\r\n\r\n"),
    )
    .await;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 405") && response.contains("allow: GET"),
        "{response}"
    );
}

#[tokio::test]
async fn html_is_self_contained_with_fresh_nonce() {
    let (port, _cache) = start_server().await;
    let (head, html) = http_get(port, &format!("/?token={TOKEN}")).await;
    let nonce = head.split("'nonce-").nth(1).unwrap().split('\'').next().unwrap();
    assert_eq!(nonce.len(), 32);
    assert_eq!(html.matches(&format!("nonce=\"{nonce}\"")).count(), 2);
    assert!(!html.contains("{{") && html.contains("EventSource"));

    // Nothing from elsewhere, and no way for a text to become markup.
    for part in [
        "src=",
        "@import",
        "url(",
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
    ] {
        assert!(!html.contains(part), "{part}");
    }

    let (second_head, _) = http_get(port, &format!("/?token={TOKEN}")).await;
    assert!(!second_head.contains(nonce));
}

#[tokio::test]
async fn explain_and_simulate_routes_match_commands() {
    let (port, _cache) = start_server().await;
    let get = async |target: String| {
        let (head, body) = http_get(port, &format!("{target}&token={TOKEN}")).await;
        let value: Value = serde_json::from_str(&body).unwrap();
        (head, value)
    };

    let (_, body) = get("/explain?what=web".to_owned()).await;
    assert_eq!(body["kind"], "Explained");
    assert_eq!(
        body["items"][0]["headline"],
        "default/web has 10.0.0.1, and it is announced."
    );
    let steps = body["items"][0]["steps"].as_array().unwrap();
    let states: Vec<_> = steps.iter().map(|step| (&step["name"], &step["state"])).collect();
    assert_eq!(states.len(), 4);
    assert!(states.iter().all(|(_, state)| **state == "well"), "{states:?}");

    let (_, body) = get("/simulate?node=a".to_owned()).await;
    assert_eq!(body["moves"][0]["address"], "10.0.0.1");
    let (_, dashboard) = get("/page?".to_owned()).await;
    assert_eq!(body["moves"][0]["to"], dashboard["vips"][0]["standby"]);

    for target in ["/explain?what=nothing", "/simulate?node=nothing", "/simulate?"] {
        let (head, body) = get(target.to_owned()).await;
        assert!(head.starts_with("http/1.1 404"), "{head}");
        assert!(body["error"].is_string(), "{body}");
    }
}

#[test]
fn explain_steps_show_where_service_is_stuck() {
    let steps = |cluster: &ClusterSnapshot, name: &str| -> Vec<String> {
        let explained = explain::explain_target(&ClusterView::new(cluster), name, "default").unwrap();
        let value = serde_json::to_value(&explained[0]).unwrap();
        let steps = value["steps"].as_array().unwrap().iter();
        steps.map(|step| step["state"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(steps(&healthy_cluster(), "web"), ["well"; 4]);

    let typo = "{kind: Service, metadata: {name: typo, annotations: {purelb.io/service-group: defualt}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}";
    assert_eq!(
        steps(&cluster_with(&[typo]), "typo"),
        ["well", "wrong", "waits", "waits"]
    );
    let invalid = "{kind: Service, metadata: {name: bad, annotations: {purelb.io/addresses: nonsense}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}";
    assert_eq!(steps(&cluster_with(&[invalid]), "bad")[..2], ["wrong", "wrong"]);

    // Its node is silent, and no Pod is ready.
    let silent = "{kind: LBNode, metadata: {name: a, namespace: purelb}, spec: {}, status: {version: 0.1.0, members: 3, renewed: '2026-01-01T11:00:00Z', \
                  local: 1, announcing: [{interface: eth0, addresses: [{ip: 10.0.0.1}]}], interfaces: [{name: eth0, subnets: [10.0.0.101/16]}]}}";
    let unready =
        "{kind: EndpointSlice, metadata: {name: web-1, labels: {kubernetes.io/service-name: web}}, endpoints: []}";
    assert_eq!(
        steps(&cluster_with(&[silent, unready]), "web"),
        ["well", "well", "wrong", "waits"]
    );
}

/// Reads until `text` has arrived.
async fn read_until(stream: &mut TcpStream, text: &str) -> String {
    let mut received = Vec::new();
    let read_loop = async {
        let mut bytes = [0; 4096];
        loop {
            let length = stream.read(&mut bytes).await.unwrap();
            assert!(length > 0, "it ended: {}", String::from_utf8_lossy(&received));
            received.extend_from_slice(&bytes[..length]);
            let so_far = String::from_utf8_lossy(&received).into_owned();
            if so_far.contains(text) {
                return so_far;
            }
        }
    };
    timeout(Duration::from_mins(1), read_loop).await.unwrap()
}

#[tokio::test]
async fn event_stream_sends_data_only_on_change() {
    let (port, cache) = start_server().await;
    let head = format!("GET /live?token={TOKEN} HTTP/1.1\r\nHost: localhost:{port}\r\n\r\n");
    let mut stream = send_request(port, &head).await;
    let first = read_until(&mut stream, "event: page").await;
    assert!(first.contains("text/event-stream"), "{first}");
    // The open stream keeps the refresh loop running.
    timeout(Duration::from_mins(1), cache.wait_for_demand()).await.unwrap();

    let mut later = healthy_cluster();
    later.now = "2026-01-01T12:00:02Z".parse().unwrap();
    cache.publish(Ok(later));
    let unchanged = read_until(&mut stream, "2026-01-01T12:00:02Z").await;
    assert!(
        unchanged.contains("event: seen") && !unchanged.contains("event: page"),
        "{unchanged}"
    );

    cache.publish(Err(anyhow::anyhow!("the API server does not answer")));
    let body = read_until(&mut stream, "does not answer").await;
    assert!(body.contains("event: trouble"), "{body}");

    cache.publish(Ok(cluster_with(&[
        "{kind: ServiceGroup, metadata: {name: second, namespace: purelb}, spec: {local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}}",
    ])));
    let changed = read_until(&mut stream, "second").await;
    assert!(changed.contains("event: page"), "{changed}");
}

#[tokio::test]
async fn excess_streams_and_long_headers_are_rejected() {
    let (port, _cache) = start_server().await;
    let head = format!("GET /live?token={TOKEN} HTTP/1.1\r\nHost: localhost:{port}\r\n\r\n");
    let mut open = Vec::new();
    for _ in 0..16 {
        let mut stream = send_request(port, &head).await;
        read_until(&mut stream, "event: page").await;
        open.push(stream);
    }

    let mut stream = send_request(port, &head).await;
    read_until(&mut stream, "503").await;
    drop(open);

    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let long = format!(
        "GET / HTTP/1.1\r\nHost: localhost:{port}\r\nA: {}",
        "a".repeat(64 * 1024)
    );
    let _ = stream.write_all(long.as_bytes()).await;
    let mut response = Vec::new();
    let _ = timeout(Duration::from_mins(1), stream.read_to_end(&mut response))
        .await
        .unwrap();
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 431"),
        "{response}"
    );
}

#[tokio::test]
async fn port_in_use_error_suggests_port_flag() {
    let (port, _cache) = start_server().await;
    let error = format!("{:#}", listen_on_loopback(port).await.unwrap_err());
    assert!(
        error.contains(&format!("127.0.0.1:{port}")) && error.contains("--port"),
        "{error}"
    );
}
