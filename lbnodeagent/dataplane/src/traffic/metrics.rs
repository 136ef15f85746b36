//! Exposes the traffic counts to the `/metrics` and `/state` endpoints.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crds::traffic::{FamilyTraffic, Traffic, TrafficCounts};
use decisions::endpoint_slice::TCP;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::history::TrafficHistory;

struct CounterSpec {
    name: &'static str,
    help: &'static str,
    is_tcp_only: bool,
    value: fn(TrafficCounts) -> u64,
}

const COUNTERS: [CounterSpec; 5] = [
    CounterSpec {
        name: "service_connection_attempts",
        help: "TCP connection attempts, or new flows of another protocol.",
        is_tcp_only: false,
        value: |counts| counts.attempts,
    },
    CounterSpec {
        name: "service_connections_answered",
        help: "TCP attempts that were answered with a SYN-ACK.",
        is_tcp_only: true,
        value: |counts| counts.answered,
    },
    CounterSpec {
        name: "service_connections_refused",
        help: "TCP attempts that were refused with a reset.",
        is_tcp_only: true,
        value: |counts| counts.refused,
    },
    CounterSpec {
        name: "service_received_bytes",
        help: "Bytes from clients.",
        is_tcp_only: false,
        value: |counts| counts.received_bytes,
    },
    CounterSpec {
        name: "service_sent_bytes",
        help: "Bytes to clients.",
        is_tcp_only: false,
        value: |counts| counts.sent_bytes,
    },
];

/// A shared handle to the traffic history. Its lock is never held during a system call.
#[derive(Clone, Debug, Default)]
pub struct TrafficMetrics(Arc<Mutex<TrafficHistory>>);

impl TrafficMetrics {
    pub(super) fn lock(&self) -> MutexGuard<'_, TrafficHistory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn to_state(&self) -> Traffic {
        self.lock().to_state()
    }

    /// Returns the traffic state together with a per-family breakdown, both from the same snapshot.
    pub fn to_state_by_family(&self) -> (Traffic, Vec<FamilyTraffic>) {
        let history = self.lock();
        (history.to_state(), history.by_family())
    }
}

impl Collector for TrafficMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let history = self.lock();
        if history.unavailable.is_some() {
            return Ok(());
        }

        let help = "1 if some ports aren't counted, because the node has reached its limit.";
        encoder
            .encode_descriptor("lbnodeagent_traffic_limit_reached", help, None, MetricType::Gauge)?
            .encode_gauge(&i64::from(history.is_limit_reached()))?;

        for counter in COUNTERS {
            let mut family = encoder.encode_descriptor(counter.name, counter.help, None, MetricType::Counter)?;
            for (service, port, total) in history
                .totals()
                .filter(|(_, port, _)| !counter.is_tcp_only || port.protocol == TCP)
            {
                let (service, number) = (service.to_string(), port.number.to_string());
                let labels = [
                    ("service", service.as_str()),
                    ("port", &number),
                    ("protocol", port.protocol_name()),
                    ("node", &history.node),
                ];
                family
                    .encode_family(&labels)?
                    .encode_counter::<NoLabelSet, _, u64>(&(counter.value)(total), None)?;
            }
        }
        Ok(())
    }
}
