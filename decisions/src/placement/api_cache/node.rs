//! A Node reduced, while it is read, to what the agents look at: most of a Node is its images and its conditions.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use crds::mirror::Keep;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use serde::Deserialize;

use crate::placement::plan::LabelDigests;

/// The label of nodes that load balancers leave out, whatever its value (KEP-1143).
pub(super) const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The taint of a node that is about to be deleted, for which load balancers leave it out too (KEP-3458).
pub(super) const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
/// The condition of a node whose Pods have no network yet, as cloud controllers and CNI plugins write it.
const NO_NETWORK: &str = "NetworkUnavailable";
/// The taint of a node on which Cilium does not run. Cilium does not set [`NO_NETWORK`] again after a reboot.
const CILIUM_NOT_READY: &str = "node.cilium.io/agent-not-ready";
/// How many addresses, and how many networks of Pods, are read of a Node: its own kubelet writes them.
const MOST: usize = 64;

/// A Node as it comes from the API server.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = Node)]
#[serde(from = "Wire")]
pub struct WireNode {
    metadata: ObjectMeta,
    is_to_be_deleted: bool,
    lacks_network: bool,
    internal: Box<[IpAddr]>,
    external: Box<[IpAddr]>,
    pods: Box<[IpNet]>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wire {
    metadata: Metadata,
    spec: Option<Spec>,
    status: Option<Status>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    taints: Option<Vec<Taint>>,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Taint {
    #[serde(default)]
    key: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    addresses: Option<Vec<Address>>,
    conditions: Option<Vec<Condition>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    r#type: String,
    address: String,
}

impl From<Wire> for WireNode {
    fn from(wire: Wire) -> Self {
        let spec = wire.spec.unwrap_or_default();
        let status = wire.status.unwrap_or_default();
        let addresses = status.addresses.unwrap_or_default();
        let mut conditions = status.conditions.iter().flatten();
        let has_taint = |key: &str| spec.taints.iter().flatten().any(|taint| taint.key == key);
        let of_type = |type_: &str| {
            let addresses = addresses.iter().filter(|address| address.r#type == type_);
            let addresses = addresses.filter_map(|address| address.address.parse().ok());
            addresses.take(MOST).collect()
        };
        Self {
            metadata: ObjectMeta {
                name: wire.metadata.name,
                uid: wire.metadata.uid,
                resource_version: wire.metadata.resource_version,
                labels: wire.metadata.labels,
                ..ObjectMeta::default()
            },
            is_to_be_deleted: has_taint(TO_BE_DELETED),
            lacks_network: conditions.any(|it| it.r#type == NO_NETWORK && it.status == "True")
                || has_taint(CILIUM_NOT_READY),
            internal: of_type("InternalIP"),
            external: of_type("ExternalIP"),
            pods: spec
                .pod_cidrs
                .iter()
                .flatten()
                .filter_map(|net| net.parse().ok())
                .take(MOST)
                .collect(),
        }
    }
}

/// The stored part of a Node.
#[derive(Debug)]
pub struct Kept {
    version: u64,
    /// Its uid.
    pub uid: Option<Box<str>>,
    /// A label excludes it from load balancers (KEP-1143). A cordon does not: it is about new Pods.
    pub has_exclude_label: bool,
    /// A taint says that it is about to be deleted, and load balancers leave it out (KEP-3458).
    pub is_to_be_deleted: bool,
    /// Its Pods have no network, as its condition `NetworkUnavailable` or Cilium's taint says.
    pub lacks_network: bool,
    /// Its addresses of type `InternalIP`.
    pub internal: Box<[IpAddr]>,
    /// Its addresses of type `ExternalIP`.
    pub external: Box<[IpAddr]>,
    /// The networks of its Pods, where its Node says so.
    pub pods: Box<[IpNet]>,
    /// Its labels.
    pub labels: LabelDigests,
}

impl Kept {
    /// Whether it says the same as another version of it, as when a kubelet has only written how it is.
    pub(crate) fn says_what(&self, other: &Self) -> bool {
        let excluded = |node: &Self| (node.has_exclude_label, node.is_to_be_deleted);
        let said = |node: &'_ Self| (excluded(node), node.lacks_network, node.uid.clone());
        said(self) == said(other)
            && (&self.internal, &self.external, &self.pods) == (&other.internal, &other.external, &other.pods)
    }
}

impl From<WireNode> for Arc<Kept> {
    fn from(slim: WireNode) -> Self {
        Self::new(Kept {
            version: crds::mirror::version(&slim),
            uid: slim.metadata.uid.as_deref().map(Into::into),
            has_exclude_label: slim.labels().contains_key(EXCLUDED),
            is_to_be_deleted: slim.is_to_be_deleted,
            lacks_network: slim.lacks_network,
            labels: LabelDigests::of(slim.labels()),
            internal: slim.internal,
            external: slim.external,
            pods: slim.pods,
        })
    }
}

impl Keep<WireNode> for Arc<Kept> {
    fn version(&self) -> u64 {
        self.version
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn addresses_and_networks_are_read_and_a_node_cannot_say_more_of_them_than_is_kept() {
        let addresses = [
            ("Hostname", "n"),
            ("InternalIP", "10.0.0.1"),
            ("ExternalIP", "192.0.2.1"),
            ("InternalIP", "odd"),
        ];
        let addresses = addresses.map(|(type_, address)| json!({"type": type_, "address": address}));
        let more = (0..1_000).map(|n| json!({"type": "ExternalIP", "address": format!("fd00::{n:x}")}));
        let node = json!({
            "metadata": {"name": "n", "resourceVersion": "9", "labels": {"a": "b"}, "annotations": {"x": "y".repeat(1_000)}},
            "spec": {"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24", "fd00:10:244::/64", "odd"], "taints": null},
            "status": {"addresses": addresses.into_iter().chain(more).collect::<Vec<_>>(), "images": [{"names": ["x"]}]},
        });
        let slim: WireNode = serde_json::from_value(node).unwrap();
        assert_eq!(slim.labels().len(), 1);
        let kept = Arc::<Kept>::from(slim);
        assert_eq!(kept.version, 9);
        assert_eq!(*kept.internal, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(
            (kept.external[0], kept.external.len()),
            ("192.0.2.1".parse().unwrap(), MOST)
        );
        assert_eq!((kept.pods.len(), kept.has_exclude_label), (2, false));
    }

    #[test]
    fn a_node_without_a_network_for_pods_is_known_by_its_condition() {
        for (conditions, expected) in [
            (json!(null), false),
            (json!([{"type": "Ready", "status": "True"}]), false),
            (json!([{"type": "NetworkUnavailable", "status": "False"}]), false),
            (
                json!([{"type": "Ready", "status": "False"}, {"type": "NetworkUnavailable", "status": "True"}]),
                true,
            ),
        ] {
            let slim: WireNode = serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap();
            assert_eq!(Arc::<Kept>::from(slim).lacks_network, expected, "{conditions}");
        }

        let tainted = json!({"spec": {"taints": [{"key": "node.cilium.io/agent-not-ready", "effect": "NoSchedule"}]}});
        assert!(Arc::<Kept>::from(serde_json::from_value::<WireNode>(tainted).unwrap()).lacks_network);
    }
}
