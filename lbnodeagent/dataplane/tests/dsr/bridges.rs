//! Nodes that have their IPs on a Linux bridge, where `br_netfilter` shows the rules frames for other hosts.

use super::*;

const NEW_MAC: Mac = [2, 0, 0, 0, 0, 0xa4];
const GUEST_MAC: Mac = [2, 0, 0, 0, 0, 0xb0];
const DROP_INVALID_RULES: &str =
    "table inet host { chain forward { type filter hook forward priority 0 ; ct state invalid drop ; } ; }";
/// Guests may call out, and get only replies.
const STATEFUL_RULES: &str = "table inet guests { chain forward { type filter hook forward priority 0 ; \
    ct state established,related accept ; ip daddr 192.0.2.1 drop ; ip6 daddr 2001:db8:1::201 drop ; } ; }";

/// Four bridged nodes with kube-proxy. Node 1 has the VIPs, and node 4 tracks the connections of port 1000.
pub(super) async fn bridged_network() -> TestNetwork {
    let network = TestNetwork::with_nodes(&NODES, &NODES);
    network.route_vips_to(&[1]);
    network.add_vips(1);
    for node in NODES {
        network.start_proxy(node);
    }
    for family in FAMILIES {
        for packet in [tcp_syn(family, 1000), tcp_syn(family, 1000).accepting(0)] {
            assert_eq!(network.send(4, packet).await.deliveries, [(4, 0)]);
        }
    }
    network
}

/// The table of a node whose VIPs have just moved. The Pod is on node 4.
fn table_after_move(node: u8) -> DesiredTable {
    table_of_node(node, &NODES, &[4]).with_vips(|vip| vip.has_moved = true)
}

fn write_tables_without_budget(network: &TestNetwork) {
    for node in NODES {
        network.on(node, || {
            write_table(&table_after_move(node));
            disable_budget();
        });
    }
}

fn count_tracked_flows(network: &TestNetwork, node: u8) -> String {
    let count = || std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap();
    network.on(node, count)
}

#[test]
fn frames_for_a_dead_node_reach_only_guests() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let mut network = bridged_network().await;
        write_tables_without_budget(&network);
        network.dead_nodes.insert(4);

        for has_agents in [true, false] {
            for family in FAMILIES {
                for packet in searched_packets(family) {
                    let journey = network.send(1, packet).await;
                    assert!(journey.frames <= 5 && journey.deliveries.is_empty(), "{journey:?}");
                    assert_eq!([2, 3].map(|node| journey.guest_frames.get(&node)), [Some(&1); 2]);
                }
            }
            for node in [2, 3].into_iter().filter(|_| has_agents) {
                network.on(node, || nft::revoke_lease().unwrap());
            }
        }
    });
}

/// kube-proxy would give a tracked packet to a Pod, which would reset the connection.
#[test]
fn frames_for_an_unknown_host_pass_untracked() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = bridged_network().await;
        for family in FAMILIES {
            network.on(2, || write_table(&table_after_move(2)));
            let tracked = count_tracked_flows(&network, 2);
            let forwarded = searched_packets(family).into_iter().chain([tcp_syn(family, 2001)]);
            let from_peer = forwarded.flat_map(|packet| [0, DSCP_QUERY].map(|dscp| packet.sent_by(mac_of(1), dscp)));
            let from_other_node = tcp_ack(family, 2002).sent_by(FOREIGN_MAC, DSCP_QUERY);
            let probe = ClientPacket {
                is_probe: true,
                ttl: 63,
                ..tcp_syn(family, 2003).sent_by(mac_of(1), DSCP_QUERY)
            };

            for packet in from_peer.chain([from_other_node, probe]) {
                let journey = network.send_to_mac(2, GUEST_MAC, packet).await;
                assert_eq!((journey.frames, journey.guest_frames), (0, [(2, 1)].into()));
            }
            assert_eq!(count_tracked_flows(&network, 2), tracked);
            assert!(network.send(2, probe).await.frames > 0, "it answers a probe for itself");
        }
    });
}

/// The guest sends to the owner if the VIP is local, and to the router if it is routed.
#[test]
fn guest_is_served_through_its_host() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = bridged_network().await;
        write_tables_without_budget(&network);
        for (next_hop, port) in [(mac_of(1), 2000), (ROUTER_MAC, 2001)] {
            for family in FAMILIES {
                let syn = tcp_syn(family, port).sent_by(GUEST_MAC, 0);
                for packet in [syn, syn.accepting(0)] {
                    let journey = network.send_from_guest(2, next_hop, packet).await;
                    assert_eq!(journey.deliveries, [(4, 0)]);
                }
            }
        }
    });
}

