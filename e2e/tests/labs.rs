//! All tests that start a cluster, as one program, so that one scheduler fills the processors and one link is waited for.
//!
//! `e2e/labs failover::` runs those of one file.
//!
//! They are started in the order of the alphabet. Those with kubelets, of which one runs at a time, stand apart in it: `daemons`,
//! `install`, `manifest`. Else they would wait for each other while the processors idle.

mod allocation;
mod announcing;
mod bfd;
mod book;
mod conflicts;
mod corrected;
mod crash;
mod daemons;
mod dead_nodes;
mod endpoints;
mod failover;
mod forwarding;
mod history;
mod import;
mod install;
mod interfaces;
mod ipam;
mod lab;
mod lbnodes;
mod manifest;
mod many_nodes;
mod membership;
mod monitoring;
mod partitions;
mod planned;
mod plugin;
mod policy;
mod ports;
mod questions;
mod resources;
mod routing;
mod small_clusters;
mod strangers;
mod subnets;
mod takeover;
mod told;
mod ui;
mod unreadable;
mod upgrade;
mod vm;
mod walkthrough;
