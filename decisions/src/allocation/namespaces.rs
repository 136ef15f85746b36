//! Which ServiceGroups a namespace may use, and which ones its Services use that name none.
//!
//! A group *serves* the namespaces it lists. Where one of the groups that serve a namespace enforces that,
//! the namespace is *confined*: it may use only groups that serve it; and these are *closed* to namespaces
//! they do not serve. None of this touches addresses that are given already.
//!
//! A Service that names no group gets its address from the first of these that can serve it:
//!
//! 1. groups with a `serviceSelector` for it,
//! 2. groups that serve its namespace,
//! 3. groups that are open to all, as they have an `order`,
//! 4. the group `default`.
//!
//! Within each of these the lowest `order` is first. A group without one is the last that is tried: whoever says nothing of an order
//! wants no other group to stand in.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::servicegroup::{Group, Serves};
use kube::core::SelectorExt;

use crate::allocation::refusal::{Ambiguity, Refusal};
use crate::allocation::request::{DEFAULT_GROUP, Request};
use crate::allocation::sentence::list;

/// Rules of the groups for namespaces.
#[derive(Debug, Default)]
pub struct Namespaces {
    by_name: BTreeMap<String, Namespace>,
    /// Groups closed to namespaces they do not serve.
    closed: BTreeSet<String>,
    /// Groups that Services use which name none.
    offers: Vec<GroupRule>,
    /// The group `default` is for some Services only, as it has a selector.
    is_default_selective: bool,
}

/// A namespace that at least one group serves.
#[derive(Debug, Default)]
struct Namespace {
    groups: Vec<String>,
    is_confined: bool,
}

/// A group that Services use which name none.
#[derive(Debug)]
struct GroupRule {
    group: String,
    serves: Serves,
    is_disabled: bool,
}

/// Why a Service that names no group uses a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChosenBy {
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
pub struct Choice<'a> {
    /// Their names, at least one.
    pub groups: Vec<(&'a str, ChosenBy)>,
    /// Set where the namespace should have had a group of its own.
    pub ambiguity: Option<Ambiguity>,
}

impl<'a> Choice<'a> {
    /// Adds offers by their order. Disabled ones count only if there is no other. Returns whether no more groups are to be tried.
    fn add(&mut self, mut offers: Vec<&'a GroupRule>, why: fn(&Serves) -> ChosenBy) -> bool {
        offers.sort_by_key(|offer| (offer.serves.order.is_none(), offer.serves.order));
        for offer in offers {
            self.groups.push((&offer.group, why(&offer.serves)));
            if offer.serves.order.is_none() {
                return true;
            }
        }
        false
    }
}

/// Leaves out disabled groups, unless there is no other.
fn enabled(offers: Vec<&GroupRule>) -> Vec<&GroupRule> {
    let is_any = offers.iter().any(|offer| !offer.is_disabled);
    offers
        .into_iter()
        .filter(|offer| !(is_any && offer.is_disabled))
        .collect()
}

impl Namespaces {
    /// Reads what the groups say.
    pub fn new(groups: &BTreeMap<String, Group>) -> Self {
        let mut by_name: BTreeMap<String, Namespace> = BTreeMap::new();
        for (name, group) in groups {
            for served in &group.serves.namespaces {
                let namespace = by_name.entry(served.clone()).or_default();
                namespace.groups.push(name.clone());
                namespace.is_confined |= group.serves.is_enforced;
            }
        }
        let confined = by_name.values().filter(|namespace| namespace.is_confined);
        let closed = confined
            .flat_map(|namespace| namespace.groups.iter().cloned())
            .collect();
        let offers = groups.iter().filter(|(_, group)| {
            let serves = &group.serves;
            serves.selector.is_some() || serves.order.is_some() || !serves.namespaces.is_empty()
        });
        let offers = offers.map(|(name, group)| GroupRule {
            group: name.clone(),
            serves: group.serves.clone(),
            is_disabled: group.is_disabled,
        });
        let default = groups.get(DEFAULT_GROUP);
        Self {
            offers: offers.collect(),
            is_default_selective: default.is_some_and(|group| group.serves.selector.is_some()),
            by_name,
            closed,
        }
    }

    /// The groups of a Service that names none, by its namespace and its labels.
    ///
    /// # Errors
    /// If it is not said which of several, and the namespace is confined to them; or if no group is open to the Service.
    pub fn choose(&self, name: &str, labels: &BTreeMap<String, String>) -> Result<Choice<'_>, Refusal> {
        let mut choice = Choice::default();
        let is_confined = self.by_name.get(name).is_some_and(|namespace| namespace.is_confined);
        let is_served = |offer: &&GroupRule| offer.serves.namespaces.contains(name);
        let is_open = |offer: &&GroupRule| offer.serves.namespaces.is_empty() && !is_confined;

