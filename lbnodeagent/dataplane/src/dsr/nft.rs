//! Writes the `purelb-flows` table in `nf_tables`, and reads its counters. The `sets` module defines its sets, and
//! `rules` defines its rules.

#[cfg(test)]
mod control_flow;
#[cfg(test)]
mod example_tables;
#[cfg(test)]
mod golden;
#[cfg(test)]
mod listing;
mod tunnel_sets;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crds::Family;
use linux::ignore_not_found;
use linux::netfilter::table::*;
use linux::netfilter::{NftBatch, parse_address, parse_u32};
use strum::VariantNames;

use super::chains::Chain;
use super::counters::{CounterValues, FlowCounter};
use super::health::PeerHop;
use super::kernel_support::{CopyMethod, copy_method, find_refusal_cause};
use super::peers::{DsrNodes, DsrPeer};
use super::rules::ChainWriter;
use super::sets::*;
use super::tunnel::addresses::is_next_hop;
use super::{ForwardedPort, ForwardedVip, TableUpdate, slots};
use crate::owned_table::OwnedTable;

/// A counter whose name is the version of the table's layout. If an existing table has this version, a starting agent
/// keeps its remembered flows. Otherwise the agent replaces the table.
///
/// A release may add sets without changing the version, but must not change or remove any. Chains from other releases
/// are emptied rather than deleted.
const LAYOUT_VERSION_COUNTER: &str = "layout-3";

/// Applies an update atomically. The VIPs' elements expire after `timeout`. `marks` returns kube-proxy's masquerade
/// mark for a family. Without a mark, the table leaves the choice of Pod to kube-proxy.
///
/// # Errors
/// If the process lacks permission, the kernel lacks an `nf_tables` feature, or another program has changed the table.
pub fn apply(update: &TableUpdate, marks: impl Fn(Family) -> Option<u32>, timeout: Duration) -> io::Result<()> {
    let mut reusable = update.families.clone();
    reusable.retain(|family| update.previous_families.is_none() && read_counters(*family).is_some());
    let methods = |family| copy_method(family).unwrap_or(CopyMethod::Dup);
    let commit = |reusable| encode_update(update, &marks, methods, timeout, reusable).commit();
    let none = BTreeSet::new();
    let result = match commit(&reusable) {
        Err(_) if !reusable.is_empty() => commit(&none),
        result => result,
    };
    result.map_err(|error| explain_refusal(update, error))?;

    let had_table = |family: &&Family| {
        update
            .previous_families
            .as_ref()
            .is_some_and(|had| had.contains(family))
    };
    for family in update.families.iter().filter(|family| !had_table(family)) {
        if let Err(error) = encode_budget(*family).commit() {
            tracing::warn!(%family, %error, "the kernel rejects the per-flow message budget, so DSR runs without it");
        }
        if let Err(error) = encode_bridged_flows(*family).commit() {
            tracing::warn!(
                %family, %error,
                "the kernel lacks conntrack zones, so guests behind a bridge and a stateful firewall can't reach other \
                 nodes' VIPs"
            );
        }
    }
    Ok(())
}

/// Adds the rate limits for DSR messages and bursts to a newly written table. This uses a separate transaction, so that
/// DSR still works if the kernel rejects the limits.
fn encode_budget(family: Family) -> NftBatch {
    let table = OwnedTable::Dsr.in_family(family);
    let mut batch = NftBatch::new();
    for (set, id) in budget_set_specs(table).into_iter().zip(1..) {
        table.add_set(&mut batch, id, set);
    }
    let mut chains = ChainWriter::new(table, &mut batch);
    chains.write_budget_chains();
    chains.write_burst_chain();
    batch
}

/// Adds the rules that track bridged flows to a newly written table. This uses a separate transaction, so that DSR still
/// works without `CONFIG_NF_CONNTRACK_ZONES`.
fn encode_bridged_flows(family: Family) -> NftBatch {
    let mut batch = NftBatch::new();
    ChainWriter::new(OwnedTable::Dsr.in_family(family), &mut batch).write_bridged_flow_chains();
    batch
}

/// Replaces the kernel's error number with an explanation and a fix. An error from an incremental update is returned
/// unchanged, because the agent recovers from it by replacing the whole table.
fn explain_refusal(update: &TableUpdate, error: io::Error) -> io::Error {
    if update.previous_families.is_some() {
        return error;
    }
    let cause = match update.families.iter().copied().find_map(find_refusal_cause) {
        Some(cause) => cause,
        None if error.raw_os_error().is_none() => return error,
        None => format!("{error}. Use Linux 5.4 or later with CONFIG_NFT_NAT"),
    };
    io::Error::new(error.kind(), cause)
}

