//! The first packet of a flow selects its node.

use super::*;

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

/// Calico's pre-DNAT policies run at this priority, and mark the packets that they allow. The `output` chain shows
/// that the mark doesn't stay on a forwarded packet, where it could change the route.
#[test]
fn node_without_a_pod_filters_new_flows_before_it_forwards_them() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]).in_auto_mode().remote_only());
        run_nft(
            "table inet host { \
             chain allow { type filter hook prerouting priority mangle ; th sport 1000 drop ; meta mark set 0x10000 ; } ; \
             chain output { type filter hook output priority 0 ; meta mark 0x10000 drop ; } ; }",
        );

        for family in FAMILIES {
            let first_packets = |port| {
                let syn = tcp_syn(family, port);
                let [short, long] = [0x43, 0xc3].map(|header| quic_datagram(family, port, header));
                [syn, syn, dns_query(family, port), short, long, short]
            };
            for packet in first_packets(1000) {
                assert_eq!(node.exchange(packet).await, [], "{packet:?}");
            }
            assert_eq!(node.count_next_hops(first_packets(2000)).await, [0, 6, 0]);
            assert_eq!(node.next_hop(tcp_syn(family, 2000).accepting(7)).await, PEER_MACS[0]);
        }
    });
}

/// The client has learned the MAC address of a NIC on which the VIP isn't announced.
#[test]
fn second_nic_forwards_only_what_the_node_cannot_serve() {
    in_namespace(async || {
        let node = TestNode::new();
        let on_vpn = table_with_pods(&[1]).with(|table| table.nodes.links = [99].into());
        let on_second_nic = on_vpn
            .clone()
            .with(|table| table.nodes.ethernet_links = table_with_pods(&[]).nodes.links);

        for (table, port, expected) in [
            (on_second_nic.clone().in_auto_mode().remote_only(), 1001, [0, 3, 0]),
            (on_second_nic, 1002, [3, 0, 0]),
            (on_vpn.remote_only(), 1003, [3, 0, 0]),
        ] {
            write_table(&table);
            for family in FAMILIES {
                let first_packets = [
                    tcp_syn(family, port),
                    dns_query(family, port),
                    quic_datagram(family, port, 0xc3),
                ];
                assert_eq!(
                    node.count_next_hops(first_packets).await,
                    expected,
                    "{family:?}, {port}"
                );
            }
        }
        for family in FAMILIES {
            assert_eq!(node.next_hop(tcp_syn(family, 1001).accepting(7)).await, PEER_MACS[0]);
        }
    });
}
