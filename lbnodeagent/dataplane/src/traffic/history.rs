//! Keeps totals and one minute of history for each recently active Service port. The history is divided into
//! *intervals* of about five seconds. This module does no I/O and reads no clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crds::traffic::{FamilyTraffic, PortTraffic, Traffic, TrafficCounts};
use crds::{Family, ServiceKey};
use decisions::endpoint_slice::TCP;

use super::Visibility;
use super::outcomes::OutcomeLog;
use super::ports::{Port, VipPort};

pub(super) const MAX_ACTIVE_PORTS: u16 = 1_000;
/// How long an idle port keeps its counters. This is long enough for Prometheus to scrape the final values several
/// times.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_mins(15);
const INTERVALS_PER_MINUTE: usize = 12;

#[derive(Debug, Default)]
struct PortHistory {
    total: TrafficCounts,
    ipv4: RecentTraffic,
    ipv6: RecentTraffic,
    idle_for: Duration,
}

impl PortHistory {
    /// The last minute's intervals for both IP families together, newest first.
    fn last_minute(&self) -> [TrafficCounts; INTERVALS_PER_MINUTE] {
        let families = [&self.ipv4, &self.ipv6];
        std::array::from_fn(|age| families.iter().filter_map(|it| it.intervals.get(age)).copied().sum())
    }
}

/// A port's traffic during the last minute, in one IP family.
#[derive(Debug, Default)]
struct RecentTraffic {
    /// The traffic so far in the current interval.
    current: TrafficCounts,
    /// Completed intervals, newest first.
    intervals: VecDeque<TrafficCounts>,
}

impl RecentTraffic {
    fn end_interval(&mut self) {
        // To save memory, record no intervals until this IP family has had some traffic.
        if !self.current.is_zero() || !self.intervals.is_empty() {
            push_interval(&mut self.intervals, std::mem::take(&mut self.current));
        }
    }
}

/// Sums a port's traffic over `families`. Returns `None` if there was no traffic in the last minute.
fn sum_traffic(service: &ServiceKey, port: Port, families: &[&RecentTraffic]) -> Option<PortTraffic> {
    let intervals = families.iter().map(|recent| &recent.intervals);
    let last_minute: TrafficCounts = intervals.clone().flatten().copied().sum();
    (!last_minute.is_zero()).then(|| PortTraffic {
        service: service.to_string(),
        port: port.number,
        protocol: port.protocol_name().to_owned(),
        last_minute,
        last_interval: intervals.filter_map(VecDeque::front).copied().sum(),
    })
}

#[derive(Debug, Default)]
pub(super) struct TrafficHistory {
    pub(super) node: String,
    pub(super) unavailable: Option<String>,
    /// Whether some ports aren't counted because an nftables set has reached its size limit.
    pub(super) is_table_full: bool,
    ports: BTreeMap<(ServiceKey, Port), PortHistory>,
    /// The durations of the completed intervals, newest first.
    interval_lengths: VecDeque<Duration>,
    outcomes: OutcomeLog,
}

impl TrafficHistory {
    pub(super) fn add(&mut self, service: &ServiceKey, VipPort { vip, port }: VipPort, increase: TrafficCounts) {
        let key = (service.clone(), port);
        if self.ports.len() < MAX_ACTIVE_PORTS.into() || self.ports.contains_key(&key) {
            let history = self.ports.entry(key).or_default();
            history.total = history.total + increase;
            let recent = if vip.is_ipv4() {
                &mut history.ipv4
            } else {
                &mut history.ipv6
            };
            recent.current = recent.current + increase;
        }
    }

    pub(super) fn end_interval(&mut self, length: Duration) {
        push_interval(&mut self.interval_lengths, length);
        self.ports.retain(|_, port| {
            port.idle_for = if port.ipv4.current.is_zero() && port.ipv6.current.is_zero() {
                port.idle_for + length
            } else {
                Duration::ZERO
            };
            port.ipv4.end_interval();
            port.ipv6.end_interval();
            port.idle_for < IDLE_TIMEOUT
        });

        self.outcomes.advance(length);
        for ((service, port), history) in self.ports.iter().filter(|((_, port), _)| port.protocol == TCP) {
            self.outcomes.record(service, port.number, &history.last_minute());
        }
    }

    /// Discards the last minute's history after counting was interrupted. The totals are kept.
    pub(super) fn restart(&mut self) {
        self.interval_lengths.clear();
        for port in self.ports.values_mut() {
            (port.ipv4, port.ipv6) = Default::default();
        }
    }

    /// Drops the history of the Service's ports that aren't in `ports`.
    pub(super) fn retain_ports(&mut self, service: &ServiceKey, ports: &[Port]) {
        self.ports
            .retain(|(key, port), _| key != service || ports.contains(port));
        self.outcomes
            .retain(|key, number| key != service || ports.contains(&Port { number, protocol: TCP }));
    }

    pub(super) fn is_limit_reached(&self) -> bool {
        self.is_table_full || self.ports.len() >= MAX_ACTIVE_PORTS.into()
    }

