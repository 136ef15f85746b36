//! A node without an agent yields its VIPs. Peers take them early only if the agent has exited and the move is harmless.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::ProductVersion;
use e2e::{HttpSession, Lab, LabOptions, ProbeMode, ProductProcesses, Signal, TrafficProbe, wait_until};
use serde_json::json;
use tokio::time::sleep;

use crate::dsr::site::{DsrFixture, answering_pods, check_alive, tcp_and_udp_ports};
use crate::fixtures::{LONG_TIMEOUT, SHORT_TIMEOUT, get_ok, http_url, mac_address, wait_for_check_output};
use crate::vlan::site::run_script;

const NODES: [&str; 3] = ["m", "w11", "w12"];
/// `Cluster` Services in both IP families, and a `Local` Service. All have a Pod on each node.
const VIPS: [&str; 3] = ["10.31.200.20", "fd00:10:31::c8:20", "10.31.200.21"];
/// A `Local` Service without DSR, whose only Pod is on w11.
const SINGLE_POD_VIP: &str = "10.31.200.22";
/// Well below the 30 s for which peers otherwise wait.
const EARLY: Duration = Duration::from_secs(10);

struct Cluster<'a> {
    lab: &'a Lab,
    fixture: DsrFixture<'a>,
    product: ProductProcesses,
    servers: Vec<SocketAddr>,
}

impl<'a> Cluster<'a> {
    /// Returns when w11 has all VIPs.
    async fn start(lab: &'a Lab) -> Result<Self> {
        lab.install().await?;
        let product = lab.start_product().await?;
        let fixture = DsrFixture {
            lab,
            client_ns: "client",
        };
        fixture.apply_group(["10.31.200.", "fd00:10:31::c8:"], None).await?;
        for node in NODES {
            fixture.start_pod(node, "web", node).await?;
        }
        fixture.start_pod("single", "single", "w11").await?;

        let ports = json!({"ports": tcp_and_udp_ports()});
        let local = json!({"externalTrafficPolicy": "Local"});
        let mut servers = Vec::new();
        for (index, (vip, spec)) in VIPS.into_iter().zip([&ports, &ports, &local]).enumerate() {
            servers.push(
                fixture
                    .create_service(&format!("web{index}"), vip, spec.clone())
                    .await?,
            );
        }
        let single =
            json!({"externalTrafficPolicy": "Local", "selector": {"app": "single"}, "ports": tcp_and_udp_ports()});
        fixture.create_service("single", SINGLE_POD_VIP, single).await?;
        wait_for_check_output(lab, &["all is well"], LONG_TIMEOUT).await?;
        Ok(Self {
            lab,
            fixture,
            product,
            servers,
        })
    }

    async fn open_connections(&self) -> Result<Vec<HttpSession>> {
        let mut sessions = Vec::new();
        for server in &self.servers {
            sessions.extend(self.fixture.wait_for_pods(*server, &NODES).await?);
        }
        Ok(sessions)
    }

    /// The nodes that answer ARP or NDP for a VIP. A client without a neighbour entry listens to one node at a time.
    async fn answering_nodes(&self, vip: &str) -> Result<Vec<&'static str>> {
        let mut nodes = Vec::new();
        for node in NODES {
            let others = format!("ether saddr != {}", mac_address(self.lab, node, "eth0").await?);
            let script = format!(
                "nft 'table arp deaf {{ chain input {{ type filter hook input priority 0; {others} drop; }}; }}; \
                 table ip6 deaf {{ chain input {{ type filter hook input priority 0; \
                 icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} {others} drop; }}; }}'; \
                 ip neighbour flush to {vip}; ping -c 1 -W 0.3 {vip} >/dev/null || true; ip neighbour show to {vip}; \
                 nft 'delete table arp deaf; delete table ip6 deaf'; ip neighbour flush to {vip}"
            );
            if run_script(self.lab, "client", &script).await?.contains("lladdr") {
                nodes.push(node);
            }
        }
        Ok(nodes)
    }

    async fn check_answers(&self, vips: &[&str], is_w11: bool) -> Result<()> {
        for vip in vips {
            let nodes = self.answering_nodes(vip).await?;
            ensure!(
                matches!(nodes[..], [node] if (node == "w11") == is_w11),
                "{nodes:?} answer for {vip}"
            );
        }
        Ok(())
    }

    async fn wait_for_answers(&self, vips: &[&str], is_w11: bool, timeout: Duration) -> Result<()> {
        wait_until("one node answers", timeout, async || {
            self.check_answers(vips, is_w11).await
        })
        .await
    }

    /// Waits until a peer has added each VIP, which w11 still has.
    async fn wait_for_takeover(&self, vips: &[&str]) -> Result<()> {
        wait_until("peers take over", EARLY, async || {
            for vip in vips {
                ensure!(self.lab.nodes_with_address(vip, None).await?.len() == 2, "{vip}");
            }
            Ok(())
        })
        .await
    }

    async fn check_new_clients(&self, vips: &[&str]) -> Result<()> {
        for vip in vips.iter().cycle().take(10 * vips.len()) {
            run_script(self.lab, "client", "ip neighbour flush all").await?;
            get_ok(self.lab, "client", &http_url(vip)).await?;
        }
        Ok(())
    }

    async fn restart_agent(&mut self, node: &str) -> Result<()> {
        let agent = self.lab.start_agent(node).await?;
        self.product.agents.insert(node.to_owned(), agent);
        Ok(())
    }

    async fn wait_until_back(&self, vips: &[&str]) -> Result<()> {
        for vip in vips {
            self.lab.wait_for_holders(vip, None, &["w11"], SHORT_TIMEOUT).await?;
        }
        self.check_answers(vips, true).await
    }
}

