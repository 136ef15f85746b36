//! Gossip between real members, on the loopback of a network namespace of their own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_liveness as liveness;

#[path = "../../linux/tests/common/mod.rs"]
mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::time::{Duration, Instant};

use common::{GOSSIP_KEY, in_namespace, ip};
use decisions::placement::holders::HeldVips;
use liveness::allowlist::PeerAllowlist;
use liveness::gossip::stream_limits::{FRAME_HEADER_LEN, MAX_FRAME_LEN, MAX_STREAMS_PER_ADDRESS};
use liveness::gossip::{
    GOSSIP_PORT, GossipConfig, GossipError, GossipKeys, GossipMetrics, HolderMessage, JoinFailure, JoinRefusal,
    ListVersion, LiveMembers, Membership, NodeMeta,
};
use memberlist::proto::{Alive, Dead, EncryptionAlgorithm, Message, ProtoEncoder, SecretKey};
use memberlist::transport::Node;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use smol_str::SmolStr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing_subscriber::layer::SubscriberExt;

const OTHER_KEY: &[u8] = b"another key of thirty-two bytes!";
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

type MembersReceiver = watch::Receiver<LiveMembers>;

/// The address of node n: 127.0.0.n.
fn node_address(n: u8) -> SocketAddr {
    SocketAddr::new(IpAddr::from([127, 0, 0, n]), GOSSIP_PORT)
}

fn node_name(n: u8) -> String {
    format!("node{n}")
}

fn node_config(n: u8, keys: GossipKeys) -> GossipConfig {
    GossipConfig {
        bind: vec![node_address(n)],
        meta: NodeMeta {
            generation: n.into(),
            ..NodeMeta::default()
        },
        ..GossipConfig::new(node_name(n), node_address(n).ip(), keys)
    }
}

async fn start_member(n: u8) -> (Membership, MembersReceiver) {
    Membership::start(node_config(n, GossipKeys::new(GOSSIP_KEY, []).unwrap()))
        .await
        .unwrap()
}

/// Starts nodes 2, 3 and 4, joins them and waits until each has all as members.
async fn start_three_members() -> [(Membership, MembersReceiver); 3] {
    let mut nodes = [start_member(2).await, start_member(3).await, start_member(4).await];
    for (members, _) in &nodes[1..] {
        members.join(node_address(2)).await.unwrap();
    }
    for (_, receiver) in &mut nodes {
        wait_for_members(receiver, &[2, 3, 4]).await;
    }
    nodes
}

async fn wait_until(receiver: &mut MembersReceiver, description: &str, condition: impl FnMut(&LiveMembers) -> bool) {
    let is_met = timeout(WAIT_TIMEOUT, receiver.wait_for(condition)).await.is_ok();
    assert!(is_met, "not {description} in {WAIT_TIMEOUT:?}: {:?}", receiver.borrow());
}

async fn wait_for_members(receiver: &mut MembersReceiver, nodes: &[u8]) {
    let names: BTreeSet<String> = nodes.iter().copied().map(node_name).collect();
    wait_until(receiver, &format!("{names:?}"), |members| {
        members.keys().cloned().collect::<BTreeSet<_>>() == names
    })
    .await;
}

#[test]
fn members_exchange_metadata() {
    in_namespace(async || {
        let mut nodes = start_three_members().await;
        for (members, receiver) in &nodes {
            for (n, member) in [2, 3, 4].into_iter().zip(receiver.borrow().values()) {
                assert_eq!(
                    (&member.name, member.addr, member.meta.generation),
                    (&node_name(n), node_address(n), n.into())
                );
            }
            assert_eq!(members.snapshot(), *receiver.borrow());
        }

        let meta = NodeMeta {
            ranks_by_health: true,
            has_no_daemon: true,
            advertises_nothing: true,
            advertises_all: true,
            has_outdated_view: true,
            has_tunnel: true,
            yields_vips: true,
            anycast_subnets: ["2001:db8::/64".parse().unwrap()].into(),
            health: std::collections::BTreeMap::new(),
            is_leaving: true,
            keeps_addresses: true,
            is_drained: false,
            is_starting: false,
            has_forwarding_table: true,
            has_proxy_rules: true,
            is_proxy_healthy: true,
            reaches_pods: true,
            has_forwarding_failed: true,
            handback_count: 3,
            generation: 7,
            subnets: ["10.31.0.0/16", "2001:db8::/64"]
                .iter()
                .map(|text| text.parse().unwrap())
                .collect(),
            macs: BTreeMap::from([("10.31.0.0".parse().unwrap(), [2, 0, 0, 0, 0, 11])]),
            unnumbered_subnets: ["192.168.56.0/24".parse().unwrap()].into(),
            unnumbered_macs: [[2, 0, 0, 0, 1, 11]].into(),
            moved_to: None,
        };

        let start = Instant::now();
        assert_eq!(nodes[0].0.set_meta(&meta).await.unwrap(), 0);
        for (_, receiver) in &mut nodes {
            wait_until(receiver, "told", |members| members["node2"].meta == meta).await;
        }
        println!("metadata seen by all after {:?}", start.elapsed());

        let oversized = NodeMeta {
            subnets: (0..200)
                .map(|net| format!("10.0.{net}.0/24").parse().unwrap())
                .collect(),
            ..NodeMeta::default()
        };
        assert_eq!(
            nodes[0].0.set_meta(&oversized).await.unwrap(),
            103,
            "what does not fit is counted"
        );
        for (_, receiver) in &mut nodes {
            wait_until(receiver, "told", |members| members["node2"].meta.subnets.len() == 97).await;
        }
    });
}

