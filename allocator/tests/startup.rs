//! The allocator's process starts although a fake API server isn't ready, or refuses or delays some requests.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(30);
const CREATE_SECRET: &str = "POST /api/v1/namespaces/purelb/secrets";
const LIST_AGENTS: &str = "GET /apis/purelb.io/v2/namespaces/purelb/lbnodeagents";
const CREATE_AGENT: &str = "POST /apis/purelb.io/v1/namespaces/purelb/lbnodeagents";
/// In place of a status: the server closes the connection.
const NO_RESPONSE: u16 = 0;
/// In place of a status: the server keeps the connection open, and never responds.
const HANG: u16 = 1;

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
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// Responses that differ from an empty cluster's. Each applies once, to the next request that contains its text.
type Script = Arc<Mutex<Vec<(&'static str, u16)>>>;

async fn respond(stream: TcpStream, script: Script) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut request_body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut request_body).await?;

    let scripted = {
        let mut script = script.lock().unwrap();
        let position = script.iter().position(|(request, _)| head.contains(request));
        position.map(|position| script.remove(position).1)
    };
    let code = scripted.unwrap_or(if head.contains("watch=true") { HANG } else { 200 });
    let body = match code {
        NO_RESPONSE => return Ok(()),
        HANG => return std::future::pending().await,
        200 if head.contains("/networking.k8s.io/v1 ") => {
            let kind = json!({"name": "servicecidrs", "singularName": "", "kind": "ServiceCIDR", "namespaced": false, "verbs": []});
            json!({"groupVersion": "networking.k8s.io/v1", "resources": [kind]})
        }
        200 => json!({"metadata": {"resourceVersion": "1"}, "items": []}),
        409 => json!({"status": "Failure", "code": code, "reason": "AlreadyExists", "message": "it already exists"}),
        _ => json!({"status": "Failure", "code": code, "message": "the server's reason"}),
    };
    let response = format!("HTTP/1.1 {code} Status\r\nconnection: close\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await
}

/// Starts an allocator, and waits until it is ready and has made all requests of the script.
async fn run_until_ready(script: &[(&'static str, u16)]) {
    let (server, health_socket) = (reserve_port().listen(64).unwrap(), reserve_port());
    let health = health_socket.local_addr().unwrap();
    let mut allocator = start_allocator(server.local_addr().unwrap(), health.port());
    let script = Arc::new(Mutex::new(script.to_vec()));

    let serve = async {
        loop {
            let (stream, _) = server.accept().await.unwrap();
            tokio::spawn(respond(stream, script.clone()));
        }
    };
    let is_done = async || {
        let status = daemon::fetch_status_code(health, "/readyz", TIMEOUT).await;
        matches!(status, Ok(Some(200))) && script.lock().unwrap().is_empty()
    };
    let wait = async {
        while !is_done().await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = serve => {}
        status = allocator.wait() => panic!("the allocator exited: {status:?}"),
        result = timeout(TIMEOUT, wait) => assert!(result.is_ok(), "not ready, or not requested: {script:?}"),
    }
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
async fn each_request_outlasts_outages_and_refusals() {
    let requests = [(CREATE_SECRET, 409), (LIST_AGENTS, 200), (CREATE_AGENT, 409)];
    let runs = [[NO_RESPONSE, 403], [429, 500], [503, 404], [401, 403]].map(async |[first, second]| {
        let script = requests.map(|(request, last)| [(request, first), (request, second), (request, last)]);
        run_until_ready(script.as_flattened()).await;
    });
    futures::future::join_all(runs).await;
}

#[tokio::test]
async fn silent_webhook_for_secrets_delays_nothing() {
    run_until_ready(&[(CREATE_SECRET, HANG), (CREATE_AGENT, 200)]).await;
}

#[tokio::test]
async fn leader_is_ready_before_it_has_listed_endpoint_slices() {
    run_until_ready(&[("GET /apis/discovery.k8s.io/v1/endpointslices", HANG)]).await;
}
