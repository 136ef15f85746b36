//! Whether the agent's view of Services and their Pods is current.

use std::collections::BTreeMap;

use crds::event::cut;
use crds::lbnode::MOST_TEXT;
use daemon::{ApiError, WatchStatus};

/// Leaves room for the rest of the problem's message.
const MAX_ERROR_LEN: usize = MOST_TEXT / 2;

/// The last error of each interrupted watch, by resource.
#[derive(Debug, Default)]
pub(super) struct InterruptedWatches(BTreeMap<String, ApiError>);

impl InterruptedWatches {
    /// Returns whether [`Self::problem`] has changed.
    pub(super) fn update(&mut self, status: WatchStatus) -> bool {
        let before = self.problem();
        if let Some(error) = status.error {
            self.0.insert(status.resource, error);
        } else {
            tracing::info!(resource = status.resource, "watch resumed");
            self.0.remove(&status.resource);
        }
        self.problem() != before
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn problem(&self) -> Option<String> {
        let (resource, error) = self.0.first_key_value()?;
        Some(format!(
            "the agent cannot watch {resource}, so its view is outdated: kube-proxy chooses the Pods, and VIPs don't \
             follow changes. Check its connection to the API server and its permissions ({})",
            cut(&error.to_string(), MAX_ERROR_LEN)
        ))
    }
}
