//! The BGP sessions of this node: from LBNodeAgents to the configuration of BIRD or FRR.
//!
//! `lbnodeagent bgp` runs beside the routing daemon ([`sidecar`]). This module computes the sessions from the objects,
//! the node's routes and the passwords. A user's text reaches a configuration only if it is a number, an address, or
//! consists of harmless characters.

mod bird;
mod frr;
mod kernel_routes;
pub mod sidecar;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use crds::bgp::{As, BgpConfig, BgpNeighbor, RoutedPrefixes, SecretKey, route_conflicts, routed_prefixes};
use crds::lbnodeagent::DUMMY_INTERFACE;
use crds::servicegroup::Group;
use crds::{Family, LBNodeAgent, ServiceGroup};
use decisions::placement::config;
use kernel_routes::GatewaysAndSubnets;
use kube::ResourceExt;
use kube::core::SelectorExt;
use sha2::{Digest, Sha256};

use crate::bgp::status::DaemonKind;

/// Seconds without a message after which a session ends, unless configured.
const DEFAULT_HOLD_TIME_SECS: u16 = 9;
/// Milliseconds between two packets of BFD, and how many may be missing, unless configured.
const DEFAULT_BFD_TIMERS: (u16, u8) = (300, 3);
/// Seconds that a router keeps the routes of a daemon that starts again.
const GRACEFUL_RESTART_SECS: u16 = 30;
/// The longest password that Linux takes for TCP MD5.
const MAX_PASSWORD_BYTES: usize = 80;

/// A node, as far as its sessions depend on it.
#[derive(Clone, Debug, Default)]
struct BgpNode {
    name: String,
    labels: BTreeMap<String, String>,
    addresses: Vec<IpAddr>,
    routes: GatewaysAndSubnets,
}

impl BgpNode {
    fn address_in_family_of(&self, ip: IpAddr) -> Option<IpAddr> {
        let mut addresses = self.addresses.iter();
        addresses.find(|address| address.is_ipv4() == ip.is_ipv4()).copied()
    }

    /// Its IPv4 address, or a hash of its name.
    fn router_id(&self) -> Ipv4Addr {
        let ipv4 = self.addresses.iter().find_map(|ip| match ip {
            IpAddr::V4(ip) => Some(*ip),
            IpAddr::V6(_) => None,
        });
        ipv4.unwrap_or_else(|| match *Sha256::digest(&self.name) {
            [a, b, c, d, ..] => Ipv4Addr::new(a & 127 | 1, b, c, d),
            _ => Ipv4Addr::LOCALHOST,
        })
    }
}

/// The inputs of sessions besides the node and its LBNodeAgent.
#[derive(Clone, Copy)]
struct SessionInputs<'a> {
    kind: DaemonKind,
    /// Returns a password, or why it cannot be read.
    read_password: &'a dyn Fn(&SecretKey) -> Result<String, String>,
    groups: &'a [GroupRoutePolicy],
}

/// Returns the routes of all ServiceGroups that have any, and their problems.
fn parse_group_routes(groups: &[&ServiceGroup]) -> (Vec<GroupRoutePolicy>, Vec<String>) {
    let mut problems = Vec::new();
    let mut group_routes = Vec::new();
    // The allocator reports groups that do not parse.
    let parsed = groups.iter().filter(|group| group.spec.remote.is_some());
    let parsed: Vec<(String, &ServiceGroup, Group)> = parsed
        .filter_map(|group| Some((group.name_any(), *group, group.spec.parse().ok()?)))
        .collect();

    let routes = parsed
        .iter()
        .map(|(name, object, group)| (name.as_str(), group.pools(), object.spec.routes.as_deref()));
    problems.extend(route_conflicts(routes).iter().map(ToString::to_string));

    for (name, object, group) in &parsed {
        let Some(routes) = &object.spec.routes else { continue };
        let mut entries = Vec::new();
        for (index, route) in routes.iter().enumerate() {
            let field = format!("ServiceGroup {name}: routes[{index}].communities");
            let attributes = RouteAttributes {
                communities: parse_communities(route.communities.as_deref(), &field, &mut problems),
                local_preference: route.local_preference,
                med: route.med,
                prepend: route.prepend.unwrap_or_default(),
            };
            let neighbors = route.neighbors.clone();
            entries.push(RoutePolicyEntry { neighbors, attributes });
        }

        let prefixes = group.pools().iter().flat_map(routed_prefixes).collect();
        group_routes.push(GroupRoutePolicy { prefixes, entries });
    }
    (group_routes, problems)
}

/// Returns the valid communities of a field, and adds the invalid ones to `problems`.
fn parse_communities(texts: Option<&[String]>, field: &str, problems: &mut Vec<String>) -> Vec<Community> {
    let parsed = texts.into_iter().flatten().map(|text| text.parse());
    let valid = parsed.filter_map(|result| result.map_err(|error| problems.push(format!("{field}: {error}"))).ok());
    valid.collect()
}

