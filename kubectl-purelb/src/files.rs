//! The objects of `check -f`: validates them, and builds the cluster that they would lead to.

use std::collections::BTreeSet;

use crds::{LBNodeAgent, ServiceGroup, Slim};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::documents::{Document, Documents};
use crate::finding::{Finding, PLB501, PLB502, PLB503};
use crate::import;
use crate::schema::{KindSchema, SCHEMAS, is_misspelling};

/// The objects of files.
#[derive(Clone, Debug, Default)]
pub struct Files {
    /// The valid Services.
    pub services: Vec<Service>,
    /// The valid ServiceGroups.
    pub groups: Vec<ServiceGroup>,
    /// The valid LBNodeAgents.
    pub agents: Vec<LBNodeAgent>,
    /// The number of objects that were validated, valid or not.
    pub checked: usize,
    /// The kinds of the other objects.
    pub other_kinds: BTreeSet<String>,
    /// Invalid objects, and parts of the files that were not checked.
    pub findings: Vec<Finding>,
}

impl Files {
    /// Validates documents, and keeps the valid objects.
    pub fn from_documents(input: &Documents) -> Self {
        let mut files = Self::default();
        for (file, reason) in &input.unreadable {
            files
                .findings
                .push(Finding::new(&PLB502, file, format!("not checked: {reason}")));
        }
        for document in &input.documents {
            files.add(document);
        }

        if files.checked == 0 {
            let message = "nothing was checked: there is no Service, ServiceGroup or LBNodeAgent. kubectl purelb import -f converts the \
                           objects of other load balancers";
            files.findings.push(Finding::new(&PLB502, "the input", message));
        }
        files
    }

    fn add(&mut self, document: &Document) {
        let object = &document.value;
        let Some(schema) = KindSchema::of(object) else {
            return self.add_other(document);
        };
        self.checked += 1;

        let mut violations = schema.validate(object);
        if violations.errors.is_empty()
            && let Err(error) = self.keep(&schema.kind, schema.stored(object))
        {
            violations.errors.push(error.to_string());
        }

        let title = title(document);
        if !violations.errors.is_empty() {
            self.findings
                .push(Finding::new(&PLB501, &title, violations.errors.join("; ")));
        }
        let unchecked = violations.unchecked.into_iter();
        self.findings
            .extend(unchecked.map(|rule| Finding::new(&PLB502, &title, rule)));
    }

    fn keep(&mut self, kind: &str, object: Value) -> serde_json::Result<()> {
        match kind {
            "Service" => self.services.push(serde_json::from_value::<Slim>(object)?.0),
            "ServiceGroup" => self.groups.push(serde_json::from_value(object)?),
            "LBNodeAgent" => self.agents.push(serde_json::from_value(object)?),
            _ => {}
        }
        Ok(())
    }

    /// Adds a document without a schema: an object of another kind, or one whose `apiVersion` or `kind` is wrong.
    fn add_other(&mut self, document: &Document) {
        let (version, kind) = (text(&document.value, "/apiVersion"), text(&document.value, "/kind"));
        let group = version.split_once('/').map_or("", |(group, _)| group);
        let is_ours = is_misspelling(group, crds::API_GROUP) || version == crds::API_GROUP;
        // Other API groups can have kinds of the same names, as Knative has Service.
        let meant = SCHEMAS.iter().rev().find(|known| is_misspelling(kind, &known.kind));
        let meant = meant.filter(|_| is_ours || !group.contains('.'));

        let error = if let Some(meant) = meant {
            format!("write apiVersion: {} and kind: {}", meant.api_version, meant.kind)
        } else if is_ours {
            "its kind must be ServiceGroup or LBNodeAgent".to_owned()
        } else if version.is_empty() || kind.is_empty() {
            // Directories also contain values of charts and the like.
            if document.is_in_directory {
                return;
            }
            "it has no apiVersion or no kind".to_owned()
        } else {
            if import::converts(group, kind) {
                let message = "not checked: it belongs to another load balancer. kubectl purelb import -f converts it";
                self.findings.push(Finding::new(&PLB503, title(document), message));
            }
            self.other_kinds.insert(kind.to_owned());
            return;
        };
        self.checked += 1;
        self.findings.push(Finding::new(&PLB501, title(document), error));
    }

    /// A cluster as it would be if these were applied in `namespace` where they name none.
    pub fn applied(&self, cluster: &Cluster, namespace: &str) -> Cluster {
        let mut after = cluster.clone();
        for group in &self.groups {
            put(&mut after.groups, group, namespace, cluster.now, |new, known| {
                new.status.clone_from(&known.status);
            });
        }
        for agent in &self.agents {
            put(&mut after.agents, agent, namespace, cluster.now, |_, _| {});
        }
        for service in &self.services {
            let mut service = service.clone();
            // The API server gives one to every Service that asks for none.
            if let Some(spec) = &mut service.spec
                && spec.cluster_ip.is_none()
            {
                spec.cluster_ip = Some("to be given".to_owned());
            }
            put(&mut after.services, &service, namespace, cluster.now, |new, known| {
                new.status.clone_from(&known.status);
                if let (Some(new), Some(known)) = (&mut new.spec, &known.spec) {
                    new.cluster_ip.clone_from(&known.cluster_ip);
                    new.cluster_ips.clone_from(&known.cluster_ips);
                    new.ip_families = new.ip_families.take().or_else(|| known.ip_families.clone());
                }
            });
        }
        after.has_kinds = true;
        after
    }
}

/// Puts an object in the place of the one of its name, of which `keep` takes over what files do not say.
fn put<K>(objects: &mut Vec<K>, object: &K, namespace: &str, now: Timestamp, keep: impl Fn(&mut K, &K))
where
    K: Resource + Clone,
{
    let mut object = object.clone();
    let meta = object.meta_mut();
    meta.namespace.get_or_insert_with(|| namespace.to_owned());
    let (namespace, name) = (meta.namespace.clone(), meta.name.clone());
    let place = objects
        .iter()
        .position(|known| known.meta().namespace == namespace && known.meta().name == name);
    if let Some(known) = place.and_then(|place| objects.get_mut(place)) {
        object
            .meta_mut()
            .creation_timestamp
            .clone_from(&known.meta().creation_timestamp);
        object
            .meta_mut()
            .resource_version
            .clone_from(&known.meta().resource_version);
        object.meta_mut().uid.clone_from(&known.meta().uid);
        keep(&mut object, known);
        *known = object;
    } else {
        object.meta_mut().creation_timestamp = Some(Time(now));
        objects.push(object);
    }
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// A document as findings name it, such as `ServiceGroup default in groups.yaml`.
fn title(document: &Document) -> String {
    let words = ["/kind", "/metadata/name"]
        .map(|pointer| text(&document.value, pointer))
        .join(" ");
    let words = Some(words.trim()).filter(|words| !words.is_empty());
    let file = if document.file == "-" {
        "the standard input"
    } else {
        &document.file
    };
    format!("{} in {file}", words.unwrap_or("a document"))
}
