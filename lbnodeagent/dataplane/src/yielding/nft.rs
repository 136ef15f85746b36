//! The nftables tables `purelb-yield`. The `arp` and `ip6` tables yield VIPs. These are the rules for ARP:
//!
//! ```text
//! chain input {
//!     announcement, lease expired, from @peers, for @vips or @yielded: update @yielded
//!     request, lease expired, not unicast from @peers, for @yielded: drop
//! }
//! chain output {
//!     request, lease expired, from @yielded: take the source from @sources, or drop
//! }
//! ```
//!
//! A peer's unicast requests are still answered, because its failure detector would take the node for dead. The node's
//! own requests must not come from a yielded VIP, because they would point the neighbours back to this node.
//!
//! The `ip` and `ip6` tables also filter the peers' [exit probes](liveness::agent_exit).

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crds::Family;
use linux::neighbor::NeighborAnnouncer;
use linux::netfilter::expr::*;
use linux::netfilter::table::{ChainHook, NftDataType, NftTable, SetSpec, address_bytes, map_element, set_element};
use linux::netfilter::uapi::*;
use linux::netfilter::{NftBatch, parse_address};
use liveness::agent_exit::{CONTROL_PORT, PROBE_PORT};
use liveness::gossip::GOSSIP_PORT;
use liveness::timers::YIELD_LEASE_TIMEOUT;

use super::{YieldChange, YieldElements};
use crate::lease::{self, BEFORE_FIREWALLS, Lease};
use crate::owned_table::OwnedTable;

/// If the lease of a running agent expires, its node yields only to real announcements of peers, and only until the
/// next renewal or table check.
const LEASE: Lease = Lease {
    timeout: YIELD_LEASE_TIMEOUT,
    port: 2,
};
/// This outlasts a VIP's default lifetime. The new owner's periodic announcements extend it for permanent VIPs.
const YIELD_TIMEOUT: Duration = Duration::from_mins(20);
const MAX_SET_SIZE: u32 = 1 << 16;

const VIPS_SET: &str = "vips";
const YIELDED_SET: &str = "yielded";
const PEERS_SET: &str = "peers";
/// The IPv6 addresses of the peers that have just probed this node.
const PROBERS_SET: &str = "probers";
const SOURCES_MAP: &str = "sources";
const INPUT_CHAIN: &str = "input";
const OUTPUT_CHAIN: &str = "output";

fn neighbor_tables() -> [NftTable; 2] {
    let table = OwnedTable::Yield;
    [NftTable::for_arp(table.into()), table.in_family(Family::V6)]
}

fn all_tables() -> [NftTable; 3] {
    let [arp, ipv6] = neighbor_tables();
    [arp, OwnedTable::Yield.in_family(Family::V4), ipv6]
}

/// Renews the lease while the kernel has the table. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct YieldLease(Arc<AtomicBool>);

impl YieldLease {
    pub fn set_active(&self, is_active: bool) {
        self.0.store(is_active, Ordering::Relaxed);
    }

    /// Renews the lease until the future is dropped.
    pub async fn renew_forever(self, socket: Arc<NeighborAnnouncer>) {
        loop {
            if self.0.load(Ordering::Relaxed) {
                for table in all_tables() {
                    LEASE.renew(&socket, table);
                }
            }
            tokio::time::sleep(LEASE.renew_interval()).await;
        }
    }
}

