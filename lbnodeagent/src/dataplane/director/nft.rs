//! The kernel's side: a table in `nf_tables` that forwards packets to the nodes that serve their connections.
//!
//! For each family, in the language of `nft`. `FLOW` is `ip saddr . th sport . ip daddr . th dport`, and `SLOT` is
//! `meta priority . jhash ip saddr . th sport mod 251 seed 0x5eed`. Each rule with `SLOT` has a twin that leaves out the port, for sets of nodes
//! whose number has the highest bit. `RETURN`, `FINAL`, `QUERY`, `HERE` and `NOT HERE` are the code points of [`Word`].
//!
//! ```text
//! table ip purelb-flows {
//!     map services { type ipv4_addr . inet_proto . inet_service : classid; timeout 15m }  # the number of its set of nodes
//!     map former { type ipv4_addr : classid; timeout 15m }                  # the node that had the address before
//!     set quic { type ipv4_addr . inet_service; timeout 15m }
//!     map first { type classid . mark : classid }                           # slots of other nodes: who gets new connections
//!     map rest { type classid . mark : classid }                            # slots of this node: who else may track a connection
//!     map next { type classid . mark . ether_addr : classid }               # the node after the one that returned a packet
//!     map nodes { type classid : ipv4_addr }
//!     map peers { type ether_addr : ipv4_addr }
//!     set links { type iface_index }
//!     map moved { type FLOW : classid; size 65536; flags dynamic,timeout; timeout 2m }
//!     set tried { type FLOW; size 65536; flags dynamic,timeout; timeout 3s }
//!     chain prerouting {
//!         type filter hook prerouting priority mangle; policy accept;
//!         ip ttl <= 5 accept
//!         meta priority set ip daddr . meta l4proto . th dport map @services goto packets
//!         icmp type destination-unreachable meta priority set SUBJECT map @services goto errors   # such as "fragmentation needed"
//!     }
//!     chain packets {
//!         meta iiftype ether ether saddr map @peers goto from-peers
//!         ip dscp { RETURN, … } ip dscp set cs0                              # of nobody who may say so
//!         ct state established,related goto here
//!         tcp flags ! syn goto untracked
//!         meta l4proto udp ip daddr . th dport @quic @th,64,2 1 goto untracked   # QUIC, with a short header
//!         iif != @links goto here                                            # a Pod of this node
//!         meta l4proto tcp delete @moved { FLOW }                            # the client uses its port again
//!         meta priority set SLOT map @first counter name sent goto send
//!         goto here
//!     }
//!     chain untracked {
//!         meta priority set FLOW map @moved counter name learned goto send
//!         meta priority set SLOT map @first counter name sent goto send
//!         meta priority set SLOT map @rest goto try
//!         goto lost
//!     }
//!     chain from-peers {
//!         ip dscp QUERY goto queries
//!         ip dscp RETURN goto returned
//!         ip dscp FINAL ip dscp set cs0 goto here
//!         ip dscp { HERE, NOT HERE } drop
//!         ct state invalid,new tcp flags ! syn goto return                   # the same for QUIC
//!         goto here
//!     }
//!     chain return { LIMIT ip dscp set RETURN counter name answered dup to ether saddr map @peers drop }
//!     chain returned {
//!         ip dscp set cs0
//!         meta priority set SLOT . ether saddr map @next goto try
//!         goto lost
//!     }
//!     chain try { counter name asked update @moved { FLOW : meta priority }  goto send }
//!     chain send { meta priority set none dup to meta priority map @nodes drop }
//!     chain lost {
//!         FLOW != @tried update @tried { FLOW } meta priority set ip daddr map @former goto try
//!         counter name given delete @moved { FLOW }
//!         ip dscp set FINAL meta priority set SLOT map @first goto send      # kube-proxy there tells the client
//!         ip dscp set cs0 goto here
//!     }
//!     chain here { meta priority set none accept }
//!     map pods { type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service; timeout 15m }   # of this node
//!     chain own {                                                            # a rule for each number of Pods, as in `bypass`
//!         type nat hook prerouting priority -106; policy accept;
//!         iif @links meta mark set meta mark | 0x4000 dnat to ip daddr . meta l4proto . th dport . numgen … map @pods
//!     }
//!     …
//! }
//! ```
//!
//! `priority` is where the rules keep the number of the set of nodes, and then that of the node: `nft` cannot list a rule that looks up the
//! result of another look-up. The kernel sets the priority anew when it forwards a packet.
//!
//! The table's hook is after connection tracking, and before kube-proxy, which would choose an endpoint for a connection that this node does
//! not track. Packets from peers are served or returned, and never forwarded further; and each node after the one that returned a packet is
//! another one. So nothing goes in circles.
//!
//! `LIMIT` is `limit rate over 20000/second` and `limit rate over 10 mbytes/second`, each with `counter name limited drop`: a sender outside must
//! not have nodes multiply its traffic. Clients repeat what is dropped.
//!
//! The chains for ICMP errors do the same by the connection that the error is about (`SUBJECT`). `queries` answers agents of earlier releases,
//! which copy packets of unknown connections to all nodes and wait for their answers.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::order::{Peer, Servers, slots};
use super::{BY_ADDRESS, News, SLOTS, Vip};
use crate::dataplane::netfilter::table::{
    AT_MOST, CLASS, EQUAL, ETHERNET, Hook, INTERFACE, LINK, MARK, MORE, NETWORK, NEW, OF_INTERFACE, OF_INTERFACE_TYPE,
    OF_PRIORITY, OF_PROTOCOL, PORT, PROTOCOL, Set, TCP, TRANSPORT, Table, UDP, accept, bitwise, compare, continues,
    copy_to, count, drop_it, element, exceeds, exceeds_bytes, forget, go_to, has_state, hash, is_in, is_kept_for,
    is_not_in, is_protocol, joined, keep, load, look_up, meta, octets, payload, pods_of, port, set_meta, write,
};
use crate::dataplane::netfilter::{Batch, GET_OBJECT, attribute, find, list, protocol, register};

