//! The nodes that this one exchanges forwarded packets with.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::endpoint_slice::NodeNameHash;
use ipnet::IpNet;
use sha2::{Digest, Sha256};

use crate::liveness::members::{LiveMembers, Member};
use crate::vips::neighbor::frame::Mac;

/// How long a node without an agent stays a peer. This is shorter than the timeout of the elements in that node's
/// table, because a node whose elements have expired would reset the clients' connections.
pub(crate) const ABSENCE_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a peer's address is kept after it has fallen outside this node's subnets. This outlasts a network reload,
/// and the hold-down of this node's address when it returns.
pub(super) const OFF_LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of peers that packets are forwarded to. In a larger subnet, the remaining nodes serve only the
/// packets that they receive.
pub const MAX_PEERS: usize = 128;
/// How long a full queue can explain the silence of a peer whose agent has stopped. After that, the peer is assumed to
/// have shut down.
const MAX_QUEUE_DELAY: Duration = Duration::from_secs(1);
/// The default time after which a dead peer's connections are reset. It ends before TCP's retransmission at about 26 s,
/// because the next one comes only at 52 s.
const DEFAULT_RESET_AFTER: Duration = Duration::from_secs(20);
/// The value of `--reset-after-seconds` that charts up to 0.6 pass by default. It keeps the default pause timeout.
const LEGACY_RESET_AFTER: Duration = Duration::from_secs(30);
/// The default time for which a silent peer may just be paused. It outlasts a live migration, and ends before TCP's
/// retransmission at about 13 s, because the next one comes only at 26 s.
const DEFAULT_PAUSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The value of `--reset-after-seconds`, or its default. `None` if connections are never reset.
pub(crate) fn reset_timeout(seconds: Option<u16>) -> Option<Duration> {
    match seconds {
        None => Some(DEFAULT_RESET_AFTER),
        Some(0) => None,
        Some(seconds) => Some(Duration::from_secs(seconds.into())),
    }
}

/// How long open connections wait for a peer that seems dead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadPeerTimeouts {
    /// The wait for ports that aren't forwarded. It is shorter by default, because a VIP's dead owner has served all of
    /// these ports' connections, so every client is waiting.
    pause: Duration,
    /// The wait for forwarded ports. After this time the node is no longer a peer.
    removal: Duration,
}

impl DeadPeerTimeouts {
    pub(crate) fn from_setting(seconds: Option<u16>) -> Self {
        let removal = reset_timeout(seconds).map_or(ABSENCE_TIMEOUT, |after| after.min(ABSENCE_TIMEOUT));
        let is_default = seconds.is_none() || removal == LEGACY_RESET_AFTER;
        let pause = if is_default { DEFAULT_PAUSE_TIMEOUT } else { removal };
        Self { pause, removal }
    }

    /// How long a silent node is [`ForwardingPeer::may_be_late`].
    const fn max_delay(self, node: &BackendNode) -> Duration {
        if node.is_leaving { MAX_QUEUE_DELAY } else { self.pause }
    }
}

/// A node that serves connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendNode {
    pub name: String,
    /// The hash that identifies the node in cached EndpointSlices.
    pub id: Option<NodeNameHash>,
    /// A digest of the node's name, which is the same on all nodes. The node's slots and peer number derive from it.
    pub(super) seed: u64,
    /// Whether it can take new connections: its interface is up, and its kube-proxy works.
    pub is_serving: bool,
    /// Whether a label or taint excludes it from load balancers.
    pub is_excluded: bool,
    /// Whether the node's agent is stopping. The node may be about to shut down.
    pub is_leaving: bool,
}

impl BackendNode {
    pub fn new(name: &str, is_serving: bool) -> Self {
        let digest = Sha256::digest(name);
        let seed = digest.first_chunk().copied().map_or(0, u64::from_be_bytes);
        Self {
            name: name.to_owned(),
            id: Some(NodeNameHash::from_name(name)),
            seed,
            is_serving,
            is_excluded: false,
            is_leaving: false,
        }
    }
}

