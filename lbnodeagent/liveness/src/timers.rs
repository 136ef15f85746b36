//! The timers that control when a node takes or releases a VIP. The test at the end of this file lists which timers
//! must be shorter than which, and why.

use std::time::Duration;

use decisions::placement::conflict::RETAINED_ADDRESS_SECONDS;
pub use decisions::placement::peer_state::HEARTBEAT_INTERVAL;

// ---- Detecting a failure -------------------------------------------------------------------------

/// How often a silent node is probed to detect its recovery.
pub(crate) const SILENT_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a reply from a peer's kernel stays valid, if the peer is probed continuously.
pub(crate) const KERNEL_ANSWER_TTL: Duration = Duration::from_secs(1);
/// If the failure detector has reported a node as silent for this long, but the node is still a gossip member, it is
/// treated as alive. The delay is needed because a node that can send but not receive also rejoins the gossip briefly.
pub(crate) const OVERRULE_DELAY: Duration = Duration::from_secs(5);

// ---- Nodes that have left the gossip -------------------------------------------------------------

/// How long a departed node remains a candidate without answering a probe. This must be longer than the failure
/// detector needs to produce a result.
pub(crate) const FIRST_PROBE_GRACE: Duration = Duration::from_secs(1);
/// How long a node keeps its VIPs if its agent is gone but its kernel still replies. A killed agent normally restarts
/// within seconds.
pub(crate) const AGENT_RESTART_GRACE: Duration = Duration::from_secs(30);
/// After an agent has stopped running for this long, its kernel yields the VIPs that peers announce, and lets peers find
/// out whether the agent has exited.
pub const YIELD_LEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces `AGENT_RESTART_GRACE` if the agent deliberately left its VIPs for the next agent. Those VIPs expire in the
/// kernel slightly earlier, which the probes detect.
pub(crate) const AGENT_REPLACEMENT_GRACE: Duration = Duration::from_secs(RETAINED_ADDRESS_SECONDS as u64 + 10);
/// How long a node is remembered after it has left the gossip. It is kept for longer if its agent still answers the
/// failure detector. Gossip uses only one address per node, so the node may still be reachable in the other IP family.
pub(crate) const DEPARTED_RETENTION: Duration = Duration::from_mins(10);

// ---- Taking and releasing a VIP ------------------------------------------------------------------

/// Before a takeover, this node probes other hosts to check that its own link works. These are the timeouts for the two
/// attempts.
pub const ANSWER_TIMEOUTS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(60)];
/// How long a takeover is delayed if the link check had only one or two hosts to probe, and none replied. Two hosts can
/// really fail together, for example a node and a router on the same hypervisor.
pub const DOUBLE_FAILURE_DELAY: Duration = Duration::from_secs(1);
/// How long a node keeps a VIP after another node has won it, or after it has announced its own shutdown. The new owner
/// adds and announces the VIP during this time, so a planned move loses no packets.
pub const HANDOVER_DELAY: Duration = Duration::from_millis(500);
/// How long a node keeps telling a recovered owner that it took over the owner's VIPs. This is longer than
/// `HANDOVER_DELAY`, so that the owner reannounces the VIPs for as long as both nodes have them.
pub(crate) const TAKEOVER_NOTICE_PERIOD: Duration = Duration::from_millis(1500);
/// How long a node must be isolated before it gives up VIPs to other hosts. Its standbys take over in under a second,
/// but this timeout must outlast the restart of an API server or a switch. Otherwise all nodes could drop their VIPs at
/// once.
pub(crate) const ISOLATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node waits before reannouncing its VIPs, after one of them was announced by a node that left the gossip
/// cluster long ago. The departed node can take this long to notice that it is isolated, and to release the VIPs.
pub const LATE_RECLAIM_DELAY: Duration = Duration::from_secs(10);
/// The minimum time between the reannouncements that follow `LATE_RECLAIM_DELAY`. In a lasting partition, it keeps two
/// nodes from announcing a VIP more often than they would anyway.
pub const LATE_RECLAIM_INTERVAL: Duration = Duration::from_mins(2);
/// How often an isolated node probes the API server, and checks whether other hosts answer for its VIPs.
pub const ISOLATION_PROBE_INTERVAL: Duration = Duration::from_secs(5);

