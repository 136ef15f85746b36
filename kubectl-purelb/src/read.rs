//! Reads a cluster from its API server. Nothing is decided here, and nothing is written but the label of a node that is drained.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use crds::event::line;
use crds::parsed::ParseFault;
use crds::{LBNode, LBNodeAgent, Parsed, ServiceGroup, Slim};
use decisions::allocation::history::{self, Entry};
use decisions::allocation::in_use::{of_network, of_slice};
use decisions::placement::api_cache::SLICES;
use decisions::placement::slice;
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, PodTemplateSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, PartialObjectMeta, Patch, PatchParams};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cluster::{Cluster, NAMESPACE, Other, Proxy, Unasked, class_served, recognise};
use crate::{import, programs};

/// Objects in a page of a listing.
const PAGE: u32 = 500;

/// Time beyond the timeout after which the query of a cluster is abandoned.
const LEEWAY: Duration = Duration::from_secs(1);

/// Optional data that a verb needs.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is read or not")]
pub struct Wanted {
    /// The programs' events.
    pub events: bool,
    /// Address history.
    pub history: bool,
    /// Other load balancers, and kube-proxy.
    pub others: bool,
    /// State of the programs.
    pub programs: bool,
}

/// A connection to the API server of a context, and the context's namespace.
///
/// # Errors
/// When there is no kubeconfig that reads, or it has no such context.
pub async fn connect(kubeconfig: Option<&Path>, context: Option<&str>) -> Result<(Client, String)> {
    let options = KubeConfigOptions {
        context: context.map(ToOwned::to_owned),
        ..KubeConfigOptions::default()
    };
    let config = match kubeconfig {
        Some(path) => {
            let file = Kubeconfig::read_from(path).with_context(|| format!("reading {}", path.display()))?;
            Config::from_custom_kubeconfig(file, &options).await
        }
        None => Config::from_kubeconfig(&options).await,
    };
    let config = match config {
        Ok(config) => config,
        // In a Pod there is none, and none is needed.
        Err(_) if context.is_none() && kubeconfig.is_none() && Config::incluster().is_ok() => Config::incluster()?,
        Err(error) => return Err(error).context("no cluster: set KUBECONFIG, --kubeconfig or --context"),
    };
    let namespace = config.default_namespace.clone();
    Ok((Client::try_from(config)?, namespace))
}

/// Name of a cluster: its context, if it has one.
pub fn context(kubeconfig: Option<&Path>, context: Option<&str>) -> String {
    let file = kubeconfig.map_or_else(Kubeconfig::read, Kubeconfig::read_from).ok();
    let current = file.and_then(|file| file.current_context);
    let named = context.map(ToOwned::to_owned).or(current);
    named.unwrap_or_else(|| "cluster".to_owned())
}

/// Every cluster of a kubeconfig by the context that leads to it, all read at once, each for so long at most.
///
/// # Errors
/// When there is no kubeconfig that reads, or it has no context.
pub async fn everywhere(
    kubeconfig: Option<&Path>,
    install: Option<&str>,
    patience: Duration,
) -> Result<Vec<(String, Result<Cluster>)>> {
    let file = match kubeconfig {
        Some(path) => Kubeconfig::read_from(path).with_context(|| format!("reading {}", path.display()))?,
        None => Kubeconfig::read().context("no cluster: set KUBECONFIG or --kubeconfig")?,
    };
    let contexts = contexts(&file);
    ensure!(!contexts.is_empty(), "the kubeconfig has no context");
    let late = move || anyhow!("it did not answer within {} s", patience.as_secs());
    let (found, mut all) = mpsc::unbounded_channel();
    for (place, context) in contexts.iter().cloned().enumerate() {
        let (kubeconfig, install) = (kubeconfig.map(Path::to_path_buf), install.map(ToOwned::to_owned));
        let found = found.clone();
        // A thread for each, since a program that a kubeconfig names for credentials blocks the one that runs it.
        std::thread::Builder::new().spawn(move || {
            let one = async {
                let (client, _) = connect(kubeconfig.as_deref(), Some(&context)).await?;
                let wanted = Wanted {
                    others: true,
                    ..Wanted::default()
                };
                Box::pin(read(&client, install.as_deref(), wanted)).await
            };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let read = match runtime {
                Ok(runtime) => runtime.block_on(async { timeout(patience, one).await.unwrap_or_else(|_| Err(late())) }),
                Err(error) => Err(error.into()),
            };
            let _ = found.send((place, read));
        })?;
    }
    drop(found);
    let mut read: BTreeMap<usize, Result<Cluster>> = BTreeMap::new();
    let deadline = Instant::now() + patience + LEEWAY;
    while let Ok(Some((place, cluster))) = timeout_at(deadline, all.recv()).await {
        read.insert(place, cluster);
    }
    let clusters = contexts.into_iter().enumerate();
    let clusters = clusters.map(|(place, context)| (context, read.remove(&place).unwrap_or_else(|| Err(late()))));
    Ok(clusters.collect())
}

