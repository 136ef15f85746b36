//! The table that forwards packets to the nodes that serve their connections, against the real kernel, in a network
//! namespace of its own. At the other end of the wire, the test is the router and all peers.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

#[path = "forwarding/closed_flows.rs"]
mod closed_flows;
mod common;
#[path = "forwarding/slow_pods.rs"]
mod slow_pods;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use common::{FrameCapture, create_veth_pair, in_namespace, ip};
use crds::Family;
use decisions::placement::plan::ForwardingMode;
use lbnodeagent::dataplane::forwarding::backend_ids::BackendsId;
use lbnodeagent::dataplane::forwarding::counters::FlowCounter;
use lbnodeagent::dataplane::forwarding::health::{HopProbe, PeerHop, ProbeFault};
use lbnodeagent::dataplane::forwarding::nft;
use lbnodeagent::dataplane::forwarding::peers::{BackendNode, ForwardingNodes, ForwardingPeer, MAX_PEERS};
use lbnodeagent::dataplane::forwarding::sets::{LEASE_TIMEOUT, MAX_FLOWS};
use lbnodeagent::dataplane::forwarding::slots::{BackendNodes, FULL_TABLE_SLOTS};
use lbnodeagent::dataplane::forwarding::{
    ForwardedPort, ForwardedVip, PeerReachability, TableUpdate, hop_probe, lease,
};
use lbnodeagent::dataplane::owned_table::OwnedTable;
use lbnodeagent::vips::neighbor::NeighborAnnouncer;
use lbnodeagent::vips::neighbor::frame::Mac;

const MINUTE: Duration = Duration::from_mins(1);
/// Time to wait for a packet that must not come. The kernel handles a frame within the system call that sends it, or
/// just after.
const QUIET_PERIOD: Duration = Duration::from_millis(30);
const ROUTER_MAC: Mac = [2, 0, 0, 0, 0, 0xfe];
const FOREIGN_MAC: Mac = [2, 0, 0, 0, 0, 0xee];
const PEER_MACS: [Mac; 2] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];

const VIPS: [&str; 2] = ["10.200.0.1", "fd00:200::1"];

/// Messages of peers, in the DSCP: a query and its answers, and a returned packet. A forwarded packet with
/// `DSCP_NOT_HERE` is not returned.
const DSCP_QUERY: u8 = 0x23;
const DSCP_HERE: u8 = 0x27;
const DSCP_NOT_HERE: u8 = 0x2b;
const DSCP_RETURN: u8 = 0x2f;

const ACK: u8 = 0x10;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const PUSH: u8 = 0x08;

/// Whether connection tracking takes a segment with any numbers for a part of its connection.
const TCP_BE_LIBERAL_SYSCTL: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal";

