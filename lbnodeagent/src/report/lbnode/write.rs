//! Writes the LBNode: one PATCH at a time, of all that has changed meanwhile.

use std::sync::Arc;
use std::time::Duration;

use crds::lbnode::{LBNode, LBNodeStatus, RENEW_SECONDS};
use daemon::{Pace, WriteError, send};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::timer::Timer;

/// The field manager (server-side apply, KEP-555).
const MANAGER: &str = "purelb-lbnodeagent";
/// How long a change waits for others that come with it.
const GATHER: Duration = Duration::from_millis(150);
/// The least time between two writes.
const GAP: Duration = Duration::from_millis(500);
/// The most time between two writes.
const RENEW: Duration = Duration::from_secs(RENEW_SECONDS);

/// The Node with which the LBNode is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// Name of the Node.
    pub node: String,
    /// Its uid.
    pub uid: String,
}

/// Decides when the status is written: after a change, after a failure, and now and then as a sign of life.
#[derive(Debug, Default)]
pub struct StatusWriter {
    timer: Timer,
    pace: Pace,
    /// The status of the last write, unless that failed, and its start.
    written: Option<Arc<LBNodeStatus>>,
    began: Duration,
    /// Since when the status is another one.
    changed: Option<Duration>,
}

impl StatusWriter {
    /// Whether to write this status now.
    pub fn start(&mut self, now: Duration, status: &Arc<LBNodeStatus>) -> bool {
        let written = self.written.as_ref();
        let due = if written.is_some_and(|written| Arc::ptr_eq(written, status) || written == status) {
            (self.written, self.changed) = (Some(status.clone()), None);
            self.began + RENEW
        } else {
            *self.changed.get_or_insert(now) + GATHER
        };
        let starts = self.timer.start(now, Some(due));
        if starts {
            (self.written, self.began, self.changed) = (Some(status.clone()), now, None);
        }
        starts
    }

    /// Takes the result of the write.
    pub fn done(&mut self, now: Duration, result: Result<(), WriteError>) {
        let Err(error) = result else {
            if self.pace.succeeded() > 0 {
                tracing::info!("LBNode written again");
            }
            return self.timer.done(self.began + GAP);
        };
        // The API server may have carried it out all the same.
        self.written = None;
        let pause = self.pace.failed(&error);
        self.timer.done(now + pause.wait);
        if pause.is_news {
            tracing::warn!(%error, "LBNode not written, will try again");
        }
    }

    /// When the next write is due.
    pub const fn due(&self) -> Option<Duration> {
        self.timer.due()
    }
}

/// Writes the status, and the object first where there is none.
pub async fn write(
    client: &Client,
    namespace: &str,
    node: &str,
    owner: Option<Owner>,
    status: &LBNodeStatus,
) -> Result<(), WriteError> {
    let requests = || Request::new(LBNode::url_path(&(), Some(namespace)));
    let (api_version, kind) = (LBNode::api_version(&()), LBNode::kind(&()));
    let mut status = status.clone();
    status.renewed = Some(Time(Timestamp::now()));
    let patch = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": node}, "status": status});
    let patch_status = async || {
        let params = PatchParams::apply(MANAGER).force();
        let request = requests().patch_subresource("status", node, &params, &Patch::Apply(&patch));
        send::<IgnoredAny>(client, request).await.map(|_| ())
    };
    let is_missing = |error: &WriteError| error.code() == Some(404);
    match (patch_status().await, owner) {
        (Err(error), Some(owner)) if is_missing(&error) => {
            create(client, &requests(), node, owner).await?;
            patch_status().await
        }
        (result, _) => result,
    }
}

