//! A Pod that does not reply is no evidence against forwarding, but a network that loses packets still is.

use std::net::{SocketAddr, TcpStream};

use super::*;

/// Longer than a reply shows that a VIP's Pods are responsive.
const ANSWER_MEMORY: Duration = Duration::from_millis(3_200);
const RECEIPT: (Mac, u8, u8) = (PEER_MACS[0], DSCP_HERE, SYN);
const ANSWER: (Mac, u8, u8) = (ROUTER_MAC, 0, SYN | ACK);

/// A server whose accept queue is full, so that the kernel drops SYNs.
struct HungServer {
    listener: socket2::Socket,
    _queued: TcpStream,
}

impl HungServer {
    fn new(vip: &str) -> Self {
        let address = SocketAddr::new(address(vip), 80);
        let listener = socket2::Socket::from(TcpListener::bind(address).unwrap());
        listener.listen(0).unwrap();
        Self {
            listener,
            _queued: TcpStream::connect(address).unwrap(),
        }
    }

    fn recover(&self) {
        self.listener.listen(100).unwrap();
    }
}

fn forwarded_syn(family: Family, port: u16) -> ClientPacket {
    tcp_syn(family, port).sent_by(PEER_MACS[0], 0)
}

/// Sends the node a SYN, and the first peer's receipt for it. Returns where the SYN went.
async fn send_with_receipt(node: &TestNode, syn: ClientPacket) -> Mac {
    let next_hop = node.next_hop(syn).await;
    assert_eq!(node.exchange(syn.sent_by(PEER_MACS[0], DSCP_HERE)).await, []);
    next_hop
}

#[test]
fn peer_sends_receipts_until_its_pod_answers() {
    in_namespace(async || {
        let node = TestNode::new();
        let servers = VIPS.map(HungServer::new);
        write_table(&table_with_pods(&[0, 1]).in_auto_mode());

        for (family, server) in FAMILIES.into_iter().zip(&servers) {
            let exchange = |port| node.exchange(forwarded_syn(family, port));
            assert_eq!(exchange(1001).await, []);
            assert_eq!(exchange(1001).await, [RECEIPT], "a repeated SYN");
            assert_eq!(
                exchange(1002).await,
                [RECEIPT],
                "the next client may not repeat its SYN"
            );

            server.recover();
            assert_eq!(exchange(1001).await, [RECEIPT, ANSWER], "the Pod still gets the SYN");
            assert_eq!(exchange(1001).await, [ANSWER], "a lost answer is a network fault");
            assert_eq!(exchange(1003).await, [ANSWER]);
        }
    });
}

#[test]
fn answers_to_other_clients_hide_no_hung_pod() {
    in_namespace(async || {
        let node = TestNode::new();
        let _servers = VIPS.map(HungServer::new);
        let _healthy = VIPS.map(|vip| TcpListener::bind((address(vip), 81)).unwrap());
        write_table(&table_with_pods(&[0, 1]).in_auto_mode());

        for (family, vip) in FAMILIES.into_iter().zip(VIPS) {
            assert_eq!(node.exchange(forwarded_syn(family, 1001)).await, []);
            TcpStream::connect((address(vip), 81)).unwrap();
            assert_eq!(node.exchange(forwarded_syn(family, 1002)).await, [RECEIPT]);
        }
    });
}

#[test]
fn forced_forwarding_needs_no_receipts() {
    in_namespace(async || {
        let node = TestNode::new();
        let _servers = VIPS.map(HungServer::new);
        write_table(&table_with_pods(&[1]));
        for family in FAMILIES {
            for port in [1001, 1001, 1002] {
                assert_eq!(node.exchange(forwarded_syn(family, port)).await, []);
            }
            assert_eq!(node.count_next_hops([tcp_syn(family, 1003); 3]).await, [0, 3, 0]);
        }
        assert!(!run_nft("list set ip purelb-flows fallbacks").contains("expires"));
    });
}

#[test]
fn peer_sends_no_receipt_for_its_own_fault() {
    in_namespace(async || {
        let node = TestNode::new();
        let _listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        write_table(&table_with_pods(&[0, 1]).in_auto_mode());
        let check_silent = async |first_port| {
            for family in FAMILIES {
                for port in [first_port, first_port, first_port + 1] {
                    assert_eq!(node.exchange(forwarded_syn(family, port)).await, [], "{port}");
                }
            }
        };

        for (hook, port) in [("input", 1000), ("output", 2000)] {
            let chain = format!("type filter hook {hook} priority 0 ; meta l4proto tcp drop ;");
            run_nft(&format!("table inet host {{ chain wall {{ {chain} }} ; }}"));
            check_silent(port).await;
            run_nft("delete table inet host");
        }

        tokio::time::sleep(ANSWER_MEMORY).await;
        ip("route add blackhole 192.0.0.0/16");
        ip("route add blackhole 2001:db8:1::/64");
        check_silent(3000).await;
    });
}

