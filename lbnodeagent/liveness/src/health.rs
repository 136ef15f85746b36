//! Health checks that test whether this node can serve clients. They run in rounds: each round reads the replies to the
//! previous round's requests, and then sends new ones.
//!
//! Each node gossips the checks that it passes. A node demotes itself only if it fails a check that another node,
//! called a *witness*, passes. As a result, a fault that affects all nodes moves no VIPs, and all agents base their
//! elections on the same data.

mod answer_history;
mod check;
pub(crate) mod firewall_monitor;
pub mod host_monitor;
pub mod loss_monitor;
pub mod round;
pub mod subnet_monitor;
#[cfg(test)]
mod tests;
