//! Discards dead members by replacing the memberlist instance with a new one that knows only the live members.
//!
//! memberlist 0.8.5 corrupts its index when it removes a member, and then panics on a later message, so it is
//! configured to never remove one. However, it keeps gossiping to dead members, so each message reaches fewer live
//! ones. The entries of dead and departed members (*tombstones*) also lengthen the timeouts, and enlarge the state that
//! nodes exchange.
//!
//! The new instance joins the old one in memory, and then takes over its sockets. Neither the agent nor the other nodes
//! see a change in membership.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use memberlist::proto::{MaybeResolvedAddress, Meta as RawMeta};
use smol_str::SmolStr;
use tokio::time::Instant;

use super::transport::ACTIVE_LIST_ADDRESS;
use super::{Gossip, GossipMemberlist, create_list};

/// How long the entries of dead and departed members are kept after the latest departure, so that delayed messages
/// can't bring a member back.
const TOMBSTONE_PERIOD: Duration = Duration::from_secs(30);
/// If there are more dead and departed members than this, and they outnumber the live members, the list is compacted
/// immediately.
const MAX_TOLERATED_TOMBSTONES: usize = 4;
/// A compaction sends one message per live member, so it is only worthwhile once there is at least one dead or departed
/// member per this many live members.
const MEMBERS_PER_TOMBSTONE: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Decides when to compact the list.
#[derive(Debug, Default)]
pub(super) struct CompactionSchedule {
    alive: usize,
    gone: usize,
    last_departure: Option<Instant>,
    last_attempt: Option<Instant>,
}

impl CompactionSchedule {
    /// Records how many members of the list are alive, and how many have died or left.
    pub(super) fn update(&mut self, now: Instant, alive: usize, gone: usize) {
        if gone > self.gone {
            self.last_departure = Some(now);
        }
        self.alive = alive;
        self.gone = gone;
    }

    pub(super) const fn record_attempt(&mut self, now: Instant) {
        self.last_attempt = Some(now);
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        let delay = if self.gone > self.alive.max(MAX_TOLERATED_TOMBSTONES) {
            Duration::ZERO
        } else if self.gone > 0 && self.gone * MEMBERS_PER_TOMBSTONE >= self.alive {
            TOMBSTONE_PERIOD
        } else {
            return None;
        };
        let retry_at = self.last_attempt.map(|attempt| attempt + RETRY_DELAY);
        Some(self.last_departure? + delay).max(retry_at)
    }
}

impl Gossip {
    /// Replaces the memberlist instance with a compacted one. Does nothing if the instance is in use, or if the new one
    /// wouldn't have exactly the same live members.
    pub(super) async fn compact(&self) {
        let Ok(mut list) = self.list.try_write() else { return };
        let Ok((mut other, inbox)) = create_list(&self.sockets, &self.local).await else {
            return;
        };

        // The new instance may lack suspected members, because a join skips them as well as dead ones. A later attempt
        // will succeed, because a suspicion is resolved within seconds.
        let joined = other.join(MaybeResolvedAddress::resolved(ACTIVE_LIST_ADDRESS)).await;
        if joined.is_ok() && live_states(&other).await == live_states(&list).await {
            self.sockets.deliver_to(inbox);
            std::mem::swap(&mut *list, &mut other);
            tracing::debug!("removed the members that have gone from the list");
        }
        let _ = other.shutdown().await;
    }
}

async fn live_states(list: &GossipMemberlist) -> BTreeMap<SmolStr, (SocketAddr, RawMeta)> {
    let members = list.online_members().await;
    members
        .iter()
        .map(|node| (node.id().clone(), (*node.address(), node.meta().clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_compacted_the_sooner_the_more_members_have_gone() {
        let now = Instant::now();
        for (alive, gone, delay) in [
            (3, 0, None),
            (1000, 249, None),
            (1000, 250, Some(TOMBSTONE_PERIOD)),
            (2, 1, Some(TOMBSTONE_PERIOD)),
            (1, 4, Some(TOMBSTONE_PERIOD)),
            (3, 5, Some(Duration::ZERO)),
            (100, 101, Some(Duration::ZERO)),
        ] {
            let mut schedule = CompactionSchedule::default();
            schedule.update(now, alive, gone);
            assert_eq!(
                schedule.due_at(),
                delay.map(|delay| now + delay),
                "{alive} alive, {gone} gone"
            );
        }
    }

    #[test]
    fn compaction_waits_after_a_death_and_after_an_attempt() {
        let start = Instant::now();
        let second_death = start + TOMBSTONE_PERIOD / 2;
        let mut schedule = CompactionSchedule::default();
        schedule.update(start, 3, 1);
        schedule.update(second_death, 2, 2);
        schedule.update(start + TOMBSTONE_PERIOD, 3, 1);

        let due_at = second_death + TOMBSTONE_PERIOD;
        assert_eq!(schedule.due_at(), Some(due_at));
        schedule.record_attempt(due_at);
        assert_eq!(schedule.due_at(), Some(due_at + RETRY_DELAY));
        schedule.update(due_at, 3, 0);
        assert_eq!(schedule.due_at(), None);
    }
}