/// Encodes an update as one transaction. For the IP families in `reusable`, the previous agent's table is kept, along
/// with its remembered flows.
fn encode_update(
    update: &TableUpdate,
    marks: impl Fn(Family) -> Option<u32>,
    methods: impl Fn(Family) -> CopyMethod,
    timeout: Duration,
    reusable: &BTreeSet<Family>,
) -> NftBatch {
    let mut batch = NftBatch::new();
    for family in [Family::V4, Family::V6] {
        let table = OwnedTable::Dsr.in_family(family);
        let mark = update.families.contains(&family).then(|| marks(family)).flatten();
        let had_table = update.previous_families.as_ref().map(|before| before.contains(&family));

        match (had_table, update.families.contains(&family)) {
            (Some(false), false) => {}
            (Some(true), true) => write_elements(table, update, mark, methods(family), update.is_full_sync, &mut batch),
            (_, false) => table.delete_table(&mut batch),
            (_, true) => {
                if reusable.contains(&family) {
                    table.flush_rules(&mut batch, None);
                } else {
                    table.delete_table(&mut batch);
                    table.add_table(&mut batch);
                    table.add_counter(&mut batch, LAYOUT_VERSION_COUNTER);
                }
                add_sets_and_chains(table, timeout, &mut batch);
                let has_tunnel = update.paths.tunnel.is_some();
                for (set, id) in tunnel_set_specs(table).into_iter().zip(100..).filter(|_| has_tunnel) {
                    table.add_set(&mut batch, id, set);
                }
                ChainWriter::new(table, &mut batch).write_fixed_chains(has_tunnel);
                write_elements(table, update, mark, methods(family), true, &mut batch);
            }
        }
    }
    batch
}

/// Revokes the [lease](super::lease) to tell the rules that no agent is maintaining the table. The lease stays revoked
/// until the next agent writes the table, even if a renewal packet is still in flight.
pub fn revoke_lease() -> io::Result<()> {
    change_existing_tables(|table, batch| {
        table.flush_rules(batch, Some(Chain::RenewLease.as_ref()));
        table.flush_set(batch, LEASE_SET);
    })
}

/// Makes the table ignore all new flows, including those that it would normally still forward while no agent is
/// running.
pub fn ignore_new_flows() -> io::Result<()> {
    change_existing_tables(|table, batch| {
        ChainWriter::new(table, batch).write_uninstalled_chain();
        if tunnel_sets::forget_peers(table, batch) && matches!(copy_method(table.family), Some(CopyMethod::Tee)) {
            let nodes = DsrNodes {
                peers: read_peers(),
                ..DsrNodes::default()
            };
            ChainWriter::new(table, batch).write_tee_chains(&nodes, None);
        }
    })
}

/// Applies `change` to each IP family's table, if that table exists. If an earlier release wrote the table, any missing
/// sets and chains are added first.
fn change_existing_tables(change: impl Fn(NftTable, &mut NftBatch)) -> io::Result<()> {
    for family in read_all_counters().into_keys() {
        let table = OwnedTable::Dsr.in_family(family);
        let mut batch = NftBatch::new();
        add_sets_and_chains(table, OwnedTable::Dsr.element_timeout(), &mut batch);
        change(table, &mut batch);
        batch.commit()?;
    }
    Ok(())
}

/// Reads the counters of each IP family that has a DSR table in the kernel.
pub fn read_all_counters() -> BTreeMap<Family, CounterValues> {
    let counters = [Family::V4, Family::V6]
        .into_iter()
        .filter_map(|family| Some((family, read_counters(family)?)));
    counters.collect()
}

/// Reads a family's counters. `None` if the table is missing, can't be read or has another layout.
pub(super) fn read_counters(family: Family) -> Option<CounterValues> {
    let mut values = Vec::new();
    let mut has_layout = false;
    let result = OwnedTable::Dsr.in_family(family).read_counters(|name, packets| {
        has_layout |= name == LAYOUT_VERSION_COUNTER;
        values.extend(name.parse().ok().map(|counter| (counter, packets)));
    });
    (result.is_ok() && has_layout).then(|| values.into_iter().collect())
}

