//! Addresses that this node's kernel must hold: a plain function of Services, members, interfaces and configuration.
//!
//! Local or routed is decided for the whole cluster: if any candidate has the VIP's subnet on a usable
//! interface, one of them announces it; if none has, every eligible node binds it to the dummy interface.
//! All agents decide alike, since each publishes its subnets in its gossip metadata.

mod forwarding;
mod groups;
mod interfaces;
mod labels;
mod services;
mod vip;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::servicegroup::Group;
use crds::{Announce, Family, Pool};
use forwarding::ClusterForwarding;
pub use forwarding::ForwardingMode;
pub use groups::{GroupIndex, NodeRanking};
use interfaces::LocalSubnets;
pub use interfaces::{DefaultRouteHistory, local_macs, local_subnets, subnets_by_interface, unused_interfaces};
use ipnet::IpNet;
use kube::core::Selector;
pub use labels::LabelDigests;
pub use services::ServiceIndex;
use smol_str::SmolStr;
use vip::SharedVip;

use crate::placement::config::NodeConfig;
use crate::placement::conflict::{ConflictDetector, ProbeResult};
use crate::placement::election::{self, ElectionCache};
use crate::placement::endpoint_slice;
use crate::placement::kernel::{KernelAddress, KernelSnapshot, VipAddress};
use crate::placement::neighbor::AnnounceTarget;
use crate::placement::neighbor::frame::Mac;
use crate::placement::peer_state::{NeighborProbe, PeerState as Direct, PeerStates, ProbeTarget, ProbeTargets};
pub use crate::placement::scope::{LinkAddress, ReconcileScope};

/// A Service with managed addresses. Each node caches all of them, so its fields have no spare capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // What its author asks for, each by itself.
pub struct ManagedService {
    pub vips: Box<[IpAddr]>,
    /// The groups they came from.
    pub groups: Box<[SmolStr]>,
    /// `purelb.io/pool-type`, for groups that are gone.
    pub pool_type: Option<Announce>,
    /// `externalTrafficPolicy: Local`: only nodes with a ready endpoint serve it.
    pub is_traffic_local: bool,
    /// `purelb.io/node-affinity: service-endpoints`: nodes with a ready endpoint are preferred for its local addresses.
    pub prefers_endpoint_nodes: bool,
    /// `purelb.io/node-affinity: LABEL=VALUE`: nodes with all of these labels are preferred for its local addresses.
    pub preferred_labels: Box<[(SmolStr, SmolStr)]>,
    /// The recorded `nodeSelector` of each address. It applies once no group contains the address.
    pub node_selectors: Box<[(IpAddr, Arc<Selector>)]>,
    /// `purelb.io/announce-without-endpoints: false`: it is announced only while it has an endpoint.
    pub needs_endpoints: bool,
    /// The Service has an endpoint that is ready, or serving while it terminates.
    pub has_endpoints: bool,
    /// The Service has such endpoints, and none of them names a node, as with a Gateway of Cilium, which every node
    /// serves.
    pub are_endpoints_nodeless: bool,
    /// Nodes with an endpoint that is ready; where there is none, with one that serves while it terminates. In order,
    /// each once.
    pub endpoint_nodes: Box<[SmolStr]>,
    /// Its own addresses in the cluster.
    pub cluster_ips: Box<[IpAddr]>,
    /// Announcing node of each address, from the status. In the order of the addresses, each once.
    pub owners: Box<[(IpAddr, SmolStr)]>,
    pub ports: Box<[endpoint_slice::NamedPort]>,
    /// `sessionAffinity: ClientIP`: a client's connections go to one endpoint.
    pub is_sticky: bool,
    /// `loadBalancerSourceRanges`: not everybody may connect.
    pub is_restricted: bool,
    /// The label `service.kubernetes.io/service-proxy-name`: another program than kube-proxy handles its packets.
    pub has_other_proxy: bool,
}

impl ManagedService {
    /// Node that announces an address, according to the Service's status.
    pub fn recorded_owner(&self, vip: IpAddr) -> Option<&str> {
        let index = self.owners.binary_search_by_key(&vip, |(ip, _)| *ip).ok()?;
        self.owners.get(index).map(|(_, node)| node.as_str())
    }

    /// Whether a node has one of the endpoints that count.
    pub(crate) fn has_endpoint_on(&self, node: &str) -> bool {
        let nodes = &self.endpoint_nodes;
        nodes.binary_search_by(|name| name.as_str().cmp(node)).is_ok()
    }
}

/// Metadata of a node: the subnets it can announce, and whether it wants to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct Candidate {
    /// Its addresses on its usable interfaces, with the length of their prefix: the subnets it can announce.
    pub addresses: BTreeSet<IpNet>,
    /// The Ethernet addresses at which these are reached, where it says so.
    pub macs: BTreeMap<IpAddr, Mac>,
    /// The node is about to stop, or is excluded.
    pub is_withdrawn: bool,
    /// Its agent is of a release that does not read which nodes ServiceGroups and Services select.
    pub ignores_selectors: bool,
    /// Its agent is of a release that does not read the selectors that Services have recorded.
    pub ignores_recorded_selectors: bool,
    /// This node or that one does not forward all packets to nodes with Pods.
    pub lacks_forwarding: bool,
    /// Its agent is of a release that forwards without evidence.
    pub ignores_evidence: bool,
    /// This node or that one has evidence that forwarding fails.
    pub lacks_evidence: bool,
    /// State in the gossip.
    pub state: MemberState,
}

