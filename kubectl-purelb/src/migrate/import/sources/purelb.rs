//! Converts PureLB's BGP settings. Its ServiceGroups and LBNodeAgents need no conversion, but k8gobgp's
//! `BGPConfiguration` does, because k8gobgp runs in the agents' `DaemonSet` and is removed with it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::bgp::{BfdTimers, RemoteAs, RouteAttributes, RoutedPrefixes, SecretKey, prefixes_of_length};
use crds::servicegroup::Group;
use crds::{Aggregation, Family, Pool, ServiceGroup, ServiceGroupSpec};
use ipnet::IpNet;

use crate::migrate::import::bgp;
use crate::migrate::import::bgp::MAX_HOPS;
use crate::migrate::import::draft::{BgpSessionSettings, ImportDraft};
use crate::migrate::import::input::{ImportInput, SourceBalancer, TrustedNamespaces};
use crate::migrate::import::route_attributes::{
    MAX_PREPEND_COUNT, MatchCoverage, NeighborRoutes, parse_community, route_entries,
};
use crate::migrate::import::tracked_field::{InputField, filter_by_kind};
use crate::output::render::join_all;

const API_GROUP: &str = "bgp.purelb.io";
/// The interface that has the routed addresses.
const DUMMY_INTERFACE: &str = "kube-lb0";
/// The conditions in a policy statement that the import can evaluate.
const KNOWN_CONDITIONS: [&str; 4] = ["afiSafiIn", "neighborSet", "prefixSet", "routeType"];

pub(crate) fn read_objects(input: &ImportInput, groups: &[ServiceGroup], draft: &mut ImportDraft) {
    let objects = filter_by_kind(&input.objects, API_GROUP, "BGPConfiguration");
    for object in TrustedNamespaces::for_balancer(input, SourceBalancer::Purelb).select_trusted(objects, draft) {
        read_configuration(object, draft);
        convert_policies(object, groups, draft);
    }
}

fn read_configuration(object: &InputField, draft: &mut ImportDraft) {
    let origin = object.title();
    let message = "the upgrade removes PureLB's BGP speaker, so routers will lose its routes unless you install with \
                   the chart values from this import. If you need settings that are not carried over, start your own \
                   routing daemon first (docs/routing.md)";
    draft.add_warning(&origin, message);

    let (dummy, interfaces): (Vec<&str>, Vec<&str>) = object
        .texts("spec.netlinkImport.interfaceList")
        .into_iter()
        .partition(|name| *name == DUMMY_INTERFACE);
    let imports_dummy = object.is_enabled("spec.netlinkImport.enabled") && !dummy.is_empty();
    if !interfaces.is_empty() {
        let message = format!(
            "it also advertises the routes on {}, but the chart's routing daemons advertise only {DUMMY_INTERFACE}",
            interfaces.join(", ")
        );
        draft.add_warning(&origin, message);
    } else if !imports_dummy {
        let message = format!(
            "it did not advertise the routed addresses on {DUMMY_INTERFACE}, but the chart's routing daemons will"
        );
        draft.add_warning(&origin, message);
    }

    let local_as = object.positive_number("spec.global.asn");
    for neighbor in object.list("spec.neighbors") {
        let name = router_address(neighbor);
        let origin = format!("{origin}, neighbor {}", name.as_deref().unwrap_or("without an address"));
        if neighbor.is_enabled("config.adminDown") {
            neighbor.mark_read();
            draft.add_note(origin, "it is left out, because it is disabled (adminDown)");
            continue;
        }
        let mut levels = vec![neighbor];
        levels.extend(find_peer_group(object, neighbor));
        let session = read_session(neighbor, &levels, local_as);
        for level in &levels {
            bgp::accept_default_keepalive(level, "timers.config.keepaliveInterval", session.hold_time);
        }
        for name in enabled_families(&levels)
            .into_iter()
            .filter(|name| unicast_family(name).is_none())
        {
            draft.add_warning(&origin, format!("not carried over: family {name}"));
        }
        bgp::add_session(draft, &origin, session);
    }
}

/// The address or the interface of a neighbor.
fn router_address(neighbor: &InputField) -> Option<String> {
    let interface = || neighbor.text("config.neighborInterface").map(ToOwned::to_owned);
    bgp::read_router_address(neighbor, "config.neighborAddress").or_else(interface)
}

