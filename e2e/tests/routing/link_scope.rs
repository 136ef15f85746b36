//! The chart's BIRD on w11 and its FRR on w12 advertise routed VIPs that have `link` scope, as on Talos.

use anyhow::{Result, ensure};
use e2e::{GroupManifest, Lab, ProxyMode, ServiceManifest, wait_until};

use super::aggregation::{WORKERS, start_site, wait_for_prefixes};
use crate::fixtures::{WAIT_TIMEOUT, options_with_proxy};
use crate::hidden_vips::pretend_talos;

const ROUTES: &str = "10.20.0.5/32 10.20.0.6/32 fd00:200::5/128 fd00:200::6/128";

async fn wait_for_scope(lab: &Lab, scope: &str, count: usize) -> Result<()> {
    wait_until(&format!("the VIPs have {scope} scope"), WAIT_TIMEOUT, async || {
        for node in WORKERS {
            let command = format!("ip -4 -oneline address show dev kube-lb0 scope {scope}");
            let output = lab.exec(node, command.split(' ')).await?;
            ensure!(output.lines().count() == count, "{output}");
        }
        Ok(())
    })
    .await
}

#[test]
fn daemons_advertise_vips_with_link_scope() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::None), async |lab| {
        let group = GroupManifest::remote("default", "10.20.0.5-10.20.0.9", "10.20.0.0/24")
            .pool("fd00:200::5-fd00:200::9", "fd00:200::/64");
        start_site(&lab, &group).await?;
        wait_for_prefixes(&lab, "router", ROUTES).await?;

        pretend_talos(&lab).await?;
        wait_for_scope(&lab, "link", 2).await?;
        lab.apply(&ServiceManifest::new("three")).await?;
        wait_for_scope(&lab, "link", 3).await?;
        wait_for_prefixes(&lab, "router", &format!("{ROUTES} 10.20.0.7/32")).await?;

        lab.set_hidden(Some(false)).await?;
        wait_for_scope(&lab, "global", 3).await?;
        lab.kubectl(["delete", "service", "three"]).await?;
        wait_for_prefixes(&lab, "router", ROUTES).await
    })
}
