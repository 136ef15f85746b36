//! Computes this node's BGP sessions from the LBNodeAgents, and turns them into a BIRD or FRR configuration.
//!
//! This code runs in `lbnodeagent bgp`, a [`sidecar`] of the routing daemon. The sessions depend on the API objects,
//! the node's routes and the passwords. To prevent injection, user input only reaches a configuration if it is a
//! number, an address, or consists of safe characters.

mod bird;
mod frr;
mod kernel_addresses;
mod kernel_routes;
mod kernel_sockets;
mod listen_port;
mod loader;
mod recorded_routes;
mod route_policy;
mod session_addresses;
pub mod sidecar;
mod state_file;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use crds::bgp::{BgpConfig, BgpNeighbor, RemoteAs, SecretKey};
use crds::lbnodeagent::{DUMMY_INTERFACE, LocalConfig, is_valid_link_name};
use crds::problem::ProblemSource;
use crds::{Family, LBNodeAgent};
use decisions::lbnodeagents::{namespaced_name, select_bgp_config};
use decisions::placement::config::{self, NodeConfig};
use decisions::placement::kernel::KernelSnapshot;
use ipnet::IpNet;
use kube::core::SelectorExt;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub use self::kernel_routes::GatewaysAndSubnets;
pub use self::loader::{BgpObjects, ConfigLoader, ConfigProblems};
use self::route_policy::{Community, DaemonPolicies, parse_communities};
use self::session_addresses::assign_addresses;
use crate::status::DaemonKind;

/// The default BGP hold time. A session is closed after this many seconds without a message.
const DEFAULT_HOLD_TIME_SECS: u16 = 9;
/// The default BFD interval in milliseconds, and the default detection multiplier.
const DEFAULT_BFD_TIMERS: (u16, u8) = (300, 3);
/// FRR rejects shorter intervals.
const MIN_FRR_BFD_INTERVAL_MS: u16 = 10;
/// How many seconds a router keeps this node's routes while its routing daemon restarts.
const GRACEFUL_RESTART_SECS: u16 = 30;
/// The longest TCP MD5 password that Linux accepts.
const MAX_PASSWORD_BYTES: usize = 80;

/// The properties of a node that its BGP sessions depend on.
#[derive(Clone, Debug, Default)]
struct BgpNode {
    name: String,
    labels: BTreeMap<String, String>,
    internal_ips: Vec<IpAddr>,
    /// The node's interface addresses, excluding VIPs, each with its interface name. Preferred source addresses come
    /// first.
    host_addresses: Vec<(IpAddr, String)>,
    routes: GatewaysAndSubnets,
}

impl BgpNode {
    /// Returns all of the node's addresses, starting with its InternalIPs.
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let host_ips = self.host_addresses.iter().map(|(ip, _)| ip);
        self.internal_ips.iter().chain(host_ips).copied()
    }

    fn interface_of(&self, ip: IpAddr) -> Option<&str> {
        let (_, interface) = self.host_addresses.iter().find(|(own, _)| *own == ip)?;
        Some(interface)
    }

    /// Chooses the node's source IP for a session with `peer`. If this returns `None`, the daemon uses the outgoing
    /// link's address, and also accepts connections to the node's other addresses.
    fn source_address(&self, peer: IpAddr, is_required: bool) -> Option<IpAddr> {
        let has_family = |own: &IpAddr| own.is_ipv4() == peer.is_ipv4();
        let source = match self.routes.subnet_of(peer) {
            // Always pin the IPv6 source, because the daemon could otherwise pick a temporary address or a VIP.
            Some(subnet) if is_required || peer.is_ipv6() => self.addresses().find(|own| subnet.contains(own)),
            Some(subnet) => self.internal_ips.iter().copied().find(|own| subnet.contains(own)),
            None => self.internal_ips.iter().copied().find(has_family),
        };
        source.or_else(|| self.addresses().find(has_family).filter(|_| is_required))
    }

    /// The BGP router ID is the node's IPv4 InternalIP, or a hash of its name if it has none.
    fn router_id(&self) -> Ipv4Addr {
        let ipv4 = self.internal_ips.iter().find_map(|ip| match ip {
            IpAddr::V4(ip) => Some(*ip),
            IpAddr::V6(_) => None,
        });
        ipv4.unwrap_or_else(|| match *Sha256::digest(&self.name) {
            [a, b, c, d, ..] => Ipv4Addr::new(a & 127 | 1, b, c, d),
            _ => Ipv4Addr::LOCALHOST,
        })
    }
}

/// The inputs for planning sessions, other than the node and the LBNodeAgents.
#[derive(Clone, Copy)]
struct SessionInputs<'a> {
    kind: DaemonKind,
    kernel: &'a KernelSnapshot,
    /// Returns a password, or the reason why it can't be read.
    read_password: &'a dyn Fn(&SecretKey) -> Result<String, String>,
}

/// Everything that the configuration of a routing daemon depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DaemonConfig {
    settings: DaemonSettings,
    policies: DaemonPolicies,
    /// The prefixes that must be listed in the configuration, because the daemon would miss or lose them if it only
    /// watched the interface.
    explicit_prefixes: BTreeSet<IpNet>,
    /// The peers from which the daemon accepts connections on port 179.
    listen_for: BTreeSet<SessionPeer>,
}

/// The settings for one node's routing daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DaemonSettings {
    router_id: Ipv4Addr,
    /// The value of `bgp.as`.
    asn: Option<u32>,
    /// The LBNodeAgent's `dummyInterface`. The addresses of its `dummy_interfaces` are advertised.
    interface: String,
    /// The BFD interval in milliseconds, and the detection multiplier.
    bfd: (u16, u8),
    /// The BGP communities to attach to every route.
    communities: Vec<Community>,
    sessions: Vec<BgpSession>,
    /// Whether this node is itself in the list of neighbors, which means that other nodes will connect to it.
    #[serde(default)]
    is_mesh: bool,
}

