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
    /// The Service has such endpoints, and none of them names a node, as with a Gateway of Cilium, which every node serves.
    pub are_endpoints_nodeless: bool,
    /// Nodes with an endpoint that is ready; where there is none, with one that serves while it terminates. In order, each once.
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
    /// Its traffic policy is Local, and no node that could announce it has an endpoint; or it has none at all, and is to be
    /// announced only with one.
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

/// The group of a VIP, with its name, and the pool: of the groups its Service names, else of any, since a group may have been
/// renamed while its Services kept their addresses.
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
mod tests {
    use crds::{ServiceGroupSpec, ServiceKey};
    use proptest::prelude::*;
    use serde_json::json;

    use super::interfaces::usable_interfaces;
    use super::*;
    use crate::placement::kernel::{DefaultRoute, KernelAddress, Link};

    const NODES: [&str; 3] = [
        "tiny-cilium-master-188-1.k8s.tcinternal",
        "tiny-cilium-worker-188-11.k8s.tcinternal",
        "tiny-cilium-worker-188-12.k8s.tcinternal",
    ];
    const W11: &str = NODES[1];

    /// eth0 (default route, 10.31.188.11/16 and `fd00::11/64`), eth1 (172.16.0.11/24), kube-lb0.
    fn kernel() -> KernelSnapshot {
        let link = |index, name: &str| Link {
            index,
            name: name.into(),
            is_up: true,
            has_carrier: true,
            ..Link::default()
        };
        let address = |link, text: &str| {
            let net: IpNet = text.parse().unwrap();
            KernelAddress::new(link, net.addr(), net.prefix_len())
        };
        let route = |family| DefaultRoute {
            family,
            link: 2,
            metric: 0,
        };

        KernelSnapshot {
            links: vec![link(2, "eth0"), link(3, "eth1"), link(9, "kube-lb0")],
            addresses: vec![
                address(2, "10.31.188.11/16"),
                address(2, "fd00::11/64"),
                address(3, "172.16.0.11/24"),
            ],
            default_routes: vec![route(Family::V4), route(Family::V6)],
            ..KernelSnapshot::default()
        }
    }

    struct TestCluster {
        node: &'static str,
        groups: GroupIndex,
        candidates: BTreeMap<String, Candidate>,
        election: ElectionCache,
        kernel: KernelSnapshot,
        config: NodeConfig,
        peer_states: PeerStates,
        isolated_families: BTreeSet<Family>,
        uncontested: BTreeSet<IpAddr>,
        conflicts: ConflictDetector,
        reserved: BTreeMap<IpAddr, AddressUser>,
    }

    impl TestCluster {
        /// Three nodes on one segment, seen from W11; a v1, a v2 local and a v2 remote group.
        fn new() -> Self {
            let candidate = |(name, number): (&&str, u8)| {
                let addresses = [format!("10.31.188.{number}/16"), format!("fd00::{number}/64")];
                let candidate = Candidate {
                    addresses: addresses.map(|text| text.parse().unwrap()).into(),
                    ..Candidate::default()
                };
                ((*name).to_owned(), candidate)
            };
            let group = |spec: &str| {
                serde_saphyr::from_str::<ServiceGroupSpec>(spec)
                    .unwrap()
                    .parse()
                    .unwrap()
            };

            Self {
                node: W11,
                groups: GroupIndex::new(
                    BTreeMap::from([
                        (
                            "v1".to_owned(),
                            group(
                                "{announce: Auto, local: {v4pools: [{pool: 10.31.188.64/26, subnet: 10.31.188.64/26, aggregation: /32}, {pool: 10.189.0.0/16, subnet: 10.189.0.0/16, aggregation: /32}, {pool: 10.190.0.0/16, subnet: 10.190.0.0/16}]}}",
                            ),
                        ),
                        (
                            "local".to_owned(),
                            group("local: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}"),
                        ),
                        (
                            "remote".to_owned(),
                            group("remote: {v6pool: {pool: 'fd00:9::/64', subnet: 'fd00:9::/64'}}"),
                        ),
                    ]),
                    BTreeMap::new(),
                ),
                candidates: NODES.iter().zip([1, 11, 12]).map(candidate).collect(),
                election: ElectionCache::for_nodes(NODES.map(ToOwned::to_owned).iter()),
                peer_states: PeerStates::new(),
                isolated_families: BTreeSet::new(),
                uncontested: BTreeSet::new(),
                conflicts: ConflictDetector::default(),
                reserved: BTreeMap::new(),
                kernel: kernel(),
                config: NodeConfig::from_spec(&serde_json::from_value(json!({})).unwrap()).unwrap(),
            }
        }

        /// The same cluster, with nodes that do not forward packets to each other.
        fn without_forwarding(mut self) -> Self {
            for candidate in self.candidates.values_mut() {
                candidate.lacks_forwarding = true;
            }
            self
        }

        fn place(&self, group: &str, vip: &str) -> Placement {
            self.place_service(&ManagedService {
                vips: [vip.parse().unwrap()].into(),
                groups: [group.into()].into(),
                ..ManagedService::default()
            })
        }

        fn place_service(&self, service: &ManagedService) -> Placement {
            let services = BTreeMap::from([(ServiceKey::new("default", "web"), service.clone())]);
            self.plan(&services).placements.into_values().next().unwrap()
        }

        fn plan(&self, services: &BTreeMap<ServiceKey, ManagedService>) -> VipPlan {
            plan_all(&self.input(&services.clone().into_iter().collect()))
        }

        fn input<'a>(&'a self, services: &'a ServiceIndex) -> PlanInput<'a> {
            PlanInput {
                node: self.node,
                services,
                groups: &self.groups,
                candidates: &self.candidates,
                election: &self.election,
                peer_states: &self.peer_states,
                isolated_families: &self.isolated_families,
                uncontested: &self.uncontested,
                kernel: &self.kernel,
                config: &self.config,
                conflicts: &self.conflicts,
                reserved: &self.reserved,
            }
        }
    }

    fn describe(placement: &Placement) -> String {
        match placement {
            Placement::Local(placed) => format!(
                "local {}/{} {}",
                placed.address.ip, placed.address.prefix_len, placed.interface
            ),
            Placement::Routed(placed) => format!(
                "routed {}/{} {}",
                placed.address.ip, placed.address.prefix_len, placed.interface
            ),
            Placement::PendingProbe(placed) => format!("unclear {} {}", placed.address.ip, placed.interface),
            Placement::Conflict(placed, mac) => format!("taken {} {} {}", placed.address.ip, placed.interface, mac[5]),
            Placement::OtherNode(node) => format!("other {node}"),
            Placement::Unannounced(reason) => format!("nobody {reason:?}"),
        }
    }

