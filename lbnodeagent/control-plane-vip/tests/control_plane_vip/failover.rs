//! When the address moves, and what its clients notice.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use control_plane_vip::election::ADDRESS_LIFETIME;
use nix::net::if_::if_nametoindex;

use crate::common::{FrameCapture, addr, probed_ip};
use crate::mock_server::{API_PORT, ETCD_FAILED, MockServer, READY, SHUTTING_DOWN};
use crate::network::{BOTH_VIPS, Host, Network, VIP_V4, VIP_V6, assert_stays, for_each_case, wait_until};
use crate::node::{Node, TempFile, holders, wait_for_holder};

/// The port at which the nodes of RKE2 register.
const OTHER_PORT: u16 = 9345;
const STATEFUL_FIREWALL: &str = "ct state invalid drop; ct state new meta l4proto tcp drop";

/// Longer than a new holder wakes clients.
const WAKING_TIME: Duration = Duration::from_secs(3);

/// Starts nodes whose servers listen on both ports.
fn start_ready_nodes(network: &Network, size: u8, arguments: &str) -> (Vec<Node>, Vec<[MockServer; 2]>) {
    let hosts: Vec<Host> = (1..=size).map(|number| network.add_host(number)).collect();
    let start_servers = |host| [API_PORT, OTHER_PORT].map(|port| MockServer::start(host, port, None));
    let servers = hosts.iter().map(start_servers).collect();

    let nodes: Vec<Node> = hosts.iter().map(|host| Node::start(host, arguments)).collect();
    for node in &nodes {
        node.wait_for_metric("server_ready", 1);
    }
    (nodes, servers)
}

/// Connects to both ports of each address. Like watches, the connections send nothing.
fn connect_clients(host: &Host, addresses: &str) -> Vec<TcpStream> {
    let servers = addresses
        .split(',')
        .flat_map(|ip| [API_PORT, OTHER_PORT].map(|port| SocketAddr::new(addr(ip), port)));
    let clients = servers.map(|server| {
        let client = host.enter(|| TcpStream::connect_timeout(&server, Duration::from_secs(20)).unwrap());
        client.set_nonblocking(true).unwrap();
        client
    });
    clients.collect()
}

/// Waits until the holder has sent two lists with the clients: one to each of two peers, or both to one.
fn wait_until_listed(network: &Network, holder: &Host, clients: &[TcpStream]) {
    let switch = &network.switch;
    let (capture, port) = switch.enter(|| (FrameCapture::open(), if_nametoindex(holder.port().as_str()).unwrap()));
    let names: Vec<String> = clients
        .iter()
        .map(|client| client.local_addr().unwrap().to_string())
        .collect();

    let mut lists = 0;
    wait_until("the holder lists its clients", || {
        let is_list = |frame: &[u8]| names.iter().all(|name| String::from_utf8_lossy(frame).contains(name));
        lists += capture.frames(port, is_list).len();
        lists >= 2
    });
}

fn is_open(client: &mut TcpStream) -> bool {
    client.read(&mut [0]).is_err_and(|e| e.kind() == ErrorKind::WouldBlock)
}

#[track_caller]
fn wait_until_woken(clients: Vec<TcpStream>) {
    for mut client in clients {
        wait_until(&format!("{client:?} ends"), || !is_open(&mut client));
    }
}