fn run_nft(arguments: &str) -> String {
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
struct DesiredTable {
    vips: BTreeMap<IpAddr, ForwardedVip>,
    nodes: ForwardingNodes,
    backends: BackendNodes,
    slots: u8,
    /// Whether all hops have passed their probes.
    is_verified: bool,
    unreachable: BTreeSet<u32>,
    returned: BTreeSet<PeerHop>,
}

impl DesiredTable {
    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn with_vips(self, change: impl Fn(&mut ForwardedVip)) -> Self {
        self.with(|desired| desired.vips.values_mut().for_each(change))
    }

    /// The same in mode Auto, after the probes.
    fn in_auto_mode(self) -> Self {
        self.with(|desired| (desired.backends.is_forced, desired.is_verified) = (false, true))
    }

    fn remote_only(self) -> Self {
        self.with(|desired| desired.backends.is_remote_only = true)
    }

    fn backends_id(&self) -> BackendsId {
        BackendsId::new(1, &self.backends, self.slots)
    }

    fn vips_with_backends(&self) -> BTreeMap<IpAddr, ForwardedVip> {
        let mut vips = self.vips.clone();
        for port in vips.values_mut().flat_map(|vip| &mut vip.ports) {
            port.backends = self.backends_id();
        }
        vips
    }
}

/// Writes the difference from `previous`, or everything.
fn apply_table(desired: &DesiredTable, previous: Option<&DesiredTable>, timeout: Duration) -> std::io::Result<()> {
    let families = |table: &DesiredTable| table.vips.keys().map(|vip| Family::of(*vip)).collect();
    let (current_vips, previous_vips) = (
        desired.vips_with_backends(),
        previous.map(DesiredTable::vips_with_backends).unwrap_or_default(),
    );
    let difference = |left: &BTreeMap<IpAddr, ForwardedVip>, right: &BTreeMap<IpAddr, ForwardedVip>| {
        let changed = left.iter().filter(|(ip, vip)| right.get(*ip) != Some(*vip));
        changed.map(|(ip, vip)| (*ip, vip.clone())).collect()
    };

    let mut peers: Vec<&ForwardingPeer> = desired.nodes.peers.iter().collect();
    peers.sort_by_key(|peer| peer.seems_dead);
    let verified = peers.iter().filter(|_| desired.is_verified);
    let verified = verified.flat_map(|peer| {
        peer.addresses
            .keys()
            .map(|(link, family)| PeerHop::new(*link, peer, *family))
    });
    let ports = current_vips.values().flat_map(|vip| &vip.ports);

    let update = TableUpdate {
        added: difference(&current_vips, &previous_vips),
        removed: difference(&previous_vips, &current_vips),
        is_full_sync: previous.is_none(),
        new_marks: [].into(),
        families: families(desired),
        previous_families: previous.map(families),
        nodes: Arc::new(desired.nodes.clone()),
        paths: PeerReachability {
            verified: verified.collect(),
            unreachable: desired.unreachable.clone(),
            returned: desired.returned.clone(),
            search_order: peers.iter().map(|peer| peer.number).collect(),
            ..PeerReachability::default()
        },
        have_peers_changed: true,
        backends: [(desired.backends_id(), desired.backends.clone())].into(),
        replaces_backends: true,
        shapes: (desired.slots > 0)
            .then(|| desired.backends_id().slot_layout())
            .into_iter()
            .collect(),
        local_pod_counts: ports
            .map(|port| port.local_pods.len())
            .filter(|count| *count > 0)
            .collect(),
    };

    // Only tables with local Pods stand for a node whose kube-proxy translates addresses.
    let mark = (!update.local_pod_counts.is_empty()).then_some(0x4000);
    nft::apply(&update, |_| mark, timeout)
}

fn backend_node(number: u8) -> BackendNode {
    BackendNode::new(&format!("node{number}"), true)
}

/// So many peers, and `directServerReturn: true` for Pods on these nodes. 0 is this node.
fn table_with_peers(count: u8, pods: &[u8]) -> DesiredTable {
    let link = nix::net::if_::if_nametoindex("eth0").unwrap_or(99);
    let peer = |number: u8| ForwardingPeer {
        node: backend_node(number),
        number: u32::from(number),
        addresses: BTreeMap::from([
            ((link, Family::V4), address(&format!("10.31.0.{}", number + 1))),
            ((link, Family::V6), address(&format!("2001:db8::{}", number + 1))),
        ]),
        macs: BTreeSet::from([[2, 0, 0, 0, 0, number]]),
        has_table: true,
        ..ForwardingPeer::default()
    };

    let port = |protocol, port, is_quic| ForwardedPort {
        protocol,
        port,
        is_quic,
        mode: ForwardingMode::Always,
        backends: BackendsId::default(),
        local_pods: Box::default(),
    };
    let vip = ForwardedVip {
        ports: [port(6, 80, false), port(17, 443, true), port(17, 53, false)].into(),
        ..ForwardedVip::default()
    };

    DesiredTable {
        vips: VIPS.map(|ip| (address(ip), vip.clone())).into(),
        nodes: ForwardingNodes {
            local: backend_node(0),
            peers: (1..=count).map(peer).collect(),
            links: [link].into(),
        },
        backends: BackendNodes {
            weights: pods
                .iter()
                .map(|number| (backend_node(*number).id.unwrap(), 1))
                .collect(),
            is_forced: true,
            ..BackendNodes::default()
        },
        slots: if pods.is_empty() { 0 } else { FULL_TABLE_SLOTS },
        is_verified: false,
        unreachable: BTreeSet::new(),
        returned: BTreeSet::new(),
    }
}

fn table_with_pods(pods: &[u8]) -> DesiredTable {
    table_with_peers(2, pods)
}

/// A packet from a client to the address.
#[derive(Clone, Copy)]
struct ClientPacket {
    family: Family,
    source_mac: Mac,
    port: u16,
    destination_port: u16,
    /// 6, 17, or that of ICMP.
    protocol: u8,
    /// The protocol of the packet that an ICMP error is about.
    inner_protocol: u8,
    /// Bytes of data.
    length: usize,
    /// Flags of TCP, the first byte of a datagram.
    kind: u8,
    dscp: u8,
    /// The last two bytes of the client's address.
    client: u16,
    /// The numbers of TCP.
    sequence: u32,
    ack_number: u32,
}

fn tcp_ack(family: Family, port: u16) -> ClientPacket {
    ClientPacket {
        family,
        source_mac: ROUTER_MAC,
        port,
        destination_port: 80,
        protocol: 6,
        kind: ACK,
        dscp: 0,
        inner_protocol: 0,
        length: 0,
        client: 0x201,
        sequence: 1,
        ack_number: 1,
    }
}

fn tcp_syn(family: Family, port: u16) -> ClientPacket {
    ClientPacket {
        kind: SYN,
        ..tcp_ack(family, port)
    }
}

/// A datagram that is not QUIC's.
fn dns_query(family: Family, port: u16) -> ClientPacket {
    ClientPacket {
        destination_port: 53,
        ..quic_datagram(family, port, 0x43)
    }
}

/// A router reports that an answer to this packet was too large for it.
fn icmp_too_big(original: ClientPacket) -> ClientPacket {
    let (protocol, kind) = match original.family {
        Family::V4 => (1, 3),
        Family::V6 => (58, 2),
    };
    ClientPacket {
        protocol,
        kind,
        inner_protocol: original.protocol,
        ..original
    }
}

fn quic_datagram(family: Family, port: u16, first: u8) -> ClientPacket {
    ClientPacket {
        destination_port: 443,
        protocol: 17,
        kind: first,
        ..tcp_ack(family, port)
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

impl ClientPacket {
    fn sent_by(self, source_mac: Mac, dscp: u8) -> Self {
        Self {
            source_mac,
            dscp,
            ..self
        }
    }

    fn of_client(self, client: u16) -> Self {
        Self { client, ..self }
    }

    /// The ACK that accepts a SYN-ACK with this sequence number.
    fn accepting(self, sequence: u32) -> Self {
        Self {
            kind: ACK,
            sequence: self.sequence + 1,
            ack_number: sequence.wrapping_add(1),
            ..self
        }
    }

    fn to_frame(self, node_mac: Mac) -> Vec<u8> {
        let (client, vip) = match self.family {
            Family::V4 => (address("192.0.0.0"), address("10.200.0.1")),
            Family::V6 => (address("2001:db8:1::"), address("fd00:200::1")),
        };
        let (mut client, vip) = (octets(client), octets(vip));
        client.splice(client.len() - 2.., self.client.to_be_bytes());

        let ports = [self.port.to_be_bytes(), self.destination_port.to_be_bytes()].concat();
        let mut transport = match self.protocol {
            1 | 58 => self.icmp_error(&client, &vip),
            6 => [
                &ports[..],
                &self.sequence.to_be_bytes(),
                &self.ack_number.to_be_bytes(),
                &[0x50, self.kind, 0xff, 0xff, 0, 0, 0, 0],
            ]
            .concat(),
            _ => [&ports[..], &[0, 9, 0, 0, self.kind]].concat(),
        };
        transport.resize(transport.len() + self.length, 0);

        let length = u16::try_from(transport.len()).unwrap().to_be_bytes();
        let pseudo = [&client[..], &vip, &[0, self.protocol], &length].concat();
        let (pseudo, checksum_offset) = match self.protocol {
            1 => (&[][..], 2),
            6 => (&pseudo[..], 16),
            17 => (&pseudo[..], 6),
            _ => (&pseudo[..], 2),
        };
        let sum = checksum(&[pseudo, &transport]);
        transport[checksum_offset..checksum_offset + 2].copy_from_slice(&sum);

        let (kind, network) = match self.family {
            Family::V4 => {
                let counter_total = u16::try_from(20 + transport.len()).unwrap().to_be_bytes();
                let mut header = [
                    &[0x45, self.dscp << 2][..],
                    &counter_total,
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

        [&node_mac[..], &self.source_mac, &kind, &network, &transport].concat()
    }

    /// An ICMP error with an MTU of 1,400, and the first bytes of the packet that it is about.
    fn icmp_error(self, client: &[u8], vip: &[u8]) -> Vec<u8> {
        let code = if self.protocol == 1 { 4 } else { 0 };
        let header = [self.kind, code, 0, 0, 0, 0, 5, 120];
        let ports = [self.destination_port.to_be_bytes(), self.port.to_be_bytes()].concat();
        let inner = match self.family {
            Family::V4 => {
                let start = [0x45, 0, 5, 220, 0, 0, 0x40, 0, 64, self.inner_protocol, 0, 0];
                let mut inner = [&start[..], vip, client].concat();
                let sum = checksum(&[&inner]);
                inner[10..12].copy_from_slice(&sum);
                inner
            }
            Family::V6 => [&[0x60, 0, 0, 0, 5, 180, self.inner_protocol, 64][..], vip, client].concat(),
        };
        [&header[..], &inner, &ports, &[5, 180, 0, 0]].concat()
    }
}

/// Destination and DSCP of a frame, and the flags of TCP, the first byte of a datagram or the type of ICMP.
fn summarize_frame(frame: &[u8]) -> (Mac, u8, u8) {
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
struct TestNode {
    announcer: NeighborAnnouncer,
    tap: FrameCapture,
    /// The index of the other end of its interface.
    far_ifindex: u32,
    mac: Mac,
}

impl TestNode {
    fn new() -> Self {
        create_veth_pair();
        // Turn retransmissions off for abandoned handshakes.
        std::fs::write("/proc/sys/net/ipv4/tcp_synack_retries", "0").unwrap();
        // Segments of these tests have arbitrary numbers.
        std::fs::write(TCP_BE_LIBERAL_SYSCTL, "1").unwrap();

        ip("address add 10.200.0.1/32 dev lo");
        ip("address add fd00:200::1/128 dev lo nodad");
        ip("route add default via 10.31.0.254 dev eth0");
        ip("route add default via 2001:db8::fe dev eth0");

        let mac = |mac: Mac| mac.map(|byte| format!("{byte:02x}")).join(":");
        for (address, neighbor_mac) in [
            ("10.31.0.254", ROUTER_MAC),
            ("2001:db8::fe", ROUTER_MAC),
            ("10.31.0.2", PEER_MACS[0]),
            ("10.31.0.3", PEER_MACS[1]),
            ("2001:db8::2", PEER_MACS[0]),
            ("2001:db8::3", PEER_MACS[1]),
        ] {
            ip(&format!(
                "neighbour add {address} lladdr {} dev eth0 nud permanent",
                mac(neighbor_mac)
            ));
        }

        let links_json: serde_json::Value = serde_json::from_str(&ip("-j link show")).unwrap();
        let link = |name: &str| {
            let links = links_json.as_array().unwrap();
            links.iter().find(|link| link["ifname"] == name).unwrap().clone()
        };
        let node_mac = link("eth0")["address"].as_str().unwrap().to_owned();
        let node_mac: Vec<u8> = node_mac
            .split(':')
            .map(|byte| u8::from_str_radix(byte, 16).unwrap())
            .collect();
        let index = |name: &str| u32::try_from(link(name)["ifindex"].as_u64().unwrap()).unwrap();

        Self {
            announcer: NeighborAnnouncer::open().unwrap(),
            tap: FrameCapture::open(),
            far_ifindex: index("far0"),
            mac: node_mac.try_into().unwrap(),
        }
    }

    async fn send(&self, packet: ClientPacket) {
        self.announcer
            .send(self.far_ifindex, &packet.to_frame(self.mac))
            .await
            .unwrap();
    }

    /// Packets that the node sent since the last call, except for neighbor discovery.
    async fn wait_for_sent(&self) -> Vec<(Mac, u8, u8)> {
        tokio::time::sleep(QUIET_PERIOD).await;
        self.drain_sent()
    }

    fn drain_sent(&self) -> Vec<(Mac, u8, u8)> {
        let is_relevant = |frame: &[u8]| {
            let protocol = match frame.get(12..14) {
                Some([0x08, 0x00]) => frame[23],
                Some([0x86, 0xdd]) => frame[20],
                _ => return false,
            };
            let is_neighbor_discovery = protocol == 58 && frame[54] >= 133;
            matches!(protocol, 1 | 6 | 17 | 58) && !is_neighbor_discovery && frame[..6] != self.mac
        };

        let mut sent: Vec<_> = self
            .tap
            .frames(self.far_ifindex, is_relevant)
            .iter()
            .map(|frame| summarize_frame(frame))
            .collect();
        sent.sort_unstable();
        sent
    }

    /// Sends the node a packet, and returns the destination of the one that it sends in turn.
    async fn next_hop(&self, packet: ClientPacket) -> Mac {
        self.send(packet).await;
        for _ in 0..1_000 {
            match self.drain_sent()[..] {
                [] => tokio::time::sleep(Duration::from_millis(5)).await,
                [(to, ..)] => return to,
                ref several => panic!("{several:?}"),
            }
        }
        panic!("no packet");
    }

    /// How many of these packets go to the router, and to each peer.
    async fn count_next_hops(&self, packets: impl IntoIterator<Item = ClientPacket>) -> [usize; 3] {
        let mut shares = [0; 3];
        for packet in packets {
            let to = self.next_hop(packet).await;
            shares[[ROUTER_MAC, PEER_MACS[0], PEER_MACS[1]]
                .iter()
                .position(|mac| *mac == to)
                .unwrap()] += 1;
        }
        shares
    }

    /// Sends the node a SYN that it must answer itself, and returns the sequence number of its SYN-ACK.
    async fn answer_sequence(&self, syn: ClientPacket) -> u32 {
        let tap = FrameCapture::open();
        assert_eq!(self.next_hop(syn).await, ROUTER_MAC);

        let answer = tap.frames(self.far_ifindex, |frame| frame[..6] == ROUTER_MAC).remove(0);
        assert_eq!(summarize_frame(&answer), (ROUTER_MAC, 0, SYN | ACK));
        let transport = if syn.family == Family::V4 { 34 } else { 54 };
        u32::from_be_bytes(answer[transport + 4..transport + 8].try_into().unwrap())
    }

    /// Sends the node a packet, and returns the packets that it sends in turn.
    async fn exchange(&self, packet: ClientPacket) -> Vec<(Mac, u8, u8)> {
        self.send(packet).await;
        self.wait_for_sent().await
    }
}

/// Whether the client gets a TCP reset.
fn is_reset(sent: &[(Mac, u8, u8)]) -> bool {
    matches!(sent, [(ROUTER_MAC, 0, flags)] if flags & RST != 0)
}

fn counter_total(counter: FlowCounter) -> u64 {
    nft::read_all_counters()
        .values()
        .map(|counts| counts.get(counter))
        .sum()
}

/// Writes the table as a starting agent does.
fn write_table(desired: &DesiredTable) {
    apply_table(desired, None, OwnedTable::Flows.element_timeout()).unwrap();
}

#[test]
fn table_is_written_changed_repaired_and_removed() {
    in_namespace(async || {
        write_table(&DesiredTable::default());
        assert_eq!(run_nft("list ruleset"), "");
        // The table of an earlier release has another layout.
        run_nft("add table ip purelb-flows ; add set ip purelb-flows peers { type inet_service ; }");
        assert!(nft::read_all_counters().is_empty());

        let first = table_with_pods(&[0, 1, 2]);
        write_table(&first);
        let text = run_nft("list ruleset");
        for expected in [
            "table ip6 purelb-flows {",
            "10.200.0.1 . tcp . 80 expires",
            "10.200.0.1 . 443 expires",
            "jhash ip saddr . th sport mod 251 seed 0x5eed",
        ] {
            assert!(text.contains(expected), "{text}\n{expected}");
        }
        // Programs read it as JSON.
        serde_json::from_str::<serde_json::Value>(&run_nft("-j list ruleset")).unwrap();

        // An address more, and one family less. Flows stay known, also to the next agent.
        let flow = "192.0.2.1 . 1 . 10.200.0.1 . tcp . 80";
        run_nft(&format!("add element ip purelb-flows flows {{ {flow} : 0:1 }}"));
        let vip = first.vips[&address("10.200.0.1")].clone();
        let vips = ["10.200.0.1", "10.200.0.2"].map(|ip| (address(ip), vip.clone()));
        let second = first.clone().with(|desired| desired.vips = vips.into());
        apply_table(&second, Some(&first), MINUTE).unwrap();
        let rules = run_nft("--terse list ruleset");
        write_table(&second);
        let text = run_nft("list ruleset");
        assert!(
            text.contains("10.200.0.2 . tcp . 80") && text.contains(flow) && !text.contains("ip6 "),
            "{text}"
        );
        assert_eq!(run_nft("--terse list ruleset"), rules);

        for damage in ["flush table ip purelb-flows", "flush ruleset"] {
            run_nft(damage);
            assert_eq!(OwnedTable::Flows.read_fingerprint().unwrap().0, [], "{damage}");
            write_table(&second);
            assert_eq!(nft::read_all_counters().len(), 1, "{damage}");
        }
        apply_table(&DesiredTable::default(), Some(&second), MINUTE).unwrap();
        assert_eq!(run_nft("list ruleset"), "");

        // Addresses expire by themselves.
        apply_table(&first, None, Duration::from_secs(1)).unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert!(!run_nft("list ruleset").contains("10.200.0.1 "));
    });
}

#[test]
fn new_flows_go_to_the_node_of_their_slot() {
    in_namespace(async || {
        let node = TestNode::new();
        for family in FAMILIES {
            write_table(&table_with_pods(&[2]));
            for kind in [SYN, ACK, ACK | PUSH] {
                let packet = ClientPacket {
                    kind,
                    ..tcp_ack(family, 1001)
                }
                .sent_by(ROUTER_MAC, 46);
                assert_eq!(node.exchange(packet).await, [(PEER_MACS[1], 46, kind)], "{family:?}");
            }
            for first in [0xc3, 0x43] {
                assert_eq!(
                    node.exchange(quic_datagram(family, 1002, first)).await,
                    [(PEER_MACS[1], 0, first)]
                );
            }

            // This node has the only Pod; a node on another segment has; the group forwards nothing.
            for (pods, port) in [(&[0][..], 1003), (&[7], 1004), (&[], 1005)] {
                write_table(&table_with_pods(pods));
                assert!(
                    is_reset(&node.exchange(tcp_syn(family, port)).await),
                    "nobody listens here"
                );
            }
            // A Pod of this node connects.
            write_table(&table_with_pods(&[2]).with(|desired| desired.nodes.links.clear()));
            assert!(is_reset(&node.exchange(tcp_syn(family, 1006)).await));

            for (slots, first) in [(FULL_TABLE_SLOTS, 2_000), (3, 3_000)] {
                write_table(&table_with_pods(&[0, 1, 2]).with(|desired| desired.slots = slots));
                let shares = node
                    .count_next_hops((first..first + 150).map(|port| tcp_syn(family, port)))
                    .await;
                assert!(shares.iter().all(|share| (25..=75).contains(share)), "{shares:?}");
            }
        }
    });
}

/// Counters stand at the two priorities of IPVS, and after them. `make vm` has real IPVS.
#[test]
fn copies_are_hidden_from_ipvs_and_restored() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[2]));

        for (family, name, vip) in [(Family::V4, "ip", VIPS[0]), (Family::V6, "ip6", VIPS[1])] {
            let chains = [("replies", -99, 0), ("requests", -98, 0), ("later", 0, 2)];
            for (chain, priority, _) in chains {
                run_nft(&format!(
                    "-- table {name} ipvs {{ chain {chain} {{ type filter hook output priority {priority}; \
                     {name} daddr {vip} meta l4proto {{ tcp, udp }} counter; }}; }}"
                ));
            }

            for packet in [tcp_syn(family, 1001), dns_query(family, 1002)] {
                let tap = FrameCapture::open();
                assert_eq!(node.next_hop(packet).await, PEER_MACS[1]);
                let copy = tap
                    .frames(node.far_ifindex, |frame| frame[..6] == PEER_MACS[1])
                    .remove(0);
                // The TTL and the checksum of IPv4 come earlier.
                assert_eq!(copy[26..], packet.to_frame(node.mac)[26..]);
                assert!(family == Family::V6 || checksum(&[&copy[14..34]]) == [0, 0]);
            }

            for (chain, _, packets) in chains {
                let text = run_nft(&format!("list chain {name} ipvs {chain}"));
                assert!(text.contains(&format!("packets {packets} ")), "{text}");
            }
        }
    });
}

/// Older kernels accept the table there.
#[test]
fn user_namespace_gets_table_or_cause() {
    common::in_user_namespace("user_namespace_gets_table_or_cause", || {
        match apply_table(&table_with_pods(&[1]), None, MINUTE) {
            Ok(()) => assert_eq!(nft::read_all_counters().len(), 2),
            Err(error) => assert!(error.to_string().contains("packets in a user namespace"), "{error}"),
        }
        assert!(!run_nft("list tables").contains("purelb-trial"));
    });
}

#[test]
fn flows_and_sticky_clients_survive_pod_changes() {
    in_namespace(async || {
        let node = TestNode::new();
        let sticky = |pods| table_with_pods(pods).with(|desired| desired.backends.is_sticky = true);
        for family in FAMILIES {
            let flows = [
                tcp_ack(family, 1001),
                dns_query(family, 1001),
                quic_datagram(family, 1001, 0x43),
            ];
            write_table(&table_with_pods(&[1]));
            let begun = [
                tcp_syn(family, 1001),
                flows[0],
                flows[1],
                quic_datagram(family, 1001, 0xc3),
            ];
            assert_eq!(node.count_next_hops(begun).await, [0, 4, 0]);
            for pods in [&[2][..], &[]] {
                write_table(&table_with_pods(pods));
                assert_eq!(node.count_next_hops(flows).await, [0, 3, 0], "{family:?}, {pods:?}");
            }

            // Probes fail: only a setting keeps a UDP session on its way.
            let session = dns_query(family, 1002);
            write_table(&table_with_pods(&[1]));
            node.next_hop(session).await;
            for (is_forced, expected) in [(true, PEER_MACS[0]), (false, ROUTER_MAC)] {
                write_table(
                    &table_with_pods(&[2])
                        .with(|desired| (desired.backends.is_forced, desired.unreachable) = (is_forced, [1].into())),
                );
                assert_eq!(node.next_hop(session).await, expected);
            }

            // The client uses its port again. The peer returns a datagram, since its last Pod is gone.
            write_table(&table_with_pods(&[2]).remote_only());
            assert_eq!(node.count_next_hops([tcp_syn(family, 1001), flows[0]]).await, [0, 0, 2]);
            assert_eq!(
                node.exchange(flows[1].sent_by(PEER_MACS[0], DSCP_RETURN)).await,
                [(PEER_MACS[1], DSCP_NOT_HERE, 0x43)]
            );
            assert_eq!(node.next_hop(flows[1]).await, PEER_MACS[1]);

            let clients = |port| {
                (1..=30).map(move |client| ClientPacket {
                    client: client << 8 | 1,
                    ..tcp_syn(family, port)
                })
            };
            write_table(&sticky(&[0, 1]));
            let shares = node.count_next_hops(clients(2001)).await;
            assert!(shares[0] > 0 && shares[1] > 0, "{shares:?}");
            write_table(&sticky(&[0, 1, 2]));
            assert_eq!(node.count_next_hops(clients(2002)).await, shares);

            // The last Pod of this node is gone, and then a peer dies.
            write_table(&sticky(&[1]).remote_only());
            assert_eq!(node.count_next_hops(clients(2003)).await, [0, 30, 0]);
            write_table(&sticky(&[1, 2]).with(|desired| desired.nodes.peers[0].seems_dead = true));
            assert_eq!(node.count_next_hops(clients(2004)).await, [0, 0, 30]);
        }
    });
}

#[test]
fn auto_mode_needs_probe_and_completed_flow() {
    in_namespace(async || {
        let node = TestNode::new();
        for family in FAMILIES {
            let unprobed = table_with_pods(&[1])
                .in_auto_mode()
                .with(|desired| desired.is_verified = false);
            write_table(&unprobed);
            assert!(is_reset(&node.exchange(tcp_syn(family, 1001)).await));
            write_table(&unprobed.remote_only());
            assert_eq!(
                node.count_next_hops([tcp_syn(family, 1002), dns_query(family, 1002)])
                    .await,
                [0, 2, 0]
            );

            write_table(&table_with_pods(&[1]).in_auto_mode());
            assert_eq!(
                node.next_hop(dns_query(family, 1003)).await,
                ROUTER_MAC,
                "UDP gets no trial"
            );
            assert_eq!(node.next_hop(tcp_syn(family, 1004)).await, PEER_MACS[0]);
            let [held, sampled, _] = node
                .count_next_hops((2_000..2_200).map(|port| tcp_syn(family, port).of_client(port)))
                .await;
            assert!((5..=60).contains(&sampled), "{held} held, {sampled} sampled");

            let sample_count = counter_total(FlowCounter::Sampled);
            node.count_next_hops((2_200..2_400).map(|port| tcp_syn(family, port).of_client(0x301)))
                .await;
            assert_eq!(
                counter_total(FlowCounter::Sampled),
                sample_count + 1,
                "a client counts once"
            );

            assert_eq!(
                node.next_hop(tcp_syn(family, 1005).sent_by(PEER_MACS[1], 0)).await,
                ROUTER_MAC
            );
            write_table(&table_with_pods(&[1]));
            node.count_next_hops([tcp_syn(family, 1006), tcp_ack(family, 1006)])
                .await;
            write_table(&table_with_pods(&[1]).in_auto_mode());
            let later =
                (3_000..3_010).flat_map(|port| [tcp_syn(family, port), tcp_ack(family, port), dns_query(family, port)]);
            assert_eq!(node.count_next_hops(later).await, [0, 30, 0]);
        }
        assert!(counter_total(FlowCounter::Held) > 200 && counter_total(FlowCounter::Sampled) > 0);
        assert_eq!(counter_total(FlowCounter::Completed), 22);
    });
}

#[test]
fn second_repeat_of_syn_is_served_locally_and_counted() {
    in_namespace(async || {
        let node = TestNode::new();
        let listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        // They stay open, so that the node sends no FIN.
        let mut streams = Vec::new();
        for (family, count) in FAMILIES.into_iter().zip(1..) {
            prove_first_peer(&node, family).await;
            let syns = [tcp_syn(family, 1000), tcp_syn(family, 1001)];
            assert_eq!(node.count_next_hops(syns.repeat(2)).await, [0, 4, 0]);
            let sequences = [node.answer_sequence(syns[0]).await, node.answer_sequence(syns[1]).await];
            assert_eq!(
                counter_total(FlowCounter::Rescued),
                count - 1,
                "anybody can repeat a SYN"
            );
            for (syn, sequence) in syns.into_iter().zip(sequences) {
                node.send(syn.accepting(sequence)).await;
                let (stream, client) = listeners[usize::from(family == Family::V6)].accept().unwrap();
                assert_eq!(client.port(), syn.port);
                streams.push(stream);
                assert_eq!(counter_total(FlowCounter::Rescued), count, "a client counts once");
            }
            let later = (1_002..1_040).map(|port| tcp_syn(family, port));
            assert_eq!(
                node.count_next_hops(later).await,
                [38, 0, 0],
                "the client is not forwarded for a while"
            );

            for (desired, port) in [
                (table_with_pods(&[1]), 2001),
                (table_with_pods(&[1]).in_auto_mode().remote_only(), 2002),
            ] {
                write_table(&desired);
                assert_eq!(node.count_next_hops([tcp_syn(family, port); 3]).await, [0, 3, 0]);
            }
            assert_eq!(counter_total(FlowCounter::Unanswered), count);
        }
    });
}

#[test]
fn lost_syns_leave_client_with_peer_that_serves_it() {
    in_namespace(async || {
        let node = TestNode::new();
        let listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        // They stay open, so that the node sends no FIN.
        let mut streams = Vec::new();
        for (family, listener) in FAMILIES.into_iter().zip(&listeners) {
            write_table(&table_with_pods(&[1]).in_auto_mode());
            let handshake = |port| [tcp_syn(family, port), tcp_ack(family, port)];
            assert_eq!(node.count_next_hops(handshake(999)).await, [0, 2, 0]);

            let lost = tcp_syn(family, 1000);
            assert_eq!(node.count_next_hops([lost; 2]).await, [0, 2, 0]);
            assert_eq!(node.count_next_hops(handshake(1001)).await, [0, 2, 0], "one loss");

            node.send(lost.accepting(node.answer_sequence(lost).await)).await;
            streams.push(listener.accept().unwrap());
            assert_eq!(node.count_next_hops(handshake(1002)).await, [0, 2, 0], "two losses");
        }
        assert_eq!(counter_total(FlowCounter::Rescued), 0);
    });
}

#[test]
fn repeated_syn_causes_fallback_if_only_another_peer_serves_client() {
    in_namespace(async || {
        let node = TestNode::new();
        for family in FAMILIES {
            write_table(&table_with_pods(&[2]).in_auto_mode());
            let handshake = [tcp_syn(family, 998), tcp_ack(family, 998)];
            assert_eq!(node.count_next_hops(handshake).await, [0, 0, 2]);
            prove_first_peer(&node, family).await;

            assert_eq!(node.count_next_hops([tcp_syn(family, 1000); 2]).await, [0, 2, 0]);
            assert_eq!(node.next_hop(tcp_syn(family, 1001)).await, ROUTER_MAC);
        }
    });
}

/// Writes a table in mode Auto whose only Pod is on the first peer, and completes a connection with that peer.
async fn prove_first_peer(node: &TestNode, family: Family) {
    write_table(&table_with_pods(&[1]).in_auto_mode());
    let syn = tcp_syn(family, 999).of_client(0x999);
    assert_eq!(node.count_next_hops([syn, syn.accepting(7)]).await, [0, 2, 0]);
}

#[test]
fn contested_flow_stays_with_peer_whose_answer_is_accepted() {
    in_namespace(async || {
        let node = TestNode::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        for family in FAMILIES {
            // The peer's sequence number is next to this node's, or far from it.
            for (client, distance) in [(0x301, 1), (0x302, u32::MAX), (0x303, 1 << 30), (0x304, 3 << 30)] {
                for is_liberal in [0, 1] {
                    std::fs::write(TCP_BE_LIBERAL_SYSCTL, is_liberal.to_string()).unwrap();
                    prove_first_peer(&node, family).await;
                    let syn = tcp_syn(family, 1001).of_client(client + 0x100 * is_liberal);
                    assert_eq!(node.count_next_hops([syn; 2]).await, [0, 2, 0]);

                    let ack = syn.accepting(node.answer_sequence(syn).await.wrapping_add(distance));
                    assert_eq!(node.count_next_hops([ack, ack, icmp_too_big(ack)]).await, [0, 3, 0]);
                }
            }
        }
        assert_eq!(counter_total(FlowCounter::Rescued), 0);
    });
}

#[test]
fn local_answer_is_accepted_with_any_sequence_number() {
    in_namespace(async || {
        let node = TestNode::new();
        let _listener = TcpListener::bind("10.200.0.1:80").unwrap();
        run_nft("add table ip host { chain out { type filter hook output priority 0 ; } ; }");
        // Each length of the carry.
        for (client, sequence) in (0x301..).zip((0..=32).map(|bits| u32::MAX.checked_shr(bits).unwrap_or(0))) {
            run_nft(&format!(
                "flush chain ip host out ; add rule ip host out tcp flags syn,ack / syn,ack tcp sequence set {sequence}"
            ));
            prove_first_peer(&node, Family::V4).await;
            let syn = tcp_syn(Family::V4, 1001).of_client(client);
            node.count_next_hops([syn; 2]).await;
            assert_eq!(node.answer_sequence(syn).await, sequence);
            // The socket has sent another number, so it answers with a reset.
            assert_eq!(
                node.next_hop(syn.accepting(sequence)).await,
                ROUTER_MAC,
                "{sequence:#x}"
            );
        }
    });
}

#[test]
fn late_copy_of_syn_moves_no_connection() {
    in_namespace(async || {
        let node = TestNode::new();
        let listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        // They stay open, so that the node sends no FIN.
        let mut streams = Vec::new();
        for (family, listener) in FAMILIES.into_iter().zip(&listeners) {
            let [open, reused] = [1001, 1002].map(|port| tcp_syn(family, port));
            write_table(&table_with_pods(&[1]));
            let handshakes = [open, open.accepting(7), reused, reused.accepting(7)];
            assert_eq!(node.count_next_hops(handshakes).await, [0, 4, 0]);

            write_table(&table_with_pods(&[0]));
            node.answer_sequence(open).await;
            assert_eq!(node.next_hop(open.accepting(7)).await, PEER_MACS[0]);

            // The same SYN may begin a new connection.
            node.send(reused.accepting(node.answer_sequence(reused).await)).await;
            let (stream, client) = listener.accept().unwrap();
            assert_eq!(client.port(), reused.port);
            streams.push(stream);
        }
        assert_eq!(counter_total(FlowCounter::Rescued), 0);
    });
}

#[test]
fn table_without_later_sets_keeps_its_flows() {
    in_namespace(async || {
        let desired = table_with_pods(&[0, 1, 2]);
        write_table(&desired);
        let rules = run_nft("--terse list table ip6 purelb-flows").lines().count();
        let flow = "2001:db8:1::1 . 1 . fd00:200::1 . udp . 53";
        run_nft(&format!("add element ip6 purelb-flows flows {{ {flow} : 0:1 }}"));

        run_nft("flush table ip6 purelb-flows");
        for object in [
            "map repeats",
            "set contests",
            "chain before-conntrack",
            "chain resolve-contest",
        ] {
            run_nft(&format!("delete {}", object.replace(' ', " ip6 purelb-flows ")));
        }
        write_table(&desired);
        assert!(run_nft("list map ip6 purelb-flows flows").contains(flow));
        assert_eq!(run_nft("--terse list table ip6 purelb-flows").lines().count(), rules);

        // A chain of an earlier release loses its rules, and stays for a rollback.
        run_nft("add chain ip6 purelb-flows here ; add rule ip6 purelb-flows here counter");
        write_table(&desired);
        assert!(!run_nft("list chain ip6 purelb-flows here").contains("counter"));
        assert!(run_nft("list map ip6 purelb-flows flows").contains(flow));
    });
}

#[test]
fn untracked_and_helper_packets_stay_local() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]));
        run_nft("add table inet host");
        run_nft("add chain inet host raw { type filter hook prerouting priority raw ; tcp sport 1001 notrack ; }");
        for program in ["iptables", "ip6tables"] {
            let rule = "-t raw -A PREROUTING -p tcp --sport 1002 -j CT --helper ftp";
            assert!(Command::new(program).args(rule.split(' ')).status().unwrap().success());
        }

        for family in FAMILIES {
            let packets = [
                tcp_syn(family, 1001),
                tcp_ack(family, 1001),
                tcp_ack(family, 1001).sent_by(PEER_MACS[0], 0),
                tcp_syn(family, 1002),
            ];
            assert_eq!(node.count_next_hops(packets).await, [4, 0, 0], "{family:?}");
        }

        write_table(&table_with_pods(&[1]).remote_only());
        let other_client = ClientPacket {
            client: 0x301,
            ..tcp_syn(Family::V4, 1002)
        };
        assert_eq!(node.next_hop(other_client).await, PEER_MACS[0]);
        assert_eq!(counter_total(FlowCounter::WithHelper), 1);
    });
}

