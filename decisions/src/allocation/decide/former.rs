//! Gives a restored Service its *former* addresses back: the addresses that it had when the backup was made.
//!
//! A former address is only a preference. It is used only if the Service would otherwise get a new address from the
//! same group.

use std::net::IpAddr;

use crds::Family;

use super::{AddressGrant, AllocationContext, is_in_ranges};
use crate::allocation::ledger::pool_allocator::SearchOrder;
use crate::allocation::message_parts::RedactedServices;
use crate::allocation::refusal::Refusal;

/// Addresses that a Service had before it was restored from a backup, and did not get back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingFormer {
    /// Addresses that the Service may still get back, because it hasn't been assigned a replacement yet.
    pub pending: Vec<IpAddr>,
    /// Addresses that the Service won't get back, each with a reason that completes the sentence "ADDRESS …".
    pub lost: Vec<(IpAddr, String)>,
}

impl AllocationContext<'_> {
    /// The addresses from before a restore that the Service hasn't regained. Also includes regained addresses that are
    /// now quarantined because a host outside the cluster uses them.
    pub(super) fn former_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let held = self.ledger.addresses_of(&self.request.service).iter();
        let quarantined = held.filter(|ip| self.ledger.foreign_hosts().is_quarantined_former(**ip));
        self.request.former.iter().chain(quarantined).copied()
    }

    /// Returns which end of the pool to allocate from: the top after a restore or an address conflict, and otherwise
    /// the bottom.
    ///
    /// Pools fill from the bottom, so during a restore the lowest free address probably belongs to a Service that
    /// hasn't been restored yet. Taking it would displace that Service, which would in turn displace another. Hosts
    /// outside the cluster are also numbered from the bottom, so after a conflict, the next address up is probably in
    /// use too.
    pub(super) fn search_order(&self) -> SearchOrder {
        if !self.request.former.is_empty() || self.ledger.has_quarantined_address(&self.request.service) {
            SearchOrder::HighestFirst
        } else {
            SearchOrder::LowestFirst
        }
    }

    /// Returns the first of the Service's pre-restore addresses that is available and passes `is_in_scope`.
    pub(super) fn available_former(&self, is_in_scope: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        self.request
            .former
            .iter()
            .copied()
            .find(|ip| is_in_scope(*ip) && self.former_obstacle(*ip).is_none())
    }

    /// Explains why the Service can't have its former address `ip`. `None` if the address is available.
    pub(super) fn former_obstacle(&self, ip: IpAddr) -> Option<String> {
        let Self { ledger, request, .. } = self;
        if let Some(host) = ledger.foreign_hosts().by_address().get(&ip) {
            return Some(format!("is in use by {host}"));
        }
        if let Some(group) = ledger.group_of(ip)
            && self.check_limit(group, ip, &[]).is_err()
        {
            return Some(format!("would exceed maxAddressesPerNamespace of ServiceGroup {group}"));
        }

        match ledger.check_claim(ip, &request.service, &request.claim) {
            Ok(()) => ledger
                .is_requested_by_other(ip, &request.service, &request.claim)
                .then(|| "is requested by another Service".to_owned()),
            Err(Refusal::Reserved { reason, .. }) => Some(reason),
            Err(_) if ledger.holder_count(ip) == 0 => Some("is in use by another Service".to_owned()),
            Err(_) => {
                let holders = RedactedServices::visible_to(&request.service, ledger.services_holding(ip));
                Some(format!("is in use by {holders}"))
            }
        }
    }

    pub(super) fn missing_former(&self, grant: &AddressGrant) -> MissingFormer {
        let mut missing = MissingFormer::default();
        for &ip in self.request.former.iter().filter(|ip| !grant.addresses.contains(ip)) {
            if grant.shortfall.is_some() && !self.is_replaced(ip, grant) {
                missing.pending.push(ip);
            } else {
                missing.lost.push((ip, self.cause_of_loss(ip)));
            }
        }
        missing
    }

    /// Whether `grant` contains a replacement for the `former` address.
    fn is_replaced(&self, former: IpAddr, grant: &AddressGrant) -> bool {
        let group = self.ledger.group_of(former);
        let mut in_family = grant
            .addresses
            .iter()
            .filter(|ip| Family::of(**ip) == Family::of(former));
        in_family.any(|ip| !self.wants_each_group || (group.is_some() && self.ledger.group_of(*ip) == group))
    }

    fn cause_of_loss(&self, ip: IpAddr) -> String {
        let groups = || self.usable_groups().filter(|candidate| !candidate.group.is_disabled);
        if groups().any(|candidate| is_in_ranges(candidate.group, ip)) {
            let obstacle = self.former_obstacle(ip);
            return obstacle.unwrap_or_else(|| "is free, but the Service shares or has another address".to_owned());
        }

        if self.ledger.pool_of(ip).is_none() && groups().any(|candidate| candidate.group.is_external()) {
            return "was not assigned by the external IPAM".to_owned();
        }
        "is outside the ServiceGroups that serve this Service".to_owned()
    }
}
