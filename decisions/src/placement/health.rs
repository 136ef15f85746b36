//! A node's health in one subnet, as published by gossip. A node that fails a health check *demotes* itself: it ranks
//! lower in VIP elections, but is never excluded from them. A demoted node is *recovering* if the check passes again
//! but the demotion hasn't been lifted yet.

use strum::VariantArray;

/// A check of a node's ability to serve traffic. The variants are ordered from the least to the most serious failure.
/// Their order also determines each check's bit in gossip messages, so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum HealthCheck {
    /// Passes if packet loss on the link is low.
    PacketLoss,
    /// Passes if the node has a route through a gateway, and the gateway replies.
    Gateway,
    /// Passes if the node's firewall accepts forwarded packets.
    Firewall,
    /// Passes if IP forwarding is enabled in the kernel.
    IpForward,
    /// Passes if at least one other host replies on the link.
    Link,
}

/// A node's check results in one subnet. Each field is a bit set with one bit per [`HealthCheck`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubnetHealth {
    /// The checks that currently pass. Other nodes read this field to compare their own results with this node's.
    pub passed: u8,
    /// The checks that caused the node to demote itself. If a check is also in `passed`, the node is recovering from
    /// that failure.
    pub demoted: u8,
}

impl HealthCheck {
    pub const fn bit(self) -> u8 {
        1 << self as u8
    }
}

impl SubnetHealth {
    /// The health of a node whose link hasn't been proven to work yet. The node ranks like one that is recovering from
    /// a failed check. The bit `0x80` isn't used by any [`HealthCheck`].
    pub const PROBATION: Self = Self {
        passed: 0x80,
        demoted: 0x80,
    };
    /// The health of a node that is cut off from the node network, and so can't reach Pods on other nodes. This is the
    /// worst rank.
    pub const DETACHED: Self = Self {
        passed: 0,
        demoted: 0x40,
    };
    /// The health of a node that is cut off from the node network but still reaches its gateway, and so can serve its
    /// own Pods. The node ranks like one with packet loss, and therefore above one that has lost its gateway. The
    /// [`Self::DETACHED`] bit is set in both fields to distinguish this state from real packet loss.
    pub const DETACHED_WITH_GATEWAY: Self = Self {
        passed: Self::DETACHED.demoted,
        demoted: Self::DETACHED.demoted | HealthCheck::PacketLoss.bit(),
    };

    /// Builds a value that has the given [`Self::penalty`].
    pub fn from_penalty(penalty: u8) -> Self {
        match penalty.checked_sub(2) {
            Some(0) => Self::DETACHED_WITH_GATEWAY,
            Some(position) => Self {
                passed: 0,
                demoted: 1 << position.min(7),
            },
            None if penalty == 1 => Self::PROBATION,
            None => Self::default(),
        }
    }

    /// Returns only the bits that affect the node's rank. A check stays in `passed` only if it is also in `demoted`,
    /// which means that the node is recovering. The other bits of `passed` don't affect elections, DSR or the bypass.
    #[must_use]
    pub const fn rank(self) -> Self {
        Self {
            passed: self.passed & self.demoted,
            ..self
        }
    }

    /// The health of a node that is demoted because it fails `check`.
    pub const fn failing(check: HealthCheck) -> Self {
        Self {
            passed: 0,
            demoted: check.bit(),
        }
    }

    pub const fn passes(self, check: HealthCheck) -> bool {
        self.passed & check.bit() != 0
    }

    /// Whether the node is demoted because of `check`, and still fails it.
    pub const fn fails(self, check: HealthCheck) -> bool {
        self.demoted & !self.passed & check.bit() != 0
    }

    /// Whether the node is demoted because its link loses packets.
    pub const fn is_lossy(self) -> bool {
        self.fails(HealthCheck::PacketLoss) && self.demoted & Self::DETACHED.demoted == 0
    }

    /// The node's penalty in elections, where lower is better: 0 if it is healthy, 1 if it is recovering, and otherwise
    /// 2 or more, depending on its most serious failure.
    pub fn penalty(self) -> u32 {
        let worst = (self.demoted & !self.passed).checked_ilog2();
        worst.map_or(u32::from(self.demoted != 0), |position| position + 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detached_node_ranks_like_a_lossy_one_and_keeps_its_link() {
        let lossy = SubnetHealth::failing(HealthCheck::PacketLoss);
        assert!(lossy.is_lossy());

        let detached = SubnetHealth::DETACHED_WITH_GATEWAY;
        let from_heartbeat = SubnetHealth::from_penalty(u8::try_from(detached.penalty()).unwrap());
        for health in [detached, detached.rank(), from_heartbeat] {
            assert_eq!((health.penalty(), health.is_lossy()), (lossy.penalty(), false));
        }
    }
}
