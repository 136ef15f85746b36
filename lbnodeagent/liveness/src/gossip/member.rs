//! A node that gossip considers alive.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::node_meta::NodeMeta;

/// The live members by node name, including this node.
pub type LiveMembers = BTreeMap<String, Member>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    /// The member's current gossip address.
    pub addr: SocketAddr,
    /// The member's metadata. This is the default value if the metadata can't be decoded.
    pub meta: NodeMeta,
}

/// Fixtures for the unit tests of this crate and of the agent.
#[doc(hidden)]
#[expect(clippy::unwrap_used, reason = "only tests call this")]
impl Member {
    pub fn for_test(name: &str, ip: &str, meta: NodeMeta) -> Self {
        let name = name.to_owned();
        let addr = SocketAddr::new(ip.parse().unwrap(), 7934);
        Self { name, addr, meta }
    }

    /// Converts the member to a key-value pair for [`LiveMembers`].
    pub fn into_entry(self) -> (String, Self) {
        (self.name.clone(), self)
    }
}