#[test]
fn member_leaves_at_once_and_can_rejoin() {
    /// Gossip needs longer than this to remove a member that is only silent.
    const MIN_DETECTION_TIME: Duration = Duration::from_secs(1);
    const MAX_LEAVE_TIME: Duration = Duration::from_millis(600);

    in_namespace(async || {
        let [(mut first, _), (_second, mut second), (_third, mut third)] = start_three_members().await;

        // A busy machine may delay some rounds, so one fast round is enough.
        let mut slow_rounds = Vec::new();
        for _ in 0..5 {
            let started = Instant::now();
            first.leave().await;
            let leave_time = started.elapsed();
            wait_for_members(&mut second, &[3, 4]).await;
            wait_for_members(&mut third, &[3, 4]).await;
            let removal_time = started.elapsed();

            let meta = NodeMeta {
                generation: 9,
                ..NodeMeta::default()
            };
            assert!(matches!(first.set_meta(&meta).await, Err(GossipError::Left)));
            assert!(matches!(first.join(node_address(3)).await, Err(GossipError::Left)));
            drop(first);

            let mut receiver;
            (first, receiver) = start_member(2).await;
            first.join(node_address(3)).await.unwrap();
            for receiver in [&mut receiver, &mut second, &mut third] {
                wait_for_members(receiver, &[2, 3, 4]).await;
            }

            if leave_time < MAX_LEAVE_TIME && removal_time < MIN_DETECTION_TIME {
                return;
            }
            slow_rounds.push((leave_time, removal_time));
        }
        panic!("times until it had left, and until the others removed it: {slow_rounds:?}");
    });
}

/// A member on a thread of its own that can be frozen: its sockets stay open and nothing replies, as on a node that is
/// cut off.
struct FreezableMember {
    freeze: Option<Sender<Duration>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl FreezableMember {
    /// Starts node n there and joins it to node 2. The thread is in the namespace of the caller.
    fn start(n: u8) -> Self {
        let (freeze, frozen) = channel::<Duration>();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let (members, _receiver) = restart_member(n).await;
                members.join(node_address(2)).await.unwrap();
                loop {
                    match frozen.try_recv() {
                        // The runtime is blocked meanwhile, unless the test ends.
                        Ok(pause) => _ = frozen.recv_timeout(pause),
                        Err(TryRecvError::Empty) => tokio::time::sleep(Duration::from_millis(1)).await,
                        Err(TryRecvError::Disconnected) => break,
                    }
                }
                drop(members);
                tokio::time::sleep(Duration::from_millis(50)).await; // For the sockets to be closed.
            });
            runtime.shutdown_background();
        });
        Self {
            freeze: Some(freeze),
            thread: Some(thread),
        }
    }

    fn freeze(&self, pause: Duration) {
        self.freeze.as_ref().unwrap().send(pause).unwrap();
    }
}

impl Drop for FreezableMember {
    fn drop(&mut self) {
        drop(self.freeze.take());
        let _ = self.thread.take().unwrap().join();
    }
}

