//! Decides when each of the agent's tables is written. Other modules only provide the tables' content.
//!
//! | Table state | Next write | When |
//! |---|---|---|
//! | unknown | [`WriteMode::Replace`] | immediately |
//! | written | [`WriteMode::Update`] | when its content changes |
//! | written, and a third of the element timeout has passed | [`WriteMode::Renew`] | immediately |
//! | refused: the kernel rejected a replacement | [`WriteMode::Replace`] | after ten seconds |
//!
//! A table's state is unknown if this process hasn't written it yet, another program has changed it, or an update or
//! renewal has failed.
//!
//! This module does no I/O, and takes the time as a parameter.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use decisions::Uptime;

use crate::owned_table::{OwnedTable, TableFingerprint};

const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const DEFERRED_WRITE_DELAY: Duration = Duration::from_secs(1);
/// How soon a table is renewed after the agent has repaired it. The tables use kube-proxy's masquerade mark, which is
/// read from kube-proxy's rules. Whatever removed the table probably removed those rules too, so an early renewal picks
/// up the mark once they are back.
const RENEW_INTERVAL_AFTER_REPAIR: Duration = Duration::from_secs(40);
/// Minimum time between writes of the bypass table, because each change replaces the whole table.
const MIN_BYPASS_INTERVAL: Duration = Duration::from_millis(200);

/// How much of a table's content the next write must include.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// The whole table, because its state in the kernel is unknown.
    Replace,
    /// All elements that can expire, to restart their timeouts. The kernel still has the content from the last write.
    Renew,
    /// Only the changes since the last write, if there are any.
    Update,
}

#[derive(Debug)]
pub enum WriteOutcome {
    /// The write succeeded. The table's new fingerprint is included if tables were created or deleted.
    Written(Option<TableFingerprint>),
    /// The write was postponed, because connection tracking isn't active yet.
    Deferred,
    Refused(io::Error),
}

#[derive(Debug, Default)]
struct TableState {
    /// The fingerprint after the last write, or `None` if the table's state in the kernel is unknown.
    fingerprint: Option<TableFingerprint>,
    /// When the table's elements must be renewed. `None` if the last write failed or left no table in the kernel.
    renew_at: Option<Uptime>,
    paused_until: Option<Uptime>,
    running_write: Option<WriteMode>,
    was_lost: bool,
    /// The kernel's error, if it rejected the last replacement.
    error: Option<String>,
}

#[derive(Debug, Default)]
pub struct TableWriter(BTreeMap<OwnedTable, TableState>);

impl TableWriter {
    /// Starts a write. Calls `content` with the [`WriteMode`] that the table needs, and returns the resulting change.
    /// Returns `None` if there is no change, if another write is running, or if writes to the table are paused. After
    /// applying the change, pass the outcome to [`Self::finish_write`].
    pub fn begin_write<T>(
        &mut self,
        now: Uptime,
        table: OwnedTable,
        content: impl FnOnce(WriteMode) -> Option<T>,
    ) -> Option<T> {
        let state = self.0.entry(table).or_default();
        state.paused_until.take_if(|until| *until <= now);
        if state.running_write.is_some() || state.paused_until.is_some() {
            return None;
        }

        let mode = match state.renew_at {
            _ if state.fingerprint.is_none() => WriteMode::Replace,
            Some(deadline) if deadline <= now => WriteMode::Renew,
            _ => WriteMode::Update,
        };
        content(mode).inspect(|_| state.running_write = Some(mode))
    }

