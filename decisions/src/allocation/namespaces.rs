//! Which ServiceGroups a namespace may use, and which ones its Services use that name none.
//!
//! A group *serves* the namespaces it lists. Where one of the groups that serve a namespace enforces that,
//! the namespace is *confined*: it may use only groups that serve it; and these are *closed* to namespaces
//! they do not serve. These rules do not affect addresses that are assigned already.
//!
//! A Service that names no group gets its address from the first of these that can serve it:
//!
//! 1. groups with a `serviceSelector` for it,
//! 2. groups that serve its namespace,
//! 3. groups that are open to all, as they have an `order`,
//! 4. the group `default`.
//!
//! Within each of these the lowest `order` is first. A group without an `order` is the last that is tried: it has no
//! fallback.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::servicegroup::{Group, Serves};
use kube::core::SelectorExt;

use crate::allocation::refusal::{AmbiguousDefault, Refusal};
use crate::allocation::request::{AddressRequest, DEFAULT_GROUP};
use crate::allocation::text::join_limited;

#[derive(Debug, Default)]
pub struct NamespaceRules {
    by_name: BTreeMap<String, NamespaceBinding>,
    /// Groups closed to namespaces they do not serve.
    closed_groups: BTreeSet<String>,
    /// Candidates for Services that name no group.
    rules: Vec<GroupRule>,
    /// Whether the group `default` has a selector, and so serves only some Services.
    is_default_selective: bool,
}

/// A namespace that at least one group serves.
#[derive(Debug, Default)]
struct NamespaceBinding {
    groups: Vec<String>,
    is_confined: bool,
}

/// A candidate for Services that name no group.
#[derive(Debug)]
struct GroupRule {
    group: String,
    serves: Serves,
    is_disabled: bool,
}

/// Why a Service that names no group uses a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelectionRule {
    /// Its `serviceSelector` selects the Service.
    Selector,
    /// The group serves the namespace.
    Namespace,
    /// The group is open to all.
    Order(u32),
    /// The group is `default`.
    Default,
}

/// The groups of a Service that names none, in the order in which they are tried.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupCandidates<'a> {
    /// Their names, at least one.
    pub groups: Vec<(&'a str, SelectionRule)>,
    /// Set where the namespace should have had a group of its own.
    pub ambiguity: Option<AmbiguousDefault>,
}

impl<'a> GroupCandidates<'a> {
    /// Adds groups by their order. Returns whether no further groups may be tried.
    fn add_in_order(&mut self, mut rules: Vec<&'a GroupRule>, selected_by: fn(&Serves) -> SelectionRule) -> bool {
        rules.sort_by_key(|rule| (rule.serves.order.is_none(), rule.serves.order));
        for rule in rules {
            self.groups.push((&rule.group, selected_by(&rule.serves)));
            if rule.serves.order.is_none() {
                return true;
            }
        }
        false
    }
}

/// Leaves out disabled groups, unless there is no other.
fn without_disabled(rules: Vec<&GroupRule>) -> Vec<&GroupRule> {
    let has_enabled = rules.iter().any(|rule| !rule.is_disabled);
    rules
        .into_iter()
        .filter(|rule| !(has_enabled && rule.is_disabled))
        .collect()
}

impl NamespaceRules {
    pub fn new(groups: &BTreeMap<String, Group>) -> Self {
        let mut by_name: BTreeMap<String, NamespaceBinding> = BTreeMap::new();
        for (name, group) in groups {
            for served in &group.serves.namespaces {
                let namespace = by_name.entry(served.clone()).or_default();
                namespace.groups.push(name.clone());
                namespace.is_confined |= group.serves.is_enforced;
            }
        }

        let confined = by_name.values().filter(|namespace| namespace.is_confined);
        let closed_groups = confined
            .flat_map(|namespace| namespace.groups.iter().cloned())
            .collect();

        let rules = groups.iter().filter(|(_, group)| {
            let serves = &group.serves;
            serves.selector.is_some() || serves.order.is_some() || !serves.namespaces.is_empty()
        });
        let rules = rules.map(|(name, group)| GroupRule {
            group: name.clone(),
            serves: group.serves.clone(),
            is_disabled: group.is_disabled,
        });

        let default = groups.get(DEFAULT_GROUP);
        Self {
            rules: rules.collect(),
            is_default_selective: default.is_some_and(|group| group.serves.selector.is_some()),
            by_name,
            closed_groups,
        }
    }