#[test]
fn moved_address_wakes_remote_and_local_clients() {
    for_each_case([VIP_V6, BOTH_VIPS], |addresses| {
        let network = Network::new();
        let nodes = Node::start_all(&network, [1, 2, 3], addresses);
        let start_servers = |port| nodes.each_ref().map(|node| MockServer::start(&node.host, port, None));
        let (api_servers, _other_servers) = (start_servers(API_PORT), start_servers(OTHER_PORT));
        let client_host = network.add_host(9);
        client_host.filter_input(STATEFUL_FIREWALL);
        for node in &nodes {
            node.wait_for_metric("server_ready", 1);
        }

        // The holder's cable is cut. Its own clients can be woken only when it is back.
        let first = wait_for_holder(&nodes, addresses);
        let remote_clients = connect_clients(&client_host, addresses);
        let local_clients = connect_clients(&nodes[first].host, addresses);
        wait_until_listed(&network, &nodes[first].host, &remote_clients);
        network.set_port(&nodes[first].host, "down");
        wait_until_woken(remote_clients);
        nodes[first].wait_for_problem("eth0 is down or has no carrier");
        network.set_port(&nodes[first].host, "up");
        wait_until_woken(local_clients);

        // The next holder's API server shuts down. All nodes have clients, so the successor has some too.
        let second = wait_for_holder(&nodes, addresses);
        assert_ne!(second, first, "the address does not move back");
        let hosts = nodes.iter().map(|node| &node.host).chain([&client_host]);
        let clients = hosts.flat_map(|host| connect_clients(host, addresses)).collect();
        api_servers[second].set_answer(SHUTTING_DOWN);
        wait_until_woken(clients);

        assert_ne!(wait_for_holder(&nodes, addresses), second);
        assert!(addresses.split(',').all(|address| !nodes[second].host.has(address)));
    });
}

#[test]
fn cut_off_standbys_announce_nothing_and_reset_nobody() {
    let cases = [(2, 1, VIP_V6), (3, 1, BOTH_VIPS), (3, 2, VIP_V4)];
    for_each_case(cases, |(size, cut_count, addresses)| {
        let network = Network::new();
        let (nodes, _servers) = start_ready_nodes(&network, size, addresses);
        let holder = wait_for_holder(&nodes, addresses);
        let client_host = network.add_host(9);
        let mut clients = connect_clients(&client_host, addresses);
        wait_until_listed(&network, &nodes[holder].host, &clients);

        let standbys = (1..=cut_count).map(|offset| &nodes[(holder + offset) % nodes.len()]);
        let capture = network.switch.enter(FrameCapture::open);
        for standby in standbys.clone() {
            network.set_forwarding(&standby.host, false);
        }
        for standby in standbys.clone() {
            standby.wait_for_metric("held", 1);
        }
        assert_stays("no standby announces the address", Duration::from_secs(1), || {
            count_announcements(&capture, &network, &nodes[(holder + 1) % nodes.len()].host) == 0
        });

        for standby in standbys.clone() {
            network.set_forwarding(&standby.host, true);
        }
        assert_eq!(wait_for_holder(&nodes, addresses), holder);
        assert!(
            standbys
                .clone()
                .all(|standby| standby.metric("wakeups_total") == Some(0))
        );
        assert!(clients.iter_mut().all(is_open));
    });
}

/// Counts the gratuitous ARP frames and unsolicited neighbor advertisements that a host has sent since the last call.
fn count_announcements(capture: &FrameCapture, network: &Network, host: &Host) -> usize {
    let port = network.switch.enter(|| if_nametoindex(host.port().as_str()).unwrap());
    let is_announcement = |frame: &[u8]| match frame[12..14] {
        [0x08, 0x06] => frame[28..32] == frame[38..42],
        [0x86, 0xdd] => frame[20] == 58 && frame[54] == 136 && frame[58] & 0x40 == 0,
        _ => false,
    };
    capture.frames(port, is_announcement).len()
}

#[test]
fn last_node_wakes_clients_on_link_and_behind_router() {
    let cases = [(VIP_V4, false), (VIP_V6, false), (VIP_V4, true), (VIP_V6, true)];
    for_each_case(cases, |(address, is_routed)| {
        let network = Network::new();
        let (nodes, _servers) = start_ready_nodes(&network, 2, address);
        let holder = wait_for_holder(&nodes, address);
        let neighbor = network.add_host(9);
        let client_host = if is_routed {
            let gateway = neighbor.address(address);
            for node in &nodes {
                node.host.ip(&format!("route add default via {gateway}"));
            }
            neighbor.add_routed_host()
        } else {
            neighbor.clone()
        };

        // An IPv6 router can't resolve neighbours until its new link has a link-local address.
        let own_server = SocketAddr::new(nodes[holder].host.address(address), API_PORT);
        wait_until("the client reaches the holder's own IP", || {
            client_host.enter(|| TcpStream::connect_timeout(&own_server, Duration::from_secs(5)).is_ok())
        });

        let clients = connect_clients(&client_host, address);
        wait_until_listed(&network, &nodes[holder].host, &clients);
        network.set_port(&nodes[holder].host, "down");
        wait_until_woken(clients);
    });
}

