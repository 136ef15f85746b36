//! Addresses that hosts outside the cluster have: when to probe for them, and what the answers mean.
//!
//! An address is probed before its first announcement in the cluster. The Service's record shows whether it is
//! announced now, and a takeover of such an address waits for no probe. Neither does a failover: the record may lag, so
//! the address is probed after its announcement. An address that a foreign host has is not announced: the owner reports
//! the host in its LBNode and probes again from time to time, and the allocator replaces a new address. If a foreign
//! host claims an announced address, the node defends it and reports the conflict. This module is pure: the caller
//! passes the time.

mod probe_slots;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use self::probe_slots::ProbeSlots;
use crate::Uptime;
use crate::placement::neighbor::frame::Mac;
use crate::placement::neighbor::{RoutinePace, RoutineSender};
use crate::placement::reconcile_scope::{LinkAddress, ReconcileScope};

/// Time between probes of an address that a foreign host has. It is also the least time between two defenses of an
/// announced address (`DEFEND_INTERVAL` of RFC 5227).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// Delay before the first probe of an address that was taken over or adopted. A takeover is done by then.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(5);
/// Time between probes of an announced address.
const RECHECK_INTERVAL: Duration = Duration::from_mins(10);

/// Time between probes of an address that a Service may get next.
const PREPROBE_INTERVAL: Duration = Duration::from_mins(2);
/// How long a claim of a foreign host counts though the host does not answer probes.
const FOREIGN_CLAIM_TTL: Duration = Duration::from_mins(1);
/// How long the result for an address that no Service has is valid.
const PREPROBE_RESULT_TTL: Duration = Duration::from_mins(3);

/// Lifetime of the addresses that a stopping agent leaves on its node for the next one.
pub const RETAINED_ADDRESS_SECONDS: u32 = 15 * 60;
/// How long a node without an agent may answer for an address before users get an event. Agents restart sooner.
const RETAINED_REPORT_DELAY: Duration = Duration::from_secs(10);

/// Least time between two batches of probes, so that a thousand new Services cause a few batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The frames of one probe.
const PROBE_FRAMES: u32 = 3;

/// Result of probing an address on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// Nobody answered.
    Free,
    /// A foreign host has it.
    Taken(Mac),
}

/// Probe results for the addresses that this node would announce. A result is dropped when another node becomes the
/// owner, so each new owner probes again.
#[derive(Debug, Default)]
pub struct ConflictDetector {
    /// By address and link.
    owned: BTreeMap<(IpAddr, u32), ProbeState>,
    /// The same for addresses that no Service has yet.
    upcoming: BTreeMap<(IpAddr, u32), ProbeState>,
    /// Announced addresses that wait for a turn, by the time at which their probe was due.
    overdue: BTreeMap<Family, BTreeSet<(Uptime, LinkAddress)>>,
    /// When the last batch of probes for which announcements wait was sent.
    last_batch_at: Option<Uptime>,
    blocked_slots: ProbeSlots,
    /// Paces the probes for which no announcement waits.
    pub pace: RoutinePace,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProbeState {
    result: Option<ProbeResult>,
    probed_at: Uptime,
    /// The time of the next probe, if a foreign host keeps the address from being announced.
    slot: Option<Uptime>,
    is_probing: bool,
    confidence: ProbeConfidence,
    /// When a host last claimed it unsolicited, and when that last caused a probe.
    claimed_at: Option<Uptime>,
    claim_checked_at: Option<Uptime>,
    /// The node without an agent that answers for it, and since when: see [`ConflictDetector::record_retained`].
    retained_by: Option<(Mac, Uptime)>,
}

/// Reliability of a probe result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ProbeConfidence {
    /// Probed when this node was about to announce it.
    #[default]
    Confirmed,
    /// Probed before a Service had the address, or taken over from a failed node: it is announced at once, and probed
    /// afterwards.
    Provisional,
    /// The second probe found a host: the address should not have been announced.
    Refuted,
}

impl ConflictDetector {
    /// The result for an address on a link; `None` before the first probe ends.
    pub fn result_for(&self, link: u32, ip: IpAddr) -> Option<ProbeResult> {
        let state = self.owned.get(&(ip, link)).or_else(|| self.upcoming.get(&(ip, link)));
        state.and_then(|state| state.result)
    }

    /// The foreign host that has an address on a link.
    pub fn foreign_host(&self, (link, ip): LinkAddress) -> Option<Mac> {
        match self.result_for(link, ip)? {
            ProbeResult::Taken(mac) => Some(mac),
            ProbeResult::Free => None,
        }
    }

    /// The host that has an address which was announced because an earlier probe found it free.
    pub(crate) fn late_conflict_mac(&self, link: u32, ip: IpAddr) -> Option<Mac> {
        let is_refuted = self.owned.get(&(ip, link))?.confidence == ProbeConfidence::Refuted;
        is_refuted.then(|| self.foreign_host((link, ip)))?
    }

