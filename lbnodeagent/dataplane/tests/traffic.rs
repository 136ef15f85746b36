//! The traffic counters against the real kernel, in virtual time. `e2e/tests/traffic.rs` adds kube-proxy and DSR.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_dataplane as dataplane;

#[path = "../../linux/tests/common/mod.rs"]
mod common;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::ops::RangeInclusive;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use common::{NeighborHost, addr, create_veth_pair, in_namespace, ip, run_nft};
use crds::ServiceKey;
use crds::traffic::{READ_INTERVAL, TrafficCounts};
use dataplane::traffic::{Port, ServicePorts, TrafficCounter, TrafficInput, TrafficMetrics, TrafficThread, Visibility};
use decisions::endpoint_slice::{TCP, UDP};
use prometheus_client::registry::Registry;

const VIPS: [&str; 2] = ["10.31.0.1", "2001:db8::1"];
const VISIBLE: TrafficInput = TrafficInput::Visibility(Visibility::Visible);

fn service(name: &str, protocol: u8, numbers: RangeInclusive<u16>) -> TrafficInput {
    service_on(&VIPS, name, protocol, numbers)
}

fn service_on(vips: &[&str], name: &str, protocol: u8, numbers: RangeInclusive<u16>) -> TrafficInput {
    let ports = ServicePorts {
        vips: vips.iter().copied().map(addr).collect(),
        ports: numbers.map(|number| Port { number, protocol }).collect(),
    };
    TrafficInput::Service(ServiceKey::new("default", name), Some(ports))
}

struct CountingNode {
    counter: TrafficCounter,
    metrics: TrafficMetrics,
    now: Instant,
    client: NeighborHost,
}

impl CountingNode {
    fn start(inputs: impl IntoIterator<Item = TrafficInput>) -> Self {
        create_veth_pair();
        let metrics = TrafficMetrics::default();
        let mut node = Self {
            counter: TrafficCounter::new("a", metrics.clone()),
            metrics,
            now: Instant::now(),
            client: NeighborHost::new(),
        };
        // Resolves the neighbours, so that no later packet waits.
        node.connect(9..=9);
        node.apply(inputs);
        node
    }

    fn apply(&mut self, inputs: impl IntoIterator<Item = TrafficInput>) {
        self.counter.step(self.now, inputs);
    }

    fn advance(&mut self, time: Duration) {
        for _ in 0..time.as_secs() / READ_INTERVAL.as_secs() {
            self.now += READ_INTERVAL;
            self.apply([]);
        }
    }

    /// Tries one connection to each port of each VIP.
    fn connect(&self, ports: RangeInclusive<u16>) {
        self.client
            .run(|| ports.for_each(|port| _ = VIPS.map(|vip| TcpStream::connect((vip, port)))));
    }

    /// A Service's last minute, after the next reading.
    fn read(&mut self, name: &str) -> TrafficCounts {
        self.advance(READ_INTERVAL);
        self.metrics
            .to_state()
            .ports
            .iter()
            .filter(|port| port.service == format!("default/{name}"))
            .map(|port| port.last_minute)
            .sum()
    }

    fn exported(&self) -> String {
        let mut registry = Registry::with_prefix("purelb");
        registry.register_collector(Box::new(self.metrics.clone()));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }

    fn assert_unavailable(&self, cause: &str) {
        let reason = self.metrics.to_state().unavailable.unwrap();
        assert!(reason.contains(cause), "{reason}");
        assert_eq!(self.exported(), "# EOF\n");
    }
}

fn outcomes(counts: TrafficCounts) -> [u64; 3] {
    [counts.attempts, counts.answered, counts.refused]
}

