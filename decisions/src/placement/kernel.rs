//! Models a node's links and addresses, and computes the address changes needed to configure its VIPs.

mod diff;
mod kernel_vips;
mod own_sources;
mod pod_links;
mod snapshot;

pub use diff::{AddressChange, AddressLifetime, VipAddress, diff_addresses, next_refresh_in};
pub use kernel_vips::KernelVips;
pub use own_sources::OwnSources;
pub use pod_links::{LinkSelection, PodLinkFilter};
pub use snapshot::{
    ADDRESS_METRIC, ADDRESS_PROTOCOL, CONTROL_PLANE_VIP_METRIC, CONTROL_PLANE_VIP_PROTOCOL, DefaultRoute,
    IPVS_INTERFACE, KernelAddress, KernelSnapshot, Link, RouteOrigin,
};