#[test]
fn new_connections_go_to_local_pods() {
    in_namespace(async || {
        let node = TestNode::new();
        let (mut desired, _pods) = table_with_local_pods();

        for family in FAMILIES {
            write_table(&desired.clone().with(|desired| desired.nodes.links.clear()));
            assert!(
                is_reset(&node.exchange(tcp_syn(family, 1001)).await),
                "connections of Pods are kube-proxy's"
            );
            write_table(&desired);
            for packet in [tcp_syn(family, 1002), tcp_syn(family, 1003).sent_by(PEER_MACS[0], 0)] {
                assert_eq!(node.exchange(packet).await, [(ROUTER_MAC, 0, SYN | ACK)], "{family:?}");
            }
        }

        // Without evidence, UDP is kube-proxy's: nothing listens at the VIP.
        let _pod = UdpSocket::bind("10.244.1.2:8080").unwrap();
        desired.vips.get_mut(&address(VIPS[0])).unwrap().ports[1].local_pods = [(address("10.244.1.2"), 8080)].into();
        write_table(&desired.clone().in_auto_mode());
        assert_eq!(node.next_hop(quic_datagram(Family::V4, 1004, 0xc3)).await, ROUTER_MAC);
        write_table(&table_with_pods(&[1]));
        node.count_next_hops([tcp_syn(Family::V4, 1005), tcp_ack(Family::V4, 1005)])
            .await;
        write_table(&desired.in_auto_mode());
        assert_eq!(node.exchange(quic_datagram(Family::V4, 1006, 0xc3)).await, []);
        run_nft("-j list ruleset");
    });
}

