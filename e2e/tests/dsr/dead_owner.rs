//! Clients soon learn that their connections have died with the owner.
//! `paused_owner_keeps_connections_without_forwarding` tests the other side: a short pause resets nothing.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{HttpSession, Lab, LabOptions};
use serde_json::json;

use super::balance::BalancedSite;
use super::networks::PODS;
use super::site::DsrFixture;

/// Between the 10 s that unforwarded connections wait and the 20 s of forwarded ones.
const SILENCE: Duration = Duration::from_secs(17);

/// The survivor has lost its only peer and the API server, so only the gateway shows that it is not isolated itself.
#[test]
fn lone_survivor_resets_unforwarded_connections() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        let site = DsrFixture {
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

/// A client that is waiting for a response retransmits after 26 s, and then only after 52 s.
#[test]
fn clients_of_dead_node_get_a_reset_before_their_second_long_wait() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let BalancedSite { site, local, .. } = BalancedSite::start(&lab).await?;
        let mut sessions = site.wait_for_pods(local, &PODS).await?;
        sessions.retain(|session| session.pod == "default/w11");

        lab.unplug("w11").await?;
        sessions.iter_mut().try_for_each(HttpSession::send_request)?;
        tokio::time::sleep(Duration::from_secs(38)).await;
        for mut session in sessions {
            let result = tokio::task::block_in_place(|| session.read_response()).map_err(|error| error.kind());
            ensure!(result == Err(ErrorKind::ConnectionReset), "{result:?}");
        }
        Ok(())
    })
}
