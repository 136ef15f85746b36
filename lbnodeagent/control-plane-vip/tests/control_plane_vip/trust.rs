//! Which messages count, and how much they can cause.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use control_plane_vip::election::{NodeRole, NodeStatus};
use control_plane_vip::message::{
    Beacon, ClientConnection, MAX_CLIENTS_PER_MESSAGE, MAX_MESSAGE_LEN, MessageBody, MessageCodec, PeerMessage,
};
use control_plane_vip::wake_schedule::MAX_CLIENTS;

use crate::common::addr;
use crate::network::{Host, Network, VIP_V4, VIP_V6, for_each_case, wait_until};
use crate::node::{Node, TempFile, holders, wait_for_holder};

const BEACON_PORT: u16 = 7937;
const OLD_KEY: &str = "0123456789abcdef-old";
const NEW_KEY: &str = "0123456789abcdef-new";

/// A host that receives the nodes' beacons, and sends messages of the test.
struct MockPeer {
    socket: UdpSocket,
    codec: MessageCodec,
    address: IpAddr,
    sequence: u64,
}

impl MockPeer {
    fn new(host: &Host, vip: &str, keys: &[Vec<u8>]) -> Self {
        let any = if vip == VIP_V4 { "0.0.0.0" } else { "::" };
        let socket = host.enter(|| UdpSocket::bind((any, BEACON_PORT)).unwrap());
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        Self {
            socket,
            codec: MessageCodec::new(addr(vip), keys).unwrap(),
            address: host.address(vip),
            sequence: 0,
        }
    }

    /// Waits for a beacon that `accepts` selects.
    fn receive_beacon(&self, accepts: impl Fn(&Beacon) -> bool) -> (PeerMessage, Beacon) {
        let deadline = Instant::now() + Duration::from_secs(40);
        let mut buffer = [0; MAX_MESSAGE_LEN];
        loop {
            assert!(Instant::now() < deadline, "the beacon does not come");
            // A socket with a timeout is not restarted after a signal, such as that of an ending child process.
            let length = match self.socket.recv(&mut buffer) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                result => result.unwrap(),
            };
            let message = self.codec.decode(&buffer[..length]).unwrap();
            if let MessageBody::Beacon(beacon) = message.body.clone()
                && accepts(&beacon)
            {
                return (message, beacon);
            }
        }
    }

    fn send(&mut self, to: IpAddr, ttl: u32, session: u64, body: MessageBody) {
        self.sequence += 1;
        let message = PeerMessage {
            sender: self.address,
            session,
            sequence: self.sequence,
            body,
        };
        self.send_bytes(to, ttl, &self.codec.encode(&message));
    }

    fn send_bytes(&self, to: IpAddr, ttl: u32, bytes: &[u8]) {
        let socket = socket2::SockRef::from(&self.socket);
        match to {
            IpAddr::V4(_) => socket.set_ttl_v4(ttl).unwrap(),
            IpAddr::V6(_) => socket.set_unicast_hops_v6(ttl).unwrap(),
        }
        self.socket.send_to(bytes, (to, BEACON_PORT)).unwrap();
    }
}

/// The beacon of a node that takes no part, and receives the beacons of `session`.
fn beacon_naming(session: u64) -> MessageBody {
    MessageBody::Beacon(Beacon {
        status: NodeStatus::default(),
        mac: [2, 0, 0, 0, 0, 9],
        sessions: vec![session],
    })
}

fn with_key_file(file: &TempFile) -> String {
    format!("{VIP_V4} --key-file {}", file.path())
}

#[test]
fn two_clusters_on_one_link_ignore_each_other() {
    let network = Network::new();
    let mut first = Node::start_all(&network, [1, 2], VIP_V4);
    let second = Node::start_all(&network, [3, 4], "10.31.0.200");
    let first_holder = wait_for_holder(&first, VIP_V4);
    let second_holder = wait_for_holder(&second, "10.31.0.200");

    // A holder that is stopped hands the address over before it ends.
    first[first_holder].terminate();
    assert_eq!(holders(&first, VIP_V4), [1 - first_holder]);

    assert_eq!(wait_for_holder(&second, "10.31.0.200"), second_holder);
    for node in &second {
        assert_eq!(node.metric("refused_total"), Some(0));
        assert_eq!(node.metric("conflict"), Some(0));
    }
}

#[test]
fn wrong_key_is_reported_and_rotation_moves_nothing() {
    let key_files = [
        OLD_KEY.to_owned(),
        format!("{OLD_KEY}\n{NEW_KEY}\n"),
        format!("{NEW_KEY}\r\n{OLD_KEY}\r\n"),
        NEW_KEY.to_owned(),
    ];
    let key_files = key_files.map(|keys| TempFile::new(&keys));
    let network = Network::new();
    let mut nodes = Node::start_all(&network, [1, 2], &with_key_file(&key_files[0]));
    let holder = wait_for_holder(&nodes, VIP_V4);

    for key_file in &key_files[1..] {
        for index in 0..nodes.len() {
            nodes[index].restart(&with_key_file(key_file));
            assert_eq!(wait_for_holder(&nodes, VIP_V4), holder);
            assert!(nodes.iter().all(|node| node.metric("refused_total") == Some(0)));
        }
    }

    let with_old_key = Node::start(&network.add_host(3), &with_key_file(&key_files[0]));
    let without_key = Node::start(&network.add_host(4), VIP_V4);
    for outsider in [with_old_key, without_key] {
        outsider.wait_for_problem("give all the same --key-file");
        assert_eq!(outsider.metric("takeovers_total"), Some(0));
    }
    nodes[holder].wait_for_log("its signature is wrong");
    assert_eq!(wait_for_holder(&nodes, VIP_V4), holder);
    assert!(!nodes[holder].log().contains("released the address"));
}

