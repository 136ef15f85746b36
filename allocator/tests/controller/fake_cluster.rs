//! A fake API server for Services and ServiceGroups, with the allocator's controller, in virtual time.
//!
//! The server rejects writes with a stale resourceVersion, and may lose requests or responses.
//! [`FakeCluster::execute_effect`] carries out the controller's effects. Their results are inputs of the next step, as
//! in the allocator's runtime.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allocator::controller::{
    AllocatorConfig, Controller, Effect, Input, NamedWatchEvent, NamespaceLabels, Now, ServiceWriteOutcome,
};
use allocator::ipam::NetboxCredentials;
use allocator::metrics::AllocatorMetrics;
use crds::{Classes, ServiceGroup, ServiceKey, SlimService};
use daemon::ApiError;
use decisions::Uptime;
use decisions::allocation::groups::validation::GroupKey;
use decisions::allocation::history::{self, StoredSegment};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher::Event;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriteFault {
    #[default]
    None,
    RequestLost,
    ResponseLost,
}

#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub(crate) struct FakeCluster {
    pub(crate) services: BTreeMap<ServiceKey, Service>,
    pub(crate) groups: BTreeMap<GroupKey, Arc<ServiceGroup>>,
    namespaces: BTreeMap<String, NamespaceLabels>,
    /// While the Namespace watch lags, the events that it hasn't delivered.
    delayed_namespace_events: Option<Vec<Input>>,
    /// Requests for Namespaces are rejected with this HTTP status.
    pub(crate) namespace_rejection: Option<u16>,
    /// Objects of the address history, by name.
    pub(crate) history: BTreeMap<String, StoredSegment>,
    version: u64,
    time: Uptime,
    pub(crate) write_fault: WriteFault,
    /// Another client changes every Service just before the controller's next write arrives.
    pub(crate) has_racing_writer: bool,
    /// Services whose writes are rejected, with the HTTP status.
    pub(crate) rejected: BTreeMap<ServiceKey, u16>,
    /// A mutating webhook applies this merge patch after each of the controller's writes.
    pub(crate) webhook_patch: Option<Value>,
    /// Watch events are dropped.
    pub(crate) is_watch_down: bool,
    pub(crate) is_one_input_per_step: bool,
    /// The classes that the next controller serves.
    pub(crate) classes: Classes,
    /// The next controller expects LBNodes.
    pub(crate) has_agents: bool,
    /// Applies to the next controller.
    pub(crate) ignores_foreign_annotations: bool,
    pub(crate) controller: Controller,
    /// The metrics of the current controller.
    pub(crate) metrics: AllocatorMetrics,
    started_at: Uptime,
    pub(crate) inputs: Vec<Input>,
    /// Number of steps since the time last advanced.
    steps: usize,
}

/// Converts through JSON, as a watch does.
pub(crate) fn to_slim(service: &Service) -> SlimService {
    serde_json::from_value(serde_json::to_value(service).unwrap()).unwrap()
}

fn new_controller(
    classes: &Classes,
    has_agents: bool,
    ignores_foreign_annotations: bool,
    metrics: &AllocatorMetrics,
) -> Controller {
    let config = AllocatorConfig {
        namespace: "purelb".into(),
        classes: classes.clone(),
        instance: "allocator".into(),
        netbox: NetboxCredentials::new("", ""),
        has_agents,
        marks_dead_pods: false,
        ignores_foreign_annotations,
    };
    Controller::new(config, metrics.clone())
}

impl Default for FakeCluster {
    fn default() -> Self {
        let mut cluster = Self {
            services: BTreeMap::new(),
            groups: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            delayed_namespace_events: None,
            namespace_rejection: None,
            history: BTreeMap::new(),
            version: 0,
            time: Uptime::ZERO,
            write_fault: WriteFault::None,
            has_racing_writer: false,
            rejected: BTreeMap::new(),
            webhook_patch: None,
            is_watch_down: false,
            is_one_input_per_step: false,
            classes: Classes::default(),
            has_agents: false,
            ignores_foreign_annotations: false,
            controller: Controller::default(),
            metrics: AllocatorMetrics::default(),
            started_at: Uptime::ZERO,
            inputs: Vec::new(),
            steps: 0,
        };
        cluster.restart();
        cluster
    }
}

