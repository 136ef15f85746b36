//! Repeated announcements: every two minutes while a VIP is held, and at once when another node has announced it meanwhile.
//!
//! Owns the times; the frames are `neighbor`'s, and the VIPs are given. A switch forgets where a MAC lives after some
//! minutes of silence, and a gateway keeps its ARP entry for longer and then floods or loses packets, so an owner that
//! only receives has to send now and then. An owner that was thought dead learns from its standby that the
//! neighbours send elsewhere, which nothing in its own kernel shows.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::vips::neighbor::{Announcer, Target};

/// The local VIPs this node holds and announces.
pub type Held = BTreeMap<IpAddr, Target>;

/// When VIPs are announced again.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// From one refresh to the next.
    pub refresh: Duration,
    /// A refresh of all VIPs takes this long, so that it is no burst.
    pub spread: Duration,
    /// The rounds when they must be won back, and the wait after each. It also keeps the next request for them waiting.
    pub win_back: [Duration; 3],
}

impl Times {
    /// As shipped. A VIP is heard of again in less than the five minutes after which switches usually forget (IEEE 802.1Q
    /// section 8.8.3).
    pub const SHIPPED: Self = Self {
        refresh: Duration::from_mins(2),
        spread: Duration::from_secs(20),
        win_back: [
            Duration::from_millis(250),
            Duration::from_millis(750),
            Duration::from_secs(1),
        ],
    };
}

/// Announces what is held again and again. `again` asks for it to be done at once. Never returns.
pub async fn keep_announcing(
    announcer: Arc<Announcer>,
    held: watch::Receiver<Held>,
    again: Arc<Notify>,
    times: Times,
) -> Infallible {
    loop {
        let refresh = async {
            loop {
                sleep(times.refresh).await;
                let targets: Vec<Target> = held.borrow().values().copied().collect();
                let pause = times.spread / u32::try_from(targets.len()).unwrap_or(u32::MAX).max(1);
                for target in targets {
                    announce(&announcer, &held, target).await;
                    sleep(pause).await;
                }
            }
        };
        // All are announced then, so a refresh that is under way need not go on.
        tokio::select! {
            () = refresh => {}
            () = again.notified() => {}
        }
        for wait in times.win_back {
            let targets: Vec<Target> = held.borrow().values().copied().collect();
            for target in targets {
                announce(&announcer, &held, target).await;
            }
            sleep(wait).await;
        }
    }
}

async fn announce(announcer: &Announcer, held: &watch::Receiver<Held>, target: Target) {
    // The address may have moved since the round began.
    if held.borrow().get(&target.ip) != Some(&target) {
        return;
    }
    if let Err(error) = announcer.announce(&target).await {
        tracing::debug!(vip = %target.ip, link = target.link, %error, "repeated announcement not sent");
    }
}
