//! Measures how long a client cannot reach a Service, with a request every few milliseconds.
//!
//! Kernels and proxies remember the path of a flow, so every request uses a new socket. [`ProbeMode::Flow`] and
//! [`ProbeMode::Sessions`] measure existing flows.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use futures::future::join_all;
use hyper::Uri;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior};

use crate::http_client;
use crate::lab::Lab;
use crate::sandbox::NamespaceHandles;

/// A request that got no response for this long is lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Bytes a socket holds until they are read: ten seconds' worth.
const RECEIVE_BUFFER_BYTES: usize = 16 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeMode {
    /// An HTTP request over a new TCP connection.
    Http,
    /// A datagram, which the lab's backends echo.
    Udp,
    /// Datagrams from one socket: a single flow.
    Flow,
    /// HTTP requests that rotate over TCP connections opened at the start. A broken connection is not reopened.
    Sessions,
}

const SESSION_COUNT: usize = 20;

/// A running probe. Dropping it stops it.
#[derive(Debug)]
pub struct TrafficProbe {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<Result<()>>>,
    log: Arc<Mutex<ProbeSamples>>,
}

#[derive(Debug)]
struct ProbeSamples {
    started: Instant,
    stopped: Option<Instant>,
    sent: usize,
    /// When responses came, and what they said.
    answers: Vec<(Instant, String)>,
    /// When requests were sent that got none.
    losses: Vec<Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeReport {
    pub sent: usize,
    pub answered: usize,
    /// Requests that got no response within a second.
    pub lost: usize,
    /// The longest time without any response, counting from the probe's start and to its end.
    pub longest_outage: Duration,
    /// Time from the probe's start to the start of the longest outage.
    pub outage_start: Duration,
    /// How long after the probe's start the requests were sent that are known to be lost.
    pub lost_at: Vec<Duration>,
    /// How often each node's backends responded.
    pub nodes: BTreeMap<String, usize>,
}

impl fmt::Display for ProbeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "sent {}, lost {}, longest silence {} ms ({:.1} s after the start)",
            self.sent,
            self.lost,
            self.longest_outage.as_millis(),
            self.outage_start.as_secs_f64()
        )?;
        if let (Some(first), Some(last)) = (self.lost_at.first(), self.lost_at.last()) {
            let (first, last) = (first.as_secs_f64(), last.as_secs_f64());
            write!(f, ", lost from {first:.2} to {last:.2} s")?;
        }
        Ok(())
    }
}

impl TrafficProbe {
    /// Starts to send a request from namespace `ns` to `address:port` every `interval`.
    pub fn start(
        lab: &Lab,
        ns: &str,
        protocol: ProbeMode,
        address: IpAddr,
        port: u16,
        interval: Duration,
    ) -> Result<Self> {
        let namespaces = lab.namespaces(ns)?;
        let log = Arc::new(Mutex::new(ProbeSamples {
            started: Instant::now(),
            stopped: None,
            sent: 0,
            answers: Vec::new(),
            losses: Vec::new(),
        }));

        let (stop, stopped) = oneshot::channel();
        let target = ProbeSettings {
            protocol,
            server: SocketAddr::new(address, port),
            interval,
        };
        let shared = Arc::clone(&log);
        let thread = std::thread::Builder::new()
            .name(format!("probe {address}"))
            .spawn(move || run_probe(&namespaces, target, &shared, stopped))
            .context("starting a thread")?;

        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
            log,
        })
    }

    /// The result so far; requests under way count as lost.
    pub fn report(&self) -> ProbeReport {
        lock_log(&self.log).report()
    }

    /// Stops sending, waits for the responses under way, at most a second, and reports.
    pub async fn stop(mut self) -> Result<ProbeReport> {
        self.stop.take();
        if let Some(thread) = self.thread.take() {
            tokio::task::spawn_blocking(|| thread.join())
                .await?
                .map_err(|_| anyhow!("the probe panicked"))??;
        }
        Ok(self.report())
    }
}

impl ProbeSamples {
    fn report(&self) -> ProbeReport {
        let end = self.stopped.unwrap_or_else(Instant::now);
        let mut last = self.started;
        let (mut longest_outage, mut outage_start) = (Duration::ZERO, Duration::ZERO);
        let arrivals = self.answers.iter().map(|(time, _)| *time);
        for arrival in arrivals.filter(|time| *time <= end).chain([end]) {
            let outage = arrival.saturating_duration_since(last);
            if outage > longest_outage {
                longest_outage = outage;
                outage_start = last - self.started;
            }
            last = arrival;
        }

        let mut nodes = BTreeMap::new();
        for (_, node) in &self.answers {
            *nodes.entry(node.clone()).or_default() += 1;
        }

        let answered = self.answers.len();
        ProbeReport {
            sent: self.sent,
            answered,
            lost: self.sent - answered,
            longest_outage,
            outage_start,
            lost_at: self
                .losses
                .iter()
                .map(|time| time.duration_since(self.started))
                .collect(),
            nodes,
        }
    }
}