#[test]
fn frozen_member_is_removed_in_seconds() {
    in_namespace(async || {
        let (_first, mut first) = start_member(2).await;
        let (second, mut second_rx) = start_member(3).await;
        second.join(node_address(2)).await.unwrap();
        let freezable = FreezableMember::start(4);
        wait_for_members(&mut first, &[2, 3, 4]).await;
        wait_for_members(&mut second_rx, &[2, 3, 4]).await;

        let start = Instant::now();
        freezable.freeze(Duration::MAX);
        wait_for_members(&mut first, &[2, 3]).await;
        let first_detection = start.elapsed();
        wait_for_members(&mut second_rx, &[2, 3]).await;
        println!(
            "silence noticed after {first_detection:?}, by both after {:?}",
            start.elapsed()
        );
    });
}

#[test]
fn member_survives_250ms_pause() {
    in_namespace(async || {
        let (_first, mut first) = start_member(2).await;
        let (second, _) = start_member(3).await;
        second.join(node_address(2)).await.unwrap();
        let freezable = FreezableMember::start(4);
        wait_for_members(&mut first, &[2, 3, 4]).await;

        for _ in 0..3 {
            freezable.freeze(Duration::from_millis(250));
            let gone = timeout(Duration::from_secs(1), first.wait_for(|members| members.len() < 3)).await;
            assert!(gone.is_err(), "gone: {:?}", gone.unwrap().unwrap());
        }
    });
}

/// Sends a message of the gossip to node n.
async fn send_message(n: u8, key: &[u8], message: Message<SmolStr, SocketAddr>) {
    let socket = UdpSocket::bind("127.0.0.9:0").await.unwrap();
    let encoder = ProtoEncoder::new(1400)
        .with_messages([message])
        .with_encryption(EncryptionAlgorithm::NoPadding, SecretKey::try_from(key).unwrap());
    for packet in encoder.encode() {
        socket
            .send_to(packet.unwrap().as_slice(), node_address(n))
            .await
            .unwrap();
    }
}

/// Has nodes 2, 3 and 4 see other nodes join, and die without a notice.
async fn replace_nodes(nodes: &mut [(Membership, MembersReceiver); 3], numbers: std::ops::Range<u16>) {
    let name = |number| SmolStr::from(format!("replaced{number}"));
    for (n, (_, receiver)) in (2..).zip(nodes.iter_mut()) {
        for number in numbers.clone() {
            let [high, low] = number.to_be_bytes();
            let address = SocketAddr::from(([127, 1, high, low], GOSSIP_PORT));
            send_message(n, GOSSIP_KEY, Alive::new(1, Node::new(name(number), address)).into()).await;
        }
        // Nodes detect the first deaths by themselves, or lose a packet.
        let _ = timeout(
            Duration::from_millis(200),
            receiver.wait_for(|members| members.len() > numbers.len()),
        )
        .await;
    }

    for n in 2..=4 {
        for number in numbers.clone() {
            send_message(n, GOSSIP_KEY, Dead::new(1, name(number), node_name(n).into()).into()).await;
        }
    }
    for (_, receiver) in nodes {
        let all_gone = receiver.wait_for(|members| members.len() <= 3);
        timeout(12 * WAIT_TIMEOUT, all_gone).await.unwrap().unwrap();
    }
}

/// The median time until both other nodes have new metadata of node 2.
async fn time_to_spread(nodes: &mut [(Membership, MembersReceiver); 3], first_generation: u64) -> Duration {
    let mut times = Vec::new();
    for generation in first_generation..first_generation + 9 {
        let meta = NodeMeta {
            generation,
            ..NodeMeta::default()
        };
        let started = Instant::now();
        nodes[0].0.set_meta(&meta).await.unwrap();
        for (_, receiver) in &mut nodes[1..] {
            let has_meta = receiver.wait_for(|members| members.get("node2").is_some_and(|node| node.meta == meta));
            let _ = timeout(WAIT_TIMEOUT, has_meta).await;
        }
        times.push(started.elapsed());
    }
    times.sort();
    times[times.len() / 2]
}

