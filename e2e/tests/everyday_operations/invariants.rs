//! What must hold after each operation.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::wait_until;
use futures::future::{try_join, try_join_all};
use k8s_openapi::jiff::Timestamp;

use super::cluster::{Cluster, Phase, ReadyPod, VipHolders};
use super::plugin_reports;
use super::services::{Policy, Pool, TestService, Traffic};
use super::traffic::{TrafficSample, sample_vip};
use crate::fixtures::{Clients, LONG_TIMEOUT, Load, SHORT_TIMEOUT, VERY_LONG_TIMEOUT};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const SHARE_SAMPLE_SIZE: u32 = 150;
/// Three standard deviations for three Pods. A sample that exceeds it is repeated.
const SHARE_TOLERANCE: f64 = 0.35;

/// Waits until all Services pass, and then until the plugin and the events agree with what the clients saw.
pub(super) async fn wait_until_met(cluster: &mut Cluster<'_>) -> Result<()> {
    let mut services = cluster.services.clone();
    if cluster.phase == Phase::PoweredOff {
        // kube-proxy keeps using the node's Pods until Kubernetes notices.
        services.retain(|service| avoids_drained_node(cluster, *service));
    }

    if cluster.phase != Phase::Running {
        return wait_for_traffic(cluster, services).await;
    }

    wait_until("the VIPs have moved", VERY_LONG_TIMEOUT, async || {
        check_placement(cluster)
    })
    .await?;
    let sampled_at = Timestamp::now();
    let traffic = match wait_for_traffic(cluster, services).await {
        Ok(()) => wait_for_even_shares(cluster).await,
        error => error,
    };
    let reports = plugin_reports::wait_until_accurate(cluster, &expected_outages(cluster)).await;

    let served: Vec<_> = cluster
        .services_and_twins()
        .filter(|service| can_be_served(cluster, *service))
        .map(|service| (service.vip(), sampled_at))
        .collect();
    cluster.last_served.extend(served);

    match (traffic, reports) {
        (Err(traffic), Err(reports)) => bail!("{traffic:#}\nand {reports:#}"),
        (traffic, reports) => traffic.and(reports),
    }
}

/// Samples each Service and its twin until they have passed once.
async fn wait_for_traffic(cluster: &Cluster<'_>, mut pending: Vec<TestService>) -> Result<()> {
    let started = Instant::now();
    let uses_udp = cluster.phase != Phase::PoweredOff;
    loop {
        cluster.update_routes(&cluster.read_holders()?).await?;
        let sample = |service| sample_vip(cluster.lab, service, uses_udp);
        let pairs = pending
            .iter()
            .map(|service| try_join(sample(*service), sample(service.twin())));
        let pairs = try_join_all(pairs).await?;

        let mut failures = Vec::new();
        for (service, (sample, twin)) in std::mem::take(&mut pending).into_iter().zip(pairs) {
            // No retry: the VIPs of a crashed agent move after 30 s, which would hide the fault.
            check_agentless_nodes(cluster, service, &sample).context(service.name())?;
            check_agentless_nodes(cluster, service, &twin).context(service.twin().name())?;

            if let Err(error) = check_pair(cluster, service, &sample, &twin) {
                failures.push(format!("\n  {}: {error:#}", service.name()));
                pending.push(service);
            }
        }

        if pending.is_empty() {
            return Ok(());
        }
        ensure!(started.elapsed() < LONG_TIMEOUT, "{}", failures.concat());
        tokio::time::sleep(RETRY_INTERVAL.max(started.elapsed() / 4)).await;
    }
}

/// Waits until the Pods that should serve a Service get equal shares of its new connections.
async fn wait_for_even_shares(cluster: &Cluster<'_>) -> Result<()> {
    let checks = cluster
        .services
        .iter()
        .filter(|service| service.traffic == Traffic::Tcp)
        .map(async |service| {
            let pods = balanced_pods(cluster, *service);
            if pods.len() < 2 {
                return Ok(());
            }

            let server = (service.vip(), 80).into();
            let load = Load::new(Clients::Single(service.client()), server, SHARE_SAMPLE_SIZE);
            let description = format!("{} is balanced across {pods:?}", service.name());
            wait_until(&description, SHORT_TIMEOUT, async || {
                let mut shares = load.run(cluster.lab, Duration::from_secs(1)).await?;
                shares.answered.retain(|pod, _| pods.contains(&pod.as_str()));
                shares.check_even(pods.len(), SHARE_TOLERANCE)
            })
            .await
        });
    try_join_all(checks).await.map(drop)
}

