//! The eight packet mark bits that select a return routing table.
//!
//! No single bit is free on all nodes, so each mark is a combination of bits that no other program sets:
//!
//! | [`PacketKind`] | The eight bits, highest first | Mark with the default mask |
//! |---|---|---|
//! | `Crossing` | `111`, then the table number | 0x3080 to 0x309f |
//! | `ReturningAnswer` | `101`, then the table number | 0x2080 to 0x209f |
//! | `ReturningRequest` | `1101 1111` | 0x301f |

use std::fmt;
use std::str::FromStr;

const FLAG: u8 = 0x80;
const CROSSING_BIT: u8 = 0x40;
const HAS_TABLE_BIT: u8 = 0x20;
const TABLE_BITS: u8 = 0x1f;

/// The conntrack mark bit that is used with the default mask. Before 0.3, this was the default mask's highest bit. It
/// must not change, because open connections keep their conntrack mark across upgrades and rollbacks.
const DEFAULT_CONNECTION_FLAG: u32 = 0x1000;

/// How a marked packet passes through the node.
///
/// The kernel uses a packet's mark in two route lookups: one for the destination and, if `rp_filter` is on, one for the
/// source. Routing rules normally tell the two lookups apart by the input link. That fails for a *returning* packet,
/// which leaves through the link on which it arrived, so returning packets have their own marks.
#[derive(Clone, Copy, Debug)]
pub(super) enum PacketKind {
    /// A request that arrives through a reply route's link, or a reply that leaves through it. Holds the route's table
    /// number.
    Crossing(u8),
    /// A reply that comes from a Pod on another node, and both arrives and leaves through a reply route's link. Holds
    /// the route's table number.
    ReturningAnswer(u8),
    /// A request that arrives and leaves through the same link. It needs no table number, because `rp_filter` can
    /// validate its source IP against any of that link's routing tables.
    ReturningRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkMask(u32);

impl MarkMask {
    /// The default mask avoids the bits that other programs set on connections to Services. Cilium uses 0xf00,
    /// kube-proxy uses 0xc000, and Talos uses 0x60. Cilium, Calico and Tailscale use the upper 16 bits. The mask does
    /// include 0x2000, which `hostPort` rules use, but they read that bit only after the agent has cleared its mark.
    pub const DEFAULT: Self = Self(0x309f);

    pub(super) const fn bits(self) -> u32 {
        self.0
    }

    /// The bit that is set in every return routing mark.
    pub(super) fn flag(self) -> u32 {
        self.spread(FLAG)
    }

    /// The conntrack mark bit that identifies connections whose replies must be marked.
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

    /// Returns a mask and value that match both the `Crossing` and the `ReturningAnswer` mark of a table.
    pub(super) fn table_selector(self, table: u8) -> (u32, u32) {
        let value = self.mark(PacketKind::ReturningAnswer(table));
        (self.spread(!CROSSING_BIT), value)
    }

    /// Copies the eight bits of `value` to the positions of the mask's eight set bits, starting with the lowest.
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
