//! Metrics for the gRPC calls to IPAM providers.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tonic::Code;

/// The name and value of each label in a time series.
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
            // The buckets range from 1 ms to about 8 s.
            durations: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 14))),
        }
    }
}

impl RpcMetrics {
    /// Creates a provider's series with a value of 0, so that Prometheus's `increase()` sees the first failure.
    pub(super) fn create_series(&self, socket: &str) {
        for method in ["Allocate", "Release", "Stats"] {
            for code in Code::Ok as i32..=Code::Unauthenticated as i32 {
                self.series(socket, method, code.into());
            }
        }
    }

    pub(super) fn record_call(&self, socket: &str, method: &str, code: Code, elapsed: Duration) {
        let (calls, durations) = self.series(socket, method, code);
        calls.inc();
        durations.observe(elapsed.as_secs_f64());
    }

    fn series(&self, socket: &str, method: &str, code: Code) -> (Counter, Histogram) {
        let labels = [
            ("socket", socket.to_owned()),
            ("method", format!("/purelb.ipam.v1.IPAM/{method}")),
        ];
        let durations = self.durations.get_or_create(&labels).clone();

        let [socket, method] = labels;
        let code = if code == Code::Ok {
            "OK".to_owned()
        } else {
            format!("{code:?}")
        };
        (
            self.calls.get_or_create(&[socket, method, ("code", code)]).clone(),
            durations,
        )
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Requests to external IPAM providers, by result";
        registry.register("sidecar_rpc", help, self.calls.clone());
        let help = "Duration of requests to external IPAM providers";
        registry.register("sidecar_rpc_duration_seconds", help, self.durations.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_start_at_zero() {
        let (metrics, mut registry, mut text) = (RpcMetrics::default(), Registry::default(), String::new());
        metrics.register(&mut registry);
        metrics.create_series("/socket");
        metrics.record_call("/socket", "Allocate", Code::Ok, Duration::ZERO);

        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(
            text.contains(r#"method="/purelb.ipam.v1.IPAM/Allocate",code="OK"} 1"#),
            "{text}"
        );
        assert!(text.contains(r#"Allocate",code="Unavailable"} 0"#), "{text}");
    }
}
