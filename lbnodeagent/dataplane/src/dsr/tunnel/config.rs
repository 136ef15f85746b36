//! The desired state of the tunnel's link and guard table.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use linux::neighbor::frame::Mac;

use super::addresses::{CARRIER_LINK, LOCAL_INDEX, TUNNEL_LINK, carrier_hop, next_hop};

/// Larger than the clients' packets, so that the kernel fragments the outer packet. With the underlay's MTU, it would send
/// an ICMP error instead, which many clients never get.
const TUNNEL_MTU: u32 = 9000;
/// IPv6's minimum MTU, less the outer headers.
const CARRIER_MTU: u32 = 1280 - 70;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelConfig {
    pub link: LinkConfig,
    /// The only destinations that may leave the link.
    pub vips: BTreeSet<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkConfig {
    pub local: LocalEndpoint,
    /// Whether the link carries IPv6 packets. IPv6 may be disabled on nodes that have no such VIP.
    pub has_ipv6: bool,
    pub remotes: Vec<RemoteEndpoint>,
}

/// This node's end of the tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalEndpoint {
    pub mac: Mac,
    /// The node IP, which is the source of the outer packets.
    pub address: IpAddr,
    /// The links on which outer packets may arrive. They exclude the links of Pods.
    pub uplinks: BTreeSet<u32>,
}

/// Another node's end of the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteEndpoint {
    pub mac: Mac,
    /// Its node IP.
    pub address: IpAddr,
    /// The number of its [next hop](super::addresses).
    pub index: u16,
}

/// One VXLAN link.
#[derive(Debug)]
pub(super) struct VxlanLink {
    pub(super) name: &'static str,
    pub(super) mtu: u32,
    pub(super) mac: Mac,
    /// The source of the outer packets.
    pub(super) source: IpAddr,
    pub(super) ipv4_hop: fn(u16) -> IpAddr,
    pub(super) has_ipv6: bool,
    pub(super) remotes: Vec<RemoteEndpoint>,
}

impl LinkConfig {
    /// Returns the tunnel's link, and its *carrier link* if it needs one.
    ///
    /// The kernel doesn't fragment VXLAN packets over IPv6. If the node IPs are IPv6 addresses, the tunnel therefore still
    /// sends IPv4 packets, and a second link carries their fragments.
    pub(super) fn vxlan_links(&self) -> (VxlanLink, Option<VxlanLink>) {
        let mut tunnel = VxlanLink {
            name: TUNNEL_LINK,
            mtu: TUNNEL_MTU,
            mac: self.local.mac,
            source: self.local.address,
            ipv4_hop: |index| next_hop(index, Family::V4),
            has_ipv6: self.has_ipv6,
            remotes: self.remotes.clone(),
        };
        if tunnel.source.is_ipv4() {
            return (tunnel, None);
        }

        let carrier = VxlanLink {
            name: CARRIER_LINK,
            mtu: CARRIER_MTU,
            ipv4_hop: carrier_hop,
            has_ipv6: false,
            remotes: self.remotes.clone(),
            ..tunnel
        };
        tunnel.source = carrier_hop(LOCAL_INDEX);
        for remote in &mut tunnel.remotes {
            remote.address = carrier_hop(remote.index);
        }
        (tunnel, Some(carrier))
    }
}
