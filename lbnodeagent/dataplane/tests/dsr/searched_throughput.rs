//! Measures what the message budget costs a flow that has just moved, with real sockets. The router is the client, and
//! the last node is the server.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::*;

const ROUNDS: usize = 5;
const SENDING_TIME: Duration = Duration::from_secs(3);
const DATAGRAM_INTERVAL: Duration = Duration::from_micros(100);
/// The server stops counting after this much silence.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const POD_IP: &str = "10.244.0.2";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReceiverState {
    /// The receiver remembers the flow after the first search.
    Normal,
    FullFlowTable,
    /// The server is the previous owner, and replies to no queries.
    ServerWithoutTable,
}

struct Cluster {
    network: TestNetwork,
    nodes: Vec<u8>,
    server: u8,
    state: ReceiverState,
}

impl Cluster {
    fn new(size: u8, state: ReceiverState) -> Self {
        let nodes: Vec<u8> = (1..=size).collect();
        let mut network = TestNetwork::with_nodes(&nodes, &[]);
        network.use_kernel_switch();
        network.start_proxy(size);
        network.on(size, || ip(&format!("address add {POD_IP} dev lo")));
        // Unmerged segments are the worst case for a limit that counts packets.
        network.on(ROUTER, || ip("link set eth0 gso_max_segs 1"));

        let cluster = Self {
            network,
            nodes,
            server: size,
            state,
        };
        cluster.write_tables(true);
        if state == ReceiverState::FullFlowTable {
            let element = |number: u32| {
                let [_, high, ..] = number.to_be_bytes();
                format!(
                    "172.28.0.{high} . {} . 10.200.0.1 . tcp . 80 timeout 1h : 0:2",
                    number & 0xffff
                )
            };
            cluster
                .network
                .on(1, || add_elements("flows", (0..MAX_FLOWS).map(element)));
        }
        cluster
    }

    /// The slots lead to node 2, which returns the packets.
    fn write_tables(&self, has_budget: bool) {
        let server_has_table = self.state != ReceiverState::ServerWithoutTable;
        for &node in self
            .nodes
            .iter()
            .filter(|node| **node != self.server || server_has_table)
        {
            self.network.on(node, || {
                let mut table = table_of_node(node, &self.nodes, &[2]).with_vips(|vip| {
                    vip.previous_owner = Some(self.server.into());
                    vip.has_moved = true;
                });
                table.nodes.peers.last_mut().unwrap().has_table = server_has_table;
                write_table(&table);
                if !has_budget {
                    disable_budget();
                }
            });
        }
    }

    /// Opens a flow through the server's node, and then moves the VIP to node 1.
    fn open_and_move<T: Send>(&self, open: impl FnOnce() -> T + Send) -> T {
        self.network.route_vips_to(&[self.server]);
        // The server's own table would forward the new flow.
        let set_table = |flags: &str| {
            if self.state != ReceiverState::ServerWithoutTable {
                let command = format!("add table ip purelb-flows {flags}");
                self.network.on(self.server, || run_nft(&command));
            }
        };

        set_table("{ flags dormant ; }");
        let flow = self.network.on(ROUTER, open);
        set_table("");
        self.network.route_vips_to(&[1]);
        flow
    }

    /// The bytes that the server receives.
    fn upload(&self) -> usize {
        let listener = self
            .network
            .on(self.server, || TcpListener::bind((POD_IP, 80)).unwrap());
        let (mut client, (mut server, _)) = self.open_and_move(|| {
            let client = TcpStream::connect((VIPS[0], 80)).unwrap();
            (client, listener.accept().unwrap())
        });
        client.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
        server.set_read_timeout(Some(SENDING_TIME)).unwrap();

        let end = Instant::now() + SENDING_TIME;
        let sender = std::thread::spawn(move || {
            while Instant::now() < end {
                let _ = client.write(&[0; 16_384]);
            }
        });
        let (mut received, mut buffer) = (0, vec![0; 1 << 16]);
        while Instant::now() < end {
            received += server.read(&mut buffer).unwrap_or(0);
        }
        sender.join().unwrap();
        received
    }

    /// The datagrams of a QUIC connection that the server receives.
    fn send_datagrams(&self) -> usize {
        let server = self.network.on(self.server, || UdpSocket::bind((POD_IP, 443)).unwrap());
        let client = self.open_and_move(|| {
            let client = UdpSocket::bind("0.0.0.0:0").unwrap();
            client.connect((VIPS[0], 443)).unwrap();
            client.send(&[0xc3]).unwrap();
            let (_, sender) = server.recv_from(&mut [0]).unwrap();
            server.send_to(&[0xc3], sender).unwrap();
            client
        });
        nix::sys::socket::setsockopt(&server, nix::sys::socket::sockopt::RcvBufForce, &(64 << 20)).unwrap();
        server.set_read_timeout(Some(IDLE_TIMEOUT)).unwrap();

        let started_at = Instant::now();
        let mut next = Duration::ZERO;
        while started_at.elapsed() < SENDING_TIME {
            std::thread::sleep(next.saturating_sub(started_at.elapsed()));
            client.send(&[0x43; 200]).unwrap();
            next += DATAGRAM_INTERVAL;
        }
        std::iter::from_fn(|| server.recv(&mut [0]).ok()).count()
    }
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn measured_budget_keeps_the_rate_of_searched_flows() {
    use ReceiverState::{FullFlowTable, Normal, ServerWithoutTable};

    for (size, state) in [
        (4, FullFlowTable),
        (4, ServerWithoutTable),
        (64, Normal),
        (64, FullFlowTable),
    ] {
        in_namespace(async move || {
            let cluster = Cluster::new(size, state);
            let mut results = BTreeMap::<(&str, bool), Vec<usize>>::new();
            for has_budget in [true, false, false, true].into_iter().cycle().take(2 * ROUNDS) {
                cluster.write_tables(has_budget);
                results.entry(("bytes", has_budget)).or_default().push(cluster.upload());
                results
                    .entry(("datagrams", has_budget))
                    .or_default()
                    .push(cluster.send_datagrams());
            }

            for unit in ["bytes", "datagrams"] {
                let [with, without] = [true, false].map(|has_budget| {
                    let counts = results.get_mut(&(unit, has_budget)).unwrap();
                    counts.sort_unstable();
                    counts[ROUNDS / 2]
                });
                let percent = (100 * with).checked_div(without).expect("nothing arrived");
                println!("{size} nodes, {state:?}: {with} {unit} with the budget, {without} without: {percent}%");
            }

            let count_drops = |node: &u8| cluster.network.on(*node, || counter_total(FlowCounter::OverBudget));
            assert_eq!(cluster.nodes.iter().map(count_drops).sum::<u64>(), 0);
        });
    }
}
