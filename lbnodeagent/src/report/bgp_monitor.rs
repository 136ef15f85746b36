//! Polls the routing daemon to find out why addresses are not advertised.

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

use crate::bgp::client::{BirdClient, FrrClient, describe_io_error};
use crate::bgp::status::{
    CauseDebouncer, DaemonKind, DaemonSocket, SessionState, UnadvertisedCause, bird, count_peers_by_state,
    count_prefixes_sent, daemon_status, frr, problem_file, unadvertised_causes,
};
use crate::report::metrics::AgentMetrics;
use crate::timer::JobTimer;

/// Time between queries while there are addresses to advertise.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between checks for a daemon while there are no addresses.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Bytes that are read of a report about the configuration.
const MAX_PROBLEM_BYTES: u64 = 1024;

#[derive(Debug)]
pub struct DaemonSnapshot {
    kind: DaemonKind,
    is_expected: bool,
    configuration_problem: Option<String>,
    sessions: Result<Vec<SessionState>, String>,
    /// The VIPs, each with the cause if it is not advertised.
    causes: BTreeMap<IpAddr, Option<UnadvertisedCause>>,
}

impl DaemonSnapshot {
    /// Queries the daemon about these VIPs. Without any, only its files are read.
    pub async fn read(daemon: &DaemonSocket, vips: &BTreeSet<IpAddr>) -> Self {
        let sessions = if vips.is_empty() {
            Ok(Vec::new())
        } else {
            let result = timeout(QUERY_TIMEOUT, query_daemon(daemon)).await;
            result.unwrap_or_else(|_| Err("no answer within five seconds".to_owned()))
        };
        Self {
            kind: daemon.kind,
            is_expected: is_daemon_expected(&daemon.socket),
            configuration_problem: read_configuration_problem(&daemon.socket),
            causes: unadvertised_causes(vips, &sessions),
            sessions,
        }
    }
}

/// Decides when the routing daemon is read, and what its readings mean.
#[derive(Debug, Default)]
pub struct DaemonMonitor {
    timer: JobTimer,
    next_poll: Duration,
    debouncer: CauseDebouncer,
    has_answered: bool,
    /// The prefixes sent to each neighbour, as the metrics have them.
    prefix_counts: BTreeMap<String, Option<usize>>,
}

impl DaemonMonitor {
    /// Whether to read the daemon now.
    pub fn start_if_due(&mut self, now: Duration, has_vips: bool) -> bool {
        if has_vips {
            self.next_poll = self.next_poll.min(now + POLL_INTERVAL);
        }
        self.timer.try_start(now, Some(self.next_poll))
    }

    /// Returns the daemon's status, and why VIPs are not advertised if that has changed.
    pub fn record_snapshot(
        &mut self,
        now: Duration,
        mut snapshot: DaemonSnapshot,
        previous: Option<&RoutingDaemon>,
        metrics: &AgentMetrics,
    ) -> (Option<RoutingDaemon>, Option<BTreeMap<IpAddr, UnadvertisedCause>>) {
        let was_queried = !snapshot.causes.is_empty();
        self.timer.finish(now);
        self.next_poll = now + if was_queried { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        self.has_answered |= was_queried && snapshot.sessions.is_ok();

        let daemon = (self.has_answered || snapshot.is_expected).then(|| RoutingDaemon {
            configuration_problem: snapshot.configuration_problem,
            ..daemon_status(snapshot.kind, &snapshot.sessions, previous.filter(|_| was_queried))
        });
        if daemon.is_none() {
            snapshot.causes.clear();
        }

        let sessions = snapshot.sessions.unwrap_or_default();
        metrics.set_bgp_peers(&count_peers_by_state(&sessions));
        let previous_counts = std::mem::replace(&mut self.prefix_counts, count_prefixes_sent(&sessions));
        metrics.set_bgp_sessions(&self.prefix_counts, &previous_counts);

        let causes = self.debouncer.update(now, snapshot.causes).cloned();
        metrics.set_unadvertised(&self.debouncer.counts());
        (daemon, causes)
    }

    pub const fn next_deadline(&self) -> Option<Duration> {
        self.timer.next_deadline()
    }
}

/// Whether a daemon should run on this node, which a non-empty directory of its socket shows. Nodes that receive no
/// traffic from routers have none.
fn is_daemon_expected(socket: &Path) -> bool {
    let directory = socket.parent().map(std::fs::read_dir);
    directory.is_some_and(|entries| entries.is_ok_and(|mut entries| entries.next().is_some()))
}

/// The report of `lbnodeagent bgp`, if it runs beside the daemon and has one.
fn read_configuration_problem(socket: &Path) -> Option<String> {
    let mut text = Vec::new();
    let file = std::fs::File::open(problem_file(socket)).ok()?;
    file.take(MAX_PROBLEM_BYTES).read_to_end(&mut text).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned()).filter(|text| !text.is_empty())
}

