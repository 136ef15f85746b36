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
use decisions::placement::plan::ForwardingMode;
use lbnodeagent::dataplane::forwarding::backend_ids::BackendsId;
use lbnodeagent::dataplane::forwarding::evidence::{Hop, Probe, ProbeFault};
use lbnodeagent::dataplane::forwarding::nft::{self, Counter, MAX_FLOWS};
use lbnodeagent::dataplane::forwarding::peers::{MAX_PEERS, Node as Name, Nodes, Peer};
use lbnodeagent::dataplane::forwarding::slots::{Backends, FULL_SLOTS};
use lbnodeagent::dataplane::forwarding::{Paths, Port, TableUpdate, Vip, probe};
use lbnodeagent::vips::neighbor::Announcer;
use lbnodeagent::vips::neighbor::frame::Mac;

const MINUTE: Duration = Duration::from_mins(1);
/// Time to wait for a packet that must not come. The kernel handles a frame within the system call that sends it, or just after.
const MOMENT: Duration = Duration::from_millis(30);
const ROUTER: Mac = [2, 0, 0, 0, 0, 0xfe];
const STRANGER: Mac = [2, 0, 0, 0, 0, 0xee];
const PEERS: [Mac; 2] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];

const VIPS: [&str; 2] = ["10.200.0.1", "fd00:200::1"];

/// Messages of peers, in the DSCP: a query and its answers, and a returned packet. A forwarded packet with `NOT_HERE` is not returned.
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

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// Desired state of a kernel: an address of each family, whose ports have the same backends.
#[derive(Clone, Default)]
struct Wanted {
    vips: BTreeMap<IpAddr, Vip>,
    nodes: Nodes,
    backends: Backends,
    slots: u8,
    /// Whether all hops have passed their probes.
    is_verified: bool,
    unreachable: BTreeSet<u32>,
}

impl Wanted {
    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn with_vips(self, change: impl Fn(&mut Vip)) -> Self {
        self.with(|wanted| wanted.vips.values_mut().for_each(change))
    }

    /// The same without a setting, after the probes.
    fn by_evidence(self) -> Self {
        self.with(|wanted| (wanted.backends.is_forced, wanted.is_verified) = (false, true))
    }

    fn remote_only(self) -> Self {
        self.with(|wanted| wanted.backends.is_remote_only = true)
    }

    fn id(&self) -> BackendsId {
        BackendsId::new(1, &self.backends, self.slots)
    }

    fn vips(&self) -> BTreeMap<IpAddr, Vip> {
        let mut vips = self.vips.clone();
        for port in vips.values_mut().flat_map(|vip| &mut vip.ports) {
            port.backends = self.id();
        }
        vips
    }
}

/// Writes the difference to `before`, or everything.
fn apply(wanted: &Wanted, before: Option<&Wanted>, timeout: Duration) -> std::io::Result<()> {
    let families = |of: &Wanted| of.vips.keys().map(|vip| Family::of(*vip)).collect();
    let (is, was) = (wanted.vips(), before.map(Wanted::vips).unwrap_or_default());
    let others = |of: &BTreeMap<IpAddr, Vip>, than: &BTreeMap<IpAddr, Vip>| {
        let others = of.iter().filter(|(ip, vip)| than.get(*ip) != Some(*vip));
        others.map(|(ip, vip)| (*ip, vip.clone())).collect()
    };

    let mut peers: Vec<&Peer> = wanted.nodes.peers.iter().collect();
    peers.sort_by_key(|peer| peer.seems_dead);
    let verified = peers.iter().filter(|_| wanted.is_verified);
    let verified = verified.flat_map(|peer| {
        peer.addresses
            .keys()
            .map(|(link, family)| Hop::new(*link, peer, *family))
    });
    let ports = is.values().flat_map(|vip| &vip.ports);

    let update = TableUpdate {
        added: others(&is, &was),
        removed: others(&was, &is),
        is_complete: before.is_none(),
        families: families(wanted),
        families_before: before.map(families),
        nodes: Arc::new(wanted.nodes.clone()),
        paths: Paths {
            verified: verified.collect(),
            unreachable: wanted.unreachable.clone(),
            search_order: peers.iter().map(|peer| peer.number).collect(),
        },
        are_peers_new: true,
        backends: [(wanted.id(), wanted.backends.clone())].into(),
        are_backends_complete: true,
        shapes: (wanted.slots > 0).then(|| wanted.id().shape()).into_iter().collect(),
        own_counts: ports.map(|port| port.own.len()).filter(|count| *count > 0).collect(),
    };
    nft::apply(&update, |_| Some(0x4000), timeout)
}

/// The names of this node and of its peers.
fn name(number: u8) -> Name {
    Name::new(&format!("node{number}"), true)
}

