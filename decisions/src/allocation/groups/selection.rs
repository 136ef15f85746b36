//! Decides which ServiceGroups a namespace may use, and selects groups for Services that don't name any.
//!
//! A group *serves* the namespaces it lists or selects. If any group that serves a namespace sets
//! `enforceNamespaces`, the namespace is *confined*: it may use only the groups that serve it. Those groups are then
//! *closed*: only the namespaces they serve may use them. These rules don't affect addresses that are already assigned.
//!
//! If a Service names no group, the following tiers are tried until a group can assign an address:
//!
//! 1. groups whose `serviceSelector` matches the Service,
//! 2. groups that serve the Service's namespace,
//! 3. groups that neither list nor select namespaces, but have an `order`,
//! 4. the `default` group.
//!
//! Within each tier, groups are tried in ascending `order`. A group without an `order` comes last in its tier, and no
//! further groups are tried after it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::servicegroup::{Group, ServiceScope};
use kube::core::SelectorExt;

use super::namespace_bindings::{NamespaceBinding, NamespaceBindings};
use crate::allocation::message_parts::join_limited;
use crate::allocation::refusal::{AmbiguousDefaultGroup, Confinement, Refusal};
use crate::allocation::request::{AddressRequest, DEFAULT_GROUP};

#[derive(Debug, Default)]
pub struct NamespaceRules {
    bindings: NamespaceBindings,
    /// The groups that can be selected automatically for Services that don't name a group.
    rules: Vec<SelectableGroup>,
    /// Whether the group `default` has a selector, and so serves only some Services.
    is_default_selective: bool,
}

/// A group that can be selected automatically for Services that don't name a group.
#[derive(Debug)]
struct SelectableGroup {
    group: String,
    serves: ServiceScope,
    is_disabled: bool,
}

/// The rule that selected a group for a Service that doesn't name one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelectionRule {
    /// The group's `serviceSelector` matches the Service.
    Selector,
    /// The group serves the namespace.
    Namespace,
    /// The group is open to all namespaces and has this `order`.
    Order(u32),
    /// The group is `default`.
    Default,
}

/// The groups to try, in order, for a Service that doesn't name a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupCandidates<'a> {
    /// Group names with the rule that selected each. Never empty.
    pub groups: Vec<(&'a str, SelectionRule)>,
    /// Set if several groups serve the namespace and there is no single default among them.
    pub ambiguity: Option<AmbiguousDefaultGroup>,
}

impl<'a> GroupCandidates<'a> {
    /// Appends groups in ascending `order`, up to and including the first group that has no `order`. Returns true if
    /// there was such a group, in which case no more groups may be added.
    fn add_in_order(
        &mut self,
        mut rules: Vec<&'a SelectableGroup>,
        selected_by: fn(&ServiceScope) -> SelectionRule,
    ) -> bool {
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

/// Filters out disabled groups, unless all groups are disabled.
fn without_disabled<'a>(rules: impl Iterator<Item = &'a SelectableGroup>) -> Vec<&'a SelectableGroup> {
    let (enabled, disabled): (Vec<_>, Vec<_>) = rules.partition(|rule| !rule.is_disabled);
    if enabled.is_empty() { disabled } else { enabled }
}

/// Explains why no group can be chosen when several groups without an `order` serve a namespace. Returns `None` if
/// exactly one group is the namespace's default.
fn find_ambiguity(
    namespace: &str,
    defaults: &[&SelectableGroup],
    unordered: &[&SelectableGroup],
) -> Option<AmbiguousDefaultGroup> {
    let rules = if defaults.is_empty() { unordered } else { defaults };
    let groups = rules.iter().map(|rule| rule.group.clone()).collect();
    let namespace = namespace.to_owned();
    match defaults {
        [] => Some(AmbiguousDefaultGroup::NoDefault { namespace, groups }),
        [_] => None,
        _ => Some(AmbiguousDefaultGroup::SeveralDefaults { namespace, groups }),
    }
}

impl NamespaceRules {
    /// Replaces the groups. The namespaces' labels are kept.
    pub fn set_groups(&mut self, groups: &BTreeMap<String, Group>) {
        self.bindings.set_groups(groups);

        let rules = groups.iter().filter(|(_, group)| {
            let serves = &group.serves;
            serves.selector.is_some() || serves.order.is_some() || serves.is_for_namespaces()
        });
        let rules = rules.map(|(name, group)| SelectableGroup {
            group: name.clone(),
            serves: group.serves.clone(),
            is_disabled: group.is_disabled,
        });

        let default = groups.get(DEFAULT_GROUP);
        self.rules = rules.collect();
        self.is_default_selective = default.is_some_and(|group| group.serves.selector.is_some());
    }

    pub const fn bindings(&self) -> &NamespaceBindings {
        &self.bindings
    }

    pub const fn bindings_mut(&mut self) -> &mut NamespaceBindings {
        &mut self.bindings
    }

