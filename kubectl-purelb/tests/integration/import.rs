//! `import`, on objects of each supported load balancer.

mod bgp_differences;
mod cilium;
mod completeness;
mod dual_announcement;
mod fixtures;
mod groups;
mod kubevip;
mod metallb;
mod node_addresses;
mod node_selectors;
mod purelb;
mod remarks;
mod required_annotations;
mod reserved_pools;
mod services;
mod step_order;
mod untrusted_input;
