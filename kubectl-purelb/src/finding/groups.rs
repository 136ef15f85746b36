//! Findings about ServiceGroups: whether they can assign addresses, and whether nodes can announce them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::servicegroup::Group;
use crds::{Announce, Family, Pool};
use decisions::allocation::group_status::FOREIGN_HOSTS;
use decisions::allocation::groups::GroupValidity;
use decisions::allocation::reserved::ReservedReason;
use ipnet::IpNet;

use super::{Finding, PLB301, PLB302, PLB303, PLB304, PLB305, PLB306, PLB307, PLB308, PLB309, PLB310};
use crate::render::{join_first, pluralize};
use crate::view::{ClusterView, NodeAgent};

const MAX_LISTED_ITEMS: usize = 4;

pub(super) fn collect(view: &ClusterView<'_>) -> Vec<Finding> {
    if !view.cluster.was_read("servicegroups") {
        return Vec::new();
    }

    let mut findings = Vec::new();
    if view.group_validity.is_empty() {
        let message = format!(
            "there is no ServiceGroup, so no Service gets an address. Create one with the name default in namespace {}",
            view.cluster.namespace
        );
        findings.push(Finding::new(&PLB308, "purelb.io", message));
    }

    for ((namespace, name), validity) in &view.group_validity {
        let object = format!("ServiceGroup {namespace}/{name}");
        match validity {
            GroupValidity::Valid(group) => {
                findings.extend(check_subnets(view, name, group, &object));
                findings.extend(check_ranges(view, name, &object));
                findings.extend(check_exhaustion(view, name, group, &object));
                findings.extend(check_status(view, namespace, name, &object));
            }
            GroupValidity::OutOfScope { .. } => {}
            GroupValidity::Invalid(_) | GroupValidity::Overlaps { .. } => {
                let fault = validity.problem(namespace).unwrap_or_default();
                findings.push(Finding::new(
                    &PLB302,
                    object,
                    format!("it assigns no addresses: {fault}"),
                ));
            }
        }
    }

    findings.extend(check_out_of_scope(view));
    findings.extend(check_namespace_defaults(view));
    findings
}

/// `ServiceGroup`s that the allocator does not read.
pub(super) fn check_out_of_scope(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    let groups = view.group_validity.iter();
    let out_of_scope = groups.filter(|(_, validity)| matches!(validity, GroupValidity::OutOfScope { .. }));
    out_of_scope.map(|(key, validity)| {
        let object = format!("ServiceGroup {}/{}", key.0, key.1);
        Finding::new(&PLB305, object, validity.to_event(key).message)
    })
}

/// Whether a node could announce all of a pool on an interface of its own.
pub(crate) fn is_pool_on_link(view: &ClusterView<'_>, pool: &Pool) -> bool {
    let active = view.agents.values().filter(|agent| agent.can_announce());
    let mut nets = active.flat_map(|agent| agent.subnets());
    nets.any(|(_, net)| net.contains(&pool.range.first()) && net.contains(&pool.range.last()))
}

/// Subnets of the nodes, as part of a sentence.
pub(crate) fn describe_node_subnets(view: &ClusterView<'_>, family: Family) -> String {
    let subnets = view.node_count_by_subnet();
    let in_family = subnets.iter().filter(|(net, _)| Family::of(net.addr()) == family);
    let texts: Vec<String> = in_family
        .map(|(net, nodes)| format!("{net} ({})", pluralize(*nodes, "node")))
        .collect();
    if texts.is_empty() {
        format!("no node that announces addresses has an {family} subnet")
    } else {
        format!("the nodes have {}", join_first(texts, MAX_LISTED_ITEMS, ", "))
    }
}

fn check_subnets(view: &ClusterView<'_>, name: &str, group: &Group, object: &str) -> Vec<Finding> {
    // Without a reporting agent the subnets are unknown, which another finding reports.
    if !view.cluster.was_read("lbnodes") || !view.agents.values().any(NodeAgent::can_announce) {
        return Vec::new();
    }

    let off_link: Vec<&Pool> = group
        .pools()
        .iter()
        .filter(|pool| !is_pool_on_link(view, pool))
        .collect();
    let service_count = |pool: &Pool| {
        let in_use = view.services_by_address();
        let in_use = in_use.range(pool.range.first()..=pool.range.last());
        in_use.map(|(_, services)| services.len()).sum::<usize>()
    };

    let mut findings = Vec::new();
    if group.announce == Announce::Local {
        let subnets: BTreeSet<IpNet> = off_link.iter().map(|pool| pool.subnet.trunc()).collect();
        for subnet in subnets {
            let in_subnet = off_link.iter().filter(|pool| pool.subnet.trunc() == subnet);
            let affected: usize = in_subnet.map(|pool| service_count(pool)).sum();
            let message = format!(
                "\"{name}\" is local in {subnet}, and no node has that subnet. So no node announces its addresses ({} now); {}. Correct \
                 the subnet, let localInterface of the LBNodeAgent match the interface that has it, or make the group remote",
                pluralize(affected, "Service"),
                describe_node_subnets(view, Family::of(subnet.addr()))
            );
            findings.push(Finding::new(&PLB301, object, message));
        }
        return findings;
    }

    let routed: usize = off_link.iter().map(|pool| service_count(pool)).sum();
    let mut agents = view.agents.values().filter(|agent| agent.can_announce());
    let has_daemon = agents.any(|agent| agent.status.is_some_and(|status| status.routing_daemon.is_some()));
    if routed > 0 && !has_daemon {
        let subnets: BTreeSet<IpNet> = off_link.iter().map(|pool| pool.subnet.trunc()).collect();
        let subnets = join_first(subnets, MAX_LISTED_ITEMS, ", ");
        let cause = match group.announce {
            Announce::Auto => {
                let family = off_link.first().map_or(Family::V4, |pool| pool.range.family());
                format!(
                    "no node has {subnets} ({}), so its addresses are routed",
                    describe_node_subnets(view, family)
                )
            }
            Announce::Local | Announce::Remote => "its addresses are routed".to_owned(),
        };

        let message = format!(
            "\"{name}\": {cause}, and no agent finds a routing daemon on its node. If none announces the addresses on kube-lb0, clients \
             cannot reach {}. Correct the subnet, or run a routing daemon: docs/routing.md",
            pluralize(routed, "Service")
        );
        findings.push(Finding::new(&PLB306, object, message));
    }
    findings
}