/// State of a node in the gossip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberState {
    /// A live member.
    #[default]
    Member,
    /// The gossip has declared it down.
    Departed(DepartureAge),
}

/// How long ago the gossip declared a node down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DepartureAge {
    /// A moment ago: it may not have been probed yet.
    JustNow,
    /// So recently that its agent may be restarting, while its kernel keeps its VIPs.
    Recently,
    /// For longer: only its agent's own answers count.
    LongAgo,
}

impl Candidate {
    /// Its own address in the subnet of a VIP, in the narrowest if there are several.
    pub fn address_in_subnet_of(&self, vip: IpAddr) -> Option<IpAddr> {
        let containing = self.addresses.iter().filter(|net| net.contains(&vip));
        containing.max_by_key(|net| net.prefix_len()).map(IpNet::addr)
    }

    /// Whether it may own a VIP, given the probes in the VIP's subnet. A member may unless it is silent. A departed
    /// node may while its agent answers, whatever the gossip reports. It keeps the VIPs that it announced until the
    /// first probe ends, and for a short time while only its kernel answers.
    fn is_eligible(&self, peer_state: Option<Direct>, is_owner: bool) -> bool {
        match (self.state, peer_state) {
            (MemberState::Member, peer_state) => peer_state != Some(Direct::Silent),
            (MemberState::Departed(_), Some(Direct::Agent)) => true,
            (MemberState::Departed(_), Some(Direct::Silent | Direct::Unheard))
            | (MemberState::Departed(DepartureAge::LongAgo), Some(Direct::Node)) => false,
            (MemberState::Departed(_), Some(Direct::Node | Direct::Unknown) | None) => is_owner,
        }
    }

    fn is_healthy(&self, peer_state: Option<Direct>) -> bool {
        self.state == MemberState::Member && peer_state != Some(Direct::Silent)
    }

    /// Whether its subnets count. Those of a departed node that does not answer do not.
    fn is_present(&self, name: &str, peer_states: &PeerStates) -> bool {
        let any_target = |counts: fn(Direct) -> bool| {
            let mut states = peer_states.iter();
            states.any(|(target, peer_state)| target.node == name && counts(*peer_state))
        };

        match self.state {
            MemberState::Member | MemberState::Departed(DepartureAge::JustNow) => true,
            MemberState::Departed(DepartureAge::Recently) => any_target(Direct::is_answering),
            MemberState::Departed(DepartureAge::LongAgo) => any_target(|peer_state| peer_state == Direct::Agent),
        }
    }

    /// The probe that checks whether its kernel holds `ip`, sent to its `address` on a link of this node. `None` if the
    /// link has no ARP, or the node has published no MAC address.
    pub fn neighbor_probe(
        &self,
        kernel: &KernelSnapshot,
        link: u32,
        address: IpAddr,
        ip: IpAddr,
    ) -> Option<NeighborProbe> {
        let mac = *self.macs.get(&address)?;
        let own_mac = AnnounceTarget::new(kernel.link(link)?, ip)?.mac;

        let mut own_address = kernel.addresses_on(link).filter(|own_address| !own_address.is_managed);
        let own_address = own_address
            .find(|own_address| own_address.subnet().is_some_and(|net| net.contains(&address)))?
            .ip;

        Some(NeighborProbe {
            ip,
            mac,
            own_mac,
            own_ip: own_address,
        })
    }
}

/// Everything the decision is made on.
#[derive(Debug)]
pub struct PlanInput<'a> {
    pub node: &'a str,
    /// Services with managed addresses.
    pub services: &'a ServiceIndex,
    /// Valid groups.
    pub groups: &'a GroupIndex,
    /// Nodes, this one included once it takes part.
    pub candidates: &'a BTreeMap<String, Candidate>,
    /// Rankings that include at least all candidates.
    pub election: &'a ElectionCache,
    /// Results of the failure detector.
    pub peer_states: &'a PeerStates,
    /// The families in which this node is cut off: of their local VIPs it holds only the `uncontested` ones.
    pub isolated_families: &'a BTreeSet<Family>,
    /// VIPs of these families for which no other host answers.
    pub uncontested: &'a BTreeSet<IpAddr>,
    pub kernel: &'a KernelSnapshot,
    /// How this node announces.
    pub config: &'a NodeConfig,
    /// Results of conflict checks for addresses that were never announced.
    pub conflicts: &'a ConflictDetector,
    /// Addresses that must not be announced, from the API server and the gossip.
    pub reserved: &'a BTreeMap<IpAddr, AddressUser>,
}

