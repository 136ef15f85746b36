//! Tests of the allocator's controller against a fake API server, in virtual time.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests may panic")]

mod agent_reports;
mod avoided_addresses;
mod cluster_simulation;
mod external_ips;
mod fake_cluster;
mod fixtures;
mod foreign_annotations;
mod foreign_edits;
mod foreign_holders;
mod foreign_hosts;
mod gateways;
mod group_edits;
mod listed_vips;
mod many_groups;
mod moved_services;
mod other_writers;
mod outages;
mod provider_simulation;
mod reservations;
mod restore;
mod router_outage;
mod service_edits;
mod sharing_keys;
mod step_effects;
mod stored_data;
mod subnet_detection;
mod swaps;
mod team_simulation;
mod teams;
mod waiting_order;
