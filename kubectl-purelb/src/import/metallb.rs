//! `MetalLB`: pools with advertisements beside them, and the `ConfigMap` of releases up to 0.12, which has both in one text.

use std::collections::{BTreeMap, BTreeSet};

use crds::bgp::RouteAttributes;
use crds::selector;
use crds::servicegroup::{MOST_PREFERENCES, PreferredNodes};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::{Value, json};

use super::bgp::{self, FAR, PeerSettings, others};
use super::routes::{Learned, community, joined, route_entries};
use super::{
    Announcer, ControllerNamespaces, Draft, Peer, Pool, Way, Written, called, exactly, is_true, list, name_of, of_kind,
    ranges, selectors, selects, selects_all, service_selector, text, texts, without_buggy,
};

const GROUP: &str = "metallb.io";

pub(super) fn read(objects: &[Value], draft: &mut Draft) {
    let is_its = |object: &&Value| match text(object, "/data/config") {
        Some(config) => config.contains("address-pools") || config.contains("peer-address"),
        None => text(object, "/apiVersion").is_some_and(|version| version.starts_with("metallb.io/")),
    };
    let objects = ControllerNamespaces::of(objects, Peer::Metallb).own(objects.iter().filter(is_its), draft);
    let of = |kind| of_kind(objects.iter().copied(), GROUP, kind);
    let names: BTreeMap<&str, &str> = of("Community")
        .flat_map(|object| list(object, "/spec/communities"))
        .filter_map(|community| Some((text(community, "/name")?, text(community, "/value")?)))
        .collect();
    let pools: Vec<&Value> = of("IPAddressPool").chain(of("AddressPool")).collect();
    let (l2, bgp): (Vec<&Value>, Vec<&Value>) = (of("L2Advertisement").collect(), of("BGPAdvertisement").collect());
    let names = Names {
        communities: names,
        neighbors: of("BGPPeer").map(name_of).filter(|name| !name.is_empty()).collect(),
    };
    if !pools.is_empty() {
        draft.peers.insert(Peer::Metallb);
    }
    for pool in &pools {
        let is_legacy = text(pool, "/kind") == Some("AddressPool");
        resource(pool, is_legacy, &l2, &bgp, &names, draft);
    }
    for advertisement in &l2 {
        layer2(advertisement, draft);
    }
    for advertisement in &bgp {
        routes(advertisement, draft);
    }
    let profiles: Vec<&Value> = of("BFDProfile").collect();
    peers(of("BGPPeer"), &profiles, draft);
    for object in profiles {
        lost(&called(object), &others(object.get("spec"), &TIMERS), draft);
    }
    for config in of_kind(objects.iter().copied(), "", "ConfigMap") {
        draft.peers.insert(Peer::Metallb);
        config_map(config, text(config, "/data/config").unwrap_or_default(), draft);
    }
}

/// Names that advertisements refer to.
struct Names<'a> {
    /// Communities, with their values.
    communities: BTreeMap<&'a str, &'a str>,
    /// Neighbors of the nodes.
    neighbors: Vec<&'a str>,
}

