//! Links and addresses of a node, and the changes that give it the wanted VIPs.

mod difference;
mod snapshot;

pub use difference::{Change, Lifetime, VipAddress, difference, refresh_in};
pub use snapshot::{ADDRESS_METRIC, ADDRESS_PROTOCOL, Address, DefaultRoute, IPVS_INTERFACE, Link, Snapshot};
