//! The status of ServiceGroups: usage, problems and conditions.

use std::collections::BTreeSet;

use crds::event::{MAX_MESSAGE_BYTES, truncate};
use crds::record::updated_condition;
use crds::servicegroup::{DetectedSubnets, Group, Source};
use crds::{Announce, Family, ServiceGroup, ServiceGroupStatus};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;

use super::readiness::ObjectReadiness;
use crate::allocation::addresses::ipam_query::provider_name;
use crate::allocation::groups::validation::GroupValidity;
use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts;
use crate::diagnosis::groups::{is_on_link, no_subnet_message};

/// Condition type that is set while a group's ranges include addresses that are never assigned.
pub const EXCLUDED_CONDITION: &str = "AddressesLeftOut";
/// Condition type that is set while foreign hosts use more of a group's addresses than can be quarantined.
pub const FOREIGN_HOSTS_CONDITION: &str = "ForeignHosts";

/// Condition type that is set while Services keep addresses outside their group's ranges.
pub const OUT_OF_RANGE_CONDITION: &str = "AddressesOutside";

/// Condition type that is set while a remote group overlaps a node subnet.
pub const REMOTE_IN_SUBNET: &str = "RemoteInSubnet";

/// Condition type that is set while Services use a group's routed addresses, but no agent has found a routing daemon.
pub const NO_ROUTING_DAEMON: &str = "NoRoutingDaemon";

/// Condition type that is set while a group's `nodeSelector` matches no node.
pub const NO_NODE_SELECTED: &str = "NoNodeSelected";

/// Condition type that is set while a reservation is invalid, or another Service has its address.
pub const RESERVATIONS_UNMET: &str = "ReservationsUnmet";

/// The maximum number of selected namespaces in `status.boundNamespaces`. Every agent receives each status update.
pub const MAX_SELECTED_IN_STATUS: usize = 1024;

const NO_NAMESPACES_MESSAGE: &str = "the allocator cannot list Namespaces for its namespaceSelector, so new Services \
    in all namespaces wait. Allow the ClusterRole purelb:allocator to get, list and watch namespaces";

/// Inputs for a group's status that don't come from the ledger. Each message is set only while its problem exists.
#[derive(Clone, Debug, Default)]
pub struct GroupWarnings {
    /// Hosts outside the cluster use more of the group's addresses than can be quarantined.
    pub foreign_hosts: Option<String>,
    /// Services keep addresses outside the group's ranges.
    pub out_of_range: Option<String>,
    /// The group's addresses are routed, but no agent has found a routing daemon.
    pub no_routing_daemon: Option<String>,
    /// The group is remote, but overlaps a node subnet.
    pub remote_in_subnet: Option<String>,
    /// The group's `nodeSelector` matches no node.
    pub no_node_selected: Option<String>,
    /// Another group advertises the same route with different BGP attributes.
    pub route_conflict: Option<String>,
    /// The subnets and IPv6 prefixes detected on nodes, for pools that don't specify them.
    pub detected: Option<DetectedSubnets>,
    /// The group has pools that specify only IPv6 host parts, but no prefix has been detected to complete them.
    pub no_prefix: Option<String>,
    /// A field in the group's spec cannot be parsed.
    pub unreadable: Option<String>,
    /// The group is local, but one of its ranges is outside the subnets of all selected nodes.
    pub no_subnet: Option<String>,
    /// None of the group's nodes has an agent that can announce addresses.
    pub lacks_agents: bool,
    /// The installation is new, and some agents have not reported yet.
    pub awaits_agents: bool,
    /// The group has a `namespaceSelector`, but the Namespaces haven't been listed.
    pub lacks_namespaces: bool,
}

/// Returns a warning if a local group has a range that is outside all of its nodes' `subnets`.
pub fn no_subnet_warning(group: &Group, subnets: &BTreeSet<IpNet>) -> Option<String> {
    let pool = group
        .pools()
        .iter()
        .filter(|_| group.announce == Announce::Local)
        .find(|pool| !is_on_link(pool, subnets.iter().copied()))?;
    let node_subnets = message_parts::join_subnets(subnets, pool.range.family());
    Some(no_subnet_message(group, &pool.text, pool.subnet.trunc(), &node_subnets))
}

/// The first problem that keeps a group from working, as a condition reason and message.
fn find_fault(validity: &GroupValidity, namespace: &str, warnings: &GroupWarnings) -> Option<(&'static str, String)> {
    let rejection = match validity {
        GroupValidity::Overlaps { .. } => "Overlaps",
        GroupValidity::OutOfScope { .. } => "WrongNamespace",
        GroupValidity::Valid(_) | GroupValidity::Invalid(_) => "Invalid",
    };
    let no_namespaces = warnings.lacks_namespaces.then(|| NO_NAMESPACES_MESSAGE.to_owned());
    let faults = [
        ("Invalid", &warnings.unreadable),
        (rejection, &validity.problem(namespace)),
        ("NamespacesUnreadable", &no_namespaces),
        ("RouteConflict", &warnings.route_conflict),
        ("NoPrefix", &warnings.no_prefix),
        (NO_NODE_SELECTED, &warnings.no_node_selected),
        ("NoSubnet", &warnings.no_subnet),
    ];
    faults
        .into_iter()
        .find_map(|(reason, message)| Some((reason, truncate(message.as_ref()?, MAX_MESSAGE_BYTES))))
}

/// Lists the addresses in a group's ranges that are never assigned, and why. `None` if there are none.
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