fn lock_log(log: &Mutex<ProbeSamples>) -> std::sync::MutexGuard<'_, ProbeSamples> {
    log.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug, Clone, Copy)]
struct ProbeSettings {
    protocol: ProbeMode,
    server: SocketAddr,
    interval: Duration,
}

fn run_probe(
    namespaces: &NamespaceHandles,
    target: ProbeSettings,
    log: &Arc<Mutex<ProbeSamples>>,
    stopped: oneshot::Receiver<()>,
) -> Result<()> {
    namespaces.enter_netns()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match target.protocol {
        ProbeMode::Flow => runtime.block_on(send_udp_flow(target, log, stopped)),
        ProbeMode::Http | ProbeMode::Udp | ProbeMode::Sessions => {
            runtime.block_on(send_requests(target, log, stopped));
            Ok(())
        }
    }
}

/// Sends numbered datagrams from one socket, and takes note of those that come back.
async fn send_udp_flow(
    target: ProbeSettings,
    log: &Arc<Mutex<ProbeSamples>>,
    mut stopped: oneshot::Receiver<()>,
) -> Result<()> {
    let socket = connect_udp(target.server).await?;
    let mut ticks = steady_interval(target.interval);
    // When each was sent; nothing once it is back.
    let mut in_flight: Vec<Option<Instant>> = Vec::new();
    let mut buffer = [0; 512];
    let mut drain_deadline = None;

    loop {
        let is_draining = drain_deadline.is_some();
        let deadline = drain_deadline.unwrap_or_else(tokio::time::Instant::now);
        tokio::select! {
            _ = &mut stopped, if !is_draining => {
                lock_log(log).stopped = Some(Instant::now());
                drain_deadline = Some(tokio::time::Instant::now() + REQUEST_TIMEOUT);
            }
            // Ignore errors: the next datagram may pass.
            Ok(length) = socket.recv(&mut buffer) => {
                let text = String::from_utf8_lossy(buffer.get(..length).unwrap_or_default());
                let mut words = text.split_whitespace().skip(2);
                let node = words.next().unwrap_or_default();
                let number = words.next().and_then(|word| word.parse().ok());
                if number.and_then(|number: usize| in_flight.get_mut(number)).and_then(Option::take).is_some() {
                    lock_log(log).answers.push((Instant::now(), node.to_owned()));
                }
            }
            _ = ticks.tick(), if !is_draining => {
                lock_log(log).sent += 1;
                let _ = socket.try_send(in_flight.len().to_string().as_bytes());
                in_flight.push(Some(Instant::now()));
            }
            () = tokio::time::sleep_until(deadline), if is_draining => break,
        }
        if drain_deadline.is_some() && in_flight.iter().all(Option::is_none) {
            break;
        }
    }

    lock_log(log).losses.extend(in_flight.into_iter().flatten());
    Ok(())
}

async fn connect_udp(server: SocketAddr) -> Result<UdpSocket> {
    let any_address: SocketAddr = if server.is_ipv4() {
        ([0; 4], 0).into()
    } else {
        ([0; 16], 0).into()
    };
    let socket = UdpSocket::bind(any_address).await?;
    enlarge_receive_buffer(&socket);
    socket.connect(server).await?;
    Ok(socket)
}

/// An interval that skips missed ticks. A burst would fill the socket buffers, and the probe itself would cause losses.
fn steady_interval(interval: Duration) -> Interval {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Makes room for what arrives while this process is not scheduled, so that a busy machine causes no losses.
pub fn enlarge_receive_buffer(socket: &UdpSocket) {
    // Without the capability, the buffer keeps its size.
    let _ = nix::sys::socket::setsockopt(socket, nix::sys::socket::sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);
}

async fn send_requests(target: ProbeSettings, log: &Arc<Mutex<ProbeSamples>>, mut stopped: oneshot::Receiver<()>) {
    let sessions = (0..SESSION_COUNT).filter(|_| target.protocol == ProbeMode::Sessions);
    let sessions = join_all(sessions.map(|_| open_connection(target.server))).await;
    let sessions: Vec<SharedConnection> = sessions
        .into_iter()
        .map(|opened| Arc::new(opened.ok().into()))
        .collect();

    let mut next_sessions = sessions.iter().cycle();
    let mut ticks = steady_interval(target.interval);
    let mut requests = JoinSet::new();
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(_) = requests.join_next() => {}
            _ = ticks.tick() => {
                lock_log(log).sent += 1;
                let log = Arc::clone(log);
                let sent = Instant::now();
                let session = next_sessions.next().cloned();
                requests.spawn(async move {
                    let answer = async {
                        match session {
                            Some(session) => request_on_connection(target, session).await,
                            None => request_once(target).await,
                        }
                    };
                    match tokio::time::timeout(REQUEST_TIMEOUT, answer).await {
                        Ok(Ok(node)) => lock_log(&log).answers.push((Instant::now(), node)),
                        _ => lock_log(&log).losses.push(sent),
                    }
                });
            }
        }
    }

    lock_log(log).stopped = Some(Instant::now());
    requests.join_all().await;
}

