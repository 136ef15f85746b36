//! Parses the `calico-node` DaemonSet, whose environment variables say how Calico detects each node's IP.

use std::collections::BTreeMap;

use crds::Family;
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The name of both the DaemonSet and its main container.
const CALICO_NODE: &str = "calico-node";
/// Calico's manifests load this `ConfigMap` with `envFrom`. It only has the API server's address.
const API_ENDPOINT_CONFIG_MAP: &str = "kubernetes-services-endpoint";
/// Calico's default method.
const FIRST_FOUND: &str = "first-found";
/// For each IP family, the variable that turns the detection on, and the variable that selects the method.
const DETECTION_VARIABLES: [(Family, &str, &str); 2] = [
    (Family::V4, "IP", "IP_AUTODETECTION_METHOD"),
    (Family::V6, "IP6", "IP6_AUTODETECTION_METHOD"),
];
/// The namespaces that Calico's manifests and its operator use. Elsewhere, any tenant could create the DaemonSet.
const SYSTEM_NAMESPACES: [&str; 2] = ["kube-system", "calico-system"];
/// The name prefixes of the interfaces that `first-found` and `skip-interface` ignore.
const SKIPPED_INTERFACE_PREFIXES: [&str; 19] = [
    "br-",
    "cali",
    "cbr",
    "cni",
    "docker",
    "dummy",
    "flannel",
    "kube-ipvs",
    "lo",
    "lxcbr",
    "nodelocaldns",
    "podman",
    "tunl",
    "veth",
    "virbr",
    "vxlan-v6.calico",
    "vxlan.calico",
    "wg-v6.cali",
    "wireguard.cali",
];

/// A `calico-node` DaemonSet. Fields that don't concern the detection are dropped during deserialisation.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = DaemonSet)]
#[serde(from = "RawDaemonSet")]
pub struct CalicoDaemonSet {
    metadata: ObjectMeta,
    settings: CalicoSettings,
}

impl CalicoDaemonSet {
    pub const fn settings(&self) -> &CalicoSettings {
        &self.settings
    }
}

/// The IP autodetection settings of a `calico-node` DaemonSet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CalicoSettings {
    /// The method for each IP family in which Calico keeps detecting. A family is left out if one of its variables
    /// comes from another object.
    pub(super) methods: BTreeMap<Family, String>,
    /// The method for each IP family in which Calico may keep detecting, even if `IP` or `IP6` comes from another object.
    pub(super) possible_methods: BTreeMap<Family, PossibleMethod>,
    pub(super) node_selector: BTreeMap<String, String>,
    pub(super) is_in_system_namespace: bool,
    /// False if the backend comes from a `ConfigMap`, as in Calico's manifests. It could then be `none`.
    pub(super) is_backend_known: bool,
    /// Whether Pods from an older template may still be running.
    pub(super) is_rolling_out: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PossibleMethod {
    Known(String),
    /// The method comes from another object.
    Unreadable,
}

