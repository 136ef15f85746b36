//! Typed expressions of `nf_tables` rules.
//!
//! The kernel evaluates a rule's expressions in order, and stops at the first one that doesn't match. Functions named
//! `load_*` fill a register. Functions named `is_*`, `has_*`, `compare*` and `exceeds_*` match packets.

use std::ops::Add;

use crds::Family;

use super::uapi::*;
use super::{NetlinkAttr, be32_attr, bytes_attr, data_attr, nested_attr, nfproto, string_attr};

/// The index of the loopback interface in every network namespace.
pub const LOOPBACK_IFINDEX: u32 = 1;
const TCP_FIN: u8 = 0x1;
pub const TCP_SYN: u8 = 0x2;
const TCP_RST: u8 = 0x4;
pub const TCP_ACK: u8 = 0x10;
const IPV4_CHECKSUM_OFFSET: u32 = 10;
/// All nodes must compute the same hashes, so the seed is fixed. By default, the kernel gives each rule a random seed.
const HASH_SEED: u32 = 0x5eed;

/// Conntrack state bits for [`has_ct_state`], as computed by the kernel's `NF_CT_STATE_BIT` macro.
pub const CT_INVALID: u32 = 0x1;
pub const CT_ESTABLISHED: u32 = 0x2;
pub const CT_RELATED: u32 = 0x4;
pub const CT_NEW: u32 = 0x8;
pub const CT_UNTRACKED: u32 = 0x40;

/// One of the sixteen 4-byte nftables registers. A longer value occupies several consecutive registers.
#[derive(Clone, Copy, Debug)]
pub struct Register(pub u32);

/// The first of the registers that hold a set lookup key. A key can occupy up to eleven registers.
pub const KEY_REG: Register = Register(0);
/// The first of the registers that hold a map lookup result or an IP address.
pub const VALUE_REG: Register = Register(11);
/// Holds temporary values, such as a field that is being compared.
pub const SCRATCH_REG: Register = Register(15);

impl Add<u32> for Register {
    type Output = Self;

    fn add(self, count: u32) -> Self {
        Self(self.0 + count)
    }
}

impl From<Register> for u32 {
    fn from(register: Register) -> Self {
        NFT_REG32_00 + register.0
    }
}

#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum PacketHeader {
    Link = NFT_PAYLOAD_LL_HEADER,
    Network = NFT_PAYLOAD_NETWORK_HEADER,
    Transport = NFT_PAYLOAD_TRANSPORT_HEADER,
}

#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum MetaKey {
    EtherType = NFT_META_PROTOCOL,
    Priority = NFT_META_PRIORITY,
    Mark = NFT_META_MARK,
    InputInterface = NFT_META_IIF,
    OutputInterface = NFT_META_OIF,
    InputInterfaceType = NFT_META_IIFTYPE,
    InputInterfaceKind = NFT_META_IIFKIND,
    L4Protocol = NFT_META_L4PROTO,
    PacketType = NFT_META_PKTTYPE,
}

#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum CmpOp {
    Equal = NFT_CMP_EQ,
    NotEqual = NFT_CMP_NEQ,
    AtMost = NFT_CMP_LTE,
    Greater = NFT_CMP_GT,
    AtLeast = NFT_CMP_GTE,
}

/// The parameters of a token bucket that counts packets.
#[derive(Clone, Copy, Debug)]
pub struct PacketRate {
    pub per_second: u32,
    pub burst: u32,
}

/// One or more nftables expressions, encoded as netlink attributes.
#[derive(Clone, Debug)]
pub struct NftExpr(pub(super) Vec<NetlinkAttr>);

impl NftExpr {
    fn new(name: &str, data: &[NetlinkAttr]) -> Self {
        let attrs = [string_attr(NFTA_EXPR_NAME, name), nested_attr(NFTA_EXPR_DATA, data)];
        Self(vec![nested_attr(NFTA_LIST_ELEM, &attrs)])
    }
}

/// Combines several expressions into one. The kernel evaluates them in the given order.
pub fn sequence(exprs: impl IntoIterator<Item = NftExpr>) -> NftExpr {
    NftExpr(exprs.into_iter().flat_map(|expr| expr.0).collect())
}

