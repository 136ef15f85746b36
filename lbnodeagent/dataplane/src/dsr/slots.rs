//! Spreads a port's new connections over nodes. A hash of the client's IP and port selects a *slot*, and this module
//! assigns each slot to a node. The assignment is a pure function, so all nodes compute the same result from the same
//! nodes and Pods.
//!
//! Each node has a pseudorandom weight in each slot (rendezvous hashing). There are three kinds of slot table:
//!
//! - In a *full* table, each slot goes to the node with the highest weight that hasn't reached its quota. A node's
//!   quota is proportional to its number of Pods.
//! - A full table for session affinity has no quotas. A client keeps its node after a VIP has moved only if the hash is
//!   stable.
//! - A *compact* table has one slot per Pod. It is smaller, but more clients change nodes when the Pods change.
//!
//! If a node stops taking new connections, only that node's slots are reassigned. This holds for every kind of table.

use std::collections::{BTreeMap, BinaryHeap};

use crds::Family;
use decisions::endpoint_slice::NodeNameHash;

use super::peers::{BackendNode, DsrNodes, DsrPeer};

/// The number of hash slots that a port's clients are divided into, unless the port has a compact table.
pub const FULL_TABLE_SLOTS: u8 = 251;
/// The maximum number of hashes that are computed per node and slot. A node normally gets one hash per Pod, so larger
/// Pod counts are scaled down to this limit.
const MAX_HASHES_PER_NODE: u32 = 16;

/// The nodes that serve new connections to a port, and how packets get there.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct BackendNodes {
    /// The nodes, each with its number of Pods. Empty if the node that receives a connection serves it.
    pub weights: BTreeMap<NodeNameHash, u32>,
    /// `sessionAffinity: ClientIP`: one node serves all connections of a client.
    pub is_sticky: bool,
    /// `directServerReturn: true`: connections are forwarded without first checking that DSR works.
    pub is_forced: bool,
    /// The traffic policy is Local and only other nodes have Pods, so this node cannot serve connections itself.
    pub is_remote_only: bool,
    /// The Service has `loadBalancerSourceRanges`.
    pub is_restricted: bool,
    /// Whether a client is left to kube-proxy if a node's firewall stops its SYNs. That only helps with the Cluster
    /// traffic policy, where kube-proxy hides the client's IP from the other nodes.
    pub may_fall_back: bool,
    /// Whether nodes that are excluded from load balancing still get connections. With the Cluster traffic policy, this
    /// is set if each node uses only its own Pods. `weights` then has an excluded node only if DSR is forced, or if all
    /// Pods are on draining nodes.
    pub uses_excluded_nodes: bool,
}

impl BackendNodes {
    /// The number of slots in a compact table, which has about one slot per Pod.
    pub(super) fn compact_slot_count(&self) -> u8 {
        let slots = match self.weights.len() {
            1 => 1,
            _ => self.weights.values().map(|pods| self.hash_count(*pods)).sum(),
        };
        u8::try_from(slots).map_or(FULL_TABLE_SLOTS, |slots| slots.min(FULL_TABLE_SLOTS))
    }

    /// The number of hashes for a node with `pods` Pods: one per Pod, scaled down if any node would exceed
    /// [`MAX_HASHES_PER_NODE`].
    fn hash_count(&self, pods: u32) -> u32 {
        match self.weights.values().copied().max().unwrap_or(0) {
            0..=MAX_HASHES_PER_NODE => pods,
            max => (pods * MAX_HASHES_PER_NODE).div_ceil(max),
        }
    }
}

/// A node that has Pods, and so competes for slots. `peer` is `None` for this node.
struct SlotCandidate<'a> {
    node: &'a BackendNode,
    peer: Option<&'a DsrPeer>,
    pods: u32,
    hashes: u32,
    accepts_connections: bool,
}

