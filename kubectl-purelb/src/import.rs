//! Converts the objects of other load balancers to ServiceGroups, LBNodeAgents and annotations.
//!
//! A plain function of objects, wherever they come from. Each load balancer has a file that reads its objects into a [`Draft`];
//! what follows from that is the same for all: names, subnets, which group is `default`, and what is written on Services. Whatever
//! has no equivalent here becomes a [`Remark`] that says what to do about it. What is printed was read by the programs' own parsers.

mod bgp;
mod cilium;
mod kubevip;
mod metallb;
mod purelb;
mod routes;
mod servicelb;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crds::bgp::{RouteAttributes, route_conflicts};
use crds::event::line;
use crds::pool::{AddressRange, address, number};
use crds::selector::SelectorError;
use crds::servicegroup::{AddressPool, Group, LocalPools, Pools, PreferredNodes, RemotePools};
use crds::{Family, LBNodeAgent, LBNodeAgentSpec, ServiceGroup, ServiceGroupSpec};
use decisions::allocation::groups::{GroupKey, Verdict, judge};
use decisions::placement::config::NodeConfig;
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt as _};
use serde::Serialize;
use serde_json::Value;

/// As many ranges of a family has a group at most: its definition says so.
const MOST_RANGES: usize = 64;
/// The name of the group that Services get which name none.
const DEFAULT: &str = "default";

/// A load balancer whose objects are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Peer {
    /// MetalLB: its custom resources, and the configuration of releases up to 0.12
    Metallb,
    /// kube-vip and its cloud provider
    KubeVip,
    /// Cilium's LB-IPAM, L2 announcements and BGP
    Cilium,
    /// K3s' servicelb (Klipper)
    Servicelb,
    /// `PureLB`: its BGP configuration. All else of it is read as it is
    Purelb,
}

/// Where a load balancer's administrator writes its objects: the namespaces that its controller runs in.
///
/// Any owner of a namespace can write a pool or a `ConfigMap` of any name there, and even run a controller. Only administrators write
/// `ClusterRoleBinding`s, so these identify the real controller.
#[derive(Debug)]
struct ControllerNamespaces {
    peer: Peer,
    namespaces: BTreeSet<String>,
}

impl ControllerNamespaces {
    /// The namespaces of `peer`: those of the accounts in `ClusterRoleBinding`s with its name, else the usual one.
    fn of(objects: &[Value], peer: Peer) -> Self {
        let (part, usual) = match peer {
            Peer::Metallb => ("metallb", &["metallb-system"][..]),
            Peer::Purelb => ("purelb:", &["purelb", "purelb-system"][..]),
            Peer::KubeVip | Peer::Cilium | Peer::Servicelb => ("kube-vip", &["kube-system"][..]),
        };
        let bindings = of_kind(objects, "rbac.authorization.k8s.io", "ClusterRoleBinding");
        let bindings = bindings.filter(|binding| name_of(binding).contains(part));
        let subjects = bindings.flat_map(|binding| list(binding, "/subjects"));
        let accounts = subjects.filter(|subject| text(subject, "/kind") == Some("ServiceAccount"));
        let mut namespaces: BTreeSet<String> = accounts
            .filter_map(|subject| Some(text(subject, "/namespace")?.to_owned()))
            .collect();
        // Static Pods of kube-vip have no account.
        if namespaces.is_empty() || peer == Peer::KubeVip {
            namespaces.extend(usual.iter().map(ToString::to_string));
        }
        Self { peer, namespaces }
    }

    /// Selects the objects that an administrator wrote. Files may leave the namespace out. A remark names the others.
    fn own<'a>(&self, objects: impl Iterator<Item = &'a Value>, draft: &mut Draft) -> Vec<&'a Value> {
        let is_own = |object: &&Value| {
            let namespace = text(object, "/metadata/namespace");
            namespace.is_none_or(|namespace| self.namespaces.contains(namespace))
        };
        let (own, others): (Vec<&Value>, Vec<&Value>) = objects.partition(is_own);
        for object in others {
            let namespaces: Vec<&str> = self.namespaces.iter().map(String::as_str).collect();
            let message = format!(
                "ignored: {} runs in namespace {}, and objects of other namespaces are not trusted. If it does run in this one, add \
                 its ClusterRoleBindings to the input",
                self.peer.name(),
                namespaces.join(" and ")
            );
            draft.remark(called(object), message);
        }
        own
    }
}

