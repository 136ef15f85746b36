//! Address conflict detection. This module decides when to probe a VIP with ARP or NDP, and interprets the replies. A
//! conflict exists if a *foreign host*, meaning a host outside the cluster, uses the VIP.
//!
//! A VIP is probed before it is first announced anywhere in the cluster. If its Service's status shows that it is
//! already announced, a new owner doesn't wait for a probe. The status can lag, so a node that replaces a failed owner
//! doesn't wait either, and probes after announcing.
//!
//! If a foreign host uses a VIP that isn't announced yet, the VIP is *blocked*. Its owner reports the host in the
//! node's LBNode and repeats the probe periodically. If the VIP was only just assigned, the allocator gives the Service
//! another address.
//!
//! A host *claims* an address by sending an ARP or NDP packet that presents the address as its own. If a foreign host
//! claims a VIP that is already announced, the owner reports the conflict and *defends* the VIP by announcing it again.
//!
//! There are also two kinds of routine probe, which are rate limited. A *recheck* probes a VIP that is already
//! announced. A *preprobe* checks a free pool address in advance, so that the Service that gets the address doesn't
//! have to wait.
//!
//! This module does no I/O, and takes the time as a parameter.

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

/// How often a VIP is probed while a foreign host is using it. This is also the minimum time between two announcements
/// that defend a VIP against another host (`DEFEND_INTERVAL` in RFC 5227).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// Delay before the first probe of a VIP that this node announced without probing, as after a takeover or an agent
/// restart. The delay gives a takeover time to finish.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(5);
/// Time between probes of an announced address.
const RECHECK_INTERVAL: Duration = Duration::from_mins(10);

/// Interval between preprobes, which check a free address before any Service gets it.
const PREPROBE_INTERVAL: Duration = Duration::from_mins(2);
/// How long a conflict lasts after a foreign host last claimed the VIP, if that host doesn't reply to probes.
const FOREIGN_CLAIM_TTL: Duration = Duration::from_mins(1);
/// How long the result of probing a free pool address stays valid.
const PREPROBE_RESULT_TTL: Duration = Duration::from_mins(3);

/// When an agent stops and leaves its VIPs on the node for the next agent, they expire after this many seconds.
pub const RETAINED_ADDRESS_SECONDS: u32 = 15 * 60;
/// How long a node without an agent may keep replying for a VIP before the VIP's owner reports an event. A normal agent
/// restart takes less time.
const RETAINED_REPORT_DELAY: Duration = Duration::from_secs(10);

/// Minimum time between probe batches, so that a thousand new Services cause only a few batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

/// Number of frames that one probe sends.
const PROBE_FRAMES: u32 = 3;

/// Result of probing an address on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// No host replied.
    Free,
    /// A foreign host with this MAC address has the address.
    Taken(Mac),
}

/// Schedules conflict probes for the VIPs that this node owns, and stores their results. A result is dropped when
/// another node becomes the owner, so each new owner probes again.
#[derive(Debug, Default)]
pub struct ConflictDetector {
    /// The VIPs that this node owns, keyed by address and link index.
    owned: BTreeMap<(IpAddr, u32), ProbeState>,
    /// The free pool addresses that will be assigned next, keyed by address and link index.
    upcoming: BTreeMap<(IpAddr, u32), ProbeState>,
    /// Announced VIPs that are due to be probed again but are held back by the rate limiter, `pace`. Each IP family has
    /// its own queue, ordered by due time.
    overdue: BTreeMap<Family, BTreeSet<(Uptime, LinkAddress)>>,
    /// When the last batch of probes was sent. Routine probes of announced VIPs and of free addresses don't count.
    last_batch_at: Option<Uptime>,
    blocked_slots: ProbeSlots,
    /// Rate limiter for routine probes. Delaying those probes is harmless, because no VIP is waiting for their results.
    pub pace: RoutinePace,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProbeState {
    result: Option<ProbeResult>,
    probed_at: Uptime,
    /// The time slot reserved for the next probe, if a foreign host is blocking the announcement.
    slot: Option<Uptime>,
    is_probing: bool,
    confidence: ProbeConfidence,
    /// When another host last claimed the address in an unsolicited packet. `claim_checked_at` is the last time that a
    /// claim triggered a probe.
    claimed_at: Option<Uptime>,
    claim_checked_at: Option<Uptime>,
    /// Set if a node without an agent still replies for the address. Holds that node's MAC address and the time of its
    /// first reply. See [`ConflictDetector::record_retained`].
    retained_by: Option<(Mac, Uptime)>,
}

/// Reliability of a probe result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ProbeConfidence {
    /// The address was probed when this node was about to announce it.
    #[default]
    Confirmed,
    /// The address was last probed while it was still unassigned, or it was taken over from a failed node. It is
    /// announced immediately and probed afterwards.
    Provisional,
    /// The address was announced provisionally, and the probe that followed found another host using it. The address
    /// must be withdrawn.
    Refuted,
}

