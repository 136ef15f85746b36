//! Reads a cluster from its API server. Nothing is decided here, and nothing is written but the label of a node that is drained.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use crds::event::line;
use crds::parsed::ParseFault;
use crds::{LBNode, LBNodeAgent, Parsed, ServiceGroup, SlimService};
use decisions::allocation::cluster_addresses::{from_endpoint_slice, from_service_cidr};
use decisions::allocation::history::{self, HistoryEntry};
use decisions::placement::api_cache::SLICE_LABEL_SELECTOR;
use decisions::placement::endpoint_slice;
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

use crate::cluster::{
    ClusterSnapshot, DEFAULT_NAMESPACE, FailedRead, ForeignBalancer, KubeProxyConfig, configured_class,
    identify_balancer,
};
use crate::{import, program_state};

const PAGE_SIZE: u32 = 500;

/// A cluster's read is abandoned this long after its timeout.
const TIMEOUT_SLACK: Duration = Duration::from_secs(1);

/// Optional data that a command needs.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is read or not")]
pub struct ReadOptions {
    /// The programs' events.
    pub events: bool,
    pub history: bool,
    /// Other load balancers, and kube-proxy.
    pub foreign_balancers: bool,
    pub program_states: bool,
}

/// A connection to the API server of a context, and the context's namespace.
///
/// # Errors
/// If no kubeconfig can be read, or it lacks the context.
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
pub fn context_name(kubeconfig: Option<&Path>, context_name: Option<&str>) -> String {
    let file = kubeconfig.map_or_else(Kubeconfig::read, Kubeconfig::read_from).ok();
    let current = file.and_then(|file| file.current_context);
    let chosen = context_name.map(ToOwned::to_owned).or(current);
    chosen.unwrap_or_else(|| "cluster".to_owned())
}

/// Reads all clusters of a kubeconfig concurrently, each within `time_limit`. Returns each with its context.
///
/// # Errors
/// If no kubeconfig can be read, or it has no context.
pub async fn read_all_contexts(
    kubeconfig: Option<&Path>,
    install_namespace: Option<&str>,
    time_limit: Duration,
) -> Result<Vec<(String, Result<ClusterSnapshot>)>> {
    let file = match kubeconfig {
        Some(path) => Kubeconfig::read_from(path).with_context(|| format!("reading {}", path.display()))?,
        None => Kubeconfig::read().context("no cluster: set KUBECONFIG or --kubeconfig")?,
    };
    let contexts = one_context_per_cluster(&file);
    ensure!(!contexts.is_empty(), "the kubeconfig has no context");

    let timeout_error = move || anyhow!("it did not answer within {} s", time_limit.as_secs());
    let (tx, mut rx) = mpsc::unbounded_channel();
    for (index, context) in contexts.iter().cloned().enumerate() {
        let (kubeconfig, install_namespace) = (
            kubeconfig.map(Path::to_path_buf),
            install_namespace.map(ToOwned::to_owned),
        );
        let tx = tx.clone();
        // One thread for each, because a credential plugin of the kubeconfig blocks the thread that runs it.
        std::thread::Builder::new().spawn(move || {
            let read_one = async {
                let (client, _) = connect(kubeconfig.as_deref(), Some(&context)).await?;
                let extras = ReadOptions {
                    foreign_balancers: true,
                    ..ReadOptions::default()
                };
                Box::pin(read_snapshot(&client, install_namespace.as_deref(), extras)).await
            };

            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let result = match runtime {
                Ok(runtime) => runtime.block_on(async {
                    timeout(time_limit, read_one)
                        .await
                        .unwrap_or_else(|_| Err(timeout_error()))
                }),
                Err(error) => Err(error.into()),
            };
            let _ = tx.send((index, result));
        })?;
    }

    drop(tx);
    let mut results: BTreeMap<usize, Result<ClusterSnapshot>> = BTreeMap::new();
    let deadline = Instant::now() + time_limit + TIMEOUT_SLACK;
    while let Ok(Some((index, cluster))) = timeout_at(deadline, rx.recv()).await {
        results.insert(index, cluster);
    }

    let clusters = contexts.into_iter().enumerate();
    let clusters =
        clusters.map(|(index, context)| (context, results.remove(&index).unwrap_or_else(|| Err(timeout_error()))));
    Ok(clusters.collect())
}

