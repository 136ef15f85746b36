//! Converts Cilium's LB-IPAM pools, its L2 announcement policies, and both versions of its BGP control plane API.

use std::collections::BTreeSet;

use crds::Family;
use crds::bgp::{RemoteAs, RouteAttributes};
use decisions::placement::plan::is_plain_name;
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::cilium_overrides::{NodeOverride, split_session};
use super::metallb;
use crate::migrate::import::bgp;
use crate::migrate::import::draft::{BgpSessionSettings, ForeignPool, ImportDraft, L2Settings, RangeWithText};
use crate::migrate::import::dual_announcement::{choose_local_or_routed, is_on_node_link};
use crate::migrate::import::groups::has_outside_range;
use crate::migrate::import::input::{ExistingObjects, ImportInput, SourceBalancer, TrustedNamespaces};
use crate::migrate::import::node_selectors::{join_alternatives, selector_requirements};
use crate::migrate::import::ranges::{parse_ranges, remove_first_and_last, routed_mode};
use crate::migrate::import::route_attributes::{
    MatchCoverage, NeighborRoutes, merge_attributes, parse_community, route_entries,
};
use crate::migrate::import::selectors::{selects_object, to_service_selector};
use crate::migrate::import::tracked_field::{InputField, filter_by_kind};
use crate::output::render::{join_all, text_if};

const API_GROUP: &str = "cilium.io";
/// The label that stands for a Service's namespace in selectors.
const NAMESPACE_LABEL: &str = "io.kubernetes.service.namespace";
/// The key in the `bgp-config` `ConfigMap`, which Cilium's first BGP speaker read. Its value has MetalLB's format.
const BGP_CONFIG_MAP_KEY: &str = "config.yaml";

/// A Cilium advertisement, which announces routes for the Services that it selects.
#[derive(Clone, Debug)]
struct ServiceAdvert {
    /// The object that defines the advertisement. With the old API, this is the BGP instance.
    origin: String,
    /// The label selector for Services.
    selector: LabelSelector,
    lengths: (Option<u8>, Option<u8>),
    attributes: RouteAttributes,
    /// The IP family for which a neighbor selects this advertisement, or `None` for both families.
    family: Option<Family>,
}

impl ServiceAdvert {
    /// Returns whether this advertisement covers all, some or none of a pool's Services. `selector` is the pool's
    /// Service selector.
    fn coverage(&self, pool: &ForeignPool, selector: &LabelSelector) -> MatchCoverage {
        if self.family.is_some_and(|family| !pool.has_family(family)) {
            return MatchCoverage::None;
        }
        selector_coverage(&self.selector, selector)
    }
}

/// A `CiliumL2AnnouncementPolicy` for load balancer addresses.
struct L2Policy {
    services: LabelSelector,
    nodes: Vec<LabelSelector>,
    /// The policy's interfaces. The list is empty unless all patterns are plain names, because a pattern such as
    /// `^eth[0-9]+` doesn't identify a particular link.
    interface_names: Vec<String>,
}

/// A BGP neighbor, and the advertisements that it receives.
#[derive(Debug)]
struct NeighborAdverts {
    /// The neighbor's name, or `None` for any neighbor.
    name: Option<String>,
    adverts: Vec<ServiceAdvert>,
}

