//! The status of ServiceGroups: usage, problems and conditions.

use std::collections::BTreeSet;

use crds::event::{LONGEST, cut};
use crds::record::replacing;
use crds::servicegroup::{Detected, Group, Source};
use crds::{Announce, Family, ServiceGroup, ServiceGroupStatus};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;

use crate::allocation::group_validation::GroupValidity;
use crate::allocation::ipam_query::provider_name;
use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts;
use crate::allocation::readiness::ObjectReadiness;

/// Type of the condition while some addresses of a group are never assigned.
pub const EXCLUDED_CONDITION: &str = "AddressesLeftOut";
/// Type of the condition while foreign hosts have more of a group's addresses than can be quarantined.
pub const FOREIGN_HOSTS_CONDITION: &str = "ForeignHosts";

/// Type of the condition while Services keep addresses outside of a group's ranges.
pub const OUT_OF_RANGE_CONDITION: &str = "AddressesOutside";

/// Type of the condition while a remote group has addresses of the nodes' own subnets.
pub const REMOTE_IN_SUBNET: &str = "RemoteInSubnet";

/// Type of the condition while a group has Services on routed addresses, and no agent has found a routing daemon.
pub const NO_ROUTING_DAEMON: &str = "NoRoutingDaemon";

/// Type of the condition while the `nodeSelector` of a group selects no node.
pub const NO_NODE_SELECTED: &str = "NoNodeSelected";

/// Facts about a group that the ledger does not have.
#[derive(Clone, Debug, Default)]
pub struct GroupWarnings {
    /// Foreign hosts have addresses that are not quarantined.
    pub foreign_hosts: Option<String>,
    /// Services keep addresses outside of its ranges.
    pub out_of_range: Option<String>,
    /// Its addresses are routed, and no agent has found a routing daemon.
    pub no_routing_daemon: Option<String>,
    /// The group is remote, but nodes have its subnet.
    pub remote_in_subnet: Option<String>,
    /// Its selector selects no node.
    pub no_node_selected: Option<String>,
    /// Another group announces the same route with other attributes.
    pub route_conflict: Option<String>,
    /// Subnets of the nodes, for its pools that name none.
    pub detected: Option<Detected>,
    /// Its pools of host parts have no prefix.
    pub no_prefix: Option<String>,
    /// A field of its spec cannot be read.
    pub unreadable: Option<String>,
    /// It is local, and none of its nodes has the subnet of a range.
    pub no_subnet: Option<String>,
    /// None of its nodes has an agent that announces addresses.
    pub lacks_agents: bool,
    /// The installation is new, and some agents have not reported yet.
    pub awaits_agents: bool,
}

/// A warning if a range of a local group is in none of the `subnets` of its nodes.
pub fn no_subnet_warning(group: &Group, subnets: &BTreeSet<IpNet>) -> Option<String> {
    let pool = group
        .pools()
        .iter()
        .filter(|_| group.announce == Announce::Local)
        .find(|pool| !subnets.iter().any(|net| pool.range.is_inside(*net)))?;
    let range = &pool.text;
    if let Some(interface) = &group.interface {
        return Some(format!(
            "no node announces {range}: none has an interface \"{interface}\" that is up. Correct \
             spec.local.interface, or create the interface on the nodes"
        ));
    }

    let listed = match Vec::from_iter(subnets).as_slice() {
        [] => "none".to_owned(),
        subnets => message_parts::join_limited(subnets, ", "),
    };
    Some(format!(
        "no node announces {range}: it is not in any node's subnet (they have {listed}). Correct the range, set \
         spec.local.interface, or make the group remote"
    ))
}

/// The first reason why a group does not work, with its message.
fn find_fault(validity: &GroupValidity, namespace: &str, warnings: &GroupWarnings) -> Option<(&'static str, String)> {
    let rejection = match validity {
        GroupValidity::Overlaps { .. } => "Overlaps",
        GroupValidity::OutOfScope { .. } => "WrongNamespace",
        GroupValidity::Valid(_) | GroupValidity::Invalid(_) => "Invalid",
    };
    let faults = [
        ("Invalid", &warnings.unreadable),
        (rejection, &validity.problem(namespace)),
        ("RouteConflict", &warnings.route_conflict),
        ("NoPrefix", &warnings.no_prefix),
        (NO_NODE_SELECTED, &warnings.no_node_selected),
        ("NoSubnet", &warnings.no_subnet),
    ];
    faults
        .into_iter()
        .find_map(|(reason, message)| Some((reason, cut(message.as_ref()?, LONGEST))))
}