/// For each cluster of a kubeconfig, the current context if it names that cluster, otherwise the first that does.
fn one_context_per_cluster(file: &Kubeconfig) -> Vec<String> {
    let mut chosen: Vec<(&str, &str)> = Vec::new();
    for entry in &file.contexts {
        let Some(cluster) = entry.context.as_ref().map(|context| context.cluster.as_str()) else {
            continue;
        };
        match chosen.iter_mut().find(|(other_cluster, _)| *other_cluster == cluster) {
            Some((_, context)) if file.current_context.as_ref() == Some(&entry.name) => *context = &entry.name,
            Some(_) => {}
            None => chosen.push((cluster, &entry.name)),
        }
    }
    chosen.into_iter().map(|(_, context)| context.to_owned()).collect()
}

/// Reads a cluster. Without `install_namespace`, the namespace of the programs is detected.
///
/// # Errors
/// When the API server does not answer, or Services or ServiceGroups may not be read.
pub async fn read_snapshot(
    client: &Client,
    install_namespace: Option<&str>,
    extras: ReadOptions,
) -> Result<ClusterSnapshot> {
    let mut cluster = ClusterSnapshot {
        now: server_time(client).await.context("the API server does not answer")?,
        ..ClusterSnapshot::default()
    };

    let unfiltered = ListParams::default();
    let slices = ListParams::default().labels(SLICE_LABEL_SELECTOR);
    let program_labels = ListParams::default().labels("app=purelb");
    let kubernetes = ListParams::default().fields("metadata.name=kubernetes");
    // All requests run concurrently.
    let bindings: Api<ClusterRoleBinding> = Api::all(client.clone());
    let (objects, workloads, events, foreign, networks, kubernetes, version, binding) = tokio::join!(
        async {
            tokio::join!(
                list_parsed::<SlimService>(Api::all(client.clone()), &unfiltered),
                list_parsed::<ServiceGroup>(Api::all(client.clone()), &unfiltered),
                list_parsed::<LBNodeAgent>(Api::all(client.clone()), &unfiltered),
                list_parsed::<LBNode>(Api::all(client.clone()), &unfiltered),
                list_parsed::<Node>(Api::all(client.clone()), &unfiltered),
                list_parsed::<endpoint_slice::WireSlice>(Api::all(client.clone()), &slices),
            )
        },
        async {
            tokio::join!(
                list_objects::<Deployment>(Api::all(client.clone()), &program_labels),
                list_objects::<DaemonSet>(Api::all(client.clone()), &program_labels),
                list_objects::<Pod>(Api::all(client.clone()), &program_labels),
            )
        },
        run_if(extras.events, || read_events(client)),
        run_if(extras.foreign_balancers, || read_foreign_objects(client)),
        read_service_cidrs(client),
        list_objects::<EndpointSlice>(Api::namespaced(client.clone(), "default"), &kubernetes),
        client.apiserver_version(),
        bindings.get_opt(ALLOCATOR_BINDING),
    );

    let (services, groups, agents, lbnodes, nodes, slices) = objects;
    let unreadable = &mut cluster.parse_faults;
    let (services, groups) = (
        split_parse_faults(services, unreadable),
        split_parse_faults(groups, unreadable),
    );
    let (agents, lbnodes) = (
        split_parse_faults(agents, unreadable),
        split_parse_faults(lbnodes, unreadable),
    );
    let (nodes, slices) = (
        split_parse_faults(nodes, unreadable),
        split_parse_faults(slices, unreadable),
    );

    cluster.kubernetes_version = version.ok().map(|version| version.git_version);
    let services = services.context("Services cannot be read")?;
    cluster.services = services.into_iter().map(|SlimService(service)| service).collect();
    cluster.groups = match groups {
        Err(kube::Error::Api(status)) if status.code == 404 => {
            cluster.has_crds = false;
            Vec::new()
        }
        groups => groups.context("ServiceGroups cannot be read")?,
    };
    if cluster.has_crds {
        cluster.agent_configs = or_record_failure(&mut cluster.failed_reads, "lbnodeagents", agents);
        cluster.lbnodes = or_record_failure(&mut cluster.failed_reads, "lbnodes", lbnodes);
    }

    cluster.nodes = or_record_failure(&mut cluster.failed_reads, "nodes", nodes);
    cluster.slices = or_record_failure(&mut cluster.failed_reads, "endpointslices", slices);
    let kubernetes = kubernetes.unwrap_or_default();
    cluster.api_server_ips = kubernetes.iter().flat_map(from_endpoint_slice).collect();
    cluster.service_networks = networks;

    let (deployments, daemonsets, pods) = workloads;
    let deployments = or_record_failure(&mut cluster.failed_reads, "deployments", deployments);
    let daemonsets = or_record_failure(&mut cluster.failed_reads, "daemonsets", daemonsets);
    let is_allocator = |deployment: &&Deployment| label_value(*deployment, "component") == Some("allocator");
    let allocators = deployments.iter().filter(is_allocator);
    cluster.namespace = detect_install_namespace(install_namespace, binding, &cluster, allocators)?;

    let is_installed = |namespace: Option<String>| namespace.as_deref() == Some(cluster.namespace.as_str());
    cluster.allocator_deployment = deployments
        .into_iter()
        .find(|deployment| is_allocator(&deployment) && is_installed(deployment.namespace()));
    let is_agent_daemonset = |daemonset: &DaemonSet| label_value(daemonset, "component") == Some("lbnodeagent");
    cluster.agent_daemonset = daemonsets
        .into_iter()
        .find(|daemonset| is_agent_daemonset(daemonset) && is_installed(daemonset.namespace()));
    cluster
        .lbnodes
        .retain(|lbnode| lbnode.namespace().as_deref() == Some(cluster.namespace.as_str()));

    let pods = or_record_failure(&mut cluster.failed_reads, "pods", pods);
    let namespace = cluster.namespace.clone();
    cluster.pods = pods
        .into_iter()
        .filter(|pod| pod.namespace().as_deref() == Some(&namespace))
        .collect();

    read_allocator_state(client, &mut cluster, extras.history).await;
    match events {
        Some(Ok(events)) => cluster.events = events,
        Some(Err(error)) => cluster.failed_reads.push(describe_failed_read("events", &error)),
        None => {}
    }

    if let Some(foreign) = foreign {
        foreign.add_to_snapshot(&mut cluster);
    }
    if extras.program_states {
        cluster.program_states = program_state::fetch_states(client, &cluster.pods).await;
    }
    Ok(cluster)
}

