//! The receiver serves most connections itself while their hop is on trial. A scanner can keep a hop on trial forever.

use super::stopped_syns::{network_with, serving_nodes};
use super::*;

/// Enough that some are held, although a random one in eight is forwarded.
const CLIENTS: std::ops::Range<u16> = 0x301..0x30d;

/// Takes the hop's trial with a SYN that is never followed up, and returns a SYN from each of the [`CLIENTS`].
async fn scan(network: &TestNetwork, family: Family) -> Vec<ClientPacket> {
    assert_eq!(serving_nodes(network, tcp_syn(family, 999)).await, [2]);
    CLIENTS
        .map(|client| tcp_syn(family, client).of_client(client))
        .collect()
}

/// Returns the SYNs that node 1 has passed to its own Pod.
async fn send_held(network: &TestNetwork, family: Family) -> Vec<ClientPacket> {
    let mut held = Vec::new();
    for syn in scan(network, family).await {
        if serving_nodes(network, syn).await == [1] {
            held.push(syn);
        }
    }
    assert!(!held.is_empty());
    held
}

/// Node 1's kube-proxy masquerades clients to the Pod on node 2, whose policy admits them only by their own IPs.
fn admit_only_clients(network: &TestNetwork, verdict: &str) {
    network.on(1, || {
        let routes = ["10.244.0.2", "fd00:244::2"].into_iter().zip(addresses_of(2));
        let routes: Vec<_> = routes
            .map(|(pod, node)| format!("route replace {pod} via {node}"))
            .collect();
        run_ip_batch(&routes);
        run_nft(
            "table inet proxy { chain source { type nat hook postrouting priority srcnat ; \
             ct status dnat masquerade ; } ; }",
        );
    });
    let policy = format!(
        "table inet plugin {{ chain forward {{ type filter hook forward priority 0 ; \
         ct status dnat accept ; meta l4proto tcp {verdict} ; }} ; }}"
    );
    network.on(2, || run_nft(&policy));
}

#[test]
fn scanner_locks_out_no_client_that_a_policy_admits() {
    for verdict in ["drop", "reject"] {
        in_namespace(async move || {
            let network = network_with(|_| ());
            admit_only_clients(&network, verdict);

            for family in FAMILIES {
                let mut denied = Vec::new();
                for syn in scan(&network, family).await {
                    let journey = network.send(1, syn).await;
                    if journey.deliveries.is_empty() {
                        assert!(journey.frames <= 2, "the rejection must not reach the client");
                        denied.push(syn);
                    }
                }

                assert!(!denied.is_empty());
                for syn in denied {
                    for packet in [syn, syn.accepting(0), syn.accepting(0)] {
                        assert_eq!(serving_nodes(&network, packet).await, [2], "{verdict}, {packet:?}");
                    }
                }
            }
            assert_eq!(network.on(1, || counter_total(FlowCounter::Rescued)), 0);
        });
    }
}

#[test]
fn answered_connection_stays_with_the_receiver() {
    in_namespace(async || {
        let network = network_with(|_| ());
        for family in FAMILIES {
            for syn in send_held(&network, family).await {
                for packet in [syn, syn.accepting(0)] {
                    assert_eq!(serving_nodes(&network, packet).await, [1]);
                }
            }
        }
        let [held, completed] = network.on(1, || [FlowCounter::Held, FlowCounter::HeldCompleted].map(counter_total));
        assert_eq!(held, completed);
    });
}

/// The client's first SYN is lost on node 1, and it never sees node 2's reply.
#[test]
fn third_syn_is_served_locally_if_the_return_path_is_broken() {
    in_namespace(async || {
        let mut network = network_with(|_| ());
        for family in FAMILIES {
            network.pod_sequence = None;
            for syn in send_held(&network, family).await {
                network.pod_sequence = Some(1_000_000);
                assert_eq!(serving_nodes(&network, syn).await, [2]);

                network.pod_sequence = Some(7);
                for packet in [syn, syn.accepting(7), syn.accepting(7)] {
                    assert_eq!(serving_nodes(&network, packet).await, [1]);
                }
            }
        }
        assert_eq!(network.on(1, || counter_total(FlowCounter::Completed)), 0);
    });
}