/// The namespaces that may have the configuration of other load balancers, by the `ClusterRoleBinding`s among `objects`.
pub fn homes(objects: &[Value]) -> BTreeSet<String> {
    let peers = [Peer::Metallb, Peer::KubeVip].into_iter();
    peers
        .flat_map(|peer| ControllerNamespaces::of(objects, peer).namespaces)
        .collect()
}

impl Peer {
    const ALL: [Self; 5] = [
        Self::Metallb,
        Self::KubeVip,
        Self::Cilium,
        Self::Servicelb,
        Self::Purelb,
    ];

    /// Its name as people write it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Metallb => "MetalLB",
            Self::KubeVip => "kube-vip",
            Self::Cilium => "Cilium",
            Self::Servicelb => "K3s' servicelb",
            Self::Purelb => "PureLB",
        }
    }
}

/// Options of an import.
#[derive(Clone, Debug)]
pub struct Options {
    /// Load balancers to read. Empty: all.
    pub peers: Vec<Peer>,
    /// The namespace that the programs run in.
    pub namespace: String,
    /// Subnets of the nodes, where nobody else tells them.
    pub subnets: Vec<IpNet>,
    /// Do not ask for the addresses that Services have.
    pub is_loose: bool,
}

/// Something that has no equivalent, or a slightly different one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Remark {
    /// The object, such as `Service shop/web`.
    pub object: String,
    /// The difference, and what to do about it.
    pub message: String,
}

impl Remark {
    /// A remark about an object. Both texts repeat what authors of objects wrote, and are written into YAML and to terminals: they are
    /// on one line from here on.
    pub fn new(object: &str, message: &str) -> Self {
        let (object, message) = (line(object).into_owned(), line(message).into_owned());
        Self { object, message }
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.message)
    }
}

/// Annotations of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Annotated {
    /// Its namespace, unless its file leaves that out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Its name.
    pub name: String,
    /// Annotations to add.
    pub annotations: BTreeMap<&'static str, String>,
}

/// The result.
#[derive(Clone, Debug, Default)]
pub struct Import {
    /// The ServiceGroups.
    pub groups: Vec<ServiceGroup>,
    /// The LBNodeAgents.
    pub agents: Vec<LBNodeAgent>,
    /// The Services.
    pub services: Vec<Annotated>,
    /// BGP sessions as values of the chart.
    pub values: Option<Value>,
    /// Steps that the user has to take by hand.
    pub remarks: Vec<Remark>,
}

/// How the addresses of a pool reach the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Way {
    /// One node answers for each.
    #[default]
    Local,
    /// Routers learn them, as prefixes of these lengths.
    Routed { v4: u8, v6: u8 },
}

/// A pool of another load balancer.
#[derive(Clone, Debug, Default)]
struct Pool {
    /// The object it comes from, as people call it.
    origin: String,
    /// Its name there.
    name: String,
    /// Its name here.
    group: String,
    ranges: Vec<Written>,
    way: Way,
    /// Services get its addresses without asking.
    is_open: bool,
    /// Of several that are open the lowest comes first.
    priority: u64,
    /// Its place among them.
    order: Option<u32>,
    namespaces: BTreeSet<String>,
    is_enforced: bool,
    /// Labels of the Services that get its addresses without asking; none: any.
    selector: Option<LabelSelector>,
    /// Services keep its addresses, and get no more.
    is_disabled: bool,
    /// Attributes of its routes.
    routes: Option<Vec<RouteAttributes>>,
    /// Labels of the nodes that announce it; none: any.
    nodes: Option<LabelSelector>,
    /// Nodes that announce it if they can.
    preferred: Option<Vec<PreferredNodes>>,
}

impl Pool {
    /// Any Service gets its addresses without asking.
    fn is_for_all(&self) -> bool {
        self.is_open && self.namespaces.is_empty() && self.selector.is_none()
    }
}

/// A range, and how it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Written {
    range: AddressRange,
    text: String,
}

impl Written {
    fn of_net(net: IpNet) -> Self {
        let net = net.trunc();
        let (range, text) = (AddressRange::from(net), net.to_string());
        Self { range, text }
    }

