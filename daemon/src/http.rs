//! Metrics and health over HTTP, each on a listener of its own: `/metrics` for Prometheus, `/healthz` and `/readyz` for
//! the kubelet.
//!
//! - `/metrics`: what Prometheus reads; with [`Listen::metrics_auth`] over TLS, and only for those whom the API server
//!   lets.
//! - `/state`, for the same: what the program knows, as JSON, asked of its loop when somebody wants it ([`crate::asked`]). `kubectl purelb`
//!   reads it through the API server, which connects from a control-plane node, a tunnel's Pod or a host outside the cluster. So the port
//!   is not limited to certain addresses.
//! - `/healthz`: 200 while the process answers.
//! - `/readyz`: 200 once [`Ready::set`] said so, else 503; the body names what is missing.
//!
//! Both ports can be reached by strangers, so a connection has one request, [`HEAD_SIZE`] bytes and [`HEAD_TIME`] for its
//! head and [`WHOLE_TIME`] for everything, and [`MOST_OPEN`] are open at once. One more closes the oldest of the address
//! that has the most: whoever floods a port crowds out himself, and a probe that takes a millisecond gets through.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use crds::state::PATH;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use kube::Client;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::asked::{Questions, StateRequests};
use crate::review::{Answer, Reviewer};

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const JSON: &str = "application/json";

/// Connections of one listener.
const MOST_OPEN: usize = 16;
/// The request's first line and headers, in bytes.
const HEAD_SIZE: usize = 16 * 1024;
/// How long they may take to come.
const HEAD_TIME: Duration = Duration::from_secs(5);
/// How long a connection lasts.
const WHOLE_TIME: Duration = Duration::from_secs(10);
/// Wait after a connection could not be accepted, as without file descriptors, and while a port is in use.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a port may be in use. When a process is killed, the kernel frees its port only after the last thread has ended, and its
/// successor may start sooner.
const PORT_IN_USE: Duration = Duration::from_secs(5);
/// How often an agent without connections checks whether its node still has the address of `/metrics`.
const ADDRESS_CHECK: Duration = Duration::from_secs(10);
/// Addresses for documentation (RFC 5737, RFC 3849), which only a default route leads to.
const ANYWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Ports and addresses of metrics and health.
#[derive(Args, Clone, Debug)]
pub struct Listen {
    /// Port of /metrics. 0 turns it off.
    #[arg(long, env = "PURELB_PORT", default_value_t = 7472)]
    pub port: u16,
    /// Address of /metrics. Default: the node's own address (--host) for the agent, and all addresses for the allocator.
    #[arg(long, env = "PURELB_METRICS_ADDRESS")]
    pub metrics_address: Option<IpAddr>,
    /// Serve /metrics over TLS, with a certificate made at start, and only to users who may get /metrics. The API server checks the
    /// bearer token of each request (`TokenReview`, `SubjectAccessReview`).
    #[arg(long, env = "PURELB_METRICS_AUTH")]
    pub metrics_auth: bool,
    /// Port of /healthz and /readyz. 0 turns them off.
    #[arg(long, env = "PURELB_HEALTH_PORT", default_value_t = 7936)]
    pub health_port: u16,
    /// Address of /healthz and /readyz. Default: 127.0.0.1 for the agent, which shares the host's network with the kubelet, and all
    /// addresses for the allocator.
    #[arg(long, env = "PURELB_HEALTH_ADDRESS")]
    pub health_address: Option<IpAddr>,
}

/// Whether the process does its work, as `/readyz` says. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Ready(Arc<watch::Sender<Result<(), &'static str>>>);

impl Ready {
    fn new() -> Self {
        Self(Arc::new(watch::Sender::new(Err("starting"))))
    }

    /// Sets whether the process does its work, or what it waits for.
    pub fn set(&self, state: Result<(), &'static str>) {
        self.0.send_modify(|known| *known = state);
    }

    fn get(&self) -> Result<(), &'static str> {
        *self.0.borrow()
    }
}

