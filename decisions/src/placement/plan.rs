//! Plans which VIPs this node's kernel must have, as a pure function of the Services, gossip members, interfaces and
//! configuration.
//!
//! A *candidate* is a node that may own VIPs. Whether a VIP is local or routed is decided for the whole cluster. If any
//! candidates have the VIP's subnet on a usable interface, the VIP is local, and one of those candidates announces it.
//! Otherwise, the VIP is routed, and every eligible node adds it to the dummy interface. The exception is a VIP from a
//! local group, which stays unannounced if no candidate has its subnet. For a VIP from a remote group, a subnet doesn't
//! count if most nodes inside it have a narrower netmask: see [`NetmaskVotes`].
//!
//! A node's subnets are those of its own addresses, plus any that a ServiceGroup assigns to one of its interfaces. Each
//! agent publishes its subnets by gossip, so all agents reach the same decision.

mod candidate;
mod decision;
mod dsr_mode;
mod early_takeover;
mod group_index;
mod group_links;
mod interfaces;
mod label_digests;
mod next_hops;
mod owner;
mod pod_preference;
mod pod_reachability;
mod preemption;
mod ranking;
mod routed_vips;
mod service_index;
mod shared_vip;
mod uplink_history;
mod vip_policy;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

pub use candidate::{CandidateNode, DepartureAge, MemberState};
use crds::{Announce, Family, Pool};
pub use group_index::{GroupIndex, NodeRanking};
pub use group_links::GroupLinkSelector;
use interfaces::LocalSubnets;
pub use interfaces::{
    local_macs, local_subnets, published_addresses, subnets_by_interface, unnumbered_subnets, unused_interfaces,
    uplinks_in_family,
};
use ipnet::IpNet;
pub use label_digests::LabelDigests;
pub use next_hops::{rehash_breaks_connections, select_next_hops, spans_subnets};
use owner::place_local;
pub use pod_preference::prefers_pod_node;
pub use pod_reachability::{UnreachableReason, unreachable_from_owner, unreachable_services};
pub use preemption::is_preemption_disabled;
pub use ranking::{rank_for_free_address, rank_for_vip};
pub use routed_vips::{misrouted_vips, routing_nodes};
pub use service_index::{ManagedService, RecordedRestrictions, ServiceIndex};
use shared_vip::SharedVip;
use smol_str::SmolStr;
pub use uplink_history::UplinkHistory;
pub use vip_policy::VipPolicy;
use vip_policy::skips_dad;

use self::dsr_mode::{ClusterDsrState, DsrByVip};
pub use self::dsr_mode::{DsrMode, connections_can_follow, excluded_pods_rest};
pub use crate::interface_pattern::is_plain_name;
pub use crate::netmask_votes::NetmaskVotes;
use crate::placement::config::NodeConfig;
use crate::placement::conflict::ConflictDetector;
use crate::placement::election::ElectionCache;
use crate::placement::eligibility::{RestrictionEffect, RestrictionReason, Scope, VipKind};
use crate::placement::hiding::{HiddenVip, Platform};
use crate::placement::holders::HolderTable;
use crate::placement::kernel::{KernelAddress, VipAddress};
use crate::placement::neighbor::frame::Mac;
use crate::placement::node_network::NodeNetwork;
use crate::placement::peer_state::{PeerStates, PeerVips, ProbeTargets};
pub use crate::placement::reconcile_scope::{LinkAddress, ReconcileScope};

