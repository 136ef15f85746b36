//! The table `purelb-flows` in `nf_tables`: its sets, their elements, and its counters. `rules` has its chains.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::health::PeerHop;
use super::rules::{self, ChainWriter};
use super::{ForwardedVip, TableUpdate, slots};
use crate::dataplane::netfilter::table::{
    CLASS, ETHERNET, INTERFACE, MARK, NftTable, PORT, PROTOCOL, SetSpec, address_bytes, joined, pod_elements, port_key,
    set_element,
};
use crate::dataplane::netfilter::{
    Batch, GET_ELEMENTS, GET_OBJECT, NFT_MSG_GETRULE, attribute, dump, find_attribute, parse_attributes, parse_u32,
    protocol,
};

/// All releases use this name, so that a starting agent replaces the table of the previous one.
const TABLE_NAME: &[u8] = b"purelb-flows\0";
/// A counter that names the layout. An agent keeps the remembered flows of a table with its own layout, and replaces any other table.
const LAYOUT_COUNTER: &[u8] = b"layout-2\0";

// Sets that the agent fills.

/// Maps a port of a VIP to the ID of its backends.
pub(super) const SERVICES_MAP: &[u8] = b"services\0";
/// The UDP ports of VIPs that are QUIC's.
pub(super) const QUIC_PORTS_SET: &[u8] = b"quic\0";
/// Maps a port of a VIP and an index to a Pod of this node.
pub(super) const LOCAL_PODS_MAP: &[u8] = b"pods\0";
/// Maps a VIP to the peer that owned it before this node.
pub(super) const PREVIOUS_OWNERS_MAP: &[u8] = b"former\0";
/// VIPs whose packets have only just begun to arrive here.
pub(super) const MOVED_VIPS_SET: &[u8] = b"moved\0";
/// Maps backends and a slot to the peer that gets new connections. The slots of this node are missing.
pub(super) const SLOT_PEERS_MAP: &[u8] = b"first\0";
pub(super) const PEERS_BY_MAC_MAP: &[u8] = b"peers\0";
/// The keys of that map. Older kernels cannot test whether a map has a key.
pub(super) const PEER_MACS_SET: &[u8] = b"senders\0";
/// Maps a link and a peer to the peer's address on that link.
pub(super) const HOP_ADDRESSES_MAP: &[u8] = b"hops\0";
/// Maps a peer to its address on any link.
pub(super) const PEER_ADDRESSES_MAP: &[u8] = b"nodes\0";
/// Peers that do not seem dead.
pub(super) const LIVE_PEERS_SET: &[u8] = b"alive\0";
/// The hops to these peers.
pub(super) const LIVE_HOPS_SET: &[u8] = b"near\0";
/// The hops among them that have passed their last probe.
pub(super) const VERIFIED_HOPS_SET: &[u8] = b"verified\0";
/// Peers whose probes do not come back.
pub(super) const UNREACHABLE_PEERS_SET: &[u8] = b"unreachable-peers\0";
/// Maps a peer, or 0, to the next peer to query for a flow.
pub(super) const NEXT_PEER_MAP: &[u8] = b"next\0";
/// The interfaces on which external clients arrive.
pub(super) const EXTERNAL_LINKS_SET: &[u8] = b"links\0";

const VIP_SETS: [&[u8]; 5] = [
    SERVICES_MAP,
    QUIC_PORTS_SET,
    LOCAL_PODS_MAP,
    PREVIOUS_OWNERS_MAP,
    MOVED_VIPS_SET,
];

// Sets that packets fill.

/// Maps a forwarded flow to its peer.
pub(super) const FLOWS_MAP: &[u8] = b"flows\0";
/// The same for a connection whose handshake is not complete, so that a SYN flood does not displace open ones.
pub(super) const PENDING_FLOWS_MAP: &[u8] = b"pending\0";
/// Maps a connection that this node serves in place of a peer to the reason, until its handshake is complete.
pub(super) const LOCAL_HANDSHAKES_MAP: &[u8] = b"kept\0";
/// Pending connections that are random samples.
pub(super) const SAMPLED_FLOWS_SET: &[u8] = b"samples\0";
/// Flows for which peers are being queried.
pub(super) const SEARCHED_FLOWS_SET: &[u8] = b"searches\0";
/// Maps a sticky client and a port of a VIP to its peer, or to 0 for this node.
pub(super) const STICKY_CLIENTS_MAP: &[u8] = b"clients\0";
/// Clients whose connections this node serves, because a peer did not answer one of them.
pub(super) const FALLBACK_CLIENTS_SET: &[u8] = b"fallbacks\0";
/// Hops over which a connection has completed a moment ago. Peer 0 stands for any hop of the link.
pub(super) const PROVEN_HOPS_SET: &[u8] = b"proven\0";
/// Hops over which a connection is on trial.
pub(super) const TRIAL_HOPS_SET: &[u8] = b"trials\0";
/// Maps a returned probe packet to 1 if its DSCP is intact.
pub(super) const PROBE_ECHOES_MAP: &[u8] = b"echoes\0";

