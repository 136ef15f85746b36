//! Writes the port filter, and maintains the parts that last only as long as this process: the lease and the guard
//! against ruleset flushes.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crds::Family;
use linux::neighbor::NeighborAnnouncer;
use prometheus_client::metrics::counter::Counter;

use super::FilterChange;
use super::drop_counter::DropCounter;
use super::flush_guard::FlushGuard;
use super::nft::LEASE;
use crate::owned_table::OwnedTable;

/// Clones share their state.
#[derive(Clone, Debug)]
pub struct PortFilterWriter {
    drops: DropCounter,
    guard: Arc<Mutex<FlushGuard>>,
    /// The IP families in which this process has written a table with a lease. The previous agent's lease must expire,
    /// because its table may be outdated.
    leased_families: Arc<Mutex<BTreeSet<Family>>>,
}

impl PortFilterWriter {
    pub fn new(drop_metric: Counter) -> Self {
        Self {
            drops: DropCounter::new(drop_metric.clone()),
            guard: Arc::new(Mutex::new(FlushGuard::new(drop_metric))),
            leased_families: Arc::default(),
        }
    }

    /// See [`DropCounter::update_metric`].
    pub fn update_drop_metric(&self) {
        self.drops.update_metric();
    }

    /// # Errors
    /// If the kernel rejects the filter. The guard is optional, so its errors are only logged.
    pub fn apply(&self, change: &FilterChange) -> io::Result<()> {
        let result = self.drops.apply_change(change);
        if let FilterChange::Replace(elements) = change {
            let has_lease = result.is_ok() && elements.checks_clients;
            *lock(&self.leased_families) = if has_lease {
                elements.families()
            } else {
                BTreeSet::new()
            };
        }

        match (&result, change) {
            (Ok(()), _) => lock(&self.guard).apply(change),
            (Err(_), FilterChange::Replace(_)) => lock(&self.guard).remove(),
            // An update fails after a flush, when the guard is needed. A replacement follows at once.
            (Err(_), FilterChange::Update { .. }) => {}
        }
        result
    }

    /// Renews the lease until the future is dropped.
    pub async fn keep_lease(self, socket: Arc<NeighborAnnouncer>) {
        loop {
            for family in lock(&self.leased_families).iter() {
                LEASE.renew(&socket, OwnedTable::Ports.in_family(*family));
            }
            tokio::time::sleep(LEASE.renew_interval()).await;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
