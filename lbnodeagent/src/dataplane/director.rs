//! Which node serves a connection: all nodes compute the same table, and forward packets by it.
//!
//! kube-proxy tracks a connection on the node that it was opened through. The packets of a local address arrive at one node, until another
//! one gets the address; those of a routed address arrive where routers send them, which changes with each next hop. If every node served
//! what it receives, connections would break with each of these changes.
//!
//! So a hash of the client's address and port selects one of [`SLOTS`] slots, and each slot has an order of nodes ([`order`]). New connections
//! go to its first node that can serve them, and so do their later packets, whichever node receives them. Answers go straight to the client.
//! A node that dies takes only the connections with it that it served itself.
//!
//! When nodes or Pods come and go, some slots get another first node, while their open connections stay where they are. A node therefore
//! returns packets of connections that it does not track, and the node that forwarded them tries the next one of the slot and remembers it. If
//! no node tracks the connection, kube-proxy tells the client. A node that seems dead is tried last for a while: it may be alive.
//!
//! The kernel alone handles packets, also without an agent. This module decides what the kernel has to know; time is an argument. [`nft`]
//! programs the kernel and reads its counters.

pub mod nft;
pub mod order;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::Family;
use decisions::placement::plan::{Announced, Reason, Verdict};
use decisions::placement::scope::Scope;
use decisions::placement::slice::{self, Usable};
use ipnet::IpNet;

use self::order::MOST_DEAD;
pub use self::order::{MOST_TRIED, Node, Nodes, Peer, SLOTS, Servers, WithPods};
use crate::dataplane::netfilter::table::{TCP, UDP};
use crate::liveness::members::{Living, Member};
use crate::vips::neighbor::frame::Mac;

/// Lifetime of the kernel's elements unless the agent renews them.
pub const TIMEOUT: Duration = Duration::from_mins(15);
/// Time after which they are renewed: a little before the agent checks everything anyway.
const REFRESH: Duration = Duration::from_secs(290);
/// Pause after the kernel has refused a change.
const RETRY: Duration = Duration::from_secs(20);
/// Pause after a change that could not be made yet.
const PUT_OFF: Duration = Duration::from_secs(1);
/// How long a node without an agent stays a peer: less than its kernel's elements last, since clients get resets from a node without them.
pub(crate) const ABSENCE: Duration = Duration::from_mins(5);
/// Peers that packets are forwarded to. On larger segments the others serve only what they receive.
pub const MOST_PEERS: usize = 128;
/// Ports of a VIP, and of all VIPs together. Authors of Services decide how many there are.
pub const MOST_PORTS: usize = crds::slim::MOST_PORTS;
const MOST_PORTS_OF_ALL: usize = 1 << 16;
/// Different [`Servers`] that the kernel knows. Other ports are served where their packets arrive.
const MOST_SETS: usize = 128;
/// Nodes in one slot of all sets and families. Each is [`SLOTS`] elements, which the kernel counts as the agent's memory.
const MOST_IN_SLOT: usize = 640;
/// Pods of this node that connections to a port of a VIP are spread over. If there are more, kube-proxy chooses among all Pods.
const MOST_OWN: usize = 32;
/// Pairs of a port and a Pod of this node, for a VIP and for all. For further ports kube-proxy chooses among all Pods.
const MOST_OWN_OF_VIP: usize = MOST_OWN_OF_ALL / 8;
const MOST_OWN_OF_ALL: usize = 1 << 15;
/// Names of nodes in the [`Servers`] of all ports of a Service, and in all different ones. Authors of EndpointSlices can invent names.
const MOST_NAMES: usize = 1 << 17;
/// EndpointSlices that are searched for a Service, counted again for each port.
const MOST_SEARCHES: usize = 1 << 14;
/// The number of no set: the port exceeds a limit, and is served where its packets arrive.
const NO_ROOM: u32 = 0;
/// In the number of a set: the port does not count, so that all connections of a client go to one node.
const BY_ADDRESS: u32 = 1 << 31;

/// A port of a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The number of its protocol: TCP or UDP.
    pub protocol: u8,
    /// The port.
    pub port: u16,
    /// Whether it is QUIC's. Only QUIC's first byte shows whether a datagram begins a connection.
    pub is_quic: bool,
    /// The number of its [`Servers`].
    pub servers: u32,
    /// This node's own Pods, each with its port. Empty if kube-proxy chooses the Pod.
    pub own: Box<[(IpAddr, u16)]>,
}

