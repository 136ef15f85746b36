//! Runs the agents' election on a snapshot, with the subnets and election inputs in the nodes' LBNodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use crds::lbnode::{ElectionFlags, ElectionInputs};
use crds::lbnodeagent::LocalConfig;
use decisions::placement::config::NodeConfig;
use decisions::placement::conflict::ConflictDetector;
use decisions::placement::election::ElectionCache;
use decisions::placement::health::SubnetHealth;
use decisions::placement::holders::{HolderEntry, HolderTable};
use decisions::placement::kernel::{KernelAddress, KernelSnapshot, Link};
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::peer_state::PeerStates;
use decisions::placement::plan::{self, CandidateNode, Placement, PlanInput, UnannouncedReason};

use super::{AgentView, ClusterView, ElectionResult};

/// The plugin ranks nodes as an agent with these flags would: DSR works on its node, and it has a routing daemon.
const FAULTLESS: ElectionFlags = ElectionFlags {
    reaches_pods: true,
    dsr_failed: false,
    no_routing_daemon: false,
    advertises_nothing: false,
    advertises_all: false,
};

impl ClusterView<'_> {
    /// Returns the table of which node holds which VIPs. The agents get this information from each other, but the
    /// plugin builds it from the LBNodes.
    pub(super) fn holder_table(&self) -> &HolderTable {
        self.holders.get_or_init(|| {
            let mut table = HolderTable::default();
            for (name, status) in self.agent_reports() {
                let held = status.announcing.iter().flat_map(|interface| &interface.addresses);
                let mut entry = HolderEntry::default();
                entry.held.vips = held.filter_map(|held| held.ip.parse().ok()).collect();
                table.peers.insert(name.to_owned(), entry);
            }
            table
        })
    }

    /// Returns the nodes on which direct server return (DSR) has failed. As long as there is such a node, a VIP with
    /// `externalTrafficPolicy: Local` can only be announced by a node that runs one of the Service's Pods.
    pub(crate) fn nodes_with_dsr_failure(&self) -> impl Iterator<Item = &str> {
        self.active_agents()
            .filter_map(|(name, agent)| election_inputs(agent)?.flags.dsr_failed.then_some(name))
    }

    /// Whether `preempt: false` is in effect for a VIP.
    pub(crate) fn stays_with_holder(&self, ip: IpAddr) -> bool {
        plan::is_preemption_disabled(self.api_cache.groups(), self.api_cache.managed_services(), ip)
    }

    /// Returns the active agents, except those on dead nodes. A dead node has to be filtered out, because its agent
    /// still counts as active for minutes after its last report.
    pub(super) fn reachable_agents(&self) -> impl Iterator<Item = (&str, &AgentView<'_>)> {
        self.active_agents().filter(|(name, _)| !self.dead_nodes.contains(name))
    }

    /// Returns the nodes that could announce a Service's VIP on layer 2, in the order in which the agents rank them.
    pub(crate) fn ranking_for_vip(&self, ip: IpAddr) -> Vec<String> {
        self.rank(|input| plan::rank_for_vip(input, ip))
    }

    /// Returns the nodes that could announce an address on layer 2. They are ranked as if the address's Service had no
    /// Pods and no node preferences.
    pub(crate) fn ranked_candidates(&self, ip: IpAddr) -> Vec<String> {
        self.rank(|input| plan::rank_for_free_address(input, ip, self.ledger.group_of(ip)))
    }

    fn rank(&self, rank_nodes: impl for<'p> FnOnce(&'p PlanInput<'p>) -> Vec<&'p str>) -> Vec<String> {
        let candidates = self.ranking_candidates.get_or_init(|| {
            let agents = self.reachable_agents();
            agents
                .map(|(name, agent)| (name.to_owned(), to_candidate(agent)))
                .collect()
        });
        self.with_plan_input(candidates, |input| {
            rank_nodes(&input).into_iter().map(str::to_owned).collect()
        })
    }

    /// Calls `plan` with the input for the agents' placement code. The input describes the cluster as seen by an
    /// imaginary node that has no interfaces and isn't one of the `candidates`.
    pub(super) fn with_plan_input<T: Default>(
        &self,
        candidates: &BTreeMap<String, CandidateNode>,
        plan: impl FnOnce(PlanInput<'_>) -> T,
    ) -> T {
        let Ok(config) = NodeConfig::from_spec(&LocalConfig::default()) else {
            return T::default();
        };
        plan(PlanInput {
            local_node: "",
            services: self.api_cache.managed_services(),
            groups: self.api_cache.groups(),
            candidates,
            netmasks: &self.netmasks,
            election: &ElectionCache::for_nodes(candidates.keys()),
            peer_states: &PeerStates::default(),
            uncontested: &BTreeSet::new(),
            holders: self.holder_table(),
            previous_placements: &BTreeMap::new(),
            network: &NodeNetwork::default(),
            config: &config,
            conflicts: &ConflictDetector::default(),
            reserved: &BTreeMap::new(),
            delays_handovers: false,
        })
    }

    /// Runs the election for all addresses, or only for those in `only`. If `without` names a node, that node doesn't
    /// take part.
    pub(crate) fn run_elections(
        &self,
        without: Option<&str>,
        only: Option<&[IpAddr]>,
    ) -> BTreeMap<IpAddr, ElectionResult> {
        let remaining = self.reachable_agents().filter(|(name, _)| without != Some(name));
        // Require a routing daemon on the remaining nodes only if the removed node has a BGP session. Otherwise, a
        // program that the agents can't query may be advertising the routes.
        let needs_daemon = without
            .and_then(|node| self.agents.get(node))
            .is_some_and(AgentView::has_bgp_session);
        let candidates: BTreeMap<String, CandidateNode> = remaining
            .map(|(name, agent)| (name.to_owned(), to_candidate(agent)))
            .collect();
        let services = self.api_cache.managed_services();
        let vips: Vec<IpAddr> = match only {
            Some(only) => only.iter().copied().filter(|ip| services.has_vip(*ip)).collect(),
            None => services.vips().collect(),
        };
        let Some(first) = candidates.keys().next() else {
            let unowned = ElectionResult::Nobody(UnannouncedReason::Withdrawn);
            return vips.into_iter().map(|vip| (vip, unowned.clone())).collect();
        };

        let Ok(mut config) = NodeConfig::from_spec(&LocalConfig::default()) else {
            return BTreeMap::new();
        };
        let (kernel, interfaces) = kernel_state_from_lbnode(self.agents.get(first), &config.dummy_interface);
        let network = kernel.into();
        config.extra_interfaces = interfaces;
        config.detects_conflicts = false;
        let election = ElectionCache::for_nodes(candidates.keys());
        let place = |node: &str, vips: Vec<IpAddr>| {
            let input = PlanInput {
                local_node: node,
                services,
                groups: self.api_cache.groups(),
                candidates: &candidates,
                netmasks: &self.netmasks,
                election: &election,
                peer_states: &PeerStates::default(),
                uncontested: &BTreeSet::new(),
                holders: self.holder_table(),
                previous_placements: &BTreeMap::new(),
                network: &network,
                config: &config,
                conflicts: &ConflictDetector::default(),
                reserved: &self.api_cache.reserved_addresses(),
                delays_handovers: false,
            };
            let mut placements = plan::plan_vips(&input, vips).placements;
            for (ip, placement) in placements.iter_mut().filter(|_| needs_daemon) {
                let is_routed = election_result(placement.clone(), node) == ElectionResult::Routed;
                if is_routed && !plan::is_routed_by_peer(&input, *ip, |node| !node.lacks_routes) {
                    *placement = Placement::Unannounced(UnannouncedReason::NotAdvertised);
                }
            }
            placements
        };

        // First compute the placement as an imaginary node that isn't a candidate. That takes half the work, because
        // such a node has no peers to probe, and it still yields the owner of each layer 2 VIP. For the remaining VIPs,
        // which are routed or unannounced, compute the placement again as a real node.
        let mut placements = place("", vips);
        let unresolved: Vec<IpAddr> = placements
            .iter()
            .filter(|(_, placement)| !matches!(placement, Placement::OtherNode(_)))
            .map(|(ip, _)| *ip)
            .collect();
        if !unresolved.is_empty() {
            placements.extend(place(first, unresolved));
        }

        let to_result = |(ip, placement)| (ip, election_result(placement, first));
        placements.into_iter().map(to_result).collect()
    }

    /// Returns a predicate for routed VIPs. It is true if `node` is one of the VIP's next hops, and the next hops are
    /// in different subnets that no working tunnel joins.
    pub(crate) fn advertises_across_subnets(&self, node: &str) -> impl Fn(IpAddr) -> bool {
        let candidates: BTreeMap<&str, CandidateNode> = self
            .routing_agents()
            .map(|(name, agent)| (name, to_candidate(agent)))
            .collect();

        move |ip| {
            let holders = self.agents_routing(ip).filter_map(|(name, _)| candidates.get(name));
            let next_hops = plan::select_next_hops(holders.collect());
            candidates.get(node).is_some_and(|own| next_hops.contains(&own))
                && plan::spans_subnets(&next_hops, Family::of(ip))
                && !self.agents_routing(ip).all(|(_, agent)| agent.has_working_tunnel())
        }
    }

    /// Returns the nodes that may advertise a routed VIP but have no working tunnel, or `None` if all those nodes share a
    /// subnet. Nodes without Pods count, because a Pod can start there at any time.
    pub(crate) fn nodes_without_tunnel(&self, ip: IpAddr) -> Option<Vec<&str>> {
        let policy = plan::VipPolicy::of(self.api_cache.groups(), self.api_cache.managed_services(), ip);
        let selected = self.active_agents().filter(|(name, _)| policy.selects(name));
        let nodes: Vec<_> = selected
            .map(|(name, agent)| (name, agent, to_candidate(agent)))
            .collect();

        let next_hops = plan::select_next_hops(nodes.iter().map(|(.., node)| node).collect());
        let lacking = nodes
            .iter()
            .filter(|(_, agent, node)| !agent.has_working_tunnel() && next_hops.contains(&node));
        plan::spans_subnets(&next_hops, Family::of(ip)).then(|| lacking.map(|(name, ..)| *name).collect())
    }

    /// For each address, the node that takes over if its owner fails.
    pub(crate) fn standby_nodes(&self) -> BTreeMap<IpAddr, String> {
        let mut vips_by_owner: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for (ip, owner) in elected_owners(self.run_elections(None, None)) {
            vips_by_owner.entry(owner).or_default().push(ip);
        }

        let mut standbys = BTreeMap::new();
        for (owner, ips) in vips_by_owner {
            standbys.extend(elected_owners(self.run_elections(Some(&owner), Some(&ips))));
        }

        // If the owner reports its standby, use that instead of the computed one. The owner knows better than the
        // plugin which nodes are alive.
        let reported = self
            .cluster
            .program_states
            .agents
            .values()
            .flat_map(|agent| &agent.vips);
        standbys.extend(reported.filter_map(|vip| Some((vip.ip.parse().ok()?, vip.standby.clone()?))));
        standbys
    }
}

