//! The table that forwards packets to the nodes that serve their connections, against the real kernel, in a network
//! namespace of its own. At the other end of the wire, the test is the router and all peers, unless it uses
//! `test_network`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_dataplane as dataplane;

mod agent_lease;
mod bridges;
mod budget;
mod bursts;
mod client_packet;
mod closed_flows;
#[path = "../../../linux/tests/common/mod.rs"]
mod common;
mod delivery;
mod desired_table;
mod from_peers;
mod held_flows;
mod icmp_errors;
mod load;
mod loops;
mod new_flows;
mod probes;
mod racks;
mod random_networks;
mod repeated_syns;
mod search;
mod searched_throughput;
mod single_node;
mod slow_pods;
mod stopped_syns;
mod table_updates;
mod test_host;
mod test_network;
mod test_node;
mod tunnel;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client_packet::{ClientPacket, checksum, dns_query, icmp_too_big, quic_datagram, tcp_ack, tcp_syn};
use common::{FrameCapture, create_veth_pair, in_namespace, ip};
use crds::Family;
use dataplane::dsr::backend_ids::BackendsId;
use dataplane::dsr::bridges::LocalBridges;
use dataplane::dsr::counters::FlowCounter;
use dataplane::dsr::health::{HopProbe, PeerHop, ProbeFault};
use dataplane::dsr::peers::{BackendNode, DsrNodes, DsrPeer, MAX_PEERS};
use dataplane::dsr::sets::{LEASE_TIMEOUT, MAX_FLOWS};
use dataplane::dsr::slots::{BackendNodes, FULL_TABLE_SLOTS};
use dataplane::dsr::{ForwardedPort, ForwardedVip, PeerReachability, TableUpdate, hop_probe, lease, nft};
use dataplane::owned_table::OwnedTable;
use decisions::placement::plan::DsrMode;
use desired_table::{DesiredTable, apply_table, table_of_node, table_with_peers, table_with_pods, write_table};
use linux::neighbor::NeighborAnnouncer;
use linux::neighbor::frame::Mac;
use test_host::{ROUTER, addresses_of, has_bridge_netfilter, mac_of, mac_text, neighbor_commands, run_ip_batch};
use test_network::{DscpRewrite, Journey, MAX_FRAMES, MAX_RECEIVER_LOOP_FRAMES, NODES, SwitchMode, TestNetwork};
use test_node::{TestNode, is_reset, summarize_frame};

const MINUTE: Duration = Duration::from_mins(1);
const ROUTER_MAC: Mac = [2, 0, 0, 0, 0, 0xfe];
const FOREIGN_MAC: Mac = [2, 0, 0, 0, 0, 0xee];
const PEER_MACS: [Mac; 2] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];

const VIPS: [&str; 2] = ["10.200.0.1", "fd00:200::1"];

/// Messages of peers, in the DSCP: a query and its replies, and a returned packet. A forwarded packet with
/// `DSCP_NOT_HERE` is not returned.
const DSCP_QUERY: u8 = 0x23;
const DSCP_HERE: u8 = 0x27;
const DSCP_NOT_HERE: u8 = 0x2b;
const DSCP_RETURN: u8 = 0x2f;

const ACK: u8 = 0x10;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const PUSH: u8 = 0x08;

/// Whether connection tracking takes a segment with any numbers for a part of its connection.
const TCP_BE_LIBERAL_SYSCTL: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal";

fn run_nft(arguments: &str) -> String {
    let output = Command::new("nft").args(arguments.split_whitespace()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "nft {arguments}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

fn counter_total(counter: FlowCounter) -> u64 {
    nft::read_all_counters()
        .values()
        .map(|counts| counts.get(counter))
        .sum()
}

/// Adds elements to a set of the IPv4 table.
fn add_elements(set: &str, elements: impl Iterator<Item = String>) {
    let elements: Vec<String> = elements.collect();
    for chunk in elements.chunks(8_192) {
        run_nft(&format!(
            "add element ip purelb-flows {set} {{ {} }}",
            chunk.join(" , ")
        ));
    }
}

/// Removes the message budget from the tables until they are written again.
fn disable_budget() {
    let commands = ["ip", "ip6"].map(|family| {
        ["spend-budget", "spend-probe-budget", "meter-search"]
            .map(|chain| format!("flush chain {family} purelb-flows {chain}"))
    });
    run_nft(&commands.as_flattened().join(" ; "));
}

/// Ends a loop on the loopback interface, which could otherwise stall the whole machine.
fn limit_loopback() {
    run_nft(
        "table inet guard { chain loopback { type filter hook prerouting priority -500 ; \
         iif lo quota over 300 kbytes drop ; } ; }",
    );
}

/// One packet of each kind that a node searches for, if its VIP has just moved.
fn searched_packets(family: Family) -> [ClientPacket; 4] {
    let segment = tcp_ack(family, 2000);
    [
        segment,
        quic_datagram(family, 2000, 0x43),
        dns_query(family, 2000),
        icmp_too_big(segment),
    ]
}

/// Writes a table in mode Auto whose only Pod is on the first peer, and completes a connection with that peer.
async fn prove_first_peer(node: &TestNode, family: Family) {
    write_table(&table_with_pods(&[1]).in_auto_mode());
    let syn = tcp_syn(family, 999).of_client(0x999);
    assert_eq!(node.count_next_hops([syn, syn.accepting(7)]).await, [0, 2, 0]);
}

/// A Pod on this node for each family, and a table that sends port 80 to them.
fn table_with_local_pods() -> (DesiredTable, [TcpListener; 2]) {
    ip("address add 10.244.1.2/32 dev lo");
    ip("address add fd00:244:1::2/128 dev lo nodad");
    let pods = ["10.244.1.2:8080", "[fd00:244:1::2]:8080"].map(|address| TcpListener::bind(address).unwrap());
    let mut desired = table_with_pods(&[0]);
    for (vip, pod) in desired.vips.values_mut().zip(&pods) {
        let pod = pod.local_addr().unwrap();
        vip.ports[0].local_pods = [(pod.ip(), pod.port())].into();
    }
    (desired, pods)
}

/// For each family, whether the table picks the Pod for a new connection. Nothing listens on the VIP itself.
async fn reaches_local_pod(node: &TestNode, port: u16) -> [bool; 2] {
    let is_accepted = async |family| node.exchange(tcp_syn(family, port)).await == [(ROUTER_MAC, 0, SYN | ACK)];
    [is_accepted(Family::V4).await, is_accepted(Family::V6).await]
}
