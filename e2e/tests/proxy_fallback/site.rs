//! Services with their twins, and agents whose connections to the API server can be cut one by one.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{FaultProxy, GroupManifest, Lab, Process, ServiceManifest, join_manifests, wait_until};

use crate::dsr::site::DsrFixture;
use crate::fixtures::{
    Clients, KubectlQuery, LONG_TIMEOUT, Load, PodShares, SHORT_TIMEOUT, apply_with_retries, proxy_kubeconfig,
    wait_for_http, wait_for_ready_agent,
};

// By the hash, all of these belong to w11.
pub(super) const CLUSTER_VIP: &str = "10.31.200.2";
pub(super) const LOCAL_VIP: &str = "10.31.200.4";
/// The `Local` Service of the Pods `solo`, and its twin without DSR.
pub(super) const SOLO_VIP: &str = "10.31.200.5";
pub(super) const SOLO_TWIN_VIP: &str = "10.31.200.103";

pub(super) const CONNECTIONS_PER_SECOND: u32 = 50;
/// Three standard deviations for three Pods and 150 connections.
const SHARE_TOLERANCE: f64 = 0.35;

pub(super) struct FallbackFixture<'a> {
    pub(super) lab: &'a Lab,
    agents: BTreeMap<&'a str, ProxiedAgent>,
}

pub(super) struct ProxiedAgent {
    pub(super) proxy: FaultProxy,
    pub(super) process: Process,
    pub(super) kubeconfig: String,
}

impl<'a> FallbackFixture<'a> {
    /// Each node gets a Pod `web` with the node's short name. The only Pod `solo` is on w12.
    pub(super) async fn start(lab: &'a Lab) -> Result<Self> {
        lab.install().await?;
        lab.start_allocator().await?;
        let mut site = Self {
            lab,
            agents: BTreeMap::new(),
        };
        for node in lab.nodes() {
            let direct = lab.node_kubeconfig(NAMESPACE, "lbnodeagent", &node.name).await?;
            let (proxy, kubeconfig) = proxy_kubeconfig(lab, &direct)?;
            let process = lab
                .start_agent_with_env(&node.ns, &[("KUBECONFIG", &kubeconfig)])
                .await?;
            site.agents.insert(
                &node.ns,
                ProxiedAgent {
                    proxy,
                    process,
                    kubeconfig,
                },
            );
            site.start_pod(&node.ns, "web", &node.ns).await?;
        }
        site.start_pod("solo", "solo", "w12").await?;
        for node in lab.nodes() {
            wait_for_ready_agent(lab, &node.ns).await?;
        }

        let solo = |name, vip| ServiceManifest::new(name).app("solo").addresses(vip).policy_local();
        let objects = join_manifests(&[
            &GroupManifest::local("default", "10.31.200.1-10.31.200.100", "10.31.0.0/16"),
            &GroupManifest::local("plain", "10.31.200.101-10.31.200.200", "10.31.0.0/16")
                .field("directServerReturn", false),
            &ServiceManifest::web("cluster").addresses(CLUSTER_VIP),
            &ServiceManifest::web("local").addresses(LOCAL_VIP).policy_local(),
            &solo("solo", SOLO_VIP),
            &solo("twin", SOLO_TWIN_VIP).group("plain"),
        ]);
        apply_with_retries(lab, &objects, LONG_TIMEOUT).await?;

        for vip in [CLUSTER_VIP, LOCAL_VIP, SOLO_VIP, SOLO_TWIN_VIP] {
            wait_for_http(lab, "client", vip, LONG_TIMEOUT).await?;
        }
        let states = KubectlQuery::field(lab, NAMESPACE, "lbnodes", "{.items[*].status.forwarding.reason}");
        states.wait_for_value("On On On", LONG_TIMEOUT).await?;
        Ok(site)
    }

    pub(super) fn agent(&self, node: &str) -> Result<&ProxiedAgent> {
        self.agents.get(node).context("no such agent")
    }

    pub(super) async fn start_pod(&self, name: &str, app: &str, node: &str) -> Result<()> {
        let fixture = DsrFixture {
            lab: self.lab,
            client_ns: "client",
        };
        fixture.start_pod(name, app, node).await
    }

    pub(super) async fn delete_pods(&self, pods: &[&str]) -> Result<()> {
        self.lab.kubectl([&["delete", "pod"], pods].concat()).await.map(drop)
    }

    /// The clients give up before they would repeat a SYN, which could hide a broken path.
    pub(super) async fn connect_for(&self, client: &'static str, vip: &str, seconds: u64) -> Result<PodShares> {
        let server = SocketAddr::from((vip.parse::<IpAddr>()?, 80));
        let load = Load {
            patience: Duration::from_millis(900),
            ..Load::new(Clients::Single(client), server, CONNECTIONS_PER_SECOND)
        };
        load.run(self.lab, Duration::from_secs(seconds)).await
    }

    /// Waits until no connection fails, and exactly these Pods share them evenly.
    pub(super) async fn wait_for_shares(&self, vip: &str, pods: &[&str]) -> Result<()> {
        wait_until(
            &format!("{vip} is balanced across {pods:?}"),
            SHORT_TIMEOUT,
            async || {
                let shares = self.connect_for("client", vip, 3).await?;
                ensure!(shares.failed == 0 && shares.answered.keys().eq(pods), "{shares:?}");
                shares.check_even(pods.len(), SHARE_TOLERANCE)
            },
        )
        .await
    }
}
