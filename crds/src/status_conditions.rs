//! Finds and builds a Service's status conditions, whatever their type.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;

/// The API server's limit for a condition's message.
pub const MAX_RECORD_BYTES: usize = 32 * 1024;

/// Returns a Service's `status.conditions`, or an empty slice if it has none.
pub fn conditions(service: &Service) -> &[Condition] {
    let status = service.status.as_ref();
    status
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default()
}

/// Returns the Service's condition with the given type, if any.
pub fn condition<'a>(service: &'a Service, type_: &str) -> Option<&'a Condition> {
    conditions(service).iter().find(|condition| condition.type_ == type_)
}

/// Builds a condition of type `type_`. If `existing` has a condition with the same type and status, its
/// `lastTransitionTime` is kept. Otherwise the time is set to `now`.
pub fn updated_condition(
    existing: &[Condition],
    type_: &str,
    is_true: bool,
    reason: &str,
    message: String,
    now: Timestamp,
) -> Condition {
    let status = if is_true { "True" } else { "False" };
    let mut existing = existing.iter();
    let unchanged = existing.find(|existing| existing.type_ == type_ && existing.status == status);
    Condition {
        type_: type_.into(),
        status: status.into(),
        reason: reason.into(),
        message,
        last_transition_time: unchanged.map_or(Time(now), |existing| existing.last_transition_time.clone()),
        observed_generation: None,
    }
}
