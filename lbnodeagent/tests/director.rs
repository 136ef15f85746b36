//! The table that forwards packets to the nodes that serve their connections, against the real kernel, in a network namespace of its own. At
//! the other end of the wire, the test is the router and all peers.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use common::{Tap, in_namespace, ip, veth_pair};
use crds::Family;
use lbnodeagent::dataplane::director::nft::{self, counted};
use lbnodeagent::dataplane::director::{
    MOST_PEERS, MOST_TRIED, News, Node as Name, Nodes, Peer, Port, Servers, Vip, WithPods,
};
use lbnodeagent::vips::neighbor::Announcer;
use lbnodeagent::vips::neighbor::frame::Mac;

const MINUTE: Duration = Duration::from_mins(1);
/// Time to wait for a packet that must not come. The kernel handles a frame within the system call that sends it, or just after.
const MOMENT: Duration = Duration::from_millis(30);
const ROUTER: Mac = [2, 0, 0, 0, 0, 0xfe];
const STRANGER: Mac = [2, 0, 0, 0, 0, 0xee];
const PEERS: [Mac; 2] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];

const VIPS: [&str; 2] = ["10.200.0.1", "fd00:200::1"];

/// Messages of peers, in the DSCP: a query of an agent of an earlier release and its answers, a packet returned. A forwarded packet with
/// `NOT_HERE` has a connection that no node tracks.
const QUERY: u8 = 0x23;
const HERE: u8 = 0x27;
const NOT_HERE: u8 = 0x2b;
const RETURN: u8 = 0x2f;

const ACK: u8 = 0x10;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const PUSH: u8 = 0x08;

/// Whether connection tracking takes a segment with any numbers for a part of its connection.
const LIBERAL: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal";

fn nft(arguments: &str) -> String {
    let output = Command::new("nft").args(arguments.split_whitespace()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "nft {arguments}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Desired state of a kernel.
#[derive(Clone, Default)]
struct Wanted {
    vips: BTreeMap<IpAddr, Vip>,
    nodes: Nodes,
    servers: BTreeMap<u32, Servers>,
    tried: usize,
}

/// Tells the kernel the difference, or everything.
fn tell(wanted: &Wanted, before: Option<&Wanted>, is_refresh: bool, timeout: Duration) -> std::io::Result<()> {
    let families = |of: &Wanted| of.vips.keys().map(|vip| Family::of(*vip)).collect();
    let all = Wanted::default();
    let is_all = is_refresh || before.is_none();
    let (is, was) = (&wanted.vips, &before.unwrap_or(&all).vips);
    let others = |of: &BTreeMap<IpAddr, Vip>, than: &BTreeMap<IpAddr, Vip>| {
        let others = of.iter().filter(|(ip, vip)| than.get(*ip) != Some(*vip));
        others.map(|(ip, vip)| (*ip, vip.clone())).collect()
    };
    let are_nodes_new = before.is_none_or(|before| before.nodes != wanted.nodes);
    let news = News {
        new: if is_all { is.clone() } else { others(is, was) },
        old: if is_all { BTreeMap::new() } else { others(was, is) },
        is_all,
        families: families(wanted),
        families_before: before.map(families),
        nodes: Arc::new(wanted.nodes.clone()),
        are_nodes_new,
        servers: wanted.servers.clone(),
        are_servers_all: true,
        tried: wanted.tried,
        counts: {
            let ports = is.values().flat_map(|vip| &vip.ports);
            ports.map(|port| port.own.len()).filter(|count| *count > 0).collect()
        },
    };
    nft::tell(&news, |_| Some(0x4000), timeout)
}

/// The number of a set of nodes, with which the client's port does not count.
const STICKY: u32 = 1 << 31;

/// Two peers, and an address of each family that all nodes serve.
fn wanted() -> Wanted {
    with_peers(2)
}

/// The names of this node and of its peers.
fn name(number: u8) -> Name {
    Name::new(&format!("node{number}"), true)
}

fn with_peers(count: u8) -> Wanted {
    let peer = |number: u8| Peer {
        node: name(number),
        number: u32::from(number),
        addresses: BTreeMap::from([
            (Family::V4, address(&format!("10.31.0.{}", number + 1))),
            (Family::V6, address(&format!("2001:db8::{}", number + 1))),
        ]),
        macs: BTreeSet::from([[2, 0, 0, 0, 0, number]]),
        is_asked: true,
        seems_dead: false,
    };
    let port = |protocol, port, is_quic| Port {
        protocol,
        port,
        is_quic,
        servers: 1,
        own: Box::default(),
    };
    let vip = Vip {
        ports: [port(6, 80, false), port(17, 443, true), port(17, 53, false)].into(),
        former: None,
    };
    Wanted {
        vips: VIPS.map(|ip| (address(ip), vip.clone())).into(),
        nodes: Nodes {
            this: name(0),
            peers: (1..=count).map(peer).collect(),
            links: BTreeSet::new(),
        },
        servers: [(1, Servers::default())].into(),
        tried: MOST_TRIED,
    }
}

/// The same, where these nodes have Pods that are ready, and these have others. 0 is this node.
fn with_pods(ready: &'static [u8], others: &'static [u8]) -> Wanted {
    let ids = |numbers: &'static [u8]| numbers.iter().filter_map(|number| name(*number).id);
    let with_pods = WithPods {
        ready: ids(ready).map(|id| (id, 1)).collect(),
        others: ids(others).collect(),
    };
    let servers = Servers {
        with_pods: Some(with_pods),
        is_sticky: false,
    };
    Wanted {
        servers: [(1, servers)].into(),
        ..wanted()
    }
}

/// A packet from a client to the address.
#[derive(Clone, Copy)]
struct Packet {
    family: Family,
    from: Mac,
    port: u16,
    to: u16,
    /// 6, 17, or that of ICMP.
    protocol: u8,
    /// The protocol of the packet that an ICMP error is about.
    subject: u8,
    /// Bytes of data.
    length: usize,
    /// Flags of TCP, the first byte of a datagram.
    kind: u8,
    dscp: u8,
}

fn segment(family: Family, port: u16) -> Packet {
    Packet {
        family,
        from: ROUTER,
        port,
        to: 80,
        protocol: 6,
        kind: ACK,
        dscp: 0,
        subject: 0,
        length: 0,
    }
}

/// A router reports that an answer to this packet was too large for it.
fn too_large(answer_to: Packet) -> Packet {
    let (protocol, kind) = match answer_to.family {
        Family::V4 => (1, 3),
        Family::V6 => (58, 2),
    };
    Packet {
        protocol,
        kind,
        subject: answer_to.protocol,
        ..answer_to
    }
}

fn datagram(family: Family, port: u16, first: u8) -> Packet {
    Packet {
        to: 443,
        protocol: 17,
        kind: first,
        ..segment(family, port)
    }
}

/// The sum of RFC 1071.
fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let bytes = parts.concat();
    let words = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!u16::try_from(sum).unwrap()).to_be_bytes()
}

