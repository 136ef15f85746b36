//! Findings about ServiceGroups: whether they can assign addresses, and whether nodes can announce them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::lbnode::AnnouncedAddress;
use crds::servicegroup::Group;
use crds::{Announce, Family, Pool, ServiceKey};
use decisions::allocation::addresses::reserved::ReservedReason;
use decisions::allocation::groups::validation::GroupValidity;
use decisions::allocation::report::group_status::{FOREIGN_HOSTS_CONDITION, unmet_reservations_message};
use decisions::diagnosis::groups::{is_on_link, no_daemon_message, no_subnet_message, unmatched_pool_message};
use ipnet::IpNet;
use kube::core::Selector;

use crate::cluster::snapshot::has_name;
use crate::cluster::subject::Subject;
use crate::finding::codes::{
    PLB301, PLB302, PLB303, PLB304, PLB305, PLB306, PLB307, PLB308, PLB309, PLB310, PLB311, PLB312, PLB316, PLB317,
};
use crate::finding::model::Finding;
use crate::output::render::{join_first, pluralize, text_if};
use crate::view::ClusterView;

const MAX_LISTED_ITEMS: usize = 4;

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    if !view.cluster.was_read("servicegroups") {
        return Vec::new();
    }

    let mut findings = Vec::new();
    if view.group_validity.is_empty() {
        let message = format!(
            "there is no ServiceGroup, so no Service gets an address. Create one named default in namespace {}",
            view.cluster.namespace
        );
        findings.push(PLB308.finding(Subject::Software("purelb.io"), message));
    }

    let mut out_of_range = view.out_of_range_vips();
    for ((namespace, name), validity) in &view.group_validity {
        let subject = Subject::group(namespace, name);
        match validity {
            GroupValidity::Valid(group) => {
                findings.extend(check_subnets(view, name, group, &subject));
                findings.extend(
                    group
                        .pools()
                        .iter()
                        .filter_map(|pool| check_reply_path(view, pool, &subject)),
                );
                let pools = group.pools().iter();
                findings.extend(pools.filter_map(|pool| check_vlan_clients(view, pool, &subject)));
                let pools = group.pools().iter();
                findings.extend(pools.filter_map(|pool| check_wide_aggregation(view, group, pool, &subject)));
                let outside = out_of_range.remove(name.as_str()).unwrap_or_default();
                findings.extend(check_ranges(view, name, &outside, &subject));
                findings.extend(check_exhaustion(view, name, group, &subject));
                let unmet = unmet_reservations_message(name, &view.ledger);
                findings.extend(unmet.map(|message| PLB317.finding(&subject, message)));
                findings.extend(check_group_status(view, namespace, name, &subject));
            }
            GroupValidity::OutOfScope { .. } => {}
            GroupValidity::Invalid(_) | GroupValidity::Overlaps { .. } => {
                let fault = validity.problem(namespace).unwrap_or_default();
                findings.push(PLB302.finding(subject, format!("it assigns no addresses: {fault}")));
            }
        }
    }

    findings.extend(check_ignored_groups(view));
    findings.extend(check_namespace_defaults(view));
    findings.extend(check_closed_default(view));
    findings
}

/// Reports a `default` group that only its listed namespaces may use, although it doesn't set `enforceNamespaces`. This
/// happens if another group sets `enforceNamespaces` for one of those namespaces.
fn check_closed_default(view: &ClusterView<'_>) -> Option<Finding> {
    let name = "default";
    let confinement = view.ledger.namespace_rules().closed_by(name)?;
    let all_namespaces = Selector::try_from(crds::selector::all_namespaces_selector()).ok();
    let is_for_all = view.ledger.group(name)?.serves.namespace_selector == all_namespaces;
    (confinement.enforced_by != name && !is_for_all).then(|| {
        let cause = confinement.explain_closure(name);
        let message = format!("new Services in namespaces that it doesn't list get no address from it: {cause}");
        PLB316.finding(Subject::group(&view.cluster.namespace, name), message)
    })
}

