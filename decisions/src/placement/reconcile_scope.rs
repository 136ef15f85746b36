//! Tracks which VIPs need to be reconciled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A link index and an IP address on that link.
pub type LinkAddress = (u32, IpAddr);

/// The VIPs that must be planned again in the next reconciliation, because a change has affected them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconcileScope {
    /// Only these VIPs. The set may be empty.
    Vips(BTreeSet<IpAddr>),
    All,
}

impl Default for ReconcileScope {
    fn default() -> Self {
        Self::Vips(BTreeSet::new())
    }
}

impl ReconcileScope {
    pub fn add(&mut self, vips: impl IntoIterator<Item = IpAddr>) {
        if let Self::Vips(scoped) = self {
            scoped.extend(vips);
        }
    }

    pub fn contains(&self, vip: IpAddr) -> bool {
        match self {
            Self::Vips(vips) => vips.contains(&vip),
            Self::All => true,
        }
    }

    /// Removes the entries for this scope's VIPs from `map`, and returns them.
    pub fn extract_from<T>(&self, map: &mut BTreeMap<IpAddr, T>) -> BTreeMap<IpAddr, T> {
        match self {
            Self::Vips(vips) => vips.iter().filter_map(|vip| map.remove_entry(vip)).collect(),
            Self::All => std::mem::take(map),
        }
    }
}
