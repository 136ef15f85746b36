//! Converts MetalLB's pools and advertisements. They are separate custom resources, except in releases up to 0.12,
//! which keep both in one `ConfigMap`.

use std::collections::{BTreeMap, BTreeSet};

use crds::bgp::{BfdTimers, RemoteAs, RouteAttributes};
use crds::selector;
use crds::servicegroup::{MAX_NODE_PREFERENCES, PreferredNodes};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::json;

use crate::input::files;
use crate::migrate::import::bgp::MAX_HOPS;
use crate::migrate::import::draft::{BgpSessionSettings, ForeignPool, ImportDraft, L2Settings};
use crate::migrate::import::dual_announcement::{choose_local_or_routed, is_on_node_link};
use crate::migrate::import::families::BOTH_FAMILIES;
use crate::migrate::import::groups::has_outside_range;
use crate::migrate::import::input::{ImportInput, SourceBalancer, TrustedNamespaces};
use crate::migrate::import::node_selectors::{join_alternatives, merge_alternatives, selector_requirements};
use crate::migrate::import::ranges::{parse_ranges, routed_mode, without_buggy_ips};
use crate::migrate::import::reserved_pools::unmatched_selector;
use crate::migrate::import::route_attributes::{
    MAX_PREPEND_COUNT, NeighborRoutes, merge_attributes, parse_community, route_entries,
};
use crate::migrate::import::selectors::{exact_name_regex, selects_object};
use crate::migrate::import::tracked_field::{InputField, filter_by_kind};
use crate::migrate::import::{bgp, unread_fields};
use crate::output::render::text_if;

const API_GROUP: &str = "metallb.io";

/// Names of the fields that the custom resources and the `ConfigMap` spell differently.
struct FieldSpellings {
    avoid_buggy: &'static str,
    auto_assign: &'static str,
    advertisements: &'static str,
    lengths: [&'static str; 2],
    local_preference: &'static str,
}

const CRD_FIELD_NAMES: FieldSpellings = FieldSpellings {
    avoid_buggy: "avoidBuggyIPs",
    auto_assign: "autoAssign",
    advertisements: "bgpAdvertisements",
    lengths: ["aggregationLength", "aggregationLengthV6"],
    local_preference: "localPref",
};

const CONFIG_MAP_FIELD_NAMES: FieldSpellings = FieldSpellings {
    avoid_buggy: "avoid-buggy-ips",
    auto_assign: "auto-assign",
    advertisements: "bgp-advertisements",
    lengths: ["aggregation-length", "aggregation-length-v6"],
    local_preference: "localpref",
};

/// Reads the pools of the custom resources, or those of one `ConfigMap`.
struct PoolReader<'a> {
    field_names: FieldSpellings,
    /// The communities that advertisements refer to, with their values.
    communities: BTreeMap<&'a str, &'a str>,
    /// The names of the BGP peers.
    neighbors: Vec<&'a str>,
}

pub(crate) fn read_objects(input: &ImportInput, node_subnets: &[IpNet], draft: &mut ImportDraft) {
    let objects = input.objects.iter();
    let objects =
        objects.filter(|object| object.api_group() == API_GROUP || legacy_config_entry(object, "config").is_some());
    let objects = TrustedNamespaces::for_balancer(input, SourceBalancer::Metallb).select_trusted(objects, draft);
    let objects_of_kind = |kind| filter_by_kind(objects.iter().copied(), API_GROUP, kind);

    let communities = objects_of_kind("Community")
        .into_iter()
        .flat_map(|object| object.list("spec.communities"))
        .filter_map(|community| Some((community.text("name")?, community.text("value")?)));
    let peers = objects_of_kind("BGPPeer");
    let neighbors = peers.iter().map(|peer| peer.name());
    let reader = PoolReader {
        field_names: CRD_FIELD_NAMES,
        communities: communities.collect(),
        neighbors: neighbors.filter(|name| !name.is_empty()).collect(),
    };

    let profiles = objects_of_kind("BFDProfile");
    for object in &peers {
        let session = read_bgp_peer(object, &profiles, draft);
        bgp::add_session(draft, &object.title(), session);
    }

    let pools = objects_of_kind("IPAddressPool");
    let l2 = objects_of_kind("L2Advertisement");
    let bgp = objects_of_kind("BGPAdvertisement");
    let node_links = find_node_links(&pools, &l2, node_subnets);
    for object in &pools {
        reader.add_address_pool(object, &l2, &bgp, node_subnets, &node_links, draft);
    }
    for object in objects_of_kind("AddressPool") {
        reader.add_legacy_pool(object.title(), object.name(), spec_of(object), draft);
        if !pools.is_empty() {
            let message = "the input also has IPAddressPools, and MetalLB 0.14 and later use only those. If this pool \
                           is obsolete, delete it and import again";
            draft.add_warning(object.title(), message);
        }
    }

    for advertisement in l2.iter().chain(&bgp) {
        let names = advertisement.texts("spec.ipAddressPools").into_iter();
        for name in names.filter(|name| pools.iter().all(|pool| pool.name() != *name)) {
            let message = format!("it names the pool {name}, which is not in the input");
            draft.add_warning(advertisement.title(), message);
        }
    }
    for advertisement in l2 {
        read_l2_advertisement(advertisement, draft);
    }

    for object in objects {
        if pools.is_empty() {
            read_config_map(object, "config", draft);
        } else if legacy_config_entry(object, "config").is_some() {
            object.mark_read();
            let message = "it is left out, because the input also has IPAddressPools, and MetalLB 0.13 and later \
                           ignore the ConfigMap. If you run an older version, pass only the ConfigMap with -f";
            draft.add_warning(object.title(), message);
        }
    }
}

