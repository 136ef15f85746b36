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

use super::{FilterChange, FilterElements, TableFingerprint};
use crate::dataplane::netfilter::table::{
    ChainHook, EQUAL, NftTable, OF_INTERFACE, OF_PROTOCOL, PORT, PROTOCOL, SetSpec, TRANSPORT, accept, address_bytes,
    compare, count_here, drop_packet, has_ct_state, is_in_set, is_not_in_set, is_protocol, joined, meta, payload,
    port_key, set_element,
};
use crate::dataplane::netfilter::{
    Batch, NFT_MSG_GETRULE, attribute, be32, dump, expression, find_attribute, protocol, register,
};
use crate::liveness::{detector, members};

const TABLE_NAME: &[u8] = b"purelb-ports\0";
const ADDRESSES_SET: &[u8] = b"addresses\0";
const PORTS_SET: &[u8] = b"ports\0";
const NODES_SET: &[u8] = b"nodes\0";
const PREROUTING_CHAIN: &[u8] = b"prerouting\0";

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Ports on which agents probe each other.
const AGENT_PORTS: [u16; 2] = [members::GOSSIP_PORT, detector::DETECTOR_PORT];
/// After connection tracking (-200), before `mangle` (-150).
const HOOK_PRIORITY: i32 = -160;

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
pub fn apply(change: &FilterChange, timeout: Duration) -> io::Result<TableFingerprint> {
    match change {
        FilterChange::Replace(elements) => replace_tables(elements, timeout).inspect_err(|_| {
            // An outdated table would close new ports of Services. If this fails too, its VIPs expire.
            let _ = replace_tables(&FilterElements::default(), timeout);
        }),
        FilterChange::Update { removed, added } => {
            update_elements(removed, added).map(|()| TableFingerprint::default())
        }
    }
}

/// Reads the fingerprint of the tables.
///
/// # Errors
/// If `nf_tables` cannot be read.
pub fn read_fingerprint() -> io::Result<TableFingerprint> {
    Ok(TableFingerprint([
        read_table_identity(Family::V4)?,
        read_table_identity(Family::V6)?,
    ]))
}

fn read_table_identity(family: Family) -> io::Result<Option<TableIdentity>> {
    let mut found = None;
    dump(NFT_MSG_GETTABLE, protocol(family), &[], |table| {
        if find_attribute(table, &[NFTA_TABLE_NAME]) == Some(TABLE_NAME) {
            let handle = find_attribute(table, &[NFTA_TABLE_HANDLE]).and_then(|bytes| bytes.try_into().ok());
            let flags = find_attribute(table, &[NFTA_TABLE_FLAGS]).and_then(|bytes| bytes.try_into().ok());
            found = Some(TableIdentity {
                handle: handle.map_or(0, u64::from_be_bytes),
                flags: flags.map_or(0, u32::from_be_bytes),
                rules: 0,
            });
        }
    })?;

    if let Some(identity) = &mut found {
        let chain = [attribute(1, TABLE_NAME), attribute(2, PREROUTING_CHAIN)];
        dump(NFT_MSG_GETRULE, protocol(family), &chain, |_| identity.rules += 1)?;
    }
    Ok(found)
}

fn replace_tables(elements: &FilterElements, timeout: Duration) -> io::Result<TableFingerprint> {
    let has_vips = FAMILIES.map(|family| elements.addresses.iter().any(|ip| Family::of(*ip) == family));
    let mut batch = Batch::new();
    for (family, has_vips) in FAMILIES.into_iter().zip(has_vips) {
        let table = NftTable {
            name: TABLE_NAME,
            family,
        };
        table.delete_table(&mut batch);
        if has_vips {
            create_table(table, timeout, &mut batch);
            for (set, elements) in encode_elements(elements, family) {
                table.add_elements(&mut batch, set, elements);
            }
        }
    }
    batch.commit()?;

    let fingerprint = read_fingerprint()?;
    if fingerprint.0.map(|table| table.is_some_and(|table| table.rules > 0)) != has_vips {
        return Err(io::Error::other("another program has removed its table"));
    }
    Ok(fingerprint)
}

