//! The protocol that agents use to tell each other which VIPs they hold, without the API server. This module doesn't
//! read a clock: callers pass in the time.
//!
//! An agent sends a request with its VIP list to each reachable peer when the list changes, when the peer returns or
//! becomes partly unreachable, and periodically otherwise. It repeats the request until the peer replies with its own
//! list. An agent that tracks no peers sends no requests, but still replies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::holders::{HeldVips, HolderTable, ListStatus};
use ipnet::IpNet;

use crate::gossip::{HolderMessage, ListVersion};
use crate::timers::{
    ABSENT_PEER_TIMEOUT, LIST_POLL_INTERVAL, LIST_RETRY_INTERVAL, LIST_TIMEOUT, MAX_RECOVERY_DELAY, RETURN_GRACE,
};

/// The poll interval grows by this much per peer, which limits a node to ten polls per second in a large cluster.
const POLL_INTERVAL_PER_PEER: Duration = Duration::from_millis(100);
/// The epoch of a node that may be cut off. If two nodes hold the same VIP, the higher epoch wins. This is the lowest
/// epoch, because another node is probably serving the clients.
const CUT_OFF_EPOCH: u64 = 0;
/// The epoch of a connected node that hasn't taken a VIP yet. If two nodes hold the same VIP, the higher epoch wins.
const FIRST_EPOCH: u64 = 1;

/// Whether and how a peer can be reached, according to gossip and the failure detector.
#[derive(Clone, Copy, Debug)]
pub struct PeerContact {
    pub address: IpAddr,
    pub is_reachable: bool,
    /// Whether the failure detector reports the peer as silent in at least one subnet.
    pub is_partly_silent: bool,
    pub is_gossip_member: bool,
}

impl PeerContact {
    const fn is_worse_than(self, previous: Self) -> bool {
        (self.is_partly_silent && !previous.is_partly_silent) || (!self.is_gossip_member && previous.is_gossip_member)
    }
}

/// The effect of an election on whether this node holds a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VipOutcome {
    Held,
    /// This node can't hold the VIP right now, for example because it has lost the subnet or a takeover must wait.
    Prevented,
    Released,
}

#[derive(Debug)]
struct PeerSession {
    contact: PeerContact,
    /// The version of the peer's VIP list that this node has stored.
    received: ListVersion,
    /// The version of this node's VIP list that the peer has acknowledged.
    acknowledged: ListVersion,
    last_request_at: Uptime,
    is_poll_due: bool,
    unanswered_since: Option<Uptime>,
    wait: Option<ListWait>,
    /// After an outage, the failure detector finds a peer again one subnet at a time. This is the deadline for the
    /// remaining subnets.
    recovers_until: Option<Uptime>,
    has_timed_out: bool,
}

/// Tracks the wait for a peer's current VIP list. If the peer holds VIPs, a reply isn't enough to end the wait. The
/// peer must also be reachable, because the election ignores unreachable holders.
#[derive(Clone, Copy, Debug)]
struct ListWait {
    since: Uptime,
    has_reply: bool,
}

impl PeerSession {
    fn new(address: IpAddr) -> Self {
        Self {
            contact: PeerContact {
                address,
                is_reachable: false,
                is_partly_silent: false,
                is_gossip_member: false,
            },
            received: ListVersion::default(),
            acknowledged: ListVersion::default(),
            last_request_at: Uptime::ZERO,
            is_poll_due: false,
            unanswered_since: None,
            wait: None,
            recovers_until: None,
            has_timed_out: false,
        }
    }

    const fn status(&self) -> ListStatus {
        match (self.wait, self.contact.is_reachable, self.has_timed_out) {
            (Some(_), ..) => ListStatus::Awaited,
            (None, false, _) => ListStatus::LastKnown,
            (None, true, true) => ListStatus::Unavailable,
            (None, true, false) => ListStatus::Current,
        }
    }

    const fn start_wait(&mut self, now: Uptime) {
        self.wait = Some(ListWait {
            since: now,
            has_reply: false,
        });
        self.unanswered_since = None;
        self.has_timed_out = false;
    }

    fn timeout_at(&self, takeover_delay: Duration) -> Option<Uptime> {
        match self.wait {
            Some(wait) if wait.has_reply || self.contact.is_reachable => {
                Some(wait.since + LIST_TIMEOUT + takeover_delay)
            }
            Some(wait) => Some(wait.since + ABSENT_PEER_TIMEOUT),
            None if self.status() == ListStatus::Current => {
                Some(self.unanswered_since? + LIST_TIMEOUT + takeover_delay)
            }
            None => None,
        }
    }

