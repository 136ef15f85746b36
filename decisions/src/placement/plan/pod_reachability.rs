//! Finds Services with `externalTrafficPolicy: Local` that get no traffic, because the node that announces their VIP
//! can't reach any of their Pods.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::ServiceKey;
use smol_str::SmolStr;

use super::{CandidateNode, ClusterDsrState, ManagedService, Placement, PlanInput, SharedVip, VipPlan, fits_dsr_table};

/// Why the node that announces a VIP can't reach any of a Service's Pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnreachableReason {
    /// The VIP is shared, and was placed on this node to suit another Service. DSR isn't in use, so packets can't be
    /// forwarded to the Pods.
    NoCommonNode,
    /// The VIP is local, and all Pods are on nodes outside its subnet.
    OtherSubnet,
    /// All Pods are on nodes that aren't allowed to announce the VIP, and DSR doesn't forward packets to those nodes.
    IneligibleNodes,
}

impl UnreachableReason {
    /// Describes the cause and the fix, for use in messages to the user.
    pub const fn description(self) -> &'static str {
        match self {
            Self::NoCommonNode => {
                "the Services that share the address have no node in common, and nodes do not forward its packets. \
                 Run their Pods on the same nodes"
            }
            Self::OtherSubnet => "all are on nodes in other subnets. Run one in the VIP's subnet",
            Self::IneligibleNodes => {
                "all are on nodes that are drained, excluded by a label or nodeSelector, or without an agent, and \
                 traffic is not forwarded to them. Move a Pod to a node that can announce the address"
            }
        }
    }
}

/// Finds the Services whose Pods this node can't reach, although `plan` places their VIP on this node.
pub fn unreachable_services(
    input: &PlanInput<'_>,
    plan: &VipPlan,
) -> BTreeMap<(IpAddr, ServiceKey), UnreachableReason> {
    let announced = plan
        .placements
        .iter()
        .filter(|(_, placement)| placement.announced().is_some());
    find_unreachable(
        input,
        announced.map(|(ip, placement)| (*ip, matches!(placement, Placement::Local(_)))),
    )
}

/// Finds the Services whose Pods would get no packets if this node owned the local VIPs in `vips`.
pub fn unreachable_from_owner(
    input: &PlanInput<'_>,
    vips: &[IpAddr],
) -> BTreeMap<(IpAddr, ServiceKey), UnreachableReason> {
    find_unreachable(input, vips.iter().map(|ip| (*ip, true)))
}

/// Finds the unreachable Services on `vips`. Each VIP comes with a flag that is true if it is local, and false if it is
/// routed.
fn find_unreachable(
    input: &PlanInput<'_>,
    vips: impl Iterator<Item = (IpAddr, bool)>,
) -> BTreeMap<(IpAddr, ServiceKey), UnreachableReason> {
    let forwarding = input.forwarding();
    let mut unreachable = BTreeMap::new();
    for (ip, is_local) in vips {
        let vip = SharedVip::new(input.groups, input.services, ip, forwarding.for_vip(ip));

        let services = input.services.services_with_vip(ip);
        for (key, service) in services.filter(|(_, service)| service.is_served_only_elsewhere(input.local_node)) {
            if let Some(reason) = find_reason(input, &vip, is_local, service) {
                unreachable.insert((ip, key.clone()), reason);
            }
        }
    }
    unreachable
}

/// For a Service whose Pods are all on other nodes, returns why this node can't reach them, or `None` if nothing is
/// wrong.
fn find_reason(
    input: &PlanInput<'_>,
    vip: &SharedVip<'_>,
    is_local: bool,
    service: &ManagedService,
) -> Option<UnreachableReason> {
    let pod_nodes = || service.endpoint_nodes.iter().map(SmolStr::as_str);
    let is_in_other_subnet = |name| {
        let node = input.candidates.get(name);
        node.is_some_and(|node| node.has_subnets() && !input.has_subnet_of(node, vip))
    };
    if is_local && pod_nodes().all(is_in_other_subnet) {
        return Some(UnreachableReason::OtherSubnet);
    }

    if is_local && !pod_nodes().any(|name| forwards_to(input, vip, service, name) || is_eligible(input, vip, name)) {
        return Some(UnreachableReason::IneligibleNodes);
    }

    let is_forwarded = fits_dsr_table(&vip.services) && vip.forwarding.forwards(vip.policy.dsr_mode(service), service);
    (vip.services.len() > 1 && !is_forwarded).then_some(UnreachableReason::NoCommonNode)
}

/// Whether a node is allowed to own a local VIP. There is no need to check that the node is alive, because a failed
/// node has no Pods either.
fn is_eligible(input: &PlanInput<'_>, vip: &SharedVip<'_>, name: &str) -> bool {
    let node = input.candidates.get(name);
    node.is_some_and(|node| !node.is_withdrawn && input.has_subnet_of(node, vip)) && vip.policy.selects(name)
}

/// Whether this node forwards a Service's packets to the named node. The cluster-wide DSR state isn't enough to tell,
/// because it ignores drained nodes.
fn forwards_to(input: &PlanInput<'_>, vip: &SharedVip<'_>, service: &ManagedService, name: &str) -> bool {
    let peer = input.candidates.get(name);
    let mut both_ends = input.candidates.get(input.local_node).into_iter().chain(peer);
    let is_unable = |node: &CandidateNode| {
        let lacks_address = node.has_subnets() && node.address_in_subnet_of(vip.ip).is_none();
        node.lacks_dsr || node.lacks_evidence || lacks_address
    };

    // A node is missing from the candidates while its agent is being replaced, but its kernel still serves forwarded
    // packets. In that case, use the cluster-wide DSR state.
    let state = peer.map_or(vip.forwarding, |_| ClusterDsrState::Working);
    state.forwards(vip.policy.dsr_mode(service), service) && !both_ends.any(is_unable) && fits_dsr_table(&vip.services)
}