impl Packet {
    fn by(self, from: Mac, dscp: u8) -> Self {
        Self { from, dscp, ..self }
    }

    fn frame(self, own: Mac) -> Vec<u8> {
        let (client, vip) = match self.family {
            Family::V4 => (address("192.0.2.1"), address("10.200.0.1")),
            Family::V6 => (address("2001:db8:1::1"), address("fd00:200::1")),
        };
        let (client, vip) = (octets(client), octets(vip));
        let ports = [self.port.to_be_bytes(), self.to.to_be_bytes()].concat();
        let mut transport = match self.protocol {
            1 | 58 => self.error(&client, &vip),
            6 => [
                &ports[..],
                &[0, 0, 0, 1, 0, 0, 0, 1, 0x50, self.kind, 0xff, 0xff, 0, 0, 0, 0],
            ]
            .concat(),
            _ => [&ports[..], &[0, 9, 0, 0, self.kind]].concat(),
        };
        transport.resize(transport.len() + self.length, 0);
        let length = u16::try_from(transport.len()).unwrap().to_be_bytes();
        let pseudo = [&client[..], &vip, &[0, self.protocol], &length].concat();
        let (pseudo, at) = match self.protocol {
            1 => (&[][..], 2),
            6 => (&pseudo[..], 16),
            17 => (&pseudo[..], 6),
            _ => (&pseudo[..], 2),
        };
        let sum = checksum(&[pseudo, &transport]);
        transport[at..at + 2].copy_from_slice(&sum);
        let (kind, network) = match self.family {
            Family::V4 => {
                let total = u16::try_from(20 + transport.len()).unwrap().to_be_bytes();
                let mut header = [
                    &[0x45, self.dscp << 2][..],
                    &total,
                    &[0, 0, 0x40, 0, 64, self.protocol, 0, 0],
                    &client,
                    &vip,
                ]
                .concat();
                let sum = checksum(&[&header]);
                header[10..12].copy_from_slice(&sum);
                ([0x08, 0x00], header)
            }
            Family::V6 => {
                let class = [0x60 | self.dscp >> 2, (self.dscp & 3) << 6, 0, 0];
                let header = [&class[..], &length, &[self.protocol, 64], &client, &vip].concat();
                ([0x86, 0xdd], header)
            }
        };
        [&own[..], &self.from, &kind, &network, &transport].concat()
    }