#[test]
fn messages_from_other_links_are_ignored() {
    const ROUTED: u64 = 1;
    const OTHER_INTERFACE: u64 = 2;
    const ON_LINK: u64 = 3;

    for_each_case([VIP_V4, VIP_V6], |vip| {
        let network = Network::new();
        let (host, peer_host) = (network.add_host(1), network.add_host(9));
        host.connect("eth1", &peer_host, "eth1");
        for (host, number) in [(&host, 1), (&peer_host, 9)] {
            host.ip(&format!("address add 10.32.0.{number}/24 dev eth1"));
            host.ip(&format!("address add fd00::{number}/64 dev eth1 nodad"));
        }
        let second_address = addr(if vip == VIP_V4 { "10.32.0.1" } else { "fd00::1" });
        let mut peer = MockPeer::new(&peer_host, vip, &[]);
        let _node = Node::start(&host, vip);
        let session = peer.receive_beacon(|_| true).0.session;

        // A node's beacons name the sessions that it receives. The first round may wait for address resolution.
        for on_link in [ON_LINK, ON_LINK + 1] {
            peer.send(host.address(vip), 254, ROUTED, beacon_naming(session));
            peer.send(second_address, 255, OTHER_INTERFACE, beacon_naming(session));
            peer.send(host.address(vip), 255, on_link, beacon_naming(session));
            let (_, beacon) = peer.receive_beacon(|beacon| beacon.sessions.contains(&on_link));
            assert!(beacon.sessions.iter().all(|session| *session >= ON_LINK), "{beacon:?}");
        }
    });
}

#[test]
fn replayed_beacons_change_nothing() {
    let key_file = TempFile::new(OLD_KEY);
    let network = Network::new();
    let recorder = MockPeer::new(&network.add_host(9), VIP_V4, &[OLD_KEY.into()]);
    let mut nodes = Node::start_all(&network, [1, 2], &with_key_file(&key_file));

    // These beacons outrank a holder that no node follows.
    let outranks = |beacon: &Beacon| beacon.status.role == NodeRole::Holder && beacon.status.term > 0;
    let recording = [(); 3].map(|()| recorder.codec.encode(&recorder.receive_beacon(outranks).0));
    let holder = wait_for_holder(&nodes, VIP_V4);
    nodes[holder].terminate();

    // A restarted process does not remember which messages have arrived.
    let successor = &mut nodes[1 - holder];
    for is_restarted in [false, true] {
        if is_restarted {
            successor.restart(&with_key_file(&key_file));
        }
        successor.wait_for_metric("held", 1);
        successor.wait_for_metric("peers", 0);

        // The malformed message shows when the node has read the others.
        for bytes in recording.iter().chain([&recorder.codec.sign(b"end")]) {
            recorder.send_bytes(successor.host.address(VIP_V4), 255, bytes);
        }
        successor.wait_for_metric("refused_total", 1);
        assert_eq!(successor.metric("peers"), Some(0));
        assert!(successor.host.has(VIP_V4) && !successor.log().contains("released the address"));
    }
}

#[test]
fn flood_of_client_lists_causes_bounded_segments() {
    const BURST: u64 = 60_001;
    const SEGMENTS_PER_SECOND: u64 = 200;

    let network = Network::new();
    let (peer_host, client_host) = (network.add_host(8), network.add_host(9));
    client_host.filter_input("tcp sport 6443 counter drop");
    let count_segments = || {
        let rules = client_host.nft("list ruleset");
        rules
            .split_whitespace()
            .skip_while(|word| *word != "packets")
            .nth(1)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    let mut peer = MockPeer::new(&peer_host, VIP_V4, &[]);
    let [node] = Node::start_all(&network, [1], VIP_V4);
    let (holder, _) = peer.receive_beacon(|beacon| beacon.status.role == NodeRole::Holder);

    // The lists name more connections than a node remembers.
    let client = client_host.address(VIP_V4);
    let ports = (1..).take(2 * MAX_CLIENTS).collect::<Vec<u16>>();
    let mut connections = ports
        .iter()
        .map(|port| ClientConnection(SocketAddr::new(client, *port), 6443))
        .cycle();
    let mut flood = || {
        peer.send(holder.sender, 255, 1, beacon_naming(holder.session));
        for _ in 0..20 {
            let list = connections.by_ref().take(MAX_CLIENTS_PER_MESSAGE).collect();
            peer.send(holder.sender, 255, 1, MessageBody::Clients(list));
        }
    };

    // The flood lasts long enough to use up the burst. On a busy machine, it goes on until the node has reacted.
    let start = Instant::now();
    wait_until("the node has sent a full list's segments", || {
        flood();
        start.elapsed() > Duration::from_secs(12) && count_segments() >= MAX_CLIENTS as u64
    });

    let segments = count_segments();
    let limit = BURST + SEGMENTS_PER_SECOND * (start.elapsed().as_secs() + 1);
    assert!(segments <= limit, "{segments} of {limit}");
    assert!(node.host.has(VIP_V4) && node.is_ready());
}
