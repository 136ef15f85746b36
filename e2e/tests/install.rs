//! Installation as a user does it: real kubelets, images and scheduler, and no retries.

mod bgp;
pub(crate) mod cluster;
mod first_mistakes;
mod gossip_key;
mod helm;
mod old_agents;
pub(crate) mod plugin;
mod quick_start;
mod registry;
mod released_charts;
pub(crate) mod removal;
