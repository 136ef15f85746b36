//! Validates ServiceGroups by parsing each group and checking it for overlaps with older groups.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use crds::bgp::route_conflicts;
use crds::event::{Notice, Reason};
use crds::servicegroup::{Group, GroupError, Source};
use crds::{Announce, Pool, ServiceGroup};
use kube::ResourceExt;

/// Namespace and name of a ServiceGroup.
pub type GroupKey = crds::store::ObjectKey;

#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "nearly all groups are valid")]
pub enum GroupValidity {
    /// The group's pools are available for allocation.
    Valid(Group),
    Invalid(GroupError),
    /// The group overlaps an older group, which takes precedence.
    Overlaps {
        older_group: String,
        /// The older group's range, as written in its spec.
        other_range: String,
        /// The overlapping range of this group.
        own_range: String,
    },
    /// The group is not in the install namespace.
    OutOfScope {
        install_namespace: String,
        /// The group's kind: `local`, `remote`, `external` or `netbox`.
        kind: &'static str,
    },
}

impl GroupValidity {
    /// Explains why the group assigns no addresses, or returns `None` if it is valid. `namespace` is the namespace that
    /// the ServiceGroup is in.
    pub fn problem(&self, namespace: &str) -> Option<String> {
        match self {
            Self::Valid(_) => None,
            Self::Invalid(error) => Some(format!("Failed to parse: {error}")),
            Self::Overlaps {
                older_group,
                other_range,
                own_range,
            } => Some(format!(
                "Pool overlaps with already defined pool \"{older_group}\": {own_range} overlaps {other_range}, and \
                 the older group takes precedence"
            )),
            Self::OutOfScope { install_namespace, .. } => Some(format!(
                "it is in namespace \"{namespace}\", but must be in \"{install_namespace}\""
            )),
        }
    }

    pub fn to_event(&self, key: &GroupKey) -> Notice {
        let (namespace, name) = key;
        match self {
            Self::Valid(_) => Notice::normal(Reason::Parsed, "ServiceGroup parsed successfully"),
            Self::Invalid(_) | Self::Overlaps { .. } => {
                Notice::warning(Reason::ParseFailed, self.problem(namespace).unwrap_or_default())
            }
            Self::OutOfScope {
                install_namespace,
                kind,
            } => Notice::warning(
                Reason::ServiceGroupOutOfScope,
                format!(
                    "Ignored: ServiceGroups are read only from the PureLB install namespace, and {namespace} is not \
                     it. This group is {kind}, so its pool is not allocatable. Move it: kubectl get servicegroup \
                     {name} -n {namespace} -o yaml | sed 's/namespace: {namespace}/namespace: {install_namespace}/' | \
                     kubectl apply -f -"
                ),
            ),
        }
    }
}

/// Validates all ServiceGroups. If two groups overlap, the older one stays valid, so a new group never takes addresses
/// away from an existing group.
///
/// `check_netbox` takes a NetBox URL, and returns an error if that server cannot be used.
pub fn validate_groups(
    objects: &BTreeMap<GroupKey, Arc<ServiceGroup>>,
    install_namespace: &str,
    check_netbox: impl Fn(&str) -> Option<GroupError>,
) -> BTreeMap<GroupKey, GroupValidity> {
    let mut by_age: Vec<(&GroupKey, &Arc<ServiceGroup>)> = objects.iter().collect();
    by_age.sort_by_cached_key(|(key, group)| (group.creation_timestamp().map(|time| time.0), (*key).clone()));

    let mut taken = TakenRanges::default();
    let mut fixed_ranges = Vec::new();
    let mut validities = BTreeMap::new();
    for (key, object) in by_age {
        let validity = if key.0 == install_namespace {
            match object.spec.parse() {
                Err(error) => GroupValidity::Invalid(error),
                Ok(Group {
                    source: Source::Netbox(pool),
                    ..
                }) if let Some(error) = check_netbox(&pool.url) => GroupValidity::Invalid(error),
                Ok(group) => taken.find_overlap(&group).unwrap_or_else(|| {
                    taken.add(&key.1, &group);
                    fixed_ranges.extend(group.pools().iter().map(|pool| pool.range));
                    GroupValidity::Valid(group)
                }),
            }
        } else {
            GroupValidity::OutOfScope {
                install_namespace: install_namespace.to_owned(),
                kind: object.spec.kind(),
            }
        };
        validities.insert(key.clone(), validity);
    }

    // Apply detected prefixes only after validation, so that a prefix change can't invalidate a group.
    for (key, validity) in &mut validities {
        let status = objects.get(key).and_then(|object| object.status.as_ref());
        let detected = status.and_then(|status| status.detected.as_ref());
        if let (GroupValidity::Valid(group), Some(detected)) = (validity, detected) {
            group.resolve(detected, &fixed_ranges);
        }
    }

    validities
}

/// Finds groups that advertise the same route with different attributes, and returns a message for each, keyed by group
/// name. The conflict doesn't stop a group from assigning addresses.
pub fn conflicting_routes(
    objects: &BTreeMap<GroupKey, Arc<ServiceGroup>>,
    validities: &BTreeMap<GroupKey, GroupValidity>,
) -> BTreeMap<String, String> {
    let routed = validities.iter().filter_map(|(key, validity)| match validity {
        GroupValidity::Valid(group) if group.announce == Announce::Remote => {
            let routes = objects.get(key)?.spec.routes.as_deref();
            Some((key.1.as_str(), group.pools(), routes))
        }
        _ => None,
    });

    let mut problems = BTreeMap::new();
    for conflict in route_conflicts(routed) {
        let problem = conflict.to_string();
        for group in [conflict.one, conflict.other] {
            problems.entry(group).or_insert_with(|| problem.clone());
        }
    }
    problems
}

/// One range of a valid group.
struct TakenRange {
    /// The position among all taken ranges, which is lower for older groups.
    position: usize,
    group: String,
    pool: Pool,
}

/// The ranges of the valid groups by their first address. They don't overlap each other.
#[derive(Default)]
struct TakenRanges(BTreeMap<IpAddr, TakenRange>);

impl TakenRanges {
    fn add(&mut self, name: &str, group: &Group) {
        for pool in group.pools().iter().chain(&group.following.pools) {
            let taken = TakenRange {
                position: self.0.len(),
                group: name.to_owned(),
                pool: pool.clone(),
            };
            self.0.insert(pool.range.first(), taken);
        }
    }

    /// Returns the group's overlap with the oldest group that it overlaps.
    fn find_overlap(&self, group: &Group) -> Option<GroupValidity> {
        let overlaps = group.pools().iter().chain(&group.following.pools).flat_map(|own| {
            let earlier = self.0.range(..=own.range.last()).rev().map(|(_, taken)| taken);
            let overlapping = earlier.take_while(|taken| taken.pool.range.overlaps(&own.range));
            overlapping.map(move |taken| (own, taken))
        });
        let (own, taken) = overlaps.min_by_key(|(_, taken)| taken.position)?;
        Some(GroupValidity::Overlaps {
            older_group: taken.group.clone(),
            other_range: taken.pool.text.clone(),
            own_range: own.text.clone(),
        })
    }
}

#[cfg(test)]
mod tests;
