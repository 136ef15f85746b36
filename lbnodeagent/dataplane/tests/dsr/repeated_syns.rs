//! A client repeats its SYN, and two nodes may reply to it.

use super::*;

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
            // The socket has sent another number, so it replies with a reset.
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
