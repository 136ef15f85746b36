//! Announces VIPs to the neighbours on a link, with gratuitous ARP and unsolicited neighbour advertisements.
//!
//! This module owns the socket that sends the frames, and the agent decides which VIPs to announce and when. The kernel
//! answers ordinary ARP and NDP requests by itself. Announcements are only needed to update neighbours that have cached
//! the previous owner's MAC address.

pub use decisions::placement::neighbor::*;

pub use self::announcer::{AnnounceError, AnnouncementCounters, NeighborAnnouncer};

mod announcer;
pub mod claim_listener;
