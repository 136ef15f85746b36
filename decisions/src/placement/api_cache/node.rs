//! Parses a Node into the few fields that agents need. Most of a Node object is its image list and conditions, which
//! aren't kept.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use crds::store::StoredObject;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, NodeAddress};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use serde::Deserialize;

use crate::lists::parse_valid;
use crate::placement::hiding::{is_talos_image, k3s_node_ip_interface};
use crate::placement::node_identity::{IdentityProgram, annotated_identities};
use crate::placement::plan::LabelDigests;

/// The label that excludes a node from load balancers, unless its value is false (KEP-1143).
pub(super) const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The label values that Kubernetes 1.34 and later treats as false, following Go's `strconv.ParseBool`. Any other value
/// excludes the node.
const FALSE_LABEL_VALUES: [&str; 6] = ["false", "False", "FALSE", "f", "F", "0"];
/// The taint on a node that is about to be deleted. It also excludes the node from load balancers (KEP-3458).
pub(super) const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";
/// The condition that cloud controllers and CNI plugins set while a node has no Pod network.
const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
/// The taint on a node where Cilium isn't running yet. The agent checks this taint because Cilium doesn't set
/// [`NETWORK_UNAVAILABLE`] again after a reboot.
const CILIUM_NOT_READY_TAINT: &str = "node.cilium.io/agent-not-ready";
/// Text that the kubelet puts into the `Ready` condition's message during a graceful node shutdown.
const SHUTDOWN_MESSAGE: &str = "node is shutting down";
/// Maximum number of InternalIPs, external IPs or Pod CIDRs that are read from a Node. The limit is needed because a
/// compromised kubelet can write any number of addresses to its own Node.
const MAX_ADDRESSES: usize = 64;

