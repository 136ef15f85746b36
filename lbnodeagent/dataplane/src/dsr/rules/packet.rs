//! Expressions that test where a packet came from, and that read or rewrite its headers.

use linux::netfilter::expr::CmpOp::Equal;
use linux::netfilter::expr::PacketHeader::{Link, Network, Transport};
use linux::netfilter::expr::*;
use linux::netfilter::uapi::{ARPHRD_ETHER, IPPROTO_UDP};

use super::ChainWriter;
use super::priority::lookup_priority;
use crate::dsr::sets::*;

/// Offsets in the TCP header (RFC 9293).
pub(super) const TCP_SEQUENCE_OFFSET: u32 = 4;
pub(super) const TCP_ACK_NUMBER_OFFSET: u32 = 8;

impl ChainWriter<'_> {
    /// Rewrites the two bytes at `offset` in the IP header to `(old & mask) ^ bits`.
    pub(super) fn rewrite_header(&self, offset: u32, mask: [u8; 2], bits: [u8; 2]) -> NftExpr {
        let read = load_payload(SCRATCH_REG, Network, offset, 2);
        let write = write_ip_header(SCRATCH_REG, self.table.family, offset, 2);
        sequence([read, bitwise(SCRATCH_REG, &mask, &bits), write])
    }

    /// Matches a QUIC datagram with a short header, which is never a connection's first packet (RFC 9000 section
    /// 17.3.1).
    pub(super) fn is_quic_short_header(&self) -> NftExpr {
        let port = load_destination_port(KEY_REG + self.table.address_registers());
        let is_quic = sequence([self.table.load_destination(KEY_REG), port, is_in_set(QUIC_PORTS_SET)]);
        let first_byte = load_payload(SCRATCH_REG, Transport, 8, 1);
        let is_short = compare_masked([0xc0], Equal, [0x40]);
        sequence([is_protocol(IPPROTO_UDP), is_quic, first_byte, is_short])
    }
}

pub(super) fn is_from_internal_link() -> NftExpr {
    let link = load_meta(KEY_REG, MetaKey::InputInterface);
    sequence([link, is_not_in_set(EXTERNAL_LINKS_SET)])
}

pub(super) fn load_source_mac() -> NftExpr {
    load_payload(KEY_REG, Link, 6, 6)
}

pub(super) fn load_destination_mac() -> NftExpr {
    load_payload(KEY_REG, Link, 0, 6)
}

/// Looks up the packet's source MAC address, and stores the sending peer's number in the priority field.
pub(super) fn load_sender() -> NftExpr {
    lookup_priority(load_source_mac(), PEERS_BY_MAC_MAP)
}

pub(super) fn is_from_peer() -> NftExpr {
    let is_ethernet = has_meta(SCRATCH_REG, MetaKey::InputInterfaceType, &ARPHRD_ETHER.to_ne_bytes());
    sequence([is_ethernet, load_source_mac(), is_in_set(PEER_MACS_SET)])
}
