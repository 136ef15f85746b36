//! Mistakes of new users whose messages depend on the kernel or on Kubernetes' controllers.

use anyhow::{Result, ensure};
use e2e::{DeploymentManifest, GroupManifest, Lab, ServiceManifest, join_manifests};
use serde_json::json;

use crate::fixtures::{
    LONG_TIMEOUT, ServiceClient, WAIT_TIMEOUT, annotate_service, apply_with_retries, get_field, local_group,
    options_with_nodes, shared_dns_services, wait_for_announced_reason, wait_for_check_output,
};
use crate::vlan::site::run_script;

const GATEWAY: &str = "10.31.254.251";

#[test]
fn pool_with_the_gateway_serves_from_its_other_addresses() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        let group = GroupManifest::local("default", &format!("{GATEWAY}-10.31.255.30"), "10.31.0.0/16");
        apply_with_retries(&lab, &group, LONG_TIMEOUT).await?;
        let warning = format!("{GATEWAY} is the gateway of Node");
        wait_for_check_output(&lab, &["PLB303", &warning], WAIT_TIMEOUT).await?;

        // More hosts follow the gateway than a Service may move.
        let script = "for host in 252 253 254; do ip address add 10.31.254.$host/16 dev eth0; done";
        run_script(&lab, "client", script).await?;
        lab.apply(&ServiceManifest::new("web")).await?;
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        services.wait_for_ingress("web", &["10.31.255.30"]).await?;
        wait_for_announced_reason(&lab, "web", "Announced").await?;

        let events = get_field(&lab, "default", "events", "{.items[*].message}").await?;
        ensure!(!events.contains(GATEWAY), "{events}");
        Ok(())
    })
}

#[test]
fn advice_after_a_corrected_pool_works() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        let example = GroupManifest::local("default", "192.168.1.200-192.168.1.230", "192.168.1.0/24");
        let objects = join_manifests(&[&example, &ServiceManifest::new("web"), &shared_dns_services()]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        services.wait_for_event("web", "Correct the pool").await?;

        lab.apply(&local_group()).await?;
        let advice = "annotate the Service with purelb.io/re-evaluate=true";
        services.wait_for_event("web", advice).await?;
        services.wait_for_event("dns-tcp", "a new key").await?;

        annotate_service(&lab, "web", "purelb.io/re-evaluate=true").await?;
        lab.kubectl_script(
            "kubectl annotate service dns-tcp dns-udp --overwrite purelb.io/allow-shared-ip=new \
             purelb.io/re-evaluate=true",
        )
        .await?;
        for name in ["web", "dns-tcp", "dns-udp"] {
            wait_for_announced_reason(&lab, name, "Announced").await?;
        }
        Ok(())
    })
}

#[test]
fn check_names_pod_security_and_an_unknown_target_port() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        let service = ServiceManifest::web("web").ports(json!([{"port": 80, "targetPort": "htpp"}]));
        let objects = join_manifests(&[&local_group(), &DeploymentManifest::web("default", 1), &service]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;

        // Without a kubelet, nothing removes the taint that keeps the DaemonSet's Pods away.
        lab.kubectl_script(
            "kubectl label namespace purelb --overwrite pod-security.kubernetes.io/enforce=baseline
             kubectl delete pods -n purelb -l component=lbnodeagent --force
             kubectl taint nodes --all node.kubernetes.io/not-ready-",
        )
        .await?;
        let expected = ["Pod Security rejects the agents", "targetPort \"htpp\" (port 80)"];
        wait_for_check_output(&lab, &expected, WAIT_TIMEOUT).await
    })
}
