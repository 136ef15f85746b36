//! Decides which node and interface each VIP belongs on.
//!
//! [`api_cache`], [`config`] and [`node_network`] provide the input, and [`eligibility`] says where the node must give
//! up VIPs. [`plan`] places the VIPs, using [`election`] to rank the nodes, and [`kernel`] computes the resulting
//! address changes.

pub mod api_cache;
pub mod calico;
pub mod config;
pub mod conflict;
pub mod dummy_interface;
pub mod election;
pub mod eligibility;
pub mod health;
pub mod hiding;
pub mod holders;
pub mod kernel;
pub mod neighbor;
pub mod node_identity;
pub mod node_network;
pub mod node_problem;
pub mod peer_state;
pub mod plan;
pub mod reconcile_scope;
pub mod unusual_endpoints;
