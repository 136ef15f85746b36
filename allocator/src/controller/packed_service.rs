//! Stores watched objects compactly. With 10,000 Services, the full API structs would account for most of the
//! allocator's memory.

use std::sync::Arc;

use crds::SlimService;
use crds::service::ingress;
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

/// A Service stored as JSON, which uses a third as much memory as the struct, and takes a few microseconds to parse.
#[derive(Clone, Debug)]
pub(super) struct PackedService {
    json: Arc<[u8]>,
    resource_version: u64,
    uid_hash: u64,
    /// Stored separately, so that Services can be sorted without unpacking them.
    pub(super) created_at: Option<Timestamp>,
}

impl PackedService {
    pub(super) fn unpack(&self) -> Option<Service> {
        serde_json::from_slice(&self.json).ok()
    }
}

/// Roughly how many bytes are added to a Service's JSON when it gets its address, annotations and conditions.
const GROWTH_RESERVE_BYTES: usize = 640;
/// Sizes are rounded up to a multiple of this, so that the memory allocator can reuse freed blocks.
const SIZE_CLASS_BYTES: usize = 256;

impl From<SlimService> for PackedService {
    fn from(slim: SlimService) -> Self {
        // Serialization can't fail, because the value was parsed from JSON.
        let mut json = serde_json::to_vec(&slim.0).unwrap_or_default();
        // Pad the JSON with spaces to its expected final size. Otherwise each Service that grows would leave behind a
        // free block that is too small to reuse.
        let has_address = !ingress(&slim.0).is_empty();
        let reserve = if has_address { 0 } else { GROWTH_RESERVE_BYTES };
        json.resize((json.len() + reserve).next_multiple_of(SIZE_CLASS_BYTES), b' ');

        Self {
            json: json.into(),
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
