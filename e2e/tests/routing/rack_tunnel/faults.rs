//! The tunnel is broken, damaged, or missing on some nodes.

use anyhow::{Result, ensure};
use e2e::product_launcher::{NAMESPACE, ProductVersion};
use e2e::{Lab, wait_until};

use super::site::{RackSite, SiteOptions};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, wait_for_check_output};
use crate::routing::flows::check_all_alive;
use crate::routing::racks::{VIPS, rack_options, wait_for_hop_count};

async fn add_filter(lab: &Lab, host: &str, hook: &str, rule: &str) -> Result<()> {
    let table = format!("table inet fault {{ chain drops {{ type filter hook {hook}; {rule}; }}; }}");
    lab.exec(host, ["nft", &table]).await.map(drop)
}

/// Whether the node has the link, and whether it has the guard.
async fn read_tunnel(lab: &Lab, node: &str) -> Result<[bool; 2]> {
    let (links, tables) = (
        lab.exec(node, ["ip", "link"]).await?,
        lab.exec(node, ["nft", "list", "tables"]).await?,
    );
    Ok([links, tables].map(|listing| listing.contains("purelb-tunnel")))
}

async fn wait_for_tunnel_state(lab: &Lab, node: &str, exists: bool) -> Result<()> {
    wait_until(&format!("{node} has a tunnel: {exists}"), LONG_TIMEOUT, async || {
        let state = read_tunnel(lab, node).await?;
        ensure!(state == [exists; 2], "{state:?}");
        Ok(())
    })
    .await
}

/// Moves connections inside the second rack, which needs no tunnel.
async fn check_dsr_in_rack(site: &RackSite, stage: &str) -> Result<()> {
    let status = KubectlQuery::lbnode(&site.lab, "w22", "{.status.forwarding.reason}")?;
    status.wait_for_value("On", LONG_TIMEOUT).await?;

    let mut clients = site.open_clients()?;
    for (verb, hops) in [("drain", 1), ("undrain", 2)] {
        site.run_verb(verb, "w21").await?;
        for vip in VIPS {
            wait_for_hop_count(&site.lab, "tor2", vip, hops).await?;
        }
        check_all_alive(&mut clients, &format!("{stage}, {verb}"))?;
    }
    Ok(())
}

#[test]
fn broken_tunnel_is_reported_and_spares_the_racks() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let mut site = RackSite::start(&lab, &["w11", "w21", "w22"], SiteOptions::default()).await?;
        site.wait_for_racks(2, 2).await?;

        let w22 = lab.node("w22")?.name.as_str();
        let strict_filter = "meta nfproto ipv6 meta l4proto tcp fib saddr . mark . iif oif missing drop";
        for (host, hook, rule, message) in [
            ("w22", "input priority 0", "udp dport 7940 drop", "7940"),
            (
                "router",
                "prerouting priority -500",
                "ip frag-off & 0x3fff != 0 drop",
                "fragments",
            ),
            ("w22", "prerouting priority 10", strict_filter, "IPv6_rpfilter=loose"),
        ] {
            add_filter(&lab, host, hook, rule).await?;
            wait_for_check_output(&lab, &["PLB233", w22, message], LONG_TIMEOUT).await?;
            check_dsr_in_rack(&site, rule).await?;

            site.agent("w22")?.kill().await?;
            site.start_agent("w22", true).await?;
            let problem = KubectlQuery::lbnode(&lab, "w22", "{.status.problem}")?;
            problem.wait_for_text(message, LONG_TIMEOUT).await?;

            lab.exec(host, ["nft", "delete table inet fault"]).await?;
            wait_for_check_output(&lab, &["all is well"], LONG_TIMEOUT).await?;
        }
        Ok(())
    })
}

#[test]
fn tunnel_is_repaired_outlasts_its_agent_and_is_removed() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let mut site = RackSite::start(&lab, &["w11", "w21", "w22"], SiteOptions::default()).await?;
        site.wait_for_racks(2, 2).await?;
        let mut clients = site.open_clients()?;

        lab.exec("m", ["nft", "flush", "ruleset"]).await?;
        lab.exec("w11", "ip link delete purelb-tunnel".split(' ')).await?;
        for node in ["m", "w11"] {
            wait_for_tunnel_state(&lab, node, true).await?;
        }

        // The second rack finds w11's connections while w11 has no agent, even after its own agents have restarted.
        site.run_verb("drain", "w11").await?;
        site.wait_for_racks(1, 1).await?;
        site.agent("w11")?.stop().await?;
        ensure!(read_tunnel(&lab, "w11").await? == [true; 2]);
        for node in ["w21", "w22"] {
            site.agent(node)?.kill().await?;
            site.start_agent(node, true).await?;
        }
        site.check_moved(&mut clients, "w11 has no agent").await?;
        site.start_agent("w11", true).await?;
        site.check_moved(&mut clients, "w11 has a new agent").await?;

        site.agent("w11")?.stop().await?;
        site.start_agent("w11", false).await?;
        wait_for_tunnel_state(&lab, "w11", false).await?;
        site.wait_for_queried_peers("w21", 2).await?;

        lab.kubectl(["delete", "daemonset/lbnodeagent", "-n", NAMESPACE])
            .await?;
        site.agent("w21")?.stop().await?;
        ensure!(read_tunnel(&lab, "w21").await? == [false; 2]);
        Ok(())
    })
}

#[test]
fn last_release_works_with_and_without_the_tunnel() -> Result<()> {
    let release = ProductVersion::last_release()?;
    Lab::run(rack_options(), async |lab| {
        let mut site = RackSite::start(&lab, &["w11", "w21", "w22"], SiteOptions::default()).await?;
        site.wait_for_racks(2, 2).await?;
        let mut clients = site.open_clients()?;

        site.agent("w22")?.kill().await?;
        site.start_agent_version(&release, "w22", true).await?;
        site.run_verb("drain", "w11").await?;
        site.wait_for_racks(1, 1).await?;
        site.check_moved(&mut clients, "w22 is rolled back").await?;
        site.run_verb("undrain", "w11").await?;
        site.wait_for_racks(2, 2).await?;
        check_all_alive(&mut clients, "w11 is back")?;

        site.agent("w22")?.stop().await?;
        site.start_agent_version(&release, "w22", false).await?;
        wait_for_tunnel_state(&lab, "w22", false).await?;
        site.wait_for_queried_peers("w11", 2).await?;

        check_dsr_in_rack(&site, "w22 has no tunnel").await?;
        let output = lab.run_plugin(["check"]).await?.stdout;
        ensure!(!output.contains("PLB233"), "{output}");

        // Only w21 has a tunnel in the second rack, so w11 finds only its connections.
        site.run_verb("drain", "w11").await?;
        site.wait_for_racks(1, 1).await?;
        let local_clients = site.open_clients()?.into_iter().skip(2);
        let mut on_w21: Vec<_> = local_clients
            .map(|(vip, flows)| (vip, flows.split_by_pod("default/w21").0))
            .collect();
        site.run_verb("undrain", "w11").await?;
        site.wait_for_racks(2, 2).await?;
        site.check_moved(&mut on_w21, "w11 is undrained").await
    })
}
