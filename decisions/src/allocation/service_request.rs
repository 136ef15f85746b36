//! Works out what a Service asks for, from all settings that can request an address.
//!
//! Its own annotations and `spec.loadBalancerIP` come first, then MetalLB's and Cilium's annotations, then a group's
//! reservation, and then `spec.externalIPs`.

mod external_ips;
pub(crate) mod group_edit;
pub(crate) mod reservation;

use std::net::IpAddr;

use crds::Classes;
use crds::record::{self, FOREIGN_REQUEST, RequestRecord, ServiceRecord};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;

use self::group_edit::GroupAnnotation;
use self::reservation::ReservedRequest;
use crate::allocation::addresses::claim::AddressClaim;
use crate::allocation::foreign_request::ForeignRequest;
use crate::allocation::ledger::Ledger;
use crate::allocation::request::{ParsedService, parse_service};

/// Parses a Service's request. The Service's current addresses must already be in the ledger.
pub fn read_service(service: &Service, classes: &Classes, ledger: &Ledger) -> ParsedService {
    let mut request = match parse_service(service, classes) {
        ParsedService::Request(request) => request,
        other => return other,
    };
    request.claim = read_claim(service, ledger);

    GroupAnnotation::new(service, ledger).apply_edit(&mut request);
    if let Err(refusal) = ForeignRequest::new(service, ledger).apply_to(&mut request) {
        return ParsedService::Invalid(request.service, refusal);
    }
    ReservedRequest::new(service, ledger).apply_to(&mut request);
    external_ips::apply_preference(service, ledger, &mut request);
    ParsedService::Request(request)
}

/// Parses a Service's ports and sharing settings. Works even if the rest of the request is invalid.
pub fn read_claim(service: &Service, ledger: &Ledger) -> AddressClaim {
    let mut claim = ForeignRequest::new(service, ledger).claim();
    if let Some(sharing) = &mut claim.sharing {
        sharing.pinned.extend(ReservedRequest::new(service, ledger).pins);
        sharing.pinned.extend(external_ips::edited_preferences(service, ledger));
        sharing.next_groups = GroupAnnotation::new(service, ledger).next_groups();
    }
    claim
}

/// Builds the condition that tells later edits from stale values, for a Service that has `addresses` from now on. A
/// Service has the condition from its first address on.
pub(crate) fn record_condition(
    service: &Service,
    ledger: &Ledger,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Option<Condition> {
    if addresses.is_empty() {
        ServiceRecord::read(service).request()?;
    }

    let record = RequestRecord {
        groups: Some(GroupAnnotation::new(service, ledger).settled_digest(addresses)),
        external_ips: external_ips::settled_digest(service, ledger, addresses),
        ..ForeignRequest::new(service, ledger).record(addresses)
    };
    let message = serde_json::to_string(&record).ok()?;
    let existing = record::conditions(service);
    Some(record::updated_condition(
        existing,
        FOREIGN_REQUEST,
        true,
        "Recorded",
        message,
        now,
    ))
}
