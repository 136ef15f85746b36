//! An agent's connection to the API server. Watch events arrive in order, but may arrive late.

use std::collections::VecDeque;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::api_cache::WatchEvent;
use lbnodeagent::agent::AgentInput;

use super::event::SimEvent;
use super::topology::ROUTER;
use super::{MS, SECOND, Simulation};

const WATCH_LAG: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ApiFault {
    /// Watch events arrive [`WATCH_LAG`] late.
    LaggingWatches,
    /// No watch events arrive, but requests succeed.
    StoppedWatches,
    Unreachable,
}

/// The events that an agent has not received yet, each with the time at which it is due.
pub(crate) type WatchBacklog = VecDeque<(Uptime, WatchEvent)>;

impl Simulation {
    /// A node reaches the API server while it reaches any host in the nodes' network.
    pub(crate) fn reaches_api(&self, node: usize) -> bool {
        let mut hosts = (0..self.nodes.len()).chain([ROUTER]);
        self.passes_ip(node, node, 0, Family::V4)
            && !self.nodes[node].api_faults.contains(&ApiFault::Unreachable)
            && hosts.any(|host| host != node && !self.is_cut(0, node, host))
    }

    pub(crate) fn deliver_watch_event(&mut self, node: usize, event: WatchEvent) {
        let is_lagging = self.nodes[node].api_faults.contains(&ApiFault::LaggingWatches);
        let lag = if is_lagging { WATCH_LAG } else { Duration::ZERO };
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };

        process.watches.push_back((self.now + lag, event));
        if process.watches.len() == 1 {
            self.schedule(lag, SimEvent::FlushWatches(node));
        }
    }

    /// Retries back off as in TCP, so a node that returns works with a stale cache for up to three seconds.
    pub(crate) fn flush_watches(&mut self, node: usize) {
        let is_open = self.reaches_api(node) && !self.nodes[node].api_faults.contains(&ApiFault::StoppedWatches);
        let now = self.now;
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };

        let count = process
            .watches
            .iter()
            .take_while(|(at, _)| is_open && *at <= now)
            .count();
        for (_, event) in process.watches.drain(..count).collect::<Vec<_>>() {
            process.handle_input(now, AgentInput::Watch(event));
        }

        if let Some(&(due_at, _)) = process.watches.front() {
            let wait = due_at.abs_diff(now).clamp(200 * MS, 3 * SECOND);
            self.schedule(wait, SimEvent::FlushWatches(node));
        }
        if count > 0 {
            self.schedule(Duration::ZERO, SimEvent::Step(node, false));
        }
    }
}