/// The rules for a neighbor of this name.
fn export_rules(groups: &[GroupRoutePolicy], neighbor: &str) -> Vec<ExportRule> {
    let rules = groups.iter().map(|group| {
        let mut entries = group.entries.iter();
        let entry = entries.find(|entry| {
            let mut names = entry.neighbors.iter().flatten();
            entry.neighbors.is_none() || names.any(|name| name == neighbor)
        });
        ExportRule {
            prefixes: group.prefixes.clone(),
            attributes: entry.map(|entry| entry.attributes.clone()),
        }
    });
    rules.collect()
}

/// Settings of the routing daemon of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DaemonSettings {
    router_id: Ipv4Addr,
    /// The interface whose addresses are announced.
    interface: String,
    /// Milliseconds between two packets, and how many may be missing.
    bfd: (u16, u8),
    /// Communities of all routes.
    communities: Vec<Community>,
    sessions: Vec<BgpSession>,
}

/// Routes of a ServiceGroup that has attributes for them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GroupRoutePolicy {
    prefixes: BTreeSet<RoutedPrefixes>,
    entries: Vec<RoutePolicyEntry>,
}

/// An entry of `routes`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RoutePolicyEntry {
    /// `None` selects all neighbors.
    neighbors: Option<Vec<String>>,
    attributes: RouteAttributes,
}

/// Attributes that are added to routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RouteAttributes {
    communities: Vec<Community>,
    local_preference: Option<u32>,
    med: Option<u32>,
    prepend: u8,
}

/// Rule for some routes in one session: their attributes, or `None` to send none of them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExportRule {
    prefixes: BTreeSet<RoutedPrefixes>,
    attributes: Option<RouteAttributes>,
}

/// The other end of a session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SessionPeer {
    /// An address. A link-local one needs its interface.
    Address(IpAddr, Option<String>),
    /// The router at the other end of an interface.
    Interface(String),
}

impl fmt::Display for SessionPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(ip, None) => ip.fmt(f),
            Self::Address(ip, Some(interface)) => write!(f, "{ip}%{interface}"),
            Self::Interface(name) => f.write_str(name),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct BgpSession {
    peer: SessionPeer,
    asn: As,
    local_as: u32,
    /// The node's own address in this session. `None`: that of the interface.
    source: Option<IpAddr>,
    port: Option<u16>,
    multihop: Option<u8>,
    bfd: bool,
    password: Option<String>,
    hold_time: u16,
    graceful_restart: bool,
    /// The neighbor is in a subnet of the node.
    is_on_link: bool,
    /// The first rule with a route's prefix applies. Other routes only get the global communities.
    rules: Vec<ExportRule>,
}

impl BgpSession {
    /// The neighbor is in the AS that the node has in this session.
    fn is_internal(&self) -> bool {
        self.asn == As::Number(self.local_as)
    }

    /// The rules for routes of a family, without those that change nothing.
    fn rules_for_family(
        &self,
        family: Family,
    ) -> impl Iterator<Item = (Vec<RoutedPrefixes>, Option<&RouteAttributes>)> {
        self.rules.iter().filter_map(move |rule| {
            let mut prefixes: Vec<RoutedPrefixes> = rule.prefixes.iter().copied().collect();
            prefixes.retain(|prefixes| Family::of(prefixes.net.addr()) == family);
            (!prefixes.is_empty()).then_some((prefixes, rule.attributes.as_ref()))
        })
    }

    /// Seconds between two messages.
    const fn keepalive_secs(&self) -> u16 {
        match self.hold_time {
            0 => 0,
            1..=5 => 1,
            hold => hold / 3,
        }
    }
}

/// Well-known communities (RFC 1997, 3765, 7999 and 8326): their names, and their values behind 65535.
const WELL_KNOWN_COMMUNITIES: [(&str, u16); 6] = [
    ("no-export", 65281),
    ("no-advertise", 65282),
    ("no-export-subconfed", 65283),
    ("no-peer", 65284),
    ("graceful-shutdown", 0),
    ("blackhole", 666),
];

/// A community: RFC 1997, or RFC 8092 for a large one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Community {
    Standard(u16, u16),
    Large(u32, u32, u32),
}

impl FromStr for Community {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let well_known = WELL_KNOWN_COMMUNITIES.iter().find(|(name, _)| *name == text);
        if let Some((_, value)) = well_known {
            return Ok(Self::Standard(u16::MAX, *value));
        }

        let parts: Vec<&str> = text.split(':').collect();
        let parsed = match parts[..] {
            [a, b] => a.parse().ok().zip(b.parse().ok()).map(|(a, b)| Self::Standard(a, b)),
            [a, b, c] => {
                let rest = b.parse().ok().zip(c.parse().ok());
                a.parse().ok().zip(rest).map(|(a, (b, c))| Self::Large(a, b, c))
            }
            _ => None,
        };
        parsed.ok_or_else(|| {
            format!(
                "{text:?} is not a community: write \"64512:100\" (numbers up to 65535), \"64512:1:100\" for a \
                 large one, or a name such as no-export"
            )
        })
    }
}

/// The sessions of a node, and the problems of its LBNodeAgent. Invalid neighbors are left out.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SessionPlan {
    settings: DaemonSettings,
    problems: Vec<String>,
}