/// All BGP sessions for unicast of either family.
async fn query_daemon(daemon: &DaemonSocket) -> Result<Vec<SessionState>, String> {
    let socket = UnixStream::connect(&daemon.socket).await.map_err(describe_io_error)?;
    query_sessions(daemon.kind, socket).await
}

/// Queries a daemon for its sessions over this connection.
///
/// # Errors
/// With a message for users, if the daemon does not answer or rejects a command.
pub async fn query_sessions(
    kind: DaemonKind,
    socket: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<Vec<SessionState>, String> {
    match kind {
        DaemonKind::Bird => query_bird(BirdClient::new(socket).await?).await,
        DaemonKind::Frr => query_frr(FrrClient::new(socket)).await,
    }
}

async fn query_bird<S: AsyncRead + AsyncWrite + Unpin>(mut bird: BirdClient<S>) -> Result<Vec<SessionState>, String> {
    bird.query(bird::RESTRICT_COMMAND).await?;
    let clock = bird::parse_server_time(&bird.query(bird::SHOW_STATUS).await?);
    let now = Timestamp::now();

    let mut sessions = Vec::new();
    for protocol in bird::parse_protocols(&bird.query(bird::SHOW_PROTOCOLS).await?) {
        // Prefixes of both families, where it carries both.
        let is_up = protocol.channels.iter().any(|(_, is_up)| *is_up);
        let prefixes = if is_up {
            // The session may have gone down meanwhile.
            let reply = bird.query(&bird::show_export_command(&protocol.name)).await;
            reply.map(|reply| bird::parse_prefixes(&reply))
        } else {
            Ok(BTreeSet::new())
        };

        let age = clock.and_then(|clock| bird::parse_age(clock, &protocol.since));
        let since = age.and_then(|age| now.checked_sub(age).ok());
        for (family, is_up) in protocol.channels {
            let neighbor = if protocol.neighbor.is_empty() {
                &protocol.name
            } else {
                &protocol.neighbor
            };
            sessions.push(SessionState {
                neighbor: neighbor.clone(),
                family,
                exported: if is_up {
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

async fn query_frr<S: AsyncRead + AsyncWrite + Unpin>(mut frr: FrrClient<S>) -> Result<Vec<SessionState>, String> {
    let mut sessions = Vec::new();
    for neighbor in frr::parse_neighbors(&frr.query(frr::SHOW_NEIGHBORS).await?)? {
        for family in neighbor.families {
            let exported = match &neighbor.state {
                Ok(()) => Ok(frr::parse_prefixes(
                    &frr.query(&frr::show_advertised_command(family, &neighbor.name)).await?,
                )?),
                Err(state) => Err(state.clone()),
            };
            sessions.push(SessionState {
                neighbor: neighbor.name.clone(),
                family,
                exported,
                since: neighbor.since,
                error: neighbor.error.clone(),
            });
        }
    }
    Ok(sessions)
}
