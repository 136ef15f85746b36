//! The chart's daemons leave the BFD ports to the host unless a session needs them.

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, wait_until};
use serde_json::json;

use super::daemon_site::{DaemonSite, wait_for_sessions};
use super::sessions::{DAEMONS, set_bgp_config};
use crate::fixtures::LONG_TIMEOUT;

async fn wait_for_free_ports(lab: &Lab) -> Result<()> {
    wait_until("the BFD ports are free", LONG_TIMEOUT, async || {
        let mut sockets = String::new();
        for (node, ..) in DAEMONS {
            sockets += &lab.exec(node, ["ss", "-Hlunp", "sport = 3784 or sport = 4784"]).await?;
        }
        ensure!(sockets.trim().is_empty(), "{sockets}");
        Ok(())
    })
    .await
}

async fn set_ipv4_bfd(lab: &Lab, has_bfd: bool) -> Result<()> {
    let neighbors = json!([{"address": "10.31.254.251", "as": 64512, "bfd": has_bfd},
        {"address": "fd00:10:31::254:251", "as": 64512}]);
    set_bgp_config(
        lab,
        &json!({"as": 64515, "bfd": {"interval": 700}, "neighbors": neighbors}),
    )
    .await
}

async fn ipv6_connections(lab: &Lab) -> Result<String> {
    let script = "ss -6Htn state established '( sport = 179 or dport = 179 )' | awk '{print $3, $4}' | sort";
    lab.exec("router", ["sh", "-c", script]).await
}

#[test]
fn ports_follow_the_sessions_without_a_restart() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = DaemonSite::start(&lab, false).await?;
        wait_for_sessions(&site.router, 4).await?;
        wait_for_free_ports(&lab).await?;
        let before = ipv6_connections(&lab).await?;
        ensure!(before.lines().count() == 2, "{before}");

        // The second bfdd needs its timers again.
        for _ in 0..2 {
            set_ipv4_bfd(&lab, true).await?;
            wait_until("BFD is up with its timers", LONG_TIMEOUT, async || {
                let output = site.router.run_cli("show bfd sessions").await?;
                let up = output
                    .lines()
                    .filter(|line| line.contains(" Up ") && line.contains(" 0.700"));
                ensure!(up.count() == 2, "{output}");
                Ok(())
            })
            .await?;

            set_ipv4_bfd(&lab, false).await?;
            wait_for_free_ports(&lab).await?;
            wait_for_sessions(&site.router, 4).await?;
        }
        ensure!(ipv6_connections(&lab).await? == before, "other sessions were reset");
        Ok(())
    })
}