pub(crate) fn read_objects(input: &ImportInput, existing: &ExistingObjects, draft: &mut ImportDraft) {
    let configs = input
        .objects
        .iter()
        .filter(|object| metallb::legacy_config_entry(object, BGP_CONFIG_MAP_KEY).is_some());
    let objects_of_kind = |kind| filter_by_kind(&input.objects, API_GROUP, kind);
    let pools = objects_of_kind("CiliumLoadBalancerIPPool");
    for object in TrustedNamespaces::for_balancer(input, SourceBalancer::Cilium).select_trusted(configs, draft) {
        metallb::read_config_map(object, BGP_CONFIG_MAP_KEY, draft);
        if !pools.is_empty() {
            let message = "the input also has CiliumLoadBalancerIPPools, and Cilium 1.17 and later ignore this \
                           ConfigMap. If it is obsolete, delete it and import again";
            draft.add_warning(object.title(), message);
        }
    }

    let mut adverts: Vec<(&InputField, ServiceAdvert)> = Vec::new();
    for object in objects_of_kind("CiliumBGPAdvertisement") {
        let entries = object.list("spec.advertisements").iter();
        adverts.extend(entries.filter_map(|entry| Some((object, read_advert(object, entry, draft)?))));
    }

    let configs = objects_of_kind("CiliumBGPPeerConfig");
    let mut clusters = objects_of_kind("CiliumBGPPeeringPolicy");
    clusters.extend(objects_of_kind("CiliumBGPClusterConfig"));
    let l2: Vec<L2Policy> = objects_of_kind("CiliumL2AnnouncementPolicy")
        .into_iter()
        .filter_map(|policy| read_l2_policy(policy, draft))
        .collect();
    let has_selector = |instance: &InputField| instance.get_path("serviceSelector").is_some();
    if pools.is_empty() && adverts.is_empty() && !clusters.iter().copied().flat_map(bgp_instances).any(has_selector) {
        for object in clusters.iter().chain(&configs) {
            object.mark_read();
            let message = "it is left out, because the input has no pool and no advertisement for Services";
            draft.add_note(object.title(), message);
        }
        return;
    }

    let overrides: Vec<_> = objects_of_kind("CiliumBGPNodeConfigOverride")
        .into_iter()
        .map(|object| NodeOverride::new(object, existing))
        .collect();
    let mut neighbors: Vec<NeighborAdverts> = Vec::new();
    for object in &clusters {
        read_sessions(object, &configs, &overrides, draft);
        for instance in bgp_instances(object) {
            for neighbor in instance_neighbors(instance) {
                neighbors.push(neighbor_adverts(instance, neighbor, &adverts, &configs, draft));
            }
        }
    }
    if neighbors.is_empty() {
        let adverts = adverts.into_iter().map(|(_, advert)| advert).collect();
        neighbors.push(NeighborAdverts { name: None, adverts });
    }

    let node_link = find_node_link(&pools, &l2, &existing.subnets);
    for object in pools {
        read_pool(object, &l2, &neighbors, &existing.subnets, node_link.as_slice(), draft);
    }
    let message = "keep its CiliumLoadBalancerIPPools until kubectl purelb move has taken over every Service. Cilium \
                   clears a Service's address when its pool is deleted, and the Service would get a different one. \
                   After the move, set defaultLBServiceIPAM: none, restart cilium-operator, and delete the pools and \
                   L2 announcement policies (docs/migrate.md)";
    draft.add_warning("Cilium", message);
}

/// Returns the name of the interface that leads to the nodes' own subnets, if that can be deduced. It can if there is a
/// single L2 policy, which selects all Services and names a single interface, and if some pool is inside those subnets.
fn find_node_link<'a>(pools: &[&InputField], l2: &'a [L2Policy], node_subnets: &[IpNet]) -> Option<&'a str> {
    let [policy] = l2 else { return None };
    let [name] = policy.interface_names.as_slice() else {
        return None;
    };
    let is_local = |pool: &&InputField| is_on_node_link(&read_blocks(pool, &mut ImportDraft::default()), node_subnets);
    (policy.services == LabelSelector::default() && pools.iter().any(is_local)).then_some(name.as_str())
}

/// Warns that the sessions of an object carry routes that Bellwether does not announce.
fn warn_of_other_routes(origin: &str, routes: &str, draft: &mut ImportDraft) {
    let message = format!(
        "Cilium's sessions also carry other routes ({routes}), but Bellwether advertises only load balancer addresses. \
         If your routers need those routes, keep the sessions in Cilium"
    );
    draft.add_warning(origin, message);
}