    /// An ICMP error with an MTU of 1,400, and the first bytes of the packet that it is about.
    fn error(self, client: &[u8], vip: &[u8]) -> Vec<u8> {
        let code = if self.protocol == 1 { 4 } else { 0 };
        let header = [self.kind, code, 0, 0, 0, 0, 5, 120];
        let ports = [self.to.to_be_bytes(), self.port.to_be_bytes()].concat();
        let about = match self.family {
            Family::V4 => {
                let start = [0x45, 0, 5, 220, 0, 0, 0x40, 0, 64, self.subject, 0, 0];
                let mut about = [&start[..], vip, client].concat();
                let sum = checksum(&[&about]);
                about[10..12].copy_from_slice(&sum);
                about
            }
            Family::V6 => [&[0x60, 0, 0, 0, 5, 180, self.subject, 64][..], vip, client].concat(),
        };
        [&header[..], &about, &ports, &[5, 180, 0, 0]].concat()
    }
}

/// Destination and DSCP of a frame, and the flags of TCP, the first byte of a datagram or the type of ICMP.
fn seen(frame: &[u8]) -> (Mac, u8, u8) {
    let mac = frame[..6].try_into().unwrap();
    let (dscp, protocol, transport) = if frame[12..14] == [0x08, 0x00] {
        assert_eq!(checksum(&[&frame[14..34]]), [0, 0], "the header's sum is wrong");
        (frame[15] >> 2, frame[23], 34)
    } else {
        ((frame[14] & 0xf) << 2 | frame[15] >> 6, frame[20], 54)
    };
    let kind = match protocol {
        6 => 13,
        17 => 8,
        _ => 0,
    };
    (mac, dscp, frame[transport + kind])
}

/// This node, with a wire to the router and its peers.
struct Node {
    announcer: Announcer,
    tap: Tap,
    /// The index of its interface, and of the other end.
    near: u32,
    far: u32,
    own: Mac,
}

impl Node {
    fn new() -> Self {
        veth_pair();
        // Turn retransmissions off for abandoned handshakes.
        std::fs::write("/proc/sys/net/ipv4/tcp_synack_retries", "0").unwrap();
        ip("address add 10.200.0.1/32 dev lo");
        ip("address add fd00:200::1/128 dev lo nodad");
        ip("route add default via 10.31.0.254 dev eth0");
        ip("route add default via 2001:db8::fe dev eth0");
        let mac = |mac: Mac| mac.map(|byte| format!("{byte:02x}")).join(":");
        for (address, of) in [
            ("10.31.0.254", ROUTER),
            ("2001:db8::fe", ROUTER),
            ("10.31.0.2", PEERS[0]),
            ("10.31.0.3", PEERS[1]),
            ("2001:db8::2", PEERS[0]),
            ("2001:db8::3", PEERS[1]),
        ] {
            ip(&format!(
                "neighbour add {address} lladdr {} dev eth0 nud permanent",
                mac(of)
            ));
        }
        let shown: serde_json::Value = serde_json::from_str(&ip("-j link show")).unwrap();
        let link = |name: &str| {
            let links = shown.as_array().unwrap();
            links.iter().find(|link| link["ifname"] == name).unwrap().clone()
        };
        let own = link("eth0")["address"].as_str().unwrap().to_owned();
        let own: Vec<u8> = own
            .split(':')
            .map(|byte| u8::from_str_radix(byte, 16).unwrap())
            .collect();
        let index = |name: &str| u32::try_from(link(name)["ifindex"].as_u64().unwrap()).unwrap();
        Self {
            announcer: Announcer::open().unwrap(),
            tap: Tap::open(),
            near: index("eth0"),
            far: index("far0"),
            own: own.try_into().unwrap(),
        }
    }

    /// Tells its kernel this. Clients outside come in by its wire.
    fn tell(&self, mut wanted: Wanted) {
        wanted.nodes.links = [self.near].into();
        tell(&wanted, None, false, MINUTE).unwrap();
    }

    /// Sends it a packet.
    async fn send(&self, packet: Packet) {
        self.announcer.send(self.far, &packet.frame(self.own)).await.unwrap();
    }

    /// Packets that the node sent since the last call, except for neighbour discovery.
    async fn sent(&self) -> Vec<(Mac, u8, u8)> {
        tokio::time::sleep(MOMENT).await;
        self.sent_by_now()
    }

    fn sent_by_now(&self) -> Vec<(Mac, u8, u8)> {
        let is_meant = |frame: &[u8]| {
            let protocol = match frame.get(12..14) {
                Some([0x08, 0x00]) => frame[23],
                Some([0x86, 0xdd]) => frame[20],
                _ => return false,
            };
            let is_neighbour_discovery = protocol == 58 && frame[54] >= 133;
            matches!(protocol, 1 | 6 | 17 | 58) && !is_neighbour_discovery && frame[..6] != self.own
        };
        let mut sent: Vec<_> = self
            .tap
            .frames(self.far, is_meant)
            .iter()
            .map(|frame| seen(frame))
            .collect();
        sent.sort_unstable();
        sent
    }

