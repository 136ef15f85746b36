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

use super::{Pods, Port, Wanted};
use crate::dataplane::netfilter::table::{
    Hook, NEW, OF_PROTOCOL, PORT, PROTOCOL, Set, Table, continues, count_here, drop_it, element, has_state, is_in,
    joined, meta, octets, original, pods_of, port,
};
use crate::dataplane::netfilter::{
    Batch, GET_RULE, attribute, attributes, be32, expression, find, is_ipvs, list, number, protocol, register,
};

const TABLE: &[u8] = b"purelb-bypass\0";
const LIVING: &[u8] = b"living\0";
const DEAD: &[u8] = b"dead\0";
const GONE: &[u8] = b"gone\0";
const PREROUTING: &[u8] = b"prerouting\0";
const FORWARD: &[u8] = b"forward\0";
/// kube-proxy's default mark for packets to masquerade (`--iptables-masquerade-bit`).
const MASQUERADE: u32 = 0x4000;

/// The bits of a packet's mark by which this node's kube-proxy masquerades. None if no kube-proxy translates by `nf_tables` or iptables
/// here, as in mode IPVS, or if eBPF replaces it.
pub fn masquerade(family: Family) -> Option<u32> {
    if is_ipvs() {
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
        list(GET_RULE, protocol(family), &of, |rule| rules.push(mark_of(rule))).ok()?;
        (!rules.is_empty()).then(|| rules.into_iter().flatten().next().unwrap_or(MASQUERADE))
    });
    found.or_else(|| is_legacy(family).then_some(MASQUERADE))
}

/// Whether the legacy iptables translate here. Their rules cannot be listed through `nf_tables`.
fn is_legacy(family: Family) -> bool {
    let names = match family {
        Family::V4 => "/proc/net/ip_tables_names",
        Family::V6 => "/proc/net/ip6_tables_names",
    };
    std::fs::read_to_string(names).is_ok_and(|names| names.lines().any(|name| name == "nat"))
}

/// The bits that a rule sets in the mark.
fn mark_of(rule: &[u8]) -> Option<u32> {
    let expressions = attributes(find(rule, &[4])?);
    let mut data = expressions.filter_map(|(_, expression)| Some((find(expression, &[1])?, find(expression, &[2])?)));
    data.find_map(|(name, data)| match name {
        // `struct xt_mark_tginfo2`: the mark, then the mask.
        b"target\0" if find(data, &[1]).is_some_and(|name| name == b"MARK\0") => number(find(data, &[3])?),
        // Clears some bits of the mark, then sets or inverts these.
        b"bitwise\0" => number(find(data, &[5, 1])?).filter(|bits| *bits != 0),
        _ => None,
    })
}

/// Replaces the table by one for these ports, whose elements last for `timeout`; or removes it if there are no ports. `marks` are the bits
/// by which kube-proxy masquerades; a family without them gets no table. The kernel does all of it or nothing.
/// Returns the families that have a table now.
///
/// # Errors
/// If the right to do so, or a part of `nf_tables`, is missing.
pub fn replace(wanted: &Wanted, marks: impl Fn(Family) -> Option<u32>, timeout: Duration) -> io::Result<Vec<Family>> {
    let mut batch = Batch::new();
    let mut done = Vec::new();
    for family in [Family::V4, Family::V6] {
        let table = Table { name: TABLE, family };
        table.delete(&mut batch);
        if wanted.keys().any(|port| Family::of(port.vip) == family)
            && let Some(mark) = marks(family)
        {
            Side { table, mark, timeout }.add(wanted, &mut batch);
            done.push(family);
        }
    }
    batch.commit()?;
    Ok(done)
}

/// Picks some of the Pods of a port.
type Lost = fn(&Pods) -> &[IpAddr];

/// The table of one family.
struct Side {
    table: Table,
    mark: u32,
    timeout: Duration,
}

impl Side {
    fn add(&self, wanted: &Wanted, batch: &mut Batch) {
        let (table, timeout) = (self.table, self.timeout);
        let ports = || wanted.iter().filter(|(port, _)| Family::of(port.vip) == table.family);
        table.create(batch);
        let (address, length) = table.address();
        let set = |name, number, key, value| Set {
            name,
            number,
            key,
            value,
            timeout,
            room: None,
        };
        let (slot, place) = table.of_pods();
        table.set(batch, &set(LIVING, 1, slot, Some(place)));
        table.add(
            batch,
            LIVING,
            ports().flat_map(|(port, pods)| pods_of(&key(port), &pods.living)),
        );
        let pod = (joined(&[address, PROTOCOL, PORT, address]), 2 * length + 8);
        let lost: [(u32, &'static [u8], Lost); 2] = [(2, DEAD, |pods| &pods.dead), (3, GONE, |pods| &pods.gone)];
        for (number, name, lost) in lost {
            table.set(batch, &set(name, number, pod, None));
            let pods = ports().flat_map(|(port, pods)| lost(pods).iter().map(move |pod| (port, *pod)));
            let pods = pods.map(|(port, pod)| element(&[key(port), octets(pod)].concat(), None));
            table.add(batch, name, pods);
        }
        let hook = |kind, number, priority| Hook { kind, number, priority };
        table.chain(batch, PREROUTING, Some(hook(b"nat\0", 0, -105)));
        table.chain(batch, FORWARD, Some(hook(b"filter\0", 2, -5)));
        let counts: BTreeSet<usize> = ports().map(|(_, pods)| pods.living.len()).collect();
        for count in counts.into_iter().filter(|count| *count > 0) {
            table.rule(batch, PREROUTING, &table.to_pod(LIVING, count, self.mark));
        }
        table.rule(batch, FORWARD, &self.reset());
        table.rule(batch, FORWARD, &self.drop_new());
    }

    /// Goes on if the connection came to a port of a VIP and goes to one of its Pods in this set.
    fn is_to(&self, set: &[u8]) -> Vec<u8> {
        let width = self.table.width();
        let [vip, protocol, port, pod] = [0, width, width + 1, width + 2].map(register);
        let address = match self.table.family {
            Family::V4 => 20,
            Family::V6 => 22,
        };
        [
            original(vip, address),
            meta(protocol, OF_PROTOCOL),
            original(port, 12),
            self.table.destination(pod),
            is_in(set, vip),
        ]
        .concat()
    }

    fn drop_new(&self) -> [Vec<u8>; 4] {
        [has_state(NEW), self.is_to(DEAD), count_here(), drop_it()]
    }

    fn reset(&self) -> [Vec<u8>; 4] {
        // NFT_REJECT_TCP_RST is 1.
        let reject = expression(b"reject\0", &[be32(1, 1), attribute(2, &[0])]);
        [continues(), self.is_to(GONE), count_here(), reject]
    }
}

/// A port of a VIP as the first part of a key.
fn key(of: &Port) -> Vec<u8> {
    [&octets(of.vip)[..], &[of.protocol, 0, 0, 0], &port(of.port)].concat()
}
