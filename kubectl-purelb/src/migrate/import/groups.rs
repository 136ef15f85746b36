//! Builds ServiceGroups from the pools of a draft: their names, order and subnets.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crds::pool::AddressRange;
use crds::servicegroup::{AddressPool, Group, LocalPools, Pools, RemotePools};
use crds::store::object_key;
use crds::{Announce, Family, ServiceGroup, ServiceGroupSpec};
use decisions::allocation::groups::validation::{GroupValidity, validate_groups};
use decisions::placement::plan::is_plain_name;
use ipnet::IpNet;

use super::draft::{
    DEFAULT_GROUP, ForeignPool, ImportDraft, MAX_RANGES_PER_FAMILY, PoolMode, RangeWithText, RemarkSeverity,
};
use super::dual_announcement::is_on_node_link;
use super::input::ExistingObjects;
use super::node_selectors::merge_alternatives;
use super::selectors::exact_name_regex;
use crate::output::render::{join_all, join_first, text_if};

/// The maximum length of `local.interface`.
const MAX_INTERFACE_BYTES: usize = 256;

/// Gives each pool a unique group name, and the name `default` to the first pool that serves all Services. If Services
/// or an existing group already use that pool's name, the pool keeps it, and gets an `order` so that it still serves
/// Services that name no group.
pub(super) fn assign_group_names(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let mut pools = std::mem::take(&mut draft.pools);
    assign_unique_names(&mut pools, draft);

    let has_default = pools.iter().any(|pool| pool.group == DEFAULT_GROUP);
    let candidates = pools
        .iter_mut()
        .filter(|pool| !has_default && pool.serves_all_services());
    // A pool that an earlier import made the default stays the default.
    let first = candidates.min_by_key(|pool| (pool.priority, has_other_default(pool, existing), size_rank(pool)));
    let keeps_default = first.as_ref().is_some_and(|first| has_other_default(first, existing));
    let keeps_name = first.as_ref().is_some_and(|first| is_name_in_use(first, existing));
    if let Some(first) = first.filter(|_| !keeps_default && !keeps_name) {
        let old_name = std::mem::replace(&mut first.group, DEFAULT_GROUP.to_owned());
        let message = format!(
            "{old_name} becomes the group {DEFAULT_GROUP}, which serves Services that name no group. Use the new name \
             when you convert manifests that refer to this pool"
        );
        draft.add_note(&first.origin, message);
    }

    let mut auto_assigned = Vec::new();
    for pool in pools.iter_mut().filter(|pool| pool.is_auto_assigned) {
        if keeps_default && pool.serves_all_services() {
            let message = format!(
                "Services that named no pool used this one. New Services will use your existing group {DEFAULT_GROUP}, \
                 unless they name the group {} or you give it an order",
                pool.group
            );
            draft.add_note(&pool.origin, message);
        } else {
            auto_assigned.push(pool);
        }
    }

    // Give the pools an order, so that the next one is used if the first cannot serve a Service.
    if auto_assigned.len() > 1 || keeps_name {
        auto_assigned.sort_by_key(|pool| (pool.priority, pool.group != DEFAULT_GROUP, size_rank(pool)));
        for (pool, number) in auto_assigned.into_iter().zip(1..) {
            pool.order = Some(number);
        }
    }
    report_overridden_priorities(&pools, draft);
    draft.pools = pools;
}

/// Whether renaming a pool to `default` would break a reference to it. That is the case if a Service names the pool, or
/// if an earlier import has created a group with its name. The result is false if the cluster already has a `default`
/// group.
fn is_name_in_use(pool: &ForeignPool, existing: &ExistingObjects) -> bool {
    !existing.has_group(DEFAULT_GROUP)
        && (existing.named_pools.contains(&pool.group) || existing.has_group(&pool.group))
}

/// Returns a sort key that puts the largest pool first, because small pools are usually meant for particular Services.
/// The IPv4 size is compared first, because nearly every IPv6 range is huge. Pools that were never announced come last.
fn size_rank(pool: &ForeignPool) -> (bool, Reverse<[u64; 2]>, String) {
    let sizes = [Family::V4, Family::V6].map(|family| {
        pool.ranges
            .iter()
            .filter(|written| written.range.family() == family)
            .map(|written| written.range.size())
            .fold(0, u64::saturating_add)
    });
    let was_unannounced = pool.missing_announcer.is_some() && pool.mode == PoolMode::Local;
    (was_unannounced, Reverse(sizes), pool.group.clone())
}

