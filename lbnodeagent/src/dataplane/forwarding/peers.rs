//! The nodes that this one exchanges forwarded packets with.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::placement::slice::NodeId;
use ipnet::IpNet;
use sha2::{Digest, Sha256};

use crate::liveness::members::{Living, Member};
use crate::vips::neighbor::frame::Mac;

/// How long a node without an agent stays a peer: less than its kernel's elements last, since clients get resets from a node without them.
pub(crate) const ABSENCE_TIMEOUT: Duration = Duration::from_mins(5);
/// Peers that packets are forwarded to. On larger segments the others serve only what they receive.
pub const MAX_PEERS: usize = 128;

/// A node that serves connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its name, as EndpointSlices are kept.
    pub id: Option<NodeId>,
    /// A digest of its name, the same on all nodes.
    pub(super) seed: u64,
    /// Whether it may take new connections: it is not drained, and its kube-proxy works.
    pub serves: bool,
    /// Whether its agent stops. The node may be about to shut down.
    pub is_leaving: bool,
}

impl Node {
    /// The node of this name.
    pub fn new(name: &str, serves: bool) -> Self {
        let digest = Sha256::digest(name);
        let seed = digest.first_chunk().copied().map_or(0, u64::from_be_bytes);
        Self {
            name: name.to_owned(),
            id: Some(NodeId::of(name)),
            seed,
            serves,
            is_leaving: false,
        }
    }
}

/// A node that shares a subnet with this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The node.
    pub node: Node,
    /// Its number in the kernel's table, never 0. It follows from the name, so remembered flows outlast a restart of the agent.
    pub number: u32,
    /// Its address on each link of this node, by the link's index and the family.
    pub addresses: BTreeMap<(u32, Family), IpAddr>,
    /// The subnets in which it can announce addresses.
    pub subnets: BTreeSet<IpNet>,
    /// The Ethernet addresses that it sends from.
    pub macs: BTreeSet<Mac>,
    /// Whether its kernel returns packets of connections that it does not track.
    pub has_table: bool,
    /// Whether it does not answer. It may be alive.
    pub seems_dead: bool,
}

impl Peer {
    /// Its addresses of a family, each with the index of the link.
    pub fn hops(&self, family: Family) -> impl Iterator<Item = (u32, IpAddr)> {
        let of_family = self.addresses.iter().filter(move |((_, of), _)| *of == family);
        of_family.map(|((link, _), address)| (*link, *address))
    }
}

/// The nodes in the kernel's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nodes {
    /// This node.
    pub this: Node,
    /// The others, by name.
    pub peers: Vec<Peer>,
    /// The indices of the interfaces by which clients outside reach this node. Those of Pods are none of them.
    pub links: BTreeSet<u32>,
}

/// This node's side of the segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// The node.
    pub node: Node,
    /// Its own addresses with their prefix length, each with the index of its link.
    pub subnets: BTreeMap<IpNet, u32>,
    /// See [`Nodes::links`].
    pub links: BTreeSet<u32>,
}

#[derive(Debug)]
struct KnownPeer {
    peer: Peer,
    /// Since when it is no member, or a member without an address on a shared subnet.
    missing_since: Option<Duration>,
    /// Whether its agent runs, has written its table, and is of a release whose table answers probes.
    answers_probes: bool,
}

/// This node and its peers. Peers outlast their agents for a while, since their kernels still track connections.
#[derive(Debug, Default)]
pub struct PeerList {
    local: LocalNode,
    known: BTreeMap<String, KnownPeer>,
    /// Peers that seem dead, though gossip may not have noticed, and since when.
    dead_since: BTreeMap<String, Duration>,
    has_changed: bool,
}

impl PeerList {
    /// Updates this node, and the peers from the list of members.
    pub fn update(&mut self, now: Duration, local: LocalNode, living: &Living) {
        self.has_changed |= local != self.local;
        self.local = local;

        let mut present = BTreeSet::new();
        for (name, member) in living {
            // A member that has just started has no metadata yet.
            let is_unknown = member.meta.generation == 0 || self.dead_since.contains_key(name);
            if *name != self.local.node.name && !is_unknown && self.update_peer(member) {
                present.insert(name.as_str());
            }
        }

        for (name, known) in &mut self.known {
            let is_missing = !present.contains(name.as_str());
            known.missing_since = is_missing.then(|| known.missing_since.unwrap_or(now));
        }
        self.remove(|_, known| known.missing_since.is_some_and(|at| now >= at + ABSENCE_TIMEOUT));
    }

