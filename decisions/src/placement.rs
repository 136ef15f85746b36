//! Nodes and interfaces for addresses: [`api_cache`] and [`config`] → [`plan`] (by [`election`]) → changes of the
//! [`kernel`].

pub mod api_cache;
pub mod config;
pub mod conflict;
pub mod election;
pub mod endpoint_slice;
pub mod health;
pub mod holders;
pub mod kernel;
pub mod neighbor;
pub mod node_identity;
pub mod node_problem;
pub mod peer_state;
pub mod plan;
pub mod reconcile_scope;