/// A context for each cluster of a kubeconfig: the current one where it leads there, else the first.
fn contexts(file: &Kubeconfig) -> Vec<String> {
    let mut chosen: Vec<(&str, &str)> = Vec::new();
    for named in &file.contexts {
        let Some(cluster) = named.context.as_ref().map(|context| context.cluster.as_str()) else {
            continue;
        };
        match chosen.iter_mut().find(|(known, _)| *known == cluster) {
            Some((_, context)) if file.current_context.as_ref() == Some(&named.name) => *context = &named.name,
            Some(_) => {}
            None => chosen.push((cluster, &named.name)),
        }
    }
    chosen.into_iter().map(|(_, context)| context.to_owned()).collect()
}

/// Reads a cluster. `install` is the namespace that the programs run in, where it is said.
///
/// # Errors
/// When the API server does not answer, or Services or ServiceGroups may not be read.
pub async fn read(client: &Client, install: Option<&str>, wanted: Wanted) -> Result<Cluster> {
    let mut cluster = Cluster {
        now: now(client).await.context("the API server does not answer")?,
        ..Cluster::default()
    };
    let all = ListParams::default();
    let slices = ListParams::default().labels(SLICES);
    let ours = ListParams::default().labels("app=purelb");
    let kubernetes = ListParams::default().fields("metadata.name=kubernetes");
    // All at once: what takes longest is how long it takes.
    let bindings: Api<ClusterRoleBinding> = Api::all(client.clone());
    let (objects, workloads, events, others, networks, kubernetes, version, binding) = tokio::join!(
        async {
            tokio::join!(
                list_parsed::<Slim>(Api::all(client.clone()), &all),
                list_parsed::<ServiceGroup>(Api::all(client.clone()), &all),
                list_parsed::<LBNodeAgent>(Api::all(client.clone()), &all),
                list_parsed::<LBNode>(Api::all(client.clone()), &all),
                list_parsed::<Node>(Api::all(client.clone()), &all),
                list_parsed::<slice::WireSlice>(Api::all(client.clone()), &slices),
            )
        },
        async {
            tokio::join!(
                list::<Deployment>(Api::all(client.clone()), &ours),
                list::<DaemonSet>(Api::all(client.clone()), &ours),
                list::<Pod>(Api::all(client.clone()), &ours),
            )
        },
        maybe(wanted.events, || events(client)),
        maybe(wanted.others, || others(client)),
        networks(client),
        list::<EndpointSlice>(Api::namespaced(client.clone(), "default"), &kubernetes),
        client.apiserver_version(),
        bindings.get_opt(BINDING),
    );
    let (services, groups, agents, lbnodes, nodes, slices) = objects;
    let unreadable = &mut cluster.unreadable;
    let (services, groups) = (readable(services, unreadable), readable(groups, unreadable));
    let (agents, lbnodes) = (readable(agents, unreadable), readable(lbnodes, unreadable));
    let (nodes, slices) = (readable(nodes, unreadable), readable(slices, unreadable));
    cluster.version = version.ok().map(|version| version.git_version);
    let services = services.context("Services cannot be read")?;
    cluster.services = services.into_iter().map(|Slim(service)| service).collect();
    cluster.groups = match groups {
        Err(kube::Error::Api(status)) if status.code == 404 => {
            cluster.has_kinds = false;
            Vec::new()
        }
        groups => groups.context("ServiceGroups cannot be read")?,
    };
    if cluster.has_kinds {
        cluster.agents = asked(&mut cluster.unasked, "lbnodeagents", agents);
        cluster.lbnodes = asked(&mut cluster.unasked, "lbnodes", lbnodes);
    }
    cluster.nodes = asked(&mut cluster.unasked, "nodes", nodes);
    cluster.slices = asked(&mut cluster.unasked, "endpointslices", slices);
    let kubernetes = kubernetes.unwrap_or_default();
    cluster.api_server = kubernetes.iter().flat_map(of_slice).collect();
    cluster.service_networks = networks;

    let (deployments, sets, pods) = workloads;
    let deployments = asked(&mut cluster.unasked, "deployments", deployments);
    let sets = asked(&mut cluster.unasked, "daemonsets", sets);
    let is_allocator = |deployment: &&Deployment| label_of(*deployment, "component") == Some("allocator");
    let allocators = deployments.iter().filter(is_allocator);
    cluster.namespace = namespace(install, binding, &cluster, allocators)?;
    let is_here = |namespace: Option<String>| namespace.as_deref() == Some(cluster.namespace.as_str());
    cluster.allocator = deployments
        .into_iter()
        .find(|deployment| is_allocator(&deployment) && is_here(deployment.namespace()));
    let is_agents = |set: &DaemonSet| label_of(set, "component") == Some("lbnodeagent");
    cluster.lbnodeagent = sets.into_iter().find(|set| is_agents(set) && is_here(set.namespace()));
    cluster
        .lbnodes
        .retain(|lbnode| lbnode.namespace().as_deref() == Some(cluster.namespace.as_str()));
    let pods = asked(&mut cluster.unasked, "pods", pods);
    let namespace = cluster.namespace.clone();
    cluster.pods = pods
        .into_iter()
        .filter(|pod| pod.namespace().as_deref() == Some(&namespace))
        .collect();
    read_allocator_state(client, &mut cluster, wanted.history).await;
    match events {
        Some(Ok(events)) => cluster.events = events,
        Some(Err(error)) => cluster.unasked.push(unasked("events", &error)),
        None => {}
    }
    if let Some(others) = others {
        others.into_cluster(&mut cluster);
    }
    if wanted.programs {
        cluster.programs = programs::ask(client, &cluster.pods).await;
    }
    Ok(cluster)
}

