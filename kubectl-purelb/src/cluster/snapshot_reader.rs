//! Reads a snapshot of a cluster from its API server.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use crds::parsed::ParseFault;
use crds::{LBNode, LBNodeAgent, Parsed, ServiceGroup, SlimService};
use decisions::allocation::cluster_addresses::{from_endpoint_slice, from_service_cidr};
use decisions::allocation::history::{self, HistoryEntry};
use decisions::endpoint_slice::SlimEndpointSlice;
use decisions::placement::api_cache::SLICE_LABEL_SELECTOR;
use futures::future::{OptionFuture, try_join_all};
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::api::{Api, ListParams};
use kube::config::Kubeconfig;
use kube::{Client, Resource, ResourceExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::api_client::{
    connect, get_object, list_by_field, list_newest_version, list_objects, list_parsed, listing_error, server_time,
};
use super::chart_hooks::read_leftover_hooks;
use super::clock_offsets::read_clock_offsets;
use super::foreign_balancers::read_foreign_objects;
use super::install_namespace::{ALLOCATOR_BINDING, bound_namespace, guess_install_namespace};
use super::kubeconfig::read_kubeconfig;
use super::network_policies::read_policy_namespaces;
use super::purelb_additions::read_purelb_additions;
use super::service_reader::{add_pods_of_local_services, add_ports_of_refusing_services};
use super::snapshot::{ClusterSnapshot, filter_by_namespace};
use super::state_fetcher::{SHORT_STATE_TIMEOUT, STATE_TIMEOUT, fetch_states};
use super::state_keys::StateKeys;
use super::subject::Subject;
use crate::input::global_options::GlobalOptions;

/// Optional data that a command needs.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is read or not")]
pub(crate) struct SnapshotOptions {
    /// The events that the allocator and the agents reported.
    pub(crate) events: bool,
    pub(crate) history: bool,
    /// Other load balancers, and the settings of kube-proxy, Calico and Cilium.
    pub(crate) foreign_balancers: bool,
    /// Network policies, if the user may list them.
    pub(crate) network_policies: bool,
    /// Objects and fields of PureLB that Bellwether lacks.
    pub(crate) purelb_additions: bool,
    /// Objects that only a migration or a Helm hook needed.
    pub(crate) leftovers: bool,
    pub(crate) program_states: bool,
    /// Like `program_states`, but a slow or unreachable Pod isn't reported as a failed read.
    pub(crate) reachable_states: bool,
}

/// Reads a snapshot of the cluster. If `install_namespace` is `None`, the namespace is detected.
///
/// # Errors
/// If the API server does not respond, or Services or ServiceGroups may not be read.
pub(crate) async fn read_snapshot(
    client: &Client,
    install_namespace: Option<&str>,
    extras: SnapshotOptions,
) -> Result<ClusterSnapshot> {
    let mut cluster = ClusterSnapshot {
        now: server_time(client).await?,
        ..ClusterSnapshot::default()
    };

    let program_labels = ListParams::default().labels("app=purelb");
    let (objects, deployments, daemonsets, pods, binding, events, foreign) = tokio::join!(
        Box::pin(read_core_objects(client, &mut cluster)),
        list_objects::<Deployment>(Api::all(client.clone()), &program_labels),
        list_objects::<DaemonSet>(Api::all(client.clone()), &program_labels),
        list_objects::<Pod>(Api::all(client.clone()), &program_labels),
        get_object::<ClusterRoleBinding>(Api::all(client.clone()), ALLOCATOR_BINDING),
        OptionFuture::from(extras.events.then(|| read_events(client))),
        OptionFuture::from(extras.foreign_balancers.then(|| read_foreign_objects(client))),
    );
    objects?;

    let mut deployments = cluster.or_record_failure("deployments", deployments);
    deployments.retain(|deployment| is_component(deployment, "allocator"));
    let mut daemonsets = cluster.or_record_failure("daemonsets", daemonsets);
    daemonsets.retain(|daemonset| is_component(daemonset, "lbnodeagent"));
    let pods = cluster.or_record_failure("pods", pods);

    cluster.namespace = match (install_namespace, binding) {
        (Some(namespace), _) => namespace.to_owned(),
        (None, Ok(binding)) => bound_namespace(binding.as_ref()),
        (None, Err(_)) => {
            let allocators = deployments.iter().filter_map(ResourceExt::namespace);
            let agents = cluster.lbnodes.iter().filter_map(ResourceExt::namespace);
            guess_install_namespace(allocators.chain(agents).collect())?
        }
    };

    let namespace = &cluster.namespace;
    cluster.allocator_deployment = filter_by_namespace(&deployments, namespace).next().cloned();
    cluster.agent_daemonset = filter_by_namespace(&daemonsets, namespace).next().cloned();
    cluster.pods = filter_by_namespace(&pods, namespace).cloned().collect();
    cluster.lbnodes = filter_by_namespace(&cluster.lbnodes, namespace).cloned().collect();

    let (lease, clock_offsets) = tokio::join!(
        get_object::<Lease>(Api::namespaced(client.clone(), &cluster.namespace), crds::LEASE),
        Box::pin(read_clock_offsets(client, &cluster.namespace)),
    );
    cluster.lease = cluster.or_record_failure("leases", lease);
    cluster.state_keys = StateKeys::take_from(&mut cluster.lbnodes, cluster.lease.as_mut());
    clock_offsets.apply_to(&mut cluster);

    if extras.history {
        let entries = read_history(client, &cluster.namespace).await;
        cluster.history = cluster.or_record_failure("history", entries);
    }
    if let Some(events) = events {
        cluster.events = cluster.or_record_failure("events", events);
    }
    if cluster.agent_daemonset.is_some() && cluster.component_pods("lbnodeagent").count() < cluster.nodes.len() {
        // Ignore a failure, because `check` can still say where to look without these events.
        let failures = read_daemonset_failures(client, &cluster.namespace).await;
        cluster.events.extend(failures.unwrap_or_default());
    }
    if let Some(foreign) = foreign {
        foreign.add_to_snapshot(&mut cluster);
    }
    if extras.network_policies {
        let namespaces = Box::pin(read_policy_namespaces(client, &cluster.services)).await;
        cluster.policy_namespaces = namespaces.unwrap_or_default();
    }
    if extras.leftovers {
        cluster.old_agent_bindings = read_old_agent_bindings(client).await;
        cluster.leftover_hooks = Box::pin(read_leftover_hooks(client, &cluster.namespace, cluster.now)).await;
    }
    if extras.purelb_additions {
        let additions = read_purelb_additions(client).await;
        cluster.purelb_additions = cluster.or_record_failure("PureLB's egress objects and fields", additions);
    }
    if extras.program_states {
        cluster.program_states = fetch_states(client, &cluster.pods, &cluster.state_keys, STATE_TIMEOUT).await;
    } else if extras.reachable_states {
        cluster.program_states = fetch_states(client, &cluster.pods, &cluster.state_keys, SHORT_STATE_TIMEOUT).await;
    }
    Box::pin(add_ports_of_refusing_services(client, &mut cluster)).await;
    Box::pin(add_pods_of_local_services(client, &mut cluster)).await;

    Ok(cluster)
}

/// Reads the objects that the allocator and the agents watch, and the version of Kubernetes.
async fn read_core_objects(client: &Client, cluster: &mut ClusterSnapshot) -> Result<()> {
    let unfiltered = ListParams::default();
    let slice_labels = ListParams::default().labels(SLICE_LABEL_SELECTOR);
    let api_server_name = ListParams::default().fields("metadata.name=kubernetes");
    let (services, groups, agents, lbnodes, nodes, slices, api_server, networks, namespace_labels, version) = tokio::join!(
        list_parsed::<SlimService>(Api::all(client.clone()), &unfiltered),
        list_parsed::<ServiceGroup>(Api::all(client.clone()), &unfiltered),
        list_parsed::<LBNodeAgent>(Api::all(client.clone()), &unfiltered),
        list_parsed::<LBNode>(Api::all(client.clone()), &unfiltered),
        list_parsed::<Node>(Api::all(client.clone()), &unfiltered),
        list_parsed::<SlimEndpointSlice>(Api::all(client.clone()), &slice_labels),
        list_objects::<EndpointSlice>(Api::namespaced(client.clone(), "default"), &api_server_name),
        read_service_cidrs(client),
        read_namespace_labels(client),
        client.apiserver_version(),
    );

    let faults = &mut cluster.parse_faults;
    let services = split_parse_faults(services, faults).map_err(|error| listing_error("Services", &error))?;
    let groups = split_parse_faults(groups, faults);
    let agents = split_parse_faults(agents, faults);
    let lbnodes = split_parse_faults(lbnodes, faults);
    let nodes = split_parse_faults(nodes, faults);
    let slices = split_parse_faults(slices, faults);

    cluster.has_crds = !matches!(&groups, Err(kube::Error::Api(status)) if status.code == 404);
    if cluster.has_crds {
        cluster.groups = groups.map_err(|error| listing_error("ServiceGroups", &error))?;
        cluster.agent_configs = cluster.or_record_failure("lbnodeagents", agents);
        cluster.lbnodes = cluster.or_record_failure("lbnodes", lbnodes);
    }

    cluster.services = services.into_iter().map(|SlimService(service)| service).collect();
    cluster.nodes = cluster.or_record_failure("nodes", nodes);
    cluster.slices = cluster.or_record_failure("endpointslices", slices);
    cluster.api_server_ips = api_server.iter().flatten().flat_map(from_endpoint_slice).collect();
    cluster.service_networks = networks;
    cluster.namespace_labels = namespace_labels;
    cluster.kubernetes_version = version.ok().map(|version| version.git_version);
    Ok(())
}

fn is_component(workload: &impl ResourceExt, component: &str) -> bool {
    workload.labels().get("component").map(String::as_str) == Some(component)
}

/// Returns the listed objects without their unreadable fields, and records those fields in `parse_faults`.
fn split_parse_faults<K: Resource<DynamicType = ()>>(
    listed: kube::Result<Vec<Parsed<K>>>,
    parse_faults: &mut Vec<(Subject, ParseFault)>,
) -> kube::Result<Vec<K>> {
    let objects = listed?.into_iter().map(|Parsed { object, fault }| {
        parse_faults.extend(fault.map(|fault| (Subject::for_resource(&K::kind(&()), &object), fault)));
        object
    });
    Ok(objects.collect())
}

/// Reads the cluster IP ranges, by the name of their `ServiceCIDR`.
async fn read_service_cidrs(client: &Client) -> BTreeMap<String, Vec<IpNet>> {
    let found = list_newest_version(client, "networking.k8s.io", &["v1", "v1beta1"], "ServiceCIDR", "").await;
    let networks = found
        .iter()
        .flat_map(|(_, objects)| objects)
        .map(|object| (object.name_any(), from_service_cidr(object)));
    networks.collect()
}

/// Reads each namespace's labels. A failure isn't reported, because the groups' status also says which namespaces they
/// select.
async fn read_namespace_labels(client: &Client) -> BTreeMap<String, BTreeMap<String, String>> {
    let namespaces = list_objects::<Namespace>(Api::all(client.clone()), &ListParams::default()).await;
    let labels = namespaces
        .iter()
        .flatten()
        .map(|namespace| (namespace.name_any(), namespace.labels().clone()));
    labels.collect()
}

/// Finds the bindings for PureLB's agents. The chart creates `purelb:old-agents`, and the migration guide creates
/// `old-agents`. A failure isn't reported, because a user's own role may not cover these bindings.
async fn read_old_agent_bindings(client: &Client) -> Vec<String> {
    let mut names = Vec::new();
    for name in ["purelb:old-agents", "old-agents"] {
        if let Ok(Some(binding)) = get_object::<ClusterRoleBinding>(Api::all(client.clone()), name).await
            && binding.subjects.iter().flatten().any(|it| it.name == "lbnodeagent")
        {
            names.push(name.to_owned());
        }
    }
    names
}

async fn read_events(client: &Client) -> kube::Result<Vec<Event>> {
    let (mut events, agent_events) = tokio::try_join!(
        list_by_field::<Event>(client, "reportingController", crds::event::ALLOCATOR),
        list_by_field::<Event>(client, "reportingController", crds::event::LBNODEAGENT),
    )?;
    events.extend(agent_events);
    Ok(events)
}

async fn read_daemonset_failures(client: &Client, namespace: &str) -> kube::Result<Vec<Event>> {
    let params = ListParams::default().fields("regarding.kind=DaemonSet,reason=FailedCreate");
    list_objects(Api::namespaced(client.clone(), namespace), &params).await
}

async fn read_history(client: &Client, namespace: &str) -> kube::Result<Vec<HistoryEntry>> {
    let read =
        |name: String| async move { get_object::<ConfigMap>(Api::namespaced(client.clone(), namespace), &name).await };
    let objects = try_join_all(history::config_map_names().map(read)).await?;
    let texts = objects
        .iter()
        .filter_map(|it| it.as_ref()?.data.as_ref()?.get(history::ENTRIES_KEY));
    Ok(texts.flat_map(|text| history::parse_entries(text)).collect())
}

/// Reads all clusters of a kubeconfig concurrently, each within `time_limit`. Returns each with its context.
///
/// # Errors
/// If no kubeconfig can be read, or it has no context.
pub(crate) async fn read_all_contexts(
    options: &GlobalOptions,
    time_limit: Duration,
) -> Result<Vec<(String, Result<ClusterSnapshot>)>> {
    let file = read_kubeconfig(options.kubeconfig.as_deref()).context("no cluster: set KUBECONFIG or --kubeconfig")?;
    let contexts = one_context_per_cluster(&file);
    ensure!(!contexts.is_empty(), "the kubeconfig has no context");

    let deadline = Instant::now() + time_limit;
    let reads = contexts.into_iter().map(async |context| {
        let mut options = options.clone();
        options.context = Some(context.clone());
        // Use a thread for each cluster, because a kubeconfig's credential plugin blocks the thread that runs it.
        let (tx, rx) = oneshot::channel();
        std::thread::Builder::new().spawn(move || drop(tx.send(read_context_blocking(&options, deadline))))?;

        let result = timeout_at(deadline, rx)
            .await
            .ok()
            .and_then(|sent| sent.ok()?.transpose());
        let too_slow = || Err(anyhow!("it did not answer within {} s", time_limit.as_secs()));
        Ok((context, result.unwrap_or_else(too_slow)))
    });
    try_join_all(reads).await
}

/// Reads one context's cluster on the current thread. Returns `None` if the deadline passes.
fn read_context_blocking(options: &GlobalOptions, deadline: Instant) -> Result<Option<ClusterSnapshot>> {
    let extras = SnapshotOptions {
        foreign_balancers: true,
        ..SnapshotOptions::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (client, _) = connect(options)?;
        let read = Box::pin(read_snapshot(&client, options.install_namespace.as_deref(), extras));
        let Some(mut cluster) = timeout_at(deadline, read).await.ok().transpose()? else {
            return Ok(None);
        };

        // The counters are optional, so they get at most half of the remaining time.
        let time_limit = SHORT_STATE_TIMEOUT.min(deadline.duration_since(Instant::now()) / 2);
        cluster.program_states = fetch_states(&client, &cluster.pods, &cluster.state_keys, time_limit).await;
        Ok(Some(cluster))
    })
}

/// Picks one context for each cluster in a kubeconfig. It prefers the current context, and otherwise takes the first
/// one.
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
