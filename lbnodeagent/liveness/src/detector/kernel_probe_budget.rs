//! Rate-limits the probes to peers' kernels. These are ARP or NDP packets, which many switches limit.

use std::collections::VecDeque;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;

use super::target_monitor::{KERNEL_ANSWER_TTL, SUSPECT_PROBE_INTERVAL};

/// The maximum number of probes per second to one peer in one IP family, however many subnets it shares with this node.
const MAX_PROBES: usize = 3;
/// The higher limit that applies while the network is losing packets. With 10% loss in each direction, the chance that
/// eight probes all fail is about two in a million.
const MAX_PROBES_WITH_LOSS: usize = 8;
/// How long the network counts as lossy after a lost heartbeat.
const LOSS_MEMORY: Duration = Duration::from_secs(20);

/// A node name and an IP family.
pub(super) type Peer = (String, Family);

#[derive(Clone, Debug, Default)]
pub(super) struct KernelProbeBudget {
    /// Whether all peers in an IP family share one budget of [`MAX_PROBES`], even on a lossy network. This makes
    /// failure detection slower.
    pub(super) is_paced: bool,
    pub(super) loss_seen_at: Option<Uptime>,
    recent: VecDeque<(Uptime, Peer)>,
}

impl KernelProbeBudget {
    /// How many probes must go unanswered before the peer may be considered dead.
    pub(super) fn probes_needed(&self, now: Uptime) -> usize {
        let is_lossy = self.loss_seen_at.is_some_and(|at| now < at + LOSS_MEMORY);
        if is_lossy { MAX_PROBES_WITH_LOSS } else { MAX_PROBES }
    }

    /// The extra time that is needed to send the probes beyond [`MAX_PROBES`] on a lossy network.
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

    /// Removes the peer's last probe from the budget. This does nothing if `is_paced` is set, because the budget is
    /// then a hard limit.
    pub(super) fn refund(&mut self, peer: &Peer) {
        let last = self.recent.iter().rposition(|(_, other)| other == peer);
        if let Some(index) = last
            && !self.is_paced
        {
            self.recent.remove(index);
        }
    }

    /// Whether the peer was probed only a moment ago.
    pub(super) fn is_too_soon(&self, now: Uptime, peer: &Peer) -> bool {
        let is_recent = |at: Uptime| now < at + SUSPECT_PROBE_INTERVAL * 4 / 5;
        self.recent.iter().any(|(at, other)| other == peer && is_recent(*at))
    }

    pub(super) fn spend(&mut self, now: Uptime, peer: Peer) {
        self.recent.push_back((now, peer));
    }
}
