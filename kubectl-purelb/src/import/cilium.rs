//! Cilium: pools of LB-IPAM, policies that announce them by ARP, and its BGP control plane, old and new.

use std::collections::BTreeSet;

use crds::bgp::{As, RouteAttributes};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::bgp::{self, PeerSettings};
use super::field::{Field, of_kind};
use super::routes::{Learned, Share, community, joined, route_entries};
use super::{
    Announcer, ControllerNamespaces, Draft, ImportInput, Peer, Pool, WrittenRange, metallb, ranges, routed, selects,
    without_ends,
};

const GROUP: &str = "cilium.io";
/// The label that stands for a Service's namespace in selectors.
const NAMESPACE: &str = "io.kubernetes.service.namespace";
/// The key of the `ConfigMap` `bgp-config`, which Cilium's first BGP speaker read. Its format is MetalLB's.
const CONFIG_KEY: &str = "config.yaml";

/// Routes that Cilium announces of some Services.
#[derive(Clone, Debug)]
struct Advert {
    /// Its object, or the BGP instance of the old API.
    origin: String,
    /// Selects Services.
    selector: LabelSelector,
    lengths: (Option<u8>, Option<u8>),
    attributes: RouteAttributes,
}

/// A neighbor of the nodes, and the routes that it learns.
#[derive(Debug)]
struct LearningPeer {
    /// None: any neighbor.
    name: Option<String>,
    adverts: Vec<Advert>,
}

pub(super) fn read(input: &ImportInput, draft: &mut Draft) {
    let configs = input
        .objects
        .iter()
        .filter(|object| metallb::config_of(object, CONFIG_KEY).is_some());
    for object in ControllerNamespaces::of(input, Peer::Cilium).own(configs, draft) {
        metallb::config_map(object, CONFIG_KEY, draft);
    }

    let of = |kind| of_kind(&input.objects, GROUP, kind);
    let mut adverts: Vec<(&Field, Advert)> = Vec::new();
    for object in of("CiliumBGPAdvertisement") {
        let entries = object.list("spec.advertisements").iter();
        adverts.extend(entries.filter_map(|entry| Some((object, advert(object, entry, draft)?))));
    }

    let (pools, configs) = (of("CiliumLoadBalancerIPPool"), of("CiliumBGPPeerConfig"));
    let clusters = [of("CiliumBGPPeeringPolicy"), of("CiliumBGPClusterConfig")].concat();
    let policies = of("CiliumL2AnnouncementPolicy").into_iter();
    let l2: Vec<LabelSelector> = policies.filter_map(|policy| l2_policy(policy, draft)).collect();
    let has_selector = |instance: &Field| instance.at("serviceSelector").is_some();
    if pools.is_empty() && adverts.is_empty() && !clusters.iter().flat_map(|one| instances(one)).any(has_selector) {
        for object in clusters.iter().chain(&configs) {
            object.mark_read();
            draft.remark(
                object.title(),
                "it is left out: the input has no pool, and no advertisement for Services",
            );
        }
        return;
    }

    let mut neighbors: Vec<LearningPeer> = Vec::new();
    for object in &clusters {
        sessions(object, &configs, draft);
        for instance in instances(object) {
            neighbors.extend(neighbors_of(instance).map(|one| learning(instance, one, &adverts, &configs, draft)));
        }
    }
    if neighbors.is_empty() {
        let adverts = adverts.into_iter().map(|(_, advert)| advert).collect();
        neighbors.push(LearningPeer { name: None, adverts });
    }

    for object in pools {
        pool(object, &l2, &neighbors, draft);
    }
    for object in of("CiliumBGPNodeConfigOverride") {
        let message =
            "to give a node other settings, use neighbors with nodeSelector and localAS in spec.bgp of an LBNodeAgent";
        draft.remark(object.title(), message);
    }
    draft.remark(
        "Cilium",
        "Cilium assigns addresses as long as it has pools. Delete its CiliumLoadBalancerIPPools after you create the ServiceGroups, \
         or set defaultLBServiceIPAM: none",
    );
}

/// Warns that the sessions of an object carry routes that Bellwether does not announce.
fn warn_of_other_routes(origin: &str, routes: &str, draft: &mut Draft) {
    let message = format!(
        "Cilium's sessions also carry other routes ({routes}), and Bellwether announces only the addresses of load balancers. If you \
         move the sessions, routers lose these routes. Keep the sessions in Cilium if you need them"
    );
    draft.remark(origin, message);
}

/// Whether a list of the kinds of Service addresses contains those of load balancers. Warns of the other kinds.
fn has_load_balancer_ips(origin: &str, kinds: &[&str], draft: &mut Draft) -> bool {
    for kind in kinds.iter().filter(|kind| **kind != "LoadBalancerIP") {
        warn_of_other_routes(origin, kind, draft);
    }
    kinds.contains(&"LoadBalancerIP")
}

