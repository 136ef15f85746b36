//! `check --traffic`: two Pods test whether the addresses respond inside the cluster.
//!
//! One Pod uses the Pod network, and the other uses the host network. Both run the allocator's image, which the cluster
//! already has, and get no ServiceAccount token. They connect to each address, report those that did not respond, and
//! exit.
//!
//! The Pods belong to Jobs, which the cluster stops after a minute and deletes, even if the plugin dies. The user only
//! needs permission to create and delete Jobs and to list Pods in the install namespace.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use crds::{Parsed, ServiceKey};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cluster::snapshot::{pod_node, tcp_ports};
use crate::finding::{Finding, PLB436};
use crate::output::render::{describe_causes, describe_error, join_first, pluralize, print_stderr};
use crate::view::{AnnouncementState, ClusterView};

/// The time limit from creating a Job until its Pod exits.
const JOB_TIMEOUT_SECONDS: u16 = 60;
/// How long a finished Job remains if the plugin does not delete it.
const JOB_TTL_SECONDS: u16 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
enum ProbeOrigin {
    #[strum(to_string = "a Pod")]
    Pod,
    #[strum(to_string = "a node")]
    Node,
}

/// Results of the connection test.
#[derive(Debug, Default)]
pub struct TrafficReport {
    /// Addresses that did not respond.
    pub findings: Vec<Finding>,
    pub passed: Vec<String>,
    /// Checks that could not run, with the reasons.
    pub skipped: Vec<String>,
}

/// Returns the TCP ports of the announced addresses, each with its Service. Only Services that have an endpoint and
/// accept all clients are included.
pub fn probe_targets(view: &ClusterView<'_>) -> BTreeMap<SocketAddr, ServiceKey> {
    let mut targets = BTreeMap::new();
    for (key, managed) in &view.services {
        let allows_all_clients = crds::source_ranges::range_origin(managed.service).is_none();
        let has_endpoints = view.announced_service(key).is_some_and(|service| service.has_endpoints);
        if !allows_all_clients || !has_endpoints {
            continue;
        }

        let vips = managed.vips.iter();
        for vip in vips.filter(|vip| !matches!(vip.announcement, AnnouncementState::Nobody { .. })) {
            targets.extend(tcp_ports(managed.service).map(|port| (SocketAddr::new(vip.ip, port), key.clone())));
        }
    }
    targets
}

/// Tries all targets from a Pod and from a node, and cleans up.
pub async fn check_traffic(client: &Client, view: &ClusterView<'_>) -> TrafficReport {
    let targets = probe_targets(view);
    let mut traffic = TrafficReport::default();
    if targets.is_empty() {
        let reason = "traffic: no Service has an address, a TCP port and an endpoint that is ready";
        traffic.skipped.push(reason.to_owned());
        return traffic;
    }

    let (pod, node) = tokio::join!(
        run_probe_job(client, view, &targets, ProbeOrigin::Pod),
        run_probe_job(client, view, &targets, ProbeOrigin::Node),
    );

    for (source, result) in [(ProbeOrigin::Pod, pod), (ProbeOrigin::Node, node)] {
        match result {
            Ok((node, failures)) => traffic.add_results(source, &node, &failures, &targets),
            Err(error) => traffic
                .skipped
                .push(format!("traffic from {source}: {}", describe_error(&error))),
        }
    }
    traffic
}

impl TrafficReport {
    fn add_results(
        &mut self,
        source: ProbeOrigin,
        node: &str,
        failures: &[(SocketAddr, String)],
        targets: &BTreeMap<SocketAddr, ServiceKey>,
    ) {
        let client = match source {
            ProbeOrigin::Pod => format!("a Pod on node {node}"),
            ProbeOrigin::Node => format!("node {node}"),
        };

        let mut by_service: BTreeMap<&ServiceKey, Vec<String>> = BTreeMap::new();
        for (target, reason) in failures {
            if let Some(key) = targets.get(target) {
                by_service.entry(key).or_default().push(format!("{target} ({reason})"));
            }
        }

        if by_service.is_empty() {
            let ports = pluralize(targets.len(), "port");
            self.passed.push(format!("{client} can connect to {ports}"));
        }
        for (key, failures) in by_service {
            let message = format!(
                "{client} cannot connect to {}. Check that its Pods listen on that port, that kube-proxy works on \
                 that node, and that no NetworkPolicy or firewall drops the packets",
                join_first(failures, 5, ", ")
            );
            self.findings.push(PLB436.finding(key, message));
        }
    }
}

/// Runs a Pod that connects to all targets. Returns its node, and the failed targets with the reasons.
async fn run_probe_job(
    client: &Client,
    view: &ClusterView<'_>,
    targets: &BTreeMap<SocketAddr, ServiceKey>,
    source: ProbeOrigin,
) -> Result<(String, Vec<(SocketAddr, String)>)> {
    let namespace = &view.cluster.namespace;
    let jobs: Api<Job> = Api::namespaced(client.clone(), namespace);
    let job = build_probe_job(view, targets.keys(), source)?;
    let job = jobs
        .create(&PostParams::default(), &job)
        .await
        .context("creating a Job")?;

    let name = job.name_any();
    let pods: Api<Parsed<Pod>> = Api::namespaced(client.clone(), namespace);
    let result = tokio::select! {
        result = wait_for_result(&pods, &name) => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };

    let deleted = jobs.delete(&name, &DeleteParams::background()).await;
    if let Err(error) = deleted {
        print_stderr(format!(
            "Job {namespace}/{name} could not be deleted, and expires in {} s: {}",
            JOB_TIMEOUT_SECONDS + JOB_TTL_SECONDS,
            describe_causes(&error)
        ));
    }
    result
}

