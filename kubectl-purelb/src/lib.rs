//! `kubectl purelb`: shows the addresses of Services, finds problems, and explains how to solve them.
//!
//! A [`cluster::ClusterSnapshot`] is a plain value, read from the API server and, if the user has the rights, from the
//! allocator and the agents. [`view::ClusterView`] evaluates it with their own code: the allocator's groups, ledger and
//! decisions, and the agents' configuration and election. Each of the [`commands`] turns that view into a report, and
//! [`render`] prints it. So the plugin decides nothing by itself, and its tests need no cluster.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "untrusted text goes through `render`, which removes control characters"
)]

pub mod cli;
mod client;
pub mod cluster;
pub mod commands;
pub mod dashboard;
pub mod dashboard_server;
pub mod documents;
pub mod finding;
pub mod foreign_balancers;
pub mod import;
mod install_namespace;
mod logs;
pub mod manifests;
mod migration;
mod program_state;
pub mod render;
pub mod run;
pub mod schema;
mod snapshot;
pub mod support_bundle;
pub mod top;
pub mod traffic_check;
mod ui;
pub mod view;