impl DaemonSettings {
    /// Whether the daemon has to open the BFD ports. If it does, it also receives the packets meant for any other BFD
    /// daemon on the host.
    fn uses_bfd(&self) -> bool {
        self.sessions.iter().any(|session| session.bfd)
    }
}

/// The remote end of a BGP session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum SessionPeer {
    /// A peer's IP address. A link-local address also needs an interface name.
    Address(IpAddr, Option<String>),
    /// Whichever router is at the other end of an interface (unnumbered BGP).
    Interface(String),
}

impl SessionPeer {
    const fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::Address(ip, _) => Some(*ip),
            Self::Interface(_) => None,
        }
    }

    const fn has_interface(&self) -> bool {
        !matches!(self, Self::Address(_, None))
    }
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent options")]
struct BgpSession {
    /// The names that a ServiceGroup's `routes` can use for this neighbor. There can be several, because multiple
    /// `neighbors` entries can describe the same session.
    names: BTreeSet<String>,
    peer: SessionPeer,
    asn: RemoteAs,
    local_as: u32,
    /// This node's source IP for the session. With `None`, the daemon uses the outgoing interface's address.
    source: Option<IpAddr>,
    families: BTreeSet<Family>,
    /// The next hop for routes that aren't in the same IP family as the peer's address.
    other_next_hop: Option<IpAddr>,
    port: Option<u16>,
    multihop: Option<u8>,
    bfd: bool,
    password: Option<String>,
    hold_time: u16,
    graceful_restart: bool,
    /// Whether the daemon waits for the neighbor to connect, instead of connecting to it.
    #[serde(default)]
    is_passive: bool,
    /// Whether the neighbor is in one of this node's subnets.
    is_on_link: bool,
}

impl BgpSession {
    /// Whether this is an iBGP session, in which both sides have the same AS number.
    fn is_internal(&self) -> bool {
        self.asn == RemoteAs::Number(self.local_as)
    }

    /// Whether BGP and BFD treat the neighbor as several hops away.
    fn is_multihop(&self) -> bool {
        self.multihop.is_some() || self.is_internal() && !self.is_on_link
    }

    /// Whether the session can't work because the neighbor is behind a router but multihop isn't enabled.
    fn lacks_multihop(&self, node: &BgpNode) -> bool {
        let is_remote = matches!(self.peer, SessionPeer::Address(ip, None) if !node.routes.is_connected(ip));
        is_remote && !self.is_multihop()
    }

    /// Returns the next hop to configure for `family`, or `None` if the session's source IP is the right one.
    fn next_hop(&self, family: Family) -> Option<IpAddr> {
        self.other_next_hop.filter(|ip| Family::of(*ip) == family)
    }

    /// Whether the two sessions are identical apart from their names.
    fn has_same_options(&self, other: &Self) -> bool {
        let names = self.names.clone();
        *self == Self { names, ..other.clone() }
    }

    /// The BGP keepalive interval in seconds, which is a third of the hold time.
    const fn keepalive_secs(&self) -> u16 {
        match self.hold_time {
            0 => 0,
            1..=5 => 1,
            hold => hold / 3,
        }
    }
}

/// A node's BGP sessions, and the problems found in its LBNodeAgent. Invalid neighbors are omitted.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SessionPlan {
    settings: DaemonSettings,
    /// The errors in the LBNodeAgent. If there are any, the node keeps its last valid settings.
    problems: Vec<String>,
    /// Each warning affects only one neighbor, so the other settings are still applied.
    warnings: Vec<String>,
    /// The LBNodeAgent that the first problem or warning is about.
    source: Option<ProblemSource>,
}

fn plan_sessions(agents: &[&LBNodeAgent], node: &BgpNode, ctx: SessionInputs<'_>) -> SessionPlan {
    let (local, _) = config::select_agent(agents.iter().copied(), &node.labels);
    let local = local.and_then(|agent| agent.spec.local.as_ref());
    let interface = local.map_or(DUMMY_INTERFACE, |local| local.dummy_interface());
    let mut plan = SessionPlan {
        settings: DaemonSettings {
            router_id: node.router_id(),
            asn: None,
            interface: interface.to_owned(),
            bfd: DEFAULT_BFD_TIMERS,
            communities: Vec::new(),
            sessions: Vec::new(),
            is_mesh: false,
        },
        problems: Vec::new(),
        warnings: Vec::new(),
        source: None,
    };

    for agent in agents.iter().filter(|agent| agent.spec.bgp.is_some()) {
        if let Err(error) = agent.spec.selector() {
            let name = namespaced_name(agent);
            let problem = format!("LBNodeAgent {name}: nodeSelector could not be evaluated ({error})");
            plan.problems.push(problem);
            plan.source.get_or_insert(ProblemSource::lbnodeagent(Some(name)));
        }
    }

    if !is_valid_interface_name(interface) || !is_valid_link_name(interface) {
        let problem = format!("dummyInterface {interface:?} cannot be announced: use a name such as kube-lb0");
        plan.problems.push(problem);
        plan.source.get_or_insert(ProblemSource::lbnodeagent(None));
        DUMMY_INTERFACE.clone_into(&mut plan.settings.interface);
    } else if local.is_some_and(|local| is_dummy_refused(local, node, ctx.kernel)) {
        // The agent reports this mistake. As a problem here, it would keep the daemon on the refused interface.
        DUMMY_INTERFACE.clone_into(&mut plan.settings.interface);
    }

    let selected = select_bgp_config(agents, &node.labels).map(|(agent, bgp)| (namespaced_name(agent), bgp));
    match &selected {
        Some((name, bgp)) => apply_bgp_config(&mut plan, name, bgp, node, ctx),
        None => plan.problems.push(format!(
            "no LBNodeAgent with spec.bgp applies to node {}, so its routing daemon has no sessions: add spec.bgp, or \
             bgp: {{neighbors: []}} if this is intended",
            node.name
        )),
    }
    if !plan.problems.is_empty() || !plan.warnings.is_empty() {
        let name = selected.map(|(name, _)| name);
        plan.source.get_or_insert(ProblemSource::lbnodeagent(name));
    }
    plan
}

