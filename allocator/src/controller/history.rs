//! Address history: how the controller reads and writes [`decisions::allocation::history`].

use std::time::Duration;

use crds::ServiceKey;
use crds::record::{self, Granted};
use daemon::ApiError;
use decisions::allocation::history::{RingSlot, StoredSegment};
use decisions::allocation::node_reports::NodeReport;
use k8s_openapi::api::core::v1::Service;

use super::{Controller, Effect, Timer};

/// How long news are gathered before they are written.
const GATHERED: Duration = Duration::from_secs(5);
/// How long a request that failed is not tried again.
const PAUSE: Duration = Duration::from_secs(30);

/// How far it is.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// History that was read before the Services.
    read: Option<Vec<StoredSegment>>,
    is_writing: bool,
    /// A failure was logged.
    is_said: bool,
}

impl Controller {
    pub(super) fn history_read(&mut self, result: Result<Vec<StoredSegment>, ApiError>) {
        match result {
            Ok(saved) => {
                self.recording.read = Some(saved);
                self.know_history();
            }
            Err(error) => {
                self.say_history(&error);
                let at = self.now.uptime + PAUSE;
                self.timers.set_if_earlier(Timer::ReadHistory, at);
            }
        }
    }

    pub(super) fn history_written(&mut self, results: Vec<(RingSlot, Result<Option<String>, ApiError>)>) {
        self.recording.is_writing = false;
        let mut failure = None;
        for (place, result) in results {
            match result {
                Ok(version) => self.history.finish_write(place, version),
                Err(error) => {
                    self.history.finish_write(place, None);
                    failure = Some(error);
                }
            }
        }
        match failure {
            None => {
                self.recording.is_said = false;
                let is_news = !self.history.is_saved();
                self.history_news(is_news);
            }
            // Another allocator wrote it, or somebody deleted it: what is there counts, and what it unmet is noticed.
            Some(error) if matches!(error.code(), Some(404 | 409)) => {
                let at = self.now.uptime + GATHERED;
                self.timers.set_if_earlier(Timer::ReadHistory, at);
            }
            Some(error) => {
                self.say_history(&error);
                self.write_history_in(PAUSE);
            }
        }
    }

    fn say_history(&mut self, error: &ApiError) {
        if !std::mem::replace(&mut self.recording.is_said, true) {
            tracing::warn!(%error, "cannot read or write the address history, will try again");
        }
    }

    /// Begins to keep it when the objects were read and it is known who has which address.
    pub(super) fn know_history(&mut self) {
        if self.is_started
            && let Some(saved) = self.recording.read.take()
        {
            let is_news = self.history.load(saved, self.now.wall_clock);
            self.history_news(is_news);
        }
    }

    /// Takes note of the addresses that a Service has by its record.
    pub(super) fn note_held(&mut self, key: &ServiceKey, service: Option<&Service>) {
        let granted = service.and_then(Granted::read).unwrap_or_else(|| Granted {
            announce: crds::Announce::Auto,
            addresses: Vec::new(),
        });
        let since = service.and_then(|service| record::condition(service, record::GRANTED));
        let since = since.map(|condition| condition.last_transition_time.0);
        let is_news = self
            .history
            .record_addresses(key, &granted.addresses, since, self.now.wall_clock);
        self.history_news(is_news);
    }

    /// Takes note of the moves that a node says.
    pub(super) fn note_moves(&mut self, node: &str, report: &NodeReport) {
        let is_news = self.history.record_moves(node, report.moves(), self.now.wall_clock);
        self.history_news(is_news);
    }

    fn history_news(&mut self, is_news: bool) {
        if is_news {
            self.write_history_in(GATHERED);
        }
    }

    /// Has it written after a while, unless it is to be written anyway.
    fn write_history_in(&mut self, wait: Duration) {
        if !self.timers.is_set(&Timer::WriteHistory) {
            self.timers.set(Timer::WriteHistory, self.now.uptime + wait);
        }
    }

    pub(super) fn write_history(&mut self) {
        if self.recording.is_writing {
            return self.history_news(true);
        }
        let writes = self.history.take_unsaved();
        if !writes.is_empty() {
            self.recording.is_writing = true;
            self.effects.push(Effect::WriteHistory(writes));
        }
    }
}
