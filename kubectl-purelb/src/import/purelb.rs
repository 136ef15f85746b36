//! `PureLB`: its ServiceGroups and LBNodeAgents are read as they are. What is to be translated is the `BGPConfiguration` of k8gobgp, which
//! runs in the `DaemonSet` of its agents and goes with it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::bgp::{RouteAttributes, RoutedPrefixes, routed_prefixes};
use crds::{Family, ServiceGroup, ServiceGroupSpec};
use ipnet::IpNet;
use serde_json::Value;

use super::bgp::{self, FAR, PeerSettings, others};
use super::routes::{Learned, Share, community, route_entries};
use super::{ControllerNamespaces, Draft, Peer, called, is_true, list, of_kind, text, texts};

const GROUP: &str = "bgp.purelb.io";
/// The interface that has the routed addresses.
const DUMMY: &str = "kube-lb0";

pub(super) fn read(objects: &[Value], groups: &[ServiceGroup], draft: &mut Draft) {
    let home = ControllerNamespaces::of(objects, Peer::Purelb);
    for object in home.own(of_kind(objects, GROUP, "BGPConfiguration"), draft) {
        draft.peers.insert(Peer::Purelb);
        configuration(object, draft);
        policies(object, groups, draft);
    }
}

/// A field of its spec.
fn spec<'a>(object: &'a Value, at: &str) -> Option<&'a Value> {
    object.get("spec")?.pointer(at)
}

fn configuration(object: &Value, draft: &mut Draft) {
    let origin = called(object);
    draft.remark(
        &origin,
        "the upgrade removes PureLB's BGP speaker, so routers lose the routed addresses. Install with the chart values from this \
         import, or start a routing daemon of your own first",
    );
    let imports_dummy = is_true(object, "/spec/netlinkImport/enabled") == Some(true)
        && texts(object, "/spec/netlinkImport/interfaceList").any(|name| name == DUMMY);
    let interfaces: Vec<&str> = texts(object, "/spec/netlinkImport/interfaceList")
        .filter(|name| *name != DUMMY)
        .collect();
    if !interfaces.is_empty() {
        let message = format!(
            "it announces the routes of {}, too: the chart's routing daemons announce {DUMMY} alone",
            interfaces.join(", ")
        );
        draft.remark(&origin, message);
    } else if !imports_dummy {
        draft.remark(
            &origin,
            format!("it does not announce {DUMMY}, so no routed address was announced by it. The chart's routing daemons do that"),
        );
    }
    // Router IDs are made by the chart, and both families are on.
    let known = [
        "definedSets",
        "global",
        "neighbors",
        "netlinkImport",
        "peerGroups",
        "policyDefinitions",
    ];
    let mut lost = others(object.get("spec"), &known);
    if !has_policies(object) {
        // No route has ever met them.
        let unused = spec(object, "/policyDefinitions").map(|_| "policyDefinitions".to_owned());
        lost.extend(unused);
    }
    lost.extend(others(
        spec(object, "/global"),
        &[
            "applyPolicy",
            "asn",
            "families",
            "nodeStatus",
            "routerID",
            "routerIDPool",
        ],
    ));
    lost.retain(|setting| setting != "listenPort: 179");
    if !lost.is_empty() {
        let message = format!(
            "not carried over: {}. If you need them, write the configuration of a routing daemon of your own (docs/routing.md)",
            lost.join(", ")
        );
        draft.remark(&origin, message);
    }
    let local_as = spec(object, "/global").and_then(|global| bgp::number(global, "asn"));
    for neighbor in list(object, "/spec/neighbors") {
        let group = group_of(object, neighbor);
        let name = text(neighbor, "/config/neighborAddress")
            .or_else(|| text(neighbor, "/config/neighborInterface"))
            .unwrap_or("without an address");
        if is_true(neighbor, "/config/adminDown") == Some(true) {
            draft.remark(
                format!("{origin}, neighbor {name}"),
                "it is switched off (adminDown), and left out",
            );
            continue;
        }
        let found = session(neighbor, group, local_as);
        bgp::add(draft, &format!("{origin}, neighbor {name}"), found);
    }
}

