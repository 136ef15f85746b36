//! The chart's daemons share TCP port 179 with the BGP of the Pod network.

use anyhow::{Result, ensure};
use e2e::{BgpSpeaker, Lab, LabOptions, SpeakerConfig, SpeakerKind, wait_until};
use serde_json::json;

use super::daemon_site::{DaemonSite, wait_for_sessions};
use super::sessions::set_bgp_config;
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT};

const WORKERS: [&str; 2] = ["w11", "w12"];
/// Makes a router accept no connections.
const BGP_FIREWALL: &str = "table inet bgp { chain input { type filter hook input priority 0; tcp dport 179 drop; }; }";
/// Part of the problem that FRR's node reports about the second router.
const CONNECTIONS_FAIL: &str = "10.31.188.200 tries to connect";

/// Starts a mesh between the workers, and returns its daemons when its sessions are up.
async fn start_pod_network(lab: &Lab) -> Result<Vec<BgpSpeaker>> {
    let mut mesh = Vec::new();
    for (node, peer) in [("w11", "w12"), ("w12", "w11")] {
        let config = SpeakerConfig::from_file("sessions/pod-network.conf")?.with_nodes([lab.node(peer)?]);
        let config = config.for_node(lab.node(node)?);
        mesh.push(lab.start_speaker(SpeakerKind::Bird, node, &config).await?);
    }
    for daemon in &mesh {
        wait_for_sessions(daemon, 2).await?;
    }
    Ok(mesh)
}

async fn wait_for_listeners(site: &DaemonSite) -> Result<()> {
    wait_until("both daemons listen on port 179", LONG_TIMEOUT, async || {
        ensure!(site.listening_nodes().await? == WORKERS);
        Ok(())
    })
    .await
}

/// Gives the nodes the second router as a further neighbor. `key` is `right` or `wrong`.
async fn configure_second_router(lab: &Lab, key: &str, is_passive: bool) -> Result<()> {
    let secret = json!({"name": "bgp", "key": key});
    let neighbors = json!([
        {"address": "10.31.254.251", "as": 64512},
        {"address": "fd00:10:31::254:251", "as": 64512},
        {"address": "10.31.188.200", "as": 64512, "passwordSecret": secret, "passive": is_passive},
    ]);
    set_bgp_config(lab, &json!({"as": 64515, "neighbors": neighbors})).await
}

/// Starts a site whose nodes have their sessions with the first router, and a second router that they do not know yet.
async fn start_with_second_router(lab: &Lab) -> Result<(DaemonSite, BgpSpeaker)> {
    let site = DaemonSite::start(lab, false).await?;
    let create = "create secret generic bgp -n purelb --from-literal=right=right --from-literal=wrong=wrong";
    lab.kubectl(create.split(' ')).await?;
    for node in WORKERS {
        lab.write_secret("bgp", lab.node(node)?).await?;
    }
    site.wait_for_routes(&WORKERS).await?;

    let config = SpeakerConfig::from_file("sessions/second-router.conf")?.with_nodes(lab.nodes());
    Ok((site, lab.start_speaker(SpeakerKind::Bird, "client", &config).await?))
}

async fn wait_for_report(lab: &Lab, is_expected: bool) -> Result<()> {
    let problems = KubectlQuery::field(lab, "purelb", "lbnodes", "{.items[*].status.problem}");
    let is_as_expected = |text: &str| text.contains(CONNECTIONS_FAIL) == is_expected;
    problems.wait_for(LONG_TIMEOUT, is_as_expected).await.map(drop)
}

#[test]
fn wrong_password_of_second_router_restarts_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (mut site, second) = start_with_second_router(&lab).await?;
        let monitor = lab.start_process("router", "route-changes", ["ip", "monitor", "route"], &[])?;
        configure_second_router(&lab, "wrong", false).await?;
        let reported = wait_for_report(&lab, true).await;
        ensure!(!monitor.log().contains("proto bird"), "{}", monitor.log());
        reported?;

        // Only the nodes connect now, so neither end can be the faster one.
        let firewall = "table inet bgp { chain output { type filter hook output priority 0; tcp dport 179 drop; }; }";
        lab.exec("client", ["nft", firewall]).await?;
        configure_second_router(&lab, "right", false).await?;
        wait_for_sessions(&second, 2).await?;
        wait_for_report(&lab, false).await?;
        ensure!(!monitor.log().contains("proto bird"), "{}", monitor.log());

        site.stop_pods().await?;
        site.wait_for_routes(&[]).await?;
        site.start_pods().await?;
        site.wait_for_routes(&WORKERS).await?;
        let listening = site.listening_nodes().await?;
        ensure!(listening.is_empty(), "{listening:?} have port 179");
        Ok(())
    })
}

#[test]
fn second_router_that_only_connects_needs_passive_with_frr() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.exec("client", ["nft", BGP_FIREWALL]).await?;
        let (site, second) = start_with_second_router(&lab).await?;
        configure_second_router(&lab, "right", false).await?;
        wait_for_report(&lab, true).await?;
        wait_for_sessions(&second, 1).await?;

        configure_second_router(&lab, "right", true).await?;
        wait_for_sessions(&second, 2).await?;
        wait_for_report(&lab, false).await?;
        site.wait_for_routes(&WORKERS).await
    })
}

#[test]
fn pod_network_keeps_port_179_in_either_order_of_start() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = DaemonSite::start(&lab, false).await?;
        site.wait_for_routes(&WORKERS).await?;
        start_pod_network(&lab).await?;

        site.stop_pods().await?;
        site.wait_for_routes(&[]).await?;
        site.start_pods().await?;
        site.wait_for_routes(&WORKERS).await
    })
}

#[test]
fn router_that_only_connects_gets_port_179_unless_it_is_taken() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.exec("router", ["nft", BGP_FIREWALL]).await?;
        let mut site = DaemonSite::start(&lab, false).await?;
        wait_for_sessions(&site.router, 4).await?;
        site.wait_for_routes(&WORKERS).await?;

        // The next Pods listen without a SYN of the router.
        site.stop_pods().await?;
        site.router.run_cli("disable all").await?;
        site.start_pods().await?;
        wait_for_listeners(&site).await?;

        site.stop_pods().await?;
        site.router.run_cli("enable all").await?;
        start_pod_network(&lab).await?;
        site.start_pods().await?;
        let problems = KubectlQuery::field(&lab, "purelb", "lbnodes", "{.items[*].status.problem}");
        let taken = "another program has TCP port 179";
        problems
            .wait_for(LONG_TIMEOUT, |text| text.matches(taken).count() == 2)
            .await?;

        lab.exec("router", ["nft", "delete table inet bgp"]).await?;
        site.wait_for_routes(&WORKERS).await?;
        problems.wait_for(LONG_TIMEOUT, |text| !text.contains(taken)).await?;
        Ok(())
    })
}
