//! The whole protocol, with random packets on random networks. `PROPTEST_RNG_SEED` selects them, and `DSR_NETWORKS`
//! sets their number.

use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::*;

const DEFAULT_NETWORKS: u32 = 48;
const FLOWS_PER_NETWORK: usize = 80;
const SIGNALS: [u8; 4] = [DSCP_QUERY, DSCP_HERE, DSCP_NOT_HERE, DSCP_RETURN];
/// In a healthy network, a search costs two frames per node, and the way to it and to the Pod a few more.
const MAX_HEALTHY_FRAMES: usize = 5 * NODES.len();
/// Lower TTLs may not last for a whole search.
const MIN_HEALTHY_TTL: u8 = 16;
/// Journeys are long where frames multiply.
const FLOWS_PER_MULTIPLYING_NETWORK: usize = 12;

#[derive(Clone, Debug)]
struct NetworkSetup {
    nodes: Vec<NodeSetup>,
    faults: Vec<(u8, NodeFault)>,
    dscp_rewrite: DscpRewrite,
    switch_mode: SwitchMode,
    /// The nodes that have their IPs on a Linux bridge.
    bridged: Vec<u8>,
    /// The nodes that have the VIPs.
    holders: Vec<u8>,
    /// Whether other nodes reach the holders without the router, as with layer 2.
    are_vips_on_link: bool,
    /// Each node's rack. If there are several, all nodes have the tunnel.
    racks: [u8; 4],
}