/// A Pod on this node for each family, and a table that sends port 80 to them.
fn table_with_local_pods() -> (DesiredTable, [TcpListener; 2]) {
    ip("address add 10.244.1.2/32 dev lo");
    ip("address add fd00:244:1::2/128 dev lo nodad");
    let pods = ["10.244.1.2:8080", "[fd00:244:1::2]:8080"].map(|address| TcpListener::bind(address).unwrap());
    let mut desired = table_with_pods(&[0]);
    for (vip, pod) in desired.vips.values_mut().zip(&pods) {
        let pod = pod.local_addr().unwrap();
        vip.ports[0].local_pods = [(pod.ip(), pod.port())].into();
    }
    (desired, pods)
}

/// For each family, whether the table picks the Pod for a new connection. Nothing listens on the VIP itself.
async fn reaches_local_pod(node: &TestNode, port: u16) -> [bool; 2] {
    let is_accepted = async |family| node.exchange(tcp_syn(family, port)).await == [(ROUTER_MAC, 0, SYN | ACK)];
    [is_accepted(Family::V4).await, is_accepted(Family::V6).await]
}

#[test]
fn table_picks_pods_only_while_lease_is_renewed() {
    in_namespace(async || {
        let node = TestNode::new();
        let (desired, _pods) = table_with_local_pods();
        run_nft("add table inet host { chain raw { type filter hook prerouting priority raw ; iif lo drop ; } ; }");
        write_table(&desired);

        for _ in 0..9 {
            tokio::time::sleep(LEASE_TIMEOUT / 8).await;
            lease::renew(&node.announcer, Family::V4);
        }
        assert_eq!(reaches_local_pod(&node, 1001).await, [true, false]);
        lease::renew(&node.announcer, Family::V6);
        assert_eq!(
            reaches_local_pod(&node, 1002).await,
            [true; 2],
            "a stalled agent has resumed"
        );

        nft::revoke_lease().unwrap();
        assert_eq!(reaches_local_pod(&node, 1003).await, [false; 2]);
        write_table(&desired);
        assert_eq!(
            reaches_local_pod(&node, 1004).await,
            [true; 2],
            "the next agent has started"
        );
    });
}

