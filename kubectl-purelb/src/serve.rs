//! The server of `ui`: one page, on 127.0.0.1, for whoever has the URL that was printed.
//!
//! Other users of the machine reach the port, and so does whatever page a browser has open. Therefore a request needs the token of the
//! URL, and names this server as its host, or a name that was made to point here would do (DNS rebinding). The page itself runs one script
//! and loads nothing: what somebody wrote into a Service is text to it. Everything only reads.
//!
//! Connections are bounded as those of the programs are: [`HEAD_SIZE`] bytes and [`HEAD_TIME`] for a head, [`WHOLE_TIME`] for everything
//! but a page that is watched, of which there are [`MOST_LIVE`], and [`MOST_OPEN`] connections.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use crds::event::line;
use futures::stream;
use hmac::{Hmac, KeyInit, Mac};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::Serialize;
use sha2::Sha256;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::page::{self, Page};
use crate::render::{Format, Ink, render};
use crate::verb::{explain, nodes};
use crate::view::View;

/// Connections.
const MOST_OPEN: usize = 64;
/// Pages that are watched.
const MOST_LIVE: usize = 16;
/// The request's first line and headers, in bytes.
const HEAD_SIZE: usize = 16 * 1024;
/// How long they may take to come.
const HEAD_TIME: Duration = Duration::from_secs(5);
/// How long a connection lasts that is not for watching.
const WHOLE_TIME: Duration = Duration::from_mins(1);
/// Wait before connections are taken again when that failed, as without file descriptors.
const PAUSE: Duration = Duration::from_millis(100);
/// Time between two messages to a page at least.
const SPACE: Duration = Duration::from_secs(1);
/// How old a reading may be that is shown without another.
const FRESH: Duration = Duration::from_secs(5);
/// How long somebody who does not watch keeps the reading going.
const INTEREST: Duration = Duration::from_secs(10);
/// How long a new reading is waited for.
const PATIENCE: Duration = Duration::from_secs(30);

const HTML: &str = include_str!("ui/page.html");
const STYLE: &str = include_str!("ui/page.css");
const SCRIPT: &str = include_str!("ui/page.js");

const X_RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Latest snapshot of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) reading: Option<Arc<Reading>>,
    /// Why there is no newer one.
    pub(crate) trouble: Option<Arc<str>>,
    at: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) cluster: Cluster,
    pub(crate) page: Page,
    /// The page as JSON.
    text: Bytes,
    /// Raised with each page that shows something else than the one before.
    number: u64,
}

/// Where the reader puts what it has read, and the server takes it from.
#[derive(Debug)]
pub struct Desk {
    seen: watch::Sender<Seen>,
    asked: watch::Sender<Option<Instant>>,
    demand: Notify,
    /// Name of the cluster: the context of the kubeconfig.
    name: String,
    /// Where a Service is that is named without its namespace.
    namespace: String,
}

impl Desk {
    /// An empty one, for a cluster of this name.
    pub fn new(name: &str, namespace: &str) -> Self {
        Self {
            seen: watch::Sender::default(),
            asked: watch::Sender::default(),
            demand: Notify::new(),
            name: name.to_owned(),
            namespace: namespace.to_owned(),
        }
    }

    /// Takes in what was read, or why nothing was.
    pub fn put(&self, read: Result<Cluster>) {
        let before = self.seen.borrow().reading.clone();
        let read = read.and_then(|cluster| {
            let page = page::page(&View::of(&cluster), &self.name);
            let number = match before {
                // Its time alone is another.
                Some(before)
                    if Page {
                        time: page.time,
                        ..before.page.clone()
                    } == page =>
                {
                    before.number
                }
                Some(before) => before.number + 1,
                None => 1,
            };
            Ok(Reading {
                text: in_json(&page)?,
                cluster,
                page,
                number,
            })
        });
        self.seen.send_modify(|seen| {
            match read {
                Ok(reading) => {
                    seen.reading = Some(Arc::new(reading));
                    seen.trouble = None;
                }
                Err(error) => seen.trouble = Some(format!("{error:#}").into()),
            }
            seen.at = Some(Instant::now());
        });
    }