/// Reads the allocator's Lease, and its address history if that is wanted.
async fn read_allocator_state(client: &Client, cluster: &mut Cluster, wants_history: bool) {
    let lease: Api<Parsed<Lease>> = Api::namespaced(client.clone(), &cluster.namespace);
    match lease.get_opt(crds::LEASE).await {
        Ok(lease) => cluster.lease = lease.map(|lease| lease.object),
        Err(error) => cluster.unasked.push(unasked("leases", &error)),
    }
    if wants_history {
        match history(client, &cluster.namespace).await {
            Ok(entries) => cluster.history = entries,
            Err(error) => cluster.unasked.push(unasked("history", &error)),
        }
    }
}

/// Does it where it is wanted.
async fn maybe<F: Future>(is_wanted: bool, what: impl FnOnce() -> F) -> Option<F::Output> {
    if is_wanted { Some(what().await) } else { None }
}

fn label_of<'a>(object: &'a impl ResourceExt, key: &str) -> Option<&'a str> {
    object.labels().get(key).map(String::as_str)
}

/// Puts a label without a value on a Node, or takes it off.
///
/// # Errors
/// What the API server answered.
pub async fn label(client: &Client, node: &str, key: &str, is_set: bool) -> Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    let value = is_set.then_some("");
    let patch = Patch::Merge(serde_json::json!({"metadata": {"labels": {key: value}}}));
    let signed = PatchParams {
        field_manager: Some("kubectl-purelb".to_owned()),
        ..PatchParams::default()
    };
    let patched = nodes.patch_metadata(node, &signed, &patch).await;
    patched.with_context(|| format!("the label {key} of Node {node}"))?;
    Ok(())
}

/// The API server's clock.
async fn now(client: &Client) -> Result<Timestamp> {
    let request = http::Request::get("/version").body(Body::empty())?;
    let response = client.send(request).await?;
    let date = response.headers().get("date").and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| rfc2822::parse(date).ok());
    Ok(date.map_or_else(Timestamp::now, |date| date.timestamp()))
}

/// The `ClusterRoleBinding` of the allocator. It says where the programs run, and only administrators can write it: anybody may write an
/// LBNode or a Deployment into a namespace of their own.
const BINDING: &str = "purelb:allocator";

/// The namespace of the account that a binding is for.
fn bound(binding: &ClusterRoleBinding) -> Option<String> {
    let mut subjects = binding.subjects.iter().flatten();
    subjects.find_map(|subject| subject.namespace.clone())
}

