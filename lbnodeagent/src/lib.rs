//! The node agent: adds the addresses of Services to this node's interfaces and announces them to the neighbors.
//!
//! [`agent`] decides, and [`runtime`] connects it to the kernel, the other nodes and the API server. Both build on
//! [`report`], [`dataplane`], [`liveness`] and [`vips`], of which each uses only those after it. [`bgp`] configures and
//! queries the routing daemon.

pub mod agent;
pub mod bgp;
pub mod dataplane;
pub mod liveness;
pub mod report;
pub mod runtime;
pub mod timer;
pub mod vips;
