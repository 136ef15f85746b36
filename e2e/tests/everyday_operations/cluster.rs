//! The cluster under test, and what the operations have done to it so far.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use e2e::{DeploymentManifest, Lab, LabNode, LabOptions, Process, ProxyMode, join_manifests, wait_until};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::services::{DAEMON_SET, DEPLOYMENT, TestService};
use crate::fixtures::{LONG_TIMEOUT, options_with_nodes, options_with_proxy};
use crate::vlan::site::run_script;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterKind {
    Defaults,
    /// `sendFlowsOn: false`.
    WithoutForwarding,
    SingleNode,
    /// As kubeadm sets it up: the control plane has the exclusion label, and kube-proxy uses iptables.
    ExcludedControlPlane,
}

impl ClusterKind {
    pub(super) fn lab_options(self) -> LabOptions {
        match self {
            Self::Defaults | Self::WithoutForwarding => LabOptions::default(),
            Self::SingleNode => options_with_nodes(1),
            Self::ExcludedControlPlane => options_with_proxy(ProxyMode::Iptables),
        }
    }

    pub(super) const fn forwards(self) -> bool {
        matches!(self, Self::Defaults | Self::ExcludedControlPlane)
    }
}

/// Decides which invariants apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// The target node has no agent.
    AgentAbsent,
    /// The target node is off, but Kubernetes still lists its Pods as ready.
    PoweredOff,
    /// No node has an agent, and the VIPs were added to the target node by hand.
    Uninstalled,
}

#[derive(Clone, Debug)]
pub(super) struct ReadyPod {
    pub(super) name: String,
    pub(super) app: String,
    pub(super) node: String,
    pub(super) ips: Vec<String>,
    image: String,
}

impl ReadyPod {
    /// The name that its responses carry.
    pub(super) fn id(&self) -> String {
        format!("default/{}", self.name)
    }

    fn from_pod(pod: &Pod) -> Option<Self> {
        let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
        let is_ready = status
            .conditions
            .iter()
            .flatten()
            .any(|condition| condition.type_ == "Ready" && condition.status == "True");
        if !is_ready || pod.metadata.deletion_timestamp.is_some() {
            return None;
        }

        Some(Self {
            name: pod.name_any(),
            app: pod.labels().get("app")?.clone(),
            node: spec.node_name.clone()?,
            ips: status.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect(),
            image: spec.containers.first()?.image.clone()?,
        })
    }
}

/// The nodes that hold each address.
pub(super) type VipHolders<'a> = BTreeMap<IpAddr, Vec<&'a LabNode>>;

