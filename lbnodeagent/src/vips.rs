//! Manages the VIPs on this node: adds them to the kernel, and announces them to the neighbours.

pub mod conflict_probe;
pub mod foreign_claims;
pub mod host_vip;
pub mod kernel;
pub mod neighbor;
pub mod reannounce;
pub mod router_solicitation;