// Registers

pub fn load_constant(to: Register, value: &[u8]) -> NftExpr {
    let data = data_attr(NFTA_IMMEDIATE_DATA, value);
    NftExpr::new("immediate", &[be32_attr(NFTA_IMMEDIATE_DREG, to), data])
}

/// Sets the register to `(register & mask) ^ xor`.
pub fn bitwise(register: Register, mask: &[u8], xor: &[u8]) -> NftExpr {
    let attrs = [
        be32_attr(NFTA_BITWISE_SREG, register),
        be32_attr(NFTA_BITWISE_DREG, register),
        be32_attr(NFTA_BITWISE_LEN, u32::try_from(mask.len()).unwrap_or(0)),
        data_attr(NFTA_BITWISE_MASK, mask),
        data_attr(NFTA_BITWISE_XOR, xor),
    ];
    NftExpr::new("bitwise", &attrs)
}

/// Clears the `mask` bits in [`SCRATCH_REG`], then sets `bits`, which must lie within the mask.
fn replace_bits(mask: u32, bits: u32) -> NftExpr {
    bitwise(SCRATCH_REG, &(!mask).to_ne_bytes(), &bits.to_ne_bytes())
}

pub fn compare(register: Register, op: CmpOp, value: &[u8]) -> NftExpr {
    let register = be32_attr(NFTA_CMP_SREG, register);
    let op = be32_attr(NFTA_CMP_OP, op as u32);
    NftExpr::new("cmp", &[register, op, data_attr(NFTA_CMP_DATA, value)])
}

/// Masks [`SCRATCH_REG`] with `mask`, and compares the result with `value`.
pub fn compare_masked<const N: usize>(mask: [u8; N], op: CmpOp, value: [u8; N]) -> NftExpr {
    sequence([bitwise(SCRATCH_REG, &mask, &[0; N]), compare(SCRATCH_REG, op, &value)])
}

/// Hashes `length` bytes to a number below `modulus`. The result is the same on all nodes.
pub fn load_hash(to: Register, from: Register, length: u32, modulus: u32) -> NftExpr {
    let attrs = [
        be32_attr(NFTA_HASH_SREG, from),
        be32_attr(NFTA_HASH_DREG, to),
        be32_attr(NFTA_HASH_LEN, length),
        be32_attr(NFTA_HASH_MODULUS, modulus),
        be32_attr(NFTA_HASH_SEED, HASH_SEED),
        be32_attr(NFTA_HASH_TYPE, NFT_HASH_JENKINS),
    ];
    NftExpr::new("hash", &attrs)
}

/// Loads a random number from `offset..offset + modulus`. The offset defaults to 0.
pub(super) fn load_random(to: Register, modulus: u32, offset: Option<u32>) -> NftExpr {
    let mut attrs = vec![be32_attr(NFTA_NG_DREG, to), be32_attr(NFTA_NG_MODULUS, modulus)];
    attrs.push(be32_attr(NFTA_NG_TYPE, NFT_NG_RANDOM));
    attrs.extend(offset.map(|offset| be32_attr(NFTA_NG_OFFSET, offset)));
    NftExpr::new("numgen", &attrs)
}

// Packets

/// Builds the attributes that select a byte range in a packet. `register` names the register that receives those bytes
/// in a read, or supplies them in a write.
fn payload_attrs(register: NetlinkAttr, header: PacketHeader, offset: u32, length: u32) -> Vec<NetlinkAttr> {
    let base = be32_attr(NFTA_PAYLOAD_BASE, header as u32);
    let offset = be32_attr(NFTA_PAYLOAD_OFFSET, offset);
    vec![register, base, offset, be32_attr(NFTA_PAYLOAD_LEN, length)]
}

pub fn load_payload(to: Register, header: PacketHeader, offset: u32, length: u32) -> NftExpr {
    let attrs = payload_attrs(be32_attr(NFTA_PAYLOAD_DREG, to), header, offset, length);
    NftExpr::new("payload", &attrs)
}