    /// The same without a wait: the kernel answers within the system call that sends it the packet.
    async fn answer_soon(&self, packet: Packet) -> Vec<(Mac, u8, u8)> {
        self.send(packet).await;
        self.sent_by_now()
    }

    /// Sends it a packet, and says what it sends then.
    async fn answer(&self, packet: Packet) -> Vec<(Mac, u8, u8)> {
        self.send(packet).await;
        self.sent().await
    }
}

/// The client is told that there is no such connection.
fn is_reset(sent: &[(Mac, u8, u8)]) -> bool {
    matches!(sent, [(ROUTER, 0, flags)] if flags & RST != 0)
}

fn total(name: &str) -> u64 {
    let counted = counted();
    counted
        .iter()
        .filter(|((known, _), _)| known == name)
        .map(|(_, packets)| packets)
        .sum()
}

#[test]
fn the_table_is_made_changed_and_gone() {
    in_namespace(async || {
        let nothing = Wanted::default();
        tell(&nothing, None, false, MINUTE).expect("there is none to remove");
        assert_eq!(nft("list ruleset"), "");
        let first = wanted();
        tell(&first, None, false, MINUTE).unwrap();
        let text = nft("list ruleset");
        for expected in [
            "table ip purelb-flows {",
            "table ip6 purelb-flows {",
            "type filter hook prerouting priority mangle; policy accept;",
            "02:00:00:00:00:01 : 10.31.0.2",
            "02:00:00:00:00:02 : 2001:db8::3",
            "10.200.0.1 . tcp . 80 expires",
            "10.200.0.1 . 443 expires",
            "ip ttl <= 5 accept",
            "jhash ip saddr . th sport mod 251 seed 0x5eed",
        ] {
            assert!(text.contains(expected), "{text}\n{expected}");
        }
        // Programs read it as JSON.
        nft("-j list ruleset");
        assert_eq!(total("sent"), 0);

        // An address more, and one family less. Connections that were found stay known.
        let moved = "192.0.2.1 . 1 . 10.200.0.1 . 80";
        nft(&format!("add element ip purelb-flows moved {{ {moved} : 0:1 }}"));
        let mut second = first.clone();
        let vip = first.vips[&address("10.200.0.1")].clone();
        second.vips = ["10.200.0.1", "10.200.0.2"].map(|ip| (address(ip), vip.clone())).into();
        tell(&second, Some(&first), false, MINUTE).unwrap();
        let text = nft("list ruleset");
        assert!(text.contains("10.200.0.2 . tcp . 80") && text.contains(moved), "{text}");
        assert!(!text.contains("ip6 "), "{text}");
        // A peer less, and they may be elsewhere.
        let mut third = second.clone();
        third.nodes.peers.remove(0);
        tell(&third, Some(&second), true, MINUTE).unwrap();
        let text = nft("list ruleset");
        assert!(!text.contains(moved) && !text.contains("10.31.0.2"), "{text}");
        assert!(text.contains("10.31.0.3"), "{text}");

        // Somebody has removed it: that is an error, and it is made anew.
        nft("delete table ip purelb-flows");
        let mut fourth = third.clone();
        fourth.vips.remove(&address("10.200.0.2"));
        assert!(tell(&fourth, Some(&third), false, MINUTE).is_err());
        tell(&fourth, None, false, MINUTE).unwrap();
        tell(&nothing, Some(&fourth), false, MINUTE).unwrap();
        assert_eq!(nft("list ruleset"), "");

        // Addresses expire by themselves.
        tell(&first, None, false, Duration::from_secs(1)).unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert!(!nft("list ruleset").contains("10.200.0.1 "));
    });
}