/// Checks that each group of UDP sessions still reaches its Pods.
fn check_udp(groups: &[(Vec<String>, Vec<UdpSocket>)]) -> Result<()> {
    for (index, (before, sockets)) in groups.iter().enumerate() {
        let pods = answering_pods(sockets)?;
        ensure!(pods == *before, "group {index} has moved from {before:?} to {pods:?}");
    }
    Ok(())
}

#[test]
fn uninstalled_node_yields_within_seconds() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let cluster = Cluster::start(&lab).await?;
        cluster.open_connections().await?;
        let interval = Duration::from_millis(50);
        let start =
            |server: &SocketAddr| TrafficProbe::start(&lab, "outside", ProbeMode::Http, server.ip(), 80, interval);
        let probes: Vec<_> = cluster.servers.iter().map(start).collect::<Result<_>>()?;

        cluster.product.agent("w11")?.kill().await?;
        lab.kill_proxy("w11").await?;
        run_script(
            &lab,
            "w11",
            "nft delete table ip kube-proxy; nft delete table ip6 kube-proxy",
        )
        .await?;
        // The node's DSR table hides the outage until its lease expires.
        sleep(2 * EARLY).await;
        for probe in probes {
            let report = probe.stop().await?;
            println!("{report}");
            ensure!(report.longest_outage < EARLY / 2, "{report}");
        }
        cluster.check_answers(&VIPS, false).await?;
        cluster.check_new_clients(&VIPS).await
    })
}

#[test]
fn crash_breaks_no_connection_and_a_local_vip_follows_its_pod() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut cluster = Cluster::start(&lab).await?;
        let open_udp = |server: SocketAddr| -> Result<_> {
            let sockets = cluster.fixture.open_udp_sockets(server)?;
            Ok((answering_pods(&sockets)?, sockets))
        };
        let mut sessions = cluster.open_connections().await?;
        let single = (SINGLE_POD_VIP.parse::<IpAddr>()?, 80).into();
        let mut udp = vec![open_udp(cluster.servers[0])?, open_udp(cluster.servers[1])?];
        let (mut idle_sessions, idle_udp) = (cluster.open_connections().await?, open_udp(cluster.servers[0])?);
        // Conntrack forgets a UDP session after 30 s instead of two minutes, unless it has lasted for two seconds.
        sleep(Duration::from_millis(2100)).await;
        check_udp(&udp).and(check_udp(std::slice::from_ref(&idle_udp)))?;

        cluster.product.agent("w11")?.kill().await?;
        cluster.wait_for_takeover(&VIPS).await?;
        check_alive(&mut sessions, "just after the takeover")?;
        cluster.check_answers(&VIPS, false).await?;
        sleep(EARLY).await;
        lab.check_holders(SINGLE_POD_VIP, None, &["w11"]).await?;
        cluster.fixture.open_burst(single)?;
        sessions.extend(cluster.fixture.open_burst(cluster.servers[0])?);
        udp.push(open_udp(cluster.servers[0])?);
        check_udp(&udp).context("without an agent")?;

        cluster.fixture.start_pod("moved", "single", "w12").await?;
        lab.kubectl(["delete", "pod", "single"]).await?;
        cluster.wait_for_takeover(&[SINGLE_POD_VIP]).await?;
        cluster.check_answers(&[SINGLE_POD_VIP], false).await?;
        cluster.check_new_clients(&[SINGLE_POD_VIP]).await?;

        // The only Pod returns to w11, which no longer answers for the VIP.
        cluster.fixture.start_pod("returned", "single", "w11").await?;
        lab.kubectl(["delete", "pod", "moved"]).await?;
        sleep(EARLY / 5).await;
        cluster.check_answers(&[SINGLE_POD_VIP], false).await?;
        cluster.check_new_clients(&[SINGLE_POD_VIP]).await?;

        cluster.restart_agent("w11").await?;
        cluster.wait_until_back(&VIPS).await?;
        check_alive(&mut sessions, "after the agent's return")?;
        check_alive(&mut idle_sessions, "after the agent's return")?;
        udp.push(idle_udp);
        check_udp(&udp).context("after the agent's return")
    })
}

