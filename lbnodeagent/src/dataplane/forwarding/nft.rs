//! The table `purelb-flows` in `nf_tables`: its sets, their elements, and its counters. `rules` has its chains.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::evidence::Hop;
use super::rules::{self, Rules};
use super::{TableUpdate, Vip, slots};
use crate::dataplane::netfilter::table::{
    CLASS, ETHERNET, INTERFACE, MARK, PORT, PROTOCOL, Set, Table, element, joined, octets, pods_of, port,
};
use crate::dataplane::netfilter::{
    Batch, GET_ELEMENTS, GET_OBJECT, GET_RULE, attribute, attributes, find, list, number, protocol,
};

/// Its name is that of earlier releases: whichever agent starts on a node replaces the table of the one before.
const TABLE: &[u8] = b"purelb-flows\0";
/// A counter that names the layout. An agent keeps the remembered flows of a table with its own layout, and replaces any other table.
const LAYOUT: &[u8] = b"layout-2\0";

// Sets that the agent fills.

/// A port of a VIP: the number of its backends.
pub(super) const SERVICES: &[u8] = b"services\0";
/// The UDP ports of VIPs that are QUIC's.
pub(super) const QUIC: &[u8] = b"quic\0";
/// A port of a VIP and an index: a Pod of this node.
pub(super) const PODS: &[u8] = b"pods\0";
/// A VIP: the peer that had it before this node.
pub(super) const FORMER: &[u8] = b"former\0";
/// VIPs whose packets have only just begun to arrive here.
pub(super) const MOVED: &[u8] = b"moved\0";
/// Backends and a slot: the peer that gets new connections. The slots of this node are missing.
pub(super) const FIRST: &[u8] = b"first\0";
/// An Ethernet address: its peer.
pub(super) const PEERS: &[u8] = b"peers\0";
/// The keys of that map. Older kernels cannot test whether a map has a key.
pub(super) const SENDERS: &[u8] = b"senders\0";
/// A link and a peer: the peer's address there.
pub(super) const HOPS: &[u8] = b"hops\0";
/// A peer: its address on any link.
pub(super) const NODES: &[u8] = b"nodes\0";
/// Peers that do not seem dead.
pub(super) const ALIVE: &[u8] = b"alive\0";
/// The hops to these peers.
pub(super) const NEAR: &[u8] = b"near\0";
/// The hops among them that have passed their last probe.
pub(super) const VERIFIED: &[u8] = b"verified\0";
/// Peers whose probes do not come back.
pub(super) const UNREACHABLE_PEERS: &[u8] = b"unreachable-peers\0";
/// A peer, or 0: the next peer to query for a flow.
pub(super) const NEXT: &[u8] = b"next\0";
/// The interfaces by which clients outside arrive.
pub(super) const LINKS: &[u8] = b"links\0";

const VIP_SETS: [&[u8]; 5] = [SERVICES, QUIC, PODS, FORMER, MOVED];

// Sets that packets fill.

/// A forwarded flow: its peer.
pub(super) const FLOWS: &[u8] = b"flows\0";
/// The same for a connection whose handshake is not complete, so that a SYN flood does not displace open ones.
pub(super) const PENDING: &[u8] = b"pending\0";
/// A connection that this node serves in place of a peer, until its handshake is complete: the reason.
pub(super) const KEPT: &[u8] = b"kept\0";
/// Pending connections that are random samples.
pub(super) const SAMPLES: &[u8] = b"samples\0";
/// Flows for which peers are being queried.
pub(super) const SEARCHES: &[u8] = b"searches\0";
/// A sticky client and a port of a VIP: its peer, or 0 for this node.
pub(super) const CLIENTS: &[u8] = b"clients\0";
/// Clients whose connections this node serves, because a peer did not answer one of them.
pub(super) const FALLBACKS: &[u8] = b"fallbacks\0";
/// Hops over which a connection has completed a moment ago. Peer 0 stands for any hop of the link.
pub(super) const PROVEN: &[u8] = b"proven\0";
/// Hops over which a connection is on trial.
pub(super) const TRIALS: &[u8] = b"trials\0";
/// A packet of a probe that has returned: 1 if its DSCP is intact.
pub(super) const ECHOES: &[u8] = b"echoes\0";

