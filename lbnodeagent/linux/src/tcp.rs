//! Builds the TCP segments that the agent sends through raw sockets.

use std::net::SocketAddr;

use crate::neighbor::frame::internet_checksum;
use crate::netfilter::table::address_bytes;
use crate::netfilter::uapi::IPPROTO_TCP;

/// Builds a TCP segment with no options and no data (RFC 9293). `numbers` holds the sequence number and the
/// acknowledgement number.
pub fn tcp_segment(from: SocketAddr, to: SocketAddr, numbers: [[u8; 4]; 2], flags: u8, window: u16) -> Vec<u8> {
    let ports = [from.port(), to.port()].map(u16::to_be_bytes).concat();
    let header = [&ports, numbers.as_flattened(), &[0x50, flags], &window.to_be_bytes()].concat();
    let addresses = [from.ip(), to.ip()].map(address_bytes).concat();
    let checksum = internet_checksum(&[&addresses[..], &[0, IPPROTO_TCP, 0, 20], &header].concat());
    [&header[..], &checksum, &[0, 0]].concat()
}