/// All inputs to the planner.
#[derive(Debug)]
pub struct PlanInput<'a> {
    pub local_node: &'a str,
    /// The Services whose VIPs Bellwether manages.
    pub services: &'a ServiceIndex,
    /// The valid ServiceGroups.
    pub groups: &'a GroupIndex,
    /// The nodes that can own VIPs, by name. This node is included once it takes part in elections.
    pub candidates: &'a BTreeMap<String, CandidateNode>,
    /// The nodes' votes on subnets whose netmasks differ.
    pub netmasks: &'a NetmaskVotes,
    /// Each VIP's cached node ranking. The cache must include every node in `candidates`.
    pub election: &'a ElectionCache,
    /// Results of the failure detector.
    pub peer_states: &'a PeerStates,
    /// The VIPs that this node may announce although it is isolated, because no other host is known to be using them.
    pub uncontested: &'a BTreeSet<IpAddr>,
    /// The VIPs that each node says it holds. Only groups with `preempt: false` use this table.
    pub holders: &'a HolderTable,
    /// The result of the last election.
    pub previous_placements: &'a BTreeMap<IpAddr, Placement>,
    pub network: &'a NodeNetwork,
    pub config: &'a NodeConfig,
    /// Results of the address conflict probes.
    pub conflicts: &'a ConflictDetector,
    /// Addresses that must not be announced because the cluster uses them for something else. They are learned from the
    /// API server and from gossip.
    pub reserved: &'a BTreeMap<IpAddr, ReservedBy>,
    /// Whether this node must wait before it takes VIPs from another load balancer, because it can't ask all peers about
    /// open connections yet.
    pub delays_handovers: bool,
}

impl PlanInput<'_> {
    /// Whether a node is alive, is willing to take VIPs, and has the VIP's subnet.
    fn can_announce_locally(&self, name: &str, candidate: &CandidateNode, vip: &SharedVip<'_>) -> bool {
        !candidate.is_withdrawn
            && self.has_subnet_of(candidate, vip)
            && candidate.counts_as_alive(name, self.peer_states)
    }

    /// Like [`CandidateNode::has_subnet_of`], but ignores the subnets that the other nodes outvote.
    fn has_subnet_of(&self, candidate: &CandidateNode, vip: &SharedVip<'_>) -> bool {
        let mut numbered = candidate.addresses.iter();
        numbered.any(|net| vip.policy.is_in_subnet(*net, self.netmasks))
            || candidate.unnumbered_subnets.iter().any(|net| net.contains(&vip.ip))
    }

    fn forwarding(&self) -> DsrByVip {
        let local = self.candidates.get(self.local_node).filter(|local| !local.is_withdrawn);
        let nodes = self.active_peers().chain(local);
        DsrByVip {
            state: ClusterDsrState::from_peers(&self.active_peers()),
            unnumbered_subnets: nodes.flat_map(|node| &node.unnumbered_subnets).copied().collect(),
        }
    }

    /// The other nodes that may be holding VIPs.
    fn active_peers(&self) -> impl Iterator<Item = &CandidateNode> + Clone {
        let peers = self.candidates.iter().filter(|(name, _)| *name != self.local_node);
        peers.filter_map(|(_, candidate)| candidate.takes_part().then_some(candidate))
    }

    /// The candidates' own addresses and their subnets' broadcast addresses, which must not be announced.
    fn reserved_by_candidates(&self) -> BTreeMap<IpAddr, ReservedBy> {
        let mut in_use = BTreeMap::new();
        for net in self.candidates.values().flat_map(|candidate| &candidate.addresses) {
            // A /31 or /32 has no broadcast address (RFC 3021). A subnet's first address isn't reserved, because it
            // works like any other.
            if let IpNet::V4(v4) = net
                && v4.prefix_len() < 31
            {
                in_use.insert(v4.broadcast().into(), ReservedBy::Broadcast);
            }
            in_use.insert(net.addr(), ReservedBy::Node);
        }
        in_use
    }

    /// Iterates in ascending order over the pool's addresses that are neither assigned nor reserved.
    fn free_addresses(&self, pool: &Pool, in_use: &BTreeMap<IpAddr, ReservedBy>) -> impl Iterator<Item = IpAddr> {
        let range = pool.range;
        let mut taken = self.services.vips_from(range.first()).peekable();
        let addresses = std::iter::successors(Some(range.first()), move |ip| {
            crds::pool::ip_from_u128(range.family(), crds::pool::ip_to_u128(*ip).checked_add(1)?)
        });
        let free = addresses.take_while(move |ip| range.contains(*ip)).filter(move |ip| {
            while taken.next_if(|vip| vip < ip).is_some() {}
            taken.peek() != Some(ip)
        });
        free.filter(|ip| {
            !self.reserved.contains_key(ip) && !in_use.contains_key(ip) && !self.services.is_cluster_ip(*ip)
        })
    }
}

