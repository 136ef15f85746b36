//! Which neighbours learn which routes: `routes` of the ServiceGroups, also for pools that a group no longer has.
//!
//! Services keep their addresses if a pool is moved or its group is deleted. So the rule of a pool stays until another pool has its addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crds::bgp::{RoutedPrefixes, prefixes_of_length, route_conflicts, routed_prefixes};
use crds::servicegroup::Group;
use crds::{Family, ServiceGroup};
use decisions::allocation::status::OUTSIDE;
use ipnet::IpNet;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

/// Number of rules that are kept for former pools. The oldest are dropped.
const MAX_FORMER_RULES: usize = 1024;

/// The rules of all pools that this node has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RouteTable {
    /// Present pools, then former ones. The first with a route's prefix counts.
    pools: Vec<GroupRoutes>,
    /// The rule for addresses of no known pool, while a group with `routes` has Services in a pool that this node has never seen.
    unknown: Option<Vec<RouteEntry>>,
}

/// Prefixes of a ServiceGroup and its `routes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupRoutes {
    group: String,
    prefixes: BTreeSet<RoutedPrefixes>,
    /// `None`: all neighbours learn them, without attributes.
    entries: Option<Vec<RouteEntry>>,
}

/// An entry of `routes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RouteEntry {
    /// `None`: all.
    neighbors: Option<Vec<String>>,
    attributes: Attributes,
}

/// Attributes that are added to routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attributes {
    pub(super) communities: Vec<Community>,
    pub(super) local_preference: Option<u32>,
    pub(super) med: Option<u32>,
    pub(super) prepend: u8,
}

impl RouteTable {
    /// Returns the table for the present groups, and what is wrong with them. With a problem, known prefixes keep their rules.
    pub(super) fn updated(&self, objects: &[&ServiceGroup]) -> (Self, Vec<String>) {
        // The allocator reports groups that do not parse. Their pools count as former ones.
        let groups = objects
            .iter()
            .filter_map(|object| Some((object.name_any(), *object, object.spec.parse().ok()?)));
        let groups: Vec<(String, &ServiceGroup, Group)> = groups.collect();
        let remote = || groups.iter().filter(|(_, object, _)| object.spec.remote.is_some());
        let routes =
            remote().map(|(name, object, group)| (name.as_str(), group.pools(), object.spec.routes.as_deref()));
        let mut problems: Vec<String> = route_conflicts(routes).iter().map(ToString::to_string).collect();
        let entries = remote().map(|(name, object, _)| (name, read_entries(object, &mut problems)));
        let entries: BTreeMap<&String, Option<Vec<RouteEntry>>> = entries.collect();

        // Agents announce an address without a pool by itself. That rule must be in place before the pool goes.
        let (mut present, mut hosts) = (Vec::new(), Vec::new());
        for (name, _, group) in &groups {
            let with = |prefixes| GroupRoutes {
                group: name.clone(),
                prefixes,
                entries: entries.get(name).cloned().flatten(),
            };
            let pools = || group.pools().iter();
            present.push(with(pools().flat_map(routed_prefixes).collect()));
            hosts.push(with(
                pools()
                    .flat_map(|pool| prefixes_of_length(pool, pool.subnet.max_prefix_len()))
                    .collect(),
            ));
        }
        for rules in [&mut present, &mut hosts] {
            rules.sort_by_key(|rule| rule.entries.is_none());
        }
        present.append(&mut hosts);

        let mut covered = BTreeSet::new();
        if !problems.is_empty() {
            let pools = without_covered(self.pools.iter().cloned().chain(present), &mut covered);
            let unknown = self.unknown.clone();
            return (Self { pools, unknown }, problems);
        }

        let mut pools = without_covered(present, &mut covered);
        let mut former = without_covered(self.pools.iter().cloned(), &mut covered);
        former.truncate(MAX_FORMER_RULES);
        for rule in &mut former {
            if let Some(entries) = entries.get(&rule.group) {
                rule.entries.clone_from(entries);
            }
        }

        let unseen = remote()
            .filter(|(name, object, _)| has_addresses_outside(object) && former.iter().all(|rule| rule.group != *name));
        let unseen = unseen.filter_map(|(name, ..)| entries.get(name).cloned().flatten());
        // If such groups differ, no neighbour learns the addresses.
        let unknown = unseen.reduce(|one, other| if one == other { one } else { Vec::new() });
        pools.append(&mut former);
        (Self { pools, unknown }, problems)
    }

    /// The rules that a daemon needs, in their order: those with `routes`, and those that are exceptions from them.
    pub(super) fn groups(&self) -> Vec<GroupRoutes> {
        let all_hosts = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].map(|ip| RoutedPrefixes {
            length: Family::of(ip).bits(),
            net: IpNet::new_assert(ip, 0),
        });
        let unknown = self.unknown.clone().map(|entries| GroupRoutes {
            group: String::new(),
            prefixes: all_hosts.into(),
            entries: Some(entries),
        });