/// Whether the agent puts routed VIPs on the default dummy interface instead of the configured one.
fn is_dummy_refused(local: &LocalConfig, node: &BgpNode, kernel: &KernelSnapshot) -> bool {
    NodeConfig::from_spec(local).is_ok_and(|mut it| it.replace_unusable_dummy(kernel, &node.internal_ips).is_some())
}

/// Adds the settings in `bgp` to `plan`. `agent` is the LBNodeAgent's name, for use in messages.
fn apply_bgp_config(plan: &mut SessionPlan, agent: &str, bgp: &BgpConfig, node: &BgpNode, ctx: SessionInputs<'_>) {
    let settings = &mut plan.settings;
    let problems = &mut plan.problems;
    match bfd_timers(bgp, ctx.kind) {
        Ok(timers) => settings.bfd = timers,
        Err(error) => problems.push(format!("LBNodeAgent {agent}: {error}")),
    }
    settings.asn = bgp.asn;
    let field = format!("LBNodeAgent {agent}: bgp.communities");
    settings.communities = parse_communities(bgp.communities.as_deref(), &field, problems);

    let mut multihop_hints = Vec::new();
    for (index, neighbor) in bgp.neighbors.iter().flatten().enumerate() {
        let name = neighbor.address.as_deref().or(neighbor.interface.as_deref());
        let name = name.unwrap_or_default();
        let field = format!("LBNodeAgent {agent}: bgp.neighbors[{index}] ({name})");
        settings.is_mesh |= node.addresses().any(|own| name.parse() == Ok(own));
        let sessions = neighbor_sessions(bgp, neighbor, node, ctx);
        let sessions = sessions.map_err(|error| problems.push(format!("{field}: {error}")));

        let mut warn = |warning: String| plan.warnings.push(format!("{field}: {warning}"));
        for mut session in sessions.unwrap_or_default() {
            let peer = &session.peer;
            if peer.has_interface() && session.multihop.take().is_some() {
                warn(format!(
                    "multihop is ignored for {peer}, which is reached by an interface"
                ));
            }
            if let Err(error) = assign_addresses(&mut session, neighbor, node, &mut warn) {
                warn(error);
                continue;
            }
            if session.lacks_multihop(node) {
                multihop_hints.push(format!(
                    "{field}: the address is not in a subnet of node {}, so the eBGP session cannot start: use the \
                     router's address in the node's subnet, set multihop (such as 2), or give the neighbor a \
                     nodeSelector",
                    node.name
                ));
            }

            match settings.sessions.iter_mut().find(|known| known.peer == session.peer) {
                None => settings.sessions.push(session),
                Some(known) if known.has_same_options(&session) => known.names.append(&mut session.names),
                Some(_) => problems.push(format!(
                    "{field}: node {} has this neighbor twice, with different settings",
                    node.name
                )),
            }
        }
    }

    // Only warn if no neighbor is directly reachable. Listing every rack's router is valid, because each node reaches
    // one of them.
    if settings.sessions.iter().all(|session| session.lacks_multihop(node)) {
        plan.warnings.extend(multihop_hints);
    }
}

fn bfd_timers(bgp: &BgpConfig, kind: DaemonKind) -> Result<(u16, u8), String> {
    let timers = bgp.bfd.clone().unwrap_or_default();
    let interval = timers.interval.unwrap_or(DEFAULT_BFD_TIMERS.0);
    if kind == DaemonKind::Frr && interval < MIN_FRR_BFD_INTERVAL_MS {
        return Err(format!(
            "bgp.bfd.interval is {interval}: FRR needs {MIN_FRR_BFD_INTERVAL_MS} or more"
        ));
    }
    Ok((interval, timers.multiplier.unwrap_or(DEFAULT_BFD_TIMERS.1)))
}

/// Returns a node's sessions with one neighbor. There are none if the neighbor's selector excludes the node, or if the
/// neighbor is the node itself.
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

    let sessions = peers.into_iter().map(|peer| BgpSession {
        names: [neighbor.name().to_owned()].into(),
        families: session_families(neighbor, &peer),
        other_next_hop: None,
        peer,
        asn: neighbor.asn,
        local_as,
        source: None,
        port: neighbor.port,
        multihop: neighbor.multihop,
        bfd: neighbor.bfd.unwrap_or_default(),
        password: password.clone(),
        hold_time,
        graceful_restart: neighbor.graceful_restart.unwrap_or_default(),
        is_passive: neighbor.passive.unwrap_or_default(),
        is_on_link: true,
    });
    Ok(sessions.collect())
}

