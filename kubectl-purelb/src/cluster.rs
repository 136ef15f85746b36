//! Snapshot of a cluster's objects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::lbnode::Move;
use crds::parsed::ParseFault;
use crds::state::{AgentState, AllocatorState, Vip, Watch};
use crds::{LBNode, LBNodeAgent, ServiceGroup};
use decisions::allocation::history::HistoryEntry;
use decisions::placement::endpoint_slice;
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Service};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::render::join_first;

/// Default namespace of the allocator and the agents.
pub const DEFAULT_NAMESPACE: &str = "purelb";

/// Objects of the API server, read once.
#[derive(Clone, Debug)]
pub struct ClusterSnapshot {
    /// The API server's time of the read, so that a wrong local clock makes nothing look stale.
    pub now: Timestamp,
    /// Such as `v1.34.1`.
    pub kubernetes_version: Option<String>,
    /// The namespace that the programs run in.
    pub namespace: String,
    /// Whether the custom resource definitions are installed.
    pub has_crds: bool,
    /// All Services, reduced to what the programs read of them.
    pub services: Vec<Service>,
    /// EndpointSlices, reduced to the nodes with endpoints.
    pub slices: Vec<endpoint_slice::WireSlice>,
    pub api_server_ips: Vec<IpAddr>,
    /// The networks of cluster IPs, by the name of their `ServiceCIDR`.
    pub service_networks: BTreeMap<String, Vec<IpNet>>,
    pub nodes: Vec<Node>,
    /// The ServiceGroups of all namespaces.
    pub groups: Vec<ServiceGroup>,
    /// The LBNodeAgents of all namespaces.
    pub agent_configs: Vec<LBNodeAgent>,
    /// Reports of the node agents.
    pub lbnodes: Vec<LBNode>,
    /// The Pods of the programs.
    pub pods: Vec<Pod>,
    pub allocator_deployment: Option<Deployment>,
    pub agent_daemonset: Option<DaemonSet>,
    /// The Lease of the allocators' leader election.
    pub lease: Option<Lease>,
    /// The programs' events.
    pub events: Vec<Event>,
    pub history: Vec<HistoryEntry>,
    pub foreign_balancers: Vec<ForeignBalancer>,
    /// The workload in which PureLB's BGP speaker runs, if that is configured.
    pub purelb_speaker: Option<String>,
    pub kube_proxy: Option<KubeProxyConfig>,
    /// State of the programs, if it was requested.
    pub program_states: ProgramStates,
    pub failed_reads: Vec<FailedRead>,
    /// Objects with an unreadable field, such as `Service shop/web`.
    pub parse_faults: Vec<(String, ParseFault)>,
}

impl Default for ClusterSnapshot {
    fn default() -> Self {
        Self {
            now: Timestamp::UNIX_EPOCH,
            kubernetes_version: None,
            namespace: DEFAULT_NAMESPACE.to_owned(),
            has_crds: true,
            services: Vec::new(),
            slices: Vec::new(),
            api_server_ips: Vec::new(),
            service_networks: BTreeMap::new(),
            nodes: Vec::new(),
            groups: Vec::new(),
            agent_configs: Vec::new(),
            lbnodes: Vec::new(),
            pods: Vec::new(),
            allocator_deployment: None,
            agent_daemonset: None,
            lease: None,
            events: Vec::new(),
            history: Vec::new(),
            foreign_balancers: Vec::new(),
            purelb_speaker: None,
            kube_proxy: None,
            program_states: ProgramStates::default(),
            failed_reads: Vec::new(),
            parse_faults: Vec::new(),
        }
    }
}

/// Responses of the allocators and agents to `GET /state`.
#[derive(Clone, Debug, Default)]
pub struct ProgramStates {
    /// The agents, by their nodes.
    pub agents: BTreeMap<String, AgentState>,
    /// The allocators, by their Pods.
    pub allocators: BTreeMap<String, AllocatorState>,
    /// Pods whose state could not be read, by the reason.
    pub failures: BTreeMap<String, Vec<String>>,
}

impl ProgramStates {
    /// The allocator that decides.
    pub fn leader(&self) -> Option<&AllocatorState> {
        self.allocators.values().find(|allocator| allocator.leads)
    }

    /// State of an address on a node.
    pub fn vip_state(&self, node: &str, ip: IpAddr) -> Option<&Vip> {
        let ip = ip.to_string();
        self.agents.get(node)?.vips.iter().find(|vip| vip.ip == ip)
    }

    /// The state of one node's probe of another node at an address.
    pub fn probe_state(&self, prober: &str, target: &str, address: IpAddr) -> Option<&Watch> {
        let address = address.to_string();
        let mut watches = self.agents.get(prober)?.watches.iter();
        watches.find(|watch| watch.node == target && watch.address == address)
    }

    pub fn recent_moves(&self, node: &str) -> Option<&[Move]> {
        Some(&self.agents.get(node)?.moves)
    }

    pub fn failure_messages(&self) -> impl Iterator<Item = String> {
        self.failures.iter().map(|(reason, pods)| {
            let pod_names = join_first(pods, 3, ", ");
            format!("the state of {pod_names}: {reason}")
        })
    }
}

/// Another load balancer for Services.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignBalancer {
    /// Its name, such as MetalLB.
    pub name: &'static str,
    /// Object that identifies it, such as `DaemonSet metallb-system/speaker`.
    pub workload: String,
    /// Advice on keeping it away from Bellwether's Services.
    pub advice: &'static str,
    /// The load-balancer class that it is configured to serve.
    pub class: Option<String>,
}