/// Its name is that of earlier releases: whichever agent starts on a node replaces the table of the one before.
const TABLE: &[u8] = b"purelb-flows\0";
const SERVICES: &[u8] = b"services\0";
const FORMER: &[u8] = b"former\0";
const QUIC: &[u8] = b"quic\0";
const FIRST: &[u8] = b"first\0";
const REST: &[u8] = b"rest\0";
const NEXT: &[u8] = b"next\0";
const NODES: &[u8] = b"nodes\0";
const PEERS: &[u8] = b"peers\0";
const LINKS: &[u8] = b"links\0";
const MOVED: &[u8] = b"moved\0";
const TRIED: &[u8] = b"tried\0";
const PODS: &[u8] = b"pods\0";
const PREROUTING: &[u8] = b"prerouting\0";
const OWN: &[u8] = b"own\0";
const PACKETS: &[u8] = b"packets\0";
const UNTRACKED: &[u8] = b"untracked\0";
const FROM_PEERS: &[u8] = b"from-peers\0";
const RETURN: &[u8] = b"return\0";
const RETURNED: &[u8] = b"returned\0";
const TRY: &[u8] = b"try\0";
const SEND: &[u8] = b"send\0";
const LOST: &[u8] = b"lost\0";
const HERE: &[u8] = b"here\0";
const ERRORS: &[u8] = b"errors\0";
const ERRORS_FROM_PEERS: &[u8] = b"errors-from-peers\0";
const QUERIES: &[u8] = b"queries\0";
const AFFIRM: &[u8] = b"affirm\0";
const CHAINS: [&[u8]; 14] = [
    HERE,
    SEND,
    TRY,
    LOST,
    RETURN,
    RETURNED,
    AFFIRM,
    QUERIES,
    FROM_PEERS,
    UNTRACKED,
    PACKETS,
    ERRORS_FROM_PEERS,
    ERRORS,
    PREROUTING,
];

/// Packets of other nodes' slots that were forwarded there.
const COUNT_SENT: &[u8] = b"sent\0";
/// Packets for which a node was tried that may track their connection, and packets to nodes that do so.
const COUNT_ASKED: &[u8] = b"asked\0";
const COUNT_LEARNED: &[u8] = b"learned\0";
/// Packets that this node returned, or answered.
const COUNT_ANSWERED: &[u8] = b"answered\0";
/// Packets whose connection no node tracks.
const COUNT_GIVEN: &[u8] = b"given\0";
/// Packets dropped because there were too many.
const COUNT_LIMITED: &[u8] = b"limited\0";
const COUNTERS: [&[u8]; 6] = [
    COUNT_SENT,
    COUNT_ASKED,
    COUNT_LEARNED,
    COUNT_ANSWERED,
    COUNT_GIVEN,
    COUNT_LIMITED,
];

/// Packets and bytes a second that a node returns to peers.
const MOST_RETURNED: u64 = 20_000;
const MOST_BYTES: u64 = 10_000_000;
/// The largest packet that the kernel joins from segments: it passes a limit by bytes at least once.
const JOINED: u32 = 1 << 16;
/// How long the kernel remembers which peer tracks a connection.
const LEARNED: Duration = Duration::from_mins(2);
/// How long it does not try the node again that had the address before.
const ENOUGH: Duration = Duration::from_secs(3);
/// Flows that each set has room for.
const ROOM: u32 = 1 << 16;
/// Packets with so few hops left are not forwarded: each forwarding takes one, and 0 would wrap around to 255.
const FEW_HOPS: u8 = 5;