/// kube-proxy's iptables mode drops invalid packets, so the host must track both directions or neither.
#[test]
fn guest_gets_the_owners_replies_with_and_without_dsr() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = bridged_network().await;
        network.on(2, || run_nft(DROP_INVALID_RULES));

        for (pods, port) in [(&[4][..], 2000), (&[], 2001)] {
            network.on(2, || write_table(&table_of_node(2, &NODES, pods)));
            for family in FAMILIES {
                let syn = tcp_syn(family, port).sent_by(GUEST_MAC, 0);
                let journey = network.send_from_guest(2, mac_of(1), syn).await;
                assert_eq!(journey.deliveries, [(1, 0)], "{pods:?}");

                let reply = ClientPacket {
                    is_reply: true,
                    kind: SYN | ACK,
                    ..syn.sent_by(mac_of(1), 0)
                };
                let journey = network.send_to_mac(2, GUEST_MAC, reply).await;
                assert_eq!(journey.guest_frames, [(2, 1)].into(), "{pods:?}");
            }
        }
    });
}

/// Sends the owner's reply to a guest's packet into node 2's bridge. Returns whether it reaches the guest.
async fn is_reply_delivered(network: &TestNetwork, request: ClientPacket) -> bool {
    let (kind, sequence, ack_number) = match request.kind {
        SYN => (SYN | ACK, 0, request.sequence + 1),
        kind => (kind, request.ack_number, request.sequence),
    };
    let reply = ClientPacket {
        is_reply: true,
        kind,
        sequence,
        ack_number,
        ..request.sent_by(mac_of(1), 0)
    };
    network.send_to_mac(2, GUEST_MAC, reply).await.guest_frames == [(2, 1)].into()
}

#[test]
fn stateful_firewall_admits_only_replies_to_a_guest() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = bridged_network().await;
        network.on(2, || {
            run_nft(DROP_INVALID_RULES);
            run_nft(STATEFUL_RULES);
            run_nft(
                "table inet source { chain outgoing { type nat hook postrouting priority srcnat ; masquerade ; } ; }",
            );
        });

        for (pods, port) in [(&[4][..], 2000), (&[], 2001)] {
            network.on(2, || write_table(&table_of_node(2, &NODES, pods)));
            for family in FAMILIES {
                let syn = tcp_syn(family, port);
                for packet in [syn, syn.accepting(0), dns_query(family, port)] {
                    let journey = network
                        .send_from_guest(2, mac_of(1), packet.sent_by(GUEST_MAC, 0))
                        .await;
                    assert_eq!(journey.deliveries, [(1, 0)], "{packet:?}");
                    assert!(is_reply_delivered(&network, packet).await, "{packet:?}");
                    assert!(!is_reply_delivered(&network, ClientPacket { port: 3000, ..packet }).await);
                }
            }
        }
    });
}

/// The owner may be a guest whose peers reply directly, and a guest may be served by its own host.
#[test]
fn flow_crosses_a_bridge_in_one_direction() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = bridged_network().await;
        network.on(2, || {
            run_nft(DROP_INVALID_RULES);
            write_table(&table_after_move(2));
        });
        for family in FAMILIES {
            let syn = tcp_syn(family, 2000).sent_by(GUEST_MAC, 0);
            for packet in [syn, syn.accepting(0)] {
                assert_eq!(network.send_from_guest(2, mac_of(1), packet).await.deliveries, [(1, 0)]);
            }
            assert!(is_reply_delivered(&network, tcp_syn(family, 2001)).await);
        }
    });
}

/// Node 1 has died, and the switch floods the clients' packets until node 2 has announced the VIPs.
#[test]
fn flooded_client_packets_leave_no_trace_on_the_next_owner() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let mut network = bridged_network().await;
        write_tables_without_budget(&network);
        network.dead_nodes.insert(1);
        network.add_vips(2);

        for family in FAMILIES {
            let (syn, open) = (tcp_syn(family, 2000), tcp_syn(family, 1000).accepting(0));
            for packet in [open, syn, open] {
                let journey = network.send_to_mac(2, mac_of(1), packet).await;
                assert_eq!((journey.frames, journey.guest_frames), (0, [(2, 1)].into()));
            }
            for packet in [open, syn] {
                assert_eq!(network.send(2, packet).await.deliveries, [(4, 0)]);
            }
        }
    });
}

/// kube-proxy drops these Services' new flows unless it has translated them.
#[test]
fn guests_flows_stay_untracked_if_kube_proxy_would_drop_them() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = bridged_network().await;
        let changes: [fn(&mut DesiredTable); 2] = [
            |table| table.backends.is_remote_only = true,
            |table| table.backends.is_restricted = true,
        ];
        for (change, port) in changes.into_iter().zip(2000..) {
            network.on(2, || {
                run_nft("table inet proxy { chain forward { type filter hook forward priority 0 ; ct state new drop ; } ; }");
                write_table(&table_after_move(2).with(change));
            });
            for family in FAMILIES {
                let syn = tcp_syn(family, port).sent_by(GUEST_MAC, 0);
                assert_eq!(network.send_from_guest(2, mac_of(1), syn).await.deliveries, [(1, 0)]);
            }
        }
    });
}