/// A host that is checking its own IP for conflicts would give it up after a probe.
#[test]
fn own_ips_of_nodes_and_clients_get_no_probes() {
    for_each_case([VIP_V4, VIP_V6], |address| {
        let network = Network::new();
        let capture = network.switch.enter(FrameCapture::open);
        let (nodes, _servers) = start_ready_nodes(&network, 2, address);
        let holder = wait_for_holder(&nodes, address);
        let client_host = network.add_host(9);
        let clients = connect_clients(&client_host, address);
        wait_until_listed(&network, &nodes[holder].host, &clients);

        let mut frames = capture.frames_with_links();
        network.set_port(&nodes[holder].host, "down");
        wait_until_woken(clients);
        frames.extend(capture.frames_with_links());

        let probed: Vec<_> = frames.iter().filter_map(|(_, frame)| probed_ip(frame)).collect();
        assert!(probed.contains(&addr(address)));
        for host in nodes.iter().map(|node| &node.host).chain([&client_host]) {
            assert!(!probed.contains(&host.address(address)), "{probed:?}");
        }
    });
}

/// Removes the node's own addresses, as a DHCP client does when it restarts.
fn remove_own_addresses(node: &Node) {
    node.host.ip("address flush dev eth0 scope global");
    node.wait_for_problem("is not in any subnet of this node");
}

#[test]
fn clients_are_woken_when_own_addresses_return() {
    for_each_case([(1, VIP_V6), (1, BOTH_VIPS), (3, BOTH_VIPS)], |(size, addresses)| {
        let network = Network::new();
        let (nodes, _servers) = start_ready_nodes(&network, size, addresses);
        let client_host = network.add_host(9);
        wait_for_holder(&nodes, addresses);
        let clients = connect_clients(&client_host, addresses);

        nodes.iter().for_each(remove_own_addresses);
        for node in &nodes {
            node.host.add_own_address(VIP_V4);
            node.host.add_own_address(VIP_V6);
        }
        wait_until_woken(clients);
    });
}

#[test]
fn clients_are_woken_when_only_node_changes_mac() {
    let network = Network::new();
    let (nodes, _servers) = start_ready_nodes(&network, 1, BOTH_VIPS);
    wait_for_holder(&nodes, BOTH_VIPS);
    let client_host = network.add_host(9);
    let clients = connect_clients(&client_host, BOTH_VIPS);

    nodes[0].host.ip("link set eth0 address 02:00:00:00:00:77");
    wait_until_woken(clients);
}

#[test]
fn ipv6_clients_are_woken_when_their_subnet_returns_late() {
    let network = Network::new();
    let (nodes, _servers) = start_ready_nodes(&network, 1, BOTH_VIPS);
    wait_for_holder(&nodes, BOTH_VIPS);
    let client_host = network.add_host(9);
    let clients = [VIP_V4, VIP_V6].map(|address| connect_clients(&client_host, address));

    remove_own_addresses(&nodes[0]);
    for (address, clients) in [VIP_V4, VIP_V6].into_iter().zip(clients) {
        nodes[0].host.add_own_address(address);
        wait_until_woken(clients);
        thread::sleep(WAKING_TIME);
    }
}

#[test]
fn clients_on_node_that_returns_late_are_woken() {
    let network = Network::new();
    let (nodes, _servers) = start_ready_nodes(&network, 2, VIP_V4);
    let holder = wait_for_holder(&nodes, VIP_V4);
    let (early, late) = (&nodes[holder], &nodes[1 - holder]);
    let clients = connect_clients(&late.host, VIP_V4);

    remove_own_addresses(late);
    remove_own_addresses(early);
    early.host.add_own_address(VIP_V4);
    early.wait_for_metric("held", 1);
    // The holder's kernel keeps its last segments for three seconds, while it resolves the client's address.
    thread::sleep(2 * WAKING_TIME);
    late.host.add_own_address(VIP_V4);
    wait_until_woken(clients);
}

