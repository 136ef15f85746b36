//! Reports of this node: LBNode, events, metrics, and the state of the routing daemon.

pub mod bgp_monitor;
pub mod event_dedup;
pub mod event_messages;
pub mod lbnode_status;
pub mod metrics;