/// Number of free addresses per pool that are probed for conflicts in advance, before they are assigned to Services.
const PREPROBES_PER_POOL: usize = 8;

/// Where a VIP belongs, from this node's point of view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// This node owns the VIP, and announces it on an interface in its subnet.
    Local(InterfaceVip),
    /// This node owns the VIP, but can't announce it until a probe has shown that no foreign host has it.
    PendingProbe(InterfaceVip),
    /// This node owns the VIP, but leaves it to another load balancer for now. See [`PlanInput::delays_handovers`].
    PendingHandover(InterfaceVip),
    /// This node owns the VIP, but the foreign host with this MAC address is using it.
    Conflict(InterfaceVip, Mac),
    /// This node adds the VIP to its dummy interface, as do all other eligible nodes.
    Routed(InterfaceVip),
    /// The named node owns the VIP.
    OtherNode(String),
    /// This node doesn't announce the VIP. Depending on the reason, other nodes may route it.
    Unannounced(UnannouncedReason),
}

impl Placement {
    /// The address and its interface, if this node announces the VIP.
    pub const fn announced(&self) -> Option<&InterfaceVip> {
        match self {
            Self::Local(placed) | Self::Routed(placed) => Some(placed),
            _ => None,
        }
    }

    /// The VIP's link index and IP, if this node is the elected owner.
    const fn owned_address(&self) -> Option<LinkAddress> {
        match self {
            Self::Local(placed)
            | Self::PendingProbe(placed)
            | Self::PendingHandover(placed)
            | Self::Conflict(placed, _) => Some((placed.address.link, placed.address.ip)),
            Self::Routed(_) | Self::OtherNode(_) | Self::Unannounced(_) => None,
        }
    }
}

/// Why this node doesn't announce a VIP. If another node is known to own the VIP, [`Placement::OtherNode`] is used
/// instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum UnannouncedReason {
    /// The VIP's group is local, and no live node has its subnet.
    NoSubnet,
    /// The group's `nodeSelector` selects no live node that could announce the VIP.
    NotSelected,
    /// The Service has no usable endpoint. Either its traffic policy is `Local` and no eligible node has an endpoint,
    /// or it has no endpoints and sets `purelb.io/announce-without-endpoints: "false"`.
    NoEndpoint,
    /// Other nodes route the VIP, but this node doesn't. This node has no endpoint for the VIP, isn't selected by the
    /// VIP's group, or is less healthy than a node that advertises the VIP.
    EndpointElsewhere,
    /// This node takes no VIPs, for example because it is excluded or its agent is about to stop.
    Withdrawn,
    /// The VIP is routed, but none of the nodes that have it advertises any routes.
    NotAdvertised,
    /// The dummy interface is missing.
    NoDummy,
    /// One of this node's restrictions applies to the VIP.
    Restricted(RestrictionEffect, RestrictionReason),
    /// The VIP's group has `preempt: false`, and a peer has yet to report whether it holds the VIP.
    HolderUnknown,
    /// The VIP is local, and this node's interface in its subnet is down.
    LinkDown,
    /// The address is reserved for something else in the cluster.
    InUse(ReservedBy),
}

impl UnannouncedReason {
    const fn released(reason: RestrictionReason) -> Self {
        Self::Restricted(RestrictionEffect::Release, reason)
    }