impl PlanInput<'_> {
    /// Whether a node may announce a VIP on an interface of its subnet.
    fn can_announce_locally(&self, name: &str, candidate: &Candidate, vip: IpAddr) -> bool {
        !candidate.is_withdrawn
            && candidate.address_in_subnet_of(vip).is_some()
            && candidate.is_present(name, self.peer_states)
    }

    /// Whether all agents apply the selectors of ServiceGroups and Services. An agent of an older release elects
    /// without them. While there is one, all agents do the same, or a VIP would be on two nodes or on none. A stopped
    /// agent counts too, since its kernel may keep its VIPs for a while.
    fn all_support_selectors(&self) -> bool {
        self.active_peers().all(|candidate| !candidate.ignores_selectors)
    }

    fn forwarding(&self) -> ClusterForwarding {
        ClusterForwarding::from_peers(&self.active_peers())
    }

    /// The other nodes that may have VIPs.
    fn active_peers(&self) -> impl Iterator<Item = &Candidate> + Clone {
        let peers = self.candidates.iter().filter(|(name, _)| *name != self.node);
        peers.map(|(_, candidate)| candidate).filter(|candidate| {
            !candidate.is_withdrawn
                && !candidate.addresses.is_empty()
                && candidate.state != MemberState::Departed(DepartureAge::LongAgo)
        })
    }

    /// The candidates' own and broadcast addresses, which must not be announced.
    fn candidate_addresses(&self) -> BTreeMap<IpAddr, AddressUser> {
        let mut in_use = BTreeMap::new();
        for net in self.candidates.values().flat_map(|candidate| &candidate.addresses) {
            // A subnet of two addresses has none (RFC 3021); the first one, `.0`, is one like any other.
            if let IpNet::V4(v4) = net
                && v4.prefix_len() < 31
            {
                in_use.insert(v4.broadcast().into(), AddressUser::Broadcast);
            }
            in_use.insert(net.addr(), AddressUser::Node);
        }
        in_use
    }

    /// The addresses of a range that no Service has and any may get, in order.
    fn free_addresses(&self, pool: &Pool, in_use: &BTreeMap<IpAddr, AddressUser>) -> impl Iterator<Item = IpAddr> {
        let range = pool.range;
        let mut taken = self.services.vips_from(range.first()).peekable();
        let addresses = std::iter::successors(Some(range.first()), move |ip| {
            crds::pool::address(range.family(), crds::pool::number(*ip).checked_add(1)?)
        });
        let addresses = addresses.take_while(move |ip| range.contains(*ip));

        let free = addresses.filter(move |ip| {
            while taken.next_if(|vip| vip < ip).is_some() {}
            taken.peek() != Some(ip)
        });
        free.filter(|ip| {
            !self.reserved.contains_key(ip) && !in_use.contains_key(ip) && !self.services.is_cluster_ip(*ip)
        })
    }
}

/// How many free addresses of each range are probed before a Service has them.
const UPCOMING_PER_POOL: usize = 8;

/// Owner and interface of a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// This node, on an interface of the VIP's subnet.
    Local(InterfaceAddress),
    /// This node, once a probe has shown that no foreign host has the address.
    PendingProbe(InterfaceAddress),
    /// This node, but a foreign host has the address.
    Conflict(InterfaceAddress, Mac),
    /// This node and the other eligible ones, on the dummy interface.
    Routed(InterfaceAddress),
    /// Another node.
    OtherNode(String),
    /// Not this node, while others route it or nobody does.
    Unannounced(UnannouncedReason),
}

/// Why this node does not announce a VIP and knows of no other that does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum UnannouncedReason {
    /// Its group is local, and no living node has its subnet.
    NoSubnet,
    /// No living node that its group selects could announce it.
    NotSelected,
    /// Its traffic policy is Local, and no node that could announce it has an endpoint; or it has none at all, and is
    /// to be announced only with one.
    NoEndpoint,
    /// Other nodes route it: those with endpoints, or those that its group selects.
    EndpointElsewhere,
    /// This node carries no VIPs.
    Withdrawn,
    /// The dummy interface is missing.
    NoDummy,
    /// This node is cut off from everybody, and another host may have the address.
    Isolated,
    /// The VIP is local, and this node's interface there is down.
    LinkDown,
    /// The address is in use in the cluster.
    InUse(AddressUser),
}

impl UnannouncedReason {
    /// The reason as a phrase for messages.
    pub const fn description(self) -> &'static str {
        match self {
            Self::NoSubnet => "no node has its subnet",
            Self::NotSelected => "no node that its ServiceGroup selects can announce it",
            Self::NoEndpoint => "no node that could announce it has an endpoint",
            Self::EndpointElsewhere => "other nodes route it",
            Self::Withdrawn => "no node can announce addresses",
            Self::NoDummy => "there is no interface for routed addresses",
            Self::Isolated => "the node is cut off",
            Self::LinkDown => "the interface in its subnet is down",
            Self::InUse(_) => "it is in use in the cluster",
        }
    }
}

/// Present user of an address that no node may announce, even if a Service has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AddressUser {
    /// A node lists it in its status or in its gossip metadata.
    Node,
    ApiServer,
    /// A Service's cluster address.
    ClusterIp,
    /// A subnet that a node is in, as its broadcast address.
    Broadcast,
}

/// An address on an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceAddress {
    /// Address for the kernel.
    pub address: VipAddress,
    pub interface: SmolStr,
}

