//! The whole protocol, with random packets on random networks. `PROPTEST_RNG_SEED` selects them, and `DSR_NETWORKS`
//! sets their number.

use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::*;

const DEFAULT_NETWORKS: u32 = 30;
const FLOWS_PER_NETWORK: usize = 80;
const SIGNALS: [u8; 4] = [DSCP_QUERY, DSCP_HERE, DSCP_NOT_HERE, DSCP_RETURN];
const FIN: u8 = 0x01;

#[derive(Clone, Debug)]
struct NetworkSetup {
    nodes: Vec<NodeSetup>,
    faults: Vec<(u8, NodeFault)>,
    dscp_rewrite: DscpRewrite,
    /// The nodes that have the VIPs.
    holders: Vec<u8>,
    /// Whether other nodes reach the holders without the router, as with layer 2.
    are_vips_on_link: bool,
}

/// Nodes disagree about all of this for a moment even in a healthy network.
#[derive(Clone, Debug)]
struct NodeSetup {
    search_order: Vec<u8>,
    pods: Vec<u8>,
    is_forced: bool,
    is_traffic_local: bool,
    has_moved: bool,
    previous_owner: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeFault {
    /// Neither kube-proxy nor the agent has started.
    NoRules,
    NoTable,
    BehindRouter,
    RoutesPeersThroughRouter,
    SendsFrom(Mac),
    LacksPeer(u8),
    ConsidersDead(u8),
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
}

fn any_node() -> impl Strategy<Value = u8> {
    select(&NODES)
}

prop_compose! {
    fn node_setup()(
        search_order in Just(NODES.to_vec()).prop_shuffle(),
        pods in subsequence(&NODES, 0..=4),
        (is_forced, is_traffic_local, has_moved) in any::<(bool, bool, bool)>(),
        previous_owner in option::weighted(0.3, any_node()),
    ) -> NodeSetup {
        NodeSetup { search_order, pods, is_forced, is_traffic_local, has_moved, previous_owner }
    }
}

fn node_fault() -> impl Strategy<Value = NodeFault> {
    prop_oneof![
        Just(NodeFault::NoRules),
        Just(NodeFault::NoTable),
        Just(NodeFault::BehindRouter),
        Just(NodeFault::RoutesPeersThroughRouter),
        Just(NodeFault::SendsFrom(FOREIGN_MAC)),
        any_node().prop_map(|other| NodeFault::SendsFrom(mac_of(other))),
        any_node().prop_map(NodeFault::LacksPeer),
        any_node().prop_map(NodeFault::ConsidersDead),
    ]
}

prop_compose! {
    fn network_setup()(
        nodes in vec(node_setup(), NODES.len()),
        faults in vec((any_node(), node_fault()), 0..=4),
        dscp_rewrite in prop_oneof![
            3 => Just(DscpRewrite::Nowhere),
            3 => Just(DscpRewrite::Router),
            1 => any_node().prop_map(DscpRewrite::Port),
            1 => Just(DscpRewrite::Everywhere),
        ],
        holders in subsequence(&NODES, 1..=4),
        are_vips_on_link in weighted(0.3),
    ) -> NetworkSetup {
        NetworkSetup { nodes, faults, dscp_rewrite, holders, are_vips_on_link }
    }
}

prop_compose! {
    fn flow_packet()(
        flags in option::weighted(0.85, select(&[SYN, SYN, SYN, ACK, ACK, ACK, RST, FIN | ACK])),
        ttl in prop_oneof![select(&[40, 64, 128, 255]), 1..=u8::MAX],
        dscp in prop_oneof![5 => select(&[0, 46]), 1 => select(&SIGNALS)],
        receiver in option::weighted(0.3, any_node()),
    ) -> FlowPacket {
        FlowPacket { flags, ttl, dscp, receiver }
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

    fn is_healthy(&self) -> bool {
        self.faults.is_empty() && matches!(self.dscp_rewrite, DscpRewrite::Nowhere | DscpRewrite::Router)
    }

    fn table(&self, node: u8) -> DesiredTable {
        let setup = &self.nodes[usize::from(node) - 1];
        let mut peers = setup.search_order.clone();
        peers.retain(|peer| !self.has_fault(node, NodeFault::LacksPeer(*peer)));

        let mut table = table_of_node(node, &peers, &setup.pods).in_auto_mode();
        for peer in &mut table.nodes.peers {
            peer.seems_dead = self.has_fault(node, NodeFault::ConsidersDead(peer.number.try_into().unwrap()));
        }
        table.backends.is_forced = setup.is_forced;
        table.backends.is_remote_only = setup.is_traffic_local && !setup.pods.is_empty() && !setup.pods.contains(&node);
        table.with_vips(|vip| {
            vip.is_owned = self.are_vips_on_link;
            vip.has_moved = setup.has_moved;
            vip.previous_owner = setup.previous_owner.map(u32::from);
        })
    }

    fn apply(&self, network: &mut TestNetwork) {
        network.dscp_rewrite = self.dscp_rewrite;
        network.route_vips_to(&self.holders);
        for (node, fault) in &self.faults {
            if let NodeFault::SendsFrom(mac) = fault {
                network.source_macs.insert(*node, *mac);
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
            });
            network.route_through_router(node, &routed_peers);

            if self.has_table(node) {
                network.on(node, || write_table(&self.table(node)));
            }
        }
    }
}

async fn check_network(setup: NetworkSetup, flows: Vec<Flow>) {
    let mut network = TestNetwork::new();
    let flows = (1_000..).zip(&flows);
    for node in NODES
        .into_iter()
        .filter(|node| !setup.has_fault(*node, NodeFault::NoRules))
    {
        network.start_proxy(node);
        for (client, flow) in flows.clone().filter(|(_, flow)| flow.server == Some(node)) {
            for flags in [SYN, ACK] {
                let journey = network.send(node, flow.packet(client, Some(flags))).await;
                assert_eq!(journey.deliveries, [(node, 0)], "{flow:?}");
            }
        }
    }
    setup.apply(&mut network);

    let mut most_frames = 0;
    for (client, flow) in flows {
        network.pod_sequence = flow.pod_sequence;
        for &sent @ FlowPacket { ttl, dscp, .. } in &flow.packets {
            let packet = ClientPacket {
                dscp,
                ttl,
                ..flow.packet(client, sent.flags)
            };
            let journey = network.send(sent.receiver.unwrap_or(setup.holders[0]), packet).await;
            let context = || format!("{journey:?} of {sent:?}\nin {flow:?}\non {setup:?}");

            assert!(journey.frames <= MAX_FRAMES, "a loop: {}", context());
            most_frames = most_frames.max(journey.frames);
            let mut pods = BTreeSet::new();
            for (node, dscp) in &journey.deliveries {
                assert!(pods.insert(node) || !setup.is_healthy(), "a duplicate: {}", context());
                assert!(
                    !SIGNALS.contains(dscp) || !setup.has_table(*node),
                    "a leaked DSCP: {}",
                    context()
                );
            }
        }
    }
    println!("at most {most_frames} frames with {:?}", setup.faults);
}

#[test]
fn journeys_end_without_duplicates_or_leaked_messages() {
    let networks = std::env::var("DSR_NETWORKS").map_or(DEFAULT_NETWORKS, |count| count.parse().unwrap());
    // A failure names its flow, which is independent of the others, so shrinking would only take time.
    let mut runner = proptest::test_runner::TestRunner::default();
    let cases = (network_setup(), vec(flow(), FLOWS_PER_NETWORK));
    for _ in 0..networks {
        let (setup, flows) = proptest::strategy::ValueTree::current(&cases.new_tree(&mut runner).unwrap());
        in_namespace(async || check_network(setup, flows).await);
    }
}
