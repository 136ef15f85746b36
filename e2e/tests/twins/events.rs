//! The cluster events. Each event has steps, and the clients compare the Services with their twins in each.

use std::time::Duration;

use anyhow::{Context, Result};
use e2e::Signal;
use e2e::product_launcher::NAMESPACE;
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::Api;
use serde_json::json;
use tokio::time::sleep;

use super::cluster::{Cluster, Termination};
use super::services::Pods;
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, merge_patch};

/// A name and its steps.
pub(super) type Event = (&'static str, &'static [Step]);

/// Every event ends with a healthy cluster, and all but the last restore its first state.
pub(super) const EVENTS: [Event; 10] = [
    ("none", &[Step::Idle]),
    ("eviction", &[Step::EvictPod, Step::ReturnPod]),
    ("rollout", &[Step::RollOut]),
    ("scaling", &[Step::ScaleToZero, Step::ScaleUp]),
    ("upgrade", &[Step::UpgradeAgents]),
    (
        "crash",
        &[
            Step::CrashWhilePodRestarts,
            Step::MovePodWithoutAgent,
            Step::RestartAgent,
        ],
    ),
    ("drain", &[Step::Drain, Step::PowerOff, Step::Boot]),
    ("cable", &[Step::CutCable, Step::Reconnect]),
    ("flush", &[Step::FlushRuleset, Step::RestartProxy]),
    ("hiding", &[Step::ToggleHiding]),
];

const AGENT_SET: &str = "daemonset/lbnodeagent";
/// Long enough for an agent to see a change of the Pods.
const AGENT_LAG: Duration = Duration::from_secs(2);

/// As in `systemctl reload nftables`, one transaction replaces all tables with the administrator's.
const RELOAD_RULESET: &str =
    "(echo flush ruleset; for table in site cni; do nft list table inet $table || true; done) | nft -f -";

/// A step on a node acts on [`Cluster::target`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Idle,
    EvictPod,
    ReturnPod,
    RollOut,
    ScaleToZero,
    ScaleUp,
    UpgradeAgents,
    CrashWhilePodRestarts,
    MovePodWithoutAgent,
    RestartAgent,
    Drain,
    PowerOff,
    Boot,
    CutCable,
    Reconnect,
    FlushRuleset,
    RestartProxy,
    /// Hides the VIPs if they are visible, and the reverse, so that every pair of setups is tested both ways.
    ToggleHiding,
}

impl Step {
    /// The API server runs on the first node, which must therefore stay up.
    pub(super) const fn needs_second_node(self) -> bool {
        matches!(self, Self::PowerOff | Self::CutCable)
    }

    /// Whether the node's own connections are lost, with any load balancer.
    pub(super) const fn resets_node(self) -> bool {
        matches!(self, Self::FlushRuleset | Self::RestartProxy)
    }

    /// Whether the step's event restores the state in which it began.
    pub(super) const fn is_repeatable(self) -> bool {
        !matches!(self, Self::ToggleHiding)
    }

    /// Returns once the step has been carried out, which may be before the agents have reacted.
    pub(super) async fn apply(self, cluster: &mut Cluster<'_>) -> Result<()> {
        let (lab, target) = (cluster.lab, cluster.target);
        let (pod_on_target, pod_on_other) = ([(Pods::OneNode, target)], [(Pods::OneNode, cluster.other)]);
        match self {
            Self::Idle => Ok(()),
            Self::EvictPod => cluster.replace_pods(&pod_on_other, Termination::Graceful).await,
            Self::ReturnPod => cluster.replace_pods(&pod_on_target, Termination::Immediate).await,
            Self::RollOut | Self::ScaleUp => cluster.replace_pods(&cluster.usual_pods(), Termination::Graceful).await,
            Self::ScaleToZero => {
                let kinds = [Pods::Everywhere, Pods::OneNode];
                cluster
                    .delete_pods(|pod| kinds.contains(&pod.kind), Termination::Immediate)
                    .await
            }
            Self::UpgradeAgents => upgrade_agents(cluster).await,
            Self::CrashWhilePodRestarts => {
                cluster
                    .delete_pods(|pod| pod.kind == Pods::OneNode, Termination::Immediate)
                    .await?;
                sleep(AGENT_LAG).await;
                cluster.end_agent(target, Signal::SIGKILL).await?;
                cluster.replace_pods(&pod_on_target, Termination::Immediate).await
            }
            Self::MovePodWithoutAgent => {
                // New clients have to resolve the VIPs while the agent is away.
                cluster.forget_neighbors().await?;
                cluster.replace_pods(&pod_on_other, Termination::Immediate).await
            }
            Self::RestartAgent => {
                cluster.start_agent(target).await?;
                cluster.replace_pods(&pod_on_target, Termination::Immediate).await
            }
            Self::Drain => drain(cluster).await,
            Self::PowerOff => power_off(cluster).await,
            Self::Boot => boot(cluster).await,
            Self::CutCable => set_cables(cluster, Cables::First, false).await,
            Self::Reconnect => set_cables(cluster, Cables::First, true).await,
            Self::FlushRuleset => cluster.run_on(target, RELOAD_RULESET).await,
            Self::RestartProxy => {
                lab.kill_proxy(&target.ns).await?;
                cluster.load_rules(target).await?;
                start_proxy(cluster).await
            }
            // `hidden: false` would make the agents withhold IPv6 VIPs from Calico.
            Self::ToggleHiding if cluster.setups.has("calico-first-found") => {
                lab.set_hidden((!cluster.setups.has("hidden-vips")).then_some(true))
                    .await
            }
            Self::ToggleHiding => lab.set_hidden(Some(!cluster.setups.has("hidden-vips"))).await,
        }
    }
}

