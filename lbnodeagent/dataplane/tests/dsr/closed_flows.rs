//! The table forgets closed connections, and keeps those that only look closed.

use std::io::Write;
use std::process::Stdio;

use dataplane::dsr::sets::CLOSING_FLOW_TIMEOUT;

use super::*;

const FIN: u8 = 0x01;

fn segment(family: Family, port: u16, kind: u8) -> ClientPacket {
    ClientPacket {
        kind,
        ..tcp_ack(family, port)
    }
}

#[test]
fn closed_connections_are_forgotten_and_live_ones_survive_a_pod_change() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]));
        let closed: [(u16, &[u8]); 5] = [
            (51_001, &[SYN, ACK, FIN | ACK, ACK]),
            (51_002, &[SYN, ACK, FIN | ACK]),
            (51_003, &[SYN, ACK, RST]),
            (51_004, &[SYN, RST]),
            (51_005, &[SYN, FIN | ACK]),
        ];
        // A half-closed connection, and one with a stray reset.
        let live: [(u16, &[u8]); 2] = [(52_001, &[SYN, ACK, FIN | ACK]), (52_002, &[SYN, ACK, RST])];
        for (port, flags) in closed.into_iter().chain(live) {
            let packets = FAMILIES.map(|family| flags.iter().map(move |kind| segment(family, port, *kind)));
            let next_hops = node.count_next_hops(packets.into_iter().flatten()).await;
            assert_eq!(next_hops, [0, 2 * flags.len(), 0]);
        }

        write_table(&table_with_pods(&[2]));
        for _ in 0..9 {
            tokio::time::sleep(CLOSING_FLOW_TIMEOUT / 8).await;
            let acks = FAMILIES.map(|family| live.map(|(port, _)| tcp_ack(family, port)));
            assert_eq!(node.count_next_hops(acks.concat()).await, [0, 4, 0]);
        }
        let tables = run_nft("list ruleset");
        assert!(
            !tables.contains(" . 5100") && tables.contains(" . 52001 . "),
            "{tables}"
        );
    });
}

#[test]
fn reused_port_gets_its_new_peer() {
    in_namespace(async || {
        let node = TestNode::new();
        for family in FAMILIES {
            let connection = [SYN, ACK, ACK | PUSH, FIN | ACK, ACK].map(|kind| segment(family, 1001, kind));
            for (pods, expected) in [([1], [0, 5, 0]), ([2], [0, 0, 5])] {
                write_table(&table_with_pods(&pods));
                assert_eq!(node.count_next_hops(connection).await, expected);
            }
        }
    });
}

/// Its receiver has forgotten it, because the server took a while to respond.
#[test]
fn half_closed_connection_is_claimed() {
    in_namespace(async || {
        let node = TestNode::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        write_table(&table_with_pods(&[0, 1]));
        for family in FAMILIES {
            let syn = tcp_syn(family, 1001).sent_by(PEER_MACS[0], 0);
            let ack = syn.accepting(node.answer_sequence(syn).await);
            node.send(ack).await;
            assert_eq!(node.next_hop(ClientPacket { kind: FIN | ACK, ..ack }).await, ROUTER_MAC);

            let later = ClientPacket {
                sequence: ack.sequence + 1,
                ..ack
            };
            let answer = node.exchange(later.sent_by(PEER_MACS[0], DSCP_QUERY)).await;
            assert_eq!(answer, [(PEER_MACS[0], DSCP_HERE, ACK)]);
        }
    });
}

/// The connection was idle for minutes, and its slot now belongs to another node.
#[test]
fn fin_of_open_connection_is_claimed() {
    in_namespace(async || {
        let node = TestNode::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        write_table(&table_with_pods(&[0, 1]));
        for family in FAMILIES {
            let syn = tcp_syn(family, 1001).sent_by(PEER_MACS[0], 0);
            let ack = syn.accepting(node.answer_sequence(syn).await);
            node.send(ack).await;

            let fin = ClientPacket { kind: FIN | ACK, ..ack };
            let sent = node.exchange(fin.sent_by(PEER_MACS[0], DSCP_QUERY)).await;
            assert!(sent.contains(&(PEER_MACS[0], DSCP_HERE, FIN | ACK)), "{sent:?}");
        }
    });
}

#[test]
fn connection_keeps_its_peer_if_the_closing_map_is_full() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]));
        let connection = [SYN, ACK].map(|kind| segment(Family::V4, 1001, kind));
        assert_eq!(node.count_next_hops(connection).await, [0, 2, 0]);

        let element = |number: u32| {
            let client = std::net::Ipv4Addr::from(0xac10_0000 + number);
            format!("{client} . 1 . 10.200.0.1 . tcp . 80 timeout 10m : 0:1,\n")
        };
        let elements: String = (0..MAX_FLOWS).map(element).collect();
        let mut nft = Command::new("nft")
            .args(["-f", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let script = format!("add element ip purelb-flows closing {{ {elements} }}");
        nft.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        assert!(nft.wait().unwrap().success());

        write_table(&table_with_pods(&[2]));
        let closing = [FIN | ACK, ACK].map(|kind| segment(Family::V4, 1001, kind));
        assert_eq!(node.count_next_hops(closing).await, [0, 2, 0]);
    });
}
