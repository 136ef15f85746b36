//! Probes suspect nodes by opening a TCP connection, which a live kernel answers even if no agent is running.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use decisions::Uptime;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{SuspectNode, SuspectNodes, SuspectProbeResults};
use crate::job_timer::JobTimer;

/// The timeout for each connection attempt. A kernel replies in under a millisecond, but a packet can be lost, or
/// delayed by half a second on a busy machine. A false result would reset working connections.
const CONNECT_TIMEOUTS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(250),
    Duration::from_millis(500),
];
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// If a suspect still replies after this long, the node is simply running without an agent, so it is probed less often.
const SLOW_PROBE_AFTER: Duration = Duration::from_mins(2);
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Schedules the probes of suspect nodes.
#[derive(Debug, Default)]
pub struct SuspectProber {
    /// Each suspect's timer and the start time of its latest probe, keyed by node name and [`SuspectNode::since`].
    probes: BTreeMap<(String, Uptime), (JobTimer, Uptime)>,
}

impl SuspectProber {
    /// Returns the suspects to probe now, and removes outdated entries from `results`.
    pub fn start_due_probes(
        &mut self,
        now: Uptime,
        suspects: &SuspectNodes,
        results: &mut SuspectProbeResults,
    ) -> SuspectNodes {
        let is_current = |name: &str, since: Uptime| suspects.get(name).is_some_and(|suspect| suspect.since == since);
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

    /// Stores a probe result and schedules the next probe. Returns whether `results` changed.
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

        let is_slow = has_answered && *started_at > suspect.since + SLOW_PROBE_AFTER;
        timer.finish(*started_at + if is_slow { SLOW_PROBE_INTERVAL } else { PROBE_INTERVAL });
        let result = (suspect.since, has_answered);
        results.insert(name, result) != Some(result)
    }

    pub fn next_deadline(&self) -> Option<Uptime> {
        self.probes
            .values()
            .filter_map(|(timer, _)| timer.next_deadline())
            .min()
    }
}

/// Whether a host responds to a TCP connection attempt. A refused connection counts as a response.
pub async fn probe_host(address: SocketAddr) -> bool {
    for connect_timeout in CONNECT_TIMEOUTS {
        match timeout(connect_timeout, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => return matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset),
            Err(_) => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_suspect(since: Uptime) -> SuspectNodes {
        let address = ([192, 0, 2, 1], 7934).into();
        [("a".to_owned(), SuspectNode { address, since })].into()
    }

    #[test]
    fn long_answering_suspect_is_probed_less_often() {
        for (has_answered, elapsed, interval) in [
            (true, PROBE_INTERVAL, PROBE_INTERVAL),
            (false, 2 * SLOW_PROBE_AFTER, PROBE_INTERVAL),
            (true, 2 * SLOW_PROBE_AFTER, SLOW_PROBE_INTERVAL),
        ] {
            let now = Uptime::ZERO + elapsed;
            let (mut probes, mut results, suspects) = (
                SuspectProber::default(),
                SuspectProbeResults::new(),
                single_suspect(Uptime::ZERO + PROBE_INTERVAL),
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
        let (earlier, later) = (Uptime::ZERO + PROBE_INTERVAL, Uptime::ZERO + SLOW_PROBE_AFTER);
        let first = probes.start_due_probes(earlier, &single_suspect(earlier), &mut results);
        assert_eq!(
            probes
                .start_due_probes(later, &single_suspect(later), &mut results)
                .len(),
            1
        );
        assert!(!probes.record_result("a".into(), first["a"], false, &mut results));
        assert!(results.is_empty());
    }
}