        let mut later = BTreeSet::new();
        let mut needed = Vec::new();
        for mut rule in self.pools.iter().cloned().chain(unknown).rev() {
            if rule.entries.is_some() {
                later.extend(&rule.prefixes);
            } else {
                rule.prefixes.retain(|prefixes| is_covered(*prefixes, &later));
            }
            if !rule.prefixes.is_empty() {
                needed.push(rule);
            }
        }
        needed.reverse();
        needed
    }
}

/// The rules for a neighbour and a family, in their order: prefixes with their attributes, or with `None` if they are not sent.
pub(super) fn rules(
    groups: &[GroupRoutes],
    neighbor: &str,
    family: Family,
) -> Vec<(Vec<RoutedPrefixes>, Option<Attributes>)> {
    let is_for_neighbor = |entry: &&RouteEntry| {
        let names = entry.neighbors.as_ref();
        names.is_none_or(|names| names.iter().any(|name| name == neighbor))
    };
    let rule = |group: &GroupRoutes| {
        let prefixes = group.prefixes.iter().copied();
        let prefixes: Vec<_> = prefixes
            .filter(|prefixes| Family::of(prefixes.net.addr()) == family)
            .collect();
        let attributes = match &group.entries {
            Some(entries) => entries
                .iter()
                .find(is_for_neighbor)
                .map(|entry| entry.attributes.clone()),
            None => Some(Attributes::default()),
        };
        (!prefixes.is_empty()).then_some((prefixes, attributes))
    };
    groups.iter().filter_map(rule).collect()
}

/// Reads `routes` of a group. Invalid communities are left out and added to the problems.
fn read_entries(object: &ServiceGroup, problems: &mut Vec<String>) -> Option<Vec<RouteEntry>> {
    let mut entries = Vec::new();
    for (index, route) in object.spec.routes.as_ref()?.iter().enumerate() {
        let mut attributes = Attributes {
            local_preference: route.local_preference,
            med: route.med,
            prepend: route.prepend.unwrap_or_default(),
            ..Attributes::default()
        };
        for text in route.communities.iter().flatten() {
            match text.parse() {
                Ok(community) => attributes.communities.push(community),
                Err(why) => problems.push(format!(
                    "ServiceGroup {}: routes[{index}].communities: {why}",
                    object.name_any()
                )),
            }
        }
        entries.push(RouteEntry {
            neighbors: route.neighbors.clone(),
            attributes,
        });
    }
    Some(entries)
}

fn has_addresses_outside(object: &ServiceGroup) -> bool {
    let mut conditions = object
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == OUTSIDE && condition.status == "True")
}

/// Drops the prefixes that `covered` or an earlier rule has already, and adds the others to `covered`.
fn without_covered(
    rules: impl IntoIterator<Item = GroupRoutes>,
    covered: &mut BTreeSet<RoutedPrefixes>,
) -> Vec<GroupRoutes> {
    let remaining = rules.into_iter().filter_map(|mut rule| {
        rule.prefixes.retain(|prefixes| !is_covered(*prefixes, covered));
        covered.extend(&rule.prefixes);
        (!rule.prefixes.is_empty()).then_some(rule)
    });
    remaining.collect()
}

/// Whether one element of a set has all these routes.
fn is_covered(RoutedPrefixes { length, net }: RoutedPrefixes, set: &BTreeSet<RoutedPrefixes>) -> bool {
    std::iter::successors(Some(net), IpNet::supernet).any(|net| set.contains(&RoutedPrefixes { length, net }))
}

/// Well-known communities (RFC 1997, 3765, 7999 and 8326): their names, and their values behind 65535.
const WELL_KNOWN: [(&str, u16); 6] = [
    ("no-export", 65281),
    ("no-advertise", 65282),
    ("no-export-subconfed", 65283),
    ("no-peer", 65284),
    ("graceful-shutdown", 0),
    ("blackhole", 666),
];

/// A community: RFC 1997, or RFC 8092 for a large one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Community {
    Standard(u16, u16),
    Large(u32, u32, u32),
}