impl SlotCandidate<'_> {
    /// The node's weight in a slot. It is the highest of the node's hashes, so its chance of winning is proportional to
    /// its number of Pods.
    fn weight(&self, slot: u8) -> u64 {
        let numbers = (0..self.hashes).map(|draw| u64::from(draw) << 32 | u64::from(slot));
        let hashes = numbers.map(|number| splitmix64(self.node.seed ^ splitmix64(number)));
        hashes.max().unwrap_or(0)
    }
}

/// One step of the `SplitMix64` generator, used here as a hash function.
const fn splitmix64(value: u64) -> u64 {
    let mut value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Assigns each of `count` slots to a peer. A slot is `None` if it belongs to this node. All slots are `None` if no
/// node can take new connections.
pub(crate) fn assign_slots<'a>(
    nodes: &'a DsrNodes,
    backends: &BackendNodes,
    count: u8,
    family: Family,
) -> Vec<Option<&'a DsrPeer>> {
    let candidates = slot_candidates(nodes, backends, family);
    let winner = |slot: u8| {
        let accepting = candidates.iter().filter(|candidate| candidate.accepts_connections);
        accepting.max_by_key(|candidate| candidate.weight(slot))?.peer
    };
    if count == FULL_TABLE_SLOTS && backends.is_sticky {
        return (0..count).map(winner).collect();
    }
    if count == FULL_TABLE_SLOTS {
        let owners = assign_by_quota(&candidates).into_iter();
        return owners.map(|owner| candidates.get(owner?)?.peer).collect();
    }

    // A node that takes no new connections keeps its place in the rotation, so that the other nodes' slots don't move.
    let in_order = candidates.iter();
    let mut rotation = in_order
        .flat_map(|candidate| (0..candidate.hashes).map(move |_| candidate))
        .cycle();
    let assign_slot = |slot| match rotation.next() {
        Some(candidate) if candidate.accepts_connections => candidate.peer,
        _ => winner(slot),
    };
    (0..count).map(assign_slot).collect()
}

