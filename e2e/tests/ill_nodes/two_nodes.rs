//! Pairs of nodes, in which one node with a default route is no majority.

use anyhow::{Context, Result, ensure};
use e2e::{DeploymentManifest, Lab, ServiceManifest, join_manifests};

use super::site::{NO_ROUTE, Site, VIP, VIP6, preferring};
use crate::fixtures::{LONG_TIMEOUT, apply_with_retries, dual_stack_group, options_with_nodes};
use crate::vlan::site::run_script;

/// Longer than the gateway check needs to demote a node.
const QUIET_SECONDS: u64 = 8;

/// Starts the product on m and w11. The VIPs prefer w11.
async fn start_pair(lab: &Lab) -> Result<Site<'_>> {
    lab.install().await?;
    let product = lab.start_product().await?;
    let objects = join_manifests(&[
        &preferring(lab, "w11", dual_stack_group())?,
        &DeploymentManifest::web("default", 1).on_node(&lab.node("m")?.name),
        &ServiceManifest::web("web").dual_stack(),
    ]);
    apply_with_retries(lab, &objects, LONG_TIMEOUT).await?;

    for vip in [VIP, VIP6] {
        lab.wait_for_holders(vip, None, &["w11"], LONG_TIMEOUT).await?;
    }
    Ok(Site { lab, product })
}

#[test]
fn node_without_default_route_stays_demoted_after_agent_restart() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        let mut site = start_pair(&lab).await?;
        site.wait_for_owner(VIP, "w11").await?;
        site.fail(NO_ROUTE, "w11", VIP).await?;

        site.restart_agent("w11").await?;
        site.check_stays_elsewhere(VIP, "w11", QUIET_SECONDS).await?;
        let problem = site.problem("w11")?.read().await?;
        ensure!(problem.contains("no default route for IPv4"), "{problem:?}");
        lab.check_holders(VIP6, None, &["w11"]).await?;

        NO_ROUTE.set(&lab, "w11", false).await?;
        site.wait_for_sole_owner().await
    })
}

/// Only m has default routes. w11 has a static IPv4 route to the company's networks, and no IPv6 route.
#[test]
fn default_routes_of_only_one_node_move_nothing() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        let closed_network = "ip route add 172.16.0.0/12 via 10.31.254.251; ip route del default";
        for node in ["m", "w11"] {
            run_script(&lab, node, closed_network).await?;
        }
        run_script(&lab, "w11", "ip -6 route del default").await?;
        let mut site = start_pair(&lab).await?;

        NO_ROUTE.set(&lab, "m", false).await?;
        site.check_undisturbed("m has default routes", QUIET_SECONDS).await?;

        site.restart_agent("w11").await?;
        site.wait_for_sole_owner().await?;
        site.check_undisturbed("the agent has restarted", QUIET_SECONDS).await?;
        lab.check_holders(VIP6, None, &["w11"]).await.context("IPv6")
    })
}
