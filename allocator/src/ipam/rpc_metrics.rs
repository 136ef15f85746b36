//! Metrics of gRPC calls to IPAM providers.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    socket: String,
    method: String,
    code: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MethodLabels {
    socket: String,
    method: String,
}

#[derive(Clone, Debug)]
pub struct RpcMetrics {
    calls: Family<CallLabels, Counter>,
    durations: Family<MethodLabels, Histogram, fn() -> Histogram>,
}

impl Default for RpcMetrics {
    fn default() -> Self {
        Self {
            calls: Family::default(),
            // From a millisecond to the timeout.
            durations: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 14))),
        }
    }
}

impl RpcMetrics {
    /// `code` is the name of the gRPC status.
    pub fn record_call(&self, socket: &str, method: String, code: String, elapsed: Duration) {
        let socket = socket.to_owned();
        let labels = MethodLabels { socket, method };
        self.durations.get_or_create(&labels).observe(elapsed.as_secs_f64());

        let MethodLabels { socket, method } = labels;
        self.calls.get_or_create(&CallLabels { socket, method, code }).inc();
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Requests to external IPAM providers, by result";
        registry.register("sidecar_rpc", help, self.calls.clone());
        let help = "How long these took";
        registry.register("sidecar_rpc_duration_seconds", help, self.durations.clone());
    }
}
