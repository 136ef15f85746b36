//! A node serves, replies to or returns the packets of its peers.

use super::*;

#[test]
fn packets_of_peers_are_served_or_returned() {
    in_namespace(async || {
        let node = TestNode::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        let sockets = ["10.200.0.1:443", "[fd00:200::1]:443"].map(|address| UdpSocket::bind(address).unwrap());
        // A firewall against floods does not see them.
        run_nft(
            "add table inet host { chain early { type filter hook prerouting priority mangle - 1 ; ct state new tcp \
             flags ack tcp sport 2003 drop ; } ; }",
        );
        for (family, socket) in FAMILIES.into_iter().zip(&sockets) {
            // By its own table, this node would forward them. Its socket resets a connection for the numbers in these
            // segments.
            write_table(&table_with_pods(&[2]));
            let open = async |port| {
                assert_eq!(
                    node.exchange(tcp_syn(family, port).sent_by(PEER_MACS[0], 0)).await,
                    [(ROUTER_MAC, 0, SYN | ACK)]
                );
                tcp_ack(family, port).sent_by(PEER_MACS[0], 0)
            };
            assert!(is_reset(&node.exchange(open(2011).await).await), "it is served");
            assert!(is_reset(&node.exchange(open(2012).await.sent_by(ROUTER_MAC, 0)).await));

            let tracked = open(2001).await;
            let sent = node.exchange(tracked.sent_by(PEER_MACS[0], DSCP_QUERY)).await;
            assert!(sent.contains(&(PEER_MACS[0], DSCP_HERE, ACK)), "{sent:?}");
            // The connection is closed: a packet from its port may belong to another one.
            node.exchange(ClientPacket { kind: RST, ..tracked }).await;
            assert_eq!(
                node.exchange(tracked.sent_by(PEER_MACS[0], DSCP_QUERY)).await,
                [(PEER_MACS[0], DSCP_NOT_HERE, ACK)]
            );

            assert_eq!(
                node.exchange(tcp_ack(family, 2003).sent_by(PEER_MACS[0], 0)).await,
                [(PEER_MACS[0], DSCP_RETURN, ACK)]
            );
            let other = tcp_ack(family, 2002);
            assert_eq!(
                node.exchange(other.sent_by(PEER_MACS[0], DSCP_QUERY)).await,
                [(PEER_MACS[0], DSCP_NOT_HERE, ACK)]
            );
            assert_eq!(node.exchange(other.sent_by(PEER_MACS[0], DSCP_HERE)).await, []);
            assert!(
                is_reset(&node.exchange(other.sent_by(PEER_MACS[0], DSCP_NOT_HERE)).await),
                "no node tracks it"
            );
            // Signals count only from peers.
            for signal in [DSCP_QUERY, DSCP_HERE, DSCP_NOT_HERE, DSCP_RETURN] {
                assert_eq!(
                    node.exchange(other.sent_by(FOREIGN_MAC, signal)).await,
                    [(PEER_MACS[1], 0, ACK)]
                );
            }

            // A UDP flow is claimed even if it never got a reply. QUIC that begins with a short header began
            // elsewhere.
            assert_eq!(
                node.exchange(quic_datagram(family, 2004, 0xc3).sent_by(PEER_MACS[1], 0))
                    .await,
                []
            );
            assert_eq!(
                node.exchange(quic_datagram(family, 2004, 0xc3).sent_by(PEER_MACS[1], DSCP_QUERY))
                    .await,
                [(PEER_MACS[1], DSCP_HERE, 0xc3)]
            );
            (0..2).for_each(|_| _ = socket.recv_from(&mut [0; 9]).unwrap());
            assert_eq!(
                node.exchange(quic_datagram(family, 2005, 0x43).sent_by(PEER_MACS[1], 0))
                    .await,
                [(PEER_MACS[1], DSCP_RETURN, 0x43)]
            );
            assert_eq!(
                node.next_hop(dns_query(family, 2006).sent_by(PEER_MACS[1], 0)).await,
                ROUTER_MAC
            );

            write_table(&table_with_pods(&[2]).remote_only());
            assert_eq!(
                node.exchange(tcp_syn(family, 2007).sent_by(PEER_MACS[0], 0)).await,
                [(PEER_MACS[0], DSCP_RETURN, SYN)]
            );
        }
    });
}
