//! Detects whether the node's firewall drops connections to Services in one IP family. Time is measured in health check
//! rounds.
//!
//! Dropped probes alone prove nothing, because a firewall may accept real traffic by its NAT status, interface or port.
//! Dropped connections alone prove nothing either, because a network policy also drops connections. The check fails
//! only if both probes and connections are dropped.

use super::round::{FirewallReading, FirewallVerdict};

/// The number of rounds between routine probes. They are rare because the firewall may log each one.
const PROBE_INTERVAL: u64 = 48;
/// The DSR table may be written up to this many rounds after the first VIP appears. During that time, the firewall is
/// probed in every round until there is a first reading.
const TABLE_DELAY: u64 = 8;
/// How many initial packets of connections must be dropped to indicate a fault. With retransmissions, a single blocked
/// connection can account for up to 11.
const MIN_DROPS: u64 = 16;
/// A reported problem is cleared after this many rounds without a dropped connection.
const REPORT_TIMEOUT: u64 = 48;
/// A failed check is cleared after this many rounds without a dropped connection (about five minutes). A demoted node
/// gets no connections, so it can't observe that the firewall has been fixed.
const FAILURE_TIMEOUT: u64 = 512;

#[derive(Debug, Default)]
pub struct FirewallMonitor {
    rounds: u64,
    is_probe_requested: bool,
    last: Option<FirewallReading>,
    /// The number of new connections' packets that the firewall has dropped since the probes' verdict last changed.
    /// With the `Closed` verdict, the count also restarts whenever a connection gets through.
    drops: u64,
    /// The round in which a connection was last dropped.
    dropped_at: u64,
    /// Set if a connection got through while all probes were dropped. The probes then say nothing about real traffic.
    is_selective: bool,
}

impl FirewallMonitor {
    pub const fn request_probe(&mut self) {
        self.is_probe_requested = true;
    }

    /// Starts a round, and returns whether the firewall should be probed in it.
    pub(super) fn plan_round(&mut self, has_table: bool) -> bool {
        let round = self.rounds;
        self.rounds += 1;
        self.last.take_if(|_| !has_table);

        let is_failing = self.is_open() == Some(false);
        let timeout = if is_failing { FAILURE_TIMEOUT } else { REPORT_TIMEOUT };
        if round >= self.dropped_at + timeout {
            self.drops = 0;
        }

        let is_requested = std::mem::take(&mut self.is_probe_requested);
        let is_starting = self.last.is_none() && round < TABLE_DELAY;
        has_table && (is_requested || is_starting || is_failing || round.is_multiple_of(PROBE_INTERVAL))
    }

    pub(super) fn record(&mut self, reading: Option<FirewallReading>) {
        let before = std::mem::replace(&mut self.last, reading);
        let Some((before, reading)) = before.zip(reading) else {
            self.drops = 0;
            return;
        };

        let passed = reading.passed.saturating_sub(before.passed);
        let dropped = reading.reached.saturating_sub(before.reached).saturating_sub(passed);
        if before.verdict != reading.verdict {
            self.drops = 0;
        }
        if dropped > 0 {
            (self.drops, self.dropped_at) = (self.drops.saturating_add(dropped), self.rounds);
        }

        match (before.verdict, reading.verdict) {
            (_, FirewallVerdict::Open) => (self.drops, self.is_selective) = (0, false),
            // Both readings must be `Closed`. Otherwise the connections may have passed before the firewall changed.
            (FirewallVerdict::Closed, FirewallVerdict::Closed) if passed > 0 => {
                (self.drops, self.is_selective) = (0, true);
            }
            _ => {}
        }
    }

    /// Whether the firewall accepts connections to Services. `None` if that is unknown.
    pub fn is_open(&self) -> Option<bool> {
        match self.last?.verdict {
            FirewallVerdict::Open | FirewallVerdict::DropsForLocalPods => Some(true),
            FirewallVerdict::Closed => (self.drops >= MIN_DROPS && !self.is_selective).then_some(false),
        }
    }