    /// Lets an address be announced before its probe. It is withdrawn again if that finds a host.
    pub fn assume_free(&mut self, (link, ip): LinkAddress) {
        let early = self.upcoming.remove(&(ip, link));
        let state = self.owned.entry((ip, link)).or_insert(early.unwrap_or_default());
        state.result = Some(ProbeResult::Free);
        state.confidence = ProbeConfidence::Provisional;
    }

    /// Records that a node answers for an address which its stopped agent may have left there. The address is not
    /// announced, but probed again. It is no conflict yet, because the Service would lose it.
    ///
    /// Returns false if the node has answered for longer than such addresses last.
    pub fn record_retained(&mut self, now: Uptime, (link, ip): LinkAddress, mac: Mac) -> bool {
        let Some(state) = self.owned.get_mut(&(ip, link)) else {
            return false;
        };
        let since = state.retained_by.map_or(now, |(_, since)| since);
        state.retained_by = Some((mac, since));
        if now.saturating_duration_since(since).as_secs() > RETAINED_ADDRESS_SECONDS.into() {
            return false;
        }

        state.result = None;
        state.probed_at = now;
        state.is_probing = false;
        true
    }

    /// The node without an agent that has kept an address from being announced for some time.
    pub fn retaining_node(&self, (link, ip): LinkAddress) -> Option<Mac> {
        let state = self.owned.get(&(ip, link))?;
        let (mac, since) = state.retained_by?;
        (state.probed_at >= since + RETAINED_REPORT_DELAY).then_some(mac)
    }

    /// Drops outdated results for addresses that no Service has.
    pub fn expire(&mut self, now: Uptime) {
        for state in self.upcoming.values_mut() {
            if now.saturating_duration_since(state.probed_at) >= PREPROBE_RESULT_TTL {
                state.result = None;
            }
        }
    }

    /// Returns the upcoming addresses that must be probed now, and the time until the next are due.
    pub fn due_preprobes(
        &mut self,
        now: Uptime,
        upcoming: &BTreeSet<LinkAddress>,
    ) -> (Vec<LinkAddress>, Option<Duration>) {
        self.upcoming
            .retain(|(ip, link), state| state.is_probing || upcoming.contains(&(*link, *ip)));

        let mut waiting = Vec::new();
        let is_unowned = |(link, ip): &&LinkAddress| !self.owned.contains_key(&(*ip, *link));
        for &(link, ip) in upcoming.iter().filter(is_unowned) {
            let state = self.upcoming.entry((ip, link)).or_insert(ProbeState {
                probed_at: now,
                ..ProbeState::default()
            });
            let interval = state.result.map_or(Duration::ZERO, |_| PREPROBE_INTERVAL);
            waiting.extend((!state.is_probing).then_some((state.probed_at + interval, (link, ip))));
        }
        // The longest wait goes first.
        waiting.sort_unstable();

        let mut due = Vec::new();
        let mut waits = Vec::new();
        for (due_at, (link, ip)) in waiting {
            let mut remaining = due_at.saturating_duration_since(now);
            if remaining.is_zero() {
                remaining = self.pace.take_turn(now, RoutineSender::Preprobes, ip, PROBE_FRAMES);
            }
            if remaining.is_zero() {
                self.upcoming.entry((ip, link)).or_default().is_probing = true;
                due.push((link, ip));
            } else {
                waits.push(remaining);
            }
        }
        (due, waits.into_iter().min())
    }

    /// How long the next batch must wait.
    fn batch_delay(&self, now: Uptime) -> Duration {
        self.last_batch_at.map_or(Duration::ZERO, |sent_at| {
            (sent_at + BATCH_INTERVAL).saturating_duration_since(now)
        })
    }

    /// Returns the addresses that must be probed now, and the addresses to plan again with the time until then. Both
    /// may be outside `scope`. This node would announce the `owned` addresses. Of these the `pending` ones wait for a
    /// result, and the others are announced already. Only their repeated probes need a turn.
    pub fn due_probes(
        &mut self,
        now: Uptime,
        scope: &ReconcileScope,
        owned: &BTreeSet<LinkAddress>,
        pending: &BTreeSet<LinkAddress>,
    ) -> (Vec<LinkAddress>, Vec<(IpAddr, Duration)>) {
        self.drop_unowned(scope, owned);
        for queue in self.overdue.values_mut() {
            queue.retain(|(_, (_, ip))| !scope.contains(*ip));
        }

        let delay = self.batch_delay(now);
        let mut due = Vec::new();
        let mut waits = Vec::new();

        for address in owned {
            let is_announced = !pending.contains(address);
            let key = (address.1, address.0);
            let state = self.owned.entry(key).or_insert_with(|| {
                let mut early = self.upcoming.remove(&key).unwrap_or_default();
                early.probed_at = now;
                early.confidence = match early.result {
                    Some(_) => ProbeConfidence::Provisional,
                    None => ProbeConfidence::Confirmed,
                };
                early
            });

            let wait = match state.result {
                Some(ProbeResult::Free) if state.confidence == ProbeConfidence::Provisional => Duration::ZERO,
                Some(ProbeResult::Free) if is_announced => RECHECK_INTERVAL,
                None if is_announced => FIRST_PROBE_DELAY,
                Some(_) => DEFEND_INTERVAL,
                None => Duration::ZERO,
            };

            if state.is_probing {
                continue;
            }

            let mut due_at = state.probed_at + wait;
            if !is_announced && !wait.is_zero() {
                due_at = *state
                    .slot
                    .get_or_insert_with(|| self.blocked_slots.reserve(now, due_at));
            }

            let is_routine = is_announced && !wait.is_zero();
            if is_routine && due_at <= now {
                let queue = self.overdue.entry(Family::of(address.1)).or_default();
                queue.insert((due_at, *address));
                continue;
            }

            let remaining = due_at.saturating_duration_since(now).max(delay);
            if remaining.is_zero() {
                state.is_probing = true;
                due.push(*address);
            } else {
                waits.push((address.1, remaining));
            }
        }

        if !due.is_empty() {
            self.last_batch_at = Some(now);
        }
        self.take_overdue(now, &mut due, &mut waits);
        (due, waits)
    }

