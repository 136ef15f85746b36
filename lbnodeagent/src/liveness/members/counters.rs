//! Counters of gossip: bytes, and packets that do not decrypt.
//!
//! memberlist counts bytes through the crate `metrics`, and logs an event for each packet that it cannot read. Anybody
//! who reaches the port could fill the disk with those, so the events are counted instead, and only the first is
//! logged.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use metrics::{CounterFn, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use tracing::Subscriber;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// Target of memberlist's log events about packets that it cannot read, but also about timeouts and empty streams.
const DECODE_LOG_TARGET: &str = "memberlist_core::network";
/// The field of these events with their error, and its text if no key fits. memberlist logs errors only as text.
const ERROR_FIELD: &str = "err";
const DECRYPT_ERROR: &str = "no installed keys could decrypt";

type TrafficLabels = [(&'static str, &'static str); 2];
const RECEIVED_LABELS: TrafficLabels = [("direction", "received"), ("over", "udp")];

/// The names of memberlist's counters, and their labels here.
const MEMBERLIST_COUNTERS: [(&str, TrafficLabels); 3] = [
    ("memberlist.packet.sent", [("direction", "sent"), ("over", "udp")]),
    ("memberlist.packet.received", RECEIVED_LABELS),
    ("memberlist.stream.sent", [("direction", "sent"), ("over", "tcp")]),
];

/// Counts of one process. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct GossipMetrics {
    bytes: Family<TrafficLabels, Counter>,
    undecryptable: Counter,
    pub streams_refused: Counter,
    first_undecryptable: Arc<Notify>,
}

impl GossipMetrics {
    /// Has memberlist count here, once per process.
    pub fn install_recorder(&self) {
        // Fails if a test has set another recorder in this process.
        let _ = metrics::set_global_recorder(self.clone());
    }

    /// A layer of the log that counts packets and streams that memberlist cannot decrypt.
    pub fn log_layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        DecryptFailureLayer(self.clone()).with_filter(Targets::new().with_target(DECODE_LOG_TARGET, LevelFilter::WARN))
    }

    /// Bytes of packets received. Each member receives some every second.
    pub fn received_bytes(&self) -> u64 {
        self.bytes.get_or_create(&RECEIVED_LABELS).get()
    }

    /// Resolves at the first packet or stream that memberlist cannot decrypt.
    pub async fn first_decrypt_failure(&self) {
        self.first_undecryptable.notified().await;
    }

    pub fn register(&self, registry: &mut Registry) {
        for (_, labels) in &MEMBERLIST_COUNTERS {
            drop(self.bytes.get_or_create(labels));
        }
        register_metrics! { registry;
            "bytes", self.bytes, "Gossip sent and received, in bytes";
            "refused", self.undecryptable, "Gossip packets and streams that do not decrypt";
            "streams_refused", self.streams_refused,
                "Gossip streams refused because their source IP isn't a Node's, or too many are open";
        }
    }
}

struct DecryptFailureLayer(GossipMetrics);

impl<S: Subscriber> Layer<S> for DecryptFailureLayer {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut is_decrypt_failure = false;
        event.record(&mut |field: &Field, value: &dyn Debug| {
            is_decrypt_failure |= field.name() == ERROR_FIELD && format!("{value:?}").contains(DECRYPT_ERROR);
        });

        if is_decrypt_failure && self.0.undecryptable.inc() == 0 {
            self.0.first_undecryptable.notify_one();
        }
    }
}

/// Passes memberlist's counts on to a Prometheus counter.
struct CounterBridge(Counter<u64, AtomicU64>);

impl CounterFn for CounterBridge {
    fn increment(&self, value: u64) {
        self.0.inc_by(value);
    }

    fn absolute(&self, _: u64) {}
}

impl Recorder for GossipMetrics {
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> metrics::Counter {
        let known = MEMBERLIST_COUNTERS.iter().find(|(name, _)| *name == key.name());
        let bridge = known.map(|(_, labels)| Arc::new(CounterBridge(self.bytes.get_or_create(labels).clone())));
        bridge.map_or_else(metrics::Counter::noop, metrics::Counter::from_arc)
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }

    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
}
