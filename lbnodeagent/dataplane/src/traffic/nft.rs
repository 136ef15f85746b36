//! The nftables table `purelb-traffic`, which counts packets but never changes or drops them.
//!
//! Each IP family has its own table. The listing shows the IPv4 table in `nft` syntax. `TO` stands for
//! `ip daddr . meta l4proto . th dport`, and `FROM` stands for `ip saddr . meta l4proto . th sport`.
//!
//! ```text
//! chain prerouting {
//!     type filter hook prerouting priority -120
//!     TO != @ports accept
//!     iif lo accept
//!     ip saddr 192.0.0.8 accept
//!     add @received { TO counter } ct state new goto new-flow
//! }
//! chain new-flow {
//!     ct status confirmed accept
//!     tcp flags ! syn accept
//!     meta pkttype other accept
//!     add @attempts { TO counter }
//! }
//! chain postrouting {
//!     type filter hook postrouting priority 120
//!     FROM != @received accept
//!     oif lo accept
//!     ip daddr 192.0.0.8 accept
//!     add @sent { FROM counter } tcp flags syn,ack / syn,ack add @answered { FROM counter }
//!     tcp flags rst / rst tcp sequence 0 add @refused { FROM counter }
//! }
//! ```
//!
//! `prerouting` runs after DSR has forwarded the packets that other nodes serve, and before kube-proxy translates the
//! destination. `postrouting` runs after a reply's source has been translated back to the VIP.
//!
//! Probes aren't counted. This agent's probes use the loopback interface. Other nodes' DSR probes come from 192.0.0.8,
//! and can reach a Pod if this node hasn't written its DSR table yet.
//!
//! A port is added to the other counter sets only if it fits in `received`, so it is counted either fully or not at
//! all. Counters have no timeout. If a counter expired and was recreated between two readings, the agent couldn't tell
//! that it had restarted from 0.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crds::Family;
use crds::traffic::TrafficCounts;
use linux::netfilter::expr::*;
use linux::netfilter::table::*;
use linux::netfilter::uapi::{NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING};
use linux::netfilter::{NftBatch, parse_address};

use super::history::MAX_ACTIVE_PORTS;
use super::ports::{Port, VipPort};
use crate::dsr::probe_source;
use crate::owned_table::TableFingerprint;

const TABLE_NAME: &str = "purelb-traffic";
const TABLES: [NftTable; 2] = [
    NftTable::new(TABLE_NAME, Family::V4),
    NftTable::new(TABLE_NAME, Family::V6),
];
const PORTS_SET: &str = "ports";
const PREROUTING_CHAIN: &str = "prerouting";
const NEW_FLOW_CHAIN: &str = "new-flow";
const POSTROUTING_CHAIN: &str = "postrouting";

const PREROUTING_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, -120);
const POSTROUTING_HOOK: ChainHook = ChainHook("filter", NF_INET_POST_ROUTING, 120);

type CountField = fn(&mut TrafficCounts) -> &mut u64;

/// The counter sets, in the order in which they are read. `attempts` comes first, so that the SYN-ACK and reset counts
/// include the replies to those attempts.
const COUNTER_SETS: [(&str, CounterUnit, CountField); 5] = [
    ("attempts", CounterUnit::Packets, |counts| &mut counts.attempts),
    ("answered", CounterUnit::Packets, |counts| &mut counts.answered),
    ("refused", CounterUnit::Packets, |counts| &mut counts.refused),
    ("sent", CounterUnit::Bytes, |counts| &mut counts.sent_bytes),
    ("received", CounterUnit::Bytes, |counts| &mut counts.received_bytes),
];

/// This process's view of the IPv4 and IPv6 counter tables.
#[derive(Debug)]
pub(super) struct TrafficTables {
    ports: BTreeSet<VipPort>,
    families: BTreeSet<Family>,
    fingerprint: TableFingerprint,
    /// The counter values from the last read.
    counts: BTreeMap<VipPort, TrafficCounts>,
    /// The ports that have had traffic since the last call to [`Self::remove_idle_counters`].
    active_ports: BTreeSet<VipPort>,
}

impl TrafficTables {
    /// Deletes any existing tables, and returns an empty state.
    pub(super) fn reset() -> io::Result<Self> {
        delete_tables()?;
        Ok(Self {
            ports: BTreeSet::new(),
            families: BTreeSet::new(),
            fingerprint: TableFingerprint::default(),
            counts: BTreeMap::new(),
            active_ports: BTreeSet::new(),
        })
    }

    /// Replaces the set of counted ports. An IP family's table is created when its first port is added.
    pub(super) fn set_ports(&mut self, ports: BTreeSet<VipPort>) -> io::Result<()> {
        if ports == self.ports {
            return Ok(());
        }

        let mut batch = NftBatch::new();
        for table in TABLES {
            if ports.iter().any(|key| Family::of(key.vip) == table.family) && self.families.insert(table.family) {
                create_table(table, &mut batch);
            }
            table.delete_elements(&mut batch, PORTS_SET, encode_keys(table, self.ports.difference(&ports)));
            table.add_elements(&mut batch, PORTS_SET, encode_keys(table, ports.difference(&self.ports)));
        }
        delete_counters(&mut self.counts, &ports, &mut batch);
        batch.commit()?;

        self.ports = ports;
        self.fingerprint = TableFingerprint::read(TABLE_NAME, PREROUTING_CHAIN)?;
        Ok(())
    }

