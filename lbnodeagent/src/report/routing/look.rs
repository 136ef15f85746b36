//! Asks the routing daemon, again and again, and publishes why addresses are not advertised.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crds::lbnode::RoutingDaemon;
use k8s_openapi::jiff::Timestamp;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::socket::{Bird, Frr, in_words};
use super::{Cause, Daemon, Kind, Session, Settled, bird, frr, judge, peers, prefixes_sent, problem_file, shown};
use crate::report::metrics::Metrics;

/// How often the daemon is asked while there are addresses to advertise, and how long it has to answer.
const INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(5);
/// How often it is looked whether there is one while there are no addresses.
const IDLE: Duration = Duration::from_secs(30);
/// Bytes that are read of a report about the configuration.
const MOST_PROBLEM: u64 = 1024;

/// Asks about the addresses held as long as there are any, counts what is not advertised, and publishes the causes when they
/// become others, and the daemon's sessions likewise. Never returns.
pub async fn keep_looking(
    daemon: Daemon,
    mut held: watch::Receiver<BTreeSet<IpAddr>>,
    causes: watch::Sender<BTreeMap<IpAddr, Cause>>,
    sessions: watch::Sender<Option<RoutingDaemon>>,
    metrics: Metrics,
) {
    let started = Instant::now();
    let mut settled = Settled::default();
    let mut has_answered = false;
    let mut counted = BTreeMap::new();
    loop {
        let vips = held.borrow_and_update().clone();
        let found = if vips.is_empty() {
            // It is not asked, so of it nothing more is known than that it is there.
            let is_there = has_answered || is_meant_here(&daemon.socket);
            sessions.send_if_modified(|known| {
                let now = is_there.then(|| RoutingDaemon {
                    configuration_problem: configuration_problem(&daemon.socket),
                    ..shown(daemon.kind, &Ok(Vec::new()), None)
                });
                let is_news = *known != now;
                *known = now;
                is_news
            });
            metrics.peers(&peers(&[]));
            metrics.sessions(&BTreeMap::new(), &std::mem::take(&mut counted));
            BTreeMap::new()
        } else {
            let answer = timeout(TIMEOUT, ask(&daemon)).await;
            let state = answer.unwrap_or_else(|_| Err("no answer within five seconds".to_owned()));
            has_answered |= state.is_ok();
            let is_meant_here = state.is_ok() || has_answered || is_meant_here(&daemon.socket);
            sessions.send_if_modified(|known| {
                let now = is_meant_here.then(|| RoutingDaemon {
                    configuration_problem: configuration_problem(&daemon.socket),
                    ..shown(daemon.kind, &state, known.as_ref())
                });
                let is_news = *known != now;
                *known = now;
                is_news
            });
            let known = state.as_deref().unwrap_or_default();
            metrics.peers(&peers(known));
            let now = prefixes_sent(known);
            metrics.sessions(&now, &counted);
            counted = now;
            if is_meant_here {
                judge(&vips, &state)
            } else {
                vips.iter().map(|ip| (*ip, None)).collect()
            }
        };
        let causes_now = settled.look(started.elapsed(), found).cloned();
        metrics.unadvertised(&settled.counts());
        if let Some(causes_now) = causes_now {
            causes.send_replace(causes_now);
        }
        if vips.is_empty() {
            match timeout(IDLE, held.changed()).await {
                Ok(Err(_)) => return std::future::pending().await,
                Ok(Ok(())) => {}
                Err(_) => continue,
            }
        }
        sleep(INTERVAL).await;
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

/// What a daemon says when it is asked for its sessions over this connection.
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
            // It may have gone down meanwhile.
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
