//! The node agent, which adds Service VIPs to this node's interfaces and announces them to the network.
//!
//! [`agent`] makes the decisions, [`report`] tells users about them, and [`runtime`] connects both to the kernel, the
//! other nodes and the API server. They build on the crates [`linux`], [`liveness`], [`dataplane`] and [`bgp`]. The same
//! binary also runs the BGP sidecar and the program of the [`control_plane_vip`].

pub mod agent;
pub mod report;
pub mod runtime;