/// The peer group of a neighbor.
fn group_of<'a>(object: &'a Value, neighbor: &Value) -> Option<&'a Value> {
    let name = text(neighbor, "/config/peerGroup")?;
    list(object, "/spec/peerGroups").find(|group| text(group, "/config/peerGroupName") == Some(name))
}

/// A neighbor with what it takes from its group.
fn session(neighbor: &Value, group: Option<&Value>, local_as: Option<u64>) -> PeerSettings {
    let levels = || std::iter::once(neighbor).chain(group);
    let config =
        |key: &str| levels().find_map(|level| bgp::number(level.get("config")?, key).filter(|number| *number > 0));
    let secret = levels().find_map(|level| {
        let of = level.pointer("/config/authPasswordSecretRef")?;
        Some((
            text(of, "/name")?.to_owned(),
            text(of, "/key").unwrap_or("password").to_owned(),
        ))
    });
    let multihop = neighbor
        .get("ebgpMultihop")
        .filter(|of| is_true(of, "/enabled") == Some(true));
    let hops = multihop.map(|of| bgp::number(of, "multihopTtl").filter(|hops| *hops > 0).unwrap_or(FAR));
    let mut session = PeerSettings {
        local_as: config("localAsn").or(local_as),
        address: neighbor
            .get("config")
            .and_then(|config| bgp::address(config, "neighborAddress")),
        peer_as: config("peerAsn"),
        interface: text(neighbor, "/config/neighborInterface").map(ToOwned::to_owned),
        has_graceful_restart: levels().any(|level| is_true(level, "/gracefulRestart/enabled") == Some(true)),
        multihop: hops,
        secret,
        has_bfd: levels()
            .find_map(|level| level.get("bfd"))
            .and_then(|bfd| is_true(bfd, "/enabled"))
            == Some(true),
        hold_time: levels().find_map(|level| bgp::number(level.pointer("/timers/config")?, "holdTime")),
        ..PeerSettings::default()
    };
    if let Some(selector) = levels().find_map(|level| level.get("nodeSelector")) {
        session.select(selector);
    }
    let known_of_config = [
        "neighborAddress",
        "neighborInterface",
        "peerAsn",
        "localAsn",
        "peerGroup",
        "peerGroupName",
        "description",
        "authPasswordSecretRef",
        "adminDown",
    ];
    let known = [
        "config",
        "nodeSelector",
        "timers",
        "ebgpMultihop",
        "bfd",
        "afiSafis",
        "applyPolicy",
        "gracefulRestart",
    ];
    for level in levels() {
        session.others.extend(others(level.get("config"), &known_of_config));
        session
            .others
            .extend(others(level.pointer("/timers/config"), &["holdTime"]));
        session.others.extend(others(level.get("bfd"), &["enabled", "port"]));
        session.others.extend(others(Some(level), &known));
        let families = list(level, "/afiSafis").filter(|family| is_true(family, "/enabled") == Some(true));
        let families = families.filter_map(|family| text(family, "/family"));
        // A session with an address carries the routes of its family.
        let known = match &session.address {
            Some(address) if address.contains(':') => &["ipv6-unicast"][..],
            Some(_) => &["ipv4-unicast"],
            None => &["ipv4-unicast", "ipv6-unicast"],
        };
        let strange = families.filter(|family| !known.contains(family));
        session.others.extend(strange.map(|family| format!("family {family}")));
    }
    session
}

/// Policies of all neighbors, of groups of them, and of single ones.
fn assigned(object: &Value) -> impl Iterator<Item = &Value> {
    let levels = spec(object, "/global")
        .into_iter()
        .chain(list(object, "/spec/peerGroups"));
    let levels = levels.chain(list(object, "/spec/neighbors"));
    levels.filter_map(|level| level.get("applyPolicy"))
}

/// Whether policies decide what neighbors learn.
fn has_policies(object: &Value) -> bool {
    assigned(object).any(|policies| policies.get("exportPolicy").is_some())
}