impl FakeCluster {
    pub(crate) fn wall_clock(&self) -> Timestamp {
        let start: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        start.saturating_add(self.time.since_start()).unwrap()
    }

    pub(crate) fn advance_time(&mut self, duration: Duration) {
        self.time += duration;
        if !duration.is_zero() {
            self.steps = 0;
        }
    }

    pub(crate) const fn uptime(&self) -> Uptime {
        self.time
    }

    /// Kills and restarts the allocator.
    pub(crate) fn restart(&mut self) {
        self.metrics = AllocatorMetrics::default();
        self.controller = new_controller(
            &self.classes,
            self.has_agents,
            self.ignores_foreign_annotations,
            &self.metrics,
        );
        self.started_at = self.time;
        self.inputs = vec![
            Input::Node(Event::Init),
            Input::Node(Event::InitDone),
            Input::ApiServerEndpoints(Event::Init),
            Input::ApiServerEndpoints(Event::InitDone),
            Input::ServiceCidrsUnsupported,
        ];
        self.relist();
    }

    /// Restarts the watches with a listing.
    pub(crate) fn relist(&mut self) {
        self.is_watch_down = false;
        self.inputs.push(Input::Service(Event::Init));
        let services = self.services.values().map(|service| Event::InitApply(to_slim(service)));
        self.inputs.extend(services.map(Input::Service));
        self.inputs.push(Input::Service(Event::InitDone));

        self.inputs.push(Input::ServiceGroup(Event::Init));
        let groups = self
            .groups
            .values()
            .map(|group| Event::InitApply(group.as_ref().clone()));
        self.inputs.extend(groups.map(Input::ServiceGroup));
        self.inputs.push(Input::ServiceGroup(Event::InitDone));

        self.inputs.push(Input::Namespace(Event::Init));
        if self.namespace_rejection.is_none() {
            let namespaces = self.namespaces.clone().into_iter().map(Event::InitApply);
            self.inputs.extend(namespaces.map(Input::Namespace));
            self.inputs.push(Input::Namespace(Event::InitDone));
        }
    }

    fn send_watch_event(&mut self, input: Input) {
        if !self.is_watch_down {
            self.inputs.push(input);
        }
    }

    fn next_version(&mut self) -> String {
        self.version += 1;
        self.version.to_string()
    }

    /// Creates or replaces a Service.
    pub(crate) fn put_service(&mut self, key: &ServiceKey, mut object: Value) {
        let metadata = match self.services.get(key) {
            Some(existing) => (
                existing.metadata.uid.clone(),
                existing.metadata.creation_timestamp.clone(),
            ),
            None => (None, None),
        };

        let version = self.next_version();
        object["metadata"]["namespace"] = key.namespace.as_str().into();
        object["metadata"]["name"] = key.name.as_str().into();
        object["metadata"]["uid"] = metadata.0.unwrap_or_else(|| format!("u{version}")).into();
        object["metadata"]["creationTimestamp"] = match metadata.1 {
            Some(created) => json!(created),
            None => self.wall_clock().to_string().into(),
        };
        object["metadata"]["resourceVersion"] = version.into();

        let service: Service = serde_json::from_value(object).unwrap();
        self.send_watch_event(Input::Service(Event::Apply(to_slim(&service))));
        self.services.insert(key.clone(), service);
    }

    /// Changes a Service if it exists.
    pub(crate) fn edit_service(&mut self, key: &ServiceKey, change: impl FnOnce(&mut Service)) {
        if let Some(mut service) = self.services.get(key).cloned() {
            change(&mut service);
            self.put_service(key, serde_json::to_value(service).unwrap());
        }
    }