fn election_inputs<'a>(agent: &AgentView<'a>) -> Option<&'a ElectionInputs> {
    agent.status?.election.as_ref()
}

pub(super) fn to_candidate(agent: &AgentView<'_>) -> CandidateNode {
    let inputs = election_inputs(agent);
    let flags = inputs.map(|inputs| inputs.flags).unwrap_or_default();

    let healthy = agent
        .subnets()
        .into_iter()
        .map(|(_, net)| (net, SubnetHealth::default()));
    let penalties = inputs.into_iter().flat_map(|inputs| &inputs.penalties);
    let demoted = penalties.filter_map(|(subnet, penalty)| {
        let health = SubnetHealth::from_penalty(u8::try_from(*penalty).unwrap_or(u8::MAX));
        Some((subnet.parse().ok()?, health))
    });

    CandidateNode {
        health: healthy.chain(demoted).collect(),
        addresses: agent.numbered_subnets().iter().map(|(_, net)| *net).collect(),
        unnumbered_subnets: agent.unnumbered_subnets().iter().map(|(_, net)| *net).collect(),
        ..CandidateNode::from_flags(flags, FAULTLESS)
    }
}

/// Converts a placement in the plan of `node` to an election result.
fn election_result(placement: Placement, node: &str) -> ElectionResult {
    match placement {
        Placement::Local(_) | Placement::PendingProbe(_) | Placement::PendingHandover(_) | Placement::Conflict(..) => {
            ElectionResult::Node(node.into())
        }
        Placement::OtherNode(owner) => ElectionResult::Node(owner),
        Placement::Routed(_) | Placement::Unannounced(UnannouncedReason::EndpointElsewhere) => ElectionResult::Routed,
        Placement::Unannounced(reason) => ElectionResult::Nobody(reason),
    }
}

