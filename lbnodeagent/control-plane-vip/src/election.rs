//! The state machine that elects the holder of the control-plane VIP. Nodes are identified by their own IP addresses.
//! This module doesn't read a clock: callers pass in the time.
//!
//! - If there is no holder, the standbys take the VIP in order of health and then IP address, as in VRRP. Each standby
//!   waits briefly for those that rank above it, so a second failed node only adds a short delay.
//! - A holder keeps the VIP until its own API server fails while another one is ready. It then *yields*, and removes
//!   the VIP once a successor has taken it.
//! - A takeover without a handover is unconfirmed until the [takeover check](crate::takeover_check) passes.
//! - If two holders discover each other, the one with the lower `holder_rank` releases the VIP. There is no quorum.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::peer_state::PeerState;
use serde::{Deserialize, Serialize};

pub const BEACON_INTERVAL: Duration = Duration::from_millis(250);
/// The kernel removes the VIP if it isn't refreshed within this time, so a killed process doesn't leave it behind.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(5);
/// How long a starting node listens for beacons before it takes part in the election.
const LISTEN_TIME: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// A standby waits this long for each standby that ranks above it.
const RANK_DELAY: Duration = Duration::from_millis(200);
/// If the holder's API server is unready, the holder only hands the VIP over after another node has been healthier for
/// this long. If etcd is slow, all API servers fail and recover at about the same time, and the VIP shouldn't move.
const UNREADY_GRACE: Duration = Duration::from_secs(3);
/// For this long after a holder's last beacon, a standby may take over without first probing for foreign hosts.
const FAILOVER_WINDOW: Duration = Duration::from_secs(10);
/// If a holder stops sending beacons but its kernel still answers for the VIP, it counts as alive for this long. This
/// is longer than [`FAILOVER_WINDOW`]. If a node's firewall drops the beacons, the node therefore has to probe for the
/// VIP before taking it.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(12);
/// If a probe finds no foreign host on the VIP, that result stays valid for this long.
const CONFLICT_CHECK_VALIDITY: Duration = Duration::from_secs(3);

/// The health of a node's API server, ordered from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ServerHealth {
    /// The server is shutting down, or its port or one of the `--check-port` ports is closed.
    Down,
    /// The server responds slowly or with an error.
    #[default]
    Unready,
    /// The server is running, but it rejects the client certificate, so its readiness is unknown. This node can still
    /// replace a failed holder, because all nodes' certificates may expire at the same time.
    #[serde(skip)]
    Unverified,
    Ready,
}

impl ServerHealth {
    /// Whether the server appears able to serve clients.
    pub const fn is_serving(self) -> bool {
        matches!(self, Self::Unverified | Self::Ready)
    }