    /// Applies a merge patch to a Service.
    pub(crate) fn patch_service(&mut self, key: &ServiceKey, patch: &Value) {
        let mut object = json!(self.services[key]);
        merge_patch(&mut object, patch);
        self.put_service(key, object);
    }

    /// Deletes a Service. It stays until its finalizers are removed.
    pub(crate) fn delete_service(&mut self, key: &ServiceKey) {
        let now = Time(self.wall_clock());
        let Some(service) = self.services.get(key) else { return };
        if service.metadata.finalizers.iter().flatten().next().is_some() {
            self.edit_service(key, |service| {
                service.metadata.deletion_timestamp.get_or_insert(now);
            });
        } else {
            self.force_delete_service(key);
        }
    }

    /// Deletes a Service in spite of its finalizers.
    pub(crate) fn force_delete_service(&mut self, key: &ServiceKey) {
        if let Some(mut service) = self.services.remove(key) {
            service.metadata.resource_version = Some(self.next_version());
            self.send_watch_event(Input::Service(Event::Delete(to_slim(&service))));
        }
    }

    /// Creates or replaces a ServiceGroup.
    pub(crate) fn put_group(&mut self, name: &str, spec: &Value) {
        self.put_group_in_namespace("purelb", name, spec);
    }

    pub(crate) fn put_group_in_namespace(&mut self, namespace: &str, name: &str, spec: &Value) {
        let key: GroupKey = (namespace.into(), name.into());
        let existing = self.groups.get(&key);
        let created = existing.and_then(|existing| existing.metadata.creation_timestamp.clone());
        let status = existing.and_then(|existing| existing.status.clone());
        let created = created.map_or_else(|| self.wall_clock().to_string().into(), |created| json!(created));

        let version = self.next_version();
        let object = json!({
            "apiVersion": "purelb.io/v2", "kind": "ServiceGroup",
            "metadata": {
                "namespace": namespace, "name": name, "uid": format!("{namespace}/{name}"),
                "creationTimestamp": created, "resourceVersion": version,
            },
            "spec": spec, "status": status,
        });

        let group: ServiceGroup = serde_json::from_value(object).unwrap();
        self.send_watch_event(Input::ServiceGroup(Event::Apply(group.clone())));
        self.groups.insert(key, Arc::new(group));
    }

    pub(crate) fn delete_group(&mut self, name: &str) {
        if let Some(group) = self.groups.remove(&("purelb".into(), name.into())) {
            self.send_watch_event(Input::ServiceGroup(Event::Delete(group.as_ref().clone())));
        }
    }

    /// Creates a Namespace, or changes its label `team`.
    pub(crate) fn put_namespace(&mut self, name: &str, team: Option<&str>) {
        self.version += 1;
        let namespace = NamespaceLabels {
            resource_version: self.version,
            labels: team.map(|team| ("team".into(), team.into())).into_iter().collect(),
        };
        self.namespaces.insert(name.to_owned(), namespace.clone());
        self.send_namespace_event(Event::Apply((name.to_owned(), namespace)));
    }

    pub(crate) fn delete_namespace(&mut self, name: &str) {
        self.version += 1;
        let mut namespace = self.namespaces.remove(name).unwrap();
        namespace.resource_version = self.version;
        self.send_namespace_event(Event::Delete((name.to_owned(), namespace)));
    }

    fn send_namespace_event(&mut self, event: NamedWatchEvent<NamespaceLabels>) {
        match &mut self.delayed_namespace_events {
            Some(delayed) => delayed.push(Input::Namespace(event)),
            None => self.send_watch_event(Input::Namespace(event)),
        }
    }

    /// Makes the Namespace watch lag until [`Self::deliver_namespace_events`] is called.
    pub(crate) fn delay_namespace_events(&mut self) {
        self.delayed_namespace_events.get_or_insert_default();
    }

    pub(crate) fn deliver_namespace_events(&mut self) {
        self.inputs
            .extend(self.delayed_namespace_events.take().unwrap_or_default());
    }

