//! The budget of messages per flow limits storms, and lets healthy flows pass.

use super::bridges::bridged_network;
use super::*;

/// The most messages that the small budget allows in this time.
pub(super) fn small_budget(elapsed: Duration) -> usize {
    64 + usize::try_from(elapsed.as_millis() / 5).unwrap() + 1
}

/// Sends packets to the node as fast as possible. Returns how many of them the budget has dropped.
async fn count_dropped(node: &TestNode, packet: ClientPacket, count: usize) -> usize {
    let before = counter_total(FlowCounter::OverBudget);
    for _ in 0..count {
        node.send(packet).await;
    }
    node.wait_for_sent().await;
    usize::try_from(counter_total(FlowCounter::OverBudget) - before).unwrap()
}

fn table_with_dead_peers() -> DesiredTable {
    table_with_pods(&[]).with(|table| {
        for peer in &mut table.nodes.peers {
            (peer.seems_dead, peer.may_be_late) = (true, true);
        }
    })
}

/// Without their bridge check, all nodes reply to the flooded queries.
#[test]
fn storm_of_bridged_nodes_is_limited() {
    if !has_bridge_netfilter() {
        return;
    }
    for is_noticed in [true, false] {
        in_namespace(async move || {
            let mut network = bridged_network().await;
            (network.dead_nodes, network.max_frames) = ([4].into(), 3_000);

            // Each packet has its own flow. On a slow machine, a search expires and node 1 starts to track its flow.
            for (packet, port) in FAMILIES.into_iter().flat_map(searched_packets).zip(2_000..) {
                // A new table has a new budget.
                for node in [1, 2, 3] {
                    network.on(node, || {
                        let mut table = table_of_node(node, &NODES, &[2]).with_vips(|vip| vip.has_moved = true);
                        table.nodes.peers[2].seems_dead = is_noticed;
                        table.nodes.peers[2].may_be_late = is_noticed;
                        write_table(&DesiredTable::default());
                        write_table(&table);
                        for family in ["ip", "ip6"] {
                            run_nft(&format!("flush chain {family} purelb-flows check-bridged-frame"));
                        }
                    });
                }

                let started_at = Instant::now();
                let journey = network.send(1, ClientPacket { port, ..packet }).await;
                println!("{} frames", journey.frames);

                // The budget refills during the journey, which takes seconds in emulation. Each flooded frame causes
                // two replies, and one more query with its reply.
                let budget = small_budget(started_at.elapsed());
                let flooded = journey.queries.get(&(1, 4)).copied().unwrap_or(0);
                assert!(flooded <= budget && journey.frames <= 6 * budget, "{journey:?}");

                // A new UDP flow doesn't wait for a dead peer.
                let is_flooded = packet.destination_port != 53 || !is_noticed;
                assert_eq!(flooded > 10, is_flooded, "port {port}: {journey:?}");
            }
        });
    }
}

#[test]
fn duplicated_frames_do_not_multiply_with_each_peer() {
    in_namespace(async || {
        let nodes = [1, 2, 3, 4, 5, 6, 7, 8];
        let mut network = TestNetwork::with_nodes(&nodes, &[]);
        for node in nodes {
            network.start_proxy(node);
            let table = || table_of_node(node, &nodes, &[]).with_vips(|vip| vip.has_moved = true);
            network.on(node, || write_table(&table()));
        }

        // Each peer multiplies the queries by four, which would end in more than 50,000 frames.
        (network.switch_mode, network.max_frames) = (SwitchMode::Duplicating(2), 10_000);
        for (packet, port) in FAMILIES.into_iter().flat_map(searched_packets).zip(2_000..) {
            let journey = network.send(1, ClientPacket { port, ..packet }).await;
            println!("{} frames", journey.frames);
            assert!((500..=network.max_frames).contains(&journey.frames), "{journey:?}");
        }
    });
}

#[test]
fn busy_flow_is_throttled_only_towards_a_dead_peer() {
    const PACKETS: usize = 3_000;
    in_namespace(async || {
        let node = TestNode::new();
        for packet in FAMILIES
            .into_iter()
            .flat_map(|family| [tcp_ack(family, 1001), quic_datagram(family, 1001, 0x43)])
        {
            write_table(&table_with_pods(&[]));
            let queried = counter_total(FlowCounter::Queried);
            assert_eq!(count_dropped(&node, packet, PACKETS).await, 0);
            assert_eq!(counter_total(FlowCounter::Queried) - queried, PACKETS as u64);
            let query = packet.sent_by(PEER_MACS[1], DSCP_QUERY);
            assert_eq!(count_dropped(&node, query, PACKETS).await, 0);
        }

        write_table(&table_with_dead_peers());
        for family in FAMILIES {
            let started_at = Instant::now();
            let passed = PACKETS - count_dropped(&node, tcp_ack(family, 1001), PACKETS).await;
            assert!((64..=small_budget(started_at.elapsed())).contains(&passed), "{passed}");
            assert_eq!(count_dropped(&node, tcp_ack(family, 1002), 10).await, 0, "another flow");
        }
    });
}

