//! Measurements for the docs: `make bench-service` prints them.
//!
//! A client opens 100 connections a second to a VIP with a Pod on each of three nodes. A node other than the owner is
//! cut off for 12 s, without and with the bypass. Thirty connections stay open, each with one request a second.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, failover_fixture::VIP};
use tokio::time::sleep;

use super::{OutageStats, deploy_web_service, open_connections, start_agents, wait_until_settled};
use crate::fixtures::open_sessions;

const ROUNDS: usize = 10;
const UNPLUG_DURATION: Duration = Duration::from_secs(12);
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);
const SESSION_COUNT: usize = 30;
/// Long, because TCP backs off its retransmissions while the node is cut off.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Broken and total connections.
#[derive(Debug, Default)]
struct BrokenConnectionCounts {
    to_live_pods: (usize, usize),
    to_dead_pod: (usize, usize),
}

async fn run_round(lab: &Lab) -> Result<(OutageStats, BrokenConnectionCounts)> {
    let server = SocketAddr::from((VIP, 80));
    let sessions = open_sessions(lab, "client", server, SESSION_COUNT, RESPONSE_TIMEOUT)?;
    let dead = &lab.node("w12")?.name;
    let (mut to_dead, mut to_live): (Vec<_>, Vec<_>) = sessions.into_iter().partition(|session| session.node == *dead);
    let mut broken = BrokenConnectionCounts {
        to_live_pods: (0, to_live.len()),
        to_dead_pod: (0, to_dead.len()),
    };

    lab.unplug("w12").await?;
    // Send requests to the dead Pod, which does not respond yet.
    for session in &mut to_dead {
        session.send_request()?;
    }
    let requests = tokio::task::spawn_blocking(move || {
        for _ in 0..UNPLUG_DURATION.as_secs() {
            std::thread::sleep(Duration::from_secs(1));
            to_live.retain_mut(|session| session.round_trip().is_ok());
        }
        to_live
    });
    let stats = open_connections(lab, UNPLUG_DURATION, CONNECT_INTERVAL).await?;
    broken.to_live_pods.0 = broken.to_live_pods.1 - requests.await?.len();

    lab.plug_in("w12").await?;
    let survivors = tokio::task::spawn_blocking(move || {
        to_dead.retain_mut(|session| session.read_response().is_ok() && session.round_trip().is_ok());
        to_dead.len()
    });
    broken.to_dead_pod.0 = broken.to_dead_pod.1 - survivors.await?;

    wait_until_settled(lab).await?;
    // Wait until all agents know that the node is back.
    sleep(Duration::from_secs(1)).await;
    Ok((stats, broken))
}

fn median<T: Copy + Ord>(mut values: Vec<T>) -> Option<T> {
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

#[test]
#[ignore = "a measurement: make bench-service"]
fn failed_connections_after_node_death() -> Result<()> {
    let rounds = std::env::var("ROUNDS").ok().map(|rounds| rounds.parse()).transpose()?;
    let rounds = rounds.unwrap_or(ROUNDS);

    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let _allocator = lab.start_allocator().await?;
        deploy_web_service(&lab).await?;

        let mut medians = Vec::new();
        for (name, bypass) in [("without", "false"), ("with", "true")] {
            let agents = start_agents(&lab, bypass).await?;
            wait_until_settled(&lab).await?;
            let (mut failed, mut last) = (Vec::new(), Vec::new());
            for number in 1..=rounds {
                let (stats, broken) = run_round(&lab).await?;
                println!("{name}, round {number}: {stats}; of open connections broke, of how many: {broken:?}");
                ensure!(broken.to_live_pods.0 == 0, "a connection to a living Pod broke");
                failed.push(stats.failed);
                last.push(stats.last_failure);
            }

            let (failed, last) = (median(failed).context("no rounds")?, median(last).context("no rounds")?);
            println!(
                "{name}: {failed} failed, the last one opened {last:?} after the cut (medians of {rounds} rounds)"
            );
            medians.push(failed);
            for agent in agents.values() {
                agent.stop().await?;
            }
        }

        let (without, with) = (medians.first(), medians.last());
        ensure!(with.map(|with| with * 10) <= without.copied(), "{medians:?}");
        Ok(())
    })
}
