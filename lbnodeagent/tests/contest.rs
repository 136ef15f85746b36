//! Claims of other hosts to VIPs of this node, on a real wire.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

mod common;

use std::net::IpAddr;
use std::time::Duration;

use common::{in_namespace, veth_pair};
use decisions::placement::scope::Place;
use lbnodeagent::vips::contest::keep_hearing;
use lbnodeagent::vips::kernel::Kernel;
use lbnodeagent::vips::neighbor::frame::arp_probe;
use lbnodeagent::vips::neighbor::{Announcer, Mac, Target};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

const MS: Duration = Duration::from_millis(1);
const SOON: Duration = Duration::from_secs(20);
const VIPS: [&str; 2] = ["10.31.188.64", "2001:db8::64"];

/// Reports of claims that arrive in [`SOON`], until there are so many.
async fn reported(reports: &mut mpsc::UnboundedReceiver<(Place, Mac)>, count: usize) -> Vec<(Place, Mac)> {
    let mut all = Vec::new();
    while all.len() < count {
        all.push(timeout(SOON, reports.recv()).await.unwrap().unwrap());
    }
    all.sort_unstable();
    all
}

#[test]
fn another_host_that_claims_a_vip_is_heard_and_nothing_else_is() {
    in_namespace(async || {
        veth_pair();
        let kernel = Kernel::connect().unwrap().snapshot().await.unwrap();
        let [eth0, far0] = ["eth0", "far0"].map(|name| kernel.link_named(name).unwrap());
        let targets = VIPS.map(|vip| Target::new(eth0, vip.parse().unwrap()).unwrap());
        let (sender, mut reports) = mpsc::unbounded_channel();
        let (_sender, held) = watch::channel(targets.map(|target| (target.ip, target)).into());
        tokio::spawn(keep_hearing(held, move |place, mac| sender.send((place, mac)).unwrap()));
        // Until it listens.
        sleep(200 * MS).await;
        let announcer = Announcer::open().unwrap();
        let stranger = [2, 0, 0, 0, 0, 9];
        let claim = async |mac, ip: &str| {
            let claim = Target {
                mac,
                link: far0.index,
                ..Target::new(eth0, ip.parse().unwrap()).unwrap()
            };
            announcer.announce(&claim).await.unwrap();
        };
        // Addresses of others, and what this node says itself and a switch sends back.
        claim(stranger, "10.31.188.65").await;
        claim(stranger, "2001:db8::65").await;
        claim(eth0.mac.unwrap(), VIPS[0]).await;
        // A host that asks for a VIP claims nothing.
        let question = arp_probe(stranger, VIPS[0].parse().unwrap(), None);
        announcer.send(far0.index, &question).await.unwrap();
        for vip in VIPS {
            claim(stranger, vip).await;
        }
        let expected = VIPS.map(|vip| ((eth0.index, vip.parse::<IpAddr>().unwrap()), stranger));
        assert_eq!(reported(&mut reports, 2).await, expected);
        // However often it does so.
        for _ in 0..100 {
            claim(stranger, VIPS[0]).await;
        }
        assert_eq!(reported(&mut reports, 1).await, expected[..1]);
        assert!(reports.try_recv().is_err());
    });
}
