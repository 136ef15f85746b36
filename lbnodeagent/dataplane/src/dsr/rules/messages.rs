//! The DSCP encoding and the rate limits of DSR messages. A message is a client's packet that one node marks with a
//! special DSCP value and sends to another node.

use crds::Family;
use linux::netfilter::expr::CmpOp::{Equal, NotEqual};
use linux::netfilter::expr::PacketHeader::Network;
use linux::netfilter::expr::*;

use super::{ChainWriter, increment};
use crate::dsr::chains::Chain;
use crate::dsr::counters::FlowCounter;

/// The maximum packets and bytes per second that a node sends back to its peers. The limit keeps an external sender
/// from using the nodes to amplify its traffic. Clients retransmit the dropped packets.
pub(super) const MAX_RETURNED_PACKETS: u32 = 20_000;
pub(super) const MAX_RETURNED_BYTES: u64 = 10_000_000;
/// A node may send flow queries at this multiple of the rate at which one peer may reply. Without a limit, every packet
/// of a flood would cost the node one query per peer.
pub(super) const PEER_RATE_FACTOR: u32 = 5;
/// The largest packet that generic receive offload (GRO) builds. Byte limits use it as their burst, so that such a
/// packet can pass.
pub(super) const MAX_GRO_PACKET_BYTES: u32 = 1 << 16;

/// Messages between the nodes' kernels, carried in a packet's DSCP. The values are code points from pool 2, which is
/// for local use (RFC 2474 section 6), and differ from each other in only two bits. All releases use these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DscpSignal {
    /// No message.
    None = 0,
    /// Asks a peer whether it tracks the packet's flow.
    Query = 0b10_0011,
    /// The peer tracks the flow, and has served the packet. This is either the reply to a query, or a *receipt*, which
    /// confirms that a SYN was delivered to a Pod.
    Here = 0b10_0111,
    /// As the reply to a query, this means that the peer doesn't track the flow. If the recipient hasn't sent a query,
    /// it means that the recipient must serve the packet and not return it.
    NotHere = 0b10_1011,
    /// The peer is sending a forwarded packet back, because it doesn't track the connection or cannot serve it.
    Return = 0b10_1111,
}

/// The DSCP bits that all messages share, and the mask that selects those bits.
const SIGNAL_BITS_AND_MASK: (u8, u8) = (0b10_0011, 0b11_0011);

impl ChainWriter<'_> {
    /// Writes rules that drop the packets that exceed a rate limit. See [`Self::write_rate_check`] for the limit.
    pub(super) fn write_rate_limit(&mut self, chain: Chain, peers: u32) {
        self.write_rate_check(
            chain,
            peers,
            &sequence([increment(FlowCounter::RateLimited), drop_packet()]),
        );
    }

    /// Writes rules that apply `action` to the packets that exceed a rate limit. The limit is `peers` times
    /// [`MAX_RETURNED_PACKETS`] or [`MAX_RETURNED_BYTES`] per second.
    pub(super) fn write_rate_check(&mut self, chain: Chain, peers: u32, action: &NftExpr) {
        let packets = peers * MAX_RETURNED_PACKETS;
        let bytes = u64::from(peers) * MAX_RETURNED_BYTES;
        rules! { self, chain;
            exceeds_packet_rate(packets), action.clone();
            exceeds_byte_rate(bytes, MAX_GRO_PACKET_BYTES), action.clone();
        }
    }

    pub(super) fn set_signal(&self, signal: DscpSignal) -> NftExpr {
        match self.table.family {
            Family::V4 => self.rewrite_header(0, [0xff, 0x03], [0, (signal as u8) << 2]),
            Family::V6 => self.rewrite_header(0, [0xf0, 0x3f], ipv6_dscp_bytes(signal as u8)),
        }
    }

    pub(super) fn has_signal(&self, signal: DscpSignal) -> NftExpr {
        self.compare_dscp(Equal, (signal as u8, 0x3f))
    }

    pub(super) fn has_any_signal(&self) -> NftExpr {
        self.compare_dscp(Equal, SIGNAL_BITS_AND_MASK)
    }

    pub(super) fn lacks_signal(&self) -> NftExpr {
        self.compare_dscp(NotEqual, SIGNAL_BITS_AND_MASK)
    }

    fn compare_dscp(&self, op: CmpOp, (bits, mask): (u8, u8)) -> NftExpr {
        let load = |offset, length| load_payload(SCRATCH_REG, Network, offset, length);
        let [ipv6_mask, ipv6_bits] = [mask, bits].map(ipv6_dscp_bytes);
        match self.table.family {
            Family::V4 => sequence([load(1, 1), compare_masked([mask << 2], op, [bits << 2])]),
            Family::V6 => sequence([load(0, 2), compare_masked(ipv6_mask, op, ipv6_bits)]),
        }
    }
}

/// Shifts a DSCP value to its position in the first two bytes of an IPv6 header.
const fn ipv6_dscp_bytes(code: u8) -> [u8; 2] {
    [code >> 2, (code & 3) << 6]
}
