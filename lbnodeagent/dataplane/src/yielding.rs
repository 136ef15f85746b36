//! Makes a node without an agent *yield* its local VIPs: its kernel stops answering ARP and NDP for each VIP that a peer
//! announces.
//!
//! Only an agent can remove a VIP, so two nodes would otherwise answer until the address expires. The rules are always
//! in place, and act only while the agent's lease has expired. [`nft`] describes them.

pub mod nft;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use decisions::placement::reconcile_scope::ReconcileScope;
use linux::neighbor::frame::Mac;
use liveness::gossip::LiveMembers;

use crate::table_writer::WriteMode;

/// Local VIPs, each with the node's own IP in its subnet, if the node has one.
pub type VipSources = BTreeMap<IpAddr, Option<IpAddr>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct YieldElements {
    pub vips: VipSources,
    /// The MAC addresses whose announcements make this node yield.
    pub peers: BTreeSet<Mac>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum YieldChange {
    /// Writes a new table, in which no VIP is yielded.
    Replace(YieldElements),
    Update {
        removed: YieldElements,
        added: YieldElements,
    },
    Remove,
}

#[derive(Debug, Default)]
pub struct YieldPlanner {
    state: TableState,
    vips: VipSources,
    /// Each peer's MAC addresses. They are kept while its agent restarts, because this agent may crash meanwhile.
    peers: BTreeMap<String, BTreeSet<Mac>>,
    /// For each VIP that has changed since the last write, its entry in that write.
    written_vips: BTreeMap<IpAddr, Option<(IpAddr, Option<IpAddr>)>>,
    /// The peers in the last write, if they may have changed since.
    written_peers: Option<BTreeSet<Mac>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TableState {
    /// This agent hasn't placed its VIPs yet, so the previous agent's table stays as it is.
    #[default]
    Inherited,
    Wanted,
    Written,
    Unwanted,
    Removed,
}

impl YieldPlanner {
    /// Replaces the local VIPs in `scope`.
    pub fn set_vips(&mut self, scope: &ReconcileScope, vips: VipSources) {
        let before = scope.extract_from(&mut self.vips);
        for ip in before.keys().chain(vips.keys()) {
            if before.get(ip) != vips.get(ip) {
                let entry = before.get(ip).map(|source| (*ip, *source));
                self.written_vips.entry(*ip).or_insert(entry);
            }
        }
        self.vips.extend(vips);
        if self.state != TableState::Written {
            self.state = TableState::Wanted;
        }
    }

    /// Updates the peers that this node yields to. Those are the ones that yield too, because a release without the
    /// table would leave it behind in a rollback, where nothing renews its lease.
    pub fn set_peers(&mut self, local_node: &str, members: &LiveMembers, node_exists: impl Fn(&str) -> bool) {
        if self.written_peers.is_none() {
            self.written_peers = Some(self.peer_macs());
        }
        for (name, member) in members.iter().filter(|(name, _)| *name != local_node) {
            let meta = &member.meta;
            let macs: BTreeSet<Mac> = meta.macs.values().chain(&meta.unnumbered_macs).copied().collect();
            if meta.yields_vips && !macs.is_empty() {
                self.peers.insert(name.clone(), macs);
            }
        }
        self.peers.retain(|name, _| node_exists(name));
    }

    fn peer_macs(&self) -> BTreeSet<Mac> {
        self.peers.values().flatten().copied().collect()
    }

    /// Removes the table, including one that a previous agent has left.
    pub fn clear(&mut self) {
        if self.state != TableState::Removed {
            self.state = TableState::Unwanted;
        }
        self.vips.clear();
    }

    pub fn next_change(&mut self, mode: WriteMode) -> Option<YieldChange> {
        let written_vips = std::mem::take(&mut self.written_vips);
        let written_peers = self.written_peers.take();

        match (self.state, mode) {
            (TableState::Inherited, _) | (TableState::Removed, WriteMode::Update) => None,
            (TableState::Unwanted | TableState::Removed, _) => {
                self.state = TableState::Removed;
                Some(YieldChange::Remove)
            }
            (TableState::Written, WriteMode::Update) => {
                let (mut removed, mut added) = (YieldElements::default(), YieldElements::default());
                for (ip, written) in written_vips {
                    removed.vips.extend(written);
                    added.vips.extend(self.vips.get(&ip).map(|source| (ip, *source)));
                }
                if let Some(written) = written_peers {
                    let peers = self.peer_macs();
                    (removed.peers, added.peers) = (&written - &peers, &peers - &written);
                }
                (removed != added).then_some(YieldChange::Update { removed, added })
            }
            (TableState::Wanted | TableState::Written, _) => {
                self.state = TableState::Written;
                let (vips, peers) = (self.vips.clone(), self.peer_macs());
                Some(YieldChange::Replace(YieldElements { vips, peers }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use liveness::gossip::{Member, NodeMeta};

    use super::*;

    fn elements(vips: &[u8], peers: &[u8]) -> YieldElements {
        YieldElements {
            vips: vips.iter().map(|host| ([10, 0, 0, *host].into(), None)).collect(),
            peers: peers.iter().map(|byte| [*byte; 6]).collect(),
        }
    }

    fn members(peers: &[(u8, bool)]) -> LiveMembers {
        let member = |&(byte, yields_vips): &(u8, bool)| {
            let meta = NodeMeta {
                yields_vips,
                unnumbered_macs: [[byte; 6]].into(),
                ..NodeMeta::default()
            };
            Member::for_test(&byte.to_string(), "10.0.0.200", meta).into_entry()
        };
        peers.iter().map(member).collect()
    }

    #[test]
    fn previous_table_stays_until_the_first_plan_or_a_stop() {
        let mut planner = YieldPlanner::default();
        assert_eq!(planner.next_change(WriteMode::Replace), None);
        planner.clear();
        assert_eq!(planner.next_change(WriteMode::Replace), Some(YieldChange::Remove));
        planner.clear();
        assert_eq!(planner.next_change(WriteMode::Update), None);

        planner.set_vips(&ReconcileScope::All, elements(&[1], &[]).vips);
        let replacement = YieldChange::Replace(elements(&[1], &[]));
        assert_eq!(planner.next_change(WriteMode::Update), Some(replacement));
    }

    #[test]
    fn updates_follow_vips_and_the_peers_that_yield() {
        let mut planner = YieldPlanner::default();
        planner.set_vips(&ReconcileScope::All, elements(&[1, 2], &[]).vips);
        planner.set_peers("1", &members(&[(1, true), (2, true), (3, true), (4, false)]), |_| true);
        let replacement = YieldChange::Replace(elements(&[1, 2], &[2, 3]));
        assert_eq!(planner.next_change(WriteMode::Replace), Some(replacement));

        // Agent 2 restarts, and a VIP comes and goes between two writes.
        planner.set_peers("1", &members(&[(3, true)]), |_| true);
        planner.set_vips(&ReconcileScope::All, elements(&[1, 2, 3], &[]).vips);
        planner.set_vips(&ReconcileScope::All, elements(&[1, 2], &[]).vips);
        assert_eq!(planner.next_change(WriteMode::Update), None);

        planner.set_peers("1", &members(&[(4, true)]), |name| name != "3");
        planner.set_vips(&ReconcileScope::All, elements(&[2, 5], &[]).vips);
        let (removed, added) = (elements(&[1], &[3]), elements(&[5], &[4]));
        let update = YieldChange::Update { removed, added };
        assert_eq!(planner.next_change(WriteMode::Update), Some(update));
    }
}