    fn request_at(&self, version: ListVersion, poll_interval: Duration) -> Option<Uptime> {
        let pause = match self.status() {
            ListStatus::LastKnown => return None,
            ListStatus::Unavailable => poll_interval,
            _ if self.unanswered_since.is_some() => LIST_RETRY_INTERVAL,
            _ if self.is_poll_due => Duration::ZERO,
            _ if self.acknowledged != version || self.wait.is_some_and(|wait| !wait.has_reply) => Duration::ZERO,
            _ => poll_interval,
        };
        Some(self.last_request_at + pause)
    }
}

/// This node's state in the protocol. The `Default` value doesn't know this node's VIPs yet, so it doesn't reply to
/// requests.
#[derive(Debug, Default)]
pub struct HolderExchange {
    node: String,
    takeover_delay: Duration,
    table: HolderTable,
    /// The version of this node's VIP list.
    version: ListVersion,
    highest_epoch: u64,
    sessions: BTreeMap<String, PeerSession>,
    is_cut_off: bool,
    /// Set while this node waits for its peers' VIP lists, because the peers may have taken over its VIPs unnoticed.
    is_catching_up: bool,
    startup_grace_ends_at: Option<Uptime>,
    subnet_grace_ends_at: BTreeMap<IpNet, Uptime>,
}

impl HolderExchange {
    /// `vips` are the VIPs that the previous agent left on this node.
    pub fn new(node: &str, session: u64, vips: BTreeSet<IpAddr>, takeover_delay: Duration) -> Self {
        let local = HeldVips {
            epoch: CUT_OFF_EPOCH,
            vips,
            suspended: BTreeSet::new(),
        };
        Self {
            node: node.to_owned(),
            takeover_delay,
            table: HolderTable {
                local,
                ..HolderTable::default()
            },
            version: ListVersion { session, sequence: 1 },
            highest_epoch: FIRST_EPOCH,
            ..Self::default()
        }
    }

    pub const fn set_takeover_delay(&mut self, delay: Duration) {
        self.takeover_delay = delay;
    }

    pub const fn table(&self) -> &HolderTable {
        &self.table
    }

    pub const fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    pub const fn is_catching_up(&self) -> bool {
        self.is_catching_up
    }

    pub fn has_reachable_peer(&self) -> bool {
        self.sessions.values().any(|session| session.contact.is_reachable)
    }

    pub fn address_of(&self, peer: &str) -> Option<IpAddr> {
        Some(self.sessions.get(peer)?.contact.address)
    }

    /// Replaces the tracked peers, and starts waiting for the list of each peer that has just become reachable.
    pub fn set_peers(&mut self, now: Uptime, peers: BTreeMap<String, PeerContact>) {
        let was_alone = !self.has_reachable_peer();
        self.sessions.retain(|name, _| peers.contains_key(name));
        self.table.peers.retain(|name, _| peers.contains_key(name));

        let mut has_returning_peer = false;
        for (name, contact) in peers {
            self.table.peers.entry(name.clone()).or_default();
            let session = self
                .sessions
                .entry(name)
                .or_insert_with(|| PeerSession::new(contact.address));
            match (session.contact.is_reachable, contact.is_reachable) {
                (false, true) => {
                    has_returning_peer |= session.wait.is_none();
                    session.recovers_until = Some(now + MAX_RECOVERY_DELAY);
                    session.start_wait(now);
                }
                (true, false) if !self.is_catching_up => session.wait = None,
                // Poll the peer as soon as contact gets worse. If messages no longer get through, both agents must time
                // out together, because the timeout makes one of them release the VIPs that the other takes.
                (true, true) => session.is_poll_due |= contact.is_worse_than(session.contact),
                _ => {}
            }
            session.contact = contact;
        }

        // If this node was the one that was offline, the peers that still look dead are probably alive too, so wait for
        // their lists as well.
        if has_returning_peer && (was_alone || self.is_cut_off) {
            self.catch_up(now, |status| status == ListStatus::LastKnown);
        }
        self.update_statuses(now);
    }

    /// Records whether this node may be cut off from its peers and clients.
    pub fn set_cut_off(&mut self, now: Uptime, is_cut_off: bool) {
        let was_cut_off = std::mem::replace(&mut self.is_cut_off, is_cut_off);
        if is_cut_off {
            self.set_epoch(CUT_OFF_EPOCH);
        } else if was_cut_off {
            self.catch_up(now, |_| true);
        }
    }

