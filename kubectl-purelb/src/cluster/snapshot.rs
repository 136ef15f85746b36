//! Snapshot of a cluster's objects.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use crds::event::sanitize_line;
use crds::parsed::ParseFault;
use crds::state::{AgentState, AllocatorState, Vip};
use crds::{LBNode, LBNodeAgent, ServiceGroup, ServiceKey, annotations};
use decisions::allocation::history::HistoryEntry;
use decisions::endpoint_slice;
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Service, ServiceSpec};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use kube::{Resource, ResourceExt};

use super::network_plugins::NetworkPlugins;
use super::network_policies::PolicyNamespace;
use super::pod_sample::PodSample;
use super::purelb_additions::PurelbAdditions;
use super::state_keys::StateKeys;
use super::subject::Subject;
use crate::output::render::{describe_causes, join_first};

/// Default namespace of the allocator and the agents.
pub const DEFAULT_NAMESPACE: &str = "purelb";

/// The cluster's objects, as read from the API server at one point in time.
#[derive(Clone, Debug, Default)]
pub struct ClusterSnapshot {
    /// When the snapshot was read. This is the API server's time, so that a wrong local clock can't make anything look
    /// stale.
    pub now: Timestamp,
    /// The API server's version, such as `v1.34.1`.
    pub kubernetes_version: Option<String>,
    /// The namespace in which Bellwether is installed.
    pub namespace: String,
    /// Whether the custom resource definitions are installed.
    pub has_crds: bool,
    /// All Services, with only the fields that the allocator and the agents read.
    pub services: Vec<Service>,
    /// The complete specs of the Services that `explain` shows.
    pub full_specs: BTreeMap<ServiceKey, ServiceSpec>,
    /// A sample of the running Pods of the Services that `explain` shows. The Pods are read only for users who may not
    /// read the traffic counters.
    pub selected_pods: BTreeMap<ServiceKey, Vec<Pod>>,
    /// A sample of each Service's Pods. `explain` and the dashboards always read it. The other commands read it only
    /// for Services that refuse their clients, or whose Pods might move to an unsuitable node.
    pub pod_samples: BTreeMap<ServiceKey, PodSample>,
    /// The EndpointSlices, with only the fields that the agents read.
    pub slices: Vec<endpoint_slice::SlimEndpointSlice>,
    pub api_server_ips: Vec<IpAddr>,
    /// The cluster IP ranges, by the name of their `ServiceCIDR`.
    pub service_networks: BTreeMap<String, Vec<IpNet>>,
    pub nodes: Vec<Node>,
    /// Each namespace's labels. Empty if the user may not list Namespaces.
    pub namespace_labels: BTreeMap<String, BTreeMap<String, String>>,
    /// The ServiceGroups of all namespaces.
    pub groups: Vec<ServiceGroup>,
    /// The LBNodeAgents of all namespaces.
    pub agent_configs: Vec<LBNodeAgent>,
    /// Reports of the node agents.
    pub lbnodes: Vec<LBNode>,
    /// Bellwether's own Pods.
    pub pods: Vec<Pod>,
    pub allocator_deployment: Option<Deployment>,
    pub agent_daemonset: Option<DaemonSet>,
    /// The Lease of the allocators' leader election.
    pub lease: Option<Lease>,
    /// The events that the allocator and the agents reported, and those about agent Pods that the DaemonSet could not
    /// create.
    pub events: Vec<Event>,
    pub history: Vec<HistoryEntry>,
    pub foreign_balancers: Vec<ForeignBalancer>,
    /// Whether the cluster's workloads could be listed. If so, a known load balancer that isn't in `foreign_balancers`
    /// is not installed.
    pub knows_foreign_balancers: bool,
    /// The workload in which PureLB's BGP speaker runs, if that is configured.
    pub purelb_speaker: Option<Subject>,
    /// The `ClusterRoleBinding`s for PureLB's agents, if the user may read them.
    pub old_agent_bindings: Vec<String>,
    /// The chart's hooks that nothing is going to delete.
    pub leftover_hooks: Vec<Subject>,
    /// PureLB features in use that Bellwether lacks. They are only read for the pre-installation checks.
    pub purelb_additions: PurelbAdditions,
    pub kube_proxy: Option<KubeProxyConfig>,
    pub network_plugins: NetworkPlugins,
    /// The network policies of the namespaces with LoadBalancer Services. The list is empty if the user may not list
    /// them.
    pub policy_namespaces: Vec<PolicyNamespace>,
    /// The components' clock offsets. They have already been applied to the times in `lbnodes` and `lease`.
    pub clock_offsets: ClockOffsets,
    /// The keys that authenticate `GET /state` requests. They have been removed from `lbnodes` and `lease`, so that no
    /// output can contain them.
    pub state_keys: StateKeys,
    /// The allocators' and agents' responses to `GET /state`, if the command requested them.
    pub program_states: StateResponses,
    pub failed_reads: Vec<FailedRead>,
    /// Objects with an unreadable field.
    pub parse_faults: Vec<(Subject, ParseFault)>,
}

