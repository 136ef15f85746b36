//! The flow table holds open connections only, and a full one is reported.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, wait_until};
use serde_json::{Value, json};
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::balance::BalancedSite;
use super::networks::{LAN_PREFIXES, PODS};
use super::site::tcp_and_udp_ports;
use crate::fixtures::{Clients, LONG_TIMEOUT, Load, pod_namespace};

/// A closed connection is forgotten within this time.
const FORGET_TIME: Duration = Duration::from_secs(10);
/// The entries of all sets at 1,000 short connections a second.
const MAX_ENTRIES: usize = 15_000;

/// The entries of all sets and maps in the IPv4 table of w11.
pub(super) async fn count_entries(lab: &Lab) -> Result<usize> {
    let table = lab.exec("w11", ["nft", "--json", "list table ip purelb-flows"]).await?;
    let table: Value = serde_json::from_str(&table)?;
    let objects = table.get("nftables").and_then(Value::as_array).context("no table")?;
    let elements = |object: &Value| Some(object.get("set").or(object.get("map"))?.get("elem")?.as_array()?.len());
    Ok(objects.iter().filter_map(elements).sum())
}

#[test]
fn short_connections_keep_the_table_small() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = BalancedSite::start(&lab).await?;
        let idle = count_entries(&lab).await?;

        let load = Load::new(Clients::Crowd, site.cluster, 1_000);
        let shares = load.run(&lab, Duration::from_secs(25)).await?;
        let busy = count_entries(&lab).await?;
        sleep(FORGET_TIME).await;
        let afterwards = count_entries(&lab).await?;

        println!("{idle} entries before, {busy} under load, {afterwards} afterwards: {shares:?}");
        ensure!(busy < MAX_ENTRIES && afterwards < idle + 500);
        shares.check_even(PODS.len(), 0.15)
    })
}

/// The clients close their side, and the server responds when w11 has forgotten them and the slots have changed.
#[test]
fn half_closed_download_survives_a_pod_change() -> Result<()> {
    static DOWNLOAD: [u8; 50_000] = [b'x'; 50_000];

    Lab::run(LabOptions::default(), async |lab| {
        let site = BalancedSite::start(&lab).await?.site;
        let pod = pod_namespace(&lab, "w12").await?;
        let listener = lab.in_netns(&pod, || TcpListener::bind("0.0.0.0:8080"))??;
        let ports = json!([{"name": "web", "port": 80}, {"name": "download", "port": 8080}]);
        let spec = json!({"externalTrafficPolicy": "Local", "selector": {"name": "w12"}, "ports": ports});
        let web = site.create_service("download", "10.31.200.22", spec).await?;
        site.wait_for_pods(web, &["w12"]).await?;

        let mut connections = Vec::new();
        for _ in 0..20 {
            let client = lab.in_netns("client", || {
                TcpStream::connect_timeout(&(web.ip(), 8080).into(), LONG_TIMEOUT)
            })??;
            client.shutdown(Shutdown::Write)?;
            client.set_read_timeout(Some(LONG_TIMEOUT))?;
            connections.push((client, listener.accept()?.0));
        }

        let all_pods = r#"{"spec": {"selector": {"name": null, "app": "web"}}}"#;
        lab.kubectl(["patch", "service", "download", "-p", all_pods]).await?;
        site.wait_for_pods(web, &PODS).await?;
        sleep(FORGET_TIME).await;

        // The second part needs the client's acknowledgements of the first.
        block_in_place(|| {
            for (mut client, mut server) in connections {
                for _ in 0..2 {
                    server.write_all(&DOWNLOAD)?;
                    client.read_exact(&mut vec![0; DOWNLOAD.len()])?;
                }
            }
            Ok(())
        })
    })
}

/// Begins a UDP session from each port of some addresses of the crowd.
fn open_many_sessions(server: SocketAddr) -> Result<()> {
    for host in 1..=3 {
        for port in 10_000..=u16::MAX {
            UdpSocket::bind(SocketAddr::from(([172, 30, 0, host], port)))?.send_to(b"x", server)?;
        }
    }
    Ok(())
}

#[test]
fn full_table_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let site = BalancedSite::start(&lab).await?.site;
        site.apply_group(LAN_PREFIXES, Some(true)).await?;
        let spec = json!({"selector": {"name": "w12"}, "ports": tcp_and_udp_ports()});
        let server = site.create_service("udp", "10.31.200.22", spec).await?;
        site.wait_for_pods(server, &["w12"]).await?;

        // Only the owner's table is under test.
        let sink =
            "table netdev sink { chain in { type filter hook ingress device eth0 priority 0; udp dport 80 drop; }; }";
        lab.exec("w12", ["nft", sink]).await?;
        let gauge_is = async |value: u8| {
            let metrics = lab.agent_metrics("w11").await?;
            ensure!(metrics.contains(&format!("\npurelb_lbnodeagent_flow_table_full {value}\n")));
            Ok(())
        };
        gauge_is(0).await?;

        block_in_place(|| lab.in_netns("outside", || open_many_sessions(server)))??;
        wait_until("the metric shows it", LONG_TIMEOUT, || gauge_is(1)).await?;
        site.wait_for_state("FlowTableFull").await?;
        let findings = lab.run_plugin(["check"]).await?.stdout;
        ensure!(findings.contains("the flow table is full"), "{findings}");
        site.open_burst(server).map(drop)
    })
}