    /// Starts the grace period that follows this agent's startup. During it, the nodes that hold the VIPs may still be
    /// starting too.
    pub fn start_startup_grace(&mut self, now: Uptime) {
        self.startup_grace_ends_at = Some(now + RETURN_GRACE);
        self.table.has_just_started = true;
    }

    /// Starts the grace period that follows this node's return to `subnet`. During it, the peers may be about to regain
    /// the subnet too.
    pub fn start_subnet_grace(&mut self, now: Uptime, subnet: IpNet) {
        self.subnet_grace_ends_at.insert(subnet, now + RETURN_GRACE);
        self.table.regained_subnets.insert(subnet);
        if self.is_cut_off {
            self.catch_up(now, |status| status == ListStatus::LastKnown);
        }
    }

    /// Starts waiting for a fresh list from each peer whose status `matches`, because this node may have missed a
    /// takeover.
    pub fn catch_up(&mut self, now: Uptime, matches: impl Fn(ListStatus) -> bool) {
        for (name, session) in &mut self.sessions {
            if matches(session.status())
                && let Some(entry) = self.table.peers.get_mut(name)
            {
                session.start_wait(now);
                entry.status = session.status();
            }
        }
        self.is_catching_up = self.sessions.values().any(|session| session.wait.is_some());
    }

    /// Ends the grace periods and waits that have finished or timed out. Returns whether that changed the holder table.
    pub fn update_statuses(&mut self, now: Uptime) -> bool {
        let mut is_changed = self.startup_grace_ends_at.take_if(|at| *at <= now).is_some();
        self.table.has_just_started = self.startup_grace_ends_at.is_some();
        for (subnet, _) in self.subnet_grace_ends_at.extract_if(.., |_, at| *at <= now) {
            is_changed |= self.table.regained_subnets.remove(&subnet);
        }

        for (name, session) in &mut self.sessions {
            session
                .recovers_until
                .take_if(|at| *at <= now || !session.contact.is_partly_silent);
            let is_recovering = self.is_catching_up && session.recovers_until.is_some();
            // If a peer holds no VIPs, its reply is enough. It may never become reachable, for example if its agent
            // can't finish starting.
            let holds_nothing = self.table.peers.get(name).is_some_and(|peer| peer.held.is_empty());
            let is_settled = holds_nothing || (session.contact.is_reachable && !is_recovering);
            session.wait.take_if(|wait| wait.has_reply && is_settled);
            if session.timeout_at(self.takeover_delay).is_some_and(|at| at <= now) {
                session.wait = None;
                session.has_timed_out = true;
                if session.contact.is_reachable {
                    tracing::warn!(
                        node = name,
                        "peer doesn't report its VIPs, so they may move despite preempt: false"
                    );
                }
            }
            if let Some(entry) = self.table.peers.get_mut(name) {
                is_changed |= std::mem::replace(&mut entry.status, session.status()) != entry.status;
            }
        }

        self.is_catching_up &= self.table.awaited_peers().next().is_some();
        is_changed
    }

    pub fn record_outcomes(&mut self, outcomes: impl IntoIterator<Item = (IpAddr, VipOutcome)>) {
        let HolderTable { local, peers, .. } = &mut self.table;
        let is_unclaimed = |vip| {
            let mut current = peers.values().filter(|peer| peer.status == ListStatus::Current);
            !peers.is_empty() && !current.any(|peer| peer.held.vips.contains(&vip))
        };

        let (mut has_taken, mut has_released) = (false, false);
        for (vip, outcome) in outcomes {
            if outcome == VipOutcome::Prevented && local.contains(vip) && is_unclaimed(vip) {
                local.suspended.insert(vip);
            } else {
                has_released |= local.suspended.remove(&vip);
            }

            if outcome == VipOutcome::Held {
                has_taken |= local.vips.insert(vip);
            } else {
                has_released |= local.vips.remove(&vip);
            }
        }
        self.version.sequence += u64::from(has_taken || has_released);

        if !self.is_cut_off && (has_taken || !self.is_catching_up) {
            self.highest_epoch = self.highest_epoch.saturating_add(has_taken.into());
            let lowest = if has_taken { self.highest_epoch } else { FIRST_EPOCH };
            self.set_epoch(self.table.local.epoch.max(lowest));
        }
        self.forget_moved_vips();
    }

    fn set_epoch(&mut self, epoch: u64) {
        self.version.sequence += u64::from(self.table.local.epoch != epoch);
        self.table.local.epoch = epoch;
    }

