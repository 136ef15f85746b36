//! Detection of live nodes: gossip, the failure detector, and the conclusions from both.

pub mod allowlist;
pub mod blocked_port;
pub mod candidates;
pub mod dead_nodes;
pub mod detector;
pub mod isolation;
pub mod link_damping;
pub mod members;
pub mod probe_assignment;
pub(crate) mod restart;
mod sockets;
