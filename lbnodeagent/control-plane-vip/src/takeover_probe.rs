//! Sends the probes of a [`TakeoverCheck`], and reads their replies.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use decisions::Uptime;
use linux::kernel::BatchSocket;
use linux::neighbor::NeighborAnnouncer;
use linux::neighbor::claim_listener::ClaimListener;
use linux::neighbor::frame::{Mac, ordinary_request, unicast_solicitation};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteFlags};

use crate::segment::Segment;
use crate::takeover_check::{CheckAction, LinkEvidence, TakeoverCheck};

const MAX_NEIGHBORS: usize = 8;
const MAX_ROUTE_LOOKUPS: usize = 64;
const MAX_FRAMES_PER_POLL: usize = 1024;
/// Documentation addresses (RFC 5737, RFC 9637), which are only used to look up the default route. Nothing is sent to
/// them.
const REMOTE_IPV4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const REMOTE_IPV6: Ipv6Addr = Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1);

pub(crate) struct TakeoverProbe {
    pub(crate) check: TakeoverCheck,
    segment: Segment,
    /// The VIP to probe for. Its IP family is the one that the nodes communicate in.
    address: IpAddr,
    /// Hosts on the link whose replies would prove that the link works.
    neighbors: BTreeSet<IpAddr>,
    listeners: Vec<ClaimListener>,
}

impl TakeoverProbe {
    pub(crate) fn open(
        now: Uptime,
        segment: &Segment,
        address: IpAddr,
        neighbors: BTreeSet<IpAddr>,
    ) -> io::Result<Self> {
        let families: BTreeSet<bool> = neighbors.iter().chain([&address]).map(IpAddr::is_ipv4).collect();
        let listeners = families.into_iter().map(ClaimListener::open);
        Ok(Self {
            check: TakeoverCheck::new(now),
            segment: segment.clone(),
            address,
            neighbors,
            listeners: listeners.collect::<io::Result<_>>()?,
        })
    }

    /// Processes replies and sends any probes that are due. Returns whether the takeover is confirmed.
    pub(crate) fn poll(&mut self, now: Uptime, peer_macs: &BTreeSet<Mac>, announcer: &NeighborAnnouncer) -> bool {
        let claims = self
            .listeners
            .iter()
            .flat_map(|listener| listener.read_claims(MAX_FRAMES_PER_POLL))
            .filter(|(link, _, mac)| *link == self.segment.link && *mac != self.segment.mac);
        let mut evidence = collect_evidence(claims.map(|(_, ip, mac)| (ip, mac)), self.address, peer_macs);
        evidence.is_connected |= self.neighbors.is_empty();

        let action = self.check.poll(now, evidence);
        if action == CheckAction::Probe {
            let neighbors = self.neighbors.iter().filter(|_| !evidence.is_connected);
            for ip in neighbors.chain([&self.address]) {
                // A send error is treated like an unanswered probe.
                let _ = announcer.try_send(self.segment.link, &self.request_frame(*ip));
            }
        }
        action == CheckAction::Confirm
    }

    /// Builds an ARP or NDP request for `ip`. Neither the request nor its reply may change the clients' neighbour
    /// entries for the VIP. It is never a probe for conflicts: some routers ignore those, a booting node would give up
    /// its IP, and an IPv6 holder's reply would go to all hosts and act as an announcement.
    fn request_frame(&self, ip: IpAddr) -> Vec<u8> {
        let mac = self.segment.mac;
        match (ip, self.segment.own_address.addr()) {
            (IpAddr::V6(target), IpAddr::V6(own)) if ip == self.address => {
                unicast_solicitation(mac, own, target, [0xff; 6]).to_vec()
            }
            (_, own) => ordinary_request(mac, Some(own), ip, None),
        }
    }
}

/// Summarises the received ARP and NDP packets. A peer's packet about the VIP doesn't count as a conflict, because the
/// peer's failure detector sends probes for the VIP to every new holder. If the peer really holds the VIP, its beacons
/// will say so.
fn collect_evidence(
    claims: impl Iterator<Item = (IpAddr, Mac)>,
    address: IpAddr,
    peer_macs: &BTreeSet<Mac>,
) -> LinkEvidence {
    let mut evidence = LinkEvidence {
        is_connected: !peer_macs.is_empty(),
        is_contested: false,
    };
    for (ip, mac) in claims {
        evidence.is_connected = true;
        evidence.is_contested |= ip == address && !peer_macs.contains(&mac);
    }
    evidence
}

/// Returns the default gateway and the next hops towards `clients`, limited to those on the segment's link.
pub(crate) fn find_neighbors(segment: &Segment, clients: impl Iterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
    let remote = match segment.own_address.addr() {
        IpAddr::V4(_) => REMOTE_IPV4.into(),
        IpAddr::V6(_) => REMOTE_IPV6.into(),
    };

    let mut neighbors = BTreeSet::new();
    for destination in std::iter::once(remote).chain(clients).take(MAX_ROUTE_LOOKUPS) {
        neighbors.extend(find_next_hop(segment.link, destination));
        if neighbors.len() == MAX_NEIGHBORS {
            break;
        }
    }
    neighbors
}

/// Returns `None` if the kernel doesn't route `destination` through `link`.
fn find_next_hop(link: u32, destination: IpAddr) -> Option<IpAddr> {
    let attributes = BatchSocket::open()
        .ok()?
        .query_route(destination, RouteFlags::empty())?
        .attributes;
    let gateway = attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(ip)) => Some(IpAddr::from(*ip)),
        RouteAttribute::Gateway(RouteAddress::Inet6(ip)) => Some(IpAddr::from(*ip)),
        _ => None,
    });
    let is_on_link = attributes.contains(&RouteAttribute::Oif(link));
    is_on_link.then_some(gateway.unwrap_or(destination))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_without_beacons_contest_address() {
        let (address, other) = (IpAddr::from([10, 0, 0, 5]), IpAddr::from([10, 0, 0, 9]));
        let (peer, host) = ([2; 6], [4; 6]);
        for (claims, peers, expected) in [
            (&[][..], &[][..], (false, false)),
            (&[], &[peer], (true, false)),
            (&[(other, host)], &[], (true, false)),
            (&[(address, peer)], &[peer], (true, false)),
            (&[(address, host)], &[peer], (true, true)),
        ] {
            let evidence = collect_evidence(claims.iter().copied(), address, &peers.iter().copied().collect());
            assert_eq!((evidence.is_connected, evidence.is_contested), expected, "{claims:?}");
        }
    }
}
