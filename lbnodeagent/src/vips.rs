//! VIPs on this node: addresses in the kernel, and announcements to the neighbours.

pub mod claims;
pub mod conflict_probe;
pub mod kernel;
pub mod neighbor;
pub mod reannounce;
pub mod routers;
