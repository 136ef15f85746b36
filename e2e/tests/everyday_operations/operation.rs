//! The operations. Each returns once Kubernetes has carried it out, which may be before the agents have reacted.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{LabNode, Process, Signal, collect_manifests, wait_until};
use futures::future::{try_join, try_join_all};
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{Cluster, ClusterKind, Phase};
use super::services::{DAEMON_SET, FTP_SERVICE, TestService, VIP_PREFIXES, group_manifests, service_table};
use super::traffic::sample_vip;
use crate::fixtures::{
    Clients, KubectlQuery, LONG_TIMEOUT, Load, PausedPod, VERY_LONG_TIMEOUT, apply_with_retries, exclude_node,
    get_field, wait_for_ready_agent,
};
use crate::routing::flows::MULTIPATH_HASH_SCRIPT;
use crate::vlan::site::run_script;

const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// This long after an agent's crash, kube-proxy must choose the Pods on its node.
const CRASH_GRACE: Duration = Duration::from_secs(10);
/// Long enough that the Pod's node goes on trial.
const POD_PAUSE: Duration = Duration::from_secs(10);
/// Long enough for the agents' backoff to reach its limit.
const CONTROL_PLANE_OUTAGE: Duration = Duration::from_secs(30);
/// How far an agent may lag behind kube-proxy on a busy machine.
const MAX_AGENT_LAG: Duration = Duration::from_secs(3);

