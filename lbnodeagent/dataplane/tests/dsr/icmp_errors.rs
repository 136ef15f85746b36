//! ICMP errors follow the flow that they are about.

use super::*;

#[test]
fn icmp_errors_reach_serving_node() {
    in_namespace(async || {
        let node = TestNode::new();
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|address| UdpSocket::bind(address).unwrap());
        write_table(&table_with_pods(&[2]));
        for (family, socket) in FAMILIES.into_iter().zip(&sockets) {
            node.count_next_hops([
                tcp_syn(family, 7001),
                tcp_ack(family, 7001),
                quic_datagram(family, 7001, 0xc3),
            ])
            .await;
            for packet in [tcp_ack(family, 7001), quic_datagram(family, 7001, 0x43)] {
                let error = icmp_too_big(packet);
                let kind = error.kind;
                assert_eq!(node.exchange(error).await, [(PEER_MACS[1], 0, kind)], "{family:?}");

                // Next hops are chosen by the router's address, so the error may come to a node that never saw the
                // connection.
                let error = icmp_too_big(ClientPacket { port: 7002, ..packet });
                assert_eq!(node.exchange(error).await, [(PEER_MACS[0], 0, kind)]);
                assert_eq!(
                    node.exchange(error.sent_by(PEER_MACS[0], DSCP_RETURN)).await,
                    [(PEER_MACS[1], 0, kind)]
                );
                assert_eq!(
                    node.exchange(error.sent_by(PEER_MACS[1], DSCP_RETURN)).await,
                    [],
                    "it does not go in circles"
                );
                assert_eq!(
                    node.exchange(error.sent_by(PEER_MACS[0], 0)).await,
                    [(PEER_MACS[0], DSCP_RETURN, kind)]
                );
            }

            // This node has the connection: its kernel applies an error that a peer passes on.
            let tracked = ClientPacket {
                client: 0x301,
                ..quic_datagram(family, 7004, 0xc3)
            };
            assert_eq!(node.exchange(tracked.sent_by(PEER_MACS[0], 0)).await, []);
            let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
            socket.send_to(b"\x43", client).unwrap();
            assert_eq!(node.wait_for_sent().await, [(ROUTER_MAC, 0, 0x43)]);
            let route = || {
                ip(&format!(
                    "route get {} from {}",
                    client.ip(),
                    socket.local_addr().unwrap().ip()
                ))
            };
            assert!(!route().contains("mtu 1400"));
            assert_eq!(node.exchange(icmp_too_big(tracked).sent_by(PEER_MACS[0], 0)).await, []);
            assert!(route().contains("mtu 1400"), "{family:?}: {}", route());
        }
    });
}