/// So many peers, and `directServerReturn: true` for Pods on these nodes. 0 is this node.
fn with_peers(count: u8, pods: &[u8]) -> Wanted {
    let link = nix::net::if_::if_nametoindex("eth0").unwrap_or(99);
    let peer = |number: u8| Peer {
        node: name(number),
        number: u32::from(number),
        addresses: BTreeMap::from([
            ((link, Family::V4), address(&format!("10.31.0.{}", number + 1))),
            ((link, Family::V6), address(&format!("2001:db8::{}", number + 1))),
        ]),
        macs: BTreeSet::from([[2, 0, 0, 0, 0, number]]),
        has_table: true,
        ..Peer::default()
    };
    let port = |protocol, port, is_quic| Port {
        protocol,
        port,
        is_quic,
        mode: ForwardingMode::Always,
        backends: BackendsId::default(),
        own: Box::default(),
    };
    let vip = Vip {
        ports: [port(6, 80, false), port(17, 443, true), port(17, 53, false)].into(),
        ..Vip::default()
    };
    Wanted {
        vips: VIPS.map(|ip| (address(ip), vip.clone())).into(),
        nodes: Nodes {
            this: name(0),
            peers: (1..=count).map(peer).collect(),
            links: [link].into(),
        },
        backends: Backends {
            weights: pods.iter().map(|number| (name(*number).id.unwrap(), 1)).collect(),
            is_forced: true,
            ..Backends::default()
        },
        slots: if pods.is_empty() { 0 } else { FULL_SLOTS },
        is_verified: false,
        unreachable: BTreeSet::new(),
    }
}

fn with_pods(pods: &[u8]) -> Wanted {
    with_peers(2, pods)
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
    /// The last two bytes of the client's address.
    client: u16,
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
        client: 0x201,
    }
}

fn syn(family: Family, port: u16) -> Packet {
    Packet {
        kind: SYN,
        ..segment(family, port)
    }
}

/// A datagram that is not QUIC's.
fn query(family: Family, port: u16) -> Packet {
    Packet {
        to: 53,
        ..datagram(family, port, 0x43)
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
            Family::V4 => (address("192.0.0.0"), address("10.200.0.1")),
            Family::V6 => (address("2001:db8:1::"), address("fd00:200::1")),
        };
        let (mut client, vip) = (octets(client), octets(vip));
        client.splice(client.len() - 2.., self.client.to_be_bytes());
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
    /// The index of the other end of its interface.
    far: u32,
    own: Mac,
}

impl Node {
    fn new() -> Self {
        veth_pair();
        // Turn retransmissions off for abandoned handshakes.
        std::fs::write("/proc/sys/net/ipv4/tcp_synack_retries", "0").unwrap();
        // Segments of these tests have arbitrary numbers.
        std::fs::write(LIBERAL, "1").unwrap();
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
            far: index("far0"),
            own: own.try_into().unwrap(),
        }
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

    /// Sends it a packet, and returns the one that it sends in turn.
    async fn next_hop(&self, packet: Packet) -> Mac {
        self.send(packet).await;
        for _ in 0..1_000 {
            match self.sent_by_now()[..] {
                [] => tokio::time::sleep(Duration::from_millis(5)).await,
                [(to, ..)] => return to,
                ref several => panic!("{several:?}"),
            }
        }
        panic!("no packet");
    }

