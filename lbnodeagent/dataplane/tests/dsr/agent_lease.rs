//! The table stops placing new flows when its agent is gone.

use super::*;

#[test]
fn table_picks_pods_only_while_lease_is_renewed() {
    in_namespace(async || {
        let node = TestNode::new();
        let (desired, _pods) = table_with_local_pods();
        run_nft("add table inet host { chain raw { type filter hook prerouting priority raw ; iif lo drop ; } ; }");
        write_table(&desired);

        for _ in 0..9 {
            tokio::time::sleep(LEASE_TIMEOUT / 8).await;
            lease::renew(&node.announcer, Family::V4);
        }
        assert_eq!(reaches_local_pod(&node, 1001).await, [true, false]);
        lease::renew(&node.announcer, Family::V6);
        assert_eq!(
            reaches_local_pod(&node, 1002).await,
            [true; 2],
            "a stalled agent has resumed"
        );

        nft::revoke_lease().unwrap();
        assert_eq!(reaches_local_pod(&node, 1003).await, [false; 2]);
        write_table(&desired);
        assert_eq!(
            reaches_local_pod(&node, 1004).await,
            [true; 2],
            "the next agent has started"
        );
    });
}

#[test]
fn table_from_release_without_lease_is_released_and_reused() {
    in_namespace(async || {
        let (desired, _pods) = table_with_local_pods();
        write_table(&desired);
        let flow = "192.0.2.1 . 1 . 10.200.0.1 . tcp . 80";
        run_nft(&format!("add element ip purelb-flows flows {{ {flow} : 0:1 }}"));
        let downgrade = || {
            run_nft("flush table ip purelb-flows");
            run_nft("delete set ip purelb-flows lease ; delete chain ip purelb-flows renew-lease");
        };

        downgrade();
        nft::revoke_lease().unwrap();
        assert!(!run_nft("list set ip purelb-flows lease").contains("expires"));

        downgrade();
        write_table(&desired);
        assert!(run_nft("list set ip purelb-flows lease").contains("ip expires"));
        assert!(run_nft("list map ip purelb-flows flows").contains(flow));
    });
}

#[test]
fn stop_and_uninstall_keep_open_flows_and_release_new_ones() {
    in_namespace(async || {
        let node = TestNode::new();
        let sticky = table_with_pods(&[1]).with(|desired| desired.backends.is_sticky = true);
        // The table, the clients' first port, and the next hops of new flows after a stop.
        for (desired, port, after_stop) in [
            (table_with_pods(&[1]), 1000, [2, 0, 0]),
            (table_with_pods(&[1]).remote_only(), 2000, [0, 2, 0]),
            (sticky, 3000, [0, 2, 0]),
        ] {
            for family in FAMILIES {
                let new_flows = |port| [tcp_syn(family, port), dns_query(family, port)];
                let ack = tcp_ack(family, port);
                let open_flows = [ack, dns_query(family, port), icmp_too_big(ack)];
                write_table(&desired);
                assert_eq!(node.count_next_hops(new_flows(port)).await, [0, 2, 0]);

                nft::revoke_lease().unwrap();
                lease::renew(&node.announcer, family);
                assert_eq!(node.count_next_hops(open_flows).await, [0, 3, 0]);
                assert_eq!(node.count_next_hops(new_flows(port + 1)).await, after_stop);

                nft::ignore_new_flows().unwrap();
                assert_eq!(node.count_next_hops(open_flows).await, [0, 3, 0]);
                assert_eq!(node.count_next_hops(new_flows(port + 2)).await, [2, 0, 0]);
                let from_peer = tcp_syn(family, port + 3).sent_by(PEER_MACS[1], 0);
                assert_eq!(node.next_hop(from_peer).await, ROUTER_MAC);
                let query = dns_query(family, port + 4).sent_by(PEER_MACS[1], DSCP_QUERY);
                assert_eq!(node.exchange(query).await, [(PEER_MACS[1], DSCP_NOT_HERE, 0x43)]);
            }
        }
        run_nft("-j list ruleset");
    });
}