/// A connection, as long as it has not broken.
type SharedConnection = Arc<tokio::sync::Mutex<Option<http_client::HttpConnection>>>;

async fn open_connection(server: SocketAddr) -> Result<http_client::HttpConnection> {
    // A lost SYN is repeated after a second. It must not count as a connection that has broken.
    let stream = tokio::time::timeout(5 * REQUEST_TIMEOUT, TcpStream::connect(server)).await??;
    http_client::HttpConnection::handshake(stream).await
}

/// Sends one request over a connection that is there, and returns the node that responded.
async fn request_on_connection(target: ProbeSettings, session: SharedConnection) -> Result<String> {
    let uri: Uri = format!("http://{}/", target.server).parse()?;
    let mut slot = session.lock_owned().await;
    let mut connection = slot.take().context("it broke before")?;

    // The task outlives the caller's timeout, so a late response does not cost the connection.
    let request = tokio::spawn(async move {
        let response = connection.request(&uri, "keep-alive", Instant::now()).await?;
        *slot = Some(connection);
        Ok(response.node)
    });
    request.await?
}

/// Sends one request and returns the node that responded.
async fn request_once(target: ProbeSettings) -> Result<String> {
    match target.protocol {
        ProbeMode::Http | ProbeMode::Sessions => {
            let started = Instant::now();
            let stream = TcpStream::connect(target.server).await?;
            let uri: Uri = format!("http://{}/", target.server).parse()?;
            Ok(http_client::request_once(stream, &uri, started).await?.node)
        }
        ProbeMode::Udp | ProbeMode::Flow => {
            let socket = connect_udp(target.server).await?;
            socket.send(b"probe").await?;
            let mut buffer = [0; 512];
            let length = socket.recv(&mut buffer).await?;
            let text = String::from_utf8_lossy(buffer.get(..length).unwrap_or_default()).into_owned();
            Ok(text.split_whitespace().nth(2).unwrap_or_default().to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Report of a probe that ran for `end` ms, sent a request each 10 ms and got responses at these times.
    fn report_for(end: u64, answers: &[u64]) -> ProbeReport {
        let started = Instant::now();
        let instant_at = |milliseconds: u64| started + Duration::from_millis(milliseconds);
        ProbeSamples {
            started,
            stopped: Some(instant_at(end)),
            sent: usize::try_from(end / 10).unwrap(),
            answers: answers
                .iter()
                .map(|answer| (instant_at(*answer), "w11".to_owned()))
                .collect(),
            losses: Vec::new(),
        }
        .report()
    }

    #[test]
    fn longest_outage_includes_start_and_end() {
        for (name, end, answers, outage, began) in [
            ("no answer at all", 500, &[][..], 500, 0),
            ("before the first answer", 500, &[300, 400, 450], 300, 0),
            ("between two answers", 500, &[10, 20, 320, 400], 300, 20),
            ("after the last answer", 500, &[10, 20, 30], 470, 30),
            ("answers after the end do not shorten it", 500, &[10, 20, 700], 480, 20),
        ] {
            let report = report_for(end, answers);
            assert_eq!(report.longest_outage, Duration::from_millis(outage), "{name}");
            assert_eq!(report.outage_start, Duration::from_millis(began), "{name}");
            assert_eq!(report.lost, 50 - answers.len(), "{name}");
        }
    }

    #[tokio::test]
    async fn late_response_keeps_session() -> Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let target = ProbeSettings {
            protocol: ProbeMode::Sessions,
            server: listener.local_addr()?,
            interval: Duration::ZERO,
        };
        let session = Arc::new(Some(open_connection(target.server).await?).into());
        let (mut stream, _) = listener.accept().await?;

        let late = request_on_connection(target, Arc::clone(&session));
        assert!(tokio::time::timeout(Duration::from_millis(10), late).await.is_err());

        tokio::spawn(async move {
            while stream.read(&mut [0; 512]).await? > 0 {
                let response = b"HTTP/1.1 200 OK\r\nx-node: w11\r\ncontent-length: 0\r\n\r\n";
                stream.write_all(response).await?;
            }
            std::io::Result::Ok(())
        });
        assert_eq!(request_on_connection(target, session).await?, "w11");
        Ok(())
    }
}