fn resource(object: &Value, is_legacy: bool, l2: &[&Value], bgp: &[&Value], names: &Names<'_>, draft: &mut Draft) {
    let (mut attributes, mut nodes, mut preferred) = (None, None, None);
    let (origin, name) = (called(object), name_of(object));
    let is_careful = is_true(object, "/spec/avoidBuggyIPs");
    let found = ranges_of(&origin, texts(object, "/spec/addresses"), is_careful, draft);
    let way = if is_legacy {
        let is_routed = text(object, "/spec/protocol") == Some("bgp");
        let advertisements: Vec<&Value> = list(object, "/spec/bgpAdvertisements").collect();
        if is_routed {
            attributes = route_attributes(&origin, &advertisements, names, draft);
            routed(&origin, &advertisements, &found, draft)
        } else {
            Way::Local
        }
    } else {
        let routes: Vec<&Value> = bgp.iter().copied().filter(|one| is_for(one, object)).collect();
        let l2: Vec<&Value> = l2.iter().copied().filter(|one| is_for(one, object)).collect();
        let has_l2 = !l2.is_empty();
        nodes = common_nodes(if has_l2 { &l2 } else { &routes });
        preferred = preferred_nodes(&l2, draft);
        if has_l2 || nodes.is_none() {
            lost_nodes(&routes, draft);
        }
        if has_l2 && !routes.is_empty() {
            draft.remark(
                &origin,
                "it is advertised by L2 and by BGP, but a ServiceGroup is either local or remote: this one is local. Put addresses \
                 outside the nodes' subnets into a remote group",
            );
        } else if !has_l2 && routes.is_empty() {
            draft.remark(
                &origin,
                "no L2Advertisement and no BGPAdvertisement selects it, so its addresses were not announced. Here one node announces each of \
                 them",
            );
        }
        if has_l2 || routes.is_empty() {
            Way::Local
        } else {
            let specs = routes.iter().map(|one| one.get("spec").unwrap_or(&Value::Null));
            let specs: Vec<&Value> = specs.collect();
            attributes = route_attributes(&origin, &specs, names, draft);
            routed(&origin, &specs, &found, draft)
        }
    };
    let known = [
        "addresses",
        "autoAssign",
        "avoidBuggyIPs",
        "bgpAdvertisements",
        "protocol",
        "serviceAllocation",
    ];
    lost(&origin, &others(object.get("spec"), &known), draft);
    let is_open = is_true(object, "/spec/autoAssign").unwrap_or(true);
    let audience = allocation(&origin, object.pointer("/spec/serviceAllocation"), is_open, draft);
    // 0 is no priority, and comes last.
    let priority = object
        .pointer("/spec/serviceAllocation/priority")
        .and_then(Value::as_u64);
    draft.pools.push(Pool {
        origin,
        name: name.to_owned(),
        ranges: found,
        way,
        is_open: is_open && !audience.is_partial,
        priority: priority.filter(|priority| *priority > 0).unwrap_or(u64::MAX),
        namespaces: audience.namespaces,
        selector: audience.selector,
        nodes,
        preferred,
        routes: attributes,
        ..Pool::default()
    });
}

/// `spec.routes` for what these advertisements announce; none if all neighbors learn all routes without attributes.
fn route_attributes(
    origin: &str,
    advertisements: &[&Value],
    names: &Names<'_>,
    draft: &mut Draft,
) -> Option<Vec<RouteAttributes>> {
    if advertisements.is_empty() {
        // MetalLB's default: all neighbors learn them.
        return None;
    }
    let mut read: Vec<(Vec<&str>, RouteAttributes)> = Vec::new();
    for advertisement in advertisements {
        let mut communities = Vec::new();
        for text in texts(advertisement, "/communities") {
            let value = names.communities.get(text).copied().unwrap_or(text);
            if let Some(value) = community(value) {
                communities.push(value);
            } else {
                let message = format!("no Community defines {text}, so it is left out");
                draft.remark(origin, message);
            }
        }
        let mut preferences = ["localPref", "localpref"].iter();
        let preference = preferences.find_map(|key| bgp::number(advertisement, key));
        let attributes = RouteAttributes {
            communities: Some(communities).filter(|communities| !communities.is_empty()),
            local_preference: preference
                .filter(|preference| *preference > 0)
                .and_then(|preference| u32::try_from(preference).ok()),
            ..RouteAttributes::default()
        };
        read.push((texts(advertisement, "/peers").collect(), attributes));
    }
    let learned = |neighbor: Option<&str>| {
        let is_for = |peers: &[&str]| peers.is_empty() || neighbor.is_some_and(|name| peers.contains(&name));
        let of_neighbor: Vec<_> = read.iter().filter(|(peers, _)| is_for(peers)).collect();
        Learned {
            neighbor: neighbor.map(ToOwned::to_owned),
            attributes: (!of_neighbor.is_empty()).then(|| joined(of_neighbor.iter().map(|(_, attributes)| attributes))),
        }
    };
    let learned: Vec<Learned> = if names.neighbors.is_empty() {
        let listed: BTreeSet<&str> = read.iter().flat_map(|(peers, _)| peers.iter().copied()).collect();
        listed.into_iter().map(Some).chain([None]).map(learned).collect()
    } else {
        names.neighbors.iter().copied().map(Some).map(learned).collect()
    };
    route_entries(origin, &learned, draft)
}

/// Says in a remark which settings an object has that are not carried over.
fn lost(origin: &str, settings: &[String], draft: &mut Draft) {
    if !settings.is_empty() {
        draft.remark(origin, format!("not carried over: {}", settings.join(", ")));
    }
}

/// The Services that get addresses of a pool without asking.
#[derive(Default)]
struct Audience {
    namespaces: BTreeSet<String>,
    selector: Option<LabelSelector>,
    /// A ServiceGroup cannot select them.
    is_partial: bool,
}

