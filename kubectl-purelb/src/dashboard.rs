//! The two dashboards: `ui` in a browser, and [`top`] in a terminal. Both show the same [`data`].

pub mod data;
mod pod_sample_cache;
pub mod server;
pub mod top;
pub mod traffic;
pub(crate) mod traffic_poller;
pub mod ui;