/// Reports pool priorities that can't be preserved. Groups that select Services by label are always tried before a
/// namespace's groups, regardless of `order`.
fn report_overridden_priorities(pools: &[ForeignPool], draft: &mut ImportDraft) {
    let (by_label, others): (Vec<_>, Vec<_>) = pools.iter().partition(|pool| pool.service_selector.is_some());
    for pool in others
        .iter()
        .filter(|pool| pool.is_for_namespaces() && !pool.is_only_on_request())
    {
        if let Some(winner) = by_label.iter().find(|other| other.priority > pool.priority) {
            let message = format!(
                "despite its better priority, new Services that also match the group {} will use that group, because \
                 labels take precedence over namespaces",
                winner.group
            );
            draft.add_note(&pool.origin, message);
        }
    }
}

/// Gives each pool a unique, valid group name. A pool keeps the name `default` only if it serves all Services.
fn assign_unique_names(pools: &mut [ForeignPool], draft: &mut ImportDraft) {
    let mut taken: BTreeSet<String> = BTreeSet::new();
    for pool in pools.iter_mut() {
        let name = to_dns_name(&pool.name);
        pool.group.clone_from(&name);
        let mut number = 1;
        while !taken.insert(pool.group.clone()) {
            number += 1;
            pool.group = format!("{name}-{number}");
        }
    }

    let default = pools.iter_mut().find(|pool| pool.group == DEFAULT_GROUP);
    if let Some(pool) = default.filter(|pool| !pool.serves_all_services()) {
        pool.group = format!("{DEFAULT_GROUP}-pool");
        while taken.contains(&pool.group) {
            pool.group.push('x');
        }
        let message = format!(
            "its group is called {}, because a group named {DEFAULT_GROUP} would serve every Service that names no \
             group, which this pool did not",
            pool.group
        );
        draft.add_note(&pool.origin, message);
    }
}

/// Whether a `default` group exists that is different from this pool. A group whose ranges overlap the pool's doesn't
/// count as different, because it is probably an earlier import of the pool.
fn has_other_default(pool: &ForeignPool, existing: &ExistingObjects) -> bool {
    let default = existing
        .groups
        .iter()
        .find(|group| group.metadata.name.as_deref() == Some(DEFAULT_GROUP));
    default.and_then(|group| group.spec.parse().ok()).is_some_and(|group| {
        let overlaps = |written: &RangeWithText| group.pools().iter().any(|pool| pool.range.overlaps(&written.range));
        !pool.ranges.iter().any(overlaps)
    })
}

/// Converts a text to a valid object name.
fn to_dns_name(text: &str) -> String {
    let name = text.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    let name: String = name.to_ascii_lowercase().chars().take(63).collect();
    let name = name.trim_matches(['-', '.']);
    String::from(if name.is_empty() { "pool" } else { name })
}

/// Makes routed pools local if all their ranges are inside the nodes' subnets, where the agents use layer 2 anyway.
pub(super) fn localize_pools_in_subnets(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let mut pools = std::mem::take(&mut draft.pools);
    for pool in &mut pools {
        if pool.mode == PoolMode::Local || !is_on_node_link(&pool.ranges, &existing.subnets) {
            continue;
        }
        (pool.mode, pool.routes) = (PoolMode::Local, None);
        pool.interfaces.clear();

        let message = "it was advertised by BGP, but all its addresses are in a node subnet, so its group is local: \
                       one node answers ARP or NDP for each. Remove the old advertisement after kubectl purelb move, \
                       because its host routes would delay failovers. If you need BGP or ECMP, use a range outside the \
                       nodes' subnets";
        draft.add_note(&pool.origin, message);
    }
    draft.pools = pools;
}

