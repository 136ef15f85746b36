//! The pairs that may interrupt a VIP for longer than their two faults would one after the other.
//! docs/failover-reference.md describes these outages for users.

use std::time::Duration;

use super::super::harness::SECOND;
use super::super::harness::cases::Fault::{
    self, BlockedAgent, BlockedDetector, Crash, Disconnect, Drain, Isolation, Kill, NoCarrier, NoIpv4, NoIpv6,
    NoRouter, Pause, PeerCut, ReceivesNothing, Stop,
};
use super::Faults;
use super::SecondNode::{self, Other, Same};
use super::Timing::{self, Detection, Expiry, Recovery};

/// The agent can't act, while its node keeps serving.
const AWAY: &[Fault] = &[Kill, Pause];
/// The node stops serving some or all of its VIPs.
const DOWN: &[Fault] = &[Disconnect, NoCarrier, NoIpv4, NoIpv6, Crash, ReceivesNothing];
/// The node responds in neither family.
const CUT_OFF: &[Fault] = &[Disconnect, NoCarrier, Crash, ReceivesNothing];
const HANDOVER: &[Fault] = &[Stop, Drain];
const SPLIT: &[Fault] = &[Isolation, PeerCut, BlockedAgent];

/// The first faults, the second faults, where and when these begin, and by how many seconds they may extend an outage.
type Exception = (&'static [Fault], &'static [Fault], SecondNode, Timing, u32);