/// A node that shares a subnet with this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct ForwardingPeer {
    pub node: BackendNode,
    /// The peer's number in the kernel's table, never 0. It is derived from the node's name, so remembered flows stay
    /// valid when the agent restarts.
    pub number: u32,
    /// The peer's address on each link that it shares with this node, by the link's index and the IP family.
    pub addresses: BTreeMap<(u32, Family), IpAddr>,
    /// The subnets in which the peer can announce VIPs.
    pub subnets: BTreeSet<IpNet>,
    /// The MAC addresses that the peer sends from.
    pub macs: BTreeSet<Mac>,
    /// Whether the peer has a forwarding table, and so returns packets of connections that it doesn't track.
    pub has_table: bool,
    /// Whether the peer's table is known to be from a release that replies to probes.
    pub answers_probes: bool,
    /// Whether the peer is unresponsive. It may still be alive.
    pub seems_dead: bool,
    /// Whether the peer seems dead, but for so short a time that a pause or a full queue could explain it.
    pub may_be_late: bool,
    /// The keys of the `addresses` at which the peer doesn't reply reliably.
    pub dead_hops: BTreeSet<(u32, Family)>,
}

impl ForwardingPeer {
    /// Whether packets can be forwarded to the peer in one of this node's subnets. Both nodes must use the same netmask
    /// there.
    pub(crate) fn is_next_hop_in(&self, subnet: &IpNet) -> bool {
        self.has_table && self.subnets.iter().any(|own| own.trunc() == subnet.trunc())
    }

    pub fn answers_on(&self, link: u32, family: Family) -> bool {
        !self.seems_dead && !self.dead_hops.contains(&(link, family))
    }

    /// The indices of the links on which the peer is reachable in an IP family.
    pub(super) fn answering_links(&self, family: Family) -> impl Iterator<Item = u32> {
        let links = self.link_addresses(family).map(|(link, _)| link);
        links.filter(move |link| self.answers_on(*link, family))
    }

    /// The peer's addresses in an IP family, each with the index of its link.
    pub fn link_addresses(&self, family: Family) -> impl Iterator<Item = (u32, IpAddr)> {
        self.addresses
            .iter()
            .filter_map(move |(&(link, address_family), &ip)| (address_family == family).then_some((link, ip)))
    }
}

/// The nodes in the kernel's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardingNodes {
    pub local: BackendNode,
    /// Sorted by name.
    pub peers: Vec<ForwardingPeer>,
    /// The indices of the interfaces on which external clients reach this node. Interfaces of Pods are not among them.
    pub links: BTreeSet<u32>,
}

/// This node, with its subnets and links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    pub node: BackendNode,
    /// Its own addresses with their prefix length, each with the index of its link.
    pub subnets: BTreeMap<IpNet, u32>,
    /// See [`ForwardingNodes::links`].
    pub links: BTreeSet<u32>,
}

impl LocalNode {
    /// Whether `address` is outside all of the link's subnets. Returns false if the link has no subnet in that family,
    /// because it may only be down for a moment.
    fn is_off_link(&self, link: u32, address: IpAddr) -> bool {
        let mut subnets = self
            .subnets
            .iter()
            .filter(|(subnet, index)| **index == link && subnet.addr().is_ipv4() == address.is_ipv4())
            .peekable();
        subnets.peek().is_some() && !subnets.any(|(subnet, _)| subnet.contains(&address))
    }
}

#[derive(Debug)]
struct PeerEntry {
    peer: ForwardingPeer,
    /// Since when the peer has been missing from the member list, or has had no address on a shared subnet.
    missing_since: Option<Uptime>,
    /// Whether a running agent maintains its table.
    has_agent: bool,
    /// Since when one of the peer's addresses has been outside this node's subnets.
    off_link_since: Option<Uptime>,
}

/// This node and its peers. Peers outlast their agents for a while, since their kernels still track connections.
#[derive(Debug, Default)]
pub struct PeerList {
    local: LocalNode,
    entries: BTreeMap<String, PeerEntry>,
    /// Since when each unresponsive peer has seemed dead. Gossip may still list these peers as members.
    dead_since: BTreeMap<String, Uptime>,
    has_changed: bool,
}