impl FromStr for Community {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = WELL_KNOWN.iter().find(|(name, _)| *name == text);
        if let Some((_, value)) = known {
            return Ok(Self::Standard(u16::MAX, *value));
        }
        let parts: Vec<&str> = text.split(':').collect();
        let read = match parts[..] {
            [a, b] => a.parse().ok().zip(b.parse().ok()).map(|(a, b)| Self::Standard(a, b)),
            [a, b, c] => {
                let rest = b.parse().ok().zip(c.parse().ok());
                a.parse().ok().zip(rest).map(|(a, (b, c))| Self::Large(a, b, c))
            }
            _ => None,
        };
        read.ok_or_else(|| {
            format!("{text:?} is not a community: write \"64512:100\" (numbers up to 65535), \"64512:1:100\" for a large one, or a name such as no-export")
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A remote group in 10.200.0.0/24 whose addresses only these neighbours learn. `null`: it has no `routes`.
    fn group(name: &str, pool: &str, aggregation: &str, neighbors: &Value) -> ServiceGroup {
        let routes = (!neighbors.is_null()).then(|| json!([{"neighbors": neighbors}]));
        let pool = json!({"subnet": "10.200.0.0/24", "pool": pool, "aggregation": aggregation});
        let spec = json!({"remote": {"v4pool": pool}, "routes": routes});
        let object =
            json!({"apiVersion": "purelb.io/v2", "kind": "ServiceGroup", "metadata": {"name": name}, "spec": spec});
        serde_json::from_value(object).unwrap()
    }

    /// The table after each of these sets of groups has existed.
    fn after(history: &[&[&ServiceGroup]]) -> RouteTable {
        history
            .iter()
            .fold(RouteTable::default(), |table, groups| table.updated(groups).0)
    }

    /// Those of the neighbours `tor` and `backup` that learn a route.
    fn learners(table: &RouteTable, route: &str) -> String {
        let route: IpNet = route.parse().unwrap();
        let matches =
            |prefixes: &RoutedPrefixes| prefixes.length == route.prefix_len() && prefixes.net.contains(&route);
        let learners = ["tor", "backup"].into_iter().filter(|neighbor| {
            let mut rules = rules(&table.groups(), neighbor, Family::V4).into_iter();
            let rule = rules.find(|(prefixes, _)| prefixes.iter().any(matches));
            rule.is_none_or(|(_, attributes)| attributes.is_some())
        });
        learners.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rule_outlives_its_pool_and_its_group() {
        for aggregation in ["/32", "/28"] {
            let inner = group("inner", "10.200.0.0/28", aggregation, &json!(["backup"]));
            let moved = group("inner", "10.200.0.16/28", aggregation, &json!(["backup"]));
            let invalid = group("inner", "10.9.0.0/28", aggregation, &json!(["backup"]));
            for later in [&[&inner][..], &[&moved], &[&invalid], &[]] {
                let table = after(&[&[&inner], later, later]);
                assert_eq!(table, after(&[&[&inner], later]), "the table is stable");
                assert_eq!(learners(&table, "10.200.0.1/32"), "backup");
                assert_eq!(learners(&table, &format!("10.200.0.0{aggregation}")), "backup");
                assert_eq!(learners(&table, "10.200.0.99/32"), "tor backup");
            }
        }
    }

    #[test]
    fn former_pool_follows_its_group_and_yields_to_a_present_pool() {
        let inner = group("inner", "10.200.0.0/28", "/32", &json!(["backup"]));
        let edited = group("inner", "10.200.0.16/28", "/32", &json!(["tor"]));
        assert_eq!(learners(&after(&[&[&inner], &[&edited]]), "10.200.0.1/32"), "tor");

        let public = group("public", "10.200.0.0/30", "/32", &Value::Null);
        let table = after(&[&[&inner], &[&public]]);
        assert_eq!(learners(&table, "10.200.0.1/32"), "tor backup");
        assert_eq!(learners(&table, "10.200.0.9/32"), "backup");
        assert_eq!(after(&[&[&public], &[]]).groups(), []);
    }

    #[test]
    fn new_node_applies_the_rule_of_a_moved_pool_to_unknown_addresses() {
        let inner = group("inner", "10.200.0.0/28", "/32", &json!(["backup"]));
        let public = group("public", "10.200.0.32/28", "/32", &Value::Null);
        let mut moved = group("inner", "10.200.0.16/28", "/32", &json!(["backup"]));
        let condition = json!({"type": OUTSIDE, "status": "True", "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        moved.status = serde_json::from_value(json!({"conditions": [condition]})).unwrap();

        let new = after(&[&[&moved, &public]]);
        assert_eq!(learners(&new, "10.200.0.1/32"), "backup");
        assert_eq!(learners(&new, "10.200.0.33/32"), "tor backup");
        let old = after(&[&[&inner], &[&moved]]);
        assert_eq!(learners(&old, "10.200.0.99/32"), "tor backup");
    }

    #[test]
    fn conflict_keeps_known_rules_and_adds_those_of_new_groups() {
        let one = group("one", "10.200.0.1", "/28", &json!(["tor"]));
        let conflicting = group("another", "10.200.0.2", "/28", &json!(["backup"]));
        let new = group("new", "10.200.0.99", "/32", &json!(["backup"]));
        let table = after(&[&[&one], &[&conflicting, &new, &one]]);
        assert_eq!(learners(&table, "10.200.0.0/28"), "tor");
        assert_eq!(learners(&table, "10.200.0.99/32"), "backup");
    }
}
