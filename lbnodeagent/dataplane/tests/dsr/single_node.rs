//! What every node guarantees in any network: one node with a random table gets random packets on all its interfaces.
//! The message budget is disabled. `PROPTEST_RNG_SEED` selects the cases, and `DSR_NODES` sets the number of nodes.

use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::*;

const DEFAULT_NODES: u32 = 30;
const PACKETS_PER_NODE: usize = 1_200;

const NODE: u8 = 1;
const PEERS: [u8; 3] = [2, 3, 4];
/// The last byte of the second bridge's MAC address.
const SECOND_BRIDGE: u8 = 0xb1;
const LOOPBACK: u32 = 1;
/// Few enough that packets meet the state which earlier packets have left.
const CLIENT_PORTS: std::ops::Range<u16> = 1_000..1_012;

/// A packet with this TTL or a lower one is never forwarded.
const MIN_TTL: u8 = 5;
const PROBE_TTL: u8 = 64;
const STOPPED_TTL: u8 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AgentState {
    Running,
    Stopped,
    Uninstalled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ingress {
    Loopback,
    Lan,
    Pod,
    /// The guest's port on the LAN's bridge. Without that bridge, it stands for [`Self::Lan`].
    Guest,
    SecondBridge,
}

#[derive(Clone, Copy, Debug)]
struct PeerSetup {
    /// The host whose IPs the table lists for this peer. It can be the node itself, or another peer.
    address_of: u8,
    /// Whether the peer reports the node's own MAC address, as with ipvlan.
    shares_mac: bool,
    seems_dead: bool,
}

#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
struct NodeSetup {
    agent: AgentState,
    peers: Vec<PeerSetup>,
    pods: Vec<u8>,
    previous_owner: Option<u8>,
    /// The set, the client's port and the peer of each flow that the table starts with.
    flows: Vec<(&'static str, u16, u8)>,
    is_lan_bridged: bool,
    /// Whether the second bridge existed when the agent wrote the table.
    knows_second_bridge: bool,
    has_vips: bool,
    has_proxy: bool,
    is_forced: bool,
    is_remote_only: bool,
    has_moved: bool,
    may_fall_back: bool,
    is_sticky: bool,
    /// What the node's firewall does with SYNs for its Pod.
    policy: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
struct Input {
    ingress: Ingress,
    destination: Mac,
    packet: ClientPacket,
}

/// A frame for the VIP that has left the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Output {
    destination: Mac,
    dscp: u8,
    ttl: u8,
    /// Whether it is the input itself, which a bridge has passed on.
    is_bridged: bool,
    is_unchanged: bool,
}

#[derive(Debug)]
struct Outcome {
    outputs: Vec<Output>,
    /// How many frames for the VIP have arrived on the node's loopback interface.
    looped: usize,
    reaches_pod: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    SentToItself,
    HandledPeersFrame,
    Multiplied,
    WrongTtl,
}

prop_compose! {
    fn peer_setup(number: u8)(
        address_of in prop_oneof![4 => Just(number), 1 => Just(NODE), 1 => select(&PEERS)],
        shares_mac in weighted(0.08),
        seems_dead in weighted(0.2),
    ) -> PeerSetup {
        PeerSetup { address_of, shares_mac, seems_dead }
    }
}

prop_compose! {
    fn node_setup(agent: AgentState)(
        peers in PEERS.map(peer_setup).into_iter().collect::<Vec<_>>(),
        pods in subsequence(&NODES, 0..=4),
        previous_owner in option::weighted(0.3, select(&PEERS)),
        flows in vec(
            (select(&["flows", "pending", "repeats", "closing", "contests", "searches"]), CLIENT_PORTS, 2..=5_u8),
            0..24,
        ),
        (is_lan_bridged, has_vips, has_proxy, is_forced, has_moved) in any::<(bool, bool, bool, bool, bool)>(),
        knows_second_bridge in weighted(0.7),
        is_remote_only in weighted(0.3),
        may_fall_back in weighted(0.7),
        is_sticky in weighted(0.25),
        policy in option::weighted(0.4, select(&["drop", "reject"][..])),
    ) -> NodeSetup {
        NodeSetup {
            agent, peers, pods, previous_owner, flows, is_lan_bridged, knows_second_bridge, has_vips, has_proxy,
            is_forced, is_remote_only, has_moved, may_fall_back, is_sticky, policy,
        }
    }
}

fn any_mac() -> impl Strategy<Value = Mac> {
    prop_oneof![
        4 => select(&PEERS).prop_map(mac_of),
        2 => Just(ROUTER_MAC),
        2 => select(&[NODE, SECOND_BRIDGE]).prop_map(mac_of),
        1 => Just(FOREIGN_MAC),
    ]
}

prop_compose! {
    /// A packet of a client's flow, an ICMP error about it, or the Pod's reply.
    fn flow_packet()(
        family in select(&FAMILIES),
        port in CLIENT_PORTS,
        kind in 0..6,
        flags in select(&[SYN, SYN, ACK, ACK, RST, FIN | ACK, SYN | ACK]),
        is_error in weighted(0.15),
        is_reply in weighted(0.1),
        ttl in prop_oneof![select(&[5, 6, 7, 35, 36, 64, 64, 128, 129, 148, 149, 250, 255]), 0..=u8::MAX],
    ) -> ClientPacket {
        let packet = match kind {
            0 => dns_query(family, port),
            1 => quic_datagram(family, port, if flags == SYN { 0xc3 } else { 0x43 }),
            _ => ClientPacket { kind: flags, ..tcp_ack(family, port) },
        };
        ClientPacket { ttl, is_reply: is_reply && !is_error, ..if is_error { icmp_too_big(packet) } else { packet } }
    }
}

prop_compose! {
    fn probe_packet()(
        family in select(&FAMILIES),
        peer in 0..=5_u8,
        ttl in prop_oneof![4 => PROBE_TTL - 2..=PROBE_TTL, 1 => 0..=u8::MAX],
    ) -> ClientPacket {
        // The rules read the peer's number in the host's byte order.
        let sequence = u32::from(peer).to_be();
        ClientPacket { is_probe: true, ttl, sequence, ..tcp_syn(family, 2_000) }
    }
}

prop_compose! {
    fn input()(
        ingress in select(&[
            Ingress::Lan, Ingress::Lan, Ingress::Lan, Ingress::Loopback, Ingress::Pod, Ingress::Guest,
            Ingress::SecondBridge, Ingress::SecondBridge,
        ]),
        other_destination in option::weighted(0.45, prop_oneof![9 => any_mac(), 1 => Just([0xff; 6])]),
        source in any_mac(),
        dscp in prop_oneof![select(&[0, 0, 46]), select(&[DSCP_QUERY, DSCP_HERE, DSCP_NOT_HERE, DSCP_RETURN])],
        packet in prop_oneof![5 => flow_packet(), 1 => probe_packet()],
    ) -> Input {
        let own_mac = match ingress {
            Ingress::Loopback => [0; 6],
            Ingress::SecondBridge => mac_of(SECOND_BRIDGE),
            Ingress::Lan | Ingress::Pod | Ingress::Guest => mac_of(NODE),
        };
        Input { ingress, destination: other_destination.unwrap_or(own_mac), packet: packet.sent_by(source, dscp) }
    }
}

impl NodeSetup {
    fn table(&self) -> DesiredTable {
        let mut table = table_of_node(NODE, &NODES, &self.pods).in_auto_mode();
        for (peer, setup) in table.nodes.peers.iter_mut().zip(&self.peers) {
            for (ip, text) in peer.addresses.values_mut().zip(addresses_of(setup.address_of)) {
                *ip = address(&text);
            }
            peer.macs.extend(setup.shares_mac.then_some(mac_of(NODE)));
            peer.seems_dead = setup.seems_dead;
        }

        table.backends.is_forced = self.is_forced;
        table.backends.is_sticky = self.is_sticky;
        table.backends.is_remote_only = self.is_remote_only && !self.pods.is_empty();
        table.backends.may_fall_back = self.may_fall_back && !self.is_forced && !table.backends.is_remote_only;
        table.with_vips(|vip| {
            vip.has_moved = self.has_moved;
            vip.previous_owner = self.previous_owner.map(u32::from);
        })
    }

    fn add_flows(&self) {
        // The kernel rejects a second value for the same key.
        let flows: BTreeMap<_, _> = self
            .flows
            .iter()
            .map(|&(set, port, peer)| ((set, port), peer))
            .collect();
        let mut commands = vec!["add table ip purelb-flows".to_owned()];
        for ((set, port), peer) in flows {
            let is_map = !["contests", "searches"].contains(&set);
            let value = if is_map { format!(": 0:{peer}") } else { String::new() };
            for (family, client, vip) in [("ip", "192.0.2.1", VIPS[0]), ("ip6", "2001:db8:1::201", VIPS[1])] {
                let key = format!("{client} . {port} . {vip} . tcp . 80");
                commands.push(format!("add element {family} purelb-flows {set} {{ {key} {value} }}"));
            }
        }
        run_nft(&commands.join(" ; "));
    }
}

struct NodeUnderTest {
    setup: NodeSetup,
    network: TestNetwork,
    table: DesiredTable,
    second_bridge_port: u32,
    /// Both sockets are in the node's own namespace.
    local_socket: NeighborAnnouncer,
    local_tap: FrameCapture,
}

impl NodeUnderTest {
    /// `sabotage` has `nft` commands that break the rules, with `TABLE` in place of the table's name.
    fn new(setup: NodeSetup, sabotage: Option<&str>) -> Self {
        let network = TestNetwork::with_nodes(&[NODE], if setup.is_lan_bridged { &[NODE] } else { &[] });
        if setup.has_vips {
            network.add_vips(NODE);
        }
        if setup.has_proxy {
            network.start_proxy(NODE);
        }
        if let Some(verdict) = setup.policy {
            network.block_clients(NODE, verdict);
        }

        let earlier_table = network.on(NODE, || setup.table());
        let second_bridge_port = network.host(NODE).add_bridge(SECOND_BRIDGE);
        let table = if setup.knows_second_bridge {
            network.on(NODE, || setup.table())
        } else {
            earlier_table
        };

        let (local_socket, local_tap) = network.on(NODE, || {
            limit_loopback();
            run_ip_batch(&PEERS.map(neighbor_commands).concat());
            write_table(&table);
            std::fs::write(TCP_BE_LIBERAL_SYSCTL, "1").unwrap();
            disable_budget();
            setup.add_flows();

            if setup.agent != AgentState::Running {
                nft::revoke_lease().unwrap();
            }
            if setup.agent == AgentState::Uninstalled {
                nft::ignore_new_flows().unwrap();
            }
            for name in ["ip purelb-flows", "ip6 purelb-flows"] {
                sabotage.map(|commands| run_nft(&commands.replace("TABLE", name)));
            }
            (NeighborAnnouncer::open().unwrap(), FrameCapture::open())
        });
        Self {
            setup,
            network,
            table,
            second_bridge_port,
            local_socket,
            local_tap,
        }
    }

    async fn send(&self, input: Input) -> Outcome {
        let host = self.network.host(NODE);
        let guest_port = host.guest_port.unwrap_or(host.port);
        let mut packet = input.packet;
        if packet.is_probe {
            packet.ack_number = self.table.nodes.links.first().unwrap().to_be();
        }

        let frame = packet.to_frame(input.destination);
        match input.ingress {
            Ingress::Loopback => self.local_socket.try_send(LOOPBACK, &frame).unwrap(),
            Ingress::Lan => self.network.transmit(host.port, &frame).await,
            Ingress::Pod => self.network.transmit(host.pod_port, &frame).await,
            Ingress::Guest => self.network.transmit(guest_port, &frame).await,
            Ingress::SecondBridge => self.network.transmit(self.second_bridge_port, &frame).await,
        }

        let mut sent = self.network.flush().await;
        let reaches_pod = sent.iter().any(|(port, _)| *port == host.pod_port);
        sent.retain(|(_, frame)| is_for_vip(frame));
        // A bridge floods each frame to all its ports, which counts as one frame.
        let mut first_ports = BTreeMap::new();
        sent.retain(|(port, frame)| first_ports.entry(frame.clone()).or_insert(*port) == port);

        let outputs = sent.iter().map(|(_, sent)| Output {
            destination: sent[..6].try_into().unwrap(),
            dscp: summarize_frame(sent).1,
            ttl: sent[if packet.family == Family::V4 { 22 } else { 21 }],
            is_bridged: sent[..12] == frame[..12],
            is_unchanged: *sent == frame,
        });
        Outcome {
            outputs: outputs.collect(),
            looped: self.local_tap.frames(LOOPBACK, is_for_vip).len(),
            reaches_pod,
        }
    }

    fn is_peer(&self, mac: Mac) -> bool {
        self.table.nodes.peers.iter().any(|peer| peer.macs.contains(&mac))
    }

    fn is_bridged_to_peer(&self, input: Input) -> bool {
        let is_on_bridge = match input.ingress {
            Ingress::Lan | Ingress::Guest => self.setup.is_lan_bridged,
            Ingress::SecondBridge => true,
            Ingress::Loopback | Ingress::Pod => false,
        };
        is_on_bridge && self.is_peer(input.destination) && !self.table.bridges.macs.contains(&input.destination)
    }

    fn find_violation(&self, input: Input, outcome: &Outcome) -> Option<Violation> {
        let outputs = &outcome.outputs;
        let is_handled = outcome.reaches_pod || outputs.iter().any(|output| !output.is_unchanged);
        // The input itself, or the kernel's ICMP error to the sender of a reply.
        let expected_on_loopback = usize::from(input.ingress == Ingress::Loopback || input.packet.is_reply);
        let forwardable = outputs.iter().filter(|output| can_be_forwarded(input.packet, **output));
        // The kernel's own routing uses the default route, and the rules send only to peers.
        let mut sent_by_rules = outputs
            .iter()
            .filter(|output| !output.is_bridged && output.destination != ROUTER_MAC);

        if outcome.looped > expected_on_loopback {
            Some(Violation::SentToItself)
        } else if self.is_bridged_to_peer(input) && is_handled {
            Some(Violation::HandledPeersFrame)
        } else if forwardable.count() > 1 {
            Some(Violation::Multiplied)
        } else if sent_by_rules.any(|output| !self.follows_ttl_table(input, *output)) {
            Some(Violation::WrongTtl)
        } else {
            None
        }
    }

    /// The table in `docs/dsr-protocol.md`.
    fn follows_ttl_table(&self, input: Input, output: Output) -> bool {
        let ClientPacket { ttl, dscp, .. } = input.packet;
        let is_local = input.ingress == Ingress::Loopback;
        if input.packet.is_probe {
            let expected = if is_local { PROBE_TTL } else { PROBE_TTL - 1 };
            return (ttl, output.ttl) == (expected, expected - 1);
        }
        if ttl <= MIN_TTL {
            return false;
        }
        if output.dscp == DSCP_HERE {
            return output.ttl == (ttl - 1).min(MIN_TTL + 1);
        }
        if (output.dscp, output.ttl) == (DSCP_RETURN, STOPPED_TTL - 1) {
            return ttl >= STOPPED_TTL;
        }

        let is_from_peer = !is_local && self.is_peer(input.packet.source_mac);
        let is_message = [DSCP_QUERY, DSCP_HERE, DSCP_NOT_HERE, DSCP_RETURN].contains(&dscp);
        let is_icmp_error = input.packet.inner_protocol != 0;
        // The hop of a peer's answer is refunded when the next query follows.
        let (answer, query) = if is_icmp_error {
            (DSCP_RETURN, 0)
        } else {
            (DSCP_NOT_HERE, DSCP_QUERY)
        };
        let cost = u8::from(!(is_from_peer && (dscp, output.dscp) == (answer, query)));

        let is_lowered = output.ttl == 35 - cost;
        let is_decremented = output.ttl == (ttl - cost).min(u8::MAX - 1);
        let ends_sticky_search = self.setup.is_sticky && input.packet.protocol == 17 && output.dscp == 0;
        match ttl {
            36.. if ends_sticky_search && is_lowered => true,
            36..=128 => is_decremented || (output.ttl == 249 && (output.dscp == DSCP_QUERY || is_icmp_error)),
            // A node that only answers a peer leaves the range check to that peer.
            129..=148 => is_lowered || (is_from_peer && is_decremented && output.dscp != DSCP_QUERY && cost == 1),
            149.. if is_message && !is_from_peer => is_lowered,
            _ => is_decremented,
        }
    }
}

fn is_for_vip(frame: &[u8]) -> bool {
    let destination = match frame[12..14] {
        [0x08, 0x00] => IpAddr::from(<[u8; 4]>::try_from(&frame[30..34]).unwrap()),
        [0x86, 0xdd] => IpAddr::from(<[u8; 16]>::try_from(&frame[38..54]).unwrap()),
        _ => return false,
    };
    VIPS.map(address).contains(&destination)
}

fn can_be_forwarded(input: ClientPacket, output: Output) -> bool {
    if input.is_probe {
        return output.ttl == PROBE_TTL - 1;
    }
    output.ttl > MIN_TTL + u8::from(output.dscp == DSCP_HERE)
}

/// The protocol and the DSCP of the frames that the rules have sent. Probes have protocol 0.
type SentKinds = BTreeSet<(u8, u8)>;

/// Tests random nodes until one of them violates a rule.
fn check_nodes(count: u32, sabotage: Option<&'static str>) -> Result<SentKinds, (Violation, String)> {
    let mut runner = TestRunner::default();
    let mut kinds = SentKinds::new();
    let agents = [
        AgentState::Running,
        AgentState::Stopped,
        AgentState::Running,
        AgentState::Uninstalled,
    ];

    for (agent, _) in agents.into_iter().cycle().zip(0..count) {
        let cases = (node_setup(agent), vec(input(), PACKETS_PER_NODE));
        let (setup, inputs) = cases.new_tree(&mut runner).unwrap().current();
        let (sender, result) = std::sync::mpsc::channel();
        in_namespace(async move || {
            let node = NodeUnderTest::new(setup, sabotage);
            sender.send(check_node(&node, &inputs).await).unwrap();
        });
        kinds.extend(result.recv().unwrap()?);
    }
    Ok(kinds)
}

async fn check_node(node: &NodeUnderTest, inputs: &[Input]) -> Result<SentKinds, (Violation, String)> {
    let mut kinds = SentKinds::new();
    for &input in inputs {
        let outcome = node.send(input).await;
        if let Some(violation) = node.find_violation(input, &outcome) {
            let setup = &node.setup;
            let context = format!("{input:?}\ncaused {outcome:?}\non {setup:?}");
            return Err((violation, context));
        }

        let protocol = if input.packet.is_probe {
            0
        } else {
            input.packet.protocol
        };
        let to_peers = outcome
            .outputs
            .iter()
            .filter(|it| !it.is_bridged && node.is_peer(it.destination));
        kinds.extend(to_peers.map(|output| (protocol, output.dscp)));
    }
    Ok(kinds)
}

#[test]
fn node_never_multiplies_a_packet() {
    if !has_bridge_netfilter() {
        return;
    }
    let count = std::env::var("DSR_NODES").map_or(DEFAULT_NODES, |count| count.parse().unwrap());
    let kinds = check_nodes(count, None).unwrap_or_else(|(violation, context)| panic!("{violation:?}: {context}"));

    let messages = [0, DSCP_QUERY, DSCP_HERE, DSCP_NOT_HERE, DSCP_RETURN];
    let of_flows = [6, 17]
        .into_iter()
        .flat_map(|protocol| messages.map(|dscp| (protocol, dscp)));
    let of_errors = [1, 58]
        .into_iter()
        .flat_map(|protocol| [(protocol, 0), (protocol, DSCP_RETURN)]);
    let of_probes = [(0, DSCP_QUERY), (0, DSCP_NOT_HERE)];
    for kind in of_flows.chain(of_errors).chain(of_probes) {
        assert!(kinds.contains(&kind), "no packet has caused {kind:?}");
    }
}

#[test]
fn random_packets_find_each_missing_guard() {
    if !has_bridge_netfilter() {
        return;
    }
    for (sabotage, expected) in [
        ("flush chain TABLE check-copy", Violation::SentToItself),
        ("flush chain TABLE check-bridged-frame", Violation::HandledPeersFrame),
        (
            "insert rule TABLE check-bridged-frame ether saddr != @senders return",
            Violation::HandledPeersFrame,
        ),
        (
            "flush chain TABLE keep-bridged-destination",
            Violation::HandledPeersFrame,
        ),
        ("flush chain TABLE clear-stray-message", Violation::WrongTtl),
    ] {
        let (found, context) = check_nodes(DEFAULT_NODES, Some(sabotage)).expect_err(sabotage);
        assert_eq!(found, expected, "{sabotage}: {context}");
    }
}
