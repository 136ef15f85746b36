//! Enforces `maxAddressesPerNamespace`.
//!
//! A decision must not raise a namespace's usage above the limit. It may keep the usage where it is, even above the
//! limit, so a Service can always exchange one of a group's addresses for another.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::{Family, ServiceKey};

use super::{AddressResult, AllocationContext, of_family, offered};
use crate::allocation::ledger::namespace_usage::CountedAddresses;
use crate::allocation::refusal::Refusal;

impl AllocationContext<'_> {
    /// Checks that the Service may have `ip` from `group`, together with `others`. Those may be from any group.
    pub(super) fn check_limit(&self, group: &str, ip: IpAddr, others: &[IpAddr]) -> Result<(), Refusal> {
        self.check_room(group, Family::of(ip), Some(ip), others)
    }

    /// Like [`Self::check_limit`]. If `ip` is `None`, checks for an address that the namespace doesn't hold yet.
    pub(super) fn check_room(
        &self,
        group: &str,
        family: Family,
        ip: Option<IpAddr>,
        others: &[IpAddr],
    ) -> Result<(), Refusal> {
        let ledger = self.ledger;
        let service = &self.request.service;
        let Some(limit) = ledger.group(group).and_then(|group| group.namespace_limit) else {
            return Ok(());
        };
        let none = CountedAddresses::new();
        let counted = ledger
            .counted_addresses(&service.namespace, group, family)
            .unwrap_or(&none);

        let in_group = |other: &IpAddr| ledger.origin_of(service, *other) == Some(group);
        let wanted = others.iter().copied().filter(in_group).chain(ip);
        let wanted: BTreeSet<IpAddr> = wanted.map(|ip| ledger.counted_as(ip)).collect();
        let is_new = |ip: &&IpAddr| !counted.contains_key(ip) && !ledger.addresses_of(service).contains(ip);
        let added = wanted.iter().filter(is_new);
        let handed_over = added.clone().filter(|ip| ledger.is_handed_over(service, **ip)).count();
        let added = added.count() + usize::from(ip.is_none());

        let held = of_family(ledger.addresses_of(service), family).into_iter();
        let released = held.filter(|ip| {
            let ip = ledger.counted_as(*ip);
            !wanted.contains(&ip) && !self.kept.contains(&ip)
        });
        let replaced = released.filter(|ip| self.makes_room(*ip, counted)).count();

        let used = counted.len();
        let allowed = usize::try_from(limit).unwrap_or(usize::MAX).max(used + handed_over);
        if used + added <= allowed.saturating_add(replaced) {
            return Ok(());
        }
        Err(Refusal::NamespaceLimit {
            group: group.to_owned(),
            namespace: service.namespace.to_string(),
            family,
            limit,
            used,
        })
    }

    /// Whether the Service may have another address in exchange for `ip`. Leaving a shared address makes no room,
    /// unless the namespace's other Services leave it too. Otherwise, Services could start on one address and split.
    fn makes_room(&self, ip: IpAddr, counted: &CountedAddresses) -> bool {
        let ledger = self.ledger;
        let service = &self.request.service;
        let holders = counted.get(&ledger.counted_as(ip)).copied().unwrap_or(0);

        let is_reserved = ledger.reserved().reason_to_revoke(ip, service).is_some();
        if is_reserved || ledger.foreign_hosts().by_address().contains_key(&ip) {
            // The replacement may come from another group, unless the Service wants an address from each.
            return holders > 0 || !self.wants_each_group;
        }
        if ledger.old_prefix_address(ip).is_some() {
            let mut held = ledger.addresses_of(service).iter();
            return holders > 0 && !held.any(|other| other.is_ipv6() && counted.contains_key(other));
        }

        let is_neighbor = |other: &&ServiceKey| other.namespace == service.namespace && *other != service;
        let mut neighbors = ledger.services_holding(ip).filter(is_neighbor);
        holders > 0 && neighbors.all(|other| self.moves_along(other, ip))
    }

    /// Whether `other` will follow the Service from the shared `ip` to the same static IPs.
    fn moves_along(&self, other: &ServiceKey, ip: IpAddr) -> bool {
        let Self { ledger, request, .. } = self;
        ledger.unmet_requests().get(other).is_some_and(|unmet| {
            let mut pins = unmet.pinned.iter().filter(|pin| Family::of(**pin) == Family::of(ip));
            unmet.outgoing.contains(&ip)
                && unmet.sharing_key.as_deref() == request.claim.sharing_key()
                && pins.all(|pin| request.is_pinned(ledger.complete_host_part(*pin).unwrap_or(*pin)))
        })
    }

    /// Whether the Service's final `addresses` in one IP family are within their groups' limits.
    pub(super) fn is_within_limits(&self, addresses: &[IpAddr]) -> bool {
        let mut checked = BTreeSet::new();
        addresses
            .iter()
            .all(|ip| match self.ledger.origin_of(&self.request.service, *ip) {
                Some(group) if checked.insert(group) => self.check_limit(group, *ip, addresses).is_ok(),
                _ => true,
            })
    }

    /// Takes as many of a provider's offered addresses as the limit allows. The rest are returned to the provider.
    pub(super) fn take_offered_within_limit(&self, group: &str, family: Family) -> AddressResult {
        let mut taken = Vec::new();
        for ip in offered::take_offered(self.ledger, self.request, group, family, None)? {
            match self.check_limit(group, ip, &taken) {
                Ok(()) => taken.push(ip),
                Err(refusal) if taken.is_empty() => return Err(refusal),
                Err(_) => break,
            }
        }
        Ok(taken)
    }
}