/// The kernel's data about an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vip {
    /// Its ports.
    pub ports: Box<[Port]>,
    /// The number of the peer that had the address before this node: it may track connections that no node of their slot does.
    pub former: Option<u32>,
}

/// A change of the kernel's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct News {
    /// Addresses that are new or have changed; all of them if `is_all`.
    pub new: BTreeMap<IpAddr, Vip>,
    /// The kernel's data about addresses that are gone or have changed.
    pub old: BTreeMap<IpAddr, Vip>,
    /// Whether to renew everything: the kernel's elements expire soon, or their state is unknown.
    pub is_all: bool,
    /// The families that have addresses.
    pub families: BTreeSet<Family>,
    /// The families that had addresses before. None if the kernel's state is unknown.
    pub families_before: Option<BTreeSet<Family>>,
    /// The nodes to exchange packets with.
    pub nodes: Arc<Nodes>,
    /// Whether they have changed.
    pub are_nodes_new: bool,
    /// Sets of nodes that are new, by number; all of them if `are_servers_all`.
    pub servers: BTreeMap<u32, Servers>,
    /// Whether the kernel has to forget all other sets.
    pub are_servers_all: bool,
    /// Living peers of a slot that are tried after its first node.
    pub tried: usize,
    /// The numbers of own Pods that ports have.
    pub counts: BTreeSet<usize>,
}

#[derive(Debug, PartialEq, Eq)]
struct KnownPeer {
    peer: Peer,
    /// Since when it is no member, or a member without an address on the segment.
    missed: Option<Duration>,
}

/// The last change of the kernel's table.
#[derive(Debug)]
struct Told {
    /// When all elements were last renewed.
    at: Duration,
    families: BTreeSet<Family>,
    nodes: Arc<Nodes>,
    tried: usize,
}

/// Sums over the ports of all VIPs, so that the change of one VIP needs no look at the others.
#[derive(Debug, Default)]
struct PortTotals {
    /// The number of ports, by their number of own Pods.
    by_own: BTreeMap<usize, usize>,
    without_room: usize,
}

impl PortTotals {
    fn add(&mut self, vip: &Vip) {
        for port in &vip.ports {
            *self.by_own.entry(port.own.len()).or_default() += 1;
            self.without_room += usize::from(port.servers == NO_ROOM);
        }
    }

    fn remove(&mut self, vip: &Vip) {
        for port in &vip.ports {
            self.by_own.entry(port.own.len()).and_modify(|ports| *ports -= 1);
            self.without_room -= usize::from(port.servers == NO_ROOM);
        }
        self.by_own.retain(|_, ports| *ports > 0);
    }

    fn ports(&self) -> usize {
        self.by_own.values().sum()
    }

    fn own_pods(&self) -> usize {
        self.by_own.iter().map(|(own, ports)| own * ports).sum()
    }
}

/// Decides on the kernel's table.
#[derive(Debug, Default)]
pub struct Director {
    known: BTreeMap<String, KnownPeer>,
    /// Peers that seem dead, though gossip may not have noticed, and since when.
    dead: BTreeMap<String, Duration>,
    this: Node,
    links: BTreeSet<u32>,
    vips: BTreeMap<IpAddr, Vip>,
    totals: PortTotals,
    /// The nodes that had the VIPs which have moved to this node.
    formers: BTreeMap<IpAddr, String>,
    /// The numbers of sets of nodes, and those that the kernel does not know yet.
    servers: BTreeMap<Servers, u32>,
    new_servers: BTreeMap<u32, Servers>,
    /// The size of all sets in `servers`.
    names: usize,
    /// The last number of a peer or of a set.
    last_number: u32,
    /// The kernel's data about VIPs that have changed since.
    changed: BTreeMap<IpAddr, Option<Vip>>,
    /// Whether the VIPs are known. Until then the kernel goes on with the table of the process before this one.
    is_decided: bool,
    are_nodes_news: bool,
    told: Option<Told>,
    is_answering: bool,
    failed_at: Option<Duration>,
    /// When a change could not be made yet.
    put_off_at: Option<Duration>,
}

impl Director {
    /// Updates this node: its name, whether it takes new connections, and its interfaces by which clients outside reach it.
    pub(crate) fn set_this(&mut self, name: &str, serves: bool, links: BTreeSet<u32>) {
        let this = Node::new(name, serves);
        self.are_nodes_news |= this != self.this || links != self.links;
        (self.this, self.links) = (this, links);
    }

