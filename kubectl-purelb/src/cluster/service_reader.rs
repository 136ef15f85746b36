//! Adds the data that `explain` needs to a snapshot. If the user may not read the whole cluster, it builds a snapshot
//! from the Service's namespace instead.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, anyhow};
use crds::event::{ALLOCATOR, LBNODEAGENT};
use crds::service::ingress;
use crds::{Parsed, ServiceKey, SlimService};
use futures::future::join_all as join_futures;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{self as core, Pod, Service, ServiceSpec};
use k8s_openapi::api::events::v1::{Event, EventSeries};
use kube::Client;
use kube::api::{Api, ListParams};
use tokio::time::timeout;

use super::api_client::{get_object, is_forbidden_listing, list_objects, server_time};
use super::network_policies::PolicyNamespace;
use super::pod_sample::PodSample;
use super::refusals::find_refusals;
use super::snapshot::{ClusterSnapshot, FailedRead, parse_service_target};
use crate::output::render::{describe_causes, join_all, pluralize};

/// A Service's Pods are mostly alike, so a sample shows their ports and labels.
const MAX_SELECTED_PODS: u32 = 50;
/// The number of Services whose Pods are read at once, with two requests each.
pub(crate) const MAX_SAMPLE_READS: usize = 16;
/// The name of the [`FailedRead`] for Services whose declared ports are missing.
pub(crate) const TARGET_PORTS: &str = "targetPorts";
const SAMPLE_READ_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn complete_snapshot(
    client: &Client,
    snapshot: Result<ClusterSnapshot>,
    target: &str,
    namespace: &str,
) -> Result<ClusterSnapshot> {
    let (wanted, ip) = (parse_service_target(target, namespace), target.parse::<IpAddr>().ok());
    let mut cluster = match snapshot {
        Err(error) if is_forbidden_listing(&error) => read_namespace(client, &wanted, ip).await?,
        other => other?,
    };

    for key in explained_services(&cluster, target, namespace) {
        Box::pin(add_service_details(client, &mut cluster, key)).await;
    }
    cluster.failed_reads.sort();
    cluster.failed_reads.dedup();
    Ok(cluster)
}

/// The Services that `explain` shows for an address or a name.
pub(crate) fn explained_services(cluster: &ClusterSnapshot, target: &str, namespace: &str) -> Vec<ServiceKey> {
    let (wanted, ip) = (parse_service_target(target, namespace), target.parse::<IpAddr>().ok());
    let explained = cluster.services.iter().filter_map(|service| {
        let key = ServiceKey::of(service);
        let has_ip = ip.is_some_and(|ip| ingress(service).contains(&ip));
        (key == wanted || key.to_string() == target || has_ip).then_some(key)
    });
    explained.collect()
}

/// Adds the declared ports of the Services that refuse their clients.
pub(super) async fn add_ports_of_refusing_services(client: &Client, cluster: &mut ClusterSnapshot) {
    let mut refusing: Vec<_> = find_refusals(&cluster.program_states).into_iter().collect();
    refusing.sort_by_key(|(_, refusals)| Reverse(refusals.by_port.values().copied().max()));

    let reads = refusing.iter().take(MAX_SAMPLE_READS);
    let results = join_futures(reads.map(|(key, _)| read_pod_sample(client, key))).await;
    let keys = refusing.iter().map(|(key, _)| key.clone());
    cluster.pod_samples = keys.zip(results).filter_map(|(key, it)| Some((key, it?))).collect();
    record_unread_ports(cluster, refusing.len());
}

/// Adds the Pods of the first `Local` Services if the nodes differ in their subnets or routing daemons. The Pods' own
/// selectors may keep them away from the nodes that couldn't announce their VIPs.
pub(super) async fn add_pods_of_local_services(client: &Client, cluster: &mut ClusterSnapshot) {
    let abilities = cluster.lbnodes.iter().filter_map(|lbnode| {
        let status = lbnode.status.as_ref()?;
        let subnets = status.interfaces.iter().flat_map(|interface| &interface.subnets);
        let subnets: BTreeSet<_> = subnets
            .filter_map(|net| Some(net.parse::<IpNet>().ok()?.trunc()))
            .collect();
        Some((subnets, status.routing_daemon.as_ref().map(|it| it.sessions.is_empty())))
    });
    if abilities.collect::<BTreeSet<_>>().len() < 2 {
        return;
    }

    let is_local = |spec: &ServiceSpec| spec.external_traffic_policy.as_deref() == Some("Local");
    let services = cluster.services.iter().filter(|it| !ingress(it).is_empty());
    let local = services.filter(|it| it.spec.as_ref().is_some_and(is_local));
    let keys: Vec<_> = local.map(ServiceKey::of).take(MAX_SAMPLE_READS).collect();
    let results = join_futures(keys.iter().map(|key| read_pod_sample(client, key))).await;
    let samples = keys.into_iter().zip(results).filter_map(|(key, it)| Some((key, it?)));
    cluster.pod_samples.extend(samples);
}

/// Lists the Services that lack declared ports as not checked. `wanted` is the number that should have them.
pub(crate) fn record_unread_ports(cluster: &mut ClusterSnapshot, wanted: usize) {
    let unread = wanted.saturating_sub(cluster.pod_samples.len());
    if unread > 0 {
        cluster.failed_reads.push(FailedRead {
            resource: TARGET_PORTS.to_owned(),
            reason: format!("the Pods of {} haven't been read", pluralize(unread, "Service")),
        });
    }
}