impl PeerList {
    /// Updates this node, and the peers from the list of members.
    pub fn update(&mut self, now: Uptime, local: LocalNode, members: &LiveMembers) {
        self.has_changed |= local != self.local;
        self.local = local;

        let mut present = BTreeSet::new();
        for (name, member) in members {
            // A member that has just started has no metadata yet.
            let is_unknown = member.meta.generation == 0 || self.dead_since.contains_key(name);
            if *name != self.local.node.name && !is_unknown && self.update_peer(member) {
                present.insert(name.as_str());
            }
        }

        for (name, entry) in &mut self.entries {
            let is_missing = !present.contains(name.as_str());
            entry.missing_since = is_missing.then(|| entry.missing_since.unwrap_or(now));

            let has_agent = members.get(name).is_some_and(|member| member.meta.has_forwarding_table);
            self.has_changed |= std::mem::replace(&mut entry.has_agent, has_agent) != has_agent;
        }
        self.forget_off_link_addresses(now);
        self.remove_where(|_, entry| entry.missing_since.is_some_and(|since| now >= since + ABSENCE_TIMEOUT));
    }

    /// Forgets peer addresses that have been outside this node's subnets for [`OFF_LINK_TIMEOUT`]. Packets for them
    /// would go to a router, which would route them by their VIP, back to a node that announces it.
    fn forget_off_link_addresses(&mut self, now: Uptime) {
        for entry in self.entries.values_mut() {
            let addresses = &mut entry.peer.addresses;
            if entry
                .off_link_since
                .is_some_and(|since| now >= since + OFF_LINK_TIMEOUT)
            {
                addresses.retain(|(link, _), ip| !self.local.is_off_link(*link, *ip));
                self.has_changed = true;
            }

            let is_off_link = addresses
                .iter()
                .any(|((link, _), ip)| self.local.is_off_link(*link, *ip));
            entry.off_link_since = is_off_link.then(|| entry.off_link_since.unwrap_or(now));
        }
        self.remove_where(|_, entry| entry.peer.addresses.is_empty());
    }

    /// Adds or updates a member's peer entry. Returns whether the member has an address on a shared subnet.
    fn update_peer(&mut self, member: &Member) -> bool {
        let name = &member.name;
        let meta = &member.meta;
        let mut peer = self.peer_on_shared_subnets(member);
        if peer.addresses.is_empty() {
            // The member's interface is down, or its kube-proxy doesn't work. It gets no new connections, but still
            // tracks its open ones.
            if let Some(entry) = self.entries.get_mut(name) {
                self.has_changed |= std::mem::take(&mut entry.peer.node.is_serving);

                // If the member still has a known address, only a netmask has changed, and kube-proxy still reaches its
                // Pods.
                let is_known = |subnet: &IpNet| entry.peer.addresses.values().any(|ip| *ip == subnet.addr());
                if peer.subnets.iter().any(is_known) {
                    // A peer that reaches this node through a router can't reply to queries.
                    let is_on_its_link =
                        |local: &IpNet| peer.subnets.iter().any(|subnet| subnet.contains(&local.addr()));
                    if entry.peer.subnets != peer.subnets
                        && !self.local.subnets.is_empty()
                        && !self.local.subnets.keys().any(is_on_its_link)
                    {
                        self.has_changed |= std::mem::take(&mut entry.peer.has_table);
                    }
                    entry.peer.subnets = peer.subnets;
                }
            }
            return false;
        }

        let has_agent = self.entries.get(name).is_some_and(|entry| entry.has_agent);
        let previous = self.entries.remove(name).map(|entry| entry.peer);
        peer.node = BackendNode {
            is_leaving: meta.is_leaving,
            is_excluded: meta.is_drained,
            ..BackendNode::new(name, true)
        };
        peer.number = previous
            .as_ref()
            .map_or_else(|| self.next_free_number(&peer.node), |peer| peer.number);
        // While an agent starts, its kernel keeps the table of the previous process.
        peer.has_table =
            meta.has_forwarding_table || (meta.is_starting && previous.as_ref().is_some_and(|peer| peer.has_table));
        peer.answers_probes = match &previous {
            Some(previous) if !meta.has_forwarding_table => previous.answers_probes,
            _ => meta.has_forwarding_table && meta.answers_probes,
        };

        peer.dead_hops.extend(previous.iter().flat_map(|peer| &peer.dead_hops));
        self.has_changed |= previous.as_ref() != Some(&peer);
        let entry = PeerEntry {
            peer,
            missing_since: None,
            has_agent,
            off_link_since: None,
        };
        self.entries.insert(name.clone(), entry);
        true
    }

