//! The *ledger* tracks which Services have each address, and which addresses are free.
//!
//! The ledger mirrors the Services' status, which is the source of truth (see docs/design.md). It makes no decisions
//! and doesn't talk to Kubernetes. An assigned address may be outside all pools, because changing or deleting a group
//! never releases an address.
//!
//! A *holder* is a Service that has an address. Its *claim* consists of the ports and sharing settings that determine
//! who else may use the address. *Sharing partners* are Services that have the same sharing key and allow each other's
//! namespaces. A *former* address is one that a Service had before it was restored from a backup.

pub mod first_checks;
pub mod ipam_offers;
pub mod namespace_usage;
pub mod pool_allocator;
pub mod pool_usage;
pub mod reservations;
pub mod resting;
pub mod unmet_requests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crds::conflict::Mac;
use crds::pool::AddressRange;
use crds::prefix::{host_part, is_host_part, with_prefix};
use crds::servicegroup::{Announce, Group};
use crds::{Family, Pool, ServiceKey};
use ipnet::Ipv6Net;
use k8s_openapi::jiff::Timestamp;

pub use super::addresses::claim::{AddressClaim, EndpointPolicy, PortSet, ServicePort, SharingRules};
use super::addresses::claim::{AddressHolder, HolderList, SharingObstacle};
use super::addresses::foreign_hosts::{ForeignHost, QuarantineLimit, QuarantineTable};
use super::addresses::ipam_query;
use super::addresses::reserved::{ReservedAddresses, ReservedReason, ServiceSpecAddresses};
use super::groups::namespace_bindings::NamespaceBindings;
use super::groups::selection::NamespaceRules;
use super::ledger::first_checks::FirstChecks;
use super::ledger::ipam_offers::IpamOffers;
use super::ledger::namespace_usage::{CountedAddresses, NamespaceUsage};
use super::ledger::pool_allocator::{PoolAllocator, SearchOrder, is_special_address};
use super::ledger::pool_usage::PoolUsage;
use super::ledger::reservations::Reservations;
use super::ledger::resting::{LastHolder, ReleaseCause, RestingAddresses};
use super::ledger::unmet_requests::{UnmetRequest, UnmetRequests};
use crate::Uptime;
use crate::allocation::message_parts::RedactedServices;
use crate::allocation::refusal::Refusal;
use crate::allocation::request::AddressRequest;

/// The maximum number of addresses to visit when checking for a deadlock. A limit is needed because users can create
/// arbitrarily long chains of Services that wait for each other's addresses.
const MAX_DEADLOCK_ADDRESSES: usize = 16;

/// The state of a valid group's pools.
#[derive(Debug)]
struct GroupPools {
    group: Group,
    /// One allocator per pool, in the group's pool order.
    spaces: Vec<PoolAllocator>,
    /// Each pool's reserved ranges with their reasons, in the group's pool order.
    excluded: Vec<Vec<(AddressRange, ReservedReason)>>,
}

/// Why a Service must release an address that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderConflict {
    /// The reason for the conflict, including who keeps the address.
    pub refusal: Refusal,
    /// True if the conflict doesn't harm traffic, so the Service may keep the address when no replacement is free.
    pub is_tolerable: bool,
}

/// An IPv6 address in a prefix that its group no longer uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldPrefixAddress<'a> {
    pub group: &'a str,
    /// The old prefix.
    pub prefix: Ipv6Net,
    /// The address with the same host part in the new prefix. It is reserved for the Services that have the old
    /// address.
    pub successor: IpAddr,
    /// True during the grace period in which Services keep the old address.
    pub keeps_old: bool,
}

/// Tracks which Services hold each address, and which addresses are free in each group.
#[derive(Debug, Default)]
pub struct Ledger {
    groups: BTreeMap<String, GroupPools>,
    /// Invalid groups, each with the reason.
    rejected: BTreeMap<String, String>,
    namespaces: NamespaceRules,
    /// Whether any group sets `maxAddressesPerNamespace`.
    has_namespace_limits: bool,
    namespace_usage: NamespaceUsage,
    resting: RestingAddresses,
    /// Addresses that external providers reserve for Services.
    offers: IpamOffers,
    holders: BTreeMap<IpAddr, HolderList>,
    by_service: HashMap<ServiceKey, Vec<IpAddr>>,
    /// The addresses on which each sharing key is in use, by IP family.
    by_sharing_key: HashMap<(String, Family), BTreeSet<IpAddr>>,
    /// Addresses that are quarantined because hosts outside the cluster use them.
    foreign_hosts: QuarantineTable,
    first_checks: FirstChecks,
    /// Addresses that must not be assigned.
    reserved: ReservedAddresses,
    /// Addresses that only certain Services get.
    reservations: Reservations,
    unmet_requests: UnmetRequests,
    /// A counter that is incremented whenever an address is recorded for a Service. It shows which Service had a shared
    /// address first.
    sequence: u64,
    ignores_foreign_annotations: bool,
}

impl Ledger {
    /// Sets whether MetalLB's and Cilium's annotations are honored. The default is true.
    pub const fn set_reads_foreign_annotations(&mut self, is_read: bool) {
        self.ignores_foreign_annotations = !is_read;
    }

    pub const fn reads_foreign_annotations(&self) -> bool {
        !self.ignores_foreign_annotations
    }

    /// Replaces the groups. Services keep their addresses.
    pub fn set_groups(&mut self, groups: BTreeMap<String, Group>) {
        self.namespaces.set_groups(&groups);
        self.reservations = Reservations::new(&groups);
        self.has_namespace_limits = groups.values().any(|group| group.namespace_limit.is_some());
        // Reserve broadcast and anycast addresses only in local pools, because routed VIPs aren't on a link.
        let local_groups = groups.values().filter(|group| group.announce != Announce::Remote);
        let subnets = local_groups.flat_map(Group::pools).map(|pool| pool.subnet);
        self.reserved.set_subnets(subnets.collect());
        self.reserved.refresh();
        self.rebuild_pools(groups);

        self.namespace_usage = NamespaceUsage::default();
        if self.has_namespace_limits {
            for service in self.by_service.keys().cloned().collect::<Vec<_>>() {
                self.update_namespace_usage(&service);
            }
        }
    }

    /// Advances the clock by which freed addresses rest. No timer is needed, because a rest never keeps a Service
    /// waiting.
    pub fn advance_time(&mut self, now: Uptime) {
        for ip in self.resting.advance(now) {
            self.update_usage(ip);
        }
    }

    /// Counts a Service's addresses against its namespace's limits. Call this when an address that the Service already
    /// holds turns out to be from an external provider.
    pub fn update_namespace_usage(&mut self, service: &ServiceKey) {
        if !self.has_namespace_limits {
            return;
        }
        let counted = self.addresses_of(service).iter().filter_map(|&ip| {
            let group = self.origin_of(service, ip)?;
            self.group(group)?.namespace_limit?;
            Some((group.into(), self.counted_as(ip)))
        });
        self.namespace_usage.set(service, counted.collect());
    }

