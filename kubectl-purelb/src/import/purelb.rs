//! `PureLB`: its ServiceGroups and LBNodeAgents are read as they are. What is to be translated is the `BGPConfiguration` of k8gobgp, which
//! runs in the `DaemonSet` of its agents and goes with it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::bgp::{As, BfdTimers, RouteAttributes, RoutedPrefixes, SecretKey, routed_prefixes};
use crds::{Family, ServiceGroup, ServiceGroupSpec};
use ipnet::IpNet;

use super::bgp::{self, MAX_HOPS, PeerSettings};
use super::field::{Field, of_kind};
use super::routes::{Learned, Share, community, route_entries};
use super::{ControllerNamespaces, Draft, ImportInput, Peer};

const GROUP: &str = "bgp.purelb.io";
/// The interface that has the routed addresses.
const DUMMY: &str = "kube-lb0";

pub(super) fn read(input: &ImportInput, groups: &[ServiceGroup], draft: &mut Draft) {
    let objects = of_kind(&input.objects, GROUP, "BGPConfiguration").into_iter();
    for object in ControllerNamespaces::of(input, Peer::Purelb).own(objects, draft) {
        configuration(object, draft);
        policies(object, groups, draft);
    }
}

fn configuration(object: &Field, draft: &mut Draft) {
    let origin = object.title();
    draft.remark(
        &origin,
        "the upgrade removes PureLB's BGP speaker, so routers lose the routed addresses. Install with the chart values from this \
         import. For settings that are not carried over, start a routing daemon of your own first (docs/routing.md)",
    );

    let interfaces = object.texts("spec.netlinkImport.interfaceList").into_iter();
    let (dummy, interfaces): (Vec<&str>, Vec<&str>) = interfaces.partition(|name| *name == DUMMY);
    let imports_dummy = object.is_on("spec.netlinkImport.enabled") && !dummy.is_empty();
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

    let local_as = object.positive("spec.global.asn");
    for neighbor in object.list("spec.neighbors") {
        let origin = format!(
            "{origin}, neighbor {}",
            router(neighbor).as_deref().unwrap_or("without an address")
        );
        if neighbor.is_on("config.adminDown") {
            neighbor.mark_read();
            draft.remark(origin, "it is switched off (adminDown), and left out");
            continue;
        }
        let levels: Vec<&Field> = std::iter::once(neighbor).chain(group_of(object, neighbor)).collect();
        let session = session(neighbor, &levels, local_as);
        report_other_families(&origin, &levels, &session, draft);
        bgp::add(draft, &origin, session);
    }
}

/// The address or the interface of a neighbor.
fn router(neighbor: &Field) -> Option<String> {
    let interface = || neighbor.text("config.neighborInterface").map(ToOwned::to_owned);
    bgp::address(neighbor, "config.neighborAddress").or_else(interface)
}

/// The peer group of a neighbor.
fn group_of<'a>(object: &'a Field, neighbor: &Field) -> Option<&'a Field> {
    let name = neighbor.peek("config.peerGroup")?;
    let mut groups = object.list("spec.peerGroups").iter();
    let group = groups.find(|group| group.text("config.peerGroupName") == Some(name))?;
    neighbor.text("config.peerGroup").map(|_| group)
}

/// A setting of a neighbor, else of its group. Both are read: the value of the group is overridden, and not lost.
fn inherited<'a, T>(levels: &[&'a Field], read: impl Fn(&'a Field) -> Option<T>) -> Option<T> {
    levels.iter().fold(None, |found, level| found.or(read(level)))
}

/// The session of a neighbor. `levels` are the neighbor and its group.
fn session(neighbor: &Field, levels: &[&Field], local_as: Option<u32>) -> PeerSettings {
    let is_on = |path| inherited(levels, |level| level.flag(path)) == Some(true);
    let secret = inherited(levels, |level| {
        let reference = level.at("config.authPasswordSecretRef")?;
        Some(SecretKey {
            name: reference.text("name")?.to_owned(),
            key: reference.text("key").unwrap_or("password").to_owned(),
        })
    });
    let hops = || inherited(levels, |level| level.positive("ebgpMultihop.multihopTtl")).unwrap_or(MAX_HOPS);
    let address = bgp::address(neighbor, "config.neighborAddress");

    PeerSettings {
        interface: router(neighbor).filter(|_| address.is_none()),
        address,
        peer_as: inherited(levels, |level| level.positive("config.peerAsn")).map(As::Number),
        local_as: inherited(levels, |level| level.positive("config.localAsn")).or(local_as),
        multihop: is_on("ebgpMultihop.enabled").then(hops),
        secret,
        has_inline_password: inherited(levels, |level| level.has_secret("config.authPassword").then_some(())).is_some(),
        bfd: is_on("bfd.enabled").then(BfdTimers::default),
        hold_time: inherited(levels, |level| bgp::hold_time(level, "timers.config.holdTime")),
        has_graceful_restart: is_on("gracefulRestart.enabled"),
        selectors: inherited(levels, |level| level.selector("nodeSelector"))
            .into_iter()
            .collect(),
        ..PeerSettings::default()
    }
}

