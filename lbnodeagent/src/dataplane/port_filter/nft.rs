//! The nftables table `purelb-ports`, which drops packets to VIP ports that no Service uses.
//!
//! Each IP family has a table like this, in `nft` syntax:
//!
//! ```text
//! table ip purelb-ports {
//!     set addresses { type ipv4_addr; timeout 15m }
//!     set ports { type ipv4_addr . inet_proto . inet_service }
//!     set nodes { type ipv4_addr }
//!     set unproxied { type ipv4_addr }
//!     chain prerouting {
//!         type filter hook prerouting priority -160; policy accept;
//!         ct state established,related accept
//!         ip daddr != @addresses accept
//!         ip daddr . meta l4proto . th dport @ports accept
//!         meta l4proto icmp accept
//!         iif lo accept
//!         ip saddr @nodes th dport 7934 accept      # the same for 7935
//!         fib daddr type local counter drop
//!     }
//!     chain input {
//!         type filter hook input priority 200; policy accept;
//!         ip daddr != @addresses accept
//!         ip daddr @unproxied accept
//!         tcp flags ! syn accept
//!         ct status dnat accept
//!         iif lo meta l4proto tcp ct state new ip daddr . meta l4proto . th dport @ports reject with tcp reset
//!         ct state new ip daddr . meta l4proto . th dport @ports counter drop
//!     }
//! }
//! ```
//!
//! `prerouting` runs after connection tracking, but before any NAT or redirection, including the rules for node ports
//! and host ports. The chain therefore sees the port that the client chose. It works equally with every kube-proxy
//! mode, with transparent proxies and with host-network Pods. `accept` ends only this chain, so the node's own firewall
//! still applies.
//!
//! The `fib` match limits the filter to VIPs that are on this node. Packets that the node merely routes, such as those
//! from its Pods, are filtered by the node that receives them.
//!
//! `input` protects Service ports while kube-proxy has no rule for them yet. Connections then reach the node
//! untranslated, so a daemon that listens on the same port would accept them, even from outside the Service's source
//! ranges. A SYN from a client is dropped, so that its retransmission can match kube-proxy's rule once the rule exists.
//! A SYN from the node itself is refused with a reset instead. Conntrack has already confirmed that connection, so its
//! retransmissions would never be translated.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::{FilterChange, FilterElements};
use crate::dataplane::netfilter::NftBatch;
use crate::dataplane::netfilter::expr::*;
use crate::dataplane::netfilter::table::*;
use crate::dataplane::netfilter::uapi::{
    IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP, NF_INET_LOCAL_IN, NF_INET_PRE_ROUTING,
};
use crate::dataplane::owned_table::OwnedTable;
use crate::liveness::detector::DETECTOR_PORT;
use crate::liveness::members::GOSSIP_PORT;

const ADDRESSES_SET: &str = "addresses";
const PORTS_SET: &str = "ports";
const NODES_SET: &str = "nodes";
const UNPROXIED_SET: &str = "unproxied";
const INPUT_CHAIN: &str = "input";
const PREROUTING_CHAIN: &str = "prerouting";

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Runs after connection tracking (-200) and before `mangle` (-150).
const FILTER_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, -160);
/// Runs after IPVS has taken the packets that it serves. The IPVS hooks have priorities of up to 101.
const INPUT_HOOK: ChainHook = ChainHook("filter", NF_INET_LOCAL_IN, 200);

/// The handling of a TCP connection from the node itself if kube-proxy hasn't translated it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnConnections {
    Refused,
    /// The fallback if the kernel lacks the `nft_reject` module.
    Dropped,
}

/// Applies a change atomically. The VIP elements expire after `timeout`.
///
/// # Errors
/// If the process lacks the required privileges, or the kernel lacks a required `nf_tables` feature. An update can also
/// fail if another program has changed the table.
pub fn apply(change: &FilterChange, timeout: Duration) -> io::Result<()> {
    write_change(change, timeout, OwnConnections::Refused).or_else(|error| match change {
        FilterChange::Replace(_) => write_change(change, timeout, OwnConnections::Dropped),
        FilterChange::Update { .. } => Err(error),
    })
}

fn write_change(change: &FilterChange, timeout: Duration, own_connections: OwnConnections) -> io::Result<()> {
    let mut batch = NftBatch::new();
    for family in FAMILIES {
        let table = OwnedTable::Ports.in_family(family);
        let added = match change {
            FilterChange::Replace(elements) => {
                table.delete_table(&mut batch);
                if !elements.addresses.iter().any(|ip| Family::of(*ip) == family) {
                    continue;
                }
                create_table(table, timeout, own_connections, &mut batch);
                elements
            }
            FilterChange::Update { removed, added } => {
                for (set, elements) in encode_elements(removed, family) {
                    table.delete_elements(&mut batch, set, elements);
                }
                added
            }
        };

        for (set, elements) in encode_elements(added, family) {
            table.add_elements(&mut batch, set, elements);
        }
    }
    batch.commit()
}

