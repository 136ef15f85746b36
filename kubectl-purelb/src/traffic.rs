//! `check --traffic`: whether addresses answer inside the cluster, tried by two Pods.
//!
//! One Pod has an address of its own, the other a node's. Both run the allocator's image, which is in the cluster already, without a
//! ServiceAccount's token; they connect, say which addresses did not answer, and end. They belong to Jobs, which the cluster ends after
//! a minute and deletes by itself, whatever becomes of the plugin. So it takes the rights to create and delete Jobs and to list Pods in the
//! namespace of the programs, and no others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use crds::ServiceKey;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::finding::{Finding, PLB436};
use crate::render::{count, some, tell};
use crate::view::{View, Voice};

/// How long the Pods may take, from their creation to their last word, in seconds.
const PATIENCE: u16 = 60;
/// How long a Job stays after its end where nobody deletes it, in seconds.
const KEPT: u16 = 30;
/// How often they are looked at.
const LOOK: Duration = Duration::from_millis(500);

/// Where it is tried from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum From {
    Pod,
    Node,
}

/// Results of the connection test.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Addresses that did not answer.
    pub findings: Vec<Finding>,
    /// Checks that passed.
    pub well: Vec<String>,
    /// Checks that could not run, with the reasons.
    pub untried: Vec<String>,
}

/// Targets with their Services: TCP ports of announced addresses. The Service must have an endpoint and accept all clients.
pub fn targets(view: &View<'_>) -> BTreeMap<SocketAddr, ServiceKey> {
    let mut targets = BTreeMap::new();
    for (key, holding) in &view.holdings {
        let spec = holding.service.spec.as_ref();
        let is_open = spec.is_some_and(|spec| spec.load_balancer_source_ranges.as_ref().is_none_or(Vec::is_empty));
        if !is_open || !view.announced(key).is_some_and(|announced| announced.has_endpoints) {
            continue;
        }
        let ports = spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let tcp = ports.filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"));
        let ports: Vec<u16> = tcp.filter_map(|port| u16::try_from(port.port).ok()).collect();
        let announced = holding
            .vips
            .iter()
            .filter(|vip| !matches!(vip.voice, Voice::Nobody { .. }));
        for vip in announced {
            targets.extend(ports.iter().map(|port| (SocketAddr::new(vip.ip, *port), key.clone())));
        }
    }
    targets
}

/// Tries all targets from a Pod and from a node, and cleans up.
pub async fn tried(client: &Client, view: &View<'_>) -> Traffic {
    let targets = targets(view);
    if targets.is_empty() {
        return Traffic {
            untried: vec!["traffic: no Service has an address, a TCP port and an endpoint that is ready".to_owned()],
            ..Traffic::default()
        };
    }
    let (pod, node) = tokio::join!(
        try_from(client, view, &targets, From::Pod),
        try_from(client, view, &targets, From::Node),
    );
    let mut traffic = Traffic::default();
    for (from, tried) in [(From::Pod, pod), (From::Node, node)] {
        match tried {
            Ok((node, silent)) => traffic.take_in(from, &node, &silent, &targets),
            Err(error) => {
                let from = if from == From::Pod { "a Pod" } else { "a node" };
                traffic.untried.push(format!("traffic from {from}: {error:#}"));
            }
        }
    }
    traffic
}

impl Traffic {
    fn take_in(
        &mut self,
        from: From,
        node: &str,
        silent: &[(SocketAddr, String)],
        targets: &BTreeMap<SocketAddr, ServiceKey>,
    ) {
        let who = match from {
            From::Pod => format!("a Pod on node {node}"),
            From::Node => format!("node {node}"),
        };
        let mut by_service: BTreeMap<&ServiceKey, Vec<String>> = BTreeMap::new();
        for (target, why) in silent {
            if let Some(key) = targets.get(target) {
                by_service.entry(key).or_default().push(format!("{target} ({why})"));
            }
        }
        if by_service.is_empty() {
            self.well
                .push(format!("{} of addresses answer {who}", count(targets.len(), "port")));
        }
        for (key, silent) in by_service {
            let message = format!(
                "{who} cannot connect to {}. Check that its Pods listen on that port, that kube-proxy works on that node, and that \
                 no NetworkPolicy or firewall drops the packets",
                some(silent, 5, ", ")
            );
            self.findings
                .push(Finding::new(&PLB436, format!("Service {key}"), message));
        }
    }
}

