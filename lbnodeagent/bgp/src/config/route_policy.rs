//! Decides which neighbors receive which routes, based on the `routes` field of each ServiceGroup.
//!
//! Services keep their VIPs if a pool is changed or its ServiceGroup is deleted. A former pool's policy therefore stays
//! in effect until another pool covers its addresses. A node that never saw the pool learns it from the Services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::bgp::{RoutedPrefixes, prefixes_of_length, route_conflicts, routed_prefixes};
use crds::servicegroup::Group;
use crds::{Family, ServiceGroup};
use decisions::allocation::report::group_status::OUT_OF_RANGE_CONDITION;
use ipnet::IpNet;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

use super::recorded_routes::RecordedRoutes;

/// The maximum number of policies to keep for former pools. The oldest are dropped first.
const MAX_FORMER_POLICIES: usize = 1024;

/// The policies of all pools that this node has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RoutePolicyTable {
    /// The policies of current pools, followed by those of former pools. The first policy that contains a route's
    /// prefix applies.
    pools: Vec<GroupRoutePolicy>,
    /// The policy for addresses outside all known pools. It is set if a ServiceGroup with `routes` has Services whose
    /// pool was removed before this node ever saw it.
    fallback: Option<Vec<RoutePolicyEntry>>,
}

/// A ServiceGroup's prefixes, and the `routes` entries that apply to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct GroupRoutePolicy {
    group: String,
    prefixes: BTreeSet<RoutedPrefixes>,
    /// If this is `None`, the prefixes are advertised to all neighbors without extra attributes.
    entries: Option<Vec<RoutePolicyEntry>>,
}

/// One entry in a ServiceGroup's `routes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RoutePolicyEntry {
    /// `None` selects all neighbors.
    neighbors: Option<Vec<String>>,
    attributes: RouteAttributes,
}

/// The BGP attributes to set on advertised routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RouteAttributes {
    pub(super) communities: Vec<Community>,
    pub(super) local_preference: Option<u32>,
    pub(super) med: Option<u32>,
    pub(super) prepend: u8,
}

/// One rule in a session's export filter. Routes in `prefixes` are advertised with `attributes`, or are suppressed if
/// that is `None`.
pub(super) struct ExportRule {
    pub(super) prefixes: Vec<RoutedPrefixes>,
    pub(super) attributes: Option<RouteAttributes>,
}

/// The export filter for one IP family of one session.
pub(super) struct ExportFilter {
    /// The first rule that contains a route's prefix applies.
    pub(super) rules: Vec<ExportRule>,
    /// Whether routes that match no rule are advertised.
    pub(super) accepts_others: bool,
}

/// The part of the policy table that a daemon's configuration needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DaemonPolicies {
    /// The first policy that contains a route's prefix applies.
    groups: Vec<GroupRoutePolicy>,
    /// Other prefixes that are known not to need a policy. This is empty if no ServiceGroup has `routes`.
    unrestricted: BTreeSet<RoutedPrefixes>,
}

/// The parsed `routes` of each remote group, by the group's name.
type EntriesByGroup = BTreeMap<String, Option<Vec<RoutePolicyEntry>>>;