    #[test]
    fn unused_interfaces_have_a_reason() {
        let unused_for = |local: &str, change: &dyn Fn(&mut KernelSnapshot)| {
            let mut kernel = kernel();
            change(&mut kernel);
            let config =
                NodeConfig::from_spec(&serde_json::from_value(json!({"localInterface": local})).unwrap()).unwrap();
            let unused = unused_interfaces(&kernel, &config).into_iter();
            let unused = unused.map(|(link, reason)| format!("{}: {reason}", link.name));
            unused.collect::<Vec<_>>()
        };

        let no_route =
            "eth1: localInterface is default, no default route leads there, and it has no address of the Node";
        assert_eq!(unused_for("default", &|_| ()), [no_route]);
        assert_eq!(
            unused_for("^eth1$", &|_| ()),
            ["eth0: localInterface \"^eth1$\" does not match it"]
        );
        assert_eq!(unused_for("^eth", &|_| ()), [""; 0]);

        for (change, reason) in [
            (
                &(|kernel: &mut KernelSnapshot| kernel.links[1].is_up = false) as &dyn Fn(&mut KernelSnapshot),
                "it is down",
            ),
            (&|kernel| kernel.links[1].has_carrier = false, "it has no carrier"),
            (
                &|kernel| kernel.addresses.truncate(2),
                "the node has no address with a subnet on it",
            ),
            (
                &|kernel| {
                    kernel.links[0].kind = "bridge".into();
                    kernel.links[1].master = Some(2);
                },
                "it is a part of eth0",
            ),
        ] {
            assert_eq!(unused_for("^eth", change), [format!("eth1: {reason}")]);
        }
    }

