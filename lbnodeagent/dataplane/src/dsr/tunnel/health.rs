//! Schedules the probes through the tunnel, and keeps their results. They never affect DSR within a subnet.

use std::collections::{BTreeMap, BTreeSet};

use crds::Family;
use decisions::Uptime;

use crate::dsr::health::{MAX_MISSED_PROBES, ProbeFault};

/// How many paths each periodic check probes in rotation. With 128 peers in both IP families, a round takes 32 s.
const PROBES_PER_CHECK: usize = 8;

/// A far peer's number and an IP family.
pub(super) type FarHop = (u32, Family);

#[derive(Debug, Default)]
struct HopState {
    /// The number of consecutive missed probes.
    misses: u32,
    last_fault: Option<ProbeFault>,
    probed_at: Option<Uptime>,
}

#[derive(Debug, Default)]
pub(super) struct TunnelHealth {
    hops: BTreeMap<FarHop, HopState>,
    /// The number of consecutive [filter probes](super::filter_probe) that this node has dropped.
    filter_misses: BTreeMap<Family, u32>,
}

impl TunnelHealth {
    /// Sets the paths to probe, and forgets all other results.
    pub(super) fn set_hops(&mut self, hops: &BTreeSet<FarHop>) {
        self.hops.retain(|hop, _| hops.contains(hop));
        for hop in hops {
            self.hops.entry(*hop).or_default();
        }
        self.filter_misses
            .retain(|family, _| hops.iter().any(|hop| hop.1 == *family));
    }

    /// Selects the paths that are new or have just begun to miss probes, and those that have waited longest.
    pub(super) fn take_due_hops(&mut self, now: Uptime) -> Vec<FarHop> {
        let is_urgent = |state: &HopState| state.probed_at.is_none() || (1..MAX_MISSED_PROBES).contains(&state.misses);
        let (mut due, mut others): (Vec<_>, Vec<_>) = self.hops.iter_mut().partition(|(_, state)| is_urgent(state));
        others.sort_by_key(|(_, state)| state.probed_at);
        due.extend(others.into_iter().take(PROBES_PER_CHECK));

        for (_, state) in &mut due {
            state.probed_at = Some(now);
        }
        due.into_iter().map(|(hop, _)| *hop).collect()
    }

    pub(super) fn record_probe(&mut self, hop: FarHop, result: Result<(), ProbeFault>) {
        if let Some(state) = self.hops.get_mut(&hop) {
            state.misses = result.map_or(state.misses.saturating_add(1), |()| 0);
            state.last_fault = result.err();
        }
    }

    pub(super) fn record_filter_probes(&mut self, results: &BTreeMap<Family, bool>) {
        for (family, has_passed) in results {
            let misses = self.filter_misses.entry(*family).or_default();
            *misses = if *has_passed { 0 } else { misses.saturating_add(1) };
        }
    }

    pub(super) fn fault(&self, hop: FarHop) -> Option<ProbeFault> {
        let state = self.hops.get(&hop)?;
        state.last_fault.filter(|_| state.misses >= MAX_MISSED_PROBES)
    }

    /// Whether the path has missed its last probe, or has had none.
    pub(super) fn is_doubtful(&self, hop: FarHop) -> bool {
        self.hops.get(&hop).is_none_or(|state| state.misses > 0)
    }

    /// Whether this node's firewall drops the packets that leave the tunnel.
    pub(super) fn is_filtered(&self, family: Family) -> bool {
        let misses = self.filter_misses.get(&family);
        misses.is_some_and(|misses| *misses >= MAX_MISSED_PROBES)
    }
}