/// Remembered flows of a family. Further TCP connections are found by their slot and by queries; further UDP flows are served here.
pub const MAX_FLOWS: u32 = 1 << 17;
/// Elements of each other set that packets fill.
const MAX_ELEMENTS: u32 = 1 << 16;
/// How long an idle flow is remembered: longer than connection tracking keeps a UDP flow.
const FLOW_TIMEOUT: Duration = Duration::from_mins(3);
/// The longest `timeoutSeconds` of session affinity.
const CLIENT_TIMEOUT: Duration = Duration::from_hours(24);
/// Longer than any client waits until it repeats a SYN.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a completed connection counts as evidence for its hop, and a failed trial against it.
const PROOF_TIMEOUT: Duration = Duration::from_secs(5);
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(10);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// A counter of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Counter {
    /// Packets forwarded to a peer.
    Sent,
    /// Queries for a flow.
    Asked,
    /// Answers of peers that track a flow.
    Learned,
    /// Packets that this node returned, and queries that it answered.
    Answered,
    /// Packets whose connection no node tracks.
    Given,
    /// Packets dropped because there were too many.
    Limited,
    /// Forwarded connections whose handshake is complete.
    Completed,
    /// Connections that completed on this node after their forwarded SYN got no answer.
    Rescued,
    /// Repeated SYNs that this node cannot serve.
    Unanswered,
    /// Connections forwarded as random samples.
    Sampled,
    /// Samples whose handshake is complete.
    SampledCompleted,
    /// Connections that this node serves because their hop has no recent success.
    Held,
    /// Held connections whose handshake is complete.
    HeldCompleted,
    /// Connections with a helper that this node cannot serve.
    Helped,
    /// Datagrams of unknown flows for which peers were queried.
    Searched,
    /// Such searches that have come to an end.
    Resolved,
}

impl Counter {
    /// All counters, with their names in the kernel.
    const NAMES: [(Self, &str); 16] = [
        (Self::Sent, "sent"),
        (Self::Asked, "asked"),
        (Self::Learned, "learned"),
        (Self::Answered, "answered"),
        (Self::Given, "given"),
        (Self::Limited, "limited"),
        (Self::Completed, "completed"),
        (Self::Rescued, "rescued"),
        (Self::Unanswered, "unanswered"),
        (Self::Sampled, "sampled"),
        (Self::SampledCompleted, "sampled-completed"),
        (Self::Held, "held"),
        (Self::HeldCompleted, "held-completed"),
        (Self::Helped, "helped"),
        (Self::Searched, "searched"),
        (Self::Resolved, "resolved"),
    ];

    /// Its name in the kernel and in metrics.
    pub fn name(self) -> &'static str {
        let found = Self::NAMES.iter().find(|(counter, _)| *counter == self);
        found.map_or("", |(_, name)| name)
    }

    pub(super) fn c_name(self) -> Vec<u8> {
        [self.name().as_bytes(), b"\0"].concat()
    }
}

/// Values of counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts(BTreeMap<Counter, u64>);

impl Counts {
    /// The value of a counter.
    pub fn get(&self, counter: Counter) -> u64 {
        self.0.get(&counter).copied().unwrap_or(0)
    }

    /// All counters with their values.
    pub fn iter(&self) -> impl Iterator<Item = (Counter, u64)> {
        self.0.iter().map(|(counter, value)| (*counter, *value))
    }

    /// The increase of each counter. A new table counts from 0.
    pub(super) fn since(&self, before: &Self) -> impl Iterator<Item = (Counter, u64)> {
        let all = self.iter();
        all.map(|(counter, value)| (counter, value.checked_sub(before.get(counter)).unwrap_or(value)))
    }
}

impl FromIterator<(Counter, u64)> for Counts {
    /// Adds up the values of each counter.
    fn from_iter<I: IntoIterator<Item = (Counter, u64)>>(values: I) -> Self {
        let mut counts = Self::default();
        for (counter, value) in values {
            *counts.0.entry(counter).or_default() += value;
        }
        counts
    }
}