/// The peer group of a neighbor.
fn find_peer_group<'a>(object: &'a InputField, neighbor: &InputField) -> Option<&'a InputField> {
    let name = neighbor.peek_text("config.peerGroup")?;
    let group = object
        .list("spec.peerGroups")
        .iter()
        .find(|group| group.text("config.peerGroupName") == Some(name))?;
    neighbor.text("config.peerGroup").map(|_| group)
}

/// Returns a neighbor's setting, or its peer group's if the neighbor has none. Both fields are marked as read, so that
/// a group's overridden value isn't reported as a lost setting.
fn inherited_setting<'a, T>(levels: &[&'a InputField], read: impl Fn(&'a InputField) -> Option<T>) -> Option<T> {
    levels.iter().fold(None, |found, level| found.or(read(level)))
}

/// Reads a neighbor's session. `levels` contains the neighbor and its peer group.
fn read_session(neighbor: &InputField, levels: &[&InputField], local_as: Option<u32>) -> BgpSessionSettings {
    let is_enabled = |path| inherited_setting(levels, |level| level.flag(path)) == Some(true);
    let secret = inherited_setting(levels, |level| {
        let reference = level.get_path("config.authPasswordSecretRef")?;
        Some(SecretKey {
            name: reference.text("name")?.to_owned(),
            key: reference.text("key").unwrap_or("password").to_owned(),
        })
    });
    let address = bgp::read_router_address(neighbor, "config.neighborAddress");

    BgpSessionSettings {
        interface: router_address(neighbor).filter(|_| address.is_none()),
        source_address: inherited_setting(levels, |level| {
            bgp::read_source_address(level, "transport.localAddress", address.as_deref())
        }),
        families: unicast_families(levels),
        address,
        peer_as: inherited_setting(levels, |level| level.positive_number("config.peerAsn")).map(RemoteAs::Number),
        local_as: inherited_setting(levels, |level| level.positive_number("config.localAsn")).or(local_as),
        multihop: is_enabled("ebgpMultihop.enabled").then(|| {
            inherited_setting(levels, |level| level.positive_number("ebgpMultihop.multihopTtl")).unwrap_or(MAX_HOPS)
        }),
        secret,
        has_inline_password: inherited_setting(levels, |level| level.has_secret("config.authPassword").then_some(()))
            .is_some(),
        bfd: is_enabled("bfd.enabled").then(BfdTimers::default),
        hold_time: inherited_setting(levels, |level| bgp::read_hold_time(level, "timers.config.holdTime")),
        has_graceful_restart: is_enabled("gracefulRestart.enabled"),
        selectors: Vec::from_iter(inherited_setting(levels, |level| level.selector("nodeSelector"))),
        ..BgpSessionSettings::default()
    }
}

/// The names of the enabled `afiSafis` of a neighbor and its group.
fn enabled_families<'a>(levels: &[&'a InputField]) -> Vec<&'a str> {
    let mut names = Vec::new();
    for entry in levels.iter().flat_map(|level| level.list("afiSafis")) {
        let name = entry.text("family");
        if entry.is_enabled("enabled") {
            names.extend(name);
        }
    }
    names
}

fn unicast_families(levels: &[&InputField]) -> BTreeSet<Family> {
    enabled_families(levels)
        .into_iter()
        .filter_map(unicast_family)
        .collect()
}

fn unicast_family(name: &str) -> Option<Family> {
    match name {
        "ipv4-unicast" => Some(Family::V4),
        "ipv6-unicast" => Some(Family::V6),
        _ => None,
    }
}

/// Returns every `applyPolicy`: the global one, and those of peer groups and of neighbors.
fn assigned_policies(object: &InputField) -> impl Iterator<Item = &InputField> {
    object
        .get_path("spec.global")
        .into_iter()
        .chain(object.list("spec.peerGroups"))
        .chain(object.list("spec.neighbors"))
        .filter_map(|level| level.get_path("applyPolicy"))
}

