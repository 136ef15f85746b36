//! The nftables table `purelb-ports`, which drops packets to VIP ports that no Service uses.
//!
//! Each IP family has a table like this, in `nft` syntax:
//!
//! ```text
//! table ip purelb-ports {
//!     set addresses { type ipv4_addr }
//!     set ports { type ipv4_addr . inet_proto . inet_service }
//!     set closed-ports { type ipv4_addr . inet_proto . inet_service }
//!     set unproxied { type ipv4_addr }
//!     set rounded { type ipv4_addr }
//!     set endpoints { type ipv4_addr . ipv4_addr }
//!     set nodes { type ipv4_addr }
//!     set client-links { type iface_index }
//!     chain prerouting {
//!         type filter hook prerouting priority -160; policy accept;
//!         ct state established,related accept
//!         iif @client-links ip saddr != @nodes ct state new jump from-outside
//!         ip daddr != @addresses accept
//!         ip daddr . meta l4proto . th dport @ports accept
//!         meta l4proto icmp accept
//!         iif lo accept
//!         ip saddr @nodes th dport 7934 accept      # the same for 7935
//!         fib daddr type local counter drop
//!     }
//!     chain from-outside {
//!         ct status confirmed return
//!         ip daddr . meta l4proto . th dport @closed-ports goto refuse
//!     }
//!     chain refuse {
//!         meta l4proto tcp reject with tcp reset
//!         reject
//!     }
//!     chain input {
//!         type filter hook input priority 200; policy accept;
//!         ip daddr != @addresses accept
//!         tcp flags ! syn accept
//!         ct status dnat accept
//!         ip saddr @nodes th dport 7934 accept      # the same for 7935
//!         ct state new ip daddr . meta l4proto . th dport @ports goto untranslated
//!         meta l4proto icmp accept
//!         iif lo accept
//!         ct state new counter drop
//!     }
//!     chain untranslated {
//!         ip daddr @unproxied accept
//!         iif lo meta l4proto tcp reject with tcp reset
//!         counter drop
//!     }
//!     chain translated {
//!         type filter hook prerouting priority -90; policy accept;
//!         iif lo accept
//!         ct state new ct status dnat ct original ip daddr @rounded
//!             ct original ip daddr . ip daddr != @endpoints counter drop
//!     }
//!
//!     map restricted { type ipv4_addr . inet_proto . inet_service : verdict }
//!     set unserved { type ipv4_addr . inet_proto . inet_service }
//!     chain clients {
//!         type filter hook prerouting priority -115; policy accept;
//!         ct status confirmed accept
//!         iif @client-links ip saddr != @nodes ip daddr . meta l4proto . th dport vmap @restricted
//!         meta protocol != @lease accept
//!         ip daddr . meta l4proto . th dport @unserved fib daddr type local goto refuse
//!     }
//!     chain own-clients {
//!         type filter hook output priority -115; policy accept;
//!         ct status confirmed accept
//!         meta protocol != @lease accept
//!         ip daddr . meta l4proto . th dport @unserved fib daddr type local goto refuse
//!     }
//!     chain ranges-0 {
//!         ip saddr 192.0.2.0/24 return
//!         drop
//!     }
//! }
//! ```
//!
//! Each port set has a sibling for each larger block size (see `port_blocks`), such as `ports-16`, and each rule
//! that uses them is repeated for the siblings. Only the [`LEASE`] expires, because a VIP can outlive its agent.
//!
//! `prerouting` runs after connection tracking, but before any NAT or redirection, including the rules for node ports
//! and host ports. The chain therefore sees the port that the client chose. It works equally with every kube-proxy
//! mode, with transparent proxies and with host-network Pods. `accept` ends only this chain, so the node's own firewall
//! still applies.
//!
//! The `fib` match limits the filter to VIPs that are on this node. Packets that the node merely routes, such as those
//! from its Pods, are filtered by the node that receives them. A VIP can be added between that match and the routing
//! decision, so `input` drops new connections to other ports too.
//!
//! `from-outside` needs connection tracking to spare open flows, and DSR runs directly after that. DSR therefore
//! forwards no new flows to a closed port, so that the node that receives them refuses them.
//!
//! `input` protects Service ports while kube-proxy has no rule for them yet. Connections then reach the node
//! untranslated, so a daemon that listens on the same port would accept them, even from outside the Service's source
//! ranges. A SYN from a client is dropped, so that its retransmission can match kube-proxy's rule once the rule exists.
//! A SYN from the node itself is refused with a reset instead. Conntrack has already confirmed that connection, so its
//! retransmissions would never be translated. The chain also protects the daemons whose ports lie in a block that was
//! rounded up.
//!
//! `translated` protects the node ports and host ports in such a block. NAT has sent those connections to a Pod that
//! isn't one of the VIP's endpoints. The chain exists only while a VIP's ports are rounded up.
//!
//! `clients` and `own-clients` act on nearly the same packets as kube-proxy's own filter does in nftables mode. They
//! exist only once a Service has needed them. `restricted` jumps to the chain for a Service's source ranges. It also
//! applies if the VIP is on another node, which makes it cover the flows that DSR has forwarded.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::*;
use linux::netfilter::table::*;
use linux::netfilter::uapi::{
    IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NF_INET_PRE_ROUTING,
};
use liveness::detector::DETECTOR_PORT;
use liveness::gossip::GOSSIP_PORT;