    /// The groups of a Service that names none, by its namespace and its labels.
    ///
    /// # Errors
    /// If the namespace is confined to several groups and has no single default, or if no group is open to the Service.
    pub fn candidate_groups(
        &self,
        namespace_name: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<GroupCandidates<'_>, Refusal> {
        let mut candidates = GroupCandidates::default();
        let is_confined = self
            .by_name
            .get(namespace_name)
            .is_some_and(|namespace| namespace.is_confined);
        let is_served = |rule: &&GroupRule| rule.serves.namespaces.contains(namespace_name);
        let is_open = |rule: &&GroupRule| rule.serves.namespaces.is_empty() && !is_confined;

        let selective = self.rules.iter().filter(|rule| is_served(rule) || is_open(rule));
        let selective = selective.filter(|rule| {
            let selector = rule.serves.selector.as_ref();
            selector.is_some_and(|selector| selector.matches(labels))
        });
        if candidates.add_in_order(without_disabled(selective.collect()), |_| SelectionRule::Selector) {
            return Ok(candidates);
        }

        let without_selector = || self.rules.iter().filter(|rule| rule.serves.selector.is_none());
        let mut serving = without_disabled(without_selector().filter(is_served).collect());
        let defaults: Vec<&GroupRule> = serving.iter().copied().filter(|rule| rule.serves.is_default).collect();
        if let ([default], [_, _, ..]) = (defaults.as_slice(), serving.as_slice()) {
            serving.retain(|rule| rule.group != default.group);
            if candidates.add_in_order(vec![default], |_| SelectionRule::Namespace) {
                return Ok(candidates);
            }
        }

        let (ordered, unordered): (Vec<&GroupRule>, Vec<&GroupRule>) =
            serving.into_iter().partition(|rule| rule.serves.order.is_some());
        candidates.add_in_order(ordered, |_| SelectionRule::Namespace);
        if unordered.len() > 1 {
            let names = |rules: &[&GroupRule]| rules.iter().map(|rule| rule.group.clone()).collect();
            let namespace = namespace_name.to_owned();
            let ambiguity = match defaults.as_slice() {
                [] => Some(AmbiguousDefault::NoDefault {
                    namespace,
                    groups: names(&unordered),
                }),
                [_] => None,
                several => Some(AmbiguousDefault::SeveralDefaults {
                    namespace,
                    groups: names(several),
                }),
            };

            match ambiguity {
                Some(ambiguity) if is_confined && candidates.groups.is_empty() => {
                    return Err(Refusal::Ambiguous(ambiguity));
                }
                ambiguity => candidates.ambiguity = ambiguity.filter(|_| !is_confined),
            }
        } else if candidates.add_in_order(unordered, |_| SelectionRule::Namespace) {
            return Ok(candidates);
        }

        if is_confined && !candidates.groups.is_empty() {
            return Ok(candidates);
        }

        let open = without_disabled(
            without_selector()
                .filter(is_open)
                .filter(|rule| rule.serves.order.is_some())
                .collect(),
        );
        candidates.add_in_order(open, |serves| {
            serves.order.map_or(SelectionRule::Default, SelectionRule::Order)
        });

        let has_default = candidates.groups.iter().any(|(group, _)| *group == DEFAULT_GROUP);
        if !has_default && !self.is_default_selective {
            candidates.groups.push((DEFAULT_GROUP, SelectionRule::Default));
        }

        if candidates.groups.is_empty() {
            return Err(Refusal::NotSelected(DEFAULT_GROUP.to_owned()));
        }
        Ok(candidates)
    }

    /// The groups of a Service: those that it names, else those that are tried.
    pub fn group_names_for(&self, request: &AddressRequest) -> Vec<String> {
        if !request.groups.is_empty() {
            return request.groups.clone();
        }
        let candidates = self.candidate_groups(&request.service.namespace, &request.labels);
        let groups = candidates.map(|candidates| candidates.groups).unwrap_or_default();
        groups.into_iter().map(|(group, _)| group.to_owned()).collect()
    }

    /// Explains in a few words which groups a Service uses, and why.
    pub fn explain(&self, request: &AddressRequest) -> String {
        if !request.pinned.is_empty() {
            return format!("for {}", join_limited(&request.pinned, ", "));
        }
        if !request.groups.is_empty() {
            return format!("group {}, by its annotation", join_limited(&request.groups, " and "));
        }

        let namespace = &request.service.namespace;
        let candidates = match self.candidate_groups(namespace, &request.labels) {
            Ok(candidates) => candidates,
            Err(refusal) => return refusal.to_string(),
        };

        match candidates.groups.as_slice() {
            [(group, SelectionRule::Selector)] => format!("no group named, group {group} selects its labels"),
            [(group, SelectionRule::Namespace)] => {
                format!("no group named, namespace {namespace} is bound to group {group}")
            }
            [(group, _)] => format!("no group named → group {group}"),
            several => {
                let names: Vec<&str> = several.iter().map(|(group, _)| *group).collect();
                format!(
                    "no group named → the first that can serve it of {}",
                    join_limited(&names, ", ")
                )
            }
        }
    }

