//! `MetalLB`: pools with advertisements beside them, and the `ConfigMap` of releases up to 0.12, which has both in one text.

use std::collections::{BTreeMap, BTreeSet};

use crds::bgp::{As, BfdTimers, RouteAttributes};
use crds::selector;
use crds::servicegroup::{MOST_PREFERENCES, PreferredNodes};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::bgp::{self, MAX_HOPS, PeerSettings};
use super::field::{Field, of_kind};
use super::routes::{Learned, community, joined, route_entries};
use super::{
    Announcer, ControllerNamespaces, Draft, ImportInput, Peer, Pool, exactly, ranges, routed, selects,
    service_selector, unread, without_buggy,
};
use crate::documents;

const GROUP: &str = "metallb.io";

/// Names of the fields that the custom resources and the `ConfigMap` spell differently.
struct Spelling {
    avoid_buggy: &'static str,
    auto_assign: &'static str,
    advertisements: &'static str,
    lengths: [&'static str; 2],
    local_preference: &'static str,
}

const RESOURCE: Spelling = Spelling {
    avoid_buggy: "avoidBuggyIPs",
    auto_assign: "autoAssign",
    advertisements: "bgpAdvertisements",
    lengths: ["aggregationLength", "aggregationLengthV6"],
    local_preference: "localPref",
};

const CONFIG_MAP: Spelling = Spelling {
    avoid_buggy: "avoid-buggy-ips",
    auto_assign: "auto-assign",
    advertisements: "bgp-advertisements",
    lengths: ["aggregation-length", "aggregation-length-v6"],
    local_preference: "localpref",
};

/// Names that advertisements refer to.
struct Names<'a> {
    /// Communities, with their values.
    communities: BTreeMap<&'a str, &'a str>,
    /// Neighbors of the nodes.
    neighbors: Vec<&'a str>,
}

pub(super) fn read(input: &ImportInput, draft: &mut Draft) {
    let is_its = |object: &&Field| object.group() == GROUP || config_of(object, "config").is_some();
    let objects = ControllerNamespaces::of(input, Peer::Metallb).own(input.objects.iter().filter(is_its), draft);
    let of = |kind| of_kind(objects.iter().copied(), GROUP, kind);

    let communities = of("Community")
        .into_iter()
        .flat_map(|object| object.list("spec.communities"));
    let communities = communities.filter_map(|community| Some((community.text("name")?, community.text("value")?)));
    let names = Names {
        communities: communities.collect(),
        neighbors: of("BGPPeer")
            .into_iter()
            .map(Field::name)
            .filter(|name| !name.is_empty())
            .collect(),
    };

    let (pools, l2, bgp) = (of("IPAddressPool"), of("L2Advertisement"), of("BGPAdvertisement"));
    for object in &pools {
        let pool = address_pool(object, &l2, &bgp, &names, draft);
        draft.pools.push(pool);
    }
    for object in of("AddressPool") {
        let spec = object.at("spec").unwrap_or(object);
        let pool = legacy_pool(object.title(), object.name(), spec, &RESOURCE, &names, draft);
        draft.pools.push(pool);
    }

    for advertisement in l2.iter().chain(&bgp) {
        let is_missing = |name: &&str| pools.iter().all(|pool| pool.name() != *name);
        for name in advertisement
            .texts("spec.ipAddressPools")
            .into_iter()
            .filter(is_missing)
        {
            draft.remark(
                advertisement.title(),
                format!("it names the pool {name}, which is not in the input"),
            );
        }
    }
    for advertisement in l2 {
        layer2(advertisement, draft);
    }

    let profiles = of("BFDProfile");
    for object in of("BGPPeer") {
        let session = peer(object, &profiles, draft);
        bgp::add(draft, &object.title(), session);
    }
    for object in objects {
        config_map(object, "config", draft);
    }
}

