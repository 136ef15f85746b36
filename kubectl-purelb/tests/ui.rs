//! The page as a value, and its server on a real socket.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a test may panic"
)]

mod world;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kubectl_purelb::cluster::Cluster;
use kubectl_purelb::page::{self, Page, page};
use kubectl_purelb::serve::{Asked, Desk, Refused, Rules, listen, serve};
use kubectl_purelb::verb::explain;
use kubectl_purelb::view::View;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use world::{NOW, healthy, large, with};

fn of(cluster: &Cluster) -> Page {
    page(&View::of(cluster), "prod-7")
}

fn entry(time: &str, ip: &str, what: &Value) -> decisions::allocation::history::Entry {
    let mut entry = json!({"time": time, "ip": ip});
    entry.as_object_mut().unwrap().extend(what.as_object().unwrap().clone());
    serde_json::from_value(entry).unwrap()
}

#[test]
fn a_page_says_what_the_verbs_say() {
    let page = of(&healthy());
    assert_eq!(page.header.cluster, "prod-7");
    assert_eq!((page.header.agents, page.header.agents_expected), (3, 3));
    assert!(page.header.allocator_alive && page.findings.is_empty());
    assert_eq!(page.time.to_string(), NOW);
    let segment = &page.segments[0];
    assert_eq!(segment.subnets, ["10.0.0.0/16"]);
    assert_eq!(segment.interfaces, ["eth0"]);
    assert_eq!(segment.nodes, ["a", "b", "c"]);
    let vip = &json!(page.vips)[0];
    assert_eq!(vip["address"], "10.0.0.1");
    assert_eq!((&vip["owner"], &vip["segment"]), (&json!("a"), &json!(0)));
    assert!(vip["well"] == true && vip["standby"].is_string());
    let map = &page.groups[0].maps[0];
    assert_eq!((map.cells.as_str(), map.each, map.is_cut), ("uffffffff", 1, false));
    assert_eq!(page.groups[0].families[0].free, Some(8));
}

#[test]
fn what_is_wrong_leads_to_the_service_and_to_the_node() {
    let page = of(&with(&[
        "{kind: Service, metadata: {name: typo, annotations: {purelb.io/service-group: defualt}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}",
        "{kind: LBNode, metadata: {name: b, namespace: purelb}, spec: {}, status: {version: 0.1.0, members: 3, renewed: '2026-01-01T11:00:00Z'}}",
    ]));
    let of_service = page.findings.iter().find(|found| found.code == "PLB410").unwrap();
    assert_eq!(of_service.explain.as_deref(), Some("default/typo"));
    let of_node = page.findings.iter().find(|found| found.code == "PLB104").unwrap();
    assert_eq!(of_node.node.as_deref(), Some("b"));
    assert_eq!(json!(page.nodes)[1]["agent"], "silent");
    let vips = json!(page.vips);
    let waiting = vips.as_array().unwrap().iter().find(|vip| vip["address"].is_null());
    assert_eq!(waiting.unwrap()["services"], json!(["default/typo"]));
    assert_eq!(waiting.unwrap()["well"], false);
    // The worst first.
    assert!(page.findings.is_sorted_by_key(|found| found.severity));
}

#[test]
fn dual_stack_on_one_wire_is_one_segment_and_routers_are_where_their_subnet_is() {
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
    let page = of(&with(&nodes.each_ref().map(String::as_str)));
    assert_eq!(page.segments.len(), 1);
    assert_eq!(page.segments[0].subnets, ["10.0.0.0/16", "fd00::/64"]);
    let router = &page.segments[0].routers[0];
    assert_eq!((router.established, router.sessions), (2, 3));
    assert_eq!(
        (router.down[0].node.as_str(), router.down[0].state.as_str()),
        ("b", "Active")
    );
    assert_eq!(page.routers[0].neighbor, "spine");
}

/// A span: its node, from when and until when, and for how long nobody answered before.
type Told = (Option<String>, Option<String>, Option<String>, Option<u32>);