/// Finds the ServiceGroups that the allocator ignores.
pub(crate) fn check_ignored_groups(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    let out_of_scope = view
        .group_validity
        .iter()
        .filter(|(_, validity)| matches!(validity, GroupValidity::OutOfScope { .. }));
    out_of_scope.map(|(key, validity)| {
        let subject = Subject::group(&key.0, &key.1);
        PLB305.finding(subject, validity.to_event(key).message)
    })
}

/// Lists the nodes' subnets in an IP family, each with its number of nodes.
fn list_node_subnets(view: &ClusterView<'_>, family: Family) -> String {
    let subnets = view.node_count_by_subnet();
    let in_family = subnets.iter().filter(|(net, _)| Family::of(net.addr()) == family);
    let texts = in_family.map(|(net, nodes)| format!("{net} ({})", pluralize(*nodes, "node")));
    join_first(texts, MAX_LISTED_ITEMS, ", ")
}

/// Finds pools that are in no node's subnet, and that cannot be routed either.
fn check_subnets(view: &ClusterView<'_>, name: &str, group: &Group, subject: &Subject) -> Vec<Finding> {
    // Without a reporting agent, the subnets are unknown. Another finding reports the missing agents.
    if !view.cluster.was_read("lbnodes") || view.active_agents().next().is_none() {
        return Vec::new();
    }

    let mut off_link: Vec<&Pool> = group.pools().iter().collect();
    off_link.retain(|pool| !view.is_pool_on_link(pool) && !is_withheld(view, pool));
    let mut services_by_subnet: BTreeMap<IpNet, BTreeSet<&ServiceKey>> = BTreeMap::new();
    for pool in &off_link {
        let services = services_by_subnet.entry(pool.subnet.trunc()).or_default();
        services.extend(services_in(view, pool));
    }

    if group.announce == Announce::Local {
        let findings = services_by_subnet.into_iter().map(|(subnet, affected)| {
            let addresses = format!("{subnet} ({} now)", pluralize(affected.len(), "Service"));
            let node_subnets = list_node_subnets(view, Family::of(subnet.addr()));
            let fault = no_subnet_message(group, addresses, subnet, &node_subnets);
            PLB301.finding(subject, format!("\"{name}\" is local, and {fault}"))
        });
        return findings.collect();
    }

    let routed = services_by_subnet.values().flatten().collect::<BTreeSet<_>>().len();
    let has_daemon = view.active_agents().any(|(_, agent)| agent.routing_daemon().is_some());
    if routed == 0 || has_daemon || view.cluster.network_plugins.has_calico_peers {
        return Vec::new();
    }

    let fault = if group.announce == Announce::Auto {
        let subnets = join_first(services_by_subnet.keys(), MAX_LISTED_ITEMS, ", ");
        let family = off_link.first().map_or(Family::V4, |pool| pool.range.family());
        unmatched_pool_message(subnets, &list_node_subnets(view, family))
    } else {
        no_daemon_message()
    };
    let message = format!("\"{name}\" has {}, and {fault}", pluralize(routed, "routed Service"));
    vec![PLB306.finding(subject, message)]
}

/// Finds a node that announces a VIP on one interface but has its default route on another, if the VIP's pool has no
/// `gateway`.
fn check_reply_path(view: &ClusterView<'_>, pool: &Pool, subject: &Subject) -> Option<Finding> {
    view.agent_reports().filter(|_| pool.gateway.is_none()).find_map(|(node, status)| {
        let default = match pool.range.family() {
            Family::V4 => status.default_interface_v4.as_ref()?,
            Family::V6 => status.default_interface_v6.as_ref()?,
        };
        let is_in_pool = |held: &AnnouncedAddress| held.ip.parse().is_ok_and(|ip| pool.range.contains(ip));
        let mut others = status.announcing.iter().filter(|entry| entry.interface != *default);
        let entry = others.find(|entry| entry.addresses.iter().any(is_in_pool))?;

        let message = format!(
            "{node} announces addresses of {} on {}, and replies to clients outside that subnet leave by {default}. \
             If a firewall drops them, set gateway in the range to the subnet's router",
            pool.text, entry.interface
        );
        Some(PLB311.finding(subject, message))
    })
}

