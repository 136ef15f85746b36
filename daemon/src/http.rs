//! Serves metrics and health checks over HTTP. Prometheus and the kubelet use separate listeners.
//!
//! - `/metrics` serves the metrics. With [`ListenFlags::metrics_auth`], it uses TLS and only serves users that the API
//!   server authorizes.
//! - `/state` serves the program's state as JSON ([`crate::state_request`]), with the same access rules as `/metrics`.
//!   It also accepts the [`StateKey`]. `kubectl purelb` reads it through the API server, whose connections can come
//!   from a control plane node, a tunnel Pod or a host outside the cluster. The port therefore isn't restricted by
//!   source address.
//! - `/healthz` returns 200 as long as the process responds.
//! - `/readyz` returns 200 or 503, depending on [`Readiness::set`]. The body says what the program is waiting for.
//!   It names no object, so it needs neither TLS nor a token.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use crds::state::PATH;
use hyper::body::Incoming;
use hyper::{HeaderMap, Method, Request, StatusCode};
use kube::Client;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsAcceptor;

use crate::http_server::{self, HttpHandler, HttpResponse, Transport, json_response, text_response, typed_response};
use crate::metrics_auth::{AccessDenial, MetricsAuthorizer};
use crate::metrics_format::MetricsFormat;
use crate::state_key::StateKey;
use crate::state_request::{StateRequestReceiver, StateRequester};
use crate::tls::self_signed_acceptor;

const METRICS_PATH: &str = "/metrics";
/// The delay between attempts to bind a port that is in use.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to keep trying to bind a port that is in use. The kernel only frees a killed process's port after its last
/// thread has exited, and the replacement process may start before that.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an agent checks whether its node still has the IP that `/metrics` is served on.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Documentation addresses (RFC 5737, RFC 3849), which are used to find the default route's source IP.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Ports and addresses of metrics and health.
#[derive(Args, Clone, Debug)]
pub struct ListenFlags {
    /// Port for /metrics. 0 disables the endpoint.
    #[arg(long, env = "PURELB_PORT", default_value_t = 7472)]
    pub port: u16,
    /// Listen address for /metrics. Default: the node's own address (--host) for the agent, and all addresses for the
    /// allocator.
    #[arg(long, env = "PURELB_METRICS_ADDRESS")]
    pub metrics_address: Option<IpAddr>,
    /// Serve /metrics and /state over TLS, with a certificate generated at startup, and only to users who are
    /// authorised to get them. The API server checks their bearer tokens (`TokenReview`, `SubjectAccessReview`).
    #[arg(long, env = "PURELB_METRICS_AUTH")]
    pub metrics_auth: bool,
    /// A bearer token that can read /metrics until the API server denies it. Its scraper keeps working even if this
    /// program starts while the API server is unreachable.
    #[arg(long, env = "METRICS_TOKEN", hide_env_values = true)]
    pub metrics_token: Option<String>,
    /// Port for /healthz and /readyz. 0 disables both endpoints.
    #[arg(long, env = "PURELB_HEALTH_PORT", default_value_t = 7936)]
    pub health_port: u16,
    /// Listen address for /healthz and /readyz. Default: 127.0.0.1 for the agent, which shares the host's network with
    /// the kubelet, and all addresses for the allocator.
    #[arg(long, env = "PURELB_HEALTH_ADDRESS")]
    pub health_address: Option<IpAddr>,
}

/// The readiness state that `/readyz` reports. Clones share the state.
#[derive(Clone, Debug)]
pub struct Readiness(Arc<watch::Sender<Result<(), &'static str>>>);

impl Readiness {
    /// Marks the process as ready, or as not ready with a description of what it is waiting for.
    pub fn set(&self, state: Result<(), &'static str>) {
        self.0.send_modify(|current| *current = state);
    }

    fn get(&self) -> Result<(), &'static str> {
        *self.0.borrow()
    }
}

