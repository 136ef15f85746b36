//! Runs a command on a lab that is prepared for Kubernetes' own load-balancer specs. `e2e/conformance/run` calls it.
//!
//!     conformance DIRECTORY COMMAND...     DIRECTORY is the one that `e2e/conformance/build` prints

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::{CHART_DIR, NAMESPACE};
use e2e::{Lab, LabOptions, wait_until};

const POLICIES: &str = include_str!("../../conformance/policies.yaml");
const SERVICE_GROUP: &str = include_str!("../../conformance/group.yaml");
const SETUP_TIMEOUT: Duration = Duration::from_mins(2);

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = PathBuf::from(arguments.next().context("usage: conformance DIRECTORY COMMAND...")?);
    let command: Vec<_> = arguments.collect();
    let options = LabOptions {
        name: Some("conformance".into()),
        kubelets: true,
        ..LabOptions::default()
    };

    Lab::run(options, async |lab| {
        let environment = [("KUBECONFIG", lab.admin_kubeconfig())];
        apply_policies(&lab).await?;
        lab.import_image(&directory.join("agnhost.tar")).await?;
        let dns = directory.join("dns");
        let _dns = lab.start_process("m", "dns", [dns.to_string_lossy()], &environment)?;

        let install = ["install", "purelb", CHART_DIR, "--namespace", NAMESPACE];
        lab.helm(install.into_iter().chain(["--create-namespace", "--wait"]))
            .await?;
        lab.apply(SERVICE_GROUP).await?;

        // One spec takes a client in the nodes' /16 for a node that hides the real client.
        let status = lab.run_interactive("outside", command, &environment).await?;
        ensure!(status.success(), "the specs failed ({status})");
        Ok(())
    })
}

/// Applies the admission policies, and waits until the Nodes list IPv4 addresses only.
async fn apply_policies(lab: &Lab) -> Result<()> {
    // kube-proxy exits when the addresses of its Node change.
    for node in lab.nodes() {
        lab.kill_proxy(&node.ns).await?;
    }

    lab.apply(POLICIES).await?;
    let addresses = "jsonpath={.items[*].status.addresses[*].address}";
    wait_until("the Nodes list IPv4 addresses only", SETUP_TIMEOUT, async || {
        // A kubelet writes an unchanged status only every five minutes.
        for node in lab.nodes() {
            lab.patch_status("node", "default", &node.name, serde_json::json!({}))
                .await?;
        }
        let listed = lab.kubectl(["get", "nodes", "--output", addresses]).await?;
        ensure!(!listed.contains(':'), "{listed}");
        Ok(())
    })
    .await?;

    lab.nodes().iter().try_for_each(|node| lab.start_proxy(&node.ns))
}