/// Reports the address families that a session no longer carries: one with an address carries only the routes of its family.
fn report_other_families(origin: &str, levels: &[&Field], session: &PeerSettings, draft: &mut Draft) {
    let carried = match &session.address {
        Some(address) if address.contains(':') => &["ipv6-unicast"][..],
        Some(_) => &["ipv4-unicast"],
        None => &["ipv4-unicast", "ipv6-unicast"],
    };
    for entry in levels.iter().flat_map(|level| level.list("afiSafis")) {
        let (family, is_enabled) = (entry.text("family"), entry.is_on("enabled"));
        if let Some(family) = family.filter(|family| is_enabled && !carried.contains(family)) {
            draft.remark(origin, format!("not carried over: family {family}"));
        }
    }
}

/// The `applyPolicy` of all neighbors, of groups of them, and of single ones.
fn assigned(object: &Field) -> impl Iterator<Item = &Field> {
    let levels = object
        .at("spec.global")
        .into_iter()
        .chain(object.list("spec.peerGroups"));
    let levels = levels.chain(object.list("spec.neighbors"));
    levels.filter_map(|level| level.at("applyPolicy"))
}

/// Writes `spec.routes` of the remote groups, for the policies by which neighbors learn their routes.
fn policies(object: &Field, groups: &[ServiceGroup], draft: &mut Draft) {
    let origin = object.title();
    for policy in assigned(object).filter_map(|policies| policies.at("importPolicy")) {
        policy.mark_read();
        draft.remark(&origin, "not carried over: importPolicy. The nodes accept no routes");
    }
    if assigned(object).all(|policies| policies.at("exportPolicy").is_none()) {
        if let Some(unused) = object
            .at("spec.policyDefinitions")
            .filter(|policies| !policies.is_empty())
        {
            unused.mark_read();
            draft.remark(
                &origin,
                "not carried over: policyDefinitions, which no exportPolicy uses",
            );
        }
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
    let is_on = |neighbor: &&Field| !neighbor.is_on("config.adminDown");
    for (group, prefixes) in remote {
        let mut learned = Vec::new();
        for neighbor in object.list("spec.neighbors").iter().filter(is_on) {
            let name = router(neighbor);
            let peer = Learner {
                object,
                neighbor,
                address: name.as_deref().and_then(|address| address.parse().ok()),
            };
            let own: Vec<&RoutedPrefixes> = prefixes.iter().filter(|one| peer.carries(one.net)).collect();
            if let Some(name) = name.filter(|_| !own.is_empty()) {
                learned.push(Learned {
                    neighbor: Some(name),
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
    object: &'a Field,
    neighbor: &'a Field,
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
        let origin = self.object.title();
        let at = "applyPolicy.exportPolicy";
        let own = self.neighbor.at(at);
        let own = own.or_else(|| group_of(self.object, self.neighbor)?.at(at));
        if own.is_some() {
            draft.remark(
                &origin,
                "GoBGP uses applyPolicy of a neighbor for route servers only. import converts it anyway: check spec.routes",
            );
        }
        let mut attributes = RouteAttributes::default();
        for policy in self
            .object
            .at("spec.global.applyPolicy.exportPolicy")
            .into_iter()
            .chain(own)
        {
            let mut is_accepted = policy.text("defaultAction") != Some("reject");
            for statement in policy
                .texts("policies")
                .into_iter()
                .flat_map(|name| self.statements(name))
            {
                let name = format!("{origin}, statement {}", statement.text("name").unwrap_or_default());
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
                match statement.text("actions.routeAction") {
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

    fn statements(&self, policy: &str) -> impl Iterator<Item = &'a Field> + use<'a> {
        let mut policies = self.object.list("spec.policyDefinitions").iter();
        let policy = policies.find(|one| one.text("name") == Some(policy));
        policy.into_iter().flat_map(|policy| policy.list("statements").iter())
    }

    /// How many of these routes a statement is for.
    fn share(&self, name: &str, statement: &Field, routes: &[&RoutedPrefixes], draft: &mut Draft) -> Share {
        let Some(conditions) = statement.at("conditions") else {
            return Share::All;
        };
        let is_known = |key: &str| ["afiSafiIn", "neighborSet", "prefixSet", "routeType"].contains(&key);
        let unknown = conditions
            .entries("")
            .into_iter()
            .filter(|(key, value)| !is_known(key) && !value.is_empty());
        let unknown: Vec<&str> = unknown.map(|(key, _)| key).collect();
        if !unknown.is_empty() {
            draft.remark(
                name,
                format!("left out, because of its conditions: {}", unknown.join(", ")),
            );
            return Share::None;
        }

        let family = |net: IpNet| {
            if net.addr().is_ipv4() {
                "ipv4-unicast"
            } else {
                "ipv6-unicast"
            }
        };
        let mut families = conditions.texts("afiSafiIn").into_iter().peekable();
        let of_families: Vec<&str> = routes.iter().map(|one| family(one.net)).collect();
        let is_of_family = families.peek().is_none() || families.any(|family| of_families.contains(&family));
        let is_local = conditions.text("routeType").is_none_or(|kind| kind == "local");
        let is_for_neighbor = conditions.at("neighborSet").is_none_or(|set| {
            let has = self.set(set).is_some_and(|set| {
                let single = |text: &str| text.parse::<IpAddr>().map(IpNet::from).ok();
                let mut listed = set
                    .texts("list")
                    .into_iter()
                    .filter_map(|text| text.parse().ok().or_else(|| single(text)));
                listed.any(|net: IpNet| self.address.is_some_and(|address| net.contains(&address)))
            });
            has != (set.text("match") == Some("invert"))
        });
        if !is_of_family || !is_local || !is_for_neighbor {
            return Share::None;
        }
        conditions.at("prefixSet").map_or(Share::All, |set| {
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
            match (share, set.text("match")) {
                (Share::All, Some("invert")) => Share::None,
                (Share::None, Some("invert")) => Share::All,
                (share, _) => share,
            }
        })
    }

    /// The defined set that a condition refers to.
    fn set(&self, condition: &Field) -> Option<&'a Field> {
        let name = condition.text("name")?;
        self.object
            .list("spec.definedSets")
            .iter()
            .find(|set| set.text("name") == Some(name))
    }

    /// Changes attributes as a statement does.
    fn act(&self, name: &str, statement: &Field, attributes: &mut RouteAttributes, draft: &mut Draft) {
        let Some(actions) = statement.at("actions") else {
            return;
        };
        let mut lost = Vec::new();
        for (key, action) in ["community", "largeCommunity"].map(|key| (key, actions.at(key))) {
            let Some(action) = action else { continue };
            let mut values = Vec::new();
            for text in action.texts("communities") {
                match community(text) {
                    Some(value) => values.push(value),
                    None => lost.push(format!("community {text}")),
                }
            }
            let of_routes = attributes.communities.get_or_insert_default();
            match action.text("type") {
                Some("remove") => of_routes.retain(|known| !values.contains(known)),
                Some("replace") => {
                    let is_large = |value: &str| value.matches(':').count() == 2;
                    let is_of_action = |value: &str| is_large(value) == (key == "largeCommunity");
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
        if let Some(med) = actions.at("med") {
            let value = med.number::<i64>("value").unwrap_or_default();
            let is_relative = med.text("type") == Some("mod");
            let before = if is_relative {
                attributes.med.unwrap_or_default()
            } else {
                0
            };
            let value = i64::from(before).saturating_add(value).max(0);
            attributes.med = Some(u32::try_from(value).unwrap_or(u32::MAX));
        }
        attributes.local_preference = actions.positive("localPref").or(attributes.local_preference);
        if let Some(prepend) = actions.at("asPrepend") {
            let (number, own) = (prepend.number::<u32>("asn"), self.object.number("spec.global.asn"));
            if number.is_some_and(|number| number > 0 && Some(number) != own) {
                lost.push(format!("the AS number of asPrepend: {}", number.unwrap_or_default()));
            }
            let repeat = prepend.positive::<u64>("repeat").unwrap_or(1);
            if repeat > MOST_PREPENDED {
                lost.push(format!("more than {MOST_PREPENDED} repetitions of asPrepend"));
            }
            attributes.prepend = u8::try_from(repeat.min(MOST_PREPENDED)).ok();
        }
        if !lost.is_empty() {
            draft.remark(name, format!("not carried over: {}", lost.join(", ")));
        }
    }
}

/// Repetitions of an AS number that `spec.routes` allows.
const MOST_PREPENDED: u64 = 10;

/// Routes in a net whose prefixes have some lengths.
struct Prefix {
    net: IpNet,
    lengths: std::ops::RangeInclusive<u64>,
}

/// The entries of a prefix set. Without lengths an entry is for its own prefix.
fn prefixes(set: &Field) -> Vec<Prefix> {
    let entries = set.list("prefixes").iter().filter_map(|entry| {
        let net: IpNet = entry.parse("ipPrefix", "a CIDR", |text| text.parse().ok())?;
        let own = u64::from(net.prefix_len());
        let of = |key: &str| entry.positive::<u64>(key);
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
