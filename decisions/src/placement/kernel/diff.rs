//! Compares the desired VIPs with the kernel's addresses, and computes the changes to make.
//!
//! This module does no I/O. Other modules decide which VIPs are desired, and apply the changes.
//!
//! The agent *marks* each address that it adds with a special address protocol or route metric. Marked addresses are
//! called *managed*, and only managed addresses are changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::{KernelAddress, KernelVips};

/// How long the kernel keeps an address unless it is refreshed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AddressLifetime {
    /// The address stays until it is removed.
    #[default]
    Forever,
    /// The kernel removes the address after this many seconds.
    Seconds(u32),
}

impl AddressLifetime {
    /// Whether an address that expires in `expires_in` seconds can be left as it is. With a finite lifetime, the
    /// remaining time must be at least three quarters of the lifetime and no more than the whole lifetime.
    ///
    /// A refresh is only due after half the lifetime. Refreshing earlier lets one pass serve VIPs of different ages.
    fn is_fresh(self, expires_in: Option<u32>) -> bool {
        match (self, expires_in) {
            (Self::Forever, None) => true,
            (Self::Seconds(lifetime), Some(remaining)) => (lifetime - lifetime / 4..=lifetime).contains(&remaining),
            (Self::Forever, Some(_)) | (Self::Seconds(_), None) => false,
        }
    }
}

/// Added to refresh delays, because the kernel counts lifetimes in whole seconds.
const LIFETIME_SLACK: Duration = Duration::from_secs(1);

/// A VIP with the link, prefix length, lifetimes and flags that it should have in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct VipAddress {
    /// Index of the link that should have the VIP.
    pub link: u32,
    pub ip: IpAddr,
    /// Prefix length in bits. A local IPv4 VIP normally uses the length of the interface's subnet, and a routed VIP
    /// uses its pool's aggregation.
    pub prefix_len: u8,
    /// The valid lifetime. The address is refreshed before more than half of it has passed.
    pub valid: AddressLifetime,
    /// The preferred lifetime, which is never longer than `valid`.
    pub preferred: AddressLifetime,
    /// Adds the address with a preferred lifetime of 0. For IPv6, the kernel then avoids it as a source address (RFC
    /// 6724 rule 3). For IPv4, the flag only affects programs such as Flannel and Avahi, which skip deprecated
    /// addresses.
    pub is_deprecated: bool,
    /// Adds no route to the prefix (`IFA_F_NOPREFIXROUTE`).
    pub no_prefix_route: bool,
    /// Adds an IPv4 address with scope `link`, so that the kernel doesn't use the VIP as a source IP on other links.
    /// When sending over a link that has no address, such as a Pod's veth, the kernel picks the first global address
    /// that it finds on any link.
    pub is_link_scoped: bool,
    /// Replaces an existing address that has another scope. The kernel can't change the scope in place.
    pub enforces_scope: bool,
    /// The uplink on which a hidden IPv6 VIP is also an anycast address.
    pub anycast_link: Option<u32>,
}

impl VipAddress {
    /// A local VIP that is deprecated and has no expiry.
    pub const fn local(link: u32, ip: IpAddr, prefix_len: u8) -> Self {
        Self {
            link,
            ip,
            prefix_len,
            valid: AddressLifetime::Forever,
            preferred: AddressLifetime::Forever,
            is_deprecated: true,
            no_prefix_route: ip.is_ipv6(),
            is_link_scoped: false,
            enforces_scope: false,
            anycast_link: None,
        }
    }

    /// A routed VIP for the dummy interface. The kernel adds a prefix route for it, which routing daemons can pick up.
    pub const fn routed(link: u32, ip: IpAddr, prefix_len: u8) -> Self {
        Self {
            is_deprecated: ip.is_ipv6(),
            no_prefix_route: false,
            ..Self::local(link, ip, prefix_len)
        }
    }

