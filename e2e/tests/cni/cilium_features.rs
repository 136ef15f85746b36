//! Steps with Cilium's network policies, its DSR, its LB-IPAM and its BGP control plane.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::net::{CLIENT_IPV4, CLIENT_IPV6, ROUTER_IPV4};
use e2e::{Lab, wait_until};
use serde_json::{Value, json};

use super::reachability::{check_demo_routed_services, demo_routed_ips};
use super::site::{BGP_NODES, CniSite, SERVICES, SiteService, probe_for};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, wait_for_announced_reason, wait_for_http, wait_for_next_hops};

/// Long enough for 50 connections, so that all Pods get some.
const SAMPLE_TIME: Duration = Duration::from_secs(2);

/// `kubectl purelb` finds Cilium's settings by this DaemonSet. The lab runs the agents itself, so it selects no node.
const IDLE_DAEMON_SET: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cilium, namespace: kube-system}
spec:
  selector: {matchLabels: {k8s-app: cilium}}
  template:
    metadata: {labels: {k8s-app: cilium}}
    spec: {nodeSelector: {none: none}, containers: [{name: cilium-agent, image: cilium}]}
";

/// A pool without a selector, from which Cilium serves all Services that have no class.
const CILIUM_POOL: &str = "
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: {name: other}
spec: {blocks: [{cidr: 10.201.0.0/24}, {cidr: 'fd00:201::/120'}]}
";

pub(super) async fn check_network_policy(site: &mut CniSite<'_>) -> Result<()> {
    let outcome = check_ingress_rules(site).await;
    site.lab.kubectl(["delete", "networkpolicy", "web"]).await?;
    outcome
}

async fn check_ingress_rules(site: &mut CniSite<'_>) -> Result<()> {
    let lab = site.lab;
    apply_policy(lab, json!([])).await?;
    for service in &SERVICES {
        wait_until_denied(lab, "client", service).await?;
    }
    site.report.add_row("NetworkPolicy that denies all", "holds");

    // Only the policy Local always shows the client's address to the Pod.
    let blocks = [format!("{CLIENT_IPV4}/32"), format!("{CLIENT_IPV6}/128")];
    apply_policy(
        lab,
        json!([{"from": blocks.map(|cidr| json!({"ipBlock": {"cidr": cidr}}))}]),
    )
    .await?;
    for service in SERVICES.iter().filter(|service| service.is_local()) {
        wait_for_http(lab, "client", service.ip, LONG_TIMEOUT).await?;
        site.fixture.open_burst(service.server()?)?;
        wait_until_denied(lab, "outside", service).await?;
    }
    site.report
        .add_row("NetworkPolicy that allows one client, Local", "holds");
    Ok(())
}

async fn apply_policy(lab: &Lab, ingress: Value) -> Result<()> {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "web"},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"], "ingress": ingress},
    });
    lab.apply(&policy).await.map(drop)
}

async fn wait_until_denied(lab: &Lab, ns: &str, service: &SiteService) -> Result<()> {
    wait_until(&format!("{} denies {ns}", service.name), LONG_TIMEOUT, async || {
        let report = probe_for(lab, ns, service.server()?, SAMPLE_TIME).await?;
        ensure!(
            report.sent > 0 && report.answered == 0,
            "{report}, answered by {:?}",
            report.nodes
        );
        Ok(())
    })
    .await
}

/// With DSR, Pods see the client's address also with the policy `Cluster`, and the plugin says so.
pub(super) async fn check_dsr(site: &mut CniSite<'_>) -> Result<()> {
    let [cluster, ..] = &SERVICES;
    let body = site.lab.curl("client", &format!("http://{}/", cluster.ip)).await?;
    ensure!(body.starts_with(&format!("{CLIENT_IPV4}:")), "the Pod saw {body}");

    site.lab.apply(IDLE_DAEMON_SET).await?;
    let explanation = site.lab.run_plugin(["explain", cluster.name]).await?.stdout;
    ensure!(explanation.contains("because Cilium uses DSR"), "{explanation}");
    Ok(())
}

/// While a pool of Cilium takes the addresses, the Services say so and name it. Without the pool, all addresses return.
pub(super) async fn check_lb_ipam(site: &mut CniSite<'_>) -> Result<()> {
    site.lab.apply(CILIUM_POOL).await?;
    let outcome = wait_for_overwritten_status(site.lab).await;
    site.lab
        .kubectl(["delete", "ciliumloadbalancerippool", "other"])
        .await?;
    outcome?;

    for service in &SERVICES {
        wait_for_http(site.lab, "client", service.ip, LONG_TIMEOUT).await?;
    }
    site.report.add_row("A pool of Cilium's LB-IPAM", "reported");
    Ok(())
}

async fn wait_for_overwritten_status(lab: &Lab) -> Result<()> {
    for service in &SERVICES {
        wait_for_announced_reason(lab, service.name, "StatusOverwritten").await?;
        let object = format!("service/{}", service.name);
        KubectlQuery::field(lab, "default", &object, "{.status.conditions[*].message}")
            .wait_for_text("Cilium's LB-IPAM", LONG_TIMEOUT)
            .await?;
    }
    Ok(())
}

/// Cilium advertises the routed addresses of the demo, in BIRD's place.
pub(super) async fn check_bgp(site: &mut CniSite<'_>) -> Result<()> {
    let lab = site.lab;
    let ips = demo_routed_ips(lab).await?;
    for ip in &ips {
        wait_for_next_hops(lab, &format!("{ip}/32"), &[], LONG_TIMEOUT).await?;
    }

    lab.apply(&bgp_manifests()?).await?;
    for ip in &ips {
        if let Err(error) = wait_for_next_hops(lab, &format!("{ip}/32"), &BGP_NODES, LONG_TIMEOUT).await {
            return Err(error).context(site.router.vtysh("show bgp summary").await?);
        }
    }

    check_demo_routed_services(lab).await?;
    site.report
        .add_row("Cilium's BGP", "advertises the demo's routed addresses");
    Ok(())
}

/// The manual's manifests, which peer the workers with the router and advertise the addresses of all Services.
fn bgp_manifests() -> Result<String> {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/platform-guides.md"))?;
    let manifests = page
        .split("```")
        .filter_map(|block| block.strip_prefix("yaml"))
        .find(|block| block.contains("kind: CiliumBGPClusterConfig"));
    let manifests = manifests.context("the page has no manifests for Cilium's BGP")?;
    Ok(manifests.replace("192.168.1.1", &ROUTER_IPV4.to_string()))
}
