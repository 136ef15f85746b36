//! The Pods of the chart's daemons are replaced: routers with graceful restart keep their routes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{Lab, LabOptions};

use super::daemon_site::{DaemonSite, wait_for_sessions};
use super::sessions::DAEMONS;
use crate::fixtures::{KubectlQuery, WAIT_TIMEOUT, merge_patch};

/// Less than the 30 s after which a router drops the routes by itself.
pub(super) const MAX_WITHDRAWAL_TIME: Duration = Duration::from_secs(20);

#[test]
fn routes_stay_in_an_upgrade_and_are_withdrawn_otherwise() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = DaemonSite::start(&lab, true).await?;
        site.wait_for_routes(&["w11", "w12"]).await?;
        begin_upgrade(&lab).await?;

        let monitor = lab.start_process("router", "route-changes", ["ip", "monitor", "route"], &[])?;
        site.stop_pods().await?;
        site.start_pods().await?;
        wait_for_sessions(&site.router, 4).await?;
        site.wait_for_routes(&["w11", "w12"]).await?;
        let changes = monitor.log();
        ensure!(!changes.contains("proto bird"), "routes have changed: {changes}");

        // BIRD's Pod is up to date, and stops as on a node that shuts down.
        let bird = "--selector=app.kubernetes.io/component=purelb-bird";
        lab.kubectl(["delete", "pods", "-n", NAMESPACE, bird, "--force"])
            .await?;
        KubectlQuery::field(&lab, NAMESPACE, "ds/purelb-bird", "{.status.updatedNumberScheduled}")
            .wait_for_value("1", WAIT_TIMEOUT)
            .await?;
        check_withdrawal(&site, "w11", &["w12"]).await?;
        monitor.wait_for_log("proto bird", WAIT_TIMEOUT).await?;

        lab.kubectl(["delete", "ds/frr", "-n", NAMESPACE]).await?;
        check_withdrawal(&site, "w12", &[]).await
    })
}

#[test]
fn node_that_shuts_down_withdraws_routes_of_outdated_pod() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = DaemonSite::start(&lab, true).await?;
        site.wait_for_routes(&["w11", "w12"]).await?;
        begin_upgrade(&lab).await?;

        let status = r#"{"status": {"conditions": [{"type": "Ready", "message": "node is shutting down"}]}}"#;
        for (node, remaining) in [("w11", &["w12"][..]), ("w12", &[])] {
            let name = &lab.node(node)?.name;
            lab.kubectl(["patch", "node", name, "--subresource=status", "-p", status])
                .await?;
            check_withdrawal(&site, node, remaining).await?;
        }
        Ok(())
    })
}

/// Makes the Pods outdated, and leaves it to the test to replace them.
pub(super) async fn begin_upgrade(lab: &Lab) -> Result<()> {
    // The Role of `install.yaml` names BIRD only.
    let patch = r#"[{"op": "add", "path": "/rules/1/resourceNames/-", "value": "frr"}]"#;
    let role = "role/purelb:lbnodeagent";
    lab.kubectl(["patch", role, "-n", NAMESPACE, "--type=json", "-p", patch])
        .await?;

    for (_, set, _) in DAEMONS {
        let patch = r#"{"spec": {"updateStrategy": {"type": "OnDelete"},
            "template": {"metadata": {"annotations": {"release": "next"}}}}}"#;
        merge_patch(lab, &format!("ds/{set}"), patch).await?;
    }
    Ok(())
}

async fn check_withdrawal(site: &DaemonSite, node: &str, remaining: &[&str]) -> Result<()> {
    site.stop_pod(node).await?;
    let stopped = Instant::now();
    site.wait_for_routes(remaining).await?;
    ensure!(stopped.elapsed() < MAX_WITHDRAWAL_TIME, "the router waited for {node}");
    Ok(())
}
