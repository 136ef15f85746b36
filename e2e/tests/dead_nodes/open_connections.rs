//! Open IPv6 connections to Pods of a dead node are reset once the node has been dead for a while. An agent that
//! restarts meanwhile continues the bypass.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::fixture::{self, IPV6_SERVICE, VIP6 as VIP};
use e2e::{HttpSession, Lab, LabOptions, NODES, assert_stays, wait_until};

use super::benchmarks::RESPONSE_TIMEOUT;
use super::{BYPASS_TABLE, WAIT_TIMEOUT, check_no_bypass_table};

/// How long a node is dead until connections are reset.
const RESET_AFTER_SECONDS: &str = "4";
const SESSION_COUNT: usize = 18;

fn open_sessions(lab: &Lab, server: SocketAddr) -> Result<Vec<HttpSession>> {
    let open = || HttpSession::open(server, RESPONSE_TIMEOUT);
    Ok(lab.in_netns("client", || {
        (0..SESSION_COUNT).map(|_| open()).collect::<Result<_, _>>()
    })??)
}

/// New connections work, one after the other. There are thousands of them in all, so that some have the port of one that was reset.
async fn check_new_connections(lab: &Lab) -> Result<()> {
    for _ in 0..20 {
        lab.http_get("client", &format!("http://[{VIP}]/")).await?;
    }
    Ok(())
}

async fn check_bypass_table(lab: &Lab, node: &str) -> Result<()> {
    let tables = lab.exec(node, ["nft", "list", "tables"]).await?;
    ensure!(tables.contains(&format!("ip6 {BYPASS_TABLE}")), "{node}: {tables}");
    Ok(())
}

#[test]
fn dead_pod_connections_reset_and_bypass_persists() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let _allocator = lab.start_allocator().await?;
        let environment = [("PURELB_RESET_AFTER_SECONDS", RESET_AFTER_SECONDS)];
        let mut agents = BTreeMap::new();
        for node in NODES {
            agents.insert(node, lab.start_agent_with_env(node, &environment).await?);
        }

        lab.apply(&format!("{}---{IPV6_SERVICE}", fixture::web_deployment("default", 3)))
            .await?;
        lab.wait_for_ready_pods("default", "app=web", 3).await?;
        let owner = wait_until("it is announced", WAIT_TIMEOUT, async || {
            let holders = lab.nodes_with_address(&VIP.to_string(), Some("eth0")).await?;
            ensure!(holders.len() == 1, "{holders:?}");
            Ok(holders[0].clone())
        })
        .await?;

        let cut = if owner == "w12" { "w11" } else { "w12" };
        let dead = lab.node(cut)?.name.clone();
        let flows = wait_until("connections are open to all Pods", WAIT_TIMEOUT, async || {
            let flows = open_sessions(&lab, (VIP, 80).into())?;
            let to_dead = flows.iter().filter(|flow| flow.node == dead).count();
            ensure!((1..SESSION_COUNT).contains(&to_dead), "{to_dead}");
            Ok(flows)
        })
        .await?;

        lab.unplug(cut).await?;
        wait_until("it is bypassed", WAIT_TIMEOUT, async || {
            check_bypass_table(&lab, &owner).await
        })
        .await?;
        check_new_connections(&lab).await?;

        // The connections wait for a response and get a reset.
        let requests = tokio::task::spawn_blocking(move || {
            let (mut lost, mut living): (Vec<_>, Vec<_>) = flows.into_iter().partition(|flow| flow.node == dead);
            let lost_errors: Vec<_> = lost.iter_mut().map(|flow| flow.round_trip().err()).collect();
            let living: Vec<_> = living.iter_mut().map(|flow| flow.round_trip().err()).collect();
            (lost_errors, living)
        });
        let (lost, living) = requests.await?;
        for error in &lost {
            let error = error.as_ref().context("a dead Pod answers")?;
            ensure!(error.kind() == ErrorKind::ConnectionReset, "{error:#}");
        }
        ensure!(living.iter().all(Option::is_none), "{living:?}");

        // The owner keeps bypassing while its agent is down, and the next agent continues.
        agents.get(owner.as_str()).context("an agent")?.kill().await?;
        assert_stays(
            "new connections bypass the dead node",
            Duration::from_secs(3),
            async || {
                check_bypass_table(&lab, &owner).await?;
                check_new_connections(&lab).await
            },
        )
        .await?;

        lab.start_agent_with_env(&owner, &environment).await?;
        assert_stays(
            "new connections bypass the dead node",
            Duration::from_secs(5),
            async || {
                check_bypass_table(&lab, &owner).await?;
                check_new_connections(&lab).await
            },
        )
        .await?;

        lab.plug_in(cut).await?;
        wait_until("nothing is left", WAIT_TIMEOUT, async || {
            check_no_bypass_table(&lab).await
        })
        .await
    })
}
