//! Gives a Service that was deleted and applied again its addresses back, while they rest.
//!
//! A resting address is the weakest preference. Static IPs, addresses from a backup and sharing keys all come first.

use std::net::IpAddr;

use crds::Family;

use super::{AllocationContext, CandidateGroup, is_in_ranges};
use crate::allocation::refusal::Refusal;

impl AllocationContext<'_> {
    /// Returns the first resting address of a deleted Service with this name that is available and passes
    /// `is_in_scope`.
    pub(super) fn available_resting(&self, is_in_scope: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let mut resting = self.ledger.resting_addresses_of(&self.request.service);
        resting.find(|ip| is_in_scope(*ip) && self.former_obstacle(*ip).is_none())
    }

    pub(super) fn resting_in_group(&self, candidate: &CandidateGroup, family: Family) -> Option<IpAddr> {
        self.available_resting(|ip| Family::of(ip) == family && is_in_ranges(candidate.group, ip))
    }

    /// Whether to try `candidate` before the groups with a higher priority, because it has the Service's resting
    /// address.
    ///
    /// Users also recreate a Service to move it. So an earlier group keeps its priority, unless it could offer only
    /// another Service's resting address.
    pub(super) fn returns_to_group(&self, candidate: &CandidateGroup, family: Family) -> bool {
        if self.request.re_evaluate || self.resting_in_group(candidate, family).is_none() {
            return false;
        }

        let mut earlier = self.usable_groups().take_while(|other| other.name != candidate.name);
        !earlier.any(|other| self.has_rested_address(other, family))
    }

    fn has_rested_address(&self, candidate: &CandidateGroup, family: Family) -> bool {
        match self.take_new_addresses(candidate, family, &mut None) {
            Ok(addresses) => !addresses.iter().any(|ip| self.ledger.is_resting(*ip)),
            Err(refusal) => matches!(refusal, Refusal::Awaited { .. }),
        }
    }
}
