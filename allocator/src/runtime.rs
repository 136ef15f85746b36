//! Connects the controller to the API server, the IPAM providers, Tokio and the clocks.
//!
//! This module makes no decisions. It feeds watch events and the results of earlier effects to [`Controller::step`],
//! and starts the returned effects in order. Kubernetes events go into a queue, and other requests run in background
//! tasks.

mod dead_node_pods;
mod down_agents;
mod history_storage;
mod watches;

use std::collections::HashMap;
use std::iter;
use std::sync::Arc;

use anyhow::Context;
use crds::event::ALLOCATOR;
use crds::servicegroup::Source;
use crds::store::ObjectKey;
use crds::{LBNodeAgent, Parsed, ServiceGroup, ServiceKey, SlimService};
use daemon::{ApiError, EventRecorder, Readiness, StateRequestReceiver, remove_undeclared_field};
use k8s_openapi::api::core::v1::{Namespace, Service};
use kube::api::{GetParams, Patch, PatchParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::controller::{
    AllocatorConfig, Controller, Effect, Input, NamespaceLabels, Now, PatchTarget, ServiceWriteOutcome,
};
use crate::ipam::{IpamProvider, NetboxCredentials, RpcMetrics, is_same_provider};
use crate::metrics::AllocatorMetrics;

/// Limits the concurrent reads of Namespaces, because a relist can deliver new Services in thousands of them.
static NAMESPACE_READS: Semaphore = Semaphore::const_new(8);

/// Runs the controller. Dropping the future cancels its pending writes. `readiness` is set once the initial sync is
/// complete.
///
/// # Errors
/// Fails if the input streams end unexpectedly.
pub async fn run(
    client: Client,
    config: AllocatorConfig,
    metrics: &AllocatorMetrics,
    readiness: &Readiness,
    state_requests: &mut StateRequestReceiver,
) -> anyhow::Result<()> {
    let (input_tx, mut input_rx) = mpsc::unbounded_channel();
    let dropped = metrics.client.events_dropped.clone();
    let mut runner = EffectRunner {
        recorder: EventRecorder::new(client.clone(), ALLOCATOR, &config.instance, dropped),
        client,
        namespace: config.namespace.clone(),
        readiness: readiness.clone(),
        netbox: config.netbox.clone(),
        rpc_metrics: metrics.rpc.clone(),
        providers: HashMap::new(),
        input_tx,
        cancel: CancellationToken::new().drop_guard(),
    };
    watches::spawn_watches(&runner.client, &config, &runner.recorder, &runner.input_tx);

    let mut controller = Controller::new(config, metrics.clone());
    let started_at = Instant::now();

    loop {
        let deadline = controller
            .next_deadline()
            .map(|uptime| started_at + uptime.since_start());
        let input = tokio::select! {
            input = input_rx.recv() => Some(input.context("the allocator's inputs ended")?),
            () = tokio::time::sleep_until(deadline.unwrap_or(started_at)), if deadline.is_some() => None,
            request = state_requests.next() => {
                request.reply(controller.state(Now::since(started_at)));
                continue;
            }
        };

        // Handle all pending inputs in one step.
        let pending = iter::from_fn(|| input_rx.try_recv().ok());
        let now = Now::since(started_at);
        let effects = controller.step(now, input.into_iter().chain(pending));
        runner.recorder.set_yielding(controller.has_queued_writes());
        for effect in effects {
            runner.execute(effect);
        }
    }
}

struct EffectRunner {
    client: Client,
    /// The installation namespace.
    namespace: String,
    recorder: EventRecorder,
    readiness: Readiness,
    netbox: NetboxCredentials,
    rpc_metrics: RpcMetrics,
    /// Each ServiceGroup's IPAM provider, with the configuration that it was created from.
    providers: HashMap<String, (Source, Arc<IpamProvider>)>,
    input_tx: mpsc::UnboundedSender<Input>,
    /// Cancels the background tasks when this value is dropped.
    cancel: DropGuard,
}

impl EffectRunner {
    fn execute(&mut self, effect: Effect) {
        let client = self.client.clone();
        let namespace = self.namespace.clone();
        match effect {
            Effect::EmitEvent(object, notice) => self.recorder.emit_event_for_ref(*object, &notice),
            Effect::SetReady => self.readiness.set(Ok(())),
            Effect::SetProvider(group, source) => self.set_provider(group, *source),

            Effect::WriteService { service, target, patch } => self.spawn(async move {
                let result = write_service(&client, &service, target, patch).await;
                Input::ServiceWritten(service, result)
            }),
            Effect::ReadWriters(key, part) => self.spawn(async move {
                let request = service_requests(&key).get(&key.name, &GetParams::default());
                let writers = daemon::send_request(&client, request).await;
                Input::WritersRead(key, part, writers.unwrap_or_default())
            }),
            Effect::ReadNamespace(name) => self.spawn(async move {
                let result = read_namespace(&client, &name).await;
                Input::NamespaceRead(name, result)
            }),
            Effect::WriteGroupStatus(key, status) => self.spawn(async move {
                let result = write_status::<ServiceGroup>(&client, &key, &status).await;
                Input::GroupStatusWritten(key, result)
            }),
            Effect::WriteAgentStatus(key, status) => self.spawn(async move {
                let result = write_status::<LBNodeAgent>(&client, &key, &status).await;
                Input::AgentStatusWritten(key, result)
            }),
            Effect::MarkAgentDown(key, renewed) => self.spawn(async move {
                let result = down_agents::mark_agent_down(&client, &key, renewed).await;
                Input::AgentMarkedDown(key, result)
            }),
            Effect::MarkPodsNotReady(dead_node) => self.spawn(async move {
                let result = dead_node_pods::mark_pods_not_ready(&client, &dead_node.node).await;
                Input::PodsMarked(dead_node, result)
            }),

            Effect::ReadHistory => {
                self.spawn(async move { Input::HistoryRead(history_storage::read_history(&client, &namespace).await) });
            }
            Effect::WriteHistory(writes) => self.spawn(async move {
                let mut results = Vec::new();
                for write in writes {
                    let slot = write.slot;
                    results.push((slot, history_storage::write_segment(&client, &namespace, write).await));
                }
                Input::HistoryWritten(results)
            }),

            Effect::Allocate { query, in_use } => {
                let Some(provider) = self.provider(&query.pool) else {
                    return;
                };
                self.spawn(async move {
                    let result = provider.allocate(&query, &in_use).await;
                    Input::Allocated(query.service, query.pool, result)
                });
            }
            Effect::Release { service, group, scope } => {
                let Some(provider) = self.provider(&group) else { return };
                self.spawn(async move {
                    let result = provider.release(&group, &service, &scope).await;
                    Input::Released(service, group, scope, result)
                });
            }
            Effect::FetchStats(group) => {
                let Some(provider) = self.provider(&group) else { return };
                self.spawn(async move {
                    let result = provider.fetch_stats(&group).await;
                    Input::StatsFetched(group, result)
                });
            }
        }
    }

    /// Runs `work` in a background task, and passes its result to a later step as an input. The task is cancelled if
    /// the runner is dropped.
    fn spawn(&self, work: impl Future<Output = Input> + Send + 'static) {
        let input_tx = self.input_tx.clone();
        let work = async move { _ = input_tx.send(work.await) };
        tokio::spawn(self.cancel.token().clone().run_until_cancelled_owned(work));
    }

    /// ServiceGroups with the same provider configuration share one client, and therefore one concurrency limit.
    fn set_provider(&mut self, group: String, source: Source) {
        let shared = self
            .providers
            .values()
            .find(|(other, _)| is_same_provider(other, &source));
        let provider = shared.map(|(_, provider)| provider.clone());
        let provider = provider.or_else(|| IpamProvider::new(&source, &self.netbox, &self.rpc_metrics).map(Arc::new));
        if let Some(provider) = provider {
            self.providers.insert(group, (source, provider));
        }
    }

    fn provider(&self, group: &str) -> Option<Arc<IpamProvider>> {
        self.providers.get(group).map(|(_, provider)| provider.clone())
    }
}

fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some(ALLOCATOR.into()),
        ..PatchParams::default()
    }
}

