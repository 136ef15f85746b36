//! Restricts the agent's ports to the IP addresses of this cluster's Nodes.
//!
//! The gossip key already authenticates senders. The allowlist only saves the agent from processing packets from hosts
//! outside the cluster. Until a starting agent has listed the Nodes, every address is allowed, because joining the
//! gossip must not depend on the API server. The other limits on incoming traffic still apply during that time.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};

/// The length of an IPv6 interface ID. Addresses in one subnet differ only in these low bits (RFC 4291 section 2.5.4).
const INTERFACE_ID_BITS: u32 = 64;

/// The allowed source addresses. All clones share one list.
#[derive(Clone, Debug, Default)]
pub struct PeerAllowlist(Arc<RwLock<Option<BTreeSet<IpAddr>>>>);

impl PeerAllowlist {
    pub fn set(&self, addresses: BTreeSet<IpAddr>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(addresses);
    }

    /// Whether `address` is on the list. Before the list is first set, every address is allowed.
    pub fn allows(&self, address: IpAddr) -> bool {
        let allowed = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let address = address.to_canonical();
        allowed.as_ref().is_none_or(|allowed| allowed.contains(&address))
    }

    /// Like [`Self::allows`], but also accepts any IPv6 address in the same /64 as a listed address, because a node may
    /// send from a temporary address (RFC 8981).
    pub(crate) fn allows_subnet(&self, address: IpAddr) -> bool {
        if self.allows(address) {
            return true;
        }

        let IpAddr::V6(address) = address else { return false };
        let subnet = address.to_bits() >> INTERFACE_ID_BITS;
        let allowed = self.0.read().unwrap_or_else(PoisonError::into_inner);
        allowed.iter().flatten().any(|entry| match entry {
            IpAddr::V6(entry) => entry.to_bits() >> INTERFACE_ID_BITS == subnet,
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
    fn allows_all_until_set_then_only_nodes() {
        let allowlist = PeerAllowlist::default();
        assert!(allowlist.allows(ip("192.0.2.1")) && allowlist.allows_subnet(ip("192.0.2.1")));

        allowlist.clone().set([ip("192.0.2.9"), ip("2001:db8::9")].into());
        for (address, is_allowed, is_subnet_allowed) in [
            ("192.0.2.9", true, true),
            ("::ffff:192.0.2.9", true, true),
            ("192.0.2.8", false, false),
            ("2001:db8::9", true, true),
            ("2001:db8::dead:beef", false, true),
            ("2001:db8:0:1::9", false, false),
        ] {
            assert_eq!(allowlist.allows(ip(address)), is_allowed, "{address}");
            assert_eq!(allowlist.allows_subnet(ip(address)), is_subnet_allowed, "{address}");
        }

        allowlist.set(BTreeSet::new());
        assert!(!allowlist.allows(ip("192.0.2.9")), "no Node at all is an answer too");
    }
}