/// The decision for every VIP, or for some.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VipPlan {
    /// By address. Services that share an address share its placement.
    pub placements: BTreeMap<IpAddr, Placement>,
    /// Nodes that this one monitors as their standby.
    pub probe_targets: ProbeTargets,
}

impl VipPlan {
    /// Replaces the placements of these VIPs, and adds their probe targets. Obsolete targets are removed only by a full
    /// plan.
    pub fn merge(&mut self, vips: &BTreeSet<IpAddr>, update: Self) {
        for vip in vips {
            self.placements.remove(vip);
        }
        self.placements.extend(update.placements);
        for (target, probe) in update.probe_targets {
            let existing = self.probe_targets.entry(target).or_insert(probe);
            *existing = existing.or(probe);
        }
    }

    /// Addresses that the kernel must hold.
    pub fn addresses(&self) -> BTreeSet<VipAddress> {
        self.announced_addresses().map(|placed| placed.address).collect()
    }

    fn announced_addresses(&self) -> impl Iterator<Item = &InterfaceAddress> {
        self.placements.values().filter_map(|placement| match placement {
            Placement::Local(placed) | Placement::Routed(placed) => Some(placed),
            _ => None,
        })
    }

    /// The addresses that this node would announce on its own links, and those of them that wait for a conflict probe.
    pub fn conflict_probe_addresses(&self) -> (BTreeSet<LinkAddress>, BTreeSet<LinkAddress>) {
        let mut owned = BTreeSet::new();
        let mut pending = BTreeSet::new();
        for placement in self.placements.values() {
            let (Placement::Local(placed) | Placement::PendingProbe(placed) | Placement::Conflict(placed, _)) =
                placement
            else {
                continue;
            };
            let key = (placed.address.link, placed.address.ip);
            owned.insert(key);
            if !matches!(placement, Placement::Local(_)) {
                pending.insert(key);
            }
        }
        (owned, pending)
    }

    /// VIPs that another node owns now.
    pub fn owned_by_peers(&self) -> BTreeSet<IpAddr> {
        let others = self
            .placements
            .iter()
            .filter(|(_, placement)| matches!(placement, Placement::OtherNode(_)));
        others.map(|(ip, _)| *ip).collect()
    }
}

/// Decides for every VIP of every Service.
pub fn plan_all(input: &PlanInput<'_>) -> VipPlan {
    plan_vips(input, input.services.vips())
}

/// Decides for these VIPs, of those that Services have.
pub fn plan_vips(input: &PlanInput<'_>, vips: impl IntoIterator<Item = IpAddr>) -> VipPlan {
    let subnets = LocalSubnets::new(input.kernel, input.config);
    let in_use = input.candidate_addresses();
    let (uses_selectors, forwarding) = (input.all_support_selectors(), input.forwarding());
    let cluster_ip = AddressUser::ClusterIp;

    let mut plan = VipPlan::default();
    for ip in vips {
        let vip = SharedVip {
            ip,
            services: input
                .services
                .services_with_vip(ip)
                .map(|(_, service)| service)
                .collect(),
            uses_selectors,
            forwarding,
        };

        if vip.services.is_empty() {
            continue;
        }

        let is_cluster_ip = input.services.is_cluster_ip(ip);
        let user = input.reserved.get(&ip).or_else(|| in_use.get(&ip));
        let user = user.or_else(|| is_cluster_ip.then_some(&cluster_ip));
        let placement = match user {
            Some(user) => Placement::Unannounced(UnannouncedReason::InUse(*user)),
            None => place_vip(input, &subnets, &vip, &mut plan.probe_targets),
        };
        plan.placements.insert(ip, placement);
    }

    plan
}

/// The addresses that Services will get next and this node would announce on its own links: the lowest free ones of
/// each range, as the allocator assigns them.
pub fn upcoming_addresses(input: &PlanInput<'_>) -> BTreeSet<LinkAddress> {
    let subnets = LocalSubnets::new(input.kernel, input.config);
    let in_use = input.candidate_addresses();
    let (uses_selectors, forwarding) = (input.all_support_selectors(), input.forwarding());

    let mut upcoming = BTreeSet::new();
    let local_groups = input
        .groups
        .iter()
        .filter(|(_, group)| group.announce != Announce::Remote);
    let probed = local_groups.flat_map(|(name, group)| {
        let pools = group.pools().iter();
        let probed = pools.filter(|pool| !skips_dad(group, pool.range.family()));
        probed.map(move |pool| (name, pool))
    });

    for (name, pool) in probed {
        let service = ManagedService {
            groups: [name.as_str().into()].into(),
            ..ManagedService::default()
        };
        for ip in input.free_addresses(pool, &in_use).take(UPCOMING_PER_POOL) {
            let vip = SharedVip {
                ip,
                services: vec![&service],
                uses_selectors,
                forwarding,
            };
            let placement = place_vip(input, &subnets, &vip, &mut ProbeTargets::new());
            if let Placement::PendingProbe(placed) | Placement::Conflict(placed, _) | Placement::Local(placed) =
                placement
            {
                upcoming.insert((placed.address.link, ip));
            }
        }
    }

    upcoming
}

