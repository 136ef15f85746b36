//! Sends IPv6 router solicitations, and reads the prefixes that the routers advertise in response (RFC 4861 section
//! 6.3.7).

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use ipnet::Ipv6Net;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

/// A link index, and a prefix on that link.
pub type LinkPrefix = (u32, Ipv6Net);

/// Constants from RFC 4861 section 10.
const MAX_RTR_SOLICITATIONS: usize = 3;
const RTR_SOLICITATION_INTERVAL: Duration = Duration::from_secs(4);
/// The maximum number of prefixes to collect. A limit is needed because any host on the link can send advertisements.
const MAX_PREFIXES: usize = 256;

const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
/// An ICMP message of type 133 with no options. The kernel fills in the checksum.
const ROUTER_SOLICITATION: [u8; 8] = [133, 0, 0, 0, 0, 0, 0, 0];
const ND_ROUTER_ADVERT: u8 = 134;
const ADVERTISEMENT_HEADER_LEN: usize = 16;
const ND_OPT_PREFIX_INFORMATION: u8 = 3;

/// A classic BPF filter that loads the ICMP type, and accepts only router advertisements.
const ADVERTISEMENT_FILTER: [SockFilter; 4] = [
    SockFilter::new(0x30, 0, 0, 0),
    SockFilter::new(0x15, 0, 1, ND_ROUTER_ADVERT as u32),
    SockFilter::new(0x06, 0, 0, u32::MAX),
    SockFilter::new(0x06, 0, 0, 0),
];

/// Returns the prefixes that routers advertise as preferred. It returns as soon as all `expected` prefixes have been
/// seen, or after 12 s.
///
/// # Errors
/// Fails without the `NET_RAW` capability, or if IPv6 is unavailable.
pub async fn solicit_prefixes(expected: &BTreeSet<LinkPrefix>) -> io::Result<BTreeSet<LinkPrefix>> {
    let socket = open_icmpv6_socket()?;
    let links: BTreeSet<u32> = expected.iter().map(|(link, _)| *link).collect();
    let mut advertised = BTreeSet::new();
    let mut buffer = vec![0; 1 << 14];

    for _ in 0..MAX_RTR_SOLICITATIONS {
        for link in &links {
            let routers = SocketAddrV6::new(ALL_ROUTERS, 0, 0, *link);
            if let Err(error) = socket.send_to(&ROUTER_SOLICITATION, routers).await {
                tracing::debug!(link, %error, "router solicitation not sent");
            }
        }

        let deadline = Instant::now() + RTR_SOLICITATION_INTERVAL;
        while Instant::now() < deadline
            && let Ok(received) = timeout_at(deadline, socket.recv_from(&mut buffer)).await
        {
            // The scope ID identifies the link. It is only set for link-local senders, whose packets can't have crossed
            // a router.
            let (length, SocketAddr::V6(sender)) = received? else {
                continue;
            };
            let link = sender.scope_id();
            for prefix in preferred_prefixes(buffer.get(..length).unwrap_or_default()) {
                if expected.contains(&(link, prefix)) || (links.contains(&link) && advertised.len() < MAX_PREFIXES) {
                    advertised.insert((link, prefix));
                }
            }
            if expected.is_subset(&advertised) {
                return Ok(advertised);
            }
        }
    }
    Ok(advertised)
}

/// Opens a raw socket. Tokio has no raw socket type, so it is wrapped in a `UdpSocket`, whose methods work on it too.
fn open_icmpv6_socket() -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.attach_filter(&ADVERTISEMENT_FILTER)?;
    // Routers drop solicitations whose hop limit isn't 255.
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    UdpSocket::from_std(socket.into())
}

/// Returns the prefixes in a router advertisement that have a nonzero preferred lifetime (RFC 4861 section 4.6.2).
fn preferred_prefixes(advertisement: &[u8]) -> Vec<Ipv6Net> {
    let mut prefixes = Vec::new();
    let mut options = advertisement.get(ADVERTISEMENT_HEADER_LEN..).unwrap_or_default();
    while let [_, units @ 1..=u8::MAX, ..] = options
        && let Some((option, rest)) = options.split_at_checked(usize::from(*units) * 8)
    {
        if let [ND_OPT_PREFIX_INFORMATION, 4, length, ..] = option
            && option.get(8..12) != Some(&[0; 4])
            && let Some(address) = option.last_chunk::<16>()
            && let Ok(prefix) = Ipv6Net::new((*address).into(), *length)
        {
            prefixes.push(prefix.trunc());
        }
        options = rest;
    }
    prefixes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn prefix_option(prefix: &str, preferred: u32) -> Vec<u8> {
        let prefix: Ipv6Net = prefix.parse().unwrap();
        let head = [ND_OPT_PREFIX_INFORMATION, 4, prefix.prefix_len(), 0xc0, 0, 0, 28, 32];
        [&head[..], &preferred.to_be_bytes(), &[0; 4], &prefix.addr().octets()].concat()
    }

    #[test]
    fn advertisement_yields_its_preferred_prefixes() {
        let advertisement = [
            vec![0; ADVERTISEMENT_HEADER_LEN],
            vec![1, 1, 2, 0, 0, 0, 0, 1],
            prefix_option("2001:db8:a::/64", 0),
            prefix_option("2001:db8:b::1/64", 3600),
            vec![5, 0],
            prefix_option("2001:db8:c::/64", 3600),
        ];
        let expected: Ipv6Net = "2001:db8:b::/64".parse().unwrap();
        assert_eq!(preferred_prefixes(&advertisement.concat()), [expected]);
    }

    proptest! {
        #[test]
        fn random_advertisement_never_panics(bytes in prop::collection::vec(0..6_u8, 0..200)) {
            prop_assert!(preferred_prefixes(&bytes).len() <= bytes.len() / 32);
        }
    }
}
