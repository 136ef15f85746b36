//! Caches and validates the ServiceGroups, and passes the valid ones to the ledger.

use std::collections::BTreeMap;
use std::sync::Arc;

use crds::event::{MAX_MESSAGE_BYTES, truncate};
use crds::servicegroup::{Group, LocalPools, RemotePools};
use crds::store::{Store, StoreChange, object_key};
use crds::{ServiceGroup, ServiceGroupSpec, ServiceGroupStatus};
use decisions::allocation::groups::validation::{GroupKey, GroupValidity, validate_groups};
use decisions::allocation::report::readiness::strip_conditions;
use kube::runtime::watcher;

use super::context::Context;
use super::packed_service::strip_metadata;

type ValidityByGroup = BTreeMap<GroupKey, GroupValidity>;

/// Which ServiceGroups have changed since the previous validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupChangeScope {
    None,
    /// Only groups outside the installation namespace changed. These assign no addresses, and users may create any
    /// number of them.
    OutOfScope,
    /// At least one group in the installation namespace changed.
    InScope,
}

#[derive(Default)]
pub(super) struct GroupCatalog {
    store: Store<ServiceGroup>,
    validity: ValidityByGroup,
    /// Whether a group has changed in a way that validation depends on.
    is_stale: bool,
}

impl GroupCatalog {
    pub(super) const fn store(&self) -> &Store<ServiceGroup> {
        &self.store
    }

    pub(super) const fn validity_by_group(&self) -> &ValidityByGroup {
        &self.validity
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&GroupKey, &ServiceGroup, &GroupValidity)> {
        self.validity
            .iter()
            .filter_map(|(key, validity)| Some((key, self.store.get(key)?.as_ref(), validity)))
    }

    pub(super) fn valid_groups(&self) -> impl Iterator<Item = (&str, &Group)> {
        self.validity.iter().filter_map(|((_, name), validity)| match validity {
            GroupValidity::Valid(group) => Some((name.as_str(), group)),
            _ => None,
        })
    }

    /// Whether the installation namespace has a ServiceGroup with this name that is invalid or overlaps another one.
    pub(super) fn is_rejected(&self, ctx: &Context, name: &str) -> bool {
        let validity = self.validity.get(&(ctx.config.namespace.as_str().into(), name.into()));
        matches!(
            validity,
            Some(GroupValidity::Invalid(_) | GroupValidity::Overlaps { .. })
        )
    }

    pub(super) fn apply_event(
        &mut self,
        ctx: &Context,
        event: watcher::Event<ServiceGroup>,
    ) -> Vec<StoreChange<Arc<ServiceGroup>>> {
        let mut previous = None;
        let event = event.modify(|group| {
            previous = self.store.get(&object_key(group)).cloned();
            strip_metadata(&mut group.metadata);
            if group.metadata.namespace.as_ref() != Some(&ctx.config.namespace) {
                strip_out_of_scope(group);
            }
        });

        let changes = self.store.apply_event(event);
        self.is_stale |= changes.iter().any(|change| match change {
            StoreChange::Set(_, group) => previous
                .as_ref()
                .is_none_or(|previous| !validates_alike(previous, group)),
            StoreChange::Deleted(..) => true,
            StoreChange::Synced => false,
        });
        changes
    }

    pub(super) const fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Validates all ServiceGroups, emits events for the results that have changed, and updates the ledger and the
    /// metrics.
    pub(super) fn validate(&mut self, ctx: &mut Context) -> GroupChangeScope {
        self.is_stale = false;
        let check_netbox = |url: &str| ctx.config.netbox.validate_for_url(url, &ctx.config.namespace);
        let validity = validate_groups(self.store.objects(), &ctx.config.namespace, check_netbox);
        if validity == self.validity {
            return GroupChangeScope::None;
        }
        let previous = std::mem::replace(&mut self.validity, validity);
        self.emit_validity_events(ctx, &previous);

        let out_of_scope = self.iter().filter(|(_, _, validity)| is_out_of_scope(validity));
        let types = out_of_scope.map(|(key, object, _)| (key, object.spec.kind()));
        ctx.metrics.reset_groups(types);
        let names = in_scope(&self.validity).map(|(key, _)| key.1.to_string());
        ctx.metrics.set_counted_groups(names.collect());
        ctx.ledger.set_rejected_groups(rejection_reasons(&self.validity));
        let mut change = GroupChangeScope::OutOfScope;
        if in_scope(&previous).ne(in_scope(&self.validity)) {
            let valid = self.valid_groups().map(|(name, group)| (name.into(), group.clone()));
            ctx.ledger.set_groups(valid.collect());
            change = GroupChangeScope::InScope;
        }
        self.update_usage_metrics(ctx);
        change
    }