#[test]
fn table_from_release_without_lease_is_released_and_reused() {
    in_namespace(async || {
        let (desired, _pods) = table_with_local_pods();
        write_table(&desired);
        let flow = "192.0.2.1 . 1 . 10.200.0.1 . tcp . 80";
        run_nft(&format!("add element ip purelb-flows flows {{ {flow} : 0:1 }}"));
        let downgrade = || {
            run_nft("flush table ip purelb-flows");
            run_nft("delete set ip purelb-flows lease ; delete chain ip purelb-flows renew-lease");
        };

        downgrade();
        nft::revoke_lease().unwrap();
        assert!(!run_nft("list map ip purelb-flows pods").contains("10.244.1.2"));

        downgrade();
        write_table(&desired);
        assert!(run_nft("list set ip purelb-flows lease").contains("ip expires"));
        assert!(run_nft("list map ip purelb-flows flows").contains(flow));
    });
}

#[test]
fn stop_and_uninstall_keep_open_flows_and_release_new_ones() {
    in_namespace(async || {
        let node = TestNode::new();
        let sticky = table_with_pods(&[1]).with(|desired| desired.backends.is_sticky = true);
        // The table, the clients' first port, and the next hops of new flows after a stop.
        for (desired, port, after_stop) in [
            (table_with_pods(&[1]), 1000, [2, 0, 0]),
            (table_with_pods(&[1]).remote_only(), 2000, [0, 2, 0]),
            (sticky, 3000, [0, 2, 0]),
        ] {
            for family in FAMILIES {
                let new_flows = |port| [tcp_syn(family, port), dns_query(family, port)];
                let ack = tcp_ack(family, port);
                let open_flows = [ack, dns_query(family, port), icmp_too_big(ack)];
                write_table(&desired);
                assert_eq!(node.count_next_hops(new_flows(port)).await, [0, 2, 0]);

                nft::revoke_lease().unwrap();
                lease::renew(&node.announcer, family);
                assert_eq!(node.count_next_hops(open_flows).await, [0, 3, 0]);
                assert_eq!(node.count_next_hops(new_flows(port + 1)).await, after_stop);

                nft::ignore_new_flows().unwrap();
                assert_eq!(node.count_next_hops(open_flows).await, [0, 3, 0]);
                assert_eq!(node.count_next_hops(new_flows(port + 2)).await, [2, 0, 0]);
                let from_peer = tcp_syn(family, port + 3).sent_by(PEER_MACS[1], 0);
                assert_eq!(node.next_hop(from_peer).await, ROUTER_MAC);
                let query = dns_query(family, port + 4).sent_by(PEER_MACS[1], DSCP_QUERY);
                assert_eq!(node.exchange(query).await, [(PEER_MACS[1], DSCP_NOT_HERE, 0x43)]);
            }
        }
        run_nft("-j list ruleset");
    });
}