impl RoutePolicyTable {
    /// Returns the table updated for the current ServiceGroups, and any problems in them. If there is a problem, known
    /// prefixes keep their previous policy.
    pub(super) fn with_groups<'a>(&self, objects: &[&'a ServiceGroup]) -> (Self, Vec<String>) {
        // Skip invalid ServiceGroups, which the allocator reports. Their pools are treated as former pools.
        let parse = |object: &&'a ServiceGroup| Some((object.name_any(), *object, object.spec.parse().ok()?));
        let groups: Vec<(String, &ServiceGroup, Group)> = objects.iter().filter_map(parse).collect();
        let remote = || groups.iter().filter(|(_, object, _)| object.spec.remote.is_some());

        let routes =
            remote().map(|(name, object, group)| (name.as_str(), group.pools(), object.spec.routes.as_deref()));
        let mut problems: Vec<String> = route_conflicts(routes).iter().map(ToString::to_string).collect();
        let entries: EntriesByGroup = remote()
            .map(|(name, object, _)| {
                let routes = object.spec.routes.as_deref();
                (
                    name.clone(),
                    routes.map(|routes| parse_entries(name, routes, &mut problems)),
                )
            })
            .collect();
        let present = present_policies(&groups, &entries);

        let mut covered = BTreeSet::new();
        if !problems.is_empty() {
            let pools = drop_covered(self.pools.iter().cloned().chain(present), &mut covered);
            let fallback = self.fallback.clone();
            return (Self { pools, fallback }, problems);
        }

        let mut pools = drop_covered(present, &mut covered);
        let mut former = drop_covered(self.pools.iter().cloned(), &mut covered);
        former.truncate(MAX_FORMER_POLICIES);
        for policy in &mut former {
            if let Some(entries) = entries.get(&policy.group) {
                policy.entries.clone_from(entries);
            }
        }

        let has_former_pool = |name: &String| former.iter().any(|policy| policy.group == *name);
        let unseen = remote()
            .filter(|(name, object, _)| has_addresses_outside(object) && !has_former_pool(name))
            .filter_map(|(name, ..)| entries.get(name).cloned().flatten());
        // If several ServiceGroups have addresses from pools that this node has never seen, and their `routes` differ,
        // don't advertise those addresses to any neighbor.
        let fallback = unseen.reduce(|one, other| if one == other { one } else { Vec::new() });

        pools.append(&mut former);
        (Self { pools, fallback }, problems)
    }

    /// Returns the table with the recorded policies of groups that are gone. A policy that the table already has for an
    /// address takes precedence, because a record can lag behind its group.
    pub(super) fn with_records(&self, recorded: &RecordedRoutes, groups: &[&ServiceGroup]) -> Self {
        let valid = groups.iter().filter(|object| object.spec.parse().is_ok());
        let valid: BTreeSet<String> = valid.map(|object| object.name_any()).collect();
        let gone = recorded.iter().filter(|(group, ..)| !valid.contains(*group));
        let policies = gone.map(|(group, routes, addresses)| {
            let hosts: Vec<IpNet> = addresses.iter().copied().map(IpNet::from).collect();
            let host_routes = |net: IpNet| RoutedPrefixes {
                length: net.max_prefix_len(),
                net,
            };
            GroupRoutePolicy {
                group: group.to_owned(),
                prefixes: IpNet::aggregate(&hosts).into_iter().map(host_routes).collect(),
                entries: Some(parse_entries(group, routes, &mut Vec::new())),
            }
        });

        Self {
            pools: drop_covered(self.pools.iter().cloned().chain(policies), &mut BTreeSet::new()),
            fallback: self.fallback.clone(),
        }
    }

    /// Returns the policies to load into the daemon. `aggregated` lists the interface's addresses whose prefix is
    /// shorter than /32 or /128.
    pub(super) fn daemon_policies(&self, aggregated: &[IpNet]) -> DaemonPolicies {
        let groups = self.needed_policies();
        if groups.is_empty() {
            return DaemonPolicies::default();
        }
        let unrestricted = self.unrestricted_prefixes(aggregated);
        DaemonPolicies { groups, unrestricted }
    }

    /// Returns the prefixes that are safe to advertise if no policy matches. Every host route is safe, because its
    /// policy is loaded in advance. An aggregate is safe if no `routes` entry applies to its addresses.
    fn unrestricted_prefixes(&self, aggregated: &[IpNet]) -> BTreeSet<RoutedPrefixes> {
        let prefixes_of = |has_routes: bool| {
            let policies = self
                .pools
                .iter()
                .filter(move |policy| policy.entries.is_some() == has_routes);
            policies.flat_map(|policy| &policy.prefixes)
        };
        let mut unrestricted = all_host_routes();

        // List the pools' aggregates in advance, so that the filters don't change as Services come and go.
        for open in prefixes_of(false).filter(|open| open.length < open.net.max_prefix_len()) {
            if !prefixes_of(true).any(|other| other.net.contains(&open.net) || open.net.contains(&other.net)) {
                unrestricted.insert(*open);
            }
        }

        // Add the remaining aggregates that are in use: addresses from external IPAM, and aggregates that overlap a
        // pool with `routes`.
        for address in aggregated {
            let route = RoutedPrefixes {
                length: address.prefix_len(),
                net: address.trunc(),
            };
            if !is_covered(route, &unrestricted) && !self.has_routes(address.addr()) {
                unrestricted.insert(route);
            }
        }
        unrestricted
    }

    /// Whether `ip` belongs to a pool whose ServiceGroup has `routes`.
    fn has_routes(&self, ip: IpAddr) -> bool {
        let has_ip = |routes: &RoutedPrefixes| routes.length == Family::of(ip).bits() && routes.net.contains(&ip);
        let policy = self.pools.iter().find(|policy| policy.prefixes.iter().any(has_ip));
        policy.is_some_and(|policy| policy.entries.is_some())
    }

    /// Returns the policies that the daemon needs, in order. A policy is needed if it has `routes`, or if it overrides
    /// a later policy that does.
    fn needed_policies(&self) -> Vec<GroupRoutePolicy> {
        let fallback = self.fallback.clone().map(|entries| GroupRoutePolicy {
            group: String::new(),
            prefixes: all_host_routes(),
            entries: Some(entries),
        });

        let mut later_prefixes = BTreeSet::new();
        let mut needed = Vec::new();
        for mut policy in self.pools.iter().cloned().chain(fallback).rev() {
            if policy.entries.is_some() {
                later_prefixes.extend(&policy.prefixes);
            } else {
                policy.prefixes.retain(|routes| is_covered(*routes, &later_prefixes));
            }
            if !policy.prefixes.is_empty() {
                needed.push(policy);
            }
        }

        needed.reverse();
        needed
    }
}

