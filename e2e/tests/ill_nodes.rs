//! Nodes that live, but cannot serve. The checks run while each fault lasts. `--nocapture` prints the outages.

mod arp_budget;
mod false_moves;
mod one_holder;
mod reports;
mod site;
mod soak;
mod two_nodes;
mod unusual_nodes;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, NODES, ProbeMode, SpeakerConfig, SpeakerKind, assert_stays, join_manifests, wait_until};
use futures::future::try_join_all;

use self::site::{
    FIREWALL, Fault, FaultAction, NO_FORWARDING, NO_ROUTE, NO_ROUTER, NO_VLAN, OTHER_VIP, PACKET_LOSS,
    RECEIVES_NOTHING, Site, VIP, VIP6, preferring,
};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, SHORT_TIMEOUT, mac_address, open_sessions, routed_group};
use crate::vlan::site::{
    CLUSTER_VIP, add_vlan, change_node_addresses, check_sessions, group_with_gateways, run_script, vlan_services,
};

#[test]
fn owner_without_gateway_hands_over() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        site.fail_and_repair_owner(NO_ROUTE, VIP).await?;
        site.fail_and_repair_owner(NO_ROUTER, VIP6).await
    })
}

/// `firewall_that_passes_only_translated_connections_moves_nothing` tests the other side.
#[test]
fn outbound_connections_do_not_end_firewall_demotion() -> Result<()> {
    const OUTBOUND_ONLY: Fault = Fault {
        action: FaultAction::OnNode(
            "nft 'table ip closed { chain forward { type filter hook forward priority 0; policy drop; \
             ct state established accept; ip saddr 10.244.11.0/24 accept; }; }'",
            "nft delete table ip closed",
        ),
        ..FIREWALL
    };

    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        site.fail(OUTBOUND_ONLY, "w11", VIP).await?;

        for server in ["10.244.12.2", OTHER_VIP] {
            let url = format!("http://{server}/");
            wait_until(&url, LONG_TIMEOUT, async || lab.http_get("w11-pod2", &url).await).await?;
        }
        site.check_stays_elsewhere(VIP, "w11", 12).await?;

        OUTBOUND_ONLY.set(&lab, "w11", false).await?;
        site.wait_for_sole_owner().await
    })
}

#[test]
fn owner_that_forwards_nothing_hands_over() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        site.fail(FIREWALL, "w11", VIP).await?;
        // A new agent needs dropped connections of its own.
        site.restart_agent("w11").await?;
        site.fail(FIREWALL, "w11", VIP).await?;
        FIREWALL.set(&lab, "w11", false).await?;
        site.wait_for_sole_owner().await?;

        site.fail_and_repair_owner(NO_FORWARDING, VIP).await
    })
}

#[test]
fn owner_without_proxy_rules_hands_over() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        lab.kill_proxy("w11").await?;
        run_script(&lab, "w11", "nft flush ruleset").await?;
        let outage = site
            .wait_until_served(VIP, ProbeMode::Http, Duration::from_secs(12))
            .await?;
        println!("no rules of kube-proxy on w11: {VIP} serves all after {outage:.1?}");

        let reasons = KubectlQuery::lbnode(&lab, "w11", "{.status.problems[*].reason}")?;
        reasons.wait_for_text("KubeProxy", SHORT_TIMEOUT).await?;
        lab.start_proxy("w11")?;
        site.wait_for_owner(VIP, "w11").await
    })
}

#[test]
fn ill_peer_gets_no_connections_and_withdraws_routes() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        lab.apply(&join_manifests(&[
            &routed_group(),
            &e2e::ServiceManifest::web("routed").group("routed"),
        ]))
        .await?;
        lab.wait_for_holders("10.200.0.1", None, &NODES, LONG_TIMEOUT).await?;

        site.fail(NO_FORWARDING, "w12", VIP).await?;
        let is_on_all = || lab.check_holders("10.200.0.1", None, &NODES);
        assert_stays("no peer is known to advertise it", Duration::from_secs(2), is_on_all).await?;

        let w11 = lab.node("w11")?;
        let router = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes([w11]);
        lab.start_speaker(SpeakerKind::Frr, "router", &router).await?;
        let bird = SpeakerConfig::from_file("ebgp/node-bird.conf")?.for_node(w11);
        lab.start_speaker(SpeakerKind::Bird, "w11", &bird).await?;
        site.stop_agent("w11").await?;
        let daemon = [("PURELB_ROUTING_DAEMON", "bird=/run/lab/bird-w11.ctl")];
        site.product
            .agents
            .insert("w11".to_owned(), lab.start_agent_with_env("w11", &daemon).await?);
        lab.wait_for_holders("10.200.0.1", None, &["m", "w11"], LONG_TIMEOUT)
            .await?;
        let findings = lab.run_plugin(["check"]).await?.stdout;
        ensure!(
            findings.contains("PLB224") && !findings.contains("PLB215"),
            "{findings}"
        );
        Ok(())
    })
}

