//! The agent's tables in `nf_tables`: their names and lifetimes, and how to recognise them in the kernel.

use std::io;
use std::time::Duration;

use crds::Family;
use strum::{Display, IntoStaticStr};

use super::netfilter::NftBatch;
use super::netfilter::table::NftTable;

/// All releases use these names, so that a starting agent replaces the tables of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, IntoStaticStr)]
pub enum OwnedTable {
    /// Forwards packets to the nodes that serve their connections.
    #[strum(serialize = "purelb-flows")]
    Flows,
    /// Closes the ports of VIPs that no Service uses.
    #[strum(serialize = "purelb-ports")]
    Ports,
    /// Routes new connections around Pods of dead nodes.
    #[strum(serialize = "purelb-bypass")]
    Bypass,
    /// Marks answers for the routes of their ranges, and closes links without node addresses. The routes and their rules
    /// count as a part of it.
    #[strum(serialize = "purelb-replies")]
    Replies,
}

/// The handle, the flags and the number of checked rules of each family that has the table. It changes if another
/// program removes the table, empties it, makes it dormant or restores a saved one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableFingerprint(pub Vec<(Family, u64, u32, usize)>);

impl TableFingerprint {
    pub(super) fn read(name: &'static str, checked_chain: &str) -> io::Result<Self> {
        let mut families = Vec::new();
        for table in [Family::V4, Family::V6].map(|family| NftTable::new(name, family)) {
            if let Some((handle, flags)) = table.read_handle_and_flags()? {
                let rules = table.read_rules(checked_chain)?.len();
                families.extend((rules > 0).then_some((table.family, handle, flags, rules)));
            }
        }
        Ok(Self(families))
    }
}

impl OwnedTable {
    /// Lifetime of its addresses in the kernel unless the agent renews them. A table that no agent maintains must not
    /// act on outdated Services for ever. That of replies has no addresses of Services, and does not expire.
    pub const fn element_timeout(self) -> Duration {
        match self {
            Self::Flows | Self::Ports | Self::Replies => Duration::from_mins(15),
            Self::Bypass => Duration::from_mins(1),
        }
    }

    /// A chain that always has rules.
    const fn checked_chain(self) -> &'static str {
        match self {
            Self::Flows | Self::Ports | Self::Replies => "prerouting",
            Self::Bypass => "forward",
        }
    }

    pub(crate) fn in_family(self, family: Family) -> NftTable {
        NftTable::new(self.into(), family)
    }

    pub fn read_fingerprint(self) -> io::Result<TableFingerprint> {
        TableFingerprint::read(self.into(), self.checked_chain())
    }

    pub(super) fn delete(self) -> io::Result<()> {
        let mut batch = NftBatch::new();
        for family in [Family::V4, Family::V6] {
            self.in_family(family).delete_table(&mut batch);
        }
        batch.commit()
    }
}
