//! BIRD and FRR: their configuration, the state of their sessions, and their control sockets.

pub(crate) mod client;
pub mod config;
pub mod status;