/// The API client metrics that both the allocator and the agent export. Clones share their values.
#[derive(Clone, Debug, Default)]
pub struct ApiClientMetrics {
    /// Watch events received.
    pub updates: Counter,
    /// Requests that the API server rejected or did not respond to.
    pub update_errors: Counter,
    /// Events that were never written.
    pub events_dropped: Counter,
    /// 1 once the program has loaded its configuration.
    pub config_loaded: Gauge,
}

impl ApiClientMetrics {
    /// Creates a registry with these metrics and the prefix `purelb_`.
    pub fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("purelb");
        let version = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "Version of the program", version);

        let client = registry.sub_registry_with_prefix("k8s_client");
        client.register("updates", "Changed objects received", self.updates.clone());
        let help = "Requests that the API server refused or did not answer";
        client.register("update_errors", help, self.update_errors.clone());
        let help = "Events dropped because the API server refused them or was unreachable";
        client.register("events_dropped", help, self.events_dropped.clone());
        let help = "1 once the configuration was read";
        client.register("config_loaded_bool", help, self.config_loaded.clone());

        registry
    }
}

/// Starts the HTTP servers, which run until the process exits. A process on the host network passes its `node_ip`. If
/// that is `None`, the servers listen on all addresses by default. `client` is used to review tokens, and must not
/// retry by itself. The caller's main loop must answer the returned state requests.
///
/// # Errors
/// Fails if a port is in use, or a listen address doesn't belong to this host. The error includes the address
/// and port.
pub async fn serve_http(
    listen: &ListenFlags,
    node_ip: Option<IpAddr>,
    registry: Registry,
    client: &Client,
    state_key: &StateKey,
) -> anyhow::Result<(Readiness, StateRequestReceiver)> {
    let readiness = Readiness(Arc::new(watch::Sender::new(Err("starting"))));
    let (state_requester, state_requests) = StateRequester::new();

    if listen.port != 0 {
        let listener = bind_listener(listen.metrics_address.or(node_ip), listen.port)
            .await
            .with_context(|| bind_error_message("metrics", listen.port, "PURELB_PORT"))?;
        let tls = listen.metrics_auth.then(self_signed_acceptor).transpose()?;
        let authorizer = listen.metrics_auth.then(|| MetricsAuthorizer::new(client.clone()));
        if let (Some(authorizer), Some(token)) = (&authorizer, &listen.metrics_token) {
            authorizer.presume_authorized(token, METRICS_PATH);
        }

        let service = HttpService::Metrics(Box::new(MetricsService {
            registry,
            authorizer: authorizer.map(Arc::new),
            state_key: state_key.clone(),
            readiness: readiness.clone(),
            state_requester,
        }));
        let follows_node_ip = node_ip.is_some() && listen.metrics_address.is_none();
        spawn_server_thread(listener, follows_node_ip, tls, service).context("starting the metrics thread")?;
    }

    if listen.health_port != 0 {
        let loopback = node_ip.map(|_| Ipv4Addr::LOCALHOST.into());
        let listener = bind_listener(listen.health_address.or(loopback), listen.health_port)
            .await
            .with_context(|| bind_error_message("health", listen.health_port, "PURELB_HEALTH_PORT"))?;
        let service = HttpService::Health(readiness.clone());
        tokio::spawn(run_server(listener, false, None, service));
    }

    Ok((readiness, state_requests))
}

/// Serves `/metrics`, `/healthz` and `/readyz` on a single port, for a program that has no API client. `/readyz`
/// returns the text in `status`, with status code 503 if it is an error.
///
/// # Errors
/// Fails if the port is in use, or the address doesn't belong to this host.
pub async fn serve_status(
    address: Option<IpAddr>,
    port: u16,
    registry: Registry,
    status: watch::Receiver<Result<String, String>>,
) -> anyhow::Result<()> {
    let listener = bind_listener(address, port).await?;
    let service = HttpService::Status(Box::new(registry), status);
    tokio::spawn(run_server(listener, false, None, service));
    Ok(())
}

