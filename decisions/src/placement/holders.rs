//! Tracks which local VIPs each node says it holds. A node *holds* a VIP if the VIP is on one of its interfaces. In
//! groups with `preempt: false`, the election prefers a VIP's current holder, which it looks up here.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

/// The local (layer 2) VIPs that one node holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldVips {
    /// A logical clock that advances when the node takes a VIP. If two nodes hold the same VIP, the node with the
    /// higher epoch keeps it.
    pub epoch: u64,
    pub vips: BTreeSet<IpAddr>,
    /// VIPs that the node lost when its link went down, and that no other node has taken since.
    pub suspended: BTreeSet<IpAddr>,
}

impl HeldVips {
    pub fn is_empty(&self) -> bool {
        self.vips.is_empty() && self.suspended.is_empty()
    }

    /// Whether the VIP is in either `vips` or `suspended`.
    pub fn contains(&self, vip: IpAddr) -> bool {
        self.vips.contains(&vip) || self.suspended.contains(&vip)
    }
}

/// How far this node's copy of a peer's VIP list can be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListStatus {
    /// The peer's agent reports every change, and decides for itself when to release a VIP.
    Current,
    /// The list may be outdated, and this node has asked the peer for an update.
    Awaited,
    /// The peer's agent is stopped or unreachable, so the last list that it sent is used.
    #[default]
    LastKnown,
    /// The peer's agent is running, but its VIP lists don't reach this node.
    Unavailable,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HolderEntry {
    pub held: HeldVips,
    pub status: ListStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HolderTable {
    pub local: HeldVips,
    pub peers: BTreeMap<String, HolderEntry>,
    /// Whether this agent has just started, in which case its peers may be about to start too.
    pub has_just_started: bool,
    /// Subnets that have just become usable again on this node, for example after a switch restart. They may be about
    /// to become usable on its peers too.
    pub regained_subnets: BTreeSet<IpNet>,
}

impl HolderTable {
    /// The nodes that report holding a VIP, highest epoch first. Nodes that lost the VIP when their link went down
    /// ([`HeldVips::suspended`]) come last.
    pub fn holders_of<'a>(&'a self, local_node: &'a str, vip: IpAddr) -> Vec<&'a str> {
        let lists = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.status != ListStatus::Unavailable)
            .map(|(name, peer)| (name.as_str(), &peer.held))
            .chain([(local_node, &self.local)]);

        let mut holders: Vec<_> = lists.filter(|(_, held)| held.contains(vip)).collect();
        holders.sort_by_key(|(name, held)| (held.suspended.contains(&vip), Reverse(held.epoch), *name));
        holders.into_iter().map(|(name, _)| name).collect()
    }

    pub fn has_just_regained(&self, vip: IpAddr) -> bool {
        self.regained_subnets.iter().any(|subnet| subnet.contains(&vip))
    }

    pub fn has_status(&self, peer: &str, status: ListStatus) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.status == status)
    }

    pub fn awaited_peers(&self) -> impl Iterator<Item = &str> {
        let awaited = self.peers.iter().filter(|(_, peer)| peer.status == ListStatus::Awaited);
        awaited.map(|(name, _)| name.as_str())
    }
}
