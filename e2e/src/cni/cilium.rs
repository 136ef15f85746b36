//! Cilium: the operator on the first node and an agent on each node, with the rights and settings of its chart.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{apply_without_workloads, node_sandbox};
use crate::lab::{Lab, ProxyMode};
use crate::net::LabNode;
use crate::process::CommandSpec;
use crate::wait::wait_until;

const NAMESPACE: &str = "kube-system";
/// Has one file for each key of the chart's `ConfigMap`, like the volume of a Pod.
const CONFIG_DIR: &str = "/run/lab/cilium-config";
/// Replaces `/var/lib/cilium`, which the nodes would share.
const LIB_DIR: &str = "/run/cilium/lib";
/// The directory of the script `clang`, which caches compiled BPF programs.
const CLANG_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cni");

/// The values that differ from the chart's defaults. Envoy is no Go program, and Hubble needs certificates.
const CHART_VALUES: &str = "ipam.mode=kubernetes,ipv6.enabled=true,bgpControlPlane.enabled=true,\
                            hubble.enabled=false,envoy.enabled=false,l7Proxy=false";

pub(super) const VXLAN_VALUES: &str = "routingMode=tunnel";
pub(super) const L2_VALUES: &str = "routingMode=tunnel,l2announcements.enabled=true";
pub(super) const DSR_VALUES: &str = "routingMode=native,autoDirectNodeRoutes=true,ipv4NativeRoutingCIDR=10.244.0.0/16,\
                                     ipv6NativeRoutingCIDR=fd00:10:244::/48,loadBalancer.algorithm=maglev,\
                                     loadBalancer.mode=dsr";

const AGENT_HEALTH_URL: &str = "http://127.0.0.1:9879/healthz";

/// Settings whose values in the chart are paths of the container's volumes.
const PATH_SETTINGS: [(&str, &str); 2] = [
    ("procfs", "/proc"),
    ("write-cni-conf-when-ready", "/run/cilium/05-cilium.conflist"),
];

/// Each agent compiles its BPF programs, which takes a quarter of an hour on an overloaded machine.
const START_TIMEOUT: Duration = Duration::from_mins(20);
const RESTART_TIMEOUT: Duration = Duration::from_mins(3);

pub(super) async fn start(lab: &Lab, directory: &Path, routing_values: &str) -> Result<()> {
    install_chart(lab, directory, routing_values).await?;
    start_operator(lab, directory).await?;

    for node in lab.nodes() {
        copy_bpf_sources(lab, node, directory).await?;
        start_agent(lab, node, directory).await?;
    }
    for node in lab.nodes() {
        // The inner error ends the wait at once.
        wait_until(
            &format!("Cilium on {} is ready", node.ns),
            START_TIMEOUT,
            async || match lab.check_processes() {
                Ok(()) => check_ready(lab, node).await.map(Ok),
                Err(exit) => Ok(Err(exit)),
            },
        )
        .await??;
    }
    Ok(())
}

pub(super) async fn restart(lab: &Lab, node: &LabNode, directory: &Path) -> Result<()> {
    node_sandbox::stop_daemon(lab, node, "cilium-agent").await?;
    start_agent(lab, node, directory).await?;

    let curl = ["curl", "--silent", "--fail", AGENT_HEALTH_URL];
    let is_healthy = || lab.exec(&node.ns, curl);
    wait_until("Cilium is healthy again", RESTART_TIMEOUT, is_healthy)
        .await
        .map(drop)
}

pub(super) async fn restart_operator(lab: &Lab, directory: &Path, key: &str, value: &str) -> Result<()> {
    let first_node = lab.nodes().first().context("a lab has a node")?;
    node_sandbox::stop_daemon(lab, first_node, "cilium-operator").await?;
    std::fs::write(lab.host_path(CONFIG_DIR).join(key), value)?;

    // The new operator has started LB-IPAM once its log has one more of these lines.
    let log = lab.log_dir().join(format!("cilium-operator-{}.log", first_node.ns));
    let count_starts = || {
        anyhow::Ok(
            std::fs::read_to_string(&log)?
                .matches("LB-IPAM done initializing")
                .count(),
        )
    };
    let earlier_starts = count_starts()?;
    start_operator(lab, directory).await?;
    wait_until("LB-IPAM runs again", RESTART_TIMEOUT, async || {
        ensure!(count_starts()? > earlier_starts, "see {}", log.display());
        Ok(())
    })
    .await
}

