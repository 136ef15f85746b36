//! Asks the routing daemon why addresses are not advertised.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crds::lbnode::RoutingDaemon;
use k8s_openapi::jiff::Timestamp;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::socket::{Bird, Frr, in_words};
use super::{Cause, Daemon, Kind, Session, Settled, bird, frr, judge, peers, prefixes_sent, problem_file, shown};
use crate::report::metrics::Metrics;
use crate::timer::Timer;

/// How often the daemon is asked while there are addresses to advertise, and how long it has to answer.
const INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(5);
/// How often it is looked whether there is one while there are no addresses.
const IDLE: Duration = Duration::from_secs(30);
/// Bytes that are read of a report about the configuration.
const MOST_PROBLEM: u64 = 1024;

/// One reading of the routing daemon.
#[derive(Debug)]
pub struct DaemonState {
    kind: Kind,
    is_meant_here: bool,
    configuration_problem: Option<String>,
    sessions: Result<Vec<Session>, String>,
    /// The VIPs, each with the cause if it is not advertised.
    found: BTreeMap<IpAddr, Option<Cause>>,
}

impl DaemonState {
    /// Asks the daemon about these VIPs. Without any, only its files are read.
    pub async fn read(daemon: &Daemon, vips: &BTreeSet<IpAddr>) -> Self {
        let sessions = if vips.is_empty() {
            Ok(Vec::new())
        } else {
            let answer = timeout(TIMEOUT, ask(daemon)).await;
            answer.unwrap_or_else(|_| Err("no answer within five seconds".to_owned()))
        };
        Self {
            kind: daemon.kind,
            is_meant_here: is_meant_here(&daemon.socket),
            configuration_problem: configuration_problem(&daemon.socket),
            found: judge(vips, &sessions),
            sessions,
        }
    }
}

/// Decides when the routing daemon is read, and what its readings mean.
#[derive(Debug, Default)]
pub struct DaemonMonitor {
    timer: Timer,
    next: Duration,
    settled: Settled,
    has_answered: bool,
    /// The prefixes sent to each neighbour, as the metrics have them.
    counted: BTreeMap<String, Option<usize>>,
}

impl DaemonMonitor {
    /// Whether to read the daemon now.
    pub fn start(&mut self, now: Duration, has_vips: bool) -> bool {
        if has_vips {
            self.next = self.next.min(now + INTERVAL);
        }
        self.timer.start(now, Some(self.next))
    }

    /// Takes a reading. Returns the sessions, which were `known` before, and why VIPs are not advertised if that has changed.
    pub fn done(
        &mut self,
        now: Duration,
        mut state: DaemonState,
        known: Option<&RoutingDaemon>,
        metrics: &Metrics,
    ) -> (Option<RoutingDaemon>, Option<BTreeMap<IpAddr, Cause>>) {
        let was_asked = !state.found.is_empty();
        self.timer.done(now);
        self.next = now + if was_asked { INTERVAL } else { IDLE };
        self.has_answered |= was_asked && state.sessions.is_ok();
        let daemon = (self.has_answered || state.is_meant_here).then(|| RoutingDaemon {
            configuration_problem: state.configuration_problem,
            ..shown(state.kind, &state.sessions, known.filter(|_| was_asked))
        });
        if daemon.is_none() {
            state.found.clear();
        }
        let sessions = state.sessions.unwrap_or_default();
        metrics.peers(&peers(&sessions));
        let before = std::mem::replace(&mut self.counted, prefixes_sent(&sessions));
        metrics.sessions(&self.counted, &before);
        let causes = self.settled.look(now, state.found).cloned();
        metrics.unadvertised(&self.settled.counts());
        (daemon, causes)
    }

    /// When the next reading is due.
    pub const fn due(&self) -> Option<Duration> {
        self.timer.due()
    }
}

/// Whether a daemon is to run on this node at all: then the directory of its socket has something in it. Nodes that routers
/// send nothing to have none.
fn is_meant_here(socket: &Path) -> bool {
    let directory = socket.parent().map(std::fs::read_dir);
    directory.is_some_and(|entries| entries.is_ok_and(|mut entries| entries.next().is_some()))
}

/// The report of `lbnodeagent bgp`, if it runs beside the daemon and has one.
fn configuration_problem(socket: &Path) -> Option<String> {
    let mut text = Vec::new();
    let file = std::fs::File::open(problem_file(socket)).ok()?;
    file.take(MOST_PROBLEM).read_to_end(&mut text).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned()).filter(|text| !text.is_empty())
}

/// All BGP sessions for unicast of either family, or why the daemon cannot tell.
async fn ask(daemon: &Daemon) -> Result<Vec<Session>, String> {
    let socket = UnixStream::connect(&daemon.socket).await.map_err(in_words)?;
    sessions(daemon.kind, socket).await
}

/// Queries a daemon for its sessions over this connection.
///
/// # Errors
/// Why it cannot tell, in words.
pub async fn sessions(kind: Kind, socket: impl AsyncRead + AsyncWrite + Unpin) -> Result<Vec<Session>, String> {
    match kind {
        Kind::Bird => ask_bird(Bird::new(socket).await?).await,
        Kind::Frr => ask_frr(Frr::new(socket)).await,
    }
}

async fn ask_bird<S: AsyncRead + AsyncWrite + Unpin>(mut bird: Bird<S>) -> Result<Vec<Session>, String> {
    bird.ask(bird::RESTRICT).await?;
    let clock = bird::clock(&bird.ask(bird::STATUS).await?);
    let now = Timestamp::now();
    let mut sessions = Vec::new();
    for protocol in bird::protocols(&bird.ask(bird::PROTOCOLS).await?) {
        // Prefixes of both families, where it carries both.
        let is_up = protocol.channels.iter().any(|(_, is_up)| *is_up);
        let prefixes = if is_up {
            // The session may have gone down meanwhile.
            let reply = bird.ask(&bird::exported(&protocol.name)).await;
            reply.map(|reply| bird::prefixes(&reply))
        } else {
            Ok(BTreeSet::new())
        };
        let age = clock.and_then(|clock| bird::age(clock, &protocol.since));
        let since = age.and_then(|age| now.checked_sub(age).ok());
        for (family, is_up) in protocol.channels {
            let neighbor = if protocol.neighbor.is_empty() {
                &protocol.name
            } else {
                &protocol.neighbor
            };
            sessions.push(Session {
                neighbor: neighbor.clone(),
                family,
                sends: if is_up {
                    prefixes.clone()
                } else {
                    Err(protocol.state.clone())
                },
                since,
                error: protocol.error.clone(),
            });
        }
    }
    Ok(sessions)
}

async fn ask_frr<S: AsyncRead + AsyncWrite + Unpin>(mut frr: Frr<S>) -> Result<Vec<Session>, String> {
    let mut sessions = Vec::new();
    for neighbor in frr::neighbors(&frr.ask(frr::NEIGHBORS).await?)? {
        for family in neighbor.families {
            let sends = match &neighbor.state {
                Ok(()) => Ok(frr::prefixes(
                    &frr.ask(&frr::advertised(family, &neighbor.name)).await?,
                )?),
                Err(state) => Err(state.clone()),
            };
            sessions.push(Session {
                neighbor: neighbor.name.clone(),
                family,
                sends,
                since: neighbor.since,
                error: neighbor.error.clone(),
            });
        }
    }
    Ok(sessions)
}