    fn of_range(range: AddressRange) -> Self {
        let is_one = range.first() == range.last();
        let text = if is_one {
            range.first().to_string()
        } else {
            range.to_string()
        };
        Self { range, text }
    }
}

/// Interfaces on which addresses are announced, by which nodes.
#[derive(Clone, Debug, PartialEq)]
struct Announcer {
    origin: String,
    /// A regular expression; none: any.
    interfaces: Option<String>,
    /// Any of them selects a node; none: all nodes.
    selectors: Vec<LabelSelector>,
}

/// Intermediate result of an import.
#[derive(Debug, Default)]
struct Draft {
    pools: Vec<Pool>,
    announcers: Vec<Announcer>,
    sessions: Vec<bgp::PeerSettings>,
    /// ServiceGroups that are there already, with what is new in them.
    changed: Vec<ServiceGroup>,
    remarks: Vec<Remark>,
    /// Some load balancer was met.
    peers: BTreeSet<Peer>,
}

impl Draft {
    fn remark(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        let remark = Remark::new(object.as_ref(), message.as_ref());
        if !self.remarks.contains(&remark) {
            self.remarks.push(remark);
        }
    }
}

/// Translates objects. Those of ours among them, Nodes and LBNodes tell what is there already.
pub fn import(objects: &[Value], options: &Options) -> Import {
    let peers = if options.peers.is_empty() {
        &Peer::ALL[..]
    } else {
        &options.peers
    };
    let known = Known::of(objects, options);
    let mut draft = Draft::default();
    for peer in peers {
        match peer {
            Peer::Metallb => metallb::read(objects, &mut draft),
            Peer::KubeVip => kubevip::read(objects, &mut draft),
            Peer::Cilium => cilium::read(objects, &mut draft),
            Peer::Servicelb => servicelb::read(objects, &mut draft),
            Peer::Purelb => purelb::read(objects, &known.groups, &mut draft),
        }
    }
    draft.pools.retain(|pool| !pool.ranges.is_empty());
    name(&mut draft, &known);
    let mut import = Import {
        groups: groups(&mut draft, &known, options),
        agents: agents(&mut draft, options),
        ..Import::default()
    };
    if let Some(bgp) = bgp::config(&draft.sessions, &mut draft.remarks) {
        let spec = LBNodeAgentSpec {
            bgp: Some(bgp),
            ..LBNodeAgentSpec::default()
        };
        // An object of its own: the chart has the one called default.
        let mut agent = LBNodeAgent::new("bgp", spec);
        agent.metadata.namespace = Some(options.namespace.clone());
        import.agents.push(agent);
    }
    judged(&mut import.groups, &mut draft, &known, options);
    let is_left = |pool: &Pool, groups: &[ServiceGroup]| {
        let mut names = groups.iter().filter_map(|group| group.metadata.name.as_deref());
        names.any(|name| name == pool.group)
    };
    draft.pools.retain(|pool| is_left(pool, &import.groups));
    let read = import.groups.iter().filter_map(|group| {
        let name = group.metadata.name.as_deref()?;
        Some((name, group.spec.parse().ok()?, group.spec.routes.as_deref()))
    });
    let read: Vec<(&str, Group, Option<&[RouteAttributes]>)> = read.collect();
    for conflict in route_conflicts(read.iter().map(|(name, group, routes)| (*name, group.pools(), *routes))) {
        draft.remark("ServiceGroups", conflict.to_string());
    }
    import.groups.append(&mut draft.changed);
    import.services = services::annotate(objects, peers, &mut draft, &known, options);
    import.values = bgp::values(&draft.sessions, &mut draft.remarks);
    import.remarks = draft.remarks;
    import
}

/// Existing objects, apart from those of other load balancers.
struct Known {
    /// ServiceGroups of ours.
    groups: Vec<ServiceGroup>,
    /// Subnets of nodes.
    subnets: Vec<IpNet>,
    /// Addresses of nodes.
    nodes: BTreeSet<IpAddr>,
}