/// Responses of the allocators and agents to `GET /state`.
#[derive(Clone, Debug, Default)]
pub struct StateResponses {
    /// The agents' responses, by node name.
    pub agents: BTreeMap<String, AgentState>,
    /// The allocators' responses, by Pod name.
    pub allocators: BTreeMap<String, AllocatorState>,
    /// The Pods whose state could not be read, grouped by the error.
    pub failures: BTreeMap<String, Vec<String>>,
    /// Nodes whose response is from the previous poll.
    pub reused: Vec<String>,
    /// If set, `failures` is only used to explain missing traffic counters, and isn't reported as failed reads.
    pub is_optional: bool,
}

impl StateResponses {
    pub fn leader(&self) -> Option<&AllocatorState> {
        self.allocators.values().find(|allocator| allocator.leads)
    }

    /// Returns a VIP's state as one node's agent reports it.
    pub fn vip_state(&self, node: &str, ip: IpAddr) -> Option<&Vip> {
        let ip = ip.to_string();
        self.agents.get(node)?.vips.iter().find(|vip| vip.ip == ip)
    }
}

/// How many seconds each component's clock is behind the API server's. A fast clock has a negative offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockOffsets {
    /// The agents' offsets, by node name.
    pub agents: BTreeMap<String, i64>,
    /// The offset of the allocator that holds the Lease.
    pub allocator: Option<i64>,
}

/// Another load balancer for Services.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignBalancer {
    /// The product's name, such as MetalLB.
    pub name: &'static str,
    /// The object by which it was detected, such as `DaemonSet metallb-system/speaker`.
    pub workload: String,
    /// Advice on how to stop it from managing Bellwether's Services.
    pub advice: &'static str,
    /// The load balancer class that the other load balancer is configured to serve.
    pub class: Option<String>,
}

/// Settings from kube-proxy's `ConfigMap`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KubeProxyConfig {
    /// The proxy mode: `iptables`, `ipvs`, `nftables`, or empty.
    pub mode: String,
    /// Whether nodes reply to ARP only for addresses of the receiving interface.
    pub strict_arp: bool,
}

/// A request to the API server that failed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailedRead {
    /// The resource that was requested, such as `nodes`.
    pub resource: String,
    /// The API server's message.
    pub reason: String,
}

impl FailedRead {
    pub(crate) fn new(resource: &str, error: &kube::Error) -> Self {
        let resource = resource.to_owned();
        let reason = sanitize_line(&describe_causes(error)).into_owned();
        Self { resource, reason }
    }
}

impl fmt::Display for FailedRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.resource, self.reason)
    }
}

/// The Lease of the leading allocator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderLease<'a> {
    pub(crate) holder: &'a str,
    /// Seconds since the Lease was last renewed.
    pub(crate) age_seconds: i64,
    pub(crate) is_valid: bool,
}

pub(crate) fn parse_version(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.trim_start_matches('v').split('.');
    let major = parts.next()?.parse().ok()?;
    let minor: String = parts.next()?.chars().take_while(char::is_ascii_digit).collect();
    Some((major, minor.parse().ok()?))
}

/// A sort key for versions and image names, which puts 0.9.0 before 0.10.0-rc.1, and that before 0.10.0.
pub(crate) fn version_order(text: &str) -> impl Ord + use<> {
    let numbers = |part: &str| -> Vec<u64> {
        let digits = part.split(|c: char| !c.is_ascii_digit());
        digits.filter_map(|number| number.parse().ok()).collect()
    };
    let image = text.split('@').next().unwrap_or(text);
    let version = image.rsplit(':').next().unwrap_or(image);
    let (release, prerelease) = version.split_once('-').unwrap_or((version, ""));
    (
        numbers(release),
        prerelease.is_empty(),
        numbers(prerelease),
        text.to_owned(),
    )
}

impl ClusterSnapshot {
    pub fn was_read(&self, resource: &str) -> bool {
        self.failed_reads.iter().all(|failed| failed.resource != resource)
    }

    /// Records a failed request, and returns the default value in its place.
    pub(crate) fn or_record_failure<T: Default>(&mut self, resource: &str, result: kube::Result<T>) -> T {
        result.unwrap_or_else(|error| {
            self.failed_reads.push(FailedRead::new(resource, &error));
            T::default()
        })
    }

    pub(crate) fn failed_read_messages(&self) -> Vec<String> {
        let reads = self.failed_reads.iter().map(ToString::to_string);
        let states = self
            .program_states
            .failures
            .iter()
            .filter(|_| !self.program_states.is_optional)
            .map(|(reason, pods)| format!("the state of {}: {reason}", join_first(pods, 3, ", ")));
        reads.chain(states).collect()
    }

    pub(crate) fn find_service(&self, key: &ServiceKey) -> Option<&Service> {
        self.services
            .iter()
            .find(|service| has_name(*service, &key.namespace, &key.name))
    }

