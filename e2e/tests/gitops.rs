//! Manifests alone decide the addresses: reservations, edits, and the tools that apply them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{
    GroupManifest, Lab, LabOptions, ProductVersion, ServiceManifest, collect_manifests, join_manifests, wait_until,
};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::ListParams;
use serde_json::json;

use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, ServiceClient, apply_with_retries, get_field, ingress_ips};

const NO_AGENTS: (&str, &str) = ("PURELB_AGENTS", "false");
const ADDRESS_LIST: &str =
    r#"{range .items[?(@.spec.type=="LoadBalancer")]}{.metadata.name}={.status.loadBalancer.ingress[*].ip} {end}"#;

/// Installs the version under test, without agents, and with the groups `default` and `dmz`.
async fn start(lab: &Lab) -> Result<(e2e::Process, ServiceClient<'_>)> {
    lab.install().await?;
    let allocator = lab.start_allocator_replica("allocator", &[NO_AGENTS]).await?;
    let groups = join_manifests(&[
        &GroupManifest::remote("default", "10.200.0.1-10.200.0.9", "10.200.0.0/24"),
        &GroupManifest::remote("dmz", "10.201.0.1-10.201.0.9", "10.201.0.0/24"),
    ]);
    apply_with_retries(lab, &groups, LONG_TIMEOUT).await?;
    Ok((allocator, ServiceClient::new(lab, "default", LONG_TIMEOUT)))
}

fn write_file(lab: &Lab, name: &str, text: &str) -> Result<String> {
    let path = format!("/run/lab/{name}");
    std::fs::write(lab.host_path(&path), text)?;
    Ok(path)
}

#[test]
fn printed_reservations_rebuild_the_same_addresses() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let (allocator, services) = start(&lab).await?;
        let dns = |name, protocol| {
            ServiceManifest::new(name)
                .annotation("purelb.io/allow-shared-ip", "dns")
                .ports(json!([{"port": 53, "protocol": protocol}]))
        };
        let manifests = [
            ("web", ServiceManifest::new("web"), "10.200.0.1"),
            ("mail", ServiceManifest::new("mail").group("dmz"), "10.201.0.1"),
            ("tcp", dns("tcp", "TCP"), "10.200.0.2"),
            ("udp", dns("udp", "UDP"), "10.200.0.2"),
            ("chat", ServiceManifest::new("chat"), "10.200.0.3"),
        ];
        for (name, manifest, ip) in &manifests {
            lab.apply(manifest).await?;
            services.wait_for_ingress(name, &[ip]).await?;
        }
        let addresses = KubectlQuery::field(&lab, "default", "services", ADDRESS_LIST);
        let before = addresses.read().await?;
        let printed = lab.run_plugin(["pin", "-A", "--reservations"]).await?.into_stdout()?;
        let groups = write_file(&lab, "groups.yaml", &printed)?;

        // A new allocator remembers no address, and a newcomer asks first.
        allocator.kill().await?;
        lab.kubectl(["delete", "-f", &groups]).await?;
        for (name, ..) in &manifests {
            services.delete(name).await?;
        }
        lab.start_allocator_replica("again", &[NO_AGENTS, ("PURELB_POD_NAME", "allocator")])
            .await?;
        lab.kubectl(["apply", "-f", &groups]).await?;
        lab.apply(&ServiceManifest::new("newcomer")).await?;
        services.wait_for_ingress("newcomer", &["10.200.0.4"]).await?;
        services.delete("newcomer").await?;

        for (_, manifest, _) in manifests.iter().rev() {
            lab.apply(manifest).await?;
        }
        addresses.wait_for_value(&before, LONG_TIMEOUT).await
    })
}

#[test]
fn edited_group_moves_the_service_and_a_removed_one_is_a_warning() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let (_allocator, services) = start(&lab).await?;
        for (group, ip) in [("default", "10.200.0.1"), ("dmz", "10.201.0.1")] {
            lab.apply(&ServiceManifest::new("web").group(group)).await?;
            services.wait_for_ingress("web", &[ip]).await?;
        }

        lab.kubectl(["annotate", "service", "web", "purelb.io/service-group-"])
            .await?;
        services.wait_for_event("web", "was removed").await?;
        let report = lab.run_plugin(["check"]).await?.stdout;
        ensure!(report.contains("PLB424"), "{report}");
        services.wait_for_ingress("web", &["10.201.0.1"]).await
    })
}

#[test]
fn external_ip_in_the_pool_is_assigned() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let (_allocator, services) = start(&lab).await?;
        for ip in ["10.200.0.5", "10.200.0.6"] {
            lab.apply(&ServiceManifest::new("web").field("externalIPs", json!([ip])))
                .await?;
            services.wait_for_ingress("web", &[ip]).await?;
        }
        Ok(())
    })
}

/// Terraform keeps a field that the API server has filled in, and with it the pool that the manifest has dropped.
#[test]
fn api_server_adds_no_field_to_a_pool() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        let local = json!({
            "v4pool": {"pool": "10.31.200.1-10.31.200.9", "gateway": "10.31.0.1"},
            "v6pools": [{"pool": "::1:0/112"}],
        });
        apply_with_retries(&lab, &GroupManifest::new("lan", json!({"local": local})), LONG_TIMEOUT).await?;

        let stored = lab
            .kubectl(["get", "sg", "lan", "-n", "purelb", "-o", "jsonpath={.spec.local}"])
            .await?;
        ensure!(serde_json::from_str::<serde_json::Value>(&stored)? == local, "{stored}");
        Ok(())
    })
}