/// The switch floods a frame for a dead peer back to its sender's other NIC. With ARP flux, the frame's destination is
/// a MAC address that the peer hasn't published.
#[test]
fn own_frame_on_a_second_bridge_is_not_forwarded_again() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = TestNetwork::new();
        let second_nic = network.host(1).add_bridge(0xb1);
        network.on(1, || write_table(&table_after_move(1)));

        for destination in [mac_of(4), FOREIGN_MAC] {
            for packet in FAMILIES.into_iter().flat_map(searched_packets) {
                let flooded = packet.sent_by(mac_of(1), 0).to_frame(destination);
                network.transmit(second_nic, &flooded).await;
                let frames: Vec<_> = network.flush().await.into_iter().map(|(_, frame)| frame).collect();
                assert_eq!(frames, [flooded], "only the bridge's guest gets it");
            }
        }

        // Conntrack would find the node's own reply to that guest invalid.
        network.on(1, || run_nft(DROP_INVALID_RULES));
        for family in FAMILIES {
            let reply = ClientPacket {
                is_reply: true,
                kind: SYN | ACK,
                ..tcp_syn(family, 2001).sent_by(mac_of(1), 0)
            };
            network.transmit(second_nic, &reply.to_frame(GUEST_MAC)).await;
            assert_eq!(network.flush().await.len(), 1);
        }
    });
}

/// kube-proxy's iptables mode drops invalid packets, and the host sees only one direction of a guest node's flows.
#[test]
fn host_passes_the_replies_of_a_peer_but_no_probe_of_another_cluster() {
    if !has_bridge_netfilter() {
        return;
    }
    in_namespace(async || {
        let network = bridged_network().await;
        network.on(2, || {
            run_nft(DROP_INVALID_RULES);
            // As if the bridge had no node IP.
            write_table(&table_after_move(2).with(|table| table.nodes.links.clear()));
        });

        for family in FAMILIES {
            let reply = ClientPacket {
                is_reply: true,
                kind: SYN | ACK,
                ..tcp_syn(family, 2000).sent_by(mac_of(3), 0)
            };
            assert_eq!(network.send_from_guest(2, ROUTER_MAC, reply).await.frames, 1);

            let probe = ClientPacket {
                is_probe: true,
                destination_port: 81,
                ..tcp_syn(family, 2001).sent_by(FOREIGN_MAC, DSCP_QUERY)
            };
            let journey = network.send_to_mac(2, GUEST_MAC, probe).await;
            assert!(journey.frames == 0 && journey.guest_frames.is_empty(), "{journey:?}");
        }
    });
}

/// Node 4's bridge gets a new address, and its port keeps the old one. With a routed VIP, the node has the VIP itself.
#[test]
fn new_bridge_address_resets_no_connection() {
    if !has_bridge_netfilter() {
        return;
    }
    for (is_routed, has_agent) in [(false, true), (false, false), (true, true), (true, false)] {
        in_namespace(async move || {
            let network = bridged_network().await;
            if is_routed {
                network.add_vips(4);
            }
            let outdated = network.on(4, || table_after_move(4));
            network.on(4, || {
                ip(&format!("link set eth0 address {}", mac_text(NEW_MAC[5])));
                run_ip_batch(&[1, ROUTER].map(neighbor_commands).concat());
                write_table(&outdated);
            });

            let forward = async |mac| {
                let mut journeys = Vec::new();
                for family in FAMILIES {
                    let packet = tcp_syn(family, 1000).accepting(0).sent_by(mac_of(1), 0);
                    let journey = network.send_to_mac(4, mac, packet).await;
                    journeys.push((journey.frames, journey.deliveries));
                }
                journeys
            };
            let delivered = vec![(1, vec![(4, 0)]); 2];
            assert_eq!(forward(mac_of(4)).await, delivered);

            if has_agent {
                let unanswered = vec![(0, vec![]); 2];
                assert_eq!(forward(NEW_MAC).await, unanswered, "the agent hasn't reacted yet");
                network.on(4, || {
                    apply_table(&table_after_move(4), Some(&outdated), MINUTE).unwrap();
                });
            } else {
                network.on(4, || nft::revoke_lease().unwrap());
            }
            assert_eq!(forward(NEW_MAC).await, delivered);
            assert_eq!(forward(mac_of(4)).await, delivered);
        });
    }
}