/// Whether a list of Service address types includes `LoadBalancerIP`. Adds a warning for each other type.
fn has_load_balancer_ips(origin: &str, kinds: &[&str], draft: &mut ImportDraft) -> bool {
    for kind in kinds.iter().filter(|kind| **kind != "LoadBalancerIP") {
        warn_of_other_routes(origin, kind, draft);
    }
    kinds.contains(&"LoadBalancerIP")
}

/// Reads an entry of a `CiliumBGPAdvertisement`. Returns `None` unless it advertises load balancer addresses.
fn read_advert(object: &InputField, entry: &InputField, draft: &mut ImportDraft) -> Option<ServiceAdvert> {
    let origin = object.title();
    let kind = entry.text("advertisementType")?;
    if kind != "Service" {
        warn_of_other_routes(&origin, kind, draft);
        entry.mark_read();
        return None;
    }
    if !has_load_balancer_ips(&origin, &entry.texts("service.addresses"), draft) {
        return None;
    }

    let selector = entry.selector("selector");
    if selector.is_none() {
        let message = "it has no selector, so it matched no Service in Cilium. The import applies it to all Services";
        draft.add_warning(&origin, message);
    }
    let communities: Vec<String> = ["standard", "wellKnown", "large"]
        .into_iter()
        .flat_map(|kind| entry.list(&format!("attributes.communities.{kind}")))
        .filter_map(|entry| entry.parse_value("", "a community", parse_community))
        .collect();

    Some(ServiceAdvert {
        origin,
        selector: selector.unwrap_or_default(),
        family: None,
        lengths: bgp::read_prefix_lengths(
            entry,
            ["service.aggregationLengthIPv4", "service.aggregationLengthIPv6"],
        ),
        attributes: RouteAttributes {
            communities: Some(communities).filter(|communities| !communities.is_empty()),
            local_preference: entry.number("attributes.localPreference"),
            ..RouteAttributes::default()
        },
    })
}

/// Returns an object's BGP instances, in both the new and the old API.
fn bgp_instances(object: &InputField) -> impl Iterator<Item = &InputField> {
    let legacy = object.list("spec.virtualRouters");
    legacy.iter().chain(object.list("spec.bgpInstances"))
}

fn instance_neighbors(instance: &InputField) -> impl Iterator<Item = &InputField> {
    instance.list("neighbors").iter().chain(instance.list("peers"))
}

/// The `CiliumBGPPeerConfig` that a neighbor refers to.
fn find_peer_config<'a>(neighbor: &InputField, configs: &[&'a InputField]) -> Option<&'a InputField> {
    let name = neighbor.text("peerConfigRef.name")?;
    configs.iter().copied().find(|config| config.name() == name)
}

/// Collects the advertisements that a neighbor's configuration selects.
fn neighbor_adverts(
    instance: &InputField,
    neighbor: &InputField,
    adverts: &[(&InputField, ServiceAdvert)],
    configs: &[&InputField],
    draft: &mut ImportDraft,
) -> NeighborAdverts {
    let address = router_address(neighbor);
    let name = neighbor.text("name").map(ToOwned::to_owned).or(address);
    let origin = format!("BGP neighbor {}", name.as_deref().unwrap_or("without an address"));
    if instance.get_path("neighbors").is_some() {
        let adverts = read_legacy_advert(origin, instance, draft).into_iter().collect();
        return NeighborAdverts { name, adverts };
    }

    let families = advertised_families(neighbor, configs);
    if families.is_empty() {
        if !adverts.is_empty() {
            let message = "no CiliumBGPPeerConfig selects advertisements for it, so the import assumes that it learns \
                           all of them";
            draft.add_warning(origin, message);
        }
        let adverts = adverts.iter().map(|(_, advert)| advert.clone()).collect();
        return NeighborAdverts { name, adverts };
    }

    let mut learned = Vec::new();
    for (family, selector) in families {
        let selected = adverts.iter().filter(|(object, _)| selects_object(&selector, object));
        learned.extend(selected.map(|(_, advert)| ServiceAdvert {
            family: Some(family),
            ..advert.clone()
        }));
    }
    NeighborAdverts { name, adverts: learned }
}

