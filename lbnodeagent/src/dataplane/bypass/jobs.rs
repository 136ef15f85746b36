//! Probes suspects and programs the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::Family;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{
    BypassedPorts, ELEMENT_TIMEOUT, PortPods, SuspectNode, SuspectNodes, SuspectProbeResults, VipPort, conntrack, nft,
};
use crate::timer::JobTimer;

/// How long a suspect has to answer each probe. Its kernel needs a fraction of a millisecond, but a probe may get lost, and on busy machines
/// packets wait for half a second. A wrong result would end connections.
const CONNECT_TIMEOUTS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(250),
    Duration::from_millis(500),
];
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A suspect that still answers after this time runs without an agent, and is probed less often.
const SLOW_PROBE_AFTER: Duration = Duration::from_mins(2);
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(10);
const RENEW_INTERVAL: Duration = Duration::from_secs(20);
/// Minimum time between changes of the table.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// Decides when suspects are probed.
#[derive(Debug, Default)]
pub struct SuspectProber {
    /// Timer and start of the last probe, by node and start of the suspicion.
    probes: BTreeMap<(String, Duration), (JobTimer, Duration)>,
}

impl SuspectProber {
    /// The suspects to probe now. Removes the results of suspicions that are over.
    pub fn start_due_probes(
        &mut self,
        now: Duration,
        suspects: &SuspectNodes,
        results: &mut SuspectProbeResults,
    ) -> SuspectNodes {
        let is_current = |name: &str, since: Duration| suspects.get(name).is_some_and(|suspect| suspect.since == since);
        results.retain(|name, (since, _)| is_current(name, *since));
        self.probes.retain(|(name, since), _| is_current(name, *since));

        let mut due = SuspectNodes::new();
        for (name, suspect) in suspects {
            let (timer, started_at) = self.probes.entry((name.clone(), suspect.since)).or_default();
            if timer.try_start(now, Some(now)) {
                *started_at = now;
                due.insert(name.clone(), *suspect);
            }
        }
        due
    }

    pub fn record_result(
        &mut self,
        name: String,
        suspect: SuspectNode,
        has_answered: bool,
        results: &mut SuspectProbeResults,
    ) -> bool {
        let Some((timer, started_at)) = self.probes.get_mut(&(name.clone(), suspect.since)) else {
            return false;
        };

        let is_agentless = has_answered && *started_at > suspect.since + SLOW_PROBE_AFTER;
        timer.finish(
            *started_at
                + if is_agentless {
                    SLOW_PROBE_INTERVAL
                } else {
                    PROBE_INTERVAL
                },
        );
        let result = (suspect.since, has_answered);
        results.insert(name, result) != Some(result)
    }

    pub fn next_deadline(&self) -> Option<Duration> {
        self.probes
            .values()
            .filter_map(|(timer, _)| timer.next_deadline())
            .min()
    }
}

/// Whether a host answers; a refused connection is an answer.
pub(crate) async fn probe_host(address: SocketAddr) -> bool {
    for connect_timeout in CONNECT_TIMEOUTS {
        match timeout(connect_timeout, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => return matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset),
            Err(_) => {}
        }
    }
    false
}

/// Decides when the kernel's table is written: after a change, after a failure, and before its elements expire.
#[derive(Debug, Default)]
pub struct BypassWriter {
    timer: JobTimer,
    /// The ports of the last write, and its time.
    last_write: Option<(Arc<BypassedPorts>, Duration)>,
    is_failing: bool,
}

impl BypassWriter {
    /// The change to make now.
    pub fn next_change(&mut self, now: Duration, bypassed: Option<&Arc<BypassedPorts>>) -> Option<BypassChange> {
        let bypassed = bypassed?.clone();
        let deadline = match &self.last_write {
            Some((last, written_at)) if Arc::ptr_eq(last, &bypassed) => {
                (self.is_failing || !last.is_empty()).then_some(*written_at + RENEW_INTERVAL)
            }
            _ => Some(now),
        };

        self.timer.try_start(now, deadline).then(|| {
            let previous = self
                .last_write
                .replace((bypassed.clone(), now))
                .filter(|_| !self.is_failing);
            let previous = previous.map(|(previous, _)| previous);
            BypassChange { bypassed, previous }
        })
    }

    pub fn record_result(&mut self, now: Duration, result: io::Result<()>) {
        self.timer.finish(now + MIN_WRITE_INTERVAL);
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        if !was_failing && let Err(error) = result {
            tracing::warn!(%error, "cannot program nf_tables: new connections to dead Pods fail until these leave their EndpointSlices");
        }
    }

    pub const fn next_deadline(&self) -> Option<Duration> {
        self.timer.next_deadline()
    }
}

/// A change of the kernel's table.
#[derive(Debug)]
pub struct BypassChange {
    bypassed: Arc<BypassedPorts>,
    previous: Option<Arc<BypassedPorts>>,
}

