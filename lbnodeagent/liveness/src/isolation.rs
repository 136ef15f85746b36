//! Decides, for each IP family, when an isolated node must give up its local VIPs to other hosts.
//!
//! If a node can reach neither the API server nor another node, the fault may be its own, in which case the other nodes
//! have taken over its VIPs. It must not compete with them if part of its connectivity returns. Only `probe_api_server`
//! does I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use kube::Client;
use tokio::time::timeout;

pub(crate) use crate::timers::ISOLATION_TIMEOUT;

const API_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The evidence that this node is in contact with the cluster in one IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // The fields are independent.
pub struct ContactEvidence {
    /// Whether the family is in use and other nodes have addresses in it. For the family that gossip uses, any other
    /// node counts.
    pub has_peers: bool,
    /// Whether gossip uses this family. Gossip is sent continuously, so its absence indicates isolation even if no
    /// packet has ever arrived.
    pub is_gossip_family: bool,
    /// Whether gossip or probes from another node arrive in this family.
    pub has_peer_traffic: bool,
    /// Whether the API server responds. This is false if the agent is known to connect to it in the other family.
    pub is_api_reachable: bool,
}

impl ContactEvidence {
    /// Whether the cluster has other nodes, but no packets arrive from them.
    pub const fn is_isolated(&self) -> bool {
        self.has_peers && !self.has_peer_traffic
    }
}

/// Tracks how long this node has been isolated in each IP family.
#[derive(Clone, Debug, Default)]
pub struct IsolationTracker {
    since: BTreeMap<Family, Uptime>,
    /// The families in which a packet from another node has ever arrived.
    families_with_traffic: BTreeSet<Family>,
}

/// The action to take on this node's local VIPs in one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IsolationAction {
    Keep,
    /// Keep the VIPs for now, and check again after this long.
    KeepFor(Duration),
    /// Release each VIP that another host answers for.
    Release,
}

impl IsolationTracker {
    /// Decides whether to release the local VIPs of a family, and if not, when to check again.
    pub fn decide_release(&mut self, now: Uptime, family: Family, evidence: ContactEvidence) -> IsolationAction {
        if evidence.has_peer_traffic {
            self.families_with_traffic.insert(family);
        }

        // Nodes only probe each other continuously in families that have VIPs. If gossip uses the other family and no
        // packet has ever arrived in this one, silence is normal.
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
pub async fn probe_api_server(client: &Client) -> bool {
    let response = timeout(API_PROBE_TIMEOUT, client.apiserver_version()).await;
    // Even an error response shows that the API server is reachable.
    matches!(response, Ok(Ok(_) | Err(kube::Error::Api(_))))
}

/// Detects when no gossip arrives at all. memberlist can miss this: if the kernel rejects outgoing packets, for example
/// because of a firewall rule, memberlist treats that as a local fault and never declares a member dead.
#[derive(Debug, Default)]
pub struct GossipSilenceDetector {
    bytes: Option<u64>,
    is_silent: bool,
}

impl GossipSilenceDetector {
    /// Call this every few seconds with the total number of gossip bytes received. Returns whether gossip has stopped
    /// or resumed since the previous call.
    pub const fn record_bytes(&mut self, bytes: u64) -> bool {
        let is_silent = matches!(self.bytes, Some(before) if before == bytes);
        let is_changed = self.is_silent != is_silent;
        (self.bytes, self.is_silent) = (Some(bytes), is_silent);
        is_changed
    }

    /// Whether no gossip arrived between the last two calls to [`Self::record_bytes`].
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
