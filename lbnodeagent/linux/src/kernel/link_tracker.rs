//! Decides which kernel notifications matter, and when the kernel's complete tables must be read again.
//!
//! The kernel can't list only the default routes, or only the links that don't belong to Pods. Finding them takes a
//! *scan* of all links, addresses and routes, which is too slow for a failover on a large node. Between scans, a
//! snapshot queries only the links that the last scan kept, and reuses its default routes.

use decisions::placement::kernel::{DefaultRoute, KernelAddress, Link, PodLinkFilter};

use super::address_cache::AddressCache;

/// A change that the kernel has reported.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Notification {
    NewLink(Link),
    DeletedLink(u32),
    NewAddress(KernelAddress),
    DeletedAddress(KernelAddress),
    /// A route without a gateway was added to this link, or removed from it.
    DirectRoute(u32),
    /// A default route has changed, or a notification was lost or couldn't be parsed.
    Other,
}

#[derive(Debug, Default)]
pub(super) struct LinkTracker {
    /// `None` if snapshots include Pod links. Every snapshot is then a scan.
    pub(super) filter: Option<PodLinkFilter>,
    /// `None` if the next snapshot must be a scan.
    pub(super) last_scan: Option<Scan>,
}

#[derive(Debug)]
pub(super) struct Scan {
    pub(super) default_routes: Vec<DefaultRoute>,
    /// The link for routed VIPs at the time of the scan.
    pub(super) dummy_index: u32,
}

impl LinkTracker {
    /// Returns whether the change affects a snapshot, and wasn't made by this process.
    pub(super) fn handle_notification(&mut self, notification: &Notification, cache: &AddressCache) -> bool {
        let is_unexpected = match notification {
            Notification::NewAddress(address) => cache.is_unexpected_addition(address),
            Notification::DeletedAddress(address) => cache.is_unexpected_removal(address),
            _ => true,
        };
        let Some(filter) = self.filter.as_ref().filter(|_| is_unexpected) else {
            return is_unexpected;
        };

        let kept = filter.kept_links();
        let (is_relevant, needs_scan) = match notification {
            Notification::NewLink(link) => match kept.get(&link.index) {
                Some(known) => (known != link, true),
                None => (!filter.may_be_pod(link), true),
            },
            Notification::DeletedLink(link) | Notification::DirectRoute(link) => (kept.contains_key(link), true),
            Notification::NewAddress(address) if kept.contains_key(&address.link) => (true, false),
            Notification::NewAddress(address) => (!filter.is_pod_address(address), true),
            // The kernel silently removes the IPv4 routes that depend on an address.
            Notification::DeletedAddress(address) => (
                kept.contains_key(&address.link),
                address.ip.is_ipv4() && !address.is_managed,
            ),
            Notification::Other => (true, true),
        };

        if is_relevant && needs_scan {
            self.last_scan = None;
        }
        is_relevant
    }
}
