//! The node agent: adds the addresses of Services to this node's interfaces and announces them to the neighbors.
//!
//! [`agent`] decides, and [`runtime`] connects it to the kernel, the other nodes and the API server. Both build on
//! [`report`], [`dataplane`], [`liveness`] and [`vips`], of which each uses only those after it. [`bgp`] configures and
//! queries the routing daemon. [`api_address`] is a program of its own, which holds the control-plane VIP.

/// Registers metrics from rows of name, metric and help text.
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
