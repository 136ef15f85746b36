//! Writes the LBNode's status. Only one PATCH is in flight at a time, and it includes all changes since the previous
//! one.

use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::{FIELD_MANAGER, LBNode, LBNodeStatus, RENEW_SECONDS};
use daemon::{ApiError, Backoff, StateKey, remove_undeclared_field, send_request};
use decisions::Uptime;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use liveness::job_timer::JobTimer;
use serde::de::IgnoredAny;
use serde_json::json;

/// How long a write is delayed after a change, so that further changes can be batched with it.
const BATCH_DELAY: Duration = Duration::from_millis(150);
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum time between two writes.
const RENEW_INTERVAL: Duration = Duration::from_secs(RENEW_SECONDS);

/// Decides when to write the status: after a change, after a failed write, and periodically as a heartbeat.
#[derive(Debug, Default)]
pub struct StatusWriteScheduler {
    timer: JobTimer,
    backoff: Backoff,
    /// The status in the last write, or `None` if that write failed.
    written: Option<Arc<LBNodeStatus>>,
    started_at: Uptime,
    /// When the status first differed from the written one.
    changed_at: Option<Uptime>,
}

impl StatusWriteScheduler {
    /// Whether the caller should write `status` now.
    pub fn start_if_due(&mut self, now: Uptime, status: &Arc<LBNodeStatus>) -> bool {
        let written = self.written.as_ref();
        let deadline = if written.is_some_and(|written| Arc::ptr_eq(written, status) || written == status) {
            (self.written, self.changed_at) = (Some(status.clone()), None);
            self.started_at + RENEW_INTERVAL
        } else {
            *self.changed_at.get_or_insert(now) + BATCH_DELAY
        };

        let is_started = self.timer.try_start(now, Some(deadline));
        if is_started {
            (self.written, self.started_at, self.changed_at) = (Some(status.clone()), now, None);
        }
        is_started
    }

    pub fn record_result(&mut self, now: Uptime, result: Result<(), ApiError>) {
        let Err(error) = result else {
            if self.backoff.record_success() > 0 {
                tracing::info!("LBNode written again");
            }
            return self.timer.finish(self.started_at + MIN_WRITE_INTERVAL);
        };

        // A failed write may still have been applied, so the stored status is now unknown.
        self.written = None;
        let pause = self.backoff.record_failure(&error);
        self.timer.finish(now + pause.delay);
        if pause.is_new_cause {
            tracing::warn!(%error, "LBNode not written, will try again");
        }
    }

    pub const fn next_deadline(&self) -> Option<Uptime> {
        self.timer.next_deadline()
    }
}

/// Writes the status with server-side apply, creating the LBNode first if it doesn't exist. Fields that the installed
/// CRD doesn't define are omitted. `node_uid` identifies the owning Node, so that the LBNode is deleted together with
/// it.
pub async fn write_status(
    client: &Client,
    namespace: &str,
    node: &str,
    mut node_uid: Option<&str>,
    status: &LBNodeStatus,
    state_key: &StateKey,
) -> Result<(), ApiError> {
    let requests = Request::new(LBNode::url_path(&(), Some(namespace)));
    let now = Timestamp::now();
    let status = LBNodeStatus {
        renewed: Some(Time(now)),
        state_key: state_key.generate(now).ok(),
        ..status.clone()
    };
    let kind = LBNode::kind(&());
    let mut patch =
        json!({"apiVersion": LBNode::api_version(&()), "kind": kind, "metadata": {"name": node}, "status": status});

    loop {
        let params = PatchParams::apply(FIELD_MANAGER).force();
        let request = requests.patch_subresource("status", node, &params, &Patch::Apply(&patch));
        let Err(error) = send_request::<IgnoredAny>(client, request).await else {
            if let Some(key) = &status.state_key {
                state_key.accept(key);
            }
            return Ok(());
        };

        if let Some(uid) = node_uid.take_if(|_| error.code() == Some(404)) {
            create_lbnode(client, &requests, node, uid).await?;
        } else if remove_undeclared_field(&mut patch, &error).is_none() {
            return Err(error);
        }
    }
}