#[test]
fn attempts_are_answered_refused_or_ignored() {
    in_namespace(async || {
        let mut node = CountingNode::start([
            VISIBLE,
            service("open", TCP, 80..=80),
            service("closed", TCP, 81..=81),
            service("dropped", TCP, 82..=82),
            service("udp", UDP, 80..=80),
        ]);
        let _servers = (
            TcpListener::bind("[::]:80").unwrap(),
            UdpSocket::bind("[::]:80").unwrap(),
        );
        run_nft("table inet test { chain input { type filter hook input priority 0; tcp dport 82 drop; }; }");

        node.connect(1..=81);
        for vip in VIPS {
            TcpStream::connect((vip, 80)).expect("the node's own connection");
            node.client.run(|| {
                TcpStream::connect_timeout(&(addr(vip), 82).into(), Duration::from_millis(20)).unwrap_err();
                let socket = UdpSocket::bind("[::]:0").unwrap();
                (0..5).for_each(|_| _ = socket.send_to(&[0; 100], (vip, 80)).unwrap());
            });
        }

        assert_eq!(outcomes(node.read("open")), [2, 2, 0]);
        assert_eq!(outcomes(node.read("closed")), [2, 0, 2]);
        assert_eq!(outcomes(node.read("dropped")), [2, 0, 0]);
        assert_eq!(outcomes(node.read("udp")), [2, 0, 0]);
        assert_eq!(node.read("udp").received_bytes, 5 * 128 + 5 * 148);

        let exported = node.exported();
        let series =
            r#"purelb_service_connections_refused_total{service="default/closed",port="81",protocol="TCP",node="a"} 2"#;
        assert!(exported.contains(series), "{exported}");
        assert_eq!(exported.matches("{service=").count(), 3 * 5 + 3, "{exported}");
    });
}

#[test]
fn probes_of_peers_and_their_answers_are_not_counted() {
    in_namespace(async || {
        let mut node = CountingNode::start([VISIBLE, service("web", TCP, 80..=80)]);
        // Replies are counted only for a port that has received traffic.
        node.connect(80..=80);
        let before = node.read("web");

        let listener = TcpListener::bind("[::]:80").unwrap();
        for (vip, source) in VIPS.into_iter().zip(["192.0.0.8", "100:0:0:1::1"]) {
            node.client.ip(&format!("address add {source} dev far0 nodad"));
            node.client.ip(&format!("route add {vip} dev far0 src {source}"));
            ip(&format!("route add {source} dev eth0"));
            node.client.run(|| TcpStream::connect((vip, 80)).unwrap());
            assert_eq!(listener.accept().unwrap().1.ip().to_canonical(), addr(source));
        }
        assert_eq!(node.read("web"), before);
    });
}

/// To connection tracking, such a connection looks like one that a failover has brought here.
#[test]
fn older_connection_and_its_reset_are_no_attempt() {
    in_namespace(async || {
        let mut node = CountingNode::start([VISIBLE]);
        let listener = TcpListener::bind("[::]:80").unwrap();
        let mut stream = node.client.run(|| TcpStream::connect((VIPS[0], 80)).unwrap());

        node.apply([service("web", TCP, 80..=80)]);
        stream.write_all(b"x").unwrap();
        drop(listener);
        stream.read(&mut [0]).unwrap_err();

        let counts = node.read("web");
        assert_eq!(outcomes(counts), [0, 0, 0]);
        assert!(counts.received_bytes > 0 && counts.sent_bytes > 0, "{counts:?}");
    });
}

#[test]
fn next_user_of_a_port_starts_at_zero() {
    in_namespace(async || {
        let mut node = CountingNode::start([VISIBLE, service("old", TCP, 80..=80)]);
        let removal = |name| TrafficInput::Service(ServiceKey::new("default", name), None);
        for (previous, has_pause) in [("old", false), ("new", false), ("new", true)] {
            node.connect(80..=80);
            if has_pause {
                node.apply([removal(previous)]);
            }
            node.apply([removal(previous), service("new", TCP, 80..=80)]);
            assert!(node.read("new").is_zero() && !node.exported().contains("default/"));

            node.connect(80..=80);
            assert_eq!(node.read("new").attempts, 2);
        }
    });
}

#[test]
fn limit_is_reported_until_idle_ports_make_room() {
    in_namespace(async || {
        let mut node = CountingNode::start([
            VISIBLE,
            service("many", TCP, 1..=1_000),
            service("late", TCP, 2_000..=2_000),
        ]);
        node.connect(1..=999);
        assert_eq!(node.read("many").attempts, 1_998);
        assert!(node.exported().contains("traffic_limit_reached 0"));

        node.connect(1_000..=2_000);
        assert!(node.read("late").is_zero() && node.metrics.to_state().limit_reached);
        assert!(node.exported().contains("traffic_limit_reached 1"));

        node.advance(Duration::from_mins(1));
        assert_eq!(node.metrics.to_state().ports, []);
        assert_eq!(node.exported().matches("{service=").count(), 5_000);

        for _ in 0..2 {
            node.now += Duration::from_mins(15);
            node.apply([]);
        }
        assert!(!node.exported().contains("{service=") && !node.metrics.to_state().limit_reached);
        node.connect(1_000..=2_000);
        assert_eq!([node.read("many").attempts, node.read("late").attempts], [2, 2]);
    });
}