/// Operations on a node act on [`Cluster::target`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Install,
    AddFtpService,
    /// Gives both workloads a new image.
    RollingUpdate,
    /// Scales the Deployment.
    Scale(usize),
    /// Moves the Deployment to this node.
    MovePod(&'static str),
    /// Stops the DaemonSet's Pod on this node for a while, under load.
    PausePod(&'static str),
    /// Sets the exclusion label to `true` or `false`, as kured does around a reboot.
    ExcludeLabel(bool),
    /// Whether the groups' `nodeSelector` includes the node.
    SelectNode(bool),
    /// Follows docs/maintenance.md. The Deployment must be on the node.
    Drain,
    /// Expects the plugin to refuse.
    DrainLastNode,
    /// Moves the VIPs, but not the Pods.
    ForceDrain,
    Undrain,
    /// Shuts the node down cleanly.
    PowerOff,
    /// What Kubernetes does about 50 s after [`Self::PowerOff`].
    MarkPodsNotReady,
    Boot,
    /// Resets the node without a drain.
    Reboot,
    /// Ends the agent with this signal, and replaces all Pods.
    ReplacePodsWithoutAgent(Signal),
    StartAgent,
    /// Restarts the control plane and kube-proxy, and then replaces all Pods, as a k3s upgrade does.
    RestartControlPlane,
    /// Uninstalls, adds the VIPs by hand as the next load balancer would, and replaces all Pods.
    Uninstall,
}

impl Operation {
    pub(super) async fn apply(self, cluster: &mut Cluster<'_>) -> Result<()> {
        let (lab, target) = (cluster.lab, cluster.target);
        match self {
            Self::Install => cluster.install().await,
            Self::AddFtpService => cluster.add_services(&[FTP_SERVICE]).await,
            Self::RollingUpdate => {
                cluster.image_tag += 1;
                cluster.roll_out().await
            }
            Self::Scale(replicas) => {
                cluster.replicas = replicas;
                cluster.roll_out().await
            }
            Self::MovePod(node) => cluster.move_deployment(node).await,
            Self::PausePod(node) => cluster.pause_pod(node).await,
            Self::ExcludeLabel(value) => {
                let label = format!("{EXCLUDE_LABEL}={value}");
                lab.kubectl(["label", "--overwrite", "node", &target.name, &label])
                    .await?;
                cluster.wait_for_exclusion(value).await
            }
            Self::SelectNode(is_selected) => {
                cluster.is_target_selected = is_selected;
                lab.apply(&group_manifests(&target.name, is_selected)).await.map(drop)
            }
            Self::Drain => cluster.drain().await,
            Self::DrainLastNode => cluster.expect_refused_drain(&["no other node can announce"]).await,
            Self::ForceDrain => {
                lab.run_plugin(["drain", "--force", &target.name])
                    .await?
                    .into_stdout()?;
                cluster.wait_for_exclusion(true).await
            }
            Self::Undrain => cluster.undrain().await,
            Self::PowerOff => cluster.power_off(Signal::SIGTERM).await,
            Self::MarkPodsNotReady => cluster.mark_pods_not_ready().await,
            Self::Boot => cluster.boot().await,
            Self::Reboot => {
                cluster.power_off(Signal::SIGKILL).await?;
                cluster.boot().await
            }
            Self::ReplacePodsWithoutAgent(signal) => cluster.replace_pods_without_agent(signal).await,
            Self::StartAgent => cluster.restart_agent().await,
            Self::RestartControlPlane => cluster.restart_control_plane().await,
            Self::Uninstall => cluster.uninstall().await,
        }
    }
}

impl<'a> Cluster<'a> {
    async fn install(&mut self) -> Result<()> {
        let lab = self.lab;
        if self.kind == ClusterKind::ExcludedControlPlane {
            let control_plane = &lab.node("m")?.name;
            exclude_node(lab, control_plane).await?;
            self.excluded_nodes.insert(control_plane);
        }

        lab.exec("router", ["sh", "-ec", MULTIPATH_HASH_SCRIPT]).await?;
        lab.install().await?;
        self.allocator = Some(lab.start_allocator().await?);
        for node in lab.nodes() {
            self.start_agent(node).await?;
        }

        apply_with_retries(lab, &group_manifests(&self.target.name, true), LONG_TIMEOUT).await?;
        self.roll_out().await?;
        self.add_services(&service_table()).await?;
        self.wait_for_dsr().await
    }

    async fn add_services(&mut self, services: &[TestService]) -> Result<()> {
        self.services.extend(services);
        let with_twins = services.iter().flat_map(|service| [*service, service.twin()]);
        let manifests = collect_manifests(with_twins.map(TestService::manifest));
        self.lab.apply(&manifests).await.map(drop)
    }

    /// Until the nodes forward, a Service behaves like its twin, and comparing them shows nothing.
    async fn wait_for_dsr(&self) -> Result<()> {
        if !self.kind.forwards() {
            return Ok(());
        }
        for node in self.lab.nodes().iter().filter(|node| self.may_announce(&node.name)) {
            let reason = KubectlQuery::lbnode(self.lab, &node.ns, "{.status.forwarding.reason}")?;
            reason.wait_for_value("On", VERY_LONG_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn start_agent(&mut self, node: &'a LabNode) -> Result<()> {
        let environment: &[_] = match self.kind {
            ClusterKind::WithoutForwarding => &[("PURELB_SEND_FLOWS_ON", "false")],
            _ => &[],
        };
        let agent = self.lab.start_agent_with_env(&node.ns, environment).await?;
        self.agents.insert(&node.name, agent);
        Ok(())
    }

    async fn end_agent(&mut self, signal: Signal) -> Result<()> {
        let agent = self.agents.remove(self.target.name.as_str()).context("no agent runs")?;
        agent.signal(signal);
        tokio::time::timeout(LONG_TIMEOUT, agent.wait()).await??;
        self.phase = Phase::AgentAbsent;
        Ok(())
    }

    async fn delete_former_endpoints(&mut self) -> Result<()> {
        for pod in std::mem::take(&mut self.former_endpoints) {
            self.pod_api().delete(&pod.name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    async fn restart_control_plane(&mut self) -> Result<()> {
        self.lab.stop_control_plane().await?;
        sleep(CONTROL_PLANE_OUTAGE).await;
        self.lab.start_control_plane().await?;
        self.replace_pods().await?;

        // The invariants allow a minute, which would hide an agent that is still backing off.
        sleep(MAX_AGENT_LAG).await;
        let checks = self.services_and_twins().map(async |service| {
            let sample = sample_vip(self.lab, service, false).await?;
            let is_outdated = self
                .former_endpoints
                .iter()
                .any(|pod| sample.tcp_pods.contains(&pod.id()));
            ensure!(!is_outdated, "{} reached a former endpoint: {sample:?}", service.name());
            Ok(())
        });
        try_join_all(checks).await?;
        self.delete_former_endpoints().await
    }

    async fn restart_agent(&mut self) -> Result<()> {
        self.delete_former_endpoints().await?;
        self.start_agent(self.target).await?;
        self.phase = Phase::Running;
        wait_for_ready_agent(self.lab, &self.target.ns).await?;
        self.wait_for_dsr().await
    }

    async fn move_deployment(&mut self, node: &str) -> Result<()> {
        self.deployment_node = self.lab.node(node)?;
        self.roll_out().await
    }

    async fn pause_pod(&self, node: &str) -> Result<()> {
        let node = &self.lab.node(node)?.name;
        let pod = self.endpoints_of(DAEMON_SET).find(|pod| pod.node == *node);
        let pod = PausedPod::new(self.lab, &pod.context("no Pod")?.name).await?;

        let services = self.services.iter().filter(|service| service.app == DAEMON_SET);
        let loads =
            services.map(|service| Load::new(Clients::Single(service.client()), (service.vip(), 80).into(), 10));
        let traffic = try_join_all(loads.map(|load| load.run(self.lab, POD_PAUSE)));
        let resume = async {
            sleep(POD_PAUSE).await;
            pod.resume(self.lab).await
        };
        try_join(traffic, resume).await.map(drop)
    }

    async fn wait_for_exclusion(&mut self, is_excluded: bool) -> Result<()> {
        if is_excluded {
            self.excluded_nodes.insert(&self.target.name);
        } else {
            self.excluded_nodes.remove(self.target.name.as_str());
        }

        let lbnode = format!("lbnodes/{}", self.target.name);
        wait_until("the agent follows the label", LONG_TIMEOUT, async || {
            let drained = get_field(self.lab, NAMESPACE, &lbnode, "{.status.drained}").await?;
            ensure!((drained == "true") == is_excluded, "drained is {drained:?}");
            Ok(())
        })
        .await
    }

    async fn expect_refused_drain(&self, phrases: &[&str]) -> Result<()> {
        let node = format!("nodes/{}", self.target.name);
        let read_labels = || get_field(self.lab, "default", &node, "{.metadata.labels}");
        let labels = read_labels().await?;

        let output = self.lab.run_plugin(["drain", &self.target.name]).await?;
        ensure!(!output.status.success(), "the plugin did not refuse: {}", output.stdout);
        for phrase in phrases {
            ensure!(
                output.stderr.contains(phrase),
                "{phrase:?} is not in: {}",
                output.stderr
            );
        }
        ensure!(read_labels().await? == labels, "the refused drain changed a label");
        Ok(())
    }

    async fn drain(&mut self) -> Result<()> {
        let mut phrases = vec!["Move the Pods first", "default/lan-local-web-tcp-twin,"];
        if !self.kind.forwards() {
            phrases.push("default/lan-local-web-tcp,");
        }
        self.expect_refused_drain(&phrases).await?;

        // The Deployment is pinned to its node, so the test chooses the next one in the scheduler's place.
        let (lab, node) = (self.lab, &self.target.name);
        self.move_deployment("w12").await?;
        lab.kubectl(["drain", node, "--ignore-daemonsets", "--timeout=60s"])
            .await?;
        self.is_target_cordoned = true;

        // The plugin refuses until all EndpointSlices list the new Pod.
        let drain = async || lab.run_plugin(["drain", node]).await?.into_stdout();
        wait_until("the plugin drains the node", LONG_TIMEOUT, drain).await?;
        self.wait_for_exclusion(true).await
    }

    async fn undrain(&mut self) -> Result<()> {
        self.lab.kubectl(["uncordon", &self.target.name]).await?;
        self.is_target_cordoned = false;
        self.lab
            .run_plugin(["undrain", &self.target.name])
            .await?
            .into_stdout()?;
        self.wait_for_exclusion(false).await?;
        self.wait_for_dsr().await
    }

    /// Disconnects the node, and clears the kernel state that a reboot would lose.
    async fn power_off(&mut self, agent_signal: Signal) -> Result<()> {
        self.end_agent(agent_signal).await?;
        self.lab.kill_proxy(&self.target.ns).await?;
        self.lab.unplug(&self.target.ns).await?;
        self.phase = Phase::PoweredOff;

        let prefixes = VIP_PREFIXES.join(" ");
        let script = format!("nft flush ruleset; conntrack -F; for to in {prefixes}; do ip address flush to $to; done");
        run_script(self.lab, &self.target.ns, &script).await.map(drop)
    }

    async fn mark_pods_not_ready(&mut self) -> Result<()> {
        self.set_pods_ready(false).await?;
        self.endpoints.retain(|pod| pod.node != self.target.name);
        self.phase = Phase::AgentAbsent;
        Ok(())
    }

    async fn set_pods_ready(&self, is_ready: bool) -> Result<()> {
        let on_target = ListParams::default().fields(&format!("spec.nodeName={}", self.target.name));
        for pod in self.pod_api().list(&on_target.labels("app")).await? {
            self.lab.set_pod_ready("default", &pod.name_any(), is_ready).await?;
        }
        Ok(())
    }

    async fn boot(&mut self) -> Result<()> {
        self.lab.plug_in(&self.target.ns).await?;
        self.lab.start_proxy(&self.target.ns)?;
        self.restart_agent().await?;
        self.set_pods_ready(true).await?;
        self.roll_out().await
    }

    async fn replace_pods_without_agent(&mut self, signal: Signal) -> Result<()> {
        self.end_agent(signal).await?;
        let ended = Instant::now();
        self.replace_pods().await?;
        if signal == Signal::SIGKILL {
            sleep_until(ended + CRASH_GRACE).await;
        }
        Ok(())
    }

    /// Removes the label from all Pods, so that their controllers replace them. The old Pods keep responding, like
    /// another application that has reused their IPs.
    async fn replace_pods(&mut self) -> Result<()> {
        let patch = Patch::Merge(json!({"metadata": {"labels": {"app": null}}}));
        for pod in std::mem::take(&mut self.endpoints) {
            self.pod_api().patch(&pod.name, &PatchParams::default(), &patch).await?;
            self.former_endpoints.push(pod);
        }
        self.roll_out().await?;

        let is_up_to_date = |rules: &str| {
            let is_used = |ip: &String| {
                [":80", "]:80", " . 80"]
                    .iter()
                    .any(|port| rules.contains(&format!("{ip}{port}")))
            };
            self.endpoints.iter().flat_map(|pod| &pod.ips).all(is_used)
                && !self.former_endpoints.iter().flat_map(|pod| &pod.ips).any(is_used)
        };
        self.lab
            .wait_for_proxy_rules("has only the new Pods", is_up_to_date)
            .await
    }

    async fn uninstall(&mut self) -> Result<()> {
        let lab = self.lab;
        lab.kubectl(["delete", "daemonset", "lbnodeagent", "-n", NAMESPACE])
            .await?;
        try_join_all(self.agents.values().chain(&self.allocator).map(Process::stop)).await?;
        self.agents.clear();
        self.phase = Phase::Uninstalled;

        let holders = self.read_holders()?;
        let mut commands = String::new();
        for vip in self.services_and_twins().map(TestService::vip) {
            ensure!(!holders.contains_key(&vip), "{vip} is still on a node");
            let flags = if vip.is_ipv6() { "nodad preferred_lft 0" } else { "" };
            writeln!(commands, "address add {vip} dev eth0 {flags}")?;
        }
        self.run_ip_batch(&self.target.ns, &commands).await?;
        self.run_ip_batch("client", "neighbour flush all").await?;

        self.replace_pods().await
    }
}
