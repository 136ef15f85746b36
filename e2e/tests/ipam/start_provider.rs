//! A working provider, and one that is down, slow or full.

use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations;
use crds::service::{annotation, ingress};
use e2e::{Lab, LabOptions, Signal, assert_stays, wait_until};
use kube::ResourceExt;
use serde_json::json;

use super::{GROUPS, IpamFixture, WAIT_TIMEOUT, in_group};

/// Deletes the last Services, and checks that the provider has no reservation left.
async fn check_all_released(fixture: &IpamFixture<'_>, services: &[&str]) -> Result<()> {
    for name in services {
        fixture.delete_service(name).await?;
        fixture.wait_until_deleted(name).await?;
    }
    fixture.wait_until_consistent("ext").await?;
    ensure!(fixture.read_provider_ledger()?["ext"].is_empty());
    Ok(())
}

#[test]
fn addresses_are_reserved_and_shared() -> Result<()> {
    const DUAL_STACK: &str = "RequireDualStack";
    Lab::run(LabOptions::one_node(), async |lab| {
        let fixture = IpamFixture::new(&lab);
        lab.install().await?;
        let _provider = fixture.start_provider()?;
        lab.start_allocator().await?;
        lab.apply(GROUPS).await?;

        fixture.create_service("four", &in_group("ext"), json!({})).await?;
        fixture.wait_for_ingress("four", &["10.220.0.1"]).await?;
        let four = fixture.api.get("four").await?;
        for (key, value) in [
            (annotations::ALLOCATED_BY, "PureLB"),
            (annotations::ALLOCATED_FROM, "ext"),
            (annotations::POOL_TYPE, "remote"),
        ] {
            ensure!(annotation(&four, key) == Some(value), "{:?}", four.annotations());
        }
        fixture
            .wait_for_event(
                "four",
                "Assigned {Ingress:[{IP:10.220.0.1 Hostname: Ports:[]}]} from pool ext",
            )
            .await?;

        fixture
            .create_service("both", &in_group("ext"), json!({"ipFamilyPolicy": DUAL_STACK}))
            .await?;
        fixture.wait_for_ingress("both", &["10.220.0.2", "fd00:220::1"]).await?;
        fixture.wait_until_consistent("ext").await?;

        // Sharing: the provider records each Service, and the allocator checks the ports.
        let key = [(annotations::SERVICE_GROUP, "ext"), (annotations::ALLOW_SHARED_IP, "k")];
        fixture.create_service("one", &key, json!({})).await?;
        fixture.wait_for_ingress("one", &["10.220.0.3"]).await?;
        fixture
            .create_service("two", &key, json!({"ports": [{"port": 81}]}))
            .await?;
        fixture.wait_for_ingress("two", &["10.220.0.3"]).await?;
        fixture
            .create_service("three", &key, json!({"ports": [{"port": 81}]}))
            .await?;
        fixture
            .wait_until_pending(
                "three",
                "PortConflict",
                "port TCP/81 on \"10.220.0.3\" is already in use by default/two",
            )
            .await?;
        fixture.delete_service("one").await?;
        fixture.delete_service("two").await?;
        fixture.wait_for_ingress("three", &["10.220.0.3"]).await?;
        fixture.wait_until_consistent("ext").await?;

        check_all_released(&fixture, &["three", "four", "both"]).await
    })
}