    /// Updates the peers from the list of members. `own` are this node's subnets.
    pub fn meet(&mut self, now: Duration, this: &str, own: &BTreeSet<IpNet>, living: &Living) {
        let mut there = BTreeSet::new();
        for (name, member) in living.iter().filter(|(name, _)| *name != this) {
            // A member that has just started, or is of another version, has no data yet.
            if member.meta.generation == 0 || self.dead.contains_key(name) {
                continue;
            }
            let (addresses, macs) = near(own, member);
            if addresses.is_empty() {
                // An interface was down, or its kube-proxy does not work. It still tracks its connections.
                if let Some(known) = self.known.get_mut(name) {
                    self.are_nodes_news |= std::mem::take(&mut known.peer.node.serves);
                }
                continue;
            }
            there.insert(name.as_str());
            let known = self.known.remove(name);
            // While an agent starts, its kernel goes on with the table of the process before.
            let was_asked = known.as_ref().is_some_and(|known| known.peer.is_asked);
            let number = known.as_ref().map(|known| known.peer.number);
            let peer = Peer {
                node: Node::new(name, !member.meta.is_leaving && !member.meta.is_drained),
                number: number.unwrap_or_else(|| self.next_number()),
                addresses,
                macs,
                is_asked: member.meta.is_answering || (member.meta.is_starting && was_asked),
                seems_dead: false,
            };
            self.are_nodes_news |= known.is_none_or(|known| known.peer != peer);
            self.known.insert(name.clone(), KnownPeer { peer, missed: None });
        }
        for (name, known) in &mut self.known {
            known.missed = (!there.contains(name.as_str())).then(|| known.missed.unwrap_or(now));
        }
        self.remove(|_, known| known.missed.is_some_and(|at| now.saturating_sub(at) >= ABSENCE));
    }

    fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    /// Updates which peers seem dead. New connections go to others at once. Packets of open ones are still sent there for `patience`, if no
    /// other node tracks them, since the peer may be alive; then clients get a reset.
    pub(crate) fn give_up(&mut self, now: Duration, patience: Duration, is_dead: impl Fn(&str) -> bool) {
        self.dead.retain(|name, _| is_dead(name));
        for (name, known) in &mut self.known {
            let seems_dead = is_dead(name);
            if seems_dead {
                self.dead.entry(name.clone()).or_insert(now);
            }
            self.are_nodes_news |= std::mem::replace(&mut known.peer.seems_dead, seems_dead) != seems_dead;
        }
        let since = self.dead.clone();
        self.remove(|name, _| since.get(name).is_some_and(|at| now.saturating_sub(*at) >= patience));
    }

    /// Removes peers: the kernel sends nothing to them.
    fn remove(&mut self, is_over: impl Fn(&str, &KnownPeer) -> bool) {
        let count = self.known.len();
        self.known.retain(|name, known| !is_over(name, known));
        if self.known.len() == count {
            return;
        }
        self.are_nodes_news = true;
        let formers = self.formers.iter();
        let lost = formers.filter(|(_, node)| !self.known.contains_key(*node));
        for vip in lost.map(|(vip, _)| *vip).collect::<Vec<_>>() {
            self.formers.remove(&vip);
            self.set_former(vip, None);
        }
    }

    fn set_former(&mut self, vip: IpAddr, former: Option<u32>) {
        if let Some(known) = self.vips.get_mut(&vip).filter(|known| known.former != former) {
            self.changed.entry(vip).or_insert_with(|| Some(known.clone()));
            known.former = former;
        }
    }