/// Counters of both processes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ClientMetrics {
    /// Changes of objects taken note of.
    pub updates: Counter,
    /// Requests of ours that the API server refused or did not answer.
    pub update_errors: Counter,
    /// Events that were never written.
    pub events_dropped: Counter,
    /// 1 once the configuration was read.
    pub config_loaded: Gauge,
}

impl ClientMetrics {
    /// Makes a registry with these in it; others join them with the same prefix `purelb_`.
    pub fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("purelb");
        let version = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "Version of the program", version);
        let client = registry.sub_registry_with_prefix("k8s_client");
        client.register("updates", "Changed objects received", self.updates.clone());
        client.register(
            "update_errors",
            "Requests that the API server refused or did not answer",
            self.update_errors.clone(),
        );
        client.register(
            "events_dropped",
            "Events dropped because the API server refused them or was unreachable",
            self.events_dropped.clone(),
        );
        client.register(
            "config_loaded_bool",
            "1 once the configuration was read",
            self.config_loaded.clone(),
        );
        registry
    }
}

/// Serves until the process ends. `own` is the host's address, for a process in its host's network; `None`: all addresses
/// of a network of its own. `client` asks the API server who may read metrics. The questions are for the loop of the process.
///
/// # Errors
/// When a port is taken or an address is not this host's, naming both.
pub async fn serve(
    listen: &Listen,
    own: Option<IpAddr>,
    registry: Registry,
    client: &Client,
) -> anyhow::Result<(Ready, Questions)> {
    let ready = Ready::new();
    let (requests, questions) = StateRequests::new();
    if listen.port != 0 {
        let listener = bind(listen.metrics_address.or(own), listen.port)
            .await
            .with_context(|| taken("metrics", listen.port, "PURELB_PORT"))?;
        let (tls, reviewer) = if listen.metrics_auth {
            (Some(crate::tls::acceptor()?), Some(Reviewer::new(client.clone())))
        } else {
            (None, None)
        };
        let service = Service::Metrics {
            registry,
            reviewer,
            ready: ready.clone(),
            requests,
        };
        let follows = own.is_some() && listen.metrics_address.is_none();
        tokio::spawn(take_connections(listener, follows, tls, Arc::new(service)));
    }
    if listen.health_port != 0 {
        let loopback = own.map(|_| Ipv4Addr::LOCALHOST.into());
        let listener = bind(listen.health_address.or(loopback), listen.health_port)
            .await
            .with_context(|| taken("health", listen.health_port, "PURELB_HEALTH_PORT"))?;
        let service = Service::Health(ready.clone());
        tokio::spawn(take_connections(listener, false, None, Arc::new(service)));
    }
    Ok((ready, questions))
}

fn taken(what: &str, port: u16, variable: &str) -> String {
    format!("cannot serve {what} on port {port}: set {variable} to another, or to 0 to turn it off")
}

async fn bind(address: Option<IpAddr>, port: u16) -> anyhow::Result<TcpListener> {
    let until = Instant::now() + PORT_IN_USE;
    let bind = async |address: IpAddr| {
        loop {
            match TcpListener::bind(SocketAddr::new(address, port)).await {
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < until => sleep(PAUSE).await,
                listener => return listener.with_context(|| format!("listening on {address}")),
            }
        }
    };
    match address {
        Some(address) => bind(address).await,
        // Without IPv6 in the kernel, IPv4 alone.
        None => match bind(Ipv6Addr::UNSPECIFIED.into()).await {
            Ok(listener) => Ok(listener),
            Err(_) => bind(Ipv4Addr::UNSPECIFIED.into()).await,
        },
    }
}

/// Service behind a listener.
#[expect(
    clippy::large_enum_variant,
    reason = "a process has two of these, and for as long as it lives"
)]
enum Service {
    Metrics {
        registry: Registry,
        reviewer: Option<Reviewer>,
        /// Said here, too: an agent's health is on 127.0.0.1, where nobody else can ask why it is not ready.
        ready: Ready,
        /// Where the loop is asked.
        requests: StateRequests,
    },
    Health(Ready),
}