fn allocation(origin: &str, allocation: Option<&Value>, is_open: bool, draft: &mut Draft) -> Audience {
    let Some(allocation) = allocation else {
        return Audience::default();
    };
    let namespaces: BTreeSet<String> = texts(allocation, "/namespaces").map(ToOwned::to_owned).collect();
    let by_namespace = list(allocation, "/namespaceSelectors").next().is_some();
    if by_namespace {
        draft.remark(
            origin,
            "it selects namespaces by their labels (serviceAllocation.namespaceSelectors): write their names into spec.namespaces of \
             its group",
        );
    }
    let selectors = selectors(allocation, "/serviceSelectors");
    let mut all = list(allocation, "/serviceSelectors").peekable();
    let by_service = all.peek().is_some() && !all.any(|one| selects_all(Some(one)));
    let selector = match selectors.as_slice() {
        [one] if is_open && !by_namespace => service_selector(one.clone()).ok().flatten(),
        _ => None,
    };
    if by_service && selector.is_none() {
        draft.remark(
            origin,
            "it selects Services by their labels (serviceAllocation.serviceSelectors), but a ServiceGroup has only one \
             serviceSelector. Services must name their group. Services that already have one of its addresses get the annotation",
        );
    }
    let known = ["namespaces", "namespaceSelectors", "priority", "serviceSelectors"];
    lost(origin, &others(Some(allocation), &known), draft);
    let is_partial = by_namespace || (by_service && selector.is_none());
    if !namespaces.is_empty() && (is_partial || !is_open) {
        // Here a namespace's group is what all its Services get that name none.
        let listed: Vec<&str> = namespaces.iter().map(String::as_str).collect();
        let message = format!(
            "only some Services of namespace {} got its addresses. Its group lists no namespace, because all Services there would \
             use it: Services must name the group. To exclude other namespaces, set namespaces and enforceNamespaces: true",
            listed.join(" and ")
        );
        draft.remark(origin, message);
        return Audience {
            is_partial: true,
            ..Audience::default()
        };
    }
    if !namespaces.is_empty() {
        draft.remark(
            origin,
            "only the namespaces that it lists got its addresses, but any Service can name a ServiceGroup. Set enforceNamespaces: \
             true to close the group to other namespaces. Its namespaces then cannot use other groups",
        );
    }
    Audience {
        namespaces,
        selector,
        is_partial,
    }
}

/// The ranges of a pool; `is_careful`: without addresses that end in 0 or 255.
fn ranges_of<'a>(
    origin: &str,
    texts: impl Iterator<Item = &'a str>,
    is_careful: Option<bool>,
    draft: &mut Draft,
) -> Vec<Written> {
    let found = ranges(origin, texts, draft);
    if is_careful == Some(true) {
        without_buggy(origin, found, draft)
    } else {
        found
    }
}

/// Whether an advertisement is for a pool: it names it, selects its labels, or does neither and is for all.
fn is_for(advertisement: &Value, pool: &Value) -> bool {
    let is_near = text(advertisement, "/metadata/namespace") == text(pool, "/metadata/namespace");
    let mut names = texts(advertisement, "/spec/ipAddressPools").peekable();
    let mut selectors = list(advertisement, "/spec/ipAddressPoolSelectors").peekable();
    let is_for_all = names.peek().is_none() && selectors.peek().is_none();
    let labels = pool.pointer("/metadata/labels");
    let is_named = names.any(|name| name == name_of(pool));
    is_near && (is_for_all || is_named || selectors.any(|selector| selects(selector, labels)))
}

/// The way of addresses that these advertisements are for.
fn routed(origin: &str, advertisements: &[&Value], ranges: &[Written], draft: &mut Draft) -> Way {
    let length = |advertisement: &Value, keys: [&str; 2]| {
        let mut found = keys.iter().filter_map(|key| advertisement.get(key)?.as_u64());
        found.next().and_then(|length| u8::try_from(length).ok())
    };
    let lengths = advertisements.iter().map(|advertisement| {
        (
            length(advertisement, ["aggregationLength", "aggregation-length"]),
            length(advertisement, ["aggregationLengthV6", "aggregation-length-v6"]),
        )
    });
    super::routed(origin, lengths, ranges, draft)
}

fn layer2(advertisement: &Value, draft: &mut Draft) {
    let names: Vec<&str> = texts(advertisement, "/spec/interfaces").collect();
    if names.is_empty() {
        draft.remark(
            called(advertisement),
            "it names no interfaces, so MetalLB answers on all of them. Bellwether uses those with a default route or the Node's \
             address: set localInterface of an LBNodeAgent for others",
        );
    }
    let known = [
        "interfaces",
        "ipAddressPoolSelectors",
        "ipAddressPools",
        "nodeSelectors",
        "preferredNodeSelectors",
    ];
    lost(
        &called(advertisement),
        &others(advertisement.get("spec"), &known),
        draft,
    );
    draft.announcers.push(Announcer {
        origin: called(advertisement),
        interfaces: exactly(&names),
        selectors: selectors(advertisement, "/spec/nodeSelectors"),
    });
}

