//! Isolation: when a node without contact to others yields its local VIPs to other hosts, for each family separately.
//!
//! A node that reaches neither the API server nor any other node may be the broken one, and the others have taken over its
//! VIPs. It must not compete with them if its segment works again in part. [`Isolation`] decides, on injected time; [`ask_api_server`]
//! probes the API server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::Family;
use kube::Client;
use tokio::time::timeout;

/// How long a node must be cut off. Its successors need less than a second; half a minute outlasts the restart of an API
/// server or of a switch, for which nobody wants to lose the VIPs of all nodes at once.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// How long the API server has to answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// Evidence of contact to other nodes, for one family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Each by itself.
pub struct Evidence {
    /// There are other nodes that have addresses of the family.
    pub has_others: bool,
    /// Gossip uses this family. Gossip never pauses, so silence is evidence even if nothing was ever received.
    pub is_of_gossip: bool,
    /// Packets of another node arrive by this family: gossip or the standby watch.
    pub is_heard: bool,
    /// The API server answers, possibly by this family.
    pub is_api_reachable: bool,
}

impl Evidence {
    /// Whether there should be other nodes, but no packets arrive.
    pub const fn is_alone(&self) -> bool {
        self.has_others && !self.is_heard
    }
}

/// Since when this node is cut off.
#[derive(Clone, Debug, Default)]
pub struct Isolation {
    since: BTreeMap<Family, Duration>,
    /// The families by which others were heard before.
    heard: BTreeSet<Family>,
}

/// Decision about a node's local VIPs of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stand {
    /// They stay.
    Hold,
    /// They stay, unless the node is still isolated after this time.
    HoldFor(Duration),
    /// The node releases those for which another host answers.
    LetGo,
}

impl Isolation {
    /// Decides whether to release the local VIPs of a family, and if not, when to check again.
    pub fn judge(&mut self, now: Duration, family: Family, evidence: Evidence) -> Stand {
        if evidence.is_heard {
            self.heard.insert(family);
        }
        // Without VIPs of this family no node watches another one, so nothing was ever received.
        let is_expected = evidence.is_of_gossip || self.heard.contains(&family);
        if !evidence.is_alone() || evidence.is_api_reachable || !is_expected {
            self.since.remove(&family);
            return Stand::Hold;
        }
        let since = *self.since.entry(family).or_insert(now);
        match (since + PATIENCE).checked_sub(now) {
            Some(left) if !left.is_zero() => Stand::HoldFor(left),
            _ => Stand::LetGo,
        }
    }
}

/// Whether the API server answers.
pub(crate) async fn ask_api_server(client: &Client) -> bool {
    let answer = timeout(ASK_TIMEOUT, client.apiserver_version()).await;
    // An error response comes from an API server too.
    matches!(answer, Ok(Ok(_) | Err(kube::Error::Api(_))))
}

/// Detects that no gossip arrives at all. If the kernel rejects the packets that this node sends, as an output filter does, memberlist
/// considers that a local fault and no member dead: it keeps members from which nothing arrives.
#[derive(Debug, Default)]
pub struct GossipRx {
    bytes: Option<u64>,
    is_deaf: bool,
}

impl GossipRx {
    /// Takes the number of bytes received so far, every few seconds. Returns whether gossip has stopped or started to arrive.
    pub const fn listen(&mut self, bytes: u64) -> bool {
        let is_deaf = matches!(self.bytes, Some(before) if before == bytes);
        let is_news = self.is_deaf != is_deaf;
        (self.bytes, self.is_deaf) = (Some(bytes), is_deaf);
        is_news
    }

    /// Whether nothing has arrived since the last check.
    pub const fn is_deaf(&self) -> bool {
        self.is_deaf
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossip_that_hears_nothing_is_deaf_until_something_comes() {
        let mut ear = GossipRx::default();
        let heard = [0, 150, 150, 150, 151, 151].map(|bytes| (ear.listen(bytes), ear.is_deaf()));
        let expected = [
            (false, false),
            (false, false),
            (true, true),
            (false, true),
            (true, false),
            (true, true),
        ];
        assert_eq!(heard, expected);
    }

    #[test]
    fn a_node_lets_go_when_both_members_and_api_server_are_gone_for_long_enough() {
        let second = Duration::from_secs(1);
        for (name, is_heard, api, expected) in [
            ("members", true, false, Stand::Hold),
            ("the API server", false, true, Stand::Hold),
            ("neither", false, false, Stand::LetGo),
        ] {
            let mut isolation = Isolation::default();
            let _ = isolation.judge(second, Family::V4, evidence(is_heard, api));
            let judged = isolation.judge(second + PATIENCE, Family::V4, evidence(is_heard, api));
            assert_eq!(judged, expected, "{name}");
        }
    }

    fn evidence(is_heard: bool, is_api_reachable: bool) -> Evidence {
        Evidence {
            has_others: true,
            is_of_gossip: true,
            is_heard,
            is_api_reachable,
        }
    }

    #[test]
    fn each_family_is_judged_by_itself_and_one_that_was_never_heard_is_not() {
        let second = Duration::from_secs(1);
        let of_v6 = |is_heard| Evidence {
            is_of_gossip: false,
            ..evidence(is_heard, false)
        };
        let mut isolation = Isolation::default();
        let mut judge = |now, v4: bool, v6: bool| {
            let judged = [
                isolation.judge(now, Family::V4, evidence(v4, false)),
                isolation.judge(now, Family::V6, of_v6(v6)),
            ];
            judged.map(|judged| judged == Stand::LetGo)
        };
        assert_eq!(judge(second, false, false), [false, false]);
        assert_eq!(
            judge(second + PATIENCE, false, false),
            [true, false],
            "never heard by IPv6"
        );
        assert_eq!(judge(second + PATIENCE, true, true), [false, false]);
        assert_eq!(judge(2 * PATIENCE, true, false), [false, false]);
        assert_eq!(judge(3 * PATIENCE, true, false), [false, true]);
        assert_eq!(judge(3 * PATIENCE, true, true), [false, false]);
    }

    #[test]
    fn whoever_is_heard_starts_the_wait_anew() {
        let second = Duration::from_secs(1);
        let mut isolation = Isolation::default();
        let mut judge = |now, api| isolation.judge(now, Family::V4, evidence(false, api));
        assert_eq!(judge(second, false), Stand::HoldFor(PATIENCE));
        assert_eq!(
            judge(2 * second, false),
            Stand::HoldFor(PATIENCE.saturating_sub(second))
        );
        assert_eq!(judge(3 * second, true), Stand::Hold);
        assert_eq!(judge(second + PATIENCE, false), Stand::HoldFor(PATIENCE));
    }
}
