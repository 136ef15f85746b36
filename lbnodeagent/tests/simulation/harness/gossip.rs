//! The model of gossip.

use std::time::Duration;

use crds::Family;

use super::event::SimEvent;
use super::{MS, Simulation};

impl Simulation {
    pub(crate) fn can_gossip(&self, first: usize, second: usize) -> bool {
        let runs = |node: usize| self.nodes[node].process.is_some() && !self.is_paused(node);
        let is_available = |node: usize| runs(node) && self.passes_ip(node, node, 0, Family::V4);
        let is_same_side = self.nodes[first].gossip_side == self.nodes[second].gossip_side;
        first == second || (is_same_side && is_available(first) && is_available(second))
    }

    /// After a node's state has changed, it and all others learn of each other, with a delay.
    pub(crate) fn spread_membership(&mut self, node: usize) {
        self.spread_membership_within(node, 1500 * MS);
    }

    /// Reachable nodes learn of each other within `time`. A starting agent joins its peers itself, so that is short.
    pub(crate) fn spread_membership_within(&mut self, node: usize, time: Duration) {
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let is_reachable = self.can_gossip(node, other);
            for (at, about) in [(other, node), (node, other)] {
                let wait = if is_reachable {
                    self.rng.between(20 * MS, time)
                } else {
                    self.rng.between(500 * MS, 950 * MS)
                };
                self.schedule(wait, SimEvent::MembershipUpdate { at, about });
            }
        }
    }

    /// A node that reconnects reports all peers that it has lost as dead, and the others accept that for a while.
    pub(crate) fn spread_false_deaths(&mut self, node: usize) {
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        for &about in &others {
            if self.nodes[node].live_members.contains_key(&about) {
                continue;
            }
            for &at in others.iter().filter(|at| **at != about) {
                if !self.can_gossip(node, at) {
                    continue;
                }
                self.nodes[at].live_members.remove(&about);
                let wait = self.rng.between(50 * MS, 400 * MS);
                self.schedule(wait, SimEvent::MembershipUpdate { at, about });
                self.schedule(MS, SimEvent::Step(at, true));
            }
        }
    }

    pub(crate) fn spread_leave(&mut self, node: usize) {
        for at in (0..self.nodes.len()).filter(|at| *at != node) {
            let wait = self.rng.between(MS, 200 * MS);
            let about = node;
            self.schedule(wait, SimEvent::MembershipUpdate { at, about });
        }
    }

    pub(crate) fn update_membership(&mut self, at: usize, about: usize) {
        if self.nodes[at].process.is_none() {
            return;
        }

        if self.is_paused(at) {
            // A paused node detects failures only when it runs again.
            let wait = self.nodes[at].paused_until.saturating_duration_since(self.now);
            let wait = wait + self.rng.between(500 * MS, 950 * MS);
            self.schedule(wait, SimEvent::MembershipUpdate { at, about });
            return;
        }

        let is_alive = self.can_gossip(at, about);
        let meta = self.nodes[about].meta.clone();
        let live_members = &mut self.nodes[at].live_members;
        let is_changed = if is_alive {
            self.rules.unmet_peers.remove(&(at, about));
            self.rules.lost_drained_peers.remove(&(at, about));
            live_members.insert(about, meta.clone()) != Some(meta)
        } else {
            let last_meta = live_members.remove(&about);
            if last_meta
                .as_ref()
                .is_some_and(|it| it.generation == 0 || it.is_starting)
            {
                self.rules.unmet_peers.insert((at, about));
            }
            if last_meta.as_ref().is_some_and(|it| it.is_drained) {
                self.rules.lost_drained_peers.insert((at, about));
            }
            last_meta.is_some()
        };

        if is_changed && !is_alive {
            self.nodes[at].departed_at.insert(about, self.now);
        }
        if is_changed {
            self.schedule(Duration::ZERO, SimEvent::Step(at, true));
        }
    }
}
