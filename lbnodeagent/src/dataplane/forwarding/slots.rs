//! The node that gets new connections in each slot: a pure function of the nodes' names, which all nodes compute alike.
//!
//! A hash of the client's address and port selects the slot. In a full table each node has a weight in each slot (rendezvous hashing), so a
//! node that comes or goes changes only its own slots. A compact table has one slot for each Pod, and changes more when Pods do.

use std::collections::BTreeMap;

use crds::Family;
use decisions::placement::slice::NodeId;

use super::peers::{Node, Nodes, Peer};

/// Slots of a full table.
pub const FULL_SLOTS: u8 = 251;
/// Draws of the node with the most Pods.
const MAX_DRAWS: u32 = 16;

/// The nodes that serve new connections to a port, and how packets get there.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backends {
    /// The nodes, each with its number of Pods. Empty if the node that receives a connection serves it.
    pub weights: BTreeMap<NodeId, u32>,
    /// `sessionAffinity: ClientIP`: one node serves all connections of a client.
    pub is_sticky: bool,
    /// `directServerReturn: true`: connections are forwarded without evidence.
    pub is_forced: bool,
    /// The policy is Local and only other nodes have Pods, so this node cannot serve a connection.
    pub is_remote_only: bool,
}

impl Backends {
    /// The size of a compact table.
    pub(super) fn compact_slots(&self) -> u8 {
        let slots = match self.weights.len() {
            1 => 1,
            _ => self.weights.values().map(|pods| self.draws(*pods)).sum(),
        };
        u8::try_from(slots).map_or(FULL_SLOTS, |slots| slots.min(FULL_SLOTS))
    }

    /// The share of a node with so many Pods.
    fn draws(&self, pods: u32) -> u32 {
        match self.weights.values().copied().max().unwrap_or(0) {
            0..=MAX_DRAWS => pods,
            most => (pods * MAX_DRAWS).div_ceil(most),
        }
    }
}

/// A node with Pods. `peer` is none for this node.
struct Entrant<'a> {
    node: &'a Node,
    peer: Option<&'a Peer>,
    draws: u32,
    takes_new: bool,
}

impl Entrant<'_> {
    /// Its weight in a slot: the highest of its draws, so that it wins as many slots as it has Pods.
    fn weight(&self, slot: u8) -> u64 {
        let numbers = (0..self.draws).map(|draw| u64::from(draw) << 32 | u64::from(slot));
        numbers
            .map(|number| mix(self.node.seed ^ mix(number)))
            .max()
            .unwrap_or(0)
    }
}

/// The step of `SplitMix64`.
const fn mix(value: u64) -> u64 {
    let mut value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// The peer of each of `count` slots; none for the slots of this node, and for all slots if no node can take new connections.
pub fn assign<'a>(nodes: &'a Nodes, backends: &Backends, count: u8, family: Family) -> Vec<Option<&'a Peer>> {
    let entrants = entrants(nodes, backends, family);
    let winner = |slot: u8| {
        let candidates = entrants.iter().filter(|entrant| entrant.takes_new);
        candidates.max_by_key(|entrant| entrant.weight(slot))?.peer
    };
    if count == FULL_SLOTS {
        return (0..count).map(winner).collect();
    }

    // A node that takes no new connections keeps its place, so that the slots of the others stay.
    let places = entrants
        .iter()
        .flat_map(|entrant| (0..entrant.draws).map(move |_| entrant));
    let mut places = places.cycle();
    let assign = |slot| match places.next() {
        Some(entrant) if entrant.takes_new => entrant.peer,
        _ => winner(slot),
    };
    (0..count).map(assign).collect()
}

