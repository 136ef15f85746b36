//! A removal of the product takes its addresses off the nodes. `helm.rs` and `manifest.rs` end with the other two ways.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{GroupManifest, Lab, ServiceManifest, assert_stays, join_manifests, wait_until};
use serde_json::{Value, json};

use super::cluster::{manifest_path, wait_for_web_vip, with_kubelets};
use crate::fixtures::{LONG_TIMEOUT, VERY_LONG_TIMEOUT, apply_with_retries, get_field, merge_patch};

/// Only w11 may announce these, so its agent leaves them on the node whenever it expects a successor.
const EDGE_VIPS: [&str; 2] = ["10.31.200.1", "10.200.0.1"];
const AGENT_ROLE: &str = "role/purelb:lbnodeagent";

#[test]
fn deleted_namespace_takes_addresses_and_rollback_does_not() -> Result<()> {
    Lab::run(with_kubelets(), async |lab| {
        lab.install_with_kubectl().await?;
        apply_with_retries(&lab, &edge_objects(&lab)?, LONG_TIMEOUT).await?;
        lab.kubectl(["apply", "-f", &manifest_path("web.yaml")]).await?;
        wait_for_web_vip(&lab, "local").await?;
        wait_for_web_vip(&lab, "routed").await?;
        wait_for_agents(&lab).await?;
        wait_until("w11 has its addresses", VERY_LONG_TIMEOUT, || check_edge_vips(&lab)).await?;

        check_rollback_keeps_addresses(&lab).await.context("rollback")?;

        let delete_namespace = lab.kubectl(["delete", "namespace", NAMESPACE, "--timeout=3m"]);
        check_nodes_clean_after(&lab, delete_namespace).await?;
        lab.check_processes()
    })
}

/// Runs a removal, and checks that no node keeps an address of a Service or the port filter.
pub(crate) async fn check_nodes_clean_after(lab: &Lab, removal: impl Future<Output = Result<String>>) -> Result<()> {
    let path = "jsonpath={.items[*].status.loadBalancer.ingress[*].ip}";
    let vips = lab.kubectl(["get", "services", "-A", "-o", path]).await?;
    wait_until("the nodes have all addresses", LONG_TIMEOUT, async || {
        for vip in vips.split(' ') {
            ensure!(!lab.nodes_with_address(vip, None).await?.is_empty(), "none has {vip}");
        }
        Ok(())
    })
    .await?;

    removal.await?;

    wait_until("the nodes are clean", LONG_TIMEOUT, async || {
        for vip in vips.split(' ') {
            lab.check_holders(vip, None, &[]).await?;
        }
        for node in lab.nodes() {
            let tables = lab.exec(&node.ns, ["nft", "list", "tables"]).await?;
            ensure!(
                !["purelb-ports", "purelb-traffic", "purelb-yield"]
                    .iter()
                    .any(|name| tables.contains(name)),
                "{} has {tables}",
                node.ns
            );
        }
        Ok(())
    })
    .await
}

fn edge_objects(lab: &Lab) -> Result<String> {
    let selector = json!({"matchLabels": {"kubernetes.io/hostname": lab.node("w11")?.name}});
    let [local, routed] = EDGE_VIPS;
    Ok(join_manifests(&[
        &GroupManifest::local("edge", local, "10.31.0.0/16").field("nodeSelector", selector.clone()),
        &GroupManifest::remote("edge-routed", routed, "10.200.0.0/24").field("nodeSelector", selector),
        &ServiceManifest::new("edge").group("edge"),
        &ServiceManifest::new("edge-routed").group("edge-routed"),
    ]))
}

async fn check_edge_vips(lab: &Lab) -> Result<()> {
    for vip in EDGE_VIPS {
        lab.check_holders(vip, None, &["w11"]).await?;
    }
    Ok(())
}

async fn wait_for_agents(lab: &Lab) -> Result<()> {
    let command = format!("rollout status daemonset/lbnodeagent -n {NAMESPACE} --timeout=2m");
    lab.kubectl(command.split(' ')).await.map(drop)
}

/// Replaces the agent of w11 while its Role lacks the permission to read the namespace.
async fn check_rollback_keeps_addresses(lab: &Lab) -> Result<()> {
    let rules: Vec<Value> = serde_json::from_str(&get_field(lab, NAMESPACE, AGENT_ROLE, "{.rules}").await?)?;
    let mut old_rules = rules.clone();
    old_rules.retain(|rule| rule.get("resources") != Some(&json!(["namespaces"])));
    ensure!(old_rules != rules, "no rule for namespaces: {rules:?}");
    merge_patch(lab, AGENT_ROLE, &json!({"rules": old_rules}).to_string()).await?;

    let node = &lab.node("w11")?.name;
    let command = format!("delete pods -n {NAMESPACE} -l component=lbnodeagent --field-selector=spec.nodeName={node}");
    let replace_agent = async {
        let deleted = lab.kubectl(command.split(' ')).await?;
        ensure!(deleted.contains("lbnodeagent-"), "{deleted}");
        wait_for_agents(lab).await
    };
    tokio::select! {
        result = replace_agent => result?,
        result = assert_stays("w11 has its addresses", Duration::MAX, || check_edge_vips(lab)) => result?,
    }

    merge_patch(lab, AGENT_ROLE, &json!({"rules": rules}).to_string()).await
}