impl Service {
    async fn answer(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        match (self, request.uri().path()) {
            _ if !is_read => say(StatusCode::METHOD_NOT_ALLOWED, "only GET\n"),
            (
                Self::Metrics {
                    registry,
                    reviewer,
                    ready,
                    requests,
                },
                path @ ("/metrics" | "/readyz" | PATH),
            ) => {
                let answer = match reviewer {
                    Some(reviewer) => reviewer.ask(request.headers()).await,
                    None => Answer::Yes,
                };
                match answer {
                    Answer::Yes if path == "/readyz" => readiness(ready),
                    Answer::Yes if path == PATH => state(requests).await,
                    Answer::Yes => metrics(registry),
                    Answer::Who => say(
                        StatusCode::UNAUTHORIZED,
                        "a bearer token that the API server knows is needed\n",
                    ),
                    Answer::No => say(
                        StatusCode::FORBIDDEN,
                        "the token's user may not get the non-resource URL /metrics\n",
                    ),
                    Answer::Later => say(StatusCode::SERVICE_UNAVAILABLE, "the API server does not answer\n"),
                }
            }
            (Self::Health(_), "/healthz") => say(StatusCode::OK, "ok\n"),
            (Self::Health(ready), "/readyz") => readiness(ready),
            _ => say(StatusCode::NOT_FOUND, "not found\n"),
        }
    }
}

