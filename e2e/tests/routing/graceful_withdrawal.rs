//! Nodes leave on purpose, and no request is lost: routers get the withdrawal before the node stops forwarding.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, ProbeMode, ProductProcesses, SpeakerConfig, SpeakerKind, TrafficProbe, wait_until};
use serde_json::json;

use super::cluster::{HostNames, RoutedCluster, VIP, adjacent_router, apply_services, host_names};
use super::start_router_for_workers;
use crate::fixtures::{PROBE_MARGIN, WAIT_TIMEOUT, exclude_node, include_node};

/// BIRD on two nodes, each an equal next hop of the router.
async fn start_cluster(lab: &Lab) -> Result<(ProductProcesses, RoutedCluster)> {
    lab.install().await?;
    let product = lab.start_product().await?;
    apply_services(lab).await?;

    start_router_for_workers(lab).await?;
    for ns in ["w11", "w12"] {
        let config = SpeakerConfig::from_file("ebgp/node-bird.conf")?.for_node(lab.node(ns)?);
        lab.start_speaker(SpeakerKind::Bird, ns, &config).await?;
    }

    let cluster = RoutedCluster::new(lab, &["w11", "w12"], vec![adjacent_router("router")], &[]).await?;
    cluster
        .wait_for_routes("all nodes are next hops", &cluster.baseline_routes())
        .await?;
    cluster.wait_for_outside_http(VIP).await?;
    Ok((product, cluster))
}

fn start_udp_probe(lab: &Lab) -> Result<TrafficProbe> {
    TrafficProbe::start(
        lab,
        "outside",
        ProbeMode::Udp,
        VIP.parse()?,
        80,
        Duration::from_millis(1),
    )
}

/// Sends a request every millisecond, each from its own port, so that they spread over the nodes. Starts once nothing
/// is lost, since kube-proxy may learn late of Pods that have moved.
///
/// With `only_nodes`, only the Pods of these nodes may respond by then. That shows that their kube-proxies apply the
/// traffic policy Local, and that no conntrack entry leads to another node's Pod. With such an entry, a source port
/// that is reused within a second of that Pod's end would be lost.
async fn start_client(lab: &Lab, only_nodes: Option<[&str; 2]>) -> Result<TrafficProbe> {
    let allowed: Option<Vec<&str>> = only_nodes
        .map(|nodes| {
            nodes
                .into_iter()
                .map(|ns| Ok(lab.node(ns)?.name.as_str()))
                .collect::<Result<_>>()
        })
        .transpose()?;

    wait_until("nothing is lost as it is", WAIT_TIMEOUT, async || {
        for ns in only_nodes.into_iter().flatten() {
            lab.exec(ns, ["conntrack", "--flush"]).await?;
        }
        let probe = start_udp_probe(lab)?;
        tokio::time::sleep(PROBE_MARGIN).await;
        let report = probe.stop().await?;
        ensure!(report.lost == 0, "{report}");
        if let Some(allowed) = &allowed {
            let has_other_nodes = report.nodes.keys().any(|node| !allowed.contains(&node.as_str()));
            ensure!(!has_other_nodes, "other nodes' Pods answer: {:?}", report.nodes);
        }
        Ok(())
    })
    .await?;

    let probe = start_udp_probe(lab)?;
    tokio::time::sleep(PROBE_MARGIN).await;
    Ok(probe)
}

/// A busy machine may lose one of a thousand datagrams. A next hop that disappears without a withdrawal loses hundreds.
async fn check_no_loss(probe: TrafficProbe, stage: &str) -> Result<()> {
    tokio::time::sleep(PROBE_MARGIN).await;
    let report = probe.stop().await?;
    println!("{stage}: {report}");
    ensure!(report.lost * 1000 <= report.sent, "{stage}: {report}");
    Ok(())
}

/// Moves the Pods to the node that never leaves.
async fn pin_pods_to_first_node(lab: &Lab) -> Result<()> {
    let first = lab.node("m")?.name.clone();
    let selector = json!({"kubernetes.io/hostname": first});
    let patch = json!({"spec": {"template": {"spec": {"nodeSelector": selector}}}}).to_string();
    lab.kubectl(["patch", "deployment", "web", "-n", "web", "-p", &patch])
        .await?;

    wait_until("the Pods are on the first node", WAIT_TIMEOUT, async || {
        let pods = lab.wait_for_ready_pods("web", "app=web", lab.nodes().len()).await?;
        let is_on_first_node = |pod: &k8s_openapi::api::core::v1::Pod| {
            pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) == Some(&first)
        };
        ensure!(pods.iter().all(is_on_first_node), "not yet");
        Ok(())
    })
    .await
}

