//! Marks the Pods of dead nodes as not ready.

use crds::Parsed;
use daemon::ApiError;
use futures::{TryStreamExt, stream};
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, ObjectList, Patch};
use kube::core::Request;
use kube::{Client, Resource};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::patch_params;

/// The page size for listing Pods. It is small because each Pod can be large.
const PAGE_LIMIT: u32 = 25;
const MAX_CONCURRENT_PATCHES: usize = 8;
const NOT_READY_REASON: &str = "NodeDead";

/// The Pod fields that this module needs. The full type would be slower both to parse and to compile.
#[derive(Clone, Debug, Deserialize)]
struct SlimPod {
    metadata: ObjectMeta,
    status: Option<SlimPodStatus>,
}

#[derive(Clone, Debug, Deserialize)]
struct SlimPodStatus {
    conditions: Option<Vec<PodCondition>>,
}

/// Marks all ready Pods on a node as not ready, and returns how many there were.
pub(super) async fn mark_pods_not_ready(client: &Client, node: &str) -> Result<usize, ApiError> {
    let requests = Request::new(Pod::url_path(&(), None));
    let mut marked = 0;
    let selector = format!("spec.nodeName={node}");
    let mut params = ListParams::default().fields(&selector).limit(PAGE_LIMIT);

    loop {
        let list: ObjectList<Parsed<SlimPod>> = daemon::send_request(client, requests.list(&params)).await?;
        params.continue_token = list.metadata.continue_.filter(|token| !token.is_empty());

        let pods = list.items.iter().map(|pod| &pod.object);
        let patches: Vec<_> = pods.filter_map(not_ready_patch).collect();
        marked += patches.len();
        stream::iter(patches.into_iter().map(Ok))
            .try_for_each_concurrent(MAX_CONCURRENT_PATCHES, async |(namespace, name, patch)| {
                patch_pod_status(client, &namespace, &name, patch).await
            })
            .await?;

        if params.continue_token.is_none() {
            return Ok(marked);
        }
    }
}

async fn patch_pod_status(client: &Client, namespace: &str, name: &str, patch: Value) -> Result<(), ApiError> {
    let requests = Request::new(Pod::url_path(&(), Some(namespace)));
    let request = requests.patch_subresource("status", name, &patch_params(), &Patch::Strategic(patch));

    match daemon::send_request::<IgnoredAny>(client, request).await {
        // The Pod was deleted or replaced.
        Err(error) if matches!(error.code(), Some(404 | 409)) => Ok(()),
        result => result.map(drop),
    }
}

/// If a Pod is ready, returns its namespace, its name, and the patch that marks it as not ready.
fn not_ready_patch(pod: &SlimPod) -> Option<(String, String, Value)> {
    pod.status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == "Ready" && condition.status == "True")?;

    let metadata = &pod.metadata;
    let patch = json!({
        "metadata": {"uid": metadata.uid},
        "status": {"conditions": [{
            "type": "Ready",
            "status": "False",
            "reason": NOT_READY_REASON,
            "message": "Most nodes cannot reach the node of this Pod.",
            "lastTransitionTime": Timestamp::now().to_string(),
        }]},
    });
    Some((metadata.namespace.clone()?, metadata.name.clone()?, patch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ready_pod_gets_patch() {
        let pod = |status: Value| -> SlimPod {
            serde_json::from_value(json!({
                "metadata": {"namespace": "default", "name": "web", "uid": "u"}, "status": status,
            }))
            .unwrap()
        };

        for status in [
            json!(null),
            json!({}),
            json!({"conditions": null}),
            json!({"conditions": []}),
            json!({"conditions": [{"type": "Ready", "status": "False"}]}),
            json!({"conditions": [
                {"type": "ContainersReady", "status": "True"}, {"type": "Ready", "status": "Unknown"},
            ]}),
        ] {
            assert_eq!(not_ready_patch(&pod(status.clone())), None, "{status}");
        }

        let ready = pod(
            json!({"conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "True"}]}),
        );
        let (namespace, name, patch) = not_ready_patch(&ready).unwrap();
        assert_eq!((namespace.as_str(), name.as_str()), ("default", "web"));
        assert_eq!(patch["metadata"]["uid"], "u", "that one and no other of its name");
        let condition = &patch["status"]["conditions"][0];
        assert_eq!(
            (&condition["type"], &condition["status"]),
            (&json!("Ready"), &json!("False"))
        );
    }
}
