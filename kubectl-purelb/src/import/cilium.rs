//! Cilium: pools of LB-IPAM, policies that announce them by ARP, and its BGP control plane, old and new.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::bgp::RouteAttributes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::Value;

use super::bgp::{self, PeerSettings, others};
use super::routes::{Learned, Share, community, joined, route_entries};
use super::{
    Announcer, Draft, Peer, Pool, Way, Written, called, is_true, list, name_of, of_kind, ranges, selectors, selects,
    selects_all, text, texts,
};

const GROUP: &str = "cilium.io";
/// The label that stands for a Service's namespace in selectors.
const NAMESPACE: &str = "io.kubernetes.service.namespace";

/// Routes that Cilium announces of some Services.
#[derive(Clone, Debug)]
struct Advert<'a> {
    /// Its object, or the BGP instance of the old API.
    origin: String,
    /// Selects Services; none: all of them.
    selector: Option<&'a Value>,
    lengths: (Option<u8>, Option<u8>),
    attributes: RouteAttributes,
}

/// A neighbor of the nodes, and the routes that it learns.
#[derive(Debug)]
struct LearningPeer<'a> {
    /// None: any neighbor.
    name: Option<String>,
    adverts: Vec<Advert<'a>>,
}

pub(super) fn read(objects: &[Value], draft: &mut Draft) {
    let of = |kind| of_kind(objects, GROUP, kind);
    let policies: Vec<&Value> = of("CiliumL2AnnouncementPolicy").collect();
    let adverts: Vec<(&Value, Advert<'_>)> = of("CiliumBGPAdvertisement")
        .flat_map(|object| list(object, "/spec/advertisements").map(move |one| (object, one)))
        .filter(|(_, one)| {
            text(one, "/advertisementType") == Some("Service")
                && texts(one, "/service/addresses").any(|which| which == "LoadBalancerIP")
        })
        .map(|(object, one)| (object, advert(object, one, draft)))
        .collect();
    let configs: Vec<&Value> = of("CiliumBGPPeerConfig").collect();
    let mut neighbors: Vec<LearningPeer<'_>> = Vec::new();
    let mut has_sessions = false;
    for kind in ["CiliumBGPPeeringPolicy", "CiliumBGPClusterConfig"] {
        for instance in of(kind).flat_map(instances) {
            for neighbor in neighbors_of(instance) {
                has_sessions = true;
                neighbors.push(learning(instance, neighbor, &adverts, &configs, draft));
            }
        }
    }
    if !has_sessions {
        neighbors.push(LearningPeer {
            name: None,
            adverts: adverts.iter().map(|(_, advert)| advert.clone()).collect(),
        });
    }
    let pools: Vec<&Value> = of("CiliumLoadBalancerIPPool").collect();
    if pools.is_empty() && policies.is_empty() && neighbors.iter().all(|neighbor| neighbor.adverts.is_empty()) {
        return;
    }
    draft.peers.insert(Peer::Cilium);
    for object in &pools {
        let mut selectors = policies.iter().map(|policy| policy.pointer("/spec/serviceSelector"));
        let has_l2 = selectors.any(|selector| share(selector, object) > Share::None);
        pool(object, has_l2, &neighbors, draft);
    }
    for policy in &policies {
        announced(policy, draft);
    }
    for kind in ["CiliumBGPPeeringPolicy", "CiliumBGPClusterConfig"] {
        for object in of(kind) {
            sessions(object, &configs, draft);
        }
    }
    for object in configs {
        let known = [
            "authSecretRef",
            "bfd",
            "ebgpMultihop",
            "families",
            "gracefulRestart",
            "timers",
            "transport",
        ];
        let mut lost = others(object.get("spec"), &known);
        lost.extend(others(object.pointer("/spec/timers"), &["holdTimeSeconds"]));
        lost.extend(others(object.pointer("/spec/transport"), &["peerPort"]));
        lost.extend(others(object.pointer("/spec/gracefulRestart"), &["enabled"]));
        if !lost.is_empty() {
            draft.remark(called(object), format!("not carried over: {}", lost.join(", ")));
        }
    }
    for object in of("CiliumBGPNodeConfigOverride") {
        let lost = others(object.get("spec"), &[]).join(", ");
        let message = format!(
            "not carried over: {lost}. In spec.bgp of an LBNodeAgent, neighbors with nodeSelector and localAS do the same"
        );
        draft.remark(called(object), message);
    }
    draft.remark(
        "Cilium",
        "Cilium assigns addresses as long as it has pools. Delete its CiliumLoadBalancerIPPools after you create the ServiceGroups, \
         or set defaultLBServiceIPAM: none",
    );
}

/// An entry of a `CiliumBGPAdvertisement` for addresses of load balancers.
fn advert<'a>(object: &Value, one: &'a Value, draft: &mut Draft) -> Advert<'a> {
    let origin = called(object);
    if one.get("selector").is_none() {
        draft.remark(
            &origin,
            "it has no selector, so Cilium announced no Service by it. import reads it as one for all Services",
        );
    }
    let known = ["advertisementType", "attributes", "selector", "service"];
    let mut lost = others(Some(one), &known);
    let known = ["addresses", "aggregationLengthIPv4", "aggregationLengthIPv6"];
    lost.extend(others(one.get("service"), &known));
    let kinds = texts(one, "/service/addresses").filter(|kind| *kind != "LoadBalancerIP");
    lost.extend(kinds.map(|kind| format!("addresses: {kind}")));
    if !lost.is_empty() {
        draft.remark(&origin, format!("not carried over: {}", lost.join(", ")));
    }
    let length = |key: &str| bgp::number(one.get("service")?, key).and_then(|length| u8::try_from(length).ok());
    Advert {
        selector: one.get("selector"),
        lengths: (length("aggregationLengthIPv4"), length("aggregationLengthIPv6")),
        attributes: attributes(&origin, one.get("attributes"), draft),
        origin,
    }
}

