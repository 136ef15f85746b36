//! Flannel: flanneld on each node, with the rights and arguments of its manifest.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use ipnet::IpNet;
use serde_json::{Value, json};

use super::{apply_without_workloads, node_sandbox};
use crate::control_plane::POD_NETWORKS;
use crate::lab::Lab;
use crate::net::LabNode;
use crate::process::CommandSpec;
use crate::wait::wait_until;

const CONFIG_FILE: &str = "/run/lab/flannel.json";
const START_TIMEOUT: Duration = Duration::from_mins(2);

pub(super) async fn start(lab: &Lab, directory: &Path) -> Result<()> {
    let manifest = std::fs::read_to_string(directory.join("source/Documentation/kube-flannel.yml"))?;
    apply_without_workloads(lab, &manifest).await?;

    let (ipv4, ipv6) = POD_NETWORKS.split_once(',').context("a Pod network of each family")?;
    let config = json!({"Network": ipv4, "EnableIPv6": true, "IPv6Network": ipv6, "Backend": {"Type": "vxlan"}});
    std::fs::write(lab.host_path(CONFIG_FILE), config.to_string())?;

    // A kubelet sets this annotation, and flanneld crashes on a Node without any.
    let annotation = "volumes.kubernetes.io/controller-managed-attach-detach=true";
    lab.kubectl(["annotate", "nodes", "--all", annotation]).await?;

    for node in lab.nodes() {
        start_flanneld(lab, node, directory).await?;
    }
    for node in lab.nodes() {
        wait_until(&format!("{} has its subnets", node.ns), START_TIMEOUT, async || {
            lab.check_processes()?;
            network_config(lab, node).await
        })
        .await?;
    }
    Ok(())
}

pub(super) async fn restart(lab: &Lab, node: &LabNode, directory: &Path) -> Result<()> {
    node_sandbox::stop_daemon(lab, node, "flanneld").await?;
    start_flanneld(lab, node, directory).await
}

async fn start_flanneld(lab: &Lab, node: &LabNode, directory: &Path) -> Result<()> {
    let kubeconfig = lab.service_account_kubeconfig("kube-flannel", "flannel").await?;
    let flanneld = directory.join("bin/flanneld");
    let program = CommandSpec::new([&flanneld.to_string_lossy(), "--ip-masq", "--kube-subnet-mgr"])
        .flag("kubeconfig-file", kubeconfig)
        .flag("net-config-path", CONFIG_FILE)
        .env("NODE_NAME", &node.name);
    node_sandbox::start_daemon(lab, node, "flanneld", program.single_threaded())
}

/// The configuration that Flannel's own plugin derives from flanneld's `subnet.env`, and delegates to `bridge`.
pub(super) async fn network_config(lab: &Lab, node: &LabNode) -> Result<Value> {
    let variables = node_sandbox::run(lab, node, CommandSpec::new(["cat", "/run/flannel/subnet.env"])).await?;
    let variable = |name: &str| {
        let value = variables
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.with_context(|| format!("no {name} in subnet.env"))
    };
    let network = |name| anyhow::Ok(variable(name)?.parse::<IpNet>()?.trunc().to_string());

    Ok(json!({
        "cniVersion": "0.3.1",
        "name": "cbr0",
        "type": "bridge",
        "hairpinMode": true,
        "isGateway": true,
        "isDefaultGateway": true,
        "ipMasq": false,
        "mtu": variable("FLANNEL_MTU")?.parse::<u16>()?,
        "ipam": {
            "type": "host-local",
            "dataDir": "/run/flannel/ipam",
            "ranges": [[{"subnet": network("FLANNEL_SUBNET")?}], [{"subnet": network("FLANNEL_IPV6_SUBNET")?}]],
            "routes": [{"dst": network("FLANNEL_NETWORK")?}, {"dst": network("FLANNEL_IPV6_NETWORK")?}],
        },
    }))
}
