//! The node agent, which adds Service VIPs to this node's interfaces and announces them to the network.
//!
//! [`agent`] makes the decisions, and [`runtime`] connects it to the kernel, the other nodes and the API server. Both
//! build on [`report`], [`dataplane`], [`liveness`] and [`vips`], each of which depends only on the modules after it in
//! this list. [`bgp`] configures and queries the routing daemon. [`api_address`] is a separate program that manages the
//! control-plane VIP.

/// Registers a list of metrics, each given as a name, a metric and its help text.
macro_rules! register_metrics {
    ($registry:ident; $($name:literal, $metric:expr, $help:literal;)+) => {
        $($registry.register($name, $help, $metric.clone());)+
    };
}

pub mod agent;
pub mod api_address;
pub mod bgp;
pub mod dataplane;
pub mod job_timer;
pub mod liveness;
pub mod report;
pub mod runtime;
pub mod vips;