/// The interfaces that are known to lead to the nodes' own subnets.
fn find_node_links<'a>(pools: &[&InputField], l2: &[&'a InputField], node_subnets: &[IpNet]) -> Vec<&'a str> {
    let mut links = Vec::new();
    for pool in pools {
        let ranges = parse_ranges("", pool.texts("spec.addresses"), &mut ImportDraft::default());
        let advertisements = l2.iter().copied().filter(|object| advertises_pool(object, pool));
        let lists: Vec<_> = advertisements.map(|object| object.texts("spec.interfaces")).collect();
        if let [names] = lists.as_slice()
            && let [name] = names.as_slice()
            && is_on_node_link(&ranges, node_subnets)
        {
            links.push(*name);
        }
    }
    links
}

fn spec_of(object: &InputField) -> &InputField {
    object.get_path("spec").unwrap_or(object)
}

impl PoolReader<'_> {
    /// Adds an `IPAddressPool`, with the settings of its advertisements.
    fn add_address_pool(
        &self,
        object: &InputField,
        l2: &[&InputField],
        bgp: &[&InputField],
        node_subnets: &[IpNet],
        node_links: &[&str],
        draft: &mut ImportDraft,
    ) {
        let spec = spec_of(object);
        let mut pool = self.read_pool(object.title(), object.name(), spec, draft);
        if let Some(settings) = spec.get_path("serviceAllocation") {
            read_service_allocation(&mut pool, settings, draft);
        }

        let is_for_pool = |advertisement: &&InputField| advertises_pool(advertisement, object);
        let l2: Vec<&InputField> = l2.iter().copied().filter(is_for_pool).collect();
        let bgp: Vec<&InputField> = bgp.iter().copied().filter(is_for_pool).collect();
        pool.node_selectors = announcing_nodes(&l2);
        pool.interfaces = common_interfaces(&l2, has_outside_range(&pool, node_subnets));
        pool.preferred_nodes = read_preferred_nodes(&l2, draft);

        let make_routed = |pool: &mut ForeignPool, draft: &mut ImportDraft| {
            let specs: Vec<&InputField> = bgp.iter().copied().map(spec_of).collect();
            self.make_routed(pool, &specs, draft);
            pool.node_selectors = announcing_nodes(&bgp);
        };
        match (l2.is_empty(), bgp.is_empty()) {
            (false, true) => {}
            (false, false) => pool = choose_local_or_routed(pool, make_routed, node_subnets, node_links, draft),
            (true, true) => pool.missing_announcer = Some("no L2Advertisement or BGPAdvertisement selects it"),
            (true, false) => make_routed(&mut pool, draft),
        }
        draft.pools.push(pool);
    }

    /// Adds an `AddressPool` or a pool from the `ConfigMap`. Both of these older forms contain their own
    /// advertisements.
    fn add_legacy_pool(&self, origin: String, name: &str, spec: &InputField, draft: &mut ImportDraft) {
        let mut pool = self.read_pool(origin, name, spec, draft);
        if spec.choice("protocol", "layer2 or bgp") == Some("bgp") {
            let advertisements: Vec<&InputField> = spec.list(self.field_names.advertisements).iter().collect();
            self.make_routed(&mut pool, &advertisements, draft);
        }
        draft.pools.push(pool);
    }

    /// Reads the fields that all kinds of pools have, and returns a local pool.
    fn read_pool(&self, origin: String, name: &str, spec: &InputField, draft: &mut ImportDraft) -> ForeignPool {
        let mut ranges = parse_ranges(&origin, spec.texts("addresses"), draft);
        if spec.is_enabled(self.field_names.avoid_buggy) {
            ranges = without_buggy_ips(&origin, ranges, draft);
        }
        ForeignPool {
            origin,
            name: name.to_owned(),
            ranges,
            is_auto_assigned: spec.flag(self.field_names.auto_assign).unwrap_or(true),
            priority: u64::MAX,
            ..ForeignPool::default()
        }
    }

    /// Turns a pool into a routed pool, with the prefix lengths and attributes of these advertisements.
    fn make_routed(&self, pool: &mut ForeignPool, advertisements: &[&InputField], draft: &mut ImportDraft) {
        let lengths = advertisements
            .iter()
            .map(|advertisement| bgp::read_prefix_lengths(advertisement, self.field_names.lengths));
        pool.mode = routed_mode(&pool.origin, lengths, &pool.ranges, draft);
        // Without advertisements, all neighbors learn the routes.
        if !advertisements.is_empty() {
            self.set_routes(pool, advertisements, draft);
        }
    }

    /// Sets `spec.routes` from these advertisements. The field stays unset if all neighbors learn all routes without
    /// attributes.
    fn set_routes(&self, pool: &mut ForeignPool, advertisements: &[&InputField], draft: &mut ImportDraft) {
        let origin = &pool.origin;
        let mut parsed: Vec<(Vec<&str>, RouteAttributes)> = Vec::new();
        for advertisement in advertisements {
            let mut communities = Vec::new();
            for text in advertisement.texts("communities") {
                match parse_community(self.communities.get(text).copied().unwrap_or(text)) {
                    Some(value) => communities.push(value),
                    None => draft.add_warning(origin, format!("no Community defines {text}, so it is left out")),
                }
            }
            let prepend = advertisement.positive_number::<u64>("asPathPrepend");
            if prepend.is_some_and(|count| count > MAX_PREPEND_COUNT) {
                draft.add_warning(
                    origin,
                    format!("asPathPrepend is reduced to {MAX_PREPEND_COUNT}, the maximum"),
                );
            }
            let attributes = RouteAttributes {
                communities: Some(communities).filter(|communities| !communities.is_empty()),
                local_preference: advertisement.positive_number(self.field_names.local_preference),
                prepend: prepend.and_then(|count| count.min(MAX_PREPEND_COUNT).try_into().ok()),
                ..RouteAttributes::default()
            };
            parsed.push((advertisement.texts("peers"), attributes));
        }

        let listed: BTreeSet<&str> = parsed.iter().flat_map(|(peers, _)| peers.iter().copied()).collect();
        for name in listed.iter().filter(|name| !self.neighbors.contains(name)) {
            let message = format!("it is advertised to the BGPPeer {name}, which is not in the input");
            draft.add_warning(origin, message);
        }

        let neighbors: Vec<Option<&str>> = match self.neighbors.as_slice() {
            [] => listed.into_iter().map(Some).chain([None]).collect(),
            known => known.iter().copied().map(Some).collect(),
        };
        let learned: Vec<_> = neighbors
            .iter()
            .map(|name| learned_routes(origin, *name, &parsed, draft))
            .collect();
        pool.routes = route_entries(origin, &learned, draft);
    }
}