/// Reads the allocator's Lease, and its address history if that is wanted.
async fn read_allocator_state(client: &Client, cluster: &mut ClusterSnapshot, wants_history: bool) {
    let lease: Api<Parsed<Lease>> = Api::namespaced(client.clone(), &cluster.namespace);
    match lease.get_opt(crds::LEASE).await {
        Ok(lease) => cluster.lease = lease.map(|lease| lease.object),
        Err(error) => cluster.failed_reads.push(describe_failed_read("leases", &error)),
    }
    if wants_history {
        match read_history(client, &cluster.namespace).await {
            Ok(entries) => cluster.history = entries,
            Err(error) => cluster.failed_reads.push(describe_failed_read("history", &error)),
        }
    }
}

async fn run_if<F: Future>(is_wanted: bool, read: impl FnOnce() -> F) -> Option<F::Output> {
    if is_wanted { Some(read().await) } else { None }
}

fn label_value<'a>(object: &'a impl ResourceExt, key: &str) -> Option<&'a str> {
    object.labels().get(key).map(String::as_str)
}

/// Sets a label without a value on a Node, or removes it.
///
/// # Errors
/// If the API server rejects the patch.
pub async fn set_node_label(client: &Client, node: &str, key: &str, is_set: bool) -> Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    let value = is_set.then_some("");
    let patch = Patch::Merge(serde_json::json!({"metadata": {"labels": {key: value}}}));
    let params = PatchParams {
        field_manager: Some("kubectl-purelb".to_owned()),
        ..PatchParams::default()
    };
    let patched = nodes.patch_metadata(node, &params, &patch).await;
    patched.with_context(|| format!("the label {key} of Node {node}"))?;
    Ok(())
}

/// The API server's clock.
async fn server_time(client: &Client) -> Result<Timestamp> {
    let request = http::Request::get("/version").body(Body::empty())?;
    let response = client.send(request).await?;
    let date = response.headers().get("date").and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| rfc2822::parse(date).ok());
    Ok(date.map_or_else(Timestamp::now, |date| date.timestamp()))
}

/// The allocator's `ClusterRoleBinding` identifies the install namespace, because only administrators can write it. Any
/// user can write an LBNode or a Deployment into a namespace of their own.
const ALLOCATOR_BINDING: &str = "purelb:allocator";

