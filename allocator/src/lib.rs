//! The allocator: gives each Service its addresses.
//!
//! The way of a Service: [`runtime`] (watch) → [`controller`] → [`decisions::allocation`] → [`controller`] → [`runtime`] (one write).

pub mod bootstrap;
pub mod controller;
pub mod deaths;
pub mod errand;
pub mod ipam;
pub mod lasting;
pub mod lease;
pub mod metrics;
pub mod runtime;
pub mod subnets;
