//! The VIPs that a node's kernel currently has.

use std::collections::BTreeSet;

use super::{KernelAddress, KernelSnapshot};
use crate::placement::reconcile_scope::LinkAddress;

/// The addresses that the agent may change or remove: those that carry its mark, and those that it adopts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelVips {
    addresses: Vec<KernelAddress>,
    /// The IPv4 VIPs that the kernel lists before the node's own address in the same subnet.
    ///
    /// The first address in a subnet is the primary one, which the node uses as its source IP. A VIP becomes primary if
    /// the node's own address is removed and added again, as DHCP clients and network managers do.
    acting_as_primary: BTreeSet<LinkAddress>,
}

impl From<&KernelSnapshot> for KernelVips {
    fn from(kernel: &KernelSnapshot) -> Self {
        Self::adopting(kernel, |_| false)
    }
}

impl From<Vec<KernelAddress>> for KernelVips {
    fn from(addresses: Vec<KernelAddress>) -> Self {
        Self {
            addresses,
            acting_as_primary: BTreeSet::new(),
        }
    }
}

impl KernelVips {
    /// Collects the managed addresses, and the unmarked ones that satisfy `should_adopt`, such as VIPs that another
    /// load balancer left behind. [`super::diff_addresses`] marks each adopted address as the agent's if it is a
    /// desired VIP, and removes it otherwise. The control-plane VIP is never adopted.
    pub fn adopting(kernel: &KernelSnapshot, should_adopt: impl Fn(&KernelAddress) -> bool) -> Self {
        let is_vip =
            |address: &&KernelAddress| address.is_managed || (!address.is_control_plane_vip && should_adopt(address));

        let mut acting_as_primary = BTreeSet::new();
        let is_displaced = |address: &&KernelAddress| address.is_secondary && address.ip.is_ipv4() && !is_vip(address);
        for own in kernel.addresses.iter().filter(is_displaced) {
            // The kernel lists a subnet's primary address first.
            let same_subnet = kernel.addresses.iter().filter(|address| address.is_in_same_subnet(own));
            acting_as_primary.extend(same_subnet.take_while(is_vip).map(|vip| (vip.link, vip.ip)));
        }

        Self {
            addresses: kernel.addresses.iter().filter(is_vip).copied().collect(),
            acting_as_primary,
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &KernelAddress> {
        self.addresses.iter()
    }

    pub const fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// The addresses that don't carry the agent's mark yet.
    pub fn adopted(&self) -> impl Iterator<Item = &KernelAddress> {
        self.iter().filter(|address| !address.is_managed)
    }

    pub(super) fn acts_as_primary(&self, address: LinkAddress) -> bool {
        self.acting_as_primary.contains(&address)
    }
}
