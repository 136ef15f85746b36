//! The server of `ui`, on a real socket.

use std::sync::Arc;
use std::time::Duration;

use kubectl_purelb::dashboard::server::{
    AccessRules, DashboardRoute, RequestRejection, SnapshotCache, listen_on_loopback, serve_dashboard,
};
use kubectl_purelb::dashboard::ui::ReadPacer;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::fixtures::{cluster_with, healthy_cluster};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

fn authorize_request(method: &str, target: &str, hosts: &[&str]) -> Result<DashboardRoute, RequestRejection> {
    let access = AccessRules::new(TOKEN).unwrap();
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
        ("/?", DashboardRoute::Html),
        ("/page?", DashboardRoute::DashboardJson),
        ("/live?revision=7&", DashboardRoute::Update(Some(7))),
        (
            "/explain?what=shop%2Fweb&",
            DashboardRoute::Explain("shop/web".to_owned()),
        ),
        ("/simulate?node=a&", DashboardRoute::SimulateDrain("a".to_owned())),
    ] {
        assert_eq!(
            authorize_request("GET", &with_token(target), own_host),
            Ok(route),
            "{target}"
        );
    }

    // A tunnel can change the port.
    for host in [
        "localhost:8479",
        "LocalHost:8479",
        "[::1]:8479",
        "127.0.0.1:9000",
        "127.0.0.1",
        "[::1]",
    ] {
        assert_eq!(
            authorize_request("GET", &with_token("/?"), &[host]),
            Ok(DashboardRoute::Html),
            "{host}"
        );
    }

    for method in ["POST", "PUT", "DELETE", "HEAD", "OPTIONS", "CONNECT", "TRACE"] {
        assert_eq!(
            authorize_request(method, &with_token("/?"), own_host),
            Err(RequestRejection::WrongMethod),
            "{method}"
        );
    }

    for hosts in [
        &[][..],
        &["evil.example:8479"],
        &["evil.example"],
        &["127.0.0.1:80@evil.example"],
        &["127.0.0.1:8479.evil.example"],
        &["127.0.0.1.evil.example:8479"],
        &["localhost.:8479"],
        &["127.0.0.1:8479", "evil.example:8479"],
        &["evil.example:8479", "127.0.0.1:8479"],
        &["10.0.0.1:8479"],
    ] {
        assert_eq!(
            authorize_request("GET", &with_token("/?"), hosts),
            Err(RequestRejection::WrongHost),
            "{hosts:?}"
        );
    }
    let foreign = format!("http://evil.example:8479/?token={TOKEN}");
    assert_eq!(
        authorize_request("GET", &foreign, own_host),
        Err(RequestRejection::WrongHost)
    );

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
            Err(RequestRejection::WrongToken),
            "{target}"
        );
    }

    for path in ["/nothing?", "//page?", "/page/?", "/../page?"] {
        assert_eq!(
            authorize_request("GET", &with_token(path), own_host),
            Err(RequestRejection::UnknownPath),
            "{path}"
        );
    }
}

async fn start_server() -> (u16, Arc<SnapshotCache>) {
    let listener = listen_on_loopback(0).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let cache = Arc::new(SnapshotCache::new("prod-7", "default"));
    cache.publish(Ok(healthy_cluster()));
    let access = AccessRules::new(TOKEN).unwrap();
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
    assert!(!html.contains("{{") && html.contains("poll();"));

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
        "default/web is announced at 10.0.0.1, but its traffic is unknown."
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

async fn poll_update(port: u16, revision: u64) -> Value {
    let (_, body) = http_get(port, &format!("/live?revision={revision}&token={TOKEN}")).await;
    serde_json::from_str(&body).unwrap()
}

#[tokio::test]
async fn poll_has_age_of_snapshot_and_data_only_on_change() {
    let (port, cache) = start_server().await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let first = poll_update(port, 0).await;
    assert_eq!(first["page"]["header"]["cluster"], "prod-7");
    assert!(first["ageMilliseconds"].as_u64().unwrap() >= 100, "{first}");
    // A poll keeps the refresh loop running.
    timeout(Duration::from_mins(1), cache.wait_for_request()).await.unwrap();

    let mut later = healthy_cluster();
    later.now = "2026-01-01T12:00:02Z".parse().unwrap();
    cache.publish(Ok(later));
    let unchanged = poll_update(port, 1).await;
    assert_eq!(unchanged["time"], "2026-01-01T12:00:02Z");
    assert!(unchanged["page"].is_null(), "{unchanged}");

    cache.publish(Ok(cluster_with(&[
        "{kind: ServiceGroup, metadata: {name: second, namespace: purelb}, spec: {local: {v4pool: {pool: 10.0.1.1, \
         subnet: 10.0.0.0/16}}}}",
    ])));
    let changed = poll_update(port, 1).await;
    assert_eq!(changed["revision"], 2);
    assert_eq!(changed["page"]["groups"][1]["name"], "second");
}

#[tokio::test]
async fn outage_keeps_last_data_but_explains_nothing() {
    let (port, cache) = start_server().await;
    cache.publish(Err(anyhow::anyhow!("the API server does not answer")));

    let update = poll_update(port, 0).await;
    assert_eq!(update["error"], "the API server does not answer");
    assert_eq!(update["page"]["vips"][0]["address"], "10.0.0.1");
    for target in ["/explain?what=web", "/simulate?node=a"] {
        let (head, body) = http_get(port, &format!("{target}&token={TOKEN}")).await;
        assert!(
            head.starts_with("http/1.1 503") && body.contains("does not answer"),
            "{body}"
        );
    }
}

#[test]
fn only_repeated_slow_reads_delay_the_next() {
    let mut pacer = ReadPacer::default();
    for (read, pause) in [(1, 0), (1, 4), (25, 4), (1, 4), (5, 4), (6, 20)] {
        pacer.record_read(Duration::from_secs(read));
        assert_eq!(pacer.pause().as_secs(), pause, "after {read} s");
    }
}

#[tokio::test]
async fn long_headers_are_rejected() {
    let (port, _cache) = start_server().await;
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
