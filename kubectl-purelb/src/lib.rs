//! `kubectl purelb`: shows the addresses of Services, finds problems, and explains how to solve them.
//!
//! A [`cluster::snapshot::ClusterSnapshot`] is a plain value that is read from the API server and, if the user has
//! permission, from the allocator and the agents. [`view::ClusterView`] evaluates it with the allocator's code
//! for groups, the ledger and allocation, and with the agents' code for configuration and the election. Each of the
//! [`commands`] turns that view into a report, and [`output`] prints it. The plugin therefore makes no decisions of its
//! own, and its tests need no cluster.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "untrusted text goes through `render`, which removes control characters"
)]

pub mod cli;
pub mod cluster;
pub mod commands;
pub mod dashboard;
pub mod dispatch;
pub mod finding;
pub mod input;
pub mod migrate;
pub mod output;
mod platform;
pub mod view;
