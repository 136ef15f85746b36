//! Probes suspects and programs the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::Family;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Answers, Pods, Port, Suspect, Suspects, TIMEOUT, Wanted, conntrack, nft};
use crate::timer::Timer;

/// How long a suspect has to answer each probe. Its kernel needs a fraction of a millisecond, but a probe may get lost, and on busy machines
/// packets wait for half a second. A wrong result would end connections.
const PATIENCE: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(250),
    Duration::from_millis(500),
];
/// Time between probes.
const ASKED: Duration = Duration::from_secs(1);
/// A suspect that still answers after this time runs without an agent, and is probed less often.
const LONG: Duration = Duration::from_mins(2);
const SELDOM: Duration = Duration::from_secs(10);
/// How often the kernel's elements are renewed.
const REFRESH: Duration = Duration::from_secs(20);
/// Least time between changes of the table.
const PAUSE: Duration = Duration::from_millis(200);

/// Decides when suspects are probed.
#[derive(Debug, Default)]
pub struct SuspectProbes {
    /// Timer and start of the last probe, by node and start of the suspicion.
    probes: BTreeMap<(String, Duration), (Timer, Duration)>,
}

impl SuspectProbes {
    /// The suspects to probe now. Removes the answers of suspicions that are over.
    pub fn start(&mut self, now: Duration, suspects: &Suspects, answers: &mut Answers) -> Suspects {
        let lasts = |name: &str, since: Duration| suspects.get(name).is_some_and(|suspect| suspect.since == since);
        answers.retain(|name, (since, _)| lasts(name, *since));
        self.probes.retain(|(name, since), _| lasts(name, *since));
        let mut due = Suspects::new();
        for (name, suspect) in suspects {
            let (timer, began) = self.probes.entry((name.clone(), suspect.since)).or_default();
            if timer.start(now, Some(now)) {
                *began = now;
                due.insert(name.clone(), *suspect);
            }
        }
        due
    }

    /// Takes the result of a probe. Returns whether `answers` have changed.
    pub fn done(&mut self, name: String, suspect: Suspect, has_answered: bool, answers: &mut Answers) -> bool {
        let Some((timer, began)) = self.probes.get_mut(&(name.clone(), suspect.since)) else {
            return false;
        };
        let is_calm = has_answered && *began > suspect.since + LONG;
        timer.done(*began + if is_calm { SELDOM } else { ASKED });
        let answer = (suspect.since, has_answered);
        answers.insert(name, answer) != Some(answer)
    }

    /// When the next probe is due.
    pub fn due(&self) -> Option<Duration> {
        self.probes.values().filter_map(|(timer, _)| timer.due()).min()
    }
}

/// Whether a host answers; a refused connection is an answer.
pub(crate) async fn answers_at(address: SocketAddr) -> bool {
    for patience in PATIENCE {
        match timeout(patience, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => return matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset),
            Err(_) => {}
        }
    }
    false
}

/// Decides when the kernel's table is written: after a change, after a failure, and before its elements expire.
#[derive(Debug, Default)]
pub struct TableWriter {
    timer: Timer,
    /// The ports of the last write, and its time.
    last: Option<(Arc<Wanted>, Duration)>,
    is_failing: bool,
}

impl TableWriter {
    /// The change to make now.
    pub fn start(&mut self, now: Duration, wanted: Option<&Arc<Wanted>>) -> Option<TableChange> {
        let wanted = wanted?.clone();
        let due = match &self.last {
            Some((last, at)) if Arc::ptr_eq(last, &wanted) => {
                (self.is_failing || !last.is_empty()).then_some(*at + REFRESH)
            }
            _ => Some(now),
        };
        self.timer.start(now, due).then(|| {
            let before = self.last.replace((wanted.clone(), now)).filter(|_| !self.is_failing);
            let before = before.map(|(before, _)| before);
            TableChange { wanted, before }
        })
    }

    /// Takes the result of the change.
    pub fn done(&mut self, now: Duration, result: io::Result<()>) {
        self.timer.done(now + PAUSE);
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        if !was_failing && let Err(error) = result {
            tracing::warn!(%error, "cannot program nf_tables: new connections to dead Pods fail until these leave their EndpointSlices");
        }
    }