        let selective = self.offers.iter().filter(|offer| is_served(offer) || is_open(offer));
        let selective = selective.filter(|offer| {
            let selector = offer.serves.selector.as_ref();
            selector.is_some_and(|selector| selector.matches(labels))
        });
        if choice.add(enabled(selective.collect()), |_| ChosenBy::Selector) {
            return Ok(choice);
        }

        let general = || self.offers.iter().filter(|offer| offer.serves.selector.is_none());
        let mut own = enabled(general().filter(is_served).collect());
        let defaults: Vec<&GroupRule> = own.iter().copied().filter(|offer| offer.serves.is_default).collect();
        if let ([default], [_, _, ..]) = (defaults.as_slice(), own.as_slice()) {
            own.retain(|offer| offer.group != default.group);
            if choice.add(vec![default], |_| ChosenBy::Namespace) {
                return Ok(choice);
            }
        }
        let (ordered, others): (Vec<&GroupRule>, Vec<&GroupRule>) =
            own.into_iter().partition(|offer| offer.serves.order.is_some());
        choice.add(ordered, |_| ChosenBy::Namespace);
        if others.len() > 1 {
            let names = |offers: &[&GroupRule]| offers.iter().map(|offer| offer.group.clone()).collect();
            let namespace = name.to_owned();
            let ambiguity = match defaults.as_slice() {
                [] => Some(Ambiguity::None {
                    namespace,
                    groups: names(&others),
                }),
                [_] => None,
                several => Some(Ambiguity::Several {
                    namespace,
                    groups: names(several),
                }),
            };
            match ambiguity {
                Some(ambiguity) if is_confined && choice.groups.is_empty() => {
                    return Err(Refusal::Ambiguous(ambiguity));
                }
                ambiguity => choice.ambiguity = ambiguity.filter(|_| !is_confined),
            }
        } else if choice.add(others, |_| ChosenBy::Namespace) {
            return Ok(choice);
        }
        if is_confined && !choice.groups.is_empty() {
            return Ok(choice);
        }