/// An entry of a `CiliumBGPAdvertisement`; `None` unless it is for addresses of load balancers.
fn advert(object: &Field, entry: &Field, draft: &mut Draft) -> Option<Advert> {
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
        draft.remark(
            &origin,
            "it has no selector, so Cilium announced no Service by it. import reads it as one for all Services",
        );
    }
    let kinds = ["standard", "wellKnown", "large"].into_iter();
    let communities = kinds.flat_map(|kind| entry.list(&format!("attributes.communities.{kind}")));
    let communities: Vec<String> = communities
        .filter_map(|one| one.parse("", "a community", community))
        .collect();

    Some(Advert {
        origin,
        selector: selector.unwrap_or_default(),
        lengths: bgp::prefix_lengths(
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

/// The BGP instances of an object, of the new API and of the old one.
fn instances(object: &Field) -> impl Iterator<Item = &Field> {
    object
        .list("spec.virtualRouters")
        .iter()
        .chain(object.list("spec.bgpInstances"))
}

fn neighbors_of(instance: &Field) -> impl Iterator<Item = &Field> {
    instance.list("neighbors").iter().chain(instance.list("peers"))
}

/// The `CiliumBGPPeerConfig` that a neighbor refers to.
fn config_of<'a>(neighbor: &Field, configs: &[&'a Field]) -> Option<&'a Field> {
    let name = neighbor.text("peerConfigRef.name")?;
    configs.iter().copied().find(|config| config.name() == name)
}

/// A neighbor with the advertisements that its configuration selects.
fn learning(
    instance: &Field,
    neighbor: &Field,
    adverts: &[(&Field, Advert)],
    configs: &[&Field],
    draft: &mut Draft,
) -> LearningPeer {
    let address = router(neighbor);
    let name = neighbor.text("name").map(ToOwned::to_owned).or_else(|| address.clone());
    let origin = format!("BGP neighbor {}", name.as_deref().unwrap_or("without an address"));
    if instance.at("neighbors").is_some() {
        let adverts = legacy_advert(origin, instance, draft).into_iter().collect();
        return LearningPeer { name, adverts };
    }

    let families = config_of(neighbor, configs)
        .into_iter()
        .flat_map(|config| config.list("spec.families"));
    let families = families.filter_map(|family| Some((family.text("afi"), family.selector("advertisements")?)));
    let families: Vec<(Option<&str>, LabelSelector)> = families.collect();
    if families.is_empty() {
        if !adverts.is_empty() {
            let message =
                "no CiliumBGPPeerConfig selects advertisements for it: import assumes that it learns all of them";
            draft.remark(origin, message);
        }
        let adverts = adverts.iter().map(|(_, advert)| advert.clone()).collect();
        return LearningPeer { name, adverts };
    }

    // A session with an address carries the routes of its family.
    let own = address.filter(|address| address != "gateway");
    let own = own.map(|address| if address.contains(':') { "ipv6" } else { "ipv4" });
    let (own, others): (Vec<_>, Vec<_>) = families.iter().partition(|(afi, _)| own.is_none() || *afi == own);
    for (afi, _) in others {
        let message = format!(
            "its session also carried routes of {}. Here a session with an address carries those of its own family: add a neighbor with \
             the router's other address",
            afi.unwrap_or_default()
        );
        draft.remark(&origin, message);
    }

    let is_learned = |object: &Field| own.iter().any(|(_, selector)| selects(selector, object));
    let learned = adverts.iter().filter(|(object, _)| is_learned(object));
    LearningPeer {
        name,
        adverts: learned.map(|(_, advert)| advert.clone()).collect(),
    }
}

/// The routes of Services that a virtual router of a `CiliumBGPPeeringPolicy` announces.
fn legacy_advert(origin: String, instance: &Field, draft: &mut Draft) -> Option<Advert> {
    let kinds = instance.texts("serviceAdvertisements");
    let selector = instance.selector("serviceSelector")?;
    (kinds.is_empty() || has_load_balancer_ips(&origin, &kinds, draft)).then(|| Advert {
        origin,
        selector,
        lengths: (None, None),
        attributes: RouteAttributes::default(),
    })
}

/// The address of a neighbor, or `gateway`.
fn router(neighbor: &Field) -> Option<String> {
    let gateway = || {
        neighbor
            .choice("autoDiscovery.mode", "DefaultGateway")
            .map(|_| "gateway".to_owned())
    };
    bgp::address(neighbor, "peerAddress").or_else(gateway)
}

