//! The plugin, the Grafana dashboard and the manual's alert show healthy and failing traffic.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::{Lab, LabOptions, NODES, ProductProcesses, ServiceManifest, wait_until};
use futures::future::try_join_all;
use serde_json::{Value, json};

use super::{WEB_VIP, start_site};
use crate::fixtures::{Clients, LONG_TIMEOUT, Load, PausedPod, Prometheus, expose_agent_state, wait_for_check_output};

const DASHBOARD: &str = include_str!("../../../charts/purelb/files/dashboard.json");
const RENDERED_CHART: &str = include_str!("../../../charts/golden/everything.yaml");
const MANUAL_PAGE: &str = include_str!("../../../docs/traffic.md");
const CONNECTIONS_PER_SECOND: u32 = 30;

async fn wait_for_explanation(lab: &Lab, service: &str, texts: &[&str]) -> Result<()> {
    wait_until(&format!("explain prints {texts:?}"), LONG_TIMEOUT, async || {
        let output = lab.run_plugin(["explain", service]).await?.stdout;
        if !texts.iter().all(|text| output.contains(text)) {
            tokio::time::sleep(Duration::from_secs(1)).await;
            bail!("it prints:\n{output}");
        }
        Ok(())
    })
    .await
}

/// Labels the targets as the Prometheus Operator does, and relabels the metrics as the chart's `ServiceMonitor` says.
async fn start_prometheus(lab: &Lab) -> Result<Prometheus<'_>> {
    let monitor = RENDERED_CHART
        .split("\n---\n")
        .find(|document| document.contains("metricRelabelings"))
        .context("no relabeling")?;
    let monitor: Value = serde_saphyr::from_str(
        &monitor
            .replace("sourceLabels", "source_labels")
            .replace("targetLabel", "target_label"),
    )?;
    let relabeling = monitor
        .pointer("/spec/endpoints/0/metricRelabelings")
        .context("no endpoint")?;
    Prometheus::start_with_labels(lab, json!({"service": "lbnodeagent-metrics"}), relabeling.clone()).await
}

/// A query of the panel with this title, with Grafana's variables filled in.
fn panel_query(title: &str, index: usize, service: &str) -> Result<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    let panels = dashboard.get("panels").and_then(Value::as_array).context("no panels")?;
    let query = panels
        .iter()
        .find(|panel| panel["title"] == title && panel["type"] != "row")
        .and_then(|panel| panel.pointer(&format!("/targets/{index}/expr"))?.as_str());
    Ok(query
        .context("no such query")?
        .replace("$__rate_interval", "15s")
        .replace("$service", &format!("default/{service}")))
}

async fn check_queries(prometheus: &Prometheus<'_>) -> Result<()> {
    for (title, index, service, condition) in [
        ("Busiest Services by connections", 0, "", "count(QUERY > 20) >= 4"),
        ("Busiest Services by bandwidth", 0, "", "QUERY > 100000 < 1000000"),
        (
            "$service: connections by node",
            0,
            "web",
            "count(QUERY > 4) == 3 and sum(QUERY) > 24 < 36",
        ),
        ("$service: bandwidth by node", 0, "web", "count(QUERY > 10000) == 3"),
        ("$service: bandwidth by node", 1, "web", "count(QUERY > 10000) == 3"),
        ("$service: failed connections", 0, "web", "count(QUERY < 0.02) == 3"),
        ("$service: failed connections", 0, "refusing", "min(QUERY) == 1"),
        ("$service: failed connections", 0, "empty", "min(QUERY) == 1"),
        ("$service: failed connections", 0, "lost", "min(QUERY) == 1"),
        ("Failing Services", 0, "", "count(QUERY > 0.9) == 5"),
        ("Active allocators", 0, "", "QUERY == 1"),
        ("Pending Services", 0, "", "QUERY == 0"),
        ("Agents down or partitioned", 0, "", "QUERY == 0"),
        ("Failovers", 0, "", "count(QUERY) == 4"),
    ] {
        let query = format!("({})", panel_query(title, index, service)?);
        prometheus.wait_for_series(&condition.replace("QUERY", &query)).await?;
    }

    let alert = MANUAL_PAGE
        .split_once("expr: |")
        .and_then(|(_, rest)| rest.split_once("for:"));
    let alert = alert.context("no example alert")?.0.replace("[5m]", "[15s]");
    prometheus.wait_for_series(&format!("count({alert}) == 5")).await?;

    for line in DASHBOARD
        .lines()
        .filter_map(|line| line.trim().strip_prefix("\"expr\": "))
    {
        let query: String = serde_json::from_str(line.trim_end_matches(','))?;
        prometheus
            .query(&query.replace("$__rate_interval", "15s"))
            .await
            .context(query)?;
    }
    Ok(())
}