    /// How many of these packets go to the router, and to each peer.
    async fn shares(&self, packets: impl IntoIterator<Item = Packet>) -> [usize; 3] {
        let mut shares = [0; 3];
        for packet in packets {
            let to = self.next_hop(packet).await;
            shares[[ROUTER, PEERS[0], PEERS[1]].iter().position(|mac| *mac == to).unwrap()] += 1;
        }
        shares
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

fn total(counter: Counter) -> u64 {
    nft::read().values().map(|counts| counts.get(counter)).sum()
}

/// Writes the table as a starting agent does.
fn write(wanted: &Wanted) {
    apply(wanted, None, MINUTE).unwrap();
}

#[test]
fn table_is_written_changed_repaired_and_removed() {
    in_namespace(async || {
        write(&Wanted::default());
        assert_eq!(nft("list ruleset"), "");
        // The table of an earlier release has another layout.
        nft("add table ip purelb-flows ; add set ip purelb-flows peers { type inet_service ; }");
        assert!(nft::read().is_empty());
        let first = with_pods(&[0, 1, 2]);
        write(&first);
        let text = nft("list ruleset");
        for expected in [
            "table ip6 purelb-flows {",
            "10.200.0.1 . tcp . 80 expires",
            "10.200.0.1 . 443 expires",
            "jhash ip saddr . th sport mod 251 seed 0x5eed",
        ] {
            assert!(text.contains(expected), "{text}\n{expected}");
        }
        // Programs read it as JSON.
        serde_json::from_str::<serde_json::Value>(&nft("-j list ruleset")).unwrap();

        // An address more, and one family less. Flows stay known, also to the next agent.
        let flow = "192.0.2.1 . 1 . 10.200.0.1 . tcp . 80";
        nft(&format!("add element ip purelb-flows flows {{ {flow} : 0:1 }}"));
        let vip = first.vips[&address("10.200.0.1")].clone();
        let vips = ["10.200.0.1", "10.200.0.2"].map(|ip| (address(ip), vip.clone()));
        let second = first.clone().with(|wanted| wanted.vips = vips.into());
        apply(&second, Some(&first), MINUTE).unwrap();
        let rules = nft("--terse list ruleset");
        write(&second);
        let text = nft("list ruleset");
        assert!(
            text.contains("10.200.0.2 . tcp . 80") && text.contains(flow) && !text.contains("ip6 "),
            "{text}"
        );
        assert_eq!(nft("--terse list ruleset"), rules);

        for damage in ["flush table ip purelb-flows", "flush ruleset"] {
            nft(damage);
            assert!(nft::read().is_empty(), "{damage}");
            write(&second);
            assert_eq!(nft::read().len(), 1, "{damage}");
        }
        apply(&Wanted::default(), Some(&second), MINUTE).unwrap();
        assert_eq!(nft("list ruleset"), "");

        // Addresses expire by themselves.
        apply(&first, None, Duration::from_secs(1)).unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert!(!nft("list ruleset").contains("10.200.0.1 "));
    });
}

#[test]
fn new_flows_go_to_the_node_of_their_slot() {
    in_namespace(async || {
        let node = Node::new();
        for family in FAMILIES {
            write(&with_pods(&[2]));
            for kind in [SYN, ACK, ACK | PUSH] {
                let packet = Packet {
                    kind,
                    ..segment(family, 1001)
                }
                .by(ROUTER, 46);
                assert_eq!(node.answer(packet).await, [(PEERS[1], 46, kind)], "{family:?}");
            }
            for first in [0xc3, 0x43] {
                assert_eq!(node.answer(datagram(family, 1002, first)).await, [(PEERS[1], 0, first)]);
            }

            // This node has the only Pod; a node on another segment has; the group forwards nothing.
            for (pods, port) in [(&[0][..], 1003), (&[7], 1004), (&[], 1005)] {
                write(&with_pods(pods));
                assert!(is_reset(&node.answer(syn(family, port)).await), "nobody listens here");
            }
            // A Pod of this node connects.
            write(&with_pods(&[2]).with(|wanted| wanted.nodes.links.clear()));
            assert!(is_reset(&node.answer(syn(family, 1006)).await));

            for (slots, first) in [(FULL_SLOTS, 2_000), (3, 3_000)] {
                write(&with_pods(&[0, 1, 2]).with(|wanted| wanted.slots = slots));
                let shares = node.shares((first..first + 150).map(|port| syn(family, port))).await;
                assert!(shares.iter().all(|share| (25..=75).contains(share)), "{shares:?}");
            }
        }
    });
}

#[test]
fn flows_and_sticky_clients_keep_their_node_when_pods_change() {
    in_namespace(async || {
        let node = Node::new();
        let sticky = |pods| with_pods(pods).with(|wanted| wanted.backends.is_sticky = true);
        for family in FAMILIES {
            let flows = [segment(family, 1001), query(family, 1001), datagram(family, 1001, 0x43)];
            write(&with_pods(&[1]));
            let begun = [syn(family, 1001), flows[0], flows[1], datagram(family, 1001, 0xc3)];
            assert_eq!(node.shares(begun).await, [0, 4, 0]);
            for pods in [&[2][..], &[]] {
                write(&with_pods(pods));
                assert_eq!(node.shares(flows).await, [0, 3, 0], "{family:?}, {pods:?}");
            }

            // Probes fail: only a setting keeps a UDP session on its way.
            let session = query(family, 1002);
            write(&with_pods(&[1]));
            node.next_hop(session).await;
            for (is_forced, expected) in [(true, PEERS[0]), (false, ROUTER)] {
                write(
                    &with_pods(&[2])
                        .with(|wanted| (wanted.backends.is_forced, wanted.unreachable) = (is_forced, [1].into())),
                );
                assert_eq!(node.next_hop(session).await, expected);
            }

            // The client uses its port again. The peer returns a datagram, since its last Pod is gone.
            write(&with_pods(&[2]).remote_only());
            assert_eq!(node.shares([syn(family, 1001), flows[0]]).await, [0, 0, 2]);
            assert_eq!(
                node.answer(flows[1].by(PEERS[0], RETURN)).await,
                [(PEERS[1], NOT_HERE, 0x43)]
            );
            assert_eq!(node.next_hop(flows[1]).await, PEERS[1]);

            let clients = |port| {
                (1..=30).map(move |client| Packet {
                    client: client << 8 | 1,
                    ..syn(family, port)
                })
            };
            write(&sticky(&[0, 1]));
            let shares = node.shares(clients(2001)).await;
            assert!(shares[0] > 0 && shares[1] > 0, "{shares:?}");
            write(&sticky(&[0, 1, 2]));
            assert_eq!(node.shares(clients(2002)).await, shares);

            // The last Pod of this node is gone, and then a peer dies.
            write(&sticky(&[1]).remote_only());
            assert_eq!(node.shares(clients(2003)).await, [0, 30, 0]);
            write(&sticky(&[1, 2]).with(|wanted| wanted.nodes.peers[0].seems_dead = true));
            assert_eq!(node.shares(clients(2004)).await, [0, 0, 30]);
        }
    });
}

#[test]
fn without_a_setting_hops_need_a_probe_and_a_completed_connection() {
    in_namespace(async || {
        let node = Node::new();
        for family in FAMILIES {
            let unprobed = with_pods(&[1]).by_evidence().with(|wanted| wanted.is_verified = false);
            write(&unprobed);
            assert!(is_reset(&node.answer(syn(family, 1001)).await));
            write(&unprobed.remote_only());
            assert_eq!(node.shares([syn(family, 1002), query(family, 1002)]).await, [0, 2, 0]);

            write(&with_pods(&[1]).by_evidence());
            assert_eq!(node.next_hop(query(family, 1003)).await, ROUTER, "UDP gets no trial");
            assert_eq!(node.next_hop(syn(family, 1004)).await, PEERS[0]);
            let [held, sampled, _] = node.shares((2_000..2_200).map(|port| syn(family, port))).await;
            assert!((5..=60).contains(&sampled), "{held} held, {sampled} sampled");

            assert_eq!(node.next_hop(syn(family, 1005).by(PEERS[1], 0)).await, ROUTER);
            write(&with_pods(&[1]));
            node.shares([syn(family, 1006), segment(family, 1006)]).await;
            write(&with_pods(&[1]).by_evidence());
            let later = (3_000..3_010).flat_map(|port| [syn(family, port), segment(family, port), query(family, port)]);
            assert_eq!(node.shares(later).await, [0, 30, 0]);
        }
        assert!(total(Counter::Held) > 200 && total(Counter::Sampled) > 0);
        assert_eq!(total(Counter::Completed), 22);
    });
}

#[test]
fn repeated_syn_is_served_here_and_counts_if_it_completes() {
    in_namespace(async || {
        let node = Node::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|at| TcpListener::bind(at).unwrap());
        for (family, count) in FAMILIES.into_iter().zip(1..) {
            write(&with_pods(&[1]).by_evidence());
            assert_eq!(node.next_hop(syn(family, 1001)).await, PEERS[0]);
            assert_eq!(node.answer(syn(family, 1001)).await, [(ROUTER, 0, SYN | ACK)]);
            assert_eq!(total(Counter::Rescued), count - 1, "anybody can repeat a SYN");
            assert_eq!(node.next_hop(segment(family, 1001)).await, ROUTER);
            assert_eq!(total(Counter::Rescued), count);
            let later = (1_002..1_040).map(|port| syn(family, port));
            assert_eq!(
                node.shares(later).await,
                [38, 0, 0],
                "the client is not forwarded for a while"
            );

            for (wanted, port) in [
                (with_pods(&[1]), 2001),
                (with_pods(&[1]).by_evidence().remote_only(), 2002),
            ] {
                write(&wanted);
                assert_eq!(node.shares([syn(family, port); 2]).await, [0, 2, 0]);
            }
            assert_eq!(total(Counter::Unanswered), count);
        }
    });
}

#[test]
fn untracked_packets_and_connections_with_a_helper_stay_here() {
    in_namespace(async || {
        let node = Node::new();
        write(&with_pods(&[1]));
        nft("add table inet host");
        nft("add chain inet host raw { type filter hook prerouting priority raw ; tcp sport 1001 notrack ; }");
        for program in ["iptables", "ip6tables"] {
            let rule = "-t raw -A PREROUTING -p tcp --sport 1002 -j CT --helper ftp";
            assert!(Command::new(program).args(rule.split(' ')).status().unwrap().success());
        }
        for family in FAMILIES {
            let packets = [
                syn(family, 1001),
                segment(family, 1001),
                segment(family, 1001).by(PEERS[0], 0),
                syn(family, 1002),
            ];
            assert_eq!(node.shares(packets).await, [4, 0, 0], "{family:?}");
        }

        write(&with_pods(&[1]).remote_only());
        let other_client = Packet {
            client: 0x301,
            ..syn(Family::V4, 1002)
        };
        assert_eq!(node.next_hop(other_client).await, PEERS[0]);
        assert_eq!(total(Counter::Helped), 1);
    });
}

#[test]
fn new_connections_go_to_this_nodes_own_pods() {
    in_namespace(async || {
        let node = Node::new();
        ip("address add 10.244.1.2/32 dev lo");
        ip("address add fd00:244:1::2/128 dev lo nodad");
        let pods = ["10.244.1.2:8080", "[fd00:244:1::2]:8080"].map(|at| TcpListener::bind(at).unwrap());
        let mut wanted = with_pods(&[0]);
        for (vip, pod) in wanted.vips.values_mut().zip(&pods) {
            let pod = pod.local_addr().unwrap();
            vip.ports[0].own = [(pod.ip(), pod.port())].into();
        }

        for family in FAMILIES {
            write(&wanted.clone().with(|wanted| wanted.nodes.links.clear()));
            assert!(
                is_reset(&node.answer(syn(family, 1001)).await),
                "connections of Pods are kube-proxy's"
            );
            write(&wanted);
            for packet in [syn(family, 1002), syn(family, 1003).by(PEERS[0], 0)] {
                assert_eq!(node.answer(packet).await, [(ROUTER, 0, SYN | ACK)], "{family:?}");
            }
        }

        // Without evidence, UDP is kube-proxy's: nothing listens at the VIP.
        let _pod = UdpSocket::bind("10.244.1.2:8080").unwrap();
        wanted.vips.get_mut(&address(VIPS[0])).unwrap().ports[1].own = [(address("10.244.1.2"), 8080)].into();
        write(&wanted.clone().by_evidence());
        assert_eq!(node.next_hop(datagram(Family::V4, 1004, 0xc3)).await, ROUTER);
        write(&with_pods(&[1]));
        node.shares([syn(Family::V4, 1005), segment(Family::V4, 1005)]).await;
        write(&wanted.by_evidence());
        assert_eq!(node.answer(datagram(Family::V4, 1006, 0xc3)).await, []);
        nft("-j list ruleset");
    });
}

#[test]
fn returned_packet_is_searched_at_all_peers_and_its_node_remembered() {
    in_namespace(async || {
        let node = Node::new();
        write(&with_pods(&[1]).remote_only());
        for packet in FAMILIES
            .into_iter()
            .flat_map(|family| [segment(family, 1001), datagram(family, 1001, 0x43)])
        {
            let kind = packet.kind;
            assert_eq!(node.answer(packet).await, [(PEERS[0], 0, kind)]);
            assert_eq!(
                node.answer(packet.by(PEERS[0], RETURN)).await,
                [(PEERS[0], QUERY, kind)]
            );
            assert_eq!(
                node.answer(packet.by(PEERS[0], NOT_HERE)).await,
                [(PEERS[1], QUERY, kind)]
            );
            assert_eq!(node.answer(packet.by(PEERS[1], HERE)).await, []);
            assert_eq!(node.answer(packet.by(ROUTER, 46)).await, [(PEERS[1], 46, kind)]);

            // No node claims it: the remembered one tells the client, and else one with a Pod.
            for (packet, last) in [(packet, PEERS[1]), (Packet { port: 1002, ..packet }, PEERS[0])] {
                node.answer(packet.by(PEERS[1], RETURN)).await;
                assert_eq!(
                    node.answer(packet.by(PEERS[1], NOT_HERE)).await,
                    [(last, NOT_HERE, kind)]
                );
            }
        }
    });
}

#[test]
fn only_forwarded_ports_wait_for_a_peer_that_seems_dead() {
    in_namespace(async || {
        let node = Node::new();
        let one_dead = |pods| with_pods(pods).with(|wanted| wanted.nodes.peers[0].seems_dead = true);
        write(&one_dead(&[0, 1]));
        assert_eq!(
            node.shares((1_001..1_020).map(|port| syn(Family::V4, port))).await,
            [19, 0, 0]
        );
        let packet = segment(Family::V4, 2001);
        assert_eq!(node.answer(packet).await, [(PEERS[1], QUERY, ACK)]);
        assert_eq!(
            node.answer(packet.by(PEERS[1], NOT_HERE)).await,
            [(PEERS[0], QUERY, ACK)]
        );
        assert!(is_reset(&node.answer(packet.by(PEERS[0], NOT_HERE)).await));

        write(&one_dead(&[]));
        let packet = segment(Family::V4, 2002);
        assert_eq!(node.answer(packet).await, [(PEERS[1], QUERY, ACK)]);
        assert!(is_reset(&node.answer(packet.by(PEERS[1], NOT_HERE)).await));
    });
}

#[test]
fn after_a_move_the_former_owner_gets_connections_and_peers_are_queried_for_udp() {
    in_namespace(async || {
        let node = Node::new();
        write(&with_pods(&[]).with_vips(|vip| (vip.former, vip.has_moved) = (Some(2), true)));
        for family in FAMILIES {
            assert_eq!(
                node.answer(segment(family, 1001)).await,
                [(PEERS[1], 0, ACK)],
                "{family:?}"
            );
            assert!(is_reset(&node.answer(syn(family, 1002)).await));

            let (open, new) = (query(family, 1003), query(family, 1004));
            assert_eq!(node.answer(open).await, [(PEERS[0], QUERY, 0x43)]);
            assert_eq!(node.answer(open.by(PEERS[0], HERE)).await, []);
            assert_eq!(node.answer(open).await, [(PEERS[0], 0, 0x43)]);
            node.answer(new).await;
            assert_eq!(node.next_hop(new.by(PEERS[1], NOT_HERE)).await, ROUTER, "it is served");
        }
        assert_eq!([Counter::Searched, Counter::Resolved].map(total), [4, 4]);
    });
}

#[test]
fn packets_of_peers_are_served_or_returned() {
    in_namespace(async || {
        let node = Node::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|at| TcpListener::bind(at).unwrap());
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|at| UdpSocket::bind(at).unwrap());
        // A firewall against floods does not see them.
        nft(
            "add table inet host { chain early { type filter hook prerouting priority mangle - 1 ; ct state new tcp flags ack tcp sport 2003 drop ; } ; }",
        );
        for (family, socket) in FAMILIES.into_iter().zip(&sockets) {
            // By its own table, this node would forward them. Its socket resets a connection for the numbers in these segments.
            write(&with_pods(&[2]));
            let open = async |port| {
                assert_eq!(
                    node.answer(syn(family, port).by(PEERS[0], 0)).await,
                    [(ROUTER, 0, SYN | ACK)]
                );
                segment(family, port).by(PEERS[0], 0)
            };
            assert!(is_reset(&node.answer(open(2011).await).await), "it is served");
            assert!(is_reset(&node.answer(open(2012).await.by(ROUTER, 0)).await));

            let own = open(2001).await;
            let sent = node.answer(own.by(PEERS[0], QUERY)).await;
            assert!(sent.contains(&(PEERS[0], HERE, ACK)), "{sent:?}");
            // The connection is closed: a packet from its port may belong to another one.
            node.answer(Packet { kind: RST, ..own }).await;
            assert_eq!(node.answer(own.by(PEERS[0], QUERY)).await, [(PEERS[0], NOT_HERE, ACK)]);

            assert_eq!(
                node.answer(segment(family, 2003).by(PEERS[0], 0)).await,
                [(PEERS[0], RETURN, ACK)]
            );
            let other = segment(family, 2002);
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
            for signal in [QUERY, HERE, NOT_HERE, RETURN] {
                assert_eq!(node.answer(other.by(STRANGER, signal)).await, [(PEERS[1], 0, ACK)]);
            }

            // A UDP flow is claimed also if it was never answered. QUIC that begins with a short header began elsewhere.
            assert_eq!(node.answer(datagram(family, 2004, 0xc3).by(PEERS[1], 0)).await, []);
            assert_eq!(
                node.answer(datagram(family, 2004, 0xc3).by(PEERS[1], QUERY)).await,
                [(PEERS[1], HERE, 0xc3)]
            );
            (0..2).for_each(|_| _ = socket.recv_from(&mut [0; 9]).unwrap());
            assert_eq!(
                node.answer(datagram(family, 2005, 0x43).by(PEERS[1], 0)).await,
                [(PEERS[1], RETURN, 0x43)]
            );
            assert_eq!(node.next_hop(query(family, 2006).by(PEERS[1], 0)).await, ROUTER);

            write(&with_pods(&[2]).remote_only());
            assert_eq!(
                node.answer(syn(family, 2007).by(PEERS[0], 0)).await,
                [(PEERS[0], RETURN, SYN)]
            );
        }
    });
}