/// Overwrites bytes in the IP header. For IPv4, it also updates the header checksum.
pub fn write_ip_header(from: Register, family: Family, offset: u32, length: u32) -> NftExpr {
    let from = be32_attr(NFTA_PAYLOAD_SREG, from);
    let mut attrs = payload_attrs(from, PacketHeader::Network, offset, length);
    if family == Family::V4 {
        attrs.push(be32_attr(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET));
        attrs.push(be32_attr(NFTA_PAYLOAD_CSUM_OFFSET, IPV4_CHECKSUM_OFFSET));
    }
    NftExpr::new("payload", &attrs)
}

/// Overwrites an ARP packet's sender IP or an IPv6 packet's source. For IPv6, it also updates the transport checksum.
pub fn write_neighbor_source(from: Register, family: Family) -> NftExpr {
    let from = be32_attr(NFTA_PAYLOAD_SREG, from);
    let (offset, length) = if family == Family::V4 { (14, 4) } else { (8, 16) };
    let mut attrs = payload_attrs(from, PacketHeader::Network, offset, length);
    attrs.extend((family == Family::V6).then(|| be32_attr(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR)));
    NftExpr::new("payload", &attrs)
}

pub fn load_source_port(to: Register) -> NftExpr {
    load_payload(to, PacketHeader::Transport, 0, 2)
}

pub fn load_destination_port(to: Register) -> NftExpr {
    load_payload(to, PacketHeader::Transport, 2, 2)
}

pub fn load_meta(to: Register, key: MetaKey) -> NftExpr {
    let key = be32_attr(NFTA_META_KEY, key as u32);
    NftExpr::new("meta", &[be32_attr(NFTA_META_DREG, to), key])
}

pub fn set_meta(key: MetaKey, from: Register) -> NftExpr {
    let key = be32_attr(NFTA_META_KEY, key as u32);
    NftExpr::new("meta", &[be32_attr(NFTA_META_SREG, from), key])
}

/// Sets the `mask` bits of the packet mark to `bits`, and leaves the other bits unchanged.
pub fn set_mark_bits(mask: u32, bits: u32) -> NftExpr {
    let load = load_meta(SCRATCH_REG, MetaKey::Mark);
    sequence([load, replace_bits(mask, bits), set_meta(MetaKey::Mark, SCRATCH_REG)])
}

/// Labels the frame as addressed to another host. A bridge still forwards it, but the kernel doesn't route it or pass
/// it to TCP. Allowed only in the `prerouting` hook.
pub fn mark_for_other_host() -> NftExpr {
    let load = load_constant(SCRATCH_REG, &[PACKET_OTHERHOST]);
    sequence([load, set_meta(MetaKey::PacketType, SCRATCH_REG)])
}

/// Matches a frame that [`mark_for_other_host`] has labelled.
pub fn is_for_other_host() -> NftExpr {
    has_meta(SCRATCH_REG, MetaKey::PacketType, &[PACKET_OTHERHOST])
}

/// Matches if the packet's metadata field `key` equals `value`. Overwrites `register`.
pub fn has_meta(register: Register, key: MetaKey, value: &[u8]) -> NftExpr {
    sequence([load_meta(register, key), compare(register, CmpOp::Equal, value)])
}

/// Matches if `header` contains the bytes `value` at `offset`. Overwrites `register`.
pub fn has_payload(register: Register, header: PacketHeader, offset: u32, value: &[u8]) -> NftExpr {
    let load = load_payload(register, header, offset, u32::try_from(value.len()).unwrap_or(0));
    sequence([load, compare(register, CmpOp::Equal, value)])
}

pub fn has_destination_port(port: u16) -> NftExpr {
    has_payload(KEY_REG, PacketHeader::Transport, 2, &port.to_be_bytes())
}

pub fn is_from_link(link: u32) -> NftExpr {
    has_meta(SCRATCH_REG, MetaKey::InputInterface, &link.to_ne_bytes())
}

