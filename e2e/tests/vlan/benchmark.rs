//! The cost of return routing for each packet.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::{DeploymentManifest, GroupManifest, Lab, ServiceManifest, join_manifests, wait_until};
use serde_json::json;

use super::site::{CLUSTER_VIP, add_vlan, change_node_addresses, run_script, wait_for_answers};
use crate::fixtures::{LONG_TIMEOUT, options_with_nodes};

const ROUNDS: usize = 201;
const BATCHES: usize = 30;
const DATAGRAMS_PER_BATCH: u32 = 100;
const MAX_RATIO: f64 = 1.05;

/// A range of one address.
struct MeasuredRange {
    vip: &'static str,
    subnet: &'static str,
    interface: Option<&'static str>,
    gateway: &'static str,
}

/// Microseconds for a datagram from a client behind the router to a Pod, and for its echo.
fn measure_round_trip(vip: &str) -> Result<f64> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect((vip, 80))?;
    socket.set_read_timeout(Some(Duration::from_secs(3)))?;

    let mut fastest = f64::MAX;
    for _ in 0..BATCHES {
        let started = Instant::now();
        for _ in 0..DATAGRAMS_PER_BATCH {
            socket.send(&[b'x'; 64])?;
        }
        for _ in 0..DATAGRAMS_PER_BATCH {
            socket.recv(&mut [0; 256])?;
        }
        fastest = fastest.min(started.elapsed().as_secs_f64() * 1e6 / f64::from(DATAGRAMS_PER_BATCH));
    }
    Ok(fastest)
}

async fn measure_with_gateway(lab: &Lab, range: &MeasuredRange, gateway: Option<&str>) -> Result<f64> {
    let group = GroupManifest::local("default", &format!("{}/32", range.vip), range.subnet);
    let group = match range.interface {
        Some(interface) => group.local_field("interface", interface),
        None => group,
    };
    lab.apply(&group.pool_field("gateway", gateway)).await?;
    wait_until("the rules follow the group", LONG_TIMEOUT, async || {
        ensure!(run_script(lab, "m", "ip rule").await?.contains("proto 80") == gateway.is_some());
        Ok(())
    })
    .await?;

    wait_for_answers(lab, &["outside"], &[range.vip]).await?;
    lab.in_netns("outside", || measure_round_trip(range.vip))?
}

/// The machine's speed varies by more than the limit, so only the two measurements of one round are compared.
async fn compare_costs(lab: &Lab, range: &MeasuredRange) -> Result<()> {
    lab.install().await?;
    lab.start_product().await?;
    let ports = json!([{"name": "tcp", "port": 80}, {"name": "udp", "port": 80, "protocol": "UDP"}]);
    let service = ServiceManifest::web("web").addresses(range.vip).ports(ports);
    lab.apply(&join_manifests(&[&service, &DeploymentManifest::web("default", 1)]))
        .await?;

    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let without = measure_with_gateway(lab, range, None).await?;
        let with = measure_with_gateway(lab, range, Some(range.gateway)).await?;
        ratios.push(with / without);
    }

    ratios.sort_by(f64::total_cmp);
    let [low, ratio, high] = [1, 2, 3].map(|quarter| ratios.get(ROUNDS * quarter / 4).copied().unwrap_or(f64::NAN));
    println!("with a gateway: {ratio:.3} times as long; half of the rounds gave {low:.3} to {high:.3}");
    ensure!(ratio <= MAX_RATIO, "a packet takes longer");
    Ok(())
}

/// The gateway is the nodes' default router, so packets take the same way with and without it.
#[test]
#[ignore = "a measurement: make bench-service"]
fn packet_cost_with_gateway() -> Result<()> {
    let range = MeasuredRange {
        vip: "10.31.200.2",
        subnet: "10.31.0.0/16",
        interface: None,
        gateway: "10.31.254.251",
    };
    Lab::run(options_with_nodes(1), async |lab| compare_costs(&lab, &range).await)
}

/// The node has a route to the client over the VLAN, so packets take the same way here too.
#[test]
#[ignore = "a measurement: make bench-service"]
fn packet_cost_on_a_vlan() -> Result<()> {
    let range = MeasuredRange {
        vip: CLUSTER_VIP,
        subnet: "192.168.56.0/24",
        interface: Some("eth1"),
        gateway: "192.168.56.1",
    };
    Lab::run(options_with_nodes(1), async |lab| {
        add_vlan(&lab).await?;
        change_node_addresses(&lab, "add").await?;
        run_script(&lab, "m", "ip route add 172.31.0.0/24 via 192.168.56.1").await?;
        compare_costs(&lab, &range).await
    })
}
