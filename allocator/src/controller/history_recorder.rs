//! Decides when to read and write the address history (see [`decisions::allocation::history`]).

use std::time::Duration;

use crds::ServiceKey;
use crds::record::ServiceRecord;
use daemon::ApiError;
use decisions::allocation::history::{AddressHistory, StoredSegment};
use decisions::allocation::nodes::reports::NodeReport;
use k8s_openapi::api::core::v1::Service;

use super::context::Context;
use super::effects::{Effect, SegmentWriteResult};
use super::timer_key::TimerKey;

/// Changes are batched for this long.
const WRITE_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct HistoryRecorder {
    entries: AddressHistory,
    /// The history segments that have been read, but can't be loaded until the initial sync is complete.
    unloaded: Option<Vec<StoredSegment>>,
    is_writing: bool,
    is_failure_logged: bool,
}

impl HistoryRecorder {
    pub(super) const fn entries(&self) -> &AddressHistory {
        &self.entries
    }

    pub(super) fn finish_read(&mut self, ctx: &mut Context, result: Result<Vec<StoredSegment>, ApiError>) {
        match result {
            Ok(segments) => {
                self.unloaded = Some(segments);
                self.load_if_synced(ctx);
            }
            Err(error) => {
                self.log_failure(&error);
                ctx.set_timer_if_earlier(TimerKey::ReadHistory, RETRY_DELAY);
            }
        }
    }

    /// Loads the segments that have been read, provided that the addresses of all Services are known.
    pub(super) fn load_if_synced(&mut self, ctx: &mut Context) {
        if let Some(segments) = self.unloaded.take_if(|_| ctx.is_synced())
            && self.entries.load(segments, ctx.now.wall_clock)
        {
            schedule_write(ctx);
        }
    }

    /// Adds any changes in a Service's assigned addresses to the history. `service` is `None` if it was deleted.
    pub(super) fn record_addresses(&mut self, ctx: &mut Context, key: &ServiceKey, service: Option<&Service>) {
        let record = service.map(ServiceRecord::read).unwrap_or_default();
        let addresses = record.granted().map(|granted| granted.addresses).unwrap_or_default();
        let since = record.granted_since();
        let now = ctx.now.wall_clock;
        if self.entries.record_addresses(key, &addresses, since, now) {
            schedule_write(ctx);
        }
    }

    pub(super) fn record_moves(&mut self, ctx: &mut Context, node: &str, report: &NodeReport) {
        if self.entries.record_moves(node, report.moves(), ctx.now.wall_clock) {
            schedule_write(ctx);
        }
    }

    pub(super) fn write_unsaved(&mut self, ctx: &mut Context) {
        if self.is_writing {
            return schedule_write(ctx);
        }
        let writes = self.entries.take_unsaved();
        if !writes.is_empty() {
            self.is_writing = true;
            ctx.push_effect(Effect::WriteHistory(writes));
        }
    }

    pub(super) fn finish_write(&mut self, ctx: &mut Context, results: Vec<SegmentWriteResult>) {
        self.is_writing = false;
        let mut last_error = None;
        for (slot, result) in results {
            self.entries.finish_write(slot, result.clone().unwrap_or_default());
            last_error = result.err().or(last_error);
        }

        match last_error {
            None => {
                self.is_failure_logged = false;
                if !self.entries.is_saved() {
                    schedule_write(ctx);
                }
            }
            // Another allocator changed the segment, or it was deleted. Reload the history, which merges in the missing
            // entries.
            Some(error) if matches!(error.code(), Some(404 | 409)) => {
                ctx.set_timer_if_earlier(TimerKey::ReadHistory, WRITE_DELAY);
            }
            Some(error) => {
                self.log_failure(&error);
                ctx.set_timer_if_unset(TimerKey::WriteHistory, RETRY_DELAY);
            }
        }
    }

    fn log_failure(&mut self, error: &ApiError) {
        if !std::mem::replace(&mut self.is_failure_logged, true) {
            tracing::warn!(%error, "cannot read or write the address history, will try again");
        }
    }
}

fn schedule_write(ctx: &mut Context) {
    ctx.set_timer_if_unset(TimerKey::WriteHistory, WRITE_DELAY);
}