/// Matches if the packet has arrived on a Linux bridge. Overwrites four registers from [`KEY_REG`].
pub fn is_from_bridge() -> NftExpr {
    // The kernel pads the link's kind to the length of an interface name.
    has_meta(KEY_REG, MetaKey::InputInterfaceKind, b"bridge\0\0\0\0\0\0\0\0\0\0")
}

pub fn is_to_link(link: u32) -> NftExpr {
    has_meta(SCRATCH_REG, MetaKey::OutputInterface, &link.to_ne_bytes())
}

pub fn is_protocol(protocol: u8) -> NftExpr {
    has_meta(SCRATCH_REG, MetaKey::L4Protocol, &[protocol])
}

pub fn is_tcp_without_syn() -> NftExpr {
    has_tcp_flags(TCP_SYN, CmpOp::Equal, 0)
}

/// Matches a SYN or a SYN-ACK.
pub fn is_tcp_with_syn() -> NftExpr {
    has_tcp_flags(TCP_SYN, CmpOp::NotEqual, 0)
}

pub fn is_tcp_syn_ack() -> NftExpr {
    has_tcp_flags(TCP_SYN | TCP_ACK, CmpOp::Equal, TCP_SYN | TCP_ACK)
}

pub fn is_tcp_reset() -> NftExpr {
    has_tcp_flags(TCP_RST, CmpOp::Equal, TCP_RST)
}

/// Matches a reset that refuses a connection attempt. A reset in reply to a SYN has sequence number 0 (RFC 9293,
/// section 3.5.2).
pub fn is_tcp_refusal() -> NftExpr {
    sequence([
        is_tcp_reset(),
        has_payload(SCRATCH_REG, PacketHeader::Transport, 4, &[0; 4]),
    ])
}

pub fn is_tcp_fin_or_reset() -> NftExpr {
    has_tcp_flags(TCP_FIN | TCP_RST, CmpOp::NotEqual, 0)
}

fn has_tcp_flags(mask: u8, op: CmpOp, flags: u8) -> NftExpr {
    // The flags are in byte 13 of the TCP header (RFC 9293).
    let load = load_payload(SCRATCH_REG, PacketHeader::Transport, 13, 1);
    let has_flags = compare_masked([mask], op, [flags]);
    sequence([is_protocol(IPPROTO_TCP), load, has_flags])
}

fn load_fib(result: u32, flags: u32) -> NftExpr {
    let (result, flags) = (be32_attr(NFTA_FIB_RESULT, result), be32_attr(NFTA_FIB_FLAGS, flags));
    NftExpr::new("fib", &[be32_attr(NFTA_FIB_DREG, KEY_REG), result, flags])
}

/// Matches if the packet would be routed back out through the link on which it arrived. Doesn't match packets that are
/// addressed to this node.
pub fn is_destination_on_input_link() -> NftExpr {
    let load = load_fib(NFT_FIB_RESULT_OIF, NFTA_FIB_F_DADDR | NFTA_FIB_F_IIF);
    sequence([load, compare(KEY_REG, CmpOp::NotEqual, &[0; 4])])
}

pub fn has_route_to_source() -> NftExpr {
    let load = load_fib(NFT_FIB_RESULT_OIF, NFTA_FIB_F_SADDR);
    sequence([load, compare(KEY_REG, CmpOp::NotEqual, &[0; 4])])
}

/// Matches if the destination is an address of this node.
pub fn is_local_destination() -> NftExpr {
    compare_destination_type(CmpOp::Equal, RTN_LOCAL)
}

/// Matches if the destination is not an address of this node.
pub fn is_remote_destination() -> NftExpr {
    compare_destination_type(CmpOp::NotEqual, RTN_LOCAL)
}

fn compare_destination_type(op: CmpOp, address_type: u32) -> NftExpr {
    let load = load_fib(NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR);
    sequence([load, compare(KEY_REG, op, &address_type.to_ne_bytes())])
}

/// Matches packets at random, with a probability of 1 in `count`.
pub fn sample_one_in(count: u32) -> NftExpr {
    let is_zero = compare(SCRATCH_REG, CmpOp::Equal, &[0; 4]);
    sequence([load_random(SCRATCH_REG, count, None), is_zero])
}