/// Returns the routes that a neighbor learns. Each entry of `advertisements` has the peers that it applies to, and its
/// attributes.
fn learned_routes(
    origin: &str,
    neighbor: Option<&str>,
    advertisements: &[(Vec<&str>, RouteAttributes)],
    draft: &mut ImportDraft,
) -> NeighborRoutes {
    let applicable: Vec<&RouteAttributes> = advertisements
        .iter()
        .filter(|(peers, _)| peers.is_empty() || neighbor.is_some_and(|name| peers.contains(&name)))
        .map(|(_, attributes)| attributes)
        .collect();

    let prepends: BTreeSet<Option<u8>> = applicable.iter().map(|attributes| attributes.prepend).collect();
    if prepends.len() > 1 {
        let message = "its advertisements to one peer differ in asPathPrepend, but spec.routes applies to all nodes \
                       and Services of a group, so the shortest AS path is used. To keep the difference, use your own \
                       routing daemon (docs/routing-reference.md)";
        draft.add_warning(origin, message);
    }

    NeighborRoutes {
        neighbor: neighbor.map(ToOwned::to_owned),
        attributes: (!applicable.is_empty()).then(|| merge_attributes(applicable)),
    }
}

/// Limits a pool to the Services that its `serviceAllocation` selects.
fn read_service_allocation(pool: &mut ForeignPool, settings: &InputField, draft: &mut ImportDraft) {
    pool.priority = settings.positive_number("priority").unwrap_or(u64::MAX);
    read_allowed_namespaces(pool, settings, draft);
    read_service_selectors(pool, settings, draft);
}