    /// A peer with the addresses that the member has on this node's subnets.
    fn peer_on_shared_subnets(&self, member: &Member) -> ForwardingPeer {
        let mut peer = ForwardingPeer {
            subnets: member.meta.subnets.clone(),
            ..ForwardingPeer::default()
        };

        for subnet in &member.meta.subnets {
            let address = subnet.addr();
            let mut local_subnets = self.local.subnets.iter();
            let shared = local_subnets.find(|(local, _)| local.trunc() == subnet.trunc() && local.addr() != address);
            if let (Some((_, link)), Some(mac)) = (shared, member.meta.macs.get(&address)) {
                peer.addresses.entry((*link, Family::of(address))).or_insert(address);
                peer.macs.insert(*mac);
            }
        }
        peer
    }

    fn next_free_number(&self, node: &BackendNode) -> u32 {
        let first = u32::try_from(node.seed >> 33).unwrap_or(0) + 1;
        let is_free = |number: &u32| self.entries.values().all(|entry| entry.peer.number != *number);
        (first..=u32::MAX).find(is_free).unwrap_or(first)
    }

    /// Adopts the peers from the previous agent's table whose nodes are in `nodes` and aren't peers yet. Returns the
    /// names of the adopted peers.
    pub(crate) fn adopt<'a>(
        &mut self,
        now: Uptime,
        previous: &[ForwardingPeer],
        nodes: impl Iterator<Item = &'a String>,
    ) -> Vec<String> {
        let mut adopted = Vec::new();
        for name in nodes.take_while(|_| !previous.is_empty()) {
            let node = BackendNode {
                is_leaving: true,
                ..BackendNode::new(name, false)
            };
            if let Some(entry) = self.entries.get_mut(name) {
                // The peer's agent may be starting too, and may not have reported its table yet.
                let had_table = |peer: &ForwardingPeer| peer.number == entry.peer.number && peer.has_table;
                entry.peer.has_table |= previous.iter().any(had_table);
                entry.peer.answers_probes |= previous.iter().any(|peer| had_table(peer) && peer.answers_probes);
                continue;
            }

            let number = self.next_free_number(&node);
            let Some(peer) = previous.iter().find(|peer| peer.number == number) else {
                continue;
            };
            let mut peer = ForwardingPeer { node, ..peer.clone() };
            peer.addresses
                .retain(|(link, _), ip| !self.local.is_off_link(*link, *ip));
            if peer.addresses.is_empty() {
                continue;
            }

            let entry = PeerEntry {
                peer,
                missing_since: Some(now),
                has_agent: false,
                off_link_since: None,
            };
            self.entries.insert(name.clone(), entry);
            adopted.push(name.clone());
        }
        self.has_changed |= !previous.is_empty();
        adopted
    }

    /// Updates each peer's dead hops. `is_dead` gets the peer's name, a link, and the peer's address on that link.
    pub(crate) fn mark_dead_hops(&mut self, is_dead: impl Fn(&str, u32, IpAddr) -> bool) {
        for (name, PeerEntry { peer, .. }) in &mut self.entries {
            let dead = peer
                .addresses
                .iter()
                .filter(|((link, _), ip)| is_dead(name, *link, **ip))
                .map(|(hop, _)| *hop)
                .collect();
            self.has_changed |= std::mem::replace(&mut peer.dead_hops, dead) != peer.dead_hops;
        }
    }

    /// Updates which peers seem dead. New connections go to other nodes at once. Because the peer may be alive, packets
    /// of its open connections are still sent to it until `timeouts` expire. Their clients then get a reset.
    pub(crate) fn mark_dead(&mut self, now: Uptime, timeouts: DeadPeerTimeouts, is_dead: impl Fn(&str) -> bool) {
        self.dead_since.retain(|name, _| is_dead(name));
        for (name, PeerEntry { peer, .. }) in &mut self.entries {
            let seems_dead = is_dead(name);
            let since = seems_dead.then(|| *self.dead_since.entry(name.clone()).or_insert(now));
            let may_be_late = since.is_some_and(|since| now < since + timeouts.max_delay(&peer.node));

            self.has_changed |= (peer.seems_dead, peer.may_be_late) != (seems_dead, may_be_late);
            (peer.seems_dead, peer.may_be_late) = (seems_dead, may_be_late);
        }

        let dead_since = self.dead_since.clone();
        self.remove_where(|name, _| {
            dead_since
                .get(name)
                .is_some_and(|since| now >= *since + timeouts.removal)
        });
    }

    fn remove_where(&mut self, is_expired: impl Fn(&str, &PeerEntry) -> bool) {
        let count = self.entries.len();
        self.entries.retain(|name, entry| !is_expired(name, entry));
        self.has_changed |= self.entries.len() != count;
    }

    /// Whether anything has changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub const fn local(&self) -> &LocalNode {
        &self.local
    }

    pub fn get(&self, name: &str) -> Option<&ForwardingPeer> {
        self.entries.get(name).map(|entry| &entry.peer)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &ForwardingPeer> {
        self.entries.values().map(|entry| &entry.peer)
    }

    /// The peers that should reply to a probe. This excludes a peer whose agent reports that its link is down.
    pub(super) fn probeable_peers(&self) -> impl Iterator<Item = &ForwardingPeer> {
        self.entries
            .values()
            .take(MAX_PEERS)
            .filter(|entry| !entry.has_agent || entry.missing_since.is_none())
            .map(|entry| &entry.peer)
            .filter(|peer| peer.has_table && peer.answers_probes && !peer.seems_dead)
    }

    /// The numbers of the live peers whose table no running agent maintains.
    pub(super) fn agentless_peers(&self) -> BTreeSet<u32> {
        let entries = self
            .entries
            .values()
            .filter(|entry| !entry.has_agent && !entry.peer.seems_dead);
        entries.map(|entry| entry.peer.number).collect()
    }

    /// The nodes for the kernel's table.
    pub(super) fn nodes(&self) -> ForwardingNodes {
        let peers = self.iter().zip(0..).map(|(peer, rank)| ForwardingPeer {
            has_table: peer.has_table && rank < MAX_PEERS,
            ..peer.clone()
        });
        ForwardingNodes {
            local: self.local.node.clone(),
            peers: peers.collect(),
            links: self.local.links.clone(),
        }
    }

    /// When [`Self::mark_dead`] has to run again.
    pub(crate) fn next_dead_timeout(&self, now: Uptime, timeouts: DeadPeerTimeouts) -> Option<Uptime> {
        let deadlines = self.dead_since.iter().filter_map(|(name, since)| {
            let node = &self.get(name)?.node;
            Some([*since + timeouts.max_delay(node), *since + timeouts.removal])
        });
        deadlines.flatten().filter(|at| now < *at).min()
    }

    /// When the next peer without an agent, or off the link, is removed.
    pub(crate) fn next_removal(&self) -> Option<Uptime> {
        let missing = self.entries.values().filter_map(|entry| entry.missing_since);
        let off_link = self.entries.values().filter_map(|entry| entry.off_link_since);
        missing
            .map(|since| since + ABSENCE_TIMEOUT)
            .chain(off_link.map(|since| since + OFF_LINK_TIMEOUT))
            .min()
    }
}