/// Finds addresses of nodes or the API server inside a group's ranges, and assigned addresses outside of them.
fn check_ranges(view: &ClusterView<'_>, name: &str, object: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    let reserved = view
        .ledger
        .excluded_ranges(name)
        .filter(|(_, reason)| matches!(reason, ReservedReason::Node(..) | ReservedReason::ApiServer));
    let reserved: Vec<String> = reserved
        .map(|(range, reason)| format!("{} {reason}", range.first()))
        .collect();
    if !reserved.is_empty() {
        let message = format!(
            "its ranges contain addresses that no Service gets: {}. Remove them from the ranges",
            join_first(reserved, MAX_LISTED_ITEMS, ", ")
        );
        findings.push(Finding::new(&PLB303, object, message));
    }

    let outside = out_of_range_vips(view).remove(name).unwrap_or_default();
    if !outside.is_empty() {
        let holders = outside.iter().map(|(ip, service)| format!("{ip} {service}"));
        let message = format!(
            "{} outside of its ranges ({}). To assign new ones: kubectl annotate service -n NAMESPACE NAME purelb.io/re-evaluate=true",
            if outside.len() == 1 {
                "1 Service keeps an address".to_owned()
            } else {
                format!("{} Services keep addresses", outside.len())
            },
            join_first(holders, MAX_LISTED_ITEMS, ", ")
        );
        findings.push(Finding::new(&PLB307, object, message));
    }
    findings
}

/// Addresses that their group no longer contains, by group.
pub(crate) fn out_of_range_vips(view: &ClusterView<'_>) -> BTreeMap<String, Vec<(IpAddr, String)>> {
    let mut by_group: BTreeMap<String, Vec<(IpAddr, String)>> = BTreeMap::new();
    for (key, managed) in &view.services {
        for vip in &managed.vips {
            let Some(group) = &vip.group else { continue };
            let is_outside = view.ledger.group(group).is_some_and(|known| {
                !known.is_elsewhere() && !known.pools().iter().any(|pool| pool.range.contains(vip.ip))
            });
            let is_retained = view
                .ledger
                .retired_address(vip.ip)
                .is_some_and(|retired| retired.keeps_old);
            if is_outside && !is_retained {
                by_group
                    .entry(group.clone())
                    .or_default()
                    .push((vip.ip, key.to_string()));
            }
        }
    }
    by_group
}

fn check_exhaustion(view: &ClusterView<'_>, name: &str, group: &Group, object: &str) -> Vec<Finding> {
    if group.is_elsewhere() {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for family in [Family::V4, Family::V6] {
        let usage = view.ledger.usage(name, family);
        if usage.used > 0 && usage.free == 0 {
            let message = format!(
                "all {} {family} addresses of \"{name}\" are in use, so the next Service will wait. Add a range",
                usage.used
            );
            findings.push(Finding::new(&PLB304, object, message));
        }
    }
    findings
}

/// Findings from a group's status, which only the allocator can detect.
fn check_status(view: &ClusterView<'_>, namespace: &str, name: &str, object: &str) -> Vec<Finding> {
    let has_name = |group: &&crds::ServiceGroup| {
        group.metadata.namespace.as_deref() == Some(namespace) && group.metadata.name.as_deref() == Some(name)
    };
    let Some(status) = view
        .cluster
        .groups
        .iter()
        .find(has_name)
        .and_then(|group| group.status.as_ref())
    else {
        return Vec::new();
    };

    let mut findings = Vec::new();
    if let Some(problem) = &status.problem
        && view.ledger.group(name).is_some_and(Group::is_elsewhere)
    {
        findings.push(Finding::new(
            &PLB302,
            object,
            format!("it assigns no addresses: {problem}"),
        ));
    }

    let no_prefix = view
        .ledger
        .group(name)
        .and_then(|group| group.prefix_problem(status.detected.as_ref()));
    findings.extend(no_prefix.map(|problem| Finding::new(&PLB301, object, problem)));

    let conditions = status.conditions.iter().flatten();
    for condition in conditions.filter(|condition| condition.type_ == FOREIGN_HOSTS && condition.status == "True") {
        findings.push(Finding::new(&PLB309, object, condition.message.clone()));
    }
    findings
}

/// Finds namespaces with Services whose default group is ambiguous.
fn check_namespace_defaults(view: &ClusterView<'_>) -> Vec<Finding> {
    let namespaces: BTreeSet<&str> = view.services.keys().map(|key| key.namespace.as_str()).collect();
    let ambiguity = |namespace: &str| match view.ledger.namespaces().candidate_groups(namespace, &BTreeMap::new()) {
        Ok(choice) => choice.ambiguity,
        Err(_) => None,
    };
    let build_finding = |namespace: &str| {
        let ambiguous = ambiguity(namespace)?;
        let message = format!("{ambiguous}. Until then Services that name no group use \"default\"");
        Some(Finding::new(&PLB310, format!("Namespace {namespace}"), message))
    };
    namespaces.into_iter().filter_map(build_finding).collect()
}
