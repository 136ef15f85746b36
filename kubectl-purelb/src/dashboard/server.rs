//! The HTTP server of `ui`. It serves one read-only page on 127.0.0.1, and only to clients that have the printed URL.
//!
//! Other users of the machine can reach the port, and so can any page in a browser. Each request therefore needs the
//! token from the URL. The request's `Host` header must also name the loopback address, which prevents DNS
//! rebinding. The page runs one script, loads no external resources, and treats the contents of objects as plain text.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use crds::ServiceKey;
use crds::event::sanitize_line;
use crds::service::is_load_balancer;
use daemon::http_server::{self, HttpHandler, HttpResponse, json_response, text_response, typed_response};
use hmac::{Hmac, KeyInit, Mac};
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, HeaderMap, HeaderName, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use hyper::{Method, Request, StatusCode, Uri};
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;
use serde_with::skip_serializing_none;
use sha2::Sha256;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::data;
use super::data::DashboardData;
use crate::cluster::service_reader::{TARGET_PORTS, explained_services};
use crate::cluster::snapshot::ClusterSnapshot;
use crate::commands::{explain, nodes};
use crate::finding::{CodeProperty, all_codes};
use crate::output::render::{OutputFormat, TextStyle, describe_error, render_as};
use crate::view::ClusterView;

/// A request that wakes the refresh loop waits for a new snapshot if the latest one is older than this.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_secs(5);
/// How long a single request keeps the refresh loop running.
const REFRESH_AFTER_REQUEST: Duration = Duration::from_secs(10);
/// How long a request waits for a new snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long Explain waits for the ports that a Service's Pods declare.
const POD_SAMPLE_TIMEOUT: Duration = Duration::from_secs(8);

const PAGE_HTML: &str = include_str!("ui/page.html");
const PAGE_CSS: &str = include_str!("ui/page.css");
const PAGE_SCRIPT: &str = concat!(
    include_str!("ui/page.js"),
    include_str!("ui/traffic.js"),
    include_str!("ui/filter.js"),
    include_str!("ui/link.js")
);

const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// Latest snapshot of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct CacheState {
    pub(crate) latest: Option<Arc<CachedSnapshot>>,
    /// Why the last read failed.
    pub(crate) error: Option<Arc<str>>,
    updated_at: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct CachedSnapshot {
    pub(crate) cluster: ClusterSnapshot,
    pub(crate) dashboard: DashboardData,
    /// When the read ended. Unlike an `Instant`, this clock keeps running while the machine is suspended.
    read_at: SystemTime,
    /// Incremented whenever the dashboard's content changes.
    revision: u64,
}

impl CacheState {
    /// Whether the last read is recent, or as recent as the refresh loop can make it.
    fn is_current(&self, demand: DemandPeriod) -> bool {
        self.updated_at
            .is_some_and(|time| time >= demand.first_request || time.elapsed() < MAX_SNAPSHOT_AGE)
    }
}

/// A series of requests that has kept the refresh loop running.
#[derive(Clone, Copy, Debug)]
struct DemandPeriod {
    first_request: Instant,
    last_request: Instant,
}

impl DemandPeriod {
    fn is_active(&self) -> bool {
        self.last_request.elapsed() < REFRESH_AFTER_REQUEST
    }
}

/// The response to a page's poll. A page polls instead of keeping a stream open, because all tabs of a browser share
/// six connections to the server.
#[skip_serializing_none]
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PageUpdate<'a> {
    revision: Option<u64>,
    time: Option<Timestamp>,
    age_milliseconds: Option<u128>,
    /// Why the last read failed.
    error: Option<&'a str>,
    /// The data, unless the page already has this revision.
    page: Option<&'a DashboardData>,
}

/// Passes snapshots from the refresh loop to the server.
#[derive(Debug)]
pub struct SnapshotCache {
    state: watch::Sender<CacheState>,
    demand_period: watch::Sender<Option<DemandPeriod>>,
    demand: Notify,
    /// The Services that were explained last. The refresh loop reads their Pods first.
    explained: watch::Sender<Vec<ServiceKey>>,
    /// The cluster's name, which is its kubeconfig context.
    cluster_name: String,
    /// The namespace to use when a Service is named without one.
    namespace: String,
}

impl SnapshotCache {
    pub fn new(cluster_name: &str, namespace: &str) -> Self {
        Self {
            state: watch::Sender::default(),
            demand_period: watch::Sender::default(),
            demand: Notify::new(),
            explained: watch::Sender::default(),
            cluster_name: cluster_name.to_owned(),
            namespace: namespace.to_owned(),
        }
    }

