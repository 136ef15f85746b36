//! Clients never reach a node that is excluded from load balancers, but its Pods keep their share.

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions};

use super::balance::BalancedSite;
use super::networks::LAN_PREFIXES;
use super::site::check_alive;
use crate::fixtures::exclude_node;

const PODS: [&str; 3] = ["m", "w11", "w12"];

#[test]
fn excluded_node_gets_no_new_connections_unless_forced() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let cluster = BalancedSite::start(&lab).await?;
        let wait_for_arrivals = |is_expected| cluster.site.wait_for_dsr(cluster.cluster, &PODS, "m", is_expected);
        wait_for_arrivals(true).await?;
        let mut sessions = cluster.site.wait_for_pods(cluster.cluster, &PODS).await?;

        exclude_node(&lab, &lab.node("m")?.name).await?;
        wait_for_arrivals(false).await?;
        for _ in 0..3 {
            ensure!(cluster.site.count_syns_at("m", cluster.cluster, &PODS).await? == 0);
        }
        check_alive(&mut sessions, "the node of their Pod is excluded")?;
        let explanation = lab.run_plugin(["explain", "cluster"]).await?.stdout;
        ensure!(explanation.contains("is excluded"), "{explanation}");

        cluster.site.apply_group(LAN_PREFIXES, Some(true)).await?;
        wait_for_arrivals(true).await?;
        check_alive(&mut sessions, "the group forces DSR")
    })
}
