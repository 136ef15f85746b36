//! Checks of this node's ability to serve. They run in rounds: each reads the replies to the last one, and asks again.
//!
//! A node gossips the checks that it passes. It demotes itself while it fails a check that another node, the *witness*,
//! passes. So a fault that all nodes share moves nothing, and all agents elect by the same facts.

mod answer_history;
mod check;
pub(crate) mod firewall_monitor;
pub(crate) mod host_monitor;
pub(crate) mod loss_monitor;
pub mod round;
pub(crate) mod subnet_monitor;
#[cfg(test)]
mod tests;
