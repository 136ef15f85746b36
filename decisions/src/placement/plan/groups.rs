//! ServiceGroups, with the nodes that announce the addresses of each.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::ops::Deref;

use crds::servicegroup::{Group, NodeRules};
use kube::core::Selector;

use super::labels::LabelDigests;
use crate::placement::election::Orders;

/// Valid groups by name.
#[derive(Debug, Default)]
pub struct Groups {
    all: BTreeMap<String, Group>,
    /// Of groups that do not treat all nodes alike.
    rankings: BTreeMap<String, Ranking>,
    /// Labels of all nodes.
    labels: BTreeMap<String, LabelDigests>,
}

/// The nodes that a group selects, in the order of its preferences.
#[derive(Debug, Default)]
pub struct Ranking {
    /// Nodes of equal weight stand for election together, those of the highest weight first.
    classes: Vec<Orders>,
    /// The class of each node.
    places: HashMap<String, usize>,
}

impl Ranking {
    fn new(rules: &NodeRules, labels: &BTreeMap<String, LabelDigests>) -> Self {
        let mut by_weight: BTreeMap<u32, Vec<&String>> = BTreeMap::new();
        for (node, labels) in labels {
            if let Some(weight) = rules.weight(|selector| labels.match_selector(selector)) {
                by_weight.entry(weight).or_default().push(node);
            }
        }
        let mut ranking = Self::default();
        for (place, nodes) in by_weight.into_values().rev().enumerate() {
            ranking.classes.push(Orders::among(nodes.iter().copied()));
            ranking
                .places
                .extend(nodes.into_iter().map(|node| (node.clone(), place)));
        }
        ranking
    }

    /// The selected nodes in their order for a VIP.
    pub fn of(&self, ip: IpAddr) -> impl Iterator<Item = &str> {
        self.classes.iter().flat_map(move |nodes| nodes.of(ip))
    }

    /// The place of a node, 0 for the most preferred ones; `None` if it is not selected.
    pub fn place(&self, node: &str) -> Option<usize> {
        self.places.get(node).copied()
    }
}

impl Groups {
    /// Groups, and the labels of all nodes.
    pub fn new(all: BTreeMap<String, Group>, labels: BTreeMap<String, LabelDigests>) -> Self {
        let ranked = all.iter().filter(|(_, group)| !group.nodes.is_empty());
        let rankings = ranked.map(|(name, group)| (name.clone(), Ranking::new(&group.nodes, &labels)));
        Self {
            rankings: rankings.collect(),
            all,
            labels,
        }
    }

    /// The nodes that a group selects; `None` if it treats all alike.
    pub fn ranking(&self, group: &str) -> Option<&Ranking> {
        self.rankings.get(group)
    }

    /// Whether each group selects and prefers the same nodes as before.
    pub(crate) fn ranks_like(&self, other: &Self) -> bool {
        let places = |groups: &Self| -> Vec<_> {
            let rankings = groups.rankings.iter();
            rankings
                .map(|(name, ranking)| (name.clone(), ranking.places.clone()))
                .collect()
        };
        places(self) == places(other)
    }

    /// Whether a selector selects a node.
    pub fn selects(&self, selector: &Selector, node: &str) -> bool {
        self.labels
            .get(node)
            .is_some_and(|labels| labels.match_selector(selector))
    }

    /// Whether a node has all of these labels.
    pub(crate) fn has_labels(&self, node: &str, labels: &[(impl AsRef<str>, impl AsRef<str>)]) -> bool {
        let known = self.labels.get(node);
        known.is_some_and(|known| {
            let mut labels = labels.iter();
            labels.all(|(name, value)| known.has(name.as_ref(), Some(value.as_ref())))
        })
    }

    /// The nodes that have all of these labels.
    pub(crate) fn nodes_with(&self, labels: &[(impl AsRef<str>, impl AsRef<str>)]) -> impl Iterator<Item = &str> {
        let nodes = self.labels.keys().map(String::as_str);
        nodes.filter(move |node| self.has_labels(node, labels))
    }
}

impl Deref for Groups {
    type Target = BTreeMap<String, Group>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}