    /// Each reading from now on.
    pub(crate) fn watch(&self) -> watch::Receiver<Seen> {
        let seen = self.seen.subscribe();
        self.demand.notify_one();
        seen
    }

    /// Waits until somebody wants to see something.
    pub async fn wanted(&self) {
        loop {
            let is_recent = self.asked.borrow().is_some_and(|asked| asked.elapsed() < INTEREST);
            if is_recent || self.seen.receiver_count() > 0 {
                return;
            }
            self.demand.notified().await;
        }
    }

    /// Returns a recent snapshot, or waits for the next one.
    async fn fresh(&self) -> Seen {
        self.asked.send_replace(Some(Instant::now()));
        let mut seen = self.watch();
        let is_fresh = |seen: &Seen| seen.at.is_some_and(|at| at.elapsed() < FRESH);
        let fresh = timeout(PATIENCE, seen.wait_for(is_fresh)).await;
        match fresh {
            Ok(Ok(fresh)) => fresh.clone(),
            _ => self.seen.borrow().clone(),
        }
    }
}

/// Target of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    /// The page, as HTML.
    Html,
    /// Data of the page, as JSON.
    Page,
    /// The same again whenever it changes.
    Live,
    /// All about a Service or an address.
    Explain(String),
    /// Simulates the loss of a node.
    Simulate(String),
}

/// Why nothing is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// Something else than GET.
    Method,
    /// By another name than this server's.
    Host,
    /// Without the token.
    Token,
    /// There is no such thing.
    Path,
}

impl Refused {
    const fn said(self) -> (StatusCode, &'static str) {
        match self {
            Self::Method => (StatusCode::METHOD_NOT_ALLOWED, "only GET\n"),
            Self::Host => (
                StatusCode::FORBIDDEN,
                "this server answers to 127.0.0.1, localhost and [::1] with its own port alone\n",
            ),
            Self::Token => (
                StatusCode::FORBIDDEN,
                "the token is missing or wrong: open the URL that kubectl purelb ui printed last\n",
            ),
            Self::Path => (StatusCode::NOT_FOUND, "not found\n"),
        }
    }
}

/// Access rules of the server.
#[derive(Clone, Debug)]
pub struct Rules {
    port: u16,
    /// Signs what is given as a token, so that comparing takes the same time whatever it is.
    key: Hmac<Sha256>,
    signature: Vec<u8>,
}

impl Rules {
    /// Rules for a server on this port, whose URL has this token.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn new(port: u16, token: &str) -> Result<Self> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).context("random numbers")?;
        let key = Hmac::<Sha256>::new_from_slice(&key).context("a key")?;
        let signature = key.clone().chain_update(token).finalize().into_bytes().to_vec();
        Ok(Self { port, key, signature })
    }

    fn is_token(&self, given: &str) -> bool {
        let signed = self.key.clone().chain_update(given);
        signed.verify_slice(&self.signature).is_ok()
    }

    /// Whether this is a name of this server. Every browser says one.
    fn is_own(&self, host: &str) -> bool {
        let Some((name, port)) = host.rsplit_once(':') else {
            return false;
        };
        let is_loopback = name.eq_ignore_ascii_case("localhost") || ["127.0.0.1", "[::1]"].contains(&name);
        is_loopback && port == self.port.to_string()
    }

    /// Target of a request, or the reason to reject it.
    ///
    /// # Errors
    /// When it gets none.
    pub fn judge(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Asked, Refused> {
        if *method != Method::GET {
            return Err(Refused::Method);
        }
        let mut hosts = headers.get_all(HOST).iter();
        let (host, another) = (hosts.next(), hosts.next());
        let is_own = host
            .and_then(|host| host.to_str().ok())
            .is_some_and(|host| self.is_own(host));
        let is_own_target = uri.authority().is_none_or(|target| self.is_own(target.as_str()));
        if !is_own || another.is_some() || !is_own_target {
            return Err(Refused::Host);
        }
        let query: Vec<(_, _)> = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).collect();
        let of = |name: &str| {
            let found = query.iter().find(|(key, _)| key == name);
            found.map_or("", |(_, value)| value.as_ref())
        };
        if !self.is_token(of("token")) {
            return Err(Refused::Token);
        }
        match uri.path() {
            "/" => Ok(Asked::Html),
            "/page" => Ok(Asked::Page),
            "/live" => Ok(Asked::Live),
            "/explain" => Ok(Asked::Explain(of("what").to_owned())),
            "/simulate" => Ok(Asked::Simulate(of("node").to_owned())),
            _ => Err(Refused::Path),
        }
    }
}

