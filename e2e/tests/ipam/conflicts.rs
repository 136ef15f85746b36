//! A provider's addresses that foreign hosts already use.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::annotations;
use crds::service::{annotation, ingress};
use e2e::{Lab, LabOptions, assert_stays, wait_until};
use serde_json::json;

use super::{IpamFixture, PROVIDER_LEDGER, PROVIDER_SOCKET, WAIT_TIMEOUT, in_group};

/// The addresses are in the nodes' subnet, so that agents probe them before they announce them.
const GROUP: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: ext, namespace: purelb}
spec:
  external: {provider: Acme, socket: /run/lab/ipam.sock, announce: local}
";

#[test]
fn conflicting_address_is_released_and_replaced() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let fixture = IpamFixture::new(&lab);
        lab.install().await?;

        for ip in ["10.31.201.1/16", "10.31.201.2/16"] {
            lab.exec("client", ["ip", "address", "add", ip, "dev", "eth0"]).await?;
        }
        let output = lab.exec("client", ["ip", "-brief", "link", "show", "eth0"]).await?;
        let mac = output.split_whitespace().nth(2).context("no Ethernet address")?;

        let program = e2e::workspace_bin_dir()?.join("e2e-ipam").display().to_string();
        let pool = "ext=10.31.201.1-10.31.201.4";
        let argv = [
            &program,
            "--socket",
            PROVIDER_SOCKET,
            "--ledger",
            PROVIDER_LEDGER,
            "--pool",
            pool,
        ];
        let _provider = lab.start_process("m", "ipam", argv, &[])?;
        let product = lab.start_product().await?;
        lab.apply(GROUP).await?;

        // The provider always offers the lowest free address, so both of the host's addresses are tried and reported.
        fixture.create_service("web", &in_group("ext"), json!({})).await?;
        fixture.wait_for_ingress("web", &["10.31.201.3"]).await?;
        wait_until("it is announced", WAIT_TIMEOUT, async || {
            ensure!(
                lab.nodes_with_address("10.31.201.3", Some("eth0")).await?.len() == 1,
                "it is not"
            );
            let service = fixture.api.get("web").await?;
            ensure!(
                annotation(&service, annotations::ADDRESS_CONFLICT).is_none(),
                "the conflict stays"
            );
            Ok(())
        })
        .await?;

        for ip in ["10.31.201.1", "10.31.201.2"] {
            let message = format!("The host {mac} has {ip} already");
            fixture.wait_for_event("web", &message).await?;
            ensure!(
                lab.nodes_with_address(ip, Some("eth0")).await?.is_empty(),
                "{ip} was announced"
            );
        }
        fixture.wait_until_consistent("ext").await?;

        // Another Service skips them.
        fixture.create_service("next", &in_group("ext"), json!({})).await?;
        fixture.wait_for_ingress("next", &["10.31.201.4"]).await?;
        let output = lab.kubectl(["describe", "service", "next"]).await?;
        ensure!(!output.contains("AddressConflict"), "{output}");
        fixture.wait_until_consistent("ext").await?;

        // Only the host's addresses are left. The Service waits, gets one event, and the provider is not called in a
        // loop.
        fixture.create_service("last", &in_group("ext"), json!({})).await?;
        let message = format!("gave 10.31.201.1, which is in use by a host outside the cluster, MAC {mac}");
        fixture.wait_until_pending("last", "ProviderMistaken", &message).await?;
        assert_stays("it has none", Duration::from_secs(2), async || {
            ensure!(ingress(&fixture.api.get("last").await?).is_empty(), "it has one");
            Ok(())
        })
        .await?;
        fixture.wait_until_pending("last", "ProviderMistaken", &message).await?;

        // No reservation is left, even if the allocator is killed.
        product.allocator.kill().await?;
        for name in ["last", "next", "web"] {
            fixture.delete_service(name).await?;
        }
        lab.start_allocator().await?;
        for name in ["last", "next", "web"] {
            fixture.wait_until_deleted(name).await?;
        }
        wait_until("the provider has nothing reserved", WAIT_TIMEOUT, async || {
            let ledger = fixture.read_provider_ledger()?;
            ensure!(ledger["ext"].is_empty(), "{ledger:?}");
            Ok(())
        })
        .await
    })
}