/// Remembered flows of a family. Further TCP connections are found by their slot and by queries; further UDP flows are served here.
pub const MAX_FLOWS: u32 = 1 << 17;
/// Elements of each other set that packets fill.
const MAX_DYNAMIC_ELEMENTS: u32 = 1 << 16;
/// How long an idle flow is remembered: longer than connection tracking keeps a UDP flow.
const FLOW_TIMEOUT: Duration = Duration::from_mins(3);
/// The longest `timeoutSeconds` of session affinity.
const STICKY_CLIENT_TIMEOUT: Duration = Duration::from_hours(24);
/// Longer than any client waits until it repeats a SYN.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a completed connection counts as evidence for its hop, and a failed trial against it.
const HOP_EVIDENCE_TIMEOUT: Duration = Duration::from_secs(5);
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(10);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// A counter of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowCounter {
    /// Packets forwarded to a peer.
    Forwarded,
    /// Queries for a flow.
    Queried,
    /// Answers of peers that track a flow.
    Learned,
    /// Packets that this node returned, and queries that it answered.
    Answered,
    /// Packets whose connection no node tracks.
    Untracked,
    /// Packets dropped because there were too many.
    RateLimited,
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
    /// Connections with a conntrack helper that this node cannot serve.
    WithHelper,
    /// Datagrams of unknown flows for which peers were queried.
    Searched,
    /// Such searches that have come to an end.
    Resolved,
}

