//! Reports the current holder and any problems through metrics, `/readyz` and the log.

use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::election::{Election, ServerHealth};
use crate::health_check::HealthReport;

/// How long all API servers must be unready before a warning is logged. A control plane normally starts within this
/// time.
const OUTAGE_WARNING_DELAY: Duration = Duration::from_mins(2);
const OUTAGE_WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// Decides when to warn that no node has a ready API server.
#[derive(Debug, Default)]
struct OutageTimer {
    /// When the outage began, and when the next warning is due.
    outage: Option<(Uptime, Uptime)>,
}

impl OutageTimer {
    /// Returns the length of the outage if a warning is due.
    fn poll(&mut self, now: Uptime, is_any_serving: bool) -> Option<Duration> {
        if is_any_serving {
            self.outage = None;
            return None;
        }

        let (since, warn_at) = self.outage.get_or_insert((now, now + OUTAGE_WARNING_DELAY));
        (now >= *warn_at).then(|| {
            *warn_at = now + OUTAGE_WARNING_INTERVAL;
            now.saturating_duration_since(*since)
        })
    }
}

#[derive(Debug)]
pub(crate) struct StatusReporter {
    pub(crate) takeovers: Counter,
    pub(crate) wakeups: Counter,
    pub(crate) refused: Counter,
    pub(crate) conflict: Gauge,
    held: Gauge,
    holder: Family<[(&'static str, String); 1], Gauge>,
    peers: Gauge,
    server_ready: Gauge,
    pub(crate) readiness: watch::Sender<Result<String, String>>,
    /// The last reported holder, problem and health check problems. They are kept so that only changes are logged.
    reported: (Option<IpAddr>, Option<String>, Vec<String>),
    outage_timer: OutageTimer,
}

impl StatusReporter {
    pub(crate) fn new() -> Self {
        Self {
            takeovers: Counter::default(),
            wakeups: Counter::default(),
            refused: Counter::default(),
            conflict: Gauge::default(),
            held: Gauge::default(),
            holder: Family::default(),
            peers: Gauge::default(),
            server_ready: Gauge::default(),
            readiness: watch::Sender::new(Err("no node holds the address".to_owned())),
            reported: (None, None, Vec::new()),
            outage_timer: OutageTimer::default(),
        }
    }

    pub(crate) fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("purelb_api_address");
        daemon::register_metrics! { registry;
            "held", self.held, "1 while this node holds the address";
            "holder", self.holder, "1 for the node that holds the address, named by its own address";
            "peers", self.peers, "Other nodes whose beacons arrive";
            "server_ready", self.server_ready, "1 while this node's API server is ready";
            "conflict", self.conflict, "1 while another host or program has the address";
            "takeovers", self.takeovers, "Times that this node took the address";
            "wakeups", self.wakeups, "Segments sent to the clients of former holders";
            "refused", self.refused, "Messages dropped because they were malformed or wrongly signed";
        }
        registry
    }

    /// Logs a warning if no node has had a ready API server for minutes. In that state, API server health can't move
    /// the VIP.
    pub(crate) fn warn_of_outage(&mut self, now: Uptime, election: &Election, health: &HealthReport) {
        let is_any_serving = health.health.is_serving() || election.peers().any(|(_, peer)| peer.health.is_serving());
        if let Some(outage) = self.outage_timer.poll(now, is_any_serving) {
            tracing::warn!(
                cause = health.cause,
                "no API server has been ready for {} minutes, so a failure of one does not move the address. If they \
                 run, check --port and --check-port, and that they listen on all addresses",
                outage.as_secs() / 60
            );
        }
    }

    /// Updates the metrics and readiness, and logs any changes. `election` is `None` while this node can't take part.
    pub(crate) fn report(&mut self, election: Option<&Election>, problem: Option<String>, health: &HealthReport) {
        let status = election.map(Election::status).unwrap_or_default();
        self.held.set(status.role.has_address().into());
        self.server_ready.set((status.health == ServerHealth::Ready).into());
        self.peers
            .set(election.into_iter().flat_map(Election::peers).map(|_| 1).sum());

        let holder = election.and_then(Election::holder);
        if (holder, &problem, &health.problems) == (self.reported.0, &self.reported.1, &self.reported.2) {
            return;
        }

        if holder != self.reported.0 {
            self.holder.clear();
            if let Some(node) = holder {
                self.holder.get_or_create(&[("node", node.to_string())]).set(1);
                tracing::info!(%node, is_this_node = status.role.has_address(), "the address has a new holder");
            }
        }
        if let Some(problem) = problem.as_ref().filter(|_| problem != self.reported.1) {
            tracing::error!("{problem}");
        }

        let problems: Vec<&str> = problem.iter().chain(&health.problems).map(String::as_str).collect();
        let readiness = match holder {
            _ if !problems.is_empty() => Err(problems.join("; ")),
            Some(node) => Ok(format!("{node} holds the address")),
            None => Err("no node holds the address".to_owned()),
        };
        let _ = self.readiness.send_replace(readiness);
        self.reported = (holder, problem, health.problems.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minutes in the first hour at which a warning is due.
    fn warning_minutes(is_serving_at: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut timer = OutageTimer::default();
        let is_due = |minute: &u64| {
            timer
                .poll(Uptime::ZERO + Duration::from_mins(*minute), is_serving_at(*minute))
                .is_some()
        };
        (0..60).filter(is_due).collect()
    }

    #[test]
    fn outage_warns_after_two_minutes_and_every_ten() {
        assert_eq!(warning_minutes(|minute| minute >= 30), [2, 12, 22]);
        assert_eq!(warning_minutes(|minute| minute < 55), [57]);
    }

    #[test]
    fn short_outages_do_not_add_up() {
        assert!(warning_minutes(|minute| minute % 3 == 0).is_empty());
    }
}