use super::port_blocks::{BLOCK_SIZES, PortBlock, port_mask};
use super::range_lists::{RangeList, RangeListId};
use super::{FilterChange, FilterElements, VipElement};
use crate::lease::{self, Lease};
use crate::owned_table::OwnedTable;

/// Tells the filter that an agent is still following the Services' endpoints. Without it, the filter leaves ports
/// without endpoints to kube-proxy, because their Pods may have returned. If the lease of a running agent expires, a
/// host port can answer for a Service without endpoints until the next renewal.
pub const LEASE: Lease = Lease {
    timeout: Duration::from_secs(3),
    port: 1,
};

const ADDRESSES_SET: &str = "addresses";
/// The sets of open and closed ports, in the order of [`BLOCK_SIZES`].
const OPEN_SETS: BlockSets = ["ports", "ports-16", "ports-256", "ports-4096"];
const CLOSED_SETS: BlockSets = [
    "closed-ports",
    "closed-ports-16",
    "closed-ports-256",
    "closed-ports-4096",
];
const RESTRICTED_MAPS: BlockSets = ["restricted", "restricted-16", "restricted-256", "restricted-4096"];
const UNSERVED_SETS: BlockSets = ["unserved", "unserved-16", "unserved-256", "unserved-4096"];
const NODES_SET: &str = "nodes";
const UNPROXIED_SET: &str = "unproxied";
const ROUNDED_SET: &str = "rounded";
const ENDPOINTS_SET: &str = "endpoints";
const CLIENT_LINKS_SET: &str = "client-links";
const PREROUTING_CHAIN: &str = "prerouting";
const FROM_OUTSIDE_CHAIN: &str = "from-outside";
const REFUSE_CHAIN: &str = "refuse";
const INPUT_CHAIN: &str = "input";
const UNTRANSLATED_CHAIN: &str = "untranslated";
const TRANSLATED_CHAIN: &str = "translated";
const CLIENTS_CHAIN: &str = "clients";
const OWN_CLIENTS_CHAIN: &str = "own-clients";

type BlockSets = [&'static str; BLOCK_SIZES.len()];

pub(super) const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Runs after connection tracking (-200) and before `mangle` (-150).
pub(super) const FILTER_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, -160);
/// Runs after DSR (-130) and the traffic counters (-120), so that they treat a connection as if kube-proxy had denied
/// it, and before destination NAT (-100).
const CLIENTS_PRIORITY: i32 = -115;
/// Runs after destination NAT (-100).
const TRANSLATED_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, -90);
/// Runs after IPVS has taken the packets that it serves. The IPVS hooks have priorities of up to 101.
pub(super) const INPUT_HOOK: ChainHook = ChainHook("filter", NF_INET_LOCAL_IN, 200);