    fn emit_validity_events(&self, ctx: &mut Context, previous: &ValidityByGroup) {
        for (key, object, validity) in self.iter() {
            // After a restart, don't repeat the event for a valid group whose status shows that it was already parsed.
            let was_parsed = object.status.as_ref().is_some_and(|status| status.ipam.is_some());
            let is_reported = match previous.get(key) {
                Some(previous) => previous == validity,
                None => was_parsed && matches!(validity, GroupValidity::Valid(_)),
            };
            if !is_reported {
                let notice = validity.to_event(key);
                tracing::info!(group = %key.1, namespace = %key.0, verdict = %notice.message, "ServiceGroup read");
                ctx.emit_event(object, notice);
            }
        }
    }

    pub(super) fn update_usage_metrics(&self, ctx: &Context) {
        for (name, group) in self.valid_groups() {
            ctx.metrics.set_group_usage(name, group, &ctx.ledger);
        }
        ctx.metrics.set_namespace_usage(&ctx.ledger);
    }
}

/// Whether two versions of a ServiceGroup agree in everything that validation reads.
fn validates_alike(old: &ServiceGroup, new: &ServiceGroup) -> bool {
    let [old_detected, new_detected] = [old, new].map(|group| group.status.as_ref()?.detected.as_ref());
    old.spec == new.spec
        && old_detected == new_detected
        && old.metadata.creation_timestamp == new.metadata.creation_timestamp
}

/// Reduces a ServiceGroup outside the installation namespace to the fields that its event and status need. This limits
/// memory usage, because any user can create many large groups.
fn strip_out_of_scope(group: &mut ServiceGroup) {
    let spec = std::mem::take(&mut group.spec);
    group.spec = ServiceGroupSpec {
        local: spec.local.map(|_| LocalPools::default()),
        remote: spec.remote.map(|_| RemotePools::default()),
        external: spec.external,
        netbox: spec.netbox,
        ..ServiceGroupSpec::default()
    };
    group.status = group.status.take().map(|status| ServiceGroupStatus {
        problem: status.problem.map(|problem| truncate(&problem, MAX_MESSAGE_BYTES)),
        observed_generation: status.observed_generation,
        conditions: strip_conditions(status.conditions.as_deref()),
        ..ServiceGroupStatus::default()
    });
}

/// Maps the name of each unusable ServiceGroup to the reason. If several groups have the same name, the one in the
/// installation namespace takes precedence.
fn rejection_reasons(groups: &ValidityByGroup) -> BTreeMap<String, String> {
    groups
        .iter()
        .chain(in_scope(groups))
        .filter_map(|((namespace, name), validity)| Some((name.to_string(), validity.problem(namespace)?)))
        .collect()
}

/// Returns the ServiceGroups in the installation namespace.
fn in_scope(groups: &ValidityByGroup) -> impl Iterator<Item = (&GroupKey, &GroupValidity)> {
    groups.iter().filter(|(_, validity)| !is_out_of_scope(validity))
}

const fn is_out_of_scope(validity: &GroupValidity) -> bool {
    matches!(validity, GroupValidity::OutOfScope { .. })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn out_of_scope_group_is_stripped() {
        let long = "x".repeat(200_000);
        let pool = json!({"pool": "10.0.0.0/24", "subnet": "10.0.0.0/24"});
        let object = json!({
            "apiVersion": "purelb.io/v2", "kind": "ServiceGroup",
            "metadata": {
                "namespace": "team", "name": "a", "uid": "u",
                "annotations": {"a": long}, "labels": {"a": long}, "finalizers": [long],
            },
            "spec": {
                "namespaces": vec![&long; 9], "remote": {"v4pools": vec![pool; 64]},
                "nodeSelector": {"matchLabels": {"a": long}},
            },
            "status": {"allocatedIPv4": 0, "allocatedIPv6": 0, "problem": long, "addresses": [long]},
        });
        let mut group: ServiceGroup = serde_json::from_value(object).unwrap();

        strip_metadata(&mut group.metadata);
        strip_out_of_scope(&mut group);

        let length = serde_json::to_vec(&group).unwrap().len();
        assert!(length < 1_500, "{length}");
        assert_eq!(
            (group.spec.kind(), group.metadata.uid.as_deref()),
            ("remote", Some("u"))
        );
    }
}