/// Which node had an address from when to when, why and how long it was away: what history remembers, joined to what is so now.
#[test]
fn lines_of_time_join_what_is_remembered_to_what_is_so_now() {
    let mut cluster = healthy();
    let given = |service: &str| json!({"what": "given", "service": service, "group": "default"});
    let taken = |service: &str| json!({"what": "taken", "service": service});
    let moved =
        |from: &str, to: &str| json!({"what": "moved", "from": from, "to": to, "cause": "silent", "milliseconds": 112});
    cluster.history = vec![
        entry("2026-01-01T11:00:00Z", "10.0.0.1", &given("default/web")),
        entry("2026-01-01T11:30:00Z", "10.0.0.1", &moved("b", "c")),
        // Somebody had it before what is remembered, and another one after that.
        entry("2026-01-01T11:10:00Z", "10.0.0.5", &moved("a", "b")),
        entry("2026-01-01T11:20:00Z", "10.0.0.5", &taken("shop/old")),
        // Shared: one of two gives it back.
        entry("2026-01-01T11:01:00Z", "10.0.0.6", &given("shop/one")),
        entry("2026-01-01T11:02:00Z", "10.0.0.6", &given("shop/two")),
        entry("2026-01-01T11:03:00Z", "10.0.0.6", &taken("shop/one")),
        entry("2026-01-01T11:04:00Z", "10.0.0.6", &taken("shop/two")),
    ];
    let page = of(&cluster);
    let spans = |ip: &str| -> Vec<Told> {
        let track = page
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
            // The agent's own word, which the allocator has not written yet.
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
    assert_eq!(page.tracks[0].address.to_string(), "10.0.0.1");
    assert_eq!(page.happened[0].to.as_deref(), Some("a"));
    assert_eq!(page.remembers_since.unwrap().to_string(), "2026-01-01T11:00:00Z");
}

#[test]
fn an_owner_that_no_move_tells_of_ends_the_line() {
    let mut cluster = healthy();
    for lbnode in &mut cluster.lbnodes {
        lbnode.status.as_mut().unwrap().moves.clear();
    }
    let moved = json!({"what": "moved", "from": "c", "to": "b", "cause": "elected"});
    cluster.history = vec![entry("2026-01-01T11:30:00Z", "10.0.0.1", &moved)];
    let page = of(&cluster);
    let nodes: Vec<_> = page.tracks[0]
        .spans
        .iter()
        .map(|span| span.node.as_deref().unwrap())
        .collect();
    assert_eq!(nodes, ["c", "b", "a"]);
    assert_eq!(page.tracks[0].spans[1].until, page.tracks[0].spans[2].from);
}

#[test]
fn cells_of_large_ranges_stand_for_many_addresses_and_there_is_an_end_to_them() {
    let group = |range: &str, subnet: &str| {
        format!(
            "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb, creationTimestamp: '2026-01-01T10:00:00Z'}}, \
             spec: {{local: {{v4pool: {{pool: {range}, subnet: {subnet}}}}}}}}}"
        )
    };
    let map = |text: &str| of(&with(&[text])).groups[0].maps[0].clone();
    let small = map(&group("10.0.0.0-10.0.4.255", "10.0.0.0/16"));
    assert_eq!((small.each, small.cells.len(), small.is_cut), (2, 640, false));
    assert!(small.cells.starts_with('p'), "{}", small.cells);
    let large = map(&group("10.0.0.0/8", "10.0.0.0/8"));
    assert!(large.cells.len() <= 1024 && large.is_cut, "{large:?}");
}

#[test]
fn fifty_nodes_with_two_thousand_addresses_are_a_page_of_a_few_hundred_kilobytes() {
    let cluster = large(2_000, 50);
    let began = Instant::now();
    let page = of(&cluster);
    let took = began.elapsed();
    let text = serde_json::to_string(&page).unwrap();
    println!("{} bytes in {took:?}", text.len());
    assert_eq!((page.vips.len(), page.nodes.len()), (2_000, 50));
    assert_eq!(page.left_out, page::LeftOut::default());
    assert!(text.len() < 800_000, "{}", text.len());
    assert!(took < Duration::from_mins(1), "{took:?}");
}

#[test]
fn a_page_is_bounded_whatever_the_cluster_is() {
    let mut cluster = large(page::MOST_VIPS + 500, 3);
    let name = "n".repeat(200);
    let moved = |number: usize| {
        let ip = format!("10.1.{}.{}", number / 256 % 256, number % 256);
        let what = json!({"what": "moved", "from": name, "to": name, "cause": "silent", "milliseconds": 101});
        entry(
            &format!("2026-01-01T10:{:02}:{:02}Z", number / 60 % 60, number % 60),
            &ip,
            &what,
        )
    };
    cluster.history = (0..3_000).map(moved).collect();
    let page = of(&cluster);
    assert_eq!((page.vips.len(), page.left_out.vips), (page::MOST_VIPS, 500));
    assert_eq!(page.tracks.len(), page::MOST_TRACKS);
    let spans: usize = page.tracks.iter().map(|track| track.spans.len()).sum();
    assert!(spans <= page::MOST_SPANS && page.happened.len() == page::MOST_HAPPENED);
    assert!(page.left_out.tracks > 0);
    let length = serde_json::to_string(&page).unwrap().len();
    assert!(length < 4_000_000, "{length}");
}

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

fn judge(method: &str, target: &str, hosts: &[&str]) -> Result<Asked, Refused> {
    let rules = Rules::new(8479, TOKEN).unwrap();
    let mut headers = http::HeaderMap::new();
    for host in hosts {
        headers.append("host", host.parse().unwrap());
    }
    rules.judge(&method.parse().unwrap(), &target.parse().unwrap(), &headers)
}

#[test]
fn only_a_get_by_a_loopback_name_with_the_token_is_answered() {
    let with_token = |path: &str| format!("{path}token={TOKEN}");
    let own = &["127.0.0.1:8479"][..];
    for (target, asked) in [
        ("/?", Asked::Html),
        ("/page?", Asked::Page),
        ("/live?", Asked::Live),
        ("/explain?what=shop%2Fweb&", Asked::Explain("shop/web".to_owned())),
        ("/simulate?node=a&", Asked::Simulate("a".to_owned())),
    ] {
        assert_eq!(judge("GET", &with_token(target), own), Ok(asked), "{target}");
    }
    for host in ["localhost:8479", "LocalHost:8479", "[::1]:8479"] {
        assert_eq!(judge("GET", &with_token("/?"), &[host]), Ok(Asked::Html), "{host}");
    }
    for method in ["POST", "PUT", "DELETE", "HEAD", "OPTIONS", "CONNECT", "TRACE"] {
        assert_eq!(judge(method, &with_token("/?"), own), Err(Refused::Method), "{method}");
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
        assert_eq!(judge("GET", &with_token("/?"), hosts), Err(Refused::Host), "{hosts:?}");
    }
    let foreign = format!("http://evil.example:8479/?token={TOKEN}");
    assert_eq!(judge("GET", &foreign, own), Err(Refused::Host));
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
        assert_eq!(judge("GET", target, own), Err(Refused::Token), "{target}");
    }
    for path in ["/nothing?", "//page?", "/page/?", "/../page?"] {
        assert_eq!(judge("GET", &with_token(path), own), Err(Refused::Path), "{path}");
    }
}