/// The Pods among which a Service's connections must be spread evenly.
fn balanced_pods<'a>(cluster: &'a Cluster<'_>, service: TestService) -> Vec<&'a str> {
    let is_balanced = |pod: &&ReadyPod| match service.policy {
        Policy::Cluster => !cluster.is_cordoned(&pod.node) && !rests_during_drain(cluster, service, &pod.node),
        Policy::Local => is_forwarded(cluster, service) && cluster.may_announce(&pod.node),
    };
    let pods = cluster.endpoints_of(service.app).filter(is_balanced);
    let pods = pods.map(|pod| pod.name.as_str());
    if can_be_served(cluster, service) {
        pods.collect()
    } else {
        Vec::new()
    }
}

/// Checks that kube-proxy chooses the Pod on nodes without an agent.
fn check_agentless_nodes(cluster: &Cluster<'_>, service: TestService, sample: &TrafficSample) -> Result<()> {
    let reached = |pod: &&ReadyPod| sample.pods().any(|id| *id == pod.id());
    for pod in cluster.former_endpoints.iter().filter(reached) {
        let has_agent = cluster.agents.contains_key(pod.node.as_str());
        ensure!(has_agent, "reached the former endpoint {} on {}", pod.name, pod.node);
    }

    if cluster.phase == Phase::Uninstalled && service.policy == Policy::Local {
        for pod in cluster.endpoints.iter().filter(reached) {
            ensure!(pod.node == cluster.target.name, "still forwarded to {}", pod.node);
        }
    }
    Ok(())
}

fn check_pair(cluster: &Cluster<'_>, service: TestService, sample: &TrafficSample, twin: &TrafficSample) -> Result<()> {
    if cluster.phase == Phase::Running {
        ensure!(
            sample.responds() || !twin.responds(),
            "only its twin responds: {sample:?}"
        );
    }
    if cluster.phase != Phase::PoweredOff {
        check_sample(cluster, service.twin(), twin).context("its twin")?;
    }
    check_sample(cluster, service, sample)
}

fn check_sample(cluster: &Cluster<'_>, service: TestService, sample: &TrafficSample) -> Result<()> {
    let endpoints: BTreeSet<String> = cluster.endpoints_of(service.app).map(ReadyPod::id).collect();
    for pod in sample.pods() {
        ensure!(endpoints.contains(pod), "reached {pod}, which is not an endpoint");
    }

    let must_respond = match cluster.phase {
        Phase::Running | Phase::PoweredOff => can_be_served(cluster, service),
        Phase::AgentAbsent | Phase::Uninstalled => service.policy == Policy::Cluster,
    };
    ensure!(sample.responds() || !must_respond, "does not respond: {sample:?}");

    if must_respond && cluster.phase == Phase::Running {
        check_distribution(cluster, service, sample)?;
    }
    Ok(())
}

fn check_distribution(cluster: &Cluster<'_>, service: TestService, sample: &TrafficSample) -> Result<()> {
    if matches!(service.traffic, Traffic::Affinity | Traffic::Ftp) {
        // The router spreads a client's connections across nodes, and each kube-proxy has its own affinity.
        let has_one_pod = sample.tcp_pods.len() == 1;
        ensure!(
            has_one_pod || service.is_routed(),
            "one client reached several Pods: {sample:?}"
        );
        return Ok(());
    }

    for pod in cluster.endpoints_of(service.app) {
        let got_tcp = sample.tcp_pods.contains(&pod.id());
        let lacks_udp = service.traffic == Traffic::TcpAndUdp && !sample.udp_pods.contains(&pod.id());
        if cluster.is_cordoned(&pod.node) {
            ensure!(
                !got_tcp || !avoids_drained_node(cluster, service),
                "{} on the drained node got connections",
                pod.name
            );
        } else if service.policy == Policy::Cluster && !rests_during_drain(cluster, service, &pod.node) {
            ensure!(got_tcp && !lacks_udp, "{} on {} got no connections", pod.name, pod.node);
        }
    }
    Ok(())
}