    fn read_namespace(&self, name: &str) -> Result<NamespaceLabels, ApiError> {
        let found = self
            .namespace_rejection
            .map_or_else(|| self.namespaces.get(name).ok_or(404), Err);
        found.cloned().map_err(|code| ApiError::Rejected {
            code,
            message: "no namespace".into(),
            retry_after: None,
        })
    }

    /// Runs the controller's next step. Returns `None` if there is none before `until`.
    pub(crate) fn step(&mut self, until: Uptime) -> Option<Vec<Effect>> {
        let deadline = self
            .controller
            .next_deadline()
            .map(|uptime| self.started_at + uptime.since_start());
        if self.inputs.is_empty() {
            let deadline = deadline.filter(|deadline| *deadline <= until)?;
            self.advance_time(deadline.saturating_duration_since(self.time));
        }

        self.steps += 1;
        assert!(self.steps < 10_000, "the controller does not come to rest");

        let now = Now {
            uptime: Uptime::ZERO + (self.time - self.started_at),
            wall_clock: self.wall_clock(),
        };
        let max_inputs = if self.is_one_input_per_step { 1 } else { usize::MAX };
        let inputs: Vec<Input> = self.inputs.drain(..max_inputs.min(self.inputs.len())).collect();
        Some(self.controller.step(now, inputs))
    }

    /// Queues an input, even if the watches are down.
    pub(crate) fn push_input(&mut self, input: Input) {
        self.inputs.push(input);
    }

    /// Carries out an effect. Requests to providers are ignored.
    pub(crate) fn execute_effect(&mut self, effect: Effect) {
        match effect {
            Effect::WriteService { service, patch, .. } => {
                let result = self.write_service(&service, &patch);
                self.inputs.push(Input::ServiceWritten(service, result));
            }
            Effect::ReadWriters(key, part) => {
                let writers = serde_json::from_value(json!(self.services.get(&key))).unwrap_or_default();
                self.inputs.push(Input::WritersRead(key, part, writers));
            }
            Effect::ReadNamespace(name) => {
                let result = self.read_namespace(&name);
                self.inputs.push(Input::NamespaceRead(name, result));
            }
            Effect::WriteGroupStatus(key, status) => {
                let result = self.write_group_status(&key, *status);
                self.inputs.push(Input::GroupStatusWritten(key, result));
            }

            Effect::ReadHistory => {
                let segments = history::config_map_names()
                    .map(|name| self.history.get(&name).cloned())
                    .map(Option::unwrap_or_default)
                    .collect();
                self.inputs.push(Input::HistoryRead(Ok(segments)));
            }
            Effect::WriteHistory(writes) => {
                let written = writes.into_iter().map(|write| {
                    let (ring, slot) = write.slot;
                    self.history
                        .insert(history::config_map_name(ring, slot), write.contents);
                    (write.slot, Ok(Some("1".to_owned())))
                });
                let written = written.collect();
                self.inputs.push(Input::HistoryWritten(written));
            }

            Effect::EmitEvent(..)
            | Effect::SetReady
            | Effect::SetProvider(..)
            | Effect::WriteAgentStatus(..)
            | Effect::MarkAgentDown(..)
            | Effect::MarkPodsNotReady(_)
            | Effect::Allocate { .. }
            | Effect::Release { .. }
            | Effect::FetchStats(_) => {}
        }
    }

    /// Runs the controller, and returns all its effects.
    pub(crate) fn run_for(&mut self, duration: Duration) -> Vec<Effect> {
        let until = self.time + duration;
        let mut all_effects = Vec::new();
        while let Some(effects) = self.step(until) {
            for effect in effects {
                all_effects.push(effect.clone());
                self.execute_effect(effect);
            }
        }
        self.time = until;
        all_effects
    }

    pub(crate) fn patched_service(&self, key: &ServiceKey, patch: &Value) -> Option<Service> {
        let mut object = serde_json::to_value(self.services.get(key)?).unwrap();
        let mut patch = patch.clone();
        patch_finalizers(&mut object, &mut patch);
        merge_patch(&mut object, &patch);
        Some(serde_json::from_value(object).unwrap())
    }