#[test]
fn news_spreads_as_fast_after_500_nodes_were_replaced() {
    in_namespace(async || {
        let mut nodes = start_three_members().await;
        let before = time_to_spread(&mut nodes, 100).await;

        // A living node that is missing for a moment would lose its addresses.
        let observers = nodes.each_ref().map(|(_, receiver)| {
            let mut receiver = receiver.clone();
            let lacks_node = |members: &LiveMembers| (2..=4).any(|n| !members.contains_key(&node_name(n)));
            tokio::spawn(async move { receiver.wait_for(lacks_node).await.map(|members| members.clone()) })
        });
        for first in (0..500).step_by(20) {
            replace_nodes(&mut nodes, first..first + 20).await;
        }

        tokio::time::sleep(Duration::from_secs(2)).await;
        let after = time_to_spread(&mut nodes, 200).await;
        println!("news spreads in {before:?}, and after 500 nodes in {after:?}");
        assert!(after < 10 * before, "{before:?} {after:?}");
        for observer in observers {
            assert!(!observer.is_finished(), "{:?}", observer.await);
        }

        // The new lists accept streams, and detect a node that has gone.
        let (late, _) = start_member(5).await;
        late.join(node_address(2)).await.unwrap();
        wait_for_members(&mut nodes[2].1, &[2, 3, 4, 5]).await;
        drop(late);
        wait_for_members(&mut nodes[2].1, &[2, 3, 4]).await;
    });
}

#[test]
fn only_failed_decryptions_are_counted() {
    in_namespace(async || {
        let metrics = GossipMetrics::default();
        let _log = tracing::subscriber::set_default(tracing_subscriber::registry().with(metrics.log_layer()));
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let refused = || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
            let value = text.lines().find_map(|line| line.strip_prefix("refused_total "));
            value.unwrap().parse::<u64>().unwrap()
        };
        let (_first, _) = start_member(2).await;

        // Streams that end early, as after a cable was pulled. memberlist replies after it has logged them.
        for bytes in [&[][..], &[15, 1, 0, 0, 0, 100], b"GET / HTTP/1.0"] {
            let mut stream = TcpStream::connect(node_address(2)).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            stream.shutdown().await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
        assert_eq!(refused(), 0);

        send_message(2, OTHER_KEY, Message::UserData(b"hello".to_vec().into())).await;
        timeout(WAIT_TIMEOUT, metrics.first_decrypt_failure()).await.unwrap();
        assert_eq!(refused(), 1);

        let outsider_config = node_config(3, GossipKeys::new(OTHER_KEY, []).unwrap());
        let (outsider, _) = Membership::start(outsider_config).await.unwrap();
        outsider.join(node_address(2)).await.unwrap_err();
        assert_eq!(refused(), 3, "the announcement of its stream, and the stream");
    });
}

/// Prints the figures in the comment of `memberlist_options`.
#[test]
#[ignore = "takes two minutes and all cores: make bench-gossip"]
fn measure_detection_time_and_false_alarms() {
    in_namespace(async || {
        for busy in [0, 4] {
            let stop = Arc::new(AtomicBool::new(false));
            let spin = |_| {
                let stop = Arc::clone(&stop);
                std::thread::spawn(move || while !stop.load(Ordering::Relaxed) {})
            };
            let spinning: Vec<_> = (0..busy).map(spin).collect();

            for others in [2, 4] {
                let nodes: Vec<u8> = (2..=2 + others).collect();
                let mut detection_times = Vec::new();
                let mut false_alarms = 0;
                for _ in 0..10 {
                    let (first, mut members_rx) = restart_member(2).await;
                    let mut freezable: Vec<FreezableMember> = (3..=2 + others).map(FreezableMember::start).collect();
                    wait_for_members(&mut members_rx, &nodes).await;
                    let alarm = timeout(
                        Duration::from_secs(2),
                        members_rx.wait_for(|members| members.len() < nodes.len()),
                    )
                    .await;
                    false_alarms += u32::from(alarm.is_ok());
                    drop(alarm);
                    wait_for_members(&mut members_rx, &nodes).await;

                    let start = Instant::now();
                    freezable.last().unwrap().freeze(Duration::MAX);
                    wait_until(&mut members_rx, "gone", |members| members.len() < nodes.len()).await;
                    detection_times.push(start.elapsed());
                    freezable.clear();
                    first.leave().await;
                }

                detection_times.sort();
                println!(
                    "{} nodes, {busy} busy loops: noticed in {:?} to {:?}, false alarms {false_alarms} in 20 s",
                    nodes.len(),
                    detection_times[0],
                    detection_times[9],
                );
            }

            stop.store(true, Ordering::Relaxed);
            for thread in spinning {
                thread.join().unwrap();
            }
        }
    });
}