    /// Whether this node may be the VIP's rightful owner, but can't be sure that no other node holds the VIP.
    pub const fn is_unsure_of_owner(self) -> bool {
        use RestrictionEffect::{KeepOnly, ReleaseContested};
        matches!(
            self,
            Self::Restricted(ReleaseContested | KeepOnly, _) | Self::HolderUnknown
        )
    }

    /// The reason as a phrase for messages.
    pub const fn description(self) -> &'static str {
        match self {
            Self::NoSubnet => "no node has its subnet",
            Self::NotSelected => "no node that its ServiceGroup selects can announce it",
            Self::NoEndpoint => "no node that could announce it has an endpoint",
            Self::EndpointElsewhere => "other nodes route it",
            Self::Withdrawn => "no node can announce addresses",
            Self::NotAdvertised => "no node with a working routing daemon has it",
            Self::NoDummy => "there is no interface for routed addresses",
            Self::Restricted(_, reason) => reason.description(),
            Self::HolderUnknown => "waiting for the other nodes to report which VIPs they hold",
            Self::LinkDown => "the interface in its subnet is down",
            Self::InUse(_) => "it is in use in the cluster",
        }
    }
}

/// What an address is reserved for. No node may announce a reserved address, even if a Service has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReservedBy {
    /// A node's address, from its Node status or its gossip metadata.
    Node,
    ApiServer,
    /// A Service's cluster IP.
    ClusterIp,
    /// The broadcast address of a node's subnet.
    Broadcast,
}

/// A VIP and the interface on which this node places it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceVip {
    /// The address on `interface`. For a hidden VIP, the kernel gets [`Self::kernel_address`] instead.
    pub address: VipAddress,
    pub interface: SmolStr,
    pub hidden: Option<HiddenVip>,
}

impl InterfaceVip {
    /// The address as it should be added to the kernel.
    pub const fn kernel_address(&self) -> VipAddress {
        match self.hidden {
            Some(hidden) => self.address.hidden_on(hidden.link),
            None => self.address,
        }
    }
}

/// The planner's result, either for all VIPs or for a subset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VipPlan {
    /// The placement of each VIP. Services that share a VIP share its placement.
    pub placements: BTreeMap<IpAddr, Placement>,
    /// The peers that this node must monitor, because it is the standby for their VIPs.
    pub probe_targets: ProbeTargets,
    /// A VIP of each peer, which the failure detector can probe instead of the peer's own IP.
    pub peer_vips: PeerVips,
    /// Routed VIPs that this node can't serve, but that an aggregate route could still send here. The node would drop
    /// their packets. Each value is the prefix length of the aggregate route.
    pub dropped_vips: BTreeMap<IpAddr, u8>,
    /// VIPs that this node is taking over from failed owners. They are announced first, and probed for conflicts
    /// afterwards.
    pub postponed_probes: Vec<LinkAddress>,
}

impl VipPlan {
    /// Merges `update`, a plan for only `vips`, into this plan. The placements of `vips` are replaced. Probe targets
    /// are only added, so obsolete targets stay until all VIPs are planned again.
    pub fn merge(&mut self, vips: &BTreeSet<IpAddr>, update: Self) {
        for vip in vips {
            self.placements.remove(vip);
            self.dropped_vips.remove(vip);
        }
        self.peer_vips.merge(vips, &update.peer_vips);
        self.dropped_vips.extend(update.dropped_vips);
        self.placements.extend(update.placements);
        for (target, probe) in update.probe_targets {
            let existing = self.probe_targets.entry(target).or_insert(probe);
            *existing = existing.or(probe);
        }
    }

    /// The VIPs that this node's kernel must have.
    pub fn addresses(&self) -> BTreeSet<VipAddress> {
        self.placements
            .values()
            .filter_map(Placement::announced)
            .map(InterfaceVip::kernel_address)
            .collect()
    }

