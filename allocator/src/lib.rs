//! The allocator: gives each Service its addresses.
//!
//! The path of a Service: [`runtime`] (watch) → [`controller`] → [`decisions::allocation`] → [`controller`] →
//! [`runtime`] (one write).

pub mod bootstrap_objects;
pub mod controller;
pub mod dead_nodes;
pub mod ipam;
pub mod lease;
pub mod metrics;
pub mod runtime;
pub mod subcommand;