/// A Node from the API server. Fields that the agent doesn't need are dropped during deserialisation.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = Node)]
#[serde(from = "RawNode")]
pub struct SlimNode {
    metadata: ObjectMeta,
    /// The parsed Node. Its fields that come from `metadata` aren't filled in until the Node is stored in the cache.
    node: CachedNode,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawNode {
    metadata: RawNodeMetadata,
    spec: Option<RawSpec>,
    status: Option<RawStatus>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawNodeMetadata {
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawSpec {
    taints: Option<Vec<RawTaint>>,
    unschedulable: Option<bool>,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct RawTaint {
    #[serde(default)]
    key: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawStatus {
    addresses: Option<Vec<NodeAddress>>,
    conditions: Option<Vec<RawCondition>>,
    node_info: Option<RawNodeInfo>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawNodeInfo {
    os_image: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawCondition {
    r#type: String,
    status: String,
    message: Option<String>,
}

impl From<RawNode> for SlimNode {
    fn from(raw: RawNode) -> Self {
        let spec = raw.spec.unwrap_or_default();
        let status = raw.status.unwrap_or_default();
        let addresses = status.addresses.unwrap_or_default();
        let conditions = status.conditions.unwrap_or_default();
        let os_image = status.node_info.and_then(|info| info.os_image);
        let has_taint = |key: &str| spec.taints.iter().flatten().any(|taint| taint.key == key);
        let pod_cidrs = spec.pod_cidrs.iter().flatten();
        let annotations = raw.metadata.annotations.unwrap_or_default();
        let reports_no_network = |raw: &RawCondition| raw.r#type == NETWORK_UNAVAILABLE && raw.status == "True";
        let ready = conditions.iter().filter(|raw| raw.r#type == "Ready");
        let mut ready_messages = ready.filter_map(|raw| raw.message.as_ref());

        Self {
            metadata: ObjectMeta {
                name: raw.metadata.name,
                uid: raw.metadata.uid,
                resource_version: raw.metadata.resource_version,
                labels: raw.metadata.labels,
                ..ObjectMeta::default()
            },
            node: CachedNode {
                is_to_be_deleted: has_taint(TO_BE_DELETED_TAINT),
                is_cordoned: spec.unschedulable == Some(true),
                lacks_network: conditions.iter().any(reports_no_network) || has_taint(CILIUM_NOT_READY_TAINT),
                is_shutting_down: ready_messages.any(|message| message.contains(SHUTDOWN_MESSAGE)),
                is_talos: os_image.as_deref().is_some_and(is_talos_image),
                k3s_interface: k3s_node_ip_interface(&annotations).map(Into::into),
                plugin_ips: annotated_identities(&annotations).collect(),
                internal_ips: addresses_of_type(&addresses, "InternalIP"),
                external_ips: addresses_of_type(&addresses, "ExternalIP"),
                pod_networks: parse_valid(pod_cidrs).take(MAX_ADDRESSES).collect(),
                ..CachedNode::default()
            },
        }
    }
}

fn addresses_of_type(addresses: &[NodeAddress], type_: &str) -> Box<[IpAddr]> {
    let of_type = addresses.iter().filter(|raw| raw.type_ == type_);
    let texts = of_type.map(|raw| &raw.address);
    parse_valid(texts).take(MAX_ADDRESSES).collect()
}

/// The fields of a Node that the cache stores.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct CachedNode {
    version: u64,
    pub uid: Option<Box<str>>,
    /// Whether a label excludes the node from load balancers (KEP-1143). Cordoning doesn't exclude a node, because it
    /// only affects scheduling.
    pub has_exclude_label: bool,
    /// Whether a taint marks the node for deletion, which excludes it from load balancers (KEP-3458).
    pub is_to_be_deleted: bool,
    pub is_cordoned: bool,
    /// Whether the node has no Pod network, according to the `NetworkUnavailable` condition or Cilium's taint.
    pub lacks_network: bool,
    /// Whether the kubelet is stopping all Pods for a graceful node shutdown.
    pub is_shutting_down: bool,
    pub is_talos: bool,
    /// See [`k3s_node_ip_interface`].
    pub k3s_interface: Option<Box<str>>,
    /// The addresses that CNI plugins have chosen as the node IP.
    pub plugin_ips: Box<[(IdentityProgram, IpAddr)]>,
    pub internal_ips: Box<[IpAddr]>,
    pub external_ips: Box<[IpAddr]>,
    /// The node's `spec.podCIDRs`, if it has any.
    pub pod_networks: Box<[IpNet]>,
    pub labels: LabelDigests,
}

impl CachedNode {
    /// The node's internal IPs, followed by its external IPs.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.internal_ips.iter().chain(&self.external_ips).copied()
    }

    /// Whether two versions of a Node are equivalent for VIP placement, for example because only the kubelet's
    /// heartbeat has changed. `labels` and `is_shutting_down` aren't compared.
    pub(crate) fn has_same_state(&self, other: &Self) -> bool {
        let flags = |node: &Self| (node.has_exclude_label, node.is_to_be_deleted, node.lacks_network);
        (flags(self), &self.uid, &self.plugin_ips) == (flags(other), &other.uid, &other.plugin_ips)
            && (self.is_cordoned, self.is_talos, &self.k3s_interface)
                == (other.is_cordoned, other.is_talos, &other.k3s_interface)
            && (&self.internal_ips, &self.external_ips, &self.pod_networks)
                == (&other.internal_ips, &other.external_ips, &other.pod_networks)
    }
}

impl From<SlimNode> for Arc<CachedNode> {
    fn from(wire: SlimNode) -> Self {
        let exclude_label = wire.labels().get(EXCLUDE_LABEL);
        Self::new(CachedNode {
            version: crds::store::resource_version(&wire),
            uid: wire.metadata.uid.as_deref().map(Into::into),
            has_exclude_label: exclude_label.is_some_and(|value| !FALSE_LABEL_VALUES.contains(&value.as_str())),
            labels: LabelDigests::from_labels(wire.labels()),
            ..wire.node
        })
    }
}

impl StoredObject<SlimNode> for Arc<CachedNode> {
    fn resource_version(&self) -> u64 {
        self.version
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn addresses_are_parsed_up_to_limit() {
        let addresses = [
            ("Hostname", "n"),
            ("InternalIP", "10.0.0.1"),
            ("ExternalIP", "192.0.2.1"),
            ("InternalIP", "odd"),
        ];
        let addresses = addresses.map(|(type_, address)| json!({"type": type_, "address": address}));
        let more = (0..1_000).map(|n| json!({"type": "ExternalIP", "address": format!("fd00::{n:x}")}));
        let node = json!({
            "metadata": {"name": "n", "resourceVersion": "9", "labels": {"a": "b"},
                "annotations": {"x": "y".repeat(1_000)}},
            "spec": {"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24", "fd00:10:244::/64", "odd"],
                "taints": null},
            "status": {"addresses": addresses.into_iter().chain(more).collect::<Vec<_>>(),
                "images": [{"names": ["x"]}]},
        });

        let wire: SlimNode = serde_json::from_value(node).unwrap();
        assert_eq!(wire.labels().len(), 1);
        let cached = Arc::<CachedNode>::from(wire);
        assert_eq!(cached.version, 9);
        assert_eq!(*cached.internal_ips, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(
            (cached.external_ips[0], cached.external_ips.len()),
            ("192.0.2.1".parse().unwrap(), MAX_ADDRESSES)
        );
        assert_eq!((cached.pod_networks.len(), cached.has_exclude_label), (2, false));
    }

    #[test]
    fn only_shutdown_message_marks_shutdown() {
        for (message, expected) in [
            (json!(null), false),
            (json!("container runtime is down"), false),
            (json!("[node is shutting down, PLEG is not healthy]"), true),
        ] {
            let node = json!({"status": {"conditions": [{"type": "Ready", "status": "False", "message": message}]}});
            let wire: SlimNode = serde_json::from_value(node).unwrap();
            assert_eq!(Arc::<CachedNode>::from(wire).is_shutting_down, expected, "{message}");
        }
    }

    #[test]
    fn cordon_changes_the_state() {
        let [cordoned, schedulable] = [json!(true), json!(null)].map(|value| {
            let wire: SlimNode = serde_json::from_value(json!({"spec": {"unschedulable": value}})).unwrap();
            wire.node
        });
        assert!(cordoned.is_cordoned && !schedulable.is_cordoned);
        assert!(!cordoned.has_same_state(&schedulable));
    }

    #[test]
    fn invalid_calico_address_is_ignored() {
        let annotations =
            json!({"projectcalico.org/IPv4Address": "odd", "projectcalico.org/IPv6Address": "fd00::1/64"});
        let wire: SlimNode = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        assert_eq!(
            *wire.node.plugin_ips,
            [(IdentityProgram::Calico, "fd00::1".parse().unwrap())]
        );
    }

    #[test]
    fn missing_pod_network_is_detected() {
        for (conditions, expected) in [
            (json!(null), false),
            (json!([{"type": "Ready", "status": "True"}]), false),
            (json!([{"type": "NetworkUnavailable", "status": "False"}]), false),
            (
                json!([{"type": "Ready", "status": "False"}, {"type": "NetworkUnavailable", "status": "True"}]),
                true,
            ),
        ] {
            let wire: SlimNode = serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap();
            assert_eq!(Arc::<CachedNode>::from(wire).lacks_network, expected, "{conditions}");
        }

        let tainted = json!({"spec": {"taints": [{"key": "node.cilium.io/agent-not-ready", "effect": "NoSchedule"}]}});
        assert!(Arc::<CachedNode>::from(serde_json::from_value::<SlimNode>(tainted).unwrap()).lacks_network);
    }
}