fn plan_sessions(agents: &[&LBNodeAgent], node: &BgpNode, ctx: SessionInputs<'_>) -> SessionPlan {
    let (local, _) = config::select_agent(agents.iter().copied(), &node.labels);
    let local = local.and_then(|agent| agent.spec.local.as_ref());
    let interface = local.map_or(DUMMY_INTERFACE, |local| local.dummy_interface());
    let mut settings = DaemonSettings {
        router_id: node.router_id(),
        interface: interface.to_owned(),
        bfd: DEFAULT_BFD_TIMERS,
        communities: Vec::new(),
        sessions: Vec::new(),
    };

    let mut problems = Vec::new();
    for agent in agents.iter().filter(|agent| agent.spec.bgp.is_some()) {
        if let Err(error) = agent.spec.selector() {
            let name = config::namespaced_name(agent);
            problems.push(format!(
                "LBNodeAgent {name}: nodeSelector could not be evaluated ({error})"
            ));
        }
    }

    if !is_valid_interface_name(interface) {
        problems.push(format!(
            "dummyInterface {interface:?} cannot be announced: use letters and digits"
        ));
        DUMMY_INTERFACE.clone_into(&mut settings.interface);
    }

    match select_bgp_config(agents, &node.labels) {
        Some((agent, bgp)) => {
            let name = config::namespaced_name(agent);
            let errors = apply_bgp_config(&mut settings, bgp, node, ctx);
            problems.extend(errors.iter().map(|error| format!("LBNodeAgent {name}: {error}")));
        }
        None => problems.push(format!(
            "no LBNodeAgent with spec.bgp applies to node {}, so its routing daemon has no sessions: add spec.bgp, or \
             bgp: {{neighbors: []}} if this is intended",
            node.name
        )),
    }
    SessionPlan { settings, problems }
}

/// The LBNodeAgent whose `bgp` applies to a node. One that selects the node wins over one for all nodes; then names
/// decide.
fn select_bgp_config<'a>(
    agents: &[&'a LBNodeAgent],
    labels: &BTreeMap<String, String>,
) -> Option<(&'a LBNodeAgent, &'a BgpConfig)> {
    let matching = agents.iter().filter_map(|agent| {
        let bgp = agent.spec.bgp.as_ref()?;
        let selector = agent.spec.selector().ok()?;
        let is_match = selector.as_ref().is_none_or(|selector| selector.matches(labels));
        is_match.then(|| ((selector.is_none(), agent.name_any()), (*agent, bgp)))
    });
    let (_, chosen) = matching.min_by(|(left, _), (right, _)| left.cmp(right))?;
    Some(chosen)
}

/// Adds `bgp` to the settings, and returns its problems.
fn apply_bgp_config(
    settings: &mut DaemonSettings,
    bgp: &BgpConfig,
    node: &BgpNode,
    ctx: SessionInputs<'_>,
) -> Vec<String> {
    let mut problems = Vec::new();
    let timers = bgp.bfd.clone().unwrap_or_default();
    settings.bfd = (
        timers.interval.unwrap_or(DEFAULT_BFD_TIMERS.0),
        timers.multiplier.unwrap_or(DEFAULT_BFD_TIMERS.1),
    );
    settings.communities = parse_communities(bgp.communities.as_deref(), "bgp.communities", &mut problems);

    let mut peers = BTreeSet::new();
    for (index, neighbor) in bgp.neighbors.iter().flatten().enumerate() {
        let mut report = |error: String| {
            let name = neighbor.address.as_ref().or(neighbor.interface.as_ref());
            let name = name.map(String::as_str).unwrap_or_default();
            problems.push(format!("bgp.neighbors[{index}] ({name}): {error}"));
        };

        let sessions = neighbor_sessions(bgp, neighbor, node, ctx).map_err(&mut report);
        for session in sessions.unwrap_or_default() {
            if peers.insert(session.peer.clone()) {
                settings.sessions.push(session);
            } else {
                report(format!("node {} has this neighbor twice", node.name));
            }
        }
    }
    problems
}

/// The sessions of a node with a neighbor: none if the neighbor is for other nodes, is the node itself, or has another
/// address family.
fn neighbor_sessions(
    bgp: &BgpConfig,
    neighbor: &BgpNeighbor,
    node: &BgpNode,
    ctx: SessionInputs<'_>,
) -> Result<Vec<BgpSession>, String> {
    if !selects_node(neighbor, node)? {
        return Ok(Vec::new());
    }
    let peers = resolve_peers(neighbor, node)?;
    if peers.is_empty() {
        return Ok(Vec::new());
    }

    let hold_time = neighbor.hold_time.or(bgp.hold_time).unwrap_or(DEFAULT_HOLD_TIME_SECS);
    if matches!(hold_time, 1 | 2) {
        return Err(format!("holdTime is {hold_time}: BGP allows 0, or 3 and more"));
    }

    let secret = neighbor.password_secret.as_ref();
    let password = secret.map(|secret| load_password(secret, ctx)).transpose()?;
    let local_as = neighbor.local_as.or(bgp.asn).filter(|number| *number > 0);
    let local_as = local_as.ok_or("bgp.as is missing: set it to the AS number of the nodes")?;

    let sessions = peers.into_iter().map(|peer| {
        let address = match &peer {
            SessionPeer::Address(ip, None) => Some(*ip),
            _ => None,
        };
        BgpSession {
            peer,
            asn: neighbor.asn,
            local_as,
            source: address.and_then(|ip| node.address_in_family_of(ip)),
            port: neighbor.port,
            multihop: neighbor.multihop,
            bfd: neighbor.bfd.unwrap_or_default(),
            password: password.clone(),
            hold_time,
            graceful_restart: neighbor.graceful_restart.unwrap_or_default(),
            is_on_link: address.is_none_or(|ip| node.routes.is_on_link(ip)),
            rules: export_rules(ctx.groups, neighbor.name()),
        }
    });
    Ok(sessions.collect())
}