    /// Whether a holder whose health is `other` should yield to a node whose health is `self`.
    fn outranks(self, other: Self) -> bool {
        self.is_serving() && self > other
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRole {
    /// The node isn't taking part in the election, because it has just started, is stopping, or has no carrier.
    #[default]
    Absent,
    /// Another program on the node has added the VIP.
    Blocked,
    Standby,
    Holder,
    /// The node still holds the VIP, but will release it once a node with a healthier API server has taken it.
    Yielding,
    /// The node still holds the VIP, but will release it once any other node has taken it.
    Stopping,
}

impl NodeRole {
    pub const fn has_address(self) -> bool {
        matches!(self, Self::Holder | Self::Yielding | Self::Stopping)
    }
}

/// The part of a beacon that the election uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WireStatus", into = "WireStatus")]
pub struct NodeStatus {
    pub role: NodeRole,
    pub health: ServerHealth,
    /// A counter that increases with each takeover. A holder reports 0 until its takeover is confirmed and another node
    /// accepts it as the holder. This keeps an isolated node from outranking the real holder. Other nodes report the
    /// highest term that they have seen.
    pub term: u64,
    /// The peer that this node considers to be the holder.
    pub follows: Option<IpAddr>,
}

/// The wire format of [`NodeStatus`]. [`ServerHealth::Unverified`] is sent as `Ready` plus a flag, because older
/// versions don't know that variant.
#[derive(Serialize, Deserialize)]
struct WireStatus {
    role: NodeRole,
    health: ServerHealth,
    term: u64,
    follows: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    unverified: bool,
}

impl From<NodeStatus> for WireStatus {
    fn from(status: NodeStatus) -> Self {
        let unverified = status.health == ServerHealth::Unverified;
        Self {
            role: status.role,
            health: if unverified { ServerHealth::Ready } else { status.health },
            term: status.term,
            follows: status.follows,
            unverified,
        }
    }
}

impl From<WireStatus> for NodeStatus {
    fn from(wire: WireStatus) -> Self {
        Self {
            role: wire.role,
            health: match wire.health {
                ServerHealth::Ready if wire.unverified => ServerHealth::Unverified,
                health => health,
            },
            term: wire.term,
            follows: wire.follows,
        }
    }
}

/// This node's local state, as the input to one election step.
#[derive(Clone, Copy, Debug, Default)]
pub struct ElectionInput {
    pub health: ServerHealth,
    pub is_link_down: bool,
    /// Whether another program on this node has added the VIP.
    pub is_blocked: bool,
    pub is_stopping: bool,
}

#[derive(Clone, Copy, Debug)]
struct Peer {
    status: NodeStatus,
    beacon_at: Uptime,
    expires_at: Uptime,
}

#[derive(Clone, Debug)]
pub struct Election {
    node: IpAddr,
    status: NodeStatus,
    peers: BTreeMap<IpAddr, Peer>,
    highest_term: u64,
    last_step_at: Uptime,
    listen_until: Uptime,
    /// Until this time, the VIP may be taken without probing for foreign hosts.
    checked_until: Uptime,
    /// When the VIP became available to this node. The node takes it unless a higher-ranked standby does so first.
    vacant_since: Option<Uptime>,
    /// When a peer's API server first became healthier than this node's, while this node held the VIP.
    outranked_since: Option<Uptime>,
    /// The peer that most recently held the VIP.
    last_holder: Option<IpAddr>,
    /// Whether the last holder is known to have failed, because its process is gone and its kernel refused a
    /// connection.
    is_holder_closed: bool,
    /// Whether this node knows that its takeover was caused by a real failure or handover, rather than by its own
    /// isolation.
    is_confirmed: bool,
}

impl Election {
    /// If `has_address` is set, this node starts as the holder, because the previous process left the VIP on it.
    pub fn new(now: Uptime, node: IpAddr, has_address: bool) -> Self {
        let mut status = NodeStatus::default();
        if has_address {
            status.role = NodeRole::Holder;
        }
        Self {
            node,
            status,
            peers: BTreeMap::new(),
            highest_term: 0,
            last_step_at: now,
            listen_until: now + LISTEN_TIME,
            checked_until: Uptime::ZERO,
            vacant_since: None,
            outranked_since: None,
            last_holder: None,
            is_holder_closed: false,
            is_confirmed: false,
        }
    }

    /// Gives up the VIP, and returns to the initial listening phase.
    pub fn restart(&mut self, now: Uptime) {
        *self = Self::new(now, self.node, false);
    }

    pub fn handle_beacon(&mut self, now: Uptime, sender: IpAddr, status: NodeStatus) {
        self.highest_term = self.highest_term.max(status.term);
        if status.role.has_address() {
            self.checked_until = now + FAILOVER_WINDOW;
            (self.last_holder, self.is_holder_closed) = (Some(sender), false);
        }
        let peer = Peer {
            status,
            beacon_at: now,
            expires_at: now + PEER_TIMEOUT,
        };
        self.peers.insert(sender, peer);
    }

    /// Applies the failure detector's current result for a holder, which takes precedence over the beacon timeout.
    pub fn handle_holder_state(&mut self, now: Uptime, holder: IpAddr, state: PeerState) {
        if state == PeerState::Silent {
            self.peers.remove(&holder);
        } else if let Some(peer) = self.peers.get_mut(&holder).filter(|_| state.is_answering()) {
            peer.expires_at = (now + PEER_TIMEOUT).min(peer.beacon_at + ORPHAN_TIMEOUT);
        }
    }

    /// Records that a holder has failed: its process is gone, and it has refused a connection.
    pub(crate) fn handle_closed_holder(&mut self, holder: IpAddr) {
        self.peers.remove(&holder);
        self.is_holder_closed = true;
    }

    pub const fn confirm_takeover(&mut self) {
        self.is_confirmed = true;
    }

    /// Records that a probe found no foreign host using the VIP.
    pub fn handle_free_address(&mut self, now: Uptime) {
        self.checked_until = self.checked_until.max(now + CONFLICT_CHECK_VALIDITY);
    }

    /// Decides this node's role. Pass all received beacons to [`Self::handle_beacon`] first.
    pub fn step(&mut self, now: Uptime, input: ElectionInput) -> NodeStatus {
        // If the process was paused for this long, the VIP has expired in the kernel.
        let has_paused = now.saturating_duration_since(self.last_step_at) >= ADDRESS_LIFETIME;
        if input.is_link_down || has_paused {
            self.restart(now);
        }
        self.last_step_at = now;
        self.peers.retain(|_, peer| peer.expires_at > now);
        self.status.health = input.health;

        if self.status.role.has_address() {
            self.step_holder(now, input);
        }
        if !self.status.role.has_address() {
            self.step_standby(now, input);
        }
        self.status
    }

    fn step_holder(&mut self, now: Uptime, input: ElectionInput) {
        self.checked_until = now + FAILOVER_WINDOW;
        let is_followed = self.peers().any(|(_, peer)| peer.follows == Some(self.node));
        if self.status.term == 0 && self.is_confirmed && is_followed {
            self.highest_term = self.highest_term.saturating_add(1);
            self.status.term = self.highest_term;
        }

        // Count healthier holders too, so that this node keeps yielding after its successor has taken the VIP.
        let is_outranked = self.peers().any(|(_, peer)| {
            matches!(peer.role, NodeRole::Standby | NodeRole::Holder) && peer.health.outranks(input.health)
        });
        self.outranked_since = is_outranked.then(|| self.outranked_since.unwrap_or(now));
        self.status.role = match self.outranked_since {
            _ if input.is_stopping => NodeRole::Stopping,
            Some(since) if input.health == ServerHealth::Down || now >= since + UNREADY_GRACE => NodeRole::Yielding,
            _ => NodeRole::Holder,
        };

        let own_rank = holder_rank(&(self.node, self.status));
        if self.other_holder().is_some_and(|rival| holder_rank(&rival) > own_rank) {
            self.status.role = NodeRole::Standby;
            self.outranked_since = None;
        }
    }

    fn step_standby(&mut self, now: Uptime, input: ElectionInput) {
        self.status.term = self.highest_term;
        self.status.follows = self.other_holder().map(|(holder, _)| holder);
        self.status.role = if input.is_stopping || now < self.listen_until {
            NodeRole::Absent
        } else if input.is_blocked {
            NodeRole::Blocked
        } else {
            NodeRole::Standby
        };

        let may_take = self.is_vacant() && now < self.checked_until;
        self.vacant_since = may_take.then(|| self.vacant_since.unwrap_or(now));

        let own_rank = (input.health, Reverse(self.node));
        let is_ahead = |(node, peer): &(IpAddr, NodeStatus)| (peer.health, Reverse(*node)) > own_rank;
        let delay: Duration = self.standbys().filter(is_ahead).map(|_| RANK_DELAY).sum();
        if self.vacant_since.take_if(|since| now >= *since + delay).is_some() {
            self.is_confirmed = std::mem::take(&mut self.is_holder_closed) || self.other_holder().is_some();
            self.status = NodeStatus {
                role: NodeRole::Holder,
                health: input.health,
                term: 0,
                follows: None,
            };
        }
    }

    /// Whether this node is a standby that may take the VIP. That is the case if there is no holder, if the holder is
    /// stopping, or if the holder is handing the VIP over to this node.
    fn is_vacant(&self) -> bool {
        if self.status.role != NodeRole::Standby {
            return false;
        }
        if let Some((_, holder)) = self.other_holder() {
            let is_healthier = self.status.health.outranks(holder.health);
            return holder.role == NodeRole::Stopping || (holder.role == NodeRole::Yielding && is_healthier);
        }

        // If any peer still hears from a holder, that holder is alive. One node's false alarm therefore can't move the
        // VIP.
        let is_lost = |holder: IpAddr| holder != self.node && !self.peers.contains_key(&holder);
        !self
            .peers()
            .any(|(_, peer)| peer.role == NodeRole::Blocked || peer.follows.is_some_and(is_lost))
    }

    pub const fn status(&self) -> NodeStatus {
        self.status
    }

    pub fn holder(&self) -> Option<IpAddr> {
        if self.status.role.has_address() {
            Some(self.node)
        } else {
            self.status.follows
        }
    }

    pub(crate) const fn last_holder(&self) -> Option<IpAddr> {
        self.last_holder
    }

    /// Whether this node could compete for the VIP, but has to probe for foreign hosts first.
    pub fn needs_conflict_check(&self, now: Uptime) -> bool {
        self.is_vacant() && now >= self.checked_until
    }

    /// Whether this node holds the VIP, but hasn't passed the takeover check. Until it does, it must not announce the
    /// VIP or reset the previous holder's client connections.
    pub const fn needs_takeover_check(&self) -> bool {
        self.status.role.has_address() && !self.is_confirmed
    }

    /// Returns the current holder if its beacons are overdue although it still counts as alive. That usually means that
    /// its process was killed or is stuck.
    pub(crate) fn orphaned_holder(&self, now: Uptime) -> Option<IpAddr> {
        let holder = self.status.follows?;
        let beacon_at = self.peers.get(&holder)?.beacon_at;
        (now >= beacon_at + BEACON_INTERVAL * 3 / 2).then_some(holder)
    }

    /// Whether this node is about to take the VIP, so the next step should run within milliseconds rather than at the
    /// next beacon.
    pub(crate) const fn is_waiting_to_take(&self) -> bool {
        self.vacant_since.is_some()
    }

    /// The other nodes that are alive.
    pub fn peers(&self) -> impl Iterator<Item = (IpAddr, NodeStatus)> {
        self.peers.iter().map(|(node, peer)| (*node, peer.status))
    }

    pub fn standbys(&self) -> impl Iterator<Item = (IpAddr, NodeStatus)> {
        self.peers().filter(|(_, peer)| peer.role == NodeRole::Standby)
    }

    /// Returns the highest-ranked peer that holds the VIP.
    pub fn other_holder(&self) -> Option<(IpAddr, NodeStatus)> {
        let holders = self.peers().filter(|(_, peer)| peer.role.has_address());
        holders.max_by_key(holder_rank)
    }
}

/// Ranks competing holders. All versions must use the same ranking, or two holders could both keep the VIP or both
/// release it.
fn holder_rank((node, status): &(IpAddr, NodeStatus)) -> impl Ord + use<> {
    let is_serving = status.health.is_serving();
    (status.role == NodeRole::Holder, is_serving, status.term, Reverse(*node))
}