/// The longest matching row applies. `every_pair_heals` fails if its cases would pass without a row.
#[rustfmt::skip]
pub(super) const DOUBLE_FAULT_OUTAGES: &[Exception] = &[
    // Only the slower kernel probes or the gossip detect the failure, or the absent agent is the one that has to react.
    (&[Kill, Pause, BlockedAgent], DOWN, Same, Detection, 1),
    (&[Kill, Pause, BlockedAgent], &[NoRouter], Same, Detection, 2),
    (AWAY, &[NoRouter], Other, Detection, 2),
    (AWAY, DOWN, Same, Expiry, 1),
    (AWAY, DOWN, Other, Detection, 1),
    (DOWN, AWAY, Other, Detection, 1),
    (AWAY, &[ReceivesNothing, Kill], Other, Expiry, 1),
    (&[Kill], &[NoCarrier, Stop], Same, Recovery, 2),
    (&[Kill], &[ReceivesNothing], Other, Recovery, 1),
    (&[BlockedDetector], &[NoIpv4, ReceivesNothing], Other, Recovery, 2),
    (&[BlockedAgent], &[NoCarrier], Other, Recovery, 2),
    // A VIP is handed over to a node that is away, can't serve or doesn't get the gossip.
    (AWAY, HANDOVER, Other, Detection, 1),
    (HANDOVER, AWAY, Other, Detection, 1),
    (&[Pause, BlockedAgent, NoIpv4], HANDOVER, Same, Detection, 1),
    (&[Stop], &[Pause, BlockedAgent, NoIpv4], Same, Detection, 1),
    (&[Disconnect, NoIpv4, NoRouter, BlockedAgent, Isolation], &[Stop], Other, Detection, 3),
    (&[Stop], &[NoIpv4, ReceivesNothing], Other, Detection, 3),
    (&[NoIpv4], &[Drain], Other, Detection, 4),
    (&[Drain], &[NoIpv4], Same, Detection, 9),
    (&[Drain], &[NoIpv4], Other, Detection, 5),
    (&[NoIpv4], HANDOVER, Other, Expiry, 6),
    (&[NoIpv4], &[Drain], Other, Recovery, 1),
    (&[NoIpv4, Pause], &[Stop], Same, Recovery, 1),
    (&[Stop], &[NoIpv4, Disconnect, ReceivesNothing], Same, Recovery, 1),
    (&[Stop], &[BlockedAgent], Other, Recovery, 1),
    (&[BlockedAgent], &[Drain], Other, Detection, 1),
    (&[ReceivesNothing], &[Stop], Other, Recovery, 2),
    // A node returns while another is down, and the third releases a VIP before the first is ready to take it.
    (&[Disconnect], &[Disconnect], Other, Detection, 1),
    (&[ReceivesNothing], &[NoCarrier], Other, Detection, 1),
    // The router misses all announcements of a move, in a cut too short for the gateway check. The owner repeats them
    // after two minutes.
    (&[NoRouter], &[Drain, NoIpv6], Other, Detection, 130),
    // In a split brain, the router's choice fails, and the other side can't notice that. Unlike a real router, the
    // simulated one never asks again, so the outage lasts until the split has healed and the owners have announced.
    (&[Isolation], DOWN, Same, Detection, 7),
    (&[Isolation], DOWN, Same, Expiry, 10),
    (&[Isolation], &[Crash], Same, Expiry, 14),
    (&[PeerCut], DOWN, Same, Detection, 5),
    (&[PeerCut], DOWN, Other, Detection, 8),
    (&[PeerCut], &[NoCarrier], Same, Recovery, 2),
    (&[Isolation], &[Disconnect], Same, Recovery, 2),
    (&[ReceivesNothing], &[Isolation, PeerCut], Same, Expiry, 6),
    (&[ReceivesNothing], &[Kill, Pause, PeerCut], Other, Expiry, 6),
    // Two nodes have held a VIP, and the router's choice releases it. The owner's next routine announcement ends that.
    (&[Kill], &[Disconnect, NoCarrier, NoIpv4, ReceivesNothing, Isolation], Same, Detection, 9),
    (&[Kill], &[Pause], Same, Detection, 1),
    (&[Kill, Stop, Crash], &[Kill], Other, Detection, 9),
    (&[NoCarrier], AWAY, Other, Detection, 3),
    (&[Isolation], &[BlockedAgent, NoIpv4], Other, Detection, 3),
    (&[Isolation], AWAY, Other, Detection, 4),
    (&[PeerCut], &[Stop], Same, Detection, 9),
    (&[PeerCut], &[Stop], Other, Detection, 9),
    (&[PeerCut], &[Pause, BlockedAgent], Other, Detection, 2),
    (&[PeerCut], &[PeerCut], Other, Expiry, 1),
    (&[Stop], &[BlockedAgent], Other, Detection, 9),
    (&[Disconnect, NoCarrier, NoIpv4, ReceivesNothing, Isolation, Pause], &[Kill, Stop], Same, Expiry, 9),
    (&[NoIpv4], &[Pause, BlockedAgent, BlockedDetector, Isolation, PeerCut], Same, Expiry, 5),
    (&[NoIpv4], &[Kill, Pause, BlockedAgent, Disconnect, Isolation, PeerCut], Other, Expiry, 5),
    (&[Stop], &[Kill], Same, Recovery, 9),
    (&[Isolation], &[Kill, Disconnect], Other, Recovery, 1),
    (&[Disconnect], &[Pause], Same, Recovery, 2),
    (&[Isolation], &[Stop], Same, Recovery, 2),
    // The last healthy node can't tell that it isn't the one that is cut off, or it waits for a peer that it misses.
    (&[Isolation, BlockedAgent], CUT_OFF, Other, Detection, 2),
    (&[ReceivesNothing, PeerCut, BlockedAgent], &[Disconnect, Isolation], Other, Detection, 2),
    (&[ReceivesNothing], &[NoCarrier, NoIpv4], Other, Recovery, 1),
    (&[PeerCut], &[Isolation], Same, Detection, 1),
    (&[Kill, Pause, Stop, Isolation], SPLIT, Other, Expiry, 2),
    (CUT_OFF, &[Isolation], Other, Expiry, 1),
    (&[Isolation], &[PeerCut], Same, Recovery, 1),
    // Without gossip, the peers learn of the node's state only from its IPv6 heartbeats.
    (&[NoIpv4], &[NoCarrier], Same, Expiry, 1),
    (&[NoIpv4], &[NoIpv6], Other, Expiry, 1),
];