/// A token that nobody guesses.
///
/// # Errors
/// When the system has no random numbers.
pub fn token() -> Result<String> {
    random::<16>()
}

fn random<const BYTES: usize>() -> Result<String> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).context("random numbers")?;
    Ok(bytes
        .iter()
        .fold(String::new(), |text, byte| text + &format!("{byte:02x}")))
}

/// Listens on 127.0.0.1.
///
/// # Errors
/// When the port is taken, naming it.
pub async fn listen(port: u16) -> Result<TcpListener> {
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await;
    listener.with_context(|| format!("listening on 127.0.0.1:{port}: --port takes another, --port 0 any that is free"))
}

/// Answers for as long as the process lives.
pub async fn serve(listener: TcpListener, rules: Rules, desk: Arc<Desk>) -> Infallible {
    let (rules, live) = (Arc::new(rules), Arc::new(Semaphore::new(MOST_LIVE)));
    let open = Arc::new(Semaphore::new(MOST_OPEN));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        let Ok(place) = Arc::clone(&open).try_acquire_owned() else {
            continue;
        };
        let office = Office {
            rules: Arc::clone(&rules),
            desk: Arc::clone(&desk),
            live: Arc::clone(&live),
        };
        tokio::spawn(async move {
            office.converse(stream).await;
            drop(place);
        });
    }
}

/// State that a connection needs.
#[derive(Clone)]
struct Office {
    rules: Arc<Rules>,
    desk: Arc<Desk>,
    live: Arc<Semaphore>,
}

