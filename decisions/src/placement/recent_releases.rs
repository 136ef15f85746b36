//! Remembers which VIPs have just left a running peer.
//!
//! An agent reports its VIPs with a delay. If it crashes just after it has released one, its last report still lists
//! that VIP, and the Service names it as the owner again as soon as no other node claims the VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use smol_str::SmolStr;

use crate::Uptime;

/// Longer than an agent takes to report a release, plus the time that its peers need to find that it has exited.
const RETENTION: Duration = Duration::from_secs(15);

/// When each node last lost each VIP in an election.
#[derive(Clone, Debug, Default)]
pub struct RecentReleases(BTreeMap<(IpAddr, SmolStr), Uptime>);

impl RecentReleases {
    pub fn record(&mut self, now: Uptime, vip: IpAddr, node: &str) {
        self.0.insert((vip, node.into()), now);
    }

    /// Call this before any election that follows a change of the members.
    pub fn expire(&mut self, now: Uptime) {
        self.0.retain(|_, at| now < *at + RETENTION);
    }

    pub fn contains(&self, vip: IpAddr, node: &str) -> bool {
        self.0.contains_key(&(vip, node.into()))
    }
}