pub fn exceeds_packet_rate(per_second: u32) -> NftExpr {
    let attrs = limit_attrs(NFT_LIMIT_PKTS, per_second.into(), per_second, NFT_LIMIT_F_INV);
    NftExpr::new("limit", &attrs)
}

pub fn exceeds_byte_rate(per_second: u64, burst: u32) -> NftExpr {
    let attrs = limit_attrs(NFT_LIMIT_PKT_BYTES, per_second, burst, NFT_LIMIT_F_INV);
    NftExpr::new("limit", &attrs)
}

fn limit_attrs(limit_type: u32, per_second: u64, burst: u32, flags: u32) -> [NetlinkAttr; 5] {
    [
        bytes_attr(NFTA_LIMIT_RATE, &per_second.to_be_bytes()),
        bytes_attr(NFTA_LIMIT_UNIT, &1_u64.to_be_bytes()),
        be32_attr(NFTA_LIMIT_BURST, burst),
        be32_attr(NFTA_LIMIT_TYPE, limit_type),
        be32_attr(NFTA_LIMIT_FLAGS, flags),
    ]
}

// Connection tracking

fn load_ct(to: Register, key: u32, direction: Option<u8>) -> NftExpr {
    let mut attrs = vec![be32_attr(NFTA_CT_DREG, to), be32_attr(NFTA_CT_KEY, key)];
    attrs.extend(direction.map(|direction| bytes_attr(NFTA_CT_DIRECTION, &[direction])));
    NftExpr::new("ct", &attrs)
}

/// Loads the connection's source address before any translation.
pub fn load_original_source(to: Register, family: Family) -> NftExpr {
    match family {
        Family::V4 => load_ct(to, NFT_CT_SRC_IP, Some(IP_CT_DIR_ORIGINAL)),
        Family::V6 => load_ct(to, NFT_CT_SRC_IP6, Some(IP_CT_DIR_ORIGINAL)),
    }
}

/// Loads the connection's destination address before any translation.
pub fn load_original_destination(to: Register, family: Family) -> NftExpr {
    match family {
        Family::V4 => load_ct(to, NFT_CT_DST_IP, Some(IP_CT_DIR_ORIGINAL)),
        Family::V6 => load_ct(to, NFT_CT_DST_IP6, Some(IP_CT_DIR_ORIGINAL)),
    }
}

/// Loads the connection's source port before any translation.
pub fn load_original_source_port(to: Register) -> NftExpr {
    load_ct(to, NFT_CT_PROTO_SRC, Some(IP_CT_DIR_ORIGINAL))
}

/// Loads the connection's destination port before any translation.
pub fn load_original_port(to: Register) -> NftExpr {
    load_ct(to, NFT_CT_PROTO_DST, Some(IP_CT_DIR_ORIGINAL))
}

fn has_any_ct_bit(key: u32, bits: u32) -> NftExpr {
    let is_set = compare_masked(bits.to_ne_bytes(), CmpOp::NotEqual, [0; 4]);
    sequence([load_ct(SCRATCH_REG, key, None), is_set])
}

/// Matches if the packet's conntrack state is one of `states`, a bitmask of constants such as [`CT_NEW`].
pub fn has_ct_state(states: u32) -> NftExpr {
    has_any_ct_bit(NFT_CT_STATE, states)
}

/// Matches if connection tracking has seen an earlier packet of the connection.
pub fn is_ct_confirmed() -> NftExpr {
    has_any_ct_bit(NFT_CT_STATUS, IPS_CONFIRMED)
}

/// Matches if a conntrack helper, such as the FTP helper, has been assigned to the connection.
pub fn has_ct_helper() -> NftExpr {
    has_any_ct_bit(NFT_CT_STATUS, IPS_HELPER)
}

/// Loads the connection's protocol, even if the packet is an ICMP error about it.
pub fn load_ct_protocol(to: Register) -> NftExpr {
    load_ct(to, NFT_CT_PROTOCOL, None)
}