/// An `IPAddressPool`, announced as the advertisements say.
fn address_pool(object: &Field, l2: &[&Field], bgp: &[&Field], names: &Names<'_>, draft: &mut Draft) -> Pool {
    let spec = object.at("spec").unwrap_or(object);
    let mut pool = plain_pool(object.title(), object.name(), spec, &RESOURCE, draft);
    if let Some(settings) = spec.at("serviceAllocation") {
        allocation(&mut pool, settings, draft);
    }

    let l2: Vec<&Field> = l2.iter().copied().filter(|one| is_for(one, object)).collect();
    let bgp: Vec<&Field> = bgp.iter().copied().filter(|one| is_for(one, object)).collect();
    pool.nodes = common_nodes(if l2.is_empty() { &bgp } else { &l2 });
    pool.preferred = preferred_nodes(&l2, draft);
    if !l2.is_empty() || pool.nodes.is_none() {
        lost_nodes(&bgp, draft);
    }

    match (l2.is_empty(), bgp.is_empty()) {
        (false, true) => {}
        (false, false) => draft.remark(
            &pool.origin,
            "it is advertised by L2 and by BGP, but a ServiceGroup is either local or remote: this one is local. Put addresses outside \
             the nodes' subnets into a remote group",
        ),
        (true, true) => draft.remark(
            &pool.origin,
            "no L2Advertisement and no BGPAdvertisement selects it, so its addresses were not announced. Here one node announces each of \
             them",
        ),
        (true, false) => {
            let specs: Vec<&Field> = bgp.iter().map(|one| one.at("spec").unwrap_or(one)).collect();
            route(&mut pool, &specs, &RESOURCE, names, draft);
        }
    }
    pool
}

/// An `AddressPool` or a pool of the `ConfigMap`, which contain their advertisements.
fn legacy_pool(
    origin: String,
    name: &str,
    spec: &Field,
    spelling: &Spelling,
    names: &Names<'_>,
    draft: &mut Draft,
) -> Pool {
    let mut pool = plain_pool(origin, name, spec, spelling, draft);
    if spec.choice("protocol", "layer2 or bgp") == Some("bgp") {
        let advertisements: Vec<&Field> = spec.list(spelling.advertisements).iter().collect();
        route(&mut pool, &advertisements, spelling, names, draft);
    }
    pool
}

/// A local pool with the fields that all kinds of pools have.
fn plain_pool(origin: String, name: &str, spec: &Field, spelling: &Spelling, draft: &mut Draft) -> Pool {
    let mut found = ranges(&origin, spec.texts("addresses"), draft);
    if spec.is_on(spelling.avoid_buggy) {
        found = without_buggy(&origin, found, draft);
    }
    Pool {
        origin,
        name: name.to_owned(),
        ranges: found,
        is_open: spec.flag(spelling.auto_assign).unwrap_or(true),
        priority: u64::MAX,
        ..Pool::default()
    }
}

/// Makes a pool a routed one, with the prefix lengths and attributes of these advertisements.
fn route(pool: &mut Pool, advertisements: &[&Field], spelling: &Spelling, names: &Names<'_>, draft: &mut Draft) {
    let lengths = advertisements
        .iter()
        .map(|one| bgp::prefix_lengths(one, spelling.lengths));
    pool.way = routed(&pool.origin, lengths, &pool.ranges, draft);
    // Without advertisements, all neighbors learn the routes.
    if !advertisements.is_empty() {
        pool.routes = route_attributes(&pool.origin, advertisements, spelling, names, draft);
    }
}

