//! Validation of ServiceGroups: each is parsed, and checked for overlaps with older ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use crds::bgp::route_conflicts;
use crds::event::{Notice, Reason};
use crds::servicegroup::{Group, GroupError, Source};
use crds::{Announce, ServiceGroup};
use kube::ResourceExt;

/// Namespace and name of a ServiceGroup.
pub type GroupKey = crds::store::ObjectKey;

#[derive(Clone, Debug, PartialEq)]
pub enum GroupValidity {
    /// Its pools are used.
    Valid(Group),
    Invalid(GroupError),
    /// An older group has some of its addresses.
    Overlaps {
        older_group: String,
        /// The range of that group, as written.
        other_range: String,
        /// The overlapping range of this group.
        own_range: String,
    },
    /// The group is not in the install namespace.
    OutOfScope {
        install_namespace: String,
        /// Source of its addresses: `local`, `remote`, `external` or `netbox`.
        kind: &'static str,
    },
}

impl GroupValidity {
    /// Why the group assigns no addresses; `None` if it is valid. `namespace` is the group's.
    pub fn problem(&self, namespace: &str) -> Option<String> {
        match self {
            Self::Valid(_) => None,
            Self::Invalid(error) => Some(format!("Failed to parse: {error}")),
            Self::Overlaps {
                older_group,
                other_range,
                own_range,
            } => Some(format!(
                "Pool overlaps with already defined pool \"{older_group}\": {own_range} has addresses of {other_range} there, and the older group counts"
            )),
            Self::OutOfScope { install_namespace, .. } => Some(format!(
                "it is in namespace \"{namespace}\", and only those in \"{install_namespace}\" count"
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
                    "Ignored: ServiceGroups are read only from the PureLB install namespace, and {namespace} is not it. \
                     This group is {kind}, so its pool is not allocatable. Move it: kubectl get servicegroup {name} -n {namespace} -o yaml | \
                     sed 's/namespace: {namespace}/namespace: {install_namespace}/' | kubectl apply -f -"
                ),
            ),
        }
    }
}

/// Validates all ServiceGroups. Of two that overlap the older one is valid, so a new group never takes addresses from
/// one in use.
///
/// `netbox` returns why the Netbox at a URL cannot be used.
pub fn validate_groups(
    objects: &BTreeMap<GroupKey, Arc<ServiceGroup>>,
    install_namespace: &str,
    check_netbox: impl Fn(&str) -> Option<GroupError>,
) -> BTreeMap<GroupKey, GroupValidity> {
    let mut by_age: Vec<(&GroupKey, &Arc<ServiceGroup>)> = objects.iter().collect();
    by_age.sort_by_key(|(key, group)| (group.creation_timestamp().map(|time| time.0), (*key).clone()));

    let mut valid: Vec<(&GroupKey, Group)> = Vec::new();
    let mut validities = BTreeMap::new();
    for (key, object) in by_age {
        let validity = if key.0 == install_namespace {
            match object.spec.parse() {
                Err(error) => GroupValidity::Invalid(error),
                Ok(Group {
                    source: Source::Netbox(pool),
                    ..
                }) if let Some(error) = check_netbox(&pool.url) => GroupValidity::Invalid(error),
                Ok(group) => {
                    let overlapped = valid.iter().find_map(|(older_key, older)| {
                        let (other_range, own_range) = find_overlap(older, &group)?;
                        Some(GroupValidity::Overlaps {
                            older_group: older_key.1.to_string(),
                            other_range,
                            own_range,
                        })
                    });
                    if overlapped.is_none() {
                        valid.push((key, group.clone()));
                    }
                    overlapped.unwrap_or(GroupValidity::Valid(group))
                }
            }
        } else {
            GroupValidity::OutOfScope {
                install_namespace: install_namespace.to_owned(),
                kind: object.spec.kind(),
            }
        };
        validities.insert(key.clone(), validity);
    }

    // Groups are validated as written, so a new prefix of the nodes makes none of them invalid.
    let fixed_ranges = valid.iter().flat_map(|(_, group)| group.pools());
    let fixed_ranges: Vec<_> = fixed_ranges.map(|pool| pool.range).collect();
    for (key, validity) in &mut validities {
        let detected = objects
            .get(key)
            .and_then(|object| object.status.as_ref()?.detected.as_ref());
        if let (GroupValidity::Valid(group), Some(detected)) = (validity, detected) {
            group.resolve(detected, &fixed_ranges);
        }
    }

    validities
}

/// Problems of groups that announce the same route as another one with other attributes, by name. Their addresses are assigned all the same.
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

/// Two ranges as written, one of each group, that have addresses in common.
fn find_overlap(group: &Group, other: &Group) -> Option<(String, String)> {
    group.pools().iter().chain(&group.following.pools).find_map(|pool| {
        let mut others = other.pools().iter().chain(&other.following.pools);
        let found = others.find(|other_pool| pool.range.overlaps(&other_pool.range))?;
        Some((pool.text.clone(), found.text.clone()))
    })
}

#[cfg(test)]
mod tests {
    use crds::event::Kind;
    use serde_json::json;

    use super::*;

