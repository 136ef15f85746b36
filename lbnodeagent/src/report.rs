//! Reports this node's state through its LBNode, events and metrics, including the state of its routing daemon.

pub mod bgp_monitor;
pub mod event_dedup;
pub mod event_messages;
pub mod lbnode_status;
pub mod metrics;
pub(crate) mod node_problems;
mod unadvertised_vips;
