//! Tracks this node's *peers*: the nodes that share a subnet with it, and so can exchange DSR traffic with it. A *hop*
//! is the path to one peer over one link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::endpoint_slice::NodeNameHash;
use ipnet::IpNet;
use linux::neighbor::frame::Mac;
use liveness::gossip::{LiveMembers, Member};
use sha2::{Digest, Sha256};

/// How long a node stays a peer after its agent has gone. This must be shorter than the timeout of the elements in that
/// node's DSR table. Once those elements have expired, the node would reset clients' connections.
pub(crate) const ABSENCE_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a peer's address is kept once it is no longer in any of this node's subnets. This node may only have lost
/// its own address in a network reload. The timeout covers the reload, and the hold-down period after the address
/// returns.
pub(super) const OFF_LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of peers that packets are forwarded to. In a larger subnet, the remaining nodes serve only the
/// packets that they receive.
pub const MAX_PEERS: usize = 128;
/// How long a silent peer is assumed to be merely congested if its agent has stopped. After that, the node is assumed
/// to have shut down.
const MAX_QUEUE_DELAY: Duration = Duration::from_secs(1);
/// The default time after which a dead peer's connections are reset. It expires just in time for the client's TCP
/// retransmission at about 26 s, because the next retransmission comes only at 52 s.
const DEFAULT_RESET_AFTER: Duration = Duration::from_secs(20);
/// How long a silent peer is assumed to be merely paused, by default. This outlasts a VM's live migration. It expires
/// just in time for the client's TCP retransmission at about 13 s, because the next retransmission comes only at 26 s.
const DEFAULT_PAUSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The value of `--reset-after-seconds`, or its default. `None` if connections are never reset.
pub fn reset_timeout(seconds: Option<u16>) -> Option<Duration> {
    match seconds {
        None => Some(DEFAULT_RESET_AFTER),
        Some(0) => None,
        Some(seconds) => Some(Duration::from_secs(seconds.into())),
    }
}

/// How long open connections wait for a peer that seems dead.
#[derive(Clone, Copy, Debug)]
pub struct DeadPeerTimeouts {
    /// The timeout for ports that don't use DSR. It is shorter by default, because the VIP's dead owner served every
    /// connection to those ports, so all of their clients are waiting.
    pause: Duration,
    /// The timeout for ports that use DSR. When it expires, the node is removed from the peers.
    pub(super) removal: Duration,
}

impl DeadPeerTimeouts {
    pub fn from_setting(seconds: Option<u16>) -> Self {
        let removal = reset_timeout(seconds).map_or(ABSENCE_TIMEOUT, |after| after.min(ABSENCE_TIMEOUT));
        let pause = if seconds.is_none() {
            DEFAULT_PAUSE_TIMEOUT
        } else {
            removal
        };
        Self { pause, removal }
    }

    /// How long [`DsrPeer::may_be_late`] stays true after `node` has fallen silent.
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
    /// A digest of the node's name, so all nodes compute the same value. It determines the node's hash slots and its
    /// peer number.
    pub(super) seed: u64,
    /// Whether the node can take new connections: its interface is up, and its kube-proxy works.
    pub is_serving: bool,
    /// Whether a label or taint excludes the node from load balancing.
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

    /// The node's [peer number](DsrPeer::number), unless another node has it.
    pub(super) fn first_number(&self) -> u32 {
        u32::try_from(self.seed >> 33).unwrap_or(0) + 1
    }
}

/// A node that shares a subnet with this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DsrPeer {
    pub node: BackendNode,
    /// The peer's number in the kernel's table, never 0. It is derived from the node's name, so remembered flows stay
    /// valid when the agent restarts.
    pub number: u32,
    /// The peer's address on each link that it shares with this node, keyed by link index and IP family.
    pub addresses: BTreeMap<(u32, Family), IpAddr>,
    /// The subnets in which the peer can announce VIPs.
    pub subnets: BTreeSet<IpNet>,
    /// The MAC addresses that the peer sends from.
    pub macs: BTreeSet<Mac>,
    /// Whether the peer has a DSR table. With that table, a peer sends a forwarded packet back if it doesn't track the
    /// connection.
    pub has_table: bool,
    /// Whether the peer is unresponsive. It may still be alive.
    pub seems_dead: bool,
    /// Whether the peer has been silent for such a short time that a paused VM or a full queue could explain it.
    /// Implies `seems_dead`.
    pub may_be_late: bool,
    /// The (link, IP family) pairs on which the peer doesn't reply reliably.
    pub dead_hops: BTreeSet<(u32, Family)>,
}

impl DsrPeer {
    /// Whether packets can be forwarded to the peer within `subnet`, which is one of this node's subnets. Both nodes
    /// must use the same netmask for it.
    pub fn is_next_hop_in(&self, subnet: &IpNet) -> bool {
        self.has_table && self.subnets.iter().any(|own| own.trunc() == subnet.trunc())
    }

