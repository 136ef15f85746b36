//! Hearing that another host claims an address while this node announces it.
//!
//! Most claims are those of nodes, to the addresses that they announce themselves: they are dropped here. What another claim means is
//! `conflict`'s.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use decisions::placement::scope::Place;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::vips::neighbor::frame::Mac;
use crate::vips::neighbor::listen::Listener;
use crate::vips::refresh::Held;

/// Time between two looks at what came, and how many frames are read at each: the kernel drops what does not fit its buffer, so a flood
/// costs no more.
const PAUSE: Duration = Duration::from_secs(1);
const READ_AT_ONCE: usize = 4096;

/// Reports claims of other hosts to addresses in `held`, each address once a second at most. Never returns but with an error.
///
/// # Errors
/// Without `NET_RAW`.
pub async fn keep_hearing(held: watch::Receiver<Held>, report: impl Fn(Place, Mac)) -> io::Result<Infallible> {
    let listeners = [Listener::open_unasked(true)?, Listener::open_unasked(false)?];
    loop {
        sleep(PAUSE).await;
        for listener in &listeners {
            for (place, mac) in read(listener, &held) {
                report(place, mac);
            }
        }
    }
}

/// The claims to addresses in `held` among the frames that came.
fn read(listener: &Listener, held: &watch::Receiver<Held>) -> BTreeMap<Place, Mac> {
    let held = held.borrow();
    let mut claims = BTreeMap::new();
    for _ in 0..READ_AT_ONCE {
        let Ok(claim) = listener.next() else { break };
        let Some((link, ip, mac)) = claim else { continue };
        if held
            .get(&ip)
            .is_some_and(|target| target.link == link && target.mac != mac)
        {
            claims.insert((link, ip), mac);
        }
    }
    claims
}