#[test]
fn killed_holder_keeps_address_only_if_restarted() {
    let network = Network::new();
    let mut nodes = Node::start_all(&network, [1, 2, 3], BOTH_VIPS);
    let _servers = nodes
        .each_ref()
        .map(|node| MockServer::start(&node.host, API_PORT, None));
    for node in &nodes {
        node.wait_for_metric("server_ready", 1);
    }
    let holder = wait_for_holder(&nodes, BOTH_VIPS);

    nodes[holder].restart(BOTH_VIPS);
    let duration = ADDRESS_LIFETIME + Duration::from_secs(1);
    assert_stays("the restarted node holds the address", duration, || {
        holders(&nodes, BOTH_VIPS) == [holder]
    });

    // Its API server still serves, so the others wait until the address has expired.
    nodes[holder].kill();
    wait_until("another node has the address", || {
        holders(&nodes, VIP_V4).iter().any(|index| *index != holder)
    });
    assert!(!nodes[holder].host.has(VIP_V4));
    wait_until("the IPv6 address expires", || !nodes[holder].host.has(VIP_V6));
}

#[test]
fn killed_holder_with_closed_port_is_replaced_before_expiry() {
    let network = Network::new();
    let mut nodes = Node::start_all(&network, [1, 2, 3], VIP_V4);
    let holder = wait_for_holder(&nodes, VIP_V4);

    // Without a lifetime, only the closed port can move the address.
    nodes[holder].kill();
    let host = &nodes[holder].host;
    host.ip(&format!("address replace {VIP_V4}/24 dev eth0 valid_lft forever"));
    wait_until("another node has the address", || holders(&nodes, VIP_V4).len() == 2);
}

#[test]
fn health_ranks_nodes_and_never_vetoes() {
    let identity = rcgen::generate_simple_self_signed(["client".to_owned()]).unwrap();
    let certificate = TempFile::new(&identity.cert.pem());
    let key = TempFile::new(&identity.signing_key.serialize_pem());
    let arguments = format!("{VIP_V4} --port 8443");
    let with_certificate = format!(
        "{arguments} --client-cert {} --client-key {}",
        certificate.path(),
        key.path()
    );

    // No API server runs yet.
    let network = Network::new();
    let first = Node::start(&network.add_host(1), &with_certificate);
    first.wait_for_metric("held", 1);
    let nodes = [first, Node::start(&network.add_host(2), &arguments)];
    assert_eq!(wait_for_holder(&nodes, VIP_V4), 0);

    // The node without a certificate gets 401, which counts as ready.
    let start_server = |node: &Node| MockServer::start(&node.host, 8443, Some(identity.cert.der()));
    let first_server = start_server(&nodes[0]);
    nodes[0].wait_for_metric("server_ready", 1);
    let second_server = start_server(&nodes[1]);
    second_server.set_answer(ETCD_FAILED);
    nodes[1].wait_for_metric("server_ready", 1);
    assert_eq!(holders(&nodes, VIP_V4), [0]);

    // Only a client with the certificate sees this response.
    first_server.set_answer(SHUTTING_DOWN);
    nodes[0].wait_for_log("health=Down cause=\"/readyz answers 500");
    nodes[1].wait_for_metric("held", 1);
    assert_eq!(wait_for_holder(&nodes, VIP_V4), 1);

    first_server.set_answer(READY);
    nodes[0].wait_for_metric("server_ready", 1);
    assert_stays("the address does not move back", Duration::from_secs(1), || {
        nodes[1].host.has(VIP_V4)
    });

    drop(second_server);
    nodes[0].wait_for_metric("held", 1);
    assert_eq!(wait_for_holder(&nodes, VIP_V4), 0);
}
