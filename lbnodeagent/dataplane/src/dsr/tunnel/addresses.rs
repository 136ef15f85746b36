//! The tunnel's names and addresses, none of which needs any configuration.
//!
//! A node's MAC address follows from its name. A *next hop* is only this node's own name for a static neighbour entry. It
//! never appears in a client's packet, so the nodes needn't agree on it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::Family;
use ipnet::IpNet;
use linux::neighbor::frame::Mac;

use crate::dsr::peers::BackendNode;

pub const TUNNEL_LINK: &str = "purelb-tunnel";
/// Carries [`TUNNEL_LINK`]'s packets if the node IPs are IPv6 addresses.
pub const CARRIER_LINK: &str = "purelb-tunnel6";
/// Differs from the ports of Flannel and Cilium (8472) and of Calico (4789), which filters foreign VXLAN packets there.
pub const TUNNEL_PORT: u16 = 7940;
/// The VXLAN network identifier.
pub(super) const TUNNEL_VNI: u32 = 7940;

/// The next hop that stands for the node itself, on every node.
pub(super) const LOCAL_INDEX: u16 = 1;
/// The next hops that stand for other nodes.
pub(super) const PEER_INDICES: std::ops::Range<u16> = 2..0xfff;

/// Link-local, so that no CNI plugin or kubelet takes it for the node IP. It avoids the addresses of Calico, node-local
/// DNS caches and cloud metadata services.
const IPV4_NETWORK: Ipv4Addr = Ipv4Addr::new(169, 254, 80, 0);
/// A part of the dummy prefix (RFC 9780). The link has only a route to it, and no IPv6 address.
const IPV6_NETWORK: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 1, 1, 0, 0, 0);
const CARRIER_NETWORK: Ipv4Addr = Ipv4Addr::new(169, 254, 96, 0);
const INDEX_BITS: u8 = 12;

pub(crate) fn next_hop(index: u16, family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::from_bits(IPV4_NETWORK.to_bits() | u32::from(index)).into(),
        Family::V6 => Ipv6Addr::from_bits(IPV6_NETWORK.to_bits() | u128::from(index)).into(),
    }
}

/// Like [`next_hop`], on the [`CARRIER_LINK`].
pub(super) fn carrier_hop(index: u16) -> IpAddr {
    Ipv4Addr::from_bits(CARRIER_NETWORK.to_bits() | u32::from(index)).into()
}

pub(super) fn next_hop_network(family: Family) -> IpNet {
    IpNet::new_assert(next_hop(0, family), family.bits() - INDEX_BITS)
}

pub fn is_next_hop(ip: IpAddr) -> bool {
    next_hop_network(Family::of(ip)).contains(&ip)
}

/// The locally administered MAC address of a node's link. All releases must compute the same value.
pub fn tunnel_mac(node: &str) -> Mac {
    let [_, _, mut mac @ ..] = BackendNode::new(node, false).seed.to_be_bytes();
    mac[0] = 0xb6;
    mac
}
