//! The totals and the last minute of each Service port with recent traffic. Pure: time is a parameter.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crds::ServiceKey;
use crds::traffic::{PortTraffic, Traffic, TrafficCounts};

use super::Visibility;
use super::ports::Port;

pub(super) const MAX_ACTIVE_PORTS: u16 = 1_000;
/// A port keeps its counters for this long without traffic, which spans several scrapes.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_mins(15);
const INTERVALS_PER_MINUTE: usize = 12;

#[derive(Debug, Default)]
struct PortHistory {
    total: TrafficCounts,
    /// Traffic of the interval that hasn't ended yet.
    current: TrafficCounts,
    /// The newest first.
    intervals: VecDeque<TrafficCounts>,
    idle_for: Duration,
}

#[derive(Debug, Default)]
pub(super) struct TrafficHistory {
    pub(super) node: String,
    pub(super) unavailable: Option<String>,
    /// Whether the kernel lacks room for some ports.
    pub(super) is_table_full: bool,
    ports: BTreeMap<(ServiceKey, Port), PortHistory>,
    /// The newest first.
    interval_lengths: VecDeque<Duration>,
}

impl TrafficHistory {
    pub(super) fn add(&mut self, service: &ServiceKey, port: Port, increase: TrafficCounts) {
        let key = (service.clone(), port);
        if self.ports.len() < MAX_ACTIVE_PORTS.into() || self.ports.contains_key(&key) {
            let history = self.ports.entry(key).or_default();
            history.total = history.total + increase;
            history.current = history.current + increase;
        }
    }

    pub(super) fn end_interval(&mut self, length: Duration) {
        push_interval(&mut self.interval_lengths, length);
        self.ports.retain(|_, port| {
            port.idle_for = if port.current.is_zero() {
                port.idle_for + length
            } else {
                Duration::ZERO
            };
            push_interval(&mut port.intervals, std::mem::take(&mut port.current));
            port.idle_for < IDLE_TIMEOUT
        });
    }

    /// Forgets the last minute, because counting was interrupted. The totals continue.
    pub(super) fn restart(&mut self) {
        self.interval_lengths.clear();
        for port in self.ports.values_mut() {
            port.current = TrafficCounts::default();
            port.intervals.clear();
        }
    }

    /// Forgets all other ports of a Service.
    pub(super) fn retain_ports(&mut self, service: &ServiceKey, ports: &[Port]) {
        self.ports
            .retain(|(key, port), _| key != service || ports.contains(port));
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

        let ports = self.ports.iter().map(|((service, port), history)| PortTraffic {
            service: service.to_string(),
            port: port.number,
            protocol: port.protocol_name().to_owned(),
            last_minute: history.intervals.iter().copied().sum(),
            last_interval: history.intervals.front().copied().unwrap_or_default(),
        });
        Traffic {
            unavailable: None,
            limit_reached: self.is_limit_reached(),
            last_minute_seconds: self.interval_lengths.iter().sum::<Duration>().as_secs_f64(),
            last_interval_seconds: last_interval.as_secs_f64(),
            ports: ports.filter(|port| !port.last_minute.is_zero()).collect(),
        }
    }
}

fn push_interval<T>(intervals: &mut VecDeque<T>, newest: T) {
    intervals.truncate(INTERVALS_PER_MINUTE - 1);
    intervals.push_front(newest);
}
