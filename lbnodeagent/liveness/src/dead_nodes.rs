//! Detects nodes that are completely down, including their kernel, so that connections can avoid their Pods.
//!
//! A node becomes a *suspect* if the failure detector hears nothing from it, or if it leaves the gossip. That includes
//! a graceful leave, which is the first step of a node shutdown. Each suspect is probed at its node IP, where the
//! kernel replies even if no agent is running.
//!
//! Until the first probe result arrives, a node that the failure detector suspects counts as dead, because the detector
//! has already probed its kernel. A node that has only left the gossip counts as alive, because gossip only monitors
//! agents. If a dead node replies again, it may have rebooted and have no Pods yet. It therefore counts as dead until
//! its agent is back, or until its kernel has been replying for `RECOVERY_DELAY`.
//!
//! A suspect that has never replied to the failure detector may have died before this node began to probe it, or it
//! may be behind a firewall. Until the first probe result arrives, only new connections avoid its Pods.

pub mod prober;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::endpoint_slice::NodeNameHash;
use decisions::placement::peer_state::OFF_LINK_INDEX;

use crate::detector::{PeerState, PeerStates};
use crate::gossip::LiveMembers;

/// If a dead node's kernel replies to probes for this long, the node counts as alive again even without its agent.
const RECOVERY_DELAY: Duration = Duration::from_secs(30);
const MIN_RECHECK_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadNodes {
    pub nodes: BTreeSet<NodeNameHash>,
    /// The nodes that have been dead long enough for open connections to their Pods to be reset.
    pub resetting: BTreeSet<NodeNameHash>,
    /// Nodes that aren't known to be dead, but whose Pods can't be reached reliably in one IP family. New connections
    /// avoid these Pods, but open connections aren't dropped.
    pub unreachable: BTreeSet<(NodeNameHash, Family)>,
}

/// A node that may be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectNode {
    /// The node's gossip address and port.
    pub address: SocketAddr,
    /// When the node became a suspect. Probe results carry this value, so that stale results can be ignored.
    pub since: Uptime,
}

/// Nodes that may be dead, by name.
pub type SuspectNodes = BTreeMap<String, SuspectNode>;
/// The latest probe result for each node name: when the node became a suspect, and whether it replied.
pub type SuspectProbeResults = BTreeMap<String, (Uptime, bool)>;

#[derive(Debug, Default)]
pub struct DeadNodeDetector {
    /// The last known gossip address of each current or former member.
    addresses: BTreeMap<String, SocketAddr>,
    suspects: SuspectNodes,
    /// The suspects whose kernels don't reply to the failure detector.
    silent: BTreeSet<String>,
    /// The nodes that have never replied to the failure detector.
    unheard: BTreeSet<String>,
    /// The suspects that have failed a probe. If a suspect has since started to reply again, the value is the time of
    /// its first reply.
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
        self.unheard.clear();
        for (target, state) in peer_states.iter().filter(|(it, _)| !answering.contains(&it.node)) {
            if *state == PeerState::Unheard {
                self.unheard.insert(target.node.clone());
            } else if *state == PeerState::Silent {
                missing.insert(target.node.as_str());
                // The failure detector can only probe a kernel that is on the same link.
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

    /// Starts tracking a node that isn't a gossip member. It becomes a suspect in the next update.
    pub fn add_node(&mut self, name: String, address: SocketAddr) {
        self.addresses.insert(name, address);
    }

    /// The nodes to probe.
    pub const fn suspects(&self) -> &SuspectNodes {
        &self.suspects
    }

    /// Returns the dead nodes, and how soon to call this again. Open connections to a node's Pods are reset once it has
    /// been a suspect for `reset_after`. If that is `None`, they are never reset.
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
                    // Don't reset connections until a probe has confirmed that the node is dead.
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
            } else if has_answered.is_none() && self.unheard.contains(name) {
                dead.unreachable.extend([(id, Family::V4), (id, Family::V6)]);
            }
        }

        (dead, waits.into_iter().min().map(|wait| wait.max(MIN_RECHECK_DELAY)))
    }

    /// Whether the node is a suspect that failed its latest probe. If there is no result yet, the node counts as dead
    /// only if the failure detector can't reach its kernel.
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

/// Whether a suspect replied to its latest probe. Results from an earlier outage are ignored.
fn probe_result(results: &SuspectProbeResults, name: &str, suspect: &SuspectNode) -> Option<bool> {
    let (since, has_answered) = results.get(name)?;
    (*since == suspect.since).then_some(*has_answered)
}
