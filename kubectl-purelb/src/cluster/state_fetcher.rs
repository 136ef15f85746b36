//! Reads the logs of the allocator and the agents, and their state (`GET /state`), through the API server
//! (`pods/proxy`).
//!
//! The state is optional. If the user lacks permission, or the API server cannot reach the Pods, the commands report
//! that and continue with the API objects alone.

use std::time::Duration;

use crds::state::{AgentState, KEY_HEADER, PATH};
use futures::{StreamExt, stream};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Bytes;
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::client::Body;
use kube::{Client, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::snapshot::{StateResponses, component_label, pod_node};
use super::state_keys::StateKeys;
use crate::output::render::describe_causes;

const MAX_CONCURRENT_REQUESTS: usize = 32;
/// The time limit for all state requests together.
pub(crate) const STATE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit if the state is optional. It is short, because every such command waits this long if a firewall drops
/// the requests.
pub(crate) const SHORT_STATE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_STATE_BYTES: usize = 16 * 1024 * 1024;
/// The metrics port to use if the Pod's environment doesn't set one.
const DEFAULT_METRICS_PORT: &str = "7472";

/// Whether a Pod is a running allocator or agent that has an IP address.
pub(crate) fn is_running_program(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let is_running = status.is_some_and(|status| status.phase.as_deref() == Some("Running") && status.pod_ip.is_some());
    is_running && matches!(component_label(pod), Some("allocator" | "lbnodeagent"))
}

/// If a variable is repeated, as `extraEnv` allows, the last value counts.
fn env_value<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    pod.spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .flat_map(|container| container.env.iter().flatten())
        .rfind(|variable| variable.name == name)?
        .value
        .as_deref()
}

/// Fetches the state of the running allocators and agents, and records the reason for each failure.
///
/// A `time_limit` below [`STATE_TIMEOUT`] marks the result as optional. Commands then use the failures only to explain
/// missing traffic counters, and don't list them as "not checked".
pub(crate) async fn fetch_states(
    client: &Client,
    pods: &[Pod],
    keys: &StateKeys,
    time_limit: Duration,
) -> StateResponses {
    let deadline = Instant::now() + time_limit;
    let mut requests = Vec::new();
    for pod in pods.iter().filter(|pod| is_running_program(pod)) {
        requests.push(async move {
            let port = env_value(pod, "PURELB_PORT").unwrap_or(DEFAULT_METRICS_PORT);
            let key = keys.for_program(component_label(pod), pod_node(pod));
            let response = timeout_at(deadline, fetch_state(client, pod, port, key)).await;
            let reason = format!("no answer within {time_limit:.0?}. The node is down, or blocks TCP port {port}");
            (pod, response.unwrap_or(Err(reason)))
        });
    }
    let mut responses = stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS);

    let mut programs = StateResponses::default();
    while let Some((pod, response)) = responses.next().await {
        if let Err(reason) = response.and_then(|body| store_state(&mut programs, pod, &body)) {
            programs.failures.entry(reason).or_default().push(pod.name_any());
        }
    }
    programs.is_optional = time_limit < STATE_TIMEOUT;
    programs
}

fn store_state(programs: &mut StateResponses, pod: &Pod, body: &[u8]) -> Result<(), String> {
    if component_label(pod) == Some("allocator") {
        programs.allocators.insert(pod.name_any(), parse_state(body)?);
    } else {
        let state: AgentState = parse_state(body)?;
        // Take the node name from the Pod if it has one, so that an agent can't report for another node.
        let node = pod_node(pod).unwrap_or(&state.node).to_owned();
        programs.agents.insert(node, state);
    }
    Ok(())
}

fn parse_state<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("its response cannot be parsed: {error}"))
}

/// Fetches one Pod's state, or returns the reason why it cannot be read. The scheme is chosen per Pod, because only
/// some Pods may use TLS during a rollout.
async fn fetch_state(client: &Client, pod: &Pod, port: &str, key: Option<&str>) -> Result<Bytes, String> {
    let namespace = pod.namespace().unwrap_or_default();
    let name = pod.name_any();
    let request = |scheme: &str| {
        Request::get(format!(
            "/api/v1/namespaces/{namespace}/pods/{scheme}:{name}:{port}/proxy{PATH}"
        ))
    };

    let mut response = None;
    if env_value(pod, "PURELB_METRICS_AUTH") != Some("true") {
        // If authentication was enabled in another way, such as a flag, the Pod answers plain HTTP with 400. Then retry
        // with TLS.
        let plain = send(client, request("http")).await?;
        response = (plain.0 != StatusCode::BAD_REQUEST).then_some(plain);
    }
    let (status, body) = match (response, key) {
        (Some(response), _) => response,
        (None, Some(key)) => send(client, request("https").header(KEY_HEADER, key)).await?,
        (None, None) => send(client, request("https")).await?,
    };

    if status.is_success() {
        return Ok(body);
    }
    Err(describe_failure(status, &body, &namespace, port))
}

async fn send(client: &Client, request: http::request::Builder) -> Result<(StatusCode, Bytes), String> {
    let request = request.body(Body::empty()).map_err(|error| error.to_string())?;
    let response = client.send(request).await.map_err(|error| describe_causes(&error))?;
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_STATE_BYTES).collect().await;
    Ok((status, body.map_err(|error| describe_causes(&*error))?.to_bytes()))
}

/// The reason for a failed request, without the Pod's name, so that equal failures can be grouped.
fn describe_failure(status: StatusCode, body: &[u8], namespace: &str, port: &str) -> String {
    let api_status: Option<Value> = serde_json::from_slice(body).ok();
    let message = api_status.as_ref().and_then(|json| json.get("message")?.as_str());
    match (status.as_u16(), message) {
        (403, Some(_)) => format!("you may not get pods/proxy in namespace {namespace}"),
        (401, None) => "it needs a key, and the LBNodes and the Lease that you can read have no valid one".to_owned(),
        (404, None) => "its version does not report its state".to_owned(),
        (_, Some(_)) => format!("the API server can't reach its TCP port {port}"),
        _ => format!("it answers {status}"),
    }
}

/// Returns all containers of these Pods, which include those of the routing daemons.
pub(crate) fn pod_containers(pods: &[Pod]) -> impl Iterator<Item = (&Pod, &Container)> {
    pods.iter().flat_map(|pod| {
        pod.spec
            .iter()
            .flat_map(|spec| &spec.containers)
            .map(move |container| (pod, container))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_state_request_has_short_reason() {
        let forbidden = br#"{"kind":"Status","message":"pods \"a\" is forbidden: User \"x\" cannot get resource"}"#;
        for (status, body, expected) in [
            (
                StatusCode::FORBIDDEN,
                &forbidden[..],
                "you may not get pods/proxy in namespace purelb",
            ),
            (
                StatusCode::UNAUTHORIZED,
                b"a bearer token is needed\n",
                "it needs a key, and the LBNodes and the Lease that you can read have no valid one",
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
                "the API server can't reach its TCP port 7472",
            ),
        ] {
            assert_eq!(describe_failure(status, body, "purelb", "7472"), expected);
        }
    }
}
