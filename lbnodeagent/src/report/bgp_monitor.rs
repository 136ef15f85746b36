//! Polls the routing daemon for its sessions, and to find out whether it advertises the routed VIPs, and if not, why.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use bgp::daemon_client::query_daemon;
use bgp::problem_file;
use bgp::status::bfd::BfdTracker;
use bgp::status::{
    DaemonKind, DaemonSocket, SentPrefixCounts, SessionQueryResult, UnadvertisedCause, UnadvertisedDebouncer,
    count_peers_by_state, count_prefixes_sent, daemon_status, unadvertised_causes, without_unneeded_sessions,
};
use crds::lbnode::RoutingDaemon;
use crds::problem::ProblemSource;
use crds::state::BfdSession;
use crds::{Announce, Family};
use decisions::Uptime;
use decisions::placement::api_cache::ApiCache;
use decisions::placement::plan::VipPolicy;
use liveness::job_timer::JobTimer;
use tokio::time::timeout;

use crate::report::metrics::AgentMetrics;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct DaemonSnapshot {
    kind: DaemonKind,
    is_expected: bool,
    configuration_problem: Option<(String, Option<ProblemSource>)>,
    sessions: SessionQueryResult,
    vips: BTreeSet<IpAddr>,
    /// Each VIP, with the cause if it isn't advertised. This is `None` if the daemon didn't respond, which usually
    /// means that the node doesn't run one.
    causes: Option<BTreeMap<IpAddr, Option<UnadvertisedCause>>>,
}

impl DaemonSnapshot {
    /// Asks the daemon about `vips`, and about its sessions. See `needed_families` for `families`.
    pub async fn read(daemon: &DaemonSocket, vips: BTreeSet<IpAddr>, families: &BTreeSet<Family>) -> Self {
        let result = timeout(QUERY_TIMEOUT, query_daemon(daemon)).await;
        let sessions = result.unwrap_or_else(|_| Err("no answer within five seconds".to_owned()));
        let sessions = sessions.map(|sessions| without_unneeded_sessions(sessions, families));

        Self {
            kind: daemon.kind,
            is_expected: is_daemon_expected(&daemon.socket),
            configuration_problem: problem_file::read(&daemon.socket),
            causes: sessions.is_ok().then(|| unadvertised_causes(&vips, &sessions)),
            vips,
            sessions,
        }
    }
}

/// The IP families in which a node needs BGP sessions: those of the routed VIPs that it holds, or would hold if a Pod
/// moved there.
pub(crate) fn needed_families(cluster: &ApiCache, node: &str, held: &BTreeSet<IpAddr>) -> BTreeSet<Family> {
    let services = cluster.managed_services();
    let mut families: BTreeSet<Family> = held.iter().map(|vip| Family::of(*vip)).collect();
    let routed = services.iter().filter(|(_, it)| it.pool_type == Some(Announce::Remote));
    for &vip in routed.flat_map(|(_, service)| &service.vips) {
        if !families.contains(&Family::of(vip)) && VipPolicy::of(cluster.groups(), services, vip).selects(node) {
            families.insert(Family::of(vip));
        }
    }
    families
}

/// Schedules queries to the routing daemon, and turns their results into status and metrics.
#[derive(Debug, Default)]
pub struct DaemonMonitor {
    timer: JobTimer,
    next_poll: Uptime,
    debouncer: UnadvertisedDebouncer,
    has_answered: bool,
    /// The number of prefixes sent to each neighbor, as last recorded in the metrics.
    prefix_counts: SentPrefixCounts,
    bfd: BfdTracker,
}

impl DaemonMonitor {
    /// Whether the caller should query the daemon now.
    pub fn start_if_due(&mut self, now: Uptime) -> bool {
        self.timer.try_start(now, Some(self.next_poll))
    }

    /// Records the result of a query. Returns the daemon's status. If the reasons why VIPs aren't advertised have
    /// changed, it also returns the new reasons.
    pub fn record_snapshot(
        &mut self,
        now: Uptime,
        snapshot: DaemonSnapshot,
        previous: Option<&RoutingDaemon>,
        metrics: &AgentMetrics,
    ) -> (Option<RoutingDaemon>, Option<BTreeMap<IpAddr, UnadvertisedCause>>) {
        self.timer.finish(now);
        self.next_poll = now + POLL_INTERVAL;
        self.has_answered |= snapshot.sessions.is_ok();

        let (configuration_problem, source) = snapshot.configuration_problem.unzip();
        let daemon = (self.has_answered || snapshot.is_expected).then(|| RoutingDaemon {
            configuration_problem,
            problem_source: source.flatten(),
            ..daemon_status(snapshot.kind, &snapshot.sessions, previous)
        });
        let causes = match snapshot.causes {
            _ if daemon.is_none() => BTreeMap::new(),
            Some(causes) => causes,
            None => unadvertised_causes(&snapshot.vips, &snapshot.sessions),
        };

        // The metrics raise alerts, so they leave out a session that is down until one of this node's VIPs needs it.
        let held: BTreeSet<Family> = snapshot.vips.iter().map(|vip| Family::of(*vip)).collect();
        let mut sessions = snapshot.sessions.unwrap_or_default();
        sessions.retain(|session| session.exported.is_ok() || held.contains(&session.family));
        metrics.set_bgp_peers(&count_peers_by_state(&sessions));
        let previous_counts = std::mem::replace(&mut self.prefix_counts, count_prefixes_sent(&sessions));
        metrics.set_bgp_sessions(&self.prefix_counts, &previous_counts);
        let without_bfd = self.bfd.record_sessions(now, &sessions);
        metrics.set_bfd_sessions(self.bfd.sessions(now), without_bfd);

        let causes = self.debouncer.update(now, causes).cloned();
        metrics.set_unadvertised(&self.debouncer.counts());
        (daemon, causes)
    }

    pub fn bfd_sessions(&self, now: Uptime) -> impl Iterator<Item = BfdSession> {
        self.bfd.sessions(now)
    }

    pub const fn next_deadline(&self) -> Option<Uptime> {
        self.timer.next_deadline()
    }
}

/// Whether this node is supposed to run a routing daemon, judging by whether the socket's directory contains any files.
/// Nodes that don't peer with a router have no daemon.
fn is_daemon_expected(socket: &Path) -> bool {
    let directory = socket.parent().map(std::fs::read_dir);
    directory.is_some_and(|entries| entries.is_ok_and(|mut entries| entries.next().is_some()))
}