/// The same connections go to the same node on all nodes: this one, and one whose peer this one is.
#[test]
fn connections_go_to_the_first_node_of_their_slot() {
    in_namespace(async || {
        let node = Node::new();
        for family in [Family::V4, Family::V6] {
            // Only the second peer has a Pod.
            node.tell(with_pods(&[2], &[0, 1]));
            for kind in [SYN, ACK, ACK | PUSH] {
                let packet = Packet {
                    kind,
                    dscp: 46,
                    ..segment(family, 1001)
                };
                assert_eq!(node.answer(packet).await, [(PEERS[1], 46, kind)], "{family:?}");
            }
            for first in [0xc3, 0x43] {
                let sent = node.answer(datagram(family, 1002, first)).await;
                assert_eq!(sent, [(PEERS[1], 0, first)]);
            }
            // This one has the only one.
            node.tell(with_pods(&[0], &[]));
            let syn = |port| Packet {
                kind: SYN,
                ..segment(family, port)
            };
            assert!(is_reset(&node.answer(syn(1003)).await), "nobody listens here");
            // None of them has, or one on another segment.
            node.tell(with_pods(&[7], &[]));
            assert!(is_reset(&node.answer(syn(1004)).await));

            // All serve: each gets a part.
            node.tell(wanted());
            let mut shares = BTreeMap::<Mac, usize>::new();
            for port in 2_000..2_150 {
                for (to, _, _) in node.answer_soon(syn(port)).await {
                    *shares.entry(to).or_default() += 1;
                }
            }
            println!("{family:?}: {shares:?}");
            for to in [ROUTER, PEERS[0], PEERS[1]] {
                let share = shares.get(&to).copied().unwrap_or_default();
                assert!((25..=75).contains(&share), "{shares:?}");
            }
            assert_eq!(shares.values().sum::<usize>(), 150);

            // With session affinity, all of a client goes to one node.
            let mut sticky = wanted();
            let servers = Servers {
                is_sticky: true,
                ..Servers::default()
            };
            sticky.servers = [(STICKY | 1, servers)].into();
            for vip in sticky.vips.values_mut() {
                vip.ports.iter_mut().for_each(|port| port.servers |= STICKY);
            }
            node.tell(sticky);
            let mut to = BTreeSet::new();
            for port in 3_000..3_020 {
                to.extend(node.answer_soon(syn(port)).await.into_iter().map(|(to, _, _)| to));
            }
            assert_eq!(to.len(), 1, "{to:?}");
        }
    });
}

/// Connections from its own Pods are kube-proxy's.
#[test]
fn new_connections_go_to_this_nodes_own_pods() {
    in_namespace(async || {
        let node = Node::new();
        ip("address add 10.244.1.2/32 dev lo");
        ip("address add fd00:244:1::2/128 dev lo nodad");
        let pods = ["10.244.1.2:8080", "[fd00:244:1::2]:8080"].map(|at| TcpListener::bind(at).unwrap());
        let mut wanted = with_pods(&[0], &[]);
        for (vip, pod) in wanted.vips.values_mut().zip(&pods) {
            let pod = pod.local_addr().unwrap();
            vip.ports[0].own = [(pod.ip(), pod.port())].into();
        }
        for family in [Family::V4, Family::V6] {
            let syn = |port| Packet {
                kind: SYN,
                ..segment(family, port)
            };
            tell(&wanted, None, false, MINUTE).unwrap();
            assert!(
                is_reset(&node.answer(syn(1001)).await),
                "no client outside comes by the wire"
            );
            node.tell(wanted.clone());
            assert_eq!(node.answer(syn(1002)).await, [(ROUTER, 0, SYN | ACK)], "{family:?}");
            assert_eq!(node.answer(syn(1003).by(PEERS[0], 0)).await, [(ROUTER, 0, SYN | ACK)]);
        }
        nft("-j list ruleset");
    });
}

#[test]
fn pods_of_this_node_are_served_here() {
    in_namespace(async || {
        let node = Node::new();
        // The wire is none by which clients outside come.
        tell(&with_pods(&[2], &[0]), None, false, MINUTE).unwrap();
        for family in [Family::V4, Family::V6] {
            let syn = Packet {
                kind: SYN,
                ..segment(family, 1001)
            };
            assert!(is_reset(&node.answer(syn).await));
        }
    });
}

#[test]
fn a_returned_packet_goes_to_the_next_node_and_those_after_it_directly() {
    in_namespace(async || {
        let node = Node::new();
        node.tell(with_pods(&[1], &[2, 0]));
        for family in [Family::V4, Family::V6] {
            for packet in [segment(family, 1001), datagram(family, 1001, 0x43)] {
                let kind = packet.kind;
                assert_eq!(node.answer(packet).await, [(PEERS[0], 0, kind)]);
                let next = node.answer(packet.by(PEERS[0], RETURN)).await;
                assert_eq!(next, [(PEERS[1], 0, kind)], "{family:?}");
                let marked = Packet { dscp: 46, ..packet };
                assert_eq!(node.answer(marked).await, [(PEERS[1], 46, kind)], "it is remembered");
                // No node tracks it: the one with a Pod that is ready tells the client.
                let last = node.answer(packet.by(PEERS[1], RETURN)).await;
                assert_eq!(last, [(PEERS[0], NOT_HERE, kind)]);
                assert_eq!(node.answer(packet).await, [(PEERS[0], 0, kind)]);
            }
            // The client uses its port again.
            let packet = segment(family, 1001);
            assert_eq!(node.answer(packet.by(PEERS[0], RETURN)).await, [(PEERS[1], 0, ACK)]);
            let syn = Packet { kind: SYN, ..packet };
            assert_eq!(node.answer(syn).await, [(PEERS[0], 0, SYN)]);
            assert_eq!(node.answer(packet).await, [(PEERS[0], 0, ACK)]);
        }
    });
}