    /// Replaces the link of a hidden VIP with the link on which the VIP is announced.
    pub fn to_uplink(&self, (link, ip): LinkAddress) -> LinkAddress {
        match self.placements.get(&ip) {
            Some(Placement::Local(placed)) if placed.kernel_address().link == link => (placed.address.link, ip),
            _ => (link, ip),
        }
    }

    /// Returns two sets: all local VIPs whose election this node has won, and the subset that can't be announced until
    /// a conflict probe finds them free. VIPs whose group turns off the probes are left out.
    pub fn conflict_probe_addresses(
        &self,
        groups: &GroupIndex,
        services: &ServiceIndex,
    ) -> (BTreeSet<LinkAddress>, BTreeSet<LinkAddress>) {
        let is_pending =
            |placement: &&Placement| matches!(placement, Placement::PendingProbe(_) | Placement::Conflict(..));
        let owned = self.placements.values().filter_map(Placement::owned_address);
        let pending = self.placements.values().filter(is_pending);
        let pending = pending.filter_map(Placement::owned_address);
        let is_probed = |(_, ip): &LinkAddress| !VipPolicy::of(groups, services, *ip).skips_conflict_probe();
        (owned.filter(is_probed).collect(), pending.filter(is_probed).collect())
    }
}

/// Plans every VIP of every Service.
pub fn plan_all(input: &PlanInput<'_>) -> VipPlan {
    plan_vips(input, input.services.vips())
}

/// Plans only the given VIPs. Addresses that no Service has are skipped.
pub fn plan_vips(input: &PlanInput<'_>, vips: impl IntoIterator<Item = IpAddr>) -> VipPlan {
    let subnets = LocalSubnets::new(input.network, input.config);
    let in_use = input.reserved_by_candidates();
    let forwarding = input.forwarding();

    let mut placements = Vec::new();
    let mut plan = VipPlan::default();
    for ip in vips {
        let vip = SharedVip::new(input.groups, input.services, ip, forwarding.for_vip(ip));
        if vip.services.is_empty() {
            continue;
        }

        let is_cluster_ip = input.services.is_cluster_ip(ip);
        let user = input.reserved.get(&ip).or_else(|| in_use.get(&ip));
        let user = user.or_else(|| is_cluster_ip.then_some(&ReservedBy::ClusterIp));
        let placement = match user {
            Some(user) => Placement::Unannounced(UnannouncedReason::InUse(*user)),
            None => place_vip(input, &subnets, &vip, &mut plan),
        };
        if placement == Placement::Unannounced(UnannouncedReason::EndpointElsewhere) {
            plan.dropped_vips.extend(routed_vips::dropped_route(input, &vip));
        }
        placements.push((ip, placement));
    }

    VipPlan {
        // `collect` builds a compact B-tree. Inserting the entries one by one in sorted order would leave the tree's
        // nodes half empty.
        placements: placements.into_iter().collect(),
        ..plan
    }
}

/// Returns the free addresses that this node should probe for conflicts in advance. Only the lowest free addresses of
/// each pool are considered, because the allocator assigns those first. An address is included if this node would own
/// it as a local VIP.
pub fn addresses_to_preprobe(input: &PlanInput<'_>) -> BTreeSet<LinkAddress> {
    let subnets = LocalSubnets::new(input.network, input.config);
    let in_use = input.reserved_by_candidates();
    let forwarding = input.forwarding();

    let mut upcoming = BTreeSet::new();
    let pools = input
        .groups
        .iter()
        .flat_map(|(name, group)| group.pools().iter().map(move |pool| (name, group, pool)));
    for (name, group, pool) in pools {
        if group.announce == Announce::Remote || skips_dad(group, pool.range.family()) {
            continue;
        }

        let service = ManagedService {
            groups: [name.as_str().into()].into(),
            ..ManagedService::default()
        };
        for ip in input.free_addresses(pool, &in_use).take(PREPROBES_PER_POOL) {
            let vip = SharedVip::unassigned(input.groups, &service, ip, forwarding.for_vip(ip));
            let placement = place_vip(input, &subnets, &vip, &mut VipPlan::default());
            upcoming.extend(placement.owned_address());
        }
    }

    upcoming
}