/// The namespace of a binding's ServiceAccount.
fn subject_namespace(binding: &ClusterRoleBinding) -> Option<String> {
    let mut subjects = binding.subjects.iter().flatten();
    subjects.find_map(|subject| subject.namespace.clone())
}

/// The given namespace, otherwise that of the binding. If the user may not read the binding, it is guessed from other
/// objects.
fn detect_install_namespace<'a>(
    install_namespace: Option<&str>,
    binding: kube::Result<Option<ClusterRoleBinding>>,
    cluster: &ClusterSnapshot,
    allocators: impl Iterator<Item = &'a Deployment>,
) -> Result<String> {
    if let Some(namespace) = install_namespace {
        return Ok(namespace.to_owned());
    }
    let Ok(binding) = binding else {
        let agents = cluster.lbnodes.iter().filter_map(ResourceExt::namespace);
        return guess_install_namespace(allocators.filter_map(ResourceExt::namespace).chain(agents).collect());
    };
    Ok(binding
        .as_ref()
        .and_then(subject_namespace)
        .unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned()))
}

/// For a user who may not read the binding: the default namespace, or the only candidate.
fn guess_install_namespace(namespaces: BTreeSet<String>) -> Result<String> {
    if namespaces.is_empty() || namespaces.contains(DEFAULT_NAMESPACE) {
        return Ok(DEFAULT_NAMESPACE.to_owned());
    }

    let candidates: Vec<String> = namespaces.into_iter().collect();
    match candidates.as_slice() {
        [namespace] => Ok(namespace.clone()),
        several => bail!(
            "the programs may run in namespace {}: choose one with --install-namespace, or ask for the right to get the ClusterRoleBinding \
             {ALLOCATOR_BINDING}",
            several.join(" or ")
        ),
    }
}

/// Lists objects, without their unreadable fields.
pub(crate) async fn list_objects<K>(api: Api<Parsed<K>>, params: &ListParams) -> kube::Result<Vec<K>>
where
    K: Clone + DeserializeOwned + Debug,
{
    let parsed = list_parsed(api, params).await?;
    Ok(parsed.into_iter().map(|parsed| parsed.object).collect())
}

/// The readable parts of a listing. Adds the objects with other parts to `unreadable`.
fn split_parse_faults<K: Resource<DynamicType = ()>>(
    listed: kube::Result<Vec<Parsed<K>>>,
    unreadable: &mut Vec<(String, ParseFault)>,
) -> kube::Result<Vec<K>> {
    let objects = listed?.into_iter().map(|Parsed { object, fault }| {
        let title = || format!("{} {}", K::kind(&()), object_key(&object).trim_start_matches('/'));
        unreadable.extend(fault.map(|fault| (title(), fault)));
        object
    });
    Ok(objects.collect())
}

/// Lists objects page by page, and parses each by itself.
async fn list_parsed<K>(api: Api<Parsed<K>>, params: &ListParams) -> kube::Result<Vec<Parsed<K>>>
where
    K: Clone + DeserializeOwned + Debug,
{
    let mut objects = Vec::new();
    let mut params = params.clone().limit(PAGE_SIZE);
    loop {
        let page = api.list(&params).await?;
        objects.extend(page.items);
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => params = params.continue_token(&token),
            None => return Ok(objects),
        }
    }
}

fn or_record_failure<T>(failed_reads: &mut Vec<FailedRead>, resource: &str, objects: kube::Result<Vec<T>>) -> Vec<T> {
    objects.unwrap_or_else(|error| {
        failed_reads.push(describe_failed_read(resource, &error));
        Vec::new()
    })
}

fn describe_failed_read(resource: &str, error: &kube::Error) -> FailedRead {
    let reason = match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    };
    FailedRead {
        resource: resource.to_owned(),
        reason: line(&reason).into_owned(),
    }
}

/// The networks of cluster IPs by the names of their objects.
async fn read_service_cidrs(client: &Client) -> BTreeMap<String, Vec<IpNet>> {
    let found = list_newest_version(client, "networking.k8s.io", &["v1", "v1beta1"], "ServiceCIDR", "").await;
    let objects = found.map(|(_, objects)| objects).unwrap_or_default();
    let networks = objects
        .iter()
        .map(|object| (object.name_any(), from_service_cidr(object)));
    networks.collect()
}