    #[test]
    fn vip_in_node_subnet_has_one_local_owner() {
        let cluster = TestCluster::new();
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.64")),
            "local 10.31.188.64/16 eth0"
        );
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.65")),
            format!("other {}", NODES[0])
        );
    }

    #[test]
    fn vip_outside_subnets_is_routed_by_all() {
        for node in NODES {
            let cluster = TestCluster {
                node,
                ..TestCluster::new()
            };
            assert_eq!(
                describe(&cluster.place("v1", "10.189.0.0")),
                "routed 10.189.0.0/32 kube-lb0"
            );
            assert_eq!(
                describe(&cluster.place("v1", "10.190.0.7")),
                "routed 10.190.0.7/16 kube-lb0"
            );
            assert_eq!(
                describe(&cluster.place("remote", "fd00:9::1")),
                "routed fd00:9::1/64 kube-lb0"
            );
        }
    }

    #[test]
    fn local_group_without_subnet_is_unannounced() {
        assert_eq!(
            describe(&TestCluster::new().place("local", "10.9.0.1")),
            "nobody NoSubnet"
        );
    }

    #[test]
    fn one_node_in_subnet_makes_vip_local() {
        let mut cluster = TestCluster::new();
        let rack = "10.189.0.9/16".parse().unwrap();
        let w12 = cluster.candidates.get_mut(NODES[2]).unwrap();
        w12.addresses.insert(rack);
        assert_eq!(
            describe(&cluster.place("v1", "10.189.0.0")),
            format!("other {}", NODES[2])
        );
    }

    #[test]
    fn withdrawn_node_gets_no_vips() {
        let mut cluster = TestCluster::new();
        cluster.candidates.get_mut(W11).unwrap().is_withdrawn = true;
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.64")),
            format!("other {}", NODES[2])
        );
        assert_eq!(describe(&cluster.place("v1", "10.189.0.0")), "nobody Withdrawn");
        cluster.candidates.remove(NODES[2]);
        cluster.candidates.remove(NODES[0]);
        assert_eq!(describe(&cluster.place("local", "10.9.0.1")), "nobody NoSubnet");
    }

    #[test]
    fn deleted_group_keeps_vips_announced() {
        let mut cluster = TestCluster::new();
        cluster.groups = GroupIndex::default();
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.64")),
            "local 10.31.188.64/16 eth0"
        );
        assert_eq!(
            describe(&cluster.place("v1", "10.189.0.0")),
            "routed 10.189.0.0/32 kube-lb0"
        );
        let service = ManagedService {
            vips: ["10.189.0.0".parse().unwrap()].into(),
            pool_type: Some(Announce::Local),
            ..ManagedService::default()
        };
        assert_eq!(describe(&cluster.place_service(&service)), "nobody NoSubnet");
    }

    /// One group of each kind with these rules for nodes: the master is in zone a, and the workers are in zone b.
    fn with_rules(node: &'static str, rules: &str) -> TestCluster {
        let group = |pools: &str| {
            let spec = format!("{{{pools}, {rules}}}");
            serde_saphyr::from_str::<ServiceGroupSpec>(&spec)
                .unwrap()
                .parse()
                .unwrap()
        };
        let local = "local: {v4pool: {pool: 10.31.188.0/24, subnet: 10.31.0.0/16}}";
        let remote = "remote: {v4pool: {pool: 10.189.0.0/16, subnet: 10.189.0.0/16, aggregation: /32}}";
        let groups = [("local".to_owned(), group(local)), ("remote".to_owned(), group(remote))];

        let labels = NODES.iter().zip(["a", "b", "b"]).map(|(node, zone)| {
            let labels = [("zone", zone), ("name", *node)].map(|(name, value)| (name.to_owned(), value.to_owned()));
            ((*node).to_owned(), LabelDigests::from_labels(&labels.into()))
        });

        TestCluster {
            node,
            groups: GroupIndex::new(groups.into(), labels.collect()),
            ..TestCluster::new()
        }
    }

    /// The owner of each VIP, on which all nodes agree.
    fn owners(cluster: impl Fn(&'static str) -> TestCluster, service: &ManagedService) -> Vec<&'static str> {
        let owner = |last: u8| {
            let vip = IpAddr::from([10, 31, 188, last]);
            let service = ManagedService {
                vips: [vip].into(),
                groups: ["local".into()].into(),
                ..service.clone()
            };

            let placements = NODES.map(|node| cluster(node).place_service(&service));
            let owner = NODES
                .iter()
                .zip(&placements)
                .find(|(_, placement)| matches!(placement, Placement::Local(_)));
            let owner = owner.map_or("nobody", |(node, _)| *node);

            for (node, placement) in NODES.iter().zip(&placements).filter(|(node, _)| **node != owner) {
                let expected = if owner == "nobody" {
                    Placement::Unannounced(UnannouncedReason::NotSelected)
                } else {
                    Placement::OtherNode(owner.to_owned())
                };
                assert_eq!(*placement, expected, "{vip} at {node}");
            }
            owner
        };

        (64..84).map(owner).collect()
    }

    #[test]
    fn selected_and_preferred_nodes_announce_local_vips() {
        let [master, w11, w12] = NODES;
        let baseline = owners(|node| with_rules(node, "disabled: false"), &ManagedService::default());
        let all_nodes = BTreeSet::from(NODES);
        assert_eq!(baseline.iter().copied().collect::<BTreeSet<_>>(), all_nodes);

        let preference =
            |weight: u8, label: &str| format!("{{weight: {weight}, preference: {{matchLabels: {{{label}}}}}}}");
        let (a, b) = (preference(10, "zone: a"), preference(10, "zone: b"));
        let w12_more = preference(1, &format!("name: {w12}"));
        let workers = &BTreeSet::from([w11, w12]);

        for (rules, expected) in [
            (
                "nodeSelector: {matchLabels: {zone: a}}".to_owned(),
                &BTreeSet::from([master]),
            ),
            ("nodeSelector: {matchLabels: {zone: b}}".to_owned(), workers),
            ("nodeSelector: {}".to_owned(), &all_nodes),
            (
                "nodeSelector: {matchLabels: {zone: c}}".to_owned(),
                &BTreeSet::from(["nobody"]),
            ),
            (format!("preferredNodes: [{a}]"), &BTreeSet::from([master])),
            (format!("preferredNodes: [{b}]"), workers),
            (format!("preferredNodes: [{b}, {w12_more}]"), &BTreeSet::from([w12])),
            (format!("preferredNodes: [{}]", preference(1, "zone: c")), &all_nodes),
        ] {
            let elected = owners(|node| with_rules(node, &rules), &ManagedService::default());
            assert_eq!(elected.iter().copied().collect::<BTreeSet<_>>(), *expected, "{rules}");
            // VIPs that need not move stay.
            for (before, elected) in baseline.iter().zip(&elected) {
                assert!(before == elected || !expected.contains(before), "{rules}");
            }
        }
    }

    #[test]
    fn label_affinity_applies_within_group_selector() {
        let [master, w11, w12] = NODES;
        let selector = "nodeSelector: {matchLabels: {zone: b}}";

        for (rules, labels, expected) in [
            ("disabled: false", vec![("name", master)], BTreeSet::from([master])),
            (
                "disabled: false",
                vec![("zone", "b"), ("name", w12)],
                BTreeSet::from([w12]),
            ),
            (
                "disabled: false",
                vec![("zone", "a"), ("name", w12)],
                BTreeSet::from(NODES),
            ),
            (selector, vec![("name", master)], BTreeSet::from([w11, w12])),
            (selector, vec![("name", w11)], BTreeSet::from([w11])),
        ] {
            let preferred = labels.iter().map(|(name, value)| ((*name).into(), (*value).into()));
            let mut service = ManagedService {
                preferred_labels: preferred.collect(),
                ..ManagedService::default()
            };

            let elected = owners(|node| with_rules(node, rules), &service);
            assert_eq!(
                elected.into_iter().collect::<BTreeSet<_>>(),
                expected,
                "{rules} {labels:?}"
            );

            // Endpoints come first if the traffic policy requires one on the node.
            service.is_traffic_local = true;
            service.endpoint_nodes = [w11.into()].into();
            let elected = owners(|node| with_rules(node, rules).without_forwarding(), &service);
            assert_eq!(elected.into_iter().collect::<BTreeSet<_>>(), BTreeSet::from([w11]));
            let elected = owners(|node| with_rules(node, rules), &service);
            assert_eq!(elected.into_iter().collect::<BTreeSet<_>>(), expected);
        }
    }

    /// A Service of a group that is gone, and selected the nodes of a zone.
    fn service_of_deleted_group(vip: &str, zone: &'static str) -> ManagedService {
        let vip = vip.parse().unwrap();
        ManagedService {
            vips: [vip].into(),
            groups: ["deleted".into()].into(),
            node_selectors: [(vip, Arc::new([("zone", zone)].into_iter().collect()))].into(),
            owners: [(vip, W11.into())].into(),
            ..ManagedService::default()
        }
    }

    #[test]
    fn ungrouped_vip_uses_recorded_selector() {
        let mut cluster = with_rules(W11, "disabled: false");
        let owners = |cluster: &TestCluster| -> BTreeSet<String> {
            let services = (1..40).map(|last| service_of_deleted_group(&format!("10.31.7.{last}"), "a"));
            services
                .map(|service| describe(&cluster.place_service(&service)))
                .collect()
        };
        assert_eq!(owners(&cluster), [format!("other {}", NODES[0])].into());

        let routed = |zone| describe(&cluster.place_service(&service_of_deleted_group("198.18.0.1", zone)));
        assert_eq!(routed("a"), "nobody EndpointElsewhere");
        assert_eq!(routed("b"), "routed 198.18.0.1/32 kube-lb0");

        cluster.candidates.get_mut(NODES[2]).unwrap().ignores_recorded_selectors = true;
        assert!(owners(&cluster).len() > 1, "all elect as the old agent does");
    }

    #[test]
    fn vip_lacks_successor_if_no_peer_is_selected() {
        let mut cluster = with_rules(NODES[0], "disabled: false");
        cluster.candidates.remove(NODES[0]);
        for (vip, interface) in [("10.31.7.1", "eth0"), ("198.18.0.1", "kube-lb0")] {
            let link = cluster.kernel.link_by_name(interface).unwrap().index;
            let held = [KernelAddress::new(link, vip.parse().unwrap(), 32)];
            for (zone, expected) in [("a", 1), ("b", 0)] {
                let services = [(ServiceKey::new("default", "web"), service_of_deleted_group(vip, zone))];
                let orphans = vips_without_successor(&cluster.input(&services.into_iter().collect()), &held);
                assert_eq!(orphans.len(), expected, "{vip} in zone {zone}");
            }
            assert!(vips_without_successor(&cluster.input(&ServiceIndex::default()), &held).is_empty());
        }
    }

    #[test]
    fn old_agent_disables_selectors_for_all() {
        let baseline = owners(|node| with_rules(node, "disabled: false"), &ManagedService::default());
        let selector = "nodeSelector: {matchLabels: {zone: a}}";

        for (state, is_withdrawn, counts) in [
            (MemberState::Member, false, true),
            (MemberState::Departed(DepartureAge::Recently), false, true),
            (MemberState::Departed(DepartureAge::LongAgo), false, false),
            (MemberState::Member, true, false),
        ] {
            let cluster = |node| {
                let mut cluster = with_rules(node, selector);
                let old = Candidate {
                    ignores_selectors: true,
                    addresses: ["10.31.188.99/16".parse().unwrap()].into(),
                    state,
                    is_withdrawn,
                    ..Candidate::default()
                };
                cluster.candidates.insert("old".into(), old);
                cluster
            };

            let service = ManagedService {
                preferred_labels: [("zone".into(), "a".into())].into(),
                ..ManagedService::default()
            };
            let elected = owners(cluster, &service);
            let expected = if counts {
                baseline.clone()
            } else {
                vec![NODES[0]; baseline.len()]
            };
            assert_eq!(elected, expected, "{state:?} {is_withdrawn}");
        }
    }

    #[test]
    fn only_selected_nodes_route_vips() {
        for (rules, expected) in [
            (
                "nodeSelector: {matchLabels: {zone: b}}",
                "routed 10.189.0.1/32 kube-lb0",
            ),
            ("nodeSelector: {matchLabels: {zone: a}}", "nobody EndpointElsewhere"),
            ("nodeSelector: {matchLabels: {zone: c}}", "nobody NotSelected"),
            (
                "preferredNodes: [{weight: 1, preference: {matchLabels: {zone: a}}}]",
                "routed 10.189.0.1/32 kube-lb0",
            ),
        ] {
            assert_eq!(
                describe(&with_rules(W11, rules).place("remote", "10.189.0.1")),
                expected,
                "{rules}"
            );
        }
    }

    #[test]
    fn thousand_nodes_elect_same_stable_owners() {
        const NODE_COUNT: u16 = 1_000;
        let name = |index: u16| format!("node{index}");
        let preferred = "[{weight: 5, preference: {matchLabels: {zone: z1}}}, {weight: 3, preference: {matchLabels: {disk: fast}}}]";
        let spec = format!(
            "{{local: {{v4pool: {{pool: 10.31.255.0/24, subnet: 10.31.0.0/16}}}}, preferredNodes: {preferred}, \
             nodeSelector: {{matchExpressions: [{{key: zone, operator: NotIn, values: [z0]}}]}}}}"
        );
        let group: Group = serde_saphyr::from_str::<ServiceGroupSpec>(&spec)
            .unwrap()
            .parse()
            .unwrap();

        // Of ten zones the first is excluded and the second preferred, most of all its nodes with a fast disk.
        let labels = (0..NODE_COUNT).map(|index| {
            let disk = if index % 4 == 1 { "fast" } else { "slow" };
            let labels = [("zone", format!("z{}", index % 10)), ("disk", disk.to_owned())];
            let labels = labels.map(|(name, value)| (name.to_owned(), value));
            (name(index), LabelDigests::from_labels(&labels.into()))
        });
        let groups = GroupIndex::new([("local".to_owned(), group)].into(), labels.collect());

        let candidates: BTreeMap<String, Candidate> = (0..NODE_COUNT)
            .map(|index| {
                let [high, low] = (index + 1).to_be_bytes();
                let candidate = Candidate {
                    addresses: [IpNet::new(IpAddr::from([10, 31, high, low]), 16).unwrap()].into(),
                    ..Candidate::default()
                };
                (name(index), candidate)
            })
            .collect();

        let services: ServiceIndex = (0..100)
            .map(|last| {
                let service = ManagedService {
                    vips: [IpAddr::from([10, 31, 255, last])].into(),
                    groups: ["local".into()].into(),
                    ..ManagedService::default()
                };
                (ServiceKey::new("default", format!("s{last}")), service)
            })
            .collect();

        let base = TestCluster::new();
        let config = NodeConfig {
            detects_conflicts: false,
            ..base.config.clone()
        };
        let election = ElectionCache::for_nodes(candidates.keys());

        let elect = |node: &str, candidates: &BTreeMap<String, Candidate>| -> BTreeMap<IpAddr, String> {
            let input = PlanInput {
                node,
                groups: &groups,
                candidates,
                election: &election,
                config: &config,
                ..base.input(&services)
            };

            let placements = plan_all(&input).placements.into_iter();
            let owner = |placement| match placement {
                Placement::Local(_) => node.to_owned(),
                Placement::OtherNode(owner) => owner,
                other => panic!("{node}: {other:?}"),
            };
            placements.map(|(ip, placement)| (ip, owner(placement))).collect()
        };

        let before = elect("node0", &candidates);
        assert!(
            (1..NODE_COUNT)
                .step_by(7)
                .all(|index| elect(&name(index), &candidates) == before)
        );

        // The best nodes are those of zone 1 with a fast disk: 1, 21, 41, …
        let best: BTreeSet<String> = (1..NODE_COUNT).step_by(20).map(name).collect();
        let owners: BTreeSet<String> = before.values().cloned().collect();
        assert!(owners.is_subset(&best) && owners.len() > best.len() / 2, "{owners:?}");

        for owned_by_peers in best.iter().take(5) {
            let mut candidates = candidates.clone();
            candidates.remove(owned_by_peers);
            let after = elect("node0", &candidates);
            for (ip, owner) in &before {
                assert_eq!(after[ip] == *owner, owner != owned_by_peers, "{ip}");
            }
        }

        // An ordinary node matters to none.
        let mut fewer = candidates.clone();
        fewer.remove("node2");
        assert_eq!(elect("node0", &fewer), before);
    }

    #[test]
    fn local_policy_routes_only_on_endpoint_nodes() {
        let mut service = ManagedService {
            vips: ["10.189.0.0".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            is_traffic_local: true,
            ..ManagedService::default()
        };
        assert_eq!(
            describe(&TestCluster::new().place_service(&service)),
            "nobody NoEndpoint"
        );
        service.endpoint_nodes = [W11.into()].into();
        assert_eq!(
            describe(&TestCluster::new().place_service(&service)),
            "routed 10.189.0.0/32 kube-lb0"
        );
    }

    #[test]
    fn local_policy_needs_endpoint_unless_forwarded() {
        let mut service = ManagedService {
            vips: ["10.31.188.64".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            is_traffic_local: true,
            ..ManagedService::default()
        };
        let (local_placement, other_placement) = ("local 10.31.188.64/16 eth0", format!("other {}", NODES[0]));

        assert_eq!(
            describe(&TestCluster::new().without_forwarding().place_service(&service)),
            local_placement
        );
        service.endpoint_nodes = [NODES[0].into()].into();
        assert_eq!(
            describe(&TestCluster::new().without_forwarding().place_service(&service)),
            other_placement
        );
        assert_eq!(describe(&TestCluster::new().place_service(&service)), local_placement);

        let port = |protocol| endpoint_slice::NamedPort {
            name: "p".into(),
            protocol,
            port: 80,
        };
        for (protocol, expected) in [
            (endpoint_slice::TCP, local_placement),
            (endpoint_slice::UDP, &*other_placement),
            (132, &*other_placement),
        ] {
            let service = ManagedService {
                ports: [port(endpoint_slice::TCP), port(protocol)].into(),
                ..service.clone()
            };
            assert_eq!(
                describe(&TestCluster::new().place_service(&service)),
                expected,
                "{protocol}"
            );
        }

        for (count, expected) in [(1_000, local_placement), (1_001, &*other_placement)] {
            let service = ManagedService {
                ports: vec![port(endpoint_slice::TCP); count].into(),
                ..service.clone()
            };
            assert_eq!(
                describe(&TestCluster::new().place_service(&service)),
                expected,
                "{count} ports"
            );
        }

        let mut cluster = TestCluster::new();
        let spec = "{directServerReturn: false, local: {v4pool: {pool: 10.31.188.64/26, subnet: 10.31.188.64/26}}}";
        let group = serde_saphyr::from_str::<ServiceGroupSpec>(spec)
            .unwrap()
            .parse()
            .unwrap();
        cluster.groups = GroupIndex::new([("v1".to_owned(), group)].into(), BTreeMap::new());
        assert_eq!(
            describe(&cluster.place_service(&service)),
            other_placement,
            "the group wants no forwarding"
        );

        for (state, is_withdrawn, expected) in [
            (MemberState::Member, false, &*other_placement),
            (MemberState::Departed(DepartureAge::LongAgo), false, local_placement),
            (MemberState::Member, true, local_placement),
        ] {
            let mut cluster = TestCluster::new();
            let old = Candidate {
                addresses: ["10.31.188.99/16".parse().unwrap()].into(),
                lacks_forwarding: true,
                state,
                is_withdrawn,
                ..Candidate::default()
            };
            cluster.candidates.insert("old".into(), old);
            assert_eq!(
                describe(&cluster.place_service(&service)),
                expected,
                "{state:?} {is_withdrawn}"
            );
        }
    }

    #[test]
    fn unreachable_pods_are_detected() {
        let unreachable = |cluster: &TestCluster, nodes: &[&str]| {
            let service = |node: &&str| {
                let service = ManagedService {
                    vips: ["10.31.188.64".parse().unwrap()].into(),
                    groups: ["v1".into()].into(),
                    is_traffic_local: true,
                    has_endpoints: true,
                    endpoint_nodes: [(*node).into()].into(),
                    ..ManagedService::default()
                };
                (ServiceKey::new("default", *node), service)
            };

            let services = nodes.iter().map(service).collect();
            let input = cluster.input(&services);
            unreachable_services(&input, &plan_all(&input))
                .into_values()
                .collect::<Vec<_>>()
        };

        let mut cluster = TestCluster::new();
        let nodes = [cluster.node, NODES[0]];
        assert_eq!(unreachable(&cluster, &nodes), []);
        assert_eq!(
            unreachable(&TestCluster::new().without_forwarding(), &nodes),
            [UnreachableReason::NoCommonNode]
        );
        assert_eq!(unreachable(&cluster, &[NODES[0]]), []);
        cluster.candidates.get_mut(NODES[0]).unwrap().addresses = ["192.0.2.1/24".parse().unwrap()].into();
        assert_eq!(unreachable(&cluster, &[NODES[0]]), [UnreachableReason::OtherSubnet]);
    }

    /// Some nodes by their numbers, as a Service has them: in order, each once.
    fn node_names(numbers: &[usize]) -> Box<[SmolStr]> {
        let nodes: BTreeSet<SmolStr> = numbers.iter().map(|number| NODES[*number].into()).collect();
        nodes.into_iter().collect()
    }

    /// Services that share addresses, lose them, and have each other's as their cluster addresses.
    fn any_change() -> impl Strategy<Value = (u8, Option<ManagedService>)> {
        let address = |index: usize| -> IpAddr {
            let addresses = ["10.31.188.64", "10.31.188.65", "10.189.0.0", "10.9.0.1", "fd00:9::1"];
            addresses[index % addresses.len()].parse().unwrap()
        };

        let service = (
            prop::collection::vec(0..5_usize, 1..4),
            prop::option::weighted(0.2, 0..5_usize),
            any::<(bool, bool, bool)>(),
            prop::collection::vec(0..3_usize, 0..2),
        );

        let service = service.prop_map(
            move |(vips, cluster_ip, (is_traffic_local, needs_endpoints, prefers_endpoints), endpoint_nodes)| {
                ManagedService {
                    vips: vips.into_iter().map(address).collect(),
                    groups: ["v1".into()].into(),
                    is_traffic_local,
                    needs_endpoints,
                    prefers_endpoint_nodes: prefers_endpoints,
                    has_endpoints: !endpoint_nodes.is_empty(),
                    endpoint_nodes: node_names(&endpoint_nodes),
                    cluster_ips: cluster_ip.into_iter().map(address).collect(),
                    ..ManagedService::default()
                }
            },
        );
        (0..4_u8, prop::option::weighted(0.8, service))
    }

    proptest! {
        #[test]
        fn incremental_plan_equals_full_plan(
            changes in prop::collection::vec(any_change(), 1..12),
        ) {
            let cluster = TestCluster::new();
            let mut services = ServiceIndex::default();
            let mut incremental = VipPlan::default();

            for (name, service) in changes {
                let key = ServiceKey::new("default", format!("web-{name}"));
                let touched = match service {
                    Some(service) => services.insert(key, service),
                    None => services.remove(&key),
                };

                let update = plan_vips(&cluster.input(&services), touched.iter().copied());
                incremental.merge(&touched, update);
                let full = plan_all(&cluster.input(&services));
                prop_assert_eq!(&incremental.placements, &full.placements);
                for target in full.probe_targets.keys() {
                    prop_assert!(incremental.probe_targets.contains_key(target), "{:?} is not watched", target);
                }
            }

            let same = services.iter().map(|(key, service)| (key.clone(), service.clone())).collect();
            prop_assert_eq!(services, same, "what is left of what was forgotten");
        }
    }

    #[test]
    fn interfaces_follow_configuration() {
        let kernel = kernel();
        let names = |config: serde_json::Value, family| {
            let config = NodeConfig::from_spec(&serde_json::from_value(config).unwrap()).unwrap();
            let found = usable_interfaces(&kernel, &config, family);
            found
                .into_iter()
                .map(|link| link.name.clone())
                .collect::<Vec<_>>()
                .join(" ")
        };

        assert_eq!(names(json!({}), Family::V4), "eth0");
        assert_eq!(names(json!({"localInterface": "eth"}), Family::V4), "eth0 eth1");
        assert_eq!(names(json!({"localInterface": "eth1$"}), Family::V6), "eth1");
        assert_eq!(
            names(json!({"interfaces": ["eth1", "gone", "eth0"]}), Family::V4),
            "eth0 eth1"
        );
        assert_eq!(
            names(json!({"localInterface": "."}), Family::V4),
            "eth0 eth1",
            "never the dummy"
        );
    }

    #[test]
    fn lost_default_route_uses_fallback_interfaces() {
        let names = |kernel: &KernelSnapshot| {
            let config = NodeConfig::from_spec(&serde_json::from_value(json!({})).unwrap()).unwrap();
            let names_for = |family| {
                usable_interfaces(kernel, &config, family)
                    .into_iter()
                    .map(|link| link.name.clone())
            };
            names_for(Family::V4)
                .chain(names_for(Family::V6))
                .collect::<Vec<_>>()
                .join(" ")
        };

        let without_routes = |history: &mut DefaultRouteHistory, own: &str| {
            let mut kernel = kernel();
            kernel.default_routes.clear();
            history.add_fallback_interfaces(&mut kernel, &[own.parse().unwrap()]);
            names(&kernel)
        };

        let unknown_ip = "192.0.2.1";
        let mut history = DefaultRouteHistory::default();
        assert_eq!(without_routes(&mut history, unknown_ip), "");
        assert_eq!(
            without_routes(&mut history, "10.31.188.11"),
            "eth0 eth0",
            "for both families"
        );

        history.add_fallback_interfaces(&mut kernel(), &[]);
        assert_eq!(without_routes(&mut history, unknown_ip), "eth0 eth0");
        assert_eq!(without_routes(&mut history, "172.16.0.11"), "eth0 eth1 eth0 eth1");

        let mut kernel = kernel();
        kernel.default_routes[0].link = 3;
        history.add_fallback_interfaces(&mut kernel, &[]);
        assert_eq!(
            names(&kernel),
            "eth1 eth0",
            "while there is a route its last interface does not count"
        );
    }

    #[test]
    fn new_default_route_keeps_existing_subnets() {
        let own = ["10.31.188.11".parse().unwrap()];
        let route = |link, metric| DefaultRoute {
            family: Family::V4,
            link,
            metric,
        };
        let before = kernel();

        for (name, routes) in [
            ("beside the one there was", vec![route(2, 100), route(3, 50)]),
            ("in its place", vec![route(3, 50)]),
        ] {
            // The agent may have started since.
            for mut history in [DefaultRouteHistory::default(), {
                let mut history = DefaultRouteHistory::default();
                history.add_fallback_interfaces(&mut before.clone(), &own);
                history
            }] {
                let mut kernel = before.clone();
                kernel.default_routes.retain(|route| route.family == Family::V6);
                kernel.default_routes.extend(&routes);

                history.add_fallback_interfaces(&mut kernel, &own);
                let offered = subnets_by_interface(&kernel, &TestCluster::new().config);
                assert!(
                    offered["eth0"].contains(&"10.31.188.11/16".parse().unwrap()),
                    "{name}: {offered:?}"
                );
                assert!(
                    offered["eth1"].contains(&"172.16.0.11/24".parse().unwrap()),
                    "{name}: {offered:?}"
                );
            }
        }

        // That of a second network that has no address of the Node counts as long as it is there.
        let mut kernel = before.clone();
        kernel.default_routes = vec![route(2, 50), route(3, 100)];
        DefaultRouteHistory::default().add_fallback_interfaces(&mut kernel, &[]);
        assert_eq!(subnets_by_interface(&kernel, &TestCluster::new().config).len(), 2);
    }

    #[test]
    fn interface_without_carrier_has_no_subnets() {
        let mut cluster = TestCluster::new();
        assert_eq!(subnets_by_interface(&cluster.kernel, &cluster.config)["eth0"].len(), 2);
        cluster.kernel.links[0].has_carrier = false;
        assert!(subnets_by_interface(&cluster.kernel, &cluster.config).is_empty());
    }

    #[test]
    fn vip_of_down_link_is_not_routed() {
        let mut cluster = TestCluster::new();
        cluster.candidates.clear();
        cluster.kernel.links[0].has_carrier = false;
        assert_eq!(describe(&cluster.place("v1", "10.31.188.64")), "nobody LinkDown");
    }

    #[test]
    fn shared_vip_prefers_node_serving_all() {
        // Of .64 the order is W11, W12, master.
        let service = |is_traffic_local, endpoint_nodes: &[usize]| ManagedService {
            vips: ["10.31.188.64".parse().unwrap(), "10.189.0.0".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            is_traffic_local,
            endpoint_nodes: node_names(endpoint_nodes),
            ..ManagedService::default()
        };
        let other = |node: usize| format!("other {}", NODES[node]);
        let (local_placement, routed) = ("local 10.31.188.64/16 eth0", "routed 10.189.0.0/32 kube-lb0");

        for (name, a, b, local, remote) in [
            (
                "anywhere",
                service(false, &[]),
                service(false, &[0]),
                local_placement,
                routed,
            ),
            (
                "one is particular",
                service(true, &[0]),
                service(false, &[1]),
                &*other(0),
                "nobody EndpointElsewhere",
            ),
            (
                "both are",
                service(true, &[0, 2]),
                service(true, &[1, 2]),
                &*other(2),
                "nobody EndpointElsewhere",
            ),
            (
                "both are, of different nodes",
                service(true, &[0]),
                service(true, &[1]),
                local_placement,
                routed,
            ),
            (
                "one has none",
                service(true, &[]),
                service(true, &[2]),
                &*other(2),
                "nobody EndpointElsewhere",
            ),
            (
                "one has none, the other does not mind",
                service(true, &[]),
                service(false, &[]),
                local_placement,
                routed,
            ),
            (
                "the endpoints of one are on no node",
                service(true, &[]),
                ManagedService {
                    are_endpoints_nodeless: true,
                    ..service(true, &[])
                },
                local_placement,
                routed,
            ),
            (
                "neither has any",
                service(true, &[]),
                service(true, &[]),
                local_placement,
                "nobody NoEndpoint",
            ),
        ] {
            let services = BTreeMap::from([
                (ServiceKey::new("default", "a"), a),
                (ServiceKey::new("default", "b"), b),
            ]);

            let unforwarded = TestCluster::new().without_forwarding().plan(&services).placements;
            assert_eq!(
                unforwarded.values().map(describe).collect::<Vec<_>>(),
                [local, remote],
                "{name}"
            );
            let forwarded = TestCluster::new().plan(&services).placements;
            assert_eq!(
                forwarded.values().map(describe).collect::<Vec<_>>(),
                [local_placement, remote],
                "{name}"
            );
        }
    }

    #[test]
    fn endpoint_affinity_applies_unless_shared() {
        let service = ManagedService {
            vips: ["10.31.188.64".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            prefers_endpoint_nodes: true,
            endpoint_nodes: [NODES[0].into()].into(),
            ..ManagedService::default()
        };

        let cluster = TestCluster::new();
        assert_eq!(
            describe(&cluster.place_service(&service)),
            format!("other {}", NODES[0])
        );

        let services = BTreeMap::from([
            (ServiceKey::new("default", "a"), service.clone()),
            (ServiceKey::new("default", "b"), service),
        ]);
        for placement in cluster.plan(&services).placements.values() {
            assert_eq!(describe(placement), "local 10.31.188.64/16 eth0");
        }
    }

    #[test]
    fn vip_without_endpoints_announced_by_default() {
        for (needs_endpoints, has_endpoints, expected) in [
            (false, false, "local 10.31.188.64/16 eth0"),
            (true, true, "local 10.31.188.64/16 eth0"),
            (true, false, "nobody NoEndpoint"),
        ] {
            let service = ManagedService {
                vips: ["10.31.188.64".parse().unwrap()].into(),
                groups: ["v1".into()].into(),
                needs_endpoints,
                has_endpoints,
                ..ManagedService::default()
            };
            assert_eq!(describe(&TestCluster::new().place_service(&service)), expected);
        }
    }

    #[test]
    fn new_vip_is_probed_before_announcement() {
        let ip: IpAddr = "10.31.188.64".parse().unwrap();
        let (local_placement, pending) = ("local 10.31.188.64/16 eth0", "unclear 10.31.188.64 eth0");
        let mut cluster = TestCluster::new();
        cluster.kernel.links[0].mac = Some([2; 6]);
        assert_eq!(describe(&cluster.place("v1", "10.31.188.64")), pending);
        assert_eq!(
            describe(&cluster.place("v1", "10.189.0.0")),
            "routed 10.189.0.0/32 kube-lb0"
        );

        cluster
            .conflicts
            .record_results(std::time::Duration::ZERO, &[(2, ip)], &BTreeMap::from([(ip, [7; 6])]));
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.64")),
            "taken 10.31.188.64 eth0 7"
        );
        assert_eq!(
            describe(&cluster.place_service(&service_owned_by(NODES[0]))),
            local_placement,
            "it was announced before"
        );
        cluster
            .conflicts
            .record_results(std::time::Duration::ZERO, &[(2, ip)], &BTreeMap::new());
        assert_eq!(describe(&cluster.place("v1", "10.31.188.64")), local_placement);

        cluster.conflicts = ConflictDetector::default();
        cluster.kernel.addresses.push(KernelAddress {
            is_managed: true,
            ..KernelAddress::new(2, ip, 16)
        });
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.64")),
            local_placement,
            "this node has it"
        );
        cluster.kernel.addresses.last_mut().unwrap().is_managed = false;
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.64")),
            "taken 10.31.188.64 eth0 2",
            "it is the node's own"
        );

        cluster.kernel.addresses.pop();
        cluster.config.detects_conflicts = false;
        assert_eq!(describe(&cluster.place("v1", "10.31.188.64")), local_placement);
        cluster.config.detects_conflicts = true;
    }

    #[test]
    fn skip_ipv6_dad_skips_only_ipv6_probes() {
        let mut cluster = TestCluster::new();
        cluster.kernel.links[0].mac = Some([2; 6]);
        let group = |skips: bool| {
            let spec = format!(
                "local: {{skipIPv6DAD: {skips}, v4pool: {{pool: 10.31.188.0/24, subnet: 10.31.0.0/16}}, v6pool: {{pool: 'fd00::/64', subnet: 'fd00::/64'}}}}"
            );
            serde_saphyr::from_str::<ServiceGroupSpec>(&spec)
                .unwrap()
                .parse()
                .unwrap()
        };

        for node in NODES {
            cluster.node = node;
            for (vip, may_skip) in [("fd00::64:1", true), ("10.31.188.64", false)] {
                let placements = [false, true].map(|skips| {
                    cluster.groups = GroupIndex::new([("g".to_owned(), group(skips))].into(), BTreeMap::new());
                    cluster.place("g", vip)
                });
                let is_owner = matches!(placements[0], Placement::PendingProbe(_));
                assert_eq!(
                    matches!(placements[1], Placement::Local(_)),
                    is_owner && may_skip,
                    "{placements:?}"
                );
            }
        }
    }

    #[test]
    fn two_thousand_vips_are_planned_quickly() {
        let mut cluster = TestCluster::new();
        let vips: Vec<IpAddr> = (0..2_000_u16)
            .map(|host| {
                let [high, low] = host.to_be_bytes();
                IpAddr::from([10, 31, high, low])
            })
            .collect();

        cluster.kernel.addresses.extend(vips.iter().map(|ip| KernelAddress {
            is_managed: true,
            ..KernelAddress::new(2, *ip, 16)
        }));

        let services = vips.iter().enumerate().map(|(number, ip)| {
            let service = ManagedService {
                vips: [*ip].into(),
                groups: ["v1".into()].into(),
                owners: [(*ip, W11.into())].into(),
                ..ManagedService::default()
            };
            (ServiceKey::new("default", format!("web-{number}")), service)
        });
        let services = services.collect();

        let start = std::time::Instant::now();
        let plan = cluster.plan(&services);
        println!("2,000 VIPs decided about in {:?}", start.elapsed());
        assert_eq!(plan.placements.len(), 2_000);
        // A tenth of a second of computing, on a machine that may be busy with much else.
        assert!(start.elapsed() < std::time::Duration::from_secs(30));
    }

    // Of 10.31.188.64 the order is W11, W12, master.

    fn service_owned_by(owner: &str) -> ManagedService {
        let vip: IpAddr = "10.31.188.64".parse().unwrap();
        ManagedService {
            vips: [vip].into(),
            groups: ["v1".into()].into(),
            owners: [(vip, owner.into())].into(),
            ..ManagedService::default()
        }
    }

    fn target_on_eth0(node: &str) -> ProbeTarget {
        let last = node.rsplit_once('-').unwrap().1;
        ProbeTarget {
            node: node.into(),
            link: 2,
            address: format!("10.31.188.{}", last.trim_end_matches(".k8s.tcinternal"))
                .parse()
                .unwrap(),
        }
    }

    #[test]
    fn only_standby_probes_the_owner() {
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(W11))]);
        for (node, expected) in [
            (NODES[0], vec![]),
            (NODES[1], vec![]),
            (NODES[2], vec![target_on_eth0(W11)]),
        ] {
            let plan = TestCluster {
                node,
                ..TestCluster::new()
            }
            .plan(&services);
            assert_eq!(plan.probe_targets.into_keys().collect::<Vec<_>>(), expected, "{node}");
        }
    }

    #[test]
    fn one_probe_target_covers_vips_of_family() {
        let v4: Vec<IpAddr> = (64..128).map(|last| IpAddr::from([10, 31, 188, last])).collect();
        let v6 = (0..64).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 9, last]));
        let service = ManagedService {
            vips: v4.into_iter().chain(v6).collect(),
            ..service_owned_by(W11)
        };
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), service)]);

        let targets = TestCluster::new().plan(&services).probe_targets;
        let addresses: Vec<String> = targets.keys().map(|target| target.address.to_string()).collect();
        assert_eq!(addresses, ["10.31.188.1", "fd00::1", "10.31.188.12", "fd00::12"]);
    }

    #[test]
    fn address_in_use_is_never_announced() {
        let mut cluster = TestCluster::new();
        for (ip, user) in [
            ("10.31.188.64", AddressUser::ApiServer),
            ("10.189.0.3", AddressUser::Node),
        ] {
            cluster.reserved.insert(ip.parse().unwrap(), user);
        }
        cluster
            .candidates
            .get_mut(NODES[2])
            .unwrap()
            .addresses
            .insert("10.190.0.9/24".parse().unwrap());

        for (ip, expected) in [
            ("10.31.188.64", "nobody InUse(ApiServer)"),
            ("10.189.0.3", "nobody InUse(Node)"),
            ("10.31.188.1", "nobody InUse(Node)"),
            ("fd00::12", "nobody InUse(Node)"),
            ("10.31.255.255", "nobody InUse(Broadcast)"),
            ("10.190.0.255", "nobody InUse(Broadcast)"),
            ("10.189.7.7", "nobody InUse(ClusterIp)"),
            ("10.31.188.66", "local 10.31.188.66/16 eth0"),
            ("10.189.255.255", "routed 10.189.255.255/32 kube-lb0"),
        ] {
            let vip: IpAddr = ip.parse().unwrap();
            let service = ManagedService {
                vips: [vip].into(),
                groups: ["v1".into()].into(),
                owners: [(vip, "x".into())].into(),
                cluster_ips: ["10.189.7.7".parse().unwrap()].into(),
                ..ManagedService::default()
            };
            assert_eq!(describe(&cluster.place_service(&service)), expected, "{ip}");
        }

        // The first address of a subnet is one like any other.
        assert!(!describe(&cluster.place("v1", "10.31.0.0")).contains("InUse"));
    }

    #[test]
    fn probe_results_override_gossip() {
        let departed = MemberState::Departed(DepartureAge::JustNow);
        let recently = MemberState::Departed(DepartureAge::Recently);
        let long_gone = MemberState::Departed(DepartureAge::LongAgo);
        let (local_placement, other_placement) = ("local 10.31.188.64/16 eth0", &*format!("other {W11}"));

        for (name, state, probed, owner, expected) in [
            ("well", MemberState::Member, Some(Direct::Agent), W11, other_placement),
            ("not watched yet", MemberState::Member, None, W11, other_placement),
            (
                "never heard",
                MemberState::Member,
                Some(Direct::Unheard),
                W11,
                other_placement,
            ),
            (
                "agent killed",
                MemberState::Member,
                Some(Direct::Node),
                W11,
                other_placement,
            ),
            (
                "cut off",
                MemberState::Member,
                Some(Direct::Silent),
                W11,
                local_placement,
            ),
            ("hearsay", departed, Some(Direct::Agent), NODES[2], other_placement),
            (
                "hearsay for long",
                long_gone,
                Some(Direct::Agent),
                NODES[2],
                other_placement,
            ),
            (
                "agent killed, given up",
                recently,
                Some(Direct::Node),
                W11,
                other_placement,
            ),
            (
                "agent killed, and not back in time",
                long_gone,
                Some(Direct::Node),
                W11,
                local_placement,
            ),
            (
                "a VIP it never had",
                recently,
                Some(Direct::Node),
                NODES[2],
                local_placement,
            ),
            ("given up, not listened for yet", departed, None, W11, other_placement),
            (
                "given up, listening",
                departed,
                Some(Direct::Unknown),
                W11,
                other_placement,
            ),
            (
                "given up and silent",
                departed,
                Some(Direct::Silent),
                W11,
                local_placement,
            ),
            (
                "given up and never heard",
                departed,
                Some(Direct::Unheard),
                W11,
                local_placement,
            ),
            ("long gone", long_gone, None, W11, local_placement),
        ] {
            let mut cluster = TestCluster {
                node: NODES[2],
                ..TestCluster::new()
            };
            cluster.candidates.get_mut(W11).unwrap().state = state;

            cluster
                .peer_states
                .extend(probed.map(|peer_state| (target_on_eth0(W11), peer_state)));
            assert_eq!(
                describe(&cluster.place_service(&service_owned_by(owner))),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn isolated_node_withdraws_only_local_vips() {
        let mut cluster = TestCluster::new();
        cluster.isolated_families.insert(Family::V6);
        assert_eq!(
            describe(&cluster.place("v1", "10.31.188.64")),
            "local 10.31.188.64/16 eth0"
        );
        cluster.isolated_families = BTreeSet::from([Family::V4]);
        assert_eq!(describe(&cluster.place("v1", "10.31.188.64")), "nobody Isolated");
        cluster.uncontested.insert("10.31.188.64".parse().unwrap());
        assert!(!matches!(
            cluster.place("v1", "10.31.188.64"),
            Placement::Unannounced(_)
        ));
        assert_eq!(
            describe(&cluster.place("v1", "10.189.0.0")),
            "routed 10.189.0.0/32 kube-lb0"
        );
    }

    #[test]
    fn silence_on_other_link_or_subnet_is_ignored() {
        let other_addresses = ["fd00::11", "10.99.0.11"].map(|address| ProbeTarget {
            address: address.parse().unwrap(),
            ..target_on_eth0(W11)
        });
        for other_target in [ProbeTarget {
            link: 3,
            ..target_on_eth0(W11)
        }]
        .into_iter()
        .chain(other_addresses)
        {
            let mut cluster = TestCluster {
                node: NODES[2],
                ..TestCluster::new()
            };
            cluster.peer_states.insert(other_target.clone(), Direct::Silent);
            let description = describe(&cluster.place_service(&service_owned_by(W11)));
            assert_eq!(description, format!("other {W11}"), "{other_target:?}");
        }
    }

    #[test]
    fn probe_uses_vip_only_for_departed_owner() {
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(W11))]);
        let own: IpAddr = "10.31.188.11".parse().unwrap();

        for (name, state, owner, mac, expected) in [
            ("a member", MemberState::Member, W11, true, Some("10.31.188.11")),
            (
                "departed",
                MemberState::Departed(DepartureAge::Recently),
                W11,
                true,
                Some("10.31.188.64"),
            ),
            (
                "it announces nothing",
                MemberState::Departed(DepartureAge::JustNow),
                NODES[0],
                true,
                None,
            ),
            (
                "it does not say its Ethernet address",
                MemberState::Member,
                W11,
                false,
                None,
            ),
        ] {
            let mut cluster = TestCluster {
                node: NODES[2],
                ..TestCluster::new()
            };
            cluster.kernel.links[0].mac = Some([2, 0, 0, 0, 0, 12]);
            let w11 = cluster.candidates.get_mut(W11).unwrap();
            w11.state = state;
            w11.macs.extend(mac.then_some((own, [2, 0, 0, 0, 0, 11])));
            cluster.peer_states.insert(target_on_eth0(W11), Direct::Node);

            let services = if owner == W11 {
                services.clone()
            } else {
                BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(owner))])
            };

            let probe = cluster.plan(&services).probe_targets[&target_on_eth0(W11)];
            assert_eq!(
                probe.map(|probe| probe.ip),
                expected.map(|ip| ip.parse().unwrap()),
                "{name}"
            );
            assert!(probe.is_none_or(|probe| probe.mac == [2, 0, 0, 0, 0, 11]), "{name}");
        }
    }

    #[test]
    fn third_node_probes_both_once_first_departs() {
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), service_owned_by(W11))]);
        let mut cluster = TestCluster {
            node: NODES[0],
            ..TestCluster::new()
        };
        cluster.candidates.get_mut(W11).unwrap().state = MemberState::Departed(DepartureAge::JustNow);
        assert_eq!(cluster.plan(&services).probe_targets.len(), 2);

        let w12 = cluster.candidates.get_mut(NODES[2]).unwrap();
        w12.state = MemberState::Departed(DepartureAge::JustNow);
        cluster.peer_states.insert(target_on_eth0(W11), Direct::Node);
        cluster.peer_states.insert(target_on_eth0(NODES[2]), Direct::Silent);

        let plan = cluster.plan(&services);
        assert_eq!(plan.probe_targets.len(), 2, "both could come back");
        assert_eq!(
            describe(plan.placements.values().next().unwrap()),
            format!("other {W11}"),
            "its kernel holds it"
        );
    }
}
