//! The failure detector on real sockets: which probes get a reply, and when.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_liveness as liveness;

#[path = "../../linux/tests/common/mod.rs"]
mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use common::{
    FrameCapture, GOSSIP_KEY, NeighborHost, add_usable_address, addr, create_veth_pair, find_link, in_namespace, ip,
    probed_ip,
};
use linux::neighbor::NeighborAnnouncer;
use linux::neighbor::frame::{arp_probe, arp_request, parse_address_claim};
use liveness::allowlist::PeerAllowlist;
use liveness::detector::packet::{DetectorPacket, PACKET_LEN, PacketKeys, PacketKind, node_id};
use liveness::detector::{
    DETECTOR_PORT, DetectorConfig, DetectorHandle, HEARTBEAT_INTERVAL, NeighborProbeParams, PeerState, ProbeAssignment,
    ProbeTarget,
};
use liveness::gossip::GossipKeys;
use liveness::probe_assignment::add_owner_targets;
use liveness::source_selector::SourceSelector;
use tokio::net::UdpSocket;
use tokio::time::timeout;

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Many times what a reply over loopback takes.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

fn node_address(n: u8) -> SocketAddr {
    (IpAddr::from([127, 0, 0, n]), DETECTOR_PORT).into()
}

fn start_detector(n: u8, allowlist: &PeerAllowlist) -> DetectorHandle {
    let config = DetectorConfig {
        allowlist: allowlist.clone(),
        bind: vec![node_address(n)],
        ..DetectorConfig::new(format!("node{n}"), GossipKeys::new(GOSSIP_KEY, []).unwrap())
    };
    DetectorHandle::start(&config).unwrap()
}

fn probe_target(n: u8) -> ProbeTarget {
    ProbeTarget {
        node: format!("node{n}"),
        link: 1,
        address: node_address(n).ip(),
    }
}

/// Sends a packet, and returns whether it gets a reply.
async fn is_answered(socket: &UdpSocket, packet: &[u8], to: u8) -> bool {
    socket.send_to(packet, node_address(to)).await.unwrap();
    timeout(ANSWER_TIMEOUT, socket.recv(&mut [0; 100])).await.is_ok()
}

#[test]
fn captured_probe_is_answered_once_to_nodes() {
    in_namespace(async || {
        // Capture the probes of node 2 to node 3.
        let prober = start_detector(2, &PeerAllowlist::default());
        let capture = UdpSocket::bind(node_address(3)).await.unwrap();
        prober.set_targets(add_owner_targets(
            &ProbeAssignment::new(),
            &[(probe_target(3), None)].into(),
        ));
        let mut packets = Vec::new();
        while packets.len() < 4 {
            let mut packet = [0; 100];
            let length = timeout(WAIT_TIMEOUT, capture.recv(&mut packet)).await.unwrap().unwrap();
            assert_eq!(length, PACKET_LEN);
            packets.push(packet[..length].to_vec());
        }
        drop(capture);

        // A child that another test has forked keeps a copy of the socket until it calls `exec`.
        let is_bound = || {
            let sockets = std::fs::read_to_string("/proc/thread-self/net/udp").unwrap();
            sockets.contains(&format!("0300007F:{:04X}", node_address(3).port()))
        };
        while is_bound() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        let allowlist = PeerAllowlist::default();
        let _owner = start_detector(3, &allowlist);
        prober.set_targets(ProbeAssignment::new());
        let foreign = UdpSocket::bind("127.0.0.9:0").await.unwrap();

        assert!(
            is_answered(&foreign, &packets[1], 3).await,
            "before the Nodes are known"
        );
        assert!(!is_answered(&foreign, &packets[1], 3).await, "the same again");
        assert!(is_answered(&foreign, &packets[0], 3).await, "one that was overtaken");
        assert!(!is_answered(&foreign, &packets[0], 3).await, "the same again");

        allowlist.set([node_address(2).ip()].into());
        assert!(!is_answered(&foreign, &packets[2], 3).await, "to no Node");
        let node = UdpSocket::bind("127.0.0.2:0").await.unwrap();
        assert!(is_answered(&node, &packets[3], 3).await, "to a Node");
        let too_long = |bytes: &[u8]| [bytes, &[0]].concat();
        assert!(!is_answered(&node, &too_long(&packets[3]), 3).await, "no packet");
    });
}