/// Runs a server on its own thread. Anyone can open TLS connections, and their handshakes must not hold up the threads
/// that move VIPs.
fn spawn_server_thread(
    listener: TcpListener,
    follows_node_ip: bool,
    tls: Option<TlsAcceptor>,
    service: HttpService,
) -> std::io::Result<()> {
    let listener = listener.into_std()?;
    let (started_tx, started_rx) = std::sync::mpsc::channel();
    let serve = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let listener = TcpListener::from_std(listener)?;
            let _ = started_tx.send(());
            run_server(listener, follows_node_ip, tls, service).await;
            Ok(())
        })
    };

    let thread = std::thread::Builder::new().name("metrics".into()).spawn(serve)?;
    if started_rx.recv().is_ok() {
        return Ok(());
    }
    thread.join().unwrap_or_else(|_| Err(ErrorKind::Other.into()))
}

fn bind_error_message(endpoint: &str, port: u16, variable: &str) -> String {
    format!("cannot serve {endpoint} on port {port}: set {variable} to another, or to 0 to turn it off")
}

async fn bind_listener(address: Option<IpAddr>, port: u16) -> anyhow::Result<TcpListener> {
    let deadline = Instant::now() + BIND_TIMEOUT;
    let bind_with_retry = async |address: IpAddr| {
        loop {
            match http_server::listen(SocketAddr::new(address, port)) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                    sleep(RETRY_DELAY).await;
                }
                listener => return listener.with_context(|| format!("listening on {address}")),
            }
        }
    };

    match address {
        Some(address) => bind_with_retry(address).await,
        // Try a dual-stack socket first, and fall back to IPv4 if the kernel doesn't support IPv6.
        None => match bind_with_retry(Ipv6Addr::UNSPECIFIED.into()).await {
            Ok(listener) => Ok(listener),
            Err(_) => bind_with_retry(Ipv4Addr::UNSPECIFIED.into()).await,
        },
    }
}

enum HttpService {
    Metrics(Box<MetricsService>),
    Health(Readiness),
    Status(Box<Registry>, watch::Receiver<Result<String, String>>),
}

impl HttpHandler for HttpService {
    const MAX_CONNECTIONS: usize = 16;
    const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

    async fn respond(&self, request: Request<Incoming>) -> HttpResponse {
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        match (self, request.uri().path()) {
            _ if !is_read => text_response(StatusCode::METHOD_NOT_ALLOWED, "only GET\n"),
            (Self::Metrics(service), METRICS_PATH | PATH) => service.respond(&request).await,
            (Self::Metrics(service), "/readyz") => readiness_response(&service.readiness),
            (Self::Health(_) | Self::Status(..), "/healthz") => text_response(StatusCode::OK, "ok\n"),
            (Self::Health(readiness), "/readyz") => readiness_response(readiness),
            (Self::Status(registry, _), METRICS_PATH) => metrics_response(registry, request.headers()),
            (Self::Status(_, status), "/readyz") => match &*status.borrow() {
                Ok(text) => text_response(StatusCode::OK, format!("ready: {text}\n")),
                Err(text) => text_response(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {text}\n")),
            },
            _ => text_response(StatusCode::NOT_FOUND, "not found\n"),
        }
    }
}

struct MetricsService {
    registry: Registry,
    authorizer: Option<Arc<MetricsAuthorizer>>,
    state_key: StateKey,
    /// `/readyz` is served on the metrics port too, because an agent's health port listens on 127.0.0.1, which other
    /// hosts can't reach.
    readiness: Readiness,
    state_requester: StateRequester,
}

impl MetricsService {
    async fn respond(&self, request: &Request<Incoming>) -> HttpResponse {
        if let Err((status, text)) = self.check_access(request).await {
            return text_response(status, text);
        }

        match request.uri().path() {
            PATH => match self.state_requester.request_state().await {
                Some(state) => json_response(StatusCode::OK, state),
                None => text_response(StatusCode::SERVICE_UNAVAILABLE, "the program is busy\n"),
            },
            _ => metrics_response(&self.registry, request.headers()),
        }
    }