/// Returns the number of packets that the IPv4 and IPv6 tables have dropped, or `None` for a table that can't be read.
pub(super) fn read_dropped_packets() -> [Option<u64>; 2] {
    FAMILIES.map(|family| {
        let table = OwnedTable::Ports.in_family(family);
        let read = |chain| parse_rule_counter(table.read_rules(chain).ok()?.last()?);
        // Agents older than 0.3 wrote the table without an `input` chain.
        Some(read(PREROUTING_CHAIN)? + read(INPUT_CHAIN).unwrap_or(0))
    })
}

fn create_table(table: NftTable, timeout: Duration, own_connections: OwnConnections, batch: &mut NftBatch) {
    table.add_table(batch);

    // Only the VIPs get a timeout. If a port expired before its VIP, the filter would close that port.
    let address = table.address_type();
    let vips = SetSpec::new(ADDRESSES_SET, address, None).with_timeout(timeout);
    table.add_set(batch, 1, vips);
    table.add_set(batch, 2, SetSpec::new(PORTS_SET, table.vip_port_type(), None));
    table.add_set(batch, 3, SetSpec::new(NODES_SET, address, None));
    table.add_set(batch, 4, SetSpec::new(UNPROXIED_SET, address, None));

    add_prerouting_chain(table, batch);
    add_input_chain(table, own_connections, batch);
}

/// The rules are ordered so that the most common packets are accepted first.
fn add_prerouting_chain(table: NftTable, batch: &mut NftBatch) {
    let icmp = match table.family {
        Family::V4 => IPPROTO_ICMP,
        Family::V6 => IPPROTO_ICMPV6,
    };
    table.add_chain(batch, PREROUTING_CHAIN, Some(FILTER_HOOK));
    rules! { table, batch, PREROUTING_CHAIN;
        has_ct_state(CT_ESTABLISHED | CT_RELATED), accept_packet();
        table.load_destination(KEY_REG), is_not_in_set(ADDRESSES_SET), accept_packet();
        table.load_vip_port(KEY_REG), is_in_set(PORTS_SET), accept_packet();
        is_protocol(icmp), accept_packet();
        has_meta(KEY_REG, MetaKey::InputInterface, &LOOPBACK_IFINDEX.to_ne_bytes()), accept_packet();
        // Agents probe each other on these ports.
        table.load_source(KEY_REG), is_in_set(NODES_SET), has_destination_port(GOSSIP_PORT), accept_packet();
        table.load_source(KEY_REG), is_in_set(NODES_SET), has_destination_port(DETECTOR_PORT), accept_packet();
        is_local_destination(), rule_counter(), drop_packet();
    }
}

fn add_input_chain(table: NftTable, own_connections: OwnConnections, batch: &mut NftBatch) {
    table.add_chain(batch, INPUT_CHAIN, Some(INPUT_HOOK));
    rules! { table, batch, INPUT_CHAIN;
        table.load_destination(KEY_REG), is_not_in_set(ADDRESSES_SET), accept_packet();
        table.load_destination(KEY_REG), is_in_set(UNPROXIED_SET), accept_packet();
        // Let the kernel send a reset to a client whose connection no longer exists.
        is_tcp_without_syn(), accept_packet();
        is_ct_dnat(), accept_packet();
    }

    let is_untranslated = sequence([has_ct_state(CT_NEW), table.load_vip_port(KEY_REG), is_in_set(PORTS_SET)]);
    if own_connections == OwnConnections::Refused {
        rules! { table, batch, INPUT_CHAIN;
            is_from_link(LOOPBACK_IFINDEX), is_protocol(IPPROTO_TCP), is_untranslated.clone(), reject_with_tcp_reset();
        }
    }
    rules! { table, batch, INPUT_CHAIN; is_untranslated, rule_counter(), drop_packet(); }
}

/// Encodes one IP family's elements, grouped by set name.
fn encode_elements(elements: &FilterElements, family: Family) -> [(&'static str, LazyElements<'_>); 4] {
    let ports = elements
        .ports
        .iter()
        .filter(move |(ip, _)| Family::of(*ip) == family)
        .map(|(ip, (protocol, port))| set_element(&vip_port_key(*ip, *protocol, *port)));
    [
        (ADDRESSES_SET, address_elements(&elements.addresses, family)),
        (PORTS_SET, Box::new(ports)),
        (NODES_SET, address_elements(&elements.nodes, family)),
        (UNPROXIED_SET, address_elements(&elements.unproxied, family)),
    ]
}

fn address_elements(ips: &[IpAddr], family: Family) -> LazyElements<'_> {
    let in_family = ips.iter().filter(move |ip| Family::of(**ip) == family);
    Box::new(in_family.map(|ip| set_element(&address_bytes(*ip))))
}
