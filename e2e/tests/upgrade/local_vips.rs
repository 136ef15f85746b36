//! `Local` VIPs stay on their Pod's node while agents of both versions run, although the hash prefers another node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use decisions::placement::election::elect_owner;
use e2e::failover_fixture::web_pods_on_master;
use e2e::{
    GroupManifest, HttpSession, Lab, LabOptions, NODES, ProductVersion, ServiceManifest, assert_stays,
    collect_manifests, join_manifests, wait_until,
};

use super::SETTLE_TIME;
use crate::dsr::site::check_alive;
use crate::fixtures::{
    LONG_TIMEOUT, SHORT_TIMEOUT, VERY_LONG_TIMEOUT, apply_with_retries, open_sessions, wait_for_ready_agent,
};

const VIP_COUNT: usize = 200;
/// Announcing all VIPs takes far longer than their previous owner keeps them.
const PACED: [(&str, &str); 1] = [("PURELB_ARP_BURST_RATE", "50")];

pub(super) fn upgrade_and_roll_back() -> Result<()> {
    let (released, current) = (ProductVersion::last_release()?, ProductVersion::current()?);
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        let mut agents = BTreeMap::new();
        for node in NODES {
            agents.insert(node, lab.start_agent_version_with_env(&released, node, &PACED).await?);
        }

        let vips = create_services(&lab).await?;
        wait_for_owner(&lab, &vips, "m").await?;
        let mut sessions = wait_until("all VIPs respond", LONG_TIMEOUT, async || connect_to_all(&lab, &vips)).await?;

        let upgrade = ["w11", "m", "w12"].map(|node| (&current, node));
        let rollback = ["m", "w11"].map(|node| (&released, node));
        for (version, node) in upgrade.into_iter().chain(rollback) {
            agents.get(node).context("no agent")?.stop().await?;
            check_alive(&mut sessions, &format!("{node} has no agent"))?;
            connect_to_all(&lab, &vips)?;

            agents.insert(node, lab.start_agent_version_with_env(version, node, &PACED).await?);
            wait_for_ready_agent(&lab, node).await?;
            wait_until("the client follows all VIPs", VERY_LONG_TIMEOUT, async || {
                tokio::time::sleep(Duration::from_millis(500)).await;
                check_neighbors(&lab, &vips, "m").await
            })
            .await?;
            wait_for_owner(&lab, &vips, "m").await?;
            check_alive(&mut sessions, &format!("{node} is replaced"))?;
        }
        Ok(())
    })
}

/// By the hash, all VIPs belong to w11. Their only Pod is on m.
async fn create_services(lab: &Lab) -> Result<BTreeSet<IpAddr>> {
    let first = lab.node("w11")?.name.as_str();
    let vips: BTreeSet<IpAddr> = (200..204)
        .flat_map(|high| (1..255).map(move |low| IpAddr::from([10, 31, high, low])))
        .filter(|vip| elect_owner(lab.nodes().iter().map(|node| node.name.as_str()), *vip) == Some(first))
        .take(VIP_COUNT)
        .collect();

    let services = collect_manifests(vips.iter().enumerate().map(|(index, vip)| {
        let service = ServiceManifest::web(&format!("local{index}")).addresses(&vip.to_string());
        service.policy_local().without_node_ports()
    }));
    let group = GroupManifest::local("default", "10.31.200.0/22", "10.31.0.0/16");
    apply_with_retries(lab, &join_manifests(&[&group, &web_pods_on_master(1)]), LONG_TIMEOUT).await?;
    lab.apply(&services).await?;
    Ok(vips)
}

fn connect_to_all(lab: &Lab, vips: &BTreeSet<IpAddr>) -> Result<Vec<HttpSession>> {
    let mut sessions = Vec::new();
    for vip in vips {
        sessions.extend(open_sessions(
            lab,
            "client",
            (*vip, 80).into(),
            1,
            Duration::from_secs(3),
        )?);
    }
    Ok(sessions)
}

async fn check_neighbors(lab: &Lab, vips: &BTreeSet<IpAddr>, owner: &str) -> Result<()> {
    let neighbors = lab
        .exec("client", ["ip", "neighbour", "show", "10.31.200.0/22"])
        .await?;
    let count = neighbors.matches(&lab.node(owner)?.mac()).count();
    ensure!(count == vips.len(), "{count} entries point to {owner}");
    Ok(())
}

/// Waits until one node alone holds all VIPs, and the plugin both reports and predicts that.
async fn wait_for_owner(lab: &Lab, vips: &BTreeSet<IpAddr>, owner: &str) -> Result<()> {
    let check_holders = async || {
        for node in NODES {
            let count = lab.addresses(node, None)?.iter().filter(|ip| vips.contains(ip)).count();
            ensure!(
                count == if node == owner { VIP_COUNT } else { 0 },
                "{node} holds {count}"
            );
        }
        Ok(())
    };
    let description = format!("{owner} holds all VIPs");
    wait_until(&description, VERY_LONG_TIMEOUT, check_holders).await?;
    assert_stays(&description, SETTLE_TIME, check_holders).await?;

    wait_until("the plugin agrees", SHORT_TIMEOUT, async || {
        let output = lab.run_plugin(["explain", "local0", "-owide"]).await?.stdout;
        let name = &lab.node(owner)?.name;
        let election = output.lines().find(|line| line.contains(" < "));
        let reported = output.lines().find(|line| line.starts_with("Node:"));
        ensure!(reported.is_some_and(|line| line.contains(name)), "{output}");
        ensure!(
            election.is_some_and(|line| line.contains(&format!("→ {name}"))),
            "{output}"
        );
        Ok(())
    })
    .await
}
