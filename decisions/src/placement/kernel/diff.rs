//! Desired minus actual: the changes that make the kernel hold exactly the VIPs it should.
//!
//! Pure. Decides neither which VIPs are desired nor how a change is carried out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::snapshot::{KernelAddress, KernelSnapshot};

/// How long an address lives if nobody refreshes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AddressLifetime {
    /// Until removed.
    #[default]
    Forever,
    /// This many seconds, then the kernel removes it.
    Seconds(u32),
}

impl AddressLifetime {
    /// Whether an address with this remaining time needs no refresh: at least half of its lifetime is left.
    fn is_fresh(self, expires_in: Option<u32>) -> bool {
        match (self, expires_in) {
            (Self::Forever, None) => true,
            (Self::Seconds(lifetime), Some(remaining)) => remaining >= lifetime / 2 && remaining <= lifetime,
            (Self::Forever, Some(_)) | (Self::Seconds(_), None) => false,
        }
    }
}

/// The kernel counts whole seconds.
const LIFETIME_SLACK: Duration = Duration::from_secs(1);

/// A VIP as the kernel is to hold it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VipAddress {
    /// Index of the link to put it on.
    pub link: u32,
    pub ip: IpAddr,
    /// Length of the prefix in bits: the mask of the interface's own subnet, or the aggregation of a routed pool.
    pub prefix_len: u8,
    /// How long the kernel keeps it. [`diff_addresses`] refreshes it when half of this time is over.
    pub valid: AddressLifetime,
    /// How long the kernel calls it preferred; never longer than it keeps it.
    pub preferred: AddressLifetime,
    /// Adds the address with preferred lifetime 0. The kernel avoids it as the source of IPv6 connections (RFC 6724
    /// rule 3). For IPv4 only programs read the flag: Flannel and Avahi skip such an address.
    pub is_deprecated: bool,
    /// Adds no route to the prefix (`IFA_F_NOPREFIXROUTE`).
    pub no_prefix_route: bool,
    /// Adds an IPv4 address with the scope `link`. For packets over a link without addresses, such as that of a Pod,
    /// the kernel takes the first global address of any link as the source.
    pub is_link_scoped: bool,
}

impl VipAddress {
    /// A VIP on a node's own interface: kept until removed, and deprecated.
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
        }
    }

    /// A VIP on the dummy interface, with the kernel's prefix route for routing daemons to pick up.
    pub const fn routed(link: u32, ip: IpAddr, prefix_len: u8) -> Self {
        Self {
            is_deprecated: ip.is_ipv6(),
            no_prefix_route: false,
            ..Self::local(link, ip, prefix_len)
        }
    }

    /// A VIP with the properties of an existing address.
    pub fn from_kernel(address: &KernelAddress) -> Self {
        let expires_in = address.expires_in;
        Self {
            valid: expires_in.map_or(AddressLifetime::Forever, AddressLifetime::Seconds),
            is_deprecated: address.is_deprecated,
            no_prefix_route: address.has_no_prefix_route,
            ..Self::local(address.link, address.ip, address.prefix_len)
        }
    }

    /// The address as the kernel lists it after it was added.
    pub const fn to_kernel_address(&self) -> KernelAddress {
        KernelAddress {
            is_managed: true,
            expires_in: match self.valid {
                AddressLifetime::Forever => None,
                AddressLifetime::Seconds(seconds) => Some(seconds),
            },
            is_deprecated: self.is_deprecated,
            has_no_prefix_route: self.no_prefix_route,
            ..KernelAddress::new(self.link, self.ip, self.prefix_len)
        }
    }

    /// Whether an address of the same link and IP needs no change to be this one.
    pub fn is_satisfied_by(&self, actual: &KernelAddress) -> bool {
        // A short preferred lifetime ends between two refreshes.
        let may_age = self.valid != AddressLifetime::Forever && self.preferred != self.valid;
        let has_deprecation = self.is_deprecated == actual.is_deprecated || (may_age && actual.is_deprecated);
        self.has_same_flags(actual) && has_deprecation && self.valid.is_fresh(actual.expires_in) && !actual.is_adopted
    }

    /// Whether at most its lifetimes or its mark differ, which the kernel changes in place.
    pub fn has_same_flags(&self, actual: &KernelAddress) -> bool {
        let same_deprecation = !self.ip.is_ipv6() || self.is_deprecated == actual.is_deprecated;
        self.prefix_len == actual.prefix_len && self.no_prefix_route == actual.has_no_prefix_route && same_deprecation
    }

    /// Time until it must be refreshed, given the address before the last change; `None`: never.
    fn time_to_refresh(&self, actual: Option<&KernelAddress>) -> Option<Duration> {
        let AddressLifetime::Seconds(lifetime) = self.valid else {
            return None;
        };
        let expires_in = actual.map_or(Some(lifetime), |actual| actual.expires_in)?;
        let remaining = expires_in.saturating_sub(lifetime / 2);
        Some(Duration::from_secs(remaining.into()) + LIFETIME_SLACK)
    }
}

