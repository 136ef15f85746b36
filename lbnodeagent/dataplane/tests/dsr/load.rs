//! Floods, full maps, and the cost of a packet.

use super::*;

/// Opens so many flows, and checks that new ones still get through.
fn overflow_flow_map(flows: u32) {
    in_namespace(async move || {
        let node = TestNode::new();
        let _socket = UdpSocket::bind("10.200.0.1:53").unwrap();
        write_table(&table_with_pods(&[1]).remote_only());
        for number in 0..flows {
            let [a, b, c, d] = number.to_be_bytes();
            let client = 0x1000 + u16::from_be_bytes([a, b]);
            node.send(ClientPacket {
                client,
                ..dns_query(Family::V4, u16::from_be_bytes([c, d]))
            })
            .await;
        }
        node.wait_for_sent().await;
        assert!(counter_total(FlowCounter::Forwarded) > u64::from(flows) * 99 / 100);
        let remembered = counter_total(FlowCounter::Forwarded) - counter_total(FlowCounter::Overflowed);
        assert_eq!(remembered, u64::from(MAX_FLOWS));

        let connect = |port| {
            [
                tcp_syn(Family::V4, port),
                tcp_ack(Family::V4, port),
                tcp_ack(Family::V4, port),
            ]
        };
        assert_eq!(node.count_next_hops(connect(1001)).await, [0, 3, 0]);
        assert_eq!(node.next_hop(dns_query(Family::V4, 1001)).await, PEER_MACS[0]);

        write_table(&table_with_pods(&[1]));
        assert_eq!(node.count_next_hops(connect(1002)).await, [0, 3, 0]);
        assert_eq!(
            node.exchange(dns_query(Family::V4, 1002)).await,
            [],
            "this node serves it"
        );
    });
}

#[test]
fn full_flow_map_fails_no_new_flow() {
    overflow_flow_map(MAX_FLOWS + 10_000);
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn measured_tenfold_overflow_fails_no_new_flow() {
    overflow_flow_map(10 * MAX_FLOWS);
}

/// A sender outside must not have nodes multiply its traffic.
#[test]
fn untracked_flood_is_rate_limited() {
    // In a second, and one packet of the largest size.
    const PACKETS_PER_SECOND: u64 = 20_000;
    const BYTES_PER_SECOND: u64 = 10_000_000;
    const BURST_BYTES: u64 = 65_536;
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[0, 1, 2]));
        for family in FAMILIES {
            for (length, count) in [(0, 60_000_u16), (1_400, 30_000)] {
                let (before, started_at) = (counter_total(FlowCounter::Answered), Instant::now());
                for port in 1_024..1_024 + count {
                    let packet = tcp_ack(family, port).sent_by(PEER_MACS[0], 0);
                    node.send(ClientPacket { length, ..packet }).await;
                }

                let returned = counter_total(FlowCounter::Answered) - before;
                let seconds = started_at.elapsed().as_secs() + 2;
                assert!(
                    returned > 0 && returned <= PACKETS_PER_SECOND * seconds,
                    "{returned} packets"
                );
                let bytes = returned * u64::try_from(length).unwrap();
                assert!(bytes <= BYTES_PER_SECOND * seconds + BURST_BYTES, "{bytes} bytes");
            }
        }

        // A busy machine sends too slowly to reach the limits.
        for (family, chain) in [
            ("ip", "return-to-sender"),
            ("ip", "answer-query"),
            ("ip6", "return-to-sender"),
            ("ip6", "answer-query"),
        ] {
            let rules = run_nft(&format!("list table {family} purelb-flows"));
            let rules = rules
                .split(&format!("chain {chain} {{"))
                .nth(1)
                .unwrap()
                .split("chain")
                .next()
                .unwrap();
            assert!(
                rules.contains(&format!("over {PACKETS_PER_SECOND}/second"))
                    && rules.contains(&format!("over {BYTES_PER_SECOND} bytes/second"))
            );
        }

        let queries = run_nft("list chain ip purelb-flows query-peer");
        assert!(
            queries.contains(&format!("over {}/second", 5 * PACKETS_PER_SECOND)),
            "{queries}"
        );

        tokio::time::sleep(Duration::from_secs(1)).await;
        node.wait_for_sent().await;
        let packet = tcp_ack(Family::V4, 1_000).sent_by(PEER_MACS[0], 0);
        assert_eq!(node.exchange(packet).await, [(PEER_MACS[0], DSCP_RETURN, ACK)]);
    });
}

/// Measures the table's cost for a packet of a local connection. The kernel receives a packet within the call that
/// sends it, so that call is timed. A noisy machine only shows that the cost is small.
#[test]
#[ignore = "a measurement: make bench-routing"]
fn measured_a_packet_of_a_local_connection() {
    const ROUNDS: usize = 31;
    const PACKETS_PER_ROUND: u32 = 20_000;
    in_namespace(async || {
        let node = TestNode::new();
        let socket = UdpSocket::bind("10.200.0.1:443").unwrap();
        // Connection tracking is there in either case, as with kube-proxy.
        run_nft("add table ip tracked");
        run_nft("add chain ip tracked prerouting { type filter hook prerouting priority 0 ; }");
        run_nft("add rule ip tracked prerouting ct state invalid drop");

        let packet = quic_datagram(Family::V4, 5001, 0xc3);
        node.send(packet).await;
        let (_, client) = socket.recv_from(&mut [0; 9]).unwrap();
        socket.send_to(b"x", client).unwrap();

        let full = table_with_pods(&[0, 1, 2]);
        let elsewhere = DesiredTable {
            vips: [(address("10.200.0.2"), full.vips[&address("10.200.0.1")].clone())].into(),
            ..full.clone()
        };

        let mut times = BTreeMap::<&str, Vec<Duration>>::new();
        for _ in 0..ROUNDS {
            for (name, desired) in [
                ("without a table", &DesiredTable::default()),
                ("to another address", &elsewhere),
                ("to the address", &full),
            ] {
                write_table(desired);
                let started_at = Instant::now();
                for _ in 0..PACKETS_PER_ROUND {
                    node.send(packet).await;
                }
                times
                    .entry(name)
                    .or_default()
                    .push(started_at.elapsed() / PACKETS_PER_ROUND);
            }
        }

        for (name, mut times) in times {
            times.sort_unstable();
            println!(
                "{name}: {:?} at the median of {ROUNDS} rounds, {:?} at best",
                times[ROUNDS / 2],
                times[0]
            );
        }
    });
}