fn update_elements(removed: &FilterElements, added: &FilterElements) -> io::Result<()> {
    let mut batch = Batch::new();
    for family in FAMILIES {
        let table = NftTable {
            name: TABLE_NAME,
            family,
        };
        for (set, elements) in encode_elements(removed, family) {
            table.delete_elements(&mut batch, set, elements);
        }
        for (set, elements) in encode_elements(added, family) {
            table.add_elements(&mut batch, set, elements);
        }
    }
    batch.commit()
}

fn create_table(table: NftTable, timeout: Duration, batch: &mut Batch) {
    table.add_table(batch);

    // Only VIPs expire: a port that expired before its VIP would be closed.
    let address = table.address_type();
    let port_of_address = (joined(&[address.0, PROTOCOL, PORT]), address.1 + 8);
    for (number, name, key, timeout) in [
        (1, ADDRESSES_SET, address, timeout),
        (2, PORTS_SET, port_of_address, Duration::ZERO),
        (3, NODES_SET, address, Duration::ZERO),
    ] {
        let set = SetSpec {
            name,
            number,
            key,
            value: None,
            timeout,
            room: None,
        };
        table.add_set(batch, &set);
    }

    let hook = ChainHook {
        kind: b"filter\0",
        number: 0,
        priority: HOOK_PRIORITY,
    };
    table.add_chain(batch, PREROUTING_CHAIN, Some(hook));
    for condition in accept_conditions(table) {
        table.add_rule(batch, PREROUTING_CHAIN, &[condition, accept()]);
    }
    table.add_rule(
        batch,
        PREROUTING_CHAIN,
        &[is_local_destination(), count_here(), drop_packet()],
    );
}

/// Conditions of the packets that pass, the most frequent first.
fn accept_conditions(table: NftTable) -> Vec<Vec<u8>> {
    let [first, second, third] = [0, table.address_registers(), table.address_registers() + 1].map(register);
    let destination_port = |to| payload(to, TRANSPORT, 2, 2);
    let icmp = match table.family {
        Family::V4 => IPPROTO_ICMP,
        Family::V6 => IPPROTO_ICMPV6,
    };

    let mut rules = vec![
        vec![has_ct_state(CT_ESTABLISHED_OR_RELATED)],
        vec![table.load_destination(first), is_not_in_set(ADDRESSES_SET, first)],
        vec![
            table.load_destination(first),
            meta(second, OF_PROTOCOL),
            destination_port(third),
            is_in_set(PORTS_SET, first),
        ],
        vec![is_protocol(icmp)],
        vec![
            meta(first, OF_INTERFACE),
            compare(first, EQUAL, &LOOPBACK_IFINDEX.to_ne_bytes()),
        ],
    ];
    rules.extend(AGENT_PORTS.map(|number| {
        vec![
            table.load_source(first),
            is_in_set(NODES_SET, first),
            destination_port(first),
            compare(first, EQUAL, &number.to_be_bytes()),
        ]
    }));
    rules.iter().map(|rule| rule.concat()).collect()
}

/// Goes on if the destination is an address of this node.
fn is_local_destination() -> Vec<u8> {
    let at = register(0);
    let fib = [be32(1, at), be32(2, NFT_FIB_RESULT_ADDRTYPE), be32(3, NFTA_FIB_F_DADDR)];
    [expression(b"fib\0", &fib), compare(at, EQUAL, &RTN_LOCAL.to_ne_bytes())].concat()
}

/// The elements of one family, by set.
fn encode_elements(elements: &FilterElements, family: Family) -> [(&'static [u8], Vec<Vec<u8>>); 3] {
    let addresses = |ips: &[IpAddr]| {
        let of_family = ips.iter().filter(|ip| Family::of(**ip) == family);
        of_family.map(|ip| set_element(&address_bytes(*ip), None)).collect()
    };
    let ports = elements.ports.iter().filter(|(ip, _)| Family::of(*ip) == family);
    let keys = ports
        .map(|(ip, (protocol, number))| [&address_bytes(*ip)[..], &[*protocol, 0, 0, 0], &port_key(*number)].concat());

    [
        (ADDRESSES_SET, addresses(&elements.addresses)),
        (PORTS_SET, keys.map(|key| set_element(&key, None)).collect()),
        (NODES_SET, addresses(&elements.nodes)),
    ]
}