pub(super) fn network_config() -> Value {
    json!({"cniVersion": "1.0.0", "name": "cilium", "type": "cilium-cni"})
}

/// Applies the chart's objects, and writes its settings to [`CONFIG_DIR`].
async fn install_chart(lab: &Lab, directory: &Path, routing_values: &str) -> Result<()> {
    let chart = directory.join("source/install/kubernetes/cilium");
    let replaces_proxy = lab.proxy_mode() == ProxyMode::None;
    let values = format!("--set={CHART_VALUES},{routing_values},kubeProxyReplacement={replaces_proxy}");
    let version = format!("--kube-version={}", lab.client().apiserver_version().await?.git_version);
    let template = [
        "template",
        "cilium",
        &chart.to_string_lossy(),
        "-n",
        NAMESPACE,
        &values,
        &version,
    ];
    let objects = apply_without_workloads(lab, &lab.helm(template).await?).await?;

    let config_map = objects
        .iter()
        .find(|object| object["kind"] == "ConfigMap" && object["metadata"]["name"] == "cilium-config");
    let settings = config_map.and_then(|object| object["data"].as_object());
    let settings = settings
        .context("the chart has no cilium-config")?
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()));

    let config_dir = lab.host_path(CONFIG_DIR);
    std::fs::create_dir(&config_dir)?;
    for (key, value) in settings.chain(PATH_SETTINGS) {
        std::fs::write(config_dir.join(key), value)?;
    }
    Ok(())
}

async fn copy_bpf_sources(lab: &Lab, node: &LabNode, directory: &Path) -> Result<()> {
    let sources = directory.join("source/bpf");
    let copy = r#"mkdir "$1"; cp -r "$0" "$1""#;
    let copy = CommandSpec::new(["sh", "-ec", copy, &sources.to_string_lossy(), LIB_DIR]);
    node_sandbox::run(lab, node, copy).await.map(drop)
}

async fn start_operator(lab: &Lab, directory: &Path) -> Result<()> {
    let first_node = lab.nodes().first().context("a lab has a node")?;
    let executable = directory.join("bin/cilium-operator-generic");
    let operator = daemon_program(lab, first_node, &executable, "cilium-operator").await?;
    node_sandbox::start_daemon(lab, first_node, "cilium-operator", operator)
}

async fn start_agent(lab: &Lab, node: &LabNode, directory: &Path) -> Result<()> {
    // The agent looks for `clang` and `cilium-health-responder` in PATH.
    let bin_dir = directory.join("bin");
    let path = format!("{CLANG_DIR}:{}:{}", bin_dir.display(), std::env::var("PATH")?);
    let agent = daemon_program(lab, node, &bin_dir.join("cilium-agent"), "cilium")
        .await?
        .flag("lib-dir", LIB_DIR)
        .env("PATH", path)
        .env("GOMEMLIMIT", "1GiB");
    node_sandbox::start_daemon(lab, node, "cilium-agent", agent)
}

async fn daemon_program(lab: &Lab, node: &LabNode, executable: &Path, account: &str) -> Result<CommandSpec> {
    let kubeconfig = lab.node_kubeconfig(NAMESPACE, account, &node.name).await?;
    Ok(CommandSpec::new([executable.to_string_lossy()])
        .flag("config-dir", CONFIG_DIR)
        .flag("k8s-kubeconfig-path", kubeconfig)
        .env("K8S_NODE_NAME", &node.name)
        .env("CILIUM_K8S_NAMESPACE", NAMESPACE))
}

/// Checks that the agent has loaded the programs of its health endpoint, which are those of all Pods. The agent reports
/// health long before that.
async fn check_ready(lab: &Lab, node: &LabNode) -> Result<()> {
    let find = CommandSpec::new(["find", "/sys/fs/bpf/cilium/endpoints", "-name", "cil_from_container"]);
    let links = node_sandbox::run(lab, node, find).await?;
    ensure!(!links.is_empty(), "no endpoint has its programs");
    Ok(())
}
