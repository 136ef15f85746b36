//! Counters of the failure detector.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// Counts the failure detector's packets by kind, and its false alarms. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub struct DetectorCounters {
    packets: Family<[(&'static str, &'static str); 1], Counter>,
    /// How often a silent target replied again within a second. No real failure ends that quickly.
    pub false_alarms: Counter,
}

impl DetectorCounters {
    /// The label values for packet kinds. In order, they count probes to agents, replies to other agents' probes,
    /// probes to kernels, alerts about unresponsive nodes, and packets that were dropped because of a bad signature, an
    /// unknown node or a replay.
    const PACKET_KINDS: [&str; 5] = ["probe", "answer", "kernel", "call", "refused"];

    pub fn register(&self, registry: &mut Registry) {
        for kind in Self::PACKET_KINDS {
            drop(self.packets.get_or_create(&[("kind", kind)]));
        }
        daemon::register_metrics! { registry;
            "packets", self.packets, "Packets of the failure detector: probe, answer, kernel, call, refused";
            "false_alarms", self.false_alarms, "Nodes considered dead that answered again within a second";
        }
    }

    /// Counts one packet, and returns the previous count.
    pub(super) fn count_packet(&self, kind: &'static str) -> u64 {
        self.packets.get_or_create(&[("kind", kind)]).inc()
    }
}