    /// Updates the VIPs in `scope` from the decisions about them and from their ports, each with the nodes that serve it.
    pub fn decided<'a>(
        &mut self,
        scope: &Scope,
        verdicts: &BTreeMap<IpAddr, Verdict>,
        ports: impl Fn(IpAddr) -> Vec<ServedPort<'a>>,
    ) {
        self.is_decided = true;
        let mut before = scope.take(&mut self.vips);
        for vip in before.values() {
            self.totals.remove(vip);
        }
        let mut room = MOST_PORTS_OF_ALL.saturating_sub(self.totals.ports());
        let mut room_for_own = MOST_OWN_OF_ALL.saturating_sub(self.totals.own_pods());
        for (vip, verdict) in verdicts.iter().filter(|(_, verdict)| is_announced(verdict)) {
            let ports = ports(*vip).into_iter();
            let ports = ports.filter(|served| matches!(served.port.protocol, TCP | UDP));
            // Services on one VIP can have the same port until the allocator moves one. The kernel rejects a batch with both.
            let mut seen = BTreeSet::new();
            let mut ports: Box<[Port]> = ports
                .filter(|served| seen.insert((served.port.protocol, served.port.port)))
                .take(room.min(MOST_PORTS))
                .map(|served| self.port(served))
                .collect();
            if ports.is_empty() {
                continue;
            }
            room = room.saturating_sub(ports.len());
            room_for_own -= limit_own(&mut ports, room_for_own.min(MOST_OWN_OF_VIP));
            let was = before.remove(vip);
            if !matches!(verdict, Verdict::Local(_) | Verdict::Unclear(_)) {
                self.formers.remove(vip);
            }
            let former = was.as_ref().and_then(|was| was.former);
            let former = former.filter(|_| self.formers.contains_key(vip));
            let is = Vip { ports, former };
            if was.as_ref() != Some(&is) {
                self.changed.entry(*vip).or_insert(was);
            }
            self.totals.add(&is);
            self.vips.insert(*vip, is);
        }
        self.are_gone(before);
    }

    fn port(&mut self, served: ServedPort) -> Port {
        let ServedPort { port, servers, own } = served;
        Port {
            protocol: port.protocol,
            port: port.port,
            is_quic: is_quic(port),
            servers: servers.map_or(NO_ROOM, |servers| self.number_of(servers)),
            own: own.into(),
        }
    }

    /// The number of a set of nodes, which may be new.
    fn number_of(&mut self, servers: Servers) -> u32 {
        if let Some(number) = self.servers.get(&servers) {
            return *number;
        }
        if self.names + servers.size() > MOST_NAMES {
            return NO_ROOM;
        }
        self.names += servers.size();
        let flag = if servers.is_sticky { BY_ADDRESS } else { 0 };
        let number = self.next_number() | flag;
        self.new_servers.insert(number, servers.clone());
        self.servers.insert(servers, number);
        number
    }

    /// The ports of all VIPs.
    fn ports(&self) -> impl Iterator<Item = &Port> {
        self.vips.values().flat_map(|vip| &vip.ports)
    }

    fn are_gone(&mut self, vips: BTreeMap<IpAddr, Vip>) {
        for (vip, was) in vips {
            self.formers.remove(&vip);
            self.changed.entry(vip).or_insert(Some(was));
        }
    }

    /// Notes that a VIP has moved here from a living node.
    pub(crate) fn take_over(&mut self, vip: IpAddr, node: &str) {
        let peer = self.known.get(node).map(|known| &known.peer);
        if let Some(number) = peer.filter(|peer| !peer.seems_dead).map(|peer| peer.number)
            && self.vips.contains_key(&vip)
        {
            self.formers.insert(vip, node.to_owned());
            self.set_former(vip, Some(number));
        }
    }

    /// Removes all VIPs.
    pub fn clear(&mut self) {
        self.is_decided = true;
        self.totals = PortTotals::default();
        let vips = std::mem::take(&mut self.vips);
        self.are_gone(vips);
    }

    /// The nodes on this segment, this one included.
    pub fn near(&self) -> BTreeSet<slice::NodeId> {
        let peers = self.known.values().map(|known| &known.peer.node);
        peers.chain([&self.this]).filter_map(|node| node.id).collect()
    }

    /// Whether peers may forward packets to this node: its kernel returns those that are not its own.
    pub const fn is_answering(&self) -> bool {
        self.is_answering
    }

    /// Whether the kernel knows the nodes of every port, so that packets reach a Pod whichever node receives them.
    pub(crate) fn is_complete(&self) -> bool {
        // Elections know by themselves which VIPs exceed MOST_PORTS.
        let has_room = self.totals.ports() < MOST_PORTS_OF_ALL && self.totals.without_room == 0;
        self.is_answering && has_room && self.servers.len() <= MOST_SETS && self.known.len() <= MOST_PEERS
    }

    /// Whether the kernel's table may have to change.
    fn has_news(&self, now: Duration) -> bool {
        let is_pausing = self.failed_at.is_some_and(|at| now.saturating_sub(at) < RETRY);
        let is_put_off = self.put_off_at.is_some_and(|at| now.saturating_sub(at) < PUT_OFF);
        let is_news =
            self.are_nodes_news || !self.changed.is_empty() || self.told.is_none() || self.is_refresh_due(now);
        self.is_decided && !is_pausing && !is_put_off && is_news
    }

    fn is_refresh_due(&self, now: Duration) -> bool {
        let told = self.told.as_ref().filter(|told| !told.families.is_empty());
        told.is_some_and(|told| now.saturating_sub(told.at) >= REFRESH)
    }

    /// The next change of the kernel's table, if any. The table of a process before this one is replaced.
    pub fn news(&mut self, now: Duration) -> Option<News> {
        if !self.has_news(now) {
            return None;
        }
        let is_all = self.told.is_none() || self.is_refresh_due(now);
        // IPv4 comes first.
        let ends = [self.vips.first_key_value(), self.vips.last_key_value()];
        let mut news = News {
            is_all,
            families: ends.into_iter().flatten().map(|(vip, _)| Family::of(*vip)).collect(),
            ..News::default()
        };
        let changed = std::mem::take(&mut self.changed);
        if is_all {
            news.new.clone_from(&self.vips);
        } else {
            for (vip, was) in changed {
                let is = self.vips.get(&vip);
                if is != was.as_ref() {
                    news.new.extend(is.map(|is| (vip, is.clone())));
                    news.old.extend(was.map(|was| (vip, was)));
                }
            }
        }
        self.are_nodes_news = false;
        let before = self.told.as_ref();
        let nodes = self.nodes();
        news.are_nodes_new = before.is_none_or(|told| *told.nodes != nodes);
        news.nodes = Arc::new(nodes);
        news.families_before = before.map(|told| told.families.clone());
        if !news.is_all && news.new.is_empty() && news.old.is_empty() && !news.are_nodes_new {
            return None;
        }
        news.counts = self.totals.by_own.range(1..).map(|(own, _)| *own).collect();
        let is_new_family = news.families_before.as_ref() != Some(&news.families);
        news.servers = std::mem::take(&mut self.new_servers);
        news.tried = before.map_or(MOST_TRIED, |told| told.tried);
        let is_too_deep = news.tried > 1 && self.in_slot(&news, news.tried) > MOST_IN_SLOT;
        let is_crowded = self.servers.len() > MOST_SETS || self.names > MOST_NAMES / 2 || is_too_deep;
        news.are_servers_all = news.is_all || news.are_nodes_new || is_new_family || is_crowded;
        if news.are_servers_all {
            news.servers = self.used_servers();
            // Leave room for new sets, so that not every change replaces all.
            let fits = |tried: &usize| self.in_slot(&news, *tried) <= MOST_IN_SLOT * 4 / 5;
            news.tried = (1..=MOST_TRIED).rfind(fits).unwrap_or(1);
        }
        let renewed = self.told.as_ref().filter(|_| !is_all);
        let renewed = renewed.filter(|told| !told.families.is_empty());
        self.told = Some(Told {
            at: renewed.map_or(now, |told| told.at),
            families: news.families.clone(),
            nodes: news.nodes.clone(),
            tried: news.tried,
        });
        Some(news)
    }

    /// Nodes in one slot of all sets and families, at most, if so many peers are tried after the first.
    fn in_slot(&self, news: &News, tried: usize) -> usize {
        let peers = &news.nodes.peers;
        let dead = peers.iter().filter(|peer| peer.seems_dead).take(MOST_DEAD).count();
        let most = peers.len().min(1 + tried + dead);
        let sets = self.servers.keys().take(MOST_SETS);
        let counts = sets.map(|servers| servers.count().map_or(most, |count| count.min(most)));
        counts.sum::<usize>() * news.families.len()
    }

    /// The sets of nodes that serve a port. Forgets the others.
    fn used_servers(&mut self) -> BTreeMap<u32, Servers> {
        let used: BTreeSet<u32> = self.ports().map(|port| port.servers).collect();
        self.servers.retain(|_, number| used.contains(number));
        self.names = self.servers.keys().map(Servers::size).sum();
        let servers = self.servers.iter().take(MOST_SETS);
        servers.map(|(servers, number)| (*number, servers.clone())).collect()
    }

    fn nodes(&self) -> Nodes {
        if self.vips.is_empty() {
            return Nodes::default();
        }
        let peers = self.known.values().zip(0..).map(|(known, number)| Peer {
            is_asked: known.peer.is_asked && number < MOST_PEERS,
            ..known.peer.clone()
        });
        Nodes {
            this: self.this.clone(),
            peers: peers.collect(),
            links: self.links.clone(),
        }
    }

    /// Notes that the kernel has made the last change.
    pub fn told(&mut self) {
        self.is_answering = self.told.as_ref().is_some_and(|told| !told.families.is_empty());
        self.failed_at = None;
    }

    /// Notes that the last change could not be made yet. The next turn after a moment tries again.
    pub(crate) fn not_now(&mut self, now: Duration) {
        self.told = None;
        self.is_answering = false;
        self.put_off_at = Some(now);
    }

    /// Notes that the kernel has refused the last change. Returns whether it had accepted the one before.
    pub fn failed(&mut self, now: Duration) -> bool {
        self.told = None;
        self.is_answering = false;
        self.failed_at.replace(now).is_none()
    }

    /// How long until the next change may be due. `patience` is that of [`Self::give_up`].
    pub(crate) fn wake_in(&self, now: Duration, patience: Duration) -> Option<Duration> {
        let retry = self.failed_at.map(|at| at + RETRY);
        let told = self.told.as_ref().filter(|_| self.is_answering);
        let refresh = told.map(|told| told.at + REFRESH);
        let missed = self.known.values().filter_map(|known| known.missed);
        let dead = self.dead.iter().filter(|(name, _)| self.known.contains_key(*name));
        let ends = missed.map(|at| at + ABSENCE).chain(dead.map(|(_, at)| *at + patience));
        let ends = ends.filter(|_| self.is_answering);
        let all = retry.into_iter().chain(refresh).chain(ends);
        all.map(|at| at.saturating_sub(now)).min()
    }
}