/// The namespace of the programs: the one that was given, that of the binding, or by what else there is if the user may not read that.
fn namespace<'a>(
    install: Option<&str>,
    binding: kube::Result<Option<ClusterRoleBinding>>,
    cluster: &Cluster,
    allocators: impl Iterator<Item = &'a Deployment>,
) -> Result<String> {
    if let Some(namespace) = install {
        return Ok(namespace.to_owned());
    }
    let Ok(binding) = binding else {
        let agents = cluster.lbnodes.iter().filter_map(ResourceExt::namespace);
        return only(allocators.filter_map(ResourceExt::namespace).chain(agents).collect());
    };
    Ok(binding.as_ref().and_then(bound).unwrap_or_else(|| NAMESPACE.to_owned()))
}

/// The namespace of the programs for a user who may not read the binding: the usual one, or the only one that may be it.
fn only(namespaces: BTreeSet<String>) -> Result<String> {
    if namespaces.is_empty() || namespaces.contains(NAMESPACE) {
        return Ok(NAMESPACE.to_owned());
    }
    let all: Vec<String> = namespaces.into_iter().collect();
    match all.as_slice() {
        [one] => Ok(one.clone()),
        several => bail!(
            "the programs may run in namespace {}: choose one with --install-namespace, or ask for the right to get the ClusterRoleBinding \
             {BINDING}",
            several.join(" or ")
        ),
    }
}

/// All objects of a kind that fit, without their unreadable fields.
pub(crate) async fn list<K>(api: Api<Parsed<K>>, params: &ListParams) -> kube::Result<Vec<K>>
where
    K: Clone + DeserializeOwned + Debug,
{
    let all = list_parsed(api, params).await?;
    Ok(all.into_iter().map(|parsed| parsed.object).collect())
}

/// The readable parts of a listing. Adds the objects with other parts to `unreadable`.
fn readable<K: Resource<DynamicType = ()>>(
    listed: kube::Result<Vec<Parsed<K>>>,
    unreadable: &mut Vec<(String, ParseFault)>,
) -> kube::Result<Vec<K>> {
    let objects = listed?.into_iter().map(|Parsed { object, fault }| {
        let title = || format!("{} {}", K::kind(&()), key(&object).trim_start_matches('/'));
        unreadable.extend(fault.map(|fault| (title(), fault)));
        object
    });
    Ok(objects.collect())
}

/// All objects of a kind that fit, each parsed by itself.
async fn list_parsed<K>(api: Api<Parsed<K>>, params: &ListParams) -> kube::Result<Vec<Parsed<K>>>
where
    K: Clone + DeserializeOwned + Debug,
{
    let mut objects = Vec::new();
    let mut params = params.clone().limit(PAGE);
    loop {
        let page = api.list(&params).await?;
        objects.extend(page.items);
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => params = params.continue_token(&token),
            None => return Ok(objects),
        }
    }
}

fn asked<T>(unasked_: &mut Vec<Unasked>, what: &str, objects: kube::Result<Vec<T>>) -> Vec<T> {
    objects.unwrap_or_else(|error| {
        unasked_.push(unasked(what, &error));
        Vec::new()
    })
}

fn unasked(what: &str, error: &kube::Error) -> Unasked {
    let why = match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    };
    Unasked {
        what: what.to_owned(),
        why: line(&why).into_owned(),
    }
}

/// The networks of cluster IPs by the names of their objects.
async fn networks(client: &Client) -> BTreeMap<String, Vec<IpNet>> {
    let found = newest(client, "networking.k8s.io", &["v1", "v1beta1"], "ServiceCIDR", "").await;
    let objects = found.map(|(_, objects)| objects).unwrap_or_default();
    let networks = objects.iter().map(|object| (object.name_any(), of_network(object)));
    networks.collect()
}

async fn events(client: &Client) -> kube::Result<Vec<Event>> {
    let by = |controller: &str| ListParams::default().fields(&format!("reportingController={controller}"));
    let (allocator, agents) = (by(crds::event::ALLOCATOR), by(crds::event::LBNODEAGENT));
    let (mut events, more) = tokio::try_join!(
        list::<Event>(Api::all(client.clone()), &allocator),
        list::<Event>(Api::all(client.clone()), &agents),
    )?;
    events.extend(more);
    Ok(events)
}

