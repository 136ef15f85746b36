//! The checks, by topic. Each returns the findings that it detects in a view of the cluster.

pub(crate) mod aggregation;
pub(crate) mod cilium_node_ports;
pub(crate) mod distributions;
pub(crate) mod gateways;
pub(crate) mod groups;
pub(crate) mod installation;
pub(crate) mod ipv6_routes;
pub(crate) mod network_plugins;
pub(crate) mod network_policies;
pub(crate) mod next_move;
pub(crate) mod node_subnets;
pub(crate) mod nodes;
pub(crate) mod other_balancers;
pub(crate) mod routed_pools;
pub(crate) mod routing_daemons;
pub(crate) mod services;
pub(crate) mod source_ranges;
pub(crate) mod traffic;
pub(crate) mod upgrade;
