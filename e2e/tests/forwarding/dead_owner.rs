//! Clients soon learn that their unforwarded connections have died with the owner.
//! `paused_owner_keeps_connections_without_forwarding` tests the other side: a short pause resets nothing.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions};
use serde_json::json;

use super::site::ForwardingFixture;

/// Between the 10 s that unforwarded connections wait and the 30 s of `resetAfterSeconds`.
const SILENCE: Duration = Duration::from_secs(19);

/// The survivor has lost its only peer and the API server, so only the gateway shows that it is not isolated itself.
#[test]
fn lone_survivor_resets_unforwarded_connections() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        let site = ForwardingFixture {
            lab: &lab,
            client_ns: "client",
        };
        for node in ["w11", "w12"] {
            lab.start_agent(node).await?;
            site.start_pod(node, "web", node).await?;
        }
        site.apply_group(["10.31.200.", "fd00:10:31::200:"], Some(false))
            .await?;
        let web = site.create_service("web", "10.31.200.21", json!({})).await?;
        site.wait_for_state("Disabled").await?;
        let sessions = site.wait_for_pods(web, &["w11", "w12"]).await?;

        for node in ["m", "w11"] {
            lab.unplug(node).await?;
        }
        tokio::time::sleep(SILENCE).await;

        for mut session in sessions {
            let result = tokio::task::block_in_place(|| session.round_trip()).map_err(|error| error.kind());
            ensure!(result == Err(ErrorKind::ConnectionReset), "{result:?}");
        }
        Ok(())
    })
}
