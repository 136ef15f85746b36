//! The nftables table `purelb-bypass`, which sends new connections to live Pods.
//!
//! Each IP family has a table like this, in `nft` syntax:
//!
//! ```text
//! table ip purelb-bypass {
//!     map living { type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service; timeout 1m
//!         elements = { 10.31.188.64 . tcp . 80 . 0x20000 : 10.244.1.2 . 8080,
//!                      10.31.188.64 . tcp . 80 . 0x20001 : 10.244.12.2 . 8080 } }
//!     set dead { type ipv4_addr . inet_proto . inet_service . ipv4_addr; timeout 1m
//!         elements = { 10.31.188.64 . tcp . 80 . 10.244.11.2 } }
//!     set gone { type ipv4_addr . inet_proto . inet_service . ipv4_addr; timeout 1m }
//!     chain prerouting {
//!         type nat hook prerouting priority -105; policy accept;
//!         meta mark set meta mark | 0x4000
//!             dnat to ip daddr . meta l4proto . th dport . numgen random mod 2 offset 131072 map @living
//!     }
//!     chain forward {
//!         type filter hook forward priority -5; policy accept;
//!         tcp flags ! syn TO @gone counter reject with tcp reset
//!         tcp flags ! syn ct state new TO @dead counter reject with tcp reset
//!         ct state new TO @dead counter drop
//!     }
//! }
//! ```
//!
//! `TO` stands for `ct original ip daddr . meta l4proto . ct original proto-dst . ip daddr`, which is the VIP port and
//! the Pod. The key includes the port because Services can share a VIP, and one Service's author must not be able to
//! affect another Service's Pods.
//!
//! Only the first chain that translates a connection has any effect, so `prerouting` runs before kube-proxy's chain. It
//! also sets the mark that makes kube-proxy masquerade the connection. Ports with the same number of live Pods share
//! one rule. That number is stored in the upper 16 bits of the map key's last field, so all Services can share one map.
//!
//! If a connection's first packet is headed for a dead Pod, it is dropped before conntrack confirms the entry. The
//! retransmission can then be sent to another Pod. Only TCP segments without the SYN flag trigger a reset.
//!
//! Set elements expire unless the agent renews them.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::*;
use linux::netfilter::table::*;
use linux::netfilter::uapi::{NF_INET_FORWARD, NF_INET_PRE_ROUTING};

use super::{BypassedPorts, DeadPodsGetter, VipPort};
use crate::owned_table::OwnedTable;

const LIVE_PODS_MAP: &str = "living";
const DEAD_PODS_SET: &str = "dead";
const RESET_PODS_SET: &str = "gone";
const PREROUTING_CHAIN: &str = "prerouting";
const FORWARD_CHAIN: &str = "forward";
const PREROUTING_HOOK: ChainHook = ChainHook("nat", NF_INET_PRE_ROUTING, -105);
const FORWARD_HOOK: ChainHook = ChainHook("filter", NF_INET_FORWARD, -5);

/// Atomically replaces the bypass tables, and returns the IP families that now have a table. Elements expire after
/// `timeout`. `marks` returns kube-proxy's masquerade mark for a family. A family gets a table only if it has both
/// bypassed ports and a masquerade mark.
///
/// # Errors
/// If the process lacks the required privileges, or the kernel lacks a required `nf_tables` feature.
pub fn replace_tables(
    bypassed: &BypassedPorts,
    marks: impl Fn(Family) -> Option<u32>,
    timeout: Duration,
) -> io::Result<Vec<Family>> {
    let mut batch = NftBatch::new();
    let mut written_families = Vec::new();

    for family in [Family::V4, Family::V6] {
        let table = OwnedTable::Bypass.in_family(family);
        table.delete_table(&mut batch);

        let mut ports = bypassed.clone();
        ports.retain(|port, _| Family::of(port.vip) == family);
        if !ports.is_empty()
            && let Some(mark) = marks(family)
        {
            table.add_table(&mut batch);
            add_pod_sets(table, &ports, timeout, &mut batch);
            add_chains(table, &ports, mark, &mut batch);
            written_families.push(family);
        }
    }

    batch.commit()?;
    Ok(written_families)
}

fn add_pod_sets(table: NftTable, ports: &BypassedPorts, timeout: Duration, batch: &mut NftBatch) {
    let port_key = |port: &VipPort| vip_port_key(port.vip, port.protocol, port.port);

    table.add_set(batch, 1, table.pod_map(LIVE_PODS_MAP).with_timeout(timeout));
    let live = ports
        .iter()
        .map(|(port, pods)| pod_elements(&port_key(port), &pods.live));
    table.add_elements(batch, LIVE_PODS_MAP, live.flatten());

    let address = table.address_type();
    let key_type = NftDataType::concat(&[address, NftDataType::PROTOCOL, NftDataType::PORT, address]);
    let selectors: [DeadPodsGetter; 2] = [|pods| &pods.dead, |pods| &pods.resetting];
    for ((id, set), select) in [(2, DEAD_PODS_SET), (3, RESET_PODS_SET)].into_iter().zip(selectors) {
        table.add_set(batch, id, SetSpec::new(set, key_type, None).with_timeout(timeout));
        let keys = super::select_pods(ports, select).map(|(port, pod)| [port_key(&port), address_bytes(pod)].concat());
        table.add_elements(batch, set, keys.map(|key| set_element(&key)));
    }
}

fn add_chains(table: NftTable, ports: &BypassedPorts, mark: u32, batch: &mut NftBatch) {
    table.add_chain(batch, PREROUTING_CHAIN, Some(PREROUTING_HOOK));
    table.add_chain(batch, FORWARD_CHAIN, Some(FORWARD_HOOK));

    let pod_counts: BTreeSet<usize> = ports.values().map(|pods| pods.live.len()).collect();
    for count in pod_counts.into_iter().filter(|count| *count > 0) {
        rules! { table, batch, PREROUTING_CHAIN; table.dnat_to_pod(LIVE_PODS_MAP, count, mark); }
    }

    rules! { table, batch, FORWARD_CHAIN;
        is_tcp_without_syn(), load_pod_key(table), is_in_set(RESET_PODS_SET), rule_counter(), reject_with_tcp_reset();
        // A non-SYN segment that is new to conntrack belongs to a connection that was opened through another node.
        // Reset the connection, because a live Pod wouldn't recognise it either.
        is_tcp_without_syn(), has_ct_state(CT_NEW), load_pod_key(table), is_in_set(DEAD_PODS_SET), rule_counter(),
            reject_with_tcp_reset();
        has_ct_state(CT_NEW), load_pod_key(table), is_in_set(DEAD_PODS_SET), rule_counter(), drop_packet();
    }
}

/// Loads the lookup key for the dead Pod sets: the connection's original VIP port, and the Pod that it was translated
/// to.
fn load_pod_key(table: NftTable) -> NftExpr {
    let after_vip = KEY_REG + table.address_registers();
    sequence([
        load_original_destination(KEY_REG, table.family),
        load_meta(after_vip, MetaKey::L4Protocol),
        load_original_port(after_vip + 1),
        table.load_destination(after_vip + 2),
    ])
}