/// One step towards the desired state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AddressChange {
    Add(VipAddress),
    /// The address exists, but has other lifetimes or lacks the agent's mark. It is updated in place.
    Refresh(VipAddress),
    /// The address exists, but has another prefix or other flags, or precedes the node's own address.
    Replace {
        /// Prefix length it has now.
        old_prefix_len: u8,
        /// The desired address.
        new: VipAddress,
    },
    Remove {
        /// Link that holds it.
        link: u32,
        ip: IpAddr,
        /// Prefix length it has.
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

    /// Link and address it is about.
    pub const fn key(&self) -> (u32, IpAddr) {
        match self {
            Self::Add(vip) | Self::Refresh(vip) | Self::Replace { new: vip, .. } => (vip.link, vip.ip),
            Self::Remove { link, ip, .. } => (*link, *ip),
        }
    }
}

/// The changes from the managed addresses in the kernel to the desired ones. Additions come first, then refreshes and
/// replacements, then removals, each in address order. So an address that moves to another link is never missing.
/// Foreign addresses are left alone.
pub fn diff_addresses(desired: &BTreeSet<VipAddress>, actual: &KernelSnapshot) -> Vec<AddressChange> {
    let wanted: BTreeMap<(u32, IpAddr), &VipAddress> = desired.iter().map(|vip| ((vip.link, vip.ip), vip)).collect();
    let key_of = |address: &KernelAddress| (address.link, address.ip);
    let mut held: Vec<&KernelAddress> = actual.managed_addresses().collect();
    held.sort_by_key(|address| key_of(address));

    let misplaced = actual.vips_acting_as_primary();
    let mut additions = Vec::new();
    let mut replacements = Vec::new();
    let mut removals = Vec::new();
    for (key, vip) in &wanted {
        // IPv4 allows one address several times with different masks: all but one are surplus.
        let first = held.partition_point(|address| key_of(address) < *key);
        let present = held
            .iter()
            .skip(first)
            .copied()
            .take_while(|address| key_of(address) == *key);
        let (matching, mut others): (Vec<&KernelAddress>, Vec<&KernelAddress>) =
            present.partition(|address| vip.is_satisfied_by(address) && !misplaced.contains(key));

        if matching.is_empty() {
            // The one with the desired prefix stays: its removal would also undo the replacement of another one.
            others.sort_by_key(|address| address.prefix_len == vip.prefix_len);
            match others.pop() {
                None => additions.push(AddressChange::Add(**vip)),
                Some(address) if vip.has_same_flags(address) && !misplaced.contains(key) => {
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

/// Time until the next desired address must be refreshed, given the state before the last change; `None` if none
/// expires.
pub fn next_refresh_in(desired: &BTreeSet<VipAddress>, actual: &KernelSnapshot) -> Option<Duration> {
    let mut expiring = desired
        .iter()
        .filter(|vip| vip.valid != AddressLifetime::Forever)
        .peekable();
    expiring.peek()?;

    let held: BTreeMap<_, _> = actual
        .managed_addresses()
        .map(|address| ((address.link, address.ip), address))
        .collect();
    let waits = expiring.filter_map(|vip| vip.time_to_refresh(held.get(&(vip.link, vip.ip)).copied()));
    waits.min()
}

#[cfg(test)]
mod tests;
