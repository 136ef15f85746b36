//! Announces VIPs to the neighbours on a link: gratuitous ARP and unsolicited neighbour advertisements.
//!
//! This module owns the socket for the frames. The agent decides which VIPs to announce, and when. The kernel answers
//! ordinary ARP and neighbour discovery by itself. Announcements are for neighbours that have cached the previous
//! owner.

use std::net::IpAddr;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

pub use self::announcer::{AnnounceError, NeighborAnnouncer};
pub use decisions::placement::neighbor::*;

mod announcer;
pub mod listen;

/// Frames sent, and those that could not be. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct AnnouncementCounters {
    garps: Counter,
    garp_errors: Counter,
    advertisements: Counter,
    advertisement_errors: Counter,
}

impl AnnouncementCounters {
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

    fn record(&self, ip: IpAddr, is_sent: bool) {
        let counter = match (ip.is_ipv4(), is_sent) {
            (true, true) => &self.garps,
            (true, false) => &self.garp_errors,
            (false, true) => &self.advertisements,
            (false, false) => &self.advertisement_errors,
        };
        counter.inc();
    }
}
