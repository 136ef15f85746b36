//! The timers that decide when a node takes or releases a VIP. The test at the end lists their required order.

use std::time::Duration;

use decisions::placement::conflict::RETAINED_ADDRESS_SECONDS;

// ---- Detecting a failure -------------------------------------------------------------------------

/// Applies while a node has few targets, and enough CPU time.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// Interval of probes to a silent node, to notice its return.
pub(crate) const SILENT_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a reply from the kernel counts for a node that probes continuously.
pub(crate) const KERNEL_ANSWER_TTL: Duration = Duration::from_secs(1);
/// If a node has been silent and a member for this long, the failure detector is wrong. A node that receives nothing also
/// rejoins the gossip, but only for a moment.
pub(crate) const OVERRULE_DELAY: Duration = Duration::from_secs(5);

// ---- Nodes that have left the gossip -------------------------------------------------------------

/// How long a departed node remains a candidate without a reply: longer than the failure detector needs for a result.
pub(crate) const FIRST_PROBE_GRACE: Duration = Duration::from_secs(1);
/// How long a node whose agent is gone keeps its VIPs while its kernel replies: an agent that was killed is back in
/// seconds.
pub(crate) const AGENT_RESTART_GRACE: Duration = Duration::from_secs(30);
/// The same if the agent has left its VIPs for the next one. They expire a little earlier, and probes notice that.
pub(crate) const AGENT_REPLACEMENT_GRACE: Duration = Duration::from_secs(RETAINED_ADDRESS_SECONDS as u64 + 10);
/// How long a node that has left the gossip is retained, unless its agent replies to the failure detector. Gossip uses
/// one address of each node, so a node may be reachable by the other family only.
pub(crate) const DEPARTED_RETENTION: Duration = Duration::from_mins(10);

// ---- Taking and releasing a VIP ------------------------------------------------------------------

/// The wait after each attempt to ask other hosts whether this node's own link works.
pub(crate) const ANSWER_TIMEOUTS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(60)];
/// Two hosts can fail together, such as a node and a router on one hypervisor. A takeover then waits only this long.
pub(crate) const DOUBLE_FAILURE_DELAY: Duration = Duration::from_secs(1);
/// Time that an address stays after another node has won it, or after this one has notified the members that it stops.
/// The successor adds and announces it first, so that a planned move loses no packets.
pub(crate) const HANDOVER_DELAY: Duration = Duration::from_millis(500);
/// How long a recovered owner is notified that its VIPs were taken over. It is longer than the VIPs linger here, so
/// that the owner announces them while both nodes have them.
pub(crate) const TAKEOVER_NOTICE_PERIOD: Duration = Duration::from_millis(1500);
/// How long a node must be isolated before it yields. Its successors need less than a second. Half a minute outlasts
/// the restart of an API server or a switch, which must not cost the VIPs of all nodes at once.
pub const ISOLATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A node notices within this time that no packets arrive, so its isolation can begin this long after its takeovers.
pub(crate) const LATE_RECLAIM_DELAY: Duration = Duration::from_secs(10);
/// Limits two nodes that stay apart to the rate of their periodic announcements.
pub(crate) const LATE_RECLAIM_INTERVAL: Duration = Duration::from_mins(2);
/// Time between the probes of an isolated node: those of the API server, and those for its VIPs.
pub(crate) const ISOLATION_PROBE_INTERVAL: Duration = Duration::from_secs(5);

// ---- Starting and returning ----------------------------------------------------------------------

/// Time that a node waits for others that start with it, after it has announced that it takes part in elections.
pub(crate) const JOIN_DELAY: Duration = Duration::from_millis(300);
/// Time that a starting agent waits for other members, before it assumes that it is alone.
pub(crate) const MEMBER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which a node counts other starting nodes as candidates. It is longer than all nodes need to get the same
/// configuration.
pub(crate) const NEWCOMER_PERIOD: Duration = Duration::from_secs(5);
/// After a link has returned, the failure detector needs up to this long to find the peers again.
pub(crate) const MAX_RECOVERY_DELAY: Duration = Duration::from_millis(1500);
/// Wait after the first member for further ones. A node that comes back learns of all members from one, in several
/// messages. Without this wait it would take VIPs of members that it does not know yet.
pub(crate) const MEMBER_DISCOVERY_DELAY: Duration = Duration::from_millis(300);
/// How long a link must have been usable: a round of ARP and some of gossip.
pub(crate) const MIN_HOLD_DOWN: Duration = Duration::from_millis(1500);
/// Longest time that a returning link waits for other members.
pub(crate) const MAX_HOLD_DOWN: Duration = Duration::from_secs(4);
/// Longest time until the other members know that this node has lost a subnet, if they receive it at all.
pub(crate) const LOSS_PROPAGATION_TIME: Duration = Duration::from_secs(10);