/// Builds a full table, and returns each slot's owner as an index into `candidates`. The first pass includes
/// unavailable nodes, and the second pass reassigns only their slots. A failover therefore doesn't move any other
/// node's slots.
fn assign_by_quota(candidates: &[SlotCandidate<'_>]) -> Vec<Option<usize>> {
    let mut owners = vec![None; FULL_TABLE_SLOTS.into()];
    let all: Vec<_> = candidates.iter().enumerate().collect();
    fill_free_slots(&mut owners, &all);

    let mut available = all;
    available.retain(|(_, candidate)| candidate.accepts_connections);
    for owner in &mut owners {
        owner.take_if(|owner| candidates.get(*owner).is_none_or(|owner| !owner.accepts_connections));
    }
    fill_free_slots(&mut owners, &available);
    owners
}

/// Assigns the free slots in `owners`, starting with the (candidate, slot) pair that has the highest weight. No
/// candidate exceeds its quota. `candidates` pairs each candidate with the index to store in `owners`.
fn fill_free_slots(owners: &mut [Option<usize>], candidates: &[(usize, &SlotCandidate<'_>)]) {
    let mut quotas = divide_free_slots(owners, candidates);
    let best_bid = |quotas: &[usize], slot: u8| {
        let open = candidates
            .iter()
            .zip(quotas)
            .enumerate()
            .filter(|(_, (_, quota))| **quota > 0);
        let bids = open.map(|(rank, ((owner, candidate), _))| (candidate.weight(slot), slot, rank, *owner));
        bids.max()
    };

    let free = (0..).zip(owners.iter()).filter(|(_, owner)| owner.is_none());
    let mut bids: BinaryHeap<_> = free.filter_map(|(slot, _)| best_bid(&quotas, slot)).collect();
    while let Some((_, slot, rank, index)) = bids.pop() {
        match (quotas.get_mut(rank), owners.get_mut(usize::from(slot))) {
            (Some(quota @ 1..), Some(owner)) => {
                *quota -= 1;
                *owner = Some(index);
            }
            _ => bids.extend(best_bid(&quotas, slot)),
        }
    }
}

/// How many of the free slots each candidate gets. Each slot goes to a node that has no slot yet, or else to the node
/// that is furthest below its fair share.
fn divide_free_slots(owners: &[Option<usize>], candidates: &[(usize, &SlotCandidate<'_>)]) -> Vec<usize> {
    let total_pods: i64 = candidates.iter().map(|(_, candidate)| i64::from(candidate.pods)).sum();
    // The deficit is the number of slots that a node lacks for its fair share. It is multiplied by the total number of
    // Pods to avoid fractions.
    let claims = candidates.iter().enumerate().map(|(rank, (index, candidate))| {
        let held: i64 = owners.iter().map(|owner| i64::from(*owner == Some(*index))).sum();
        let deficit = i64::from(candidate.pods) * i64::from(FULL_TABLE_SLOTS) - held * total_pods;
        (held == 0, deficit, rank)
    });
    let mut claims: BinaryHeap<_> = claims.collect();

    let mut quotas = vec![0; candidates.len()];
    for _ in owners.iter().filter(|owner| owner.is_none()) {
        if let Some((_, deficit, rank)) = claims.pop()
            && let Some(quota) = quotas.get_mut(rank)
        {
            *quota += 1;
            claims.push((false, deficit - total_pods, rank));
        }
    }
    quotas
}

/// The nodes that have Pods and are reachable in this IP family. All nodes compute the same order.
fn slot_candidates<'a>(nodes: &'a DsrNodes, backends: &BackendNodes, family: Family) -> Vec<SlotCandidate<'a>> {
    let is_reachable = |peer: &&DsrPeer| peer.has_table && peer.link_addresses(family).next().is_some();
    let candidates = nodes
        .peers
        .iter()
        .filter(is_reachable)
        .map(|peer| (&peer.node, Some(peer)))
        .chain([(&nodes.local, None)])
        .filter_map(|(node, peer)| {
            let pods = *backends.weights.get(&node.id?)?;
            Some(SlotCandidate {
                node,
                peer,
                pods,
                hashes: backends.hash_count(pods),
                accepts_connections: !peer.is_some_and(|peer| peer.seems_dead),
            })
        });
    let mut candidates: Vec<SlotCandidate> = candidates.collect();
    candidates.sort_by_key(|candidate| candidate.node.seed);

    // A client with session affinity stays with a node whose agent is restarting. If none of the nodes with Pods is fit
    // to take traffic, all live nodes with Pods take it anyway, because that is better than not serving the port.
    let is_serving = |candidate: &SlotCandidate| {
        let has_link = |peer: &DsrPeer| peer.answering_links(family).next().is_some();
        let answers = candidate.peer.is_none_or(has_link);
        let is_admitted = backends.uses_excluded_nodes || !candidate.node.is_excluded;
        answers && is_admitted && candidate.node.is_serving && (backends.is_sticky || !candidate.node.is_leaving)
    };
    let is_available = |candidate: &SlotCandidate| candidate.accepts_connections && is_serving(candidate);
    if candidates.iter().any(is_available) {
        for candidate in &mut candidates {
            candidate.accepts_connections &= is_serving(candidate);
        }
    }
    candidates
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    fn peer(number: u32) -> DsrPeer {
        DsrPeer {
            node: BackendNode::new(&format!("node{number}"), true),
            number,
            addresses: [((2, Family::V4), IpAddr::from([10, 0, 0, 1]))].into(),
            has_table: true,
            ..DsrPeer::default()
        }
    }

    /// A cluster of `count` nodes, numbered from 0, as seen by node `local`.
    fn nodes_seen_by(local: u32, count: u32) -> DsrNodes {
        DsrNodes {
            local: peer(local).node,
            peers: (0..count).filter(|number| *number != local).map(peer).collect(),
            ..DsrNodes::default()
        }
    }

    /// Backends in which node `n` has `pods[n]` Pods.
    fn backends_with_pods(pods: &[u32]) -> BackendNodes {
        let weights = (0..).zip(pods).filter(|(_, pods)| **pods > 0);
        BackendNodes {
            weights: weights
                .map(|(node, pods)| (peer(node).node.id.unwrap(), *pods))
                .collect(),
            ..BackendNodes::default()
        }
    }

    /// Returns the node number for each slot, first in a full table and then in a compact table.
    fn slot_tables(nodes: &DsrNodes, local: u32, backends: &BackendNodes) -> [Vec<u32>; 2] {
        [FULL_TABLE_SLOTS, backends.compact_slot_count()].map(|count| {
            assign_slots(nodes, backends, count, Family::V4)
                .into_iter()
                .map(|slot| slot.map_or(local, |peer| peer.number))
                .collect()
        })
    }

    #[test]
    fn nodes_agree_on_slots_weighted_by_pods() {
        let rows = [
            [1, 1, 1, 1, 1],
            [0, 1, 0, 1, 0],
            [0, 0, 3, 0, 0],
            [1, 2, 3, 0, 0],
            [30, 60, 90, 0, 0],
        ];
        for pods in rows {
            let backends = backends_with_pods(&pods);
            let expected = slot_tables(&nodes_seen_by(0, 5), 0, &backends);
            for local in 1..5 {
                assert_eq!(
                    slot_tables(&nodes_seen_by(local, 5), local, &backends),
                    expected,
                    "node {local}"
                );
            }

            for table in expected {
                for (node, node_pods) in (0..).zip(pods) {
                    let share = u32::try_from(table.iter().filter(|owner| **owner == node).count()).unwrap();
                    let fair = u32::try_from(table.len()).unwrap() * node_pods / pods.iter().sum::<u32>();
                    assert!(
                        (fair * 2 / 3..=fair * 4 / 3).contains(&share),
                        "{pods:?}: {share} for {node}"
                    );
                }
            }
        }
    }

    /// A cluster of peers with these names and Pod counts, numbered from 0.
    fn named_cluster(pods: &BTreeMap<String, u32>) -> (DsrNodes, BackendNodes) {
        let (mut nodes, mut backends) = (DsrNodes::default(), BackendNodes::default());
        for (number, (name, count)) in (0..).zip(pods) {
            let node = BackendNode::new(name, true);
            backends.weights.insert(node.id.unwrap(), *count);
            nodes.peers.push(DsrPeer { node, ..peer(number) });
        }
        (nodes, backends)
    }

    /// Checks that each live node has at least one slot, and is within `tolerance` slots of its fair share. Returns the
    /// table.
    fn check_shares(nodes: &DsrNodes, backends: &BackendNodes, tolerance: u32) -> Vec<u32> {
        let [table, _] = slot_tables(nodes, u32::MAX, backends);
        let live = nodes.peers.iter().filter(|peer| !peer.seems_dead);
        let pods: BTreeMap<u32, u32> = live
            .map(|peer| (peer.number, backends.weights[&peer.node.id.unwrap()]))
            .collect();
        assert!(table.iter().all(|owner| pods.contains_key(owner)));

        let (total, size) = (pods.values().sum::<u32>(), u32::from(FULL_TABLE_SLOTS));
        let can_be_fair = backends
            .weights
            .values()
            .all(|count| count * size >= backends.weights.values().sum());
        for (node, count) in pods {
            let slots: u32 = table.iter().map(|owner| u32::from(*owner == node)).sum();
            let is_fair = (slots * total).abs_diff(count * size) <= tolerance * total;
            assert!(
                slots > 0 && (is_fair || !can_be_fair),
                "{slots} slots for {count} of {total} Pods"
            );
        }
        table
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn shares_match_pod_counts_and_failures_move_no_other_slot(
            pods in prop_oneof![Just(1_u32), Just(2), Just(5), Just(100)]
                .prop_flat_map(|most| btree_map("[a-z0-9-]{1,12}", 1..=most, 2..=129)),
            dead in prop::collection::vec(any::<prop::sample::Index>(), 1..4),
        ) {
            let (mut nodes, backends) = named_cluster(&pods);
            let before = check_shares(&nodes, &backends, 1);

            // The first node survives.
            for index in dead {
                index.get_mut(&mut nodes.peers[1..]).seems_dead = true;
            }
            let after = check_shares(&nodes, &backends, 1);
            for (before, after) in before.into_iter().zip(after) {
                prop_assert!(before == after || nodes.peers[before as usize].seems_dead);
            }
        }
    }

    /// Agents from different releases must send a client to the same node. Otherwise, moving a VIP would break session
    /// affinity.
    #[test]
    fn sticky_table_is_plain_rendezvous_hashing() {
        let backends = BackendNodes {
            is_sticky: true,
            ..backends_with_pods(&[1, 2, 1, 40, 3])
        };
        let [table, _] = slot_tables(&nodes_seen_by(0, 5), 0, &backends);
        let digest = table
            .iter()
            .fold(0, |digest, node| splitmix64(digest ^ u64::from(*node)));
        assert_eq!(digest, 0x5c71_55ca_a173_4a26);
    }

    #[test]
    fn unavailable_node_changes_only_its_slots() {
        let backends = backends_with_pods(&[1, 2, 1, 1, 3]);
        let before = slot_tables(&nodes_seen_by(0, 5), 0, &backends);
        let changes: [fn(&mut DsrPeer); 4] = [
            |peer| peer.node.is_excluded = true,
            |peer| peer.seems_dead = true,
            |peer| peer.node.is_serving = false,
            |peer| peer.node.is_leaving = true,
        ];
        for change in changes {
            let mut nodes = nodes_seen_by(0, 5);
            change(&mut nodes.peers[3]);
            let after = slot_tables(&nodes, 0, &backends);
            for (before, after) in before.iter().flatten().zip(after.iter().flatten()) {
                assert!(
                    *after != 4 && (before == after || *before == 4),
                    "from {before} to {after}"
                );
            }
        }
    }

    #[test]
    fn excluded_nodes_keep_slots_for_their_own_pods() {
        let backends = BackendNodes {
            uses_excluded_nodes: true,
            ..backends_with_pods(&[1, 1, 1])
        };
        let mut nodes = nodes_seen_by(0, 3);
        let before = slot_tables(&nodes, 0, &backends);
        nodes.peers[0].node.is_excluded = true;
        assert_eq!(slot_tables(&nodes, 0, &backends), before);

        nodes.peers[0].node.is_serving = false;
        assert!(!slot_tables(&nodes, 0, &backends).concat().contains(&1));
    }

    #[test]
    fn sticky_clients_stay_on_leaving_node() {
        let backends = BackendNodes {
            is_sticky: true,
            ..backends_with_pods(&[1, 1, 1])
        };
        let mut nodes = nodes_seen_by(0, 3);
        nodes.peers[0].node.is_leaving = true;
        assert_eq!(
            slot_tables(&nodes, 0, &backends),
            slot_tables(&nodes_seen_by(0, 3), 0, &backends)
        );
    }

    #[test]
    fn only_reachable_drained_node_is_last_resort() {
        let mut nodes = nodes_seen_by(0, 3);
        nodes.peers[0].has_table = false;
        nodes.peers[1].addresses.clear();
        let owners = slot_tables(&nodes, 0, &backends_with_pods(&[0, 1, 1])).concat();
        assert!(owners.iter().all(|node| *node == 0));

        let mut nodes = nodes_seen_by(0, 3);
        nodes.peers[0].node.is_excluded = true;
        let owners = slot_tables(&nodes, 0, &backends_with_pods(&[0, 1, 0])).concat();
        assert!(owners.iter().all(|node| *node == 1));
    }
}