/// Returns `None` if the Service or its Pods can't be read.
pub(crate) async fn read_pod_sample(client: &Client, key: &ServiceKey) -> Option<PodSample> {
    let read = async {
        let spec = read_spec(client, key).await?;
        let pods = read_selected_pods(client, &key.namespace, &spec).await.ok()?;
        Some(PodSample::from_pods(&pods))
    };
    timeout(SAMPLE_READ_TIMEOUT, Box::pin(read)).await.ok()?
}

async fn add_service_details(client: &Client, cluster: &mut ClusterSnapshot, key: ServiceKey) {
    let is_namespace_only = !cluster.was_read("servicegroups");
    let (spec, events) = tokio::join!(read_spec(client, &key), read_events(client, &key, is_namespace_only));
    let events = cluster.or_record_failure("events", events);
    cluster.events.extend(events);

    let Some(spec) = spec else { return };
    let pods = read_selected_pods(client, &key.namespace, &spec).await;
    if is_namespace_only {
        let pods = cluster.or_record_failure("pods", pods);
        cluster.selected_pods.insert(key.clone(), pods);
    } else if let Ok(pods) = pods {
        cluster.pod_samples.insert(key.clone(), PodSample::from_pods(&pods));
    }
    cluster.full_specs.insert(key, spec);
}

/// Reads a Service's complete spec with a list request, because the plugin's role has no `get` for Services.
async fn read_spec(client: &Client, key: &ServiceKey) -> Option<ServiceSpec> {
    let by_name = ListParams::default().fields(&format!("metadata.name={}", key.name));
    let services = list_objects::<Service>(Api::namespaced(client.clone(), &key.namespace), &by_name).await;
    services.ok()?.pop()?.spec
}

/// Reads a Service's events from either API group. Roles that allow `kubectl describe` cover the core group's events,
/// whereas the plugin's role covers events.k8s.io.
async fn read_events(client: &Client, key: &ServiceKey, uses_core_group: bool) -> kube::Result<Vec<Event>> {
    let about = |field: &str| ListParams::default().fields(&format!("{field}.kind=Service,{field}.name={}", key.name));
    if uses_core_group {
        let api = Api::namespaced(client.clone(), &key.namespace);
        let events = list_objects(api, &about("involvedObject")).await?;
        return Ok(events.into_iter().map(convert_event).collect());
    }

    let api = Api::namespaced(client.clone(), &key.namespace);
    let mut events: Vec<Event> = list_objects(api, &about("regarding")).await?;
    events.retain(|event| matches!(event.reporting_controller.as_deref(), Some(ALLOCATOR | LBNODEAGENT)));
    Ok(events)
}

/// Reads a sample of the running Pods that a Service selects.
async fn read_selected_pods(client: &Client, namespace: &str, spec: &ServiceSpec) -> kube::Result<Vec<Pod>> {
    let labels = spec.selector.iter().flatten();
    let selector = join_all(labels.map(|(name, value)| format!("{name}={value}")), ",");
    if selector.is_empty() {
        return Ok(Vec::new());
    }

    let params = ListParams::default().labels(&selector).fields("status.phase=Running");
    let api: Api<Parsed<Pod>> = Api::namespaced(client.clone(), namespace);
    let page = api.list(&params.limit(MAX_SELECTED_PODS)).await?;
    Ok(page.into_iter().map(|parsed| parsed.object).collect())
}

async fn read_namespace(client: &Client, key: &ServiceKey, ip: Option<IpAddr>) -> Result<ClusterSnapshot> {
    let (api, all) = (Api::namespaced(client.clone(), &key.namespace), ListParams::default());
    let services = match ip {
        Some(_) => list_objects::<SlimService>(api, &all).await,
        None => get_object(api, &key.name).await.map(Vec::from_iter),
    };
    let services = services.map_err(|error| anyhow!("Services cannot be read: {}", describe_causes(&error)))?;
    let mut cluster = ClusterSnapshot {
        now: server_time(client).await?,
        has_crds: true,
        services: services.into_iter().map(|SlimService(service)| service).collect(),
        failed_reads: vec![FailedRead {
            resource: "servicegroups".to_owned(),
            reason: "your permissions don't cover pools, nodes, DSR and traffic (docs/kubectl.md#install)".to_owned(),
        }],
        ..ClusterSnapshot::default()
    };

    let slices = list_objects(Api::namespaced(client.clone(), &key.namespace), &all).await;
    cluster.slices = cluster.or_record_failure("endpointslices", slices);
    let policies = list_objects(Api::namespaced(client.clone(), &key.namespace), &all).await;
    let namespace = PolicyNamespace {
        policies: cluster.or_record_failure("networkpolicies", policies),
        ..PolicyNamespace::default()
    };
    cluster.policy_namespaces.push(namespace);
    Ok(cluster)
}

fn convert_event(event: core::Event) -> Event {
    let series = event.series.and_then(|it| it.count.zip(it.last_observed_time));
    Event {
        regarding: Some(event.involved_object),
        type_: event.type_,
        reason: event.reason,
        note: event.message,
        event_time: event.event_time,
        deprecated_last_timestamp: event.last_timestamp,
        series: series.map(|(count, last_observed_time)| EventSeries {
            count,
            last_observed_time,
        }),
        reporting_controller: event.reporting_component,
        ..Event::default()
    }
}
