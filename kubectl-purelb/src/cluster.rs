//! Reads a [`snapshot`] of the cluster from the API server, the allocator and the agents.

pub(crate) mod api_client;
mod chart_hooks;
pub mod clock_offsets;
pub mod foreign_balancers;
pub(crate) mod install_namespace;
pub mod kubeconfig;
pub mod network_plugins;
pub mod network_policies;
pub mod pod_sample;
pub mod purelb_additions;
pub(crate) mod refusals;
pub(crate) mod service_reader;
pub mod snapshot;
pub(crate) mod snapshot_reader;
pub(crate) mod state_fetcher;
pub(crate) mod state_keys;
pub mod subject;