fn session_families(neighbor: &BgpNeighbor, peer: &SessionPeer) -> BTreeSet<Family> {
    match (&neighbor.families, peer.ip()) {
        (Some(families), _) if !families.is_empty() => families.iter().copied().collect(),
        (_, Some(ip)) => [Family::of(ip)].into(),
        (_, None) => [Family::V4, Family::V6].into(),
    }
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

/// Resolves a neighbor entry to its peers. The address `gateway` can resolve to one peer per IP family.
fn resolve_peers(neighbor: &BgpNeighbor, node: &BgpNode) -> Result<Vec<SessionPeer>, String> {
    match (neighbor.address.as_deref(), neighbor.interface.as_deref()) {
        (Some("gateway"), None) if node.routes.gateways.is_empty() => {
            Err(format!("node {} has no default gateway", node.name))
        }
        (Some("gateway"), None) => {
            // If `families` is set, prefer gateways in those families. Only use another family's gateway if the node
            // has no gateway in the listed families.
            let is_listed = |ip: IpAddr| {
                neighbor
                    .families
                    .iter()
                    .flatten()
                    .any(|family| *family == Family::of(ip))
            };
            let has_listed = node.routes.gateways.iter().any(|(ip, _)| is_listed(*ip));
            node.routes
                .gateways
                .iter()
                .filter(|(ip, _)| !has_listed || is_listed(*ip))
                .map(|(ip, interface)| gateway_peer(*ip, interface))
                .collect()
        }
        (Some(text), None) => {
            let ip: IpAddr = text.parse().map_err(|_| format!("{text:?} is not an IP address"))?;
            let ip = ip.to_canonical();
            if ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() || ip == Ipv4Addr::BROADCAST {
                return Err(format!("{ip} is not the address of a router"));
            }
            let is_peer = node.addresses().all(|own| own != ip);
            Ok(is_peer.then_some(SessionPeer::Address(ip, None)).into_iter().collect())
        }
        (None, Some(name)) if is_valid_interface_name(name) => Ok(vec![SessionPeer::Interface(name.to_owned())]),
        (None, Some(name)) => Err(format!("{name:?} is not the name of an interface")),
        _ => Err("it needs either an address or an interface".to_owned()),
    }
}

fn gateway_peer(ip: IpAddr, interface: &str) -> Result<SessionPeer, String> {
    let needs_interface = is_ipv6_link_local(ip);
    if needs_interface && !is_valid_interface_name(interface) {
        return Err(format!(
            "the gateway's interface {interface:?} has a name that cannot be configured"
        ));
    }
    Ok(SessionPeer::Address(ip, needs_interface.then(|| interface.to_owned())))
}

/// A link-local address can only be configured together with an interface.
const fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns a short hash of `text`, for naming a configuration object after its content.
fn content_hash(text: &str) -> String {
    let digest = Sha256::digest(text);
    let start = digest.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    format!("{start:016x}")
}

/// Whether an interface name is safe to put in a daemon's configuration.
fn is_valid_interface_name(name: &str) -> bool {
    let is_word = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    // FRR would parse a name like 10.0.0.1 as the address of a neighbor.
    name.len() <= 15 && is_word && name.parse::<IpAddr>().is_err()
}

/// Checks that the daemon can use a password. BIRD's strings can't contain a double quote, and FRR's arguments can't
/// contain a space.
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
    use crds::ServiceGroup;
    use decisions::placement::kernel::{KernelAddress, Link};
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::route_policy::RoutePolicyTable;
    use super::*;

    fn agent(name: &str, spec: &Value) -> LBNodeAgent {
        let metadata = json!({"namespace": "purelb", "name": name});
        let object = json!({"apiVersion": "purelb.io/v2", "kind": "LBNodeAgent", "metadata": metadata, "spec": spec});
        serde_json::from_value(object).unwrap()
    }

    fn node() -> BgpNode {
        let mut node = BgpNode {
            name: "n1".into(),
            labels: BTreeMap::from([("rack".into(), "1".into())]),
            internal_ips: ["10.0.0.11", "fd00::11"].map(|ip| ip.parse().unwrap()).into(),
            host_addresses: [("10.0.0.10", "eth0"), ("192.168.56.11", "eth1"), ("fd56::11", "eth1")]
                .map(|(ip, interface)| (ip.parse().unwrap(), interface.to_owned()))
                .into(),
            routes: GatewaysAndSubnets::parse(
                "eth0 00000000 0100000A 3 0 0 100 00000000\neth0 0000000A 00000000 1 0 0 0 00FFFFFF\n\
                 eth1 0038A8C0 00000000 1 0 0 0 00FFFFFF\n",
                "00000000000000000000000000000000 00 0 0 fe800000000000000000000000000001 00000400 0 0 0 eth0\n\
                 fd560000000000000000000000000000 40 0 0 00000000000000000000000000000000 00000100 0 0 0 eth1\n",
            ),
        };
        node.routes.other_connected.push("fd00::/64".parse().unwrap());
        node
    }

    fn group(name: &str, spec: &Value) -> ServiceGroup {
        let metadata = json!({"namespace": "purelb", "name": name});
        let object = json!({"apiVersion": "purelb.io/v2", "kind": "ServiceGroup", "metadata": metadata, "spec": spec});
        serde_json::from_value(object).unwrap()
    }

    /// Plans the test node's sessions. The password for each key of the Secret `bgp` is the key's own name.
    fn plan_for(kind: DaemonKind, agents: &[LBNodeAgent]) -> SessionPlan {
        plan_for_node(&node(), kind, agents)
    }

    fn plan_for_node(node: &BgpNode, kind: DaemonKind, agents: &[LBNodeAgent]) -> SessionPlan {
        let password = |secret: &SecretKey| match secret.key.as_str() {
            "none" => Err("is missing".to_owned()),
            key => Ok(key.to_owned()),
        };
        let uplink = Link {
            index: 1,
            name: "eth0".into(),
            ..Link::default()
        };
        let kernel = KernelSnapshot {
            links: vec![uplink],
            addresses: node
                .internal_ips
                .iter()
                .map(|ip| KernelAddress::new(1, *ip, 24))
                .collect(),
            ..KernelSnapshot::default()
        };
        let ctx = SessionInputs {
            kind,
            kernel: &kernel,
            read_password: &password,
        };
        plan_sessions(&agents.iter().collect::<Vec<_>>(), node, ctx)
    }

    fn config_without_groups(settings: DaemonSettings) -> DaemonConfig {
        DaemonConfig {
            settings,
            policies: DaemonPolicies::default(),
            explicit_prefixes: BTreeSet::new(),
            listen_for: BTreeSet::new(),
        }
    }

    pub(crate) fn valid_config(bgp: &Value) -> DaemonConfig {
        let plan = plan_for(DaemonKind::Bird, &[agent("default", &json!({"bgp": bgp}))]);
        assert_eq!((plan.problems, plan.warnings), (Vec::new(), Vec::new()));
        config_without_groups(plan.settings)
    }

    #[test]
    fn daemon_reads_the_interface_that_the_agent_uses() {
        for (configured, expected) in [("lb1", "lb1"), ("eth0", "kube-lb0"), ("dummy-vip0", "kube-lb0")] {
            let spec = json!({"local": {"dummyInterface": configured}, "bgp": {"neighbors": []}});
            let plan = plan_for(DaemonKind::Bird, &[agent("default", &spec)]);
            assert_eq!(
                (plan.settings.interface.as_str(), plan.problems),
                (expected, Vec::new())
            );
        }
    }

    /// Returns the commands for a bgpd that has just started.
    fn initial_bgpd_commands(config: &DaemonConfig) -> Vec<String> {
        frr::FrrConfig::new(config, None).unwrap().commands_since(None).bgpd
    }

    /// Builds a neighbor with an address, an AS number and `extra_fields`.
    fn neighbor_with(extra_fields: &Value) -> Value {
        let mut neighbor = json!({"address": "10.0.0.1", "as": 64512});
        neighbor
            .as_object_mut()
            .unwrap()
            .extend(extra_fields.as_object().unwrap().clone());
        neighbor
    }

    /// Asserts that, with `neighbor` as the only neighbor, the BIRD and FRR configurations contain the given lines.
    fn assert_rendered(neighbor: &Value, bird: &str, frr: &str) {
        let config = valid_config(&json!({"as": 64515, "neighbors": [neighbor]}));
        let text = bird::render_config(&config);
        assert!(text.contains(bird), "{neighbor}: no {bird:?} in\n{text}");

        let mut commands = initial_bgpd_commands(&config);
        let established = json!({"10.0.0.1": {"bgpState": "Established"}});
        commands.extend(
            frr::FrrConfig::new(&config, None)
                .unwrap()
                .restart_commands(&established, false),
        );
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
                "local 10.0.0.11 port 7940 as 65000;",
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
            (json!({"passive": true}), "\n  passive;", "neighbor 10.0.0.1 passive"),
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
                "local 10.0.0.11 port 7940 as 64515;",
                "neighbor 10.0.0.1 update-source 10.0.0.11",
            ),
            (
                &neighbor_with(&json!({})),
                "ipv4 { next hop self; import none;",
                "neighbor 10.0.0.1 route-map NOTHING in",
            ),
            (
                &v6,
                "local fd00::11 port 7940 as 64515;\n  neighbor fd00::1 as 64512;",
                "neighbor fd00::1 update-source fd00::11",
            ),
            (&v6, "ipv6 { next hop self; import none;", "neighbor fd00::1 activate"),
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
                "ipv4 { extended next hop; next hop self; import none;",
                "neighbor eth1 activate",
            ),
        ] {
            assert_rendered(neighbor, bird, frr);
        }
    }

    #[test]
    fn bird_runs_no_bfd_unless_a_session_uses_it() {
        let bgp = json!({"as": 1, "bfd": {"interval": 100}, "neighbors": [{"address": "10.0.0.1", "as": 2}]});
        assert!(!bird::render_config(&valid_config(&bgp)).contains("protocol bfd"));
    }

    #[test]
    fn global_settings_render_for_bird() {
        let router = json!({"address": "10.0.0.1", "as": 2, "bfd": true});
        let timers = json!({"interval": 100, "multiplier": 5});
        let bgp = json!({"as": 1, "communities": ["64515:100", "64515:1:2"], "bfd": timers, "neighbors": [router]});
        let text = bird::render_config(&valid_config(&bgp));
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
            {"address": "192.168.56.11", "as": 64515},
            {"address": "10.0.0.12", "as": 64515},
            {"address": "192.168.56.1", "as": 64601, "nodeSelector": {"matchLabels": {"rack": "1"}}},
            {"address": "10.2.0.1", "as": 64602, "nodeSelector": {"matchLabels": {"rack": "2"}}},
        ]);
        let peers = |settings: &DaemonSettings| {
            let peers = settings.sessions.iter().map(|session| session.peer.to_string());
            peers.collect::<Vec<_>>()
        };

        assert_eq!(
            peers(&valid_config(&json!({"as": 64515, "neighbors": neighbors})).settings),
            ["10.0.0.12", "192.168.56.1"]
        );

        // Each node uses only one LBNodeAgent's `bgp`, and prefers one whose selector matches it.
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
            (
                DaemonKind::Bird,
                neighbor_with(&json!({"bfd": true})),
                "node n1 has this neighbor twice",
            ),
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
            assert_eq!(
                plan.source,
                Some(ProblemSource::lbnodeagent(Some("purelb/default".into())))
            );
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

    #[test]
    fn source_address_is_in_neighbor_subnet() {
        for (address, extra_fields, expected) in [
            ("10.0.0.1", json!({}), Some("10.0.0.11")),
            ("192.168.56.1", json!({}), None),
            ("192.168.56.1", json!({"as": 64515, "bfd": true}), None),
            (
                "192.168.56.1",
                json!({"multihop": 2, "bfd": true}),
                Some("192.168.56.11"),
            ),
            ("fd56::1", json!({}), Some("fd56::11")),
            ("172.16.0.1", json!({"multihop": 2}), Some("10.0.0.11")),
        ] {
            let mut neighbor = neighbor_with(&extra_fields);
            neighbor["address"] = json!(address);
            let config = valid_config(&json!({"as": 64515, "neighbors": [neighbor]}));
            let expected = expected.map(|ip| ip.parse().unwrap());
            assert_eq!(config.settings.sessions[0].source, expected, "{neighbor}");
        }
    }

    #[test]
    fn session_needs_any_node_address_of_its_family() {
        let neighbors = json!([{"address": "fd56::1", "as": 1}, {"address": "fd77::1", "as": 64515, "bfd": true}]);
        let agents = [agent("default", &json!({"bgp": {"as": 64515, "neighbors": neighbors}}))];
        let mut node = node();

        node.internal_ips.retain(IpAddr::is_ipv4);
        let sessions = plan_for_node(&node, DaemonKind::Bird, &agents).settings.sessions;
        let sources: Vec<_> = sessions.iter().map(|session| session.source).collect();
        assert_eq!(sources, ["fd56::11".parse().ok(); 2]);

        node.host_addresses.clear();
        let plan = plan_for_node(&node, DaemonKind::Bird, &agents);
        assert!(plan.problems.is_empty() && plan.settings.sessions.is_empty());
        assert!(
            plan.warnings[1].contains("(fd77::1): node n1 has no IPv6 address"),
            "{plan:?}"
        );
    }

    #[test]
    fn identical_sessions_count_as_one_with_all_names() {
        let rack = json!({"nodeSelector": {"matchLabels": {"rack": "1"}}});
        let neighbors = [
            json!({}),
            rack,
            json!({"name": "tor", "holdTime": 9, "families": ["IPv4"]}),
        ];
        let neighbors = neighbors.map(|fields| neighbor_with(&fields));

        let sessions = valid_config(&json!({"as": 64515, "neighbors": neighbors}))
            .settings
            .sessions;
        assert_eq!(sessions.len(), 1);
        assert_eq!(Vec::from_iter(&sessions[0].names), ["10.0.0.1", "tor"]);
    }

    /// Plans one neighbor, and checks that its only effect on the node's status is this warning.
    fn sessions_with_warning(fields: &Value, warning: &str) -> Vec<BgpSession> {
        let bgp = json!({"as": 64515, "neighbors": [neighbor_with(fields)]});
        let plan = plan_for(DaemonKind::Bird, &[agent("default", &json!({"bgp": bgp}))]);
        assert_eq!(plan.problems, [""; 0], "{fields}");
        assert_eq!(plan.warnings.is_empty(), warning.is_empty(), "{plan:?}");
        assert!(plan.warnings.concat().contains(warning), "{plan:?}");
        plan.settings.sessions
    }

    #[test]
    fn source_address_selects_a_host_address_or_skips_the_session() {
        for (address, source, expected, warning) in [
            ("10.0.0.1", "10.0.0.10", "[Some(10.0.0.10)]", ""),
            ("172.16.0.1", "192.168.0.0/16", "[Some(192.168.56.11)]", "multihop"),
            ("192.168.56.1", "0.0.0.0/0", "[Some(192.168.56.11)]", ""),
            ("fd77::1", "fd56::/64", "[Some(fd56::11)]", "multihop"),
            ("gateway", "10.0.0.10", "[Some(10.0.0.10), None]", ""),
            ("gateway", "fd56::11", "[Some(10.0.0.11), None]", "is ignored"),
            // This InternalIP isn't assigned to any interface.
            ("10.0.0.1", "10.0.0.11", "[]", "node n1 has no address that matches"),
            ("10.0.0.1", "fd56::11", "[]", "the same IP family"),
            ("10.0.0.1", "eth0; }", "[]", "is not an IP address"),
        ] {
            let sessions = sessions_with_warning(&json!({"address": address, "sourceAddress": source}), warning);
            let sources: Vec<_> = sessions.iter().map(|session| session.source).collect();
            assert_eq!(format!("{sources:?}"), expected, "{address} from {source}");
        }
    }

    #[test]
    fn other_family_needs_a_next_hop_on_the_session_interface() {
        let both = &["IPv6", "IPv4"][..];
        for (address, families, expected, warning) in [
            ("192.168.56.1", both, "{V4, V6} Some(fd56::11)", ""),
            ("fd56::1", both, "{V4, V6} Some(192.168.56.11)", ""),
            ("fd56::1", &["IPv4"], "{V4} Some(192.168.56.11)", ""),
            ("172.16.0.1", both, "{V4, V6} Some(fd00::11)", "multihop"),
            ("10.0.0.1", both, "{V4} None", "node n1 has no IPv6 address"),
            ("10.0.0.1", &["IPv6"], "", "node n1 has no IPv6 address"),
            ("gateway", &["IPv4"], "{V4} None", ""),
            ("gateway", both, "{V4} None; {V4, V6} Some(10.0.0.10)", "no IPv6"),
        ] {
            let sessions = sessions_with_warning(&json!({"address": address, "families": families}), warning);
            let describe = |session: &BgpSession| format!("{:?} {:?}", session.families, session.other_next_hop);
            let found: Vec<_> = sessions.iter().map(describe).collect();
            assert_eq!(found.join("; "), expected, "{address} with {families:?}");
        }
    }

    #[test]
    fn ebgp_neighbor_behind_a_router_needs_multihop() {
        let mut node = node();
        // The node has a /32 address with an on-link gateway, a normal subnet, and a point-to-point link.
        let routes = "eth0 00000000 01011FAC 3 0 0 0 00000000\neth1 0038A8C0 00000000 1 0 0 0 00FFFFFF\n\
                      wg0 0100090A 00000000 5 0 0 0 FFFFFFFF\n";
        node.routes = GatewaysAndSubnets::parse(routes, "");

        for (neighbor, expected) in [
            (json!({"address": "192.168.77.1", "as": 64512}), true),
            (json!({"address": "fd77::1", "as": "external"}), true),
            (json!({"address": "192.168.77.1", "as": 64512, "multihop": 2}), false),
            (json!({"address": "192.168.77.1", "as": 64515}), false),
            (json!({"address": "192.168.56.1", "as": 64512}), false),
            (json!({"address": "10.9.0.1", "as": 64512}), false),
            (json!({"address": "gateway", "as": 64512}), false),
            (json!({"interface": "eth1", "as": 64512}), false),
        ] {
            let agents = [agent(
                "default",
                &json!({"bgp": {"as": 64515, "neighbors": [neighbor]}}),
            )];
            let plan = plan_for_node(&node, DaemonKind::Bird, &agents);
            assert_eq!((plan.problems.len(), plan.settings.sessions.len()), (0, 1), "{plan:?}");
            assert_eq!(plan.warnings.concat().contains("set multihop"), expected, "{neighbor}");
        }
    }

    #[test]
    fn router_of_another_rack_is_no_problem() {
        let neighbors = ["192.168.56.1", "192.168.77.1"].map(|address| json!({"address": address, "as": 64512}));
        let agents = [agent("default", &json!({"bgp": {"as": 64515, "neighbors": neighbors}}))];
        let plan = plan_for_node(&node(), DaemonKind::Bird, &agents);
        assert_eq!((plan.warnings.len(), plan.settings.sessions.len()), (0, 2), "{plan:?}");
    }

    #[test]
    fn ibgp_sessions_by_interface_are_direct() {
        for (neighbor, sessions, warning) in [
            (json!({"address": "gateway", "as": 64515}), 2, None),
            (json!({"interface": "eth1", "as": 64515}), 1, None),
            (
                json!({"address": "gateway", "as": 64515, "multihop": 2}),
                2,
                Some("multihop is ignored for fe80::1%eth0"),
            ),
            (
                json!({"interface": "eth1", "as": 64515, "multihop": 2}),
                1,
                Some("multihop is ignored for eth1"),
            ),
            (
                json!({"address": "fe80::1", "as": 64515}),
                0,
                Some("(fe80::1): a link-local address gets no session"),
            ),
        ] {
            let bgp = json!({"as": 64515, "neighbors": [neighbor]});
            let plan = plan_for(DaemonKind::Bird, &[agent("default", &json!({"bgp": bgp}))]);
            assert_eq!(
                (plan.problems.len(), plan.settings.sessions.len()),
                (0, sessions),
                "{plan:?}"
            );
            assert_eq!(plan.warnings.len(), usize::from(warning.is_some()), "{plan:?}");
            assert!(plan.warnings.concat().contains(warning.unwrap_or_default()), "{plan:?}");

            let text = bird::render_config(&config_without_groups(plan.settings));
            assert_eq!(text.matches("\n  direct;").count(), sessions.min(1), "{text}");
        }
    }

    #[test]
    fn short_bfd_interval_is_rejected_for_frr_only() {
        let bgp = json!({"bfd": {"interval": 5, "multiplier": 5}});
        let agents = [agent("default", &json!({"bgp": bgp}))];

        let plan = plan_for(DaemonKind::Frr, &agents);
        assert!(
            plan.problems[0].ends_with("bgp.bfd.interval is 5: FRR needs 10 or more"),
            "{plan:?}"
        );
        assert_eq!(plan.settings.bfd, DEFAULT_BFD_TIMERS);
        assert_eq!(plan_for(DaemonKind::Bird, &agents).settings.bfd, (5, 5));
    }

    #[test]
    fn neighbor_with_other_local_as_keeps_frr_sessions() {
        let first = json!({"address": "10.0.0.1", "as": 64512, "localAS": 64515});
        let other = json!({"address": "10.0.0.9", "as": 64513, "localAS": 64601});

        for asn in [json!(64515), json!(64999), Value::Null] {
            let mut running: Option<frr::FrrConfig> = None;
            for neighbors in [
                json!([first]),
                json!([other, first]),
                json!([first, other]),
                json!([other]),
            ] {
                let config = valid_config(&json!({"as": asn, "neighbors": neighbors}));
                let config = frr::FrrConfig::new(&config, running.as_ref()).unwrap();
                let commands = config.commands_since(running.as_ref()).bgpd.join("\n");
                let reopens = commands.contains("no router bgp") || commands.contains("10.0.0.1 remote-as");
                assert!(running.is_none() || !reopens, "{asn}, {neighbors}: {commands}");
                running = Some(config);
            }
        }
    }

    #[test]
    fn new_frr_neighbor_connects_before_it_gets_bfd() {
        let frr_config = |fields: Value| {
            let config = valid_config(&json!({"as": 64515, "neighbors": [neighbor_with(&fields)]}));
            frr::FrrConfig::new(&config, None).unwrap()
        };
        let (plain, with_bfd) = (frr_config(json!({})), frr_config(json!({"bfd": true})));

        for previous in [None, Some(&plain)] {
            let commands = with_bfd.commands_since(previous).bgpd;
            assert!(!commands.concat().contains("bfd"), "{commands:?}");
            assert!(with_bfd.defers_bfd(previous));
        }
        assert!(!with_bfd.defers_bfd(Some(&with_bfd)) && !plain.defers_bfd(None));
    }

    #[test]
    fn idle_frr_session_restarts_without_bfd_and_regains_it() {
        let neighbors = json!([neighbor_with(&json!({"bfd": true})), {"address": "10.0.0.2", "as": 1}]);
        let config = valid_config(&json!({"as": 64515, "neighbors": neighbors}));
        let config = frr::FrrConfig::new(&config, None).unwrap();

        for (state, bfd, may_restart, expected) in [
            ("Idle", Some("Down"), true, Some("no neighbor 10.0.0.1 bfd")),
            ("Idle", Some("Down"), false, None),
            ("Idle", Some("Up"), true, None),
            ("Established", Some("Down"), true, None),
            ("Established", None, false, Some("neighbor 10.0.0.1 bfd profile node")),
            ("Idle", None, true, Some("neighbor 10.0.0.1 bfd profile node")),
        ] {
            let states = json!({
                "10.0.0.1": {"bgpState": state, "peerBfdInfo": {"status": bfd}},
                "10.0.0.2": {"bgpState": "Idle"},
            });
            let commands = config.restart_commands(&states, may_restart);
            assert_eq!(commands.get(1).map(String::as_str), expected, "{states}");
            assert!(!commands.concat().contains("10.0.0.2"), "{commands:?}");
        }
    }

    #[test]
    fn frr_session_that_waits_for_a_restarting_router_is_restarted() {
        let restart = [
            "router bgp 64515",
            "neighbor 10.0.0.1 shutdown",
            "no neighbor 10.0.0.1 shutdown",
        ];

        for options in [json!({}), json!({"gracefulRestart": true}), json!({"bfd": true})] {
            let config = valid_config(&json!({"as": 64515, "neighbors": [neighbor_with(&options)]}));
            let config = frr::FrrConfig::new(&config, None).unwrap();

            for (detail, expected) in [(Some("passiveNSF"), &restart[..]), (Some("passive"), &[]), (None, &[])] {
                let state = json!({"bgpState": "Active", "bgpStateIs": detail, "peerBfdInfo": {"status": "Up"}});
                let commands = config.restart_commands(&json!({"10.0.0.1": state}), false);
                assert_eq!(commands, expected, "{options}, {detail:?}");
            }
        }
    }

    /// A session must only be restarted if its own options change.
    #[test]
    fn frr_gets_only_changed_commands() {
        let config = |communities: Value, neighbors: Value| {
            let bgp = json!({"as": 64515, "communities": communities, "neighbors": neighbors});
            frr::FrrConfig::new(&valid_config(&bgp), None).unwrap()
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
        let config_for = |neighbors: Value| frr::FrrConfig::new(&valid_config(&json!({"neighbors": neighbors})), None);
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

        let (table, problems) = RoutePolicyTable::default().with_groups(&[&edge, &usual]);
        assert_eq!(problems, [""; 0]);

        let neighbors = json!([
            {"name": "tor", "address": "10.0.0.1", "as": 1}, {"name": "tor", "address": "fd00::1", "as": 64515},
            {"address": "10.0.0.2", "as": 2}, {"address": "10.0.0.3", "as": 3},
        ]);
        let bgp = json!({"as": 64515, "communities": ["9:9"], "neighbors": neighbors});
        let config = DaemonConfig {
            policies: table.daemon_policies(&[]),
            ..valid_config(&bgp)
        };

        let text = bird::render_config(&config);
        let attributes = "bgp_community.add((1, 2)); bgp_large_community.add((1, 2, 3)); bgp_community.add((65535, \
            65281)); bgp_local_pref = 200; bgp_med = 5;";
        for line in [
            &format!(
                "if net ~ [ 10.200.0.0/24{{32,32}} ] then {{ {attributes} bgp_path.prepend(64515); \
                 bgp_path.prepend(64515); accept; }}"
            ),
            // With a prepended path, an iBGP neighbor would see its own AS and reject the route as a loop.
            &format!("if net ~ [ fd00:200::/64{{64,64}} ] then {{ {attributes} accept; }}"),
            "if net ~ [ 10.200.0.0/24{32,32} ] then { accept; }",
            "if net ~ [ 10.200.0.0/24{32,32} ] then reject;",
        ] {
            assert_eq!(text.matches(line).count(), 1, "{line:?} in\n{text}");
        }
        assert_eq!(text.matches("\n  bgp_community.add((9, 9));").count(), 4, "{text}");

        let commands = initial_bgpd_commands(&config);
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
        let pool = |pool: &str| json!({"v4pool": {"subnet": "10.200.0.0/24", "pool": pool, "aggregation": "default"}});
        let one = group("one", &json!({"remote": pool("10.200.0.1"), "routes": [{"med": 1}]}));
        let two = group("two", &json!({"remote": pool("10.200.0.2"), "routes": []}));
        let bad = group(
            "bad",
            &json!({"remote": {"v4pool": {"subnet": "10.9.0.0/24", "pool": "10.9.0.0/24"}},
                    "routes": [{"communities": ["x"]}]}),
        );

        let (_, problems) = RoutePolicyTable::default().with_groups(&[&one, &two, &bad]);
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
        /// User input must never be able to add a line or a statement to the configuration.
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
                let config = config_without_groups(plan.settings);
                let text = bird::render_config(&config);
                let quotes = text.matches('"').count();
                (plan.problems.is_empty(), text.lines().count(), quotes, initial_bgpd_commands(&config).len())
            };

            let (is_valid, lines, quotes, commands) = shape(&text);
            if is_valid {
                // An empty `dummyInterface` means the default, which stands for two interfaces.
                let interface = if text.is_empty() { "kube-lb0" } else { "lb1" };
                let usual = shape(["2:2", "eth2", "y", "10.0.0.2", interface][field]);
                prop_assert_eq!((true, lines, quotes, commands), usual);
            }
            prop_assert!(commands < 60 && lines < 100);
        }
    }
}