/// Applies an update; the elements of addresses last for `timeout`. `marks` are the bits by which kube-proxy masquerades: without them it
/// chooses the Pods. The kernel does all of it or nothing.
///
/// # Errors
/// If the right to do so, or a part of `nf_tables`, is missing; or if another program has changed the table.
pub fn apply(update: &TableUpdate, marks: impl Fn(Family) -> Option<u32>, timeout: Duration) -> io::Result<()> {
    let commit = |reusable: &[Family]| {
        let mut batch = Batch::new();
        for family in [Family::V4, Family::V6] {
            let writer = TableWriter {
                table: Table { name: TABLE, family },
                update,
                timeout,
                mark: Some(family).filter(|_| !update.own_counts.is_empty()).and_then(&marks),
            };
            writer.write(&mut batch, reusable.contains(&family));
        }
        batch.commit()
    };

    let unknown = update.families.iter().filter(|_| update.families_before.is_none());
    let reusable: Vec<Family> = unknown
        .copied()
        .filter(|family| read_counters(*family).is_some())
        .collect();
    match commit(&reusable) {
        Err(_) if !reusable.is_empty() => commit(&[]),
        result => result,
    }
}

/// The counters of each family whose table is in the kernel, with its rules.
pub fn read() -> BTreeMap<Family, Counts> {
    let has_rules = |family: &Family| {
        let mut has_rules = false;
        let chain = [attribute(1, TABLE), attribute(2, rules::PREROUTING)];
        // A failed listing proves no loss.
        list(GET_RULE, protocol(*family), &chain, |_| has_rules = true).map_or(true, |()| has_rules)
    };
    let families = [Family::V4, Family::V6].into_iter().filter(has_rules);
    families
        .filter_map(|family| Some((family, read_counters(family)?)))
        .collect()
}

/// None unless the table has this layout.
fn read_counters(family: Family) -> Option<Counts> {
    let (mut values, mut has_layout) = (Vec::new(), false);
    let read = |object: &[u8]| {
        let name = find(object, &[2]).filter(|_| find(object, &[1]) == Some(TABLE));
        has_layout |= name == Some(LAYOUT);

        let name = name.and_then(|name| name.strip_suffix(b"\0"));
        let counter = Counter::NAMES.iter().find(|(_, known)| Some(known.as_bytes()) == name);
        let packets = find(object, &[4, 2]).and_then(|value| value.try_into().ok());
        values.extend(
            counter
                .map(|(counter, _)| *counter)
                .zip(packets.map(u64::from_be_bytes)),
        );
    };
    list(GET_OBJECT, protocol(family), &[attribute(1, TABLE)], read).ok()?;
    has_layout.then(|| values.into_iter().collect())
}

