//! A provider's addresses that foreign hosts or the cluster already use.

use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations;
use crds::service::{annotation, ingress};
use e2e::{Lab, LabOptions, ServiceManifest, assert_stays, wait_until};
use serde_json::json;

use super::{external_group, read_provider_ledger, start_provider, wait_until_consistent, wait_until_pending};
use crate::fixtures::{ServiceClient, WAIT_TIMEOUT, in_group, mac_address};

#[test]
fn conflicting_address_is_released_and_replaced() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        lab.install().await?;

        for ip in ["10.31.201.1/16", "10.31.201.2/16"] {
            lab.exec("client", ["ip", "address", "add", ip, "dev", "eth0"]).await?;
        }
        let mac = mac_address(&lab, "client", "eth0").await?;

        let _provider = start_provider(&lab, "ext=10.31.201.1-10.31.201.4")?;
        let product = lab.start_product().await?;
        // The addresses are in the nodes' subnet, so that agents probe them before they announce them.
        lab.apply(&external_group("local")).await?;

        // The provider always offers the lowest free address, so both of the host's addresses are tried and reported.
        services.create("web", &in_group("ext"), json!({})).await?;
        services.wait_for_ingress("web", &["10.31.201.3"]).await?;
        wait_until("it is announced", WAIT_TIMEOUT, async || {
            ensure!(
                lab.nodes_with_address("10.31.201.3", Some("eth0")).await?.len() == 1,
                "it is not"
            );
            let service = services.api.get("web").await?;
            ensure!(
                annotation(&service, annotations::ADDRESS_CONFLICT).is_none(),
                "the conflict stays"
            );
            Ok(())
        })
        .await?;

        for ip in ["10.31.201.1", "10.31.201.2"] {
            let message = format!("detected that host {mac} uses {ip}");
            services.wait_for_event("web", &message).await?;
            ensure!(
                lab.nodes_with_address(ip, Some("eth0")).await?.is_empty(),
                "{ip} was announced"
            );
        }
        wait_until_consistent(&services, "ext").await?;

        // Another Service skips them.
        services.create("next", &in_group("ext"), json!({})).await?;
        services.wait_for_ingress("next", &["10.31.201.4"]).await?;
        let output = lab.kubectl(["describe", "service", "next"]).await?;
        ensure!(!output.contains("AddressConflict"), "{output}");
        wait_until_consistent(&services, "ext").await?;

        // Only the host's addresses are left. The Service waits, gets one event, and the provider is not called in a
        // loop.
        services.create("last", &in_group("ext"), json!({})).await?;
        let message = format!("gave 10.31.201.1, which is in use by a host outside the cluster, MAC {mac}");
        wait_until_pending(&services, "last", "ProviderMistaken", &message).await?;
        assert_stays("it has none", Duration::from_secs(2), async || {
            ensure!(ingress(&services.api.get("last").await?).is_empty(), "it has one");
            Ok(())
        })
        .await?;
        wait_until_pending(&services, "last", "ProviderMistaken", &message).await?;

        // No reservation is left, even if the allocator is killed.
        product.allocator.kill().await?;
        for name in ["last", "next", "web"] {
            services.delete_if_exists(name).await?;
        }
        lab.start_allocator().await?;
        for name in ["last", "next", "web"] {
            services.wait_until_deleted(name).await?;
        }
        wait_until("the provider has nothing reserved", WAIT_TIMEOUT, async || {
            let ledger = read_provider_ledger(services.lab)?;
            ensure!(ledger["ext"].is_empty(), "{ledger:?}");
            Ok(())
        })
        .await
    })
}

#[test]
fn reserved_addresses_are_skipped() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        lab.install().await?;
        lab.apply(&external_group("remote")).await?;

        // The provider's pool begins with the node IP and 19 external IPs. The allocator reads eight per Service.
        let external_ips: Vec<String> = (2..=20).map(|host| format!("10.31.188.{host}")).collect();
        for (index, ips) in external_ips.chunks(8).enumerate() {
            let other = ServiceManifest::cluster_ip(&format!("other-{index}")).field("externalIPs", json!(ips));
            lab.apply(&other).await?;
        }
        let _provider = start_provider(&lab, "ext=10.31.188.1-10.31.188.23")?;

        // The allocator sends these Services' requests concurrently.
        let names = ["a", "b", "c"];
        for name in names {
            services.create(name, &in_group("ext"), json!({})).await?;
        }
        lab.start_allocator().await?;
        wait_until("they have the free addresses", WAIT_TIMEOUT, async || {
            let mut assigned = Vec::new();
            for name in names {
                assigned.extend(ingress(&services.api.get(name).await?).iter().map(ToString::to_string));
            }
            assigned.sort();
            ensure!(
                assigned == ["10.31.188.21", "10.31.188.22", "10.31.188.23"],
                "{assigned:?}"
            );
            Ok(())
        })
        .await?;
        wait_until_consistent(&services, "ext").await
    })
}
