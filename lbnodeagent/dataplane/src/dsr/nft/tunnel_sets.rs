//! Adds the peers behind the [tunnel](crate::dsr::tunnel) to the DSR table's sets. They have no hash slots and no verified
//! hops, so they get no new connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use linux::netfilter::table::*;
use linux::netfilter::{NftBatch, parse_address};

use crate::dsr::peers::DsrPeer;
use crate::dsr::sets::*;
use crate::dsr::tunnel::TunnelPaths;
use crate::dsr::tunnel::addresses::is_next_hop;
use crate::dsr::{ForwardedVip, TableUpdate};

pub(super) fn write_routed_vips(table: NftTable, update: &TableUpdate, is_full_sync: bool, batch: &mut NftBatch) {
    if is_full_sync {
        table.flush_set(batch, ROUTED_VIPS_SET);
    } else {
        table.delete_elements(batch, ROUTED_VIPS_SET, routed_vips(&update.removed, table.family));
    }
    table.add_elements(batch, ROUTED_VIPS_SET, routed_vips(&update.added, table.family));
}

fn routed_vips(vips: &BTreeMap<IpAddr, ForwardedVip>, family: Family) -> LazyElements<'_> {
    let routed = vips
        .iter()
        .filter(move |(ip, vip)| vip.is_routed && Family::of(**ip) == family);
    Box::new(routed.map(|(ip, _)| set_element(&address_bytes(*ip))))
}

/// Call this after the peers in this node's subnets have been written.
pub(super) fn write_peers(table: NftTable, update: &TableUpdate, tunnel: &TunnelPaths, batch: &mut NftBatch) {
    let family = table.family;
    let near = update.nodes.peers.iter();
    let near = near.filter(|peer| peer.link_addresses(family).next().is_some());
    let near: BTreeMap<u32, &DsrPeer> = near.map(|peer| (peer.number, peer)).collect();
    let link = tunnel.link.map(u32::to_ne_bytes);

    let mut elements: BTreeMap<&str, Vec<SetElement>> = BTreeMap::new();
    let mut add = |set, element| elements.entry(set).or_default().push(element);
    // The kernel would reject a MAC address that has two numbers.
    let mut macs: BTreeSet<_> = near.values().flat_map(|peer| &peer.macs).collect();
    for peer in &tunnel.peers {
        let (number, next_hop) = (peer.number.to_ne_bytes(), address_bytes(peer.next_hop(family)));
        if macs.insert(&peer.endpoint.mac) {
            add(PEERS_BY_MAC_MAP, map_element(&peer.endpoint.mac, &number));
            add(PEER_MACS_SET, set_element(&peer.endpoint.mac));
        }
        if let Some(link) = link {
            add(HOP_ADDRESSES_MAP, map_element(&[link, number].concat(), &next_hop));
        }

        if !near.contains_key(&peer.number) {
            add(PEER_ADDRESSES_MAP, map_element(&number, &next_hop));
            if !peer.seems_dead {
                add(LIVE_PEERS_SET, set_element(&number));
            }
            if tunnel.unreachable.contains(&(peer.number, family)) {
                add(UNREACHABLE_PEERS_SET, set_element(&number));
            }
        }
    }

    // If no peer knows a datagram's flow, the last reply starts that flow, and it arrives on the tunnel's link.
    if let Some(link) = link {
        add(EXTERNAL_LINKS_SET, set_element(&link));
        for peer in near
            .values()
            .filter(|peer| peer.answering_links(family).next().is_some())
        {
            add(LIVE_HOPS_SET, set_element(&[link, peer.number.to_ne_bytes()].concat()));
        }
    }

    // A query to a dead peer gets no reply, so even the dead peers in this node's subnets follow the live far peers.
    let near_order = update.paths.search_order.iter().filter_map(|number| near.get(number));
    let far_order = tunnel.search_order.get(&family).into_iter().flatten();
    let far_order = far_order.filter_map(|number| tunnel.peers.iter().find(|peer| peer.number == *number));
    let mut order: Vec<(bool, u32)> = near_order.map(|peer| (peer.seems_dead, peer.number)).collect();
    order.extend(far_order.map(|peer| (peer.seems_dead, peer.number)));
    order.sort_by_key(|(seems_dead, _)| *seems_dead);

    let mut previous = 0_u32;
    for (_, number) in order {
        add(
            NEXT_ROUTED_MAP,
            map_element(&previous.to_ne_bytes(), &number.to_ne_bytes()),
        );
        previous = number;
    }

    table.flush_set(batch, NEXT_ROUTED_MAP);
    for (set, elements) in elements {
        table.add_elements(batch, set, elements);
    }
}

/// Stops all forwarding to far peers before the link is removed. Their packets would otherwise follow the default route.
/// Returns whether there were any.
pub(super) fn forget_peers(table: NftTable, batch: &mut NftBatch) -> bool {
    let mut far = Vec::new();
    let _ = table.read_elements(PEER_ADDRESSES_MAP, |number, address| {
        if address.and_then(parse_address).is_some_and(is_next_hop) {
            far.push(set_element(number));
        }
    });
    let has_far_peers = !far.is_empty();
    if has_far_peers {
        table.delete_elements(batch, PEER_ADDRESSES_MAP, Box::new(far.into_iter()));
        table.flush_set(batch, ROUTED_VIPS_SET);
    }
    has_far_peers
}