/// Reads the live peers from the kernel's table, which doesn't store their names. Any set that can't be read is treated
/// as empty. Of the tunnel, only the peers' MAC addresses are read.
pub fn read_peers() -> Vec<DsrPeer> {
    let mut peers: BTreeMap<Vec<u8>, DsrPeer> = BTreeMap::new();
    for family in read_all_counters().into_keys() {
        let table = OwnedTable::Dsr.in_family(family);
        let _ = table.read_elements(LIVE_PEERS_SET, |number, _| {
            peers.entry(number.to_vec()).or_default().number = parse_u32(number).unwrap_or(0);
        });

        let _ = table.read_elements(HOP_ADDRESSES_MAP, |hop, address| {
            if let Some((link, number)) = hop.split_first_chunk()
                && let Some(peer) = peers.get_mut(number)
            {
                let key = (u32::from_ne_bytes(*link), family);
                let address = address.and_then(parse_address).filter(|ip| !is_next_hop(*ip));
                peer.addresses.extend(address.map(|ip| (key, ip)));
            }
        });
        let _ = table.read_elements(PEERS_BY_MAC_MAP, |mac, number| {
            if let Some(peer) = number.and_then(|number| peers.get_mut(number)) {
                peer.macs.extend(mac.first_chunk::<6>());
            }
        });
        let _ = table.read_elements(PROBEABLE_PEERS_SET, |number, _| {
            if let Some(peer) = peers.get_mut(number) {
                peer.has_table = true;
            }
        });
        let _ = table.read_elements(NEXT_PEER_MAP, |_, number| {
            if let Some(peer) = number.and_then(|number| peers.get_mut(number)) {
                peer.has_table = true;
            }
        });
    }
    peers.into_values().collect()
}

/// Reads the probe packets that have come back. Maps each key in [`PROBE_ECHOES_MAP`] to whether that packet's DSCP was
/// intact.
pub(super) fn read_probe_echoes() -> io::Result<BTreeMap<(Family, Vec<u8>), bool>> {
    let mut echoes = BTreeMap::new();
    for family in [Family::V4, Family::V6] {
        let table = OwnedTable::Dsr.in_family(family);
        ignore_not_found(table.read_elements(PROBE_ECHOES_MAP, |key, value| {
            echoes.insert((family, key.to_vec()), value.and_then(parse_u32) == Some(1));
        }))?;
    }
    Ok(echoes)
}

/// Reads the Pods that have answered a stopped client through kube-proxy in the last few minutes, by VIP and port. A
/// set that can't be read is treated as empty.
pub fn read_fallback_answers(family: Family) -> BTreeMap<SocketAddr, BTreeSet<IpAddr>> {
    let table = OwnedTable::Dsr.in_family(family);
    let parse_key = |key: &[u8]| {
        let (vip, rest) = key.split_at_checked(table.address_type().bytes.try_into().ok()?)?;
        let (&[high, low, _, _], pod) = rest.split_first_chunk()?;
        let port = SocketAddr::new(parse_address(vip)?, u16::from_be_bytes([high, low]));
        Some((port, parse_address(pod)?))
    };

    let mut answers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let _ = table.read_elements(FALLBACK_ANSWERS_SET, |key, _| {
        if let Some((port, pod)) = parse_key(key) {
            answers.entry(port).or_default().insert(pod);
        }
    });
    answers
}

/// Creates the counters, sets and chains. Those that already exist keep their content.
fn add_sets_and_chains(table: NftTable, timeout: Duration, batch: &mut NftBatch) {
    for name in FlowCounter::VARIANTS {
        table.add_counter(batch, name);
    }
    for (set, id) in set_specs(table, timeout).into_iter().zip(1..) {
        table.add_set(batch, id, set);
    }
    ChainWriter::new(table, batch).create_chains();
}