fn matches_everything(selector: &LabelSelector) -> bool {
    selector_requirements(selector).next().is_none()
}

/// In MetalLB, a namespace may use the pool if it is listed or if any selector matches it.
fn read_allowed_namespaces(pool: &mut ForeignPool, settings: &InputField, draft: &mut ImportDraft) {
    let namespaces = settings.texts("namespaces");
    let selectors = settings.selectors("namespaceSelectors");
    if selectors.iter().any(matches_everything) {
        return;
    }

    pool.namespaces = namespaces.into_iter().map(ToOwned::to_owned).collect();
    pool.namespace_selector = merge_alternatives(&selectors);
    if pool.namespace_selector.is_some() || selectors.is_empty() {
        return;
    }

    // Keep the selectors that fit into one, so that the pool opens to no further namespace.
    for selector in selectors {
        let alternatives: Vec<_> = pool.namespace_selector.iter().chain([&selector]).cloned().collect();
        if let Some(merged) = merge_alternatives(&alternatives) {
            pool.namespace_selector = Some(merged);
        } else {
            let message = format!(
                "its serviceAllocation.namespaceSelectors cannot be converted to a single namespaceSelector, so the \
                 namespaces that match only {} lose the pool. List them in spec.namespaces, or select a label that all \
                 its namespaces have",
                json!(selector)
            );
            draft.add_warning(&pool.origin, message);
        }
    }
    if !pool.is_for_namespaces() {
        pool.namespace_selector = Some(unmatched_selector());
    }
}

fn read_service_selectors(pool: &mut ForeignPool, settings: &InputField, draft: &mut ImportDraft) {
    let selectors = settings.selectors("serviceSelectors");
    if selectors.is_empty() || selectors.iter().any(matches_everything) {
        return;
    }

    let scope = text_if(pool.is_for_namespaces(), " in its namespaces");
    let message = if !pool.is_auto_assigned {
        format!(
            "its serviceSelectors are left out, because it has autoAssign: false, and a serviceSelector would assign \
             its addresses automatically. Services must name the group, and any Service{scope} can"
        )
    } else if let Some(selector) = merge_alternatives(&selectors) {
        pool.service_selector = Some(selector);
        format!("only Services with matching labels could use it, but any Service{scope} can request its group by name")
    } else {
        pool.is_auto_assigned = false;
        format!(
            "its serviceAllocation.serviceSelectors cannot be converted to a single serviceSelector, so new Services \
             must name the group, and any Service{scope} can. Services that already use the pool get the annotation"
        )
    };
    draft.add_warning(&pool.origin, message);
}

/// Whether an advertisement applies to a pool. It does if it names the pool or selects its labels. An advertisement
/// without names and selectors applies to all pools.
fn advertises_pool(advertisement: &InputField, pool: &InputField) -> bool {
    // An object without a namespace matches any namespace, because Kustomize and Flux fill it in later.
    let namespaces = advertisement.namespace().zip(pool.namespace());
    let is_same_namespace = namespaces.is_none_or(|(a, b)| a == b);

    let names = advertisement.texts("spec.ipAddressPools");
    let selectors = advertisement.selectors("spec.ipAddressPoolSelectors");
    let is_for_all = names.is_empty() && selectors.is_empty();
    let is_selected = selectors.iter().any(|selector| selects_object(selector, pool));
    is_same_namespace && (is_for_all || names.contains(&pool.name()) || is_selected)
}

