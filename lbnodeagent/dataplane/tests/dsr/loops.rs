//! Known ways in which a packet comes back to its receiver, and the reach that loop prevention leaves to searches.

use super::*;

/// The router sends the VIPs to node 1. Node 4 tracks the connections of port 1000.
async fn network_with_connections(booted: &[u8], pods: &[u8]) -> TestNetwork {
    let network = TestNetwork::new();
    network.route_vips_to(&[1]);
    for node in booted {
        network.start_proxy(*node);
    }
    for family in FAMILIES {
        for packet in [tcp_syn(family, 1000), open_segment(family)] {
            assert_eq!(network.send(4, packet).await.deliveries, [(4, 0)]);
        }
    }

    for &node in booted {
        let table = || {
            table_of_node(node, &NODES, pods)
                .in_auto_mode()
                .with_vips(|vip| vip.has_moved = true)
        };
        network.on(node, || write_table(&table()));
    }
    network
}

fn open_segment(family: Family) -> ClientPacket {
    tcp_syn(family, 1000).accepting(0)
}

/// Any other Pod would reset the connection.
#[test]
fn search_that_ends_at_a_rebooted_peer_reaches_no_wrong_pod() {
    for pods in [&[][..], &[2]] {
        in_namespace(async || {
            let mut network = network_with_connections(&[1, 2, 4], pods).await;
            for dscp_rewrite in [DscpRewrite::Nowhere, DscpRewrite::Router] {
                network.dscp_rewrite = dscp_rewrite;
                for (ttl, family) in (9..45).zip(FAMILIES.into_iter().cycle()) {
                    let journey = network
                        .send(
                            1,
                            ClientPacket {
                                ttl,
                                ..open_segment(family)
                            },
                        )
                        .await;
                    assert!(
                        journey.frames <= MAX_FRAMES && journey.deliveries.is_empty(),
                        "{ttl}: {journey:?}"
                    );
                }
            }
        });
    }
}

#[test]
fn loop_that_outlasts_its_search_entry_ends() {
    in_namespace(async || {
        let mut network = network_with_connections(&[1, 3, 4], &[]).await;
        (network.dscp_rewrite, network.hop_delay) = (DscpRewrite::Router, Duration::from_millis(50));
        let journey = network.send(1, open_segment(Family::V4)).await;
        assert!((100..200).contains(&journey.frames), "{journey:?}");
    });
}

#[test]
fn claim_through_the_router_is_delivered_once() {
    in_namespace(async || {
        let mut network = network_with_connections(&NODES, &[]).await;
        network.route_through_router(4, &[1]);
        for dscp_rewrite in [DscpRewrite::Nowhere, DscpRewrite::Router] {
            network.dscp_rewrite = dscp_rewrite;
            for family in FAMILIES {
                assert_eq!(network.send(1, open_segment(family)).await.deliveries, [(4, 0)]);
            }
        }
    });
}

#[test]
fn icmp_error_does_not_multiply_at_a_node_without_the_vip() {
    in_namespace(async || {
        let network = network_with_connections(&NODES, &[]).await;
        for family in FAMILIES {
            let journey = network.send(1, icmp_too_big(open_segment(family))).await;
            assert!(journey.frames < 20 && journey.deliveries == [(4, 0)], "{journey:?}");
        }
    });
}

/// kube-proxy doesn't translate a FIN or reset whose connection is gone, and only node 1 has the VIPs.
#[test]
fn late_fin_does_not_circle() {
    in_namespace(async || {
        let network = network_with_connections(&NODES, &[]).await;
        network.add_vips(1);
        for family in FAMILIES {
            assert_eq!(network.send(1, open_segment(family)).await.deliveries, [(4, 0)]);
        }
        network.on(4, || {
            assert!(Command::new("conntrack").arg("-F").output().unwrap().status.success());
        });

        // Node 1 remembers node 4. A client with a stale ARP entry sends to node 2.
        for (family, receiver) in FAMILIES.into_iter().flat_map(|family| [(family, 1), (family, 2)]) {
            for kind in [FIN | ACK, RST] {
                let journey = network
                    .send(
                        receiver,
                        ClientPacket {
                            kind,
                            ..open_segment(family)
                        },
                    )
                    .await;
                assert!(journey.frames <= 9 && journey.deliveries.is_empty(), "{journey:?}");
            }
        }
    });
}