/// `spec.routes` for what these advertisements announce; none if all neighbors learn all routes without attributes.
fn route_attributes(
    origin: &str,
    advertisements: &[&Field],
    spelling: &Spelling,
    names: &Names<'_>,
    draft: &mut Draft,
) -> Option<Vec<RouteAttributes>> {
    let mut read: Vec<(Vec<&str>, RouteAttributes)> = Vec::new();
    for advertisement in advertisements {
        let mut communities = Vec::new();
        for text in advertisement.texts("communities") {
            match community(names.communities.get(text).copied().unwrap_or(text)) {
                Some(value) => communities.push(value),
                None => draft.remark(origin, format!("no Community defines {text}, so it is left out")),
            }
        }
        let attributes = RouteAttributes {
            communities: Some(communities).filter(|communities| !communities.is_empty()),
            local_preference: advertisement.positive(spelling.local_preference),
            ..RouteAttributes::default()
        };
        read.push((advertisement.texts("peers"), attributes));
    }

    let learned = |neighbor: Option<&str>| {
        let is_for = |peers: &[&str]| peers.is_empty() || neighbor.is_some_and(|name| peers.contains(&name));
        let of_neighbor: Vec<_> = read.iter().filter(|(peers, _)| is_for(peers)).collect();
        Learned {
            neighbor: neighbor.map(ToOwned::to_owned),
            attributes: (!of_neighbor.is_empty()).then(|| joined(of_neighbor.iter().map(|(_, attributes)| attributes))),
        }
    };
    let listed: BTreeSet<&str> = read.iter().flat_map(|(peers, _)| peers.iter().copied()).collect();
    for name in listed.iter().filter(|name| !names.neighbors.contains(name)) {
        draft.remark(
            origin,
            format!("it is advertised to the BGPPeer {name}, which is not in the input"),
        );
    }
    let learned: Vec<Learned> = if names.neighbors.is_empty() {
        listed.into_iter().map(Some).chain([None]).map(learned).collect()
    } else {
        names.neighbors.iter().copied().map(Some).map(learned).collect()
    };
    route_entries(origin, &learned, draft)
}

/// Limits a pool to the Services that its `serviceAllocation` selects.
fn allocation(pool: &mut Pool, settings: &Field, draft: &mut Draft) {
    let origin = &pool.origin;
    pool.priority = settings.positive("priority").unwrap_or(u64::MAX);

    let by_namespace = !settings.selectors("namespaceSelectors").is_empty();
    if by_namespace {
        draft.remark(
            origin,
            "it selects namespaces by their labels (serviceAllocation.namespaceSelectors): write their names into spec.namespaces of \
             its group",
        );
    }

    let selectors = settings.narrowing_selectors("serviceSelectors");
    let selector = match selectors.as_slice() {
        [one] if pool.is_open && !by_namespace => service_selector(one.clone()).ok().flatten(),
        _ => None,
    };
    let lacks_selector = !selectors.is_empty() && selector.is_none();
    if lacks_selector {
        draft.remark(
            origin,
            "it selects Services by their labels (serviceAllocation.serviceSelectors), but a ServiceGroup has only one \
             serviceSelector. Services must name their group. Services that already have one of its addresses get the annotation",
        );
    }
    pool.is_open &= !by_namespace && !lacks_selector;
    pool.selector = selector;

    let namespaces = settings.texts("namespaces");
    if namespaces.is_empty() {
        return;
    }
    if pool.is_open {
        draft.remark(
            origin,
            "only the namespaces that it lists got its addresses, but any Service can name a ServiceGroup. Set enforceNamespaces: \
             true to close the group to other namespaces. Its namespaces then cannot use other groups",
        );
        pool.namespaces = namespaces.into_iter().map(ToOwned::to_owned).collect();
    } else {
        // The group of a namespace serves all its Services that name none.
        let message = format!(
            "only some Services of namespace {} got its addresses. Its group lists no namespace, because all Services there would \
             use it: Services must name the group. To exclude other namespaces, set namespaces and enforceNamespaces: true",
            namespaces.join(" and ")
        );
        draft.remark(origin, message);
    }
}

/// Whether an advertisement is for a pool: it names it, selects its labels, or does neither and is for all.
fn is_for(advertisement: &Field, pool: &Field) -> bool {
    // Kustomize and Flux fill in the namespace of files that have none.
    let namespaces = advertisement.namespace().zip(pool.namespace());
    let is_near = namespaces.is_none_or(|(one, other)| one == other);

    let names = advertisement.texts("spec.ipAddressPools");
    let selectors = advertisement.selectors("spec.ipAddressPoolSelectors");
    let is_for_all = names.is_empty() && selectors.is_empty();
    let is_selected = selectors.iter().any(|selector| selects(selector, pool));
    is_near && (is_for_all || names.contains(&pool.name()) || is_selected)
}