/// The VIPs that this node would announce in the families in which it is cut off, each with its link.
pub fn isolated_vips(input: &PlanInput<'_>, plan: &VipPlan) -> Vec<LinkAddress> {
    let subnets = LocalSubnets::new(input.kernel, input.config);
    let link_address = |(ip, placement): (&IpAddr, &Placement)| match placement {
        Placement::Local(_)
        | Placement::PendingProbe(_)
        | Placement::Conflict(..)
        | Placement::Unannounced(UnannouncedReason::Isolated) => {
            Some((subnets.address_for(input.config, *ip)?.address.link, *ip))
        }
        _ => None,
    };

    let placements = plan.placements.iter();
    let isolated = placements.filter(|(ip, _)| input.isolated_families.contains(&Family::of(**ip)));
    isolated.filter_map(link_address).collect()
}

/// The VIPs among `held` that no other node announces when this one stops. The candidates must not include this node.
pub fn vips_without_successor(input: &PlanInput<'_>, held: &[KernelAddress]) -> BTreeSet<IpAddr> {
    let dummy = input
        .kernel
        .link_by_name(&input.config.dummy_interface)
        .map(|link| link.index);
    let without_this_node = plan_vips(input, held.iter().map(|address| address.ip));

    let is_routed_elsewhere = |ip: IpAddr| {
        let vip = SharedVip {
            ip,
            services: input
                .services
                .services_with_vip(ip)
                .map(|(_, service)| service)
                .collect(),
            uses_selectors: true,
            forwarding: ClusterForwarding::Incomplete,
        };
        let is_selected = selection_filter(input, &vip);
        input.candidates.iter().any(|(name, other)| {
            let is_running = other.state == MemberState::Member && !other.is_withdrawn && !other.addresses.is_empty();
            is_running && is_selected(name) && vip.is_routed_by(name)
        })
    };

    let lacks_successor = |address: &&KernelAddress| match without_this_node.placements.get(&address.ip) {
        None | Some(Placement::OtherNode(_)) => false,
        Some(_) => dummy != Some(address.link) || !is_routed_elsewhere(address.ip),
    };
    held.iter().filter(lacks_successor).map(|address| address.ip).collect()
}

fn place_vip(
    input: &PlanInput<'_>,
    subnets: &LocalSubnets,
    shared: &SharedVip<'_>,
    probe_targets: &mut ProbeTargets,
) -> Placement {
    let vip = shared.ip;
    if shared.lacks_required_endpoints() {
        return Placement::Unannounced(UnannouncedReason::NoEndpoint);
    }

    let pool = shared
        .services
        .iter()
        .find_map(|service| find_pool(input.groups, service, vip));
    let announce = pool
        .map(|(_, group, _)| group.announce)
        .or(shared.services.iter().find_map(|service| service.pool_type))
        .unwrap_or(Announce::Auto);

    if input
        .candidates
        .iter()
        .any(|(name, candidate)| input.can_announce_locally(name, candidate, vip))
    {
        return place_local(input, subnets, shared, probe_targets);
    }

    if announce == Announce::Local {
        return Placement::Unannounced(UnannouncedReason::NoSubnet);
    }
    // No peer is reachable since this node's own link is down. That does not make the address a routed one.
    if subnets.is_on_down_link(vip) {
        return Placement::Unannounced(UnannouncedReason::LinkDown);
    }

    let prefix_len = pool.map_or_else(|| fallback_prefix_len(input, shared), |(.., pool)| pool.routed_prefix());
    place_routed(input, shared, prefix_len)
}

/// Elects the owner among the nodes in the VIP's subnet.
fn place_local(
    input: &PlanInput<'_>,
    subnets: &LocalSubnets,
    shared: &SharedVip<'_>,
    probe_targets: &mut ProbeTargets,
) -> Placement {
    let vip = shared.ip;
    let placed = subnets.address_for(input.config, vip);
    let link = placed.as_ref().map(|placed| placed.address.link);
    let recorded_owner = shared.recorded_owner();
    let is_isolated = input.isolated_families.contains(&Family::of(vip)) && !input.uncontested.contains(&vip);

    let (mut owner, mut reached_self, mut has_candidates) = (None, false, false);
    // Nodes that rank before this one, and the number of healthy ones.
    let (mut higher_ranked, mut healthy_count) = (Vec::new(), 0);
    for (name, candidate) in ranked_candidates(input, shared) {
        has_candidates = true;
        let address = candidate.address_in_subnet_of(vip);
        let target = link.zip(address).map(|(link, address)| ProbeTarget {
            node: name.to_owned(),
            link,
            address,
        });
        let peer_state = target
            .as_ref()
            .and_then(|target| input.peer_states.get(target))
            .copied();

        if owner.is_none() && candidate.is_eligible(peer_state, recorded_owner == Some(name)) {
            owner = Some(name);
        }

        if name == input.node {
            reached_self = true;
        } else if !reached_self {
            healthy_count += u8::from(candidate.is_healthy(peer_state));
            higher_ranked.push((name, candidate, target));
        }
        // The remaining nodes, maybe a thousand, cannot change the result.
        if owner.is_some() && (reached_self || healthy_count > 1 && !is_isolated) {
            break;
        }
    }

    if reached_self {
        // With at most one healthy node before it, this node is the standby, and probes all nodes before it.
        let monitored = if healthy_count > 1 { Vec::new() } else { higher_ranked };
        for (name, peer, target) in monitored {
            let Some(target) = target else { continue };
            let (link, address) = (target.link, target.address);
            let probe = probe_targets.entry(target).or_insert(None);
            // A departed node is probed for a VIP that it announces: always the first of them.
            let probed_ip = match peer.state {
                MemberState::Member => Some(address),
                MemberState::Departed(_) => (recorded_owner == Some(name)).then_some(vip),
            };
            if let Some(probed_ip) = probed_ip.filter(|_| probe.is_none()) {
                *probe = peer.neighbor_probe(input.kernel, link, address, probed_ip);
            }
        }

        if is_isolated {
            return Placement::Unannounced(UnannouncedReason::Isolated);
        }
    }

    match owner {
        Some(owner) if owner == input.node => match placed {
            Some(placed) => place_owned(input, shared, placed),
            // Metadata of this node is outdated: the members get the new one soon.
            None => Placement::Unannounced(UnannouncedReason::NoSubnet),
        },
        Some(owner) => Placement::OtherNode(owner.to_owned()),
        None if !has_candidates => Placement::Unannounced(UnannouncedReason::NotSelected),
        None => Placement::Unannounced(UnannouncedReason::NoSubnet),
    }
}

