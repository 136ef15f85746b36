//! Invariants during a run, and assertions at its end.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use crds::event::Reason;
use lbnodeagent::agent::{Effect, Job};

use super::Simulation;
use super::node::agent_time;
use super::scenario::FAULT_WINDOW;

/// Longest wait for peers of a node that has just started, or whose subnet is back.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(4);

impl Simulation {
    /// Ranks these nodes for a VIP, assuming that all agents are of one release.
    fn ranking<'a>(&self, names: impl IntoIterator<Item = &'a str>, vip: IpAddr) -> Vec<&'a str> {
        let mut order = decisions::placement::election::rank_nodes(names, vip);

        let is_selecting = self.options.scenario.has_selectors() && self.nodes.iter().all(|node| !node.is_old_release);
        if is_selecting {
            let tier_of = |name: &str| self.nodes.iter().find(|node| node.name == name).unwrap().tier;
            order.retain(|name| tier_of(name) != "excluded");
            order.sort_by_key(|name| (self.affinity != Some(tier_of(name)), tier_of(name) != "first"));
        }

        let follows_pods = self.nodes.iter().any(|node| node.is_old_release || node.cannot_forward);
        let has_pods = |name: &&str| self.pods.iter().any(|node| self.nodes[*node].name == *name);
        if self.options.scenario.is_traffic_local() && follows_pods && order.iter().any(has_pods) {
            order.retain(has_pods);
        }
        order
    }

    /// A live, connected owner must not lose a VIP to a node of lower rank.
    pub(crate) fn check_takeover(&mut self, taker: usize, vip: IpAddr) {
        self.trace(|| format!("node{taker} takes {vip}"));
        let is_rightful_owner = |owner: usize| {
            let (taker, owner) = (&self.nodes[taker], &self.nodes[owner]);
            let is_available = owner.announces(vip) && !owner.is_disconnected && !taker.is_disconnected;
            let order = decisions::placement::election::rank_nodes([taker.name.as_str(), owner.name.as_str()], vip);
            is_available && order[0] == owner.name
        };

        let mut others = (0..self.nodes.len()).filter(|other| *other != taker);
        // While all nodes start at once, some take VIPs that they release again.
        if self.now < FAULT_WINDOW.0 {
            return;
        }
        let rightful_owner = others.find(|other| is_rightful_owner(*other));
        self.takeovers += 1;
        if let Some(owner) = rightful_owner {
            self.wrong_takeovers += 1;
            self.trace(|| format!("node{taker} takes {vip} from node{owner}, which is there"));
        }
    }

    /// Only nodes have VIPs, so every conflict is false. Its report could cost a Service its address.
    pub(crate) fn assert_no_conflict(&self, node: usize, effect: &Effect) {
        let is_conflict = match effect {
            Effect::EmitEvent(_, notice) => notice.reason == Reason::AddressConflict,
            Effect::StartJob(Job::WriteLbNode(_, status)) => !status.conflicts.is_empty(),
            _ => false,
        };
        assert!(!is_conflict, "seed {}: node{node} reports {effect:?}", self.seed);
    }

    /// Measures how long neighbours send to no reachable owner, and how long two nodes announce a VIP.
    pub(crate) fn track_outages(&mut self) {
        if self.now < FAULT_WINDOW.0 {
            return;
        }
        self.check_rules();
        for vip in self.vips() {
            let family = Family::of(vip);
            let is_served = self.is_served(vip);
            let is_possible = (0..self.nodes.len()).any(|node| self.can_take_over(node, family));

            if self.nodes.iter().filter(|node| node.announces(vip)).count() > 1 {
                let since = *self.overlap_since.entry(vip).or_insert(self.now);
                self.longest_overlap = self.longest_overlap.max(self.now.saturating_sub(since));
            } else {
                self.overlap_since.remove(&vip);
            }

            if is_served || !is_possible {
                self.unowned_since.remove(&vip);
            } else {
                let since = *self.unowned_since.entry(vip).or_insert(self.now);
                self.longest_outage = self.longest_outage.max(self.now.saturating_sub(since));
            }
        }
    }

    /// A paused agent takes nothing over. Nor does one that has just started, or whose subnet has just come back:
    /// another node may have the VIPs, and it waits for gossip.
    fn can_take_over(&self, index: usize, family: Family) -> bool {
        let node = &self.nodes[index];
        let Some(process) = node.process.as_ref().filter(|process| !process.is_leaving) else {
            return false;
        };

        let has_settled = |since: &Duration| *since + MAX_SETTLE_TIME <= self.now;
        let has_joined = node.meta.generation > 0 && !node.meta.is_starting;
        (has_joined || has_settled(&process.started))
            && node.regained_at.get(&family).is_none_or(has_settled)
            && self.awaiting_adoption != Some(index)
            && node.is_reachable_by(family)
            && !self.is_paused(index)
            && node.illness.is_none()
    }

    /// After the faults, each VIP is on exactly the elected node, which announces it.
    pub(crate) fn assert_converged(&self) {
        for vip in self.vips() {
            let holders: Vec<&str> = self
                .nodes
                .iter()
                .filter(|node| node.holds(vip))
                .map(|node| node.name.as_str())
                .collect();

            let agents = self.nodes.iter().filter(|node| node.process.is_some());
            let order = self.ranking(agents.clone().map(|node| node.name.as_str()), vip);
            let owner = order.first().copied();
            assert_eq!(
                holders,
                owner.into_iter().collect::<Vec<_>>(),
                "seed {}: {vip}",
                self.seed
            );

            let announcers = agents.filter(|node| {
                node.process
                    .as_ref()
                    .is_some_and(|process| process.announced.contains_key(&vip))
            });
            assert!(
                announcers.map(|node| node.name.as_str()).eq(owner),
                "seed {}: {vip} is announced by its owner",
                self.seed
            );
            assert_eq!(
                self.neighbor_cache
                    .get(&vip)
                    .map(|node| self.nodes[*node].name.as_str()),
                owner,
                "seed {}: {vip}'s neighbours send there",
                self.seed
            );
            assert_eq!(
                self.announcers.get(&vip).map(String::as_str),
                owner,
                "seed {}: {vip}'s Service says so",
                self.seed
            );
        }

        self.assert_reported_state();
        assert_eq!(self.misordered_effects, 0, "seed {}", self.seed);
    }

    /// Checks that every agent reports the owner of each VIP, and the owner its standby.
    fn assert_reported_state(&self) {
        let processes = self
            .nodes
            .iter()
            .filter_map(|node| Some((&node.name, node.process.as_ref()?)));
        let names: Vec<&str> = processes.clone().map(|(name, _)| name.as_str()).collect();
        for (name, process) in processes {
            let state = process
                .agent
                .as_ref()
                .unwrap()
                .state(agent_time(self.now, process.started));
            assert_eq!(state.members.len(), names.len(), "seed {}: {name}", self.seed);
            let reported = state.vips.iter().map(|vip| {
                let is_local = vip.interface.is_some() && vip.since.is_some();
                (
                    vip.ip.parse::<IpAddr>().unwrap(),
                    vip.owner.as_deref(),
                    vip.standby.as_deref(),
                    is_local,
                )
            });

            let expected = self.vips().into_iter().map(|vip| {
                let owner = self.ranking(names.iter().copied(), vip).first().copied();
                let others = names.iter().copied().filter(|name| Some(*name) != owner);
                let standby = self.ranking(others, vip).first().copied();
                let is_local = owner == Some(name.as_str());
                (vip, owner, standby.filter(|_| is_local), is_local)
            });

            let (reported, expected): (BTreeSet<_>, BTreeSet<_>) = (reported.collect(), expected.collect());
            assert_eq!(reported, expected, "seed {}: {name}", self.seed);
        }
    }
}