impl BypassChange {
    /// Programs the kernel, and removes connections to Pods that have just died, or whose connections are reset from now on. Blocks for some
    /// milliseconds.
    pub fn apply(self) -> io::Result<()> {
        let Self { bypassed, previous } = self;
        let started_at = Instant::now();
        let families = nft::replace_tables(&bypassed, nft::masquerade_mark, ELEMENT_TIMEOUT)?;

        if previous
            .as_ref()
            .is_some_and(|previous| dead_pods_by_port(previous).eq(dead_pods_by_port(&bypassed)))
        {
            return Ok(());
        }
        if families.is_empty() && !bypassed.is_empty() {
            tracing::info!("dead Pods are not bypassed: this node has no kube-proxy in mode nftables or iptables");
            return Ok(());
        }

        let newly_listed = |select: fn(&PortPods) -> &[IpAddr]| {
            let old = previous
                .as_ref()
                .map(|previous| conntrack_targets(previous, select))
                .unwrap_or_default();
            let mut targets = conntrack_targets(&bypassed, select);
            targets.retain(|pod| !old.contains(pod) && families.contains(&Family::of(pod.0.vip)));
            targets
        };
        let forgotten =
            conntrack::delete_connections(&newly_listed(|pods| &pods.dead), &newly_listed(|pods| &pods.resetting))?;

        let dead: usize = bypassed.values().map(|pods| pods.dead.len()).sum();
        let gone: usize = bypassed.values().map(|pods| pods.resetting.len()).sum();
        tracing::info!(ports = bypassed.len(), dead, gone, forgotten, took = ?started_at.elapsed(), "new connections bypass dead Pods");
        Ok(())
    }
}

/// The ports, each with its dead Pods and the Pods whose connections are reset.
fn dead_pods_by_port(bypassed: &BypassedPorts) -> impl Iterator<Item = (&VipPort, &[IpAddr], &[IpAddr])> {
    bypassed
        .iter()
        .map(|(port, pods)| (port, &pods.dead[..], &pods.resetting[..]))
}

/// The selected Pods, each with the port of a VIP that leads to it.
fn conntrack_targets(bypassed: &BypassedPorts, select: fn(&PortPods) -> &[IpAddr]) -> BTreeSet<conntrack::PodTarget> {
    let entries = bypassed.iter();
    entries
        .flat_map(|(port, pods)| select(pods).iter().map(|pod| (*port, *pod)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_suspect(since: Duration) -> SuspectNodes {
        let address = ([192, 0, 2, 1], 7934).into();
        [("a".to_owned(), SuspectNode { address, since })].into()
    }

    #[test]
    fn long_answering_suspect_is_probed_less_often() {
        for (has_answered, now, interval) in [
            (true, PROBE_INTERVAL, PROBE_INTERVAL),
            (false, 2 * SLOW_PROBE_AFTER, PROBE_INTERVAL),
            (true, 2 * SLOW_PROBE_AFTER, SLOW_PROBE_INTERVAL),
        ] {
            let (mut probes, mut results, suspects) = (
                SuspectProber::default(),
                SuspectProbeResults::new(),
                single_suspect(PROBE_INTERVAL),
            );
            assert_eq!(probes.start_due_probes(now, &suspects, &mut results), suspects);
            assert!(
                probes.start_due_probes(now, &suspects, &mut results).is_empty(),
                "one at a time"
            );
            assert!(probes.record_result("a".into(), suspects["a"], has_answered, &mut results));
            assert!(probes.start_due_probes(now, &suspects, &mut results).is_empty());
            assert_eq!(probes.next_deadline(), Some(now + interval));
        }
    }

    #[test]
    fn result_of_earlier_suspicion_is_ignored() {
        let (mut probes, mut results) = (SuspectProber::default(), SuspectProbeResults::new());
        let first = probes.start_due_probes(PROBE_INTERVAL, &single_suspect(PROBE_INTERVAL), &mut results);
        assert_eq!(
            probes
                .start_due_probes(SLOW_PROBE_AFTER, &single_suspect(SLOW_PROBE_AFTER), &mut results)
                .len(),
            1
        );
        assert!(!probes.record_result("a".into(), first["a"], false, &mut results));
        assert!(results.is_empty());
    }

    #[test]
    fn empty_table_is_retried_but_not_renewed() {
        let (mut writer, bypassed) = (BypassWriter::default(), Arc::default());
        assert!(writer.next_change(Duration::ZERO, Some(&bypassed)).is_some());
        writer.record_result(Duration::ZERO, Err(ErrorKind::Other.into()));
        assert!(writer.next_change(MIN_WRITE_INTERVAL, Some(&bypassed)).is_none());
        assert_eq!(writer.next_deadline(), Some(RENEW_INTERVAL));

        assert!(
            writer
                .next_change(RENEW_INTERVAL, Some(&bypassed))
                .unwrap()
                .previous
                .is_none()
        );
        writer.record_result(RENEW_INTERVAL, Ok(()));
        assert!(writer.next_change(SLOW_PROBE_AFTER, Some(&bypassed)).is_none());
        assert_eq!(writer.next_deadline(), None);
    }
}
