//! Packets reach local Pods, and copies for peers pass IPVS.

use super::*;

/// Counters stand at the two priorities of IPVS, and after them. `make vm` has real IPVS.
#[test]
fn copies_are_hidden_from_ipvs_and_restored() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[2]));

        for (family, name, vip) in [(Family::V4, "ip", VIPS[0]), (Family::V6, "ip6", VIPS[1])] {
            let chains = [("replies", -99, 0), ("requests", -98, 0), ("later", 0, 2)];
            for (chain, priority, _) in chains {
                run_nft(&format!(
                    "-- table {name} ipvs {{ chain {chain} {{ type filter hook output priority {priority}; \
                     {name} daddr {vip} meta l4proto {{ tcp, udp }} counter; }}; }}"
                ));
            }

            for packet in [tcp_syn(family, 1001), dns_query(family, 1002)] {
                let tap = FrameCapture::open();
                assert_eq!(node.next_hop(packet).await, PEER_MACS[1]);
                let copy = tap
                    .frames(node.far_ifindex, |frame| frame[..6] == PEER_MACS[1])
                    .remove(0);
                // The TTL and the checksum of IPv4 come earlier.
                assert_eq!(copy[26..], packet.to_frame(node.mac)[26..]);
                assert!(family == Family::V6 || checksum(&[&copy[14..34]]) == [0, 0]);
            }

            for (chain, _, packets) in chains {
                let text = run_nft(&format!("list chain {name} ipvs {chain}"));
                assert!(text.contains(&format!("packets {packets} ")), "{text}");
            }
        }
    });
}

#[test]
fn new_connections_go_to_local_pods() {
    in_namespace(async || {
        let node = TestNode::new();
        let (mut desired, _pods) = table_with_local_pods();

        for family in FAMILIES {
            write_table(&desired.clone().with(|desired| desired.nodes.links.clear()));
            assert!(
                is_reset(&node.exchange(tcp_syn(family, 1001)).await),
                "connections of Pods are kube-proxy's"
            );
            write_table(&desired);
            for packet in [tcp_syn(family, 1002), tcp_syn(family, 1003).sent_by(PEER_MACS[0], 0)] {
                assert_eq!(node.exchange(packet).await, [(ROUTER_MAC, 0, SYN | ACK)], "{family:?}");
            }
        }

        // Without evidence, UDP is kube-proxy's: nothing listens at the VIP.
        let _pod = UdpSocket::bind("10.244.1.2:8080").unwrap();
        desired.vips.get_mut(&address(VIPS[0])).unwrap().ports[1].local_pods = [(address("10.244.1.2"), 8080)].into();
        write_table(&desired.clone().in_auto_mode());
        assert_eq!(node.next_hop(quic_datagram(Family::V4, 1004, 0xc3)).await, ROUTER_MAC);
        write_table(&table_with_pods(&[1]));
        node.count_next_hops([tcp_syn(Family::V4, 1005), tcp_ack(Family::V4, 1005)])
            .await;
        write_table(&desired.in_auto_mode());
        assert_eq!(node.exchange(quic_datagram(Family::V4, 1006, 0xc3)).await, []);
        run_nft("-j list ruleset");
    });
}
