//! The nftables table `purelb-tunnel`, which keeps the tunnel's port from opening anything. VXLAN has no authentication.
//!
//! ```text
//! table ip purelb-tunnel {
//!     chain prerouting {                                # before all other chains
//!         iif != "purelb-tunnel" accept
//!         ip daddr @addresses accept
//!         ip daddr != 169.254.80.1 drop                 # the destination of probes
//!         ip saddr 192.0.2.1 fib saddr oif != 0 counter name entered
//!     }
//!     chain routed-input {                              # the same in routed-forward
//!         iif "purelb-tunnel" ip daddr 169.254.80.1 counter name passed drop
//!     }
//!     chain input {
//!         udp dport 7940 ct status dnat drop
//!         udp dport 7940 ip daddr NODE_IP ip saddr @nodes iif @uplinks accept
//!         udp dport 7940 ip saddr NODE_IP iif lo accept
//!         udp dport 7940 drop
//!     }
//!     chain routed-forward {
//!         udp dport 7940 ip daddr @nodes drop
//!     }
//!     chain postrouting {                               # before source NAT
//!         udp dport 7940 ip daddr @nodes ip saddr != NODE_IP drop
//!     }
//! }
//! ```
//!
//! The rules for the port exist in each IP family in which a link listens.
//!
//! A Pod's packets leave its node with the node's IP, so the sending node must stop them. `nodes` therefore lists only
//! the nodes that have this table too. No element expires, because the link outlives its agent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::CmpOp::{Equal, NotEqual};
use linux::netfilter::expr::*;
use linux::netfilter::table::*;
use linux::netfilter::uapi::{
    IPPROTO_UDP, NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING,
};

use super::FAMILIES;
use super::addresses::{LOCAL_INDEX, TUNNEL_PORT, next_hop};
use super::config::{TunnelConfig, VxlanLink};
use crate::owned_table::OwnedTable;

const VIPS_SET: &str = "addresses";
const NODES_SET: &str = "nodes";
const SENDERS_MAP: &str = "senders";
const UPLINKS_SET: &str = "uplinks";
/// The [filter probes](super::filter_probe) that have left the link, and those that the kernel has then routed.
const COUNTERS: [&str; 2] = ["entered", "passed"];

const PREROUTING_CHAIN: &str = "prerouting";
const ROUTED_INPUT_CHAIN: &str = "routed-input";
const ROUTED_FORWARD_CHAIN: &str = "routed-forward";
const CARRIER_CHAIN: &str = "from-carrier";
const INPUT_CHAIN: &str = "input";
const POSTROUTING_CHAIN: &str = "postrouting";

/// Runs before defragmentation (-400), and before any firewall.
const FIRST_PRIORITY: i32 = -1100;
/// Runs after IPVS (up to 101), which may serve the same port on a VIP.
const INPUT_HOOK: ChainHook = ChainHook("filter", NF_INET_LOCAL_IN, 200);
/// Runs before source NAT (100).
const POSTROUTING_HOOK: ChainHook = ChainHook("filter", NF_INET_POST_ROUTING, 90);

/// The source of filter probes: a documentation address, which a node reaches by its default route, like a client.
pub(super) fn filter_probe_source(family: Family) -> IpAddr {
    match family {
        Family::V4 => [192, 0, 2, 1].into(),
        Family::V6 => [0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1].into(),
    }
}

/// Replaces the table atomically. Each link comes with its index.
pub(super) fn replace(
    config: &TunnelConfig,
    (index, tunnel): (u32, &VxlanLink),
    carrier: Option<(u32, &VxlanLink)>,
) -> io::Result<()> {
    let mut batch = NftBatch::new();
    let [ipv4, ipv6] = FAMILIES.map(|family| OwnedTable::Tunnel.in_family(family));
    for table in [ipv4, ipv6] {
        table.delete_table(&mut batch);
        table.add_table(&mut batch);
        table.add_set(&mut batch, 1, SetSpec::new(VIPS_SET, table.address_type(), None));
        table.add_elements(&mut batch, VIPS_SET, address_elements(config.vips.iter(), table.family));
        add_inner_chains(table, index, &mut batch);
    }

    let uplinks = &config.link.local.uplinks;
    if let Some((carrier_index, carrier)) = carrier {
        add_outer_chains(ipv6, carrier, uplinks, &mut batch);
        add_outer_chains(ipv4, tunnel, &[carrier_index].into(), &mut batch);
        add_carrier_chain(ipv4, carrier_index, tunnel, &mut batch);
    } else {
        add_outer_chains(ipv4, tunnel, uplinks, &mut batch);
    }
    batch.commit()
}

