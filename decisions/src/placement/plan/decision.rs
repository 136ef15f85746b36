//! The last step of a local VIP's election: decides whether this node announces the VIP, and gives the reason if it
//! doesn't.
//!
//! [`decide_placement`] is the only function that turns an election result into a [`Placement`]. No caller changes its
//! result.

use super::{InterfaceVip, Placement, UnannouncedReason};
use crate::placement::neighbor::Mac;

/// The node that has won the election for a VIP.
#[derive(Clone, Debug)]
pub(super) enum Winner<'a> {
    ThisNode(InterfaceVip, ConflictCheck),
    Peer(&'a str),
    Nobody(UnannouncedReason),
}

/// What this node knows about other hosts that use a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConflictCheck {
    /// No other host uses the VIP, or it needs no probe.
    Free,
    /// The probe has no result yet.
    Pending,
    /// The probe has no result yet, but the VIP is announced anyway, because the previous owner has failed and clients
    /// are waiting.
    Postponed,
    Taken(Mac),
}

/// Whether this node may take or keep a VIP on its link, regardless of which node wins the election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkAccess {
    Open,
    /// The node may take the VIP, but must leave it to another load balancer for now.
    AfterHandover,
    /// The node may keep the VIP if it already has it, but may not take it over.
    KeepOnly(UnannouncedReason),
    /// The node must not hold the VIP. It doesn't name another owner either, because its view of the other nodes is
    /// unreliable.
    Closed(UnannouncedReason),
}

/// Determines a VIP's placement on this node from the election's winner. `is_held` says whether the VIP is already on
/// this node's link.
pub(super) fn decide_placement(winner: Winner<'_>, access: LinkAccess, is_held: bool) -> Placement {
    use ConflictCheck::{Free, Pending, Postponed, Taken};

    match (access, winner) {
        (LinkAccess::Closed(reason), _) | (_, Winner::Nobody(reason)) => Placement::Unannounced(reason),
        (_, Winner::Peer(name)) => Placement::OtherNode(name.to_owned()),
        (_, Winner::ThisNode(placed, Taken(mac))) => Placement::Conflict(placed, mac),
        (LinkAccess::KeepOnly(reason), Winner::ThisNode(..)) if !is_held => Placement::Unannounced(reason),
        (_, Winner::ThisNode(placed, Pending)) => Placement::PendingProbe(placed),
        (LinkAccess::AfterHandover, Winner::ThisNode(placed, _)) => Placement::PendingHandover(placed),
        (_, Winner::ThisNode(placed, Free | Postponed)) => Placement::Local(placed),
    }
}

#[cfg(test)]
mod tests {
    use super::ConflictCheck::{Free, Pending, Postponed, Taken};
    use super::UnannouncedReason::{NotSelected, Restricted};
    use super::*;
    use crate::placement::eligibility::{RestrictionEffect, RestrictionReason};
    use crate::placement::kernel::VipAddress;

    const BLOCKED: UnannouncedReason = Restricted(RestrictionEffect::KeepOnly, RestrictionReason::NoReplyOnLink);
    const ISOLATED: UnannouncedReason = Restricted(RestrictionEffect::ReleaseContested, RestrictionReason::Isolated);

    #[test]
    fn every_combination_has_its_placement_and_reason() {
        let placed = InterfaceVip {
            address: VipAddress::local(2, [192, 0, 2, 9].into(), 24),
            interface: "eth0".into(),
            hidden: None,
        };
        let this_node = |check| Winner::ThisNode(placed.clone(), check);
        let local = &Placement::Local(placed.clone());
        let pending = &Placement::PendingProbe(placed.clone());
        let waiting = &Placement::PendingHandover(placed.clone());
        let conflict = &Placement::Conflict(placed.clone(), [2; 6]);
        let peer = &Placement::OtherNode("b".into());
        let [nobody, blocked, isolated] = &[NotSelected, BLOCKED, ISOLATED].map(Placement::Unannounced);

        let columns = [
            (LinkAccess::Open, true),
            (LinkAccess::Open, false),
            (LinkAccess::KeepOnly(BLOCKED), true),
            (LinkAccess::KeepOnly(BLOCKED), false),
            (LinkAccess::Closed(ISOLATED), true),
            (LinkAccess::Closed(ISOLATED), false),
            (LinkAccess::AfterHandover, false),
        ];
        #[rustfmt::skip]
        let rows = [
            (this_node(Free),             [local,    local,    local,    blocked,  isolated, isolated, waiting]),
            (this_node(Postponed),        [local,    local,    local,    blocked,  isolated, isolated, waiting]),
            (this_node(Pending),          [pending,  pending,  pending,  blocked,  isolated, isolated, pending]),
            (this_node(Taken([2; 6])),    [conflict, conflict, conflict, conflict, isolated, isolated, conflict]),
            (Winner::Peer("b"),           [peer,     peer,     peer,     peer,     isolated, isolated, peer]),
            (Winner::Nobody(NotSelected), [nobody,   nobody,   nobody,   nobody,   isolated, isolated, nobody]),
        ];

        for (winner, placements) in rows {
            for ((access, is_held), expected) in columns.into_iter().zip(placements) {
                let placement = decide_placement(winner.clone(), access, is_held);
                assert_eq!(placement, *expected, "{winner:?}, {access:?}, held: {is_held}");
            }
        }
    }
}
