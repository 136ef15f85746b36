//! Tests of the allocator's controller against a fake API server, in virtual time.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests may panic")]

mod fake_cluster;
mod fixtures;
mod providers;
mod random_history;
mod steps;
mod subnets;
