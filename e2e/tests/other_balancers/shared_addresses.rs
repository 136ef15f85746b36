//! Services that share an address under the real MetalLB. Whatever happens to one, its partner keeps answering.

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, ServiceManifest, wait_until};
use futures::FutureExt;
use serde_json::json;

use super::programs::OtherBalancer;
use super::{Migration, OldService, layer2_pools, old_service};
use crate::fixtures::{LONG_TIMEOUT, ServiceClient, apply_with_retries, get_field, get_ok};

const NAMED_IP: &str = "10.31.200.91";
const SCRIPTED_IP: &str = "10.31.200.92";
const INTERRUPTED_IP: &str = "10.31.200.93";

fn sharing(manifest: ServiceManifest, ip: &str, port: u16) -> ServiceManifest {
    manifest
        .annotations(&[("metallb.io/loadBalancerIPs", ip), ("metallb.io/allow-shared-ip", "k")])
        .ports(json!([{"port": port, "targetPort": 80}]))
}

/// The first three get clients.
fn pairs() -> Vec<OldService> {
    [
        ("named-web", NAMED_IP, 80),
        ("scripted-web", SCRIPTED_IP, 80),
        ("interrupted-web", INTERRUPTED_IP, 80),
        ("named", NAMED_IP, 81),
        ("scripted", SCRIPTED_IP, 81),
        ("interrupted", INTERRUPTED_IP, 81),
    ]
    .map(|(name, ip, port)| old_service(name, ip, |it| sharing(it, ip, port)))
    .into()
}

/// A new Service with Bellwether's class requests the address, and is re-evaluated.
async fn check_newcomer_waits(lab: &Lab) -> Result<()> {
    let newcomer = sharing(ServiceManifest::web("newcomer"), NAMED_IP, 82);
    lab.apply(&newcomer.field("loadBalancerClass", "purelb.io/purelb"))
        .await?;

    let message = r#"{.status.conditions[?(@.type=="purelb.io/Allocated")].message}"#;
    wait_until("it names the remedy", LONG_TIMEOUT, async || {
        let message = get_field(lab, "default", "service/newcomer", message).await?;
        ensure!(message.contains("kubectl purelb move"), "{message}");
        Ok(())
    })
    .await?;

    lab.kubectl(["annotate", "service/newcomer", "purelb.io/re-evaluate=true"])
        .await?;
    tokio::time::sleep(super::OVERLAP / 2).await;
    let client = ServiceClient::new(lab, "default", LONG_TIMEOUT);
    let ips = client.ingress_ips("newcomer").await?;
    ensure!(ips.is_empty(), "it has {ips:?}");
    Ok(())
}

async fn move_by_name(lab: &Lab, name: &str) -> Result<()> {
    let output = lab.run_plugin(["move", "--yes", name]).await?;
    let announcement = format!("default/{name}-web moves too");
    ensure!(
        output.status.success() && output.stderr.contains(&announcement),
        "{output:?}"
    );
    Ok(())
}

/// Waits until Bellwether serves all of an address's Services.
async fn wait_for_ports(lab: &Lab, ip: &str, ports: &[u16]) -> Result<()> {
    lab.wait_for_proxies(ip.parse()?).await?;
    crate::fixtures::wait_for_sole_holder(lab, ip, None, LONG_TIMEOUT).await?;
    for port in ports {
        let url = format!("http://{ip}:{port}/");
        wait_until(&format!("{url} answers"), LONG_TIMEOUT, || get_ok(lab, "outside", &url)).await?;
    }
    Ok(())
}

#[test]
fn partners_move_together() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let metallb = OtherBalancer::start_metallb(&lab, None).await?;
        apply_with_retries(&lab, &layer2_pools(), LONG_TIMEOUT).await?;
        let migration = Migration::start(&lab, pairs()).await?;
        let _product = migration.install_and_import().await?;

        migration
            .run_hitless("a new Service", check_newcomer_waits(&lab).boxed_local())
            .await?;
        migration
            .run_hitless("move by name", move_by_name(&lab, "named").boxed_local())
            .await?;
        wait_for_ports(&lab, NAMED_IP, &[80, 81, 82]).await?;

        // `move` is killed after it has handed over one Service of the pair.
        lab.kubectl(["annotate", "service/interrupted", "purelb.io/allocated-by=PureLB"])
            .await?;
        wait_until("the allocator has adopted it", LONG_TIMEOUT, async || {
            let path = r#"{.status.conditions[?(@.type=="purelb.io/Granted")].message}"#;
            let record = get_field(&lab, "default", "service/interrupted", path).await?;
            ensure!(record.starts_with(INTERRUPTED_IP), "{record}");
            Ok(())
        })
        .await?;
        move_by_name(&lab, "interrupted").await?;
        wait_for_ports(&lab, INTERRUPTED_IP, &[80, 81]).await?;

        let script = async {
            let commands = lab.run_plugin(["import", "--commands"]).await?.into_stdout()?;
            ensure!(commands.lines().count() == 2, "{commands}");
            lab.kubectl_script(&commands).await?;
            wait_until("all Services have moved", LONG_TIMEOUT, async || {
                migration.check_all_moved("## 4.").await
            })
            .await
        };
        migration.measure("import --commands", script.boxed_local()).await?;

        migration
            .measure("step 4", migration.remove(&metallb).boxed_local())
            .await?;
        wait_for_ports(&lab, SCRIPTED_IP, &[80, 81]).await
    })
}