async fn create(client: &Client, requests: &Request, node: &str, owner: Owner) -> Result<(), WriteError> {
    let mut object = LBNode::new(node, crds::lbnode::LBNodeSpec {});
    object.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: owner.node,
        uid: owner.uid,
        ..OwnerReference::default()
    }]);
    let params = PostParams {
        field_manager: Some(MANAGER.into()),
        ..PostParams::default()
    };
    let request = requests.create(&params, serde_json::to_vec(&object).unwrap_or_default());
    match send::<IgnoredAny>(client, request).await {
        // A moment ago, by an agent before this one.
        Err(error) if error.code() == Some(409) => Ok(()),
        result => result.map(|_| ()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    use http::{Method, Request, Response, StatusCode};
    use kube::client::Body;
    use serde_json::Value;

    /// An API server: whether there is an LBNode, and what it was asked.
    #[derive(Default)]
    struct Server {
        has_object: bool,
        asked: Vec<(Method, String, Value)>,
    }

    impl Server {
        fn answer(&mut self, method: Method, path: String, body: &[u8]) -> StatusCode {
            let is_create = method == Method::POST;
            self.asked.push((method, path, serde_json::from_slice(body).unwrap()));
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

    type Shared = Arc<Mutex<Server>>;

    /// A server and its client.
    fn server() -> (Shared, Client) {
        let server = Shared::default();
        let asked = server.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let asked = asked.clone();
            async move {
                let (parts, body) = request.into_parts();
                let body = body.collect_bytes().await?;
                let path = parts.uri.path().to_owned();
                let code = asked.lock().unwrap().answer(parts.method, path, &body);
                let answer = Response::builder().status(code);
                Ok::<_, kube::Error>(answer.body(Body::from(b"{}".to_vec())).unwrap())
            }
        });
        (server, Client::new(service, "default"))
    }

    #[tokio::test]
    async fn a_missing_object_is_created() {
        let (server, client) = server();
        let owner = Owner {
            node: "a".into(),
            uid: "1".into(),
        };
        let status = LBNodeStatus::default();
        let write = || write(&client, "purelb", "a", Some(owner.clone()), &status);
        write().await.unwrap();
        let asked = server.lock().unwrap().asked.clone();
        let path = "/apis/purelb.io/v2/namespaces/purelb/lbnodes";
        let of_status = format!("{path}/a/status");
        let paths: Vec<(&Method, &str)> = asked.iter().map(|(method, path, _)| (method, path.as_str())).collect();
        assert_eq!(
            paths,
            [
                (&Method::PATCH, of_status.as_str()),
                (&Method::POST, path),
                (&Method::PATCH, of_status.as_str()),
            ]
        );
        assert_eq!(asked[1].2["metadata"]["ownerReferences"][0]["uid"], "1");
        assert!(asked[2].2["status"]["renewed"].is_string());
        // An administrator deletes it.
        server.lock().unwrap().has_object = false;
        write().await.unwrap();
        assert_eq!(server.lock().unwrap().asked.len(), 6);
    }

    /// The writes until the millisecond `end`, each with its time and number of local VIPs. `trouble` returns the server's error at a time.
    fn writes(end: u32, local: impl Fn(u32) -> u32, trouble: impl Fn(u32) -> Option<u16>) -> Vec<(u32, u32)> {
        let (mut writer, mut all) = (StatusWriter::default(), Vec::new());
        for at in (0..end).step_by(10) {
            let (now, local) = (Duration::from_millis(at.into()), local(at));
            if writer.start(
                now,
                &Arc::new(LBNodeStatus {
                    local,
                    ..LBNodeStatus::default()
                }),
            ) {
                all.push((at, local));
                let error = trouble(at).map(|code| WriteError::Refused {
                    code,
                    message: String::new(),
                    retry_after: Some(Duration::from_secs(1)),
                });
                writer.done(now, error.map_or(Ok(()), Err));
            }
        }
        all
    }

    #[test]
    fn changes_that_come_together_are_one_write_and_the_last_is_renewed() {
        let renew = u32::try_from(RENEW.as_millis()).unwrap();
        assert_eq!(
            writes(2 * renew, |at| at.min(200), |_| None),
            [(150, 150), (650, 200), (650 + renew, 200)]
        );
    }

    #[test]
    fn a_server_in_trouble_is_asked_seldom_however_much_changes() {
        for trouble in [429, 503] {
            let all = writes(30_000, |at| at.min(3000), |at| (at < 3000).then_some(trouble));
            assert!((2..=5).contains(&all.len()), "{trouble}: {all:?}");
            assert_eq!(all.last().unwrap().1, 3000);
        }
    }

    #[test]
    fn what_a_write_without_an_answer_has_left_is_put_right() {
        let is_brief = |at| (1000..1200).contains(&at);
        let all = writes(10_000, |at| is_brief(at).into(), |at| is_brief(at).then_some(504));
        assert!(all.iter().map(|(_, local)| *local).eq([0, 1, 0]), "{all:?}");
    }
}
