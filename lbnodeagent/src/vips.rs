//! VIPs on this node: addresses in the kernel, and announcements to the neighbours.

pub mod contest;
pub mod kernel;
pub mod neighbor;
pub mod probe;
pub mod refresh;
pub mod routers;