    pub(super) fn totals(&self) -> impl Iterator<Item = (&ServiceKey, Port, TrafficCounts)> {
        self.ports
            .iter()
            .map(|((service, port), history)| (service, *port, history.total))
    }

    pub(super) fn to_state(&self) -> Traffic {
        let (None, Some(last_interval)) = (&self.unavailable, self.interval_lengths.front()) else {
            let reason = self.unavailable.as_deref().or(Visibility::Starting.obstacle());
            return Traffic {
                unavailable: reason.map(ToOwned::to_owned),
                ..Traffic::default()
            };
        };

        let ports = self
            .ports
            .iter()
            .filter_map(|((service, port), history)| sum_traffic(service, *port, &[&history.ipv4, &history.ipv6]));
        Traffic {
            unavailable: None,
            limit_reached: self.is_limit_reached(),
            last_minute_seconds: self.interval_lengths.iter().sum::<Duration>().as_secs_f64(),
            last_interval_seconds: last_interval.as_secs_f64(),
            ports: ports.collect(),
            outcomes: self.outcomes.to_state(),
        }
    }

    pub(super) fn by_family(&self) -> Vec<FamilyTraffic> {
        let mut entries = Vec::new();
        for ((service, port), history) in self.ports.iter().filter(|_| self.unavailable.is_none()) {
            for (family, recent) in [(Family::V4, &history.ipv4), (Family::V6, &history.ipv6)] {
                entries.extend(sum_traffic(service, *port, &[recent]).map(|port| FamilyTraffic {
                    family,
                    port,
                    intervals: recent.intervals.iter().map(|it| (it.attempts, it.answered)).collect(),
                }));
            }
        }
        entries
    }
}

fn push_interval<T>(intervals: &mut VecDeque<T>, newest: T) {
    intervals.truncate(INTERVALS_PER_MINUTE - 1);
    intervals.push_front(newest);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds an interval with these answers and refusals to a port, and then an idle period.
    fn add_attempts(history: &mut TrafficHistory, number: u16, [answered, refused]: [u64; 2], idle_seconds: u64) {
        let key = VipPort {
            vip: "10.0.0.1".parse().unwrap(),
            port: Port { number, protocol: TCP },
        };
        let counts = TrafficCounts {
            attempts: answered + refused,
            answered,
            refused,
            ..TrafficCounts::default()
        };
        history.add(&ServiceKey::new("default", "web"), key, counts);
        for _ in 0..=idle_seconds / 5 {
            history.end_interval(Duration::from_secs(5));
        }
    }

    #[test]
    fn refusals_are_remembered_until_an_answer_or_for_an_hour() {
        let mut history = TrafficHistory::default();
        for (attempts, idle_seconds, expected) in [
            ([0, 10], 0, Some((None, 10, Some(0)))),
            ([0, 20], 1_200, Some((None, 30, Some(1_200)))),
            ([0, 1], 0, Some((None, 30, Some(1_205)))),
            ([1, 5], 10, Some((Some(10), 0, None))),
            ([0, 2], 0, Some((Some(15), 2, Some(0)))),
            ([0, 0], 3_600, None),
        ] {
            add_attempts(&mut history, 80, attempts, idle_seconds);
            let outcome = history.to_state().outcomes.pop();
            let outcome = outcome.map(|it| (it.answered_seconds_ago, it.refused, it.refused_seconds_ago));
            assert_eq!(outcome, expected, "{attempts:?}");
        }

        add_attempts(&mut history, 80, [0, 30], 0);
        history.retain_ports(&ServiceKey::new("default", "web"), &[]);
        assert_eq!(history.to_state().outcomes, []);
    }

    #[test]
    fn families_are_reported_apart_and_summed() {
        let mut history = TrafficHistory::default();
        for (vip, attempts, answered) in [("10.0.0.1", 4, 4), ("fd00::1", 3, 0), ("10.0.0.1", 2, 1)] {
            let key = VipPort {
                vip: vip.parse().unwrap(),
                port: Port {
                    number: 80,
                    protocol: TCP,
                },
            };
            let counts = TrafficCounts {
                attempts,
                answered,
                ..TrafficCounts::default()
            };
            history.add(&ServiceKey::new("default", "web"), key, counts);
            history.end_interval(Duration::from_secs(5));
        }

        let sums = history.to_state().ports;
        assert_eq!(
            (sums.len(), sums[0].last_minute.attempts, sums[0].last_interval.attempts),
            (1, 9, 2)
        );
        let families: Vec<_> = history
            .by_family()
            .into_iter()
            .map(|it| (it.family, it.port.last_minute.answered, it.intervals))
            .collect();
        assert_eq!(
            families,
            [
                (Family::V4, 5, vec![(2, 1), (0, 0), (4, 4)]),
                (Family::V6, 0, vec![(0, 0), (3, 0)])
            ]
        );

        for _ in 0..INTERVALS_PER_MINUTE {
            history.end_interval(Duration::from_secs(5));
        }
        assert_eq!(history.by_family(), []);
    }
}
