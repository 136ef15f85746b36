//! Announcements on a real wire, in a network namespace of their own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_linux as linux;

mod common;

use std::cell::Cell;
use std::net::IpAddr;
use std::time::Duration;

use common::{FrameCapture, NeighborHost, create_veth_pair, find_link, in_namespace, ip};
use linux::neighbor::claim_listener::ClaimListener;
use linux::neighbor::frame::{arp_probe, dad_solicitation};
use linux::neighbor::{
    AnnounceError, AnnounceSchedule, AnnounceTarget, NeighborAnnouncer, gratuitous_arp_reply, gratuitous_arp_request,
    unsolicited_na,
};

const THREE_ROUNDS: AnnounceSchedule = AnnounceSchedule {
    initial_delay: Duration::ZERO,
    count: 3,
    interval: Duration::from_millis(20),
};

#[test]
fn frames_arrive_unchanged() {
    in_namespace(async || {
        create_veth_pair();
        let (eth0, far0) = (find_link("eth0").await, find_link("far0").await);
        let mac = eth0.mac.unwrap();
        let announcer = NeighborAnnouncer::open().unwrap();
        let capture = FrameCapture::open();

        announcer
            .announce(&AnnounceTarget::new(&eth0, "10.31.188.64".parse().unwrap()).unwrap())
            .await
            .unwrap();
        let vip = "10.31.188.64".parse().unwrap();
        let expected = [
            gratuitous_arp_request(mac, vip).to_vec(),
            gratuitous_arp_reply(mac, vip).to_vec(),
        ];
        assert_eq!(capture.frames(far0.index, |frame| frame[12..14] == [8, 6]), expected);

        announcer
            .announce(&AnnounceTarget::new(&eth0, "2001:db8::64".parse().unwrap()).unwrap())
            .await
            .unwrap();
        let expected = [unsolicited_na(mac, "2001:db8::64".parse().unwrap(), false).to_vec()];
        let is_advertisement = |frame: &[u8]| frame[..6] == [0x33, 0x33, 0, 0, 0, 1] && frame[54] == 136;
        assert_eq!(capture.frames(far0.index, is_advertisement), expected);
    });
}

#[test]
fn announcement_updates_neighbor_cache() {
    in_namespace(async || {
        create_veth_pair();
        let neighbor = NeighborHost::new();
        let eth0 = find_link("eth0").await;
        let mac = ip("-br link show eth0").split_whitespace().nth(2).unwrap().to_owned();
        let announcer = NeighborAnnouncer::open().unwrap();

        for vip in ["10.31.188.64", "2001:db8::64"] {
            neighbor.ip(&format!(
                "neigh add {vip} lladdr 02:00:00:00:00:99 dev far0 nud reachable"
            ));
            announcer
                .announce(&AnnounceTarget::new(&eth0, vip.parse().unwrap()).unwrap())
                .await
                .unwrap();
            let output = neighbor.ip(&format!("neigh show {vip}"));
            assert!(output.contains(&mac), "{output}");
        }
    });
}

#[test]
fn rounds_stop_when_vip_has_moved() {
    in_namespace(async || {
        create_veth_pair();
        let (eth0, far0) = (find_link("eth0").await, find_link("far0").await);
        let announcer = NeighborAnnouncer::open().unwrap();
        let capture = FrameCapture::open();
        let target = AnnounceTarget::new(&eth0, "10.31.188.64".parse().unwrap()).unwrap();
        let is_arp = |frame: &[u8]| frame[12..14] == [8, 6];

        assert_eq!(announcer.announce_repeatedly(target, THREE_ROUNDS, || true).await, 3);
        assert_eq!(capture.frames(far0.index, is_arp).len(), 6);

        let checks = Cell::new(0);
        let once = || checks.replace(checks.get() + 1) == 0;
        assert_eq!(announcer.announce_repeatedly(target, THREE_ROUNDS, once).await, 1);
        assert_eq!(capture.frames(far0.index, is_arp).len(), 2);
    });
}

#[test]
fn announcing_fails_only_while_link_is_down() {
    in_namespace(async || {
        create_veth_pair();
        let eth0 = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let vip: IpAddr = "10.31.188.64".parse().unwrap();
        let target = AnnounceTarget::new(&eth0, vip).unwrap();
        announcer.announce(&target).await.unwrap();

        ip("link set eth0 down");
        assert!(matches!(
            announcer.announce(&target).await,
            Err(AnnounceError::Send { .. })
        ));
        assert_eq!(announcer.announce_repeatedly(target, THREE_ROUNDS, || true).await, 0);

        ip("link set eth0 up");
        announcer.announce(&target).await.unwrap();

        ip("link del eth0");
        assert!(matches!(
            announcer.announce(&target).await,
            Err(AnnounceError::NoLink(_))
        ));
        assert!(matches!(
            announcer.announce(&target).await,
            Err(AnnounceError::NoLink(_))
        ));
    });
}

#[test]
fn thousand_concurrent_announcements_are_sent() {
    in_namespace(async || {
        create_veth_pair();
        let eth0 = find_link("eth0").await;
        let announcer = NeighborAnnouncer::open().unwrap();
        let once = AnnounceSchedule {
            count: 1,
            ..THREE_ROUNDS
        };

        let start = std::time::Instant::now();
        let rounds = (0..1_000_u16).map(|host| {
            let [high, low] = host.to_be_bytes();
            announcer.announce_repeatedly(
                AnnounceTarget::new(&eth0, IpAddr::from([10, 31, high, low])).unwrap(),
                once,
                || true,
            )
        });
        let sent: u32 = futures::future::join_all(rounds).await.into_iter().sum();
        println!("1,000 VIPs announced in {:?}", start.elapsed());
        assert_eq!(sent, 1_000);
    });
}

#[test]
fn listener_ignores_frames_for_other_hosts() {
    in_namespace(async || {
        create_veth_pair();
        let (eth0, far0) = (find_link("eth0").await, find_link("far0").await);
        let (mac, far) = (eth0.mac.unwrap(), far0.mac.unwrap());
        let announcer = NeighborAnnouncer::open().unwrap();

        for vip in ["10.31.188.64", "2001:db8::64"] {
            let vip: IpAddr = vip.parse().unwrap();
            let listener = ClaimListener::open(vip.is_ipv4()).unwrap();
            for (to, is_received) in [(Some([2, 6, 6, 6, 6, 6]), false), (Some(far), true), (None, true)] {
                let frame = match vip {
                    IpAddr::V4(vip) => arp_probe(mac, vip, to).to_vec(),
                    IpAddr::V6(vip) => dad_solicitation(mac, vip, to).to_vec(),
                };
                announcer.try_send(eth0.index, &frame).unwrap();

                // A frame is delivered when it is sent.
                let claims: Vec<_> = listener
                    .read_claims(usize::MAX)
                    .filter(|(link, ..)| *link == far0.index)
                    .collect();
                let expected = is_received.then_some((far0.index, vip, mac));
                assert_eq!(claims, Vec::from_iter(expected), "{vip} to {to:?}");
            }
        }
    });
}