/// Cases that reach a limit only with another seed, each with that `SIMULATION_FIRST_SEED`.
pub(super) const PINNED_CASES: &[(&str, u64)] = &[
    (
        "Flat/preempt=false/BlockedAgent/NoCarrier/other/Recovery",
        1_798_817_891,
    ),
    ("Flat/preempt=false/NoCarrier/Isolation/other/Expiry", 1000),
    ("Flat/preempt=false/NoIpv4/Drain/other/Expiry", 1000),
    ("Flat/preempt=false/NoIpv4/Isolation/other/Expiry", 3000),
    ("Flat/preempt=false/NoRouter/Drain/other/Detection", 2000),
    ("Flat/preempt=false/NoRouter/NoIpv6/other/Detection", 1_798_794_264),
    ("Flat/preempt=false/PeerCut/BlockedAgent/other/Detection", 3000),
    ("Flat/preempt=false/PeerCut/NoCarrier/same/Recovery", 1000),
    ("Flat/preempt=false/PeerCut/Pause/other/Detection", 3000),
    ("Flat/preempt=false/PeerCut/PeerCut/other/Expiry", 3000),
    ("Flat/preempt=false/ReceivesNothing/Stop/other/Recovery", 1_798_817_891),
    ("Flat/preempt=true/BlockedAgent/Drain/other/Detection", 3000),
    ("Flat/preempt=true/Crash/Kill/other/Detection", 3000),
    ("Flat/preempt=true/Disconnect/Disconnect/other/Detection", 3000),
    ("Flat/preempt=true/Disconnect/Pause/same/Recovery", 1000),
    ("Flat/preempt=true/Disconnect/Stop/same/Expiry", 2000),
    ("Flat/preempt=true/Drain/NoIpv4/other/Recovery", 1000),
    ("Flat/preempt=true/Drain/NoIpv4/same/Detection", 2000),
    ("Flat/preempt=true/Isolation/Disconnect/same/Recovery", 3000),
    ("Flat/preempt=true/Isolation/Kill/other/Detection", 3000),
    ("Flat/preempt=true/Isolation/Pause/other/Detection", 60_000),
    ("Flat/preempt=true/Isolation/Stop/same/Recovery", 3000),
    ("Flat/preempt=true/Kill/Isolation/same/Detection", 1000),
    ("Flat/preempt=true/Kill/NoCarrier/same/Detection", 1000),
    ("Flat/preempt=true/NoCarrier/Pause/other/Detection", 3000),
    ("Flat/preempt=true/NoIpv4/BlockedDetector/same/Expiry", 2000),
    ("Flat/preempt=true/NoIpv4/Disconnect/other/Expiry", 3000),
    ("Flat/preempt=true/NoIpv4/Drain/other/Detection", 1000),
    ("Flat/preempt=true/NoIpv4/Kill/same/Expiry", 1000),
    ("Flat/preempt=true/NoIpv4/Pause/other/Expiry", 3000),
    ("Flat/preempt=true/NoIpv4/PeerCut/other/Expiry", 3000),
    ("Flat/preempt=true/NoIpv4/Stop/same/Expiry", 1000),
    ("Flat/preempt=true/Pause/Kill/same/Expiry", 1000),
    ("Flat/preempt=true/PeerCut/Crash/other/Detection", 1000),
    ("Flat/preempt=true/PeerCut/Stop/same/Detection", 1000),
    ("Flat/preempt=true/ReceivesNothing/NoCarrier/other/Detection", 3000),
    ("Flat/preempt=true/ReceivesNothing/NoCarrier/other/Recovery", 60_000),
    ("Flat/preempt=true/ReceivesNothing/NoIpv4/other/Recovery", 3000),
    ("Flat/preempt=true/ReceivesNothing/Stop/same/Expiry", 2000),
    ("Flat/preempt=true/Stop/BlockedAgent/other/Recovery", 1000),
    ("Flat/preempt=true/Stop/Disconnect/same/Recovery", 3000),
    ("Flat/preempt=true/Stop/Kill/other/Detection", 3000),
    ("Flat/preempt=true/Stop/Kill/same/Recovery", 1000),
    ("Flat/preempt=true/Stop/ReceivesNothing/same/Recovery", 3000),
];

/// The index and the allowance of each row that matches.
pub(super) fn matching_rows(faults: Faults) -> Vec<(usize, Duration)> {
    let Faults::Pair {
        first,
        second,
        second_node,
        timing,
    } = faults
    else {
        return Vec::new();
    };

    let mut rows = Vec::new();
    for (index, &(firsts, seconds, row_node, row_timing, allowance)) in DOUBLE_FAULT_OUTAGES.iter().enumerate() {
        if firsts.contains(&first) && seconds.contains(&second) && (row_node, row_timing) == (second_node, timing) {
            rows.push((index, SECOND * allowance));
        }
    }
    rows
}
