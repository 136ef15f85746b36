//! Healthy nodes with an unusual set-up, and faults that concern only some clients. No guard may harm the others.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, NODES, ProbeMode, ROOT, ServiceManifest, join_manifests};
use futures::future::try_join_all;
use serde_json::json;

use super::site::{NO_FORWARDING, NO_ROUTE, Site, VIP};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, check_holders_stay, merge_patch, routed_group};
use crate::vlan::site::run_script;

/// Longer than any check needs to demote a node.
const QUIET_SECONDS: u64 = 7;
/// Less than the time until a periodic full sync would correct the report.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(15);

#[test]
fn other_forms_of_the_default_route_move_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        for script in [
            "ip route add default via $GW table 100; ip rule add pref 32800 lookup 100; ip route del default",
            "ip route add 0.0.0.0/1 via $GW; ip route add 128.0.0.0/1 via $GW; ip route flush table 100",
            "ip route add 172.16.0.0/12 via $GW; ip route del 0.0.0.0/1; ip route del 128.0.0.0/1",
        ] {
            run_script(&lab, "w11", &script.replace("$GW", "10.31.254.251")).await?;
            site.check_undisturbed(script, QUIET_SECONDS + 3).await?;
        }
        Ok(())
    })
}

#[test]
fn bastion_of_a_closed_network_draws_no_address() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        lab.apply(&join_manifests(&[
            &routed_group(),
            &ServiceManifest::web("routed").group("routed"),
        ]))
        .await?;
        try_join_all(NODES.map(|node| NO_ROUTE.set(&lab, node, true))).await?;
        for node in NODES {
            site.restart_agent(node).await?;
        }
        site.wait_for_sole_owner().await?;
        lab.wait_for_holders("10.200.0.1", None, &NODES, LONG_TIMEOUT).await?;

        NO_ROUTE.set(&lab, "m", false).await?;
        site.check_undisturbed("m has a default route", QUIET_SECONDS).await?;
        lab.check_holders("10.200.0.1", None, &NODES).await
    })
}

#[test]
fn refused_client_behind_dockers_rules_moves_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        let firewall = "table ip docker { chain forward { type filter hook forward priority 0; policy drop; \
                        ip daddr 10.244.11.0/24 ip saddr != 10.244.0.0/16 drop; \
                        ip saddr 10.244.0.0/16 accept; ip daddr 10.244.0.0/16 accept; }; }";
        lab.exec("w11", ["nft", firewall]).await?;
        run_script(
            &lab,
            "client",
            "ip route add 10.244.11.0/24 via 10.31.188.11; curl -sm2 http://10.244.11.2/ || true",
        )
        .await?;
        site.check_undisturbed("a policy has refused a client", QUIET_SECONDS)
            .await?;

        site.restart_agent("w11").await?;
        site.wait_for_sole_owner().await?;
        site.check_undisturbed("the agent has restarted", QUIET_SECONDS).await
    })
}

#[test]
fn firewall_that_passes_only_translated_connections_moves_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        let firewall = "table inet host { chain forward { type filter hook forward priority 0; policy drop; \
                        ct state established accept; ct status dnat accept; ip saddr 10.31.188.0/28 accept; }; }";
        lab.exec("w11", ["nft", firewall]).await?;

        // The dropped connection makes the agent probe the firewall.
        let stray = "ip route add 10.244.11.0/24 via 10.31.188.11; curl -sm2 http://10.244.11.2/ || true";
        run_script(&lab, "client", stray).await?;
        site.check_undisturbed("the node is quiet", QUIET_SECONDS).await?;

        site.restart_agent("w11").await?;
        site.wait_for_sole_owner().await?;
        site.check_undisturbed("the agent has restarted", QUIET_SECONDS).await?;
        site.wait_until_served(VIP, ProbeMode::Http, LONG_TIMEOUT).await?;
        site.check_undisturbed("clients were served", 1).await
    })
}

#[test]
fn node_that_sends_by_a_second_card_is_answered() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        run_script(
            &lab,
            ROOT,
            "ip link add w12-second up master lan type veth peer name eth1 netns w12",
        )
        .await?;
        run_script(
            &lab,
            "w12",
            "ip link set eth1 up; ip address add 10.31.188.13/28 dev eth1",
        )
        .await?;

        site.check_undisturbed("w12 sends by eth1", QUIET_SECONDS).await?;
        let log = site.product.agents.get("w11").context("no agent")?.log();
        ensure!(!log.contains("from=10.31.188.13"), "w11 has refused a probe");
        Ok(())
    })
}

#[test]
fn fault_of_one_family_drops_no_connection() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        let sticky = ServiceManifest::web("sticky")
            .dual_stack()
            .field("sessionAffinity", "ClientIP");
        lab.apply(&sticky).await?;
        run_script(&lab, "w12", "sysctl -qw net.ipv6.conf.all.forwarding=0").await?;
        let demoted = KubectlQuery::lbnode(&lab, "w12", "{.status.demotedSubnets[*]}")?;
        demoted.wait_for_value("fd00:10:31::188:12/64", LONG_TIMEOUT).await?;

        let read_table =
            async |family| run_script(&lab, "w11", &format!("nft list table {family} purelb-bypass")).await;
        let table = e2e::wait_until("w11 bypasses the IPv6 Pod", LONG_TIMEOUT, || read_table("ip6")).await?;
        ensure!(
            !table.contains("fd00:10:244:12:"),
            "connections to a living Pod are dropped: {table}"
        );
        ensure!(read_table("ip").await.is_err(), "IPv4 Pods are bypassed");
        site.wait_until_served(VIP, ProbeMode::Http, LONG_TIMEOUT)
            .await
            .map(drop)
    })
}

#[test]
fn demotion_and_problem_end_with_the_last_address_of_their_family() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        let demoted = KubectlQuery::lbnode(&lab, "w12", "{.status.demotedSubnets[*]}")?;

        for (setting, subnet, service) in [
            ("net.ipv6.conf.all.forwarding", "fd00:10:31::188:12/64", "web"),
            ("net.ipv4.ip_forward", "10.31.188.12/16", "other"),
        ] {
            run_script(&lab, "w12", &format!("sysctl -qw {setting}=0")).await?;
            demoted.wait_for_value(subnet, LONG_TIMEOUT).await?;
            site.problem("w12")?.wait_for_text(setting, LONG_TIMEOUT).await?;

            lab.kubectl(["delete", "service", service]).await?;
            site.complaints().wait_for_value("", MAX_REPORT_DELAY).await?;
        }
        Ok(())
    })
}

#[test]
fn agent_that_no_configuration_selects_leaves_the_ranking_on() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        let others = json!({"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [lab.node("m")?.name]});
        let patch = json!({"spec": {"nodeSelector": {"matchExpressions": [others]}}});
        merge_patch(&lab, "lbna/default", &patch.to_string()).await?;
        site.restart_agent("m").await?;
        check_holders_stay(&lab, VIP, &["w11"], 2)
            .await
            .context("before the fault")?;

        NO_FORWARDING.set(&lab, "w11", true).await?;
        lab.wait_for_holders(VIP, None, &["w12"], LONG_TIMEOUT).await
    })
}
