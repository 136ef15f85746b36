//! Decides which nodes probe which, so that each node is probed by only a few others, regardless of the number of nodes
//! and VIPs.
//!
//! The nodes in a subnet form a ring, whose order every node computes from gossip alone. Each node continuously probes
//! the next few nodes in the ring. A node with too few neighbours in its subnets is also probed across routers, by its
//! predecessors in a ring of all nodes. Other nodes only probe it after an alert. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::placement::peer_state::OFF_LINK_INDEX;
use decisions::placement::plan::{CandidateNode, DepartureAge, MemberState};
use ipnet::IpNet;
use linux::kernel::KernelSnapshot;

use crate::detector::packet::node_id;
use crate::detector::{
    ALERT_STAGGER, PeerState, PeerStates, ProbeAssignment, ProbeConfig, ProbeMode, ProbeTarget, ProbeTargets,
};
use crate::gossip::LiveMembers;

/// The number of nodes that continuously probe each node in each of its subnets. If a node and its probers fail
/// together, the nodes before them in the ring detect the failure about 0.1 s later.
pub const PROBERS_PER_TARGET: usize = 2;

#[derive(Clone, Copy, Debug)]
pub struct AssignmentInput<'a> {
    pub local_node: &'a str,
    /// This node's subnets, each given as a link index and the node's own IP with its prefix length.
    pub subnets: &'a [(u32, IpNet)],
    /// The IP families in which neighbours are probed continuously, rather than only after an alert.
    pub families: &'a BTreeSet<Family>,
    /// All candidates, including this node.
    pub candidates: &'a BTreeMap<String, CandidateNode>,
    /// The gossip members, whose addresses are used to probe nodes in other subnets.
    pub live_members: &'a LiveMembers,
    pub peer_states: &'a PeerStates,
    /// This node's links and addresses.
    pub kernel: &'a KernelSnapshot,
}

/// Computes this node's probe targets from its position in each subnet's ring of nodes, and in the ring of all nodes.
/// The targets don't depend on which nodes own VIPs.
pub fn assign_ring_targets(input: &AssignmentInput<'_>) -> ProbeAssignment {
    let mut assignment = ProbeAssignment::new();
    for (link, subnet) in input.subnets {
        let local_ip = subnet.addr();
        let on_link = input.build_ring(*link, |_, candidate| {
            let address = candidate.address_in_subnet_of(local_ip)?;
            subnet.contains(&address).then_some(address)
        });
        let is_continuous = input.families.contains(&Family::of(local_ip));
        assignment.extend(input.configure_ring(on_link, |_| is_continuous));
    }

    let on_link: BTreeSet<String> = assignment.keys().map(|target| target.node.clone()).collect();
    let sparse_nodes = input.nodes_in_sparse_subnets();
    let routed = input.build_ring(OFF_LINK_INDEX, |name, _| Some(input.live_members.get(name)?.addr.ip()));
    let routed = input.configure_ring(routed, |name| sparse_nodes.contains(name));
    assignment.extend(routed.filter(|(target, _)| !on_link.contains(&target.node)));
    assignment
}

/// Adds a probe target for the owner of each VIP for which this node is the standby. If the owner wasn't a target
/// already, it is probed continuously.
pub fn add_owner_targets(ring_assignment: &ProbeAssignment, owner_targets: &ProbeTargets) -> ProbeAssignment {
    let mut assignment = ring_assignment.clone();
    for (target, neighbor_probe) in owner_targets {
        let config = assignment.entry(target.clone()).or_insert(ProbeConfig {
            mode: ProbeMode::Continuous,
            ..ProbeConfig::default()
        });
        config.neighbor_probe = neighbor_probe.or(config.neighbor_probe);
        config.is_successor = true;
    }
    assignment
}

/// Chooses how to probe a node. If a node has left the gossip but still answers probes, nobody sends an alert about it,
/// so it is probed slowly instead.
const fn probe_mode(candidate: &CandidateNode, is_next: bool) -> ProbeMode {
    match candidate.state {
        _ if is_next => ProbeMode::Continuous,
        MemberState::Member => ProbeMode::OnAlert,
        MemberState::Departed(_) => ProbeMode::Slow,
    }
}

impl<'a> AssignmentInput<'a> {
    fn peers(&self) -> impl Iterator<Item = (&'a str, &'a CandidateNode)> {
        let peers = self.candidates.iter().filter(|(name, _)| *name != self.local_node);
        peers.map(|(name, candidate)| (name.as_str(), candidate))
    }

