//! An outage raises a critical alert with its Service's name and namespace, in a real Prometheus.

use std::time::Duration;

use anyhow::Result;
use e2e::{DeploymentManifest, Lab, LabOptions, ServiceManifest, assert_stays, join_manifests};
use serde_json::json;

use super::daemon_site::start_restart_helper;
use super::sessions::{DAEMONS, node_socket, run_daemons, set_bgp_config};
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, Prometheus, apply_with_retries, local_group, routed_group, wait_for_http,
};

/// Longer than a routed VIP must be announced to count as having worked.
const WORKING_TIME: Duration = Duration::from_secs(30);

/// Waits until exactly these Services in `shop` have the alert.
async fn wait_for_pages(prometheus: &Prometheus<'_>, services: &[&str]) -> Result<()> {
    for service in services {
        let labels = format!("severity='critical',namespace='shop',service='{service}'");
        prometheus.wait_for_alert(&format!("ServiceDown,{labels}")).await?;
    }
    let count = format!("count(ALERTS{{alertname='PureLBServiceDown'}}) == {}", services.len());
    prometheus.wait_for_series(&count).await
}

#[test]
fn outage_pages_the_services_team() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let allocator = lab.start_allocator().await?;
        let mut agents = Vec::new();
        for (node, _, daemon) in DAEMONS {
            let socket = node_socket(&lab, node, daemon)?;
            agents.push(
                lab.start_agent_with_env(node, &[("PURELB_ROUTING_DAEMON", &socket)])
                    .await?,
            );
        }
        let router = start_restart_helper(&lab).await?;
        let neighbors = json!([{"address": "10.31.254.251", "as": 64512}]);
        set_bgp_config(&lab, &json!({"as": 64515, "neighbors": neighbors})).await?;
        run_daemons(&lab).await?;

        lab.kubectl(["create", "namespace", "shop"]).await?;
        let service = |name| ServiceManifest::web(name).namespace("shop");
        let objects = join_manifests(&[
            &local_group(),
            &routed_group(),
            &DeploymentManifest::web("shop", 1).on_node(&lab.node("w11")?.name),
            &service("cluster").addresses("10.200.0.1"),
            &service("local").addresses("10.200.0.2").policy_local(),
            &service("idle").addresses("10.200.0.3").app("none"),
            &service("layer2").addresses("10.31.200.1"),
        ]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;
        agents.push(lab.start_agent("m").await?);
        for vip in ["10.200.0.1", "10.200.0.2", "10.31.200.1"] {
            wait_for_http(&lab, "outside", vip, LONG_TIMEOUT).await?;
        }

        // The labels that the Prometheus Operator adds for a ServiceMonitor.
        let labels = json!({"namespace": "purelb", "service": "allocator-metrics"});
        let prometheus = Prometheus::start_with_labels(&lab, labels, json!([])).await?;
        let no_page = "absent(ALERTS{alertname=~'PureLBServiceDown|PureLBServicesUnreachable'})";
        assert_stays("nobody is paged", WORKING_TIME, || prometheus.wait_for_series(no_page)).await?;

        router.stop().await?;
        lab.apply(&service("new").addresses("10.200.0.4")).await?;
        wait_for_pages(&prometheus, &["cluster", "local"]).await?;
        prometheus
            .wait_for_alert("ServicesUnreachable,severity='critical',namespace='purelb'")
            .await?;
        let reason = r#"{.status.conditions[?(@.type=="purelb.io/Announced")].reason}"#;
        let reason = KubectlQuery::field(&lab, "shop", "service/new", reason);
        reason.wait_for_value("NoSession", LONG_TIMEOUT).await?;

        allocator.stop().await?;
        prometheus.wait_for_series(no_page).await?;
        lab.start_allocator().await?;
        wait_for_pages(&prometheus, &["cluster", "local"]).await?;

        // The layer 2 VIP's owner has no successor.
        for agent in &agents {
            agent.kill().await?;
        }
        wait_for_pages(&prometheus, &["cluster", "local", "layer2"]).await
    })
}