#[test]
fn server_side_apply_still_controls_a_service_after_its_class_has_moved() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        start(&lab).await?;
        lab.start_agent("m").await?;
        let apply = async |manifest: ServiceManifest| {
            let file = write_file(&lab, "web.yaml", &manifest.to_string())?;
            lab.kubectl(["apply", "--server-side", "--field-manager=helm", "-f", &file])
                .await
        };
        let web = || ServiceManifest::new("web");
        let restricted = web().field("loadBalancerSourceRanges", json!(["10.0.0.0/8"]));
        apply(restricted.field("loadBalancerClass", "metallb.io/metallb")).await?;
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.200.0.5"}]}}}).to_string();
        lab.kubectl(["patch", "service", "web", "--subresource=status", "-p", &status])
            .await?;

        let output = lab.run_plugin(["move", "web", "--yes", "--timeout=1s"]).await?;
        apply(web()).await?;
        let fields = "{.spec.loadBalancerClass}{.spec.loadBalancerSourceRanges}";
        let fields = get_field(&lab, "default", "service/web", fields).await?;
        ensure!(fields == "purelb.io/purelb", "{fields} after {output:?}");
        apply(web().field("type", "ClusterIP")).await.map(drop)
    })
}

#[test]
fn last_release_keeps_reserved_addresses_and_the_upgrade_renumbers_nothing() -> Result<()> {
    let (released, current) = (ProductVersion::last_release()?, ProductVersion::current()?);
    Lab::run(LabOptions::one_node(), async |lab| {
        let (mut allocator, services) = start(&lab).await?;
        let reservations = json!({"spec": {"reservations": [{"service": "default/web", "addresses": ["10.201.0.7"]}]}});
        crate::fixtures::merge_patch(&lab, "servicegroup/dmz", &reservations.to_string()).await?;
        for (name, ip) in [("web", "10.201.0.7"), ("stale", "10.200.0.1")] {
            lab.apply(&ServiceManifest::new(name)).await?;
            services.wait_for_ingress(name, &[ip]).await?;
        }

        let edited = ServiceManifest::new("stale")
            .group("dmz")
            .field("externalIPs", json!(["10.201.0.3"]));
        for (version, name, ip) in [(&released, "old", "10.200.0.2"), (&current, "new", "10.200.0.3")] {
            allocator.stop().await?;
            allocator = lab.start_allocator_version(version).await?;
            lab.apply(&ServiceManifest::new(name)).await?;
            services.wait_for_ingress(name, &[ip]).await?;

            lab.apply(&edited).await?;
            services
                .wait_for_condition("stale", ("True", "Assigned", "re-evaluate"))
                .await?;
            services.wait_for_ingress("stale", &["10.200.0.1"]).await?;
            services.wait_for_ingress("web", &["10.201.0.7"]).await?;
        }
        Ok(())
    })
}

const BURST_SIZE: u32 = 2_000;

/// The seconds from the first to the last address of a burst in a new cluster. Fails if an event is lost.
fn time_burst(version: &ProductVersion) -> Result<Duration> {
    let options = LabOptions {
        dedicated_api_server: true,
        ..LabOptions::one_node()
    };
    let mut elapsed = Duration::ZERO;
    Lab::run(options, async |lab| {
        lab.install().await?;
        apply_with_retries(
            &lab,
            &GroupManifest::remote("default", "10.200.0.0/16", "10.200.0.0/16"),
            LONG_TIMEOUT,
        )
        .await?;
        let manifest = |number| {
            ServiceManifest::new(&format!("s{number:04}"))
                .without_node_ports()
                .field("selector", json!({}))
        };
        lab.apply(&collect_manifests((0..BURST_SIZE).map(manifest))).await?;
        lab.apply(&ServiceManifest::new("z-last").without_node_ports()).await?;

        lab.start_allocator_version(version).await?;
        let api: Api<Service> = Api::namespaced(lab.client(), "default");
        let wait_for = async |name| {
            while ingress_ips(&api.get(name).await?).is_empty() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            anyhow::Ok(Instant::now())
        };
        let burst = async { anyhow::Ok((wait_for("s0000").await?, wait_for("z-last").await?)) };
        let (first, last) = tokio::time::timeout(Duration::from_mins(5), burst)
            .await
            .context("the burst")??;
        elapsed = last - first;

        let events: Api<Event> = Api::namespaced(lab.client(), "default");
        wait_until("each Service has its event", Duration::from_mins(3), async || {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let listed = events
                .list_metadata(&ListParams::default().fields("reason=AddressAssigned"))
                .await?;
            ensure!(
                listed.items.len() > BURST_SIZE as usize,
                "{} events",
                listed.items.len()
            );
            Ok(())
        })
        .await
    })?;
    Ok(elapsed)
}

#[test]
#[ignore = "a measurement: make bench"]
fn burst_rate_beside_the_last_release() -> Result<()> {
    let released = time_burst(&ProductVersion::last_release()?)?;
    let current = time_burst(&ProductVersion::current()?)?;

    let ratio = released.div_duration_f64(current);
    println!(
        "{BURST_SIZE} Services in {current:.1?} instead of {released:.1?}: {ratio:.2} times the last release's rate"
    );
    ensure!(ratio > 0.9, "slower than the last release");
    Ok(())
}