/// The counters see their first event, and the top row notices a dead allocator.
async fn check_first_failures(lab: &Lab, product: &ProductProcesses, prometheus: &Prometheus<'_>) -> Result<()> {
    lab.apply(&ServiceManifest::web("taken").addresses(WEB_VIP)).await?;
    lab.unplug("w11").await?;
    for title in ["Failovers", "Failover time", "Rejected VIP requests"] {
        let query = panel_query(title, 0, "")?.replace("[15s]", "{cause!='elected'}[5m]");
        prometheus.wait_for_series(&format!("({query}) > 0")).await?;
    }

    product.allocator.kill().await?;
    prometheus
        .wait_for_series(&format!("({}) == 0", panel_query("Active allocators", 0, "")?))
        .await
}

#[test]
fn failing_connections_are_reported_with_their_cause() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let (site, product) = start_site(&lab).await?;
        site.start_pod("hung", "hung", "w11").await?;
        let mut servers = vec![format!("{WEB_VIP}:80").parse()?];
        for (name, vip, spec) in [
            (
                "refusing",
                "10.31.200.31",
                json!({"ports": [{"port": 80, "targetPort": 81}]}),
            ),
            ("lost", "10.31.200.35", json!({})),
            ("empty", "10.31.200.32", json!({"selector": {"app": "none"}})),
            ("hung", "10.31.200.33", json!({"selector": {"app": "hung"}})),
            (
                "restricted",
                "10.31.200.34",
                json!({"loadBalancerSourceRanges": ["10.31.188.200/32"]}),
            ),
        ] {
            servers.push(site.create_service(name, vip, spec).await?);
        }
        let lose_replies = "add table ip loss; add chain ip loss drops { type filter hook forward priority 0; }
            add rule ip loss drops ip saddr 10.31.200.35 drop";
        lab.exec("router", ["nft", lose_replies]).await?;
        let _paused = PausedPod::new(&lab, "hung").await?;

        wait_for_explanation(&lab, "hung", &["not available", "cannot read the agent's state"]).await?;
        for node in NODES {
            expose_agent_state(&lab, node).await?;
        }
        wait_for_explanation(&lab, "hung", &["no packets to 80/TCP"]).await?;
        let quiet_check = lab.run_plugin(["check", "--strict"]).await?;
        let prometheus = start_prometheus(&lab).await?;

        let loads = try_join_all(servers.into_iter().map(async |server| -> Result<()> {
            // DSR holds back a client whose handshakes fail, so `web` has its own.
            let client = if server.ip().to_string() == WEB_VIP {
                "client"
            } else {
                "outside"
            };
            let load = Load {
                patience: Duration::from_millis(500),
                ..Load::new(Clients::Single(client), server, CONNECTIONS_PER_SECOND)
            };
            loop {
                load.run(&lab, Duration::from_secs(5)).await?;
            }
        }));
        let checks = async {
            wait_for_explanation(&lab, "refusing", &["(100%) were refused", "listen on port 81"]).await?;
            wait_for_explanation(&lab, "empty", &["(100%) were refused", "no ready endpoint"]).await?;
            wait_for_explanation(&lab, "hung", &["(100%) got no reply", "a hung Pod"]).await?;
            wait_for_explanation(&lab, "lost", &["PLB449", "return route"]).await?;
            wait_for_explanation(&lab, "web", &["were answered"]).await?;
            check_queries(&prometheus).await?;

            let check = lab.run_plugin(["check", "--strict"]).await?;
            ensure!(
                check.stdout.matches("PLB449").count() == 4 && !check.stdout.contains("all is well"),
                "{}",
                check.stdout
            );
            ensure!(check.status == quiet_check.status, "{}", check.stdout);

            // The restart must neither hide the failure nor cause a spike.
            product.agent("w11")?.kill().await?;
            wait_for_explanation(&lab, "hung", &["not available"]).await?;
            lab.start_agent("w11").await?;
            wait_for_check_output(&lab, &["PLB449 Service default/hung"], LONG_TIMEOUT).await?;
            let rate = panel_query("$service: connections by node", 0, "web")?;
            let no_spike = format!("max_over_time(sum({rate})[5m:1s]) < 1.5 * {CONNECTIONS_PER_SECOND}");
            prometheus.wait_for_series(&no_spike).await?;
            check_first_failures(&lab, &product, &prometheus).await
        };
        tokio::select! {
            result = loads => result.map(drop),
            result = Box::pin(checks) => result,
        }
    })
}