#[test]
fn receipt_keeps_client_forwarded_and_uncounted() {
    in_namespace(async || {
        let node = TestNode::new();
        let listeners = ["10.200.0.1:80", "[fd00:200::1]:80"].map(|address| TcpListener::bind(address).unwrap());
        // They stay open, so that the node sends no FIN.
        let mut streams = Vec::new();
        for (family, listener) in FAMILIES.into_iter().zip(&listeners) {
            prove_first_peer(&node, family).await;
            let [rescued, late, later] = [1001, 1002, 1003].map(|port| tcp_syn(family, port));
            for syn in [rescued, late] {
                assert_eq!(node.next_hop(syn).await, PEER_MACS[0]);
                assert_eq!(send_with_receipt(&node, syn).await, PEER_MACS[0]);
            }

            node.send(rescued.accepting(node.answer_sequence(rescued).await)).await;
            streams.push(listener.accept().unwrap());
            let peer_sequence = node.answer_sequence(late).await.wrapping_add(1 << 30);
            assert_eq!(node.next_hop(late.accepting(peer_sequence)).await, PEER_MACS[0]);

            prove_first_peer(&node, family).await;
            assert_eq!(node.next_hop(later).await, PEER_MACS[0]);
        }
        assert_eq!(counter_total(FlowCounter::Rescued), 0);
    });
}

#[test]
fn receipt_keeps_affinity_and_vip_of_owner_without_pod() {
    in_namespace(async || {
        let node = TestNode::new();
        let sticky = |pods| {
            let table = table_with_pods(pods).in_auto_mode().remote_only();
            table.with(|desired| desired.backends.is_sticky = true)
        };
        for family in FAMILIES {
            write_table(&sticky(&[1]));
            assert_eq!(node.next_hop(tcp_syn(family, 1001)).await, PEER_MACS[0]);

            // Only the remembered choice leads to the first peer now.
            write_table(&sticky(&[2]));
            for port in [1001, 1001, 1001, 1002] {
                assert_eq!(send_with_receipt(&node, tcp_syn(family, port)).await, PEER_MACS[0]);
            }
        }
        assert_eq!(counter_total(FlowCounter::Unanswered), 0);
    });
}

#[test]
fn receipt_ends_sample() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]).in_auto_mode());
        for port in 2_000..2_300 {
            let syn = tcp_syn(Family::V4, port);
            if node.next_hop(syn).await == PEER_MACS[0] {
                assert_eq!(node.exchange(syn.sent_by(PEER_MACS[0], DSCP_HERE)).await, []);
            }
        }

        let samples = counter_total(FlowCounter::Sampled);
        assert!(samples > 1, "the client stays counted");
        assert_eq!(counter_total(FlowCounter::SampledDelivered), samples);
    });
}

/// A peer returns connections while its kube-proxy doesn't know a new Pod yet.
#[test]
fn returned_sample_is_no_failure() {
    in_namespace(async || {
        let node = TestNode::new();
        write_table(&table_with_pods(&[1]).in_auto_mode());
        for port in 2_000..2_300 {
            let syn = tcp_syn(Family::V4, port);
            if node.next_hop(syn).await == PEER_MACS[0] {
                node.exchange(syn.sent_by(PEER_MACS[0], DSCP_RETURN)).await;
            }
        }

        let samples = counter_total(FlowCounter::Sampled);
        assert!(samples > 1, "the client stays counted");
        assert_eq!(counter_total(FlowCounter::SampledDelivered), samples);
    });
}

/// Nothing listens on the VIP itself, so a reset shows that the table has left the choice to kube-proxy.
#[test]
fn clients_in_fallback_are_left_to_kube_proxy() {
    in_namespace(async || {
        let node = TestNode::new();
        let (desired, _pods) = table_with_local_pods();
        write_table(&desired.in_auto_mode());
        assert_eq!(reaches_local_pod(&node, 1000).await, [true; 2]);

        for (set, port) in [("fallbacks", 1001), ("counted", 1002)] {
            run_nft(&format!("add element ip purelb-flows {set} {{ 192.0.2.1 }}"));
            assert_eq!(reaches_local_pod(&node, port).await, [false, true], "{set}");
            run_nft(&format!("flush set ip purelb-flows {set}"));
        }
    });
}

#[test]
fn quic_relies_on_last_handshake_until_one_fails() {
    in_namespace(async || {
        let node = TestNode::new();
        for family in FAMILIES {
            prove_first_peer(&node, family).await;
        }
        tokio::time::sleep(Duration::from_millis(5_200)).await;

        for family in FAMILIES {
            assert_eq!(node.next_hop(quic_datagram(family, 1001, 0xc3)).await, PEER_MACS[0]);

            let failing = tcp_syn(family, 1002).of_client(0x301);
            assert_eq!(node.count_next_hops([failing; 2]).await, [0, 2, 0]);
            assert_eq!(node.next_hop(quic_datagram(family, 1003, 0xc3)).await, ROUTER_MAC);
        }
    });
}
