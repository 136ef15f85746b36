//! Metrics of gRPC calls to IPAM providers.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Names and values of the labels of a series.
type Labels<const N: usize> = [(&'static str, String); N];

#[derive(Clone, Debug)]
pub struct RpcMetrics {
    calls: Family<Labels<3>, Counter>,
    durations: Family<Labels<2>, Histogram, fn() -> Histogram>,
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
        let labels = [("socket", socket.to_owned()), ("method", method)];
        self.durations.get_or_create(&labels).observe(elapsed.as_secs_f64());

        let [socket, method] = labels;
        self.calls.get_or_create(&[socket, method, ("code", code)]).inc();
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Requests to external IPAM providers, by result";
        registry.register("sidecar_rpc", help, self.calls.clone());
        let help = "Duration of requests to external IPAM providers";
        registry.register("sidecar_rpc_duration_seconds", help, self.durations.clone());
    }
}