impl GroupRoutePolicy {
    /// Returns the route attributes for a neighbor, or `None` if the prefixes must not be advertised to it.
    fn attributes_for(&self, neighbor_names: &BTreeSet<String>) -> Option<RouteAttributes> {
        let Some(entries) = &self.entries else {
            return Some(RouteAttributes::default());
        };
        let entry = entries.iter().find(|entry| {
            let names = entry.neighbors.as_ref();
            names.is_none_or(|names| names.iter().any(|name| neighbor_names.contains(name)))
        });
        entry.map(|entry| entry.attributes.clone())
    }
}

impl DaemonPolicies {
    /// Builds the export filter for the neighbor that has these names.
    ///
    /// After `aggregation` is edited, the agent may add the new prefix before the daemon has loaded its policy. If any
    /// `routes` entry affects this neighbor, the filter therefore rejects unknown aggregates.
    pub(super) fn export_filter(&self, neighbor_names: &BTreeSet<String>, family: Family) -> ExportFilter {
        let rule_for = |prefixes: &BTreeSet<RoutedPrefixes>, attributes| {
            let mut prefixes: Vec<RoutedPrefixes> = prefixes.iter().copied().collect();
            prefixes.retain(|prefixes| Family::of(prefixes.net.addr()) == family);
            (!prefixes.is_empty()).then_some(ExportRule { prefixes, attributes })
        };
        let mut rules = Vec::new();
        for policy in &self.groups {
            rules.extend(rule_for(&policy.prefixes, policy.attributes_for(neighbor_names)));
        }

        let unchanged = Some(RouteAttributes::default());
        let accepts_others = rules.iter().all(|rule| rule.attributes == unchanged);
        if !accepts_others {
            rules.extend(rule_for(&self.unrestricted, unchanged));
        }
        ExportFilter { rules, accepts_others }
    }
}

fn all_host_routes() -> BTreeSet<RoutedPrefixes> {
    let routes = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].map(|ip| RoutedPrefixes {
        length: Family::of(ip).bits(),
        net: IpNet::new_assert(ip, 0),
    });
    routes.into()
}

/// Returns the policies for the current pools: first those for aggregated prefixes, and then those for host routes.
///
/// Agents advertise a VIP as a host route once its pool is removed, so the host route's policy must already be loaded
/// by then.
fn present_policies(groups: &[(String, &ServiceGroup, Group)], entries: &EntriesByGroup) -> Vec<GroupRoutePolicy> {
    let mut aggregated = Vec::new();
    let mut hosts = Vec::new();
    for (name, _, group) in groups {
        let policy_for = |prefixes| GroupRoutePolicy {
            group: name.clone(),
            prefixes,
            entries: entries.get(name).cloned().flatten(),
        };
        let pools = group.pools().iter();
        aggregated.push(policy_for(pools.clone().flat_map(routed_prefixes).collect()));
        let host_routes = pools.flat_map(|pool| prefixes_of_length(pool, pool.subnet.max_prefix_len()));
        hosts.push(policy_for(host_routes.collect()));
    }

    for policies in [&mut aggregated, &mut hosts] {
        policies.sort_by_key(|policy| policy.entries.is_none());
    }
    aggregated.append(&mut hosts);
    aggregated
}