/// Communities and local preference; the other attributes are named in a remark.
fn attributes(origin: &str, settings: Option<&Value>, draft: &mut Draft) -> RouteAttributes {
    let mut lost = others(settings, &["communities", "localPreference"]);
    let mut communities = Vec::new();
    let kinds = settings.and_then(|settings| settings.get("communities"));
    for text in ["/standard", "/wellKnown", "/large"]
        .iter()
        .flat_map(|kind| kinds.into_iter().flat_map(|kinds| texts(kinds, kind)))
    {
        match community(text) {
            Some(community) => communities.push(community),
            None => lost.push(format!("community {text}")),
        }
    }
    if !lost.is_empty() {
        draft.remark(origin, format!("not carried over: {}", lost.join(", ")));
    }
    let preference = settings.and_then(|settings| bgp::number(settings, "localPreference"));
    RouteAttributes {
        communities: Some(communities).filter(|communities| !communities.is_empty()),
        local_preference: preference.and_then(|preference| u32::try_from(preference).ok()),
        ..RouteAttributes::default()
    }
}

/// The BGP instances of an object, of the new API and of the old one.
fn instances(object: &Value) -> impl Iterator<Item = &Value> {
    list(object, "/spec/virtualRouters").chain(list(object, "/spec/bgpInstances"))
}

fn neighbors_of(instance: &Value) -> impl Iterator<Item = &Value> {
    list(instance, "/neighbors").chain(list(instance, "/peers"))
}

/// The configuration that a neighbor refers to.
fn config_of<'a>(neighbor: &Value, configs: &[&'a Value]) -> Option<&'a Value> {
    let name = text(neighbor, "/peerConfigRef/name")?;
    configs.iter().find(|config| name_of(config) == name)?.get("spec")
}

