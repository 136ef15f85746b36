//! A working provider, and one that is down, slow or full.

use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations;
use crds::service::{annotation, ingress};
use e2e::{Lab, LabOptions, Signal, assert_stays, wait_until};
use kube::ResourceExt;
use serde_json::json;

use super::{
    PROVIDER_POOL, delete_and_wait, groups_yaml, read_provider_ledger, start_provider, wait_for_usage,
    wait_until_consistent, wait_until_pending,
};
use crate::fixtures::{ServiceClient, WAIT_TIMEOUT, in_group};

/// Deletes the last Services, and checks that the provider has no reservation left.
async fn check_all_released(services: &ServiceClient<'_>, names: &[&str]) -> Result<()> {
    for name in names {
        delete_and_wait(services, name).await?;
    }
    wait_until_consistent(services, "ext").await?;
    ensure!(read_provider_ledger(services.lab)?["ext"].is_empty());
    Ok(())
}

#[test]
fn addresses_are_reserved_and_shared() -> Result<()> {
    const DUAL_STACK: &str = "RequireDualStack";
    Lab::run(LabOptions::one_node(), async |lab| {
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        lab.install().await?;
        let _provider = start_provider(&lab, PROVIDER_POOL)?;
        lab.start_allocator().await?;
        lab.apply(&groups_yaml()).await?;

        services.create("four", &in_group("ext"), json!({})).await?;
        services.wait_for_ingress("four", &["10.220.0.1"]).await?;
        let four = services.api.get("four").await?;
        for (key, value) in [
            (annotations::ALLOCATED_BY, "PureLB"),
            (annotations::ALLOCATED_FROM, "ext"),
            (annotations::POOL_TYPE, "remote"),
        ] {
            ensure!(annotation(&four, key) == Some(value), "{:?}", four.annotations());
        }
        services
            .wait_for_event(
                "four",
                "Assigned {Ingress:[{IP:10.220.0.1 Hostname: Ports:[]}]} from pool ext",
            )
            .await?;

        services
            .create("both", &in_group("ext"), json!({"ipFamilyPolicy": DUAL_STACK}))
            .await?;
        services
            .wait_for_ingress("both", &["10.220.0.2", "fd00:220::1"])
            .await?;
        wait_until_consistent(&services, "ext").await?;

        // Sharing: the provider records each Service, and the allocator checks the ports.
        let key = [(annotations::SERVICE_GROUP, "ext"), (annotations::ALLOW_SHARED_IP, "k")];
        services.create("one", &key, json!({})).await?;
        services.wait_for_ingress("one", &["10.220.0.3"]).await?;
        services.create("two", &key, json!({"ports": [{"port": 81}]})).await?;
        services.wait_for_ingress("two", &["10.220.0.3"]).await?;
        services.create("three", &key, json!({"ports": [{"port": 81}]})).await?;
        wait_until_pending(
            &services,
            "three",
            "PortConflict",
            "port TCP/81 on \"10.220.0.3\" is already in use by default/two",
        )
        .await?;
        services.delete_if_exists("one").await?;
        services.delete_if_exists("two").await?;
        services.wait_for_ingress("three", &["10.220.0.3"]).await?;
        wait_until_consistent(&services, "ext").await?;

        check_all_released(&services, &["three", "four", "both"]).await
    })
}

