//! Other programs of the node that set or read the marks of packets.

use std::net::UdpSocket;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, ProductVersion, wait_until};
use nix::sys::socket::{setsockopt, sockopt};

use super::site::{
    CLIENTS, CLUSTER_VIP, IPV6_VIP, OWNER, VIPS, change_node_addresses, check_sessions, connect, group_with_gateways,
    on_owner, read_counters, run_on_nodes, run_script, start_site, wait_for_answers,
    wait_for_answers_with_each_rp_filter, wait_for_dsr,
};
use crate::fixtures::{WAIT_TIMEOUT, wait_for_ready_agent};

/// Cilium's encryption (two marks), Netbird (two), OVN (three), host ports, Talos, `wg-quick`, and all bits.
const FOREIGN_MARKS: [u32; 11] = [
    0x1e00,
    0x3e00,
    0x1_bd00,
    0x1_bd20,
    0x1001,
    0x1020,
    0x1080,
    0x2000,
    0x20,
    0xca6c,
    u32::MAX,
];

async fn check_mark_passes(lab: &Lab, mark: u32) -> Result<()> {
    // Some of these programs copy their mark to the connection.
    let table = format!(
        "table inet kept; delete table inet kept; table inet kept {{ \
         chain save {{ type filter hook output priority -150; udp dport 51871 ct mark set meta mark; }}; \
         chain count {{ type filter hook postrouting priority 0; udp dport 51871 oif eth0 meta mark {mark} counter; }}; }}"
    );
    lab.exec(OWNER, ["nft", &table]).await?;

    let peer = lab.node("w12")?;
    lab.in_netns(OWNER, || -> Result<()> {
        let socket = UdpSocket::bind("[::]:0")?;
        setsockopt(&socket, sockopt::Mark, &mark)?;
        socket.send_to(b"x", (peer.ipv4, 51871))?;
        socket.send_to(b"x", (peer.ipv6, 51871))?;
        Ok(())
    })??;

    let counts = read_counters(lab, OWNER, "inet kept").await?;
    ensure!(
        counts == [2],
        "{counts:?} of 2 packets kept the mark {mark:#x} and their route"
    );
    Ok(())
}

#[test]
fn foreign_marks_keep_their_bits_and_routes() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab, &on_owner(&lab, group_with_gateways())?).await?;
        wait_for_answers(&lab, &["outside"], &VIPS).await?;
        for mark in FOREIGN_MARKS {
            check_mark_passes(&lab, mark).await?;
        }

        // Talos marks the packets for Pods of other nodes, and has routes to them only for this mark.
        let kubespan = "ip route replace blackhole 10.244.12.0/24; ip route add default via 10.31.188.12 table 180; \
            ip rule add priority 32500 fwmark 0x40/0x60 table 180; nft 'table ip kubespan { chain prerouting { \
            type filter hook prerouting priority 0; \
            meta mark & 0x60 != 0x20 ip daddr 10.244.12.0/24 meta mark set meta mark & 0xffffff9f | 0x40; }; }'";
        run_script(&lab, OWNER, kubespan).await?;

        // Host ports masquerade packets with 0x2000, so no bit of the agent may be left by then. The kernel's MLD
        // reports seem to have a mark, such as 0xd4, because it stores a buffer size in the same field.
        let leftovers = "table inet left { chain postrouting { type filter hook postrouting priority 0; \
            icmpv6 type mld2-listener-report accept; meta mark & 0x309f != 0 counter; }; }";
        lab.exec(OWNER, ["nft", leftovers]).await?;
        wait_until("a Pod of w12 answers", WAIT_TIMEOUT, async || {
            let (sessions, peer) = (connect(&lab, "outside", CLUSTER_VIP)?, lab.node("w12")?);
            ensure!(sessions.iter().any(|session| session.node == peer.name));
            Ok(())
        })
        .await?;
        wait_for_answers(&lab, &["outside"], &VIPS).await?;
        ensure!(read_counters(&lab, OWNER, "inet left").await? == [0]);
        Ok(())
    })
}

#[test]
fn connections_outlive_a_change_of_the_marks() -> Result<()> {
    let released = ProductVersion::last_release()?;
    Lab::run(LabOptions::default(), async |lab| {
        let mut product = start_site(&lab, &on_owner(&lab, group_with_gateways())?).await?;
        wait_for_answers(&lab, &["outside"], &VIPS).await?;
        let mut agent = product.agents.remove(OWNER).context("no agent")?;
        let mut sessions = connect(&lab, "outside", CLUSTER_VIP)?;

        let mut check_connections = || -> Result<()> {
            check_sessions(&mut sessions)?;
            sessions.extend(connect(&lab, "outside", CLUSTER_VIP)?);
            sessions.extend(connect(&lab, "outside", IPV6_VIP)?);
            Ok(())
        };

        // 0x309f is the default mask.
        for (mask, other) in [("0x107f", "0x309f"), ("0x309f", "0x107f")] {
            agent.stop().await?;
            let environment = [("PURELB_REPLY_MARK_MASK", other)];
            agent = lab.start_agent_version_with_env(&released, OWNER, &environment).await?;
            wait_for_ready_agent(&lab, OWNER).await?;
            check_connections().context("after a rollback")?;

            agent.stop().await?;
            agent = lab
                .start_agent_with_env(OWNER, &[("PURELB_REPLY_MARK_MASK", mask)])
                .await?;
            wait_for_ready_agent(&lab, OWNER).await?;
            wait_until(
                &format!("the rules have only the mask {mask}"),
                WAIT_TIMEOUT,
                async || {
                    let rules = run_script(&lab, OWNER, "ip rule; ip -6 rule").await?;
                    ensure!(rules.contains(mask) && !rules.contains(other), "{rules}");
                    Ok(())
                },
            )
            .await?;
            check_connections().with_context(|| format!("with the mask {mask}"))?;
        }
        Ok(())
    })
}

/// The strict checks of firewalld (10, and -290 in older versions) and of Nix's firewall (-140, and `mangle`).
#[test]
fn firewalls_find_the_sources_of_requests_and_answers() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        start_site(&lab, &group_with_gateways()).await?;
        let checks = "for tables in iptables ip6tables; do \
            $tables -t mangle -A PREROUTING -m rpfilter --validmark --invert -j DROP; done; \
            for priority in -290 -140 10; do nft \"table inet sources { chain at$priority { \
            type filter hook prerouting priority $priority; fib saddr . mark . iif oif missing drop; }; }\"; done";
        run_on_nodes(&lab, checks).await?;
        wait_for_answers_with_each_rp_filter(&lab, &CLIENTS, &VIPS).await?;

        change_node_addresses(&lab, "add").await?;
        wait_for_dsr(&lab).await?;
        wait_for_answers_with_each_rp_filter(&lab, &CLIENTS, &VIPS).await
    })
}