/// The families in a neighbor's `CiliumBGPPeerConfig`, each with its selector for advertisements.
fn advertised_families(neighbor: &InputField, configs: &[&InputField]) -> Vec<(Family, LabelSelector)> {
    let config = find_peer_config(neighbor, configs);
    config
        .into_iter()
        .flat_map(|config| config.list("spec.families"))
        .filter_map(|entry| Some((read_family(entry)?, entry.selector("advertisements")?)))
        .collect()
}

/// Reads an address family. An unknown family is left unread, so that it gets reported.
fn read_family(entry: &InputField) -> Option<Family> {
    let family = match entry.peek_text("afi")? {
        "ipv4" => Family::V4,
        "ipv6" => Family::V6,
        _ => return None,
    };
    entry.get_path("afi")?.mark_read();
    Some(family)
}

/// Reads the Service routes that a virtual router in a `CiliumBGPPeeringPolicy` advertises.
fn read_legacy_advert(origin: String, instance: &InputField, draft: &mut ImportDraft) -> Option<ServiceAdvert> {
    let kinds = instance.texts("serviceAdvertisements");
    let selector = instance.selector("serviceSelector")?;
    (kinds.is_empty() || has_load_balancer_ips(&origin, &kinds, draft)).then(|| ServiceAdvert {
        origin,
        selector,
        lengths: (None, None),
        family: None,
        attributes: RouteAttributes::default(),
    })
}

/// Returns a neighbor's address, or `gateway` if it is discovered from the default route.
fn router_address(neighbor: &InputField) -> Option<String> {
    let discovery = || neighbor.choice("autoDiscovery.mode", "DefaultGateway");
    bgp::read_router_address(neighbor, "peerAddress").or_else(|| discovery().map(|_| "gateway".to_owned()))
}

/// Returns whether `selector` matches all, some or none of the Services that a pool's selector matches.
fn selector_coverage(selector: &LabelSelector, pool: &LabelSelector) -> MatchCoverage {
    let coverages = selector_requirements(selector).map(|(key, operator, values)| {
        let is_negated = matches!(operator, "NotIn" | "DoesNotExist");
        let values = matches!(operator, "In" | "NotIn").then_some(&values);
        match (label_coverage(key, values, pool), is_negated) {
            (Some(MatchCoverage::All), true) => MatchCoverage::None,
            // `selector` excludes a label. If the pool's selector doesn't mention that label, assume that none of the
            // pool's Services has it, so that all of them match.
            (Some(MatchCoverage::None) | None, true) => MatchCoverage::All,
            (coverage, _) => coverage.unwrap_or(MatchCoverage::Some),
        }
    });
    coverages.min().unwrap_or(MatchCoverage::All)
}

/// Returns whether all, some or none of a pool's Services have the label `key`, with one of `values` if those are
/// given. Returns `None` if the pool's selector neither requires nor excludes the label.
fn label_coverage(key: &str, values: Option<&BTreeSet<&str>>, pool: &LabelSelector) -> Option<MatchCoverage> {
    let mut allowed: Option<BTreeSet<&str>> = None;
    let mut excluded = BTreeSet::new();
    let mut is_required = false;
    for (_, operator, listed) in selector_requirements(pool).filter(|(pool_key, ..)| *pool_key == key) {
        match operator {
            "DoesNotExist" => return Some(MatchCoverage::None),
            "NotIn" => excluded.extend(listed),
            "In" => allowed = Some(allowed.map_or_else(|| listed.clone(), |others| &others & &listed)),
            _ => is_required = true,
        }
    }

    match (allowed.map(|allowed| &allowed - &excluded), values) {
        (Some(allowed), Some(values)) if allowed.is_disjoint(values) => Some(MatchCoverage::None),
        (Some(allowed), Some(values)) if !allowed.is_subset(values) => Some(MatchCoverage::Some),
        (Some(_), _) => Some(MatchCoverage::All),
        (None, Some(values)) if values.is_subset(&excluded) => Some(MatchCoverage::None),
        (None, Some(_)) => is_required.then_some(MatchCoverage::Some),
        (None, None) => is_required.then_some(MatchCoverage::All),
    }
}