    fn objects(groups: &[(&str, &str, &str, &str)]) -> BTreeMap<GroupKey, Arc<ServiceGroup>> {
        groups
            .iter()
            .map(|(namespace, name, created, pool)| {
                let object = json!({
                    "apiVersion": "purelb.io/v2",
                    "kind": "ServiceGroup",
                    "metadata": {"namespace": namespace, "name": name, "creationTimestamp": created},
                    "spec": {"local": {"v4pool": {"pool": pool, "subnet": "10.0.0.0/8"}}},
                });
                (
                    ((*namespace).into(), (*name).into()),
                    Arc::new(serde_json::from_value(object).unwrap()),
                )
            })
            .collect()
    }

    fn event_messages(groups: &[(&str, &str, &str, &str)]) -> Vec<String> {
        validate_groups(&objects(groups), "purelb", |_| None)
            .iter()
            .map(|(key, validity)| format!("{}: {}", key.1, validity.to_event(key).message))
            .collect()
    }

    #[test]
    fn each_validity_has_its_event() {
        let events = validate_groups(
            &objects(&[
                ("elsewhere", "far", EARLIER, "10.1.0.0/24"),
                ("purelb", "bad", EARLIER, "10.0.0.9-10.0.0.1"),
                ("purelb", "good", EARLIER, "10.0.0.0/24"),
                ("purelb", "late", LATER, "10.0.0.0/25"),
            ]),
            "purelb",
            |_| None,
        );

        let events: Vec<_> = events
            .iter()
            .map(|(key, validity)| validity.to_event(key))
            .map(|event| (event.kind, event.reason.name(), event.message))
            .collect();

        let expected = [
            (
                Kind::Warning,
                "ServiceGroupOutOfScope",
                "Ignored: ServiceGroups are read only from the PureLB install namespace, and elsewhere is not it. This group \
                 is local, so its pool is not allocatable. Move it: kubectl get servicegroup far -n elsewhere -o yaml | sed \
                 's/namespace: elsewhere/namespace: purelb/' | kubectl apply -f -",
            ),
            (
                Kind::Warning,
                "ParseFailed",
                "Failed to parse: invalid IP range \"10.0.0.9-10.0.0.1\": the start lies behind the end; swap them",
            ),
            (Kind::Normal, "Parsed", "ServiceGroup parsed successfully"),
            (
                Kind::Warning,
                "ParseFailed",
                "Pool overlaps with already defined pool \"good\": 10.0.0.0/25 has addresses of 10.0.0.0/24 there, and the older group \
                 counts",
            ),
        ]
        .map(|(kind, reason, message)| (kind, reason, message.to_owned()));
        assert_eq!(events, expected);
    }

    const EARLIER: &str = "2026-01-01T00:00:00Z";
    const LATER: &str = "2026-01-02T00:00:00Z";

    #[test]
    fn older_group_wins_any_overlap() {
        for (older, younger) in [
            ("10.0.0.0/24", "10.0.0.0/24"),
            ("10.0.0.0/24", "10.0.0.10-10.0.0.20"),
            ("10.0.0.10-10.0.0.20", "10.0.0.0/24"),
            ("10.0.0.10-10.0.0.20", "10.0.0.20-10.0.0.30"),
        ] {
            let refused = format!(
                "a-young: Pool overlaps with already defined pool \"b-old\": {younger} has addresses of {older} there, and the older group counts"
            );
            assert_eq!(
                event_messages(&[
                    ("purelb", "a-young", LATER, younger),
                    ("purelb", "b-old", EARLIER, older)
                ]),
                [refused, "b-old: ServiceGroup parsed successfully".to_owned()]
            );
        }
    }

    #[test]
    fn conflicting_route_attributes_are_reported() {
        let group = |name: &str, pool: &str, med: u32| {
            let object = json!({
                "metadata": {"namespace": "purelb", "name": name, "creationTimestamp": EARLIER},
                "spec": {"remote": {"v4pool": {"pool": pool, "subnet": "10.0.0.0/24"}}, "routes": [{"med": med}]},
            });
            let object: ServiceGroup = serde_json::from_value(object).unwrap();
            (("purelb".into(), name.into()), Arc::new(object))
        };
        let objects = BTreeMap::from([
            group("a", "10.0.0.1", 1),
            group("b", "10.0.0.2", 1),
            group("c", "10.0.0.3", 2),
        ]);

        let problems = conflicting_routes(&objects, &validate_groups(&objects, "purelb", |_| None));
        let names: Vec<&str> = problems.keys().map(String::as_str).collect();
        assert_eq!(names, ["a", "b", "c"]);
        assert!(problems["a"].starts_with("ServiceGroups a and c have different routes for 10.0.0.0/24"));

        let same_attributes = BTreeMap::from([group("a", "10.0.0.1", 1), group("b", "10.0.0.2", 1)]);
        assert!(
            conflicting_routes(&same_attributes, &validate_groups(&same_attributes, "purelb", |_| None)).is_empty()
        );
    }

    #[test]
    fn invalid_group_does_not_affect_others() {
        assert_eq!(
            event_messages(&[
                ("purelb", "bad", EARLIER, "10.0.0.9-10.0.0.1"),
                ("purelb", "good", LATER, "10.0.0.0/24")
            ]),
            [
                "bad: Failed to parse: invalid IP range \"10.0.0.9-10.0.0.1\": the start lies behind the end; swap them",
                "good: ServiceGroup parsed successfully"
            ]
        );
    }
}