    /// The groups that serve a namespace, if any. Fails if that depends on labels that haven't been read.
    fn binding(&self, namespace: &str) -> Result<Option<&NamespaceBinding>, Refusal> {
        if !self.bindings.is_known(namespace) {
            return Err(Refusal::NamespaceUnknown(namespace.to_owned()));
        }
        Ok(self.bindings.binding(namespace))
    }

    /// Selects groups for a Service that doesn't name one, based on its namespace and labels.
    ///
    /// # Errors
    /// Fails if the namespace is restricted to several groups and has no single default, or if no group accepts the
    /// Service.
    pub fn candidate_groups(
        &self,
        namespace_name: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<GroupCandidates<'_>, Refusal> {
        let mut candidates = GroupCandidates::default();
        let binding = self.binding(namespace_name)?;
        let is_confined = binding.is_some_and(|namespace| namespace.enforced_by.is_some());
        let is_served =
            |rule: &&SelectableGroup| binding.is_some_and(|binding| binding.groups.binary_search(&rule.group).is_ok());
        let is_open = |rule: &&SelectableGroup| !rule.serves.is_for_namespaces() && !is_confined;

        let selective = self
            .rules
            .iter()
            .filter(|rule| is_served(rule) || is_open(rule))
            .filter(|rule| {
                let selector = rule.serves.selector.as_ref();
                selector.is_some_and(|selector| selector.matches(labels))
            });
        if candidates.add_in_order(without_disabled(selective), |_| SelectionRule::Selector) {
            return Ok(candidates);
        }

        let without_selector = || self.rules.iter().filter(|rule| rule.serves.selector.is_none());
        let mut serving = without_disabled(without_selector().filter(is_served));
        let defaults: Vec<&SelectableGroup> = serving.iter().copied().filter(|rule| rule.serves.is_default).collect();
        if let ([default], [_, _, ..]) = (defaults.as_slice(), serving.as_slice()) {
            serving.retain(|rule| rule.group != default.group);
            if candidates.add_in_order(vec![default], |_| SelectionRule::Namespace) {
                return Ok(candidates);
            }
        }

        let (ordered, unordered): (Vec<&SelectableGroup>, Vec<&SelectableGroup>) =
            serving.into_iter().partition(|rule| rule.serves.order.is_some());
        candidates.add_in_order(ordered, |_| SelectionRule::Namespace);
        if unordered.len() > 1 {
            match find_ambiguity(namespace_name, &defaults, &unordered) {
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

        let open = without_selector().filter(is_open);
        let open = without_disabled(open.filter(|rule| rule.serves.order.is_some()));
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

    /// Whether some groups list or select namespaces, but none serves this one.
    pub(crate) fn serves_only_others(&self, namespace: &str) -> bool {
        self.bindings.binding(namespace).is_none() && self.rules.iter().any(|rule| rule.serves.is_for_namespaces())
    }

    /// The groups that a Service names, or the automatically selected candidates if it names none.
    pub fn group_names_for(&self, request: &AddressRequest) -> Vec<String> {
        if !request.groups.is_empty() {
            return request.groups.clone();
        }
        let candidates = self.candidate_groups(&request.service.namespace, &request.labels);
        let groups = candidates.map(|candidates| candidates.groups).unwrap_or_default();
        groups.into_iter().map(|(group, _)| group.to_owned()).collect()
    }

    /// Explains in a few words which groups a Service uses, and why.
    pub fn explain_selection(&self, request: &AddressRequest) -> String {
        if !request.pinned.is_empty() {
            let source = request.pin_source.map(|key| format!(", by {key}"));
            return format!(
                "for {}{}",
                join_limited(&request.pinned, ", "),
                source.unwrap_or_default()
            );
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
                let names = join_limited(&names, ", ");
                format!("no group named → the first that can serve it of {names}")
            }
        }
    }

    /// If only the namespaces that `group` serves may use it, returns the setting that causes this restriction.
    pub fn closed_by(&self, group: &str) -> Option<Confinement> {
        self.bindings.closed_by(group)
    }

    /// Checks that a namespace may use a group. `pinned` is the address that selected the group, if any, and is used
    /// only in the error.
    ///
    /// # Errors
    /// Fails if the namespace is restricted to other groups, or if the group is restricted to other namespaces.
    pub fn check_access(&self, namespace_name: &str, group: &str, pinned: Option<IpAddr>) -> Result<(), Refusal> {
        let namespace = self.binding(namespace_name)?;
        if namespace.is_some_and(|namespace| namespace.groups.iter().any(|name| name == group)) {
            return Ok(());
        }

        if let Some(namespace) = namespace
            && let Some(enforced_by) = &namespace.enforced_by
        {
            return Err(Refusal::NamespaceConfined {
                enforced_by: enforced_by.as_str().into(),
                namespace: namespace_name.to_owned(),
                allowed_groups: namespace.groups.clone(),
                group: group.to_owned(),
                pinned,
            });
        }

        if let Some(confinement) = self.closed_by(group) {
            return Err(Refusal::GroupClosed {
                confinement: confinement.into(),
                group: group.to_owned(),
                namespace: namespace_name.to_owned(),
                pinned,
            });
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests;