#[test]
fn returned_packet_triggers_peer_search() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]).remote_only());
        for packet in FAMILIES
            .into_iter()
            .flat_map(|family| [tcp_ack(family, 1001), quic_datagram(family, 1001, 0x43)])
        {
            let kind = packet.kind;
            assert_eq!(node.exchange(packet).await, [(PEER_MACS[0], 0, kind)]);
            assert_eq!(
                node.exchange(packet.sent_by(PEER_MACS[0], DSCP_RETURN)).await,
                [(PEER_MACS[0], DSCP_QUERY, kind)]
            );
            assert_eq!(
                node.exchange(packet.sent_by(PEER_MACS[0], DSCP_NOT_HERE)).await,
                [(PEER_MACS[1], DSCP_QUERY, kind)]
            );
            assert_eq!(node.exchange(packet.sent_by(PEER_MACS[1], DSCP_HERE)).await, []);
            assert_eq!(
                node.exchange(packet.sent_by(ROUTER_MAC, 46)).await,
                [(PEER_MACS[1], 46, kind)]
            );

            // No node claims it. The remembered node rejects it, or else a node with a Pod.
            for (packet, last) in [
                (packet, PEER_MACS[1]),
                (ClientPacket { port: 1002, ..packet }, PEER_MACS[0]),
            ] {
                node.exchange(packet.sent_by(PEER_MACS[1], DSCP_RETURN)).await;
                assert_eq!(
                    node.exchange(packet.sent_by(PEER_MACS[1], DSCP_NOT_HERE)).await,
                    [(last, DSCP_NOT_HERE, kind)]
                );
            }
        }
    });
}

#[test]
fn port_without_forwarding_queries_dead_peer_only_if_it_may_return() {
    in_namespace(async || {
        let node = TestNode::new();
        let one_dead = |pods| table_with_pods(pods).with(|desired| desired.nodes.peers[0].seems_dead = true);
        let one_paused = one_dead(&[]).with(|desired| desired.nodes.peers[0].may_be_late = true);
        for (table, port) in [(one_dead(&[0, 1]), 2001), (one_paused, 2002)] {
            write_table(&table);
            let new = (1_001..1_020).map(|port| tcp_syn(Family::V4, port));
            assert_eq!(node.count_next_hops(new).await, [19, 0, 0]);

            let packet = tcp_ack(Family::V4, port);
            assert_eq!(node.exchange(packet).await, [(PEER_MACS[1], DSCP_QUERY, ACK)]);
            assert_eq!(
                node.exchange(packet.sent_by(PEER_MACS[1], DSCP_NOT_HERE)).await,
                [(PEER_MACS[0], DSCP_QUERY, ACK)]
            );
            assert!(is_reset(
                &node.exchange(packet.sent_by(PEER_MACS[0], DSCP_NOT_HERE)).await
            ));
        }

        write_table(&one_dead(&[]));
        let packet = tcp_ack(Family::V4, 2003);
        assert_eq!(node.exchange(packet).await, [(PEER_MACS[1], DSCP_QUERY, ACK)]);
        assert!(is_reset(
            &node.exchange(packet.sent_by(PEER_MACS[1], DSCP_NOT_HERE)).await
        ));
    });
}

#[test]
fn moved_vip_forwards_tcp_and_searches_udp() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[]).with_vips(|vip| (vip.previous_owner, vip.has_moved) = (Some(2), true)));
        for family in FAMILIES {
            assert_eq!(
                node.exchange(tcp_ack(family, 1001)).await,
                [(PEER_MACS[1], 0, ACK)],
                "{family:?}"
            );
            assert!(is_reset(&node.exchange(tcp_syn(family, 1002)).await));

            let (open, new) = (dns_query(family, 1003), dns_query(family, 1004));
            assert_eq!(node.exchange(open).await, [(PEER_MACS[0], DSCP_QUERY, 0x43)]);
            assert_eq!(node.exchange(open.sent_by(PEER_MACS[0], DSCP_HERE)).await, []);
            assert_eq!(node.exchange(open).await, [(PEER_MACS[0], 0, 0x43)]);
            node.exchange(new).await;
            assert_eq!(
                node.next_hop(new.sent_by(PEER_MACS[1], DSCP_NOT_HERE)).await,
                ROUTER_MAC,
                "it is served"
            );
        }
        assert_eq!(
            [FlowCounter::Searched, FlowCounter::Resolved].map(counter_total),
            [4, 4]
        );
    });
}

#[test]
fn udp_search_skips_returned_hop() {
    in_namespace(async || {
        let node = TestNode::new();
        let moved = table_with_pods(&[]).with_vips(|vip| (vip.is_owned, vip.has_moved) = (true, true));
        write_table(&moved.with(|desired| {
            let first = &desired.nodes.peers[0];
            let hops = first.addresses.keys();
            desired.returned = hops.map(|(link, family)| PeerHop::new(*link, first, *family)).collect();
        }));

        for family in FAMILIES {
            assert_eq!(node.next_hop(dns_query(family, 1001)).await, PEER_MACS[1]);
        }
    });
}

