//! Probes suspects and programs the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::Family;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::{Answers, Pods, Port, Suspects, TIMEOUT, Wanted, conntrack, nft};

/// How long a suspect has to answer each probe. Its kernel needs a fraction of a millisecond, but a probe may get lost, and on busy machines
/// packets wait for half a second. A wrong result would end connections.
const PATIENCE: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(250),
    Duration::from_millis(500),
];
/// Time between probes.
const ASKED: Duration = Duration::from_secs(1);
/// A suspect that has answered for so long has no agent any more, and is probed in every tenth round only.
const LONG: Duration = Duration::from_mins(2);
const SELDOM: u32 = 10;
/// How often the kernel's elements are renewed.
const REFRESH: Duration = Duration::from_secs(20);
/// Least time between changes of the table.
const PAUSE: Duration = Duration::from_millis(200);

/// Probes suspects for as long as they are suspects. Ends when the sender of `suspects` does.
pub async fn keep_asking(mut suspects: watch::Receiver<Suspects>, answers: watch::Sender<Answers>) {
    let mut rounds = interval(ASKED);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let started = Instant::now();
    let mut first: BTreeMap<(String, Duration), Duration> = BTreeMap::new();
    for round in 0_u32.. {
        let is_round = tokio::select! {
            changed = suspects.changed() => {
                if changed.is_err() {
                    return;
                }
                false
            }
            _ = rounds.tick(), if !suspects.borrow().is_empty() => true,
        };
        let now = suspects.borrow_and_update().clone();
        let mut known = answers.borrow().clone();
        known.retain(|name, (since, _)| now.get(name).is_some_and(|suspect| suspect.since == *since));
        first.retain(|(name, since), _| now.get(name).is_some_and(|suspect| suspect.since == *since));
        let mut asked = JoinSet::new();
        for (name, suspect) in now {
            let began = *first.entry((name.clone(), suspect.since)).or_insert(started.elapsed());
            let is_asked = match known.get(&name) {
                None => true,
                Some((_, true)) if started.elapsed().saturating_sub(began) > LONG => {
                    is_round && round.is_multiple_of(SELDOM)
                }
                Some(_) => is_round,
            };
            if is_asked {
                asked.spawn(async move { (name, suspect.since, answers_at(suspect.address).await) });
            }
        }
        while let Some(answer) = asked.join_next().await {
            if let Ok((name, since, has_answered)) = answer {
                known.insert(name, (since, has_answered));
            }
        }
        answers.send_if_modified(|before| {
            let is_news = *before != known;
            *before = known;
            is_news
        });
    }
}

/// Whether a host answers; a refused connection is an answer.
async fn answers_at(address: SocketAddr) -> bool {
    for patience in PATIENCE {
        match timeout(patience, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => return matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset),
            Err(_) => {}
        }
    }
    false
}

/// Programs the kernel, and renews its elements before they expire. Ends when the sender of `wanted` does.
pub async fn keep_telling(mut wanted: watch::Receiver<Option<Arc<Wanted>>>) {
    let mut told: Option<Arc<Wanted>> = None;
    let mut is_failing = false;
    loop {
        let holds = told.as_ref().is_some_and(|told| !told.is_empty()) || is_failing;
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = sleep(REFRESH), if holds => {}
        }
        let Some(news) = wanted.borrow_and_update().clone() else {
            continue;
        };
        let began = Instant::now();
        let before = told.replace(news.clone());
        let is_known = before.as_ref().is_some_and(|before| lost(before).eq(lost(&news)));
        let counts = lost(&news).fold((0, 0, 0), |(ports, dead, gone), (_, of_dead, of_gone)| {
            (ports + 1, dead + of_dead.len(), gone + of_gone.len())
        });
        match tell(news, before).await {
            Ok(None) if !is_known => {
                tracing::info!("dead Pods are not bypassed: this node has no kube-proxy in mode nftables or iptables");
            }
            Ok(Some(forgotten)) if !is_known => {
                is_failing = false;
                let (ports, dead, gone) = counts;
                tracing::info!(ports, dead, gone, forgotten, took = ?began.elapsed(), "new connections bypass dead Pods");
            }
            Ok(_) => is_failing = false,
            Err(error) => {
                if !is_failing {
                    tracing::warn!(%error, "cannot program nf_tables: new connections to dead Pods fail until these leave their EndpointSlices");
                }
                is_failing = true;
                told = None;
            }
        }
        sleep(PAUSE).await;
    }
}

/// The ports, each with its dead Pods and those whose connections are reset.
fn lost(wanted: &Wanted) -> impl Iterator<Item = (&Port, &[IpAddr], &[IpAddr])> {
    wanted.iter().map(|(port, pods)| (port, &pods.dead[..], &pods.gone[..]))
}

/// Some Pods, each with the port of a VIP that leads to it.
fn pods(wanted: &Wanted, of: fn(&Pods) -> &[IpAddr]) -> BTreeSet<conntrack::Target> {
    let all = wanted.iter();
    all.flat_map(|(port, pods)| of(pods).iter().map(|pod| (*port, *pod)))
        .collect()
}

/// Programs the kernel, and removes connections to Pods that have died, or whose connections are reset, since `before`. Returns how many
/// connections that were; none if no kube-proxy here would have translated them.
async fn tell(wanted: Arc<Wanted>, before: Option<Arc<Wanted>>) -> io::Result<Option<usize>> {
    // This takes some milliseconds, in which the standby watch goes on.
    tokio::task::spawn_blocking(move || {
        let families = nft::replace(&wanted, nft::masquerade, TIMEOUT)?;
        if families.is_empty() && !wanted.is_empty() {
            return Ok(None);
        }
        let new = |of: fn(&Pods) -> &[IpAddr]| {
            let known = before.as_ref().map(|before| pods(before, of)).unwrap_or_default();
            let mut new = pods(&wanted, of);
            new.retain(|pod| !known.contains(pod) && families.contains(&Family::of(pod.0.vip)));
            new
        };
        let (died, gone) = (new(|pods| &pods.dead), new(|pods| &pods.gone));
        let is_nothing = died.is_empty() && gone.is_empty();
        Ok(Some(if is_nothing {
            0
        } else {
            conntrack::forget(&died, &gone)?
        }))
    })
    .await?
}