/// Converts the export policies to `spec.routes` in the remote groups.
fn convert_policies(object: &InputField, groups: &[ServiceGroup], draft: &mut ImportDraft) {
    let origin = object.title();
    for policy in assigned_policies(object).filter_map(|policies| policies.get_path("importPolicy")) {
        policy.mark_read();
        draft.add_note(&origin, "not carried over: importPolicy. The nodes accept no routes");
    }

    if assigned_policies(object).all(|policies| policies.get_path("exportPolicy").is_none()) {
        let definitions = object.get_path("spec.policyDefinitions");
        if let Some(unused) = definitions.filter(|policies| !policies.is_empty()) {
            unused.mark_read();
            let message = "not carried over: policyDefinitions, which no exportPolicy uses";
            draft.add_note(&origin, message);
        }
        return;
    }

    let remote: Vec<(&ServiceGroup, Group)> = groups
        .iter()
        .filter(|group| group.spec.remote.is_some())
        .filter_map(|group| Some((group, group.spec.parse().ok()?)))
        .collect();
    if remote.is_empty() {
        let message = "its policies would become spec.routes in remote ServiceGroups, but no such group exists. \
                       Convert your purelb.io/v1 groups to remote groups first";
        draft.add_warning(&origin, message);
    }

    for (group, parsed) in remote {
        let prefixes: BTreeSet<RoutedPrefixes> = parsed.pools().iter().flat_map(prefixes_in_purelb).collect();
        let mut learned = Vec::new();
        let neighbors = object.list("spec.neighbors").iter();
        for neighbor in neighbors.filter(|neighbor| !neighbor.is_enabled("config.adminDown")) {
            let Some(name) = router_address(neighbor) else { continue };
            let address: Option<IpAddr> = name.parse().ok();
            let levels: Vec<_> = [neighbor]
                .into_iter()
                .chain(find_peer_group(object, neighbor))
                .collect();
            let session = read_session(neighbor, &levels, None);
            let mut routes: Vec<&RoutedPrefixes> = prefixes.iter().collect();
            routes.retain(|route| session.carries(Family::of(route.net.addr())));
            let evaluator = ExportPolicyEvaluator {
                object,
                neighbor,
                address,
                routes,
            };
            if !evaluator.routes.is_empty() {
                learned.push(NeighborRoutes {
                    neighbor: Some(name),
                    attributes: evaluator.exported_attributes(group_name(group), draft),
                });
            }
        }

        if let Some(routes) = route_entries(&origin, &learned, draft) {
            draft.changed_groups.push(with_routes(group, routes));
        }
    }
}

/// Returns a copy of the whole group with new routes. A partial object won't do, because `kubectl apply` would remove
/// the missing fields.
fn with_routes(group: &ServiceGroup, routes: Vec<RouteAttributes>) -> ServiceGroup {
    let spec = ServiceGroupSpec {
        routes: Some(routes),
        ..group.spec.clone()
    };
    let mut annotations = group.metadata.annotations.clone().unwrap_or_default();
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");

    let mut changed = ServiceGroup::new(group_name(group), spec);
    changed.metadata.namespace.clone_from(&group.metadata.namespace);
    changed.metadata.labels.clone_from(&group.metadata.labels);
    changed.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    changed
}

fn group_name(group: &ServiceGroup) -> &str {
    group.metadata.name.as_deref().unwrap_or_default()
}

/// Evaluates the export policies for one neighbor and one group.
struct ExportPolicyEvaluator<'a> {
    object: &'a InputField,
    neighbor: &'a InputField,
    address: Option<IpAddr>,
    /// The routes of the group that the session can carry.
    routes: Vec<&'a RoutedPrefixes>,
}

