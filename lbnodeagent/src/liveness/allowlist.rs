//! Allowlist for an agent's ports: the addresses of this cluster's Nodes.
//!
//! Keys authenticate senders, not addresses. But packets from other addresses need not be read at all. Until the Nodes are known, as when
//! an agent starts, every address is allowed: joining must not wait for the API server, and all limits apply then too.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};

/// IPv6 addresses that share this much are of one subnet (RFC 4291 section 2.5.4).
const SUBNET: u32 = 64;

/// The addresses as they are now. Cheap to clone; all clones are one.
#[derive(Clone, Debug, Default)]
pub struct PeerAllowlist(Arc<RwLock<Option<BTreeSet<IpAddr>>>>);

impl PeerAllowlist {
    /// Sets them.
    pub fn set(&self, addresses: BTreeSet<IpAddr>) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if known.as_ref() != Some(&addresses) {
            *known = Some(addresses);
        }
    }

    /// Whether the list contains this address, or does not exist yet.
    pub fn has(&self, address: IpAddr) -> bool {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        known
            .as_ref()
            .is_none_or(|known| known.contains(&address.to_canonical()))
    }

    /// The same, also for IPv6 addresses in the subnet of a listed one: a node may send from a temporary address (RFC 8981).
    pub(crate) fn has_about(&self, address: IpAddr) -> bool {
        if self.has(address) {
            return true;
        }
        let IpAddr::V6(address) = address else { return false };
        let subnet = address.to_bits() >> SUBNET;
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        known.iter().flatten().any(|known| match known {
            IpAddr::V6(known) => known.to_bits() >> SUBNET == subnet,
            IpAddr::V4(_) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn everybody_is_let_in_until_the_nodes_are_known_and_nobody_else_afterwards() {
        let known = PeerAllowlist::default();
        assert!(known.has(ip("192.0.2.1")) && known.has_about(ip("192.0.2.1")));
        known.clone().set([ip("192.0.2.9"), ip("2001:db8::9")].into());
        for (address, has, has_about) in [
            ("192.0.2.9", true, true),
            ("::ffff:192.0.2.9", true, true),
            ("192.0.2.8", false, false),
            ("2001:db8::9", true, true),
            ("2001:db8::dead:beef", false, true),
            ("2001:db8:0:1::9", false, false),
        ] {
            assert_eq!(known.has(ip(address)), has, "{address}");
            assert_eq!(known.has_about(ip(address)), has_about, "{address}");
        }
        known.set(BTreeSet::new());
        assert!(!known.has(ip("192.0.2.9")), "no Node at all is an answer too");
    }
}
