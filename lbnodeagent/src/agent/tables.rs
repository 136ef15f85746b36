//! Feeds each step's inputs to the planners of the [`dataplane`], which compute the nftables tables.

pub(crate) mod bypass_controller;
pub(crate) mod dsr_controller;
pub(crate) mod port_filter_controller;
pub(crate) mod return_routing_controller;
pub(crate) mod traffic_inputs;
pub(crate) mod yield_inputs;