/// Returns the attributes with which a neighbor learns a pool's routes. They are `None` if it learns none of the
/// routes.
fn learned_routes(
    pool: &ForeignPool,
    selector: &LabelSelector,
    neighbor: &NeighborAdverts,
    draft: &mut ImportDraft,
) -> NeighborRoutes {
    let origin = &pool.origin;
    let mut full = Vec::new();
    let mut partial = Vec::new();
    for advert in &neighbor.adverts {
        match advert.coverage(pool, selector) {
            MatchCoverage::All => full.push(advert),
            MatchCoverage::Some => partial.push(advert),
            MatchCoverage::None => {}
        }
    }

    if full.is_empty()
        && let Some(first) = partial.first()
    {
        let is_same = partial.iter().all(|part| part.attributes == first.attributes);
        let suffix = text_if(!is_same, ", without communities and local preference");
        let message = format!(
            "{} announced only Services with some labels (selector), but a ServiceGroup announces all of its \
             Services{suffix}. Move Services that must not be advertised to a separate group",
            first.origin
        );
        draft.add_warning(origin, message);
        if is_same {
            full.push(*first);
        }
    } else {
        let plain = RouteAttributes::default();
        for part in partial.iter().filter(|part| part.attributes != plain) {
            let message = format!(
                "{} sets {} for Services with some labels (selector), but spec.routes applies to a whole ServiceGroup. \
                 Move those Services to a separate group",
                part.origin,
                describe_attributes(&part.attributes)
            );
            draft.add_warning(origin, message);
        }
    }

    if differs_by_family(&full) {
        let message = "its IPv4 and IPv6 routes had different attributes, which are merged in spec.routes. To keep \
                       them apart, create a group for each family";
        draft.add_warning(origin, message);
    }

    let is_learned = !full.is_empty() || !partial.is_empty();
    NeighborRoutes {
        neighbor: neighbor.name.clone(),
        attributes: is_learned.then(|| merge_attributes(full.into_iter().map(|advert| &advert.attributes))),
    }
}

fn differs_by_family(adverts: &[&ServiceAdvert]) -> bool {
    let [v4, v6] = [Family::V4, Family::V6].map(|family| {
        let in_family = adverts.iter().filter(|advert| advert.family == Some(family));
        in_family.map(|advert| &advert.attributes).collect::<Vec<_>>()
    });
    !v4.is_empty() && !v6.is_empty() && merge_attributes(v4) != merge_attributes(v6)
}

/// Formats route attributes for a remark.
fn describe_attributes(attributes: &RouteAttributes) -> String {
    let communities = attributes
        .communities
        .iter()
        .flatten()
        .map(|community| format!("community {community}"));
    let preference = attributes
        .local_preference
        .map(|preference| format!("local preference {preference}"));
    join_all(communities.chain(preference), ", ")
}

