//! The takeover delay: an agent learns of a failure only when it has lasted that long.
//!
//! A node that pauses, as a virtual machine does in a live migration, looks like a dead one. This filter withholds the
//! three signs of that: a silent peer, a member that vanishes without notice, and the lost carrier of an own link. The
//! election reads the filtered state, so it needs no rule for pauses. Pure: time is a parameter.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::liveness::detector::{PeerState, PeerStates, ProbeTarget};
use crate::liveness::members::LiveMembers;
use crate::vips::kernel::Link;

#[derive(Debug, Default)]
pub(crate) struct PauseFilter {
    delay: Duration,
    /// Targets that the failure detector reports as silent.
    silent: Failures<ProbeTarget>,
    /// Members that the gossip has lost.
    vanished: Failures<String>,
    without_carrier: Failures<u32>,
    /// The links that were usable in the last filtered snapshot.
    usable_links: BTreeSet<u32>,
}

/// Present failures of one kind.
#[derive(Debug)]
struct Failures<K> {
    started_at: BTreeMap<K, Duration>,
    /// The failures whose delay is still running, each with the time at which its delay ends.
    withheld: BTreeMap<K, Duration>,
}

impl<K> Default for Failures<K> {
    fn default() -> Self {
        Self {
            started_at: BTreeMap::new(),
            withheld: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> Failures<K> {
    /// Replaces the failures. One that ends and begins again gets the whole delay anew.
    fn update(&mut self, now: Duration, delay: Duration, present: impl Iterator<Item = K>) {
        let with_start = |key| {
            let started_at = self.started_at.get(&key).copied().unwrap_or(now);
            (key, started_at)
        };
        self.started_at = present.map(with_start).collect();

        let young = self.started_at.iter().filter(|(_, at)| now < **at + delay);
        self.withheld = young.map(|(key, at)| (key.clone(), *at + delay)).collect();
    }
}

impl PauseFilter {
    /// A delay of zero withholds nothing.
    pub(crate) fn new(delay: Duration) -> Self {
        Self {
            delay,
            ..Self::default()
        }
    }

    /// Gives targets that have just fallen silent their state in `previous`, the last result of this function.
    pub(crate) fn filter_states(&mut self, now: Duration, previous: &PeerStates, states: &mut PeerStates) {
        let silent = states.iter().filter(|(_, state)| **state == PeerState::Silent);
        let silent = silent.map(|(target, _)| target.clone());
        self.silent.update(now, self.delay, silent);

        for target in self.silent.withheld.keys() {
            let state = previous.get(target).copied().unwrap_or(PeerState::Unknown);
            states.insert(target.clone(), state);
        }
    }

    /// Keeps members of `previous` that have just vanished, unless their agents have announced that they stop.
    pub(crate) fn filter_members(&mut self, now: Duration, previous: &LiveMembers, members: &mut LiveMembers) {
        let running = previous.values();
        let running = running.filter(|member| member.meta.takes_part() && !member.meta.keeps_addresses);
        let vanished = running.filter(|member| !members.contains_key(&member.name));
        let vanished = vanished.map(|member| member.name.clone());
        self.vanished.update(now, self.delay, vanished);

        let kept = self.vanished.withheld.keys().filter_map(|name| previous.get(name));
        members.extend(kept.map(|member| (member.name.clone(), member.clone())));
    }

    /// Marks links that have just lost their carrier as having one. A link that was set down is down at once.
    pub(crate) fn filter_links(&mut self, now: Duration, links: &mut [Link]) {
        let lost = links.iter().filter(|link| link.is_up && !link.has_carrier);
        let lost = lost.map(|link| link.index).filter(|it| self.usable_links.contains(it));
        self.without_carrier.update(now, self.delay, lost);

        for link in links.iter_mut() {
            link.has_carrier |= self.without_carrier.withheld.contains_key(&link.index);
        }
        let usable = links.iter().filter(|link| link.is_usable());
        self.usable_links = usable.map(|link| link.index).collect();
    }

    /// Whether a peer may be paused, or this node may be cut off for a moment. Unanswered requests prove nothing then.
    pub(crate) fn is_waiting_for_peer(&self) -> bool {
        !self.silent.withheld.is_empty() || !self.vanished.withheld.is_empty()
    }

    pub(crate) fn is_waiting_for_target(&self, target: &ProbeTarget) -> bool {
        self.silent.withheld.contains_key(target)
    }

    pub(crate) fn is_waiting_for_carrier(&self, link: u32) -> bool {
        self.without_carrier.withheld.contains_key(&link)
    }

    /// The first end of a delay after `now`.
    pub(crate) fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let peers = self.silent.withheld.values().chain(self.vanished.withheld.values());
        let ends = peers.chain(self.without_carrier.withheld.values());
        ends.copied().filter(|at| *at > now).min()
    }

    /// Undoes [`Self::filter_states`].
    pub(crate) fn unfiltered_states<'a>(&self, filtered: &'a PeerStates) -> Cow<'a, PeerStates> {
        let mut states = Cow::Borrowed(filtered);
        for target in self.silent.withheld.keys() {
            states.to_mut().insert(target.clone(), PeerState::Silent);
        }
        states
    }

    /// Undoes [`Self::filter_members`].
    pub(crate) fn unfiltered_members<'a>(&self, filtered: &'a LiveMembers) -> Cow<'a, LiveMembers> {
        let mut members = Cow::Borrowed(filtered);
        for name in self.vanished.withheld.keys() {
            members.to_mut().remove(name);
        }
        members
    }
}
