//! `helm upgrade` replaces all agents and routing daemons in two racks, on real kubelets, while connections are open.
//! The tunnel is off, so that the result shows what graceful restart does.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::product_launcher::{CHART_DIR, NAMESPACE};
use e2e::{Lab, LabOptions, routing_images};
use serde_json::json;

use super::wait_for_rollouts;
use crate::fixtures::{SHORT_TIMEOUT, open_sessions};
use crate::routing::racks::{VALUES_FILE, VIPS, create_services, prepare_racks, rack_options, wait_for_all_routes};

const CONNECTIONS_PER_VIP: usize = 30;
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);

/// Another log level replaces all Pods, as another image does.
async fn roll_out(lab: &Lab, daemon: &str, is_graceful: bool, log_level: &str) -> Result<()> {
    let values = std::fs::read_to_string(VALUES_FILE)?
        .replace("rackTunnel: true", "rackTunnel: false")
        .replace("bfd: true, ", "")
        .replace("bird:", &format!("logLevel: {log_level}\n{daemon}:"))
        .replace("gracefulRestart: true", &format!("gracefulRestart: {is_graceful}"));
    let path = "/run/lab/racks.yaml";
    std::fs::write(lab.host_path(path), values)?;

    let upgrade = ["upgrade", "--install", "purelb", CHART_DIR, "--create-namespace"];
    lab.helm(upgrade.into_iter().chain(["--namespace", NAMESPACE, "--values", path]))
        .await?;
    wait_for_rollouts(
        lab,
        &["lbnodeagent", &format!("{daemon}-rack1"), &format!("{daemon}-rack2")],
    )
    .await
}

async fn create_pods(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        let container = json!({"name": "web", "image": "localhost/bellwether/backend:lab",
            "args": [format!("default/{}", node.ns), node.name, "8080"]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node.ns, "labels": {"app": "web"}},
            "spec": {"nodeName": node.name, "containers": [container]}});
        lab.apply(&pod).await?;
    }
    Ok(())
}

async fn count_broken_connections(lab: &Lab, upgrade: impl Future<Output = Result<()>>) -> Result<usize> {
    wait_for_all_routes(lab).await?;
    // The clients stop when this is dropped, also after an error.
    let running = Arc::new(());
    let mut clients = tokio::task::JoinSet::new();
    for vip in VIPS {
        let server = std::net::SocketAddr::new(vip.parse()?, 80);
        for mut session in open_sessions(lab, "outside", server, CONNECTIONS_PER_VIP, SHORT_TIMEOUT)? {
            let running = Arc::downgrade(&running);
            clients.spawn_blocking(move || {
                while running.strong_count() > 0 {
                    std::thread::sleep(REQUEST_INTERVAL);
                    session.round_trip()?;
                }
                std::io::Result::Ok(())
            });
        }
    }

    upgrade.await?;
    wait_for_all_routes(lab).await?;
    drop(running);
    Ok(clients.join_all().await.iter().filter(|result| result.is_err()).count())
}

fn measure_upgrades(daemon: &str) -> Result<()> {
    Lab::run(
        LabOptions {
            kubelets: true,
            ..rack_options()
        },
        async |lab| {
            for image in routing_images()? {
                lab.import_image(&image).await?;
            }
            prepare_racks(&lab).await?;
            roll_out(&lab, daemon, true, "warn").await?;
            create_pods(&lab).await?;
            create_services(&lab, 8080).await?;
            let total = VIPS.len() * CONNECTIONS_PER_VIP;

            lab.start_process("router", "route-changes", ["ip", "-ts", "monitor", "route"], &[])?;
            let broken = count_broken_connections(&lab, roll_out(&lab, daemon, true, "info")).await?;
            println!("helm upgrade in two racks, {daemon}, graceful restart: {broken} of {total} connections broke");
            ensure!(broken == 0);

            roll_out(&lab, daemon, false, "info").await?;
            // The sessions reopen for their new options.
            tokio::time::sleep(Duration::from_secs(10)).await;
            let broken = count_broken_connections(&lab, roll_out(&lab, daemon, false, "warn")).await?;
            println!("helm upgrade in two racks, {daemon}, no graceful restart: {broken} of {total} connections broke");
            Ok(())
        },
    )
}

#[test]
#[ignore = "a measurement: make bench-routing"]
fn graceful_bird_breaks_no_connection() -> Result<()> {
    measure_upgrades("bird")
}

#[test]
#[ignore = "a measurement: make bench-routing"]
fn graceful_frr_breaks_no_connection() -> Result<()> {
    measure_upgrades("frr")
}