fn load_password(secret: &SecretKey, ctx: SessionInputs<'_>) -> Result<String, String> {
    let password = (ctx.read_password)(secret).and_then(|text| check_password(&text, ctx.kind).map(|()| text));
    password.map_err(|error| format!("the password (key {} of Secret {}) {error}", secret.key, secret.name))
}

fn selects_node(neighbor: &BgpNeighbor, node: &BgpNode) -> Result<bool, String> {
    let Some(selector) = neighbor.node_selector.clone() else {
        return Ok(true);
    };
    let selector = kube::core::Selector::try_from(selector);
    let selector = selector.map_err(|error| format!("nodeSelector could not be evaluated ({error})"))?;
    Ok(selector.matches(&node.labels))
}

/// The other ends of the sessions with a neighbor.
fn resolve_peers(neighbor: &BgpNeighbor, node: &BgpNode) -> Result<Vec<SessionPeer>, String> {
    match (neighbor.address.as_deref(), neighbor.interface.as_deref()) {
        (Some("gateway"), None) => {
            let gateways = node.routes.gateways.iter().map(|(ip, interface)| {
                let needs_interface = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
                SessionPeer::Address(*ip, needs_interface.then(|| interface.clone()))
            });
            let gateways: Vec<SessionPeer> = gateways.collect();
            if gateways.is_empty() {
                return Err(format!("node {} has no default gateway", node.name));
            }
            Ok(gateways)
        }
        (Some(text), None) => {
            let ip: IpAddr = text.parse().map_err(|_| format!("{text:?} is not an IP address"))?;
            if ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() {
                return Err(format!("{ip} is not the address of a router"));
            }
            let is_peer = !node.addresses.contains(&ip) && node.address_in_family_of(ip).is_some();
            Ok(is_peer.then_some(SessionPeer::Address(ip, None)).into_iter().collect())
        }
        (None, Some(name)) if is_valid_interface_name(name) => Ok(vec![SessionPeer::Interface(name.to_owned())]),
        (None, Some(name)) => Err(format!("{name:?} is not the name of an interface")),
        _ => Err("it needs either an address or an interface".to_owned()),
    }
}

/// A short name for a text: changed texts have other names.
fn content_hash(text: &str) -> String {
    let digest = Sha256::digest(text);
    let start = digest.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    format!("{start:016x}")
}

/// Whether a name of an interface can be in a configuration.
fn is_valid_interface_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    name.len() <= 15 && name.bytes().all(is_plain) && name.starts_with(|first: char| first.is_ascii_alphanumeric())
}