async fn start() -> (u16, Arc<Desk>) {
    let listener = listen(0).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let desk = Arc::new(Desk::new("prod-7", "default"));
    desk.put(Ok(healthy()));
    let rules = Rules::new(port, TOKEN).unwrap();
    tokio::spawn(serve(listener, rules, Arc::clone(&desk)));
    (port, desk)
}

async fn send(port: u16, head: &str) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
}

async fn fetch(port: u16, target: &str) -> (String, String) {
    let mut stream = send(
        port,
        &format!("GET {target} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n"),
    )
    .await;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.to_lowercase(), body.to_owned())
}

#[tokio::test]
async fn every_answer_has_the_headers_that_keep_it_here() {
    let (port, _desk) = start().await;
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
        let (head, _) = fetch(port, &target).await;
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
    let mut stream = send(
        port,
        &format!("POST / HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nContent-Length: 0\r\n\r\n"),
    )
    .await;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 405") && answer.contains("allow: GET"),
        "{answer}"
    );
}

#[tokio::test]
async fn the_page_has_all_it_needs_in_it_and_a_nonce_of_its_own() {
    let (port, _desk) = start().await;
    let (head, html) = fetch(port, &format!("/?token={TOKEN}")).await;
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
    let (again, _) = fetch(port, &format!("/?token={TOKEN}")).await;
    assert!(!again.contains(nonce));
}

#[tokio::test]
async fn explain_and_simulate_say_what_the_verbs_say() {
    let (port, _desk) = start().await;
    let get = async |target: String| {
        let (head, body) = fetch(port, &format!("{target}&token={TOKEN}")).await;
        let value: Value = serde_json::from_str(&body).unwrap();
        (head, value)
    };
    let (_, said) = get("/explain?what=web".to_owned()).await;
    assert_eq!(said["kind"], "Explained");
    assert_eq!(
        said["items"][0]["headline"],
        "default/web has 10.0.0.1, and it is announced."
    );
    let steps = said["items"][0]["steps"].as_array().unwrap();
    let states: Vec<_> = steps.iter().map(|step| (&step["name"], &step["state"])).collect();
    assert_eq!(states.len(), 4);
    assert!(states.iter().all(|(_, state)| **state == "well"), "{states:?}");
    let (_, said) = get("/simulate?node=a".to_owned()).await;
    assert_eq!(said["moves"][0]["address"], "10.0.0.1");
    let (_, page) = get("/page?".to_owned()).await;
    assert_eq!(said["moves"][0]["to"], page["vips"][0]["standby"]);
    for target in ["/explain?what=nothing", "/simulate?node=nothing", "/simulate?"] {
        let (head, said) = get(target.to_owned()).await;
        assert!(head.starts_with("http/1.1 404"), "{head}");
        assert!(said["error"].is_string(), "{said}");
    }
}

