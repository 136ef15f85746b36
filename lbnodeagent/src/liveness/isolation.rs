//! Isolation: when a node without contact to others yields its local VIPs to other hosts, for each family separately.
//!
//! A node that reaches neither the API server nor another node may be the broken one, and the others have then taken
//! over its VIPs. It must not compete with them if its segment partly works again. Pure, except for
//! `probe_api_server`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use kube::Client;
use tokio::time::timeout;

pub use crate::liveness::timers::ISOLATION_TIMEOUT;

const API_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Evidence of contact to other nodes, for one family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Each by itself.
pub struct ContactEvidence {
    /// There are other nodes that have addresses of the family.
    pub has_peers: bool,
    /// Gossip uses this family. Gossip never pauses, so silence is evidence even if nothing was ever received.
    pub is_gossip_family: bool,
    /// Packets of another node arrive by this family: gossip or probes.
    pub has_peer_traffic: bool,
    /// The API server responds, possibly by this family.
    pub is_api_reachable: bool,
}

impl ContactEvidence {
    /// Whether there should be other nodes, but no packets arrive.
    pub const fn is_isolated(&self) -> bool {
        self.has_peers && !self.has_peer_traffic
    }
}

/// Since when this node is isolated, for each family.
#[derive(Clone, Debug, Default)]
pub struct IsolationTracker {
    since: BTreeMap<Family, Uptime>,
    /// Families by which packets of other nodes have ever arrived.
    families_with_traffic: BTreeSet<Family>,
}

/// Decision about a node's local VIPs of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IsolationAction {
    Keep,
    /// Keep them, and check again after this time.
    KeepFor(Duration),
    /// Release those for which another host replies.
    Release,
}

impl IsolationTracker {
    /// Decides whether to release the local VIPs of a family, and if not, when to check again.
    pub fn decide_release(&mut self, now: Uptime, family: Family, evidence: ContactEvidence) -> IsolationAction {
        if evidence.has_peer_traffic {
            self.families_with_traffic.insert(family);
        }

        // Without VIPs of this family no node probes another one, so nothing was ever received.
        let is_expected = evidence.is_gossip_family || self.families_with_traffic.contains(&family);
        if !evidence.is_isolated() || evidence.is_api_reachable || !is_expected {
            self.since.remove(&family);
            return IsolationAction::Keep;
        }

        let since = *self.since.entry(family).or_insert(now);
        match (since + ISOLATION_TIMEOUT).checked_duration_since(now) {
            Some(remaining) if !remaining.is_zero() => IsolationAction::KeepFor(remaining),
            _ => IsolationAction::Release,
        }
    }
}

/// Whether the API server responds.
pub(crate) async fn probe_api_server(client: &Client) -> bool {
    let response = timeout(API_PROBE_TIMEOUT, client.apiserver_version()).await;
    // An error response comes from an API server too.
    matches!(response, Ok(Ok(_) | Err(kube::Error::Api(_))))
}

/// Detects that no gossip arrives at all. If the kernel rejects the packets that this node sends, as an output filter
/// does, memberlist considers that a local fault and no member dead: it keeps members from which nothing arrives.
#[derive(Debug, Default)]
pub struct GossipSilenceDetector {
    bytes: Option<u64>,
    is_silent: bool,
}

impl GossipSilenceDetector {
    /// Called every few seconds with the bytes received so far. Returns whether gossip has stopped or resumed.
    pub const fn record_bytes(&mut self, bytes: u64) -> bool {
        let is_silent = matches!(self.bytes, Some(before) if before == bytes);
        let is_changed = self.is_silent != is_silent;
        (self.bytes, self.is_silent) = (Some(bytes), is_silent);
        is_changed
    }

    /// Whether nothing has arrived since the last check.
    pub const fn is_silent(&self) -> bool {
        self.is_silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossip_is_silent_while_bytes_stall() {
        let mut monitor = GossipSilenceDetector::default();
        let results = [0, 150, 150, 150, 151, 151].map(|bytes| (monitor.record_bytes(bytes), monitor.is_silent()));
        let expected = [
            (false, false),
            (false, false),
            (true, true),
            (false, true),
            (true, false),
            (true, true),
        ];
        assert_eq!(results, expected);
    }

    #[test]
    fn releases_after_losing_peers_and_api_server() {
        for (name, has_peer_traffic, api, expected) in [
            ("members", true, false, IsolationAction::Keep),
            ("the API server", false, true, IsolationAction::Keep),
            ("neither", false, false, IsolationAction::Release),
        ] {
            let mut isolation = IsolationTracker::default();
            let _ = isolation.decide_release(Uptime::from_secs(1), Family::V4, evidence(has_peer_traffic, api));
            let action = isolation.decide_release(
                Uptime::from_secs(1) + ISOLATION_TIMEOUT,
                Family::V4,
                evidence(has_peer_traffic, api),
            );
            assert_eq!(action, expected, "{name}");
        }
    }

    fn evidence(has_peer_traffic: bool, is_api_reachable: bool) -> ContactEvidence {
        ContactEvidence {
            has_peers: true,
            is_gossip_family: true,
            has_peer_traffic,
            is_api_reachable,
        }
    }

    #[test]
    fn families_are_isolated_independently() {
        let v6_evidence = |has_peer_traffic| ContactEvidence {
            is_gossip_family: false,
            ..evidence(has_peer_traffic, false)
        };
        let mut isolation = IsolationTracker::default();
        let mut evaluate = |now, v4: bool, v6: bool| {
            let action = [
                isolation.decide_release(now, Family::V4, evidence(v4, false)),
                isolation.decide_release(now, Family::V6, v6_evidence(v6)),
            ];
            action.map(|action| action == IsolationAction::Release)
        };

        assert_eq!(evaluate(Uptime::from_secs(1), false, false), [false, false]);
        assert_eq!(
            evaluate(Uptime::from_secs(1) + ISOLATION_TIMEOUT, false, false),
            [true, false],
            "never heard by IPv6"
        );
        assert_eq!(
            evaluate(Uptime::from_secs(1) + ISOLATION_TIMEOUT, true, true),
            [false, false]
        );
        assert_eq!(
            evaluate(Uptime::ZERO + 2 * ISOLATION_TIMEOUT, true, false),
            [false, false]
        );
        assert_eq!(
            evaluate(Uptime::ZERO + 3 * ISOLATION_TIMEOUT, true, false),
            [false, true]
        );
        assert_eq!(
            evaluate(Uptime::ZERO + 3 * ISOLATION_TIMEOUT, true, true),
            [false, false]
        );
    }

    #[test]
    fn any_contact_restarts_timeout() {
        let second = Duration::from_secs(1);
        let mut isolation = IsolationTracker::default();
        let mut evaluate = |now, api| isolation.decide_release(now, Family::V4, evidence(false, api));
        assert_eq!(
            evaluate(Uptime::from_secs(1), false),
            IsolationAction::KeepFor(ISOLATION_TIMEOUT)
        );
        assert_eq!(
            evaluate(Uptime::from_secs(2), false),
            IsolationAction::KeepFor(ISOLATION_TIMEOUT.saturating_sub(second))
        );
        assert_eq!(evaluate(Uptime::from_secs(3), true), IsolationAction::Keep);
        assert_eq!(
            evaluate(Uptime::from_secs(1) + ISOLATION_TIMEOUT, false),
            IsolationAction::KeepFor(ISOLATION_TIMEOUT)
        );
    }
}