/// Reads the address history.
async fn history(client: &Client, namespace: &str) -> kube::Result<Vec<Entry>> {
    let mut reading = tokio::task::JoinSet::new();
    for name in history::names() {
        let api: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
        reading.spawn(async move { api.get_opt(&name).await });
    }
    let mut entries = Vec::new();
    for object in reading.join_all().await {
        let data = object?.and_then(|object| object.data).unwrap_or_default();
        entries.extend(
            data.get(history::ENTRIES)
                .into_iter()
                .flat_map(|text| history::entries(text)),
        );
    }
    Ok(entries)
}

/// Objects of other load balancers, and of kube-proxy.
struct Others {
    workloads: [kube::Result<Vec<Other>>; 3],
    cilium: Option<Other>,
    config: kube::Result<Option<ConfigMap>>,
    /// Workloads with the names that PureLB's have, each with its images: they have the names of ours, too.
    named_alike: Vec<(String, Vec<String>)>,
    has_bgp_configuration: bool,
}

async fn others(client: &Client) -> Others {
    let all = ListParams::default();
    let configs: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
    let allocators = ListParams::default().fields("metadata.name=allocator");
    let agents = ListParams::default().fields("metadata.name=lbnodeagent");
    let (deployments, sets, pods, config, cilium, allocators, agents, has_bgp_configuration) = tokio::join!(
        list::<PartialObjectMeta<Deployment>>(Api::all(client.clone()), &all),
        list::<PartialObjectMeta<DaemonSet>>(Api::all(client.clone()), &all),
        list::<PartialObjectMeta<Pod>>(Api::namespaced(client.clone(), "kube-system"), &all),
        configs.get_opt("kube-proxy"),
        cilium(client),
        list::<Deployment>(Api::all(client.clone()), &allocators),
        list::<DaemonSet>(Api::all(client.clone()), &agents),
        has_bgp_configuration(client),
    );
    let allocators = allocators.unwrap_or_default().into_iter().map(|deployment| {
        let template = deployment.spec.as_ref().map(|spec| &spec.template);
        (format!("Deployment {}", key(&deployment)), images(template))
    });
    let agents = agents.unwrap_or_default().into_iter().map(|set| {
        let template = set.spec.as_ref().map(|spec| &spec.template);
        (format!("DaemonSet {}", key(&set)), images(template))
    });
    let mut workloads = [
        named("Deployment", deployments),
        named("DaemonSet", sets),
        named("Pod", pods),
    ];
    for other in workloads.iter_mut().flatten().flatten() {
        if ["MetalLB", "kube-vip"].contains(&other.name) {
            other.class = class(client, &other.by).await;
        }
    }
    Others {
        named_alike: allocators.chain(agents).collect(),
        has_bgp_configuration,
        workloads,
        cilium,
        config,
    }
}

/// The load-balancer class that a workload, such as `DaemonSet metallb-system/speaker`, is told to serve.
async fn class(client: &Client, workload: &str) -> Option<String> {
    let (kind, key) = workload.split_once(' ')?;
    let (namespace, name) = key.split_once('/')?;
    let template = match kind {
        "Deployment" => {
            let api: Api<Parsed<Deployment>> = Api::namespaced(client.clone(), namespace);
            api.get(name).await.ok()?.object.spec?.template
        }
        "DaemonSet" => {
            let api: Api<Parsed<DaemonSet>> = Api::namespaced(client.clone(), namespace);
            api.get(name).await.ok()?.object.spec?.template
        }
        _ => return None,
    };
    class_served(&template.spec?).map(ToOwned::to_owned)
}

/// In the image of PureLB's BGP speaker.
const SPEAKER: &str = "purelb/k8gobgp";

fn key(object: &impl ResourceExt) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

fn images(template: Option<&PodTemplateSpec>) -> Vec<String> {
    let containers = template.and_then(|template| template.spec.as_ref()).into_iter();
    let containers = containers.flat_map(|spec| &spec.containers);
    containers.filter_map(|container| container.image.clone()).collect()
}

/// Whether PureLB's BGP speaker is told something.
async fn has_bgp_configuration(client: &Client) -> bool {
    let found = newest(client, "bgp.purelb.io", &["v1"], "BGPConfiguration", "").await;
    found.is_ok_and(|(_, objects)| !objects.is_empty())
}

