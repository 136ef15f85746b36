//! Detects a network partition that no heartbeats cross, and decides which side gives up its VIPs.

use std::collections::{BTreeMap, BTreeSet};

use crds::Family;
use decisions::placement::eligibility::{Restriction, RestrictionReason};
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan::{self, CandidateNode};
use liveness::detector::{PeerState, has_peer_state};

use crate::agent::context::Context;

#[derive(Debug, Default)]
pub(super) struct PartitionDetector {
    /// A node outside the gossip that has announced one of this node's VIPs.
    rival: Option<String>,
    /// The nodes that take part in elections, on both sides of a network partition. While there is a `rival`, departed
    /// nodes stay in this set.
    participants: BTreeSet<String>,
}

impl PartitionDetector {
    /// Records that an unreachable node has announced one of this node's VIPs. Returns whether it is the first rival.
    pub(super) fn record_rival(&mut self, name: &str) -> bool {
        self.rival.replace(name.to_owned()).is_none()
    }

    /// Gives up the VIPs that other nodes answer for, if this node has links without an IP of its own. Such links
    /// carry no heartbeats, so two nodes can hold a VIP without noticing. The node must yield if it has lost the node
    /// network. It must also yield if it is on the smaller side of a partition, and a node on the other side has
    /// announced one of its VIPs.
    pub(super) fn find_partition(
        &mut self,
        ctx: &Context,
        network: &NodeNetwork,
        candidates: &BTreeMap<String, CandidateNode>,
        gossip_link: Option<(u32, bool)>,
    ) -> Vec<Restriction> {
        let members = &ctx.peer_view.live_members;
        let is_silent = |name: &str| has_peer_state(&ctx.peer_view.peer_states, name, PeerState::Silent);
        self.rival
            .take_if(|name| !ctx.peers.contains_key(name) || (members.contains_key(name) && !is_silent(name)));
        self.update_participants(ctx, candidates);

        let is_minority = self.is_minority(ctx);
        let has_rival = self.rival.as_ref().is_some_and(|name| !members.contains_key(name));
        let may_share_vips = gossip_link.is_some_and(|(gossip, is_working)| {
            let links = || plan::unnumbered_subnets(network).into_values();
            (!is_working || (is_minority && has_rival)) && links().any(|link| link.index != gossip)
        });
        if !may_share_vips {
            return Vec::new();
        }
        let release = |family| Restriction::release_contested(family, RestrictionReason::Partitioned);
        [Family::V4, Family::V6].map(release).into()
    }

    fn update_participants(&mut self, ctx: &Context, candidates: &BTreeMap<String, CandidateNode>) {
        let has_rival = self.rival.is_some();
        self.participants
            .retain(|name| has_rival && ctx.peers.contains_key(name));

        let active = candidates
            .iter()
            .filter(|(_, node)| !node.is_withdrawn && node.has_subnets());
        self.participants.extend(active.map(|(name, _)| name.clone()));
    }

    /// Whether this node is on the smaller side of a partition. In a tie, the side with the first node by name counts
    /// as larger.
    ///
    /// This differs from [`detachment`](crate::agent::membership::peer_tracker::PeerTracker::detachment), which counts the peers that
    /// respond on other links. If other links still work, two equal halves hear each other and agree on one owner, so
    /// neither needs to be demoted. This method handles a partition that no heartbeats cross. The other side is only
    /// known from memory, and one half has to give up its VIPs.
    fn is_minority(&self, ctx: &Context) -> bool {
        let is_member = |name: &&String| ctx.peer_view.live_members.contains_key(*name);
        let members = self.participants.iter().filter(is_member).count();
        let has_first_node = self.participants.first().as_ref().is_some_and(is_member);
        2 * members + usize::from(has_first_node) <= self.participants.len()
    }
}

#[cfg(test)]
mod tests {
    use liveness::gossip::{Member, NodeMeta};

    use super::*;

    /// Each letter is a node. The cluster has the Nodes "a" to "g".
    fn is_minority(detector: &mut PartitionDetector, members: &str, candidates: &str) -> bool {
        let mut ctx = Context::for_test();
        ctx.peers = ('b'..='g').map(|name| (name.into(), Vec::new())).collect();
        let to_member = |name: char| Member::for_test(&name.to_string(), "192.0.2.1", NodeMeta::default()).into_entry();
        ctx.peer_view.live_members = members.chars().map(to_member).collect();

        let node = CandidateNode {
            addresses: ["192.0.2.1/24".parse().unwrap()].into(),
            ..CandidateNode::default()
        };
        detector.update_participants(
            &ctx,
            &candidates.chars().map(|name| (name.into(), node.clone())).collect(),
        );
        detector.is_minority(&ctx)
    }

    #[test]
    fn split_counts_only_nodes_that_take_part() {
        for (members, candidates, expected) in [
            ("ab", "abc", false),
            ("a", "abc", true),
            ("ab", "abcd", false),
            ("cd", "abcd", true),
            ("aefg", "abc", true),
        ] {
            let is_minority = is_minority(&mut PartitionDetector::default(), members, candidates);
            assert_eq!(is_minority, expected, "{members} of {candidates}");
        }
    }

    #[test]
    fn other_side_counts_while_the_split_lasts() {
        let mut detector = PartitionDetector {
            rival: Some("b".into()),
            ..PartitionDetector::default()
        };
        assert!(is_minority(&mut detector, "a", "abc") && is_minority(&mut detector, "a", "a"));

        detector.rival = None;
        assert!(!is_minority(&mut detector, "a", "a"));
    }
}