    /// This local VIP as an address of the link for hidden VIPs.
    #[must_use]
    pub const fn hidden_on(self, link: u32) -> Self {
        match self.ip {
            IpAddr::V4(_) => Self {
                link,
                prefix_len: 32,
                is_link_scoped: true,
                ..self
            },
            IpAddr::V6(_) => Self {
                link,
                prefix_len: 128,
                no_prefix_route: true,
                anycast_link: Some(self.link),
                ..self
            },
        }
    }

    /// A VIP with the properties of an existing address.
    pub fn from_kernel(address: &KernelAddress) -> Self {
        let expires_in = address.expires_in;
        Self {
            valid: expires_in.map_or(AddressLifetime::Forever, AddressLifetime::Seconds),
            is_deprecated: address.is_deprecated,
            no_prefix_route: address.has_no_prefix_route,
            is_link_scoped: address.is_link_scoped,
            anycast_link: address.anycast_link,
            ..Self::local(address.link, address.ip, address.prefix_len)
        }
    }

    /// The address as the kernel will report it once this VIP has been added.
    pub const fn to_kernel_address(&self) -> KernelAddress {
        KernelAddress {
            is_managed: true,
            expires_in: match self.valid {
                AddressLifetime::Forever => None,
                AddressLifetime::Seconds(seconds) => Some(seconds),
            },
            is_deprecated: self.is_deprecated,
            has_no_prefix_route: self.no_prefix_route,
            is_link_scoped: self.is_link_scoped,
            anycast_link: self.anycast_link,
            ..KernelAddress::new(self.link, self.ip, self.prefix_len)
        }
    }

    /// Whether an existing address with the same link and IP already matches this VIP, so that it needs no change.
    pub fn is_satisfied_by(&self, actual: &KernelAddress) -> bool {
        // A short preferred lifetime can run out between two refreshes, which deprecates the address.
        let may_age = self.valid != AddressLifetime::Forever && self.preferred != self.valid;
        let has_deprecation = self.is_deprecated == actual.is_deprecated || (may_age && actual.is_deprecated);
        self.has_same_flags(actual) && has_deprecation && self.valid.is_fresh(actual.expires_in)
    }

    /// Whether an existing address has the right prefix length and flags, so that the kernel can update it in place.
    /// The address may still have the wrong lifetimes, or not be marked as managed by the agent.
    pub fn has_same_flags(&self, actual: &KernelAddress) -> bool {
        let same_deprecation = !self.ip.is_ipv6() || self.is_deprecated == actual.is_deprecated;
        let same_scope = !self.enforces_scope || self.is_link_scoped == actual.is_link_scoped;
        let same_prefix = self.prefix_len == actual.prefix_len && self.no_prefix_route == actual.has_no_prefix_route;
        same_prefix && same_deprecation && same_scope && self.anycast_link == actual.anycast_link
    }

    /// Time until this VIP must be refreshed, or `None` if it never expires. `actual` is the kernel's address as it was
    /// before the latest changes were applied, or `None` if the VIP has just been added.
    fn time_to_refresh(&self, actual: Option<&KernelAddress>) -> Option<Duration> {
        let AddressLifetime::Seconds(lifetime) = self.valid else {
            return None;
        };
        let unchanged = actual.filter(|actual| self.valid.is_fresh(actual.expires_in));
        let expires_in = unchanged.and_then(|actual| actual.expires_in).unwrap_or(lifetime);
        let remaining = expires_in.saturating_sub(lifetime / 2);
        Some(Duration::from_secs(remaining.into()) + LIFETIME_SLACK)
    }
}

/// One change to the kernel's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AddressChange {
    Add(VipAddress),
    /// Updates an existing address in place, because it has the wrong lifetimes or isn't yet marked as managed by the
    /// agent.
    Refresh(VipAddress),
    /// Replaces an existing address that has the wrong prefix length or flags, or that has displaced the node IP as the
    /// subnet's primary address.
    Replace {
        /// The existing address's prefix length.
        old_prefix_len: u8,
        /// The desired address.
        new: VipAddress,
    },
    Remove {
        /// Index of the link that has the address.
        link: u32,
        ip: IpAddr,
        /// The existing address's prefix length.
        prefix_len: u8,
    },
}

