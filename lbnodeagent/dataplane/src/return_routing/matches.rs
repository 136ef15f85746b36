//! Match expressions for the rules in the `purelb-replies` table.

use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;
use linux::neighbor::Mac;
use linux::netfilter::expr::*;
use linux::netfilter::table::{NftTable, address_bytes};
use linux::netfilter::uapi::IPPROTO_ICMPV6;

pub(super) fn is_frame_to(mac: Mac) -> NftExpr {
    has_payload(KEY_REG, PacketHeader::Link, 0, &mac)
}

/// Matches if the connection's original destination, before any NAT, is in the range from `first` to `last`.
pub(super) fn is_connection_to(first: IpAddr, last: IpAddr) -> NftExpr {
    let load = load_original_destination(KEY_REG, Family::of(first));
    sequence([load, is_address_between(first, last)])
}

pub(super) fn is_packet_to(table: NftTable, first: IpAddr, last: IpAddr) -> NftExpr {
    sequence([table.load_destination(KEY_REG), is_address_between(first, last)])
}

pub(super) fn is_packet_from(table: NftTable, subnet: IpNet) -> NftExpr {
    let is_in_subnet = is_address_between(subnet.network(), subnet.broadcast());
    sequence([table.load_source(KEY_REG), is_in_subnet])
}

/// Matches `ICMPv6` messages whose type is in the range from `first` to `last`.
pub(super) fn is_icmpv6([first, last]: [u8; 2]) -> NftExpr {
    let load_type = load_payload(KEY_REG, PacketHeader::Transport, 0, 1);
    sequence([is_protocol(IPPROTO_ICMPV6), load_type, is_between(&[first], &[last])])
}

/// Matches if the bits of the packet's mark that are in `mask` equal `bits`.
pub(super) fn has_mark(mask: u32, bits: u32) -> NftExpr {
    let is_equal = compare_masked(mask.to_ne_bytes(), CmpOp::Equal, bits.to_ne_bytes());
    sequence([load_meta(SCRATCH_REG, MetaKey::Mark), is_equal])
}

fn is_address_between(first: IpAddr, last: IpAddr) -> NftExpr {
    is_between(&address_bytes(first), &address_bytes(last))
}

fn is_between(first: &[u8], last: &[u8]) -> NftExpr {
    let is_at_least_first = compare(KEY_REG, CmpOp::AtLeast, first);
    sequence([is_at_least_first, compare(KEY_REG, CmpOp::AtMost, last)])
}