/// The nodes that may announce a VIP, in their order. If the traffic policy is Local and nodes do not forward its
/// packets, only nodes with an endpoint are eligible, as long as there is one: others would drop the traffic. The order
/// is by the Service's labels, then by the group's preferences, then by the hash.
fn ranked_candidates<'a>(
    input: &'a PlanInput<'_>,
    shared: &SharedVip<'_>,
) -> Box<dyn Iterator<Item = (&'a str, &'a Candidate)> + 'a> {
    let vip = shared.ip;
    // An affinity is ignored if the address is shared.
    let is_unshared = shared.services.len() == 1;
    let fits_table = fits_forwarding_table(&shared.services);
    let wants_endpoint_node = |service: &ManagedService| {
        let needs_endpoints =
            service.is_traffic_local && !(fits_table && shared.forwarding.is_reliable(input.groups, service));
        needs_endpoints || (service.prefers_endpoint_nodes && is_unshared)
    };

    // As with `uses_selectors`, all agents must elect among the same nodes.
    let recorded = recorded_selector(input, shared);
    let recorded = recorded.filter(|_| {
        input
            .active_peers()
            .all(|candidate| !candidate.ignores_recorded_selectors)
    });
    let is_eligible = move |(name, candidate): &(&str, &Candidate)| {
        input.can_announce_locally(name, candidate, vip)
            && recorded.is_none_or(|selector| input.groups.selects(selector, name))
    };

    let ranking = shared.uses_selectors.then(|| group_ranking(input, shared)).flatten();
    let tier = move |name: &str| ranking.map_or(Some(0), |ranking| ranking.tier_of(name));
    let users = shared.services.iter().filter(|_| is_unshared && shared.uses_selectors);
    let labels: Vec<(SmolStr, SmolStr)> = users
        .flat_map(|service| service.preferred_labels.iter().cloned())
        .collect();

    if shared.services.iter().any(|service| wants_endpoint_node(service)) {
        let nodes = input
            .candidates
            .iter()
            .map(|(name, candidate)| (name.as_str(), candidate));
        let mut served: Vec<_> = nodes
            .filter(is_eligible)
            .filter(|(name, _)| tier(name).is_some())
            .collect();
        shared.retain_endpoint_nodes(&mut served, |(name, _)| name, wants_endpoint_node);
        election::sort_by_rank(&mut served, |(name, _)| name, vip);
        // The order by the hash stays among equals.
        served.sort_by_key(|(name, _)| (!is_preferred(input, name, &labels), tier(name)));
        return Box::new(served.into_iter());
    }

    let with_candidate = |name| Some((name, input.candidates.get(name)?));
    let nodes: Box<dyn Iterator<Item = &str>> = match ranking {
        Some(ranking) => Box::new(ranking.ranked_nodes(vip)),
        None => Box::new(input.election.ranked_nodes(vip)),
    };

    if labels.is_empty() {
        return Box::new(nodes.filter_map(with_candidate).filter(is_eligible));
    }

    let preferred = input
        .groups
        .nodes_with_labels(&labels)
        .filter(|name| tier(name).is_some());
    let mut preferred: Vec<&str> = preferred.collect();
    election::sort_by_rank(&mut preferred, |name| name, vip);
    preferred.sort_by_key(|name| tier(name));
    let others = nodes.filter(move |name| !is_preferred(input, name, &labels));
    let nodes = preferred.into_iter().chain(others);
    Box::new(nodes.filter_map(with_candidate).filter(is_eligible))
}

/// Whether the kernel's table has room for all ports of the Services that share a VIP.
fn fits_forwarding_table(services: &[&ManagedService]) -> bool {
    services.iter().map(|service| service.ports.len()).sum::<usize>() <= crds::slim::MAX_PORTS
}

/// Cause why packets of a Service with `externalTrafficPolicy: Local` reach none of its Pods from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnreachableReason {
    /// The address is here for another Service, and packets are not forwarded.
    NoCommonNode,
    /// All Pods are on nodes outside the subnet of the local address.
    OtherSubnet,
}