fn routes(advertisement: &Value, draft: &mut Draft) {
    let known = [
        "aggregationLength",
        "aggregationLengthV6",
        "communities",
        "ipAddressPoolSelectors",
        "ipAddressPools",
        "localPref",
        "nodeSelectors",
        "peers",
    ];
    lost(
        &called(advertisement),
        &others(advertisement.get("spec"), &known),
        draft,
    );
}

/// The node selector of a pool, if all of its advertisements have the same single one.
fn common_nodes(advertisements: &[&Value]) -> Option<LabelSelector> {
    let only = |advertisement: &&Value| match advertisement.pointer("/spec/nodeSelectors")?.as_array()?.as_slice() {
        [only] => serde_json::from_value::<LabelSelector>(only.clone()).ok(),
        _ => None,
    };
    let mut all = advertisements.iter().map(only);
    let first = all.next()??;
    let is_common = all.all(|other| other.as_ref() == Some(&first));
    (is_common && selector::read("nodeSelector", &first).is_ok()).then_some(first)
}

/// Names the BGP advertisements with node selectors, for a pool whose group does not get these.
fn lost_nodes(advertisements: &[&Value], draft: &mut Draft) {
    for advertisement in advertisements {
        if list(advertisement, "/spec/nodeSelectors").any(|selector| !selects_all(Some(selector))) {
            draft.remark(
                called(advertisement),
                "only some nodes advertised its routes. All nodes with a routing daemon will advertise them, unless you set \
                 spec.nodeSelector of the group",
            );
        }
    }
}

/// The preferred nodes of a pool with these L2 advertisements.
fn preferred_nodes(advertisements: &[&Value], draft: &mut Draft) -> Option<Vec<PreferredNodes>> {
    let at = "/spec/preferredNodeSelectors";
    let read = |entry: &Value| {
        let entry: PreferredNodes = serde_json::from_value(entry.clone()).ok()?;
        let is_valid = (1..=100).contains(&entry.weight) && selector::read("preferredNodes", &entry.preference).is_ok();
        is_valid.then_some(entry)
    };
    let entries = advertisements.iter().flat_map(|one| list(one, at));
    match entries.map(read).collect::<Option<Vec<_>>>() {
        Some(all) if all.is_empty() => None,
        Some(all) if all.len() <= MOST_PREFERENCES && advertisements.len() == 1 => Some(all),
        _ => {
            for one in advertisements.iter().filter(|one| list(one, at).next().is_some()) {
                draft.remark(
                    called(one),
                    "preferredNodeSelectors is left out: write spec.preferredNodes of its groups",
                );
            }
            None
        }
    }
}

/// Fields of a `BFDProfile` that an LBNodeAgent has.
const TIMERS: [&str; 3] = ["detectMultiplier", "receiveInterval", "transmitInterval"];

fn peers<'a>(peers: impl Iterator<Item = &'a Value>, profiles: &[&Value], draft: &mut Draft) {
    for peer in peers {
        let Some(spec) = peer.get("spec") else { continue };
        let known = [
            "bfdProfile",
            "dynamicASN",
            "ebgpMultiHop",
            "enableGracefulRestart",
            "holdTime",
            "interface",
            "localASN",
            "myASN",
            "nodeSelectors",
            "passwordSecret",
            "peerASN",
            "peerAddress",
            "peerPort",
        ];
        let secret = text(spec, "/passwordSecret/name").map(|name| (name.to_owned(), "password".to_owned()));
        let profile = text(spec, "/bfdProfile").filter(|name| !name.is_empty());
        let profile = profile.and_then(|name| profiles.iter().find(|profile| name_of(profile) == name)?.get("spec"));
        let timer = |key: &str| profile.and_then(|profile| bgp::number(profile, key));
        let local_as = bgp::number(spec, "localASN").filter(|number| *number > 0);
        let local_as = local_as.or_else(|| bgp::number(spec, "myASN"));
        let dynamic = text(spec, "/dynamicASN");
        let mut session = PeerSettings {
            name: Some(name_of(peer).to_owned()).filter(|name| !name.is_empty()),
            interface: text(spec, "/interface")
                .filter(|name| !name.is_empty())
                .map(ToOwned::to_owned),
            is_external: dynamic == Some("external"),
            has_graceful_restart: is_true(spec, "/enableGracefulRestart") == Some(true),
            bfd: (timer("transmitInterval"), timer("detectMultiplier")),
            local_as,
            address: bgp::address(spec, "peerAddress"),
            peer_as: match dynamic {
                Some("internal") => local_as,
                _ => bgp::number(spec, "peerASN").filter(|number| *number > 0),
            },
            port: bgp::number(spec, "peerPort"),
            multihop: (is_true(spec, "/ebgpMultiHop") == Some(true)).then_some(FAR),
            secret,
            has_bfd: text(spec, "/bfdProfile").is_some_and(|name| !name.is_empty()),
            hold_time: bgp::seconds(spec, "holdTime"),
            others: others(Some(spec), &known),
            ..PeerSettings::default()
        };
        session.select_any(list(spec, "/nodeSelectors").filter(|selector| !selects_all(Some(selector))));
        bgp::add(draft, &called(peer), session);
    }
}