    /// Reads the counters, and returns each port's traffic since the last call. Ports without traffic are omitted.
    pub(super) fn read_increase(&mut self) -> io::Result<BTreeMap<VipPort, TrafficCounts>> {
        // A netlink dump can miss elements while a set grows, so start from the previous counts.
        let mut counts = self.counts.clone();
        for table in TABLES.iter().filter(|table| self.families.contains(&table.family)) {
            for (set, unit, field) in COUNTER_SETS {
                table.read_element_counters(set, unit, |key, count| {
                    if let Some(key) = parse_key(key) {
                        *field(counts.entry(key).or_default()) = count;
                    }
                })?;
            }
        }
        // If another program has restored a saved ruleset, the counters contain stale values.
        if TableFingerprint::read(TABLE_NAME, PREROUTING_CHAIN)? != self.fingerprint {
            return Err(io::Error::other("another program has changed the table"));
        }

        let mut increase = counts.clone();
        increase.retain(|key, count| {
            *count = count.zip_with(self.counts.get(key).copied().unwrap_or_default(), u64::saturating_sub);
            !count.is_zero()
        });
        self.counts = counts;
        self.active_ports.extend(increase.keys());
        Ok(increase)
    }

    /// Deletes the counters for ports that have had no traffic since the last call.
    pub(super) fn remove_idle_counters(&mut self) -> io::Result<()> {
        let mut batch = NftBatch::new();
        delete_counters(&mut self.counts, &std::mem::take(&mut self.active_ports), &mut batch);
        batch.commit()
    }

    pub(super) fn is_full(&self) -> bool {
        let ipv4 = self.counts.keys().filter(|key| key.vip.is_ipv4()).count();
        ipv4.max(self.counts.len() - ipv4) >= MAX_ACTIVE_PORTS.into()
    }
}

/// Deletes the counter tables. Leaves the ruleset untouched if they don't exist.
pub(super) fn delete_tables() -> io::Result<()> {
    let mut batch = NftBatch::new();
    for table in TABLES {
        if table.read_handle_and_flags()?.is_some() {
            table.delete_table(&mut batch);
        }
    }
    batch.commit()
}

fn delete_counters(counts: &mut BTreeMap<VipPort, TrafficCounts>, except: &BTreeSet<VipPort>, batch: &mut NftBatch) {
    let mut deleted: Vec<_> = counts.extract_if(.., |key, _| !except.contains(key)).collect();
    for table in TABLES {
        for (set, _, field) in COUNTER_SETS {
            let existing = deleted
                .iter_mut()
                .filter_map(|(key, count)| (*field(count) > 0).then_some(&*key));
            table.delete_elements(batch, set, encode_keys(table, existing));
        }
    }
}

fn create_table(table: NftTable, batch: &mut NftBatch) {
    let key = table.vip_port_type();
    table.add_table(batch);
    table.add_set(batch, 1, SetSpec::new(PORTS_SET, key, None));
    for (id, (set, ..)) in (2..).zip(COUNTER_SETS) {
        table.add_set(
            batch,
            id,
            SetSpec::new(set, key, None).with_dynamic_size(MAX_ACTIVE_PORTS.into()),
        );
    }
    table.add_chain(batch, PREROUTING_CHAIN, Some(PREROUTING_HOOK));
    table.add_chain(batch, NEW_FLOW_CHAIN, None);
    table.add_chain(batch, POSTROUTING_CHAIN, Some(POSTROUTING_HOOK));

    let is_probe = || compare(KEY_REG, CmpOp::Equal, &address_bytes(probe_source(table.family)));
    let count_request = |set| sequence([table.load_vip_port(KEY_REG), count_in_set(set)]);
    let count_reply = |set| sequence([table.load_reply_vip_port(KEY_REG), count_in_set(set)]);
    rules! { table, batch, PREROUTING_CHAIN;
        table.load_vip_port(KEY_REG), is_not_in_set(PORTS_SET), accept_packet();
        is_from_link(LOOPBACK_IFINDEX), accept_packet();
        table.load_source(KEY_REG), is_probe(), accept_packet();
        count_request("received"), has_ct_state(CT_NEW), go_to(NEW_FLOW_CHAIN);
    }
    rules! { table, batch, NEW_FLOW_CHAIN;
        is_ct_confirmed(), accept_packet();
        // After a failover, conntrack sees established connections as new. Don't count them as connection attempts.
        is_tcp_without_syn(), accept_packet();
        // The flow only crosses a bridge on this node.
        is_for_other_host(), accept_packet();
        count_request("attempts");
    }
    rules! { table, batch, POSTROUTING_CHAIN;
        table.load_reply_vip_port(KEY_REG), is_not_in_set("received"), accept_packet();
        is_to_link(LOOPBACK_IFINDEX), accept_packet();
        table.load_destination(KEY_REG), is_probe(), accept_packet();
        count_reply("sent"), is_tcp_syn_ack(), count_reply("answered");
        is_tcp_refusal(), count_reply("refused");
    }
}

fn encode_keys<'a>(table: NftTable, keys: impl Iterator<Item = &'a VipPort> + 'a) -> LazyElements<'a> {
    Box::new(
        keys.filter(move |key| Family::of(key.vip) == table.family)
            .map(|key| set_element(&vip_port_key(key.vip, key.port.protocol, key.port.number))),
    )
}

fn parse_key(key: &[u8]) -> Option<VipPort> {
    let (address, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
    let number = u16::from_be_bytes([high, low]);
    Some(VipPort {
        vip: parse_address(address)?,
        port: Port { number, protocol },
    })
}
