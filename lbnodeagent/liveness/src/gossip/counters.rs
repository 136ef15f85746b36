//! Gossip metrics: the bytes sent and received, and the packets that can't be decrypted.
//!
//! memberlist reports byte counts through the `metrics` crate, and logs an event for each packet that it can't read.
//! Anyone who can reach the port could fill the disk with those events, so they are counted instead, and only the first
//! is logged.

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

/// The `tracing` target under which memberlist logs unreadable packets. It also logs timeouts and empty streams there.
const DECODE_LOG_TARGET: &str = "memberlist_core::network";
/// The log field that holds the error, and the error's text when no key can decrypt a packet. memberlist logs errors
/// only as text, so they have to be matched as strings.
const ERROR_FIELD: &str = "err";
const DECRYPT_ERROR: &str = "no installed keys could decrypt";

type TrafficLabels = [(&'static str, &'static str); 2];
const RECEIVED_LABELS: TrafficLabels = [("direction", "received"), ("over", "udp")];

/// Maps the names of memberlist's counters to the labels of the agent's metric.
const MEMBERLIST_COUNTERS: [(&str, TrafficLabels); 3] = [
    ("memberlist.packet.sent", [("direction", "sent"), ("over", "udp")]),
    ("memberlist.packet.received", RECEIVED_LABELS),
    ("memberlist.stream.sent", [("direction", "sent"), ("over", "tcp")]),
];

/// The gossip counters of this process. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub struct GossipMetrics {
    bytes: Family<TrafficLabels, Counter>,
    undecryptable: Counter,
    pub streams_refused: Counter,
    first_undecryptable: Arc<Notify>,
}

impl GossipMetrics {
    /// Installs these counters as the process's global `metrics` recorder, which memberlist reports to.
    pub fn install_recorder(&self) {
        // This only fails if a recorder is already installed, which can happen in tests.
        let _ = metrics::set_global_recorder(self.clone());
    }

    /// Returns a `tracing` layer that counts the packets and streams that memberlist can't decrypt.
    pub fn log_layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        DecryptFailureLayer(self.clone()).with_filter(Targets::new().with_target(DECODE_LOG_TARGET, LevelFilter::WARN))
    }

    /// The total number of UDP bytes received. This grows every second while the node is in contact with another
    /// member.
    pub fn received_bytes(&self) -> u64 {
        self.bytes.get_or_create(&RECEIVED_LABELS).get()
    }

    /// Waits until memberlist first fails to decrypt a packet or stream.
    pub async fn first_decrypt_failure(&self) {
        self.first_undecryptable.notified().await;
    }

    pub fn register(&self, registry: &mut Registry) {
        for (_, labels) in &MEMBERLIST_COUNTERS {
            drop(self.bytes.get_or_create(labels));
        }
        daemon::register_metrics! { registry;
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

/// Forwards the increments of a memberlist counter to a Prometheus counter.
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
