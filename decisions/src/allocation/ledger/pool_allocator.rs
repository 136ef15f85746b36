//! Tracks the free addresses in one pool, and finds the lowest or highest of them.
//!
//! A pool's addresses are never enumerated. Only the intervals of unavailable addresses are stored, and adjacent
//! intervals are merged. Finding the next free address therefore takes O(log n) time for n intervals, regardless of the
//! pool's size.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::pool::{ip_from_u128, ip_to_u128};
use crds::{AddressRange, Family};
use ipnet::IpNet;

/// The direction in which a pool is searched for a free address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SearchOrder {
    LowestFirst,
    HighestFirst,
}

/// Whether `ip` is an address that some clients or routers don't treat as an ordinary host. This applies to IPv4
/// addresses that end in .0 or .255, and to reserved IPv6 subnet anycast addresses (RFC 2526).
pub(crate) fn is_special_address(ip: IpAddr, subnet: IpNet) -> bool {
    const ANYCAST_ID_MASK: u128 = 0x7f;
    const LAST_EUI64_ANYCAST: u128 = 0xfdff_ffff_ffff_ffff;

    if let IpAddr::V4(ip) = ip {
        return matches!(ip.octets(), [.., 0 | 255]);
    }
    let block_end = ip_to_u128(ip) | ANYCAST_ID_MASK;
    block_end == ip_to_u128(subnet.broadcast()) || block_end & u128::from(u64::MAX) == LAST_EUI64_ANYCAST
}

/// A set of numbers, stored as inclusive intervals (start to end). Adjacent intervals are always merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct IntervalSet(BTreeMap<u128, u128>);

impl IntervalSet {
    fn contains(&self, n: u128) -> bool {
        self.0.range(..=n).next_back().is_some_and(|(_, &end)| end >= n)
    }

    /// Adds the numbers from `first` to `last`, and returns how many of them are new.
    fn insert_range(&mut self, first: u128, last: u128) -> u128 {
        let mut start = first;
        let mut end = last;
        let mut overlap: u128 = 0;
        while let Some((&run_start, &run_end)) = self.0.range(..=end.saturating_add(1)).next_back()
            && run_end >= start.saturating_sub(1)
        {
            if run_start <= last && run_end >= first {
                overlap = overlap.saturating_add(run_end.min(last) - run_start.max(first) + 1);
            }
            self.0.remove(&run_start);
            (start, end) = (start.min(run_start), end.max(run_end));
        }

        self.0.insert(start, end);
        (last - first).saturating_add(1).saturating_sub(overlap)
    }

    /// Removes `n`, and returns whether it was in the set.
    fn remove(&mut self, n: u128) -> bool {
        let Some((&start, &end)) = self.0.range(..=n).next_back().filter(|(_, end)| **end >= n) else {
            return false;
        };

        self.0.remove(&start);
        if start < n {
            self.0.insert(start, n - 1);
        }
        if n < end {
            self.0.insert(n + 1, end);
        }
        true
    }

    /// The lowest number at or above `first` that is not in the set.
    fn first_gap(&self, first: u128) -> Option<u128> {
        match self.0.range(..=first).next_back() {
            Some((_, &end)) if end >= first => end.checked_add(1),
            _ => Some(first),
        }
    }

    /// The highest number up to `last` that is not in the set.
    fn last_gap(&self, last: u128) -> Option<u128> {
        match self.0.range(..=last).next_back() {
            Some((&start, &end)) if end >= last => start.checked_sub(1),
            _ => Some(last),
        }
    }
}