/// The protocols ICMP for IPv4 and IPv6, and the errors among their types: "destination unreachable", which with IPv4 is also "fragmentation
/// needed", and with IPv6 "packet too big" besides.
const ICMP: u8 = 1;
const UNREACHABLE: u8 = 3;
const ICMPV6: u8 = 58;
const TOO_BIG: u8 = 2;

/// `ARPHRD_ETHER`.
const IS_ETHERNET: u16 = 1;
const INVALID: u32 = 0x1;
const ESTABLISHED: u32 = 0x2;
const RELATED: u32 = 0x4;
const ESTABLISHED_OR_RELATED: u32 = ESTABLISHED | RELATED;
/// Connection tracking keeps open connections for longer than so many milliseconds, and closing or closed ones for at most that time
/// (`nf_conntrack_tcp_timeout_time_wait`).
const CLOSING: u32 = 121_000;

/// Messages between the kernels of nodes, in the DSCP of a packet: code points of pool 2, for local use (RFC 2474 section 6), that differ from
/// each other in the same two bits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Word {
    /// An agent of an earlier release queries all nodes for the packet's connection.
    Query = 0b10_0011,
    /// Answers a query: the node tracks the connection.
    Here = 0b10_0111,
    /// Answers a query: it does not. In a forwarded packet: no node does, and the client is to be told.
    NotHere = 0b10_1011,
    /// Returns a forwarded packet: the node does not track its connection.
    Return = 0b10_1111,
}

/// Their common bits, and the mask of these.
const ANY_WORD: (u8, u8) = (0b10_0011, 0b11_0011);

/// Makes a change of the table; the elements of addresses last for `timeout`. If the kernel's state is unknown, the table is replaced. `marks`
/// are the bits by which kube-proxy masquerades: without them it chooses the Pods. The kernel does all of it or nothing.
///
/// # Errors
/// If the right to do so, or a part of `nf_tables`, is missing; or if somebody has changed the table.
pub fn tell(news: &News, marks: impl Fn(Family) -> Option<u32>, timeout: Duration) -> io::Result<()> {
    let mut batch = Batch::new();
    for family in [Family::V4, Family::V6] {
        let side = Side {
            table: Table { name: TABLE, family },
            news,
            timeout,
            mark: Some(family).filter(|_| !news.counts.is_empty()).and_then(&marks),
        };
        let had = news.families_before.as_ref().map(|before| before.contains(&family));
        match (had, news.families.contains(&family)) {
            (Some(true), true) => side.update(&mut batch),
            (Some(false), false) => {}
            (_, has) => {
                side.table.delete(&mut batch);
                if has {
                    side.make(&mut batch);
                }
            }
        }
    }
    batch.commit()
}

/// The table's counters, by name and family.
pub fn counted() -> BTreeMap<(String, Family), u64> {
    let mut counted = BTreeMap::new();
    for family in [Family::V4, Family::V6] {
        // Without a table there is nothing to read.
        let _ = list(GET_OBJECT, protocol(family), &[attribute(1, TABLE)], |object| {
            let name = find(object, &[2]).and_then(|name| name.strip_suffix(b"\0"));
            let packets = find(object, &[4, 2]).and_then(|value| value.try_into().ok());
            if let (Some(name), Some(packets), Some(TABLE)) = (name, packets, find(object, &[1])) {
                let name = String::from_utf8_lossy(name).into_owned();
                counted.insert((name, family), u64::from_be_bytes(packets));
            }
        });
    }
    counted
}

/// The packet whose client selects the slot.
#[derive(Clone, Copy)]
enum Of {
    /// The packet.
    Packet,
    /// The packet that an ICMP error is about: one that a node sent to the client.
    Subject,
}

/// The elements of a set or map.
type Elements = (&'static [u8], Vec<Vec<u8>>);

/// The table of one family.
struct Side<'a> {
    table: Table,
    news: &'a News,
    timeout: Duration,
    mark: Option<u32>,
}

