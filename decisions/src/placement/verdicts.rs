//! Nodes that the standby watch monitors, and its verdicts about them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::placement::neighbor::Mac;

/// Verdicts about all watched nodes.
pub type Verdicts = BTreeMap<Watched, Verdict>;

/// A watched node at one of its addresses. Verdicts about one address do not apply to the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Watched {
    /// Name of the node.
    pub node: String,
    /// Index of this node's link that has the VIPs' subnet.
    pub link: u32,
    /// The node's own address in that subnet.
    pub address: IpAddr,
}

/// Probe to a node's kernel while its agent does not answer: does it hold an address? The probe goes to the MAC address that the node has
/// reported by gossip, and only answers from there count. Another host with one of the addresses does not keep the node alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inquiry {
    /// The address it is to hold: its own while it is a member, then a VIP.
    pub ip: IpAddr,
    /// Its Ethernet address there.
    pub mac: Mac,
    /// The Ethernet address of this node's link.
    pub own_mac: Mac,
    /// This node's own address in the subnet.
    pub own: IpAddr,
}

/// Watches that VIPs need, with the probes to kernels. There is no such probe on a link without ARP.
pub type Watches = BTreeMap<Watched, Option<Inquiry>>;

/// Result of watching a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verdict {
    /// Not known yet: the watch has just begun.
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

impl Verdict {
    /// Whether agent or kernel answers.
    pub const fn is_heard(self) -> bool {
        matches!(self, Self::Agent | Self::Node)
    }
}
