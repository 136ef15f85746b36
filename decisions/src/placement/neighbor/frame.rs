//! Encodes and parses ARP and neighbour discovery frames for Ethernet. Each function cites the RFC that defines its
//! frame.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An Ethernet address.
pub type Mac = [u8; 6];

/// Formats a MAC address as `ip neighbour` shows it.
pub fn format_mac(mac: Mac) -> String {
    crds::conflict::Mac(mac).to_string()
}

/// `ff:ff:ff:ff:ff:ff`.
const BROADCAST: Mac = [0xff; 6];
/// The multicast MAC address for `ff02::1`: 33:33 followed by the last four bytes of the IPv6 address (RFC 2464 section
/// 7).
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
/// The link-local all-nodes group (RFC 4291 section 2.7.1).
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The IPv4 dummy address, which no host uses (RFC 7600).
pub const DUMMY_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);

/// Length in bytes of an ARP frame: 14 for the Ethernet header and 28 for ARP. The driver pads the frame to Ethernet's
/// minimum of 60 bytes.
pub(crate) const ARP_FRAME_LEN: usize = 42;
/// Length in bytes of a neighbour solicitation frame that has no options: 14 for Ethernet, 40 for IPv6 and 24 for
/// `ICMPv6`.
pub(crate) const NS_FRAME_LEN: usize = 78;
/// Length in bytes of a neighbour solicitation frame that includes the 8-byte source link-layer address option.
pub(crate) const UNICAST_NS_FRAME_LEN: usize = 86;
/// Length in bytes of a neighbour advertisement frame: 14 for Ethernet, 40 for IPv6, 24 for `ICMPv6` and 8 for the
/// target link-layer address option.
pub(crate) const NA_FRAME_LEN: usize = 86;

/// Builds a gratuitous ARP request. Hosts that already have an ARP entry for the VIP update that entry.
///
/// The frame is broadcast, with the VIP as both the sender and target IP, and a zero target MAC address. RFC 826
/// defines the format, and RFC 5227 section 2.3 ("ARP announcement") the content.
pub fn gratuitous_arp_request(mac: Mac, ip: Ipv4Addr) -> [u8; ARP_FRAME_LEN] {
    arp_frame(BROADCAST, 1, (mac, ip), ([0; 6], ip))
}

/// Builds an ARP probe, which asks whether any host has `ip`. The sender IP is zero, so the probe changes no ARP cache
/// (RFC 5227 section 2.1.1). The frame is sent to `to`, or broadcast if `to` is `None`.
pub fn arp_probe(mac: Mac, ip: Ipv4Addr, to: Option<Mac>) -> [u8; ARP_FRAME_LEN] {
    arp_request(mac, Ipv4Addr::UNSPECIFIED, ip, to)
}

/// Builds an ARP request for `ip` with `source` as the sender IP (RFC 826). The frame is sent to `to`, or broadcast if
/// `to` is `None`.
pub fn arp_request(mac: Mac, source: Ipv4Addr, ip: Ipv4Addr, to: Option<Mac>) -> [u8; ARP_FRAME_LEN] {
    arp_frame(to.unwrap_or(BROADCAST), 1, (mac, source), ([0; 6], ip))
}

/// Builds a gratuitous ARP reply, for hosts that update their cache only from replies. Unlike the request, it has the
/// sender's MAC address as the target MAC address (RFC 5944 section 4.6).
pub fn gratuitous_arp_reply(mac: Mac, ip: Ipv4Addr) -> [u8; ARP_FRAME_LEN] {
    arp_frame(BROADCAST, 2, (mac, ip), (mac, ip))
}