    /// The addresses that count against a namespace's limit in a group. `None` if there are none, or there is no limit.
    pub(crate) fn counted_addresses(&self, namespace: &str, group: &str, family: Family) -> Option<&CountedAddresses> {
        self.namespace_usage.get(namespace, group, family)
    }

    /// How many of a group's addresses a namespace holds, and how many it may hold. `None` if there is no limit.
    pub fn usage_of_limit(&self, namespace: &str, group: &str, family: Family) -> Option<(u32, u32)> {
        let limit = self.group(group)?.namespace_limit?;
        let used = self.counted_addresses(namespace, group, family).map_or(0, HashMap::len);
        Some((used.try_into().unwrap_or(u32::MAX), limit))
    }

    /// An address in an old IPv6 prefix counts as its equivalent in the new prefix, so that a Service that has both
    /// uses only one address.
    pub fn counted_as(&self, ip: IpAddr) -> IpAddr {
        self.old_prefix_address(ip).map_or(ip, |retired| retired.successor)
    }

    /// Whether the Service had `ip` from another load balancer until recently.
    pub(crate) fn is_handed_over(&self, service: &ServiceKey, ip: IpAddr) -> bool {
        self.resting.is_handed_over(service, ip)
    }

    /// The addresses that a deleted Service with this name had, as long as they rest.
    pub(crate) fn resting_addresses_of(&self, service: &ServiceKey) -> impl Iterator<Item = IpAddr> {
        self.resting.left_by(service)
    }

    pub(crate) fn is_resting(&self, ip: IpAddr) -> bool {
        self.resting.is_resting(ip)
    }

    /// The group that `service` has or would get `ip` from.
    pub(crate) fn origin_of(&self, service: &ServiceKey, ip: IpAddr) -> Option<&str> {
        self.offers.group_of(service, ip).or_else(|| self.group_of(ip))
    }

    fn rebuild_pools(&mut self, groups: BTreeMap<String, Group>) {
        self.groups = groups
            .into_iter()
            .map(|(name, group)| (name, self.build_pools(group)))
            .collect();

        if self.groups.values().any(|entry| !entry.group.following.old.is_empty()) {
            for ip in self.holders.keys().copied().collect::<Vec<_>>() {
                self.update_usage(ip);
            }
        }
    }

    fn build_pools(&self, group: Group) -> GroupPools {
        let mut spaces = Vec::new();
        let mut excluded = Vec::new();
        for pool in group.pools() {
            let reserved: Vec<_> = self
                .reserved
                .in_range(&pool.range)
                .into_iter()
                .map(|(range, reason)| (range, reason.clone()))
                .collect();
            let mut space = PoolAllocator::new(pool.range, reserved.iter().map(|(range, _)| *range));
            for (ip, _) in self.foreign_hosts.by_address().range(address_bounds(&pool.range)) {
                space.exclude(*ip);
            }
            for (ip, _) in self.holders.range(address_bounds(&pool.range)) {
                space.mark_used(*ip);
            }
            for ip in self.resting.in_range(address_bounds(&pool.range)) {
                space.set_resting(ip, true);
            }
            spaces.push(space);
            excluded.push(reserved);
        }
        for (ip, _) in self.reservations.in_group(&group) {
            for space in &mut spaces {
                space.reserve(ip);
            }
        }

        GroupPools {
            group,
            spaces,
            excluded,
        }
    }

    fn holders_of(&self, ip: IpAddr) -> impl Iterator<Item = &AddressHolder> {
        self.holders.get(&ip).into_iter().flat_map(HolderList::iter)
    }

    /// A group's pools in one IP family, in order, each with its allocator.
    fn pool_allocators(&self, group: &str, family: Family) -> impl Iterator<Item = (&Pool, &PoolAllocator)> {
        let entry = self.groups.get(group).into_iter();
        let pools = entry.flat_map(|entry| entry.group.pools().iter().zip(&entry.spaces));
        pools.filter(move |(_, space)| space.family() == family)
    }

    /// Marks an address as used, resting or free in its pool. While an address in an old IPv6 prefix is assigned, its
    /// equivalent in the new prefix counts as used.
    fn update_usage(&mut self, ip: IpAddr) {
        let ip = self.counted_as(ip);
        let is_resting = self.resting.is_resting(ip);
        let is_used = self.holders.contains_key(&ip) || self.old_prefix_aliases(ip).next().is_some();
        for space in self.groups.values_mut().flat_map(|pools| &mut pools.spaces) {
            space.set_resting(ip, is_resting);
            if is_used {
                space.mark_used(ip);
            } else {
                space.mark_free(ip);
            }
        }
    }