    /// Returns whether the member has an address on a shared subnet.
    fn update_peer(&mut self, member: &Member) -> bool {
        let (name, meta) = (&member.name, &member.meta);
        let mut peer = self.reach(member);
        if peer.addresses.is_empty() {
            // An interface is down, or its kube-proxy does not work. It still tracks its connections.
            if let Some(known) = self.known.get_mut(name) {
                self.has_changed |= std::mem::take(&mut known.peer.node.serves);
            }
            return false;
        }

        let before = self.known.remove(name).map(|known| known.peer);
        peer.node = Node {
            is_leaving: meta.is_leaving,
            ..Node::new(name, !meta.is_drained)
        };
        peer.number = before
            .as_ref()
            .map_or_else(|| self.free_number(&peer.node), |peer| peer.number);
        // While an agent starts, its kernel goes on with the table of the process before.
        peer.has_table = meta.is_answering || (meta.is_starting && before.as_ref().is_some_and(|peer| peer.has_table));

        self.has_changed |= before.as_ref() != Some(&peer);
        let known = KnownPeer {
            peer,
            missing_since: None,
            answers_probes: meta.is_answering && meta.answers_probes,
        };
        self.known.insert(name.clone(), known);
        true
    }

    /// A member's addresses on the subnets of this node.
    fn reach(&self, member: &Member) -> Peer {
        let mut peer = Peer {
            subnets: member.meta.subnets.clone(),
            ..Peer::default()
        };
        for subnet in &member.meta.subnets {
            let address = subnet.addr();
            let mut own = self.local.subnets.iter();
            let shared = own.find(|(own, _)| own.trunc() == subnet.trunc() && own.addr() != address);
            if let (Some((_, link)), Some(mac)) = (shared, member.meta.macs.get(&address)) {
                peer.addresses.entry((*link, Family::of(address))).or_insert(address);
                peer.macs.insert(*mac);
            }
        }
        peer
    }

    fn free_number(&self, node: &Node) -> u32 {
        let first = u32::try_from(node.seed >> 33).unwrap_or(0) + 1;
        let is_free = |number: &u32| self.known.values().all(|known| known.peer.number != *number);
        (first..=u32::MAX).find(is_free).unwrap_or(first)
    }

    /// Updates which peers seem dead. New connections go to others at once. Packets of open ones are still sent there until `timeout`, since
    /// the peer may be alive; then clients get a reset.
    pub(crate) fn mark_dead(&mut self, now: Duration, timeout: Duration, is_dead: impl Fn(&str) -> bool) {
        self.dead_since.retain(|name, _| is_dead(name));
        for (name, known) in &mut self.known {
            let seems_dead = is_dead(name);
            if seems_dead {
                self.dead_since.entry(name.clone()).or_insert(now);
            }
            self.has_changed |= std::mem::replace(&mut known.peer.seems_dead, seems_dead) != seems_dead;
        }

        let dead_since = self.dead_since.clone();
        self.remove(|name, _| dead_since.get(name).is_some_and(|at| now >= *at + timeout));
    }

    fn remove(&mut self, is_over: impl Fn(&str, &KnownPeer) -> bool) {
        let count = self.known.len();
        self.known.retain(|name, known| !is_over(name, known));
        self.has_changed |= self.known.len() != count;
    }

    /// Whether anything has changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// This node.
    pub const fn local(&self) -> &LocalNode {
        &self.local
    }

    /// The peer of this name.
    pub fn get(&self, name: &str) -> Option<&Peer> {
        self.known.get(name).map(|known| &known.peer)
    }

    /// All peers.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Peer> {
        self.known.values().map(|known| &known.peer)
    }

    /// The peers that should answer a probe.
    pub(super) fn probed(&self) -> impl Iterator<Item = &Peer> {
        let known = self.known.values().take(MAX_PEERS);
        let running = known.filter(|known| known.answers_probes && known.missing_since.is_none());
        running.map(|known| &known.peer).filter(|peer| !peer.seems_dead)
    }

    /// The nodes for the kernel's table.
    pub(super) fn nodes(&self) -> Nodes {
        let peers = self.iter().zip(0..).map(|(peer, rank)| Peer {
            has_table: peer.has_table && rank < MAX_PEERS,
            ..peer.clone()
        });
        Nodes {
            this: self.local.node.clone(),
            peers: peers.collect(),
            links: self.local.links.clone(),
        }
    }

    /// When the next peer is removed. `timeout` is that of [`Self::mark_dead`].
    pub(super) fn next_removal(&self, timeout: Duration) -> Option<Duration> {
        let missing = self.known.values().filter_map(|known| known.missing_since);
        let dead = self
            .dead_since
            .iter()
            .filter(|(name, _)| self.known.contains_key(*name));
        let missing = missing.map(|at| at + ABSENCE_TIMEOUT);
        missing.chain(dead.map(|(_, at)| *at + timeout)).min()
    }
}