    pub fn publish(&self, snapshot: Result<ClusterSnapshot>) {
        let previous = self.state.borrow().latest.clone();
        let snapshot = snapshot.map(|cluster| {
            let dashboard = data::build_dashboard(&ClusterView::new(&cluster), &self.cluster_name);
            let revision = match previous {
                // Keep the revision if only the time has changed.
                Some(previous)
                    if DashboardData {
                        time: dashboard.time,
                        ..previous.dashboard.clone()
                    } == dashboard =>
                {
                    previous.revision
                }
                Some(previous) => previous.revision + 1,
                None => 1,
            };
            CachedSnapshot {
                cluster,
                dashboard,
                read_at: SystemTime::now(),
                revision,
            }
        });

        self.state.send_modify(|state| {
            match snapshot {
                Ok(latest) => {
                    state.latest = Some(Arc::new(latest));
                    state.error = None;
                }
                Err(error) => state.error = Some(describe_error(&error).into()),
            }
            state.updated_at = Some(Instant::now());
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<CacheState> {
        let state = self.state.subscribe();
        self.demand.notify_one();
        state
    }

    pub(crate) fn explained_services(&self) -> Vec<ServiceKey> {
        self.explained.borrow().clone()
    }

    /// Has the refresh loop read the Pods of an Explain target first. Returns its Services whose Pods are still unread,
    /// unless they were requested before.
    pub(crate) fn request_pod_samples(&self, target: &str) -> Vec<ServiceKey> {
        let Some(latest) = self.state.borrow().latest.clone() else {
            return Vec::new();
        };
        let cluster = &latest.cluster;
        let mut keys = explained_services(cluster, target, &self.namespace);
        if self.explained.send_replace(keys.clone()) == keys || cluster.was_read(TARGET_PORTS) {
            return Vec::new();
        }

        keys.retain(|key| {
            !cluster.pod_samples.contains_key(key) && cluster.find_service(key).is_some_and(is_load_balancer)
        });
        keys
    }

    /// Waits until a snapshot has the declared ports of an Explain target, because its next step depends on them.
    async fn wait_for_pod_samples(&self, target: &str) {
        let unread = self.request_pod_samples(target);
        let has_ports = |it: &Arc<CachedSnapshot>| unread.iter().all(|key| it.cluster.pod_samples.contains_key(key));
        let mut receiver = self.subscribe();
        let read = receiver.wait_for(|state| state.error.is_some() || state.latest.iter().all(has_ports));
        _ = timeout(POD_SAMPLE_TIMEOUT, read).await;
    }

    /// Waits until a client wants data.
    pub async fn wait_for_request(&self) {
        loop {
            let is_recent = self.demand_period.borrow().is_some_and(|period| period.is_active());
            if is_recent || self.state.receiver_count() > 0 {
                return;
            }
            self.demand.notified().await;
        }
    }

    /// Keeps the refresh loop running, or wakes it.
    fn record_request(&self) -> DemandPeriod {
        let now = Instant::now();
        let active = self.demand_period.borrow().filter(DemandPeriod::is_active);
        let period = DemandPeriod {
            first_request: active.map_or(now, |period| period.first_request),
            last_request: now,
        };
        self.demand_period.send_replace(Some(period));
        self.demand.notify_one();
        period
    }

    /// Returns the latest snapshot, after waiting for a new one if the refresh loop was idle. If the last read failed,
    /// returns its error instead of an older snapshot.
    async fn current_snapshot(&self) -> Result<Arc<CachedSnapshot>, Arc<str>> {
        let demand = self.record_request();
        let mut receiver = self.subscribe();
        let state = timeout(SNAPSHOT_TIMEOUT, receiver.wait_for(|state| state.is_current(demand))).await;
        match state.ok().and_then(Result::ok).as_deref() {
            Some(CacheState { error: Some(error), .. }) => Err(Arc::clone(error)),
            Some(CacheState {
                latest: Some(latest), ..
            }) => Ok(Arc::clone(latest)),
            _ => Err("the API server has not answered yet".into()),
        }
    }
}

/// Target of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DashboardRoute {
    /// The page, as HTML.
    Html,
    /// Data of the page, as JSON.
    DashboardJson,
    /// What has changed for a page that has this revision of the data.
    Update(Option<u64>),
    Explain(String),
    /// Simulates the loss of a node.
    SimulateDrain(String),
}

/// Why a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestRejection {
    WrongMethod,
    WrongHost,
    WrongToken,
    UnknownPath,
}

impl RequestRejection {
    const fn status_and_text(self) -> (StatusCode, &'static str) {
        match self {
            Self::WrongMethod => (StatusCode::METHOD_NOT_ALLOWED, "only GET\n"),
            Self::WrongHost => (
                StatusCode::FORBIDDEN,
                "this server accepts only requests for 127.0.0.1, localhost and [::1]\n",
            ),
            Self::WrongToken => (
                StatusCode::FORBIDDEN,
                "the token is missing or wrong: open the URL that kubectl purelb ui printed last\n",
            ),
            Self::UnknownPath => (StatusCode::NOT_FOUND, "not found\n"),
        }
    }
}

/// Access rules of the server.
#[derive(Clone, Debug)]
pub struct AccessRules {
    /// The key for comparing tokens. The server compares the tokens' HMAC signatures instead of the tokens themselves,
    /// because that comparison takes constant time.
    key: Hmac<Sha256>,
    signature: Vec<u8>,
}

impl AccessRules {
    /// Creates the rules for a server that requires `token` in its URL.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn new(token: &str) -> Result<Self> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).context("random numbers")?;
        let key = Hmac::<Sha256>::new_from_slice(&key).context("a key")?;
        let signature = key.clone().chain_update(token).finalize().into_bytes().to_vec();
        Ok(Self { key, signature })
    }