impl Office {
    /// Answers one request; whoever hangs up or says something else than HTTP is nobody to tell of.
    async fn converse(self, stream: TcpStream) {
        // Whether this connection is for watching, which takes as long as it takes.
        let watches = Arc::new(Notify::new());
        let service = service_fn(|request: Request<Incoming>| {
            let asked = self.rules.judge(request.method(), request.uri(), request.headers());
            let (office, watches) = (self.clone(), Arc::clone(&watches));
            async move { Ok::<_, Infallible>(office.answer(asked, &watches).await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIME)
            .max_buf_size(HEAD_SIZE)
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            _ = &mut connection => {}
            () = sleep(WHOLE_TIME) => {}
            () = watches.notified() => drop(connection.await),
        }
    }

    async fn answer(&self, asked: Result<Asked, Refused>, watches: &Notify) -> Response<Body> {
        let is_read = asked != Err(Refused::Method);
        let mut response = match asked {
            Ok(Asked::Html) => html(),
            Ok(Asked::Page) => self.page().await,
            Ok(Asked::Live) => self.live(watches),
            Ok(Asked::Explain(what)) => self.explain(what).await,
            Ok(Asked::Simulate(node)) => self.simulate(node).await,
            Err(refused) => {
                let (status, text) = refused.said();
                say(status, "text/plain; charset=utf-8", text)
            }
        };
        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
        headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        headers.insert(X_RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
        headers
            .entry(CONTENT_SECURITY_POLICY)
            .or_insert(HeaderValue::from_static("default-src 'none'; frame-ancestors 'none'"));
        if !is_read {
            headers.insert(ALLOW, HeaderValue::from_static("GET"));
        }
        response
    }

    async fn page(&self) -> Response<Body> {
        match self.desk.fresh().await {
            Seen {
                reading: Some(reading), ..
            } => json(StatusCode::OK, reading.text.clone()),
            Seen { trouble, .. } => unread(trouble.as_deref()),
        }
    }

    /// Asks about the cluster as it was read last. It takes processor time where there is much, so not in the way of others.
    async fn ask<T: Serialize>(&self, work: impl FnOnce(&View<'_>) -> Result<T> + Send + 'static) -> Response<Body> {
        let seen = self.desk.fresh().await;
        let Some(reading) = seen.reading else {
            return unread(seen.trouble.as_deref());
        };
        let answer = tokio::task::spawn_blocking(move || {
            let found = work(&View::of(&reading.cluster))?;
            in_json(&found)
        });
        match answer.await {
            Ok(Ok(text)) => json(StatusCode::OK, text),
            Ok(Err(error)) => wrong(StatusCode::NOT_FOUND, &format!("{error:#}")),
            Err(_) => wrong(StatusCode::INTERNAL_SERVER_ERROR, "it could not be found out"),
        }
    }

    async fn explain(&self, what: String) -> Response<Body> {
        let namespace = self.desk.namespace.clone();
        self.ask(move |view| {
            let all = explain::All::from(explain::explain(view, &what, &namespace)?);
            // As `explain -o json` has it.
            let text = render(&all, Format::Json, Ink::default())?;
            Ok(serde_json::from_str::<serde_json::Value>(&text)?)
        })
        .await
    }

    async fn simulate(&self, node: String) -> Response<Body> {
        self.ask(move |view| nodes::drain(view, &node)).await
    }

    /// A message whenever something was read: `page` where it shows something else than before, else `seen`; `trouble` where it could
    /// not be read.
    fn live(&self, watches: &Notify) -> Response<Body> {
        let Ok(place) = Arc::clone(&self.live).try_acquire_owned() else {
            return wrong(
                StatusCode::SERVICE_UNAVAILABLE,
                "too many pages are open: close some of them",
            );
        };
        watches.notify_one();
        let seen = self.desk.watch();
        let state = (seen, 0, true, place);
        let messages = stream::unfold(state, |(mut seen, mut shown, is_first, place)| async move {
            if !is_first {
                sleep(SPACE).await;
            }
            let is_there = |seen: &Seen| seen.at.is_some();
            if is_first {
                seen.wait_for(is_there).await.ok()?;
            } else {
                seen.changed().await.ok()?;
            }
            let now = seen.borrow_and_update().clone();
            let text = message(&now, &mut shown);
            Some((Ok(Frame::data(text)), (seen, shown, false, place)))
        });
        say_all(
            StatusCode::OK,
            "text/event-stream",
            UnsyncBoxBody::new(StreamBody::new(messages)),
        )
    }
}

/// JSON on one line, without what turns the direction of writing in a browser.
fn in_json(value: &impl Serialize) -> Result<Bytes> {
    Ok(Bytes::from(line(&serde_json::to_string(value)?).into_owned()))
}

/// A message to a page that shows the one with this number.
fn message(seen: &Seen, shown: &mut u64) -> Bytes {
    #[derive(Serialize)]
    struct Trouble<'a> {
        error: &'a str,
    }
    let event = |kind: &str, data: &[u8]| {
        let parts = [b"event: ", kind.as_bytes(), b"\ndata: ", data, b"\n\n"];
        Bytes::from(parts.concat())
    };
    match (&seen.trouble, &seen.reading) {
        (Some(error), _) => event("trouble", &in_json(&Trouble { error }).unwrap_or_default()),
        (None, Some(reading)) if reading.number != *shown => {
            *shown = reading.number;
            event("page", &reading.text)
        }
        (None, Some(reading)) => event("seen", format!("\"{}\"", reading.page.time).as_bytes()),
        (None, None) => event("seen", b"null"),
    }
}

fn html() -> Response<Body> {
    let Ok(nonce) = random::<16>() else {
        return wrong(StatusCode::INTERNAL_SERVER_ERROR, "there are no random numbers");
    };
    let text = HTML
        .replace("{{nonce}}", &nonce)
        .replace("{{style}}", STYLE)
        .replace("{{script}}", SCRIPT);
    let mut response = say(StatusCode::OK, "text/html; charset=utf-8", text);
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    if let Ok(policy) = HeaderValue::try_from(policy) {
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

fn unread(trouble: Option<&str>) -> Response<Body> {
    let why = trouble.unwrap_or("the API server has not answered yet");
    wrong(StatusCode::SERVICE_UNAVAILABLE, why)
}

fn wrong(status: StatusCode, why: &str) -> Response<Body> {
    json(status, serde_json::json!({"error": why}).to_string())
}

fn json(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    say(status, "application/json", text)
}

fn say(status: StatusCode, kind: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    say_all(status, kind, Full::new(text.into()).boxed_unsync())
}

fn say_all(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