impl CalicoSettings {
    pub(super) fn first_found_families(&self) -> impl Iterator<Item = Family> {
        let methods = self.methods.iter();
        methods.filter_map(|(family, method)| (method == FIRST_FOUND).then_some(*family))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawDaemonSet {
    metadata: ObjectMeta,
    spec: RawSpec,
    status: RawStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawSpec {
    template: RawTemplate,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawTemplate {
    spec: RawPodSpec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawPodSpec {
    containers: Vec<RawContainer>,
    node_selector: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawContainer {
    name: String,
    env: Vec<RawVariable>,
    env_from: Vec<RawSource>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawSource {
    config_map_ref: RawReference,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawReference {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawVariable {
    name: String,
    value: String,
    value_from: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawStatus {
    observed_generation: i64,
    current_number_scheduled: i64,
    updated_number_scheduled: i64,
}

impl RawContainer {
    /// Returns a variable's value, which is empty if it isn't set. Returns `None` if it may come from another object.
    fn variable(&self, name: &str) -> Option<&str> {
        match self.env.iter().rfind(|variable| variable.name == name) {
            Some(variable) if variable.value_from.is_some() => None,
            Some(variable) => Some(&variable.value),
            None if self
                .env_from
                .iter()
                .any(|it| it.config_map_ref.name != API_ENDPOINT_CONFIG_MAP) =>
            {
                None
            }
            None => Some(""),
        }
    }

    /// Without `autodetect`, Calico keeps the address that it already has.
    fn method(&self, switch: &str, method: &str) -> Option<String> {
        let method = self.variable(method)?;
        let method = if method.is_empty() { FIRST_FOUND } else { method };
        (self.variable(switch)? == "autodetect").then(|| method.to_owned())
    }

    fn possible_method(&self, switch: &str, method: &str) -> Option<PossibleMethod> {
        if self.variable(switch).is_some_and(|value| value != "autodetect") {
            return None;
        }
        Some(match self.variable(method) {
            None => PossibleMethod::Unreadable,
            Some("") => PossibleMethod::Known(FIRST_FOUND.to_owned()),
            Some(method) => PossibleMethod::Known(method.to_owned()),
        })
    }
}

impl From<RawDaemonSet> for CalicoDaemonSet {
    fn from(RawDaemonSet { metadata, spec, status }: RawDaemonSet) -> Self {
        let pod = spec.template.spec;
        let container = pod.containers.into_iter().find(|it| it.name == CALICO_NODE);
        let container = container.unwrap_or_default();

        // With the backend `none`, Calico only enforces policies, and never looks for the node IP.
        let backend = container.variable("CALICO_NETWORKING_BACKEND");
        let variables = DETECTION_VARIABLES.into_iter().filter(|_| backend != Some("none"));
        let to_possible = |(family, switch, name)| Some((family, container.possible_method(switch, name)?));
        let possible_methods = variables.clone().filter_map(to_possible).collect();
        let methods = variables.filter_map(|(family, switch, name)| Some((family, container.method(switch, name)?)));

        let settings = CalicoSettings {
            methods: methods.collect(),
            possible_methods,
            node_selector: pod.node_selector,
            is_in_system_namespace: SYSTEM_NAMESPACES.contains(&metadata.namespace.as_deref().unwrap_or_default()),
            is_backend_known: backend.is_some(),
            is_rolling_out: status.observed_generation < metadata.generation.unwrap_or_default()
                || status.updated_number_scheduled < status.current_number_scheduled,
        };
        let metadata = ObjectMeta {
            name: metadata.name,
            namespace: metadata.namespace,
            uid: metadata.uid,
            resource_version: metadata.resource_version,
            ..ObjectMeta::default()
        };
        Self { metadata, settings }
    }
}

/// How Calico detects each node's IP in one family. It does so at startup, and then once a minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CalicoDetection {
    /// The DaemonSet, such as `kube-system/calico-node`.
    pub daemonset: String,
    pub family: Family,
    /// The value of `IP_AUTODETECTION_METHOD` or `IP6_AUTODETECTION_METHOD`.
    pub method: String,
}

impl CalicoDetection {
    /// Returns nothing for a DaemonSet outside Calico's usual namespaces.
    pub fn from_daemonset(daemonset: &CalicoDaemonSet) -> Vec<Self> {
        if !daemonset.settings.is_in_system_namespace {
            return Vec::new();
        }
        let to_detection = |(family, method): (&Family, &String)| Self {
            daemonset: format!("{}/{}", daemonset.namespace().unwrap_or_default(), daemonset.name_any()),
            family: *family,
            method: method.clone(),
        };
        daemonset.settings.methods.iter().map(to_detection).collect()
    }

    pub fn is_first_found(&self) -> bool {
        self.method == FIRST_FOUND
    }

    /// Whether Calico looks at an interface. It starts with the newest one, which is usually the dummy interface.
    pub fn considers_interface(&self, name: &str) -> bool {
        considers_interface(&self.method, name)
    }

    /// The networks of the method `cidr=`, which looks for an address in them on all interfaces.
    pub fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        parse_cidrs(&self.method)
    }

    /// Whether Calico may choose a local VIP. It takes an interface's first address, and Linux lists the oldest IPv4
    /// address first, but the newest IPv6 address.
    pub fn considers_local_addresses(&self) -> bool {
        let (kind, _) = self.method.split_once('=').unwrap_or((&self.method, ""));
        self.family == Family::V6 && [FIRST_FOUND, "interface", "skip-interface"].contains(&kind)
    }
}

/// Whether a method that selects interfaces by name looks at this one.
pub(super) fn considers_interface(method: &str, name: &str) -> bool {
    match method.split_once('=') {
        Some(("interface", patterns)) => matches_any_pattern(name, patterns),
        Some(("skip-interface", patterns)) => !is_skipped(name) && !matches_any_pattern(name, patterns),
        _ => method == FIRST_FOUND && !is_skipped(name),
    }
}

pub(super) fn parse_cidrs(method: &str) -> impl Iterator<Item = IpNet> {
    let list = method.strip_prefix("cidr=").unwrap_or_default();
    list.split(',').filter_map(|text| text.trim().parse().ok())
}

/// Whether `first-found` ignores an interface.
pub(super) fn is_skipped(name: &str) -> bool {
    SKIPPED_INTERFACE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a name matches one of a comma-separated list of regular expressions.
fn matches_any_pattern(name: &str, patterns: &str) -> bool {
    patterns
        .split(',')
        .map(str::trim)
        .any(|pattern| regex::Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(name)))
}