/// Parses a ServiceGroup's `routes`. Invalid communities are skipped, and reported in `problems`.
fn parse_entries(
    group: &str,
    routes: &[crds::bgp::RouteAttributes],
    problems: &mut Vec<String>,
) -> Vec<RoutePolicyEntry> {
    let mut entries = Vec::new();
    for (index, route) in routes.iter().enumerate() {
        let field = format!("ServiceGroup {group}: routes[{index}].communities");
        let attributes = RouteAttributes {
            communities: parse_communities(route.communities.as_deref(), &field, problems),
            local_preference: route.local_preference,
            med: route.med,
            prepend: route.prepend.unwrap_or_default(),
        };
        let neighbors = route.neighbors.clone();
        entries.push(RoutePolicyEntry { neighbors, attributes });
    }
    entries
}

/// Returns the valid communities of a field, and adds the invalid ones to `problems`.
pub(super) fn parse_communities(texts: Option<&[String]>, field: &str, problems: &mut Vec<String>) -> Vec<Community> {
    let mut communities = Vec::new();
    for text in texts.into_iter().flatten() {
        match parse_community(text) {
            Some(community) => communities.push(community),
            None => problems.push(format!(
                "{field}: {text:?} is not a community: write \"64512:100\" (numbers up to 65535), \"64512:1:100\" for \
                 a large one, or a name such as no-export"
            )),
        }
    }
    communities
}

fn has_addresses_outside(object: &ServiceGroup) -> bool {
    object
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten()
        .any(|condition| condition.type_ == OUT_OF_RANGE_CONDITION && condition.status == "True")
}

/// Removes the prefixes that are already covered by `covered` or by an earlier policy, and adds the remaining ones to
/// `covered`.
fn drop_covered(
    policies: impl IntoIterator<Item = GroupRoutePolicy>,
    covered: &mut BTreeSet<RoutedPrefixes>,
) -> Vec<GroupRoutePolicy> {
    let remaining = policies.into_iter().filter_map(|mut policy| {
        policy.prefixes.retain(|prefixes| !is_covered(*prefixes, covered));
        covered.extend(&policy.prefixes);
        (!policy.prefixes.is_empty()).then_some(policy)
    });
    remaining.collect()
}

/// Whether a single element of `set` covers all of the given prefixes.
fn is_covered(RoutedPrefixes { length, net }: RoutedPrefixes, set: &BTreeSet<RoutedPrefixes>) -> bool {
    std::iter::successors(Some(net), IpNet::supernet).any(|net| set.contains(&RoutedPrefixes { length, net }))
}

/// The well-known communities (RFC 1997, 3765, 7999 and 8326). Each has a name, and the value N in `65535:N`.
const WELL_KNOWN_COMMUNITIES: [(&str, u16); 6] = [
    ("no-export", 65281),
    ("no-advertise", 65282),
    ("no-export-subconfed", 65283),
    ("no-peer", 65284),
    ("graceful-shutdown", 0),
    ("blackhole", 666),
];

/// A standard BGP community (RFC 1997), or a large community (RFC 8092).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Community {
    Standard(u16, u16),
    Large(u32, u32, u32),
}

