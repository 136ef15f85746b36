//! Decides which waiting Services to retry after Services were deleted. With namespace limits, thousands of Services
//! can be pending for a cause that a deletion elsewhere doesn't change.

use std::collections::{BTreeMap, BTreeSet};

use crds::ServiceKey;
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::AddressRequest;

#[derive(Debug, Default)]
pub(super) struct DeletionRetries {
    /// The Services that only a deletion in their own namespace or from one of these groups can help. Any deletion may
    /// help the other waiting Services.
    awaited_groups: BTreeMap<ServiceKey, Vec<String>>,
    /// The namespaces of the Services that were deleted since the last retry.
    namespaces: BTreeSet<String>,
    /// The groups that had their addresses.
    groups: BTreeSet<String>,
}

impl DeletionRetries {
    pub(super) fn record_refusal(&mut self, request: &AddressRequest, refusal: &Refusal) {
        // Other requests depend on particular addresses or Services, which the refusal may not name.
        let is_plain = request.claim.sharing.is_none()
            && request.pinned.is_empty()
            && request.former.is_empty()
            && request.groups.len() <= 1;
        if is_plain && let Some(groups) = full_groups(refusal) {
            self.awaited_groups.insert(request.service.clone(), groups);
        }
    }

    pub(super) fn forget_refusal(&mut self, key: &ServiceKey) {
        self.awaited_groups.remove(key);
    }

    pub(super) fn record_deletion<'a>(&mut self, key: &ServiceKey, groups: impl Iterator<Item = &'a str>) {
        self.namespaces.insert(key.namespace.to_string());
        self.groups.extend(groups.map(ToOwned::to_owned));
    }

    pub(super) fn has_deletions(&self) -> bool {
        !self.namespaces.is_empty()
    }

    /// Whether the recorded deletions may help a waiting Service.
    pub(super) fn may_help(&self, key: &ServiceKey) -> bool {
        let awaited = self.awaited_groups.get(key);
        self.namespaces.contains(key.namespace.as_str())
            || awaited.is_none_or(|awaited| awaited.iter().any(|group| self.groups.contains(group)))
    }

    pub(super) fn clear_deletions(&mut self) {
        self.namespaces.clear();
        self.groups.clear();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.awaited_groups.is_empty() && !self.has_deletions()
    }
}

/// Returns the groups in which another namespace could end a refusal by freeing an address. Returns `None` if any
/// deletion could end it.
fn full_groups(refusal: &Refusal) -> Option<Vec<String>> {
    match refusal.cause() {
        Refusal::Exhausted { group, .. } => Some(vec![group.clone()]),
        Refusal::NamespaceLimit { .. }
        | Refusal::UnknownGroup { .. }
        | Refusal::NamespaceUnserved { .. }
        | Refusal::Disabled(_)
        | Refusal::NoFamily { .. } => Some(Vec::new()),
        Refusal::AllGroupsFailed { refusals, .. } => {
            let groups: Option<Vec<_>> = refusals.iter().map(full_groups).collect();
            Some(groups?.concat())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use crds::{Classes, Family};
    use decisions::allocation::message_parts::RedactedServices;
    use decisions::allocation::request::{ParsedService, parse_service};
    use serde_json::json;

    use super::*;

    #[test]
    fn deletion_retries_only_services_that_it_may_help() {
        let key = ServiceKey::new("shop", "web");
        let at_limit = Refusal::NamespaceLimit {
            group: "lan".into(),
            namespace: "shop".into(),
            family: Family::V4,
            limit: 1,
            used: 1,
        };
        let exhausted = Refusal::Exhausted {
            group: "lan".into(),
            family: Family::V4,
            service: key.clone(),
            used: 1,
            holders: RedactedServices::visible_to(&key, [&key]).into(),
            excluded: 0,
            reservations: 0,
            foreign_hosts: [].into(),
            lacks_consent: false,
        };
        let (plain, shared) = (json!({}), json!({"purelb.io/allow-shared-ip": "key"}));

        for (annotations, refusal, namespace, group, expected) in [
            (&plain, &at_limit, "hr", "lan", false),
            (&plain, &at_limit, "shop", "lan", true),
            (&plain, &exhausted, "hr", "other", false),
            (&plain, &exhausted, "hr", "lan", true),
            (&shared, &at_limit, "hr", "other", true),
        ] {
            let service = json!({
                "metadata": {"namespace": "shop", "name": "web", "annotations": annotations},
                "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.9"},
            });
            let service = serde_json::from_value(service).unwrap();
            let ParsedService::Request(request) = parse_service(&service, &Classes::default()) else {
                panic!("{service:?}");
            };

            let mut retries = DeletionRetries::default();
            retries.record_refusal(&request, refusal);
            retries.record_deletion(&ServiceKey::new(namespace, "old"), [group].into_iter());
            assert_eq!(retries.may_help(&key), expected, "{refusal}: {namespace} {group}");
        }
    }
}
