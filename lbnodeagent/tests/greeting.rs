//! Held addresses are announced again: slowly for as long as they are held, and at once if they must be won back. On a real wire.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

mod common;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use common::{Tap, in_namespace, veth_pair};
use decisions::placement::scope::Place;
use lbnodeagent::vips::contest::keep_hearing;
use lbnodeagent::vips::kernel::{Kernel, Link};
use lbnodeagent::vips::neighbor::frame::arp_probe;
use lbnodeagent::vips::neighbor::{
    Announcer, Mac, Target, gratuitous_arp_reply, gratuitous_arp_request, unsolicited_na,
};
use lbnodeagent::vips::refresh::{Held, Times, keep_announcing};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout};

const MS: Duration = Duration::from_millis(1);
const SOON: Duration = Duration::from_secs(20);
const VIPS: [&str; 2] = ["10.31.188.64", "2001:db8::64"];
/// Packets of one round for each VIP.
const BOTH: [&str; 3] = ["request", "reply", "advertisement"];
const V4: [&str; 2] = ["request", "reply"];

/// The loop at work in this namespace, and what the other end of the wire hears of it.
struct Scene {
    held: watch::Sender<Held>,
    again: Arc<Notify>,
    tap: Tap,
    eth0: Link,
    far0: Link,
}

impl Scene {
    async fn start(times: Times) -> Self {
        veth_pair();
        let snapshot = Kernel::connect().unwrap().snapshot().await.unwrap();
        let link = |name| snapshot.link_named(name).unwrap().clone();
        let scene = Self {
            held: watch::Sender::new(Held::new()),
            again: Arc::new(Notify::new()),
            tap: Tap::open(),
            eth0: link("eth0"),
            far0: link("far0"),
        };
        scene.hold(&VIPS);
        let announcer = Arc::new(Announcer::open().unwrap());
        tokio::spawn(keep_announcing(
            announcer,
            scene.held.subscribe(),
            scene.again.clone(),
            times,
        ));
        scene
    }

    fn hold(&self, vips: &[&str]) {
        let targets = vips.iter().map(|text| {
            let vip: IpAddr = text.parse().unwrap();
            (vip, Target::new(&self.eth0, vip).unwrap())
        });
        self.held.send_replace(targets.collect());
    }

    /// Packets received since the last call.
    fn heard(&self) -> Vec<&'static str> {
        let mac = self.eth0.mac.unwrap();
        let (v4, v6) = (VIPS[0].parse().unwrap(), VIPS[1].parse().unwrap());
        let known = [
            ("request", gratuitous_arp_request(mac, v4).to_vec()),
            ("reply", gratuitous_arp_reply(mac, v4).to_vec()),
            ("advertisement", unsolicited_na(mac, v6, false).to_vec()),
        ];
        let name = |frame: &Vec<u8>| known.iter().find(|(_, known)| known == frame).map(|(name, _)| *name);
        self.tap
            .frames(self.far0.index, |_| true)
            .iter()
            .filter_map(name)
            .collect()
    }

    /// Waits until this is heard, and nothing else.
    async fn hears(&self, expected: &[&str]) {
        let mut heard = Vec::new();
        let listening = async {
            while heard.len() < expected.len() {
                heard.extend(self.heard());
                sleep(MS).await;
            }
        };
        let in_time = timeout(SOON, listening).await;
        assert_eq!(heard, expected, "{in_time:?}");
    }
}

#[test]
fn what_is_held_is_told_again_and_again_and_what_is_not_no_more() {
    in_namespace(async || {
        let scene = Scene::start(Times {
            refresh: 50 * MS,
            // Half a second apart.
            spread: 1000 * MS,
            ..Times::SHIPPED
        })
        .await;
        scene.hears(&BOTH).await;
        // Of the two the first is told and the second is waiting when it is taken away.
        scene.hears(&V4).await;
        scene.hold(&VIPS[..1]);
        scene.hears(&[V4, V4].concat()).await;
        scene.hold(&[]);
        sleep(1500 * MS).await;
        assert_eq!(scene.heard(), [""; 0]);
    });
}

#[test]
fn what_must_be_won_back_is_told_at_once_three_times() {
    in_namespace(async || {
        let scene = Scene::start(Times {
            win_back: [20 * MS; 3],
            ..Times::SHIPPED
        })
        .await;
        sleep(200 * MS).await;
        assert_eq!(scene.heard(), [""; 0], "nobody asked for it");
        scene.again.notify_one();
        scene.hears(&[BOTH; 3].concat()).await;
        sleep(200 * MS).await;
        assert_eq!(scene.heard(), [""; 0], "and no more");
    });
}

#[test]
fn a_refresh_that_is_under_way_keeps_nobody_waiting_who_must_win_vips_back() {
    in_namespace(async || {
        let scene = Scene::start(Times {
            refresh: 50 * MS,
            spread: 100 * SOON,
            win_back: [20 * MS, 20 * MS, 100 * SOON],
        })
        .await;
        scene.hears(&V4).await;
        scene.again.notify_one();
        scene.hears(&[BOTH; 3].concat()).await;
    });
}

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
        let scene = Scene::start(Times::SHIPPED).await;
        let (sender, mut reports) = mpsc::unbounded_channel();
        let held = scene.held.subscribe();
        tokio::spawn(keep_hearing(held, move |place, mac| sender.send((place, mac)).unwrap()));
        // Until it listens.
        sleep(200 * MS).await;
        let announcer = Announcer::open().unwrap();
        let stranger = [2, 0, 0, 0, 0, 9];
        let claim = async |mac, ip: &str| {
            let claim = Target {
                mac,
                link: scene.far0.index,
                ..Target::new(&scene.eth0, ip.parse().unwrap()).unwrap()
            };
            announcer.announce(&claim).await.unwrap();
        };
        // Addresses of others, and what this node says itself and a switch sends back.
        claim(stranger, "10.31.188.65").await;
        claim(stranger, "2001:db8::65").await;
        claim(scene.eth0.mac.unwrap(), VIPS[0]).await;
        // A host that asks for a VIP claims nothing.
        let question = arp_probe(stranger, VIPS[0].parse().unwrap(), None);
        announcer.send(scene.far0.index, &question).await.unwrap();
        for vip in VIPS {
            claim(stranger, vip).await;
        }
        let expected = VIPS.map(|vip| ((scene.eth0.index, vip.parse::<IpAddr>().unwrap()), stranger));
        assert_eq!(reported(&mut reports, 2).await, expected);
        // However often it does so.
        for _ in 0..100 {
            claim(stranger, VIPS[0]).await;
        }
        assert_eq!(reported(&mut reports, 1).await, expected[..1]);
        assert!(reports.try_recv().is_err());
    });
}

#[test]
fn as_shipped_a_switch_hears_of_a_vip_before_it_forgets_it() {
    let Times { refresh, spread, .. } = Times::SHIPPED;
    assert!(refresh + 2 * spread < Duration::from_mins(5));
}