    /// Looks up an address that is in one of a group's old IPv6 prefixes. `None` for any other address.
    pub fn old_prefix_address(&self, ip: IpAddr) -> Option<OldPrefixAddress<'_>> {
        let IpAddr::V6(v6) = ip else { return None };
        let found = self.groups.iter().find_map(|(group, entry)| {
            let following = &entry.group.following;
            let &(prefix, keeps_old) = following.old.iter().find(|(prefix, _)| prefix.contains(&v6))?;
            let successor = following.current_address(ip)?;
            Some(OldPrefixAddress {
                group,
                prefix,
                successor,
                keeps_old,
            })
        });
        found.filter(|_| self.pool_of(ip).is_none())
    }

    /// The assigned addresses in old IPv6 prefixes whose equivalent in the current prefix is `ip`.
    fn old_prefix_aliases(&self, ip: IpAddr) -> impl Iterator<Item = IpAddr> {
        let following = self.groups.values().map(|entry| &entry.group.following);
        let following = following.filter(move |following| following.current_address(ip) == Some(ip));
        let old = following.flat_map(|following| &following.old);
        old.map(move |(prefix, _)| with_prefix(*prefix, ip))
            .filter(|old| self.holders.contains_key(old) && self.pool_of(*old).is_none())
    }

    /// Returns the group whose pool contains the IPv6 host part `host`, such as `::1:7`.
    pub(crate) fn group_of_host_part(&self, host: IpAddr) -> Option<&str> {
        let (name, _) = self
            .groups
            .iter()
            .filter(|_| is_host_part(host))
            .find(|(_, entry)| entry.group.following.pool_of(host).is_some())?;
        Some(name)
    }

    /// Expands an IPv6 host part to a full address, using its group's current prefix.
    pub fn complete_host_part(&self, host: IpAddr) -> Option<IpAddr> {
        self.group(self.group_of_host_part(host)?)?
            .following
            .current_address(host)
    }

    /// Whether `service` may have `ip`, and no host outside the cluster is known to use it.
    pub(crate) fn is_available(&self, ip: IpAddr, service: &ServiceKey, claim: &AddressClaim) -> bool {
        self.check_claim(ip, service, claim).is_ok() && !self.foreign_hosts.by_address().contains_key(&ip)
    }

    /// The group whose pool contains `ip`. Also finds addresses in a group's old IPv6 prefixes.
    pub fn group_of(&self, ip: IpAddr) -> Option<&str> {
        let current = self.pool_of(ip).map(|(group, _)| group);
        current.or_else(|| Some(self.old_prefix_address(ip)?.group))
    }

    /// Changes take effect only after a call to [`Ledger::apply_reserved_addresses`].
    pub const fn reserved_mut(&mut self) -> &mut ReservedAddresses {
        &mut self.reserved
    }

    pub const fn reserved(&self) -> &ReservedAddresses {
        &self.reserved
    }

    pub const fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    /// Applies the changes made through [`Ledger::reserved_mut`]. Returns whether a pool's free addresses changed.
    pub fn apply_reserved_addresses(&mut self) -> bool {
        let managed_holders = |ip: IpAddr| {
            let holders = self.holders.get(&ip).into_iter().flat_map(HolderList::iter);
            holders.filter(|holder| !holder.claim.is_foreign)
        };
        self.reserved
            .record_held_vips(|ip| managed_holders(ip).next().is_some());
        if !self.reserved.refresh() {
            return false;
        }

        let namespaces_holding = |ip| {
            managed_holders(ip)
                .map(|holder| holder.service.namespace.clone())
                .collect()
        };
        self.reserved.record_listed_vips(namespaces_holding);
        self.refresh_exclusions()
    }

    /// Reserves a Service's cluster IPs and external IPs. Returns whether any changed address is in a pool.
    pub fn reserve_service_addresses(&mut self, service: &ServiceKey, addresses: ServiceSpecAddresses) -> bool {
        let changed = self.reserved.set_service(service, addresses);
        let is_in_pool = changed.iter().any(|ip| self.pool_of(*ip).is_some());
        if is_in_pool {
            self.refresh_exclusions();
        }
        is_in_pool
    }

    /// Records the addresses on a node's interfaces, other than those that its agent added. The change takes effect
    /// after a call to [`Ledger::apply_reserved_addresses`].
    pub fn set_interface_addresses(&mut self, now: Uptime, node: &str, addresses: &[IpAddr]) {
        self.reserved.set_interfaces(now, node, addresses.to_vec());
        for ip in addresses {
            if self.holders_of(*ip).any(|holder| holder.claim.is_foreign) {
                self.reserved.mark_foreign_vip(*ip);
            }
        }
    }

    fn refresh_exclusions(&mut self) -> bool {
        if self.groups.values().all(|entry| self.has_current_exclusions(entry)) {
            return false;
        }

        let groups = std::mem::take(&mut self.groups);
        self.rebuild_pools(groups.into_iter().map(|(name, entry)| (name, entry.group)).collect());
        true
    }

    fn has_current_exclusions(&self, entry: &GroupPools) -> bool {
        entry.group.pools().iter().zip(&entry.excluded).all(|(pool, cached)| {
            cached
                .iter()
                .map(|(range, reason)| (*range, reason))
                .eq(self.reserved.in_range(&pool.range))
        })
    }

    /// The Services that must release an address because it is reserved.
    pub fn holders_of_reserved(&self) -> Vec<ServiceKey> {
        let by_address = self.holders.iter();
        let holders = by_address.flat_map(|(ip, holders)| holders.iter().map(move |holder| (ip, &holder.service)));
        holders
            .filter(|(ip, service)| self.reserved.reason_to_revoke(**ip, service).is_some())
            .map(|(_, service)| service.clone())
            .collect()
    }

    /// The reserved ranges in a group's pools, each with the reason why it is reserved.
    pub fn excluded_ranges(&self, group: &str) -> impl Iterator<Item = &(AddressRange, ReservedReason)> {
        self.groups
            .get(group)
            .into_iter()
            .flat_map(|entry| &entry.excluded)
            .flatten()
    }

    /// Returns up to `limit` reserved addresses in a group's pools that are already assigned, and that their Services
    /// may keep.
    pub fn held_reserved_addresses(&self, group: &str, limit: usize) -> Vec<IpAddr> {
        let held = self
            .excluded_ranges(group)
            .flat_map(|(range, _)| self.holders.range(address_bounds(range)));
        let retained = held.filter(|(ip, holders)| {
            holders
                .iter()
                .any(|holder| self.reserved.reason_to_revoke(**ip, &holder.service).is_none())
        });
        retained.map(|(ip, _)| *ip).take(limit).collect()
    }

    /// Replaces the list of invalid groups. `rejected` maps each group's name to the reason why it is invalid.
    pub fn set_rejected_groups(&mut self, rejected: BTreeMap<String, String>) {
        self.rejected = rejected;
    }

    /// Why a group is invalid; `None` if it is valid or does not exist.
    pub fn rejection_reason(&self, name: &str) -> Option<&str> {
        self.rejected.get(name).map(String::as_str)
    }

    pub fn group(&self, name: &str) -> Option<&Group> {
        self.groups.get(name).map(|entry| &entry.group)
    }

    pub const fn namespace_rules(&self) -> &NamespaceRules {
        &self.namespaces
    }

    pub const fn namespace_bindings_mut(&mut self) -> &mut NamespaceBindings {
        self.namespaces.bindings_mut()
    }

    /// Addresses that external providers reserve for Services.
    pub const fn offers(&self) -> &IpamOffers {
        &self.offers
    }

    pub const fn offers_mut(&mut self) -> &mut IpamOffers {
        &mut self.offers
    }

    pub const fn unmet_requests(&self) -> &UnmetRequests {
        &self.unmet_requests
    }

    /// Records the addresses that a Service wants but doesn't have: its static IPs, and its addresses from before a
    /// restore. Returns whether the change may create or resolve a deadlock between Services.
    pub fn set_requested_addresses(&mut self, service: &ServiceKey, request: Option<&AddressRequest>) -> bool {
        let mut unmet = request.map_or_else(UnmetRequest::default, |request| UnmetRequest {
            pinned: request.pinned.clone(),
            former: request.former.clone(),
            sharing_key: request.claim.sharing_key().map(ToOwned::to_owned),
            outgoing: Vec::new(),
        });

        // A deleted Service's request is withdrawn before its addresses are released.
        if let Some(request) = request {
            self.resting.set_static_ips(service, &request.pinned);
        }

        let held = self.addresses_of(service);
        let is_missing = |wanted: &IpAddr| !held.iter().any(|ip| ip == wanted || host_part(*ip) == *wanted);
        unmet.pinned.retain(is_missing);
        unmet.former.retain(is_missing);

        let is_outgoing = |ip: &IpAddr| {
            let is_pinned = request.is_some_and(|request| request.is_pinned(*ip));
            !is_pinned && unmet.pinned.iter().any(|pin| Family::of(*pin) == Family::of(*ip))
        };
        unmet.outgoing = held.iter().copied().filter(is_outgoing).collect();
        self.unmet_requests.set(service, unmet)
    }

    /// Whether `service` is deadlocked waiting for `ip`. This happens if the Services that have `ip` want to leave it,
    /// but are waiting for an address that `service` has, either directly or through other Services.
    pub(crate) fn is_deadlocked(&self, ip: IpAddr, service: &ServiceKey, claim: &AddressClaim) -> bool {
        let unmet = &self.unmet_requests;
        let mut visited = BTreeSet::from([ip]);
        let mut requests = vec![(ip, service, claim)];

        while let Some((wanted, requester, claim)) = requests.pop() {
            let blockers = || {
                self.sharing_obstacles(wanted, requester, claim)
                    .map(|(holder, _)| holder)
            };
            if !blockers().all(|holder| unmet.is_leaving(&holder.service, wanted)) {
                continue;
            }

            for holder in blockers() {
                if holder.service == *service {
                    return true;
                }
                for pin in unmet.get(&holder.service).iter().flat_map(|request| &request.pinned) {
                    let next = self.complete_host_part(*pin).unwrap_or(*pin);
                    if visited.len() < MAX_DEADLOCK_ADDRESSES && visited.insert(next) {
                        requests.push((next, &holder.service, &holder.claim));
                    }
                }
            }
        }
        false
    }

    /// Whether `ip` is a free pool address that another Service has requested as its static IP. The other Service is
    /// ignored if it isn't allowed to use the group, or if it has the same sharing key as `service`.
    pub(crate) fn is_requested_by_other(&self, ip: IpAddr, service: &ServiceKey, claim: &AddressClaim) -> bool {
        let Some((group, _)) = self.pool_of(ip).filter(|_| self.holder_count(ip) == 0) else {
            return false;
        };

        self.unmet_requests.services_pinning(ip).any(|other| {
            let key = self
                .unmet_requests
                .get(other)
                .and_then(|unmet| unmet.sharing_key.as_deref());
            let has_same_key = key.is_some() && key == claim.sharing_key();
            other != service && !has_same_key && self.namespaces.check_access(&other.namespace, group, None).is_ok()
        })
    }

    /// The group that an address came from, either through an external provider's reservation or from a pool.
    pub fn source_group(&self, ip: IpAddr) -> Option<&str> {
        let offered_by = self
            .holders_of(ip)
            .find_map(|holder| self.offers.group_of(&holder.service, ip));
        offered_by.or_else(|| self.group_of(ip))
    }

    /// The name to use for a group's IPAM provider in messages.
    pub(crate) fn provider_name(&self, group: &str) -> String {
        let source = self.group(group).map(|group| &group.source);
        source.map_or("its provider", ipam_query::provider_name).to_owned()
    }

    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    pub fn group_names(&self) -> impl Iterator<Item = &str> {
        self.groups.keys().map(String::as_str)
    }

    /// The group and pool that contain `ip`.
    pub fn pool_of(&self, ip: IpAddr) -> Option<(&str, &Pool)> {
        self.groups.iter().find_map(|(name, entry)| {
            let pool = entry.group.pools().iter().find(|pool| pool.range.contains(ip))?;
            Some((name.as_str(), pool))
        })
    }

    /// All pools in an IP family, each with its group's name.
    pub fn pools(&self, family: Family) -> impl Iterator<Item = (&str, &Pool)> {
        let pools = self
            .groups
            .iter()
            .flat_map(|(name, entry)| entry.group.pools().iter().map(move |pool| (name.as_str(), pool)));
        pools.filter(move |(_, pool)| pool.range.family() == family)
    }

    /// Up to `limit` distinct Services that hold a group's addresses in `family`, in address order.
    pub(crate) fn holders_in_group(&self, group: &str, family: Family, limit: usize) -> Vec<ServiceKey> {
        let mut found: Vec<ServiceKey> = Vec::new();
        for (pool, _) in self.pool_allocators(group, family) {
            let held = self.holders.range(address_bounds(&pool.range));
            for holder in held.flat_map(|(_, holders)| holders.iter().map(|holder| &holder.service)) {
                if found.len() == limit {
                    return found;
                }
                if !found.contains(holder) {
                    found.push(holder.clone());
                }
            }
        }
        found
    }

    /// Counts a group's used, free and excluded addresses in one IP family.
    pub fn usage(&self, group: &str, family: Family) -> PoolUsage {
        if self.group(group).is_some_and(Group::is_external) {
            return self.offers.usage(group, family);
        }
        self.pool_allocators(group, family)
            .fold(PoolUsage::default(), |sum, (_, space)| PoolUsage {
                used: sum.used.saturating_add(space.used_count()),
                free: sum.free.saturating_add(space.free_count()),
                excluded: sum.excluded.saturating_add(space.excluded_count()),
            })
    }

    /// Counts the addresses that a group's reservations keep for Services that don't have them yet.
    pub fn unused_reservations(&self, group: &str, family: Family) -> u64 {
        self.pool_allocators(group, family)
            .map(|(_, space)| space.reserved_count())
            .sum()
    }

    /// The address that a group would assign next to a Service in `namespace`.
    pub(crate) fn next_free_address(
        &self,
        group: &str,
        family: Family,
        order: SearchOrder,
        namespace: &str,
    ) -> Option<IpAddr> {
        let mut pools: Vec<_> = self.pool_allocators(group, family).collect();
        // The sorts are stable, so ranges that tie stay in the order of the group's spec.
        match (order, self.group(group)?.balance_pools) {
            (SearchOrder::LowestFirst, false) => {}
            (SearchOrder::LowestFirst, true) => pools.sort_by_key(|(_, space)| space.used_count()),
            // Start with the range that new Services fill last.
            (SearchOrder::HighestFirst, false) => pools.reverse(),
            (SearchOrder::HighestFirst, true) => pools.sort_by_key(|(_, space)| Reverse(space.free_count())),
        }
        self.first_free_address(group, &pools, order, namespace)
    }

    #[cfg(test)]
    pub(crate) fn lowest_free_address(&self, group: &str, family: Family) -> Option<IpAddr> {
        self.next_free_address(group, family, SearchOrder::LowestFirst, "default")
    }

    /// A group's pools in one IP family, in order. Each comes with its next free address, or `None` if it is full.
    pub(crate) fn pools_with_next_free(
        &self,
        group: &str,
        family: Family,
        order: SearchOrder,
        namespace: &str,
    ) -> impl Iterator<Item = (&Pool, Option<IpAddr>)> {
        let pools = self.pool_allocators(group, family);
        pools.map(move |(pool, space)| (pool, self.first_free_address(group, &[(pool, space)], order, namespace)))
    }

    /// Returns the first free address in `pools` that no other Service is waiting for, and that isn't resting. An
    /// address that a Service in `namespace` has moved away from doesn't count as resting. If there is none, falls back
    /// to these, in order:
    ///
    /// 1. an address that is only wanted by Services whose namespace can't have it,
    /// 2. a resting address, preferably from a deleted Service in `namespace`,
    /// 3. an address that another Service had before a restore,
    /// 4. another Service's requested static IP.
    ///
    /// When allocating from the top, special addresses such as x.x.x.255 are also avoided, because they are at the top
    /// of most CIDR ranges.
    fn first_free_address(
        &self,
        group: &str,
        pools: &[(&Pool, &PoolAllocator)],
        order: SearchOrder,
        namespace: &str,
    ) -> Option<IpAddr> {
        let unmet = &self.unmet_requests;
        let is_unwanted = |ip: IpAddr| !unmet.is_pinned(ip) && !unmet.is_former(ip);
        let is_wanted_in_vain = |ip: IpAddr| {
            let mut services = unmet.services_wanting(ip);
            services.all(|service| !self.has_room(&service.namespace, group, Family::of(ip)))
        };
        let rested = |cause, accepts: &dyn Fn(&Pool, IpAddr) -> bool| {
            pools.iter().find_map(|(pool, space)| {
                self.first_rested_address((pool, space), order, (namespace, cause), |ip| accepts(pool, ip))
            })
        };
        let is_avoided = |pool: &Pool, ip| order == SearchOrder::HighestFirst && is_special_address(ip, pool.subnet);

        let free = || pools.iter().flat_map(|(_, space)| space.free_addresses(order));
        rested(ReleaseCause::Moved, &|pool, ip| {
            is_unwanted(ip) && !is_avoided(pool, ip)
        })
        .or_else(|| rested(ReleaseCause::Moved, &|_, ip| is_unwanted(ip)))
        .or_else(|| rested(ReleaseCause::Moved, &|_, ip| is_wanted_in_vain(ip)))
        .or_else(|| rested(ReleaseCause::Deleted, &|_, ip| is_wanted_in_vain(ip)))
        .or_else(|| free().find(|ip| is_unwanted(*ip)))
        .or_else(|| free().find(|ip| !unmet.is_pinned(*ip)))
        .or_else(|| free().next())
    }

    /// The first free address in a pool that `accepts` allows, and that isn't resting or was freed by `namespace` for
    /// `cause`.
    fn first_rested_address(
        &self,
        (pool, space): (&Pool, &PoolAllocator),
        order: SearchOrder,
        (namespace, cause): (&str, ReleaseCause),
        accepts: impl Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let rested = space.rested_addresses(order).find(|ip| accepts(*ip));
        let own = self.resting.freed_by(namespace, cause, address_bounds(&pool.range));
        let mut own = own.filter(|ip| space.is_free(*ip) && accepts(*ip));
        match order {
            SearchOrder::LowestFirst => own.next().into_iter().chain(rested).min(),
            SearchOrder::HighestFirst => own.next_back().into_iter().chain(rested).max(),
        }
    }

    /// Whether a namespace may use a group, and is below the group's limit.
    fn has_room(&self, namespace: &str, group: &str, family: Family) -> bool {
        let usage = self.usage_of_limit(namespace, group, family);
        usage.is_none_or(|(used, limit)| used < limit) && self.namespaces.check_access(namespace, group, None).is_ok()
    }

    /// Whether `ip` comes from a group that the Service doesn't name. Always false if the Service has static IPs or
    /// names no group.
    pub(crate) fn is_in_unnamed_group(&self, ip: IpAddr, request: &AddressRequest) -> bool {
        let is_unnamed = |group: &str| request.groups.iter().all(|name| name != group);
        request.pinned.is_empty() && !request.groups.is_empty() && self.source_group(ip).is_some_and(is_unnamed)
    }

    /// The addresses that the Service could share through its sharing key. Addresses without a conflict come first.
    /// Ties go to addresses that the Service had before a restore.
    ///
    /// If the Service has a static IP in one family, it doesn't share an address in the other family with Services that
    /// have a different IP in the first family.
    pub(crate) fn joinable_addresses(&self, request: &AddressRequest, family: Family) -> Vec<IpAddr> {
        let AddressRequest { service, claim, .. } = request;
        let has_pinned_family = |ip: &IpAddr| request.pinned.iter().any(|pin| Family::of(*pin) == Family::of(*ip));
        let suits_pins = |ip: &IpAddr| {
            let partners = self.sharing_partners(*ip, service, claim);
            let mut held = partners.flat_map(|partner| self.addresses_of(&partner.service));
            !held.any(has_pinned_family) || self.has_partner_on_pinned_address(*ip, request)
        };

        let mut addresses: Vec<IpAddr> = self
            .shared_addresses(service, claim, family)
            .filter(suits_pins)
            .collect();
        addresses.sort_by_cached_key(|ip| {
            (
                self.check_claim(*ip, service, claim).is_err(),
                !request.former.contains(ip),
            )
        });
        addresses
    }

    /// Whether a Service that could share `ip` with the requester also has, or requests, one of the requester's static
    /// IPs.
    pub(crate) fn has_partner_on_pinned_address(&self, ip: IpAddr, request: &AddressRequest) -> bool {
        self.sharing_partners(ip, &request.service, &request.claim)
            .any(|partner| {
                let held = self.addresses_of(&partner.service);
                request
                    .pinned
                    .iter()
                    .any(|pin| held.contains(pin) || partner.claim.requests_to_share(*pin))
            })
    }

    /// Whether a Service that could share `ip` with the requester lists the same static IPs, even if neither uses them.
    pub(crate) fn has_partner_with_same_pins(&self, ip: IpAddr, request: &AddressRequest) -> bool {
        let pins = |claim: &AddressClaim| claim.sharing.as_ref().map(|sharing| sharing.pinned.clone());
        let mut partners = self.sharing_partners(ip, &request.service, &request.claim);
        partners.any(|partner| pins(&partner.claim) == pins(&request.claim))
    }

    /// The first address that [`Ledger::shared_addresses`] returns.
    pub(crate) fn shared_address(&self, service: &ServiceKey, claim: &AddressClaim, family: Family) -> Option<IpAddr> {
        self.shared_addresses(service, claim, family).next()
    }

    /// The addresses in `family` that belong to other Services with the same sharing key. The Services must allow each
    /// other's namespaces.
    pub(crate) fn shared_addresses(
        &self,
        service: &ServiceKey,
        claim: &AddressClaim,
        family: Family,
    ) -> impl Iterator<Item = IpAddr> {
        let key = claim.sharing_key().map(|key| (key.to_owned(), family));
        let bound = key
            .and_then(|key| self.by_sharing_key.get(&key))
            .into_iter()
            .flatten()
            .filter(|ip| self.has_sharing_partners(**ip, service, claim));
        // Skip restored addresses that are now quarantined, because the Services that share them are about to move.
        let bound = bound.filter(|ip| !self.foreign_hosts.is_quarantined_former(**ip));

        // The other Services may still have an address in an old IPv6 prefix. Use its equivalent in the new prefix.
        let old = bound.clone().filter_map(|ip| self.old_prefix_address(*ip));
        let successors = old.map(|old| old.successor);
        let successors = successors.filter(|ip| self.is_available(*ip, service, claim));
        let current = bound.filter(|ip| self.old_prefix_address(**ip).is_none());
        current.copied().chain(successors)
    }

    /// Whether `ip` is assigned to another Service with the same sharing key. The Services must allow each other's
    /// namespaces.
    pub(crate) fn has_sharing_partners(&self, ip: IpAddr, service: &ServiceKey, claim: &AddressClaim) -> bool {
        self.sharing_partners(ip, service, claim).next().is_some()
    }

    pub(crate) fn sharing_partners(
        &self,
        ip: IpAddr,
        service: &ServiceKey,
        claim: &AddressClaim,
    ) -> impl Iterator<Item = &AddressHolder> {
        self.holders_of(ip).filter(move |holder| {
            holder.service != *service && claim.is_sharing_partner(service, &holder.claim, &holder.service)
        })
    }

    /// Finds Services that could share with `service` through its sharing key, but that neither have nor request one of
    /// `addresses`. Each is returned with the address that it has instead. Only the IP families in `addresses` are
    /// checked.
    pub fn partners_elsewhere(
        &self,
        service: &ServiceKey,
        claim: &AddressClaim,
        addresses: &[IpAddr],
    ) -> impl Iterator<Item = (IpAddr, &ServiceKey)> {
        let keys = addresses
            .iter()
            .filter_map(|ip| Some((claim.sharing_key()?.to_owned(), Family::of(*ip))));
        let bound = keys.filter_map(|key| self.by_sharing_key.get(&key)).flatten();
        bound.filter(|ip| !addresses.contains(ip)).flat_map(move |&ip| {
            let partners = self.sharing_partners(ip, service, claim).filter(move |partner| {
                let held = self.addresses_of(&partner.service);
                let mut in_family = addresses.iter().filter(|own| Family::of(**own) == Family::of(ip));
                !in_family.any(|own| held.contains(own) || partner.claim.requests_to_share(*own))
            });
            partners.map(move |partner| (ip, &partner.service))
        })
    }

    /// The addresses that a Service holds, in the order in which they were assigned.
    pub fn addresses_of(&self, service: &ServiceKey) -> &[IpAddr] {
        self.by_service.get(service).map_or(&[], Vec::as_slice)
    }

    /// Whether another controller has assigned a Service's addresses.
    pub(crate) fn is_served_by_another(&self, service: &ServiceKey) -> bool {
        let holder = |ip| self.holders.get(ip)?.get(service);
        let mut holders = self.addresses_of(service).iter().filter_map(holder);
        holders.any(|holder| holder.claim.is_foreign)
    }

    /// Whether missing namespace permission keeps the Service from sharing one of the group's addresses, even though
    /// the sharing keys match.
    pub(crate) fn lacks_consent_to_share(
        &self,
        group: &str,
        family: Family,
        service: &ServiceKey,
        claim: &AddressClaim,
    ) -> bool {
        let key = claim.binding_key().map(|key| (key.to_owned(), family));
        let bound = key.and_then(|key| self.by_sharing_key.get(&key)).into_iter().flatten();
        bound
            .filter(|ip| self.group_of(**ip) == Some(group))
            .any(|ip| self.holders_lacking_consent(*ip, service, claim).next().is_some())
    }

    /// The Services on `ip` that have the same sharing key as `service`, but can't share with it because at least one
    /// side doesn't allow the other's namespace.
    pub fn holders_lacking_consent(
        &self,
        ip: IpAddr,
        service: &ServiceKey,
        claim: &AddressClaim,
    ) -> impl Iterator<Item = (&ServiceKey, &AddressClaim)> {
        self.sharing_obstacles(ip, service, claim)
            .filter(|(_, obstacle)| *obstacle == SharingObstacle::Namespace)
            .map(|(holder, _)| (&holder.service, &holder.claim))
    }

    /// The other holders of `ip` that can't share it with `service`, each with the reason.
    fn sharing_obstacles(
        &self,
        ip: IpAddr,
        service: &ServiceKey,
        claim: &AddressClaim,
    ) -> impl Iterator<Item = (&AddressHolder, SharingObstacle)> {
        let holder = self.holders.get(&ip).and_then(|holders| holders.get(service));
        let held_at_startup =
            holder.is_some_and(|holder| holder.held_at_startup && holder.claim.has_same_sharing(claim));
        let is_local = self.is_in_local_group(ip);

        self.holders_of(ip).filter_map(move |other| {
            // During a migration, the Services on an address are adopted one at a time. Until the last one is, they
            // share it under the other load balancer's rules.
            let is_migrating = holder.is_some() && (other.claim.is_foreign || claim.is_foreign);
            let is_exempt = is_migrating || (held_at_startup && other.held_at_startup);
            if other.service == *service || (is_exempt && claim.may_keep_sharing(&other.claim)) {
                return None;
            }
            let obstacle = claim.sharing_obstacle(service, &other.claim, &other.service, is_local)?;
            Some((other, obstacle))
        })
    }

    /// How many Services hold an address.
    pub fn holder_count(&self, ip: IpAddr) -> usize {
        self.holders.get(&ip).map_or(0, HolderList::len)
    }

    /// The Services that hold `ip`.
    pub fn services_holding(&self, ip: IpAddr) -> impl Iterator<Item = &ServiceKey> {
        self.holders_of(ip).map(|holder| &holder.service)
    }

    /// Whether `ip` comes from an explicitly local (layer 2) group. False for `Auto` groups.
    fn is_in_local_group(&self, ip: IpAddr) -> bool {
        let group = self.source_group(ip).and_then(|group| self.group(group));
        group.is_some_and(|group| group.announce == Announce::Local)
    }

    /// Whether any group's `serviceSelector` refers to `label`.
    pub fn selects_on_label(&self, label: &str) -> bool {
        self.group_names()
            .filter_map(|name| self.group(name))
            .filter_map(|group| Some(group.serves.selector.as_ref()?.to_string()))
            .any(|selector| selector.split([',', '=', '!', ' ']).any(|word| word == label))
    }

    /// Checks that `service` may hold `ip`, because the address is free, already assigned to it, or shareable. An
    /// address of another load balancer's Service is never shareable.
    ///
    /// # Errors
    /// Returns why the claim is refused. The message names only Services in the same namespace as `service`.
    pub fn check_claim(&self, ip: IpAddr, service: &ServiceKey, claim: &AddressClaim) -> Result<(), Refusal> {
        // A node's gateway may be a Service's VIP, such as an egress gateway's VIP. Other Services may still share that
        // VIP.
        let is_vip_gateway = |reason: &_| matches!(reason, ReservedReason::Gateway(_)) && self.holder_count(ip) > 0;
        if let Some(reason) = self.reserved.reason_to_refuse_claim(ip, service, claim)
            && !is_vip_gateway(reason)
        {
            let reason = reason.message_for(service);
            return Err(Refusal::Reserved { ip, reason });
        }

        self.check_reservation(ip, service, claim)?;

        for occupied in std::iter::once(ip).chain(self.old_prefix_aliases(ip)) {
            self.check_not_served_by_other(occupied, service)?;
            let obstacles: Vec<_> = self.sharing_obstacles(occupied, service, claim).collect();
            if let Some(refusal) = self.refusal_for_obstacles(occupied, service, claim, &obstacles) {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Fails if a group reserves `ip` for another Service, unless `service` has it already or may share it with that one.
    fn check_reservation(&self, ip: IpAddr, service: &ServiceKey, claim: &AddressClaim) -> Result<(), Refusal> {
        let Some(owner) = self.reservations.owner_of(ip).filter(|owner| *owner != service) else {
            return Ok(());
        };
        let holds = |service| {
            self.addresses_of(service)
                .iter()
                .any(|held| self.counted_as(*held) == ip)
        };
        if holds(service) || (claim.sharing.is_some() && holds(owner)) {
            return Ok(());
        }

        let reason = format!(
            "has a reservation for {} in ServiceGroup {}",
            RedactedServices::visible_to(service, [owner]),
            self.group_of(ip).unwrap_or_default()
        );
        Err(Refusal::Reserved { ip, reason })
    }

    /// Fails if another load balancer serves a Service on `ip`, unless `service` already has the address too.
    fn check_not_served_by_other(&self, ip: IpAddr, service: &ServiceKey) -> Result<(), Refusal> {
        let foreign = || self.holders_of(ip).filter(|holder| holder.claim.is_foreign);
        if foreign().next().is_none() || self.addresses_of(service).contains(&ip) {
            return Ok(());
        }

        Err(Refusal::ServedByOther {
            service: service.clone(),
            ip,
            holders: RedactedServices::visible_to(service, foreign().map(|holder| &holder.service)),
        })
    }

    /// Builds the error for a Service that can't share `ip`. Only one obstacle is reported. A sharing key mismatch has
    /// the highest priority, followed by a namespace mismatch.
    fn refusal_for_obstacles(
        &self,
        ip: IpAddr,
        service: &ServiceKey,
        claim: &AddressClaim,
        obstacles: &[(&AddressHolder, SharingObstacle)],
    ) -> Option<Refusal> {
        if obstacles.iter().any(|(_, obstacle)| *obstacle == SharingObstacle::Key) {
            let others = self.services_holding(ip).filter(|holder| *holder != service);
            let holders = RedactedServices::visible_to(service, others);
            let has_key = claim.sharing.is_some() || self.holders_of(ip).any(|holder| holder.claim.sharing.is_some());
            return Some(Refusal::NotShared {
                service: service.clone(),
                ip,
                holders,
                has_key,
            });
        }

        let namespace = obstacles.iter().find(|(_, kind)| *kind == SharingObstacle::Namespace);
        let (holder, obstacle) = namespace.or(obstacles.first())?;
        let holder = RedactedServices::visible_to(service, [&holder.service]);
        let service = service.clone();

        Some(match obstacle {
            SharingObstacle::Namespace | SharingObstacle::Key => Refusal::OtherNamespace { service, ip },
            SharingObstacle::Port(port) => Refusal::PortInUse {
                port: port.clone(),
                ip,
                holder,
            },
            SharingObstacle::Endpoints => Refusal::OtherEndpoints { ip, holder },
        })
    }

    /// The Services that hold `ip` and may not share it with `service`.
    pub fn conflicting_services(
        &self,
        ip: IpAddr,
        service: &ServiceKey,
        claim: &AddressClaim,
    ) -> impl Iterator<Item = &ServiceKey> {
        self.sharing_obstacles(ip, service, claim)
            .map(|(holder, _)| &holder.service)
    }

    /// The addresses that `service` must release, each with the reason. An address must be released if it is reserved,
    /// or if a host outside the cluster uses it. It must also be released if it conflicts with a Service that had it
    /// first or that another controller manages.
    ///
    /// The allocator never creates a conflict between Services. Conflicts arise when a status is restored or written by
    /// hand, or when a Service's ports or sharing settings change. After such a change, the edited Service loses the
    /// address even if it is older.
    pub fn contested_addresses(&self, service: &ServiceKey, claim: &AddressClaim) -> BTreeMap<IpAddr, HolderConflict> {
        let conflicts = self
            .addresses_of(service)
            .iter()
            .filter_map(|&ip| Some((ip, self.find_conflict(ip, service, claim)?)));
        conflicts.collect()
    }

    fn find_conflict(&self, ip: IpAddr, service: &ServiceKey, claim: &AddressClaim) -> Option<HolderConflict> {
        let conflict = |refusal, is_tolerable| Some(HolderConflict { refusal, is_tolerable });
        if let Some(reason) = self.reserved.reason_to_revoke(ip, service) {
            let reason = reason.message_for(service);
            return conflict(Refusal::Reserved { ip, reason }, false);
        }

        let sequence = self.holders.get(&ip)?.get(service)?.sequence;
        let mut obstacles: Vec<_> = self.sharing_obstacles(ip, service, claim).collect();
        obstacles.retain(|(other, _)| other.claim.is_foreign || other.sequence < sequence);
        if let Some(refusal) = self.refusal_for_obstacles(ip, service, claim, &obstacles) {
            let mut ports = obstacles.iter().map(|(other, _)| &other.claim.ports);
            return conflict(refusal, ports.all(|ports| ports.is_disjoint(&claim.ports)));
        }

        let host = self.foreign_hosts.by_address().get(&ip)?.clone();
        conflict(Refusal::ForeignHost { ip, host }, true)
    }

    /// Marks the addresses that are assigned at startup, so that Services that already share one may keep sharing it.
    /// Earlier releases had looser sharing rules.
    pub fn finish_initial_sync(&mut self) {
        for holder in self.holders.values_mut().flat_map(HolderList::iter_mut) {
            holder.held_at_startup = true;
        }
    }

    /// Sets the addresses of `service` to exactly `addresses`, and releases any others.
    ///
    /// Returns whether pending Services should be retried. That is the case if an address was freed, if the Service's
    /// ports or sharing settings changed, or if a Service with a sharing key got a new address.
    pub fn hold_addresses(&mut self, service: &ServiceKey, addresses: &[IpAddr], claim: &AddressClaim) -> bool {
        let is_deleted = addresses.is_empty() && !self.is_served_by_another(service);
        let before = self.by_service.remove(service).unwrap_or_default();
        let mut cause = ReleaseCause::Moved;
        if is_deleted && !before.is_empty() {
            cause = ReleaseCause::Deleted;
            self.resting.record_deletion(service, &before, self.sequence);
        }
        if addresses.is_empty() {
            self.resting.set_static_ips(service, &[]);
        }

        let mut made_room = false;
        for ip in before.iter().filter(|ip| !addresses.contains(ip)) {
            made_room = true;
            self.remove_holder(*ip, service, cause);
        }

        for &ip in addresses {
            self.sequence += 1;
            // If the address is newly assigned, end its quarantine, so that a node checks it for conflicts again.
            if !before.contains(&ip) {
                self.end_quarantine(ip);
                self.resting.end_rest(ip);
                self.resting.end_handover(service, ip);
            }
            if claim.is_foreign {
                self.reserved.mark_foreign_vip(ip);
            }

            let is_local = claim.sharing.is_some() && self.is_in_local_group(ip);
            let holders = self.holders.entry(ip).or_default();
            let old = holders.insert(service, claim.clone(), self.sequence, is_local);
            // Retry waiting Services, because a Service that is being re-evaluated may keep its address once another
            // Service shares it.
            made_room |= old.is_none() && claim.sharing.is_some();
            if let Some(old) = old.filter(|old| old != claim) {
                made_room = true;
                self.unbind_sharing_key(ip, &old);
            }

            if let Some(key) = claim.sharing_key() {
                let map_key = (key.to_owned(), Family::of(ip));
                self.by_sharing_key.entry(map_key).or_default().insert(ip);
            }
            self.update_usage(ip);
        }

        if !addresses.is_empty() {
            self.by_service.insert(service.clone(), addresses.to_vec());
        }
        self.update_namespace_usage(service);
        made_room
    }

    /// Quarantines `ip`, one of the addresses of `service`, because `node` has detected that a host outside the cluster
    /// uses it.
    ///
    /// # Errors
    /// Returns the limit that prevents the quarantine.
    pub fn quarantine(
        &mut self,
        service: &ServiceKey,
        (ip, mac, node): (IpAddr, Mac, &str),
        now: Timestamp,
    ) -> Result<(), QuarantineLimit> {
        let pool = self.pool_of(ip).map(|(_, pool)| pool.clone());
        self.foreign_hosts
            .quarantine((service, ip, mac, node), pool.as_ref(), now)?;
        for space in self.groups.values_mut().flat_map(|entry| &mut entry.spaces) {
            space.exclude(ip);
        }
        Ok(())
    }

    pub fn has_quarantined_address(&self, service: &ServiceKey) -> bool {
        let quarantined = self.foreign_hosts.by_address();
        self.addresses_of(service).iter().any(|ip| quarantined.contains_key(ip))
    }

    /// Records that a restored Service got its former address `ip` back.
    pub fn mark_former(&mut self, ip: IpAddr) {
        self.foreign_hosts.mark_former(ip);
    }

    /// Whether a newly assigned address may be replaced if a host outside the cluster turns out to use it. A shared
    /// address may be replaced only if it was restored from a backup and none of its Services requests it as a static
    /// IP.
    pub fn is_replaceable(&self, ip: IpAddr) -> bool {
        let is_pinned = || self.holders_of(ip).any(|holder| holder.claim.requests_to_share(ip));
        self.holder_count(ip) == 1 || (self.foreign_hosts.is_former(ip) && !is_pinned())
    }

    /// Ends an address's quarantine. Returns whether the address was quarantined.
    pub fn end_quarantine(&mut self, ip: IpAddr) -> bool {
        if !self.foreign_hosts.release(ip) {
            return false;
        }

        for entry in self.groups.values_mut() {
            for (space, excluded) in entry.spaces.iter_mut().zip(&entry.excluded) {
                if !excluded.iter().any(|(range, _)| range.contains(ip)) {
                    space.clear_exclusion(ip);
                }
            }
        }
        true
    }

    /// The quarantined addresses, and the hosts outside the cluster that use them.
    pub const fn foreign_hosts(&self) -> &QuarantineTable {
        &self.foreign_hosts
    }

    pub const fn first_checks(&self) -> &FirstChecks {
        &self.first_checks
    }

    pub const fn first_checks_mut(&mut self) -> &mut FirstChecks {
        &mut self.first_checks
    }

    /// Returns up to `limit` of a group's quarantined addresses in `family`, each with the host that uses it.
    pub(crate) fn foreign_hosts_in(&self, group: &str, family: Family, limit: usize) -> Vec<(IpAddr, ForeignHost)> {
        let pools = self.pool_allocators(group, family);
        let hosts = self.foreign_hosts.by_address();
        let in_pools = pools.flat_map(|(pool, _)| hosts.range(address_bounds(&pool.range)));
        in_pools.take(limit).map(|(ip, host)| (*ip, host.clone())).collect()
    }

    /// Releases all addresses of a Service. Returns whether it held any.
    pub fn release(&mut self, service: &ServiceKey) -> bool {
        self.hold_addresses(service, &[], &AddressClaim::default())
    }

    fn remove_holder(&mut self, ip: IpAddr, service: &ServiceKey, cause: ReleaseCause) {
        let Some(holders) = self.holders.get_mut(&ip) else {
            return;
        };
        let held_since = holders.get(service).map_or(0, |holder| holder.sequence);
        let claim = holders.remove(service);
        if holders.is_empty() {
            self.holders.remove(&ip);
            self.first_checks.forget(ip);
            self.foreign_hosts.forget_former(ip);
            let holder = LastHolder {
                namespace: service.namespace.clone(),
                cause,
                held_since,
            };
            self.resting.start_rest(ip, holder);
            self.update_usage(ip);
        }

        if let Some(claim) = claim {
            if claim.is_foreign {
                self.resting.start_handover(service, ip);
            }
            self.unbind_sharing_key(ip, &claim);
        }
    }

    /// Forgets that the sharing key in `removed` is in use on `ip`, unless another Service on `ip` has the same key.
    fn unbind_sharing_key(&mut self, ip: IpAddr, removed: &AddressClaim) {
        let Some(key) = removed.sharing_key() else { return };
        if self.holders_of(ip).any(|other| other.claim.sharing_key() == Some(key)) {
            return;
        }

        let map_key = (key.to_owned(), Family::of(ip));
        if let Some(addresses) = self.by_sharing_key.get_mut(&map_key) {
            addresses.remove(&ip);
            if addresses.is_empty() {
                self.by_sharing_key.remove(&map_key);
            }
        }
    }
}

fn address_bounds(range: &AddressRange) -> RangeInclusive<IpAddr> {
    range.first()..=range.last()
}

#[cfg(test)]
mod tests;