impl Known {
    fn of(objects: &[Value], options: &Options) -> Self {
        let ours = of_kind(objects, crds::API_GROUP, "ServiceGroup");
        let groups = ours.filter_map(|object| serde_json::from_value(object.clone()).ok());
        let nodes = of_kind(objects, crds::API_GROUP, "LBNode");
        let is_agents = |node: &&Value| text(node, "/metadata/namespace").is_none_or(|of| of == options.namespace);
        let interfaces = nodes
            .filter(is_agents)
            .flat_map(|node| list(node, "/status/interfaces"));
        let subnets = interfaces.flat_map(|interface| texts(interface, "/subnets"));
        let subnets = subnets.filter_map(|net| net.parse::<IpNet>().ok());
        let addresses = of_kind(objects, "", "Node").flat_map(|node| list(node, "/status/addresses"));
        let addresses = addresses.filter_map(|address| text(address, "/address")?.parse().ok());
        Self {
            groups: groups.collect(),
            subnets: options
                .subnets
                .iter()
                .copied()
                .chain(subnets)
                .map(|net| net.trunc())
                .collect(),
            nodes: addresses.collect(),
        }
    }
}

/// Gives each pool a name of its own, and one of those that Services get without asking the name `default`.
fn name(draft: &mut Draft, known: &Known) {
    let mut taken: BTreeSet<String> = BTreeSet::new();
    for pool in &mut draft.pools {
        let name = dns_name(&pool.name);
        let mut group = name.clone();
        for number in 2.. {
            if taken.insert(group.clone()) {
                break;
            }
            group = format!("{name}-{number}");
        }
        pool.group = group;
    }
    if let Some(pool) = draft
        .pools
        .iter_mut()
        .find(|pool| pool.group == DEFAULT && !pool.is_for_all())
    {
        let mut group = format!("{DEFAULT}-pool");
        while !taken.insert(group.clone()) {
            group.push('x');
        }
        pool.group = group;
        let (origin, group) = (pool.origin.clone(), pool.group.clone());
        draft.remark(
            origin,
            format!(
                "its group is called {group}: only some Services used this pool automatically, but the group {DEFAULT} serves all \
                 that name no group"
            ),
        );
    }
    let has_default = draft.pools.iter().any(|pool| pool.group == DEFAULT);
    let first = draft
        .pools
        .iter_mut()
        .filter(|pool| pool.is_for_all())
        .min_by_key(|pool| (pool.priority, pool.group.clone()));
    // Where there is a group of that name, it is another one, unless it has addresses of this pool: then this was imported before.
    let has_other = |first: &Pool| {
        let named = known
            .groups
            .iter()
            .find(|group| group.metadata.name.as_deref() == Some(DEFAULT));
        named.and_then(|group| group.spec.parse().ok()).is_some_and(|group| {
            let overlaps = |written: &Written| group.pools().iter().any(|pool| pool.range.overlaps(&written.range));
            !first.ranges.iter().any(overlaps)
        })
    };
    let is_default_other = !has_default && first.as_deref().is_some_and(has_other);
    if let Some(first) = first.filter(|_| !has_default && !is_default_other) {
        let was = std::mem::replace(&mut first.group, DEFAULT.to_owned());
        let origin = first.origin.clone();
        draft.remark(
            origin,
            format!(
                "{was} becomes the group {DEFAULT}, which serves Services that name no group. Write {DEFAULT} in manifests that name \
                 this pool"
            ),
        );
    }
    let mut remarks = Vec::new();
    let mut open: Vec<&mut Pool> = draft.pools.iter_mut().filter(|pool| pool.is_open).collect();
    if is_default_other {
        open.retain(|pool| {
            if pool.is_for_all() {
                let message = format!(
                    "Services that named no pool used this one. They will use your group {DEFAULT}, unless they name {} or you set \
                     order in that group",
                    pool.group
                );
                remarks.push((pool.origin.clone(), message));
            }
            !pool.is_for_all()
        });
    }
    // If the first cannot serve a Service, the next one does.
    if open.len() > 1 {
        open.sort_by_key(|pool| (pool.priority, pool.group != DEFAULT, pool.group.clone()));
        for (pool, number) in open.into_iter().zip(1..) {
            pool.order = Some(number);
        }
    }
    for (origin, message) in remarks {
        draft.remark(origin, message);
    }
}

/// A name that an object may have.
fn dns_name(text: &str) -> String {
    let allowed = |letter: char| {
        let letter = letter.to_ascii_lowercase();
        if letter.is_ascii_alphanumeric() || letter == '.' {
            letter
        } else {
            '-'
        }
    };
    let name: String = text.chars().map(allowed).take(63).collect();
    let name = name.trim_matches(['-', '.']);
    if name.is_empty() {
        "pool".to_owned()
    } else {
        name.to_owned()
    }
}