        let open = enabled(
            general()
                .filter(is_open)
                .filter(|offer| offer.serves.order.is_some())
                .collect(),
        );
        choice.add(open, |serves| serves.order.map_or(ChosenBy::Default, ChosenBy::Order));
        let has_default = choice.groups.iter().any(|(group, _)| *group == DEFAULT_GROUP);
        if !has_default && !self.is_default_selective {
            choice.groups.push((DEFAULT_GROUP, ChosenBy::Default));
        }
        if choice.groups.is_empty() {
            return Err(Refusal::NotSelected(DEFAULT_GROUP.to_owned()));
        }
        Ok(choice)
    }

    /// The groups of a Service: those that it names, else those that are tried.
    pub fn groups_of(&self, request: &Request) -> Vec<String> {
        if !request.groups.is_empty() {
            return request.groups.clone();
        }
        let choice = self.choose(&request.service.namespace, &request.labels);
        let groups = choice.map(|choice| choice.groups).unwrap_or_default();
        groups.into_iter().map(|(group, _)| group.to_owned()).collect()
    }

    /// Explains in a few words which groups a Service uses, and why.
    pub fn explain(&self, request: &Request) -> String {
        if !request.pinned.is_empty() {
            return format!("for {}", list(&request.pinned, ", "));
        }
        if !request.groups.is_empty() {
            return format!("group {}, by its annotation", list(&request.groups, " and "));
        }
        let namespace = &request.service.namespace;
        let choice = match self.choose(namespace, &request.labels) {
            Ok(choice) => choice,
            Err(refusal) => return refusal.to_string(),
        };
        match choice.groups.as_slice() {
            [(group, ChosenBy::Selector)] => format!("no group named, group {group} selects its labels"),
            [(group, ChosenBy::Namespace)] => {
                format!("no group named, namespace {namespace} is bound to group {group}")
            }
            [(group, _)] => format!("no group named → group {group}"),
            several => {
                let names: Vec<&str> = several.iter().map(|(group, _)| *group).collect();
                format!("no group named → the first that can serve it of {}", list(&names, ", "))
            }
        }
    }

    /// Whether a namespace may use a group. `pinned` is the address that made it this group, for the refusal.
    ///
    /// # Errors
    /// Which of the two is confined.
    pub fn permit(&self, name: &str, group: &str, pinned: Option<IpAddr>) -> Result<(), Refusal> {
        let namespace = self.by_name.get(name);
        if namespace.is_some_and(|namespace| namespace.groups.iter().any(|serving| serving == group)) {
            return Ok(());
        }
        if let Some(namespace) = namespace.filter(|namespace| namespace.is_confined) {
            return Err(Refusal::NamespaceConfined {
                namespace: name.to_owned(),
                may_use: namespace.groups.clone(),
                group: group.to_owned(),
                pinned,
            });
        }
        if self.closed.contains(group) {
            return Err(Refusal::GroupClosed {
                group: group.to_owned(),
                namespace: name.to_owned(),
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
    fn namespaces(rules: &[(&str, &str)]) -> Namespaces {
        let specs: Vec<(&str, String)> = rules
            .iter()
            .enumerate()
            .map(|(n, (name, rule))| {
                let pool = format!("{{pool: 10.{n}.0.0/24, subnet: 10.{n}.0.0/16}}");
                (*name, format!("{{local: {{v4pool: {pool}}}, {rule}}}"))
            })
            .collect();
        let specs: Vec<(&str, &str)> = specs.iter().map(|(name, spec)| (*name, spec.as_str())).collect();
        Namespaces::new(&groups(&specs))
    }

    #[test]
    fn a_namespace_uses_the_group_that_serves_it() {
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
            let got = namespaces.choose("ns", &BTreeMap::new());
            let got = got.map_err(|refusal| refusal.to_string()).map(|choice| {
                let names: Vec<&str> = choice.groups.iter().map(|(group, _)| *group).collect();
                let names = names.join(" then ");
                match choice.ambiguity {
                    Some(ambiguity) => format!("{names}, as {ambiguity}"),
                    None => names,
                }
            });
            assert_eq!(
                got,
                expected.map(ToOwned::to_owned).map_err(ToOwned::to_owned),
                "{name}"
            );
        }
    }

    /// Groups that a Service tries in the namespace `ns`, with and without the label.
    fn tried(rules: &[(&str, &str)]) -> [String; 2] {
        let namespaces = namespaces(rules);
        let web = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        [web, BTreeMap::new()].map(|labels| match namespaces.choose("ns", &labels) {
            Ok(choice) => {
                assert_eq!(choice.ambiguity, None, "{rules:?}");
                let names: Vec<&str> = choice.groups.iter().map(|(group, _)| *group).collect();
                names.join(" ")
            }
            Err(refusal) => refusal.word().to_owned(),
        })
    }

    #[test]
    fn a_service_that_names_no_group_uses_the_one_that_selects_its_labels() {
        const WEB: &str = "serviceSelector: {matchLabels: {app: web}}";
        let web = |rest: &str| format!("{WEB}, {rest}");
        let [in_order, here, elsewhere, enforced, disabled] = [
            "order: 1",
            "namespaces: [ns]",
            "namespaces: [other]",
            "namespaces: [ns], enforceNamespaces: true",
            "disabled: true",
        ]
        .map(web);
        for (rules, expected) in [
            (vec![("g", WEB)], ["g", "default"]),
            (vec![("h", WEB), ("g", WEB)], ["g", "default"]),
            (vec![("h", WEB), ("g", &disabled)], ["h", "default"]),
            (vec![("g", &disabled)], ["g", "default"]),
            (vec![("g", WEB), ("h", &in_order)], ["h g", "default"]),
            (vec![("g", &in_order)], ["g default", "default"]),
            (vec![("g", &here)], ["g", "default"]),
            (vec![("g", &elsewhere)], ["default", "default"]),
            (vec![("g", WEB), ("h", "namespaces: [ns]")], ["g", "h"]),
            (vec![("g", &enforced)], ["g", "default"]),
            (vec![("default", WEB)], ["default", "NoUsablePool"]),
        ] {
            assert_eq!(tried(&rules), expected, "{rules:?}");
        }
    }

    #[test]
    fn groups_are_tried_by_their_order_up_to_the_first_without() {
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
            assert_eq!(tried(&rules), [expected; 2], "{rules:?}");
        }
    }

    #[test]
    fn enforcement_confines_a_namespace_and_closes_its_groups() {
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
            let got = namespaces.permit(namespace, group, None).err();
            assert_eq!(
                got.map(|r| r.to_string()).as_deref(),
                expected,
                "{namespace} and {group}"
            );
        }
        let pinned = namespaces
            .permit("ns", "free", Some("10.0.0.1".parse().unwrap()))
            .unwrap_err();
        assert!(pinned.to_string().starts_with("10.0.0.1: namespace denied: "));
    }
}