async fn create_lbnode(client: &Client, requests: &Request, node: &str, node_uid: &str) -> Result<(), ApiError> {
    let mut object = LBNode::new(node, crds::lbnode::LBNodeSpec {});
    object.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: node.into(),
        uid: node_uid.into(),
        ..OwnerReference::default()
    }]);

    let params = PostParams {
        field_manager: Some(FIELD_MANAGER.into()),
        ..PostParams::default()
    };
    let request = requests.create(&params, serde_json::to_vec(&object).unwrap_or_default());
    match send_request::<IgnoredAny>(client, request).await {
        // The LBNode already exists, probably because the previous agent has just created it.
        Err(error) if error.code() == Some(409) => Ok(()),
        result => result.map(|_| ()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use http::{Method, Request, Response, StatusCode};
    use kube::client::Body;
    use serde_json::Value;

    use super::*;

    /// A mock API server that may or may not have the LBNode, and that records all requests.
    #[derive(Default)]
    struct MockApiServer {
        has_object: bool,
        requests: Vec<(Method, String, Value)>,
    }

    impl MockApiServer {
        fn respond(&mut self, method: Method, path: String, body: &[u8]) -> StatusCode {
            let is_create = method == Method::POST;
            self.requests
                .push((method, path, serde_json::from_slice(body).unwrap()));
            if is_create {
                self.has_object = true;
                return StatusCode::CREATED;
            }
            if self.has_object {
                StatusCode::OK
            } else {
                StatusCode::NOT_FOUND
            }
        }
    }

    type SharedServer = Arc<Mutex<MockApiServer>>;

    fn mock_server() -> (SharedServer, Client) {
        let server = SharedServer::default();
        let handle = server.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let handle = handle.clone();
            async move {
                let (parts, body) = request.into_parts();
                let body = body.collect_bytes().await?;
                let path = parts.uri.path().to_owned();
                let code = handle.lock().unwrap().respond(parts.method, path, &body);
                let response = Response::builder().status(code);
                Ok::<_, kube::Error>(response.body(Body::from(b"{}".to_vec())).unwrap())
            }
        });
        (server, Client::new(service, "default"))
    }

    #[tokio::test]
    async fn missing_lbnode_is_created() {
        let (server, client) = mock_server();
        let status = LBNodeStatus::default();
        let state_key = StateKey::from_gossip_key("0123456789abcdef", Timestamp::UNIX_EPOCH).unwrap();
        let first_key = state_key.get();
        let write = || write_status(&client, "purelb", "a", Some("1"), &status, &state_key);

        write().await.unwrap();
        let requests = server.lock().unwrap().requests.clone();
        let path = "/apis/purelb.io/v2/namespaces/purelb/lbnodes";
        let status_path = format!("{path}/a/status");
        let paths: Vec<(&Method, &str)> = requests
            .iter()
            .map(|(method, path, _)| (method, path.as_str()))
            .collect();
        assert_eq!(
            paths,
            [
                (&Method::PATCH, status_path.as_str()),
                (&Method::POST, path),
                (&Method::PATCH, status_path.as_str()),
            ]
        );
        assert_eq!(requests[1].2["metadata"]["ownerReferences"][0]["uid"], "1");
        assert!(requests[2].2["status"]["renewed"].is_string());
        assert_eq!(requests[2].2["status"]["stateKey"], json!(state_key.get()));
        assert_ne!(state_key.get(), first_key);

        // An administrator deletes the LBNode.
        server.lock().unwrap().has_object = false;
        write().await.unwrap();
        assert_eq!(server.lock().unwrap().requests.len(), 6);
    }

    #[test]
    fn fields_that_an_older_definition_lacks_are_removed() {
        let mut patch = json!({"status": {"problems": [], "forwarding": {"queriesDisabled": true, "active": false}}});
        for (path, is_removed) in [
            (".problems", true),
            (".forwarding.queriesDisabled", true),
            (".problems", false),
        ] {
            let error = ApiError::Rejected {
                code: 500,
                message: format!("failed to create typed patch object (purelb/a): .status{path}: field not declared"),
                retry_after: None,
            };
            assert_eq!(remove_undeclared_field(&mut patch, &error).is_some(), is_removed);
        }
        assert_eq!(patch, json!({"status": {"forwarding": {"active": false}}}));
    }

    /// Simulates `end` milliseconds, and returns the time and number of local VIPs of each write. `error_at` returns
    /// the HTTP error status at a given time, if any.
    fn simulate_writes(end: u32, local: impl Fn(u32) -> u32, error_at: impl Fn(u32) -> Option<u16>) -> Vec<(u32, u32)> {
        let (mut writer, mut attempts) = (StatusWriteScheduler::default(), Vec::new());
        for millis in (0..end).step_by(10) {
            let (now, local) = (Uptime::from_millis(millis.into()), local(millis));
            if writer.start_if_due(
                now,
                &Arc::new(LBNodeStatus {
                    local,
                    ..LBNodeStatus::default()
                }),
            ) {
                attempts.push((millis, local));
                let error = error_at(millis).map(|code| ApiError::Rejected {
                    code,
                    message: String::new(),
                    retry_after: Some(Duration::from_secs(1)),
                });
                writer.record_result(now, error.map_or(Ok(()), Err));
            }
        }
        attempts
    }

    #[test]
    fn changes_are_batched_and_status_is_renewed() {
        let renew = u32::try_from(RENEW_INTERVAL.as_millis()).unwrap();
        assert_eq!(
            simulate_writes(2 * renew, |millis| millis.min(200), |_| None),
            [(150, 150), (650, 200), (650 + renew, 200)]
        );
    }

    #[test]
    fn failing_server_gets_few_writes() {
        for code in [429, 503] {
            let attempts = simulate_writes(
                30_000,
                |millis| millis.min(3000),
                |millis| (millis < 3000).then_some(code),
            );
            assert!((2..=5).contains(&attempts.len()), "{code}: {attempts:?}");
            assert_eq!(attempts.last().unwrap().1, 3000);
        }
    }

    #[test]
    fn timed_out_write_is_corrected() {
        let is_brief = |millis| (1000..1200).contains(&millis);
        let attempts = simulate_writes(
            10_000,
            |millis| is_brief(millis).into(),
            |millis| is_brief(millis).then_some(504),
        );
        assert!(attempts.iter().map(|(_, local)| *local).eq([0, 1, 0]), "{attempts:?}");
    }
}
