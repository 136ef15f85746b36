//! Renews the local VIPs that the previous agent left on this node, while this agent waits for the API server or
//! its peers.

use std::collections::BTreeSet;

use crds::lbnodeagent::HIDDEN_INTERFACE;
use decisions::Uptime;
use decisions::placement::config::MIN_LIFETIME_SECONDS;
use linux::kernel::{
    AddressChange, AddressLifetime, KernelAddress, KernelSnapshot, KernelVips, Link, VipAddress, diff_addresses,
    next_refresh_in,
};

#[derive(Debug, Default)]
pub(crate) struct InheritedVips {
    /// The configured lifetime is unknown without the API server, so each VIP is renewed to the time that it had left
    /// when this agent started.
    vips: BTreeSet<VipAddress>,
    renew_at: Option<Uptime>,
}

impl InheritedVips {
    pub(crate) fn new(now: Uptime, kernel: &KernelSnapshot) -> Self {
        let has_local_vips = |link: &Link| !link.is_noarp || link.name == HIDDEN_INTERFACE;
        let is_local = |address: &&KernelAddress| kernel.link(address.link).is_some_and(has_local_vips);
        let vips = kernel.managed_addresses().filter(is_local).filter_map(|address| {
            Some(VipAddress {
                valid: AddressLifetime::Seconds(address.expires_in?.max(MIN_LIFETIME_SECONDS)),
                ..VipAddress::from_kernel(address)
            })
        });

        let vips: BTreeSet<VipAddress> = vips.collect();
        Self {
            renew_at: (!vips.is_empty()).then_some(now),
            vips,
        }
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = VipAddress> {
        self.vips.iter().copied()
    }

    pub(crate) const fn renew_at(&self) -> Option<Uptime> {
        self.renew_at
    }

    /// Returns the renewals that are due. A VIP that has disappeared isn't restored, because another node may have it.
    pub(crate) fn take_renewals(&mut self, now: Uptime, kernel: &KernelSnapshot) -> Vec<AddressChange> {
        let held: KernelVips = kernel.into();
        let present: BTreeSet<_> = held.iter().map(|address| (address.link, address.ip)).collect();
        self.vips.retain(|vip| present.contains(&(vip.link, vip.ip)));
        self.renew_at = next_refresh_in(&self.vips, &held).map(|wait| now + wait);

        let mut changes = diff_addresses(&self.vips, &held);
        changes.retain(|change| matches!(change, AddressChange::Refresh(_)));
        changes
    }
}
