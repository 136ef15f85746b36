//! Agents that run but can't follow the API server.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, NODES, wait_until};
use tokio::time::{Instant, sleep};

use super::site::{CLUSTER_VIP, CONNECTIONS_PER_SECOND, FallbackFixture, LOCAL_VIP, SOLO_TWIN_VIP, SOLO_VIP};
use crate::dsr::site::check_alive;
use crate::fixtures::{
    Clients, Load, SHORT_TIMEOUT, exclude_node, expose_agent_state, get_field, open_sessions, wait_for_check_output,
};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// A denied watch backs off for up to a minute.
const DENIED_RETRY_TIMEOUT: Duration = Duration::from_secs(90);

async fn bind_agent_role(lab: &Lab, account: &str) -> Result<()> {
    let patch = format!(r#"[{{"op": "replace", "path": "/subjects/0/name", "value": "{account}"}}]"#);
    lab.kubectl([
        "patch",
        "clusterrolebinding/purelb:lbnodeagent",
        "--type=json",
        "--patch",
        &patch,
    ])
    .await
    .map(drop)
}

/// The API server authorises a watch only at its start, so this also ends the open ones.
async fn revoke_agent_permissions(site: &FallbackFixture<'_>) -> Result<()> {
    bind_agent_role(site.lab, "nobody").await?;
    for node in NODES {
        let agent = site.agent(node)?;
        agent.proxy.cut();
        sleep(Duration::from_secs(1)).await;
        agent.proxy.arm(None);
        agent.process.wait_for_log("403", SHORT_TIMEOUT).await?;
    }
    Ok(())
}

#[test]
fn kube_proxy_chooses_pods_until_the_watches_resume() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        revoke_agent_permissions(&site).await?;

        let new_pods = ["new-m", "new-w11", "new-w12"];
        for (pod, node) in new_pods.into_iter().zip(NODES) {
            site.start_pod(pod, "web", node).await?;
        }

        // Until every agent has fallen back, deleted Pods would fail connections, and the client would lose DSR.
        wait_until("the new Pods get connections", DENIED_RETRY_TIMEOUT, async || {
            let shares = site.connect_for("client", CLUSTER_VIP, 2).await?;
            ensure!(
                new_pods.iter().all(|pod| shares.answered.contains_key(*pod)),
                "{shares:?}"
            );
            for node in NODES {
                let pod_ip = get_field(&lab, "default", &format!("pods/{node}"), "{.status.podIP}").await?;
                let table = lab.exec(node, ["nft", "list table ip purelb-flows"]).await?;
                ensure!(!table.contains(&pod_ip), "{node} still chooses its Pod");
            }
            Ok(())
        })
        .await?;
        site.delete_pods(&NODES).await?;
        let wait_for_both = async |pods: &[&str]| {
            tokio::try_join!(
                site.wait_for_shares(CLUSTER_VIP, pods),
                site.wait_for_shares(LOCAL_VIP, pods)
            )
        };
        wait_for_both(&new_pods).await?;

        // The outdated slots still lead to nodes without a Pod, one of which also restarts its agent.
        let agent = site.agent("w12")?;
        agent.process.kill().await?;
        lab.start_agent_with_env("w12", &[("KUBECONFIG", &agent.kubeconfig)])
            .await?;
        site.delete_pods(&["new-m", "new-w12"]).await?;
        wait_for_both(&["new-w11"]).await?;

        expose_agent_state(&lab, "w11").await?;
        wait_for_check_output(
            &lab,
            &["PLB122 Node", "kube-proxy chooses the Pods", "403"],
            SHORT_TIMEOUT,
        )
        .await?;

        bind_agent_role(&lab, "lbnodeagent").await?;
        let pod_ip = get_field(&lab, "default", "pods/new-w11", "{.status.podIP}").await?;
        wait_until("the agent chooses the Pod again", DENIED_RETRY_TIMEOUT, async || {
            let table = lab.exec("w11", ["nft", "list table ip purelb-flows"]).await?;
            ensure!(table.contains(&pod_ip), "{pod_ip} is not in the table");
            let findings = lab.run_plugin(["check"]).await?.stdout;
            ensure!(!findings.contains("PLB122"), "{findings}");
            Ok(())
        })
        .await
    })
}

