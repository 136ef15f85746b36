//! Checks whether gateways respond, using the kernel's neighbour table.

use std::collections::BTreeSet;

use crds::Family;
use decisions::placement::reconcile_scope::LinkAddress;
use linux::kernel::{BatchSocket, address_family};
use rtnetlink::packet_core::NLM_F_CREATE;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState};

/// Returns the gateways that haven't replied to the kernel's latest ARP or NDP requests.
///
/// Also asks the kernel to resolve one gateway again if its neighbour entry is missing, failed or stale. Only one
/// gateway is retried per call, because each attempt can send three requests. `turn` selects that gateway, so the
/// caller should increment it on every call.
pub fn find_unresolved(gateways: &BTreeSet<LinkAddress>, turn: usize) -> BTreeSet<LinkAddress> {
    let Ok(socket) = BatchSocket::open() else {
        return BTreeSet::new();
    };

    let in_turn = gateways.iter().nth(turn % gateways.len().max(1));
    let unresolved = gateways.iter().filter(|gateway| {
        let state = resolve_neighbor(&socket, **gateway, in_turn == Some(gateway));
        matches!(state, NeighbourState::Failed | NeighbourState::Incomplete)
    });
    unresolved.copied().collect()
}

/// Returns the state of a neighbour entry. If `may_renew` is set and the entry is missing, failed or stale, also asks
/// the kernel to resolve it again.
pub(super) fn resolve_neighbor(socket: &BatchSocket, (link, ip): LinkAddress, may_renew: bool) -> NeighbourState {
    let mut message = NeighbourMessage::default();
    message.header.family = address_family(Family::of(ip));
    message.header.ifindex = link;
    message.attributes.push(NeighbourAttribute::Destination(ip.into()));
    let state = match socket.request(0, RouteNetlinkMessage::GetNeighbour(message.clone())) {
        Ok(Some(RouteNetlinkMessage::NewNeighbour(entry))) => entry.header.state,
        _ => NeighbourState::None,
    };

    let due_states = [NeighbourState::None, NeighbourState::Failed, NeighbourState::Stale];
    if may_renew && due_states.contains(&state) {
        message.header.flags = NeighbourFlags::Use;
        let _ = socket.request(NLM_F_CREATE, RouteNetlinkMessage::NewNeighbour(message));
    }
    state
}