/// Nodes disagree about all of this for a moment even in a healthy network.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent settings.
struct NodeSetup {
    search_order: Vec<u8>,
    pods: Vec<u8>,
    is_forced: bool,
    is_traffic_local: bool,
    has_moved: bool,
    is_sticky: bool,
    previous_owner: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeFault {
    /// Neither kube-proxy nor the agent has started.
    NoRules,
    /// Its link is down, so the switch floods the frames for it. Its peers may have noticed.
    Down {
        is_noticed: bool,
    },
    NoTable,
    BehindRouter,
    RoutesPeersThroughRouter,
    SendsFrom(Mac),
    LacksPeer(u8),
    ConsidersDead(u8),
    /// Its firewall drops or rejects the new TCP connections for its Pod.
    BlocksClients(&'static str),
    /// Its agent doesn't know the tunnel, or has it turned off.
    NoTunnel,
    /// Its link has been deleted, so the packets for far peers follow the default route.
    LostLink,
    /// The node treats the other nodes in its rack as far peers, but they reach it directly.
    SeesNoRackMates,
}

#[derive(Clone, Debug)]
struct Flow {
    family: Family,
    /// 80 is TCP, 443 is QUIC, and 53 is plain UDP.
    service_port: u16,
    /// The node that already tracks it.
    server: Option<u8>,
    pod_sequence: Option<u32>,
    packets: Vec<FlowPacket>,
}

#[derive(Clone, Copy, Debug)]
struct FlowPacket {
    /// `None` is an ICMP error. For QUIC, a SYN stands for a long header.
    flags: Option<u8>,
    ttl: u8,
    dscp: u8,
    /// The first holder, unless the VIP is moving.
    receiver: Option<u8>,
    /// Whether the bridged nodes also get the client's frame, because the switch floods it.
    is_flooded: bool,
}

fn any_node() -> impl Strategy<Value = u8> {
    select(&NODES)
}

prop_compose! {
    fn node_setup()(
        search_order in Just(NODES.to_vec()).prop_shuffle(),
        pods in subsequence(&NODES, 0..=4),
        (is_forced, is_traffic_local, has_moved, is_sticky) in any::<(bool, bool, bool, bool)>(),
        previous_owner in option::weighted(0.3, any_node()),
    ) -> NodeSetup {
        NodeSetup { search_order, pods, is_forced, is_traffic_local, has_moved, is_sticky, previous_owner }
    }
}

fn down_fault() -> impl Strategy<Value = NodeFault> {
    any::<bool>().prop_map(|is_noticed| NodeFault::Down { is_noticed })
}

fn node_fault() -> impl Strategy<Value = NodeFault> {
    prop_oneof![
        Just(NodeFault::NoRules),
        down_fault(),
        Just(NodeFault::NoTable),
        Just(NodeFault::BehindRouter),
        Just(NodeFault::RoutesPeersThroughRouter),
        Just(NodeFault::SendsFrom(FOREIGN_MAC)),
        any_node().prop_map(|other| NodeFault::SendsFrom(mac_of(other))),
        any_node().prop_map(NodeFault::LacksPeer),
        any_node().prop_map(NodeFault::ConsidersDead),
        select(&["drop", "reject"][..]).prop_map(NodeFault::BlocksClients),
    ]
}

prop_compose! {
    /// The nodes may disagree, but nothing is broken.
    fn working_network()(
        nodes in vec(node_setup(), NODES.len()),
        dscp_rewrite in select(&[DscpRewrite::Nowhere, DscpRewrite::Router]),
        switch_mode in prop_oneof![4 => Just(SwitchMode::Learning), 1 => Just(SwitchMode::Flooding)],
        bridged in prop_oneof![3 => Just(Vec::new()), 1 => subsequence(&NODES, 1..=4), 1 => Just(NODES.to_vec())],
        holders in subsequence(&NODES, 1..=4),
        are_vips_on_link in weighted(0.3),
    ) -> NetworkSetup {
        let (faults, racks) = (Vec::new(), [0; 4]);
        NetworkSetup { nodes, faults, dscp_rewrite, switch_mode, bridged, holders, are_vips_on_link, racks }
    }
}

fn healthy_network() -> impl Strategy<Value = NetworkSetup> {
    working_network().prop_map(|setup| NetworkSetup {
        nodes: vec![setup.nodes[0].clone(); NODES.len()],
        ..setup
    })
}

prop_compose! {
    fn network_with_dead_node()(
        setup in working_network(),
        fault in (any_node(), down_fault()),
        bridged in subsequence(&NODES, 3..=4),
    ) -> NetworkSetup {
        NetworkSetup { faults: vec![fault], bridged, ..setup }
    }
}

prop_compose! {
    fn faulty_network()(
        setup in working_network(),
        faults in vec((any_node(), node_fault()), 0..=4),
        dscp_rewrite in prop_oneof![
            3 => Just(DscpRewrite::Nowhere),
            3 => Just(DscpRewrite::Router),
            1 => any_node().prop_map(DscpRewrite::Port),
            1 => Just(DscpRewrite::Everywhere),
        ],
    ) -> NetworkSetup {
        NetworkSetup { faults, dscp_rewrite, ..setup }
    }
}

prop_compose! {
    fn duplicating_network()(
        setup in prop_oneof![working_network(), network_with_dead_node(), faulty_network()],
        copies in 2..=3_u8,
    ) -> NetworkSetup {
        NetworkSetup { switch_mode: SwitchMode::Duplicating(copies), ..setup }
    }
}

/// Puts the nodes into two to four racks. A network that already has faults also gets some in the tunnel.
fn with_racks(setup: BoxedStrategy<NetworkSetup>) -> BoxedStrategy<NetworkSetup> {
    let racks = select(&[[1, 1, 2, 2], [1, 2, 2, 2], [1, 2, 1, 3], [1, 2, 3, 4]]);
    let fault = select(&[NodeFault::NoTunnel, NodeFault::LostLink, NodeFault::SeesNoRackMates]);
    let combine = |(mut setup, racks, faults): (NetworkSetup, _, Vec<_>)| {
        if !setup.faults.is_empty() {
            setup.faults.extend(faults);
        }
        (setup.racks, setup.are_vips_on_link) = (racks, false);
        setup
    };
    (setup, racks, vec((any_node(), fault), 0..=2))
        .prop_map(combine)
        .boxed()
}

/// The kinds of networks take turns, so that every run has all of them. Every fourth dozen has racks.
fn network_setup(number: u32) -> BoxedStrategy<NetworkSetup> {
    let setup = subnet_setup(number);
    if number / 12 % 4 == 3 { with_racks(setup) } else { setup }
}

fn subnet_setup(number: u32) -> BoxedStrategy<NetworkSetup> {
    match number % 12 {
        0 | 4 | 8 => healthy_network().boxed(),
        1 | 7 => network_with_dead_node().boxed(),
        3 => duplicating_network().boxed(),
        _ => faulty_network().boxed(),
    }
}

prop_compose! {
    fn flow_packet()(
        flags in option::weighted(0.85, select(&[SYN, SYN, SYN, ACK, ACK, ACK, RST, FIN | ACK])),
        ttl in prop_oneof![select(&[40, 64, 128, 255]), 1..=u8::MAX],
        dscp in prop_oneof![5 => select(&[0, 46]), 1 => select(&SIGNALS)],
        receiver in option::weighted(0.3, any_node()),
        is_flooded in weighted(0.3),
    ) -> FlowPacket {
        FlowPacket { flags, ttl, dscp, receiver, is_flooded }
    }
}

prop_compose! {
    fn flow()(
        family in select(&FAMILIES),
        service_port in select(&[80, 80, 443, 53]),
        server in option::of(any_node()),
        pod_sequence in select(&[None, Some(0), Some(7)]),
        packets in vec(flow_packet(), 1..8),
    ) -> Flow {
        Flow { family, service_port, server, pod_sequence, packets }
    }
}

impl Flow {
    fn packet(&self, client: u16, flags: Option<u8>) -> ClientPacket {
        let packet = match (self.service_port, flags.unwrap_or(ACK)) {
            (80, SYN) => tcp_syn(self.family, client),
            (80, kind) => ClientPacket {
                kind,
                ..tcp_syn(self.family, client).accepting(0)
            },
            (443, SYN) => quic_datagram(self.family, client, 0xc3),
            (443, _) => quic_datagram(self.family, client, 0x43),
            _ => dns_query(self.family, client),
        };
        flags.map_or(icmp_too_big(packet), |_| packet).of_client(client)
    }
}

impl NetworkSetup {
    fn has_fault(&self, node: u8, fault: NodeFault) -> bool {
        self.faults.contains(&(node, fault))
    }

    fn has_table(&self, node: u8) -> bool {
        !self.has_fault(node, NodeFault::NoRules) && !self.has_fault(node, NodeFault::NoTable)
    }

    fn is_down(&self, node: u8) -> bool {
        [true, false]
            .into_iter()
            .any(|is_noticed| self.has_fault(node, NodeFault::Down { is_noticed }))
    }

    fn is_working(&self) -> bool {
        self.faults.is_empty()
            && matches!(self.dscp_rewrite, DscpRewrite::Nowhere | DscpRewrite::Router)
            && !self.multiplies_frames()
    }

    /// Whether the network works and all nodes agree.
    fn is_healthy(&self) -> bool {
        self.is_working() && self.nodes.iter().all(|node| *node == self.nodes[0])
    }

    /// Whether several copies of a frame can be handled. A bridged node takes a flooded frame for a guest's if it comes
    /// from the router or an unknown address, which the faults other than a dead node can cause.
    fn multiplies_frames(&self) -> bool {
        let floods = self.switch_mode == SwitchMode::Flooding || NODES.into_iter().any(|node| self.is_down(node));
        let hides_senders = |(_, fault): &(u8, NodeFault)| {
            !matches!(
                fault,
                NodeFault::Down { .. } | NodeFault::ConsidersDead(_) | NodeFault::BlocksClients(_)
            )
        };
        matches!(self.switch_mode, SwitchMode::Duplicating(_))
            || (floods && !self.bridged.is_empty() && self.faults.iter().any(hides_senders))
    }

    fn seems_dead(&self, peer: u8, to_node: u8) -> bool {
        self.has_fault(to_node, NodeFault::ConsidersDead(peer))
            || self.has_fault(peer, NodeFault::Down { is_noticed: true })
    }

    fn has_racks(&self) -> bool {
        self.racks != [0; 4]
    }

    /// The router sends each packet between racks a second time.
    fn frames_per_message(&self) -> usize {
        1 + usize::from(self.has_racks())
    }

    fn far_nodes(&self, node: u8) -> Vec<u8> {
        let rack_of = |node: u8| self.racks[usize::from(node) - 1];
        NODES
            .into_iter()
            .filter(|peer| rack_of(*peer) != rack_of(node))
            .collect()
    }

    /// Creates the node's tunnel, if it has one, and writes its DSR table.
    fn write_tables(&self, node: u8) {
        let (mut table, mut far) = (self.table(node), self.far_nodes(node));
        if !self.has_racks() || self.has_fault(node, NodeFault::NoTunnel) {
            table
                .nodes
                .peers
                .retain(|peer| !far.iter().any(|it| u32::from(*it) == peer.number));
            return write_table(&table);
        }

        if self.has_fault(node, NodeFault::SeesNoRackMates) {
            far = NODES.to_vec();
        }
        // Routed VIPs have no owner.
        table = table.with_vips(|vip| vip.previous_owner = None);
        write_table(&table.with_tunnel(node, &far, Family::V4));
        if self.has_fault(node, NodeFault::LostLink) {
            ip("link delete purelb-tunnel");
        }
    }

    fn table(&self, node: u8) -> DesiredTable {
        let setup = &self.nodes[usize::from(node) - 1];
        let mut peers = setup.search_order.clone();
        peers.retain(|peer| !self.has_fault(node, NodeFault::LacksPeer(*peer)));

        let mut table = table_of_node(node, &peers, &setup.pods).in_auto_mode();
        for peer in &mut table.nodes.peers {
            peer.seems_dead = self.seems_dead(peer.number.try_into().unwrap(), node);
        }
        table.backends.is_forced = setup.is_forced;
        table.backends.is_sticky = setup.is_sticky;
        table.backends.may_fall_back = !setup.is_forced && !setup.is_traffic_local;
        table.backends.is_remote_only = setup.is_traffic_local && !setup.pods.is_empty() && !setup.pods.contains(&node);
        table.with_vips(|vip| {
            vip.is_owned = self.are_vips_on_link;
            vip.has_moved = setup.has_moved;
            vip.previous_owner = setup.previous_owner.map(u32::from);
        })
    }

    fn apply(&self, network: &mut TestNetwork) {
        network.dscp_rewrite = self.dscp_rewrite;
        network.switch_mode = self.switch_mode;
        network.racks = NODES.into_iter().zip(self.racks).collect();
        network.max_frames = self.frames_per_message() * MAX_FRAMES;
        network.dead_nodes = NODES.into_iter().filter(|node| self.is_down(*node)).collect();
        network.route_vips_to(&self.holders);
        for (node, fault) in &self.faults {
            match fault {
                NodeFault::SendsFrom(mac) => _ = network.source_macs.insert(*node, *mac),
                NodeFault::BlocksClients(verdict) => network.block_clients(*node, verdict),
                _ => {}
            }
        }

        for node in NODES {
            if self.holders.contains(&node) && !self.has_fault(node, NodeFault::NoRules) {
                network.add_vips(node);
            } else if self.are_vips_on_link && !self.holders.contains(&node) {
                network.add_vip_routes(node, &self.holders);
            }

            let mut routed_peers = NODES.to_vec();
            routed_peers.retain(|peer| {
                self.has_fault(node, NodeFault::RoutesPeersThroughRouter)
                    || self.has_fault(node, NodeFault::BehindRouter)
                    || self.has_fault(*peer, NodeFault::BehindRouter)
                    || self.far_nodes(node).contains(peer)
            });
            network.route_through_router(node, &routed_peers);

            if self.has_table(node) {
                network.on(node, || self.write_tables(node));
            }
            // The budget would hide a storm that the rules cause themselves.
            if self.has_table(node) && !self.multiplies_frames() {
                network.on(node, disable_budget);
            }
        }
    }
}

/// Starts kube-proxy, and opens the flows that already have a server. A flow's client is its position plus 1,000.
async fn open_flows(network: &mut TestNetwork, setup: &NetworkSetup, flows: &[Flow]) {
    for node in NODES {
        if setup.has_fault(node, NodeFault::NoRules) {
            continue;
        }

        network.start_proxy(node);
        for (client, flow) in (1_000..).zip(flows).filter(|(_, flow)| flow.server == Some(node)) {
            for flags in [SYN, ACK] {
                // QUIC has a handshake, but plain UDP may never get a reply.
                network.pods_echo_datagrams = flags == SYN && flow.service_port == 443;
                let journey = network.send(node, flow.packet(client, Some(flags))).await;
                assert_eq!(journey.deliveries, [(node, 0)], "{flow:?}");
            }
        }
    }
}

/// The rules that hold in every network.
fn find_violation(
    network: &TestNetwork,
    setup: &NetworkSetup,
    packet: ClientPacket,
    journey: &Journey,
) -> Option<&'static str> {
    let pods: BTreeSet<u8> = journey.deliveries.iter().map(|(node, _)| *node).collect();
    let is_leak = |(node, dscp): &(u8, u8)| SIGNALS.contains(dscp) && setup.has_table(*node);
    let hops = setup.frames_per_message();
    let is_receiver_loop = || {
        journey.frames < hops * MAX_RECEIVER_LOOP_FRAMES
            && journey.deliveries.is_empty()
            && network.count_receivers(packet) > 1
    };

    if journey.frames > network.max_frames && !setup.multiplies_frames() {
        Some("a loop or a storm")
    } else if journey.frames > hops * MAX_HEALTHY_FRAMES && setup.is_healthy() && !is_receiver_loop() {
        Some("too many frames")
    } else if pods.len() < journey.deliveries.len() && setup.is_working() {
        Some("a duplicate")
    } else if journey.deliveries.iter().any(is_leak) {
        Some("a leaked DSCP")
    } else {
        None
    }
}

/// Whether a node has sent a peer more queries or ICMP errors than the small budget allows. That budget doesn't apply
/// if the flow has become busy, because its packet keeps coming back.
fn exceeds_budget(network: &TestNetwork, setup: &NetworkSetup, journey: &Journey, sent: SentPacket) -> bool {
    let SentPacket { packet, elapsed } = sent;
    let is_busy = |node| network.has_flow(node, "set", "busy-flows", packet);
    journey.queries.iter().any(|(&(node, peer), &count)| {
        // Packets that the kernel routes are no messages.
        let is_sent_by_rules = NODES.contains(&node) && setup.has_table(node) && peer != ROUTER;
        is_sent_by_rules
            && count > budget::small_budget(elapsed)
            && (packet.inner_protocol != 0 || setup.seems_dead(peer, node) || !is_busy(node))
    })
}

#[derive(Clone, Copy)]
struct SentPacket {
    packet: ClientPacket,
    /// How long its journey took.
    elapsed: Duration,
}

/// Shows the other bridged nodes a client's frame for `receiver`, which they must neither serve nor forward.
async fn flood_to_bystanders(network: &TestNetwork, setup: &NetworkSetup, receiver: u8, packet: ClientPacket) {
    let is_bystander = |node: &&u8| **node != receiver && !setup.far_nodes(receiver).contains(node);
    for &node in setup.bridged.iter().filter(is_bystander) {
        let journey = network.send_to_mac(node, mac_of(receiver), packet).await;
        assert_eq!(journey.frames, 0, "node {node} has handled {packet:?}\non {setup:?}");
    }
}

/// Sends the packets of a flow. Returns the length of the longest journey, and how many deliveries it has required.
async fn check_flow(network: &TestNetwork, setup: &NetworkSetup, client: u16, flow: &Flow) -> (usize, usize) {
    let (mut most_frames, mut required_deliveries) = (0, 0);
    // The node that must get the next packet of the open flow. Plain UDP is searched only after a move.
    let is_searched = flow.service_port != 53 || setup.nodes[0].has_moved;
    let mut server = flow.server.filter(|_| is_searched && setup.is_healthy());

    for (index, &sent @ FlowPacket { ttl, dscp, flags, .. }) in flow.packets.iter().enumerate() {
        let receiver = sent.receiver.unwrap_or(setup.holders[0]);
        if setup.is_down(receiver) {
            continue;
        }
        let packet = ClientPacket {
            dscp,
            ttl,
            ..flow.packet(client, flags)
        };
        if sent.is_flooded && setup.is_healthy() {
            flood_to_bystanders(network, setup, receiver, packet).await;
        }
        let started_at = Instant::now();
        let journey = network.send(receiver, packet).await;
        let elapsed = started_at.elapsed();
        let context = || format!("{journey:?} of packet {index}\nin {flow:?}\non {setup:?}");

        most_frames = most_frames.max(journey.frames);
        if let Some(violation) = find_violation(network, setup, packet, &journey) {
            panic!("{violation}: {}", context());
        }
        if setup.multiplies_frames() {
            let is_over = exceeds_budget(network, setup, &journey, SentPacket { packet, elapsed });
            assert!(!is_over, "over budget in {elapsed:?}: {}", context());
        }

        // A SYN may begin the flow again on any node.
        if ttl < MIN_HEALTHY_TTL || flags == Some(SYN) {
            server = None;
        }
        let nodes: Vec<u8> = journey.deliveries.iter().map(|(node, _)| *node).collect();
        let is_first_syn = index == 0 && flags == Some(SYN) && flow.server.is_none() && ttl >= MIN_HEALTHY_TTL;
        if let Some(server) = server {
            assert_eq!(nodes, [server], "a lost or misdelivered packet: {}", context());
            required_deliveries += 1;
        } else if is_first_syn && setup.is_healthy() {
            assert_eq!(nodes.len(), 1, "a new flow needs one Pod: {}", context());
        }
        if flow.service_port == 80 && flags.is_some_and(|flags| flags & (FIN | RST) != 0) {
            server = None;
        }
    }
    (most_frames, required_deliveries)
}

async fn check_network(setup: NetworkSetup, mut flows: Vec<Flow>) {
    if setup.multiplies_frames() {
        flows.truncate(FLOWS_PER_MULTIPLYING_NETWORK);
    }
    let mut network = TestNetwork::with_nodes(&NODES, &setup.bridged);
    open_flows(&mut network, &setup, &flows).await;
    setup.apply(&mut network);

    let (mut most_frames, mut required_deliveries) = (0, 0);
    for (client, flow) in (1_000..).zip(&flows) {
        network.pod_sequence = flow.pod_sequence;
        let (frames, deliveries) = check_flow(&network, &setup, client, flow).await;
        most_frames = most_frames.max(frames);
        required_deliveries += deliveries;
    }

    assert!(required_deliveries > 0 || !setup.is_healthy());
    let NetworkSetup {
        faults,
        switch_mode,
        bridged,
        racks,
        ..
    } = setup;
    println!(
        "at most {most_frames} frames with {faults:?}, {switch_mode:?}, racks {racks:?} and bridges on {bridged:?}"
    );
}

#[test]
fn journeys_are_short_and_reach_the_right_pod() {
    let networks = std::env::var("DSR_NETWORKS").map_or(DEFAULT_NETWORKS, |count| count.parse().unwrap());
    let has_bridges = has_bridge_netfilter();

    // A failure names its flow, which is independent of the others, so shrinking would only take time.
    let mut runner = proptest::test_runner::TestRunner::default();
    for number in 0..networks {
        let cases = (network_setup(number), vec(flow(), FLOWS_PER_NETWORK));
        let (mut setup, flows) = proptest::strategy::ValueTree::current(&cases.new_tree(&mut runner).unwrap());
        if !has_bridges {
            setup.bridged.clear();
        }
        in_namespace(async || check_network(setup, flows).await);
    }
}
