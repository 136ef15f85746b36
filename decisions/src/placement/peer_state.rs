//! The peers that the failure detector probes, and their states.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::placement::neighbor::Mac;

/// The normal time between heartbeats. A node requests a longer interval if it has many targets or is short of CPU.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// The value of [`ProbeTarget::link`] if the peer shares no subnet with this node.
pub const OFF_LINK_INDEX: u32 = 0;

pub type PeerStates = BTreeMap<ProbeTarget, PeerState>;

/// Whether any of a node's probed addresses has the `wanted` state.
pub fn has_peer_state(states: &PeerStates, node: &str, wanted: PeerState) -> bool {
    states
        .iter()
        .any(|(target, state)| target.node == node && *state == wanted)
}

/// One address at which a peer is probed. Each of a peer's addresses has its own state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProbeTarget {
    pub node: String,
    /// Index of this node's link in the peer's subnet.
    pub link: u32,
    /// The peer's own IP address, which the probes are sent to.
    pub address: IpAddr,
}

/// Parameters for an ARP or NDP probe. When a peer's agent stops replying, this probe checks whether the peer's kernel
/// still has an address.
///
/// The probe goes to the MAC address that the peer published by gossip, and only replies from that MAC address count.
/// Another host with the same IP therefore can't make the peer look alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighborProbeParams {
    /// The IP address to probe. While the peer is a gossip member, this is the peer's own IP. Once gossip has declared
    /// the peer down, it is one of the peer's VIPs.
    pub ip: IpAddr,
    /// The peer's MAC address on this link.
    pub mac: Mac,
    /// The Ethernet address of this node's link.
    pub own_mac: Mac,
    /// The probe's source IP. This is normally this node's own address in the subnet. The unspecified address makes it
    /// an RFC 5227 ARP probe, which is only allowed if `ip` is a VIP.
    pub own_ip: IpAddr,
}

/// A link index, and the parameters for probing a peer on that link.
pub type LinkProbe = (u32, NeighborProbeParams);

/// For each probe target whose node holds IPv4 VIPs, the ARP probe for one of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerVips(BTreeMap<ProbeTarget, LinkProbe>);

impl PeerVips {
    pub fn get(&self, target: &ProbeTarget) -> Option<LinkProbe> {
        self.0.get(target).copied()
    }

    /// Adds a probe unless the target has one. A VIP on the target's own link replaces a VIP on another link.
    pub(crate) fn add(&mut self, target: ProbeTarget, link: u32, build: impl FnOnce() -> Option<NeighborProbeParams>) {
        match self.0.entry(target) {
            Entry::Vacant(entry) => _ = build().map(|probe| entry.insert((link, probe))),
            Entry::Occupied(mut entry) if entry.key().link == link && entry.get().0 != link => {
                _ = build().map(|probe| entry.insert((link, probe)));
            }
            Entry::Occupied(_) => {}
        }
    }

    /// Merges `update`, which was planned for only `vips`. Returns the nodes that are left with a target that has lost
    /// its probe.
    pub fn merge(&mut self, vips: &BTreeSet<IpAddr>, update: &Self) -> BTreeSet<String> {
        let replanned: Vec<_> = self
            .0
            .extract_if(.., |_, (_, probe)| vips.contains(&probe.ip))
            .collect();
        for (target, (link, probe)) in &update.0 {
            self.add(target.clone(), *link, || Some(*probe));
        }
        let lost = replanned.into_iter().filter(|(target, _)| !self.0.contains_key(target));
        lost.map(|(target, _)| target.node).collect()
    }
}

/// The peers that this node must monitor because it may have to take over their VIPs. Each value holds the parameters
/// for an ARP or NDP probe, or is `None` if the peer's kernel can't be probed, for example on a link without ARP.
pub type ProbeTargets = BTreeMap<ProbeTarget, Option<NeighborProbeParams>>;

/// Result of probing a peer. The names of the variants appear in logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerState {
    /// Probing has just begun.
    Unknown,
    /// The peer's agent replies.
    Agent,
    /// The peer's agent doesn't reply, but its kernel still replies for the probed address.
    Node,
    /// The peer used to reply, but neither its agent nor its kernel does now.
    Silent,
    /// Neither the peer's agent nor its kernel has ever replied.
    Unheard,
}

impl PeerState {
    /// Whether the peer's agent or kernel replies.
    pub const fn is_answering(self) -> bool {
        matches!(self, Self::Agent | Self::Node)
    }
}
