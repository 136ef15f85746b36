//! Moves a Service when its `purelb.io/service-group` annotation is edited.
//!
//! The Service's record has a digest of the last *settled* value: the one that was there when the record was first
//! written, or a later one that the addresses came to match. Any other value is an edit. So a mismatch that an earlier
//! release left moves nothing, and a blocked edit stays an edit until it is applied or reverted.

use std::net::IpAddr;

use crds::record::ServiceRecord;
use crds::{Family, ServiceKey};
use k8s_openapi::api::core::v1::Service;

use crate::allocation::decide::check_group;
use crate::allocation::foreign_request::ForeignRequest;
use crate::allocation::foreign_request::edits::digest_of;
use crate::allocation::ledger::Ledger;
use crate::allocation::request::{
    AddressRequest, named_groups, parse_families, requested_addresses, requests_reevaluation,
};

/// A Service's `purelb.io/service-group` annotation, and its last settled value.
pub(crate) struct GroupAnnotation<'a> {
    service: &'a Service,
    ledger: &'a Ledger,
    /// Sorted, because reordering the names is no edit.
    groups: Vec<String>,
}

impl<'a> GroupAnnotation<'a> {
    pub(crate) fn new(service: &'a Service, ledger: &'a Ledger) -> Self {
        let mut groups = named_groups(service);
        groups.sort_unstable();
        Self {
            service,
            ledger,
            groups,
        }
    }

    fn digest(&self) -> String {
        if self.groups.is_empty() {
            return String::new();
        }
        digest_of(&self.groups.join(","))
    }

    fn settled(&self) -> Option<String> {
        ServiceRecord::read(self.service).request()?.groups
    }

    pub(crate) fn is_edited(&self) -> bool {
        !self.groups.is_empty() && self.settled().is_some_and(|settled| settled != self.digest())
    }

    /// Whether the Service got its addresses while it named a group, and names none now.
    pub(crate) fn is_removed(&self) -> bool {
        self.groups.is_empty() && self.settled().is_some_and(|settled| !settled.is_empty())
    }

    fn contains(&self, ip: IpAddr) -> bool {
        let origin = ForeignRequest::new(self.service, self.ledger).origin_of(ip);
        origin.is_some_and(|origin| self.groups.contains(&origin))
    }

    /// Whether the groups are open to the Service, and have the IP families that it needs.
    fn can_serve(&self) -> bool {
        let (rules, namespace) = (self.ledger.namespace_rules(), ServiceKey::of(self.service).namespace);
        let is_open = |name: &String| rules.check_access(&namespace, name, None).is_ok();
        let has_family = |family: &Family| {
            let mut groups = self.groups.iter().filter_map(|name| self.ledger.group(name));
            groups.any(|it| it.is_external() || it.pools().iter().any(|pool| pool.range.family() == *family))
        };

        let Some(spec) = &self.service.spec else { return false };
        let has_families = if spec.ip_family_policy.as_deref() == Some("PreferDualStack") {
            parse_families(spec).iter().any(has_family)
        } else {
            parse_families(spec).iter().all(has_family)
        };
        has_families && self.groups.iter().all(is_open)
    }

    /// The groups that the Service is about to move to.
    pub(super) fn next_groups(self) -> Vec<String> {
        let is_moving = self.is_edited() || requests_reevaluation(self.service);
        if is_moving && requested_addresses(self.service).is_none() && self.can_serve() {
            return self.groups;
        }
        Vec::new()
    }

    /// Whether the Service shares an address outside its groups with a Service that isn't moving to the same groups.
    pub(crate) fn awaits_partners(&self, request: &AddressRequest) -> bool {
        let held = self.ledger.addresses_of(&request.service).iter();
        let mut partners = held
            .filter(|ip| !self.contains(**ip))
            .flat_map(|ip| self.ledger.sharing_partners(*ip, &request.service, &request.claim));
        partners.any(|partner| {
            partner
                .claim
                .sharing
                .as_ref()
                .is_some_and(|it| it.next_groups != self.groups)
        })
    }

    /// Re-evaluates the Service if the annotation was edited. A misspelt or forbidden group changes nothing.
    pub(super) fn apply_edit(&self, request: &mut AddressRequest) {
        let held = self.ledger.addresses_of(&request.service);
        if request.re_evaluate || !request.pinned.is_empty() || held.iter().all(|ip| self.contains(*ip)) {
            return;
        }

        let is_usable = |name: &String| check_group(self.ledger, request, name).is_ok();
        if self.is_edited() && self.groups.iter().all(is_usable) && !self.awaits_partners(request) {
            (request.re_evaluate, request.is_changing_groups) = (true, true);
            request.drop_overridden_former();
        }
    }

    /// The digest to record for a Service that has `addresses` from now on.
    pub(super) fn settled_digest(&self, addresses: &[IpAddr]) -> String {
        let current = self.digest();
        let Some(settled) = self.settled().filter(|settled| *settled != current) else {
            return current;
        };
        if !self.groups.is_empty() && addresses.iter().all(|ip| self.contains(*ip)) {
            return current;
        }

        // Once the Service has moved, even in part, restoring the old value must count as an edit.
        let granted = ServiceRecord::read(self.service).granted();
        let has_moved = granted.is_some_and(|granted| addresses.iter().any(|ip| !granted.contains(*ip)));
        if has_moved { String::new() } else { settled }
    }
}
