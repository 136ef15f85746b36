//! Tracks the other nodes that have a tunnel. Like a peer in this node's subnets, a node stays for a while after its
//! agent has gone, because its link and its connections are still in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use decisions::Uptime;
use liveness::gossip::{LiveMembers, Member, PeerAddresses};

use super::addresses::{PEER_INDICES, next_hop, tunnel_mac};
use super::config::RemoteEndpoint;
use crate::dsr::peers::{ABSENCE_TIMEOUT, BackendNode, DeadPeerTimeouts, DsrPeer, PeerList};

#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct TunnelPeer {
    pub name: String,
    /// See [`DsrPeer::number`]. A node that is also in this node's subnets has the same number in both roles.
    pub number: u32,
    pub endpoint: RemoteEndpoint,
    /// See [`DsrPeer::has_table`].
    pub has_table: bool,
    pub has_agent: bool,
    /// Whether the node is drained or its agent is stopping. Routers redistribute flows when this changes.
    pub is_withdrawn: bool,
    pub seems_dead: bool,
}

impl TunnelPeer {
    pub fn next_hop(&self, family: Family) -> IpAddr {
        next_hop(self.endpoint.index, family)
    }
}

#[derive(Debug)]
struct PeerEntry {
    peer: TunnelPeer,
    missing_since: Option<Uptime>,
    dead_since: Option<Uptime>,
    /// Whether the node has seemed dead for so long that its connections are reset.
    is_given_up: bool,
}

#[derive(Debug, Default)]
pub struct TunnelPeerList {
    entries: BTreeMap<String, PeerEntry>,
    has_changed: bool,
}

impl TunnelPeerList {
    /// Updates the peers from the gossip. `local` is this node's name and node IP.
    pub fn update(&mut self, now: Uptime, local: (&str, IpAddr), members: &LiveMembers) {
        // A starting agent hasn't reported its tunnel yet, but its kernel keeps the previous agent's.
        let has_started = |member: &&Member| member.meta.generation > 0 && !member.meta.is_starting;
        for (name, entry) in &mut self.entries {
            let is_present = members.get(name).as_ref().is_some_and(has_started);
            entry.missing_since = (!is_present).then(|| entry.missing_since.unwrap_or(now));
            self.has_changed |= std::mem::replace(&mut entry.peer.has_agent, is_present) != is_present;
        }

        let count = self.entries.len();
        self.entries.retain(|_, entry| {
            let is_expired = entry.missing_since.is_some_and(|since| now >= since + ABSENCE_TIMEOUT);
            !is_expired && entry.peer.endpoint.address != local.1
        });
        self.has_changed |= self.entries.len() != count;

        for member in members.values().filter(has_started).filter(|it| it.name != local.0) {
            let address = member.addr.ip();
            if member.meta.has_tunnel && address != local.1 && address.is_ipv4() == local.1.is_ipv4() {
                self.update_member(member);
            } else {
                self.has_changed |= self.entries.remove(&member.name).is_some();
            }
        }
    }

    fn update_member(&mut self, member: &Member) {
        let Some(PeerEntry { peer, .. }) = self.find_or_add(&member.name, member.addr.ip()) else {
            return;
        };
        let previous = peer.clone();
        peer.endpoint.address = member.addr.ip();
        peer.has_agent = true;
        peer.has_table = member.meta.has_forwarding_table;
        peer.is_withdrawn = member.meta.is_drained || member.meta.is_leaving;
        let has_changed = previous != *peer;
        self.has_changed |= has_changed;
    }

    /// Returns `None` if there is no free next hop.
    fn find_or_add(&mut self, name: &str, address: IpAddr) -> Option<&mut PeerEntry> {
        if !self.entries.contains_key(name) {
            // Starting from the name's hash gives a node the same next hop after a restart, unless two hashes collide.
            let number = BackendNode::new(name, false).first_number();
            let start = usize::try_from(number).unwrap_or(0) % PEER_INDICES.len();
            let used: BTreeSet<u16> = self.entries.values().map(|entry| entry.peer.endpoint.index).collect();
            let mut indices = PEER_INDICES.skip(start).chain(PEER_INDICES);
            let index = indices.find(|index| !used.contains(index))?;

            let mac = tunnel_mac(name);
            let peer = TunnelPeer {
                name: name.to_owned(),
                number,
                endpoint: RemoteEndpoint { mac, address, index },
                has_table: true,
                has_agent: false,
                is_withdrawn: false,
                seems_dead: false,
            };
            let entry = PeerEntry {
                peer,
                missing_since: None,
                dead_since: None,
                is_given_up: false,
            };
            self.entries.insert(name.to_owned(), entry);
            self.has_changed = true;
        }
        self.entries.get_mut(name)
    }

    /// Restores the `nodes` that have a tunnel according to the previous agent's DSR table, but no running agent. Returns
    /// their names.
    pub fn adopt(&mut self, now: Uptime, previous: &[DsrPeer], nodes: &PeerAddresses, family: Family) -> Vec<String> {
        let macs: BTreeSet<_> = previous.iter().flat_map(|peer| &peer.macs).collect();
        let mut adopted = Vec::new();
        for (name, addresses) in nodes.iter().take_while(|_| !macs.is_empty()) {
            if !self.entries.contains_key(name)
                && macs.contains(&tunnel_mac(name))
                && let Some(address) = addresses.iter().find(|ip| Family::of(**ip) == family)
                && let Some(entry) = self.find_or_add(name, *address)
            {
                entry.missing_since = Some(now);
                adopted.push(name.clone());
            }
        }
        adopted
    }

    /// Updates which peers seem dead. Their open connections wait as long as those of a peer in this node's subnets.
    /// Returns when to call this again.
    pub fn mark_dead(
        &mut self,
        now: Uptime,
        timeouts: DeadPeerTimeouts,
        is_dead: impl Fn(&str) -> bool,
    ) -> Option<Uptime> {
        let mut deadlines = Vec::new();
        for (name, entry) in &mut self.entries {
            let previous = (entry.peer.seems_dead, entry.is_given_up);
            entry.peer.seems_dead = is_dead(name);
            entry.dead_since = entry.peer.seems_dead.then(|| entry.dead_since.unwrap_or(now));

            let deadline = entry.dead_since.map(|since| since + timeouts.removal);
            entry.is_given_up = deadline.is_some_and(|at| at <= now);
            self.has_changed |= previous != (entry.peer.seems_dead, entry.is_given_up);
            deadlines.extend(deadline);
            deadlines.extend(entry.missing_since.map(|since| since + ABSENCE_TIMEOUT));
        }
        deadlines.into_iter().filter(|at| now < *at).min()
    }

    /// Whether anything has changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub(in crate::dsr) fn remotes(&self) -> Vec<RemoteEndpoint> {
        self.entries.values().map(|entry| entry.peer.endpoint).collect()
    }

    /// The peers for the DSR table, sorted by name. A node is left out if another node has its number.
    pub(super) fn numbered(&self, near: &PeerList) -> Vec<TunnelPeer> {
        let mut numbers: BTreeSet<u32> = near.iter().map(|peer| peer.number).collect();
        let current = self.entries.values().filter(|entry| !entry.is_given_up);
        let numbered = current.filter_map(|PeerEntry { peer, .. }| {
            let number = match near.get(&peer.name) {
                Some(near_peer) => near_peer.number,
                None => numbers.insert(peer.number).then_some(peer.number)?,
            };
            Some(TunnelPeer { number, ..peer.clone() })
        });
        numbered.collect()
    }
}
