//! Counters of the failure detector.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// Packets by kind, and false alarms. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct DetectorCounters {
    packets: Family<[(&'static str, &'static str); 1], Counter>,
    /// Silences that ended within a second: no real failure ends that fast.
    pub false_alarms: Counter,
}

impl DetectorCounters {
    /// Probes to agents, replies to theirs, probes to kernels, alerts about missing nodes, and dropped packets (bad
    /// signature, unknown node or replay).
    const PACKET_KINDS: [&str; 5] = ["probe", "answer", "kernel", "call", "refused"];

    pub fn register(&self, registry: &mut Registry) {
        for kind in Self::PACKET_KINDS {
            drop(self.packets.get_or_create(&[("kind", kind)]));
        }
        register_metrics! { registry;
            "packets", self.packets, "Packets of the failure detector: probe, answer, kernel, call, refused";
            "false_alarms", self.false_alarms, "Nodes considered dead that answered again within a second";
        }
    }

    /// Returns the previous count.
    pub(super) fn count_packet(&self, kind: &'static str) -> u64 {
        self.packets.get_or_create(&[("kind", kind)]).inc()
    }
}
