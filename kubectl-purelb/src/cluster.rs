//! Snapshot of a cluster's objects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::lbnode::Move;
use crds::parsed::ParseFault;
use crds::state::{AgentState, AllocatorState, Vip, Watch};
use crds::{LBNode, LBNodeAgent, ServiceGroup};
use decisions::allocation::history::Entry;
use decisions::placement::slice;
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Service};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::render::some;

/// Where the programs run where nothing says otherwise.
pub const NAMESPACE: &str = "purelb";

/// Objects of the API server, read once.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The API server's time of the reading, so that a clock of ours that is wrong makes nothing old.
    pub now: Timestamp,
    /// Its version, such as `v1.34.1`.
    pub version: Option<String>,
    /// The namespace that the programs run in.
    pub namespace: String,
    /// Whether the API server has our kinds.
    pub has_kinds: bool,
    /// All Services, reduced to what the programs read of them.
    pub services: Vec<Service>,
    /// EndpointSlices, reduced to the nodes with endpoints.
    pub slices: Vec<slice::WireSlice>,
    /// Addresses of the API server.
    pub api_server: Vec<IpAddr>,
    /// The networks of cluster IPs, by the name of their `ServiceCIDR`.
    pub service_networks: BTreeMap<String, Vec<IpNet>>,
    /// The Nodes.
    pub nodes: Vec<Node>,
    /// The ServiceGroups of all namespaces.
    pub groups: Vec<ServiceGroup>,
    /// The LBNodeAgents of all namespaces.
    pub agents: Vec<LBNodeAgent>,
    /// Reports of the node agents.
    pub lbnodes: Vec<LBNode>,
    /// The Pods of the programs.
    pub pods: Vec<Pod>,
    /// The allocator's Deployment.
    pub allocator: Option<Deployment>,
    /// The agents' DaemonSet.
    pub lbnodeagent: Option<DaemonSet>,
    /// Which of the allocators decides.
    pub lease: Option<Lease>,
    /// The programs' events.
    pub events: Vec<Event>,
    /// Address history.
    pub history: Vec<Entry>,
    /// Other load balancers that were found.
    pub others: Vec<Other>,
    /// The workload in which PureLB's BGP speaker runs, if that is configured.
    pub speaker: Option<String>,
    /// How kube-proxy works, as its configuration says.
    pub proxy: Option<Proxy>,
    /// State of the programs, if it was requested.
    pub programs: Programs,
    /// Queries that failed.
    pub unasked: Vec<Unasked>,
    /// Objects with an unreadable field, such as `Service shop/web`.
    pub unreadable: Vec<(String, ParseFault)>,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            now: Timestamp::UNIX_EPOCH,
            version: None,
            namespace: NAMESPACE.to_owned(),
            has_kinds: true,
            services: Vec::new(),
            slices: Vec::new(),
            api_server: Vec::new(),
            service_networks: BTreeMap::new(),
            nodes: Vec::new(),
            groups: Vec::new(),
            agents: Vec::new(),
            lbnodes: Vec::new(),
            pods: Vec::new(),
            allocator: None,
            lbnodeagent: None,
            lease: None,
            events: Vec::new(),
            history: Vec::new(),
            others: Vec::new(),
            speaker: None,
            proxy: None,
            programs: Programs::default(),
            unasked: Vec::new(),
            unreadable: Vec::new(),
        }
    }
}

/// State of the programs.
#[derive(Clone, Debug, Default)]
pub struct Programs {
    /// The agents, by their nodes.
    pub agents: BTreeMap<String, AgentState>,
    /// The allocators, by their Pods.
    pub allocators: BTreeMap<String, AllocatorState>,
    /// Why some did not say anything, each with the Pods.
    pub silent: BTreeMap<String, Vec<String>>,
}

impl Programs {
    /// The allocator that decides.
    pub fn leader(&self) -> Option<&AllocatorState> {
        self.allocators.values().find(|allocator| allocator.leads)
    }

    /// State of an address on a node.
    pub fn vip(&self, node: &str, ip: IpAddr) -> Option<&Vip> {
        let ip = ip.to_string();
        self.agents.get(node)?.vips.iter().find(|vip| vip.ip == ip)
    }

    /// How a node watches another one at an address.
    pub fn watch(&self, by: &str, of: &str, at: IpAddr) -> Option<&Watch> {
        let at = at.to_string();
        let mut watches = self.agents.get(by)?.watches.iter();
        watches.find(|watch| watch.node == of && watch.address == at)
    }

    /// The last moves to a node.
    pub fn moves(&self, node: &str) -> Option<&[Move]> {
        Some(&self.agents.get(node)?.moves)
    }

    /// Failed queries, as sentences.
    pub fn not_asked(&self) -> impl Iterator<Item = String> {
        self.silent.iter().map(|(why, pods)| {
            let who = some(pods, 3, ", ");
            format!("the state of {who}: {why}")
        })
    }
}

