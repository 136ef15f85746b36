//! Converts the objects of other load balancers to ServiceGroups, LBNodeAgents and annotations.
//!
//! A plain function of objects, wherever they come from. Each load balancer has a file that reads its objects into a [`Draft`];
//! what follows from that is the same for all: names, subnets, which group is `default`, and what is written on Services. Whatever
//! has no equivalent here becomes a [`Remark`] that says what to do about it. The programs' own parsers check the result.
//!
//! Each field of the input is converted, named in a remark, or listed as without effect: `field` records what the converters read, and
//! `unread` reports the rest.

mod bgp;
mod cilium;
mod field;
mod kubevip;
mod metallb;
mod purelb;
mod routes;
mod servicelb;
mod services;
mod unread;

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
use serde_json::{Value, json};

use self::field::{Field, of_kind};
use crate::documents::{Document, Documents};
use crate::schema::KindSchema;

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

/// The custom resources of a load balancer that are converted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CustomKinds {
    peer: Peer,
    pub(crate) group: &'static str,
    /// The newest first.
    pub(crate) versions: &'static [&'static str],
    pub(crate) kinds: &'static [&'static str],
}

pub(crate) const CUSTOM_KINDS: [CustomKinds; 3] = [
    CustomKinds {
        peer: Peer::Purelb,
        group: "bgp.purelb.io",
        versions: &["v1"],
        kinds: &["BGPConfiguration"],
    },
    CustomKinds {
        peer: Peer::Metallb,
        group: "metallb.io",
        versions: &["v1beta2", "v1beta1"],
        kinds: &[
            "IPAddressPool",
            "AddressPool",
            "L2Advertisement",
            "BGPAdvertisement",
            "BGPPeer",
            "BFDProfile",
            "Community",
        ],
    },
    CustomKinds {
        peer: Peer::Cilium,
        group: "cilium.io",
        versions: &["v2", "v2alpha1"],
        kinds: &[
            "CiliumLoadBalancerIPPool",
            "CiliumL2AnnouncementPolicy",
            "CiliumBGPPeeringPolicy",
            "CiliumBGPClusterConfig",
            "CiliumBGPAdvertisement",
            "CiliumBGPPeerConfig",
            "CiliumBGPNodeConfigOverride",
        ],
    },
];

/// Whether this is a custom resource that `import` converts.
pub(crate) fn converts(group: &str, kind: &str) -> bool {
    let mut all = CUSTOM_KINDS.iter();
    all.any(|custom| custom.group == group && custom.kinds.contains(&kind))
}

/// The objects that the converters read.
struct ImportInput {
    objects: Vec<Field>,
    /// The user has chosen the objects. In a cluster, any owner of a namespace can add some.
    is_from_files: bool,
}

impl ImportInput {
    fn new(objects: &[Value], is_from_files: bool) -> Self {
        let objects = objects.iter().map(Field::from).collect();
        Self { objects, is_from_files }
    }
}

/// Where a load balancer's administrator writes its objects: the namespaces that its controller runs in.
///
/// Any owner of a namespace can write a pool or a `ConfigMap` of any name there, and even run a controller. Only administrators write
/// `ClusterRoleBinding`s, so these identify the real controller.
#[derive(Debug)]
struct ControllerNamespaces {
    peer: Peer,
    namespaces: BTreeSet<String>,
    /// Files without bindings can use any namespace, as long as they use only one.
    allows_any_single: bool,
}

impl ControllerNamespaces {
    /// The namespaces of `peer`: those of the accounts in `ClusterRoleBinding`s with its name, else the usual one.
    fn of(input: &ImportInput, peer: Peer) -> Self {
        let (part, usual) = match peer {
            Peer::Metallb => ("metallb", &["metallb-system"][..]),
            Peer::Purelb => ("purelb:", &["purelb", "purelb-system"][..]),
            Peer::Cilium => ("cilium", &["kube-system"][..]),
            Peer::KubeVip | Peer::Servicelb => ("kube-vip", &["kube-system"][..]),
        };
        let bindings = of_kind(&input.objects, "rbac.authorization.k8s.io", "ClusterRoleBinding").into_iter();
        let bindings = bindings.filter(|binding| binding.name().contains(part));
        let subjects = bindings.flat_map(|binding| binding.list("subjects"));
        let accounts = subjects.filter(|subject| subject.kind() == "ServiceAccount");
        let mut namespaces: BTreeSet<String> = accounts
            .filter_map(|subject| Some(subject.peek("namespace")?.to_owned()))
            .collect();

        let allows_any_single = input.is_from_files && namespaces.is_empty();
        // Static Pods of kube-vip have no account.
        if namespaces.is_empty() || peer == Peer::KubeVip {
            namespaces.extend(usual.iter().map(ToString::to_string));
        }
        Self {
            peer,
            namespaces,
            allows_any_single,
        }
    }

