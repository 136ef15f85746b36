//! All tests that start a cluster. They are one program, so that one scheduler fills the processors and only one binary
//! is linked.
//!
//! `e2e/labs failover::` runs the tests of one file.
//!
//! Tests start in alphabetical order. Only one lab with kubelets runs at a time, so their modules are far apart in the
//! alphabet: `api_address`, `daemons`, `install`, `manifest`. Otherwise they would wait for each other while the
//! processors idle.

mod agent_replacement;
mod alerts;
mod allocation;
mod allocation_policy;
mod allocator_crash;
mod announcing;
mod bfd;
mod calico_detection;
mod cni;
mod common_mistakes;
mod common_tasks;
mod conflicts;
mod control_plane_vip;
mod control_plane_vip_status;
mod crd_validation;
mod daemons;
mod dead_nodes;
mod distributions;
mod docs_examples;
mod dsr;
mod endpoints;
mod everyday_operations;
mod exposed_ports;
mod failover;
mod fixtures;
mod floating_ips;
mod gateways;
mod gitops;
mod graceful_moves;
mod harness;
mod healthy_nodes;
mod hidden_vips;
mod history;
mod ill_nodes;
mod import;
mod install;
mod interfaces;
mod ipam;
mod kernel_drift;
mod kubeadm;
mod kubeconfigs;
mod lbnodes;
mod limits;
mod manifest;
mod many_nodes;
mod membership;
mod migration;
mod monitoring;
mod node_removal;
mod other_balancers;
mod partitions;
mod plugin;
mod ports;
mod preemption;
mod problem_reports;
mod proxy_fallback;
mod quiet_logs;
mod readiness;
mod restore;
mod routing;
mod security;
mod small_clusters;
mod source_ranges;
mod subnets;
mod teams;
mod traffic;
mod twins;
mod ui;
mod unreadable;
mod upgrade;
mod vlan;
mod vm;
mod walkthrough;
mod windows;
mod yielding;
