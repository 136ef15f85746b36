//! Converts the objects of other load balancers to ServiceGroups, LBNodeAgents and annotations.
//!
//! The conversion is a pure function of the objects. Each load balancer has a module that reads its objects into an
//! [`ImportDraft`]. The remaining steps are the same for all: names, subnets, the group `default`, and the annotations
//! of Services. A setting without an equivalent becomes an [`ImportRemark`] with advice. The programs' own parsers
//! check the result.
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
use decisions::allocation::groups::{GroupKey, GroupValidity, validate_groups};
use decisions::placement::config::NodeConfig;
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt as _};
use serde::Serialize;
use serde_json::{Value, json};

use self::field::{InputField, filter_by_kind};
use crate::documents::{InputFiles, YamlDocument};
use crate::schema::KindSchema;

/// The limit in the definition of ServiceGroups.
const MAX_RANGES_PER_FAMILY: usize = 64;
/// The group of Services that name none.
const DEFAULT_GROUP: &str = "default";

/// A load balancer whose objects are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum SourceBalancer {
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
    balancer: SourceBalancer,
    pub(crate) group: &'static str,
    /// The newest first.
    pub(crate) versions: &'static [&'static str],
    pub(crate) kinds: &'static [&'static str],
}

pub(crate) const CUSTOM_KINDS: [CustomKinds; 3] = [
    CustomKinds {
        balancer: SourceBalancer::Purelb,
        group: "bgp.purelb.io",
        versions: &["v1"],
        kinds: &["BGPConfiguration"],
    },
    CustomKinds {
        balancer: SourceBalancer::Metallb,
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
        balancer: SourceBalancer::Cilium,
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
pub(crate) fn is_convertible(group: &str, kind: &str) -> bool {
    let mut custom_kinds = CUSTOM_KINDS.iter();
    custom_kinds.any(|custom| custom.group == group && custom.kinds.contains(&kind))
}

/// The objects that the converters read.
struct ImportInput {
    objects: Vec<InputField>,
    /// The user has chosen the objects. In a cluster, any owner of a namespace can add some.
    is_from_files: bool,
}

impl ImportInput {
    fn new(objects: &[Value], is_from_files: bool) -> Self {
        let objects = objects.iter().map(InputField::from).collect();
        Self { objects, is_from_files }
    }
}

/// Where a load balancer's administrator writes its objects: the namespaces that its controller runs in.
///
/// Any owner of a namespace can write a pool or a `ConfigMap` of any name there, and even run a controller. Only administrators write
/// `ClusterRoleBinding`s, so these identify the real controller.
#[derive(Debug)]
struct ControllerNamespaces {
    balancer: SourceBalancer,
    namespaces: BTreeSet<String>,
    /// Files without bindings can use any namespace, as long as they use only one.
    allows_any_single: bool,
}

impl ControllerNamespaces {
    /// The namespaces of `peer`: those of the accounts in `ClusterRoleBinding`s with its name, else the usual one.
    fn for_balancer(input: &ImportInput, balancer: SourceBalancer) -> Self {
        let (name_part, defaults) = match balancer {
            SourceBalancer::Metallb => ("metallb", &["metallb-system"][..]),
            SourceBalancer::Purelb => ("purelb:", &["purelb", "purelb-system"][..]),
            SourceBalancer::Cilium => ("cilium", &["kube-system"][..]),
            SourceBalancer::KubeVip | SourceBalancer::Servicelb => ("kube-vip", &["kube-system"][..]),
        };

        let bindings = filter_by_kind(&input.objects, "rbac.authorization.k8s.io", "ClusterRoleBinding").into_iter();
        let bindings = bindings.filter(|binding| binding.name().contains(name_part));
        let subjects = bindings.flat_map(|binding| binding.list("subjects"));
        let accounts = subjects.filter(|subject| subject.kind() == "ServiceAccount");
        let mut namespaces: BTreeSet<String> = accounts
            .filter_map(|subject| Some(subject.peek_text("namespace")?.to_owned()))
            .collect();

        let allows_any_single = input.is_from_files && namespaces.is_empty();
        // Static Pods of kube-vip have no account.
        if namespaces.is_empty() || balancer == SourceBalancer::KubeVip {
            namespaces.extend(defaults.iter().map(ToString::to_string));
        }
        Self {
            balancer,
            namespaces,
            allows_any_single,
        }
    }

    /// Whether an object is in one of the namespaces. Files may leave the namespace out.
    fn contains(&self, object: &InputField) -> bool {
        object
            .namespace()
            .is_none_or(|namespace| self.namespaces.contains(namespace))
    }

    /// Selects the objects that an administrator wrote. A remark names the others.
    fn select_trusted<'a>(
        &self,
        objects: impl Iterator<Item = &'a InputField>,
        draft: &mut ImportDraft,
    ) -> Vec<&'a InputField> {
        let objects: Vec<&InputField> = objects.collect();
        let used: BTreeSet<&str> = objects.iter().filter_map(|object| object.namespace()).collect();
        if self.allows_any_single && used.len() == 1 {
            return objects;
        }

        let (trusted, untrusted): (Vec<&InputField>, Vec<&InputField>) =
            objects.into_iter().partition(|object| self.contains(object));
        let namespaces: Vec<&str> = self.namespaces.iter().map(String::as_str).collect();
        for object in untrusted {
            let message = format!(
                "ignored: {} runs in namespace {}, and objects of other namespaces are not trusted. If it does run in this one, pass \
                 only the objects of this namespace with -f",
                self.balancer.name(),
                namespaces.join(" and ")
            );
            object.mark_read();
            draft.add_skipped(object.title(), message);
        }
        trusted
    }
}