/// Writes the set elements that the agent maintains, and the rules that depend on them.
fn write_elements(
    table: NftTable,
    update: &TableUpdate,
    mark: Option<u32>,
    method: CopyMethod,
    is_full_sync: bool,
    batch: &mut NftBatch,
) {
    if is_full_sync {
        table.flush_set(batch, LEASE_SET);
        table.add_elements(batch, LEASE_SET, [set_element(&ether_type(table.family))]);
    }

    for (set, elements) in vip_elements(&update.removed, table.family) {
        if is_full_sync {
            table.flush_set(batch, set);
        } else {
            table.delete_elements(batch, set, elements);
        }
    }
    for (set, elements) in vip_elements(&update.added, table.family) {
        table.add_elements(batch, set, elements);
    }

    if is_full_sync || update.have_peers_changed {
        for (set, elements) in peer_elements(update, table.family) {
            table.flush_set(batch, set);
            table.add_elements(batch, set, elements);
        }
    }
    if let Some(tunnel) = &update.paths.tunnel {
        tunnel_sets::write_routed_vips(table, update, is_full_sync, batch);
        if is_full_sync || update.have_peers_changed {
            tunnel_sets::write_peers(table, update, tunnel, batch);
        }
    }

    if is_full_sync || update.have_bridges_changed {
        let bridges = &update.bridges;
        table.flush_set(batch, BRIDGES_SET);
        table.add_elements(batch, BRIDGES_SET, u32_elements(&bridges.links));
        for (set, macs) in [(LOCAL_MACS_SET, &bridges.macs), (SOURCE_MACS_SET, &bridges.source_macs)] {
            table.flush_set(batch, set);
            table.add_elements(batch, set, macs.iter().map(|mac| set_element(mac)));
        }
    }

    // The table doesn't forward for clients whose connections have recently failed. A dead peer or a broken path may
    // explain those failures, so give the clients another chance.
    if update.have_peers_changed {
        table.flush_set(batch, COUNTED_CLIENTS_SET);
    }
    if update.have_peers_changed && update.paths.has_failed {
        table.flush_set(batch, TRUSTED_HOPS_SET);
    }

    if update.replaces_backends {
        table.flush_set(batch, SLOT_PEERS_MAP);
    }
    table.add_elements(batch, SLOT_PEERS_MAP, slot_elements(update, table.family));

    let mut chains = ChainWriter::new(table, batch);
    match method {
        CopyMethod::Dup if is_full_sync => chains.write_dup_chains(),
        CopyMethod::Tee if is_full_sync || update.have_peers_changed => {
            chains.write_tee_chains(&update.nodes, update.paths.tunnel.as_ref());
        }
        CopyMethod::Dup | CopyMethod::Tee => {}
    }
    if is_full_sync || !update.backends.is_empty() {
        chains.write_slot_chain(&update.shapes);
    }
    if is_full_sync || !update.added.is_empty() || update.new_marks.contains(&table.family) {
        chains.write_local_pods_chain(&update.local_pod_counts, mark);
        chains.write_untranslated_chain(mark.is_some());
    }
}

/// The set elements that describe the VIPs, grouped by set name.
fn vip_elements(vips: &BTreeMap<IpAddr, ForwardedVip>, family: Family) -> [(&'static str, LazyElements<'_>); 7] {
    let vips = vips.iter().filter(move |(ip, _)| Family::of(**ip) == family);
    let ports = vips
        .clone()
        .flat_map(|(ip, vip)| vip.ports.iter().map(|port| (*ip, port)));
    let key = |ip, port: &ForwardedPort| vip_port_key(ip, port.protocol, port.port);

    let services = ports.clone().map(move |(ip, port)| (key(ip, port), port.backends));
    let services = services.map(|(key, id)| map_element(&key, &id.0.to_ne_bytes()));
    let quic = ports.clone().filter(|(_, port)| port.is_quic);
    let quic = quic.map(|(ip, port)| set_element(&[&address_bytes(ip)[..], &port_key(port.port)].concat()));
    let pods = ports
        .filter(|(_, port)| !port.local_pods.is_empty())
        .flat_map(move |(ip, port)| pod_elements(&key(ip, port), &port.local_pods));

    let owners = vips
        .clone()
        .filter_map(|(ip, vip)| Some((*ip, vip.previous_owner?)))
        .map(|(ip, peer)| map_element(&address_bytes(ip), &peer.to_ne_bytes()));
    let moved = vips.clone().filter(|(_, vip)| vip.has_moved);
    let moved_local = moved.clone().filter(|(_, vip)| vip.is_owned);
    let vip_element = |(ip, _): (&IpAddr, &ForwardedVip)| set_element(&address_bytes(*ip));

    [
        (SERVICES_MAP, Box::new(services)),
        (VIPS_SET, Box::new(vips.map(vip_element))),
        (QUIC_PORTS_SET, Box::new(quic)),
        (LOCAL_PODS_MAP, Box::new(pods)),
        (PREVIOUS_OWNERS_MAP, Box::new(owners)),
        (MOVED_VIPS_SET, Box::new(moved.map(vip_element))),
        (MOVED_LOCAL_VIPS_SET, Box::new(moved_local.map(vip_element))),
    ]
}

