//! Prefers a pool address that the Service lists in `spec.externalIPs`. Envoy Gateway copies a Gateway's
//! `spec.addresses` there.
//!
//! The preference applies when the Service needs an address, and when the field was edited. It counts as a static IP
//! only in a decision that assigns it, so it never leaves a Service pending.

use std::net::IpAddr;

use crds::record::ServiceRecord;
use crds::{Family, ServiceKey, source_ranges};
use k8s_openapi::api::core::v1::Service;

use crate::allocation::decide::decide_addresses;
use crate::allocation::foreign_request::ForeignRequest;
use crate::allocation::foreign_request::edits::digest_of;
use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts::join_all;
use crate::allocation::request::AddressRequest;
use crate::lists::parse_valid;

fn listed_ips(service: &Service) -> Vec<IpAddr> {
    parse_valid(service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten())).collect()
}

fn digest(service: &Service) -> String {
    let mut listed = listed_ips(service);
    if listed.is_empty() {
        return String::new();
    }
    listed.sort_unstable();
    digest_of(&join_all(listed, ","))
}

/// The digest of the field's last settled value, if the field has another value now.
fn value_before_edit(service: &Service) -> Option<String> {
    let record = ServiceRecord::read(service)
        .request()
        .filter(|record| record.groups.is_some())?;
    Some(record.external_ips).filter(|settled| *settled != digest(service))
}

/// The listed pool addresses, in the IP families in which `addresses` has none of them.
///
/// There are none if the Service has another request. Nor are there any if it has source ranges, because proxies can
/// skip the ranges for an address in this field.
fn unmet_preferences(service: &Service, ledger: &Ledger, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let listed = listed_ips(service);
    if listed.is_empty()
        || source_ranges::range_origin(service).is_some()
        || !ForeignRequest::new(service, ledger).written_ips().is_empty()
        || !ledger.reservations().addresses_of(&ServiceKey::of(service)).is_empty()
    {
        return Vec::new();
    }

    let is_met = |family| {
        addresses
            .iter()
            .any(|ip| Family::of(*ip) == family && listed.contains(ip))
    };
    let unmet = listed
        .iter()
        .filter(|ip| !is_met(Family::of(**ip)) && ledger.pool_of(**ip).is_some());
    unmet.copied().collect()
}

/// The addresses that the Service is about to move to. Services that share an address move once they all list them.
pub(super) fn edited_preferences(service: &Service, ledger: &Ledger) -> Vec<IpAddr> {
    let preferred = unmet_preferences(service, ledger, ledger.addresses_of(&ServiceKey::of(service)));
    if preferred.is_empty() || value_before_edit(service).is_none() {
        return Vec::new();
    }
    preferred
}

pub(super) fn apply_preference(service: &Service, ledger: &Ledger, request: &mut AddressRequest) {
    let held = ledger.addresses_of(&request.service);
    let preferred = unmet_preferences(service, ledger, held);
    if preferred.is_empty() || !request.pinned.is_empty() {
        return;
    }

    let may_move = request.re_evaluate || value_before_edit(service).is_some();
    let groups = ledger.namespace_rules().group_names_for(request);
    for ip in preferred {
        let family = Family::of(ip);
        let count = |ips: &[IpAddr]| ips.iter().filter(|other| Family::of(**other) == family).count();
        // A multi-pool Service would lose its addresses from the other ranges.
        let may_replace = count(held) == 0 || (may_move && count(held) <= request.groups.len().max(1));
        let is_allowed = ledger
            .group_of(ip)
            .is_some_and(|group| groups.iter().any(|name| name == group));
        let is_undecided = count(&request.pinned) + count(&request.former) == 0;
        let stays_with_key = ledger
            .partners_elsewhere(&request.service, &request.claim, &[ip])
            .next()
            .is_none();
        let is_free = ledger.is_available(ip, &request.service, &request.claim);
        if !(request.accepts(family) && may_replace && is_allowed && is_undecided && stays_with_key && is_free) {
            continue;
        }

        let mut trial = request.clone();
        trial.pinned.push(ip);
        trial.pin_source = Some("spec.externalIPs");
        if decide_addresses(ledger, &trial, held).is_ok_and(|grant| grant.addresses.contains(&ip)) {
            *request = trial;
        }
    }
}

/// The digest to record for a Service that has `addresses` from now on. An edit to an address that isn't free stays an
/// edit, so that the Service gets the address later.
pub(super) fn settled_digest(service: &Service, ledger: &Ledger, addresses: &[IpAddr]) -> String {
    let is_blocked = !unmet_preferences(service, ledger, addresses).is_empty();
    let before = is_blocked.then(|| value_before_edit(service)).flatten();
    before.unwrap_or_else(|| digest(service))
}
