//! Implements the takeover delay, by hiding each failure from the agent until it has lasted that long.
//!
//! A paused node, such as a virtual machine during a live migration, looks like a dead one. This filter hides the three
//! symptoms of a pause: a silent peer, a member that disappears without notice, and a local link that loses its
//! carrier. Elections only see the filtered state, so they need no special rules for pauses. This module doesn't read a
//! clock: callers pass in the time.
//!
//! Outages in quick succession share one delay, because a flapping link would otherwise never fail over: see
//! `OutageSeries`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use decisions::Uptime;
use linux::kernel::Link;

use crate::detector::{PeerState, PeerStates, ProbeTarget};
use crate::gossip::LiveMembers;

/// The default takeover delay where a failover resets all connections. It outlasts the pause of a typical VM snapshot or
/// live migration.
pub const DELAY_WITHOUT_FLOW_QUERIES: Duration = Duration::from_secs(2);
/// How many outages in quick succession get a full takeover delay of their own. This is two because a virtual machine
/// pauses once when a snapshot is taken, and again when it is deleted.
const MAX_PAUSES_IN_SERIES: u32 = 2;
/// An outage is remembered for this multiple of its duration, but no longer than the takeover delay. Occasional brief
/// stalls therefore don't count as flapping.
const OUTAGE_MEMORY_FACTOR: u32 = 10;
/// The minimum time to remember an outage, unless the takeover delay is shorter. The failure detector adapts its
/// timeout to a flapping link, so it reports outages as shorter than they are, and misses some.
const MIN_OUTAGE_MEMORY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct TakeoverDelay {
    delay: Duration,
    /// Targets that the failure detector reports as silent.
    silent: Failures<ProbeTarget>,
    /// Members that have disappeared from the gossip without notice.
    vanished: Failures<String>,
    without_carrier: Failures<u32>,
    /// The links that were usable in the last filtered snapshot.
    usable_links: BTreeSet<u32>,
}

/// The current and recent failures of one kind.
#[derive(Debug)]
struct Failures<K> {
    series: BTreeMap<K, OutageSeries>,
    /// The failures that are still hidden, each with the time at which its delay ends.
    withheld: BTreeMap<K, Uptime>,
}

