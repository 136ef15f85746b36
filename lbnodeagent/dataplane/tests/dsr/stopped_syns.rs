//! A client is left to kube-proxy if a serving node's firewall stops its SYNs.

use std::net::SocketAddr;

use super::*;

const REJECTIONS: [&str; 3] = ["drop", "reject", "reject with tcp reset"];
/// Longer than a SYN may take to pass a firewall.
const PAUSE: Duration = Duration::from_millis(400);
/// Longer than a Pod's answer excuses its client's stopped SYNs.
const ANSWER_MEMORY: Duration = Duration::from_millis(3_200);

/// Node 1 has the VIPs, and node 2 has the Pod. Each node's kube-proxy delivers to a Pod of its own.
pub(super) fn network_with(change: fn(&mut DesiredTable)) -> TestNetwork {
    let network = TestNetwork::with_nodes(&[1, 2], &[]);
    network.add_vips(1);
    for node in [1, 2] {
        network.start_proxy(node);
        network.on(node, || {
            let table = table_of_node(node, &[1, 2], &[2]).in_auto_mode();
            write_table(&table.with(|table| table.backends.may_fall_back = true).with(change));
        });
    }
    network
}

/// The Pods that have answered a stopped client through a node's kube-proxy, by port.
fn answers(network: &TestNetwork, node: u8) -> Vec<(SocketAddr, BTreeSet<IpAddr>)> {
    network.on(node, || {
        FAMILIES.into_iter().flat_map(nft::read_fallback_answers).collect()
    })
}

fn has_returned_clients(network: &TestNetwork, node: u8) -> bool {
    let list = |family| run_nft(&format!("list set {family} purelb-flows returned-clients"));
    network.on(node, || ["ip", "ip6"].map(list).concat().contains("expires"))
}

/// The nodes whose Pods a client's packet reaches through node 1.
pub(super) async fn serving_nodes(network: &TestNetwork, packet: ClientPacket) -> Vec<u8> {
    let deliveries = network.send(1, packet).await.deliveries;
    deliveries.into_iter().map(|(node, _)| node).collect()
}

#[test]
fn retransmitted_syn_leaves_only_its_client_to_kube_proxy() {
    for verdict in REJECTIONS {
        in_namespace(async move || {
            let network = network_with(|_| ());
            network.block_clients(2, &format!("tcp sport < 2000 {verdict}"));

            for family in FAMILIES {
                let syn = tcp_syn(family, 1000);
                let journey = network.send(1, syn).await;
                assert_eq!((journey.frames, journey.deliveries), (1, vec![]), "{verdict}");
                for packet in [syn, syn.accepting(0)] {
                    assert_eq!(network.send(1, packet).await.deliveries, [(1, 0)], "{verdict}");
                }

                // The frames are the SYN to the Pod, and the reply to the client.
                let journey = network.send(1, tcp_syn(family, 1001)).await;
                assert_eq!((journey.frames, journey.deliveries), (2, vec![(1, 0)]), "{verdict}");
                let other_client = tcp_syn(family, 2000).of_client(7);
                assert_eq!(serving_nodes(&network, other_client).await, [2], "{verdict}");

                let from_unaware_receiver = tcp_syn(family, 1002).sent_by(mac_of(1), 0);
                assert_eq!(network.send(2, from_unaware_receiver).await.deliveries, [(1, 0)]);
                let other_port = dns_query(family, 1003).sent_by(mac_of(1), 0);
                assert_eq!(network.send(2, other_port).await.deliveries, [(2, 0)]);
            }

            let ports = VIPS.map(|vip| (address(vip), 80).into()).into_iter();
            let pods = ["10.244.0.2", "fd00:244::2"].map(|pod| [address(pod)].into());
            assert_eq!(answers(&network, 1), ports.zip(pods).collect::<Vec<_>>());
            assert_eq!(answers(&network, 2), []);
            assert_eq!(network.on(1, || counter_total(FlowCounter::Rescued)), 0);
            assert!(
                !network
                    .on(1, || run_nft("list set ip purelb-flows fallbacks"))
                    .contains("expires")
            );
        });
    }
}

