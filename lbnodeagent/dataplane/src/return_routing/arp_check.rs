//! Keeps ARP working in subnets where the node has no address. VIPs are added there as /32 addresses, so the kernel
//! doesn't treat them as part of the subnet.

use std::collections::BTreeSet;
use std::net::IpAddr;

use linux::kernel::BatchSocket;
use linux::neighbor::frame::arp_request;
use linux::neighbor::{AnnounceTarget, NeighborAnnouncer};
use linux::sysctl::{has_reverse_path_filter, ignores_arp_for_host_addresses};
use rtnetlink::packet_route::neighbour::NeighbourState::{Noarp, Permanent, Reachable};

use super::gateway_check::resolve_neighbor;

/// An IPv4 subnet in which the node announces VIPs but has no address of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnnumberedSubnet {
    pub interface: String,
    /// One of the VIPs that the node announces in this subnet.
    pub vip: AnnounceTarget,
    pub gateway: Option<IpAddr>,
}

/// The links of [`UnnumberedSubnet`]s whose sysctls can keep clients away.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkSysctls {
    /// `arp_ignore` prevents the kernel from answering ARP requests for /32 VIPs.
    pub ignoring_arp: BTreeSet<u32>,
    /// `rp_filter` is on.
    pub filtering_sources: BTreeSet<u32>,
}

/// Keeps the gateways' MAC addresses resolved, and reads the sysctls of the subnets' links.
///
/// Each call sends at most one ARP request. `turn` selects the subnet that is tried first, so the caller should
/// increment it on every call. May block for a few milliseconds.
pub fn check_subnets(subnets: &[UnnumberedSubnet], turn: usize) -> LinkSysctls {
    let in_turn = subnets.iter().cycle().skip(turn % subnets.len().max(1));
    in_turn.take(subnets.len()).find_map(request_gateway);

    let silent = subnets
        .iter()
        .filter(|subnet| ignores_arp_for_host_addresses(&subnet.interface));
    let filtering = subnets
        .iter()
        .filter(|subnet| has_reverse_path_filter(&subnet.interface));
    LinkSysctls {
        ignoring_arp: silent.map(|subnet| subnet.vip.link).collect(),
        filtering_sources: filtering.map(|subnet| subnet.vip.link).collect(),
    }
}

/// Sends an ARP request for the gateway, with the VIP as its source IP, unless the kernel already knows that the
/// gateway is reachable. Returns `Some` if a request was sent.
///
/// The kernel's own request may have a source IP from another subnet, and strict routers ignore such requests. The
/// reply to the agent's request updates the kernel's neighbour entry just as well.
fn request_gateway(subnet: &UnnumberedSubnet) -> Option<()> {
    let AnnounceTarget { link, mac, ip, .. } = subnet.vip;
    let (IpAddr::V4(vip), IpAddr::V4(gateway)) = (ip, subnet.gateway?) else {
        return None;
    };

    let state = resolve_neighbor(&BatchSocket::open().ok()?, (link, gateway.into()), true);
    if matches!(state, Reachable | Permanent | Noarp) {
        return None;
    }
    let socket = NeighborAnnouncer::open().ok()?;
    socket.try_send(link, &arp_request(mac, vip, gateway, None)).ok()
}
