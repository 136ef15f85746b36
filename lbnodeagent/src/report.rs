//! Reports of this node: LBNode, events, metrics, and the state of the routing daemon.

pub mod bgp_monitor;
pub mod event_dedup;
pub mod lbnode;
pub mod metrics;
pub mod notices;
