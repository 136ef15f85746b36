//! The traffic counters match real clients. `vlan`, `vm` and `cni` check them on their own platforms.

mod dashboard;
mod drills;
mod reports;

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations;
use e2e::{GroupManifest, Lab, NODES, ProductProcesses, ProxyMode, ServiceManifest, join_manifests};
use futures::future::try_join_all;
use serde_json::json;

use crate::dsr::site::DsrFixture;
use crate::fixtures::{
    LONG_TIMEOUT, TrafficCounters, get_ok, http_url, options_with_proxy, pod_namespace, routed_dual_stack_group,
    wait_for_http, wait_for_ready_agent,
};

const WEB_VIP: &str = "10.31.200.21";
const SHARED_VIPS: [&str; 2] = ["10.31.200.22", "fd00:10:31::200:22"];
const DOWNLOAD_MEGABYTES: u32 = 16;
const UDP_FLOWS: u16 = 25;

/// Starts a Pod on each node, and the Service `web`, which w11 spreads over them with DSR.
async fn start_site(lab: &Lab) -> Result<(DsrFixture<'_>, ProductProcesses)> {
    lab.install().await?;
    let product = lab.start_product().await?;
    let site = DsrFixture {
        lab,
        client_ns: "client",
    };
    site.apply_group(["10.31.200.", "fd00:10:31::200:"], None).await?;
    try_join_all(NODES.map(|node| site.start_pod(node, "web", node))).await?;

    let web = site
        .create_service("web", WEB_VIP, json!({"externalTrafficPolicy": "Local"}))
        .await?;
    site.wait_for_state("On").await?;
    site.wait_for_pods(web, &NODES).await?;
    Ok((site, product))
}

#[test]
fn counts_match_clients_with_nftables() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::Nftables), async |lab| {
        check_counts(&lab).await
    })
}

#[test]
fn counts_match_clients_with_iptables() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::Iptables), async |lab| {
        check_counts(&lab).await
    })
}

async fn check_counts(lab: &Lab) -> Result<()> {
    start_site(lab).await?;
    let plain = GroupManifest::local("plain", "10.31.201.0/24", "10.31.0.0/16").field("directServerReturn", false);
    lab.apply(&join_manifests(&[&plain, &routed_dual_stack_group()]))
        .await?;
    let ecmp = "ip route add 10.200.0.0/24 nexthop via 10.31.188.11 nexthop via 10.31.188.12
        ip route add fd00:200::/64 nexthop via fd00:10:31::188:11 nexthop via fd00:10:31::188:12";
    lab.exec("router", ["sh", "-ec", ecmp]).await?;

    let counters = TrafficCounters::of_all_nodes(lab);
    let kinds = [
        ("cluster", "default", "10.31.200.23"),
        ("cluster6", "default", "fd00:10:31::200:23"),
        ("plain", "plain", "10.31.201.1"),
        ("routed", "routed", "10.200.0.1"),
        ("routed6", "routed", "fd00:200::1"),
    ];
    let check_kinds = kinds.map(async |(name, group, vip)| {
        lab.apply(&ServiceManifest::web(name).group(group).addresses(vip).family_of(vip))
            .await?;
        wait_for_http(lab, "outside", vip, LONG_TIMEOUT).await?;
        counters.check_connections(name, "outside", vip).await?;
        check_download(&counters, name, vip).await
    });
    tokio::try_join!(
        try_join_all(check_kinds),
        check_shared_vips(&counters),
        check_serving_nodes(&counters)
    )?;
    Ok(())
}

async fn check_download(counters: &TrafficCounters<'_>, service: &str, vip: &str) -> Result<()> {
    let before = counters.total(service, "sent_bytes").await?;
    let url = format!("{}megabytes/{DOWNLOAD_MEGABYTES}", http_url(vip));
    counters
        .lab
        .exec("outside", ["curl", "-sSfo", "/dev/null", &url])
        .await?;
    TrafficCounters::wait_for_reading().await;

    let ratio = f64::from(counters.total(service, "sent_bytes").await? - before) / f64::from(DOWNLOAD_MEGABYTES << 20);
    println!("{service}: counted {ratio:.3} times the download");
    ensure!((1.0..1.1).contains(&ratio), "{service}: {ratio}");
    Ok(())
}

