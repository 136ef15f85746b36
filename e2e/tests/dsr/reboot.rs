//! A node reboots so quickly that it stays a peer. Its kernel forwards packets long before it has a table.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{GroupManifest, HttpSession, Lab, ServiceManifest, join_manifests, wait_until};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::site::{DsrFixture, check_alive};
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, SHORT_TIMEOUT, apply_with_retries, options_with_nodes, wait_for_http,
    wait_for_ready_agent,
};

const VIP: &str = "10.200.0.1";
/// Without an agent on m, which has the API server, w11 comes first in the others' search order.
const WORKERS: [&str; 3] = ["w11", "w12", "w13"];
const SURVIVORS: [&str; 2] = ["w12", "w13"];
/// A loop sends this many in a fraction of a second. The quota ends it.
const MAX_MESSAGES: u64 = 10_000;
const COUNT_MESSAGES: &str = "table ip seen { chain messages { type filter hook prerouting priority -500; \
    ip dscp { 0x23, 0x27, 0x2b, 0x2f } counter quota over 5 mbytes drop; }; }";

async fn route_vip_to(lab: &Lab, node: &str) -> Result<()> {
    let command = format!("ip route replace {VIP} via {}", lab.node(node)?.ipv4);
    lab.exec("router", command.split(' ')).await.map(drop)
}

/// Sends the open connections to a node that has never seen them, and opens new ones.
async fn check_stage(site: &DsrFixture<'_>, stage: &str, mut sessions: Vec<HttpSession>) -> Result<()> {
    route_vip_to(site.lab, "w13").await?;
    check_alive(&mut sessions, stage)?;
    site.open_burst(format!("{VIP}:80").parse()?)
        .context(stage.to_owned())?;

    for node in SURVIVORS {
        let counter = site.lab.exec(node, ["nft", "list table ip seen"]).await?;
        let mut words = counter.split_whitespace().skip_while(|word| *word != "packets");
        let messages: u64 = words.nth(1).context("no counter")?.parse()?;
        ensure!(
            messages < MAX_MESSAGES,
            "{stage}: {node} has received {messages} messages"
        );

        let status = KubectlQuery::lbnode(site.lab, node, "{.status.forwarding.reason} {.status.podAffinity}")?;
        status
            .wait_for_value("On Preferred", SHORT_TIMEOUT)
            .await
            .context(stage.to_owned())?;
    }
    Ok(())
}

async fn wait_for_queried_peers(lab: &Lab, count: usize) -> Result<()> {
    wait_until(&format!("w13 queries {count} peers"), SHORT_TIMEOUT, async || {
        let order = lab.exec("w13", ["nft", "list map ip purelb-flows next"]).await?;
        let (_, elements) = order.split_once("elements").context("no peers")?;
        ensure!(elements.matches(" : ").count() == count, "{order}");
        Ok(())
    })
    .await
}

fn check_reboot(signal: Signal) -> Result<()> {
    Lab::run(options_with_nodes(4), async |lab| {
        let site = DsrFixture {
            lab: &lab,
            client_ns: "outside",
        };
        lab.install().await?;
        lab.start_allocator().await?;
        let rebooting_agent = lab.start_agent("w11").await?;
        lab.start_agent("w12").await?;
        let receiving_agent = lab.start_agent("w13").await?;
        let objects = join_manifests(&[
            &GroupManifest::remote("default", "10.200.0.1-10.200.0.9", "10.200.0.0/24"),
            &ServiceManifest::web("web").addresses(VIP).policy_local(),
        ]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;

        // These connections predate the other Pods, so most of their slots lead to the wrong node.
        let server: SocketAddr = format!("{VIP}:80").parse()?;
        site.start_pod("w12", "web", "w12").await?;
        route_vip_to(&lab, "w12").await?;
        // A SYN that precedes kube-proxy's rules leaves a conntrack entry without NAT, which blocks its source port.
        wait_for_http(&lab, "outside", VIP, LONG_TIMEOUT).await?;
        lab.try_exec("w12", ["conntrack", "--delete", "--dst", VIP]).await?;
        let first = site.wait_for_pods(server, &["w12"]).await?;
        let [second, third, fourth] = [(); 3].map(|()| site.open_burst(server));
        for node in ["w11", "w13"] {
            site.start_pod(node, "web", node).await?;
        }
        for node in SURVIVORS {
            route_vip_to(&lab, node).await?;
            site.wait_for_pods(server, &WORKERS).await?;
            lab.exec(node, ["nft", COUNT_MESSAGES]).await?;
        }

        rebooting_agent.signal(signal);
        rebooting_agent.wait().await?;
        lab.unplug("w11").await?;
        lab.kill_proxy("w11").await?;
        lab.exec(
            "w11",
            [
                "sh",
                "-c",
                "nft flush ruleset; conntrack -F; ip link delete kube-lb0; true",
            ],
        )
        .await?;
        sleep(Duration::from_secs(6)).await;

        lab.plug_in("w11").await?;
        sleep(Duration::from_secs(2)).await;
        check_stage(&site, "only the kernel runs", first).await?;
        wait_for_queried_peers(&lab, 1).await?;

        receiving_agent.kill().await?;
        lab.start_agent("w13").await?;
        wait_for_ready_agent(&lab, "w13").await?;
        check_stage(&site, "the receiver's agent has restarted", second?).await?;
        wait_for_queried_peers(&lab, 1).await?;

        lab.start_proxy("w11")?;
        lab.wait_for_proxies(server.ip()).await?;
        check_stage(&site, "kube-proxy runs", third?).await?;

        lab.start_agent("w11").await?;
        wait_for_queried_peers(&lab, 2).await?;
        site.wait_for_pods(server, &WORKERS).await?;
        check_stage(&site, "the agent runs", fourth?).await
    })
}

#[test]
fn quick_reboot_stalls_no_other_connection() -> Result<()> {
    check_reboot(Signal::SIGTERM)
}

#[test]
fn crash_and_quick_boot_stall_no_other_connection() -> Result<()> {
    check_reboot(Signal::SIGKILL)
}
