//! Election of the node that holds the address: a state machine on injected time. Nodes are named by their addresses.
//!
//! - Without a holder, the standbys take the address in the order of their health and address, as in VRRP. Each waits
//!   for those before it, so that a second dead node costs only a short delay.
//! - A holder keeps the address until its API server fails and another one is ready. It then yields, and releases the
//!   address when a successor has it.
//! - A takeover without a handover is unconfirmed until its [check](super::takeover_check) has passed.
//! - If two holders meet, the one with the lower `holder_rank` releases the address. There is no quorum.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use decisions::Uptime;
use decisions::placement::peer_state::PeerState;
use serde::{Deserialize, Serialize};

pub const BEACON_INTERVAL: Duration = Duration::from_millis(250);
/// The kernel removes the address after this time, unless it is refreshed. So a killed process leaves nothing behind.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(5);
/// A node listens this long before it takes part.
const LISTEN_TIME: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// A standby waits this long for each standby that ranks before it.
const RANK_DELAY: Duration = Duration::from_millis(200);
/// A holder that is not ready yields when another node has been ready for this long. If etcd is slow, all API servers
/// fail and recover at about the same time.
const UNREADY_GRACE: Duration = Duration::from_secs(3);
/// For this long after a holder's last beacon, a takeover needs no check for foreign hosts.
const FAILOVER_WINDOW: Duration = Duration::from_secs(10);
/// A holder without beacons counts for this long, if its kernel still replies for the address. It is longer than
/// [`FAILOVER_WINDOW`], so that a node whose firewall drops beacons checks before it takes the address.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a check that found no foreign host is valid.
const CONFLICT_CHECK_VALIDITY: Duration = Duration::from_secs(3);

/// State of a node's API server, the worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ServerHealth {
    /// The server shuts down, or its port or another required one is closed.
    Down,
    /// The server responds slowly, or with an error.
    #[default]
    Unready,
    /// The server runs, but the client certificate does not get its readiness. Such a node still replaces a failed
    /// one, because the certificates of all nodes may expire together.
    #[serde(skip)]
    Unverified,
    Ready,
}

impl ServerHealth {
    /// Whether the server serves clients, as far as its node knows.
    pub const fn is_serving(self) -> bool {
        matches!(self, Self::Unverified | Self::Ready)
    }