    /// When the next change is due.
    pub const fn due(&self) -> Option<Duration> {
        self.timer.due()
    }
}

/// A change of the kernel's table.
#[derive(Debug)]
pub struct TableChange {
    wanted: Arc<Wanted>,
    before: Option<Arc<Wanted>>,
}

impl TableChange {
    /// Programs the kernel, and removes connections to Pods that have just died, or whose connections are reset from now on. Blocks for some
    /// milliseconds.
    pub fn apply(self) -> io::Result<()> {
        let Self { wanted, before } = self;
        let began = Instant::now();
        let families = nft::replace(&wanted, nft::masquerade, TIMEOUT)?;
        if before.as_ref().is_some_and(|before| lost(before).eq(lost(&wanted))) {
            return Ok(());
        }
        if families.is_empty() && !wanted.is_empty() {
            tracing::info!("dead Pods are not bypassed: this node has no kube-proxy in mode nftables or iptables");
            return Ok(());
        }
        let new = |of: fn(&Pods) -> &[IpAddr]| {
            let known = before.as_ref().map(|before| pods(before, of)).unwrap_or_default();
            let mut new = pods(&wanted, of);
            new.retain(|pod| !known.contains(pod) && families.contains(&Family::of(pod.0.vip)));
            new
        };
        let forgotten = conntrack::forget(&new(|pods| &pods.dead), &new(|pods| &pods.gone))?;
        let dead: usize = wanted.values().map(|pods| pods.dead.len()).sum();
        let gone: usize = wanted.values().map(|pods| pods.gone.len()).sum();
        tracing::info!(ports = wanted.len(), dead, gone, forgotten, took = ?began.elapsed(), "new connections bypass dead Pods");
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    fn suspect(since: Duration) -> Suspects {
        let address = ([192, 0, 2, 1], 7934).into();
        [("a".to_owned(), Suspect { address, since })].into()
    }

    #[test]
    fn a_suspect_is_probed_each_second_and_seldom_once_it_has_answered_for_long() {
        for (has_answered, now, pause) in [(true, ASKED, ASKED), (false, 2 * LONG, ASKED), (true, 2 * LONG, SELDOM)] {
            let (mut probes, mut answers, suspects) = (SuspectProbes::default(), Answers::new(), suspect(ASKED));
            assert_eq!(probes.start(now, &suspects, &mut answers), suspects);
            assert!(probes.start(now, &suspects, &mut answers).is_empty(), "one at a time");
            assert!(probes.done("a".into(), suspects["a"], has_answered, &mut answers));
            assert!(probes.start(now, &suspects, &mut answers).is_empty());
            assert_eq!(probes.due(), Some(now + pause));
        }
    }

    #[test]
    fn the_result_of_an_earlier_suspicion_is_ignored() {
        let (mut probes, mut answers) = (SuspectProbes::default(), Answers::new());
        let first = probes.start(ASKED, &suspect(ASKED), &mut answers);
        assert_eq!(probes.start(LONG, &suspect(LONG), &mut answers).len(), 1);
        assert!(!probes.done("a".into(), first["a"], false, &mut answers));
        assert!(answers.is_empty());
    }

    #[test]
    fn a_refused_table_is_written_again_and_an_empty_one_is_not_renewed() {
        let (mut writer, wanted) = (TableWriter::default(), Arc::default());
        assert!(writer.start(Duration::ZERO, Some(&wanted)).is_some());
        writer.done(Duration::ZERO, Err(ErrorKind::Other.into()));
        assert!(writer.start(PAUSE, Some(&wanted)).is_none());
        assert_eq!(writer.due(), Some(REFRESH));
        assert!(writer.start(REFRESH, Some(&wanted)).unwrap().before.is_none());
        writer.done(REFRESH, Ok(()));
        assert!(writer.start(LONG, Some(&wanted)).is_none());
        assert_eq!(writer.due(), None);
    }
}
