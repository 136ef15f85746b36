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

/// The node has taken over a peer's former IP, and its agent hasn't noticed yet.
#[test]
fn nothing_is_copied_to_a_peer_address_that_has_become_local() {
    in_namespace(async || {
        let node = TestNode::new();
        limit_loopback();
        let table = table_with_pods(&[1]);
        write_table(&table);
        ip("address add 10.31.0.2/16 dev eth0");
        ip("address add 2001:db8::2/64 dev eth0 nodad");

        let count_on_loopback = || {
            let links: serde_json::Value = serde_json::from_str(&ip("-j -s link show lo")).unwrap();
            links[0]["stats64"]["rx"]["packets"].as_u64().unwrap()
        };
        for (family, vip) in FAMILIES.into_iter().zip(VIPS) {
            let before = count_on_loopback();
            assert_eq!(node.exchange(tcp_syn(family, 1001)).await, []);
            assert_eq!(count_on_loopback(), before);

            let probe = HopProbe {
                hop: PeerHop::new(*table.nodes.links.first().unwrap(), &table.nodes.peers[0], family),
                target: (address(vip), 80).into(),
            };
            let results = hop_probe::run_probes(&node.announcer, &[probe]).await.unwrap();
            assert_eq!(results[0].1, Err(ProbeFault::Dropped));
            assert_eq!(count_on_loopback() - before, 6, "three attempts of two packets");
        }
    });
}

/// Only copies are kept off the loopback interface, although a program can choose the same priority.
#[test]
fn local_traffic_with_the_priority_of_copies_is_delivered() {
    in_namespace(async || {
        let _node = TestNode::new();
        write_table(&table_with_pods(&[1]));
        for local in ["127.0.0.1:0", "[::1]:0"] {
            let socket = UdpSocket::bind(local).unwrap();
            socket2::SockRef::from(&socket).set_priority(0x20).unwrap();
            socket.set_read_timeout(Some(MINUTE)).unwrap();
            socket.send_to(b"hello", socket.local_addr().unwrap()).unwrap();
            assert_eq!(socket.recv(&mut [0; 9]).unwrap(), 5);
        }
    });
}