/// Tracks which addresses in one range are unavailable, because they are either in use or excluded from assignment.
#[derive(Clone, Debug)]
pub struct PoolAllocator {
    range: AddressRange,
    /// Used and excluded addresses.
    unavailable: IntervalSet,
    /// The number of addresses in `unavailable`, saturating at `u128::MAX`.
    unavailable_count: u128,
    /// Reserved and quarantined addresses.
    excluded: IntervalSet,
    /// Excluded addresses that Services still hold.
    used_excluded: BTreeSet<u128>,
    /// The excluded addresses that a reservation keeps for a Service.
    reserved: BTreeSet<u128>,
    /// How many of those are in use.
    used_reserved: u64,
    /// Recently freed addresses: see [`super::resting`].
    resting: BTreeSet<u128>,
    /// The union of `unavailable` and `resting`, so that a search skips any number of resting addresses at once.
    unavailable_or_resting: IntervalSet,
    used: u64,
}

impl PoolAllocator {
    /// Creates an allocator in which every address in `range` is free, except those in `excluded`.
    pub fn new(range: AddressRange, excluded: impl IntoIterator<Item = AddressRange>) -> Self {
        let mut space = Self {
            range,
            unavailable: IntervalSet::default(),
            unavailable_count: 0,
            excluded: IntervalSet::default(),
            used_excluded: BTreeSet::new(),
            reserved: BTreeSet::new(),
            used_reserved: 0,
            resting: BTreeSet::new(),
            unavailable_or_resting: IntervalSet::default(),
            used: 0,
        };

        for inside in excluded
            .into_iter()
            .filter_map(|excluded| range.intersection(&excluded))
        {
            let first = ip_to_u128(inside.first());
            let last = ip_to_u128(inside.last());
            space.excluded.insert_range(first, last);
            space.make_unavailable(first, last);
        }
        space
    }

    pub const fn family(&self) -> Family {
        self.range.family()
    }

    pub const fn used_count(&self) -> u64 {
        self.used
    }

    /// The number of free addresses, saturating at `u64::MAX`.
    pub fn free_count(&self) -> u64 {
        let span = ip_to_u128(self.range.last()) - ip_to_u128(self.range.first());
        match self.unavailable_count.checked_sub(1) {
            None => self.range.size(),
            Some(unavailable) => u64::try_from(span.saturating_sub(unavailable)).unwrap_or(u64::MAX),
        }
    }

    /// Number of excluded addresses that are not in use and have no reservation, saturating at `u64::MAX`.
    pub fn excluded_count(&self) -> u64 {
        let others = self.used + self.reserved_count();
        u64::try_from(self.unavailable_count.saturating_sub(others.into())).unwrap_or(u64::MAX)
    }

    /// Number of addresses that have a reservation and are not in use.
    pub(crate) fn reserved_count(&self) -> u64 {
        self.reserved.len() as u64 - self.used_reserved
    }

    /// Excludes an address for good, because a reservation keeps it for a Service.
    pub(crate) fn reserve(&mut self, ip: IpAddr) {
        let n = ip_to_u128(ip);
        if self.range.contains(ip) && self.reserved.insert(n) {
            self.exclude(ip);
            self.used_reserved += u64::from(self.used_excluded.contains(&n));
        }
    }

    #[cfg(test)]
    fn lowest_free(&self) -> Option<IpAddr> {
        self.free_addresses(SearchOrder::LowestFirst).next()
    }

    /// The free addresses, including the resting ones.
    pub(crate) fn free_addresses(&self, order: SearchOrder) -> impl Iterator<Item = IpAddr> {
        self.addresses_outside(&self.unavailable, order)
    }

    /// The free addresses that aren't resting.
    pub(crate) fn rested_addresses(&self, order: SearchOrder) -> impl Iterator<Item = IpAddr> {
        self.addresses_outside(&self.unavailable_or_resting, order)
    }

    pub(crate) fn is_free(&self, ip: IpAddr) -> bool {
        self.range.contains(ip) && !self.unavailable.contains(ip_to_u128(ip))
    }

    /// Starts or ends an address's rest. Does nothing if the address is outside the range.
    pub(crate) fn set_resting(&mut self, ip: IpAddr, is_resting: bool) {
        if !self.range.contains(ip) {
            return;
        }

        let n = ip_to_u128(ip);
        if is_resting {
            self.resting.insert(n);
            self.unavailable_or_resting.insert_range(n, n);
        } else if self.resting.remove(&n) && !self.unavailable.contains(n) {
            self.unavailable_or_resting.remove(n);
        }
    }

