//! Whether another agent follows on this node when this one stops, as in an upgrade.

use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::PartialObjectMeta;
use kube::{Api, Client};
use tokio::time::timeout;

const DAEMON_SET_NAME: &str = "lbnodeagent";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the agents' DaemonSet and their namespace stay. Without an answer they count as staying: nobody can
/// uninstall without the API server.
pub(crate) async fn is_restart_expected(client: &Client, namespace: &str) -> bool {
    let (is_set_deleted, is_terminating) = tokio::join!(
        is_daemon_set_deleted(client, namespace),
        is_namespace_terminating(client, namespace)
    );
    !is_set_deleted && !is_terminating
}

async fn is_daemon_set_deleted(client: &Client, namespace: &str) -> bool {
    let sets: Api<crds::Parsed<PartialObjectMeta<DaemonSet>>> = Api::namespaced(client.clone(), namespace);
    match timeout(REQUEST_TIMEOUT, sets.get(DAEMON_SET_NAME)).await {
        Ok(Ok(set)) => set.object.metadata.deletion_timestamp.is_some(),
        // An uninstallation also deletes the agents' account and rights.
        Ok(Err(kube::Error::Api(status))) => matches!(status.code, 401 | 403 | 404),
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Whether the namespace is being deleted. Kubernetes then stops the Pods first, while the DaemonSet is unchanged.
///
/// A refusal proves nothing: a rollback withdraws this permission before the Pods stop.
pub(crate) async fn is_namespace_terminating(client: &Client, namespace: &str) -> bool {
    let namespaces: Api<crds::Parsed<PartialObjectMeta<Namespace>>> = Api::all(client.clone());
    let response = timeout(REQUEST_TIMEOUT, namespaces.get(namespace)).await;
    matches!(response, Ok(Ok(namespace)) if namespace.object.metadata.deletion_timestamp.is_some())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn restart_expected_unless_uninstalled() {
        let present = || (200, json!({"metadata": {}}));
        let deleted = || (200, json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}));
        let failure = |code: u16| (code, json!({"kind": "Status", "status": "Failure", "code": code}));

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
            let respond = move |request: http::Request<Body>| {
                let is_namespace = request.uri().path() == "/api/v1/namespaces/purelb";
                let (code, body) = if is_namespace { &namespace } else { &set };
                let response = http::Response::builder().status(*code);
                let response = response.body(Body::from(body.to_string().into_bytes())).unwrap();
                std::future::ready(Ok::<_, Infallible>(response))
            };
            let client = Client::new(tower::service_fn(respond), "default");
            assert_eq!(is_restart_expected(&client, "purelb").await, expected, "{case}");
        }
    }
}
