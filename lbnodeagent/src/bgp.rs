//! BIRD and FRR: their configuration, the state of their sessions, and their control sockets.

pub mod config;
pub mod daemon_client;
pub mod status;
