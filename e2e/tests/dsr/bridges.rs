//! Nodes that have their IPs on a Linux bridge with `br_netfilter`, as hosts of virtual machines do.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{HttpSession, Lab, LabOptions, ProxyMode, ROOT};
use serde_json::json;

use super::networks::{LAN_PREFIXES, PODS, ServicesByPolicy, filter_script};
use super::site::{DsrFixture, answering_pods, check_alive};
use crate::fixtures::{options_with_proxy, wait_for_ready_agent};

/// Moves a node's IPs and routes to the new bridge `br0`, which passes its frames through netfilter as on kubeadm's
/// nodes. The bridge tells its neighbours when its MAC address changes.
pub(super) async fn move_ips_to_bridge(lab: &Lab, node: &str) -> Result<()> {
    let node = lab.node(node)?;
    let script = format!(
        "sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
        routes=$( (ip -4 route; ip -6 route) | awk '$2 == \"via\" {{print \"route replace\", $1, \"via\", $3}}')
        ip link add br0 address {mac} up type bridge mcast_snooping 0
        sysctl -qw net.ipv4.conf.br0.arp_notify=1 net.ipv6.conf.br0.ndisc_notify=1
        ip address flush dev eth0
        ip link set dev eth0 master br0
        ip address add {ipv4}/16 dev br0
        ip address add {ipv6}/64 dev br0 nodad
        echo \"$routes\" | ip -batch -",
        mac = node.mac(),
        ipv4 = node.ipv4,
        ipv6 = node.ipv6,
    );
    lab.exec(&node.ns, ["sh", "-ec", &script]).await.map(drop)
}

async fn prepare_bridged_site(lab: &Lab) -> Result<DsrFixture<'_>> {
    lab.install().await?;
    for node in lab.nodes() {
        move_ips_to_bridge(lab, &node.ns).await?;
    }
    Ok(DsrFixture {
        lab,
        client_ns: "client",
    })
}

async fn open_to_all_pods(site: &DsrFixture<'_>, services: &ServicesByPolicy) -> Result<Vec<HttpSession>> {
    let mut sessions = Vec::new();
    for server in services.cluster {
        sessions.extend(site.wait_for_pods(server, &PODS).await?);
    }
    Ok(sessions)
}

#[test]
fn new_mac_address_keeps_connections() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = prepare_bridged_site(&lab).await?;
        let product = lab.start_product().await?;
        let services = ServicesByPolicy::start(&site, LAN_PREFIXES).await?;
        let set_mac = async |number: u8| {
            let command = format!("ip link set br0 address 02:00:00:00:77:{number:02x}");
            lab.exec("w12", command.split(' ')).await
        };

        let mut sessions = open_to_all_pods(&site, &services).await?;
        for (setting, number) in [(None, 1), (Some(true), 2)] {
            site.apply_group(LAN_PREFIXES, setting).await?;
            set_mac(number).await?;
            check_alive(&mut sessions, &format!("a new address, with DSR set to {setting:?}"))?;
            sessions.extend(open_to_all_pods(&site, &services).await?);
        }

        product.agent("w12")?.stop().await?;
        set_mac(3).await?;
        check_alive(&mut sessions, "a new address, without an agent")?;

        lab.start_agent("w12").await?;
        wait_for_ready_agent(&lab, "w12").await?;
        open_to_all_pods(&site, &services).await?;
        check_alive(&mut sessions, "the agent is back")
    })
}

