//! Validates the objects of `check -f`, and builds a snapshot of the cluster as it would be after applying them.

use std::collections::{BTreeMap, BTreeSet};

use crds::annotations::{FOREIGN_KEYS, KEY_PREFIX, LAST_ADDRESSES, MANAGED_KEYS};
use crds::{LBNodeAgent, ServiceGroup, ServiceKey, SlimService};
use decisions::allocation::report::lint::UNALLOCATED_NODE_PORT;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::{Resource, ResourceExt};
use serde_json::Value;

use crate::cluster::snapshot::ClusterSnapshot;
use crate::cluster::subject::Subject;
use crate::finding::{Finding, PLB501, PLB502, PLB503};
use crate::input::files::{InputFiles, YamlDocument, string_at};
use crate::input::schema::{KindSchema, SCHEMAS, is_misspelling, join_errors};
use crate::migrate::import;

/// The objects in the files of `check -f`, after validation.
#[derive(Clone, Debug, Default)]
pub struct CheckedManifests {
    /// The valid Services.
    pub services: Vec<Service>,
    /// The valid ServiceGroups.
    pub groups: Vec<ServiceGroup>,
    /// The valid LBNodeAgents.
    pub agent_configs: Vec<LBNodeAgent>,
    /// The labels of the Namespaces. These objects aren't validated.
    pub namespace_labels: BTreeMap<String, BTreeMap<String, String>>,
    /// The number of objects that were validated, valid or not.
    pub checked_count: usize,
    /// The kinds of the objects that were not validated.
    pub other_kinds: BTreeSet<String>,
    /// Findings about invalid objects, and about parts of the files that were not checked.
    pub findings: Vec<Finding>,
}

impl CheckedManifests {
    /// Validates documents, and keeps the valid objects.
    pub fn from_documents(input: &InputFiles) -> Self {
        let mut manifests = Self::default();
        for (file, reason) in &input.unreadable {
            let message = format!("not checked: {reason}");
            manifests
                .findings
                .push(PLB502.finding(Subject::Input(file.clone()), message));
        }
        for document in &input.documents {
            manifests.add_document(document);
        }

        if manifests.checked_count == 0 {
            let message = "nothing was checked: there is no Service, ServiceGroup or LBNodeAgent. kubectl purelb \
                           import -f converts the objects of other load balancers";
            manifests
                .findings
                .push(PLB502.finding(Subject::Input("the input".to_owned()), message));
        }
        manifests
    }

    fn add_document(&mut self, document: &YamlDocument) {
        let object = &document.value;
        if string_at(object, "/kind") == "Namespace"
            && let Ok(namespace) = serde_json::from_value::<Namespace>(object.clone())
        {
            self.namespace_labels
                .insert(namespace.name_any(), namespace.labels().clone());
        }

        let Some(schema) = KindSchema::for_object(object) else {
            return self.add_unknown_kind(document);
        };
        self.checked_count += 1;

        let mut violations = schema.validate(object);
        if violations.errors.is_empty()
            && let Err(error) = self.store_object(&schema.kind, schema.with_defaults(object))
        {
            violations.errors.push(error.to_string());
        }

        let subject = document_subject(document);
        if !violations.errors.is_empty() {
            self.findings
                .push(PLB501.finding(&subject, join_errors(&violations.errors)));
        }
        self.findings.extend(
            violations
                .unchecked
                .into_iter()
                .map(|rule| PLB502.finding(&subject, rule)),
        );
    }

    fn store_object(&mut self, kind: &str, object: Value) -> serde_json::Result<()> {
        match kind {
            "Service" => self.services.push(parse_service(object)?),
            "ServiceGroup" => self.groups.push(serde_json::from_value(object)?),
            "LBNodeAgent" => self.agent_configs.push(serde_json::from_value(object)?),
            _ => {}
        }
        Ok(())
    }

    /// Adds a document without a schema: an object of another kind, or one whose `apiVersion` or `kind` is wrong.
    fn add_unknown_kind(&mut self, document: &YamlDocument) {
        let version = string_at(&document.value, "/apiVersion");
        let kind = string_at(&document.value, "/kind");
        let group = version.split_once('/').map_or("", |(group, _)| group);
        let is_purelb_group = is_misspelling(group, crds::API_GROUP) || version == crds::API_GROUP;
        // Other API groups can have kinds with the same names. For example, Knative has a Service kind.
        let intended = SCHEMAS.iter().rev().find(|schema| is_misspelling(kind, &schema.kind));
        let intended = intended.filter(|_| is_purelb_group || !group.contains('.'));

        let error = if let Some(intended) = intended {
            format!("write apiVersion: {} and kind: {}", intended.api_version, intended.kind)
        } else if is_purelb_group {
            "its kind must be ServiceGroup or LBNodeAgent".to_owned()
        } else if version.is_empty() || kind.is_empty() {
            // A directory can also contain files that aren't manifests, such as Helm values.
            if document.is_in_directory {
                return;
            }
            "it has no apiVersion or no kind".to_owned()
        } else {
            if import::is_convertible(group, kind) {
                let message = "not checked: it belongs to another load balancer. kubectl purelb import -f converts it";
                self.findings.push(PLB503.finding(document_subject(document), message));
            }
            self.other_kinds.insert(kind.to_owned());
            return;
        };
        self.checked_count += 1;
        self.findings.push(PLB501.finding(document_subject(document), error));
    }