    async fn check_access(&self, request: &Request<Incoming>) -> Result<(), (StatusCode, &'static str)> {
        let Some(authorizer) = &self.authorizer else {
            return Ok(());
        };
        if request.extensions().get() != Some(&Transport::Tls) {
            return Err((StatusCode::BAD_REQUEST, "use HTTPS and a bearer token\n"));
        }

        let path = request.uri().path();
        if path == PATH && self.state_key.is_in(request.headers()) {
            return Ok(());
        }
        let result = authorizer.authorize(request.headers(), path).await;
        result.map_err(AccessDenial::status_and_text)
    }
}

fn readiness_response(readiness: &Readiness) -> HttpResponse {
    match readiness.get() {
        Ok(()) => text_response(StatusCode::OK, "ready\n"),
        Err(missing) => text_response(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {missing}\n")),
    }
}

fn metrics_response(registry: &Registry, headers: &HeaderMap) -> HttpResponse {
    let format = MetricsFormat::negotiate(headers);
    match format.encode(registry) {
        Ok(text) => typed_response(StatusCode::OK, format.content_type(), text),
        Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

/// Serves requests until the process exits. If `follows_node_ip` is set, the listener is rebound when the node IP
/// changes, for example through DHCP.
async fn run_server(mut listener: TcpListener, follows_node_ip: bool, tls: Option<TlsAcceptor>, service: HttpService) {
    let service = Arc::new(service);
    loop {
        listener = tokio::select! {
            never = http_server::serve(&listener, tls.as_ref(), &service) => match never {},
            moved = wait_for_new_address(&listener), if follows_node_ip => moved,
        };
    }
}

async fn wait_for_new_address(listener: &TcpListener) -> TcpListener {
    loop {
        sleep(ADDRESS_CHECK_INTERVAL).await;
        if let Some(moved) = rebind_if_address_changed(listener).await {
            return moved;
        }
    }
}

/// If `listener`'s address has been removed from the node, returns a new listener on the node's current address.
async fn rebind_if_address_changed(listener: &TcpListener) -> Option<TcpListener> {
    let old = listener.local_addr().ok()?;
    if UdpSocket::bind((old.ip(), 0)).await.is_ok() {
        return None;
    }

    for target in DEFAULT_ROUTE_PROBES {
        let unspecified = match target {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };
        // Connecting a UDP socket sends no packets, but makes the kernel choose a source address.
        let Ok(socket) = UdpSocket::bind((unspecified, 0)).await else {
            continue;
        };
        if socket.connect((target, 9)).await.is_err() {
            continue;
        }

        let address = socket.local_addr().ok()?.ip();
        let listener = TcpListener::bind((address, old.port())).await.ok()?;
        tracing::info!(old = %old.ip(), %address, "the node has another address: metrics are served there now");
        return Some(listener);
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpSocket, TcpStream};
    use tokio::time::timeout;

    use super::*;
    use crate::http_server::{HEADER_TIMEOUT, MAX_HEADER_BYTES};

    fn unconnected_client() -> Client {
        Client::try_from(kube::Config::new("http://127.0.0.1:1".parse().unwrap())).unwrap()
    }

    /// Reserves a port by keeping a socket bound to it, so that no other process gets it. As long as that socket isn't
    /// listening, `SO_REUSEADDR` still lets the server bind the same port.
    fn reserve_port() -> u16 {
        static RESERVATIONS: Mutex<Vec<TcpSocket>> = Mutex::new(Vec::new());
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        socket.set_reuseaddr(true).unwrap();
        let port = socket.local_addr().unwrap().port();
        RESERVATIONS.lock().unwrap().push(socket);
        port
    }

    fn listen_flags() -> ListenFlags {
        ListenFlags {
            port: reserve_port(),
            metrics_address: Some(Ipv4Addr::LOCALHOST.into()),
            metrics_auth: false,
            metrics_token: None,
            health_port: reserve_port(),
            health_address: None,
        }
    }

    fn connect(port: u16) -> impl Future<Output = std::io::Result<TcpStream>> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, port))
    }

    async fn http_get(port: u16, path: &str) -> String {
        let mut stream = connect(port).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        // The server closes the connection after one response.
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn metrics_and_health_use_separate_ports() {
        let listen = listen_flags();
        let metrics = ApiClientMetrics::default();
        metrics.updates.inc();
        let node_ip = Some(Ipv4Addr::LOCALHOST.into());
        let (readiness, mut state_requests) = serve_http(
            &listen,
            node_ip,
            metrics.registry(),
            &unconnected_client(),
            &StateKey::default(),
        )
        .await
        .unwrap();

        assert!(
            http_get(listen.health_port, "/healthz")
                .await
                .starts_with("HTTP/1.1 200")
        );
        for port in [listen.health_port, listen.port] {
            let response = http_get(port, "/readyz").await;
            assert!(response.starts_with("HTTP/1.1 503") && response.ends_with("not ready: starting\n"));
        }

        readiness.set(Ok(()));
        assert!(
            http_get(listen.health_port, "/readyz")
                .await
                .starts_with("HTTP/1.1 200")
        );

        let response = http_get(listen.port, "/metrics").await;
        assert!(
            response.contains("content-type: text/plain; version=0.0.4"),
            "{response}"
        );
        assert!(response.contains("\npurelb_k8s_client_updates_total 1\n"), "{response}");

        let reply = async {
            state_requests.next().await.reply("all is well");
        };
        let (response, ()) = tokio::join!(http_get(listen.port, "/state"), reply);
        assert!(response.contains("content-type: application/json"), "{response}");
        assert!(response.ends_with("\"all is well\""), "{response}");
        let cached = http_get(listen.port, "/state").await;
        assert!(
            cached.ends_with("\"all is well\""),
            "one answer serves for a while: {cached}"
        );

        for (port, path) in [
            (listen.port, "/healthz"),
            (listen.health_port, "/metrics"),
            (listen.health_port, "/state"),
            (listen.port, "/"),
        ] {
            assert!(http_get(port, path).await.starts_with("HTTP/1.1 404"), "{path}");
        }
    }

    #[tokio::test]
    async fn protected_port_serves_only_readiness_without_tls() {
        let listen = ListenFlags {
            metrics_auth: true,
            ..listen_flags()
        };
        serve_http(
            &listen,
            None,
            Registry::default(),
            &unconnected_client(),
            &StateKey::default(),
        )
        .await
        .unwrap();

        assert!(
            http_get(listen.port, "/readyz")
                .await
                .ends_with("not ready: starting\n")
        );
        // `helm test` accepts any HTTP response.
        for (path, status) in [("/metrics", 400), ("/state", 400), ("/healthz", 404)] {
            let response = http_get(listen.port, path).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        }
    }

    #[tokio::test]
    async fn metrics_port_does_not_use_the_callers_thread() {
        use std::io::{Read, Write};

        let listen = listen_flags();
        let (client, key) = (unconnected_client(), StateKey::default());
        serve_http(&listen, None, Registry::default(), &client, &key)
            .await
            .unwrap();

        // These calls block the only thread of the test's runtime.
        let mut stream = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, listen.port)).unwrap();
        stream.set_read_timeout(Some(HttpService::CONNECTION_TIMEOUT)).unwrap();
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: test\r\n\r\n")
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }

    #[tokio::test]
    async fn port_in_use_is_retried_then_reported() {
        let client = unconnected_client();
        let start = async |listen: ListenFlags| {
            let node_ip = Some(Ipv4Addr::LOCALHOST.into());
            let started = serve_http(&listen, node_ip, Registry::default(), &client, &StateKey::default()).await;
            started.map(drop).map_err(|error| error.to_string())
        };

        let [successor, metrics, health] = [listen_flags(), listen_flags(), listen_flags()];
        let occupy = async |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        let old_listener = occupy(successor.port).await;
        let _others = [occupy(metrics.port).await, occupy(health.health_port).await];
        let free_port = async {
            sleep(5 * RETRY_DELAY).await;
            drop(old_listener);
        };

        let (successor, metrics, health, ()) = tokio::join!(start(successor), start(metrics), start(health), free_port);
        assert_eq!(successor, Ok(()));
        let metrics = metrics.unwrap_err();
        assert!(metrics.contains("set PURELB_PORT to another"), "{metrics}");
        let health = health.unwrap_err();
        assert!(health.contains("set PURELB_HEALTH_PORT"), "{health}");
    }

    #[tokio::test]
    async fn port_0_serves_nothing() {
        let listen = ListenFlags {
            port: 0,
            health_port: 0,
            ..listen_flags()
        };
        let (readiness, _) = serve_http(
            &listen,
            None,
            Registry::default(),
            &unconnected_client(),
            &StateKey::default(),
        )
        .await
        .unwrap();
        assert_eq!(readiness.get(), Err("starting"));
    }