#[test]
fn member_with_wrong_key_cannot_join() {
    in_namespace(async || {
        let (_first, mut first) = start_member(2).await;
        let (outsider, outsider_rx) = Membership::start(node_config(3, GossipKeys::new(OTHER_KEY, []).unwrap()))
            .await
            .unwrap();

        let error = outsider.join(node_address(2)).await.unwrap_err();
        println!("{error}");
        assert!(matches!(
            error,
            GossipError::Join {
                failure: JoinFailure::KeyMismatch,
                ..
            }
        ));
        assert_eq!(outsider_rx.borrow().len(), 1);
        assert_eq!(first.borrow_and_update().len(), 1);

        // This peer is distinguished from an absent one, and from peers that listen but do not reply: overloaded, or
        // about to stop.
        let _starved = TcpListener::bind(node_address(6)).await.unwrap();
        let stopping = TcpListener::bind(node_address(7)).await.unwrap();
        tokio::spawn(async move {
            loop {
                let _ = stopping.accept().await.unwrap().0.read(&mut [0]).await;
            }
        });

        let silence = Some(JoinRefusal::NoResponse);
        for (peer, refusal) in [
            (5, None),
            (2, Some(JoinRefusal::WrongKey)),
            (5, None),
            (6, silence),
            (5, None),
            (7, silence),
        ] {
            let (_sender, peers) = watch::channel(BTreeMap::from([(node_name(peer), vec![node_address(peer).ip()])]));
            let _ = timeout(Duration::from_secs(4), async {
                tokio::select! {
                    () = outsider.keep_joined(peers) => {}
                    () = async {
                        while outsider.join_refusal() != refusal {
                            tokio::time::sleep(Duration::from_millis(10)).await;
                        }
                    } => {}
                }
            })
            .await;
            assert_eq!(outsider.join_refusal(), refusal, "by node{peer}");
        }

        let (peer, _) = start_member(4).await;
        peer.join(node_address(2)).await.unwrap();
        wait_for_members(&mut first, &[2, 4]).await;
    });
}

#[test]
fn secondary_key_allows_key_rotation() {
    in_namespace(async || {
        let keys = |primary, secondary: &'static [u8]| GossipKeys::new(primary, [secondary]).unwrap();
        let (_first, mut first) = Membership::start(node_config(2, keys(GOSSIP_KEY, OTHER_KEY)))
            .await
            .unwrap();
        let (second, mut second_rx) = Membership::start(node_config(3, keys(OTHER_KEY, GOSSIP_KEY)))
            .await
            .unwrap();
        second.join(node_address(2)).await.unwrap();
        wait_for_members(&mut first, &[2, 3]).await;
        wait_for_members(&mut second_rx, &[2, 3]).await;
    });
}

#[test]
fn gossip_survives_malformed_traffic() {
    in_namespace(async || {
        let (_first, mut first) = start_member(2).await;
        let attacker = UdpSocket::bind("127.0.0.9:0").await.unwrap();
        let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
        let mut random = move || {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed.to_le_bytes()
        };

        // Every possible tag, followed by noise and by wrong lengths.
        for round in 0..20_000_u32 {
            let length = (random()[0] as usize % 12) * 8;
            let mut packet: Vec<u8> = (0..length / 8).flat_map(|_| random()).collect();
            packet.insert(0, round.to_le_bytes()[0]);
            if round % 3 == 0 {
                packet.splice(1..1, [1, 255, 255, 255, 255]);
            }
            attacker.send_to(&packet, node_address(2)).await.unwrap();
            if round % 64 == 0 {
                tokio::task::yield_now().await;
            }
        }

        for round in 0..=255_u8 {
            let mut stream = TcpStream::connect(node_address(2)).await.unwrap();
            let noise = [[round, 1, 0, 0, 0, 16, 0, 0].as_slice(), &random(), &random()].concat();
            let _ = stream.write_all(&noise).await;
        }

        let (peer, _) = start_member(3).await;
        peer.join(node_address(2)).await.unwrap();
        wait_for_members(&mut first, &[2, 3]).await;

        // Joining uses TCP. Metadata and probes use UDP.
        peer.set_meta(&NodeMeta {
            generation: 99,
            ..NodeMeta::default()
        })
        .await
        .unwrap();
        wait_until(&mut first, "told", |members| members["node3"].meta.generation == 99).await;
        let alone = timeout(Duration::from_secs(1), first.wait_for(|members| members.len() < 2)).await;
        assert!(alone.is_err(), "probes are answered");
    });
}

