//! Determines which nodes hold a routed VIP, and which other nodes receive its packets because they advertise a prefix
//! that contains it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;

use super::{
    CandidateNode, ClusterDsrState, GroupIndex, ManagedService, Placement, PlanInput, ServiceIndex, SharedVip, VipPlan,
};

/// Returns a predicate that tells whether a node should hold a routed VIP, based on the group's `nodeSelector` and the
/// Services' endpoints.
pub fn routing_nodes<'a>(services: &'a ServiceIndex, groups: &'a GroupIndex, ip: IpAddr) -> impl Fn(&str) -> bool {
    let vip = SharedVip::for_routing(groups, services, ip);
    move |node| vip.policy.selects(node) && vip.is_routed_by(node)
}

/// Checks whether this node would drop packets for a VIP that only other nodes route. If so, returns the VIP and the
/// prefix length of its route. The packets can arrive here if the route is an aggregate and this node routes another
/// VIP in the same prefix.
pub(super) fn dropped_route(input: &PlanInput<'_>, shared: &SharedVip<'_>) -> Option<(IpAddr, u8)> {
    let length = shared.policy.routed_prefix();
    let local = input.candidates.get(input.local_node)?;
    if length == Family::of(shared.ip).bits() || local.lacks_routes {
        return None;
    }

    let is_dropped = |service: &&ManagedService| {
        let mut pod_nodes = service
            .endpoint_nodes
            .iter()
            .filter_map(|name| input.candidates.get(name.as_str()));
        let is_forwarded = ClusterDsrState::Working.forwards(shared.policy.dsr_mode(service), service)
            && pod_nodes.any(|peer| can_forward(local, peer, shared.ip));
        service.is_served_only_elsewhere(input.local_node) && !is_forwarded
    };
    shared.services.iter().any(is_dropped).then_some((shared.ip, length))
}

/// Whether `local` can forward a VIP's packets to `peer`. DSR must work on both nodes, and they must share a subnet in
/// the VIP's IP family.
fn can_forward(local: &CandidateNode, peer: &CandidateNode, vip: IpAddr) -> bool {
    let family = Family::of(vip);
    let mut subnets = local.addresses.iter().filter(|net| Family::of(net.addr()) == family);
    !peer.lacks_dsr
        && !peer.lacks_evidence
        && subnets.any(|net| peer.addresses.iter().any(|address| net.contains(&address.addr())))
}

/// Finds the VIPs whose traffic is lost because routers send it to this node, which drops it. Each VIP comes with a
/// message for the user. `plan` must cover all VIPs.
pub fn misrouted_vips(plan: &VipPlan) -> impl Iterator<Item = (IpAddr, String)> {
    let routes = plan
        .placements
        .values()
        .take_while(|_| !plan.dropped_vips.is_empty())
        .filter_map(|placement| match placement {
            Placement::Routed(placed) => IpNet::new(placed.address.ip, placed.address.prefix_len).ok(),
            _ => None,
        });
    let routes: BTreeSet<IpNet> = routes.map(|route| route.trunc()).collect();

    plan.dropped_vips.iter().filter_map(move |(&ip, &length)| {
        let host_length = Family::of(ip).bits();
        let enclosing = (length..host_length).filter_map(|length| IpNet::new(ip, length).ok());
        let route = enclosing.map(|net| net.trunc()).find(|net| routes.contains(net))?;
        let message = format!(
            "connections are lost, because routers learn {route} from a node that has no Pod of the Service and \
             cannot forward to one. Set aggregation: /{host_length} in the ServiceGroup, or externalTrafficPolicy: \
             Cluster"
        );
        Some((ip, message))
    })
}