    /// Removes VIPs from the lists of unreachable peers once another node holds them, because an unreachable peer can't
    /// update its own list.
    fn forget_moved_vips(&mut self) {
        let (absent, others): (Vec<_>, Vec<_>) = self
            .table
            .peers
            .iter_mut()
            .partition(|(_, peer)| peer.status == ListStatus::LastKnown);
        let current = others.iter().filter(|(_, peer)| peer.status == ListStatus::Current);
        let lists: Vec<&HeldVips> = current.map(|(_, peer)| &peer.held).chain([&self.table.local]).collect();

        for (name, peer) in absent {
            let is_moved = |vip: &IpAddr| lists.iter().any(|list| list.vips.contains(vip));
            let HeldVips { vips, suspended, .. } = &mut peer.held;
            let moved = vips.extract_if(.., is_moved).chain(suspended.extract_if(.., is_moved));
            if moved.count() > 0
                && let Some(session) = self.sessions.get_mut(name)
            {
                session.received = ListVersion::default();
            }
        }
    }

    /// Processes a message from a peer. Returns the reply to send, if any, and the VIPs whose elections must be rerun.
    pub fn handle_message(&mut self, message: HolderMessage) -> (Option<HolderMessage>, BTreeSet<IpAddr>) {
        let HolderMessage {
            sender,
            is_reply,
            version,
            received: acknowledged,
            list,
        } = message;
        self.highest_epoch = self.highest_epoch.max(list.as_ref().map_or(0, |list| list.epoch));

        let mut changed = BTreeSet::new();
        // Acknowledge the list even if the peer isn't tracked, so that it doesn't keep resending the list.
        let mut received = version;
        if let (Some(session), Some(entry)) = (self.sessions.get_mut(&sender), self.table.peers.get_mut(&sender)) {
            if version.session == session.received.session && version.sequence < session.received.sequence {
                return (None, changed);
            }

            if let Some(list) = list {
                changed.extend(list.vips.symmetric_difference(&entry.held.vips));
                let suspended = list.suspended.symmetric_difference(&entry.held.suspended);
                changed.extend(suspended.filter(|vip| !self.table.local.vips.contains(vip)));
                changed.extend(list.vips.intersection(&self.table.local.vips));
                entry.held = list;
                session.received = version;
            }
            session.acknowledged = acknowledged;
            received = session.received;

            // Only a reply proves that messages get through in both directions.
            if is_reply && received == version {
                session.unanswered_since = None;
                session.has_timed_out = false;
                session.wait.iter_mut().for_each(|wait| wait.has_reply = true);
            }
        }

        let is_reply_due = !is_reply && self.version != ListVersion::default();
        (
            is_reply_due.then(|| self.build_message(true, received, acknowledged)),
            changed,
        )
    }

    /// Returns the requests that are due, each with its destination IP.
    pub fn take_due_requests(&mut self, now: Uptime) -> Vec<(IpAddr, HolderMessage)> {
        let poll_interval = self.poll_interval();
        let mut due = Vec::new();
        for session in self.sessions.values_mut() {
            if session
                .request_at(self.version, poll_interval)
                .is_some_and(|at| at <= now)
            {
                session.last_request_at = now;
                session.is_poll_due = false;
                session.unanswered_since.get_or_insert(now);
                due.push((session.contact.address, session.received, session.acknowledged));
            }
        }

        let to_request =
            |(address, received, acknowledged)| (address, self.build_message(false, received, acknowledged));
        due.into_iter().map(to_request).collect()
    }

    fn build_message(&self, is_reply: bool, received: ListVersion, acknowledged: ListVersion) -> HolderMessage {
        HolderMessage {
            sender: self.node.clone(),
            is_reply,
            version: self.version,
            received,
            list: (acknowledged != self.version).then(|| self.table.local.clone()),
        }
    }

    fn poll_interval(&self) -> Duration {
        let peer_count = u32::try_from(self.sessions.len()).unwrap_or(u32::MAX);
        LIST_POLL_INTERVAL.max(POLL_INTERVAL_PER_PEER.saturating_mul(peer_count))
    }

    pub fn next_deadline(&self) -> Option<Uptime> {
        let poll_interval = self.poll_interval();
        let deadlines = self.sessions.values().flat_map(|session| {
            [
                session.request_at(self.version, poll_interval),
                session.recovers_until,
                session.timeout_at(self.takeover_delay),
            ]
        });
        let grace_ends = self.subnet_grace_ends_at.values().chain(&self.startup_grace_ends_at);
        deadlines.flatten().chain(grace_ends.copied()).min()
    }
}