fn read_pool(
    object: &InputField,
    l2: &[L2Policy],
    neighbors: &[NeighborAdverts],
    node_subnets: &[IpNet],
    node_links: &[&str],
    draft: &mut ImportDraft,
) {
    let selector = object.selector("spec.serviceSelector").unwrap_or_default();
    let mut pool = ForeignPool {
        origin: object.title(),
        name: object.name().to_owned(),
        priority: u64::MAX,
        is_disabled: object.is_enabled("spec.disabled"),
        ..ForeignPool::default()
    };
    apply_service_selector(&mut pool, selector.clone(), draft);
    pool.ranges = read_blocks(object, draft);

    let mut policies: Vec<&L2Policy> = l2.iter().collect();
    policies.retain(|policy| selector_coverage(&policy.services, &selector) > MatchCoverage::None);
    pool.node_selectors = join_alternatives(policies.iter().map(|policy| policy.nodes.clone()));
    let mut adverts: Vec<&ServiceAdvert> = neighbors.iter().flat_map(|neighbor| &neighbor.adverts).collect();
    adverts.retain(|advert| advert.coverage(&pool, &selector) > MatchCoverage::None);

    // A pool inside the nodes' subnets needs no interface name, because its subnet identifies the link.
    let needs_link = has_outside_range(&pool, node_subnets) || node_subnets.is_empty() && !adverts.is_empty();
    // A policy with patterns contributes no interface names. The list of names could then lack the very interface that
    // the pool is on.
    let names_are_complete = policies.iter().all(|policy| !policy.interface_names.is_empty());
    if needs_link && (names_are_complete || !adverts.is_empty()) {
        let names: BTreeSet<&String> = policies.iter().flat_map(|policy| &policy.interface_names).collect();
        pool.interfaces = names.into_iter().cloned().collect();
    }

    let make_routed = |pool: &mut ForeignPool, draft: &mut ImportDraft| {
        pool.mode = routed_mode(
            &pool.origin,
            adverts.iter().map(|advert| advert.lengths),
            &pool.ranges,
            draft,
        );
        let learned: Vec<NeighborRoutes> = neighbors
            .iter()
            .map(|neighbor| learned_routes(pool, &selector, neighbor, draft))
            .collect();
        pool.routes = route_entries(&pool.origin, &learned, draft);
        // For a routed pool, the BGP sessions select the nodes.
        pool.node_selectors.clear();
    };
    match (policies.is_empty(), adverts.is_empty()) {
        (false, true) => {}
        (false, false) => pool = choose_local_or_routed(pool, make_routed, node_subnets, node_links, draft),
        (true, true) => {
            pool.missing_announcer = Some("no CiliumL2AnnouncementPolicy or BGP advertisement selects its Services");
        }
        (true, false) => make_routed(&mut pool, draft),
    }
    draft.pools.push(pool);
}

/// The addresses that Cilium assigns from a pool.
fn read_blocks(pool: &InputField, draft: &mut ImportDraft) -> Vec<RangeWithText> {
    let origin = pool.title();
    // YAML reads an unquoted Yes or No as a boolean.
    let allows_ends = pool.parse_value("spec.allowFirstLastIPs", "Yes or No", |text| match text {
        "Yes" | "true" => Some(true),
        "No" | "false" => Some(false),
        _ => None,
    });

    let mut result = Vec::new();
    for block in pool.list("spec.blocks").iter().chain(pool.list("spec.cidrs")) {
        if let Some(cidr) = block.text("cidr") {
            let mut ranges = parse_ranges(&origin, [cidr], draft);
            if allows_ends == Some(false) {
                ranges.iter_mut().for_each(remove_first_and_last);
            }
            result.extend(ranges);
        } else if let Some(start) = block.text("start") {
            let range = join_all([start].into_iter().chain(block.text("stop")), "-");
            result.extend(parse_ranges(&origin, [range], draft));
        } else {
            draft.add_failure(&origin, "one of its blocks has neither cidr nor start, and is left out");
        }
    }
    result
}