    /// Describes a firewall fault that is reported but doesn't demote the node, and how to fix it.
    pub(super) fn problem(&self) -> Option<&'static str> {
        match self.last.filter(|_| self.drops >= MIN_DROPS)?.verdict {
            FirewallVerdict::DropsForLocalPods => Some(
                "The firewall drops forwarded packets for the Pods of this node, as with Docker's policy DROP: allow \
                 them in its forward chain",
            ),
            FirewallVerdict::Closed if self.is_selective => Some(
                "The firewall drops forwarded connections, and has passed none since: check its forward chain and the \
                 network policies",
            ),
            FirewallVerdict::Open | FirewallVerdict::Closed => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FirewallVerdict::{Closed, DropsForLocalPods, Open};
    use super::*;

    /// A probe verdict, with the numbers of initial packets that the firewall accepted and dropped before the probes.
    type Step = (FirewallVerdict, u64, u64);

    fn run_steps(steps: &[Step]) -> FirewallMonitor {
        let mut monitor = FirewallMonitor::default();
        for &(verdict, passed, dropped) in steps {
            let (reached_before, passed_before) = monitor.last.map_or((0, 0), |last| (last.reached, last.passed));
            monitor.request_probe();
            assert!(monitor.plan_round(true));
            monitor.record(Some(FirewallReading {
                verdict,
                reached: reached_before + passed + dropped,
                passed: passed_before + passed,
            }));
        }
        monitor
    }

    /// Runs rounds without connections, and returns the number of probes.
    fn run_quiet_rounds(monitor: &mut FirewallMonitor, rounds: u64) -> u64 {
        let mut probes = 0;
        for _ in 0..rounds {
            if monitor.plan_round(true) {
                monitor.record(monitor.last);
                probes += 1;
            }
        }
        probes
    }

    #[test]
    fn only_dropped_connections_fail_or_report() {
        let (open, closed, local) = ((Open, 0, 0), (Closed, 0, 0), (DropsForLocalPods, 0, 0));
        let rows: [(&str, &[Step], Option<bool>, bool); 11] = [
            ("dropped probes", &[open, closed, closed], None, false),
            ("one refused connection", &[closed, (Closed, 0, 11)], None, false),
            ("drops before the start", &[(Closed, 0, 99), closed], None, false),
            ("a network policy", &[open, (Open, 0, 99), closed], None, false),
            ("it closes", &[open, (Closed, 5, 8), (Closed, 0, 8)], Some(false), false),
            ("it opens", &[closed, (Closed, 0, 99), open], Some(true), false),
            ("one passes", &[closed, (Closed, 0, 99), (Closed, 1, 99)], None, false),
            ("one has passed", &[closed, (Closed, 1, 0), (Closed, 0, 99)], None, true),
            (
                "it is replaced",
                &[closed, (Closed, 1, 0), open, (Closed, 0, 99)],
                Some(false),
                false,
            ),
            ("local probes", &[local, (DropsForLocalPods, 0, 11)], Some(true), false),
            ("local Pods", &[local, (DropsForLocalPods, 50, 20)], Some(true), true),
        ];

        for (name, steps, is_open, has_problem) in rows {
            let monitor = run_steps(steps);
            assert_eq!(
                (monitor.is_open(), monitor.problem().is_some()),
                (is_open, has_problem),
                "{name}"
            );
        }
    }

    #[test]
    fn failure_ends_without_further_drops() {
        let mut monitor = run_steps(&[(Closed, 0, 0), (Closed, 0, 99)]);
        run_quiet_rounds(&mut monitor, FAILURE_TIMEOUT);
        assert_eq!(monitor.is_open(), Some(false));

        run_quiet_rounds(&mut monitor, 1);
        assert_eq!(monitor.is_open(), None);
        assert_eq!(run_quiet_rounds(&mut monitor, 10 * PROBE_INTERVAL), 10);
    }
}
