//! A trusted peer takes a burst of connections when its trial begins.

use super::*;

/// Longer than a hop stays proven, and than a trial lasts.
const PAUSE: Duration = Duration::from_millis(5_300);

/// Opens `count` connections at once from one client, and returns how many are forwarded in each family, apart from
/// random samples.
async fn open_pool(node: &TestNode, client: u16, count: u16) -> [usize; 2] {
    let mut forwarded = [0; 2];
    for (family, forwarded) in FAMILIES.into_iter().zip(&mut forwarded) {
        let totals = || counter_total(FlowCounter::Forwarded) - counter_total(FlowCounter::Sampled);
        let before = totals();
        for port in 2_000..2_000 + count {
            node.send(tcp_syn(family, port).of_client(client)).await;
        }
        node.wait_for_sent().await;
        *forwarded = usize::try_from(totals() - before).unwrap();
    }
    forwarded
}

/// Waits with a running agent.
async fn idle(node: &TestNode, time: Duration) {
    tokio::time::sleep(time).await;
    for family in FAMILIES {
        lease::renew(&node.announcer, family);
    }
}

async fn trusted_idle_node() -> TestNode {
    let node = TestNode::new();
    for family in FAMILIES {
        prove_first_peer(&node, family).await;
    }
    idle(&node, PAUSE).await;
    node
}

#[test]
fn trusted_peer_takes_sixteen_connections_after_each_pause() {
    in_namespace(async || {
        let node = trusted_idle_node().await;
        assert_eq!(open_pool(&node, 0x301, 30).await, [16; 2]);

        for family in FAMILIES {
            let ack = tcp_syn(family, 2_015).of_client(0x301).accepting(7);
            assert_eq!(node.next_hop(ack).await, PEER_MACS[0]);
        }
        idle(&node, PAUSE).await;
        assert_eq!(open_pool(&node, 0x302, 30).await, [16; 2]);
    });
}

#[test]
fn peer_without_a_completed_connection_gets_no_burst() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]).in_auto_mode());
        assert_eq!(open_pool(&node, 0x301, 10).await, [1; 2]);
    });
}

/// No client retransmits, as if the Pod refused the connections. The peer therefore stays trusted.
#[test]
fn burst_without_a_completed_connection_is_not_repeated() {
    in_namespace(async || {
        let node = trusted_idle_node().await;
        assert_eq!(open_pool(&node, 0x301, 5).await, [5; 2]);

        idle(&node, PAUSE / 4).await;
        assert_eq!(open_pool(&node, 0x302, 5).await, [0; 2], "the trial goes on");
        idle(&node, PAUSE).await;
        assert_eq!(open_pool(&node, 0x303, 5).await, [1; 2]);
    });
}

#[test]
fn port_scan_leaves_the_burst_for_the_next_trial() {
    in_namespace(async || {
        let node = trusted_idle_node().await;
        assert_eq!(open_pool(&node, 0x301, 1).await, [1; 2]);
        idle(&node, PAUSE).await;
        assert_eq!(open_pool(&node, 0x302, 10).await, [10; 2]);
    });
}

#[test]
fn port_scan_leaves_the_burst_for_the_rest_of_its_trial() {
    in_namespace(async || {
        let node = trusted_idle_node().await;
        assert_eq!(open_pool(&node, 0x301, 1).await, [1; 2]);
        idle(&node, PAUSE / 4).await;
        assert_eq!(open_pool(&node, 0x302, 10).await, [10; 2]);
    });
}

#[test]
fn burst_into_a_broken_return_path_is_served_locally_and_ends_the_trust() {
    in_namespace(async || {
        let node = trusted_idle_node().await;
        let listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        // They stay open, so that the node sends no FIN.
        let mut streams = Vec::new();

        for (family, listener) in FAMILIES.into_iter().zip(&listeners) {
            let syns: Vec<_> = (2_000..2_010).map(|port| tcp_syn(family, port)).collect();
            for syn in syns.repeat(2) {
                node.send(syn).await;
            }
            assert_eq!(node.wait_for_sent().await, [(PEER_MACS[0], 0, SYN); 20]);

            for syn in syns {
                node.send(syn.accepting(node.answer_sequence(syn).await)).await;
                streams.push(listener.accept().unwrap());
            }
        }
        assert_eq!(counter_total(FlowCounter::Rescued), 2, "a client counts once");

        idle(&node, PAUSE).await;
        assert_eq!(open_pool(&node, 0x302, 10).await, [1; 2]);
    });
}