/// The keys in [`ECHOES`], and whether the DSCP of each packet was intact.
pub(super) fn read_echoes() -> io::Result<BTreeMap<(Family, Vec<u8>), bool>> {
    let mut echoes = BTreeMap::new();
    for family in [Family::V4, Family::V6] {
        let read = |message: &[u8]| {
            for (_, element) in attributes(find(message, &[3]).unwrap_or_default()) {
                let is_intact = find(element, &[2, 1]).and_then(number) == Some(1);
                echoes.extend(find(element, &[1, 1]).map(|key| ((family, key.to_vec()), is_intact)));
            }
        };
        match list(
            GET_ELEMENTS,
            protocol(family),
            &[attribute(1, TABLE), attribute(2, ECHOES)],
            read,
        ) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(echoes)
}

/// The elements of a set or map.
type Elements = (&'static [u8], Vec<Vec<u8>>);

/// Writes the table of one family.
struct TableWriter<'a> {
    table: Table,
    update: &'a TableUpdate,
    timeout: Duration,
    mark: Option<u32>,
}

impl TableWriter<'_> {
    fn write(&self, batch: &mut Batch, is_reusable: bool) {
        let family = self.table.family;
        let had = self
            .update
            .families_before
            .as_ref()
            .map(|before| before.contains(&family));
        match (had, self.update.families.contains(&family)) {
            (Some(false), false) => {}
            (Some(true), true) => self.fill(batch, self.update.is_complete),
            (_, false) => self.table.delete(batch),
            (_, true) => {
                if is_reusable {
                    self.table.clear_rules(batch);
                } else {
                    self.table.delete(batch);
                    self.create(batch);
                }
                Rules::new(self.table, batch).write_fixed_chains();
                self.fill(batch, true);
            }
        }
    }

    fn create(&self, batch: &mut Batch) {
        self.table.create(batch);
        for (set, number) in self.sets().into_iter().zip(1..) {
            self.table.set(batch, &Set { number, ..set });
        }
        self.table.counter(batch, LAYOUT);
        for (counter, _) in Counter::NAMES {
            self.table.counter(batch, &counter.c_name());
        }
        Rules::new(self.table, batch).create_chains();
    }

    fn sets(&self) -> [Set; 26] {
        let address @ (ip, length) = self.table.address();
        let class = (CLASS, 4);
        let service = (joined(&[ip, PROTOCOL, PORT]), length + 8);
        let hop = (joined(&[INTERFACE, CLASS]), 8);
        let flow = (joined(&[ip, PORT, ip, PROTOCOL, PORT]), 2 * length + 12);
        let client = (joined(&[ip, ip, PROTOCOL, PORT]), 2 * length + 8);
        let echo = (joined(&[INTERFACE, CLASS, PORT]), 12);
        let (pod, place) = self.table.of_pods();

        let set = |name, key, value, timeout, room| Set {
            name,
            number: 0,
            key,
            value,
            timeout,
            room,
        };
        let of_vips = |name, key, value| set(name, key, value, self.timeout, None);
        let lasting = |name, key, value| set(name, key, value, Duration::ZERO, None);
        let dynamic = |name, key, value, timeout| set(name, key, value, timeout, Some(MAX_ELEMENTS));
        [
            of_vips(SERVICES, service, Some(class)),
            of_vips(QUIC, (joined(&[ip, PORT]), length + 4), None),
            of_vips(PODS, pod, Some(place)),
            of_vips(FORMER, address, Some(class)),
            of_vips(MOVED, address, None),
            lasting(FIRST, (joined(&[CLASS, MARK]), 8), Some(class)),
            lasting(PEERS, (ETHERNET, 6), Some(class)),
            lasting(SENDERS, (ETHERNET, 6), None),
            lasting(HOPS, hop, Some(address)),
            lasting(NODES, class, Some(address)),
            lasting(ALIVE, class, None),
            lasting(NEAR, hop, None),
            lasting(VERIFIED, hop, None),
            lasting(UNREACHABLE_PEERS, class, None),
            lasting(NEXT, class, Some(class)),
            lasting(LINKS, (INTERFACE, 4), None),
            set(FLOWS, flow, Some(class), FLOW_TIMEOUT, Some(MAX_FLOWS)),
            dynamic(PENDING, flow, Some(class), HANDSHAKE_TIMEOUT),
            dynamic(KEPT, flow, Some(class), HANDSHAKE_TIMEOUT),
            dynamic(SAMPLES, flow, None, HANDSHAKE_TIMEOUT),
            dynamic(SEARCHES, flow, None, SEARCH_TIMEOUT),
            dynamic(CLIENTS, client, Some(class), CLIENT_TIMEOUT),
            dynamic(FALLBACKS, address, None, FALLBACK_TIMEOUT),
            dynamic(PROVEN, hop, None, PROOF_TIMEOUT),
            dynamic(TRIALS, hop, None, PROOF_TIMEOUT),
            dynamic(ECHOES, echo, Some(class), SEARCH_TIMEOUT),
        ]
    }

    /// Writes the elements that the agent decides, and the rules that depend on them.
    fn fill(&self, batch: &mut Batch, is_all: bool) {
        let (table, update) = (self.table, self.update);
        if is_all {
            for set in VIP_SETS {
                table.clear_set(batch, set);
            }
        } else {
            for (set, elements) in self.vip_elements(&update.removed) {
                table.remove(batch, set, elements);
            }
        }
        for (set, elements) in self.vip_elements(&update.added) {
            table.add(batch, set, elements);
        }

        if is_all || update.are_peers_new {
            for (set, elements) in self.peer_elements() {
                table.clear_set(batch, set);
                table.add(batch, set, elements);
            }
        }

        if update.are_backends_complete {
            table.clear_set(batch, FIRST);
        }
        table.add(batch, FIRST, self.slot_elements());

        let mut rules = Rules::new(table, batch);
        if is_all || !update.backends.is_empty() {
            rules.write_slot_chain(&update.shapes);
        }
        if is_all || !update.added.is_empty() {
            rules.write_own_chain(&update.own_counts, self.mark);
        }
    }

    /// The elements of [`VIP_SETS`] for these addresses.
    fn vip_elements(&self, vips: &BTreeMap<IpAddr, Vip>) -> impl Iterator<Item = Elements> {
        let [mut services, mut quic, mut pods, mut former, mut moved] = VIP_SETS.map(|_| Vec::new());
        for (ip, vip) in vips.iter().filter(|(ip, _)| Family::of(**ip) == self.table.family) {
            let address = octets(*ip);
            for of in &vip.ports {
                let key = [&address[..], &[of.protocol, 0, 0, 0], &port(of.port)].concat();
                services.push(element(&key, Some(&of.backends.0.to_ne_bytes())));
                pods.extend(pods_of(&key, &of.own));
                quic.extend(
                    of.is_quic
                        .then(|| element(&[&address[..], &port(of.port)].concat(), None)),
                );
            }
            former.extend(vip.former.map(|peer| element(&address, Some(&peer.to_ne_bytes()))));
            moved.extend(vip.has_moved.then(|| element(&address, None)));
        }
        VIP_SETS.into_iter().zip([services, quic, pods, former, moved])
    }

    fn peer_elements(&self) -> [Elements; 10] {
        let (family, paths) = (self.table.family, &self.update.paths);
        let [mut hops, mut nodes, mut alive, mut near, mut verified] = [(); 5].map(|()| Vec::new());
        // Two nodes may claim one Ethernet address.
        let mut macs = BTreeMap::new();
        let mut reached = BTreeSet::new();

        for peer in &self.update.nodes.peers {
            let number = peer.number.to_ne_bytes();
            let Some((_, any_address)) = peer.hops(family).next() else {
                continue;
            };
            reached.insert(peer.number);
            nodes.push(element(&number, Some(&octets(any_address))));
            alive.extend((!peer.seems_dead).then(|| element(&number, None)));
            macs.extend(peer.macs.iter().map(|mac| (*mac, number)));

            for (link, address) in peer.hops(family) {
                let key = [link.to_ne_bytes(), number].concat();
                let is_verified = paths.verified.contains(&Hop::new(link, peer, family));
                hops.push(element(&key, Some(&octets(address))));
                near.extend((!peer.seems_dead).then(|| element(&key, None)));
                verified.extend((!peer.seems_dead && is_verified).then(|| element(&key, None)));
            }
        }

        let order = paths.search_order.iter().filter(|number| reached.contains(number));
        let before = std::iter::once(&0).chain(order.clone());
        let next = before
            .zip(order)
            .map(|(before, peer)| element(&before.to_ne_bytes(), Some(&peer.to_ne_bytes())));
        let unreachable = paths.unreachable.iter().map(|peer| element(&peer.to_ne_bytes(), None));
        let links = self.update.nodes.links.iter();
        [
            (
                PEERS,
                macs.iter().map(|(mac, number)| element(mac, Some(number))).collect(),
            ),
            (SENDERS, macs.keys().map(|mac| element(mac, None)).collect()),
            (HOPS, hops),
            (NODES, nodes),
            (ALIVE, alive),
            (NEAR, near),
            (VERIFIED, verified),
            (UNREACHABLE_PEERS, unreachable.collect()),
            (NEXT, next.collect()),
            (LINKS, links.map(|link| element(&link.to_ne_bytes(), None)).collect()),
        ]
    }

    fn slot_elements(&self) -> impl Iterator<Item = Vec<u8>> {
        self.update.backends.iter().flat_map(|(id, backends)| {
            let slots = slots::assign(&self.update.nodes, backends, id.slots(), self.table.family);
            slots.into_iter().zip(0_u32..).filter_map(|(peer, slot)| {
                let key = [id.0.to_ne_bytes(), slot.to_ne_bytes()].concat();
                Some(element(&key, Some(&peer?.number.to_ne_bytes())))
            })
        })
    }
}