/// Lists the reservations of a group that are invalid or blocked. `None` if there are none.
pub fn unmet_reservations_message(name: &str, ledger: &Ledger) -> Option<String> {
    let reservations = ledger.reservations();
    let blocked = reservations.in_group(ledger.group(name)?).filter_map(|(ip, listed)| {
        let (owner, later) = listed.split_first()?;
        let holds = |service| ledger.addresses_of(service).contains(&ip);
        if holds(owner) || ledger.holder_count(ip) == 0 {
            if let Some(reason) = ledger.reserved().reason_to_refuse(ip, owner).filter(|_| !holds(owner)) {
                return Some(format!("{ip} is reserved for {owner}, but it {reason}"));
            }
            let mut entries = reservations.addresses_of(owner).iter().filter(|_| !holds(owner));
            if let Some(used) = entries.find(|it| it.group != name && it.ip.is_ipv4() == ip.is_ipv4())
                && ledger.addresses_of(owner).contains(&used.ip)
            {
                return Some(format!(
                    "{ip} is reserved for {owner}, which uses its reservation in {}",
                    used.group
                ));
            }
            let other = later.iter().find(|other| !holds(other))?;
            return Some(format!(
                "{ip} is reserved twice, so {other} can only share it with {owner}"
            ));
        }

        let holder = ledger.services_holding(ip).find(|holder| !listed.contains(holder))?;
        Some(format!(
            "{ip} is reserved for {owner}, but {holder} has it and keeps it"
        ))
    });

    let problems = reservations.faults(name).iter().cloned().chain(blocked);
    let problems: Vec<String> = problems.take(message_parts::MAX_LISTED + 1).collect();
    (!problems.is_empty()).then(|| message_parts::join_limited(&problems, "; "))
}

/// Says in which IP families a group's own pools have no free address. `None` if it has some in each.
fn full_group_message(name: &str, group: &Group, ledger: &Ledger) -> Option<String> {
    let has_family = |family: &Family| group.pools().iter().any(|pool| pool.range.family() == *family);
    let families = [Family::V4, Family::V6].into_iter().filter(has_family);
    let full = message_parts::join_all(families.filter(|family| ledger.usage(name, *family).free == 0), " or ");
    (!full.is_empty()).then(|| format!("full: no {full} address is free"))
}

/// Builds a group's status. An invalid group reports no usage. Unchanged conditions keep their transition time from the
/// `current` status.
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
        // A `purelb.io/v1` group is routed if it is outside all node subnets. If no routing daemon was found, warn but
        // stay ready, because agents can't detect every daemon.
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
            // Keep the detected prefixes, so that renumbering resumes once the group is fixed.
            detected: current.and_then(|current| current.detected.clone()),
            ..ServiceGroupStatus::default()
        };
    };

    let excluded = excluded_addresses_message(name, ledger);
    let reservations = unmet_reservations_message(name, ledger);
    let messages = [
        (RESERVATIONS_UNMET, "InvalidOrInUse", reservations.clone()),
        (EXCLUDED_CONDITION, "NotForServices", excluded),
        (FOREIGN_HOSTS_CONDITION, "BudgetSpent", warnings.foreign_hosts),
        (OUT_OF_RANGE_CONDITION, "GroupEdited", warnings.out_of_range),
        (NO_ROUTING_DAEMON, "NoneKnown", warnings.no_routing_daemon),
        (REMOTE_IN_SUBNET, "NodesHaveIt", warnings.remote_in_subnet),
        (NO_NODE_SELECTED, "NoSuchLabels", warnings.no_node_selected),
    ];
    let conditions: Vec<Condition> = messages
        .into_iter()
        .filter_map(|(type_, reason, text)| {
            Some(updated_condition(
                old.unwrap_or_default(),
                type_,
                true,
                reason,
                text?,
                now,
            ))
        })
        .chain([ready])
        .collect();
    // For an external group, report only an unreadable spec. The kubectl plugin takes any problem to mean that the
    // group assigns no addresses.
    let problem = if group.is_external() {
        warnings.unreadable
    } else {
        problem
            .or(reservations)
            .or_else(|| full_group_message(name, group, ledger))
    };

    let [v4, v6] = [Family::V4, Family::V6].map(|family| ledger.usage(name, family));
    let to_i64 = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    let ipam = match &group.source {
        Source::Pools(_) => "Cluster",
        source => provider_name(source),
    };

    let stats = ledger.offers().stats(name).filter(|_| group.is_external());
    let [has_v4, has_v6] = match stats.and_then(|stats| stats.size) {
        Some(size) => size.map(|size| size > 0),
        None => [Family::V4, Family::V6].map(|family| group.pools().iter().any(|pool| pool.range.family() == family)),
    };
    let ranges = match stats {
        Some(stats) => stats.ranges.clone(),
        None => group.pools().iter().map(|pool| pool.text.clone()).collect(),
    };

    let selected = ledger
        .namespace_rules()
        .bindings()
        .selected_by(name)
        .take(MAX_SELECTED_IN_STATUS);
    let bound: BTreeSet<&String> = group.serves.namespaces.iter().chain(selected).collect();

    ServiceGroupStatus {
        bound_namespaces: (!bound.is_empty()).then(|| bound.into_iter().cloned().collect()),
        announce: Some(group.announce.as_str().to_owned()),
        ipam: Some(ipam.to_owned()),
        addresses: Some(ranges),
        allocated_ipv4: to_i64(v4.used),
        allocated_ipv6: to_i64(v6.used),
        available_ipv4: has_v4.then(|| to_i64(v4.free)),
        available_ipv6: has_v6.then(|| to_i64(v6.free)),
        detected: warnings.detected,
        problem: problem.map(|problem| truncate(&problem, MAX_MESSAGE_BYTES)),
        observed_generation,
        conditions: Some(conditions),
    }
}
