//! Reads the programs' logs, and their state (`GET /state`) through the API server (`pods/proxy`).
//!
//! Nothing depends on it: who may not ask, or whose API server does not reach the programs, is told so, and every verb goes on with what
//! the API has.

use std::time::Duration;

use crds::state::{AgentState, PATH};
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::client::Body;
use kube::{Client, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::cluster::{Programs, component};

/// How many are asked at once.
const AT_ONCE: usize = 32;
/// How long all of them have.
const PATIENCE: Duration = Duration::from_secs(5);
/// How much one may say, in bytes.
const MOST: usize = 16 * 1024 * 1024;
/// The port of the metrics, where the environment names no other.
const PORT: &str = "7472";

/// Whether a Pod runs one of the programs, and can be reached.
fn is_there(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let is_running = status.is_some_and(|status| status.phase.as_deref() == Some("Running") && status.pod_ip.is_some());
    is_running && matches!(component(pod), Some("allocator" | "lbnodeagent"))
}

fn env<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut variables = containers.flat_map(|container| container.env.iter().flatten());
    variables.find(|variable| variable.name == name)?.value.as_deref()
}

/// Asks all programs that run.
pub(crate) async fn ask(client: &Client, pods: &[Pod]) -> Programs {
    let deadline = Instant::now() + PATIENCE;
    let asking: Vec<_> = pods
        .iter()
        .filter(|pod| is_there(pod))
        .map(|pod| ask_one(client.clone(), pod.clone(), deadline))
        .collect();
    let mut said = stream::iter(asking).buffer_unordered(AT_ONCE);
    let mut programs = Programs::default();
    while let Some((pod, said)) = said.next().await {
        let name = pod.name_any();
        let taken = said.and_then(|said| {
            if component(&pod) == Some("allocator") {
                programs.allocators.insert(name.clone(), read(&said)?);
            } else {
                let agent: AgentState = read(&said)?;
                // Each speaks for its own node.
                let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
                programs
                    .agents
                    .insert(node.unwrap_or_else(|| agent.node.clone()), agent);
            }
            Ok(())
        });
        if let Err(why) = taken {
            programs.silent.entry(why).or_default().push(name);
        }
    }
    programs
}

async fn ask_one(client: Client, pod: Pod, deadline: Instant) -> (Pod, Result<Vec<u8>, String>) {
    let said = timeout_at(deadline, state(&client, &pod)).await;
    (pod, said.unwrap_or_else(|_| Err(format!("no answer for {PATIENCE:?}"))))
}

fn read<T: DeserializeOwned>(said: &[u8]) -> Result<T, String> {
    serde_json::from_slice(said).map_err(|error| format!("its answer cannot be parsed: {error}"))
}

/// State of one program, or the reason why it cannot be read.
async fn state(client: &Client, pod: &Pod) -> Result<Vec<u8>, String> {
    if env(pod, "PURELB_METRICS_AUTH") == Some("true") {
        return Err("it requires a token, and the API server does not pass one on (Prometheus.auth)".to_owned());
    }
    let port = env(pod, "PURELB_PORT").unwrap_or(PORT);
    let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}:{port}/proxy{PATH}");
    let request = http::Request::get(path)
        .body(Body::empty())
        .map_err(|error| error.to_string())?;
    let response = client.send(request).await.map_err(|error| error.to_string())?;
    let status = response.status();
    let body = Limited::new(response.into_body(), MOST).collect().await;
    let body = body.map_err(|error| error.to_string())?.to_bytes();
    if status.is_success() {
        return Ok(body.into());
    }
    Err(refusal(status, &body, &namespace))
}

/// Why there is no answer, so that many of one kind are one sentence.
fn refusal(status: http::StatusCode, body: &[u8], namespace: &str) -> String {
    let of_api_server: Option<Value> = serde_json::from_slice(body).ok();
    let message = of_api_server.as_ref().and_then(|said| said.get("message")?.as_str());
    match (status.as_u16(), message) {
        (403, Some(_)) => format!("you may not get pods/proxy in namespace {namespace}"),
        (404, None) => "its version does not report its state".to_owned(),
        (_, Some(_)) => "the API server does not reach it".to_owned(),
        _ => format!("it answers {status}"),
    }
}

/// Containers of the programs' Pods, and of the routing daemons beside them.
pub(crate) fn containers(pods: &[Pod]) -> impl Iterator<Item = (&Pod, &Container)> {
    pods.iter().flat_map(|pod| {
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        containers.map(move |container| (pod, container))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::StatusCode;

    #[test]
    fn why_nothing_was_said_is_told_in_a_sentence() {
        let forbidden = br#"{"kind":"Status","message":"pods \"a\" is forbidden: User \"x\" cannot get resource"}"#;
        for (status, body, expected) in [
            (
                StatusCode::FORBIDDEN,
                &forbidden[..],
                "you may not get pods/proxy in namespace purelb",
            ),
            (
                StatusCode::NOT_FOUND,
                b"not found\n",
                "its version does not report its state",
            ),
            (
                StatusCode::SERVICE_UNAVAILABLE,
                b"busy\n",
                "it answers 503 Service Unavailable",
            ),
            (
                StatusCode::SERVICE_UNAVAILABLE,
                br#"{"kind":"Status","message":"error trying to reach service: dial tcp"}"#,
                "the API server does not reach it",
            ),
        ] {
            assert_eq!(refusal(status, body, "purelb"), expected);
        }
    }
}