    /// Whether a holder with the health `other` should yield to a node with this one.
    fn outranks(self, other: Self) -> bool {
        self.is_serving() && self > other
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRole {
    /// Takes no part: it has just started, is stopping, or has no carrier.
    #[default]
    Absent,
    /// Another program on the node has the address.
    Blocked,
    Standby,
    Holder,
    /// Holds the address until a node with a ready API server has it.
    Yielding,
    /// Holds the address until any other node has it.
    Stopping,
}

impl NodeRole {
    pub const fn has_address(self) -> bool {
        matches!(self, Self::Holder | Self::Yielding | Self::Stopping)
    }
}

/// The part of a beacon that the election reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WireStatus", into = "WireStatus")]
pub struct NodeStatus {
    pub role: NodeRole,
    pub health: ServerHealth,
    /// Grows with each takeover. A holder has 0 until it is confirmed and another node follows it, so an isolated node
    /// never outranks the holder of the other nodes. Other roles report the highest term that they know.
    pub term: u64,
    /// The other node that this one regards as the holder.
    pub follows: Option<IpAddr>,
}

/// [`NodeStatus`] in a beacon. Nodes that do not know [`ServerHealth::Unverified`] must read it as ready.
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

/// The state of this node in one step.
#[derive(Clone, Copy, Debug, Default)]
pub struct ElectionInput {
    pub health: ServerHealth,
    pub is_link_down: bool,
    /// Another program on this node has the address.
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
    /// Until then, the address may be taken without a check for foreign hosts.
    checked_until: Uptime,
    /// Since when this node may take the address, if no standby before it does.
    vacant_since: Option<Uptime>,
    /// Since when another node's health outranks this holder's.
    outranked_since: Option<Uptime>,
    /// The other node that had the address last.
    last_holder: Option<IpAddr>,
    /// The last holder's process is gone, and its kernel has refused a connection.
    is_holder_closed: bool,
    /// This holder knows that its takeover was not caused by its own isolation.
    is_confirmed: bool,
}

impl Election {
    /// With `has_address`, this node continues to hold the address that its previous process left.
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

    /// Gives up the address, and listens again before taking part.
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

    /// Handles the failure detector's current result for a holder. The result overrides the beacon timeout.
    pub fn handle_holder_state(&mut self, now: Uptime, holder: IpAddr, state: PeerState) {
        if state == PeerState::Silent {
            self.peers.remove(&holder);
        } else if let Some(peer) = self.peers.get_mut(&holder).filter(|_| state.is_answering()) {
            peer.expires_at = (now + PEER_TIMEOUT).min(peer.beacon_at + ORPHAN_TIMEOUT);
        }
    }

    /// Handles a refused connection to a holder whose process is gone.
    pub fn handle_closed_holder(&mut self, holder: IpAddr) {
        self.peers.remove(&holder);
        self.is_holder_closed = true;
    }

    pub const fn confirm_takeover(&mut self) {
        self.is_confirmed = true;
    }

    /// Handles a check that found no foreign host with the address.
    pub fn handle_free_address(&mut self, now: Uptime) {
        self.checked_until = self.checked_until.max(now + CONFLICT_CHECK_VALIDITY);
    }

    /// Decides this node's role. Pass all received beacons in first.
    pub fn step(&mut self, now: Uptime, input: ElectionInput) -> NodeStatus {
        // The address has expired during a pause this long.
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

        // A successor counts too, so that this node still yields when that has taken the address.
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

    /// Whether this node is a standby, and the address needs a holder like it.
    fn is_vacant(&self) -> bool {
        if self.status.role != NodeRole::Standby {
            return false;
        }
        if let Some((_, holder)) = self.other_holder() {
            let is_healthier = self.status.health.outranks(holder.health);
            return holder.role == NodeRole::Stopping || (holder.role == NodeRole::Yielding && is_healthier);
        }

        // A holder that any peer still reaches is alive, so one node's false alarm moves nothing.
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

    pub const fn last_holder(&self) -> Option<IpAddr> {
        self.last_holder
    }

    /// Whether only a check for foreign hosts keeps this node from competing for the address.
    pub fn needs_conflict_check(&self, now: Uptime) -> bool {
        self.is_vacant() && now >= self.checked_until
    }

    /// Whether this node has the address, but must neither announce it nor wake clients yet.
    pub const fn needs_takeover_check(&self) -> bool {
        self.status.role.has_address() && !self.is_confirmed
    }

    /// The holder, if it sends no beacons although its kernel has the address: its process was killed, or hangs.
    pub fn orphaned_holder(&self, now: Uptime) -> Option<IpAddr> {
        let holder = self.status.follows?;
        let beacon_at = self.peers.get(&holder)?.beacon_at;
        (now >= beacon_at + BEACON_INTERVAL * 3 / 2).then_some(holder)
    }

    /// Whether the next step is due in milliseconds, rather than with the next beacon.
    pub const fn is_waiting_to_take(&self) -> bool {
        self.vacant_since.is_some()
    }

    /// The other nodes that are alive.
    pub fn peers(&self) -> impl Iterator<Item = (IpAddr, NodeStatus)> {
        self.peers.iter().map(|(node, peer)| (*node, peer.status))
    }

    pub fn standbys(&self) -> impl Iterator<Item = (IpAddr, NodeStatus)> {
        self.peers().filter(|(_, peer)| peer.role == NodeRole::Standby)
    }

    /// The best of the other nodes that have the address.
    pub fn other_holder(&self) -> Option<(IpAddr, NodeStatus)> {
        let holders = self.peers().filter(|(_, peer)| peer.role.has_address());
        holders.max_by_key(holder_rank)
    }
}

/// All versions must rank alike, or two holders would both keep the address or both release it.
fn holder_rank((node, status): &(IpAddr, NodeStatus)) -> impl Ord + use<> {
    let is_serving = status.health.is_serving();
    (status.role == NodeRole::Holder, is_serving, status.term, Reverse(*node))
}
