//! Determines which nodes are alive and healthy, using [`gossip`], heartbeats ([`detector`]) and [`health`] checks.
//!
//! Of the agent's crates, it uses only `linux`. It reports facts about nodes, and leaves it to the agent to move VIPs.

pub mod agent_exit;
pub mod allowlist;
pub mod blocked_probe_port;
pub mod candidates;
pub mod dead_nodes;
pub mod detector;
pub mod gossip;
pub mod health;
pub mod health_prober;
pub mod holder_exchange;
mod host_reader;
pub mod isolation;
pub mod job_timer;
pub mod link_damping;
pub mod listen_sockets;
pub mod probe_assignment;
pub mod source_selector;
pub mod takeover_delay;
pub mod timers;