#[test]
fn full_provider_reuses_released_addresses() -> Result<()> {
    const DUAL_STACK: &str = "RequireDualStack";
    Lab::run(LabOptions::one_node(), async |lab| {
        let fixture = IpamFixture::new(&lab);
        lab.install().await?;
        let _provider = fixture.start_provider()?;
        lab.start_allocator().await?;
        lab.apply(GROUPS).await?;

        for (name, ip) in [("three", "10.220.0.1"), ("four", "10.220.0.2")] {
            fixture.create_service(name, &in_group("ext"), json!({})).await?;
            fixture.wait_for_ingress(name, &[ip]).await?;
        }
        fixture
            .create_service("both", &in_group("ext"), json!({"ipFamilyPolicy": DUAL_STACK}))
            .await?;
        fixture.wait_for_ingress("both", &["10.220.0.3", "fd00:220::1"]).await?;

        // A pinned address.
        let pin = |ip| [(annotations::SERVICE_GROUP, "ext"), (annotations::ADDRESSES, ip)];
        fixture.create_service("pinned", &pin("10.220.0.4"), json!({})).await?;
        fixture.wait_for_ingress("pinned", &["10.220.0.4"]).await?;
        fixture.create_service("late", &pin("10.220.0.4"), json!({})).await?;
        fixture
            .wait_until_pending(
                "late",
                "ProviderRefused",
                "pool \"ext\": its provider \"Acme\" refused (10.220.0.4 is in use)",
            )
            .await?;
        let described = lab.kubectl(["describe", "service", "pinned"]).await?;
        ensure!(!described.contains("ConfigurationWarning"), "{described}");

        // The IPv4 pool is full. A Service that prefers two families gets IPv6 only; one that needs IPv4 waits.
        fixture.create_service("more", &in_group("ext"), json!({})).await?;
        fixture
            .wait_until_pending(
                "more",
                "PoolExhausted",
                "pool \"ext\": its provider \"Acme\" has no address left",
            )
            .await?;
        fixture
            .create_service("part", &in_group("ext"), json!({"ipFamilyPolicy": "PreferDualStack"}))
            .await?;
        fixture.wait_for_ingress("part", &["fd00:220::2"]).await?;
        fixture.wait_for_usage([4, 0, 2, 2]).await?;

        // A released address goes to a pending Service as soon as the provider reports it as free.
        fixture
            .patch_service("pinned", json!({"spec": {"type": "ClusterIP"}}))
            .await?;
        fixture
            .wait_for_event("pinned", "Service is Type ClusterIP, not LoadBalancer")
            .await?;
        fixture
            .patch_service(
                "late",
                json!({"metadata": {"annotations": {annotations::ADDRESSES: null}}}),
            )
            .await?;
        wait_until("one of the three has it", WAIT_TIMEOUT, async || {
            let mut ips = Vec::new();
            for name in ["late", "more", "part"] {
                ips.extend(ingress(&fixture.api.get(name).await?));
            }
            ensure!(ips.contains(&"10.220.0.4".parse()?), "{ips:?}");
            Ok(())
        })
        .await?;

        for name in ["late", "more", "part"] {
            fixture.delete_service(name).await?;
            fixture.wait_until_deleted(name).await?;
        }
        fixture.wait_until_consistent("ext").await?;
        fixture.wait_for_usage([3, 1, 1, 3]).await?;

        // A family is dropped, a Service changes its group, and the group is deleted. The provider stays consistent.
        fixture
            .patch_service(
                "both",
                json!({"spec": {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"], "clusterIPs": null}}),
            )
            .await?;
        fixture.wait_for_ingress("both", &["10.220.0.3"]).await?;
        fixture.wait_until_consistent("ext").await?;

        let moved = json!({annotations::SERVICE_GROUP: "default", annotations::RE_EVALUATE: "true"});
        fixture
            .patch_service("both", json!({"metadata": {"annotations": moved}}))
            .await?;
        fixture.wait_for_ingress("both", &["10.31.200.1"]).await?;
        fixture.wait_until_consistent("ext").await?;

        lab.kubectl(["delete", "servicegroup", "ext", "-n", "purelb"]).await?;
        fixture.wait_for_ingress("three", &["10.220.0.1"]).await?;
        check_all_released(&fixture, &["three", "four", "both"]).await
    })
}

#[test]
fn slow_provider_delays_only_its_services() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let fixture = IpamFixture::new(&lab);
        lab.install().await?;
        let allocator = lab.start_allocator().await?;
        lab.apply(GROUPS).await?;

        // Down.
        fixture.create_service("first", &in_group("ext"), json!({})).await?;
        let message = "pool \"ext\": its provider \"Acme\" cannot be reached at /run/lab/ipam.sock";
        fixture
            .wait_until_pending("first", "ProviderUnavailable", message)
            .await?;
        fixture.create_service("other", &[], json!({})).await?;
        fixture.wait_for_ingress("other", &["10.31.200.1"]).await?;
        let provider = fixture.start_provider()?;
        fixture.wait_for_ingress("first", &["10.220.0.1"]).await?;

        // Slow.
        provider.signal(Signal::SIGSTOP);
        fixture.create_service("second", &in_group("ext"), json!({})).await?;
        fixture.create_service("third", &[], json!({})).await?;
        fixture.wait_for_ingress("third", &["10.31.200.2"]).await?;
        fixture
            .wait_until_pending("second", "ProviderUnavailable", "\"Acme\" did not answer within 5 s")
            .await?;

        // A Service that is deleted meanwhile stays until the allocator knows what was reserved for it.
        fixture.delete_service("second").await?;
        fixture.create_service("fourth", &in_group("ext"), json!({})).await?;
        assert_stays("it waits", Duration::from_secs(1), async || {
            ensure!(fixture.api.get_opt("second").await?.is_some(), "it is gone");
            Ok(())
        })
        .await?;

        provider.signal(Signal::SIGCONT);
        fixture.wait_until_deleted("second").await?;
        wait_until("the fourth is served", WAIT_TIMEOUT, async || {
            ensure!(!ingress(&fixture.api.get("fourth").await?).is_empty(), "not yet");
            Ok(())
        })
        .await?;
        fixture.wait_until_consistent("ext").await?;

        // The provider is down during a release: the Service loses its address, and stays until the release succeeds.
        provider.kill().await?;
        fixture.delete_service("fourth").await?;
        fixture.wait_for_ingress("fourth", &[]).await?;
        fixture
            .wait_for_event(
                "fourth",
                "Failed to return addresses to the provider, will try again; until then this Service stays",
            )
            .await?;

        allocator.kill().await?;
        lab.start_allocator().await?;
        fixture.create_service("fifth", &[], json!({})).await?;
        fixture.wait_for_ingress("fifth", &["10.31.200.3"]).await?;
        fixture.start_provider()?;
        fixture.wait_until_deleted("fourth").await?;
        fixture.wait_until_consistent("ext").await
    })
}
