//! Evidence about the hops to peers, and about the node's firewall.

use super::*;

/// Routes a connection of each family to a Pod on a peer, and has the firewall drop another. Returns how many were
/// counted before and after the firewall.
async fn count_around_firewall(node: &TestNode, desired: &DesiredTable, port: u16) -> [u64; 2] {
    for sysctl in ["ipv4/conf/all/forwarding", "ipv6/conf/all/forwarding"] {
        std::fs::write(format!("/proc/sys/net/{sysctl}"), "1").unwrap();
    }
    run_nft(
        "table inet host { \
         chain proxy { type nat hook prerouting priority dstnat ; dnat ip to 10.31.0.2 ; dnat ip6 to 2001:db8::2 ; } ; \
         chain wall { type filter hook forward priority 0 ; tcp sport 999 drop ; } ; }",
    );
    write_table(desired);

    for family in FAMILIES {
        node.send(tcp_syn(family, 999)).await;
        assert!(
            node.exchange(tcp_syn(family, port))
                .await
                .contains(&(PEER_MACS[0], 0, SYN))
        );
    }
    [FlowCounter::BeforeFirewall, FlowCounter::AfterFirewall].map(counter_total)
}

#[test]
fn clients_of_services_are_firewall_evidence() {
    in_namespace(async || {
        let node = TestNode::new();
        assert_eq!(count_around_firewall(&node, &table_with_pods(&[]), 1001).await, [4, 2]);
    });
}

#[test]
fn other_connections_are_no_firewall_evidence() {
    in_namespace(async || {
        let node = TestNode::new();
        let other_vips = table_with_pods(&[]).with(|desired| {
            desired.vips = ["10.200.0.2", "fd00:200::2"]
                .map(address)
                .into_iter()
                .zip(desired.vips.values().cloned())
                .collect();
        });
        assert_eq!(count_around_firewall(&node, &other_vips, 1001).await, [0, 0]);

        let from_container = table_with_pods(&[]).with(|desired| desired.nodes.links.clear());
        assert_eq!(count_around_firewall(&node, &from_container, 1002).await, [0, 0]);
    });
}

/// The test is the peer: it returns the packets with the flags that `passes` accepts, with this DSCP.
async fn probe_with(node: &TestNode, family: Family, dscp: u8, passes: fn(u8) -> bool) -> Result<(), ProbeFault> {
    let desired = table_with_pods(&[1]);
    let link = *desired.nodes.links.first().unwrap();
    let probe = HopProbe {
        hop: PeerHop::new(link, &desired.nodes.peers[0], family),
        target: (address(VIPS[usize::from(family == Family::V6)]), 80).into(),
    };

    let echo = async {
        loop {
            for mut frame in node.tap.frames(node.far_ifindex, |frame| frame[..6] == PEER_MACS[0]) {
                let (_, signal, flags) = summarize_frame(&frame);
                assert_eq!(signal, DSCP_QUERY);
                frame.splice(..12, [node.mac, PEER_MACS[0]].concat());
                if family == Family::V4 {
                    (frame[15], frame[22], frame[24], frame[25]) = (dscp << 2, frame[22] - 1, 0, 0);
                    let sum = checksum(&[&frame[14..34]]);
                    frame.splice(24..26, sum);
                } else {
                    (frame[14], frame[15], frame[21]) = (0x60 | dscp >> 2, (dscp & 3) << 6, frame[21] - 1);
                }
                if passes(flags) {
                    node.announcer.send(node.far_ifindex, &frame).await.unwrap();
                }
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let probes = [probe];
    tokio::select! {
        biased;
        () = echo => unreachable!(),
        results = hop_probe::run_probes(&node.announcer, &probes) => results.unwrap()[0].1,
    }
}

#[test]
fn hop_probe_classifies_faults() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]));
        for family in FAMILIES {
            assert_eq!(probe_with(&node, family, DSCP_NOT_HERE, |_| true).await, Ok(()));
            assert_eq!(
                probe_with(&node, family, DSCP_NOT_HERE, |_| false).await,
                Err(ProbeFault::Dropped)
            );
            let only_syn = probe_with(&node, family, DSCP_NOT_HERE, |flags| flags == SYN).await;
            assert_eq!(only_syn, Err(ProbeFault::StatefulFirewall));
            assert_eq!(
                probe_with(&node, family, 0, |_| true).await,
                Err(ProbeFault::DscpRewritten)
            );
        }
    });
}
