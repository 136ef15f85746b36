//! `lbnodeagent api-address` as a process, in network namespaces on a bridge, with mock API servers.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

#[path = "../../../linux/tests/common/mod.rs"]
mod common;

mod failover;
mod health;
mod mock_server;
mod network;
mod node;
mod setup;
mod trust;
