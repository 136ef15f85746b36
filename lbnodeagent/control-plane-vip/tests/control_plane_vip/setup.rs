//! Other programs on the nodes and on the link, and mistakes in the setup.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use linux::kernel::{KernelClient, KernelVips, diff_addresses};
use tokio::time::timeout;

use crate::mock_server::{API_PORT, MockServer};
use crate::network::{BOTH_VIPS, Network, VIP_V4, VIP_V6, assert_stays, for_each_case, wait_until};
use crate::node::{Node, holders, wait_for_holder};

#[test]
fn address_in_use_is_reported_and_taken_when_free() {
    // The host 9 is no node. keepalived leaves its address on a node if it is killed.
    for_each_case([(9, VIP_V4), (9, VIP_V6), (2, VIP_V4)], |(number, address)| {
        let network = Network::new();
        let hosts = [1, 2, 9].map(|number| network.add_host(number));
        let user = &hosts[if number == 9 { 2 } else { 1 }];
        let prefix = format!("{address}/{}", if address == VIP_V4 { 32 } else { 128 });
        user.ip(&format!("address add {prefix} dev eth0"));
        let nodes = [&hosts[0], &hosts[1]].map(|host| Node::start(host, BOTH_VIPS));

        if number == 9 {
            let link: serde_json::Value = serde_json::from_str(&user.ip("-j link show eth0")).unwrap();
            let mac = link[0]["address"].as_str().unwrap();
            for node in &nodes {
                node.wait_for_problem(&format!("the host {mac} has {address}"));
            }
        } else {
            nodes[0].wait_for_problem("another program on the node 10.31.0.2 has the address");
            nodes[1].wait_for_problem(&format!("another program has added {address} to eth0"));
        }
        assert_stays("no node takes the address", Duration::from_secs(2), || {
            let is_waiting = |node: &Node| node.metric("takeovers_total") == Some(0);
            nodes.iter().all(is_waiting) && user.has(address)
        });
        assert_eq!(nodes[0].metric("conflict"), Some(1));

        user.ip(&format!("address del {prefix} dev eth0"));
        wait_for_holder(&nodes, BOTH_VIPS);
        assert!(nodes.iter().all(|node| node.metric("conflict") == Some(0)));
    });
}

#[test]
fn address_follows_subnet_of_node() {
    let network = Network::new();
    let [node] = Node::start_all(&network, [1], "10.32.0.100,fd00::100");
    let host = &node.host;
    node.wait_for_problem("10.32.0.100 is not in any subnet of this node");
    assert!(node.log().contains("10.31.0.0/24 on eth0"));

    // A second card, whose IPv6 address comes later.
    host.connect("eth1", &network.switch, "second");
    host.ip("address add 10.32.0.1/24 dev eth1");
    node.wait_for_problem("fd00::100 is not in any subnet of eth1");
    host.ip("address add fd00::1/64 dev eth1 nodad");
    wait_until("both are held", || host.has("10.32.0.100,fd00::100") && node.is_ready());

    // A DHCP client removes the node's address, and adds it again. The node must not send from the API address then.
    host.ip("address del 10.32.0.1/24 dev eth1");
    host.ip("address add 10.32.0.1/24 dev eth1");
    wait_until("the node's own address is primary", || {
        host.ip("address show dev eth1 secondary").contains("10.32.0.100/24")
    });
    assert!(host.ip("route get 10.32.0.9").contains("src 10.32.0.1 "));
}

#[test]
fn deleted_address_returns_and_agents_ignore_it() {
    // The program marks the address differently if the kernel seems old.
    for_each_case(["env", "setarch --uname-2.6"], |launcher| {
        let network = Network::new();
        let host = network.add_host(1);
        let node = Node::start_with_launcher(&host, launcher, BOTH_VIPS);
        wait_until("the addresses are held", || host.has(BOTH_VIPS));
        assert_eq!(host.ip("address show").contains("metric"), launcher != "env");

        host.ip(&format!("address del {VIP_V4}/24 dev eth0"));
        host.ip(&format!("address del {VIP_V6}/64 dev eth0"));
        wait_until("the addresses are back", || host.has(BOTH_VIPS));
        assert_eq!(node.metric("takeovers_total"), Some(1));

        host.enter(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(assert_agent_ignores_addresses());
        });
        assert!(host.has(BOTH_VIPS));
    });
}

