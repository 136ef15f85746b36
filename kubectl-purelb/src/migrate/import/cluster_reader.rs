//! Reads the objects that `import` converts from a cluster.

use std::collections::BTreeSet;

use anyhow::Result;
use kube::Client;
use kube::api::DynamicObject;
use serde_json::Value;

use super::input::{CUSTOM_KINDS, ImportInput, SourceBalancer, TrustedNamespaces};
use super::sources::{calico, kubevip};
use crate::cluster::api_client::{list_newest_version, listing_error, server_time};
use crate::cluster::install_namespace::{ALLOCATOR_BINDING, bound_namespace};
use crate::cluster::snapshot::FailedRead;
use crate::input::files::string_at;

/// The objects that were read from a cluster for `import`.
#[derive(Clone, Debug, Default)]
pub(crate) struct FetchedObjects {
    /// The other load balancers' objects, Bellwether's objects, the Services and the Nodes.
    pub(crate) objects: Vec<Value>,
    /// The namespace in which Bellwether is installed, or the default one if it isn't installed yet.
    pub(crate) namespace: String,
    pub(crate) failed_reads: Vec<FailedRead>,
}

/// An API group, its versions with the newest first, its kinds, and a field selector.
type KindQuery = (&'static str, &'static [&'static str], &'static [&'static str], String);

/// The kinds that are read for `import`, besides the custom resources of other load balancers.
const STANDARD_KINDS: [(&str, &[&str], &[&str], &str); 7] = [
    ("", &["v1"], &["Service", "Node"], ""),
    ("rbac.authorization.k8s.io", &["v1"], &["ClusterRoleBinding"], ""),
    ("apps", &["v1"], &["DaemonSet"], ""),
    ("apps", &["v1"], &["Deployment"], "metadata.name=allocator"),
    ("purelb.io", &["v2"], &["ServiceGroup", "LBNodeAgent", "LBNode"], ""),
    (calico::API_GROUP, &["v1"], &["BGPConfiguration"], ""),
    ("", &["v1"], &["Pod"], "metadata.namespace=kube-system"),
];

/// Reads the objects that `import` converts.
///
/// # Errors
/// If the API server does not respond, or Services may not be read.
pub(crate) async fn fetch_import_objects(client: &Client) -> Result<FetchedObjects> {
    server_time(client).await?;
    let mut sources = FetchedObjects::default();
    let kinds = STANDARD_KINDS.map(|(group, versions, kinds, selector)| (group, versions, kinds, selector.to_owned()));
    let custom = CUSTOM_KINDS.map(|custom| (custom.group, custom.versions, custom.kinds, String::new()));
    sources.read_kinds(client, kinds.into_iter().chain(custom)).await?;

    // Read the workloads before the ConfigMaps. The workload of kube-vip's cloud provider can name another namespace
    // for its ConfigMap, and that namespace must then be read too.
    for (group, kinds) in [("apps", &["Deployment", "StatefulSet"][..]), ("", &["ConfigMap"])] {
        let query_in = |namespace| (group, &["v1"][..], kinds, format!("metadata.namespace={namespace}"));
        let namespaces = config_namespaces(&sources.objects).into_iter();
        sources.read_kinds(client, namespaces.map(query_in)).await?;
    }

    let binding = sources
        .objects
        .iter()
        .filter(|object| string_at(object, "/kind") == "ClusterRoleBinding")
        .find(|binding| string_at(binding, "/metadata/name") == ALLOCATOR_BINDING);
    let binding = binding.and_then(|binding| serde_json::from_value(binding.clone()).ok());
    sources.namespace = bound_namespace(binding.as_ref());
    Ok(sources)
}

impl FetchedObjects {
    /// Reads the kinds concurrently.
    async fn read_kinds(&mut self, client: &Client, kinds: impl Iterator<Item = KindQuery>) -> Result<()> {
        let mut reads = Vec::new();
        for (group, versions, kinds, selector) in kinds {
            for kind in kinds {
                let client = client.clone();
                let selector = selector.clone();
                let objects = async move { list_newest_version(&client, group, versions, kind, &selector).await };
                reads.push((*kind, tokio::spawn(objects)));
            }
        }

        for (kind, objects) in reads {
            match objects.await? {
                Ok((version, objects)) => {
                    let objects = objects.into_iter().map(|object| with_type_meta(object, &version, kind));
                    self.objects.extend(objects);
                }
                Err(error) if kind == "Service" => return Err(listing_error("Services", &error)),
                Err(error) => self.failed_reads.push(FailedRead::new(kind, &error)),
            }
        }
        Ok(())
    }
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

/// Returns the namespaces that may contain other load balancers' configuration, according to the bindings and workloads
/// in `objects`.
fn config_namespaces(objects: &[Value]) -> BTreeSet<String> {
    let input = ImportInput::new(objects, false);
    let namespaces = [SourceBalancer::Metallb, SourceBalancer::KubeVip, SourceBalancer::Cilium]
        .into_iter()
        .flat_map(|balancer| TrustedNamespaces::for_balancer(&input, balancer).namespaces);
    namespaces.chain(kubevip::config_namespaces(&input)).collect()
}