async fn read_events(client: &Client) -> kube::Result<Vec<Event>> {
    let by_controller = |controller: &str| ListParams::default().fields(&format!("reportingController={controller}"));
    let (allocator, agents) = (
        by_controller(crds::event::ALLOCATOR),
        by_controller(crds::event::LBNODEAGENT),
    );
    let (mut events, agent_events) = tokio::try_join!(
        list_objects::<Event>(Api::all(client.clone()), &allocator),
        list_objects::<Event>(Api::all(client.clone()), &agents),
    )?;
    events.extend(agent_events);
    Ok(events)
}

async fn read_history(client: &Client, namespace: &str) -> kube::Result<Vec<HistoryEntry>> {
    let mut reads = tokio::task::JoinSet::new();
    for name in history::config_map_names() {
        let api: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
        reads.spawn(async move { api.get_opt(&name).await });
    }

    let mut entries = Vec::new();
    for object in reads.join_all().await {
        let data = object?.and_then(|object| object.data).unwrap_or_default();
        entries.extend(
            data.get(history::ENTRIES_KEY)
                .into_iter()
                .flat_map(|text| history::parse_entries(text)),
        );
    }
    Ok(entries)
}

/// Objects of other load balancers, and of kube-proxy.
struct ForeignObjects {
    workloads: [kube::Result<Vec<ForeignBalancer>>; 3],
    cilium: Option<ForeignBalancer>,
    kube_proxy_config: kube::Result<Option<ConfigMap>>,
    /// Workloads named like PureLB's, with their images. Bellwether's have the same names.
    same_name_workloads: Vec<(String, Vec<String>)>,
    has_bgp_configuration: bool,
}

async fn read_foreign_objects(client: &Client) -> ForeignObjects {
    let unfiltered = ListParams::default();
    let configs: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
    let allocators = ListParams::default().fields("metadata.name=allocator");
    let agents = ListParams::default().fields("metadata.name=lbnodeagent");
    let (deployments, daemonsets, pods, config, cilium, allocators, agents, has_bgp_configuration) = tokio::join!(
        list_objects::<PartialObjectMeta<Deployment>>(Api::all(client.clone()), &unfiltered),
        list_objects::<PartialObjectMeta<DaemonSet>>(Api::all(client.clone()), &unfiltered),
        list_objects::<PartialObjectMeta<Pod>>(Api::namespaced(client.clone(), "kube-system"), &unfiltered),
        configs.get_opt("kube-proxy"),
        detect_cilium(client),
        list_objects::<Deployment>(Api::all(client.clone()), &allocators),
        list_objects::<DaemonSet>(Api::all(client.clone()), &agents),
        has_bgp_configuration(client),
    );

    let allocators = allocators.unwrap_or_default().into_iter().map(|deployment| {
        let template = deployment.spec.as_ref().map(|spec| &spec.template);
        (
            format!("Deployment {}", object_key(&deployment)),
            container_images(template),
        )
    });
    let agents = agents.unwrap_or_default().into_iter().map(|daemonset| {
        let template = daemonset.spec.as_ref().map(|spec| &spec.template);
        (
            format!("DaemonSet {}", object_key(&daemonset)),
            container_images(template),
        )
    });

    let mut workloads = [
        identify_workloads("Deployment", deployments),
        identify_workloads("DaemonSet", daemonsets),
        identify_workloads("Pod", pods),
    ];
    for balancer in workloads.iter_mut().flatten().flatten() {
        if ["MetalLB", "kube-vip"].contains(&balancer.name) {
            balancer.class = read_configured_class(client, &balancer.workload).await;
        }
    }

    ForeignObjects {
        same_name_workloads: allocators.chain(agents).collect(),
        has_bgp_configuration,
        workloads,
        cilium,
        kube_proxy_config: config,
    }
}

/// The load-balancer class that a workload, such as `DaemonSet metallb-system/speaker`, is configured to serve.
async fn read_configured_class(client: &Client, workload: &str) -> Option<String> {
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
    configured_class(&template.spec?).map(ToOwned::to_owned)
}

const PURELB_SPEAKER_IMAGE: &str = "purelb/k8gobgp";

fn object_key(object: &impl ResourceExt) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

fn container_images(template: Option<&PodTemplateSpec>) -> Vec<String> {
    let containers = template.and_then(|template| template.spec.as_ref()).into_iter();
    let containers = containers.flat_map(|spec| &spec.containers);
    containers.filter_map(|container| container.image.clone()).collect()
}