/// Finds a node that announces a VIP from a pool without a `gateway`, and also has an address in a VLAN whose pool has
/// a `gateway`. That VLAN's hosts reach the VIP through their router, but the node replies to them directly, so a
/// stateful firewall on the router may drop their connections.
fn check_vlan_clients(view: &ClusterView<'_>, pool: &Pool, subject: &Subject) -> Option<Finding> {
    let pools = view.valid_groups().flat_map(|(_, group)| group.pools());
    let vlans: Vec<&Pool> = pools
        .filter(|other| other.gateway.is_some() && other.range.family() == pool.range.family())
        .collect();

    view.agent_reports()
        .filter(|_| pool.gateway.is_none() && !vlans.is_empty())
        .find_map(|(node, status)| {
            let is_in_pool = |held: &AnnouncedAddress| held.ip.parse().is_ok_and(|ip| pool.range.contains(ip));
            let entry = status
                .announcing
                .iter()
                .find(|entry| entry.addresses.iter().any(is_in_pool))?;
            let others = status.interfaces.iter().filter(|other| other.name != entry.interface);
            let subnet = others
                .flat_map(|other| &other.subnets)
                .filter_map(|subnet| subnet.parse::<IpNet>().ok())
                .find(|subnet| vlans.iter().any(|vlan| vlan.range.is_inside(*subnet)))?;

            let message = format!(
                "{node} announces addresses of {} on {}, and replies directly to hosts in {}, bypassing their router, \
             because it has an address there. If these hosts need the Services, set gateway in the range to its \
             subnet's router",
                pool.text,
                entry.interface,
                subnet.trunc()
            );
            Some(PLB311.finding(subject, message))
        })
}

/// Finds a routed pool whose advertised prefix reaches beyond its subnet.
fn check_wide_aggregation(view: &ClusterView<'_>, group: &Group, pool: &Pool, subject: &Subject) -> Option<Finding> {
    let length = pool.routed_prefix();
    if length >= pool.subnet.prefix_len() || group.announce == Announce::Local || view.is_pool_on_link(pool) {
        return None;
    }

    let prefix = IpNet::new(pool.range.first(), length).ok()?.trunc();
    let message = format!(
        "aggregation /{length} advertises {prefix}, which is wider than the pool's subnet {}. Routers may send other \
         networks' traffic to the nodes. Set aggregation to /{} or longer, or widen the subnet",
        pool.subnet.trunc(),
        pool.subnet.prefix_len()
    );
    Some(PLB312.finding(subject, message))
}

fn services_in<'a>(view: &'a ClusterView<'_>, pool: &Pool) -> impl Iterator<Item = &'a ServiceKey> {
    let services = view.services.iter();
    let users = services.filter(|(_, managed)| managed.vips.iter().any(|vip| pool.range.contains(vip.ip)));
    users.map(|(key, _)| key)
}

/// Whether a node has a pool's subnet, but keeps VIPs out of it. PLB221 or PLB222 reports the cause.
fn is_withheld(view: &ClusterView<'_>, pool: &Pool) -> bool {
    is_on_link(
        pool,
        view.active_agents().flat_map(|(_, agent)| agent.withheld_subnets()),
    )
}