async fn assert_agent_ignores_addresses() {
    let kernel = KernelClient::connect().unwrap();
    let snapshot = kernel.snapshot().await.unwrap();
    let marked: Vec<_> = snapshot
        .addresses
        .iter()
        .filter(|address| address.is_control_plane_vip)
        .map(|address| address.ip)
        .collect();
    assert_eq!(marked.len(), 2);

    let held = KernelVips::adopting(&snapshot, |address| marked.contains(&address.ip));
    assert_eq!(diff_addresses(&BTreeSet::new(), &held), []);

    // Two refreshes fall into this time. Late notifications of the link may spoil a try.
    for _ in 0..3 {
        if timeout(Duration::from_millis(3500), kernel.changed()).await.is_err() {
            return;
        }
        kernel.snapshot().await.unwrap();
    }
    panic!("refreshes of the lifetime wake the agent");
}

#[test]
fn missing_capability_is_named() {
    let network = Network::new();
    let host = network.add_host(1);
    for capability in ["NET_ADMIN", "NET_RAW"] {
        let launcher = format!("setpriv --bounding-set=-{}", capability.to_lowercase());
        let mut node = Node::start_with_launcher(&host, &launcher, VIP_V4);
        assert_eq!(node.wait_for_exit().code(), Some(1));
        assert!(node.log().contains(&format!("with the capability {capability}")));
    }
}

#[test]
fn port_closed_from_start_gives_one_holder_and_is_named() {
    let cases = [(7937, 1), (7937, 3), (7938, 1), (7938, 3)];
    for_each_case(cases, |(port, closed_hosts)| {
        let network = Network::new();
        let hosts = [1, 2, 3].map(|number| network.add_host(number));
        for host in &hosts[..closed_hosts] {
            host.filter_input(&format!("udp dport {port} drop"));
        }
        let nodes = hosts.map(|host| Node::start(&host, VIP_V4));

        wait_until("one node has the address", || holders(&nodes, VIP_V4).len() == 1);
        wait_until_port_is_named(&nodes, port);
        assert_one_lasting_holder(&nodes);
    });
}

#[test]
fn port_closed_later_gives_one_holder_and_is_named() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum ClosedOn {
        Holder,
        Standby,
        All,
    }

    // With both ports closed and no API server, the holder looks dead, and the standby takes the address at first.
    let cases = [
        (ClosedOn::Holder, "7937", true),
        (ClosedOn::Standby, "7937", false),
        (ClosedOn::Standby, "7937-7938", false),
        (ClosedOn::All, "7937-7938", false),
        (ClosedOn::All, "7937-7938", true),
    ];
    for_each_case(cases, |(closed_on, ports, has_servers)| {
        let network = Network::new();
        let nodes = Node::start_all(&network, [1, 2], VIP_V4);
        let start_server = |node: &Node| has_servers.then(|| MockServer::start(&node.host, API_PORT, None));
        let _servers = nodes.each_ref().map(start_server);
        let holder = wait_for_holder(&nodes, VIP_V4);

        for (index, node) in nodes.iter().enumerate() {
            if closed_on == ClosedOn::All || (closed_on == ClosedOn::Holder) == (index == holder) {
                node.host.filter_input(&format!("udp dport {ports} drop"));
            }
        }
        wait_until_port_is_named(&nodes, 7937);
        assert_one_lasting_holder(&nodes);
    });
}

fn wait_until_port_is_named(nodes: &[Node], port: u16) {
    let names_port = |line: &str| line.contains("UDP port") && line.contains(&format!(" {port}"));
    wait_until("a log names the port", || {
        nodes.iter().any(|node| node.log().lines().any(names_port))
    });
}

/// Waits until the same node has been the only holder for longer than a check for foreign hosts takes.
fn assert_one_lasting_holder(nodes: &[Node]) {
    let (mut last, mut since) = (Vec::new(), Instant::now());
    wait_until("one node remains the only holder", || {
        let current = holders(nodes, VIP_V4);
        if current != last {
            (last, since) = (current, Instant::now());
        }
        last.len() == 1 && since.elapsed() > Duration::from_secs(4)
    });
}