/// Returns the local VIPs that this node would own if it weren't cut off from the network, each with its link. Only
/// VIPs in the isolated IP families are included.
pub fn isolated_vips(input: &PlanInput<'_>, plan: &VipPlan) -> Vec<LinkAddress> {
    let subnets = LocalSubnets::new(input.network, input.config);
    let mut vips = Vec::new();
    for (ip, placement) in &plan.placements {
        let is_owned = placement.owned_address().is_some()
            || matches!(placement, Placement::Unannounced(reason) if reason.is_unsure_of_owner());
        if is_owned && input.network.eligibility.isolation_reason(Family::of(*ip)).is_some() {
            let placed = subnets.address_for(input.config, *ip);
            vips.extend(placed.map(|placed| (placed.address.link, *ip)));
        }
    }
    vips
}

/// Returns the `held` VIPs that no other node would announce if this node stopped. `input.candidates` must not include
/// this node.
pub fn vips_without_successor(input: &PlanInput<'_>, held: &[KernelAddress]) -> BTreeSet<IpAddr> {
    let is_routed = |address: &KernelAddress| input.config.is_dummy_link(&input.network.kernel, address.link);
    let without_this_node = plan_vips(input, held.iter().map(|address| address.ip));

    let lacks_successor = |address: &&KernelAddress| match without_this_node.placements.get(&address.ip) {
        None | Some(Placement::OtherNode(_)) => false,
        Some(_) => !is_routed(address) || !is_routed_by_peer(input, address.ip, |peer| !peer.lacks_routes),
    };
    held.iter().filter(lacks_successor).map(|address| address.ip).collect()
}

/// Whether open connections would break if the VIPs that `plan` puts on this node moved to other nodes.
pub fn moves_break_connections(input: &PlanInput<'_>, plan: &VipPlan) -> bool {
    let forwarding = input.forwarding();
    let mut held = plan
        .placements
        .iter()
        .filter(|(_, placement)| placement.announced().is_some());
    held.any(|(ip, _)| {
        let can_query = forwarding.for_vip(*ip).can_query_peers();
        input
            .services
            .services_with_vip(*ip)
            .any(|(_, service)| !can_query || !connections_can_follow(service))
    })
}

/// Whether any live gossip member satisfies `accepts` and is eligible to route a VIP.
pub fn is_routed_by_peer(input: &PlanInput<'_>, ip: IpAddr, accepts: impl Fn(&CandidateNode) -> bool) -> bool {
    let vip = SharedVip::for_routing(input.groups, input.services, ip);
    input.candidates.iter().any(|(name, other)| {
        other.state == MemberState::Member
            && other.takes_part()
            && accepts(other)
            && vip.policy.selects(name)
            && vip.is_routed_by(name)
    })
}

fn place_vip(input: &PlanInput<'_>, subnets: &LocalSubnets, shared: &SharedVip<'_>, plan: &mut VipPlan) -> Placement {
    let vip = shared.ip;
    if shared.lacks_required_endpoints() {
        return Placement::Unannounced(UnannouncedReason::NoEndpoint);
    }

    if input
        .candidates
        .iter()
        .any(|(name, candidate)| input.can_announce_locally(name, candidate, shared))
    {
        return place_local(input, subnets, shared, plan);
    }

    if shared.policy.announce() == Some(Announce::Local) {
        let restriction = interfaces::family_release_reason(input.network, subnets, vip);
        return Placement::Unannounced(restriction.map_or(UnannouncedReason::NoSubnet, UnannouncedReason::released));
    }
    // While this node's link in the VIP's subnet is down, the node may see no candidate with that subnet. The VIP is
    // still local, and must not be added as a routed VIP.
    if let Some(reason) = subnets.down_reason(|net| shared.policy.is_in_subnet(net, input.netmasks)) {
        return Placement::Unannounced(reason);
    }

    place_routed(input, subnets, shared)
}

