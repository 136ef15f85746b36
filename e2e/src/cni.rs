//! Real CNI plugins: their daemons on the nodes, and the calls that attach Pods.
//!
//! `CNI_PLUGINS` names a directory with the programs. The lab applies the objects of a plugin's manifest, and runs the
//! programs of its workloads itself, each in the [`node_sandbox`] of its node.

mod calico;
mod cilium;
mod flannel;
pub(crate) mod node_sandbox;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::Value;

use self::calico::Backend;
use crate::artifact_paths::cni_dir;
use crate::lab::Lab;
use crate::net::{CniPlugin, LabNode};
use crate::process::CommandSpec;
use crate::wait::wait_until;

/// The directory of Debian's `containernetworking-plugins`.
const REFERENCE_PLUGINS_DIR: &str = "/usr/lib/cni";

/// Cilium compiles and loads BPF programs for a Pod, which takes minutes on a busy machine.
const ATTACH_TIMEOUT: Duration = Duration::from_mins(10);

impl CniPlugin {
    const fn name(self) -> &'static str {
        match self {
            Self::Calico | Self::CalicoVxlan => "calico",
            Self::Cilium | Self::CiliumDsr | Self::CiliumL2 => "cilium",
            Self::Flannel => "flannel",
        }
    }

    /// The directory with the plugin's programs in `bin`, and its source tree in `source`.
    pub(crate) fn directory(self) -> Result<PathBuf> {
        cni_dir(self.name())
    }

    /// Starts the plugin's daemons, and waits until all nodes can attach Pods.
    pub(crate) async fn start(self, lab: &Lab) -> Result<()> {
        match self {
            Self::Calico => Box::pin(calico::start(lab, &self.directory()?, Backend::Bird)).await,
            Self::CalicoVxlan => Box::pin(calico::start(lab, &self.directory()?, Backend::Vxlan)).await,
            Self::Cilium => cilium::start(lab, &self.directory()?, cilium::VXLAN_VALUES).await,
            Self::CiliumDsr => cilium::start(lab, &self.directory()?, cilium::DSR_VALUES).await,
            Self::CiliumL2 => cilium::start(lab, &self.directory()?, cilium::L2_VALUES).await,
            Self::Flannel => flannel::start(lab, &self.directory()?).await,
        }
    }

    /// Stops the plugin's daemon on a node, and starts it again.
    pub async fn restart(self, lab: &Lab, ns: &str) -> Result<()> {
        let node = lab.node(ns)?;
        match self {
            Self::Calico => calico::restart(lab, node, &self.directory()?, Backend::Bird).await,
            Self::CalicoVxlan => calico::restart(lab, node, &self.directory()?, Backend::Vxlan).await,
            Self::Cilium | Self::CiliumDsr | Self::CiliumL2 => cilium::restart(lab, node, &self.directory()?).await,
            Self::Flannel => flannel::restart(lab, node, &self.directory()?).await,
        }
    }

    /// Changes a key of the `ConfigMap` `cilium-config`, and restarts Cilium's operator.
    pub async fn restart_operator(self, lab: &Lab, key: &str, value: &str) -> Result<()> {
        cilium::restart_operator(lab, &self.directory()?, key, value).await
    }

    /// Attaches the network namespace `ns` for a Pod, and returns its addresses. Retries like a kubelet.
    pub(crate) async fn attach(self, lab: &Lab, node: &LabNode, ns: &str, pod: &Pod) -> Result<(Ipv4Addr, Ipv6Addr)> {
        let result = wait_until(&format!("{ns} is attached"), ATTACH_TIMEOUT, async || {
            let result = self.call(lab, "ADD", node, ns, pod).await;
            if result.is_err() {
                self.detach(lab, node, ns, pod).await?;
            }
            result
        })
        .await?;
        parse_addresses(&result).with_context(|| format!("the plugin's result {result}"))
    }

    pub(crate) async fn detach(self, lab: &Lab, node: &LabNode, ns: &str, pod: &Pod) -> Result<()> {
        self.call(lab, "DEL", node, ns, pod).await.map(drop)
    }

    /// Runs the plugin as a container runtime does (CNI specification, section 2), and returns its output.
    async fn call(self, lab: &Lab, command: &str, node: &LabNode, ns: &str, pod: &Pod) -> Result<String> {
        let (plugin_dir, config) = match self {
            Self::Calico | Self::CalicoVxlan => (
                self.directory()?.join("bin"),
                Box::pin(calico::network_config(lab, node)).await?,
            ),
            Self::Cilium | Self::CiliumDsr | Self::CiliumL2 => {
                (self.directory()?.join("bin"), cilium::network_config())
            }
            Self::Flannel => (REFERENCE_PLUGINS_DIR.into(), flannel::network_config(lab, node).await?),
        };
        let executable = plugin_dir.join(config["type"].as_str().context("a network without a type")?);

        let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
        let uid = pod.uid().context("a Pod without a UID")?;
        let arguments = format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={uid}");
        let mut program = CommandSpec::new([executable.to_string_lossy()])
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", uid.replace('-', ""))
            .env("CNI_NETNS", format!("/run/netns/{ns}"))
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", plugin_dir)
            .env("CNI_ARGS", arguments);
        program.stdin = Some(config.to_string());

        node_sandbox::run(lab, node, program).await
    }
}

/// The address of each family in the result of `ADD`.
fn parse_addresses(result: &str) -> Result<(Ipv4Addr, Ipv6Addr)> {
    let result: Value = serde_json::from_str(result)?;
    let (mut ipv4, mut ipv6) = (None, None);
    for entry in result["ips"].as_array().into_iter().flatten() {
        match entry["address"].as_str().unwrap_or_default().parse::<IpNet>()?.addr() {
            IpAddr::V4(address) => ipv4 = Some(address),
            IpAddr::V6(address) => ipv6 = Some(address),
        }
    }
    ipv4.zip(ipv6).context("an address of each family is needed")
}

/// Applies a plugin's manifest without its workloads, and returns the applied objects.
async fn apply_without_workloads(lab: &Lab, manifest: &str) -> Result<Vec<Value>> {
    let mut objects: Vec<Value> = serde_saphyr::from_multiple(manifest).context("reading the plugin's manifest")?;
    objects.retain(|object| !matches!(object["kind"].as_str(), None | Some("DaemonSet" | "Deployment")));

    for object in &objects {
        lab.apply(&object.to_string()).await?;
    }
    Ok(objects)
}