// ---- Lists of held VIPs, for `preempt: false` ----------------------------------------------------

/// Time until a request without a reply is repeated.
pub(crate) const LIST_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Shortest time between requests to a peer while nothing changes.
pub(crate) const LIST_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a returning node waits for a peer that shows no sign of life. An ARP retry takes one second. The wait
/// ends just after a repeated request, so a link has little time to return unnoticed.
pub(crate) const ABSENT_PEER_TIMEOUT: Duration = Duration::from_millis(2030);
/// How long a running peer may fail to report its VIPs, beyond the takeover delay. Both nodes then elect by the hash.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node that has started or regained a subnet leaves VIPs to holders that may be returning too.
pub(crate) const RETURN_GRACE: Duration = Duration::from_secs(5);
/// Asking the peers blocks further takeovers, so a node that may be cut off first finishes its failover.
pub(crate) const REPEAT_DELAY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ownership_timers_keep_their_required_order() {
        let link_check: Duration = ANSWER_TIMEOUTS.iter().sum();
        let retained_lifetime = Duration::from_secs(RETAINED_ADDRESS_SECONDS.into());

        // The shorter time, the longer time, and what goes wrong otherwise.
        #[rustfmt::skip]
        let order = [
            (HEARTBEAT_INTERVAL, FIRST_PROBE_GRACE, "a node that gossip wrongly declares dead loses its VIPs"),
            (KERNEL_ANSWER_TTL, AGENT_RESTART_GRACE, "a node that dies without its agent is never probed"),
            (FIRST_PROBE_GRACE, AGENT_RESTART_GRACE, "a killed agent gets no time to restart"),
            (MEMBER_WAIT_TIMEOUT + JOIN_DELAY, AGENT_RESTART_GRACE, "a restarted agent loses its VIPs while it joins"),
            (AGENT_RESTART_GRACE, DEPARTED_RETENTION, "a node is forgotten as soon as it loses its VIPs"),
            (retained_lifetime, AGENT_REPLACEMENT_GRACE, "a peer takes a VIP that a node without an agent still has"),
            (link_check, HANDOVER_DELAY, "a link check delays a planned move until the VIP is gone"),
            (link_check + DOUBLE_FAILURE_DELAY, OVERRULE_DELAY, "a silence is overruled before its takeover"),
            (HANDOVER_DELAY, TAKEOVER_NOTICE_PERIOD, "clients keep the MAC of a node that has released the VIP"),
            (SILENT_PROBE_INTERVAL, MAX_RECOVERY_DELAY, "a returning node takes the VIPs of healthy peers"),
            (SILENT_PROBE_INTERVAL, HANDOVER_DELAY, "peers release a VIP before the returning owner has found them"),
            (JOIN_DELAY, NEWCOMER_PERIOD, "agents that start together each take every VIP"),
            (MIN_HOLD_DOWN + MEMBER_DISCOVERY_DELAY, MAX_HOLD_DOWN, "a returning node doesn't wait for the members"),
            (MAX_HOLD_DOWN, LOSS_PROPAGATION_TIME, "a lost subnet is forgotten while it is still damped"),
            (MAX_HOLD_DOWN + ISOLATION_PROBE_INTERVAL, ISOLATION_TIMEOUT, "a short cut counts as isolation"),
            (LIST_RETRY_INTERVAL * 2, HANDOVER_DELAY, "a lost list leaves a released VIP without a holder"),
            (MAX_RECOVERY_DELAY, ABSENT_PEER_TIMEOUT, "a returning node gives up on peers before it has found them"),
            (ABSENT_PEER_TIMEOUT, LIST_TIMEOUT, "a running peer gets less time than a dead one"),
            (MAX_HOLD_DOWN, RETURN_GRACE, "the first node to return from a switch restart takes every VIP"),
            (link_check + SILENT_PROBE_INTERVAL, REPEAT_DELAY, "asking the peers interrupts a failover"),
            (ISOLATION_PROBE_INTERVAL, LATE_RECLAIM_DELAY, "an owner announces before the isolated node has yielded"),
            (LATE_RECLAIM_DELAY, LATE_RECLAIM_INTERVAL, "two nodes that stay apart keep announcing in turn"),
        ];
        for (shorter, longer, consequence) in order {
            assert!(shorter < longer, "{shorter:?} is not below {longer:?}: {consequence}");
        }
    }
}