/// The namespaces that may have the configuration of other load balancers, by the bindings and workloads among `objects`.
pub fn config_namespaces(objects: &[Value]) -> BTreeSet<String> {
    let input = ImportInput::new(objects, false);
    let balancers = [SourceBalancer::Metallb, SourceBalancer::KubeVip, SourceBalancer::Cilium].into_iter();
    let namespaces = balancers.flat_map(|balancer| ControllerNamespaces::for_balancer(&input, balancer).namespaces);
    namespaces.chain(kubevip::config_namespaces(&input)).collect()
}

impl SourceBalancer {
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
pub struct ImportOptions {
    /// Load balancers to read. Empty: all.
    pub balancers: Vec<SourceBalancer>,
    /// The namespace that the programs run in.
    pub namespace: String,
    /// Subnets of the nodes, in addition to those that LBNodes report.
    pub subnets: Vec<IpNet>,
    /// Do not pin the Services to their current addresses.
    pub skips_pinning: bool,
}

/// Something that has no equivalent, or a slightly different one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ImportRemark {
    /// The object, such as `Service shop/web`.
    pub object: String,
    /// The difference, and what to do about it.
    pub message: String,
}

impl ImportRemark {
    /// Both texts contain untrusted input and end up in YAML and terminals, so they are reduced to one line.
    pub fn new(object: &str, message: &str) -> Self {
        let (object, message) = (line(object).into_owned(), line(message).into_owned());
        Self { object, message }
    }
}

impl fmt::Display for ImportRemark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.message)
    }
}

/// Annotations of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceAnnotations {
    /// Its namespace, unless its file leaves that out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    /// Annotations to add.
    pub annotations: BTreeMap<&'static str, String>,
}

#[derive(Clone, Debug, Default)]
pub struct ImportResult {
    pub groups: Vec<ServiceGroup>,
    pub agents: Vec<LBNodeAgent>,
    pub services: Vec<ServiceAnnotations>,
    /// BGP sessions as values of the chart.
    pub chart_values: Option<Value>,
    /// Steps that the user has to take by hand.
    pub remarks: Vec<ImportRemark>,
    /// The first remark about input that could not be read. If there is one, the result is incomplete.
    pub failure: Option<ImportRemark>,
}

/// How the addresses of a pool reach the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PoolMode {
    /// One node answers for each.
    #[default]
    Local,
    /// Routers learn them, as prefixes of these lengths.
    Routed { v4: u8, v6: u8 },
}

/// A pool of another load balancer.
#[derive(Clone, Debug, Default)]
struct ForeignPool {
    /// The object that it comes from, as remarks name it.
    origin: String,
    /// Its name in the other load balancer.
    name: String,
    /// The name of its ServiceGroup.
    group: String,
    ranges: Vec<RangeWithText>,
    mode: PoolMode,
    /// Services get its addresses without naming it.
    is_auto_assigned: bool,
    /// Among auto-assigned pools, the lowest comes first.
    priority: u64,
    /// Its position among the auto-assigned pools.
    order: Option<u32>,
    namespaces: BTreeSet<String>,
    is_enforced: bool,
    /// Labels of the Services that get its addresses without naming it; none: any.
    service_selector: Option<LabelSelector>,
    /// Services keep its addresses, and get no more.
    is_disabled: bool,
    /// Attributes of its routes.
    routes: Option<Vec<RouteAttributes>>,
    /// Labels of the nodes that announce it; none: any.
    node_selector: Option<LabelSelector>,
    /// Nodes that announce it if they can.
    preferred_nodes: Option<Vec<PreferredNodes>>,
}