/// Matches the packets of a TCP connection, and the ICMP errors about them.
pub fn is_ct_tcp() -> NftExpr {
    let is_tcp = compare(SCRATCH_REG, CmpOp::Equal, &[IPPROTO_TCP]);
    sequence([load_ct_protocol(SCRATCH_REG), is_tcp])
}

/// Matches if the connection uses destination NAT.
pub fn is_ct_dnat() -> NftExpr {
    has_any_ct_bit(NFT_CT_STATUS, IPS_DST_NAT)
}

/// Matches packets in the reply direction, which go to the side that opened the connection.
pub fn is_ct_reply() -> NftExpr {
    let is_reply = compare(SCRATCH_REG, CmpOp::Equal, &[IP_CT_DIR_REPLY]);
    sequence([load_ct(SCRATCH_REG, NFT_CT_DIRECTION, None), is_reply])
}

/// Matches if none of `bits` is set in the conntrack mark.
pub fn lacks_ct_mark(bits: u32) -> NftExpr {
    let is_clear = compare_masked(bits.to_ne_bytes(), CmpOp::Equal, [0; 4]);
    sequence([load_ct(SCRATCH_REG, NFT_CT_MARK, None), is_clear])
}

/// Sets the `mask` bits of the conntrack mark to `bits`, and leaves the other bits unchanged.
pub fn set_ct_mark_bits(mask: u32, bits: u32) -> NftExpr {
    let load = load_ct(SCRATCH_REG, NFT_CT_MARK, None);
    let key = be32_attr(NFTA_CT_KEY, NFT_CT_MARK);
    let store = NftExpr::new("ct", &[key, be32_attr(NFTA_CT_SREG, SCRATCH_REG)]);
    sequence([load, replace_bits(mask, bits), store])
}

/// Makes conntrack look for the packet's connection in a separate zone. This works only in chains that run before
/// conntrack, and requires `CONFIG_NF_CONNTRACK_ZONES`.
pub fn set_ct_zone(zone: u16) -> NftExpr {
    let key = be32_attr(NFTA_CT_KEY, NFT_CT_ZONE);
    let store = NftExpr::new("ct", &[key, be32_attr(NFTA_CT_SREG, SCRATCH_REG)]);
    sequence([load_constant(SCRATCH_REG, &zone.to_ne_bytes()), store])
}

pub fn is_in_ct_zone(zone: u16) -> NftExpr {
    let is_equal = compare(SCRATCH_REG, CmpOp::Equal, &zone.to_ne_bytes());
    sequence([load_ct(SCRATCH_REG, NFT_CT_ZONE, None), is_equal])
}

/// Compares the remaining lifetime of the connection's conntrack entry with `milliseconds`.
pub fn compare_ct_expiration(op: CmpOp, milliseconds: u32) -> NftExpr {
    // `cmp` compares bytes, so the number must be in network byte order.
    let to_network_order = [
        be32_attr(NFTA_BYTEORDER_SREG, SCRATCH_REG),
        be32_attr(NFTA_BYTEORDER_DREG, SCRATCH_REG),
        be32_attr(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON),
        be32_attr(NFTA_BYTEORDER_LEN, 4_u32),
        be32_attr(NFTA_BYTEORDER_SIZE, 4_u32),
    ];

    sequence([
        load_ct(SCRATCH_REG, NFT_CT_EXPIRATION, None),
        NftExpr::new("byteorder", &to_network_order),
        compare(SCRATCH_REG, op, &milliseconds.to_be_bytes()),
    ])
}

// Sets and maps. These expressions expect the lookup key in `KEY_REG`.

fn lookup(set: &str, option: Option<NetlinkAttr>) -> NftExpr {
    let mut attrs = vec![string_attr(NFTA_LOOKUP_SET, set), be32_attr(NFTA_LOOKUP_SREG, KEY_REG)];
    attrs.extend(option);
    NftExpr::new("lookup", &attrs)
}

pub fn is_in_set(set: &str) -> NftExpr {
    lookup(set, None)
}

pub fn is_not_in_set(set: &str) -> NftExpr {
    lookup(set, Some(be32_attr(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV)))
}

