//! A lab with the chart's BIRD on w11 and its FRR on w12, whose Pods a test stops and starts.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use e2e::routing_daemon_pods::node_path;
use e2e::{BgpSpeaker, Lab, Process, SpeakerConfig, SpeakerKind, wait_until};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::cluster::{RoutedCluster, adjacent_router, apply_services};
use super::sessions::{DAEMONS, install_and_start, run_daemons, set_bgp_config};
use crate::fixtures::LONG_TIMEOUT;

pub(super) struct DaemonSite {
    pub(super) lab: Lab,
    pub(super) router: BgpSpeaker,
    processes: BTreeMap<String, Process>,
}

/// Starts BIRD on the router, with all nodes as its neighbors.
pub(super) async fn start_restart_helper(lab: &Lab) -> Result<BgpSpeaker> {
    lab.start_speaker(SpeakerKind::Bird, "router", &restart_helper_config(lab)?)
        .await
}

pub(super) fn restart_helper_config(lab: &Lab) -> Result<SpeakerConfig> {
    Ok(SpeakerConfig::from_file("sessions/restart-helper.conf")?.with_nodes(lab.nodes()))
}

impl DaemonSite {
    pub(super) async fn start(lab: &Lab, graceful_restart: bool) -> Result<Self> {
        install_and_start(lab).await?;
        apply_services(lab).await?;
        let router = start_restart_helper(lab).await?;

        let neighbor = |ip: &str| json!({"address": ip, "as": 64512, "gracefulRestart": graceful_restart});
        let neighbors: [Value; 2] = ["10.31.254.251", "fd00:10:31::254:251"].map(neighbor);
        set_bgp_config(lab, &json!({"as": 64515, "neighbors": neighbors})).await?;
        Self::with_router(lab, router).await
    }

    /// Starts the daemons in a cluster that is configured already.
    pub(super) async fn with_router(lab: &Lab, router: BgpSpeaker) -> Result<Self> {
        Ok(Self {
            lab: lab.clone(),
            router,
            processes: run_daemons(lab).await?,
        })
    }

    /// Stops both containers at once and removes the Pod's own files, as a kubelet does.
    pub(super) async fn stop_pod(&self, node: &str) -> Result<()> {
        let names = [node.to_owned(), format!("{node} bgp")];
        let containers: Vec<_> = names.iter().filter_map(|name| self.processes.get(name)).collect();
        for container in &containers {
            container.signal(Signal::SIGTERM);
        }
        for container in containers {
            let stopped = tokio::time::timeout(LONG_TIMEOUT, container.wait()).await;
            stopped.with_context(|| format!("{} does not stop", container.name()))??;
        }

        let files = node_path(self.lab.node(node)?, "/empty/configuration");
        Ok(std::fs::remove_dir_all(self.lab.host_path(&files))?)
    }

    pub(super) async fn stop_pods(&self) -> Result<()> {
        tokio::try_join!(self.stop_pod("w11"), self.stop_pod("w12")).map(drop)
    }

    pub(super) async fn start_pods(&mut self) -> Result<()> {
        for (_, set, _) in DAEMONS {
            self.processes.extend(self.lab.run_daemon_set(set).await?);
        }
        Ok(())
    }

    /// The workers on which a program listens on port 179.
    pub(super) async fn listening_nodes(&self) -> Result<Vec<&'static str>> {
        let mut nodes = Vec::new();
        for (node, ..) in DAEMONS {
            let listeners = self.lab.exec(node, ["ss", "-Hltn", "sport = 179"]).await?;
            nodes.extend(listeners.contains("LISTEN").then_some(node));
        }
        Ok(nodes)
    }

    /// Waits until the router has all routes from exactly these nodes.
    pub(super) async fn wait_for_routes(&self, nodes: &[&str]) -> Result<()> {
        let cluster = RoutedCluster::new(&self.lab, nodes, vec![adjacent_router("router")], &[]).await?;
        let stage = format!("the next hops are {nodes:?}");
        cluster.wait_for_routes(&stage, &cluster.baseline_routes()).await?;
        Ok(())
    }
}

/// Waits until a BIRD has so many established sessions, and no neighbor is restarting.
pub(super) async fn wait_for_sessions(bird: &BgpSpeaker, count: usize) -> Result<()> {
    wait_until(&format!("{count} sessions are up"), LONG_TIMEOUT, async || {
        let output = bird.run_cli("show protocols all").await?;
        let states = output.lines().filter(|line| line.contains("BGP state:"));
        let established = states.filter(|line| line.contains("Established")).count();
        ensure!(established == count && !output.contains("restart active"), "{output}");
        Ok(())
    })
    .await
}