/// Applies a change to all three tables, or to none.
pub fn apply(change: &YieldChange) -> io::Result<()> {
    let mut batch = NftBatch::new();
    let added = match change {
        YieldChange::Remove => {
            for table in all_tables() {
                table.delete_table(&mut batch);
            }
            return batch.commit();
        }
        YieldChange::Replace(elements) => {
            create_tables(&mut batch);
            elements
        }
        YieldChange::Update { removed, added } => {
            for table in neighbor_tables() {
                for (set, keys) in encode_keys(removed, table.family) {
                    table.delete_elements(&mut batch, set, Box::new(keys.iter().map(|key| set_element(key))));
                }
            }
            added
        }
    };

    for table in neighbor_tables() {
        let [vips, peers, _] = encode_keys(added, table.family);
        for (set, keys) in [vips, peers] {
            table.add_elements(&mut batch, set, keys.iter().map(|key| set_element(key)));
        }
        let vips = added.vips.iter().filter(|(vip, _)| Family::of(**vip) == table.family);
        let sources =
            vips.filter_map(|(vip, source)| Some(map_element(&address_bytes(*vip), &address_bytes((*source)?))));
        table.add_elements(&mut batch, SOURCES_MAP, sources);
    }
    batch.commit()
}

fn encode_keys(elements: &YieldElements, family: Family) -> [(&'static str, Vec<Vec<u8>>); 3] {
    let vips = elements.vips.iter().filter(|(vip, _)| Family::of(**vip) == family);
    let numbered = vips.clone().filter(|(_, source)| source.is_some());
    [
        (VIPS_SET, vips.map(|(vip, _)| address_bytes(*vip)).collect()),
        (PEERS_SET, elements.peers.iter().map(|mac| mac.to_vec()).collect()),
        (SOURCES_MAP, numbered.map(|(vip, _)| address_bytes(*vip)).collect()),
    ]
}

/// Counts the rules of the `arp` table, and the yielded VIPs. The count is part of the fingerprint, so that an agent
/// that resumes after a pause replaces the table. Its node would otherwise yield those VIPs again in the next pause.
pub(crate) fn count_entries() -> io::Result<usize> {
    let [arp, _] = neighbor_tables();
    let mut count = arp.read_rules(INPUT_CHAIN)?.len();
    if count > 0 {
        count += read_yielded()?.len();
    }
    Ok(count)
}

/// Reads the VIPs that peers have announced while the lease was expired.
pub fn read_yielded() -> io::Result<BTreeSet<IpAddr>> {
    let mut vips = BTreeSet::new();
    for table in neighbor_tables() {
        linux::ignore_not_found(table.read_elements(YIELDED_SET, |key, _| vips.extend(parse_address(key))))?;
    }
    Ok(vips)
}

fn create_tables(batch: &mut NftBatch) {
    for table in all_tables() {
        table.delete_table(batch);
        table.add_table(batch);
        LEASE.add_to(table, batch);

        let hook = if table.is_arp() { NF_ARP_IN } else { NF_INET_LOCAL_IN };
        table.add_chain(
            batch,
            INPUT_CHAIN,
            Some(ChainHook("filter", hook, BEFORE_FIREWALLS + 1)),
        );
        if !table.is_arp() {
            let is_from = |port: u16| {
                let ports = [port.to_be_bytes(), GOSSIP_PORT.to_be_bytes()];
                let has_ports = has_payload(KEY_REG, PacketHeader::Transport, 0, ports.as_flattened());
                sequence([is_protocol(IPPROTO_TCP), has_ports])
            };
            rules! { table, batch, INPUT_CHAIN;
                is_from(CONTROL_PORT), drop_packet();
                is_from(PROBE_PORT), lease::is_valid(), drop_packet();
            }
        }
    }
    for table in neighbor_tables() {
        add_neighbor_rules(table, batch);
    }
}

/// The parts of ARP (RFC 826) or neighbour discovery (RFC 4861) packets that the rules read.
struct NeighborFields {
    is_request: NftExpr,
    is_reply: NftExpr,
    load_source: NftExpr,
    output_hook: u32,
}

impl NeighborFields {
    fn new(table: NftTable) -> Self {
        if table.is_arp() {
            let has_operation = |operation| has_payload(SCRATCH_REG, PacketHeader::Network, 6, &[0, operation]);
            return Self {
                is_request: has_operation(1),
                is_reply: has_operation(2),
                load_source: load_payload(KEY_REG, PacketHeader::Network, 14, 4),
                output_hook: NF_ARP_OUT,
            };
        }

        let has_type = |kind| {
            let has_kind = has_payload(SCRATCH_REG, PacketHeader::Transport, 0, &[kind]);
            sequence([is_protocol(IPPROTO_ICMPV6), has_kind])
        };
        Self {
            is_request: has_type(135),
            is_reply: has_type(136),
            load_source: table.load_source(KEY_REG),
            output_hook: NF_INET_LOCAL_OUT,
        }
    }
}

fn add_neighbor_rules(table: NftTable, batch: &mut NftBatch) {
    let address = table.address_type();
    let yielded = SetSpec::new(YIELDED_SET, address, None).with_timeout(YIELD_TIMEOUT);
    let sets = [
        SetSpec::new(VIPS_SET, address, None).with_timeout(OwnedTable::Yield.element_timeout()),
        yielded.with_dynamic_size(MAX_SET_SIZE),
        SetSpec::new(PEERS_SET, NftDataType::MAC_ADDRESS, None),
        SetSpec::new(SOURCES_MAP, address, Some(address)),
    ];
    for (id, set) in (1..).zip(sets) {
        table.add_set(batch, id, set);
    }

    let fields = NeighborFields::new(table);
    let is_unicast = |op| {
        sequence([
            load_meta(KEY_REG, MetaKey::PacketType),
            compare(KEY_REG, op, &[PACKET_HOST]),
        ])
    };
    let is_from_peer = sequence([
        has_meta(KEY_REG, MetaKey::InputInterfaceType, &ARPHRD_ETHER.to_ne_bytes()),
        load_payload(KEY_REG, PacketHeader::Link, 6, 6),
        is_in_set(PEERS_SET),
    ]);
    let is_from = |set| sequence([fields.load_source.clone(), is_in_set(set)]);
    let is_request = sequence([fields.is_request, lease::is_expired()]);
    let is_reply = sequence([fields.is_reply, lease::is_expired()]);
    let is_announcement = sequence([is_reply.clone(), is_unicast(CmpOp::NotEqual), is_from_peer.clone()]);

    for set in [VIPS_SET, YIELDED_SET] {
        rules! { table, batch, INPUT_CHAIN;
            is_announcement.clone(), is_from(set), fields.load_source.clone(), update_set(YIELDED_SET, None);
        }
    }

    let hook = ChainHook("filter", fields.output_hook, BEFORE_FIREWALLS);
    table.add_chain(batch, OUTPUT_CHAIN, Some(hook));
    let is_peers_probe = sequence([is_request.clone(), is_unicast(CmpOp::Equal), is_from_peer]);
    if table.is_arp() {
        let load_target = load_payload(KEY_REG, PacketHeader::Network, 24, 4);
        rules! { table, batch, INPUT_CHAIN;
            is_peers_probe, accept_packet();
            is_request.clone(), load_target, is_in_set(YIELDED_SET), drop_packet();
        }
    } else {
        // This drops the reply instead, because `nft` couldn't load a saved rule that reads a solicitation's target.
        let probers = SetSpec::new(PROBERS_SET, address, None).with_timeout(LEASE.timeout);
        table.add_set(batch, 5, probers.with_dynamic_size(MAX_SET_SIZE));
        rules! { table, batch, INPUT_CHAIN; is_peers_probe, table.load_source(KEY_REG), update_set(PROBERS_SET, None); }
        rules! { table, batch, OUTPUT_CHAIN;
            is_reply, is_from(YIELDED_SET), table.load_destination(KEY_REG), is_not_in_set(PROBERS_SET), drop_packet();
        }
    }
    rules! { table, batch, OUTPUT_CHAIN;
        is_request.clone(), is_from(YIELDED_SET), fields.load_source.clone(), lookup_map(SOURCES_MAP, VALUE_REG),
            write_neighbor_source(VALUE_REG, table.family), accept_packet();
        is_request, is_from(YIELDED_SET), drop_packet();
    }
}
