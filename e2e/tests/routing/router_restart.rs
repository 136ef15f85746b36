//! The router restarts gracefully, and the chart's daemons connect to it again.

use anyhow::{Result, ensure};
use bgp::status::REPORT_DELAY;
use e2e::{Lab, LabOptions, SpeakerKind, wait_until};
use serde_json::json;

use super::daemon_site::{DaemonSite, restart_helper_config, wait_for_sessions};
use super::sessions::set_bgp_config;
use crate::fixtures::WAIT_TIMEOUT;

#[test]
fn daemons_reconnect_after_graceful_restart_of_router() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = DaemonSite::start(&lab, false).await?;
        site.router.stop().await?;
        let neighbors = json!([
            {"address": "10.31.254.251", "as": 64512},
            {"address": "fd00:10:31::254:251", "as": 64512, "gracefulRestart": true},
        ]);
        set_bgp_config(&lab, &json!({"as": 64515, "neighbors": neighbors})).await?;

        // FRR would wait for this router longer than the test does.
        let options = "passive; graceful restart on; graceful restart time 600;";
        let config = restart_helper_config(&lab)?.with_replacement("bfd graceful;", options);
        let router = lab.start_speaker(SpeakerKind::Bird, "router", &config).await?;
        wait_for_sessions(&router, 4).await?;
        site.wait_for_routes(&["w11", "w12"]).await?;

        // The first router may have sent a SYN. A sidecar opens port 179 if the session is down that long afterwards.
        tokio::time::sleep(REPORT_DELAY.mul_f32(1.5)).await;

        router.run_cli("graceful restart").await?;
        wait_until("the router's daemon has ended", WAIT_TIMEOUT, async || {
            ensure!(router.run_cli("show status").await.is_err());
            Ok(())
        })
        .await?;

        // FRR tries once by itself, so the router stays away until a second attempt.
        let rule = "tcp dport 179 ip saddr 10.31.188.12 counter; tcp dport 179 ip6 saddr fd00:10:31::188:12 counter;";
        let table = format!("table inet bgp {{ chain input {{ type filter hook input priority 0; {rule} }}; }}");
        lab.exec("router", ["nft", &table]).await?;
        wait_until("FRR has tried again in both families", WAIT_TIMEOUT, async || {
            let counters = lab.exec("router", ["nft", "list table inet bgp"]).await?;
            ensure!(
                !counters.contains("packets 0 ") && !counters.contains("packets 1 "),
                "{counters}"
            );
            Ok(())
        })
        .await?;

        let router = lab.start_speaker(SpeakerKind::Bird, "router", &config).await?;
        wait_for_sessions(&router, 4).await?;
        let listening = site.listening_nodes().await?;
        ensure!(listening.is_empty(), "{listening:?} have port 179");
        Ok(())
    })
}
