//! Claims of other hosts to VIPs of this node, on a real wire.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

extern crate lbnodeagent_linux as linux;

mod common;

use std::net::IpAddr;
use std::time::Duration;

use common::{create_veth_pair, in_namespace};
use decisions::placement::reconcile_scope::LinkAddress;
use linux::foreign_claims::watch_claims;
use linux::kernel::KernelClient;
use linux::neighbor::frame::arp_probe;
use linux::neighbor::{AnnounceTarget, Mac, NeighborAnnouncer};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

const MS: Duration = Duration::from_millis(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const VIPS: [&str; 2] = ["10.31.188.64", "2001:db8::64"];

/// Waits for `count` reports, and returns them sorted.
async fn receive_reports(
    reports: &mut mpsc::UnboundedReceiver<(LinkAddress, Mac)>,
    count: usize,
) -> Vec<(LinkAddress, Mac)> {
    let mut claims = Vec::new();
    while claims.len() < count {
        claims.push(timeout(WAIT_TIMEOUT, reports.recv()).await.unwrap().unwrap());
    }
    claims.sort_unstable();
    claims
}

#[test]
fn only_foreign_claims_to_vips_are_reported() {
    in_namespace(async || {
        create_veth_pair();
        let kernel = KernelClient::connect().unwrap().snapshot().await.unwrap();
        let [eth0, far0] = ["eth0", "far0"].map(|name| kernel.link_by_name(name).unwrap());
        let targets = VIPS.map(|vip| AnnounceTarget::new(eth0, vip.parse().unwrap()).unwrap());

        let (sender, mut reports) = mpsc::unbounded_channel();
        let (_sender, vips_rx) = watch::channel(targets.map(|target| (target.ip, target)).into());
        tokio::spawn(watch_claims(vips_rx, move |address, mac| {
            sender.send((address, mac)).unwrap();
        }));
        // Wait until it listens.
        sleep(200 * MS).await;

        let announcer = NeighborAnnouncer::open().unwrap();
        let foreign_mac = [2, 0, 0, 0, 0, 9];
        let claim = async |mac, ip: &str| {
            let claim = AnnounceTarget {
                mac,
                link: far0.index,
                ..AnnounceTarget::new(eth0, ip.parse().unwrap()).unwrap()
            };
            announcer.announce(&claim).await.unwrap();
        };

        // Ignored: other addresses, and this node's own announcement that a switch sends back.
        claim(foreign_mac, "10.31.188.65").await;
        claim(foreign_mac, "2001:db8::65").await;
        claim(eth0.mac.unwrap(), VIPS[0]).await;
        // A probe for a VIP is no claim.
        let probe = arp_probe(foreign_mac, VIPS[0].parse().unwrap(), None);
        announcer.send(far0.index, &probe).await.unwrap();

        for vip in VIPS {
            claim(foreign_mac, vip).await;
        }
        let expected = VIPS.map(|vip| ((eth0.index, vip.parse::<IpAddr>().unwrap()), foreign_mac));
        assert_eq!(receive_reports(&mut reports, 2).await, expected);

        // Repeated claims are reported once.
        for _ in 0..100 {
            claim(foreign_mac, VIPS[0]).await;
        }
        assert_eq!(receive_reports(&mut reports, 1).await, expected[..1]);
        assert!(reports.try_recv().is_err());
    });
}