// ---- Starting and returning ----------------------------------------------------------------------

/// After a starting node has announced itself, it waits this long for other nodes that are starting at the same time.
pub const JOIN_DELAY: Duration = Duration::from_millis(300);
/// How long a starting agent waits to find other members before it assumes that it is alone.
pub const MEMBER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// If its node has yielded VIPs, a starting agent ignores probes for at most this long. Otherwise, peers would take its
/// remaining VIPs too while it waits for the API server.
pub const YIELDED_START_TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after it joins the elections, a node counts other starting nodes as candidates. This is longer than a
/// configuration change takes to reach all nodes.
pub const NEWCOMER_PERIOD: Duration = Duration::from_secs(5);
/// After a link has returned, the failure detector needs up to this long to find the peers again.
pub const MAX_RECOVERY_DELAY: Duration = Duration::from_millis(1500);
/// After a returning node has found its first peer, it waits this long for the rest. It learns about all members from
/// that peer, but in several messages. Without this wait, it would take the VIPs of members that it hasn't heard of
/// yet.
pub(crate) const MEMBER_DISCOVERY_DELAY: Duration = Duration::from_millis(300);
/// How long a link must be up before it carries VIPs. This allows for one ARP retry and a few rounds of gossip.
pub(crate) const MIN_HOLD_DOWN: Duration = Duration::from_millis(1500);
/// After a link recovers, this node keeps VIPs off it until it has found other members, but for no longer than this.
pub(crate) const MAX_HOLD_DOWN: Duration = Duration::from_secs(4);
/// An upper bound on the time that gossip needs to tell the other members that this node has lost a subnet.
pub(crate) const LOSS_PROPAGATION_TIME: Duration = Duration::from_secs(10);

// ---- Lists of held VIPs, for `preempt: false` ----------------------------------------------------

/// How often an unanswered request for a peer's VIP list is repeated.
pub(crate) const LIST_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum time between routine requests for a peer's VIP list, while no list changes.
pub(crate) const LIST_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a returning node waits for a peer that shows no sign of life. This allows for ARP retries, which take one
/// second each. The timeout ends just after a request is repeated, so a link is unlikely to recover between the last
/// request and the timeout.
pub(crate) const ABSENT_PEER_TIMEOUT: Duration = Duration::from_millis(2030);
/// How long to wait for a running peer to report its VIPs, in addition to the takeover delay. After that, both nodes
/// fall back to the default hash-based election.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// After a node starts or regains a subnet, it waits this long before it takes VIPs whose holders may be recovering at
/// the same time.
pub(crate) const RETURN_GRACE: Duration = Duration::from_secs(5);
/// How long a node that may be cut off waits before it repeats a takeover announcement. It has to ask its peers first,
/// and it can't take over other VIPs while it waits for them. This delay lets the current failover finish first.
pub const REPEAT_DELAY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ownership_timers_keep_their_required_order() {
        let link_check: Duration = ANSWER_TIMEOUTS.iter().sum();
        let retained_lifetime = Duration::from_secs(RETAINED_ADDRESS_SECONDS.into());

        // Each row has a shorter time, a longer time, and what would go wrong if their order were reversed.
        #[rustfmt::skip]
        let order = [
            (HEARTBEAT_INTERVAL, FIRST_PROBE_GRACE, "a node that gossip wrongly declares dead loses its VIPs"),
            (KERNEL_ANSWER_TTL, AGENT_RESTART_GRACE, "a node that dies without its agent is never probed"),
            (FIRST_PROBE_GRACE, AGENT_RESTART_GRACE, "a killed agent gets no time to restart"),
            (MEMBER_WAIT_TIMEOUT + JOIN_DELAY, AGENT_RESTART_GRACE, "a restarted agent loses its VIPs while it joins"),
            (YIELD_LEASE_TIMEOUT, AGENT_RESTART_GRACE, "a peer takes a VIP that its owner does not yield yet"),
            (MEMBER_WAIT_TIMEOUT + JOIN_DELAY, YIELDED_START_TIMEOUT, "peers release VIPs before their owner takes them"),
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