/// Two Services share their VIPs and their port number.
async fn check_shared_vips(counters: &TrafficCounters<'_>) -> Result<()> {
    let lab = counters.lab;
    for (name, protocol) in [("udp", "UDP"), ("tcp", "TCP")] {
        let service = ServiceManifest::web(name)
            .dual_stack()
            .addresses(&SHARED_VIPS.join(","))
            .annotation(annotations::ALLOW_SHARED_IP, "key")
            .ports(json!([{"port": 80, "protocol": protocol}]));
        lab.apply(&service).await?;
    }
    try_join_all(SHARED_VIPS.map(|vip| wait_for_http(lab, "client", vip, LONG_TIMEOUT))).await?;
    counters.check_connections("tcp", "client", SHARED_VIPS[0]).await?;

    let exchange_datagrams = || -> Result<()> {
        for port in 20_000..20_000 + UDP_FLOWS {
            let socket = UdpSocket::bind(("::", port))?;
            socket.set_read_timeout(Some(Duration::from_secs(5)))?;
            for vip in SHARED_VIPS.repeat(3) {
                socket.send_to(b"x", (vip, 80))?;
                e2e::retry_interrupted(|| socket.recv(&mut [0; 512]))?;
            }
        }
        Ok(())
    };
    tokio::task::block_in_place(|| lab.in_netns("client", exchange_datagrams))??;
    TrafficCounters::wait_for_reading().await;

    let flows = counters.total("udp", "connection_attempts").await?;
    ensure!(flows == u32::from(2 * UDP_FLOWS), "{flows} UDP flows");
    ensure!(counters.total("udp", "sent_bytes").await? > counters.total("udp", "received_bytes").await?);
    Ok(())
}

/// Each node counts the connections of its own Pod. A client Pod counts on its node, and a node's own process nowhere.
async fn check_serving_nodes(counters: &TrafficCounters<'_>) -> Result<()> {
    let lab = counters.lab;
    TrafficCounters::wait_for_reading().await;
    let before = counters.by_node("web", "connections_answered").await?;
    let shares = counters.check_connections("web", "client", WEB_VIP).await?;
    let mut expected = counters.by_node("web", "connections_answered").await?;
    for ((pod, before), after) in NODES.into_iter().zip(before).zip(&expected) {
        let served = shares.answered.get(pod).copied().unwrap_or_default();
        ensure!(
            served > 0 && served.abs_diff(after - before) <= 1,
            "{pod} counted {}: {shares:?}",
            after - before
        );
    }

    let client_pod = pod_namespace(lab, "m").await?;
    // Without its own endpoint, the Pod needs no hairpin.
    lab.kubectl(["label", "pod", "m", "app-"]).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    for ns in [client_pod.as_str(), "w11", "w12"] {
        lab.curl(ns, &http_url(WEB_VIP)).await?;
    }
    TrafficCounters::wait_for_reading().await;
    if let Some(on_m) = expected.first_mut() {
        *on_m += 1;
    }
    let counted = counters.by_node("web", "connections_answered").await?;
    ensure!(counted == expected, "{counted:?} instead of {expected:?}");
    Ok(())
}

#[test]
fn restart_counts_from_zero_and_opt_out_removes_the_table() -> Result<()> {
    Lab::run(options_with_proxy(ProxyMode::Nftables), async |lab| {
        let (site, product) = start_site(&lab).await?;
        let counters = TrafficCounters {
            lab: &lab,
            agents: vec![lab.node("w11")?.ipv4],
        };
        let has_table = async || {
            anyhow::Ok(
                lab.exec("w11", ["nft", "list", "tables"])
                    .await?
                    .contains("purelb-traffic"),
            )
        };
        TrafficCounters::wait_for_reading().await;

        product.agent("w11")?.kill().await?;
        site.open_burst(format!("{WEB_VIP}:80").parse()?)?;
        ensure!(has_table().await?);
        let agent = lab.start_agent("w11").await?;
        wait_for_ready_agent(&lab, "w11").await?;
        TrafficCounters::wait_for_reading().await;
        ensure!(counters.total("web", "connection_attempts").await? == 0);
        TrafficCounters::of_all_nodes(&lab)
            .check_connections("web", "client", WEB_VIP)
            .await?;

        agent.kill().await?;
        lab.start_agent_with_env("w11", &[("PURELB_COUNT_TRAFFIC", "false")])
            .await?;
        counters.wait_for_unavailable("turned off").await?;
        wait_for_ready_agent(&lab, "w11").await?;
        ensure!(!has_table().await?);
        get_ok(&lab, "client", &http_url(WEB_VIP)).await.map(drop)
    })
}