fn readiness(ready: &Ready) -> Response<Full<Bytes>> {
    match ready.get() {
        Ok(()) => say(StatusCode::OK, "ready\n"),
        Err(missing) => say(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {missing}\n")),
    }
}

async fn state(requests: &StateRequests) -> Response<Full<Bytes>> {
    match requests.ask().await {
        Some(state) => say_as(JSON, state),
        None => say(StatusCode::SERVICE_UNAVAILABLE, "the program is busy\n"),
    }
}

fn metrics(registry: &Registry) -> Response<Full<Bytes>> {
    let mut text = String::new();
    match prometheus_client::encoding::text::encode(&mut text, registry) {
        Ok(()) => say_as(OPENMETRICS, text),
        Err(error) => say(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

fn say_as(content_type: &'static str, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = say(StatusCode::OK, text);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn say(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}

/// Accepts connections for as long as the process lives, and limits them. With `follows` the listener moves if the node gets another
/// address, as by DHCP.
async fn take_connections(mut listener: TcpListener, follows: bool, tls: Option<TlsAcceptor>, service: Arc<Service>) {
    let mut open: Vec<(IpAddr, AbortHandle)> = Vec::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = sleep(ADDRESS_CHECK), if follows => {
                if let Some(moved) = moved(&listener).await {
                    listener = moved;
                }
                continue;
            }
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection");
                sleep(PAUSE).await;
                continue;
            }
        };
        open.retain(|(_, task)| !task.is_finished());
        if open.len() >= MOST_OPEN {
            let (_, task) = open.remove(crowded_out(&open));
            task.abort();
        }
        let (tls, service) = (tls.clone(), Arc::clone(&service));
        let task = tokio::spawn(timeout(WHOLE_TIME, converse(stream, tls, service)));
        open.push((from.ip(), task.abort_handle()));
    }
}

/// A listener on the address that the node uses now, if it has no longer that of `listener`.
async fn moved(listener: &TcpListener) -> Option<TcpListener> {
    let old = listener.local_addr().ok()?;
    if UdpSocket::bind((old.ip(), 0)).await.is_ok() {
        return None;
    }
    for to in ANYWHERE {
        let any: IpAddr = if to.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        // This sends nothing, and chooses the address that packets would come from.
        let Ok(socket) = UdpSocket::bind((any, 0)).await else {
            continue;
        };
        if socket.connect((to, 9)).await.is_err() {
            continue;
        }
        let address = socket.local_addr().ok()?.ip();
        let listener = TcpListener::bind((address, old.port())).await.ok()?;
        tracing::info!(old = %old.ip(), %address, "the node has another address: metrics are served there now");
        return Some(listener);
    }
    None
}

/// Which of those open, the oldest first, makes room: the oldest of the address that has the most.
fn crowded_out<T>(open: &[(IpAddr, T)]) -> usize {
    let mut of_one: HashMap<IpAddr, usize> = HashMap::new();
    for (from, _) in open {
        *of_one.entry(*from).or_default() += 1;
    }
    let most = of_one.values().copied().max();
    open.iter()
        .position(|(from, _)| of_one.get(from).copied() == most)
        .unwrap_or_default()
}

async fn converse(stream: TcpStream, tls: Option<TlsAcceptor>, service: Arc<Service>) {
    match tls {
        Some(tls) => {
            if let Ok(stream) = tls.accept(stream).await {
                answer(stream, &service).await;
            }
        }
        None => answer(stream, &service).await,
    }
}

/// Answers one request; whoever hangs up or says something else than HTTP is nobody to tell of.
async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin, service: &Service) {
    let answer = service_fn(async |request| Ok::<_, Infallible>(service.answer(&request).await));
    let _ = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIME)
        .max_buf_size(HEAD_SIZE)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), answer)
        .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU16, Ordering};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Nobody's: what does not ask never connects.
    fn client() -> Client {
        Client::try_from(kube::Config::new("http://127.0.0.1:1".parse().unwrap())).unwrap()
    }

    /// A port that this test alone has: below those that the kernel gives to whoever names none, since one of these that was found free
    /// may be another's a moment later.
    fn own_port() -> u16 {
        static NEXT: AtomicU16 = AtomicU16::new(21_000);
        NEXT.fetch_add(1, Ordering::Relaxed)
    }

    fn listen() -> Listen {
        Listen {
            port: own_port(),
            metrics_address: Some(Ipv4Addr::LOCALHOST.into()),
            metrics_auth: false,
            health_port: own_port(),
            health_address: None,
        }
    }

    fn connect(port: u16) -> impl Future<Output = std::io::Result<TcpStream>> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, port))
    }

    async fn fetch(port: u16, path: &str) -> String {
        let mut stream = connect(port).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        // One request is all that a connection has.
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn metrics_health_and_readiness_are_served_on_two_ports() {
        let listen = listen();
        let metrics = ClientMetrics::default();
        metrics.updates.inc();
        let own = Some(Ipv4Addr::LOCALHOST.into());
        let (ready, mut questions) = serve(&listen, own, metrics.registry(), &client()).await.unwrap();
        assert!(fetch(listen.health_port, "/healthz").await.starts_with("HTTP/1.1 200"));
        for port in [listen.health_port, listen.port] {
            let answer = fetch(port, "/readyz").await;
            assert!(answer.starts_with("HTTP/1.1 503") && answer.ends_with("not ready: starting\n"));
        }
        ready.set(Ok(()));
        assert!(fetch(listen.health_port, "/readyz").await.starts_with("HTTP/1.1 200"));
        let answer = fetch(listen.port, "/metrics").await;
        assert!(
            answer.contains("content-type: application/openmetrics-text"),
            "{answer}"
        );
        assert!(answer.contains("\npurelb_k8s_client_updates_total 1\n"), "{answer}");
        let answers = async {
            questions.next().await.answer("all is well");
        };
        let (answer, ()) = tokio::join!(fetch(listen.port, "/state"), answers);
        assert!(answer.contains("content-type: application/json"), "{answer}");
        assert!(answer.ends_with("\"all is well\""), "{answer}");
        let again = fetch(listen.port, "/state").await;
        assert!(
            again.ends_with("\"all is well\""),
            "one answer serves for a while: {again}"
        );
        for (port, path) in [
            (listen.port, "/healthz"),
            (listen.health_port, "/metrics"),
            (listen.health_port, "/state"),
            (listen.port, "/"),
        ] {
            assert!(fetch(port, path).await.starts_with("HTTP/1.1 404"), "{path}");
        }
    }

    #[tokio::test]
    async fn a_port_in_use_is_waited_for_and_then_named() {
        let client = client();
        let start = async |listen: Listen| {
            let own = Some(Ipv4Addr::LOCALHOST.into());
            let started = serve(&listen, own, Registry::default(), &client).await;
            started.map(drop).map_err(|error| error.to_string())
        };
        let [successor, metrics, health] = [listen(), listen(), listen()];
        let occupy = async |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        let killed = occupy(successor.port).await;
        let _others = [occupy(metrics.port).await, occupy(health.health_port).await];
        let killed = async {
            sleep(5 * PAUSE).await;
            drop(killed);
        };
        let (successor, metrics, health, ()) = tokio::join!(start(successor), start(metrics), start(health), killed);
        assert_eq!(successor, Ok(()));
        let metrics = metrics.unwrap_err();
        assert!(metrics.contains("set PURELB_PORT to another"), "{metrics}");
        let health = health.unwrap_err();
        assert!(health.contains("set PURELB_HEALTH_PORT"), "{health}");
    }

    #[tokio::test]
    async fn port_0_serves_nothing() {
        let listen = Listen {
            port: 0,
            health_port: 0,
            ..listen()
        };
        let (ready, _) = serve(&listen, None, Registry::default(), &client()).await.unwrap();
        assert_eq!(ready.get(), Err("starting"));
    }

    #[tokio::test]
    async fn a_head_that_is_too_long_is_refused_and_one_that_never_ends_is_not_waited_for() {
        let listen = listen();
        serve(&listen, None, Registry::default(), &client()).await.unwrap();
        for (name, length, is_told) in [("too long", 4 * HEAD_SIZE, true), ("never ends", 100, false)] {
            for port in [listen.port, listen.health_port] {
                let start = Instant::now();
                let mut stream = connect(port).await.unwrap();
                let head = format!("GET /healthz HTTP/1.1\r\nHost: x\r\nA: {}", "a".repeat(length));
                // The server may refuse before all of it is sent.
                let _ = stream.write_all(head.as_bytes()).await;
                let mut answer = Vec::new();
                let _ = timeout(3 * WHOLE_TIME, stream.read_to_end(&mut answer))
                    .await
                    .unwrap_or_else(|_| panic!("{name}: still open after {:?}", start.elapsed()));
                let answer = String::from_utf8_lossy(&answer);
                assert!(!answer.starts_with("HTTP/1.1 200"), "{name}: {answer}");
                assert_eq!(start.elapsed() < HEAD_TIME, is_told, "{name}");
            }
        }
    }

    #[tokio::test]
    async fn a_flood_of_held_connections_keeps_nobody_from_either_port() {
        let listen = listen();
        let (ready, _) = serve(&listen, None, Registry::default(), &client()).await.unwrap();
        ready.set(Ok(()));
        let mut held = Vec::new();
        for _ in 0..20 * MOST_OPEN {
            for port in [listen.port, listen.health_port] {
                let mut stream = connect(port).await.unwrap();
                let _ = stream.write_all(b"GET /readyz HTTP/1.1\r\nA: ").await;
                held.push(stream);
            }
        }
        assert!(fetch(listen.health_port, "/readyz").await.ends_with("ready\n"));
        assert!(fetch(listen.port, "/metrics").await.ends_with("# EOF\n"));
        let mut open = 0;
        for stream in &mut held {
            let is_open = timeout(Duration::from_millis(5), stream.read(&mut [0])).await.is_err();
            open += usize::from(is_open);
        }
        assert!(open <= 2 * MOST_OPEN, "{open} of {} are still open", held.len());
    }

    #[test]
    fn the_oldest_of_the_address_with_the_most_makes_room() {
        let open = |from: &[u8]| -> Vec<(IpAddr, ())> { from.iter().map(|n| ([192, 0, 2, *n].into(), ())).collect() };
        for (from, expected) in [
            (&[1, 2, 2, 3][..], 1),
            (&[1, 2, 3], 0),
            (&[1, 2, 1, 2, 2], 1),
            (&[7], 0),
        ] {
            assert_eq!(crowded_out(&open(from)), expected, "{from:?}");
        }
    }
}
