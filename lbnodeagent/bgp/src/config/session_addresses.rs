//! Selects the node's own addresses in a BGP session: the source IP, and the next hop for the other IP family.

use std::net::IpAddr;

use crds::Family;
use crds::bgp::BgpNeighbor;
use ipnet::IpNet;

use super::{BgpNode, BgpSession, SessionPeer, is_ipv6_link_local};

/// Sets the session's source IP and next hop. If the node has no next hop for one of the session's IP families, that
/// family is dropped with a warning.
///
/// # Errors
/// Fails if the node can't establish this session at all. Its other sessions aren't affected.
pub(super) fn assign_addresses(
    session: &mut BgpSession,
    neighbor: &BgpNeighbor,
    node: &BgpNode,
    warn: &mut dyn FnMut(String),
) -> Result<(), String> {
    let peer = &session.peer;
    let requested = requested_source(neighbor, peer)?;
    let Some(peer_ip) = peer.ip() else { return Ok(()) };

    if !peer.has_interface() {
        check_reachable(peer_ip, node)?;
        session.is_on_link = node.routes.subnet_of(peer_ip).is_some();
        session.source = match requested {
            Some(net) => Some(find_source(net, peer_ip, node)?),
            // Multihop BFD needs an explicit source IP, because it must know both addresses before the session is up.
            None => node.source_address(peer_ip, session.bfd && session.is_multihop()),
        };
    } else if requested.is_some() {
        warn(format!("sourceAddress is ignored for the link-local gateway {peer}"));
    }

    let Some(&other) = session.families.iter().find(|family| **family != Family::of(peer_ip)) else {
        return Ok(());
    };
    session.other_next_hop = find_next_hop(session, other, node);
    if session.other_next_hop.is_none() {
        let message = format!(
            "node {} has no {other} address on its interface to {peer}, so this session advertises no {other} routes: \
             add an address, or change families",
            node.name
        );
        session.families.retain(|family| *family != other);
        if session.families.is_empty() {
            return Err(message);
        }
        warn(message);
    }
    Ok(())
}

/// Parses `sourceAddress`. With `address: gateway`, it only applies to the gateway in the same IP family.
fn requested_source(neighbor: &BgpNeighbor, peer: &SessionPeer) -> Result<Option<IpNet>, String> {
    let Some(text) = &neighbor.source_address else {
        return Ok(None);
    };
    let net = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let net = net.map_err(|_| format!("sourceAddress {text:?} is not an IP address or a CIDR"))?;

    if peer.ip().map(Family::of) == Some(Family::of(net.addr())) {
        Ok(Some(net))
    } else if neighbor.address.as_deref() == Some("gateway") {
        Ok(None)
    } else {
        Err("sourceAddress needs an address of the same IP family".to_owned())
    }
}

fn check_reachable(peer: IpAddr, node: &BgpNode) -> Result<(), String> {
    if is_ipv6_link_local(peer) {
        return Err("a link-local address gets no session: use interface, or the address gateway".to_owned());
    }

    let family = Family::of(peer);
    if node.addresses().all(|own| Family::of(own) != family) {
        return Err(format!(
            "node {} has no {family} address for this session: add one, or give the neighbor a nodeSelector",
            node.name
        ));
    }
    Ok(())
}

/// Returns one of the node's addresses in `net`, preferring one in the peer's subnet.
fn find_source(net: IpNet, peer: IpAddr, node: &BgpNode) -> Result<IpAddr, String> {
    let subnet = node.routes.subnet_of(peer);
    let candidates = node
        .addresses()
        .filter(|own| net.contains(own) && node.interface_of(*own).is_some());
    let source = candidates.min_by_key(|own| !subnet.is_some_and(|subnet| subnet.contains(own)));
    source.ok_or_else(|| {
        format!(
            "node {} has no address that matches sourceAddress {net}: add one, or give the neighbor a nodeSelector",
            node.name
        )
    })
}

/// Returns the node's address in `family`, for use as the next hop. An address on the source IP's interface is
/// preferred, and then one on the interface towards the peer. Without an explicit next hop, the daemon could pick a VIP
/// or a temporary address.
fn find_next_hop(session: &BgpSession, family: Family, node: &BgpNode) -> Option<IpAddr> {
    let source_interface = session.source.and_then(|source| node.interface_of(source));
    let candidates = || node.addresses().filter(|own| Family::of(*own) == family);
    let next_hop = source_interface
        .into_iter()
        .chain(interface_to(&session.peer, node))
        .find_map(|name| candidates().find(|own| node.interface_of(*own) == Some(name)));

    // A directly connected router accepts only next hops on the shared link.
    if session.is_on_link && !session.is_multihop() {
        return next_hop;
    }
    next_hop.or_else(|| candidates().next())
}

/// Returns the interface that leads to `peer`, or `None` if the peer isn't directly connected.
fn interface_to<'a>(peer: &'a SessionPeer, node: &'a BgpNode) -> Option<&'a str> {
    match peer {
        SessionPeer::Address(_, Some(name)) | SessionPeer::Interface(name) => Some(name),
        SessionPeer::Address(ip, None) => {
            let subnet = node.routes.subnet_of(*ip)?;
            let mut in_subnet = node.addresses().filter(|own| subnet.contains(own));
            in_subnet.find_map(|own| node.interface_of(own))
        }
    }
}
