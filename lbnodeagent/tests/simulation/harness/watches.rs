//! An agent's connection to the API server. Watch events arrive in order, but may arrive late.

use std::collections::VecDeque;
use std::time::Duration;

use crds::Family;
use daemon::{ApiError, WatchStatus};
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
    /// The same, but watches fail with 403.
    DeniedWatches,
    Unreachable,
    /// A starting agent lists everything except the Services whose type isn't LoadBalancer.
    UnlistedOtherServices,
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

    fn watch_error(&self, node: usize) -> Option<ApiError> {
        if !self.reaches_api(node) {
            return Some(ApiError::Unreachable("timed out".into()));
        }
        self.nodes[node]
            .api_faults
            .contains(&ApiFault::DeniedWatches)
            .then(|| ApiError::Rejected {
                code: 403,
                message: "forbidden".into(),
                retry_after: None,
            })
    }

    /// Reports each failed attempt to its agent, and a resumed watch once it has caught up.
    pub(crate) fn report_watches(&mut self) {
        for node in 0..self.nodes.len() {
            let (error, is_paused) = (self.watch_error(node), self.is_paused(node));
            let Some(process) = self.nodes[node].process.as_mut().filter(|_| !is_paused) else {
                continue;
            };
            if error.is_some() || (process.are_watches_interrupted && process.watches.is_empty()) {
                process.are_watches_interrupted = error.is_some();
                let resource = "endpointslices".into();
                self.deliver_input(node, AgentInput::WatchStatus(WatchStatus { resource, error }));
            }
        }
        self.schedule(SECOND, SimEvent::ReportWatches);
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
        let is_open =
            self.watch_error(node).is_none() && !self.nodes[node].api_faults.contains(&ApiFault::StoppedWatches);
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