/// The Services whose Pods get no packets from this node, though it announces their address by this plan.
pub fn unreachable_services(
    input: &PlanInput<'_>,
    plan: &VipPlan,
) -> BTreeMap<(IpAddr, crds::ServiceKey), UnreachableReason> {
    let mut found = BTreeMap::new();
    for (ip, placement) in &plan.placements {
        if !matches!(placement, Placement::Local(_) | Placement::Routed(_)) {
            continue;
        }

        let is_in_other_subnet = |node: &SmolStr| {
            let node = input.candidates.get(node.as_str());
            node.is_some_and(|node| !node.addresses.is_empty() && node.address_in_subnet_of(*ip).is_none())
        };

        let users: Vec<_> = input
            .services
            .services_with_vip(*ip)
            .map(|(_, service)| service)
            .collect();
        let is_shared = users.len() > 1;
        let is_forwarded =
            |service| fits_forwarding_table(&users) && input.forwarding().forwards(input.groups, service);

        for (key, service) in input.services.services_with_vip(*ip) {
            if !service.is_traffic_local || service.endpoint_nodes.is_empty() || service.has_endpoint_on(input.node) {
                continue;
            }
            if matches!(placement, Placement::Local(_)) && service.endpoint_nodes.iter().all(is_in_other_subnet) {
                found.insert((*ip, key.clone()), UnreachableReason::OtherSubnet);
            } else if is_shared && !is_forwarded(service) {
                found.insert((*ip, key.clone()), UnreachableReason::NoCommonNode);
            }
        }
    }
    found
}

/// Whether a node has the labels that a Service prefers. False if it prefers none.
fn is_preferred(input: &PlanInput<'_>, node: &str, labels: &[(SmolStr, SmolStr)]) -> bool {
    !labels.is_empty() && input.groups.has_labels(node, labels)
}

/// The nodes that the group of a VIP selects; `None` if it treats all alike.
fn group_ranking<'a>(input: &PlanInput<'a>, shared: &SharedVip<'_>) -> Option<&'a NodeRanking> {
    let mut pooled = shared.services.iter();
    let pooled = pooled.find_map(|service| find_pool(input.groups, service, shared.ip));
    let external = || {
        let mut names = shared.services.iter().flat_map(|service| &service.groups);
        names.find(|name| input.groups.get(name.as_str()).is_some_and(Group::is_elsewhere))
    };

    match pooled {
        Some((name, ..)) => input.groups.ranking(name),
        None => input.groups.ranking(external()?),
    }
}

/// Whether no group contains an address of a Service: its group was deleted, is invalid, or has other pools now.
pub(crate) fn is_ungrouped(groups: &GroupIndex, service: &ManagedService, ip: IpAddr) -> bool {
    let mut named = service.groups.iter().filter_map(|name| groups.get(name.as_str()));
    find_pool(groups, service, ip).is_none() && !named.any(Group::is_elsewhere)
}

/// The last `nodeSelector` of a VIP that no group contains.
fn recorded_selector<'a>(input: &PlanInput<'a>, shared: &SharedVip<'_>) -> Option<&'a Selector> {
    let mut recorded = input
        .services
        .services_with_vip(shared.ip)
        .flat_map(|(_, service)| &service.node_selectors);
    let (_, selector) = recorded.find(|(ip, _)| *ip == shared.ip)?;
    let mut users = shared.services.iter();
    users
        .all(|service| is_ungrouped(input.groups, service, shared.ip))
        .then_some(selector)
}

/// Returns whether a node may route a VIP, by the `nodeSelector` of its group.
fn selection_filter<'a>(input: &PlanInput<'a>, shared: &SharedVip<'_>) -> impl Fn(&str) -> bool + use<'a> {
    let (groups, ranking, recorded) = (
        input.groups,
        group_ranking(input, shared),
        recorded_selector(input, shared),
    );
    move |name| {
        ranking.is_none_or(|ranking| ranking.tier_of(name).is_some())
            && recorded.is_none_or(|selector| groups.selects(selector, name))
    }
}

/// The last `nodeSelector` of a VIP of a Service, if no group contains it.
pub fn fallback_selector<'a>(groups: &GroupIndex, service: &'a ManagedService, vip: IpAddr) -> Option<&'a Selector> {
    let (_, selector) = service.node_selectors.iter().find(|(ip, _)| *ip == vip)?;
    is_ungrouped(groups, service, vip).then_some(selector)
}

/// The name of the group that selects the nodes for a VIP of a Service.
pub fn group_of<'a>(groups: &'a GroupIndex, service: &'a ManagedService, vip: IpAddr) -> Option<&'a str> {
    let pooled = find_pool(groups, service, vip).map(|(name, ..)| name);
    pooled.or_else(|| service.groups.first().map(SmolStr::as_str))
}

/// Explains to users that no node may announce an address.
pub fn not_selected_message(ip: IpAddr, service: &ManagedService) -> String {
    let groups = service.groups.join(", ");
    format!(
        "the nodeSelector of ServiceGroup {groups} selects no running node that could announce {ip}. Add its labels to a node, or change \
         the nodeSelector"
    )
}