#[test]
fn packets_of_peers_are_served_or_returned() {
    in_namespace(async || {
        let node = TestNode::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|address| UdpSocket::bind(address).unwrap());
        // A firewall against floods does not see them.
        run_nft(
            "add table inet host { chain early { type filter hook prerouting priority mangle - 1 ; ct state new tcp \
             flags ack tcp sport 2003 drop ; } ; }",
        );
        for (family, socket) in FAMILIES.into_iter().zip(&sockets) {
            // By its own table, this node would forward them. Its socket resets a connection for the numbers in these
            // segments.
            write_table(&table_with_pods(&[2]));
            let open = async |port| {
                assert_eq!(
                    node.exchange(tcp_syn(family, port).sent_by(PEER_MACS[0], 0)).await,
                    [(ROUTER_MAC, 0, SYN | ACK)]
                );
                tcp_ack(family, port).sent_by(PEER_MACS[0], 0)
            };
            assert!(is_reset(&node.exchange(open(2011).await).await), "it is served");
            assert!(is_reset(&node.exchange(open(2012).await.sent_by(ROUTER_MAC, 0)).await));

            let tracked = open(2001).await;
            let sent = node.exchange(tracked.sent_by(PEER_MACS[0], DSCP_QUERY)).await;
            assert!(sent.contains(&(PEER_MACS[0], DSCP_HERE, ACK)), "{sent:?}");
            // The connection is closed: a packet from its port may belong to another one.
            node.exchange(ClientPacket { kind: RST, ..tracked }).await;
            assert_eq!(
                node.exchange(tracked.sent_by(PEER_MACS[0], DSCP_QUERY)).await,
                [(PEER_MACS[0], DSCP_NOT_HERE, ACK)]
            );

            assert_eq!(
                node.exchange(tcp_ack(family, 2003).sent_by(PEER_MACS[0], 0)).await,
                [(PEER_MACS[0], DSCP_RETURN, ACK)]
            );
            let other = tcp_ack(family, 2002);
            assert_eq!(
                node.exchange(other.sent_by(PEER_MACS[0], DSCP_QUERY)).await,
                [(PEER_MACS[0], DSCP_NOT_HERE, ACK)]
            );
            assert_eq!(node.exchange(other.sent_by(PEER_MACS[0], DSCP_HERE)).await, []);
            assert!(
                is_reset(&node.exchange(other.sent_by(PEER_MACS[0], DSCP_NOT_HERE)).await),
                "no node tracks it"
            );
            // Signals count only from peers.
            for signal in [DSCP_QUERY, DSCP_HERE, DSCP_NOT_HERE, DSCP_RETURN] {
                assert_eq!(
                    node.exchange(other.sent_by(FOREIGN_MAC, signal)).await,
                    [(PEER_MACS[1], 0, ACK)]
                );
            }

            // A UDP flow is claimed also if it was never answered. QUIC that begins with a short header began
            // elsewhere.
            assert_eq!(
                node.exchange(quic_datagram(family, 2004, 0xc3).sent_by(PEER_MACS[1], 0))
                    .await,
                []
            );
            assert_eq!(
                node.exchange(quic_datagram(family, 2004, 0xc3).sent_by(PEER_MACS[1], DSCP_QUERY))
                    .await,
                [(PEER_MACS[1], DSCP_HERE, 0xc3)]
            );
            (0..2).for_each(|_| _ = socket.recv_from(&mut [0; 9]).unwrap());
            assert_eq!(
                node.exchange(quic_datagram(family, 2005, 0x43).sent_by(PEER_MACS[1], 0))
                    .await,
                [(PEER_MACS[1], DSCP_RETURN, 0x43)]
            );
            assert_eq!(
                node.next_hop(dns_query(family, 2006).sent_by(PEER_MACS[1], 0)).await,
                ROUTER_MAC
            );

            write_table(&table_with_pods(&[2]).remote_only());
            assert_eq!(
                node.exchange(tcp_syn(family, 2007).sent_by(PEER_MACS[0], 0)).await,
                [(PEER_MACS[0], DSCP_RETURN, SYN)]
            );
        }
    });
}

#[test]
fn icmp_errors_reach_serving_node() {
    in_namespace(async || {
        let node = TestNode::new();
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|address| UdpSocket::bind(address).unwrap());
        write_table(&table_with_pods(&[2]));
        for (family, socket) in FAMILIES.into_iter().zip(&sockets) {
            node.count_next_hops([
                tcp_syn(family, 7001),
                tcp_ack(family, 7001),
                quic_datagram(family, 7001, 0xc3),
            ])
            .await;
            for packet in [tcp_ack(family, 7001), quic_datagram(family, 7001, 0x43)] {
                let error = icmp_too_big(packet);
                let kind = error.kind;
                assert_eq!(node.exchange(error).await, [(PEER_MACS[1], 0, kind)], "{family:?}");

                // Next hops are chosen by the router's address, so the error may come to a node that never saw the
                // connection.
                let error = icmp_too_big(ClientPacket { port: 7002, ..packet });
                assert_eq!(node.exchange(error).await, [(PEER_MACS[0], 0, kind)]);
                assert_eq!(
                    node.exchange(error.sent_by(PEER_MACS[0], DSCP_RETURN)).await,
                    [(PEER_MACS[1], 0, kind)]
                );
                assert_eq!(
                    node.exchange(error.sent_by(PEER_MACS[1], DSCP_RETURN)).await,
                    [],
                    "it does not go in circles"
                );
                assert_eq!(
                    node.exchange(error.sent_by(PEER_MACS[0], 0)).await,
                    [(PEER_MACS[0], DSCP_RETURN, kind)]
                );
            }

            // This node has the connection: its kernel applies an error that a peer passes on.
            let tracked = ClientPacket {
                client: 0x301,
                ..quic_datagram(family, 7004, 0xc3)
            };
            assert_eq!(node.exchange(tracked.sent_by(PEER_MACS[0], 0)).await, []);
            let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
            socket.send_to(b"\x43", client).unwrap();
            assert_eq!(node.wait_for_sent().await, [(ROUTER_MAC, 0, 0x43)]);
            let route = || {
                ip(&format!(
                    "route get {} from {}",
                    client.ip(),
                    socket.local_addr().unwrap().ip()
                ))
            };
            assert!(!route().contains("mtu 1400"));
            assert_eq!(node.exchange(icmp_too_big(tracked).sent_by(PEER_MACS[0], 0)).await, []);
            assert!(route().contains("mtu 1400"), "{family:?}: {}", route());
        }
    });
}

/// Routes a connection of each family to a Pod on a peer, and has the firewall drop another. Returns how many were
/// counted before and after the firewall.
async fn count_around_firewall(node: &TestNode, desired: &DesiredTable, port: u16) -> [u64; 2] {
    for sysctl in ["ipv4/conf/all/forwarding", "ipv6/conf/all/forwarding"] {
        std::fs::write(format!("/proc/sys/net/{sysctl}"), "1").unwrap();
    }
    run_nft(
        "table inet host { \
         chain proxy { type nat hook prerouting priority dstnat ; dnat ip to 10.31.0.2 ; dnat ip6 to 2001:db8::2 ; } ; \
         chain wall { type filter hook forward priority 0 ; tcp sport 999 drop ; } ; }",
    );
    write_table(desired);

    for family in FAMILIES {
        node.send(tcp_syn(family, 999)).await;
        assert!(
            node.exchange(tcp_syn(family, port))
                .await
                .contains(&(PEER_MACS[0], 0, SYN))
        );
    }
    [FlowCounter::BeforeFirewall, FlowCounter::AfterFirewall].map(counter_total)
}

#[test]
fn clients_of_services_are_firewall_evidence() {
    in_namespace(async || {
        let node = TestNode::new();
        assert_eq!(count_around_firewall(&node, &table_with_pods(&[]), 1001).await, [4, 2]);
    });
}

#[test]
fn other_connections_are_no_firewall_evidence() {
    in_namespace(async || {
        let node = TestNode::new();
        let other_vips = table_with_pods(&[]).with(|desired| {
            let addresses = ["10.200.0.2", "fd00:200::2"].map(address).into_iter();
            desired.vips = addresses.zip(desired.vips.values().cloned()).collect();
        });
        assert_eq!(count_around_firewall(&node, &other_vips, 1001).await, [0, 0]);

        let from_container = table_with_pods(&[]).with(|desired| desired.nodes.links.clear());
        assert_eq!(count_around_firewall(&node, &from_container, 1002).await, [0, 0]);
    });
}

