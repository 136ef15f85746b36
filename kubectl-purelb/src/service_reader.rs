//! Completes a snapshot for `explain`, or replaces it if the user may read only the Service's own objects.

use std::net::IpAddr;

use anyhow::{Result, anyhow};
use crds::service::ingress;
use crds::{ServiceKey, SlimService};
use k8s_openapi::api::core::v1::{self as core, Service};
use k8s_openapi::api::events::v1::{Event, EventSeries};
use kube::Client;
use kube::api::{Api, ListParams};

use crate::api_client::{FORBIDDEN_ADVICE, get_object, list_objects};
use crate::cluster_snapshot::{ClusterSnapshot, FailedRead, parse_service_target};
use crate::render::describe_causes;

pub(crate) async fn complete_snapshot(
    client: &Client,
    snapshot: Result<ClusterSnapshot>,
    target: &str,
    namespace: &str,
) -> Result<ClusterSnapshot> {
    let (wanted, ip) = (parse_service_target(target, namespace), target.parse::<IpAddr>().ok());
    let mut cluster = match snapshot {
        Err(error) if error.to_string().ends_with(FORBIDDEN_ADVICE) => read_namespace(client, &wanted, ip).await?,
        other => other?,
    };

    for service in &cluster.services {
        let key = ServiceKey::of(service);
        if key == wanted || key.to_string() == target || ip.is_some_and(|ip| ingress(service).contains(&ip)) {
            let by_name = ListParams::default().fields(&format!("metadata.name={}", key.name));
            let full = list_objects::<Service>(Api::namespaced(client.clone(), &key.namespace), &by_name).await;
            let spec = full.ok().and_then(|mut services| services.pop()?.spec);
            cluster.full_specs.extend(spec.map(|spec| (key, spec)));
        }
    }
    Ok(cluster)
}

async fn read_namespace(client: &Client, key: &ServiceKey, ip: Option<IpAddr>) -> Result<ClusterSnapshot> {
    let (api, all) = (Api::namespaced(client.clone(), &key.namespace), ListParams::default());
    let services = match ip {
        Some(_) => list_objects::<SlimService>(api, &all).await,
        None => get_object(api, &key.name).await.map(Vec::from_iter),
    };
    let services = services.map_err(|error| anyhow!("Services cannot be read: {}", describe_causes(&error)))?;
    let mut cluster = ClusterSnapshot {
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
    // Roles for `kubectl describe` cover the core group's events, but not always events.k8s.io.
    let of_services = all.fields("involvedObject.kind=Service");
    let events = list_objects(Api::namespaced(client.clone(), &key.namespace), &of_services).await;
    let events = cluster.or_record_failure("events", events);
    cluster.events = events.into_iter().map(convert_event).collect();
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