fn parse_community(text: &str) -> Option<Community> {
    if let Some((_, value)) = WELL_KNOWN_COMMUNITIES.iter().find(|(name, _)| *name == text) {
        return Some(Community::Standard(u16::MAX, *value));
    }
    match text.split(':').collect::<Vec<_>>()[..] {
        [a, b] => Some(Community::Standard(a.parse().ok()?, b.parse().ok()?)),
        [a, b, c] => Some(Community::Large(a.parse().ok()?, b.parse().ok()?, c.parse().ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Builds a remote ServiceGroup in 10.200.0.0/24 that is only advertised to `neighbors`. If that is `null`, the
    /// group has no `routes`.
    fn group(name: &str, pool: &str, aggregation: &str, neighbors: &Value) -> ServiceGroup {
        let routes = (!neighbors.is_null()).then(|| json!([{"neighbors": neighbors}]));
        let pool = json!({"subnet": "10.200.0.0/24", "pool": pool, "aggregation": aggregation});
        let spec = json!({"remote": {"v4pool": pool}, "routes": routes});
        let object =
            json!({"apiVersion": "purelb.io/v2", "kind": "ServiceGroup", "metadata": {"name": name}, "spec": spec});
        serde_json::from_value(object).unwrap()
    }

    /// Returns the table of a node that has seen each of these sets of ServiceGroups in turn.
    fn table_after(history: &[&[&ServiceGroup]]) -> RoutePolicyTable {
        let empty = RoutePolicyTable::default();
        history.iter().fold(empty, |table, groups| table.with_groups(groups).0)
    }

    /// Returns which of the neighbors `tor` and `backup` receive a route.
    fn recipients(table: &RoutePolicyTable, route: &str) -> String {
        recipients_of(&table.daemon_policies(&[]), route)
    }

    fn recipients_of(policies: &DaemonPolicies, route: &str) -> String {
        let route: IpNet = route.parse().unwrap();
        let matches =
            |prefixes: &RoutedPrefixes| prefixes.length == route.prefix_len() && prefixes.net.contains(&route);
        let recipients = ["tor", "backup"].into_iter().filter(|neighbor| {
            let filter = policies.export_filter(&[(*neighbor).to_owned()].into(), Family::V4);
            let rule = filter.rules.iter().find(|rule| rule.prefixes.iter().any(matches));
            rule.map_or(filter.accepts_others, |rule| rule.attributes.is_some())
        });
        recipients.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn routes_stored_by_every_release_still_apply() {
        let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/../../e2e/released/stored");
        let releases = std::fs::read_dir(stored).unwrap();
        let files = releases.map(|release| release.unwrap().path().join("routes.json"));
        let files: Vec<_> = files.filter(|file| file.exists()).collect();
        assert!(files.len() >= 3, "{files:?}");

        for file in files {
            let stored: RoutePolicyTable = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
            let (table, _) = stored.with_groups(&[]);
            assert_eq!(recipients(&table, "10.200.0.1/32"), "tor", "{file:?}");
            assert_eq!(recipients(&table, "10.200.0.17/32"), "backup", "{file:?}");

            let entries = table.pools.iter().flat_map(|pool| pool.entries.iter().flatten());
            let attributes: Vec<_> = entries.map(|entry| &entry.attributes).collect();
            let [routed, deleted] = attributes[..] else {
                panic!("{file:?}: {attributes:?}")
            };
            let communities = [Community::Standard(64512, 200), Community::Large(64512, 1, 2)];
            assert_eq!(routed.communities, communities, "{file:?}");
            assert_eq!((routed.med, routed.prepend), (Some(5), 2), "{file:?}");
            assert_eq!(deleted.local_preference, Some(50), "{file:?}");
        }
    }

    #[test]
    fn new_node_applies_the_recorded_routes_of_a_deleted_group() {
        let mut recorded = RecordedRoutes::default();
        for ip in ["10.200.0.1", "10.200.0.2", "10.200.0.3"] {
            let condition = |type_, message: &str| {
                let time = "2026-01-01T00:00:00Z";
                json!({"type": type_, "status": "True", "reason": "Remote", "message": message, "lastTransitionTime": time})
            };
            let conditions = [
                condition(crds::record::GRANTED, &format!("{ip} from inner")),
                condition(
                    crds::restrictions::CONDITION,
                    r#"{"inner":{"routes":[{"neighbors":["tor"]}]}}"#,
                ),
            ];
            recorded.add_service(&serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap());
        }
        let successor = group("successor", "10.200.0.3/32", "/32", &Value::Null);
        let recreated = group("inner", "10.200.0.0/28", "/32", &json!(["backup"]));

        let everyone = recipients(&RoutePolicyTable::default(), "10.200.0.1/32");
        for (groups, expected) in [
            (&[][..], ["tor", "tor", &everyone]),
            (&[&successor], ["tor", &everyone, &everyone]),
            (&[&recreated], ["backup"; 3]),
        ] {
            let table = table_after(&[groups]).with_records(&recorded, groups);
            for table in [table.with_groups(groups).0, table] {
                let routes = ["10.200.0.1/32", "10.200.0.3/32", "10.200.0.4/32"];
                assert_eq!(routes.map(|route| recipients(&table, route)), expected);
            }
        }
    }

    #[test]
    fn policy_outlives_its_pool_and_group() {
        for aggregation in ["/32", "/28"] {
            let inner = group("inner", "10.200.0.0/28", aggregation, &json!(["backup"]));
            let moved = group("inner", "10.200.0.16/28", aggregation, &json!(["backup"]));
            let invalid = group("inner", "10.9.0.0/28", aggregation, &json!(["backup"]));

            for later in [&[&inner][..], &[&moved], &[&invalid], &[]] {
                let table = table_after(&[&[&inner], later, later]);
                assert_eq!(table, table_after(&[&[&inner], later]), "the table is stable");
                assert_eq!(recipients(&table, "10.200.0.1/32"), "backup");
                assert_eq!(recipients(&table, &format!("10.200.0.0{aggregation}")), "backup");
                assert_eq!(recipients(&table, "10.200.0.99/32"), "tor backup");
            }
        }
    }

    #[test]
    fn former_pool_follows_its_group_and_yields_to_present_pool() {
        let inner = group("inner", "10.200.0.0/28", "/32", &json!(["backup"]));
        let edited = group("inner", "10.200.0.16/28", "/32", &json!(["tor"]));
        assert_eq!(
            recipients(&table_after(&[&[&inner], &[&edited]]), "10.200.0.1/32"),
            "tor"
        );

        let public = group("public", "10.200.0.0/30", "/32", &Value::Null);
        let table = table_after(&[&[&inner], &[&public]]);
        assert_eq!(recipients(&table, "10.200.0.1/32"), "tor backup");
        assert_eq!(recipients(&table, "10.200.0.9/32"), "backup");
        assert_eq!(
            table_after(&[&[&public], &[]]).daemon_policies(&[]),
            DaemonPolicies::default()
        );
    }

    #[test]
    fn new_node_applies_moved_pool_policy_to_unknown_addresses() {
        let inner = group("inner", "10.200.0.0/28", "/32", &json!(["backup"]));
        let public = group("public", "10.200.0.32/28", "/32", &Value::Null);
        let mut moved = group("inner", "10.200.0.16/28", "/32", &json!(["backup"]));
        let condition = json!({
            "type": OUT_OF_RANGE_CONDITION, "status": "True", "reason": "", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        moved.status = serde_json::from_value(json!({"conditions": [condition]})).unwrap();

        let new_node = table_after(&[&[&moved, &public]]);
        assert_eq!(recipients(&new_node, "10.200.0.1/32"), "backup");
        assert_eq!(recipients(&new_node, "10.200.0.33/32"), "tor backup");

        let old_node = table_after(&[&[&inner], &[&moved]]);
        assert_eq!(recipients(&old_node, "10.200.0.99/32"), "tor backup");
    }

    #[test]
    fn conflict_keeps_known_policies_and_adds_new_ones() {
        let one = group("one", "10.200.0.1", "/28", &json!(["tor"]));
        let conflicting = group("another", "10.200.0.2", "/28", &json!(["backup"]));
        let new = group("new", "10.200.0.99", "/32", &json!(["backup"]));

        let table = table_after(&[&[&one], &[&conflicting, &new, &one]]);
        assert_eq!(recipients(&table, "10.200.0.0/28"), "tor");
        assert_eq!(recipients(&table, "10.200.0.99/32"), "backup");
    }

    #[test]
    fn aggregate_that_precedes_its_policy_reaches_no_excluded_neighbor() {
        let deleted = group("public", "10.200.0.128/25", "/24", &Value::Null);
        for old in ["/32", "/30", "/28", "/24"] {
            let inner = group("inner", "10.200.0.0/28", old, &json!(["backup"]));
            let table = table_after(&[&[&deleted], &[&inner]]);

            for new in 8..=32 {
                let address: IpNet = format!("10.200.0.5/{new}").parse().unwrap();
                for seen in [&[][..], &[address]] {
                    let found = recipients_of(&table.daemon_policies(seen), &address.trunc().to_string());
                    assert_eq!(found, "backup", "from {old} to /{new}");
                }
            }
        }
    }

    #[test]
    fn aggregates_without_routes_reach_all_neighbors() {
        let inner = group("inner", "10.200.0.0/28", "/32", &json!(["backup"]));
        let apart = group("apart", "10.200.0.16/28", "/28", &Value::Null);
        let around = group("around", "10.200.0.32/28", "/24", &Value::Null);
        let table = table_after(&[&[&inner, &apart, &around]]);
        assert_eq!(recipients(&table, "10.200.0.16/28"), "tor backup");

        // The last two addresses aren't in any pool, like addresses from NetBox.
        for address in ["10.200.0.33/24", "10.200.9.1/16", "10.9.0.1/24"] {
            let address: IpNet = address.parse().unwrap();
            let policies = table.daemon_policies(&[address]);
            assert_eq!(recipients_of(&policies, &address.trunc().to_string()), "tor backup");
            assert_eq!(recipients_of(&policies, "10.200.0.1/32"), "backup");
        }
    }
}