/// Writes `spec.routes` of the remote groups, for the policies by which neighbors learn their routes.
fn policies(object: &Value, groups: &[ServiceGroup], draft: &mut Draft) {
    let origin = called(object);
    let lost: Vec<String> = assigned(object)
        .flat_map(|policies| others(Some(policies), &["exportPolicy"]))
        .collect();
    if !lost.is_empty() {
        let message = format!("not carried over: {}. The nodes accept no routes", lost.join(", "));
        draft.remark(&origin, message);
    }
    if !has_policies(object) {
        return;
    }
    let remote = groups.iter().filter(|group| group.spec.remote.is_some());
    let remote: Vec<(&ServiceGroup, BTreeSet<RoutedPrefixes>)> = remote
        .filter_map(|group| {
            let pools = group.spec.parse().ok()?;
            Some((group, pools.pools().iter().flat_map(routed_prefixes).collect()))
        })
        .collect();
    if remote.is_empty() {
        draft.remark(
            &origin,
            "its policies become spec.routes of remote ServiceGroups, but no such group exists. Change groups of purelb.io/v1 to \
             remote first",
        );
    }
    let is_on = |neighbor: &&Value| is_true(neighbor, "/config/adminDown") != Some(true);
    for (group, prefixes) in remote {
        let mut learned = Vec::new();
        for neighbor in list(object, "/spec/neighbors").filter(is_on) {
            let address = neighbor
                .get("config")
                .and_then(|config| bgp::address(config, "neighborAddress"));
            let name = address
                .as_deref()
                .or_else(|| text(neighbor, "/config/neighborInterface"));
            let peer = Learner {
                object,
                neighbor,
                address: address.as_deref().and_then(|address| address.parse().ok()),
            };
            let own: Vec<&RoutedPrefixes> = prefixes.iter().filter(|one| peer.carries(one.net)).collect();
            if let Some(name) = name.filter(|_| !own.is_empty()) {
                learned.push(Learned {
                    neighbor: Some(name.to_owned()),
                    attributes: peer.learns(name_of_group(group), &own, draft),
                });
            }
        }
        if let Some(routes) = route_entries(&origin, &learned, draft) {
            draft.changed.push(with_routes(group, routes));
        }
    }
}

/// The whole group with other routes. `kubectl apply` would remove the fields that a part of it lacks.
fn with_routes(group: &ServiceGroup, routes: Vec<RouteAttributes>) -> ServiceGroup {
    let spec = ServiceGroupSpec {
        routes: Some(routes),
        ..group.spec.clone()
    };
    let mut annotations = group.metadata.annotations.clone().unwrap_or_default();
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");

    let mut changed = ServiceGroup::new(name_of_group(group), spec);
    changed.metadata.namespace.clone_from(&group.metadata.namespace);
    changed.metadata.labels.clone_from(&group.metadata.labels);
    changed.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    changed
}

fn name_of_group(group: &ServiceGroup) -> &str {
    group.metadata.name.as_deref().unwrap_or_default()
}

/// A neighbor that learns routes by policies.
struct Learner<'a> {
    /// The `BGPConfiguration`.
    object: &'a Value,
    neighbor: &'a Value,
    address: Option<IpAddr>,
}

impl<'a> Learner<'a> {
    /// A session with an address carries the routes of its family.
    fn carries(&self, net: IpNet) -> bool {
        self.address
            .is_none_or(|address| Family::of(address) == Family::of(net.addr()))
    }