/// BIRD's strings cannot contain a double quote, and FRR's commands cannot contain a blank.
fn check_password(password: &str, kind: DaemonKind) -> Result<(), String> {
    if password.is_empty() || password.len() > MAX_PASSWORD_BYTES {
        return Err(format!("must have 1 to {MAX_PASSWORD_BYTES} bytes"));
    }

    let unsupported = match kind {
        _ if password.contains(char::is_control) => "a control character",
        DaemonKind::Bird if password.contains('"') => "a double quote",
        DaemonKind::Frr if password.contains(' ') => "a blank",
        _ => return Ok(()),
    };
    Err(format!(
        "has {unsupported}, which {kind} cannot read: choose another password"
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn agent(name: &str, spec: &Value) -> LBNodeAgent {
        let metadata = json!({"namespace": "purelb", "name": name});
        let object = json!({"apiVersion": "purelb.io/v2", "kind": "LBNodeAgent", "metadata": metadata, "spec": spec});
        serde_json::from_value(object).unwrap()
    }

    fn node() -> BgpNode {
        BgpNode {
            name: "n1".into(),
            labels: BTreeMap::from([("rack".into(), "1".into())]),
            addresses: ["10.0.0.11", "fd00::11"].map(|ip| ip.parse().unwrap()).into(),
            routes: GatewaysAndSubnets::parse(
                "eth0 00000000 0100000A 3 0 0 100 00000000\neth0 0000000A 00000000 1 0 0 0 00FFFFFF\n",
                "00000000000000000000000000000000 00 0 0 fe800000000000000000000000000001 00000400 0 0 0 eth0\n",
            ),
        }
    }

    fn group(name: &str, spec: &Value) -> ServiceGroup {
        let metadata = json!({"namespace": "purelb", "name": name});
        let object = json!({"apiVersion": "purelb.io/v2", "kind": "ServiceGroup", "metadata": metadata, "spec": spec});
        serde_json::from_value(object).unwrap()
    }

    /// Plans the sessions of the test node. Each key of its Secret `bgp` is its own password.
    fn plan_for(kind: DaemonKind, agents: &[LBNodeAgent]) -> SessionPlan {
        plan_with_groups(kind, agents, &[])
    }

    fn plan_with_groups(kind: DaemonKind, agents: &[LBNodeAgent], groups: &[GroupRoutePolicy]) -> SessionPlan {
        let password = |secret: &SecretKey| match secret.key.as_str() {
            "none" => Err("is missing".to_owned()),
            key => Ok(key.to_owned()),
        };
        let ctx = SessionInputs {
            kind,
            read_password: &password,
            groups,
        };
        plan_sessions(&agents.iter().collect::<Vec<_>>(), &node(), ctx)
    }

    fn valid_settings(bgp: &Value) -> DaemonSettings {
        let plan = plan_for(DaemonKind::Bird, &[agent("default", &json!({"bgp": bgp}))]);
        assert_eq!(plan.problems, [""; 0]);
        plan.settings
    }

    /// Commands for a bgpd that has just started.
    fn initial_bgpd_commands(settings: &DaemonSettings) -> Vec<String> {
        frr::FrrConfig::new(settings).unwrap().commands_since(None).bgpd
    }

    /// A neighbor with these fields besides its address and AS number.
    fn neighbor_with(extra_fields: &Value) -> Value {
        let mut neighbor = json!({"address": "10.0.0.1", "as": 64512});
        neighbor
            .as_object_mut()
            .unwrap()
            .extend(extra_fields.as_object().unwrap().clone());
        neighbor
    }

    /// Asserts that the configurations of both daemons have these lines for the only neighbor.
    fn assert_rendered(neighbor: &Value, bird: &str, frr: &str) {
        let settings = valid_settings(&json!({"as": 64515, "neighbors": [neighbor]}));
        let text = bird::render_config(&settings);
        assert!(text.contains(bird), "{neighbor}: no {bird:?} in\n{text}");

        let commands = initial_bgpd_commands(&settings);
        assert!(
            commands.iter().any(|line| line == frr),
            "{neighbor}: no {frr:?} in {commands:#?}"
        );
    }

    #[test]
    fn neighbor_options_render_for_both_daemons() {
        let secret = json!({"passwordSecret": {"name": "bgp", "key": "correct-horse"}});

        for (extra_fields, bird, frr) in [
            (
                json!({}),
                "neighbor 10.0.0.1 as 64512;",
                "neighbor 10.0.0.1 remote-as 64512",
            ),
            (json!({}), "\n  hold time 9;", "neighbor 10.0.0.1 timers 3 9"),
            (
                json!({"as": "external"}),
                "neighbor 10.0.0.1 external;",
                "neighbor 10.0.0.1 remote-as external",
            ),
            (
                json!({"localAS": 65000}),
                "local 10.0.0.11 as 65000;",
                "router bgp 65000",
            ),
            (
                json!({"port": 1790}),
                "neighbor 10.0.0.1 port 1790 as 64512;",
                "neighbor 10.0.0.1 port 1790",
            ),
            (
                json!({"multihop": 2}),
                "\n  multihop 2;",
                "neighbor 10.0.0.1 ebgp-multihop 2",
            ),
            (json!({"bfd": true}), "\n  bfd;", "neighbor 10.0.0.1 bfd profile node"),
            (
                json!({"bfd": true, "as": 64515}),
                "\n  direct;",
                "neighbor 10.0.0.1 bfd profile node",
            ),
            (
                json!({"holdTime": 30}),
                "\n  hold time 30;",
                "neighbor 10.0.0.1 timers 10 30",
            ),
            (
                json!({"holdTime": 0}),
                "\n  hold time 0;",
                "neighbor 10.0.0.1 timers 0 0",
            ),
            (
                json!({"gracefulRestart": true}),
                "\n  graceful restart on;",
                "neighbor 10.0.0.1 graceful-restart",
            ),
            (
                secret,
                "\n  password \"correct-horse\";",
                "neighbor 10.0.0.1 password correct-horse",
            ),
        ] {
            assert_rendered(&neighbor_with(&extra_fields), bird, frr);
        }
    }

    #[test]
    fn neighbor_is_address_gateway_or_interface() {
        let gateway = json!({"address": "gateway", "as": 64512});
        let interface = json!({"interface": "eth1", "as": "external"});
        let v6 = json!({"address": "fd00::1", "as": 64512});

        for (neighbor, bird, frr) in [
            (
                &neighbor_with(&json!({})),
                "local 10.0.0.11 as 64515;",
                "neighbor 10.0.0.1 update-source 10.0.0.11",
            ),
            (
                &neighbor_with(&json!({})),
                "ipv4 { import none;",
                "neighbor 10.0.0.1 route-map NOTHING in",
            ),
            (
                &v6,
                "local fd00::11 as 64515;\n  neighbor fd00::1 as 64512;",
                "neighbor fd00::1 update-source fd00::11",
            ),
            (&v6, "ipv6 { import none;", "neighbor fd00::1 activate"),
            (
                &gateway,
                "neighbor 10.0.0.1 as 64512;",
                "neighbor 10.0.0.1 remote-as 64512",
            ),
            (
                &gateway,
                "neighbor fe80::1 as 64512;\n  interface \"eth0\";",
                "neighbor fe80::1 interface eth0",
            ),
            (
                &interface,
                "neighbor range fe80::/10 external;\n  interface \"eth1\";",
                "neighbor eth1 interface remote-as external",
            ),
            (
                &interface,
                "ipv4 { extended next hop; import none;",
                "neighbor eth1 activate",
            ),
        ] {
            assert_rendered(neighbor, bird, frr);
        }
    }

    #[test]
    fn global_settings_render_for_bird() {
        let router = json!({"address": "10.0.0.1", "as": 2});
        let timers = json!({"interval": 100, "multiplier": 5});
        let bgp = json!({"as": 1, "communities": ["64515:100", "64515:1:2"], "bfd": timers, "neighbors": [router]});
        let text = bird::render_config(&valid_settings(&bgp));
        for line in [
            "bgp_community.add((64515, 100));",
            "bgp_large_community.add((64515, 1, 2));",
            "interval 100 ms; multiplier 5;",
            "router id 10.0.0.11;",
        ] {
            assert!(text.contains(line), "no {line:?} in\n{text}");
        }
    }

    #[test]
    fn node_peers_only_with_selected_neighbors() {
        let neighbors = json!([
            {"address": "10.0.0.11", "as": 64515},
            {"address": "fd00::11", "as": 64515},
            {"address": "10.0.0.12", "as": 64515},
            {"address": "10.1.0.1", "as": 64601, "nodeSelector": {"matchLabels": {"rack": "1"}}},
            {"address": "10.2.0.1", "as": 64602, "nodeSelector": {"matchLabels": {"rack": "2"}}},
        ]);
        let peers = |settings: &DaemonSettings| {
            let peers = settings.sessions.iter().map(|session| session.peer.to_string());
            peers.collect::<Vec<_>>()
        };

        assert_eq!(
            peers(&valid_settings(&json!({"as": 64515, "neighbors": neighbors}))),
            ["10.0.0.12", "10.1.0.1"]
        );

        // Each node uses one object with `bgp`, and prefers one that selects it.
        let router = |ip: &str| json!({"as": 1, "neighbors": [{"address": ip, "as": 2}]});
        let agents = [
            agent("a", &json!({"local": {}, "bgp": router("10.0.0.1")})),
            agent(
                "interfaces",
                &json!({"local": {}, "nodeSelector": {"matchLabels": {"rack": "1"}}}),
            ),
            agent(
                "rack",
                &json!({"bgp": router("10.0.0.2"), "nodeSelector": {"matchLabels": {"rack": "1"}}}),
            ),
        ];
        assert_eq!(peers(&plan_for(DaemonKind::Bird, &agents).settings), ["10.0.0.2"]);
        assert_eq!(peers(&plan_for(DaemonKind::Bird, &agents[..2]).settings), ["10.0.0.1"]);
    }

    #[test]
    fn invalid_neighbor_is_reported_others_stay() {
        let good = json!({"address": "10.0.0.1", "as": 64512});
        let secret = |key: &str| json!({"address": "10.0.0.2", "as": 1, "passwordSecret": {"name": "bgp", "key": key}});
        for (kind, neighbor, expected) in [
            (
                DaemonKind::Bird,
                json!({"address": "tor", "as": 1}),
                "bgp.neighbors[1] (tor): \"tor\" is not an IP address",
            ),
            (
                DaemonKind::Bird,
                json!({"address": "127.0.0.1", "as": 1}),
                "127.0.0.1 is not the address of a router",
            ),
            (
                DaemonKind::Bird,
                json!({"as": 1}),
                "it needs either an address or an interface",
            ),
            (DaemonKind::Bird, good.clone(), "node n1 has this neighbor twice"),
            (
                DaemonKind::Bird,
                json!({"interface": "eth0\"; }", "as": 1}),
                "is not the name of an interface",
            ),
            (
                DaemonKind::Bird,
                json!({"address": "10.0.0.2", "as": 1, "holdTime": 2}),
                "holdTime is 2: BGP allows 0, or 3 and more",
            ),
            (
                DaemonKind::Bird,
                secret("none"),
                "the password (key none of Secret bgp) is missing",
            ),
            (
                DaemonKind::Bird,
                secret("a\"b"),
                "has a double quote, which BIRD cannot read",
            ),
            (
                DaemonKind::Frr,
                secret("a\nb"),
                "has a control character, which FRR cannot read",
            ),
            (DaemonKind::Frr, secret("a b"), "has a blank, which FRR cannot read"),
            (DaemonKind::Frr, secret(&"x".repeat(81)), "must have 1 to 80 bytes"),
        ] {
            let bgp = json!({"as": 64515, "neighbors": [good, neighbor]});
            let plan = plan_for(kind, &[agent("default", &json!({"bgp": bgp}))]);
            let [problem] = &plan.problems[..] else {
                panic!("{neighbor}: {:?}", plan.problems);
            };
            assert!(
                problem.starts_with("LBNodeAgent purelb/default: ") && problem.contains(expected),
                "{problem}"
            );
            assert_eq!(plan.settings.sessions.len(), 1, "{neighbor}");
        }

        for (kind, key) in [(DaemonKind::Frr, "a\"b"), (DaemonKind::Bird, " a  b ")] {
            let bgp = json!({"as": 64515, "neighbors": [secret(key)]});
            assert_eq!(
                plan_for(kind, &[agent("default", &json!({"bgp": bgp}))]).problems,
                [""; 0]
            );
        }

        for (spec, expected) in [
            (json!({"local": {}}), "no LBNodeAgent with spec.bgp applies to node n1"),
            (json!({"bgp": {"neighbors": [good]}}), "bgp.as is missing"),
            (
                json!({"bgp": {"as": 1, "communities": ["70000:1"]}}),
                "bgp.communities: \"70000:1\" is not a community",
            ),
        ] {
            let problems = plan_for(DaemonKind::Bird, &[agent("default", &spec)]).problems;
            assert!(problems.len() == 1 && problems[0].contains(expected), "{problems:?}");
        }

        let without_neighbors = plan_for(
            DaemonKind::Bird,
            &[agent("default", &json!({"bgp": {"neighbors": []}}))],
        );
        assert_eq!(
            (
                without_neighbors.problems.len(),
                without_neighbors.settings.sessions.len()
            ),
            (0, 0)
        );
    }

    /// Sessions go down only if their own options change.
    #[test]
    fn frr_gets_only_changed_commands() {
        let config = |communities: Value, neighbors: Value| {
            let bgp = json!({"as": 64515, "communities": communities, "neighbors": neighbors});
            frr::FrrConfig::new(&valid_settings(&bgp)).unwrap()
        };
        let (ipv4, ipv6) = (
            json!({"address": "10.0.0.1", "as": 1}),
            json!({"address": "fd00::2", "as": 1}),
        );

        let before = config(json!(["1:1"]), json!([ipv4, ipv6]));
        assert_eq!(before.commands_since(Some(&before)), frr::FrrCommands::default());

        let after = config(json!(["1:2"]), json!([ipv4, ipv6])).commands_since(Some(&before));
        let names = regex::Regex::new("MAP-[0-9a-f]+").unwrap();
        let lines: Vec<_> = after.bgpd.iter().map(|line| names.replace(line, "MAP")).collect();
        let expected = [
            "route-map MAP permit 10",
            "set community 1:2 additive",
            "exit",
            "router bgp 64515",
            "address-family ipv4 unicast",
            "neighbor 10.0.0.1 route-map MAP out",
            "exit-address-family",
            "address-family ipv6 unicast",
            "neighbor fd00::2 route-map MAP out",
            "exit-address-family",
            "exit",
            "no route-map MAP",
        ];
        assert_eq!((lines, after.bfdd), (expected.map(Into::into).into(), Vec::new()));

        let fewer = config(json!(["1:1"]), json!([ipv6])).commands_since(Some(&before));
        assert_eq!(fewer.bgpd, ["router bgp 64515", "no neighbor 10.0.0.1", "exit"]);

        let changed = json!({"address": "10.0.0.1", "as": 1, "port": 1790});
        let changed = config(json!(["1:1"]), json!([changed, ipv6]))
            .commands_since(Some(&before))
            .bgpd;
        assert!(
            changed.contains(&"no neighbor 10.0.0.1".to_owned())
                && !changed.iter().any(|line| line.contains("fd00::2")),
            "{changed:?}"
        );

        let none = config(json!(["1:1"]), json!([])).commands_since(Some(&before)).bgpd;
        assert_eq!(none[0], "no router bgp 64515");
    }

    #[test]
    fn frr_rejects_ibgp_in_two_as() {
        let neighbor = |ip: &str, asn: u32, local: u32| json!({"address": ip, "as": asn, "localAS": local});
        let config_for = |neighbors: Value| frr::FrrConfig::new(&valid_settings(&json!({"neighbors": neighbors})));
        let mixed = config_for(json!([neighbor("10.0.0.1", 1, 2), neighbor("10.0.0.2", 3, 3)]))
            .unwrap()
            .commands_since(None)
            .bgpd;
        for line in ["router bgp 3", "neighbor 10.0.0.1 local-as 2 no-prepend replace-as"] {
            assert!(mixed.iter().any(|command| command == line), "{mixed:?}");
        }

        let error = config_for(json!([neighbor("10.0.0.1", 1, 1), neighbor("10.0.0.2", 3, 3)])).unwrap_err();
        assert!(
            error.contains("two autonomous systems on one node (1 and 3)"),
            "{error}"
        );
    }

    #[test]
    fn group_routes_set_attributes_per_neighbor() {
        let pools = json!({
            "v4pool": {"subnet": "10.200.0.0/24", "pool": "10.200.0.0/24", "aggregation": "/32"},
            "v6pool": {"subnet": "fd00:200::/64", "pool": "fd00:200::1", "aggregation": "/64"},
        });
        let routes = json!([
            {"neighbors": ["tor"], "communities": ["1:2", "1:2:3", "no-export"],
             "localPreference": 200, "med": 5, "prepend": 2},
            {"neighbors": ["10.0.0.2"]},
            {"neighbors": ["tor"], "med": 6},
        ]);
        let edge = group("edge", &json!({"remote": pools, "routes": routes}));
        let usual = group(
            "usual",
            &json!({"remote": {"v4pool": {"subnet": "10.201.0.0/24", "pool": "10.201.0.0/24"}}}),
        );

        let (groups, problems) = parse_group_routes(&[&edge, &usual]);
        assert_eq!(problems, [""; 0]);

        let neighbors = json!([
            {"name": "tor", "address": "10.0.0.1", "as": 1}, {"name": "tor", "address": "fd00::1", "as": 64515},
            {"address": "10.0.0.2", "as": 2}, {"address": "10.0.0.3", "as": 3},
        ]);
        let bgp = json!({"as": 64515, "communities": ["9:9"], "neighbors": neighbors});
        let settings = plan_with_groups(DaemonKind::Bird, &[agent("default", &json!({"bgp": bgp}))], &groups).settings;

        let text = bird::render_config(&settings);
        let attributes = "bgp_community.add((1, 2)); bgp_large_community.add((1, 2, 3)); bgp_community.add((65535, \
            65281)); bgp_local_pref = 200; bgp_med = 5;";
        for line in [
            &format!(
                "if net ~ [ 10.200.0.0/24{{32,32}} ] then {{ {attributes} bgp_path.prepend(64515); \
                 bgp_path.prepend(64515); accept; }}"
            ),
            // A router of the node's AS would take a path with its own AS for a loop.
            &format!("if net ~ [ fd00:200::/64{{64,64}} ] then {{ {attributes} accept; }}"),
            "if net ~ [ 10.200.0.0/24{32,32} ] then { accept; }",
            "if net ~ [ 10.200.0.0/24{32,32} ] then reject;",
        ] {
            assert_eq!(text.matches(line).count(), 1, "{line:?} in\n{text}");
        }
        assert_eq!(text.matches("\n  bgp_community.add((9, 9));").count(), 4, "{text}");

        let commands = initial_bgpd_commands(&settings);
        for line in [
            "set community 9:9 1:2 65535:65281 additive",
            "set large-community 1:2:3 additive",
            "set local-preference 200",
            "set metric 5",
            "set as-path prepend 64515 64515",
        ] {
            assert!(
                commands.iter().any(|command| command == line),
                "no {line:?} in {commands:#?}"
            );
        }

        let count_lines = |part: &str| commands.iter().filter(|line| line.contains(part)).count();
        assert_eq!(
            (
                count_lines("permit 10.200.0.0/24 ge 32 le 32"),
                count_lines("permit fd00:200::/64")
            ),
            (1, 1),
            "{commands:#?}"
        );
        assert_eq!(count_lines(" deny 10"), 2, "{commands:#?}");
    }

    #[test]
    fn conflicting_group_routes_are_reported() {
        let pool = |pool: &str| json!({"v4pool": {"subnet": "10.200.0.0/24", "pool": pool}});
        let one = group("one", &json!({"remote": pool("10.200.0.1"), "routes": [{"med": 1}]}));
        let two = group("two", &json!({"remote": pool("10.200.0.2"), "routes": []}));
        let bad = group(
            "bad",
            &json!({"remote": {"v4pool": {"subnet": "10.9.0.0/24", "pool": "10.9.0.0/24"}},
                    "routes": [{"communities": ["x"]}]}),
        );

        let (_, problems) = parse_group_routes(&[&one, &two, &bad]);
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert!(
            problems[0].starts_with("ServiceGroups one and two have different routes for 10.200.0.0/24"),
            "{problems:?}"
        );
        assert!(
            problems[1].starts_with("ServiceGroup bad: routes[0].communities: \"x\" is not a community"),
            "{problems:?}"
        );
    }

    proptest! {
        /// No input adds a line or a statement.
        #[test]
        fn user_text_cannot_inject_config(text in "[a-c0-2.:;{}\"\n !#-]{0,9}", field in 0..5_usize) {
            let shape = |text: &str| {
                let mut bgp = json!({"as": 1, "communities": ["1:1"], "neighbors": [
                    {"interface": "eth1", "as": 2, "passwordSecret": {"name": "bgp", "key": "x"}},
                    {"address": "10.0.0.1", "as": 2}
                ]});
                let mut spec = json!({"local": {"dummyInterface": "lb0"}});
                match field {
                    0 => bgp["communities"][0] = json!(text),
                    1 => bgp["neighbors"][0]["interface"] = json!(text),
                    2 => bgp["neighbors"][0]["passwordSecret"]["key"] = json!(text),
                    3 => bgp["neighbors"][1]["address"] = json!(text),
                    _ => spec["local"]["dummyInterface"] = json!(text),
                }

                spec["bgp"] = bgp;
                let plan = plan_for(DaemonKind::Bird, &[agent("default", &spec)]);
                let text = bird::render_config(&plan.settings);
                let quotes = text.matches('"').count();
                (plan.problems.is_empty(), text.lines().count(), quotes, initial_bgpd_commands(&plan.settings).len())
            };

            let (is_valid, lines, quotes, commands) = shape(&text);
            if is_valid {
                let usual = shape(["2:2", "eth2", "y", "10.0.0.2", "lb1"][field]);
                prop_assert_eq!((true, lines, quotes, commands), usual);
            }
            prop_assert!(commands < 60 && lines < 100);
        }
    }
}