/// The groups that pools become.
fn groups(draft: &mut Draft, known: &Known, options: &Options) -> Vec<ServiceGroup> {
    let mut groups = Vec::new();
    let mut guessed = BTreeSet::new();
    let mut remarks = Vec::new();
    for pool in &draft.pools {
        let mut pools = Pools::default();
        for family in [Family::V4, Family::V6] {
            let ranges: Vec<&Written> = pool.ranges.iter().filter(|it| it.range.family() == family).collect();
            if ranges.len() > MOST_RANGES {
                remarks.push((
                    pool.origin.clone(),
                    format!(
                        "it has {} ranges of {family}, and a ServiceGroup has {MOST_RANGES} at most: those from {} on are left out. Write \
                         another group for them",
                        ranges.len(),
                        ranges.get(MOST_RANGES).map_or("", |it| &it.text)
                    ),
                ));
            }
            let entry = |written: &&Written| {
                let (subnet, is_known) = subnet(written.range, pool.way, &known.subnets);
                if !is_known {
                    guessed.insert(format!("{} ({subnet})", pool.group));
                }
                AddressPool {
                    pool: written.text.clone(),
                    subnet: subnet.to_string(),
                    aggregation: match pool.way {
                        Way::Local => None,
                        Way::Routed { v4, .. } if family == Family::V4 => Some(format!("/{v4}")),
                        Way::Routed { v6, .. } => Some(format!("/{v6}")),
                    },
                }
            };
            let entries: Vec<AddressPool> = ranges.iter().take(MOST_RANGES).map(entry).collect();
            let entries = (!entries.is_empty()).then_some(entries);
            match family {
                Family::V4 => pools.v4pools = entries,
                Family::V6 => pools.v6pools = entries,
            }
        }
        let (local, remote) = match pool.way {
            Way::Local => (
                Some(LocalPools {
                    pools,
                    ..LocalPools::default()
                }),
                None,
            ),
            Way::Routed { .. } => (None, Some(RemotePools { pools })),
        };
        let spec = ServiceGroupSpec {
            local,
            remote,
            namespaces: (!pool.namespaces.is_empty()).then(|| pool.namespaces.iter().cloned().collect()),
            enforce_namespaces: pool.is_enforced.then_some(true),
            service_selector: pool.selector.clone(),
            node_selector: pool.nodes.clone(),
            preferred_nodes: pool.preferred.clone(),
            order: pool.order,
            disabled: pool.is_disabled.then_some(true),
            routes: pool.routes.clone().filter(|_| pool.way != Way::Local),
            ..ServiceGroupSpec::default()
        };
        let mut group = ServiceGroup::new(&pool.group, spec);
        group.metadata.namespace = Some(options.namespace.clone());
        groups.push(group);
    }
    for (object, message) in remarks {
        draft.remark(object, message);
    }
    if !guessed.is_empty() {
        let guessed: Vec<String> = guessed.into_iter().collect();
        draft.remark(
            "subnets",
            format!(
                "these subnets are guesses, because the pools name none: {}. A subnet only determines the broadcast address. Pass \
                 the nodes' subnet with --subnet, or correct them",
                guessed.join(", ")
            ),
        );
    }
    groups
}

/// The subnet of a range, and whether it is known: of those of the nodes the narrowest that has it. Else one that surely has it, and
/// whose broadcast address is none of the range, since that is given to nobody.
fn subnet(range: AddressRange, way: Way, known: &[IpNet]) -> (IpNet, bool) {
    let has = |net: &&IpNet| net.contains(&range.first()) && net.contains(&range.last());
    if let Some(net) = known.iter().filter(has).max_by_key(|net| net.prefix_len()) {
        return (*net, true);
    }
    let bits = u32::from(range.family().bits());
    let differing = 128 - (number(range.first()) ^ number(range.last())).leading_zeros();
    let widest = if range.family() == Family::V4 { 24 } else { 64 };
    let mut prefix = bits.saturating_sub(differing).min(widest);
    let net = |prefix: u32| {
        let prefix = u8::try_from(prefix).unwrap_or(0);
        IpNet::new(range.first(), prefix).map_or_else(|_| IpNet::from(range.first()), |net| net.trunc())
    };
    while range.family() == Family::V4 && prefix > 8 && range.contains(net(prefix).broadcast()) {
        prefix -= 1;
    }
    // Of routed ones no more is to be known.
    (net(prefix), way != Way::Local)
}

