//! Tracks which ServiceGroups serve each namespace, by name or by label.
//!
//! A change to one namespace's labels updates only that namespace, so its cost doesn't depend on the number of
//! namespaces.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crds::servicegroup::Group;
use kube::core::{Selector, SelectorExt};
use smol_str::SmolStr;

use crate::allocation::message_parts::join_all;
use crate::allocation::refusal::{Confinement, Membership};

/// What a change to a namespace's labels affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelChangeScope {
    None,
    /// The namespace's own Services.
    Namespace,
    /// Other namespaces too, because a group has become open or closed to them.
    AllNamespaces,
}

/// The groups that serve one namespace. There is always at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamespaceBinding {
    /// Sorted by name.
    pub(crate) groups: Vec<String>,
    /// The first group in `groups` that sets `enforceNamespaces`.
    pub(crate) enforced_by: Option<String>,
}

/// The namespaces that one group serves.
#[derive(Debug, Default)]
struct GroupMembers {
    is_enforced: bool,
    /// The namespaces that its selector matches, and that it doesn't list.
    selected: BTreeSet<String>,
    /// The namespaces that it serves and that are confined.
    confined: BTreeSet<String>,
}

/// A namespace's labels as `key=value,key=value`, which takes a fraction of a map's memory. Kubernetes allows neither
/// separator in a label.
#[derive(Debug, PartialEq, Eq)]
struct PackedLabels(Box<str>);

impl PackedLabels {
    fn new(labels: &BTreeMap<String, String>) -> Self {
        Self(join_all(labels.iter().map(|(key, value)| format!("{key}={value}")), ",").into())
    }

    fn unpack(&self) -> BTreeMap<String, String> {
        let labels = self.0.split(',').filter_map(|label| label.split_once('='));
        labels.map(|(key, value)| (key.into(), value.into())).collect()
    }
}

#[derive(Debug, Default)]
pub struct NamespaceBindings {
    labels: HashMap<SmolStr, PackedLabels>,
    /// The groups that list each namespace.
    listed_in: HashMap<String, Vec<String>>,
    /// Each group's `namespaceSelector`.
    selectors: BTreeMap<String, Selector>,
    by_namespace: HashMap<String, NamespaceBinding>,
    by_group: HashMap<String, GroupMembers>,
    /// Whether a namespace with unknown labels is served by the groups that list it, instead of having to wait.
    trusts_lists: bool,
}

impl NamespaceBindings {
    pub(crate) fn set_groups(&mut self, groups: &BTreeMap<String, Group>) {
        *self = Self {
            labels: std::mem::take(&mut self.labels),
            trusts_lists: self.trusts_lists,
            ..Self::default()
        };
        for (name, group) in groups.iter().filter(|(_, group)| group.serves.is_for_namespaces()) {
            let serves = &group.serves;
            self.by_group.entry(name.clone()).or_default().is_enforced = serves.is_enforced;
            if let Some(selector) = &serves.namespace_selector {
                self.selectors.insert(name.clone(), selector.clone());
            }
            for namespace in &serves.namespaces {
                self.listed_in.entry(namespace.clone()).or_default().push(name.clone());
            }
        }

        let mut namespaces: BTreeSet<String> = self.listed_in.keys().cloned().collect();
        if self.has_selectors() {
            namespaces.extend(self.labels.keys().map(ToString::to_string));
        }
        for namespace in namespaces {
            self.bind(&namespace, self.find_binding(&namespace));
        }
    }

    /// Records a namespace's labels, or forgets them if the namespace was deleted.
    pub fn set_labels(&mut self, namespace: &str, labels: Option<&BTreeMap<String, String>>) -> LabelChangeScope {
        let was_known = self.is_known(namespace);
        match labels {
            Some(labels) => self.labels.insert(namespace.into(), PackedLabels::new(labels)),
            None => self.labels.remove(namespace),
        };

        let binding = self.find_binding(namespace);
        let previous = self.by_namespace.get(namespace);
        if binding.as_ref() == previous {
            return if self.is_known(namespace) == was_known {
                LabelChangeScope::None
            } else {
                LabelChangeScope::Namespace
            };
        }

        let bindings = binding.iter().chain(previous);
        let groups: Vec<String> = bindings.flat_map(|binding| binding.groups.clone()).collect();
        let closures: Vec<_> = groups.iter().map(|group| self.closed_by(group)).collect();
        self.bind(namespace, binding);
        if groups.iter().map(|group| self.closed_by(group)).eq(closures) {
            LabelChangeScope::Namespace
        } else {
            LabelChangeScope::AllNamespaces
        }
    }

    /// Lets the groups' lists decide for namespaces whose labels are unknown. This is for clients that can't read
    /// Namespaces. The allocator waits for the labels instead.
    pub const fn trust_lists(&mut self) {
        self.trusts_lists = true;
    }

    fn find_binding(&self, namespace: &str) -> Option<NamespaceBinding> {
        let mut groups = self.listed_in.get(namespace).cloned().unwrap_or_default();
        if self.has_selectors()
            && let Some(labels) = self.labels.get(namespace).map(PackedLabels::unpack)
        {
            let matching = self.selectors.iter().filter(|(_, selector)| selector.matches(&labels));
            groups.extend(matching.map(|(group, _)| group.clone()));
            groups.sort();
            groups.dedup();
        }

        let is_enforced = |group: &&String| self.by_group.get(*group).is_some_and(|members| members.is_enforced);
        let enforced_by = groups.iter().find(is_enforced).cloned();
        (!groups.is_empty()).then_some(NamespaceBinding { groups, enforced_by })
    }