/// The nodes with Pods that packets of this family can reach, in an order that is the same on all nodes.
fn entrants<'a>(nodes: &'a Nodes, backends: &Backends, family: Family) -> Vec<Entrant<'a>> {
    let is_reached = |peer: &&Peer| peer.has_table && peer.hops(family).next().is_some();
    let peers = nodes
        .peers
        .iter()
        .filter(is_reached)
        .map(|peer| (&peer.node, Some(peer)));
    let mut entrants: Vec<Entrant> = peers
        .chain([(&nodes.this, None)])
        .filter_map(|(node, peer)| {
            Some(Entrant {
                node,
                peer,
                draws: backends.draws(*backends.weights.get(&node.id?)?),
                takes_new: !peer.is_some_and(|peer| peer.seems_dead),
            })
        })
        .collect();
    entrants.sort_by_key(|entrant| entrant.node.seed);

    // A sticky client stays with a node whose agent restarts. If no node with Pods should take traffic, one that does is better than none.
    let serves = |entrant: &Entrant| entrant.node.serves && (backends.is_sticky || !entrant.node.is_leaving);
    if entrants.iter().any(|entrant| entrant.takes_new && serves(entrant)) {
        for entrant in &mut entrants {
            entrant.takes_new &= serves(entrant);
        }
    }
    entrants
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn peer(number: u32) -> Peer {
        Peer {
            node: Node::new(&format!("node{number}"), true),
            number,
            addresses: [((2, Family::V4), IpAddr::from([10, 0, 0, 1]))].into(),
            has_table: true,
            ..Peer::default()
        }
    }

    /// The nodes from 0 on, as that of this number sees them.
    fn seen_by(this: u32, count: u32) -> Nodes {
        Nodes {
            this: peer(this).node,
            peers: (0..count).filter(|number| *number != this).map(peer).collect(),
            ..Nodes::default()
        }
    }

    /// Nodes from 0 on with so many Pods.
    fn with_pods(pods: &[u32]) -> Backends {
        let weights = (0..).zip(pods).filter(|(_, pods)| **pods > 0);
        Backends {
            weights: weights
                .map(|(node, pods)| (peer(node).node.id.unwrap(), *pods))
                .collect(),
            ..Backends::default()
        }
    }

    /// The node of each slot, in a full table and in a compact one.
    fn tables(nodes: &Nodes, this: u32, backends: &Backends) -> [Vec<u32>; 2] {
        [FULL_SLOTS, backends.compact_slots()].map(|count| {
            let slots = assign(nodes, backends, count, Family::V4).into_iter();
            slots.map(|slot| slot.map_or(this, |peer| peer.number)).collect()
        })
    }

    #[test]
    fn all_nodes_agree_and_each_pod_gets_its_share() {
        let rows = [
            [1, 1, 1, 1, 1],
            [0, 1, 0, 1, 0],
            [0, 0, 3, 0, 0],
            [1, 2, 3, 0, 0],
            [30, 60, 90, 0, 0],
        ];
        for pods in rows {
            let backends = with_pods(&pods);
            let expected = tables(&seen_by(0, 5), 0, &backends);
            for this in 1..5 {
                assert_eq!(tables(&seen_by(this, 5), this, &backends), expected, "node {this}");
            }

            for table in expected {
                for (node, own) in (0..).zip(pods) {
                    let share = u32::try_from(table.iter().filter(|first| **first == node).count()).unwrap();
                    let fair = u32::try_from(table.len()).unwrap() * own / pods.iter().sum::<u32>();
                    assert!(
                        (fair * 2 / 3..=fair * 4 / 3).contains(&share),
                        "{pods:?}: {share} for {node}"
                    );
                }
            }
        }
    }

    #[test]
    fn node_that_takes_no_connections_changes_only_its_own_slots() {
        let backends = with_pods(&[1, 2, 1, 1, 3]);
        let before = tables(&seen_by(0, 5), 0, &backends);
        let changes: [fn(&mut Peer); 3] = [
            |peer| peer.seems_dead = true,
            |peer| peer.node.serves = false,
            |peer| peer.node.is_leaving = true,
        ];
        for change in changes {
            let mut nodes = seen_by(0, 5);
            change(&mut nodes.peers[3]);
            let after = tables(&nodes, 0, &backends);
            for (before, after) in before.iter().flatten().zip(after.iter().flatten()) {
                assert!(
                    *after != 4 && (before == after || *before == 4),
                    "from {before} to {after}"
                );
            }
        }
    }

    #[test]
    fn sticky_clients_stay_with_a_node_whose_agent_stops() {
        let backends = Backends {
            is_sticky: true,
            ..with_pods(&[1, 1, 1])
        };
        let mut nodes = seen_by(0, 3);
        nodes.peers[0].node.is_leaving = true;
        assert_eq!(tables(&nodes, 0, &backends), tables(&seen_by(0, 3), 0, &backends));
    }

    #[test]
    fn unreachable_nodes_get_nothing_and_drained_ones_only_if_no_other_has_pods() {
        let mut nodes = seen_by(0, 3);
        nodes.peers[0].has_table = false;
        nodes.peers[1].addresses.clear();
        let all = tables(&nodes, 0, &with_pods(&[0, 1, 1])).concat();
        assert!(all.iter().all(|node| *node == 0));

        let mut nodes = seen_by(0, 3);
        nodes.peers[0].node.serves = false;
        let all = tables(&nodes, 0, &with_pods(&[0, 1, 0])).concat();
        assert!(all.iter().all(|node| *node == 1));
    }
}