/// No test sends fast enough to reach the large budget on a busy machine.
#[test]
fn replies_are_charged_to_the_large_budget_and_probes_are_not() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[]));
        for (family, name) in FAMILIES.into_iter().zip(["ip", "ip6"]) {
            let query = |port| tcp_ack(family, port).sent_by(PEER_MACS[0], DSCP_QUERY);
            let probe = ClientPacket {
                is_probe: true,
                ttl: 63,
                ..query(1001)
            };
            let deadline = Instant::now() + MINUTE;

            // The elements expire after a second.
            let budgets = loop {
                for packet in [probe, query(1002)] {
                    assert_eq!(node.exchange(packet).await, [(PEER_MACS[0], DSCP_NOT_HERE, ACK)]);
                }
                let budgets = run_nft(&format!("list set {name} purelb-flows large-budgets"));
                if budgets.contains(" . 1002 . ") || Instant::now() > deadline {
                    break budgets;
                }
            };
            assert!(
                budgets.contains("over 40000/second") && !budgets.contains(" . 1001 . "),
                "{budgets}"
            );
        }

        // kube-proxy lists the sets of all tables.
        run_nft("--json list ruleset");
    });
}

/// A probe from the agent for one peer, on the link to the LAN.
fn local_probe(family: Family, peer: u8) -> ClientPacket {
    ClientPacket {
        is_probe: true,
        sequence: u32::from(peer).to_be(),
        ack_number: nix::net::if_::if_nametoindex("eth0").unwrap().to_be(),
        ..tcp_syn(family, 1001)
    }
}

#[test]
fn repeated_probe_is_limited_in_both_directions() {
    const PACKETS: u64 = 2_000;
    in_namespace(async || {
        let node = TestNode::new();
        limit_loopback();
        write_table(&table_with_pods(&[1]));
        for family in FAMILIES {
            let from_peer = ClientPacket {
                ttl: 63,
                ..local_probe(family, 9).sent_by(PEER_MACS[0], DSCP_QUERY)
            };
            let own_frame = local_probe(family, 1).to_frame([0; 6]);
            for (link, frame) in [(1, own_frame), (node.far_ifindex, from_peer.to_frame(node.mac))] {
                let (before, started_at) = (counter_total(FlowCounter::OverBudget), Instant::now());
                for _ in 0..PACKETS {
                    node.announcer.send(link, &frame).await.unwrap();
                }
                node.wait_for_sent().await;

                let passed = PACKETS - (counter_total(FlowCounter::OverBudget) - before);
                let budget = 256 + u64::try_from(started_at.elapsed().as_millis()).unwrap() / 2 + 1;
                assert!((256..=budget).contains(&passed), "{passed}");
            }
        }
    });
}

/// No peer replies, so the agent sends each probe as often as it ever does.
#[test]
fn probes_of_a_full_subnet_stay_within_the_budget() {
    in_namespace(async || {
        let node = TestNode::new();
        let table = table_with_peers(MAX_PEERS.try_into().unwrap(), &[1]);
        write_table(&table);

        let link = *table.nodes.links.first().unwrap();
        let probes = table.nodes.peers.iter().flat_map(|peer| {
            FAMILIES.into_iter().zip(VIPS).map(move |(family, vip)| HopProbe {
                hop: PeerHop::new(link, peer, family),
                target: (address(vip), 80).into(),
            })
        });
        let probes: Vec<_> = probes.collect();
        for _ in 0..3 {
            hop_probe::run_probes(&node.announcer, &probes).await.unwrap();
        }

        // Each peer's agent chooses its own source port.
        for (family, port) in FAMILIES
            .into_iter()
            .flat_map(|family| (0..128).map(move |port| (family, port)))
        {
            let probe = ClientPacket {
                ttl: 63,
                port: 50_000 + port,
                ..local_probe(family, 9).sent_by(PEER_MACS[0], DSCP_QUERY)
            };
            for _ in 0..6 {
                node.send(probe).await;
            }
        }
        node.wait_for_sent().await;
        assert_eq!(
            [FlowCounter::OverBudget, FlowCounter::RateLimited].map(counter_total),
            [0; 2]
        );
    });
}

/// Fills an IPv4 set of the budget with elements that outlast the test. `suffix` is the end of their keys.
fn fill_set(set: &str, suffix: &str) {
    let keys = (0..=u16::MAX).map(|port| format!("172.28.0.1 . {port} . 10.200.0.1 . tcp {suffix} timeout 1h"));
    add_elements(set, keys);
}

#[test]
fn full_set_lets_messages_pass() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[]));
        fill_set("search-rates", "");
        assert_eq!(count_dropped(&node, tcp_ack(Family::V4, 1001), 1_000).await, 0);

        write_table(&table_with_dead_peers());
        fill_set("small-budgets", ". 0:1");
        assert_eq!(count_dropped(&node, tcp_ack(Family::V4, 1002), 1_000).await, 0);
        assert_eq!(node.next_hop(tcp_ack(Family::V4, 1002)).await, PEER_MACS[0]);
    });
}

#[test]
fn rejected_budget_leaves_dsr_and_its_flows_intact() {
    in_namespace(async || {
        let node = TestNode::new();
        prove_first_peer(&node, Family::V4).await;
        disable_budget();
        run_nft("delete set ip purelb-flows small-budgets");
        run_nft("add set ip purelb-flows small-budgets { type ether_addr ; }");

        write_table(&table_with_dead_peers());
        let open = tcp_syn(Family::V4, 999).of_client(0x999).accepting(7);
        assert_eq!(node.exchange(open).await, [(PEER_MACS[0], 0, ACK)]);
        assert_eq!(count_dropped(&node, tcp_ack(Family::V4, 1001), 1_000).await, 0);
        assert_eq!(node.next_hop(tcp_ack(Family::V4, 1001)).await, PEER_MACS[0]);
        assert!(count_dropped(&node, tcp_ack(Family::V6, 1001), 1_000).await > 0);
    });
}