#[test]
fn new_and_returning_peers_are_joined() {
    in_namespace(async || {
        let (first, mut first_rx) = start_member(2).await;
        let first = Arc::new(first);
        let (sender, peers) = watch::channel(BTreeMap::new());
        let joiner = Arc::clone(&first);
        let join_task = tokio::spawn(async move { joiner.keep_joined(peers).await });

        let peer_addresses: BTreeMap<String, Vec<IpAddr>> = (2..=4)
            .map(|n| {
                (
                    node_name(n),
                    vec![
                        "2001:db8::1".parse().unwrap(),
                        node_address(99).ip(),
                        node_address(n).ip(),
                    ],
                )
            })
            .collect();
        sender.send(peer_addresses).unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await; // Nobody is there yet: the first try fails.
        let (second, _) = start_member(3).await;
        wait_for_members(&mut first_rx, &[2, 3]).await;
        let (_third, _) = start_member(4).await;
        wait_for_members(&mut first_rx, &[2, 3, 4]).await;

        second.leave().await;
        drop(second);
        wait_for_members(&mut first_rx, &[2, 4]).await;
        let (_second, _) = start_member(3).await;
        wait_for_members(&mut first_rx, &[2, 3, 4]).await;

        first.leave().await;
        timeout(Duration::from_secs(6), join_task)
            .await
            .expect("ends after leaving")
            .unwrap();
    });
}

#[test]
fn restarted_member_publishes_new_metadata() {
    in_namespace(async || {
        let [(_first, mut first), (_second, mut second), (third, _)] = start_three_members().await;
        third
            .set_meta(&NodeMeta {
                generation: 40,
                ..NodeMeta::default()
            })
            .await
            .unwrap();
        wait_until(&mut first, "told", |members| members["node4"].meta.generation == 40).await;

        drop(third); // No goodbye.
        let (restarted, _) = restart_member(4).await;
        restarted.join(node_address(2)).await.unwrap();

        wait_until(&mut first, "told", |members| {
            members.get("node4").is_some_and(|member| member.meta.generation == 4)
        })
        .await;
        wait_until(&mut second, "told", |members| {
            members.get("node4").is_some_and(|member| member.meta.generation == 4)
        })
        .await;
    });
}

/// Starts a node whose sockets may not be closed yet.
async fn restart_member(n: u8) -> (Membership, MembersReceiver) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match Membership::start(node_config(n, GossipKeys::new(GOSSIP_KEY, []).unwrap())).await {
            Ok(started) => return started,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn unspecified_address_is_rejected() {
    in_namespace(async || {
        let config = GossipConfig {
            address: SocketAddr::new(IpAddr::from([0, 0, 0, 0]), GOSSIP_PORT),
            ..node_config(2, GossipKeys::new(GOSSIP_KEY, []).unwrap())
        };
        let error = Membership::start(config).await.map(|_| ()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "gossip needs this node's own address, not 0.0.0.0:7934"
        );
    });
}

#[test]
fn port_in_use_is_reported() {
    in_namespace(async || {
        let _first = start_member(2).await;
        let error = Membership::start(node_config(2, GossipKeys::new(GOSSIP_KEY, []).unwrap()))
            .await
            .map(|_| ())
            .unwrap_err();
        println!("{error}");
        assert!(
            error.to_string().starts_with("gossip on 127.0.0.2:7934 cannot start: "),
            "{error}"
        );
    });
}

/// The resident and the virtual size of this process, in KiB.
fn memory_usage() -> (u64, u64) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let size = |name: &str| -> u64 {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim_start_matches(':')
            .trim()
            .trim_end_matches(" kB")
            .parse()
            .unwrap()
    };
    (size("VmRSS"), size("VmSize"))
}

/// A stream's first bytes as memberlist writes them.
fn frame_header(length: u32) -> [u8; FRAME_HEADER_LEN] {
    let [a, b, c, d] = length.to_be_bytes();
    [15, 1, a, b, c, d]
}

