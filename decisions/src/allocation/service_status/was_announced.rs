//! Tells a Service that has had a working VIP from one that has never worked.

use crds::record::{self, Announced, Announcer, ServiceRecord, WAS_ANNOUNCED};
use crds::service::{ingress, is_traffic_local};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::allocation::ledger::Ledger;

/// A routed VIP counts as announced until an agent reports otherwise, which takes about 15 s. So it has only worked if
/// it stays announced for longer.
pub const ROUTE_CONFIRMATION_TIME: SignedDuration = SignedDuration::from_secs(30);

/// Whether the Service has had a working VIP. The answer comes from its status, so it survives a restart.
pub fn has_worked(service: &Service, ledger: &Ledger, now: Timestamp) -> bool {
    let record = ServiceRecord::read(service);
    let is_confirmed = |since| now.duration_since(since) >= ROUTE_CONFIRMATION_TIME;

    !ledger.first_checks().served(service, &ingress(service)).is_empty()
        || record
            .was_announced()
            .unwrap_or_else(|| record.routed_since().is_some_and(is_confirmed))
}

/// Builds the [`WAS_ANNOUNCED`] condition for a Service whose addresses are announced as `reported`.
///
/// The condition exists only where `Announced` would mislead [`has_worked`]. It is added along with a change to
/// `Announced`, so healthy Services cost no extra write. `has_never_worked` is set during an outage that began before
/// the Service ever worked.
pub(crate) fn was_announced_condition(
    service: &Service,
    reported: &Announced,
    has_never_worked: bool,
    ledger: &Ledger,
    now: Timestamp,
) -> Option<Condition> {
    let record = ServiceRecord::read(service);
    let announced = (!reported.0.is_empty()).then(|| reported.condition(service, now));
    let is_changed = announced.as_ref() != record.announced();
    let is_failing = announced.is_none_or(|announced| announced.status != "True");
    // A route counts as announced while other nodes could advertise it, even if those nodes don't hold the VIP. With the
    // `Local` policy, the only nodes that hold it may have no routing daemon, and then report no problem.
    let is_local = is_traffic_local(service);
    let has_route_problem = (reported.0.values())
        .any(|announcer| matches!(announcer, Announcer::Routed { remark } if remark.is_some() || is_local));

    let was_announced = match record.was_announced() {
        Some(true) => true,
        Some(false) if has_never_worked => false,
        None if has_never_worked && has_route_problem => false,
        None if !has_never_worked && is_changed && is_failing && has_worked(service, ledger, now) => true,
        _ => return None,
    };
    let message = if was_announced {
        "the Service has had a working VIP"
    } else {
        "the Service has never had a working VIP"
    };
    let existing = record::conditions(service);
    let condition = record::updated_condition(existing, WAS_ANNOUNCED, was_announced, "Recorded", message.into(), now);
    Some(condition)
}