/// Replaces the agents one by one. Meanwhile their DaemonSet has outdated Pods, by which they recognise a rollout.
async fn upgrade_agents(cluster: &mut Cluster<'_>) -> Result<()> {
    let lab = cluster.lab;
    let set = Api::<DaemonSet>::namespaced(lab.client(), NAMESPACE)
        .get("lbnodeagent")
        .await?;
    let usual = set
        .spec
        .and_then(|spec| spec.template.spec)
        .context("no Pod template")?
        .tolerations;
    let tolerate = async |tolerations| {
        let strategy = json!({"type": "OnDelete", "rollingUpdate": null});
        let patch = json!({"spec": {"updateStrategy": strategy, "template": {"spec": {"tolerations": tolerations}}}});
        merge_patch(lab, AGENT_SET, &patch.to_string()).await
    };

    // The lab's nodes have the taint not-ready, so the DaemonSet has Pods only while it tolerates that.
    tolerate(json!([{"operator": "Exists"}])).await?;
    let pod_count = KubectlQuery::field(lab, NAMESPACE, AGENT_SET, "{.status.currentNumberScheduled}");
    pod_count
        .wait_for_value(&lab.nodes().len().to_string(), LONG_TIMEOUT)
        .await?;
    tolerate(json!([{"operator": "Exists"}, {"key": "new-version", "operator": "Exists"}])).await?;

    for node in lab.nodes() {
        cluster.end_agent(node, Signal::SIGTERM).await?;
        cluster.start_agent(node).await?;
    }

    tolerate(json!(usual)).await?;
    let delete = [
        "delete",
        "pods",
        "-n",
        NAMESPACE,
        "--selector=controller-revision-hash",
        "--force",
    ];
    lab.kubectl(delete).await.map(drop)
}

/// Follows docs/maintenance.md. Pods that run everywhere stay, as a DaemonSet's do.
async fn drain(cluster: &mut Cluster<'_>) -> Result<()> {
    let (lab, node) = (cluster.lab, &cluster.target.name);
    lab.kubectl(["cordon", node]).await?;
    cluster
        .replace_pods(&[(Pods::OneNode, cluster.other)], Termination::Graceful)
        .await?;

    cluster.is_target_drained = true;
    cluster.steer_twins().await?;
    lab.run_plugin(["drain", "--force", node])
        .await?
        .into_stdout()
        .map(drop)
}

/// Kubernetes still lists the node's Pods as ready, as it does for about 50 s.
async fn power_off(cluster: &mut Cluster<'_>) -> Result<()> {
    let target = cluster.target;
    cluster.end_agent(target, Signal::SIGTERM).await?;
    cluster.lab.kill_proxy(&target.ns).await?;
    set_cables(cluster, Cables::All, false).await?;

    let prefixes: Vec<_> = cluster
        .services
        .iter()
        .flat_map(|service| service.pool.vip_prefixes())
        .collect();
    let flush_vips = format!("printf 'address flush to %s\\n' {} | ip -batch -", prefixes.join(" "));
    cluster
        .run_on(target, &format!("nft flush ruleset; conntrack -F; {flush_vips}"))
        .await
}

async fn boot(cluster: &mut Cluster<'_>) -> Result<()> {
    let (lab, target) = (cluster.lab, cluster.target);
    cluster.load_rules(target).await?;
    set_cables(cluster, Cables::All, true).await?;
    start_proxy(cluster).await?;
    cluster.start_agent(target).await?;

    lab.kubectl(["uncordon", &target.name]).await?;
    lab.run_plugin(["undrain", &target.name]).await?.into_stdout()?;
    cluster.is_target_drained = false;
    cluster
        .replace_pods(&[(Pods::OneNode, target)], Termination::Immediate)
        .await
}

async fn start_proxy(cluster: &Cluster<'_>) -> Result<()> {
    let (lab, node) = (cluster.lab, &cluster.target.ns);
    lab.start_proxy(node)?;
    let is_healthy = || crate::fixtures::get_ok(lab, node, "http://127.0.0.1:10256/livez");
    e2e::wait_until("kube-proxy is healthy", LONG_TIMEOUT, is_healthy)
        .await
        .map(drop)
}

#[derive(Clone, Copy)]
enum Cables {
    /// The first NIC's cable, which also carries the VLANs.
    First,
    All,
}

async fn set_cables(cluster: &mut Cluster<'_>, cables: Cables, is_connected: bool) -> Result<()> {
    let suffix = match cables {
        Cables::First => "[0-9]+",
        Cables::All => ".*",
    };
    let (node, state) = (&cluster.target.ns, if is_connected { "up" } else { "down" });
    let list =
        format!("ip -brief link | awk -F@ '$1 ~ /^{node}(-{suffix})?$/ {{print \"link set dev\", $1, \"{state}\"}}'");
    cluster.run_on_switch(&format!("{list} | ip -batch -")).await?;

    cluster.is_target_down = !is_connected;
    cluster.steer_twins().await
}
