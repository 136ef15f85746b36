//! The allocator is killed at every request. Neither it nor the provider keeps a reservation that the other has
//! dropped.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use crds::service::{ingress, is_load_balancer};
use e2e::{CutPoint, FaultProxy, Lab, LabOptions, wait_until};
use serde_json::{Value, json};

use super::{GROUPS, IpamFixture, WAIT_TIMEOUT, in_group};

/// Starts a proxy to the API server. Returns it with a kubeconfig for the allocator that uses it.
async fn start_proxy(lab: &Lab) -> Result<(FaultProxy, String)> {
    let listener = lab.in_netns("m", || std::net::TcpListener::bind("10.31.188.1:0"))??;
    let cutter = FaultProxy::start(listener, "10.31.188.1:6443".parse()?)?;

    let kubeconfig = lab.service_account_kubeconfig("purelb", "allocator").await?;
    let mut config: Value = serde_json::from_str(&std::fs::read_to_string(lab.host_path(&kubeconfig))?)?;
    let cluster = &mut config["clusters"][0]["cluster"];
    cluster["server"] = format!("https://{}", cutter.address()).into();
    cluster["tls-server-name"] = "10.31.188.1".into();
    let path = "/run/lab/detour.kubeconfig";
    std::fs::write(lab.host_path(path), config.to_string())?;
    Ok((cutter, path.to_owned()))
}

async fn wait_until_served(fixture: &IpamFixture<'_>, name: &str) -> Result<()> {
    wait_until("it is served", WAIT_TIMEOUT, async || {
        ensure!(!ingress(&fixture.api.get(name).await?).is_empty(), "not yet");
        Ok(())
    })
    .await
}

async fn serve_and_delete(fixture: &IpamFixture<'_>, name: &str) -> Result<()> {
    wait_until_served(fixture, name).await?;
    fixture.delete_service(name).await?;
    fixture.wait_until_deleted(name).await
}

async fn needs_address(fixture: &IpamFixture<'_>, name: &str) -> Result<bool> {
    let service = fixture.api.get_opt(name).await?;
    Ok(service.is_some_and(|service| is_load_balancer(&service) && service.metadata.deletion_timestamp.is_none()))
}

#[test]
fn kill_at_any_request_leaks_no_reservation() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let fixture = IpamFixture::new(&lab);
        lab.install().await?;
        lab.apply(GROUPS).await?;
        let _provider = fixture.start_provider()?;
        let (cutter, kubeconfig) = start_proxy(&lab).await?;

        // Wait until the allocator is idle, so that the cut hits its work on the Service and not its start.
        let start = async || {
            let allocator = lab
                .start_allocator_replica("allocator", &[("KUBECONFIG", &kubeconfig)])
                .await?;
            wait_until("it leads and has read everything", WAIT_TIMEOUT, async || {
                allocator.ensure_running()?;
                let answer = lab.http_get("allocator", "http://127.0.0.1:7936/readyz").await?;
                ensure!(answer.status == 200, "{}", answer.body);
                Ok(())
            })
            .await?;
            anyhow::Ok(allocator)
        };
        let mut allocator = start().await?;
        let mut cuts = 0;

        // A later allocator must not release the address of this Service.
        fixture.create_service("stays", &in_group("ext"), json!({})).await?;
        wait_until_served(&fixture, "stays").await?;

        // A Service is created, served and deleted, with a cut at each request in turn.
        for cut_point in 1..=14 {
            for side in [CutPoint::Before, CutPoint::After] {
                let name = format!("s{cut_point}-{side:?}").to_lowercase();
                cutter.arm(Some((cut_point, side)));
                fixture.create_service(&name, &in_group("ext"), json!({})).await?;
                let is_cut = tokio::select! {
                    result = serve_and_delete(&fixture, &name) => { result?; false }
                    () = cutter.wait_for_cut() => true,
                };

                if is_cut {
                    cuts += 1;
                    allocator.kill().await?;
                    // When the allocator is back, the Service is in turn deleted, of another type, or unchanged.
                    if cut_point % 3 == 0 && fixture.api.get_opt(&name).await?.is_some() {
                        fixture.delete_service(&name).await?;
                    } else if cut_point % 3 == 1 && fixture.api.get_opt(&name).await?.is_some() {
                        fixture
                            .patch_service(&name, json!({"spec": {"type": "ClusterIP"}}))
                            .await?;
                    }
                    cutter.arm(None);
                    allocator = start().await?;
                } else {
                    // Otherwise a later request would be cut off, and nothing would restart the allocator.
                    cutter.arm(None);
                }

                let stage = format!("after {name}, cut: {is_cut}");
                if needs_address(&fixture, &name).await? {
                    wait_until_served(&fixture, &name)
                        .await
                        .with_context(|| stage.clone())?;
                }
                fixture
                    .wait_until_consistent("ext")
                    .await
                    .with_context(|| stage.clone())?;

                if fixture.api.get_opt(&name).await?.is_some() {
                    fixture.delete_service(&name).await?;
                }
                fixture.wait_until_deleted(&name).await.with_context(|| stage.clone())?;
                fixture.wait_until_consistent("ext").await.context(stage)?;
            }
        }

        println!("killed {cuts} times");
        ensure!(cuts > 8, "killed only {cuts} times");

        fixture.delete_service("stays").await?;
        fixture.wait_until_deleted("stays").await?;
        fixture.wait_until_consistent("ext").await?;
        ensure!(
            fixture
                .read_provider_ledger()?
                .get("ext")
                .is_none_or(BTreeMap::is_empty)
        );
        Ok(())
    })
}