/// The peer stays trusted, so it takes all of the next client's connections at once.
#[test]
fn banned_client_changes_nothing_for_others() {
    in_namespace(async || {
        let network = network_with(|_| ());
        for node in [1, 2] {
            network.block_clients(node, "tcp sport < 2000 drop");
        }

        for family in FAMILIES {
            let first = tcp_syn(family, 2000).of_client(7);
            for packet in [first, first.accepting(0)] {
                assert_eq!(serving_nodes(&network, packet).await, [2]);
            }
        }
        // As after a few idle seconds.
        network.on(1, || {
            run_nft("flush set ip purelb-flows proven ; flush set ip6 purelb-flows proven")
        });

        for family in FAMILIES {
            for port in [1000, 1001].repeat(3) {
                assert!(serving_nodes(&network, tcp_syn(family, port)).await.is_empty());
            }
            for port in 2001..2007 {
                let syn = tcp_syn(family, port).of_client(9);
                assert_eq!(serving_nodes(&network, syn).await, [2], "{port}");
            }
        }
        assert_eq!(answers(&network, 1), []);
    });
}

#[test]
fn client_that_never_retransmits_recovers_with_its_next_connections() {
    for verdict in REJECTIONS {
        in_namespace(async move || {
            let network = network_with(|table| table.backends.is_forced = true);
            network.block_clients(2, verdict);
            for family in FAMILIES {
                assert!(serving_nodes(&network, tcp_syn(family, 1000)).await.is_empty());
                tokio::time::sleep(PAUSE).await;
                for port in 1001..1004 {
                    assert_eq!(serving_nodes(&network, tcp_syn(family, port)).await, [1], "{verdict}");
                }
            }
            assert_eq!(answers(&network, 1).len(), 2);
        });
    }
}

/// The client is a NAT gateway with many users, and a rate limit stops some of their SYNs.
#[test]
fn client_keeps_dsr_while_its_other_connections_work() {
    for verdict in REJECTIONS {
        in_namespace(async move || {
            let network = network_with(|table| table.backends.is_forced = true);
            for family in FAMILIES {
                assert_eq!(serving_nodes(&network, tcp_syn(family, 2000)).await, [2]);
                tokio::time::sleep(PAUSE).await;
                network.block_clients(2, &format!("tcp sport < 2000 {verdict}"));
                for port in [1000, 1001, 1000] {
                    let journey = network.send(1, tcp_syn(family, port)).await;
                    assert_eq!((journey.frames, journey.deliveries), (1, vec![]), "{verdict}");
                }

                tokio::time::sleep(PAUSE).await;
                network.block_clients(2, "accept");
                for port in [2001, 1000, 1001, 2002] {
                    assert_eq!(
                        serving_nodes(&network, tcp_syn(family, port)).await,
                        [2],
                        "{verdict}, {port}"
                    );
                }
            }
            assert!(!has_returned_clients(&network, 2));
        });
    }
}

#[test]
fn new_policy_returns_a_client_once_its_last_answer_is_old() {
    in_namespace(async || {
        let network = network_with(|table| table.backends.is_forced = true);
        for family in FAMILIES {
            assert_eq!(serving_nodes(&network, tcp_syn(family, 2000)).await, [2]);
        }

        tokio::time::sleep(PAUSE).await;
        network.block_clients(2, "drop");
        for family in FAMILIES {
            assert!(serving_nodes(&network, tcp_syn(family, 1000)).await.is_empty());
        }
        tokio::time::sleep(ANSWER_MEMORY).await;
        for family in FAMILIES {
            assert_eq!(serving_nodes(&network, tcp_syn(family, 1001)).await, [1]);
        }
    });
}

/// If kube-proxy chooses the Pod, a policy for nodes admits the client to all Pods except those on the serving node.
#[test]
fn answer_from_a_pod_on_another_node_excuses_no_stopped_syn() {
    in_namespace(async || {
        let network = network_with(|table| table.backends.is_forced = true);
        network.block_clients(2, "tcp sport 1000 drop");
        network.on(2, || {
            run_nft(
                "table inet overlay { chain routed { type filter hook prerouting priority raw ; \
                 tcp sport 80 ip ttl set 63 ; tcp sport 80 ip6 hoplimit set 63 ; } ; }",
            )
        });

        for family in FAMILIES {
            assert_eq!(serving_nodes(&network, tcp_syn(family, 2000)).await, [2]);
            assert!(serving_nodes(&network, tcp_syn(family, 1000)).await.is_empty());
            assert_eq!(serving_nodes(&network, tcp_syn(family, 1000)).await, [1]);
        }
    });
}