/// A peer of the old configuration.
fn old_peer(peer: &Value) -> PeerSettings {
    let known = [
        "bfd-profile",
        "ebgp-multihop",
        "hold-time",
        "my-asn",
        "node-selectors",
        "peer-address",
        "peer-asn",
        "peer-port",
    ];
    let mut session = PeerSettings {
        local_as: bgp::number(peer, "my-asn"),
        address: bgp::address(peer, "peer-address"),
        peer_as: bgp::number(peer, "peer-asn"),
        port: bgp::number(peer, "peer-port"),
        multihop: (is_true(peer, "/ebgp-multihop") == Some(true)).then_some(FAR),
        has_bfd: text(peer, "/bfd-profile").is_some_and(|name| !name.is_empty()),
        hold_time: bgp::seconds(peer, "hold-time"),
        others: others(Some(peer), &known),
        ..PeerSettings::default()
    };
    // Its selectors are written like those of the API, in other letters.
    let selectors: Vec<Value> = list(peer, "/node-selectors")
        .map(|selector| json!({"matchLabels": selector.get("match-labels"), "matchExpressions": selector.get("match-expressions")}))
        .collect();
    session.select_any(selectors.iter().filter(|selector| !selects_all(Some(selector))));
    session
}

fn config_map(object: &Value, text_: &str, draft: &mut Draft) {
    let origin = called(object);
    let config: Value = match serde_saphyr::from_str(text_) {
        Ok(config) => config,
        Err(error) => {
            let error = error.to_string();
            let line = error.lines().next().unwrap_or_default();
            draft.remark(origin, format!("its config is not valid YAML: {line}"));
            return;
        }
    };
    let communities: BTreeMap<&str, &str> = config
        .get("bgp-communities")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
        .collect();
    let names = Names {
        communities,
        neighbors: Vec::new(),
    };
    for pool in list(&config, "/address-pools") {
        let name = text(pool, "/name").unwrap_or("pool");
        let origin = format!("{origin}, pool {name}");
        let is_careful = is_true(pool, "/avoid-buggy-ips");
        let found = ranges_of(&origin, texts(pool, "/addresses"), is_careful, draft);
        let advertisements: Vec<&Value> = list(pool, "/bgp-advertisements").collect();
        let mut attributes = None;
        let way = if text(pool, "/protocol") == Some("bgp") {
            attributes = route_attributes(&origin, &advertisements, &names, draft);
            routed(&origin, &advertisements, &found, draft)
        } else {
            Way::Local
        };
        let known = [
            "addresses",
            "auto-assign",
            "avoid-buggy-ips",
            "bgp-advertisements",
            "name",
            "protocol",
        ];
        let of_routes = advertisements.iter().flat_map(|one| {
            others(
                Some(one),
                &[
                    "aggregation-length",
                    "aggregation-length-v6",
                    "communities",
                    "localpref",
                ],
            )
        });
        lost(
            &origin,
            &others(Some(pool), &known)
                .into_iter()
                .chain(of_routes)
                .collect::<Vec<_>>(),
            draft,
        );
        draft.pools.push(Pool {
            origin,
            name: name.to_owned(),
            ranges: found,
            way,
            is_open: is_true(pool, "/auto-assign").unwrap_or(true),
            priority: u64::MAX,
            routes: attributes,
            ..Pool::default()
        });
    }
    for peer in list(&config, "/peers") {
        let name = text(peer, "/peer-address").unwrap_or("without an address");
        bgp::add(draft, &format!("{origin}, peer {name}"), old_peer(peer));
    }
    let known = ["address-pools", "bgp-communities", "peers"];
    let settings = others(Some(&config), &known);
    if !settings.is_empty() {
        let advice = "spec.bgp.bfd of an LBNodeAgent has the timers of BFD";
        draft.remark(origin, format!("not carried over: {}. {advice}", settings.join(", ")));
    }
}
