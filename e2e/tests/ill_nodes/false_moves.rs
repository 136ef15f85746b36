//! An address stays on its owner despite failed connections, broken Services, full cables and faults of all nodes.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, NODES, ProbeMode, ROOT, ServiceManifest, TrafficProbe, join_manifests};
use futures::future::try_join_all;
use serde_json::json;

use super::site::{NO_FORWARDING, NO_ROUTE, NO_ROUTER, Site, VIP, preferring};
use crate::fixtures::{LONG_TIMEOUT, SHORT_TIMEOUT, wait_for_ready_agent};
use crate::vlan::site::run_script;

/// Longer than any check needs to demote a node. The slowest, that of packet loss, needs 10 s.
const QUIET_SECONDS: u64 = 12;

#[test]
fn dropped_clients_and_shared_faults_move_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        let _clients = TrafficProbe::start(
            &lab,
            "client",
            ProbeMode::Http,
            VIP.parse()?,
            80,
            Duration::from_millis(20),
        )?;
        let policy =
            "table ip netpol { chain forward { type filter hook forward priority 0; ip daddr 10.244.0.0/16 drop; }; }";
        lab.exec("w11", ["nft", policy]).await?;
        site.check_owner_keeps_address("a network policy", QUIET_SECONDS)
            .await?;
        ensure!(site.problem("w11")?.read().await?.is_empty());

        lab.unplug("router").await?;
        site.check_owner_keeps_address("the router is down", QUIET_SECONDS)
            .await?;
        site.problem("m")?
            .wait_for_text(NO_ROUTER.problem, LONG_TIMEOUT)
            .await?;
        lab.plug_in("router").await?;
        site.check_owner_keeps_address("the router is back", QUIET_SECONDS)
            .await
    })
}

#[test]
fn connections_without_answers_move_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        let [restricted, broken] = ["10.31.200.5", "10.31.200.6"];
        let ports = json!([
        {"name": "wrong", "port": 81},
        {"name": "hanging", "port": 82},
        {"name": "one-way", "port": 82, "protocol": "UDP"},
        ]);
        lab.apply(&join_manifests(&[
            &ServiceManifest::web("restricted")
                .addresses(restricted)
                .field("loadBalancerSourceRanges", json!(["192.0.2.0/24"])),
            &ServiceManifest::web("broken").addresses(broken).ports(ports),
        ]))
        .await?;
        for vip in [restricted, broken] {
            lab.wait_for_holders(vip, None, &["w11"], LONG_TIMEOUT).await?;
        }

        let drop_input = |condition: &str| {
            format!("table ip deaf {{ chain input {{ type filter hook input priority 0; {condition} drop; }}; }}")
        };
        for node in NODES {
            lab.exec(&format!("{node}-pod2"), ["nft", &drop_input("th dport 82")])
                .await?;
        }
        // Its connections stay half open, like those of a SYN flood.
        lab.exec("outside", ["nft", &drop_input("tcp sport 80")]).await?;

        let mut clients = Vec::new();
        for (ns, mode, vip, port) in [
            ("outside", ProbeMode::Http, VIP, 80),
            ("client", ProbeMode::Http, VIP, 22),
            ("client", ProbeMode::Http, restricted, 80),
            ("client", ProbeMode::Http, broken, 81),
            ("client", ProbeMode::Http, broken, 82),
            ("client", ProbeMode::Udp, broken, 82),
        ] {
            clients.push(TrafficProbe::start(
                &lab,
                ns,
                mode,
                vip.parse()?,
                port,
                Duration::from_millis(10),
            )?);
        }
        site.check_owner_keeps_address("no connection works", QUIET_SECONDS)
            .await?;
        ensure!(clients.iter().all(|client| client.report().lost > 50));
        for node in NODES {
            ensure!(site.problem(node)?.read().await?.is_empty(), "{node}");
        }
        Ok(())
    })
}

#[test]
fn faults_of_all_hosts_move_nothing() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        run_script(&lab, "router", "sysctl -qw net.ipv4.conf.eth0.arp_ignore=8").await?;
        site.check_owner_keeps_address("the router ignores ARP", QUIET_SECONDS)
            .await?;

        try_join_all(NODES.map(|node| NO_ROUTE.set(&lab, node, true))).await?;
        site.check_owner_keeps_address("the subnet has no router", QUIET_SECONDS)
            .await?;

        try_join_all(NODES.map(|node| lab.kill_proxy(node))).await?;
        run_script(
            &lab,
            ROOT,
            "for ns in w11 w12 m; do ip netns exec $ns nft flush ruleset; done",
        )
        .await?;
        site.check_owner_keeps_address("no node has rules", QUIET_SECONDS).await
    })
}