/// The LBNodeAgents that say on which interfaces of which nodes addresses are announced.
fn agents(draft: &mut Draft, options: &Options) -> Vec<LBNodeAgent> {
    let all = std::mem::take(&mut draft.announcers);
    let is_same =
        |one: &Announcer, other: &Announcer| one.interfaces == other.interfaces && one.selectors == other.selectors;
    let mut distinct: Vec<&Announcer> = Vec::new();
    for announcer in &all {
        if !distinct.iter().any(|known| is_same(known, announcer)) {
            distinct.push(announcer);
        }
    }
    let announcer = match distinct.as_slice() {
        [] => return Vec::new(),
        [one] if one.interfaces.is_none() && one.selectors.is_empty() => return Vec::new(),
        [one] => *one,
        several => {
            for one in several {
                draft.remark(
                    &one.origin,
                    "it selects other nodes or interfaces for some pools than for the rest, but an LBNodeAgent applies to all \
                     addresses of a node. Write one for each kind of node, with nodeSelector and localInterface. A node announces \
                     only addresses in the subnets of these interfaces",
                );
            }
            return Vec::new();
        }
    };
    let selectors: Vec<Option<&LabelSelector>> = if announcer.selectors.is_empty() {
        vec![None]
    } else {
        announcer.selectors.iter().map(Some).collect()
    };
    let mut agents = Vec::new();
    for (selector, number) in selectors.iter().zip(1..) {
        let name = if number == 1 {
            DEFAULT.to_owned()
        } else {
            format!("{DEFAULT}-{number}")
        };
        let local = crds::lbnodeagent::LocalConfig {
            local_interface: announcer.interfaces.clone(),
            ..crds::lbnodeagent::LocalConfig::default()
        };
        let spec = LBNodeAgentSpec {
            node_selector: selector.cloned(),
            local: Some(local),
            ..LBNodeAgentSpec::default()
        };
        let fault = spec.local.as_ref().and_then(|local| NodeConfig::read(local).err());
        let fault = fault
            .map(|error| error.to_string())
            .or_else(|| spec.selector().err().map(|error| error.to_string()));
        if let Some(fault) = fault {
            draft.remark(
                &announcer.origin,
                format!("it cannot be translated: {fault}. Write an LBNodeAgent by hand"),
            );
            continue;
        }
        let mut agent = LBNodeAgent::new(&name, spec);
        agent.metadata.namespace = Some(options.namespace.clone());
        agents.push(agent);
    }
    if !announcer.selectors.is_empty() && !agents.is_empty() {
        draft.remark(
            &announcer.origin,
            "only the nodes that it selects announce addresses. Nodes that no LBNodeAgent selects announce neither local nor routed \
             addresses",
        );
    }
    agents
}

/// Has the programs' own code read the groups, beside those that are there, and leaves out what it refuses.
fn judged(groups: &mut Vec<ServiceGroup>, draft: &mut Draft, known: &Known, options: &Options) {
    let key = |group: &ServiceGroup| -> Option<GroupKey> {
        let metadata = &group.metadata;
        Some((metadata.namespace.as_deref()?.into(), metadata.name.as_deref()?.into()))
    };
    let mut all: BTreeMap<GroupKey, Arc<ServiceGroup>> = BTreeMap::new();
    for group in known.groups.iter().chain(groups.iter()) {
        if let Some(key) = key(group) {
            all.insert(key, Arc::new(group.clone()));
        }
    }
    let verdicts = judge(&all, &options.namespace, |_| None);
    groups.retain(|group| {
        let Some(key) = key(group) else { return false };
        let Some(verdict) = verdicts.get(&key) else {
            return false;
        };
        let Some(fault) = verdict.fault(&key.0) else {
            return true;
        };
        let origin = draft.pools.iter().find(|pool| pool.group == *key.1);
        let origin = origin.map_or_else(|| format!("ServiceGroup {}", key.1), |pool| pool.origin.clone());
        // Of two that overlap the second gives out nothing until that is mended; which one is to be changed only its author knows.
        let is_kept = matches!(verdict, Verdict::Overlaps { .. });
        let what = if is_kept {
            "remove the common addresses from one of them: until then it assigns no addresses"
        } else {
            "it is left out"
        };
        draft.remark(origin, format!("ServiceGroup {}: {fault}; {what}", key.1));
        is_kept
    });
}