pub(super) fn update_vips(previous: &BTreeSet<IpAddr>, desired: &BTreeSet<IpAddr>) -> io::Result<()> {
    let mut batch = NftBatch::new();
    for family in FAMILIES {
        let table = OwnedTable::Tunnel.in_family(family);
        table.delete_elements(
            &mut batch,
            VIPS_SET,
            address_elements(previous.difference(desired), family),
        );
        table.add_elements(
            &mut batch,
            VIPS_SET,
            address_elements(desired.difference(previous), family),
        );
    }
    batch.commit()
}

/// Deletes the table. A kernel that doesn't have it gets no transaction.
pub(super) fn remove() -> io::Result<()> {
    let exists = |family| {
        matches!(
            OwnedTable::Tunnel.in_family(family).read_handle_and_flags(),
            Ok(Some(_))
        )
    };
    if FAMILIES.into_iter().any(exists) {
        OwnedTable::Tunnel.delete()?;
    }
    Ok(())
}

/// Reads the [`COUNTERS`].
pub(super) fn read_filter_counters(family: Family) -> io::Result<[u64; 2]> {
    let mut values = [0; 2];
    OwnedTable::Tunnel.in_family(family).read_counters(|name, packets| {
        for (value, _) in values.iter_mut().zip(COUNTERS).filter(|(_, counter)| *counter == name) {
            *value = packets;
        }
    })?;
    Ok(values)
}

/// Adds the rules for the packets that leave the link.
fn add_inner_chains(table: NftTable, link: u32, batch: &mut NftBatch) {
    let [entered, passed] = COUNTERS;
    for counter in COUNTERS {
        table.add_counter(batch, counter);
    }
    let probe_target = next_hop(LOCAL_INDEX, table.family);
    let is_filter_probe = compare_source(table, Equal, filter_probe_source(table.family));

    let hook = |hook| Some(ChainHook("filter", hook, FIRST_PRIORITY));
    table.add_chain(batch, PREROUTING_CHAIN, hook(NF_INET_PRE_ROUTING));
    rules! { table, batch, PREROUTING_CHAIN;
        load_meta(KEY_REG, MetaKey::InputInterface), compare(KEY_REG, NotEqual, &link.to_ne_bytes()), accept_packet();
        table.load_destination(KEY_REG), is_in_set(VIPS_SET), accept_packet();
        compare_destination(table, NotEqual, probe_target), drop_packet();
        // Without a route to the probe's source, even a loose filter drops it.
        is_filter_probe, has_route_to_source(), named_counter(entered);
    }

    for (chain, number) in [
        (ROUTED_INPUT_CHAIN, NF_INET_LOCAL_IN),
        (ROUTED_FORWARD_CHAIN, NF_INET_FORWARD),
    ] {
        table.add_chain(batch, chain, hook(number));
        rules! { table, batch, chain;
            is_from_link(link), compare_destination(table, Equal, probe_target), named_counter(passed), drop_packet();
        }
    }
}

