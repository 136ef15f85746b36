//! Configures the BIRD and FRR routing daemons ([`config`]), and reads the state of their BGP sessions ([`status`]).
//! The first is the job of the BGP sidecar, `lbnodeagent bgp`, and the second is the agent's.
//!
//! Of the agent's crates, it uses only `linux`. It doesn't implement BGP, and takes no part in elections.

pub mod config;
pub mod daemon_client;
pub mod expected_restart;
pub mod problem_file;
pub mod status;