/// Leaves the choice of a Pod to kube-proxy for ports whose own Pods exceed `room`. Returns how many own Pods remain.
fn limit_own(ports: &mut [Port], room: usize) -> usize {
    let mut kept = 0;
    for port in ports {
        if kept + port.own.len() > room {
            port.own = Box::default();
        }
        kept += port.own.len();
    }
    kept
}

/// A port of a VIP, as it is decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedPort<'a> {
    /// The port.
    pub port: &'a slice::Port,
    /// The nodes that serve it. None if its Service has too many ports and endpoints.
    pub servers: Option<Servers>,
    /// This node's own Pods, each with its port, if connections are to go to them rather than to any Pod.
    pub own: Vec<(IpAddr, u16)>,
}

/// The ports of a Service for one of its VIPs, each with the nodes that serve it. `this` is this node. If a Pod is on none of the nodes in
/// `near`, kube-proxy passes connections on to any Pod, so that each gets its share.
pub fn serve<'a>(
    service: &'a Announced,
    vip: IpAddr,
    slices: &[&Usable],
    this: Option<slice::NodeId>,
    near: &BTreeSet<slice::NodeId>,
) -> Vec<ServedPort<'a>> {
    // Only kube-proxy knows which client belongs to which Pod, and which clients are allowed.
    let is_translated = !service.is_traffic_local
        && !service.is_sticky
        && !service.is_restricted
        && slices.iter().all(|slice| slice.is_whole);
    // Nearly always, all ports have the same slices. There may be thousands of ports and of endpoints.
    let mut last: Option<OfSlices> = None;
    let (mut searches, mut names) = (0, 0);
    let mut serve = |port: &'a slice::Port| {
        searches += slices.len();
        if searches > MOST_SEARCHES || names > MOST_NAMES {
            let (servers, own) = (None, Vec::new());
            return ServedPort { port, servers, own };
        }
        let is_port = |there: &&slice::Port| there.name == port.name && there.protocol == port.protocol;
        // Of a slice with many ports not all are kept.
        let number = |slice: &Usable| {
            let number = slice.ports.iter().find(is_port).map(|there| there.port);
            number.or_else(|| (!slice.is_whole).then_some(port.port))
        };
        let (of_port, numbers): (Vec<&Usable>, Vec<u16>) =
            slices.iter().filter_map(|slice| Some((*slice, number(slice)?))).unzip();
        let is_same = |known: &[&Usable]| {
            known.len() == of_port.len()
                && known
                    .iter()
                    .zip(&of_port)
                    .all(|(one, other)| std::ptr::eq(*one, *other))
        };
        if !last.as_ref().is_some_and(|last| is_same(&last.slices)) {
            let of_family = |place: &&slice::Place| Family::of(place.address) == Family::of(vip);
            let places = || {
                of_port
                    .iter()
                    .flat_map(|slice| slice.endpoints.iter().filter(of_family))
            };
            let has_own = is_translated && places().all(|place| place.node.is_some_and(|node| near.contains(&node)));
            let has_nodes = service.is_traffic_local || (has_own && places().any(|place| place.is_ready));
            let is_own = |place: &&slice::Place| has_own && place.is_ready && place.node == this;
            let own = of_port.iter().enumerate().flat_map(|(at, slice)| {
                let own = slice.endpoints.iter().filter(of_family).filter(is_own);
                own.map(move |place| (at, place.address))
            });
            let own: Vec<(usize, IpAddr)> = own.take(MOST_OWN + 1).collect();
            let servers = Servers {
                with_pods: has_nodes.then(|| with_pods(places, &of_port)),
                is_sticky: service.is_sticky,
            };
            last = Some(OfSlices {
                slices: of_port,
                servers,
                own: if own.len() > MOST_OWN { Vec::new() } else { own },
            });
        }
        names += last.as_ref().map_or(0, |last| last.servers.size());
        let last = last.as_ref().filter(|_| names <= MOST_NAMES);
        let own = last.iter().flat_map(|last| &last.own);
        ServedPort {
            port,
            servers: last.map(|last| last.servers.clone()),
            own: own.filter_map(|(at, pod)| Some((*pod, *numbers.get(*at)?))).collect(),
        }
    };
    service.ports.iter().take(MOST_PORTS).map(&mut serve).collect()
}