    /// The attributes with which it learns routes of a group; none if it learns none.
    fn learns(&self, group: &str, routes: &[&RoutedPrefixes], draft: &mut Draft) -> Option<RouteAttributes> {
        let origin = called(self.object);
        let at = "/applyPolicy/exportPolicy";
        let own = self.neighbor.pointer(at);
        let own = own.or_else(|| group_of(self.object, self.neighbor)?.pointer(at));
        if own.is_some() {
            draft.remark(
                &origin,
                "GoBGP uses applyPolicy of a neighbor for route servers only. import converts it anyway: check spec.routes",
            );
        }
        let mut attributes = RouteAttributes::default();
        for policy in spec(self.object, "/global/applyPolicy/exportPolicy")
            .into_iter()
            .chain(own)
        {
            let mut is_accepted = text(policy, "/defaultAction") != Some("reject");
            for statement in texts(policy, "/policies").flat_map(|name| self.statements(name)) {
                let name = format!("{origin}, statement {}", text(statement, "/name").unwrap_or_default());
                match self.share(&name, statement, routes, draft) {
                    Share::None => continue,
                    Share::Some => {
                        let message = format!(
                            "it applies to a part of the routes of ServiceGroup {group}, but spec.routes applies to all of them. It \
                             is left out for this group: split the group"
                        );
                        draft.remark(name, message);
                        continue;
                    }
                    Share::All => {}
                }
                self.act(&name, statement, &mut attributes, draft);
                match text(statement, "/actions/routeAction") {
                    Some("reject") => return None,
                    Some("accept") => {
                        is_accepted = true;
                        break;
                    }
                    _ => {}
                }
            }
            if !is_accepted {
                return None;
            }
        }
        Some(attributes)
    }

    fn statements(&self, policy: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        let mut policies = list(self.object, "/spec/policyDefinitions");
        let policy = policies.find(|one| named(one) == Some(policy));
        policy.into_iter().flat_map(|policy| list(policy, "/statements"))
    }

    /// How many of these routes a statement is for.
    fn share(&self, name: &str, statement: &Value, routes: &[&RoutedPrefixes], draft: &mut Draft) -> Share {
        let conditions = statement.get("conditions");
        let unknown = others(conditions, &["afiSafiIn", "neighborSet", "prefixSet", "routeType"]);
        if !unknown.is_empty() {
            draft.remark(
                name,
                format!("left out, because of its conditions: {}", unknown.join(", ")),
            );
            return Share::None;
        }
        let Some(conditions) = conditions else {
            return Share::All;
        };
        let family = |net: IpNet| {
            if net.addr().is_ipv4() {
                "ipv4-unicast"
            } else {
                "ipv6-unicast"
            }
        };
        let mut families = texts(conditions, "/afiSafiIn").peekable();
        let of_families: Vec<&str> = routes.iter().map(|one| family(one.net)).collect();
        let is_of_family = families.peek().is_none() || families.any(|family| of_families.contains(&family));
        let is_local = text(conditions, "/routeType").is_none_or(|kind| kind.is_empty() || kind == "local");
        let is_for_neighbor = conditions.get("neighborSet").is_none_or(|set| {
            let has = self.set(set).is_some_and(|set| {
                let single = |text: &str| text.parse::<IpAddr>().map(IpNet::from).ok();
                let mut listed = texts(set, "/list").filter_map(|text| text.parse().ok().or_else(|| single(text)));
                listed.any(|net: IpNet| self.address.is_some_and(|address| net.contains(&address)))
            });
            has != (text(set, "/match") == Some("invert"))
        });
        if !is_of_family || !is_local || !is_for_neighbor {
            return Share::None;
        }
        conditions.get("prefixSet").map_or(Share::All, |set| {
            let prefixes = self.set(set).map(prefixes).unwrap_or_default();
            let shares = routes.iter().map(|route| {
                let shares = prefixes.iter().map(|prefix| prefix.share(route));
                shares.max().unwrap_or(Share::None)
            });
            let (least, most) = (shares.clone().min(), shares.max());
            let share = if least == most {
                least.unwrap_or(Share::None)
            } else {
                Share::Some
            };
            match (share, text(set, "/match")) {
                (Share::All, Some("invert")) => Share::None,
                (Share::None, Some("invert")) => Share::All,
                (share, _) => share,
            }
        })
    }

