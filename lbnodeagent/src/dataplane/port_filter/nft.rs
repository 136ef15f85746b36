//! The kernel's side: a table in `nf_tables` that drops packets to other ports of VIPs.
//!
//! For each family, in the language of `nft`:
//!
//! ```text
//! table ip purelb-ports {
//!     set addresses { type ipv4_addr; timeout 15m }
//!     set ports { type ipv4_addr . inet_proto . inet_service }
//!     set nodes { type ipv4_addr }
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
//! }
//! ```
//!
//! The chain runs after connection tracking, and before anything translates or redirects the packet. So it sees the port that the client
//! chose, whatever serves it: kube-proxy in any mode, a transparent proxy, or a Pod in the host's network. It also comes before node ports
//! and host ports. `accept` ends only this chain: the node's own firewall still applies.
//!
//! `fib` limits the filter to addresses that the node has. Packets that it routes, such as those of its Pods, are left to their receiver.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::{FilterChange, FilterElements, Fingerprint};
use crate::dataplane::netfilter::table::{
    EQUAL, Hook, OF_INTERFACE, OF_PROTOCOL, PORT, PROTOCOL, Set, TRANSPORT, Table, accept, compare, count_here,
    drop_it, element, has_state, is_in, is_not_in, is_protocol, joined, meta, octets, payload, port,
};
use crate::dataplane::netfilter::{Batch, GET_RULE, attribute, be32, expression, find, list, protocol, register};
use crate::liveness::{members, standby};

const TABLE: &[u8] = b"purelb-ports\0";
const ADDRESSES: &[u8] = b"addresses\0";
const PORTS: &[u8] = b"ports\0";
const NODES: &[u8] = b"nodes\0";
const PREROUTING: &[u8] = b"prerouting\0";

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Ports on which agents probe each other.
const AGENT_PORTS: [u16; 2] = [members::PORT, standby::PORT];
/// After connection tracking (-200), before `mangle` (-150).
const PRIORITY: i32 = -160;

// Numbers of the kernel's headers.
const NFT_MSG_GETTABLE: u16 = 0xa01;
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFTA_TABLE_HANDLE: u16 = 4;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_FIB_F_DADDR: u32 = 0x2;
const RTN_LOCAL: u32 = 2;
const LOOPBACK_IFINDEX: u32 = 1;
const IPPROTO_ICMP: u8 = 1;
const IPPROTO_ICMPV6: u8 = 58;
const CT_ESTABLISHED_OR_RELATED: u32 = 0x6;

/// Identity of one family's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableIdentity {
    /// A number that the kernel gives to no other table.
    handle: u64,
    /// Flags, such as `dormant`.
    flags: u32,
    rules: usize,
}

/// Makes a change of the table; VIPs last for `timeout`. The kernel does all of it or nothing.
///
/// # Errors
/// If the right to do so, or a part of `nf_tables`, is missing; or if an update finds that somebody has changed the table.
pub fn apply(change: &FilterChange, timeout: Duration) -> io::Result<Fingerprint> {
    match change {
        FilterChange::Replace(elements) => replace(elements, timeout).inspect_err(|_| {
            // An outdated table would close new ports of Services. If this fails too, its VIPs expire.
            let _ = replace(&FilterElements::default(), timeout);
        }),
        FilterChange::Update { removed, added } => update(removed, added).map(|()| Fingerprint::default()),
    }
}

/// Reads the fingerprint of the tables.
///
/// # Errors
/// If `nf_tables` cannot be read.
pub fn read_fingerprint() -> io::Result<Fingerprint> {
    Ok(Fingerprint([read_identity(Family::V4)?, read_identity(Family::V6)?]))
}

fn read_identity(family: Family) -> io::Result<Option<TableIdentity>> {
    let mut found = None;
    list(NFT_MSG_GETTABLE, protocol(family), &[], |table| {
        if find(table, &[NFTA_TABLE_NAME]) == Some(TABLE) {
            let handle = find(table, &[NFTA_TABLE_HANDLE]).and_then(|bytes| bytes.try_into().ok());
            let flags = find(table, &[NFTA_TABLE_FLAGS]).and_then(|bytes| bytes.try_into().ok());
            found = Some(TableIdentity {
                handle: handle.map_or(0, u64::from_be_bytes),
                flags: flags.map_or(0, u32::from_be_bytes),
                rules: 0,
            });
        }
    })?;

    if let Some(identity) = &mut found {
        let chain = [attribute(1, TABLE), attribute(2, PREROUTING)];
        list(GET_RULE, protocol(family), &chain, |_| identity.rules += 1)?;
    }
    Ok(found)
}

