//! Reads and writes the `ConfigMap`s that store the address history.

use std::collections::BTreeMap;

use crds::Parsed;
use crds::event::ALLOCATOR;
use daemon::ApiError;
use decisions::allocation::history::{
    ENTRIES_KEY, SEQUENCE_KEY, SegmentWrite, StoredSegment, config_map_name, config_map_names,
};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{GetParams, Patch, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde_json::json;

use super::patch_params;

pub(super) async fn read_history(client: &Client, namespace: &str) -> Result<Vec<StoredSegment>, ApiError> {
    let requests = Request::new(ConfigMap::url_path(&(), Some(namespace)));
    let mut segments = Vec::new();
    for name in config_map_names() {
        let request = requests.get(&name, &GetParams::default());
        segments.push(match daemon::send_request::<Parsed<ConfigMap>>(client, request).await {
            Ok(parsed) => parse_config_map(parsed.object),
            Err(error) if error.is_not_found() => StoredSegment::default(),
            Err(error) => return Err(error),
        });
    }
    Ok(segments)
}

fn parse_config_map(object: ConfigMap) -> StoredSegment {
    let mut data = object.data.unwrap_or_default();
    let sequence = data.get(SEQUENCE_KEY).and_then(|number| number.parse().ok());
    StoredSegment {
        sequence: sequence.unwrap_or_default(),
        entries: data.remove(ENTRIES_KEY).unwrap_or_default(),
        version: object.metadata.resource_version,
    }
}

/// Creates or patches one `ConfigMap`. Returns its resourceVersion.
pub(super) async fn write_segment(
    client: &Client,
    namespace: &str,
    write: SegmentWrite,
) -> Result<Option<String>, ApiError> {
    let requests = Request::new(ConfigMap::url_path(&(), Some(namespace)));
    let (ring, slot) = write.slot;
    let name = config_map_name(ring, slot);
    let segment = write.contents;
    let data = BTreeMap::from([
        (SEQUENCE_KEY, segment.sequence.to_string()),
        (ENTRIES_KEY, segment.entries),
    ]);

    let request = if let Some(version) = segment.version {
        let patch = json!({"metadata": {"resourceVersion": version}, "data": data});
        requests.patch(&name, &patch_params(), &Patch::Merge(patch))
    } else {
        let params = PostParams {
            field_manager: Some(ALLOCATOR.into()),
            ..PostParams::default()
        };
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "namespace": namespace, "labels": {"app": "purelb"}},
            "data": data,
        });
        requests.create(&params, object.to_string().into_bytes())
    };

    let written: Parsed<ConfigMap> = daemon::send_request(client, request).await?;
    Ok(written.object.metadata.resource_version)
}
