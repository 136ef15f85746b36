//! Detects nodes whose kernel is dead too, so that connections can avoid their Pods.
//!
//! A node becomes a suspect if the failure detector receives nothing from it, or if it leaves the gossip. An orderly
//! leave counts too, since a shutdown begins with one. Suspects are probed at their own address, where the kernel
//! replies even without an agent.
//!
//! Until the first result, a suspect of the failure detector counts as dead, since the detector probes the kernel as
//! well. A suspect of gossip does not, since gossip only sees agents. A dead node that replies again may have rebooted
//! and have no Pods yet. It stays dead until its agent is back, or its kernel has replied for `RECOVERY_DELAY`.

pub mod prober;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::endpoint_slice::NodeNameHash;
use decisions::placement::peer_state::OFF_LINK_INDEX;

use crate::liveness::detector::{PeerState, PeerStates};
use crate::liveness::members::LiveMembers;

/// How long a dead node must reply to probes before it counts as alive without its agent.
const RECOVERY_DELAY: Duration = Duration::from_secs(30);
const MIN_RECHECK_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadNodes {
    pub(crate) nodes: BTreeSet<NodeNameHash>,
    /// Nodes that have been dead for so long that their connections are reset.
    pub(crate) resetting: BTreeSet<NodeNameHash>,
    /// Living nodes whose Pods of a family are hard to reach. Connections avoid them, but none is dropped.
    pub(crate) unreachable: BTreeSet<(NodeNameHash, Family)>,
}

/// A node that may be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectNode {
    /// The address of its agent.
    pub address: SocketAddr,
    /// The start of the suspicion, which also identifies it.
    pub since: Uptime,
}

/// Nodes that may be dead, by name.
pub type SuspectNodes = BTreeMap<String, SuspectNode>;
/// The start of each suspicion, and whether the suspect has replied to its last probe.
pub type SuspectProbeResults = BTreeMap<String, (Uptime, bool)>;

#[derive(Debug, Default)]
pub struct DeadNodeDetector {
    /// The last known addresses of members.
    addresses: BTreeMap<String, SocketAddr>,
    suspects: SuspectNodes,
    /// Suspects of the failure detector.
    silent: BTreeSet<String>,
    /// Suspects that did not reply to a probe, and since when they reply again.
    recovering: BTreeMap<String, Option<Uptime>>,
}

impl DeadNodeDetector {
    pub fn update_suspects(
        &mut self,
        now: Uptime,
        local_node: &str,
        members: &LiveMembers,
        peer_states: &PeerStates,
        node_exists: impl Fn(&str) -> bool,
    ) {
        for member in members.values().filter(|member| member.name != local_node) {
            self.addresses.insert(member.name.clone(), member.addr);
        }
        self.addresses
            .retain(|name, _| members.contains_key(name) || node_exists(name));

        let answering: BTreeSet<&String> = peer_states
            .iter()
            .filter(|(_, state)| state.is_answering())
            .map(|(target, _)| &target.node)
            .collect();
        let mut missing = BTreeSet::new();
        self.silent.clear();
        for (target, state) in peer_states {
            if *state == PeerState::Silent && !answering.contains(&target.node) {
                missing.insert(target.node.as_str());
                // Kernels are not probed over routers.
                self.silent
                    .extend((target.link != OFF_LINK_INDEX).then(|| target.node.clone()));
            }
        }

        let mut previous = std::mem::take(&mut self.suspects);
        for (name, address) in &self.addresses {
            if members.contains_key(name) && !missing.contains(name.as_str()) {
                continue;
            }
            let since = previous.remove(name).map_or(now, |suspect| suspect.since);
            let address = *address;
            self.suspects.insert(name.clone(), SuspectNode { address, since });
        }

        self.recovering.retain(|name, _| self.suspects.contains_key(name));
    }

    /// Adds a node that is no member, and so a suspect.
    pub(crate) fn add_node(&mut self, name: String, address: SocketAddr) {
        self.addresses.insert(name, address);
    }

    /// The nodes to probe.
    pub(crate) const fn suspects(&self) -> &SuspectNodes {
        &self.suspects
    }

    /// The dead nodes, and when to call this again. Open connections are reset after `reset_after`, if at all.
    pub fn find_dead_nodes(
        &mut self,
        now: Uptime,
        results: &SuspectProbeResults,
        reset_after: Option<Duration>,
    ) -> (DeadNodes, Option<Duration>) {
        let mut dead = DeadNodes::default();
        let mut waits = Vec::new();

        for (name, suspect) in &self.suspects {
            let id = NodeNameHash::from_name(name);
            let has_answered = probe_result(results, name, suspect);
            if has_answered == Some(false) {
                self.recovering.insert(name.clone(), None);
            }

            if self.seems_dead(name, results) {
                dead.nodes.insert(id);
                match reset_after.map(|after| (suspect.since + after).saturating_duration_since(now)) {
                    // Only a probed node's connections are reset.
                    Some(Duration::ZERO) if has_answered.is_some() => _ = dead.resetting.insert(id),
                    remaining => waits.extend(remaining),
                }
            } else if has_answered == Some(true)
                && let Some(since) = self.recovering.get_mut(name)
            {
                let remaining = (*since.get_or_insert(now) + RECOVERY_DELAY).saturating_duration_since(now);
                if remaining.is_zero() {
                    self.recovering.remove(name);
                } else {
                    dead.nodes.insert(id);
                    waits.push(remaining);
                }
            }
        }

        (dead, waits.into_iter().min().map(|wait| wait.max(MIN_RECHECK_DELAY)))
    }

    /// Whether a node is a suspect and failed its probe. Until the result, a suspect of the failure detector counts as
    /// dead.
    pub fn seems_dead(&self, name: &str, results: &SuspectProbeResults) -> bool {
        let suspect = self.suspects.get(name);
        suspect.is_some_and(|suspect| !probe_result(results, name, suspect).unwrap_or(!self.silent.contains(name)))
    }

    pub fn dead_names<'a>(&'a self, dead: &'a DeadNodes) -> impl Iterator<Item = &'a str> {
        self.suspects
            .keys()
            .map(String::as_str)
            .filter(|name| dead.nodes.contains(&NodeNameHash::from_name(name)))
    }
}

/// Whether a suspect has replied to its last probe. The result of an earlier suspicion does not count.
fn probe_result(results: &SuspectProbeResults, name: &str, suspect: &SuspectNode) -> Option<bool> {
    let (since, has_answered) = results.get(name)?;
    (*since == suspect.since).then_some(*has_answered)
}