    pub fn finish_write(&mut self, now: Uptime, table: OwnedTable, outcome: WriteOutcome) {
        let state = self.0.entry(table).or_default();
        let mode = state.running_write.take();
        let fingerprint = state.fingerprint.take();
        let renew_at = state.renew_at.take().filter(|_| mode == Some(WriteMode::Update));

        match outcome {
            WriteOutcome::Written(replaced) => {
                let mut interval = table.element_timeout() / 3;
                if std::mem::take(&mut state.was_lost) {
                    interval = interval.min(RENEW_INTERVAL_AFTER_REPAIR);
                }
                let fingerprint = replaced.or(fingerprint).unwrap_or_default();
                state.renew_at = (!fingerprint.0.is_empty()).then(|| renew_at.unwrap_or(now + interval));
                state.fingerprint = Some(fingerprint);
                state.paused_until = (table == OwnedTable::Bypass).then_some(now + MIN_BYPASS_INTERVAL);
                state.error = None;
            }
            WriteOutcome::Deferred => state.paused_until = Some(now + DEFERRED_WRITE_DELAY),
            // An update or renewal can fail because another program changed the table. The fingerprint is now unknown,
            // so the next write replaces the table immediately.
            WriteOutcome::Refused(_) if mode != Some(WriteMode::Replace) => {}
            WriteOutcome::Refused(error) => {
                state.paused_until = Some(now + RETRY_INTERVAL);
                if state.error.replace(error.to_string()).is_none() {
                    tracing::warn!(%error, "cannot write the table {table}");
                }
            }
        }
    }

    /// The tables that should exist in the kernel, with their expected fingerprints.
    pub fn fingerprints(&self) -> Vec<(OwnedTable, TableFingerprint)> {
        let written = self.0.iter().filter(|(table, _)| self.has_table(**table));
        let known = written.filter_map(|(table, state)| Some((*table, state.fingerprint.clone()?)));
        known.collect()
    }

    /// Records that the kernel's table didn't match the `expected` fingerprint, so that the table is written again. The
    /// mismatch is ignored if this process has replaced the table in the meantime, or is writing it now.
    pub fn record_mismatch(&mut self, table: OwnedTable, expected: &TableFingerprint) {
        let state = self.0.entry(table).or_default();
        if state.running_write.is_none() && state.fingerprint.take_if(|current| current == expected).is_some() {
            if table == OwnedTable::Yield {
                tracing::info!("the table {table} has changed, or has yielded VIPs: writing it again");
            } else {
                tracing::warn!("another program has changed the table {table}: writing it again");
            }
            state.was_lost = true;
        }
    }

    /// Makes the next write replace the whole table, which restarts its elements' timeouts. Also cancels any retry
    /// delay.
    pub fn invalidate(&mut self, table: OwnedTable) {
        let state = self.0.entry(table).or_default();
        state.fingerprint = None;
        state.paused_until = None;
    }

    /// Whether the table exists in the kernel, according to the last write.
    pub fn has_table(&self, table: OwnedTable) -> bool {
        self.0.get(&table).is_some_and(|state| state.renew_at.is_some())
    }

    /// The kernel's error if it rejected the last attempt to replace the table.
    pub fn error(&self, table: OwnedTable) -> Option<&str> {
        self.0.get(&table)?.error.as_deref()
    }

    /// The earliest time at which a table may need a write even if its content doesn't change.
    pub fn next_deadline(&self) -> Option<Uptime> {
        let idle = self.0.values().filter(|state| state.running_write.is_none());
        idle.filter_map(|state| state.paused_until.or(state.renew_at)).min()
    }
}

#[cfg(test)]
mod tests {
    use crds::Family;

    use super::OwnedTable::{Bypass, Dsr, Ports};
    use super::WriteMode::{Renew, Replace, Update};
    use super::*;

    const START: Uptime = Uptime::ZERO;

    fn fingerprint(handle: u64) -> TableFingerprint {
        TableFingerprint(vec![(Family::V4, handle, 0, 1)])
    }

    fn created(handle: u64) -> WriteOutcome {
        WriteOutcome::Written(Some(fingerprint(handle)))
    }

    fn refused() -> WriteOutcome {
        WriteOutcome::Refused(io::ErrorKind::Unsupported.into())
    }