#[test]
fn owner_with_lossy_cable_hands_over() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        site.fail(PACKET_LOSS, "w11", VIP).await
    })
}

/// Has w11 announce the address. The client sends nothing, so only an announcement corrects its cache.
async fn check_owner_refutes_claim(lab: &Lab) -> Result<()> {
    let mac = mac_address(lab, "w11", "eth0").await?;
    run_script(
        lab,
        "client",
        &format!("ip neighbour replace {VIP} lladdr {mac} nud stale dev eth0"),
    )
    .await?;

    // The node may have released the address already.
    let claim = format!("sysctl -qw net.ipv4.ip_nonlocal_bind=1; arping -U -c 1 -I eth0 {VIP}");
    run_script(lab, "w11", &claim).await?;
    wait_until("the client knows the owner", LONG_TIMEOUT, async || {
        let entry = run_script(lab, "client", &format!("ip neighbour show {VIP}")).await?;
        ensure!(entry.contains("lladdr") && !entry.contains(&mac), "{entry}");
        Ok(())
    })
    .await
}

#[test]
fn node_that_receives_nothing_takes_no_address() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        RECEIVES_NOTHING.set(&lab, "w11", true).await?;
        site.check_stays_elsewhere(OTHER_VIP, "w11", 4).await?;
        site.wait_until_served(VIP, ProbeMode::Http, SHORT_TIMEOUT).await?;

        assert_stays("the owner answers each claim", Duration::from_secs(6), async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            check_owner_refutes_claim(&lab).await
        })
        .await?;

        // Agents that have started since the fault may not know the node.
        for node in ["m", "w12"] {
            site.stop_agent(node).await?;
            site.start_agent(node).await?;
        }
        site.wait_until_served(VIP, ProbeMode::Http, LONG_TIMEOUT).await?;
        check_owner_refutes_claim(&lab).await?;

        RECEIVES_NOTHING.set(&lab, "w11", false).await?;
        site.wait_for_owner(VIP, "w11").await
    })
}

#[test]
fn owner_refutes_claim_of_node_that_never_answered() -> Result<()> {
    const NO_PROBES: Fault = Fault {
        name: "no-probes",
        problem: "",
        action: FaultAction::InSwitch(
            "iifname NODE udp dport 7935 drop; iifname NODE arp operation reply drop; \
             iifname NODE arp saddr ip 10.31.188.11 drop",
        ),
    };

    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;

        // The new agents learn of w11 by gossip alone, which must work without ARP.
        for (from, to) in [("m", "w11"), ("w12", "w11"), ("w11", "m"), ("w11", "w12")] {
            let (ip, mac) = (lab.node(to)?.ipv4, mac_address(&lab, to, "eth0").await?);
            run_script(&lab, from, &format!("ip neighbour replace {ip} lladdr {mac} dev eth0")).await?;
        }
        try_join_all(["m", "w12"].map(|node| site.stop_agent(node))).await?;
        NO_PROBES.set(&lab, "w11", true).await?;
        for node in ["m", "w12"] {
            site.start_agent(node).await?;
        }

        RECEIVES_NOTHING.set(&lab, "w11", true).await?;
        site.product.agents.get("w11").context("no agent")?.kill().await?;
        site.wait_until_served(VIP, ProbeMode::Http, LONG_TIMEOUT).await?;

        // The announcements of the takeover must not be the only replies.
        assert_stays("the owner answers each claim", Duration::from_secs(10), async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            check_owner_refutes_claim(&lab).await
        })
        .await
    })
}

async fn start_vlan_site(lab: &Lab, is_numbered: bool) -> Result<Site<'_>> {
    add_vlan(lab).await?;
    if is_numbered {
        change_node_addresses(lab, "add").await?;
    }
    let site = Site::start(lab).await?;
    lab.apply(&join_manifests(&[
        &preferring(lab, "w11", group_with_gateways())?,
        &vlan_services(),
    ]))
    .await?;
    site.wait_for_owner(CLUSTER_VIP, "w11").await?;
    Ok(site)
}