impl ConflictDetector {
    /// The latest result for an address on a link, or `None` until a probe has finished.
    pub fn result_for(&self, link: u32, ip: IpAddr) -> Option<ProbeResult> {
        let state = self.owned.get(&(ip, link)).or_else(|| self.upcoming.get(&(ip, link)));
        state.and_then(|state| state.result)
    }

    /// Returns the MAC address of the foreign host that is using an address on a link, if a probe has found one.
    pub fn foreign_host(&self, (link, ip): LinkAddress) -> Option<Mac> {
        match self.result_for(link, ip)? {
            ProbeResult::Taken(mac) => Some(mac),
            ProbeResult::Free => None,
        }
    }

    /// Returns the foreign host's MAC address if a VIP was announced provisionally and then turned out to be taken.
    pub(crate) fn late_conflict_mac(&self, link: u32, ip: IpAddr) -> Option<Mac> {
        let is_refuted = self.owned.get(&(ip, link))?.confidence == ProbeConfidence::Refuted;
        is_refuted.then(|| self.foreign_host((link, ip)))?
    }

    /// Allows a VIP to be announced before it is probed. It is withdrawn again if the probe finds another host.
    pub fn assume_free(&mut self, (link, ip): LinkAddress) {
        let early = self.upcoming.remove(&(ip, link));
        let state = self.owned.entry((ip, link)).or_insert(early.unwrap_or_default());
        state.result = Some(ProbeResult::Free);
        state.confidence = ProbeConfidence::Provisional;
    }

    /// Records that another cluster node replied to a probe for a VIP. That node's agent may have left the VIP behind
    /// when it stopped. This node doesn't announce the VIP yet, and probes it again. The reply isn't treated as a
    /// conflict, because a conflict could make the allocator change the Service's address.
    ///
    /// Returns false if the VIP isn't tracked, or if the other node has been replying for longer than
    /// [`RETAINED_ADDRESS_SECONDS`], by which time a leftover VIP would have expired.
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

    /// Returns the MAC address of a node without an agent, if it has blocked this VIP for long enough to be reported.
    pub fn retaining_node(&self, (link, ip): LinkAddress) -> Option<Mac> {
        let state = self.owned.get(&(ip, link))?;
        let (mac, since) = state.retained_by?;
        (state.probed_at >= since + RETAINED_REPORT_DELAY).then_some(mac)
    }

    /// Discards outdated probe results for free pool addresses.
    pub fn expire(&mut self, now: Uptime) {
        for state in self.upcoming.values_mut() {
            if now.saturating_duration_since(state.probed_at) >= PREPROBE_RESULT_TTL {
                state.result = None;
            }
        }
    }

    /// Returns the free addresses in `upcoming` that must be probed now, and the time until the next probe is due.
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
        // The address that has been due for longest goes first.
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

    /// Time until the next probe batch may be sent.
    fn batch_delay(&self, now: Uptime) -> Duration {
        self.last_batch_at.map_or(Duration::ZERO, |sent_at| {
            (sent_at + BATCH_INTERVAL).saturating_duration_since(now)
        })
    }

    /// Returns two lists: the VIPs to probe now, and (VIP, delay) pairs to reconcile later. Both lists can include VIPs
    /// outside `scope`.
    ///
    /// `owned` contains the VIPs in `scope` whose election this node has won. Those that are also in `pending` can't be
    /// announced until a probe finds them free. The rest are already announced. The rate limiter, `pace`, delays
    /// routine probes of announced VIPs, but never probes of pending VIPs.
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

    /// Starts the overdue probes of announced VIPs, oldest first, as fast as each IP family's rate limit allows. Only
    /// the first VIP left in each queue needs a timer.
    fn take_overdue(&mut self, now: Uptime, due: &mut Vec<LinkAddress>, waits: &mut Vec<(IpAddr, Duration)>) {
        for queue in self.overdue.values_mut() {
            while let Some(&(_, (link, ip))) = queue.first() {
                // Skip the VIP if another host's claim has already triggered a probe while the VIP was queued.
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

    /// Forgets each VIP in `scope` that this node no longer owns, unless the VIP is still being probed.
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

    /// Records that another host has claimed a VIP that this node announces. Returns true if the caller should now
    /// check whether that host is a cluster node.
    ///
    /// A VIP is checked and defended at most once per `DEFEND_INTERVAL` (RFC 5227 section 2.4 (c)), so that two hosts
    /// can't flood the link.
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

    /// Records the results of a probe batch. `probed` lists every address in the batch. `taken` maps each address that
    /// is in use to the MAC address of the foreign host that replied.
    pub fn record_results(&mut self, now: Uptime, probed: &[LinkAddress], taken: &BTreeMap<IpAddr, Mac>) {
        for &(link, ip) in probed {
            let key = (ip, link);
            let before = self.owned.get(&key).copied().unwrap_or_default();
            let is_recent = |time| now.saturating_duration_since(time) < FOREIGN_CLAIM_TTL;
            let is_still_claimed = before.claimed_at.is_some_and(is_recent);
            let result = match (taken.get(&ip), before.result) {
                (Some(mac), _) => ProbeResult::Taken(*mac),
                // The host ignores probes, but has claimed the address recently.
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
