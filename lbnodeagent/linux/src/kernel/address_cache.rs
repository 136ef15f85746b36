//! A cache of the addresses that the agent manages. It lets the agent recognise the notifications for its own changes,
//! so that they don't trigger a full sync.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use decisions::placement::kernel::{KernelAddress, VipAddress};

#[derive(Debug, Default)]
pub(super) struct AddressCache(Mutex<CachedAddresses>);

#[derive(Debug, Default)]
struct CachedAddresses {
    /// Keyed by IP address and link index.
    addresses: BTreeMap<(IpAddr, u32), VipAddress>,
    /// The control-plane VIPs in the last dump, with their link indexes. Their lifetimes are refreshed constantly, and
    /// those notifications must be ignored.
    api_addresses: BTreeSet<(IpAddr, u32)>,
}

impl AddressCache {
    fn lock(&self) -> MutexGuard<'_, CachedAddresses> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an address to the cache before it is added to the kernel. Returns the previous entry, to pass to
    /// [`AddressCache::restore`] if the request fails.
    pub(super) fn add(&self, vip: &VipAddress) -> Option<VipAddress> {
        self.lock().addresses.insert((vip.ip, vip.link), *vip)
    }

    /// Removes an address from the cache before it is removed from the kernel. Returns its entry, to pass to
    /// [`AddressCache::restore`] if the request fails.
    pub(super) fn remove(&self, link: u32, ip: IpAddr, prefix_len: u8) -> Option<VipAddress> {
        match self.lock().addresses.entry((ip, link)) {
            Entry::Occupied(entry) if entry.get().prefix_len == prefix_len => Some(entry.remove()),
            // Keep an entry for the same IP with a different prefix length.
            _ => None,
        }
    }

    pub(super) fn restore(&self, link: u32, ip: IpAddr, cached: Option<VipAddress>) {
        let addresses = &mut self.lock().addresses;
        match cached {
            Some(vip) => _ = addresses.insert((ip, link), vip),
            None => _ = addresses.remove(&(ip, link)),
        }
    }

    /// Replaces the cache's contents with the results of a kernel dump.
    pub(super) fn replace_all(&self, addresses: &[KernelAddress]) {
        let managed = addresses
            .iter()
            .filter(|address| address.is_managed)
            .map(|address| ((address.ip, address.link), VipAddress::from_kernel(address)));
        let api_addresses = addresses.iter().filter(|address| address.is_control_plane_vip);

        let mut state = self.lock();
        state.addresses = managed.collect();
        state.api_addresses = api_addresses.map(|address| (address.ip, address.link)).collect();
    }

    /// Returns the cached entries for `ip` on all links.
    pub(super) fn get(&self, ip: IpAddr) -> Vec<KernelAddress> {
        let state = self.lock();
        state
            .addresses
            .range((ip, u32::MIN)..=(ip, u32::MAX))
            .map(|(_, vip)| vip.to_kernel_address())
            .collect()
    }

    /// Whether an `RTM_NEWADDR` notification differs from what the agent has added.
    pub(super) fn is_unexpected_addition(&self, address: &KernelAddress) -> bool {
        let state = self.lock();
        if address.is_control_plane_vip && state.api_addresses.contains(&(address.ip, address.link)) {
            return false;
        }

        // A notification doesn't say whether the IP is also an anycast address.
        let cached = state.addresses.get(&(address.ip, address.link));
        let cached = cached.map(|vip| VipAddress {
            anycast_link: None,
            ..*vip
        });
        address.is_dad_failed || !address.is_managed || cached.is_none_or(|vip| !vip.is_satisfied_by(address))
    }

    /// Whether an `RTM_DELADDR` notification is about an address that the agent hasn't removed.
    pub(super) fn is_unexpected_removal(&self, address: &KernelAddress) -> bool {
        let state = self.lock();
        let cached = state.addresses.get(&(address.ip, address.link));
        !address.is_managed || cached.is_some_and(|vip| vip.prefix_len == address.prefix_len)
    }
}