#[test]
fn full_provider_reuses_released_addresses() -> Result<()> {
    const DUAL_STACK: &str = "RequireDualStack";
    Lab::run(LabOptions::one_node(), async |lab| {
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        lab.install().await?;
        let _provider = start_provider(&lab, PROVIDER_POOL)?;
        lab.start_allocator().await?;
        lab.apply(&groups_yaml()).await?;

        for (name, ip) in [("three", "10.220.0.1"), ("four", "10.220.0.2")] {
            services.create(name, &in_group("ext"), json!({})).await?;
            services.wait_for_ingress(name, &[ip]).await?;
        }
        services
            .create("both", &in_group("ext"), json!({"ipFamilyPolicy": DUAL_STACK}))
            .await?;
        services
            .wait_for_ingress("both", &["10.220.0.3", "fd00:220::1"])
            .await?;

        // A pinned address.
        let pin = |ip| [(annotations::SERVICE_GROUP, "ext"), (annotations::ADDRESSES, ip)];
        services.create("pinned", &pin("10.220.0.4"), json!({})).await?;
        services.wait_for_ingress("pinned", &["10.220.0.4"]).await?;
        services.create("late", &pin("10.220.0.4"), json!({})).await?;
        wait_until_pending(
            &services,
            "late",
            "ProviderRefused",
            "pool \"ext\": its provider \"Acme\" refused (10.220.0.4 is in use)",
        )
        .await?;
        let described = lab.kubectl(["describe", "service", "pinned"]).await?;
        ensure!(!described.contains("ConfigurationWarning"), "{described}");

        // The IPv4 pool is full. A Service that prefers two families gets IPv6 only; one that needs IPv4 waits.
        services.create("more", &in_group("ext"), json!({})).await?;
        wait_until_pending(
            &services,
            "more",
            "PoolExhausted",
            "pool \"ext\": its provider \"Acme\" has no address left",
        )
        .await?;
        services
            .create("part", &in_group("ext"), json!({"ipFamilyPolicy": "PreferDualStack"}))
            .await?;
        services.wait_for_ingress("part", &["fd00:220::2"]).await?;
        wait_for_usage(&lab, [4, 0, 2, 2]).await?;

        // A released address goes to a pending Service as soon as the provider reports it as free.
        services.patch("pinned", json!({"spec": {"type": "ClusterIP"}})).await?;
        services
            .wait_for_event("pinned", "Service is Type ClusterIP, not LoadBalancer")
            .await?;
        services
            .patch(
                "late",
                json!({"metadata": {"annotations": {annotations::ADDRESSES: null}}}),
            )
            .await?;
        wait_until("one of the three has it", WAIT_TIMEOUT, async || {
            let mut ips = Vec::new();
            for name in ["late", "more", "part"] {
                ips.extend(ingress(&services.api.get(name).await?));
            }
            ensure!(ips.contains(&"10.220.0.4".parse()?), "{ips:?}");
            Ok(())
        })
        .await?;

        for name in ["late", "more", "part"] {
            delete_and_wait(&services, name).await?;
        }
        wait_until_consistent(&services, "ext").await?;
        wait_for_usage(&lab, [3, 1, 1, 3]).await?;

        // A family is dropped, a Service changes its group, and the group is deleted. The provider stays consistent.
        services
            .patch(
                "both",
                json!({"spec": {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"], "clusterIPs": null}}),
            )
            .await?;
        services.wait_for_ingress("both", &["10.220.0.3"]).await?;
        wait_until_consistent(&services, "ext").await?;

        let moved = json!({annotations::SERVICE_GROUP: "default", annotations::RE_EVALUATE: "true"});
        services
            .patch("both", json!({"metadata": {"annotations": moved}}))
            .await?;
        services.wait_for_ingress("both", &["10.31.200.1"]).await?;
        wait_until_consistent(&services, "ext").await?;

        lab.kubectl(["delete", "servicegroup", "ext", "-n", "purelb"]).await?;
        services.wait_for_ingress("three", &["10.220.0.1"]).await?;
        check_all_released(&services, &["three", "four", "both"]).await
    })
}

#[test]
fn slow_provider_delays_only_its_services() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        lab.install().await?;
        let allocator = lab.start_allocator().await?;
        lab.apply(&groups_yaml()).await?;

        // Down.
        services.create("first", &in_group("ext"), json!({})).await?;
        let message = "pool \"ext\": its provider \"Acme\" cannot be reached at /run/lab/ipam.sock";
        wait_until_pending(&services, "first", "ProviderUnavailable", message).await?;
        services.create("other", &[], json!({})).await?;
        services.wait_for_ingress("other", &["10.31.200.1"]).await?;
        let provider = start_provider(&lab, PROVIDER_POOL)?;
        services.wait_for_ingress("first", &["10.220.0.1"]).await?;

        // Slow.
        provider.signal(Signal::SIGSTOP);
        services.create("second", &in_group("ext"), json!({})).await?;
        services.create("third", &[], json!({})).await?;
        services.wait_for_ingress("third", &["10.31.200.2"]).await?;
        wait_until_pending(
            &services,
            "second",
            "ProviderUnavailable",
            "\"Acme\" did not answer within 5 s",
        )
        .await?;

        // A Service that is deleted meanwhile stays until the allocator knows what was reserved for it.
        services.delete_if_exists("second").await?;
        services.create("fourth", &in_group("ext"), json!({})).await?;
        assert_stays("it waits", Duration::from_secs(1), async || {
            ensure!(services.api.get_opt("second").await?.is_some(), "it is gone");
            Ok(())
        })
        .await?;

        provider.signal(Signal::SIGCONT);
        services.wait_until_deleted("second").await?;
        wait_until("the fourth is served", WAIT_TIMEOUT, async || {
            ensure!(!ingress(&services.api.get("fourth").await?).is_empty(), "not yet");
            Ok(())
        })
        .await?;
        wait_until_consistent(&services, "ext").await?;

        // The provider is down during a release: the Service loses its address, and stays until the release succeeds.
        provider.kill().await?;
        services.delete_if_exists("fourth").await?;
        services.wait_for_ingress("fourth", &[]).await?;
        services
            .wait_for_event(
                "fourth",
                "Failed to return addresses to the provider, will try again; the Service's deletion waits for that",
            )
            .await?;

        allocator.kill().await?;
        lab.start_allocator().await?;
        services.create("fifth", &[], json!({})).await?;
        services.wait_for_ingress("fifth", &["10.31.200.3"]).await?;
        start_provider(&lab, PROVIDER_POOL)?;
        services.wait_until_deleted("fourth").await?;
        wait_until_consistent(&services, "ext").await
    })
}
