//! Detects when another host claims a VIP that this node announces.
//!
//! Most claims on a link come from other nodes announcing their own VIPs, and are dropped here. The agent's
//! `ConflictTracker` handles the rest.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use decisions::placement::reconcile_scope::LinkAddress;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::neighbor::claim_listener::{ClaimListener, wait_for_any};
use crate::neighbor::frame::Mac;
use crate::reannounce::AnnouncedVips;

/// These two limits cap the CPU cost of a flood. The kernel drops any frames that don't fit in the socket buffer.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(100);
const MAX_FRAMES_PER_POLL: usize = 512;

/// Calls `report` whenever another host claims an announced VIP. Claims are reported immediately unless they are
/// frequent. This function only returns if there is an error.
///
/// # Errors
/// Fails without the `NET_RAW` capability.
pub async fn watch_claims(
    announced: watch::Receiver<AnnouncedVips>,
    report: impl Fn(LinkAddress, Mac),
) -> io::Result<Infallible> {
    let listeners = [
        ClaimListener::open_unsolicited(true)?,
        ClaimListener::open_unsolicited(false)?,
    ];
    loop {
        wait_for_any(listeners.iter().map(AsFd::as_fd)).await?;
        for listener in &listeners {
            for (address, mac) in read_claims(listener, &announced) {
                report(address, mac);
            }
        }
        sleep(MIN_READ_INTERVAL).await;
    }
}

/// Reads the pending frames, and returns the claims to VIPs that this node announces.
fn read_claims(listener: &ClaimListener, announced: &watch::Receiver<AnnouncedVips>) -> BTreeMap<LinkAddress, Mac> {
    let announced = announced.borrow();
    let mut claims = BTreeMap::new();
    for (link, ip, mac) in listener.read_claims(MAX_FRAMES_PER_POLL) {
        let target = announced.get(&ip);
        if target.is_some_and(|target| target.link == link && target.mac != mac) {
            claims.insert((link, ip), mac);
        }
    }
    claims
}