impl Others {
    fn into_cluster(self, cluster: &mut Cluster) {
        let mut found: Vec<Other> = Vec::new();
        for workloads in self.workloads {
            match workloads {
                Ok(others) => found.extend(others),
                Err(error) if cluster.asked("workloads") => cluster.unasked.push(unasked("workloads", &error)),
                Err(_) => {}
            }
        }
        for (workload, images) in &self.named_alike {
            let (kind, key) = workload.split_once(' ').unwrap_or_default();
            found.extend(recognise(kind, key, images.iter().map(String::as_str)));
            if self.has_bgp_configuration && images.iter().any(|image| image.contains(SPEAKER)) {
                cluster.speaker = Some(workload.clone());
            }
        }
        found.extend(self.cilium);
        // Pods of a workload that was recognised say nothing new.
        let has_workload = |name: &str| {
            found
                .iter()
                .any(|other| other.name == name && !other.by.starts_with("Pod "))
        };
        let mut others: Vec<Other> = found
            .iter()
            .filter(|other| !other.by.starts_with("Pod ") || !has_workload(other.name))
            .cloned()
            .collect();
        others.sort();
        others.dedup();
        cluster.others = others;
        match self.config {
            Ok(config) => cluster.proxy = config.as_ref().and_then(proxy),
            Err(error) => cluster.unasked.push(unasked("kube-proxy's ConfigMap", &error)),
        }
    }
}

/// Input of `import`.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// Objects of other load balancers, Services, Nodes and objects of ours.
    pub objects: Vec<Value>,
    /// The namespace that the programs run in, or would.
    pub namespace: String,
    /// Queries that failed.
    pub unasked: Vec<Unasked>,
}