/// Reports BGP sessions that would carry no routes.
pub(super) fn report_unused_sessions(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let is_routed = |group: Group| {
        let is_inside = |range: AddressRange| existing.subnets.iter().any(|net| range.is_inside(*net));
        let stays_local = !group.pools().is_empty() && group.pools().iter().all(|pool| is_inside(pool.range));
        group.announce != Announce::Local && !stays_local
    };
    let needs_bgp = existing
        .groups
        .iter()
        .filter_map(|group| group.spec.parse().ok())
        .any(is_routed)
        || draft.pools.iter().any(|pool| pool.mode != PoolMode::Local);

    if !needs_bgp && !draft.pools.is_empty() && !draft.sessions.is_empty() {
        let message = "all groups are local, so its sessions would carry no routes, and you need no routing daemon. \
                       Skip step 3 of docs/migrate.md, and apply neither this object nor its chart values";
        draft.add_note("LBNodeAgent bgp", message);
    }
}

/// Reports pools that contain node IPs. The remark is a warning if a range contains no other addresses.
pub(super) fn report_node_ips_in_pools(draft: &mut ImportDraft, existing: &ExistingObjects) {
    for pool in draft.pools.clone() {
        for RangeWithText { range, text } in &pool.ranges {
            let ips: Vec<_> = existing.node_ips.range(range.first()..=range.last()).collect();
            if ips.is_empty() {
                continue;
            }

            let is_unusable = u64::try_from(ips.len()) == Ok(range.size());
            let message = format!(
                "its range {text} contains node IPs ({}), which Bellwether never assigns{}",
                join_first(ips, 4, ", "),
                text_if(
                    is_unusable,
                    ". No Service can get an address from this range: replace it with unused addresses"
                )
            );
            draft.add_remark(RemarkSeverity::warning_if(is_unusable), &pool.origin, message);
        }
    }
}

/// Reports routed ranges that overlap the nodes' subnets. The agents announce those addresses on layer 2.
pub(super) fn report_routed_in_subnets(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let routed = draft.pools.iter().filter(|pool| pool.mode != PoolMode::Local);
    let remarks = routed.filter_map(|pool| {
        let (written, net) = pool.ranges.iter().find_map(|written| {
            Some((
                written,
                existing
                    .subnets
                    .iter()
                    .find(|net| written.range.overlaps(&(**net).into()))?,
            ))
        })?;
        let message = format!(
            "{} has addresses in the node subnet {net}. They are local in Bellwether: one node answers ARP or NDP for \
             each, and they are not advertised by BGP. If you need BGP or ECMP, use a range outside the nodes' \
             subnets",
            written.text
        );
        Some((pool.origin.clone(), message))
    });

    for (origin, message) in remarks.collect::<Vec<_>>() {
        draft.add_note(origin, message);
    }
}

/// Without the nodes' subnets, reports routed ranges that are probably on the link of a directly connected BGP peer.
pub(super) fn report_routed_beside_peers(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let direct = draft.sessions.iter().filter(|session| session.multihop.is_none());
    let peers = direct.filter_map(|session| session.address.as_deref()?.parse::<IpAddr>().ok());
    let unplaced = peers.filter(|peer| !existing.subnets.iter().any(|net| net.contains(peer)));
    let links = unplaced.filter_map(|peer| IpNet::new(peer, if peer.is_ipv4() { 24 } else { 64 }).ok());
    let links: BTreeSet<IpNet> = links.map(|link| link.trunc()).collect();

    let routed = draft.pools.iter().filter(|pool| pool.mode != PoolMode::Local);
    let remarks = routed.filter_map(|pool| {
        let (written, link) = pool.ranges.iter().find_map(|written| {
            Some((
                written,
                links.iter().find(|link| written.range.overlaps(&(**link).into()))?,
            ))
        })?;
        let message = format!(
            "{} is in {link}, like a BGP peer. If the nodes have that subnet too, its addresses are local in \
             Bellwether, and not advertised by BGP. Pass the nodes' subnets with --subnet",
            written.text
        );
        Some((pool.origin.clone(), message))
    });

    for (origin, message) in remarks.collect::<Vec<_>>() {
        draft.add_warning(origin, message);
    }
}