fn layer2(advertisement: &Field, draft: &mut Draft) {
    let names = advertisement.texts("spec.interfaces");
    if names.is_empty() {
        draft.remark(
            advertisement.title(),
            "it names no interfaces, so MetalLB answers on all of them. Bellwether uses those with a default route or the Node's \
             address: set localInterface of an LBNodeAgent for others",
        );
    }
    draft.announcers.push(Announcer {
        origin: advertisement.title(),
        interfaces: exactly(&names),
        selectors: advertisement.narrowing_selectors("spec.nodeSelectors"),
    });
}

/// The node selector of a pool, if all of its advertisements have the same single one.
fn common_nodes(advertisements: &[&Field]) -> Option<LabelSelector> {
    let all = advertisements
        .iter()
        .map(|one| one.narrowing_selectors("spec.nodeSelectors"));
    let all: Vec<Vec<LabelSelector>> = all.collect();
    let first = all.first()?;
    let [only] = first.as_slice() else { return None };
    let is_common = all.iter().all(|other| other == first);
    (is_common && selector::read("nodeSelector", only).is_ok()).then(|| only.clone())
}

/// Names the BGP advertisements with node selectors, for a pool whose group does not get these.
fn lost_nodes(advertisements: &[&Field], draft: &mut Draft) {
    for advertisement in advertisements {
        if !advertisement.narrowing_selectors("spec.nodeSelectors").is_empty() {
            draft.remark(
                advertisement.title(),
                "only some nodes advertised its routes (nodeSelectors). All nodes with a routing daemon will advertise them, unless \
                 you set spec.nodeSelector of the group",
            );
        }
    }
}

/// The preferred nodes of a pool with these L2 advertisements.
fn preferred_nodes(advertisements: &[&Field], draft: &mut Draft) -> Option<Vec<PreferredNodes>> {
    let path = "spec.preferredNodeSelectors";
    let read = |entry: &Field| {
        let (weight, preference) = (entry.number("weight")?, entry.selector("preference")?);
        let is_valid = (1..=100).contains(&weight) && selector::read("preferredNodes", &preference).is_ok();
        is_valid.then_some(PreferredNodes { weight, preference })
    };

    let entries = advertisements.iter().flat_map(|one| one.list(path));
    match entries.map(read).collect::<Option<Vec<_>>>() {
        Some(all) if all.is_empty() => None,
        Some(all) if all.len() <= MOST_PREFERENCES && advertisements.len() == 1 => Some(all),
        _ => {
            for one in advertisements.iter().filter(|one| !one.list(path).is_empty()) {
                let message = "preferredNodeSelectors is left out: write spec.preferredNodes of its groups";
                draft.remark(one.title(), message);
            }
            None
        }
    }
}

/// A `BGPPeer`.
fn peer(object: &Field, profiles: &[&Field], draft: &mut Draft) -> PeerSettings {
    let spec = object.at("spec").unwrap_or(object);
    let bfd = spec.text("bfdProfile").map(|name| {
        let Some(profile) = profiles.iter().find(|profile| profile.name() == name) else {
            return missing_profile(&object.title(), name, draft);
        };
        let paths = ["receiveInterval", "transmitInterval", "detectMultiplier"];
        bgp::bfd_timers(&profile.title(), profile.at("spec").unwrap_or(profile), paths, draft)
    });

    let own_as = spec.positive("myASN");
    let local_as = spec.positive("localASN").or(own_as);
    let peer_as = match spec.choice("dynamicASN", "internal or external") {
        Some("internal") => local_as.map(As::Number),
        Some(_) => Some(As::External),
        None => spec.positive("peerASN").map(As::Number),
    };
    let address = bgp::address(spec, "peerAddress");
    let interface = if address.is_none() {
        spec.text("interface")
    } else {
        None
    };

    PeerSettings {
        name: Some(object.name().to_owned()),
        address,
        interface: interface.map(ToOwned::to_owned),
        peer_as,
        local_as,
        port: spec.positive("peerPort"),
        multihop: spec.is_on("ebgpMultiHop").then_some(MAX_HOPS),
        secret: spec.text("passwordSecret.name").map(bgp::password_in),
        has_inline_password: spec.has_secret("password"),
        bfd,
        hold_time: bgp::hold_time(spec, "holdTime"),
        has_graceful_restart: spec.is_on("enableGracefulRestart"),
        selectors: spec.narrowing_selectors("nodeSelectors"),
    }
}

