//! Maintains the metric for packets that the port filter drops. The kernel's counters restart at 0 whenever the table
//! is replaced, so the metric keeps its own running total.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use prometheus_client::metrics::counter::Counter;

use super::{FilterChange, nft};
use crate::owned_table::OwnedTable;

/// The kernel's drop count for each IP family at the last reading. `None` until this process has written the tables,
/// and after a failed replacement.
type LastCounts = Option<[u64; 2]>;

/// Accumulates the drop counts of successive tables in one metric. Clones share their state.
#[derive(Clone, Debug)]
pub struct DropCounter {
    metric: Counter,
    /// The lock is held while the counters are read or the table is replaced. This keeps a new table's counts from
    /// being compared with the old table's.
    last_counts: Arc<Mutex<LastCounts>>,
}

impl DropCounter {
    pub fn new(metric: Counter) -> Self {
        let last_counts = Arc::default();
        Self { metric, last_counts }
    }

    /// Adds the packets that the kernel has dropped since the last call.
    pub fn update_metric(&self) {
        self.add_increase(&mut self.last_counts.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Calls [`nft::apply`]. Before a table is replaced, its final counts are added to the metric.
    ///
    /// # Errors
    /// If [`nft::apply`] fails.
    pub fn apply_change(&self, change: &FilterChange) -> io::Result<()> {
        if !matches!(change, FilterChange::Replace(_)) {
            return nft::apply(change);
        }

        let mut last_counts = self.last_counts.lock().unwrap_or_else(PoisonError::into_inner);
        self.add_increase(&mut last_counts);
        let result = nft::apply(change);
        *last_counts = result.is_ok().then_some([0; 2]);
        result
    }

    fn add_increase(&self, last_counts: &mut LastCounts) {
        let Some(last_counts) = last_counts else { return };
        for (last, count) in last_counts
            .iter_mut()
            .zip(nft::read_dropped_packets(OwnedTable::Ports.into()))
        {
            if let Some(count) = count {
                self.metric.inc_by(count.saturating_sub(*last));
                *last = count;
            }
        }
    }
}