#[test]
fn allowlisted_prober_gets_answers() {
    in_namespace(async || {
        let allowlist = PeerAllowlist::default();
        allowlist.set([node_address(2).ip(), node_address(3).ip()].into());
        let prober = start_detector(2, &allowlist);
        let _owner = start_detector(3, &allowlist);
        let mut states_rx = prober.peer_states();

        prober.set_targets(add_owner_targets(
            &ProbeAssignment::new(),
            &[(probe_target(3), None)].into(),
        ));
        let agent_answers =
            |states: &BTreeMap<ProbeTarget, PeerState>| states.get(&probe_target(3)) == Some(&PeerState::Agent);
        timeout(WAIT_TIMEOUT, states_rx.wait_for(agent_answers))
            .await
            .unwrap()
            .unwrap();
    });
}

#[test]
fn probes_leave_from_an_address_that_peers_accept() {
    in_namespace(async || {
        // The kernel sends to a local address from that address.
        for (published, chosen) in [("192.0.2.1/24", "192.0.2.9"), ("2001:db8::1/32", "2001:db8:1::9")] {
            let (published, chosen): (ipnet::IpNet, _) = (published.parse().unwrap(), addr(chosen));
            for address in [published.addr(), chosen] {
                add_usable_address(&address.to_string(), "lo");
            }
            let peer = UdpSocket::bind((chosen, DETECTOR_PORT)).await.unwrap();
            let socket = std::net::UdpSocket::bind(if chosen.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap();
            let allowlist = PeerAllowlist::default();
            let sources = SourceSelector::new(allowlist.clone());
            sources.set_published([published, "10.0.0.1/8".parse().unwrap()].into());

            let receive_source = async || {
                sources.send_to(&socket, b"probe", peer.local_addr().unwrap()).unwrap();
                let received = timeout(WAIT_TIMEOUT, peer.recv_from(&mut [0; 100])).await;
                received.unwrap().unwrap().1.ip()
            };
            allowlist.set([published.addr(), chosen].into());
            assert_eq!(receive_source().await, chosen, "peers accept the kernel's choice");
            allowlist.set([published.addr()].into());
            assert_eq!(receive_source().await, published.addr());
            ip(&format!("address del {} dev lo", published.addr()));
            assert_eq!(receive_source().await, chosen, "the published address is gone");
        }
    });
}

#[test]
fn heartbeats_are_aligned_across_nodes() {
    in_namespace(async || {
        let _first = start_detector(2, &PeerAllowlist::default());
        tokio::time::sleep(HEARTBEAT_INTERVAL / 2).await;
        let _second = start_detector(3, &PeerAllowlist::default());

        let prober = UdpSocket::bind("127.0.0.4:0").await.unwrap();
        let keys = PacketKeys::new(&GossipKeys::new(GOSSIP_KEY, []).unwrap());
        for n in [2, 3] {
            let probe = DetectorPacket {
                kind: PacketKind::Probe(HEARTBEAT_INTERVAL),
                has_taken_over: false,
                session: 1,
                sequence: 1,
                node: node_id(&format!("node{n}")),
            };
            prober.send_to(&probe.encode(&keys), node_address(n)).await.unwrap();
        }

        let mut arrivals = BTreeMap::<_, Vec<Instant>>::new();
        while let Ok(received) = timeout(HEARTBEAT_INTERVAL * 10, prober.recv_from(&mut [0; 100])).await {
            arrivals.entry(received.unwrap().1).or_default().push(Instant::now());
        }

        let distance = |a: &Instant, b: &Instant| a.max(b).duration_since(*a.min(b));
        let (first, second) = (&arrivals[&node_address(2)], &arrivals[&node_address(3)]);
        let nearest = first.iter().flat_map(|a| second.iter().map(move |b| distance(a, b)));
        assert!(nearest.min().unwrap() < HEARTBEAT_INTERVAL / 5);
    });
}

/// Switches with ARP inspection may drop requests from 0.0.0.0. A node that receives nothing still sends requests.
#[test]
fn vip_is_probed_in_both_forms_and_only_replies_count() {
    in_namespace(async || {
        create_veth_pair();
        let (near, far) = (find_link("eth0").await, find_link("far0").await);
        let (own_mac, mac) = (near.mac.unwrap(), far.mac.unwrap());
        let (own_ip, peer_ip) = ([10, 31, 0, 1], [10, 31, 0, 2]);
        let probe = NeighborProbeParams {
            ip: peer_ip.into(),
            mac,
            own_mac,
            own_ip: own_ip.into(),
        };
        let target = ProbeTarget {
            node: "peer".into(),
            link: near.index,
            address: addr("127.0.0.3"),
        };

        let (capture, peer) = (FrameCapture::open(), NeighborAnnouncer::open().unwrap());
        let targets = [(target.clone(), Some(probe))].into();
        let request = arp_request(mac, peer_ip.into(), own_ip.into(), Some(own_mac));
        let forms = [own_ip, [0; 4]].map(|sender| arp_request(own_mac, sender.into(), peer_ip.into(), Some(mac)));

        // A stalled detector may time out before it has sent both forms. A new one then repeats the probes.
        let mut sent = Vec::new();
        for n in 10..50 {
            let prober = start_detector(n, &PeerAllowlist::default());
            prober.set_targets(add_owner_targets(&ProbeAssignment::new(), &targets));

            let (states, deadline) = (prober.peer_states(), Instant::now() + WAIT_TIMEOUT);
            while !matches!(
                states.borrow().get(&target),
                Some(PeerState::Unheard | PeerState::Silent)
            ) {
                assert!(Instant::now() < deadline, "requests keep the peer alive");
                peer.send(far.index, &request).await.unwrap();
                tokio::time::sleep(Duration::from_millis(2)).await;
                sent.extend(capture.frames(far.index, |frame| frame[12..14] == [8, 6] && frame[21] == 1));
            }

            assert!(sent.iter().all(|frame| forms.iter().any(|form| frame == form)));
            let has_both_forms = forms.iter().all(|form| sent.iter().any(|frame| frame == form));
            if has_both_forms && states.borrow()[&target] == PeerState::Unheard {
                return;
            }
        }
        panic!("no detector sent both forms and left the peer unheard: {sent:?}");
    });
}

const PEER_VIP: &str = "10.31.0.200";

/// A detector that watches a peer. The peer's agent runs on loopback, and a neighbouring host plays its kernel.
struct WatchedPeer {
    prober: DetectorHandle,
    agent: Option<DetectorHandle>,
    target: ProbeTarget,
    host: NeighborHost,
    /// Captures the frames that reach the peer.
    tap: FrameCapture,
}

impl WatchedPeer {
    /// Returns when the peer has been healthy for a while, on a network that passes all ARP packets.
    async fn start() -> Self {
        Self::start_with(true, |_| {}).await
    }

    /// `prepare` configures the peer's kernel before the agents start.
    async fn start_with(has_vip: bool, prepare: fn(&NeighborHost)) -> Self {
        create_veth_pair();
        let (near, far) = (find_link("eth0").await, find_link("far0").await);
        let host = NeighborHost::new();
        host.ip(&format!("address add {PEER_VIP}/32 dev far0"));
        prepare(&host);
        let tap = host.run(FrameCapture::open);
        ip("address add 10.31.0.2/32 dev lo");
        let (own_ip, address) = (addr("10.31.0.1"), addr("10.31.0.2"));

        let allowlist = PeerAllowlist::default();
        allowlist.set([own_ip, address].into());
        let [prober, agent] = [("prober", own_ip), ("peer", address)].map(|(name, ip)| {
            let config = DetectorConfig {
                allowlist: allowlist.clone(),
                bind: vec![(ip, DETECTOR_PORT).into()],
                ..DetectorConfig::new(name.to_owned(), GossipKeys::new(GOSSIP_KEY, []).unwrap())
            };
            DetectorHandle::start(&config).unwrap()
        });

        let probe = NeighborProbeParams {
            ip: address,
            mac: far.mac.unwrap(),
            own_mac: near.mac.unwrap(),
            own_ip,
        };
        let target = ProbeTarget {
            node: "peer".into(),
            link: near.index,
            address,
        };
        let vip_probe = NeighborProbeParams {
            ip: addr(PEER_VIP),
            own_ip: addr("0.0.0.0"),
            ..probe
        };
        let mut targets = add_owner_targets(&ProbeAssignment::new(), &[(target.clone(), Some(probe))].into());
        targets.get_mut(&target).unwrap().vip_probe = has_vip.then_some((near.index, vip_probe));
        prober.set_targets(targets);

        let peer = Self {
            prober,
            agent: Some(agent),
            target,
            host,
            tap,
        };
        assert!(peer.reaches(PeerState::Agent, WAIT_TIMEOUT).await);
        tokio::time::sleep(Duration::from_millis(3_500)).await;
        peer
    }

    async fn reaches(&self, state: PeerState, within: Duration) -> bool {
        let mut states = self.prober.peer_states();
        let reached = states.wait_for(|states| states.get(&self.target) == Some(&state));
        timeout(within, reached).await.is_ok()
    }

    /// The IPs that ARP probes from 0.0.0.0 have asked the peer for since it started.
    fn probed_ips(&self) -> BTreeSet<IpAddr> {
        let frames = self.tap.frames_with_links();
        let probed = frames.iter().filter_map(|(_, frame)| probed_ip(frame));
        probed.filter(IpAddr::is_ipv4).collect()
    }
}

/// From now on, only ARP requests with a sender address get a reply.
fn drop_replies_to_arp_probes() {
    let rules = "table netdev switch { chain port { type filter hook ingress device eth0 priority 0; \
                 arp daddr ip 0.0.0.0 drop; }; }";
    assert!(Command::new("nft").arg(rules).status().unwrap().success());
}

/// A switch with ARP suppression keeps replying to ordinary requests for a dead node.
#[test]
fn dead_peer_behind_arp_suppression_is_silent() {
    in_namespace(async || {
        let mut peer = WatchedPeer::start().await;
        peer.agent = None;
        drop_replies_to_arp_probes();
        assert!(peer.reaches(PeerState::Silent, WAIT_TIMEOUT).await);
        assert_eq!(peer.probed_ips(), [addr(PEER_VIP)].into());
    });
}

/// The inspection is turned on while the agents run.
#[test]
fn peer_without_agent_behind_arp_inspection_stays_alive() {
    in_namespace(async || {
        let mut peer = WatchedPeer::start().await;
        drop_replies_to_arp_probes();
        tokio::time::sleep(Duration::from_secs(12)).await;

        peer.agent = None;
        assert!(peer.reaches(PeerState::Node, WAIT_TIMEOUT).await);
        assert!(!peer.reaches(PeerState::Silent, Duration::from_millis(1500)).await);
    });
}

/// Checks the peer's address for conflicts as RFC 5227 describes, for longer than the detector keeps probing. Returns
/// the frames that count as conflicts: any ARP packet from that address, and another host's probe for it.
fn check_for_conflicts(host: &NeighborHost, tap: &FrameCapture) -> Vec<Vec<u8>> {
    let address = [10, 31, 0, 2];
    host.run(|| {
        let link = nix::net::if_::if_nametoindex("far0").unwrap();
        let socket = NeighborAnnouncer::open().unwrap();
        for _ in 0..3 {
            let probe = arp_probe([2, 0, 0, 0, 0, 2], address.into(), None);
            socket.try_send(link, &probe).unwrap();
            std::thread::sleep(Duration::from_millis(600));
        }
        tap.frames(link, |frame| {
            parse_address_claim(frame).is_some_and(|(ip, _)| ip == IpAddr::from(address))
        })
    })
}

/// `nmcli connection up` removes the node's IP, and checks it for conflicts before adding it again.
#[test]
fn peer_that_checks_its_own_address_sees_no_conflict() {
    for has_agent in [true, false] {
        in_namespace(async move || {
            let mut peer = WatchedPeer::start().await;
            // The watcher's namespace has the peer's IP too, for the peer's agent.
            std::fs::write("/proc/sys/net/ipv4/conf/eth0/arp_ignore", "1").unwrap();
            if !has_agent {
                peer.agent = None;
                assert!(peer.reaches(PeerState::Node, WAIT_TIMEOUT).await);
                // A node without an agent counts as alive while it has a VIP.
                peer.host.ip(&format!("address del {PEER_VIP}/32 dev far0"));
            }

            peer.host.ip("address del 10.31.0.2/16 dev far0");
            let tap = peer.host.run(FrameCapture::open);
            peer.agent = None;
            assert_eq!(check_for_conflicts(&peer.host, &tap), [[0; 0]; 0]);
            assert!(peer.reaches(PeerState::Silent, WAIT_TIMEOUT).await);
        });
    }
}

/// Makes the peer route to the watcher over another NIC, so that it ignores ARP requests from the watcher's IP.
fn enable_strict_rp_filter(host: &NeighborHost) {
    host.ip("link add other up type veth peer name unused");
    host.ip("link set unused up");
    host.ip("route add 10.31.0.1 dev other");
    host.run(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap());
}

/// The filter is turned on while the agents run.
#[test]
fn peer_without_agent_and_with_strict_rp_filter_stays_alive() {
    in_namespace(async || {
        let mut peer = WatchedPeer::start().await;
        enable_strict_rp_filter(&peer.host);
        tokio::time::sleep(Duration::from_secs(12)).await;

        peer.agent = None;
        assert!(peer.reaches(PeerState::Node, WAIT_TIMEOUT).await);
        assert!(!peer.reaches(PeerState::Silent, Duration::from_millis(2500)).await);
    });
}

/// Captures a peer's whole life: it starts, runs, loses its agent, and then loses its addresses.
fn check_that_only_vips_are_probed(has_vip: bool, ignores_requests: bool) {
    in_namespace(async move || {
        let prepare = if ignores_requests {
            enable_strict_rp_filter
        } else {
            |_: &_| {}
        };
        let mut peer = WatchedPeer::start_with(has_vip, prepare).await;
        peer.agent = None;
        assert!(peer.reaches(PeerState::Node, WAIT_TIMEOUT).await);
        assert!(!peer.reaches(PeerState::Silent, Duration::from_millis(2500)).await);

        peer.host.ip("-4 address flush dev far0");
        let is_decidable = has_vip || !ignores_requests;
        let wait = if is_decidable { WAIT_TIMEOUT } else { WAIT_TIMEOUT / 4 };
        let is_silent = peer.reaches(PeerState::Silent, wait).await;
        assert_eq!(peer.probed_ips(), has_vip.then(|| addr(PEER_VIP)).into_iter().collect());
        assert_eq!(is_silent, is_decidable);
    });
}

#[test]
fn own_ip_of_an_ordinary_peer_gets_no_arp_probe() {
    check_that_only_vips_are_probed(true, false);
    check_that_only_vips_are_probed(false, false);
}

#[test]
fn own_ip_of_a_peer_that_ignores_requests_gets_no_arp_probe() {
    check_that_only_vips_are_probed(true, true);
    check_that_only_vips_are_probed(false, true);
}