fn arp_frame(to: Mac, operation: u8, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> [u8; ARP_FRAME_LEN] {
    let ethernet: [u8; 14] = concat_bytes(&[&to, &sender.0, &[0x08, 0x06]]);
    // Hardware type Ethernet, protocol type IPv4, their address lengths, operation.
    let header = [0, 1, 0x08, 0x00, 6, 4, 0, operation];
    let addresses: [u8; 20] = concat_bytes(&[&sender.0, &sender.1.octets(), &target.0, &target.1.octets()]);
    concat_bytes(&[&ethernet, &header, &addresses])
}

/// Builds an unsolicited neighbour advertisement from a VIP to all nodes (RFC 4861 sections 4.4 and 7.2.6). It includes
/// the target link-layer address option. The Override flag is set, so that receivers update their existing neighbour
/// entries.
///
/// `is_router` should say whether the node forwards IPv6 for other hosts. If the Router flag is clear, hosts that use
/// the VIP as a router stop doing so.
pub fn unsolicited_na(mac: Mac, ip: Ipv6Addr, is_router: bool) -> [u8; NA_FRAME_LEN] {
    const ROUTER_FLAG: u8 = 0x80;
    const OVERRIDE_FLAG: u8 = 0x20;
    let flags = OVERRIDE_FLAG | if is_router { ROUTER_FLAG } else { 0 };

    // The four parts are the header (type 136, code 0, checksum placeholder, flags and reserved bits), the target IP,
    // the option header (type 2, length 8 bytes) and the MAC address.
    let message: [u8; 32] = concat_bytes(&[&[136, 0, 0, 0, flags, 0, 0, 0], &ip.octets(), &[2, 1], &mac]);
    icmpv6_frame((mac, ip), (ALL_NODES_MAC, ALL_NODES), message)
}

/// Builds the neighbour solicitation for duplicate address detection (RFC 4862 section 5.4.2, RFC 4861 section 4.3). It
/// is sent from the unspecified address to the solicited-node group of `ip`. A host that has `ip` replies to the
/// all-nodes group. The destination MAC address is `to`, or the solicited-node group's if `to` is `None`.
pub fn dad_solicitation(mac: Mac, ip: Ipv6Addr, to: Option<Mac>) -> [u8; NS_FRAME_LEN] {
    let (group_mac, group) = solicited_node_group(ip);

    let message: [u8; 24] = concat_bytes(&[&[135, 0, 0, 0, 0, 0, 0, 0], &ip.octets()]);
    let to = to.unwrap_or(group_mac);
    icmpv6_frame((mac, Ipv6Addr::UNSPECIFIED), (to, group), message)
}

/// Builds a unicast neighbour solicitation from `source` to `ip`, as used for neighbour unreachability detection (RFC
/// 4861 section 7.3). It has the source link-layer address option, and the reply goes only to the sender.
pub fn unicast_solicitation(mac: Mac, source: Ipv6Addr, ip: Ipv6Addr, to: Mac) -> [u8; UNICAST_NS_FRAME_LEN] {
    solicitation(mac, source, ip, Some(to))
}

fn solicited_node_group(ip: Ipv6Addr) -> (Mac, Ipv6Addr) {
    let [.., x, y, z] = ip.octets();
    // The group is ff02::1:ff00:0/104 plus the IP's last 24 bits (RFC 4291 section 2.7.1). Its MAC address is 33:33
    // plus the group's last 32 bits (RFC 2464 section 7).
    let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, x, y, z]);
    ([0x33, 0x33, 0xff, x, y, z], group)
}

/// Builds a neighbour solicitation for `ip` with `source` as the source IP. The frame is unicast to `to`, or sent to
/// the solicited-node group if `to` is `None`.
pub fn solicitation(mac: Mac, source: Ipv6Addr, ip: Ipv6Addr, to: Option<Mac>) -> [u8; UNICAST_NS_FRAME_LEN] {
    let destination = to.map_or_else(|| solicited_node_group(ip), |to| (to, ip));
    let message: [u8; 32] = concat_bytes(&[&[135, 0, 0, 0, 0, 0, 0, 0], &ip.octets(), &[1, 1], &mac]);
    icmpv6_frame((mac, source), destination, message)
}

/// Builds an ARP request or neighbour solicitation for another host's own IP. Unlike a probe, it can't make that host
/// give up the IP while the host is checking it for conflicts.
///
/// If `source` isn't in the family of `ip`, the frame comes from an address that no other host has:
/// [`DUMMY_ADDRESS`], or the link-local address that belongs to `mac` (RFC 4291 appendix A).
pub fn ordinary_request(mac: Mac, source: Option<IpAddr>, ip: IpAddr, to: Option<Mac>) -> Vec<u8> {
    match (ip, source) {
        (IpAddr::V4(ip), Some(IpAddr::V4(source))) => arp_request(mac, source, ip, to).to_vec(),
        (IpAddr::V4(ip), _) => arp_request(mac, DUMMY_ADDRESS, ip, to).to_vec(),
        (IpAddr::V6(ip), Some(IpAddr::V6(source))) => solicitation(mac, source, ip, to).to_vec(),
        (IpAddr::V6(ip), _) => {
            let [first, second, third, rest @ ..] = mac;
            let prefix = [0xfe, 0x80, 0, 0, 0, 0, 0, 0];
            let source: [u8; 16] = concat_bytes(&[&prefix, &[first ^ 2, second, third, 0xff, 0xfe], &rest]);
            solicitation(mac, source.into(), ip, to).to_vec()
        }
    }
}

/// Fills in an `ICMPv6` message's checksum, and prepends the Ethernet and IPv6 headers.
fn icmpv6_frame<const MESSAGE_LEN: usize, const FRAME_LEN: usize>(
    (source_mac, source): (Mac, Ipv6Addr),
    (destination_mac, destination): (Mac, Ipv6Addr),
    mut message: [u8; MESSAGE_LEN],
) -> [u8; FRAME_LEN] {
    let checksum = icmpv6_checksum(source, destination, &message);
    if let [_, _, high, low, ..] = message.as_mut_slice() {
        [*high, *low] = checksum.to_be_bytes();
    }

    let payload_len = u8::try_from(MESSAGE_LEN).unwrap_or_default();
    let ethernet: [u8; 14] = concat_bytes(&[&destination_mac, &source_mac, &[0x86, 0xdd]]);
    // Version 6, payload length, next header ICMPv6, hop limit 255.
    let header = [0x60, 0, 0, 0, 0, payload_len, 58, 255];
    concat_bytes(&[&ethernet, &header, &source.octets(), &destination.octets(), &message])
}