impl<K> Default for Failures<K> {
    fn default() -> Self {
        Self {
            series: BTreeMap::new(),
            withheld: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> Failures<K> {
    /// Records which failures currently exist, and recomputes which of them are hidden.
    fn update(&mut self, now: Uptime, delay: Duration, present: impl Iterator<Item = K>) {
        let present: BTreeSet<K> = present.collect();
        self.series.retain(|key, series| {
            if !present.contains(key) {
                series.record_up(now, delay);
            }
            series.down_since.is_some() || now < series.remembered_until
        });

        self.withheld.clear();
        for key in present {
            let series = self.series.entry(key.clone()).or_insert_with(|| OutageSeries::new(now));
            let delay_end = series.record_down(now, delay);
            if now < delay_end {
                self.withheld.insert(key, delay_end);
            }
        }
    }

    fn is_present(&self, key: &K) -> bool {
        self.series.get(key).is_some_and(|series| series.down_since.is_some())
    }
}

/// A run of outages of one peer or link. An outage joins the series if it begins while an earlier one is still
/// remembered.
#[derive(Debug)]
struct OutageSeries {
    started_at: Uptime,
    /// The start of the current outage.
    down_since: Option<Uptime>,
    /// How many more outages get a full takeover delay of their own, including the current one. After that, the delay
    /// is measured from `started_at`.
    pauses_left: u32,
    remembered_until: Uptime,
}

impl OutageSeries {
    const fn new(now: Uptime) -> Self {
        Self {
            started_at: now,
            down_since: None,
            pauses_left: MAX_PAUSES_IN_SERIES,
            remembered_until: now,
        }
    }

    /// Records that an outage is in progress, and returns when its delay ends.
    fn record_down(&mut self, now: Uptime, delay: Duration) -> Uptime {
        let down_since = *self.down_since.get_or_insert(now);
        self.delay_end(down_since, delay)
    }

    fn delay_end(&self, down_since: Uptime, delay: Duration) -> Uptime {
        let is_flapping = self.pauses_left == 0;
        let start = if is_flapping { self.started_at } else { down_since };
        start + delay
    }

    fn record_up(&mut self, now: Uptime, delay: Duration) {
        let Some(down_since) = self.down_since.take() else {
            return;
        };

        // If the outage caused a failover, later outages get no new delay until the peer or link has stayed up for a
        // whole takeover delay.
        if now >= self.delay_end(down_since, delay) {
            self.pauses_left = 0;
            self.remembered_until = now + delay;
            return;
        }

        self.pauses_left = self.pauses_left.saturating_sub(1);
        let length = now.saturating_duration_since(down_since);
        let memory = (length * OUTAGE_MEMORY_FACTOR).max(MIN_OUTAGE_MEMORY).min(delay);
        self.remembered_until = self.remembered_until.max(now + memory);
    }
}

impl TakeoverDelay {
    /// With a zero delay, the filter hides nothing.
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            ..Self::default()
        }
    }

    pub const fn delay(&self) -> Duration {
        self.delay
    }

    pub const fn set_delay(&mut self, delay: Duration) {
        self.delay = delay;
    }

    /// Hides targets that have recently gone silent, by restoring their state from `previous`. Pass the last filtered
    /// states as `previous`.
    pub fn filter_states(&mut self, now: Uptime, previous: &PeerStates, states: &mut PeerStates) {
        let silent = states
            .iter()
            .filter(|(_, state)| **state == PeerState::Silent)
            .map(|(target, _)| target.clone());
        self.silent.update(now, self.delay, silent);

        for target in self.silent.withheld.keys() {
            let state = previous.get(target).copied().unwrap_or(PeerState::Unknown);
            states.insert(target.clone(), state);
        }
    }

    /// Adds back the members of `previous` that have recently disappeared, unless their agents announced that they were
    /// stopping.
    pub fn filter_members(&mut self, now: Uptime, previous: &LiveMembers, members: &mut LiveMembers) {
        let running = previous
            .values()
            .filter(|member| member.meta.takes_part() && !member.meta.keeps_addresses);
        let vanished = running.filter(|member| !members.contains_key(&member.name));
        let vanished = vanished.map(|member| member.name.clone());
        self.vanished.update(now, self.delay, vanished);

        let kept = self.vanished.withheld.keys().filter_map(|name| previous.get(name));
        members.extend(kept.map(|member| (member.name.clone(), member.clone())));
    }

    /// Returns the links that have recently lost their carrier, but still count as having one. A link that is
    /// administratively down isn't hidden.
    pub fn filter_links(&mut self, now: Uptime, links: &[Link]) -> BTreeSet<u32> {
        let lost = links.iter().filter(|link| link.is_up && !link.has_carrier);
        let was_usable = |index: &u32| self.usable_links.contains(index) || self.without_carrier.is_present(index);
        let lost: Vec<u32> = lost.map(|link| link.index).filter(was_usable).collect();
        self.without_carrier.update(now, self.delay, lost.into_iter());

        let paused: BTreeSet<u32> = self.without_carrier.withheld.keys().copied().collect();
        let running = links.iter().filter(|link| link.is_running());
        self.usable_links = running.map(|link| link.index).chain(paused.iter().copied()).collect();
        paused
    }

    /// Whether a peer's failure is currently hidden. The peer may be paused, or this node may be briefly cut off, so
    /// unanswered requests prove nothing during this time.
    pub fn is_waiting_for_peer(&self) -> bool {
        !self.silent.withheld.is_empty() || !self.vanished.withheld.is_empty()
    }

    pub fn is_waiting_for_target(&self, target: &ProbeTarget) -> bool {
        self.silent.withheld.contains_key(target)
    }

    pub fn is_waiting_for_carrier(&self, link: u32) -> bool {
        self.without_carrier.withheld.contains_key(&link)
    }

    /// Returns the next time after `now` at which a hidden failure becomes visible.
    pub fn next_deadline(&self, now: Uptime) -> Option<Uptime> {
        self.silent
            .withheld
            .values()
            .chain(self.vanished.withheld.values())
            .chain(self.without_carrier.withheld.values())
            .copied()
            .filter(|at| *at > now)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds in which a filter with a 10 s delay reports a link as down. `outages` are ranges of seconds.
    fn reported_down(outages: &[(u64, u64)]) -> Vec<u64> {
        let mut filter = TakeoverDelay::new(Duration::from_secs(10));
        let is_down = |second: &u64| {
            let links = [Link {
                is_up: true,
                has_carrier: !outages.iter().any(|(from, until)| (from..until).contains(&second)),
                ..Link::default()
            }];
            let paused = filter.filter_links(Uptime::from_secs(*second), &links);
            !links[0].has_carrier && paused.is_empty()
        };
        (0..60).filter(is_down).collect()
    }

    #[test]
    fn flaps_share_one_delay_until_the_link_is_stable() {
        assert_eq!(
            reported_down(&[(1, 3), (5, 7), (9, 13), (20, 21), (31, 40)]),
            [11, 12, 20]
        );
    }

    #[test]
    fn outage_soon_after_a_failover_gets_no_delay() {
        assert_eq!(
            reported_down(&[(1, 30), (33, 35)]),
            (11..30).chain(33..35).collect::<Vec<_>>()
        );
    }
}
