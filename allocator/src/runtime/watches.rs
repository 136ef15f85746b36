//! Starts the watches that feed the controller.
//!
//! `ServiceCIDR`s are watched so that the whole cluster IP range can be reserved. They are in `networking.k8s.io/v1`
//! since Kubernetes 1.33. Earlier versions have them in `v1beta1`, if that API is enabled.

use std::time::Duration;

use crds::Parsed;
use daemon::{EventRecorder, WatchSelector, spawn_watch_with_events};
use decisions::allocation::cluster_addresses::{from_endpoint_slice, from_node, from_service_cidr};
use decisions::allocation::nodes::reports::NodeReport;
use decisions::placement::api_cache::SLICE_LABEL_SELECTOR;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use kube::{Client, ResourceExt};
use tokio::sync::mpsc;

use crate::controller::{AllocatorConfig, Input, NamespaceLabels, to_named_event};

const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Starts all watches. `recorder` emits an event for each object that has an unreadable field.
pub(super) fn spawn_watches(
    client: &Client,
    config: &AllocatorConfig,
    recorder: &EventRecorder,
    tx: &mpsc::UnboundedSender<Input>,
) {
    let all = WatchSelector::default();
    spawn_watch_with_events(Api::all(client.clone()), all, recorder, tx, Input::Service);
    spawn_watch_with_events(Api::all(client.clone()), all, recorder, tx, Input::ServiceGroup);
    daemon::spawn_watch(Api::all(client.clone()), all, tx, |event| {
        Input::Namespace(to_named_event(event, NamespaceLabels::from_namespace))
    });
    spawn_watch_with_events(Api::all(client.clone()), all, recorder, tx, |event| {
        Input::Node(to_named_event(event, |node| (from_node(node), node.labels().clone())))
    });

    // Watch only the EndpointSlice that the API server writes. Users can write the other slices in this namespace, so
    // those can't be trusted.
    let api_server_slice = WatchSelector {
        fields: Some("metadata.name=kubernetes"),
        ..all
    };
    let slices = Api::namespaced(client.clone(), "default");
    spawn_watch_with_events(slices, api_server_slice, recorder, tx, |event| {
        Input::ApiServerEndpoints(to_named_event(event, from_endpoint_slice))
    });

    if config.has_agents {
        let lbnodes = Api::namespaced(client.clone(), &config.namespace);
        spawn_watch_with_events(lbnodes, all, recorder, tx, |event| {
            Input::LBNode(to_named_event(event, NodeReport::from_lbnode))
        });
        // Watch all namespaces, so that an LBNodeAgent in the wrong one gets a warning event.
        spawn_watch_with_events(Api::all(client.clone()), all, recorder, tx, Input::LBNodeAgent);
    }

    // Lists run one at a time, in this order. The EndpointSlices come last, because allocation doesn't need them, and
    // they can be the longest list.
    let (client, tx, has_agents) = (client.clone(), tx.clone(), config.has_agents);
    tokio::spawn(async move {
        watch_service_cidrs(client.clone(), tx.clone()).await;
        if has_agents {
            let slices = WatchSelector {
                labels: Some(SLICE_LABEL_SELECTOR),
                ..all
            };
            // The agents emit the events about unreadable EndpointSlices.
            daemon::spawn_watch(Api::all(client), slices, &tx, Input::EndpointSlice);
        }
    });
}

/// Watches `ServiceCIDR`s, using the newest API version that the server supports.
async fn watch_service_cidrs(client: Client, tx: mpsc::UnboundedSender<Input>) {
    for version in ["v1", "v1beta1"] {
        let api_version = format!("networking.k8s.io/{version}");
        let kinds = loop {
            match client.list_api_group_resources(&api_version).await {
                Ok(list) => break list.resources,
                Err(kube::Error::Api(status)) if status.is_not_found() => break Vec::new(),
                Err(error) => tracing::warn!(%error, "cannot discover the API group networking.k8s.io, will try again"),
            }
            if tx.is_closed() {
                return;
            }
            tokio::time::sleep(DISCOVERY_RETRY_DELAY).await;
        };

        if kinds.iter().any(|kind| kind.name == "servicecidrs") {
            let kind = GroupVersionKind::gvk("networking.k8s.io", version, "ServiceCIDR");
            let resource = ApiResource::from_gvk_with_plural(&kind, "servicecidrs");
            let api: Api<Parsed<DynamicObject>> = Api::all_with(client, &resource);
            daemon::spawn_watch(api, WatchSelector::default(), &tx, |event| {
                Input::ServiceCidr(to_named_event(event, from_service_cidr))
            });
            return;
        }
    }

    tracing::info!("this API server has no ServiceCIDRs: only the cluster IPs of existing Services are known");
    let _ = tx.send(Input::ServiceCidrsUnsupported);
}