#[test]
fn ill_owner_only_reports_if_ranking_is_off() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        // One agent is enough, as while the setting is rolled out.
        site.stop_agent("w12").await?;
        lab.start_agent_with_env("w12", &[("PURELB_RANK_BY_HEALTH", "false")])
            .await?;
        wait_for_ready_agent(&lab, "w12").await?;

        NO_FORWARDING.set(&lab, "w11", true).await?;
        site.problem("w11")?
            .wait_for_text(NO_FORWARDING.problem, LONG_TIMEOUT)
            .await?;
        site.check_owner_keeps_address("the ranking is off", QUIET_SECONDS)
            .await?;
        lab.wait_for_holders(VIP, None, &["w11"], SHORT_TIMEOUT).await
    })
}

/// Runs 60 downloads at a time, and fails if one breaks.
async fn fill_cable(site: &Site<'_>) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(5);
    let download = move || -> Result<()> {
        while Instant::now() < end {
            let mut stream = TcpStream::connect((VIP, 80))?;
            stream.set_read_timeout(Some(LONG_TIMEOUT))?;
            stream.write_all(b"GET /megabytes/1 HTTP/1.0\r\n\r\n")?;
            ensure!(std::io::copy(&mut stream, &mut std::io::sink())? >= 1 << 20);
        }
        Ok(())
    };
    let clients = site
        .lab
        .in_netns("client", || [(); 60].map(|()| std::thread::spawn(download)))?;
    site.check_owner_keeps_address("the cable is full", QUIET_SECONDS)
        .await?;
    for client in clients {
        client.join().ok().context("a client panicked")??;
    }

    Ok(())
}

/// The queue holds 0.4 s of datagrams for the peers, which show that the owner lives.
#[test]
fn sudden_queue_causes_no_alarm() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        let alarms = || {
            site.product
                .agents
                .values()
                .map(|agent| agent.log().matches("neither agent nor kernel").count())
                .sum::<usize>()
        };
        run_script(
            &lab,
            "w11",
            "tc qdisc add dev eth0 root tbf rate 10mbit burst 4k limit 1m",
        )
        .await?;
        let before = alarms();

        let socket = lab.in_netns("w11", || std::net::UdpSocket::bind("0.0.0.0:0"))??;
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::SndBufForce, &(4 << 20))?;
        for peer in ["10.31.188.1:9", "10.31.188.12:9"].iter().cycle().take(360) {
            socket.send_to(&[0; 1350], peer)?;
        }
        site.check_owner_keeps_address("the queue is full", 3).await?;
        ensure!(alarms() == before, "a node has considered the owner dead");
        Ok(())
    })
}

/// A queue without packets for the peers looks like a cut, so the standby may add the address once, for a moment.
#[test]
fn full_cable_breaks_no_connection() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = Site::start(&lab).await?;
        let plain = crate::fixtures::dual_stack_group().field("directServerReturn", false);
        lab.apply(&preferring(&lab, "w11", plain)?).await?;
        run_script(
            &lab,
            "w11",
            "tc qdisc add dev eth0 root tbf rate 100mbit burst 64k latency 120ms",
        )
        .await?;
        site.wait_until_served(VIP, ProbeMode::Http, SHORT_TIMEOUT).await?;

        fill_cable(&site).await?;
        // Long enough for the statistics of the heartbeats to forget the queue.
        tokio::time::sleep(Duration::from_secs(20)).await;
        fill_cable(&site).await?;

        for node in ["m", "w12"] {
            let log = site.product.agents.get(node).context("no agent")?.log();
            let is_alarm = |line: &&str| line.contains("neither agent nor kernel") && line.ends_with("=10.31.188.11");
            let alarms = log.lines().filter(is_alarm).count();
            println!("full cable on w11: {node} had {alarms} false alarms");
            ensure!(alarms <= 1, "false alarms recur");
        }
        Ok(())
    })
}