    /// The keys of the Services. Those without a namespace go into `namespace`.
    pub(crate) fn service_keys(&self, namespace: &str) -> BTreeSet<ServiceKey> {
        let key = |service: &Service| {
            ServiceKey::new(
                service.metadata.namespace.as_deref().unwrap_or(namespace),
                service.name_any(),
            )
        };
        self.services.iter().map(key).collect()
    }

    /// The cluster as it would be after these objects are applied. Objects without a namespace go into `namespace`.
    pub fn apply_to(&self, cluster: &ClusterSnapshot, namespace: &str) -> ClusterSnapshot {
        let mut after = cluster.clone();
        let (groups, agents) = (self.groups.iter().cloned(), self.agent_configs.iter().cloned());
        upsert_all(&mut after.groups, groups, namespace, cluster.now, |new, existing| {
            new.status.clone_from(&existing.status);
        });
        upsert_all(&mut after.agent_configs, agents, namespace, cluster.now, |_, _| {});

        // `kubectl apply` keeps the labels that other clients have set.
        for (name, labels) in &self.namespace_labels {
            let existing = after.namespace_labels.entry(name.clone()).or_default();
            existing.extend(labels.clone());
            existing.insert(crds::selector::NAMESPACE_NAME_LABEL.to_owned(), name.clone());
        }

        let services = self.services.iter().cloned().map(|mut service| {
            // The API server assigns a cluster IP to every Service that doesn't specify one.
            if let Some(spec) = &mut service.spec
                && spec.cluster_ip.is_none()
            {
                spec.cluster_ip = Some("to be given".to_owned());
            }
            service
        });
        upsert_all(&mut after.services, services, namespace, cluster.now, copy_live_fields);

        after.has_crds = true;
        after
    }
}

/// Parses a Service, and marks the ports that would get a node port.
fn parse_service(object: Value) -> serde_json::Result<Service> {
    let allocates = object.pointer("/spec/allocateLoadBalancerNodePorts") != Some(&Value::Bool(false));
    let SlimService(mut service) = serde_json::from_value(object)?;
    for port in service.spec.iter_mut().flat_map(|spec| spec.ports.iter_mut().flatten()) {
        port.node_port = port.node_port.or(allocates.then_some(UNALLOCATED_NODE_PORT));
    }
    Ok(service)
}

/// Copies the fields of a Service that the cluster has set.
fn copy_live_fields(new: &mut Service, existing: &Service) {
    new.status.clone_from(&existing.status);
    if let (Some(new), Some(existing)) = (&mut new.spec, &existing.spec) {
        new.cluster_ip.clone_from(&existing.cluster_ip);
        new.cluster_ips.clone_from(&existing.cluster_ips);
        new.ip_families = new.ip_families.take().or_else(|| existing.ip_families.clone());
        if let (Some("SingleStack"), Some(families)) = (new.ip_family_policy.as_deref(), &mut new.ip_families) {
            families.truncate(1);
        }

        // `kubectl apply` keeps a NodePort, even with `allocateLoadBalancerNodePorts: false`.
        let live = existing.ports.iter().flatten();
        let node_ports: BTreeMap<i32, i32> = live.filter_map(|port| Some((port.port, port.node_port?))).collect();
        for port in new.ports.iter_mut().flatten() {
            port.node_port = node_ports.get(&port.port).copied().or(port.node_port);
        }
    }

    // `kubectl apply` keeps the annotations that the allocator wrote, and those that `move` has translated.
    let translated = FOREIGN_KEYS
        .iter()
        .filter(|(key, _, ours)| new.annotations().contains_key(*key) && ours.starts_with(KEY_PREFIX))
        .map(|(.., ours)| *ours);
    let kept: Vec<&str> = translated.chain(MANAGED_KEYS).chain([LAST_ADDRESSES]).collect();
    for (key, value) in existing.annotations() {
        if kept.contains(&key.as_str()) {
            new.annotations_mut()
                .entry(key.clone())
                .or_insert_with(|| value.clone());
        }
    }
}

/// Adds objects, or replaces existing ones with the same name. `preserve` copies the fields that manifests lack from
/// the old object.
fn upsert_all<K: Resource>(
    objects: &mut Vec<K>,
    applied: impl Iterator<Item = K>,
    namespace: &str,
    now: Timestamp,
    preserve: impl Fn(&mut K, &K),
) {
    let key_of = |object: &K| (object.meta().namespace.clone(), object.meta().name.clone());
    let mut positions: BTreeMap<_, usize> = objects.iter().map(key_of).zip(0..).collect();

    for mut object in applied {
        object.meta_mut().namespace.get_or_insert_with(|| namespace.to_owned());
        let position = *positions.entry(key_of(&object)).or_insert(objects.len());
        let new = object.meta_mut();
        if let Some(existing) = objects.get_mut(position) {
            let old = existing.meta();
            new.creation_timestamp.clone_from(&old.creation_timestamp);
            new.resource_version.clone_from(&old.resource_version);
            new.uid.clone_from(&old.uid);
            preserve(&mut object, existing);
            *existing = object;
        } else {
            new.creation_timestamp = Some(Time(now));
            objects.push(object);
        }
    }
}

/// Returns the subject that findings use for a document, such as `ServiceGroup default in groups.yaml`.
fn document_subject(document: &YamlDocument) -> Subject {
    let kind = string_at(&document.value, "/kind");
    let words = format!("{kind} {}", string_at(&document.value, "/metadata/name"));
    let words = Some(words.trim()).filter(|words| !words.is_empty());
    let file = match document.file.as_str() {
        "-" => "the standard input",
        path => path,
    };
    Subject::Input(format!("{} in {file}", words.unwrap_or("a document")))
}
