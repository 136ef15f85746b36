//! The eight bits of a packet's mark that select its routing table.
//!
//! No bit is free on all nodes, so the marks are combinations that no other program sets:
//!
//! | [`PacketKind`] | Bits of the mask | With the default mask |
//! |---|---|---|
//! | `Crossing` | `111` and the table | 0x3080 to 0x309f |
//! | `ReturningAnswer` | `101` and the table | 0x2080 to 0x209f |
//! | `ReturningRequest` | `1101 1111` | 0x301f |

use std::fmt;
use std::str::FromStr;

const FLAG: u8 = 0x80;
const CROSSING_BIT: u8 = 0x40;
const HAS_TABLE_BIT: u8 = 0x20;
const TABLE_BITS: u8 = 0x1f;

/// Open connections outlive an upgrade and a rollback, so this is the highest bit of the default mask before 0.3.
const DEFAULT_CONNECTION_FLAG: u32 = 0x1000;

/// The kernel looks a packet up twice with one mark: its destination, and for `rp_filter` its source. Rules tell the two
/// apart by the link of the lookup, unless the packet arrives and leaves by the same one.
#[derive(Clone, Copy, Debug)]
pub(super) enum PacketKind {
    /// A request that arrives by the link of the table with this number, or an answer that leaves by it.
    Crossing(u8),
    /// An answer that also arrives by that link, from a Pod on another node.
    ReturningAnswer(u8),
    /// A request that also leaves by it. Any table of the link can confirm its source.
    ReturningRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkMask(u32);

impl MarkMask {
    /// Leaves out the bits that other programs set on connections to Services: Cilium has 0xf00 and the upper half,
    /// Calico and Tailscale the upper half, kube-proxy 0xc000, and Talos 0x60. Host ports read 0x2000 only after the
    /// mark has been cleared.
    pub const DEFAULT: Self = Self(0x309f);

    pub(super) const fn bits(self) -> u32 {
        self.0
    }

    /// The bit that all marks have.
    pub(super) fn flag(self) -> u32 {
        self.spread(FLAG)
    }

    /// The bit in the mark of connections whose answers get a mark.
    pub(super) fn connection_flag(self) -> u32 {
        if self == Self::DEFAULT {
            DEFAULT_CONNECTION_FLAG
        } else {
            self.flag()
        }
    }

    pub(super) fn mark(self, kind: PacketKind) -> u32 {
        self.spread(match kind {
            PacketKind::Crossing(table) => FLAG | CROSSING_BIT | HAS_TABLE_BIT | table & TABLE_BITS,
            PacketKind::ReturningAnswer(table) => FLAG | HAS_TABLE_BIT | table & TABLE_BITS,
            PacketKind::ReturningRequest => FLAG | CROSSING_BIT | TABLE_BITS,
        })
    }

    /// The mask and the value that match both marks of a table.
    pub(super) fn table_selector(self, table: u8) -> (u32, u32) {
        let value = self.mark(PacketKind::ReturningAnswer(table));
        (self.spread(!CROSSING_BIT), value)
    }

    /// Puts the bits of a value into those of the mask.
    fn spread(self, value: u8) -> u32 {
        let bits = (0..u32::BITS).map(|position| 1 << position);
        bits.filter(|bit| self.0 & bit != 0)
            .zip(0..u8::BITS)
            .filter_map(|(bit, position)| (value >> position & 1 == 1).then_some(bit))
            .sum()
    }
}

impl FromStr for MarkMask {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
        let mask = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok());
        let mask = mask.filter(|mask| mask.count_ones() == u8::BITS).map(Self);
        mask.ok_or("write a hexadecimal mask in which eight bits are set, such as 0x309f or 0xff000000")
    }
}

impl fmt::Display for MarkMask {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:#x}", self.0)
    }
}