/// Makes a pool auto-assigned for the Services that it selects, if a ServiceGroup can express that selector.
fn apply_service_selector(pool: &mut ForeignPool, mut labels: LabelSelector, draft: &mut ImportDraft) {
    let match_labels = labels.match_labels.as_mut();
    let namespace = match_labels.and_then(|labels| labels.remove(NAMESPACE_LABEL));
    let mut namespaces: BTreeSet<String> = namespace.into_iter().collect();

    if let Some(expressions) = &mut labels.match_expressions {
        expressions.retain(|requirement| {
            let selects_namespaces = requirement.key == NAMESPACE_LABEL && requirement.operator == "In";
            if selects_namespaces {
                namespaces.extend(requirement.values.iter().flatten().cloned());
            }
            !selects_namespaces
        });
    }

    // Cilium uses these pseudo-labels to match metadata that isn't a label, such as the Service's name.
    let is_special = selector_requirements(&labels).any(|(key, ..)| key.starts_with("io.kubernetes.service."));
    let labels = to_service_selector(labels).ok().filter(|_| !is_special);
    pool.namespaces = namespaces;

    let scope = text_if(pool.is_for_namespaces(), " in its namespaces");
    let Some(labels) = labels else {
        let message = format!(
            "its selector cannot be converted to a serviceSelector, so new Services must name the group, and any \
             Service{scope} can. Services that already use the pool get the annotation"
        );
        draft.add_warning(&pool.origin, message);
        return;
    };

    if labels.is_some() {
        let message = format!(
            "only Services that match its serviceSelector could use it, but any Service{scope} can request its group \
             by name"
        );
        draft.add_warning(&pool.origin, message);
    }
    pool.is_auto_assigned = !pool.is_disabled;
    pool.service_selector = labels;
}

/// Reads a `CiliumL2AnnouncementPolicy`. Returns `None` if it announces no load balancer addresses.
fn read_l2_policy(policy: &InputField, draft: &mut ImportDraft) -> Option<L2Policy> {
    let origin = policy.title();
    if policy.is_enabled("spec.externalIPs") {
        let message = "it announces spec.externalIPs, which Bellwether does not support. If a Service uses that field, \
                       change its type to LoadBalancer and set purelb.io/addresses before you delete this policy";
        draft.add_warning(&origin, message);
    }
    if !policy.is_enabled("spec.loadBalancerIPs") {
        let message = "it is left out, because it announces no pool addresses without loadBalancerIPs: true";
        draft.add_note(origin, message);
        return None;
    }

    let selector = policy.selector("spec.serviceSelector").unwrap_or_default();
    if selector != LabelSelector::default() {
        let message =
            "it selects only some Services (serviceSelector), but Bellwether announces every address of a local group";
        draft.add_warning(&origin, message);
    }

    let patterns = policy.texts("spec.interfaces");
    let names: Option<Vec<String>> = patterns.iter().copied().map(plain_interface_name).collect();
    let interfaces = match patterns.as_slice() {
        [] => None,
        [only] => Some((*only).to_owned()),
        several => Some(format!("({})", several.join(")|("))),
    };
    draft.announcers.push(L2Settings {
        origin,
        interfaces,
        pools_have_interfaces: false,
        selectors: read_node_selectors(policy),
    });
    Some(L2Policy {
        services: selector,
        nodes: read_node_selectors(policy),
        interface_names: names.unwrap_or_default(),
    })
}

/// The interface that a pattern such as `eth1` or `^dmz$` stands for.
fn plain_interface_name(pattern: &str) -> Option<String> {
    let name = pattern
        .trim_start_matches('^')
        .trim_end_matches('$')
        .replace("\\.", ".");
    let is_anchored = pattern.starts_with('^') && pattern.ends_with('$');
    let is_word = !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    (is_plain_name(&name) || is_anchored && is_word).then_some(name)
}

/// Reads an object's `nodeSelector`. The list is empty if it selects all nodes.
fn read_node_selectors(object: &InputField) -> Vec<LabelSelector> {
    let selector = object.selector("spec.nodeSelector");
    Vec::from_iter(selector.filter(|selector| *selector != LabelSelector::default()))
}

