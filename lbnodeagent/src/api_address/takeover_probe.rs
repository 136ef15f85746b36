//! Sends the probes of a [`TakeoverCheck`], and reads their replies.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use decisions::Uptime;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteFlags};

use super::segment::Segment;
use super::takeover_check::{CheckAction, LinkEvidence, TakeoverCheck};
use crate::vips::kernel::BatchSocket;
use crate::vips::neighbor::NeighborAnnouncer;
use crate::vips::neighbor::claim_listener::ClaimListener;
use crate::vips::neighbor::frame::{Mac, arp_probe, arp_request, dad_solicitation, unicast_solicitation};

const MAX_NEIGHBORS: usize = 8;
const MAX_ROUTE_LOOKUPS: usize = 64;
const MAX_FRAMES_PER_POLL: usize = 1024;
/// Addresses for documentation (RFC 5737, RFC 9637). Their route is the default route; nothing is sent to them.
const REMOTE_IPV4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const REMOTE_IPV6: Ipv6Addr = Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1);

pub(super) struct TakeoverProbe {
    pub(super) check: TakeoverCheck,
    segment: Segment,
    /// The address in whose family the nodes communicate.
    address: IpAddr,
    /// Hosts of the link whose replies show that it works.
    neighbors: BTreeSet<IpAddr>,
    listeners: Vec<ClaimListener>,
}

impl TakeoverProbe {
    pub(super) fn open(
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

    /// Returns whether the check has confirmed the takeover.
    pub(super) fn poll(&mut self, now: Uptime, peer_macs: &BTreeSet<Mac>, announcer: &NeighborAnnouncer) -> bool {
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
                // A frame that cannot be sent counts as having no reply.
                let _ = announcer.try_send(self.segment.link, &self.request_frame(*ip));
            }
        }
        action == CheckAction::Confirm
    }

    /// A request for the MAC of `ip`. Neither it nor its reply changes what clients have cached for the address.
    fn request_frame(&self, ip: IpAddr) -> Vec<u8> {
        let mac = self.segment.mac;
        match (ip, self.segment.own_address.addr()) {
            // Not all routers reply to a request without a sender.
            (IpAddr::V4(ip), IpAddr::V4(own)) => arp_request(mac, own, ip, None).to_vec(),
            (IpAddr::V4(ip), IpAddr::V6(_)) => arp_probe(mac, ip, None).to_vec(),
            // A reply to duplicate address detection goes to all hosts, which would announce the address.
            (IpAddr::V6(target), IpAddr::V6(own)) if ip == self.address => {
                unicast_solicitation(mac, own, target, [0xff; 6]).to_vec()
            }
            (IpAddr::V6(ip), _) => dad_solicitation(mac, ip, None).to_vec(),
        }
    }
}

/// A peer's claim to the address does not count: its failure detector probes a new holder for the address, and its
/// beacons show whether it has the address itself.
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

/// The default gateway, and the next hops to these clients, as far as they are on the segment's link.
pub(super) fn find_neighbors(segment: &Segment, clients: impl Iterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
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

/// `None` if the kernel has no route to the destination through this link.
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