    /// The defined set that a condition refers to.
    fn set(&self, condition: &Value) -> Option<&'a Value> {
        let name = text(condition, "/name")?;
        list(self.object, "/spec/definedSets").find(|set| named(set) == Some(name))
    }

    /// Changes attributes as a statement does.
    fn act(&self, name: &str, statement: &Value, attributes: &mut RouteAttributes, draft: &mut Draft) {
        let Some(actions) = statement.get("actions") else {
            return;
        };
        let known = [
            "asPrepend",
            "community",
            "largeCommunity",
            "localPref",
            "med",
            "routeAction",
        ];
        let mut lost = others(Some(actions), &known);
        for action in [actions.get("community"), actions.get("largeCommunity")]
            .into_iter()
            .flatten()
        {
            let mut values = Vec::new();
            for text in texts(action, "/communities") {
                match community(text) {
                    Some(value) => values.push(value),
                    None => lost.push(format!("community {text}")),
                }
            }
            let of_routes = attributes.communities.get_or_insert_default();
            match text(action, "/type") {
                Some("remove") => of_routes.retain(|known| !values.contains(known)),
                Some("replace") => {
                    let is_large = |value: &str| value.matches(':').count() == 2;
                    let is_of_action = |value: &str| is_large(value) == (actions.get("largeCommunity") == Some(action));
                    of_routes.retain(|known| !is_of_action(known));
                    of_routes.extend(values);
                }
                _ => {
                    values.retain(|value| !of_routes.contains(value));
                    of_routes.extend(values);
                }
            }
            attributes.communities.take_if(|communities| communities.is_empty());
        }
        if let Some(med) = actions.get("med") {
            let value = med.get("value").and_then(Value::as_i64).unwrap_or_default();
            let is_relative = text(med, "/type") == Some("mod");
            let before = if is_relative {
                attributes.med.unwrap_or_default()
            } else {
                0
            };
            let value = i64::from(before).saturating_add(value).max(0);
            attributes.med = Some(u32::try_from(value).unwrap_or(u32::MAX));
        }
        let preference = bgp::number(actions, "localPref").filter(|preference| *preference > 0);
        let preference = preference.and_then(|preference| u32::try_from(preference).ok());
        attributes.local_preference = preference.or(attributes.local_preference);
        if let Some(prepend) = actions.get("asPrepend") {
            let (number, own) = (bgp::number(prepend, "asn"), spec(self.object, "/global"));
            let own = own.and_then(|global| bgp::number(global, "asn"));
            if number.is_some_and(|number| number > 0 && Some(number) != own) {
                lost.push(format!("the AS number of asPrepend: {}", number.unwrap_or_default()));
            }
            let repeat = bgp::number(prepend, "repeat").unwrap_or(1).clamp(1, MOST_PREPENDED);
            attributes.prepend = u8::try_from(repeat).ok();
        }
        if !lost.is_empty() {
            draft.remark(name, format!("not carried over: {}", lost.join(", ")));
        }
    }
}

/// Repetitions of an AS number that `spec.routes` allows.
const MOST_PREPENDED: u64 = 10;

fn named(object: &Value) -> Option<&str> {
    text(object, "/name")
}

/// Routes in a net whose prefixes have some lengths.
struct Prefix {
    net: IpNet,
    lengths: std::ops::RangeInclusive<u64>,
}

/// The entries of a prefix set. Without lengths an entry is for its own prefix.
fn prefixes(set: &Value) -> Vec<Prefix> {
    let entries = list(set, "/prefixes").filter_map(|entry| {
        let net: IpNet = text(entry, "/ipPrefix")?.parse().ok()?;
        let own = u64::from(net.prefix_len());
        let of = |key: &str| bgp::number(entry, key).filter(|length| *length > 0);
        let (least, most) = (of("maskLengthMin"), of("maskLengthMax"));
        let lengths = least.unwrap_or(own)..=most.or(least).unwrap_or(own);
        Some(Prefix { net, lengths })
    });
    entries.collect()
}

impl Prefix {
    /// How many of the routes it is for.
    fn share(&self, routes: &RoutedPrefixes) -> Share {
        if !self.lengths.contains(&routes.length.into()) {
            Share::None
        } else if self.net.contains(&routes.net) {
            Share::All
        } else if routes.net.contains(&self.net) {
            Share::Some
        } else {
            Share::None
        }
    }
}
