//! A pool on a second link has one holder for each address, whatever happens to the nodes' network.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, NODES, ROOT, assert_stays, join_manifests};

use super::site::{Fault, FaultAction, Site, preferring};
use super::start_vlan_site;
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, wait_for_sole_holder};
use crate::vlan::site::{CLUSTER_VIP, add_vlan, change_node_addresses, run_script, vlan_group, vlan_services};

/// The node still reaches the router.
const SPLIT: Fault = Fault {
    name: "split",
    problem: "",
    action: FaultAction::InSwitch(
        "iifname NODE oifname { m, w11, w12 } drop; iifname { m, w11, w12 } oifname NODE drop",
    ),
};

async fn check_sole_holder_stays(lab: &Lab) -> Result<String> {
    let holder = wait_for_sole_holder(lab, CLUSTER_VIP, None, LONG_TIMEOUT).await?;
    let holders = [holder.as_str()];
    assert_stays("one holder", Duration::from_secs(6), || {
        lab.check_holders(CLUSTER_VIP, None, &holders)
    })
    .await?;
    Ok(holder)
}

fn check_split(is_numbered: bool) -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = start_vlan_site(&lab, is_numbered).await?;
        SPLIT.set(&lab, "w11", true).await?;
        e2e::wait_until("the smaller side yields", LONG_TIMEOUT, || {
            site.check_elsewhere(CLUSTER_VIP, "w11")
        })
        .await?;
        check_sole_holder_stays(&lab).await?;
        site.wait_until_served(CLUSTER_VIP, e2e::ProbeMode::Http, LONG_TIMEOUT)
            .await?;

        SPLIT.set(&lab, "w11", false).await?;
        site.wait_for_owner(CLUSTER_VIP, "w11").await
    })
}

#[test]
fn split_leaves_one_holder_on_a_numbered_link() -> Result<()> {
    check_split(true)
}

#[test]
fn split_leaves_one_holder_on_an_unnumbered_link() -> Result<()> {
    check_split(false)
}

#[test]
fn nodes_without_agents_do_not_count_in_a_split() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        for number in 1..=4 {
            lab.apply(&format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: agentless-{number}}}}}"
            ))
            .await?;
        }
        let site = start_vlan_site(&lab, false).await?;

        // One of the two is the standby, which takes the address when it is cut off.
        for standby in ["m", "w12"] {
            SPLIT.set(&lab, standby, true).await?;
            assert_stays(
                "the larger side keeps the address",
                Duration::from_secs(12),
                async || {
                    let holders = lab.nodes_with_address(CLUSTER_VIP, None).await?;
                    ensure!(holders.iter().any(|holder| holder == "w11"), "it is on {holders:?}");
                    Ok(())
                },
            )
            .await?;
            site.wait_for_owner(CLUSTER_VIP, "w11").await?;

            SPLIT.set(&lab, standby, false).await?;
            KubectlQuery::lbnode(&lab, standby, "{.status.members}")?
                .wait_for_value("3", LONG_TIMEOUT)
                .await?;
        }
        Ok(())
    })
}

#[test]
fn isolated_ports_leave_one_holder() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        add_vlan(&lab).await?;
        change_node_addresses(&lab, "add").await?;
        for node in NODES {
            run_script(&lab, ROOT, &format!("bridge link set dev {node}-vlan isolated on")).await?;
        }

        let _site = Site::start(&lab).await?;
        lab.apply(&join_manifests(&[
            &preferring(&lab, "w11", vlan_group(None))?,
            &vlan_services(),
        ]))
        .await?;
        lab.wait_for_holders(CLUSTER_VIP, None, &["w11"], LONG_TIMEOUT).await?;
        check_sole_holder_stays(&lab)
            .await
            .context("the ports are isolated")
            .map(drop)
    })
}