    pub(crate) fn answers_on(&self, link: u32, family: Family) -> bool {
        !self.seems_dead && !self.dead_hops.contains(&(link, family))
    }

    /// The indices of the links on which the peer is reachable in an IP family.
    pub(super) fn answering_links(&self, family: Family) -> impl Iterator<Item = u32> {
        let links = self.link_addresses(family).map(|(link, _)| link);
        links.filter(move |link| self.answers_on(*link, family))
    }

    /// The peer's addresses in an IP family, each with the index of its link.
    pub(crate) fn link_addresses(&self, family: Family) -> impl Iterator<Item = (u32, IpAddr)> {
        self.addresses
            .iter()
            .filter_map(move |(&(link, address_family), &ip)| (address_family == family).then_some((link, ip)))
    }
}

/// This node and its peers, as they are written to the kernel's DSR table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DsrNodes {
    pub local: BackendNode,
    /// Sorted by name.
    pub peers: Vec<DsrPeer>,
    /// The indices of the interfaces on which external clients reach this node. Pod interfaces are excluded.
    pub links: BTreeSet<u32>,
    /// This node's [Ethernet links](super::ethernet_links), on which it forwards the flows that it cannot serve.
    pub ethernet_links: BTreeSet<u32>,
    /// The links that admit only their own VIPs, by index and IP family.
    pub closed_links: BTreeSet<(u32, Family)>,
}

impl DsrNodes {
    /// The address for packets that arrived on a link that the peer isn't on. The peer would drop them on a closed link.
    pub(super) fn fallback_address(&self, peer: &DsrPeer, family: Family) -> Option<IpAddr> {
        let is_open = |(link, _): &(u32, IpAddr)| !self.closed_links.contains(&(*link, family));
        peer.link_addresses(family).find(is_open).map(|(_, address)| address)
    }
}

/// This node, with its subnets and links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    pub node: BackendNode,
    /// Maps each of this node's addresses, with its prefix length, to the index of its link.
    pub subnets: BTreeMap<IpNet, u32>,
    /// See [`DsrNodes::links`].
    pub links: BTreeSet<u32>,
    /// See [`DsrNodes::ethernet_links`].
    pub ethernet_links: BTreeSet<u32>,
}

impl LocalNode {
    fn has_address(&self, address: IpAddr) -> bool {
        self.subnets.keys().any(|subnet| subnet.addr() == address)
    }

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
    peer: DsrPeer,
    /// When the peer left the member list or lost its last address on a shared subnet. `None` while it is present.
    missing_since: Option<Uptime>,
    /// Whether a running agent maintains the peer's DSR table.
    has_agent: bool,
    /// When one of the peer's addresses fell outside this node's subnets. `None` if all of them are inside.
    off_link_since: Option<Uptime>,
}

/// This node and its peers. A node stays a peer for a while after its agent has gone, because its kernel still tracks
/// connections.
#[derive(Debug, Default)]
pub struct PeerList {
    local: LocalNode,
    /// See [`DsrNodes::closed_links`].
    closed_links: BTreeSet<(u32, Family)>,
    entries: BTreeMap<String, PeerEntry>,
    /// When each unresponsive peer started to seem dead. Gossip may still list these peers as members.
    dead_since: BTreeMap<String, Uptime>,
    has_changed: bool,
}