/// Whether PureLB's BGP speaker is configured.
async fn has_bgp_configuration(client: &Client) -> bool {
    let found = list_newest_version(client, "bgp.purelb.io", &["v1"], "BGPConfiguration", "").await;
    found.is_ok_and(|(_, objects)| !objects.is_empty())
}

impl ForeignObjects {
    fn add_to_snapshot(self, cluster: &mut ClusterSnapshot) {
        let mut found: Vec<ForeignBalancer> = Vec::new();
        for workloads in self.workloads {
            match workloads {
                Ok(balancers) => found.extend(balancers),
                Err(error) if cluster.was_read("workloads") => {
                    cluster.failed_reads.push(describe_failed_read("workloads", &error))
                }
                Err(_) => {}
            }
        }

        for (workload, images) in &self.same_name_workloads {
            let (kind, key) = workload.split_once(' ').unwrap_or_default();
            found.extend(identify_balancer(kind, key, images.iter().map(String::as_str)));
            if self.has_bgp_configuration && images.iter().any(|image| image.contains(PURELB_SPEAKER_IMAGE)) {
                cluster.purelb_speaker = Some(workload.clone());
            }
        }
        found.extend(self.cilium);

        // Leave out the Pods of a workload that was identified.
        let has_workload = |name: &str| {
            found
                .iter()
                .any(|balancer| balancer.name == name && !balancer.workload.starts_with("Pod "))
        };
        let mut balancers: Vec<ForeignBalancer> = found
            .iter()
            .filter(|balancer| !balancer.workload.starts_with("Pod ") || !has_workload(balancer.name))
            .cloned()
            .collect();
        balancers.sort();
        balancers.dedup();
        cluster.foreign_balancers = balancers;

        match self.kube_proxy_config {
            Ok(config) => cluster.kube_proxy = config.as_ref().and_then(parse_kube_proxy_config),
            Err(error) => cluster
                .failed_reads
                .push(describe_failed_read("kube-proxy's ConfigMap", &error)),
        }
    }
}

/// Input of `import`.
#[derive(Clone, Debug, Default)]
pub struct ImportSources {
    /// Objects of other load balancers and of Bellwether, Services and Nodes.
    pub objects: Vec<Value>,
    /// The namespace that the programs run in, or would.
    pub namespace: String,
    pub failed_reads: Vec<FailedRead>,
}