/// The placement of a VIP that this node owns. An address that was never announced waits for a conflict probe.
fn place_owned(input: &PlanInput<'_>, shared: &SharedVip<'_>, placed: InterfaceAddress) -> Placement {
    let VipAddress { link, ip, .. } = placed.address;
    if let Some(mac) = input.conflicts.refuting_host(link, ip) {
        return Placement::Conflict(placed, mac);
    }

    let pool = || {
        let mut users = shared.services.iter();
        users.find_map(|service| find_pool(input.groups, service, ip))
    };
    let skips_probe = !input.config.detects_conflicts
        || shared.was_announced()
        || pool().is_some_and(|(_, group, _)| skips_dad(group, Family::of(ip)));

    let target = input.kernel.link(link).and_then(|link| AnnounceTarget::new(link, ip));
    let Some(target) = target.filter(|_| !skips_probe) else {
        return Placement::Local(placed);
    };

    let existing = input.kernel.addresses_on(link).find(|existing| existing.ip == ip);
    match existing {
        Some(existing) if existing.is_managed => return Placement::Local(placed),
        // The node's own, which the pool contains, or put there by hand.
        Some(_) => return Placement::Conflict(placed, target.mac),
        None => {}
    }

    match input.conflicts.result_for(link, ip) {
        Some(ProbeResult::Free) => Placement::Local(placed),
        Some(ProbeResult::Taken(mac)) => Placement::Conflict(placed, mac),
        None => Placement::PendingProbe(placed),
    }
}

/// Whether a group turns conflict probes off. The Service's annotation of that name is only informational: if it
/// counted, an author could take any host's address.
fn skips_dad(group: &Group, family: Family) -> bool {
    family == Family::V6 && group.skip_ipv6_dad
}

fn place_routed(input: &PlanInput<'_>, shared: &SharedVip<'_>, prefix_len: u8) -> Placement {
    let vip = shared.ip;
    if input.candidates.get(input.node).is_none_or(|local| local.is_withdrawn) {
        return Placement::Unannounced(UnannouncedReason::Withdrawn);
    }

    let is_selected = selection_filter(input, shared);
    if !is_selected(input.node) || !shared.is_routed_by(input.node) {
        let others = input.candidates.iter().filter(|(_, other)| !other.is_withdrawn);
        let mut selected = others.filter(|(name, _)| is_selected(name)).peekable();
        return Placement::Unannounced(if selected.peek().is_none() {
            UnannouncedReason::NotSelected
        } else if selected.any(|(name, _)| shared.is_routed_by(name)) {
            UnannouncedReason::EndpointElsewhere
        } else {
            UnannouncedReason::NoEndpoint
        });
    }

    let Some(link) = input.kernel.link_by_name(&input.config.dummy_interface) else {
        return Placement::Unannounced(UnannouncedReason::NoDummy);
    };
    Placement::Routed(InterfaceAddress {
        address: input
            .config
            .routed_addresses
            .apply_to_routed(VipAddress::routed(link.index, vip, prefix_len)),
        interface: link.name.as_str().into(),
    })
}

/// Prefix length of a routed VIP that is in no pool, since its group is deleted or external. Without a group, only a
/// host prefix is safe.
fn fallback_prefix_len(input: &PlanInput<'_>, shared: &SharedVip<'_>) -> u8 {
    let family = Family::of(shared.ip);
    let names = shared.services.iter().flat_map(|service| &service.groups);
    let mut groups = names.filter_map(|name| input.groups.get(name.as_str()));
    let external = groups.find(|group| group.is_elsewhere());
    external.map_or(family.bits(), |group| group.routed_prefix(family))
}

/// Whether the group of a Service's address leaves the node's ports open on it.
pub fn opens_node_ports(groups: &GroupIndex, service: &ManagedService, vip: IpAddr) -> bool {
    if let Some((_, group, _)) = find_pool(groups, service, vip) {
        return group.opens_node_ports;
    }
    let mut named = service.groups.iter().filter_map(|name| groups.get(name.as_str()));
    named.any(|group| group.opens_node_ports)
}

/// The group of a VIP, with its name, and the pool: of the groups its Service names, else of any, since a group may
/// have been renamed while its Services kept their addresses.
fn find_pool<'a>(
    groups: &'a BTreeMap<String, Group>,
    service: &ManagedService,
    vip: IpAddr,
) -> Option<(&'a str, &'a Group, &'a Pool)> {
    let in_fixed_pool = |(name, group): (&'a String, &'a Group)| {
        let pool = group.pools().iter().find(|pool| pool.range.contains(vip))?;
        Some((name.as_str(), group, pool))
    };
    // Agents need not know the prefix of a pool of host parts: the record of the Service names the group.
    let in_host_part_pool =
        |(name, group): (&'a String, &'a Group)| Some((name.as_str(), group, group.following.pool_of(vip)?));

    let named = || {
        service
            .groups
            .iter()
            .filter_map(|name| groups.get_key_value(name.as_str()))
    };
    let fixed = named().chain(groups).find_map(in_fixed_pool);
    fixed.or_else(|| named().find_map(in_host_part_pool))
}

#[cfg(test)]
mod tests;
