//! The nftables table `purelb-guard`, which keeps the node's ports closed from a ruleset flush until the agent has
//! restored the port filter.
//!
//! A flush skips the table, because it has the `owner` flag. That flag also makes it vanish with the agent, so it can't
//! replace the filter. It repeats the filter's `prerouting` and `input` chains directly after them, without the source
//! ranges, and therefore drops nothing while the filter exists.

use std::io;

use linux::netfilter::table::{ChainHook, NftTable, SetSpec};
use linux::netfilter::{NftBatch, OwnerSocket};
use prometheus_client::metrics::counter::Counter;

use super::FilterChange;
use super::nft::{self, FAMILIES, FILTER_HOOK, INPUT_HOOK, ResetSupport};

/// The name ends with a space, which `nft` drops when it reads its own listing. A saved ruleset therefore creates
/// another table, which vanishes when `nft` exits. With the same name, the kernel would reject the whole file.
const TABLE_NAME: &str = "purelb-guard ";

#[derive(Debug)]
pub(super) struct FlushGuard {
    /// `None` while the kernel has no table.
    socket: Option<OwnerSocket>,
    drop_metric: Counter,
    has_logged_error: bool,
}

impl FlushGuard {
    pub(super) const fn new(drop_metric: Counter) -> Self {
        Self {
            socket: None,
            drop_metric,
            has_logged_error: false,
        }
    }

    /// Repeats a change of the filter. After an error, the guard stays away until the filter is next replaced, because
    /// an outdated guard would block new Service ports.
    pub(super) fn apply(&mut self, change: &FilterChange) {
        if let Err(error) = self.try_apply(change) {
            self.remove();
            if !std::mem::replace(&mut self.has_logged_error, true) {
                tracing::info!(%error, "cannot guard the port filter against ruleset flushes; that needs Linux 5.12");
            }
        }
    }

    pub(super) fn remove(&mut self) {
        self.socket = None;
    }

    fn try_apply(&mut self, change: &FilterChange) -> io::Result<()> {
        match (change, &self.socket) {
            (FilterChange::Replace(_), None) => self.socket = Some(OwnerSocket::open()?),
            // A replacement follows each flush, so the counters needn't be read at any other time.
            (FilterChange::Replace(_), Some(_)) => {
                let drops = nft::read_dropped_packets(TABLE_NAME);
                self.drop_metric.inc_by(drops.into_iter().flatten().sum());
            }
            (FilterChange::Update { .. }, _) => {}
        }

        let Some(socket) = &self.socket else { return Ok(()) };
        nft::write_with_best_resets(change, |resets| socket.commit(encode_change(change, resets)))
    }
}

fn encode_change(change: &FilterChange, resets: ResetSupport) -> NftBatch {
    let mut batch = NftBatch::new();
    for family in FAMILIES {
        let table = NftTable::new(TABLE_NAME, family);
        let guarded_sets = |elements| {
            let sets = nft::encode_elements(elements, family).into_iter();
            sets.filter(move |(set, _)| nft::open_port_sets(table).any(|(name, _)| name == *set))
        };

        let added = match change {
            FilterChange::Replace(elements) => {
                table.delete_table(&mut batch);
                if !elements.families().contains(&family) {
                    continue;
                }
                create_table(table, resets, &mut batch);
                elements
            }
            FilterChange::Update { removed, added } => {
                for (set, elements) in guarded_sets(removed) {
                    table.delete_elements(&mut batch, set, elements);
                }
                added
            }
        };
        for (set, elements) in guarded_sets(added) {
            table.add_elements(&mut batch, set, elements);
        }
    }
    batch
}

fn create_table(table: NftTable, resets: ResetSupport, batch: &mut NftBatch) {
    table.add_table_with_owner(batch);
    for (id, (name, key)) in (1..).zip(nft::open_port_sets(table)) {
        table.add_set(batch, id, SetSpec::new(name, key, None));
    }

    let after = |ChainHook(kind, hook, priority)| ChainHook(kind, hook, priority + 1);
    nft::add_prerouting_chain(table, after(FILTER_HOOK), None, batch);
    nft::add_input_chains(table, after(INPUT_HOOK), resets, batch);
}