/// Nodes and own Pods that serve the ports with these slices.
struct OfSlices<'a> {
    slices: Vec<&'a Usable>,
    servers: Servers,
    /// This node's own Pods, each with the number of its slice.
    own: Vec<(usize, IpAddr)>,
}

/// The nodes with Pods of a port. As with kube-proxy, terminating ones serve if none is ready.
fn with_pods<'a, I: Iterator<Item = &'a slice::Place>>(places: impl Fn() -> I, slices: &[&Usable]) -> WithPods {
    let is_any_ready = places().any(|place| place.is_ready);
    let mut pods = WithPods::default();
    for place in places() {
        let Some(node) = place.node else { continue };
        if place.is_ready || !is_any_ready {
            *pods.ready.entry(node).or_default() += 1;
        } else {
            pods.others.insert(node);
        }
    }
    for slice in slices {
        // Of a slice with many endpoints not all are kept, but all of their nodes.
        if !slice.is_whole {
            let nodes = if is_any_ready { &slice.ready } else { &slice.serving };
            nodes.iter().for_each(|node| _ = pods.ready.entry(*node).or_insert(1));
        }
        pods.others.extend(&slice.resting);
    }
    pods.others.retain(|node| !pods.ready.contains_key(node));
    pods
}

/// A member's IP and Ethernet addresses on segments of this node.
fn near(own: &BTreeSet<IpNet>, member: &Member) -> (BTreeMap<Family, IpAddr>, BTreeSet<Mac>) {
    let mut addresses = BTreeMap::new();
    let mut macs = BTreeSet::new();
    let is_near = |net: &&IpNet| {
        own.iter()
            .any(|own| own.trunc() == net.trunc() && own.addr() != net.addr())
    };
    for address in member.meta.subnets.iter().filter(is_near).map(IpNet::addr) {
        if let Some(mac) = member.meta.macs.get(&address) {
            addresses.entry(Family::of(address)).or_insert(address);
            macs.insert(*mac);
        }
    }
    (addresses, macs)
}

/// Whether an address is for Services. Also a node that no longer announces it, or is cut off, tracks connections of it.
const fn is_announced(verdict: &Verdict) -> bool {
    !matches!(verdict, Verdict::Taken(..) | Verdict::Nobody(Reason::InUse(_)))
}

/// Whether a port is QUIC's, by its number (HTTP/3) or its name.
fn is_quic(port: &slice::Port) -> bool {
    /// The port of HTTP/3.
    const HTTPS: u16 = 443;
    let is_named = port.name.split('-').any(|word| matches!(word, "quic" | "http3" | "h3"));
    port.protocol == UDP && (port.port == HTTPS || is_named)
}

#[cfg(test)]
mod tests;
