//! Selects the shared address for a Service that has a sharing key. The same key can be in use on several addresses,
//! because a key never overrides a Service's static IP or named group.

use std::net::IpAddr;

use crds::Family;

use super::{AddressResult, AllocationContext, CandidateGroup, check_group_enabled};
use crate::allocation::refusal::Refusal;

impl AllocationContext<'_> {
    /// Returns the shared address that the Service must use, or `None` if it should get a free address from
    /// `candidate`.
    pub(super) fn address_to_share(&self, candidate: &CandidateGroup, family: Family) -> Option<IpAddr> {
        let Self { ledger, request, .. } = self;
        request.claim.sharing_key()?;
        let joinable = ledger.joinable_addresses(request, family);
        let first_in = |group: &CandidateGroup| {
            let is_in_group = |ip: &IpAddr| ledger.source_group(*ip) == Some(group.name);
            joinable.iter().copied().find(is_in_group)
        };

        let has_same_pin = |ip: &IpAddr| ledger.has_partner_on_pinned_address(*ip, request);
        if request.claim.binding_key().is_none() {
            let is_shareable = |ip: &IpAddr| ledger.check_claim(*ip, &request.service, &request.claim).is_ok();
            // Services that had the same static IP stay together when a group annotation overrides it.
            let moved_first = |ip: &IpAddr| {
                request.is_changing_groups
                    && ledger.source_group(*ip) == Some(candidate.name)
                    && ledger.has_partner_with_same_pins(*ip, request)
            };
            return joinable
                .iter()
                .copied()
                .filter(|ip| has_same_pin(ip) || moved_first(ip))
                .find(is_shareable);
        }
        if !request.groups.is_empty() {
            return first_in(candidate);
        }
        if !request.pinned.is_empty() {
            return first_in(candidate).or_else(|| joinable.iter().copied().find(has_same_pin));
        }

        // If the Service has neither a static IP nor a named group, it shares an address that has its key, regardless
        // of that address's group.
        self.available_former(|ip| joinable.contains(&ip))
            .or_else(|| first_in(candidate))
            .or_else(|| self.usable_groups().find_map(first_in))
            .or_else(|| ledger.shared_address(&request.service, &request.claim, family))
    }

    /// Checks that the Service may move to the static IP `requested`. Fails if another Service that shares one of the
    /// `held` addresses would be left behind.
    pub(super) fn check_partners_follow(&self, held: &[IpAddr], requested: IpAddr) -> Result<(), Refusal> {
        let Self { ledger, request, .. } = self;
        let Some(key) = request.claim.binding_key() else {
            return Ok(());
        };
        if ledger.has_sharing_partners(requested, &request.service, &request.claim) {
            return Ok(());
        }

        let left_behind = ledger
            .partners_elsewhere(&request.service, &request.claim, &[requested])
            .map(|(ip, _)| ip)
            .find(|ip| held.contains(ip) && !request.is_pinned(*ip));
        match left_behind {
            Some(bound) => Err(Refusal::KeyBoundElsewhere {
                key: key.to_owned(),
                bound,
                requested,
            }),
            None => Ok(()),
        }
    }

    pub(super) fn take_shared_address(&self, ip: IpAddr) -> AddressResult {
        let Self { ledger, request, .. } = self;
        if let Some((group, _)) = ledger.pool_of(ip) {
            let namespaces = ledger.namespace_rules();
            namespaces.check_access(&request.service.namespace, group, Some(ip))?;
        }
        ledger.check_claim(ip, &request.service, &request.claim)?;

        let origin = ledger.source_group(ip);
        if let Some((name, group)) = origin.and_then(|name| Some((name, ledger.group(name)?))) {
            check_group_enabled(name, group)?;
            self.check_limit(name, ip, &[])?;
            if group.is_external() {
                // The provider must record every Service that shares the address, so it is queried for this Service
                // too. The query includes the shared address.
                return self.take_offered_within_limit(name, Family::of(ip));
            }
        }
        Ok(vec![ip])
    }
}