/// Builds a ServiceGroup for each pool.
pub(super) fn build_groups(draft: &mut ImportDraft, existing: &ExistingObjects, namespace: &str) -> Vec<ServiceGroup> {
    let mut groups = Vec::new();
    let mut guessed = BTreeSet::new();
    for pool in draft.pools.clone() {
        let pools = Pools {
            v4pools: build_address_pools(&pool, Family::V4, &existing.subnets, &mut guessed, draft),
            v6pools: build_address_pools(&pool, Family::V6, &existing.subnets, &mut guessed, draft),
            ..Pools::default()
        };

        report_interface_limits(&pool, &existing.subnets, draft);
        let interface = choose_interface(&pool, &existing.subnets);
        let mut spec = ServiceGroupSpec {
            namespaces: (!pool.namespaces.is_empty()).then(|| pool.namespaces.into_iter().collect()),
            namespace_selector: pool.namespace_selector,
            enforce_namespaces: pool.is_enforced.then_some(true),
            service_selector: pool.service_selector,
            node_selector: merge_alternatives(&pool.node_selectors),
            preferred_nodes: pool.preferred_nodes,
            order: pool.order,
            disabled: pool.is_disabled.then_some(true),
            ..ServiceGroupSpec::default()
        };
        if pool.mode == PoolMode::Local {
            spec.local = Some(LocalPools {
                pools,
                interface,
                ..LocalPools::default()
            });
        } else {
            (spec.remote, spec.routes) = (Some(RemotePools { pools }), pool.routes);
        }

        let mut group = ServiceGroup::new(&pool.group, spec);
        group.metadata.namespace = Some(namespace.to_owned());
        groups.push(group);
    }

    if !guessed.is_empty() {
        let message = format!(
            "these subnets are guesses, because the pools do not specify any: {}. Correct them, or pass the nodes' \
             subnet with --subnet. A local pool in another subnet needs an interface, and possibly a gateway \
             (docs/vlan.md)",
            join_all(guessed, ", ")
        );
        draft.add_warning("subnets", message);
    }
    groups
}

fn report_interface_limits(pool: &ForeignPool, node_subnets: &[IpNet], draft: &mut ImportDraft) {
    if pool.mode != PoolMode::Local || pool.interfaces.is_empty() {
        return;
    }

    if pool.interfaces.len() > 1 {
        let message = format!(
            "it was announced on {}, but each node will use only one of these interfaces. If they lead to different \
             networks, create a group for each",
            pool.interfaces.join(" and ")
        );
        draft.add_warning(&pool.origin, message);
    }

    let message = "its group's interface does not isolate the addresses: Linux also accepts traffic for them on other \
                   interfaces, and answers ARP there unless you set net.ipv4.conf.all.arp_ignore=1 (docs/vlan.md)";
    let severity = RemarkSeverity::warning_if(has_outside_range(pool, node_subnets));
    draft.add_remark(severity, &pool.origin, message);
}

/// Chooses `local.interface` for a pool that names interfaces, or that is outside the nodes' subnets.
fn choose_interface(pool: &ForeignPool, node_subnets: &[IpNet]) -> Option<String> {
    let names: Vec<&str> = pool.interfaces.iter().map(String::as_str).collect();
    let pattern = match names.as_slice() {
        [name] if is_plain_name(name) => Some((*name).to_owned()),
        names => exact_name_regex(names).filter(|pattern| pattern.len() <= MAX_INTERFACE_BYTES),
    };
    pattern.or_else(|| has_outside_range(pool, node_subnets).then(|| "default".to_owned()))
}

/// Whether a range is known to be outside the nodes' subnets.
pub(super) fn has_outside_range(pool: &ForeignPool, node_subnets: &[IpNet]) -> bool {
    pool.ranges
        .iter()
        .any(|written| is_outside_node_subnets(written.range, node_subnets))
}

/// Whether a range is outside the nodes' subnets. Returns false if their subnets in that IP family are unknown.
fn is_outside_node_subnets(range: AddressRange, node_subnets: &[IpNet]) -> bool {
    let mut subnets = node_subnets
        .iter()
        .filter(|net| Family::of(net.addr()) == range.family());
    subnets.clone().next().is_some() && !subnets.any(|net| range.is_inside(*net))
}