/// The requirements of a selector as key, operator and values.
fn requirements(selector: &LabelSelector) -> impl Iterator<Item = (&str, &str, BTreeSet<&str>)> {
    let labels = selector.match_labels.iter().flatten();
    let labels = labels.map(|(key, value)| (key.as_str(), "In", BTreeSet::from([value.as_str()])));
    let expressions = selector.match_expressions.iter().flatten().map(|one| {
        let values = one.values.iter().flatten().map(String::as_str);
        (one.key.as_str(), one.operator.as_str(), values.collect())
    });
    labels.chain(expressions)
}

/// How many Services of a pool a selector of Services selects. Nearly all Services lack a label that a selector excludes.
fn share(selector: &LabelSelector, pool: &LabelSelector) -> Share {
    let of_one = |(key, operator, values): (&str, &str, BTreeSet<&str>)| {
        let Some((_, _, known)) = requirements(pool).find(|(of, operator, _)| *of == key && *operator == "In") else {
            let excludes = matches!(operator, "NotIn" | "DoesNotExist");
            return if excludes { Share::All } else { Share::Some };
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
    requirements(selector).map(of_one).min().unwrap_or(Share::All)
}

/// The attributes with which a neighbor learns the routes of a pool; none if it learns none of them.
fn learned(origin: &str, pool: &LabelSelector, neighbor: &LearningPeer, draft: &mut Draft) -> Learned {
    let of = |wanted: Share| -> Vec<&Advert> {
        let adverts = neighbor.adverts.iter();
        adverts
            .filter(|advert| share(&advert.selector, pool) == wanted)
            .collect()
    };
    let (mut whole, parts) = (of(Share::All), of(Share::Some));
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
            origin,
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
                origin,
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

fn pool(object: &Field, l2: &[LabelSelector], neighbors: &[LearningPeer], draft: &mut Draft) {
    let origin = object.title();
    let selector = object.selector("spec.serviceSelector").unwrap_or_default();
    let is_disabled = object.is_on("spec.disabled");
    let (namespaces, labels, is_whole) = audience(&origin, selector.clone(), draft);
    let mut pool = Pool {
        name: object.name().to_owned(),
        ranges: blocks(object, draft),
        origin,
        is_open: is_whole && !is_disabled,
        priority: u64::MAX,
        namespaces,
        selector: labels,
        is_disabled,
        ..Pool::default()
    };

    let origin = &pool.origin;
    let has_l2 = l2.iter().any(|policy| share(policy, &selector) > Share::None);
    let adverts = neighbors.iter().flat_map(|neighbor| &neighbor.adverts);
    let adverts: Vec<&Advert> = adverts
        .filter(|advert| share(&advert.selector, &selector) > Share::None)
        .collect();
    match (has_l2, adverts.is_empty()) {
        (true, true) => {}
        (true, false) => draft.remark(
            origin,
            "addresses are announced by L2 policies and by BGP, but a ServiceGroup is either local or remote: this one is local, \
             without the attributes of its routes. Put addresses outside the nodes' subnets into a remote group",
        ),
        (false, true) => draft.remark(
            origin,
            "no CiliumL2AnnouncementPolicy and no BGP advertisement selects its Services, so its addresses were not announced. \
             Bellwether announces each of them from one node",
        ),
        (false, false) => {
            pool.way = routed(origin, adverts.iter().map(|advert| advert.lengths), &pool.ranges, draft);
            let learned: Vec<Learned> = neighbors.iter().map(|one| learned(origin, &selector, one, draft)).collect();
            pool.routes = route_entries(origin, &learned, draft);
        }
    }
    draft.pools.push(pool);
}

/// The addresses that Cilium assigns from a pool.
fn blocks(pool: &Field, draft: &mut Draft) -> Vec<WrittenRange> {
    let origin = pool.title();
    // YAML reads an unquoted Yes or No as a boolean.
    let allows_ends = pool.parse("spec.allowFirstLastIPs", "Yes or No", |text| match text {
        "Yes" | "true" => Some(true),
        "No" | "false" => Some(false),
        _ => None,
    });

    let mut found = Vec::new();
    for block in pool.list("spec.blocks").iter().chain(pool.list("spec.cidrs")) {
        if let Some(cidr) = block.text("cidr") {
            let trim = |written| {
                if allows_ends == Some(false) {
                    without_ends(written)
                } else {
                    written
                }
            };
            found.extend(ranges(&origin, [cidr], draft).into_iter().map(trim));
        } else if let Some(start) = block.text("start") {
            let range = block
                .text("stop")
                .map_or_else(|| start.to_owned(), |stop| format!("{start}-{stop}"));
            found.extend(ranges(&origin, [range], draft));
        } else {
            draft.fail(&origin, "one of its blocks has neither cidr nor start, and is left out");
        }
    }
    found
}

/// The namespaces and the labels of the Services that a pool is for, and whether a ServiceGroup can select them.
fn audience(
    origin: &str,
    mut labels: LabelSelector,
    draft: &mut Draft,
) -> (BTreeSet<String>, Option<LabelSelector>, bool) {
    let mut namespaces = BTreeSet::new();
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

/// Reads a `CiliumL2AnnouncementPolicy`, and returns its selector of Services; `None` if it announces no address of a load balancer.
fn l2_policy(policy: &Field, draft: &mut Draft) -> Option<LabelSelector> {
    let origin = policy.title();
    if policy.is_on("spec.externalIPs") {
        draft.remark(
            &origin,
            "it announces spec.externalIPs, which Bellwether does not: set type LoadBalancer and purelb.io/addresses in these Services",
        );
    }
    if !policy.is_on("spec.loadBalancerIPs") {
        draft.remark(
            origin,
            "it is left out: without loadBalancerIPs: true, it announces no address of a pool",
        );
        return None;
    }

    let selector = policy.selector("spec.serviceSelector").unwrap_or_default();
    if selector != LabelSelector::default() {
        draft.remark(
            &origin,
            "it selects only some Services (serviceSelector), but Bellwether announces every address of a local group",
        );
    }
    let interfaces = match policy.texts("spec.interfaces").as_slice() {
        [] => None,
        [one] => Some((*one).to_owned()),
        several => Some(format!("({})", several.join(")|("))),
    };
    draft.announcers.push(Announcer {
        origin,
        interfaces,
        selectors: node_selectors(policy),
    });
    Some(selector)
}

/// The `nodeSelector` of an object; empty if it selects all nodes.
fn node_selectors(object: &Field) -> Vec<LabelSelector> {
    let selector = object.selector("spec.nodeSelector");
    selector
        .into_iter()
        .filter(|one| *one != LabelSelector::default())
        .collect()
}

/// Sessions, of the new control plane and of the old one.
fn sessions(object: &Field, configs: &[&Field], draft: &mut Draft) {
    let origin = object.title();
    for instance in instances(object) {
        if instance.is_on("exportPodCIDR") {
            warn_of_other_routes(&origin, "exportPodCIDR", draft);
        }
        for neighbor in neighbors_of(instance) {
            let name = router(neighbor).or_else(|| neighbor.text("name").map(ToOwned::to_owned));
            let origin = format!("{origin}, peer {}", name.as_deref().unwrap_or("without an address"));
            let session = PeerSettings {
                name: neighbor.text("name").map(ToOwned::to_owned),
                address: router(neighbor),
                local_as: instance.positive("localASN"),
                // With 0, Cilium accepts any AS.
                peer_as: neighbor
                    .number("peerASN")
                    .map(|asn| if asn == 0 { As::External } else { As::Number(asn) }),
                selectors: node_selectors(object),
                ..session_options(&origin, neighbor, configs, draft)
            };
            bgp::add(draft, &origin, session);
        }
    }
    draft.remark(
        origin,
        "Cilium can keep its sessions and announce the addresses of this load balancer: give a CiliumBGPAdvertisement the entry \
         {advertisementType: Interface, interface: {name: kube-lb0}}, and leave bird.enabled off. Versions without that type need the chart's \
         routing daemon",
    );
}

/// The options of a session: in its `CiliumBGPPeerConfig`, or in the neighbor itself with the old API.
fn session_options(origin: &str, neighbor: &Field, configs: &[&Field], draft: &mut Draft) -> PeerSettings {
    let config = config_of(neighbor, configs);
    if let Some(name) = neighbor.text("peerConfigRef.name").filter(|_| config.is_none()) {
        let message =
            format!("its CiliumBGPPeerConfig {name} is not in the input, so its password and timers are unknown");
        draft.remark(origin, message);
    }

    let (options, [port, multihop, hold_time]) = match config.and_then(|config| config.at("spec")) {
        Some(spec) => (spec, ["transport.peerPort", "ebgpMultihop", "timers.holdTimeSeconds"]),
        None => (neighbor, ["peerPort", "eBGPMultihopTTL", "holdTimeSeconds"]),
    };
    let timers = [
        "bfd.receiveIntervalMilliseconds",
        "bfd.transmitIntervalMilliseconds",
        "bfd.detectionMultiplier",
    ];
    PeerSettings {
        port: options.positive(port),
        multihop: options.number(multihop).filter(|hops| *hops > 1),
        hold_time: bgp::hold_time(options, hold_time),
        secret: options.text("authSecretRef").map(bgp::password_in),
        has_graceful_restart: options.is_on("gracefulRestart.enabled"),
        bfd: options
            .is_on("bfd.enabled")
            .then(|| bgp::bfd_timers(origin, options, timers, draft)),
        ..PeerSettings::default()
    }
}