/// Finds reserved cluster addresses inside a group's ranges, and assigned addresses that lie outside the ranges.
fn check_ranges(
    view: &ClusterView<'_>,
    name: &str,
    outside: &[(IpAddr, &ServiceKey)],
    subject: &Subject,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let is_assigned = |ip| {
        view.services
            .values()
            .flat_map(|managed| &managed.vips)
            .any(|vip| vip.ip == ip)
    };
    let is_wholly_reserved = |family| {
        let usage = view.ledger.usage(name, family);
        usage.used == 0 && usage.free == 0 && view.ledger.unused_reservations(name, family) == 0
    };
    let reserved = view
        .ledger
        .excluded_ranges(name)
        .filter_map(|(range, reason)| match reason {
            // Don't advise removing an assigned VIP from the range. If a kubelet has taken the VIP as its node IP, it
            // would just take the next one, and PLB222 gives the real fix. If nodes use the VIP as their gateway, that
            // is a problem only if a router has the address too, which PLB431 reports.
            ReservedReason::Node(..) | ReservedReason::Gateway(_) if is_assigned(range.first()) => None,
            ReservedReason::Node(..)
            | ReservedReason::ApiServer
            | ReservedReason::ControlPlaneVip
            | ReservedReason::UnconfirmedControlPlaneVip
            | ReservedReason::Gateway(_)
            | ReservedReason::ClusterIp(_)
            | ReservedReason::ServiceNetwork(_)
            | ReservedReason::PodNetwork(..) => Some(format!("{} {reason}", range.first())),
            _ => is_wholly_reserved(range.family()).then(|| format!("{} {reason}", range.first())),
        });
    let reserved = join_first(reserved, MAX_LISTED_ITEMS, ", ");
    if !reserved.is_empty() {
        let message =
            format!("its ranges contain addresses that are never assigned: {reserved}. Remove them from the ranges");
        findings.push(PLB303.finding(subject, message));
    }

    if !outside.is_empty() {
        let holders = outside.iter().map(|(ip, service)| format!("{ip} {service}"));
        let message = format!(
            "{} outside of its ranges ({}). To assign new ones, run this once, and don't commit the annotation: \
             kubectl annotate service -n NAMESPACE NAME purelb.io/re-evaluate=true",
            match outside.len() {
                1 => "1 Service keeps an address".to_owned(),
                several => format!("{several} Services keep addresses"),
            },
            join_first(holders, MAX_LISTED_ITEMS, ", ")
        );
        findings.push(PLB307.finding(subject, message));
    }
    findings
}

fn check_exhaustion(view: &ClusterView<'_>, name: &str, group: &Group, subject: &Subject) -> Vec<Finding> {
    if group.is_external() {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for family in [Family::V4, Family::V6] {
        let usage = view.ledger.usage(name, family);
        let reserved = view.ledger.unused_reservations(name, family);
        if usage.used + reserved > 0 && usage.free == 0 {
            let message = format!(
                "all {} {family} addresses of \"{name}\" are in use{}, so the next Service will wait. Add a range",
                usage.used + reserved,
                text_if(reserved > 0, " or reserved")
            );
            findings.push(PLB304.finding(subject, message));
        }
    }
    findings
}

/// Reports the problems in a group's status, which only the allocator can detect.
fn check_group_status(view: &ClusterView<'_>, namespace: &str, name: &str, subject: &Subject) -> Vec<Finding> {
    let stored = view
        .cluster
        .groups
        .iter()
        .find(|group| has_name(*group, namespace, name));
    let Some(status) = stored.and_then(|group| group.status.as_ref()) else {
        return Vec::new();
    };
    let group = view.ledger.group(name);

    let mut findings = Vec::new();
    if let Some(problem) = &status.problem
        && group.is_some_and(Group::is_external)
    {
        findings.push(PLB302.finding(subject, format!("it assigns no addresses: {problem}")));
    }

    let no_prefix = group.and_then(|group| group.prefix_problem(status.detected.as_ref()));
    findings.extend(no_prefix.map(|problem| PLB301.finding(subject, problem)));

    let active = status
        .conditions
        .iter()
        .flatten()
        .filter(|condition| condition.type_ == FOREIGN_HOSTS_CONDITION)
        .filter(|condition| condition.status == "True");
    findings.extend(active.map(|condition| PLB309.finding(subject, &condition.message)));
    findings
}

/// Finds namespaces with Services whose default group is ambiguous.
fn check_namespace_defaults(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    let namespaces: BTreeSet<&str> = view.services.keys().map(|key| key.namespace.as_str()).collect();
    let rules = view.ledger.namespace_rules();
    namespaces.into_iter().filter_map(move |namespace| {
        let ambiguous = rules.candidate_groups(namespace, &BTreeMap::new()).ok()?.ambiguity?;
        let message = format!("{ambiguous}. Until then Services that name no group use \"default\"");
        Some(PLB310.finding(Subject::object("Namespace", namespace), message))
    })
}
