//! Telling the neighbours on a link where a VIP lives now: gratuitous ARP and unsolicited neighbour advertisements.
//!
//! Owns the socket that the [`frame`]s leave through. Whether a VIP is ours to announce, and when, is decided elsewhere
//! and given as a [`Target`], a [`Repetition`] and a question asked before each round. The kernel answers ordinary ARP
//! and ND for the VIP by itself; this is for those who do not ask because they still remember the previous owner.

use std::net::IpAddr;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

pub use self::announcer::{AnnounceError, Announcer};
pub use decisions::placement::neighbor::*;

mod announcer;
pub mod listen;

/// Frames sent, and those that could not be. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Sent {
    garps: Counter,
    garp_errors: Counter,
    advertisements: Counter,
    advertisement_errors: Counter,
}

impl Sent {
    /// Registers the counters.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("garp_sent", "Gratuitous ARP frames sent", self.garps.clone());
        registry.register(
            "garp_errors",
            "Gratuitous ARP packets that could not be sent",
            self.garp_errors.clone(),
        );
        registry.register(
            "na_sent",
            "Unsolicited neighbour advertisements sent",
            self.advertisements.clone(),
        );
        registry.register(
            "na_errors",
            "Neighbour advertisements that could not be sent",
            self.advertisement_errors.clone(),
        );
    }

    fn count(&self, ip: IpAddr, is_sent: bool) {
        let counter = match (ip.is_ipv4(), is_sent) {
            (true, true) => &self.garps,
            (true, false) => &self.garp_errors,
            (false, true) => &self.advertisements,
            (false, false) => &self.advertisement_errors,
        };
        counter.inc();
    }
}