impl Side<'_> {
    fn make(&self, batch: &mut Batch) {
        let table = self.table;
        table.create(batch);
        let address = table.address();
        let class = Some((CLASS, 4));
        let service = (joined(&[address.0, PROTOCOL, PORT]), address.1 + 8);
        let quic = (joined(&[address.0, PORT]), address.1 + 4);
        let slot = (joined(&[CLASS, MARK]), 8);
        let returned = (joined(&[CLASS, MARK, ETHERNET]), 16);
        let flow = (joined(&[address.0, PORT, address.0, PORT]), 4 * (2 * table.width() + 2));
        let (pod, place) = table.of_pods();
        let lasting = Duration::ZERO;
        let sets = [
            (SERVICES, service, class, self.timeout, None),
            (FORMER, address, class, self.timeout, None),
            (QUIC, quic, None, self.timeout, None),
            (PODS, pod, Some(place), self.timeout, None),
            (FIRST, slot, class, lasting, None),
            (REST, slot, class, lasting, None),
            (NEXT, returned, class, lasting, None),
            (NODES, (CLASS, 4), Some(address), lasting, None),
            (PEERS, (ETHERNET, 6), Some(address), lasting, None),
            (LINKS, (INTERFACE, 4), None, lasting, None),
            (MOVED, flow, class, LEARNED, Some(ROOM)),
            (TRIED, flow, None, ENOUGH, Some(ROOM)),
        ];
        for ((name, key, value, timeout, room), number) in sets.into_iter().zip(1..) {
            let set = Set {
                name,
                number,
                key,
                value,
                timeout,
                room,
            };
            table.set(batch, &set);
        }
        for name in COUNTERS {
            table.counter(batch, name);
        }
        // After connection tracking (-200), before addresses are translated (-100).
        let hook = Hook {
            kind: b"filter\0",
            number: 0,
            priority: -150,
        };
        for name in CHAINS {
            table.chain(batch, name, Some(hook).filter(|_| name == PREROUTING));
        }
        // Before kube-proxy, and before new connections bypass Pods of dead nodes (-105).
        let nat = Hook {
            kind: b"nat\0",
            number: 0,
            priority: -106,
        };
        table.chain(batch, OWN, Some(nat));
        for (set, elements) in self.vips(&self.news.new).into_iter().chain(self.nodes()) {
            table.add(batch, set, elements);
        }
        self.add_servers(batch);
        self.rules(batch);
        self.own(batch);
    }

    fn update(&self, batch: &mut Batch) {
        let (table, news) = (self.table, self.news);
        if news.is_all {
            for set in [SERVICES, FORMER, QUIC, PODS] {
                table.clear_set(batch, set);
            }
        }
        for (set, elements) in self.vips(&news.old) {
            table.remove(batch, set, elements);
        }
        if news.are_servers_all {
            for set in [FIRST, REST, NEXT] {
                table.clear_set(batch, set);
            }
        }
        if news.are_nodes_new {
            // The node that tracks a connection may be gone.
            table.clear_set(batch, MOVED);
            for (set, elements) in self.nodes() {
                table.clear_set(batch, set);
                table.add(batch, set, elements);
            }
        }
        self.add_servers(batch);
        for (set, elements) in self.vips(&news.new) {
            table.add(batch, set, elements);
        }
        if news.is_all || !news.new.is_empty() {
            table.clear_chain(batch, OWN);
            self.own(batch);
        }
    }

    /// New connections that this node serves go to its own Pods.
    fn own(&self, batch: &mut Batch) {
        let at = register(0);
        for (count, mark) in self.news.counts.iter().filter_map(|count| Some((*count, self.mark?))) {
            let from_outside = [meta(at, OF_INTERFACE), is_in(LINKS, at)].concat();
            let to_pod = self.table.to_pod(PODS, count, mark).concat();
            self.table.rule(batch, OWN, &[from_outside, to_pod]);
        }
    }

    /// The elements for these addresses.
    fn vips(&self, vips: &BTreeMap<IpAddr, Vip>) -> [Elements; 4] {
        let (mut services, mut former, mut quic, mut pods) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (ip, vip) in vips.iter().filter(|(ip, _)| self.is_of_family(**ip)) {
            let address = octets(*ip);
            for of in &vip.ports {
                let number = port(of.port);
                let key = [&address[..], &[of.protocol, 0, 0, 0], &number].concat();
                services.push(element(&key, Some(&of.servers.to_ne_bytes())));
                pods.extend(pods_of(&key, &of.own));
                if of.is_quic {
                    quic.push(element(&[&address[..], &number].concat(), None));
                }
            }
            former.extend(vip.former.map(|node| element(&address, Some(&node.to_ne_bytes()))));
        }
        [(SERVICES, services), (FORMER, former), (QUIC, quic), (PODS, pods)]
    }

    /// The elements for the nodes.
    fn nodes(&self) -> [Elements; 3] {
        let nodes = self
            .peers()
            .map(|(peer, address)| element(&peer.number.to_ne_bytes(), Some(&octets(address))));
        // Two nodes may claim one Ethernet address.
        let macs = self
            .peers()
            .flat_map(|(peer, address)| peer.macs.iter().map(move |mac| (*mac, address)));
        let macs: BTreeMap<_, IpAddr> = macs.collect();
        let macs = macs.iter().map(|(mac, address)| element(mac, Some(&octets(*address))));
        let links = self
            .news
            .nodes
            .links
            .iter()
            .map(|link| element(&link.to_ne_bytes(), None));
        [
            (NODES, nodes.collect()),
            (PEERS, macs.collect()),
            (LINKS, links.collect()),
        ]
    }

    /// Adds the slots of sets of nodes.
    fn add_servers(&self, batch: &mut Batch) {
        for (number, servers) in &self.news.servers {
            let (mut first, mut rest, mut next) = (Vec::new(), Vec::new(), Vec::new());
            self.add_slots(*number, servers, &mut first, &mut rest, &mut next);
            for (set, elements) in [(FIRST, first), (REST, rest), (NEXT, next)] {
                self.table.add(batch, set, elements);
            }
        }
    }

    fn add_slots(
        &self,
        number: u32,
        servers: &Servers,
        first: &mut Vec<Vec<u8>>,
        rest: &mut Vec<Vec<u8>>,
        next: &mut Vec<Vec<u8>>,
    ) {
        for (slot, at) in slots(&self.news.nodes, servers, self.table.family).iter().zip(0_u32..) {
            let key = [number.to_ne_bytes(), at.to_ne_bytes()].concat();
            let to = |peer: &Peer| peer.number.to_ne_bytes();
            let is_first = if slot.first.is_some() { &mut *first } else { &mut *rest };
            let others = slot.others.iter().zip(0..);
            let others = others.filter_map(|(peer, rank)| (rank < self.news.tried || peer.seems_dead).then_some(*peer));
            let tried: Vec<&Peer> = slot.first.into_iter().chain(others).collect();
            is_first.extend(tried.first().map(|peer| element(&key, Some(&to(peer)))));
            // If two nodes claim one Ethernet address, the later one counts, so that no node is tried twice.
            let mut after = BTreeMap::new();
            for pair in tried.windows(2) {
                if let [before, peer] = pair {
                    after.extend(before.macs.iter().map(|mac| (*mac, to(peer))));
                }
            }
            next.extend(
                after
                    .iter()
                    .map(|(mac, to)| element(&[&key[..], mac, &[0, 0]].concat(), Some(to))),
            );
        }
    }

    fn is_of_family(&self, ip: IpAddr) -> bool {
        Family::of(ip) == self.table.family
    }

    /// Peers with their address of this family.
    fn peers(&self) -> impl Iterator<Item = (&Peer, IpAddr)> {
        let peers = self.news.nodes.peers.iter();
        peers.filter_map(|peer| Some((peer, *peer.addresses.get(&self.table.family)?)))
    }

    fn rules(&self, batch: &mut Batch) {
        self.prerouting(batch);
        self.packets(batch);
        self.untracked(batch);
        self.peers_packets(batch);
        self.found_and_lost(batch);
        self.errors(batch);
        self.queries(batch);
    }

    fn prerouting(&self, batch: &mut Batch) {
        let (table, scratch) = (self.table, register(15));
        let mut rule = |expressions: &[Vec<u8>]| table.rule(batch, PREROUTING, expressions);
        rule(&[table.hops(scratch), compare(scratch, AT_MOST, &[FEW_HOPS]), accept()]);
        rule(&[priority_from(self.service(Of::Packet), SERVICES), go_to(PACKETS)]);
        let of_subject = priority_from(self.service(Of::Subject), SERVICES);
        rule(&[self.is_error(), of_subject, go_to(ERRORS)]);
    }

    /// Handles packets for ports of Services.
    fn packets(&self, batch: &mut Batch) {
        let (table, at) = (self.table, register(0));
        let (bits, mask) = ANY_WORD;
        let mut rule = |expressions: &[Vec<u8>]| table.rule(batch, PACKETS, expressions);
        rule(&[is_from_peer(), go_to(FROM_PEERS)]);
        rule(&[self.says(bits, mask), self.say(0)]);
        rule(&[has_state(ESTABLISHED_OR_RELATED), go_to(HERE)]);
        rule(&[continues(), go_to(UNTRACKED)]);
        rule(&[self.continues_quic(), go_to(UNTRACKED)]);
        rule(&[meta(at, OF_INTERFACE), is_not_in(LINKS, at), go_to(HERE)]);
        rule(&[is_protocol(TCP), self.forget()]);
        for slot in self.slots(Of::Packet) {
            rule(&[priority_from(slot, FIRST), count(COUNT_SENT), go_to(SEND)]);
        }
        rule(&[go_to(HERE)]);
    }

    /// Handles packets from outside of connections that this node does not track.
    fn untracked(&self, batch: &mut Batch) {
        let mut rule = |expressions: &[Vec<u8>]| self.table.rule(batch, UNTRACKED, expressions);
        rule(&[
            priority_from(self.flow(Of::Packet), MOVED),
            count(COUNT_LEARNED),
            go_to(SEND),
        ]);
        for slot in self.slots(Of::Packet) {
            rule(&[priority_from(slot, FIRST), count(COUNT_SENT), go_to(SEND)]);
        }
        for slot in self.slots(Of::Packet) {
            rule(&[priority_from(slot, REST), go_to(TRY)]);
        }
        rule(&[go_to(LOST)]);
    }

    fn peers_packets(&self, batch: &mut Batch) {
        let mut rule = |expressions: &[Vec<u8>]| self.table.rule(batch, FROM_PEERS, expressions);
        let (bits, mask) = ANY_WORD;
        rule(&[self.says_word(Word::Query), go_to(QUERIES)]);
        rule(&[self.says_word(Word::Return), go_to(RETURNED)]);
        rule(&[self.says_word(Word::NotHere), self.say(0), go_to(HERE)]);
        rule(&[self.says(bits, mask), drop_it()]);
        rule(&[has_state(INVALID | NEW), continues(), go_to(RETURN)]);
        rule(&[has_state(NEW), self.continues_quic(), go_to(RETURN)]);
        rule(&[go_to(HERE)]);
    }

    /// Returns packets to peers, tries other nodes with those that were returned, and ends with those that no node tracks.
    fn found_and_lost(&self, batch: &mut Batch) {
        let (table, flow, to) = (self.table, register(0), self.scratch());
        self.limit(batch, RETURN);
        let mut rule = |chain: &[u8], expressions: &[Vec<u8>]| table.rule(batch, chain, expressions);
        rule(RETURN, &[count(COUNT_ANSWERED), self.back(Word::Return)]);

        rule(RETURNED, &[self.say(0)]);
        for slot in self.slots(Of::Packet) {
            rule(
                RETURNED,
                &[priority_from([slot, sender_of_slot()].concat(), NEXT), go_to(TRY)],
            );
        }
        rule(RETURNED, &[go_to(LOST)]);

        rule(TRY, &[count(COUNT_ASKED)]);
        let remember = [
            self.flow(Of::Packet),
            meta(to, OF_PRIORITY),
            keep(MOVED, flow, Some(to)),
        ];
        rule(TRY, &remember);
        rule(TRY, &[go_to(SEND)]);

        let node = [meta(to, OF_PRIORITY), look_up(NODES, to, to)].concat();
        rule(SEND, &[node, reset(), copy_to(to), drop_it()]);

        let once = [self.flow(Of::Packet), is_not_in(TRIED, flow), keep(TRIED, flow, None)].concat();
        let had_it = priority_from(table.destination(flow), FORMER);
        rule(LOST, &[once, had_it, go_to(TRY)]);
        rule(LOST, &[count(COUNT_GIVEN), self.forget()]);
        for slot in self.slots(Of::Packet) {
            let say = self.say(Word::NotHere as u8);
            rule(LOST, &[priority_from(slot, FIRST), say, go_to(SEND)]);
        }
        rule(LOST, &[self.say(0), go_to(HERE)]);

        rule(HERE, &[reset(), accept()]);
    }

    /// Errors about packets that nodes have sent go to the node that tracks the connection.
    fn errors(&self, batch: &mut Batch) {
        let table = self.table;
        let (bits, mask) = ANY_WORD;
        let mut rule = |chain: &[u8], expressions: &[Vec<u8>]| table.rule(batch, chain, expressions);
        rule(ERRORS, &[is_from_peer(), go_to(ERRORS_FROM_PEERS)]);
        rule(ERRORS, &[self.says(bits, mask), self.say(0)]);
        rule(ERRORS, &[has_state(RELATED), go_to(HERE)]);
        let moved = priority_from(self.flow(Of::Subject), MOVED);
        rule(ERRORS, &[moved, count(COUNT_LEARNED), go_to(SEND)]);
        for map in [FIRST, REST] {
            for slot in self.slots(Of::Subject) {
                rule(ERRORS, &[priority_from(slot, map), count(COUNT_SENT), go_to(SEND)]);
            }
        }
        rule(ERRORS, &[go_to(HERE)]);

        rule(ERRORS_FROM_PEERS, &[has_state(RELATED), self.say(0), go_to(HERE)]);
        for slot in self.slots(Of::Subject) {
            let after = priority_from([slot, sender_of_slot()].concat(), NEXT);
            let try_next = [self.say(0), count(COUNT_ASKED), go_to(SEND)].concat();
            rule(ERRORS_FROM_PEERS, &[self.says_word(Word::Return), after, try_next]);
        }
        // Nobody tracks it. It would be routed to the address, and so to a peer again.
        rule(ERRORS_FROM_PEERS, &[self.says(bits, mask), drop_it()]);
        rule(ERRORS_FROM_PEERS, &[go_to(RETURN)]);
    }

    /// Answers agents of earlier releases.
    fn queries(&self, batch: &mut Batch) {
        self.limit(batch, QUERIES);
        let mut rule = |chain: &[u8], expressions: &[Vec<u8>]| self.table.rule(batch, chain, expressions);
        let is_tracked = has_state(ESTABLISHED_OR_RELATED);
        rule(QUERIES, &[is_protocol(UDP), is_tracked.clone(), go_to(AFFIRM)]);
        // A closed connection is not claimed: the client may have used its port again.
        rule(QUERIES, &[is_tracked, is_kept_for(MORE, CLOSING), go_to(AFFIRM)]);
        rule(
            QUERIES,
            &[has_state(ESTABLISHED_OR_RELATED | NEW), self.back(Word::NotHere)],
        );
        // Connection tracking knows the connection, but the segment does not belong to it.
        rule(QUERIES, &[drop_it()]);
        let affirm = [self.say(Word::Here as u8), self.sender(), copy_to(self.scratch())].concat();
        rule(AFFIRM, &[affirm, self.say(0), count(COUNT_ANSWERED), go_to(HERE)]);
    }

    /// Forgets which peer tracks the packet's connection. The value does not matter.
    fn forget(&self) -> Vec<u8> {
        let (flow, value) = (register(0), self.scratch());
        let forget = forget(MOVED, flow, Some(value));
        [self.flow(Of::Packet), meta(value, OF_PRIORITY), forget].concat()
    }

    /// Drops packets beyond what is returned to peers.
    fn limit(&self, batch: &mut Batch, chain: &[u8]) {
        let burst = u32::try_from(MOST_RETURNED).unwrap_or(u32::MAX);
        for is_too_much in [exceeds(MOST_RETURNED, burst), exceeds_bytes(MOST_BYTES, JOINED)] {
            self.table
                .rule(batch, chain, &[is_too_much, count(COUNT_LIMITED), drop_it()]);
        }
    }

    /// Sends a packet back to its peer with this word.
    fn back(&self, word: Word) -> Vec<u8> {
        let back = [self.say(word as u8), self.sender(), copy_to(self.scratch())];
        [back.concat(), drop_it()].concat()
    }

    /// The first of the registers after those of a flow, with room for an address.
    fn scratch(&self) -> u32 {
        register(2 * self.table.width() + 2)
    }

    /// Loads the client's address and port.
    fn client(&self, of: Of, at: u32) -> [Vec<u8>; 2] {
        let width = self.table.width();
        match (of, self.table.family) {
            (Of::Packet, _) => [self.table.source(at), payload(at + width, TRANSPORT, 0, 2)],
            (Of::Subject, Family::V4) => [payload(at, TRANSPORT, 24, 4), payload(at + width, TRANSPORT, 30, 2)],
            (Of::Subject, Family::V6) => [payload(at, TRANSPORT, 32, 16), payload(at + width, TRANSPORT, 50, 2)],
        }
    }

    /// Loads the VIP, the protocol if `has_protocol`, and the port.
    fn vip(&self, of: Of, at: u32, has_protocol: bool) -> Vec<u8> {
        let after = at + self.table.width();
        let last = after + u32::from(has_protocol);
        let parts = match (of, self.table.family) {
            (Of::Packet, _) => [
                self.table.destination(at),
                meta(after, OF_PROTOCOL),
                payload(last, TRANSPORT, 2, 2),
            ],
            (Of::Subject, Family::V4) => [
                payload(at, TRANSPORT, 20, 4),
                payload(after, TRANSPORT, 17, 1),
                payload(last, TRANSPORT, 28, 2),
            ],
            (Of::Subject, Family::V6) => [
                payload(at, TRANSPORT, 16, 16),
                payload(after, TRANSPORT, 14, 1),
                payload(last, TRANSPORT, 48, 2),
            ],
        };
        let [vip, protocol, port] = parts;
        [vip, if has_protocol { protocol } else { Vec::new() }, port].concat()
    }

    /// Loads the key of a port of a Service.
    fn service(&self, of: Of) -> Vec<u8> {
        self.vip(of, register(0), true)
    }

    /// Loads a flow: the client's address and port, the VIP and its port.
    fn flow(&self, of: Of) -> Vec<u8> {
        let after = register(self.table.width() + 1);
        [self.client(of, register(0)).concat(), self.vip(of, after, false)].concat()
    }

    /// Load the key of a slot, after the number of the set of nodes: by the client's address and port, and by its address alone. Each goes on
    /// for its sets only.
    fn slots(&self, of: Of) -> [Vec<u8>; 2] {
        let (scratch, from) = (register(15), register(4));
        [0, BY_ADDRESS].map(|flag| {
            let is_such = [
                meta(scratch, OF_PRIORITY),
                bitwise(scratch, &BY_ADDRESS.to_ne_bytes(), &[0; 4]),
                compare(scratch, EQUAL, &flag.to_ne_bytes()),
            ];
            let [address, port] = self.client(of, from);
            let length = self.table.address().1;
            let (port, length) = if flag == 0 {
                (port, length + 4)
            } else {
                (Vec::new(), length)
            };
            let slot = [
                meta(register(0), OF_PRIORITY),
                address,
                port,
                hash(from, length, SLOTS, register(1)),
            ];
            [is_such.concat(), slot.concat()].concat()
        })
    }

    /// Goes on if a packet is an ICMP error about another packet.
    fn is_error(&self) -> Vec<u8> {
        let (protocol, how, kind) = match self.table.family {
            Family::V4 => (ICMP, EQUAL, UNREACHABLE),
            Family::V6 => (ICMPV6, AT_MOST, TOO_BIG),
        };
        let at = register(15);
        [
            is_protocol(protocol),
            payload(at, TRANSPORT, 0, 1),
            compare(at, how, &[kind]),
        ]
        .concat()
    }

    /// Loads the address of the peer that sent the packet.
    fn sender(&self) -> Vec<u8> {
        let at = self.scratch();
        [payload(at, LINK, 6, 6), look_up(PEERS, at, at)].concat()
    }

    /// Goes on if the DSCP has these bits under the mask.
    fn says(&self, bits: u8, mask: u8) -> Vec<u8> {
        let at = register(15);
        match self.table.family {
            Family::V4 => [
                payload(at, NETWORK, 1, 1),
                bitwise(at, &[mask << 2], &[0]),
                compare(at, EQUAL, &[bits << 2]),
            ]
            .concat(),
            Family::V6 => [
                payload(at, NETWORK, 0, 2),
                bitwise(at, &in_class(mask), &[0; 2]),
                compare(at, EQUAL, &in_class(bits)),
            ]
            .concat(),
        }
    }

    fn says_word(&self, word: Word) -> Vec<u8> {
        self.says(word as u8, 0x3f)
    }

    /// Writes the DSCP.
    fn say(&self, code: u8) -> Vec<u8> {
        let at = register(15);
        let (keep, set) = match self.table.family {
            Family::V4 => ([0xff, 0x03], [0, code << 2]),
            Family::V6 => ([0xf0, 0x3f], in_class(code)),
        };
        [
            payload(at, NETWORK, 0, 2),
            bitwise(at, &keep, &set),
            write(at, self.table.family, 0, 2),
        ]
        .concat()
    }

    /// Goes on if the packet is a datagram of QUIC, but not the first one.
    fn continues_quic(&self) -> Vec<u8> {
        let (table, first, second) = (self.table, register(0), register(15));
        let to_quic = [
            table.destination(first),
            payload(register(table.width()), TRANSPORT, 2, 2),
            is_in(QUIC, first),
        ];
        // RFC 9000 section 17.3.1: no long header, and the fixed bit.
        let has_short_header = [
            payload(second, TRANSPORT, 8, 1),
            bitwise(second, &[0xc0], &[0]),
            compare(second, EQUAL, &[0x40]),
        ];
        [is_protocol(UDP), to_quic.concat(), has_short_header.concat()].concat()
    }
}