/// A neighbor with the advertisements that its configuration selects.
fn learning<'a>(
    instance: &'a Value,
    neighbor: &'a Value,
    adverts: &[(&Value, Advert<'a>)],
    configs: &[&'a Value],
    draft: &mut Draft,
) -> LearningPeer<'a> {
    let address = router(neighbor);
    let name = text(neighbor, "/name")
        .map(ToOwned::to_owned)
        .or_else(|| address.clone());
    let origin = format!("BGP neighbor {}", name.as_deref().unwrap_or("without an address"));
    if let Some(selector) = instance.get("serviceSelector") {
        let advert = Advert {
            origin,
            selector: Some(selector),
            lengths: (None, None),
            attributes: RouteAttributes::default(),
        };
        return LearningPeer {
            name,
            adverts: vec![advert],
        };
    }
    let families = || {
        config_of(neighbor, configs)
            .into_iter()
            .flat_map(|config| list(config, "/families"))
    };
    let selecting = || families().filter(|family| family.get("advertisements").is_some());
    if selecting().next().is_none() {
        if !adverts.is_empty() && instance.get("peers").is_some() {
            draft.remark(
                origin,
                "no CiliumBGPPeerConfig selects advertisements for it: import assumes that it learns all of them",
            );
        }
        let adverts = adverts.iter().map(|(_, advert)| advert.clone()).collect();
        return LearningPeer { name, adverts };
    }
    // A session with an address carries the routes of its family.
    let own = address
        .and_then(|address| address.parse::<IpAddr>().ok())
        .map(|address| if address.is_ipv4() { "ipv4" } else { "ipv6" });
    let is_own = |family: &&Value| own.is_none() || text(family, "/afi") == own;
    if let Some(other) = selecting().find(|family| !is_own(family)) {
        draft.remark(
            &origin,
            format!(
                "its session also carried routes of {}. Here a session with an address carries those of its own family: add a neighbor with \
                 the router's other address",
                text(other, "/afi").unwrap_or_default()
            ),
        );
    }
    let is_learned = |object: &Value| {
        let mut selectors = selecting()
            .filter(is_own)
            .filter_map(|family| family.get("advertisements"));
        selectors.any(|selector| selects(selector, object.pointer("/metadata/labels")))
    };
    let learned = adverts.iter().filter(|(object, _)| is_learned(object));
    LearningPeer {
        name,
        adverts: learned.map(|(_, advert)| advert.clone()).collect(),
    }
}

/// The address of a neighbor, or `gateway`.
fn router(neighbor: &Value) -> Option<String> {
    let is_gateway = text(neighbor, "/autoDiscovery/mode") == Some("DefaultGateway");
    bgp::address(neighbor, "peerAddress").or_else(|| is_gateway.then(|| "gateway".to_owned()))
}

/// The values of a label that Services of a pool have, by the pool's selector; none if they may have any or none.
fn values_of<'a>(pool: &'a Value, key: &str) -> Option<BTreeSet<&'a str>> {
    let selector = pool.pointer("/spec/serviceSelector")?;
    let labels = selector.get("matchLabels").and_then(Value::as_object);
    if let Some(value) = labels.and_then(|labels| labels.get(key)?.as_str()) {
        return Some(BTreeSet::from([value]));
    }
    let mut expressions = list(selector, "/matchExpressions");
    let of_key = expressions.find(|one| text(one, "/key") == Some(key) && text(one, "/operator") == Some("In"))?;
    Some(texts(of_key, "/values").collect())
}

/// How many Services of a pool a selector of Services selects. Nearly all Services lack a label that a selector excludes.
fn share(selector: Option<&Value>, pool: &Value) -> Share {
    let Some(selector) = selector else { return Share::All };
    let labels = selector
        .get("matchLabels")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let labels = labels.map(|(key, value)| (key.as_str(), "In", BTreeSet::from_iter(value.as_str())));
    let expressions = list(selector, "/matchExpressions").map(|one| {
        let (key, operator) = (text(one, "/key"), text(one, "/operator"));
        let values: BTreeSet<&str> = texts(one, "/values").collect();
        (key.unwrap_or_default(), operator.unwrap_or_default(), values)
    });
    let of_one = |(key, operator, values): (&str, &str, BTreeSet<&str>)| {
        let Some(known) = values_of(pool, key) else {
            return if matches!(operator, "NotIn" | "DoesNotExist") {
                Share::All
            } else {
                Share::Some
            };
        };
        let of_values = if known.is_subset(&values) {
            Share::All
        } else if known.is_disjoint(&values) {
            Share::None
        } else {
            Share::Some
        };
        match (operator, of_values) {
            ("Exists", _) | ("NotIn", Share::None) => Share::All,
            ("DoesNotExist", _) | ("NotIn", Share::All) => Share::None,
            (_, share) => share,
        }
    };
    labels.chain(expressions).map(of_one).min().unwrap_or(Share::All)
}

