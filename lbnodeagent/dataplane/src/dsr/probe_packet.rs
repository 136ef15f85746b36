//! Builds the TCP packets that the agent uses as probes.

use std::net::SocketAddr;

use crds::Family;
use linux::neighbor::frame::{Mac, internet_checksum};
use linux::netfilter::table::{address_bytes, ether_type};
use linux::netfilter::uapi::IPPROTO_TCP;
use linux::tcp::tcp_segment;

/// The initial TTL of a probe. Each node that transmits the probe, including its sender, decrements the TTL.
pub(super) const PROBE_TTL: u8 = 64;
/// The size of the largest IP packet that most clients send.
const FULL_SIZE: u16 = 1500;
const TCP_HEADER_BYTES: u16 = 20;

pub(super) struct ProbePacket {
    pub(super) source: SocketAddr,
    pub(super) target: SocketAddr,
    /// The sequence and acknowledgement numbers, in host byte order.
    pub(super) numbers: [u32; 2],
    pub(super) flags: u8,
    pub(super) window: u16,
    /// Whether the packet is padded to [`FULL_SIZE`].
    pub(super) is_full_size: bool,
}

impl ProbePacket {
    /// `macs` are the frame's destination and source.
    pub(super) fn to_frame(&self, macs: [Mac; 2]) -> Vec<u8> {
        let family = Family::of(self.target.ip());
        let header_bytes = if family == Family::V4 { 20 } else { 40 };
        let numbers = self.numbers.map(u32::to_ne_bytes);
        let mut segment = tcp_segment(self.source, self.target, numbers, self.flags, self.window);

        let mut length = TCP_HEADER_BYTES;
        if self.is_full_size {
            length = FULL_SIZE - header_bytes;
            // The first two bytes cancel out the greater length, so that the checksum stays valid.
            segment.extend((!(length - TCP_HEADER_BYTES)).to_be_bytes());
            segment.resize(length.into(), 0);
        }

        let addresses = [self.source.ip(), self.target.ip()].map(address_bytes).concat();
        let header = match family {
            Family::V4 => {
                let [high, low] = (header_bytes + length).to_be_bytes();
                let start = [0x45, 0, high, low, 0, 0, 0x40, 0, PROBE_TTL, IPPROTO_TCP];
                let sum = internet_checksum(&[&start[..], &addresses].concat());
                [&start[..], &sum].concat()
            }
            Family::V6 => {
                let [high, low] = length.to_be_bytes();
                vec![0x60, 0, 0, 0, high, low, IPPROTO_TCP, PROBE_TTL]
            }
        };
        [macs.as_flattened(), &ether_type(family), &header, &addresses, &segment].concat()
    }
}