    fn is_valid_token(&self, given: &str) -> bool {
        let signed = self.key.clone().chain_update(given);
        signed.verify_slice(&self.signature).is_ok()
    }

    /// Returns the route that a request asks for, or the reason to reject the request.
    ///
    /// # Errors
    /// If the method, host, token or path is wrong.
    pub fn authorize(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<DashboardRoute, RequestRejection> {
        if *method != Method::GET {
            return Err(RequestRejection::WrongMethod);
        }

        let mut hosts = headers.get_all(HOST).iter();
        let host = hosts.next();
        let second_host = hosts.next();
        let has_own_host = host.and_then(|host| host.to_str().ok()).is_some_and(is_loopback_host);
        let is_own_target = uri.authority().is_none_or(|target| is_loopback_host(target.as_str()));
        if !has_own_host || second_host.is_some() || !is_own_target {
            return Err(RequestRejection::WrongHost);
        }

        let query: Vec<(_, _)> = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).collect();
        let parameter = |name: &str| {
            let result = query.iter().find(|(key, _)| key == name);
            result.map_or("", |(_, value)| value.as_ref())
        };
        if !self.is_valid_token(parameter("token")) {
            return Err(RequestRejection::WrongToken);
        }

        match uri.path() {
            "/" => Ok(DashboardRoute::Html),
            "/page" => Ok(DashboardRoute::DashboardJson),
            "/live" => Ok(DashboardRoute::Update(parameter("revision").parse().ok())),
            "/explain" => Ok(DashboardRoute::Explain(parameter("what").to_owned())),
            "/simulate" => Ok(DashboardRoute::SimulateDrain(parameter("node").to_owned())),
            _ => Err(RequestRejection::UnknownPath),
        }
    }
}

/// Whether a `Host` header has a loopback name or address. Any port will do, because a tunnel can change it.
fn is_loopback_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    name.eq_ignore_ascii_case("localhost") || ["127.0.0.1", "[::1]"].contains(&name)
}

/// A random token of 128 bits.
///
/// # Errors
/// If the system has no random numbers.
pub fn generate_token() -> Result<String> {
    random_hex::<16>()
}

fn random_hex<const BYTES: usize>() -> Result<String> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).context("random numbers")?;
    Ok(bytes
        .iter()
        .fold(String::new(), |text, byte| text + &format!("{byte:02x}")))
}

/// Listens on 127.0.0.1.
///
/// # Errors
/// If the port is taken. The error names it.
pub async fn listen_on_loopback(port: u16) -> Result<TcpListener> {
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await;
    listener.with_context(|| format!("listening on 127.0.0.1:{port}: --port takes another, --port 0 any that is free"))
}

/// Serves requests until the process exits.
pub async fn serve_dashboard(listener: TcpListener, access: AccessRules, cache: Arc<SnapshotCache>) -> Infallible {
    let server = Arc::new(DashboardServer { access, cache });
    http_server::serve(&listener, None, &server).await
}

struct DashboardServer {
    access: AccessRules,
    cache: Arc<SnapshotCache>,
}

impl HttpHandler for DashboardServer {
    const MAX_CONNECTIONS: usize = 64;
    const CONNECTION_TIMEOUT: Duration = Duration::from_mins(1);

    async fn respond(&self, request: Request<Incoming>) -> HttpResponse {
        let route = self
            .access
            .authorize(request.method(), request.uri(), request.headers());
        let is_get = route != Err(RequestRejection::WrongMethod);
        let mut response = match route {
            Ok(DashboardRoute::Html) => html_response(),
            Ok(DashboardRoute::DashboardJson) => self.serve_dashboard_data().await,
            Ok(DashboardRoute::Update(revision)) => self.serve_update(revision),
            Ok(DashboardRoute::Explain(target)) => self.serve_explain(target).await,
            Ok(DashboardRoute::SimulateDrain(node)) => self.serve_drain_simulation(node).await,
            Err(rejection) => {
                let (status, text) = rejection.status_and_text();
                text_response(status, text)
            }
        };

        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
        headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
        headers
            .entry(CONTENT_SECURITY_POLICY)
            .or_insert(HeaderValue::from_static("default-src 'none'; frame-ancestors 'none'"));
        if !is_get {
            headers.insert(ALLOW, HeaderValue::from_static("GET"));
        }
        response
    }
}

