//! Installed as a user does it, on real kubelets: images, the real scheduler, and no second try.

mod bgp;
pub(crate) mod cluster;
mod helm;
mod keys;
pub(crate) mod plugin;
mod registry;
