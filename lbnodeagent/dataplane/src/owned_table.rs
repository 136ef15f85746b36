//! The agent's nftables tables: their names, their element timeouts, and how to detect that another program changed
//! them.

use std::io;
use std::time::Duration;

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::table::NftTable;
use strum::{Display, IntoStaticStr};

/// An nftables table that the agent owns. The names are the same in all releases, so that a new agent replaces its
/// predecessor's tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, IntoStaticStr)]
pub enum OwnedTable {
    /// Implements DSR by forwarding each packet to the node that serves its connection.
    #[strum(serialize = "purelb-flows")]
    Dsr,
    /// Drops traffic to VIP ports that no Service uses.
    #[strum(serialize = "purelb-ports")]
    Ports,
    /// Steers new connections away from Pods on dead nodes.
    #[strum(serialize = "purelb-bypass")]
    Bypass,
    /// Marks reply packets for return routing, and filters traffic from links on which the node has no address. The
    /// routes and routing rules that use these marks are treated as part of this table.
    #[strum(serialize = "purelb-replies")]
    ReturnRouting,
    /// Guards the tunnel between racks. The tunnel's links are treated as part of this table.
    #[strum(serialize = "purelb-tunnel")]
    Tunnel,
    /// Stops answering ARP and NDP for VIPs that peers take over while this node has no agent. The `arp` table of this
    /// name is treated as part of it.
    #[strum(serialize = "purelb-yield")]
    Yield,
}

/// An inexpensive summary of a table's state in the kernel. It changes if another program deletes or flushes the table,
/// makes it dormant, or restores a saved copy.
///
/// There is one entry for each IP family in which the table exists. It holds the table's handle, the table's flags, and
/// the number of rules in one of its chains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableFingerprint(pub Vec<(Family, u64, u32, usize)>);

impl TableFingerprint {
    pub(crate) fn read(name: &'static str, checked_chain: &str) -> io::Result<Self> {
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
    /// How long the table's set elements stay in the kernel unless the agent renews them. If the agent stops, the
    /// timeout keeps the table from applying outdated Service data forever. Nothing expires in the `ReturnRouting`
    /// table, which has no per-Service elements, or in the `Ports` and `Tunnel` tables, which must outlast the agent.
    /// Their periodic renewal only undoes other programs' edits.
    pub const fn element_timeout(self) -> Duration {
        match self {
            Self::Dsr | Self::Ports | Self::ReturnRouting | Self::Tunnel | Self::Yield => Duration::from_mins(15),
            Self::Bypass => Duration::from_mins(1),
        }
    }

    /// The chain whose rule count goes into the [`TableFingerprint`]. In an intact table, this chain is never empty.
    const fn checked_chain(self) -> &'static str {
        match self {
            Self::Dsr | Self::Ports | Self::ReturnRouting | Self::Tunnel => "prerouting",
            Self::Bypass => "forward",
            Self::Yield => "input",
        }
    }

    pub(crate) fn in_family(self, family: Family) -> NftTable {
        NftTable::new(self.into(), family)
    }

    pub fn read_fingerprint(self) -> io::Result<TableFingerprint> {
        TableFingerprint::read(self.into(), self.checked_chain())
    }

    pub(crate) fn delete(self) -> io::Result<()> {
        let mut batch = NftBatch::new();
        for family in [Family::V4, Family::V6] {
            self.in_family(family).delete_table(&mut batch);
        }
        batch.commit()
    }
}