#[test]
fn errors_of_routers_go_to_the_node_that_has_the_connection() {
    in_namespace(async || {
        let node = Node::new();
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|at| UdpSocket::bind(at).unwrap());
        write(&with_pods(&[2]));
        for (family, socket) in FAMILIES.into_iter().zip(&sockets) {
            node.shares([syn(family, 7001), segment(family, 7001), datagram(family, 7001, 0xc3)])
                .await;
            for packet in [segment(family, 7001), datagram(family, 7001, 0x43)] {
                let error = too_large(packet);
                let kind = error.kind;
                assert_eq!(node.answer(error).await, [(PEERS[1], 0, kind)], "{family:?}");

                // Next hops are chosen by the router's address, so the error may come to a node that never saw the connection.
                let error = too_large(Packet { port: 7002, ..packet });
                assert_eq!(node.answer(error).await, [(PEERS[0], 0, kind)]);
                assert_eq!(node.answer(error.by(PEERS[0], RETURN)).await, [(PEERS[1], 0, kind)]);
                assert_eq!(
                    node.answer(error.by(PEERS[1], RETURN)).await,
                    [],
                    "it does not go in circles"
                );
                assert_eq!(node.answer(error.by(PEERS[0], 0)).await, [(PEERS[0], RETURN, kind)]);
            }

            // This node has the connection: its kernel heeds what a peer passes on.
            let own = Packet {
                client: 0x301,
                ..datagram(family, 7004, 0xc3)
            };
            assert_eq!(node.answer(own.by(PEERS[0], 0)).await, []);
            let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
            socket.send_to(b"\x43", client).unwrap();
            assert_eq!(node.sent().await, [(ROUTER, 0, 0x43)]);
            let route = || {
                ip(&format!(
                    "route get {} from {}",
                    client.ip(),
                    socket.local_addr().unwrap().ip()
                ))
            };
            assert!(!route().contains("mtu 1400"));
            assert_eq!(node.answer(too_large(own).by(PEERS[0], 0)).await, []);
            assert!(route().contains("mtu 1400"), "{family:?}: {}", route());
        }
    });
}