impl FlowCounter {
    /// All counters, with their names in the kernel.
    const NAMES: [(Self, &str); 16] = [
        (Self::Forwarded, "sent"),
        (Self::Queried, "asked"),
        (Self::Learned, "learned"),
        (Self::Answered, "answered"),
        (Self::Untracked, "given"),
        (Self::RateLimited, "limited"),
        (Self::Completed, "completed"),
        (Self::Rescued, "rescued"),
        (Self::Unanswered, "unanswered"),
        (Self::Sampled, "sampled"),
        (Self::SampledCompleted, "sampled-completed"),
        (Self::Held, "held"),
        (Self::HeldCompleted, "held-completed"),
        (Self::WithHelper, "helped"),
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

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CounterValues(BTreeMap<FlowCounter, u64>);

impl CounterValues {
    pub fn get(&self, counter: FlowCounter) -> u64 {
        self.0.get(&counter).copied().unwrap_or(0)
    }

    pub fn iter(&self) -> impl Iterator<Item = (FlowCounter, u64)> {
        self.0.iter().map(|(counter, value)| (*counter, *value))
    }

    /// The increase of each counter. A new table counts from 0.
    pub(super) fn increase_since(&self, previous: &Self) -> impl Iterator<Item = (FlowCounter, u64)> {
        let values = self.iter();
        values.map(|(counter, value)| (counter, value.checked_sub(previous.get(counter)).unwrap_or(value)))
    }
}

impl FromIterator<(FlowCounter, u64)> for CounterValues {
    /// Adds up the values of each counter.
    fn from_iter<I: IntoIterator<Item = (FlowCounter, u64)>>(values: I) -> Self {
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
/// If the process lacks the permission, the kernel lacks a part of `nf_tables`, or another program has changed the
/// table.
pub fn apply(update: &TableUpdate, marks: impl Fn(Family) -> Option<u32>, timeout: Duration) -> io::Result<()> {
    let commit = |reusable: &[Family]| {
        let mut batch = Batch::new();
        for family in [Family::V4, Family::V6] {
            let writer = FamilyTableWriter {
                table: NftTable {
                    name: TABLE_NAME,
                    family,
                },
                update,
                timeout,
                mark: Some(family)
                    .filter(|_| !update.local_pod_counts.is_empty())
                    .and_then(&marks),
            };
            writer.write(&mut batch, reusable.contains(&family));
        }
        batch.commit()
    };

    let unknown = update.families.iter().filter(|_| update.previous_families.is_none());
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
pub fn read_all_counters() -> BTreeMap<Family, CounterValues> {
    let has_rules = |family: &Family| {
        let mut has_rules = false;
        let chain = [attribute(1, TABLE_NAME), attribute(2, rules::PREROUTING)];
        // A failed dump does not prove that the rules are lost.
        dump(NFT_MSG_GETRULE, protocol(*family), &chain, |_| has_rules = true).map_or(true, |()| has_rules)
    };

    let families = [Family::V4, Family::V6].into_iter().filter(has_rules);
    families
        .filter_map(|family| Some((family, read_counters(family)?)))
        .collect()
}

/// None unless the table has this layout.
fn read_counters(family: Family) -> Option<CounterValues> {
    let (mut values, mut has_layout) = (Vec::new(), false);
    let parse_object = |object: &[u8]| {
        let name = find_attribute(object, &[2]).filter(|_| find_attribute(object, &[1]) == Some(TABLE_NAME));
        has_layout |= name == Some(LAYOUT_COUNTER);

        let name = name.and_then(|name| name.strip_suffix(b"\0"));
        let counter = FlowCounter::NAMES
            .iter()
            .find(|(_, counter_name)| Some(counter_name.as_bytes()) == name);
        let packets = find_attribute(object, &[4, 2]).and_then(|value| value.try_into().ok());
        values.extend(
            counter
                .map(|(counter, _)| *counter)
                .zip(packets.map(u64::from_be_bytes)),
        );
    };
    dump(GET_OBJECT, protocol(family), &[attribute(1, TABLE_NAME)], parse_object).ok()?;
    has_layout.then(|| values.into_iter().collect())
}

/// The keys in [`PROBE_ECHOES_MAP`], and whether the DSCP of each packet was intact.
pub(super) fn read_echoes() -> io::Result<BTreeMap<(Family, Vec<u8>), bool>> {
    let mut echoes = BTreeMap::new();
    for family in [Family::V4, Family::V6] {
        let parse_message = |message: &[u8]| {
            for (_, element) in parse_attributes(find_attribute(message, &[3]).unwrap_or_default()) {
                let is_intact = find_attribute(element, &[2, 1]).and_then(parse_u32) == Some(1);
                echoes.extend(find_attribute(element, &[1, 1]).map(|key| ((family, key.to_vec()), is_intact)));
            }
        };
        match dump(
            GET_ELEMENTS,
            protocol(family),
            &[attribute(1, TABLE_NAME), attribute(2, PROBE_ECHOES_MAP)],
            parse_message,
        ) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(echoes)
}

type SetElements = (&'static [u8], Vec<Vec<u8>>);

/// Writes the table of one family.
struct FamilyTableWriter<'a> {
    table: NftTable,
    update: &'a TableUpdate,
    timeout: Duration,
    mark: Option<u32>,
}

impl FamilyTableWriter<'_> {
    fn write(&self, batch: &mut Batch, is_reusable: bool) {
        let family = self.table.family;
        let had_table = self
            .update
            .previous_families
            .as_ref()
            .map(|previous| previous.contains(&family));

        match (had_table, self.update.families.contains(&family)) {
            (Some(false), false) => {}
            (Some(true), true) => self.write_elements(batch, self.update.is_full_sync),
            (_, false) => self.table.delete_table(batch),
            (_, true) => {
                if is_reusable {
                    self.table.flush_rules(batch);
                } else {
                    self.table.delete_table(batch);
                    self.create(batch);
                }
                ChainWriter::new(self.table, batch).write_fixed_chains();
                self.write_elements(batch, true);
            }
        }
    }

    fn create(&self, batch: &mut Batch) {
        self.table.add_table(batch);
        for (set, number) in self.set_specs().into_iter().zip(1..) {
            self.table.add_set(batch, &SetSpec { number, ..set });
        }
        self.table.add_counter(batch, LAYOUT_COUNTER);
        for (counter, _) in FlowCounter::NAMES {
            self.table.add_counter(batch, &counter.c_name());
        }
        ChainWriter::new(self.table, batch).create_chains();
    }

    fn set_specs(&self) -> [SetSpec; 26] {
        let address @ (ip, length) = self.table.address_type();
        let class = (CLASS, 4);
        let service = (joined(&[ip, PROTOCOL, PORT]), length + 8);
        let hop = (joined(&[INTERFACE, CLASS]), 8);
        let flow = (joined(&[ip, PORT, ip, PROTOCOL, PORT]), 2 * length + 12);
        let client = (joined(&[ip, ip, PROTOCOL, PORT]), 2 * length + 8);
        let echo = (joined(&[INTERFACE, CLASS, PORT]), 12);
        let (pod, pod_address) = self.table.pod_map_types();

        let set = |name, key, value, timeout, room| SetSpec {
            name,
            number: 0,
            key,
            value,
            timeout,
            room,
        };
        let expiring = |name, key, value| set(name, key, value, self.timeout, None);
        let permanent = |name, key, value| set(name, key, value, Duration::ZERO, None);
        let dynamic = |name, key, value, timeout| set(name, key, value, timeout, Some(MAX_DYNAMIC_ELEMENTS));

        [
            expiring(SERVICES_MAP, service, Some(class)),
            expiring(QUIC_PORTS_SET, (joined(&[ip, PORT]), length + 4), None),
            expiring(LOCAL_PODS_MAP, pod, Some(pod_address)),
            expiring(PREVIOUS_OWNERS_MAP, address, Some(class)),
            expiring(MOVED_VIPS_SET, address, None),
            permanent(SLOT_PEERS_MAP, (joined(&[CLASS, MARK]), 8), Some(class)),
            permanent(PEERS_BY_MAC_MAP, (ETHERNET, 6), Some(class)),
            permanent(PEER_MACS_SET, (ETHERNET, 6), None),
            permanent(HOP_ADDRESSES_MAP, hop, Some(address)),
            permanent(PEER_ADDRESSES_MAP, class, Some(address)),
            permanent(LIVE_PEERS_SET, class, None),
            permanent(LIVE_HOPS_SET, hop, None),
            permanent(VERIFIED_HOPS_SET, hop, None),
            permanent(UNREACHABLE_PEERS_SET, class, None),
            permanent(NEXT_PEER_MAP, class, Some(class)),
            permanent(EXTERNAL_LINKS_SET, (INTERFACE, 4), None),
            set(FLOWS_MAP, flow, Some(class), FLOW_TIMEOUT, Some(MAX_FLOWS)),
            dynamic(PENDING_FLOWS_MAP, flow, Some(class), HANDSHAKE_TIMEOUT),
            dynamic(LOCAL_HANDSHAKES_MAP, flow, Some(class), HANDSHAKE_TIMEOUT),
            dynamic(SAMPLED_FLOWS_SET, flow, None, HANDSHAKE_TIMEOUT),
            dynamic(SEARCHED_FLOWS_SET, flow, None, SEARCH_TIMEOUT),
            dynamic(STICKY_CLIENTS_MAP, client, Some(class), STICKY_CLIENT_TIMEOUT),
            dynamic(FALLBACK_CLIENTS_SET, address, None, FALLBACK_TIMEOUT),
            dynamic(PROVEN_HOPS_SET, hop, None, HOP_EVIDENCE_TIMEOUT),
            dynamic(TRIAL_HOPS_SET, hop, None, HOP_EVIDENCE_TIMEOUT),
            dynamic(PROBE_ECHOES_MAP, echo, Some(class), SEARCH_TIMEOUT),
        ]
    }

    /// Writes the elements that the agent decides, and the rules that depend on them.
    fn write_elements(&self, batch: &mut Batch, is_full_sync: bool) {
        let (table, update) = (self.table, self.update);
        if is_full_sync {
            for set in VIP_SETS {
                table.flush_set(batch, set);
            }
        } else {
            for (set, elements) in self.vip_elements(&update.removed) {
                table.delete_elements(batch, set, elements);
            }
        }
        for (set, elements) in self.vip_elements(&update.added) {
            table.add_elements(batch, set, elements);
        }

        if is_full_sync || update.have_peers_changed {
            for (set, elements) in self.peer_elements() {
                table.flush_set(batch, set);
                table.add_elements(batch, set, elements);
            }
        }

        if update.replaces_backends {
            table.flush_set(batch, SLOT_PEERS_MAP);
        }
        table.add_elements(batch, SLOT_PEERS_MAP, self.slot_elements());

        let mut rules = ChainWriter::new(table, batch);
        if is_full_sync || !update.backends.is_empty() {
            rules.write_slot_chain(&update.shapes);
        }
        if is_full_sync || !update.added.is_empty() {
            rules.write_local_pods_chain(&update.local_pod_counts, self.mark);
        }
    }

    /// The elements of [`VIP_SETS`] for these addresses.
    fn vip_elements(&self, vips: &BTreeMap<IpAddr, ForwardedVip>) -> impl Iterator<Item = SetElements> {
        let [mut services, mut quic, mut pods, mut previous_owners, mut moved] = VIP_SETS.map(|_| Vec::new());
        for (ip, vip) in vips.iter().filter(|(ip, _)| Family::of(**ip) == self.table.family) {
            let address = address_bytes(*ip);
            for vip_port in &vip.ports {
                let key = [&address[..], &[vip_port.protocol, 0, 0, 0], &port_key(vip_port.port)].concat();
                services.push(set_element(&key, Some(&vip_port.backends.0.to_ne_bytes())));
                pods.extend(pod_elements(&key, &vip_port.local_pods));
                quic.extend(
                    vip_port
                        .is_quic
                        .then(|| set_element(&[&address[..], &port_key(vip_port.port)].concat(), None)),
                );
            }
            previous_owners.extend(
                vip.previous_owner
                    .map(|peer| set_element(&address, Some(&peer.to_ne_bytes()))),
            );
            moved.extend(vip.has_moved.then(|| set_element(&address, None)));
        }
        VIP_SETS.into_iter().zip([services, quic, pods, previous_owners, moved])
    }

    fn peer_elements(&self) -> [SetElements; 10] {
        let (family, paths) = (self.table.family, &self.update.paths);
        let [mut hops, mut nodes, mut alive, mut live_hops, mut verified] = [(); 5].map(|()| Vec::new());
        // Two nodes may claim one Ethernet address.
        let mut macs = BTreeMap::new();
        let mut reachable = BTreeSet::new();

        for peer in &self.update.nodes.peers {
            let number = peer.number.to_ne_bytes();
            let Some((_, any_address)) = peer.link_addresses(family).next() else {
                continue;
            };
            reachable.insert(peer.number);
            nodes.push(set_element(&number, Some(&address_bytes(any_address))));
            alive.extend((!peer.seems_dead).then(|| set_element(&number, None)));
            macs.extend(peer.macs.iter().map(|mac| (*mac, number)));

            for (link, address) in peer.link_addresses(family) {
                let key = [link.to_ne_bytes(), number].concat();
                let is_verified = paths.verified.contains(&PeerHop::new(link, peer, family));
                hops.push(set_element(&key, Some(&address_bytes(address))));
                live_hops.extend((!peer.seems_dead).then(|| set_element(&key, None)));
                verified.extend((!peer.seems_dead && is_verified).then(|| set_element(&key, None)));
            }
        }

        let order = paths.search_order.iter().filter(|number| reachable.contains(number));
        let predecessors = std::iter::once(&0).chain(order.clone());
        let next = predecessors
            .zip(order)
            .map(|(predecessor, peer)| set_element(&predecessor.to_ne_bytes(), Some(&peer.to_ne_bytes())));
        let unreachable = paths
            .unreachable
            .iter()
            .map(|peer| set_element(&peer.to_ne_bytes(), None));
        let links = self.update.nodes.links.iter();

        [
            (
                PEERS_BY_MAC_MAP,
                macs.iter()
                    .map(|(mac, number)| set_element(mac, Some(number)))
                    .collect(),
            ),
            (PEER_MACS_SET, macs.keys().map(|mac| set_element(mac, None)).collect()),
            (HOP_ADDRESSES_MAP, hops),
            (PEER_ADDRESSES_MAP, nodes),
            (LIVE_PEERS_SET, alive),
            (LIVE_HOPS_SET, live_hops),
            (VERIFIED_HOPS_SET, verified),
            (UNREACHABLE_PEERS_SET, unreachable.collect()),
            (NEXT_PEER_MAP, next.collect()),
            (
                EXTERNAL_LINKS_SET,
                links.map(|link| set_element(&link.to_ne_bytes(), None)).collect(),
            ),
        ]
    }

    fn slot_elements(&self) -> impl Iterator<Item = Vec<u8>> {
        self.update.backends.iter().flat_map(|(id, backends)| {
            let slots = slots::assign_slots(&self.update.nodes, backends, id.slot_count(), self.table.family);
            slots.into_iter().zip(0_u32..).filter_map(|(peer, slot)| {
                let key = [id.0.to_ne_bytes(), slot.to_ne_bytes()].concat();
                Some(set_element(&key, Some(&peer?.number.to_ne_bytes())))
            })
        })
    }
}