/// How far the address of a Service has come: each step of `explain`.
#[test]
fn the_steps_of_a_service_say_where_it_is_stuck() {
    let steps = |cluster: &Cluster, name: &str| -> Vec<String> {
        let explained = explain::explain(&View::of(cluster), name, "default").unwrap();
        let value = serde_json::to_value(&explained[0]).unwrap();
        let steps = value["steps"].as_array().unwrap().iter();
        steps.map(|step| step["state"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(steps(&healthy(), "web"), ["well"; 4]);
    let typo = "{kind: Service, metadata: {name: typo, annotations: {purelb.io/service-group: defualt}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}";
    assert_eq!(steps(&with(&[typo]), "typo"), ["well", "wrong", "waits", "waits"]);
    let invalid = "{kind: Service, metadata: {name: bad, annotations: {purelb.io/addresses: nonsense}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}";
    assert_eq!(steps(&with(&[invalid]), "bad")[..2], ["wrong", "wrong"]);
    // Its node is silent, and no Pod is ready.
    let silent = "{kind: LBNode, metadata: {name: a, namespace: purelb}, spec: {}, status: {version: 0.1.0, members: 3, renewed: '2026-01-01T11:00:00Z', \
                  local: 1, announcing: [{interface: eth0, addresses: [{ip: 10.0.0.1}]}], interfaces: [{name: eth0, subnets: [10.0.0.101/16]}]}}";
    let unready =
        "{kind: EndpointSlice, metadata: {name: web-1, labels: {kubernetes.io/service-name: web}}, endpoints: []}";
    assert_eq!(
        steps(&with(&[silent, unready]), "web"),
        ["well", "well", "wrong", "waits"]
    );
}

/// Reads until a text is there.
async fn read_until(stream: &mut TcpStream, text: &str) -> String {
    let mut read = Vec::new();
    let reading = async {
        let mut bytes = [0; 4096];
        loop {
            let length = stream.read(&mut bytes).await.unwrap();
            assert!(length > 0, "it ended: {}", String::from_utf8_lossy(&read));
            read.extend_from_slice(&bytes[..length]);
            let so_far = String::from_utf8_lossy(&read).into_owned();
            if so_far.contains(text) {
                return so_far;
            }
        }
    };
    timeout(Duration::from_mins(1), reading).await.unwrap()
}

#[tokio::test]
async fn who_watches_hears_of_changes_and_of_nothing_else() {
    let (port, desk) = start().await;
    let head = format!("GET /live?token={TOKEN} HTTP/1.1\r\nHost: localhost:{port}\r\n\r\n");
    let mut stream = send(port, &head).await;
    let first = read_until(&mut stream, "event: page").await;
    assert!(first.contains("text/event-stream"), "{first}");
    // Somebody looks, so it is read on.
    timeout(Duration::from_mins(1), desk.wanted()).await.unwrap();
    let mut later = healthy();
    later.now = "2026-01-01T12:00:02Z".parse().unwrap();
    desk.put(Ok(later));
    let seen = read_until(&mut stream, "2026-01-01T12:00:02Z").await;
    assert!(seen.contains("event: seen") && !seen.contains("event: page"), "{seen}");
    desk.put(Err(anyhow::anyhow!("the API server does not answer")));
    let said = read_until(&mut stream, "does not answer").await;
    assert!(said.contains("event: trouble"), "{said}");
    desk.put(Ok(with(&[
        "{kind: ServiceGroup, metadata: {name: second, namespace: purelb}, spec: {local: {v4pool: {pool: 10.0.1.1, subnet: 10.0.0.0/16}}}}",
    ])));
    let changed = read_until(&mut stream, "second").await;
    assert!(changed.contains("event: page"), "{changed}");
}

#[tokio::test]
async fn a_page_too_many_is_told_so_and_a_head_that_is_too_long_is_refused() {
    let (port, _desk) = start().await;
    let head = format!("GET /live?token={TOKEN} HTTP/1.1\r\nHost: localhost:{port}\r\n\r\n");
    let mut open = Vec::new();
    for _ in 0..16 {
        let mut stream = send(port, &head).await;
        read_until(&mut stream, "event: page").await;
        open.push(stream);
    }
    let mut stream = send(port, &head).await;
    read_until(&mut stream, "503").await;
    drop(open);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let long = format!(
        "GET / HTTP/1.1\r\nHost: localhost:{port}\r\nA: {}",
        "a".repeat(64 * 1024)
    );
    let _ = stream.write_all(long.as_bytes()).await;
    let mut answer = Vec::new();
    let _ = timeout(Duration::from_mins(1), stream.read_to_end(&mut answer))
        .await
        .unwrap();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 431"), "{answer}");
}

#[tokio::test]
async fn a_port_that_is_taken_is_named_with_the_way_out() {
    let (port, _desk) = start().await;
    let error = format!("{:#}", listen(port).await.unwrap_err());
    assert!(
        error.contains(&format!("127.0.0.1:{port}")) && error.contains("--port"),
        "{error}"
    );
}
