//! Tracks which nodes take part in elections, this one included, and how healthy they are.

pub(crate) mod election_participation;
pub(crate) mod health_controller;
pub(super) mod health_setup;
pub(crate) mod peer_tracker;
pub(crate) mod takeover_delay_controller;