fn read_l2_advertisement(advertisement: &InputField, draft: &mut ImportDraft) {
    let names = advertisement.texts("spec.interfaces");
    if names.is_empty() {
        let message = "it names no interfaces, so MetalLB answered on all of them. Bellwether uses the interfaces that \
                       have a default route or the node IP. To use another one, set the group's spec.local.interface";
        draft.add_note(advertisement.title(), message);
    }
    draft.announcers.push(L2Settings {
        origin: advertisement.title(),
        interfaces: exact_name_regex(&names),
        pools_have_interfaces: true,
        selectors: advertisement.narrowing_selectors("spec.nodeSelectors"),
    });
}

/// Returns the interfaces of a pool with these L2 advertisements. If one advertisement applies to all interfaces, the
/// result is empty, which allows any interface. A pool outside the nodes' subnets (`is_outside`) keeps the other
/// advertisements' names even then, because only a name can identify its link.
fn common_interfaces(advertisements: &[&InputField], is_outside: bool) -> Vec<String> {
    let lists = advertisements.iter().map(|object| object.texts("spec.interfaces"));
    if !is_outside && lists.clone().any(|names| names.is_empty()) {
        return Vec::new();
    }
    let names: BTreeSet<&str> = lists.flatten().collect();
    names.into_iter().map(ToOwned::to_owned).collect()
}

/// Returns the node selectors for a pool. A node announces the pool if any of the pool's advertisements selects that
/// node.
fn announcing_nodes(advertisements: &[&InputField]) -> Vec<LabelSelector> {
    let lists = advertisements
        .iter()
        .map(|object| object.narrowing_selectors("spec.nodeSelectors"));
    // Collect first, so that the selectors of every advertisement are marked as read.
    join_alternatives(lists.collect::<Vec<_>>())
}

/// The preferred nodes of a pool with these L2 advertisements.
fn read_preferred_nodes(advertisements: &[&InputField], draft: &mut ImportDraft) -> Option<Vec<PreferredNodes>> {
    let path = "spec.preferredNodeSelectors";

    let entries = advertisements.iter().flat_map(|advertisement| advertisement.list(path));
    match entries.map(read_preference).collect::<Option<Vec<_>>>() {
        Some(preferences) if preferences.is_empty() => None,
        Some(preferences) if preferences.len() <= MAX_NODE_PREFERENCES && advertisements.len() == 1 => {
            Some(preferences)
        }
        _ => {
            for advertisement in advertisements.iter().filter(|object| !object.list(path).is_empty()) {
                let message = "preferredNodeSelectors is left out. To prefer nodes, set spec.preferredNodes in its \
                               groups";
                draft.add_note(advertisement.title(), message);
            }
            None
        }
    }
}

fn read_preference(entry: &InputField) -> Option<PreferredNodes> {
    let weight = entry.number("weight")?;
    let preference = entry.selector("preference")?;
    let is_valid = (1..=100).contains(&weight) && selector::read("preferredNodes", &preference).is_ok();
    is_valid.then_some(PreferredNodes { weight, preference })
}

/// Reads a `BGPPeer`.
fn read_bgp_peer(object: &InputField, profiles: &[&InputField], draft: &mut ImportDraft) -> BgpSessionSettings {
    let spec = spec_of(object);
    let bfd = spec.text("bfdProfile").map(|name| {
        let Some(profile) = profiles.iter().find(|profile| profile.name() == name) else {
            return warn_of_missing_profile(&object.title(), name, draft);
        };
        let paths = ["receiveInterval", "transmitInterval", "detectMultiplier"];
        bgp::read_bfd_timers(&profile.title(), spec_of(profile), paths, draft)
    });

    let own_as = spec.positive_number("myASN");
    let local_as = spec.positive_number("localASN").or(own_as);
    let peer_as = match spec.choice("dynamicASN", "internal or external") {
        Some("internal") => local_as.map(RemoteAs::Number),
        Some(_) => Some(RemoteAs::External),
        None => spec.positive_number("peerASN").map(RemoteAs::Number),
    };
    let address = bgp::read_router_address(spec, "peerAddress");
    let interface = address.is_none().then(|| spec.text("interface")).flatten();

    let dual_stack = spec.flag("dualStackAddressFamily");
    let hold_time = bgp::read_hold_time(spec, "holdTime");
    bgp::accept_default_keepalive(spec, "keepaliveTime", hold_time);

    BgpSessionSettings {
        name: Some(object.name().to_owned()),
        source_address: bgp::read_source_address(spec, "sourceAddress", address.as_deref()),
        families: if dual_stack == Some(true) {
            BOTH_FAMILIES.into()
        } else {
            BTreeSet::new()
        },
        address,
        interface: interface.map(ToOwned::to_owned),
        peer_as,
        local_as,
        port: spec.positive_number("peerPort"),
        multihop: spec.is_enabled("ebgpMultiHop").then_some(MAX_HOPS),
        secret: spec.text("passwordSecret.name").map(bgp::password_secret_key),
        has_inline_password: spec.has_secret("password"),
        bfd,
        hold_time,
        has_graceful_restart: spec.is_enabled("enableGracefulRestart"),
        // Releases without dualStackAddressFamily send both families by default.
        may_be_dual_stack: !spec.is_enabled("disableMP") && dual_stack.is_none(),
        selectors: spec.narrowing_selectors("nodeSelectors"),
    }
}

