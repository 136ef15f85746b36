//! Turns the kernel's counters into metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::nft;
use crate::report::metrics::Metrics;

/// Time between reads of the kernel's counters.
const COUNTED: Duration = Duration::from_secs(10);

/// Reads the counters while there is a table. Ends when the sender of `is_on` does.
pub async fn keep_counting(mut is_on: watch::Receiver<bool>, metrics: Metrics) {
    let mut before = BTreeMap::new();
    while is_on.wait_for(|is_on| *is_on).await.is_ok() {
        let Ok(now) = tokio::task::spawn_blocking(nft::counted).await else {
            return;
        };
        for ((kind, family), packets) in &now {
            // A new table counts from 0.
            let known = before.get(&(kind.clone(), *family)).filter(|known| *known <= packets);
            metrics.flow_segments(kind, packets - known.unwrap_or(&0));
        }
        before = now;
        sleep(COUNTED).await;
    }
}