/// Addresses of a group that are never assigned, with the reason; `None` if there are none.
pub fn excluded_addresses_message(name: &str, ledger: &Ledger) -> Option<String> {
    let reasons = ledger.excluded_ranges(name).map(|(range, reason)| {
        if range.first() == range.last() {
            format!("{} {reason}", range.first())
        } else {
            format!("{range} {reason}")
        }
    });
    let reasons: Vec<String> = reasons.take(message_parts::MAX_LISTED + 1).collect();

    if reasons.is_empty() {
        return None;
    }

    let held = ledger.held_reserved_addresses(name, message_parts::MAX_LISTED + 1);
    let held_note = match (held.len(), message_parts::join_limited(&held, ", ")) {
        (0, _) => String::new(),
        (1, held) => format!(". The Service that has {held} already keeps it"),
        (_, held) => format!(". Services that already have one of these keep it: {held}"),
    };
    let listed = message_parts::join_limited(&reasons, "; ");
    Some(format!(
        "these addresses in its ranges are never assigned: {listed}{held_note}"
    ))
}

/// The status of a group. An invalid group has no usage. `current` is its status so far: unchanged conditions
/// keep their time.
pub fn build_status(
    validity: &GroupValidity,
    object: &ServiceGroup,
    ledger: &Ledger,
    warnings: GroupWarnings,
    current: Option<&ServiceGroupStatus>,
    now: Timestamp,
) -> ServiceGroupStatus {
    let name = object.metadata.name.as_deref().unwrap_or_default();
    let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
    let observed_generation = object.metadata.generation;
    let old = current.and_then(|current| current.conditions.as_deref());

    let is_auto = matches!(validity, GroupValidity::Valid(group) if group.announce == Announce::Auto);
    let (mut readiness, problem) = match find_fault(validity, namespace, &warnings) {
        Some((reason, message)) => (ObjectReadiness::NotReady(reason, message.clone()), Some(message)),
        None if warnings.lacks_agents => (ObjectReadiness::without_agents(), None),
        // A group of v1 in the wrong subnet is routed. It stays ready: a daemon may run that agents cannot query.
        None if is_auto => (ObjectReadiness::Ready, warnings.no_routing_daemon.clone()),
        None => (ObjectReadiness::Ready, None),
    };
    if warnings.awaits_agents {
        readiness = readiness.until_agents_report(old);
    }
    let ready = readiness.to_condition(observed_generation, old, now);

    let GroupValidity::Valid(group) = validity else {
        return ServiceGroupStatus {
            problem,
            observed_generation,
            conditions: Some(vec![ready]),
            // Services follow the prefix again when the group is corrected.
            detected: current.and_then(|current| current.detected.clone()),
            ..ServiceGroupStatus::default()
        };
    };

    let excluded = excluded_addresses_message(name, ledger);
    let messages = [
        (EXCLUDED_CONDITION, "NotForServices", excluded),
        (FOREIGN_HOSTS_CONDITION, "BudgetSpent", warnings.foreign_hosts),
        (OUT_OF_RANGE_CONDITION, "GroupEdited", warnings.out_of_range),
        (NO_ROUTING_DAEMON, "NoneKnown", warnings.no_routing_daemon),
        (REMOTE_IN_SUBNET, "NodesHaveIt", warnings.remote_in_subnet),
        (NO_NODE_SELECTED, "NoSuchLabels", warnings.no_node_selected),
    ];
    let conditions: Vec<Condition> = messages
        .into_iter()
        .filter_map(|(type_, reason, text)| Some(replacing(old.unwrap_or_default(), type_, true, reason, text?, now)))
        .chain([ready])
        .collect();
    // The plugin takes any problem of a group with a provider to mean that it assigns no addresses.
    let problem = if group.is_elsewhere() {
        warnings.unreadable
    } else {
        problem
    };

    let [v4, v6] = [Family::V4, Family::V6].map(|family| ledger.usage(name, family));
    let to_i64 = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    let ipam = match &group.source {
        Source::Pools(_) => "Cluster",
        source => provider_name(source),
    };

    let stats = ledger.offers().stats(name).filter(|_| group.is_elsewhere());
    let [has_v4, has_v6] = match stats.and_then(|stats| stats.size) {
        Some(size) => size.map(|size| size > 0),
        None => [Family::V4, Family::V6].map(|family| group.pools().iter().any(|pool| pool.range.family() == family)),
    };
    let ranges = match stats {
        Some(stats) => stats.ranges.clone(),
        None => group.pools().iter().map(|pool| pool.text.clone()).collect(),
    };

    ServiceGroupStatus {
        bound_namespaces: Some(group.serves.namespaces.iter().cloned().collect())
            .filter(|bound: &Vec<_>| !bound.is_empty()),
        announce: Some(group.announce.word().to_owned()),
        ipam: Some(ipam.to_owned()),
        addresses: Some(ranges),
        allocated_ipv4: to_i64(v4.used),
        allocated_ipv6: to_i64(v6.used),
        available_ipv4: has_v4.then(|| to_i64(v4.free)),
        available_ipv6: has_v6.then(|| to_i64(v6.free)),
        detected: warnings.detected,
        problem: problem.map(|problem| cut(&problem, LONGEST)),
        observed_generation,
        conditions: Some(conditions),
    }
}
