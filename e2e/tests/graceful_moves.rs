//! Clients lose nothing when a VIP moves on purpose.
//!
//! Three clients measure. One sends 1,000 datagrams a second in a single flow. One fetches a page over a new TCP
//! connection every few milliseconds. One fetches pages over connections that stay open.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::failover_fixture::VIP;
use e2e::{FailoverFixture, Lab, LabOptions, ProbeMode, TrafficProbe, assert_stays, wait_until};

use crate::fixtures::{PROBE_MARGIN, SHORT_TIMEOUT, check_owner_stays, exclude_node, include_node, wait_for_takeover};
use crate::routing::flows::{OpenFlows, QUIC_PORT};

const OWNER_NODE: &str = "tiny-cilium-worker-188-11.k8s.tcinternal";

struct ClientProbes {
    flow: TrafficProbe,
    connections: TrafficProbe,
    sessions: TrafficProbe,
}

impl ClientProbes {
    async fn start(fixture: &FailoverFixture<'_>) -> Result<Self> {
        let clients = Self {
            flow: fixture.start_probe(ProbeMode::Flow, Duration::from_millis(1))?,
            connections: fixture.start_probe(ProbeMode::Http, Duration::from_millis(10))?,
            sessions: fixture.start_probe(ProbeMode::Sessions, Duration::from_millis(10))?,
        };
        tokio::time::sleep(PROBE_MARGIN).await;
        Ok(clients)
    }

    async fn check_no_loss(self, stage: &str) -> Result<()> {
        tokio::time::sleep(PROBE_MARGIN).await;
        for (kind, probe) in [
            ("datagrams", self.flow),
            ("new connections", self.connections),
            ("open connections", self.sessions),
        ] {
            let report = probe.stop().await?;
            println!("{stage}: {kind} {report}");
            ensure!(report.lost == 0, "{stage}: {kind} {report}");
        }
        Ok(())
    }
}

#[test]
fn agent_stop_and_start_lose_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let clients = ClientProbes::start(&fixture).await?;
        fixture.agent("w11")?.stop().await?;
        fixture.wait_for_owner("w12").await?;
        clients.check_no_loss("stop").await?;

        let clients = ClientProbes::start(&fixture).await?;
        lab.start_agent("w11").await?;
        fixture.wait_for_owner("w11").await?;
        clients.check_no_loss("start").await
    })
}

#[test]
fn rolling_restart_loses_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let clients = ClientProbes::start(&fixture).await?;
        // w11 owns the address for longer than any other node will during the restarts.
        tokio::time::sleep(Duration::from_secs(6)).await;
        for node in ["w11", "w12", "m"] {
            fixture.agent(node)?.stop().await?;
            lab.start_agent(node).await?;
        }
        fixture.wait_for_owner("w11").await?;
        clients.check_no_loss("rolling restart").await
    })
}

#[test]
fn excluded_node_hands_over_without_loss() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let clients = ClientProbes::start(&fixture).await?;
        lab.kubectl(["cordon", OWNER_NODE]).await?;
        check_owner_stays(&fixture, "w11", 1).await?;

        exclude_node(&lab, OWNER_NODE).await?;
        fixture.wait_for_owner("w12").await?;
        clients.check_no_loss("excluded").await?;

        let clients = ClientProbes::start(&fixture).await?;
        include_node(&lab, OWNER_NODE).await?;
        fixture.wait_for_owner("w11").await?;
        clients.check_no_loss("no longer excluded").await
    })
}

/// TCP connections and QUIC-like flows continue through the node that they were opened through.
#[test]
fn repeated_moves_break_no_connection() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let port = format!(
            r#"[{{"op":"add","path":"/spec/ports/-",
                "value":{{"name":"quic","protocol":"UDP","port":{QUIC_PORT},"targetPort":80}}}}]"#
        );
        lab.kubectl(["patch", "service", "web", "--type=json", "-p", &port])
            .await?;

        let vip = VIP.to_string();
        let open = async || {
            wait_until("connections are open", SHORT_TIMEOUT, async || {
                OpenFlows::open(&lab, &vip, 40, 40)
            })
            .await
        };
        let mut flows_by_node = vec![("w11", open().await?)];
        let mut excluded = Vec::new();

        for (from, to) in [("w11", "w12"), ("w12", "m")] {
            let node = &lab.node(from)?.name;
            exclude_node(&lab, node).await?;
            excluded.push(node);
            fixture.wait_for_owner(to).await?;
            check_flows_alive(&mut flows_by_node, to)?;
            flows_by_node.push((to, open().await?));
        }

        for node in excluded {
            include_node(&lab, node).await?;
        }
        fixture.wait_for_owner("w11").await?;
        check_flows_alive(&mut flows_by_node, "w11")
    })
}

fn check_flows_alive(flows_by_node: &mut [(&str, OpenFlows)], owner: &str) -> Result<()> {
    for (entry_node, flows) in flows_by_node {
        flows.check_alive(&format!("{owner} has the address, opened through {entry_node}"))?;
    }
    Ok(())
}

#[test]
fn killed_agent_loses_no_packet() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let clients = ClientProbes::start(&fixture).await?;

        fixture.agent("w11")?.kill().await?;
        wait_for_takeover(&fixture, SHORT_TIMEOUT).await?;

        let restarted = lab.start_agent("w11").await?;
        wait_until("the agent is ready again", SHORT_TIMEOUT, async || {
            ensure!(
                restarted.log().matches("sending metadata to the members").count() >= 2,
                "not yet"
            );
            Ok(())
        })
        .await?;
        fixture.wait_for_owner("w11").await?;
        check_owner_stays(&fixture, "w11", 2).await?;
        clients.check_no_loss("killed, and started again").await?;

        // The node's death is detected even if its agent was already dead.
        restarted.kill().await?;
        // Peers wait for the agent of a node that can't yield.
        lab.exec("w11", ["nft", "delete table ip purelb-yield"]).await?;
        assert_stays("it stays on w11", Duration::from_secs(2), async || {
            fixture.check_has_vip("w12", false).await
        })
        .await?;

        lab.unplug("w11").await?;
        wait_for_takeover(&fixture, SHORT_TIMEOUT).await
    })
}

#[test]
fn returning_node_reclaims_vip_without_loss() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        lab.unplug("w11").await?;
        wait_for_takeover(&fixture, SHORT_TIMEOUT).await?;
        // Wait until the client has the new MAC address, and all nodes agree.
        tokio::time::sleep(Duration::from_secs(2)).await;

        let clients = ClientProbes::start(&fixture).await?;
        lab.plug_in("w11").await?;
        fixture.wait_for_owner("w11").await?;
        clients.check_no_loss("back").await
    })
}