#[test]
fn node_without_api_access_keeps_serving_its_own_pod() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        site.agent("w12")?.proxy.cut();
        lab.kill_proxy("w12").await?;

        site.start_pod("new-m", "web", "m").await?;
        site.delete_pods(&["m"]).await?;
        for vip in [CLUSTER_VIP, LOCAL_VIP] {
            site.wait_for_shares(vip, &["new-m", "w11", "w12"]).await?;
        }

        // Neither the agent's state nor a new LBNode is available.
        let finding = format!("PLB122 Node {}", lab.node("w12")?.name);
        wait_for_check_output(&lab, &[&finding], SHORT_TIMEOUT).await
    })
}

#[test]
fn drained_node_gets_no_connections_during_an_api_outage() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        let name = &lab.node("m")?.name;
        exclude_node(&lab, name).await?;
        lab.kubectl(["cordon", name]).await?;
        site.wait_for_shares(CLUSTER_VIP, &["w11", "w12"]).await?;

        lab.stop_control_plane().await?;
        sleep(CATCH_UP_TIMEOUT).await;
        site.wait_for_shares(CLUSTER_VIP, &["w11", "w12"]).await
    })
}

#[test]
fn connections_opened_during_an_outage_survive_a_failover() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        let mut sessions = Vec::new();
        for outdated in [&["w12"][..], &NODES] {
            for node in outdated {
                site.agent(node)?.proxy.cut();
            }
            sleep(CATCH_UP_TIMEOUT).await;
            site.wait_for_shares(CLUSTER_VIP, &NODES).await?;
            let server = format!("{CLUSTER_VIP}:80").parse()?;
            sessions.extend(open_sessions(&lab, "client", server, 45, SHORT_TIMEOUT)?);
        }

        lab.unplug("w11").await?;
        sessions.retain(|session| session.pod != "default/w11");
        check_alive(&mut sessions, "the owner is dead")
    })
}

#[test]
fn dead_node_is_bypassed_during_an_api_outage() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;
        lab.stop_control_plane().await?;
        sleep(Duration::from_secs(30)).await;
        site.wait_for_shares(CLUSTER_VIP, &NODES).await?;

        lab.unplug("m").await?;
        let connect = async |vip| {
            let load = Load::new(
                Clients::Single("client"),
                format!("{vip}:80").parse()?,
                CONNECTIONS_PER_SECOND,
            );
            let shares = load.run(&lab, Duration::from_secs(10)).await?;
            println!("{vip}: {shares:?}");
            // kube-proxy alone would fail a third of the 500 connections.
            ensure!(shares.failed <= 5, "{vip}: {shares:?}");
            site.wait_for_shares(vip, &["w11", "w12"]).await
        };
        tokio::try_join!(connect(CLUSTER_VIP), connect(LOCAL_VIP)).map(drop)
    })
}

#[test]
fn replica_moves_while_one_agent_is_outdated() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = FallbackFixture::start(&lab).await?;

        // First the owner's watch is blocked, and then the successor's.
        for (blocked, old_pod, new_pod, successor) in
            [("w12", "solo", "second", "m"), ("w11", "second", "third", "w11")]
        {
            site.agent(blocked)?.proxy.cut();
            let roll_out = async {
                site.start_pod(new_pod, "solo", successor).await?;
                site.delete_pods(&[old_pod]).await
            };
            let connect = |vip| site.connect_for("client", vip, 15);
            let (default, twin, ()) = tokio::try_join!(connect(SOLO_VIP), connect(SOLO_TWIN_VIP), roll_out)?;
            println!("{blocked} is outdated: {default:?}, its twin: {twin:?}");
            // The two Services' EndpointSlices don't change at the same moment.
            ensure!(
                default.failed <= twin.failed + CONNECTIONS_PER_SECOND / 2,
                "it lost more than its twin"
            );

            site.agent(blocked)?.proxy.arm(None);
            let repaired_at = Instant::now();
            for vip in [SOLO_VIP, SOLO_TWIN_VIP] {
                lab.wait_for_holders(vip, None, &[successor], CATCH_UP_TIMEOUT).await?;
            }
            println!("settled after {:.1?}", repaired_at.elapsed());
            site.wait_for_shares(SOLO_VIP, &[new_pod]).await?;
        }
        Ok(())
    })
}
