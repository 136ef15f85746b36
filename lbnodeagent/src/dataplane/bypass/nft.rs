//! The kernel's side: a table in `nf_tables` that sends new connections to living Pods.
//!
//! For each family, in the language of `nft`:
//!
//! ```text
//! table ip purelb-bypass {
//!     map living { type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service; timeout 1m
//!         elements = { 10.31.188.64 . tcp . 80 . 0x20000 : 10.244.1.2 . 8080, 10.31.188.64 . tcp . 80 . 0x20001 : 10.244.12.2 . 8080 } }
//!     set dead { type ipv4_addr . inet_proto . inet_service . ipv4_addr; timeout 1m
//!         elements = { 10.31.188.64 . tcp . 80 . 10.244.11.2 } }
//!     set gone { type ipv4_addr . inet_proto . inet_service . ipv4_addr; timeout 1m }
//!     chain prerouting {
//!         type nat hook prerouting priority -105; policy accept;
//!         meta mark set meta mark | 0x4000 dnat to ip daddr . meta l4proto . th dport . numgen random mod 2 offset 131072 map @living
//!     }
//!     chain forward {
//!         type filter hook forward priority -5; policy accept;
//!         tcp flags ! syn TO @gone counter reject with tcp reset
//!         ct state new TO @dead counter drop
//!     }
//! }
//! ```
//!
//! TO is `ct original ip daddr . meta l4proto . ct original proto-dst . ip daddr`: the port of the VIP and the Pod. The port is a part of
//! it since Services may share a VIP, and the author of one must not decide about Pods of another.
//!
//! The first chain that translates a connection wins: this one comes before kube-proxy's, which then masquerades by the mark.
//! There is a rule for each number of living Pods. That number is also the upper half of the last part of the map's key, so that
//! one look-up is enough for ten thousand Services. Only later segments of a connection are reset. The first one is dropped before
//! connection tracking keeps the connection, so its repetition gets another Pod. Elements expire if the agent does not renew them.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::{BypassedPorts, PortPods, VipPort};
use crate::dataplane::netfilter::table::{
    ChainHook, NEW, NftTable, OF_PROTOCOL, PORT, PROTOCOL, SetSpec, address_bytes, count_here, drop_packet,
    has_ct_state, is_in_set, is_tcp_without_syn, joined, meta, original, pod_elements, port_key, set_element,
};
use crate::dataplane::netfilter::{
    Batch, NFT_MSG_GETRULE, attribute, be32, dump, expression, find_attribute, is_ipvs_mode, parse_attributes,
    parse_u32, protocol, register,
};

const TABLE_NAME: &[u8] = b"purelb-bypass\0";
const LIVE_PODS_MAP: &[u8] = b"living\0";
const DEAD_PODS_SET: &[u8] = b"dead\0";
const RESET_PODS_SET: &[u8] = b"gone\0";
const PREROUTING_CHAIN: &[u8] = b"prerouting\0";
const FORWARD_CHAIN: &[u8] = b"forward\0";
/// kube-proxy's default mark for packets to masquerade (`--iptables-masquerade-bit`).
const DEFAULT_MASQUERADE_MARK: u32 = 0x4000;

/// The bits of a packet's mark by which this node's kube-proxy masquerades. None if no kube-proxy translates by `nf_tables` or iptables
/// here, as in mode IPVS, or if eBPF replaces it.
pub fn masquerade_mark(family: Family) -> Option<u32> {
    if is_ipvs_mode() {
        return None;
    }
    // In mode nftables only older releases have a chain that sets the mark; all have the one that masquerades and clears it.
    let read = [
        (&b"kube-proxy\0"[..], &b"masquerading\0"[..]),
        (b"nat\0", b"KUBE-MARK-MASQ\0"),
    ];
    let found = read.into_iter().find_map(|(table, chain)| {
        let mut rules = Vec::new();
        let of = [attribute(1, table), attribute(2, chain)];
        dump(NFT_MSG_GETRULE, protocol(family), &of, |rule| {
            rules.push(parse_mark(rule))
        })
        .ok()?;
        (!rules.is_empty()).then(|| rules.into_iter().flatten().next().unwrap_or(DEFAULT_MASQUERADE_MARK))
    });
    found.or_else(|| has_legacy_nat_table(family).then_some(DEFAULT_MASQUERADE_MARK))
}

/// Whether the legacy iptables translate here. Their rules cannot be listed through `nf_tables`.
fn has_legacy_nat_table(family: Family) -> bool {
    let names = match family {
        Family::V4 => "/proc/net/ip_tables_names",
        Family::V6 => "/proc/net/ip6_tables_names",
    };
    std::fs::read_to_string(names).is_ok_and(|names| names.lines().any(|name| name == "nat"))
}

/// The bits that a rule sets in the mark.
fn parse_mark(rule: &[u8]) -> Option<u32> {
    let expressions = parse_attributes(find_attribute(rule, &[4])?);
    let mut data = expressions
        .filter_map(|(_, expression)| Some((find_attribute(expression, &[1])?, find_attribute(expression, &[2])?)));
    data.find_map(|(name, data)| match name {
        // `struct xt_mark_tginfo2`: the mark, then the mask.
        b"target\0" if find_attribute(data, &[1]).is_some_and(|name| name == b"MARK\0") => {
            parse_u32(find_attribute(data, &[3])?)
        }
        // Clears some bits of the mark, then sets or inverts these.
        b"bitwise\0" => parse_u32(find_attribute(data, &[5, 1])?).filter(|bits| *bits != 0),
        _ => None,
    })
}

