//! Announces VIPs to the neighbours on a link: gratuitous ARP and unsolicited neighbour advertisements.
//!
//! This module owns the socket for the frames. The agent decides which VIPs to announce, and when. The kernel replies
//! to ordinary ARP and neighbour discovery by itself. Announcements are for neighbours that have cached the previous
//! owner.

pub use self::announcer::{AnnounceError, AnnouncementCounters, NeighborAnnouncer};
pub use decisions::placement::neighbor::*;

mod announcer;
pub mod claim_listener;
