//! Whether another agent follows on this node when this one stops, as in an upgrade.

use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::api::PartialObjectMeta;
use kube::{Api, Client};
use tokio::time::timeout;

const DAEMON_SET_NAME: &str = "lbnodeagent";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the agents' DaemonSet stays. Without an answer it counts as staying: nobody can uninstall without the API
/// server.
pub(crate) async fn is_restart_expected(client: &Client, namespace: &str) -> bool {
    let sets: Api<crds::Parsed<PartialObjectMeta<DaemonSet>>> = Api::namespaced(client.clone(), namespace);
    match timeout(REQUEST_TIMEOUT, sets.get(DAEMON_SET_NAME)).await {
        Ok(Ok(set)) => set.object.metadata.deletion_timestamp.is_none(),
        // An uninstallation also deletes the agents' account and rights.
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 401 | 403 | 404) => false,
        Ok(Err(_)) | Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn restart_expected_unless_uninstalled() {
        let failure = |code: u16| (code, json!({"kind": "Status", "status": "Failure", "code": code}));
        for ((code, body), expected) in [
            ((200, json!({"metadata": {}})), true),
            (
                (200, json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})),
                false,
            ),
            (failure(401), false),
            (failure(403), false),
            (failure(404), false),
            (failure(503), true),
        ] {
            let respond = move |_| {
                let response = http::Response::builder().status(code);
                let response = response.body(Body::from(body.to_string().into_bytes())).unwrap();
                std::future::ready(Ok::<_, Infallible>(response))
            };
            let client = Client::new(tower::service_fn(respond), "default");
            assert_eq!(is_restart_expected(&client, "purelb").await, expected, "{code}");
        }
    }
}
