//! Puts the nodes of a [`TestNetwork`] into racks, which reach each other through the router and the tunnel.

use dataplane::dsr::tunnel::addresses::{TUNNEL_LINK, tunnel_mac};
use dataplane::dsr::tunnel::config::{LinkConfig, LocalEndpoint, RemoteEndpoint, TunnelConfig};
use dataplane::dsr::tunnel::peers::TunnelPeer;
use dataplane::dsr::tunnel::{TunnelChange, TunnelPaths};
use nix::net::if_::if_nametoindex;

use super::*;

pub(super) fn node_ip(node: u8, family: Family) -> IpAddr {
    address(&addresses_of(node)[usize::from(family == Family::V6)])
}

/// Each node has its own names for the others.
fn remote_endpoint(local: u8, node: u8, underlay: Family) -> RemoteEndpoint {
    RemoteEndpoint {
        mac: tunnel_mac(&format!("node{node}")),
        address: node_ip(node, underlay),
        index: 40 * u16::from(local) + u16::from(node),
    }
}

/// Call this in the node's namespace.
pub(super) fn tunnel_config(node: u8, nodes: &[u8], underlay: Family) -> TunnelConfig {
    let others = nodes.iter().filter(|other| **other != node);
    let link = LinkConfig {
        local: LocalEndpoint {
            mac: tunnel_mac(&format!("node{node}")),
            address: node_ip(node, underlay),
            uplinks: [if_nametoindex("eth0").unwrap()].into(),
        },
        has_ipv6: true,
        remotes: others.map(|other| remote_endpoint(node, *other, underlay)).collect(),
    };
    TunnelConfig {
        link,
        vips: VIPS.map(address).into(),
    }
}

pub(super) fn write_tunnel(config: TunnelConfig) {
    let change = TunnelChange {
        desired: Some(Arc::new(config)),
        previous: None,
    };
    change.apply().unwrap();
}

impl DesiredTable {
    /// Creates the node's tunnel to all peers in the table, and moves those in `far` behind it. The VIPs become routed.
    pub(super) fn with_tunnel(mut self, node: u8, far: &[u8], underlay: Family) -> Self {
        let number_of = |peer: &DsrPeer| u8::try_from(peer.number).unwrap();
        let nodes: Vec<u8> = self.nodes.peers.iter().map(number_of).collect();
        write_tunnel(tunnel_config(node, &nodes, underlay));

        let to_tunnel_peer = |peer: &DsrPeer| TunnelPeer {
            name: peer.node.name.clone(),
            number: peer.number,
            endpoint: remote_endpoint(node, number_of(peer), underlay),
            has_table: true,
            has_agent: true,
            is_withdrawn: false,
            seems_dead: peer.seems_dead,
        };
        let order = nodes.iter().filter(|peer| far.contains(peer));
        let order: Vec<u32> = order.copied().map(u32::from).collect();
        self.tunnel = Some(TunnelPaths {
            link: Some(if_nametoindex(TUNNEL_LINK).unwrap()),
            peers: self.nodes.peers.iter().map(to_tunnel_peer).collect(),
            search_order: FAMILIES.map(|family| (family, order.clone())).into(),
            unreachable: BTreeSet::new(),
        });
        self.nodes.peers.retain(|peer| !far.contains(&number_of(peer)));
        self.with_vips(|vip| vip.is_routed = true)
    }
}