/// The attributes with which a neighbor learns the routes of a pool; none if it learns none of them.
fn learned(pool: &Value, neighbor: &LearningPeer<'_>, draft: &mut Draft) -> Learned {
    let of = |wanted: Share| -> Vec<&Advert<'_>> {
        let adverts = neighbor.adverts.iter();
        adverts
            .filter(|advert| share(advert.selector, pool) == wanted)
            .collect()
    };
    let (mut whole, parts) = (of(Share::All), of(Share::Some));
    let origin = called(pool);
    if whole.is_empty()
        && let Some(first) = parts.first()
    {
        let is_same = parts.iter().all(|part| part.attributes == first.attributes);
        let what = if is_same {
            ""
        } else {
            ", without communities and local preference"
        };
        draft.remark(
            &origin,
            format!(
                "{} announced only Services with some labels (selector), and a ServiceGroup announces all of its Services{what}: use a group of \
                 its own for the others",
                first.origin
            ),
        );
        if is_same {
            whole.push(*first);
        }
    } else {
        for part in parts
            .iter()
            .filter(|part| part.attributes != RouteAttributes::default())
        {
            draft.remark(
                &origin,
                format!(
                    "{} sets {} for Services with some labels (selector), and spec.routes is for all Services of a ServiceGroup: use a group \
                     of its own for them",
                    part.origin,
                    shown(&part.attributes)
                ),
            );
        }
    }
    let is_learned = !whole.is_empty() || !parts.is_empty();
    Learned {
        neighbor: neighbor.name.clone(),
        attributes: is_learned.then(|| joined(whole.into_iter().map(|advert| &advert.attributes))),
    }
}

/// Attributes as people write them.
fn shown(attributes: &RouteAttributes) -> String {
    let communities = attributes.communities.iter().flatten();
    let communities = communities.map(|community| format!("community {community}"));
    let preference = attributes
        .local_preference
        .map(|preference| format!("local preference {preference}"));
    communities.chain(preference).collect::<Vec<_>>().join(", ")
}