    /// Simulates a write that has changes to make and ends with `outcome`. Returns the write's mode, or `None` if
    /// writes to the table are paused.
    fn write(writer: &mut TableWriter, now: Uptime, table: OwnedTable, outcome: WriteOutcome) -> Option<WriteMode> {
        let mode = writer.begin_write(now, table, Some)?;
        assert_eq!(writer.begin_write(now, table, Some), None, "one write at a time");
        writer.finish_write(now, table, outcome);
        Some(mode)
    }

    #[test]
    fn table_is_renewed_despite_constant_changes() {
        for table in [Dsr, Ports, Bypass] {
            let mut writer = TableWriter::default();
            assert_eq!(write(&mut writer, START, table, created(1)), Some(Replace));

            let mut renewed = START;
            for now in (1..3_600).map(Uptime::from_secs) {
                if write(&mut writer, now, table, WriteOutcome::Written(None)) == Some(Renew) {
                    renewed = now;
                }
                assert!(now < renewed + table.element_timeout() / 2, "{table} at {now:?}");
            }
        }
    }

    #[test]
    fn empty_table_is_retried_but_not_renewed() {
        let mut writer = TableWriter::default();
        write(&mut writer, START, Ports, refused());
        assert_eq!(writer.next_deadline(), Some(Uptime::ZERO + RETRY_INTERVAL));

        let deleted = WriteOutcome::Written(Some(TableFingerprint::default()));
        assert_eq!(
            write(&mut writer, Uptime::ZERO + RETRY_INTERVAL, Ports, deleted),
            Some(Replace)
        );
        assert!(!writer.has_table(Ports) && writer.fingerprints().is_empty());
        assert_eq!(writer.next_deadline(), None);
    }

    #[test]
    fn failed_update_is_replaced_at_once_and_refusal_is_delayed() {
        let mut writer = TableWriter::default();
        write(&mut writer, START, Dsr, created(1));
        assert_eq!(writer.next_deadline(), Some(Uptime::ZERO + Dsr.element_timeout() / 3));

        assert_eq!(write(&mut writer, START, Dsr, refused()), Some(Update));
        assert_eq!(writer.error(Dsr), None);
        assert_eq!(write(&mut writer, START, Dsr, refused()), Some(Replace));
        assert!(writer.error(Dsr).is_some() && !writer.has_table(Dsr));
        assert_eq!(writer.next_deadline(), Some(Uptime::ZERO + RETRY_INTERVAL));
        assert_eq!(write(&mut writer, START, Dsr, created(2)), None);

        assert_eq!(
            write(&mut writer, Uptime::ZERO + RETRY_INTERVAL, Dsr, created(2)),
            Some(Replace)
        );
        assert!(writer.error(Dsr).is_none() && writer.has_table(Dsr));
    }

    #[test]
    fn lost_table_is_replaced_and_renewed_early() {
        let mut writer = TableWriter::default();
        write(&mut writer, START, Dsr, created(2));
        assert_eq!(writer.fingerprints(), [(Dsr, fingerprint(2))]);

        writer.record_mismatch(Dsr, &fingerprint(1));
        assert_eq!(
            write(&mut writer, START, Dsr, WriteOutcome::Written(None)),
            Some(Update)
        );
        writer.record_mismatch(Dsr, &fingerprint(2));
        assert_eq!(write(&mut writer, START, Dsr, created(3)), Some(Replace));
        assert_eq!(writer.next_deadline(), Some(Uptime::ZERO + RENEW_INTERVAL_AFTER_REPAIR));
    }

    #[test]
    fn changes_of_the_bypass_are_paced() {
        let mut writer = TableWriter::default();
        write(&mut writer, START, Bypass, created(1));
        assert_eq!(write(&mut writer, START, Bypass, created(2)), None);
        assert_eq!(writer.next_deadline(), Some(Uptime::ZERO + MIN_BYPASS_INTERVAL));
        assert_eq!(
            write(&mut writer, Uptime::ZERO + MIN_BYPASS_INTERVAL, Bypass, created(2)),
            Some(Update)
        );
    }
}