/// The hooks in which the kernel can reject a packet. Elsewhere, the packet is dropped instead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResetSupport {
    AllHooks,
    /// Before Linux 5.9.
    InputOnly,
    /// The kernel lacks the `nft_reject` module.
    None,
}

/// Applies a change atomically.
///
/// # Errors
/// If the process lacks the required privileges, or the kernel lacks a required `nf_tables` feature. An update can also
/// fail if another program has changed the table.
pub fn apply(change: &FilterChange) -> io::Result<()> {
    write_with_best_resets(change, |resets| write_change(change, resets))
}

/// Calls `write` with less and less [`ResetSupport`] until it succeeds. An update adds no such rules, so it is tried once.
pub(super) fn write_with_best_resets(
    change: &FilterChange,
    write: impl Fn(ResetSupport) -> io::Result<()>,
) -> io::Result<()> {
    let result = write(ResetSupport::AllHooks);
    match change {
        FilterChange::Replace(_) => result
            .or_else(|_| write(ResetSupport::InputOnly))
            .or_else(|_| write(ResetSupport::None)),
        FilterChange::Update { .. } => result,
    }
}

fn write_change(change: &FilterChange, resets: ResetSupport) -> io::Result<()> {
    let mut batch = NftBatch::new();
    for family in FAMILIES {
        let table = OwnedTable::Ports.in_family(family);
        let added = match change {
            FilterChange::Replace(elements) => {
                table.delete_table(&mut batch);
                if !elements.families().contains(&family) {
                    continue;
                }
                create_table(table, resets, &mut batch);
                if elements.checks_endpoints() {
                    add_translated_chain(table, &mut batch);
                }
                if elements.checks_clients {
                    add_client_chains(table, &mut batch);
                }
                elements
            }
            FilterChange::Update { removed, added } => {
                for (set, elements) in encode_elements(removed, family) {
                    table.delete_elements(&mut batch, set, elements);
                }
                for (id, _) in range_lists(removed, family) {
                    table.flush_rules(&mut batch, Some(&ranges_chain(*id)));
                }
                added
            }
        };

        for (id, list) in range_lists(added, family) {
            add_ranges_chain(table, *id, list, &mut batch);
        }
        for (set, elements) in encode_elements(added, family) {
            table.add_elements(&mut batch, set, elements);
        }
    }
    batch.commit()
}

/// Returns the number of packets that the IPv4 and IPv6 tables have dropped, or `None` for a table that can't be read.
pub(super) fn read_dropped_packets(name: &'static str) -> [Option<u64>; 2] {
    FAMILIES.map(|family| {
        let table = NftTable::new(name, family);
        let read = |chain| parse_rule_counter(table.read_rules(chain).ok()?.last()?);
        let others: u64 = [INPUT_CHAIN, TRANSLATED_CHAIN].into_iter().filter_map(read).sum();
        Some(read(PREROUTING_CHAIN)? + read(UNTRANSLATED_CHAIN)? + others)
    })
}

fn create_table(table: NftTable, resets: ResetSupport, batch: &mut NftBatch) {
    table.add_table(batch);

    let address = table.address_type();
    let ports = CLOSED_SETS.into_iter().chain(UNSERVED_SETS);
    let sets = open_port_sets(table)
        .chain([(ROUNDED_SET, address)])
        .chain(ports.map(|name| (name, table.vip_port_type())))
        .chain([(ENDPOINTS_SET, NftDataType::concat(&[address, address]))])
        .chain([(CLIENT_LINKS_SET, NftDataType::INTERFACE_INDEX)]);
    let maps = RESTRICTED_MAPS.map(|name| SetSpec::new(name, table.vip_port_type(), Some(NftDataType::VERDICT)));
    for (id, set) in (1..).zip(sets.map(|(name, key)| SetSpec::new(name, key, None)).chain(maps)) {
        table.add_set(batch, id, set);
    }

    add_outside_chains(table, resets, batch);
    let check_outside = sequence([is_from_outside(table), has_ct_state(CT_NEW), jump(FROM_OUTSIDE_CHAIN)]);
    add_prerouting_chain(table, FILTER_HOOK, Some(check_outside), batch);
    add_input_chains(table, INPUT_HOOK, resets, batch);
}