    fn bind(&mut self, namespace: &str, binding: Option<NamespaceBinding>) {
        for group in self
            .by_namespace
            .remove(namespace)
            .into_iter()
            .flat_map(|old| old.groups)
        {
            let members = self.by_group.entry(group).or_default();
            members.selected.remove(namespace);
            members.confined.remove(namespace);
        }

        let Some(binding) = binding else { return };
        for group in &binding.groups {
            let is_listed = self.is_listed_in(namespace, group);
            let members = self.by_group.entry(group.clone()).or_default();
            if !is_listed {
                members.selected.insert(namespace.to_owned());
            }
            if binding.enforced_by.is_some() {
                members.confined.insert(namespace.to_owned());
            }
        }
        self.by_namespace.insert(namespace.to_owned(), binding);
    }

    fn is_listed_in(&self, namespace: &str, group: &str) -> bool {
        let mut groups = self.listed_in.get(namespace).into_iter().flatten();
        groups.any(|name| name == group)
    }

    /// Whether any group has a `namespaceSelector`.
    pub fn has_selectors(&self) -> bool {
        !self.selectors.is_empty()
    }

    /// Whether it is known which groups serve a namespace. Once any group has a selector, that requires its labels.
    pub fn is_known(&self, namespace: &str) -> bool {
        !self.has_selectors() || self.trusts_lists || self.labels.contains_key(namespace)
    }

    pub(crate) fn binding(&self, namespace: &str) -> Option<&NamespaceBinding> {
        self.by_namespace.get(namespace)
    }

    /// The namespaces that a group selects but doesn't list, sorted by name.
    pub(crate) fn selected_by(&self, group: &str) -> impl Iterator<Item = &String> {
        self.by_group
            .get(group)
            .into_iter()
            .flat_map(|members| &members.selected)
    }

    /// If only the namespaces that `group` serves may use it, returns the setting that causes this restriction. An
    /// enforced selector closes its group even if it matches no namespace.
    pub fn closed_by(&self, group: &str) -> Option<Confinement> {
        let members = self.by_group.get(group)?;
        let selector = self.selectors.get(group);
        let by_selector = || Some(Membership::Selected(selector?.to_string()));
        if members.is_enforced {
            let by_list = || Some(Membership::Listed(members.confined.first()?.clone()));
            return Some(Confinement {
                member: by_selector().or_else(by_list)?,
                enforced_by: group.to_owned(),
            });
        }

        let namespace = members.confined.first()?;
        let member = if members.selected.contains(namespace) {
            by_selector()?
        } else {
            Membership::Listed(namespace.clone())
        };
        let enforced_by = self.binding(namespace)?.enforced_by.clone()?;
        Some(Confinement { member, enforced_by })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::parse_groups;

    fn bindings() -> NamespaceBindings {
        let spec = |last: u8, fields: &str| format!("{{local: {{v4pool: {{pool: 10.0.0.{last}}}}}, {fields}}}");
        let shop = spec(
            1,
            "namespaceSelector: {matchLabels: {team: shop}}, enforceNamespaces: true",
        );
        let public = spec(2, "namespaceSelector: {matchLabels: {public: ''}}, namespaces: [edge]");

        let mut bindings = NamespaceBindings::default();
        bindings.set_groups(&parse_groups(&[("shop", &shop), ("public", &public)]));
        bindings
    }

    #[test]
    fn label_change_affects_as_few_namespaces_as_possible() {
        let mut bindings = bindings();
        let (shop, public, other) = (("team", "shop"), ("public", ""), ("example.org/owner", "a"));

        for (labels, expected) in [
            (Some(vec![]), LabelChangeScope::Namespace),
            (Some(vec![other]), LabelChangeScope::None),
            (Some(vec![other, shop]), LabelChangeScope::Namespace),
            (Some(vec![shop]), LabelChangeScope::None),
            // A confined namespace closes `public`.
            (Some(vec![shop, public]), LabelChangeScope::AllNamespaces),
            (None, LabelChangeScope::AllNamespaces),
            (None, LabelChangeScope::None),
        ] {
            let map = labels
                .as_ref()
                .map(|labels| labels.iter().map(|&(key, value)| (key.into(), value.into())).collect());
            assert_eq!(bindings.set_labels("a", map.as_ref()), expected, "{labels:?}");
        }
        assert!(bindings.binding("a").is_none() && bindings.selected_by("shop").next().is_none());
    }

    #[test]
    fn enforced_selector_without_matches_closes_its_group() {
        let bindings = bindings();
        assert!(bindings.closed_by("shop").is_some());
        assert!(bindings.closed_by("public").is_none());
    }

    #[test]
    fn listed_namespace_needs_its_labels_too() {
        let mut bindings = bindings();
        assert!(!bindings.is_known("edge"));

        bindings.set_groups(&BTreeMap::new());
        assert!(bindings.is_known("edge"));
    }
}