    fn addresses_outside(&self, skipped: &IntervalSet, order: SearchOrder) -> impl Iterator<Item = IpAddr> {
        let bounds = ip_to_u128(self.range.first())..=ip_to_u128(self.range.last());
        let start = match order {
            SearchOrder::LowestFirst => skipped.first_gap(*bounds.start()),
            SearchOrder::HighestFirst => skipped.last_gap(*bounds.end()),
        };
        let gaps = std::iter::successors(start, move |gap| match order {
            SearchOrder::LowestFirst => skipped.first_gap(gap.checked_add(1)?),
            SearchOrder::HighestFirst => skipped.last_gap(gap.checked_sub(1)?),
        });

        gaps.take_while(move |gap| bounds.contains(gap))
            .map_while(|gap| ip_from_u128(self.family(), gap))
    }

    /// Marks an address as used. Returns false if it is outside the range or was already in use.
    pub fn mark_used(&mut self, ip: IpAddr) -> bool {
        if !self.range.contains(ip) {
            return false;
        }

        let n = ip_to_u128(ip);
        let is_new = if self.excluded.contains(n) {
            self.used_excluded.insert(n)
        } else {
            self.make_unavailable(n, n)
        };

        self.used += u64::from(is_new);
        self.used_reserved += u64::from(is_new && self.reserved.contains(&n));
        is_new
    }

    /// Marks an address as unused. Returns false if it is outside the range or was not in use.
    pub fn mark_free(&mut self, ip: IpAddr) -> bool {
        if !self.range.contains(ip) {
            return false;
        }

        let n = ip_to_u128(ip);
        let was_used = if self.excluded.contains(n) {
            self.used_excluded.remove(&n)
        } else {
            self.make_available(n)
        };
        self.used -= u64::from(was_used);
        self.used_reserved -= u64::from(was_used && self.reserved.contains(&n));
        was_used
    }

    /// Excludes an address from assignment, whether it is in use or not.
    pub(crate) fn exclude(&mut self, ip: IpAddr) {
        let n = ip_to_u128(ip);
        if !self.range.contains(ip) || self.excluded.contains(n) {
            return;
        }

        self.excluded.insert_range(n, n);
        if !self.make_unavailable(n, n) {
            self.used_excluded.insert(n);
        }
    }

    /// Undoes `PoolAllocator::exclude`.
    pub fn clear_exclusion(&mut self, ip: IpAddr) {
        let n = ip_to_u128(ip);
        let may_clear = self.range.contains(ip) && !self.reserved.contains(&n);
        if may_clear && self.excluded.remove(n) && !self.used_excluded.remove(&n) {
            self.make_available(n);
        }
    }

    /// Marks `first..=last` as unavailable. Returns whether any of these addresses was available before.
    fn make_unavailable(&mut self, first: u128, last: u128) -> bool {
        self.unavailable_or_resting.insert_range(first, last);
        let added = self.unavailable.insert_range(first, last);
        self.unavailable_count = self.unavailable_count.saturating_add(added);
        added > 0
    }