impl DashboardServer {
    async fn serve_dashboard_data(&self) -> HttpResponse {
        match self.cache.current_snapshot().await {
            Ok(latest) => serialize_response(&latest.dashboard),
            Err(reason) => error_response(StatusCode::SERVICE_UNAVAILABLE, &reason),
        }
    }

    /// Runs a query on the latest snapshot. The query runs on another thread, because it can take long in a large
    /// cluster.
    async fn query_snapshot<T: Serialize>(
        &self,
        query: impl FnOnce(&ClusterView<'_>) -> Result<T> + Send + 'static,
    ) -> HttpResponse {
        let latest = match self.cache.current_snapshot().await {
            Ok(latest) => latest,
            Err(reason) => return error_response(StatusCode::SERVICE_UNAVAILABLE, &reason),
        };

        let task = tokio::task::spawn_blocking(move || {
            let result = query(&ClusterView::new(&latest.cluster))?;
            to_json_line(&result)
        });
        match task.await {
            Ok(Ok(text)) => json_response(StatusCode::OK, text),
            Ok(Err(error)) => error_response(StatusCode::NOT_FOUND, &describe_error(&error)),
            Err(_) => error_response(StatusCode::INTERNAL_SERVER_ERROR, "it could not be found out"),
        }
    }

    async fn serve_explain(&self, target: String) -> HttpResponse {
        self.cache.wait_for_pod_samples(&target).await;
        let namespace = self.cache.namespace.clone();
        self.query_snapshot(move |view| {
            let explanations = explain::explain_target(view, &target, &namespace)?;
            // The response has the same format as `explain -o json`.
            let text = render_as(&explanations, OutputFormat::Json, TextStyle::default())?;
            Ok(serde_json::from_str::<serde_json::Value>(&text)?)
        })
        .await
    }

    async fn serve_drain_simulation(&self, node: String) -> HttpResponse {
        self.query_snapshot(move |view| nodes::simulate_drain(view, &node))
            .await
    }

    /// Responds at once, even with an old snapshot, because the page shows its age.
    fn serve_update(&self, known_revision: Option<u64>) -> HttpResponse {
        let demand = self.cache.record_request();
        let state = self.cache.state.borrow().clone();
        let latest = state.latest.as_deref();
        let changed = latest.filter(|latest| Some(latest.revision) != known_revision);
        serialize_response(&PageUpdate {
            revision: latest.map(|latest| latest.revision),
            time: latest.map(|latest| latest.dashboard.time),
            age_milliseconds: latest.map(|latest| latest.read_at.elapsed().unwrap_or_default().as_millis()),
            // An outage from before the refresh loop became idle may be long over.
            error: if state.is_current(demand) {
                state.error.as_deref()
            } else {
                None
            },
            page: changed.map(|latest| &latest.dashboard),
        })
    }
}

/// Serializes a value as one line of JSON, without the bidirectional control characters that would reorder text in a
/// browser.
fn to_json_line(value: &impl Serialize) -> Result<Bytes> {
    Ok(Bytes::from(sanitize_line(&serde_json::to_string(value)?).into_owned()))
}

fn serialize_response(value: &impl Serialize) -> HttpResponse {
    match to_json_line(value) {
        Ok(text) => json_response(StatusCode::OK, text),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &describe_error(&error)),
    }
}

fn html_response() -> HttpResponse {
    let Ok(nonce) = random_hex::<16>() else {
        return error_response(StatusCode::INTERNAL_SERVER_ERROR, "random number generator failed");
    };

    let health_codes = all_codes().filter(|code| code.has(CodeProperty::ReflectsHealth));
    let text = PAGE_HTML
        .replace("{{nonce}}", &nonce)
        .replace("{{style}}", PAGE_CSS)
        .replace("{{script}}", PAGE_SCRIPT)
        .replace("{{healthCodes}}", &crate::output::render::join_all(health_codes, " "));
    let mut response = typed_response(StatusCode::OK, "text/html; charset=utf-8", text);

    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    if let Ok(policy) = HeaderValue::try_from(policy) {
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

fn error_response(status: StatusCode, reason: &str) -> HttpResponse {
    json_response(status, serde_json::json!({"error": reason}).to_string())
}
