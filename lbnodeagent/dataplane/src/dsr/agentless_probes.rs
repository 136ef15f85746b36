//! Probes peers that have no running agent. Their DSR tables stay in the kernel and still reply, unless the node has
//! rebooted.
//!
//! A missed probe therefore doesn't indicate a network fault. It only affects whether, and in what order, the peer gets
//! flow queries.

use std::collections::{BTreeMap, BTreeSet};

use decisions::Uptime;

use super::health::{MAX_MISSED_PROBES, PROBE_INTERVAL, PeerHop, ProbeFault};

#[derive(Debug, Default)]
pub(super) struct AgentlessProbes(BTreeMap<PeerHop, HopState>);

#[derive(Debug, Default)]
struct HopState {
    /// Missed probes in a row.
    misses: u32,
    due_at: Uptime,
}

impl AgentlessProbes {
    /// Sets the paths to probe, and discards the state of all other paths.
    pub(super) fn set_hops(&mut self, hops: &BTreeSet<PeerHop>) {
        self.0.retain(|hop, _| hops.contains(hop));
        for hop in hops {
            self.0.entry(*hop).or_default();
        }
    }

    pub(super) fn due_hops(&self, now: Uptime) -> impl Iterator<Item = PeerHop> {
        self.0
            .iter()
            .filter(move |(_, state)| state.due_at <= now)
            .map(|(hop, _)| *hop)
    }

    /// Records a probe's result. Returns false, and records nothing, if `hop` doesn't lead to a peer without an agent.
    pub(super) fn record(&mut self, now: Uptime, hop: PeerHop, result: Result<(), ProbeFault>) -> bool {
        let Some(state) = self.0.get_mut(&hop) else {
            return false;
        };
        match result {
            Err(ProbeFault::Dropped | ProbeFault::DscpRewritten) => state.misses = state.misses.saturating_add(1),
            Ok(()) | Err(ProbeFault::StatefulFirewall | ProbeFault::LargePacketDropped) => {
                (state.misses, state.due_at) = (0, now + PROBE_INTERVAL);
            }
        }
        true
    }

    /// The lowest number of consecutive missed probes among the paths to a peer. Only the best path counts, because the
    /// peer may reply in just one IP family. It has no DSR table for a family that had no VIPs when its agent stopped.
    pub(super) fn misses(&self, peer: u32) -> u32 {
        let states = self.0.iter().filter(|(hop, _)| hop.peer == peer);
        states.map(|(_, state)| state.misses).min().unwrap_or(0)
    }

    pub(super) fn is_silent(&self, peer: u32) -> bool {
        self.misses(peer) >= MAX_MISSED_PROBES
    }
}
