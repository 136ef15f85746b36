//! BIRD and FRR: their configuration, the state of their sessions, and their control sockets.

pub mod client;
pub mod config;
pub mod status;