/// Returns the IP address that a frame claims, and the sender's MAC address. A claim shows that the sender uses the IP
/// address or is about to. Returns `None` if the frame is malformed or makes no claim.
///
/// An ordinary ARP packet claims its sender IP. ARP probes (RFC 5227 section 2.1.1), neighbour advertisements and
/// solicitations for duplicate address detection claim their target IP instead.
pub fn parse_address_claim(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    let (ethernet, packet) = frame.split_first_chunk::<14>()?;
    match ethernet {
        [.., 0x08, 0x06] => parse_arp_claim(packet),
        [_, _, _, _, _, _, source @ .., 0x86, 0xdd] => parse_icmpv6_claim(packet, *source.first_chunk()?),
        _ => None,
    }
}

/// Whether a frame that [`parse_address_claim`] accepts is an ARP probe or a solicitation for duplicate address
/// detection. The sender of such a frame is only asking for the address.
pub fn is_conflict_probe(frame: &[u8]) -> bool {
    match frame.split_first_chunk::<14>() {
        // The sender IP is 0.0.0.0.
        Some(([.., 0x08, 0x06], arp)) => arp.get(14..18) == Some(&[0; 4]),
        // The message is a neighbour solicitation.
        Some((_, ipv6)) => ipv6.get(40) == Some(&135),
        None => false,
    }
}

fn parse_arp_claim(packet: &[u8]) -> Option<(IpAddr, Mac)> {
    let ([0, 1, 0x08, 0, 6, 4, 0, operation], rest) = packet.split_first_chunk::<8>()? else {
        return None;
    };
    let (mac, rest) = rest.split_first_chunk::<6>()?;
    let (sender, rest) = rest.split_first_chunk::<4>()?;
    let (_, rest) = rest.split_first_chunk::<6>()?;
    let target = rest.first_chunk::<4>()?;

    match (Ipv4Addr::from(*sender), operation) {
        (Ipv4Addr::UNSPECIFIED, 1) => Some((Ipv4Addr::from(*target).into(), *mac)),
        (Ipv4Addr::UNSPECIFIED, _) => None,
        (ip, _) => Some((ip.into(), *mac)),
    }
}

/// Accepts only packets with a hop limit of 255, which proves that they haven't passed a router (RFC 4861 section 7.1).
fn parse_icmpv6_claim(packet: &[u8], mac: Mac) -> Option<(IpAddr, Mac)> {
    let (header, message) = packet.split_first_chunk::<40>()?;
    let (head, rest) = message.split_first_chunk::<8>()?;
    let target = IpAddr::from(Ipv6Addr::from(*rest.first_chunk::<16>()?));
    let [0x60..=0x6f, _, _, _, _, _, 58, 255, source @ ..] = header else {
        return None;
    };

    let is_unspecified_source = source.starts_with(&[0; 16]);
    match head {
        [135, 0, ..] if is_unspecified_source => Some((target, mac)),
        // Prefer the MAC address in the target link-layer address option, because that is where other hosts will send
        // their traffic.
        [136, 0, ..] => match rest.get(16..).and_then(<[u8]>::first_chunk::<8>) {
            Some([2, 1, advertised @ ..]) => Some((target, *advertised)),
            _ => Some((target, mac)),
        },
        _ => None,
    }
}

/// The Internet checksum over the IPv6 pseudo-header and an `ICMPv6` message (RFC 4443 section 2.3, RFC 8200 section
/// 8.1).
fn icmpv6_checksum<const N: usize>(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8; N]) -> u16 {
    const NEXT_HEADER: u8 = 58;

    let length = u16::try_from(N).unwrap_or_default().to_be_bytes();
    let pseudo_header = [&source.octets()[..], &destination.octets(), &length, &[0, NEXT_HEADER]].concat();
    u16::from_be_bytes(internet_checksum(&[&pseudo_header[..], message].concat()))
}

/// Computes the Internet checksum (RFC 1071). `bytes` must have an even length.
pub fn internet_checksum(bytes: &[u8]) -> [u8; 2] {
    let sum = bytes
        .as_chunks()
        .0
        .iter()
        .map(|word| u16::from_be_bytes(*word))
        .fold(0_u16, |sum, word| {
            let (sum, carry) = sum.overflowing_add(word);
            sum + u16::from(carry)
        });
    (!sum).to_be_bytes()
}

/// Concatenates parts whose total length is `N` bytes.
fn concat_bytes<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut bytes = parts.iter().copied().flatten();
    let joined = std::array::from_fn(|_| bytes.next().copied().unwrap_or_default());
    debug_assert!(bytes.next().is_none(), "the parts are longer than the frame");
    joined
}

#[cfg(test)]
mod tests;