    /// Builds a probe target for each peer for which `address` returns an IP. The result is keyed by node name.
    fn build_ring(
        &self,
        link: u32,
        address: impl Fn(&str, &CandidateNode) -> Option<IpAddr>,
    ) -> BTreeMap<&'a str, ProbeTarget> {
        let ring = self.peers().filter_map(|(name, candidate)| {
            let node = name.to_owned();
            let address = address(name, candidate)?;
            Some((name, ProbeTarget { node, link, address }))
        });
        ring.collect()
    }

    /// Chooses the probe settings for each node in a ring. The next few nodes after this one are probed continuously if
    /// `allows_continuous` returns true for them.
    fn configure_ring(
        &self,
        ring: BTreeMap<&'a str, ProbeTarget>,
        allows_continuous: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = (ProbeTarget, ProbeConfig)> {
        let ring_order = self.ring_order(&ring);
        let next = self.ring_successors(&ring, &ring_order);
        let later = ring_order.iter().skip(PROBERS_PER_TARGET).zip(1..);
        let alert_delays: BTreeMap<&str, Duration> =
            later.map(|(name, steps)| (*name, ALERT_STAGGER * steps)).collect();

        ring.into_iter().filter_map(move |(name, target)| {
            let candidate = self.candidates.get(name)?;
            let config = ProbeConfig {
                neighbor_probe: candidate.neighbor_probe(self.kernel, target.link, target.address, target.address),
                mode: probe_mode(candidate, next.contains(name) && allows_continuous(name)),
                is_departed: candidate.state != MemberState::Member,
                has_two_nics: candidate.has_two_nics(target.address),
                alert_delay: alert_delays.get(name).copied().unwrap_or_default(),
                ..ProbeConfig::default()
            };
            Some((target, config))
        })
    }

    /// Returns the nodes in ring order, starting after this node.
    fn ring_order<'b>(&self, ring: &BTreeMap<&'b str, ProbeTarget>) -> Vec<&'b str> {
        let local_id = node_id(self.local_node);
        let mut ring: Vec<([u8; 16], &str)> = ring.keys().map(|name| (node_id(name), *name)).collect();
        ring.sort_unstable();
        let first = ring.partition_point(|(id, _)| *id <= local_id);
        ring.rotate_left(first);
        ring.into_iter().map(|(_, name)| name).collect()
    }

    /// Returns the next nodes in the ring. Nodes that are silent or departed long ago are skipped, because they can't
    /// probe their own successors.
    fn ring_successors<'b>(&self, ring: &BTreeMap<&'b str, ProbeTarget>, ring_order: &[&'b str]) -> BTreeSet<&'b str> {
        let is_alive = |name: &&str| {
            let member_state = self.candidates.get(*name).map(|candidate| candidate.state);
            let is_gone = matches!(member_state, None | Some(MemberState::Departed(DepartureAge::LongAgo)));
            let state = ring.get(name).and_then(|target| self.peer_states.get(target));
            !is_gone && state != Some(&PeerState::Silent)
        };
        ring_order
            .iter()
            .copied()
            .filter(is_alive)
            .take(PROBERS_PER_TARGET)
            .collect()
    }

    /// Returns the peers whose subnets all have too few other nodes to probe them.
    fn nodes_in_sparse_subnets(&self) -> BTreeSet<&'a str> {
        let mut sizes: BTreeMap<IpNet, usize> = BTreeMap::new();
        for candidate in self.candidates.values() {
            let nets: BTreeSet<IpNet> = candidate.addresses.iter().map(IpNet::trunc).collect();
            for net in nets {
                *sizes.entry(net).or_default() += 1;
            }
        }

        let has_enough_nodes = |net: &IpNet| sizes.get(&net.trunc()).is_some_and(|size| *size > PROBERS_PER_TARGET);
        let is_sparse = |candidate: &CandidateNode| !candidate.addresses.iter().any(has_enough_nodes);
        let sparse_nodes = self.peers().filter(|(_, candidate)| is_sparse(candidate));
        sparse_nodes.map(|(name, _)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::{Member, NodeMeta};

    /// A cluster of nodes named n000, n001 and so on. Each node gossips from its first address.
    struct TestCluster {
        candidates: BTreeMap<String, CandidateNode>,
        live_members: LiveMembers,
        peer_states: PeerStates,
        families: BTreeSet<Family>,
    }

    fn node_name(index: usize) -> String {
        format!("n{index:03}")
    }

    impl TestCluster {
        fn new(addresses: impl IntoIterator<Item = Vec<IpNet>>) -> Self {
            let mut cluster = Self {
                candidates: BTreeMap::new(),
                live_members: LiveMembers::new(),
                peer_states: PeerStates::new(),
                families: BTreeSet::from([Family::V4, Family::V6]),
            };
            for (index, addresses) in addresses.into_iter().enumerate() {
                let host = addresses.first().map_or(IpAddr::from([192, 0, 2, 1]), IpNet::addr);
                let member = Member::for_test(&node_name(index), &host.to_string(), NodeMeta::default());
                cluster.live_members.insert(node_name(index), member);
                let candidate = CandidateNode {
                    addresses: addresses.into_iter().collect(),
                    ..CandidateNode::default()
                };
                cluster.candidates.insert(node_name(index), candidate);
            }
            cluster
        }

        fn assignment_of(&self, local_node: &str) -> ProbeAssignment {
            let subnets: Vec<(u32, IpNet)> = self.candidates[local_node]
                .addresses
                .iter()
                .zip(2..)
                .map(|(net, link)| (link, *net))
                .collect();
            assign_ring_targets(&AssignmentInput {
                local_node,
                subnets: &subnets,
                families: &self.families,
                candidates: &self.candidates,
                live_members: &self.live_members,
                peer_states: &self.peer_states,
                kernel: &KernelSnapshot::default(),
            })
        }

        /// The nodes that probe each address continuously.
        fn probers(&self) -> BTreeMap<IpAddr, BTreeSet<String>> {
            let mut probers: BTreeMap<IpAddr, BTreeSet<String>> = BTreeMap::new();
            for local_node in self.candidates.keys() {
                for (target, config) in self.assignment_of(local_node) {
                    if config.mode == ProbeMode::Continuous {
                        probers.entry(target.address).or_default().insert(local_node.clone());
                    }
                }
            }
            probers
        }
    }

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn segment(size: usize) -> Vec<Vec<IpNet>> {
        let hosts = 0..size;
        hosts
            .map(|host| {
                let (high, low) = (host / 250, host % 250 + 1);
                vec![
                    net(&format!("10.0.{high}.{low}/16")),
                    net(&format!("fd00::{high:x}:{low:x}/64")),
                ]
            })
            .collect()
    }

    #[test]
    fn each_address_has_two_probers_at_any_size() {
        for size in [2, 3, 4, 5, 30, 300] {
            let cluster = TestCluster::new(segment(size));
            let expected = (size - 1).min(PROBERS_PER_TARGET);
            let probers = cluster.probers();
            assert_eq!(probers.len(), 2 * size, "{size} nodes");
            assert!(probers.values().all(|nodes| nodes.len() == expected), "{size} nodes");

            for local_node in cluster.candidates.keys() {
                let assignment = cluster.assignment_of(local_node);
                assert_eq!(assignment.len(), 2 * (size - 1), "all others are there on call");
                let continuous = assignment
                    .values()
                    .filter(|config| config.mode == ProbeMode::Continuous);
                assert_eq!(continuous.count(), 2 * expected, "{size} nodes");
            }
        }
    }

    #[test]
    fn unused_family_is_probed_only_on_alert() {
        let mut cluster = TestCluster::new(segment(30));
        cluster.families.remove(&Family::V6);
        for local_node in cluster.candidates.keys() {
            let assignment = cluster.assignment_of(local_node);
            let (v4, v6): (Vec<_>, Vec<_>) = assignment.iter().partition(|(target, _)| target.address.is_ipv4());
            assert!(v6.len() == 29 && v6.iter().all(|(_, config)| config.mode == ProbeMode::OnAlert));
            let continuous = v4.iter().filter(|(_, config)| config.mode == ProbeMode::Continuous);
            assert_eq!(continuous.count(), PROBERS_PER_TARGET);
        }
    }

    #[test]
    fn alert_checks_are_staggered() {
        for size in [3, 4, 5, 30, 300] {
            let cluster = TestCluster::new(segment(size));
            let missing = node_name(1);
            let peers = cluster.candidates.keys().filter(|local_node| **local_node != missing);
            let alert_delays = peers.map(|local_node| {
                let assignment = cluster.assignment_of(local_node);
                let missing_targets = assignment.iter().filter(|(target, _)| target.node == missing);
                let alert_delays: BTreeSet<Duration> = missing_targets.map(|(_, config)| config.alert_delay).collect();
                assert_eq!(alert_delays.len(), 1, "at all its addresses at once");
                alert_delays.into_iter().next().unwrap()
            });

            let mut alert_delays: Vec<Duration> = alert_delays.collect();
            alert_delays.sort_unstable();
            let (probers, peers) = alert_delays.split_at(PROBERS_PER_TARGET.min(size - 1));
            assert!(probers.iter().all(Duration::is_zero));
            let expected: Vec<Duration> = (1..).map(|steps| ALERT_STAGGER * steps).take(peers.len()).collect();
            assert_eq!(peers, expected, "{size} nodes");
        }
    }

    #[test]
    fn ring_skips_silent_nodes() {
        let mut cluster = TestCluster::new(segment(30));
        let local_node = node_name(7);
        let before: Vec<ProbeTarget> = continuous_targets(&cluster.assignment_of(&local_node));
        for target in &before {
            cluster.peer_states.insert(target.clone(), PeerState::Silent);
        }

        let replacements = continuous_targets(&cluster.assignment_of(&local_node));
        assert_eq!(replacements.len(), before.len());
        assert!(
            replacements.iter().all(|target| !before.contains(target)),
            "{replacements:?}"
        );
    }

    fn continuous_targets(assignment: &ProbeAssignment) -> Vec<ProbeTarget> {
        let continuous = assignment
            .iter()
            .filter(|(_, config)| config.mode == ProbeMode::Continuous);
        continuous.map(|(target, _)| target.clone()).collect()
    }

    #[test]
    fn departed_node_is_probed_slowly() {
        let mut cluster = TestCluster::new(segment(30));
        for (since, probers) in [
            (DepartureAge::JustNow, PROBERS_PER_TARGET),
            (DepartureAge::Recently, PROBERS_PER_TARGET),
            (DepartureAge::LongAgo, 0),
        ] {
            let gone = node_name(3);
            cluster.candidates.get_mut(&gone).unwrap().state = MemberState::Departed(since);
            cluster.live_members.remove(&gone);
            let count_with_mode = |mode: ProbeMode| {
                let peers = cluster.candidates.keys().filter(|local_node| **local_node != gone);
                let has_mode = |local_node: &String| {
                    cluster
                        .assignment_of(local_node)
                        .iter()
                        .any(|(target, config)| target.node == gone && config.mode == mode)
                };
                peers.filter(|local_node| has_mode(local_node)).count()
            };
            assert_eq!(count_with_mode(ProbeMode::Continuous), probers, "{since:?}");
            assert_eq!(
                count_with_mode(ProbeMode::Continuous) + count_with_mode(ProbeMode::Slow),
                29,
                "{since:?}"
            );
        }
    }

    #[test]
    fn sparse_subnet_is_probed_over_routers() {
        let mut racks = segment(10);
        racks.push(vec![net("10.7.0.1/24")]);
        racks.push(vec![net("10.8.0.1/24")]);
        racks.push(vec![net("10.8.0.2/24")]);
        racks.push(vec![]);

        let cluster = TestCluster::new(racks);
        let probers = cluster.probers();
        for address in ["10.7.0.1", "10.8.0.1", "10.8.0.2", "192.0.2.1"] {
            let nodes = &probers[&address.parse::<IpAddr>().unwrap()];
            assert!(nodes.len() >= PROBERS_PER_TARGET, "{address} by {nodes:?}");
        }

        let routed: Vec<ProbeTarget> = cluster.assignment_of(&node_name(10)).into_keys().collect();
        assert_eq!(routed.len(), 13, "all others");
        assert!(routed.iter().all(|target| target.link == OFF_LINK_INDEX));
    }

    #[test]
    fn owner_targets_extend_ring_assignment() {
        let cluster = TestCluster::new(segment(30));
        let ring_assignment = cluster.assignment_of(&node_name(0));
        let on_alert = ring_assignment
            .iter()
            .find(|(_, config)| config.mode == ProbeMode::OnAlert);
        let on_link = on_alert.map(|(target, _)| target.clone()).unwrap();
        let other_link = ProbeTarget {
            link: 9,
            ..on_link.clone()
        };
        let owner_targets = ProbeTargets::from([(on_link.clone(), None), (other_link.clone(), None)]);

        let assignment = add_owner_targets(&ring_assignment, &owner_targets);
        assert_eq!(assignment.len(), ring_assignment.len() + 1);
        assert_eq!(
            (assignment[&on_link].mode, assignment[&on_link].is_successor),
            (ProbeMode::OnAlert, true)
        );
        assert_eq!(
            (assignment[&other_link].mode, assignment[&other_link].is_successor),
            (ProbeMode::Continuous, true)
        );
        assert_eq!(assignment.values().filter(|config| config.is_successor).count(), 2);
    }
}
