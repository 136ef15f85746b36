//! The decision logic of the allocator and the agent. `kubectl purelb` runs the same logic to explain their decisions.
//! This crate uses no clock, socket or API server, and compiles on every operating system.

pub mod allocation;
mod backoff;
pub mod diagnosis;
pub mod endpoint_slice;
#[cfg(test)]
mod fixtures;
mod interface_pattern;
pub mod lbnodeagents;
mod lists;
mod netmask_votes;
pub mod outage;
pub mod placement;
mod uptime;

pub use backoff::backoff_delay;
pub use uptime::Uptime;