impl ForeignPool {
    /// Whether any Service gets its addresses without naming it.
    fn serves_all_services(&self) -> bool {
        self.is_auto_assigned && self.namespaces.is_empty() && self.service_selector.is_none()
    }
}

/// A range, and how it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RangeWithText {
    range: AddressRange,
    text: String,
}

impl RangeWithText {
    fn from_net(net: IpNet) -> Self {
        let net = net.trunc();
        let (range, text) = (AddressRange::from(net), net.to_string());
        Self { range, text }
    }

    fn from_range(range: AddressRange) -> Self {
        let is_single = range.first() == range.last();
        let text = if is_single {
            range.first().to_string()
        } else {
            range.to_string()
        };
        Self { range, text }
    }
}

/// Interfaces on which addresses are announced, by which nodes.
#[derive(Clone, Debug, PartialEq)]
struct L2Announcer {
    origin: String,
    /// A regular expression; none: any.
    interfaces: Option<String>,
    /// Any of them selects a node; none: all nodes.
    selectors: Vec<LabelSelector>,
}

/// Intermediate result of an import.
#[derive(Debug, Default)]
struct ImportDraft {
    pools: Vec<ForeignPool>,
    announcers: Vec<L2Announcer>,
    sessions: Vec<bgp::BgpSessionSettings>,
    /// Existing ServiceGroups, with their changes.
    changed_groups: Vec<ServiceGroup>,
    remarks: Vec<ImportRemark>,
    /// The first remark about input that could not be read.
    failure: Option<ImportRemark>,
    /// The first remark about an object with settings that was not used.
    skipped: Option<ImportRemark>,
}

impl ImportDraft {
    fn add_remark(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        let remark = ImportRemark::new(object.as_ref(), message.as_ref());
        if !self.remarks.contains(&remark) {
            self.remarks.push(remark);
        }
    }

    /// A remark about input that cannot be read. The import is then incomplete.
    fn add_failure(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.failure
            .get_or_insert_with(|| ImportRemark::new(object.as_ref(), message.as_ref()));
        self.add_remark(object, message);
    }

    /// A remark about an object that is not used. The import is incomplete if no other object leads to a result.
    fn add_skipped(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.skipped
            .get_or_insert_with(|| ImportRemark::new(object.as_ref(), message.as_ref()));
        self.add_remark(object, message);
    }
}

/// Converts the objects of a cluster. Its ServiceGroups, Nodes and LBNodes show what exists already.
pub fn import_objects(objects: &[Value], options: &ImportOptions) -> ImportResult {
    convert(
        objects,
        &ImportInput::new(objects, false),
        ImportDraft::default(),
        options,
    )
}

