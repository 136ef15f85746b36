//! The order of nodes in each slot: a pure function of the nodes' names, which all nodes compute alike.
//!
//! Each node has a weight in each slot (rendezvous hashing), so that a node that comes or goes changes only the slots that it is first in.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use decisions::placement::slice::NodeId;
use sha2::{Digest, Sha256};

use crate::vips::neighbor::frame::Mac;

/// Slots that connections are spread over.
pub const SLOTS: u32 = 251;
/// Peers of a slot that are tried one after the other, besides those that seem dead.
pub const MOST_TRIED: usize = 8;
/// Peers that seem dead and are tried last.
pub(super) const MOST_DEAD: usize = 2;
/// Draws of the node with the most Pods.
const MOST_DRAWS: u32 = 16;

/// A node that serves connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// Its name, as EndpointSlices are kept.
    pub id: Option<NodeId>,
    /// Its name in the weights of slots.
    seed: u64,
    /// Whether it takes new connections.
    pub serves: bool,
}

impl Node {
    /// The node of this name.
    pub fn new(name: &str, serves: bool) -> Self {
        let digest = Sha256::digest(name);
        Self {
            id: Some(NodeId::of(name)),
            seed: digest
                .iter()
                .take(8)
                .fold(0, |seed, byte| (seed << 8) | u64::from(*byte)),
            serves,
        }
    }

    /// Its weight in a slot: the highest of so many draws, so that it is first in as many slots.
    fn weight(&self, slot: u32, draws: u32) -> u64 {
        let numbers = (0..draws.max(1)).map(|draw| u64::from(draw) << 32 | u64::from(slot));
        numbers.map(|number| mix(self.seed ^ mix(number))).max().unwrap_or(0)
    }
}

/// The step of `SplitMix64`.
const fn mix(value: u64) -> u64 {
    let mut value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// A node on the same segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node.
    pub node: Node,
    /// Its number in the kernel's table.
    pub number: u32,
    /// Its address on the segment, of each family that it has.
    pub addresses: BTreeMap<Family, IpAddr>,
    /// The Ethernet addresses that it sends from.
    pub macs: BTreeSet<Mac>,
    /// Whether its kernel returns packets of connections that it does not track.
    pub is_asked: bool,
    /// Whether it does not answer. It may be alive.
    pub seems_dead: bool,
}

/// The nodes that the kernel exchanges packets with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nodes {
    /// This node.
    pub this: Node,
    /// The others on its segment.
    pub peers: Vec<Peer>,
    /// The indices of the interfaces by which clients outside reach this node. Those of Pods are none of them.
    pub links: BTreeSet<u32>,
}

/// The nodes that serve a port.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Servers {
    /// Nodes with Pods of the port: only these serve it. None if every node does, and kube-proxy passes connections on to any Pod.
    pub with_pods: Option<WithPods>,
    /// `sessionAffinity: ClientIP`: one node serves all connections of a client.
    pub is_sticky: bool,
}

/// The nodes with Pods of a port.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WithPods {
    /// Nodes whose Pods take new connections, and how many these are.
    pub ready: BTreeMap<NodeId, u32>,
    /// Nodes whose Pods do not, and may still have open ones.
    pub others: BTreeSet<NodeId>,
}

impl Servers {
    /// Memory of the set, in names of nodes. A small set takes as much as one of 16.
    pub(super) fn size(&self) -> usize {
        self.count().unwrap_or(0).max(16)
    }

    /// The number of nodes. None if every node serves the port.
    pub(super) fn count(&self) -> Option<usize> {
        self.with_pods.as_ref().map(|pods| pods.ready.len() + pods.others.len())
    }

    /// Whether a node may track connections of the port; and if so, how many Pods it has that take new ones.
    fn pods(&self, node: &Node) -> Option<u32> {
        let Some(with_pods) = &self.with_pods else {
            return Some(1);
        };
        let ready = with_pods.ready.get(&node.id?).copied();
        ready.or_else(|| with_pods.others.contains(&node.id?).then_some(0))
    }
}

/// The nodes of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot<'a> {
    /// The peer that gets new connections. None if this node does.
    pub first: Option<&'a Peer>,
    /// Peers that may track open connections, in the order in which they are tried.
    pub others: Vec<&'a Peer>,
}