    /// Whether a patch has the Service's current resourceVersion.
    pub(crate) fn is_patch_current(&self, key: &ServiceKey, patch: &Value) -> bool {
        let version = self
            .services
            .get(key)
            .map(|existing| json!(existing.metadata.resource_version));
        version.is_some_and(|version| patch["metadata"]["resourceVersion"] == version)
    }

    fn write_service(&mut self, key: &ServiceKey, patch: &Value) -> Result<ServiceWriteOutcome, ApiError> {
        let unreachable = ApiError::Unreachable("connection refused".into());
        if self.write_fault == WriteFault::RequestLost {
            return Err(unreachable);
        }

        if std::mem::take(&mut self.has_racing_writer) {
            for key in self.services.keys().cloned().collect::<Vec<_>>() {
                self.edit_service(&key, |service| {
                    let annotations = service.metadata.annotations.get_or_insert_default();
                    annotations.insert("example.org/edited".into(), "true".into());
                });
            }
        }

        let rejection = |code, message: &str| ApiError::Rejected {
            code,
            message: message.into(),
            retry_after: None,
        };
        let Some(patched) = self.patched_service(key, patch) else {
            return Err(rejection(404, "not found"));
        };
        if let Some(code) = self.rejected.get(key) {
            return Err(rejection(*code, "a webhook says no"));
        }
        if !self.is_patch_current(key, patch) {
            return Ok(ServiceWriteOutcome::Conflict(Box::new(to_slim(&self.services[key]))));
        }

        let mut patched = json!(patched);
        merge_patch(&mut patched, self.webhook_patch.as_ref().unwrap_or(&json!({})));
        self.put_service(key, patched);
        let written = self.services[key].clone();
        let has_finalizers = written.metadata.finalizers.iter().flatten().next().is_some();
        if written.metadata.deletion_timestamp.is_some() && !has_finalizers {
            self.force_delete_service(key);
        }

        match self.write_fault {
            WriteFault::ResponseLost => Err(unreachable),
            _ => Ok(ServiceWriteOutcome::Applied(Box::new(to_slim(&written)))),
        }
    }

    fn write_group_status(&mut self, key: &GroupKey, status: crds::ServiceGroupStatus) -> Result<(), ApiError> {
        if self.write_fault == WriteFault::RequestLost {
            return Err(ApiError::Unreachable("connection refused".into()));
        }

        let version = self.next_version();
        let Some(existing) = self.groups.get(key) else {
            return Ok(());
        };
        let mut group = existing.as_ref().clone();
        group.status = Some(status);
        group.metadata.resource_version = Some(version);

        self.send_watch_event(Input::ServiceGroup(Event::Apply(group.clone())));
        self.groups.insert(key.clone(), Arc::new(group));
        match self.write_fault {
            WriteFault::ResponseLost => Err(ApiError::Unreachable("no answer".into())),
            _ => Ok(()),
        }
    }
}

/// Applies the finalizers of a strategic merge patch, and removes them from the patch.
fn patch_finalizers(object: &mut Value, patch: &mut Value) {
    let Some(patch) = patch.get_mut("metadata").and_then(Value::as_object_mut) else {
        return;
    };
    let mut names = |key: &str| -> Vec<Value> {
        let names = patch.remove(key).unwrap_or_default();
        names.as_array().cloned().unwrap_or_default()
    };
    let (added, removed) = (names("finalizers"), names("$deleteFromPrimitiveList/finalizers"));

    let mut finalizers = object["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    finalizers.extend(added);
    finalizers.retain(|name| !removed.contains(name));
    object["metadata"]["finalizers"] = finalizers.into();
}

/// A merge patch, RFC 7386.
pub(crate) fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };

    if !target.is_object() {
        *target = json!({});
    }
    let target = target.as_object_mut().unwrap();
    for (key, value) in patch {
        if value.is_null() {
            target.remove(key);
        } else {
            merge_patch(target.entry(key.clone()).or_insert(Value::Null), value);
        }
    }
}