impl RoutedCluster {
    /// Waits until these nodes are every router's next hops of the addresses of the Service `exact`.
    pub(crate) async fn wait_for_next_hops(&self, nodes: &[&str]) -> Result<()> {
        let expected: HostNames = host_names(nodes);
        wait_until(&format!("{nodes:?} are the next hops"), WAIT_TIMEOUT, async || {
            for router in &self.routers {
                let routes = self.bgp_routes(router.ns).await?;
                for prefix in [format!("{VIP}/32"), "fd00:200::1/128".to_owned()] {
                    let hops = routes.get(&prefix).cloned().unwrap_or_default();
                    ensure!(hops == expected, "{}: {prefix}: {hops:?}", router.ns);
                }
            }
            Ok(())
        })
        .await
    }
}

#[test]
fn stopping_agent_withdraws_before_exit() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (product, cluster) = start_cluster(&lab).await?;
        pin_pods_to_first_node(&lab).await?;
        cluster.wait_for_outside_http(VIP).await?;

        // The node goes down right after its agent: nothing is lost although it does not forward any more.
        let probe = start_client(&lab, None).await?;
        let agent = product.agents.get("w11").context("no agent")?;
        ensure!(agent.stop().await?.success(), "{}", agent.log());
        let routes = cluster.bgp_routes("router").await?;
        ensure!(
            !routes.is_empty() && routes.values().all(|hops| *hops == host_names(["w12"])),
            "{routes:?}"
        );

        lab.unplug("w11").await?;
        check_no_loss(probe, "agent stopped, then its node").await?;
        lab.plug_in("w11").await?;

        // An upgrade: one agent after the other.
        let mut agents = BTreeMap::from([("w11", lab.start_agent("w11").await?)]);
        cluster.wait_for_next_hops(&["w11", "w12"]).await?;
        let probe = start_client(&lab, None).await?;
        agents.insert("w12", product.agents.get("w12").context("no agent")?.clone());
        for (ns, agent) in agents {
            ensure!(agent.stop().await?.success(), "{}", agent.log());
            lab.start_agent(ns).await?;
            cluster.wait_for_next_hops(&["w11", "w12"]).await?;
        }
        check_no_loss(probe, "all agents upgraded").await
    })
}

#[test]
fn excluded_or_drained_node_loses_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (_product, cluster) = start_cluster(&lab).await?;
        let node = lab.node("w12")?.name.clone();

        let probe = start_client(&lab, None).await?;
        exclude_node(&lab, &node).await?;
        cluster.wait_for_next_hops(&["w11"]).await?;
        include_node(&lab, &node).await?;
        cluster.wait_for_next_hops(&["w11", "w12"]).await?;
        check_no_loss(probe, "excluded, and back").await?;

        // With the traffic policy Local, a drained node stops being a next hop while its endpoint still serves.
        let patch = r#"{"spec":{"template":{"spec":{"containers":[{"name":"web",
            "lifecycle":{"preStop":{"sleep":{"seconds":3}}}}]}}}}"#;
        lab.kubectl(["patch", "deployment", "web", "-n", "web", "-p", patch])
            .await?;
        lab.kubectl(["rollout", "status", "deployment/web", "-n", "web", "--timeout=60s"])
            .await?;
        lab.wait_for_ready_pods("web", "app=web", lab.nodes().len()).await?;

        cluster.set_policy("Local").await?;
        cluster.set_direct_server_return(false).await?;
        spread_pods_over_nodes(&lab).await?;
        cluster.wait_for_next_hops(&["w11", "w12"]).await?;

        let probe = start_client(&lab, Some(["w11", "w12"])).await?;
        lab.kubectl(["drain", &node, "--ignore-daemonsets", "--timeout=60s"])
            .await?;
        cluster.wait_for_next_hops(&["w11"]).await?;
        check_no_loss(probe, "drained").await
    })
}

/// Waits until a Pod runs on every node. Surplus Pods of a node are deleted, and are recreated elsewhere.
async fn spread_pods_over_nodes(lab: &Lab) -> Result<()> {
    wait_until("every node has a Pod", WAIT_TIMEOUT, async || {
        let pods = lab.wait_for_ready_pods("web", "app=web", lab.nodes().len()).await?;
        let mut occupied = HostNames::new();
        for pod in pods {
            let node = pod.spec.and_then(|spec| spec.node_name).unwrap_or_default();
            if !occupied.insert(node) {
                let name = pod.metadata.name.unwrap_or_default();
                lab.kubectl(["delete", "pod", &name, "-n", "web"]).await?;
            }
        }
        ensure!(occupied.len() == lab.nodes().len(), "{occupied:?}");
        Ok(())
    })
    .await
}
