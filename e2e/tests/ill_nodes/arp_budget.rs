//! The ARP that nodes send, and routers that limit it or miss it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, NODES, wait_until};
use futures::future::try_join_all;
use tokio::time::sleep;

use super::site::{NO_ROUTER, Site, VIP};
use crate::fixtures::{LONG_TIMEOUT, SHORT_TIMEOUT, mac_address};
use crate::vlan::site::run_script;

/// The usual limit of a switch. The simulation checks the agents' own budget of ten: here the kernels add theirs.
const SWITCH_LIMIT: usize = 15;

/// Records the ARP of all nodes for some seconds, while `action` runs. Fails if a port exceeds the limit.
async fn check_ports(lab: &Lab, cause: &str, seconds: u32, action: impl Future<Output = Result<()>>) -> Result<()> {
    let script = format!("timeout {seconds} tcpdump -tt -n -l -Q out -i eth0 arp 2>/dev/null || true");
    let captures = try_join_all(NODES.map(|node| run_script(lab, node, &script)));
    let (captures, ()) = tokio::try_join!(captures, async {
        sleep(Duration::from_secs(1)).await;
        action.await
    })?;

    ensure!(
        captures.iter().any(|capture| capture.contains("ARP")),
        "tcpdump has recorded nothing"
    );
    for (node, capture) in NODES.iter().zip(captures) {
        let times: Vec<f64> = capture
            .lines()
            .filter_map(|line| line.split(' ').next()?.parse().ok())
            .collect();
        let in_second = |start: &f64| times.iter().filter(|time| (*start..start + 1.0).contains(time)).count();
        let peak = times.iter().map(in_second).max().unwrap_or(0);
        println!("{cause}: {node} sends at most {peak} ARP frames a second");
        ensure!(
            peak <= SWITCH_LIMIT,
            "{cause}: {node} has sent {peak} frames in a second:\n{capture}"
        );
    }
    Ok(())
}

#[test]
fn silent_router_and_killed_agent_stay_below_the_switchs_limit() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        let reboot = async {
            lab.unplug("router").await?;
            sleep(Duration::from_secs(3)).await;
            lab.plug_in("router").await
        };
        check_ports(&lab, "the router reboots", 7, reboot).await?;

        let agent = site.product.agents.get("w12").context("no agent")?;
        check_ports(&lab, "an agent is killed", 6, async { agent.kill().await.map(drop) }).await
    })
}

#[test]
fn announcements_follow_the_configured_rate() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let _allocator = lab.start_allocator().await?;
        for node in NODES {
            lab.start_agent_with_env(node, &[("PURELB_ARP_BURST_RATE", "4")])
                .await?;
        }

        let services =
            e2e::collect_manifests((1..=15).map(|number| e2e::ServiceManifest::web(&format!("web{number}"))));
        let objects = e2e::join_manifests(&[&crate::fixtures::local_group(), &services]);
        check_ports(&lab, "15 new addresses", 10, async {
            lab.apply(&objects).await.map(drop)
        })
        .await?;
        crate::fixtures::wait_for_sole_holder(&lab, "10.31.200.15", None, LONG_TIMEOUT)
            .await
            .map(drop)
    })
}

#[test]
fn router_that_drops_half_of_all_arp_moves_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        // The requests of w11 fail in runs of five, and those of the others never.
        let limit = "table arp police { chain input { type filter hook input priority 0; \
                     arp operation request arp saddr ip 10.31.188.11 counter numgen inc mod 10 < 5 drop; }; }";
        let started = Instant::now();
        lab.exec("router", ["nft", limit]).await?;
        site.check_undisturbed("the router limits ARP", 15).await?;

        // The losses make w11 ask no more often than at rest, which is twice a second.
        let rules = run_script(&lab, "router", "nft list table arp police").await?;
        let requests: u64 = rules
            .split_whitespace()
            .skip_while(|word| *word != "packets")
            .nth(1)
            .context("no counter")?
            .parse()?;
        let seconds = started.elapsed().as_secs() + 1;
        ensure!(
            (1..=2 * seconds).contains(&requests),
            "{requests} requests in {seconds} s"
        );
        Ok(())
    })
}

#[test]
fn router_that_missed_a_takeover_learns_of_it() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        site.stop_agent("w12").await?;
        NO_ROUTER.set(&lab, "m", true).await?;
        site.problem("m")?
            .wait_for_text(NO_ROUTER.problem, LONG_TIMEOUT)
            .await?;

        // Nothing but an announcement changes the entry of a router without traffic.
        let [old_mac, new_mac] = [
            mac_address(&lab, "w11", "eth0").await?,
            mac_address(&lab, "m", "eth0").await?,
        ];
        run_script(
            &lab,
            "router",
            &format!("ip neighbour replace {VIP} lladdr {old_mac} nud stale dev eth0"),
        )
        .await?;
        lab.unplug("w11").await?;
        wait_until("m takes over", LONG_TIMEOUT, || lab.check_holders(VIP, None, &["m"])).await?;
        // The announcements of the takeover end meanwhile.
        sleep(Duration::from_secs(8)).await;

        NO_ROUTER.set(&lab, "m", false).await?;
        wait_until("the router knows the owner", SHORT_TIMEOUT, async || {
            let entry = run_script(&lab, "router", &format!("ip neighbour show {VIP}")).await?;
            ensure!(entry.contains(&new_mac), "{entry}");
            Ok(())
        })
        .await
    })
}