fn replace(elements: &FilterElements, timeout: Duration) -> io::Result<Fingerprint> {
    let is_wanted = FAMILIES.map(|family| elements.addresses.iter().any(|ip| Family::of(*ip) == family));
    let mut batch = Batch::new();
    for (family, is_wanted) in FAMILIES.into_iter().zip(is_wanted) {
        let table = Table { name: TABLE, family };
        table.delete(&mut batch);
        if is_wanted {
            create(table, timeout, &mut batch);
            for (set, elements) in encode(elements, family) {
                table.add(&mut batch, set, elements);
            }
        }
    }
    batch.commit()?;

    let fingerprint = read_fingerprint()?;
    if fingerprint.0.map(|table| table.is_some_and(|table| table.rules > 0)) != is_wanted {
        return Err(io::Error::other("another program has removed its table"));
    }
    Ok(fingerprint)
}

fn update(removed: &FilterElements, added: &FilterElements) -> io::Result<()> {
    let mut batch = Batch::new();
    for family in FAMILIES {
        let table = Table { name: TABLE, family };
        for (set, elements) in encode(removed, family) {
            table.remove(&mut batch, set, elements);
        }
        for (set, elements) in encode(added, family) {
            table.add(&mut batch, set, elements);
        }
    }
    batch.commit()
}

fn create(table: Table, timeout: Duration, batch: &mut Batch) {
    table.create(batch);

    // Only VIPs expire: a port that expired before its VIP would be closed.
    let address = table.address();
    let port_of_address = (joined(&[address.0, PROTOCOL, PORT]), address.1 + 8);
    for (number, name, key, timeout) in [
        (1, ADDRESSES, address, timeout),
        (2, PORTS, port_of_address, Duration::ZERO),
        (3, NODES, address, Duration::ZERO),
    ] {
        let set = Set {
            name,
            number,
            key,
            value: None,
            timeout,
            room: None,
        };
        table.set(batch, &set);
    }

    let hook = Hook {
        kind: b"filter\0",
        number: 0,
        priority: PRIORITY,
    };
    table.chain(batch, PREROUTING, Some(hook));
    for exception in exceptions(table) {
        table.rule(batch, PREROUTING, &[exception, accept()]);
    }
    table.rule(batch, PREROUTING, &[is_to_this_node(), count_here(), drop_it()]);
}

/// Conditions of the packets that pass, the most frequent first.
fn exceptions(table: Table) -> Vec<Vec<u8>> {
    let [first, second, third] = [0, table.width(), table.width() + 1].map(register);
    let destination_port = |to| payload(to, TRANSPORT, 2, 2);
    let icmp = match table.family {
        Family::V4 => IPPROTO_ICMP,
        Family::V6 => IPPROTO_ICMPV6,
    };

    let mut rules = vec![
        vec![has_state(CT_ESTABLISHED_OR_RELATED)],
        vec![table.destination(first), is_not_in(ADDRESSES, first)],
        vec![
            table.destination(first),
            meta(second, OF_PROTOCOL),
            destination_port(third),
            is_in(PORTS, first),
        ],
        vec![is_protocol(icmp)],
        vec![
            meta(first, OF_INTERFACE),
            compare(first, EQUAL, &LOOPBACK_IFINDEX.to_ne_bytes()),
        ],
    ];
    rules.extend(AGENT_PORTS.map(|number| {
        vec![
            table.source(first),
            is_in(NODES, first),
            destination_port(first),
            compare(first, EQUAL, &number.to_be_bytes()),
        ]
    }));
    rules.iter().map(|rule| rule.concat()).collect()
}

/// Goes on if the destination is an address of this node.
fn is_to_this_node() -> Vec<u8> {
    let at = register(0);
    let fib = [be32(1, at), be32(2, NFT_FIB_RESULT_ADDRTYPE), be32(3, NFTA_FIB_F_DADDR)];
    [expression(b"fib\0", &fib), compare(at, EQUAL, &RTN_LOCAL.to_ne_bytes())].concat()
}

/// The elements of one family, by set.
fn encode(elements: &FilterElements, family: Family) -> [(&'static [u8], Vec<Vec<u8>>); 3] {
    let addresses = |all: &[IpAddr]| {
        let of_family = all.iter().filter(|ip| Family::of(**ip) == family);
        of_family.map(|ip| element(&octets(*ip), None)).collect()
    };
    let ports = elements.ports.iter().filter(|(ip, _)| Family::of(*ip) == family);
    let keys = ports.map(|(ip, (protocol, number))| [&octets(*ip)[..], &[*protocol, 0, 0, 0], &port(*number)].concat());

    [
        (ADDRESSES, addresses(&elements.addresses)),
        (PORTS, keys.map(|key| element(&key, None)).collect()),
        (NODES, addresses(&elements.nodes)),
    ]
}