    fn make_available(&mut self, n: u128) -> bool {
        if !self.resting.contains(&n) {
            self.unavailable_or_resting.remove(n);
        }
        let was_unavailable = self.unavailable.remove(n);
        self.unavailable_count -= u128::from(was_unavailable);
        was_unavailable
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn empty_pool(range: &str) -> PoolAllocator {
        PoolAllocator::new(range.parse().unwrap(), [])
    }

    #[test]
    fn lowest_free_address_is_assigned_first() {
        let mut space = empty_pool("10.189.0.0-10.189.0.2");
        let mut take = || {
            let ip = space.lowest_free()?;
            assert!(space.mark_used(ip));
            Some(ip.to_string())
        };

        assert_eq!(take().as_deref(), Some("10.189.0.0"));
        assert_eq!(take().as_deref(), Some("10.189.0.1"));
        assert_eq!(take().as_deref(), Some("10.189.0.2"));
        assert_eq!(take(), None);

        assert!(space.mark_free("10.189.0.1".parse().unwrap()));
        assert_eq!(space.lowest_free().unwrap().to_string(), "10.189.0.1");
    }

    #[test]
    fn end_of_address_space_does_not_overflow() {
        let mut space = empty_pool("ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffe/127");
        for _ in 0..2 {
            let ip = space.lowest_free().unwrap();
            assert!(space.mark_used(ip));
        }
        assert_eq!(space.lowest_free(), None);
        assert_eq!(space.free_count(), 0);
    }

    #[test]
    fn excluded_network_is_skipped_and_not_free() {
        let service_network = "10.96.0.0/12".parse().unwrap();
        let mut space = PoolAllocator::new("10.95.255.254-10.255.255.255".parse().unwrap(), [service_network]);
        let free = space.free_count();
        assert_eq!(space.excluded_count(), 1 << 20);
        let assigned: Vec<String> = std::iter::from_fn(|| {
            let ip = space.lowest_free()?;
            assert!(space.mark_used(ip));
            Some(ip.to_string())
        })
        .take(3)
        .collect();

        assert_eq!(assigned, ["10.95.255.254", "10.95.255.255", "10.112.0.0"]);
        assert_eq!((space.used_count(), space.free_count()), (3, free - 3));
    }

    proptest! {
        /// Compares the allocator with a simple model: sets of used, excluded and resting addresses.
        #[test]
        fn pool_allocator_matches_set_model(
            ranges in prop::collection::vec((0u8..40, 0u8..6), 0..4),
            steps in prop::collection::vec((0u8..8, 0u8..40), 0..200),
        ) {
            let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
            let is_inside = |last: &u8| (4..=35).contains(last);
            let range = |(first, more): &(u8, u8)| format!("{}-{}", ip(*first), ip(first + more)).parse().unwrap();
            let mut space = PoolAllocator::new("10.0.0.4-10.0.0.35".parse().unwrap(), ranges.iter().map(range));
            let mut excluded: BTreeSet<u8> = ranges.iter().flat_map(|(first, more)| *first..=first + more).collect();
            excluded.retain(is_inside);
            let mut used = BTreeSet::new();
            let mut resting = [false; 40];

            for (action, last) in steps {
                match action {
                    0 | 1 => prop_assert_eq!(space.mark_used(ip(last)), is_inside(&last) && used.insert(last)),
                    2 | 3 => prop_assert_eq!(space.mark_free(ip(last)), used.remove(&last)),
                    4 => {
                        space.exclude(ip(last));
                        excluded.extend(Some(last).filter(is_inside));
                    }
                    6 | 7 => {
                        resting[usize::from(last)] = action == 6;
                        space.set_resting(ip(last), action == 6);
                    }
                    _ => {
                        space.clear_exclusion(ip(last));
                        excluded.remove(&last);
                    }
                }

                let is_free = |last: &u8| !used.contains(last) && !excluded.contains(last);
                prop_assert_eq!(space.used_count(), used.len() as u64);
                prop_assert_eq!(space.excluded_count(), excluded.difference(&used).count() as u64);
                prop_assert_eq!(space.free_count(), (4..=35).filter(is_free).count() as u64);
                prop_assert_eq!(space.lowest_free(), (4..=35).find(is_free).map(ip));
                let descending = (4..=35).rev().filter(is_free).map(ip);
                prop_assert!(space.free_addresses(SearchOrder::HighestFirst).eq(descending));
                let rested = (4..=35).filter(is_free).filter(|last| !resting[usize::from(*last)]).map(ip);
                prop_assert!(space.rested_addresses(SearchOrder::LowestFirst).eq(rested));
            }
        }
    }
}