/// The test is the peer: it returns the packets with the flags that `passes` accepts, with this DSCP.
async fn probe_with(node: &Node, family: Family, dscp: u8, passes: fn(u8) -> bool) -> Result<(), ProbeFault> {
    let wanted = with_pods(&[1]);
    let link = *wanted.nodes.links.first().unwrap();
    let probe = Probe {
        hop: Hop::new(link, &wanted.nodes.peers[0], family),
        target: (address(VIPS[usize::from(family == Family::V6)]), 80).into(),
    };

    let echo = async {
        loop {
            for mut frame in node.tap.frames(node.far, |frame| frame[..6] == PEERS[0]) {
                let (_, signal, flags) = seen(&frame);
                assert_eq!(signal, QUERY);
                frame.splice(..12, [node.own, PEERS[0]].concat());
                if family == Family::V4 {
                    (frame[15], frame[22], frame[24], frame[25]) = (dscp << 2, frame[22] - 1, 0, 0);
                    let sum = checksum(&[&frame[14..34]]);
                    frame.splice(24..26, sum);
                } else {
                    (frame[14], frame[15], frame[21]) = (0x60 | dscp >> 2, (dscp & 3) << 6, frame[21] - 1);
                }
                if passes(flags) {
                    node.announcer.send(node.far, &frame).await.unwrap();
                }
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let probes = [probe];
    tokio::select! {
        biased;
        () = echo => unreachable!(),
        results = probe::run(&node.announcer, &probes) => results.unwrap()[0].1,
    }
}

#[test]
fn probe_names_what_happened_to_its_packets() {
    in_namespace(async || {
        let node = Node::new();
        write(&with_pods(&[1]));
        for family in FAMILIES {
            assert_eq!(probe_with(&node, family, NOT_HERE, |_| true).await, Ok(()));
            assert_eq!(
                probe_with(&node, family, NOT_HERE, |_| false).await,
                Err(ProbeFault::Dropped)
            );
            let only_syn = probe_with(&node, family, NOT_HERE, |flags| flags == SYN).await;
            assert_eq!(only_syn, Err(ProbeFault::StatefulFirewall));
            assert_eq!(
                probe_with(&node, family, 0, |_| true).await,
                Err(ProbeFault::DscpRewritten)
            );
        }
    });
}

/// The largest segment, by both families: more messages than a socket's buffer has room for answers.
#[test]
fn kernel_takes_all_peers_and_a_thousand_ports_of_a_service() {
    in_namespace(async || {
        let most = u8::try_from(MAX_PEERS).unwrap();
        let all = with_peers(most, &(0..=most).collect::<Vec<_>>()).with_vips(|vip| {
            vip.ports = (1..=1_000)
                .map(|port| Port {
                    port,
                    ..vip.ports[1].clone()
                })
                .collect();
        });
        write(&all);
        let listed = |what: &str, family: &str, name: &str| nft(&format!("list {what} {family} purelb-flows {name}"));
        for family in ["ip", "ip6"] {
            assert_eq!(listed("map", family, "peers").matches("02:00").count(), MAX_PEERS);
            assert_eq!(listed("set", family, "quic").matches("expires").count(), 1_000);
            assert_eq!(listed("map", family, "services").matches("expires").count(), 1_000);
        }
        let fewer = all.clone().with(|wanted| _ = wanted.nodes.peers.pop());
        apply(&fewer, Some(&all), MINUTE).unwrap();

        // A refusal is read, also if there are more of them than fit, and nothing is changed.
        nft("delete table ip6 purelb-flows");
        let error = apply(&all, Some(&fewer), MINUTE).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        assert_eq!(listed("map", "ip", "peers").matches("02:00").count(), MAX_PEERS - 1);
    });
}

/// Opens so many flows, and checks that new ones still get through.
fn overflow_memory(flows: u32) {
    in_namespace(async move || {
        let node = Node::new();
        let _socket = UdpSocket::bind("10.200.0.1:53").unwrap();
        write(&with_pods(&[1]).remote_only());
        for number in 0..flows {
            let [a, b, c, d] = number.to_be_bytes();
            let client = 0x1000 + u16::from_be_bytes([a, b]);
            node.send(Packet {
                client,
                ..query(Family::V4, u16::from_be_bytes([c, d]))
            })
            .await;
        }
        node.sent().await;
        assert!(total(Counter::Sent) > u64::from(flows) * 99 / 100);

        let connect = |port| {
            [
                syn(Family::V4, port),
                segment(Family::V4, port),
                segment(Family::V4, port),
            ]
        };
        assert_eq!(node.shares(connect(1001)).await, [0, 3, 0]);
        assert_eq!(node.next_hop(query(Family::V4, 1001)).await, PEERS[0]);

        write(&with_pods(&[1]));
        assert_eq!(node.shares(connect(1002)).await, [0, 3, 0]);
        assert_eq!(node.answer(query(Family::V4, 1002)).await, [], "this node serves it");
    });
}

#[test]
fn full_memory_fails_no_new_flow() {
    overflow_memory(MAX_FLOWS + 10_000);
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn measured_tenfold_overflow_fails_no_new_flow() {
    overflow_memory(10 * MAX_FLOWS);
}

/// A sender outside must not have nodes multiply its traffic.
#[test]
fn flood_of_packets_without_a_connection_is_returned_at_a_limited_rate() {
    // In a second, and one packet of the largest size.
    const PACKETS: u64 = 20_000;
    const BYTES: u64 = 10_000_000;
    const AT_ONCE: u64 = 65_536;
    in_namespace(async || {
        let node = Node::new();
        write(&with_pods(&[0, 1, 2]));
        for family in FAMILIES {
            for (length, count) in [(0, 60_000_u16), (1_400, 30_000)] {
                let (before, began) = (total(Counter::Answered), Instant::now());
                for port in 1_024..1_024 + count {
                    let packet = segment(family, port).by(PEERS[0], 0);
                    node.send(Packet { length, ..packet }).await;
                }

                let returned = total(Counter::Answered) - before;
                let seconds = began.elapsed().as_secs() + 2;
                assert!(returned > 0 && returned <= PACKETS * seconds, "{returned} packets");
                let bytes = returned * u64::try_from(length).unwrap();
                assert!(bytes <= BYTES * seconds + AT_ONCE, "{bytes} bytes");
            }
        }

        // A busy machine sends too slowly to reach the limits.
        for (family, chain) in [
            ("ip", "return"),
            ("ip", "queries"),
            ("ip6", "return"),
            ("ip6", "queries"),
        ] {
            let rules = nft(&format!("list table {family} purelb-flows"));
            let rules = rules
                .split(&format!("chain {chain} {{"))
                .nth(1)
                .unwrap()
                .split("chain")
                .next()
                .unwrap();
            assert!(
                rules.contains(&format!("over {PACKETS}/second"))
                    && rules.contains(&format!("over {BYTES} bytes/second"))
            );
        }

        let queries = nft("list chain ip purelb-flows ask");
        assert!(queries.contains(&format!("over {}/second", 5 * PACKETS)), "{queries}");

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
        let all = with_pods(&[0, 1, 2]);
        let elsewhere = Wanted {
            vips: [(address("10.200.0.2"), all.vips[&address("10.200.0.1")].clone())].into(),
            ..all.clone()
        };
        let mut times = BTreeMap::<&str, Vec<Duration>>::new();
        for _ in 0..ROUNDS {
            for (name, wanted) in [
                ("without a table", &Wanted::default()),
                ("to another address", &elsewhere),
                ("to the address", &all),
            ] {
                write(wanted);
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