/// A firewall that queues packets for a program still holds one SYN when the client's next one arrives.
#[test]
fn slow_firewall_stops_no_client() {
    in_namespace(async || {
        let network = network_with(|table| table.backends.is_forced = true);
        network.block_clients(2, "tcp sport 1000 drop");
        for family in FAMILIES {
            assert!(serving_nodes(&network, tcp_syn(family, 1000)).await.is_empty());
            assert_eq!(serving_nodes(&network, tcp_syn(family, 1001)).await, [2]);
            tokio::time::sleep(PAUSE).await;
            assert_eq!(serving_nodes(&network, tcp_syn(family, 1002)).await, [2]);
        }
    });
}

#[test]
fn syn_that_a_peer_without_a_pod_returns_is_not_stopped() {
    in_namespace(async || {
        let network = network_with(|_| ());
        for family in FAMILIES {
            let returned = tcp_syn(family, 1000).sent_by(mac_of(2), DSCP_RETURN);
            assert_eq!(serving_nodes(&network, returned).await, [1]);
            assert_eq!(serving_nodes(&network, tcp_syn(family, 1001)).await, [2]);
        }
        assert_eq!(answers(&network, 1), []);
    });
}

#[test]
fn other_ports_keep_the_firewalls_verdict() {
    in_namespace(async || {
        let network = network_with(|table| table.backends.may_fall_back = false);
        network.block_clients(2, "reject with tcp reset");
        for family in FAMILIES {
            for _ in 0..2 {
                let journey = network.send(1, tcp_syn(family, 1000)).await;
                assert_eq!((journey.frames, journey.deliveries), (2, vec![]), "the SYN and a reset");
            }
        }
        assert!(!has_returned_clients(&network, 2));
    });
}

#[test]
fn syns_that_no_firewall_stops_block_nothing() {
    in_namespace(async || {
        let mut network = network_with(|_| ());
        network.pod_sequence = None;
        let send_twice = async |port, expected: &[(u8, u8)]| {
            for family in FAMILIES {
                for _ in 0..2 {
                    let syn = tcp_syn(family, port).sent_by(mac_of(1), 0);
                    assert_eq!(network.send(2, syn).await.deliveries, expected);
                    // As if the Pod had refused the connection.
                    network.on(2, || Command::new("conntrack").arg("-F").output().unwrap());
                }
            }
            assert!(!has_returned_clients(&network, 2));
        };
        send_twice(1000, &[(2, 0)]).await;

        // The Pod is gone.
        network.on(2, || {
            run_ip_batch(&["10.244.0.2", "fd00:244::2"].map(|pod| format!("route replace blackhole {pod}")));
        });
        send_twice(1001, &[]).await;

        // kube-proxy doesn't translate a client that the source ranges deny, and drops it in the filter.
        network.on(2, || {
            run_nft("flush table inet proxy");
            run_nft("table inet proxy { chain deny { type filter hook forward priority 0 ; policy drop ; } ; }");
        });
        send_twice(1002, &[]).await;
    });
}

/// Nothing listens on the VIP itself, so a reset shows that the table has left the choice to kube-proxy.
#[test]
fn receiver_leaves_its_own_stopped_share_to_kube_proxy() {
    in_namespace(async || {
        let node = TestNode::new();
        let (table, _pods) = table_with_local_pods();
        write_table(&table.in_auto_mode().with(|table| table.backends.may_fall_back = true));
        assert_eq!(reaches_local_pod(&node, 1000).await, [true; 2]);
        tokio::time::sleep(ANSWER_MEMORY).await;

        run_nft("table inet host { chain input { type filter hook input priority 0 ; tcp dport 8080 reject ; } ; }");
        for family in FAMILIES {
            assert_eq!(node.exchange(tcp_syn(family, 1001)).await, []);
            node.exchange(tcp_syn(family, 1001)).await;
            assert!(is_reset(&node.exchange(tcp_syn(family, 1002)).await));
        }
    });
}

#[test]
fn quic_falls_back_with_tcp_on_its_port() {
    in_namespace(async || {
        let network = network_with(|_| ());
        network.on(2, || {
            let client = format!("192.0.2.1 . {} . 443", VIPS[0]);
            add_elements("returned-clients", std::iter::once(client));
        });
        for (family, node) in [(Family::V4, 1), (Family::V6, 2)] {
            let datagram = quic_datagram(family, 1000, 0xc3).sent_by(mac_of(1), 0);
            assert_eq!(network.send(2, datagram).await.deliveries, [(node, 0)]);
        }
    });
}
