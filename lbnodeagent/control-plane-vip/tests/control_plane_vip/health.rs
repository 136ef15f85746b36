//! Client certificates and further ports in the health check.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use rcgen::{CertifiedKey, KeyPair};

use crate::common::addr;
use crate::mock_server::{API_PORT, ETCD_FAILED, MockServer, READY, UNAUTHORIZED};
use crate::network::{Host, Network, VIP_V4, VIP_V6, assert_stays, for_each_case, wait_until};
use crate::node::{Node, TempFile, holders, wait_for_holder};

const PROXY_PORT: u16 = 8443;

/// A client certificate and its files.
struct Identity {
    pair: CertifiedKey<KeyPair>,
    certificate: TempFile,
    key: TempFile,
}

impl Identity {
    fn new() -> Self {
        let pair = rcgen::generate_simple_self_signed(["client".to_owned()]).unwrap();
        Self {
            certificate: TempFile::new(&pair.cert.pem()),
            key: TempFile::new(&pair.signing_key.serialize_pem()),
            pair,
        }
    }

    fn start_node(&self, host: &Host) -> Node {
        let (certificate, key) = (self.certificate.path(), self.key.path());
        Node::start(
            host,
            &format!("{VIP_V4} --client-cert {certificate} --client-key {key}"),
        )
    }

    /// Starts a server that accepts only this certificate.
    fn start_server(&self, host: &Host) -> MockServer {
        MockServer::start(host, API_PORT, Some(self.pair.cert.der()))
    }

    fn write_files(&self, source: &Self) {
        fs::write(self.certificate.path(), source.pair.cert.pem()).unwrap();
        fs::write(self.key.path(), source.pair.signing_key.serialize_pem()).unwrap();
    }

    fn problem(&self, text: &str) -> String {
        format!("certificate {} (--client-cert) {text}", self.certificate.path())
    }
}

#[test]
fn unusable_certificate_is_reported_until_replaced() {
    #[derive(Debug)]
    enum Fault {
        Missing,
        MissingKey,
        Empty,
        NoPem,
        OtherKey,
        OtherCa,
    }
    use Fault::{Empty, Missing, MissingKey, NoPem, OtherCa, OtherKey};

    for_each_case([Missing, MissingKey, Empty, NoPem, OtherKey, OtherCa], |fault| {
        let (accepted, own) = (Identity::new(), Identity::new());
        let mut text = "or its key cannot be read";
        match fault {
            Missing => fs::remove_file(own.certificate.path()).unwrap(),
            MissingKey => fs::remove_file(own.key.path()).unwrap(),
            Empty => fs::write(own.certificate.path(), "").unwrap(),
            NoPem => fs::write(own.certificate.path(), own.pair.cert.der()).unwrap(),
            OtherKey => fs::write(own.certificate.path(), accepted.pair.cert.pem()).unwrap(),
            OtherCa => text = "is refused",
        }

        let network = Network::new();
        let host = network.add_host(1);
        let _server = accepted.start_server(&host);
        let node = own.start_node(&host);
        node.wait_for_metric("held", 1);
        node.wait_for_problem(&own.problem(text));
        assert!(
            node.log()
                .lines()
                .any(|line| line.contains("WARN") && line.contains(text))
        );
        assert_eq!(node.metric("server_ready"), Some(0));

        own.write_files(&accepted);
        node.wait_for_metric("server_ready", 1);
        wait_until("the problem ends", || node.is_ready());
    });
}

#[test]
fn anonymous_answer_counts_while_certificate_is_missing() {
    let identity = Identity::new();
    fs::remove_file(identity.certificate.path()).unwrap();
    let network = Network::new();
    let host = network.add_host(1);
    let server = MockServer::start(&host, API_PORT, None);
    let node = identity.start_node(&host);

    node.wait_for_problem(&identity.problem("or its key cannot be read"));
    node.wait_for_metric("server_ready", 1);
    server.set_answer(ETCD_FAILED);
    node.wait_for_metric("server_ready", 0);
}