/// Adds the rules for the tunnel's UDP port.
fn add_outer_chains(table: NftTable, link: &VxlanLink, uplinks: &BTreeSet<u32>, batch: &mut NftBatch) {
    let nodes: BTreeSet<IpAddr> = link.remotes.iter().map(|remote| remote.address).collect();
    let uplinks = uplinks.iter().map(|index| set_element(&index.to_ne_bytes()));
    table.add_set(batch, 2, SetSpec::new(NODES_SET, table.address_type(), None));
    table.add_set(batch, 3, SetSpec::new(UPLINKS_SET, NftDataType::INTERFACE_INDEX, None));
    table.add_elements(batch, NODES_SET, address_elements(nodes.iter(), table.family));
    table.add_elements(batch, UPLINKS_SET, uplinks);

    let node_ip = link.source;
    let is_to_node = || sequence([is_to_port(), table.load_destination(KEY_REG), is_in_set(NODES_SET)]);
    table.add_chain(batch, INPUT_CHAIN, Some(INPUT_HOOK));
    rules! { table, batch, INPUT_CHAIN;
        // A sender's guard doesn't stop a Pod's packet to another port or address, such as a Service's.
        is_to_port(), is_ct_dnat(), drop_packet();
        is_to_port(), compare_destination(table, Equal, node_ip), table.load_source(KEY_REG), is_in_set(NODES_SET),
            load_meta(KEY_REG, MetaKey::InputInterface), is_in_set(UPLINKS_SET), accept_packet();
        is_to_port(), compare_source(table, Equal, node_ip), is_from_link(LOOPBACK_IFINDEX), accept_packet();
        is_to_port(), drop_packet();
    }

    // IPVS sends packets on without the `forward` hook, so both rules are needed.
    rules! { table, batch, ROUTED_FORWARD_CHAIN; is_to_node(), drop_packet(); }
    table.add_chain(batch, POSTROUTING_CHAIN, Some(POSTROUTING_HOOK));
    rules! { table, batch, POSTROUTING_CHAIN; is_to_node(), compare_source(table, NotEqual, node_ip), drop_packet(); }
}

/// Adds the rules that pass the packets from the carrier link to the tunnel's port, and nowhere else. They arrive with the
/// sender's own names for both nodes, which are replaced with this node's names.
fn add_carrier_chain(table: NftTable, carrier: u32, tunnel: &VxlanLink, batch: &mut NftBatch) {
    const SOURCE_MAC_OFFSET: u32 = 6;
    const ADDRESSES_OFFSET: u32 = 12;

    let senders: BTreeMap<_, _> = tunnel.remotes.iter().map(|it| (it.mac, it.address)).collect();
    let senders = senders.iter().map(|(mac, ip)| map_element(mac, &address_bytes(*ip)));
    let map = SetSpec::new(SENDERS_MAP, NftDataType::MAC_ADDRESS, Some(table.address_type()));
    table.add_set(batch, 4, map);
    table.add_elements(batch, SENDERS_MAP, senders);

    let hook = ChainHook("filter", NF_INET_PRE_ROUTING, FIRST_PRIORITY);
    table.add_chain(batch, CARRIER_CHAIN, Some(hook));
    rules! { table, batch, CARRIER_CHAIN;
        is_from_link(carrier), load_payload(KEY_REG, PacketHeader::Link, SOURCE_MAC_OFFSET, 6),
            lookup_map(SENDERS_MAP, VALUE_REG), write_ip_header(VALUE_REG, table.family, ADDRESSES_OFFSET, 4),
            load_constant(VALUE_REG, &address_bytes(tunnel.source)),
            write_ip_header(VALUE_REG, table.family, ADDRESSES_OFFSET + 4, 4), accept_packet();
        is_from_link(carrier), drop_packet();
    }
    rules! { table, batch, ROUTED_INPUT_CHAIN;
        is_from_link(carrier), is_to_port(), accept_packet();
        is_from_link(carrier), drop_packet();
    }
    rules! { table, batch, ROUTED_FORWARD_CHAIN; is_from_link(carrier), drop_packet(); }
}

fn is_to_port() -> NftExpr {
    sequence([is_protocol(IPPROTO_UDP), has_destination_port(TUNNEL_PORT)])
}

fn compare_source(table: NftTable, op: CmpOp, ip: IpAddr) -> NftExpr {
    sequence([table.load_source(KEY_REG), compare(KEY_REG, op, &address_bytes(ip))])
}

fn compare_destination(table: NftTable, op: CmpOp, ip: IpAddr) -> NftExpr {
    sequence([
        table.load_destination(KEY_REG),
        compare(KEY_REG, op, &address_bytes(ip)),
    ])
}

fn address_elements<'a>(addresses: impl Iterator<Item = &'a IpAddr> + 'a, family: Family) -> LazyElements<'a> {
    let in_family = addresses.filter(move |ip| Family::of(**ip) == family);
    Box::new(in_family.map(|ip| set_element(&address_bytes(*ip))))
}