/// Whether the Services that share a VIP have few enough ports in total to fit in the DSR table.
fn fits_dsr_table(services: &[&ManagedService]) -> bool {
    services.iter().map(|service| service.ports.len()).sum::<usize>() <= crds::slim_service::MAX_PORTS
}

/// Builds the message that explains why a VIP is unannounced: its group's `nodeSelector` matches no node that could
/// announce it.
pub fn not_selected_message(ip: IpAddr, service: &ManagedService) -> String {
    let groups = service.groups.join(", ");
    format!(
        "the nodeSelector of ServiceGroup {groups} selects no running node that could announce {ip}. Add its labels to \
         a node, or change the nodeSelector"
    )
}

fn place_routed(input: &PlanInput<'_>, subnets: &LocalSubnets, shared: &SharedVip<'_>) -> Placement {
    let vip = shared.ip;
    let Some(local) = input.candidates.get(input.local_node) else {
        return Placement::Unannounced(UnannouncedReason::Withdrawn);
    };

    let is_selected = |name: &str| shared.policy.selects(name);
    if local.is_withdrawn || !is_selected(input.local_node) || !shared.is_routed_by(input.local_node) {
        // Check for a cluster-wide reason even if this node is drained, because any gossip member may have to report
        // why the VIP is unannounced.
        let active = input.candidates.iter().filter(|(_, other)| !other.is_withdrawn);
        let mut selected = active.clone().filter(|(name, _)| is_selected(name)).peekable();
        return Placement::Unannounced(if active.clone().next().is_none() {
            UnannouncedReason::Withdrawn
        } else if selected.peek().is_none() {
            UnannouncedReason::NotSelected
        } else if !selected.any(|(name, _)| shared.is_routed_by(name)) {
            UnannouncedReason::NoEndpoint
        } else if local.is_withdrawn {
            UnannouncedReason::Withdrawn
        } else {
            UnannouncedReason::EndpointElsewhere
        });
    }

    let penalty = local.penalty(vip);
    if penalty > 0 && is_routed_by_peer(input, vip, |peer| peer.advertises_all && peer.penalty(vip) < penalty) {
        return Placement::Unannounced(UnannouncedReason::EndpointElsewhere);
    }

    let scope = Scope::Family(Family::of(vip), VipKind::Routed);
    if let Some(reason) = input.network.eligibility.release_reason(scope) {
        return Placement::Unannounced(UnannouncedReason::released(reason));
    }

    let (network, configured) = (input.network, &input.config.dummy_interface);
    let is_on = |name: &str| {
        let link = network.kernel.link_by_name(name);
        link.is_some_and(|link| subnets.has_address((link.index, vip)))
    };
    let interface = network.diverted.interface_for(configured, vip, is_on);
    if let Some(reason) = network.eligibility.keep_only_reason(scope)
        && !is_on(interface)
    {
        return Placement::Unannounced(UnannouncedReason::Restricted(RestrictionEffect::KeepOnly, reason));
    }
    let Some(link) = network.kernel.link_by_name(interface) else {
        return Placement::Unannounced(UnannouncedReason::NoDummy);
    };
    let prefix_len = shared.policy.routed_prefix();
    let address = VipAddress {
        is_link_scoped: network.hiding.narrows_scope(vip, prefix_len),
        enforces_scope: matches!(network.hiding.platform, Some(Platform::Talos { .. })),
        ..VipAddress::routed(link.index, vip, prefix_len)
    };
    Placement::Routed(InterfaceVip {
        address: input.config.routed_addresses.apply_to_routed(address),
        interface: link.name.as_str().into(),
        hidden: None,
    })
}

#[cfg(test)]
mod tests;