/// The switch floods the frames for w12, and the client retransmits its request for five seconds.
#[test]
fn dead_node_causes_no_storm() -> Result<()> {
    const MAX_FRAMES: u64 = 100;
    let options = LabOptions {
        nodes: 4,
        ..LabOptions::default()
    };
    Lab::run(options, async |lab| {
        let site = prepare_bridged_site(&lab).await?;
        let product = lab.start_product().await?;
        let services = ServicesByPolicy::start(&site, LAN_PREFIXES).await?;
        let sessions = open_to_all_pods(&site, &services).await?;
        let is_on_w12 = |session: &HttpSession| session.pod.ends_with("w12");
        let (mut lost, mut others): (Vec<_>, Vec<_>) = sessions.into_iter().partition(is_on_w12);

        lab.unplug("w12").await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        // The quota ends a storm.
        let rules = "ip saddr 10.31.188.200 iifname != client counter quota over 1 mbytes drop;";
        let count_frames = filter_script("bridge", "prerouting priority 0", rules);

        for (session, restarts_agent) in lost.iter_mut().zip([false, true]) {
            if restarts_agent {
                product.agent("w13")?.kill().await?;
                lab.start_agent("w13").await?;
            }
            lab.exec(ROOT, ["sh", "-c", &count_frames]).await?;
            ensure!(tokio::task::block_in_place(|| session.round_trip()).is_err());

            let table = lab.exec(ROOT, ["nft", "list table bridge test"]).await?;
            let mut words = table.split_whitespace().skip_while(|word| *word != "packets");
            let frames: u64 = words.nth(1).context("no counter")?.parse()?;
            println!("{frames} frames");
            ensure!((1..=MAX_FRAMES).contains(&frames), "{frames} frames");
        }
        check_alive(&mut others, "w12 is dead")
    })
}

/// The guest is behind the bridge of w12, and w11 owns the VIPs.
fn check_guest_behind_firewall(proxy: ProxyMode) -> Result<()> {
    Lab::run(options_with_proxy(proxy), async |lab| {
        lab.install().await?;
        move_ips_to_bridge(&lab, "w12").await?;
        let script = "ip netns add guest
            ip -n w12 link add tap0 up master br0 type veth peer name eth0 netns guest
            ip -n guest link set eth0 up
            ip -n guest address add 10.31.188.210/16 dev eth0
            ip -n guest address add fd00:10:31::188:210/64 dev eth0 nodad";
        lab.exec(ROOT, ["sh", "-ec", script]).await?;
        lab.start_product().await?;
        let site = DsrFixture {
            lab: &lab,
            client_ns: "guest",
        };
        let services = ServicesByPolicy::start(&site, LAN_PREFIXES).await?;

        // The host's kube-proxy would drop these Services' flows if they were tracked.
        let on_owner = json!({"externalTrafficPolicy": "Local", "selector": {"name": "w11"}});
        let restricted = json!({"loadBalancerSourceRanges": ["10.31.188.210/32"], "selector": {"name": "w11"}});
        for (name, ip, fields) in [
            ("on-owner", "10.31.200.23", on_owner),
            ("restricted", "10.31.200.24", restricted),
        ] {
            let server = site.create_service(name, ip, fields).await?;
            site.wait_for_pods(server, &["w11"]).await?;
            site.open_burst(server)?;
        }

        let only_replies = "ct state established,related accept; meta l4proto icmpv6 accept; \
            ip daddr 10.31.188.210 drop; ip6 daddr fd00:10:31::188:210 drop;";
        let script = filter_script("inet", "forward priority 10", only_replies);
        lab.exec("w12", ["sh", "-c", &script]).await?;
        let mut sessions = open_to_all_pods(&site, &services).await?;
        for setting in [None, Some(false)] {
            site.apply_group(LAN_PREFIXES, setting).await?;
            for server in services.cluster {
                site.open_burst(server)?;
                answering_pods(&site.open_udp_sockets(server)?)?;
            }
            check_alive(&mut sessions, &format!("DSR is set to {setting:?}"))?;
        }
        Ok(())
    })
}

#[test]
fn guest_behind_firewall_reaches_vips_with_iptables() -> Result<()> {
    check_guest_behind_firewall(ProxyMode::Iptables)
}

#[test]
fn guest_behind_firewall_reaches_vips_with_nftables() -> Result<()> {
    check_guest_behind_firewall(ProxyMode::Nftables)
}