/// The slots of a port, as this node sees them, with peers that have an address of this family. None if no node can take new connections.
pub fn slots<'a>(nodes: &'a Nodes, servers: &Servers, family: Family) -> Vec<Slot<'a>> {
    struct Entrant<'a> {
        node: &'a Node,
        peer: Option<&'a Peer>,
        pods: u32,
        can_begin: bool,
    }
    let is_there = |peer: &&Peer| peer.is_asked && peer.addresses.contains_key(&family);
    let peers = nodes.peers.iter().filter(is_there).map(|peer| (&peer.node, Some(peer)));
    let all = peers.chain([(&nodes.this, None)]);
    let mut entrants: Vec<Entrant> = all
        .filter_map(|(node, peer)| {
            let pods = servers.pods(node)?;
            Some(Entrant {
                node,
                peer,
                pods,
                can_begin: pods > 0 && !peer.is_some_and(|peer| peer.seems_dead),
            })
        })
        .collect();
    // If all nodes with Pods are to take no load balancer's traffic, one that does is better than none.
    if entrants.iter().any(|entrant| entrant.can_begin && entrant.node.serves) {
        for entrant in &mut entrants {
            entrant.can_begin &= entrant.node.serves;
        }
    }
    if !entrants.iter().any(|entrant| entrant.can_begin) {
        return Vec::new();
    }
    let most = entrants.iter().map(|entrant| entrant.pods).max().unwrap_or(0);
    let draws = |pods: u32| match most {
        0..=MOST_DRAWS => pods,
        _ => (pods * MOST_DRAWS).div_ceil(most),
    };
    let slot = |slot| {
        entrants.sort_by_cached_key(|entrant| Reverse(entrant.node.weight(slot, draws(entrant.pods))));
        let first = entrants.iter().find(|entrant| entrant.can_begin);
        let first = first.and_then(|entrant| entrant.peer);
        let others = entrants.iter().filter_map(|entrant| entrant.peer);
        let others = others.filter(|peer| first.is_none_or(|first| first.number != peer.number));
        let (dead, living): (Vec<&Peer>, Vec<&Peer>) = others.partition(|peer| peer.seems_dead);
        let tried = living.into_iter().take(MOST_TRIED);
        Slot {
            first,
            others: tried.chain(dead.into_iter().take(MOST_DEAD)).collect(),
        }
    };
    (0..SLOTS).map(slot).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u32) -> Peer {
        Peer {
            node: Node::new(&format!("node{number}"), true),
            number,
            addresses: [(Family::V4, IpAddr::from([10, 0, 0, 1]))].into(),
            macs: BTreeSet::new(),
            is_asked: true,
            seems_dead: false,
        }
    }

    /// The nodes from 0 on, as that of this number sees them.
    fn seen_by(this: u32, count: u32) -> Nodes {
        Nodes {
            this: peer(this).node,
            peers: (0..count).filter(|number| *number != this).map(peer).collect(),
            links: BTreeSet::new(),
        }
    }

    /// The node that gets new connections in each slot.
    fn first(nodes: &Nodes, this: u32, servers: &Servers) -> Vec<u32> {
        let slots = slots(nodes, servers, Family::V4);
        let number = |slot: &Slot| slot.first.map_or(this, |peer| peer.number);
        slots.iter().map(number).collect()
    }

    fn on(ready: &[u32], others: &[u32]) -> Servers {
        let ids =
            |numbers: &[u32]| -> Vec<NodeId> { numbers.iter().filter_map(|number| peer(*number).node.id).collect() };
        Servers {
            with_pods: Some(WithPods {
                ready: ids(ready).into_iter().map(|id| (id, 1)).collect(),
                others: ids(others).into_iter().collect(),
            }),
            is_sticky: false,
        }
    }

    #[test]
    fn all_nodes_agree_and_share_evenly() {
        for (servers, expected) in [
            (Servers::default(), vec![0, 1, 2, 3, 4]),
            (on(&[1, 3], &[2]), vec![1, 3]),
            (on(&[2], &[]), vec![2]),
        ] {
            let all = first(&seen_by(0, 5), 0, &servers);
            for this in 1..5 {
                assert_eq!(first(&seen_by(this, 5), this, &servers), all, "node {this}");
            }
            let fair = all.len() / expected.len();
            for number in 0..5 {
                let share = all.iter().filter(|first| **first == number).count();
                let range = if expected.contains(&number) {
                    fair * 2 / 3..=fair * 4 / 3
                } else {
                    0..=0
                };
                assert!(range.contains(&share), "node {number} has {share} of {}", all.len());
            }
        }
        assert!(slots(&seen_by(0, 5), &on(&[], &[1]), Family::V4).is_empty());
        assert!(slots(&seen_by(0, 5), &on(&[7], &[]), Family::V4).is_empty());
    }

    #[test]
    fn each_pod_gets_as_many_connections_wherever_it_is() {
        for pods in [[1, 2, 3], [30, 60, 90]] {
            let mut servers = on(&[], &[]);
            let ready = (0..3)
                .zip(pods)
                .filter_map(|(number, pods)| Some((peer(number).node.id?, pods)));
            servers.with_pods.as_mut().unwrap().ready = ready.collect();
            let all = first(&seen_by(0, 3), 0, &servers);
            let share = |number: u32| all.iter().filter(|first| **first == number).count();
            let shares = [0, 1, 2].map(share);
            for (share, fair) in shares.iter().zip([42, 84, 125]) {
                assert!((fair * 2 / 3..=fair * 4 / 3).contains(share), "{shares:?}");
            }
        }
    }

    #[test]
    fn a_node_that_comes_or_goes_changes_its_own_slots_only() {
        let before = first(&seen_by(0, 5), 0, &Servers::default());
        let after = first(&seen_by(0, 4), 0, &Servers::default());
        for (before, after) in before.iter().zip(&after) {
            assert!(before == after || *before == 4, "from {before} to {after}");
        }
    }

    #[test]
    fn open_connections_are_found_whatever_happens_to_their_node_and_pods() {
        let everywhere = first(&seen_by(0, 9), 0, &Servers::default());
        // (what happens, how the nodes are then, who has Pods)
        let with = |change: fn(&mut Peer)| {
            let mut nodes = seen_by(0, 9);
            nodes.peers.iter_mut().filter(|peer| peer.number == 4).for_each(change);
            nodes
        };
        let all: Vec<u32> = (0..9).collect();
        let without: Vec<u32> = (0..9).filter(|number| *number != 4).collect();
        let rows = [
            ("the Pod of node 4 is not ready", with(|_| {}), on(&without, &[4])),
            (
                "node 4 is drained",
                with(|peer| peer.node.serves = false),
                Servers::default(),
            ),
            ("node 4 seems dead", with(|peer| peer.seems_dead = true), on(&all, &[])),
        ];
        for (name, nodes, servers) in rows {
            for (slot, was) in slots(&nodes, &servers, Family::V4).iter().zip(&everywhere) {
                assert!(slot.first.is_none_or(|first| first.number != 4), "{name}");
                let tried = slot.first.into_iter().chain(slot.others.iter().copied());
                let tried: Vec<u32> = tried.map(|peer| peer.number).collect();
                assert!(*was == 0 || tried.contains(was), "{name}: {was} is not among {tried:?}");
            }
        }
        let dead = with(|peer| peer.seems_dead = true);
        let slots = slots(&dead, &Servers::default(), Family::V4);
        assert!(
            slots
                .iter()
                .all(|slot| slot.others.last().is_some_and(|last| last.number == 4))
        );
    }

    #[test]
    fn a_node_without_the_family_or_an_answering_kernel_gets_nothing() {
        let mut nodes = seen_by(0, 3);
        nodes.peers[0].is_asked = false;
        nodes.peers[1].addresses.clear();
        let slots = slots(&nodes, &Servers::default(), Family::V4);
        assert!(slots.iter().all(|slot| slot.first.is_none() && slot.others.is_empty()));
        // Where only drained nodes have Pods, these serve.
        let mut nodes = seen_by(0, 3);
        nodes.peers[0].node.serves = false;
        assert_eq!(BTreeSet::from_iter(first(&nodes, 0, &on(&[1], &[]))), [1].into());
    }
}