/// Whether new TCP connections stay away from a drained node's Pods. They don't if kube-proxy chooses among all Pods.
fn avoids_drained_node(cluster: &Cluster<'_>, service: TestService) -> bool {
    // Only kube-proxy may reach an excluded node's Pods, and they keep serving if they are the majority.
    let staying = cluster
        .endpoints_of(service.app)
        .filter(|pod| !cluster.is_cordoned(&pod.node));
    let (remaining, excluded): (Vec<_>, Vec<_>) = staying.partition(|pod| cluster.may_announce(&pod.node));
    let needs_excluded_pods = excluded.len() > remaining.len();

    let uses_kube_proxy = !is_forwarded(cluster, service) || service.traffic == Traffic::Affinity;
    service.policy == Policy::Local || !(uses_kube_proxy || needs_excluded_pods)
}

/// Only kube-proxy may reach an excluded node's Pods, and it would choose the drained node's Pods too.
fn rests_during_drain(cluster: &Cluster<'_>, service: TestService, node: &str) -> bool {
    let has_drained_pod = cluster
        .endpoints_of(service.app)
        .any(|pod| cluster.is_cordoned(&pod.node));
    has_drained_pod && avoids_drained_node(cluster, service) && !cluster.may_announce(node)
}

fn is_forwarded(cluster: &Cluster<'_>, service: TestService) -> bool {
    cluster.kind.forwards() && !service.is_twin()
}

/// Whether a node that may announce the VIP has a path to a Pod.
fn can_be_served(cluster: &Cluster<'_>, service: TestService) -> bool {
    let has_announcer = cluster.lab.nodes().iter().any(|node| cluster.may_announce(&node.name));
    let reaches_all_nodes =
        service.policy == Policy::Cluster || (is_forwarded(cluster, service) && !service.is_routed());
    has_announcer
        && cluster
            .endpoints_of(service.app)
            .any(|pod| reaches_all_nodes || cluster.may_announce(&pod.node))
}

fn expected_outages(cluster: &Cluster<'_>) -> Vec<TestService> {
    cluster
        .services_and_twins()
        .filter(|service| !can_be_served(cluster, *service))
        .collect()
}

/// Checks that the agents have reacted to the operation. An earlier sample would test the previous state.
fn check_placement(cluster: &Cluster<'_>) -> Result<()> {
    let holders = cluster.read_holders()?;
    for service in cluster.services_and_twins() {
        check_holders(cluster, service, &holders).context(service.name())?;
    }
    Ok(())
}

fn check_holders(cluster: &Cluster<'_>, service: TestService, holders: &VipHolders<'_>) -> Result<()> {
    let holders: Vec<&str> = holders
        .get(&service.vip())
        .into_iter()
        .flatten()
        .map(|node| node.name.as_str())
        .collect();
    let announcers: Vec<&str> = cluster
        .lab
        .nodes()
        .iter()
        .map(|node| node.name.as_str())
        .filter(|node| cluster.may_announce(node))
        .collect();

    // These nodes can serve it without forwarding.
    let mut serving = announcers.clone();
    if service.policy == Policy::Local {
        serving.retain(|node| cluster.endpoints_of(service.app).any(|pod| pod.node == *node));
    }

    let target = cluster.target.name.as_str();
    let follows_pod = service.pool == Pool::Unpinned && !serving.is_empty();
    let is_settled = if service.is_routed() || follows_pod || announcers.is_empty() {
        holders == serving
    } else if serving.contains(&target) {
        holders == [target]
    } else {
        matches!(holders[..], [holder] if announcers.contains(&holder))
    };
    ensure!(is_settled, "the VIP is on {holders:?}");
    Ok(())
}