#[test]
fn connections_of_this_nodes_slots_may_be_elsewhere_too() {
    in_namespace(async || {
        let node = Node::new();
        node.tell(with_pods(&[0], &[1, 2]));
        for family in [Family::V4, Family::V6] {
            for port in 1_001..1_009 {
                let packet = segment(family, port);
                let [(one, 0, ACK)] = node.answer(packet).await[..] else {
                    panic!("not one packet");
                };
                let [(other, 0, ACK)] = node.answer(packet.by(one, RETURN)).await[..] else {
                    panic!("not one packet");
                };
                assert_eq!(BTreeSet::from([one, other]), PEERS.into());
                assert!(
                    is_reset(&node.answer(packet.by(other, RETURN)).await),
                    "no node tracks it"
                );
            }
        }
    });
}

#[test]
fn a_peer_that_seems_dead_is_tried_last() {
    in_namespace(async || {
        let node = Node::new();
        let mut one_dead = wanted();
        one_dead.nodes.peers[0].seems_dead = true;
        node.tell(one_dead);
        for port in 1_001..1_020 {
            let packet = segment(Family::V4, port);
            let syn = Packet { kind: SYN, ..packet };
            assert!(node.answer(syn).await.iter().all(|(to, _, _)| *to != PEERS[0]));
            assert_eq!(node.answer(packet).await, [(PEERS[1], 0, ACK)]);
            let last = node.answer(packet.by(PEERS[1], RETURN)).await;
            assert_eq!(last, [(PEERS[0], 0, ACK)]);
        }
    });
}

/// That node may have served connections itself, as earlier releases do.
#[test]
fn the_node_that_had_the_address_is_tried_before_a_client_is_told() {
    in_namespace(async || {
        let node = Node::new();
        let mut moved = with_pods(&[0], &[]);
        for vip in moved.vips.values_mut() {
            vip.former = Some(2);
        }
        node.tell(moved);
        for family in [Family::V4, Family::V6] {
            let packet = segment(family, 1001);
            for _ in 0..2 {
                assert_eq!(node.answer(packet).await, [(PEERS[1], 0, ACK)], "{family:?}");
            }
            assert!(is_reset(&node.answer(packet.by(PEERS[1], RETURN)).await));
        }
    });
}

#[test]
fn packets_of_peers_are_served_or_returned() {
    in_namespace(async || {
        let node = Node::new();
        let listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|at| TcpListener::bind(at).unwrap());
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|at| UdpSocket::bind(at).unwrap());
        // By its own table, this node would send them on.
        node.tell(with_pods(&[2], &[1]));
        for (family, socket) in [Family::V4, Family::V6].into_iter().zip(&sockets) {
            // Packets with these numbers are no part of the connection for its socket, which resets it.
            std::fs::write(LIBERAL, "1").unwrap();
            let open = async |port| {
                let own = segment(family, port).by(PEERS[0], 0);
                assert_eq!(node.answer(Packet { kind: SYN, ..own }).await, [(ROUTER, 0, SYN | ACK)]);
                own
            };
            assert!(is_reset(&node.answer(open(2011).await).await), "it is served");
            // Also packets from outside, since this node tracks their connection.
            assert!(is_reset(&node.answer(open(2012).await.by(ROUTER, 0)).await));
            // An agent of an earlier release queries all nodes.
            let own = open(2001).await;
            let sent = node.answer(own.by(PEERS[0], QUERY)).await;
            assert!(sent.contains(&(PEERS[0], HERE, ACK)), "{sent:?}");
            // The connection is closed: a packet from its port may belong to another one.
            node.send(Packet { kind: RST, ..own }).await;
            node.sent().await;
            assert_eq!(node.answer(own.by(PEERS[0], QUERY)).await, [(PEERS[0], NOT_HERE, ACK)]);
            std::fs::write(LIBERAL, "0").unwrap();

            let other = segment(family, 2002);
            assert_eq!(node.answer(other.by(PEERS[0], 0)).await, [(PEERS[0], RETURN, ACK)]);
            assert_eq!(
                node.answer(other.by(PEERS[0], QUERY)).await,
                [(PEERS[0], NOT_HERE, ACK)]
            );
            assert_eq!(node.answer(other.by(PEERS[0], HERE)).await, []);
            assert!(
                is_reset(&node.answer(other.by(PEERS[0], NOT_HERE)).await),
                "no node tracks it"
            );
            // Only peers can say so.
            for word in [QUERY, HERE, NOT_HERE, RETURN] {
                assert_eq!(node.answer(other.by(STRANGER, word)).await, [(PEERS[1], 0, ACK)]);
            }

            // QUIC, which has answered once.
            let quic = datagram(family, 2004, 0xc3).by(PEERS[1], 0);
            assert_eq!(node.answer(quic).await, []);
            let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
            socket.send_to(b"\x43", client).unwrap();
            assert_eq!(node.sent().await, [(ROUTER, 0, 0x43)]);
            assert_eq!(node.answer(datagram(family, 2004, 0x43).by(PEERS[1], 0)).await, []);
            socket.recv_from(&mut [0; 9]).expect("it is served");
            // One that begins with a short header began elsewhere. Datagrams of other ports may be anything.
            let sent = node.answer(datagram(family, 2005, 0x43).by(PEERS[1], 0)).await;
            assert_eq!(sent, [(PEERS[1], RETURN, 0x43)]);
            let text = Packet {
                to: 53,
                ..datagram(family, 2006, 0x43)
            };
            let sent = node.answer(text.by(PEERS[1], 0)).await;
            assert!(sent.iter().all(|(mac, _, _)| *mac == ROUTER), "{sent:?}");
        }
        drop(listeners);
    });
}