/// Returns each address that has a single owner, together with that node. Routed and unannounced addresses are left
/// out.
fn elected_owners(results: BTreeMap<IpAddr, ElectionResult>) -> impl Iterator<Item = (IpAddr, String)> {
    results.into_iter().filter_map(|(ip, result)| match result {
        ElectionResult::Node(node) => Some((ip, node)),
        _ => None,
    })
}

/// Reconstructs a node's kernel state from its LBNode, as far as possible. Also returns the names of its interfaces.
fn kernel_state_from_lbnode(agent: Option<&AgentView<'_>>, dummy: &str) -> (KernelSnapshot, Vec<String>) {
    let mut kernel = KernelSnapshot::default();
    let mut names: Vec<String> = Vec::new();
    for (name, net) in agent.map(AgentView::subnets).unwrap_or_default() {
        let position = names.iter().position(|existing| existing == name).unwrap_or_else(|| {
            names.push(name.to_owned());
            names.len() - 1
        });
        let index = u32::try_from(position + 1).unwrap_or(u32::MAX);
        let address = KernelAddress::new(index, net.addr(), net.prefix_len());
        kernel.addresses.push(address);
    }

    for (name, index) in names.iter().map(String::as_str).chain([dummy]).zip(1..) {
        kernel.links.push(Link {
            index,
            name: name.to_owned(),
            is_up: true,
            has_carrier: true,
            ..Link::default()
        });
    }
    (kernel, names)
}