/// Converts the objects of files.
pub fn import_files(files: &InputFiles, options: &ImportOptions) -> ImportResult {
    let mut draft = ImportDraft::default();
    for (file, reason) in &files.unreadable {
        draft.add_failure(file, format!("it is left out: {reason}"));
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
fn named_object(document: &YamlDocument) -> Value {
    let value = &document.value;
    if value.get("kind").is_some_and(Value::is_string) {
        return value.clone();
    }
    json!({"apiVersion": value.get("apiVersion"), "metadata": {"name": format!("in {}", document.file)}, "content": value})
}

/// `input` has the same objects as `objects`, in the same order.
fn convert(objects: &[Value], input: &ImportInput, mut draft: ImportDraft, options: &ImportOptions) -> ImportResult {
    let balancers = if options.balancers.is_empty() {
        &SourceBalancer::ALL[..]
    } else {
        &options.balancers
    };

    let existing = ExistingObjects::from_input(objects, input, options);
    for balancer in balancers {
        match balancer {
            SourceBalancer::Metallb => metallb::read_objects(input, &mut draft),
            SourceBalancer::KubeVip => kubevip::read_objects(input, &mut draft),
            SourceBalancer::Cilium => cilium::read_objects(input, &mut draft),
            SourceBalancer::Servicelb => servicelb::read_objects(input, &mut draft),
            SourceBalancer::Purelb => purelb::read_objects(input, &existing.groups, &mut draft),
        }
    }
    unread::report_custom_resources(&input.objects, balancers, &mut draft);

    let empty: Vec<ForeignPool> = draft.pools.extract_if(.., |pool| pool.ranges.is_empty()).collect();
    for pool in empty {
        draft.add_failure(pool.origin, "it has no usable range, and is left out");
    }

    assign_group_names(&mut draft, &existing);
    let mut import = ImportResult {
        groups: build_groups(&mut draft, &existing, options),
        agents: build_agent_configs(&mut draft, options),
        ..ImportResult::default()
    };

    if let Some(bgp) = bgp::build_bgp_config(&mut draft) {
        import.chart_values = Some(bgp::to_chart_values(&bgp));
        let spec = LBNodeAgentSpec {
            bgp: Some(bgp),
            ..LBNodeAgentSpec::default()
        };
        // An object of its own: the chart has the one called default.
        let mut agent = LBNodeAgent::new("bgp", spec);
        agent.metadata.namespace = Some(options.namespace.clone());
        import.agents.push(agent);
    }

    drop_invalid_groups(&mut import.groups, &mut draft, &existing, options);

    let names: BTreeSet<&str> = import
        .groups
        .iter()
        .filter_map(|group| group.metadata.name.as_deref())
        .collect();
    draft.pools.retain(|pool| names.contains(pool.group.as_str()));
    report_route_conflicts(&import.groups, &mut draft);
    import.groups.append(&mut draft.changed_groups);
    report_schema_errors(&import, &mut draft);

    let services = input
        .objects
        .iter()
        .zip(objects)
        .filter(|(field, _)| field.is_kind("", "Service"));

    import.services = services::annotate_services(services, balancers, &mut draft, &existing, options);
    if input.is_from_files {
        unread::report_other_objects(&input.objects, balancers, &mut draft);
    }

    let is_empty = import.groups.is_empty() && import.agents.is_empty();
    import.failure = draft.failure.or(draft.skipped.filter(|_| is_empty));
    import.remarks = draft.remarks;
    import
}

fn report_route_conflicts(groups: &[ServiceGroup], draft: &mut ImportDraft) {
    let parsed = groups.iter().filter_map(|group| {
        let name = group.metadata.name.as_deref()?;
        Some((name, group.spec.parse().ok()?, group.spec.routes.as_deref()))
    });
    let parsed: Vec<(&str, Group, Option<&[RouteAttributes]>)> = parsed.collect();
    for conflict in route_conflicts(
        parsed
            .iter()
            .map(|(name, group, routes)| (*name, group.pools(), *routes)),
    ) {
        draft.add_remark("ServiceGroups", conflict.to_string());
    }
}

/// Reports values that the other load balancer allows and the definitions do not, such as a longer list.
fn report_schema_errors(import: &ImportResult, draft: &mut ImportDraft) {
    let groups = import.groups.iter().map(|group| json!(group));
    for object in groups.chain(import.agents.iter().map(|agent| json!(agent))) {
        let errors = KindSchema::for_object(&object).map(|schema| schema.check_fields(&object));
        if let Some(errors) = errors.filter(|errors| !errors.is_empty()) {
            let message = format!("correct it before you apply it: {}", errors.join("; "));
            draft.add_failure(InputField::from(&object).title(), message);
        }
    }
}

/// Existing objects, apart from those of other load balancers.
struct ExistingObjects {
    /// Bellwether's ServiceGroups.
    groups: Vec<ServiceGroup>,
    /// Subnets of nodes.
    subnets: Vec<IpNet>,
    /// Addresses of nodes.
    node_ips: BTreeSet<IpAddr>,
}

impl ExistingObjects {
    fn from_input(objects: &[Value], input: &ImportInput, options: &ImportOptions) -> Self {
        let purelb_objects = input.objects.iter().zip(objects);
        let purelb_objects = purelb_objects.filter(|(field, _)| field.is_kind(crds::API_GROUP, "ServiceGroup"));
        let groups = purelb_objects.filter_map(|(_, object)| serde_json::from_value(object.clone()).ok());

        let nodes = filter_by_kind(&input.objects, crds::API_GROUP, "LBNode").into_iter();
        let nodes = nodes.filter(|node| node.namespace().is_none_or(|namespace| namespace == options.namespace));
        let interfaces = nodes.flat_map(|node| node.list("status.interfaces"));
        let subnets = interfaces.flat_map(|interface| interface.texts("subnets"));
        let subnets = subnets.filter_map(|net| net.parse::<IpNet>().ok());

        let nodes = filter_by_kind(&input.objects, "", "Node").into_iter();
        let addresses = nodes.flat_map(|node| node.list("status.addresses"));
        let addresses = addresses.filter_map(|address| address.peek_text("address")?.parse().ok());

        Self {
            groups: groups.collect(),
            subnets: options
                .subnets
                .iter()
                .copied()
                .chain(subnets)
                .map(|net| net.trunc())
                .collect(),
            node_ips: addresses.collect(),
        }
    }
}

/// Gives each pool a unique group name, and the name `default` to the first pool that serves all Services.
fn assign_group_names(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let mut taken: BTreeSet<String> = BTreeSet::new();
    for pool in &mut draft.pools {
        let name = to_dns_name(&pool.name);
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
        .find(|pool| pool.group == DEFAULT_GROUP && !pool.serves_all_services())
    {
        let mut group = format!("{DEFAULT_GROUP}-pool");
        while !taken.insert(group.clone()) {
            group.push('x');
        }
        pool.group = group;
        let (origin, group) = (pool.origin.clone(), pool.group.clone());
        draft.add_remark(
            origin,
            format!(
                "its group is called {group}: only some Services used this pool automatically, but the group {DEFAULT_GROUP} serves all \
                 that name no group"
            ),
        );
    }

    let has_default = draft.pools.iter().any(|pool| pool.group == DEFAULT_GROUP);
    let first = draft
        .pools
        .iter_mut()
        .filter(|pool| pool.serves_all_services())
        .min_by_key(|pool| (pool.priority, pool.group.clone()));

    // An existing group `default` is a different one, unless it overlaps this pool: then the pool was imported before.
    let has_other_default = |first: &ForeignPool| {
        let named = existing
            .groups
            .iter()
            .find(|group| group.metadata.name.as_deref() == Some(DEFAULT_GROUP));
        named.and_then(|group| group.spec.parse().ok()).is_some_and(|group| {
            let overlaps =
                |written: &RangeWithText| group.pools().iter().any(|pool| pool.range.overlaps(&written.range));
            !first.ranges.iter().any(overlaps)
        })
    };

    let is_default_other = !has_default && first.as_deref().is_some_and(has_other_default);
    if let Some(first) = first.filter(|_| !has_default && !is_default_other) {
        let old_name = std::mem::replace(&mut first.group, DEFAULT_GROUP.to_owned());
        let origin = first.origin.clone();
        draft.add_remark(
            origin,
            format!(
                "{old_name} becomes the group {DEFAULT_GROUP}, which serves Services that name no group. Write {DEFAULT_GROUP} in manifests that name \
                 this pool"
            ),
        );
    }

    let mut remarks = Vec::new();
    let mut auto_assigned: Vec<&mut ForeignPool> =
        draft.pools.iter_mut().filter(|pool| pool.is_auto_assigned).collect();
    if is_default_other {
        auto_assigned.retain(|pool| {
            if pool.serves_all_services() {
                let message = format!(
                    "Services that named no pool used this one. They will use your group {DEFAULT_GROUP}, unless they name {} or you set \
                     order in that group",
                    pool.group
                );
                remarks.push((pool.origin.clone(), message));
            }
            !pool.serves_all_services()
        });
    }

    // If the first cannot serve a Service, the next one does.
    if auto_assigned.len() > 1 {
        auto_assigned.sort_by_key(|pool| (pool.priority, pool.group != DEFAULT_GROUP, pool.group.clone()));
        for (pool, number) in auto_assigned.into_iter().zip(1..) {
            pool.order = Some(number);
        }
    }

    for (origin, message) in remarks {
        draft.add_remark(origin, message);
    }
}

/// Converts a text to a valid object name.
fn to_dns_name(text: &str) -> String {
    let allowed = |c: char| {
        let c = c.to_ascii_lowercase();
        if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' }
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
fn build_groups(draft: &mut ImportDraft, existing: &ExistingObjects, options: &ImportOptions) -> Vec<ServiceGroup> {
    let mut groups = Vec::new();
    let mut guessed = BTreeSet::new();
    let mut remarks = Vec::new();
    for pool in &draft.pools {
        let mut pools = Pools::default();
        for family in [Family::V4, Family::V6] {
            let ranges: Vec<&RangeWithText> = pool
                .ranges
                .iter()
                .filter(|written| written.range.family() == family)
                .collect();
            if ranges.len() > MAX_RANGES_PER_FAMILY {
                remarks.push((
                    pool.origin.clone(),
                    format!(
                        "it has {} ranges of {family}, and a ServiceGroup has {MAX_RANGES_PER_FAMILY} at most: those from {} on are left out. Write \
                         another group for them",
                        ranges.len(),
                        ranges.get(MAX_RANGES_PER_FAMILY).map_or("", |written| &written.text)
                    ),
                ));
            }

            let entry = |written: &&RangeWithText| {
                let (subnet, is_known) = subnet_for_range(written.range, pool.mode, &existing.subnets);
                if !is_known && existing.subnets.iter().any(|net| Family::of(net.addr()) == family) {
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
                    aggregation: match pool.mode {
                        PoolMode::Local => None,
                        PoolMode::Routed { v4, .. } if family == Family::V4 => Some(format!("/{v4}")),
                        PoolMode::Routed { v6, .. } => Some(format!("/{v6}")),
                    },
                }
            };

            let entries: Vec<AddressPool> = ranges.iter().take(MAX_RANGES_PER_FAMILY).map(entry).collect();
            let entries = (!entries.is_empty()).then_some(entries);
            match family {
                Family::V4 => pools.v4pools = entries,
                Family::V6 => pools.v6pools = entries,
            }
        }

        let (local, remote) = match pool.mode {
            PoolMode::Local => (
                Some(LocalPools {
                    pools,
                    ..LocalPools::default()
                }),
                None,
            ),
            PoolMode::Routed { .. } => (None, Some(RemotePools { pools })),
        };

        let spec = ServiceGroupSpec {
            local,
            remote,
            namespaces: (!pool.namespaces.is_empty()).then(|| pool.namespaces.iter().cloned().collect()),
            enforce_namespaces: pool.is_enforced.then_some(true),
            service_selector: pool.service_selector.clone(),
            node_selector: pool.node_selector.clone(),
            preferred_nodes: pool.preferred_nodes.clone(),
            order: pool.order,
            disabled: pool.is_disabled.then_some(true),
            routes: pool.routes.clone().filter(|_| pool.mode != PoolMode::Local),
            ..ServiceGroupSpec::default()
        };

        let mut group = ServiceGroup::new(&pool.group, spec);
        group.metadata.namespace = Some(options.namespace.clone());
        groups.push(group);
    }

    for (object, message) in remarks {
        draft.add_remark(object, message);
    }

    if !guessed.is_empty() {
        let guessed: Vec<String> = guessed.into_iter().collect();
        draft.add_remark(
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

/// The subnet of a range, and whether it is certain. It is the narrowest node subnet that contains the range. Otherwise
/// it is a guess that contains the range, and whose broadcast address, which no Service gets, is outside of it.
fn subnet_for_range(range: AddressRange, mode: PoolMode, node_subnets: &[IpNet]) -> (IpNet, bool) {
    let contains_range = |net: &&IpNet| net.contains(&range.first()) && net.contains(&range.last());
    if let Some(net) = node_subnets
        .iter()
        .filter(contains_range)
        .max_by_key(|net| net.prefix_len())
    {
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
    // A routed range needs no real subnet.
    (net(prefix), mode != PoolMode::Local)
}

/// The LBNodeAgents that say on which interfaces of which nodes addresses are announced.
fn build_agent_configs(draft: &mut ImportDraft, options: &ImportOptions) -> Vec<LBNodeAgent> {
    let announcers = std::mem::take(&mut draft.announcers);
    let is_same = |a: &L2Announcer, b: &L2Announcer| a.interfaces == b.interfaces && a.selectors == b.selectors;
    let mut distinct: Vec<&L2Announcer> = Vec::new();
    for announcer in &announcers {
        if !distinct.iter().any(|other| is_same(other, announcer)) {
            distinct.push(announcer);
        }
    }

    let announcer = match distinct.as_slice() {
        [] => return Vec::new(),
        [only] if only.interfaces.is_none() && only.selectors.is_empty() => return Vec::new(),
        [only] => *only,
        several => {
            for announcer in several {
                draft.add_remark(
                    &announcer.origin,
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
            DEFAULT_GROUP.to_owned()
        } else {
            format!("{DEFAULT_GROUP}-{number}")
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

        let fault = spec.local.as_ref().and_then(|local| NodeConfig::from_spec(local).err());
        let fault = fault
            .map(|error| error.to_string())
            .or_else(|| spec.selector().err().map(|error| error.to_string()));
        if let Some(fault) = fault {
            draft.add_failure(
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
        draft.add_remark(
            &announcer.origin,
            "only the nodes that it selects announce addresses. Nodes that no LBNodeAgent selects announce neither local nor routed \
             addresses",
        );
    }
    agents
}

/// Validates the groups with the allocator's code, together with the existing ones, and removes the invalid ones.
fn drop_invalid_groups(
    groups: &mut Vec<ServiceGroup>,
    draft: &mut ImportDraft,
    existing: &ExistingObjects,
    options: &ImportOptions,
) {
    let key = |group: &ServiceGroup| -> Option<GroupKey> {
        let metadata = &group.metadata;
        Some((metadata.namespace.as_deref()?.into(), metadata.name.as_deref()?.into()))
    };

    let mut all_groups: BTreeMap<GroupKey, Arc<ServiceGroup>> = BTreeMap::new();
    for group in existing.groups.iter().chain(groups.iter()) {
        if let Some(key) = key(group) {
            all_groups.insert(key, Arc::new(group.clone()));
        }
    }
    let validities = validate_groups(&all_groups, &options.namespace, |_| None);

    groups.retain(|group| {
        let Some(key) = key(group) else { return false };
        let Some(validity) = validities.get(&key) else {
            return false;
        };
        let Some(fault) = validity.problem(&key.0) else {
            return true;
        };

        let origin = draft.pools.iter().find(|pool| pool.group == *key.1);
        let origin = origin.map_or_else(|| format!("ServiceGroup {}", key.1), |pool| pool.origin.clone());
        // Of two overlapping groups, the second assigns nothing. Only the user knows which one to change.
        let is_retained = matches!(validity, GroupValidity::Overlaps { .. });
        let fault = format!("ServiceGroup {}: {fault}", key.1);
        if is_retained {
            let advice = "remove the common addresses from one of them: until then it assigns no addresses";
            draft.add_remark(origin, format!("{fault}; {advice}"));
        } else {
            draft.add_failure(origin, format!("{fault}; it is left out"));
        }
        is_retained
    });
}

/// Parses `from-to`, CIDRs and single addresses, separated by commas. Invalid parts become failures.
fn parse_ranges(
    origin: &str,
    texts: impl IntoIterator<Item = impl AsRef<str>>,
    draft: &mut ImportDraft,
) -> Vec<RangeWithText> {
    let mut parsed_ranges = Vec::new();
    for text in texts {
        for name_part in text
            .as_ref()
            .split(',')
            .map(str::trim)
            .filter(|name_part| !name_part.is_empty())
        {
            let parsed = match name_part.parse::<IpNet>() {
                Ok(net) => Ok(RangeWithText::from_net(net)),
                Err(_) => name_part.parse().map(RangeWithText::from_range),
            };
            match parsed {
                Ok(written) => parsed_ranges.push(written),
                Err(error) => {
                    draft.add_failure(
                        origin,
                        format!("its range {name_part} is left out: {error}{}", variable_hint(name_part)),
                    );
                }
            }
        }
    }
    parsed_ranges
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
fn without_first_and_last(written: RangeWithText) -> RangeWithText {
    let range = written.range;
    let inner = || {
        let (first, last) = (
            number(range.first()).checked_add(1)?,
            number(range.last()).checked_sub(1)?,
        );
        let (first, last) = (address(range.family(), first)?, address(range.family(), last)?);
        format!("{first}-{last}").parse().ok().filter(|_| first <= last)
    };
    inner().map_or(written, RangeWithText::from_range)
}

/// The mode of a pool whose routes have these prefix lengths; none: host routes. A ServiceGroup has one length, so the
/// longest is used, by which all routers find the right node.
fn routed_mode(
    origin: &str,
    lengths: impl Iterator<Item = (Option<u8>, Option<u8>)>,
    ranges: &[RangeWithText],
    draft: &mut ImportDraft,
) -> PoolMode {
    let (mut v4, mut v6) = (BTreeSet::new(), BTreeSet::new());
    for (v4_length, v6_length) in lengths {
        v4.insert(v4_length.unwrap_or(32));
        v6.insert(v6_length.unwrap_or(128));
    }

    let mut lost = BTreeSet::new();
    for (family, lengths) in [(Family::V4, &v4), (Family::V6, &v6)] {
        let ranges = || ranges.iter().filter(|written| written.range.family() == family);
        for length in lengths.iter().rev().skip(1) {
            let ends = ranges().flat_map(|written| [written.range.first(), written.range.last()]);
            lost.extend(ends.filter_map(|ip| Some(IpNet::new(ip, *length).ok()?.trunc())));
        }
    }

    let mode = PoolMode::Routed {
        v4: v4.last().copied().unwrap_or(32),
        v6: v6.last().copied().unwrap_or(128),
    };

    if !lost.is_empty() {
        let PoolMode::Routed { v4, v6 } = mode else { return mode };
        let lost: Vec<String> = lost.iter().map(ToString::to_string).collect();
        draft.add_remark(
            origin,
            format!(
                "it was announced with several prefix lengths, but a ServiceGroup has one: /{v4} for IPv4, /{v6} for IPv6. The nodes \
                 will not announce {}, so routers that reject longer prefixes lose the route. Set aggregation to that length, or use \
                 a routing daemon of your own (docs/routing.md)",
                lost.join(" and ")
            ),
        );
    }
    mode
}

/// Merges overlapping ranges, and sorts them by address. A range that was not merged keeps its text.
fn merge_overlapping(mut ranges: Vec<RangeWithText>) -> Vec<RangeWithText> {
    ranges.sort_by_key(|written| (written.range.first(), std::cmp::Reverse(written.range.last())));
    let mut merged: Vec<RangeWithText> = Vec::new();
    for written in ranges {
        match merged.last_mut().filter(|last| last.range.overlaps(&written.range)) {
            Some(last) if written.range.last() > last.range.last() => {
                let both = format!("{}-{}", last.range.first(), written.range.last());
                if let Ok(range) = both.parse() {
                    *last = RangeWithText::from_range(range);
                }
            }
            Some(_) => {}
            None => merged.push(written),
        }
    }
    merged
}

/// Ranges without the IPv4 addresses that end in 0 or 255, which some old routers and clients take for those of networks.
fn without_buggy_ips(origin: &str, ranges: Vec<RangeWithText>, draft: &mut ImportDraft) -> Vec<RangeWithText> {
    let mut result = Vec::new();
    for written in ranges {
        let range = written.range;
        let (first, last) = (number(range.first()), number(range.last()));
        let blocks = (last >> 8) - (first >> 8) + 1;

        if range.family() == Family::V6 {
            result.push(written);
        } else if blocks > MAX_RANGES_PER_FAMILY as u128 {
            draft.add_remark(
                origin,
                format!(
                    "{} is imported whole: leaving out addresses that end in 0 and 255 would need more than {MAX_RANGES_PER_FAMILY} ranges. If \
                     clients cannot use such addresses, write a smaller range",
                    written.text
                ),
            );
            result.push(written);
        } else {
            let before = result.len();
            for block in (first >> 8)..=(last >> 8) {
                let (from, to) = (first.max((block << 8) | 1), last.min((block << 8) | 0xfe));
                if let (Some(from), Some(to)) = (address(Family::V4, from), address(Family::V4, to))
                    && from <= to
                    && let Ok(range) = format!("{from}-{to}").parse()
                {
                    result.push(RangeWithText::from_range(range));
                }
            }

            let is_same = result.len() == before + 1 && result.last().is_some_and(|written| written.range == range);
            if is_same && let Some(last) = result.last_mut() {
                *last = written;
            }
        }
    }
    result
}

/// A regular expression for these interfaces by name.
fn exact_name_regex(names: &[&str]) -> Option<String> {
    let escaped = |name: &&str| -> String {
        name.chars()
            .flat_map(|c| {
                let is_plain = c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '@' | ':');
                let escape = (!is_plain).then_some('\\');
                escape.into_iter().chain([c])
            })
            .collect()
    };
    let names: Vec<String> = names.iter().map(escaped).collect();
    (!names.is_empty()).then(|| format!("^({})$", names.join("|")))
}

/// A selector as ServiceGroups have it; none if it selects all Services. An error: ServiceGroups cannot have it.
fn to_service_selector(selector: LabelSelector) -> Result<Option<LabelSelector>, SelectorError> {
    match crds::selector::read("serviceSelector", &selector) {
        Ok(_) => Ok(Some(selector)),
        Err(SelectorError::Empty(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether a label selector selects an object. An invalid one selects nothing: its load balancer rejects it.
fn selects_object(selector: &LabelSelector, object: &InputField) -> bool {
    let selector = Selector::try_from(selector.clone());
    selector.is_ok_and(|selector| selector.matches(&object.labels("metadata.labels")))
}