fn service_requests(key: &ServiceKey) -> Request {
    Request::new(Service::url_path(&(), Some(&key.namespace)))
}

async fn read_namespace(client: &Client, name: &str) -> Result<NamespaceLabels, ApiError> {
    let _permit = NAMESPACE_READS.acquire().await;
    let request = Request::new(Namespace::url_path(&(), None)).get(name, &GetParams::default());
    let namespace: Parsed<Namespace> = daemon::send_request(client, request).await?;
    Ok(NamespaceLabels::from_namespace(&namespace.object))
}

async fn write_service(
    client: &Client,
    key: &ServiceKey,
    target: PatchTarget,
    patch: Value,
) -> Result<ServiceWriteOutcome, ApiError> {
    let requests = service_requests(key);
    let patch = match target {
        PatchTarget::Status => Patch::Merge(patch),
        PatchTarget::Finalizers => Patch::Strategic(patch),
    };
    let request = requests.patch_subresource("status", &key.name, &patch_params(), &patch);

    match daemon::send_request::<Parsed<SlimService>>(client, request).await {
        Ok(service) => Ok(ServiceWriteOutcome::Applied(Box::new(service.object))),
        // After a conflict, fetch the current Service so that the controller can decide again.
        Err(error) if error.code() == Some(409) => {
            let request = requests.get(&key.name, &GetParams::default());
            let current: Parsed<SlimService> = daemon::send_request(client, request).await?;
            Ok(ServiceWriteOutcome::Conflict(Box::new(current.object)))
        }
        Err(error) => Err(error),
    }
}

/// Writes an object's status with server-side apply, so that fields that are no longer set get removed. Fields that the
/// installed CRD doesn't define are omitted.
async fn write_status<K: Resource<DynamicType = ()>>(
    client: &Client,
    key: &ObjectKey,
    status: &(impl Serialize + Sync),
) -> Result<(), ApiError> {
    let requests = Request::new(K::url_path(&(), Some(&key.0)));
    let mut patch = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        "status": status,
    });

    let params = PatchParams::apply(ALLOCATOR).force();
    loop {
        let request = requests.patch_subresource("status", &key.1, &params, &Patch::Apply(&patch));
        match daemon::send_request::<IgnoredAny>(client, request).await {
            Err(error) if remove_undeclared_field(&mut patch, &error).is_some() => {}
            result => return result.map(drop),
        }
    }
}