/// The names and key types of the sets that [`add_prerouting_chain`] and [`add_input_chains`] use.
pub(super) fn open_port_sets(table: NftTable) -> impl Iterator<Item = (&'static str, NftDataType)> {
    let addresses = [ADDRESSES_SET, NODES_SET, UNPROXIED_SET].map(|name| (name, table.address_type()));
    addresses
        .into_iter()
        .chain(OPEN_SETS.map(|name| (name, table.vip_port_type())))
}

/// The rules are ordered so that the most common packets are accepted first. `first_check` is a rule for all packets
/// that aren't part of an open connection.
pub(super) fn add_prerouting_chain(
    table: NftTable,
    hook: ChainHook,
    first_check: Option<NftExpr>,
    batch: &mut NftBatch,
) {
    table.add_chain(batch, PREROUTING_CHAIN, Some(hook));
    rules! { table, batch, PREROUTING_CHAIN; has_ct_state(CT_ESTABLISHED | CT_RELATED), accept_packet(); }
    if let Some(rule) = first_check {
        rules! { table, batch, PREROUTING_CHAIN; rule; }
    }
    rules! { table, batch, PREROUTING_CHAIN;
        table.load_destination(KEY_REG), is_not_in_set(ADDRESSES_SET), accept_packet();
    }
    for is_open in port_matches(table, OPEN_SETS) {
        rules! { table, batch, PREROUTING_CHAIN; is_open, accept_packet(); }
    }
    accept_icmp_and_loopback(table, PREROUTING_CHAIN, batch);
    accept_agent_probes(table, PREROUTING_CHAIN, batch);
    rules! { table, batch, PREROUTING_CHAIN; is_local_destination(), rule_counter(), drop_packet(); }
}

fn accept_icmp_and_loopback(table: NftTable, chain: &str, batch: &mut NftBatch) {
    let icmp = match table.family {
        Family::V4 => IPPROTO_ICMP,
        Family::V6 => IPPROTO_ICMPV6,
    };
    rules! { table, batch, chain;
        is_protocol(icmp), accept_packet();
        is_from_link(LOOPBACK_IFINDEX), accept_packet();
    }
}

fn add_outside_chains(table: NftTable, resets: ResetSupport, batch: &mut NftBatch) {
    // A rejection makes a client try its other IP family or its next DNS server at once.
    table.add_chain(batch, REFUSE_CHAIN, None);
    if resets == ResetSupport::AllHooks {
        rules! { table, batch, REFUSE_CHAIN;
            is_protocol(IPPROTO_TCP), reject_with_tcp_reset();
            reject_with_port_unreachable(table.family);
        }
    } else {
        rules! { table, batch, REFUSE_CHAIN; drop_packet(); }
    }

    // An open UDP flow stays `new` until it gets a reply.
    table.add_chain(batch, FROM_OUTSIDE_CHAIN, None);
    rules! { table, batch, FROM_OUTSIDE_CHAIN; is_ct_confirmed(), return_to_caller(); }
    for is_closed in port_matches(table, CLOSED_SETS) {
        rules! { table, batch, FROM_OUTSIDE_CHAIN; is_closed, go_to(REFUSE_CHAIN); }
    }
}

pub(super) fn add_input_chains(table: NftTable, hook: ChainHook, resets: ResetSupport, batch: &mut NftBatch) {
    table.add_chain(batch, UNTRANSLATED_CHAIN, None);
    rules! { table, batch, UNTRANSLATED_CHAIN;
        table.load_destination(KEY_REG), is_in_set(UNPROXIED_SET), accept_packet();
    }
    if resets != ResetSupport::None {
        rules! { table, batch, UNTRANSLATED_CHAIN;
            is_from_link(LOOPBACK_IFINDEX), is_protocol(IPPROTO_TCP), reject_with_tcp_reset();
        }
    }
    rules! { table, batch, UNTRANSLATED_CHAIN; rule_counter(), drop_packet(); }

    table.add_chain(batch, INPUT_CHAIN, Some(hook));
    rules! { table, batch, INPUT_CHAIN;
        table.load_destination(KEY_REG), is_not_in_set(ADDRESSES_SET), accept_packet();
        // Let the kernel send a reset to a client whose connection no longer exists.
        is_tcp_without_syn(), accept_packet();
        is_ct_dnat(), accept_packet();
    }
    accept_agent_probes(table, INPUT_CHAIN, batch);
    for is_open in port_matches(table, OPEN_SETS) {
        rules! { table, batch, INPUT_CHAIN; has_ct_state(CT_NEW), is_open, go_to(UNTRANSLATED_CHAIN); }
    }
    accept_icmp_and_loopback(table, INPUT_CHAIN, batch);
    rules! { table, batch, INPUT_CHAIN; has_ct_state(CT_NEW), rule_counter(), drop_packet(); }
}