#[test]
fn errors_of_routers_go_to_the_node_that_has_the_connection() {
    in_namespace(async || {
        let node = Node::new();
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|at| UdpSocket::bind(at).unwrap());
        node.tell(with_pods(&[1], &[2]));
        for (family, socket) in [Family::V4, Family::V6].into_iter().zip(&sockets) {
            for (packet, port) in [(segment(family, 7001), 7002), (datagram(family, 7001, 0x43), 7003)] {
                let error = too_large(packet);
                let kind = error.kind;
                assert_eq!(node.answer(error).await, [(PEERS[0], 0, kind)], "{family:?}");
                // The connection was found at the second node.
                assert_eq!(
                    node.answer(packet.by(PEERS[0], RETURN)).await,
                    [(PEERS[1], 0, packet.kind)]
                );
                assert_eq!(node.answer(error).await, [(PEERS[1], 0, kind)], "{family:?}");
                // Next hops are chosen by the router's address, so the error may come to a node that never saw the connection.
                let error = too_large(Packet { port, ..packet });
                assert_eq!(node.answer(error.by(PEERS[0], RETURN)).await, [(PEERS[1], 0, kind)]);
                assert_eq!(
                    node.answer(error.by(PEERS[1], RETURN)).await,
                    [],
                    "it does not go in circles"
                );
                assert_eq!(node.answer(error.by(PEERS[0], 0)).await, [(PEERS[0], RETURN, kind)]);
                assert_eq!(node.answer(error.by(PEERS[0], QUERY)).await, []);
            }
            // This node has the connection: its kernel heeds what a peer passes on.
            let own = datagram(family, 7004, 0xc3);
            assert_eq!(node.answer(own.by(PEERS[0], 0)).await, []);
            let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
            socket.send_to(b"\x43", client).unwrap();
            assert_eq!(node.sent().await, [(ROUTER, 0, 0x43)]);
            let route = || {
                ip(match family {
                    Family::V4 => "route get 192.0.2.1 from 10.200.0.1",
                    Family::V6 => "route get 2001:db8:1::1 from fd00:200::1",
                })
            };
            assert!(!route().contains("mtu 1400"));
            assert_eq!(node.answer(too_large(own).by(PEERS[0], 0)).await, []);
            assert!(route().contains("mtu 1400"), "{family:?}: {}", route());
        }
    });
}

/// The largest segment, by both families: more messages than a socket's buffer has room for answers.
#[test]
fn the_kernel_takes_all_peers_and_a_thousand_ports_of_a_service() {
    in_namespace(async || {
        let most = u8::try_from(MOST_PEERS).unwrap();
        let mut all = with_peers(most);
        for vip in all.vips.values_mut() {
            let port = |port| Port {
                port,
                is_quic: true,
                ..vip.ports[1].clone()
            };
            vip.ports = (1..=1_000).map(port).collect();
        }
        let began = Instant::now();
        tell(&all, None, false, MINUTE).unwrap();
        println!("made in {:?}", began.elapsed());
        let listed = |what: &str, family: &str, name: &str| nft(&format!("list {what} {family} purelb-flows {name}"));
        for family in ["ip", "ip6"] {
            assert_eq!(listed("map", family, "peers").matches("02:00").count(), MOST_PEERS);
            assert_eq!(listed("set", family, "quic").matches("expires").count(), 1_000);
            assert_eq!(listed("map", family, "services").matches("expires").count(), 1_000);
        }
        let mut fewer = all.clone();
        fewer.nodes.peers.pop();
        tell(&fewer, Some(&all), false, MINUTE).unwrap();

        // A refusal is read, also if there are more of them than fit, and nothing is changed.
        nft("delete table ip6 purelb-flows");
        let error = tell(&all, Some(&fewer), false, MINUTE).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        assert_eq!(listed("map", "ip", "peers").matches("02:00").count(), MOST_PEERS - 1);
    });
}