/// The test is the peer: it returns the packets with the flags that `passes` accepts, with this DSCP.
async fn probe_with(node: &TestNode, family: Family, dscp: u8, passes: fn(u8) -> bool) -> Result<(), ProbeFault> {
    let desired = table_with_pods(&[1]);
    let link = *desired.nodes.links.first().unwrap();
    let probe = HopProbe {
        hop: PeerHop::new(link, &desired.nodes.peers[0], family),
        target: (address(VIPS[usize::from(family == Family::V6)]), 80).into(),
    };

    let echo = async {
        loop {
            for mut frame in node.tap.frames(node.far_ifindex, |frame| frame[..6] == PEER_MACS[0]) {
                let (_, signal, flags) = summarize_frame(&frame);
                assert_eq!(signal, DSCP_QUERY);
                frame.splice(..12, [node.mac, PEER_MACS[0]].concat());
                if family == Family::V4 {
                    (frame[15], frame[22], frame[24], frame[25]) = (dscp << 2, frame[22] - 1, 0, 0);
                    let sum = checksum(&[&frame[14..34]]);
                    frame.splice(24..26, sum);
                } else {
                    (frame[14], frame[15], frame[21]) = (0x60 | dscp >> 2, (dscp & 3) << 6, frame[21] - 1);
                }
                if passes(flags) {
                    node.announcer.send(node.far_ifindex, &frame).await.unwrap();
                }
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let probes = [probe];
    tokio::select! {
        biased;
        () = echo => unreachable!(),
        results = hop_probe::run_probes(&node.announcer, &probes) => results.unwrap()[0].1,
    }
}

#[test]
fn hop_probe_classifies_faults() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]));
        for family in FAMILIES {
            assert_eq!(probe_with(&node, family, DSCP_NOT_HERE, |_| true).await, Ok(()));
            assert_eq!(
                probe_with(&node, family, DSCP_NOT_HERE, |_| false).await,
                Err(ProbeFault::Dropped)
            );
            let only_syn = probe_with(&node, family, DSCP_NOT_HERE, |flags| flags == SYN).await;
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
fn kernel_accepts_max_peers_and_ports() {
    in_namespace(async || {
        let max_peers = u8::try_from(MAX_PEERS).unwrap();
        let largest = table_with_peers(max_peers, &(0..=max_peers).collect::<Vec<_>>()).with_vips(|vip| {
            vip.ports = (1..=1_000)
                .map(|port| ForwardedPort {
                    port,
                    ..vip.ports[1].clone()
                })
                .collect();
        });
        write_table(&largest);

        let list_object =
            |kind: &str, family: &str, name: &str| run_nft(&format!("list {kind} {family} purelb-flows {name}"));
        for family in ["ip", "ip6"] {
            assert_eq!(list_object("map", family, "peers").matches("02:00").count(), MAX_PEERS);
            assert_eq!(list_object("set", family, "quic").matches("expires").count(), 1_000);
            assert_eq!(list_object("map", family, "services").matches("expires").count(), 1_000);
        }
        let fewer = largest.clone().with(|desired| _ = desired.nodes.peers.pop());
        apply_table(&fewer, Some(&largest), MINUTE).unwrap();

        // A rejection is read even if the errors overflow the buffer, and nothing is changed.
        run_nft("delete table ip6 purelb-flows");
        let error = apply_table(&largest, Some(&fewer), MINUTE).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        assert_eq!(
            list_object("map", "ip", "peers").matches("02:00").count(),
            MAX_PEERS - 1
        );
    });
}

/// Opens so many flows, and checks that new ones still get through.
fn overflow_flow_map(flows: u32) {
    in_namespace(async move || {
        let node = TestNode::new();
        let _socket = UdpSocket::bind("10.200.0.1:53").unwrap();
        write_table(&table_with_pods(&[1]).remote_only());
        for number in 0..flows {
            let [a, b, c, d] = number.to_be_bytes();
            let client = 0x1000 + u16::from_be_bytes([a, b]);
            node.send(ClientPacket {
                client,
                ..dns_query(Family::V4, u16::from_be_bytes([c, d]))
            })
            .await;
        }
        node.wait_for_sent().await;
        assert!(counter_total(FlowCounter::Forwarded) > u64::from(flows) * 99 / 100);
        let remembered = counter_total(FlowCounter::Forwarded) - counter_total(FlowCounter::Overflowed);
        assert_eq!(remembered, u64::from(MAX_FLOWS));

        let connect = |port| {
            [
                tcp_syn(Family::V4, port),
                tcp_ack(Family::V4, port),
                tcp_ack(Family::V4, port),
            ]
        };
        assert_eq!(node.count_next_hops(connect(1001)).await, [0, 3, 0]);
        assert_eq!(node.next_hop(dns_query(Family::V4, 1001)).await, PEER_MACS[0]);

        write_table(&table_with_pods(&[1]));
        assert_eq!(node.count_next_hops(connect(1002)).await, [0, 3, 0]);
        assert_eq!(
            node.exchange(dns_query(Family::V4, 1002)).await,
            [],
            "this node serves it"
        );
    });
}

#[test]
fn full_flow_map_fails_no_new_flow() {
    overflow_flow_map(MAX_FLOWS + 10_000);
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn measured_tenfold_overflow_fails_no_new_flow() {
    overflow_flow_map(10 * MAX_FLOWS);
}

/// A sender outside must not have nodes multiply its traffic.
#[test]
fn untracked_flood_is_rate_limited() {
    // In a second, and one packet of the largest size.
    const PACKETS_PER_SECOND: u64 = 20_000;
    const BYTES_PER_SECOND: u64 = 10_000_000;
    const BURST_BYTES: u64 = 65_536;
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[0, 1, 2]));
        for family in FAMILIES {
            for (length, count) in [(0, 60_000_u16), (1_400, 30_000)] {
                let (before, started_at) = (counter_total(FlowCounter::Answered), Instant::now());
                for port in 1_024..1_024 + count {
                    let packet = tcp_ack(family, port).sent_by(PEER_MACS[0], 0);
                    node.send(ClientPacket { length, ..packet }).await;
                }

                let returned = counter_total(FlowCounter::Answered) - before;
                let seconds = started_at.elapsed().as_secs() + 2;
                assert!(
                    returned > 0 && returned <= PACKETS_PER_SECOND * seconds,
                    "{returned} packets"
                );
                let bytes = returned * u64::try_from(length).unwrap();
                assert!(bytes <= BYTES_PER_SECOND * seconds + BURST_BYTES, "{bytes} bytes");
            }
        }

        // A busy machine sends too slowly to reach the limits.
        for (family, chain) in [
            ("ip", "return-to-sender"),
            ("ip", "answer-query"),
            ("ip6", "return-to-sender"),
            ("ip6", "answer-query"),
        ] {
            let rules = run_nft(&format!("list table {family} purelb-flows"));
            let rules = rules
                .split(&format!("chain {chain} {{"))
                .nth(1)
                .unwrap()
                .split("chain")
                .next()
                .unwrap();
            assert!(
                rules.contains(&format!("over {PACKETS_PER_SECOND}/second"))
                    && rules.contains(&format!("over {BYTES_PER_SECOND} bytes/second"))
            );
        }

        let queries = run_nft("list chain ip purelb-flows query-peer");
        assert!(
            queries.contains(&format!("over {}/second", 5 * PACKETS_PER_SECOND)),
            "{queries}"
        );

        tokio::time::sleep(Duration::from_secs(1)).await;
        node.wait_for_sent().await;
        let packet = tcp_ack(Family::V4, 1_000).sent_by(PEER_MACS[0], 0);
        assert_eq!(node.exchange(packet).await, [(PEER_MACS[0], DSCP_RETURN, ACK)]);
    });
}

/// Measures the table's cost for a packet of a local connection. The kernel receives a packet within the call that
/// sends it, so that call is timed. A noisy machine only shows that the cost is small.
#[test]
#[ignore = "a measurement: make bench-routing"]
fn measured_a_packet_of_a_local_connection() {
    const ROUNDS: usize = 31;
    const PACKETS_PER_ROUND: u32 = 20_000;
    in_namespace(async || {
        let node = TestNode::new();
        let socket = UdpSocket::bind("10.200.0.1:443").unwrap();
        // Connection tracking is there in either case, as with kube-proxy.
        run_nft("add table ip tracked");
        run_nft("add chain ip tracked prerouting { type filter hook prerouting priority 0 ; }");
        run_nft("add rule ip tracked prerouting ct state invalid drop");

        let packet = quic_datagram(Family::V4, 5001, 0xc3);
        node.send(packet).await;
        let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
        socket.send_to(b"x", client).unwrap();

        let full = table_with_pods(&[0, 1, 2]);
        let elsewhere = DesiredTable {
            vips: [(address("10.200.0.2"), full.vips[&address("10.200.0.1")].clone())].into(),
            ..full.clone()
        };

        let mut times = BTreeMap::<&str, Vec<Duration>>::new();
        for _ in 0..ROUNDS {
            for (name, desired) in [
                ("without a table", &DesiredTable::default()),
                ("to another address", &elsewhere),
                ("to the address", &full),
            ] {
                write_table(desired);
                let started_at = Instant::now();
                for _ in 0..PACKETS_PER_ROUND {
                    node.send(packet).await;
                }
                times
                    .entry(name)
                    .or_default()
                    .push(started_at.elapsed() / PACKETS_PER_ROUND);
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