#[test]
fn frame_length_of_4_gib_allocates_nothing() {
    in_namespace(async || {
        let (victim, mut members_rx) = start_member(2).await;
        let before = memory_usage();

        // In an incoming stream, and in the reply to a join.
        let mut oversized = TcpStream::connect(node_address(2)).await.unwrap();
        oversized.write_all(&frame_header(u32::MAX - 63)).await.unwrap();
        let bad_listener = TcpListener::bind(node_address(3)).await.unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = bad_listener.accept().await.unwrap();
            stream.write_all(&frame_header(u32::MAX - 63)).await.unwrap();
            let zeros = vec![0; 1 << 20];
            while stream.write_all(&zeros).await.is_ok() {}
        });

        let zeros = vec![0; 1 << 20];
        let flooding = async { while oversized.write_all(&zeros).await.is_ok() {} };

        let joining = victim.join(node_address(3));
        let (joined, ()) = tokio::join!(joining, async {
            timeout(WAIT_TIMEOUT, flooding).await.expect("is not hung up on");
        });
        assert!(joined.is_err());

        let after = memory_usage();
        println!("{before:?} KiB before, {after:?} after");
        assert!(after.1 < before.1 + (1 << 20), "a buffer was made");

        let (peer, _) = start_member(4).await;
        peer.join(node_address(2)).await.unwrap();
        wait_for_members(&mut members_rx, &[2, 4]).await;
    });
}

#[test]
fn stream_limits_do_not_block_members() {
    in_namespace(async || {
        let allowlist = PeerAllowlist::default();
        let refused = Counter::default();
        let config = GossipConfig {
            allowlist: allowlist.clone(),
            refused_streams: refused.clone(),
            ..node_config(2, GossipKeys::new(GOSSIP_KEY, []).unwrap())
        };
        let (_victim, mut members_rx) = Membership::start(config).await.unwrap();
        allowlist.set([node_address(1).ip(), node_address(2).ip(), node_address(3).ip()].into());

        let mut open_streams = Vec::new();
        for n in 0..4 * MAX_STREAMS_PER_ADDRESS {
            // From 127.0.0.1: the header of the longest frame, without its body.
            let mut stream = TcpStream::connect(node_address(2)).await.unwrap();
            let length = u32::try_from(MAX_FRAME_LEN).unwrap();
            let is_open = stream.write_all(&frame_header(length)).await.is_ok()
                && timeout(Duration::from_millis(50), stream.read(&mut [0])).await.is_err();
            assert_eq!(is_open, n < MAX_STREAMS_PER_ADDRESS, "stream {n}");
            open_streams.push(stream);
        }

        let (peer, _) = start_member(3).await;
        peer.join(node_address(2)).await.unwrap();
        wait_for_members(&mut members_rx, &[2, 3]).await;

        let (outsider, _) = start_member(4).await;
        let error = outsider.join(node_address(2)).await.unwrap_err();
        assert!(
            matches!(
                error,
                GossipError::Join {
                    failure: JoinFailure::NoResponse,
                    ..
                }
            ),
            "{error}"
        );
        assert_eq!(refused.get(), 3 * MAX_STREAMS_PER_ADDRESS as u64 + 1);

        allowlist.set([node_address(2).ip(), node_address(3).ip(), node_address(4).ip()].into());
        outsider.join(node_address(2)).await.unwrap();
        wait_for_members(&mut members_rx, &[2, 3, 4]).await;
    });
}

/// Pods can exhaust the limit if their traffic has their node's address.
#[test]
fn member_joins_despite_exhausted_stream_limit() {
    in_namespace(async || {
        let (_victim, mut members_rx) = start_member(2).await;
        let mut open_streams = Vec::new();
        for _ in 0..2 * MAX_STREAMS_PER_ADDRESS {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(SocketAddr::new(node_address(3).ip(), 0)).unwrap();
            open_streams.push(socket.connect(node_address(2)).await.unwrap());
        }

        let mut last = open_streams.pop().unwrap();
        let read = timeout(WAIT_TIMEOUT, last.read(&mut [0])).await;
        assert!(matches!(read, Ok(Ok(0) | Err(_))), "all places are taken: {read:?}");

        let (peer, _) = start_member(3).await;
        peer.join(node_address(2)).await.unwrap();
        wait_for_members(&mut members_rx, &[2, 3]).await;
    });
}

fn meta_with_subnets(subnets: &[&str]) -> NodeMeta {
    NodeMeta {
        generation: 1,
        subnets: subnets.iter().map(|text| text.parse().unwrap()).collect(),
        ..NodeMeta::default()
    }
}