/// A peer of the `ConfigMap`.
fn legacy_peer(origin: &str, peer: &Field, profiles: &[Field], draft: &mut Draft) -> PeerSettings {
    let bfd = peer.text("bfd-profile").map(|name| {
        let Some(profile) = profiles.iter().find(|profile| profile.text("name") == Some(name)) else {
            return missing_profile(origin, name, draft);
        };
        let paths = ["receive-interval", "transmit-interval", "detect-multiplier"];
        bgp::bfd_timers(origin, profile, paths, draft)
    });
    PeerSettings {
        address: bgp::address(peer, "peer-address"),
        peer_as: peer.positive("peer-asn").map(As::Number),
        local_as: peer.positive("my-asn"),
        port: peer.positive("peer-port"),
        multihop: peer.is_on("ebgp-multihop").then_some(MAX_HOPS),
        has_inline_password: peer.has_secret("password"),
        bfd,
        hold_time: bgp::hold_time(peer, "hold-time"),
        selectors: peer.narrowing_selectors("node-selectors"),
        ..PeerSettings::default()
    }
}

fn missing_profile(origin: &str, name: &str, draft: &mut Draft) -> BfdTimers {
    draft.remark(
        origin,
        format!("its BFD profile {name} is not in the input: the default timers are used"),
    );
    BfdTimers::default()
}

/// The entry `key` of a `ConfigMap`, if it has MetalLB's format.
pub(super) fn config_of<'a>(object: &'a Field, key: &str) -> Option<&'a Field> {
    let entry = object.at("data")?.key(key).filter(|_| object.is("", "ConfigMap"))?;
    let text = entry.peek("")?;
    (text.contains("address-pools") || text.contains("peer-address")).then_some(entry)
}

/// Reads the entry `key` of a `ConfigMap`, if it has MetalLB's format.
pub(super) fn config_map(object: &Field, key: &str, draft: &mut Draft) {
    let Some(text) = config_of(object, key).and_then(|entry| entry.text("")) else {
        return;
    };
    unread::report_object(object, draft);

    let origin = object.title();
    match documents::parse(text) {
        Ok(configs) => configs
            .iter()
            .for_each(|config| legacy_config(&origin, &config.into(), draft)),
        Err(error) => draft.fail(origin, format!("its {key} is {error}")),
    }
}

fn legacy_config(origin: &str, config: &Field, draft: &mut Draft) {
    let communities = config.entries("bgp-communities").into_iter();
    let names = Names {
        communities: communities
            .filter_map(|(name, value)| Some((name, value.text("")?)))
            .collect(),
        neighbors: Vec::new(),
    };
    for spec in config.list("address-pools") {
        let name = spec.text("name").unwrap_or("pool");
        let pool = legacy_pool(format!("{origin}, pool {name}"), name, spec, &CONFIG_MAP, &names, draft);
        draft.pools.push(pool);
    }

    for peer in config.list("peers") {
        let address = bgp::address(peer, "peer-address");
        let origin = format!("{origin}, peer {}", address.as_deref().unwrap_or("without an address"));
        let session = legacy_peer(&origin, peer, config.list("bfd-profiles"), draft);
        bgp::add(draft, &origin, session);
    }
    unread::report_fields(origin, "config", config, draft);
}