/// Builds a pool's ranges in one IP family, each with its subnet. If a local range's subnet has to be guessed because
/// the nodes' subnets in that family are unknown, the guess is recorded in `guessed`.
fn build_address_pools(
    pool: &ForeignPool,
    family: Family,
    node_subnets: &[IpNet],
    guessed: &mut BTreeSet<String>,
    draft: &mut ImportDraft,
) -> Option<Vec<AddressPool>> {
    let mut ranges: Vec<&RangeWithText> = pool.ranges.iter().collect();
    ranges.retain(|written| written.range.family() == family);
    if let Some(first_omitted) = ranges.get(MAX_RANGES_PER_FAMILY) {
        let message = format!(
            "it has {} {family} ranges, but a ServiceGroup allows at most {MAX_RANGES_PER_FAMILY}. The ranges from {} \
             on are left out: create another group for them",
            ranges.len(),
            first_omitted.text
        );
        draft.add_warning(&pool.origin, message);
    }

    let mut entries = Vec::new();
    for RangeWithText { range, text } in ranges.into_iter().take(MAX_RANGES_PER_FAMILY) {
        let (subnet, is_certain) = subnet_for_range(*range, pool.mode, node_subnets);
        if !is_certain && is_outside_node_subnets(*range, node_subnets) {
            let message = format!(
                "{text} is in none of the nodes' subnets, so its group sets an interface, and the subnet {subnet} is a \
                 guess. Check both, and set gateway if that network has its own router (docs/vlan.md)"
            );
            draft.add_warning(&pool.origin, message);
        } else if !is_certain {
            guessed.insert(format!("{} ({subnet})", pool.group));
        }

        entries.push(AddressPool {
            pool: text.clone(),
            subnet: subnet.to_string(),
            gateway: None,
            aggregation: match pool.mode {
                PoolMode::Local => None,
                PoolMode::Routed { v4, v6 } => Some(format!("/{}", if family == Family::V4 { v4 } else { v6 })),
            },
        });
    }
    (!entries.is_empty()).then_some(entries)
}

/// Returns the subnet for a range, and whether it can be used without asking the user to check it.
///
/// The subnet is the narrowest node subnet that contains the range. If there is none, the subnet is a guess, and the
/// flag is false for a local pool but true for a routed pool. An IPv4 guess is wide enough that its broadcast address,
/// which is never assigned, lies outside the range.
fn subnet_for_range(range: AddressRange, mode: PoolMode, node_subnets: &[IpNet]) -> (IpNet, bool) {
    let containing = node_subnets.iter().filter(|net| range.is_inside(**net));
    if let Some(net) = containing.max_by_key(|net| net.prefix_len()) {
        return (*net, true);
    }

    let is_v4 = range.family() == Family::V4;
    let longest = if is_v4 { 24 } else { 64 };
    let nets = (0..=longest)
        .rev()
        .filter_map(|length| IpNet::new(range.first(), length).ok());
    let mut enclosing = nets.filter(|net| range.is_inside(*net));
    let guess = enclosing.find(|net| !is_v4 || net.prefix_len() <= 8 || !range.contains(net.broadcast()));
    // A guess is good enough for a routed range, whose subnet doesn't have to match any real network.
    (guess.unwrap_or_default().trunc(), mode != PoolMode::Local)
}

/// Validates the groups with the allocator's code, together with the existing ones, and removes the invalid ones.
pub(super) fn drop_invalid_groups(
    groups: &mut Vec<ServiceGroup>,
    draft: &mut ImportDraft,
    existing: &ExistingObjects,
    namespace: &str,
) {
    let named = existing
        .groups
        .iter()
        .chain(groups.iter())
        .filter(|group| group.metadata.namespace.is_some() && group.metadata.name.is_some());
    let all_groups = named.map(|group| (object_key(group), Arc::new(group.clone())));
    let validities = validate_groups(&all_groups.collect(), namespace, |_| None);

    groups.retain(|group| {
        let key = object_key(group);
        let Some(validity) = validities.get(&key) else {
            return false;
        };
        let Some(fault) = validity.problem(&key.0) else {
            return true;
        };

        let origin = draft.pools.iter().find(|pool| pool.group == *key.1);
        let origin = origin.map_or_else(|| format!("ServiceGroup {}", key.1), |pool| pool.origin.clone());
        // If two groups overlap, the second one assigns no addresses. Keep it anyway, because only the user knows which
        // one to change.
        let is_retained = matches!(validity, GroupValidity::Overlaps { .. });
        let fault = format!("ServiceGroup {}: {fault}", key.1);
        if is_retained {
            let advice = "this group assigns no addresses until you remove the overlap";
            draft.add_warning(origin, format!("{fault}; {advice}"));
        } else {
            draft.add_failure(origin, format!("{fault}; it is left out"));
        }
        is_retained
    });
}