#[test]
fn unnumbered_vlan_follows_both_links() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = start_vlan_site(&lab, false).await?;
        site.fail_and_repair_owner(NO_VLAN, CLUSTER_VIP).await?;

        lab.unplug("w12").await?;
        site.check_stays_elsewhere(CLUSTER_VIP, "w12", 4).await?;
        lab.unplug("w11").await?;
        lab.wait_for_holders(CLUSTER_VIP, None, &["m"], SHORT_TIMEOUT).await
    })
}

#[test]
fn numbered_vlan_follows_its_link_with_udp() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = start_vlan_site(&lab, true).await?;
        site.wait_until_served(CLUSTER_VIP, ProbeMode::Udp, LONG_TIMEOUT)
            .await?;

        lab.unplug("w11-vlan").await?;
        let outage = site
            .wait_until_served(CLUSTER_VIP, ProbeMode::Udp, SHORT_TIMEOUT)
            .await?;
        println!("no carrier on w11: new UDP flows work after {outage:.1?}");

        // The carrier returns while the port still blocks.
        NO_VLAN.set(&lab, "w11", true).await?;
        lab.plug_in("w11-vlan").await?;
        site.check_stays_elsewhere(CLUSTER_VIP, "w11", 5).await?;
        NO_VLAN.set(&lab, "w11", false).await?;
        site.wait_for_owner(CLUSTER_VIP, "w11").await?;

        site.fail_and_repair_owner(NO_VLAN, CLUSTER_VIP).await
    })
}

#[test]
fn standby_keeps_address_until_rebooted_node_takes_part() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        lab.unplug("w11").await?;
        site.product.agents.get("w11").context("no agent")?.kill().await?;
        lab.kill_proxy("w11").await?;
        let reboot = format!("ip address flush to {VIP}; ip address flush to {VIP6}; nft flush ruleset");
        run_script(&lab, "w11", &reboot).await?;
        KubectlQuery::lbnode(&lab, "m", "{.status.members}")?
            .wait_for_value("2", LONG_TIMEOUT)
            .await?;

        // Like a Pod, the agent needs kube-proxy to reach the API server.
        let path = lab
            .node_kubeconfig("purelb", "lbnodeagent", &lab.node("w11")?.name)
            .await?;
        let config = std::fs::read_to_string(lab.host_path(&path))?;
        let by_cluster_ip = config.replace(
            r#"10.31.188.1:6443""#,
            r#"10.188.0.1:443","tls-server-name":"10.31.188.1""#,
        );
        ensure!(by_cluster_ip != config);
        let path = "/run/lab/pod.kubeconfig";
        std::fs::write(lab.host_path(path), by_cluster_ip)?;

        lab.plug_in("w11").await?;
        lab.start_agent_with_env("w11", &[("KUBECONFIG", path)]).await?;
        site.check_stays_elsewhere(VIP, "w11", 6).await?;
        site.wait_until_served(VIP, ProbeMode::Http, SHORT_TIMEOUT).await?;
        lab.start_proxy("w11")?;
        site.wait_for_owner(VIP, "w11").await
    })
}

#[test]
fn agents_that_restart_together_break_no_connection() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let mut site = Site::start(&lab).await?;
        let mut sessions = wait_until("m serves connections", LONG_TIMEOUT, async || {
            let sessions = open_sessions(&lab, "client", SocketAddr::new(VIP.parse()?, 80), 40, SHORT_TIMEOUT)?;
            ensure!(sessions.iter().any(|session| session.pod == "default/m"));
            Ok(sessions)
        })
        .await?;

        site.stop_agent("m").await?;
        site.stop_agent("w11").await?;
        site.start_agent("w11").await?;
        site.wait_for_owner(VIP, "w11").await?;
        check_sessions(&mut sessions).context("while the agent of m is away")?;
        site.start_agent("m").await?;
        site.wait_for_owner(OTHER_VIP, "m").await?;

        try_join_all(NODES.map(|node| site.stop_agent(node))).await?;
        for node in ["w11", "w12", "m"] {
            site.start_agent(node).await?;
            check_sessions(&mut sessions).context(node)?;
        }
        site.wait_for_owner(VIP, "w11").await?;
        check_sessions(&mut sessions)
    })
}