#[test]
fn changed_table_is_repaired_without_a_spike() {
    in_namespace(async || {
        let mut node = CountingNode::start([VISIBLE, service("web", TCP, 80..=80)]);
        (0..50).for_each(|_| node.connect(80..=80));
        assert_eq!(node.read("web").attempts, 100);

        let restore = format!("flush ruleset; {}", run_nft("list ruleset"));
        let changes = [
            "flush ruleset",
            &restore,
            "flush table ip6 purelb-traffic",
            "add table ip purelb-traffic { flags dormant; }",
        ];
        for (change, total) in changes.into_iter().zip([102, 104, 106, 108]) {
            run_nft(change);
            node.advance(READ_INTERVAL);
            assert!(node.metrics.to_state().unavailable.is_some(), "{change}");

            node.connect(80..=80);
            assert_eq!(node.read("web").attempts, 2, "{change}");
            assert!(node.exported().contains(&format!("}} {total}\n")), "{change}");
        }
    });
}

#[test]
fn node_that_may_not_see_traffic_reports_no_zero() {
    in_namespace(async || {
        let mut node = CountingNode::start([service("web", TCP, 80..=80)]);
        node.assert_unavailable("just started");

        node.apply([TrafficInput::Visibility(Visibility::Uncertain)]);
        node.advance(Duration::from_mins(1));
        node.assert_unavailable("eBPF");
        node.connect(80..=80);
        assert_eq!(node.read("web").attempts, 2);

        node.apply([TrafficInput::Visibility(Visibility::NoKubeProxy)]);
        node.assert_unavailable("kube-proxy");
        assert_eq!(run_nft("list tables"), "");
    });
}

#[test]
fn refusal_is_reported_and_retried() {
    in_namespace(async || {
        // The kernel reserves a table with the flag `owner` for its creator, and removes it when that exits.
        let mut owner = Command::new("nft")
            .arg("-i")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        writeln!(
            owner.stdin.as_ref().unwrap(),
            "add table ip purelb-traffic {{ flags owner; }}"
        )
        .unwrap();
        wait_for_tables(1);
        let mut node = CountingNode::start([VISIBLE, service("web", TCP, 80..=80)]);
        node.assert_unavailable("the kernel refuses");

        owner.wait().unwrap();
        node.advance(Duration::from_mins(1));
        node.connect(80..=80);
        assert_eq!(node.read("web").attempts, 2);
    });
}

fn wait_for_tables(count: usize) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while run_nft("list tables").lines().count() != count {
        assert!(Instant::now() < deadline, "expected {count} tables");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn stopped_or_disabled_thread_leaves_no_table() {
    in_namespace(async || {
        let mut thread = TrafficThread::start("a", true, &TrafficMetrics::default());
        thread.send(vec![VISIBLE, service("web", TCP, 80..=80)]);
        wait_for_tables(2);
        thread.stop().await;
        wait_for_tables(0);

        run_nft("add table ip purelb-traffic");
        let _disabled = TrafficThread::start("a", false, &TrafficMetrics::default());
        wait_for_tables(0);
    });
}

#[test]
#[ignore = "a measurement: make bench-load"]
fn measure_reading_1000_active_ports() {
    const READINGS: u32 = 20;
    in_namespace(async || {
        let mut node = CountingNode::start([VISIBLE, service_on(&VIPS[..1], "many", TCP, 1..=1_000)]);
        // The refused connections below add each port's fifth counter.
        for port in 1..=1_000 {
            let _listener = TcpListener::bind(("::", port)).unwrap();
            node.connect(port..=port);
        }

        let mut busy = Duration::ZERO;
        for _ in 0..READINGS {
            node.connect(1..=1_000);
            let started = Instant::now();
            node.advance(READ_INTERVAL);
            busy += started.elapsed();
        }

        let percent = 100.0 * busy.div_duration_f64(READ_INTERVAL * READINGS);
        println!(
            "reading 1,000 ports: {:.1?}, or {percent:.2}% of a core",
            busy / READINGS
        );
        assert_eq!(node.metrics.to_state().ports.len(), 1_000);
        assert!(percent < 1.0);
    });
}