/// Adds a peer of the `ConfigMap`.
fn add_legacy_peer(origin: &str, config: &InputField, peer: &InputField, draft: &mut ImportDraft) {
    let address = bgp::read_router_address(peer, "peer-address");
    let origin = &format!("{origin}, peer {}", address.as_deref().unwrap_or("without an address"));
    let profiles = config.list("bfd-profiles");
    let bfd = peer.text("bfd-profile").map(|name| {
        let Some(profile) = profiles.iter().find(|profile| profile.text("name") == Some(name)) else {
            return warn_of_missing_profile(origin, name, draft);
        };
        let paths = ["receive-interval", "transmit-interval", "detect-multiplier"];
        bgp::read_bfd_timers(origin, profile, paths, draft)
    });

    let session = BgpSessionSettings {
        source_address: bgp::read_source_address(peer, "source-address", address.as_deref()),
        address,
        peer_as: peer.positive_number("peer-asn").map(RemoteAs::Number),
        local_as: peer.positive_number("my-asn"),
        port: peer.positive_number("peer-port"),
        multihop: peer.is_enabled("ebgp-multihop").then_some(MAX_HOPS),
        has_inline_password: peer.has_secret("password"),
        bfd,
        hold_time: bgp::read_hold_time(peer, "hold-time"),
        may_be_dual_stack: true,
        selectors: peer.narrowing_selectors("node-selectors"),
        ..BgpSessionSettings::default()
    };
    bgp::accept_default_keepalive(peer, "keepalive-time", session.hold_time);
    bgp::add_session(draft, origin, session);
}

fn warn_of_missing_profile(origin: &str, name: &str, draft: &mut ImportDraft) -> BfdTimers {
    let message = format!("its BFD profile {name} is not in the input, so the default timers are used");
    draft.add_note(origin, message);
    BfdTimers::default()
}

/// The entry `key` of a `ConfigMap`, if it has MetalLB's format.
pub(crate) fn legacy_config_entry<'a>(object: &'a InputField, key: &str) -> Option<&'a InputField> {
    let entry = object.get_path("data")?.child(key)?;
    let text = entry.peek_text("").filter(|_| object.is_kind("", "ConfigMap"))?;
    (text.contains("address-pools") || text.contains("peer-address")).then_some(entry)
}

/// Reads the entry `key` of a `ConfigMap`, if it has MetalLB's format.
pub(crate) fn read_config_map(object: &InputField, key: &str, draft: &mut ImportDraft) {
    let Some(text) = legacy_config_entry(object, key).and_then(|entry| entry.text("")) else {
        return;
    };
    unread_fields::report_object(object, draft);

    let origin = object.title();
    match files::parse_documents(text) {
        Ok(configs) => configs
            .iter()
            .for_each(|config| read_legacy_config(&origin, &config.into(), draft)),
        Err(error) => draft.add_failure(origin, format!("its {key} is {error}")),
    }
}

fn read_legacy_config(origin: &str, config: &InputField, draft: &mut ImportDraft) {
    let reader = PoolReader {
        field_names: CONFIG_MAP_FIELD_NAMES,
        communities: config
            .entries("bgp-communities")
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.text("")?)))
            .collect(),
        neighbors: Vec::new(),
    };

    for spec in config.list("address-pools") {
        let name = spec.text("name").unwrap_or("pool");
        reader.add_legacy_pool(format!("{origin}, pool {name}"), name, spec, draft);
    }

    for peer in config.list("peers") {
        add_legacy_peer(origin, config, peer, draft);
    }
    unread_fields::report_unread_fields(origin, "config", config, draft);
}
