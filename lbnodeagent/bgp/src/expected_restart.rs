//! Predicts whether a new agent will start on this node after the current one stops, as it does in an upgrade.

use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{ApiResource, DynamicObject, PartialObjectMeta};
use kube::{Api, Client};
use tokio::time::timeout;

const DAEMON_SET_NAME: &str = "lbnodeagent";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns true unless the agents' DaemonSet or namespace is being deleted. If the API server doesn't respond, the
/// result is also true, because an uninstall isn't possible without the API server.
pub async fn is_restart_expected(client: &Client, namespace: &str) -> bool {
    let (is_set_deleted, is_terminating) = tokio::join!(
        is_daemon_set_deleted(client, namespace),
        is_namespace_terminating(client, namespace)
    );
    !is_set_deleted && !is_terminating
}

/// Whether the agents' DaemonSet is replacing its Pods, as in an upgrade or a rollback. `None` if the API server
/// doesn't respond.
pub async fn is_rolling_out(client: &Client, namespace: &str) -> Option<bool> {
    let resource = ApiResource::erase::<DaemonSet>(&());
    let sets = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
    let (response, is_terminating) = tokio::join!(
        timeout(REQUEST_TIMEOUT, sets.get(DAEMON_SET_NAME)),
        is_namespace_terminating(client, namespace)
    );

    match response {
        _ if is_terminating => Some(false),
        Ok(Ok(set)) => Some(set.metadata.deletion_timestamp.is_none() && has_outdated_pods(&set)),
        Ok(Err(error)) if is_uninstall_error(&error) => Some(false),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Whether a DaemonSet still has Pods from an older template. This compares the updated Pods with the existing Pods
/// rather than the desired number, because a node without any Pod would otherwise look outdated.
pub(crate) fn has_outdated_pods(set: &DynamicObject) -> bool {
    let status = |field: &str| set.data.get("status")?.get(field)?.as_i64();
    // The API server omits counts that are 0.
    let count = |field: &str| status(field).unwrap_or_default();
    status("observedGeneration") < set.metadata.generation
        || count("updatedNumberScheduled") < count("currentNumberScheduled")
}

/// Whether an error indicates an uninstall, which deletes the DaemonSet, the agents' ServiceAccount and its
/// permissions.
fn is_uninstall_error(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 401 | 403 | 404))
}

async fn is_daemon_set_deleted(client: &Client, namespace: &str) -> bool {
    let sets: Api<crds::Parsed<PartialObjectMeta<DaemonSet>>> = Api::namespaced(client.clone(), namespace);
    match timeout(REQUEST_TIMEOUT, sets.get(DAEMON_SET_NAME)).await {
        Ok(Ok(set)) => set.object.metadata.deletion_timestamp.is_some(),
        Ok(Err(error)) => is_uninstall_error(&error),
        Err(_) => false,
    }
}

/// Whether the namespace is being deleted. In that case, Kubernetes stops the Pods before it touches the DaemonSet.
///
/// A denied request doesn't indicate an uninstall here, because a rollback also revokes this permission before the Pods
/// stop.
pub(crate) async fn is_namespace_terminating(client: &Client, namespace: &str) -> bool {
    let namespaces: Api<crds::Parsed<PartialObjectMeta<Namespace>>> = Api::all(client.clone());
    let response = timeout(REQUEST_TIMEOUT, namespaces.get(namespace)).await;
    matches!(response, Ok(Ok(namespace)) if namespace.object.metadata.deletion_timestamp.is_some())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    type Response = (u16, Value);

    fn present() -> Response {
        (200, json!({"metadata": {}}))
    }

    fn deleted() -> Response {
        (200, json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}))
    }

    fn failure(code: u16) -> Response {
        (code, json!({"kind": "Status", "status": "Failure", "code": code}))
    }

    fn fake_client(set: Response, namespace: Response) -> Client {
        let respond = move |request: http::Request<Body>| {
            let is_namespace = request.uri().path() == "/api/v1/namespaces/purelb";
            let (code, body) = if is_namespace { &namespace } else { &set };
            let response = http::Response::builder().status(*code);
            let response = response.body(Body::from(body.to_string().into_bytes())).unwrap();
            std::future::ready(Ok::<_, Infallible>(response))
        };
        Client::new(tower::service_fn(respond), "default")
    }

    #[tokio::test]
    async fn rollout_needs_outdated_pods_and_an_installation_that_stays() {
        let set = |observed: u8, updated: u8| {
            let status = json!({"observedGeneration": observed, "currentNumberScheduled": 3,
                "updatedNumberScheduled": updated});
            (200, json!({"metadata": {"generation": 2}, "status": status}))
        };
        let mut deleted_set = set(2, 1);
        deleted_set.1["metadata"] = deleted().1["metadata"].take();

        for (set, namespace, expected) in [
            (set(2, 3), present(), Some(false)),
            (set(2, 2), present(), Some(true)),
            (set(1, 3), present(), Some(true)),
            (set(2, 2), failure(403), Some(true)),
            (set(2, 2), deleted(), Some(false)),
            (deleted_set, present(), Some(false)),
            (failure(403), failure(403), Some(false)),
            (failure(404), present(), Some(false)),
            (failure(503), deleted(), Some(false)),
            (failure(503), failure(503), None),
        ] {
            let case = format!("DaemonSet {set:?}, namespace {namespace:?}");
            let client = fake_client(set, namespace);
            assert_eq!(is_rolling_out(&client, "purelb").await, expected, "{case}");
        }
    }

    #[tokio::test]
    async fn restart_expected_unless_uninstalled() {
        for (set, namespace, expected) in [
            (present(), present(), true),
            (deleted(), present(), false),
            (failure(401), failure(401), false),
            (failure(403), failure(403), false),
            (failure(404), present(), false),
            (failure(503), failure(503), true),
            (present(), deleted(), false),
            (failure(503), deleted(), false),
            (present(), failure(403), true),
            (present(), failure(503), true),
            (deleted(), failure(403), false),
        ] {
            let case = format!("DaemonSet {set:?}, namespace {namespace:?}");
            let client = fake_client(set, namespace);
            assert_eq!(is_restart_expected(&client, "purelb").await, expected, "{case}");
        }
    }
}