/// Reads the BGP sessions of an object, in both the new and the old API.
fn read_sessions(
    object: &InputField,
    configs: &[&InputField],
    overrides: &[NodeOverride<'_>],
    draft: &mut ImportDraft,
) {
    let origin = object.title();
    for instance in bgp_instances(object) {
        if instance.is_enabled("exportPodCIDR") {
            warn_of_other_routes(&origin, "exportPodCIDR", draft);
        }
        for neighbor in instance_neighbors(instance) {
            let name = router_address(neighbor).or_else(|| neighbor.text("name").map(ToOwned::to_owned));
            let origin = format!("{origin}, peer {}", name.as_deref().unwrap_or("without an address"));
            let session = BgpSessionSettings {
                name: neighbor.text("name").map(ToOwned::to_owned),
                address: router_address(neighbor),
                local_as: instance.positive_number("localASN"),
                // If `peerASN` is 0, Cilium accepts any AS.
                peer_as: neighbor.number("peerASN").map(|asn| {
                    if asn == 0 {
                        RemoteAs::External
                    } else {
                        RemoteAs::Number(asn)
                    }
                }),
                selectors: read_node_selectors(object),
                ..read_session_options(&origin, neighbor, configs, draft)
            };
            for session in split_session(
                session,
                instance.peek_text("name").unwrap_or_default(),
                overrides,
                draft,
            ) {
                bgp::add_session(draft, &origin, session);
            }
        }
    }

    let message = "Cilium can keep its sessions and advertise Bellwether's addresses: add {advertisementType: \
                   Interface, interface: {name: kube-lb0}} to a CiliumBGPAdvertisement, and leave bird.enabled off. If \
                   your Cilium version lacks that type, use the chart's routing daemon";
    draft.add_note(origin, message);
}

/// Reads a session's options from its `CiliumBGPPeerConfig`. With the old API, they are in the neighbor itself.
fn read_session_options(
    origin: &str,
    neighbor: &InputField,
    configs: &[&InputField],
    draft: &mut ImportDraft,
) -> BgpSessionSettings {
    let config = find_peer_config(neighbor, configs);
    if let Some(name) = neighbor.text("peerConfigRef.name").filter(|_| config.is_none()) {
        let message =
            format!("its CiliumBGPPeerConfig {name} is not in the input, so its password and timers are unknown");
        draft.add_warning(origin, message);
    }

    let (options, [port, multihop, timer_prefix]) = match config.and_then(|config| config.get_path("spec")) {
        Some(spec) => (spec, ["transport.peerPort", "ebgpMultihop", "timers."]),
        None => (neighbor, ["peerPort", "eBGPMultihopTTL", ""]),
    };
    let hold_time = bgp::read_hold_time(options, &format!("{timer_prefix}holdTimeSeconds"));
    bgp::accept_default_keepalive(options, &format!("{timer_prefix}keepAliveTimeSeconds"), hold_time);

    let families: BTreeSet<Family> = advertised_families(neighbor, configs)
        .into_iter()
        .map(|(family, _)| family)
        .chain(neighbor.list("families").iter().filter_map(read_family))
        .collect();
    let timers = [
        "bfd.receiveIntervalMilliseconds",
        "bfd.transmitIntervalMilliseconds",
        "bfd.detectionMultiplier",
    ];
    BgpSessionSettings {
        port: options.positive_number(port),
        multihop: options.number(multihop).filter(|hops| *hops > 1),
        hold_time,
        // Cilium negotiates both families by default.
        may_be_dual_stack: families.is_empty(),
        families,
        secret: options.text("authSecretRef").map(bgp::password_secret_key),
        has_graceful_restart: options.is_enabled("gracefulRestart.enabled"),
        bfd: options
            .is_enabled("bfd.enabled")
            .then(|| bgp::read_bfd_timers(origin, options, timers, draft)),
        ..BgpSessionSettings::default()
    }
}
