//! Describes a change to one of the agent's tables, and applies it to the kernel.

use std::collections::BTreeSet;
use std::io;

use crds::Family;
use linux::sysctl::is_conntrack_active;

use crate::dsr::TableUpdate;
use crate::dsr::tunnel::TunnelChange;
use crate::kube_proxy::masquerade_mark;
use crate::owned_table::{OwnedTable, TableFingerprint};
use crate::pod_bypass::table_updates::BypassTableUpdate;
use crate::port_filter::FilterChange;
use crate::port_filter::writer::PortFilterWriter;
use crate::return_routing::{ReturnRouting, RoutingSettings};
use crate::table_writer::WriteOutcome;
use crate::yielding::YieldChange;
use crate::{dsr, return_routing, yielding};

#[derive(Debug)]
pub enum TableChange {
    Dsr(Box<TableUpdate>),
    Ports(FilterChange),
    Bypass(BypassTableUpdate),
    ReturnRouting(ReturnRouting, RoutingSettings),
    Tunnel(TunnelChange),
    Yield(YieldChange),
    /// The agent is stopping, so kube-proxy must choose the Pods from now on. The DSR rules trust the agent's Pod lists
    /// only while its lease is valid.
    RevokeLease,
    /// The agent is being uninstalled, so DSR and the bypass must stop affecting new connections, and the tunnel must go.
    Uninstall,
}

impl TableChange {
    pub const fn table(&self) -> OwnedTable {
        match self {
            Self::Dsr(_) | Self::RevokeLease | Self::Uninstall => OwnedTable::Dsr,
            Self::Ports(_) => OwnedTable::Ports,
            Self::Tunnel(_) => OwnedTable::Tunnel,
            Self::Bypass(_) => OwnedTable::Bypass,
            Self::Yield(_) => OwnedTable::Yield,
            Self::ReturnRouting(..) => OwnedTable::ReturnRouting,
        }
    }

    /// Applies the change to the kernel, which blocks for a few milliseconds.
    pub fn apply(self, port_filter: &PortFilterWriter) -> WriteOutcome {
        let table = self.table();
        let timeout = table.element_timeout();

        // On success, this holds the IP families that now have the table, or `None` if the fingerprint is unchanged.
        let replaced = match self {
            Self::Dsr(update) if !update.families.is_empty() && !is_conntrack_active() => {
                return WriteOutcome::Deferred;
            }
            Self::Dsr(update) => {
                let has_same_families = update.previous_families.as_ref() == Some(&update.families);
                let result = dsr::nft::apply(&update, masquerade_mark, timeout);
                result.map(|()| Some(update.families).filter(|_| !has_same_families))
            }
            Self::Ports(change) => port_filter.apply(&change).map(|()| change.replaced_families()),
            Self::Bypass(update) => update.apply(timeout).map(Some),
            Self::ReturnRouting(routing, settings) => routing.apply(settings).map(Some),
            // This also runs on kernels that can't list tables, so the result isn't verified.
            Self::Tunnel(change) if change.desired.is_none() => {
                let removed = |_| WriteOutcome::Written(Some(TableFingerprint::default()));
                return change.apply().map_or_else(WriteOutcome::Refused, removed);
            }
            Self::Tunnel(change) => change.apply(),
            // A kernel that refuses the removal has no such table either.
            Self::Yield(YieldChange::Remove) => {
                let _ = yielding::nft::apply(&YieldChange::Remove);
                return WriteOutcome::Written(Some(TableFingerprint::default()));
            }
            Self::Yield(change) => {
                let is_replaced = matches!(change, YieldChange::Replace(_));
                yielding::nft::apply(&change).map(|()| is_replaced.then(|| [Family::V4, Family::V6].into()))
            }
            Self::RevokeLease => dsr::nft::revoke_lease().map(|()| None),
            Self::Uninstall => dsr::nft::ignore_new_flows()
                .and(OwnedTable::Bypass.delete())
                .and(TunnelChange::default().apply())
                .map(|_| None),
        };

        let fingerprint = replaced.and_then(|families| families.map(|families| verify(table, &families)).transpose());
        fingerprint.map_or_else(|error| clean_up(table, error), WriteOutcome::Written)
    }
}

/// Reads a table's fingerprint. For the `ReturnRouting` table, the number of reply routes, routing rules and sysctls is
/// added to the rule count, so that the fingerprint also changes if any of them is lost. The `Tunnel` table
/// includes its links in the same way, and the `Yield` table its `arp` table and its yielded VIPs.
pub fn read_fingerprint(table: OwnedTable) -> io::Result<TableFingerprint> {
    let mut fingerprint = table.read_fingerprint()?;
    if table == OwnedTable::ReturnRouting {
        for (family, _, _, rules) in &mut fingerprint.0 {
            *rules += return_routing::count_entries(*family)?;
        }
    }
    if let (OwnedTable::Tunnel, Some((.., rules))) = (table, fingerprint.0.first_mut()) {
        *rules += dsr::tunnel::link::read_digest()?;
    }
    if let (OwnedTable::Yield, Some((.., rules))) = (table, fingerprint.0.first_mut()) {
        *rules += yielding::nft::count_entries()?;
    }
    Ok(fingerprint)
}

fn verify(table: OwnedTable, families: &BTreeSet<Family>) -> io::Result<TableFingerprint> {
    let fingerprint = read_fingerprint(table)?;
    if !fingerprint.0.iter().map(|(family, ..)| family).eq(families) {
        return Err(io::Error::other("another program has removed its table"));
    }
    Ok(fingerprint)
}

/// Handles a failed write. The `Ports` and `Bypass` tables are deleted, because an outdated port filter would block new
/// Service ports, and an outdated bypass would avoid Pods that have recovered. The `Dsr` and `ReturnRouting` tables are
/// kept, because open connections depend on them. The tunnel is removed, because its port must not stay open
/// without its guard. The `Yield` table is deleted, because nothing would renew its lease.
fn clean_up(table: OwnedTable, error: io::Error) -> WriteOutcome {
    if matches!(table, OwnedTable::Ports | OwnedTable::Bypass) {
        let _ = table.delete();
    }
    if table == OwnedTable::Tunnel {
        let _ = TunnelChange::default().apply();
    }
    if table == OwnedTable::Yield {
        let _ = yielding::nft::apply(&YieldChange::Remove);
    }
    WriteOutcome::Refused(error)
}