/// Looks up the key in `map`, and loads its value into `to`. Doesn't match if the key is missing.
pub fn lookup_map(map: &str, to: Register) -> NftExpr {
    lookup(map, Some(be32_attr(NFTA_LOOKUP_DREG, to)))
}

/// Applies the verdict that `map` has for the key. Doesn't match if the key is missing.
pub fn apply_verdict_map(map: &str) -> NftExpr {
    lookup(map, Some(be32_attr(NFTA_LOOKUP_DREG, NFT_REG_VERDICT)))
}

/// Adds the key to a set or map, or restarts the timeout of an existing element. Doesn't match if the key is new and
/// the set is full.
pub fn update_set(set: &str, value: Option<Register>) -> NftExpr {
    dynset(NFT_DYNSET_OP_UPDATE, set, value.map(dynset_value))
}

/// Removes the key from a set or map, and matches even if the key was missing. For a map, the kernel requires a `value`
/// register but ignores its content.
pub fn delete_from_set(set: &str, value: Option<Register>) -> NftExpr {
    dynset(NFT_DYNSET_OP_DELETE, set, value.map(dynset_value))
}

/// Adds the key to a set if necessary, and counts the packet in that element's counter. Doesn't match if the key is new
/// and the set is full.
pub fn count_in_set(set: &str) -> NftExpr {
    let counter = [string_attr(NFTA_EXPR_NAME, "counter"), nested_attr(NFTA_EXPR_DATA, &[])];
    // Older kernels reject `update` for a set without timeouts.
    dynset(NFT_DYNSET_OP_ADD, set, Some(nested_attr(NFTA_DYNSET_EXPR, &counter)))
}

/// Applies a separate rate limit to each key, and matches the packets that exceed it. The key is added to `set`, or its
/// timeout is restarted. A new key doesn't match if the set is full.
///
/// Don't use the set for other lookups, because each lookup takes a token from the key's bucket.
pub fn exceeds_rate_in_set(set: &str, rate: PacketRate) -> NftExpr {
    limit_in_set(set, rate, NFT_LIMIT_F_INV)
}

/// Like [`exceeds_rate_in_set`], but matches the packets that are within the limit. A new key doesn't match if the set
/// is full.
pub fn is_within_rate_in_set(set: &str, rate: PacketRate) -> NftExpr {
    limit_in_set(set, rate, 0)
}

fn limit_in_set(set: &str, rate: PacketRate, flags: u32) -> NftExpr {
    let attrs = limit_attrs(NFT_LIMIT_PKTS, rate.per_second.into(), rate.burst, flags);
    let limit = [
        string_attr(NFTA_EXPR_NAME, "limit"),
        nested_attr(NFTA_EXPR_DATA, &attrs),
    ];
    dynset(NFT_DYNSET_OP_UPDATE, set, Some(nested_attr(NFTA_DYNSET_EXPR, &limit)))
}

fn dynset_value(value: Register) -> NetlinkAttr {
    be32_attr(NFTA_DYNSET_SREG_DATA, value)
}

fn dynset(op: u32, set: &str, option: Option<NetlinkAttr>) -> NftExpr {
    let mut attrs = vec![string_attr(NFTA_DYNSET_SET_NAME, set), be32_attr(NFTA_DYNSET_OP, op)];
    attrs.push(be32_attr(NFTA_DYNSET_SREG_KEY, KEY_REG));
    attrs.extend(option);
    NftExpr::new("dynset", &attrs)
}

// Actions

fn nat(nat_type: u32, family: Family, address: Register, port: Option<Register>) -> NftExpr {
    let mut attrs = vec![
        be32_attr(NFTA_NAT_TYPE, nat_type),
        be32_attr(NFTA_NAT_FAMILY, nfproto(family)),
        be32_attr(NFTA_NAT_REG_ADDR_MIN, address),
    ];
    attrs.extend(port.map(|port| be32_attr(NFTA_NAT_REG_PROTO_MIN, port)));
    NftExpr::new("nat", &attrs)
}

pub(super) fn dnat_to(family: Family, address: Register, port: Register) -> NftExpr {
    nat(NFT_NAT_DNAT, family, address, Some(port))
}

