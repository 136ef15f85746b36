//! Keeps a pool closed if the other load balancer reserved it for some namespaces.
//!
//! `enforceNamespaces` closes a group, but also confines its namespaces to the groups that serve them. To leave those
//! namespaces their other pools, every open group selects all namespaces. A group that serves a namespace is also
//! assigned automatically there, so a group that is only for requests gets a `serviceSelector` that no Service matches.

use std::collections::BTreeMap;

use crds::selector::all_namespaces_selector;
use crds::{ServiceGroup, ServiceGroupSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt as _;

use super::draft::{DEFAULT_GROUP, ForeignPool, ImportDraft};
use super::input::ExistingObjects;

/// A label that no Service or namespace is expected to have.
const UNUSED_LABEL: &str = "purelb.io/only-on-request";

pub(super) fn unmatched_selector() -> LabelSelector {
    LabelSelector {
        match_labels: Some(BTreeMap::from([(UNUSED_LABEL.to_owned(), "true".to_owned())])),
        ..LabelSelector::default()
    }
}

/// Closes the groups of reserved pools, and keeps the other groups available to all namespaces.
pub(super) fn close_reserved_groups(groups: &mut [ServiceGroup], draft: &mut ImportDraft, existing: &ExistingObjects) {
    let pools = draft.pools.clone();
    let pools: BTreeMap<&str, _> = pools.iter().map(|pool| (pool.group.as_str(), pool)).collect();
    let pool_of = |group: &ServiceGroup| pools.get(group.name_any().as_str()).copied();
    if !groups.iter().filter_map(pool_of).any(ForeignPool::is_reserved) {
        return;
    }

    let mut automatic = Vec::new();
    for group in groups.iter_mut() {
        let Some(pool) = pool_of(group) else { continue };
        let is_unlisted = pool.serves_all_services() && pool.order.is_none() && pool.group != DEFAULT_GROUP;
        if pool.is_reserved() {
            group.spec.enforce_namespaces = Some(true);
            let message = "enforceNamespaces keeps its group closed to other namespaces. Its own namespaces can use \
                           only groups that list or select them, so open groups need a namespaceSelector for all \
                           namespaces (docs/allocation-reference.md#groups-for-namespaces)";
            draft.add_note(&pool.origin, message);
        } else if !pool.is_for_namespaces() {
            group.spec.namespace_selector = Some(all_namespaces_selector());
        }

        if pool.is_only_on_request() || is_unlisted {
            group.spec.service_selector = Some(unmatched_selector());
            let message = "its group has a serviceSelector that matches no Service, so that Services get its addresses \
                           only on request";
            draft.add_note(&pool.origin, message);
        } else {
            automatic.push((!pool.is_for_namespaces(), &mut group.spec));
        }
    }

    renumber_groups(automatic);
    report_existing_groups(groups, draft, existing);
}

/// Orders the groups that are assigned automatically, each of which comes with whether it is open. A namespace's own
/// groups need a lower `order` than the open ones, now that both serve the namespace.
fn renumber_groups(mut groups: Vec<(bool, &mut ServiceGroupSpec)>) {
    if groups.len() < 2 {
        return;
    }
    groups.sort_by_key(|(is_open, spec)| (*is_open, spec.order));
    for ((_, spec), number) in groups.into_iter().zip(1..) {
        spec.order = Some(number);
    }
}

/// Warns about the cluster's open groups, which the reserved pools' namespaces can no longer use.
fn report_existing_groups(imported: &[ServiceGroup], draft: &mut ImportDraft, existing: &ExistingObjects) {
    for group in &existing.groups {
        let name = group.name_any();
        let is_open = group.spec.parse().is_ok_and(|group| !group.serves.is_for_namespaces());
        if is_open && imported.iter().all(|other| other.name_any() != name) {
            let message = "namespaces with a reserved pool will get no new addresses from it, unless you give it a \
                           namespaceSelector (docs/allocation-reference.md#groups-for-namespaces)";
            draft.add_warning(format!("ServiceGroup {name}"), message);
        }
    }
}
