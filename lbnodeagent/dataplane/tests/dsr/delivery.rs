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

/// Autoconfigured addresses can make peers of nodes in different racks, whose filters admit only that link's VIPs.
#[test]
fn closed_link_carries_only_the_packets_that_arrived_on_it() {
    in_namespace(async || {
        let node = TestNode::new();
        let arrival_link = nix::net::if_::if_nametoindex("eth0").unwrap();
        let other_link = arrival_link + 100;
        let table = |pod, peer_link, closed_link| {
            table_with_pods(&[pod]).with(|desired| {
                desired.backends.is_remote_only = pod != 0;
                desired.nodes.closed_links = FAMILIES.map(|family| (closed_link, family)).into();
                let addresses = &mut desired.nodes.peers[0].addresses;
                *addresses = addresses
                    .iter()
                    .map(|((_, family), ip)| ((peer_link, *family), *ip))
                    .collect();
            })
        };

        for family in FAMILIES {
            for (port, link) in [(1001, arrival_link), (1002, other_link)] {
                write_table(&table(1, link, arrival_link));
                assert_eq!(node.next_hop(dns_query(family, port)).await, PEER_MACS[0]);
            }

            // Nothing listens, so the node that serves a datagram replies with an ICMP error.
            let session = dns_query(family, 1003);
            write_table(&table(1, other_link, other_link));
            assert_eq!(node.next_hop(session).await, ROUTER_MAC);
            write_table(&table(0, other_link, other_link));
            assert_eq!(node.next_hop(session).await, ROUTER_MAC, "the Pod has moved here");
        }
    });
}