/// Looks up the key that these expressions load, and keeps the result in the packet's priority.
fn priority_from(key: Vec<u8>, map: &[u8]) -> Vec<u8> {
    let at = register(0);
    [key, look_up(map, at, at), set_meta(OF_PRIORITY, at)].concat()
}

/// Clears the packet's priority.
fn reset() -> Vec<u8> {
    let at = register(15);
    [load(at, &[0; 4]), set_meta(OF_PRIORITY, at)].concat()
}

/// Loads the Ethernet address of the peer that returned a packet, after the key of a slot.
fn sender_of_slot() -> Vec<u8> {
    payload(register(2), LINK, 6, 6)
}

/// Goes on if a peer sent the packet.
fn is_from_peer() -> Vec<u8> {
    let at = register(15);
    let is_ethernet = [
        meta(at, OF_INTERFACE_TYPE),
        compare(at, EQUAL, &IS_ETHERNET.to_ne_bytes()),
    ];
    [
        is_ethernet.concat(),
        payload(register(0), LINK, 6, 6),
        is_in(PEERS, register(0)),
    ]
    .concat()
}

/// The DSCP in the first two bytes of an IPv6 header.
const fn in_class(code: u8) -> [u8; 2] {
    [code >> 2, (code & 3) << 6]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_differ_from_each_other_and_from_what_others_use() {
        let words = [Word::Query, Word::Here, Word::NotHere, Word::Return].map(|word| word as u8);
        let (bits, mask) = ANY_WORD;
        for (i, word) in words.iter().enumerate() {
            assert_eq!(word & mask, bits, "{word:06b}");
            assert_eq!(word & 0b11, 0b11, "{word:06b} is of pool 2");
            assert!(!words[..i].contains(word));
        }
        assert_eq!(in_class(0b11_1111), [0x0f, 0xc0]);
    }
}