impl<'a> ExportPolicyEvaluator<'a> {
    /// Returns the attributes with which the neighbor learns the routes, or `None` if it learns none of them.
    fn exported_attributes(&self, group: &str, draft: &mut ImportDraft) -> Option<RouteAttributes> {
        let origin = self.object.title();
        let path = "applyPolicy.exportPolicy";
        let neighbor_policy = self.neighbor.get_path(path);
        let neighbor_policy = neighbor_policy.or_else(|| find_peer_group(self.object, self.neighbor)?.get_path(path));
        if neighbor_policy.is_some() {
            let message = "GoBGP uses a neighbor's applyPolicy for route servers only. The policy is converted anyway, \
                           so check spec.routes";
            draft.add_warning(&origin, message);
        }

        let mut attributes = RouteAttributes::default();
        let global_policy = self.object.get_path("spec.global.applyPolicy.exportPolicy");
        for policy in global_policy.into_iter().chain(neighbor_policy) {
            let mut is_accepted = policy.text("defaultAction") != Some("reject");
            let definitions = policy
                .texts("policies")
                .into_iter()
                .filter_map(|name| self.object.named_item("spec.policyDefinitions", name));
            for statement in definitions.flat_map(|definition| definition.list("statements")) {
                let name = format!("{origin}, statement {}", statement.text("name").unwrap_or_default());
                match self.statement_coverage(&name, statement, draft) {
                    MatchCoverage::None => continue,
                    MatchCoverage::Some => {
                        let message = format!(
                            "it applies to a part of the routes of ServiceGroup {group}, but spec.routes applies to \
                             all of them, so it is left out. To keep it, split the group"
                        );
                        draft.add_warning(name, message);
                        continue;
                    }
                    MatchCoverage::All => {}
                }

                let lost = self.apply_actions(statement, &mut attributes);
                if !lost.is_empty() {
                    draft.add_warning(name, format!("not carried over: {}", lost.join(", ")));
                }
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

    /// Returns whether a statement matches all, some or none of the routes.
    fn statement_coverage(&self, name: &str, statement: &InputField, draft: &mut ImportDraft) -> MatchCoverage {
        let Some(conditions) = statement.get_path("conditions") else {
            return MatchCoverage::All;
        };
        let mut unknown = conditions.entries("");
        unknown.retain(|(key, value)| !KNOWN_CONDITIONS.contains(key) && !value.is_empty());
        if !unknown.is_empty() {
            let keys = join_all(unknown.iter().map(|(key, _)| key), ", ");
            draft.add_warning(name, format!("left out, because of its conditions: {keys}"));
            return MatchCoverage::None;
        }

        let families = conditions.texts("afiSafiIn");
        let mut carried = self.routes.iter().map(|route| match route.net {
            IpNet::V4(_) => "ipv4-unicast",
            IpNet::V6(_) => "ipv6-unicast",
        });
        let matches_family = families.is_empty() || carried.any(|family| families.contains(&family));

        let is_local = conditions.text("routeType").is_none_or(|kind| kind == "local");
        let neighbor_set = conditions.get_path("neighborSet");
        let is_for_neighbor = neighbor_set.is_none_or(|condition| self.matches_neighbor_set(condition));
        if !matches_family || !is_local || !is_for_neighbor {
            return MatchCoverage::None;
        }

        let prefix_set = conditions.get_path("prefixSet");
        prefix_set.map_or(MatchCoverage::All, |condition| self.prefix_set_coverage(condition))
    }

    fn matches_neighbor_set(&self, condition: &InputField) -> bool {
        let is_listed = self.find_defined_set(condition).is_some_and(|set| {
            let parse = |text: &str| text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok();
            set.texts("list")
                .into_iter()
                .filter_map(parse)
                .any(|net| self.address.is_some_and(|address| net.contains(&address)))
        });
        is_listed != (condition.text("match") == Some("invert"))
    }

    fn prefix_set_coverage(&self, condition: &InputField) -> MatchCoverage {
        let prefixes = self.find_defined_set(condition).map_or_else(Vec::new, read_prefix_set);
        let coverages = self.routes.iter().map(|route| {
            let coverages = prefixes.iter().map(|prefix| prefix.coverage(route));
            coverages.max().unwrap_or(MatchCoverage::None)
        });
        let coverage = coverages.reduce(|a, b| if a == b { a } else { MatchCoverage::Some });

        match (coverage.unwrap_or(MatchCoverage::None), condition.text("match")) {
            (MatchCoverage::All, Some("invert")) => MatchCoverage::None,
            (MatchCoverage::None, Some("invert")) => MatchCoverage::All,
            (coverage, _) => coverage,
        }
    }

    /// The defined set that a condition refers to.
    fn find_defined_set(&self, condition: &InputField) -> Option<&'a InputField> {
        self.object.named_item("spec.definedSets", condition.text("name")?)
    }

    /// Applies a statement's actions to `attributes`. Returns the actions that cannot be converted.
    fn apply_actions(&self, statement: &InputField, attributes: &mut RouteAttributes) -> Vec<String> {
        let Some(actions) = statement.get_path("actions") else {
            return Vec::new();
        };

        let mut lost = Vec::new();
        for key in ["community", "largeCommunity"] {
            if let Some(action) = actions.get_path(key) {
                lost.extend(apply_community_action(action, key == "largeCommunity", attributes));
            }
        }

        if let Some(med) = actions.get_path("med") {
            let value = med.number::<i64>("value").unwrap_or_default();
            let is_relative = med.text("type") == Some("mod");
            let before = attributes.med.filter(|_| is_relative).unwrap_or_default();
            let value = i64::from(before).saturating_add(value).max(0);
            attributes.med = Some(u32::try_from(value).unwrap_or(u32::MAX));
        }

        attributes.local_preference = actions.positive_number("localPref").or(attributes.local_preference);
        if let Some(prepend) = actions.get_path("asPrepend") {
            let number = prepend.number::<u32>("asn");
            let local_as = self.object.number("spec.global.asn");
            if number.is_some_and(|number| number > 0 && Some(number) != local_as) {
                lost.push(format!("the AS number of asPrepend: {}", number.unwrap_or_default()));
            }
            let repeat = prepend.positive_number::<u64>("repeat").unwrap_or(1);
            if repeat > MAX_PREPEND_COUNT {
                lost.push(format!("more than {MAX_PREPEND_COUNT} repetitions of asPrepend"));
            }
            attributes.prepend = u8::try_from(repeat.min(MAX_PREPEND_COUNT)).ok();
        }
        lost
    }
}

/// Adds, removes or replaces standard or large communities. Returns the values that cannot be converted.
fn apply_community_action(action: &InputField, is_large: bool, attributes: &mut RouteAttributes) -> Vec<String> {
    let mut values = Vec::new();
    let mut lost = Vec::new();
    for text in action.texts("communities") {
        match parse_community(text) {
            Some(value) => values.push(value),
            None => lost.push(format!("community {text}")),
        }
    }

    let communities = attributes.communities.get_or_insert_default();
    match action.text("type") {
        Some("remove") => communities.retain(|known| !values.contains(known)),
        Some("replace") => {
            communities.retain(|known| (known.matches(':').count() == 2) != is_large);
            communities.extend(values);
        }
        _ => {
            values.retain(|value| !communities.contains(value));
            communities.extend(values);
        }
    }
    attributes.communities.take_if(|communities| communities.is_empty());
    lost
}

/// Matches the routes inside `net` whose prefix length is in `lengths`.
struct PrefixSetEntry {
    net: IpNet,
    lengths: std::ops::RangeInclusive<u64>,
}

/// Reads the entries of a prefix set. An entry without lengths matches only its exact prefix.
fn read_prefix_set(set: &InputField) -> Vec<PrefixSetEntry> {
    let entries = set.list("prefixes").iter().filter_map(|entry| {
        let net: IpNet = entry.parse_value("ipPrefix", "a CIDR", |text| text.parse().ok())?;
        let own_length = u64::from(net.prefix_len());
        let min = entry.positive_number("maskLengthMin");
        let max = entry.positive_number("maskLengthMax");
        let lengths = min.unwrap_or(own_length)..=max.or(min).unwrap_or(own_length);
        Some(PrefixSetEntry { net, lengths })
    });
    entries.collect()
}

impl PrefixSetEntry {
    /// Returns whether this entry matches all, some or none of the routes.
    fn coverage(&self, routes: &RoutedPrefixes) -> MatchCoverage {
        if !self.lengths.contains(&routes.length.into()) {
            MatchCoverage::None
        } else if self.net.contains(&routes.net) {
            MatchCoverage::All
        } else if routes.net.contains(&self.net) {
            MatchCoverage::Some
        } else {
            MatchCoverage::None
        }
    }
}

/// The prefixes that k8gobgp's policies see. Without an aggregation, PureLB advertises the pool's whole subnet.
fn prefixes_in_purelb(pool: &Pool) -> BTreeSet<RoutedPrefixes> {
    let length = match pool.aggregation {
        Aggregation::Host if !pool.is_subnet_detected => pool.subnet.prefix_len(),
        _ => pool.routed_prefix(),
    };
    prefixes_of_length(pool, length)
}