/// The set elements that describe the peers, grouped by set name.
fn peer_elements(update: &TableUpdate, family: Family) -> [(&'static str, Vec<SetElement>); 14] {
    let TableUpdate { nodes, paths, .. } = update;
    let [mut hops, mut addresses, mut live_peers, mut live_hops, mut verified] = [const { Vec::new() }; 5];
    // Collect the MAC addresses in a map to remove duplicates, because two nodes may report the same address.
    let mut macs = BTreeMap::new();
    let mut reachable = BTreeSet::new();

    for peer in &nodes.peers {
        let number = peer.number.to_ne_bytes();
        if peer.link_addresses(family).next().is_none() {
            continue;
        }
        reachable.insert(peer.number);
        let fallback = nodes.fallback_address(peer, family);
        addresses.extend(fallback.map(|address| map_element(&number, &address_bytes(address))));
        live_peers.extend((!peer.seems_dead).then(|| set_element(&number)));
        macs.extend(peer.macs.iter().map(|mac| (*mac, number)));

        for (link, address) in peer.link_addresses(family) {
            let key = [link.to_ne_bytes(), number].concat();
            let is_verified = paths.verified.contains(&PeerHop::new(link, peer, family));
            hops.push(map_element(&key, &address_bytes(address)));
            live_hops.extend(peer.answers_on(link, family).then(|| set_element(&key)));
            verified.extend((peer.answers_on(link, family) && is_verified).then(|| set_element(&key)));
        }
    }

    let order = paths.search_order.iter().filter(|number| reachable.contains(number));
    let successors = std::iter::once(&0).chain(order.clone()).zip(order);
    let next_peers = successors.map(|(peer, next)| map_element(&peer.to_ne_bytes(), &next.to_ne_bytes()));
    let late_peers = nodes
        .peers
        .iter()
        .filter(|peer| peer.may_be_late)
        .map(|peer| peer.number);
    let probeable_peers = nodes.peers.iter().filter(|peer| peer.has_table).map(|peer| peer.number);
    let peers_by_mac = macs.iter().map(|(mac, number)| map_element(mac, number));

    [
        (PEERS_BY_MAC_MAP, peers_by_mac.collect()),
        (PEER_MACS_SET, macs.keys().map(|mac| set_element(mac)).collect()),
        (HOP_ADDRESSES_MAP, hops),
        (PEER_ADDRESSES_MAP, addresses),
        (LIVE_PEERS_SET, live_peers),
        (LIVE_HOPS_SET, live_hops),
        (VERIFIED_HOPS_SET, verified),
        (UNREACHABLE_PEERS_SET, u32_elements(&paths.unreachable)),
        (NEXT_PEER_MAP, next_peers.collect()),
        (NEXT_ON_LINK_MAP, next_on_link_elements(update, family)),
        (LATE_PEERS_SET, u32_elements(&late_peers.collect())),
        (PROBEABLE_PEERS_SET, u32_elements(&probeable_peers.collect())),
        (EXTERNAL_LINKS_SET, u32_elements(&nodes.links)),
        (LAN_LINKS_SET, u32_elements(&(&nodes.links | &nodes.ethernet_links))),
    ]
}

fn next_on_link_elements(update: &TableUpdate, family: Family) -> Vec<SetElement> {
    let mut elements = Vec::new();
    let mut last_on_link = BTreeMap::new();
    let find_peer = |number: &u32| update.nodes.peers.iter().find(|peer| peer.number == *number);
    for peer in update.paths.search_order.iter().filter_map(find_peer) {
        let is_steady = |link: &u32| !update.paths.returned.contains(&PeerHop::new(*link, peer, family));
        for link in peer.answering_links(family).filter(is_steady) {
            let previous = last_on_link.insert(link, peer.number).unwrap_or(0);
            let key = [link.to_ne_bytes(), previous.to_ne_bytes()].concat();
            elements.push(map_element(&key, &peer.number.to_ne_bytes()));
        }
    }
    elements
}

fn u32_elements(numbers: &BTreeSet<u32>) -> Vec<SetElement> {
    numbers.iter().map(|key| set_element(&key.to_ne_bytes())).collect()
}

fn slot_elements(update: &TableUpdate, family: Family) -> impl Iterator<Item = SetElement> {
    update.backends.iter().flat_map(move |(id, backends)| {
        let slots = slots::assign_slots(&update.nodes, backends, id.slot_count(), family);
        slots.into_iter().zip(0_u32..).filter_map(|(peer, slot)| {
            let key = [id.0.to_ne_bytes(), slot.to_ne_bytes()].concat();
            Some(map_element(&key, &peer?.number.to_ne_bytes()))
        })
    })
}
