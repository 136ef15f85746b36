//! Configures the BIRD and FRR routing daemons, and reads the state of their BGP sessions through their control
//! sockets.

pub mod config;
pub mod daemon_client;
pub mod status;
