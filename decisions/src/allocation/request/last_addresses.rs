//! The `purelb.io/last-addresses` annotation, which lets a Service get its addresses back when it is restored from a
//! backup.
//!
//! Backups include a Service's annotations but usually not its status, so the allocator copies the addresses into this
//! annotation. Users can edit the annotation too, so the allocator treats it only as a preference: see
//! [`crate::allocation::decide`].

use std::net::IpAddr;

use crds::annotations::{LAST_ADDRESSES, MAX_MANAGED_VALUE_BYTES};
use crds::service::{annotation, ingress};
use k8s_openapi::api::core::v1::Service;

use crate::allocation::message_parts::join_all;
use crate::lists::unique;

/// The maximum number of addresses in the annotation. Even full-length IPv6 addresses then fit into
/// [`MAX_MANAGED_VALUE_BYTES`].
pub(crate) const MAX_ADDRESSES: usize = 200;

/// Parses the annotation. Returns `None` if it is too long or malformed, and an empty list if it is absent.
pub(crate) fn read(service: &Service) -> Option<Vec<IpAddr>> {
    let text = annotation(service, LAST_ADDRESSES).unwrap_or_default();
    if text.len() > MAX_MANAGED_VALUE_BYTES {
        return None;
    }

    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let addresses: Vec<IpAddr> = parts
        .take(MAX_ADDRESSES + 1)
        .map(|part| part.parse().ok())
        .collect::<Option<_>>()?;
    (addresses.len() <= MAX_ADDRESSES).then_some(addresses)
}

/// The addresses that are in the annotation but not in the Service's status.
pub fn former_addresses(service: &Service) -> Vec<IpAddr> {
    let current = ingress(service);
    unique(read(service).into_iter().flatten().filter(|ip| !current.contains(ip)))
}

/// Formats `addresses` as the annotation's value.
pub(crate) fn to_text<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> String {
    join_all(unique(addresses.take(MAX_ADDRESSES)), ",")
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use serde_json::json;

    use super::*;

    fn count_in(text: &str) -> Option<usize> {
        let service = json!({"metadata": {"annotations": {LAST_ADDRESSES: text}}});
        read(&serde_json::from_value(service).unwrap()).map(|addresses| addresses.len())
    }

    #[test]
    fn longest_written_value_is_readable() {
        let addresses: Vec<IpAddr> = (0..1_000)
            .map(|number| IpAddr::from(Ipv6Addr::from(u128::MAX - number)))
            .collect();
        assert_eq!(count_in(&to_text(addresses.iter())), Some(MAX_ADDRESSES));
    }

    #[test]
    fn value_is_read_whole_or_not_at_all() {
        assert_eq!(count_in(""), Some(0));
        assert_eq!(count_in(" 10.0.0.1, fd00::1,"), Some(2));

        let padded = format!("10.0.0.1{}", " ".repeat(MAX_MANAGED_VALUE_BYTES));
        for text in ["10.0.0.1,x", "10.0.0.0/24", &padded, &"::1,".repeat(MAX_ADDRESSES + 1)] {
            assert_eq!(count_in(text), None);
        }
    }
}