    /// Checks that a namespace may use a group. `pinned` is the address that selected the group, for the refusal.
    ///
    /// # Errors
    /// If the namespace is confined to other groups, or the group is closed to it.
    pub fn check_access(&self, namespace_name: &str, group: &str, pinned: Option<IpAddr>) -> Result<(), Refusal> {
        let namespace = self.by_name.get(namespace_name);
        if namespace.is_some_and(|namespace| namespace.groups.iter().any(|name| name == group)) {
            return Ok(());
        }

        if let Some(namespace) = namespace.filter(|namespace| namespace.is_confined) {
            return Err(Refusal::NamespaceConfined {
                namespace: namespace_name.to_owned(),
                allowed_groups: namespace.groups.clone(),
                group: group.to_owned(),
                pinned,
            });
        }

        if self.closed_groups.contains(group) {
            return Err(Refusal::GroupClosed {
                group: group.to_owned(),
                namespace: namespace_name.to_owned(),
                pinned,
            });
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocation::ledger::tests::groups;

    /// Groups by name, each with the rest of its spec.
    fn namespaces(rules: &[(&str, &str)]) -> NamespaceRules {
        let specs: Vec<(&str, String)> = rules
            .iter()
            .enumerate()
            .map(|(n, (name, rule))| {
                let pool = format!("{{pool: 10.{n}.0.0/24, subnet: 10.{n}.0.0/16}}");
                (*name, format!("{{local: {{v4pool: {pool}}}, {rule}}}"))
            })
            .collect();
        let specs: Vec<(&str, &str)> = specs.iter().map(|(name, spec)| (*name, spec.as_str())).collect();
        NamespaceRules::new(&groups(&specs))
    }

    #[test]
    fn namespace_uses_its_bound_group() {
        for (name, rules, expected) in [
            ("nobody serves it", vec![("g", "namespaces: [other]")], Ok("default")),
            ("one does", vec![("g", "namespaces: [ns]")], Ok("g")),
            (
                "one of two is the default",
                vec![
                    ("g", "namespaces: [ns]"),
                    ("h", "{namespaces: [ns], namespaceDefault: true}"),
                ],
                Ok("h"),
            ),
            (
                "none of two is",
                vec![("g", "namespaces: [ns]"), ("h", "namespaces: [ns]")],
                Ok("default, as namespace \"ns\" is served by [g h] and none sets namespaceDefault; exactly one must"),
            ),
            (
                "both are",
                vec![
                    ("g", "{namespaces: [ns], namespaceDefault: true}"),
                    ("h", "{namespaces: [ns], namespaceDefault: true}"),
                ],
                Ok("default, as namespace \"ns\": [g h] all set namespaceDefault; exactly one must"),
            ),
            (
                "none of two is, and one enforces",
                vec![
                    ("g", "{namespaces: [ns], enforceNamespaces: true}"),
                    ("h", "namespaces: [ns]"),
                ],
                Err(
                    "ambiguous namespace default: namespace \"ns\" is served by [g h] and none sets namespaceDefault; exactly one must",
                ),
            ),
        ] {
            let rules: Vec<(&str, &str)> = rules
                .iter()
                .map(|(group, rule)| (*group, rule.trim_matches(['{', '}'])))
                .collect();
            let namespaces = namespaces(&rules);

            let result = namespaces.candidate_groups("ns", &BTreeMap::new());
            let result = result.map_err(|refusal| refusal.to_string()).map(|candidates| {
                let names: Vec<&str> = candidates.groups.iter().map(|(group, _)| *group).collect();
                let names = names.join(" then ");
                match candidates.ambiguity {
                    Some(ambiguity) => format!("{names}, as {ambiguity}"),
                    None => names,
                }
            });

            assert_eq!(
                result,
                expected.map(ToOwned::to_owned).map_err(ToOwned::to_owned),
                "{name}"
            );
        }
    }

    /// Groups that a Service tries in the namespace `ns`, with and without the label.
    fn tried_groups(rules: &[(&str, &str)]) -> [String; 2] {
        let namespaces = namespaces(rules);
        let web = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        [web, BTreeMap::new()].map(|labels| match namespaces.candidate_groups("ns", &labels) {
            Ok(candidates) => {
                assert_eq!(candidates.ambiguity, None, "{rules:?}");
                let names: Vec<&str> = candidates.groups.iter().map(|(group, _)| *group).collect();
                names.join(" ")
            }
            Err(refusal) => refusal.condition_reason().to_owned(),
        })
    }

    #[test]
    fn service_selector_chooses_the_group() {
        const WEB_SELECTOR: &str = "serviceSelector: {matchLabels: {app: web}}";
        let web = |rest: &str| format!("{WEB_SELECTOR}, {rest}");
        let [in_order, here, elsewhere, enforced, disabled] = [
            "order: 1",
            "namespaces: [ns]",
            "namespaces: [other]",
            "namespaces: [ns], enforceNamespaces: true",
            "disabled: true",
        ]
        .map(web);

        for (rules, expected) in [
            (vec![("g", WEB_SELECTOR)], ["g", "default"]),
            (vec![("h", WEB_SELECTOR), ("g", WEB_SELECTOR)], ["g", "default"]),
            (vec![("h", WEB_SELECTOR), ("g", &disabled)], ["h", "default"]),
            (vec![("g", &disabled)], ["g", "default"]),
            (vec![("g", WEB_SELECTOR), ("h", &in_order)], ["h g", "default"]),
            (vec![("g", &in_order)], ["g default", "default"]),
            (vec![("g", &here)], ["g", "default"]),
            (vec![("g", &elsewhere)], ["default", "default"]),
            (vec![("g", WEB_SELECTOR), ("h", "namespaces: [ns]")], ["g", "h"]),
            (vec![("g", &enforced)], ["g", "default"]),
            (vec![("default", WEB_SELECTOR)], ["default", "NoUsablePool"]),
        ] {
            assert_eq!(tried_groups(&rules), expected, "{rules:?}");
        }
    }

    #[test]
    fn groups_are_tried_until_first_unordered() {
        let ordered = |order: u8| format!("namespaces: [ns], order: {order}");
        let (first, second) = (ordered(1), ordered(2));
        let (enforced, disabled) = (format!("{second}, enforceNamespaces: true"), "order: 0, disabled: true");

        for (rules, expected) in [
            (
                vec![("a", "order: 7"), ("b", "order: 0"), ("c", "order: 7")],
                "b a c default",
            ),
            (vec![("a", "order: 7"), ("default", "order: 3")], "default a"),
            (vec![("a", "order: 7"), ("b", disabled)], "a default"),
            (
                vec![("g", "namespaces: [ns]"), ("h", first.as_str()), ("i", "order: 0")],
                "h g",
            ),
            (vec![("g", &second), ("h", &first), ("i", "order: 0")], "h g i default"),
            (vec![("g", &enforced), ("h", &first), ("i", "order: 0")], "h g"),
        ] {
            assert_eq!(tried_groups(&rules), [expected; 2], "{rules:?}");
        }
    }

    #[test]
    fn enforcement_confines_namespace_closes_groups() {
        let namespaces = namespaces(&[
            ("closed", "namespaces: [ns], enforceNamespaces: true"),
            ("also", "namespaces: [ns, guest]"),
            ("free", "namespaces: [guest]"),
        ]);

        for (namespace, group, expected) in [
            ("ns", "closed", None),
            ("ns", "also", None),
            (
                "ns",
                "free",
                Some("namespace denied: namespace \"ns\" may only use [also closed], not ServiceGroup \"free\""),
            ),
            (
                "ns",
                "default",
                Some("namespace denied: namespace \"ns\" may only use [also closed], not ServiceGroup \"default\""),
            ),
            ("guest", "also", None),
            ("guest", "free", None),
            (
                "guest",
                "closed",
                Some(
                    "namespace denied: ServiceGroup \"closed\" serves a confined namespace and does not serve \"guest\": add it to the group's spec.namespaces, or use another group",
                ),
            ),
            ("anyone", "free", None),
            (
                "anyone",
                "also",
                Some(
                    "namespace denied: ServiceGroup \"also\" serves a confined namespace and does not serve \"anyone\": add it to the group's spec.namespaces, or use another group",
                ),
            ),
        ] {
            let result = namespaces.check_access(namespace, group, None).err();
            assert_eq!(
                result.map(|refusal| refusal.to_string()).as_deref(),
                expected,
                "{namespace} and {group}"
            );
        }

        let pinned = namespaces
            .check_access("ns", "free", Some("10.0.0.1".parse().unwrap()))
            .unwrap_err();
        assert!(pinned.to_string().starts_with("10.0.0.1: namespace denied: "));
    }
}
