//! Chooses the source IP for a node's own connections to a hidden VIP.
//!
//! On its uplink, a VIP is a secondary address, so the kernel uses the subnet's primary address. For a hidden VIP it
//! would use the VIP itself, and the connection would break when the VIP moves.

use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;

use super::KernelSnapshot;

/// The node's own IPv4 address in each of its subnets. Those on the default route's link come first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnSources(Vec<IpNet>);

impl OwnSources {
    pub fn new(kernel: &KernelSnapshot) -> Self {
        let others = kernel.links.iter().filter(|link| link.is_up && !link.is_loopback);
        let links = kernel.default_interface(Family::V4).into_iter().chain(others);
        let own = links.flat_map(|link| {
            let subnets = kernel.usable_subnets(link.index).into_iter();
            subnets.filter_map(|subnet| kernel.own_address_in(link.index, subnet))
        });
        Self(own.filter(|own| own.addr().is_ipv4()).collect())
    }

    /// The node's address in the VIP's subnet, or else its first address.
    pub fn source_for(&self, vip: IpAddr) -> Option<IpAddr> {
        let in_subnet = self.0.iter().find(|own| own.contains(&vip));
        in_subnet.or_else(|| self.0.first()).map(IpNet::addr)
    }
}