/// Replaces the table by one for these ports, whose elements last for `timeout`; or removes it if there are no ports. `marks` are the bits
/// by which kube-proxy masquerades; a family without them gets no table. The kernel does all of it or nothing.
/// Returns the families that have a table now.
///
/// # Errors
/// If the right to do so, or a part of `nf_tables`, is missing.
pub fn replace_tables(
    bypassed: &BypassedPorts,
    marks: impl Fn(Family) -> Option<u32>,
    timeout: Duration,
) -> io::Result<Vec<Family>> {
    let mut batch = Batch::new();
    let mut written_families = Vec::new();
    for family in [Family::V4, Family::V6] {
        let table = NftTable {
            name: TABLE_NAME,
            family,
        };
        table.delete_table(&mut batch);
        if bypassed.keys().any(|port| Family::of(port.vip) == family)
            && let Some(mark) = marks(family)
        {
            FamilyTable { table, mark, timeout }.create(bypassed, &mut batch);
            written_families.push(family);
        }
    }
    batch.commit()?;
    Ok(written_families)
}

/// Picks some of the Pods of a port.
type PodSelector = fn(&PortPods) -> &[IpAddr];

/// The table of one family.
struct FamilyTable {
    table: NftTable,
    mark: u32,
    timeout: Duration,
}

impl FamilyTable {
    fn create(&self, bypassed: &BypassedPorts, batch: &mut Batch) {
        let (table, timeout) = (self.table, self.timeout);
        let ports = || bypassed.iter().filter(|(port, _)| Family::of(port.vip) == table.family);
        table.add_table(batch);
        let (address, length) = table.address_type();
        let set = |name, number, key, value| SetSpec {
            name,
            number,
            key,
            value,
            timeout,
            room: None,
        };
        let (slot, place) = table.pod_map_types();
        table.add_set(batch, &set(LIVE_PODS_MAP, 1, slot, Some(place)));
        table.add_elements(
            batch,
            LIVE_PODS_MAP,
            ports().flat_map(|(port, pods)| pod_elements(&vip_port_key(port), &pods.live)),
        );
        let pod = (joined(&[address, PROTOCOL, PORT, address]), 2 * length + 8);
        let lost: [(u32, &'static [u8], PodSelector); 2] = [
            (2, DEAD_PODS_SET, |pods| &pods.dead),
            (3, RESET_PODS_SET, |pods| &pods.resetting),
        ];
        for (number, name, lost) in lost {
            table.add_set(batch, &set(name, number, pod, None));
            let pods = ports().flat_map(|(port, pods)| lost(pods).iter().map(move |pod| (port, *pod)));
            let pods = pods.map(|(port, pod)| set_element(&[vip_port_key(port), address_bytes(pod)].concat(), None));
            table.add_elements(batch, name, pods);
        }
        let hook = |kind, number, priority| ChainHook { kind, number, priority };
        table.add_chain(batch, PREROUTING_CHAIN, Some(hook(b"nat\0", 0, -105)));
        table.add_chain(batch, FORWARD_CHAIN, Some(hook(b"filter\0", 2, -5)));
        let counts: BTreeSet<usize> = ports().map(|(_, pods)| pods.live.len()).collect();
        for count in counts.into_iter().filter(|count| *count > 0) {
            table.add_rule(
                batch,
                PREROUTING_CHAIN,
                &table.dnat_to_pod(LIVE_PODS_MAP, count, self.mark),
            );
        }
        table.add_rule(batch, FORWARD_CHAIN, &self.reset_rule());
        table.add_rule(batch, FORWARD_CHAIN, &self.drop_new_rule());
    }

    /// Goes on if the connection came to a port of a VIP and goes to one of its Pods in this set.
    fn is_to_pod_in(&self, set: &[u8]) -> Vec<u8> {
        let width = self.table.address_registers();
        let [vip, protocol, port, pod] = [0, width, width + 1, width + 2].map(register);
        let address = match self.table.family {
            Family::V4 => 20,
            Family::V6 => 22,
        };
        [
            original(vip, address),
            meta(protocol, OF_PROTOCOL),
            original(port, 12),
            self.table.load_destination(pod),
            is_in_set(set, vip),
        ]
        .concat()
    }

    fn drop_new_rule(&self) -> [Vec<u8>; 4] {
        [
            has_ct_state(NEW),
            self.is_to_pod_in(DEAD_PODS_SET),
            count_here(),
            drop_packet(),
        ]
    }

    fn reset_rule(&self) -> [Vec<u8>; 4] {
        // NFT_REJECT_TCP_RST is 1.
        let reject = expression(b"reject\0", &[be32(1, 1), attribute(2, &[0])]);
        [
            is_tcp_without_syn(),
            self.is_to_pod_in(RESET_PODS_SET),
            count_here(),
            reject,
        ]
    }
}

/// A port of a VIP as the first part of a key.
fn vip_port_key(vip_port: &VipPort) -> Vec<u8> {
    [
        &address_bytes(vip_port.vip)[..],
        &[vip_port.protocol, 0, 0, 0],
        &port_key(vip_port.port),
    ]
    .concat()
}
