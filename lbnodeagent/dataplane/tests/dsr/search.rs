//! The receiver looks for the peer that tracks a flow.

use super::*;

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
fn searched_datagram_leaves_a_sticky_peer_that_has_lost_its_pod() {
    in_namespace(async || {
        let node = TestNode::new();
        let moved = |pods| {
            let table = table_with_pods(pods).remote_only();
            let table = table.with(|desired| desired.backends.is_sticky = true);
            table.with_vips(|vip| vip.has_moved = true)
        };
        let search = async |packet| {
            assert_eq!(node.exchange(packet).await, [(PEER_MACS[0], DSCP_QUERY, 0x43)]);
            node.exchange(packet.sent_by(PEER_MACS[1], DSCP_NOT_HERE)).await
        };

        for family in FAMILIES {
            write_table(&moved(&[1]));
            assert_eq!(search(dns_query(family, 1001)).await, [(PEER_MACS[0], 0, 0x43)]);

            // The peer would have to serve a `NotHere` message, and kube-proxy would drop it there.
            write_table(&moved(&[2]));
            let packet = dns_query(family, 1002);
            assert_eq!(search(packet).await, [(PEER_MACS[0], 0, 0x43)]);
            assert_eq!(
                node.exchange(packet.sent_by(PEER_MACS[0], DSCP_RETURN)).await,
                [(PEER_MACS[1], DSCP_NOT_HERE, 0x43)]
            );
            assert_eq!(search(dns_query(family, 1003)).await, [(PEER_MACS[1], 0, 0x43)]);
        }
    });
}

/// Most of these datagrams are DNS lookups, whose clients would wait for seconds.
#[test]
fn datagram_begins_its_flow_at_the_query_limit() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[]).with_vips(|vip| vip.has_moved = true));

        for (family, name) in FAMILIES.into_iter().zip(["ip", "ip6"]) {
            // No test sends fast enough to reach the real limit, so every query exceeds this one.
            let rules = run_nft(&format!("list chain {name} purelb-flows query-peer"));
            let limit = rules.lines().find(|rule| rule.contains("bytes/second")).unwrap();
            let (_, action) = limit.rsplit_once("bytes").unwrap();
            run_nft(&format!("insert rule {name} purelb-flows query-peer {action}"));

            // Nothing listens, so the node that serves the datagram replies with an ICMP error.
            assert_eq!(node.next_hop(dns_query(family, 1001)).await, ROUTER_MAC);
            let halfway = dns_query(family, 1001).sent_by(PEER_MACS[0], DSCP_NOT_HERE);
            assert_eq!(node.next_hop(halfway).await, ROUTER_MAC);

            for packet in [tcp_ack(family, 1002), quic_datagram(family, 1002, 0x43)] {
                assert_eq!(node.exchange(packet).await, [], "the wrong node would reset it");
            }
        }
        assert_eq!(counter_total(FlowCounter::RateLimited), 4);
    });
}

#[test]
fn udp_search_skips_returned_hop() {
    in_namespace(async || {
        let node = TestNode::new();
        let moved = table_with_pods(&[]).with_vips(|vip| (vip.is_owned, vip.has_moved) = (true, true));
        write_table(&moved.with(|desired| {
            let first = &desired.nodes.peers[0];
            desired.returned = first
                .addresses
                .keys()
                .map(|(link, family)| PeerHop::new(*link, first, *family))
                .collect();
        }));

        for family in FAMILIES {
            assert_eq!(node.next_hop(dns_query(family, 1001)).await, PEER_MACS[1]);
        }
    });
}

/// An upload has many packets in flight when it moves, and the peer confirms each of them.
#[test]
fn many_replies_about_one_flow_overflow_nothing() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]));
        for family in FAMILIES {
            let packet = tcp_ack(family, 1001);
            for (returning, tracking) in [(PEER_MACS[0], PEER_MACS[1]), (PEER_MACS[1], PEER_MACS[0])] {
                node.exchange(packet.sent_by(returning, DSCP_RETURN)).await;
                for _ in 0..4 {
                    for _ in 0..50 {
                        node.send(packet.sent_by(tracking, DSCP_HERE)).await;
                    }
                    assert_eq!(node.wait_for_sent().await, []);
                }
                assert_eq!(counter_total(FlowCounter::Overflowed), 0);
                assert_eq!(node.exchange(packet).await, [(tracking, 0, ACK)]);
            }
        }
    });
}
