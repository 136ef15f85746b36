//! The yield table and the exit probes against the real kernel.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_dataplane as dataplane;

#[path = "../../linux/tests/common/mod.rs"]
mod common;

use std::net::{IpAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use common::{
    FrameCapture, NeighborHost, add_usable_address, addr, create_veth_pair, find_link, in_namespace, ip, run_nft,
};
use dataplane::owned_table::OwnedTable;
use dataplane::table_change::read_fingerprint;
use dataplane::yielding::nft::{YieldLease, apply};
use dataplane::yielding::{YieldChange, YieldElements};
use linux::neighbor::frame::{Mac, ordinary_request, parse_address_claim};
use linux::neighbor::{AnnounceTarget, NeighborAnnouncer};
use liveness::agent_exit::ExitProbe;
use liveness::gossip::GOSSIP_PORT;
use liveness::timers::YIELD_LEASE_TIMEOUT;
use tokio::time::sleep;

const PEER: Mac = [2, 0, 0, 0, 0, 7];
const STRANGER: Mac = [2, 0, 0, 0, 0, 8];
const DELIVERY_TIME: Duration = Duration::from_millis(100);
/// For each IP family: a VIP, the node's IP, the neighbour's IP, and an address that another program manages.
const ADDRESSES: [[&str; 4]; 2] = [
    ["10.31.0.9", "10.31.0.1", "10.31.0.2", "10.31.0.10"],
    ["2001:db8::9", "2001:db8::1", "2001:db8::2", "2001:db8::10"],
];

struct Segment {
    neighbor: NeighborHost,
    far_link: u32,
    node_mac: Mac,
    lease: YieldLease,
}

impl Segment {
    async fn new() -> Self {
        create_veth_pair();
        let (far_link, node_mac) = (find_link("far0").await.index, find_link("eth0").await.mac.unwrap());
        let neighbor = NeighborHost::new();
        for [vip, _, _, other] in ADDRESSES {
            add_usable_address(vip, "eth0");
            add_usable_address(other, "eth0");
        }

        let vips = ADDRESSES.map(|[vip, node, ..]| (addr(vip), Some(addr(node))));
        let (vips, peers) = (vips.into(), [PEER].into());
        apply(&YieldChange::Replace(YieldElements { vips, peers })).unwrap();
        let lease = YieldLease::default();
        lease.set_active(true);
        tokio::spawn(
            lease
                .clone()
                .renew_forever(Arc::new(NeighborAnnouncer::open().unwrap())),
        );
        Self {
            neighbor,
            far_link,
            node_mac,
            lease,
        }
    }

    /// Starts or stops the renewals, and waits until a lease without them would have expired.
    async fn set_agent(&self, is_running: bool) {
        self.lease.set_active(is_running);
        sleep(YIELD_LEASE_TIMEOUT + DELIVERY_TIME).await;
    }

    /// Sends frames from the neighbour's link, and returns the addresses that the node's replies claim.
    async fn exchange(&self, frames: Vec<Vec<u8>>) -> Vec<IpAddr> {
        let runtime = tokio::runtime::Handle::current();
        let capture = self.neighbor.run(|| {
            let _runtime = runtime.enter();
            let (capture, socket) = (FrameCapture::open(), NeighborAnnouncer::open().unwrap());
            for frame in frames {
                socket.try_send(self.far_link, &frame).unwrap();
            }
            capture
        });
        sleep(DELIVERY_TIME).await;
        let frames = capture.frames(self.far_link, |_| true);
        frames
            .iter()
            .filter_map(|frame| Some(parse_address_claim(frame)?.0))
            .collect()
    }

    async fn announce(&self, mac: Mac, ip: &str) {
        let (link, ip) = (self.far_link, addr(ip));
        self.exchange(
            AnnounceTarget {
                link,
                mac,
                ip,
                is_router: false,
            }
            .frames(),
        )
        .await;
    }

    async fn answers(&self, (mac, source): (Mac, &str), ip: &str, to: Option<Mac>) -> bool {
        let request = ordinary_request(mac, Some(addr(source)), addr(ip), to);
        self.exchange(vec![request]).await.contains(&addr(ip))
    }

    async fn finds_exit(&self, address: &str) -> bool {
        let probe = ExitProbe {
            node: "node".into(),
            generation: 1,
            address: addr(address),
            has_table: true,
        };
        let namespace = self
            .neighbor
            .run(|| std::fs::File::open("/proc/thread-self/ns/net").unwrap());
        let run = tokio::task::spawn_blocking(move || {
            let thread = std::thread::spawn(move || {
                nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(probe.run())
            });
            thread.join().unwrap()
        });
        run.await.unwrap()
    }
}

#[test]
fn only_a_peers_announcement_silences_only_a_vip_without_an_agent() {
    in_namespace(async || {
        let segment = Segment::new().await;
        let written = read_fingerprint(OwnedTable::Yield).unwrap();
        segment.set_agent(true).await;
        for [vip, ..] in ADDRESSES {
            segment.announce(PEER, vip).await;
        }
        assert_eq!(read_fingerprint(OwnedTable::Yield).unwrap(), written);

        segment.set_agent(false).await;
        let unicast = Some(segment.node_mac);
        for [vip, node, neighbor, other] in ADDRESSES {
            let (client, peer) = ((STRANGER, neighbor), (PEER, neighbor));
            segment.announce(STRANGER, vip).await;
            assert!(segment.answers(client, vip, None).await, "{vip}");

            for ip in [vip, other, node] {
                segment.announce(PEER, ip).await;
                for to in [None, unicast] {
                    assert_eq!(segment.answers(client, ip, to).await, ip != vip, "{ip}, {to:?}");
                }
            }
            assert!(!segment.answers(peer, vip, None).await, "{vip}");
            assert!(segment.answers(peer, vip, unicast).await, "{vip}");
        }
        assert_ne!(read_fingerprint(OwnedTable::Yield).unwrap(), written);

        segment.set_agent(true).await;
        for [vip, _, neighbor, _] in ADDRESSES {
            assert!(segment.answers((STRANGER, neighbor), vip, None).await, "{vip}");
        }
    });
}

/// The node still replies from the VIP, for the connections that it serves.
#[test]
fn requests_of_the_node_never_point_neighbors_back_to_it() {
    in_namespace(async || {
        let segment = Segment::new().await;
        segment.set_agent(false).await;
        for [vip, _, neighbor, _] in ADDRESSES {
            segment.announce(PEER, vip).await;
            let server = segment.neighbor.run(|| UdpSocket::bind((neighbor, 80)).unwrap());
            server.set_read_timeout(Some(Duration::from_secs(5))).unwrap();

            ip("neighbour flush all");
            UdpSocket::bind((vip, 0))
                .unwrap()
                .send_to(b"x", (neighbor, 80))
                .unwrap();
            assert_eq!(server.recv_from(&mut [0]).unwrap().1.ip(), addr(vip));
            assert_eq!(segment.neighbor.ip(&format!("neighbour show to {vip}")), "");
        }
    });
}

#[test]
fn exit_probe_succeeds_only_if_the_process_has_ended() {
    in_namespace(async || {
        let segment = Segment::new().await;
        let expect = async |has_exited: bool, case: &str| {
            for [_, node, ..] in ADDRESSES {
                assert_eq!(segment.finds_exit(node).await, has_exited, "{case}, {node}");
            }
        };

        run_nft(
            "table inet firewall { chain input { type filter hook input priority 0; \
             tcp dport 7934 reject with tcp reset; }; }",
        );
        expect(false, "a firewall rejects connections to a running agent").await;
        run_nft("delete table inet firewall");

        let listener = TcpListener::bind(("::", GOSSIP_PORT)).unwrap();
        segment.set_agent(false).await;
        expect(false, "the agent is paused").await;
        drop(listener);
        expect(true, "the agent is killed").await;

        apply(&YieldChange::Remove).unwrap();
        assert_eq!(run_nft("list tables"), "");
        expect(false, "the node would not yield").await;
    });
}

#[test]
fn updates_keep_the_fingerprint_and_a_saved_table_loads() {
    in_namespace(async || {
        let elements = |[vip, node, ..]: [&str; 4]| YieldElements {
            vips: [(addr(vip), Some(addr(node)))].into(),
            peers: [PEER].into(),
        };
        apply(&YieldChange::Replace(elements(ADDRESSES[0]))).unwrap();
        let written = read_fingerprint(OwnedTable::Yield).unwrap();
        let [removed, added] = ADDRESSES.map(elements);
        apply(&YieldChange::Update { removed, added }).unwrap();
        assert_eq!(read_fingerprint(OwnedTable::Yield).unwrap(), written);

        let saved = run_nft("list ruleset");
        assert!(saved.contains("2001:db8::9") && !saved.contains("10.31.0.9"), "{saved}");
        run_nft("delete table arp purelb-yield");
        assert_ne!(read_fingerprint(OwnedTable::Yield).unwrap(), written);
        run_nft(&format!("flush ruleset\n{saved}"));
    });
}
