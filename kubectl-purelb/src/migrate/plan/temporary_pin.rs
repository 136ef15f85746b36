//! The `purelb.io/addresses` annotation that keeps a Service's addresses while `move` changes its class.
//!
//! A second annotation records the pin, so that a later run can remove the pin if `move` is interrupted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::annotations::ADDRESSES;
use crds::prefix::host_part;
use crds::service::annotation;
use k8s_openapi::api::core::v1::Service;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::migrate::import::parse_addresses;
use crate::output::render::join_all;

/// The annotation that records the pin. Its prefix isn't `purelb.io`, because the allocator warns about unknown
/// annotations with that prefix.
pub(crate) const RECORD_ANNOTATION: &str = "kubectl.purelb.io/temporary-pin";

#[derive(Debug, Default, Deserialize, Serialize)]
struct PinRecord {
    /// The value of `purelb.io/addresses` during the move.
    addresses: String,
    /// The value of `purelb.io/addresses` before the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous: Option<String>,
}

impl PinRecord {
    /// An invalid record is read as an empty one.
    fn read(service: &Service) -> Option<Self> {
        Some(serde_json::from_str(annotation(service, RECORD_ANNOTATION)?).unwrap_or_default())
    }

    /// Whether the Service still has the pin that `move` wrote, and the record is safe to restore. Any user who may
    /// annotate the Service can forge the record. Its `previous` value is therefore accepted only if the current pin
    /// begins with it, so that restoring it can't add an address to the request.
    fn applies_to(&self, service: &Service) -> bool {
        let extends = |previous: &str| {
            let added = self.addresses.strip_prefix(previous);
            added.is_some_and(|added| added.is_empty() || added.starts_with(','))
        };
        annotation(service, ADDRESSES) == Some(self.addresses.as_str()) && self.previous.as_deref().is_none_or(extends)
    }
}

/// The Service's request in `purelb.io/addresses`, unless that is blank.
fn own_request(service: &Service) -> Option<&str> {
    annotation(service, ADDRESSES).filter(|text| !text.trim().is_empty())
}

/// Builds the annotation value that pins `addresses`. It starts with the Service's own request, if there is one.
pub(super) fn pin_value(service: &Service, addresses: &[IpAddr]) -> String {
    let own = own_request(service);
    let listed = parse_addresses(own.unwrap_or_default());
    let missing = addresses
        .iter()
        .filter(|ip| !listed.contains(ip) && !listed.contains(&host_part(**ip)))
        .map(ToString::to_string);
    join_all(own.map(ToOwned::to_owned).into_iter().chain(missing), ",")
}

/// The value of [`RECORD_ANNOTATION`] for a Service that is about to get the pin `addresses`.
pub(crate) fn record_value(service: &Service, addresses: &str) -> String {
    let previous = match PinRecord::read(service) {
        Some(earlier) if earlier.applies_to(service) => earlier.previous,
        _ => own_request(service).map(ToOwned::to_owned),
    };
    let addresses = addresses.to_owned();
    json!(PinRecord { addresses, previous }).to_string()
}

/// Returns the addresses in a Service's record, or `None` if the Service has no unfinished move.
pub(super) fn recorded_addresses(service: &Service) -> Option<BTreeSet<IpAddr>> {
    PinRecord::read(service).map(|record| parse_addresses(&record.addresses))
}

/// The annotations of a merge patch that removes the pin and its record. A pin that the user has changed is kept.
pub(crate) fn removal_patch(service: &Service) -> Option<Value> {
    let record = PinRecord::read(service)?;
    Some(if record.applies_to(service) {
        json!({RECORD_ANNOTATION: null, ADDRESSES: record.previous})
    } else {
        json!({RECORD_ANNOTATION: null})
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_can_only_remove_addresses() {
        let keeps_pin = json!({RECORD_ANNOTATION: null});
        for (record, expected) in [
            (
                json!({"addresses": "10.0.0.12,fd00::1", "previous": "10.0.0.12"}),
                json!({RECORD_ANNOTATION: null, ADDRESSES: "10.0.0.12"}),
            ),
            (
                json!({"addresses": "10.0.0.12,fd00::1", "previous": "10.0.0.1"}),
                keeps_pin.clone(),
            ),
            (json!({"addresses": "10.0.0.12"}), keeps_pin.clone()),
            (json!("nonsense"), keeps_pin),
        ] {
            let annotations = json!({ADDRESSES: "10.0.0.12,fd00::1", RECORD_ANNOTATION: record.to_string()});
            let service = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
            assert_eq!(removal_patch(&service), Some(expected), "{record}");
        }
    }
}