/// The SYN circles until node 1 replies to it too. The client doesn't accept that reply.
#[test]
fn reset_of_a_contested_flow_does_not_multiply() {
    in_namespace(async || {
        let network = network_with_connections(&[1, 3, 4], &[2]).await;
        for family in FAMILIES {
            let syn = tcp_syn(family, 2000);
            assert_eq!(network.send(1, syn).await.deliveries, [(1, 0)]);
            network.send(1, syn.accepting(7)).await;
            assert!(network.on(1, || {
                Command::new("conntrack").arg("-F").output().unwrap().status.success()
            }));

            let journey = network
                .send(
                    1,
                    ClientPacket {
                        kind: RST,
                        ttl: 255,
                        ..syn.accepting(7)
                    },
                )
                .await;
            assert!((100..=MAX_FRAMES).contains(&journey.frames), "{journey:?}");
        }
    });
}

/// A search that finds nothing ends at the remembered peer. If that peer has just searched for the same flow, it takes
/// the packet for a reply and resumes its own search.
#[test]
fn packet_between_receivers_that_remember_each_other_ends() {
    in_namespace(async || {
        let mut network = network_with_connections(&NODES, &[1]).await;
        network.pod_sequence = None;
        network.on(4, || write_table(&table_of_node(4, &NODES, &[1])));
        for node in NODES {
            network.on(node, disable_budget);
        }

        for family in FAMILIES {
            let segment = open_segment(family);
            assert_eq!(network.send(1, segment).await.deliveries, [(4, 0)]);
            assert_eq!(network.count_receivers(segment), 1);

            // The client reuses its port through node 4, and then acknowledges a SYN-ACK that no Pod has sent.
            network.send(4, ClientPacket { kind: RST, ..segment }).await;
            assert_eq!(network.send(4, tcp_syn(family, 1000)).await.deliveries, [(1, 0)]);
            let journey = network.send(4, segment).await;
            assert!(
                (100..MAX_RECEIVER_LOOP_FRAMES).contains(&journey.frames) && journey.deliveries.is_empty(),
                "{journey:?}"
            );
            assert_eq!(network.count_receivers(segment), 2);
        }
    });
}

/// Sends a packet, and returns the TTL of the frame that a peer gets, if any.
async fn forwarded_ttl(node: &TestNode, packet: ClientPacket, peer: u8) -> Option<u8> {
    node.send(packet).await;
    for _ in 0..200 {
        if let Some(frame) = node
            .tap
            .frames(node.far_ifindex, |frame| frame[..6] == mac_of(peer))
            .pop()
        {
            return Some(frame[if packet.family == Family::V4 { 22 } else { 21 }]);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    None
}

#[test]
fn every_packet_of_a_search_reaches_all_peers() {
    in_namespace(async || {
        let node = TestNode::new();
        let peers = u8::try_from(MAX_PEERS).unwrap();
        run_ip_batch(&(3..=peers).flat_map(neighbor_commands).collect::<Vec<_>>());
        write_table(&table_with_peers(peers, &[]).with_vips(|vip| vip.has_moved = true));

        // A packet with a TTL of 40 has 38 after a peer has returned it.
        for ttl in [38, 40, 64, 128, 250, 255] {
            for original in FAMILIES.into_iter().flat_map(searched_packets) {
                let answer = if original.inner_protocol == 0 {
                    DSCP_NOT_HERE
                } else {
                    DSCP_RETURN
                };
                let mut packet = ClientPacket { ttl, ..original };
                for peer in 1..=peers {
                    let remaining = forwarded_ttl(&node, packet, peer).await.unwrap_or(0);
                    assert!(
                        remaining > 6,
                        "peer {peer} can't answer protocol {} with TTL {ttl}",
                        packet.protocol
                    );
                    packet = ClientPacket {
                        ttl: remaining - 1,
                        ..packet.sent_by(mac_of(peer), answer)
                    };
                }
            }
        }
    });
}

#[test]
fn long_detour_does_not_restart_the_search() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[]).with_vips(|vip| vip.has_moved = true));
        disable_budget();
        for routers in 1..=19 {
            for mut packet in FAMILIES.into_iter().flat_map(searched_packets) {
                let mut seen = BTreeSet::new();
                while packet.ttl > 6 {
                    assert!(seen.insert(packet.ttl), "a loop through {routers} routers: {seen:?}");
                    packet.ttl = forwarded_ttl(&node, packet, 1).await.unwrap().saturating_sub(routers);
                }
            }
        }
    });
}
