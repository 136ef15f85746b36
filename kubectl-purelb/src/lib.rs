//! `kubectl purelb`: who has which address, what is wrong, and what to do about it.
//!
//! [`read`] fills a [`cluster::Cluster`], a plain value, from the API server and, if the user may ask them, from the programs.
//! [`view::View`] lets the programs' own code judge it: the allocator's groups, ledger and decisions, the agents' configuration and
//! election. Each verb in [`verb`] is a function of that to a report, and [`render`] shows it. So the plugin has no opinion of its own, and
//! tests need no cluster.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "what others wrote goes through `render`, which leaves out what a terminal acts on"
)]

pub mod cli;
pub mod cluster;
pub mod documents;
pub mod files;
pub mod finding;
pub mod import;
mod logs;
mod mover;
pub mod page;
mod programs;
pub mod read;
pub mod render;
pub mod report;
pub mod run;
pub mod schema;
pub mod serve;
pub mod top;
pub mod traffic;
mod ui;
pub mod verb;
pub mod view;