#[test]
fn refused_certificate_loses_address_only_to_better_node() {
    let identity = Identity::new();
    let network = Network::new();
    let hosts = [1, 2].map(|number| network.add_host(number));
    let mut servers = Vec::from(hosts.each_ref().map(|host| identity.start_server(host)));
    let nodes = hosts.each_ref().map(|host| identity.start_node(host));
    for node in &nodes {
        node.wait_for_metric("server_ready", 1);
    }
    let first = wait_for_holder(&nodes, VIP_V4);
    let second = 1 - first;

    // The holder's certificate expires.
    servers[first].set_answer(UNAUTHORIZED);
    nodes[first].wait_for_problem(&identity.problem("is refused"));
    wait_until("the address moves", || holders(&nodes, VIP_V4) == [second]);

    // All have expired. A server that ends still moves the address.
    servers[second].set_answer(UNAUTHORIZED);
    nodes[second].wait_for_problem(&identity.problem("is refused"));
    assert_stays("the address stays", Duration::from_secs(4), || {
        holders(&nodes, VIP_V4) == [second]
    });
    servers.remove(second);
    wait_until("the address moves back", || holders(&nodes, VIP_V4) == [first]);

    servers[0].set_answer(READY);
    wait_until("the problem ends", || nodes[first].is_ready());
}

fn listen(host: &Host, ip: &str, port: u16) -> TcpListener {
    host.enter(|| {
        fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1").unwrap();
        fs::write("/proc/sys/net/ipv6/ip_nonlocal_bind", "1").unwrap();
        TcpListener::bind((ip, port)).unwrap()
    })
}

#[test]
fn closed_check_port_moves_address_and_is_reported() {
    let cases = [(VIP_V4, "0.0.0.0"), (VIP_V4, "::"), (VIP_V4, VIP_V4), (VIP_V6, VIP_V6)];
    for_each_case(cases, |(address, bound)| {
        let network = Network::new();
        let hosts = [1, 2].map(|number| network.add_host(number));
        let _servers = hosts.each_ref().map(|host| MockServer::start(host, API_PORT, None));
        let _supervisors = hosts.each_ref().map(|host| listen(host, "::", 9345));
        let mut proxies = hosts.each_ref().map(|host| Some(listen(host, bound, PROXY_PORT)));
        let arguments = format!("{address} --check-port 9345,{PROXY_PORT}");
        let nodes = hosts.each_ref().map(|host| Node::start(host, &arguments));
        let first = wait_for_holder(&nodes, address);

        proxies[first] = None;
        nodes[first].wait_for_problem("port 8443 (--check-port) accepts no connections");
        wait_until("the address moves", || holders(&nodes, address) == [1 - first]);

        proxies[first] = Some(listen(&hosts[first], bound, PROXY_PORT));
        assert_eq!(wait_for_holder(&nodes, address), 1 - first);
    });
}

#[test]
fn check_port_on_loopback_alone_is_closed_and_never_vetoes() {
    let network = Network::new();
    let host = network.add_host(1);
    let _proxy = listen(&host, "127.0.0.1", PROXY_PORT);
    let node = Node::start(&host, &format!("{VIP_V4} --check-port {PROXY_PORT}"));
    node.wait_for_problem("port 8443 (--check-port)");
    node.wait_for_metric("held", 1);
}

#[test]
fn translated_check_port_is_open() {
    let network = Network::new();
    let host = network.add_host(1);
    let _server = MockServer::start(&host, API_PORT, None);
    host.nft("table ip nat { chain out { type nat hook output priority -100; tcp dport 8443 redirect to :6443; }; }");
    let node = Node::start(&host, &format!("{VIP_V4} --check-port {PROXY_PORT}"));
    node.wait_for_metric("server_ready", 1);
}

#[test]
fn proxy_on_address_and_server_on_own_address_are_both_checked() {
    let network = Network::new();
    let host = network.add_host(1);
    let server = MockServer::start_on(&host, SocketAddr::new(addr("10.31.0.1"), API_PORT), None);
    let proxy = listen(&host, VIP_V4, API_PORT);
    let node = Node::start(&host, VIP_V4);
    node.wait_for_metric("server_ready", 1);

    server.set_answer(ETCD_FAILED);
    node.wait_for_metric("server_ready", 0);
    server.set_answer(READY);
    node.wait_for_metric("server_ready", 1);

    drop(proxy);
    node.wait_for_log("health=Down");
    node.wait_for_metric("server_ready", 0);
}

#[test]
#[ignore = "takes two minutes: make slow-tests"]
fn minutes_without_ready_server_are_logged() {
    let network = Network::new();
    let [node] = Node::start_all(&network, [1], VIP_V4);
    node.wait_for_metric("held", 1);

    std::thread::sleep(Duration::from_mins(2));
    node.wait_for_log("no API server has been ready for");
    assert!(node.log().contains("its port is closed on 127.0.0.1:6443"));
}