impl AddressChange {
    pub const fn for_removal(address: &KernelAddress) -> Self {
        Self::Remove {
            link: address.link,
            ip: address.ip,
            prefix_len: address.prefix_len,
        }
    }

    /// The link and IP that this change affects.
    pub const fn key(&self) -> (u32, IpAddr) {
        match self {
            Self::Add(vip) | Self::Refresh(vip) | Self::Replace { new: vip, .. } => (vip.link, vip.ip),
            Self::Remove { link, ip, .. } => (*link, *ip),
        }
    }
}

/// Computes the changes needed to make the kernel's managed addresses match `desired`. Addresses that the agent doesn't
/// manage are left alone.
///
/// Additions come first, then refreshes and replacements, then removals. A VIP that moves to another link is therefore
/// never absent from the node, unless it becomes an anycast address. Within each of the three phases, changes are
/// sorted by link and IP.
pub fn diff_addresses(desired: &BTreeSet<VipAddress>, actual: &KernelVips) -> Vec<AddressChange> {
    let wanted: BTreeMap<(u32, IpAddr), &VipAddress> = desired.iter().map(|vip| ((vip.link, vip.ip), vip)).collect();
    let key_of = |address: &KernelAddress| (address.link, address.ip);
    let mut held: Vec<&KernelAddress> = actual.iter().collect();
    held.sort_by_key(|address| key_of(address));

    let mut additions = Vec::new();
    let mut replacements = Vec::new();
    let mut removals = Vec::new();
    for (key, vip) in &wanted {
        // A link can have several copies of an IPv4 address with different prefix lengths. Keep only one copy.
        let first = held.partition_point(|address| key_of(address) < *key);
        let present = held
            .iter()
            .skip(first)
            .copied()
            .take_while(|address| key_of(address) == *key);
        let is_misplaced = actual.acts_as_primary(*key);
        let (matching, mut others): (Vec<&KernelAddress>, Vec<&KernelAddress>) =
            present.partition(|address| address.is_managed && vip.is_satisfied_by(address) && !is_misplaced);

        if matching.is_empty() {
            // Keep the copy that already has the desired prefix length. If another copy were changed to that length,
            // the later removal of the surplus copy would delete the VIP.
            others.sort_by_key(|address| address.prefix_len == vip.prefix_len);
            match others.pop() {
                None => additions.push(AddressChange::Add(**vip)),
                Some(address) if vip.has_same_flags(address) && !is_misplaced => {
                    replacements.push(AddressChange::Refresh(**vip));
                }
                Some(address) => replacements.push(AddressChange::Replace {
                    old_prefix_len: address.prefix_len,
                    new: **vip,
                }),
            }
        }
        removals.extend(others.into_iter().map(AddressChange::for_removal));
    }

    held.retain(|address| !wanted.contains_key(&key_of(address)));
    removals.extend(held.into_iter().map(AddressChange::for_removal));
    additions.into_iter().chain(replacements).chain(removals).collect()
}

/// Time until the next address in `desired` must be refreshed, or `None` if they never expire. `actual` is the kernel's
/// state before the latest changes were applied.
pub fn next_refresh_in(desired: &BTreeSet<VipAddress>, actual: &KernelVips) -> Option<Duration> {
    let mut expiring = desired
        .iter()
        .filter(|vip| vip.valid != AddressLifetime::Forever)
        .peekable();
    expiring.peek()?;

    let held: BTreeMap<_, _> = actual
        .iter()
        .map(|address| ((address.link, address.ip), address))
        .collect();
    let waits = expiring.filter_map(|vip| vip.time_to_refresh(held.get(&(vip.link, vip.ip)).copied()));
    waits.min()
}

#[cfg(test)]
mod tests;
