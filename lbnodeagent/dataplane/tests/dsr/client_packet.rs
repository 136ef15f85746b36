//! The packets that the tests send.

use super::*;

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// A packet from a client to the address.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientPacket {
    pub(super) family: Family,
    pub(super) source_mac: Mac,
    pub(super) port: u16,
    pub(super) destination_port: u16,
    /// 6, 17, or that of ICMP.
    pub(super) protocol: u8,
    /// The protocol of the packet that an ICMP error is about.
    pub(super) inner_protocol: u8,
    /// Bytes of data.
    pub(super) length: usize,
    /// Flags of TCP, the first byte of a datagram.
    pub(super) kind: u8,
    pub(super) dscp: u8,
    pub(super) ttl: u8,
    /// The last two bytes of the client's address.
    pub(super) client: u16,
    /// Whether it has the source of probes instead.
    pub(super) is_probe: bool,
    /// Whether it goes from the VIP to the client instead.
    pub(super) is_reply: bool,
    /// The numbers of TCP.
    pub(super) sequence: u32,
    pub(super) ack_number: u32,
}

pub(super) fn tcp_ack(family: Family, port: u16) -> ClientPacket {
    ClientPacket {
        family,
        source_mac: ROUTER_MAC,
        port,
        destination_port: 80,
        protocol: 6,
        kind: ACK,
        dscp: 0,
        ttl: 64,
        inner_protocol: 0,
        length: 0,
        client: 0x201,
        is_probe: false,
        is_reply: false,
        sequence: 1,
        ack_number: 1,
    }
}

pub(super) fn tcp_syn(family: Family, port: u16) -> ClientPacket {
    ClientPacket {
        kind: SYN,
        ..tcp_ack(family, port)
    }
}

/// A datagram that is not QUIC's.
pub(super) fn dns_query(family: Family, port: u16) -> ClientPacket {
    ClientPacket {
        destination_port: 53,
        ..quic_datagram(family, port, 0x43)
    }
}

/// A router reports that a reply to this packet was too large for it.
pub(super) fn icmp_too_big(original: ClientPacket) -> ClientPacket {
    let (protocol, kind) = match original.family {
        Family::V4 => (1, 3),
        Family::V6 => (58, 2),
    };
    ClientPacket {
        protocol,
        kind,
        inner_protocol: original.protocol,
        ..original
    }
}

pub(super) fn quic_datagram(family: Family, port: u16, first: u8) -> ClientPacket {
    ClientPacket {
        destination_port: 443,
        protocol: 17,
        kind: first,
        ..tcp_ack(family, port)
    }
}

/// The sum of RFC 1071.
pub(super) fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let bytes = parts.concat();
    let mut sum: u32 = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!u16::try_from(sum).unwrap()).to_be_bytes()
}

impl ClientPacket {
    pub(super) fn sent_by(self, source_mac: Mac, dscp: u8) -> Self {
        Self {
            source_mac,
            dscp,
            ..self
        }
    }

    pub(super) fn of_client(self, client: u16) -> Self {
        Self { client, ..self }
    }

    /// The ACK that accepts a SYN-ACK with this sequence number.
    pub(super) fn accepting(self, sequence: u32) -> Self {
        Self {
            kind: ACK,
            sequence: self.sequence + 1,
            ack_number: sequence.wrapping_add(1),
            ..self
        }
    }

    pub(super) fn to_frame(self, node_mac: Mac) -> Vec<u8> {
        let (client, vip) = match self.family {
            Family::V4 => (address("192.0.0.0"), address("10.200.0.1")),
            Family::V6 => (address("2001:db8:1::"), address("fd00:200::1")),
        };
        let (mut client, mut vip) = (octets(client), octets(vip));
        client.splice(client.len() - 2.., self.client.to_be_bytes());
        if self.is_probe {
            client = octets(address(if self.family == Family::V4 {
                "192.0.0.8"
            } else {
                "100:0:0:1::1"
            }));
        }

        let mut ports = [self.port.to_be_bytes(), self.destination_port.to_be_bytes()].concat();
        if self.is_reply {
            std::mem::swap(&mut client, &mut vip);
            ports.rotate_left(2);
        }
        let mut transport = match self.protocol {
            1 | 58 => self.icmp_error(&client, &vip),
            6 => [
                &ports[..],
                &self.sequence.to_be_bytes(),
                &self.ack_number.to_be_bytes(),
                &[0x50, self.kind, 0xff, 0xff, 0, 0, 0, 0],
            ]
            .concat(),
            _ => [&ports[..], &[0, 9, 0, 0, self.kind]].concat(),
        };
        transport.resize(transport.len() + self.length, 0);

        let length = u16::try_from(transport.len()).unwrap().to_be_bytes();
        let pseudo = [&client[..], &vip, &[0, self.protocol], &length].concat();
        let (pseudo, checksum_offset) = match self.protocol {
            1 => (&[][..], 2),
            6 => (&pseudo[..], 16),
            17 => (&pseudo[..], 6),
            _ => (&pseudo[..], 2),
        };
        let sum = checksum(&[pseudo, &transport]);
        transport[checksum_offset..checksum_offset + 2].copy_from_slice(&sum);

        let (kind, network) = match self.family {
            Family::V4 => {
                let counter_total = u16::try_from(20 + transport.len()).unwrap().to_be_bytes();
                let mut header = [
                    &[0x45, self.dscp << 2][..],
                    &counter_total,
                    &[0, 0, 0x40, 0, self.ttl, self.protocol, 0, 0],
                    &client,
                    &vip,
                ]
                .concat();
                let sum = checksum(&[&header]);
                header[10..12].copy_from_slice(&sum);
                ([0x08, 0x00], header)
            }
            Family::V6 => {
                let class = [0x60 | self.dscp >> 2, (self.dscp & 3) << 6, 0, 0];
                let header = [&class[..], &length, &[self.protocol, self.ttl], &client, &vip].concat();
                ([0x86, 0xdd], header)
            }
        };

        [&node_mac[..], &self.source_mac, &kind, &network, &transport].concat()
    }

    /// An ICMP error with an MTU of 1,400, and the first bytes of the packet that it is about.
    fn icmp_error(self, client: &[u8], vip: &[u8]) -> Vec<u8> {
        let code = if self.protocol == 1 { 4 } else { 0 };
        let header = [self.kind, code, 0, 0, 0, 0, 5, 120];
        let ports = [self.destination_port.to_be_bytes(), self.port.to_be_bytes()].concat();
        let inner = match self.family {
            Family::V4 => {
                let start = [0x45, 0, 5, 220, 0, 0, 0x40, 0, 64, self.inner_protocol, 0, 0];
                let mut inner = [&start[..], vip, client].concat();
                let sum = checksum(&[&inner]);
                inner[10..12].copy_from_slice(&sum);
                inner
            }
            Family::V6 => [&[0x60, 0, 0, 0, 5, 180, self.inner_protocol, 64][..], vip, client].concat(),
        };
        [&header[..], &inner, &ports, &[5, 180, 0, 0]].concat()
    }
}