impl PeerList {
    /// Records this node's current state, and updates the peers from the gossip member list.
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
        self.forget_local_addresses();
        self.forget_off_link_addresses(now);
        self.remove_where(|_, entry| entry.missing_since.is_some_and(|since| now >= since + ABSENCE_TIMEOUT));
    }

    pub fn set_closed_links(&mut self, links: BTreeSet<(u32, Family)>) {
        self.has_changed |= links != self.closed_links;
        self.closed_links = links;
    }

    pub(super) const fn closed_links(&self) -> &BTreeSet<(u32, Family)> {
        &self.closed_links
    }

    /// Forgets peer addresses that now belong to this node, as after a DHCP server has swapped two leases.
    fn forget_local_addresses(&mut self) {
        for PeerEntry { peer, .. } in self.entries.values_mut() {
            let count = peer.addresses.len();
            peer.addresses.retain(|_, ip| !self.local.has_address(*ip));
            self.has_changed |= peer.addresses.len() != count;
        }
    }

    /// Forgets peer addresses that have been outside this node's subnets for [`OFF_LINK_TIMEOUT`]. A packet that is
    /// forwarded to one of those addresses would go to a router. Its destination IP is still the VIP, so the router
    /// would send it back to a node that announces the VIP.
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
            // The member's interface is down, or its kube-proxy doesn't work. The member gets no new connections, but
            // still tracks its open connections.
            if let Some(entry) = self.entries.get_mut(name) {
                self.has_changed |= std::mem::take(&mut entry.peer.node.is_serving);

                // If the member still has an address that this node knows, then only a netmask has changed, and
                // kube-proxy can still reach the member's Pods.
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

    /// Builds a peer from those of the member's addresses that are in this node's subnets.
    fn peer_on_shared_subnets(&self, member: &Member) -> DsrPeer {
        let mut peer = DsrPeer {
            subnets: member.meta.subnets.clone(),
            ..DsrPeer::default()
        };

        for subnet in &member.meta.subnets {
            let address = subnet.addr();
            if self.local.has_address(address) {
                continue;
            }

            let mut local_subnets = self.local.subnets.iter();
            let shared = local_subnets.find(|(local, _)| local.trunc() == subnet.trunc());
            if let (Some((_, link)), Some(mac)) = (shared, member.meta.macs.get(&address)) {
                peer.addresses.entry((*link, Family::of(address))).or_insert(address);
                peer.macs.insert(*mac);
            }
        }
        peer
    }

    fn next_free_number(&self, node: &BackendNode) -> u32 {
        let first = node.first_number();
        let is_free = |number: &u32| self.entries.values().all(|entry| entry.peer.number != *number);
        (first..=u32::MAX).find(is_free).unwrap_or(first)
    }

    /// Restores peers from the table that the previous agent left in the kernel. A peer is restored if its node is
    /// listed in `nodes` and isn't a peer yet. Returns the names of the restored peers.
    pub fn adopt<'a>(
        &mut self,
        now: Uptime,
        previous: &[DsrPeer],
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
                let had_table = |peer: &DsrPeer| peer.number == entry.peer.number && peer.has_table;
                entry.peer.has_table |= previous.iter().any(had_table);
                continue;
            }

            let number = self.next_free_number(&node);
            let Some(peer) = previous.iter().find(|peer| peer.number == number) else {
                continue;
            };
            let mut peer = DsrPeer { node, ..peer.clone() };
            peer.addresses
                .retain(|(link, _), ip| !self.local.is_off_link(*link, *ip) && !self.local.has_address(*ip));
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

    /// Updates the links on which each peer is unreachable. `is_dead` is called with the peer's name, a link index, and
    /// the peer's address on that link.
    pub fn mark_dead_hops(&mut self, is_dead: impl Fn(&str, u32, IpAddr) -> bool) {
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

    /// Updates which peers seem dead. A dead peer's share of new connections goes to other nodes at once. The peer may
    /// in fact be alive, so its open connections are still forwarded to it until `timeouts` expire. After that, their
    /// clients get a reset.
    pub fn mark_dead(&mut self, now: Uptime, timeouts: DeadPeerTimeouts, is_dead: impl Fn(&str) -> bool) {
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

    pub fn get(&self, name: &str) -> Option<&DsrPeer> {
        self.entries.get(name).map(|entry| &entry.peer)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &DsrPeer> {
        self.entries.values().map(|entry| &entry.peer)
    }

    /// The peers that should reply to a probe. This excludes a peer whose agent reports that its link is down.
    pub(super) fn probeable_peers(&self) -> impl Iterator<Item = &DsrPeer> {
        self.entries
            .values()
            .take(MAX_PEERS)
            .filter(|entry| !entry.has_agent || entry.missing_since.is_none())
            .map(|entry| &entry.peer)
            .filter(|peer| peer.has_table && !peer.seems_dead)
    }

    /// The numbers of the peers that are alive, but have no agent maintaining their DSR table.
    pub(super) fn agentless_peers(&self) -> BTreeSet<u32> {
        let entries = self
            .entries
            .values()
            .filter(|entry| !entry.has_agent && !entry.peer.seems_dead);
        entries.map(|entry| entry.peer.number).collect()
    }

    /// The nodes to write to the kernel's table. Peers beyond [`MAX_PEERS`] are treated as having no DSR table.
    pub(super) fn nodes(&self) -> DsrNodes {
        let peers = self.iter().zip(0..).map(|(peer, rank)| DsrPeer {
            has_table: peer.has_table && rank < MAX_PEERS,
            ..peer.clone()
        });
        DsrNodes {
            local: self.local.node.clone(),
            peers: peers.collect(),
            links: self.local.links.clone(),
            ethernet_links: self.local.ethernet_links.clone(),
            closed_links: self.closed_links.clone(),
        }
    }

    /// When [`Self::mark_dead`] has to run again.
    pub fn next_dead_timeout(&self, now: Uptime, timeouts: DeadPeerTimeouts) -> Option<Uptime> {
        let deadlines = self.dead_since.iter().filter_map(|(name, since)| {
            let node = &self.get(name)?.node;
            Some([*since + timeouts.max_delay(node), *since + timeouts.removal])
        });
        deadlines.flatten().filter(|at| now < *at).min()
    }

    /// The next time at which a peer or one of its addresses expires, because the peer is missing or the address is
    /// outside this node's subnets.
    pub fn next_removal(&self) -> Option<Uptime> {
        let missing = self.entries.values().filter_map(|entry| entry.missing_since);
        let off_link = self.entries.values().filter_map(|entry| entry.off_link_since);
        missing
            .map(|since| since + ABSENCE_TIMEOUT)
            .chain(off_link.map(|since| since + OFF_LINK_TIMEOUT))
            .min()
    }
}
