//! The allocator's process starts before a fake API server is ready.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(30);
const CREATE_SECRET: &str = "POST /api/v1/namespaces/purelb/secrets";
const LIST_AGENTS: &str = "GET /apis/purelb.io/v2/namespaces/purelb/lbnodeagents";
const CREATE_AGENT: &str = "POST /apis/purelb.io/v1/namespaces/purelb/lbnodeagents";
/// In place of a status: the server closes the connection.
const NO_RESPONSE: u16 = 0;

/// A port that refuses connections until something listens on it.
fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket
}

fn start_allocator(server: SocketAddr, health_port: u16) -> Child {
    let kubeconfig = json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": format!("http://{server}")}}],
    });
    let path = format!("{}/kubeconfig-{}", env!("CARGO_TARGET_TMPDIR"), server.port());
    std::fs::write(&path, kubeconfig.to_string()).unwrap();

    Command::new(env!("CARGO_BIN_EXE_allocator"))
        .env_clear()
        .args(["--kubeconfig", &path, "--port=0", "--health-address=127.0.0.1"])
        .arg(format!("--health-port={health_port}"))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// Responds to the next request, whose head must contain `expected`.
async fn respond(server: &TcpListener, expected: &str, code: u16) {
    let (stream, _) = server.accept().await.unwrap();
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
    assert!(head.contains(expected), "{expected}: {head}");

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut request_body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut request_body).await.unwrap();

    let body = match code {
        NO_RESPONSE => return,
        200 => json!({"metadata": {}, "items": []}),
        409 => json!({"status": "Failure", "code": code, "reason": "AlreadyExists", "message": "it already exists"}),
        _ => json!({"status": "Failure", "code": code, "message": "the server's reason"}),
    };
    let response = format!("HTTP/1.1 {code} Status\r\nconnection: close\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await.unwrap();
}

/// Starts an allocator, and responds to its requests in this order.
async fn run_script(script: &[(&str, u16)]) -> (Child, TcpListener) {
    let server = reserve_port().listen(8).unwrap();
    let allocator = start_allocator(server.local_addr().unwrap(), 0);
    for (request, code) in script {
        let result = timeout(TIMEOUT, respond(&server, request, *code)).await;
        assert!(result.is_ok(), "no {request} to answer with {code}");
    }
    (allocator, server)
}

async fn assert_fails_with_reason(allocator: Child) {
    let output = timeout(TIMEOUT, allocator.wait_with_output()).await.unwrap().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && log.contains("the server's reason"), "{log}");
}

#[tokio::test]
async fn waiting_allocator_is_live_and_stops_on_sigterm() {
    let (server, health_socket) = (reserve_port(), reserve_port());
    let health = health_socket.local_addr().unwrap();
    let mut allocator = start_allocator(server.local_addr().unwrap(), health.port());
    let probe = async |path| daemon::fetch_status_code(health, path, TIMEOUT).await.ok().flatten();

    while probe("/healthz").await.is_none() && allocator.try_wait().unwrap().is_none() {
        sleep(Duration::from_millis(20)).await;
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(probe("/healthz").await, Some(200));
    assert_eq!(probe("/readyz").await, Some(503));

    let kill = format!("kill -TERM {}", allocator.id().unwrap());
    Command::new("sh").args(["-c", &kill]).status().await.unwrap();
    assert!(timeout(TIMEOUT, allocator.wait()).await.unwrap().unwrap().success());
}

#[tokio::test]
async fn each_request_outlasts_a_starting_server() {
    let requests = [(CREATE_SECRET, 409), (LIST_AGENTS, 200), (CREATE_AGENT, 409)];
    let runs = [[NO_RESPONSE, 403], [429, 500], [503, 404]].map(async |[first, second]| {
        let script = requests.map(|(request, last)| [(request, first), (request, second), (request, last)]);
        run_script(&[script.as_flattened(), &[("/leases", NO_RESPONSE)]].concat()).await
    });
    futures::future::join_all(runs).await;
}

#[tokio::test]
async fn permission_errors_are_fatal() {
    for script in [
        &[(CREATE_SECRET, 401)][..],
        &[(CREATE_SECRET, 403)],
        &[(CREATE_SECRET, 409), (LIST_AGENTS, 403)],
        &[(CREATE_SECRET, 409), (LIST_AGENTS, 200), (CREATE_AGENT, 403)],
    ] {
        let (allocator, _server) = run_script(script).await;
        assert_fails_with_reason(allocator).await;
    }
}

#[tokio::test]
async fn lasting_permission_error_after_an_outage_is_fatal() {
    let (allocator, server) = run_script(&[(CREATE_SECRET, NO_RESPONSE)]).await;
    tokio::spawn(async move {
        loop {
            respond(&server, CREATE_SECRET, 403).await;
        }
    });
    assert_fails_with_reason(allocator).await;
}