/// Reads `from-to`, a CIDR or one address, separated by commas. What cannot be read is told.
fn ranges(origin: &str, texts: impl IntoIterator<Item = impl AsRef<str>>, draft: &mut Draft) -> Vec<Written> {
    let mut found = Vec::new();
    for text in texts {
        for part in text.as_ref().split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let read = match part.parse::<IpNet>() {
                Ok(net) => Ok(Written::of_net(net)),
                Err(_) => part.parse().map(Written::of_range),
            };
            match read {
                Ok(written) => found.push(written),
                Err(error) => draft.remark(origin, format!("its range {part} is left out: {error}")),
            }
        }
    }
    found
}

/// The way of addresses for which routes of these prefix lengths are announced; none: one for each address. A ServiceGroup has one length:
/// of several the longest, by which all routers find the right node.
fn routed(
    origin: &str,
    lengths: impl Iterator<Item = (Option<u8>, Option<u8>)>,
    ranges: &[Written],
    draft: &mut Draft,
) -> Way {
    let (mut v4, mut v6) = (BTreeSet::new(), BTreeSet::new());
    for (of_v4, of_v6) in lengths {
        v4.insert(of_v4.filter(|length| (8..=32).contains(length)).unwrap_or(32));
        v6.insert(of_v6.filter(|length| (8..=128).contains(length)).unwrap_or(128));
    }
    let mut lost = BTreeSet::new();
    for (family, lengths) in [(Family::V4, &v4), (Family::V6, &v6)] {
        let ranges = || ranges.iter().filter(|written| written.range.family() == family);
        for length in lengths.iter().rev().skip(1) {
            let ends = ranges().flat_map(|written| [written.range.first(), written.range.last()]);
            lost.extend(ends.filter_map(|ip| Some(IpNet::new(ip, *length).ok()?.trunc())));
        }
    }
    let way = Way::Routed {
        v4: v4.last().copied().unwrap_or(32),
        v6: v6.last().copied().unwrap_or(128),
    };
    if !lost.is_empty() {
        let Way::Routed { v4, v6 } = way else { return way };
        let lost: Vec<String> = lost.iter().map(ToString::to_string).collect();
        draft.remark(
            origin,
            format!(
                "it was announced with several prefix lengths, but a ServiceGroup has one: /{v4} for IPv4, /{v6} for IPv6. The nodes \
                 will not announce {}, so routers that reject longer prefixes lose the route. Set aggregation to that length, or use \
                 a routing daemon of your own (docs/routing.md)",
                lost.join(" and ")
            ),
        );
    }
    way
}

/// Ranges of which none overlaps another, in the order of their addresses. One that nothing was joined to is written as it was.
fn united(mut ranges: Vec<Written>) -> Vec<Written> {
    ranges.sort_by_key(|written| (written.range.first(), std::cmp::Reverse(written.range.last())));
    let mut united: Vec<Written> = Vec::new();
    for written in ranges {
        match united.last_mut().filter(|last| last.range.overlaps(&written.range)) {
            Some(last) if written.range.last() > last.range.last() => {
                let both = format!("{}-{}", last.range.first(), written.range.last());
                if let Ok(range) = both.parse() {
                    *last = Written::of_range(range);
                }
            }
            Some(_) => {}
            None => united.push(written),
        }
    }
    united
}

/// Ranges without the IPv4 addresses that end in 0 or 255, which some old routers and clients take for those of networks.
fn without_buggy(origin: &str, ranges: Vec<Written>, draft: &mut Draft) -> Vec<Written> {
    let mut kept = Vec::new();
    for written in ranges {
        let range = written.range;
        let (first, last) = (number(range.first()), number(range.last()));
        let blocks = (last >> 8) - (first >> 8) + 1;
        if range.family() == Family::V6 {
            kept.push(written);
        } else if blocks > MOST_RANGES as u128 {
            draft.remark(
                origin,
                format!(
                    "{} is imported whole: leaving out addresses that end in 0 and 255 would need more than {MOST_RANGES} ranges. If \
                     clients cannot use such addresses, write a smaller range",
                    written.text
                ),
            );
            kept.push(written);
        } else {
            let before = kept.len();
            for block in (first >> 8)..=(last >> 8) {
                let (from, to) = (first.max((block << 8) | 1), last.min((block << 8) | 0xfe));
                if let (Some(from), Some(to)) = (address(Family::V4, from), address(Family::V4, to))
                    && from <= to
                    && let Ok(range) = format!("{from}-{to}").parse()
                {
                    kept.push(Written::of_range(range));
                }
            }
            let is_same = kept.len() == before + 1 && kept.last().is_some_and(|it| it.range == range);
            if is_same && let Some(last) = kept.last_mut() {
                *last = written;
            }
        }
    }
    kept
}

