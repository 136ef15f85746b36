//! Detection of living nodes: gossip, the standby watch, and the conclusions from both.

pub mod allowlist;
pub mod candidates;
pub mod isolation;
pub mod link_damping;
pub mod members;
pub(crate) mod restart;
mod sockets;
pub mod standby;
pub mod unanswered;
pub mod watch_assignment;