    /// Whether an object is in one of the namespaces. Files may leave the namespace out.
    fn contains(&self, object: &Field) -> bool {
        object
            .namespace()
            .is_none_or(|namespace| self.namespaces.contains(namespace))
    }

    /// Selects the objects that an administrator wrote. A remark names the others.
    fn own<'a>(&self, objects: impl Iterator<Item = &'a Field>, draft: &mut Draft) -> Vec<&'a Field> {
        let objects: Vec<&Field> = objects.collect();
        let used: BTreeSet<&str> = objects.iter().filter_map(|object| object.namespace()).collect();
        if self.allows_any_single && used.len() == 1 {
            return objects;
        }

        let (own, others): (Vec<&Field>, Vec<&Field>) = objects.into_iter().partition(|object| self.contains(object));
        let namespaces: Vec<&str> = self.namespaces.iter().map(String::as_str).collect();
        for object in others {
            let message = format!(
                "ignored: {} runs in namespace {}, and objects of other namespaces are not trusted. If it does run in this one, pass \
                 only the objects of this namespace with -f",
                self.peer.name(),
                namespaces.join(" and ")
            );
            object.mark_read();
            draft.skip(object.title(), message);
        }
        own
    }
}

/// The namespaces that may have the configuration of other load balancers, by the bindings and workloads among `objects`.
pub fn homes(objects: &[Value]) -> BTreeSet<String> {
    let input = ImportInput::new(objects, false);
    let peers = [Peer::Metallb, Peer::KubeVip, Peer::Cilium].into_iter();
    let namespaces = peers.flat_map(|peer| ControllerNamespaces::of(&input, peer).namespaces);
    namespaces.chain(kubevip::config_namespaces(&input)).collect()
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
    /// The first remark about input that could not be read. If there is one, the result is incomplete.
    pub failure: Option<Remark>,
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
    ranges: Vec<WrittenRange>,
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
struct WrittenRange {
    range: AddressRange,
    text: String,
}

impl WrittenRange {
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
    /// The first remark about input that could not be read.
    failure: Option<Remark>,
    /// The first remark about an object with settings that was not used.
    skipped: Option<Remark>,
}

impl Draft {
    fn remark(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        let remark = Remark::new(object.as_ref(), message.as_ref());
        if !self.remarks.contains(&remark) {
            self.remarks.push(remark);
        }
    }

    /// A remark about input that cannot be read. The import is then incomplete.
    fn fail(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.failure
            .get_or_insert_with(|| Remark::new(object.as_ref(), message.as_ref()));
        self.remark(object, message);
    }

    /// A remark about an object that is not used. The import is incomplete if no other object leads to a result.
    fn skip(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.skipped
            .get_or_insert_with(|| Remark::new(object.as_ref(), message.as_ref()));
        self.remark(object, message);
    }
}

/// Converts the objects of a cluster. Its ServiceGroups, Nodes and LBNodes show what exists already.
pub fn import(objects: &[Value], options: &Options) -> Import {
    convert(objects, &ImportInput::new(objects, false), Draft::default(), options)
}

/// Converts the objects of files.
pub fn import_files(files: &Documents, options: &Options) -> Import {
    let mut draft = Draft::default();
    for (file, reason) in &files.unreadable {
        draft.fail(file, format!("it is left out: {reason}"));
    }

    // The overlays of a directory often repeat an object.
    let mut seen = BTreeSet::new();
    let objects = files
        .documents
        .iter()
        .filter(|document| seen.insert(document.value.to_string()));
    let objects: Vec<Value> = objects.map(named_object).collect();
    convert(&objects, &ImportInput::new(&objects, true), draft, options)
}

/// The object of a document. One without a kind, such as the values of a chart, is named after its file for remarks.
fn named_object(document: &Document) -> Value {
    let value = &document.value;
    if value.get("kind").is_some_and(Value::is_string) {
        return value.clone();
    }
    json!({"apiVersion": value.get("apiVersion"), "metadata": {"name": format!("in {}", document.file)}, "content": value})
}

/// `input` has the same objects as `objects`, in the same order.
fn convert(objects: &[Value], input: &ImportInput, mut draft: Draft, options: &Options) -> Import {
    let peers = if options.peers.is_empty() {
        &Peer::ALL[..]
    } else {
        &options.peers
    };
    let known = Known::of(objects, input, options);
    for peer in peers {
        match peer {
            Peer::Metallb => metallb::read(input, &mut draft),
            Peer::KubeVip => kubevip::read(input, &mut draft),
            Peer::Cilium => cilium::read(input, &mut draft),
            Peer::Servicelb => servicelb::read(input, &mut draft),
            Peer::Purelb => purelb::read(input, &known.groups, &mut draft),
        }
    }
    unread::report_custom_resources(&input.objects, peers, &mut draft);

    let empty: Vec<Pool> = draft.pools.extract_if(.., |pool| pool.ranges.is_empty()).collect();
    for pool in empty {
        draft.fail(pool.origin, "it has no usable range, and is left out");
    }
    name(&mut draft, &known);
    let mut import = Import {
        groups: groups(&mut draft, &known, options),
        agents: agents(&mut draft, options),
        ..Import::default()
    };
    if let Some(bgp) = bgp::config(&mut draft) {
        import.values = Some(bgp::values(&bgp));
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
    let names: BTreeSet<&str> = import
        .groups
        .iter()
        .filter_map(|group| group.metadata.name.as_deref())
        .collect();
    draft.pools.retain(|pool| names.contains(pool.group.as_str()));
    report_route_conflicts(&import.groups, &mut draft);
    import.groups.append(&mut draft.changed);
    report_schema_errors(&import, &mut draft);

    let services = input
        .objects
        .iter()
        .zip(objects)
        .filter(|(field, _)| field.is("", "Service"));
    import.services = services::annotate(services, peers, &mut draft, &known, options);
    if input.is_from_files {
        unread::report_other_objects(&input.objects, peers, &mut draft);
    }

    let is_empty = import.groups.is_empty() && import.agents.is_empty();
    import.failure = draft.failure.or(draft.skipped.filter(|_| is_empty));
    import.remarks = draft.remarks;
    import
}

fn report_route_conflicts(groups: &[ServiceGroup], draft: &mut Draft) {
    let read = groups.iter().filter_map(|group| {
        let name = group.metadata.name.as_deref()?;
        Some((name, group.spec.parse().ok()?, group.spec.routes.as_deref()))
    });
    let read: Vec<(&str, Group, Option<&[RouteAttributes]>)> = read.collect();
    for conflict in route_conflicts(read.iter().map(|(name, group, routes)| (*name, group.pools(), *routes))) {
        draft.remark("ServiceGroups", conflict.to_string());
    }
}

/// Reports values that the other load balancer allows and the definitions do not, such as a longer list.
fn report_schema_errors(import: &Import, draft: &mut Draft) {
    let groups = import.groups.iter().map(|group| json!(group));
    for object in groups.chain(import.agents.iter().map(|agent| json!(agent))) {
        let errors = KindSchema::of(&object).map(|schema| schema.check_fields(&object));
        if let Some(errors) = errors.filter(|errors| !errors.is_empty()) {
            let message = format!("correct it before you apply it: {}", errors.join("; "));
            draft.fail(Field::from(&object).title(), message);
        }
    }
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
    fn of(objects: &[Value], input: &ImportInput, options: &Options) -> Self {
        let ours = input.objects.iter().zip(objects);
        let ours = ours.filter(|(field, _)| field.is(crds::API_GROUP, "ServiceGroup"));
        let groups = ours.filter_map(|(_, object)| serde_json::from_value(object.clone()).ok());

        let nodes = of_kind(&input.objects, crds::API_GROUP, "LBNode").into_iter();
        let nodes = nodes.filter(|node| node.namespace().is_none_or(|of| of == options.namespace));
        let interfaces = nodes.flat_map(|node| node.list("status.interfaces"));
        let subnets = interfaces.flat_map(|interface| interface.texts("subnets"));
        let subnets = subnets.filter_map(|net| net.parse::<IpNet>().ok());

        let nodes = of_kind(&input.objects, "", "Node").into_iter();
        let addresses = nodes.flat_map(|node| node.list("status.addresses"));
        let addresses = addresses.filter_map(|address| address.peek("address")?.parse().ok());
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
            let overlaps =
                |written: &WrittenRange| group.pools().iter().any(|pool| pool.range.overlaps(&written.range));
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
            let ranges: Vec<&WrittenRange> = pool.ranges.iter().filter(|it| it.range.family() == family).collect();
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
            let entry = |written: &&WrittenRange| {
                let (subnet, is_known) = subnet(written.range, pool.way, &known.subnets);
                if !is_known && known.subnets.iter().any(|net| Family::of(net.addr()) == family) {
                    let message = format!(
                        "no node would announce {}: it is in none of the nodes' subnets. Give the nodes an address in its subnet, or \
                         make the group remote and route it to the nodes. Its subnet {subnet} is a guess",
                        written.text
                    );
                    remarks.push((pool.origin.clone(), message));
                } else if !is_known {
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
                "these subnets are guesses, because the pools name none: {}. Nodes announce a local pool only if they are in its \
                 subnet. Pass the nodes' subnet with --subnet, or correct them",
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
            draft.fail(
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
        let fault = format!("ServiceGroup {}: {fault}", key.1);
        if is_kept {
            let advice = "remove the common addresses from one of them: until then it assigns no addresses";
            draft.remark(origin, format!("{fault}; {advice}"));
        } else {
            draft.fail(origin, format!("{fault}; it is left out"));
        }
        is_kept
    });
}

/// Reads `from-to`, a CIDR or one address, separated by commas. What cannot be read is told.
fn ranges(origin: &str, texts: impl IntoIterator<Item = impl AsRef<str>>, draft: &mut Draft) -> Vec<WrittenRange> {
    let mut found = Vec::new();
    for text in texts {
        for part in text.as_ref().split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let read = match part.parse::<IpNet>() {
                Ok(net) => Ok(WrittenRange::of_net(net)),
                Err(_) => part.parse().map(WrittenRange::of_range),
            };
            match read {
                Ok(written) => found.push(written),
                Err(error) => {
                    draft.fail(
                        origin,
                        format!("its range {part} is left out: {error}{}", variable_hint(part)),
                    );
                }
            }
        }
    }
    found
}

/// A hint for a value that contains a variable of Flux, envsubst, Ansible or Helm; empty for other values.
fn variable_hint(value: &str) -> &'static str {
    if value.contains('$') || value.contains("{{") {
        " (fill in variables first, for example with envsubst)"
    } else {
        ""
    }
}

/// A CIDR without its first and its last address, unless it has only one or two.
fn without_ends(written: WrittenRange) -> WrittenRange {
    let range = written.range;
    let inner = || {
        let (first, last) = (
            number(range.first()).checked_add(1)?,
            number(range.last()).checked_sub(1)?,
        );
        let (first, last) = (address(range.family(), first)?, address(range.family(), last)?);
        format!("{first}-{last}").parse().ok().filter(|_| first <= last)
    };
    inner().map_or(written, WrittenRange::of_range)
}

/// The way of addresses for which routes of these prefix lengths are announced; none: one for each address. A ServiceGroup has one length:
/// of several the longest, by which all routers find the right node.
fn routed(
    origin: &str,
    lengths: impl Iterator<Item = (Option<u8>, Option<u8>)>,
    ranges: &[WrittenRange],
    draft: &mut Draft,
) -> Way {
    let (mut v4, mut v6) = (BTreeSet::new(), BTreeSet::new());
    for (of_v4, of_v6) in lengths {
        v4.insert(of_v4.unwrap_or(32));
        v6.insert(of_v6.unwrap_or(128));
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
fn united(mut ranges: Vec<WrittenRange>) -> Vec<WrittenRange> {
    ranges.sort_by_key(|written| (written.range.first(), std::cmp::Reverse(written.range.last())));
    let mut united: Vec<WrittenRange> = Vec::new();
    for written in ranges {
        match united.last_mut().filter(|last| last.range.overlaps(&written.range)) {
            Some(last) if written.range.last() > last.range.last() => {
                let both = format!("{}-{}", last.range.first(), written.range.last());
                if let Ok(range) = both.parse() {
                    *last = WrittenRange::of_range(range);
                }
            }
            Some(_) => {}
            None => united.push(written),
        }
    }
    united
}

/// Ranges without the IPv4 addresses that end in 0 or 255, which some old routers and clients take for those of networks.
fn without_buggy(origin: &str, ranges: Vec<WrittenRange>, draft: &mut Draft) -> Vec<WrittenRange> {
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
                    kept.push(WrittenRange::of_range(range));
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

/// A selector as ServiceGroups have it; none if it selects all Services. An error: ServiceGroups cannot have it.
fn service_selector(selector: LabelSelector) -> Result<Option<LabelSelector>, SelectorError> {
    match crds::selector::read("serviceSelector", &selector) {
        Ok(_) => Ok(Some(selector)),
        Err(SelectorError::Empty(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether a label selector selects an object. An invalid one selects nothing: its load balancer rejects it.
fn selects(selector: &LabelSelector, object: &Field) -> bool {
    let selector = Selector::try_from(selector.clone());
    selector.is_ok_and(|selector| selector.matches(&object.labels("metadata.labels")))
}