#[test]
fn a_slot_has_as_many_peers_as_are_tried_and_those_that_seem_dead() {
    in_namespace(async || {
        let mut all = with_peers(20);
        all.nodes.this.serves = false;
        all.nodes.peers[0].seems_dead = true;
        for tried in [MOST_TRIED, 1] {
            all.tried = tried;
            tell(&all, None, false, MINUTE).unwrap();
            let next = nft("list map ip purelb-flows next");
            assert_eq!(next.matches("02:00:00").count(), 251 * (tried + 1));
        }
    });
}

/// A sender outside must not have nodes multiply its traffic.
#[test]
fn a_flood_of_packets_without_a_connection_is_returned_so_often() {
    // In a second, and one packet of the largest size.
    const PACKETS: u64 = 20_000;
    const BYTES: u64 = 10_000_000;
    const AT_ONCE: u64 = 65_536;
    in_namespace(async || {
        let node = Node::new();
        node.tell(wanted());
        for family in [Family::V4, Family::V6] {
            for (length, count) in [(0, 60_000_u16), (1_400, 30_000)] {
                let (before, began) = (total("answered"), Instant::now());
                for port in 1_024..1_024 + count {
                    let packet = segment(family, port).by(PEERS[0], 0);
                    node.send(Packet { length, ..packet }).await;
                }
                let returned = total("answered") - before;
                let seconds = began.elapsed().as_secs() + 2;
                println!(
                    "{family:?}, {length} bytes: {returned} of {count} in {:?}",
                    began.elapsed()
                );
                assert!(returned > 0 && returned <= PACKETS * seconds, "{returned} packets");
                let bytes = returned * u64::try_from(length).unwrap();
                assert!(bytes <= BYTES * seconds + AT_ONCE, "{bytes} bytes");
            }
        }
        assert!(total("limited") > 0 || total("answered") == 2 * (60_000 + 30_000));
        // A busy machine sends too slowly to reach the limits.
        for family in ["ip", "ip6"] {
            let rules = nft(&format!("list table {family} purelb-flows"));
            for limit in [format!("over {PACKETS}/second"), format!("over {BYTES} bytes/second")] {
                assert_eq!(
                    rules.matches(&limit).count(),
                    2,
                    "{limit}, for returned packets and for queries"
                );
            }
        }
        // Wait until it has ended.
        tokio::time::sleep(Duration::from_secs(1)).await;
        node.sent().await;
        let packet = segment(Family::V4, 1_000).by(PEERS[0], 0);
        assert_eq!(node.answer(packet).await, [(PEERS[0], RETURN, ACK)]);
    });
}

/// Measures the table's cost for a packet of a local connection. The kernel receives a packet within the call that sends it, so that call
/// is timed. A noisy machine only shows that the cost is small.
#[test]
#[ignore = "a measurement: make bench-routing"]
fn measured_a_packet_of_a_connection_of_this_node() {
    const ROUNDS: usize = 31;
    const PACKETS: u32 = 20_000;
    in_namespace(async || {
        let node = Node::new();
        let socket = UdpSocket::bind("10.200.0.1:443").unwrap();
        // Connection tracking is there in either case, as with kube-proxy.
        nft("add table ip tracked");
        nft("add chain ip tracked prerouting { type filter hook prerouting priority 0 ; }");
        nft("add rule ip tracked prerouting ct state invalid drop");
        let packet = datagram(Family::V4, 5001, 0xc3);
        node.send(packet).await;
        let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
        socket.send_to(b"x", client).unwrap();
        let all = wanted();
        let elsewhere = Wanted {
            vips: [(address("10.200.0.2"), wanted().vips[&address("10.200.0.1")].clone())].into(),
            ..wanted()
        };
        let mut times = BTreeMap::<&str, Vec<Duration>>::new();
        for _ in 0..ROUNDS {
            for (name, wanted) in [
                ("without a table", &Wanted::default()),
                ("to another address", &elsewhere),
                ("to the address", &all),
            ] {
                tell(wanted, None, false, MINUTE).unwrap();
                let began = Instant::now();
                for _ in 0..PACKETS {
                    node.send(packet).await;
                }
                times.entry(name).or_default().push(began.elapsed() / PACKETS);
            }
        }
        for (name, mut times) in times {
            times.sort_unstable();
            println!(
                "{name}: {:?} at the median of {ROUNDS} rounds, {:?} at best",
                times[ROUNDS / 2],
                times[0]
            );
        }
    });
}