#[test]
fn stalled_or_firewalled_agent_keeps_its_vips() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let cluster = Cluster::start(&lab).await?;
        let mut sessions = cluster.open_connections().await?;
        let check_nothing_moves = async || -> Result<()> {
            for _ in 0..20 {
                sleep(EARLY / 20).await;
                for vip in VIPS {
                    lab.check_holders(vip, None, &["w11"]).await?;
                }
            }
            Ok(())
        };

        // A starved agent gets no processor time either.
        let agent = cluster.product.agent("w11")?;
        agent.signal(Signal::SIGSTOP);
        check_nothing_moves().await.context("paused")?;
        cluster.check_answers(&VIPS, true).await?;
        agent.signal(Signal::SIGCONT);
        wait_for_check_output(&lab, &["all is well"], LONG_TIMEOUT).await?;

        for verdict in ["drop", "reject with tcp reset"] {
            let rules = format!("tcp dport 7934 {verdict}; udp dport 7934-7935 drop; udp sport 7934-7935 drop");
            let chains = ["input", "output"]
                .map(|hook| format!("chain {hook} {{ type filter hook {hook} priority 0; {rules}; }};"));
            lab.exec("w11", ["nft", &format!("table inet blocked {{ {} }}", chains.concat())])
                .await?;
            check_nothing_moves().await.context(verdict)?;
            lab.exec("w11", ["nft", "delete table inet blocked"]).await?;
            wait_for_check_output(&lab, &["all is well"], LONG_TIMEOUT).await?;
        }
        check_alive(&mut sessions, "at the end")
    })
}

#[test]
fn vips_are_served_while_all_agents_are_down() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let cluster = Cluster::start(&lab).await?;
        cluster.product.agent("w11")?.kill().await?;
        cluster.wait_for_takeover(&VIPS).await?;
        for node in ["m", "w12"] {
            cluster.product.agent(node)?.kill().await?;
        }
        sleep(EARLY).await;
        cluster.check_answers(&VIPS, false).await?;
        cluster.check_answers(&[SINGLE_POD_VIP], true).await?;
        cluster.check_new_clients(&VIPS).await?;
        cluster.check_new_clients(&[SINGLE_POD_VIP]).await
    })
}

#[test]
fn last_release_takes_over_after_a_stop_or_a_crash() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut cluster = Cluster::start(&lab).await?;
        let released = ProductVersion::last_release()?;
        let roll_back = async |cluster: &mut Cluster<'_>, node: &str| -> Result<()> {
            cluster.product.agent(node)?.stop().await?;
            let agent = lab.start_agent_version(&released, node).await?;
            cluster.product.agents.insert(node.to_owned(), agent);
            wait_for_check_output(&lab, &["all is well"], LONG_TIMEOUT).await?;
            cluster.wait_until_back(&VIPS).await
        };

        // The whole cluster was upgraded before the crash, so this needs the changelog's command.
        cluster.product.agent("w11")?.kill().await?;
        cluster.wait_for_takeover(&VIPS).await?;
        let changelog = include_str!("../../CHANGELOG.md");
        let command = changelog
            .split('`')
            .find(|code| code.contains("delete table arp purelb-yield"));
        run_script(&lab, "w11", command.context("the changelog has no command")?).await?;
        roll_back(&mut cluster, "w11").await?;

        for node in ["m", "w12"] {
            roll_back(&mut cluster, node).await?;
            ensure!(!lab.exec(node, ["nft", "list tables"]).await?.contains("purelb-yield"));
        }

        // A rollout stops at its first node, whose agent crashes. The peers take over when their wait has ended.
        cluster.product.agent("w11")?.stop().await?;
        cluster.restart_agent("w11").await?;
        wait_for_check_output(&lab, &["all is well"], LONG_TIMEOUT).await?;
        cluster.wait_until_back(&VIPS).await?;
        cluster.product.agent("w11")?.kill().await?;
        sleep(3 * EARLY).await;
        cluster.wait_for_takeover(&VIPS).await?;
        roll_back(&mut cluster, "w11").await?;
        cluster.wait_for_answers(&VIPS, true, EARLY).await?;
        cluster.check_new_clients(&VIPS).await
    })
}