/// Kinds of an API group, its versions from the newest on, and a field that selects objects.
type Kinds = (&'static str, &'static [&'static str], &'static [&'static str], String);

/// The kinds that are read for `import`, besides the custom resources of other load balancers.
const KINDS: [(&str, &[&str], &[&str], &str); 5] = [
    ("", &["v1"], &["Service", "Node"], ""),
    ("rbac.authorization.k8s.io", &["v1"], &["ClusterRoleBinding"], ""),
    ("apps", &["v1"], &["DaemonSet"], ""),
    ("purelb.io", &["v2"], &["ServiceGroup", "LBNodeAgent", "LBNode"], ""),
    ("", &["v1"], &["Pod"], "metadata.namespace=kube-system"),
];

/// Reads what `import` translates, all kinds at once.
///
/// # Errors
/// When the API server does not answer, or Services may not be read.
pub(crate) async fn others_objects(client: &Client) -> Result<Objects> {
    now(client).await.context("the API server does not answer")?;
    let mut read = Objects::default();
    let kinds = KINDS.map(|(group, versions, kinds, selector)| (group, versions, kinds, selector.to_owned()));
    let custom = import::CUSTOM_KINDS.map(|custom| (custom.group, custom.versions, custom.kinds, String::new()));
    read.take_in(client, kinds.into_iter().chain(custom).collect()).await?;

    // kube-vip's cloud provider runs in the namespace of its binding, and can name another one for its ConfigMap.
    for (group, kinds) in [("apps", &["Deployment", "StatefulSet"][..]), ("", &["ConfigMap"])] {
        let of_home = |home| (group, &["v1"][..], kinds, format!("metadata.namespace={home}"));
        let homes = import::homes(&read.objects).into_iter();
        read.take_in(client, homes.map(of_home).collect()).await?;
    }

    let is_binding = |object: &&Value| {
        object.get("kind").and_then(Value::as_str) == Some("ClusterRoleBinding")
            && object.pointer("/metadata/name").and_then(Value::as_str) == Some(BINDING)
    };
    let binding = read.objects.iter().find(is_binding);
    let binding = binding.and_then(|binding| serde_json::from_value(binding.clone()).ok());
    read.namespace = binding.as_ref().and_then(bound).unwrap_or_else(|| NAMESPACE.to_owned());
    Ok(read)
}

impl Objects {
    /// Reads kinds, all at once.
    async fn take_in(&mut self, client: &Client, kinds: Vec<Kinds>) -> Result<()> {
        let mut reading = Vec::new();
        for (group, versions, kinds, selector) in kinds {
            for kind in kinds {
                let (client, selector) = (client.clone(), selector.clone());
                let objects = async move { newest(&client, group, versions, kind, &selector).await };
                reading.push((*kind, tokio::spawn(objects)));
            }
        }
        for (kind, objects) in reading {
            match objects.await? {
                Ok((version, objects)) => {
                    let objects = objects.into_iter();
                    self.objects.extend(objects.map(|object| whole(object, &version, kind)));
                }
                Err(error) if kind == "Service" => return Err(error).context("Services cannot be read"),
                Err(error) => self.unasked.push(unasked(kind, &error)),
            }
        }
        Ok(())
    }
}

/// The objects of a kind in the newest version that is served, and that version; none if the API server does not know the kind.
async fn newest(
    client: &Client,
    group: &str,
    versions: &[&str],
    kind: &str,
    selector: &str,
) -> kube::Result<(String, Vec<DynamicObject>)> {
    let params = if selector.is_empty() {
        ListParams::default()
    } else {
        ListParams::default().fields(selector)
    };
    for version in versions {
        let kind = GroupVersionKind::gvk(group, version, kind);
        let resource = match kind.kind.as_str() {
            "BGPConfiguration" => ApiResource::from_gvk_with_plural(&kind, "configs"),
            _ => ApiResource::from_gvk(&kind),
        };
        match list(Api::all_with(client.clone(), &resource), &params).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            found => return found.map(|found| (kind.api_version(), found)),
        }
    }
    Ok((String::new(), Vec::new()))
}

/// An object of a list, which does not say what it is.
fn whole(object: DynamicObject, api_version: &str, kind: &str) -> Value {
    let mut value = serde_json::to_value(object).unwrap_or_default();
    if let Some(fields) = value.as_object_mut() {
        fields.insert("apiVersion".to_owned(), api_version.into());
        fields.insert("kind".to_owned(), kind.into());
    }
    value
}

/// The load balancers among workloads of a kind.
fn named<K: Clone>(kind: &str, listed: kube::Result<Vec<PartialObjectMeta<K>>>) -> kube::Result<Vec<Other>> {
    let found = listed?.into_iter().filter_map(|object| {
        let labels = object.metadata.labels.unwrap_or_default();
        let labels = ["app", "app.kubernetes.io/name"]
            .into_iter()
            .filter_map(|label| labels.get(label).map(String::as_str));
        let key = format!(
            "{}/{}",
            object.metadata.namespace.unwrap_or_default(),
            object.metadata.name.unwrap_or_default()
        );
        recognise(kind, &key, labels)
    });
    Ok(found.collect())
}

/// Cilium, where it gives out addresses.
async fn cilium(client: &Client) -> Option<Other> {
    let kind = "CiliumLoadBalancerIPPool";
    let (_, pools) = newest(client, "cilium.io", &["v2", "v2alpha1"], kind, "").await.ok()?;
    Some(Other {
        name: "Cilium LB-IPAM",
        by: format!("{kind} {}", pools.first()?.name_any()),
        advice: "set defaultLBServiceIPAM: none, or take the pool out",
        class: None,
    })
}

/// How kube-proxy works, as its configuration says.
fn proxy(config: &ConfigMap) -> Option<Proxy> {
    let text = config.data.as_ref()?.get("config.conf")?;
    let value: Value = serde_saphyr::from_str(text).ok()?;
    Some(Proxy {
        mode: value
            .pointer("/mode")
            .and_then(|mode| mode.as_str())
            .unwrap_or_default()
            .to_owned(),
        strict_arp: value
            .pointer("/ipvs/strictARP")
            .and_then(Value::as_bool)
            .unwrap_or(false),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_programs_run_where_an_administrator_bound_their_role() {
        let binding = serde_json::json!({
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": BINDING},
            "subjects": [{"kind": "ServiceAccount", "name": "allocator", "namespace": "lb"}],
        });
        assert_eq!(bound(&serde_json::from_value(binding).unwrap()), Some("lb".to_owned()));
        // Without the right to read it, use objects that any user can write. If these are ambiguous, the user must choose.
        let of = |namespaces: &[&str]| only(namespaces.iter().map(ToString::to_string).collect()).ok();
        assert_eq!(of(&[]).as_deref(), Some("purelb"));
        assert_eq!(of(&["lb"]).as_deref(), Some("lb"));
        assert_eq!(of(&["aaa", "purelb", "zzz"]).as_deref(), Some("purelb"));
        assert_eq!(of(&["aaa", "lb"]), None);
    }
}