    /// Gives the turn of each family to the address that has waited longest. Only the next one needs a timer.
    fn take_overdue(&mut self, now: Uptime, due: &mut Vec<LinkAddress>, waits: &mut Vec<(IpAddr, Duration)>) {
        for queue in self.overdue.values_mut() {
            while let Some(&(_, (link, ip))) = queue.first() {
                // A claim may have started its probe meanwhile.
                if let Some(state) = self.owned.get_mut(&(ip, link)).filter(|state| !state.is_probing) {
                    let wait = self.pace.take_turn(now, RoutineSender::Rechecks, ip, PROBE_FRAMES);
                    if !wait.is_zero() {
                        waits.push((ip, wait));
                        break;
                    }
                    state.is_probing = true;
                    due.push((link, ip));
                }
                queue.pop_first();
            }
        }
    }

    /// Drops the results for addresses that this node does not own.
    fn drop_unowned(&mut self, scope: &ReconcileScope, owned: &BTreeSet<LinkAddress>) {
        let is_obsolete =
            |(ip, link): &(IpAddr, u32), state: &mut ProbeState| !owned.contains(&(*link, *ip)) && !state.is_probing;
        match scope {
            ReconcileScope::All => self.owned.retain(|key, state| !is_obsolete(key, state)),
            ReconcileScope::Vips(vips) => {
                for vip in vips {
                    let on_all_links = (*vip, u32::MIN)..=(*vip, u32::MAX);
                    self.owned.extract_if(on_all_links, is_obsolete).for_each(drop);
                }
            }
        }
    }

    /// Records that a host claims an address that this node announces. Returns whether to check now if that host is a
    /// node. An address is checked and defended at most once in `DEFEND_INTERVAL` (RFC 5227 section 2.4 (c)), so that
    /// two hosts do not flood the link.
    pub fn record_foreign_claim(&mut self, now: Uptime, (link, ip): LinkAddress) -> bool {
        let Some(state) = self.owned.get_mut(&(ip, link)) else {
            return false;
        };

        state.claimed_at = Some(now);
        let is_recent = |time| now.saturating_duration_since(time) < DEFEND_INTERVAL;
        let is_due = !state.is_probing && !state.claim_checked_at.is_some_and(is_recent);
        if is_due {
            state.is_probing = true;
            state.claim_checked_at = Some(now);
        }
        is_due
    }

    /// Records the result of a batch: `taken` are those of the `probed` addresses that foreign hosts have.
    pub fn record_results(&mut self, now: Uptime, probed: &[LinkAddress], taken: &BTreeMap<IpAddr, Mac>) {
        for &(link, ip) in probed {
            let key = (ip, link);
            let before = self.owned.get(&key).copied().unwrap_or_default();
            let is_recent = |time| now.saturating_duration_since(time) < FOREIGN_CLAIM_TTL;
            let is_still_claimed = before.claimed_at.is_some_and(is_recent);
            let result = match (taken.get(&ip), before.result) {
                (Some(mac), _) => ProbeResult::Taken(*mac),
                // The host still claims the address, and answers no probe.
                (None, Some(ProbeResult::Taken(mac))) if is_still_claimed => ProbeResult::Taken(mac),
                (None, _) => ProbeResult::Free,
            };

            let state = ProbeState {
                result: Some(result),
                probed_at: now,
                slot: None,
                is_probing: false,
                confidence: match (before.confidence, result) {
                    (ProbeConfidence::Confirmed, _) | (_, ProbeResult::Free) => ProbeConfidence::Confirmed,
                    _ => ProbeConfidence::Refuted,
                },
                retained_by: before.retained_by.filter(|_| result != ProbeResult::Free),
                ..before
            };

            match self.upcoming.get_mut(&key) {
                Some(early) => *early = state,
                None => _ = self.owned.insert(key, state),
            }
        }
    }
}

#[cfg(test)]
mod budget_tests;
#[cfg(test)]
mod tests;
