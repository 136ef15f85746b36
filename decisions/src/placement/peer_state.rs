//! The peers that the failure detector probes, and their states.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::placement::neighbor::Mac;

/// [`ProbeTarget::link`] of a node in no subnet of this node.
pub const OFF_LINK_INDEX: u32 = 0;

pub type PeerStates = BTreeMap<ProbeTarget, PeerState>;

/// Whether a node has this state at any of its addresses.
pub fn has_peer_state(states: &PeerStates, node: &str, wanted: PeerState) -> bool {
    states
        .iter()
        .any(|(target, state)| target.node == node && *state == wanted)
}

/// A peer at one of its addresses. The state of one address does not apply to the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProbeTarget {
    pub node: String,
    /// Index of this node's link that has the subnet.
    pub link: u32,
    /// The node's own address in that subnet.
    pub address: IpAddr,
}

/// Probe to a node's kernel while its agent does not answer: does it hold an address? The probe goes to the MAC address
/// that the node has reported by gossip, and only answers from there count. Another host with one of the addresses does
/// not keep the node alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighborProbeParams {
    /// The address that it must hold: its own while it is a member, then a VIP.
    pub ip: IpAddr,
    /// Its Ethernet address there.
    pub mac: Mac,
    /// The Ethernet address of this node's link.
    pub own_mac: Mac,
    /// This node's own address in the subnet. Unspecified for an ARP probe.
    pub own_ip: IpAddr,
}

/// The peers that VIPs need probed, each with the probe of its kernel. A link without ARP has no such probe.
pub type ProbeTargets = BTreeMap<ProbeTarget, Option<NeighborProbeParams>>;

/// Result of probing a peer. The names of the variants appear in logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerState {
    /// Probing has just begun.
    Unknown,
    /// Its agent answers.
    Agent,
    /// Its agent does not answer, but its kernel does, and holds the address in question.
    Node,
    /// Neither answers any longer.
    Silent,
    /// Neither has ever answered.
    Unheard,
}

impl PeerState {
    /// Whether agent or kernel answers.
    pub const fn is_answering(self) -> bool {
        matches!(self, Self::Agent | Self::Node)
    }
}