    /// Whether an object is in the install namespace.
    pub(crate) fn in_install_namespace(&self, object: &impl Resource) -> bool {
        object.meta().namespace.as_ref() == Some(&self.namespace)
    }

    pub(crate) fn component_pods(&self, component: &str) -> impl Iterator<Item = &Pod> {
        self.pods
            .iter()
            .filter(move |pod| component_label(pod) == Some(component))
    }

    /// The Pod template of the allocator's Deployment.
    pub(crate) fn allocator_template(&self) -> Option<&PodSpec> {
        let spec = self.allocator_deployment.as_ref()?.spec.as_ref()?;
        spec.template.spec.as_ref()
    }

    /// Returns the seconds since `then`, or 0 if `then` is in the future. That can happen because [`Self::now`] has
    /// only whole seconds and is read before the objects, and because the nodes' clocks differ.
    pub(crate) fn seconds_since(&self, then: Timestamp) -> i64 {
        self.now.duration_since(then).as_secs().max(0)
    }

    /// Returns the Lease of the leading allocator, or `None` if no allocator holds it.
    pub(crate) fn leader_lease(&self) -> Option<LeaderLease<'_>> {
        let spec = self.lease.as_ref()?.spec.as_ref()?;
        let age_seconds = self.seconds_since(spec.renew_time.as_ref()?.0);
        let duration = i64::from(spec.lease_duration_seconds.unwrap_or(10));
        Some(LeaderLease {
            holder: spec.holder_identity.as_deref().filter(|holder| !holder.is_empty())?,
            age_seconds,
            is_valid: age_seconds <= duration + LEASE_GRACE_SECONDS,
        })
    }

    /// Whether agents are installed. If not, only the allocator runs, and another program announces the addresses.
    pub(crate) fn has_agents(&self) -> bool {
        self.allocator_env("PURELB_AGENTS") != Some("false")
    }

    /// An environment variable of the allocator, from its Deployment or one of its Pods.
    pub(crate) fn allocator_env(&self, name: &str) -> Option<&str> {
        let pod_specs = self.component_pods("allocator").filter_map(|pod| pod.spec.as_ref());
        let variables = self
            .allocator_template()
            .into_iter()
            .chain(pod_specs)
            .flat_map(|spec| &spec.containers)
            .flat_map(|container| container.env.iter().flatten());
        variables
            .filter(|variable| variable.name == name)
            .find_map(|variable| variable.value.as_deref())
    }
}

/// Returns the component that a Pod runs, such as `allocator`.
pub fn component_label(pod: &Pod) -> Option<&str> {
    let labels = pod.labels();
    let component = labels.get("component").or(labels.get("app.kubernetes.io/component"));
    component.map(String::as_str)
}

pub(crate) fn pod_node(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

pub(crate) fn filter_by_namespace<'a, K: Resource>(objects: &'a [K], namespace: &str) -> impl Iterator<Item = &'a K> {
    objects
        .iter()
        .filter(move |object| object.meta().namespace.as_deref() == Some(namespace))
}

pub(crate) fn has_name(object: &impl Resource, namespace: &str, name: &str) -> bool {
    object.meta().namespace.as_deref() == Some(namespace) && object.meta().name.as_deref() == Some(name)
}

/// Like [`parse_service_key`], but also accepts kubectl's `service/NAME` form.
pub(crate) fn parse_service_target(text: &str, namespace: &str) -> ServiceKey {
    let kinds = ["svc/", "service/", "services/"];
    let name = kinds.iter().find_map(|kind| text.strip_prefix(kind));
    parse_service_key(name.unwrap_or(text), namespace)
}

/// Parses `NAMESPACE/NAME`, or a name in `namespace`.
pub(crate) fn parse_service_key(text: &str, namespace: &str) -> ServiceKey {
    let (namespace, name) = text.split_once('/').unwrap_or((namespace, text));
    ServiceKey::new(namespace, name)
}

/// Returns a copy of the Service without the annotations that can't be checked unless the ServiceGroups are known.
/// Other load balancers' pool annotations are always removed. Bellwether's group annotation is removed only if another
/// load balancer's annotation requests a static IP.
pub(crate) fn without_group_references(service: &Service) -> Service {
    let mut service = service.clone();
    let present = service.annotations_mut();
    for key in annotations::compatible_keys(annotations::SERVICE_GROUP) {
        present.remove(key);
    }
    if annotations::compatible_keys(annotations::ADDRESSES).any(|key| present.contains_key(key)) {
        present.remove(annotations::SERVICE_GROUP);
    }
    service
}

pub(crate) fn tcp_ports(service: &Service) -> impl Iterator<Item = u16> {
    let tcp = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"));
    tcp.filter_map(|port| u16::try_from(port.port).ok())
}

/// A Lease still counts as valid this long after it has expired, which allows for the time that reading it takes.
const LEASE_GRACE_SECONDS: i64 = 5;
