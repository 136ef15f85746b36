//! Marks an LBNode to show that its agent is down.

use crds::LBNode;
use crds::lbnode::FIELD_MANAGER;
use crds::store::ObjectKey;
use daemon::ApiError;
use decisions::allocation::nodes::agent_presence::agent_down_problem;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

/// Replaces an LBNode's problems with one that says that its agent is down, unless the status has been renewed since
/// `renewed`. The whole status is applied under the agent's field manager. As a result, the next status that an agent
/// of any version writes clears the problem, even if no allocator is running.
pub(super) async fn mark_agent_down(client: &Client, key: &ObjectKey, renewed: Timestamp) -> Result<(), ApiError> {
    let requests = Request::new(LBNode::url_path(&(), Some(&key.0)));
    let mut stored: Value = daemon::send_request(client, requests.get_subresource("status", &key.1)).await?;
    let Some(Value::Object(mut status)) = stored.get_mut("status").map(Value::take) else {
        return Ok(());
    };
    if status.get("renewed").and_then(|time| time.as_str()?.parse().ok()) != Some(renewed) {
        return Ok(());
    }

    let problem = agent_down_problem();
    status.insert("problem".into(), json!(problem.message));
    status.insert("problems".into(), json!([problem]));
    let patch = json!({
        "apiVersion": LBNode::api_version(&()),
        "kind": LBNode::kind(&()),
        "metadata": {"resourceVersion": stored.pointer("/metadata/resourceVersion")},
        "status": status,
    });

    let params = PatchParams::apply(FIELD_MANAGER).force();
    let request = requests.patch_subresource("status", &key.1, &params, &Patch::Apply(patch));
    daemon::send_request::<IgnoredAny>(client, request).await.map(drop)
}