/// Another load balancer for Services.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Other {
    /// Its name, such as MetalLB.
    pub name: &'static str,
    /// Object that identifies it, such as `DaemonSet metallb-system/speaker`.
    pub by: String,
    /// Advice on keeping it away from Bellwether's Services.
    pub advice: &'static str,
    /// The load-balancer class that it was told to serve.
    pub class: Option<String>,
}

/// How kube-proxy works.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxy {
    /// `iptables`, `ipvs`, `nftables`, or nothing.
    pub mode: String,
    /// Whether nodes answer ARP only for addresses of the interface that is asked.
    pub strict_arp: bool,
}

/// Something that could not be asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unasked {
    /// Subject of the query, such as `nodes`.
    pub what: String,
    /// Why, in the API server's words.
    pub why: String,
}

/// How long an agent may be silent before it is taken for gone: it writes its LBNode once a minute.
pub(crate) const SILENT_SECONDS: u64 = 2 * crds::lbnode::RENEW_SECONDS + 30;

/// The load balancers that are recognised: what a workload's name or image contains, the load balancer's name, and what keeps
/// it from Services of ours.
const KNOWN: [(&str, &str, &str); 10] = [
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
    ("openelb", "OpenELB", ELSE),
    ("porter-manager", "OpenELB", ELSE),
    ("purelb/purelb/", "PureLB", PURELB),
    ("purelb/purelb:", "PureLB", PURELB),
    ("purelb/purelb@", "PureLB", PURELB),
    ("cloud-provider-kind", "cloud-provider-kind", "Stop it"),
];
/// Advice that applies to any other load balancer.
const ELSE: &str = "Remove it, or set defaultAnnouncer of the chart to another name than PureLB: then only Services that were created with the \
                    class purelb.io/purelb are handled here";
const PURELB: &str =
    "Install into its namespace, where its allocator and agents are replaced, or remove them. Its resources can stay";

/// The load balancer that a workload belongs to, if it is one that is known. `labels` and images count as well as its name.
pub fn recognise<'a>(kind: &str, key: &'a str, images: impl IntoIterator<Item = &'a str>) -> Option<Other> {
    let (_, name) = key.split_once('/').unwrap_or(("", key));
    let texts: Vec<&str> = std::iter::once(name).chain(images).collect();
    let (_, name, advice) = KNOWN
        .iter()
        .find(|(part, ..)| texts.iter().any(|text| text.contains(part)))?;
    Some(Other {
        name,
        by: format!("{kind} {key}"),
        advice,
        class: None,
    })
}

/// The load-balancer class that `MetalLB` or kube-vip is told to serve in a Pod.
pub fn class_served(pod: &PodSpec) -> Option<&str> {
    let mut classes = pod.containers.iter().filter_map(|container| {
        let words = container.command.iter().chain(&container.args).flatten();
        let mut words = words.flat_map(|word| word.splitn(2, '='));
        let of_flag = words.find(|word| word.trim_start_matches('-') == "lb-class");
        let mut variables = container.env.iter().flatten();
        let of_variable = || {
            variables
                .find(|variable| variable.name == "lb_class_name")?
                .value
                .as_deref()
        };
        of_flag.and_then(|_| words.next()).or_else(of_variable)
    });
    classes.find(|class| !class.is_empty())
}

impl Cluster {
    /// Whether something could be asked.
    pub fn asked(&self, what: &str) -> bool {
        self.unasked.iter().all(|unasked| unasked.what != what)
    }

    /// The Services of an object's name in a namespace.
    pub fn service(&self, namespace: &str, name: &str) -> Option<&Service> {
        let is_it = |service: &&Service| {
            service.metadata.namespace.as_deref() == Some(namespace) && service.metadata.name.as_deref() == Some(name)
        };
        self.services.iter().find(is_it)
    }

    /// The value of an environment variable of the allocator, as its Deployment or one of its Pods says.
    pub(crate) fn allocator_env(&self, name: &str) -> Option<&str> {
        let of_deployment = self.allocator.iter().filter_map(|deployment| deployment.spec.as_ref());
        let of_deployment = of_deployment.filter_map(|spec| spec.template.spec.as_ref());
        let of_pods = self.pods.iter().filter(|pod| component(pod) == Some("allocator"));
        let of_pods = of_pods.filter_map(|pod| pod.spec.as_ref());
        let containers = of_deployment.chain(of_pods).flat_map(|spec| &spec.containers);
        let variables = containers.flat_map(|container| container.env.iter().flatten());
        let mut values = variables.filter(|variable| variable.name == name);
        values.find_map(|variable| variable.value.as_deref())
    }
}

/// Which of the programs a Pod is of.
pub fn component(pod: &Pod) -> Option<&str> {
    let labels = pod.labels();
    let component = labels
        .get("component")
        .or_else(|| labels.get("app.kubernetes.io/component"));
    component.map(String::as_str)
}