pub fn dnat_to_address(family: Family, address: Register) -> NftExpr {
    nat(NFT_NAT_DNAT, family, address, None)
}

pub fn snat_to_address(family: Family, address: Register) -> NftExpr {
    nat(NFT_NAT_SNAT, family, address, None)
}

/// Sends a copy of the packet to the neighbor whose address is in the register.
pub fn duplicate_to(address: Register) -> NftExpr {
    NftExpr::new("dup", &[be32_attr(NFTA_DUP_SREG_ADDR, address)])
}

/// Like [`duplicate_to`], but for a fixed address. It uses the iptables `TEE` target.
pub fn tee_to(address: &[u8]) -> NftExpr {
    // The layout is `struct xt_tee_tginfo`: the address, an interface name, and a pointer that the kernel fills in.
    let mut info = address.to_vec();
    info.resize(16 + 16 + 8, 0);
    let attrs = [
        string_attr(NFTA_TARGET_NAME, "TEE"),
        be32_attr(NFTA_TARGET_REV, 1_u32),
        bytes_attr(NFTA_TARGET_INFO, &info),
    ];
    NftExpr::new("target", &attrs)
}

/// Hides the packet from conntrack. This works only in chains that run before conntrack.
pub fn skip_conntrack() -> NftExpr {
    NftExpr::new("notrack", &[])
}

/// Counts the packet in a named counter, which several rules in the table can share.
pub fn named_counter(name: &str) -> NftExpr {
    let object_type = be32_attr(NFTA_OBJREF_IMM_TYPE, NFT_OBJECT_COUNTER);
    NftExpr::new("objref", &[object_type, string_attr(NFTA_OBJREF_IMM_NAME, name)])
}

/// Counts the packet in an anonymous counter that belongs to this rule.
pub fn rule_counter() -> NftExpr {
    NftExpr::new("counter", &[])
}

pub fn reject_with_tcp_reset() -> NftExpr {
    let reject_type = be32_attr(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST);
    NftExpr::new("reject", &[reject_type, bytes_attr(NFTA_REJECT_ICMP_CODE, &[0])])
}

pub fn reject_with_port_unreachable(family: Family) -> NftExpr {
    // The codes are from RFC 792 and RFC 4443.
    let code = if family == Family::V4 { 3 } else { 4 };
    let reject_type = be32_attr(NFTA_REJECT_TYPE, NFT_REJECT_ICMP_UNREACH);
    NftExpr::new("reject", &[reject_type, bytes_attr(NFTA_REJECT_ICMP_CODE, &[code])])
}

pub(super) fn verdict_attr(code: i32, chain: Option<&str>) -> NetlinkAttr {
    let mut attrs = vec![be32_attr(NFTA_VERDICT_CODE, code.cast_unsigned())];
    attrs.extend(chain.map(|chain| string_attr(NFTA_VERDICT_CHAIN, chain)));
    nested_attr(NFTA_DATA_VERDICT, &attrs)
}

fn verdict(code: i32, chain: Option<&str>) -> NftExpr {
    let data = nested_attr(NFTA_IMMEDIATE_DATA, &[verdict_attr(code, chain)]);
    NftExpr::new("immediate", &[be32_attr(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT), data])
}

pub fn drop_packet() -> NftExpr {
    verdict(NF_DROP, None)
}

pub fn accept_packet() -> NftExpr {
    verdict(NF_ACCEPT, None)
}

/// Runs another chain, and continues with the next rule if that chain returns without a verdict.
pub fn jump(chain: impl AsRef<str>) -> NftExpr {
    verdict(NFT_JUMP, Some(chain.as_ref()))
}

/// Returns from the current chain, and continues with the rule after the most recent [`jump`].
pub fn return_to_caller() -> NftExpr {
    verdict(NFT_RETURN, None)
}

/// Continues in another chain, and does not return to this one.
pub fn go_to(chain: impl AsRef<str>) -> NftExpr {
    verdict(NFT_GOTO, Some(chain.as_ref()))
}