fn add_translated_chain(table: NftTable, batch: &mut NftBatch) {
    table.add_chain(batch, TRANSLATED_CHAIN, Some(TRANSLATED_HOOK));
    let load_vip = || load_original_destination(KEY_REG, table.family);
    rules! { table, batch, TRANSLATED_CHAIN;
        is_from_link(LOOPBACK_IFINDEX), accept_packet();
        has_ct_state(CT_NEW), is_ct_dnat(), load_vip(), is_in_set(ROUNDED_SET),
            load_vip(), table.load_destination(KEY_REG + table.address_registers()), is_not_in_set(ENDPOINTS_SET),
            rule_counter(), drop_packet();
    }
}

fn add_client_chains(table: NftTable, batch: &mut NftBatch) {
    LEASE.add_to(table, batch);
    for (chain, hook) in [
        (CLIENTS_CHAIN, NF_INET_PRE_ROUTING),
        (OWN_CLIENTS_CHAIN, NF_INET_LOCAL_OUT),
    ] {
        table.add_chain(batch, chain, Some(ChainHook("filter", hook, CLIENTS_PRIORITY)));
        rules! { table, batch, chain; is_ct_confirmed(), accept_packet(); }
    }

    // DSR's own messages are untracked, and NAT ignores them.
    for check_source in port_lookups(table, RESTRICTED_MAPS, apply_verdict_map) {
        rules! { table, batch, CLIENTS_CHAIN; has_ct_state(CT_NEW), is_from_outside(table), check_source; }
    }
    for chain in [CLIENTS_CHAIN, OWN_CLIENTS_CHAIN] {
        rules! { table, batch, chain; lease::is_expired(), accept_packet(); }
        for is_unserved in port_matches(table, UNSERVED_SETS) {
            rules! { table, batch, chain;
                has_ct_state(CT_NEW), is_unserved, is_local_destination(), go_to(REFUSE_CHAIN);
            }
        }
    }
}

/// Adds a list's chain, or fills it if an earlier update has left it empty.
fn add_ranges_chain(table: NftTable, id: RangeListId, list: &RangeList, batch: &mut NftBatch) {
    let chain = ranges_chain(id);
    table.add_chain(batch, &chain, None);
    for network in list.networks.iter() {
        let [mask, first] = [network.netmask(), network.network()].map(address_bytes);
        rules! { table, batch, chain;
            table.load_source(KEY_REG), bitwise(KEY_REG, &mask, &vec![0; mask.len()]),
                compare(KEY_REG, CmpOp::Equal, &first), return_to_caller();
        }
    }
    rules! { table, batch, chain; drop_packet(); }
}

fn ranges_chain(id: RangeListId) -> String {
    format!("ranges-{id}")
}

fn range_lists(elements: &FilterElements, family: Family) -> impl Iterator<Item = &(RangeListId, RangeList)> {
    elements
        .range_lists
        .iter()
        .filter(move |(_, list)| list.family == family)
}

/// Matches packets that come from neither a Pod nor a node.
fn is_from_outside(table: NftTable) -> NftExpr {
    let is_client_link = sequence([load_meta(KEY_REG, MetaKey::InputInterface), is_in_set(CLIENT_LINKS_SET)]);
    sequence([is_client_link, table.load_source(KEY_REG), is_not_in_set(NODES_SET)])
}