/// Settings from kube-proxy's ConfigMap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KubeProxyConfig {
    /// `iptables`, `ipvs`, `nftables`, or empty.
    pub mode: String,
    /// Whether nodes answer ARP only for addresses of the receiving interface.
    pub strict_arp: bool,
}

/// A request to the API server that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRead {
    /// Such as `nodes`.
    pub resource: String,
    /// The API server's message.
    pub reason: String,
}

/// An agent without a report for this long counts as gone. It writes its LBNode once a minute.
pub(crate) const AGENT_TIMEOUT_SECONDS: u64 = 2 * crds::lbnode::RENEW_SECONDS + 30;

/// Each entry has a substring of a workload's name or image, the load balancer's name, and advice on keeping it away
/// from Bellwether's Services.
const KNOWN_BALANCERS: [(&str, &str, &str); 10] = [
    (
        "metallb",
        "MetalLB",
        "Start its controller and speakers with --lb-class=metallb.io/metallb, so that it handles only Services of that class, or remove it",
    ),
    ("svclb-", "K3s' servicelb", "Start K3s with --disable=servicelb"),
    ("klipper-lb", "K3s' servicelb", "Start K3s with --disable=servicelb"),
    (
        "kube-vip",
        "kube-vip",
        "Set its variable lb_class_only to \"true\", or svc_enable to \"false\"",
    ),
    ("openelb", "OpenELB", GENERIC_ADVICE),
    ("porter-manager", "OpenELB", GENERIC_ADVICE),
    ("purelb/purelb/", "PureLB", PURELB_ADVICE),
    ("purelb/purelb:", "PureLB", PURELB_ADVICE),
    ("purelb/purelb@", "PureLB", PURELB_ADVICE),
    ("cloud-provider-kind", "cloud-provider-kind", "Stop it"),
];
/// Advice that applies to any other load balancer.
const GENERIC_ADVICE: &str = "Remove it, or set defaultAnnouncer of the chart to another name than PureLB: then only Services that were created with the \
                    class purelb.io/purelb are handled here";
const PURELB_ADVICE: &str =
    "Install into its namespace, where its allocator and agents are replaced, or remove them. Its resources can stay";

/// The known load balancer that a workload belongs to, by the workload's name or by `images`, which can also be labels.
pub fn identify_balancer<'a>(
    kind: &str,
    key: &'a str,
    images: impl IntoIterator<Item = &'a str>,
) -> Option<ForeignBalancer> {
    let (_, name) = key.split_once('/').unwrap_or(("", key));
    let texts: Vec<&str> = std::iter::once(name).chain(images).collect();
    let (_, name, advice) = KNOWN_BALANCERS
        .iter()
        .find(|(pattern, ..)| texts.iter().any(|text| text.contains(pattern)))?;

    Some(ForeignBalancer {
        name,
        workload: format!("{kind} {key}"),
        advice,
        class: None,
    })
}

/// The load-balancer class that a Pod of `MetalLB` or kube-vip is configured to serve.
pub fn configured_class(pod: &PodSpec) -> Option<&str> {
    let mut classes = pod.containers.iter().filter_map(|container| {
        let args = container.command.iter().chain(&container.args).flatten();
        let mut args = args.flat_map(|arg| arg.splitn(2, '='));
        let class_flag = args.find(|arg| arg.trim_start_matches('-') == "lb-class");

        let mut variables = container.env.iter().flatten();
        let class_from_env = || {
            variables
                .find(|variable| variable.name == "lb_class_name")?
                .value
                .as_deref()
        };
        class_flag.and_then(|_| args.next()).or_else(class_from_env)
    });
    classes.find(|class| !class.is_empty())
}

impl ClusterSnapshot {
    pub fn was_read(&self, resource: &str) -> bool {
        self.failed_reads.iter().all(|failed| failed.resource != resource)
    }

    pub fn find_service(&self, namespace: &str, name: &str) -> Option<&Service> {
        let has_name = |service: &&Service| {
            service.metadata.namespace.as_deref() == Some(namespace) && service.metadata.name.as_deref() == Some(name)
        };
        self.services.iter().find(has_name)
    }

    /// An environment variable of the allocator, from its Deployment or one of its Pods.
    pub(crate) fn allocator_env(&self, name: &str) -> Option<&str> {
        let deployment_specs = self
            .allocator_deployment
            .iter()
            .filter_map(|deployment| deployment.spec.as_ref());
        let deployment_specs = deployment_specs.filter_map(|spec| spec.template.spec.as_ref());
        let pod_specs = self.pods.iter().filter(|pod| component_label(pod) == Some("allocator"));
        let pod_specs = pod_specs.filter_map(|pod| pod.spec.as_ref());
        let containers = deployment_specs.chain(pod_specs).flat_map(|spec| &spec.containers);
        let variables = containers.flat_map(|container| container.env.iter().flatten());
        let mut values = variables.filter(|variable| variable.name == name);
        values.find_map(|variable| variable.value.as_deref())
    }
}

/// The program that a Pod runs, such as `allocator`.
pub fn component_label(pod: &Pod) -> Option<&str> {
    let labels = pod.labels();
    let component = labels
        .get("component")
        .or_else(|| labels.get("app.kubernetes.io/component"));
    component.map(String::as_str)
}