#[test]
fn member_survives_address_change() {
    in_namespace(async || {
        // Routes in which each address is the source of what is sent to it.
        for n in [2, 3, 4] {
            ip(&format!("address add 192.0.2.{n}/32 dev lo"));
        }

        let start = async |n: u8| {
            let ip_addr = IpAddr::from([192, 0, 2, n]);
            let config = GossipConfig {
                // A real node has one socket for all addresses, so it can send whichever address is gone.
                bind: vec![
                    SocketAddr::new(IpAddr::from([192, 0, 2, n + 10]), GOSSIP_PORT),
                    SocketAddr::new(ip_addr, GOSSIP_PORT),
                ],
                ..GossipConfig::new(node_name(n), ip_addr, GossipKeys::new(GOSSIP_KEY, []).unwrap())
            };
            Membership::start(config).await.unwrap()
        };

        for n in [12, 13] {
            ip(&format!("address add 192.0.2.{n}/32 dev lo"));
        }
        let (first, mut first_rx) = start(2).await;
        let (second, mut second_rx) = start(3).await;
        second
            .join(SocketAddr::new(IpAddr::from([192, 0, 2, 2]), GOSSIP_PORT))
            .await
            .unwrap();
        wait_for_members(&mut first_rx, &[2, 3]).await;

        first.set_meta(&meta_with_subnets(&["192.0.2.2/24"])).await.unwrap();
        ip("address del 192.0.2.2/32 dev lo");
        first
            .set_meta(&meta_with_subnets(&["192.0.2.12/24", "198.51.100.1/24"]))
            .await
            .unwrap();
        let moved: SocketAddr = "192.0.2.12:7934".parse().unwrap();
        wait_until(&mut second_rx, "told where it is", |members| {
            members.get("node2").is_some_and(|member| member.addr == moved)
        })
        .await;

        // Longer than it takes to detect a member that does not reply.
        for members_rx in [&mut first_rx, &mut second_rx] {
            let gone = timeout(Duration::from_secs(4), members_rx.wait_for(|members| members.len() < 2)).await;
            assert!(gone.is_err(), "gone: {:?}", gone.unwrap().unwrap());
        }

        ip("address add 192.0.2.2/32 dev lo");
        first.set_meta(&meta_with_subnets(&["192.0.2.2/24"])).await.unwrap();
        wait_until(&mut second_rx, "told that it is back", |members| {
            members["node2"].addr.ip() == IpAddr::from([192, 0, 2, 2])
        })
        .await;
    });
}

#[test]
fn ipv4_and_ipv6_members_join_each_other() {
    in_namespace(async || {
        let bind_addresses = |n: u8| {
            vec![
                node_address(n),
                SocketAddr::new(format!("2001:db8::{n}").parse().unwrap(), GOSSIP_PORT),
            ]
        };
        for n in [2, 3] {
            ip(&format!("address add 2001:db8::{n}/128 dev lo nodad"));
        }

        let start = async |n: u8, index: usize| {
            let config = GossipConfig {
                bind: bind_addresses(n),
                ..GossipConfig::new(
                    node_name(n),
                    bind_addresses(n)[index].ip(),
                    GossipKeys::new(GOSSIP_KEY, []).unwrap(),
                )
            };
            Membership::start(config).await.unwrap()
        };

        let (_first, mut first_rx) = start(2, 0).await;
        let (second, mut second_rx) = start(3, 1).await;
        let peer_addresses = [2, 3].map(|n| (node_name(n), bind_addresses(n).iter().map(SocketAddr::ip).collect()));
        let (_sender, peers) = watch::channel(BTreeMap::from(peer_addresses));
        tokio::spawn(async move { second.keep_joined(peers).await });

        wait_for_members(&mut first_rx, &[2, 3]).await;
        wait_for_members(&mut second_rx, &[2, 3]).await;
        let gone = timeout(Duration::from_secs(4), first_rx.wait_for(|members| members.len() < 2)).await;
        assert!(gone.is_err(), "probes are answered");
    });
}

#[test]
fn holder_lists_of_any_size_reach_a_node_that_is_no_member() {
    in_namespace(async || {
        let ((sender, _), (recipient, _)) = (start_member(2).await, start_member(3).await);
        let mut messages = recipient.holder_messages();

        // The first two fit into a datagram.
        for count in [0, 61, 62, 20_000] {
            let vips = (0..count)
                .map(|host| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, host]))
                .collect();
            let message = HolderMessage {
                sender: node_name(2),
                is_reply: false,
                version: ListVersion::default(),
                received: ListVersion::default(),
                list: Some(HeldVips {
                    epoch: 1,
                    vips,
                    ..HeldVips::default()
                }),
            };
            sender.send_holder_message(node_address(3), &message);
            let received = timeout(WAIT_TIMEOUT * 4, messages.recv()).await;
            assert!(received == Ok(Ok(message)), "{count} VIPs");
        }
    });
}