fn pool(object: &Value, has_l2: bool, neighbors: &[LearningPeer<'_>], draft: &mut Draft) {
    let origin = called(object);
    let mut found: Vec<Written> = Vec::new();
    for block in list(object, "/spec/blocks").chain(list(object, "/spec/cidrs")) {
        let text = match (text(block, "/cidr"), text(block, "/start"), text(block, "/stop")) {
            (Some(cidr), ..) => cidr.to_owned(),
            (None, Some(start), Some(stop)) => format!("{start}-{stop}"),
            (None, Some(start), None) => start.to_owned(),
            (None, None, _) => {
                draft.remark(&origin, "one of its blocks has neither cidr nor start, and is left out");
                continue;
            }
        };
        found.extend(ranges(&origin, [text], draft));
    }
    let is_learned = |advert: &&Advert<'_>| share(advert.selector, object) > Share::None;
    let adverts = || {
        neighbors
            .iter()
            .flat_map(|neighbor| &neighbor.adverts)
            .filter(is_learned)
    };
    let is_routed = adverts().next().is_some();
    if is_routed && has_l2 {
        draft.remark(
            &origin,
            "addresses are announced by L2 policies and by BGP, but a ServiceGroup is either local or remote: this one is local. Put \
             addresses outside the nodes' subnets into a remote group",
        );
    } else if !is_routed && !has_l2 {
        draft.remark(
            &origin,
            "no CiliumL2AnnouncementPolicy and no BGP advertisement selects its Services, so its addresses were not announced. \
             Bellwether announces each of them from one node",
        );
    }
    let (mut way, mut attributes) = (Way::Local, None);
    if is_routed && !has_l2 {
        way = super::routed(&origin, adverts().map(|advert| advert.lengths), &found, draft);
        let of_neighbors = neighbors.iter().map(|neighbor| learned(object, neighbor, draft));
        let of_neighbors: Vec<Learned> = of_neighbors.collect();
        attributes = route_entries(&origin, &of_neighbors, draft);
    }
    let known = ["allowFirstLastIPs", "blocks", "cidrs", "disabled", "serviceSelector"];
    let settings = others(object.get("spec"), &known);
    if !settings.is_empty() {
        draft.remark(&origin, format!("not carried over: {}", settings.join(", ")));
    }
    if text(object, "/spec/allowFirstLastIPs") == Some("No") {
        draft.remark(
            &origin,
            "Cilium reserved the first and the last address of each CIDR (allowFirstLastIPs: No): write the ranges without them",
        );
    }
    let is_disabled = is_true(object, "/spec/disabled") == Some(true);
    let (namespaces, selector, is_whole) = audience(&origin, object.pointer("/spec/serviceSelector"), draft);
    draft.pools.push(Pool {
        origin,
        name: name_of(object).to_owned(),
        ranges: found,
        way,
        is_open: is_whole && !is_disabled,
        priority: u64::MAX,
        namespaces,
        selector,
        is_disabled,
        routes: attributes,
        ..Pool::default()
    });
}

/// The namespaces and the labels of the Services that a pool is for, and whether a ServiceGroup can select them.
fn audience(
    origin: &str,
    selector: Option<&Value>,
    draft: &mut Draft,
) -> (BTreeSet<String>, Option<LabelSelector>, bool) {
    let mut namespaces = BTreeSet::new();
    let read = selector.and_then(|selector| serde_json::from_value::<LabelSelector>(selector.clone()).ok());
    let mut labels = read.unwrap_or_default();
    if let Some(namespace) = labels.match_labels.as_mut().and_then(|labels| labels.remove(NAMESPACE)) {
        namespaces.insert(namespace);
    }
    if let Some(expressions) = &mut labels.match_expressions {
        expressions.retain(|one| {
            let is_of_namespaces = one.key == NAMESPACE && one.operator == "In";
            if is_of_namespaces {
                namespaces.extend(one.values.iter().flatten().cloned());
            }
            !is_of_namespaces
        });
    }
    let keys = labels.match_labels.iter().flatten().map(|(key, _)| key);
    let keys = keys.chain(labels.match_expressions.iter().flatten().map(|one| &one.key));
    // Cilium has these for metadata that are no labels.
    let is_special = keys.into_iter().any(|key| key.starts_with("io.kubernetes.service."));
    let labels = super::service_selector(labels).ok().filter(|_| !is_special);
    let Some(labels) = labels else {
        draft.remark(
            origin,
            "its selector cannot be converted to a serviceSelector, so Services must name their group. Services that already have \
             one of its addresses get the annotation",
        );
        return (BTreeSet::new(), None, false);
    };
    if !namespaces.is_empty() || labels.is_some() {
        draft.remark(
            origin,
            "only the Services that it selects (serviceSelector) got its addresses, but any Service can name a ServiceGroup. Set \
             namespaces and enforceNamespaces: true to close the group to other namespaces. Its namespaces then cannot use other \
             groups",
        );
    }
    (namespaces, labels, true)
}

fn announced(policy: &Value, draft: &mut Draft) {
    let patterns: Vec<&str> = texts(policy, "/spec/interfaces").collect();
    let interfaces = match patterns.as_slice() {
        [] => None,
        [one] => Some((*one).to_owned()),
        several => Some(format!("({})", several.join(")|("))),
    };
    let selector = policy.pointer("/spec/nodeSelector").cloned();
    let selectors = selectors(
        &serde_json::json!({"all": selector.into_iter().collect::<Vec<Value>>()}),
        "/all",
    );
    if !selects_all(policy.pointer("/spec/serviceSelector")) {
        draft.remark(
            called(policy),
            "it selects only some Services (serviceSelector), but Bellwether announces every address of a local group",
        );
    }
    let known = [
        "externalIPs",
        "interfaces",
        "loadBalancerIPs",
        "nodeSelector",
        "serviceSelector",
    ];
    let settings = others(policy.get("spec"), &known);
    if !settings.is_empty() {
        draft.remark(called(policy), format!("not carried over: {}", settings.join(", ")));
    }
    if is_true(policy, "/spec/externalIPs") == Some(true) {
        draft.remark(
            called(policy),
            "it also announces spec.externalIPs, which Bellwether does not: set type LoadBalancer and purelb.io/addresses in these \
             Services",
        );
    }
    draft.announcers.push(Announcer {
        origin: called(policy),
        interfaces,
        selectors,
    });
}

/// Sessions, of the new control plane and of the old one.
fn sessions(object: &Value, configs: &[&Value], draft: &mut Draft) {
    let origin = called(object);
    for instance in instances(object) {
        let known = ["localASN", "name", "neighbors", "peers", "serviceSelector"];
        let of_instance = others(Some(instance), &known);
        for neighbor in neighbors_of(instance) {
            let known = [
                "autoDiscovery",
                "eBGPMultihopTTL",
                "holdTimeSeconds",
                "name",
                "peerASN",
                "peerAddress",
                "peerConfigRef",
                "peerPort",
            ];
            let mut lost = [of_instance.clone(), others(Some(neighbor), &known)].concat();
            if neighbor.get("autoDiscovery").is_some() && router(neighbor).is_none() {
                lost.push("autoDiscovery".to_owned());
            }
            let config = config_of(neighbor, configs);
            let of = |at: &str, key: &str| bgp::number(config?.pointer(at)?, key);
            let secret = config.and_then(|config| text(config, "/authSecretRef"));
            let mut session = PeerSettings {
                name: text(neighbor, "/name").map(ToOwned::to_owned),
                local_as: bgp::number(instance, "localASN"),
                address: router(neighbor),
                peer_as: bgp::number(neighbor, "peerASN"),
                port: bgp::number(neighbor, "peerPort").or_else(|| of("/transport", "peerPort")),
                multihop: bgp::number(neighbor, "eBGPMultihopTTL")
                    .or_else(|| of("", "ebgpMultihop"))
                    .filter(|hops| *hops > 1),
                hold_time: bgp::number(neighbor, "holdTimeSeconds").or_else(|| of("/timers", "holdTimeSeconds")),
                secret: secret.map(|name| (name.to_owned(), "password".to_owned())),
                has_graceful_restart: config.and_then(|config| is_true(config, "/gracefulRestart/enabled"))
                    == Some(true),
                has_bfd: config.and_then(|config| is_true(config, "/bfd/enabled")) == Some(true),
                bfd: (
                    of("/bfd", "transmitIntervalMilliseconds"),
                    of("/bfd", "detectionMultiplier"),
                ),
                others: lost,
                ..PeerSettings::default()
            };
            if let Some(selector) = object.pointer("/spec/nodeSelector") {
                session.select(selector);
            }
            let name = text(neighbor, "/peerAddress").or_else(|| text(neighbor, "/name"));
            let name = name.unwrap_or("without an address");
            bgp::add(draft, &format!("{origin}, peer {name}"), session);
        }
    }
    draft.remark(
        origin,
        "Cilium can keep its sessions and announce the addresses of this load balancer: give a CiliumBGPAdvertisement the entry \
         {advertisementType: Interface, interface: {name: kube-lb0}}, and leave bird.enabled off. Versions without that type need the chart's \
         routing daemon",
    );
}
