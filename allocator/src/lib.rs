//! The allocator, which assigns IP addresses to LoadBalancer Services.
//!
//! A change to a Service flows through these modules: [`runtime`] (watch) → [`controller`] → [`decisions::allocation`]
//! → [`controller`] → [`runtime`] (one write).

pub mod bootstrap_objects;
pub mod controller;
pub mod dead_nodes;
pub mod ipam;
pub mod lease;
pub mod metrics;
pub mod runtime;
pub mod subcommand;
