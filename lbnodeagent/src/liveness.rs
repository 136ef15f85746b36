//! Determines which nodes are alive and healthy, using gossip, heartbeats and health checks.

pub mod allowlist;
pub mod blocked_probe_port;
pub mod candidates;
pub mod dead_nodes;
pub mod detector;
pub(crate) mod expected_restart;
pub mod health;
pub(crate) mod holder_exchange;
pub mod isolation;
pub mod link_damping;
pub(crate) mod listen_sockets;
pub mod members;
pub(crate) mod pause_filter;
pub mod probe_assignment;
pub mod source_selector;
pub mod timers;
