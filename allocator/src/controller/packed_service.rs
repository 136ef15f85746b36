//! Stores watched objects compactly. With 10,000 Services, the full API structs would account for most of the
//! allocator's memory.

use std::sync::Arc;

use crds::SlimService;
use crds::store::StoredObject;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

/// Reduces an object's metadata to its identity, version and creation time. The allocator needs nothing else from
/// ServiceGroups and LBNodeAgents.
pub(super) fn strip_metadata(metadata: &mut ObjectMeta) {
    crds::parsed::clear_annotations(metadata);
    *metadata = ObjectMeta {
        annotations: metadata.annotations.take(),
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        uid: metadata.uid.clone(),
        generation: metadata.generation,
        resource_version: metadata.resource_version.clone(),
        creation_timestamp: metadata.creation_timestamp.clone(),
        ..ObjectMeta::default()
    };
}

/// With its header of four bytes, a block fills one of the slots of musl's allocator.
const BLOCK_BYTES: usize = 236;

/// A Service stored as JSON, which uses a third as much memory as the struct, and takes a few microseconds to parse.
#[derive(Clone, Debug)]
pub(super) struct PackedService {
    /// The JSON, padded with spaces. All blocks have the same size, so any freed block can be reused. Otherwise, an
    /// outage that lengthens thousands of conditions would leave as many gaps that are too small for any Service.
    blocks: Arc<[Box<[u8; BLOCK_BYTES]>]>,
    resource_version: u64,
    uid_hash: u64,
    /// Stored separately, so that Services can be sorted without unpacking them.
    created_at: Option<Timestamp>,
}

impl PackedService {
    pub(super) const fn created_at(&self) -> Option<Timestamp> {
        self.created_at
    }

    pub(super) fn unpack(&self) -> Option<Service> {
        let blocks: Vec<_> = self.blocks.iter().map(|block| **block).collect();
        serde_json::from_slice(blocks.as_flattened()).ok()
    }
}

impl From<SlimService> for PackedService {
    fn from(slim: SlimService) -> Self {
        // Serialization can't fail, because the value was parsed from JSON.
        let mut json = serde_json::to_vec(&slim.0).unwrap_or_default();
        json.resize(json.len().next_multiple_of(BLOCK_BYTES), b' ');

        Self {
            blocks: json.as_chunks().0.iter().copied().map(Box::new).collect(),
            resource_version: crds::store::resource_version(&slim),
            uid_hash: crds::store::uid_hash(&slim),
            created_at: slim.creation_timestamp().map(|time| time.0),
        }
    }
}

impl StoredObject<SlimService> for PackedService {
    fn resource_version(&self) -> u64 {
        self.resource_version
    }

    fn uid_hash(&self) -> Option<u64> {
        Some(self.uid_hash)
    }
}

#[cfg(test)]
mod tests {
    use crds::Classes;
    use decisions::allocation::request::{ParsedService, parse_service};
    use serde_json::json;

    use super::*;

    #[test]
    fn packing_preserves_address_request() {
        let object = json!({
            "metadata": {
                "namespace": "default", "name": "web", "uid": "u", "resourceVersion": "7", "labels": {"a": "b"},
                "creationTimestamp": "2026-01-01T00:00:00Z", "deletionTimestamp": "2026-01-02T00:00:00Z",
                "finalizers": ["ipam.purelb.io/g"],
                "annotations": {
                    "kubectl.kubernetes.io/last-applied-configuration": "{}",
                    "purelb.io/service-group": "g", "purelb.io/allow-shared-ip": "k", "purelb.io/addresses": "10.0.0.1",
                    "purelb.io/multi-pool": "true", "purelb.io/re-evaluate": "true", "purelb.io/allow-local": "",
                    "purelb.io/announcing-IPv4": "n,eth0",
                },
                "managedFields": [{"manager": "m", "operation": "Update", "fieldsV1": {"f:spec": {"f:type": {}}}}],
            },
            "spec": {
                "type": "LoadBalancer", "clusterIP": "10.96.0.1", "clusterIPs": ["10.96.0.1"], "selector": {"a": "b"},
                "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack", "externalTrafficPolicy": "Local",
                "loadBalancerClass": "purelb.io/purelb", "loadBalancerIP": "10.0.0.2",
                "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080, "nodePort": 30000}],
            },
            "status": {
                "loadBalancer": {"ingress": [{"ip": "10.0.0.1", "ipMode": "VIP"}]},
                "conditions": [{
                    "type": "other.io/Other", "status": "True", "reason": "R", "message": "m",
                    "lastTransitionTime": "2026-01-01T00:00:00Z",
                }],
            },
        });
        let slim: SlimService = serde_json::from_value(object.clone()).unwrap();
        let original: Service = serde_json::from_value(object).unwrap();

        let packed = PackedService::from(slim.clone());
        assert_eq!(
            (packed.resource_version, packed.created_at),
            (7, original.creation_timestamp().map(|time| time.0))
        );
        let unpacked = packed.unpack().unwrap();
        assert_eq!(unpacked, slim.0);

        let classes = Classes::default().with_default(false);
        assert!(matches!(parse_service(&unpacked, &classes), ParsedService::Request(_)));
        assert_eq!(parse_service(&unpacked, &classes), parse_service(&original, &classes));
        assert_eq!(unpacked.status, original.status);

        let (stripped, full) = (unpacked.metadata, original.metadata);
        assert_eq!(
            (stripped.uid, stripped.finalizers, stripped.deletion_timestamp),
            (full.uid, full.finalizers, full.deletion_timestamp)
        );
        assert_eq!(
            (
                stripped.annotations.unwrap().len(),
                stripped.managed_fields,
                stripped.labels
            ),
            (7, None, full.labels)
        );
    }
}
