//! Limits the probes to the kernels of peers. They are ARP or neighbour discovery, which switches limit.

use std::collections::VecDeque;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;

use super::target_monitor::{KERNEL_ANSWER_TTL, SUSPECT_PROBE_INTERVAL};

/// Probes in a second to one peer in one family, however many subnets it shares with this node.
const MAX_PROBES: usize = 3;
/// The same while the network loses packets. With a tenth of them lost, eight probes all fail twice in a million times.
const MAX_PROBES_WITH_LOSS: usize = 8;
/// How long the network counts as lossy after a lost heartbeat.
const LOSS_MEMORY: Duration = Duration::from_secs(20);

/// A node, in one family.
pub(super) type Peer = (String, Family);

#[derive(Clone, Debug, Default)]
pub(super) struct KernelProbeBudget {
    /// Whether all peers share [`MAX_PROBES`], also with loss. Detection then takes longer.
    pub(super) is_paced: bool,
    pub(super) loss_seen_at: Option<Uptime>,
    recent: VecDeque<(Uptime, Peer)>,
}

impl KernelProbeBudget {
    /// The probes without a reply that are enough evidence of a failure.
    pub(super) fn probes_needed(&self, now: Uptime) -> usize {
        let is_lossy = self.loss_seen_at.is_some_and(|at| now < at + LOSS_MEMORY);
        if is_lossy { MAX_PROBES_WITH_LOSS } else { MAX_PROBES }
    }

    /// The time that the probes beyond [`MAX_PROBES`] take.
    pub(super) fn loss_margin(&self, now: Uptime) -> Duration {
        SUSPECT_PROBE_INTERVAL * u32::try_from(self.probes_needed(now) - MAX_PROBES).unwrap_or(0)
    }

    pub(super) fn is_exhausted(&mut self, now: Uptime, peer: &Peer) -> bool {
        self.recent.retain(|(at, _)| now < *at + KERNEL_ANSWER_TTL);
        let counts = |(_, other): &&(Uptime, Peer)| other == peer || (self.is_paced && other.1 == peer.1);
        let limit = if self.is_paced {
            MAX_PROBES
        } else {
            self.probes_needed(now)
        };
        self.recent.iter().filter(counts).count() >= limit
    }

    /// Takes back the peer's last probe, so that its confirmation can follow at once. A paced budget is a hard limit.
    pub(super) fn refund(&mut self, peer: &Peer) {
        let last = self.recent.iter().rposition(|(_, other)| other == peer);
        if let Some(index) = last
            && !self.is_paced
        {
            self.recent.remove(index);
        }
    }

    /// Records a probe, unless the peer has got one a moment ago. Returns whether to send it.
    pub(super) fn try_spend(&mut self, now: Uptime, peer: Peer) -> bool {
        let is_too_soon = |(at, other): &(Uptime, Peer)| *other == peer && now < *at + SUSPECT_PROBE_INTERVAL * 4 / 5;
        let is_allowed = !self.recent.iter().any(is_too_soon);
        self.recent.extend(is_allowed.then_some((now, peer)));
        is_allowed
    }
}