/// Builds the Job that runs the connection test in an unprivileged Pod.
fn build_probe_job<'a>(
    view: &ClusterView<'_>,
    targets: impl Iterator<Item = &'a SocketAddr>,
    source: ProbeOrigin,
) -> Result<Job> {
    let pod_specs = view.cluster.pods.iter().filter_map(|pod| pod.spec.as_ref());
    let (allocator_spec, container) = view
        .cluster
        .allocator_template()
        .into_iter()
        .chain(pod_specs)
        .flat_map(|spec| spec.containers.iter().map(move |container| (spec, container)))
        .find(|(_, container)| container.name == "allocator")
        .context("the allocator's image is unknown: neither its Deployment nor its Pods can be read")?;
    let image = container.image.as_deref().context("the allocator has no image")?;

    let mut args = vec!["connect".to_owned()];
    args.extend(targets.map(ToString::to_string));

    let job = json!({
        "metadata": {"generateName": "purelb-check-", "labels": {"app.kubernetes.io/managed-by": "kubectl-purelb"}},
        "spec": {
            "backoffLimit": 0, "activeDeadlineSeconds": JOB_TIMEOUT_SECONDS, "ttlSecondsAfterFinished": JOB_TTL_SECONDS,
            "template": {"metadata": {"labels": {"app.kubernetes.io/managed-by": "kubectl-purelb"}}, "spec": {
                "restartPolicy": "Never", "automountServiceAccountToken": false, "enableServiceLinks": false,
                "hostNetwork": source == ProbeOrigin::Node,
                "imagePullSecrets": allocator_spec.image_pull_secrets,
                "nodeSelector": {"kubernetes.io/os": "linux"},
                "tolerations": allocator_spec.tolerations,
                "securityContext": {
                    "runAsNonRoot": true, "runAsUser": 65534, "runAsGroup": 65534,
                    "seccompProfile": {"type": "RuntimeDefault"},
                },
                "containers": [{
                    "name": "connect", "image": image, "args": args,
                    "terminationMessagePolicy": "FallbackToLogsOnError",
                    "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
                    "securityContext": {
                        "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
                        "capabilities": {"drop": ["ALL"]},
                    },
                }],
            }},
        },
    });
    Ok(serde_json::from_value(job)?)
}

/// Waits for the termination message of a Job's Pod.
async fn wait_for_result(pods: &Api<Parsed<Pod>>, job: &str) -> Result<(String, Vec<(SocketAddr, String)>)> {
    let deadline = Instant::now() + Duration::from_secs(JOB_TIMEOUT_SECONDS.into());
    let job_selector = ListParams::default().labels(&format!("batch.kubernetes.io/job-name={job}"));
    let mut wait_reason = "no Pod was created".to_owned();

    loop {
        let listed = pods.list(&job_selector).await.context("listing Pods")?;
        if let Some(Parsed { object: pod, .. }) = listed.items.first() {
            let node = pod_node(pod).unwrap_or_default().to_owned();

            let status = pod.status.as_ref();
            let container = status.and_then(|status| status.container_statuses.as_ref()?.first());
            let state = container.and_then(|container| container.state.as_ref());
            if let Some(terminated) = state.and_then(|state| state.terminated.as_ref()) {
                let message = terminated.message.as_deref().unwrap_or_default();
                let failures = parse_failures(message);
                if terminated.exit_code != 0 && failures.is_empty() {
                    bail!("its Pod on {node} failed: {}", message.trim());
                }
                return Ok((node, failures));
            }

            let waiting = state.and_then(|state| state.waiting.as_ref());
            let reason = waiting.and_then(|waiting| waiting.message.as_deref().or(waiting.reason.as_deref()));
            let mut unmet = status
                .iter()
                .flat_map(|status| status.conditions.iter().flatten())
                .filter(|condition| condition.status == "False");
            let reason = reason.or_else(|| unmet.find_map(|condition| condition.message.as_deref()));
            reason.unwrap_or("its Pod still runs").clone_into(&mut wait_reason);
        }

        if Instant::now() >= deadline {
            bail!("it took longer than {JOB_TIMEOUT_SECONDS} s: {wait_reason}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Parses the output of the allocator's `connect` subcommand, which lists the targets that did not respond. Lines that
/// can't be parsed are skipped, because the first line may be truncated.
fn parse_failures(message: &str) -> Vec<(SocketAddr, String)> {
    message
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(target, reason)| Some((target.parse().ok()?, reason.to_owned())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_targets_are_reported_by_service() {
        let key = ServiceKey::new("shop", "web");
        let targets = BTreeMap::from([
            ("10.0.0.1:80".parse().unwrap(), key.clone()),
            ("10.0.0.1:443".parse().unwrap(), key),
        ]);
        let output =
            "1:80 Connection refused (os error 111)\n10.0.0.1:443 no answer within 2 s\nError: 2 of 2 do not answer\n";

        let failures = parse_failures(output);
        assert_eq!(failures.len(), 1);

        let mut traffic = TrafficReport::default();
        traffic.add_results(ProbeOrigin::Node, "w11", &failures, &targets);
        traffic.add_results(ProbeOrigin::Pod, "w12", &[], &targets);

        assert_eq!(traffic.passed, ["a Pod on node w12 can connect to 2 ports"]);
        let finding = traffic.findings.first().unwrap();
        assert_eq!((finding.code, finding.object.as_str()), (PLB436, "Service shop/web"));
        assert!(
            finding
                .message
                .starts_with("node w11 cannot connect to 10.0.0.1:443 (no answer within 2 s)"),
            "{finding:?}"
        );
    }
}