fn accept_agent_probes(table: NftTable, chain: &str, batch: &mut NftBatch) {
    for port in [GOSSIP_PORT, DETECTOR_PORT] {
        rules! { table, batch, chain;
            table.load_source(KEY_REG), is_in_set(NODES_SET), has_destination_port(port), accept_packet();
        }
    }
}

/// Yields one expression for each of `sets`, which matches if the set has the block of the packet's VIP and port.
fn port_matches(table: NftTable, sets: BlockSets) -> impl Iterator<Item = NftExpr> {
    port_lookups(table, sets, is_in_set)
}

/// Yields one expression for each of `sets`, which runs `lookup` for the block of the packet's VIP and port.
fn port_lookups(table: NftTable, sets: BlockSets, lookup: fn(&str) -> NftExpr) -> impl Iterator<Item = NftExpr> {
    let port = KEY_REG + table.address_registers() + 1;
    sets.into_iter().zip(BLOCK_SIZES).map(move |(set, size)| {
        let to_first_port = (size > 1).then(|| bitwise(port, &port_mask(size).to_be_bytes(), &[0; 2]));
        sequence([table.load_vip_port(KEY_REG), sequence(to_first_port), lookup(set)])
    })
}

/// Encodes one IP family's elements, grouped by set name.
pub(super) fn encode_elements(elements: &FilterElements, family: Family) -> Vec<(&'static str, LazyElements<'_>)> {
    let nodes = elements.nodes.iter().filter(move |ip| Family::of(**ip) == family);
    let links = elements.client_links.iter().filter(move |(other, _)| *other == family);
    let mut sets: Vec<(_, LazyElements<'_>)> = vec![
        (NODES_SET, Box::new(nodes.map(|ip| set_element(&address_bytes(*ip))))),
        (
            CLIENT_LINKS_SET,
            Box::new(links.map(|(_, link)| set_element(&link.to_ne_bytes()))),
        ),
    ];

    let vips = elements.vips.iter().filter(|(vip, _)| Family::of(*vip) == family);
    let used_sets: BTreeSet<&str> = vips.filter_map(|(_, element)| set_of(*element)).collect();
    for set in used_sets {
        let is_in_set =
            move |(vip, element): &&(IpAddr, _)| Family::of(*vip) == family && set_of(*element) == Some(set);
        let members = elements.vips.iter().filter(is_in_set);
        sets.push((
            set,
            Box::new(members.map(|(vip, element)| encode_element(*vip, *element))),
        ));
    }
    sets
}

fn set_of(element: VipElement) -> Option<&'static str> {
    let by_size = |sets: BlockSets, block: PortBlock| {
        let (set, _) = sets
            .into_iter()
            .zip(BLOCK_SIZES)
            .find(|(_, size)| *size == block.size)?;
        Some(set)
    };
    match element {
        VipElement::Filtered => Some(ADDRESSES_SET),
        VipElement::Unproxied => Some(UNPROXIED_SET),
        VipElement::Rounded => Some(ROUNDED_SET),
        VipElement::Endpoint(_) => Some(ENDPOINTS_SET),
        VipElement::Open(block) => by_size(OPEN_SETS, block),
        VipElement::Closed(block) => by_size(CLOSED_SETS, block),
        VipElement::Restricted(block, ..) => by_size(RESTRICTED_MAPS, block),
        VipElement::Unserved(block) => by_size(UNSERVED_SETS, block),
    }
}

fn encode_element(vip: IpAddr, element: VipElement) -> SetElement {
    let block_key = |block: PortBlock| vip_port_key(vip, block.protocol, block.first);
    match element {
        VipElement::Filtered | VipElement::Unproxied | VipElement::Rounded => set_element(&address_bytes(vip)),
        VipElement::Endpoint(endpoint) => set_element(&[address_bytes(vip), address_bytes(endpoint)].concat()),
        VipElement::Open(block) | VipElement::Closed(block) | VipElement::Unserved(block) => {
            set_element(&block_key(block))
        }
        VipElement::Restricted(block, list, _) => jump_element(&block_key(block), &ranges_chain(list)),
    }
}
