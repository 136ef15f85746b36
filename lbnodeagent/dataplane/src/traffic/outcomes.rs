//! Remembers when each TCP port last answered and refused connections, so that a fault stays visible after the clients
//! have given up. This module does no I/O and reads no clock.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::ServiceKey;
use crds::traffic::{MIN_ATTEMPTS, OUTCOME_LIFETIME, PortOutcome, TrafficCounts};

/// With more ports than this, those that have been idle longest are forgotten.
const MAX_PORTS: usize = 1_000;

/// All times are values of [`OutcomeLog::now`].
#[derive(Debug, Default)]
struct LatestAttempts {
    answered_at: Option<Duration>,
    refused: u64,
    refused_at: Option<Duration>,
}

impl LatestAttempts {
    fn updated_at(&self) -> Duration {
        self.answered_at.max(self.refused_at).unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub(super) struct OutcomeLog {
    /// The total length of all intervals so far.
    now: Duration,
    ports: BTreeMap<(ServiceKey, u16), LatestAttempts>,
}

impl OutcomeLog {
    /// Moves on to the end of the next interval.
    pub(super) fn advance(&mut self, length: Duration) {
        self.now += length;
        let mut oldest = self.now.saturating_sub(OUTCOME_LIFETIME);
        if self.ports.len() > MAX_PORTS {
            let mut times: Vec<_> = self.ports.values().map(LatestAttempts::updated_at).collect();
            let (_, limit, _) = times.select_nth_unstable(self.ports.len() - MAX_PORTS);
            oldest = oldest.max(*limit);
        }
        self.ports.retain(|_, port| port.updated_at() >= oldest);
    }

    /// Records a port's latest interval. `minute` has the last minute's intervals, newest first.
    pub(super) fn record(&mut self, service: &ServiceKey, port: u16, minute: &[TrafficCounts]) {
        let Some(newest) = minute.first().filter(|it| it.answered > 0 || it.refused > 0) else {
            return;
        };
        let latest = self.ports.entry((service.clone(), port)).or_default();
        if newest.answered > 0 {
            *latest = LatestAttempts {
                answered_at: Some(self.now),
                ..LatestAttempts::default()
            };
            return;
        }

        let unanswered = minute.iter().take_while(|it| it.answered == 0);
        let refused = unanswered.copied().sum::<TrafficCounts>().refused;
        // A scanner must neither erase what the real clients got, nor keep it from expiring.
        if refused >= latest.refused.min(MIN_ATTEMPTS) {
            (latest.refused, latest.refused_at) = (refused, Some(self.now));
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&ServiceKey, u16) -> bool) {
        self.ports.retain(|(service, port), _| keeps(service, *port));
    }

    pub(super) fn to_state(&self) -> Vec<PortOutcome> {
        let age = |time: Duration| self.now.saturating_sub(time).as_secs();
        let outcomes = self.ports.iter().map(|((service, port), latest)| PortOutcome {
            service: service.to_string(),
            port: *port,
            answered_seconds_ago: latest.answered_at.map(age),
            refused: latest.refused,
            refused_seconds_ago: latest.refused_at.map(age),
        });
        outcomes.collect()
    }
}