    #[tokio::test]
    async fn oversized_or_endless_header_is_dropped() {
        let listen = listen_flags();
        serve_http(
            &listen,
            None,
            Registry::default(),
            &unconnected_client(),
            &StateKey::default(),
        )
        .await
        .unwrap();

        for (name, length, is_rejected_early) in [("too long", 4 * MAX_HEADER_BYTES, true), ("never ends", 100, false)]
        {
            for port in [listen.port, listen.health_port] {
                let start = Instant::now();
                let mut stream = connect(port).await.unwrap();
                let head = format!("GET /healthz HTTP/1.1\r\nHost: x\r\nA: {}", "a".repeat(length));
                // The server may close the connection before the whole request has been sent.
                let _ = stream.write_all(head.as_bytes()).await;

                let mut response = Vec::new();
                let _ = timeout(3 * HttpService::CONNECTION_TIMEOUT, stream.read_to_end(&mut response))
                    .await
                    .unwrap_or_else(|_| panic!("{name}: still open after {:?}", start.elapsed()));
                let response = String::from_utf8_lossy(&response);
                assert!(!response.starts_with("HTTP/1.1 200"), "{name}: {response}");
                assert_eq!(start.elapsed() < HEADER_TIMEOUT, is_rejected_early, "{name}");
            }
        }
    }

    #[tokio::test]
    async fn connection_flood_does_not_block_probes() {
        let listen = listen_flags();
        let (readiness, _) = serve_http(
            &listen,
            None,
            Registry::default(),
            &unconnected_client(),
            &StateKey::default(),
        )
        .await
        .unwrap();
        readiness.set(Ok(()));

        let mut held = Vec::new();
        for _ in 0..20 * HttpService::MAX_CONNECTIONS {
            for port in [listen.port, listen.health_port] {
                let mut stream = connect(port).await.unwrap();
                let _ = stream.write_all(b"GET /readyz HTTP/1.1\r\nA: ").await;
                held.push(stream);
            }
        }

        assert!(http_get(listen.health_port, "/readyz").await.ends_with("ready\n"));
        assert!(http_get(listen.port, "/metrics").await.starts_with("HTTP/1.1 200"));

        let mut open = 0;
        for stream in &mut held {
            let is_open = timeout(Duration::from_millis(5), stream.read(&mut [0])).await.is_err();
            open += usize::from(is_open);
        }
        assert!(
            open <= 2 * HttpService::MAX_CONNECTIONS,
            "{open} of {} are still open",
            held.len()
        );
    }
}
