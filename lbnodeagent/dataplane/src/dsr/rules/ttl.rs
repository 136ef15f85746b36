//! Prevents forwarding loops with the TTL. Nothing else can end a loop: a router replaces the MAC address and may
//! rewrite the DSCP, and flow state can't distinguish a looping packet from the client's next packet.
//!
//! A search sends a client's packet to one peer after another, which can take more hops than the packet's TTL allows.
//! The search therefore raises the TTL, but must do so only once. To ensure that, the TTL passes through these ranges
//! in order, and never returns to an earlier range:
//!
//! 1. [`RAISABLE_TTLS`], in which most clients' packets arrive.
//! 2. From [`SEARCH_TTL`] down to [`GUARD_TTLS`].
//! 3. From [`FINAL_TTL`] down to [`MIN_TTL`].

use std::ops::RangeInclusive;

use crds::Family;
use linux::netfilter::expr::CmpOp::{AtLeast, AtMost, Equal, Greater};
use linux::netfilter::expr::PacketHeader::Network;
use linux::netfilter::expr::*;

use super::ChainWriter;
use super::messages::DscpSignal;
use crate::dsr::chains::Chain;
use crate::dsr::chains::Chain::*;
use crate::dsr::sets::SEARCHED_FLOWS_SET;

/// A packet isn't forwarded if its TTL is at or below this value. Decrementing a TTL of 0 would wrap around to 255.
pub(super) const MIN_TTL: u8 = 5;
/// The lowest TTL at which a peer still accepts a DSR message.
const LAST_HOP_TTL: u8 = MIN_TTL + 1;
/// Once a packet's TTL is at or below this value, it is never raised again. The value leaves room for 28 more flow
/// queries.
const FINAL_TTL: u8 = 35;
const RAISABLE_TTLS: RangeInclusive<u8> = FINAL_TTL + 1..=128;
/// A TTL in this range is lowered to [`FINAL_TTL`], so that it never counts down into [`RAISABLE_TTLS`]. The range is
/// wide enough that a detour through 19 routers can't skip it.
const GUARD_TTLS: RangeInclusive<u8> = 129..=148;
/// The value to which a packet's TTL is raised before peers are queried. It is below 254, because some protocols take
/// the highest TTLs as proof that a packet wasn't routed.
const SEARCH_TTL: u8 = 250;

impl ChainWriter<'_> {
    pub(super) fn write_ttl_chains(&mut self) {
        // nftables can't add, so increment the TTL by flipping bits. Adding 1 inverts all bits up to and including the
        // lowest zero bit, so there is one rule for each position of that bit.
        for bit in 0..u8::BITS {
            rules! { self, RefundHop;
                load_payload(SCRATCH_REG, Network, self.ttl_offset(), 1), compare_masked([1 << bit], Equal, [0]),
                    self.invert_ttl_bits(u8::MAX >> (u8::BITS - 1 - bit)), return_to_caller();
            }
        }

        // This packet has a DSR message's DSCP, but doesn't come from a peer. A client may happen to use the same DSCP
        // value, so clear the DSCP and continue, unless the TTL has almost run out.
        rules! { self, ClearStrayMessage;
            self.compare_ttl(AtMost, LAST_HOP_TTL), self.has_signal(DscpSignal::Here), drop_packet();
            self.compare_ttl(AtMost, LAST_HOP_TTL), is_tcp_without_syn(), drop_packet();
            self.compare_ttl(Greater, *RAISABLE_TTLS.end()), self.set_ttl(FINAL_TTL);
            self.set_signal(DscpSignal::None);
        }

        // The TTL has run out during a search. Drop the packet, because a peer that hasn't been queried yet may track
        // the connection, and any other node would reset it.
        let is_searched = sequence([self.load_flow_key(), is_in_set(SEARCHED_FLOWS_SET)]);
        rules! { self, ExpirePacket;
            is_tcp_without_syn(), is_searched.clone(), drop_packet();
            self.is_quic_short_header(), is_searched, drop_packet();
            self.compare_ttl(AtMost, MIN_TTL), go_to(ServeLocally);
        }
    }

    /// Writes the TTL checks for a chain that forwards clients' packets. They are needed because a packet that is
    /// looping through a router looks like a client's packet.
    pub(super) fn write_ttl_checks(&mut self, chain: Chain) {
        rules! { self, chain;
            self.skip_raisable_ttls();
            self.compare_ttl(AtMost, LAST_HOP_TTL), jump(ExpirePacket);
        }
    }

    pub(super) fn raise_ttl_once(&self) -> NftExpr {
        sequence([self.has_ttl_in(&RAISABLE_TTLS), self.set_ttl(SEARCH_TTL)])
    }

    pub(super) fn skip_raisable_ttls(&self) -> NftExpr {
        sequence([self.has_ttl_in(&GUARD_TTLS), self.set_ttl(FINAL_TTL)])
    }

    /// Lowers the TTL of an outgoing copy, so that the peer can't forward it again. The original packet is also
    /// delivered. If both could travel on, each pass through a loop would double the number of packets.
    pub(super) fn limit_to_one_hop(&self) -> NftExpr {
        sequence([self.compare_ttl(Greater, LAST_HOP_TTL), self.set_ttl(LAST_HOP_TTL)])
    }

    pub(super) fn compare_ttl(&self, op: CmpOp, ttl: u8) -> NftExpr {
        self.table.compare_ttl(SCRATCH_REG, op, ttl)
    }

    fn has_ttl_in(&self, range: &RangeInclusive<u8>) -> NftExpr {
        sequence([
            self.compare_ttl(AtLeast, *range.start()),
            self.compare_ttl(AtMost, *range.end()),
        ])
    }

    /// Sets the IPv4 TTL or the IPv6 hop limit. For IPv4, the next byte is written back unchanged, because the kernel
    /// updates the checksum in 16-bit words.
    pub(super) fn set_ttl(&self, ttl: u8) -> NftExpr {
        match self.table.family {
            Family::V4 => self.rewrite_header(self.ttl_offset(), [0, 0xff], [ttl, 0]),
            Family::V6 => sequence([
                load_constant(SCRATCH_REG, &[ttl]),
                write_ip_header(SCRATCH_REG, Family::V6, self.ttl_offset(), 1),
            ]),
        }
    }

    pub(super) fn invert_ttl_bits(&self, bits: u8) -> NftExpr {
        match self.table.family {
            Family::V4 => self.rewrite_header(self.ttl_offset(), [0xff; 2], [bits, 0]),
            Family::V6 => sequence([
                load_payload(SCRATCH_REG, Network, self.ttl_offset(), 1),
                bitwise(SCRATCH_REG, &[0xff], &[bits]),
                write_ip_header(SCRATCH_REG, Family::V6, self.ttl_offset(), 1),
            ]),
        }
    }

    fn ttl_offset(&self) -> u32 {
        if self.table.family == Family::V4 { 8 } else { 7 }
    }
}