/// Has a Pod connect to all targets. Returns its node, and those that did not answer with the reason.
async fn try_from(
    client: &Client,
    view: &View<'_>,
    targets: &BTreeMap<SocketAddr, ServiceKey>,
    from: From,
) -> Result<(String, Vec<(SocketAddr, String)>)> {
    let namespace = &view.cluster.namespace;
    let jobs: Api<Job> = Api::namespaced(client.clone(), namespace);
    let job = job(view, targets.keys(), from)?;
    let job = jobs
        .create(&PostParams::default(), &job)
        .await
        .context("creating a Job")?;
    let name = job.name_any();
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let said = tokio::select! {
        said = word(&pods, &name) => said,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    let deleted = jobs.delete(&name, &DeleteParams::background()).await;
    if let Err(error) = deleted {
        tell(format!(
            "Job {namespace}/{name} could not be deleted, and expires in {} s: {error}",
            PATIENCE + KEPT
        ));
    }
    said
}

/// The Job: its Pod may do nothing but connect.
fn job<'a>(view: &View<'_>, targets: impl Iterator<Item = &'a SocketAddr>, from: From) -> Result<Job> {
    let of_deployment = view
        .cluster
        .allocator
        .as_ref()
        .and_then(|deployment| deployment.spec.as_ref()?.template.spec.as_ref());
    let of_pods = view.cluster.pods.iter().filter_map(|pod| pod.spec.as_ref());
    let has_it = |spec: &&PodSpec| spec.containers.iter().any(|container| container.name == "allocator");
    let like = of_deployment.into_iter().chain(of_pods).find(has_it);
    let like = like.context("the allocator's image is unknown: neither its Deployment nor its Pods can be read")?;
    let image = like.containers.iter().find(|container| container.name == "allocator");
    let image = image
        .and_then(|container| container.image.as_deref())
        .context("the allocator has no image")?;
    let targets: Vec<String> = targets.map(ToString::to_string).collect();
    let args: Vec<&str> = ["connect"]
        .into_iter()
        .chain(targets.iter().map(String::as_str))
        .collect();
    let job = json!({
        "metadata": {"generateName": "purelb-check-", "labels": {"app.kubernetes.io/managed-by": "kubectl-purelb"}},
        "spec": {
            "backoffLimit": 0, "activeDeadlineSeconds": PATIENCE, "ttlSecondsAfterFinished": KEPT,
            "template": {"metadata": {"labels": {"app.kubernetes.io/managed-by": "kubectl-purelb"}}, "spec": {
                "restartPolicy": "Never", "automountServiceAccountToken": false, "enableServiceLinks": false,
                "hostNetwork": from == From::Node,
                "imagePullSecrets": like.image_pull_secrets,
                "nodeSelector": {"kubernetes.io/os": "linux"},
                "tolerations": like.tolerations,
                "securityContext": {
                    "runAsNonRoot": true, "runAsUser": 65534, "runAsGroup": 65534, "seccompProfile": {"type": "RuntimeDefault"},
                },
                "containers": [{
                    "name": "connect", "image": image, "args": args,
                    "terminationMessagePolicy": "FallbackToLogsOnError",
                    "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
                    "securityContext": {
                        "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]},
                    },
                }],
            }},
        },
    });
    Ok(serde_json::from_value(job)?)
}

/// Waits for the last word of a Job's Pod.
async fn word(pods: &Api<Pod>, job: &str) -> Result<(String, Vec<(SocketAddr, String)>)> {
    let deadline = Instant::now() + Duration::from_secs(PATIENCE.into());
    let of_job = ListParams::default().labels(&format!("batch.kubernetes.io/job-name={job}"));
    let mut waits = "no Pod was made".to_owned();
    loop {
        let found = pods.list(&of_job).await.context("listing Pods")?;
        if let Some(pod) = found.items.first() {
            let node = pod
                .spec
                .as_ref()
                .and_then(|spec| spec.node_name.clone())
                .unwrap_or_default();
            let status = pod.status.as_ref();
            let container = status.and_then(|status| status.container_statuses.as_ref()?.first());
            let state = container.and_then(|container| container.state.as_ref());
            if let Some(ended) = state.and_then(|state| state.terminated.as_ref()) {
                let message = ended.message.as_deref().unwrap_or_default();
                let silent = silent(message);
                if ended.exit_code != 0 && silent.is_empty() {
                    bail!("its Pod on {node} failed: {}", message.trim());
                }
                return Ok((node, silent));
            }
            let waiting = state.and_then(|state| state.waiting.as_ref());
            let conditions = status
                .and_then(|status| status.conditions.as_ref())
                .into_iter()
                .flatten();
            let unscheduled = conditions
                .filter(|condition| condition.status == "False")
                .find_map(|condition| condition.message.clone());
            let why = waiting.and_then(|waiting| waiting.message.clone().or_else(|| waiting.reason.clone()));
            waits = why.or(unscheduled).unwrap_or_else(|| "its Pod runs still".to_owned());
        }
        if Instant::now() >= deadline {
            bail!("it took longer than {PATIENCE} s: {waits}");
        }
        sleep(LOOK).await;
    }
}

/// Parses the targets that did not answer from the output of the allocator's `connect`. The first line may be cut off.
fn silent(message: &str) -> Vec<(SocketAddr, String)> {
    let lines = message.lines().filter_map(|line| line.split_once(' '));
    lines
        .filter_map(|(target, why)| Some((target.parse().ok()?, why.to_owned())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_answer_is_told_by_service_and_a_line_that_is_cut_off_is_passed_over() {
        let key = ServiceKey::new("shop", "web");
        let targets = BTreeMap::from([
            ("10.0.0.1:80".parse().unwrap(), key.clone()),
            ("10.0.0.1:443".parse().unwrap(), key),
        ]);
        let said =
            "1:80 Connection refused (os error 111)\n10.0.0.1:443 no answer within 2 s\nError: 2 of 2 do not answer\n";
        let silent = silent(said);
        assert_eq!(silent.len(), 1);
        let mut traffic = Traffic::default();
        traffic.take_in(From::Node, "w11", &silent, &targets);
        traffic.take_in(From::Pod, "w12", &[], &targets);
        assert_eq!(traffic.well, ["2 ports of addresses answer a Pod on node w12"]);
        let found = traffic.findings.first().unwrap();
        assert_eq!((found.code, found.object.as_str()), ("PLB436", "Service shop/web"));
        assert!(
            found
                .message
                .starts_with("node w11 cannot connect to 10.0.0.1:443 (no answer within 2 s)"),
            "{found:?}"
        );
    }
}
