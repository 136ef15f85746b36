//! Migrates Services from Cilium's LB-IPAM and L2 announcements, in the order of `docs/migrate.md`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{CniPlugin, DeploymentManifest, Lab, ServiceManifest, wait_until};
use futures::TryStreamExt;
use k8s_openapi::api::core::v1::Service;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::{Api, ResourceExt};

use super::site::wait_for_attached_pods;
use crate::fixtures::{LONG_TIMEOUT, ServiceClient, ingress_ips, wait_for_http, wait_for_ready_agent};

const GUIDE: &str = include_str!("../../../docs/migrate.md");

/// How long Cilium gets to react to the deletion of its pools, in seconds.
const REACTION_SECONDS: u32 = 5;

/// Each Service with the last byte of its address. Cilium chooses `mqtt`'s, and the others are static. If the Services
/// were renumbered, they would get the lowest addresses.
const SERVICES: [(&str, u8); 3] = [("dns", 53), ("ingress", 7), ("mqtt", 1)];

pub(super) async fn check_migrations(lab: &Lab) -> Result<()> {
    lab.apply(&DeploymentManifest::web("default", 1)).await?;
    wait_for_attached_pods(lab, "default", "app=web", 1).await?;
    lab.install().await?;
    let _product = lab.start_product().await?;
    for node in lab.nodes() {
        wait_for_ready_agent(lab, &node.ns).await?;
    }

    check_deletion_after_move(lab)
        .await
        .context("pools deleted right after the move")?;
    lab.kubectl(["delete", "service"].into_iter().chain(SERVICES.map(|(name, _)| name)))
        .await?;
    lab.kubectl(["delete", "servicegroups", "--all", "--namespace", "purelb"])
        .await?;
    check_documented_order(lab).await.context("the documented order")
}

/// If a user skips `defaultLBServiceIPAM: none`, Cilium clears the addresses, and the allocator restores them.
async fn check_deletion_after_move(lab: &Lab) -> Result<()> {
    let network = "10.31.200";
    serve_with_cilium(lab, network).await?;
    import_and_move(lab).await?;

    let version = services_version(lab).await?;
    delete_cilium_objects(lab).await?;
    let changes = changed_addresses(lab, network, &version).await?;
    ensure!(
        !changes.is_empty(),
        "Cilium no longer clears addresses: simplify the guide"
    );
    wait_for_services(lab, network).await
}

/// No Service is without its address at any time.
async fn check_documented_order(lab: &Lab) -> Result<()> {
    let network = "10.31.201";
    serve_with_cilium(lab, network).await?;

    let version = services_version(lab).await?;
    import_and_move(lab).await?;
    let plugin = CniPlugin::CiliumL2;
    plugin.restart_operator(lab, "default-lb-service-ipam", "none").await?;
    delete_cilium_objects(lab).await?;

    let changes = changed_addresses(lab, network, &version).await?;
    ensure!(changes.is_empty(), "addresses changed: {changes:?}");
    wait_for_services(lab, network).await
}

async fn serve_with_cilium(lab: &Lab, network: &str) -> Result<()> {
    let pool = |name: &str, first: u8, last: u8| {
        format!(
            "{{apiVersion: cilium.io/v2, kind: CiliumLoadBalancerIPPool, metadata: {{name: {name}}}, \
             spec: {{blocks: [{{start: {network}.{first}, stop: {network}.{last}}}]}}}}"
        )
    };
    let policy = "{apiVersion: cilium.io/v2alpha1, kind: CiliumL2AnnouncementPolicy, metadata: {name: lan}, \
                  spec: {loadBalancerIPs: true, interfaces: [eth0]}}";
    lab.apply(&pool("lan", 1, 99)).await?;
    lab.apply(policy).await?;

    for (name, byte) in SERVICES {
        let mut service = ServiceManifest::web(name);
        if name != "mqtt" {
            service = service.annotation("lbipam.cilium.io/ips", &format!("{network}.{byte}"));
        }
        lab.apply(&service).await?;
    }
    wait_for_services(lab, network).await?;

    // Cilium moves Services to a remaining pool when it deletes another.
    lab.apply(&pool("spare", 200, 209)).await.map(drop)
}

/// Steps 1 and 2. Until the move, all advice must say that the pools stay.
async fn import_and_move(lab: &Lab) -> Result<()> {
    let imported = lab.run_plugin(["import", "--without-services"]).await?;
    let warning = "keep its CiliumLoadBalancerIPPools until kubectl purelb move";
    ensure!(imported.stderr.contains(warning), "{}", imported.stderr);
    let path = "/run/lab/groups.yaml";
    std::fs::write(lab.host_path(path), imported.into_stdout()?)?;
    lab.kubectl(["apply", "--server-side", "--field-manager", "purelb-import", "-f", path])
        .await?;

    let findings = lab.run_plugin(["check", "-o", "json"]).await?.stdout;
    ensure!(
        findings.contains("First take over its Services with kubectl purelb move"),
        "{findings}"
    );

    wait_until("all Services can move", LONG_TIMEOUT, async || {
        lab.run_plugin(["move", "--dry-run"]).await?.into_stdout()
    })
    .await?;
    let moved = lab.run_plugin(["move", "--yes"]).await?.into_stdout()?;
    println!("{moved}");
    ensure!(moved.contains("3 Services moved"), "{moved}");
    Ok(())
}

/// Runs the guide's command.
async fn delete_cilium_objects(lab: &Lab) -> Result<()> {
    let command = GUIDE.lines().find(|line| line.starts_with("    kubectl delete cilium"));
    let command = command.context("the guide doesn't delete Cilium's pools")?;
    lab.kubectl_script(command).await.map(drop)
}

/// Waits until each Service has its address, and responds to a client that has to resolve it again.
async fn wait_for_services(lab: &Lab, network: &str) -> Result<()> {
    lab.exec("client", ["ip", "neighbor", "flush", "all"]).await?;
    let services = ServiceClient::new(lab, "default", Duration::from_mins(2));
    for (name, byte) in SERVICES {
        let ip = format!("{network}.{byte}");
        services.wait_for_ingress(name, &[&ip]).await?;
        wait_for_http(lab, "client", &ip, Duration::from_mins(2)).await?;
    }
    Ok(())
}

async fn services_version(lab: &Lab) -> Result<String> {
    let api: Api<Service> = Api::default_namespaced(lab.client());
    let services = api.list(&ListParams::default()).await?;
    services.metadata.resource_version.context("the list has no version")
}

/// Each state since `version` in which a Service lacked its address.
async fn changed_addresses(lab: &Lab, network: &str, version: &str) -> Result<Vec<String>> {
    let api: Api<Service> = Api::default_namespaced(lab.client());
    let events = api
        .watch(&WatchParams::default().timeout(REACTION_SECONDS), version)
        .await?;

    let mut changes = Vec::new();
    for event in events.try_collect::<Vec<_>>().await? {
        ensure!(!matches!(event, WatchEvent::Error(_)), "{event:?}");
        let WatchEvent::Modified(service) = event else { continue };
        let (name, ips) = (service.name_any(), ingress_ips(&service));
        if SERVICES
            .iter()
            .any(|(known, byte)| *known == name && ips != [format!("{network}.{byte}")])
        {
            changes.push(format!("{name}: {ips:?}"));
        }
    }
    Ok(changes)
}