pub(super) struct Cluster<'a> {
    pub(super) lab: &'a Lab,
    pub(super) kind: ClusterKind,
    pub(super) phase: Phase,
    /// The node that operations act on. It is the preferred owner of all local VIPs.
    pub(super) target: &'a LabNode,
    pub(super) is_target_cordoned: bool,
    pub(super) is_target_selected: bool,
    pub(super) excluded_nodes: BTreeSet<&'a str>,
    pub(super) allocator: Option<Process>,
    /// By node name.
    pub(super) agents: BTreeMap<&'a str, Process>,
    pub(super) services: Vec<TestService>,
    /// When each VIP last responded. Older events don't explain an outage.
    pub(super) last_served: BTreeMap<IpAddr, Timestamp>,
    pub(super) deployment_node: &'a LabNode,
    pub(super) replicas: usize,
    pub(super) image_tag: u32,
    pub(super) endpoints: Vec<ReadyPod>,
    /// Pods that still run, but that no Service selects any more.
    pub(super) former_endpoints: Vec<ReadyPod>,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(lab: &'a Lab, kind: ClusterKind) -> Result<Self> {
        let target = lab.node(if kind == ClusterKind::SingleNode { "m" } else { "w11" })?;
        Ok(Self {
            lab,
            kind,
            phase: Phase::Running,
            target,
            is_target_cordoned: false,
            is_target_selected: true,
            excluded_nodes: BTreeSet::new(),
            allocator: None,
            agents: BTreeMap::new(),
            services: Vec::new(),
            last_served: BTreeMap::new(),
            deployment_node: target,
            replicas: 1,
            image_tag: 1,
            endpoints: Vec::new(),
            former_endpoints: Vec::new(),
        })
    }

    pub(super) fn services_and_twins(&self) -> impl Iterator<Item = TestService> {
        self.services.iter().flat_map(|service| [*service, service.twin()])
    }

    pub(super) fn endpoints_of(&self, app: &str) -> impl Iterator<Item = &ReadyPod> {
        self.endpoints.iter().filter(move |pod| pod.app == app)
    }

    pub(super) fn may_announce(&self, node: &str) -> bool {
        !self.excluded_nodes.contains(node) && (self.is_target_selected || node != self.target.name)
    }

    pub(super) fn is_cordoned(&self, node: &str) -> bool {
        self.is_target_cordoned && node == self.target.name
    }

    pub(super) fn pod_api(&self) -> Api<Pod> {
        Api::namespaced(self.lab.client(), "default")
    }

    /// Applies the Deployment and the DaemonSet, and waits until they have rolled out.
    pub(super) async fn roll_out(&mut self) -> Result<()> {
        let image = format!("web:{}", self.image_tag);
        let deployment = DeploymentManifest::web("default", self.replicas)
            .on_node(&self.deployment_node.name)
            .container(&image);
        let labels = json!({"app": DAEMON_SET});
        // Without kubelets, the nodes keep their not-ready taint.
        let spec = json!({"containers": [{"name": "web", "image": image}], "tolerations": [{"operator": "Exists"}]});
        let pod = json!({"metadata": {"labels": labels}, "spec": spec});
        let daemon_set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": DAEMON_SET},
            "spec": {"selector": {"matchLabels": labels}, "template": pod}});
        self.lab.apply(&join_manifests(&[&deployment, &daemon_set])).await?;

        let is_current =
            |pod: &ReadyPod| pod.image == image && (pod.app != DEPLOYMENT || pod.node == self.deployment_node.name);
        self.endpoints = wait_until("the Pods have rolled out", LONG_TIMEOUT, async || {
            let pods = self.pod_api().list(&ListParams::default().labels("app")).await?.items;
            let ready: Vec<_> = pods.iter().filter_map(ReadyPod::from_pod).filter(is_current).collect();
            let expected = self.replicas + self.lab.nodes().len();
            ensure!(
                pods.len() == expected && ready.len() == expected,
                "of {} Pods, these are ready: {ready:?}",
                pods.len()
            );
            Ok(ready)
        })
        .await?;
        Ok(())
    }

    pub(super) fn read_holders(&self) -> Result<VipHolders<'a>> {
        let mut holders = VipHolders::new();
        for node in self.lab.nodes() {
            for ip in self.lab.addresses(&node.ns, None)? {
                holders.entry(ip).or_default().push(node);
            }
        }
        Ok(holders)
    }

    /// Stands in for BGP: gives the router an ECMP route to the holders of each routed VIP.
    pub(super) async fn update_routes(&self, holders: &VipHolders<'_>) -> Result<()> {
        let mut commands = String::new();
        for service in self.services_and_twins().filter(|service| service.is_routed()) {
            let vip = service.vip();
            if let Some(nodes) = holders.get(&vip) {
                let hops: Vec<_> = nodes.iter().map(|node| format!("nexthop via {}", node.ipv4)).collect();
                writeln!(commands, "route replace {vip} {}", hops.join(" "))?;
            } else {
                writeln!(commands, "route replace unreachable {vip}")?;
            }
        }
        self.run_ip_batch("router", &commands).await
    }

    pub(super) async fn run_ip_batch(&self, host: &str, commands: &str) -> Result<()> {
        run_script(self.lab, host, &format!("echo '{commands}' | ip -batch -")).await?;
        Ok(())
    }
}