/// An API group, its versions with the newest first, its kinds, and a field selector.
type KindQuery = (&'static str, &'static [&'static str], &'static [&'static str], String);

/// The kinds that are read for `import`, besides the custom resources of other load balancers.
const STANDARD_KINDS: [(&str, &[&str], &[&str], &str); 5] = [
    ("", &["v1"], &["Service", "Node"], ""),
    ("rbac.authorization.k8s.io", &["v1"], &["ClusterRoleBinding"], ""),
    ("apps", &["v1"], &["DaemonSet"], ""),
    ("purelb.io", &["v2"], &["ServiceGroup", "LBNodeAgent", "LBNode"], ""),
    ("", &["v1"], &["Pod"], "metadata.namespace=kube-system"),
];

/// Reads the objects that `import` converts.
///
/// # Errors
/// When the API server does not answer, or Services may not be read.
pub(crate) async fn read_import_sources(client: &Client) -> Result<ImportSources> {
    server_time(client).await.context("the API server does not answer")?;
    let mut sources = ImportSources::default();
    let kinds = STANDARD_KINDS.map(|(group, versions, kinds, selector)| (group, versions, kinds, selector.to_owned()));
    let custom = import::CUSTOM_KINDS.map(|custom| (custom.group, custom.versions, custom.kinds, String::new()));
    sources
        .read_kinds(client, kinds.into_iter().chain(custom).collect())
        .await?;

    // kube-vip's cloud provider runs in the namespace of its binding, and can name another one for its ConfigMap.
    for (group, kinds) in [("apps", &["Deployment", "StatefulSet"][..]), ("", &["ConfigMap"])] {
        let query_in = |namespace| (group, &["v1"][..], kinds, format!("metadata.namespace={namespace}"));
        let namespaces = import::config_namespaces(&sources.objects).into_iter();
        sources.read_kinds(client, namespaces.map(query_in).collect()).await?;
    }

    let is_binding = |object: &&Value| {
        object.get("kind").and_then(Value::as_str) == Some("ClusterRoleBinding")
            && object.pointer("/metadata/name").and_then(Value::as_str) == Some(ALLOCATOR_BINDING)
    };
    let binding = sources.objects.iter().find(is_binding);
    let binding = binding.and_then(|binding| serde_json::from_value(binding.clone()).ok());
    sources.namespace = binding
        .as_ref()
        .and_then(subject_namespace)
        .unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    Ok(sources)
}

impl ImportSources {
    /// Reads the kinds concurrently.
    async fn read_kinds(&mut self, client: &Client, kinds: Vec<KindQuery>) -> Result<()> {
        let mut reads = Vec::new();
        for (group, versions, kinds, selector) in kinds {
            for kind in kinds {
                let (client, selector) = (client.clone(), selector.clone());
                let objects = async move { list_newest_version(&client, group, versions, kind, &selector).await };
                reads.push((*kind, tokio::spawn(objects)));
            }
        }

        for (kind, objects) in reads {
            match objects.await? {
                Ok((version, objects)) => {
                    let objects = objects.into_iter();
                    self.objects
                        .extend(objects.map(|object| with_type_meta(object, &version, kind)));
                }
                Err(error) if kind == "Service" => return Err(error).context("Services cannot be read"),
                Err(error) => self.failed_reads.push(describe_failed_read(kind, &error)),
            }
        }
        Ok(())
    }
}

/// The objects of a kind in the newest version that is served, and that version; none if the API server does not know the kind.
async fn list_newest_version(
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
        match list_objects(Api::all_with(client.clone(), &resource), &params).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            found => return found.map(|found| (kind.api_version(), found)),
        }
    }
    Ok((String::new(), Vec::new()))
}

/// Adds `apiVersion` and `kind`, which the items of a list lack.
fn with_type_meta(object: DynamicObject, api_version: &str, kind: &str) -> Value {
    let mut value = serde_json::to_value(object).unwrap_or_default();
    if let Some(fields) = value.as_object_mut() {
        fields.insert("apiVersion".to_owned(), api_version.into());
        fields.insert("kind".to_owned(), kind.into());
    }
    value
}

/// The load balancers among workloads of a kind.
fn identify_workloads<K: Clone>(
    kind: &str,
    listed: kube::Result<Vec<PartialObjectMeta<K>>>,
) -> kube::Result<Vec<ForeignBalancer>> {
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
        identify_balancer(kind, &key, labels)
    });
    Ok(found.collect())
}

/// Detects Cilium's LB-IPAM by its pools.
async fn detect_cilium(client: &Client) -> Option<ForeignBalancer> {
    let kind = "CiliumLoadBalancerIPPool";
    let (_, pools) = list_newest_version(client, "cilium.io", &["v2", "v2alpha1"], kind, "")
        .await
        .ok()?;
    Some(ForeignBalancer {
        name: "Cilium LB-IPAM",
        workload: format!("{kind} {}", pools.first()?.name_any()),
        advice: "set defaultLBServiceIPAM: none, or take the pool out",
        class: None,
    })
}

fn parse_kube_proxy_config(config: &ConfigMap) -> Option<KubeProxyConfig> {
    let text = config.data.as_ref()?.get("config.conf")?;
    let value: Value = serde_saphyr::from_str(text).ok()?;
    Some(KubeProxyConfig {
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
    fn install_namespace_comes_from_role_binding() {
        let binding = serde_json::json!({
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": ALLOCATOR_BINDING},
            "subjects": [{"kind": "ServiceAccount", "name": "allocator", "namespace": "lb"}],
        });
        assert_eq!(
            subject_namespace(&serde_json::from_value(binding).unwrap()),
            Some("lb".to_owned())
        );

        // Without the right to read it, use objects that any user can write. If these are ambiguous, the user must choose.
        let guess =
            |namespaces: &[&str]| guess_install_namespace(namespaces.iter().map(ToString::to_string).collect()).ok();
        assert_eq!(guess(&[]).as_deref(), Some("purelb"));
        assert_eq!(guess(&["lb"]).as_deref(), Some("lb"));
        assert_eq!(guess(&["aaa", "purelb", "zzz"]).as_deref(), Some("purelb"));
        assert_eq!(guess(&["aaa", "lb"]), None);
    }
}