/// A regular expression for these interfaces by name.
fn exactly(names: &[&str]) -> Option<String> {
    let escaped = |name: &&str| -> String {
        name.chars()
            .flat_map(|letter| {
                let is_plain = letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_' | '@' | ':');
                let escape = (!is_plain).then_some('\\');
                escape.into_iter().chain([letter])
            })
            .collect()
    };
    let names: Vec<String> = names.iter().map(escaped).collect();
    (!names.is_empty()).then(|| format!("^({})$", names.join("|")))
}

/// The objects of a kind of an API group, whatever their version; the group without a name is the empty text.
fn of_kind<'a>(
    objects: impl IntoIterator<Item = &'a Value>,
    group: &'a str,
    kind: &'a str,
) -> impl Iterator<Item = &'a Value> {
    objects.into_iter().filter(move |object| {
        let version = text(object, "/apiVersion").unwrap_or_default();
        let of = version.split_once('/').map_or("", |(group, _)| group);
        of == group && text(object, "/kind") == Some(kind)
    })
}

fn text<'a>(object: &'a Value, at: &str) -> Option<&'a str> {
    object.pointer(at)?.as_str()
}

fn list<'a>(object: &'a Value, at: &str) -> impl Iterator<Item = &'a Value> {
    object.pointer(at).and_then(Value::as_array).into_iter().flatten()
}

fn texts<'a>(object: &'a Value, at: &str) -> impl Iterator<Item = &'a str> {
    list(object, at).filter_map(Value::as_str)
}

fn is_true(object: &Value, at: &str) -> Option<bool> {
    object.pointer(at)?.as_bool()
}

fn name_of(object: &Value) -> &str {
    text(object, "/metadata/name").unwrap_or_default()
}

/// An object as people call it.
fn called(object: &Value) -> String {
    let kind = text(object, "/kind").unwrap_or_default();
    match text(object, "/metadata/namespace") {
        Some(namespace) => format!("{kind} {namespace}/{}", name_of(object)),
        None => format!("{kind} {}", name_of(object)),
    }
}

/// A selector as ServiceGroups have it; none if it selects all Services. An error: ServiceGroups cannot have it.
fn service_selector(selector: LabelSelector) -> Result<Option<LabelSelector>, SelectorError> {
    match crds::selector::read("serviceSelector", &selector) {
        Ok(_) => Ok(Some(selector)),
        Err(SelectorError::Empty(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Label selectors in a list, those that select everything left out.
fn selectors(object: &Value, at: &str) -> Vec<LabelSelector> {
    let read = list(object, at).filter_map(|value| serde_json::from_value(value.clone()).ok());
    read.filter(|selector| *selector != LabelSelector::default()).collect()
}

/// Whether a selector selects all: it is absent or empty.
fn selects_all(selector: Option<&Value>) -> bool {
    selector.and_then(Value::as_object).is_none_or(|selector| {
        selector.values().all(|part| {
            part.as_object().is_none_or(serde_json::Map::is_empty) && part.as_array().is_none_or(Vec::is_empty)
        })
    })
}

/// Whether a label selector selects labels. One that does not read selects nothing: its load balancer refuses it.
fn selects(selector: &Value, labels: Option<&Value>) -> bool {
    let selector = serde_json::from_value::<LabelSelector>(selector.clone()).ok();
    let selector = selector.and_then(|selector| Selector::try_from(selector).ok());
    let labels: BTreeMap<String, String> = labels
        .and_then(|labels| serde_json::from_value(labels.clone()).ok())
        .unwrap_or_default();
    selector.is_some_and(|selector| selector.matches(&labels))
}
